//! How many tasks have which label, in the order of the labels.
//!
//! Each shard has a row for each label of each client. Those of one label are added up: by each node those of its shards, and what
//! the nodes have found by the one that is asked.

use std::sync::Arc;

use boomerang_schema::codec;
use boomerang_schema::keys::{Index, Key};
use boomerang_schema::rows::LabelUseRow;
use boomerang_task::{GroupId, Invalid, Right};
use boomerang_wire::proto::{LabelCount, ListLabelsRequest, ListLabelsResponse};

use super::list::owners;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_BYTES, InParts, gather, page_bytes, read_all};
use crate::scan::{Lane, Part, Place, Range, Room, Scan, after, place_behind, token};

const LABELS_DEFAULT: u32 = 100;
const LABELS_MAX: u32 = 1_000;
/// Key, value, and how many tasks have it.
const LABEL_BYTES_MAX: usize = 2 * 128 + 1 + 40;
/// Of the cursors.
const INDEX: char = 'u';

impl Operation<Node> for ListLabelsRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let node = node.clone();
        // What this connection asks for next does not wait for it.
        tokio::spawn(async move {
            let part = read_all(&node, session, self.clone()).await;
            respond(part.map(|part| answer(&self, page_bytes(&node), part)));
        });
    }

    async fn among_nodes(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let other = node.clone();
        let work = async move { Ok(answer(&self, page_bytes(&other), gather(&other, &session, &self).await?)) };
        in_the_background(node, respond, work).await;
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl InParts for ListLabelsRequest {
    type Item = LabelCount;

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<LabelCount>, Problem> {
        let reach = node.directory.scope(session, &self.client_id, Right::See)?;
        let from = match self.next_token.as_str() {
            "" => Place::new(),
            token => place_behind(INDEX, token).ok_or_else(|| {
                Invalid::new("next_token: is not one that an earlier page of this list answered with")
            })?,
        };
        let mut lanes = Vec::new();
        for &group in groups {
            for owner in owners(&node.store, group, Index::LabelUses, reach)? {
                let prefix = Key::label_use_prefix(group, owner);
                let (from, until) = (self.prefix.as_bytes().to_vec(), after(self.prefix.as_bytes()));
                lanes.push(Lane { group, prefix, from, until });
            }
        }
        let mut scan = Scan::new(&node.store, Range { lanes, from, owners: None, with_values: true })?;
        let mut part: Part<LabelCount> = Part::default();
        while let Some((_, label, row)) = scan.next()? {
            let row: LabelUseRow = codec::decode(&row)?;
            let label = String::from_utf8_lossy(&label).into_owned();
            let found = LabelCount { label, scheduled: row.scheduled, retrying: row.retrying, paused: row.paused };
            let is_full = part.items.len() == limit(self);
            match part.items.last_mut() {
                Some((_, last)) if last.label == found.label => add(last, &found),
                Some((_, last)) if is_full => {
                    part.more_behind = Some(end_of(&last.label));
                    break;
                }
                // Other nodes may have the same label.
                _ => part.items.push((place(&found.label, u128::from(groups[0].0)), found)),
            }
        }
        Ok(part)
    }

    /// Each part is short, and what they have in common becomes one.
    fn room(&self, _: &Node) -> Room {
        Room { items: usize::MAX, bytes: usize::MAX }
    }
}

fn limit(request: &ListLabelsRequest) -> usize {
    match request.limit {
        0 => LABELS_DEFAULT as usize,
        limit => limit.min(LABELS_MAX) as usize,
    }
}

/// Where one node's part of a label is; like other places, it ends with 16 bytes.
fn place(label: &str, part: u128) -> Place {
    [label.as_bytes(), &[0], &part.to_be_bytes()].concat()
}

/// Behind all parts of it.
fn end_of(label: &str) -> Place {
    place(label, u128::MAX)
}

fn add(to: &mut LabelCount, more: &LabelCount) {
    to.scheduled += more.scheduled;
    to.retrying += more.retrying;
    to.paused += more.paused;
}

fn answer(request: &ListLabelsRequest, bytes_max: usize, part: Part<LabelCount>) -> ListLabelsResponse {
    let most = limit(request).min(bytes_max / (ITEM_BYTES + LABEL_BYTES_MAX));
    let mut labels: Vec<LabelCount> = Vec::new();
    let mut more_behind = part.more_behind;
    for (_, found) in part.items {
        let is_full = labels.len() >= most;
        match labels.last_mut() {
            Some(last) if last.label == found.label => add(last, &found),
            Some(last) if is_full => {
                more_behind = Some(end_of(&last.label));
                break;
            }
            _ => labels.push(found),
        }
    }
    let next_token = more_behind.map_or_else(String::new, |place| token(INDEX, &place));
    ListLabelsResponse { labels, next_token, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{PauseTaskRequest, Task};

    use super::*;
    use crate::scan::merge;
    use crate::test_util::{TestNode, check, in_an_hour};

    fn labelled(labels: &[(&str, &str)]) -> Task {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Task { labels, ..in_an_hour() }
    }

    fn shown(response: &ListLabelsResponse) -> Vec<String> {
        let one = |found: &LabelCount| {
            let LabelCount { label, scheduled, retrying, paused } = found;
            format!("{label} {scheduled}/{retrying}/{paused}")
        };
        response.labels.iter().map(one).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_are_counted_by_label_and_by_where_they_stand() {
        let rig = TestNode::start().await;
        let blue = [("team", "blue"), ("city", "Bern")];
        let first = rig.ask(&rig.client(), labelled(&blue)).await.unwrap().task_id;
        rig.ask(&rig.client(), labelled(&blue[..1])).await.unwrap();
        rig.ask(&rig.stranger(), labelled(&[("team", "blue")])).await.unwrap();
        rig.ask(&rig.stranger(), labelled(&[("team", "red")])).await.unwrap();
        rig.register().await;
        rig.ask(&rig.client(), PauseTaskRequest { task_id: first, paused: true, ..Default::default() }).await.unwrap();
        let all = ListLabelsRequest::default();
        let own = rig.ask(&rig.client(), all.clone()).await.unwrap();
        assert_eq!(shown(&own), ["city=Bern 0/0/1", "team=blue 1/0/1"]);
        let everybody = rig.ask(&rig.admin(), all.clone()).await.unwrap();
        assert_eq!(shown(&everybody), ["city=Bern 0/0/1", "team=blue 2/0/1", "team=red 1/0/0"]);
        let teams = ListLabelsRequest { prefix: "team=".into(), limit: 1, ..all.clone() };
        let page = rig.ask(&rig.admin(), teams.clone()).await.unwrap();
        assert_eq!(shown(&page), ["team=blue 2/0/1"]);
        let page = rig.ask(&rig.admin(), ListLabelsRequest { next_token: page.next_token, ..teams }).await.unwrap();
        assert_eq!((shown(&page), page.next_token.as_str()), (vec!["team=red 1/0/0".to_owned()], ""));
        let odd = ListLabelsRequest { next_token: "t00".into(), ..all };
        check("a cursor", &rig.refusal(&rig.client(), odd).await, Code::InvalidRequest, "next_token");
    }

    #[test]
    fn parts_of_several_nodes_are_added_up_and_no_label_is_shown_in_part() {
        let part = |group: u128, labels: &[&str], more_behind: Option<&str>| Part {
            items: labels
                .iter()
                .map(|label| {
                    (place(label, group), LabelCount { label: (*label).into(), scheduled: 1, ..Default::default() })
                })
                .collect(),
            more_behind: more_behind.map(end_of),
            ..Part::default()
        };
        let request = ListLabelsRequest { limit: 2, ..Default::default() };
        let room = Room { items: usize::MAX, bytes: usize::MAX };
        for (parts, labels, next) in [
            (vec![part(1, &["a", "b"], Some("b")), part(2, &["b", "c"], None)], vec!["a 1/0/0", "b 2/0/0"], Some("b")),
            (vec![part(1, &["a"], None), part(2, &["a", "b"], None)], vec!["a 2/0/0", "b 1/0/0"], None),
            (vec![part(1, &["a", "c"], None), part(2, &["b", "d"], None)], vec!["a 1/0/0", "b 1/0/0"], Some("b")),
        ] {
            let response = answer(&request, usize::MAX, merge(parts, room, |_| 1));
            assert_eq!(shown(&response), labels);
            assert_eq!(response.next_token, next.map_or_else(String::new, |label| token(INDEX, &end_of(label))));
        }
    }
}

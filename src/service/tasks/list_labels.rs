//! Lists labels in sorted order, with the number of tasks that have each one.
//!
//! Each node counts rows of the label index in the shards that it leads, and the node that received
//! the request sums those partial results.

use std::sync::Arc;

use boomerang_core::{GroupId, InstantMs, Permission};
use boomerang_schema::keys::fields::{Field, Terminated};
use boomerang_schema::keys::{Index, Key, prefix_end};
use boomerang_schema::rows::{DueIndexRow, NEVER};
use boomerang_schema::{StoreError, codec, table};
use boomerang_wire::proto::{LabelCount, ListLabelsRequest, ListLabelsResponse};

use super::list::owners;
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{ITEM_OVERHEAD_BYTES, collect, page_bytes};
use crate::scan::{
    IndexPosition, PageBudget, Part, Scan, ScanSpec, ShardRange, encode_page_token, page_start,
};

/// Upper bound on the encoded size of a label's key, value and counts.
const LABEL_BYTES_MAX: usize = 2 * 128 + 1 + 40;
/// A node counts at most this many tasks with one label.
const COUNT_MAX: u64 = 1_000;
/// A page ends at the next label once it has cost this much. Reading one row costs 1.
const COST_MAX: usize = 50_000;
const SEEK_COST: usize = 16;
/// First character of this list's page tokens.
const TOKEN_PREFIX: char = 'u';

pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    request: ListLabelsRequest,
) -> Result<ListLabelsResponse, Problem> {
    // Unlimited: each partial result is already bounded, and the page is cut only after equal
    // labels are summed.
    let part = collect(&service.node, session, &request, read_part, PageBudget::UNLIMITED).await?;
    Ok(to_response(&request, page_bytes(&service.node), part))
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ListLabelsRequest,
    groups: &[GroupId],
) -> Result<Part<LabelCount>, Problem> {
    let access_scope = node.directory.scope(session, &request.client_id, Permission::Read)?;
    let mut from = page_start(TOKEN_PREFIX, &request.next_token)?;
    let mut indexes = Vec::new();
    for &group in groups {
        for owner in owners(&node.store, group, Index::Labels, access_scope)? {
            indexes.push((group, table::ByLabel::range(group).owner(owner).from));
        }
    }
    let range = |(group, prefix): &(GroupId, Key)| ShardRange {
        group: *group,
        prefix: prefix.clone(),
        from: request.prefix.as_bytes().to_vec(),
        until: prefix_end(request.prefix.as_bytes()),
    };
    let mut part: Part<LabelCount> = Part::default();
    let mut cost = 0;
    // Each pass ends at a label with too many tasks. The next one seeks past that label.
    'pass: loop {
        let ranges = indexes.iter().map(range).collect();
        let owners = Some(node.proposer.slots().as_ref());
        let mut scan =
            Scan::new(&node.store, ScanSpec { ranges, from, owners, with_values: true })?;
        cost += SEEK_COST * indexes.len();
        while let Some((_, position, row)) = scan.next()? {
            let counts = counts_of_task(&position, &row)?;
            cost += 1;
            let is_full = part.items.len() == page_limit(request.limit) || cost > COST_MAX;
            match part.items.last_mut() {
                Some((_, last)) if last.label == counts.label => {
                    if last.scheduled + last.retrying + last.paused == COUNT_MAX {
                        last.truncated = true;
                        from = label_end(&last.label);
                        continue 'pass;
                    }
                    add(last, &counts);
                }
                Some((_, last)) if is_full => {
                    part.resume_after = Some(label_end(&last.label));
                    break;
                }
                // Other nodes may report the same label, so the position includes the ID of this
                // node's first shard to make it unique.
                _ => part.items.push((label_position(&counts.label, groups[0].0.into()), counts)),
            }
        }
        return Ok(part);
    }
}

/// The counts for one row of the label index.
fn counts_of_task(mut position: &[u8], row: &[u8]) -> Result<LabelCount, StoreError> {
    let (label, due_ms) = <(Terminated, InstantMs)>::read(&mut position)
        .ok_or_else(|| StoreError::corrupt("the label index", "a key is malformed"))?;
    let row: DueIndexRow = codec::decode(row)?;
    let mut counts = LabelCount { label, ..LabelCount::default() };
    match (due_ms, row.attempt) {
        (NEVER, _) => counts.paused = 1,
        (_, 1) => counts.scheduled = 1,
        _ => counts.retrying = 1,
    }
    Ok(counts)
}

/// The sort position of one node's counts for a label. `tiebreaker` takes the place of the 16-byte
/// ID that ends every index position.
fn label_position(label: &str, tiebreaker: u128) -> IndexPosition {
    [label.as_bytes(), &[0], &tiebreaker.to_be_bytes()].concat()
}

/// The position after every node's counts for `label`.
fn label_end(label: &str) -> IndexPosition {
    label_position(label, u128::MAX)
}

fn add(total: &mut LabelCount, counts: &LabelCount) {
    total.scheduled += counts.scheduled;
    total.retrying += counts.retrying;
    total.paused += counts.paused;
    total.truncated |= counts.truncated;
}

fn to_response(
    request: &ListLabelsRequest,
    bytes_max: usize,
    part: Part<LabelCount>,
) -> ListLabelsResponse {
    let labels_max =
        page_limit(request.limit).min(bytes_max / (ITEM_OVERHEAD_BYTES + LABEL_BYTES_MAX));
    let mut labels: Vec<LabelCount> = Vec::new();
    let mut resume_after = part.resume_after;
    for (_, counts) in part.items {
        let is_full = labels.len() >= labels_max;
        match labels.last_mut() {
            Some(last) if last.label == counts.label => add(last, &counts),
            Some(last) if is_full => {
                resume_after = Some(label_end(&last.label));
                break;
            }
            _ => labels.push(counts),
        }
    }
    let next_token = resume_after
        .map_or_else(String::new, |position| encode_page_token(TOKEN_PREFIX, &position));
    ListLabelsResponse { labels, next_token, ..Default::default() }
}

#[cfg(test)]
mod tests {
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto::{PauseTaskRequest, Task};

    use super::*;
    use crate::scan::merge;
    use crate::test_util::{TestNode, assert_problem, local_task};

    fn labelled(labels: &[(&str, &str)]) -> Task {
        let labels =
            labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Task { labels, ..local_task() }
    }

    fn format_counts(response: &ListLabelsResponse) -> Vec<String> {
        let format_one = |counts: &LabelCount| {
            let LabelCount { label, scheduled, retrying, paused, truncated } = counts;
            format!("{label} {scheduled}/{retrying}/{paused}{}", if *truncated { "+" } else { "" })
        };
        response.labels.iter().map(format_one).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_are_counted_by_label_and_state() {
        let fixture = TestNode::start().await;
        let blue = [("team", "blue"), ("city", "Bern")];
        let first = fixture.call(&fixture.client(), labelled(&blue)).await.unwrap().task_id;
        fixture.call(&fixture.client(), labelled(&blue[..1])).await.unwrap();
        fixture.call(&fixture.other_client(), labelled(&[("team", "blue")])).await.unwrap();
        fixture.call(&fixture.other_client(), labelled(&[("team", "red")])).await.unwrap();
        fixture.create_task().await;
        fixture
            .call(
                &fixture.client(),
                PauseTaskRequest { task_id: first, paused: true, ..Default::default() },
            )
            .await
            .unwrap();
        let all = ListLabelsRequest::default();
        let own = fixture.call(&fixture.client(), all.clone()).await.unwrap();
        assert_eq!(format_counts(&own), ["city=Bern 0/0/1", "team=blue 1/0/1"]);
        let all_clients = fixture.call(&fixture.admin(), all.clone()).await.unwrap();
        assert_eq!(
            format_counts(&all_clients),
            ["city=Bern 0/0/1", "team=blue 2/0/1", "team=red 1/0/0"]
        );
        let teams = ListLabelsRequest { prefix: "team=".into(), limit: 1, ..all.clone() };
        let page = fixture.call(&fixture.admin(), teams.clone()).await.unwrap();
        assert_eq!(format_counts(&page), ["team=blue 2/0/1"]);
        let page = fixture
            .call(&fixture.admin(), ListLabelsRequest { next_token: page.next_token, ..teams })
            .await
            .unwrap();
        assert_eq!(
            (format_counts(&page), page.next_token.as_str()),
            (vec!["team=red 1/0/0".to_owned()], "")
        );
        let bad_token = ListLabelsRequest { next_token: "t00".into(), ..all };
        assert_problem(
            "invalid page token",
            &fixture.expect_rejection(&fixture.client(), bad_token).await,
            Code::InvalidRequest,
            "next_token",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn count_stops_at_limit_and_list_continues() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        for _ in 0..COUNT_MAX / 100 {
            let task = || labelled(&[("a", "over"), ("b", "exact")]);
            let calls = (0..100).map(|_| fixture.call(&client, task()));
            futures::future::try_join_all(calls).await.unwrap();
        }
        fixture.call(&client, labelled(&[("a", "over"), ("c", "one")])).await.unwrap();
        let page = fixture.call(&client, ListLabelsRequest::default()).await.unwrap();
        assert_eq!(format_counts(&page), ["a=over 1000/0/0+", "b=exact 1000/0/0", "c=one 1/0/0"]);
    }

    #[test]
    fn partial_results_are_summed_without_splitting_a_label() {
        let part = |group: u128, labels: &[&str], resume_after: Option<&str>| Part {
            items: labels
                .iter()
                .map(|label| {
                    (
                        label_position(label, group),
                        LabelCount { label: (*label).into(), scheduled: 1, ..Default::default() },
                    )
                })
                .collect(),
            resume_after: resume_after.map(label_end),
            ..Part::default()
        };
        let request = ListLabelsRequest { limit: 2, ..Default::default() };
        let budget = PageBudget { items: usize::MAX, bytes: usize::MAX };
        for (parts, labels, next) in [
            (
                vec![part(1, &["a", "b"], Some("b")), part(2, &["b", "c"], None)],
                vec!["a 1/0/0", "b 2/0/0"],
                Some("b"),
            ),
            (
                vec![part(1, &["a"], None), part(2, &["a", "b"], None)],
                vec!["a 2/0/0", "b 1/0/0"],
                None,
            ),
            (
                vec![part(1, &["a", "c"], None), part(2, &["b", "d"], None)],
                vec!["a 1/0/0", "b 1/0/0"],
                Some("b"),
            ),
        ] {
            let response = to_response(&request, usize::MAX, merge(parts, budget, |_| 1));
            assert_eq!(format_counts(&response), labels);
            assert_eq!(
                response.next_token,
                next.map_or_else(String::new, |label| encode_page_token(
                    TOKEN_PREFIX,
                    &label_end(label)
                ))
            );
        }
    }
}

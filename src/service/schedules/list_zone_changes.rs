//! Pages of the tasks whose next due instant was moved by new zone data.

use std::sync::Arc;

use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::calendar::CalendarPrefix;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::TaskRow;
use boomerang_schema::rows::schedules::MovedRow;
use boomerang_task::{GroupId, Right, TaskId};
use boomerang_wire::proto::{ListZoneChangesRequest, ListZoneChangesResponse, ZoneChange};

use crate::admin::page_limit;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartRead, Respond};
use crate::problem::Problem;
use crate::routing::leader::in_the_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_BYTES, InParts, gather, page_bytes, read_all};
use crate::scan::{Lane, Part, Range, Room, Scan, merge, place_behind, token};

const INDEX: char = 'z';
/// Rows looked at for one page, those of other clients included.
const LOOKED_AT_MAX: usize = 10_000;

impl Operation<Node> for ListZoneChangesRequest {
    async fn here(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(read_all(node, session, self).await.map(answer));
    }

    async fn among_nodes(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let other = node.clone();
        in_the_background(node, respond, async move { gather(&other, &session, &self).await.map(answer) }).await;
    }

    fn part(self, node: &Arc<Node>, session: Arc<Session>, groups: Vec<GroupId>) -> PartRead {
        pages::encoded(node, session, self, groups)
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl InParts for ListZoneChangesRequest {
    type Item = ZoneChange;

    fn read(&self, node: &Node, session: &Session, groups: &[GroupId]) -> Result<Part<ZoneChange>, Problem> {
        let from = match self.next_token.as_str() {
            "" => Vec::new(),
            given => place_behind(INDEX, given).ok_or_else(|| Problem::invalid("next_token: is not of this list"))?,
        };
        let moved = CalendarPrefix::Moved(session.caller.owner.namespace);
        let lane = |group| Lane { group, prefix: Key::calendar_range(group, moved).0, from: Vec::new(), until: None };
        let (lanes, owners) = (groups.iter().copied().map(lane).collect(), Some(&**node.proposer.slots()));
        let mut scan = Scan::new(&node.store, Range { lanes, from, owners, with_values: true })?;
        let (mut part, room) = (Part::<ZoneChange>::default(), self.room(node));
        for _ in 0..LOOKED_AT_MAX {
            let Some((group, place, value)) = scan.next()? else {
                part.more_behind = None;
                break;
            };
            part.more_behind = Some(place.clone());
            let Some(id) = place.last_chunk().map(|id| TaskId::from_stored(*id)) else { continue };
            let task: Option<TaskRow> = get_row(&node.store, &Key::task(group, id))?;
            let Some(task) = task.filter(|task| session.caller.reach(Right::See).holds(task.owner)) else { continue };
            let MovedRow { revision, old_due_ms, new_due_ms } = codec::decode(&value)?;
            let change = ZoneChange {
                task_id: id.to_string(),
                client_id: task.client.to_string(),
                name: task.tags.as_ref().and_then(|tags| tags.name()).unwrap_or_default().to_owned(),
                zone: task.timed().map(|timed| timed.own.timetable.zone_name()).unwrap_or_default().to_owned(),
                revision,
                old_due_ms,
                new_due_ms,
            };
            part.items.push((place, change));
            if part.items.len() > room.items {
                break;
            }
        }
        Ok(merge(vec![part], room, |change| ITEM_BYTES + prost::Message::encoded_len(change)))
    }

    fn room(&self, node: &Node) -> Room {
        Room { items: page_limit(self.limit), bytes: page_bytes(node) }
    }
}

fn answer(part: Part<ZoneChange>) -> ListZoneChangesResponse {
    let next_token = part.more_behind.map_or_else(String::new, |place| token(INDEX, &place));
    let changes = part.items.into_iter().map(|(_, change)| change).collect();
    ListZoneChangesResponse { changes, next_token, ..Default::default() }
}

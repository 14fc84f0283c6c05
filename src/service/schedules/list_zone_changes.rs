//! Lists the tasks whose next due time was changed by a time zone update.

use std::sync::Arc;

use boomerang_core::{GroupId, Permission, TaskId};
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::calendar::CalendarPrefix;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::TaskRow;
use boomerang_schema::rows::schedules::MovedRow;
use boomerang_wire::proto::{ListZoneChangesRequest, ListZoneChangesResponse, ZoneChange};

use crate::admin::page_limit;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::operation::{Operation, PartFuture, Respond};
use crate::problem::Problem;
use crate::routing::leader::respond_in_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_OVERHEAD_BYTES, ScatterGather, gather, page_bytes, read_all};
use crate::scan::{
    PageBudget, Part, Scan, ScanSpec, ShardRange, encode_page_token, merge, position_after,
};

const TOKEN_PREFIX: char = 'z';
/// Maximum rows scanned per page, including those of other clients.
const ROWS_SCANNED_MAX: usize = 10_000;

impl Operation<Node> for ListZoneChangesRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        respond(read_all(node, session, self).await.map(to_response));
    }

    async fn execute_distributed(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let node_clone = node.clone();
        respond_in_background(node, respond, async move {
            gather(&node_clone, &session, &self).await.map(to_response)
        })
        .await;
    }

    fn read_part(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        groups: Vec<GroupId>,
    ) -> PartFuture {
        pages::read_encoded_part(node, session, self, groups)
    }

    fn response_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

impl ScatterGather for ListZoneChangesRequest {
    type Item = ZoneChange;

    fn read(
        &self,
        node: &Node,
        session: &Session,
        groups: &[GroupId],
    ) -> Result<Part<ZoneChange>, Problem> {
        let from = match self.next_token.as_str() {
            "" => Vec::new(),
            page_token => position_after(TOKEN_PREFIX, page_token).ok_or_else(|| {
                Problem::invalid(
                    "next_token: invalid page token; use one from an earlier page of this list",
                )
            })?,
        };
        let prefix = CalendarPrefix::Moved(session.caller.owner.namespace);
        let shard_range = |group| ShardRange {
            group,
            prefix: Key::calendar_range(group, prefix).0,
            from: Vec::new(),
            until: None,
        };
        let shard_ranges = groups.iter().copied().map(shard_range).collect();
        let owners = Some(&**node.proposer.slots());
        let mut scan = Scan::new(
            &node.store,
            ScanSpec { ranges: shard_ranges, from, owners, with_values: true },
        )?;
        let mut part = Part::<ZoneChange>::default();
        let budget = self.page_budget(node);
        for _ in 0..ROWS_SCANNED_MAX {
            let Some((group, position, value)) = scan.next()? else {
                part.resume_after = None;
                break;
            };
            part.resume_after = Some(position.clone());
            let Some(id) = position.last_chunk().map(|id| TaskId::from_stored(*id)) else {
                continue;
            };
            let task: Option<TaskRow> = get_row(&node.store, &Key::task(group, id))?;
            let Some(task) = task
                .filter(|task| session.caller.access_scope(Permission::Read).contains(task.owner))
            else {
                continue;
            };
            let MovedRow { revision, old_due_ms, new_due_ms } = codec::decode(&value)?;
            let change = ZoneChange {
                task_id: id.to_string(),
                client_id: task.client.to_string(),
                name: task
                    .tags
                    .as_ref()
                    .and_then(|tags| tags.name())
                    .unwrap_or_default()
                    .to_owned(),
                zone: task
                    .timetable()
                    .map(|stored| stored.own.timetable.zone_name())
                    .unwrap_or_default()
                    .to_owned(),
                revision,
                old_due_ms,
                new_due_ms,
            };
            part.items.push((position, change));
            if part.items.len() > budget.items {
                break;
            }
        }
        Ok(merge(vec![part], budget, |change| {
            ITEM_OVERHEAD_BYTES + prost::Message::encoded_len(change)
        }))
    }

    fn page_budget(&self, node: &Node) -> PageBudget {
        PageBudget { items: page_limit(self.limit), bytes: page_bytes(node) }
    }
}

fn to_response(part: Part<ZoneChange>) -> ListZoneChangesResponse {
    let next_token = part
        .resume_after
        .map_or_else(String::new, |position| encode_page_token(TOKEN_PREFIX, &position));
    let changes = part.items.into_iter().map(|(_, change)| change).collect();
    ListZoneChangesResponse { changes, next_token, ..Default::default() }
}

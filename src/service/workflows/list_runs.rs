//! Lists workflow runs, newest first.
//!
//! The filters by key, pending approval and workflow each have an index, and the first of them that
//! is set selects the rows to scan. All filters and the caller's access are then checked on a
//! bounded number of rows.

use std::sync::Arc;

use boomerang_core::{
    AccessScope, GroupId, IdempotencyHash, InstantMs, NamespaceId, Permission, TaskId,
};
use boomerang_schema::keys::workflows::RunPrefix;
use boomerang_schema::keys::{Key, workflows};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::workflows::{Phase, RunRow};
use boomerang_shard::workflows::run_state;
use boomerang_wire::proto::run::State;
use boomerang_wire::proto::{self, ListRunsRequest, ListRunsResponse};
use prost::Message;

use super::access::{self, RunAccess};
use super::state::Run;
use crate::auth::sessions::Session;
use crate::common::page_limit;
use crate::node::Node;
use crate::operation::{Operation, PartFuture, Respond};
use crate::problem::Problem;
use crate::routing::leader::respond_in_background;
use crate::routing::pages;
use crate::routing::pages::{ITEM_OVERHEAD_BYTES, ScatterGather, gather, page_bytes, read_all};
use crate::scan::{
    IndexPosition, PageBudget, Part, Scan, ScanSpec, ShardRange, encode_page_token, position_after,
};
use crate::tasks::labels::LabelFilter;
use crate::workflows::read::{APPROVER_SCANNED_STEPS_MAX, run_summary, summary_for_approver};

/// First character of this list's page tokens.
const TOKEN_PREFIX: char = 'r';
/// Maximum runs and waiting steps that one node reads for one page.
const SCANNED_ROWS_MAX: usize = 5_000;

impl Operation<Node> for ListRunsRequest {
    async fn execute_local(self, node: &Arc<Node>, session: Arc<Session>, respond: Respond<Self>) {
        let node = node.clone();
        // Spawned so that it does not block the connection's next request.
        tokio::spawn(async move { respond(read_all(&node, session, self).await.map(to_response)) });
    }

    async fn execute_distributed(
        self,
        node: &Arc<Node>,
        session: Arc<Session>,
        respond: Respond<Self>,
    ) {
        let node_clone = node.clone();
        let work = async move { gather(&node_clone, &session, &self).await.map(to_response) };
        respond_in_background(node, respond, work).await;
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

impl ScatterGather for ListRunsRequest {
    type Item = proto::Run;

    fn read(
        &self,
        node: &Node,
        session: &Session,
        groups: &[GroupId],
    ) -> Result<Part<proto::Run>, Problem> {
        let filter = Filter::new(node, session, self)?;
        let from = match self.next_token.as_str() {
            "" => IndexPosition::new(),
            token => position_after(TOKEN_PREFIX, token).ok_or_else(|| {
                Problem::invalid("next_token: is invalid; use the value from the previous page")
            })?,
        };
        let list = RunPrefix::Listed(filter.list(session.caller.owner.namespace));
        let ranges = groups.iter().map(|&group| ShardRange {
            group,
            prefix: Key::run_range(group, list).0,
            from: IndexPosition::new(),
            until: None,
        });
        let owners = Some(node.proposer.slots().as_ref());
        let mut scan = Scan::new(
            &node.store,
            ScanSpec { ranges: ranges.collect(), from, owners, with_values: false },
        )?;
        let mut part = Part::default();
        let budget = self.page_budget(node);
        let mut bytes = 0;
        let mut scanned = 0;
        let now_ms = node.clock.now_ms();
        let caller = &session.caller;
        while scanned < SCANNED_ROWS_MAX {
            scanned += 1;
            let Some((group, position, _)) = scan.next()? else {
                return Ok(Part { resume_after: None, ..part });
            };
            let id = TaskId::from_stored(position.last_chunk().copied().unwrap_or_default());
            let row: Option<RunRow> =
                get_row(&node.store, &Key::run_row(group, workflows::RunRowKind::Run, id, 0))?;
            let row =
                row.filter(|row| row.progress.phase.is_visible() && filter.matches(row, now_ms));
            let run = match row {
                Some(row) if access::allows(caller, &row.spec, RunAccess::Read) => {
                    let run = run_summary(&Run { node, group, id, row }, caller)?;
                    scanned += run.waiting_for.len();
                    Some(run)
                }
                Some(row)
                    if filter.is_approval_inbox()
                        && row.spec.owner.namespace == caller.owner.namespace =>
                {
                    scanned += (row.progress.waits.steps as usize).min(APPROVER_SCANNED_STEPS_MAX);
                    summary_for_approver(&Run { node, group, id, row }, caller)?
                }
                _ => None,
            };
            if let Some(run) = run {
                bytes += ITEM_OVERHEAD_BYTES + run.encoded_len();
                if part.items.len() == budget.items
                    || bytes > budget.bytes && !part.items.is_empty()
                {
                    break;
                }
                part.items.push((position.clone(), run));
            }
            part.resume_after = Some(position);
        }
        Ok(part)
    }

    fn page_budget(&self, node: &Node) -> PageBudget {
        PageBudget { items: page_limit(self.limit), bytes: page_bytes(node) }
    }
}

struct Filter<'a> {
    request: &'a ListRunsRequest,
    state: State,
    labels: Vec<LabelFilter>,
    client: Option<AccessScope>,
}

impl<'a> Filter<'a> {
    fn new(node: &Node, session: &Session, request: &'a ListRunsRequest) -> Result<Self, Problem> {
        Ok(Self {
            request,
            state: State::try_from(request.state)
                .map_err(|_| Problem::invalid("state: unknown enum value"))?,
            labels: LabelFilter::parse_all(&request.labels)?,
            client: (!request.client_id.is_empty())
                .then(|| node.directory.scope(session, &request.client_id, Permission::Read))
                .transpose()?,
        })
    }

    /// The list to scan.
    fn list(&self, namespace: NamespaceId) -> IdempotencyHash {
        if !self.request.key.is_empty() {
            workflows::app_key_list(namespace, &self.request.key)
        } else if self.request.awaiting_approval {
            workflows::approval_list(namespace)
        } else {
            workflows::list(namespace, &self.request.workflow)
        }
    }

    /// Whether the list also has the runs that the caller cannot read, but is asked to approve. A
    /// filter on a field that is hidden from such a caller would reveal the field's value.
    fn is_approval_inbox(&self) -> bool {
        let request = self.request;
        request.awaiting_approval
            && request.name.is_empty()
            && request.name_prefix.is_empty()
            && request.key.is_empty()
            && request.labels.is_empty()
    }

    /// Does not check the key, because [`Self::list`] then contains only runs with that key.
    fn matches(&self, RunRow { spec, progress }: &RunRow, now_ms: InstantMs) -> bool {
        let ListRunsRequest { workflow, name, name_prefix, awaiting_approval, .. } = self.request;
        let has_state = match (self.state, self.request.finished) {
            (State::Any, Some(finished)) => finished == (progress.phase == Phase::Ended),
            (State::Any, None) => true,
            (state, _) => run_state(progress, now_ms) == state,
        };
        let run_name = spec.tags.name().unwrap_or_default();
        has_state
            && (workflow.is_empty() || spec.workflow.as_str() == workflow.as_str())
            && (name.is_empty() || run_name == name.as_str())
            && run_name.starts_with(name_prefix.as_str())
            && (!*awaiting_approval || progress.waits.approvals > 0)
            && self.labels.iter().all(|label| label.matches(&spec.tags))
            && self.client.is_none_or(|client| client.contains(spec.owner))
    }
}

fn to_response(part: Part<proto::Run>) -> ListRunsResponse {
    let next_token = part
        .resume_after
        .map_or_else(String::new, |position| encode_page_token(TOKEN_PREFIX, &position));
    ListRunsResponse {
        runs: part.items.into_iter().map(|(_, run)| run).collect(),
        next_token,
        ..Default::default()
    }
}

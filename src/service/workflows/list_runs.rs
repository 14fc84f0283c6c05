//! Lists workflow runs, newest first.
//!
//! The filters by key, pending approval, label and workflow each have an index, and the first of
//! them that is set selects the rows to scan. If a label has too many runs, the workflow's index is
//! used instead. All filters and the caller's access are then checked on a bounded number of rows.

use std::sync::Arc;

use boomerang_core::{
    AccessScope, GroupId, IdempotencyHash, InstantMs, ItemId, NamespaceId, Permission,
};
use boomerang_schema::keys::{Key, workflows};
use boomerang_schema::rows::workflows::{Phase, RunRow};
use boomerang_schema::table;
use boomerang_shard::workflows::run_state;
use boomerang_wire::proto;
use boomerang_wire::proto::run::State;
use boomerang_wire::proto::{ListRunsRequest, ListRunsResponse};

use super::access;
use super::access::RunAccess;
use super::state::Run;
use crate::Service;
use crate::auth::sessions::Session;
use crate::labels::LabelFilter;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::{collect, page_budget};
use crate::scan::{Part, Scan, ScanSpec, ShardRange, count_entries, page_start};
use crate::workflows::read::{APPROVER_SCANNED_STEPS_MAX, run_summary, summary_for_approver};

/// First character of this list's page tokens.
const TOKEN_PREFIX: char = 'r';
/// Maximum runs and waiting steps that one node reads for one page.
const SCANNED_ROWS_MAX: usize = 5_000;

pub(crate) async fn list(
    service: &Service,
    session: &Arc<Session>,
    request: ListRunsRequest,
) -> Result<ListRunsResponse, Problem> {
    let budget = page_budget(&service.node, request.limit);
    let page = collect(&service.node, session, &request, read_part, budget).await?;
    Ok(ListRunsResponse {
        next_token: page.next_token(TOKEN_PREFIX),
        runs: page.into_items(),
        ..Default::default()
    })
}

pub(crate) fn read_part(
    node: &Node,
    session: &Session,
    request: &ListRunsRequest,
    groups: &[GroupId],
) -> Result<Part<proto::Run>, Problem> {
    let filter = Filter::new(node, session, request)?;
    let from = page_start(TOKEN_PREFIX, &request.next_token)?;
    let ranges = filter.ranges(node, session.caller.owner.namespace, groups)?;
    let owners = Some(node.proposer.slots().as_ref());
    let mut scan = Scan::new(&node.store, ScanSpec { ranges, from, owners, with_values: false })?;
    let mut part = Part::default();
    let mut budget = page_budget(node, request.limit);
    let mut scanned = 0;
    let now_ms = node.clock.now_ms();
    let caller = &session.caller;
    while scanned < SCANNED_ROWS_MAX {
        scanned += 1;
        let Some((group, position, _)) = scan.next()? else {
            return Ok(Part { resume_after: None, ..part });
        };
        let id = ItemId::from_stored(position.last_chunk().copied().unwrap_or_default());
        let row = Key::run(group, id).read(&node.store)?;
        let row = row.filter(|row| row.progress.phase.is_visible() && filter.matches(row, now_ms));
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
            if !budget.admit(part.items.len(), &run) {
                break;
            }
            part.items.push((position.clone(), run));
        }
        part.resume_after = Some(position);
    }
    Ok(part)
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
                .map_err(|_| Problem::invalid("state", "unknown enum value"))?,
            labels: LabelFilter::parse_all(&request.labels)?,
            client: (!request.client_id.is_empty())
                .then(|| node.directory.scope(session, &request.client_id, Permission::Read))
                .transpose()?,
        })
    }

    fn ranges(
        &self,
        node: &Node,
        namespace: NamespaceId,
        groups: &[GroupId],
    ) -> Result<Vec<ShardRange>, Problem> {
        let by_label = groups
            .iter()
            .map(|&group| (group, table::RunByLabel::range(group).namespace(namespace)));
        if self.request.key.is_empty()
            && !self.request.awaiting_approval
            && let Some(label) = self.labels.first()
            && let Some(ranges) = label.ranges(&node.store, by_label, |key| key.label)?
            && (self.request.workflow.is_empty()
                || count_entries(&node.store, &ranges, SCANNED_ROWS_MAX)? < SCANNED_ROWS_MAX)
        {
            return Ok(ranges);
        }
        let list = self.list(namespace);
        let listed =
            |&group: &GroupId| ShardRange::all(group, table::ListedRun::range(group).list(list));
        Ok(groups.iter().map(listed).collect())
    }

    /// The list to scan if the label index is not used.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_util::TestNode;

    #[tokio::test(start_paused = true)]
    async fn label_filter_scans_only_matching_runs() {
        let fixture = TestNode::start().await.with_all_shards().await;
        let client = fixture.client();
        let text = r#"{"steps": [{"id": "a", "sleep": "1h"}]}"#.into();
        let put = proto::PutWorkflowRequest { name: "w".into(), text, ..Default::default() };
        fixture.call(&client, put).await.unwrap();
        for customer in ["17", "18", "18"] {
            let labels = [("customer".to_owned(), customer.to_owned())].into();
            let start = proto::CreateRunRequest { name: "w".into(), labels, ..Default::default() };
            fixture.call(&client, start).await.unwrap();
        }
        let node = &fixture.node;
        let groups = node.router.shards_with_slots();
        for (label, count) in [("customer=17", 1), ("customer=1*", 3), ("customer=1", 0)] {
            let request = ListRunsRequest { labels: vec![label.into()], ..Default::default() };
            let page = fixture.call(&client, request.clone()).await.unwrap();
            let filter = Filter::new(node, &client, &request).unwrap();
            let ranges = filter.ranges(node, client.caller.owner.namespace, &groups).unwrap();
            let scanned = count_entries(&node.store, &ranges, usize::MAX).unwrap();
            assert_eq!((page.runs.len(), scanned), (count, count), "{label}");
        }
    }
}

//! Looks up the parents of finished jobs and runs, which are kept for as long as a parent may need them.
//!
//! The child's leader looks up the parent whenever the child's retention has passed. A parent
//! therefore sends no message when it ends, and none can be lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::{ClientId, ClientLimits, GroupId, Owner, Partition, Role, Roles};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::Parent;
use boomerang_shard::jobs::{ParentState, Retention, TRIM_BATCH_SIZE};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{GetJobRequest, GetRunRequest, job, run};
use futures::{FutureExt, StreamExt, stream};

use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::read_from_leader;

const CONCURRENT_LOOKUPS: usize = 16;

/// The parents of the jobs that the partition's next `Trim` request would remove.
pub(super) async fn parent_states(
    node: &Arc<Node>,
    group: GroupId,
    partition: Partition,
    retention: Retention,
) -> Result<BTreeMap<Parent, ParentState>, Problem> {
    let parents = blocking::in_place(|| find_parents(node, group, partition, retention))?;
    let lookups = Vec::from_iter(parents.into_iter().map(|(parent, (owner, client))| {
        state_of(node, parent, owner, client).map(move |state| (parent, state)).boxed()
    }));
    Ok(stream::iter(lookups).buffer_unordered(CONCURRENT_LOOKUPS).collect().await)
}

/// A parent whose shard does not respond counts as unfinished.
pub(crate) async fn state_of(
    node: &Arc<Node>,
    parent: Parent,
    owner: Owner,
    client: ClientId,
) -> ParentState {
    let roles = Roles::of(Role::Operator);
    let session = Arc::new(Session::on_behalf_of(client, owner, roles, ClientLimits::default()));
    match read_state(node, &session, parent).await {
        Ok(state) => state,
        Err(problem) if problem.code == Code::NotFound => ParentState::Gone,
        Err(_) => ParentState::Unfinished,
    }
}

/// Returns each parent with the client that owns it.
fn find_parents(
    node: &Node,
    group: GroupId,
    partition: Partition,
    retention: Retention,
) -> Result<BTreeMap<Parent, (Owner, ClientId)>, Problem> {
    let mut parents = BTreeMap::new();
    let Some(row) = Key::partition(group, partition).read(&node.store)? else { return Ok(parents) };
    for number in row.ended.take(TRIM_BATCH_SIZE) {
        let Some(ended) = Key::ended_job(group, partition, number).read(&node.store)? else {
            continue;
        };
        if !retention.should_remove(&ended, row.ended_bytes, node.clock.now_ms()) {
            break;
        }
        if let Some(parent) = ended.parent.filter(|parent| !parents.contains_key(parent))
            && let Some(job) = Key::job(group, ended.id).read(&node.store)?
        {
            parents.insert(parent, (job.owner, job.client));
        }
    }
    Ok(parents)
}

async fn read_state(
    node: &Arc<Node>,
    session: &Arc<Session>,
    parent: Parent,
) -> Result<ParentState, Problem> {
    let (Parent::Job(id) | Parent::Run(id)) = parent;
    let group = node.group_of(id);
    Ok(match parent {
        Parent::Job(_) => {
            let request = GetJobRequest { job_id: id.to_string(), ..Default::default() };
            let response = read_from_leader(node, session, group, request, 0).await?;
            match response.job.unwrap_or_default().state() {
                job::State::Succeeded => ParentState::Gone,
                job::State::Failed | job::State::Cancelled => ParentState::Retryable,
                _ => ParentState::Unfinished,
            }
        }
        Parent::Run(_) => {
            let request = GetRunRequest { run_id: id.to_string(), ..Default::default() };
            let response = read_from_leader(node, session, group, request, 0).await?;
            match response.run.unwrap_or_default().state() {
                run::State::Succeeded => ParentState::Gone,
                _ => ParentState::Retryable,
            }
        }
    })
}

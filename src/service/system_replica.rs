//! Confirms a miss in this node's replica of the system shard.
//!
//! The replica may lag, or be empty while it is rebuilt. A row that it lacks may therefore exist,
//! and a request must not be rejected for that reason until the replica has caught up with the
//! leader. If it cannot, the error is retryable.

use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Detail;
use boomerang_wire::routing::Access;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use crate::node::Node;
use crate::node::router::RetryDeadline;
use crate::problem::Problem;
use crate::routing::forward;

/// How long the replica may take to apply what the leader has applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval doubles, so that many waiting requests cost little.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(32);
const RETRY_AFTER: Duration = Duration::from_millis(500);

pub(crate) fn applied_index(node: &Node) -> Result<u64, StoreError> {
    let applied = Key::applied(GroupId::SYSTEM).read(&node.store)?;
    Ok(applied.map_or(0, |applied| applied.index))
}

/// Whether the replica is known to have every acknowledged change.
pub(crate) fn is_current(node: &Node) -> bool {
    let router = &node.router;
    router.is_single_node() && router.has_replica(GroupId::SYSTEM)
        || router.may_serve(GroupId::SYSTEM, Access::Read)
}

/// Waits until the replica has every change that was acknowledged before this call. Waits for an
/// election, but not if this node is cut off.
pub(crate) fn catch_up(node: &Node) -> BoxFuture<'_, Result<(), Problem>> {
    Box::pin(async move {
        let mut deadline = RetryDeadline::new();
        let index = loop {
            if is_current(node) || node.router.can_serve(GroupId::SYSTEM, Access::Read).await {
                return Ok(());
            }
            if !node.router.has_replica(GroupId::SYSTEM) {
                return Err(lagging());
            }
            if let Some(index) = node.leader_index.get(forward::fetch_applied_index(node)).await {
                break index;
            }
            if !deadline.wait(&node.router, GroupId::SYSTEM).await {
                return Err(node.router.not_leader(GroupId::SYSTEM));
            }
        };
        wait_until(node, || Ok(applied_index(node)? >= index)).await
    })
}

/// Waits for the replica to apply a change that the leader has. Stops waiting as soon as this node
/// is cut off, so that the client can use another.
pub(crate) async fn wait_until(
    node: &Node,
    is_applied: impl Fn() -> Result<bool, Problem>,
) -> Result<(), Problem> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    let mut interval = POLL_INTERVAL_MIN;
    while !is_applied()? {
        if deadline <= Instant::now() || node.cluster.is_cut_off(GroupId::SYSTEM) {
            // The Rust client leaves an isolated node, but not an overloaded one.
            node.router.check_quorum()?;
            return Err(lagging());
        }
        sleep(interval).await;
        interval = POLL_INTERVAL_MAX.min(2 * interval);
    }
    Ok(())
}

/// Runs `lookup`, which reads the replica. If it rejects the request, runs it again after
/// [`catch_up`].
pub(crate) async fn confirm<T>(
    node: &Node,
    lookup: impl Fn() -> Result<T, Problem>,
) -> Result<T, Problem> {
    let problem = match lookup() {
        Ok(found) => return Ok(found),
        Err(problem) => problem,
    };
    catch_up_after(node, problem).await?;
    lookup()
}

/// Catches up, so that the lookup which failed with `problem` can be repeated. Returns `problem` if
/// a missing row cannot have caused it.
pub(crate) async fn catch_up_after(node: &Node, problem: Problem) -> Result<(), Problem> {
    use Code::{InvalidRequest, NotFound, SessionExpired, Unauthorized};
    if !matches!(problem.code, InvalidRequest | NotFound | SessionExpired | Unauthorized) {
        return Err(problem);
    }
    // The client would take a redirect to be about its own request.
    catch_up(node)
        .await
        .map_err(|problem| if problem.is_not_leader() { lagging() } else { problem })
}

/// Fails if this node has no replica, as after a drain. Clients then switch to another node.
pub(crate) fn require(node: &Node) -> Result<(), Problem> {
    if node.router.has_replica(GroupId::SYSTEM) {
        return Ok(());
    }
    let text = "this node has no replica of the system shard, because it is drained or starting; \
                use another node";
    let retry_after_ms = RETRY_AFTER.as_millis() as u64;
    Err(Problem::not_leader(text, Detail { retry_after_ms, ..Detail::default() }))
}

pub(crate) fn lagging() -> Problem {
    let text = "this node's replica of the system shard may be out of date; the request was not \
                executed, so retry it or use another node";
    Problem::overloaded(text, RETRY_AFTER)
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto;
    use boomerang_wire::proto::callback_config::Protocol;

    use super::*;
    use crate::test_util::{TestNode, local_task};

    #[tokio::test(start_paused = true)]
    async fn miss_without_a_replica_is_retryable_at_once() {
        let fixture = TestNode::start().await.with_another_node();
        let task_for = |protocol: Protocol| proto::Task {
            callback: Some(proto::CallbackConfig {
                protocol: protocol.into(),
                endpoint: "new".into(),
                ..Default::default()
            }),
            ..local_task()
        };
        let client = fixture.client();
        let admin = fixture.admin();
        let codes = async || {
            let timetable = proto::Timetable {
                cron: vec!["0 3 * * *".into()],
                except_dates: vec!["new".into()],
                ..Default::default()
            };
            let scheduled =
                proto::Task { timetable: Some(timetable.into()), delay_ms: 0, ..local_task() };
            let queue = proto::ListQueuesRequest { name: "new".into() };
            [
                fixture.call(&client, task_for(Protocol::Destination)).await.unwrap_err().code,
                fixture.call(&client, task_for(Protocol::Workflow)).await.unwrap_err().code,
                fixture.call(&client, scheduled).await.unwrap_err().code,
                fixture.call(&admin, queue).await.unwrap_err().code,
            ]
        };
        let invalid = Code::InvalidRequest;
        assert_eq!(codes().await, [invalid, invalid, invalid, Code::NotFound]);
        fixture.node.cluster.groups().remove_replica(GroupId::SYSTEM).await.unwrap();
        let started = Instant::now();
        assert_eq!(codes().await, [Code::Overloaded; 4]);
        assert!(started.elapsed() < Duration::from_millis(100), "{:?}", started.elapsed());
    }
}

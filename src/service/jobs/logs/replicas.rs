//! Which nodes have a log.
//!
//! Each job puts all nodes into an order of its own (rendezvous hashing). An append goes to the first ones that take it, and
//! a reader asks in the same order until it has the bytes, so nobody has to remember where they went.

use std::time::Duration;

use boomerang_task::TaskId;
use boomerang_wire::peer::{LogPiece, LogRequest};
use boomerang_wire::proto::LogChunk;
use futures::future::{BoxFuture, join_all};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep_until, timeout};

use super::LogId;
use super::local::{self, RETRY_AFTER};
use crate::jobs::JobService;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::forward;

const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// A node that did not answer is passed over until it is heard of this much later.
const PASSED_OVER_FOR: Duration = Duration::from_secs(5);
/// Readers do without the bytes of a node that has been silent for so long.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(30);

fn ranked(node: &Node, job: TaskId) -> Vec<u64> {
    let here = node.cluster.node_id();
    let others = node.cluster.nodes().into_iter().map(|node| node.node_id).filter(|node| *node != here);
    let mut nodes: Vec<u64> = others.chain([here]).collect();
    nodes.sort_by_cached_key(|node| -> [u8; 32] {
        Sha256::new().chain_update(job.as_bytes()).chain_update(node.to_be_bytes()).finalize().into()
    });
    nodes
}

fn heard_at(node: &Node, node_id: u64) -> Option<Instant> {
    if node_id == node.cluster.node_id() {
        return Some(Instant::now());
    }
    node.cluster.status(node_id).map(|heard| heard.at)
}

fn is_passed_over(service: &JobService, node: u64) -> bool {
    let failed = service.logs.failed.lock().get(&node).copied();
    failed.is_some_and(|failed| heard_at(&service.node, node).is_none_or(|heard| heard < failed + PASSED_OVER_FOR))
}

fn request(node: &Node, log: &LogId, offset: u64) -> LogRequest {
    let (namespace, queue) = &log.queue;
    LogRequest {
        cluster: node.cluster.network().cluster().to_owned(),
        namespace: namespace.0,
        queue: queue.to_string(),
        job_id: log.job.to_string(),
        run: log.run,
        offset,
        ..Default::default()
    }
}

fn ask(service: &JobService, node: u64, request: LogRequest) -> BoxFuture<'_, Result<LogPiece, Problem>> {
    Box::pin(async move {
        if !is_passed_over(service, node) {
            let within = ANSWER_WITHIN + Duration::from_millis(request.wait_ms.into());
            let answer = Box::pin(async {
                match node == service.node.cluster.node_id() {
                    true => Some(local::serve(service, request).await),
                    false => forward::log(&service.node, node, request).await,
                }
            });
            if let Ok(Some(answer)) = timeout(within, answer).await {
                return answer;
            }
            service.logs.failed.lock().insert(node, Instant::now());
        }
        Err(Problem::overloaded(format!("node {node} does not answer for the logs of jobs"), RETRY_AFTER))
    })
}

/// Stores bytes on as many nodes as are wanted. Fails only if no node takes them.
pub(crate) async fn append(
    service: &JobService,
    log: &LogId,
    offset: u64,
    chunks: Vec<LogChunk>,
) -> Result<(), Problem> {
    let request = LogRequest { append: chunks, ..request(&service.node, log, offset) };
    let mut nodes = ranked(&service.node, log.job).into_iter();
    let (mut stored, mut refusal) = (0, None);
    loop {
        let next = nodes.by_ref().take(service.logs.replicas - stored);
        let asked: Vec<_> = next.map(|node| ask(service, node, request.clone())).collect();
        if asked.is_empty() {
            return refusal.filter(|_| stored == 0).map_or(Ok(()), Err);
        }
        for answer in join_all(asked).await {
            match answer {
                Ok(_) => stored += 1,
                Err(problem) => refusal = Some(problem),
            }
        }
    }
}

/// The first bytes that any node has at or behind `offset`, at most `limit`.
pub(crate) async fn read(service: &JobService, log: &LogId, offset: u64, limit: usize) -> Result<LogPiece, Problem> {
    let request = LogRequest { limit_bytes: limit as u32, ..request(&service.node, log, offset) };
    let piece = search(service, log.job, &request).await?;
    // What looks like a gap may have reached a node just after that node was asked.
    if piece.offset > offset { search(service, log.job, &request).await } else { Ok(piece) }
}

async fn search(service: &JobService, job: TaskId, request: &LogRequest) -> Result<LogPiece, Problem> {
    let nodes = ranked(&service.node, job);
    let copies = service.logs.replicas.min(nodes.len());
    let (mut best, mut unanswered, mut passing_problem) = (LogPiece::default(), 0, None);
    for node in nodes {
        match ask(service, node, request.clone()).await {
            Ok(piece) if piece.chunks.is_empty() => best.known |= piece.known,
            Ok(piece) if piece.offset == request.offset => return Ok(piece),
            Ok(piece) if best.chunks.is_empty() || piece.offset < best.offset => best = piece,
            Ok(_) => {}
            Err(problem) => {
                unanswered += 1;
                if heard_at(&service.node, node).is_some_and(|heard| heard.elapsed() < GIVEN_UP_AFTER) {
                    passing_problem = Some(problem);
                }
            }
        }
    }
    // All copies may be on nodes that will be back in a moment: that is neither a gap nor the end.
    passing_problem.filter(|_| unanswered >= copies).map_or(Ok(best), Err)
}

/// Returns when the node that appends go to has bytes at or behind `offset`, or after `at_most`.
pub(crate) async fn wait(service: &JobService, log: &LogId, offset: u64, at_most: Duration) {
    let until = Instant::now() + at_most;
    let first = ranked(&service.node, log.job).into_iter().find(|node| !is_passed_over(service, *node));
    if let Some(node) = first
        && let Ok(_room) = service.logs.waiting.try_acquire_many((node != service.node.cluster.node_id()).into())
    {
        let wait_ms = at_most.as_millis() as u32;
        let request = LogRequest { limit_bytes: 1, wait_ms, ..request(&service.node, log, offset) };
        if ask(service, node, request).await.is_ok_and(|piece| !piece.chunks.is_empty()) {
            return;
        }
    }
    sleep_until(until).await;
}

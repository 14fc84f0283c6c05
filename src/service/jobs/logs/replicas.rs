//! Chooses the nodes that store a job log.
//!
//! Rendezvous hashing gives each job its own ranking of all nodes. An append goes to the
//! highest-ranked nodes that accept it. A reader queries nodes in the same order until it finds the
//! data, so the locations need not be recorded.

use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_core::ItemId;
use boomerang_wire::peer::{LogPiece, LogRequest};
use boomerang_wire::proto::LogChunk;
use futures::future::{BoxFuture, join_all};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep_until, timeout};

use super::local::RETRY_AFTER;
use super::{LogId, local};
use crate::Service;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::calls::waiting_call_bytes;
use crate::routing::forward;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time for which a node is skipped after it fails to respond. After this time, the node is
/// tried again once it sends a status update.
const FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// Once a node has been unreachable for this long, readers treat its data as missing.
const NODE_DOWN_TIMEOUT: Duration = Duration::from_secs(30);

fn ranked_nodes(node: &Node, job: ItemId) -> Vec<u64> {
    let local_id = node.cluster.node_id();
    let peers =
        node.cluster.nodes().into_iter().map(|node| node.node_id).filter(|node| *node != local_id);
    let mut nodes: Vec<u64> = peers.chain([local_id]).collect();
    nodes.sort_by_cached_key(|node| -> [u8; 32] {
        Sha256::new()
            .chain_update(job.as_bytes())
            .chain_update(node.to_be_bytes())
            .finalize()
            .into()
    });
    nodes
}

fn last_seen_at(node: &Node, node_id: u64) -> Option<Instant> {
    if node_id == node.cluster.node_id() {
        return Some(Instant::now());
    }
    node.cluster.status(node_id).map(|status| status.received_at)
}

fn is_skipped(service: &Service, node: u64) -> bool {
    let failed_at = service.logs.last_failure.lock().get(&node).copied();
    failed_at.is_some_and(|failed_at| {
        last_seen_at(&service.node, node)
            .is_none_or(|seen_at| seen_at < failed_at + FAILURE_BACKOFF)
    })
}

fn request(log: &LogId, offset: u64) -> LogRequest {
    let (namespace, queue) = &log.queue;
    LogRequest {
        namespace: namespace.0,
        queue: queue.to_string(),
        job_id: log.job.to_string(),
        claim: log.claim,
        offset,
        ..Default::default()
    }
}

fn call_node(
    service: &Service,
    node: u64,
    request: LogRequest,
) -> BoxFuture<'_, Result<LogPiece, Problem>> {
    Box::pin(async move {
        if !is_skipped(service, node) {
            let time_limit = RESPONSE_TIMEOUT + Duration::from_millis(request.wait_ms.into());
            let response = Box::pin(async {
                match node == service.node.cluster.node_id() {
                    true => Some(local::serve(service, request).await),
                    false => forward::log(&service.node, node, request).await,
                }
            });
            if let Ok(Some(response)) = timeout(time_limit, response).await {
                return response;
            }
            service.logs.last_failure.lock().insert(node, Instant::now());
        }
        Err(Problem::overloaded(
            format!("node {node} is not responding to job log requests"),
            RETRY_AFTER,
        ))
    })
}

/// Stores the chunks on the configured number of nodes, if possible. Fails only if no node accepts
/// them.
pub(crate) async fn append(
    service: &Service,
    log: &LogId,
    offset: u64,
    chunks: Vec<LogChunk>,
) -> Result<(), Problem> {
    let request = LogRequest { append: chunks, ..request(log, offset) };
    let mut nodes = ranked_nodes(&service.node, log.job).into_iter();
    let mut stored_copies = 0;
    let mut last_error = None;
    loop {
        let next_nodes = nodes.by_ref().take(service.logs.replicas - stored_copies);
        let calls: Vec<_> =
            next_nodes.map(|node| call_node(service, node, request.clone())).collect();
        if calls.is_empty() {
            return last_error.filter(|_| stored_copies == 0).map_or(Ok(()), Err);
        }
        for response in join_all(calls).await {
            match response {
                Ok(_) => stored_copies += 1,
                Err(problem) => last_error = Some(problem),
            }
        }
    }
}

/// Reads up to `limit` bytes from `offset`. If no node has the data at `offset`, the read starts at
/// the next offset that some node has.
pub(crate) async fn read(
    service: &Service,
    log: &LogId,
    offset: u64,
    limit: usize,
) -> Result<LogPiece, Problem> {
    let request = LogRequest { limit_bytes: limit as u32, ..request(log, offset) };
    let piece = search(service, log.job, &request).await?;
    // If the log seems to have a gap at `offset`, search again. The missing data may have reached a
    // node just after the first search queried that node.
    if piece.offset > offset { search(service, log.job, &request).await } else { Ok(piece) }
}

async fn search(service: &Service, job: ItemId, request: &LogRequest) -> Result<LogPiece, Problem> {
    let nodes = ranked_nodes(&service.node, job);
    let copies = service.logs.replicas.min(nodes.len());
    let mut nearest_piece = LogPiece::default();
    let mut failures = 0;
    let mut transient_error = None;
    for node in nodes {
        match call_node(service, node, request.clone()).await {
            Ok(piece) if piece.chunks.is_empty() => nearest_piece.known |= piece.known,
            Ok(piece) if piece.offset == request.offset => return Ok(piece),
            Ok(piece) if nearest_piece.chunks.is_empty() || piece.offset < nearest_piece.offset => {
                nearest_piece = piece
            }
            Ok(_) => {}
            Err(problem) => {
                failures += 1;
                if last_seen_at(&service.node, node)
                    .is_some_and(|seen_at| seen_at.elapsed() < NODE_DOWN_TIMEOUT)
                {
                    transient_error = Some(problem);
                }
            }
        }
    }
    // If at least `copies` nodes failed, they might hold every copy of the data. If one of them was
    // reachable recently, it may soon be back, so return an error instead of reporting a gap or the
    // end of the log.
    transient_error.filter(|_| failures >= copies).map_or(Ok(nearest_piece), Err)
}

/// Waits up to `wait_max` for the highest-ranked available node to have data at or after `offset`.
pub(crate) async fn wait(
    service: &Service,
    holder: Holder,
    log: &LogId,
    offset: u64,
    wait_max: Duration,
) {
    let deadline = Instant::now() + wait_max;
    let first_node =
        ranked_nodes(&service.node, log.job).into_iter().find(|node| !is_skipped(service, *node));
    // Only waiting on another node takes a permit. It occupies a stream on the connection to that
    // node, which forwarded requests need too.
    let acquire = |node| {
        let is_remote = node != service.node.cluster.node_id();
        let long_polls = &service.node.budgets.long_polls;
        long_polls.try_acquire(holder, if is_remote { waiting_call_bytes(long_polls) } else { 0 })
    };
    if let Some(node) = first_node
        && let Ok(_permit) = acquire(node)
    {
        let wait_ms = wait_max.as_millis() as u32;
        let request = LogRequest { limit_bytes: 1, wait_ms, ..request(log, offset) };
        if call_node(service, node, request).await.is_ok_and(|piece| !piece.chunks.is_empty()) {
            return;
        }
    }
    sleep_until(deadline).await;
}

//! Combines the heartbeats that all Raft groups send to the same node into a single message.
//!
//! [`crate::ticker`] triggers all heartbeats at the same time, and this module collects them for a
//! short window. A heartbeat costs little computation but several thread wakeups, so batching
//! removes most of the cost of an idle cluster.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use boomerang_base::critical;
use boomerang_wire::peer;
use boomerang_wire::peer::heartbeat_result::Result as HeartbeatResult;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tonic::Status;

use super::client;
use crate::identity::PeerChannel;

/// How long to collect the heartbeats of one tick. The leader lease starts when a heartbeat is
/// triggered, so this delay uses up part of it.
const BATCH_WINDOW: Duration = Duration::from_millis(2);
/// Maximum number of heartbeats per batch. Exceeds the number of groups that a node can host.
const BATCH_SIZE_MAX: usize = 8_192;

struct PendingHeartbeat {
    request: peer::AppendRequest,
    response_tx: oneshot::Sender<Result<peer::AppendResponse, Status>>,
}

/// Batches heartbeats to one node. Dropping it stops its background task.
pub(crate) struct HeartbeatBatcher {
    queue: mpsc::UnboundedSender<PendingHeartbeat>,
}

impl HeartbeatBatcher {
    /// Starts the background task, so it must be called within a Tokio runtime. `messages` is
    /// incremented once per batch sent. A batch fails after `time_limit`, and openraft sends the
    /// replica no other heartbeat until then.
    pub fn start(channel: PeerChannel, messages: Arc<AtomicU64>, time_limit: Duration) -> Self {
        let (queue, receiver) = mpsc::unbounded_channel();
        critical::spawn("heartbeat batcher", run_batcher(channel, receiver, messages, time_limit));
        Self { queue }
    }

    pub async fn send(&self, request: peer::AppendRequest) -> Result<peer::AppendResponse, Status> {
        let (response_tx, response_rx) = oneshot::channel();
        let removed = || Status::unavailable("the node was removed or changed address");
        self.queue.send(PendingHeartbeat { request, response_tx }).map_err(|_| removed())?;
        response_rx.await.unwrap_or_else(|_| Err(removed()))
    }
}

async fn run_batcher(
    channel: PeerChannel,
    mut receiver: mpsc::UnboundedReceiver<PendingHeartbeat>,
    messages: Arc<AtomicU64>,
    time_limit: Duration,
) {
    let mut batch = Vec::new();
    while receiver.recv_many(&mut batch, 1).await > 0 {
        tokio::time::sleep(BATCH_WINDOW).await;
        while batch.len() < BATCH_SIZE_MAX
            && let Ok(heartbeat) = receiver.try_recv()
        {
            batch.push(heartbeat);
        }
        messages.fetch_add(1, Relaxed);
        // Spawned so that a slow batch does not delay the next one.
        tokio::spawn(send_batch(channel.clone(), std::mem::take(&mut batch), time_limit));
    }
}

async fn send_batch(channel: PeerChannel, batch: Vec<PendingHeartbeat>, time_limit: Duration) {
    let (requests, senders): (Vec<_>, Vec<_>) =
        batch.into_iter().map(|heartbeat| (heartbeat.request, heartbeat.response_tx)).unzip();
    let request = peer::HeartbeatRequest { requests };
    let result = timeout(time_limit, client(&channel).heartbeat(request)).await;
    let results = match result {
        Ok(Ok(response)) if response.get_ref().results.len() == senders.len() => {
            response.into_inner().results
        }
        Ok(Ok(_)) => {
            let reason = "the number of responses does not match the number of heartbeats";
            return fail_all(senders, &Status::internal(reason));
        }
        Ok(Err(status)) => return fail_all(senders, &status),
        Err(_) => return fail_all(senders, &Status::deadline_exceeded("heartbeat timed out")),
    };
    for (sender, outcome) in senders.into_iter().zip(results) {
        // The caller may have timed out.
        let _ = sender.send(match outcome.result {
            Some(HeartbeatResult::Response(response)) => Ok(response),
            Some(HeartbeatResult::Rejected(reason)) => Err(Status::failed_precondition(reason)),
            None => Err(Status::internal("empty heartbeat response")),
        });
    }
}

fn fail_all(senders: Vec<oneshot::Sender<Result<peer::AppendResponse, Status>>>, status: &Status) {
    for sender in senders {
        let _ = sender.send(Err(status.clone()));
    }
}

//! Hedging: sends a copy of a request to another node while the first node is silent. A busy node
//! can look the same, so the copies have a budget.
//!
//! Hedging starts when a node's [`Connection`] reports it as unresponsive. The node is *replaced*
//! once a newer shard map shows that other nodes lead all shards. It *seems gone* if it is replaced
//! or, when the map does not know its address, if it has been silent for [`LONG_SILENCE`].

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use boomerang_wire::operations::effect;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::Execution;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::decision::execution_of;
use super::retry::mark_repeat;
use super::route::Route;
use super::{MAP_POLL_INTERVAL, Router};
use crate::ClientError;
use crate::connection::{Connection, ResponseResult, Sent, TimedResponse, closed};
use crate::link::dial_address;

/// Maximum copies of an attempt that are sent while it is in flight.
const HEDGES_MAX: usize = 2;
/// The hedge budget is a token bucket, kept as the time at which it is full. It gains one token per
/// this interval, and a tenth of one for each prompt response.
const TOKEN_INTERVAL: Duration = Duration::from_secs(1);
const HEDGE_TOKENS_MAX: u32 = 20;
/// Silence after the probe beyond which a node is more likely gone than busy.
const LONG_SILENCE: Duration = Duration::from_secs(1);

impl Router {
    /// Waits for the response to `sent`. If its node becomes unresponsive and the request is safe
    /// to repeat, also sends a copy to another node, and updates `connection` and `sent` to the
    /// copy. Returns the result of the latest attempt, unless an earlier one is executed first.
    ///
    /// Sets `unknown_outcome` if another attempt of a write may have been executed.
    pub(super) async fn hedge(
        self: &Arc<Self>,
        connection: &mut Arc<Connection>,
        sent: &mut Sent,
        unknown_outcome: &mut Option<ResponseResult>,
        deadline: Instant,
    ) -> TimedResponse {
        let effect = effect(&sent.payload);
        let is_repeatable = may_hedge(&sent.payload) || sent.unique_id.is_some();
        let mut hedges_left = if is_repeatable { HEDGES_MAX } else { 0 };
        let first_connection = connection.clone();
        let mut unanswered_attempts = FuturesUnordered::<oneshot::Receiver<TimedResponse>>::new();
        let received = loop {
            let other_connection = tokio::select! {
                biased;
                received = &mut sent.response => break received.unwrap_or_else(|_| closed()),
                Some(Ok(received)) = unanswered_attempts.next() => {
                    let (result, _) = &*received;
                    match result.as_ref().map_or(Execution::Unknown, execution_of) {
                        Execution::Executed => {
                            // Count the latest attempt among those that have no response.
                            let latest = mem::replace(&mut sent.response, oneshot::channel().1);
                            unanswered_attempts.push(latest);
                            break received;
                        }
                        Execution::Unknown if effect.is_write() => {
                            *unknown_outcome = Some(received.0);
                        }
                        Execution::Unknown | Execution::NotExecuted(_) => {}
                    }
                    continue;
                }
                next = self.wait_to_hedge(connection, &sent.payload, hedges_left, deadline) => {
                    next
                }
            };
            mark_repeat(sent);
            if let Ok(copy) =
                other_connection.send_with_id(sent.payload.clone(), sent.unique_id.clone(), None)
            {
                hedges_left -= 1;
                unanswered_attempts.push(mem::replace(sent, copy).response);
                *connection = other_connection;
            }
        };
        if effect.is_write() && !unanswered_attempts.is_empty() {
            *unknown_outcome = Some(Err(first_connection.lost("the node is not responding")));
        }
        received
    }

    /// Waits until the node on `current` is unresponsive, and a copy may be sent on another
    /// connection. The node may only be busy, so a copy costs a token, unless it goes to a new
    /// leader, or is the first copy and the node seems gone. If no copies are left, closes
    /// `current` once its node is gone, which ends the attempt.
    async fn wait_to_hedge(
        self: &Arc<Self>,
        current: &Arc<Connection>,
        payload: &Payload,
        hedges_left: usize,
        deadline: Instant,
    ) -> Arc<Connection> {
        let started_at = Instant::now();
        loop {
            current.wait_until_unresponsive().await;
            let map = self.cached_map().expect("the request was routed with a map");
            // `None` if the map lacks this address, as with a load balancer.
            let is_replaced = map
                .is_led_without(current.address())
                .map(|others_lead| others_lead && map.fetched_at > started_at);
            let is_long_silent = current.is_silent(LONG_SILENCE);
            let seems_gone = is_replaced.unwrap_or(is_long_silent);
            let is_first_copy = hedges_left == HEDGES_MAX;
            if hedges_left == 0 && is_replaced == Some(true) && is_long_silent {
                self.close_if_unreachable(current).await;
                // The attempt now ends with its response, the closed connection or the timeout.
                return std::future::pending().await;
            }
            let may_copy = hedges_left > 0
                && match self.route(payload, &map) {
                    // While the node leads the shard, a copy would only add to its load.
                    Route::Shard(shard) if !current.session().forwards => {
                        map.leader(shard).is_some_and(|leader| leader != current.address())
                    }
                    _ => (is_first_copy && seems_gone) || self.take_hedge_token(),
                };
            if may_copy
                && let Ok(next) = self.connection(payload, deadline).await
                && !Arc::ptr_eq(&next, current)
            {
                return next;
            }
            tokio::time::sleep(MAP_POLL_INTERVAL).await;
            self.refresh_map(Instant::now(), deadline).await;
        }
    }

    /// Closes `connection` unless its node accepts a new one, as a node does that is only busy with
    /// this very request.
    async fn close_if_unreachable(&self, connection: &Arc<Connection>) {
        let dialing = Box::pin(dial_address(connection.address(), &self.options, false));
        match tokio::time::timeout(2 * self.options.probe_delay(), dialing).await {
            Ok(Ok(probe)) => probe.close(ClientError::Closed),
            _ => connection.close(connection.lost("the node is not responding")),
        }
    }

    fn take_hedge_token(&self) -> bool {
        let now = Instant::now();
        let mut full_at = self.budget_full_at.lock();
        let full_at_if_taken = now.max(*full_at) + TOKEN_INTERVAL;
        let has_token = full_at_if_taken <= now + TOKEN_INTERVAL * HEDGE_TOKENS_MAX;
        if has_token {
            *full_at = full_at_if_taken;
        }
        has_token
    }

    /// Adds a tenth of a token to the hedge budget.
    pub(super) fn record_prompt_response(&self, sent_at: Instant) {
        let mut full_at = self.budget_full_at.lock();
        *full_at = sent_at.max(*full_at - TOKEN_INTERVAL / 10);
    }
}

/// Whether a copy without a request ID is harmless even if it is executed after the caller's next
/// request. That is not so for a state change: a late pause would undo a resume.
pub(crate) fn may_hedge(payload: &Payload) -> bool {
    let is_order_independent = matches!(
        payload,
        Payload::RegistrationRequest(_)
            | Payload::CreateTasksRequest(_)
            | Payload::CreateJobsRequest(_)
            | Payload::CreateRunRequest(_)
            | Payload::PublishWorkflowEventRequest(_)
            | Payload::CancelJobRequest(_)
            | Payload::CancelRunRequest(_)
            | Payload::SignalJobRequest(_)
            | Payload::SignalRunRequest(_)
            | Payload::HeartbeatJobRequest(_)
            | Payload::HeartbeatWorkerRequest(_)
            | Payload::RecordJobStepsRequest(_)
            | Payload::AppendJobLogRequest(_)
            | Payload::FinishJobRequest(_)
    );
    let effect = effect(payload);
    !effect.is_write() || (effect.is_idempotent() && is_order_independent)
}

//! Resends a request until it has a final result or its deadline has passed.
//!
//! An attempt has an *unknown outcome* if it may have been executed, for example because its
//! response was lost. A later rejection must not hide that from the caller.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::JitteredBackoff;
use boomerang_wire::operations::effect;
use boomerang_wire::proto::Detail;
use boomerang_wire::proto::boomerang_envelope::Payload;
use tokio::time::{Instant, timeout_at};

use super::decision::{RETRY_AFTER_MAX, RetryDecision, depends_on_state, final_result};
use super::{MAP_POLL_INTERVAL, Router, back_off, new_backoff};
use crate::connection::{Connection, ResponseResult, Sent, TimedResponse, closed};
use crate::{ClientError, long_poll, session};

/// After this many expired sessions for one request, the caller gets the error.
const EXPIRED_SESSIONS_MAX: usize = 3;

impl Router {
    /// Waits for the response, retrying while that is useful and safe. `unknown_outcome` is the
    /// result of an earlier attempt whose outcome is unknown, if any. That result is returned
    /// unless a later attempt is executed.
    pub(super) async fn await_response(
        self: &Arc<Self>,
        first_attempt: (Arc<Connection>, Sent),
        deadline: Instant,
        unknown_outcome: Option<ResponseResult>,
    ) -> ResponseResult {
        let (response, unknown_outcome) =
            self.retry_loop(first_attempt, deadline, unknown_outcome).await;
        final_result(response, unknown_outcome)
    }

    /// Returns the last response, and the result of an earlier attempt whose outcome is unknown, if
    /// any.
    ///
    /// No attempt starts after `deadline`. For a long poll, the time that its attempts take extends
    /// the deadline, by at most the poll's wait time.
    pub(super) async fn retry_loop(
        self: &Arc<Self>,
        first_attempt: (Arc<Connection>, Sent),
        mut deadline: Instant,
        mut unknown_outcome: Option<ResponseResult>,
    ) -> (ResponseResult, Option<ResponseResult>) {
        let (mut connection, mut sent) = first_attempt;
        let poll_wait = long_poll::wait_time(&sent.payload);
        let deadline_max = deadline + poll_wait;
        let mut retry_backoff = new_backoff();
        let mut was_redirected = false;
        let mut expired_sessions = 0;
        loop {
            let sent_at = Instant::now();
            // Most responses arrive before this timer, and so cost nothing for hedging.
            let hedge_at = deadline.min(sent_at + self.options.probe_delay());
            let received = match timeout_at(hedge_at, &mut sent.response).await {
                Ok(received) => Some(received.unwrap_or_else(|_| closed())),
                Err(_) => {
                    let hedged =
                        self.hedge(&mut connection, &mut sent, &mut unknown_outcome, deadline_max);
                    // An attempt that starts at the latest deadline may still wait for `poll_wait`.
                    timeout_at(deadline_max + poll_wait, Box::pin(hedged)).await.ok()
                }
            };
            let Some(received) = received else {
                let after = self.options.request_timeout + poll_wait;
                return (Err(ClientError::Timeout { after }), unknown_outcome);
            };
            // Extend the deadline so that a failover late in a long poll leaves as much time to
            // retry as an early one.
            deadline = deadline_max.min(deadline + sent_at.elapsed());
            let (response, received_at) = *received;
            match RetryDecision::after_attempt(&sent, &response) {
                RetryDecision::Final => {
                    if received_at < hedge_at {
                        self.record_prompt_response(sent_at);
                    }
                    // Nodes recognize a repeated request ID. A rejection that is based on stored
                    // state therefore also holds for the earlier attempts.
                    let resolves_unknown = sent.unique_id.is_some() && depends_on_state(&response);
                    return (response, unknown_outcome.filter(|_| !resolves_unknown));
                }
                // Once an attempt may have been executed, only a retry can reveal the outcome. The
                // caller cannot retry safely, because it does not have the sequence number. So
                // return an overload rejection only if no attempt has an unknown outcome.
                RetryDecision::Overloaded { retry_after }
                    if unknown_outcome.is_none() && !self.waits_for_capacity(retry_after) =>
                {
                    // The shard may have stopped. A new map then steers new tasks to the others.
                    if retry_after > RETRY_AFTER_MAX {
                        self.refresh_map_if_older(MAP_POLL_INTERVAL);
                    }
                    return (response, unknown_outcome);
                }
                RetryDecision::Redirected(detail) => {
                    self.follow_redirect(
                        &detail,
                        was_redirected,
                        sent_at,
                        &mut retry_backoff,
                        deadline,
                    )
                    .await;
                    was_redirected = true;
                }
                RetryDecision::Resend => {
                    // The node responded but could not confirm the write. It may be unable to
                    // receive from its peers, and would then fail every resend too.
                    if response.is_ok() {
                        self.switch_node(received_at.min(sent_at + poll_wait));
                    }
                    unknown_outcome = effect(&sent.payload).is_write().then(|| response.clone());
                    mark_repeat(&mut sent);
                    back_off(&mut retry_backoff, None, deadline).await;
                    self.refresh_map(sent_at, deadline).await;
                }
                decision @ (RetryDecision::RenewSession | RetryDecision::Overloaded { .. }) => {
                    let attempt = (&connection, &sent);
                    let should_resend = self
                        .prepare_retry(
                            decision,
                            received_at,
                            attempt,
                            &mut expired_sessions,
                            deadline,
                        )
                        .await;
                    match should_resend {
                        Ok(true) => {}
                        Ok(false) => return (response, unknown_outcome),
                        Err(error) => return (Err(error), unknown_outcome),
                    }
                }
            }
            if Instant::now() >= deadline {
                return (response, unknown_outcome);
            }
            // If resending fails, return the previous result, which is more informative than the
            // send error.
            match self.send(sent.payload, sent.unique_id, deadline).await {
                Ok(next) => (connection, sent) = next,
                Err(_) => return (response, unknown_outcome),
            }
        }
    }

    /// Records the leader that a redirect names, and waits until the request may be resent.
    /// `redirected` tells whether an earlier attempt was redirected too.
    async fn follow_redirect(
        &self,
        detail: &Detail,
        redirected: bool,
        sent_at: Instant,
        backoff: &mut JitteredBackoff,
        deadline: Instant,
    ) {
        if redirected || detail.leader_address.is_empty() {
            self.switch_node(sent_at);
        }
        // Follow the first redirect immediately if it names a new leader. Otherwise
        // back off: two nodes may each consider the other the leader.
        if !self.record_leader(detail) || redirected {
            let delay_max =
                Some(detail.retry_after_ms).filter(|ms| *ms > 0).map(Duration::from_millis);
            back_off(backoff, delay_max, deadline).await;
            self.refresh_map(sent_at, deadline).await;
        }
    }

    /// Single-node mode: whether the request should be retried with [`Self::retry_single_node`].
    pub fn should_retry(&self, payload: &Payload, response: &ResponseResult) -> bool {
        match RetryDecision::classify(payload, response) {
            RetryDecision::RenewSession => true,
            RetryDecision::Overloaded { retry_after } => self.waits_for_capacity(retry_after),
            RetryDecision::Final | RetryDecision::Redirected(_) | RetryDecision::Resend => false,
        }
    }

    /// Whether the client retries an overload rejection itself, instead of returning it to the
    /// caller.
    pub fn waits_for_capacity(&self, retry_after: Duration) -> bool {
        self.options.wait_for_capacity && retry_after <= RETRY_AFTER_MAX
    }

    /// Single-node mode: retries a request that was rejected because of an expired session or
    /// overload, and returns the final response.
    pub async fn retry_single_node(
        self: Arc<Self>,
        (mut connection, mut sent): (Arc<Connection>, Sent),
        received: TimedResponse,
        deadline: Instant,
    ) -> ResponseResult {
        let (mut response, mut received_at) = *received;
        let mut expired_sessions = 0;
        while self.should_retry(&sent.payload, &response) {
            let decision = RetryDecision::classify(&sent.payload, &response);
            if !self
                .prepare_retry(
                    decision,
                    received_at,
                    (&connection, &sent),
                    &mut expired_sessions,
                    deadline,
                )
                .await?
            {
                return response;
            }
            if Instant::now() >= deadline {
                return response;
            }
            let sending = async {
                let permit = self.inflight.clone().acquire_owned().await.ok()?;
                self.seed.send(sent.payload, Some(permit)).await.ok()
            };
            // If resending fails, return the rejection: it shows that the request was not executed.
            (connection, sent) = match timeout_at(deadline, sending).await {
                Ok(Some(next)) => next,
                Ok(None) | Err(_) => return response,
            };
            let wait = long_poll::wait_time(&sent.payload);
            (response, received_at) = match timeout_at(deadline + wait, &mut sent.response).await {
                Ok(received) => *received.unwrap_or_else(|_| closed()),
                Err(_) => {
                    return Err(ClientError::Timeout {
                        after: self.options.request_timeout + wait,
                    });
                }
            };
        }
        response
    }

    /// Prepares to retry a rejected request by renewing the session or waiting for capacity.
    /// Returns whether to resend now. The wait is measured from `received_at`, the arrival time of
    /// the rejection, which may be long past.
    async fn prepare_retry(
        &self,
        decision: RetryDecision,
        received_at: Instant,
        (connection, sent): (&Arc<Connection>, &Sent),
        expired_sessions: &mut usize,
        deadline: Instant,
    ) -> Result<bool, ClientError> {
        match decision {
            RetryDecision::RenewSession => {
                *expired_sessions += 1;
                if *expired_sessions == EXPIRED_SESSIONS_MAX {
                    return Ok(false);
                }
                match Box::pin(session::renew(connection, &self.options, sent.session_number)).await
                {
                    // If the connection broke, the retry reconnects and gets a new session.
                    Ok(()) | Err(ClientError::ConnectionLost { .. } | ClientError::Protocol(_)) => {
                        Ok(true)
                    }
                    Err(error) => Err(error),
                }
            }
            RetryDecision::Overloaded { retry_after } => {
                Ok(sleep_before_retry(received_at, retry_after, deadline).await)
            }
            RetryDecision::Final | RetryDecision::Redirected(_) | RetryDecision::Resend => {
                Ok(false)
            }
        }
    }
}

/// Sleeps for a node's retry delay, plus jitter. Returns `false` at once if the retry would start
/// after `deadline`.
pub(crate) async fn sleep_before_retry(
    rejected_at: Instant,
    delay: Duration,
    deadline: Instant,
) -> bool {
    let retry_at = rejected_at + delay.mul_f64(rand::random_range(1.0..1.5));
    if retry_at >= deadline {
        return false;
    }
    tokio::time::sleep_until(retry_at).await;
    true
}

pub(super) fn mark_repeat(sent: &mut Sent) {
    if let Some(id) = &mut sent.unique_id {
        id.is_repeat = true;
    }
}

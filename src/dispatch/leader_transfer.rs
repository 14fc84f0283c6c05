//! Transfers leadership of a shard to another replica with a minimal pause in dispatch.
//!
//! Dispatch stops first. A transfer lets the followers vote without waiting for the leader lease to
//! expire, so two nodes could otherwise dispatch at the same time.
//!
//! In-flight attempts get a short time to complete, since their outcomes can still be stored in
//! this term. Attempts that are still in flight after that are listed in a Raft log entry. The next
//! leader waits for this node to report their outcomes, and redelivers them with a higher fencing
//! token only if no report arrives.
//!
//! A transfer is never rolled back, even if the target does not take over. Once the transfer has
//! started, this replica can append nothing more in its term, so continuing to act as leader would
//! only delay the next election.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::time::Duration;

use boomerang_core::{GroupId, SlotSet};
use boomerang_raft::types::Command;
use boomerang_raft::{Group, LEASE_MIN, ReplicaId};
use boomerang_shard::{Batch, InFlightAttempts, Request};
use tokio::time::{sleep, timeout};

use crate::LeaderState;

/// How long to wait for in-flight attempts to settle. Tasks that become due are delayed by this
/// wait.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(150);
/// Timeout for storing the entry that lists the in-flight attempts. Waiting adds little delay,
/// because the transfer target must receive the whole log anyway before it can campaign.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before proposing the list of in-flight attempts again. The proposal can be rejected while
/// the followers are busy and respond slowly.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a slot migration waits for in-flight attempts. Only tasks in the migrating slots are
/// delayed.
const SLOT_DRAIN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to wait for the target to take over, which normally takes milliseconds. If the transfer
/// fails, openraft stops appending and sending heartbeats for the rest of the term, and a normal
/// election follows.
const TRANSFER_TIMEOUT: Duration = LEASE_MIN.saturating_mul(3);

#[derive(Debug, thiserror::Error)]
pub enum LeaderTransferError {
    #[error("this node does not lead shard {0}")]
    NotLeader(GroupId),
    #[error("no other replica of shard {0} is responsive and healthy enough to become leader")]
    NoTarget(GroupId),
    #[error("replica {to} of shard {group} did not take over leadership")]
    TransferFailed { group: GroupId, to: ReplicaId },
}

/// Runs `work` with dispatch paused for `slots`, after their in-flight attempts have completed or
/// [`SLOT_DRAIN_TIMEOUT`] has elapsed. The shard's other slots keep dispatching.
///
/// Returns `None` without running `work` unless this node dispatches for the shard in `term`. The
/// reason is that a new leader can propose entries shortly before it starts dispatching. It cannot
/// pause `slots` at that point, so if `work` ran, the leader would soon send overdue tasks from
/// slots that are migrating.
pub async fn with_slots_on_hold<T>(
    leader_state: &LeaderState,
    group: GroupId,
    term: u64,
    slots: &SlotSet,
    work: impl Future<Output = T>,
) -> Option<T> {
    /// Releases the slots on drop, including when the caller cancels the future.
    struct SlotHoldGuard<'a>(&'a LeaderState, GroupId, u64);
    impl Drop for SlotHoldGuard<'_> {
        fn drop(&mut self) {
            self.0.in_term(self.1, self.2, |led| led.release_slots());
        }
    }
    let mut completions = leader_state.in_term(group, term, |led| Some(led.hold_slots(slots)))?;
    let _guard = SlotHoldGuard(leader_state, group, term);
    let drained = async {
        while leader_state.in_term(group, term, |led| led.attempts.has_in_flight(slots))
            && completions.changed().await.is_ok()
        {}
    };
    let _ = timeout(SLOT_DRAIN_TIMEOUT, drained).await;
    if leader_state.leads(group, term) { Some(work.await) } else { None }
}

/// Records the in-flight attempts in the Raft log through `write`. Retries until the entry is
/// stored or no attempt is in flight.
pub(crate) async fn record_in_flight<T, E: Display, F: Future<Output = Result<T, E>>>(
    leader_state: &LeaderState,
    group: GroupId,
    term: u64,
    write: impl Fn(Command) -> F,
) {
    loop {
        let attempts = leader_state.in_term(group, term, |led| led.attempts.dispatched_in_term());
        let format = leader_state.format();
        if attempts.is_empty() {
            return;
        }
        let in_flight = InFlightAttempts {
            attempts,
            until_ms: leader_state.now_ms() + leader_state.settings().outcome_wait_ms,
        };
        leader_state.mark_awaited(group, term, &in_flight);
        // The entry has no leader timestamp, so it does not advance the shard's time.
        let batch = Batch {
            format,
            requests: vec![Request::InFlightAttempts(in_flight)],
            ..Batch::default()
        };
        match write(Command(batch.encode(0))).await {
            Ok(_) => return,
            Err(error) => {
                tracing::debug!(shard = %group, %error, "failed to record in-flight attempts, retrying")
            }
        }
        sleep(RECORD_RETRY_DELAY).await;
    }
}

/// Transfers leadership of `group` to `to`. If `to` is `None`, picks the most up-to-date replica
/// that is not on one of the `excluded_nodes`.
///
/// Returns once this replica has stepped down. Even if the result is
/// [`LeaderTransferError::TransferFailed`], this replica no longer acts as leader in its term.
pub async fn transfer_leadership(
    leader_state: &LeaderState,
    group: &Group,
    to: Option<ReplicaId>,
    excluded_nodes: &BTreeSet<u64>,
) -> Result<(), LeaderTransferError> {
    let term = group.leads(Duration::ZERO).ok_or(LeaderTransferError::NotLeader(group.id))?;
    let best_target = || group.best_transfer_target(excluded_nodes);
    let to = to.or_else(best_target).ok_or(LeaderTransferError::NoTarget(group.id))?;
    if let Some(idle) = leader_state.in_term(group.id, term, |led| led.attempts.start_drain())
        && timeout(SETTLE_TIMEOUT, idle.notified()).await.is_err()
    {
        let recorded =
            record_in_flight(leader_state, group.id, term, |entry| group.raft.client_write(entry));
        if timeout(group.failover.extend(RECORD_TIMEOUT), recorded).await.is_err() {
            tracing::warn!(shard = %group.id, "timed out recording in-flight attempts; the next leader may redeliver them");
        }
    }
    let transferred =
        async { group.transfer(term, to).await.is_ok() && group.wait_for_step_down(term).await };
    match timeout(group.failover.extend(TRANSFER_TIMEOUT), transferred).await {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => Err(LeaderTransferError::TransferFailed { group: group.id, to }),
    }
}

//! Admission control and the per-group proposal queues.
//!
//! The proposals of one client message are admitted together. Backpressure is checked once per
//! group and message, so it rejects either all of the message's new work for a group or none. A
//! partial rejection would be slow: the client gets one response per message, and that response
//! would have to wait until the admitted proposals had committed. The admitted proposals are queued
//! together, which takes one channel send and yields one log entry.
//!
//! A tenant's proposals are charged to the `proposals` budget. Existing work, such as a
//! cancellation, is not rejected under load; it waits for the budget. Before it waits, the
//! proposals admitted so far are queued. Otherwise two messages could deadlock, each holding the
//! permits that the other needs.
//!
//! The node's own proposals, such as settling an attempt, are not charged and never wait. The code
//! that makes them limits their number.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use boomerang_base::budget::{Holder, Permit};
use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_core::GroupId;
use boomerang_shard::Request;
use boomerang_shard::workflows::{RunAction, RunRequest};
use futures::FutureExt;
use tokio::sync::mpsc;
use tokio::sync::mpsc::error::SendError;

use super::backpressure::{Exemption, OverloadReason, QueueLoad};
use super::batch_builder::Submission;
use super::message::Message;
use super::{
    DiskState, FULL_DISK_RETRY_MS, FULL_QUEUE_RETRY, PROPOSAL_BYTES, Proposal, ProposeError,
    Proposer, ReplyCallback, overloaded,
};

/// A message's permit doubles whenever it is used up, but grows by at most this many bytes.
const PERMIT_GROWTH_MAX: usize = 64 * 1024;

/// The proposal queue of one group.
pub(super) struct Queue {
    /// Unbounded by type, but limited in practice: see the module's comment.
    pub sender: mpsc::UnboundedSender<Message>,
    pub load: Arc<QueueLoad>,
}

impl Queue {
    fn send(&self, mut message: Message) {
        let count = message.submissions.len();
        message.queued = Some(QueueLoad::track(&self.load, count, message.payload_bytes));
        if let Err(SendError(message)) = self.sender.send(message) {
            for submission in message.submissions {
                (submission.on_reply)(Err(ProposeError::Stopping));
            }
        }
    }
}

/// Admits the proposals of one client message. Any that are not queued yet are queued when this
/// value is dropped.
pub struct Admission<'a> {
    proposer: &'a Proposer,
    /// `None` for the node's own proposals.
    holder: Option<Holder>,
    /// The result of each group's backpressure check. `None` means that new work is accepted.
    rejections: BTreeMap<GroupId, Option<ProposeError>>,
    admitted: BTreeMap<GroupId, Message>,
    /// The node is overloaded, and accepts this message only out of the tenant's allowance.
    uses_allowance: bool,
    /// Initial capacity of the next `Message`.
    capacity_hint: usize,
}

impl<'a> Admission<'a> {
    pub(super) fn new(proposer: &'a Proposer, holder: Option<Holder>) -> Self {
        Self {
            proposer,
            holder,
            rejections: BTreeMap::new(),
            admitted: BTreeMap::new(),
            uses_allowance: false,
            capacity_hint: 1,
        }
    }

    /// Returns an error if backpressure rejects new work for `group`. The result is cached for this
    /// message.
    pub fn check_backpressure(&mut self, group: GroupId) -> Option<ProposeError> {
        if let Some(rejection) = self.rejections.get(&group) {
            return rejection.clone();
        }
        let reason = self.proposer.overload_reason(group).filter(|reason| self.is_shed(*reason));
        let rejection = reason.map(|reason| overloaded(reason.to_string(), reason.retry_after()));
        self.rejections.insert(group, rejection.clone());
        rejection
    }

    /// Whether an overloaded node rejects this message, which depends on its tenant's part in the
    /// load.
    fn is_shed(&mut self, reason: OverloadReason) -> bool {
        let Some(holder) = self.holder else { return true };
        let inner = &self.proposer.inner;
        let exemption = inner.exemptions.find(&inner.deps.budget, holder.tenant, reason);
        self.uses_allowance |= exemption == Some(Exemption::Allowance);
        if exemption.is_none() {
            inner.deps.budget.reject(holder);
        }
        exemption.is_none()
    }

    /// Admits or rejects `proposal`. If the holder's share of the budget is in use, new work is
    /// rejected and existing work waits. `on_reply` is called exactly once, possibly immediately or
    /// on another Tokio task, and must not block.
    pub async fn put(&mut self, group: GroupId, proposal: Proposal, on_reply: ReplyCallback) {
        if proposal.is_new_work() {
            return self.put_new(group, proposal, on_reply);
        }
        if let Some(error) =
            self.check_clock(&proposal).or_else(|| self.check_disk_space(group, &proposal))
        {
            return on_reply(Err(error));
        }
        let payload_bytes = proposal.payload_bytes();
        let permit = match self.prepare_message(group, payload_bytes) {
            Some((holder, amount)) => Some(self.acquire(holder, amount).await),
            None => None,
        };
        self.admit(group, Submission { proposal, on_reply }, payload_bytes, permit);
    }

    /// Like [`Admission::put`] for a proposal that is known to be new work. Never waits.
    pub fn put_new(&mut self, group: GroupId, proposal: Proposal, on_reply: ReplyCallback) {
        debug_assert!(
            proposal.is_new_work(),
            "a proposal that is not new work must wait for capacity"
        );
        if let Some(error) = self
            .check_clock(&proposal)
            .or_else(|| self.check_disk_space(group, &proposal))
            .or_else(|| self.check_backpressure(group))
        {
            return on_reply(Err(error));
        }
        let payload_bytes = proposal.payload_bytes();
        let needed = self.prepare_message(group, payload_bytes);
        let budget = &self.proposer.inner.deps.budget;
        match needed.map(|(holder, amount)| budget.try_acquire(holder, amount)).transpose() {
            Ok(permit) => {
                self.admit(group, Submission { proposal, on_reply }, payload_bytes, permit);
            }
            Err(exhausted) => {
                let error = overloaded(
                    format!("{exhausted}; nothing was stored, retry later"),
                    FULL_QUEUE_RETRY,
                );
                self.rejections.insert(group, Some(error.clone()));
                on_reply(Err(error));
            }
        }
    }

    /// Hints that `count` proposals for one group follow, so that their buffer is allocated once.
    pub fn reserve(&mut self, count: usize) {
        self.capacity_hint = count;
    }

    /// While the node does not trust its clock, rejects the proposals that can start a delay. The
    /// delay would count from a time in the past, and so end early.
    fn check_clock(&self, proposal: &Proposal) -> Option<ProposeError> {
        self.proposer.inner.deps.clock.as_held()?;
        let continues_run = match proposal {
            Proposal::Plain(Request::Run(request)) => matches!(
                **request,
                RunRequest::Control(_, _, RunAction::Resolve(..) | RunAction::Pause(false))
            ),
            _ => false,
        };
        (proposal.is_new_work() || continues_run).then(|| ProposeError::Overloaded {
            reason: format!(
                "new work is rejected because the system clock is far ahead of the node's last \
                 run. {HELD_CLOCK_ADVICE}"
            ),
            // As with a full disk, an operator has to act first.
            retry_after_ms: FULL_DISK_RETRY_MS,
        })
    }

    fn check_disk_space(&self, group: GroupId, proposal: &Proposal) -> Option<ProposeError> {
        let deps = &self.proposer.inner.deps;
        let reason = proposal.disk_rejection_reason(&deps.disk.borrow()).or_else(|| {
            let low_disk_nodes = deps.groups.low_disk_nodes(group)?;
            proposal.disk_rejection_reason(&DiskState::Low(format!(
                "the disks of nodes {low_disk_nodes:?} are nearly full, so no quorum has free \
                 space; new tasks are rejected"
            )))
        })?;
        Some(ProposeError::Overloaded { reason, retry_after_ms: FULL_DISK_RETRY_MS })
    }

    /// Queues the admitted proposals if one more with `payload_bytes` would not fit into the
    /// group's entry. Returns the budget to acquire first, unless the message's permit covers it.
    fn prepare_message(&mut self, group: GroupId, payload_bytes: usize) -> Option<(Holder, usize)> {
        let (used, acquired) = match self.admitted.get(&group) {
            Some(message) if message.fits_with(1, payload_bytes) => {
                (message.cost(), message.permit.as_ref().map_or(0, Permit::amount))
            }
            Some(_) => {
                self.flush();
                (0, 0)
            }
            None => (0, 0),
        };
        let holder = self.holder?;
        let cost = payload_bytes + PROPOSAL_BYTES;
        (used + cost > acquired).then(|| (holder, cost.max(acquired.min(PERMIT_GROWTH_MAX))))
    }

    fn admit(
        &mut self,
        group: GroupId,
        submission: Submission,
        payload_bytes: usize,
        permit: Option<Permit>,
    ) {
        let message = self.admitted.entry(group).or_insert_with(|| Message {
            tenant: self.holder.map(|holder| holder.tenant),
            submissions: Vec::with_capacity(std::mem::replace(&mut self.capacity_hint, 1)),
            ..Message::default()
        });
        message.submissions.push(submission);
        message.payload_bytes += payload_bytes;
        if let Some(permit) = permit {
            match &mut message.permit {
                Some(earlier) => earlier.merge(permit),
                None => message.permit = Some(permit),
            }
        }
    }

    async fn acquire(&mut self, holder: Holder, amount: usize) -> Permit {
        let proposer = self.proposer;
        let mut acquired = pin!(proposer.inner.deps.budget.acquire(holder, amount));
        if let Some(permit) = acquired.as_mut().now_or_never() {
            return permit;
        }
        // Queue the admitted proposals before waiting. They hold permits that other callers may be
        // waiting for, and release them only after being queued.
        self.flush();
        acquired.await
    }

    fn flush(&mut self) {
        let inner = &self.proposer.inner;
        for (group, message) in std::mem::take(&mut self.admitted) {
            if let Some(tenant) = message.tenant.filter(|_| self.uses_allowance) {
                inner.exemptions.spend_allowance(tenant, message.cost());
            }
            inner.queue(group).send(message);
        }
    }

    /// Queues the admitted proposals.
    pub fn send(self) {
        drop(self);
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

//! Admission control and the per-group proposal queues.
//!
//! The proposals of one client message are admitted together. Backpressure is checked once per
//! group and message, so it rejects either all of the message's new work for a group or none. A
//! partial rejection would be slow: the client gets one response per message, and that response
//! would have to wait until the admitted proposals had committed. The admitted proposals are queued
//! together, which takes one channel send and yields one log entry.
//!
//! Existing work, such as settling an attempt, is not rejected under load; it waits for a queue
//! permit. Before it waits, the proposals admitted so far are queued. Otherwise two messages could
//! deadlock, each holding the permits that the other needs.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::held_clock::HELD_CLOCK_ADVICE;
use boomerang_core::GroupId;
use boomerang_shard::Request;
use boomerang_shard::workflows::{RunAction, RunRequest};
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::backpressure::{QueueLoad, QueuedGuard};
use super::batch_builder::Submission;
use super::{
    DiskState, FULL_DISK_RETRY_MS, FULL_QUEUE_RETRY, Proposal, ProposeError, Proposer,
    ReplyCallback, overloaded,
};

/// Maximum number of queued proposals per group. New work and existing work each have this limit.
const QUEUED_PROPOSALS_MAX: usize = 8_192;

/// The proposals of one client message for one group.
pub(super) type Message = Vec<QueuedProposal>;

pub(super) struct QueuedProposal {
    pub submission: Submission,
    /// Released when the proposal is added to an entry or fails.
    pub _guards: (QueuedGuard, OwnedSemaphorePermit),
}

/// The proposal queue of one group.
pub(super) struct Queue {
    /// Unbounded by type, but limited in practice, because every message holds a queue permit.
    sender: mpsc::UnboundedSender<Message>,
    load: Arc<QueueLoad>,
    /// One permit per queued proposal of new work.
    new_work_permits: Arc<Semaphore>,
    /// One permit per queued proposal of existing work.
    existing_work_permits: Arc<Semaphore>,
}

impl Queue {
    pub fn new(sender: mpsc::UnboundedSender<Message>, load: Arc<QueueLoad>) -> Self {
        let semaphore = || Arc::new(Semaphore::new(QUEUED_PROPOSALS_MAX));
        Self { sender, load, new_work_permits: semaphore(), existing_work_permits: semaphore() }
    }

    pub fn load(&self) -> &QueueLoad {
        &self.load
    }

    fn send(&self, message: Message) {
        if let Err(SendError(message)) = self.sender.send(message) {
            message
                .into_iter()
                .for_each(|queued| (queued.submission.on_reply)(Err(ProposeError::Stopping)));
        }
    }
}

/// Admits the proposals of one client message. Any that are not queued yet are queued when this
/// value is dropped.
pub struct Admission<'a> {
    proposer: &'a Proposer,
    /// The result of each group's backpressure check. `None` means that new work is accepted.
    rejections: BTreeMap<GroupId, Option<ProposeError>>,
    admitted: BTreeMap<GroupId, Message>,
    /// Initial capacity of the next `Message`.
    capacity_hint: usize,
}

impl<'a> Admission<'a> {
    pub(super) fn new(proposer: &'a Proposer) -> Self {
        Self { proposer, rejections: BTreeMap::new(), admitted: BTreeMap::new(), capacity_hint: 1 }
    }

    /// Returns an error if backpressure rejects new work for `group`. The result is cached for this
    /// message.
    pub fn check_backpressure(&mut self, group: GroupId) -> Option<ProposeError> {
        self.rejections
            .entry(group)
            .or_insert_with(|| self.proposer.check_backpressure(group))
            .clone()
    }

    /// Admits or rejects `proposal`. If the queue is full, new work is rejected and existing work
    /// waits. `on_reply` is called exactly once, possibly immediately or on another Tokio task, and
    /// must not block.
    pub async fn put(&mut self, group: GroupId, proposal: Proposal, on_reply: ReplyCallback) {
        if proposal.is_new_work() {
            return self.put_new(group, proposal, on_reply);
        }
        if let Some(error) =
            self.check_clock(&proposal).or_else(|| self.check_disk_space(group, &proposal))
        {
            return on_reply(Err(error));
        }
        let inner = &self.proposer.inner;
        let queue_permit = self.acquire(&inner.queue(group).existing_work_permits, 1).await;
        let payload_permit = self.acquire(&inner.payload_budget, payload_permits(&proposal)).await;
        self.admit(group, proposal, on_reply, queue_permit, payload_permit);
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
        let inner = &self.proposer.inner;
        let Ok(queue_permit) = inner.queue(group).new_work_permits.clone().try_acquire_owned()
        else {
            return on_reply(Err(overloaded(
                "the shard's proposal queue is full".into(),
                FULL_QUEUE_RETRY,
            )));
        };
        let Ok(payload_permit) =
            inner.payload_budget.clone().try_acquire_many_owned(payload_permits(&proposal))
        else {
            return on_reply(Err(overloaded(
                "this node's buffer for queued payloads is full".into(),
                FULL_QUEUE_RETRY,
            )));
        };
        self.admit(group, proposal, on_reply, queue_permit, payload_permit);
    }

    /// Hints that `count` proposals for one group follow, so that their buffer is allocated once.
    pub fn reserve(&mut self, count: usize) {
        self.capacity_hint = count;
    }

    /// While the clock is held, rejects the proposals that can start a delay. The delay would count
    /// from a time in the past, and so end early.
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
        let inner = &self.proposer.inner;
        let reason = proposal.disk_rejection_reason(&inner.disk.borrow()).or_else(|| {
            let low_disk_nodes = inner.groups.low_disk_nodes(group)?;
            proposal.disk_rejection_reason(&DiskState::Low(format!(
                "the disks of nodes {low_disk_nodes:?} are nearly full, so no quorum has free \
                 space; new tasks are rejected"
            )))
        })?;
        Some(ProposeError::Overloaded { reason, retry_after_ms: FULL_DISK_RETRY_MS })
    }

    fn admit(
        &mut self,
        group: GroupId,
        proposal: Proposal,
        on_reply: ReplyCallback,
        queue_permit: OwnedSemaphorePermit,
        payload_permit: OwnedSemaphorePermit,
    ) {
        let load_guard = QueueLoad::track_request(
            &self.proposer.inner.queue(group).load,
            payload_permit.num_permits(),
        );
        let message = self
            .admitted
            .entry(group)
            .or_insert_with(|| Vec::with_capacity(std::mem::replace(&mut self.capacity_hint, 1)));
        message.push(QueuedProposal {
            submission: Submission { proposal, on_reply, payload_permit: Some(payload_permit) },
            _guards: (load_guard, queue_permit),
        });
    }

    async fn acquire(&mut self, semaphore: &Arc<Semaphore>, count: u32) -> OwnedSemaphorePermit {
        if let Ok(permits) = semaphore.clone().try_acquire_many_owned(count) {
            return permits;
        }
        // Queue the admitted proposals before waiting. They hold permits that other callers may be
        // waiting for, and release them only after being queued.
        self.flush();
        semaphore.clone().acquire_many_owned(count).await.expect("the semaphore is never closed")
    }

    fn flush(&mut self) {
        for (group, message) in std::mem::take(&mut self.admitted) {
            self.proposer.inner.queue(group).send(message);
        }
    }

    /// Queues the admitted proposals.
    pub fn send(self) {
        drop(self);
    }
}

/// The number of payload permits that `proposal` needs: one per byte.
fn payload_permits(proposal: &Proposal) -> u32 {
    u32::try_from(proposal.payload_bytes()).expect("payloads are far below 4 GiB")
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

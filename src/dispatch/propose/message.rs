//! The proposals that a group's proposer has received, and the order in which it writes them.
//!
//! The order is that of self-clocked fair queueing: tenants get equal parts of the log, and each
//! tenant's messages stay in order. A small message thus goes into the next entry, however many
//! messages another tenant has queued.
//!
//! Nothing may rely on the order between tenants, or between a tenant and the node's own proposals.
//! Timestamps, watermarks and dispatch statuses are set only when an entry is built.

use std::collections::{BTreeMap, VecDeque};

use boomerang_base::budget::{Permit, Tenant};

use super::backpressure::QueuedGuard;
use super::batch_builder::Submission;
use super::{BYTES_PER_ENTRY_MAX, PROPOSAL_BYTES, REQUEST_BYTES, REQUESTS_PER_ENTRY_MAX};

/// Proposals for one group that were admitted together. They go into the same entry, so there is
/// more than one only if they fit.
#[derive(Default)]
pub(super) struct Message {
    /// `None` for the node's own proposals, which together count as one tenant.
    pub tenant: Option<Tenant>,
    pub submissions: Vec<Submission>,
    pub payload_bytes: usize,
    pub permit: Option<Permit>,
    /// Set when the message is sent to the proposer.
    pub queued: Option<QueuedGuard>,
}

impl Message {
    /// The estimated memory of the proposals.
    pub fn cost(&self) -> usize {
        self.payload_bytes + self.submissions.len() * PROPOSAL_BYTES
    }

    fn needs_own_round(&self) -> bool {
        self.submissions.iter().any(|submission| submission.proposal.needs_own_round())
    }

    /// Whether an entry can hold this message and `count` more proposals with `payload_bytes`.
    pub fn fits_with(&self, count: usize, payload_bytes: usize) -> bool {
        let count = self.submissions.len() + count;
        let bytes = self.payload_bytes + payload_bytes + count * REQUEST_BYTES;
        count <= REQUESTS_PER_ENTRY_MAX && bytes <= BYTES_PER_ENTRY_MAX
    }
}

#[derive(Default)]
pub(super) struct MessageQueue {
    /// Sorted by position, which is the tenant's total cost up to and including the message.
    messages: VecDeque<(u64, Message)>,
    /// The position of each tenant's last message.
    last_positions: BTreeMap<Option<Tenant>, u64>,
    /// The position of the last message that was taken. No tenant starts before it, so a tenant
    /// gains nothing by being idle.
    taken_position: u64,
    /// The number of messages with a proposal that needs its own round.
    exclusive: usize,
}

impl MessageQueue {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Whether the next entry may get a proposal that needs its own round.
    pub fn needs_own_round(&self) -> bool {
        self.exclusive > 0
    }

    pub fn push(&mut self, message: Message) {
        self.exclusive += usize::from(message.needs_own_round());
        let position = self.last_positions.entry(message.tenant).or_default();
        *position = self.taken_position.max(*position) + message.cost() as u64;
        let index = self.messages.partition_point(|(earlier, _)| earlier <= position);
        self.messages.insert(index, (*position, message));
    }

    /// Removes the proposals for the next entry. Keep the permits until they have their replies.
    pub fn take_entry(&mut self) -> (Vec<Submission>, Vec<Permit>) {
        let mut submissions = Vec::new();
        let mut payload_bytes = 0;
        let mut permits = Vec::new();
        while let Some((_, next)) = self.messages.front()
            && (submissions.is_empty() || next.fits_with(submissions.len(), payload_bytes))
            && let Some((position, message)) = self.messages.pop_front()
        {
            self.taken_position = position;
            self.exclusive -= usize::from(self.exclusive > 0 && message.needs_own_round());
            payload_bytes += message.payload_bytes;
            permits.extend(message.permit);
            if submissions.is_empty() {
                submissions = message.submissions;
            } else {
                submissions.extend(message.submissions);
            }
        }
        if self.is_empty() {
            // An idle shard must not keep the buffers of its longest queue.
            *self = Self::default();
        }
        (submissions, permits)
    }
}

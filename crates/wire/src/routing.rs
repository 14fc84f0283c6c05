//! Routing and retry rules: which node must handle a request, and whether it is safe to resend.
//!
//! The client uses them to pick a node, and a node uses them to forward a request to the leader.
//! [`super::operations`] assigns the rules to each request type. [`super::responses`] determines
//! from a response whether the request was executed.

use boomerang_core::{
    DeadLetterId, GroupId, IdempotencyHash, ItemId, Owner, RunRef, SLOTS, Slot, Slots, TaskRef,
};

use crate::proto;

/// Maximum new tasks in one message. Each task counts as one request.
pub const BATCH_TASKS_MAX: usize = 1_000;
/// Maximum cancellations in one message. Higher than [`BATCH_TASKS_MAX`], because a cancellation is
/// smaller than a create request.
pub const CANCELLATIONS_MAX: usize = 10_000;

/// What a request requires of the node that handles it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// The node must have applied every acknowledged write.
    Read,
    /// The node must be the leader.
    Write,
}

/// Which node or nodes must handle a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Any node. Also used for malformed requests, which any node can reject.
    Any,
    /// The leader of this shard.
    Leader(GroupId, Access),
    /// The leader of any shard. Used for create requests that can be stored anywhere.
    AnyLeader,
    /// For each task in the batch, the leader of its shard. See [`group_of_task`].
    Batch,
    /// For each task to cancel, the leader of its shard.
    Cancellations,
    /// The leaders of all shards, whose results are merged into one page.
    Page,
}

/// The request cannot be routed because its name, key or slot is invalid. Any node can reject it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unroutable;

impl Target {
    /// A write on the leader of the system shard.
    pub const SYSTEM_WRITE: Self = Self::Leader(GroupId::SYSTEM, Access::Write);
    /// A read on the leader of the system shard, which sees every acknowledged write.
    pub const SYSTEM_READ: Self = Self::Leader(GroupId::SYSTEM, Access::Read);

    pub(crate) fn for_batch(batch: &proto::CreateTasksRequest) -> Self {
        if (1..=BATCH_TASKS_MAX).contains(&batch.tasks.len()) { Self::Batch } else { Self::Any }
    }

    /// Requests that read or write a shard go to its leader. Any node can handle the others, from
    /// local state or through etcd.
    pub(crate) fn for_cluster(request: &proto::ClusterRequest) -> Self {
        use proto::cluster_request::Action;
        let (group, access) = match &request.action {
            Some(Action::Rebalance(_) | Action::CancelRebalance(_) | Action::Erase(_)) => {
                return Self::SYSTEM_WRITE;
            }
            Some(Action::RebalanceStatus(_) | Action::SecretsKey(_) | Action::Erasures(_)) => {
                return Self::SYSTEM_READ;
            }
            Some(Action::RepairClock(repair)) => (repair.group, Access::Write),
            Some(Action::Reseal(reseal)) => (reseal.group, Access::Write),
            Some(Action::ResumeDelivery(resume)) => (resume.group, Access::Write),
            Some(Action::CountOverdue(count)) => (count.group, Access::Read),
            _ => return Self::Any,
        };
        u16::try_from(group).map_or(Self::Any, |group| Self::Leader(GroupId(group), access))
    }

    pub(crate) fn for_cancellations(batch: &proto::CancelTasksRequest) -> Self {
        if (1..=CANCELLATIONS_MAX).contains(&batch.task_ids.len()) {
            Self::Cancellations
        } else {
            Self::Any
        }
    }
}

/// The side effects of a request. They determine whether it can be retried after an unknown
/// outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// No side effects.
    ReadOnly,
    /// Executing it twice has the same effect and response as executing it once.
    Idempotent,
    /// Executing it twice has a different effect, or returns a response that hides the outcome of
    /// the first execution.
    NonIdempotent,
}

impl Effect {
    /// Whether the request may be resent after an unknown outcome.
    pub fn is_idempotent(self) -> bool {
        self != Effect::NonIdempotent
    }

    /// Whether the request has side effects.
    pub fn is_write(self) -> bool {
        self != Effect::ReadOnly
    }
}

/// The caller's identity and the slot map, which together determine a request's target.
#[derive(Debug, Clone, Copy)]
pub struct RoutingContext<'a> {
    /// `None` in a client that has not authenticated yet, and so cannot compute the slots of its
    /// idempotency keys.
    pub owner: Option<Owner>,
    /// The slot map known to the client or node that is routing the request.
    pub slots: &'a Slots,
}

impl RoutingContext<'_> {
    pub(crate) fn new_task(&self, task: &proto::Task) -> Target {
        match group_of_task(task, self.owner, self.slots) {
            Ok(Some(group)) => Target::Leader(group, Access::Write),
            Ok(None) => Target::AnyLeader,
            Err(Unroutable) => Target::Any,
        }
    }

    pub(crate) fn task(&self, id: &str, access: Access) -> Target {
        match (id.parse(), self.owner) {
            (Ok(TaskRef::Id(id)), _) => self.leader(Some(id.slot()), access),
            (Ok(TaskRef::Schedule(name)), Some(owner)) => self.leader(
                IdempotencyHash::for_schedule(owner, &name).ok().map(IdempotencyHash::slot),
                access,
            ),
            (Ok(TaskRef::Key(key)), Some(owner)) => self.leader(
                IdempotencyHash::for_task_key(owner, &key).ok().map(IdempotencyHash::slot),
                access,
            ),
            _ => Target::Any,
        }
    }

    pub(crate) fn job(&self, id: &str, access: Access) -> Target {
        self.leader(id.parse().ok().map(ItemId::slot), access)
    }

    pub(crate) fn run(&self, id: &str, access: Access) -> Target {
        match (id.parse::<RunRef>(), self.owner) {
            (Ok(RunRef::Id(id)), _) => self.leader(Some(id.slot()), access),
            (Ok(run), Some(owner)) => self.leader(Some(run.slot(owner.namespace)), access),
            _ => Target::Any,
        }
    }

    pub(crate) fn dead_letter(&self, id: &str, access: Access) -> Target {
        self.leader(id.parse().ok().map(|id: DeadLetterId| id.task.slot()), access)
    }

    fn leader(&self, slot: Option<Slot>, access: Access) -> Target {
        slot.map_or(Target::Any, |slot| Target::Leader(self.slots.group_of(slot), access))
    }
}

/// Returns the shard that must store a new task, or `None` if the node may choose.
///
/// A schedule is placed by its name, and a task by its key or else by its idempotency key (see
/// [`IdempotencyHash`]). Any other task goes to the slot that its sender chose, if it has one. A
/// sender is a client instance that numbers its create requests to make retries idempotent.
pub fn group_of_task(
    task: &proto::Task,
    owner: Option<Owner>,
    slots: &Slots,
) -> Result<Option<GroupId>, Unroutable> {
    let hash = if task.schedule {
        owner.map(|owner| IdempotencyHash::for_schedule(owner, &task.name))
    } else if !task.key.is_empty() {
        owner.map(|owner| IdempotencyHash::for_task_key(owner, &task.key))
    } else if !task.idempotency_key.is_empty() {
        owner.map(|owner| IdempotencyHash::new(owner, &task.idempotency_key))
    } else {
        let slot = task.origin.as_ref().map(slot_of_origin).transpose()?;
        return Ok(slot.map(|slot| slots.group_of(slot)));
    };
    let hash = hash.transpose().map_err(|_| Unroutable)?;
    Ok(hash.map(|hash| slots.group_of(hash.slot())))
}

/// Returns the slot that a sender chose for its create requests.
pub fn slot_of_origin(origin: &proto::Origin) -> Result<Slot, Unroutable> {
    u16::try_from(origin.slot).ok().filter(|slot| *slot < SLOTS).map(Slot).ok_or(Unroutable)
}

/// Whether the task has an identity of its own, by which its shard is chosen and a repeated
/// create request is recognized. Such a task must not be given an origin or an idempotency key.
pub fn is_deduplicated(task: &proto::Task) -> bool {
    !task.idempotency_key.is_empty()
        || task.origin.is_some()
        || task.schedule
        || !task.key.is_empty()
}

/// Chooses the response to return to the caller after retries. `earlier` is the response to an
/// earlier try whose outcome is unknown, if there was one. It takes precedence unless `last` is a
/// success, because a later rejection does not prove that the earlier try had no effect.
pub fn final_response<A>(last: A, is_success: impl FnOnce(&A) -> bool, earlier: Option<A>) -> A {
    match earlier {
        Some(earlier) if !is_success(&last) => earlier,
        _ => last,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_rejection_does_not_hide_unknown_outcome() {
        let is_success = |response: &&str| *response == "done";
        assert_eq!(final_response("rejected", is_success, Some("lost")), "lost");
        assert_eq!(final_response("done", is_success, Some("lost")), "done");
        assert_eq!(final_response("rejected", is_success, None), "rejected");
    }
}

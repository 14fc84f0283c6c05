//! The traits through which the other components of a node notify and query [`LeaderState`].

use std::collections::BTreeMap;

use boomerang_callback::{AdmissionListener, OriginName, Permit, WaitingAttempt};
use boomerang_core::{Failure, GroupId, ItemId};
use boomerang_faults::Fault;
use boomerang_raft::Observer;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::{DispatchStatus, Effect, InFlightAttempt};

use super::attempts::Stage;
use super::{DispatchMessage, LeaderState};
use crate::fair_queue::Timer;
use crate::limits::gates::LedShards;
use crate::propose::DispatchTracker;

impl Observer for LeaderState {
    fn applied(&self, group: GroupId, meta: &ShardMetaRow, effects: &[Effect]) {
        self.shard(group).apply(meta, effects);
        if group == GroupId::SYSTEM && effects.contains(&Effect::SuspensionChanged) {
            self.reload_suspensions();
        }
    }

    fn replaced(&self, group: GroupId) {
        if group == GroupId::SYSTEM {
            self.reload_suspensions();
        }
        // A storage error can be ignored here, because `apply` hits it too and stops the node.
        let meta = Key::shard_meta(group).read(&self.store).ok().flatten();
        let mut shard = self.shard(group);
        shard.meta = meta;
        shard.owned = None;
    }
}

impl DispatchTracker for LeaderState {
    fn hold(&self, group: GroupId, term: u64, id: ItemId) -> DispatchStatus {
        let ignore_watermark = Fault::IgnoreWatermark.is_on();
        let mut shard = self.shard(group);
        // Place the hold even if an attempt is in flight. That attempt may settle before the change
        // is applied, and the next attempt must not start in between. Also, holds are counted, so
        // the later `release` needs a hold to match.
        shard.held().hold(term, id);
        // This node leads the shard, but its leader state may be missing or belong to another term.
        let led = match shard.led(term) {
            Some(led) => led,
            None if ignore_watermark => return DispatchStatus::NotDispatched,
            None => return DispatchStatus::Unknown,
        };
        led.rows.invalidate(id);
        led.timers.wheel.cancel(&id.into());
        if let Some(InFlightAttempt { occurrence, attempt, .. }) = led.attempts.sent(id) {
            return DispatchStatus::MaybeInFlight { occurrence, attempt };
        }
        let is_queued = led.attempts.stage(id).is_some_and(Stage::is_unstarted);
        let inherited_ms = led.watermark.inherited_ms;
        let fence_base = led.owned.fence_base;
        drop(shard);
        // The task belongs to a shard that this node leads, so the local store is current. A
        // storage error is only logged here, because `apply` hits it too and stops the node.
        let cursor = match boomerang_shard::read_task(&self.store, group, id) {
            Ok(Some((_, cursor))) => cursor,
            Ok(None) => return DispatchStatus::NotDispatched,
            Err(error) => {
                tracing::error!(task_id = %id, shard = %group, %error, "cannot read a task");
                return DispatchStatus::Unknown;
            }
        };
        let is_inherited = !ignore_watermark
            && !cursor.waits_on_order
            && cursor.fenced_watermark_due_ms(fence_base) <= inherited_ms;
        // A task counts as in flight if it is queued, or is covered by a previous leader's
        // watermark. Its cursor identifies the attempt.
        if is_queued || is_inherited {
            DispatchStatus::MaybeInFlight { occurrence: cursor.occurrence, attempt: cursor.attempt }
        } else {
            DispatchStatus::NotDispatched
        }
    }

    fn release(&self, group: GroupId, term: u64, id: ItemId) {
        // Read the due time from the store, because the task may never have been in the wheel or
        // may have been rescheduled.
        let found = boomerang_shard::read_task(&self.store, group, id).unwrap_or_else(|error| {
            tracing::error!(task_id = %id, shard = %group, %error, "cannot read a task");
            None
        });
        let due = found.map(|(task, cursor)| (Timer::of_task(id, &task), cursor.timer_ms()));
        let mut shard = self.shard(group);
        // If the shard is not led in `term`, no timer is needed: the window loader of the next
        // leader finds the task in the due-time index.
        if shard.held().release(term, id)
            && let Some(led) = shard.led(term)
            && let Some((timer, timer_ms)) = due
        {
            led.reschedule(timer, timer_ms);
        }
    }

    fn is_in_flight(&self, group: GroupId, id: ItemId) -> bool {
        self.in_any_term(group, |led| {
            led.attempts.stage(id).is_some_and(Stage::is_unstarted)
                || led.attempts.sent(id).is_some()
        })
    }
}

impl LedShards for LeaderState {
    fn is_dispatching(&self, group: GroupId, term: u64) -> Option<bool> {
        self.in_term(group, term, |led| Some(led.is_dispatching()))
    }

    fn is_in_progress(&self, group: GroupId, term: u64, id: ItemId) -> bool {
        self.in_term(group, term, |led| {
            led.attempts.stage(id).is_some()
                || led.attempts.waiting_on_concurrency.contains_key(&id)
        })
    }
}

impl AdmissionListener for LeaderState {
    fn on_admitted(&self, admitted: Vec<(WaitingAttempt, Permit)>) {
        for (group, batch) in by_group(admitted, |(waiter, _)| waiter.group) {
            let mut shard = self.shard(group);
            let (batch, obsolete): (Vec<_>, Vec<_>) = batch.into_iter().partition(|(waiter, _)| {
                shard.led(waiter.term).is_some_and(|led| led.try_admit(waiter))
            });
            let sender = shard.leading.as_ref().map(|led| led.to_dispatcher.clone());
            // Release the shard lock before dropping the permits. Dropping a permit admits the next
            // waiter, and admitting a waiter takes the lock.
            drop(shard);
            drop(obsolete);
            if let Some(sender) = sender
                && !batch.is_empty()
            {
                let _ = sender.send(DispatchMessage::Admitted(batch));
            }
        }
    }

    /// The attempts stay marked as waiting until the dispatcher processes them. Admitting all of
    /// them at once could exhaust the in-flight capacity.
    fn on_origin_down(&self, waiters: Vec<WaitingAttempt>, failure: &Failure, origin: &OriginName) {
        for (group, waiters) in by_group(waiters, |waiter| waiter.group) {
            let down = DispatchMessage::OriginDown(waiters, failure.clone(), origin.clone());
            self.in_any_term(group, |led| drop(led.to_dispatcher.send(down)));
        }
    }

    fn waiting(&self) -> usize {
        self.counts().waiting
    }

    fn is_waiting(&self, waiter: &WaitingAttempt) -> bool {
        // The dispatcher may not have marked the task as waiting yet.
        self.is_in_progress(waiter.group, waiter.term, waiter.task)
    }
}

fn by_group<T>(items: Vec<T>, group_of: impl Fn(&T) -> GroupId) -> BTreeMap<GroupId, Vec<T>> {
    let mut groups: BTreeMap<GroupId, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(group_of(&item)).or_default().push(item);
    }
    groups
}

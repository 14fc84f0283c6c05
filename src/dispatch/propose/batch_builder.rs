//! Builds log entries from proposals and delivers their replies. The code is synchronous, so the
//! simulation in `tests::races` can drive it directly.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_base::clock::Clock;
use boomerang_core::{
    Due, GroupId, IdempotencyHash, InstantMs, ItemId, Policy, PolicyId, SLOTS, Slot, SlotSet,
};
use boomerang_schema::codec::can_encode;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_shard::{
    Backfill, Batch, CHILD_TASKS_MAX, Cancel, Change, Create, Detach, Edit, Idempotency,
    MigrationPhase, OnKeyConflict, Pause, Replay, Reply, Request, RewindClock, ShardClock, Trigger,
};
use boomerang_store::Store;
use bytes::Bytes;
use rand::Rng;
use rand::rngs::SmallRng;

use super::slots::SlotOwners;
use super::{
    DispatchTracker, Proposal, ProposeError, REQUEST_BYTES, ReplyCallback, WATERMARK_AHEAD_MS,
};

/// Retry delay for a request whose slot is migrating. The slot has no owner for about the time it
/// takes to commit a few entries.
const MIGRATING_RETRY_MS: u64 = 50;

/// A proposal and the callback for its reply.
pub(crate) struct Submission {
    pub proposal: Proposal,
    pub on_reply: ReplyCallback,
}

/// An encoded log entry and the callbacks that wait for its replies.
pub(crate) struct Entry {
    pub bytes: Bytes,
    /// One per request.
    waiters: Vec<Waiter>,
    /// Callbacks of watermark proposals, which add no request to the entry.
    watermark_callbacks: Vec<ReplyCallback>,
    /// The dispatch watermark once this entry is applied.
    pub watermark_ms: InstantMs,
    group: GroupId,
    /// The term in which the entry's dispatch statuses are valid.
    term: u64,
}

/// The caller that waits for the reply to one request.
struct Waiter {
    on_reply: ReplyCallback,
    /// The task that this request has put on hold. It is not dispatched until the reply is known.
    held_task: Option<ItemId>,
}

impl Entry {
    /// For each request, the task that is on hold until its reply is known.
    pub fn held(&self) -> Vec<Option<ItemId>> {
        self.waiters.iter().map(|waiter| waiter.held_task).collect()
    }

    /// Delivers the result to the callers and releases the held tasks. Returns whether the entry is
    /// known to be committed.
    pub fn complete(
        self,
        result: Result<Vec<Reply>, ProposeError>,
        tracker: &dyn DispatchTracker,
    ) -> bool {
        let Self { waiters, watermark_callbacks, group, term, .. } = self;
        match result {
            Ok(replies) => {
                assert_eq!(replies.len(), waiters.len(), "one reply per request");
                for (Waiter { on_reply, held_task }, reply) in waiters.into_iter().zip(replies) {
                    // Applying a cancellation has already released the hold.
                    if let Some(id) = held_task.filter(|_| reply != Reply::Cancelled) {
                        tracker.release(group, term, id);
                    }
                    on_reply(match reply {
                        Reply::WrongShard => Err(slot_migrating()),
                        Reply::EntryFull => Err(ProposeError::entry_full()),
                        Reply::Erasing => Err(ProposeError::Erasing),
                        reply => Ok(reply),
                    });
                }
                for on_reply in watermark_callbacks {
                    on_reply(Ok(Reply::Done));
                }
                true
            }
            Err(error) => {
                for Waiter { on_reply, held_task } in waiters {
                    // If the entry may have been stored, keep the hold until it is applied or the
                    // term ends.
                    if let Some(id) = held_task.filter(|_| error != ProposeError::Unknown) {
                        tracker.release(group, term, id);
                    }
                    on_reply(Err(error.clone()));
                }
                for on_reply in watermark_callbacks {
                    on_reply(Err(error.clone()));
                }
                false
            }
        }
    }
}

/// An entry that is being built.
struct Draft {
    batch: Batch,
    entry: Entry,
    /// The shard's slots. `None` after a storage error.
    owned: Option<Arc<SlotSet>>,
    /// The position of each policy in `batch`.
    policies: BTreeMap<PolicyId, u16>,
    last_policy: Option<(Arc<Policy>, u16)>,
    requested_watermark_ms: InstantMs,
    /// The clock that the first clock repair in the entry sets.
    rewound_clock: Option<ShardClock>,
    /// Estimated size of the encoded batch, in bytes.
    size: usize,
}

impl Draft {
    /// Returns the policy's position in the batch, which stores each policy once.
    fn add_policy(&mut self, policy: Arc<Policy>) -> u16 {
        // Consecutive create requests usually share a policy, and comparing with the previous
        // policy is much cheaper than computing the policy's ID.
        let position = match &self.last_policy {
            Some((last, position)) if *last == policy => *position,
            _ => *self.policies.entry(policy.id()).or_insert_with(|| {
                self.batch.policies.push((*policy).clone());
                u16::try_from(self.batch.policies.len() - 1)
                    .expect("no more policies than requests")
            }),
        };
        self.last_policy = Some((policy, position));
        position
    }
}

/// Builds log entries. This is the only place where the leader's time, new IDs and dispatch
/// statuses are written into commands.
pub(crate) struct BatchBuilder {
    group: GroupId,
    clock: Arc<dyn Clock>,
    tracker: Arc<dyn DispatchTracker>,
    term: u64,
    /// The newest format this node supports.
    known_format: Format,
    /// The shard's time, which is the latest timestamp it has applied. No new timestamp may be
    /// earlier.
    last_timestamp_ms: InstantMs,
    /// The dispatch watermark that is known to be committed.
    pub watermark_ms: InstantMs,
    history_per_namespace_max: u64,
    slots: Arc<SlotOwners>,
    /// The slots that the group owned at the last create request. The set is used to detect a
    /// change of ownership, and the list to pick a slot at random.
    slot_cache: Option<(Arc<SlotSet>, Vec<Slot>)>,
    random: SmallRng,
}

/// A shard's share of the cluster-wide limit `total`, in proportion to the slots it owns. At least
/// 1, unless the limit is 0.
pub fn shard_share(total: u64, owned: &SlotSet) -> u64 {
    let share = u128::from(total) * u128::from(owned.len()) / u128::from(SLOTS);
    u64::try_from(share).unwrap_or(u64::MAX).max(total.min(1))
}

/// The retryable error for a request whose slot is migrating.
fn slot_migrating() -> ProposeError {
    let reason = "the data is migrating to another shard; the request was not executed".to_owned();
    ProposeError::Overloaded { reason, retry_after_ms: MIGRATING_RETRY_MS }
}

impl BatchBuilder {
    /// For `history_per_namespace_max`, see [`ProposerDeps`](super::ProposerDeps). `random` is used
    /// to generate task IDs and to pick a slot for each new task.
    pub fn new(
        group: GroupId,
        slots: Arc<SlotOwners>,
        clock: Arc<dyn Clock>,
        tracker: Arc<dyn DispatchTracker>,
        history_per_namespace_max: u64,
        random: SmallRng,
    ) -> Self {
        Self {
            group,
            clock,
            tracker,
            term: 0,
            known_format: Format::NEWEST,
            last_timestamp_ms: 0,
            watermark_ms: 0,
            history_per_namespace_max,
            slots,
            slot_cache: None,
            random,
        }
    }

    /// Prepares the builder for the next entry, and must be called before each [`Self::build`]. All
    /// entries of earlier terms must already be applied to `store`.
    ///
    /// A new term resets the cached watermark. The shard's time is reloaded on every call, because
    /// a clock repair may have rewound it or a slot migration may have advanced it.
    pub fn begin(&mut self, term: u64, store: &Store) {
        if self.term != term {
            self.term = term;
            self.watermark_ms = 0;
        }
        self.known_format = store.formats().supported();
        // A storage error can be ignored here: `apply` also hits it and stops the node.
        let meta = Key::shard_meta(self.group).read(store).ok().flatten();
        self.last_timestamp_ms = meta.map_or(0, |meta| meta.now_ms);
    }

    /// Generates a task ID in `slot`. A child task must use its parent's slot, so that they migrate
    /// together.
    fn new_id(&mut self, now_ms: InstantMs, slot: Slot) -> ItemId {
        ItemId::new(now_ms, slot, self.random.next_u64())
    }

    /// The task that holds a key according to the applied entries. A storage error can be ignored
    /// here, because `apply` also hits it.
    fn key_holder(&self, key: IdempotencyHash) -> Option<ItemId> {
        let row = Key::task_key(self.group, key).read(self.slots.store());
        row.ok().flatten().map(|row| row.holder)
    }

    /// Picks a slot from `owned` uniformly at random.
    fn random_slot(&mut self, owned: Option<&Arc<SlotSet>>) -> Option<Slot> {
        let random = self.random.next_u32() as usize;
        let owned = owned?;
        self.slot_cache.take_if(|(cached, _)| !Arc::ptr_eq(cached, owned));
        let (_, slots) =
            self.slot_cache.get_or_insert_with(|| (owned.clone(), owned.iter().collect()));
        Some(slots[random.checked_rem(slots.len())?])
    }

    /// Builds an entry in `format`, rejecting requests that need a newer format. `None` if there is
    /// nothing to write.
    pub fn build(
        &mut self,
        format: Format,
        submissions: impl IntoIterator<Item = Submission>,
    ) -> Option<Entry> {
        let submissions = submissions.into_iter();
        let mut draft = self.new_draft(format, submissions.size_hint().0);
        for submission in submissions {
            self.add(&mut draft, submission);
        }
        self.finish(draft)
    }

    fn new_draft(&self, format: Format, capacity: usize) -> Draft {
        let now_ms = self.clock.now_ms().max(self.last_timestamp_ms);
        // `owned` is empty if the shard has lost its last slot since a task was routed here. The
        // task then gets slot 0, and `apply` rejects it. A storage error can be ignored here,
        // because `apply` also hits it.
        let owned = self.slots.owned(self.group).ok();
        let history_per_namespace_max =
            owned.as_ref().map_or(self.history_per_namespace_max, |owned| {
                shard_share(self.history_per_namespace_max, owned)
            });
        let requests = Vec::with_capacity(capacity);
        Draft {
            batch: Batch {
                format,
                now_ms,
                history_per_namespace_max,
                requests,
                ..Batch::default()
            },
            entry: Entry {
                bytes: Bytes::new(),
                waiters: Vec::with_capacity(capacity),
                watermark_callbacks: Vec::new(),
                watermark_ms: 0,
                group: self.group,
                term: self.term,
            },
            owned,
            policies: BTreeMap::new(),
            last_policy: None,
            requested_watermark_ms: 0,
            rewound_clock: None,
            size: 0,
        }
    }

    /// Adds a submission to the draft, or rejects it if it needs a newer format.
    fn add(&mut self, draft: &mut Draft, Submission { proposal, on_reply }: Submission) {
        draft.size += proposal.payload_bytes() + REQUEST_BYTES;
        let format = draft.batch.format;
        // The `can_encode` checks are costly, because they encode each request a second time. They
        // are needed only during a rolling upgrade, while `format` is older than this release's.
        let is_upgrading = format < self.known_format;
        // Policies are stored in the batch, so the check of the request does not cover them.
        if is_upgrading
            && let Proposal::Create { policy, .. } = &proposal
            && !can_encode(format, &**policy)
        {
            return on_reply(Err(ProposeError::UpgradeRequired(format.0)));
        }
        let mut held_task = None;
        let Some(request) = self.make_request(draft, proposal, &mut held_task) else {
            return draft.entry.watermark_callbacks.push(on_reply);
        };
        if is_upgrading && !can_encode(format, &request) {
            if let Some(id) = held_task {
                self.tracker.release(self.group, self.term, id);
            }
            return on_reply(Err(ProposeError::UpgradeRequired(format.0)));
        }
        draft.batch.requests.push(request);
        draft.entry.waiters.push(Waiter { on_reply, held_task });
    }

    /// Adds the time, new IDs and the dispatch status to a proposal. Sets `held_task` if it puts a
    /// task on hold. Returns `None` for a proposal that only raises the watermark.
    fn make_request(
        &mut self,
        draft: &mut Draft,
        proposal: Proposal,
        held_task: &mut Option<ItemId>,
    ) -> Option<Request> {
        let now_ms = draft.batch.now_ms;
        let mut hold = |id: ItemId| {
            *held_task = Some(id);
            self.tracker.hold(self.group, self.term, id)
        };
        Some(match proposal {
            create @ Proposal::Create { .. } => self.make_create(draft, create, held_task),
            Proposal::Cancel { id, access_scope, by } => {
                let dispatch_status = hold(id);
                Request::Cancel(Cancel { id, access_scope, dispatch_status, by })
            }
            Proposal::Edit { id, access_scope, version, due, change } => {
                let dispatch_status = hold(id);
                let is_delay = matches!(due, Some(Due::In(_)));
                let change = Change { due_ms: due.map(|due| due.at(now_ms)), is_delay, ..change };
                Request::Edit(Edit { id, access_scope, dispatch_status, version, change })
            }
            Proposal::Pause { id, access_scope, paused, note, plan } => {
                let dispatch_status = hold(id);
                Request::Pause(Pause { id, access_scope, paused, dispatch_status, note, plan })
            }
            Proposal::Trigger { id, access_scope, idempotency } => {
                let dispatch_status = hold(id);
                let idempotency = idempotency.map(|(hash, ttl_ms)| Idempotency {
                    hash,
                    expires_ms: now_ms + ttl_ms,
                    request_hash: None,
                });
                Request::Trigger(Trigger {
                    id,
                    access_scope,
                    dispatch_status,
                    copy: self.new_id(now_ms, id.slot()),
                    idempotency,
                })
            }
            Proposal::Backfill { id, access_scope, from_ms, until_ms, timetable } => {
                let child_tasks =
                    (0..CHILD_TASKS_MAX).map(|_| self.new_id(now_ms, id.slot())).collect();
                Request::Backfill(Backfill {
                    id,
                    access_scope,
                    from_ms,
                    until_ms,
                    child_tasks,
                    timetable,
                })
            }
            Proposal::Detach { id, occurrence, plan } => Request::Detach(Detach {
                id,
                occurrence,
                child_task: self.new_id(now_ms, id.slot()),
                plan,
            }),
            Proposal::Replay {
                dead_letter_id,
                access_scope,
                payload_bytes: _,
                edited_payload,
                is_retry,
            } => {
                let child_task = self.new_id(now_ms, dead_letter_id.task.slot());
                Request::Replay(Replay {
                    dead_letter_id,
                    access_scope,
                    child_task,
                    payload: edited_payload,
                    is_retry,
                })
            }
            Proposal::Settle(settle) => Request::Settle(settle),
            Proposal::Plain(mut request) => {
                if let Request::Migration(migration) = &mut request
                    && let MigrationPhase::Release { term, .. } = &mut migration.phase
                {
                    *term = self.term;
                }
                if let Request::RewindClock(RewindClock { to, .. }) = &request {
                    draft.rewound_clock = draft.rewound_clock.or(*to);
                }
                request
            }
            Proposal::RaiseWatermark(up_to) => {
                draft.requested_watermark_ms = draft.requested_watermark_ms.max(up_to);
                return None;
            }
        })
    }

    /// Like [`Self::make_request`], for a [`Proposal::Create`].
    fn make_create(
        &mut self,
        draft: &mut Draft,
        proposal: Proposal,
        held_task: &mut Option<ItemId>,
    ) -> Request {
        let Proposal::Create {
            owner,
            client,
            policy,
            due,
            recurrence,
            tags,
            idempotency,
            sequence,
            payload,
            headers,
            schedule,
            timetable,
            expires_after_ms,
            over_quota,
            mut on_conflict,
        } = proposal
        else {
            unreachable!("the caller has matched the proposal")
        };
        let now_ms = draft.batch.now_ms;
        let policy = draft.add_policy(policy);
        let random_slot = self.random_slot(draft.owned.as_ref()).unwrap_or(Slot(0));
        let key = tags.as_ref().and_then(|tags| tags.key_hash(owner));
        let slot = schedule
            .map(|schedule| schedule.identity.name)
            .or(key)
            .map_or(random_slot, IdempotencyHash::slot);
        if let (Some(key), OnKeyConflict::Replace(held)) = (key, &mut on_conflict) {
            *held_task = self.key_holder(key);
            *held =
                held_task.map(|id| Box::new((id, self.tracker.hold(self.group, self.term, id))));
        }
        let id = self.new_id(now_ms, slot);
        let due_ms = due.at(now_ms);
        let idempotency = idempotency.map(|(hash, ttl_ms, request_hash)| Idempotency {
            hash,
            expires_ms: now_ms.saturating_add(ttl_ms),
            request_hash: Some(request_hash),
        });
        Request::Create(Create {
            id,
            owner,
            client,
            policy,
            due_ms,
            is_delay: matches!(due, Due::In(_)),
            recurrence,
            tags,
            idempotency,
            sequence,
            payload,
            headers,
            schedule,
            timetable,
            expires_after_ms,
            over_quota,
            on_conflict,
        })
    }

    /// Sets the watermark and encodes the entry. `None` if there is nothing to write.
    fn finish(&self, draft: Draft) -> Option<Entry> {
        let Draft { mut batch, mut entry, requested_watermark_ms, rewound_clock, size, .. } = draft;
        if batch.requests.is_empty() && requested_watermark_ms <= self.watermark_ms {
            for on_reply in entry.watermark_callbacks {
                on_reply(Ok(Reply::Done));
            }
            return None;
        }
        if self.group.shard().is_some() {
            batch.watermark_ms = self
                .watermark_ms
                .max(batch.now_ms + WATERMARK_AHEAD_MS)
                .max(requested_watermark_ms);
        }
        entry.watermark_ms = batch.watermark_ms;
        if let Some(ShardClock { watermark_ms, .. }) = rewound_clock {
            entry.watermark_ms = batch.watermark_ms.min(watermark_ms);
        }
        entry.bytes = batch.encode(size);
        Some(entry)
    }
}

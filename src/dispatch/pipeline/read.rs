//! Reads due tasks, with their policies and payloads, from the row cache or the store.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::{Failure, GroupId, InstantMs, ItemId, Policy, PolicyId, Tags};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::rows::{CursorRow, Payload, TaskRow, WaitState};
use boomerang_schema::{StoreError, codec};
use boomerang_store::Store;
use bytes::Bytes;

use super::Dispatcher;
use super::resolve::{NamedDestination, Resolver};
use crate::leader_state::DueIds;
use crate::limits::DestinationLimits;
use crate::row_cache::is_cacheable;

/// Up to this many rows are read without telling the runtime that the thread will block.
const INLINE_READ_ROWS_MAX: usize = 16;
/// The same for the size of a payload.
const INLINE_READ_BYTES_MAX: usize = 4 * 1024;
/// Size of the policy cache of each shard that this node leads. Holds about 1,000 small policies.
const POLICY_CACHE_BYTES: usize = 256 * 1024;

/// A due task as read from the store.
#[derive(Clone)]
pub(crate) struct ReadyTask {
    pub id: ItemId,
    /// The due time for which the task was queued.
    pub due_ms: InstantMs,
    pub task: TaskRow,
    pub cursor: CursorRow,
    pub policy: Arc<Policy>,
    /// The named destination that supplied the callback in `policy`.
    pub destination: Option<Arc<NamedDestination>>,
    /// Why the task cannot use the named destination that it refers to.
    pub unresolved: Option<Box<Failure>>,
    /// The encoded row, if it may be cached while the task waits.
    pub(super) row: Option<Vec<u8>>,
}

impl ReadyTask {
    /// Whether the task's destination is paused, or has limits that the task has not waited for.
    pub(super) fn must_park(&self) -> bool {
        self.destination.as_ref().is_some_and(|destination| {
            let limits = DestinationLimits::of(&destination.row);
            let is_unparked = match &self.cursor.wait {
                WaitState::Unparked(name) => *name == destination.name,
                _ => false,
            };
            limits.paused || (limits.is_limited() && !is_unparked)
        })
    }

    /// The memory that the task's attempt needs.
    pub(super) fn attempt_bytes(&self) -> u32 {
        let task = &self.task;
        let task_bytes = task.counted_bytes() + task.tags.as_ref().map_or(0, Tags::bytes);
        boomerang_callback::attempt_bytes(&self.policy, task_bytes, task.kind.step_task().is_some())
    }

    /// The destination whose gate has unparked the task.
    pub(super) fn unparked_by(&self) -> Option<DestinationId> {
        let WaitState::Unparked(name) = &self.cursor.wait else { return None };
        Some(DestinationId { namespace: self.task.owner.namespace, name: name.clone() })
    }
}

/// Whether the occurrence was dispatched before, and has since waited for a retry, for the limits
/// of its destination, or for its job or run.
pub(super) fn has_waited(cursor: &CursorRow) -> bool {
    cursor.attempt > 1 || cursor.is_unparked() || cursor.is_submitted()
}

impl Dispatcher {
    /// Reads the tasks in `due`. An entry is `None` if the task is gone, or if it is now due later
    /// than the time it was queued for. Such a task must not be sent yet, because the dispatch
    /// watermark may not cover its new due time.
    ///
    /// `may_wait` is set if the tasks may have to wait for their origin, which lets their rows be
    /// cached.
    pub(super) fn read(
        &mut self,
        due: &DueIds,
        may_wait: bool,
    ) -> Result<Vec<Option<Box<ReadyTask>>>, StoreError> {
        let cached = self.in_term(|led| Some(led.take_cached_rows(due, may_wait)));
        let cached = cached.unwrap_or_else(|| vec![None; due.len()]);
        let group = self.group;
        let store = &self.context.store;
        let policies = &mut self.policies;
        // Telling the runtime that the thread will block costs more than reading a few rows.
        match cached.iter().filter(|row| row.is_none()).count() {
            ..=INLINE_READ_ROWS_MAX => read(store, group, due, cached, policies),
            _ => blocking::in_place(|| read(store, group, due, cached, policies)),
        }
    }

    /// Reads the task's payload. Returns `None` if the task has changed since it was read, or if
    /// its slot is migrating.
    pub(super) fn payload(&self, ready: &ReadyTask) -> Result<Option<Bytes>, StoreError> {
        let payload = match &ready.task.payload {
            Payload::Inline(payload) => return Ok(Some(payload.clone())),
            external => external.clone(),
        };
        let group = self.group;
        let store = &self.context.store;
        let id = ready.id;
        let owns_slot = || self.in_term(|led| led.slots.contains(id.slot()));
        let owned_before = owns_slot();
        let reread =
            || Ok(boomerang_shard::read_task(store, group, id)?.map(|(task, _)| task.payload));
        let is_small = payload.size() <= INLINE_READ_BYTES_MAX;
        let load =
            || boomerang_shard::with_payload(store, group, payload, |payload| payload, reread);
        let loaded = if is_small { load() } else { blocking::in_place(load) };
        match loaded {
            // The slot is migrating. A migration does not add or remove a task's rows atomically,
            // so a missing payload is not an error.
            Err(_) if !(owned_before && owns_slot()) => Ok(None),
            read => Ok(read?.map(|(_, payload)| payload)),
        }
    }
}

/// Reads each task and its cursor. An entry is `None` if the task is gone or is now due later than
/// its time in `due`.
fn read(
    store: &Store,
    group: GroupId,
    due: &DueIds,
    cached: Vec<Option<Vec<u8>>>,
    policies: &mut PolicyCache,
) -> Result<Vec<Option<Box<ReadyTask>>>, StoreError> {
    let uncached_ids =
        due.iter().zip(&cached).filter(|(_, row)| row.is_none()).map(|((_, id), _)| *id);
    let tasks = uncached_ids.clone().map(|id| Key::task(group, id).into());
    // Read task rows and cursors atomically. A task cancelled between two reads would appear
    // without its cursor, as if at its first occurrence.
    let keys: Vec<Key> =
        tasks.chain(uncached_ids.map(|id| Key::cursor(group, id).into())).collect();
    let mut tasks = if keys.is_empty() { Vec::new() } else { store.get_state_many(&keys)? };
    let cursors = tasks.split_off(keys.len() / 2);
    let mut stored_rows = tasks.into_iter().zip(cursors);
    let mut ready = Vec::with_capacity(due.len());
    for ((due_ms, id), cached) in due.iter().copied().zip(cached) {
        let (row, cursor) = if cached.is_some() {
            // Only tasks without a stored cursor are cached.
            (cached, None)
        } else {
            stored_rows.next().expect("one value per key")
        };
        let Some(row) = row else {
            ready.push(None);
            continue;
        };
        let task: TaskRow = codec::decode(&row)?;
        let row = (cursor.is_none() && is_cacheable(&task)).then_some(row);
        let task_cursor: CursorRow = match cursor {
            Some(cursor) => codec::decode(&cursor)?,
            None => boomerang_shard::first_cursor(&task),
        };
        let is_still_due = task_cursor.timer_ms() <= due_ms;
        let policy = policies.for_task(store, group, &task)?.filter(|_| is_still_due);
        let policy = match policy {
            Some(policy) if policy.callback.is_client_default() => {
                Some(with_client_callback(store, &task, policy)?)
            }
            policy => policy,
        };
        ready.push(policy.map(|policy| {
            let destination = None;
            let unresolved = None;
            Box::new(ReadyTask {
                id,
                due_ms,
                task,
                cursor: task_cursor,
                policy,
                destination,
                unresolved,
                row,
            })
        }));
    }
    let mut resolver = Resolver::default();
    ready.iter_mut().flatten().try_for_each(|ready| resolver.resolve(store, ready))?;
    Ok(ready)
}

/// Returns `policy` with its callback replaced by the one that the task's client currently has
/// registered. Returns `policy` unchanged if this node knows of no such callback.
fn with_client_callback(
    store: &Store,
    task: &TaskRow,
    policy: Arc<Policy>,
) -> Result<Arc<Policy>, StoreError> {
    let client = Key::client(task.client.as_str()).read(store)?;
    let client_policy =
        client.filter(|client| client.number == task.owner.client).and_then(|client| client.policy);
    Ok(client_policy.map_or(policy.clone(), |client_policy| {
        Arc::new(Policy { callback: client_policy.callback, ..(*policy).clone() })
    }))
}

/// Lazily filled cache of the shard's policies.
#[derive(Default)]
pub(super) struct PolicyCache {
    policies: HashMap<PolicyId, Arc<Policy>>,
    bytes: usize,
    /// The latest policy that was given a URL path. Consecutive tasks often have the same one.
    last: Option<(PolicyId, Arc<Policy>)>,
}

impl PolicyCache {
    /// Like [`Self::get`], with the task's URL path.
    fn for_task(
        &mut self,
        store: &Store,
        group: GroupId,
        task: &TaskRow,
    ) -> Result<Option<Arc<Policy>>, StoreError> {
        if task.url_path.is_empty() {
            return self.get(store, group, task.policy);
        }
        let is_last = self.last.as_ref().is_some_and(|(id, policy)| {
            *id == task.policy && policy.callback.url_path() == &*task.url_path
        });
        if !is_last {
            self.last = self.get(store, group, task.policy)?.map(|shared| {
                (task.policy, Arc::new(Policy::clone(&shared).with_url_path(&task.url_path)))
            });
        }
        Ok(self.last.as_ref().map(|(_, policy)| policy.clone()))
    }

    /// Returns `None` if the policy was deleted, which happens only after the last task that used
    /// it was deleted.
    fn get(
        &mut self,
        store: &Store,
        group: GroupId,
        id: PolicyId,
    ) -> Result<Option<Arc<Policy>>, StoreError> {
        if let Some(policy) = self.policies.get(&id) {
            return Ok(Some(policy.clone()));
        }
        let Some(row) = Key::policy(group, id).read(store)? else { return Ok(None) };
        if self.bytes >= POLICY_CACHE_BYTES {
            *self = Self::default();
        }
        self.bytes += size_of::<Policy>() + row.policy.bytes();
        let policy = Arc::new(row.policy);
        self.policies.insert(id, policy.clone());
        Ok(Some(policy))
    }
}

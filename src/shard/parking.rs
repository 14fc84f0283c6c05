//! Parks the due tasks of a destination that is paused or has limits, and unparks them when their
//! turn comes.
//!
//! A parked task keeps its due time and all its index entries, so clients see an ordinary due task.
//! But it has no timer, and no leader dispatches it. The dispatch watermark therefore does not
//! cover it, and it can be cancelled or edited even after a leader change.
//!
//! Rows changed: cursor, due-time index, parked task indexes, rate grant.

use boomerang_core::{DestinationName, GroupId, InstantMs, ItemId};
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::destinations::TokenRequest;
use boomerang_schema::rows::{CursorRow, NEVER, TaskRow, WaitState};
use boomerang_schema::{StoreError, table};
use serde::{Deserialize, Serialize};

use crate::{DueQueue, Effect, Reply, Shard, resume_if_overdue};

/// Unparked tasks have their own subqueue. Otherwise they would wait behind the tasks of their
/// destination that are yet to be parked.
const UNPARKED_SUBQUEUE: u16 = u16::MAX;

/// Starts or ends the wait of tasks that have no timer.
///
/// Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WaitRequest {
    Park(Park),
    /// Makes these tasks due now. Ignores those that are not parked.
    Unpark(Vec<ItemId>),
    /// Records in the system shard that an attempt is being granted under the destination's rate
    /// limit.
    RecordGrant(DestinationId, TokenRequest),
    /// Repeats the attempts of these tasks. Ignores those that wait for no job or workflow run.
    Recheck(Vec<ItemId>),
}

impl WaitRequest {
    pub fn tasks(&self) -> &[ItemId] {
        match self {
            Self::Park(park) => std::slice::from_ref(&park.id),
            Self::Unpark(ids) | Self::Recheck(ids) => ids,
            Self::RecordGrant(..) => &[],
        }
    }
}

/// Parks a task. The dispatcher proposes it instead of delivering the task. It applies only if the
/// task's version, due time, occurrence and attempt are unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Park {
    pub id: ItemId,
    pub version: u64,
    pub due_ms: InstantMs,
    pub occurrence: u64,
    pub attempt: u32,
    pub destination: DestinationName,
    /// Whether an earlier leader may have dispatched the attempt.
    pub maybe_in_flight: bool,
    /// The Raft term for which `maybe_in_flight` holds. The request is stale in any other term.
    pub term: u64,
}

fn parked_key(
    group: GroupId,
    id: ItemId,
    task: &TaskRow,
    cursor: &CursorRow,
) -> Option<RowKey<table::Parked>> {
    let WaitState::Parked(name) = &cursor.wait else { return None };
    let destination = DestinationId { namespace: task.owner.namespace, name: name.clone() };
    Some(Key::parked(group, &destination, cursor.due_ms, id))
}

impl Shard<'_, '_> {
    pub(crate) fn apply_wait_request(&mut self, request: WaitRequest) -> Result<Reply, StoreError> {
        match request {
            WaitRequest::Park(park) => return self.park(park),
            WaitRequest::Unpark(ids) => ids.into_iter().try_for_each(|id| self.unpark(id))?,
            WaitRequest::Recheck(ids) => ids.into_iter().try_for_each(|id| self.recheck(id))?,
            WaitRequest::RecordGrant(destination, request) => {
                self.rows.put(Key::rate_grant(&destination), &(self.meta.now_ms, request));
            }
        }
        Ok(Reply::Settled)
    }

    fn park(&mut self, park: Park) -> Result<Reply, StoreError> {
        let Park { id, version, due_ms, occurrence, attempt, destination, maybe_in_flight, term } =
            park;
        let Some((task, cursor)) = self.task_in_owned_slot(id)? else { return Ok(Reply::Stale) };
        if (term, version, due_ms) != (self.entry.term, task.version, cursor.timer_ms())
            || (occurrence, attempt) != (cursor.occurrence, cursor.attempt)
        {
            return Ok(Reply::Stale);
        }
        let parked = CursorRow {
            in_flight_due_ms: maybe_in_flight.then(|| cursor.watermark_due_ms()),
            wait: WaitState::Parked(destination),
            ..cursor.clone()
        };
        self.reschedule(id, &task, &cursor, &parked);
        self.emit_scheduled(id, &task, NEVER);
        Ok(Reply::Settled)
    }

    fn unpark(&mut self, id: ItemId) -> Result<(), StoreError> {
        let Some((task, cursor)) = self.task_in_owned_slot(id)? else { return Ok(()) };
        let WaitState::Parked(destination) = &cursor.wait else { return Ok(()) };
        // With its old due time, the task would look overdue, and would move the start of index
        // scans back before all parked tasks. The due time always changes, so that a repeated
        // `Park` is stale. A task that is overdue after a restore must stay overdue.
        let due_ms = match resume_if_overdue(self.meta.restore, id, &task, &cursor) {
            Some(_) => cursor.due_ms,
            None => self.meta.now_ms.max(cursor.due_ms + 1),
        };
        let wait = WaitState::Unparked(destination.clone());
        let in_flight_due_ms = Some(self.watermark_due_ms(&cursor)).filter(|at_ms| *at_ms != NEVER);
        let unparked = CursorRow { due_ms, in_flight_due_ms, wait, ..cursor.clone() };
        self.reschedule(id, &task, &cursor, &unparked);
        let queue = DueQueue { subqueue: UNPARKED_SUBQUEUE, ..DueQueue::of_task(&task) };
        self.effects.push(Effect::Scheduled { id, due_ms, queue });
        Ok(())
    }

    /// Adds the task to its destination's index if it is parked.
    pub(crate) fn index_parked(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) {
        if let Some(key) = parked_key(self.group, id, task, cursor) {
            self.rows.put(key, &());
            self.meta.parked += 1;
            if let Some(expires_ms) = cursor.expires_ms {
                self.rows.put(Key::parked_expiry(self.group, expires_ms, id), &());
            }
        }
    }

    /// Reverses [`Self::index_parked`].
    pub(crate) fn unindex_parked(&mut self, id: ItemId, task: &TaskRow, cursor: &CursorRow) {
        if let Some(key) = parked_key(self.group, id, task, cursor) {
            self.rows.delete(key);
            self.meta.parked -= 1;
            if let Some(expires_ms) = cursor.expires_ms {
                self.rows.delete(Key::parked_expiry(self.group, expires_ms, id));
            }
        }
    }
}

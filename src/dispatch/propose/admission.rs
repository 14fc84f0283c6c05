//! The way of what is asked to the group that proposes it: whether it is taken on, and the line it waits in.
//!
//! What one message asks for travels together. It is looked at once for each group how busy that is, so that nobody is
//! kept waiting by one half of a batch for the refusal of the other, and all of it comes into the line at once, which
//! costs one hop and makes one log entry. What belongs to old work waits for a place in the line instead. Nobody waits
//! who keeps others waiting: what a message has taken places for goes into the line before that.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_task::GroupId;
use tokio::sync::mpsc::error::SendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::backpressure::{Line, Place};
use super::batch_builder::Asked;
use super::{Answer, Ask, DiskState, FULL_DISK_RETRY_MS, FULL_RETRY, Proposer, Refused, busy};

/// Asks of one group that are not in an entry yet: so many new ones, and so many others.
const ASKS_WAITING_MAX: usize = 8_192;

/// What came together.
pub(super) type Message = Vec<Waiting>;

pub(super) struct Waiting {
    pub asked: Asked,
    /// Given back when it goes into an entry, or nowhere.
    pub _place: (Place, OwnedSemaphorePermit),
}

/// The line of one group.
pub(super) struct Queue {
    /// No message is empty, so there are no more than places.
    asks: mpsc::UnboundedSender<Message>,
    line: Arc<Line>,
    /// Places in it.
    new: Arc<Semaphore>,
    others: Arc<Semaphore>,
}

impl Queue {
    pub fn new(asks: mpsc::UnboundedSender<Message>, line: Arc<Line>) -> Self {
        let places = || Arc::new(Semaphore::new(ASKS_WAITING_MAX));
        Self { asks, line, new: places(), others: places() }
    }

    pub fn line(&self) -> &Line {
        &self.line
    }

    fn send(&self, message: Message) {
        if let Err(SendError(message)) = self.asks.send(message) {
            message.into_iter().for_each(|waiting| (waiting.asked.answer)(Err(Refused::Stopping)));
        }
    }
}

/// On behalf of one message. What was taken on comes into the line when it is dropped, if not before.
pub struct Admission<'a> {
    proposer: &'a Proposer,
    busy: BTreeMap<GroupId, Option<Refused>>,
    taken: BTreeMap<GroupId, Message>,
    /// Capacity of the next message that is begun.
    expected: usize,
}

impl<'a> Admission<'a> {
    pub(super) fn new(proposer: &'a Proposer) -> Self {
        Self { proposer, busy: BTreeMap::new(), taken: BTreeMap::new(), expected: 1 }
    }

    /// Why new work for a group is refused, if it is.
    pub fn busy(&mut self, group: GroupId) -> Option<Refused> {
        self.busy.entry(group).or_insert_with(|| self.proposer.busy(group)).clone()
    }

    /// Takes `ask` on, or refuses it. `answer` is called once, perhaps at once, perhaps on another task, and must not
    /// block. Waits for room unless it is new work.
    pub async fn put(&mut self, group: GroupId, ask: Ask, answer: Answer) {
        if ask.is_new() {
            return self.put_new(group, ask, answer);
        }
        if let Some(refused) = self.refused_by_disks(group, &ask) {
            return answer(Err(refused));
        }
        let inner = &self.proposer.inner;
        let place = self.permits(&inner.queue(group).others, 1).await;
        let room = self.permits(&inner.room, room_for(&ask)).await;
        self.take(group, ask, answer, place, room);
    }

    /// The same for what is known to be new work, which never waits.
    pub fn put_new(&mut self, group: GroupId, ask: Ask, answer: Answer) {
        debug_assert!(ask.is_new(), "{ask:?} must wait for room");
        if let Some(refused) = self.refused_by_disks(group, &ask).or_else(|| self.busy(group)) {
            return answer(Err(refused));
        }
        let inner = &self.proposer.inner;
        let Ok(place) = inner.queue(group).new.clone().try_acquire_owned() else {
            return answer(Err(busy("as many requests wait in this shard as may".into(), FULL_RETRY)));
        };
        let Ok(room) = inner.room.clone().try_acquire_many_owned(room_for(&ask)) else {
            return answer(Err(busy("payloads fill the room for those that wait".into(), FULL_RETRY)));
        };
        self.take(group, ask, answer, place, room);
    }

    /// Announces so many asks for one group, so that their memory is allocated once.
    pub fn reserve(&mut self, asks: usize) {
        self.expected = asks;
    }

    fn refused_by_disks(&self, group: GroupId, ask: &Ask) -> Option<Refused> {
        let inner = &self.proposer.inner;
        let why = ask.refused_by(&inner.disk.borrow()).or_else(|| {
            let low = inner.groups.without_room(group)?;
            ask.refused_by(&DiskState::Low(format!(
                "the disks of nodes {low:?} are nearly full, and without them no majority has room; new tasks are refused"
            )))
        })?;
        Some(Refused::Overloaded { why, retry_after_ms: FULL_DISK_RETRY_MS })
    }

    fn take(
        &mut self,
        group: GroupId,
        ask: Ask,
        answer: Answer,
        place: OwnedSemaphorePermit,
        room: OwnedSemaphorePermit,
    ) {
        let in_line = Line::join(&self.proposer.inner.queue(group).line, room.num_permits());
        let message =
            self.taken.entry(group).or_insert_with(|| Vec::with_capacity(std::mem::replace(&mut self.expected, 1)));
        message.push(Waiting { asked: Asked { ask, answer, room: Some(room) }, _place: (in_line, place) });
    }

    async fn permits(&mut self, of: &Arc<Semaphore>, count: u32) -> OwnedSemaphorePermit {
        if let Ok(permits) = of.clone().try_acquire_many_owned(count) {
            return permits;
        }
        // Others wait for what this message has, perhaps in the very same line.
        self.hand_over();
        of.clone().acquire_many_owned(count).await.expect("the semaphore is never closed")
    }

    fn hand_over(&mut self) {
        for (group, message) in std::mem::take(&mut self.taken) {
            self.proposer.inner.queue(group).send(message);
        }
    }

    /// What was taken on comes into the line.
    pub fn send(self) {
        drop(self);
    }
}

/// Permits of the room for payloads that `ask` takes: one per byte.
fn room_for(ask: &Ask) -> u32 {
    u32::try_from(ask.payload_bytes()).expect("payloads are far below 4 GiB")
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        self.hand_over();
    }
}

//! Whose turn it is, of those that are due and for whom there is no room yet: each client has a line of its own, and the lines
//! have their turns one after the other. So a client with a million tasks due at midnight keeps nobody waiting but itself.

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};

use crate::task::{ClientNumber, InstantMs, TaskId};

/// A task in the wheel, by its id alone; and whose it is, as well as 32 bits tell: two clients may share a line.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timer {
    pub id: TaskId,
    line: u32,
}

impl Timer {
    pub fn new(id: TaskId, of: ClientNumber) -> Self {
        // The numbers of clients that are not registered are hashes.
        Self { id, line: u32::try_from((of.0 ^ of.0 >> 32) & u64::from(u32::MAX)).expect("32 bits") }
    }
}

/// One that is looked for, or whose client does not matter.
impl From<TaskId> for Timer {
    fn from(id: TaskId) -> Self {
        Self::new(id, ClientNumber::default())
    }
}

impl PartialEq for Timer {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id
    }
}

impl Eq for Timer {}

impl Hash for Timer {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id.hash(state);
    }
}

/// Those of one shard. Tasks that end or move meanwhile stay in line until it is their turn: whoever hands them over looks them up
/// anyway.
#[derive(Default)]
pub(super) struct Lines {
    of: HashMap<u32, VecDeque<(InstantMs, TaskId)>>,
    /// The next at the front; no line is there twice, and none that is empty.
    turns: VecDeque<u32>,
    len: usize,
}

impl Lines {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Behind all of the same client.
    pub fn push(&mut self, due_ms: InstantMs, timer: Timer) {
        let line = self.of.entry(timer.line).or_default();
        if line.is_empty() {
            self.turns.push_back(timer.line);
        }
        line.push_back((due_ms, timer.id));
        self.len += 1;
    }

    pub fn pop(&mut self) -> Option<(InstantMs, TaskId)> {
        let turn = self.turns.pop_front()?;
        let line = self.of.get_mut(&turn).expect("who has a turn has a line");
        let next = line.pop_front().expect("no line with a turn is empty");
        self.len -= 1;
        if line.is_empty() {
            // Its memory goes with it.
            self.of.remove(&turn);
        } else {
            self.turns.push_back(turn);
        }
        Some(next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::Slot;

    fn id(n: u64) -> TaskId {
        TaskId::new(1, Slot(0), n)
    }

    #[test]
    fn each_client_has_its_turn_and_its_own_go_in_their_order() {
        let mut lines = Lines::default();
        for n in 0..1_000 {
            lines.push(5, Timer::new(id(n), ClientNumber(1)));
        }
        for n in [2_000, 2_001] {
            lines.push(9, Timer::new(id(n), ClientNumber(2)));
        }
        lines.push(9, Timer::new(id(3_000), ClientNumber::of_unregistered("realm", &"somebody".parse().unwrap())));
        let first: Vec<_> = (0..7).map_while(|_| lines.pop()).map(|(_, id)| id).collect();
        assert_eq!(first, [0, 2_000, 3_000, 1, 2_001, 2, 3].map(id));
        assert_eq!(lines.len(), 996);
        assert!((0..996).all(|n| lines.pop() == Some((5, id(n + 4)))));
        assert!(lines.is_empty() && lines.pop().is_none() && lines.of.is_empty() && lines.turns.is_empty());
    }

    #[test]
    fn a_timer_is_known_by_its_id() {
        assert_eq!(Timer::new(id(1), ClientNumber(7)), Timer::from(id(1)));
        assert_ne!(Timer::from(id(1)), Timer::from(id(2)));
        assert!(size_of::<Timer>() <= 20, "the wheel has room for no more");
    }
}

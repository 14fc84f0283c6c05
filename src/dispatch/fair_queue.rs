//! Whose turn it is, of those that are due and for whom there is no room yet: each client has a line of its own, and the lines
//! have their turns one after the other. So a client with a million tasks due at midnight keeps nobody waiting but itself.
//!
//! Turns alone are not enough for that. At full speed such a *burst* fills every queue behind the lines, and the processors, and whoever
//! has the next turn waits there. So while other clients have tasks coming due, bursts leave at a set [`Pace`].

use std::collections::{HashMap, VecDeque};
use std::hash::{Hash, Hasher};
use std::time::Duration;

use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_task::{ClientNumber, InstantMs, TaskId};

/// The line of what had its turn and was taken back, whoever's it is. It goes before all others.
const TAKEN_BACK: u32 = u32::MAX;
/// Length from which a line is a burst, until it is empty.
const BURST_TASKS_MIN: usize = 256;
/// Time within which the tasks of a burst are due. Later ones are steady load, or a backlog after an outage, which no pace may hold up.
const BURST_SPAN_MS: u64 = 100;
/// Time for which bursts are paced after a task of another client has left.
const PACED_FOR_MS: u64 = 10_000;
/// Time whose allowance is saved up, for a driver that wakes late.
const SAVED_MS_MAX: u32 = 4;

/// A task in the wheel, by its id alone; and whose it is, as well as 32 bits tell: two clients may share a line.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    pub id: TaskId,
    line: u32,
}

impl Timer {
    pub fn new(id: TaskId, of: ClientNumber) -> Self {
        // The numbers of clients that are not registered are hashes.
        Self { id, line: u32::try_from(of.0 % u64::from(TAKEN_BACK)).expect("32 bits") }
    }
}

/// One that is looked for, or taken back.
impl From<TaskId> for Timer {
    fn from(id: TaskId) -> Self {
        Self { id, line: TAKEN_BACK }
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

/// How fast the bursts of all shards of a node leave together.
pub(crate) struct Pace {
    rate: Rate,
    bucket: TokenBucket,
    now_ms: InstantMs,
    /// The last two lines from which a task left outside of a burst, and when; the latest first. Two, since a client may have a burst in
    /// one shard and none in the next, and does not give way to itself.
    steady: [Option<(u32, InstantMs)>; 2],
}

impl Pace {
    pub fn new(tasks_per_second: u64) -> Self {
        let tasks_per_ms = u32::try_from(tasks_per_second.div_ceil(1_000)).unwrap_or(u32::MAX);
        let rate = Rate::new(tasks_per_ms.saturating_mul(SAVED_MS_MAX), Duration::from_millis(1) / tasks_per_ms);
        Self { rate, bucket: TokenBucket::default(), now_ms: 0, steady: [None; 2] }
    }

    pub fn advance(&mut self, now_ms: InstantMs) {
        self.now_ms = now_ms;
    }

    fn note_steady(&mut self, line: u32) {
        if line == TAKEN_BACK {
            return;
        }
        if self.steady[0].is_some_and(|(latest, _)| latest != line) {
            self.steady[1] = self.steady[0];
        }
        self.steady[0] = Some((line, self.now_ms));
    }

    /// Whether a burst in this line has to give way to another client.
    fn paces(&self, number: u32) -> bool {
        self.steady.iter().flatten().any(|(other, at_ms)| *other != number && self.now_ms < at_ms + PACED_FOR_MS)
    }

    /// Whether the first task of a line may leave now; if so, it is counted.
    fn lets_go(&mut self, number: u32, line: &mut Line) -> bool {
        if !line.is_burst {
            self.note_steady(number);
        } else if line.unpaced > 0 {
            line.unpaced -= 1;
        } else if self.paces(number) {
            let now = Duration::from_millis(self.now_ms);
            if self.bucket.wait(self.rate, now).is_some() {
                return false;
            }
            self.bucket.take(self.rate, now);
        }
        true
    }
}

/// What is due of one client.
#[derive(Default)]
struct Line {
    tasks: VecDeque<(InstantMs, TaskId)>,
    /// Due instant of the task that it began with.
    began_ms: InstantMs,
    is_burst: bool,
    /// Tasks that may leave whatever the pace: one for each that joined after [`BURST_SPAN_MS`], so that the pace never makes a line grow.
    unpaced: usize,
}

/// Those of one shard. Tasks that end or move meanwhile stay in line until it is their turn: whoever hands them over looks them up
/// anyway.
#[derive(Default)]
pub(crate) struct FairQueue {
    taken_back: VecDeque<(InstantMs, TaskId)>,
    of: HashMap<u32, Line>,
    /// The next at the front; no line is there twice, and none that is empty.
    turns: VecDeque<u32>,
    len: usize,
}

impl FairQueue {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Whether all that is in line is the burst of one client, which has to give way to nobody.
    pub fn is_lone_burst(&self, pace: &Pace) -> bool {
        self.turns.len() == 1 && self.of[&self.turns[0]].is_burst && !pace.paces(self.turns[0])
    }

    /// Lines up what has come due, and returns what is to leave now: `room` tasks, or fewer if that is all or the pace allows no more.
    pub fn pass(&mut self, due: Vec<(InstantMs, Timer)>, room: usize, pace: &mut Pace) -> Vec<(InstantMs, TaskId)> {
        if self.is_empty() && due.len() <= room {
            due.iter().for_each(|(_, timer)| pace.note_steady(timer.line));
            return due.into_iter().map(|(due_ms, timer)| (due_ms, timer.id)).collect();
        }
        due.into_iter().for_each(|(due_ms, timer)| self.push(due_ms, timer));
        std::iter::from_fn(|| self.pop(pace)).take(room).collect()
    }

    /// Lifts the pace from the line of this timer's client, until it is empty.
    pub fn hurry(&mut self, timer: Timer) {
        if let Some(line) = self.of.get_mut(&timer.line) {
            line.unpaced = usize::MAX;
        }
    }

    /// Behind all of the same client.
    fn push(&mut self, due_ms: InstantMs, timer: Timer) {
        self.len += 1;
        if timer.line == TAKEN_BACK {
            return self.taken_back.push_back((due_ms, timer.id));
        }
        let line = self.of.entry(timer.line).or_insert_with(|| {
            self.turns.push_back(timer.line);
            Line { began_ms: due_ms, ..Line::default() }
        });
        line.tasks.push_back((due_ms, timer.id));
        line.is_burst |= line.tasks.len() >= BURST_TASKS_MIN;
        if line.is_burst && due_ms > line.began_ms + BURST_SPAN_MS {
            line.unpaced = line.unpaced.saturating_add(1);
        }
    }

    /// A line that the pace holds back keeps its turn.
    fn pop(&mut self, pace: &mut Pace) -> Option<(InstantMs, TaskId)> {
        if let Some(next) = self.taken_back.pop_front() {
            self.len -= 1;
            return Some(next);
        }
        let may_go = |turn: &u32| self.of.get_mut(turn).is_some_and(|line| pace.lets_go(*turn, line));
        let turn = self.turns.remove(self.turns.iter().position(may_go)?)?;
        let line = self.of.get_mut(&turn).expect("who has a turn has a line");
        let next = line.tasks.pop_front().expect("no line with a turn is empty");
        self.len -= 1;
        if line.tasks.is_empty() {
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
    use boomerang_task::Slot;

    use super::*;

    fn id(n: u64) -> TaskId {
        TaskId::new(1, Slot(0), n)
    }

    #[test]
    fn each_client_has_its_turn_and_its_own_go_in_their_order() {
        let (mut lines, mut pace) = (FairQueue::default(), Pace::new(1_000_000));
        pace.advance(9);
        for n in 0..1_000 {
            lines.push(5, Timer::new(id(n), ClientNumber(1)));
        }
        for n in [2_000, 2_001] {
            lines.push(9, Timer::new(id(n), ClientNumber(2)));
        }
        lines.push(9, Timer::new(id(3_000), ClientNumber::of_unregistered("realm", &"somebody".parse().unwrap())));
        let first: Vec<_> = (0..7).map_while(|_| lines.pop(&mut pace)).map(|(_, id)| id).collect();
        assert_eq!(first, [0, 2_000, 3_000, 1, 2_001, 2, 3].map(id));
        assert_eq!(lines.len(), 996);
        assert!((0..996).all(|n| lines.pop(&mut pace) == Some((5, id(n + 4)))));
        assert!(lines.is_empty() && lines.pop(&mut pace).is_none() && lines.of.is_empty() && lines.turns.is_empty());
    }

    #[test]
    fn a_burst_is_paced_only_beside_other_clients_and_steady_load_never() {
        let (mut shards, mut pace) = ([FairQueue::default(), FairQueue::default()], Pace::new(10_000));
        // Instant, shard, client and number of the tasks that come due, and how many leave with room for 500.
        let script = [
            (100, 1, 1, 1, 1, "its own task in another shard"),
            (100, 0, 1, 9_000, 500, "alone, a burst takes all the room"),
            (100, 0, 2, 1, 42, "the burst has its turn, then the other client, then what was saved up"),
            (100, 0, 2, 3, 3, "the other client needs no allowance"),
            (100, 1, 1, 1, 1, "its own task does not make the other client forgotten"),
            (101, 0, 1, 0, 10, "ten a millisecond"),
            (2_000, 0, 1, 300, 340, "what joins later comes on top"),
            (100 + PACED_FOR_MS, 0, 1, 0, 500, "the other client has been quiet for long"),
        ];
        for (now_ms, shard, client, due, leaving, rule) in script {
            pace.advance(now_ms);
            let due = (0..due).map(|n| (now_ms, Timer::new(id(n), ClientNumber(client)))).collect();
            assert_eq!(shards[shard].pass(due, 500, &mut pace).len(), leaving, "{rule}");
        }
    }

    #[test]
    fn a_burst_is_alone_until_another_client_has_something_due() {
        let (mut lines, mut pace) = (FairQueue::default(), Pace::new(10_000));
        let mut is_alone_after = |now_ms, client, due, room| {
            pace.advance(now_ms);
            lines.pass((0..due).map(|n| (now_ms, Timer::new(id(n), ClientNumber(client)))).collect(), room, &mut pace);
            lines.is_lone_burst(&pace)
        };
        assert!(!is_alone_after(100, 1, 10, 1), "a few are no burst");
        assert!(is_alone_after(100, 1, 9_000, 1));
        assert!(!is_alone_after(100, 2, 1, 0), "the other client is in line");
        assert!(!is_alone_after(100, 2, 0, 2), "it has just had its turn");
        assert!(is_alone_after(100 + PACED_FOR_MS, 1, 0, 1));
    }

    #[test]
    fn a_timer_is_known_by_its_id() {
        assert_eq!(Timer::new(id(1), ClientNumber(7)), Timer::from(id(1)));
        assert_ne!(Timer::from(id(1)), Timer::from(id(2)));
        assert!(size_of::<Timer>() <= 20, "the wheel has room for no more");
    }
}

//! What the nodes owe, and whether they keep to it: for hours, in the same memory. A task is forgotten some minutes after it came.

use std::collections::{HashMap, HashSet};

use boomerang_task::locks::Mutex;
use boomerang_task::{InstantMs, TaskId};
use hdrhistogram::Histogram;
use tokio::sync::Notify;

use super::super::deliveries::histogram;

/// What has not come so long after it was due is lost: several restarts fit in between.
pub(super) const LOST_AFTER_MS: u64 = 4 * 60_000;
/// What came is remembered for one to two such times, to know what comes again.
const REMEMBERED_MS: u64 = 2 * 60_000;

const SHOWN_MAX: usize = 10;

/// How many.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Kept {
    pub acknowledged: u64,
    pub delivered: u64,
    pub cancelled: u64,
    pub lost: u64,
    pub early: u64,
    /// Came once more, which a restart excuses.
    pub again: u64,
    /// Came although the answer was that it was cancelled before any dispatch.
    pub came_though_cancelled: u64,
}

#[derive(Default)]
pub(super) struct Books {
    inner: Mutex<Accounts>,
    /// Told whenever nothing is owed any more.
    settled: Notify,
}

#[derive(Default)]
struct Accounts {
    /// Acknowledged, and neither delivered nor cancelled; with the due instant that was answered.
    owed: HashMap<TaskId, InstantMs>,
    cancelled: HashMap<TaskId, InstantMs>,
    /// What came lately, and before that.
    came: [HashSet<TaskId>; 2],
    turned_ms: InstantMs,
    kept: Kept,
    late_us: Option<Histogram<u64>>,
}

impl Accounts {
    fn has_come(&self, id: &TaskId) -> bool {
        self.came.iter().any(|came| came.contains(id))
    }
}

impl Books {
    pub fn acknowledged(&self, id: TaskId, due_ms: InstantMs) {
        let mut inner = self.inner.lock();
        inner.kept.acknowledged += 1;
        // It may have come before the answer.
        if !inner.has_come(&id) {
            inner.owed.insert(id, due_ms);
        }
    }

    /// `before any dispatch`: nothing of it may come. Otherwise nobody knows whether it does.
    pub fn cancelled(&self, id: TaskId, before_any_dispatch: bool) {
        let mut inner = self.inner.lock();
        let due_ms = inner.owed.remove(&id);
        self.tell_if_settled(&inner.owed);
        if !before_any_dispatch {
            return;
        }
        inner.kept.cancelled += 1;
        if inner.has_come(&id) {
            inner.kept.came_though_cancelled += 1;
        } else if let Some(due_ms) = due_ms {
            inner.cancelled.insert(id, due_ms);
        }
    }

    /// `due_ms` is what the delivery says.
    pub fn delivered(&self, id: TaskId, due_ms: InstantMs, at_us: u64) {
        let mut inner = self.inner.lock();
        inner.kept.delivered += 1;
        if inner.has_come(&id) {
            inner.kept.again += 1;
            return;
        }
        inner.came[0].insert(id);
        inner.kept.came_though_cancelled += u64::from(inner.cancelled.remove(&id).is_some());
        let due_us = inner.owed.remove(&id).unwrap_or(due_ms) * 1_000;
        self.tell_if_settled(&inner.owed);
        inner.kept.early += u64::from(at_us < due_us);
        let late_us = inner.late_us.get_or_insert_with(histogram);
        late_us.saturating_record(at_us.saturating_sub(due_us));
    }

    /// Forgets what cannot matter any more; to be called again and again. Returns what holds so far, and how late tasks were since the
    /// last time.
    pub fn look(&self, now_ms: InstantMs) -> (Kept, Histogram<u64>) {
        let mut inner = self.inner.lock();
        let Accounts { owed, cancelled, came, turned_ms, kept, late_us } = &mut *inner;
        let before = owed.len();
        owed.retain(|_, due_ms| *due_ms + LOST_AFTER_MS > now_ms);
        kept.lost += (before - owed.len()) as u64;
        self.tell_if_settled(owed);
        cancelled.retain(|_, due_ms| *due_ms + LOST_AFTER_MS > now_ms);
        if now_ms >= *turned_ms + REMEMBERED_MS {
            *turned_ms = now_ms;
            came.swap(0, 1);
            came[0].clear();
        }
        (*kept, late_us.take().unwrap_or_else(histogram))
    }

    /// Some that were due before `until_ms` and have not come; with when that was.
    pub fn overdue(&self, until_ms: InstantMs) -> Vec<(TaskId, InstantMs)> {
        let inner = self.inner.lock();
        let overdue = inner.owed.iter().filter(|(_, due_ms)| **due_ms < until_ms);
        overdue.map(|(id, due_ms)| (*id, *due_ms)).take(SHOWN_MAX).collect()
    }

    /// How many have not come yet.
    pub fn owed(&self) -> usize {
        self.inner.lock().owed.len()
    }

    /// Returns when nothing is owed. For one caller at a time.
    pub async fn settled(&self) {
        while self.owed() > 0 {
            self.settled.notified().await;
        }
    }

    fn tell_if_settled(&self, owed: &HashMap<TaskId, InstantMs>) {
        if owed.is_empty() {
            self.settled.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::Slot;

    use super::*;

    fn id(n: u64) -> TaskId {
        TaskId::new(0, Slot(0), n)
    }

    #[test]
    fn what_is_owed_is_delivered_once_and_on_time_or_it_is_told() {
        let books = Books::default();
        (1..=6).for_each(|n| books.acknowledged(id(n), 1_000));
        books.delivered(id(1), 1_000, 1_000_250);
        books.delivered(id(1), 1_000, 1_000_900);
        books.delivered(id(2), 1_000, 999_999);
        books.cancelled(id(3), true);
        books.delivered(id(3), 1_000, 1_000_000);
        books.cancelled(id(4), true);
        books.cancelled(id(5), false);
        // Before it is acknowledged.
        books.delivered(id(7), 1_000, 1_000_000);
        books.acknowledged(id(7), 1_000);
        assert_eq!(books.owed(), 1);
        let (kept, late_us) = books.look(1_001);
        assert_eq!((kept.lost, late_us.len()), (0, 4));
        let (kept, late_us) = books.look(1_000 + LOST_AFTER_MS);
        let expected =
            Kept { acknowledged: 7, delivered: 5, cancelled: 2, lost: 1, early: 1, again: 1, came_though_cancelled: 1 };
        assert_eq!((kept, late_us.len()), (expected, 0));
    }

    #[tokio::test]
    async fn whoever_waits_is_told_when_nothing_is_owed_any_more() {
        let books = Books::default();
        books.settled().await;
        let ends: [fn(&Books, TaskId); 3] = [
            |books, id| books.delivered(id, 1_000, 1_000_000),
            |books, id| books.cancelled(id, false),
            |books, _| drop(books.look(1_000 + LOST_AFTER_MS)),
        ];
        for (n, end) in (1..).zip(ends) {
            books.acknowledged(id(n), 1_000);
            books.acknowledged(id(100 + n), 1_000);
            let mut settled = std::pin::pin!(books.settled());
            assert!(futures::poll!(&mut settled).is_pending());
            books.delivered(id(100 + n), 1_000, 1_000_000);
            assert!(futures::poll!(&mut settled).is_pending(), "one is owed");
            end(&books, id(n));
            assert!(futures::poll!(&mut settled).is_ready());
        }
    }

    #[test]
    fn what_came_is_forgotten_after_a_while() {
        let books = Books::default();
        for turn in 1..=50 {
            let now_ms = turn * REMEMBERED_MS;
            (0..100).for_each(|n| books.delivered(id(turn * 100 + n), now_ms, now_ms * 1_000));
            books.look(now_ms);
        }
        let inner = books.inner.lock();
        assert!(inner.came.iter().map(HashSet::len).sum::<usize>() <= 200);
    }
}

//! How much of the log stays behind the state, for replicas that were away: one that was gone for a minute is then sent a
//! minute of entries, and not a copy of everything.
//!
//! Entries stay for a time, unless those of all groups of a node together are too many bytes: then the oldest of all go
//! first. The log is counted in pieces, which go as a whole.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A piece ends with the first entry that makes it this large,
const PIECE_BYTES: u64 = 4 * 1024 * 1024;
/// or when it has been growing for so long.
const PIECE_TIME: Duration = Duration::from_secs(5);

/// The limits, for all groups of a node together.
#[derive(Debug, Clone, Copy)]
pub struct LogRetention {
    pub time: Duration,
    /// Bytes of entries as they are written; they take less on disk.
    pub bytes: u64,
}

impl Default for LogRetention {
    fn default() -> Self {
        Self { time: Duration::from_secs(600), bytes: 1024 * 1024 * 1024 }
    }
}

impl LogRetention {
    /// The age at which pieces go, given the age and the size of all there are.
    pub fn age_max(&self, mut pieces: Vec<(Duration, u64)>) -> Duration {
        pieces.sort_unstable();
        let mut bytes = 0;
        let too_many = pieces.into_iter().find(|(_, piece)| {
            bytes += piece;
            bytes > self.bytes
        });
        too_many.map_or(self.time, |(age, _)| age.min(self.time))
    }
}

#[derive(Debug)]
struct Piece {
    /// Index of its last entry.
    last: u64,
    bytes: u64,
    /// When its first entry came.
    begun: Instant,
}

/// The log of one group, oldest first. What was there before the node was started is dated by the stamps in its entries.
#[derive(Debug, Default)]
pub struct Pieces(VecDeque<Piece>);

impl Pieces {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Entries up to `last` were appended.
    pub fn append(&mut self, last: u64, bytes: u64, now: Instant) {
        let growing = self.0.back_mut().filter(|piece| piece.bytes < PIECE_BYTES && now < piece.begun + PIECE_TIME);
        if let Some(piece) = growing {
            (piece.last, piece.bytes) = (last, piece.bytes + bytes);
        } else {
            self.0.push_back(Piece { last, bytes, begun: now });
        }
    }

    /// Entries after `last` are gone; others will come in their place.
    pub fn truncate(&mut self, last: u64) {
        while self.0.len() > 1 && self.0[self.0.len() - 2].last >= last {
            self.0.pop_back();
        }
        if let Some(piece) = self.0.back_mut() {
            piece.last = piece.last.min(last);
        }
    }

    /// Entries up to `last` are gone.
    pub fn purge(&mut self, last: u64) {
        while self.0.front().is_some_and(|piece| piece.last <= last) {
            self.0.pop_front();
        }
    }

    /// The age and the size of each.
    pub fn ages(&self, now: Instant) -> impl Iterator<Item = (Duration, u64)> {
        self.0.iter().map(move |piece| (now.duration_since(piece.begun), piece.bytes))
    }

    /// Index of the last entry in a piece to which nothing more comes.
    pub fn last_of_ended(&self) -> Option<u64> {
        self.0.iter().nth_back(1).map(|piece| piece.last)
    }

    /// Index of the last entry in a piece of at least this age.
    pub fn last_of_age(&self, age: Duration, now: Instant) -> Option<u64> {
        let old = self.0.iter().take_while(|piece| now.duration_since(piece.begun) >= age);
        old.last().map(|piece| piece.last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const KEPT: LogRetention = LogRetention { time: Duration::from_secs(60), bytes: 100 };

    /// One entry of so many bytes every ten seconds from `begun` on, each in a piece of its own.
    fn pieces(bytes: &[u64], begun: Instant) -> Pieces {
        let mut pieces = Pieces::default();
        for (index, bytes) in (1..).zip(bytes) {
            pieces.append(index, *bytes, begun + 10 * SECOND * u32::try_from(index - 1).unwrap());
        }
        pieces
    }

    /// Up to where the logs of two groups go, ten seconds after the last entry of the first.
    fn gone(one: &[u64], other: &[u64]) -> [Option<u64>; 2] {
        let begun = Instant::now();
        let now = begun + 10 * SECOND * u32::try_from(one.len()).unwrap();
        let (one, other) = (pieces(one, begun), pieces(other, begun));
        let age = KEPT.age_max(one.ages(now).chain(other.ages(now)).collect());
        [one.last_of_age(age, now), other.last_of_age(age, now)]
    }

    #[test]
    fn entries_stay_for_a_time_unless_all_groups_together_have_too_many_bytes() {
        assert_eq!(gone(&[1; 5], &[]), [None, None], "all are young and few");
        assert_eq!(gone(&[1; 8], &[]), [Some(3), None], "three are a minute old");
        assert_eq!(gone(&[40; 4], &[]), [Some(2), None], "two of 40 bytes are all that 100 have room for");
        assert_eq!(gone(&[1, 1, 1], &[30, 30, 60]), [Some(1), Some(1)], "of all groups the oldest go first");
        assert_eq!(gone(&[101], &[]), [Some(1), None], "a single one is too large");
    }

    #[test]
    fn pieces_end_by_size_and_time() {
        let (mut pieces, now) = (Pieces::default(), Instant::now());
        pieces.append(1, 1, now);
        pieces.append(2, PIECE_BYTES, now + SECOND);
        assert_eq!(pieces.last_of_ended(), None);
        pieces.append(3, 1, now + SECOND);
        pieces.append(4, 1, now + SECOND + PIECE_TIME);
        let all: Vec<_> = pieces.0.iter().map(|piece| (piece.last, piece.bytes)).collect();
        assert_eq!(all, [(2, PIECE_BYTES + 1), (3, 1), (4, 1)]);
        assert_eq!(pieces.last_of_ended(), Some(3));
    }

    #[test]
    fn what_is_cut_off_at_either_end_is_forgotten() {
        let last = |pieces: &Pieces| pieces.0.iter().map(|piece| piece.last).collect::<Vec<_>>();
        let now = Instant::now();
        let mut pieces = pieces(&[1; 6], now);
        pieces.purge(2);
        assert_eq!(last(&pieces), [3, 4, 5, 6]);
        pieces.truncate(4);
        assert_eq!(last(&pieces), [3, 4]);
        pieces.truncate(1);
        assert_eq!(last(&pieces), [1], "a leader's log may differ from as far back as the last one that was committed");
        pieces.append(2, 1, now);
        pieces.purge(2);
        assert_eq!(last(&pieces), [0; 0]);
    }
}

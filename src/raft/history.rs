//! Detects that a shard has two histories, and compares them.
//!
//! Raft assumes that no replica forgets what it has stored. If volumes are rolled back unnoticed, a
//! leader can be elected without entries that were committed. The shard has then *forked*:
//!
//! ```text
//!   term 2:  ... 40 41 42 43     committed by nodes 1 and 3
//!                 '- 41 42       term 3: committed by node 2, and by node 3 after its rollback
//! ```
//!
//! A follower checks every append and snapshot against the last entry that it knows to be
//! committed. If the leader lacks that entry, the follower [stops](crate::failure), and takes no
//! further part in Raft. The other replicas stop when they see that in its status, and an operator
//! chooses a history with `boomerang recover`. A restart repeats the detection.
//!
//! An entry is identified by its term and index, so the two histories must not use the same terms.
//! A replica therefore [skips](crate::Group::skip_terms) a random number of them if it may be about
//! to start a second history.

use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::TermStartsRow;
use serde::{Deserialize, Serialize};

/// Number of terms in a [`TermStartsRow`]. A fork in an earlier term goes unnoticed in a snapshot.
const TERMS_MAX: usize = 128;

/// A committed entry that a later leader lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fork {
    pub entry: Applied,
    /// The node that has the entry.
    pub node_id: u64,
}

/// The IDs of all entries that a replica has applied or stored, including the purged ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub terms: TermStartsRow,
    pub last: Option<Applied>,
}

impl History {
    /// Adds the next entry. Returns whether it starts a term.
    pub fn push(&mut self, entry: Applied) -> bool {
        let is_new_term = self.last.replace(entry).is_none_or(|last| last.term != entry.term);
        if is_new_term {
            let starts = &mut self.terms.starts;
            starts.drain(..starts.len().saturating_sub(TERMS_MAX - 1));
            starts.push(entry);
        }
        is_new_term
    }

    /// Whether this history has `entry`, and therefore all entries before it. True also if `entry`
    /// is too old to tell.
    pub fn contains(&self, entry: Applied) -> bool {
        let starts = &self.terms.starts;
        let has_term = match starts.iter().rfind(|start| start.index <= entry.index) {
            Some(start) => start.term == entry.term,
            // The entry precedes the oldest term that is remembered.
            None => starts.first().is_none_or(|first| entry.term < first.term),
        };
        has_term && self.last.is_some_and(|last| entry.index <= last.index)
    }

    /// The last entry up to `until` that is not the blank one with which a leader starts its term.
    pub fn last_write(&self, mut until: Applied) -> Applied {
        let starts = &self.terms.starts;
        for (previous, start) in starts.iter().zip(starts.iter().skip(1)).rev() {
            if until == *start {
                until = Applied { term: previous.term, index: start.index - 1 };
            }
        }
        until
    }
}

/// Whether no log can hold both entries.
pub(crate) fn contradict(first: Applied, second: Applied) -> bool {
    match first.index.cmp(&second.index) {
        std::cmp::Ordering::Less => first.term > second.term,
        std::cmp::Ordering::Equal => first.term != second.term,
        std::cmp::Ordering::Greater => first.term < second.term,
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Extends `log` by a random number of entries, in new terms that have this parity.
    fn extend(mut log: Vec<Applied>, parity: u64, rng: &mut SmallRng) -> Vec<Applied> {
        let mut term = log.last().map_or(0, |last| last.term) / 2 * 2 + 2 + parity;
        for _ in 0..rng.random_range(0..12) {
            term += 2 * u64::from(rng.random_bool(0.3));
            log.push(Applied { term, index: log.len() as u64 });
        }
        log
    }

    fn history(log: &[Applied]) -> History {
        let mut history = History::default();
        for entry in log {
            history.push(*entry);
        }
        history
    }

    #[test]
    fn history_matches_the_whole_log() {
        for seed in 0..500 {
            let rng = &mut SmallRng::seed_from_u64(seed);
            let shared = extend(vec![Applied::default()], 0, rng);
            let [ours, theirs] = [0, 1].map(|parity| extend(shared.clone(), parity, rng));
            for &entry in ours.iter().chain(&theirs) {
                assert_eq!(history(&ours).contains(entry), ours.contains(&entry), "seed {seed}");
                let is_exposed = ours.iter().any(|other| contradict(*other, entry));
                let is_replaced = entry.index < ours.len() as u64 && !ours.contains(&entry);
                assert!(is_exposed || !is_replaced, "seed {seed}");
                assert!(!is_exposed || !ours.contains(&entry), "seed {seed}");
            }
            let write = ours.windows(2).rfind(|pair| pair[0].term == pair[1].term);
            let expected = write.map_or(ours[0], |pair| pair[1]);
            assert_eq!(history(&ours).last_write(ours[ours.len() - 1]), expected, "seed {seed}");
        }
    }

    #[test]
    fn history_is_bounded() {
        let log: Vec<Applied> = (0..1_000).map(|index| Applied { term: index, index }).collect();
        let history = history(&log);
        assert_eq!(history.terms.starts.len(), TERMS_MAX);
        assert!(log.iter().all(|entry| history.contains(*entry)));
    }
}

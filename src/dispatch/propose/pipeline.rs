//! The entries that a group has in flight, and when the next one may join them.
//!
//! A round takes one network round trip to a quorum, plus the time to build, store and apply the
//! entry. While that *work* is the larger part, a second entry would only compete with the first, and
//! halve the batches. While the round trip is, the leader is idle for most of a round, and starts
//! further entries meanwhile. A request then costs one round trip instead of up to two.
//!
//! An entry is built from the applied state, which lacks the entries in flight. That is safe for
//! the same reason as building a request behind others in one entry. The exceptions are in
//! [`Proposal::needs_own_round`](super::Proposal::needs_own_round).

use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use tokio::time::Instant;

const ENTRIES_MAX: u32 = 16;

/// A finished round.
pub(super) struct Round {
    pub duration: Duration,
    /// The dispatch watermark, if the entry is known to be committed.
    pub watermark_ms: Option<u64>,
}

#[derive(Default)]
pub(super) struct Pipeline {
    /// Oldest first. Each delivers its replies when its entry is applied.
    rounds: FuturesOrdered<BoxFuture<'static, Round>>,
    /// When the newest entry started, and its term. `None` if no other may join it.
    newest: Option<(Instant, u64)>,
    last_duration: Duration,
}

impl Pipeline {
    pub fn is_empty(&self) -> bool {
        self.rounds.is_empty()
    }

    /// Whether every entry in flight is of `term`.
    pub fn is_in_term(&self, term: u64) -> bool {
        self.is_empty() || self.newest.is_some_and(|(_, newest)| newest == term)
    }

    /// When another entry may join those in flight. `None` if one of them must end first.
    pub fn next_start(&self, round_trip: Duration) -> Option<Instant> {
        let (started, _) = self.newest.filter(|_| self.rounds.len() < ENTRIES_MAX as usize)?;
        Some(started + interval(self.last_duration, round_trip)?)
    }

    pub fn push(&mut self, term: u64, is_alone: bool, round: BoxFuture<'static, Round>) {
        self.newest = (!is_alone).then(|| (Instant::now(), term));
        self.rounds.push_back(round);
    }

    /// Waits for the oldest round. `None` if there is none. Cancelling the wait loses nothing.
    pub async fn finish_oldest(&mut self) -> Option<Round> {
        let round = self.rounds.next().await?;
        self.last_duration = round.duration;
        Some(round)
    }
}

/// The time between the starts of two entries, if they may overlap.
fn interval(round: Duration, round_trip: Duration) -> Option<Duration> {
    let work = round.saturating_sub(round_trip);
    // The leader and the followers each do a part of the work, so two entries can be worked on.
    (work < round_trip).then(|| (work / 2).max(round / ENTRIES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_overlap_only_while_the_network_takes_most_of_a_round() {
        for (round_us, round_trip_us, expected_us) in [
            (0, 0, None),
            (3_000, 100, None),
            (6_000, 2_000, None),
            (3_000, 2_000, Some(500)),
            (40_000, 30_000, Some(5_000)),
            (32_000, 30_000, Some(2_000)),
            (90_000, 30_000, None),
        ] {
            let [round, round_trip] = [round_us, round_trip_us].map(Duration::from_micros);
            assert_eq!(interval(round, round_trip), expected_us.map(Duration::from_micros));
        }
    }
}

//! Applies quotas to the occurrences of recurring tasks, which start without a client request.
//!
//! An occurrence that a quota does not allow is [postponed](boomerang_shard::Postpone) in the
//! replicated state, so it needs no memory while it waits. Each postponement is a write. The new
//! due times of one owner are therefore spaced out, which limits those writes too.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_base::rate_limit::{Rate, TokenBucket};
use boomerang_core::locks::Mutex;
use boomerang_core::{InstantMs, Owner};

/// While an owner is over its quota, an occurrence is postponed by as much as it is already late,
/// within these bounds.
const BACKOFF_MS_MIN: u64 = 1_000;
const BACKOFF_MS_MAX: u64 = 60_000;
/// The least time between the new due times of an owner that is over its quota.
const SPACING_MIN: Duration = Duration::from_millis(10);
/// Due times are whole milliseconds, so a shorter delay would leave the occurrence due.
const POSTPONE_MIN: Duration = Duration::from_millis(1);
/// Bounds the time until a task notices a raised quota, however many others wait.
const POSTPONE_MAX: Duration = Duration::from_secs(600);

/// What the quota of a client or namespace currently allows.
#[derive(Debug, Clone, Copy, Default)]
pub struct OccurrenceLimits {
    /// No occurrence may start.
    pub is_over_quota: bool,
    /// No occurrence may start as a child task.
    pub has_too_many_tasks: bool,
    pub per_second: Option<u64>,
}

/// An occurrence that is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DueOccurrence {
    pub owner: Owner,
    pub late_ms: u64,
    pub becomes_child_task: bool,
    /// It is about to be skipped or merged, which does not count against the rate.
    pub is_missed: bool,
}

/// The limits for the shards that this node leads. Each node allows the full rate, because all of
/// an owner's tasks may be in one shard.
#[derive(Default)]
pub struct OccurrenceLimiter(Mutex<BTreeMap<Owner, Meter>>);

/// The limits and the recent usage of one client or namespace.
#[derive(Default)]
struct Meter {
    limits: OccurrenceLimits,
    bucket: TokenBucket,
    /// The last of the spaced-out due times, since the Unix epoch.
    last_due: Duration,
}

impl Meter {
    /// Without a limit, the interval is zero, so the bucket never runs out.
    fn rate(&self) -> Rate {
        let Some(limit) = self.limits.per_second else { return Rate::new(1, Duration::ZERO) };
        let limit = u32::try_from(limit).unwrap_or(u32::MAX).max(1);
        Rate::new(limit, Duration::from_secs(1) / limit)
    }

    /// The occurrence's new due time, or `None` if it may start now.
    fn postpone_until(&mut self, occurrence: DueOccurrence, now: Duration) -> Option<Duration> {
        let OccurrenceLimits { is_over_quota, has_too_many_tasks, .. } = self.limits;
        let rate = self.rate();
        // If the clock was set back, the bucket must not take longer to fill than an empty one.
        let time_to_fill = rate.tolerance + rate.interval;
        self.bucket.full_at = self.bucket.full_at.min(now + time_to_fill);
        if is_over_quota || (has_too_many_tasks && occurrence.becomes_child_task) {
            let backoff_ms = occurrence.late_ms.clamp(BACKOFF_MS_MIN, BACKOFF_MS_MAX);
            let due = self.next_spaced_due(rate.interval.max(SPACING_MIN), now);
            return Some(due.max(now + Duration::from_millis(backoff_ms)));
        }
        let exceeds_rate = !occurrence.is_missed && self.bucket.wait(rate, now).is_some();
        exceeds_rate.then(|| self.next_spaced_due(rate.interval, now).max(now + POSTPONE_MIN))
    }

    /// Reserves the due time that is `spacing` after the previous one, or after `now` if that is
    /// later.
    fn next_spaced_due(&mut self, spacing: Duration, now: Duration) -> Duration {
        let due = self.last_due.max(now) + spacing;
        self.last_due = due.min(now + POSTPONE_MAX);
        self.last_due
    }
}

impl OccurrenceLimiter {
    /// Replaces the limits of all clients and namespaces.
    pub fn set_limits(&self, limits: impl IntoIterator<Item = (Owner, OccurrenceLimits)>) {
        let mut meters = self.0.lock();
        let mut previous = std::mem::take(&mut *meters);
        for (owner, limits) in limits {
            meters.insert(owner, Meter { limits, ..previous.remove(&owner).unwrap_or_default() });
        }
    }

    /// Counts the occurrence against the rate, or fails with the time to postpone it to.
    pub(crate) fn admit(
        &self,
        occurrence: DueOccurrence,
        now_ms: InstantMs,
    ) -> Result<(), InstantMs> {
        let now = Duration::from_millis(now_ms);
        let mut meters = self.0.lock();
        let [client, namespace] = occurrence.owner.usage_owners();
        // The namespace comes first, so that its clients share one series of due times.
        for owner in [&namespace, &client] {
            let meter = meters.get_mut(owner);
            if let Some(until) = meter.and_then(|meter| meter.postpone_until(occurrence, now)) {
                return Err(until.as_millis() as InstantMs);
            }
        }
        if occurrence.is_missed {
            return Ok(());
        }
        for owner in [&client, &namespace] {
            if let Some(meter) = meters.get_mut(owner) {
                meter.bucket.take(meter.rate(), now);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{ClientNumber, NamespaceId};

    use super::*;

    const NOW_MS: InstantMs = 1_000_000;

    fn limiter(limits: OccurrenceLimits) -> OccurrenceLimiter {
        let limiter = OccurrenceLimiter::default();
        limiter.set_limits([(Owner::whole_namespace(NamespaceId::DEFAULT), limits)]);
        limiter
    }

    fn of_client(client: u64) -> DueOccurrence {
        let owner = Owner { client: ClientNumber(client), namespace: NamespaceId::DEFAULT };
        DueOccurrence { owner, late_ms: 0, becomes_child_task: false, is_missed: false }
    }

    #[test]
    fn clients_share_the_rate_and_wait_in_turn() {
        let limiter = limiter(OccurrenceLimits { per_second: Some(2), ..Default::default() });
        let results = [1, 2, 3, 4].map(|client| limiter.admit(of_client(client), NOW_MS));
        assert_eq!(results, [Ok(()), Ok(()), Err(NOW_MS + 500), Err(NOW_MS + 1_000)]);
        let missed = DueOccurrence { is_missed: true, ..of_client(3) };
        assert_eq!(limiter.admit(missed, NOW_MS + 500), Ok(()));
        assert_eq!(limiter.admit(of_client(3), NOW_MS + 500), Ok(()), "a catch-up should be free");
        assert_eq!(limiter.admit(of_client(1), 0), Err(600_000), "the wait should be bounded");
        assert_eq!(limiter.admit(of_client(1), 500), Ok(()), "an earlier clock should refill");
    }

    #[test]
    fn owner_over_quota_is_checked_less_and_less_often() {
        let limiter = limiter(OccurrenceLimits { is_over_quota: true, ..Default::default() });
        let delay_ms = |late_ms| {
            limiter.admit(DueOccurrence { late_ms, ..of_client(1) }, NOW_MS).unwrap_err() - NOW_MS
        };
        assert_eq!([0, 5_000, 3_600_000].map(delay_ms), [1_000, 5_000, 60_000]);
        assert_eq!((0..997).map(|_| delay_ms(0)).max(), Some(10_000), "100 checks per second");
        limiter.set_limits([]);
        assert_eq!(limiter.admit(of_client(1), NOW_MS), Ok(()));
    }

    #[test]
    fn task_quota_postpones_only_overlapping_occurrences() {
        let limiter = limiter(OccurrenceLimits { has_too_many_tasks: true, ..Default::default() });
        assert_eq!(limiter.admit(of_client(1), NOW_MS), Ok(()));
        let overlapping = DueOccurrence { becomes_child_task: true, ..of_client(1) };
        assert_eq!(limiter.admit(overlapping, NOW_MS), Err(NOW_MS + 1_000));
    }
}

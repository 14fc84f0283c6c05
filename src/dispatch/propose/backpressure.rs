//! Load shedding: rejects new work that the node cannot complete soon, or that could delay
//! heartbeats until its leader leases expire.
//!
//! An overloaded node rejects requests immediately, with a retry delay, instead of letting its
//! queues grow. The signals are the expected queueing delay, the async runtime's scheduling lag,
//! the age of the leader leases, and whether compaction is behind. Existing work continues: due
//! tasks are dispatched and settled, and cancellations are accepted.
//!
//! The rejections go to the tenants that cause the load: see [`Exemptions`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use boomerang_base::budget::{Budget, Tenant};
use boomerang_core::locks::Mutex;
use boomerang_faults::Fault;
use boomerang_raft::{FailoverTimeout, Groups};
use tokio::time::Instant;

use super::{BYTES_PER_ENTRY_MAX, PROPOSAL_BYTES, REQUESTS_PER_ENTRY_MAX};

/// New work is rejected if it would wait longer than this for its log entry to commit.
const QUEUE_DELAY_MAX: Duration = Duration::from_millis(75);
/// New work is rejected while the runtime's scheduling lag exceeds this.
const RUNTIME_LAG_MAX: Duration = Duration::from_millis(50);
/// Replaces [`RUNTIME_LAG_MAX`] while few requests are queued on this node. It is higher because so
/// few requests cannot be the cause of the lag, so rejecting them would help little.
const LOW_LOAD_RUNTIME_LAG_MAX: Duration = Duration::from_millis(250);
/// A node is overloaded while a leader lease has gone this long without renewal. By then, one
/// renewal has been lost or is late, and there is time for two more before the lease expires.
const LEASE_AGE_MAX: Duration = Duration::from_millis(250);
/// While a queue has fewer requests than this, new work is not rejected for its queueing delay.
/// Otherwise a group with slow commits would accept almost nothing.
const SHORT_QUEUE_LEN: usize = 64;
/// Interval between lag probes. A probe is a timer; the runtime's lag is how late it fires.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval between lag probes while no requests are queued.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the duration of the last round (see [`RoundTimes`]) is used to estimate the next one.
const ROUND_ESTIMATE_TTL: Duration = Duration::from_secs(1);
/// How long a peak in the runtime's lag is remembered.
const PEAK_LAG_TTL: Duration = Duration::from_millis(100);
/// Retry delay while compaction is behind. It is fixed because the end of a compaction cannot be
/// predicted.
const COMPACTION_RETRY: Duration = Duration::from_millis(250);
const RETRY_ADVICE: &str = "nothing was stored, retry later";
/// The new work that an overloaded node accepts from all tenants together: about 2,000 small tasks.
const ALLOWANCE_BYTES_PER_SECOND: f64 = 2.0 * 1024.0 * 1024.0;
/// How far a tenant may run ahead of its part of that rate.
const ALLOWANCE_BURST: Duration = Duration::from_millis(250);
/// A tenant that holds this much of the `proposals` budget is a cause of the load, so it gets no
/// allowance. Otherwise its queue would keep growing on a node that commits very slowly.
const ALLOWANCE_HELD_MAX: usize = 256 * PROPOSAL_BYTES;

/// Why an overloaded node accepts a tenant's new work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exemption {
    /// Another tenant has more than four times as much queued.
    SmallShare,
    /// The tenant has little queued, and the load may have another source than writes. The work
    /// must be passed to [`Exemptions::spend_allowance`].
    Allowance,
}

/// Decides whose new work an overloaded node accepts.
#[derive(Default)]
pub(super) struct Exemptions {
    /// When each tenant will have its full allowance again. The tenants in this map get equal parts
    /// of [`ALLOWANCE_BYTES_PER_SECOND`].
    full_at: Mutex<BTreeMap<Tenant, Instant>>,
}

impl Exemptions {
    pub fn find(
        &self,
        proposals: &Budget,
        tenant: Tenant,
        reason: OverloadReason,
    ) -> Option<Exemption> {
        let usages = proposals.usage();
        let held = usages.iter().find(|(it, _)| *it == tenant).map_or(0, |(_, usage)| usage.held);
        // The margin keeps a short queue from counting as large when `held` is near zero.
        let large_share = 4 * (held + SHORT_QUEUE_LEN * PROPOSAL_BYTES);
        // Compaction falls behind because of earlier writes, not the queued ones. A stale lease is
        // at risk from any large load, so it leaves only the allowance.
        if matches!(reason, OverloadReason::QueueDelay(_) | OverloadReason::RuntimeLag(_))
            && usages.iter().any(|(_, usage)| usage.held > large_share)
        {
            return Some(Exemption::SmallShare);
        }
        let full_at = self.full_at.lock().get(&tenant).copied();
        let has_allowance =
            full_at.is_none_or(|full_at| full_at <= Instant::now() + ALLOWANCE_BURST);
        (has_allowance && held < ALLOWANCE_HELD_MAX).then_some(Exemption::Allowance)
    }

    pub fn spend_allowance(&self, tenant: Tenant, bytes: usize) {
        let now = Instant::now();
        let mut tenants = self.full_at.lock();
        tenants.retain(|_, full_at| *full_at > now);
        let count = tenants.len() + usize::from(!tenants.contains_key(&tenant));
        // The tenant's rate is 1/`count` of the total.
        let seconds = (bytes * count) as f64 / ALLOWANCE_BYTES_PER_SECOND;
        *tenants.entry(tenant).or_insert(now) += Duration::from_secs_f64(seconds);
    }
}

/// Monitors the load of this node.
pub struct Backpressure {
    groups: Groups,
    /// Number of queued requests in all groups of this node.
    pub(super) queued_total: Arc<AtomicUsize>,
    started: Instant,
    /// When the next lag probe is due, in milliseconds after `started`.
    next_probe_ms: AtomicU64,
    /// The recent peak lag in milliseconds.
    lag_ms: AtomicU64,
    /// When `lag_ms` was measured, in milliseconds after `started`.
    lag_measured_ms: AtomicU64,
}

/// Tracks the size and commit latency of one group's queue, to estimate the delay of a new request.
#[derive(Default)]
pub struct QueueLoad {
    /// Number of queued requests in all groups of this node.
    queued_total: Arc<AtomicUsize>,
    /// Number of queued requests in this group.
    queued: AtomicUsize,
    /// Total payload size of the queued requests in this group.
    bytes: AtomicUsize,
    rounds: Mutex<RoundTimes>,
}

/// Timing of a group's rounds. A round builds, replicates and applies one entry.
#[derive(Debug)]
struct RoundTimes {
    /// The starts of the rounds in progress, oldest first.
    started: Vec<Instant>,
    /// Duration of the last completed round.
    last_duration: Duration,
    last_ended: Instant,
}

/// Counts requests as queued until this guard is dropped.
pub struct QueuedGuard {
    load: Arc<QueueLoad>,
    count: usize,
    bytes: usize,
}

impl Drop for QueuedGuard {
    fn drop(&mut self) {
        self.load.queued_total.fetch_sub(self.count, Ordering::Relaxed);
        self.load.queued.fetch_sub(self.count, Ordering::Relaxed);
        self.load.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Marks a round as in progress until this guard is dropped.
pub struct RoundGuard(Arc<QueueLoad>, Instant);

impl Drop for RoundGuard {
    fn drop(&mut self) {
        let mut rounds = self.0.rounds.lock();
        if let Some(index) = rounds.started.iter().position(|started| *started == self.1) {
            rounds.last_duration = rounds.started.remove(index).elapsed();
            rounds.last_ended = Instant::now();
        }
    }
}

impl Default for RoundTimes {
    fn default() -> Self {
        Self { started: Vec::new(), last_duration: Duration::ZERO, last_ended: Instant::now() }
    }
}

impl QueueLoad {
    /// Creates a tracker that also updates the node-wide request count `queued_total`.
    pub fn with_total(queued_total: &Arc<AtomicUsize>) -> Self {
        Self { queued_total: queued_total.clone(), ..Self::default() }
    }

    /// Counts `count` requests with `bytes` bytes of payload in total as queued.
    pub fn track(load: &Arc<Self>, count: usize, bytes: usize) -> QueuedGuard {
        load.queued_total.fetch_add(count, Ordering::Relaxed);
        load.queued.fetch_add(count, Ordering::Relaxed);
        load.bytes.fetch_add(bytes, Ordering::Relaxed);
        QueuedGuard { load: load.clone(), count, bytes }
    }

    pub fn start_round(self: &Arc<Self>) -> RoundGuard {
        let now = Instant::now();
        self.rounds.lock().started.push(now);
        RoundGuard(self.clone(), now)
    }

    /// Estimates the delay of a new request: the rest of the oldest round, one round for each full
    /// entry queued ahead of it, and its own round.
    fn estimated_delay(&self) -> Duration {
        let (round_duration, remaining) = {
            let rounds = self.rounds.lock();
            let last_duration = if rounds.last_ended.elapsed() < ROUND_ESTIMATE_TTL {
                rounds.last_duration
            } else {
                Duration::ZERO
            };
            rounds.started.first().map_or((last_duration, Duration::ZERO), |started| {
                let elapsed = started.elapsed();
                (last_duration.max(elapsed), last_duration.saturating_sub(elapsed))
            })
        };
        let by_count = self.queued.load(Ordering::Relaxed) / REQUESTS_PER_ENTRY_MAX;
        let by_bytes = self.bytes.load(Ordering::Relaxed) / BYTES_PER_ENTRY_MAX;
        let round_count = u32::try_from(1 + by_count.max(by_bytes)).unwrap_or(u32::MAX);
        round_duration.saturating_mul(round_count).saturating_add(remaining)
    }

    fn is_short(&self) -> bool {
        self.queued.load(Ordering::Relaxed) < SHORT_QUEUE_LEN
            && self.bytes.load(Ordering::Relaxed) < BYTES_PER_ENTRY_MAX
    }
}

/// Why new work is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OverloadReason {
    #[error("requests wait {} ms in this shard's queue; {RETRY_ADVICE}", .0.as_millis())]
    QueueDelay(Duration),
    #[error("this node is {} ms behind with its work; {RETRY_ADVICE}", .0.as_millis())]
    RuntimeLag(Duration),
    #[error("the last heartbeat response from a quorum was {} ms ago; {RETRY_ADVICE}", .0.as_millis())]
    StaleLease(Duration),
    #[error("compaction on this node is behind; {RETRY_ADVICE}")]
    CompactionBehind,
}

impl OverloadReason {
    /// Returns `None` if runtime lag, lease age and queueing delay are all within their limits.
    /// A longer failover timeout raises the limits that a slow network or machine would exceed even
    /// without load.
    fn detect(
        lag: Duration,
        lease_age: Duration,
        load: &QueueLoad,
        failover: FailoverTimeout,
    ) -> Option<Self> {
        if lease_age > failover.scale(LEASE_AGE_MAX) {
            return Some(OverloadReason::StaleLease(lease_age));
        }
        let is_low_load = load.queued_total.load(Ordering::Relaxed) < SHORT_QUEUE_LEN;
        let lag_max =
            if is_low_load { failover.scale(LOW_LOAD_RUNTIME_LAG_MAX) } else { RUNTIME_LAG_MAX };
        if lag > lag_max {
            return Some(OverloadReason::RuntimeLag(lag));
        }
        if load.is_short() {
            return None;
        }
        let delay = load.estimated_delay();
        (delay > failover.extend(QUEUE_DELAY_MAX)).then_some(OverloadReason::QueueDelay(delay))
    }

    /// The suggested retry delay: about the time needed to clear the backlog. Capped at two
    /// seconds, the longest that clients wait when they retry automatically.
    pub fn retry_after(self) -> Duration {
        let (OverloadReason::QueueDelay(delay)
        | OverloadReason::RuntimeLag(delay)
        | OverloadReason::StaleLease(delay)) = self
        else {
            return COMPACTION_RETRY;
        };
        delay.clamp(Duration::from_millis(50), Duration::from_secs(2))
    }
}

impl Backpressure {
    /// Starts monitoring, until the returned handle and all its clones are dropped.
    pub fn start(groups: Groups) -> Arc<Self> {
        let backpressure = Arc::new(Self {
            groups,
            queued_total: Arc::default(),
            started: Instant::now(),
            next_probe_ms: AtomicU64::new(0),
            lag_ms: AtomicU64::new(0),
            lag_measured_ms: AtomicU64::new(0),
        });
        let weak = Arc::downgrade(&backpressure);
        let monitor = async move {
            while let Some(due) = weak.upgrade().map(|this| this.schedule_probe()) {
                tokio::time::sleep_until(due).await;
                let Some(this) = weak.upgrade() else { return };
                this.record_lag(due.elapsed());
            }
        };
        tokio::spawn(backpressure.groups.panic_guarded("backpressure monitor", monitor));
        backpressure
    }

    /// Returns why new work for a group must be rejected, or `None` if it can be accepted. `load`
    /// describes that group's queue.
    pub fn overload_reason(&self, load: &QueueLoad) -> Option<OverloadReason> {
        if Fault::QueueHeartbeats.is_on() {
            return None;
        }
        let groups = &self.groups;
        // Prefer a reason from which the fewest tenants are exempt.
        if groups.disks().compaction_behind() {
            return Some(OverloadReason::CompactionBehind);
        }
        let lag = self.runtime_lag();
        OverloadReason::detect(lag, groups.lease_age(), load, groups.failover_timeout())
    }

    /// Records and returns the time of the next lag probe.
    fn schedule_probe(&self) -> Instant {
        let idle = self.queued_total.load(Ordering::Relaxed) == 0;
        let due = Instant::now() + if idle { IDLE_POLL_INTERVAL } else { POLL_INTERVAL };
        self.next_probe_ms.store(millis(due - self.started), Ordering::Relaxed);
        due
    }

    fn now_ms(&self) -> u64 {
        millis(self.started.elapsed())
    }

    fn record_lag(&self, lag: Duration) {
        let now_ms = self.now_ms();
        let lag_ms = millis(lag);
        let is_old = now_ms > self.lag_measured_ms.load(Ordering::Relaxed) + millis(PEAK_LAG_TTL);
        if lag_ms >= self.lag_ms.load(Ordering::Relaxed) || is_old {
            self.lag_ms.store(lag_ms, Ordering::Relaxed);
            self.lag_measured_ms.store(now_ms, Ordering::Relaxed);
        }
    }

    /// The larger of the recent peak lag and the time by which the next probe is overdue.
    fn runtime_lag(&self) -> Duration {
        let overdue_ms = self.now_ms().saturating_sub(self.next_probe_ms.load(Ordering::Relaxed));
        Duration::from_millis(self.lag_ms.load(Ordering::Relaxed).max(overdue_ms))
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use boomerang_base::budget::{Budgets, Holder};
    use boomerang_core::NamespaceId;

    use super::*;

    const DELAY: OverloadReason = OverloadReason::QueueDelay(Duration::from_secs(1));
    const STALE: OverloadReason = OverloadReason::StaleLease(Duration::from_millis(300));

    #[test]
    fn lone_tenant_with_a_long_queue_is_not_exempt() {
        for tenant in [Tenant::Namespace(NamespaceId(1)), Tenant::Administrators] {
            let budget = Budgets::default().proposals;
            let _queued = budget.charge(Holder { tenant, client: 1 }, ALLOWANCE_HELD_MAX);
            for reason in [DELAY, STALE] {
                assert_eq!(Exemptions::default().find(&budget, tenant, reason), None);
            }
        }
    }

    #[test]
    fn tenant_far_below_the_largest_is_exempt() {
        let budget = Budgets::default().proposals;
        let find = |holder: Holder, why| Exemptions::default().find(&budget, holder.tenant, why);
        let [flooding, busy, quiet] = [1, 2, 3].map(|number| Holder::from(NamespaceId(number)));
        let _flood = budget.charge(flooding, 2_000 * PROPOSAL_BYTES);
        let _little = budget.charge(quiet, PROPOSAL_BYTES);
        let mut queued = budget.charge(busy, 300 * PROPOSAL_BYTES);
        assert_eq!(find(flooding, DELAY), None);
        assert_eq!(find(busy, DELAY), Some(Exemption::SmallShare));
        assert_eq!(find(busy, OverloadReason::CompactionBehind), None);
        assert_eq!(find(busy, STALE), None);
        assert_eq!(find(quiet, STALE), Some(Exemption::Allowance));
        queued.resize(1_000 * PROPOSAL_BYTES);
        assert_eq!(find(busy, DELAY), None);
    }

    #[tokio::test(start_paused = true)]
    async fn flood_uses_up_only_its_own_allowance() {
        let budget = Budgets::default().proposals;
        let exemptions = Exemptions::default();
        let has_allowance =
            |tenant| exemptions.find(&budget, tenant, DELAY) == Some(Exemption::Allowance);
        let [flooding, quiet] = [1, 2].map(|namespace| Tenant::Namespace(NamespaceId(namespace)));
        let mut flood_admitted = 0;
        for _ in 0..1_000 {
            while has_allowance(flooding) {
                exemptions.spend_allowance(flooding, PROPOSAL_BYTES);
                flood_admitted += 1;
            }
            assert!(has_allowance(quiet));
            exemptions.spend_allowance(quiet, PROPOSAL_BYTES);
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        assert!((10_000..22_000).contains(&flood_admitted), "{flood_admitted} in ten seconds");
    }

    #[tokio::test(start_paused = true)]
    async fn estimated_delay_counts_current_and_queued_rounds() {
        let millis = Duration::from_millis;
        let load = Arc::new(QueueLoad::default());
        assert_eq!(load.estimated_delay(), Duration::ZERO);
        let round = load.start_round();
        tokio::time::advance(millis(20)).await;
        assert_eq!(
            load.estimated_delay(),
            millis(20),
            "without a completed round, the estimate should be the current round's elapsed time"
        );
        drop(round);
        let queued: Vec<QueuedGuard> =
            (0..REQUESTS_PER_ENTRY_MAX).map(|_| QueueLoad::track(&load, 1, 0)).collect();
        assert_eq!(load.estimated_delay(), millis(40));
        let round = load.start_round();
        drop(queued);
        assert_eq!(
            load.estimated_delay(),
            millis(40),
            "the estimate should cover the current round and the request's own, 20 ms each"
        );
        tokio::time::advance(millis(15)).await;
        assert_eq!(load.estimated_delay(), millis(25));
        tokio::time::advance(millis(35)).await;
        drop(round);
        assert_eq!(load.estimated_delay(), millis(50));
        tokio::time::advance(ROUND_ESTIMATE_TTL).await;
        assert_eq!(
            load.estimated_delay(),
            Duration::ZERO,
            "an old round must not affect the estimate"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lag_lease_age_or_queue_delay_rejects_new_work() {
        let millis = Duration::from_millis;
        let failover = FailoverTimeout::default();
        let queued_total = Arc::default();
        let load = Arc::new(QueueLoad::with_total(&queued_total));
        let other_load = Arc::new(QueueLoad::with_total(&queued_total));
        assert_eq!(
            OverloadReason::detect(LOW_LOAD_RUNTIME_LAG_MAX, LEASE_AGE_MAX, &load, failover),
            None
        );
        assert_eq!(
            OverloadReason::detect(millis(251), LEASE_AGE_MAX, &load, failover),
            Some(OverloadReason::RuntimeLag(millis(251)))
        );
        assert_eq!(
            OverloadReason::detect(RUNTIME_LAG_MAX, millis(251), &load, failover),
            Some(OverloadReason::StaleLease(millis(251)))
        );
        let other_queued: Vec<QueuedGuard> =
            (0..SHORT_QUEUE_LEN).map(|_| QueueLoad::track(&other_load, 1, 1)).collect();
        assert_eq!(OverloadReason::detect(RUNTIME_LAG_MAX, LEASE_AGE_MAX, &load, failover), None);
        assert_eq!(
            OverloadReason::detect(millis(51), LEASE_AGE_MAX, &load, failover),
            Some(OverloadReason::RuntimeLag(millis(51)))
        );
        drop(other_queued);
        let slow_round = load.start_round();
        tokio::time::advance(millis(60)).await;
        drop(slow_round);
        let mut queued: Vec<QueuedGuard> =
            (1..SHORT_QUEUE_LEN).map(|_| QueueLoad::track(&load, 1, 1)).collect();
        let detect = |load| OverloadReason::detect(Duration::ZERO, Duration::ZERO, load, failover);
        assert_eq!(detect(&load), None, "a short queue with 60 ms rounds should accept new work");
        let large_request = QueueLoad::track(&load, 1, BYTES_PER_ENTRY_MAX);
        assert_eq!(
            detect(&load),
            Some(OverloadReason::QueueDelay(millis(120))),
            "a full entry of queued bytes should add one round to the delay"
        );
        drop(large_request);
        assert_eq!(detect(&load), None);
        let round = load.start_round();
        tokio::time::advance(millis(101)).await;
        assert_eq!(detect(&load), None, "a short queue should accept new work at any delay");
        queued.push(QueueLoad::track(&load, 1, 1));
        assert_eq!(detect(&load), Some(OverloadReason::QueueDelay(millis(101))));
        let slow_network = FailoverTimeout::new(millis(2_000));
        assert_eq!(OverloadReason::detect(Duration::ZERO, millis(500), &load, slow_network), None);
        drop(round);
    }

    #[test]
    fn rejection_has_reason_and_retry_delay() {
        let reason = OverloadReason::QueueDelay(Duration::from_millis(300));
        assert_eq!(
            reason.to_string(),
            "requests wait 300 ms in this shard's queue; nothing was stored, retry later"
        );
        assert_eq!(reason.retry_after(), Duration::from_millis(300));
        assert_eq!(
            OverloadReason::RuntimeLag(Duration::from_secs(60)).retry_after(),
            Duration::from_secs(2)
        );
    }
}

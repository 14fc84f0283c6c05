//! Names, partitions and settings of job queues.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::check::check_range;
use super::name::{check_name, name};
use super::{ClaimLimits, Invalid, NamespaceId, RateShare, Retry, SLOTS, Slot};

const DAY_MS: u64 = 24 * 3_600_000;
const TRANSIENT_KEEP_MS: u64 = 60_000;

name!(
    /// Name of a queue within its namespace. See [`check_name`].
    QueueName,
    |text| check_name("queue", text)
);

impl QueueName {
    /// Whether the queue's jobs are worthless once they are late or done, like the messages of a
    /// broadcast. Their expiry is no failure.
    pub fn is_transient(&self) -> bool {
        self.as_str().starts_with("transient.")
    }

    /// The settings with which a submission creates the queue.
    pub fn initial_settings(&self) -> QueueSettings {
        let keep_ms = if self.is_transient() { TRANSIENT_KEEP_MS } else { DAY_MS };
        QueueSettings { keep_ms, ..QueueSettings::default() }
    }
}
name!(
    /// A worker's self-assigned name within its namespace. See [`check_name`].
    WorkerId,
    |text| check_name("worker_id", text)
);
name!(
    /// Name of a workflow within its namespace. See [`check_name`].
    WorkflowName,
    |text| check_name("workflow", text)
);

/// A queue partition. All its jobs are stored in one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Partition {
    /// Namespace of the queue.
    pub namespace: NamespaceId,
    /// Hash of the queue's name.
    pub queue: [u8; 12],
    /// The slot that stores the jobs. Each partition of a queue has a different one.
    pub slot: Slot,
}

impl Partition {
    /// Returns partition `number` of a queue, starting at 0.
    pub fn new(namespace: NamespaceId, queue: &QueueName, number: u8) -> Self {
        let digest = Sha256::new()
            .chain_update(namespace.0.to_be_bytes())
            .chain_update(queue.as_str())
            .finalize();
        // Reversing the bits of `number` spaces the partitions as far apart as possible, which
        // spreads them across shards.
        let first_slot = u16::from_be_bytes([digest[12], digest[13]]) % SLOTS;
        let slot = Slot((first_slot + u16::from(number.reverse_bits()) * (SLOTS / 256)) % SLOTS);
        Self { namespace, queue: digest[..12].try_into().expect("twelve bytes"), slot }
    }
}

/// The state of a job. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// Waiting for its due time, and then for a worker.
    Waiting,
    /// Leased by a worker.
    Running,
    /// Completed by a worker.
    Succeeded,
    /// The last attempt failed.
    Failed,
    /// Cancelled by a client.
    Cancelled,
}

impl JobState {
    /// Every state, in stored order.
    pub const ALL: [Self; 5] =
        [Self::Waiting, Self::Running, Self::Succeeded, Self::Failed, Self::Cancelled];

    /// Whether the job is finished. It runs again only if a client retries it.
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Waiting | Self::Running)
    }
}

/// The resources that a job requires or a worker offers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resources {
    /// Thousandths of a core.
    pub cpu_millis: u32,
    /// Bytes of memory.
    pub memory_bytes: u64,
    /// Properties that are not used up, such as `gpu=a100`.
    pub labels: BTreeMap<String, String>,
}

impl Resources {
    /// Whether a worker with `free` resources can run a job with these requirements.
    pub fn fit_into(&self, free: &Self) -> bool {
        self.cpu_millis <= free.cpu_millis
            && self.memory_bytes <= free.memory_bytes
            && self.labels.iter().all(|(key, value)| free.labels.get(key) == Some(value))
    }
}

/// The configuration of a queue. A limit of 0 means unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSettings {
    /// Number of partitions, 1 to 64. It never changes, so jobs with the same key always map to the
    /// same partition.
    pub partitions: u8,
    /// Number of priorities, 1 to 100.
    pub priorities: u8,
    /// Default job lease duration, in milliseconds.
    pub lease_ms: u64,
    /// Default retry policy for jobs. `None` leaves it to [`crate::RetryDefaults::job`].
    pub retry: Option<Retry>,
    /// Maximum number of jobs that workers may claim per `rate_period_ms`.
    pub rate_limit: u32,
    /// Length of the rate limit period, in milliseconds.
    pub rate_period_ms: u64,
    /// Maximum number of running jobs with the same concurrency key.
    pub concurrency_per_key: u32,
    /// Maximum number of jobs in the `Waiting` state.
    pub length_max: u64,
    /// While set, no jobs are leased to workers.
    pub paused: bool,
    /// Retention period for finished jobs and their logs, in milliseconds.
    pub keep_ms: u64,
    /// Maximum total size of finished jobs. Above it, the oldest are deleted early.
    pub keep_bytes: u64,
    /// Maximum total size of the queue's job logs on one node. Above it, the oldest are deleted
    /// early.
    pub log_bytes: u64,
    /// Maximum number of running jobs. Requires one partition.
    pub concurrency: u32,
    /// Like `rate_limit`, for the jobs with the same concurrency key.
    pub rate_limit_per_key: u32,
    /// Whether new jobs with the same client and concurrency key run one at a time, in order.
    pub ordered: bool,
    /// Whether a lease may outlast the three heartbeats after which its worker counts as dead.
    pub waits_for_dead_workers: bool,
    /// Default for new jobs, in the form of [`crate::Policy::dead_letter`].
    pub dead_letter: Option<String>,
}

impl Default for QueueSettings {
    fn default() -> Self {
        Self {
            partitions: 1,
            priorities: 10,
            lease_ms: 30_000,
            retry: None,
            rate_limit: 0,
            rate_period_ms: 1_000,
            concurrency_per_key: 0,
            length_max: 0,
            paused: false,
            keep_ms: DAY_MS,
            keep_bytes: 256 << 20,
            log_bytes: 1 << 30,
            concurrency: 0,
            rate_limit_per_key: 0,
            ordered: false,
            waits_for_dead_workers: false,
            dead_letter: None,
        }
    }
}

impl QueueSettings {
    /// Minimum retention for finished jobs, so that a retried request still finds its job.
    pub const KEEP_MS_MIN: u64 = 60_000;

    /// Checks that all values are in range. The error names the invalid field.
    pub fn validate(&self) -> Result<(), Invalid> {
        check_range("partitions", u64::from(self.partitions), 1..=64)?;
        check_range("priorities", u64::from(self.priorities), 1..=100)?;
        check_range("rate_period_ms", self.rate_period_ms, 1..=DAY_MS)?;
        check_range("keep_ms", self.keep_ms, Self::KEEP_MS_MIN..=366 * DAY_MS)?;
        Self::check_lease(self.lease_ms)?;
        if self.concurrency > 0 && self.partitions > 1 {
            return Err(Invalid::new(
                "concurrency",
                format!(
                    "requires a queue with one partition, but this one has {}",
                    self.partitions
                ),
            ));
        }
        if self.ordered && self.priorities > 1 {
            return Err(Invalid::new(
                "priorities",
                "must be 1 in an ordered queue, because a priority would change the order",
            ));
        }
        self.retry.as_ref().map_or(Ok(()), Retry::validate)
    }

    /// The limits of the partition with this number.
    pub fn partition_limits(&self, number: u8) -> ClaimLimits {
        ClaimLimits {
            concurrency: self.concurrency,
            rate_limit: self.rate_limit,
            rate_period_ms: self.rate_period_ms,
            paused: self.paused,
            share: (self.partitions > 1)
                .then_some(RateShare { number, partitions: self.partitions }),
            round_ms: 0,
        }
    }

    /// The limits of each concurrency key that has no overrides.
    pub fn key_limits(&self) -> ClaimLimits {
        ClaimLimits {
            concurrency: self.concurrency_per_key,
            rate_limit: self.rate_limit_per_key,
            rate_period_ms: self.rate_period_ms,
            paused: false,
            share: None,
            round_ms: 0,
        }
    }

    /// Rejects a lease shorter than 100 ms or longer than a day.
    pub fn check_lease(lease_ms: u64) -> Result<(), Invalid> {
        check_range("lease_ms", lease_ms, 100..=DAY_MS)
    }

    /// One partition's share of a queue-wide limit, rounded up.
    pub fn share(&self, limit: u64) -> u64 {
        limit.div_ceil(self.partitions.into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Slots;

    #[test]
    fn sixteen_partitions_map_to_sixteen_shards() {
        let partitions =
            (0..16).map(|number| Partition::new(NamespaceId(3), &"mail".parse().unwrap(), number));
        let groups: BTreeSet<_> =
            partitions.map(|partition| Slots::even(16).group_of(partition.slot)).collect();
        assert_eq!(groups.len(), 16);
    }

    #[test]
    fn names_are_safe_in_a_path() {
        for invalid in ["", "..", "-x", "a/b", "a b", "a\0", "é", &"a".repeat(129)] {
            assert!(invalid.parse::<QueueName>().is_err(), "{invalid:?}");
        }
        assert!("host-1.example:77@eu".parse::<WorkerId>().is_ok());
    }
}

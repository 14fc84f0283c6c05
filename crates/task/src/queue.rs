//! Queues, in which jobs wait for workers: their names, partitions and settings.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{Invalid, NamespaceId, Retry, SLOTS, Slot};

const NAME_BYTES_MAX: usize = 128;
const DAY_MS: u64 = 24 * 3_600_000;

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $field:literal) => {
        $(#[$doc])*
        /// It has 1 to 128 letters, digits and `-_.:@`, and begins with a letter, a digit or `_`, so it is safe in a path.
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(String);

        impl $name {
            /// As it was given.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = Invalid;

            fn from_str(text: &str) -> Result<Self, Invalid> {
                check_name($field, text).map(|()| Self(text.to_owned()))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name!(
    /// Name of a queue within its namespace.
    QueueName, "queue"
);
name!(
    /// Name that a worker has given itself, within its namespace.
    WorkerId, "worker_id"
);
name!(
    /// Name of a workflow within its namespace.
    WorkflowName, "workflow"
);

pub(crate) fn check_name(field: &str, text: &str) -> Result<(), Invalid> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if text.len() <= NAME_BYTES_MAX
        && text.starts_with(is_word)
        && text.chars().all(|c| is_word(c) || "-.:@".contains(c))
    {
        return Ok(());
    }
    Err(Invalid::new(format!(
        "{field}: must be 1 to {NAME_BYTES_MAX} letters, digits and '-_.:@', and begin with a letter, a digit or '_'"
    )))
}

/// One part of a queue. All its jobs lie in one slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Partition {
    /// Namespace of the queue.
    pub namespace: NamespaceId,
    /// Hash of the queue's name.
    pub queue: [u8; 12],
    /// Differs between the partitions of one queue.
    pub slot: Slot,
}

impl Partition {
    /// Bytes in a stored key.
    pub const LEN: usize = 18;

    /// The partition with this number, counted from 0.
    pub fn new(namespace: NamespaceId, queue: &QueueName, number: u8) -> Self {
        let digest = Sha256::new().chain_update(namespace.0.to_be_bytes()).chain_update(queue.as_str()).finalize();
        // With the bits reversed, partitions lie as far apart as they can, and so in different shards.
        let first = u16::from_be_bytes([digest[12], digest[13]]) % SLOTS;
        let slot = Slot((first + u16::from(number.reverse_bits()) * (SLOTS / 256)) % SLOTS);
        Self { namespace, queue: digest[..12].try_into().expect("twelve bytes"), slot }
    }

    /// As it is stored: those of a namespace lie together, and within it those of a queue.
    pub fn to_bytes(self) -> [u8; Self::LEN] {
        let mut bytes = [0; Self::LEN];
        bytes[..4].copy_from_slice(&self.namespace.0.to_be_bytes());
        bytes[4..16].copy_from_slice(&self.queue);
        bytes[16..].copy_from_slice(&self.slot.0.to_be_bytes());
        bytes
    }

    /// Reads what [`Partition::to_bytes`] has made.
    pub fn from_bytes(bytes: [u8; Self::LEN]) -> Self {
        let [a, b, c, d, queue @ .., high, low] = bytes;
        let slot = Slot(u16::from_be_bytes([high, low]) % SLOTS);
        Self { namespace: NamespaceId(u32::from_be_bytes([a, b, c, d])), queue, slot }
    }
}

/// Where a job stands. Append only: the number is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// For its due instant, and from then on for a worker.
    Waiting,
    /// A worker has a lease on it.
    Running,
    /// A worker has completed it.
    Succeeded,
    /// Its last attempt has failed.
    Failed,
    /// Somebody has cancelled it.
    Cancelled,
}

impl JobState {
    /// In the order of their numbers.
    pub const ALL: [Self; 5] = [Self::Waiting, Self::Running, Self::Succeeded, Self::Failed, Self::Cancelled];

    /// Whether no run follows unless somebody retries the job.
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Waiting | Self::Running)
    }
}

/// What a job needs, or what a worker has.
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
    /// Whether a worker that has `free` can run a job that needs this.
    pub fn fit_into(&self, free: &Self) -> bool {
        self.cpu_millis <= free.cpu_millis
            && self.memory_bytes <= free.memory_bytes
            && self.labels.iter().all(|(key, value)| free.labels.get(key) == Some(value))
    }
}

/// How a queue treats its jobs. A limit of 0 is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSettings {
    /// 1 to 64. It never changes, so each key keeps its partition.
    pub partitions: u8,
    /// Number of priorities, 1 to 100.
    pub priorities: u8,
    /// Length of a lease for jobs that name none, in milliseconds.
    pub lease_ms: u64,
    /// Attempts and pauses for jobs that name none.
    pub retry: Retry,
    /// Limit on the claims within one period.
    pub rate_limit: u32,
    /// Length of that period, in milliseconds.
    pub rate_period_ms: u64,
    /// Limit on the running jobs with one concurrency key.
    pub concurrency_per_key: u32,
    /// Limit on the waiting jobs.
    pub length_max: u64,
    /// Whether nothing is handed out.
    pub paused: bool,
    /// Time for which ended jobs and their logs are kept, in milliseconds.
    pub keep_ms: u64,
    /// Size of all ended jobs above which the oldest are removed sooner.
    pub keep_bytes: u64,
    /// The same for the queue's logs on one node.
    pub log_bytes: u64,
}

impl Default for QueueSettings {
    fn default() -> Self {
        Self {
            partitions: 1,
            priorities: 10,
            lease_ms: 30_000,
            retry: Retry { attempts_max: 3, ..Retry::default() },
            rate_limit: 0,
            rate_period_ms: 1_000,
            concurrency_per_key: 0,
            length_max: 0,
            paused: false,
            keep_ms: DAY_MS,
            keep_bytes: 256 << 20,
            log_bytes: 1 << 30,
        }
    }
}

impl QueueSettings {
    /// An ended job is kept at least this long, so that a repeated request still finds it.
    pub const KEEP_MS_MIN: u64 = 60_000;

    /// Refuses what is out of range, by the name of the field.
    pub fn validate(&self) -> Result<(), Invalid> {
        within("partitions", self.partitions.into(), 1..=64)?;
        within("priorities", self.priorities.into(), 1..=100)?;
        within("rate_period_ms", self.rate_period_ms, 1..=DAY_MS)?;
        within("keep_ms", self.keep_ms, Self::KEEP_MS_MIN..=366 * DAY_MS)?;
        Self::check_lease(self.lease_ms)?;
        self.retry.validate()
    }

    /// Refuses a lease that is shorter than 100 ms or longer than a day.
    pub fn check_lease(lease_ms: u64) -> Result<(), Invalid> {
        within("lease_ms", lease_ms, 100..=DAY_MS)
    }

    /// One partition's share of a limit for the whole queue.
    pub fn share(&self, limit: u64) -> u64 {
        limit.div_ceil(self.partitions.into())
    }
}

fn within(field: &str, value: u64, range: RangeInclusive<u64>) -> Result<(), Invalid> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(Invalid::new(format!("{field}: must be from {} to {}", range.start(), range.end())))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::Slots;

    #[test]
    fn sixteen_partitions_lie_in_sixteen_shards() {
        let partitions = (0..16).map(|number| Partition::new(NamespaceId(3), &"mail".parse().unwrap(), number));
        let groups: BTreeSet<_> =
            partitions.clone().map(|partition| Slots::even(16).group_of(partition.slot)).collect();
        assert_eq!(groups.len(), 16);
        partitions.for_each(|partition| assert_eq!(Partition::from_bytes(partition.to_bytes()), partition));
    }

    #[test]
    fn a_name_is_safe_in_a_path() {
        for wrong in ["", "..", "-x", "a/b", "a b", "a\0", "é", &"a".repeat(129)] {
            assert!(wrong.parse::<QueueName>().is_err(), "{wrong:?}");
        }
        assert!("host-1.example:77@eu".parse::<WorkerId>().is_ok());
    }
}

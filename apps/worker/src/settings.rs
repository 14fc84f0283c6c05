//! Worker settings: identity, queues, capacity and timeouts.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use boomerang_core::{Invalid, QueueName, Resources, WorkerId};

/// A queue to poll, written as `name` or `name=weight`.
#[derive(Debug, Clone)]
pub struct Queue {
    /// The queue need not exist yet.
    pub name: QueueName,
    /// Each poll lists the queues in random order of preference. This queue comes first with a
    /// probability proportional to its weight. Default: 1.
    pub weight: NonZeroU32,
}

impl FromStr for Queue {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (name, weight) = text.split_once('=').unwrap_or((text, "1"));
        let weight = weight
            .parse()
            .map_err(|_| Invalid::new("queue", "the weight must be a positive integer"))?;
        Ok(Self { name: name.parse()?, weight })
    }
}

/// Settings of a [`crate::Worker`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// ID shown in the list of workers. Default: `<host name>:<process ID>`.
    pub worker_id: WorkerId,
    /// 1 to 32 queues. Default: the queue named `default`.
    pub queues: Vec<Queue>,
    /// Maximum number of concurrent jobs. Default: the number of cores.
    pub concurrency: u32,
    /// Total resources available to running jobs. Default: the machine's cores and memory.
    pub capacity: Resources,
    /// While the machine's CPU or memory use is above this percentage, the worker claims no job
    /// that declares CPU or memory. From 1 to 100, which turns this off. Default: 90.
    pub load_max: u8,
    /// The proc file system in which to measure that use. If it is `None` or unreadable, the worker
    /// ignores `load_max` and reports the resources that its jobs declare. Default: `/proc`.
    pub proc_dir: Option<PathBuf>,
    /// Long-poll timeout, from 10 ms to 50 s. A poll returns as soon as a job is ready. Default:
    /// 20 s.
    pub poll_interval: Duration,
    /// Time between heartbeats, from 100 ms to 10 minutes. It bounds how long a cancellation goes
    /// unnoticed. A lease lasts at most three intervals, unless the queue's `on_worker_dead` is
    /// `wait`. Shorter leases are renewed more often. Default: 10 s.
    pub heartbeat_interval: Duration,
    /// Time between asking a job to stop and killing it. It is cut short if the job's lease would
    /// expire. Default: 5 s.
    pub grace: Duration,
    /// Time for running jobs to finish at shutdown, before they are stopped and released. Default:
    /// 20 s.
    pub shutdown_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        let id_for_host = |host: &str| format!("{host}:{}", std::process::id()).parse();
        Self {
            worker_id: id_for_host(&host())
                .or_else(|_| id_for_host("worker"))
                .expect("the fallback ID is valid"),
            queues: vec!["default".parse().expect("a valid name")],
            concurrency: cores,
            capacity: Resources {
                cpu_millis: cores * 1_000,
                memory_bytes: crate::os::memory_bytes().unwrap_or(0),
                ..Default::default()
            },
            load_max: 90,
            proc_dir: Some("/proc".into()),
            poll_interval: Duration::from_secs(20),
            heartbeat_interval: Duration::from_secs(10),
            grace: Duration::from_secs(5),
            shutdown_timeout: Duration::from_secs(20),
        }
    }
}

impl Settings {
    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        let rules = [
            ((1..=32).contains(&self.queues.len()), "queues", "must be 1 to 32"),
            (self.concurrency > 0, "concurrency", "must be at least 1"),
            ((1..=100).contains(&self.load_max), "load max", "must be from 1 to 100"),
            (
                (10..=50_000).contains(&self.poll_interval.as_millis()),
                "poll interval",
                "must be from 10ms to 50s",
            ),
            (
                (100..=600_000).contains(&self.heartbeat_interval.as_millis()),
                "heartbeat interval",
                "must be from 100ms to 10m",
            ),
        ];
        rules.into_iter().try_for_each(|(is_valid, field, reason)| {
            if is_valid { Ok(()) } else { Err(Invalid::new(field, reason)) }
        })
    }

    /// Returns the queues in weighted random order, for one poll. `random` returns random numbers
    /// between 0 and 1.
    pub(crate) fn shuffled_queues(&self, mut random: impl FnMut() -> f64) -> Vec<String> {
        // Draw an exponentially distributed number for each queue, and sort by it. A queue's chance
        // of drawing the smallest number is proportional to its weight.
        let mut draws: Vec<_> = self
            .queues
            .iter()
            .map(|queue| (-random().ln() / f64::from(queue.weight.get()), &queue.name))
            .collect();
        draws.sort_by(|a, b| a.0.total_cmp(&b.0));
        draws.into_iter().map(|(_, name)| name.to_string()).collect()
    }
}

pub(crate) fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_order_follows_weights() {
        let queues = vec!["low".parse().unwrap(), "high=3".parse().unwrap()];
        let settings = Settings { queues, ..Default::default() };
        let high_is_first = |point: &u32| {
            let mut grid = [point / 100, point % 100].into_iter();
            settings.shuffled_queues(|| (f64::from(grid.next().unwrap()) + 0.5) / 100.0)
                == ["high", "low"]
        };
        let high_first_count = (0..10_000).filter(high_is_first).count();
        assert!(
            (7_400..7_600).contains(&high_first_count),
            "'high' should be first in about 7,500 of 10,000 polls, got {high_first_count}"
        );
    }
}

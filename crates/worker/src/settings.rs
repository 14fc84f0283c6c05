//! What a worker is called, what it takes on, and how patient it is.

use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use boomerang_task::{Invalid, QueueName, Resources, WorkerId};

/// A queue to take jobs from, written `name` or `name=weight`.
#[derive(Debug, Clone)]
pub struct Queue {
    /// The queue need not exist yet.
    pub name: QueueName,
    /// Its share of the polls in which it is asked first.
    pub weight: NonZeroU32,
}

impl FromStr for Queue {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (name, weight) = text.split_once('=').unwrap_or((text, "1"));
        let weight = weight.parse().map_err(|_| Invalid::new("queue: a weight is a whole number from 1"))?;
        Ok(Self { name: name.parse()?, weight })
    }
}

/// Settings of a [`crate::Worker`].
#[derive(Debug, Clone)]
pub struct Settings {
    /// Name in the list of workers; by default that of the host and the number of the process.
    pub worker_id: WorkerId,
    /// 1 to 32 queues; by default `default`.
    pub queues: Vec<Queue>,
    /// Most jobs at a time; by default one for each core.
    pub concurrency: u32,
    /// What the running jobs may need together; by default the cores and the memory of the machine.
    pub capacity: Resources,
    /// Longest wait of one poll, 10 ms to 50 s. A job that comes due ends the wait at once.
    pub poll_interval: Duration,
    /// Time between beats, 100 ms to ten minutes, and so the longest until a cancellation is heard of. A short lease is
    /// extended more often.
    pub heartbeat_interval: Duration,
    /// Time between asking a job to stop and killing it, as far as its lease allows.
    pub grace: Duration,
    /// Time that running jobs have to end when the worker stops; then they are stopped and handed back.
    pub shutdown_timeout: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        let named = |host: &str| format!("{host}:{}", std::process::id()).parse();
        Self {
            worker_id: named(&host()).or_else(|_| named("worker")).expect("the second is a valid name"),
            queues: vec!["default".parse().expect("a valid name")],
            concurrency: cores,
            capacity: Resources {
                cpu_millis: cores * 1_000,
                memory_bytes: memory().unwrap_or(0),
                ..Default::default()
            },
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
            ((1..=32).contains(&self.queues.len()), "queues: must be 1 to 32"),
            (self.concurrency > 0, "concurrency: must be at least 1"),
            ((10..=50_000).contains(&self.poll_interval.as_millis()), "poll interval: must be from 10ms to 50s"),
            (
                (100..=600_000).contains(&self.heartbeat_interval.as_millis()),
                "heartbeat interval: must be from 100ms to 10m",
            ),
        ];
        rules.into_iter().try_for_each(|(holds, text)| if holds { Ok(()) } else { Err(Invalid::new(text)) })
    }

    /// The queues in the order of one poll. `chance` gives random numbers between 0 and 1.
    pub(crate) fn shuffled_queues(&self, mut chance: impl FnMut() -> f64) -> Vec<String> {
        // A race of exponential waits, which each wins in proportion to its rate.
        let mut drawn: Vec<_> =
            self.queues.iter().map(|queue| (-chance().ln() / f64::from(queue.weight.get()), &queue.name)).collect();
        drawn.sort_by(|a, b| a.0.total_cmp(&b.0));
        drawn.into_iter().map(|(_, name)| name.to_string()).collect()
    }
}

pub(crate) fn host() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
}

fn memory() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    Some(text.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_comes_first_as_often_as_its_weight_says() {
        let queues = vec!["low".parse().unwrap(), "high=3".parse().unwrap()];
        let settings = Settings { queues, ..Default::default() };
        let high_is_first = |point: &u32| {
            let mut grid = [point / 100, point % 100].into_iter();
            settings.shuffled_queues(|| (f64::from(grid.next().unwrap()) + 0.5) / 100.0) == ["high", "low"]
        };
        let first = (0..10_000).filter(high_is_first).count();
        assert!((7_400..7_600).contains(&first), "first in {first} of 10,000 polls, not in three of four");
    }
}

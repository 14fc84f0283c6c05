//! Settings for timer precision, dispatch concurrency and retention.

use std::path::Path;

use boomerang_base::flags::{InvalidFlag, defaults, invalid_flag, millis, range};
use boomerang_base::threads;
use boomerang_schema::keys::HISTORY_BUCKET_MS;
use boomerang_schema::rows::HISTORY_ENTRY_BYTES;
use boomerang_store::space;
use boomerang_wheel::{LEVELS_MAX, TICK_MS_MAX, WheelConfig};

use crate::dead_letters::DeadLetterRetention;

/// By default, one namespace's history may use about a tenth of the disk.
const HISTORY_DISK_DIVISOR: u64 = 10;
/// Default burst rate per CPU core, in tasks per second. Well below what one core can deliver and
/// settle, so that the core is usually idle when another client's task becomes due.
const BURST_RATE_PER_CORE: u64 = 2_000;

#[derive(Debug, Clone, Copy, clap::Args)]
#[command(next_help_heading = "Dispatch")]
pub struct DispatchSettings {
    /// Tick of the timing wheel, in milliseconds
    #[arg(long, value_name = "MS", env = "BOOMERANG_TICK_MS")]
    #[arg(default_value_t = WheelConfig::default().tick_ms, value_parser = range(1, TICK_MS_MAX))]
    pub tick_ms: u64,
    /// Levels of the timing wheel, 64 slots each
    #[arg(long, value_name = "N", env = "BOOMERANG_WHEEL_LEVELS")]
    #[arg(default_value_t = WheelConfig::default().levels, value_parser = range(1, LEVELS_MAX))]
    pub wheel_levels: u32,
    /// Run the timer thread under SCHED_FIFO with this priority, 1 to 99. Needs CAP_SYS_NICE or a
    /// sufficient 'ulimit -r'
    #[arg(long, value_name = "N", env = "BOOMERANG_TIMER_THREAD_PRIORITY")]
    #[arg(value_parser = range::<u8>(1, 99))]
    pub timer_thread_priority: Option<u8>,
    /// Tasks due within this time are kept in memory
    #[arg(long = "timer-window", value_name = "DURATION", env = "BOOMERANG_TIMER_WINDOW")]
    #[arg(default_value = "30m", value_parser = millis("1s", "30d"))]
    pub window_ms: u64,
    /// `--timers-max`.
    #[arg(skip = 4_000_000_usize)]
    pub timers_max: usize,
    /// Size of the row caches of all led shards. The default holds about 60,000 tasks with 100-byte
    /// payloads.
    #[arg(skip = 16_usize << 20)]
    pub row_cache_bytes: usize,
    /// Maximum number of callbacks in flight; reduced if 'ulimit -n' is low
    #[arg(long, value_name = "N", env = "BOOMERANG_IN_FLIGHT_MAX")]
    #[arg(default_value_t = 16_384, value_parser = range::<usize>(1, 1 << 20))]
    pub in_flight_max: usize,
    /// After a leader transfer, how long the new leader waits for the outcome of an in-flight
    /// attempt before redelivering it. Matches how long a stopping node waits for its callbacks.
    #[arg(skip = 10_000_u64)]
    pub outcome_wait_ms: u64,
    /// Rate limit for a burst (many tasks of one client due at once), in tasks per second. Applies
    /// only while other clients have tasks due. A higher rate ends the burst sooner but delays the
    /// others. The default scales with the number of cores
    #[arg(long, value_name = "N", env = "BOOMERANG_BURST_RATE")]
    #[arg(default_value_t = default_burst_rate(), value_parser = range::<u64>(1_000, 1_000_000_000))]
    pub burst_rate: u64,
    /// How long to keep finished tasks and the outcome of each occurrence; 0s keeps none
    #[arg(
        long = "history-retention",
        value_name = "DURATION",
        env = "BOOMERANG_HISTORY_RETENTION"
    )]
    #[arg(default_value = "1d", value_parser = millis("0s", "31d"))]
    pub history_ms: u64,
    /// Maximum number of history entries, of about 100 bytes each, per namespace and hour. Tasks
    /// that finish beyond it are not retained, unless their client has used little. The
    /// history_limit_usage_ratio metric and the audit log warn near the limit [default: as many as
    /// fit in 10% of the disk]
    #[arg(long, value_name = "N", env = "BOOMERANG_HISTORY_PER_NAMESPACE_MAX")]
    #[arg(value_parser = range::<u64>(1, 1 << 40))]
    pub history_per_namespace_max: Option<u64>,
    #[command(flatten)]
    pub dead_letters: DeadLetterRetention,
}

impl DispatchSettings {
    pub(crate) fn wheel(&self) -> WheelConfig {
        WheelConfig { tick_ms: self.tick_ms, levels: self.wheel_levels }
    }

    /// Derives the limits that depend on the size of the disk that holds `dir`.
    pub fn sized_for_disk(mut self, dir: &Path) -> Self {
        // Some file systems report a size of zero.
        let total = space::total_bytes(dir).ok().filter(|bytes| *bytes > 0);
        self.dead_letters.disk_bytes = total.unwrap_or(u64::MAX);
        let hours = self.history_ms.div_ceil(HISTORY_BUCKET_MS).max(1);
        let entries =
            |total: u64| (total / HISTORY_DISK_DIVISOR / HISTORY_ENTRY_BYTES / hours).max(1);
        self.history_per_namespace_max = self.history_per_namespace_max.or(total.map(entries));
        self
    }
}

impl Default for DispatchSettings {
    /// The burst rate is that of one core, so that tests behave the same on every machine.
    fn default() -> Self {
        Self { burst_rate: BURST_RATE_PER_CORE, ..defaults() }
    }
}

fn default_burst_rate() -> u64 {
    std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64) * BURST_RATE_PER_CORE
}

/// Checks that the priority is permitted, by trying it on a short-lived thread. Trying is the only
/// reliable check, because resource limits, capabilities and cgroups can each deny the priority.
pub fn allowed_priority(priority: u8) -> Result<u8, InvalidFlag> {
    let result = std::thread::spawn(move || threads::run_in_real_time(priority))
        .join()
        .expect("priority probe panicked");
    result.map(|()| priority).map_err(|error| {
        let requirement =
            format!("CAP_SYS_NICE or 'ulimit -r {priority}' (systemd: LimitRTPRIO={priority})");
        invalid_flag(
            "--timer-thread-priority",
            format!("cannot enable SCHED_FIFO: {error}; it requires {requirement}"),
        )
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::{Resource, Rlimit, setrlimit};
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    #[test]
    fn priority_without_permission_is_rejected() {
        let check_thread = std::thread::spawn(|| {
            setrlimit(Resource::Rtprio, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
            let mut caps = capabilities(None).unwrap();
            caps.effective.remove(CapabilitySet::SYS_NICE);
            set_capabilities(None, caps).unwrap();
            allowed_priority(7)
        });
        let error = check_thread.join().unwrap().unwrap_err().to_string();
        assert!(
            error.contains("--timer-thread-priority") && error.contains("ulimit -r 7"),
            "{error}"
        );
    }
}

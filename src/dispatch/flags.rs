//! Flags for timer precision, dispatch concurrency and retention.

use boomerang_base::flags::{DurationMs, InvalidFlag, duration, invalid_flag, range};
use boomerang_base::threads;

use crate::{BURST_RATE_PER_CORE, DispatchSettings};

#[derive(Debug, Clone, clap::Parser)]
#[command(next_help_heading = "Dispatch")]
pub struct DispatchFlags {
    /// Tick of the timing wheel, in milliseconds
    #[arg(long, value_name = "MS", env = "BOOMERANG_TICK_MS")]
    #[arg(default_value_t = DispatchSettings::default().wheel.tick_ms)]
    pub tick_ms: u64,
    /// Levels of the timing wheel, 64 slots each
    #[arg(long, value_name = "N", env = "BOOMERANG_WHEEL_LEVELS")]
    #[arg(default_value_t = DispatchSettings::default().wheel.levels)]
    pub wheel_levels: u32,
    /// Run the timer thread under SCHED_FIFO with this priority, 1 to 99. Needs CAP_SYS_NICE or a
    /// sufficient 'ulimit -r'
    #[arg(long, value_name = "N", env = "BOOMERANG_TIMER_THREAD_PRIORITY", value_parser = range::<u8>(1, 99))]
    pub timer_thread_priority: Option<u8>,
    /// Tasks due within this time are kept in memory
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_TIMER_WINDOW")]
    #[arg(default_value_t = DurationMs(DispatchSettings::default().window_ms), value_parser = duration("1s", "30d"))]
    pub timer_window: DurationMs,
    /// Maximum number of timers in memory; --timer-window is shortened to fit
    #[arg(long, value_name = "N", env = "BOOMERANG_TIMERS_MAX")]
    #[arg(default_value_t = DispatchSettings::default().timers_max, value_parser = range::<usize>(1_000, 1 << 31))]
    pub timers_max: usize,
    /// Maximum number of callbacks in flight; reduced if 'ulimit -n' is low
    #[arg(long, value_name = "N", env = "BOOMERANG_IN_FLIGHT_MAX")]
    #[arg(default_value_t = DispatchSettings::default().in_flight_max, value_parser = range::<usize>(1, 1 << 20))]
    pub in_flight_max: usize,
    /// Rate limit for a burst (many tasks of one client due at once), in tasks per second. Applies
    /// only while other clients have tasks due. A higher rate ends the burst sooner but delays the
    /// others. The default scales with the number of cores
    #[arg(long, value_name = "N", env = "BOOMERANG_BURST_RATE")]
    #[arg(default_value_t = default_burst_rate(), value_parser = range::<u64>(1_000, 1_000_000_000))]
    pub burst_rate: u64,
    /// How long to keep finished tasks and the outcome of each occurrence; 0s keeps none
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_HISTORY_RETENTION")]
    #[arg(default_value_t = DurationMs(DispatchSettings::default().history_ms), value_parser = duration("0s", "31d"))]
    pub history_retention: DurationMs,
    /// Maximum number of history entries, of about 100 bytes each, per client and hour. Tasks that
    /// finish beyond it are not retained. The history_limit_usage_ratio metric and the audit log
    /// warn near the limit [default: as many as fit in 10% of the disk]
    #[arg(long, value_name = "N", env = "BOOMERANG_HISTORY_PER_CLIENT_MAX", value_parser = range::<u64>(1, 1 << 40))]
    pub history_per_client_max: Option<u64>,
    /// How long to keep dead letters; forever if unset. Must match on all nodes. The audit log and
    /// the dead_letters_retention_usage_ratio metric warn before expiry, and
    /// dead_letters_expired_total counts the removals
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_DEAD_LETTERS_RETENTION", value_parser = duration("1s", "36500d"))]
    pub dead_letters_retention: Option<DurationMs>,
    /// Maximum number of dead letters per client and shard. Beyond it the oldest are removed, with
    /// an audit log entry. The dead_letters_limit_usage_ratio metric warns near the limit
    #[arg(long, value_name = "N", env = "BOOMERANG_DEAD_LETTERS_PER_CLIENT_MAX")]
    #[arg(default_value_t = DispatchSettings::default().dead_letters.per_client_max, value_parser = range::<u64>(1, 1 << 40))]
    pub dead_letters_per_client_max: u64,
    /// Percentage of the disk that one client's dead letter payloads may use. The space is divided
    /// among the shards. Beyond a shard's share, the client's oldest dead letters are removed
    #[arg(long, value_name = "PERCENT", env = "BOOMERANG_DEAD_LETTERS_DISK_PERCENT")]
    #[arg(default_value_t = DispatchSettings::default().dead_letters.disk_percent, value_parser = range::<u64>(1, 100))]
    pub dead_letters_disk_percent: u64,
}

impl DispatchFlags {
    pub fn check(self) -> Result<DispatchSettings, InvalidFlag> {
        let mut settings = DispatchSettings::default();
        settings.wheel.tick_ms = self.tick_ms;
        settings.wheel.levels = self.wheel_levels;
        settings
            .wheel
            .validate()
            .map_err(|error| invalid_flag("--tick-ms, --wheel-levels", error.to_string()))?;
        settings.timer_thread_priority =
            self.timer_thread_priority.map(allowed_priority).transpose()?;
        settings.window_ms = self.timer_window.0;
        settings.timers_max = self.timers_max;
        settings.in_flight_max = self.in_flight_max;
        settings.burst_rate = self.burst_rate;
        settings.history_ms = self.history_retention.0;
        settings.history_per_client_max =
            self.history_per_client_max.unwrap_or(settings.history_per_client_max);
        settings.dead_letters.age_ms =
            self.dead_letters_retention.map_or(settings.dead_letters.age_ms, |age| age.0);
        settings.dead_letters.per_client_max = self.dead_letters_per_client_max;
        settings.dead_letters.disk_percent = self.dead_letters_disk_percent;
        Ok(settings)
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
    use clap::Parser;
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
            DispatchFlags::parse_from(["test", "--timer-thread-priority=7"]).check()
        });
        let error = check_thread.join().unwrap().unwrap_err().to_string();
        assert!(
            error.contains("--timer-thread-priority") && error.contains("ulimit -r 7"),
            "{error}"
        );
    }
}

//! The flags of this room: how precise, how far ahead, how much at a time.

use boomerang_base::flags::{WrongFlag, duration_ms, within, wrong};
use boomerang_base::threads;

use crate::{BURST_RATE_PER_CORE, DispatchSettings};

/// Whoever wants to look back further wants it somewhere else.
const HISTORY_MS_MAX: u64 = 31 * 24 * 3_600_000;

/// More than any disk has room for.
const HISTORY_EACH_MAX: u64 = 1 << 40;

const DEAD_LETTERS_MS_MAX: u64 = 36_500 * 24 * 3_600_000;
/// More than any disk has room for.
const DEAD_LETTERS_EACH_MAX: u64 = 1 << 40;

#[derive(Debug, Clone, Default, clap::Args)]
#[command(next_help_heading = "Firing")]
pub struct DispatchFlags {
    /// Tick of the timing wheel, in milliseconds [default: 1]
    #[arg(long, value_name = "MS", env = "BOOMERANG_TICK_MS")]
    pub tick_ms: Option<u64>,
    /// Levels of the timing wheel, 64 slots each [default: 4]
    #[arg(long, value_name = "N", env = "BOOMERANG_WHEEL_LEVELS")]
    pub wheel_levels: Option<u32>,
    /// Run the thread that drives the wheels under SCHED_FIFO with this priority, 1 to 99. Needs CAP_SYS_NICE, or a 'ulimit -r' that
    /// high [default: an ordinary thread]
    #[arg(long, value_name = "N", env = "BOOMERANG_DRIVER_PRIORITY")]
    pub driver_priority: Option<u8>,
    /// Tasks due within this span are kept in memory [default: 30m]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_WINDOW")]
    pub window: Option<String>,
    /// Timers in memory at most; the window is shorter when they are reached [default: 4000000]
    #[arg(long, value_name = "N", env = "BOOMERANG_TIMERS_MAX")]
    pub timers_max: Option<usize>,
    /// Callbacks under way at most; fewer where 'ulimit -n' is low [default: 16384]
    #[arg(long, value_name = "N", env = "BOOMERANG_IN_FLIGHT_MAX")]
    pub in_flight_max: Option<usize>,
    /// Tasks a second at which thousands that one client has due at once go out while other clients have tasks coming due. More
    /// ends the burst sooner, and makes the others later. Alone, a burst goes at full speed [default: 2000 for each core]
    #[arg(long, value_name = "N", env = "BOOMERANG_BURST_RATE")]
    pub burst_rate: Option<u64>,
    /// How long it is kept what became of each occurrence, for `boomtool task get`; 0s keeps nothing [default: 24h]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_HISTORY")]
    pub history: Option<String>,
    /// Of how many tasks of one client that end within an hour it is kept what became of them. The metric history_fullest
    /// and the audit log say when a client comes near to it, and when it had more [default: what a tenth of the disk holds]
    #[arg(long, value_name = "N", env = "BOOMERANG_HISTORY_EACH")]
    pub history_each: Option<u64>,
    /// How long dead letters are kept; the same on all nodes. Then they are removed, and counted in the metric
    /// dead_letters_expired; the metric dead_letters_oldest and the audit log say when that is near [default: for ever]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_DEAD_LETTERS")]
    pub dead_letters: Option<String>,
    /// How many dead letters of one client a shard keeps. Of more, the oldest go, which the audit log tells; the metric
    /// dead_letters_fullest says when a client comes near to it [default: 100000]
    #[arg(long, value_name = "N", env = "BOOMERANG_DEAD_LETTERS_EACH")]
    pub dead_letters_each: Option<u64>,
    /// The part of the disk, in percent, that payloads of one client's dead letters may take when they are spread over all
    /// shards. Of more, the oldest go [default: 10]
    #[arg(long, value_name = "PERCENT", env = "BOOMERANG_DEAD_LETTERS_SHARE")]
    pub dead_letters_share: Option<u64>,
}

impl DispatchFlags {
    pub fn check(self) -> Result<DispatchSettings, WrongFlag> {
        let mut settings = DispatchSettings::default();
        settings.wheel.tick_ms = self.tick_ms.unwrap_or(settings.wheel.tick_ms);
        settings.wheel.levels = self.wheel_levels.unwrap_or(settings.wheel.levels);
        settings.wheel.validate().map_err(|error| wrong("--tick-ms, --wheel-levels", error.to_string()))?;
        settings.driver_priority = self.driver_priority.map(allowed_priority).transpose()?;
        if let Some(window_ms) = duration_ms("--window", self.window.as_deref())? {
            settings.window_ms = within("--window", window_ms, 1_000, 30 * 24 * 3_600_000)?;
        }
        let timers_max = self.timers_max.unwrap_or(settings.timers_max);
        settings.timers_max = within("--timers-max", timers_max, 1_000, 1 << 31)?;
        let in_flight = self.in_flight_max.unwrap_or(settings.in_flight_max);
        settings.in_flight_max = within("--in-flight-max", in_flight, 1, 1 << 20)?;
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
        let burst_rate = self.burst_rate.unwrap_or(cores * BURST_RATE_PER_CORE);
        settings.burst_rate = within("--burst-rate", burst_rate, 1_000, 1_000_000_000)?;
        if let Some(history_ms) = duration_ms("--history", self.history.as_deref())? {
            settings.history_ms = within("--history", history_ms, 0, HISTORY_MS_MAX)?;
        }
        if let Some(each) = self.history_each {
            settings.history_each = within("--history-each", each, 1, HISTORY_EACH_MAX)?;
        }
        if let Some(kept_ms) = duration_ms("--dead-letters", self.dead_letters.as_deref())? {
            settings.letters.age_ms = within("--dead-letters", kept_ms, 1_000, DEAD_LETTERS_MS_MAX)?;
        }
        let letters = &mut settings.letters;
        letters.each =
            within("--dead-letters-each", self.dead_letters_each.unwrap_or(letters.each), 1, DEAD_LETTERS_EACH_MAX)?;
        letters.share_percent =
            within("--dead-letters-share", self.dead_letters_share.unwrap_or(letters.share_percent), 1, 100)?;
        Ok(settings)
    }
}

/// Tries the priority on a thread that ends at once: limits, capabilities and control groups all have a say.
fn allowed_priority(priority: u8) -> Result<u8, WrongFlag> {
    within("--driver-priority", priority, 1, 99)?;
    let tried = std::thread::spawn(move || threads::run_in_real_time(priority)).join().expect("it does not panic");
    tried.map(|()| priority).map_err(|error| {
        let needs = format!("CAP_SYS_NICE or 'ulimit -r {priority}' (systemd: LimitRTPRIO={priority})");
        wrong("--driver-priority", format!("the system refuses SCHED_FIFO: {error}; it needs {needs}"))
    })
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::{Resource, Rlimit, setrlimit};
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    use super::*;

    #[test]
    fn a_priority_without_the_right_to_it_is_refused() {
        let checking = std::thread::spawn(|| {
            setrlimit(Resource::Rtprio, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
            let mut rights = capabilities(None).unwrap();
            rights.effective.remove(CapabilitySet::SYS_NICE);
            set_capabilities(None, rights).unwrap();
            DispatchFlags { driver_priority: Some(7), ..DispatchFlags::default() }.check()
        });
        let refusal = checking.join().unwrap().unwrap_err().to_string();
        assert!(refusal.contains("--driver-priority") && refusal.contains("ulimit -r 7"), "{refusal}");
    }
}

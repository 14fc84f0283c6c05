//! Sets up `boomerang dev --virtual-clock`, and keeps its data apart from real-time data.
//!
//! Timestamps from a virtual clock can lie years in the future, and a shard's time never goes
//! back. The clock's file therefore also marks the data directory, which no other node may open.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::clock::{Clock, SystemClock};
use boomerang_base::flags::{InvalidFlag, invalid_flag};
use boomerang_base::virtual_clock::{VIRTUAL_MS_MAX, VirtualClock};
use boomerang_core::InstantMs;
use boomerang_core::time_format::{format_instant, parse_instant};
use boomerang_store::data_dir::database_path;

use crate::last_run;
use crate::settings::{Settings, VirtualClockSettings};

const CLOCK_FILE: &str = "virtual-clock";
/// The earliest start time, 2000-01-01.
const START_MS_MIN: InstantMs = 946_684_800_000;
/// The highest `--burst-rate`, which disables the throttle in practice.
const BURST_RATE: u64 = 1_000_000_000;
/// The highest `--timers-max`.
const TIMERS_MAX: usize = 1 << 31;
const COOL_DOWN: Duration = Duration::from_millis(1);

pub(crate) fn parse_start(text: &str) -> Result<InstantMs, String> {
    let start_ms = parse_instant(text)?;
    if !(START_MS_MIN..VIRTUAL_MS_MAX).contains(&start_ms) {
        return Err("must be in the years 2000 to 2999".to_owned());
    }
    Ok(start_ms)
}

/// Enables the virtual clock, and overrides the settings that do not work with it.
pub(crate) fn enable(
    settings: &mut Settings,
    start_ms: Option<InstantMs>,
) -> Result<(), InvalidFlag> {
    if settings.backups.is_some() {
        let reason = "cannot be used with --virtual-clock, because such data must not be restored";
        return Err(invalid_flag("--backup-to", reason));
    }
    settings.virtual_clock = Some(VirtualClockSettings { start_ms });
    // An advance stops the clock at a due time. A later tick, a throttled burst or a task that
    // needs the memory of later timers would then wait forever.
    settings.dispatch.tick_ms = 1;
    settings.dispatch.burst_rate = BURST_RATE;
    settings.dispatch.timers_max = TIMERS_MAX;
    // Circuit breakers cool down in real time, which would delay every retry to a receiver that is
    // down.
    settings.callback.cool_down_min = COOL_DOWN;
    settings.callback.cool_down_max = COOL_DOWN;
    Ok(())
}

/// Rejects a data directory that was used with the other kind of clock.
pub(crate) fn check_data_dir(settings: &Settings) -> Result<(), InvalidFlag> {
    let dir = &settings.data_dir;
    let is_virtual = dir.join(CLOCK_FILE).exists();
    let problem = match settings.virtual_clock {
        None if is_virtual => {
            "was used with a virtual clock, so only 'boomerang dev --virtual-clock' can open it"
        }
        Some(_) if !is_virtual && database_path(dir).exists() => {
            "has data from a node on real time, so it cannot be used with --virtual-clock"
        }
        _ => return Ok(()),
    };
    let reason = format!("{} {problem}; choose another directory", dir.display());
    Err(invalid_flag("--data-dir", reason))
}

/// Returns the node's clock. Call it after locking the data directory and before creating the
/// store.
pub(crate) fn open_clock(
    settings: &Settings,
    system_clock: Arc<SystemClock>,
) -> Result<Arc<dyn Clock>, InvalidFlag> {
    check_data_dir(settings)?;
    let Some(VirtualClockSettings { start_ms }) = settings.virtual_clock else {
        return Ok(last_run::checked_clock(settings, system_clock));
    };
    let path = settings.data_dir.join(CLOCK_FILE);
    if start_ms.is_some() && path.exists() {
        tracing::warn!("the data directory has a virtual clock; ignoring the start time");
    }
    let clock = VirtualClock::open(system_clock, &path, start_ms).map_err(|error| {
        invalid_flag("--virtual-clock", format!("cannot open {}: {error}", path.display()))
    })?;
    tracing::info!(now = %format_instant(clock.now_ms()), "using a virtual clock");
    Ok(Arc::new(clock))
}

//! Records when the node last ran, and *holds* its clock if it starts implausibly long after that:
//! it distrusts the system clock, and pauses delivery.
//!
//! A node with peers compares its clock with theirs. A node without peers has only its last run to
//! compare with. The shards' timestamps cannot tell when that was, because an idle node writes
//! none.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::clock::{Clock, SystemClock};
use boomerang_base::held_clock::{HELD_CLOCK_ADVICE, HeldClock};
use boomerang_cluster::clock_guard::has_only_local_groups;
use boomerang_cluster::files;
use boomerang_core::InstantMs;
use boomerang_core::time_format::format_instant;
use boomerang_raft::Groups;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_store::Store;
use serde::{Deserialize, Serialize};

use crate::settings::Settings;

const FILE: &str = "last-run.json";
/// Longer than a two-week holiday, and shorter than the common delay of 30 days.
const DOWNTIME_MS_MAX: u64 = 21 * 86_400_000;
/// The recorded time is rounded down to this, which limits how often the file is written.
const PRECISION_MS: u64 = 60_000;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Applies while the clock is held, so that a restart right after the release does not hold it
/// again.
const HELD_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Startup logs an error if the latest stored timestamp is more than this far ahead of the clock.
const TIMESTAMP_AHEAD_MS_MAX: u64 = 10_000;
/// Startup logs a warning if the latest stored timestamp is more than this far behind the clock. A
/// running cluster writes more often than daily.
const TIMESTAMP_BEHIND_MS_MAX: u64 = 24 * 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct LastRun {
    /// By the node's own clock, which does not follow a jump of the wall clock.
    at_ms: InstantMs,
    has_peers: bool,
}

impl LastRun {
    fn contradicts(self, now_ms: InstantMs) -> bool {
        !self.has_peers && now_ms.saturating_sub(self.at_ms) > DOWNTIME_MS_MAX
    }
}

/// The time of the last run, if a node with these settings must not trust a clock that shows
/// `now_ms`.
pub(crate) fn implausibly_old(settings: &Settings, now_ms: InstantMs) -> Option<InstantMs> {
    if settings.dev_mode || settings.accept_clock_jump {
        return None;
    }
    let last_run = files::read::<LastRun>(&settings.data_dir.join(FILE))
        .inspect_err(|error| tracing::warn!(%error, "cannot compare the clock with the last run"))
        .ok()??;
    last_run.contradicts(now_ms).then_some(last_run.at_ms)
}

/// Returns the system clock, or a [`HeldClock`] if its time is implausible.
pub(crate) fn checked_clock(settings: &Settings, system: Arc<SystemClock>) -> Arc<dyn Clock> {
    let now_ms = system.now_ms();
    let Some(last_run_ms) = implausibly_old(settings, now_ms) else { return system };
    tracing::error!(
        clock = %format_instant(now_ms),
        last_run = %format_instant(last_run_ms),
        advice = HELD_CLOCK_ADVICE,
        "the system clock is far ahead of the last run; pausing delivery and rejecting new work"
    );
    Arc::new(HeldClock::new(system, last_run_ms))
}

/// Logs if the clock is far from the latest stored timestamp. Such a gap means that the clock or
/// the timestamp is wrong, or that the node was down for a long time.
pub(crate) fn check_clock_against_store(
    store: &Store,
    groups: &Groups,
    now_ms: InstantMs,
) -> Result<(), StoreError> {
    let last_ms = latest_write_ms(store, groups)?;
    if last_ms > now_ms + TIMESTAMP_AHEAD_MS_MAX {
        let ahead_ms = last_ms - now_ms;
        tracing::error!(
            ahead_ms,
            "the latest stored timestamp is ahead of this machine's clock; tasks created with \
             a delay will fire late by that much until you run 'boomtool cluster repair-clock'"
        );
    } else if last_ms > 0 && now_ms > last_ms + TIMESTAMP_BEHIND_MS_MAX {
        let hours = (now_ms - last_ms) / 3_600_000;
        tracing::warn!(
            hours,
            "the last write is old by this machine's clock; overdue tasks will fire now"
        );
    }
    Ok(())
}

/// The latest time that any of this node's shards has stored.
fn latest_write_ms(store: &Store, groups: &Groups) -> Result<InstantMs, StoreError> {
    let mut latest_ms = 0;
    for group in groups.all() {
        let meta = Key::shard_meta(group.id).read(store)?;
        latest_ms = latest_ms.max(meta.map_or(0, |meta| meta.now_ms));
    }
    Ok(latest_ms)
}

/// Keeps the record current. Runs until dropped.
pub(crate) async fn record(data_dir: PathBuf, clock: Arc<dyn Clock>, store: Store, groups: Groups) {
    let mut previous = None;
    loop {
        let interval = if clock.as_held().is_some() { HELD_POLL_INTERVAL } else { POLL_INTERVAL };
        let last_run = LastRun {
            at_ms: clock.now_ms() / PRECISION_MS * PRECISION_MS,
            has_peers: !has_only_local_groups(&groups),
        };
        if previous.replace(last_run) != Some(last_run) {
            let path = data_dir.join(FILE);
            let store = store.clone();
            let groups = groups.clone();
            let written = blocking::spawn(move || {
                // A run with a clock in the past must not make the right time look implausible.
                let at_ms = last_run.at_ms.max(latest_write_ms(&store, &groups).unwrap_or(0));
                files::write(&path, &LastRun { at_ms, ..last_run })
            });
            let written = written.await;
            if let Err(error) = written.expect("writing a file does not panic") {
                tracing::warn!(%error, "cannot record the time of this run");
            }
        }
        tokio::time::sleep(interval).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_gap_without_peers_is_implausible() {
        const DAY_MS: u64 = 86_400_000;
        for (day, has_peers, expected) in [
            (0, false, false),
            (116, false, false),
            (129, false, true),
            (465, false, true),
            (465, true, false),
        ] {
            let last_run = LastRun { at_ms: 100 * DAY_MS, has_peers };
            assert_eq!(last_run.contradicts(day * DAY_MS), expected, "day {day}, {last_run:?}");
        }
    }
}

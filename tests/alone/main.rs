//! Tests of which one runs at a time: they measure, or keep a whole cluster at work, and what another one did beside them
//! would be measured as well. Each begins with [`alone`]; all others are in `tests/it`.

#[path = "../common/mod.rs"]
mod common;

mod bench;
mod cluster;
mod destinations;
mod few_files;
mod long_run;
mod races;
mod recovery;
mod sessions;
mod stall;
mod strangers;
mod upgrade;

use boomerang_task::locks::{Mutex, MutexGuard};

/// Chooses the size of a load. An unoptimized server is too slow for the full size.
fn load_size<T>(reduced: T, full: T) -> T {
    if boomerang_testkit::timing_enforced() { full } else { reduced }
}

/// Held by the one test that runs.
#[must_use]
struct Alone {
    _lock: MutexGuard<'static, ()>,
}

/// Waits until no other test of this program runs. A test that failed keeps nobody waiting.
fn alone() -> Alone {
    static LOCK: Mutex<()> = Mutex::new(());
    Alone { _lock: LOCK.lock_after_panic() }
}

//! Tests that run one at a time, because they measure timing or load a whole cluster. Each test
//! starts by calling [`alone`]. Tests that can run in parallel are in `tests/it`.

#[path = "../common/mod.rs"]
mod common;

mod bench;
mod cluster;
mod destinations;
mod file_limit;
mod idle_workers;
mod limits;
mod logs;
mod peer_auth;
mod races;
mod recovery;
mod sessions;
mod stall;
mod upgrade;
mod workflow_failover;

use boomerang_task::locks::{Mutex, MutexGuard};

/// Chooses the size of a load. The full size is used only with `BOOMERANG_TIMING=1`, because an
/// unoptimized server is too slow for it.
fn load_size<T>(reduced: T, full: T) -> T {
    if boomerang_testkit::timing_enforced() { full } else { reduced }
}

/// Lock guard held by the running test.
#[must_use]
struct SerialGuard {
    _lock: MutexGuard<'static, ()>,
}

/// Waits until no other test in this binary is running. A failed test does not poison the lock.
fn alone() -> SerialGuard {
    static LOCK: Mutex<()> = Mutex::new(());
    SerialGuard { _lock: LOCK.lock_ignoring_poison() }
}

//! The timer driver. It sleeps until the next occupied wheel slot, rather than waking on every
//! tick, and passes due tasks to the dispatchers.
//!
//! It runs on a dedicated thread, because on a busy Tokio runtime its wake-up would wait for other
//! work. The driver does nothing slow: it takes the leader state's locks, sends task IDs to a
//! channel and sleeps. On the single-threaded runtime of a simulation it runs as a Tokio task
//! instead, so that its iterations are scheduled deterministically.

use std::sync::Arc;

use boomerang_base::{blocking, threads};
use boomerang_core::{GroupId, InstantMs};

use crate::leader_state::{DriverAction, LeaderState};

pub(crate) enum Driver {
    Thread(std::thread::JoinHandle<()>),
    Task(tokio::task::JoinHandle<()>),
}

impl Driver {
    /// `guard` is dropped when the driver exits or panics.
    pub fn start(
        leader_state: Arc<LeaderState>,
        raise_watermark: impl Fn(GroupId, u64, InstantMs) + Send + Sync + 'static,
        guard: impl Send + 'static,
    ) -> Self {
        match blocking::is_single_threaded() {
            true => Driver::Task(tokio::spawn(run(leader_state, raise_watermark, guard))),
            false => Self::spawn_thread(leader_state, raise_watermark, guard),
        }
    }

    pub fn spawn_thread(
        leader_state: Arc<LeaderState>,
        raise_watermark: impl Fn(GroupId, u64, InstantMs) + Send + 'static,
        guard: impl Send + 'static,
    ) -> Self {
        let thread = std::thread::Builder::new().name("wheel-driver".into()).spawn(move || {
            let _guard = guard;
            threads::minimize_timer_slack();
            if let Some(Err(error)) = leader_state.settings().timer_thread_priority.map(threads::run_in_real_time) {
                tracing::error!(%error, "cannot apply --timer-thread-priority, although the startup check passed");
            }
            loop {
                match leader_state.run_iteration(&raise_watermark) {
                    DriverAction::Again => {}
                    DriverAction::Sleep => leader_state.sleep(),
                    DriverAction::Stop => return,
                }
            }
        });
        Driver::Thread(thread.expect("failed to spawn the timer driver thread"))
    }

    /// Waits for the driver thread to exit, or aborts the driver's Tokio task. Call after
    /// [`LeaderState::stop`].
    pub fn join(self) {
        match self {
            // On a panic, the panic guard has already stopped the node.
            Driver::Thread(thread) => drop(thread.join()),
            // The driver has no work left, so aborting it is safe.
            Driver::Task(task) => task.abort(),
        }
    }
}

async fn run(
    leader_state: Arc<LeaderState>,
    raise_watermark: impl Fn(GroupId, u64, InstantMs) + Send + Sync + 'static,
    _guard: impl Send + 'static,
) {
    loop {
        match leader_state.run_iteration(&raise_watermark) {
            DriverAction::Again => tokio::task::yield_now().await,
            DriverAction::Sleep => leader_state.sleep_async().await,
            DriverAction::Stop => return,
        }
    }
}

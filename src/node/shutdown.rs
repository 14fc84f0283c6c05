//! Receives SIGTERM and SIGINT, and ends the process if the shutdown does not.
//!
//! Both happen on a dedicated thread, because any other thread may be blocked on a hung disk. Like
//! any crash, a forced exit loses nothing that was acknowledged.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use boomerang_cluster::stall::NodeProgress;
use rustix::process::{Signal, getpid, kill_process};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Time limit for a node that has not finished starting. It may be in a step that cannot be
/// cancelled, such as opening the store.
const STARTING_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for a stalled node, which would wait for its disk or dispatcher forever.
const STALLED_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit otherwise. It is twice the sum of the timeouts within a graceful shutdown.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Resolves once SIGTERM or SIGINT has arrived after this call. Must be called within a Tokio
/// runtime.
pub(crate) fn stop_signal() -> std::io::Result<impl Future<Output = ()> + Send> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

#[derive(Default)]
pub(crate) struct Shutdown {
    /// Cancelled by a signal. Cancelling it directly starts the time limit too.
    pub requested: CancellationToken,
    /// Set once the node has started.
    progress: OnceLock<watch::Receiver<NodeProgress>>,
}

impl Shutdown {
    /// Installs the signal handlers. Must be called within a Tokio runtime.
    pub fn listen() -> std::io::Result<Arc<Self>> {
        let signalled = stop_signal()?;
        let shutdown = Arc::new(Self::default());
        let shared = shutdown.clone();
        std::thread::Builder::new().name("shutdown".into()).spawn(move || {
            // Any of the node's runtimes that is still running delivers the signal.
            futures::executor::block_on(async {
                tokio::select! {
                    () = signalled => {}
                    () = shared.requested.cancelled() => {}
                }
            });
            shared.requested.cancel();
            shared.enforce_time_limit();
        })?;
        Ok(shutdown)
    }

    pub fn set_started(&self, progress: watch::Receiver<NodeProgress>) {
        self.progress.get_or_init(|| progress);
    }

    fn time_limit(&self) -> Duration {
        match self.progress.get().map(|progress| progress.borrow().is_stuck()) {
            None => STARTING_TIMEOUT,
            Some(true) => STALLED_TIMEOUT,
            Some(false) => TIMEOUT,
        }
    }

    fn enforce_time_limit(&self) {
        let started = Instant::now();
        while started.elapsed() < self.time_limit() {
            std::thread::sleep(POLL_INTERVAL);
        }
        tracing::error!(
            after_ms = started.elapsed().as_millis(),
            "shutdown did not finish, killing the process"
        );
        // `exit` would wait for RocksDB's threads, and `abort` may write a core dump to the hung
        // disk. It is still needed for process 1 in a container, which cannot kill itself.
        let _ = kill_process(getpid(), Signal::KILL);
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    use boomerang_cluster::stall::{Stall, StallCause};

    use super::*;

    #[test]
    fn time_limit_is_short_while_starting_or_stalled() {
        let shutdown = Shutdown::default();
        assert_eq!(shutdown.time_limit(), STARTING_TIMEOUT);
        let progress = watch::Sender::new(NodeProgress::default());
        shutdown.set_started(progress.subscribe());
        assert_eq!(shutdown.time_limit(), TIMEOUT);
        for (is_recovering, expected) in [(false, STALLED_TIMEOUT), (true, TIMEOUT)] {
            let stall = Some(Stall { cause: StallCause::DiskSync, is_recovering });
            progress.send_replace(NodeProgress { stall, ..NodeProgress::default() });
            assert_eq!(shutdown.time_limit(), expected, "recovering: {is_recovering}");
        }
    }
}

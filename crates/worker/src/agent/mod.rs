//! The program `boomerang-worker`, which runs commands and containers.
//!
//! ```text
//!   agent ── plan, deadlines ──> shim ──> exec, which becomes the command (or `docker run`, or the follower of a pod)
//!     ^──────── ending ───────────'         │
//!     ^──────── stdout, stderr ─────────────'
//! ```
//!
//! Shim and exec are this program, started again. The shim keeps the deadlines, so they hold when the agent is dead or frozen.
//!
//! - `flags`: settings; `allow`: what may run; `runner`: from a job to a plan, and the agent's side of the shim
//! - `shim`, `exec`, `tree`, `cgroup`: processes; `engine`, `container`, `kubernetes`: what engines are told

mod allow;
mod cgroup;
mod container;
mod engine;
mod exec;
mod flags;
#[cfg(feature = "kubernetes")]
mod kubernetes;
mod last_line;
mod runner;
mod shim;
mod tree;

use std::io::{IsTerminal, Write};
use std::process::ExitCode;

use rustix::process::{DumpableBehavior, set_dumpable_behavior};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::worker::Worker;

/// Errors here are only ever shown to people.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// This very program, even after an upgrade has replaced its file.
const SELF: &str = "/proc/self/exe";

/// The whole program. It must be all that `main` does, because the program starts itself again for each job.
pub fn main() -> ExitCode {
    // The codes are those of a shell for what cannot be started, and of docker for its own failures.
    let (ended, failure) = match std::env::args_os().nth(1).as_ref().and_then(|word| word.to_str()) {
        Some(exec::WORD) => (exec::main(), 127),
        Some(shim::WORD) => (block_on(shim::main()), 125),
        #[cfg(feature = "kubernetes")]
        Some(kubernetes::WORD) => (block_on(kubernetes::main()), 125),
        _ => (block_on(serve()), 1),
    };
    ended.unwrap_or_else(|error| {
        let _ = writeln!(std::io::stderr(), "boomerang-worker: {error}");
        ExitCode::from(failure)
    })
}

fn block_on(work: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    // Or a job of the same user could read credentials out of this process's memory and environment.
    set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

async fn serve() -> Result<ExitCode> {
    let flags = flags::Flags::read(std::env::args_os().collect())?;
    let logs = tracing_subscriber::fmt().with_env_filter(EnvFilter::try_new(&flags.log)?).with_target(false);
    logs.with_writer(std::io::stderr).with_ansi(std::io::stderr().is_terminal()).init();
    let settings = flags.settings();
    let worker = Worker::new(flags.options()?, settings.clone())?;
    let runner = runner::Processes::new(flags, settings)?;
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let signals = async {
        for step in [Worker::stop, Worker::hand_back] {
            tokio::select! {
                _ = terminate.recv() => step(&worker),
                _ = interrupt.recv() => step(&worker),
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        ended = worker.run(runner) => ended?,
        () = signals => {}
    }
    Ok(ExitCode::SUCCESS)
}

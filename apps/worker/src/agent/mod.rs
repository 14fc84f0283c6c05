//! The agent: the `boomerang-worker` program, which runs jobs as commands and containers.
//!
//! ```text
//!   agent ── spec, deadlines ──> shim ──> exec ──> command, `docker run` or Kubernetes helper
//!     ^──────── exit report ──────'                  │
//!     ^──────── stdout, stderr ──────────────────────'
//! ```
//!
//! The agent starts one supervisor process per job, the shim. The shim stops and kills the job at
//! deadlines derived from the job lease, even if the agent dies or freezes. It starts the command
//! through the exec helper, which drops privileges. The shim and the exec helper are this same
//! program, re-executed.
//!
//! - `flags`, `allow`: configuration
//! - `health`: the health check for containers
//! - `runner`: turns a job into a shim spec, and supervises the shim
//! - `result`: finds a job's result in its result file or its output
//! - `shim`, `exec`, `tree`, `cgroup`: process management
//! - `engine`, `kubernetes`: the container executors
//! - `container`, `lock_file`: what the executors share

mod allow;
mod cgroup;
mod container;
mod engine;
mod exec;
mod flags;
mod health;
mod kubernetes;
mod lock_file;
mod result;
mod runner;
mod shim;
mod tree;

use std::io::Write;
use std::process::ExitCode;

use boomerang_log::{LogFormat, Logger};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::os;
use crate::worker::Worker;

/// Errors here are only displayed, never matched on.
type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Runs the program. The binary's `main` must do nothing else, because the program re-executes
/// itself for each job.
pub fn main() -> ExitCode {
    // Exit codes follow convention: shells use 127 for a command that cannot start, and Docker uses
    // 125 for its own failures.
    let (result, failure_code) =
        match std::env::args_os().nth(1).as_ref().and_then(|arg| arg.to_str()) {
            Some(exec::SUBCOMMAND) => (exec::main(), 127),
            Some(shim::SUBCOMMAND) => (block_on(shim::main()), 125),
            Some(kubernetes::helper::SUBCOMMAND) => (block_on(kubernetes::helper::main()), 125),
            _ => (block_on(serve()), 1),
        };
    result.unwrap_or_else(|error| {
        boomerang_log::fatal("boomerang-worker", &error.to_string());
        ExitCode::from(failure_code)
    })
}

fn block_on(work: impl Future<Output = Result<ExitCode>>) -> Result<ExitCode> {
    // A job that runs as the same user could otherwise read the credentials.
    os::hide_memory()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

async fn serve() -> Result<ExitCode> {
    LogFormat::requested(flags::LOG_FORMAT_VARIABLE).select();
    let flags = flags::Flags::read(std::env::args_os().collect())?;
    if flags.check_health {
        return health::check(flags.health_file.as_deref()).map(|()| ExitCode::SUCCESS);
    }
    if let Some(files) = &flags.help_files {
        files.write(<flags::Flags as clap::CommandFactory>::command())?;
        return Ok(ExitCode::SUCCESS);
    }
    flags.log_format.select();
    let filter = EnvFilter::try_new(format!("info,{}", flags.log))
        .map_err(|error| format!("--log: {error}"))?;
    // Each job has two lines at the info level. They are the worker's record, so do not limit them.
    let logger = Logger::install(filter, tracing::Level::WARN, |line| {
        let _ = std::io::stderr().write_all(line);
    })?;
    let settings = flags.settings();
    boomerang_log::set_identity("worker_id", settings.worker_id.as_str());
    let worker = Worker::new(flags.options()?, settings.clone())?;
    if let Some(path) = flags.health_file.clone() {
        health::start(path, settings.heartbeat_interval, worker.heartbeats.subscribe())?;
    }
    let runner = runner::ProcessRunner::new(flags, settings)?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // The first signal stops the worker, and the second also releases its jobs.
    let signals = async {
        for stop in [Worker::stop, Worker::stop_and_release] {
            tokio::select! {
                _ = terminate.recv() => stop(&worker),
                _ = interrupt.recv() => stop(&worker),
            }
        }
        std::future::pending().await
    };
    tokio::select! {
        result = worker.run(runner) => result?,
        () = signals => {}
    }
    logger.end_window();
    Ok(ExitCode::SUCCESS)
}

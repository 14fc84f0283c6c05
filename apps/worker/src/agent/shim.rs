//! The shim: the process that supervises one job. Its standard input is a socket to the agent,
//! which carries one JSON message per line. The shim receives a [`ShimSpec`] followed by deadline
//! updates, and sends an [`ExitReport`] once all of the job's processes have exited.
//!
//! The job gets SIGTERM at its `stop` deadline, and SIGKILL after the grace period or at its `kill`
//! deadline, whichever comes first.
//!
//! The shim must never block, or it could miss a deadline. So while the job runs, it neither waits
//! for the agent nor writes to the job's output.

use std::os::fd::AsFd;
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::{self, Pid, Signal, WaitOptions};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::cgroup::Cgroup;
use super::exec::Exec;
use super::result::ResultFile;
use super::{Result, tree};
use crate::lease::{Deadlines, now, sleep_until};
use crate::os;

pub(super) const SUBCOMMAND: &str = "internal-shim";
const KILL_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// How often to look for orphans on a system where the shim cannot adopt them.
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
const ENGINE_TRIES: u32 = 5;
const ENGINE_BACKOFF: Duration = Duration::from_millis(200);

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Commands {
    pub run: Exec,
    /// The command that prints the container's state, if `run` does not succeed.
    pub inspect: Option<Exec>,
    /// The command that prints the container's result file, if `run` succeeds.
    pub copy_result: Option<Exec>,
    /// The command that kills and removes the container, if any. It is needed because a container
    /// is not a descendant of the shim, so killing the process tree does not stop it.
    pub remove: Option<Exec>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ShimSpec {
    pub commands: Commands,
    pub deadlines: Deadlines,
    pub grace: Duration,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct ExitReport {
    /// Exit code, or 128 plus the signal number. `None` if the deadline passed before the command
    /// could start.
    pub code: Option<i32>,
    /// Whether the shim signalled the command while the command was still running. If so, even exit
    /// code 0 does not mean success.
    pub stopped: bool,
    pub out_of_memory: bool,
    /// Whether the container could not be removed.
    pub container_leaked: bool,
    /// The output of [`Commands::inspect`], or empty.
    pub container_state: String,
    pub result_file: ResultFile,
}

pub(super) async fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> Result<()> {
    Ok(socket.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?)
}

pub(super) async fn main() -> Result<ExitCode> {
    // A new session shields the shim from Ctrl-C and Ctrl-Z. The shim ignores SIGTERM, because a
    // service manager may send it to all of the agent's processes, and the agent decides when jobs
    // stop.
    let shim = process::setsid()?;
    let _ignored = signal(SignalKind::terminate())?;
    let mut children = signal(SignalKind::child())?;
    let socket =
        std::os::unix::net::UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let mut agent = BufReader::new(UnixStream::from_std(socket)?).lines();
    let ShimSpec { commands: Commands { run, inspect, copy_result, remove }, mut deadlines, grace } =
        serde_json::from_str(&agent.next_line().await?.ok_or("the agent sent no spec")?)?;
    let cgroup = &run.cgroup;
    let mut report = ExitReport::default();
    // Adopt orphans, so that none escapes the process tree. Skip this for containers, because the
    // engine's helper processes may also serve other containers and must not be killed with this
    // job.
    let must_poll_orphans = remove.is_none() && !os::adopt_orphans()?;
    if now() < deadlines.stop {
        let command = run.spawn()?;
        // Set once SIGTERM has been sent.
        let mut grace_end = None;
        let mut agent_connected = true;
        loop {
            let has_children = reap(command, &mut report.code);
            let is_running = has_children || (must_poll_orphans && tree::session_is_alive(shim));
            if !is_running {
                break;
            }
            // Once the command has exited, the processes that it left behind must stop too.
            let must_stop = now() >= deadlines.stop || report.code.is_some() || !agent_connected;
            if grace_end.is_none() && must_stop {
                grace_end = Some(now().saturating_add(grace));
                report.stopped = report.code.is_none();
                if remove.is_some() {
                    // The engine forwards the signal to the container.
                    let _ = process::kill_process(command, Signal::TERM);
                } else {
                    tree::signal(shim, Signal::TERM);
                }
            }
            let mut wake_at = grace_end.map_or(deadlines.stop, |end| deadlines.kill.min(end));
            if grace_end.is_some() && now() >= wake_at {
                cgroup.iter().for_each(Cgroup::kill);
                // Kill the command's process group first, because a scan is slow. Do so only while
                // the command is not reaped, since the group's ID could be reused afterwards.
                if report.code.is_none() {
                    let _ = process::kill_process_group(command, Signal::KILL);
                }
                if remove.is_none() {
                    tree::signal(shim, Signal::KILL);
                }
                wake_at = now() + KILL_RETRY_INTERVAL;
            }
            if !has_children {
                wake_at = wake_at.min(now() + ORPHAN_POLL_INTERVAL);
            }
            tokio::select! {
                biased;
                line = agent.next_line(), if agent_connected => {
                    match line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()) {
                        Some(new_deadlines) => deadlines = new_deadlines,
                        None => agent_connected = false,
                    }
                }
                _ = children.recv(), if has_children => {}
                () = sleep_until(wake_at) => {}
            }
        }
        if let Some(inspect) = inspect
            && agent_connected
            && (report.stopped || report.code != Some(0))
        {
            // The container may still be running, so this must not delay its removal for too long.
            tokio::select! {
                biased;
                () = sleep_until(deadlines.kill) => {}
                state = inspect.output() => report.container_state = state.unwrap_or_default(),
            }
        }
        if report.code == Some(0) && !report.stopped && agent_connected {
            report.result_file = match &run.result_directory {
                Some(directory) => directory.read(),
                None => copy_result_file(copy_result.as_ref()).await,
            };
        }
        report.container_leaked = !remove_container(remove.as_ref()).await;
    }
    report.out_of_memory = cgroup.iter().any(Cgroup::ran_out_of_memory);
    run.clean_up();
    send(agent.get_mut(), &report).await?;
    Ok(ExitCode::SUCCESS)
}

/// Reaps exited children and stores the exit code of `command` in `code`. Returns whether any
/// children remain.
fn reap(command: Pid, code: &mut Option<i32>) -> bool {
    loop {
        match process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if pid == command && code.is_none() => {
                *code =
                    status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
            }
            Ok(Some(_)) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Reads the container's result file, with retries, because a failure repeats the job.
async fn copy_result_file(copy: Option<&Exec>) -> ResultFile {
    let mut file = ResultFile::Unused;
    let Some(copy) = copy else { return file };
    for attempt in 0..ENGINE_TRIES {
        sleep(ENGINE_BACKOFF * attempt).await;
        file = ResultFile::copy_from_container(copy).await;
        if !matches!(file, ResultFile::Unreadable(_)) {
            break;
        }
    }
    file
}

/// Removes the container, with retries. Returns true if it was removed or there is none.
async fn remove_container(remove: Option<&Exec>) -> bool {
    let Some(remove) = remove else { return true };
    for attempt in 0..ENGINE_TRIES {
        sleep(ENGINE_BACKOFF * attempt).await;
        if remove.output().await.is_ok() {
            return true;
        }
    }
    false
}

/// Called by the agent to kill a job whose shim has failed. The shim must not have been reaped yet,
/// because its PID identifies the job's processes. Returns true only if all of the job's processes
/// are known to be dead.
pub(super) async fn clean_up_after_failure(shim: Pid, commands: &Commands) -> bool {
    let cgroup = &commands.run.cgroup;
    let kill_all = async {
        cgroup.iter().for_each(Cgroup::kill);
        while tree::signal(shim, Signal::KILL) || cgroup.iter().any(Cgroup::is_populated) {
            sleep(KILL_RETRY_INTERVAL).await;
        }
    };
    let all_killed = timeout(KILL_TIMEOUT, kill_all).await.is_ok();
    commands.run.clean_up();
    // Without a cgroup or container, an orphan that started its own session cannot be found.
    remove_container(commands.remove.as_ref()).await
        && all_killed
        && (cgroup.is_some() || commands.remove.is_some())
}

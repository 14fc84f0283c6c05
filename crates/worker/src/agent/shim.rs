//! The process that watches over one job. Its standard input is a socket to the agent, with a line of JSON for each message:
//! a [`Plan`] and then deadlines come in, and an [`Ending`] goes out when nothing of the job is left.
//!
//! It never waits for the agent, and writes nothing to the job's output while the job runs, for that could block.

use std::os::fd::AsFd;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use rustix::process::{self, Pid, Signal, WaitOptions};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use super::cgroup::Cgroup;
use super::exec::Exec;
use super::{Result, tree};
use crate::lease::{Deadlines, now, sleep_until};

pub(super) const WORD: &str = "internal-shim";
const KILL_AGAIN_AFTER: Duration = Duration::from_millis(10);
const REMOVE_WITHIN: Duration = Duration::from_secs(20);
const REMOVE_TRIES: u32 = 5;

#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    pub run: Exec,
    /// For a container, which is no child of ours: the command that kills and removes it.
    pub remove: Option<Exec>,
    pub deadlines: Deadlines,
    pub grace: Duration,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Ending {
    /// After a signal, 128 and its number. `None` when it was too late to start.
    pub code: Option<i32>,
    /// Whether the command was signalled before it ended; then even code 0 does not say that the work is done.
    pub stopped: bool,
    pub out_of_memory: bool,
    /// Whether a container could not be removed.
    pub left_behind: bool,
}

pub(super) async fn send(socket: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> Result<()> {
    Ok(socket.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?)
}

pub(super) async fn main() -> Result<ExitCode> {
    // Out of reach of Ctrl-C and Ctrl-Z; and a SIGTERM to all of the agent's processes is for the agent to act on.
    let shim = process::setsid()?;
    let _ignored = signal(SignalKind::terminate())?;
    let mut children = signal(SignalKind::child())?;
    let socket = std::os::unix::net::UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    socket.set_nonblocking(true)?;
    let mut agent = BufReader::new(UnixStream::from_std(socket)?).lines();
    let Plan { run, remove, mut deadlines, grace } = serde_json::from_str(&agent.next_line().await?.ok_or("no plan")?)?;
    let cgroup = run.cgroup.clone();
    let mut ending = Ending::default();
    // Orphans become our children, so none leaves the tree. An engine's helpers may serve other containers, and are let go.
    process::set_child_subreaper(remove.is_none().then_some(shim))?;
    if now() < deadlines.stop {
        let command = run.spawn(Stdio::inherit)?;
        let (mut grace_ends, mut agent_is_there) = (None, true);
        while reap(command, &mut ending.code) {
            if grace_ends.is_none() && (now() >= deadlines.stop || ending.code.is_some() || !agent_is_there) {
                grace_ends = Some(now().saturating_add(grace));
                ending.stopped = ending.code.is_none();
                if remove.is_some() {
                    // The engine passes it on.
                    let _ = process::kill_process(command, Signal::TERM);
                } else {
                    tree::signal(shim, Signal::TERM);
                }
            }
            let mut next = grace_ends.map_or(deadlines.stop, |end| deadlines.kill.min(end));
            if grace_ends.is_some() && now() >= next {
                cgroup.iter().for_each(Cgroup::kill);
                // At once: reading /proc takes a while. Until the command is reaped, its number means no other group.
                if ending.code.is_none() {
                    let _ = process::kill_process_group(command, Signal::KILL);
                }
                if remove.is_none() {
                    tree::signal(shim, Signal::KILL);
                }
                next = now() + KILL_AGAIN_AFTER;
            }
            tokio::select! {
                biased;
                line = agent.next_line(), if agent_is_there => {
                    match line.ok().flatten().and_then(|line| serde_json::from_str(&line).ok()) {
                        Some(new) => deadlines = new,
                        None => agent_is_there = false,
                    }
                }
                _ = children.recv() => {}
                () = sleep_until(next) => {}
            }
        }
        ending.left_behind = !remove_container(remove.as_ref()).await;
    }
    ending.out_of_memory = cgroup.iter().any(Cgroup::ran_out_of_memory);
    cgroup.iter().for_each(Cgroup::remove);
    send(agent.get_mut(), &ending).await?;
    Ok(ExitCode::SUCCESS)
}

/// Reaps the children that have ended, notes the `code` of `command`, and says whether any is left.
fn reap(command: Pid, code: &mut Option<i32>) -> bool {
    loop {
        match process::wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) if pid == command && code.is_none() => {
                *code = status.exit_status().or(status.terminating_signal().map(|signal| 128 + signal));
            }
            Ok(Some(_)) => {}
            Ok(None) => return true,
            Err(_) => return false,
        }
    }
}

/// Waits for the end of a child, and says whether it has succeeded.
pub(super) async fn wait(child: Pid) -> bool {
    let Ok(mut children) = signal(SignalKind::child()) else { return false };
    loop {
        match process::waitpid(Some(child), WaitOptions::NOHANG) {
            Ok(None) => children.recv().await,
            Ok(Some((_, status))) => return status.exit_status() == Some(0),
            Err(_) => return false,
        };
    }
}

/// Whether no container is left.
async fn remove_container(remove: Option<&Exec>) -> bool {
    let Some(remove) = remove else { return true };
    for tried in 0..REMOVE_TRIES {
        sleep(Duration::from_millis(200) * tried).await;
        let Ok(child) = remove.clone().spawn(Stdio::null) else { continue };
        match timeout(REMOVE_WITHIN, wait(child)).await {
            Ok(true) => return true,
            Ok(false) => {}
            Err(_) => {
                let _ = process::kill_process_group(child, Signal::KILL);
                wait(child).await;
            }
        }
    }
    false
}

/// For the agent: ends the job of a shim that has failed to, and is not reaped yet. Says whether all of it is certainly gone.
pub(super) async fn take_over(shim: Pid, plan: &Plan) -> bool {
    let cgroup = &plan.run.cgroup;
    let killed = async {
        cgroup.iter().for_each(Cgroup::kill);
        while tree::signal(shim, Signal::KILL) || cgroup.iter().any(Cgroup::is_populated) {
            sleep(KILL_AGAIN_AFTER).await;
        }
    };
    let killed = timeout(REMOVE_WITHIN, killed).await.is_ok();
    cgroup.iter().for_each(Cgroup::remove);
    // With neither cgroup nor container, an orphan in a session of its own cannot be found.
    remove_container(plan.remove.as_ref()).await && killed && (cgroup.is_some() || plan.remove.is_some())
}

//! Docker or podman: its environment, whether it is up, and which limits it can set.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

use super::{Result, shim};

/// Variables by which an engine finds its daemon, settings and helpers.
const NAMES: [&str; 7] =
    ["PATH", "HOME", "USER", "TMPDIR", "DBUS_SESSION_BUS_ADDRESS", "REGISTRY_AUTH_FILE", "SSH_AUTH_SOCK"];
const PREFIXES: [&str; 4] = ["DOCKER_", "CONTAINER_", "CONTAINERS_", "XDG_"];
const ANSWER_WITHIN: Duration = Duration::from_secs(20);

pub(super) struct Engine {
    pub program: String,
    /// Nothing of a job's, which could name another daemon or a library to load.
    pub env: BTreeMap<String, String>,
    pub pids_limit: NonZeroU32,
}

/// The limits that an engine can set.
pub(super) struct Abilities {
    /// Highest limit on CPU; 0 if it can set none.
    pub cpu_millis: u32,
    pub memory: bool,
    pub pids: bool,
}

impl Engine {
    /// `more`: names of further variables that it gets.
    pub fn new(program: String, more: &[String], pids_limit: NonZeroU32) -> Self {
        let all = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let needed = |name: &str| NAMES.contains(&name) || PREFIXES.into_iter().any(|prefix| name.starts_with(prefix));
        Self { program, env: all.filter(|(name, _)| needed(name) || more.contains(name)).collect(), pids_limit }
    }

    /// An error if it is missing or down, or has not answered by `stop`. The exit code of `run` cannot tell that, because a
    /// container may exit with any.
    pub async fn probe(&self, stop: impl Future<Output = ()>) -> Result<Abilities> {
        let (writer, mut reader) = pipe::pipe()?;
        let child = Command::new(&self.program)
            .args(["info", "--format={{json .}}"])
            .env_clear()
            .envs(&self.env)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(writer.into_blocking_fd()?)
            .spawn()?;
        let (pid, mut said) = (Pid::from_child(&child), Vec::new());
        let answer = async {
            let _ = reader.read_to_end(&mut said).await;
            shim::wait(pid).await
        };
        let succeeded = tokio::select! {
            answered = tokio::time::timeout(ANSWER_WITHIN, answer) => answered.ok(),
            () = stop => None,
        };
        if succeeded.is_none() {
            let _ = kill_process_group(pid, Signal::KILL);
            shim::wait(pid).await;
        }
        let info: Value = serde_json::from_slice(&said).unwrap_or_default();
        // Some versions of docker exit with 0 without a daemon.
        if succeeded != Some(true) || info["ServerErrors"][0].is_string() {
            return Err("its command 'info' has failed".into());
        }
        let controllers = info["host"]["cgroupControllers"].as_array().cloned().unwrap_or_default();
        let can = |docker: &str, podman: &str| {
            info[docker].as_bool().unwrap_or_else(|| controllers.contains(&Value::from(podman)))
        };
        let cores = info["NCPU"].as_u64().or(info["host"]["cpus"].as_u64()).filter(|_| can("CpuCfsQuota", "cpu"));
        Ok(Abilities {
            cpu_millis: (cores.unwrap_or(0) as u32).saturating_mul(1_000),
            memory: can("MemoryLimit", "memory"),
            pids: can("PidsLimit", "pids"),
        })
    }
}

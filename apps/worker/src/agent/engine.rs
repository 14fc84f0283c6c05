//! The container engine (Docker or Podman): its environment, health check and supported limits.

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

/// Environment variables that an engine needs to find its daemon, configuration and helpers.
const ENV_NAMES: [&str; 7] = [
    "PATH",
    "HOME",
    "USER",
    "TMPDIR",
    "DBUS_SESSION_BUS_ADDRESS",
    "REGISTRY_AUTH_FILE",
    "SSH_AUTH_SOCK",
];
const ENV_PREFIXES: [&str; 4] = ["DOCKER_", "CONTAINER_", "CONTAINERS_", "XDG_"];
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Engine {
    pub program: String,
    /// The environment of the engine's own process. Never includes a job's variables, which could
    /// select another daemon or preload a library.
    pub env: BTreeMap<String, String>,
    pub pids_limit: NonZeroU32,
}

/// The resource limits that an engine supports.
pub(super) struct Capabilities {
    /// Maximum CPU limit, or 0 if CPU limits are unsupported.
    pub cpu_millis: u32,
    pub memory: bool,
    pub pids: bool,
}

impl Engine {
    /// `extra_env` names additional environment variables to pass to the engine.
    pub fn new(program: String, extra_env: &[String], pids_limit: NonZeroU32) -> Self {
        let agent_env = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let is_needed = |name: &str| {
            ENV_NAMES.contains(&name)
                || ENV_PREFIXES.into_iter().any(|prefix| name.starts_with(prefix))
        };
        Self {
            program,
            env: agent_env
                .filter(|(name, _)| is_needed(name) || extra_env.contains(name))
                .collect(),
            pids_limit,
        }
    }

    /// Runs `<engine> info`. Fails if the engine is missing or down, or does not respond before
    /// `stop` completes. The exit code of `<engine> run` cannot reveal an engine failure, because a
    /// container may exit with any code.
    pub async fn probe(&self, stop: impl Future<Output = ()>) -> Result<Capabilities> {
        let (writer, mut reader) = pipe::pipe()?;
        let child = Command::new(&self.program)
            .args(["info", "--format={{json .}}"])
            .env_clear()
            .envs(&self.env)
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(writer.into_blocking_fd()?)
            .spawn()?;
        let pid = Pid::from_child(&child);
        let mut output = Vec::new();
        let exit = async {
            let _ = reader.read_to_end(&mut output).await;
            shim::wait(pid).await
        };
        let succeeded = tokio::select! {
            result = tokio::time::timeout(PROBE_TIMEOUT, exit) => result.ok(),
            () = stop => None,
        };
        if succeeded.is_none() {
            let _ = kill_process_group(pid, Signal::KILL);
            shim::wait(pid).await;
        }
        let info: Value = serde_json::from_slice(&output).unwrap_or_default();
        // Some Docker versions exit with 0 even if the daemon is down.
        if succeeded != Some(true) || info["ServerErrors"][0].is_string() {
            return Err("its 'info' command failed".into());
        }
        let controllers = info["host"]["cgroupControllers"].as_array().cloned().unwrap_or_default();
        let supports = |docker: &str, podman: &str| {
            info[docker].as_bool().unwrap_or_else(|| controllers.contains(&Value::from(podman)))
        };
        let cores = info["NCPU"]
            .as_u64()
            .or(info["host"]["cpus"].as_u64())
            .filter(|_| supports("CpuCfsQuota", "cpu"));
        Ok(Capabilities {
            cpu_millis: (cores.unwrap_or(0) as u32).saturating_mul(1_000),
            memory: supports("MemoryLimit", "memory"),
            pids: supports("PidsLimit", "pids"),
        })
    }
}

//! Runs containers with Docker or Podman, using only the options that both have.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use boomerang_wire::proto::container::Pull;
use serde_json::Value;

use super::Result;
use super::container::{Cause, Container, Exit, Selector};
use super::exec::Exec;
use super::result::{RESULT_VARIABLE, container_file};
use super::shim::Commands;
use crate::job::{Job, Outcome};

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
/// Container engines copy these variables (and their lowercase forms) from the host into the
/// container, unless an argument overrides them. They may contain proxy passwords.
const PROXIES: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "ALL_PROXY", "NO_PROXY"];

#[derive(Clone, clap::Args)]
#[command(next_help_heading = "Docker and Podman")]
pub(super) struct EngineFlags {
    /// Container engine: docker, podman, or a path
    #[arg(long, env = "BOOMERANG_WORKER_ENGINE", value_name = "PROGRAM", default_value = "docker")]
    engine: String,
    /// Additional environment variables to pass to the engine, such as HTTPS_PROXY for image pulls
    #[arg(long, env = "BOOMERANG_WORKER_ENGINE_ENV", value_name = "NAME", value_delimiter = ',')]
    engine_env: Vec<String>,
    /// Maximum number of processes and threads per container
    #[arg(long, env = "BOOMERANG_WORKER_PIDS_LIMIT", value_name = "N", default_value = "4096")]
    pids_limit: NonZeroU32,
    /// Network that every container joins (default: the engine's default network)
    #[arg(long, env = "BOOMERANG_WORKER_NETWORK", value_name = "NAME")]
    #[arg(conflicts_with = "kubernetes")]
    network: Option<String>,
    /// Host paths or named volumes to mount in every container
    #[arg(long, env = "BOOMERANG_WORKER_MOUNT", value_name = "SOURCE:TARGET[:ro]")]
    #[arg(value_delimiter = ',', value_parser = parse_mount, conflicts_with = "kubernetes")]
    mount: Vec<String>,
    /// Devices for every container: a path, or a CDI name such as nvidia.com/gpu=all
    #[arg(long, env = "BOOMERANG_WORKER_DEVICE")]
    #[arg(value_delimiter = ',', value_parser = parse_device, conflicts_with = "kubernetes")]
    device: Vec<String>,
}

/// Converts a mount to the engine's `--mount` syntax, which rejects a missing host path. Only the
/// engine can check that, because the worker may see another file system.
fn parse_mount(text: &str) -> Result<String> {
    let is_volume =
        |source: &str| source.starts_with(char::is_alphanumeric) && !source.contains('/');
    let (paths, mode) = text.strip_suffix(":ro").map_or((text, ""), |paths| (paths, ",ro"));
    if let [source, target] = paths.split(':').collect::<Vec<_>>()[..]
        && (source.starts_with('/') || is_volume(source))
        && target.starts_with('/')
    {
        let kind = if is_volume(source) { "volume" } else { "bind" };
        return Ok(format!("type={kind},source={source},target={target}{mode}"));
    }
    Err("expected absolute paths or a volume, such as /srv/data:/data or cache:/cache:ro".into())
}

fn parse_device(text: &str) -> Result<String> {
    if text.starts_with('/') || (text.contains('/') && text.contains('=')) {
        return Ok(text.into());
    }
    Err("expected a path such as /dev/fuse, or a CDI name such as nvidia.com/gpu=all".into())
}

pub(super) struct Engine {
    flags: EngineFlags,
    /// The environment of the engine's own process. Never includes a job's variables, which could
    /// select another daemon or preload a library.
    env: BTreeMap<String, String>,
}

/// The resource limits that an engine supports.
pub(super) struct Capabilities {
    /// Maximum CPU limit, or 0 if CPU limits are unsupported.
    pub cpu_millis: u32,
    pub memory: bool,
    pids: bool,
}

impl Engine {
    pub fn new(flags: EngineFlags) -> Self {
        let agent_env = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let is_needed = |name: &str| {
            ENV_NAMES.contains(&name)
                || ENV_PREFIXES.into_iter().any(|prefix| name.starts_with(prefix))
        };
        let env = agent_env
            .filter(|(name, _)| is_needed(name) || flags.engine_env.contains(name))
            .collect();
        Self { flags, env }
    }

    fn command(&self, args: &[&str]) -> Exec {
        let args = args.iter().copied().map(String::from);
        let argv = std::iter::once(self.flags.engine.clone()).chain(args).collect();
        Exec { argv, env: self.env.clone(), ..Exec::default() }
    }

    pub async fn capabilities(&self) -> Result<Capabilities> {
        let info = self.command(&["info", "--format={{json .}}"]).output().await?;
        let info: Value = serde_json::from_str(&info).unwrap_or_default();
        // Some Docker versions exit with 0 even if the daemon is down.
        if let Some(error) = info["ServerErrors"][0].as_str() {
            return Err(error.into());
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

    /// Removes the containers that match `selector`.
    pub async fn remove(&self, selector: &Selector) -> Result<()> {
        let mut list = self.command(&["ps", "--all", "--format={{.Names}}"]);
        list.argv.extend(selector.labels.iter().map(|label| format!("--filter=label={label}")));
        for name in list.output().await?.lines() {
            // A filter cannot compare numbers, and the engines print labels differently. So read
            // the claim from the name, which ends with `-<claim>-<random>`.
            let claim = name.rsplit('-').nth(1).and_then(|claim| claim.parse::<u32>().ok());
            if claim.is_some_and(|claim| claim <= selector.claim_max) {
                self.remove_command(name).output().await?;
                tracing::info!(name, "leftover container removed");
            }
        }
        Ok(())
    }

    fn remove_command(&self, name: &str) -> Exec {
        self.command(&["rm", "--force", "--volumes", name])
    }

    pub fn commands(
        &self,
        container: Container<'_>,
        capabilities: &Capabilities,
    ) -> Result<Commands> {
        let Container { name, labels, image, resources, user, mut exec } = container;
        let EngineFlags { pids_limit, network, mount, device, .. } = &self.flags;
        let result_file = container_file(name);
        exec.env.insert(RESULT_VARIABLE.into(), result_file.clone());
        let env_file = Some(
            exec.env
                .iter()
                .map(|(name, value)| env_file_line(name, value))
                .collect::<Result<String>>()?,
        );
        let pull = match image.pull() {
            Pull::IfMissing => "--pull=missing",
            Pull::Always => "--pull=always",
            Pull::Never => "--pull=never",
        };
        // Without a stop timeout of 0, podman's `rm --force` waits ten seconds before it kills.
        let mut run = self.command(&[
            "run",
            "--name",
            name,
            "--interactive",
            "--init",
            "--stop-timeout=0",
            "--security-opt=no-new-privileges",
            "--log-driver=none",
            pull,
        ]);
        let argv = &mut run.argv;
        if resources.cpu_millis > 0 {
            argv.push(format!("--cpus={}", f64::from(resources.cpu_millis.max(10)) / 1_000.0));
        }
        if resources.memory_bytes > 0 {
            argv.extend(
                ["memory", "memory-swap"]
                    .map(|flag| format!("--{flag}={}", resources.memory_bytes)),
            );
        }
        argv.extend((!user.is_empty()).then(|| format!("--user={user}")));
        argv.extend(
            (!exec.working_dir.is_empty()).then(|| format!("--workdir={}", exec.working_dir)),
        );
        argv.extend(capabilities.pids.then(|| format!("--pids-limit={pids_limit}")));
        argv.extend(labels.iter().map(|(key, value)| format!("--label={key}={value}")));
        argv.extend(network.iter().map(|name| format!("--network={name}")));
        argv.extend(mount.iter().map(|mount| format!("--mount={mount}")));
        argv.extend(device.iter().map(|device| format!("--device={device}")));
        for upper in PROXIES {
            let lower = upper.to_lowercase();
            let value = exec.env.get(&lower).or(exec.env.get(upper)).map_or("", String::as_str);
            argv.extend([format!("--env={upper}={value}"), format!("--env={lower}={value}")]);
        }
        argv.extend(["--".into(), image.image]);
        argv.extend(exec.argv);
        let run = Exec { env_file, input: exec.input, ..run };
        let inspect = self.command(&["container", "inspect", "--format={{json .State}}", name]);
        // A mount would not work, because the engine may see another file system than the worker.
        let copy_result = self.command(&["cp", &format!("{name}:{result_file}"), "-"]);
        Ok(Commands {
            run,
            inspect: Some(inspect),
            copy_result: Some(copy_result),
            remove: Some(self.remove_command(name)),
        })
    }

    /// Finds out how the container ended, after the engine's `run` command did not succeed.
    /// `observed` is the outcome of that command, and `state` the output of [`Commands::inspect`].
    pub async fn exit(&self, job: &Job, image: &str, observed: &Outcome, state: &str) -> Exit {
        let state: Value = serde_json::from_str(state).unwrap_or_default();
        if matches!(state["Status"].as_str(), Some("exited" | "stopped")) {
            return match state["ExitCode"].as_i64().map(|code| code as i32) {
                code @ Some(1..) if state["OOMKilled"] == true => {
                    Exit::Failed(Cause::OutOfMemory, code)
                }
                Some(code @ 1..) => Exit::Code(code),
                code => Exit::Failed(Cause::Other("the engine lost the job's output".into()), code),
            };
        }
        let failed_to_start = matches!(observed, Outcome::Exited(125..=127));
        if !failed_to_start || state["Running"] == true {
            return Exit::failed("the container was removed, or the engine stopped responding");
        }
        // The container never started, so only the engine has written to the job log. It may add a
        // hint after its error.
        let log = job.0.log.tail();
        let log = String::from_utf8_lossy(&log);
        let line = log.lines().rfind(|line| !line.is_empty() && !line.contains(" --help'"));
        let error = state["Error"].as_str().filter(|error| !error.is_empty());
        let message = error.or(line).unwrap_or_default().to_owned();
        let is_missing =
            |error: &str| error.contains("No such image") || error.contains("not known");
        let cause = match self.command(&["image", "inspect", "--", image]).output().await {
            Ok(_) => Cause::NotStarted(message),
            Err(error) if is_missing(&error.to_string()) => Cause::MissingImage(message),
            Err(_) => Cause::Other(message),
        };
        Exit::Failed(cause, None)
    }
}

/// Formats a line of an env file. The format has no quoting, and a line with only a name would copy
/// that variable from the engine's environment.
fn env_file_line(name: &str, value: &str) -> Result<String> {
    if name.starts_with('#') || name.contains(char::is_whitespace) || value.contains(['\n', '\r']) {
        return Err(format!(
            "cannot pass variable '{name}' to a container: invalid name or line break in the value"
        )
        .into());
    }
    Ok(format!("{name}={value}\n"))
}

//! Builds the commands that run a job in a container, using options common to Docker and Podman.

use boomerang_wire::proto::{self, container::Pull};

use super::Result;
use super::engine::{Capabilities, Engine};
use super::exec::Exec;

/// Container engines copy these variables (and their lowercase forms) from the host into the
/// container, unless an argument overrides them. They may contain proxy passwords.
const PROXIES: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "ALL_PROXY", "NO_PROXY"];

pub(super) struct Container<'a> {
    pub name: &'a str,
    pub image: proto::Container,
    pub resources: proto::Resources,
    /// Empty means the image's default user.
    pub user: String,
    pub exec: Exec,
}

impl Container<'_> {
    /// Returns the commands that run and remove the container.
    pub fn commands(self, engine: &Engine, capabilities: &Capabilities) -> Result<(Exec, Exec)> {
        let Self { name, image, resources, user, exec } = self;
        let base = Exec { env: engine.env.clone(), ..Exec::default() };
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
        let fixed_args = [
            engine.program.as_str(),
            "run",
            "--name",
            name,
            "--interactive",
            "--stop-timeout=0",
            "--security-opt=no-new-privileges",
            "--log-driver=none",
            pull,
        ];
        let mut argv = fixed_args.map(String::from).to_vec();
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
        argv.extend(capabilities.pids.then(|| format!("--pids-limit={}", engine.pids_limit)));
        for upper in PROXIES {
            let lower = upper.to_lowercase();
            let value = exec.env.get(&lower).or(exec.env.get(upper)).map_or("", String::as_str);
            argv.extend([format!("--env={upper}={value}"), format!("--env={lower}={value}")]);
        }
        argv.extend(["--".into(), image.image]);
        argv.extend(exec.argv);
        let remove = [engine.program.as_str(), "rm", "--force", "--volumes", name]
            .map(String::from)
            .to_vec();
        Ok((
            Exec { argv, env_file, input: exec.input, ..base.clone() },
            Exec { argv: remove, ..base },
        ))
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

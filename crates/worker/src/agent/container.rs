//! One container for one run, by the command line that docker and podman share.

use boomerang_wire::proto::{self, container::Pull};

use super::Result;
use super::engine::{Abilities, Engine};
use super::exec::Exec;

/// Variables, also in lower case, that engines fill with the machine's proxies and their passwords unless an argument sets them.
const PROXIES: [&str; 5] = ["HTTP_PROXY", "HTTPS_PROXY", "FTP_PROXY", "ALL_PROXY", "NO_PROXY"];

pub(super) struct Container<'a> {
    pub name: &'a str,
    pub image: proto::Container,
    pub needs: proto::Resources,
    /// Empty is the image's own.
    pub user: String,
    pub inside: Exec,
}

impl Container<'_> {
    /// The commands that run it and remove it.
    pub fn commands(self, engine: &Engine, can: &Abilities) -> Result<(Exec, Exec)> {
        let Self { name, image, needs, user, inside } = self;
        let base = Exec { env: engine.env.clone(), ..Exec::default() };
        let env_file = Some(inside.env.iter().map(|(name, value)| line(name, value)).collect::<Result<String>>()?);
        let pull = match image.pull() {
            Pull::IfMissing => "--pull=missing",
            Pull::Always => "--pull=always",
            Pull::Never => "--pull=never",
        };
        // Without a stop timeout of 0, podman's `rm --force` waits ten seconds before it kills.
        let fixed = [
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
        let mut argv = fixed.map(String::from).to_vec();
        if needs.cpu_millis > 0 {
            argv.push(format!("--cpus={}", f64::from(needs.cpu_millis.max(10)) / 1_000.0));
        }
        if needs.memory_bytes > 0 {
            argv.extend(["memory", "memory-swap"].map(|flag| format!("--{flag}={}", needs.memory_bytes)));
        }
        argv.extend((!user.is_empty()).then(|| format!("--user={user}")));
        argv.extend((!inside.folder.is_empty()).then(|| format!("--workdir={}", inside.folder)));
        argv.extend(can.pids.then(|| format!("--pids-limit={}", engine.pids_limit)));
        for upper in PROXIES {
            let lower = upper.to_lowercase();
            let value = inside.env.get(&lower).or(inside.env.get(upper)).map_or("", String::as_str);
            argv.extend([format!("--env={upper}={value}"), format!("--env={lower}={value}")]);
        }
        argv.extend(["--".into(), image.image]);
        argv.extend(inside.argv);
        let remove = [engine.program.as_str(), "rm", "--force", "--volumes", name].map(String::from).to_vec();
        Ok((Exec { argv, env_file, input: inside.input, ..base.clone() }, Exec { argv: remove, ..base }))
    }
}

/// A line of an env file. That has no quoting, and a line with a bare name would copy a variable of the engine.
fn line(name: &str, value: &str) -> Result<String> {
    if name.starts_with('#') || name.contains(char::is_whitespace) || value.contains(['\n', '\r']) {
        return Err(format!("a container cannot get the variable '{name}': it has a line break or an odd name").into());
    }
    Ok(format!("{name}={value}\n"))
}

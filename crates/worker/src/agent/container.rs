//! One container for one run, by the command line that docker and podman share.

use boomerang_wire::proto::{self, container::Pull};

use super::exec::Exec;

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
    pub fn commands(self, engine: &str) -> (Exec, Exec) {
        let Self { name, image, needs, user, inside } = self;
        // The engine gets the agent's environment and never the job's, which could name another daemon or a library to load.
        let env = std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let base = Exec { env: env.filter(|(name, _)| !name.starts_with("BOOMERANG_")).collect(), ..Exec::default() };
        let pull = match image.pull() {
            Pull::IfMissing => "--pull=missing",
            Pull::Always => "--pull=always",
            Pull::Never => "--pull=never",
        };
        // Without a stop timeout of 0, podman's `rm --force` waits ten seconds before it kills.
        let fixed = [
            engine,
            "run",
            "--name",
            name,
            "--interactive",
            "--stop-timeout=0",
            "--security-opt=no-new-privileges",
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
        argv.extend(inside.env.iter().map(|(name, value)| format!("--env={name}={value}")));
        argv.extend(["--".into(), image.image]);
        argv.extend(inside.argv);
        let remove = [engine, "rm", "--force", "--volumes", name].map(String::from).to_vec();
        (Exec { argv, input: inside.input, ..base.clone() }, Exec { argv: remove, ..base })
    }
}

//! Generates node certificates for a test cluster with `boomerang certs`, as an operator would.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::{clear_boomerang_env, log_tail};

const LOG_LINES: usize = 5;

/// A directory of certificates and keys.
#[derive(Debug, Clone)]
pub struct Certs(PathBuf);

impl Certs {
    /// Generates a certificate for each `(name, hosts)` pair that does not have one yet. Blocks
    /// until `boomerang certs` exits.
    pub fn generate<'a>(
        boomerang: &Path,
        dir: &Path,
        nodes: impl IntoIterator<Item = (String, &'a str)>,
    ) -> io::Result<Self> {
        let certs = Self(dir.to_owned());
        let missing = nodes.into_iter().filter(|(name, _)| !certs.file(name, "pem").exists());
        let nodes: Vec<String> = missing.map(|(name, hosts)| format!("{name},{hosts}")).collect();
        if nodes.is_empty() {
            return Ok(certs);
        }
        std::fs::create_dir_all(dir)?;
        let log = dir.join("log");
        let mut command = Command::new(boomerang);
        clear_boomerang_env(&mut command);
        command.arg("certs").arg("--out").arg(dir);
        for node in &nodes {
            command.args(["--node", node]);
        }
        let file = std::fs::File::create(&log)?;
        let status = command
            .stdin(std::process::Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .status()
            .map_err(|error| {
                io::Error::other(format!("cannot start {}: {error}", boomerang.display()))
            })?;
        if !status.success() {
            return Err(io::Error::other(format!(
                "cannot generate certificates: {}",
                log_tail(&log, LOG_LINES)
            )));
        }
        Ok(certs)
    }

    /// The peer TLS flags of `boomerang serve` for the node `name`.
    pub fn flags(&self, name: &str) -> [String; 6] {
        let file = |name, extension| self.file(name, extension).display().to_string();
        let flag = str::to_owned;
        [
            flag("--peer-cert"),
            file(name, "pem"),
            flag("--peer-key"),
            file(name, "key"),
            flag("--peer-ca"),
            file("ca", "pem"),
        ]
    }

    fn file(&self, name: &str, extension: &str) -> PathBuf {
        self.0.join(format!("{name}.{extension}"))
    }
}

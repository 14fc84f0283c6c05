//! An etcd server for test clusters.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cluster::READY_TIMEOUT;
use crate::{Certs, Process, free_address};

const NAME: &str = "etcd";

/// The configuration of an etcd server, reused across restarts.
#[derive(Debug)]
pub struct Etcd {
    /// Client address, as `IP:port`. `peer` has the same format.
    pub client: String,
    pub peer: String,
    /// Data directory. Its contents survive a restart.
    pub data: PathBuf,
    pub log: PathBuf,
    /// Enables TLS and requires client certificates. The server uses the certificate named `etcd`.
    pub tls: Option<Certs>,
}

impl Etcd {
    /// An etcd without TLS, with its files in `dir`.
    pub fn new(dir: &Path, client: String, peer: String) -> Self {
        Self { client, peer, data: dir.join(NAME), log: dir.join("logs/etcd.log"), tls: None }
    }

    pub fn on_free_ports(dir: &Path) -> io::Result<Self> {
        Ok(Self::new(dir, free_address()?, free_address()?))
    }

    /// The client URL, for `--etcd`.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.client)
    }

    /// Starts etcd on its existing data, if any. `command` must be `etcd` or a wrapper that execs
    /// it. etcd is ready when [`Process::first_line`] returns.
    pub fn start(&self, command: &mut Command) -> io::Result<Process> {
        self.start_member(NAME, &format!("{NAME}=http://{}", self.peer), command)
    }

    /// Like [`Self::start`], for the member `name` of `initial_cluster`, which is a list of
    /// `name=peer URL`. A member is not ready until a majority has started.
    pub fn start_member(
        &self,
        name: &str,
        initial_cluster: &str,
        command: &mut Command,
    ) -> io::Result<Process> {
        let client = self.url();
        let peer = format!("http://{}", self.peer);
        command
            .args(["--name", name, "--logger", "zap", "--log-level", "warn", "--data-dir"])
            .arg(&self.data);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", initial_cluster]);
        if let Some(certs) = &self.tls {
            let [_, cert, _, key, _, ca] = certs.flags(NAME);
            command.args([
                "--cert-file",
                &cert,
                "--key-file",
                &key,
                "--trusted-ca-file",
                &ca,
                "--client-cert-auth",
            ]);
        }
        Process::start_notifying(NAME, command, &self.log)
    }

    /// Like [`Self::start`], and waits until etcd is ready.
    pub async fn start_and_wait(&self, command: &mut Command) -> io::Result<Process> {
        self.log.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let process = self.start(command).map_err(|error| {
            io::Error::other(format!("{error}; run 'make setup' to install missing tools"))
        })?;
        process.first_line(READY_TIMEOUT).await.map_err(io::Error::other)?;
        Ok(process)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    use super::*;
    use crate::NotReadyCause;

    #[tokio::test]
    async fn etcd_restarts_and_early_exit_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let etcd = Etcd::on_free_ports(dir.path()).unwrap();
        for _ in 0..2 {
            let process = etcd.start_and_wait(&mut Command::new("etcd")).await.unwrap();
            TcpStream::connect(&etcd.client).expect("etcd should accept connections");
            process.kill().await;
        }
        std::fs::remove_dir_all(&etcd.data).unwrap();
        std::fs::write(&etcd.data, "not a directory").unwrap();
        let process = etcd.start(&mut Command::new("etcd")).unwrap();
        let error = process.first_line(Duration::MAX).await.unwrap_err();
        assert!(matches!(error.cause, NotReadyCause::Exited(_)), "{error}");
    }
}

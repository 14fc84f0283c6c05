//! The etcd of a cluster: one, alone.

use std::io;
use std::path::PathBuf;
use std::process::Command;

use crate::{Certs, Process};

const NAME: &str = "etcd";

/// Where an etcd is, over all of its processes.
#[derive(Debug)]
pub struct Etcd {
    /// Addresses, each `IP:port`.
    pub client: String,
    pub peer: String,
    /// Its folder. What is in it survives its process.
    pub data: PathBuf,
    pub log: PathBuf,
    /// With certificates it takes only those who have one as well. Its own are called `etcd`.
    pub tls: Option<Certs>,
}

impl Etcd {
    /// For `--etcd`.
    pub fn url(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.client)
    }

    /// Starts `command`, which is or becomes `etcd`, on what it held before, if anything. It
    /// serves when [`Process::line`] has something to say.
    pub fn start(&self, command: &mut Command) -> io::Result<Process> {
        let (client, peer) = (self.url(), format!("http://{}", self.peer));
        command.args(["--name", NAME, "--logger", "zap", "--log-level", "warn", "--data-dir"]).arg(&self.data);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &format!("{NAME}={peer}")]);
        if let Some(certs) = &self.tls {
            let [_, cert, _, key, _, ca] = certs.flags(NAME);
            command.args(["--cert-file", &cert, "--key-file", &key, "--trusted-ca-file", &ca, "--client-cert-auth"]);
        }
        Process::start_notifying(NAME, command, &self.log)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;
    use std::time::Duration;

    use super::*;
    use crate::{Cause, OwnAddress};

    const WITHIN: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn an_etcd_is_ready_again_on_what_it_held_and_one_that_ends_is_not_waited_for() {
        let folder = tempfile::tempdir().unwrap();
        let (client, peer) = (OwnAddress::take().unwrap(), OwnAddress::take().unwrap());
        let etcd = Etcd {
            client: client.to_string(),
            peer: peer.to_string(),
            data: folder.path().join("data"),
            log: folder.path().join("log"),
            tls: None,
        };
        for _ in 0..2 {
            let process = etcd.start(&mut Command::new("etcd")).unwrap();
            process.line(WITHIN).await.unwrap();
            TcpStream::connect(&etcd.client).expect("it serves");
            process.kill().await;
        }
        std::fs::remove_dir_all(&etcd.data).unwrap();
        std::fs::write(&etcd.data, "no room for data").unwrap();
        let process = etcd.start(&mut Command::new("etcd")).unwrap();
        let error = process.line(Duration::MAX).await.unwrap_err();
        assert!(matches!(error.cause, Cause::Ended(_)), "{error}");
    }
}

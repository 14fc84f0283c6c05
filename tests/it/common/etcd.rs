//! A real etcd process, on free ports and in a temporary directory.

use std::process::Command;

use boomerang_testkit::{Certs, Process, Signal, blocking, log_tail};
use tempfile::TempDir;

use super::TIMEOUT;

pub struct Etcd {
    config: boomerang_testkit::Etcd,
    process: Process,
    _dir: TempDir,
}

#[allow(clippy::needless_pass_by_ref_mut, reason = "stopping etcd requires exclusive access")]
impl Etcd {
    pub fn start() -> Self {
        Self::start_with(None)
    }

    /// Starts an etcd that requires client certificates. It serves the certificate named `etcd` in
    /// `certs`.
    pub fn start_with_tls(certs: &Certs) -> Self {
        Self::start_with(Some(certs.clone()))
    }

    fn start_with(tls: Option<Certs>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = boomerang_testkit::Etcd::on_free_ports(dir.path()).unwrap();
        let config = boomerang_testkit::Etcd { tls, ..config };
        Self { process: start(&config), config, _dir: dir }
    }

    /// Starts the members of one etcd cluster. They cannot be restarted.
    pub fn start_members(count: usize) -> Vec<Self> {
        let mut configs = Vec::new();
        let mut initial_cluster = Vec::new();
        for index in 0..count {
            let dir = tempfile::tempdir().unwrap();
            let config = boomerang_testkit::Etcd::on_free_ports(dir.path()).unwrap();
            std::fs::create_dir_all(config.log.parent().unwrap()).unwrap();
            let name = format!("member-{index}");
            initial_cluster.push(format!("{name}=http://{}", config.peer));
            configs.push((name, config, dir));
        }
        let initial_cluster = initial_cluster.join(",");
        let mut members = Vec::new();
        for (name, config, dir) in configs {
            let process = config.start_member(&name, &initial_cluster, &mut Command::new("etcd"));
            members.push(Self { process: process.unwrap(), config, _dir: dir });
        }
        for member in &members {
            blocking(member.process.first_line(TIMEOUT)).unwrap_or_else(|error| panic!("{error}"));
        }
        members
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// The value for `--etcd`.
    pub fn url(&self) -> String {
        self.config.url()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        blocking(self.process.kill());
    }

    /// Restarts with the same data and ports.
    pub fn restart(&mut self) {
        self.kill();
        self.process = start(&self.config);
    }

    /// Deletes all data and restarts on the same ports.
    pub fn wipe_and_restart(&mut self) {
        self.kill();
        std::fs::remove_dir_all(&self.config.data).unwrap();
        self.restart();
    }

    /// Deletes the keys of all clusters, as the restore runbook does for one.
    pub fn delete_keys(&self) {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let mut client = etcd_client::Client::connect([self.url()], None).await.unwrap();
            let options = etcd_client::DeleteOptions::new().with_prefix();
            client.delete("/boomerang/", Some(options)).await.unwrap();
        });
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("end of the etcd log:\n{}", log_tail(&self.config.log, 10));
        }
    }
}

fn start(config: &boomerang_testkit::Etcd) -> Process {
    blocking(config.start_and_wait(&mut Command::new("etcd")))
        .unwrap_or_else(|error| panic!("{error}"))
}

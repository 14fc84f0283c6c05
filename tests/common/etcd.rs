//! A real etcd process, on free ports and in a temporary directory.

use std::process::Command;

use boomerang_testkit::{Certs, Process, blocking, log_tail};
use tempfile::TempDir;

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

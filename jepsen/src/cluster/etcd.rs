//! A single etcd member that runs on its own machine.

use std::io;
use std::path::Path;
use std::sync::Arc;

use boomerang_core::locks::Mutex;
use boomerang_testkit::Process;

use super::cleanup::TestRun;
use super::create_empty_log;
use super::environment::Environment;
use super::links::Host;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

pub(super) struct Etcd {
    host: Host,
    pub config: boomerang_testkit::Etcd,
    process: Mutex<Option<Arc<Process>>>,
    /// Held while etcd is being started, killed or wiped, because two faults may do so at once.
    pub lifecycle_lock: tokio::sync::Mutex<()>,
}

impl Etcd {
    pub fn new(
        environment: &Environment,
        run: &TestRun,
        host: Host,
        logs: &Path,
    ) -> io::Result<Self> {
        let config = boomerang_testkit::Etcd {
            client: environment.listen_address(host, CLIENT_PORT)?,
            peer: environment.listen_address(host, PEER_PORT)?,
            data: run.dir().join("etcd"),
            log: create_empty_log(logs, "etcd.log")?,
            tls: None,
        };
        Ok(Self {
            host,
            config,
            process: Mutex::new(None),
            lifecycle_lock: tokio::sync::Mutex::default(),
        })
    }

    /// Starts etcd on its existing data, if any. If etcd is already running, returns that process.
    pub fn start(&self, environment: &Environment, run: &TestRun) -> io::Result<Arc<Process>> {
        let mut process = self.process.lock();
        if let Some(process) = process.as_ref().filter(|process| process.exit_status().is_none()) {
            return Ok(process.clone());
        }
        let new_process =
            self.config.start(&mut environment.command(run, self.host, Path::new("etcd")))?;
        Ok(process.insert(Arc::new(new_process)).clone())
    }

    pub async fn kill(&self) {
        let process = self.process.lock().take();
        if let Some(process) = process {
            process.kill().await;
        }
    }
}

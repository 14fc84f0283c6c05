//! Runs one workload against one real node, which starts much faster than a cluster.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_testkit::{Process, ReservedAddress, clear_boomerang_env};
use jepsen::cluster::{find_binaries, server_program};
use jepsen::history::Recorder;
use jepsen::workload::{Target, WorkloadSettings, Workloads};
use tempfile::TempDir;

pub const TIMEOUT: Duration = Duration::from_secs(90);
const PASSWORD: &str = "a test's own password";

/// A node with a workload running against it.
pub struct Fixture {
    pub workload: Workloads,
    pub recorder: Recorder,
    pub node: Process,
    command: Command,
    dir: TempDir,
}

impl Fixture {
    pub async fn start(workload: &str, rate: u32, fault: Option<Fault>) -> Self {
        let binaries =
            find_binaries().expect("boomerang and boomtool are missing; run `make build`");
        let (dir, address) =
            (tempfile::tempdir().unwrap(), ReservedAddress::reserve().unwrap().leak().to_string());
        let server = binaries.join(server_program(fault.as_slice()));
        assert!(server.is_file(), "{} is missing; run `make build`", server.display());
        let mut command = Command::new(server);
        clear_boomerang_env(&mut command);
        command.args([
            "serve",
            "--tcp-addr",
            &address,
            "--http-addr",
            "127.0.0.1:0",
            "--peer-addr",
            "127.0.0.1:0",
        ]);
        command.args(["--shards", "2", "--disk-reserve", "1", "--admin-password", PASSWORD]);
        command.args(["--callback-allow", "127.0.0.1"]);
        command.arg("--data-dir").arg(dir.path().join("data"));
        command.envs(fault.map(|fault| (boomerang_faults::FAULTS_VARIABLE, fault.name())));
        let node = serve(&mut command, &dir).await;
        let target = Target {
            addresses: vec![address],
            password: PASSWORD.to_owned(),
            receiver_host: Ipv4Addr::LOCALHOST.into(),
        };
        let settings = WorkloadSettings { workloads: vec![workload.to_owned()], seed: 1, rate };
        let recorder = jepsen::run::recorder();
        let workload =
            Box::pin(Workloads::start(&target, &settings, recorder.clone())).await.unwrap();
        Self { workload, recorder, node, command, dir }
    }

    /// Kills the node and starts it again.
    pub async fn restart(&mut self) {
        self.node.kill().await;
        self.node = serve(&mut self.command, &self.dir).await;
    }
}

async fn serve(command: &mut Command, dir: &TempDir) -> Process {
    let node = Process::start("the node", command, &dir.path().join("log")).unwrap();
    node.wait_started(TIMEOUT).await.unwrap();
    node
}

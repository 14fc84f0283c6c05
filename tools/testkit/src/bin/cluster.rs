//! Implements `make cluster`: a local etcd and Boomerang nodes, with all files in one directory.
//!
//! ```text
//!   cluster up      start any process that is not running, and wait until it is ready
//!   cluster down    stop all processes and keep the data
//!   cluster status  list the processes
//! ```
//!
//! Environment variables:
//! - `BIN`: directory of the binaries
//! - `CLUSTER_DIR`: directory for data, logs, startup lines and PID files
//! - `NODES`: number of nodes
//! - `CLUSTER_HOST`: local address that all processes listen on
//! - `ETCD_PORT`: etcd's client port; its peer port is one higher
//! - `BOOMERANG_ADMIN_PASSWORD`: password of the `admin` client

use std::error::Error;
use std::ffi::OsStr;
use std::fmt::Display;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::str::FromStr;
use std::time::Duration;

use boomerang_testkit::{Certs, Etcd, Process, ProcessHandle, Signal, wait_all_started};
use tokio::signal::unix::{SignalKind, signal};

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a killed process to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const ETCD: &str = "etcd";

type CommandResult = Result<(), Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let subcommand = std::env::args().nth(1).unwrap_or_default();
    let result = match subcommand.as_str() {
        "up" => tokio::select! {
            result = up() => result,
            () = shutdown_signal() => Err("interrupted; stopped the processes that were just started".into()),
        },
        "down" => down(),
        "status" => status(),
        _ => {
            eprintln!("usage: cluster up|down|status");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
async fn shutdown_signal() {
    let mut signals = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()]
        .map(|kind| signal(kind).expect("cannot install a signal handler"));
    let [interrupt, terminate, hangup] = &mut signals;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
        _ = hangup.recv() => {}
    }
}

/// Starts the missing processes and waits until all are ready. If one exits before it is ready,
/// kills the others that this call started.
async fn up() -> CommandResult {
    let (dir, nodes, etcd_port) =
        (ClusterDir::from_env(), env_or("NODES", 3_u16)?, env_or("ETCD_PORT", 23_790_u16)?);
    let host = env_or("CLUSTER_HOST", "127.0.0.1".to_owned())?;
    // `offset` selects the port: 0 for TCP clients, 1 for HTTP, 2 for peers.
    let address = |number: u16, offset: u16| format!("{host}:{}", 9_963 + number * 10 + offset);
    let (bin, password) = (
        env_or("BIN", String::new())?,
        env_or("BOOMERANG_ADMIN_PASSWORD", "boomerang".to_owned())?,
    );
    std::fs::create_dir_all(dir.0.join("logs"))?;
    let etcd = Etcd {
        client: format!("{host}:{etcd_port}"),
        peer: format!("{host}:{}", etcd_port + 1),
        data: dir.0.join(ETCD),
        log: dir.log(ETCD),
        tls: None,
    };
    let mut ready_processes = Vec::new();
    if dir.running(ETCD).is_some() {
        print_line(format!("{ETCD} is already running"));
    } else {
        let process = etcd.start(Command::new(ETCD).process_group(0));
        let process = process
            .map_err(|error| format!("{error}; run 'make setup' to install missing tools"))?;
        dir.record_pid(ETCD, &process)?;
        process.first_line(READY_TIMEOUT).await?;
        ready_processes.push(process);
    }
    let mut starting_nodes = Vec::new();
    let boomerang = Path::new(&bin).join("boomerang");
    let certs = Certs::generate(
        &boomerang,
        &dir.0.join("certs"),
        (1..=nodes).map(|number| (node(number), &*host)),
    )?;
    for number in 1..=nodes {
        let name = node(number);
        if dir.running(&name).is_some() {
            if !dir.startup_file(&name).exists() {
                return Err(format!(
                    "{name} is running but not ready; run 'make cluster-down' and start again"
                )
                .into());
            }
            print_line(format!("{name} is already running"));
            continue;
        }
        let [tcp, http, peer] = [0, 1, 2].map(|offset| address(number, offset));
        let mut command = Command::new(&boomerang);
        command
            .arg("serve")
            .args(["--node-id", &number.to_string(), "--data-dir"])
            .arg(dir.0.join(&name));
        command.args([
            "--tcp-addr",
            &tcp,
            "--http-addr",
            &http,
            "--peer-addr",
            &peer,
            "--etcd",
            &etcd.url(),
        ]);
        command.args(["--bootstrap-expect", &nodes.to_string()]).args(certs.flags(&name));
        // Callback receivers also run on this machine.
        command.args(["--callback-allow", "127.0.0.0/8"]);
        // Pass the password in the environment, because any local user can read command-line
        // arguments.
        command.env("BOOMERANG_ADMIN_PASSWORD", &password).env_remove("BOOMERANG_PEERS");
        let process = Process::start(&name, command.process_group(0), &dir.log(&name))?;
        dir.record_pid(&name, &process)?;
        starting_nodes.push((name, process));
    }
    // Wait concurrently, because no node is ready until a quorum is running.
    wait_all_started(starting_nodes.iter().map(|(_, process)| process), READY_TIMEOUT).await?;
    for (name, process) in starting_nodes {
        std::fs::write(dir.startup_file(&name), process.first_line(READY_TIMEOUT).await?)?;
        ready_processes.push(process);
    }
    // Detach before printing, so that a closed stdout does not kill the processes.
    ready_processes.into_iter().for_each(Process::detach);
    for number in 1..=nodes {
        let line = std::fs::read_to_string(dir.startup_file(&node(number)))?;
        print_line(format!("node {number} is ready: {}", line.trim_end()));
    }
    let (dir, addresses) =
        (dir.0.display(), (1..=nodes).map(|number| address(number, 0)).collect::<Vec<_>>());
    print_line(format!(
        "
Logs are in {dir}/logs. Try it (the password of 'admin' is '{password}'):
  export BOOMERANG_ADDR={} BOOMERANG_CLIENT=admin BOOMERANG_PASSWORD={password}
  {bin}/boomtool cluster status
  {bin}/boomtool listen --tcp 127.0.0.1:9000 --count 1 &
  {bin}/boomtool task create 'hello from a cluster' --delay 3s --callback tcp://127.0.0.1:9000
  kill -9 $(cat {dir}/node-1.pid)     # then register again: two of three nodes are a quorum
  make cluster                           # restarts stopped nodes
  make cluster-down",
        addresses.join(",")
    ));
    Ok(())
}

/// Stops all nodes concurrently, then etcd.
fn down() -> CommandResult {
    let dir = ClusterDir::from_env();
    let nodes = dir.names().into_iter().filter(|name| name != ETCD).collect();
    for names in [nodes, vec![ETCD.to_owned()]] {
        let running: Vec<(&String, ProcessHandle)> =
            names.iter().filter_map(|name| Some((name, dir.running(name)?))).collect();
        running.iter().for_each(|(_, process)| process.signal(Signal::TERM));
        for (name, process) in running {
            if !process.exits_within(STOP_TIMEOUT) {
                return Err(format!("{name} did not stop in time after SIGTERM").into());
            }
        }
        names.iter().for_each(|name| dir.remove_state_files(name));
    }
    print_line(format!("stopped; the data is in {}", dir.0.display()));
    Ok(())
}

fn status() -> CommandResult {
    let dir = ClusterDir::from_env();
    let names = dir.names();
    if names.is_empty() {
        print_line("no processes are running".to_owned());
    }
    for name in names {
        match (dir.running(&name), dir.pid(&name)) {
            (Some(_), Some(pid)) => print_line(format!("{name} is running, pid {pid}")),
            _ => print_line(format!("{name} is not running")),
        }
    }
    Ok(())
}

/// The directory that holds the cluster's data, logs and PID files.
struct ClusterDir(PathBuf);

impl ClusterDir {
    fn from_env() -> Self {
        Self(std::env::var_os("CLUSTER_DIR").unwrap_or_else(|| ".boomerang-cluster".into()).into())
    }

    fn log(&self, name: &str) -> PathBuf {
        self.0.join("logs").join(format!("{name}.log"))
    }

    /// The file that holds a node's startup line, the JSON that it prints once it is ready.
    fn startup_file(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.out"))
    }

    fn pid_file(&self, name: &str) -> PathBuf {
        self.0.join(format!("{name}.pid"))
    }

    fn pid(&self, name: &str) -> Option<u32> {
        std::fs::read_to_string(self.pid_file(name)).ok()?.trim().parse().ok()
    }

    /// Returns the process in the PID file, or `None` if it has exited or its PID was reused.
    fn running(&self, name: &str) -> Option<ProcessHandle> {
        let pid = self.pid(name)?;
        // Open the pidfd before checking the command line. If the PID is reused after the check,
        // the pidfd still refers to the process that was checked.
        let process = ProcessHandle::open(pid).ok()?;
        let proc = PathBuf::from(format!("/proc/{pid}"));
        let command = std::fs::read(proc.join("cmdline")).ok()?;
        if command.is_empty() {
            // The process was killed and is exiting. Wait, because it still holds its data
            // directory and ports.
            process.exits_within(KILL_TIMEOUT);
            return None;
        }
        // The process is ours if one of its arguments is our data directory. Compare canonical
        // paths, because the process may have been started with a different path to the same
        // directory.
        let (data, cwd) =
            (self.0.join(name).canonicalize().ok()?, proc.join("cwd").canonicalize().ok()?);
        let mut arguments = command.split(|byte| *byte == 0).map(OsStr::from_bytes);
        let is_ours = arguments
            .any(|argument| cwd.join(argument).canonicalize().is_ok_and(|path| path == data));
        is_ours.then_some(process)
    }

    /// Writes the PID file of a starting process and removes any stale startup line.
    fn record_pid(&self, name: &str, process: &Process) -> CommandResult {
        self.remove_state_files(name);
        Ok(std::fs::write(self.pid_file(name), format!("{}\n", process.pid()))?)
    }

    fn remove_state_files(&self, name: &str) {
        let _ = std::fs::remove_file(self.pid_file(name));
        let _ = std::fs::remove_file(self.startup_file(name));
    }

    /// Sorted names of all processes that have a PID file.
    fn names(&self) -> Vec<String> {
        let files = std::fs::read_dir(&self.0).into_iter().flatten().flatten();
        let name = |file: std::fs::DirEntry| {
            Some(file.file_name().to_str()?.strip_suffix(".pid")?.to_owned())
        };
        let mut names: Vec<String> = files.filter_map(name).collect();
        names.sort();
        names
    }
}

fn print_line(line: String) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

fn node(number: u16) -> String {
    format!("node-{number}")
}

fn env_or<T: FromStr<Err: Display>>(name: &str, default: T) -> Result<T, String> {
    match std::env::var(name) {
        Ok(text) => text.parse().map_err(|error| format!("{name} is '{text}': {error}")),
        Err(_) => Ok(default),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    use super::*;

    #[test]
    fn process_is_identified_by_canonical_data_dir() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("cluster");
        std::fs::create_dir_all(dir.join("node-1")).unwrap();
        let dir = ClusterDir(dir);
        assert!(
            dir.running("node-1").is_none(),
            "no process should be found before one is started"
        );
        let mut command = Command::new("sh");
        // The shell blocks on stdin, which stays open.
        command
            .args(["-c", "echo ready; read line", "sh", "cluster/node-1"])
            .current_dir(temp.path());
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // Wait for output. For a few microseconds after it starts, a process has an empty `cmdline`
        // and looks dead.
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line, "ready\n");
        std::fs::write(dir.pid_file("node-1"), format!("{}\n", child.id())).unwrap();
        assert_eq!(dir.names(), ["node-1"]);
        let running = dir.running("node-1").expect("the process should be running");
        std::fs::create_dir(dir.0.join("node-2")).unwrap();
        std::fs::write(dir.pid_file("node-2"), format!("{}\n", child.id())).unwrap();
        assert!(dir.running("node-2").is_none(), "node-1's process should not be taken for node-2");
        running.signal(Signal::TERM);
        assert!(running.exits_within(STOP_TIMEOUT), "the process should exit on SIGTERM");
        child.wait().unwrap();
        assert!(dir.running("node-1").is_none(), "an exited process should not be found");
        dir.remove_state_files("node-1");
        assert_eq!(dir.names(), ["node-2"]);
    }
}

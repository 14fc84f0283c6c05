//! Runs `boomerang serve` and the command-line tools as child processes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

pub use boomerang_testkit::CommandOutput;
use boomerang_testkit::{
    Certs, Process, ReservedAddress, Signal, StartupInfo, blocking, clear_boomerang_env, log_tail,
    run as run_command, wait_all_started,
};
use tempfile::TempDir;

use super::legacy::Client;
use super::{TIMEOUT, eventually, http_get};

pub const ADMIN_PASSWORD: &str = "boomerang-test";
/// Timeout for `boomtool` and `boomerang-bench`.
pub const TOOL_TIMEOUT: Duration = Duration::from_secs(200);
/// The server binary that supports injected faults and panics.
pub const FAULTY_SERVER: &str = env!("CARGO_BIN_EXE_boomerang-faulty");
/// Number of server log lines printed when a test fails.
const LOG_TAIL_LINES: usize = 40;

/// A node in a child process, which is killed on drop.
pub struct NodeProcess {
    pub started: StartupInfo,
    /// Time until this node, and all nodes started with it, had printed the startup line that
    /// signals readiness.
    pub startup_time: Duration,
    process: Process,
    spec: NodeSpec,
}

#[allow(clippy::needless_pass_by_ref_mut, reason = "stopping a node requires exclusive access")]
impl NodeProcess {
    /// Starts a node with [`ADMIN_PASSWORD`] and `flags`.
    pub fn start(flags: &[&str]) -> Self {
        let flags: Vec<&str> =
            ["--admin-password", ADMIN_PASSWORD].iter().chain(flags).copied().collect();
        Self::start_with(&flags)
    }

    /// Starts `boomerang dev`.
    pub fn start_dev() -> Self {
        Self::start_dev_with(&[])
    }

    /// Starts `boomerang dev` with `flags`.
    pub fn start_dev_with(flags: &[&str]) -> Self {
        Self::start_one(NodeSpec { command: "dev", ..NodeSpec::new(owned(flags)) })
    }

    /// Starts one node per flag list. They start concurrently, because a cluster node is not ready
    /// without its peers.
    pub fn start_all(flags: &[Vec<String>]) -> Vec<Self> {
        let password_flags = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        Self::start_specs(
            flags
                .iter()
                .map(|flags| NodeSpec::new([&password_flags[..], flags].concat()))
                .collect(),
        )
    }

    /// Like [`Self::start_all`], with a data directory per node. `None` selects a temporary
    /// directory.
    pub fn start_all_in(data_dirs: &[Option<PathBuf>], flags: &[Vec<String>]) -> Vec<Self> {
        let password_flags = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let specs = data_dirs.iter().zip(flags).map(|(dir, flags)| {
            let spec = NodeSpec::new([&password_flags[..], flags].concat());
            let data_dir = dir.clone().unwrap_or_else(|| spec.data_dir.clone());
            NodeSpec { data_dir, ..spec }
        });
        Self::start_specs(specs.collect())
    }

    /// Like [`Self::start_all`], with a fault from `boomerang_faults` injected into each node.
    pub fn start_all_with_fault(flags: &[Vec<String>], fault: &'static str) -> Vec<Self> {
        let password_flags = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let spec = |flags: &Vec<String>| NodeSpec {
            fault: Some(fault),
            ..NodeSpec::new([&password_flags[..], flags].concat())
        };
        Self::start_specs(flags.iter().map(spec).collect())
    }

    /// Like [`Self::start_all`], with a replacement for `/etc/hosts` per node. Requires root.
    pub fn start_all_with_hosts(hosts: &[PathBuf], flags: &[Vec<String>]) -> Vec<Self> {
        let password_flags = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let specs = hosts.iter().zip(flags).map(|(hosts, flags)| NodeSpec {
            bind_mount: Some((hosts.clone(), "/etc/hosts")),
            ..NodeSpec::new([&password_flags[..], flags].concat())
        });
        Self::start_specs(specs.collect())
    }

    /// Like [`Self::start_all`], running `release`.
    pub fn start_all_with_release(release: &Release, flags: &[Vec<String>]) -> Vec<Self> {
        let password_flags = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let spec = |flags: &Vec<String>| NodeSpec {
            release: release.clone(),
            ..NodeSpec::new([&password_flags[..], flags].concat())
        };
        Self::start_specs(flags.iter().map(spec).collect())
    }

    /// Starts a node that may open at most `file_limit` file descriptors.
    pub fn start_with_file_limit(file_limit: u32, flags: &[&str]) -> Self {
        let flags = owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat());
        Self::start_one(NodeSpec { file_limit: Some(file_limit), ..NodeSpec::new(flags) })
    }

    /// Starts a node that uses this `resolv.conf` instead of the machine's. Requires root.
    pub fn start_with_resolv_conf(resolv_conf: &Path, flags: &[&str]) -> Self {
        let flags = owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat());
        Self::start_one(NodeSpec {
            bind_mount: Some((resolv_conf.to_owned(), "/etc/resolv.conf")),
            ..NodeSpec::new(flags)
        })
    }

    /// Starts a node with a panic injected into `component`. The component must be one that starts
    /// on demand, so that the node becomes ready first.
    pub fn start_panicking(component: &'static str, flags: &[&str]) -> Self {
        let flags = owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat());
        Self::start_one(NodeSpec { panicking_component: Some(component), ..NodeSpec::new(flags) })
    }

    /// Starts a node without waiting for it to become ready. `started` holds placeholder values.
    pub fn start_unready(flags: &[&str]) -> Self {
        let spec = NodeSpec::new(owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat()));
        let process = spawn(&spec);
        let placeholder = SocketAddr::from(([127, 0, 0, 1], 0));
        let started = StartupInfo {
            node_id: 0,
            tcp: placeholder,
            http: placeholder,
            peer: None,
            faktory: None,
        };
        Self { started, startup_time: Duration::ZERO, process, spec }
    }

    /// Like [`Self::start`], without setting the admin password.
    pub fn start_with(flags: &[&str]) -> Self {
        Self::start_one(NodeSpec::new(owned(flags)))
    }

    /// Starts a node whose client port stays the same across restarts.
    pub fn start_on_fixed_port(flags: &[&str]) -> Self {
        let address = free_address();
        let flags: Vec<&str> = ["--tcp-addr", &address].iter().chain(flags).copied().collect();
        Self::start(&flags)
    }

    /// Starts a node in `data_dir`, on a fixed client port.
    pub fn start_in(data_dir: &Path, flags: &[&str]) -> Self {
        let address = free_address();
        let base_flags = ["--tcp-addr", &address, "--admin-password", ADMIN_PASSWORD];
        let flags: Vec<&str> = base_flags.iter().chain(flags).copied().collect();
        Self::start_one(NodeSpec { data_dir: data_dir.to_owned(), ..NodeSpec::new(owned(&flags)) })
    }

    fn start_one(spec: NodeSpec) -> Self {
        Self::start_specs(vec![spec]).remove(0)
    }

    fn start_specs(specs: Vec<NodeSpec>) -> Vec<Self> {
        let running = spawn_and_wait(&specs.iter().collect::<Vec<_>>());
        let nodes = specs.into_iter().zip(running);
        nodes
            .map(|(spec, (process, started, startup_time))| Self {
                started,
                startup_time,
                process,
                spec,
            })
            .collect()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.spec.data_dir.clone()
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        blocking(self.process.kill());
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Sends SIGTERM, waits for the process to exit, and returns its exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        let status = blocking(self.process.stop(TIMEOUT));
        status.unwrap_or_else(|| panic!("node did not exit within {TIMEOUT:?} of SIGTERM")).code()
    }

    /// Restarts on the same data directory, after [`NodeProcess::kill`] or
    /// [`NodeProcess::terminate`]. Ports change unless flags fix them.
    pub fn restart(&mut self) {
        assert!(
            self.exit_code().is_some(),
            "cannot restart a node that is still running (pid {})",
            self.pid()
        );
        (self.process, self.started, self.startup_time) = spawn_and_wait(&[&self.spec]).remove(0);
    }

    /// Like [`Self::restart`], for a node that cannot become ready yet. Its ports must be fixed.
    pub fn restart_unready(&mut self) {
        assert!(self.exit_code().is_some(), "cannot restart a node that is still running");
        self.process = spawn(&self.spec);
    }

    pub fn wait_until_ready(&self) {
        blocking(self.process.wait_started(TIMEOUT)).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Restarts with the clock advanced by `downtime`, as if the node had been down that long.
    pub fn restart_after(&mut self, downtime: Duration) {
        self.restart_with_clock(i64::try_from(downtime.as_micros()).unwrap());
    }

    /// Restarts with the clock `ahead_us` microseconds ahead, or behind if negative.
    pub fn restart_with_clock(&mut self, ahead_us: i64) {
        let clock = self.spec.temp.path().join("clock");
        std::fs::write(&clock, format!("{ahead_us} 0")).unwrap();
        self.spec.flags.extend(["--test-clock".to_owned(), clock.to_str().unwrap().to_owned()]);
        self.restart();
    }

    /// Restarts as another release, with the same data directory and flags.
    pub fn restart_as(&mut self, release: &Release) {
        self.spec.release = release.clone();
        self.restart();
    }

    /// Runs a release that is expected to fail at startup, and returns its output.
    pub fn run_until_exit_as(&mut self, release: &Release) -> CommandOutput {
        self.spec.release = release.clone();
        run_to_exit(&mut node_command(&self.spec), TIMEOUT)
    }

    pub fn restart_with(&mut self, flags: &[&str]) {
        self.spec.flags = owned(flags);
        self.restart();
    }

    /// Restarts after applying `change` to the node's flags.
    pub fn restart_with_edited_flags(&mut self, change: impl FnOnce(&mut Vec<String>)) {
        change(&mut self.spec.flags);
        self.restart();
    }

    /// `None` while the process is running, and `Some(None)` if a signal killed it.
    pub fn exit_code(&self) -> Option<Option<i32>> {
        self.process.exit_status().map(|status| status.code())
    }

    pub fn admin(&self) -> Client {
        Client::login(self.started.tcp, "admin", ADMIN_PASSWORD)
    }

    /// The value of a metric without labels.
    pub fn metric(&self, name: &str) -> f64 {
        let (status, body) = http_get(self.started.http, "/metrics");
        assert_eq!(status, 200, "{body}");
        let value =
            body.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
        value.unwrap_or_else(|| panic!("no metric {name} in:\n{body}"))
    }

    pub fn wait_for_metric(&self, name: &str, value: f64) {
        let mut last = f64::NAN;
        eventually(&format!("{name} is {value}"), || {
            let found = self.metric(name);
            if found.to_bits() != last.to_bits() {
                eprintln!("{name} is {found}");
            }
            last = found;
            (found == value).then_some(())
        });
    }

    /// Number of open file descriptors, including sockets.
    pub fn open_files(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.pid())).unwrap().count()
    }

    pub fn resident_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let kib = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
        1024 * kib.map_or(0, |kib: u64| kib)
    }

    /// Whether a graceful shutdown gave up waiting for callbacks or client connections.
    pub fn drain_timed_out(&self) -> bool {
        self.log().contains("timed out waiting for in-flight callbacks")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.spec.log_path()).unwrap_or_default()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (flags, log) = (&self.spec.flags, log_tail(&self.spec.log_path(), LOG_TAIL_LINES));
            eprintln!("end of the log of the node with {flags:?}:\n{log}");
        }
    }
}

/// Everything needed to start or restart a node.
struct NodeSpec {
    flags: Vec<String>,
    data_dir: PathBuf,
    temp: TempDir,
    fault: Option<&'static str>,
    /// Component that panics as soon as it starts.
    panicking_component: Option<&'static str>,
    /// The `boomerang` subcommand.
    command: &'static str,
    /// File descriptor limit. `None` inherits the test's limit.
    file_limit: Option<u32>,
    /// A file, and the system file that it replaces for this node.
    bind_mount: Option<(PathBuf, &'static str)>,
    release: Release,
}

impl NodeSpec {
    fn new(flags: Vec<String>) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = temp.path().join("data");
        let release = Release::current();
        Self {
            flags,
            data_dir,
            temp,
            fault: None,
            panicking_component: None,
            command: "serve",
            file_limit: None,
            bind_mount: None,
            release,
        }
    }

    fn log_path(&self) -> PathBuf {
        self.temp.path().join("stderr")
    }
}

/// The release that a node runs. Other releases are emulated with flags.
#[derive(Clone)]
pub struct Release {
    flags: Vec<String>,
}

impl Release {
    pub fn current() -> Self {
        Self { flags: Vec::new() }
    }

    /// This build, with support for the test-only next storage format.
    pub fn next() -> Self {
        Self {
            flags: owned(&["--test-format", &boomerang_schema::format::Format::NEXT.0.to_string()]),
        }
    }
}

/// Starts the nodes and waits for their startup lines. Also returns the elapsed time. If a node
/// exits instead, the panic message names that node.
fn spawn_and_wait(specs: &[&NodeSpec]) -> Vec<(Process, StartupInfo, Duration)> {
    let start_time = Instant::now();
    let processes: Vec<Process> = specs.iter().map(|spec| spawn(spec)).collect();
    let started =
        blocking(wait_all_started(&processes, TIMEOUT)).unwrap_or_else(|error| panic!("{error}"));
    let startup_time = start_time.elapsed();
    processes
        .into_iter()
        .zip(started)
        .map(|(process, started)| (process, started, startup_time))
        .collect()
}

/// Runs a command and waits for it to exit. Panics if it times out or is killed by a signal.
pub fn run_to_exit(command: &mut Command, timeout: Duration) -> CommandOutput {
    let output = blocking(run_command(command, timeout)).unwrap();
    assert!(output.code.is_some(), "{command:?} did not exit within {timeout:?}: {output:?}");
    output
}

/// Runs `boomerang` with arguments that make it exit on its own.
pub fn run_boomerang(args: &[&str]) -> CommandOutput {
    run_to_exit(&mut command(args), TIMEOUT)
}

/// Runs `boomerang serve` on free ports, expecting it to fail at startup.
pub fn serve_until_exit(data_dir: &Path, flags: &[&str]) -> CommandOutput {
    run_to_exit(&mut serve(boomerang(), data_dir, flags), TIMEOUT)
}

/// Like [`serve_until_exit`], with a panic injected into `component`.
pub fn serve_until_panic(data_dir: &Path, flags: &[&str], component: &str) -> CommandOutput {
    run_to_exit(
        serve(FAULTY_SERVER.as_ref(), data_dir, flags)
            .env(boomerang_faults::PANIC_VARIABLE, component),
        TIMEOUT,
    )
}

/// Like [`serve_until_panic`], but expects a signal to end the process. Kills it after [`TIMEOUT`].
pub fn serve_until_abort(data_dir: &Path, flags: &[&str], component: &str) -> CommandOutput {
    blocking(run_command(
        serve(FAULTY_SERVER.as_ref(), data_dir, flags)
            .env(boomerang_faults::PANIC_VARIABLE, component),
        TIMEOUT,
    ))
    .unwrap()
}

fn serve(binary: &Path, data_dir: &Path, flags: &[&str]) -> Command {
    let data_dir = data_dir.to_str().unwrap();
    let auth_flags = default_peer_auth_flags(&owned(flags));
    let auth_flags = auth_flags.iter().map(String::as_str);
    let args: Vec<&str> = ["serve", "--data-dir", data_dir]
        .iter()
        .chain(&ANY_PORTS)
        .chain(flags)
        .copied()
        .chain(auth_flags)
        .collect();
    with_args(Command::new(binary), &args)
}

/// The `--callback-allow` value that permits callbacks to test receivers.
pub const LOOPBACK: &str = "127.0.0.0/8,::1";

pub const ANY_PORTS: [&str; 6] =
    ["--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--peer-addr", "127.0.0.1:0"];

/// A binary that cargo builds in the same directory as the server.
pub fn program(name: &str) -> Command {
    let path = boomerang().with_file_name(name);
    assert!(path.exists(), "{} is missing; run `cargo build`", path.display());
    Command::new(path)
}

/// A `boomtool` command that ignores the user's saved connection profiles.
pub fn boomtool() -> Command {
    without_profiles(program("boomtool"))
}

/// A `boomerang-bench` command that ignores the user's saved connection profiles.
pub fn boomerang_bench() -> Command {
    without_profiles(program("boomerang-bench"))
}

fn without_profiles(mut command: Command) -> Command {
    command.env("BOOMERANG_PROFILES", "/nonexistent").env_remove("BOOMERANG_PROFILE");
    command
}

/// Runs `boomtool` as the administrator of the node at `address`.
pub fn administer(address: SocketAddr, args: &[&str]) -> CommandOutput {
    let mut command = boomtool();
    command.args(args).args(["--addr", &address.to_string(), "--password", ADMIN_PASSWORD]);
    run_to_exit(&mut command, TOOL_TIMEOUT)
}

fn command(args: &[&str]) -> Command {
    with_args(Command::new(boomerang()), args)
}

/// A `boomerang` command limited to `file_limit` file descriptors.
pub fn command_with_file_limit(file_limit: u32, args: &[&str]) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -n $0 && exec \"$@\"", &file_limit.to_string()]).arg(boomerang());
    with_args(shell, args)
}

/// A `boomerang` command that sees `file` at the path `target`.
fn command_with_bind_mount(file: &Path, target: &str, args: &[&str]) -> Command {
    let mut shell = Command::new("unshare");
    // The shell execs the node, so the private mount disappears when the node exits.
    shell.args(["--mount", "sh", "-c", &format!("mount --bind \"$0\" {target} && exec \"$@\"")]);
    shell.arg(file).arg(boomerang());
    with_args(shell, args)
}

fn with_args(mut command: Command, args: &[&str]) -> Command {
    command.args(args);
    clear_boomerang_env(&mut command);
    command
}

/// Reserves an unused loopback address for the rest of the test process.
pub fn free_address() -> String {
    ReservedAddress::reserve().unwrap().leak().to_string()
}

/// Path of the server binary.
pub fn boomerang() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_boomerang"))
}

/// Peer certificates shared by all test clusters that configure no other peer authentication.
pub fn certs() -> Certs {
    static DIR: OnceLock<TempDir> = OnceLock::new();
    let dir = DIR.get_or_init(|| tempfile::tempdir().unwrap());
    static CERTS: OnceLock<Certs> = OnceLock::new();
    CERTS
        .get_or_init(|| {
            Certs::generate(boomerang(), dir.path(), [("node".to_owned(), "127.0.0.1,localhost")])
                .unwrap()
        })
        .clone()
}

/// Returns the flags for the shared [`certs`] if `flags` configure a cluster but no peer
/// authentication.
fn default_peer_auth_flags(flags: &[String]) -> Vec<String> {
    let has = |names: &[&str]| flags.iter().any(|flag| names.contains(&flag.as_str()));
    match has(&["--peers", "--etcd"])
        && !has(&["--peer-cert", "--cluster-secret-file", "--cluster-secret"])
    {
        true => certs().flags("node").to_vec(),
        false => Vec::new(),
    }
}

fn owned(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

fn spawn(spec: &NodeSpec) -> Process {
    let mut command = node_command(spec);
    Process::start(format!("the node with {:?}", spec.flags), &mut command, &spec.log_path())
        .unwrap()
}

fn node_command(spec: &NodeSpec) -> Command {
    let mut args = vec![spec.command, "--data-dir", spec.data_dir.to_str().unwrap()];
    // A flag cannot be repeated, so add only the defaults that the test has not set. A short-lived
    // node needs no disk reserve.
    let allow_flags = ["--callback-allow", LOOPBACK];
    let serve_flags = (spec.command == "serve").then_some(allow_flags.as_slice());
    for pair in ANY_PORTS.chunks(2).chain([["--disk-reserve", "1"].as_slice()]).chain(serve_flags) {
        if !spec.flags.iter().any(|flag| flag == pair[0]) {
            args.extend(pair);
        }
    }
    args.extend(spec.flags.iter().map(String::as_str));
    let auth_flags = default_peer_auth_flags(&spec.flags);
    args.extend(auth_flags.iter().chain(&spec.release.flags).map(String::as_str));
    let mut command = match (spec.file_limit, &spec.bind_mount) {
        (Some(file_limit), _) => command_with_file_limit(file_limit, &args),
        (None, Some((file, target))) => command_with_bind_mount(file, target, &args),
        (None, None) if spec.fault.or(spec.panicking_component).is_some() => {
            with_args(Command::new(FAULTY_SERVER), &args)
        }
        (None, None) => with_args(Command::new(boomerang()), &args),
    };
    if let Some(fault) = spec.fault {
        command.env(boomerang_faults::FAULTS_VARIABLE, fault);
    }
    if let Some(component) = spec.panicking_component {
        command.env(boomerang_faults::PANIC_VARIABLE, component);
    }
    command
}

//! Runs `boomerang serve` and the command-line tools as child processes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use boomerang_client::Options;
use boomerang_schema::format::Format;
pub use boomerang_testkit::CommandOutput;
use boomerang_testkit::cluster::{Node, start_all};
use boomerang_testkit::{
    Certs, Process, Signal, StartupInfo, blocking, clear_boomerang_env, log_tail,
    program_under_test, run as run_command,
};
use tempfile::TempDir;

use super::client::{client_options, credentials};
use super::legacy::Client;
use super::{TIMEOUT, eventually, http_get};

pub const ADMIN_PASSWORD: &str = "boomerang-test";
/// The server binary that supports injected faults and panics.
pub const FAULTY_SERVER: &str = env!("CARGO_BIN_EXE_boomerang-faulty");
/// Number of server log lines printed when a test fails.
const LOG_TAIL_LINES: usize = 40;

/// A node in a child process, which is killed on drop.
pub struct NodeProcess {
    /// Holds placeholder values until the node has been ready once.
    pub started: StartupInfo,
    /// Time until this node, and all nodes started with it, had printed the startup line that
    /// signals readiness.
    pub startup_time: Duration,
    node: Node,
    /// Shared by the nodes of a cluster.
    dir: Arc<TempDir>,
}

#[allow(clippy::needless_pass_by_ref_mut, reason = "stopping a node requires exclusive access")]
impl NodeProcess {
    /// Starts a node with [`ADMIN_PASSWORD`] and `flags`.
    pub fn start(flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |_| {})
    }

    /// Like [`Self::start`], after applying `adjust` to the node.
    pub fn start_adjusted(flags: &[&str], adjust: impl FnOnce(&mut Node)) -> Self {
        let mut process = Self::standalone(owned(flags));
        adjust(&mut process.node);
        process.restart();
        process
    }

    /// Like [`Self::start`], without setting the admin password.
    pub fn start_with(flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| node.env.clear())
    }

    /// Starts `boomerang dev`.
    pub fn start_dev() -> Self {
        Self::start_dev_with(&[])
    }

    /// Starts `boomerang dev` with `flags`.
    pub fn start_dev_with(flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| {
            node.subcommand = "dev";
            node.env.clear();
            node.defaults.remove("--callback-allow");
        })
    }

    /// Starts a node whose client port stays the same across restarts.
    pub fn start_on_fixed_port(flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| node.set_default("--tcp-addr", free_address()))
    }

    /// Starts a node in `data_dir`, on a fixed client port.
    pub fn start_in(data_dir: &Path, flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| {
            node.data_dir = data_dir.to_owned();
            node.set_default("--tcp-addr", free_address());
        })
    }

    /// Starts a node that may open at most `file_limit` file descriptors.
    pub fn start_with_file_limit(file_limit: u32, flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| {
            node.hook = Arc::new(move |_| command_with_file_limit(file_limit, &[]));
        })
    }

    /// Starts a node that uses this `resolv.conf` instead of the machine's. Requires root.
    pub fn start_with_resolv_conf(resolv_conf: &Path, flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| bind_mount(node, resolv_conf, "/etc/resolv.conf"))
    }

    /// Starts a node with a panic injected into `component`. The component must be one that starts
    /// on demand, so that the node becomes ready first.
    pub fn start_panicking(component: &str, flags: &[&str]) -> Self {
        Self::start_adjusted(flags, |node| inject_panic(node, component))
    }

    /// Starts a node without waiting for it to become ready.
    pub fn start_unready(flags: &[&str]) -> Self {
        let mut process = Self::standalone(owned(flags));
        process.restart_unready();
        process
    }

    /// Starts one node per flag list, concurrently. Unlike those of a `Cluster`, these nodes get
    /// new ports at each restart.
    pub fn start_all(flags: &[Vec<String>]) -> Vec<Self> {
        let mut nodes: Vec<Self> = flags.iter().cloned().map(Self::standalone).collect();
        Self::launch(&mut nodes);
        nodes
    }

    fn standalone(flags: Vec<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut node = new_node(dir.path(), flags);
        node.set_password(ADMIN_PASSWORD);
        Self::new(node, Arc::new(dir))
    }

    /// Does not start the node.
    pub(super) fn new(mut node: Node, dir: Arc<TempDir>) -> Self {
        node.set_default("--callback-allow", LOOPBACK);
        // A short-lived node needs no disk reserve.
        node.set_default("--disk-reserve", 1);
        let placeholder = SocketAddr::from(([127, 0, 0, 1], 0));
        let started = StartupInfo {
            node_id: 0,
            tcp: placeholder,
            http: placeholder,
            peer: None,
            faktory: None,
        };
        Self { started, startup_time: Duration::ZERO, node, dir }
    }

    /// Starts stopped nodes and waits until all are ready.
    pub(super) fn launch(processes: &mut [Self]) {
        for process in processes.iter_mut() {
            assert_eq!(process.node.pid(), None, "cannot restart a node that is still running");
            add_peer_auth(&mut process.node);
        }
        let start_time = Instant::now();
        let nodes: Vec<&mut Node> = processes.iter_mut().map(|process| &mut process.node).collect();
        let started = blocking(start_all(nodes, TIMEOUT)).unwrap_or_else(|error| panic!("{error}"));
        for (process, started) in processes.iter_mut().zip(started) {
            process.started = started;
            process.startup_time = start_time.elapsed();
        }
    }

    fn process(&self) -> &Process {
        self.node.process.as_ref().expect("every constructor starts the node")
    }

    pub fn data_dir(&self) -> PathBuf {
        self.node.data_dir.clone()
    }

    pub fn pid(&self) -> u32 {
        self.process().pid()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        blocking(self.node.kill());
    }

    pub fn signal(&self, signal: Signal) {
        self.process().signal(signal);
    }

    /// Sends SIGTERM, waits for the process to exit, and returns its exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        let status = blocking(self.process().stop(TIMEOUT));
        status.unwrap_or_else(|| panic!("node did not exit within {TIMEOUT:?} of SIGTERM")).code()
    }

    /// Restarts on the same data directory, after [`NodeProcess::kill`] or
    /// [`NodeProcess::terminate`]. Ports change unless they are fixed.
    pub fn restart(&mut self) {
        Self::launch(std::slice::from_mut(self));
    }

    /// Like [`Self::restart`], for a node that cannot become ready yet. Its ports must be fixed.
    pub fn restart_unready(&mut self) {
        assert_eq!(self.node.pid(), None, "cannot restart a node that is still running");
        add_peer_auth(&mut self.node);
        self.node.spawn().unwrap();
    }

    pub fn wait_until_ready(&self) {
        blocking(self.process().wait_started(TIMEOUT)).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Restarts with the clock advanced by `downtime`, as if the node had been down that long.
    pub fn restart_after(&mut self, downtime: Duration) {
        self.restart_with_clock(i64::try_from(downtime.as_micros()).unwrap());
    }

    /// Restarts with the clock `ahead_us` microseconds ahead, or behind if negative.
    pub fn restart_with_clock(&mut self, ahead_us: i64) {
        let clock = self.dir.path().join(format!("clock-{}", self.node.id));
        std::fs::write(&clock, format!("{ahead_us} 0")).unwrap();
        self.node.set_default("--test-clock", clock.display());
        self.restart();
    }

    /// Restarts as another release, with the same data directory and flags.
    pub fn restart_as(&mut self, release: &Release) {
        release.apply_to(&mut self.node);
        self.restart();
    }

    /// Runs a release that is expected to fail at startup, and returns its output.
    pub fn run_until_exit_as(&mut self, release: &Release) -> CommandOutput {
        release.apply_to(&mut self.node);
        run_to_exit(&mut self.node.command(), TIMEOUT)
    }

    /// Restarts after applying `adjust` to the node.
    pub fn restart_adjusted(&mut self, adjust: impl FnOnce(&mut Node)) {
        adjust(&mut self.node);
        self.restart();
    }

    pub fn restart_with(&mut self, flags: &[&str]) {
        self.node.flags = owned(flags);
        self.restart();
    }

    /// Restarts after applying `change` to the node's flags.
    pub fn restart_with_edited_flags(&mut self, change: impl FnOnce(&mut Vec<String>)) {
        change(&mut self.node.flags);
        self.restart();
    }

    /// `None` while the process is running, and `Some(None)` if a signal killed it.
    pub fn exit_code(&self) -> Option<Option<i32>> {
        self.process().exit_status().map(|status| status.code())
    }

    pub fn admin(&self) -> Client {
        Client::login(self.started.tcp, "admin", ADMIN_PASSWORD)
    }

    /// Options for a Rust client of this node.
    pub fn options(&self, client: &str, password: &str) -> Options {
        client_options(vec![self.started.tcp.to_string()], credentials(client, password))
    }

    pub fn admin_options(&self) -> Options {
        self.options("admin", ADMIN_PASSWORD)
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
        1024 * kib.unwrap_or(0u64)
    }

    /// Whether a graceful shutdown gave up waiting for callbacks or client connections.
    pub fn drain_timed_out(&self) -> bool {
        self.log().contains("timed out waiting for in-flight callbacks")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.node.log).unwrap_or_default()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = log_tail(&self.node.log, LOG_TAIL_LINES);
            eprintln!("end of the log of {} with {:?}:\n{log}", self.node.name(), self.node.flags);
        }
    }
}

/// The release that a node runs. Other releases are emulated with `--test-format`.
pub struct Release {
    test_format: Option<Format>,
}

impl Release {
    pub fn current() -> Self {
        Self { test_format: None }
    }

    /// This build, with support for the test-only next storage format.
    pub fn next() -> Self {
        Self { test_format: Some(Format::NEXT) }
    }

    fn apply_to(&self, node: &mut Node) {
        node.program = boomerang().to_owned();
        node.defaults.remove("--test-format");
        if let Some(format) = self.test_format {
            // A shipped server lacks this flag.
            node.program = FAULTY_SERVER.into();
            node.set_default("--test-format", format.0);
        }
    }
}

fn new_node(dir: &Path, flags: Vec<String>) -> Node {
    Node { flags, hook: Arc::new(server_command), ..Node::new(boomerang(), dir, 1) }
}

/// Copies the data directory of a stopped node, and returns the path of the copy.
pub fn copy_data_dir(node: &NodeProcess) -> PathBuf {
    let copy = node.data_dir().with_extension("copy");
    let status = Command::new("cp").arg("-a").arg(node.data_dir()).arg(&copy).status().unwrap();
    assert!(status.success(), "cp failed: {status}");
    copy
}

pub fn restore_data_dir(node: &NodeProcess, copy: &Path) {
    std::fs::remove_dir_all(node.data_dir()).unwrap();
    std::fs::rename(copy, node.data_dir()).unwrap();
}

/// Injects a fault from `boomerang_faults`.
pub fn inject_fault(node: &mut Node, fault: &str) {
    node.program = FAULTY_SERVER.into();
    node.env.push((boomerang_faults::FAULTS_VARIABLE, fault.to_owned()));
}

fn inject_panic(node: &mut Node, component: &str) {
    node.program = FAULTY_SERVER.into();
    node.env.push((boomerang_faults::PANIC_VARIABLE, component.to_owned()));
}

/// Makes the node see `file` at the path `target`. Requires root.
pub fn bind_mount(node: &mut Node, file: &Path, target: &str) {
    let file = file.to_owned();
    // The shell execs the node, so the private mount disappears when the node exits.
    let script = format!("mount --bind \"$0\" {target} && exec \"$@\"");
    node.hook = Arc::new(move |program| {
        let mut command = server_command("unshare".as_ref());
        command.args(["--mount", "sh", "-c", &script]).arg(&file).arg(program);
        command
    });
}

/// Adds the shared [`certs`] if the node joins a cluster but configures no peer authentication.
fn add_peer_auth(node: &mut Node) {
    let has = |flag: &str| node.has_flag(flag) || node.defaults.contains_key(flag);
    let is_member = has("--peers") || has("--etcd");
    let has_auth = has("--peer-cert") || has("--cluster-secret") || has("--cluster-secret-file");
    if is_member && !has_auth {
        node.set_certs(&certs(), "node");
    }
}

/// Runs a command and waits for it to exit. Panics if it times out or is killed by a signal.
pub fn run_to_exit(command: &mut Command, timeout: Duration) -> CommandOutput {
    let output = blocking(run_command(command, timeout)).unwrap();
    assert!(output.code.is_some(), "{command:?} did not exit within {timeout:?}: {output:?}");
    output
}

/// Runs `boomerang` with arguments that make it exit on its own.
pub fn run_boomerang(args: &[&str]) -> CommandOutput {
    run_to_exit(server_command(boomerang()).args(args), TIMEOUT)
}

/// Runs `boomerang serve` on free ports, expecting it to fail at startup.
pub fn serve_until_exit(data_dir: &Path, flags: &[&str]) -> CommandOutput {
    run_to_exit(&mut serve(data_dir, flags, |_| {}), TIMEOUT)
}

/// Like [`serve_until_exit`], with a panic injected into `component`.
pub fn serve_until_panic(data_dir: &Path, flags: &[&str], component: &str) -> CommandOutput {
    run_to_exit(&mut serve(data_dir, flags, |node| inject_panic(node, component)), TIMEOUT)
}

/// Like [`serve_until_panic`], but expects a signal to end the process. Kills it after [`TIMEOUT`].
pub fn serve_until_abort(data_dir: &Path, flags: &[&str], component: &str) -> CommandOutput {
    let mut command = serve(data_dir, flags, |node| inject_panic(node, component));
    blocking(run_command(&mut command, TIMEOUT)).unwrap()
}

fn serve(data_dir: &Path, flags: &[&str], adjust: impl FnOnce(&mut Node)) -> Command {
    let mut node = Node { data_dir: data_dir.to_owned(), ..new_node(data_dir, owned(flags)) };
    add_peer_auth(&mut node);
    adjust(&mut node);
    node.command()
}

/// The `--callback-allow` value that permits every namespace's callbacks to test receivers.
pub const LOOPBACK: &str = "127.0.0.0/8@*,::1@*";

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
    run_to_exit(&mut command, TIMEOUT)
}

/// A command that ignores the user's `BOOMERANG_*` settings.
pub(super) fn server_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    clear_boomerang_env(&mut command);
    command
}

/// A `boomerang` command limited to `file_limit` file descriptors.
pub fn command_with_file_limit(file_limit: u32, args: &[&str]) -> Command {
    let mut shell = server_command("sh".as_ref());
    shell.args(["-c", "ulimit -n $0 && exec \"$@\"", &file_limit.to_string()]);
    shell.arg(boomerang()).args(args);
    shell
}

/// Reserves an unused loopback address for the rest of the test process.
pub fn free_address() -> String {
    boomerang_testkit::free_address().unwrap()
}

/// The server under test: the one in the directory `$BIN`, or else Cargo's.
pub fn boomerang() -> &'static Path {
    static SERVER: OnceLock<PathBuf> = OnceLock::new();
    SERVER.get_or_init(|| program_under_test(env!("CARGO_BIN_EXE_boomerang")))
}

/// Peer certificates shared by the clusters of this process that configure no other authentication.
pub fn certs() -> Certs {
    static DIR: OnceLock<TempDir> = OnceLock::new();
    // A static is never dropped, so keep the directory where `cargo clean` deletes it.
    let dir = DIR.get_or_init(|| tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap());
    static CERTS: OnceLock<Certs> = OnceLock::new();
    CERTS
        .get_or_init(|| {
            Certs::generate(boomerang(), dir.path(), [("node".to_owned(), "127.0.0.1,localhost")])
                .unwrap()
        })
        .clone()
}

pub(super) fn owned(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

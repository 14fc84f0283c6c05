//! A `boomerang serve` of its own process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

pub use boomerang_testkit::Ended;
use boomerang_testkit::{
    Certs, OwnAddress, Process, Signal, Started, all_started, blocking, log_end, run as run_to_end, without_settings,
};
use tempfile::TempDir;

use super::legacy::Client;
use super::{PATIENCE, eventually, http_get};

pub const ADMIN_PASSWORD: &str = "boomerang-test";
/// Timeout for `boomtool` and `boomerang-bench`.
pub const TOOL_ENDS_WITHIN: Duration = Duration::from_secs(200);
/// The server binary that supports injected faults and panics.
pub const FAULTY_SERVER: &str = env!("CARGO_BIN_EXE_boomerang-faulty");
/// Of what the node has logged, shown when a test fails.
const LOG_TAIL_LINES: usize = 40;

/// A node; ends with this value.
pub struct NodeProcess {
    pub started: Started,
    /// From its start until it, and all that were started with it, had printed their start lines.
    pub took: Duration,
    process: Process,
    home: Home,
}

#[allow(clippy::needless_pass_by_ref_mut, reason = "whoever ends it has it alone")]
impl NodeProcess {
    /// With [`ADMIN_PASSWORD`] and `flags`.
    pub fn start(flags: &[&str]) -> Self {
        let flags: Vec<&str> = ["--admin-password", ADMIN_PASSWORD].iter().chain(flags).copied().collect();
        Self::start_with(&flags)
    }

    /// As a developer starts one.
    pub fn start_dev() -> Self {
        Self::start_dev_with(&[])
    }

    /// The same, with `flags`.
    pub fn start_dev_with(flags: &[&str]) -> Self {
        Self::start_one(Home { command: "dev", ..Home::new(owned(flags)) })
    }

    /// The same, all at once, for nodes that are ready only together.
    pub fn start_all(flags: &[Vec<String>]) -> Vec<Self> {
        let own = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        Self::start_there(flags.iter().map(|flags| Home::new([&own[..], flags].concat())).collect())
    }

    /// The same, each with its data in the folder beside it, if there is one.
    pub fn start_all_in(folders: &[Option<PathBuf>], flags: &[Vec<String>]) -> Vec<Self> {
        let own = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let homes = folders.iter().zip(flags).map(|(folder, flags)| {
            let home = Home::new([&own[..], flags].concat());
            let data_dir = folder.clone().unwrap_or_else(|| home.data_dir.clone());
            Home { data_dir, ..home }
        });
        Self::start_there(homes.collect())
    }

    /// The same, each without what this fault takes away, a name of `boomerang_faults`.
    pub fn start_all_broken(flags: &[Vec<String>], fault: &'static str) -> Vec<Self> {
        let own = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let home = |flags: &Vec<String>| Home { fault: Some(fault), ..Home::new([&own[..], flags].concat()) };
        Self::start_there(flags.iter().map(home).collect())
    }

    /// The same, of another release.
    pub fn start_all_of(release: &Release, flags: &[Vec<String>]) -> Vec<Self> {
        let own = ["--admin-password", ADMIN_PASSWORD].map(str::to_owned);
        let home = |flags: &Vec<String>| Home { release: release.clone(), ..Home::new([&own[..], flags].concat()) };
        Self::start_there(flags.iter().map(home).collect())
    }

    /// One that the system lets have only so many files open, sockets included.
    pub fn start_with_files(files: u32, flags: &[&str]) -> Self {
        let flags = owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat());
        Self::start_one(Home { files: Some(files), ..Home::new(flags) })
    }

    /// One that asks the name servers of this `resolv.conf`, and not those of the machine. Only root can have that.
    pub fn start_with_names(resolv_conf: &Path, flags: &[&str]) -> Self {
        let flags = owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat());
        Self::start_one(Home { resolv_conf: Some(resolv_conf.to_owned()), ..Home::new(flags) })
    }

    /// One in which `who` panics, a part that only begins when there is work for it.
    pub fn start_panicking(who: &'static str, flags: &[&str]) -> Self {
        let flags = owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat());
        Self::start_one(Home { panics: Some(who), ..Home::new(flags) })
    }

    /// One that is not expected to become ready; its start line is made up.
    pub fn start_unready(flags: &[&str]) -> Self {
        let home = Home::new(owned(&[&["--admin-password", ADMIN_PASSWORD], flags].concat()));
        let process = spawn(&home);
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let started = Started { node_id: 0, tcp: nowhere, http: nowhere, peer: None, faktory: None };
        Self { started, took: Duration::ZERO, process, home }
    }

    /// With `flags` only.
    pub fn start_with(flags: &[&str]) -> Self {
        Self::start_one(Home::new(owned(flags)))
    }

    /// On a port for clients that stays the same over restarts.
    pub fn start_on_a_fixed_port(flags: &[&str]) -> Self {
        let address = free_address();
        let flags: Vec<&str> = ["--tcp-addr", &address].iter().chain(flags).copied().collect();
        Self::start(&flags)
    }

    /// On a folder of the test's, and on a fixed port.
    pub fn start_in(data_dir: &Path, flags: &[&str]) -> Self {
        let address = free_address();
        let own = ["--tcp-addr", &address, "--admin-password", ADMIN_PASSWORD];
        let flags: Vec<&str> = own.iter().chain(flags).copied().collect();
        Self::start_one(Home { data_dir: data_dir.to_owned(), ..Home::new(owned(&flags)) })
    }

    fn start_one(home: Home) -> Self {
        Self::start_there(vec![home]).remove(0)
    }

    fn start_there(homes: Vec<Home>) -> Vec<Self> {
        let running = run(&homes.iter().collect::<Vec<_>>());
        let nodes = homes.into_iter().zip(running);
        nodes.map(|(home, (process, started, took))| Self { started, took, process, home }).collect()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.home.data_dir.clone()
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// As if the power of the process had been cut.
    pub fn kill(&mut self) {
        blocking(self.process.kill());
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Asks it to stop; returns its exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        let ended = blocking(self.process.stop(PATIENCE));
        ended.unwrap_or_else(|| panic!("a node that got SIGTERM does not end within {PATIENCE:?}")).code()
    }

    /// On the same folder, after [`NodeProcess::kill`] or [`NodeProcess::terminate`]; the ports are new.
    pub fn restart(&mut self) {
        assert!(self.exit_code().is_some(), "a node is restarted that still runs, with pid {}", self.pid());
        (self.process, self.started, self.took) = run(&[&self.home]).remove(0);
    }

    /// The same, as if it had been away for `away`: so far its clock has gone on.
    pub fn restart_after(&mut self, away: Duration) {
        self.restart_with_clock(i64::try_from(away.as_micros()).unwrap());
    }

    /// The same, with a clock that is so many microseconds ahead, or behind if negative.
    pub fn restart_with_clock(&mut self, ahead_us: i64) {
        let clock = self.home.temp.path().join("clock");
        std::fs::write(&clock, format!("{ahead_us} 0")).unwrap();
        self.home.flags.extend(["--test-clock".to_owned(), clock.to_str().unwrap().to_owned()]);
        self.restart();
    }

    /// On the same folder and with the same flags, with another release.
    pub fn restart_as(&mut self, release: &Release) {
        self.home.release = release.clone();
        self.restart();
    }

    /// The same, of a release that is expected to refuse.
    pub fn refused_as(&mut self, release: &Release) -> Ended {
        self.home.release = release.clone();
        to_its_end(&mut command_of(&self.home), PATIENCE)
    }

    pub fn restart_with(&mut self, flags: &[&str]) {
        self.home.flags = owned(flags);
        self.restart();
    }

    /// On the same folder and with the same flags, but for what `change` does to them.
    pub fn restart_changed(&mut self, change: impl FnOnce(&mut Vec<String>)) {
        change(&mut self.home.flags);
        self.restart();
    }

    /// `None` while it runs.
    pub fn exit_code(&self) -> Option<Option<i32>> {
        self.process.ended().map(|status| status.code())
    }

    pub fn admin(&self) -> Client {
        Client::login(self.started.tcp, "admin", ADMIN_PASSWORD)
    }

    /// The value of a metric without labels.
    pub fn metric(&self, name: &str) -> f64 {
        let (status, body) = http_get(self.started.http, "/metrics");
        assert_eq!(status, 200, "{body}");
        let value = body.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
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

    /// Files that the process has open, sockets included.
    pub fn open_files(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.pid())).unwrap().count()
    }

    /// Memory of the process in use, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB")?.parse().ok());
        1024 * kib.map_or(0, |kib: u64| kib)
    }

    /// Whether a graceful shutdown gave up waiting for callbacks or client connections.
    pub fn drain_timed_out(&self) -> bool {
        self.log().contains("did not come back in time")
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.home.log_path()).unwrap_or_default()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let (flags, log) = (&self.home.flags, log_end(&self.home.log_path(), LOG_TAIL_LINES));
            eprintln!("the node with {flags:?} logged, at last:\n{log}");
        }
    }
}

/// Where a node lives, with which flags.
struct Home {
    flags: Vec<String>,
    data_dir: PathBuf,
    temp: TempDir,
    fault: Option<&'static str>,
    /// The part of it that panics as soon as it begins.
    panics: Option<&'static str>,
    /// Of `boomerang`.
    command: &'static str,
    /// As many as it may have open, if not as many as the test.
    files: Option<u32>,
    /// Instead of the machine's.
    resolv_conf: Option<PathBuf>,
    release: Release,
}

impl Home {
    fn new(flags: Vec<String>) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let data_dir = temp.path().join("data");
        let release = Release::this();
        Self {
            flags,
            data_dir,
            temp,
            fault: None,
            panics: None,
            command: "serve",
            files: None,
            resolv_conf: None,
            release,
        }
    }

    fn log_path(&self) -> PathBuf {
        self.temp.path().join("stderr")
    }
}

/// What a node runs.
#[derive(Clone)]
pub struct Release {
    flags: Vec<String>,
}

impl Release {
    pub fn this() -> Self {
        Self { flags: Vec::new() }
    }

    /// This build, with support for the test-only next storage format.
    pub fn next() -> Self {
        Self { flags: owned(&["--test-format", &boomerang_schema::format::Format::NEXT.0.to_string()]) }
    }
}

/// Starts a node in each home and waits for their start lines, with the time that took. If one ends instead, it is the one
/// that is told of.
fn run(homes: &[&Home]) -> Vec<(Process, Started, Duration)> {
    let begun = Instant::now();
    let processes: Vec<Process> = homes.iter().map(|home| spawn(home)).collect();
    let started = blocking(all_started(&processes, PATIENCE)).unwrap_or_else(|error| panic!("{error}"));
    let took = begun.elapsed();
    processes.into_iter().zip(started).map(|(process, started)| (process, started, took)).collect()
}

/// Runs a command that is to end by itself.
pub fn to_its_end(command: &mut Command, within: Duration) -> Ended {
    let ended = blocking(run_to_end(command, within)).unwrap();
    assert!(ended.code.is_some(), "{command:?} does not end within {within:?}: {ended:?}");
    ended
}

/// `boomerang` with arguments that make it end by itself.
pub fn run_to_its_end(args: &[&str]) -> Ended {
    to_its_end(&mut command(args), PATIENCE)
}

/// `boomerang serve` on a folder, with free ports, that is expected to refuse.
pub fn serve_to_its_end(folder: &Path, flags: &[&str]) -> Ended {
    to_its_end(&mut serve(boomerang(), folder, flags), PATIENCE)
}

/// The same of a node of which a part panics, which it calls by this name.
pub fn serve_until_panic(folder: &Path, flags: &[&str], who: &str) -> Ended {
    to_its_end(serve(FAULTY_SERVER.as_ref(), folder, flags).env(boomerang_faults::PANIC_VARIABLE, who), PATIENCE)
}

/// The same where a signal is to end it; after [`PATIENCE`], ours does.
pub fn serve_until_abort(folder: &Path, flags: &[&str], who: &str) -> Ended {
    blocking(run_to_end(
        serve(FAULTY_SERVER.as_ref(), folder, flags).env(boomerang_faults::PANIC_VARIABLE, who),
        PATIENCE,
    ))
    .unwrap()
}

fn serve(binary: &Path, folder: &Path, flags: &[&str]) -> Command {
    let folder = folder.to_str().unwrap();
    let known = known_by(&owned(flags));
    let known = known.iter().map(String::as_str);
    let args: Vec<&str> =
        ["serve", "--data-dir", folder].iter().chain(&ANY_PORTS).chain(flags).copied().chain(known).collect();
    run_by(Command::new(binary), &args)
}

/// Where receivers of tests are.
pub const LOOPBACK: &str = "127.0.0.0/8,::1";

pub const ANY_PORTS: [&str; 6] =
    ["--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0", "--peer-addr", "127.0.0.1:0"];

/// A program that cargo builds beside the server.
pub fn program(name: &str) -> Command {
    let path = boomerang().with_file_name(name);
    assert!(path.exists(), "{} is missing; `cargo build` makes it", path.display());
    Command::new(path)
}

/// `boomtool`, without profiles.
pub fn boomtool() -> Command {
    without_profiles(program("boomtool"))
}

/// `boomerang-bench`, without profiles.
pub fn boomerang_bench() -> Command {
    without_profiles(program("boomerang-bench"))
}

fn without_profiles(mut command: Command) -> Command {
    command.env("BOOMERANG_PROFILES", "/nonexistent").env_remove("BOOMERANG_PROFILE");
    command
}

/// Runs `boomtool` as the administrator of the node at `address`.
pub fn administer(address: SocketAddr, args: &[&str]) -> Ended {
    let mut command = boomtool();
    command.args(args).args(["--addr", &address.to_string(), "--password", ADMIN_PASSWORD]);
    to_its_end(&mut command, TOOL_ENDS_WITHIN)
}

fn command(args: &[&str]) -> Command {
    run_by(Command::new(boomerang()), args)
}

/// `boomerang` as a shell starts it that lets it have only so many files open.
pub fn command_with_files(files: u32, args: &[&str]) -> Command {
    let mut shell = Command::new("sh");
    shell.args(["-c", "ulimit -n $0 && exec \"$@\"", &files.to_string()]).arg(boomerang());
    run_by(shell, args)
}

/// `boomerang` with another `resolv.conf` than the machine's.
fn command_with_names(resolv_conf: &Path, args: &[&str]) -> Command {
    let mut shell = Command::new("unshare");
    // It becomes the node, and what it mounts is gone with that.
    shell.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\""]);
    shell.arg(resolv_conf).arg(boomerang());
    run_by(shell, args)
}

fn run_by(mut command: Command, args: &[&str]) -> Command {
    command.args(args);
    without_settings(&mut command);
    command
}

/// An address nobody listens on, and nobody else is given; whoever it is for may listen there.
pub fn free_address() -> String {
    OwnAddress::take().unwrap().keep().to_string()
}

/// The server.
pub fn boomerang() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_boomerang"))
}

/// By what the nodes of all clusters of a test know each other, unless the test says it.
pub fn certs() -> Certs {
    static FOLDER: OnceLock<TempDir> = OnceLock::new();
    let folder = FOLDER.get_or_init(|| tempfile::tempdir().unwrap());
    static MADE: OnceLock<Certs> = OnceLock::new();
    MADE.get_or_init(|| Certs::make(boomerang(), folder.path(), [("node".to_owned(), "127.0.0.1,localhost")]).unwrap())
        .clone()
}

/// What these flags of a node lack.
fn known_by(flags: &[String]) -> Vec<String> {
    let has = |names: &[&str]| flags.iter().any(|flag| names.contains(&flag.as_str()));
    match has(&["--peers", "--etcd"]) && !has(&["--peer-cert", "--cluster-secret-file", "--cluster-secret"]) {
        true => certs().flags("node").to_vec(),
        false => Vec::new(),
    }
}

fn owned(flags: &[&str]) -> Vec<String> {
    flags.iter().map(|flag| (*flag).to_owned()).collect()
}

fn spawn(home: &Home) -> Process {
    let mut command = command_of(home);
    Process::start(format!("the node with {:?}", home.flags), &mut command, &home.log_path()).unwrap()
}

fn command_of(home: &Home) -> Command {
    let mut args = vec![home.command, "--data-dir", home.data_dir.to_str().unwrap()];
    // No flag may be given twice: a test that names one wins. No reserve of disk space for a node of a second's life.
    let receivers = ["--callback-allow", LOOPBACK];
    let allowed = (home.command == "serve").then_some(receivers.as_slice());
    for pair in ANY_PORTS.chunks(2).chain([["--disk-reserve", "1"].as_slice()]).chain(allowed) {
        if !home.flags.iter().any(|flag| flag == pair[0]) {
            args.extend(pair);
        }
    }
    args.extend(home.flags.iter().map(String::as_str));
    let known = known_by(&home.flags);
    args.extend(known.iter().chain(&home.release.flags).map(String::as_str));
    let mut command = match (home.files, &home.resolv_conf) {
        (Some(files), _) => command_with_files(files, &args),
        (None, Some(resolv_conf)) => command_with_names(resolv_conf, &args),
        (None, None) if home.fault.or(home.panics).is_some() => run_by(Command::new(FAULTY_SERVER), &args),
        (None, None) => run_by(Command::new(boomerang()), &args),
    };
    if let Some(fault) = home.fault {
        command.env(boomerang_faults::FAULTS_VARIABLE, fault);
    }
    if let Some(who) = home.panics {
        command.env(boomerang_faults::PANIC_VARIABLE, who);
    }
    command
}

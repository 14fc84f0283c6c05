//! `boomerang doctor`: checks what a node depends on, and says how to fix each problem.
//!
//! A node may be running or starting at the same time. The checks therefore take no lock, listen on
//! no port, and leave no file behind. Each runs on its own thread, which is abandoned after a
//! timeout, because a system call on a hung disk cannot be cancelled.

mod certificates;
mod cluster;
mod machine;
mod storage;

use std::fmt::Display;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use boomerang_base::flags::InvalidFlag;
use boomerang_store::data_dir::lock_holder;
use serde::Serialize;
use tokio::runtime::Builder;

use crate::command::{show, start_runtime};
use crate::config_check::{startup_errors, unknown_variables};
use crate::settings::{NodeFlags, Settings};

pub(crate) const HELP: &str = "\
Takes the same flags, BOOMERANG_* variables and --config file as 'boomerang serve'. Checks the data
directory, fsync latency, the clock, limits, ports, certificates, etcd, the peers and the backup
destination. Run it as the node's user, before the node starts or while it runs. It changes nothing.

Exit codes: 0 no check failed; 1 a check failed; 2 invalid configuration.

Examples:
  boomerang doctor --config /etc/boomerang.toml
  boomerang doctor --data-dir /var/lib/boomerang --json | jq '.checks[] | select(.fix)'";

#[derive(clap::Args)]
#[command(mut_args = hide_node_flag)]
pub(crate) struct DoctorOptions {
    /// Print the results as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    node: NodeFlags,
}

/// `boomerang serve --help` lists them.
fn hide_node_flag(flag: clap::Arg) -> clap::Arg {
    if flag.get_long() == Some("json") { flag.hide_short_help(false) } else { flag.hide(true) }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    /// The node works, but is at risk or slower than it should be.
    Warning,
    Failed,
}

/// One line of the report.
#[derive(Debug, Serialize)]
struct Finding {
    check: String,
    status: Status,
    /// What was measured or observed.
    detail: String,
    /// `None` if the status is ok.
    fix: Option<String>,
}

impl Finding {
    /// `fix` is ignored if `status` is ok.
    fn new(status: Status, check: &str, detail: impl Display, fix: impl Display) -> Self {
        // The detail may contain text from another machine.
        let detail = detail.to_string().replace(char::is_control, " ");
        let fix = (status != Status::Ok).then(|| fix.to_string());
        Self { check: check.to_owned(), status, detail, fix }
    }

    fn ok(check: &str, detail: impl Display) -> Self {
        Self::new(Status::Ok, check, detail, "")
    }

    fn warning(check: &str, detail: impl Display, fix: impl Display) -> Self {
        Self::new(Status::Warning, check, detail, fix)
    }

    fn failed(check: &str, detail: impl Display, fix: impl Display) -> Self {
        Self::new(Status::Failed, check, detail, fix)
    }

    fn to_text(&self) -> String {
        let Self { check, status, detail, fix } = self;
        let status = format!("{status:?}").to_lowercase();
        let fix = fix.as_ref().map(|fix| format!("         fix: {fix}\n")).unwrap_or_default();
        format!("{status:<8} {check:<16} {detail}\n{fix}")
    }
}

/// The node to diagnose.
struct Target {
    settings: Settings,
    /// The process that has the data directory open.
    running_pid: Option<u32>,
    timer_thread_priority: Option<u8>,
}

impl Target {
    fn new(mut flags: NodeFlags) -> Result<Self, InvalidFlag> {
        // A priority that is not permitted must not prevent the other checks.
        let timer_thread_priority = flags.dispatch.timer_thread_priority.take();
        let settings = Settings::build(flags, false)?;
        Ok(Self { running_pid: lock_holder(&settings.data_dir), settings, timer_thread_priority })
    }
}

/// A check's time limit, and how to report that it was exceeded.
#[derive(Clone, Copy)]
struct TimeLimit {
    duration: Duration,
    status: Status,
    fix: &'static str,
}

const DISK: TimeLimit = TimeLimit {
    duration: Duration::from_secs(10),
    status: Status::Failed,
    fix: "the disk may be hung; look for I/O errors in 'dmesg', and check the volume",
};
/// Longer than the timeouts of the consecutive requests to etcd and to a peer.
const NETWORK: TimeLimit = TimeLimit {
    duration: Duration::from_secs(20),
    status: Status::Failed,
    fix: "check the address, DNS and the firewall",
};
const TIMEDATECTL: TimeLimit = TimeLimit {
    duration: Duration::from_secs(5),
    status: Status::Warning,
    fix: "check with 'chronyc tracking' or your NTP client that the clock is synchronized",
};

type Check = fn(&Target) -> Vec<Finding>;

/// In the order of the report.
const CHECKS: [(&str, TimeLimit, Check); 11] = [
    ("configuration", DISK, configuration),
    ("data directory", DISK, storage::data_directory),
    ("fsync", DISK, storage::fsync),
    ("clock", TIMEDATECTL, machine::clock),
    ("open files", DISK, machine::open_files),
    ("memory", DISK, machine::memory),
    ("timer priority", DISK, machine::timer_priority),
    ("ports", DISK, machine::ports),
    ("certificates", DISK, certificates::check),
    ("cluster", NETWORK, cluster::check),
    ("backups", NETWORK, storage::backups),
];

/// `cli` is the program's whole command line interface.
pub(crate) fn run(options: DoctorOptions, cli: &clap::Command) -> Result<ExitCode, InvalidFlag> {
    let DoctorOptions { json, node: flags } = options;
    let mut findings: Vec<Finding> = Vec::new();
    let mut report = |finding: Finding| {
        if !json {
            show(&finding.to_text());
        }
        findings.push(finding);
    };
    for (name, advice) in unknown_variables(cli) {
        report(Finding::warning("environment", format!("{name} is not a setting"), advice));
    }
    // Building the settings reads files, including one in the data directory.
    match wait("configuration", DISK, Instant::now(), &start(move || Target::new(flags))) {
        Err(finding) => report(finding),
        Ok(target) => {
            let target = Arc::new(target?);
            let started = Instant::now();
            let running = CHECKS.map(|(name, limit, check)| {
                let target = target.clone();
                (name, limit, start(move || check(&target)))
            });
            for (name, limit, result) in running {
                let found = wait(name, limit, started, &result);
                found.unwrap_or_else(|finding| vec![finding]).into_iter().for_each(&mut report);
            }
        }
    }
    let count = |status: Status| findings.iter().filter(|found| found.status == status).count();
    let worst = findings.iter().map(|finding| finding.status).max().unwrap_or(Status::Ok);
    if json {
        show(&format!("{}\n", serde_json::json!({ "status": worst, "checks": findings })));
    } else {
        let [ok, warnings, failed] = [Status::Ok, Status::Warning, Status::Failed].map(count);
        show(&format!("\nok: {ok}, warnings: {warnings}, failed: {failed}\n"));
    }
    Ok(if worst == Status::Failed { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs `work` on a new thread.
fn start<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, result) = mpsc::channel();
    // If the thread cannot start, the channel closes.
    let _ = std::thread::Builder::new().name("doctor".into()).spawn(move || {
        let _ = sender.send(work());
    });
    result
}

fn wait<T>(
    name: &str,
    limit: TimeLimit,
    started: Instant,
    result: &Receiver<T>,
) -> Result<T, Finding> {
    let TimeLimit { duration, status, fix } = limit;
    result.recv_timeout(duration.saturating_sub(started.elapsed())).map_err(|error| match error {
        RecvTimeoutError::Timeout => {
            Finding::new(status, name, format!("no result within {duration:?}"), fix)
        }
        RecvTimeoutError::Disconnected => Finding::failed(
            name,
            "the check could not run",
            "look for an error on stderr, and check 'ulimit -u' and 'ulimit -n'",
        ),
    })
}

/// Runs `work` on its own runtime. Does not wait for a DNS lookup that has timed out.
fn block_on<T>(work: impl Future<Output = T>) -> T {
    let runtime = start_runtime(&mut Builder::new_current_thread()).expect("a runtime starts");
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    result
}

fn format_ms(duration: Duration) -> String {
    format!("{:.1} ms", duration.as_secs_f64() * 1e3)
}

fn configuration(target: &Target) -> Vec<Finding> {
    const NAME: &str = "configuration";
    let errors = startup_errors(&target.settings);
    if errors.is_empty() {
        return vec![Finding::ok(NAME, "the settings and the files that they name are valid")];
    }
    let fix = "correct the setting or its file; 'boomerang config check' shows where it is set";
    errors.into_iter().map(|error| Finding::failed(NAME, error, fix)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_or_crashed_check_fails() {
        let (release, blocked) = mpsc::channel::<()>();
        let hung = start(move || blocked.recv().is_ok());
        let limit = TimeLimit { duration: Duration::from_millis(1), ..DISK };
        let text = wait("fsync", limit, Instant::now(), &hung).unwrap_err().to_text();
        assert!(text.starts_with("failed   fsync            no result within 1ms\n"), "{text}");
        assert!(text.contains("fix: the disk may be hung"), "{text}");
        drop(release);

        let crashed: Receiver<()> = start(|| panic!("expected"));
        let finding = wait("fsync", NETWORK, Instant::now(), &crashed).unwrap_err();
        assert_eq!(finding.status, Status::Failed);
        assert_eq!(finding.detail, "the check could not run");
    }
}

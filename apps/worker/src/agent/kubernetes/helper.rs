//! The process that runs or removes one Job for the shim. Like `docker run`, it writes the
//! container's output to standard output and exits with the container's code. Its standard error
//! has notes for the job log, and a [`Report`] if an exit code cannot explain the outcome.

use std::io::Write;
use std::process::ExitCode;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::unix::pipe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::api::{Api, container_state, find, text};
use super::pod_log::PodLog;
use super::{Claim, KubernetesFlags, POLL_INTERVAL};
use crate::agent::Result;
use crate::job::Job;
use crate::lease::now;

pub(in crate::agent) const SUBCOMMAND: &str = "internal-kubernetes";
/// The exit code if the container has none. Docker uses it for its own failures.
const FAILURE_CODE: u8 = 125;
/// How long the pod's status may be unavailable before the attempt fails.
const OUTAGE_MAX: Duration = Duration::from_secs(300);
/// How many status checks may find that the Job has no pod yet: about a minute.
const CHECKS_WITHOUT_POD_MAX: u32 = 120;
/// Values of a container's `state.waiting.reason` that mean it will not start.
const FATAL_REASONS: [&str; 5] = [
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CreateContainerConfigError",
    "CreateContainerError",
];
/// Phrases that mark an error as the job's fault, unless it also has one of [`TRANSIENT_ERRORS`].
const PERMANENT_ERRORS: [&str; 4] = ["is forbidden", "is invalid", "denied", "400 Bad Request"];
const TRANSIENT_ERRORS: [&str; 4] = [
    "exceeded quota",
    "status unknown for quota",
    "cannot create resource",
    "error looking up service account",
];

/// What [`main`] reads from standard input. With a manifest, the helper runs the Job. Without one,
/// it removes the Job.
#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub cluster: KubernetesFlags,
    pub claim: Claim,
    pub manifest: Option<Value>,
}

#[derive(Serialize, Deserialize)]
pub(in crate::agent) enum Report {
    /// Kubernetes cannot run the job now, but may be able to later.
    NotStarted(String),
    Failed {
        error: String,
        exit_code: Option<u8>,
    },
}

impl Report {
    fn failed(error: impl Into<String>) -> Self {
        Self::Failed { error: error.into(), exit_code: None }
    }

    /// Classifies an error from creating the Job or its pod. An event has only a message, and the
    /// status code would not tell a full quota from a forbidden pod either.
    fn rejected(error: String) -> Self {
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| error.contains(phrase));
        if mentions(&PERMANENT_ERRORS) && !mentions(&TRANSIENT_ERRORS) {
            return Self::failed(error);
        }
        Self::NotStarted(error)
    }
}

/// The container's exit code, or another outcome.
type Exit = std::result::Result<u8, Report>;

/// Called by the agent. Copies the helper's notes to the job log, and returns its report.
pub(in crate::agent) async fn read_report(stderr: pipe::Receiver, job: &Job) -> Option<Report> {
    let mut lines = BufReader::new(stderr).lines();
    let mut report = None;
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok(parsed) => report = Some(parsed),
            Err(_) => job.stderr((line + "\n").as_bytes()).await,
        }
    }
    report
}

pub(in crate::agent) async fn main() -> Result<ExitCode> {
    let Request { cluster, claim, manifest } = serde_json::from_reader(std::io::stdin().lock())?;
    let api = Api::new(cluster)?.ok_or("no namespace")?;
    let Some(manifest) = manifest else {
        remove(&api, &claim, Some(1)).await;
        return Ok(ExitCode::SUCCESS);
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let name = text(&manifest["metadata"]["name"]).to_owned();
    let exit = match api.create_job(manifest).await {
        Err(error) => Err(Report::rejected(error.to_string())),
        Ok(()) => {
            let stop = async {
                terminate.recv().await;
                remove(&api, &claim, None).await;
                // Give `follow` time to copy the last output and read the exit code.
                sleep(2 * POLL_INTERVAL).await;
                Err(Report::failed("the pod was deleted"))
            };
            tokio::select! {
                exit = follow(&api, &name) => exit,
                exit = stop => exit,
            }
        }
    };
    let report = match exit {
        Ok(code) => return Ok(code.into()),
        Err(report) => report,
    };
    writeln!(std::io::stderr(), "{}", serde_json::to_string(&report)?)?;
    Ok(match report {
        Report::Failed { exit_code: Some(code), .. } => code.into(),
        _ => FAILURE_CODE.into(),
    })
}

/// Retries until the pod has stopped. The shim limits the time.
async fn remove(api: &Api, claim: &Claim, grace_seconds: Option<u32>) {
    while api.delete(claim, grace_seconds).await.is_err()
        || api.wait_until_stopped(claim).await.is_err()
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Copies the pod's log to standard output until the container has exited.
async fn follow(api: &Api, job: &str) -> Exit {
    let mut follower = Follower::default();
    let mut failing_since = None;
    loop {
        sleep(POLL_INTERVAL).await;
        match follower.check(api, job).await {
            Ok(Some(exit)) => return exit,
            Ok(None) => failing_since = None,
            Err(error) => {
                let error = format!("cannot read the pod's status: {error}");
                if *failing_since.get_or_insert_with(now) + OUTAGE_MAX < now() {
                    return Err(Report::failed(error));
                }
                follower.note(error);
            }
        }
    }
}

#[derive(Default)]
struct Follower {
    log: PodLog,
    has_seen_pod: bool,
    checks_without_pod: u32,
    last_note: String,
}

impl Follower {
    /// Returns `None` if the container has not exited yet. An error may be transient.
    async fn check(&mut self, api: &Api, job: &str) -> Result<Option<Exit>> {
        let Some(pod) = api.pod(job).await? else {
            if self.has_seen_pod {
                return Ok(Some(Err(Report::failed("the pod was deleted"))));
            }
            self.checks_without_pod += 1;
            let report = api.pod_rejection(job).await?.map(Report::rejected).or_else(|| {
                (self.checks_without_pod > CHECKS_WITHOUT_POD_MAX)
                    .then(|| Report::NotStarted("the Job controller created no pod".into()))
            });
            return Ok(report.map(Err));
        };
        self.has_seen_pod = true;
        let name = text(&pod["metadata"]["name"]);
        let state = container_state(&pod);
        let scheduled = find(&pod["status"]["conditions"], "type", "PodScheduled");
        if state["terminated"].is_object() {
            self.log.finish(api, name).await;
        } else if state["running"].is_object() {
            // The next check resumes the log after an error.
            let _ = self.log.copy(api, name, true).await;
        } else if scheduled["status"] == "False" {
            self.note(format!("the pod is waiting: {}", describe(scheduled)));
        }
        Ok(exit_of(&pod))
    }

    fn note(&mut self, note: String) {
        if note != self.last_note {
            let _ = writeln!(std::io::stderr(), "boomerang-worker: {note}");
            self.last_note = note;
        }
    }
}

fn exit_of(pod: &Value) -> Option<Exit> {
    let status = &pod["status"];
    let state = container_state(pod);
    let waiting = &state["waiting"];
    let terminated = &state["terminated"];
    if FATAL_REASONS.contains(&text(&waiting["reason"])) {
        return Some(Err(Report::failed(describe(waiting))));
    }
    let exit_code = terminated["exitCode"].as_i64().map(|code| u8::try_from(code).unwrap_or(255));
    if exit_code.is_none() && status["phase"] != "Failed" {
        return None;
    }
    // A container that Kubernetes stopped has not finished its work, even if it exits with 0.
    let disruption = find(&status["conditions"], "type", "DisruptionTarget");
    let error = match exit_code {
        _ if status["reason"].is_string() => describe(status),
        _ if disruption["status"] == "True" => describe(disruption),
        _ if pod["metadata"]["deletionTimestamp"].is_string() => "the pod was deleted".into(),
        None => "the pod failed before its container started".into(),
        Some(1..) if terminated["reason"] == "OOMKilled" => "out of memory".into(),
        Some(1..) if terminated["message"].is_string() => describe(terminated),
        Some(code) => return Some(Ok(code)),
    };
    Some(Err(Report::Failed { error, exit_code }))
}

fn describe(cause: &Value) -> String {
    format!("{}: {}", text(&cause["reason"]), text(&cause["message"]))
}

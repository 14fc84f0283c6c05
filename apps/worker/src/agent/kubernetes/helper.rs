//! The process that runs or removes one Kubernetes Job for the shim. It writes the container's
//! output to standard output. Its standard error has notes for the job log, and finally the
//! [`Exit`].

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
use super::{KubernetesFlags, POLL_INTERVAL};
use crate::agent::Result;
use crate::agent::container::{Cause, Exit, Selector};
use crate::agent::result::ResultFile;
use crate::job::Job;
use crate::lease::now;

pub(in crate::agent) const SUBCOMMAND: &str = "internal-kubernetes";
/// The kubelet silently truncates a termination message to this size, or to less if the pod has
/// more than three containers.
const MESSAGE_BYTES_MAX: usize = 4 << 10;
/// How long the pod's status may be unavailable before the attempt fails.
const OUTAGE_MAX: Duration = Duration::from_secs(300);
/// How many status checks may find that the Job has no pod yet: about a minute.
const CHECKS_WITHOUT_POD_MAX: u32 = 120;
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
    pub selector: Selector,
    pub manifest: Option<Value>,
}

/// Classifies an error from creating the Job or its pod. An event has only a message, and the
/// status code would not tell a full quota from a forbidden pod either.
fn rejected(error: String) -> Exit {
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| error.contains(phrase));
    if mentions(&PERMANENT_ERRORS) && !mentions(&TRANSIENT_ERRORS) {
        return Exit::Failed(Cause::NotStarted(error), None);
    }
    Exit::Unavailable(error)
}

/// Called by the agent. Also copies the helper's notes to the job log.
pub(in crate::agent) async fn read_exit(stderr: pipe::Receiver, job: &Job) -> Option<Exit> {
    let mut lines = BufReader::new(stderr).lines();
    let mut exit = None;
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str(&line) {
            Ok(parsed) => exit = Some(parsed),
            Err(_) => job.stderr((line + "\n").as_bytes()).await,
        }
    }
    exit
}

pub(in crate::agent) async fn main() -> Result<ExitCode> {
    let Request { cluster, selector, manifest } = serde_json::from_reader(std::io::stdin().lock())?;
    let api = Api::new(cluster)?.ok_or("no namespace")?;
    let Some(manifest) = manifest else {
        remove(&api, &selector, Some(1)).await;
        return Ok(ExitCode::SUCCESS);
    };
    let mut terminate = signal(SignalKind::terminate())?;
    let name = text(&manifest["metadata"]["name"]).to_owned();
    let exit = match api.create_job(manifest).await {
        Err(error) => rejected(error.to_string()),
        Ok(()) => {
            let stop = async {
                terminate.recv().await;
                remove(&api, &selector, None).await;
                // Give `follow` time to copy the last output and read the exit code.
                sleep(2 * POLL_INTERVAL).await;
                Exit::failed("the pod was deleted")
            };
            tokio::select! {
                exit = follow(&api, &name) => exit,
                exit = stop => exit,
            }
        }
    };
    writeln!(std::io::stderr(), "{}", serde_json::to_string(&exit)?)?;
    Ok(ExitCode::SUCCESS)
}

/// Retries until the pod has stopped. The shim limits the time.
async fn remove(api: &Api, selector: &Selector, grace_seconds: Option<u32>) {
    while api.delete(selector, grace_seconds).await.is_err()
        || api.wait_until_stopped(selector).await.is_err()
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
                    return Exit::failed(error);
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
                return Ok(Some(Exit::failed("the pod was deleted")));
            }
            self.checks_without_pod += 1;
            let exit = api.pod_rejection(job).await?.map(rejected).or_else(|| {
                (self.checks_without_pod > CHECKS_WITHOUT_POD_MAX)
                    .then(|| Exit::Unavailable("the Job controller created no pod".into()))
            });
            return Ok(exit);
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

/// How the pod ended, or `None` if it may still start or is running.
fn exit_of(pod: &Value) -> Option<Exit> {
    let status = &pod["status"];
    let state = container_state(pod);
    let waiting = &state["waiting"];
    let terminated = &state["terminated"];
    match text(&waiting["reason"]) {
        "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
            return Some(Exit::Failed(Cause::MissingImage(describe(waiting)), None));
        }
        "CreateContainerConfigError" | "CreateContainerError" => {
            return Some(Exit::Failed(Cause::NotStarted(describe(waiting)), None));
        }
        _ if terminated.is_null() && status["phase"] != "Failed" => return None,
        _ => {}
    }
    // With these reasons, Kubernetes invents an exit code.
    let reason = text(&terminated["reason"]);
    let failed_to_start = matches!(reason, "StartError" | "ContainerCannotRun");
    let is_invented = failed_to_start || matches!(reason, "ContainerStatusUnknown" | "Unknown");
    let code = terminated["exitCode"].as_i64().filter(|_| !is_invented).map(|code| code as i32);
    // A container that Kubernetes stopped has not finished its work, even if it exits with 0.
    let disruption = find(&status["conditions"], "type", "DisruptionTarget");
    let cause = match code {
        _ if status["reason"].is_string() => Cause::Other(describe(status)),
        _ if disruption["status"] == "True" => Cause::Other(describe(disruption)),
        _ if pod["metadata"]["deletionTimestamp"].is_string() => {
            Cause::Other("the pod was deleted".into())
        }
        None if failed_to_start => Cause::NotStarted(describe(terminated)),
        None if is_invented => Cause::Other(describe(terminated)),
        None => Cause::NotStarted("the pod failed".into()),
        Some(0) => return Some(Exit::Succeeded(result_file(text(&terminated["message"])))),
        Some(_) if reason == "OOMKilled" => Cause::OutOfMemory,
        Some(code) => return Some(Exit::Code(code)),
    };
    Some(Exit::Failed(cause, code))
}

fn result_file(message: &str) -> ResultFile {
    let bytes_max = MESSAGE_BYTES_MAX - 1;
    match ResultFile::parse(message.as_bytes(), bytes_max) {
        ResultFile::Invalid(reason) if message.len() <= bytes_max => ResultFile::Invalid(format!(
            "{reason}; Kubernetes keeps at most {bytes_max} bytes of it, and fewer in a pod with \
             sidecars"
        )),
        file => file,
    }
}

fn describe(cause: &Value) -> String {
    format!("{}: {}", text(&cause["reason"]), text(&cause["message"]))
}

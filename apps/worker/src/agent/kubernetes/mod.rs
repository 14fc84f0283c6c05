//! Runs containers as Kubernetes Jobs. ("Job" with a capital J is the Kubernetes object.)
//!
//! Where the shim would call Docker to run or remove a container, it instead re-executes this
//! program as a [`helper`] that runs or removes a Job. Two more mechanisms stop the Job if the
//! agent and the shim both die, as they do when their own pod is killed:
//!
//! - The agent keeps the Job's `activeDeadlineSeconds` in step with the job lease.
//! - Before an agent creates a Job, it removes those of the job's earlier claims.

mod api;
pub(super) mod helper;
mod pod_log;

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use boomerang_wire::proto::container::Pull;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

pub(super) use self::api::Api;
use super::Result;
use super::container::{Container, Selector};
use super::exec::Exec;
use super::result::RESULT_VARIABLE;
use super::shim::Commands;
use crate::lease::{Lease, now};

const SERVICE_ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The container's termination message file, which holds its result. The pod's log cannot, because
/// it merges standard output and standard error. The default path is not used, because programs
/// write other text there.
const RESULT_FILE: &str = "/dev/boomerang-result";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait for the pod of an earlier claim to stop. If its machine has failed, nothing
/// ever confirms that.
const EARLIER_POD_TIMEOUT: Duration = Duration::from_secs(30);
/// When Kubernetes deletes a finished Job whose worker has died.
const FINISHED_JOB_TTL_SECONDS: u32 = 60;
/// Linux limits a variable to 128 KiB, including its name.
const PAYLOAD_BYTES_MAX: usize = 127 << 10;

#[derive(Clone, clap::Args, Serialize, Deserialize)]
#[command(next_help_heading = "Kubernetes")]
pub(super) struct KubernetesFlags {
    /// Run containers as Kubernetes Jobs in this namespace, instead of with --engine
    #[arg(long, env = "BOOMERANG_WORKER_KUBERNETES", value_name = "NAMESPACE")]
    pub kubernetes: Option<String>,
    /// URL of the Kubernetes API server
    #[arg(long, env = "BOOMERANG_WORKER_KUBERNETES_URL", value_name = "URL")]
    #[arg(default_value = "https://kubernetes.default.svc")]
    pub kubernetes_url: String,
    /// Directory that contains the service account's `token` and `ca.crt`
    #[arg(long, env = "BOOMERANG_WORKER_KUBERNETES_CREDENTIALS_DIR", value_name = "DIR", default_value = SERVICE_ACCOUNT_DIR)]
    pub kubernetes_credentials_dir: PathBuf,
}

impl Api {
    pub async fn remove(&self, selector: &Selector) -> Result<()> {
        self.delete(selector, Some(1)).await?;
        timeout(EARLIER_POD_TIMEOUT, self.wait_until_stopped(selector)).await.unwrap_or_else(|_| {
            tracing::warn!("the pod of an earlier attempt may still be running");
            Ok(())
        })
    }

    pub fn commands(
        &self,
        container: &Container<'_>,
        selector: &Selector,
        lease: &Lease,
        grace: Duration,
    ) -> Result<Commands> {
        let command = |manifest| -> Result<Exec> {
            let request = helper::Request {
                cluster: self.cluster.clone(),
                selector: selector.clone(),
                manifest,
            };
            Ok(Exec {
                argv: vec![crate::os::own_executable()?, helper::SUBCOMMAND.into()],
                input: serde_json::to_vec(&request)?.into(),
                ..Exec::default()
            })
        };
        let manifest = manifest(container, active_seconds(lease, now()), grace)?;
        Ok(Commands {
            run: command(Some(manifest))?,
            remove: Some(command(None)?),
            ..Commands::default()
        })
    }

    /// Updates the Job's deadline whenever the lease changes. Call this when the Job is created,
    /// because the deadline is relative to that time.
    pub async fn keep_alive(&self, name: &str, mut lease: watch::Receiver<Lease>) -> Infallible {
        let created_at = now();
        while lease.changed().await.is_ok() {
            let seconds = active_seconds(&lease.borrow(), created_at);
            if let Err(error) = self.set_deadline(name, seconds).await {
                tracing::warn!(%error, "cannot extend the Kubernetes Job deadline");
                lease.mark_changed();
                sleep(POLL_INTERVAL).await;
            }
        }
        std::future::pending().await
    }
}

/// Seconds from the Job's creation to the lease's stop deadline. Rounded up and padded by a second,
/// so that the shim, if it is alive, stops the job before Kubernetes does.
fn active_seconds(lease: &Lease, created_at: Duration) -> u64 {
    lease.deadlines().stop.saturating_sub(created_at).as_secs() + 2
}

fn manifest(container: &Container<'_>, active_seconds: u64, grace: Duration) -> Result<Value> {
    let Container { name, labels, image, resources, user, exec } = container;
    // Escape `$`, because Kubernetes expands `$(NAME)` and turns `$$` into `$`.
    let literal = |text: &str| text.replace('$', "$$");
    let payload = str::from_utf8(&exec.input).ok().filter(|text| !text.contains('\0'));
    let payload = payload
        .ok_or("the payload must be UTF-8 without NUL bytes: Kubernetes gets it as a variable")?;
    if payload.len() > PAYLOAD_BYTES_MAX {
        return Err(format!(
            "the payload must be at most {PAYLOAD_BYTES_MAX} bytes: Kubernetes gets it as a \
             variable"
        )
        .into());
    }
    let env = exec
        .env
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .chain([("BOOMERANG_PAYLOAD", payload), (RESULT_VARIABLE, RESULT_FILE)]);
    let env: Vec<Value> =
        env.map(|(name, value)| json!({ "name": name, "value": literal(value) })).collect();
    let user = (!user.is_empty())
        .then(|| user.parse::<u32>())
        .transpose()
        .map_err(|_| "Kubernetes requires a numeric user ID")?;
    let mut security = json!({
        "allowPrivilegeEscalation": false,
        "seccompProfile": { "type": "RuntimeDefault" },
        "runAsUser": user,
    });
    // Meet the `restricted` Pod Security Standard if possible. The image's user may be root.
    if user.is_some_and(|uid| uid != 0) {
        security["runAsNonRoot"] = true.into();
        security["capabilities"] = json!({ "drop": ["ALL"] });
    }
    let mut limits = json!({});
    if resources.cpu_millis > 0 {
        limits["cpu"] = format!("{}m", resources.cpu_millis).into();
    }
    if resources.memory_bytes > 0 {
        limits["memory"] = resources.memory_bytes.to_string().into();
    }
    let pull = match image.pull() {
        Pull::IfMissing => "IfNotPresent",
        Pull::Always => "Always",
        Pull::Never => "Never",
    };
    let pod = json!({
        "restartPolicy": "Never",
        "automountServiceAccountToken": false,
        "enableServiceLinks": false,
        "terminationGracePeriodSeconds": grace.as_secs().max(1),
        "containers": [{
            "name": api::CONTAINER,
            "image": image.image,
            "imagePullPolicy": pull,
            "args": exec.argv.iter().map(|arg| literal(arg)).collect::<Vec<_>>(),
            "env": env,
            "workingDir": exec.working_dir,
            "terminationMessagePath": RESULT_FILE,
            "resources": { "limits": limits },
            "securityContext": security,
        }],
    });
    let mut labels = json!(labels);
    labels["app.kubernetes.io/managed-by"] = "boomerang-worker".into();
    Ok(json!({
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": { "name": name, "labels": labels },
        "spec": {
            "backoffLimit": 0,
            "activeDeadlineSeconds": active_seconds,
            "ttlSecondsAfterFinished": FINISHED_JOB_TTL_SECONDS,
            "template": { "metadata": { "labels": labels }, "spec": pod },
        },
    }))
}

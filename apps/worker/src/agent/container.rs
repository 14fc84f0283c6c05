//! The rules that both container executors follow: labels, the removal of old containers, and how
//! the end of a container becomes the attempt's outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::IdempotencyHash;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use super::Result;
use super::engine::Engine;
use super::exec::Exec;
use super::flags::Flags;
use super::kubernetes::Api;
use super::lock_file::LockFile;
use super::result::ResultFile;
use crate::job::{Failure, Job, Outcome};

const CLUSTER_LABEL: &str = "boomerang/cluster";
const JOB_ID_LABEL: &str = "boomerang/job-id";
pub(super) const CLAIM_LABEL: &str = "boomerang/claim";
const WORKER_LABEL: &str = "boomerang/worker";
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A job that keeps being declined fails an attempt at every multiple of this many claims. That
/// takes at least eight minutes, in which another worker can claim the job.
const DECLINED_CLAIMS_MAX: u32 = 100;

pub(super) struct Container<'a> {
    pub name: &'a str,
    pub labels: BTreeMap<&'static str, String>,
    pub image: proto::Container,
    pub resources: proto::Resources,
    /// Empty means the image's default user.
    pub user: String,
    pub exec: Exec,
}

/// Selects containers to remove.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Selector {
    /// Required labels, as `key=value`.
    pub labels: Vec<String>,
    pub claim_max: u32,
}

pub(super) enum Executor {
    Engine(Engine),
    Kubernetes(Box<Api>),
}

/// The worker's executor, and the identity with which it labels containers.
pub(super) struct Containers {
    pub executor: Executor,
    /// A hash of `--server` and `--namespace`. Nodes do not tell clients the cluster's ID.
    cluster: String,
    lock_file: LockFile,
}

impl Containers {
    /// Also starts to remove the containers of the workers that used the same state directory and
    /// have exited.
    pub fn start(flags: &Flags) -> Result<Arc<Self>> {
        let executor = match Api::new(flags.cluster.clone())? {
            Some(api) => Executor::Kubernetes(Box::new(api)),
            None => Executor::Engine(Engine::new(flags.engine.clone())),
        };
        let default_dir = || Some(std::env::home_dir()?.join(".local/state/boomerang-worker"));
        let dir = flags.state_dir.clone().or_else(default_dir);
        let dir = dir.ok_or("the user has no home directory; set --state-dir")?;
        let lock_file = LockFile::create(&dir).map_err(|error| {
            format!(
                "cannot use {}: {error}; set --state-dir to a writable directory",
                dir.display()
            )
        })?;
        let mut servers = flags.server.clone();
        servers.sort();
        let namespace = flags.namespace.clone().unwrap_or_default();
        let cluster = format!("{}/{namespace}", servers.join(","));
        let cluster = format!("{:?}", IdempotencyHash::of(&[cluster.as_bytes()]));
        tracing::info!(cluster, worker = lock_file.name, "container labels chosen");
        let containers = Arc::new(Self { executor, cluster, lock_file });
        tokio::spawn(containers.clone().remove_leftovers(LockFile::abandoned(&dir)?));
        Ok(containers)
    }

    pub fn labels(&self, job: &Job) -> BTreeMap<&'static str, String> {
        BTreeMap::from([
            (CLUSTER_LABEL, self.cluster.clone()),
            (JOB_ID_LABEL, job.details().job_id.clone()),
            (CLAIM_LABEL, claim(job).to_string()),
            (WORKER_LABEL, self.lock_file.name.clone()),
        ])
    }

    /// Selects the containers of this claim and of the job's earlier claims. It never selects a
    /// later claim, so a worker that has lost its lease cannot stop its successor. It requires the
    /// cluster label too, because a cluster restored from another's backup has the same job IDs.
    pub fn claims_up_to(&self, job: &Job) -> Selector {
        let labels = self.labels(job);
        let labels = [CLUSTER_LABEL, JOB_ID_LABEL].map(|key| format!("{key}={}", labels[key]));
        Selector { labels: labels.into(), claim_max: claim(job) }
    }

    pub async fn remove(&self, selector: &Selector) -> Result<()> {
        match &self.executor {
            Executor::Engine(engine) => engine.remove(selector).await,
            Executor::Kubernetes(api) => api.remove(selector).await,
        }
    }

    async fn remove_leftovers(self: Arc<Self>, abandoned: Vec<LockFile>) {
        for lock_file in abandoned {
            let labels = vec![format!("{WORKER_LABEL}={}", lock_file.name)];
            let selector = Selector { labels, claim_max: u32::MAX };
            while let Err(error) = self.remove(&selector).await {
                tracing::warn!(%error, "cannot remove leftover containers; retrying");
                tokio::time::sleep(REMOVE_RETRY_INTERVAL).await;
            }
            lock_file.delete();
        }
    }
}

/// Unlike the attempt number, the claim number also increases after a release or a manual retry.
pub(super) fn claim(job: &Job) -> u32 {
    job.details().attempts.first().map_or(0, |attempt| attempt.claim)
}

/// Why an attempt failed, if its exit code does not say.
#[derive(Debug, thiserror::Error, Serialize, Deserialize)]
pub(super) enum Cause {
    #[error("out of memory")]
    OutOfMemory,
    #[error("the image is missing or cannot be pulled: {0}")]
    MissingImage(String),
    #[error("cannot start the container: {0}")]
    NotStarted(String),
    #[error("{0}")]
    Other(String),
}

/// How a container ended, according to its executor. An exit code here is always the container's.
#[derive(Serialize, Deserialize)]
pub(super) enum Exit {
    Code(i32),
    /// Exit code 0.
    Succeeded(ResultFile),
    Failed(Cause, Option<i32>),
    /// The executor cannot run the job now, but may be able to later.
    Unavailable(String),
}

impl Exit {
    pub fn failed(error: impl Into<String>) -> Self {
        Self::Failed(Cause::Other(error.into()), None)
    }

    /// Corrects the outcome that the shim observed. The shim knows whether it stopped the job, but
    /// its exit code is that of `docker run` or the Kubernetes helper.
    pub fn outcome(self, job: &Job, observed: Outcome) -> Outcome {
        let (exit_code, outcome) = match self {
            Self::Code(code) => (Some(code), Outcome::Exited(code)),
            Self::Succeeded(_) => (Some(0), Outcome::Exited(0)),
            Self::Failed(cause, exit_code) => {
                (exit_code, Outcome::Failed(Failure { exit_code, ..Failure::new(cause) }))
            }
            Self::Unavailable(error) => (None, decline(job, error)),
        };
        match observed {
            Outcome::Stopped(_) => Outcome::Stopped(exit_code),
            Outcome::Failed(_) | Outcome::Unknown => observed,
            _ => outcome,
        }
    }
}

/// Returns the job to its queue without counting an attempt. Perhaps no worker can ever run it,
/// so an attempt fails once in [`DECLINED_CLAIMS_MAX`] claims.
pub(super) fn decline(job: &Job, error: String) -> Outcome {
    match claim(job) {
        claim @ 1.. if claim.is_multiple_of(DECLINED_CLAIMS_MAX) => {
            Outcome::Failed(Failure::new(error))
        }
        _ => Outcome::Declined(error),
    }
}

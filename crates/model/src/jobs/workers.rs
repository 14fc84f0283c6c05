//! Worker registration and status.

use boomerang_wire::proto;
use boomerang_wire::proto::worker;
use serde::{Deserialize, Serialize};

use crate::jobs::Resources;
use crate::json::optional_object;
use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct WorkerPath {
    /// Worker ID, chosen by the worker
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "worker-1")]
    pub id: String,
}

/// State of a worker
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WorkerState {
    Active,
    /// The worker finishes its current jobs and receives no new ones
    Draining,
    /// The worker missed three heartbeats. It is removed after an hour
    Dead,
}

impl From<worker::State> for WorkerState {
    fn from(state: worker::State) -> Self {
        match state {
            worker::State::Active => Self::Active,
            worker::State::Draining => Self::Draining,
            worker::State::Dead => Self::Dead,
        }
    }
}

/// The details that a worker reports when it registers
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"capacity": {"cpu_millis": 4000, "labels": {"gpu": "a100"}}, "slots": 4, "queues": ["mail"]}))]
pub struct WorkerProfile {
    #[serde(default, deserialize_with = "optional_object")]
    pub capacity: Option<Resources>,
    /// Number of jobs that the worker can run concurrently
    #[serde(default)]
    #[schema(format = "uint32")]
    pub slots: u32,
    #[serde(default)]
    pub version: String,
    #[serde(default)]
    pub host: String,
    /// Queues that the worker polls, up to 32
    #[serde(default)]
    pub queues: Vec<String>,
    /// Heartbeat interval, from 100ms to 10 minutes. Default: 10s
    pub heartbeat_interval: Option<Span>,
}

/// A worker's current resource usage
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"cpu_millis": 1500}))]
pub struct WorkerLoad {
    /// CPU in thousandths of a core
    #[serde(default)]
    #[schema(format = "uint32")]
    pub cpu_millis: u32,
    #[serde(default)]
    pub memory_bytes: u64,
    /// IDs of the running jobs; only the first 256 are stored
    #[serde(default)]
    pub jobs: Vec<String>,
}

/// A worker and its current state
#[derive(Debug, Serialize, ToSchema)]
pub struct Worker {
    pub id: String,
    /// Client that the worker authenticates as
    pub client: String,
    pub state: WorkerState,
    /// Whether the worker should exit once it is drained
    pub terminate: bool,
    pub profile: WorkerProfile,
    pub load: WorkerLoad,
    pub registered: Instant,
    pub last_heartbeat: Instant,
    /// Time of the last poll, accurate to about ten seconds
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_poll: Option<Instant>,
}

impl From<proto::Worker> for Worker {
    fn from(worker: proto::Worker) -> Self {
        let state = worker.state().into();
        let proto::WorkerProfile { capacity, slots, version, host, queues, heartbeat_interval_ms } =
            worker.profile.unwrap_or_default();
        let capacity = capacity.map(Resources::from);
        let heartbeat_interval = Some(Span(heartbeat_interval_ms));
        let proto::WorkerLoad { cpu_millis, memory_bytes, job_ids: jobs } =
            worker.load.unwrap_or_default();
        Self {
            id: worker.worker_id,
            client: worker.client_id,
            state,
            terminate: worker.terminate,
            profile: WorkerProfile { capacity, slots, version, host, queues, heartbeat_interval },
            load: WorkerLoad { cpu_millis, memory_bytes, jobs },
            registered: Instant(worker.registered_ms),
            last_heartbeat: Instant(worker.last_heartbeat_ms),
            last_poll: Instant::unless_zero(worker.last_poll_ms),
        }
    }
}

/// A page of workers, sorted by ID
#[derive(Debug, Serialize, ToSchema)]
pub struct Workers {
    pub workers: Vec<Worker>,
    /// `cursor` for the next page; absent on the last page
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Instructions for a worker
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerInstructions {
    pub state: WorkerState,
    /// Whether the worker should exit once it is drained
    pub terminate: bool,
}

/// Options for draining a worker
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Drain {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Also make the worker exit once it is drained
    pub terminate: Option<bool>,
}

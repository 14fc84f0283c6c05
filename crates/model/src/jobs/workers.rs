//! Worker registration and status.

use boomerang_wire::proto;
use boomerang_wire::proto::worker;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::jobs::Resources;
use crate::json::object_if_any;
use crate::times::{Instant, Span};

/// The worker that a path names.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct WorkerPath {
    /// The name that the worker has given itself
    #[param(pattern = "^[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}$", example = "worker-1")]
    pub id: String,
}

/// Where a worker stands
#[derive(Debug, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WorkerState {
    Active,
    /// It finishes what it has, and gets nothing new
    Draining,
    /// It has missed three beats, and is forgotten after an hour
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

/// What a worker says about itself when it registers
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"capacity": {"cpu_millis": 4000, "labels": {"gpu": "a100"}}, "slots": 4, "queues": ["mail"]}))]
pub struct WorkerProfile {
    #[serde(default, deserialize_with = "object_if_any")]
    pub capacity: Option<Resources>,
    /// Jobs that it can run at a time
    #[serde(default)]
    #[schema(format = "uint32")]
    pub slots: u32,
    #[serde(default)]
    pub version: String,
    #[serde(default)]
    pub host: String,
    /// Those that it polls; at most 32
    #[serde(default)]
    pub queues: Vec<String>,
    /// From 100ms to ten minutes; 10s unless given
    pub beat_interval: Option<Span>,
}

/// What a worker is using
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"cpu_millis": 1500}))]
pub struct WorkerLoad {
    /// Thousandths of a core
    #[serde(default)]
    #[schema(format = "uint32")]
    pub cpu_millis: u32,
    #[serde(default)]
    #[schema(format = "uint64")]
    pub memory_bytes: u64,
    /// Ids of the jobs that it runs; the first 256 are kept
    #[serde(default)]
    pub jobs: Vec<String>,
}

/// A worker as it stands now
#[derive(Debug, Serialize, ToSchema)]
pub struct Worker {
    pub id: String,
    /// Whose credentials it has
    pub client: String,
    pub state: WorkerState,
    /// It was asked to exit when it is drained
    pub terminate: bool,
    pub profile: WorkerProfile,
    pub load: WorkerLoad,
    pub registered: Instant,
    pub last_beat: Instant,
    /// Accurate to about ten seconds
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_poll: Option<Instant>,
}

impl From<proto::Worker> for Worker {
    fn from(worker: proto::Worker) -> Self {
        let state = worker.state().into();
        let proto::WorkerProfile { capacity, slots, version, host, queues, beat_interval_ms } =
            worker.profile.unwrap_or_default();
        let (capacity, beat_interval) = (capacity.map(Resources::from), Some(Span(beat_interval_ms)));
        let proto::WorkerLoad { cpu_millis, memory_bytes, job_ids: jobs } = worker.load.unwrap_or_default();
        Self {
            id: worker.worker_id,
            client: worker.client_id,
            state,
            terminate: worker.terminate,
            profile: WorkerProfile { capacity, slots, version, host, queues, beat_interval },
            load: WorkerLoad { cpu_millis, memory_bytes, jobs },
            registered: Instant(worker.registered_ms),
            last_beat: Instant(worker.last_beat_ms),
            last_poll: Instant::unless_zero(worker.last_poll_ms),
        }
    }
}

/// A page of workers, in the order of their ids
#[derive(Debug, Serialize, ToSchema)]
pub struct Workers {
    pub workers: Vec<Worker>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// What a worker is to do
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerOrders {
    pub state: WorkerState,
    /// It is asked to exit when it is drained
    pub terminate: bool,
}

/// What follows a drain
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Drain {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Also asks the worker to exit
    pub terminate: Option<bool>,
}

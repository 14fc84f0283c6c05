//! The history of a test run: every event that clients, receivers and the fault injector observed,
//! in order.
//!
//! All timestamps come from one clock, that of the harness process. An operation consists of two
//! events, its call and its completion. If the completion is missing or reports an unknown outcome,
//! the operation may or may not have taken effect. This module only records events; the checkers
//! evaluate them.
//!
//! Histories are stored as JSON Lines (see [`stored`]), so serialized field and variant names are
//! part of the file format.
//!
//! Every task carries a [`Token`] in its payload. The token shows which task a delivery belongs to,
//! even if the response to the registration was lost and the task's ID is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;

pub use boomerang_core::Due;
use boomerang_core::locks::Mutex;
use boomerang_core::{Fence, Missed};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub mod backup;
pub mod flows;
pub mod steps;
pub mod stored;
pub mod work;

/// A number that the workload puts in a payload to identify its task, job, timetable or workflow
/// run. Unique within a test run. It is not a fencing token or a lease token.
pub type Token = u64;
/// Task identifier assigned by the cluster.
pub type ItemId = String;
/// A logical client. Each process has at most one operation in progress.
pub type Process = u32;

/// Payload version of a task that has never been edited.
pub const FIRST_VERSION: u32 = 1;

/// The recorded events of a test run. This is the input to the checkers.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct History {
    /// Start of the test run in Unix milliseconds, by the harness's clock. The checkers use it to
    /// compare due times with event times.
    pub start_ms: u64,
    /// In recording order. Violations refer to events by their index in this list.
    pub events: Vec<Event>,
}

/// The configuration under which a history was recorded.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meta {
    pub seed: Option<u64>,
    /// Settings by name, such as node count, workloads, faults and duration.
    pub settings: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Event {
    /// Microseconds since the start of the test run.
    pub at_us: u64,
    pub kind: EventType,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventType {
    Call(Process, Call),
    /// Completes the given process's most recent call.
    End(Process, Completion),
    Delivered(Delivery),
    /// A receiver got an attempt of a timetable occurrence or workflow step.
    Reached(flows::Attempt),
    /// A receiver got an attempt of a task that has a key.
    ReachedByKey(flows::Attempt),
    /// A fault was injected or removed.
    Fault(FaultEvent),
    /// An intruder exited, or the harness killed it after a timeout.
    Intrusion(Intrusion),
    /// All faults are healed: every node is up, every link works and every clock is correct.
    Healed,
    /// The harness observed a new leader of a Raft group.
    Leads {
        group: u16,
        node: u64,
        term: u64,
    },
    /// A sample of the Raft log of a group's newest leader. `committed` is the index that the
    /// leader has applied.
    Progress {
        group: u16,
        node: u64,
        appended: u64,
        committed: u64,
    },
    /// A hash of a replica's state after it applied the Raft log entry at `index`.
    Digest {
        group: u16,
        replica: u64,
        node: u64,
        index: u64,
        digest: String,
    },
    /// A task or dead letter that the cluster still stored at the end of the test run.
    Left(FinalTask),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Completion {
    Ok(CallResult),
    /// The operation definitely did not take effect.
    Fail(String),
    /// The operation may have taken effect, or may still do so.
    Unknown(String),
}

/// The request of an operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    Create(Registration),
    Cancel {
        token: Token,
        task: ItemId,
    },
    /// Changes the task's due time and payload version. `version` is unique among the edits of the
    /// task and differs from [`FIRST_VERSION`].
    Edit {
        token: Token,
        task: ItemId,
        due_ms: u64,
        version: u32,
        /// If set, the edit applies only if this is the task's version number in the cluster, which
        /// is unrelated to the payload version.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expected: Option<u64>,
    },
    /// A workload pauses a task at most once, and then resumes or cancels it.
    Pause {
        token: Token,
        task: ItemId,
    },
    Resume {
        token: Token,
        task: ItemId,
    },
    Get {
        token: Token,
        task: ItemId,
    },
    /// Lists all tasks of one client.
    List {
        client: String,
    },
    /// A queue or job operation.
    Job(work::JobCall),
    /// A timetable or workflow operation.
    Flow(flows::WorkflowCall),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Registration {
    pub token: Token,
    /// Name of the workload: `one-shot`, `races`, `recurring`, `idempotency`, `dead-letters` or
    /// `fenced`.
    pub load: String,
    pub client: String,
    pub due: Due,
    /// Recurrence interval. `None` for a one-shot task.
    pub every_ms: Option<u64>,
    /// How missed occurrences are handled. Ignored for a one-shot task.
    #[serde(with = "MissedDef")]
    pub missed: Missed,
    /// Number of occurrences after which the task ends.
    pub count: Option<u64>,
    /// Idempotency key. Registrations with the same key create only one task. That task carries
    /// the token of the first registration that took effect.
    pub key: Option<String>,
    /// Maximum number of attempts before an occurrence becomes a dead letter.
    pub attempts: u32,
    /// Number of attempts that the receiver rejects before it accepts one. `u32::MAX` rejects all.
    pub refusals: u32,
}

/// Serializes [`Missed`] with snake-case names, like the rest of the format.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Missed", rename_all = "snake_case")]
enum MissedDef {
    Skip,
    Once,
    All { max: u32 },
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallResult {
    Created {
        task: ItemId,
        due_ms: u64,
        duplicate: bool,
    },
    /// The task was cancelled before it was dispatched, and will never be dispatched.
    Cancelled,
    /// The task was cancelled, but the given attempt may be in flight. No later attempt follows.
    CancelledTooLate {
        occurrence: u64,
        attempt: u32,
    },
    Edited {
        due_ms: u64,
    },
    /// The edit was not applied because the given attempt may be in flight.
    EditTooLate {
        occurrence: u64,
        attempt: u32,
    },
    /// The edit was not applied because the task did not have the expected version.
    EditConflict,
    Paused {
        /// The occurrence and attempt that may still arrive.
        in_flight: Option<(u64, u32)>,
    },
    Resumed,
    /// The task has ended or never existed.
    NotFound,
    Found {
        due_ms: u64,
        occurrence: u64,
        attempt: u32,
        /// Payload version, as in [`Delivery::version`].
        version: u32,
    },
    /// The task IDs from all pages, concatenated.
    Listed {
        tasks: Vec<ItemId>,
    },
    Job(work::JobCallResult),
    Flow(flows::WorkflowCallResult),
}

/// A delivery as observed by the receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Delivery {
    pub token: Token,
    pub task: ItemId,
    pub occurrence: u64,
    pub attempt: u32,
    /// Payload version. Each edit sets a new one.
    pub version: u32,
    pub due_ms: u64,
    pub fence: Fence,
    /// Whether the receiver responded with success.
    pub accepted: bool,
    /// Whether the receiver applied the delivery's side effect. `None` if the receiver does not
    /// check fencing tokens.
    pub effect: Option<bool>,
    /// Whether this is a dead-letter copy: the delivery that goes to the task's dead-letter
    /// URL after an occurrence has used up its attempts.
    pub dead_letter: bool,
    /// Whether the delivery arrived as a UDP datagram, which the network may duplicate.
    pub datagram: bool,
}

/// Records that a fault was injected or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultEvent {
    /// The kind of fault, for example `partition`.
    pub fault: String,
    pub stage: FaultStage,
    /// Specifics, such as the affected nodes and links.
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultStage {
    Begin,
    End,
    /// An event without a duration: the fault was instantaneous, or could not be injected.
    Note,
}

/// A server process that the cluster must reject.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Intruder {
    /// Runs on a data directory of an earlier installation with the same configuration.
    ForeignVolume,
    /// Runs on a copy of the data directory of a running node.
    ClonedNode,
}

/// What an intruder did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Intrusion {
    pub intruder: Intruder,
    pub node: u64,
    /// False if it exited successfully, or had to be killed.
    pub exited_with_error: bool,
    pub panicked: bool,
    /// Whether it registered in etcd.
    pub registered: bool,
    pub elections_won: usize,
    /// Whether it changed a foreign volume although etcd was reachable.
    pub modified_volume: bool,
    pub log_tail: String,
}

/// A task or dead letter that the cluster still stored at the end of the test run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FinalTask {
    /// `None` if the payload contains no token.
    pub token: Option<Token>,
    pub task: ItemId,
    pub state: FinalState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FinalState {
    /// The task is waiting for its due time.
    Pending {
        due_ms: u64,
        occurrence: u64,
    },
    DeadLetter {
        occurrence: u64,
        attempts: u32,
    },
}

/// A call paired with its completion.
#[derive(Debug, Clone, Copy)]
pub struct Operation<'h> {
    pub process: Process,
    pub call: &'h Call,
    pub called_us: u64,
    /// Index of the call event.
    pub call_index: u64,
    /// The completion, with its time in microseconds and its event index. `None` if the test run
    /// ended first.
    pub end: Option<(&'h Completion, u64, u64)>,
}

impl<'h> Operation<'h> {
    /// The result, if the operation completed successfully.
    pub fn result(&self) -> Option<&'h CallResult> {
        match self.end {
            Some((Completion::Ok(result), ..)) => Some(result),
            _ => None,
        }
    }

    /// Whether the operation definitely did not take effect.
    pub fn failed(&self) -> bool {
        matches!(self.end, Some((Completion::Fail(_), ..)))
    }

    pub fn ended_us(&self) -> Option<u64> {
        self.end.map(|(_, at_us, _)| at_us)
    }

    /// Event indexes of the call and, if there is one, the completion.
    pub fn events(&self) -> Vec<u64> {
        std::iter::once(self.call_index).chain(self.end.map(|(_, _, index)| index)).collect()
    }
}

impl History {
    /// All operations, in call order.
    pub fn operations(&self) -> Vec<Operation<'_>> {
        let mut operations: Vec<Operation<'_>> = Vec::new();
        let mut pending_by_process: BTreeMap<Process, usize> = BTreeMap::new();
        for (index, event) in (0..).zip(&self.events) {
            match &event.kind {
                EventType::Call(process, call) => {
                    pending_by_process.insert(*process, operations.len());
                    let process = *process;
                    let called_us = event.at_us;
                    operations.push(Operation {
                        process,
                        call,
                        called_us,
                        call_index: index,
                        end: None,
                    });
                }
                EventType::End(process, end) => {
                    if let Some(position) = pending_by_process.remove(process) {
                        operations[position].end = Some((end, event.at_us, index));
                    }
                }
                _ => {}
            }
        }
        operations
    }

    /// All deliveries, each with its event index and arrival time in microseconds.
    pub fn deliveries(&self) -> impl Iterator<Item = (u64, u64, &Delivery)> {
        (0..).zip(&self.events).filter_map(|(index, event)| match &event.kind {
            EventType::Delivered(delivery) => Some((index, event.at_us, delivery)),
            _ => None,
        })
    }

    /// Time of the last `Healed` event.
    pub fn healed_us(&self) -> Option<u64> {
        self.events
            .iter()
            .rev()
            .find(|event| event.kind == EventType::Healed)
            .map(|event| event.at_us)
    }

    /// Converts Unix milliseconds to microseconds since the start of the test run. Times before the
    /// start become zero.
    pub fn since_start_us(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_sub(self.start_ms).saturating_mul(1000)
    }
}

/// Source of event timestamps, measured from the start of the test run.
pub trait HistoryClock: Send + Sync + 'static {
    fn now_us(&self) -> u64;
}

/// Appends events to a shared history in the order in which they are reported. Cheap to clone.
#[derive(Clone)]
pub struct Recorder {
    inner: Arc<Recording>,
}

struct Recording {
    clock: Box<dyn HistoryClock>,
    history: Mutex<History>,
    /// Notified after each event.
    recorded: watch::Sender<()>,
}

impl Recorder {
    pub fn new(start_ms: u64, clock: impl HistoryClock) -> Self {
        let history = Mutex::new(History { start_ms, events: Vec::new() });
        Self {
            inner: Arc::new(Recording {
                clock: Box::new(clock),
                history,
                recorded: watch::Sender::new(()),
            }),
        }
    }

    pub fn record(&self, kind: EventType) {
        let mut history = self.inner.history.lock();
        // Read the clock under the lock so that timestamps follow event order.
        let at_us = self.inner.clock.now_us();
        history.events.push(Event { at_us, kind });
        drop(history);
        self.inner.recorded.send_replace(());
    }

    /// Waits until `probe` returns `Some`. `probe` runs again after each event, so it should be
    /// cheap.
    pub async fn wait_until<T>(&self, probe: impl Fn(&History) -> Option<T>) -> T {
        let mut recorded = self.inner.recorded.subscribe();
        loop {
            if let Some(found) = self.with_history(&probe) {
                return found;
            }
            recorded.changed().await.expect("the sender lives as long as the recorder");
        }
    }

    pub fn now_us(&self) -> u64 {
        self.inner.clock.now_us()
    }

    /// Returns a copy of the history recorded so far.
    pub fn snapshot(&self) -> History {
        self.inner.history.lock().clone()
    }

    /// Runs a closure on the history recorded so far, without copying it.
    pub fn with_history<T>(&self, inspect: impl FnOnce(&History) -> T) -> T {
        inspect(&self.inner.history.lock())
    }
}

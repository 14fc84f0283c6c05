//! The stored values of workflows and their runs. All enums are append
//! only. Instants are Unix milliseconds by the shard's time, and 0 until they have come.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use boomerang_task::workflow::{Budget, Child, Edges, Head, StarterAction, Step, StepNumber, StepState, Tally};
use boomerang_task::{ClientId, ClientNumber, DedupHash, InstantMs, Owner, Quota, Reach, Secret, TaskId, WorkflowName};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::codec::stored;
use crate::keys::workflows::{At, hash_of};

/// Children in one [`ItemsRow`].
pub const ITEMS_PER_PAGE: u32 = 128;

stored! {
    CatalogRow: "the count of workflows",
    WorkflowRow: "a workflow",
    VersionRow: "a version of a workflow",
    RunRow: "a run",
    HeadRow: "the head of a run's definition",
    PlanRow: "the definition of a step",
    StepRow: "a step",
    ValueRow: "an input or output",
    ItemsRow: "the items of a step",
    AgendaRow: "the agenda of a run",
    RunHistoryRow: "the history of a run",
    RunHolderRow: "the idempotency key of a run",
    GateRow: "a concurrency key",
}

/// The totals of a namespace's workflows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogRow {
    /// Number of the last change.
    pub serial: u64,
    pub workflows: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowRow {
    /// The client that stored the latest version.
    pub owner: Owner,
    /// That client's scope when it did.
    pub reach: Reach,
    pub latest: Summary,
    /// Oldest first.
    pub kept: VecDeque<KeptVersion>,
}

impl WorkflowRow {
    /// Whether an event starts it. The run gets the publisher's data, name and quota, so the author must have a right to these.
    pub fn hears(&self, event: &str, publisher: Owner) -> bool {
        self.reach.holds(publisher) && self.latest.events.iter().any(|named| named == event)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptVersion {
    pub version: u64,
    /// The change that stored it. Unlike the version, it is not used again after a deletion.
    pub serial: u64,
    pub bytes: u64,
    /// The client that stored it.
    pub author: Owner,
    /// Whether it came with a secret.
    pub is_signed: bool,
}

/// What lists show of a version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    pub version: u64,
    pub client: ClientId,
    pub created_ms: InstantMs,
    pub description: String,
    pub step_count: u32,
    pub events: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionRow {
    pub summary: Summary,
    /// Canonical JSON.
    pub document: String,
    /// Sealed, if the cluster has a key.
    pub secret: Option<Secret>,
    /// The client that each name in an `approvers` list meant when the version was stored.
    pub approvers: BTreeMap<String, ClientNumber>,
}

/// The facts about a run that never change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSpec {
    /// The client that started the root of its tree. The run counts against that client's quota.
    pub owner: Owner,
    pub client: ClientId,
    /// The client that stored this version. It controls the run and the jobs of its steps.
    pub author: Owner,
    /// The client that supplied the input: `owner`, or the author of the parent run.
    pub starter: Owner,
    pub allow_starter: Vec<StarterAction>,
    /// Whether it may start sub-workflows that have a secret of its author.
    pub may_sign: bool,
    /// Limits for this run alone.
    pub budget: Budget,
    /// The budget of each step that starts sub-workflows.
    pub step_budget: Budget,
    pub workflow: WorkflowName,
    pub version: u64,
    pub started_by: String,
    /// Number of runs above it.
    pub depth: u32,
    pub dedup: Option<DedupHash>,
    pub gate: Option<Gate>,
    /// The source of its callback tokens; empty if it has none.
    pub secret: Vec<u8>,
    /// This and the next two: as in the [`Head`], which may be large.
    pub step_count: u32,
    pub finally: Option<StepNumber>,
    pub timeout_ms: Option<u64>,
    /// Time limit of `finally`, including retries and the wait for a worker.
    pub finally_timeout_ms: u64,
}

impl RunSpec {
    /// The token that completes a step. A retry keeps it, since the step that handed it out may not run again.
    pub fn token(&self, run: TaskId, step: StepNumber) -> String {
        format!("{run}.{step}.{}", HEXLOWER.encode(&hash_of(&[&self.secret, &step.to_be_bytes()]).0))
    }
}

/// A concurrency key, with the number of runs that may have it at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gate {
    pub key: String,
    pub hash: DedupHash,
    pub limit: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GateRow {
    /// That of the run that came last.
    pub limit: u32,
    pub running: u32,
    pub queued: VecDeque<TaskId>,
}

/// The id and the version of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHolderRow(pub TaskId, pub u64);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Parts of its definition are still to come; clients do not see it.
    #[default]
    Loading,
    Queued,
    Running,
    /// All steps but `finally` have ended.
    Closing,
    Ended,
    /// Its rows are being removed; clients do not see it.
    Forgotten,
}

impl Phase {
    pub fn is_visible(self) -> bool {
        !matches!(self, Self::Loading | Self::Forgotten)
    }

    pub fn is_live(self) -> bool {
        self.is_visible() && self != Self::Ended
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRow {
    pub spec: RunSpec,
    pub progress: Progress,
}

/// Where a run stands. Its size does not depend on the number of steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub phase: Phase,
    pub is_paused: bool,
    /// Succeeded, failed or cancelled. Once it is there, nothing but `finally` begins.
    pub verdict: Option<StepState>,
    /// The cause of the verdict; before that, the first trouble.
    pub reason: String,
    pub skips_finally: bool,
    /// Whether it counts in [`GateRow::running`].
    pub holds_gate: bool,
    pub started_ms: InstantMs,
    /// The start of [`Phase::Closing`], or the last resume if that is later.
    pub closing_ms: InstantMs,
    pub ended_ms: InstantMs,
    /// Due instant of the run's own task, which exists while the run is live.
    pub wake_ms: Option<InstantMs>,
    /// Its place in the index of expiries, while it is not live.
    pub expiry_ms: Option<InstantMs>,
    /// Number of [`PlanRow`]s.
    pub loaded: u32,
    /// Steps and children, by [`StepState`].
    pub counts: [u32; 8],
    /// The ended steps, without children and `finally`.
    pub ended: Tally,
    /// Numbers of its [`AgendaRow`]s.
    pub agenda: Range<u32>,
    /// Steps still to be visited after a change that concerns all of them.
    pub sweep: Range<StepNumber>,
    pub rewind: Option<Rewind>,
    pub retries: u32,
    pub history_pages: u32,
    /// Number of task ids that it has made.
    pub tasks_made: u64,
    /// Size of the payloads, items and outputs since the last start or retry.
    pub bytes: u64,
    /// Approximate size of all that it has stored, which counts as its client's payload until the run is removed.
    pub kept_bytes: u64,
    /// As they were at its start or last retry.
    pub quotas: RunQuotas,
    /// Running steps and children that have made a task.
    pub busy: u32,
    /// Steps among which some wait for room in a quota.
    pub held: Range<StepNumber>,
}

/// The quotas that a run counts against.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunQuotas {
    pub client: Quota,
    pub namespace: Quota,
}

/// How far a retry has come in setting steps back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The step that runs again even if it has succeeded.
    pub from: Option<StepNumber>,
    pub step: StepNumber,
    /// Number of that step's predecessors that were looked at, and the tally of those that stay ended.
    pub seen: u32,
    pub before: Tally,
}

/// A run's copy of the head of its definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadRow {
    pub head: Head,
    /// Approximate size, which is charged for reading it.
    pub bytes: usize,
}

/// A run's copy of one step of its definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRow {
    pub step: Step,
    pub edges: Edges,
    /// [`Step::waits_for`] of each of [`Edges::next`].
    pub next_wait_for: Vec<u32>,
    /// Approximate size, which is charged for reading it.
    pub bytes: usize,
}

/// Where a step or a child stands. Not stored while it equals [`StepRow::new`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRow {
    pub state: StepState,
    pub reason: String,
    pub started_ms: InstantMs,
    pub ended_ms: InstantMs,
    /// Its ended predecessors.
    pub before: Tally,
    /// Number of successors that have counted its end; for a child, 1 once its parent has.
    pub told: u32,
    /// Position in [`Step::work`].
    pub work: u8,
    pub fan: Option<FanOut>,
    /// The task that delivers it; it stays named here after its end.
    pub task: Option<TaskId>,
    /// The task that ends its sleep or its wait.
    pub alarm: Option<TaskId>,
    /// The job or the run of its latest attempt.
    pub link: Option<TaskId>,
    /// Attempts that may have left; stored when its task ends.
    pub attempts: u32,
    /// An end that was reported and has not taken effect yet. The unchecked output is already in its row.
    pub report: Option<Result<(), String>>,
    /// The reason for which a client cancels it.
    pub cancel: Option<String>,
}

impl StepRow {
    pub fn new(at: At) -> Self {
        Self {
            state: if at.child.is_some() { StepState::Ready } else { StepState::Waiting },
            reason: String::new(),
            started_ms: 0,
            ended_ms: 0,
            before: Tally::default(),
            told: 0,
            work: 0,
            fan: None,
            task: None,
            alarm: None,
            link: None,
            attempts: 0,
            report: None,
            cancel: None,
        }
    }

    pub fn has_made_task(&self) -> bool {
        self.task.is_some() || self.alarm.is_some()
    }

    pub fn children(&self) -> u32 {
        self.fan.map_or(0, |fan| fan.count)
    }
}

/// The progress of a step through its children. Each number counts from the first child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FanOut {
    pub count: u32,
    /// Children whose turn has come; all of them once the step has ended.
    pub released: u32,
    /// Children that were told to stop.
    pub stopped: u32,
    /// Children whose output is in that of the step.
    pub gathered: u32,
    /// The released children that have ended.
    pub ended: Tally,
}

/// JSON; a missing row is `null`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRow(pub Bytes);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemsRow(pub Vec<Child>);

/// Steps that a command had no budget left to visit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgendaRow(pub Vec<At>);

/// The instant of one command, and what it did to a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistoryRow(pub InstantMs, pub Vec<Happening>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Happening {
    /// `None`: the run itself.
    pub at: Option<At>,
    pub what: String,
    pub reason: String,
    pub client: Option<ClientId>,
}

/// What a task does for a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Duty {
    /// It has the id of its run, and is due when that has work left or times out.
    Continue,
    /// It ends a sleep, or fails a wait.
    Alarm {
        run: TaskId,
        at: At,
        is_timeout: bool,
    },
    Deliver(StepDuty),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepDuty {
    pub run: TaskId,
    pub at: At,
    /// That of the run.
    pub depth: u32,
    /// Of a sub-workflow; 0 is the latest.
    pub version: u64,
    /// The task and attempt whose job or run it cancels instead of starting one.
    pub recalls: Option<(TaskId, u32)>,
    pub delegation: Delegation,
}

/// What a run passes on to the job or sub-workflow of a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegation {
    /// See [`RunSpec::author`].
    pub author: ClientNumber,
    /// See [`RunSpec::may_sign`].
    pub may_sign: bool,
    /// For one attempt of a sub-workflow; zero for other steps.
    pub budget: Budget,
}

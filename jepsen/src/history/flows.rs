//! Operations, results and deliveries of the timetable and workflow workloads, together called
//! "flows". A timetable is a task's rules for due times, such as cron expressions and intervals.
//!
//! The harness defines its own types here so that the checkers cannot share a bug with the server.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::Fence;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{ItemId, Token};

/// A step fails after this many failed attempts.
pub const STEP_ATTEMPTS: u32 = 3;
/// ID of the cleanup step. It runs after all other steps, even if the workflow run is cancelled.
pub const FINALLY: &str = "finally";

/// A timetable or workflow request. Creation requests use their [`Token`] as their idempotency key
/// and are retried until they get a response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkflowCall {
    PutTimetable {
        token: Token,
        table: Box<TimetableSpec>,
    },
    /// Reads a timetable's task history (its "ledger").
    GetLedger {
        token: Token,
        task: ItemId,
    },
    PutWorkflow {
        name: String,
        steps: Vec<Step>,
    },
    StartRun {
        token: Token,
        name: String,
        version: u64,
    },
    PauseRun {
        run: String,
        paused: bool,
    },
    CancelRun {
        token: Token,
        run: String,
    },
    /// Reads a workflow run. Sent after the run has finished or has had enough time to finish.
    GetRun {
        token: Token,
        run: String,
    },
    /// Registers a one-time task with a key. It has no idempotency key, and is not retried.
    PutKey {
        token: Token,
        key: String,
        on_conflict: OnConflict,
        delay_ms: u64,
        /// Number of attempts that the receiver rejects before it accepts one.
        refusals: u32,
    },
    CancelKey {
        key: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnConflict {
    Keep,
    Replace,
    Reject,
}

impl WorkflowCall {
    /// Name of the operation in reports.
    pub fn name(&self) -> &'static str {
        match self {
            WorkflowCall::PutTimetable { .. } => "put-timetable",
            WorkflowCall::GetLedger { .. } => "get-ledger",
            WorkflowCall::PutWorkflow { .. } => "put-workflow",
            WorkflowCall::StartRun { .. } => "start-run",
            WorkflowCall::PauseRun { .. } => "pause-run",
            WorkflowCall::CancelRun { .. } => "cancel-run",
            WorkflowCall::GetRun { .. } => "get-run",
            WorkflowCall::PutKey { .. } => "put-key",
            WorkflowCall::CancelKey { .. } => "cancel-key",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkflowCallResult {
    Done,
    /// A timetable, workflow run or task with a key was created.
    Made {
        id: String,
    },
    /// The task `id` holds the key, and nothing was stored.
    Kept {
        id: String,
    },
    /// The task `id` now has the request's content. It is either the old holder, or a new task that
    /// waits for the old holder to finish.
    Replaced {
        id: String,
    },
    /// The request was rejected because the key is held.
    Conflict,
    /// A workflow definition was stored.
    Stored {
        version: u64,
    },
    Ledger {
        entries: Vec<LedgerEntry>,
    },
    /// The workflow run was cancelled. `not_started` lists the steps that had not started.
    /// `possibly_in_flight` lists the steps that may be in flight, and is `None` if the server
    /// truncated that list.
    Cancelled {
        not_started: BTreeSet<String>,
        possibly_in_flight: Option<BTreeSet<String>>,
    },
    Run {
        state: State,
        steps: Vec<StepView>,
    },
    NotFound,
    /// The request was rejected because the workflow run had ended or was already ending. For a
    /// key, the task was cancelled after it may have been dispatched.
    TooLate,
}

/// A timetable. Its due times are all times that match one of its rules and lie between `start_ms`
/// and `end_ms`, inclusive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimetableSpec {
    pub rules: Vec<Rule>,
    pub start_ms: u64,
    pub end_ms: u64,
    /// Time zone name. Empty means UTC.
    pub zone: String,
    /// The zone's UTC offsets in chronological order. Each pair holds the Unix time in milliseconds
    /// at which the offset starts to apply, and the offset in minutes ahead of UTC. The offsets are
    /// written by hand, not taken from time zone data.
    pub offsets: Vec<(u64, i64)>,
    /// Whether to skip a local time that falls in a daylight saving gap. Otherwise it fires after
    /// the gap.
    pub skips_gap: bool,
    /// Whether a local time fires twice if it occurs twice at the end of daylight saving time.
    pub repeats: bool,
    /// Upper bound of the spread, a deterministic delay that the server adds to each due time.
    pub spread_ms: u64,
    pub backlog: BacklogPolicy,
    /// Number of attempts that the receiver rejects for each occurrence.
    pub refusals: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// Due `phase_ms` after each multiple of `interval_ms` in Unix time.
    Every {
        interval_ms: u64,
        phase_ms: u64,
    },
    At(u64),
    /// A cron expression that matches every Nth second of each minute, like `*/N`.
    Seconds(u64),
    /// A cron expression that matches this minute of every hour, in local time.
    Hourly {
        minute: i64,
    },
    /// A cron expression that matches this time of every day, in local time.
    Daily {
        hour: i64,
        minute: i64,
    },
}

/// How to handle occurrences that are missed, or that become due while the previous one is in
/// flight.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BacklogPolicy {
    /// Delivers every occurrence, one at a time.
    #[default]
    AllInTurn,
    /// Delivers every occurrence, and allows them to overlap.
    AllAtOnce,
    /// Merges the backlog into one occurrence.
    Merge,
    Skip,
    /// Cancels the in-flight occurrence when the next one is due. Merges missed occurrences.
    CancelPrevious,
}

/// An entry in a timetable's task history (its "ledger"). It covers `count` consecutive due times,
/// starting at `due_ms`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LedgerEntry {
    pub occurrence: u64,
    pub due_ms: u64,
    pub count: u64,
    pub spread_ms: u64,
    /// The outcome. An occurrence that was merged into another one is [`State::Skipped`].
    pub state: State,
    pub reason: Option<String>,
}

/// A step of a workflow definition. Every step is an HTTP callback.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    pub id: String,
    /// IDs of the steps that this step depends on.
    pub after: Vec<String>,
    pub when: When,
    pub on_failure: OnFailure,
    /// Whether the step's `if` condition is false.
    pub unwanted: bool,
    /// Number of child steps. 0 if the step does not fan out.
    pub children: u32,
    /// Number of attempts that the receiver rejects.
    pub refusals: u32,
}

impl Step {
    /// The step's "calls": the names under which it reaches the receiver. A fan-out has one per
    /// child, such as `a[0]` and `a[1]`. Any other step has only its own ID.
    pub fn calls(&self) -> Vec<String> {
        match self.children {
            0 => vec![self.id.clone()],
            children => (0..children).map(|index| format!("{}[{index}]", self.id)).collect(),
        }
    }
}

/// The outcomes that a step's dependencies must have for the step to run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum When {
    #[default]
    AllSucceeded,
    AllDone,
    AnySucceeded,
    AnyFailed,
    NoneFailed,
}

/// How a step's failure affects the rest of the workflow run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnFailure {
    FailRun,
    Continue,
    #[default]
    FailBranch,
}

/// The final state of a workflow run, step or occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Succeeded,
    Failed,
    /// An occurrence that was not delivered, or a step whose `if` condition was false.
    Skipped,
    /// A step that did not run because its dependencies did not satisfy its [`When`] rule.
    Omitted,
    Cancelled,
    /// Not finished yet.
    #[serde(other)]
    Open,
}

/// A step as returned by a read of its workflow run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepView {
    pub id: String,
    pub state: State,
    pub reason: String,
    pub attempts: u32,
    pub output: Value,
}

/// An attempt of an occurrence or step, as observed by the receiver.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attempt {
    /// Token of the timetable or workflow run.
    pub token: Token,
    /// Step name, such as `a` or `a[3]`. `None` for a timetable occurrence.
    pub step: Option<String>,
    pub task: ItemId,
    pub occurrence: u64,
    /// Attempt number, starting at 1.
    pub number: u32,
    pub due_ms: u64,
    pub fence: Fence,
    /// State and output of each dependency of the step, as given in the payload.
    pub inputs: BTreeMap<String, (State, Value)>,
    /// The receiver's response, unique to this delivery. `None` if the receiver rejected the
    /// attempt.
    pub output: Option<String>,
}

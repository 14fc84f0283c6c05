//! Flows, which is timetables and workflows: what is asked about them, what is answered, and what reaches their receiver.
//!
//! These types are the harness's own, so that no checker shares a mistake with the server.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_task::Fence;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{TaskId, Token};

/// Attempts after which a step has failed.
pub const STEP_ATTEMPTS: u32 = 3;
/// Id of the step that follows all others, even in a cancelled run.
pub const FINALLY: &str = "finally";

/// Requests that make something are repeated, with the token as their key, until one is answered.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ask {
    PutTimetable {
        token: Token,
        table: Box<Table>,
    },
    GetLedger {
        token: Token,
        task: TaskId,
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
    /// Asked when the run has ended, or has had its time to.
    GetRun {
        token: Token,
        run: String,
    },
}

impl Ask {
    /// Name of the operation in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Ask::PutTimetable { .. } => "put-timetable",
            Ask::GetLedger { .. } => "get-ledger",
            Ask::PutWorkflow { .. } => "put-workflow",
            Ask::StartRun { .. } => "start-run",
            Ask::PauseRun { .. } => "pause-run",
            Ask::CancelRun { .. } => "cancel-run",
            Ask::GetRun { .. } => "get-run",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Told {
    Done,
    Made {
        id: String,
    },
    Stored {
        version: u64,
    },
    Ledger {
        entries: Vec<Entry>,
    },
    /// `may_be_out` is `None` if the list was cut short.
    Cancelled {
        not_begun: BTreeSet<String>,
        may_be_out: Option<BTreeSet<String>>,
    },
    Run {
        state: State,
        steps: Vec<StepView>,
    },
    NotFound,
    TooLate,
}

/// A timetable: due at every instant from `start_ms` to `end_ms`, both included, that one of its rules names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Table {
    pub rules: Vec<Rule>,
    pub start_ms: u64,
    pub end_ms: u64,
    /// Empty is UTC.
    pub zone: String,
    /// The zone by hand, in order: from each instant on, its clocks are so many minutes ahead of UTC.
    pub offsets: Vec<(u64, i64)>,
    /// A time of day that the clocks jump over is left out, instead of being due after the jump.
    pub skips_gap: bool,
    /// A time of day that the clocks show twice is due twice.
    pub repeats: bool,
    /// An occurrence starts up to so long after its due instant.
    pub spread_ms: u64,
    pub backlog: Backlog,
    /// Attempts of each occurrence that the receiver refuses.
    pub refusals: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    Every {
        interval_ms: u64,
        phase_ms: u64,
    },
    At(u64),
    /// A cron line: the seconds of each minute that this number divides.
    Seconds(u64),
    /// A cron line, by local time.
    Hourly {
        minute: i64,
    },
    /// A cron line, by local time.
    Daily {
        hour: i64,
        minute: i64,
    },
}

/// What becomes of instants that are missed, or due while the one before is out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Backlog {
    #[default]
    AllInTurn,
    AllAtOnce,
    Merge,
    Skip,
    CancelPrevious,
}

/// A line of the ledger, about `count` due instants from `due_ms` on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Entry {
    pub occurrence: u64,
    pub due_ms: u64,
    pub count: u64,
    pub spread_ms: u64,
    /// [`State::Skipped`] also for merged ones.
    pub state: State,
    pub reason: Option<String>,
}

/// A step of a definition; each is an HTTP callback.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Step {
    pub id: String,
    pub after: Vec<String>,
    pub when: When,
    pub on_failure: OnFailure,
    /// Its `if` is false.
    pub unwanted: bool,
    /// 0 unless it fans out.
    pub children: u32,
    /// Attempts that the receiver refuses.
    pub refusals: u32,
}

impl Step {
    /// The names under which it reaches the receiver: those of its children, or else its own.
    pub fn calls(&self) -> Vec<String> {
        match self.children {
            0 => vec![self.id.clone()],
            children => (0..children).map(|index| format!("{}[{index}]", self.id)).collect(),
        }
    }
}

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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnFailure {
    FailRun,
    Continue,
    #[default]
    FailBranch,
}

/// The end of a run, a step or an occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    Succeeded,
    Failed,
    Skipped,
    Omitted,
    Cancelled,
    /// It has not ended.
    #[serde(other)]
    Open,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepView {
    pub id: String,
    pub state: State,
    pub reason: String,
    pub attempts: u32,
    pub output: Value,
}

/// An attempt of an occurrence or a step, as the receiver saw it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attempt {
    /// Of the timetable or the run.
    pub token: Token,
    /// Like `a` or `a[3]`; `None` for an occurrence.
    pub step: Option<String>,
    pub task: TaskId,
    pub occurrence: u64,
    pub number: u32,
    pub due_ms: u64,
    pub fence: Fence,
    /// State and output of each step that it waited for, as its payload has them.
    pub inputs: BTreeMap<String, (State, Value)>,
    /// The receiver's answer, which no other delivery gets; `None` for a refusal.
    pub output: Option<String>,
}

//! When a step may begin, and what its end means for the others. All enums here are stored, and so append only.

use serde::{Deserialize, Serialize};

/// Where a step of a run stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StepState {
    /// Some of the steps before it have not ended.
    Waiting,
    /// Held back by a pause or a limit.
    Ready,
    /// Under way, asleep, or waiting for a signal, a token or an approval.
    Running,
    /// Ended with an output.
    Succeeded,
    /// Ended after its last attempt or its timeout.
    Failed,
    /// Left out by its own `if`.
    Skipped,
    /// Left out because its `when` was not met.
    Omitted,
    /// Ended by a client, or because the run stops.
    Cancelled,
}

impl StepState {
    /// Whether it stays so unless the run is retried.
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Waiting | Self::Ready | Self::Running)
    }

    /// Its name in templates and histories.
    pub fn name(self) -> &'static str {
        ["waiting", "ready", "running", "succeeded", "failed", "skipped", "omitted", "cancelled"][self as usize]
    }
}

/// What the failure of a step means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnFailure {
    /// All other steps are cancelled, and the run fails.
    FailRun,
    /// The steps after it go on, and the run may succeed.
    Continue,
    /// Other branches go on, and the run fails in the end.
    FailBranch,
}

/// Counts of ended steps: those before a step, the children of one, or all of a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// Steps that have succeeded.
    pub succeeded: u32,
    /// Steps that have failed, without the tolerated ones.
    pub failed: u32,
    /// Steps that have failed with [`OnFailure::Continue`].
    pub tolerated: u32,
    /// Steps that their `if` has left out.
    pub skipped: u32,
    /// Steps that their `when` has left out.
    pub omitted: u32,
    /// Steps that were cancelled.
    pub cancelled: u32,
    /// The omitted steps that follow a failed or cancelled one, directly or through other omissions.
    pub blocked: u32,
}

impl Tally {
    /// Counts a step, if it has ended.
    pub fn add(&mut self, state: StepState, on_failure: OnFailure) {
        match state {
            StepState::Waiting | StepState::Ready | StepState::Running => {}
            StepState::Succeeded => self.succeeded += 1,
            StepState::Failed if on_failure == OnFailure::Continue => self.tolerated += 1,
            StepState::Failed => self.failed += 1,
            StepState::Skipped => self.skipped += 1,
            StepState::Omitted => self.omitted += 1,
            StepState::Cancelled => self.cancelled += 1,
        }
    }

    /// Whether any step failed or was cancelled, or was omitted after such a step.
    pub fn has_failure(&self) -> bool {
        self.failed + self.tolerated + self.cancelled + self.blocked > 0
    }

    /// Number of all that were counted.
    pub fn ended(&self) -> u32 {
        self.succeeded + self.failed + self.tolerated + self.skipped + self.omitted + self.cancelled
    }

    /// Whether a run of these steps, or a step with these children, has succeeded.
    pub fn is_success(&self) -> bool {
        self.failed + self.cancelled == 0
    }
}

/// How the steps before a step must have ended for it to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum When {
    /// Each has succeeded, was skipped, or has failed with [`OnFailure::Continue`].
    AllSucceeded,
    /// In any way.
    AllDone,
    /// At least one has succeeded.
    AnySucceeded,
    /// At least one has failed.
    AnyFailed,
    /// None has failed, was cancelled, or was omitted after a failure or cancellation.
    NoneFailed,
}

impl When {
    pub(super) const ALL: [Self; 5] =
        [Self::AllSucceeded, Self::AllDone, Self::AnySucceeded, Self::AnyFailed, Self::NoneFailed];

    /// Its name in a definition.
    pub fn name(self) -> &'static str {
        ["all_succeeded", "all_done", "any_succeeded", "any_failed", "none_failed"][self as usize]
    }

    /// Whether a step that waits for so many others runs or is omitted. `None` until all have ended, so that what the step reads
    /// of them does not depend on which was faster.
    pub fn decide(self, before: &Tally, waits_for: u32) -> Option<bool> {
        (before.ended() >= waits_for).then_some(match self {
            Self::AllSucceeded => before.is_success() && before.omitted == 0,
            Self::AllDone => true,
            Self::AnySucceeded => before.succeeded > 0,
            Self::AnyFailed => before.failed + before.tolerated > 0,
            Self::NoneFailed => !before.has_failure(),
        })
    }
}

//! Rows for workflows and their runs. Enum variants are stored by position, so add new ones only at
//! the end. Times are Unix milliseconds by the shard's clock; 0 means that the event has not
//! happened yet.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use boomerang_core::{
    AccessScope, ClientId, ClientNumber, IdempotencyHash, InstantMs, ItemId, Owner, QueueName,
    Quota, Secret, Tags, WorkflowName,
};
use boomerang_workflow::{
    Child, Edges, Head, OnFailure, SizeLimit, StarterAction, Step, StepNumber, StepState, Tally,
};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::{Redacted, Waiter};
use crate::keys::workflows::{StepRef, hash_fields};

/// Number of child steps per [`ItemsRow`].
pub const ITEMS_PER_PAGE: u32 = 128;

/// Totals for a namespace's workflows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogRow {
    /// Sequence number of the last change.
    pub serial: u64,
    pub workflows: u64,
    pub bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkflowRow {
    /// The client that stored the latest version.
    pub owner: Owner,
    /// The owners that this client could act on when it stored the version.
    pub access_scope: AccessScope,
    pub latest: Summary,
    /// Retained versions, oldest first.
    pub retained: VecDeque<RetainedVersion>,
}

impl WorkflowRow {
    /// Whether `event` starts this workflow. The run would use the data, name and quota of the
    /// client that published the event, so that client must be within the `access_scope` of the
    /// workflow's author.
    pub fn is_triggered_by(&self, event: &str, publisher: Owner) -> bool {
        self.access_scope.contains(publisher) && self.latest.events.iter().any(|name| name == event)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedVersion {
    pub version: u64,
    /// Sequence number of the change that stored it. Unlike a version number, it is not reused
    /// after the workflow is deleted.
    pub serial: u64,
    pub bytes: u64,
    /// The client that stored it.
    pub author: Owner,
    /// Whether the version has a signing secret or uses a destination, which lends its credentials.
    pub is_signed: bool,
}

/// The fields of a version that appear in listings.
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
    /// Encrypted if the cluster has a sealing key.
    pub secret: Option<Secret>,
    /// Maps each name in an `approvers` list to the client that had that name when the version was
    /// stored.
    pub approvers: BTreeMap<String, ClientNumber>,
    /// Whose permission the steps need to use their destinations. `None` if no step has one.
    pub destination_user: Option<boomerang_core::DestinationUser>,
}

/// The fields of a run that do not change once it has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSpec {
    /// The client that started this run. For a sub-workflow, it is the client that started the
    /// top-level run. This run counts against that client's quota.
    pub owner: Owner,
    pub client: ClientId,
    /// The client that stored this version. It controls the run and the jobs of its steps.
    pub author: Owner,
    /// The client that supplied the input: `owner`, or the author of the parent run.
    pub starter: Owner,
    /// The actions that `starter` may perform on the run.
    pub allow_starter: Vec<StarterAction>,
    /// Whether the run may use its author's signing secrets. A sub-workflow inherits this
    /// permission only if it has the same author.
    pub may_sign: bool,
    /// Limits on steps and bytes for this run, excluding its sub-workflows.
    pub size_limit: SizeLimit,
    /// The size limit of each step that starts sub-workflows.
    pub step_size_limit: SizeLimit,
    pub workflow: WorkflowName,
    pub version: u64,
    /// The version's [`RetainedVersion::serial`].
    pub serial: u64,
    pub tags: Tags,
    pub key: Option<AppKey>,
    pub started_by: String,
    /// Number of ancestor runs.
    pub depth: u32,
    pub idempotency: Option<IdempotencyHash>,
    pub concurrency_limit: Option<ConcurrencyLimit>,
    /// The secret from which step tokens are derived. Empty if the run uses no step tokens.
    pub secret: Redacted<Vec<u8>>,
    /// This field and the next three are copied from the [`Head`], which can be large.
    pub step_count: u32,
    pub compensations: Range<StepNumber>,
    pub finally: Option<StepNumber>,
    pub timeout_ms: Option<u64>,
    /// Time limit of each compensation and of `finally`, including retries and the wait for a
    /// worker.
    pub cleanup_timeout_ms: u64,
    /// The trace context in which the run was started. The tasks of its steps inherit it.
    pub traceparent: Option<String>,
    /// The due time of the occurrence that started the run or its ancestor; 0 if none did.
    pub scheduled_for_ms: InstantMs,
    /// The queues of fan-out steps that were ordered when the run was created.
    pub ordered_queues: Vec<QueueName>,
    /// The run only holds its idempotency key, and lacks the steps of its workflow.
    pub is_placeholder: bool,
}

impl RunSpec {
    /// The run whose step has started this one.
    pub fn parent(&self) -> Option<ItemId> {
        self.started_by.strip_prefix("run:")?.parse().ok()
    }

    /// The step token, which an external system presents to complete `step`. An earlier step sends
    /// the token to that system. A retry of the run might not repeat that earlier step, so the
    /// token stays the same across retries.
    pub fn token(&self, run: ItemId, step: StepNumber) -> String {
        format!(
            "{run}.{step}.{}",
            HEXLOWER.encode(&hash_fields(&[&self.secret.0, &step.to_be_bytes()]).0)
        )
    }
}

/// The application's own name for a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppKey {
    pub text: String,
    /// See [`crate::keys::workflows::app_key_hash`].
    pub hash: IdempotencyHash,
    pub on_conflict: OnConflict,
}

/// What a create request does if an unfinished job or run holds its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnConflict {
    #[default]
    Keep,
    Replace,
    Reject,
}

/// The runs that have one [`AppKey`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppKeyRow {
    /// The newest unfinished run.
    pub holder: Option<ItemId>,
    /// The started run that `holder` replaced. `holder` starts after it has ended.
    pub predecessor: Option<ItemId>,
    pub last_finished: Option<ItemId>,
}

/// A concurrency key and the maximum number of concurrent runs with that key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConcurrencyLimit {
    pub key: String,
    pub hash: IdempotencyHash,
    pub limit: u32,
}

/// The running and queued runs that share one concurrency key.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConcurrencyLimitRow {
    /// The limit specified by the most recent run.
    pub limit: u32,
    pub running: u32,
    pub queued: VecDeque<ItemId>,
}

/// The run that holds an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunKeyHolderRow(pub ItemId);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Chunks of the definition are still arriving. Hidden from clients.
    #[default]
    Loading,
    /// Waiting until the run's concurrency limit allows it to start.
    Queued,
    Running,
    /// All steps except `finally` have ended.
    Closing,
    Ended,
    /// The run's rows are being deleted. Hidden from clients.
    Deleting,
    /// Follows `Loading`. Waiting for the due time, or for the previous holder of the run's key.
    Scheduled,
}

impl Phase {
    pub fn is_visible(self) -> bool {
        !matches!(self, Self::Loading | Self::Deleting)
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

/// A run's mutable state. Its size does not depend on the number of steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    pub phase: Phase,
    pub is_paused: bool,
    /// The run's outcome: succeeded, failed or cancelled. Once it is set, no step starts except
    /// compensations and `finally`.
    pub verdict: Option<StepState>,
    /// The reason for the verdict. Until there is a verdict, this describes the first step that
    /// failed or was cancelled.
    pub reason: String,
    /// The client that cancelled the run.
    pub cancelled_by: Option<ClientId>,
    /// The run executes neither its compensations nor `finally`.
    pub skips_finally: bool,
    /// The latest compensation that was allowed to start.
    pub compensation: Option<StepNumber>,
    /// Describes the compensation whose failure stopped the others.
    pub compensation_failure: Option<String>,
    /// The first child run that has ended with a failed compensation, in itself or in a descendant.
    pub partly_undone_child: Option<ItemId>,
    /// The first job of this run or of a descendant that has ended, and
    /// [may be undone](super::jobs::JobRow::may_be_undone).
    pub undone_job: Option<ItemId>,
    /// Whether the last retry of this run or of its parent has named a step, and so resumes the jobs
    /// that may be undone.
    pub is_forced: bool,
    /// Whether the run counts in [`ConcurrencyLimitRow::running`].
    pub holds_concurrency_permit: bool,
    /// When the run is due or, if it was retried, the time of the last retry.
    pub due_ms: InstantMs,
    /// The [start of the delay](boomerang_core::Due::delay_start) that ends at `due_ms`.
    pub delay_start_ms: InstantMs,
    pub started_ms: InstantMs,
    /// When the time limit of the current compensation or of `finally` started: when its turn came,
    /// or at the last resume if that is later.
    pub cleanup_started_ms: InstantMs,
    pub ended_ms: InstantMs,
    /// Due time of the run's main task, which exists while the run is live.
    pub wake_ms: Option<InstantMs>,
    /// The time under which the run is listed in the expiry index. Set while the run is not live
    /// (see [`Phase::is_live`]).
    pub expiry_ms: Option<InstantMs>,
    /// Number of [`StepDefinitionRow`]s stored so far.
    pub loaded: u32,
    /// Counts of steps and child steps, indexed by [`StepState`].
    pub counts: [u32; 8],
    /// Ended steps, excluding child steps, compensations and `finally`.
    pub ended: Tally,
    /// Page numbers of the run's [`WorklistRow`]s.
    pub worklist: Range<u32>,
    /// Steps still to be evaluated in a full pass, after a change that affects all of them.
    pub full_pass: Range<StepNumber>,
    /// Set while a retry of the run is resetting steps.
    pub rewind: Option<Rewind>,
    pub retries: u32,
    pub history_pages: u32,
    /// Number of task IDs that the run has generated.
    pub tasks_created: u64,
    /// Size of the payloads, items and outputs since the last start or retry.
    pub bytes: u64,
    /// Approximate size of everything that the run has stored. Counts against the client's payload
    /// quota until the run is deleted.
    pub stored_bytes: u64,
    /// The quotas at the run's start or last retry.
    pub quotas: RunQuotas,
    /// Number of running or stopping steps and child steps that have created a task.
    pub active_steps: u32,
    /// A range that contains all steps waiting for quota.
    pub waiting_for_quota: Range<StepNumber>,
    pub waits: WaitCounts,
    /// The attempt to notify when the run ends.
    pub waiter: Option<Waiter>,
    /// The parent run's `retries` when it last resumed or cancelled this run by its ID. Requests
    /// from before that retry are ignored.
    pub parent_retries: u32,
}

impl Progress {
    /// Whether any step may have executed.
    pub fn has_started(&self) -> bool {
        // A retry is scheduled only if the run was cancelled before its due time.
        self.started_ms > 0 || (self.retries > 0 && self.phase != Phase::Scheduled)
    }

    /// Whether the run has neither started nor been cancelled.
    pub fn may_reschedule(&self) -> bool {
        matches!(self.phase, Phase::Scheduled | Phase::Queued) && !self.has_started()
    }
}

/// The kind of external input that a step waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    Signal,
    Token,
    Approval,
}

/// Counts the steps and child steps that have a [`StepRow::wait`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitCounts {
    pub steps: u32,
    /// Those that have a timer task, and therefore count in [`Progress::active_steps`].
    pub with_timeout: u32,
    pub approvals: u32,
}

impl Progress {
    /// The reason for the verdict, followed by the failure of a compensation if there is one.
    pub fn full_reason(&self) -> String {
        let child = self.partly_undone_child.map(|id| format!("see child run {id}"));
        match self.compensation_failure.clone().or(child) {
            Some(failure) if self.reason.is_empty() => {
                format!("compensation is incomplete: {failure}")
            }
            Some(failure) => format!("{}; compensation is incomplete: {failure}", self.reason),
            None => self.reason.clone(),
        }
    }

    /// The job because of which a retry must name a step, if there is no other such reason.
    pub fn job_that_blocks_retry(&self) -> Option<ItemId> {
        let has_failed = self.phase == Phase::Ended && self.verdict != Some(StepState::Succeeded);
        self.undone_job.filter(|_| has_failed && !self.is_partly_undone())
    }

    /// Whether a compensation has failed, in this run or in a descendant.
    pub fn is_partly_undone(&self) -> bool {
        self.compensation_failure.is_some() || self.partly_undone_child.is_some()
    }
}

/// The quotas that a run counts against.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunQuotas {
    pub client: Quota,
    pub namespace: Quota,
}

/// The progress of a run's retry, which resets the steps that must run again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewind {
    /// The step that the client asked to retry from. It runs again even if it succeeded.
    pub from: Option<StepNumber>,
    /// The step that is currently being checked.
    pub step: StepNumber,
    /// Number of `step`'s predecessors checked so far.
    pub checked: u32,
    /// Tally of the checked predecessors that have ended and were not reset.
    pub predecessors: Tally,
}

/// A run's copy of the workflow-level settings of its definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadRow {
    pub head: Head,
    /// Approximate size. Counts against the work limit of each command that reads the row.
    pub bytes: usize,
}

/// A run's copy of one step of its definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepDefinitionRow {
    pub step: Step,
    pub edges: Edges,
    /// The number of predecessors ([`Step::waits_for`]) of each successor in [`Edges::next`].
    /// Stored here so that ending this step does not have to read its successors' definitions.
    pub next_wait_for: Vec<u32>,
    /// Approximate size. Counts against the work limit of each command that reads the row.
    pub bytes: usize,
}

/// The state of a step or child step. Not stored while it equals [`StepRow::new`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRow {
    pub state: StepState,
    pub reason: String,
    pub started_ms: InstantMs,
    pub ended_ms: InstantMs,
    /// Tally of the predecessors that have ended.
    pub predecessors: Tally,
    /// Number of successors that have been notified of this step's end. A child step notifies only
    /// its parent, so its count is 0 or 1.
    pub notified: u32,
    /// Index into [`Step::work`].
    pub work: u8,
    pub fan_out: Option<FanOut>,
    /// The task that delivers the step. Remains set after the task ends.
    pub task: Option<ItemId>,
    /// The task that first submitted the step's job, until that job succeeds. A retry of the run
    /// uses its idempotency key again, and so resumes the job.
    pub job_task: Option<ItemId>,
    /// The step's latest child run, until one succeeds. A retry of the run resumes it.
    pub child_run: Option<ItemId>,
    /// The timer task that ends the step's sleep or wait.
    pub timer_task: Option<ItemId>,
    /// The job or child run of the latest attempt.
    pub link: Option<ItemId>,
    /// Number of attempts that may have been dispatched. Stored when the step's task ends.
    pub attempts: u32,
    /// A reported result that has not been applied yet. The output that came with it is already
    /// stored in the output row, but has not been validated. A step that ends without having
    /// started keeps both for a retry of the run.
    pub report: Option<Result<(), String>>,
    /// The reason that a client gave for cancelling the step.
    pub cancel: Option<String>,
    /// Set while the step is running and waits for external input.
    pub wait: Option<Wait>,
}

impl StepRow {
    /// Counts this step, which has this `on_failure`, among the predecessors of another.
    pub fn count_in(&self, predecessors: &mut Tally, on_failure: OnFailure) {
        predecessors.add(self.state, on_failure);
        predecessors.blocked +=
            u32::from(self.state == StepState::Omitted && self.predecessors.has_failure());
    }

    /// Whether the step, or one of its children, may have had an effect that must be undone.
    pub fn may_have_effect(&self, include_failed: bool) -> bool {
        let children = self.fan_out.map(|fan_out| fan_out.ended).unwrap_or_default();
        // An attempt that was cancelled in flight may still have taken effect.
        children.succeeded + children.cancelled > 0
            || match self.state {
                StepState::Succeeded => true,
                StepState::Cancelled => self.attempts > 0,
                StepState::Failed => include_failed && self.started_ms > 0,
                _ => false,
            }
    }

    pub fn new(step_ref: StepRef) -> Self {
        let state = if step_ref.child.is_some() { StepState::Ready } else { StepState::Waiting };
        Self { state, ..Self::default() }
    }

    /// Whether the step has ended, but waits for its existing task `task` to report that the job or
    /// child run has stopped.
    pub fn is_stopping(&self, task: ItemId) -> bool {
        self.state.has_ended() && self.task == Some(task)
    }

    pub fn has_created_task(&self) -> bool {
        self.task.is_some() || self.timer_task.is_some()
    }

    pub fn children(&self) -> u32 {
        self.fan_out.map_or(0, |fan_out| fan_out.count)
    }
}

/// A fan-out's progress through its child steps. Children are processed in order, so a count of N
/// means the first N children.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FanOut {
    pub count: u32,
    /// Children that were allowed to start. Equals `count` once the step has ended.
    pub released: u32,
    /// Children that were signalled to stop.
    pub stopped: u32,
    /// Children whose output has been collected into the step's output.
    pub gathered: u32,
    /// The children's outputs do not fit in one value, so the step has no output row.
    pub is_oversized: bool,
    /// The released children that have ended.
    pub ended: Tally,
}

/// An input or output value, as JSON. A missing row means `null`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueRow(pub Bytes);

/// One page of the items that a fan-out step iterates over; see [`ITEMS_PER_PAGE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemsRow(pub Vec<Child>);

/// Steps left to evaluate after a command reached its work limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorklistRow(pub Vec<StepRef>);

/// The time of one command, and the events that it caused in a run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHistoryRow(pub InstantMs, pub Vec<RunEvent>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunEvent {
    /// `None` for an event of the run itself.
    pub step_ref: Option<StepRef>,
    pub event: String,
    pub reason: String,
    pub client: Option<ClientId>,
}

/// The purpose of a task that a workflow run created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkflowTaskKind {
    /// The run's main task. It has the run's ID, and is due when the run has pending work or times
    /// out.
    Continue,
    /// Ends a sleep, or times out a wait.
    Timer {
        run: ItemId,
        step_ref: StepRef,
        is_timeout: bool,
    },
    Deliver(StepTask),
}

/// A task that delivers a step's callback, or starts the step's job or child run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepTask {
    pub run: ItemId,
    pub step_ref: StepRef,
    /// The run's [`RunSpec::depth`].
    pub depth: u32,
    /// The sub-workflow version to start; 0 means the latest.
    pub version: u64,
    /// If set, this task starts nothing. Instead, it cancels the job or child run that was started
    /// by the given (task, attempt).
    pub cancels: Option<(ItemId, u32)>,
    /// See [`StepRow::job_task`].
    pub job_task: Option<ItemId>,
    /// The child run that the first attempt resumes, instead of starting one.
    pub resumes: Option<ItemId>,
    /// The run's [`Progress::retries`].
    pub retries: u32,
    /// The run's [`Progress::is_forced`].
    pub is_forced: bool,
    pub delegation: Delegation,
    /// The run's [`RunSpec::scheduled_for_ms`].
    pub scheduled_for_ms: InstantMs,
}

/// The permissions and size limit that a run passes to a step's job or sub-workflow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegation {
    /// See [`RunSpec::author`].
    pub author: ClientNumber,
    /// See [`RunSpec::may_sign`].
    pub may_sign: bool,
    /// The size limit for one attempt of a sub-workflow; zero for other steps.
    pub size_limit: SizeLimit,
}

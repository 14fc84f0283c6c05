//! Workflow definitions and runs in the replicated state machine. Rows used: the workflow rows of
//! [`boomerang_schema::table`], and the rows of the tasks that runs create.
//!
//! A command changes one or two rows and adds the affected steps to the run's *worklist*. The
//! [`driver`] then evaluates steps until the worklist is empty or the command's work budget is
//! spent. If work remains, the run's *main task*, which has the same ID as the run, becomes due and
//! resumes the run in a later command. Evaluating a step acts only on the step's stored state, so a
//! redundant evaluation is harmless.
//!
//! A workflow may have compensations and a `finally` step, which run after the other steps.
//!
//! - [`catalog`]: definitions, stored in the system shard
//! - [`start`]: new runs, with their idempotency and concurrency keys
//! - [`keys`]: application keys, and replacing a run
//! - [`delay`]: runs that are not due yet
//! - [`waits`]: steps that wait for a client, and the state that clients see
//! - [`control`]: client operations on a run
//! - [`tasks`]: the tasks that steps create, and their outcomes
//! - [`lifecycle`]: a run's state transitions
//! - [`step`]: a step's state transitions
//! - [`fan_out`]: child steps
//! - [`child_runs`]: continuing a child run for its retried parent
//! - [`compensation`]: undoing the steps of a run that did not succeed
//! - [`rewind`]: resetting steps for a retry, and deleting an expired run
//! - [`quota`]: quota enforcement

mod catalog;
mod child_runs;
mod compensation;
mod control;
mod delay;
mod driver;
mod erase;
mod fan_out;
mod keys;
mod lifecycle;
mod quota;
mod rewind;
mod start;
mod step;
mod tasks;
#[cfg(test)]
pub(crate) mod tests;
mod waits;

use std::collections::BTreeSet;
use std::sync::Arc;

use boomerang_core::{
    AccessScope, ClientId, Due, IdempotencyHash, InstantMs, ItemId, LabelHash, NamespaceId, Owner,
    QueueName, Slot, WorkflowName,
};
use boomerang_schema::keys::workflows::StepRef;
pub use boomerang_schema::rows::workflows::Wait;
use boomerang_schema::rows::workflows::{
    HeadRow, RunQuotas, RunSpec, StepDefinitionRow, VersionRow,
};
use boomerang_schema::rows::{AuditRow, Waiter};
use boomerang_wire::proto::run;
use boomerang_workflow::{Graph, StepNumber, StepState, Work};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::waits::run_state;
use crate::plan::encoded_bytes;

/// How long a finished run can be read and retried.
pub const RETENTION_MS: u64 = 7 * 24 * 3_600_000;
/// Time limit of a compensation or `finally` in a run that has no timeout. Long enough for the
/// default callback retries.
const CLEANUP_TIMEOUT_MS: u64 = 48 * 3_600_000;
/// The reason of a step that has exceeded its time limit.
const TIMED_OUT: &str = "it has timed out";
/// A step definition counts as at least this many bytes toward a log entry's size limit. The size
/// limit thus also bounds the number of rows that the entry writes.
const STEP_DEFINITION_BYTES_MIN: usize = 1024;
/// What each nested schema adds to the size of a row. It is encoded in a few bytes, but takes over
/// 600 in memory. With this, no row takes much more than eight times its size.
const SCHEMA_BYTES: usize = 64;
/// Maximum size of one chunk of step definitions.
const LOAD_BYTES_MAX: usize = 256 * STEP_DEFINITION_BYTES_MIN;

/// A request that changes workflows or their runs. This enum and all enums nested in it are stored
/// in the Raft log by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RunRequest {
    /// Stores a workflow version if its number is one above the latest version's. On success,
    /// `entry` is added to the audit log.
    Put {
        owner: Owner,
        access_scope: AccessScope,
        name: WorkflowName,
        version: Box<VersionRow>,
        entry: Box<AuditRow>,
    },
    /// Deletes all versions of a workflow. On success, `entry` is added to the audit log.
    Delete {
        namespace: NamespaceId,
        access_scope: AccessScope,
        name: WorkflowName,
        entry: Box<AuditRow>,
    },
    /// Looks up an idempotency key in a slot. If the key is unknown, records `reserve` as the slot
    /// in which the key's run will be stored. If the key has a run, that run gets the `waiter`.
    Find {
        owner: Owner,
        slot: Slot,
        key: IdempotencyHash,
        reserve: Option<Slot>,
        /// The run's labels.
        labels: Vec<LabelHash>,
        waiter: Option<Waiter>,
    },
    /// Creates a run with this ID from the first chunk of its step definitions.
    Start(ItemId, Box<NewRun>),
    /// Adds the next chunk of step definitions to a run. The run starts when the last chunk
    /// arrives.
    Load(ItemId, Arc<[StepDefinitionRow]>),
    /// Applies an action on behalf of a client. The caller has already checked the client's
    /// permission.
    Control(ItemId, ClientId, RunAction),
    /// Deletes a batch of an expired run's rows.
    Prune(ItemId),
    /// Extends the retention of an expired run whose parent may still resume it.
    Keep(ItemId),
    /// Adjusts the run's times after a clock repair moved the shard's time back.
    RewindClock(ItemId),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewRun {
    pub spec: RunSpec,
    pub head: Arc<HeadRow>,
    pub input: Bytes,
    pub due: Due,
    /// The first chunk of step definitions.
    pub step_definitions: Arc<[StepDefinitionRow]>,
    pub quotas: RunQuotas,
    /// The client's quota is exhausted. A duplicate still returns the existing run, but a new run
    /// is rejected.
    pub over_quota: bool,
    /// Creates the run as already cancelled. Used when a cancellation overtakes the start request
    /// that it cancels. The cancelled run occupies the idempotency key, so the late start request
    /// is treated as a duplicate and runs no steps.
    pub is_precancelled: bool,
    pub waiter: Option<Waiter>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum RunAction {
    /// Cancels one step, or the whole run if `None`. The string is the reason.
    Cancel(Option<StepRef>, String),
    /// `true` pauses the run and `false` resumes it.
    Pause(bool),
    /// Runs the failed and cancelled steps of a finished run again, along with the steps that
    /// depend on them. If a step is given, it runs again even if it succeeded. If that step is a
    /// compensation, only the unfinished compensations and `finally` run again.
    Retry(Option<StepNumber>, RunQuotas),
    /// Completes a waiting step with an output, or fails it with a reason.
    Resolve(StepRef, Wait, Result<Bytes, String>),
    /// Changes the due time of a run that has not started.
    Reschedule(InstantMs),
    /// Continues a child run for its retried parent, and makes the parent's step wait for it.
    Resume { parent_retries: u32, is_forced: bool, waiter: Waiter, quotas: RunQuotas },
    /// Cancels a run for the step or task that has started or resumed it, unless it has ended.
    Recall { parent_retries: u32, reason: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunReply {
    Done,
    Started {
        id: ItemId,
        version: u64,
        duplicate: bool,
        replaced: bool,
        due_ms: InstantMs,
        state: run::State,
    },
    /// The run with this idempotency key must be stored in the given slot.
    Reserved(Slot),
    Rejected(RunRejection),
}

/// The reason a request was rejected. A rejected request changes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunRejection {
    NotFound,
    /// Another client owns the workflow.
    NotOwner,
    /// A concurrent change was applied first or is still in progress. The caller should retry.
    Busy,
    OverQuota,
    TooLate(&'static str),
    Conflict(&'static str),
    /// This unfinished run holds the key.
    KeyInUse(ItemId),
    /// The retry must name a step, because this job may be undone.
    JobMayBeUndone(ItemId),
    /// A limit was reached. Contains the limit and a description of what it counts.
    Limit(u64, &'static str),
}

/// Effect emitted when a command changes a run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunUpdate {
    pub id: ItemId,
    pub owner: Owner,
    pub client: ClientId,
    pub author: Owner,
    pub starter: Owner,
    pub workflow: WorkflowName,
    pub is_new: bool,
    /// The run's outcome and its reason, if the run just finished.
    pub end: Option<(StepState, String)>,
    /// Set if the run has a trace context.
    pub trace: Option<RunTrace>,
}

/// The data from which the leader builds the spans of a run and its steps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunTrace {
    pub traceparent: String,
    pub retries: u32,
    pub started_ms: InstantMs,
    /// The time of the command.
    pub now_ms: InstantMs,
    /// The steps that the command ended, excluding those that never started.
    pub ended_steps: Vec<EndedStep>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedStep {
    pub step_ref: StepRef,
    /// The step's ID in the workflow definition.
    pub id: String,
    /// The task that delivered the step, if any. It was created at `started_ms`.
    pub task: Option<ItemId>,
    pub state: StepState,
    pub started_ms: InstantMs,
}

impl RunRequest {
    /// ID of the run that the request targets.
    pub fn id(&self) -> Option<ItemId> {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::Find { .. } => None,
            Self::Start(id, _)
            | Self::Load(id, _)
            | Self::Control(id, ..)
            | Self::Prune(id)
            | Self::RewindClock(id)
            | Self::Keep(id) => Some(*id),
        }
    }

    pub fn slot(&self) -> Option<Slot> {
        if let Self::Find { slot, .. } = self { Some(*slot) } else { self.id().map(ItemId::slot) }
    }

    /// Whether the request adds work. An overloaded node rejects such requests.
    pub fn is_new_work(&self) -> bool {
        match self {
            Self::Put { .. } | Self::Start(..) => true,
            Self::Find { reserve, .. } => reserve.is_some(),
            Self::Control(_, _, action) => match action {
                RunAction::Retry(..) | RunAction::Resume { .. } => true,
                // A step stores one result, and needs it to finish.
                RunAction::Resolve(..) => false,
                RunAction::Cancel(..)
                | RunAction::Recall { .. }
                | RunAction::Pause(_)
                | RunAction::Reschedule(_) => false,
            },
            // The start of the run was admitted for all of its chunks.
            Self::Load(..) => false,
            Self::Delete { .. } | Self::Prune(_) | Self::Keep(_) | Self::RewindClock(_) => false,
        }
    }

    /// Approximate size that the request counts toward a log entry's size limit.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put { version, .. } => version.document.len(),
            Self::Start(_, new_run) => {
                new_run.head.bytes
                    + new_run.input.len()
                    + new_run.spec.tags.bytes()
                    + new_run.step_definitions.iter().map(charged_bytes).sum::<usize>()
            }
            Self::Load(_, step_definitions) => step_definitions.iter().map(charged_bytes).sum(),
            Self::Control(_, _, RunAction::Resolve(_, _, Ok(output))) => output.len(),
            Self::Control(..) | Self::Delete { .. } => STEP_DEFINITION_BYTES_MIN,
            Self::Find { .. } | Self::Prune(_) | Self::Keep(_) | Self::RewindClock(_) => 0,
        }
    }
}

fn charged_bytes(definition: &StepDefinitionRow) -> usize {
    definition.bytes.max(STEP_DEFINITION_BYTES_MIN)
}

/// A workflow definition split into chunks that each fit in a Raft log entry. The requests that
/// start runs share its parts, which are many times as large in memory as they are when encoded.
#[derive(Debug)]
pub struct ChunkedDefinition {
    pub head: Arc<HeadRow>,
    /// Never empty. The first chunk is sent in [`RunRequest::Start`], and the rest in
    /// [`RunRequest::Load`].
    pub chunks: Vec<Arc<[StepDefinitionRow]>>,
    /// Whether any step waits for an external system to complete it with a step token.
    pub has_tokens: bool,
    /// Number of steps that can start a sub-workflow.
    pub workflow_steps: u64,
    /// The queues that fan-out steps submit jobs to.
    pub fan_out_queues: BTreeSet<QueueName>,
    /// See [`RunSpec::cleanup_timeout_ms`].
    pub cleanup_timeout_ms: u64,
    /// Approximate size in memory. Also used as the stored size of a run's copy of the definition.
    pub bytes: usize,
}

impl From<Graph> for ChunkedDefinition {
    fn from(graph: Graph) -> Self {
        let has_tokens = graph.steps.iter().any(|step| step.work[0].is_token());
        let workflow_steps =
            graph.steps.iter().filter(|step| step.work.iter().any(Work::is_workflow)).count()
                as u64;
        let fan_outs = graph.steps.iter().filter(|step| step.fan_out.is_some());
        let fan_out_queues =
            fan_outs.flat_map(|step| &step.work).filter_map(Work::queue).cloned().collect();
        let cleanup_steps = &graph.steps[graph.head.compensations.start as usize..];
        let attempt_ms = cleanup_steps
            .iter()
            .flat_map(|step| &step.work)
            .filter_map(|work| work.timeout_ms)
            .max();
        let cleanup_timeout_ms =
            graph.head.timeout_ms.unwrap_or(CLEANUP_TIMEOUT_MS).max(attempt_ms.unwrap_or(0));
        let waits_for: Vec<u32> = graph.steps.iter().map(|step| step.waits_for).collect();
        let head_bytes = encoded_bytes(&graph.head) + graph.head.schemas() * SCHEMA_BYTES;
        let head = Arc::new(HeadRow { bytes: head_bytes, head: graph.head });
        let mut chunks = Vec::new();
        let mut chunk = Vec::new();
        let mut chunk_bytes = head.bytes;
        let mut bytes = head.bytes;
        for (step, edges) in graph.steps.into_iter().zip(graph.edges) {
            let next_wait_for: Vec<u32> =
                edges.next.iter().map(|next| waits_for[*next as usize]).collect();
            let definition = StepDefinitionRow {
                bytes: encoded_bytes(&(&step, &edges, &next_wait_for))
                    + step.schemas() * SCHEMA_BYTES,
                step,
                edges,
                next_wait_for,
            };
            if chunk_bytes + charged_bytes(&definition) > LOAD_BYTES_MAX {
                chunks.push(std::mem::take(&mut chunk).into());
                chunk_bytes = 0;
            }
            chunk_bytes += charged_bytes(&definition);
            bytes += charged_bytes(&definition);
            chunk.push(definition);
        }
        chunks.push(chunk.into());
        Self { head, chunks, has_tokens, workflow_steps, fan_out_queues, cleanup_timeout_ms, bytes }
    }
}

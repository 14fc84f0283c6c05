//! Says for every kind of row how it is erased. The match has no default, so a new kind does not
//! compile without a rule.

use boomerang_core::{GroupId, ItemId, NamespaceId};
use boomerang_schema::StoreError;
use boomerang_schema::codec::decode;
use boomerang_schema::keys::{Key, Rows};
use boomerang_schema::rows::erasure::{ErasedKind, Selection};
use boomerang_schema::rows::feed::{FeedContent, FeedEntryRow};
use boomerang_schema::rows::job_steps::RemovedStepsRow;
use boomerang_schema::rows::jobs::JobRow;
use boomerang_schema::rows::requests::RequestRow;
use boomerang_schema::rows::workflows::{RunRow, WorkflowTaskKind};
use boomerang_schema::rows::{
    AuditRow, BulkRow, ClientRow, DeadLetterRow, HistoryRow, IdempotencyRow, ScheduleHistoryRow,
    TaskKind, TaskRow,
};
use boomerang_schema::table::{self, StateKey};

pub(super) enum Rule {
    /// This row is selected, and counts as one of this kind, if any.
    Erase(Option<ErasedKind>),
    /// This row is not selected, or is deleted with another that is.
    Keep,
    /// Every row of this kind is deleted with the row that it belongs to.
    WithItem,
    /// Rows of this kind hold nothing that a tenant has supplied, except as a hash.
    NoTenantData,
}

pub(super) struct Selector<'a> {
    pub rows: &'a dyn Rows,
    pub group: GroupId,
    pub selection: Selection,
}

fn erase_if(is_selected: bool, kind: impl Into<Option<ErasedKind>>) -> Rule {
    if is_selected { Rule::Erase(kind.into()) } else { Rule::Keep }
}

impl Selector<'_> {
    pub fn rule(&self, key: &StateKey, value: &[u8]) -> Result<Rule, StoreError> {
        use StateKey as K;
        let selection = self.selection;
        Ok(match key {
            K::Task(key) => self.task_rule(key.id, &decode(value)?)?,
            K::Job(_) => erase_if(self.selects_job(&decode(value)?), ErasedKind::Job),
            K::RemovedSteps(_) => {
                let RemovedStepsRow { namespace, labels, .. } = decode(value)?;
                erase_if(selection.covers(namespace, &labels), None)
            }
            K::Run(_) => erase_if(self.selects_run(&decode(value)?), ErasedKind::Run),
            K::DeadLetter(_) => {
                let DeadLetterRow { owner, tags, is_job, .. } = decode(value)?;
                let is_selected = selection.covers_tags(owner.namespace, tags.as_ref());
                erase_if(is_selected && !is_job, ErasedKind::DeadLetter)
            }
            K::Idempotency(_) => {
                let IdempotencyRow { owner, labels, .. } = decode(value)?;
                erase_if(selection.covers(owner.namespace, &labels), ErasedKind::IdempotencyKey)
            }
            K::History(_) => {
                erase_if(self.selects_history(&decode(value)?), ErasedKind::HistoryEntry)
            }
            K::ScheduleHistory(_) => {
                let ScheduleHistoryRow { outcomes, .. } = decode(value)?;
                erase_if(outcomes.iter().any(|(_, row)| self.selects_history(row)), None)
            }
            K::FeedEntry(key) => {
                let FeedEntryRow { content, .. } = decode(value)?;
                let FeedContent::Record(record) = content else {
                    return Ok(self.namespace_rule(key.namespace, None));
                };
                let is_selected = selection.covers_tags(key.namespace, Some(&record.tags));
                erase_if(is_selected, ErasedKind::HistoryEntry)
            }
            // A response does not say which item it describes.
            K::RecentRequest(_) => match decode(value)? {
                RequestRow::Answered(namespace, response) => {
                    erase_if(namespace == selection.namespace && !response.is_empty(), None)
                }
                RequestRow::Begun | RequestRow::Claimed { .. } => Rule::Keep,
            },
            K::Bulk(key) => {
                let BulkRow(changes) = decode(value)?;
                let mut labels = changes.iter().map(|change| &change.spec.labels);
                erase_if(labels.any(|labels| selection.covers(key.owner.namespace, labels)), None)
            }
            K::Client(_) => {
                let ClientRow { grants, .. } = decode(value)?;
                let has_role = grants.by_namespace.contains_key(&selection.namespace);
                let kind = grants.is_limited_to(selection.namespace).then_some(ErasedKind::Client);
                erase_if(has_role && selection.label.is_none(), kind)
            }
            K::Audit(_) => {
                let AuditRow { namespace, .. } = decode(value)?;
                namespace.map_or(Rule::Keep, |namespace| self.namespace_rule(namespace, None))
            }

            // These have no labels, so only the erasure of their namespace deletes them.
            K::Queue(table::Queue { namespace, .. })
            | K::Workflow(table::Workflow { namespace, .. })
            | K::Destination(table::Destination { namespace, .. })
            | K::Dates(table::Dates { namespace, .. }) => {
                self.namespace_rule(*namespace, Some(ErasedKind::Definition))
            }
            K::Worker(table::Worker { namespace, .. })
            | K::WorkflowVersion(table::WorkflowVersion { namespace, .. })
            | K::Catalog(table::Catalog { namespace })
            | K::NamespaceCounters(table::NamespaceCounters { namespace })
            | K::ClosedVersion(table::ClosedVersion { namespace, .. })
            | K::Feed(table::Feed { namespace }) => self.namespace_rule(*namespace, None),
            K::Quota(table::Quota { owner })
            | K::CreatedQueues(table::CreatedQueues { owner })
            | K::HistoryUse(table::HistoryUse { owner, .. }) => {
                self.namespace_rule(owner.namespace, None)
            }
            K::QueuePartition(table::QueuePartition { partition })
            | K::ConcurrencyKey(table::ConcurrencyKey { partition, .. }) => {
                self.namespace_rule(partition.namespace, None)
            }
            K::RateGrant(key) => self.namespace_rule(key.destination.namespace, None),

            // With a task or dead letter.
            K::Cursor(_) | K::ChildTasks(_) | K::Policy(_) | K::Payload(_) => Rule::WithItem,
            K::PayloadUses(_) | K::Schedule(_) | K::TaskKey(_) | K::DueIndex(_) => Rule::WithItem,
            K::ByClient(_) | K::ByTag(_) | K::ByLabel(_) | K::CalendarUser(_) => Rule::WithItem,
            K::Parked(_) | K::ParkedExpiry(_) => Rule::WithItem,
            K::ClientDeadLetter(_) | K::DeadLetterByLabel(_) => Rule::WithItem,
            // With a history entry.
            K::HistoryByTag(_) | K::FinishedTaskKey(_) => Rule::WithItem,
            // With a job, its concurrency key or its partition.
            K::JobInput(_) | K::JobAttempt(_) | K::JobOutput(_) | K::JobStep(_) => Rule::WithItem,
            K::Lane(_) | K::OrderHolder(_) | K::EndedJob(_) => Rule::WithItem,
            K::JobIdempotency(_) | K::JobKey(_) | K::WaitingJob(_) => Rule::WithItem,
            K::DelayedJob(_) | K::JobByState(_) | K::RetryingJob(_) => Rule::WithItem,
            K::JobByKey(_) | K::JobByLabel(_) | K::JobDeadline(_) => Rule::WithItem,
            K::KeyBacklog(_) | K::KeyExpiry(_) | K::QueueHistory(_) => Rule::WithItem,
            // With a run.
            K::RunHead(_) | K::RunInput(_) | K::RunOutput(_) | K::RunHistory(_) => Rule::WithItem,
            K::StepDefinition(_) | K::Step(_) | K::StepOutput(_) => Rule::WithItem,
            K::StepItems(_) | K::Worklist(_) | K::WaitingStep(_) => Rule::WithItem,
            K::RunIdempotency(_) | K::RunKey(_) | K::RunConcurrency(_) => Rule::WithItem,
            K::ListedRun(_) | K::RunByLabel(_) | K::RunExpiry(_) => Rule::WithItem,
            // With a client, with the last row that it counts, and when the erasure starts.
            K::ApiKey(_) | K::Logouts(_) | K::Usage(_) | K::Namespace(_) => Rule::WithItem,
            // With its slot migration, which an erasure waits for.
            K::Changes(_) => Rule::WithItem,

            K::IdempotencyExpiry(_) | K::Sender(_) | K::FeedSettings(_) => Rule::NoTenantData,
            K::LastApplied(_) | K::Membership(_) | K::TermStarts(_) => Rule::NoTenantData,
            K::ShardMeta(_) | K::Owned(_) | K::Slots(_) | K::Import(_) => Rule::NoTenantData,
            K::SkippedEntry(_) | K::NodeOpened(_) | K::AccessMeta(_) => Rule::NoTenantData,
            K::Calendar(_) | K::Zone(_) | K::Review(_) => Rule::NoTenantData,
            K::Erasures(_) | K::Erasing(_) => Rule::NoTenantData,
        })
    }

    fn namespace_rule(&self, namespace: NamespaceId, kind: Option<ErasedKind>) -> Rule {
        erase_if(self.selection.covers(namespace, &[]), kind)
    }

    fn task_rule(&self, id: ItemId, task: &TaskRow) -> Result<Rule, StoreError> {
        let goes_with_another_row = match &task.kind {
            TaskKind::Copy(_) => true,
            TaskKind::Call(call) => self.selects_stored_job(call.job)?,
            _ => false,
        };
        let is_selected = !goes_with_another_row && self.selects_task(id, task)?;
        Ok(erase_if(is_selected, (!task.kind.is_internal()).then_some(ErasedKind::Task)))
    }

    /// Whether the task is selected, or belongs to a job or run that is.
    pub fn selects_task(&self, id: ItemId, task: &TaskRow) -> Result<bool, StoreError> {
        if task.owner.namespace != self.selection.namespace {
            return Ok(false);
        }
        if self.selection.covers_tags(task.owner.namespace, task.tags.as_ref()) {
            return Ok(true);
        }
        if let TaskKind::Call(call) = &task.kind {
            return self.selects_stored_job(call.job);
        }
        let Some(run) = run_of(id, task) else { return Ok(false) };
        // Only an erasure deletes a run before its tasks.
        Ok(Key::run(self.group, run).read(self.rows)?.is_none_or(|run| self.selects_run(&run)))
    }

    fn selects_stored_job(&self, id: ItemId) -> Result<bool, StoreError> {
        Ok(Key::job(self.group, id).read(self.rows)?.is_some_and(|job| self.selects_job(&job)))
    }

    fn selects_job(&self, job: &JobRow) -> bool {
        self.selection.covers_tags(job.owner.namespace, Some(&job.spec.tags))
    }

    fn selects_run(&self, run: &RunRow) -> bool {
        self.selection.covers_tags(run.spec.owner.namespace, Some(&run.spec.tags))
    }

    fn selects_history(&self, row: &HistoryRow) -> bool {
        self.selection.covers(row.owner.namespace, &row.labels)
    }
}

/// The run that has created the task.
pub(super) fn run_of(id: ItemId, task: &TaskRow) -> Option<ItemId> {
    Some(match task.kind.workflow_kind()? {
        WorkflowTaskKind::Continue => id,
        WorkflowTaskKind::Timer { run, .. } => run,
        WorkflowTaskKind::Deliver(step_task) => step_task.run,
    })
}

//! Builds the records of the history feed. No record is built for a namespace without a feed.

use boomerang_core::{
    DeadLetterId, Failure, InstantMs, ItemId, JobState, Outcome, Owner, truncate_utf8,
};
use boomerang_schema::StoreError;
use boomerang_schema::rows::feed::{FeedJob, FeedOutcome, FeedRecord, FeedSubject};
use boomerang_schema::rows::jobs::{JobAttemptState, JobRow};
use boomerang_schema::rows::workflows::{Progress, RunSpec};
use boomerang_schema::rows::{CursorRow, HistoryRow, OccurrenceEnd, TaskRow};
use boomerang_workflow::StepState;

use crate::{Shard, delivered_as, delivered_due};

const ERROR_BYTES_MAX: usize = 512;

/// Prepares an error message for export. A URL can hold a secret anywhere after its scheme, so
/// only its scheme and host are kept. Query strings of relative URLs are removed too.
fn sanitized(error: &str) -> String {
    let mut text = String::new();
    let words = error.split(|c: char| c == ' ' || c.is_control()).filter(|word| !word.is_empty());
    for word in words {
        if text.len() >= ERROR_BYTES_MAX {
            break;
        }
        if !text.is_empty() {
            text.push(' ');
        }
        let word = match word.split_once('?') {
            Some((path, query)) if query.contains('=') => path,
            _ => word,
        };
        match word.split_once("://") {
            Some((scheme, rest)) => {
                let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
                text.extend([scheme, "://", authority.rsplit('@').next().unwrap_or_default()]);
            }
            None => text.push_str(word),
        }
    }
    truncate_utf8(text, ERROR_BYTES_MAX)
}

fn job_record(subject: FeedSubject, id: ItemId, job: &JobRow, outcome: FeedOutcome) -> FeedRecord {
    let attempt = job.last_attempt.as_ref();
    let mut tags = job.spec.tags.clone();
    tags.key = (!job.spec.key.is_empty()).then(|| job.spec.key.clone());
    FeedRecord {
        subject,
        id,
        client: job.client.clone(),
        tags,
        outcome,
        attempt: attempt.map_or(0, |attempt| attempt.attempt),
        due_ms: job.due_ms,
        started_ms: attempt.map_or(0, |attempt| attempt.started_ms),
        error: attempt.map_or_else(String::new, |attempt| sanitized(&attempt.error)),
        error_class: None,
        http_status: 0,
    }
}

/// A record of a task, without the attempt and the times.
fn task_record(
    subject: FeedSubject,
    id: ItemId,
    task: &TaskRow,
    outcome: FeedOutcome,
    failure: Option<&Failure>,
) -> FeedRecord {
    let response = failure.and_then(|failure| failure.response.as_ref());
    FeedRecord {
        subject,
        id,
        client: task.client.clone(),
        tags: task.tags.clone().unwrap_or_default(),
        outcome,
        attempt: 0,
        due_ms: 0,
        started_ms: 0,
        error: failure.map_or_else(String::new, |failure| sanitized(&failure.text)),
        error_class: failure.map(|failure| failure.class),
        http_status: response.map_or(0, |response| response.status),
    }
}

impl Shard<'_, '_> {
    /// The list to add the owner's records to. `None` if they are not recorded.
    fn feed_of(&mut self, owner: Owner) -> Option<&mut Vec<FeedRecord>> {
        self.feed_records.get_mut(&owner.namespace)
    }

    fn feed_of_task(&mut self, task: &TaskRow) -> Option<&mut Vec<FeedRecord>> {
        self.feed_of(task.owner).filter(|_| !task.kind.is_internal())
    }

    /// `id` is the task's own ID, and `occurrence` is the number that the receiver sees.
    pub(crate) fn feed_occurrences(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        occurrence: u64,
        row: &HistoryRow,
    ) {
        let Some(feed) = self.feed_of_task(task) else { return };
        let (delivered_id, _) = delivered_as(id, task, occurrence);
        let is_recurring = task.is_recurring() || delivered_id != id;
        let subject = FeedSubject::Task { occurrence, count: row.count, is_recurring };
        let outcome = match row.ended {
            OccurrenceEnd::Acknowledged => FeedOutcome::Succeeded,
            OccurrenceEnd::Dead => FeedOutcome::Failed,
            OccurrenceEnd::Cancelled => FeedOutcome::Cancelled,
            OccurrenceEnd::Skipped => FeedOutcome::Skipped,
            OccurrenceEnd::Merged => FeedOutcome::Merged,
        };
        feed.push(FeedRecord {
            attempt: row.attempts,
            due_ms: row.due_ms,
            started_ms: row.dispatched_ms,
            ..task_record(subject, delivered_id, task, outcome, row.failure.as_ref())
        });
    }

    pub(crate) fn feed_task_attempt(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        outcome: &Outcome,
        dispatched_ms: InstantMs,
    ) {
        let Some(feed) = self.feed_of_task(task) else { return };
        let (id, occurrence) = delivered_as(id, task, cursor.occurrence);
        let failure = outcome.failure();
        let outcome = if failure.is_some() { FeedOutcome::Failed } else { FeedOutcome::Succeeded };
        feed.push(FeedRecord {
            attempt: cursor.attempt,
            due_ms: delivered_due(task, cursor),
            started_ms: dispatched_ms,
            ..task_record(FeedSubject::TaskAttempt { occurrence }, id, task, outcome, failure)
        });
    }

    pub(crate) fn feed_dead_letter(
        &mut self,
        id: ItemId,
        task: &TaskRow,
        cursor: &CursorRow,
        failure: &Failure,
        DeadLetterId { died_ms, number, .. }: DeadLetterId,
    ) {
        let Some(feed) = self.feed_of_task(task) else { return };
        let (id, occurrence) = delivered_as(id, task, cursor.occurrence);
        let subject = FeedSubject::DeadLetter { occurrence, died_ms, number };
        feed.push(FeedRecord {
            attempt: cursor.attempt,
            due_ms: delivered_due(task, cursor),
            ..task_record(subject, id, task, FeedOutcome::Failed, Some(failure))
        });
    }

    pub(crate) fn feed_job_dead_letter(
        &mut self,
        id: DeadLetterId,
        job: &JobRow,
        failure: &Failure,
    ) {
        let Some(feed) = self.feed_of(job.owner) else { return };
        let subject = FeedSubject::JobDeadLetter { died_ms: id.died_ms, number: id.number };
        feed.push(FeedRecord {
            error: sanitized(&failure.text),
            error_class: Some(failure.class),
            ..job_record(subject, id.task, job, FeedOutcome::Failed)
        });
    }

    /// Records a job that has finished, or that is being purged before it has finished.
    pub(crate) fn feed_job(&mut self, id: ItemId, job: &JobRow) -> Result<(), StoreError> {
        let outcome = match job.state {
            JobState::Succeeded => FeedOutcome::Succeeded,
            JobState::Failed => FeedOutcome::Failed,
            JobState::Cancelled => FeedOutcome::Cancelled,
            JobState::Waiting | JobState::Running => FeedOutcome::Purged,
        };
        self.add_job_record(FeedSubject::Job, id, job, outcome)
    }

    /// Records the job's last attempt, which has just ended in `state`.
    pub(crate) fn feed_job_attempt(
        &mut self,
        id: ItemId,
        job: &JobRow,
        state: JobAttemptState,
    ) -> Result<(), StoreError> {
        let outcome = match state {
            JobAttemptState::Running => return Ok(()),
            JobAttemptState::Succeeded => FeedOutcome::Succeeded,
            JobAttemptState::Failed => FeedOutcome::Failed,
            JobAttemptState::Released => FeedOutcome::Released,
            JobAttemptState::Expired => FeedOutcome::Expired,
            JobAttemptState::TimedOut => FeedOutcome::TimedOut,
            JobAttemptState::Cancelled => FeedOutcome::Cancelled,
        };
        self.add_job_record(FeedSubject::JobAttempt, id, job, outcome)
    }

    fn add_job_record(
        &mut self,
        subject: fn(FeedJob) -> FeedSubject,
        id: ItemId,
        job: &JobRow,
        outcome: FeedOutcome,
    ) -> Result<(), StoreError> {
        if self.feed_of(job.owner).is_none() {
            return Ok(());
        }
        let spec = &job.spec;
        let attempt = job.last_attempt.as_ref();
        let subject = subject(FeedJob {
            queue: self.partition_mut(job.partition)?.queue.clone(),
            priority: spec.priority,
            worker: attempt.map(|attempt| attempt.worker.clone()),
            exit_code: attempt.and_then(|attempt| attempt.exit_code),
            // The task of a workflow step is internal.
            task: spec.task.filter(|_| spec.run.is_none()),
            run: spec.run,
        });
        if let Some(feed) = self.feed_of(job.owner) {
            feed.push(job_record(subject, id, job, outcome));
        }
        Ok(())
    }

    pub(crate) fn feed_run(&mut self, id: ItemId, spec: &RunSpec, run: &Progress) {
        let Some(feed) = self.feed_of(spec.owner) else { return };
        let (outcome, error) = match run.verdict {
            Some(StepState::Succeeded) => (FeedOutcome::Succeeded, String::new()),
            Some(StepState::Cancelled) => (FeedOutcome::Cancelled, run.full_reason()),
            _ => (FeedOutcome::Failed, run.full_reason()),
        };
        let mut tags = spec.tags.clone();
        tags.key = spec.key.as_ref().map(|key| key.text.clone());
        feed.push(FeedRecord {
            subject: FeedSubject::Run { workflow: spec.workflow.clone(), version: spec.version },
            id,
            client: spec.client.clone(),
            tags,
            outcome,
            attempt: run.retries + 1,
            due_ms: run.due_ms,
            started_ms: run.started_ms,
            error: sanitized(&error),
            error_class: None,
            http_status: 0,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_loses_url_secrets_and_control_characters() {
        for (error, expected) in [
            ("https://h:1/hooks/s3cret: returned 500", "https://h:1 returned 500"),
            ("to 'postgres://me:s3cret@db/x' failed", "to 'postgres://db failed"),
            ("http://h?s3cret and http://h#s3cret", "http://h and http://h"),
            ("cannot get /in?token=s3cret&to=http://h/", "cannot get /in"),
            ("why?\n\0\tbecause", "why? because"),
        ] {
            assert_eq!(sanitized(error), expected);
        }
        assert_eq!(sanitized(&"€".repeat(1_000)).len(), 510);
    }
}

//! Reports the state changes of jobs to the metrics, the event stream and the server log.

use boomerang_base::events::{Audience, Details, EventType, Subject};
use boomerang_core::{Headers, ItemId, JobState};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::{JobAttemptState, JobRow, Report};

use super::convert::correlation_id;
use crate::node::Node;

/// Reports that a job has just entered its current state.
pub(super) fn report_state_change(node: &Node, id: ItemId, job: &JobRow) {
    let metrics = &node.metrics;
    let attempt = job.last_attempt.as_ref();
    let (event_type, counter) = match job.state {
        JobState::Waiting if attempt.is_none() => {
            (EventType::Created, Some(&metrics.jobs_submitted))
        }
        JobState::Waiting if attempt.is_some_and(|last| last.report == Some(Report::Suspend)) => {
            (EventType::Changed, None)
        }
        JobState::Waiting => (EventType::Retried, None),
        JobState::Running => (EventType::Dispatched, Some(&metrics.jobs_claimed)),
        JobState::Succeeded => (EventType::Acknowledged, Some(&metrics.jobs_succeeded)),
        JobState::Failed => (EventType::Dead, Some(&metrics.jobs_failed)),
        JobState::Cancelled => (EventType::Cancelled, None),
    };
    if let Some(counter) = counter {
        counter.inc();
    }
    let worker = attempt.map(|attempt| attempt.worker.as_str());
    tracing::debug!(
        job_id = %id,
        namespace = node.directory.namespace_label(job.owner.namespace),
        trace_id = job.spec.headers.as_deref().and_then(Headers::trace_id),
        correlation_id = correlation_id(id, job),
        state = ?job.state,
        worker,
        "job state changed"
    );
    if job.state == JobState::Failed {
        log_failure(node, id, job);
    }
    emit_event(node, id, job, event_type);
}

pub(super) fn emit_event(node: &Node, id: ItemId, job: &JobRow, event_type: EventType) {
    let metrics = &node.metrics;
    let now_ms = node.clock.now_ms();
    let audience = Audience { owner: job.owner, controller: job.controller(), starter: None };
    if !metrics.events.has_capacity(now_ms, job.owner) {
        return metrics.events.count(now_ms, event_type, audience, 1);
    }
    let (attempt, failure) = job
        .last_attempt
        .as_ref()
        .map(|last| (last.attempt, last.error.clone()))
        .unwrap_or_default();
    let subject = Subject::new(id, &job.client, Some(&job.spec.tags));
    metrics.events.emit(
        now_ms,
        event_type,
        audience,
        Some(subject),
        Details {
            occurrence: 0,
            attempt,
            due_ms: job.due_ms,
            failure,
            correlation_id: correlation_id(id, job),
        },
    );
}

/// Logs a job that has failed and will not be retried.
fn log_failure(node: &Node, id: ItemId, job: &JobRow) {
    let attempt = job.last_attempt.as_ref();
    let group = node.group_of(id);
    let queue = || {
        let partition = Key::partition(group, job.partition).read(&node.store);
        Some(partition.ok()??.queue.to_string())
    };
    let cause = match attempt.map(|attempt| attempt.state) {
        _ if job.is_expired => "job expired",
        Some(JobAttemptState::Expired) => "lease expired",
        Some(JobAttemptState::TimedOut) => "timeout",
        _ => "worker reported failure",
    };
    tracing::warn!(
        job_id = %id,
        namespace = node.directory.namespace_label(job.owner.namespace),
        client = job.client.as_str(),
        queue = queue(),
        name = job.spec.tags.name(),
        dead_letter_id = job.dead_letter_id.map(tracing::field::display),
        task_id = job.spec.task.map(tracing::field::display),
        attempts = attempt.map_or(0, |attempt| attempt.attempt),
        worker = attempt.map(|attempt| attempt.worker.as_str()),
        trace_id = job.spec.headers.as_deref().and_then(Headers::trace_id),
        correlation_id = correlation_id(id, job),
        cause,
        exit_code = attempt.and_then(|attempt| attempt.exit_code),
        error = job.last_error(),
        "job failed"
    );
}

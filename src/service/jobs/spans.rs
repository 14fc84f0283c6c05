//! The spans of a job's attempts. They are built from the job's row, so the leader that ends one
//! need not be the one that started it.

use boomerang_base::trace::{Position, Sampler, Span, SpanKey, SpanKind, TraceContext};
use boomerang_core::{Headers, ItemId, QueueName};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::{JobAttemptRow, JobAttemptState, JobRow, PartitionRow, Report};

use crate::node::Node;

/// Where the spans of a job's last attempt belong.
struct AttemptPosition {
    wait: Position,
    process: Position,
    key: SpanKey,
}

impl AttemptPosition {
    /// Returns `None` if the job has no trace context or no attempt.
    fn new(sampler: Sampler, id: ItemId, job: &JobRow) -> Option<Self> {
        let parent = TraceContext::from_headers(job.spec.headers.as_deref())?;
        let attempt = job.last_attempt.as_ref()?;
        let key = SpanKey::new(id).with(attempt.claim.into());
        let delay_ms = attempt.started_ms.saturating_sub(id.created_at());
        let wait = sampler.after_delay(parent, delay_ms, key.wait());
        Some(Self { wait, process: sampler.child_of(wait.parent_of_next(key.wait())), key })
    }
}

fn describe(
    span: Span,
    id: ItemId,
    job: &JobRow,
    attempt: &JobAttemptRow,
    queue: &QueueName,
) -> Span {
    span.with_message(id, job.spec.headers.as_deref())
        .with_text("messaging.destination.name", queue)
        .with_text("boomerang.client", &job.client)
        .with_number("boomerang.attempt", attempt.attempt)
}

/// Records the wait of a job that was just claimed. Replaces the trace context in `job` with the
/// one that the worker should get.
pub(super) fn start_attempt(node: &Node, id: ItemId, job: &mut JobRow, queue: &QueueName) {
    let tracer = &node.metrics.tracer;
    let position = tracer.sampler().and_then(|sampler| AttemptPosition::new(sampler, id, job));
    let (Some(AttemptPosition { wait, process, key }), Some(attempt)) =
        (position, &job.last_attempt)
    else {
        return;
    };
    if wait.sampled {
        // A job whose lease expired keeps its due time, so the wait starts after the previous
        // attempt.
        let group = node.group_of(id);
        let previous = Key::job_attempt(group, id, attempt.claim - 1).read(&node.store);
        let since_ms = previous.ok().flatten().map_or(id.created_at(), |attempt| attempt.ended_ms);
        let start_us = job.due_ms.max(since_ms).min(attempt.started_ms) * 1000;
        let name = format!("wait {queue}");
        let span = Span::new(wait, key.wait(), name, SpanKind::Internal, start_us);
        let span = describe(span, id, job, attempt, queue);
        tracer.record(job.owner.namespace, span, attempt.started_ms * 1000);
    }
    if wait.sampled || wait.link.is_some() {
        Headers::set_traceparent(&mut job.spec.headers, process.context(key));
    }
}

/// Records the attempt that just ended.
pub(super) fn end_attempt(node: &Node, id: ItemId, job: &JobRow) {
    let tracer = &node.metrics.tracer;
    let position = tracer.sampler().and_then(|sampler| AttemptPosition::new(sampler, id, job));
    let position = position.filter(|position| position.process.sampled);
    let (Some(AttemptPosition { process, key, .. }), Some(attempt)) = (position, &job.last_attempt)
    else {
        return;
    };
    let (outcome, is_error) = match attempt.state {
        JobAttemptState::Running => return,
        JobAttemptState::Succeeded => ("succeeded", false),
        JobAttemptState::Released if attempt.report == Some(Report::Suspend) => {
            ("suspended", false)
        }
        JobAttemptState::Released => ("released", false),
        JobAttemptState::Cancelled => ("cancelled", false),
        JobAttemptState::Failed => ("failed", true),
        JobAttemptState::Expired => ("expired", true),
        JobAttemptState::TimedOut => ("timed_out", true),
    };
    let group = node.group_of(id);
    let partition = Key::partition(group, job.partition).read(&node.store);
    let Ok(Some(PartitionRow { queue, .. })) = partition else {
        tracer.dropped.inc();
        return;
    };
    let name = format!("process {queue}");
    let span = Span::new(process, key, name, SpanKind::Consumer, attempt.started_ms * 1000);
    let mut span = describe(span, id, job, attempt, &queue)
        .with_text("messaging.operation.type", "process")
        .with_text("boomerang.worker.id", &attempt.worker)
        .with_text("boomerang.outcome", outcome);
    span.error = is_error.then(|| outcome.to_owned());
    tracer.record(job.owner.namespace, span, attempt.ended_ms * 1000);
}

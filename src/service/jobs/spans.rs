//! The spans of job runs. They are built from the job's row, so the leader that ends a run need not
//! be the one that started it.

use boomerang_base::trace::{Position, Sampler, Span, SpanKey, SpanKind, TraceContext};
use boomerang_schema::keys::jobs::WorkKey;
use boomerang_schema::rows::jobs::{JobRow, JobRunRow, JobRunState, PartitionRow};
use boomerang_task::{Headers, QueueName, TaskId};

use super::state::read;
use crate::node::Node;

/// Where the spans of a job's last run belong.
struct RunPosition {
    wait: Position,
    process: Position,
    key: SpanKey,
}

impl RunPosition {
    /// Returns `None` if the job has no trace context or no run.
    fn new(sampler: Sampler, id: TaskId, job: &JobRow) -> Option<Self> {
        let parent = TraceContext::from_headers(job.spec.headers.as_deref())?;
        let run = job.last_run.as_ref()?;
        let key = SpanKey::new(id).with(run.number.into());
        let delay_ms = run.started_ms.saturating_sub(id.created_at());
        let wait = sampler.after_delay(parent, delay_ms, key.wait());
        Some(Self { wait, process: sampler.child_of(wait.parent_of_next(key.wait())), key })
    }
}

fn describe(span: Span, id: TaskId, job: &JobRow, run: &JobRunRow, queue: &QueueName) -> Span {
    span.with_message(id, job.spec.headers.as_deref())
        .with_text("messaging.destination.name", queue)
        .with_text("boomerang.client", &job.client)
        .with_number("boomerang.attempt", run.attempt)
}

/// Records the wait of a job that was just claimed. Replaces the trace context in `job` with the
/// one that the worker should get.
pub(super) fn start_run(node: &Node, id: TaskId, job: &mut JobRow, queue: &QueueName) {
    let tracer = &node.metrics.tracer;
    let position = tracer.sampler().and_then(|sampler| RunPosition::new(sampler, id, job));
    let (Some(RunPosition { wait, process, key }), Some(run)) = (position, &job.last_run) else {
        return;
    };
    if wait.sampled {
        // A job whose lease expired keeps its due time, so the wait starts after the previous run.
        let group = node.slots().group_of(id.slot());
        let previous = read::<JobRunRow>(&node.store, group, &WorkKey::Run(id, run.number - 1));
        let since_ms = previous.ok().flatten().map_or(id.created_at(), |run| run.ended_ms);
        let start_us = job.due_ms.max(since_ms).min(run.started_ms) * 1000;
        let name = format!("wait {queue}");
        let span = Span::new(wait, key.wait(), name, SpanKind::Internal, start_us);
        tracer.record(describe(span, id, job, run, queue), run.started_ms * 1000);
    }
    if wait.sampled || wait.link.is_some() {
        Headers::set_traceparent(&mut job.spec.headers, process.context(key));
    }
}

/// Records the job run that just ended.
pub(super) fn end_run(node: &Node, id: TaskId, job: &JobRow) {
    let tracer = &node.metrics.tracer;
    let position = tracer.sampler().and_then(|sampler| RunPosition::new(sampler, id, job));
    let position = position.filter(|position| position.process.sampled);
    let (Some(RunPosition { process, key, .. }), Some(run)) = (position, &job.last_run) else {
        return;
    };
    let (outcome, is_error) = match run.state {
        JobRunState::Running => return,
        JobRunState::Succeeded => ("succeeded", false),
        JobRunState::Released => ("released", false),
        JobRunState::Cancelled => ("cancelled", false),
        JobRunState::Failed => ("failed", true),
        JobRunState::Expired => ("expired", true),
        JobRunState::TimedOut => ("timed_out", true),
    };
    let group = node.slots().group_of(id.slot());
    let partition = read::<PartitionRow>(&node.store, group, &WorkKey::Partition(job.partition));
    let Ok(Some(PartitionRow { queue, .. })) = partition else {
        tracer.dropped.inc();
        return;
    };
    let name = format!("process {queue}");
    let span = Span::new(process, key, name, SpanKind::Consumer, run.started_ms * 1000);
    let mut span = describe(span, id, job, run, &queue)
        .with_text("messaging.operation.type", "process")
        .with_text("boomerang.worker.id", &run.worker)
        .with_text("boomerang.outcome", outcome);
    span.error = is_error.then(|| outcome.to_owned());
    tracer.record(span, run.ended_ms * 1000);
}

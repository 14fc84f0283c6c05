//! The spans of task attempts, workflow steps and workflow runs.
//!
//! An attempt has two spans: its *wait*, from the due time until dispatch, and the attempt itself.
//! A [`Position`] is a span's place in a trace. Span IDs are derived from a [`SpanKey`], so every
//! leader computes the same ones. Each occurrence of a recurring task starts its own trace.
//!
//! A span's parent is normally the context that was stored when its task or run was created. A span
//! that starts long after its parent begins a new trace instead, and only links to the parent
//! ([`Sampler::after_delay`]).

use boomerang_base::trace::{Position, Sampler, Span, SpanKey, SpanKind, TraceContext, Tracer};
use boomerang_callback::OriginName;
use boomerang_core::{
    BrokerUrl, Callback, Fence, Headers, InstantMs, ItemId, NamespaceId, Outcome,
};
use boomerang_schema::rows::{CursorRow, TaskKind};
use boomerang_shard::workflows::RunUpdate;
use boomerang_workflow::StepState;

use crate::pipeline::ReadyTask;

/// The spans of a sampled attempt. Both are recorded when the attempt ends, so that a leader that
/// repeats an unfinished attempt records no duplicates.
pub(crate) struct AttemptSpans {
    namespace: NamespaceId,
    wait: Span,
    attempt: Span,
}

impl AttemptSpans {
    /// Returns `None` unless the attempt is sampled. Replaces the trace context in the headers of
    /// `ready` with the one that the receiver should get.
    pub fn start(
        sampler: Sampler,
        ready: &mut ReadyTask,
        fence: Fence,
        now_us: u64,
    ) -> Option<Box<Self>> {
        let stored = TraceContext::from_headers(ready.task.headers.as_deref());
        let (wait_position, key) = wait_position(sampler, ready, stored)?;
        let position = sampler.child_of(wait_position.parent_of_next(key.wait()));
        // The receiver gets a new trace's context even if it is not sampled. Otherwise it would add
        // every occurrence to the trace that created the task.
        let is_new_trace = stored.is_some_and(|stored| stored.trace_id != position.trace_id);
        if position.sampled || is_new_trace {
            Headers::set_traceparent(&mut ready.task.headers, position.context(key));
        }
        // An attempt that is repeated after a deferral already has its spans.
        if !position.sampled || ready.cursor.is_submitted() {
            return None;
        }
        let ReadyTask { id, task, cursor, policy, .. } = &*ready;
        let (delivered_id, occurrence) =
            boomerang_shard::delivered_as(*id, task, cursor.occurrence);
        let describe = |span: Span| {
            let span = span
                .with_message(delivered_id, task.headers.as_deref())
                .with_text("boomerang.client", &task.client)
                .with_number("boomerang.occurrence", occurrence)
                .with_number("boomerang.attempt", cursor.attempt);
            match &task.kind {
                TaskKind::Copy(copy) => {
                    span.with_text("boomerang.dead_letter.id", copy.dead_letter_id)
                }
                _ => span,
            }
        };
        let due_us = cursor.due_ms.max(id.created_at()).saturating_mul(1000).min(now_us);
        let wait =
            Span::new(wait_position, key.wait(), "wait task".into(), SpanKind::Internal, due_us);
        let attempt = attempt_span(&policy.callback, position, key, now_us)
            .with_text("boomerang.fencing_token", fence);
        let namespace = task.owner.namespace;
        Some(Box::new(Self { namespace, wait: describe(wait), attempt: describe(attempt) }))
    }

    pub fn finish(self, tracer: &Tracer, outcome: &Outcome, now_us: u64) {
        let Self { namespace, wait, mut attempt } = self;
        if let Outcome::Failed(failure) = outcome {
            attempt.error = Some(failure.class.to_string().replace(' ', "_"));
        }
        tracer.record(namespace, wait, attempt.start_us);
        tracer.record(namespace, attempt, now_us);
    }
}

/// Starts the span of an attempt, with the kind and the attributes that suit its callback.
fn attempt_span(callback: &Callback, position: Position, key: SpanKey, now_us: u64) -> Span {
    let name = format!("deliver {}", callback.protocol.name());
    if callback.is_long_running() {
        Span::new(position, key, name, SpanKind::Producer, now_us)
            .with_text("messaging.destination.name", &callback.endpoint)
    } else if let Ok(url) = callback.endpoint.as_str().parse::<BrokerUrl>() {
        // Without the callback's path, which may identify a customer.
        Span::new(position, key, name, SpanKind::Producer, now_us)
            .with_text("messaging.destination.name", url.topic)
    } else {
        let span = Span::new(position, key, name, SpanKind::Client, now_us);
        with_server(span, OriginName::new(callback).address())
    }
}

/// Adds the receiver's address, which is `host` or `host:port`.
fn with_server(span: Span, address: &str) -> Span {
    match address.rsplit_once(':').map(|(host, port)| (host, port.parse::<u16>())) {
        Some((host, Ok(port))) => {
            span.with_text("server.address", host).with_number("server.port", port)
        }
        _ => span.with_text("server.address", address),
    }
}

/// Returns the position of an attempt's wait span and the key of the attempt, or `None` if the task
/// belongs to no trace. Uses only replicated state, so that every leader gets the same result.
fn wait_position(
    sampler: Sampler,
    ready: &ReadyTask,
    stored: Option<TraceContext>,
) -> Option<(Position, SpanKey)> {
    let ReadyTask { id, task, cursor, .. } = ready;
    let CursorRow { occurrence, attempt, due_ms, .. } = *cursor;
    let is_recurring = task.recurrence.is_some()
        || matches!(task.kind, TaskKind::ChildTask { .. } | TaskKind::Timetable(_));
    // A one-shot task without a context was not sampled at creation.
    if (stored.is_none() && !is_recurring) || task.kind.is_cancellation() {
        return None;
    }
    let first_due_ms = match task.kind {
        TaskKind::ChildTask { .. } | TaskKind::Copy(_) => task.first_due_ms,
        _ => boomerang_shard::delivered_due(task, cursor),
    };
    let occurrence_key = SpanKey::new(*id).with(occurrence).with(first_due_ms);
    // Attempt numbers start at 1.
    let first_wait_key = occurrence_key.with(1).wait();
    let key = occurrence_key.with(attempt.into());
    let first_wait = if is_recurring {
        sampler.root(first_wait_key, stored)
    } else if let Some(step) = task.kind.step_task() {
        // The task stores the parent of its run. Its own parent is the span of its step.
        let step_key = SpanKey::new(*id);
        let step = step_position(sampler, stored?, step.run, id.created_at(), step_key);
        sampler.child_of(step.context(step_key))
    } else {
        let created_ms = boomerang_shard::delivered_as(*id, task, occurrence).0.created_at();
        sampler.after_delay(stored?, first_due_ms.saturating_sub(created_ms), first_wait_key)
    };
    if attempt == 1 {
        return Some((first_wait, key));
    }
    // A retry is placed next to the first attempt, unless it is much later.
    let parent = first_wait.parent_of_next(first_wait_key);
    let delay_ms = due_ms.saturating_sub(first_due_ms.max(id.created_at()));
    Some((sampler.after_delay(parent, delay_ms, key.wait()), key))
}

/// `parent` is the context of the run or of the run's parent. Both give the step the same context.
fn step_position(
    sampler: Sampler,
    parent: TraceContext,
    run: ItemId,
    started_ms: InstantMs,
    key: SpanKey,
) -> Position {
    sampler.after_delay(parent, started_ms.saturating_sub(run.created_at()), key)
}

/// Records the spans of the steps that `update` ends, and the span of the run if it has ended.
pub(crate) fn record_run(tracer: &Tracer, update: &RunUpdate) {
    let (Some(sampler), Some(trace)) = (tracer.sampler(), &update.trace) else { return };
    let Some(parent) = TraceContext::parse(&trace.traceparent) else { return };
    let record = |span: Span, state: StepState| {
        let mut span = span
            .with_text("boomerang.client", &update.client)
            .with_text("boomerang.workflow.name", update.workflow.as_str())
            .with_text("boomerang.run.id", update.id)
            .with_text("boomerang.outcome", state.name());
        span.error = (state == StepState::Failed).then(|| state.name().to_owned());
        tracer.record(update.owner.namespace, span, trace.now_ms.saturating_mul(1000));
    };
    let created_ms = update.id.created_at();
    // Each retry of the run has its own span. The first span includes the wait for a concurrency
    // key.
    let started_ms = if trace.retries == 0 { created_ms } else { trace.started_ms.max(created_ms) };
    let run_key = SpanKey::new(update.id).with(trace.retries.into());
    let run = sampler.after_delay(parent, started_ms - created_ms, run_key);
    for step in &trace.ended_steps {
        // A step with a task uses the task's ID as its key, as in `wait_position`. Any other step
        // uses its place in the run, where `child` is 0 for the step itself.
        let child = step.step_ref.child.map_or(0, |index| u64::from(index) + 1);
        let key =
            step.task.map_or(run_key.with(step.step_ref.step.into()).with(child), SpanKey::new);
        let position =
            step_position(sampler, run.context(run_key), update.id, step.started_ms, key);
        if position.sampled {
            let name = format!("step {}", step.id);
            let start_us = step.started_ms * 1000;
            let span = Span::new(position, key, name, SpanKind::Internal, start_us);
            record(span.with_text("boomerang.step", step.step_ref.name(&step.id)), step.state);
        }
    }
    if let Some((state, _)) = &update.end
        && run.sampled
    {
        let name = format!("run {}", update.workflow.as_str());
        record(Span::new(run, run_key, name, SpanKind::Internal, started_ms * 1000), *state);
    }
}

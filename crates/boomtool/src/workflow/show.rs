//! Workflows, runs and steps: as rows and lines for people, and as objects for programs.

use serde_json::{Value, json};

use crate::show::{due_text, format_span, or_dash, pairs, unless_empty, unless_zero};
use boomerang_wire::proto::{StepCounts, Workflow, WorkflowRun, WorkflowStep};

pub const WORKFLOW_TITLES: [&str; 6] = ["WORKFLOW", "VERSION", "STEPS", "STORED", "EVENTS", "DESCRIPTION"];
pub const RUN_TITLES: [&str; 6] = ["RUN", "WORKFLOW", "STATE", "CREATED", "TOOK", "STEPS"];
pub const STEP_TITLES: [&str; 6] = ["STEP", "KIND", "STATE", "ATTEMPTS", "TOOK", "REASON"];

/// A JSON text from the node; `null` if there is none.
pub fn parsed(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}

pub fn workflow_row(workflow: &Workflow) -> Vec<String> {
    vec![
        workflow.name.clone(),
        workflow.version.to_string(),
        workflow.step_count.to_string(),
        due_text(workflow.created_ms),
        or_dash(&workflow.events.join(",")),
        or_dash(&workflow.description),
    ]
}

pub fn workflow_object(workflow: &Workflow) -> Value {
    json!({
        "name": workflow.name,
        "version": workflow.version,
        "description": workflow.description,
        "client_id": workflow.client_id,
        "created_ms": workflow.created_ms,
        "step_count": workflow.step_count,
        "events": workflow.events,
    })
}

pub fn run_state(run: &WorkflowRun) -> String {
    run.state().as_str_name().to_lowercase()
}

pub fn run_row(run: &WorkflowRun) -> Vec<String> {
    let (workflow, took) = (format!("{}@{}", run.workflow, run.version), took(run.started_ms, run.ended_ms));
    vec![run.run_id.clone(), workflow, run_state(run), due_text(run.created_ms), took, counts_text(run)]
}

pub fn run_text(run: &WorkflowRun) -> String {
    let mut rows: Vec<_> =
        ["run", "workflow", "state", "created", "took", "steps"].into_iter().zip(run_row(run)).collect();
    let more = [
        ("started by", &run.started_by),
        ("key", &run.concurrency_key),
        ("reason", &run.reason),
        ("input", &run.input),
        ("output", &run.output),
    ];
    rows.extend(more.into_iter().filter(|(_, text)| !text.is_empty()).map(|(name, text)| (name, text.clone())));
    pairs(rows)
}

pub fn run_object(run: &WorkflowRun) -> Value {
    json!({
        "run_id": run.run_id,
        "workflow": run.workflow,
        "version": run.version,
        "state": run_state(run),
        "reason": unless_empty(&run.reason),
        "client_id": run.client_id,
        "created_ms": run.created_ms,
        "started_ms": unless_zero(run.started_ms),
        "ended_ms": unless_zero(run.ended_ms),
        "input": parsed(&run.input),
        "output": parsed(&run.output),
        "concurrency_key": unless_empty(&run.concurrency_key),
        "started_by": run.started_by,
        "counts": Value::from_iter(counts(run)),
    })
}

pub fn step_state(step: &WorkflowStep) -> String {
    step.state().as_str_name().to_lowercase()
}

pub fn step_row(step: &WorkflowStep) -> Vec<String> {
    let output = unless_empty(&step.output).map(|output| format!("  output {output}")).unwrap_or_default();
    let (took, reason) = (took(step.started_ms, step.ended_ms), or_dash(&step.reason) + &output);
    vec![step.id.clone(), step.kind.clone(), step_state(step), step.attempts.to_string(), took, reason]
}

pub fn step_object(step: &WorkflowStep) -> Value {
    json!({
        "step": step.id,
        "kind": step.kind,
        "after": step.after,
        "parent": unless_empty(&step.parent),
        "state": step_state(step),
        "reason": unless_empty(&step.reason),
        "started_ms": unless_zero(step.started_ms),
        "ended_ms": unless_zero(step.ended_ms),
        "attempts": step.attempts,
        "output": parsed(&step.output),
        "task_id": unless_empty(&step.task_id),
        "job_id": unless_empty(&step.job_id),
        "child_run_id": unless_empty(&step.child_run_id),
        "children": step.children,
    })
}

fn counts(run: &WorkflowRun) -> impl Iterator<Item = (&'static str, u32)> {
    let StepCounts { waiting, running, succeeded, failed, skipped, omitted, cancelled } = run.steps.unwrap_or_default();
    let names = ["waiting", "running", "succeeded", "failed", "skipped", "omitted", "cancelled"];
    names.into_iter().zip([waiting, running, succeeded, failed, skipped, omitted, cancelled])
}

fn counts_text(run: &WorkflowRun) -> String {
    let parts = counts(run).filter(|(_, count)| *count > 0).map(|(name, count)| format!("{count} {name}"));
    or_dash(&parts.collect::<Vec<_>>().join(", "))
}

fn took(started_ms: u64, ended_ms: u64) -> String {
    if started_ms == 0 || ended_ms == 0 { "-".into() } else { format_span(ended_ms.saturating_sub(started_ms)) }
}

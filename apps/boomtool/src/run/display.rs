//! Formats runs and steps as text.

use crate::display::{due_text, format_elapsed, key_value_table, non_empty, or_dash};
use crate::job::display::labels_text;
use boomerang_wire::proto::{Run, Step, StepCounts};

pub const RUN_TITLES: [&str; 8] =
    ["RUN", "WORKFLOW", "NAME", "STATE", "DUE", "TOOK", "STEPS", "WAITING FOR"];
pub const STEP_TITLES: [&str; 6] = ["STEP", "KIND", "STATE", "ATTEMPTS", "TOOK", "REASON"];

pub fn run_state(run: &Run) -> String {
    run.state().as_str_name().to_lowercase()
}

pub fn run_row(run: &Run) -> Vec<String> {
    let workflow = format!("{}@{}", run.workflow, run.version);
    let elapsed = elapsed_text(run.started_ms, run.ended_ms);
    vec![
        run.run_id.clone(),
        workflow,
        or_dash(&run.name),
        run_state(run),
        due_text(run.due_ms.max(run.created_ms)),
        elapsed,
        counts_text(run),
        or_dash(&waiting_text(run)),
    ]
}

/// Text such as `review (approval), collect (signal)`.
fn waiting_text(run: &Run) -> String {
    let steps = run.waiting_for.iter().map(|step| format!("{} ({})", step.step, step.kind));
    steps.collect::<Vec<_>>().join(", ")
}

pub fn run_text(run: &Run) -> String {
    let mut rows: Vec<_> =
        ["run", "workflow", "name", "state", "due", "took", "steps", "waiting for"]
            .into_iter()
            .zip(run_row(run))
            .collect();
    let labels = labels_text(&run.labels);
    let created = due_text(run.created_ms);
    let optional_rows = [
        ("created", &created),
        ("key", &run.key),
        ("labels", &labels),
        ("started by", &run.started_by),
        ("concurrency key", &run.concurrency_key),
        ("reason", &run.reason),
        ("input", &run.input),
        ("output", &run.output),
    ];
    rows.extend(
        optional_rows
            .into_iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(name, text)| (name, text.clone())),
    );
    key_value_table(rows)
}

pub fn step_state(step: &Step) -> String {
    step.state().as_str_name().to_lowercase()
}

pub fn step_row(step: &Step) -> Vec<String> {
    let output =
        non_empty(&step.output).map(|output| format!("  output {output}")).unwrap_or_default();
    let elapsed = elapsed_text(step.started_ms, step.ended_ms);
    let reason = or_dash(&step.reason) + &output;
    vec![
        step.id.clone(),
        step.kind.clone(),
        step_state(step),
        step.attempts.to_string(),
        elapsed,
        reason,
    ]
}

fn counts(run: &Run) -> impl Iterator<Item = (&'static str, u32)> {
    let StepCounts { pending, running, succeeded, failed, skipped, omitted, cancelled } =
        run.steps.unwrap_or_default();
    let names = ["pending", "running", "succeeded", "failed", "skipped", "omitted", "cancelled"];
    names.into_iter().zip([pending, running, succeeded, failed, skipped, omitted, cancelled])
}

fn counts_text(run: &Run) -> String {
    let parts =
        counts(run).filter(|(_, count)| *count > 0).map(|(name, count)| format!("{count} {name}"));
    or_dash(&parts.collect::<Vec<_>>().join(", "))
}

fn elapsed_text(started_ms: u64, ended_ms: u64) -> String {
    if started_ms == 0 || ended_ms == 0 {
        "-".into()
    } else {
        format_elapsed(ended_ms.saturating_sub(started_ms))
    }
}

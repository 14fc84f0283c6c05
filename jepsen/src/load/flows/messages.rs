//! Timetables and definitions of a history as the cluster takes them, and its answers as a history keeps them.

use boomerang_wire::proto::occurrence::{Outcome, Reason};
use boomerang_wire::proto::recurrence::Missed;
use boomerang_wire::proto::timetable::{DstGap, DstOverlap, Every, Overlap};
use boomerang_wire::proto::{self, callback_config};
use serde_json::{Value, json};

use crate::history::Token;
use crate::history::flows::{Backlog, Entry, FINALLY, Rule, STEP_ATTEMPTS, State, Step, StepView, Table};

const ANSWER_WITHIN_MS: u64 = 1_500;
const RETRY_AFTER_MS: u64 = 300;
/// More than any fault uses up: no occurrence may die.
const OCCURRENCE_ATTEMPTS: u32 = 1_000;

pub(super) fn task(token: Token, table: &Table, url: &str) -> proto::Task {
    let callback = proto::CallbackConfig {
        protocol: callback_config::Protocol::Http.into(),
        endpoint: url.to_owned(),
        timeout_ms: ANSWER_WITHIN_MS,
        ..Default::default()
    };
    let retry =
        proto::RetryPolicy { max_attempts: OCCURRENCE_ATTEMPTS, interval_ms: RETRY_AFTER_MS, ..Default::default() };
    proto::Task {
        payload: json!({"token": token, "refusals": table.refusals}).to_string().into(),
        dedup_key: token.to_string(),
        callback: Some(callback),
        retry: Some(retry),
        timetable: Some(timetable(table).into()),
        ..Default::default()
    }
}

fn timetable(table: &Table) -> proto::Timetable {
    let (missed, overlap) = match table.backlog {
        Backlog::AllInTurn => (Missed::All, Overlap::BufferAll),
        Backlog::AllAtOnce => (Missed::All, Overlap::Allow),
        Backlog::Merge => (Missed::Once, Overlap::BufferOne),
        Backlog::Skip => (Missed::Skip, Overlap::Skip),
        Backlog::CancelPrevious => (Missed::Once, Overlap::CancelPrevious),
    };
    let mut timetable = proto::Timetable {
        zone: table.zone.clone(),
        dst_gap: i32::from(if table.skips_gap { DstGap::GapSkip } else { DstGap::GapShift }),
        dst_overlap: i32::from(if table.repeats { DstOverlap::Both } else { DstOverlap::First }),
        spread_ms: table.spread_ms,
        start_ms: table.start_ms,
        end_ms: table.end_ms,
        missed: missed.into(),
        overlap: overlap.into(),
        ..Default::default()
    };
    for rule in &table.rules {
        match *rule {
            Rule::Every { interval_ms, phase_ms } => {
                timetable.every.push(Every { interval_ms, phase_ms: Some(phase_ms) })
            }
            Rule::At(at_ms) => timetable.at_ms.push(at_ms),
            Rule::Seconds(step) => timetable.cron.push(format!("*/{step} * * * * *")),
            Rule::Hourly { minute } => timetable.cron.push(format!("{minute} * * * *")),
            Rule::Daily { hour, minute } => timetable.cron.push(format!("{minute} {hour} * * *")),
        }
    }
    timetable
}

pub(super) fn entry(of: &proto::Occurrence) -> Entry {
    let state = match of.outcome() {
        Outcome::Unknown => State::Open,
        Outcome::Acknowledged => State::Succeeded,
        Outcome::Dead => State::Failed,
        Outcome::Cancelled => State::Cancelled,
        Outcome::Skipped | Outcome::Merged => State::Skipped,
    };
    let reason = (of.reason() != Reason::NoReason).then(|| of.reason().as_str_name().to_lowercase());
    Entry { occurrence: of.occurrence, due_ms: of.due_ms, count: of.count, spread_ms: of.spread_ms, state, reason }
}

pub(super) fn input(token: Token) -> String {
    json!({"token": token, "truth": true}).to_string()
}

pub(super) fn definition(steps: &[Step], url: &str) -> String {
    let properties = json!({"token": {"type": "number"}, "truth": {"type": "boolean"}});
    let listed: Vec<Value> = steps.iter().filter(|step| step.id != FINALLY).map(|step| listed(step, url)).collect();
    let mut whole = json!({
        "input": {"type": "object", "required": ["token", "truth"], "properties": properties},
        "steps": listed,
    });
    if let Some(step) = steps.iter().find(|step| step.id == FINALLY) {
        whole[FINALLY] = callback(step, url);
    }
    whole.to_string()
}

fn callback(step: &Step, url: &str) -> Value {
    json!({
        "callback": url,
        "payload": {"token": "{{input.token}}", "step": step.id, "refusals": step.refusals},
        "retry": {"attempts": STEP_ATTEMPTS, "backoff": "fixed", "interval": RETRY_AFTER_MS},
        "timeout": ANSWER_WITHIN_MS,
    })
}

fn listed(step: &Step, url: &str) -> Value {
    let mut listed = callback(step, url);
    listed["id"] = json!(step.id);
    listed["on_failure"] = json!(step.on_failure);
    if !step.after.is_empty() {
        listed["after"] = json!(step.after);
        listed["when"] = json!(step.when);
    }
    for id in &step.after {
        let references = ["state", "output?"].map(|part| format!("{{{{steps.{id}.{part}}}}}"));
        listed["payload"]["inputs"][id] = json!(references);
    }
    if step.unwanted {
        listed["if"] = json!({"not": "{{input.truth}}"});
    }
    if step.children > 0 {
        listed["for_each"] = json!(step.children);
        listed["payload"]["index"] = json!("{{index}}");
    }
    listed
}

/// Of a run or a step, by its name in the protocol.
pub(super) fn state(name: &str) -> State {
    serde_json::from_value(name.to_lowercase().into()).unwrap_or(State::Open)
}

pub(super) fn step_view(step: proto::WorkflowStep) -> StepView {
    let (state, output) = (state(step.state().as_str_name()), serde_json::from_str(&step.output).unwrap_or_default());
    StepView { id: step.id, state, reason: step.reason, attempts: step.attempts, output }
}

//! Converts the history's timetables and workflow definitions to requests, and responses back to
//! history types.

use boomerang_wire::proto::occurrence::{Outcome, Reason};
use boomerang_wire::proto::recurrence::Missed;
use boomerang_wire::proto::timetable::{DstGap, DstOverlap, Every, Overlap};
use boomerang_wire::proto::{self, callback_config};
use serde_json::{Value, json};

use crate::history::Token;
use crate::history::flows::{
    BacklogPolicy, FINALLY, LedgerEntry, OnConflict, Rule, STEP_ATTEMPTS, State, Step, StepView,
    TimetableSpec,
};

const CALLBACK_TIMEOUT_MS: u64 = 1_500;
const RETRY_INTERVAL_MS: u64 = 300;
/// High enough that no fault can cause an occurrence to be dead-lettered.
const OCCURRENCE_ATTEMPTS: u32 = 1_000;

pub(super) fn task(token: Token, table: &TimetableSpec, url: &str) -> proto::Task {
    proto::Task {
        payload: json!({"token": token, "refusals": table.refusals}).to_string().into(),
        idempotency_key: token.to_string(),
        timetable: Some(timetable(table).into()),
        ..task_with_callback(url)
    }
}

pub(super) fn keyed_task(
    token: Token,
    refusals: u32,
    on_conflict: OnConflict,
    url: &str,
) -> proto::Task {
    let on_conflict = match on_conflict {
        OnConflict::Keep => proto::OnConflict::Keep,
        OnConflict::Replace => proto::OnConflict::Replace,
        OnConflict::Reject => proto::OnConflict::Reject,
    };
    proto::Task {
        payload: json!({"token": token, "refusals": refusals, "has_key": true}).to_string().into(),
        on_conflict: on_conflict.into(),
        ..task_with_callback(url)
    }
}

fn task_with_callback(url: &str) -> proto::Task {
    let callback = proto::CallbackConfig {
        protocol: callback_config::Protocol::Http.into(),
        endpoint: url.to_owned(),
        timeout_ms: CALLBACK_TIMEOUT_MS,
        ..Default::default()
    };
    let retry = proto::RetryPolicy {
        max_attempts: OCCURRENCE_ATTEMPTS,
        interval_ms: RETRY_INTERVAL_MS,
        ..Default::default()
    };
    proto::Task { callback: Some(callback), retry: Some(retry), ..Default::default() }
}

fn timetable(table: &TimetableSpec) -> proto::Timetable {
    let (missed, overlap) = match table.backlog {
        BacklogPolicy::AllInTurn => (Missed::All, Overlap::BufferAll),
        BacklogPolicy::AllAtOnce => (Missed::All, Overlap::Allow),
        BacklogPolicy::Merge => (Missed::Once, Overlap::BufferOne),
        BacklogPolicy::Skip => (Missed::Skip, Overlap::Skip),
        BacklogPolicy::CancelPrevious => (Missed::Once, Overlap::CancelPrevious),
    };
    let mut timetable = proto::Timetable {
        zone: table.zone.clone(),
        dst_gap: i32::from(if table.skips_gap { DstGap::Skip } else { DstGap::Shift }),
        dst_overlap: i32::from(if table.repeats { DstOverlap::Both } else { DstOverlap::First }),
        spread_ms: table.spread_ms,
        start_ms: table.start_ms,
        until_ms: table.end_ms,
        missed: missed.into(),
        overlap: overlap.into(),
        ..Default::default()
    };
    for rule in &table.rules {
        match *rule {
            Rule::Every { interval_ms, phase_ms } => {
                timetable.every = Some(Every { interval_ms, phase_ms: Some(phase_ms) })
            }
            Rule::At(at_ms) => timetable.at_ms.push(at_ms),
            Rule::Seconds(step) => timetable.cron.push(format!("*/{step} * * * * *")),
            Rule::Hourly { minute } => timetable.cron.push(format!("{minute} * * * *")),
            Rule::Daily { hour, minute } => timetable.cron.push(format!("{minute} {hour} * * *")),
        }
    }
    timetable
}

pub(super) fn history_entry(occurrence: &proto::Occurrence) -> LedgerEntry {
    let state = match occurrence.outcome() {
        Outcome::Unknown => State::Open,
        Outcome::Succeeded => State::Succeeded,
        Outcome::Failed => State::Failed,
        Outcome::Cancelled => State::Cancelled,
        Outcome::Skipped | Outcome::Merged => State::Skipped,
    };
    let reason = (occurrence.reason() != Reason::NoReason)
        .then(|| occurrence.reason().as_str_name().to_lowercase());
    LedgerEntry {
        occurrence: occurrence.occurrence,
        due_ms: occurrence.due_ms,
        count: occurrence.count,
        spread_ms: occurrence.spread_ms,
        state,
        reason,
    }
}

pub(super) fn input(token: Token) -> String {
    json!({"token": token, "truth": true}).to_string()
}

pub(super) fn definition(steps: &[Step], url: &str) -> String {
    let properties = json!({"token": {"type": "number"}, "truth": {"type": "boolean"}});
    let step_list: Vec<Value> =
        steps.iter().filter(|step| step.id != FINALLY).map(|step| step_json(step, url)).collect();
    let mut document = json!({
        "input": {"type": "object", "required": ["token", "truth"], "properties": properties},
        "steps": step_list,
    });
    if let Some(step) = steps.iter().find(|step| step.id == FINALLY) {
        document[FINALLY] = callback(step, url);
    }
    document.to_string()
}

fn callback(step: &Step, url: &str) -> Value {
    json!({
        "callback": url,
        "payload": {"token": "{{input.token}}", "step": step.id, "refusals": step.refusals},
        "retry": {"attempts": STEP_ATTEMPTS, "backoff": "fixed", "interval": format!("{RETRY_INTERVAL_MS}ms")},
        "timeout": format!("{CALLBACK_TIMEOUT_MS}ms"),
    })
}

fn step_json(step: &Step, url: &str) -> Value {
    let mut object = callback(step, url);
    object["id"] = json!(step.id);
    object["on_failure"] = json!(step.on_failure);
    if !step.after.is_empty() {
        object["after"] = json!(step.after);
        object["when"] = json!(step.when);
    }
    for id in &step.after {
        let references = ["state", "output?"].map(|part| format!("{{{{steps.{id}.{part}}}}}"));
        object["payload"]["inputs"][id] = json!(references);
    }
    if step.unwanted {
        object["if"] = json!({"not": "{{input.truth}}"});
    }
    if step.children > 0 {
        object["for_each"] = json!(step.children);
        object["payload"]["index"] = json!("{{index}}");
    }
    object
}

/// Parses the protobuf name of a run or step state. Unfinished states map to [`State::Open`].
pub(super) fn state(name: &str) -> State {
    serde_json::from_value(name.to_lowercase().into()).unwrap_or(State::Open)
}

pub(super) fn step_view(step: proto::Step) -> StepView {
    let state = state(step.state().as_str_name());
    let output = serde_json::from_str(&step.output).unwrap_or_default();
    StepView { id: step.id, state, reason: step.reason, attempts: step.attempts, output }
}

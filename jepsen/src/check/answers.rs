//! Checks that the responses to cancels, edits and pauses agree with what was delivered.
//!
//! - `Cancelled`: a one-shot task is never delivered. A recurring task dispatches no new
//!   occurrence.
//! - `CancelledTooLate`: the response names an attempt that may be in flight, and no later attempt
//!   is delivered.
//! - `Edited`: the edit changed no in-flight attempt, and later attempts carry the new version.
//! - `EditTooLate`, `EditConflict` or a failed edit: the edit's version is never delivered. Of the
//!   edits that expect one version, at most one succeeds, and none conflicts without a rival.
//! - `Paused`: until the resume, only the attempt that the response names is dispatched.
//! - `NotFound`: the task had ended or did not exist yet.
//!
//! Each edit gives the task's payload a new version number. All deliveries of one attempt must
//! carry the same version, because an in-flight attempt cannot be edited. A later attempt must not
//! carry an older version than an earlier attempt. Both rules apply in whatever order the
//! deliveries arrive.
//!
//! A delivery that was dispatched before a cancel or edit may still be in transit. It may arrive up
//! to [`Limits::stale_us`] (the staleness limit) after the response to that cancel or edit.
//!
//! A *cursor* is a pair `(occurrence, attempt)`, which orders a task's attempts. An *index* is an
//! event's position in the history.

use std::collections::BTreeMap;

use super::occurrences::LATE_US_MAX;
use super::tasks::{
    Arrival, BaseDueTime, Edit, TaskHistory, TaskIndex, has_cancelled, may_have_cancelled,
};
use super::{Findings, Limits, Verdict};
use crate::history::{CallResult, EventType, FIRST_VERSION, History, Operation};

#[derive(Default)]
struct Counts {
    cancelled: u64,
    cancelled_too_late: u64,
    edited: u64,
    edit_too_late: u64,
    edit_conflict: u64,
    paused: u64,
    paused_in_flight: u64,
    not_found: u64,
    failed: u64,
    unknown: u64,
}

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let mut findings = Findings::new(
        "answers",
        "Responses to cancels, edits and pauses agree with what was delivered",
    );
    let mut counts = Counts::default();
    let mut cancels = 0;
    let mut edits = 0;
    for task in &tasks.all {
        cancels += task.cancels.len() as u64;
        edits += task.edits.len() as u64;
        let edit_operations = task.edits.iter().map(|edit| &edit.operation);
        for operation in task.cancels.iter().chain(edit_operations).chain(&task.pause) {
            count(operation, &mut counts);
            if matches!(operation.result(), Some(CallResult::NotFound)) {
                check_not_found(&tasks, task, operation, limits, &mut findings);
            }
        }
        for cancel in &task.cancels {
            match cancel.result() {
                Some(CallResult::Cancelled) => {
                    check_cancelled(history, task, cancel, limits, &mut findings)
                }
                Some(CallResult::CancelledTooLate { occurrence, attempt }) => {
                    check_no_later_attempt(
                        task,
                        cancel,
                        (*occurrence, *attempt),
                        limits,
                        &mut findings,
                    );
                }
                _ => {}
            }
        }
        check_single_cancel(task, &mut findings);
        check_versions(task, &mut findings);
        check_conditional_edits(task, &mut findings);
        check_paused(task, &mut findings);
        for edit in task.edits.iter().filter(|edit| edit.acknowledged_due_ms().is_some()) {
            check_edited(task, edit, limits, &mut findings);
        }
    }
    findings.verdict(vec![
        ("operations", tasks.operations),
        ("deliveries", tasks.deliveries()),
        ("cancels", cancels),
        ("cancelled", counts.cancelled),
        ("cancelled_too_late", counts.cancelled_too_late),
        ("edits", edits),
        ("edited", counts.edited),
        ("edit_too_late", counts.edit_too_late),
        ("edit_conflict", counts.edit_conflict),
        ("paused", counts.paused),
        ("paused_in_flight", counts.paused_in_flight),
        ("not_found", counts.not_found),
        ("failed", counts.failed),
        ("unknown", counts.unknown),
    ])
}

fn count(operation: &Operation<'_>, counts: &mut Counts) {
    let counter = match operation.result() {
        Some(CallResult::Cancelled) => &mut counts.cancelled,
        Some(CallResult::CancelledTooLate { .. }) => &mut counts.cancelled_too_late,
        Some(CallResult::Edited { .. }) => &mut counts.edited,
        Some(CallResult::EditTooLate { .. }) => &mut counts.edit_too_late,
        Some(CallResult::EditConflict) => &mut counts.edit_conflict,
        Some(CallResult::Paused { in_flight: None }) => &mut counts.paused,
        Some(CallResult::Paused { in_flight: Some(_) }) => &mut counts.paused_in_flight,
        Some(CallResult::NotFound) => &mut counts.not_found,
        _ if operation.failed() => &mut counts.failed,
        _ => &mut counts.unknown,
    };
    *counter += 1;
}

fn evidence(operation: &Operation<'_>, arrival: &Arrival<'_>) -> Vec<u64> {
    let mut events = operation.events();
    events.push(arrival.index);
    events
}

/// Checks a `Cancelled` response, which guarantees that the task's current occurrence was never
/// dispatched.
fn check_cancelled(
    history: &History,
    task: &TaskHistory<'_>,
    cancel: &Operation<'_>,
    limits: &Limits,
    findings: &mut Findings,
) {
    let Some((_, ended_us, end_index)) = cancel.end else { return };
    if task.every_ms().is_none() {
        if let Some(arrival) = task.deliveries.first() {
            let message =
                format!("{}: delivered although it was cancelled before dispatch", task.name());
            findings.add(evidence(cancel, arrival), message);
        }
        return;
    }
    // An earlier occurrence may still be in transit at the time of the cancel. It may arrive within
    // the staleness limit in three cases: it is no newer than one that has already arrived, it
    // became a dead letter, or a new leader may have skipped it.
    let last_delivered = task
        .deliveries
        .iter()
        .take_while(|arrival| arrival.index < end_index)
        .map(|arrival| arrival.cursor().0)
        .max();
    let later_arrivals = task.deliveries.iter().skip_while(|arrival| arrival.index < end_index);
    for arrival in later_arrivals {
        let n = arrival.cursor().0;
        let may_be_stale = last_delivered.is_some_and(|last_delivered| n <= last_delivered)
            || task.is_dead_letter(n)
            || may_have_been_skipped(history, task, arrival, ended_us);
        if !may_be_stale || arrival.at_us > ended_us + limits.stale_us {
            let message =
                format!("{}: occurrence {n} arrived after the task was cancelled", task.name());
            return findings.add(evidence(cancel, arrival), message);
        }
    }
}

/// Whether a new leader may have skipped this occurrence as missed before `by_us`, while the old
/// leader's attempt was still in transit.
fn may_have_been_skipped(
    history: &History,
    task: &TaskHistory<'_>,
    arrival: &Arrival<'_>,
    by_us: u64,
) -> bool {
    let due_us = history.since_start_us(arrival.delivery.due_ms);
    let is_missed =
        task.every_ms().is_some_and(|every_ms| due_us + LATE_US_MAX.max(every_ms * 1000) <= by_us);
    let mut events_in_range =
        history.events.iter().filter(|event| (due_us..=by_us).contains(&event.at_us));
    is_missed && events_in_range.any(|event| matches!(event.kind, EventType::Leads { .. }))
}

/// Checks a `CancelledTooLate` response, which names the attempt `cursor`. No later attempt may be
/// delivered. That attempt and earlier ones must arrive within the staleness limit after the
/// response.
fn check_no_later_attempt(
    task: &TaskHistory<'_>,
    cancel: &Operation<'_>,
    cursor: (u64, u32),
    limits: &Limits,
    findings: &mut Findings,
) {
    let Some(ended_us) = cancel.ended_us() else { return };
    for arrival in &task.deliveries {
        let is_later_attempt = arrival.cursor() > cursor;
        if !is_later_attempt && arrival.at_us <= ended_us + limits.stale_us {
            continue;
        }
        let (occurrence, attempt) = arrival.cursor();
        let arrived = format!("attempt {attempt} of occurrence {occurrence} arrived");
        let suffix = if is_later_attempt { "" } else { " too long afterwards" };
        let message = format!(
            "{}: cancelled at attempt {} of occurrence {}",
            task.name(),
            cursor.1,
            cursor.0
        );
        return findings
            .add(evidence(cancel, arrival), format!("{message}, but {arrived}{suffix}"));
    }
}

/// Checks that at most one cancel reports success.
fn check_single_cancel(task: &TaskHistory<'_>, findings: &mut Findings) {
    let mut cancels = task.cancels.iter().filter(|cancel| has_cancelled(cancel));
    if let (Some(first), Some(second)) = (cancels.next(), cancels.next()) {
        let events = first.events().into_iter().chain(second.events());
        findings.add(events, format!("{}: two cancels both report success", task.name()));
    }
}

/// Checks a `NotFound` response. It is valid only if the task may have ended, or if the task's
/// registration had not been acknowledged when the request was sent.
fn check_not_found(
    tasks: &TaskIndex<'_>,
    task: &TaskHistory<'_>,
    operation: &Operation<'_>,
    limits: &Limits,
    findings: &mut Findings,
) {
    let Some((_, _, end_index)) = operation.end else { return };
    let Some(acknowledged) = task.acknowledged().filter(|ack| ack.index < operation.call_index)
    else {
        return;
    };
    let other_cancels =
        task.cancels.iter().filter(|cancel| cancel.call_index != operation.call_index);
    let may_be_cancelled = other_cancels
        .into_iter()
        .any(|cancel| may_have_cancelled(cancel) && cancel.call_index < end_index);
    if may_be_cancelled || tasks.settled_from(task, limits).is_some_and(|from| from < end_index) {
        return;
    }
    let events = acknowledged.operation.events().into_iter().chain(operation.events());
    findings.add(
        events,
        format!("{}: not found, although it was acknowledged and had not ended", task.name()),
    );
}

/// Reports three problems: a version that no edit created, an attempt delivered in two versions,
/// and an attempt with an older version than the previous attempt.
fn check_versions(task: &TaskHistory<'_>, findings: &mut Findings) {
    if task.edits.is_empty()
        && task.deliveries.iter().all(|arrival| arrival.delivery.version == FIRST_VERSION)
    {
        return;
    }
    let mut by_cursor: BTreeMap<(u64, u32), &Arrival<'_>> = BTreeMap::new();
    let mut reported_versions = Vec::new();
    for arrival in &task.deliveries {
        let version = arrival.delivery.version;
        if version != FIRST_VERSION
            && task.base(version) == BaseDueTime::Never
            && !reported_versions.contains(&version)
        {
            reported_versions.push(version);
            let edits = task.edits.iter().filter(|edit| edit.version == version);
            let events = edits.flat_map(|edit| edit.operation.events()).chain([arrival.index]);
            let message =
                format!("{}: delivered in version {version}, which no edit created", task.name());
            findings.add(events, message);
        }
        let first = *by_cursor.entry(arrival.cursor()).or_insert(arrival);
        if (first.delivery.version, first.delivery.due_ms) != (version, arrival.delivery.due_ms) {
            let (n, attempt) = arrival.cursor();
            let message = format!(
                "{}: attempt {attempt} of occurrence {n} changed while in flight",
                task.name()
            );
            findings.add([first.index, arrival.index], message);
        }
    }
    // Compare consecutive attempts in attempt order, regardless of arrival order.
    let in_order: Vec<&Arrival<'_>> = by_cursor.into_values().collect();
    for pair in in_order.windows(2) {
        let [previous, next] = [pair[0], pair[1]];
        if let Some(edit) = task.edits.iter().find(|edit| edit.version == previous.delivery.version)
            && is_superseded_by(task, next.delivery.version, edit)
        {
            let message =
                format!("{}: version {} reappeared after", task.name(), next.delivery.version);
            let events = edit.operation.events().into_iter().chain([previous.index, next.index]);
            findings.add(events, format!("{message} version {}", previous.delivery.version));
        }
    }
}

/// Whether `version` definitely predates the edit, so that the edit replaced it.
fn is_superseded_by(task: &TaskHistory<'_>, version: u32, edit: &Edit<'_>) -> bool {
    if version == edit.version {
        return false;
    }
    let precedes_edit = |candidate: &Edit<'_>| {
        candidate.acknowledged_due_ms().is_some()
            && candidate
                .operation
                .end
                .is_some_and(|(.., end_index)| end_index < edit.operation.call_index)
    };
    version == FIRST_VERSION
        || task
            .edits
            .iter()
            .any(|candidate| candidate.version == version && precedes_edit(candidate))
}

/// Checks that no old version is delivered after an acknowledged edit, unless it may already have
/// been in transit.
fn check_edited(task: &TaskHistory<'_>, edit: &Edit<'_>, limits: &Limits, findings: &mut Findings) {
    let Some(ended_us) = edit.operation.ended_us() else { return };
    // An edit is acknowledged only if the current attempt is not in flight. A one-shot task with a
    // single attempt has no earlier attempt either, so it must never deliver an old version.
    let single_attempt = task.every_ms().is_none()
        && task.first_registration().is_some_and(|request| request.attempts == 1);
    let forbidden_from_us = if single_attempt { 0 } else { ended_us + limits.stale_us + 1 };
    // If a get found the new version at some attempt, the cluster had not given up on that attempt.
    // It cannot have been in transit during the edit, and neither can a later one.
    let first_edited_cursor = task
        .gets
        .iter()
        .filter_map(found_state)
        .find_map(|(version, cursor)| (version == edit.version).then_some(cursor));
    let is_invalid = |arrival: &&Arrival<'_>| {
        is_superseded_by(task, arrival.delivery.version, edit)
            && (arrival.at_us >= forbidden_from_us
                || first_edited_cursor.is_some_and(|next| arrival.cursor() >= next))
    };
    if let Some(arrival) = task.deliveries.iter().find(is_invalid) {
        let message =
            format!("{}: edited to version {}, but delivered in", task.name(), edit.version);
        findings.add(
            evidence(&edit.operation, arrival),
            format!("{message} version {}", arrival.delivery.version),
        );
    }
}

/// The payload version that a get found, and the occurrence and attempt that the task was at.
fn found_state(get: &Operation<'_>) -> Option<(u32, (u64, u32))> {
    match get.result()? {
        CallResult::Found { version, occurrence, attempt, .. } => {
            Some((*version, (*occurrence, *attempt)))
        }
        _ => None,
    }
}

/// Checks the edits that expect a version. A workload expects only a version that it knows to be
/// current, so only another edit that expects the same version can cause a conflict.
fn check_conditional_edits(task: &TaskHistory<'_>, findings: &mut Findings) {
    for edit in &task.edits {
        let Some(expected) = edit.expected else { continue };
        let mut rivals = task
            .edits
            .iter()
            .filter(|other| other.expected == edit.expected && other.version != edit.version);
        let problem = match edit.operation.result() {
            Some(CallResult::EditConflict) if !rivals.any(Edit::maybe_applied) => {
                "conflicted, although no other edit was applied"
            }
            Some(CallResult::Edited { .. })
                if rivals.any(|other| other.acknowledged_due_ms().is_some()) =>
            {
                "succeeded, and so did another"
            }
            _ => continue,
        };
        let message =
            format!("{}: an edit that expected version {expected} {problem}", task.name());
        return findings.add(edit.operation.events(), message);
    }
}

/// Checks a `Paused` response. Attempts on which the cluster had given up may still arrive, so the
/// check starts after the attempt that the response names. If it names none, the check starts at
/// the attempt that a get found during the pause.
fn check_paused(task: &TaskHistory<'_>, findings: &mut Findings) {
    let Some(pause) = &task.pause else { return };
    let (Some(CallResult::Paused { in_flight }), Some((.., pause_index))) =
        (pause.result(), pause.end)
    else {
        return;
    };
    let resume_index = task.resumes.first().map_or(u64::MAX, |resume| resume.call_index);
    let is_during_pause = |get: &&Operation<'_>| {
        get.call_index > pause_index
            && get.end.is_some_and(|(.., end_index)| end_index < resume_index)
    };
    let first_forbidden = match in_flight {
        Some((occurrence, attempt)) => Some((*occurrence, attempt + 1)),
        None => {
            task.gets.iter().filter(is_during_pause).find_map(found_state).map(|(_, cursor)| cursor)
        }
    };
    let Some(first_forbidden) = first_forbidden else { return };
    let mut before_resume =
        task.deliveries.iter().take_while(|arrival| arrival.index < resume_index);
    if let Some(arrival) = before_resume.find(|arrival| arrival.cursor() >= first_forbidden) {
        let (occurrence, attempt) = arrival.cursor();
        let message = format!(
            "{}: attempt {attempt} of occurrence {occurrence} arrived despite a pause",
            task.name()
        );
        findings.add(evidence(pause, arrival), message);
    }
}

#[cfg(test)]
mod tests {
    // Times are in milliseconds. A request's arguments begin with its start time, its end time and
    // its task, which is always 1. A delivery's arguments begin with its arrival time.

    use boomerang_core::Missed;

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{Call, Completion, Delivery, FinalState, Registration};

    fn one_shot_task() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 1_000))
    }

    fn every_second() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, recurring(1, 1_000, 1_000, Missed::Once))
    }

    fn attempt_delivery(attempt: u32, version: u32) -> Delivery {
        Delivery { attempt, version, ..delivery(1, 1_000) }
    }

    fn cancelled() -> Completion {
        Completion::Ok(CallResult::Cancelled)
    }

    fn too_late(occurrence: u64, attempt: u32) -> Completion {
        Completion::Ok(CallResult::CancelledTooLate { occurrence, attempt })
    }

    fn edited(due_at: u64) -> Completion {
        Completion::Ok(CallResult::Edited { due_ms: due(due_at) })
    }

    fn not_found() -> Completion {
        Completion::Ok(CallResult::NotFound)
    }

    #[test]
    fn cancelled_task_is_never_delivered() {
        let verdict = one_shot_task().cancel(10, 20, 1, cancelled()).until(9_000).passes(check);
        assert!(verdict.counts.contains(&("cancelled", 1)));
        one_shot_task()
            .cancel(10, 20, 1, cancelled())
            .delivered(1_000, attempt_delivery(1, 1))
            .fails(check, "delivered although it was cancelled");
        // A delivery before the response is also a violation, because the response states that
        // nothing was dispatched.
        one_shot_task()
            .cancel(990, 1_100, 1, cancelled())
            .delivered(1_000, attempt_delivery(1, 1))
            .fails(check, "delivered although it was cancelled");
    }

    #[test]
    fn indeterminate_cancel_allows_either_outcome() {
        one_shot_task()
            .cancel(10, 20, 1, unknown())
            .delivered(1_000, attempt_delivery(1, 1))
            .passes(check);
        one_shot_task().cancel(10, 20, 1, unknown()).until(9_000).passes(check);
    }

    #[test]
    fn cancelled_recurring_task_has_no_further_occurrence() {
        let two_occurrences =
            || every_second().occurrence(1_000, 1, 0, 1_000).occurrence(2_000, 1, 1, 2_000);
        two_occurrences().cancel(2_500, 2_510, 1, cancelled()).passes(check);
        two_occurrences()
            .cancel(2_500, 2_510, 1, cancelled())
            .occurrence(3_000, 1, 2, 3_000)
            .fails(check, "occurrence 2 arrived after");
        // A duplicate in transit may still arrive, but only within the staleness limit.
        two_occurrences()
            .cancel(2_500, 2_510, 1, cancelled())
            .occurrence(3_000, 1, 1, 2_000)
            .passes(check);
        two_occurrences()
            .cancel(2_500, 2_510, 1, cancelled())
            .occurrence(9_000, 1, 1, 2_000)
            .fails(check, "occurrence 1 arrived after");
    }

    #[test]
    fn old_leader_may_deliver_occurrence_skipped_by_new_leader() {
        let skipping =
            || HistoryBuilder::new().acknowledged(0, recurring(1, 1_000, 1_000, Missed::Skip));
        let elected = || skipping().event(1_500, EventType::Leads { group: 1, node: 2, term: 2 });
        let cancel_then_deliver = |history: HistoryBuilder, cancel_ms, arrival_ms| {
            history
                .cancel(cancel_ms, cancel_ms + 10, 1, cancelled())
                .occurrence(arrival_ms, 1, 0, 1_000)
        };
        cancel_then_deliver(elected(), 2_100, 2_200).passes(check);
        // The delivery is a violation in each of these cases: the occurrence was only late (not yet
        // missed) at the cancel, the leader did not change, or the delivery arrives after the
        // staleness limit.
        for invalid in [
            cancel_then_deliver(elected(), 1_900, 2_200),
            cancel_then_deliver(skipping(), 2_100, 2_200),
            cancel_then_deliver(elected(), 2_100, 9_000),
        ] {
            invalid.fails(check, "occurrence 0 arrived after");
        }
    }

    #[test]
    fn no_attempt_follows_late_cancel() {
        let late = || one_shot_task().cancel(990, 1_010, 1, too_late(0, 1));
        late().delivered(1_020, attempt_delivery(1, 1)).passes(check);
        late().until(9_000).passes(check);
        late()
            .delivered(1_000, attempt_delivery(1, 1))
            .delivered(1_300, attempt_delivery(2, 1))
            .fails(check, "but attempt 2");
        late().delivered(9_000, attempt_delivery(1, 1)).fails(check, "too long afterwards");
    }

    #[test]
    fn no_occurrence_follows_late_cancel() {
        let cancelled_in_flight = || {
            every_second().occurrence(1_000, 1, 0, 1_000).cancel(1_005, 1_010, 1, too_late(0, 1))
        };
        cancelled_in_flight().until(9_000).passes(check);
        cancelled_in_flight()
            .occurrence(2_000, 1, 1, 2_000)
            .fails(check, "of occurrence 1 arrived");
    }

    #[test]
    fn edited_task_is_delivered_in_new_version() {
        let second = |due_at| Delivery { version: 2, ..delivery(1, due_at) };
        one_shot_task()
            .edit(10, 20, 1, 2_000, 2, edited(2_000))
            .delivered(2_000, second(2_000))
            .passes(check);
        one_shot_task()
            .edit(10, 20, 1, 9_000, 2, edited(9_000))
            .delivered(9_000, attempt_delivery(1, 1))
            .fails(check, "but delivered in version 1");
        let single_attempt = Registration { attempts: 1, ..one_shot(1, 1_000) };
        let single_attempt = HistoryBuilder::new().acknowledged(0, single_attempt).edit(
            10,
            20,
            1,
            2_000,
            2,
            edited(2_000),
        );
        single_attempt
            .delivered(1_000, attempt_delivery(1, 1))
            .fails(check, "but delivered in version 1");
    }

    #[test]
    fn attempt_found_after_edit_has_new_version() {
        let old_version_arrives = |attempt| {
            let found =
                CallResult::Found { due_ms: due(2_000), occurrence: 0, attempt, version: 2 };
            one_shot_task()
                .edit(990, 1_010, 1, 2_000, 2, edited(2_000))
                .get(1_011, 1_012, 1, Completion::Ok(found))
                .delivered(1_020, attempt_delivery(1, 1))
        };
        old_version_arrives(1).fails(check, "but delivered in version 1");
        old_version_arrives(2).passes(check);
    }

    #[test]
    fn one_of_two_conditional_edits_succeeds() {
        let conflict = || Completion::Ok(CallResult::EditConflict);
        let edit = |version| Call::Edit {
            token: 1,
            task: id(1),
            due_ms: due(2_000),
            version,
            expected: Some(1),
        };
        let both = |first, second| {
            one_shot_task().operation(10, 20, edit(2), first).operation(10, 20, edit(3), second)
        };
        both(edited(2_000), conflict()).passes(check);
        both(unknown(), conflict()).passes(check);
        both(edited(2_000), edited(2_000)).fails(check, "and so did another");
        both(failed(), conflict()).fails(check, "no other edit was applied");
    }

    #[test]
    fn paused_task_delivers_only_the_reported_attempt() {
        let paused = |in_flight| {
            one_shot_task()
                .pause(990, 1_010, 1, in_flight)
                .get(1_011, 1_012, 1, found(1_000, 1))
                .resume(2_000, 2_010, 1)
        };
        paused(None).delivered(2_005, attempt_delivery(1, 1)).passes(check);
        paused(None).delivered(1_020, attempt_delivery(1, 1)).fails(check, "despite a pause");
        let reported = || paused(Some((0, 1))).delivered(1_020, attempt_delivery(1, 1));
        reported().delivered(2_005, attempt_delivery(2, 1)).passes(check);
        reported().delivered(1_300, attempt_delivery(2, 1)).fails(check, "despite a pause");
    }

    #[test]
    fn in_flight_attempt_does_not_change() {
        let edited_during_delivery = || {
            one_shot_task()
                .edit(990, 1_010, 1, 2_000, 2, edited(2_000))
                .delivered(1_005, attempt_delivery(1, 1))
        };
        let second = |attempt| Delivery { version: 2, attempt, ..delivery(1, 2_000) };
        edited_during_delivery()
            .delivered(2_000, second(1))
            .fails(check, "changed while in flight");
        // Valid: the first attempt failed, and the second was not yet in flight.
        edited_during_delivery().delivered(2_000, second(2)).passes(check);
    }

    #[test]
    fn versions_do_not_regress() {
        let edited = || {
            one_shot_task().edit(10, 20, 1, 2_000, 2, edited(2_000)).edit(
                30,
                40,
                1,
                1_000,
                3,
                unknown(),
            )
        };
        let second = Delivery { version: 2, ..delivery(1, 2_000) };
        edited()
            .delivered(2_000, second.clone())
            .delivered(2_300, attempt_delivery(2, 1))
            .fails(check, "version 1 reappeared");
        // The indeterminate edit to version 3 may have been applied at any time.
        let third = Delivery { version: 3, attempt: 2, ..delivery(1, 1_000) };
        edited().delivered(2_000, second).delivered(2_300, third).passes(check);
    }

    #[test]
    fn failed_edit_changes_nothing() {
        let late = Completion::Ok(CallResult::EditTooLate { occurrence: 0, attempt: 1 });
        one_shot_task()
            .edit(990, 1_010, 1, 2_000, 2, late.clone())
            .delivered(1_000, attempt_delivery(1, 1))
            .passes(check);
        for end in [late, failed(), not_found()] {
            let history =
                one_shot_task().cancel(5, 6, 1, unknown()).edit(990, 1_010, 1, 1_000, 2, end);
            history.delivered(1_300, attempt_delivery(1, 2)).fails(check, "which no edit created");
        }
        one_shot_task()
            .edit(990, 1_010, 1, 1_000, 2, unknown())
            .delivered(1_300, attempt_delivery(1, 2))
            .passes(check);
    }

    #[test]
    fn not_found_requires_ended_task() {
        one_shot_task().cancel(10, 20, 1, not_found()).fails(check, "not found, although");
        one_shot_task().edit(10, 20, 1, 2_000, 2, not_found()).fails(check, "not found, although");
        every_second()
            .occurrence(1_000, 1, 0, 1_000)
            .cancel(1_500, 1_510, 1, not_found())
            .fails(check, "not found, although");
        one_shot_task()
            .delivered(1_000, attempt_delivery(1, 1))
            .cancel(1_001, 1_010, 1, not_found())
            .passes(check);
        one_shot_task()
            .delivered(1_050, attempt_delivery(1, 1))
            .cancel(1_001, 1_010, 1, not_found())
            .fails(check, "not found, although");
        let rejected = Delivery { accepted: false, ..attempt_delivery(1, 1) };
        one_shot_task()
            .delivered(1_000, rejected.clone())
            .cancel(1_001, 1_010, 1, not_found())
            .fails(check, "not found, although");
        let dead = FinalState::DeadLetter { occurrence: 0, attempts: 3 };
        one_shot_task()
            .delivered(1_000, rejected)
            .cancel(1_001, 1_010, 1, not_found())
            .final_task(9_000, 1, dead)
            .passes(check);
    }

    #[test]
    fn recurring_task_may_end_after_its_count() {
        let two_occurrences = |missed| {
            let registration =
                Registration { count: Some(2), ..recurring(1, 1_000, 1_000, missed) };
            HistoryBuilder::new().acknowledged(0, registration).occurrence(1_000, 1, 0, 1_000)
        };
        two_occurrences(Missed::Once)
            .cancel(2_500, 2_510, 1, not_found())
            .fails(check, "not found, although");
        two_occurrences(Missed::Once)
            .occurrence(2_000, 1, 1, 2_000)
            .cancel(2_500, 2_510, 1, not_found())
            .passes(check);
        // The last occurrence may have been skipped.
        two_occurrences(Missed::Skip).cancel(2_500, 2_510, 1, not_found()).passes(check);
        two_occurrences(Missed::Skip)
            .cancel(1_500, 1_510, 1, not_found())
            .fails(check, "not found, although");
    }

    #[test]
    fn not_found_is_valid_during_registration() {
        let registering = |end| {
            HistoryBuilder::new().register(0, 100, one_shot(1, 1_000), end).cancel(
                50,
                60,
                1,
                not_found(),
            )
        };
        registering(registered(1, 1_000)).passes(check);
        registering(unknown()).passes(check);
    }

    #[test]
    fn not_found_is_valid_after_another_cancel() {
        one_shot_task().cancel(10, 50, 1, unknown()).cancel(20, 30, 1, not_found()).passes(check);
        one_shot_task().cancel(10, 15, 1, cancelled()).cancel(20, 30, 1, not_found()).passes(check);
        one_shot_task()
            .cancel(10, 30, 1, cancelled())
            .cancel(20, 25, 1, cancelled())
            .fails(check, "two cancels");
    }
}

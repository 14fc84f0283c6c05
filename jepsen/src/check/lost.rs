//! Checks that no acknowledged one-shot task is lost, and that no task whose registration was
//! rejected is delivered.
//!
//! An acknowledged task that is due well before the end of the test run must be delivered, and its
//! receiver must accept it. A task is exempt in three cases:
//!
//! - It may have been cancelled.
//! - It became a dead letter.
//! - The cluster reports that its next attempt is due after the end of the test run.
//!
//! An edited task must be accepted in a version that could be its final one. Otherwise an
//! acknowledged edit was lost.
//!
//! If the outcome of a registration is unknown, its task may or may not be delivered. A task must
//! not be delivered if its registration failed or was never sent. The `occurrences` checker covers
//! the loss of recurring tasks.

use super::tasks::{Acknowledged, Edit, TaskHistory, TaskIndex};
use super::{Findings, Limits, Verdict};
use crate::history::{FinalState, History};

/// Cap on the lateness limit that excuses a task as not yet due. A real test run waits for its tasks
/// before it ends, so a limit that was raised for a busy machine must not excuse them.
const LATE_US_MAX: u64 = 500_000;

#[derive(Default)]
struct Counts {
    acknowledged: u64,
    accepted: u64,
    cancelled: u64,
    dead_letters: u64,
    waiting: u64,
    not_due: u64,
    unknown: u64,
    unknown_delivered: u64,
    rejected: u64,
}

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let mut findings = Findings::new(
        "lost",
        "Every acknowledged one-shot task is delivered and accepted, and no rejected task is \
         delivered",
    );
    let mut counts = Counts::default();
    for task in &tasks.all {
        check_unexpected_deliveries(task, &mut findings);
        if task.registrations.is_empty() || task.every_ms().is_some() {
            continue;
        }
        if let Some(acknowledged) = task.acknowledged() {
            counts.acknowledged += 1;
            check_outcome(&tasks, limits, task, &acknowledged, &mut counts, &mut findings);
        } else if task.registrations.iter().all(|(_, operation)| operation.failed()) {
            counts.rejected += 1;
        } else {
            counts.unknown += 1;
            counts.unknown_delivered += u64::from(!task.deliveries.is_empty());
        }
    }
    findings.verdict(vec![
        ("operations", tasks.operations),
        ("deliveries", tasks.deliveries()),
        ("acknowledged", counts.acknowledged),
        ("accepted", counts.accepted),
        ("cancelled", counts.cancelled),
        ("dead_letters", counts.dead_letters),
        ("waiting", counts.waiting),
        ("not_due", counts.not_due),
        ("unknown", counts.unknown),
        ("unknown_delivered", counts.unknown_delivered),
        ("refused", counts.rejected),
    ])
}

/// Checks for deliveries of tasks that were never registered, or whose registration failed.
fn check_unexpected_deliveries(task: &TaskHistory<'_>, findings: &mut Findings) {
    let mut seen = Vec::new();
    for arrival in task.deliveries.iter().chain(&task.dead_letter_copies) {
        let token = arrival.delivery.token;
        if seen.contains(&token) {
            continue;
        }
        seen.push(token);
        let requests: Vec<_> =
            task.registrations.iter().filter(|(request, _)| request.token == token).collect();
        let Some((_, first)) = requests.first() else {
            findings
                .add([arrival.index], format!("token {token} was delivered but never registered"));
            continue;
        };
        if requests.iter().all(|(_, operation)| operation.failed()) {
            let events = requests
                .iter()
                .flat_map(|(_, operation)| operation.events())
                .chain([arrival.index]);
            let message = format!("{}: delivered although its registration failed", task.name());
            findings.add(events, message);
        } else if first.call_index > arrival.index {
            let message = format!("{}: delivered before it was registered", task.name());
            findings.add([arrival.index, first.call_index], message);
        }
    }
}

/// Counts the outcome of an acknowledged task, and reports a violation if it was lost.
fn check_outcome(
    tasks: &TaskIndex<'_>,
    limits: &Limits,
    task: &TaskHistory<'_>,
    acknowledged: &Acknowledged<'_>,
    counts: &mut Counts,
    findings: &mut Findings,
) {
    let due_ms = task.latest_due_ms().unwrap_or(acknowledged.due_ms);
    let due_us = tasks.history.since_start_us(due_ms).max(last_acknowledged_us(task, acknowledged));
    let late_us = limits.late_us.min(LATE_US_MAX);
    let final_versions = FinalVersions::for_task(task);
    let is_accepted = task.deliveries.iter().any(|arrival| {
        arrival.delivery.accepted && final_versions.contains(arrival.delivery.version)
    });
    let history_ends_too_soon = || {
        tasks
            .recovered_us(limits.recovery_us)
            .is_none_or(|recovered_us| due_us.max(recovered_us) + late_us > tasks.end_us)
    };
    if is_accepted {
        counts.accepted += 1;
    } else if task.may_be_cancelled() {
        counts.cancelled += 1;
    } else if task.is_dead_letter(0) {
        counts.dead_letters += 1;
    } else if history_ends_too_soon() {
        counts.not_due += 1;
    } else if awaits_retry(tasks, task, &final_versions) {
        counts.waiting += 1;
    } else {
        let message = format!(
            "{}: acknowledged and due at {due_ms}, but {}",
            task.name(),
            describe_loss(task)
        );
        let edits = task.edits.iter().filter(|edit| final_versions.contains(edit.version)).take(5);
        let events = acknowledged
            .operation
            .events()
            .into_iter()
            .chain(edits.flat_map(|edit| edit.operation.events()));
        let delivery_events = task.deliveries.iter().take(5).map(|arrival| arrival.index);
        findings.add(
            events.chain(delivery_events).chain(task.final_states.iter().map(|(index, ..)| *index)),
            message,
        );
    }
}

/// When the task's registration or one of its edits was last acknowledged.
fn last_acknowledged_us(task: &TaskHistory<'_>, acknowledged: &Acknowledged<'_>) -> u64 {
    let edits = task.edits.iter().filter(|edit| edit.acknowledged_due_ms().is_some());
    edits.filter_map(|edit| edit.operation.ended_us()).fold(acknowledged.at_us, u64::max)
}

/// The versions that could be a task's final version.
enum FinalVersions {
    /// No edit was acknowledged, so any version is acceptable. The `answers` checker reports
    /// versions that no edit created.
    Any,
    /// The versions of all acknowledged and indeterminate edits, except superseded ones. An edit is
    /// superseded if it was acknowledged before another acknowledged edit was sent. An
    /// indeterminate edit is never superseded, because it may take effect at any later time.
    OneOf(Vec<u32>),
}

impl FinalVersions {
    fn for_task(task: &TaskHistory<'_>) -> Self {
        let Some(last_edit_call) = task
            .edits
            .iter()
            .filter(|edit| edit.acknowledged_due_ms().is_some())
            .map(call_index)
            .max()
        else {
            return Self::Any;
        };
        let is_superseded = |edit: &Edit<'_>| match edit.operation.end {
            Some((.., ended)) => edit.acknowledged_due_ms().is_some() && ended < last_edit_call,
            None => false,
        };
        let candidates =
            task.edits.iter().filter(|edit| edit.maybe_applied() && !is_superseded(edit));
        Self::OneOf(candidates.map(|edit| edit.version).collect())
    }

    fn contains(&self, version: u32) -> bool {
        match self {
            Self::Any => true,
            Self::OneOf(versions) => versions.contains(&version),
        }
    }
}

fn call_index(edit: &Edit<'_>) -> u64 {
    edit.operation.call_index
}

/// Whether the task was rejected by its receiver and is waiting for a retry.
fn awaits_retry(
    tasks: &TaskIndex<'_>,
    task: &TaskHistory<'_>,
    final_versions: &FinalVersions,
) -> bool {
    if task.deliveries.is_empty() {
        return false;
    }
    // If the history lacks the final task states read from the cluster, assume that the retry is
    // pending.
    let was_rejected =
        || task.deliveries.iter().any(|arrival| final_versions.contains(arrival.delivery.version));
    (!tasks.has_final_states && was_rejected()) || tasks.is_pending_in_future(task)
}

fn describe_loss(task: &TaskHistory<'_>) -> String {
    let is_pending = task
        .final_states
        .iter()
        .any(|(.., final_task)| matches!(final_task.state, FinalState::Pending { .. }));
    let final_state = if is_pending { "it is still pending" } else { "it no longer exists" };
    if let Some(accepted) = task.first_accepted() {
        return format!(
            "accepted only in version {}, which an edit replaced; {final_state}",
            accepted.delivery.version
        );
    }
    match task.deliveries.len() {
        0 => format!("never delivered; {final_state}"),
        count => format!("delivered {count} times and never accepted; {final_state}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{CallResult, Completion, Delivery};

    fn acknowledged() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 100)).healed(1_000).until(60_000)
    }

    fn rejected_delivery(attempt: u32) -> Delivery {
        Delivery { attempt, accepted: false, ..delivery(1, 100) }
    }

    #[test]
    fn delivered_task_is_not_lost() {
        let verdict = acknowledged().delivered(100, delivery(1, 100)).passes(check);
        assert!(verdict.counts.contains(&("accepted", 1)), "{:?}", verdict.counts);
    }

    #[test]
    fn delivery_may_precede_acknowledgement() {
        HistoryBuilder::new()
            .register(0, 500, one_shot(1, 100), registered(1, 100))
            .delivered(100, delivery(1, 100))
            .until(60_000)
            .passes(check);
    }

    #[test]
    fn undelivered_task_is_lost() {
        acknowledged().fails(check, "never delivered");
    }

    #[test]
    fn overdue_pending_task_is_lost() {
        let pending = FinalState::Pending { due_ms: due(100), occurrence: 0 };
        acknowledged().final_task(60_000, 1, pending).fails(check, "it is still pending");
    }

    #[test]
    fn task_is_not_lost_if_history_ends_too_soon() {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 59_900)).until(60_000).passes(check);
        HistoryBuilder::new()
            .acknowledged(0, one_shot(1, 100))
            .healed(55_000)
            .until(60_000)
            .passes(check);
        HistoryBuilder::new()
            .acknowledged(0, one_shot(1, 100))
            .fault(50, crate::history::FaultStage::Begin)
            .until(60_000)
            .passes(check);
    }

    #[test]
    fn indeterminate_edit_may_postpone_task() {
        acknowledged().edit(10, 20, 1, 90_000, 2, unknown()).passes(check);
        acknowledged().edit(10, 20, 1, 90_000, 2, failed()).fails(check, "never delivered");
    }

    fn edited(due_at: u64) -> Completion {
        Completion::Ok(CallResult::Edited { due_ms: due(due_at) })
    }

    fn attempt_delivery(attempt: u32, version: u32, due_at: u64) -> Delivery {
        Delivery { attempt, version, ..delivery(1, due_at) }
    }

    #[test]
    fn acknowledged_edit_must_be_delivered() {
        // Version 1 was in flight when the edit was acknowledged. The receiver accepted version 1,
        // which ended the task, so version 2 was never delivered.
        let lost = || {
            acknowledged()
                .edit(90, 110, 1, 5_000, 2, edited(5_000))
                .delivered(105, attempt_delivery(1, 1, 100))
        };
        lost().fails(check, "accepted only in version 1");
        lost().delivered(5_000, attempt_delivery(2, 2, 5_000)).passes(check);
        // Valid if the task may have ended another way, or is not due yet.
        lost().cancel(2_000, 2_010, 1, unknown()).passes(check);
        lost()
            .final_task(60_000, 1, FinalState::DeadLetter { occurrence: 0, attempts: 3 })
            .passes(check);
        lost()
            .final_task(60_000, 1, FinalState::Pending { due_ms: due(70_000), occurrence: 0 })
            .passes(check);
        acknowledged()
            .edit(90, 110, 1, 59_900, 2, edited(59_900))
            .delivered(105, attempt_delivery(1, 1, 100))
            .passes(check);
        // The version from an unacknowledged edit need not be delivered.
        acknowledged()
            .edit(90, 110, 1, 5_000, 2, unknown())
            .delivered(105, attempt_delivery(1, 1, 100))
            .passes(check);
        acknowledged()
            .edit(90, 110, 1, 5_000, 2, failed())
            .delivered(105, attempt_delivery(1, 1, 100))
            .passes(check);
    }

    #[test]
    fn last_of_several_edits_must_be_delivered() {
        let two_edits = |from, end| {
            let first = acknowledged().edit(10, 20, 1, 4_000, 2, edited(4_000));
            first.edit(from, from + 20, 1, 5_000, 3, end)
        };
        let second = || attempt_delivery(1, 2, 4_000);
        two_edits(30, edited(5_000))
            .delivered(4_000, second())
            .fails(check, "accepted only in version 2");
        two_edits(30, edited(5_000)).delivered(5_000, attempt_delivery(1, 3, 5_000)).passes(check);
        // If the two edits are concurrent or one is indeterminate, either version may be final.
        // Version 1 is superseded in every case.
        for (from, end) in [(15, edited(5_000)), (30, unknown()), (5, unknown())] {
            two_edits(from, end.clone()).delivered(4_000, second()).passes(check);
            two_edits(from, end.clone())
                .delivered(5_000, attempt_delivery(1, 3, 5_000))
                .passes(check);
            two_edits(from, end)
                .delivered(100, attempt_delivery(1, 1, 100))
                .fails(check, "accepted only in version 1");
        }
    }

    #[test]
    fn indeterminate_cancel_may_end_task() {
        acknowledged().cancel(10, 20, 1, unknown()).passes(check);
        acknowledged()
            .cancel(10, 20, 1, Completion::Ok(CallResult::NotFound))
            .fails(check, "never delivered");
    }

    #[test]
    fn dead_letter_is_not_lost() {
        let dead_letter = FinalState::DeadLetter { occurrence: 0, attempts: 3 };
        acknowledged()
            .delivered(100, rejected_delivery(1))
            .final_task(60_000, 1, dead_letter)
            .passes(check);
        let copy = Delivery { dead_letter: true, ..delivery(1, 100) };
        acknowledged().delivered(100, rejected_delivery(1)).delivered(900, copy).passes(check);
    }

    #[test]
    fn task_dropped_after_rejection_is_lost() {
        let pending_later = FinalState::Pending { due_ms: due(90_000), occurrence: 0 };
        acknowledged()
            .acknowledged(0, one_shot(2, 90_000))
            .delivered(100, rejected_delivery(1))
            .delivered(400, rejected_delivery(2))
            .final_task(60_000, 2, pending_later)
            .fails(check, "delivered 2 times and never accepted");
        acknowledged()
            .delivered(100, rejected_delivery(1))
            .final_task(60_000, 1, pending_later)
            .passes(check);
    }

    #[test]
    fn failed_registration_must_not_be_delivered() {
        HistoryBuilder::new()
            .register(0, 1, one_shot(1, 100), failed())
            .delivered(100, delivery(1, 100))
            .fails(check, "although its registration failed");
    }

    #[test]
    fn indeterminate_registration_allows_either_outcome() {
        let unknown = HistoryBuilder::new()
            .register(0, 1, one_shot(1, 100), unknown())
            .healed(1_000)
            .until(60_000);
        unknown.passes(check);
        HistoryBuilder::new()
            .register(0, 1, one_shot(1, 100), super::tests::unknown())
            .delivered(100, delivery(1, 100))
            .until(60_000)
            .passes(check);
    }

    #[test]
    fn unregistered_task_must_not_be_delivered() {
        HistoryBuilder::new().delivered(100, delivery(7, 100)).fails(check, "never registered");
        HistoryBuilder::new()
            .acknowledged(200, one_shot(1, 100))
            .delivered(100, delivery(1, 100))
            .fails(check, "before it was registered");
    }

    #[test]
    fn raised_lateness_limit_hides_no_loss() {
        let history = HistoryBuilder::new().acknowledged(0, one_shot(1, 1_000)).until(20_000);
        let limits = Limits { late_us: 3_600_000_000, ..LIMITS };
        assert!(!check(&history.history(), &limits).holds());
    }
}

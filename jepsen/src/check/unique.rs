//! Checks that registrations with the same idempotency key create one task, with one ID and one
//! due time.
//!
//! At most one response may report `duplicate: false`. It is valid for all responses to report
//! `duplicate: true`: if the first response is lost, the client retries automatically and the retry
//! is a duplicate. Keys are scoped to a client, so another client that uses the same key creates a
//! different task.

use super::tasks::{TaskHistory, TaskIndex};
use super::{Findings, Limits, Verdict};
use crate::history::{CallResult, History};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let mut findings = Findings::new(
        "unique",
        "Registrations with the same key create one task and get consistent responses",
    );
    let mut keys = 0;
    let mut registrations = 0;
    let mut acknowledged = 0;
    let mut duplicates = 0;
    let mut deliveries = 0;
    for task in tasks
        .all
        .iter()
        .filter(|task| task.first_registration().is_some_and(|request| request.key.is_some()))
    {
        keys += 1;
        registrations += task.registrations.len() as u64;
        deliveries += task.deliveries.len() as u64;
        for (_, operation) in &task.registrations {
            if let Some(CallResult::Created { duplicate, .. }) = operation.result() {
                acknowledged += 1;
                duplicates += u64::from(*duplicate);
            }
        }
        check_consistent_responses(task, &mut findings);
        check_single_task(task, &mut findings);
    }
    // A registration without a key must also create only one task.
    for task in tasks
        .all
        .iter()
        .filter(|task| task.first_registration().is_some_and(|request| request.key.is_none()))
    {
        check_single_task(task, &mut findings);
    }
    findings.verdict(vec![
        ("operations", tasks.operations),
        ("keys", keys),
        ("registrations", registrations),
        ("answered", acknowledged),
        ("duplicates", duplicates),
        ("deliveries", deliveries),
    ])
}

fn check_consistent_responses(task: &TaskHistory<'_>, findings: &mut Findings) {
    let Some(first_ack) = task.acknowledged() else { return };
    let mut creating_operation = None;
    for (_, operation) in &task.registrations {
        let Some(CallResult::Created { task: id, due_ms, duplicate }) = operation.result() else {
            continue;
        };
        let events = || first_ack.operation.events().into_iter().chain(operation.events());
        if id != first_ack.task {
            findings.add(events(), format!("{}: the same key also returned {id}", task.name()));
        } else if *due_ms != first_ack.due_ms {
            findings.add(
                events(),
                format!("{}: conflicting due times {} and {due_ms}", task.name(), first_ack.due_ms),
            );
        }
        if !duplicate && let Some(previous) = creating_operation.replace(operation) {
            let events = previous.events().into_iter().chain(operation.events());
            findings.add(
                events,
                format!("{}: two registrations both report creating the task", task.name()),
            );
        }
    }
}

/// Checks that all deliveries carry the acknowledged task ID and the same payload token.
fn check_single_task(task: &TaskHistory<'_>, findings: &mut Findings) {
    let acknowledged_id =
        task.acknowledged().map(|acknowledged| (acknowledged.task, acknowledged.index));
    let Some((expected_id, expected_index)) = acknowledged_id
        .or_else(|| task.deliveries.first().map(|first| (&first.delivery.task, first.index)))
    else {
        return;
    };
    if let Some(mismatch) =
        task.deliveries.iter().find(|arrival| arrival.delivery.task != *expected_id)
    {
        let message = format!("{}: also delivered as {}", task.name(), mismatch.delivery.task);
        return findings.add([expected_index, mismatch.index], message);
    }
    let Some(first_arrival) = task.deliveries.first() else { return };
    if let Some(mismatch) = task
        .deliveries
        .iter()
        .find(|arrival| arrival.delivery.token != first_arrival.delivery.token)
    {
        let message = format!(
            "{}: one ID was delivered with tokens {} and {}",
            task.name(),
            first_arrival.delivery.token,
            mismatch.delivery.token
        );
        findings.add([first_arrival.index, mismatch.index], message);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{Completion, Delivery, Registration, Token};

    fn keyed(token: Token) -> Registration {
        Registration { key: Some("k".to_owned()), ..one_shot(token, 100) }
    }

    fn response(id: &str, due_at: u64, duplicate: bool) -> Completion {
        Completion::Ok(CallResult::Created { task: id.to_owned(), due_ms: due(due_at), duplicate })
    }

    fn first() -> HistoryBuilder {
        HistoryBuilder::new().register(0, 10, keyed(1), response("t1", 100, false))
    }

    #[test]
    fn repeated_registrations_create_one_task() {
        let verdict = first()
            .register(5, 20, keyed(1), response("t1", 100, true))
            .register(30, 40, keyed(2), response("t1", 100, true))
            .register(50, 60, keyed(3), unknown())
            .delivered(100, delivery(1, 100))
            .delivered(110, delivery(1, 100))
            .passes(check);
        for count in [("keys", 1), ("registrations", 4), ("duplicates", 2), ("deliveries", 2)] {
            assert!(verdict.counts.contains(&count), "{:?}", verdict.counts);
        }
    }

    #[test]
    fn first_response_may_be_lost() {
        HistoryBuilder::new()
            .register(0, 10, keyed(1), unknown())
            .register(20, 30, keyed(2), response("t1", 100, true))
            .delivered(100, delivery(1, 100))
            .passes(check);
    }

    #[test]
    fn detects_two_ids_for_one_key() {
        first()
            .register(30, 40, keyed(2), response("t9", 100, true))
            .fails(check, "also returned t9");
        let wrong_id = Delivery { task: "t9".to_owned(), ..delivery(1, 100) };
        first()
            .delivered(100, delivery(1, 100))
            .delivered(100, wrong_id.clone())
            .fails(check, "also delivered as t9");
        first().delivered(100, wrong_id).fails(check, "also delivered as t9");
    }

    #[test]
    fn detects_two_creating_registrations() {
        first()
            .register(30, 40, keyed(2), response("t1", 100, false))
            .fails(check, "both report creating the task");
    }

    #[test]
    fn detects_conflicting_due_times() {
        first()
            .register(30, 40, keyed(2), response("t1", 120, true))
            .fails(check, "conflicting due times");
    }

    #[test]
    fn detects_two_tokens_for_one_id() {
        first()
            .register(30, 40, keyed(2), unknown())
            .delivered(100, delivery(1, 100))
            .delivered(110, Delivery { token: 2, ..delivery(1, 100) })
            .fails(check, "with tokens 1 and 2");
    }

    #[test]
    fn keys_are_scoped_to_client() {
        let other_client = Registration { client: "d".to_owned(), ..keyed(2) };
        first().register(30, 40, other_client, response("t2", 100, false)).passes(check);
    }

    #[test]
    fn detects_two_ids_for_task_without_key() {
        let wrong_id = Delivery { task: "t9".to_owned(), ..delivery(1, 100) };
        HistoryBuilder::new()
            .acknowledged(0, one_shot(1, 100))
            .delivered(100, wrong_id)
            .fails(check, "also delivered as t9");
    }
}

//! Tests of compensation.

use super::*;

fn compensated(id: &str, after: &[&str]) -> Value {
    let payload = format!("{{{{steps.{id}.output?}}}}");
    json!({"id": id, "after": after, "callback": URL, "compensate": {"callback": URL, "payload": payload}})
}

/// Steps 0 to 3, then `ship.compensate` (4), `charge.compensate` (5) and `reserve.compensate` (6).
fn order() -> Value {
    json!({
        "steps": [
            call("check", &[]),
            compensated("reserve", &["check"]),
            compensated("charge", &["reserve"]),
            compensated("ship", &["charge"]),
        ],
        "finally": {"callback": URL},
    })
}

#[test]
fn failed_run_is_undone_in_reverse_and_retry_repeats_compensated_steps() {
    let mut shard = TestShard::default();
    let id = shard.start(&order());
    assert_eq!(
        shard.run_until_idle(&["ship"]).join(" "),
        "check reserve charge ship charge.compensate reserve.compensate finally"
    );
    assert_eq!(shard.outcome(id), Some(Failed));
    assert_eq!(shard.states(id)[4..], [Omitted, Succeeded, Succeeded, Succeeded]);
    shard.control(id, retry_from(None));
    assert_eq!(shard.run_until_idle(&[]).join(" "), "reserve charge ship finally");
    assert_eq!(shard.outcome(id), Some(Succeeded));
    assert_eq!(shard.states(id)[4..], [Omitted, Omitted, Omitted, Succeeded]);
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn failed_compensation_stops_the_others_until_it_is_retried() {
    let mut shard = TestShard::default();
    let id = shard.start(&order());
    let called = shard.run_until_idle(&["ship", "charge.compensate"]);
    assert_eq!(called[4..], ["charge.compensate", "finally"]);
    assert!(shard.run(id).full_reason().contains("incomplete: step 'charge.compensate' failed"));
    for step in [None, Some(6)] {
        let reply = shard.control(id, retry_from(step));
        assert!(matches!(reply, RunReply::Rejected(RunRejection::Conflict(_))), "{reply:?}");
    }
    shard.control(id, retry_from(Some(5)));
    let called = shard.run_until_idle(&["reserve.compensate"]);
    assert_eq!(called, ["charge.compensate", "reserve.compensate", "finally"]);
    shard.control(id, retry_from(Some(6)));
    assert_eq!(shard.run_until_idle(&[]), ["reserve.compensate", "finally"]);
    assert_eq!(shard.outcome(id), Some(Failed));
    assert_eq!(shard.run(id).full_reason(), shard.run(id).reason);
    shard.control(id, retry_from(None));
    assert_eq!(shard.run_until_idle(&[]).join(" "), "reserve charge ship finally");
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn cancellation_compensates_a_step_that_was_in_flight() {
    let mut shard = TestShard::default();
    let id = shard.start(&order());
    for _ in ["check", "reserve"] {
        shard.apply(vec![shard.due().1[0].settle(true)]);
    }
    shard.control(id, cancel());
    shard.apply(vec![shard.due().1[0].settle(true)]);
    let calls = shard.due().1;
    assert_eq!(calls.len(), 1, "compensations run one at a time");
    assert_eq!((&*calls[0].name, &*calls[0].payload), ("reserve.compensate", &b"\"reserve\""[..]));
    shard.run_until_idle(&[]);
    assert_eq!(shard.outcome(id), Some(Cancelled));
    assert_eq!(shard.states(id)[4..7], [Omitted, Succeeded, Succeeded]);
}

#[test]
fn compensation_options_and_fan_out() {
    let undo = json!({"callback": URL, "for_each": 2, "on_failure": "continue"});
    let definition = json!({"steps": [
        compensated("first", &[]),
        {"id": "each", "after": ["first"], "for_each": 2, "limit": 1, "callback": URL, "compensate": undo},
        {"id": "last", "after": ["each"], "callback": URL, "compensate": {"callback": URL, "include_failed": true}},
    ]});
    let rest = "each.compensate[0] each.compensate[1] first.compensate";
    for (failing, expected) in [
        (&["each[1]"][..], format!("first each[0] each[1] {rest}")),
        (
            &["last", "each.compensate[0]"],
            format!("first each[0] each[1] last last.compensate {rest}"),
        ),
    ] {
        let mut shard = TestShard::default();
        let id = shard.start(&definition);
        let mut called = shard.run_until_idle(failing);
        // The children of one step are called in no particular order.
        let count = called.len();
        called[count - 3..count - 1].sort();
        assert_eq!(called.join(" "), expected);
        shard.control(id, retry_from(None));
        assert_eq!(shard.run_until_idle(&[]).join(" "), "first each[0] each[1] last");
        shard.assert_pruned_after_retention(&[id]);
    }
}

#[test]
fn unfinished_fan_out_is_undone_from_the_outputs_of_its_children() {
    let undo = json!({"callback": URL, "for_each": "{{steps.each.output}}", "payload": "{{item}}"});
    let definition = json!({"steps": [
        compensated("first", &[]),
        {"id": "each", "after": ["first"], "for_each": 40, "limit": 1, "callback": URL, "compensate": undo},
    ]});
    for is_cancelled in [false, true] {
        let mut shard = TestShard::default();
        let id = shard.start(&definition);
        for _ in ["first", "each[0]"] {
            shard.apply(vec![shard.due().1[0].settle(true)]);
        }
        let mut expected = vec![("each.compensate[0]".to_owned(), Bytes::from("\"each[0]\""))];
        if is_cancelled {
            shard.control(id, cancel());
            expected.push(("each.compensate[1]".into(), "null".into()));
        } else {
            shard.apply(vec![shard.due().1[0].settle(false)]);
        }
        expected.push(("first.compensate".into(), "\"first\"".into()));
        let mut called = Vec::new();
        for _ in 0..100 {
            let (mut requests, calls) = shard.due();
            requests.extend(calls.iter().map(|call| call.settle(true)));
            called.extend(calls.into_iter().map(|call| (call.name, call.payload)));
            shard.apply(requests);
        }
        called.sort();
        assert_eq!(called, expected);
        assert_eq!(shard.run(id).compensation_failure, None);
        shard.control(id, retry_from(None));
        assert_eq!(shard.run_until_idle(&[]).len(), 41);
        shard.assert_pruned_after_retention(&[id]);
    }
}

#[test]
fn retry_drops_the_early_answer_to_a_request_that_was_undone() {
    for is_undone in [false, true] {
        let mut charge =
            json!({"id": "charge", "callback": URL, "payload": "{{steps.paid.token}}"});
        if is_undone {
            charge["compensate"] = json!({"callback": URL});
        }
        let paid = json!({"id": "paid", "after": ["pack"], "token": {}});
        let mut shard = TestShard::default();
        let id = shard.start(&json!({"steps": [charge, call("pack", &["charge"]), paid]}));
        shard.control(id, RunAction::Resolve(StepRef::from(2), Wait::Token, Ok("1".into())));
        shard.run_until_idle(&["pack"]);
        shard.control(id, retry_from(None));
        shard.run_until_idle(&[]);
        assert_eq!(shard.states(id)[2], if is_undone { StepState::Running } else { Succeeded });
    }
}

#[test]
fn retry_repeats_step_whose_compensation_was_reset_and_then_skipped() {
    let mut shard = TestShard::default();
    let definition = json!({"concurrency": {"key": "k", "limit": 1}, "steps": [
        compensated("reserve", &[]),
        call("ship", &["reserve"]),
    ]});
    let id = shard.start(&definition);
    shard.run_until_idle(&["ship", "reserve.compensate"]);
    // The second run keeps the retry queued, so the compensation does not start again.
    shard.start(&definition);
    shard.control(id, retry_from(Some(2)));
    shard.control(id, RunAction::Cancel(Some(StepRef::from(2)), "skip".into()));
    shard.run_until_idle(&[]);
    shard.control(id, retry_from(None));
    assert_eq!(shard.run_until_idle(&[]), ["reserve", "ship"]);
}

/// Starts a run, and cancels it while its second step executes `work`. Returns that step's call.
fn cancel_during(shard: &mut TestShard, mut work: Value) -> (ItemId, Call) {
    work["id"] = json!("ship");
    work["after"] = json!(["reserve"]);
    let id = shard.start(&json!({"steps": [compensated("reserve", &[]), work]}));
    shard.apply(vec![shard.due().1[0].settle(true)]);
    let ship = shard.due().1.remove(0);
    shard.control(id, cancel());
    let cancellation = shard.due().1.into_iter().find(|call| call.name == "cancel ship").unwrap();
    shard.apply(vec![cancellation.settle(true)]);
    assert_eq!(shard.states(id), [Succeeded, Cancelled, StepState::Waiting]);
    (id, ship)
}

#[test]
fn compensation_waits_for_cancelled_job_or_child_run() {
    for work in [json!({"queue": "q"}), json!({"workflow": "child", "retry": {"attempts": 2}})] {
        let mut shard = TestShard::default();
        let (id, ship) = cancel_during(&mut shard, work);
        shard.apply(vec![ship.settle_with(Outcome::Started(id))]);
        assert_eq!(shard.steps(id)[1].reason, "the run was cancelled");
        shard.apply(vec![ship.settle(false)]);
        assert_eq!(shard.run_until_idle(&[]), ["reserve.compensate"]);
        assert_eq!(shard.outcome(id), Some(Cancelled));
        shard.assert_pruned_after_retention(&[id]);
    }
}

#[test]
fn nothing_that_follows_a_run_overlaps_its_cancelled_job() {
    let steps = json!([{"id": "ship", "queue": "q"}]);
    for definition in [
        json!({"steps": steps, "finally": {"callback": URL}}),
        json!({"steps": steps, "concurrency": {"key": "k", "limit": 1}}),
    ] {
        let mut shard = TestShard::default();
        let id = shard.start(&definition);
        let ship = shard.due().1.remove(0);
        shard.apply(vec![ship.settle_with(Outcome::Started(id))]);
        shard.control(id, cancel());
        let cancellation = shard.due().1.into_iter().find(|call| call.name == "cancel ship");
        shard.apply(vec![cancellation.unwrap().settle(true)]);
        assert!(shard.due().1.iter().all(|call| call.name != "finally"), "{definition}");
        assert_eq!(shard.outcome(id), None, "{definition}");
        shard.apply(vec![ship.settle(false)]);
        shard.run_until_idle(&[]);
        assert_eq!(shard.outcome(id), Some(Cancelled), "{definition}");
    }
}

#[test]
fn compensation_does_not_wait_for_job_that_was_not_accepted() {
    let mut shard = TestShard::default();
    let (id, ship) = cancel_during(&mut shard, json!({"queue": "q"}));
    let deferred = |is_at_limit| Outcome::Deferred { reason: "no queue".into(), is_at_limit };
    shard.apply(vec![ship.settle_with(deferred(false))]);
    assert_eq!(shard.states(id)[2], StepState::Waiting, "the job may exist");
    shard.apply(vec![ship.settle_with(deferred(true))]);
    assert_eq!(shard.run_until_idle(&[]), ["reserve.compensate"]);
    shard.assert_pruned_after_retention(&[id]);
}

/// Applies the due wakes and cancellations. No worker claims a job, so only a cancellation ends it.
fn run_without_workers(shard: &mut TestShard) {
    for _ in 0..20 {
        let (mut requests, calls) = shard.due();
        for call in &calls {
            let Some(name) = call.name.strip_prefix("cancel ") else { continue };
            requests.push(call.settle(true));
            requests
                .extend(calls.iter().filter(|job| job.name == name).map(|job| job.settle(false)));
        }
        if requests.is_empty() {
            return;
        }
        shard.apply(requests);
    }
    panic!("the run should become idle");
}

#[test]
fn compensation_without_worker_times_out_and_releases_the_concurrency_key() {
    for undo in [json!({"queue": "q"}), json!({"queue": "q", "for_each": 3, "limit": 2})] {
        let definition = json!({"timeout": "1s", "concurrency": {"limit": 1}, "steps": [
            compensated("reserve", &[]),
            {"id": "charge", "after": ["reserve"], "callback": URL, "compensate": undo},
            {"id": "ship", "after": ["charge"], "sleep": "1h"},
        ]});
        let mut shard = TestShard::default();
        let id = shard.start(&definition);
        let next = shard.start(&definition);
        shard.run_until_idle(&[]);
        shard.now_ms += 1_000;
        run_without_workers(&mut shard);
        shard.now_ms += 900;
        run_without_workers(&mut shard);
        assert_eq!(shard.states(id)[3], StepState::Running);
        assert_eq!(shard.run(next).phase, Phase::Queued);

        shard.now_ms += 100;
        run_without_workers(&mut shard);
        assert_eq!(shard.outcome(id), Some(Failed));
        assert_eq!(shard.states(id)[3..], [Failed, Omitted]);
        let reason = shard.run(id).full_reason();
        assert!(reason.contains("step 'charge.compensate' failed: it has timed out"), "{reason}");
        assert_eq!(shard.run(next).phase, Phase::Running);

        shard.control(next, cancel());
        shard.run_until_idle(&[]);
        shard.control(id, retry_from(Some(3)));
        assert_eq!(shard.run_until_idle(&[]).last().unwrap(), "reserve.compensate");
        shard.assert_pruned_after_retention(&[id, next]);
    }
}

#[test]
fn each_compensation_gets_the_longest_timeout() {
    let undo = json!({"queue": "q", "timeout": "5s", "on_failure": "continue"});
    let mut shard = TestShard::default();
    let id = shard.start(&json!({"timeout": "1s", "steps": [
        {"id": "a", "callback": URL, "compensate": {"queue": "q"}},
        {"id": "b", "after": ["a"], "callback": URL, "compensate": undo},
        {"id": "c", "after": ["b"], "sleep": "1h"},
    ]}));
    shard.run_until_idle(&[]);
    shard.control(id, cancel());
    for (elapsed_ms, expected) in [
        (4_900, [StepState::Running, StepState::Waiting]),
        (100, [Failed, StepState::Running]),
        (4_900, [Failed, StepState::Running]),
        (100, [Failed, Failed]),
    ] {
        shard.now_ms += elapsed_ms;
        run_without_workers(&mut shard);
        assert_eq!(shard.states(id)[3..], expected);
    }
    assert_eq!(shard.outcome(id), Some(Cancelled));
}

/// Runs a random graph with random failures and cancellations, and retries it until it succeeds.
/// Models the receivers as the set of steps whose effect is in place, and checks each call and each
/// outcome against that set.
pub(super) fn check_effects(rng: &mut StdRng) -> Result<Vec<Bytes>, String> {
    let count = rng.random_range(1..8usize);
    let mut steps = Vec::new();
    let mut ancestors = Vec::<BTreeSet<usize>>::new();
    let undoable: BTreeSet<usize> = (0..count).filter(|_| rng.random_bool(0.7)).collect();
    for number in 0..count {
        let after: Vec<usize> = (0..number).filter(|_| rng.random_bool(0.4)).collect();
        let names: Vec<String> = after.iter().map(|step| format!("s{step}")).collect();
        let mut step =
            json!({"id": format!("s{number}"), "after": names, "retry": {"attempts": 1}});
        let (kind, target) = if rng.random_bool(0.5) { ("queue", "q") } else { ("callback", URL) };
        step[kind] = json!(target);
        step["on_failure"] = json!(if rng.random_bool(0.5) { "fail_run" } else { "fail_branch" });
        if undoable.contains(&number) {
            step["compensate"] = json!({"callback": URL});
        }
        steps.push(step);
        let mut all: BTreeSet<usize> = after.iter().copied().collect();
        all.extend(after.iter().flat_map(|step| ancestors[*step].iter().copied()));
        ancestors.push(all);
    }
    let definition = json!({"steps": steps});
    let mut shard = TestShard::default();
    let ensure = |holds: bool, problem: &str| {
        if holds { Ok(()) } else { Err(format!("{problem}: {definition}")) }
    };
    let id = shard.start(&definition);
    let mut effects = BTreeSet::<usize>::new();
    for failure_rate in [0.2, 0.2, 0.0] {
        let mut called = BTreeSet::new();
        while shard.outcome(id).is_none() {
            let (mut requests, mut calls) = shard.due();
            ensure(requests.len() + calls.len() > 0, "the run is stuck")?;
            calls.shuffle(rng);
            if let Some(call) = calls.first() {
                ensure(called.insert(call.name.clone()), "a call was repeated")?;
                let mut succeeds = true;
                if let Some(name) = call.name.strip_suffix(".compensate") {
                    let step: usize = name[1..].parse().unwrap();
                    let is_needed = effects
                        .intersection(&undoable)
                        .any(|other| ancestors[*other].contains(&step));
                    ensure(!is_needed, "a step was undone before a step that depends on it")?;
                    effects.remove(&step);
                } else if let Some(name) = call.name.strip_prefix('s') {
                    let step: usize = name.parse().unwrap();
                    ensure(ancestors[step].is_subset(&effects), "a dependency was not repeated")?;
                    succeeds = !rng.random_bool(failure_rate);
                    effects.extend(succeeds.then_some(step));
                }
                requests.push(call.settle(succeeds));
            }
            shard.apply(requests);
            if rng.random_bool(failure_rate / 4.0) {
                shard.control(id, cancel());
            }
        }
        // Settle the remaining cancellation tasks.
        shard.run_until_idle(&[]);
        if shard.outcome(id) == Some(Succeeded) {
            break;
        }
        ensure(effects.is_disjoint(&undoable), "a step was not undone")?;
        shard.control(id, retry_from(None));
    }
    ensure(effects.len() == count, "a step was not repeated")?;
    let log = shard.log.clone();
    shard.assert_pruned_after_retention(&[id]);
    Ok(log)
}

#[test]
fn random_graphs_are_undone_in_reverse_and_repeated() {
    for seed in rounds(100) {
        check_effects(&mut seed.rng()).unwrap();
    }
}

#[test]
fn injected_compensation_faults_are_detected() {
    for (fault, expected) in
        [(Fault::CompensateForward, "undone before"), (Fault::KeepCompensated, "not repeated")]
    {
        boomerang_faults::on_this_thread(&[fault]);
        let is_detected = (0..100).any(|seed| {
            check_effects(&mut rand::SeedableRng::seed_from_u64(seed))
                .is_err_and(|problem| problem.contains(expected))
        });
        assert!(is_detected, "{fault} should be detected");
    }
    boomerang_faults::on_this_thread(&[]);
}

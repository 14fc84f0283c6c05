//! Checks that the simulation is reproducible, finds no violations, and detects injected faults.
//! CI runs the tests named `simulated_*` in the background.

use std::io::Write;
use std::ops::Range;

use boomerang_faults::Fault;
use jepsen::sim::{FLOWS_SEED, FlowPlan, Many, Outcome, Plan, many, run};

const WORKFLOW_SEEDS: Range<u64> = FLOWS_SEED..FLOWS_SEED + 60;

/// Defines two tests per injected fault. Columns: the fault, the checkers that must detect it, a
/// seed on which they did, and the seeds to search.
///
/// Server changes alter the schedules, so a recorded seed can go stale. The test then searches and
/// prints the seed to record.
macro_rules! injected_faults {
    ($($name:ident: $fault:ident, $checkers:expr, $recorded:expr, $seeds:expr;)+) => {$(
        mod $name {
            use super::*;

            #[test]
            #[ignore = "ci: injected fault"]
            fn simulated_fault_is_detected() {
                let seed = first_detection(Fault::$fault, &$checkers, [$recorded].into_iter().chain($seeds));
                if seed != $recorded {
                    // Unlike eprintln!, this is not captured when the test passes.
                    writeln!(std::io::stderr(), "{}: record seed {seed} for {}", file!(), stringify!($name)).unwrap();
                }
            }

            #[test]
            #[ignore = "nightly: seed search"]
            fn nightly_is_found_by_search() {
                first_detection(Fault::$fault, &$checkers, $seeds);
            }
        }
    )+};
}

injected_faults! {
    skip_fsync: SkipFsync, ["lost"], 0, 0..60;
    ignore_watermark: IgnoreWatermark, ["answers"], 36, 0..120;
    skip_lease: SkipLease, ["reads"], 19, 0..60;
    applied_apart: AppliedApart, ["digests", "occurrences", "lost", "reads"], 2, 0..120;
    fire_early: FireEarly, ["early"], 0, 0..20;
    forget_dedup: ForgetDedup, ["unique"], 0, 0..20;
    forget_overdue: ForgetOverdue, ["lost", "occurrences"], 1, 0..20;
    apply_differs: ApplyDiffers, ["digests"], 0, 0..20;
    begin_late: BeginLate, ["lateness"], 0, 0..20;
    stale_reads: StaleReads, ["reads"], 0, 0..40;
    let_go_unasked: LetGoUnasked, ["lost", "occurrences", "reads"], 28, 0..60;
    leave_behind: LeaveBehind, ["places"], 1, 0..20;
    forget_out: ForgetOut, ["duplicates"], 1, 0..60;
    forget_floors: ForgetFloors, ["answers", "duplicates", "fences"], 23, 0..60;
    write_unagreed: WriteUnagreed, ["nodes"], 2, 0..60;
    trust_clock: TrustClock, ["early"], 5, 0..60;
    drop_instant: DropInstant, ["ledger"], FLOWS_SEED, WORKFLOW_SEEDS;
    double_instant: DoubleInstant, ["instants"], FLOWS_SEED, WORKFLOW_SEEDS;
    step_too_early: StepTooEarly, ["steps"], FLOWS_SEED, WORKFLOW_SEEDS;
    lose_continuation: LoseContinuation, ["runs"], FLOWS_SEED, WORKFLOW_SEEDS;
    wrong_output: WrongOutput, ["outputs"], FLOWS_SEED, WORKFLOW_SEEDS;
    cancelled_run_goes_on: CancelledRunGoesOn, ["cancels"], FLOWS_SEED, WORKFLOW_SEEDS;
    forget_out_in_workflow: ForgetOut, ["once"], FLOWS_SEED, WORKFLOW_SEEDS;
}

#[test]
#[ignore = "ci: slow"]
fn simulated_history_is_reproducible() {
    // With replicas that move, and without; with clocks that are wrong, and without.
    assert!(Plan::of(1).moves && !Plan::of(6).moves);
    let first = [1, 6].map(|seed| run(seed, &Plan::of(seed)));
    assert_ne!(first[0].hash(), first[1].hash());
    first.iter().for_each(assert_repeats);
}

/// Runs its schedule again, and names the first event that differs.
fn assert_repeats(first: &Outcome) {
    let seed = first.seed;
    let shown = |outcome: &Outcome| outcome.history.events.iter().map(|event| format!("{event:?}")).collect::<Vec<_>>();
    let (first, again) = (shown(first), shown(&run(seed, &Plan::of(seed))));
    for number in 0..first.len().max(again.len()) {
        assert_eq!(first.get(number), again.get(number), "event {number} of seed {seed}, and the same in a second run");
    }
}

#[test]
fn invariants_hold_on_four_kinds_of_schedule() {
    assert_invariants_hold(4..8);
}

/// Seeds 0 to 7 cover the eight kinds of schedule in `Plan::of`.
#[test]
#[ignore = "ci: slow"]
fn simulated_invariants_hold_on_remaining_kinds() {
    assert_invariants_hold(0..4);
}

fn assert_invariants_hold(seeds: Range<u64>) {
    let schedules = seeds.end - seeds.start;
    let summary =
        many(&Many { seed: seeds.start, schedules, threads: 2, inject: Vec::new() }, |text| println!("{text}"));
    if let Some(broken) = &summary.broken {
        let violated = broken.outcome.verdicts.iter().filter(|verdict| !verdict.holds());
        panic!("{}\n{:#?}", broken.command, violated.collect::<Vec<_>>());
    }
    assert_eq!(summary.schedules, schedules);
    assert!(summary.events > 100 * schedules, "something happens: {} events", summary.events);
}

#[test]
#[ignore = "ci: slow"]
fn simulated_clock_jump_fires_nothing_early() {
    // From one that did when this was written: each takes seconds.
    let mut seeds = (43..FLOWS_SEED).filter(|seed| Plan::of(*seed).clock_jumps);
    let is_early = |seed: &u64| {
        let outcome = run(*seed, &Plan { inject: vec![Fault::TrustClock], ..Plan::of(*seed) });
        outcome.verdicts.iter().any(|verdict| verdict.checker == "early" && !verdict.holds())
    };
    let seed = seeds.find(is_early).expect("without the guard, some jump makes something early");
    kept(seed, &Plan::of(seed));
}

#[test]
#[ignore = "ci: slow"]
fn simulated_schedules_and_workflows_keep_invariants() {
    // Slots move; replicas move and clocks are wrong; nodes are upgraded; one clock is an hour ahead.
    let outcomes = [0, 1, 2, 5].map(|n| kept(FLOWS_SEED + n, &Plan::of(FLOWS_SEED + n)));
    let needed = [
        ("instants", "fired"),
        ("ledger", "instants"),
        ("runs", "succeeded"),
        ("steps", "followed"),
        ("outputs", "passed_on"),
        ("cancels", "not_begun"),
        ("once", "again"),
    ];
    for (checker, name) in needed {
        assert!(outcomes.iter().any(|outcome| count(outcome, checker, name) > 0), "{checker} counts no {name}");
    }

    assert_repeats(&outcomes[0]);
}

#[test]
#[ignore = "ci: slow"]
fn simulated_daylight_saving_loses_no_occurrence() {
    let outcome = kept(0, &Plan::year(FlowPlan::ClockChanges));
    // New York. In March three days with the gap shifted and two without; in November three, and four with the hour repeated;
    // and two hours each time.
    assert_eq!(count(&outcome, "instants", "fired"), 3 + 2 + 3 + 4 + 2 * 2, "instants that have fired");
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_every_instant_of_a_year_is_accounted_for() {
    let fired = count(&kept(0, &Plan::year(FlowPlan::WholeYear)), "instants", "fired");
    assert!(fired > 12 * 365, "twelve daily lines have fired only {fired} times");
}

fn kept(seed: u64, plan: &Plan) -> Outcome {
    let outcome = run(seed, plan);
    let violated: Vec<_> = outcome.verdicts.iter().filter(|verdict| !verdict.holds()).collect();
    assert!(violated.is_empty(), "seed {seed}: {violated:#?}");
    outcome
}

fn count(outcome: &Outcome, checker: &str, name: &str) -> u64 {
    outcome.verdicts.iter().find(|verdict| verdict.checker == checker).map_or(0, |verdict| verdict.count(name))
}

/// The first seed on which one of `checkers` reports a violation. Other checkers and the server's
/// own assertions do not count.
fn first_detection(fault: Fault, checkers: &[&str], mut seeds: impl Iterator<Item = u64>) -> u64 {
    let is_detected = |seed: &u64| {
        let outcome = run(*seed, &Plan { inject: vec![fault], ..Plan::of(*seed) });
        outcome.verdicts.iter().any(|verdict| !verdict.holds() && checkers.contains(&verdict.checker))
    };
    seeds.find(is_detected).unwrap_or_else(|| panic!("none of {checkers:?} detected {fault} on any seed"))
}

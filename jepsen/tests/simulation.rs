//! The simulation: it repeats, it keeps its promises, and it can be seen to fail.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use boomerang::sabotage::Fault;
use jepsen::sim::{FLOWS_SEED, FlowPlan, Many, Outcome, Plan, many, run};

/// Schedules that every test run goes through: one of each of the eight kinds. `jepsen sim` is for more.
const SCHEDULES: u64 = 8;
const THREADS: usize = 2;

/// What is taken away, who must notice, and within how many schedules. Others may see the same harm from another side, and
/// sooner: an assertion in the server itself is worth nothing here.
const BROKEN: [(Fault, &[&str], u64); 16] = [
    (Fault::SkipFsync, &["lost"], 60),
    (Fault::IgnoreWatermark, &["answers"], 120),
    (Fault::SkipLease, &["reads"], 60),
    (Fault::AppliedApart, &["digests", "occurrences", "lost", "reads"], 120),
    (Fault::FireEarly, &["early"], 20),
    (Fault::ForgetDedup, &["unique"], 20),
    (Fault::ForgetOverdue, &["lost", "occurrences"], 20),
    (Fault::ApplyDiffers, &["digests"], 20),
    (Fault::BeginLate, &["lateness"], 20),
    (Fault::StaleReads, &["reads"], 40),
    (Fault::LetGoUnasked, &["lost", "occurrences", "reads"], 60),
    (Fault::LeaveBehind, &["places"], 20),
    (Fault::ForgetOut, &["duplicates"], 60),
    (Fault::ForgetFloors, &["answers", "duplicates", "fences"], 60),
    (Fault::WriteUnagreed, &["nodes"], 60),
    (Fault::TrustClock, &["early"], 60),
];

/// The same for timetables and workflows. Each of their checkers has a line of its own.
const BROKEN_FLOWS: [(Fault, &str); 7] = [
    (Fault::DropInstant, "ledger"),
    (Fault::DoubleInstant, "instants"),
    (Fault::StepTooEarly, "steps"),
    (Fault::LoseContinuation, "runs"),
    (Fault::WrongOutput, "outputs"),
    (Fault::CancelledRunGoesOn, "cancels"),
    (Fault::ForgetOut, "once"),
];

#[test]
fn a_seed_gives_the_same_history_again_and_another_gives_another() {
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
fn every_promise_is_kept() {
    let summary = many(&Many { seed: 0, schedules: SCHEDULES, threads: THREADS, sabotage: Vec::new() }, |text| {
        println!("{text}")
    });
    if let Some(broken) = &summary.broken {
        let violated = broken.outcome.verdicts.iter().filter(|verdict| !verdict.holds());
        panic!("{}\n{:#?}", broken.command, violated.collect::<Vec<_>>());
    }
    assert_eq!(summary.schedules, SCHEDULES);
    assert!(summary.events > 100 * SCHEDULES, "something happens: {} events", summary.events);
}

#[test]
fn whatever_is_broken_on_purpose_is_found() {
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some((fault, checkers, budget)) = BROKEN.get(next.fetch_add(1, Ordering::SeqCst)) {
            println!("{}", found(*fault, checkers, 0..*budget));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(work);
        }
    });
}

#[test]
fn a_clock_that_jumps_fires_nothing_early_unless_it_is_trusted() {
    // From one that did when this was written: each takes seconds.
    let mut seeds = (43..FLOWS_SEED).filter(|seed| Plan::of(*seed).clock_jumps);
    let is_early = |seed: &u64| {
        let outcome = run(*seed, &Plan { sabotage: vec![Fault::TrustClock], ..Plan::of(*seed) });
        outcome.verdicts.iter().any(|verdict| verdict.checker == "early" && !verdict.holds())
    };
    let seed = seeds.find(is_early).expect("without the guard, some jump makes something early");
    kept(seed, &Plan::of(seed));
}

#[test]
fn whatever_is_broken_in_timetables_and_workflows_is_found() {
    for (fault, checker) in BROKEN_FLOWS {
        println!("{}", found(fault, &[checker], FLOWS_SEED..FLOWS_SEED + 60));
    }
}

#[test]
fn timetables_and_workflows_keep_their_promises() {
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

    assert_eq!(run(FLOWS_SEED, &Plan::of(FLOWS_SEED)).hash(), outcomes[0].hash(), "a seed repeats its history");
}

#[test]
fn every_instant_is_accounted_for_when_clocks_change() {
    let outcome = kept(0, &Plan::year(FlowPlan::ClockChanges));
    // New York. In March three days with the gap shifted and two without; in November three, and four with the hour repeated;
    // and two hours each time.
    assert_eq!(count(&outcome, "instants", "fired"), 3 + 2 + 3 + 4 + 2 * 2, "instants that have fired");
}

#[test]
#[ignore = "takes minutes: make sim-year"]
fn every_instant_of_a_year_is_accounted_for() {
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

/// Runs schedules until one of `checkers` objects.
fn found(fault: Fault, checkers: &[&str], seeds: Range<u64>) -> String {
    for seed in seeds.clone() {
        let outcome = run(seed, &Plan { sabotage: vec![fault], ..Plan::of(seed) });
        let violated = outcome.verdicts.iter().filter(|verdict| !verdict.holds());
        let by: Vec<&str> = violated.map(|verdict| verdict.checker).collect();
        if by.iter().any(|checker| checkers.contains(checker)) {
            return format!("{fault}: seed {seed}, by {by:?}");
        }
    }
    panic!("{fault}: none of {checkers:?} has noticed with the seeds {seeds:?}");
}

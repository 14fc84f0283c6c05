//! Checks that the simulation is reproducible, finds no violations, and detects injected faults.
//! CI runs the tests named `simulated_*` in the background.

use std::ops::Range;
use std::time::Duration;

use boomerang_faults::Fault;
use jepsen::sim::scale::{self, ScaleSettings, Stage};
use jepsen::sim::{
    BatchSettings, DISTANT_SEED, FLOWS_SEED, FlowPlan, JOBS_SEED, JOBS_SEED_END, KEYS_SEED,
    MIXED_FAILOVER_SEED, NodeFault, Outcome, Plan, StateLoss, run, run_batch,
};

const WORKFLOW_SEEDS: Range<u64> = FLOWS_SEED..FLOWS_SEED + 60;
const JOB_SEEDS: Range<u64> = JOBS_SEED..JOBS_SEED_END;

/// Defines a test per injected fault. Columns: the fault, the checkers that must detect it, a seed
/// on which they did, and the seeds to search.
///
/// A change to the server can alter what happens on a seed, so a recorded seed may stop exposing
/// its fault. The test then searches for a seed that does, and prints it so that the table can be
/// updated.
macro_rules! injected_faults {
    ($($name:ident: $fault:ident, $checkers:expr, $recorded:expr, $seeds:expr;)+) => {$(
        mod $name {
            use super::*;

            #[test]
            #[ignore = "nightly: injected fault, which may need a seed search"]
            fn nightly_fault_is_detected() {
                assert_detected(Fault::$fault, &$checkers, [$recorded].into_iter().chain($seeds));
            }
        }
    )+};
}

injected_faults! {
    skip_fsync: SkipFsync, ["lost"], 0, 0..60;
    ignore_watermark: IgnoreWatermark, ["answers"], 383, 0..1_000;
    skip_lease: SkipLease, ["reads"], 19, 0..60;
    lag_applied_index: LagAppliedIndex, ["digests", "occurrences", "lost", "reads"], 2, 0..120;
    fire_early: FireEarly, ["early"], 0, 0..20;
    skip_idempotency: SkipIdempotency, ["unique"], 0, 0..20;
    skip_overdue: SkipOverdue, ["lost", "occurrences"], 1, 0..20;
    diverge_replicas: DivergeReplicas, ["digests"], 0, 0..20;
    delay_first_dispatch: DelayFirstDispatch, ["lateness"], 0, 0..20;
    stale_reads: StaleReads, ["reads"], 0, 0..40;
    skip_membership_check: SkipMembershipCheck, ["lost", "occurrences", "reads"], 28, 0..60;
    leak_replica_data: LeakReplicaData, ["places"], 1, 0..20;
    lose_in_flight: LoseInFlight, ["duplicates"], 6, 0..60;
    ignore_migration_watermarks: IgnoreMigrationWatermarks, ["answers", "duplicates", "fences"], 24, 0..60;
    drop_migrated_change: DropMigratedChange, ["lost", "answers", "reads"], 0, 0..60;
    disown_overlapping_entry: DisownOverlappingEntry, ["lost", "answers", "reads"], 399, (DISTANT_SEED..DISTANT_SEED + 120).step_by(3);
    upgrade_format_early: UpgradeFormatEarly, ["nodes"], 2, 0..60;
    trust_clock: TrustClock, ["early"], 5, 0..60;
    trust_wiped_disk: TrustOldState, ["places"], 8, (8..FLOWS_SEED).step_by(32);
    trust_old_snapshot: TrustOldState, ["places"], 24, (24..FLOWS_SEED).step_by(32);
    drop_occurrence: DropOccurrence, ["ledger"], FLOWS_SEED, WORKFLOW_SEEDS;
    duplicate_occurrence: DuplicateOccurrence, ["instants"], FLOWS_SEED, WORKFLOW_SEEDS;
    step_too_early: StepTooEarly, ["steps"], FLOWS_SEED, WORKFLOW_SEEDS;
    lose_continuation: LoseContinuation, ["runs"], FLOWS_SEED, WORKFLOW_SEEDS;
    wrong_output: WrongOutput, ["outputs"], FLOWS_SEED, WORKFLOW_SEEDS;
    deliver_cancelled_step: DeliverCancelledStep, ["cancels"], FLOWS_SEED, WORKFLOW_SEEDS;
    lose_in_flight_in_workflow: LoseInFlight, ["once"], FLOWS_SEED, WORKFLOW_SEEDS;
    replace_started: ReplaceStarted, ["keys"], KEYS_SEED, KEYS_SEED..2 * FLOWS_SEED;
    submit_job_twice: SkipIdempotency, ["hand_over"], JOBS_SEED, JOB_SEEDS;
    drop_job_dead_letter: DropJobDeadLetter, ["dead_letters"], JOBS_SEED, JOB_SEEDS;
    forget_order: ForgetOrder, ["ordered"], JOBS_SEED, JOB_SEEDS;
    forget_key_rate: ForgetKeyRate, ["limits"], JOBS_SEED, JOB_SEEDS;
    hide_short_lease: HideShortLease, ["leases"], JOBS_SEED, JOB_SEEDS;
    ignore_expiry: IgnoreExpiry, ["expiry"], JOBS_SEED, JOB_SEEDS;
    drop_notification: DropNotification, ["waiters"], JOBS_SEED, JOB_SEEDS;
    forget_step: ForgetStep, ["job_steps"], JOBS_SEED, JOB_SEEDS;
    drop_early_signal: DropEarlySignal, ["signals"], JOBS_SEED, JOB_SEEDS;
    lose_wakeup: LoseWakeup, ["signals"], JOBS_SEED, JOB_SEEDS;
    restart_child: RestartChild, ["children"], JOBS_SEED, JOB_SEEDS;
    orphan_children: OrphanChildren, ["children"], JOBS_SEED, JOB_SEEDS;
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_history_is_reproducible() {
    // Seed 1 has replica moves and clock skew. Seed 6 has neither.
    assert!(Plan::from_seed(1).moves && !Plan::from_seed(6).moves);
    let first = [1, 6, JOBS_SEED].map(|seed| run(seed, &Plan::from_seed(seed)));
    assert_ne!(first[0].hash(), first[1].hash());
    first.iter().for_each(assert_reproducible);
}

/// Reruns the same seed, and fails at the first event that differs.
fn assert_reproducible(first: &Outcome) {
    let seed = first.seed;
    let format_events = |outcome: &Outcome| {
        outcome.history.events.iter().map(|event| format!("{event:?}")).collect::<Vec<_>>()
    };
    let first = format_events(first);
    let second = format_events(&run(seed, &Plan::from_seed(seed)));
    for number in 0..first.len().max(second.len()) {
        assert_eq!(
            first.get(number),
            second.get(number),
            "event {number} of seed {seed} should be the same in both test runs"
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn simulated_invariants_hold_on_four_kinds_of_schedule() {
    assert_invariants_hold(4..8);
}

#[test]
#[ignore = "ci: slow"]
fn simulated_invariants_hold_with_several_entries_in_flight() {
    let plan = Plan::from_seed(DISTANT_SEED);
    assert!(!plan.distance.is_zero());
    run_and_assert_holds(DISTANT_SEED, &plan);
}

/// Seeds 0 to 7 cover the eight kinds of fault schedule in `Plan::from_seed`. The test above runs
/// seeds 4 to 7.
#[test]
#[ignore = "nightly: slow"]
fn nightly_invariants_hold_on_remaining_kinds() {
    assert_invariants_hold(0..4);
}

fn assert_invariants_hold(seeds: Range<u64>) {
    let schedules = seeds.end - seeds.start;
    let summary = run_batch(
        &BatchSettings {
            seed: seeds.start,
            runs: schedules,
            time_limit: None,
            threads: 2,
            inject: Vec::new(),
        },
        |text| println!("{text}"),
    );
    if let Some(failure) = &summary.failure {
        let violated = failure.outcome.verdicts.iter().filter(|verdict| !verdict.holds());
        panic!("{}\n{:#?}", failure.command, violated.collect::<Vec<_>>());
    }
    assert_eq!(summary.runs, schedules);
    assert!(summary.events > 100 * schedules, "too little activity: {} events", summary.events);
}

#[test]
fn isolated_node_holds_no_request() {
    let plan = Plan::failover(NodeFault::Isolate);
    run_and_assert_holds(0, &plan);
    let outcome = run(0, &Plan { inject: vec![Fault::HoldRequests], ..plan });
    assert!(count(&outcome, "availability", "violations") > 0, "{:#?}", outcome.verdicts);
}

#[test]
#[ignore = "ci: slow"]
fn simulated_clients_are_served_after_a_cut_link_or_a_crash() {
    use NodeFault::{CutLink, CutSystemLink, Kill, PowerLoss};
    for (seed, fault) in (1..).zip([CutLink, PowerLoss, Kill, CutSystemLink]) {
        run_and_assert_holds(seed, &Plan::failover(fault));
    }
}

#[test]
#[ignore = "ci: slow"]
fn simulated_leader_that_cannot_commit_gives_up_its_shards() {
    for (seed, fault) in (4..).zip([NodeFault::StallLargeWrites, NodeFault::StallLargeSends]) {
        let plan = Plan::failover(fault);
        // This is simulated time. The lease runs out while the fault is being detected.
        let stall_us = count(&run_and_assert_holds(seed, &plan), "commits", "stall_max_us");
        assert!(stall_us < 1_200_000, "{fault:?}: nothing was committed for {stall_us} us");
        let outcome = run(seed, &Plan { inject: vec![Fault::KeepBlockedLeadership], ..plan });
        assert!(count(&outcome, "commits", "violations") > 0, "{:#?}", outcome.verdicts);
    }
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_node_that_lost_state_is_rebuilt() {
    for (seed, loss) in [(8, StateLoss::Wipe), (24, StateLoss::OldSnapshot)] {
        let plan = Plan::from_seed(seed);
        assert_eq!(plan.state_loss, Some(loss));
        let outcome = run_and_assert_holds(seed, &plan);
        // Without replica moves, only a replacement gives a placement row a second epoch.
        let is_replaced = format!("{:?}", outcome.history.events).contains("epoch 2");
        assert!(is_replaced, "seed {seed} should replace a replica");
    }
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_mixed_failover_timeouts_keep_invariants() {
    for seed in (MIXED_FAILOVER_SEED..).step_by(5).take(8) {
        let plan = Plan::from_seed(seed);
        assert!(plan.mixed_failover);
        run_and_assert_holds(seed, &plan);
    }
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_clock_jump_fires_nothing_early() {
    // Start at a seed that is known to trigger the bug, because each simulation takes seconds.
    let mut seeds = (43..FLOWS_SEED).filter(|seed| Plan::from_seed(*seed).clock_jumps);
    let is_early = |seed: &u64| {
        let outcome =
            run(*seed, &Plan { inject: vec![Fault::TrustClock], ..Plan::from_seed(*seed) });
        outcome.verdicts.iter().any(|verdict| verdict.checker == "early" && !verdict.holds())
    };
    let seed = seeds
        .find(is_early)
        .expect("without the clock guard, some clock jump must cause an early delivery");
    run_and_assert_holds(seed, &Plan::from_seed(seed));
}

#[test]
#[ignore = "ci: slow"]
fn simulated_schedules_and_workflows_keep_invariants() {
    // These seeds cover, in order: slot migration, replica moves with clock skew, upgrades, and one
    // clock that is an hour ahead.
    let outcomes = [0, 1, 2, 5]
        .map(|n| run_and_assert_holds(FLOWS_SEED + n, &Plan::from_seed(FLOWS_SEED + n)));
    let required_counts = [
        ("instants", "fired"),
        ("ledger", "instants"),
        ("runs", "succeeded"),
        ("steps", "followed"),
        ("outputs", "passed_on"),
        ("cancels", "not_started"),
        ("once", "again"),
    ];
    for (checker, name) in required_counts {
        assert!(
            outcomes.iter().any(|outcome| count(outcome, checker, name) > 0),
            "the {checker} checker should count at least one {name}"
        );
    }

    assert_reproducible(&outcomes[0]);
}

#[test]
#[ignore = "ci: slow"]
fn simulated_keys_keep_invariants() {
    // The first seed migrates slots. The second moves replicas and skews clocks.
    let outcomes =
        [KEYS_SEED, KEYS_SEED + 1].map(|seed| run_and_assert_holds(seed, &Plan::from_seed(seed)));
    for name in ["delivered", "in_place", "followers"] {
        assert!(
            outcomes.iter().any(|outcome| count(outcome, "keys", name) > 0),
            "the count '{name}' of the keys checker should not be 0"
        );
    }
}

#[test]
#[ignore = "ci: slow"]
fn simulated_jobs_keep_invariants() {
    // This seed migrates slots. Each job checker fails by itself if it had nothing to check.
    let seed = JOBS_SEED + 3;
    let outcome = run_and_assert_holds(seed, &Plan::from_seed(seed));
    assert!(count(&outcome, "jobs", "acknowledged") > 0, "the seed should run jobs");
    assert!(count(&outcome, "expiry", "tasks") > 0, "the seed should expire a task");
}

#[test]
#[ignore = "ci: slow"]
fn simulated_daylight_saving_loses_no_occurrence() {
    let outcome = run_and_assert_holds(0, &Plan::year(FlowPlan::ClockChanges));
    // Seed 0 selects New York. In March, the daily timetable that shifts a time in the DST gap
    // fires 3 times, and the one that skips it fires twice. In November, the one that fires once in
    // the repeated hour fires 3 times, and the other 4 times. The hourly timetables fire twice at
    // each transition.
    assert_eq!(
        count(&outcome, "instants", "fired"),
        3 + 2 + 3 + 4 + 2 * 2,
        "number of due times that fired"
    );
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_every_due_time_of_a_year_is_accounted_for() {
    let fired =
        count(&run_and_assert_holds(0, &Plan::year(FlowPlan::WholeYear)), "instants", "fired");
    assert!(fired > 12 * 365, "twelve daily cron expressions fired only {fired} times");
}

#[test]
#[ignore = "ci: slow"]
fn simulated_growing_cluster_is_measured_and_loses_no_task() {
    let settings = ScaleSettings {
        seed: 0,
        stages: vec![Stage { nodes: 3, shards: 2 }, Stage { nodes: 4, shards: 3 }],
        rate: 10,
        window: Duration::from_secs(3),
        time_limit: Duration::MAX,
    };
    let mut reports = Vec::new();
    let outcome = scale::run(&settings, |report| reports.push(report));
    assert!(outcome.failures.is_empty() && outcome.acknowledged > 200, "{outcome:?}");
    assert_eq!(reports.len(), 2, "{outcome:?}");
    for report in &reports {
        // A request needs an append to two followers, and their responses.
        assert!(report.messages_per_request() > 3.0, "{}", report.table());
        assert!((0.8..2.0).contains(&report.entries_per_request()), "{}", report.table());
    }
    let grown = &reports[1];
    assert!(grown.growth.system_entries > grown.idle.system_entries, "{}", grown.table());
    assert!(grown.growth.etcd_bytes > grown.idle.etcd_bytes, "{}", grown.table());
}

fn run_and_assert_holds(seed: u64, plan: &Plan) -> Outcome {
    let outcome = run(seed, plan);
    let violated: Vec<_> = outcome.verdicts.iter().filter(|verdict| !verdict.holds()).collect();
    assert!(violated.is_empty(), "seed {seed}: {violated:#?}");
    outcome
}

fn count(outcome: &Outcome, checker: &str, name: &str) -> u64 {
    outcome
        .verdicts
        .iter()
        .find(|verdict| verdict.checker == checker)
        .map_or(0, |verdict| verdict.count(name))
}

/// Prints the first seed on which one of `checkers` reports a violation, and panics if there is
/// none. Other checkers, the server's own assertions and a lack of activity do not count.
fn assert_detected(fault: Fault, checkers: &[&str], mut seeds: impl Iterator<Item = u64>) {
    let is_detected = |seed: &u64| {
        let outcome = run(*seed, &Plan { inject: vec![fault], ..Plan::from_seed(*seed) });
        outcome
            .verdicts
            .iter()
            .any(|verdict| verdict.count("violations") > 0 && checkers.contains(&verdict.checker))
    };
    let seed = seeds
        .find(is_detected)
        .unwrap_or_else(|| panic!("none of {checkers:?} detected {fault} on any seed"));
    println!("{fault} is detected on seed {seed}");
}

//! Tests of the shard state machine.
//!
//! Most tests are scripts in `src/shard/scripts` that list timestamped commands with the expected
//! replies, effects and state. See [`script`] for the syntax. The whole state is validated after
//! each batch.
//!
//! Tests that need many requests, random requests or hand-built rows are written in Rust.

mod dead_letter_copies;
pub(crate) mod erasure;
pub(crate) mod feed;
mod golden;
mod invariants;
mod migration;
mod parking;
mod payloads;
pub(crate) mod pile_up;
mod policies;
mod quotas;
mod recurrence_races;
mod restore;
mod script;
mod task_keys;
mod waiters;

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{
    Backoff, Callback, ClientLimits, ClientNumber, DeadLetterId, Failure, FailureClass, Grants,
    Headers, IdempotencyHash, Missed, NamespaceId, Outcome, Owner, Policy, Protocol, Recurrence,
    Retry, Role as ClientRole, SLOTS, Slot, Tags,
};
use boomerang_faults::Fault;
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::keys::{HistoryId, Key, history_hour};
use boomerang_schema::overlay::MemoryRows;
use boomerang_schema::rows::{
    AuditRow, COUNTED_ROW_BYTES, ChildTasksRow, CopyState, DeadLetterRow, HISTORY_ENTRY_BYTES,
    HistoryUseRow, IdempotencyRow, NEVER, PayloadId, PayloadRow, PayloadUsesRow, Schedule,
    ScheduleRow, SenderRow, TaskKeyRow, UsageRow,
};
use boomerang_schema::table::{self, StateKey};
use boomerang_seed as seed;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::*;

const GROUP: GroupId = GroupId(1);

fn audit_entry() -> AuditRow {
    AuditRow {
        at_ms: 0,
        client: "admin".into(),
        client_number: ClientNumber(1),
        address: None,
        namespace: None,
        action: "test".into(),
        subject: String::new(),
        note: String::new(),
        count: 1,
    }
}

#[derive(Clone, Default, PartialEq, Debug)]
struct TestShard {
    rows: MemoryRows,
    meta: ShardMetaRow,
}

impl TestShard {
    /// Applies `batches` in one write, as a replica does while catching up, then validates the
    /// state.
    fn apply(&mut self, batches: Vec<Batch>) -> Vec<Applied> {
        let applied = self.apply_unvalidated(batches);
        self.validate();
        applied
    }

    fn apply_unvalidated(&mut self, batches: Vec<Batch>) -> Vec<Applied> {
        let mut overlay = Overlay::new(&self.rows);
        let mut meta = self.meta;
        let batches = batches.into_iter().map(|batch| Batch {
            entry: batch.entry,
            ..Batch::decode(&batch.encode(0)).expect("an encoded batch should decode")
        });
        let applied = batches
            .map(|batch| {
                apply(GROUP, &mut overlay, &mut meta, batch)
                    .expect("the rows should not be corrupt")
            })
            .collect();
        let writes = overlay.into_writes();
        self.rows.store(writes);
        self.meta = meta;
        applied
    }

    /// Reads the first row of the due-time index, as the leader does.
    fn probe(&self) -> DueIndexProbe {
        let due =
            self.rows.0.keys().filter_map(|key| match StateKey::parse(key.as_ref()).unwrap().1 {
                StateKey::DueIndex(table::DueIndex { due_ms, .. }) => Some(due_ms),
                _ => None,
            });
        let first_ms = due.min().unwrap_or(InstantMs::MAX);
        DueIndexProbe {
            probes: self.meta.due_index_start.probes,
            first_ms,
            with_timer_ms: first_ms,
        }
    }

    /// Whether a leader could have seen the task as due. This includes tasks that have since ended
    /// or been paused.
    fn may_be_due(&self, id: ItemId) -> bool {
        let found = read_task(&self.rows, GROUP, id).unwrap();
        found.is_none_or(|(_, cursor)| cursor.is_paused() || cursor.due_ms <= self.meta.now_ms)
    }

    /// Asserts that only task history remains: one record and two counters for each of `hours`
    /// hours, and their usage. Even the policy row must be gone.
    fn assert_only_history(&self, hours: usize) {
        let kinds: Vec<StateKey> =
            self.rows.0.keys().map(|key| StateKey::parse(key.as_ref()).unwrap().1).collect();
        assert!(
            kinds.iter().all(|kind| matches!(
                kind,
                StateKey::History(_) | StateKey::HistoryUse(_) | StateKey::Usage(_)
            )),
            "{kinds:?}"
        );
        assert_eq!(
            kinds.len(),
            3 * hours + 2,
            "each hour should have one record and two counters: {kinds:?}"
        );
    }

    /// The request with which the leader deletes the hours that ended by `history_before`.
    fn prune_history(&self, history_before: InstantMs) -> Request {
        let range = table::HistoryUse::range(GROUP).below(history_hour(history_before));
        let old = self.rows.0.keys().filter(|key| (&range.from..&range.until).contains(key));
        let history_uses = old.map(|key| match StateKey::parse(key.as_ref()).unwrap().1 {
            StateKey::HistoryUse(key) => (key.hour, key.owner),
            other => panic!("{other:?} should be a history count"),
        });
        let history_uses = history_uses.collect();
        Request::Prune(Prune { history_before, history_uses, ..Prune::default() })
    }

    /// Formats a task's history, for example `0 acknowledged, 1-3 skipped`.
    fn history(&self, task: ItemId) -> String {
        let entries =
            self.rows.0.keys().filter_map(|key| match StateKey::parse(key.as_ref()).unwrap().1 {
                StateKey::History(table::History {
                    id: HistoryId { task: id, occurrence, .. },
                    ..
                }) if id == task && occurrence != rows::END_OF_TASK => {
                    let HistoryRow { ended, count, .. } = self.get(key).unwrap();
                    let last = if count > 1 {
                        format!("-{}", occurrence + count - 1)
                    } else {
                        String::new()
                    };
                    Some(format!("{occurrence}{last} {ended:?}").to_lowercase())
                }
                _ => None,
            });
        entries.collect::<Vec<_>>().join(", ")
    }

    fn get<T: codec::Stored>(&self, key: &Key) -> Option<T> {
        self.rows.0.get(key).map(|bytes| codec::decode(bytes).expect("the row should decode"))
    }
}

fn policy(retry: Retry) -> Policy {
    Policy {
        callback: Callback::new(Protocol::Tcp, "receiver:1").unwrap(),
        retry,
        dead_letter: None,
    }
}

/// Three attempts, 100 ms apart.
fn three_attempts() -> Policy {
    policy(Retry {
        attempts_max: 3,
        backoff: Backoff::Fixed,
        interval_ms: 100,
        interval_max_ms: 100,
        jitter_percent: 0,
    })
}

/// The ID of the task with this one-letter script name.
fn id_of(name: &str) -> ItemId {
    ItemId::new(0, Slot(7), u64::from(name.as_bytes()[0]))
}

fn name_of(id: ItemId) -> char {
    char::from(id.as_bytes()[15])
}

fn client(name: &str) -> ClientId {
    name.parse().unwrap()
}

/// The owner for a client name, in the default namespace.
fn owner(name: &str) -> Owner {
    Owner {
        client: ClientNumber::for_unregistered("", &client(name)),
        namespace: NamespaceId::DEFAULT,
    }
}

fn sender_hash(name: &str) -> IdempotencyHash {
    IdempotencyHash::new(owner("me"), name).unwrap()
}

fn dead_letter_id(text: &str) -> DeadLetterId {
    let (name, died_ms) = text.split_once('@').expect("task@time");
    DeadLetterId::first(id_of(name), died_ms.parse().unwrap())
}

/// Defines one test per script, so that each can be run and re-recorded separately, and a test that
/// checks that no script is omitted.
macro_rules! scripts {
    ($($name:ident)*) => {
        $(#[test]
        fn $name() {
            script::check(stringify!($name));
        })*

        #[test]
        fn every_script_is_a_test() {
            let tests: BTreeSet<String> = [$(stringify!($name)),*].map(str::to_owned).into();
            let mismatched: Vec<String> = script::names().symmetric_difference(&tests).cloned().collect();
            assert!(mismatched.is_empty(), "scripts without a test, or tests without a script: {mismatched:?}");
        }
    };
}

#[test]
fn script_detects_accepted_stale_plan() {
    boomerang_faults::on_this_thread(&[Fault::AcceptStalePlan]);
    let head: Vec<_> = include_str!("../scripts/timetable_accepts_only_matching_plans.txt")
        .lines()
        .take(7)
        .collect();
    assert!(script::differs(&head.join("\n")), "the script should detect the stale plan");
    boomerang_faults::on_this_thread(&[]);
}

scripts! {
    one_shot_task_is_settled_once
    timetable_accepts_only_matching_plans
    replacement_timetable_starts_after_in_flight_occurrence
    failures_are_retried_then_dead_lettered
    retry_always_advances_due_time
    recurring_task_merges_missed_occurrences_without_drift
    recurring_task_ends_on_due_time_overflow
    recurring_task_ends_by_count_or_time
    missed_occurrences_follow_policy
    overlapping_occurrence_becomes_child_task
    cancel_reports_in_flight_attempt
    task_beyond_watermark_is_not_in_flight
    settled_attempt_is_not_recorded_as_in_flight
    paused_task_skips_occurrences_until_resumed
    paused_task_remembers_in_flight_attempt
    edit_applies_unless_attempt_is_in_flight
    invalid_edit_changes_nothing
    edit_preserves_other_fields
    idempotency_key_returns_same_task_until_expiry
    sender_retry_is_deduplicated_until_acknowledged
    dead_letter_is_replayed_or_purged
    schedule_replaces_previous_one_with_same_name
    trigger_and_backfill_deliver_off_schedule
    key_is_kept_replaced_or_rejected
    follower_waits_for_started_holder
    recurring_holder_ends_after_its_occurrence
    full_quota_rejects_only_new_tasks
}

#[test]
fn replaced_schedule_does_not_recur() {
    let tasks_after = |fault: &[Fault]| {
        let mut shard = script::shard_after(
            three_attempts(),
            1_000,
            "create a due=5000 every=1000 schedule=n.1",
        );
        boomerang_faults::on_this_thread(fault);
        let replacement = script::request("create b due=5000 every=1000 schedule=n.2 keep-phase");
        shard.apply(vec![script::batch(three_attempts(), 1_001, replacement)]);
        boomerang_faults::on_this_thread(&[]);
        shard.meta.pending
    };
    assert_eq!(tasks_after(&[]), 1, "only the replacement should remain");
    assert_eq!(
        tasks_after(&[Fault::KeepReplaced]),
        2,
        "the injected fault should keep the replaced task"
    );
}

#[test]
fn time_and_watermark_are_monotonic() {
    let mut shard = TestShard::default();
    let batch = |now_ms, watermark_ms| Batch { now_ms, watermark_ms, ..Batch::default() };
    shard.apply(vec![batch(1_000, 1_500), batch(900, 1_400)]);
    let clock = (shard.meta.now_ms, shard.meta.watermark_ms);
    assert_eq!(clock, (1_000, 1_500), "an older batch must not lower the time or the watermark");
}

/// Rewinds the clock of a shard whose time and dispatch watermark had jumped to one hour. Tasks
/// that may have been dispatched must still count as in flight, even for a new leader that knows
/// only the stored state.
#[test]
fn clock_rewind_preserves_in_flight_status() {
    let cancelled_after = |fault: &[Fault]| {
        let mut shard = script::shard_after(three_attempts(), 1_000, "create a due=5000");
        for name in ["b", "c", "e"] {
            let create = script::request(&format!("create {name} due=7000"));
            shard.apply(vec![script::batch(three_attempts(), 1_000, create)]);
        }
        let submit = |shard: &mut TestShard, now_ms, request: &str| {
            shard
                .apply(vec![script::batch(three_attempts(), now_ms, script::request(request))])
                .remove(0)
                .replies
                .remove(0)
        };
        // Pause two of the tasks while they are in flight.
        submit(&mut shard, 3_600_000, "pause c in-flight=0.1");
        submit(&mut shard, 3_600_000, "pause e in-flight=0.1");
        boomerang_faults::on_this_thread(fault);
        let rewind = |names: &[&str], to| {
            Request::RewindClock(RewindClock {
                maybe_in_flight: names.iter().map(|name| id_of(name)).collect(),
                to,
            })
        };
        let to = Some(ShardClock { now_ms: 2_000, watermark_ms: 3_000 });
        let steps = vec![rewind(&["a", "b"], None), rewind(&["c", "e"], None), rewind(&[], to)];
        let applied = shard
            .apply(vec![Batch { now_ms: 3_600_000, requests: steps, ..Batch::default() }])
            .remove(0);
        boomerang_faults::on_this_thread(&[]);
        assert_eq!(applied.effects, [Effect::ClockRewound]);
        assert_eq!((shard.meta.now_ms, shard.meta.watermark_ms), (2_000, 3_000));
        submit(&mut shard, 2_001, "create d due=5000");
        // The rewind marked these tasks as possibly in flight. Neither pausing nor resuming clears
        // that marker.
        submit(&mut shard, 2_001, "pause b unknown");
        submit(&mut shard, 2_001, "resume e unknown");
        ["a", "b", "c", "e", "d"].map(|name| {
            submit(&mut shard, 2_002, &format!("cancel {name} unknown")) == Reply::Cancelled
        })
    };
    assert_eq!(
        cancelled_after(&[]),
        [false, false, false, false, true],
        "only the task created after the rewind should be cancelled as undispatched"
    );
    assert_eq!(
        cancelled_after(&[Fault::RewindLosesInFlight]),
        [true; 5],
        "the injected fault should drop the in-flight markers"
    );
}

#[test]
fn edit_exceeding_datagram_size_is_rejected() {
    let by_udp =
        Policy { callback: Callback::new(Protocol::Udp, "h:1").unwrap(), ..three_attempts() };
    let mut shard = TestShard::default();
    let mut reply_to = |request| {
        let policies = vec![by_udp.clone()];
        let batch = Batch { now_ms: 1_000, policies, requests: vec![request], ..Batch::default() };
        shard.apply(vec![batch]).remove(0).replies.remove(0)
    };
    let id = id_of("a");
    reply_to(Request::Create(Create {
        id,
        owner: owner("me"),
        client: client("me"),
        policy: 0,
        due_ms: 2_000,
        is_delay: false,
        recurrence: None,
        tags: None,
        idempotency: None,
        sequence: None,
        payload: bytes::Bytes::new(),
        headers: None,
        schedule: None,
        expires_after_ms: 0,
        over_quota: false,
        on_conflict: Default::default(),
        timetable: None,
    }));
    let edit = |bytes, callback| {
        let change =
            Change { payload: Some(vec![b'x'; bytes].into()), callback, ..Change::default() };
        Request::Edit(Edit {
            id,
            access_scope: AccessScope::Namespace(NamespaceId::DEFAULT),
            dispatch_status: DispatchStatus::NotDispatched,
            version: None,
            change,
        })
    };
    let Reply::InvalidChange(error) = reply_to(edit(60_001, None)) else {
        panic!("60001 bytes should be rejected")
    };
    assert_eq!(error.to_string(), "payload: 60001 bytes, the limit for a UDP datagram is 60000");
    let edited = |version| Reply::Edited { version, due_ms: 2_000 };
    assert_eq!(
        reply_to(edit(60_000, None)),
        edited(2),
        "a payload at the limit should be accepted"
    );
    let by_tcp = Callback::new(Protocol::Tcp, "h:1").unwrap();
    assert_eq!(reply_to(edit(60_001, Some(by_tcp))), edited(3), "TCP should lift the limit");
}

#[test]
fn invalid_batch_fails_to_decode() {
    assert!(Batch::decode(b"").is_err(), "empty input should be rejected");
    assert!(Batch::decode(&[9, 1, 2]).is_err(), "an unknown format should be rejected");
    let mut bytes = Batch::default().encode(0).to_vec();
    bytes.push(1);
    assert!(Batch::decode(&bytes).is_err(), "an unknown request must not be skipped");
}

/// Regression seed. Its log had a `Detach` for a task before it was due, then moved the child task
/// to before that due time. A real leader does so only for tasks that are due.
const DETACHED_EARLY: u64 = 872752607407296597;

/// Applying a log one batch at a time or in random chunks produces the same state and replies.
#[test]
fn replay_is_independent_of_chunking() {
    for seed in seed::rounds_with_regressions(&[DETACHED_EARLY], 8) {
        let mut rng = seed.rng();
        let log = random_log(&mut rng);
        let mut one_by_one = TestShard::default();
        let mut replies = Vec::new();
        for batch in log.clone() {
            replies.extend(one_by_one.apply(vec![batch]).remove(0).replies);
        }
        let mut in_chunks = TestShard::default();
        let mut replayed = Vec::new();
        let mut rest = log;
        while !rest.is_empty() {
            let tail = rest.split_off(rng.random_range(1..=rest.len().min(9)));
            let applied = in_chunks.apply(rest);
            replayed.extend(applied.into_iter().flat_map(|applied| applied.replies));
            rest = tail;
        }
        assert_eq!(replies, replayed, "replies should not depend on how the log is chunked");
        assert!(one_by_one == in_chunks, "state should not depend on how the log is chunked");
        assert!(
            replies.contains(&Reply::Settled) && replies.contains(&Reply::Stale),
            "the log should produce both Settled and Stale replies"
        );
    }
}

#[test]
fn due_index_start_never_passes_first_row() {
    // Applies the requests, and returns where scans of the due-time index start. A request with a
    // due time creates a task, and one without is a probe.
    let index_start = |requests: &[(&str, Option<u64>)]| {
        let mut shard = TestShard::default();
        let mut probe = shard.probe();
        for (now_ms, (name, due_ms)) in (1..).zip(requests) {
            let request = match due_ms {
                Some(due_ms) => script::request(&format!("create {name} due={due_ms}")),
                None => Request::DueIndexProbe(probe),
            };
            // Each probe reports the state from one request earlier.
            probe = shard.probe();
            let batch = Batch {
                format: Format::NEWEST,
                now_ms,
                policies: vec![three_attempts()],
                ..Batch::default()
            };
            shard.apply_unvalidated(vec![Batch { requests: vec![request], ..batch }]);
        }
        shard.meta.due_index_start.due_ms
    };
    let probe = ("", None);
    assert_eq!(
        index_start(&[("a", Some(500)), probe]),
        0,
        "the first probe should not raise the start, because it cannot rule out earlier tasks"
    );
    assert_eq!(index_start(&[("a", Some(500)), probe, ("b", Some(700)), probe]), 500);
    let with_earlier_task = [("a", Some(500)), probe, ("b", Some(700)), ("c", Some(300)), probe];
    assert_eq!(
        index_start(&with_earlier_task),
        300,
        "a task scheduled between a probe's read and its log entry should limit the start"
    );
    assert_eq!(
        index_start(&[("a", Some(500)), probe, probe]),
        0,
        "a probe should be ignored if another probe was applied after its read"
    );
    assert_eq!(
        index_start(&[probe, ("a", Some(500)), probe, ("b", Some(100))]),
        100,
        "scheduling an earlier task should lower the start"
    );
    boomerang_faults::on_this_thread(&[Fault::StaleIndexStart]);
    assert_eq!(
        index_start(&with_earlier_task),
        500,
        "the injected fault should ignore the earlier task"
    );
    boomerang_faults::on_this_thread(&[]);
}

/// Two empty shards in `Format::NEXT`, the format of a simulated next release. The second shard
/// owns no slots.
fn empty_shards() -> [TestShard; 2] {
    let mut without_slots = TestShard::default();
    let empty_row = codec::encode(Format::NEWEST, &OwnedRow::default());
    without_slots.rows.0.insert(Key::owned(GROUP).into(), empty_row);
    [TestShard::default(), without_slots].map(|mut shard| {
        shard.apply(vec![Batch { format: Format::NEXT, ..Batch::default() }]);
        shard
    })
}

impl TestShard {
    /// Applies one phase of the first migration in a cluster that was bootstrapped with one shard.
    fn apply_phase(&mut self, phase: MigrationPhase) -> PhaseOutcome {
        self.apply_phase_of(1, phase)
    }

    fn apply_phase_of(&mut self, number: u64, phase: MigrationPhase) -> PhaseOutcome {
        let request = Request::Migration(Box::new(Migration { number, initial_shards: 1, phase }));
        // The format must be at least as new as that of the imported rows.
        let batch = Batch { format: Format::NEXT, requests: vec![request], ..Batch::default() };
        // The invariants do not hold in the middle of a migration.
        match self.apply_unvalidated(vec![batch]).remove(0).replies.remove(0) {
            Reply::Migration(outcome) => *outcome,
            other => panic!("{other:?}"),
        }
    }

    /// Releases the slots without a copy, as a recovery does.
    fn release(&mut self, slots: &SlotSet) -> MigrationWatermarks {
        let release = MigrationPhase::Release { slots: slots.clone(), term: 5, copy_id: None };
        match self.apply_phase(release) {
            PhaseOutcome::Released(watermarks) => watermarks,
            other => panic!("the source should release the slots: {other:?}"),
        }
    }

    /// Applies a request while the shard's counters exclude the rows that it is importing.
    fn submit_during_migration(&mut self, now_ms: InstantMs, request: Request) -> Reply {
        let batch = Batch { now_ms, requests: vec![request], ..Batch::default() };
        self.apply_unvalidated(vec![batch]).remove(0).replies.remove(0)
    }

    fn import_all(&mut self, source: &Self) {
        for phase in Import::all(source.policies(), source.slot_rows()) {
            self.apply_phase(phase);
        }
    }

    /// All rows that belong to a slot, as they are imported: without the two bytes of the group ID.
    fn slot_rows(&self) -> Vec<(bytes::Bytes, bytes::Bytes)> {
        let rows = self
            .rows
            .0
            .iter()
            .filter(|(key, _)| StateKey::parse(key.as_ref()).unwrap().1.slot().is_some());
        rows.map(|(key, value)| (key.as_ref()[2..].to_vec().into(), value.clone().into())).collect()
    }

    fn policies(&self) -> Vec<Policy> {
        let rows = self.rows.0.iter().filter(|(key, _)| {
            matches!(StateKey::parse(key.as_ref()), Some((_, StateKey::Policy(_))))
        });
        rows.map(|(_, value)| codec::decode::<PolicyRow>(value).unwrap().policy).collect()
    }
}

/// Slots migrate away and back, and then delayed phases of the first migration arrive.
#[test]
fn stale_migration_phase_deletes_nothing() {
    let all_slots: SlotSet = (0..SLOTS).map(Slot).collect();
    let [mut shard, _] = empty_shards();
    let hash = IdempotencyHash::new(owner("me"), "key").unwrap();
    let create = Request::Create(Create {
        id: id_of("a"),
        owner: owner("me"),
        client: client("me"),
        policy: 0,
        due_ms: 2_000,
        is_delay: false,
        recurrence: None,
        tags: None,
        idempotency: Some(Idempotency { hash, expires_ms: 5_000, request_hash: None }),
        sequence: None,
        payload: vec![b'p'; 2_000].into(),
        headers: None,
        schedule: None,
        expires_after_ms: 0,
        over_quota: false,
        on_conflict: Default::default(),
        timetable: None,
    });
    shard.apply(vec![Batch {
        now_ms: 1_000,
        policies: vec![three_attempts()],
        requests: vec![create],
        ..Batch::default()
    }]);
    let rows = shard.slot_rows();
    let policies = shard.policies();
    let keys: Vec<bytes::Bytes> = rows.iter().map(|(key, _)| key.clone()).collect();
    let clear = || MigrationPhase::Clear { keys: keys.clone() };
    let watermarks = shard.release(&all_slots);
    assert_eq!(shard.apply_phase(clear()), PhaseOutcome::Done);
    assert_eq!(shard.slot_rows(), []);
    for phase in Import::all(policies, rows.clone()) {
        shard.apply_phase_of(2, phase);
    }
    assert_eq!(
        shard.apply_phase(clear()),
        PhaseOutcome::Ignored,
        "a stale Clear should be ignored while the same rows are imported again"
    );
    shard.apply_phase_of(2, MigrationPhase::Acquire { slots: all_slots.clone(), watermarks });
    shard.validate();
    for stale_phase in [
        clear(),
        MigrationPhase::Track { slots: all_slots.clone() },
        MigrationPhase::Release { slots: all_slots, term: 3, copy_id: None },
        MigrationPhase::Import(Import::default()),
    ] {
        assert_eq!(shard.apply_phase(stale_phase), PhaseOutcome::Ignored);
    }
    assert!(shard.slot_rows() == rows, "all rows should be intact");
    let cancel = Request::Cancel(Cancel {
        id: id_of("a"),
        access_scope: AccessScope::Namespace(NamespaceId::DEFAULT),
        dispatch_status: DispatchStatus::NotDispatched,
        by: None,
    });
    let replies = shard
        .apply(vec![Batch { now_ms: 1_500, requests: vec![cancel], ..Batch::default() }])
        .remove(0)
        .replies;
    assert_eq!(replies, [Reply::Cancelled]);
}

#[test]
fn target_shard_adopts_source_watermarks() {
    let [_, mut target] = empty_shards();
    target.apply(vec![Batch { now_ms: 500, watermark_ms: 1_500, ..Batch::default() }]);
    let watermarks =
        MigrationWatermarks { now_ms: 900, watermark_ms: 1_400, fence: 12, restore: None };
    let slots: SlotSet = [Slot(3)].into_iter().collect();
    target.apply_phase(MigrationPhase::Acquire { slots: slots.clone(), watermarks });
    let owned: OwnedRow = target.get(&Key::owned(GROUP)).unwrap();
    assert_eq!(owned, OwnedRow { slots, last_migration: 1, fence_base: 12, ..OwnedRow::default() });
    assert_eq!(
        (target.meta.now_ms, target.meta.watermark_ms),
        (900, 1_500),
        "the target should keep the later of its own value and the source's"
    );
    boomerang_faults::on_this_thread(&[Fault::IgnoreMigrationWatermarks]);
    let [_, mut target] = empty_shards();
    target.apply_phase(MigrationPhase::Acquire { slots: SlotSet::default(), watermarks });
    boomerang_faults::on_this_thread(&[]);
    assert_eq!(target.meta.now_ms, 0, "the injected fault should ignore the watermarks");
}

/// Generates a log that a leader could propose. Client requests are arbitrary, but the leader's own
/// requests are based on the state that it has applied.
fn random_log(rng: &mut StdRng) -> Vec<Batch> {
    let policies = vec![
        three_attempts(),
        policy(Retry { attempts_max: 1, ..three_attempts().retry }),
        Policy {
            dead_letter: Some("tcp://graveyard:1".into()),
            ..policy(Retry {
                attempts_max: 2,
                interval_ms: 0,
                jitter_percent: 50,
                ..three_attempts().retry
            })
        },
    ];
    // A name is the random part of a task ID. Requests pick any name, so many refer to no task.
    let names: Vec<u64> = (0..120).collect();
    let mut unused_names = names.clone();
    let mut now_ms = 1_000;
    let mut log = Vec::new();
    let mut shard = TestShard::default();
    let mut probe = shard.probe();
    for _ in 0..200 {
        now_ms += rng.random_range(0..80);
        let policies = policies.clone();
        // The cluster is upgraded partway through the log.
        let format = if log.len() < 50 { Format::NEWEST } else { Format::NEXT };
        let mut batch = Batch {
            format,
            now_ms,
            watermark_ms: now_ms,
            history_per_namespace_max: u64::MAX,
            policies,
            ..Batch::default()
        };
        shard.apply_unvalidated(vec![batch.clone()]);
        if rng.random_ratio(1, 8) {
            probe = shard.probe();
        }
        for _ in 0..rng.random_range(0..8) {
            let id = ItemId::new(0, Slot(0), *names.choose(rng).unwrap());
            let request = random_request(rng, &shard, id, &mut unused_names, now_ms, probe);
            let Some(request) = request else { continue };
            shard.apply_unvalidated(vec![Batch {
                requests: vec![request.clone()],
                ..batch.clone()
            }]);
            batch.requests.push(request);
        }
        log.push(batch);
    }
    log
}

/// A request that refers to the task `id`, or creates one. `None` if the chosen kind of request is
/// not possible now.
fn random_request(
    rng: &mut StdRng,
    shard: &TestShard,
    id: ItemId,
    unused_names: &mut Vec<u64>,
    now_ms: InstantMs,
    probe: DueIndexProbe,
) -> Option<Request> {
    let occurrence = rng.random_range(0..3);
    let attempt = rng.random_range(1..3);
    let dispatch_status =
        *[DispatchStatus::NotDispatched, DispatchStatus::MaybeInFlight { occurrence, attempt }]
            .choose(rng)
            .unwrap();
    // Task IDs are never reused.
    let mut unused_id = || unused_names.pop().map(|name| ItemId::new(0, Slot(0), name));
    let dead_letter_id = DeadLetterId::first(id, now_ms - rng.random_range(0..40));
    let access_scope = AccessScope::Namespace(NamespaceId::DEFAULT);
    Some(match rng.random_range(0..21) {
        0..5 => random_create(rng, unused_id()?, now_ms),
        5 => Request::Cancel(Cancel { id, access_scope, dispatch_status, by: None }),
        6 => random_edit(rng, id, dispatch_status, now_ms),
        7 => Request::Pause(Pause {
            id,
            access_scope,
            dispatch_status,
            paused: rng.random_ratio(1, 2),
            note: None,
            plan: None,
        }),
        8 => Request::CatchUp(CatchUp { id, occurrence, plan: None }),
        9 => {
            let child_task = unused_id().filter(|_| shard.may_be_due(id))?;
            Request::Detach(Detach { id, occurrence, child_task, plan: None })
        }
        10 => {
            let child_task = unused_id()?;
            Request::Replay(Replay {
                dead_letter_id,
                access_scope,
                child_task,
                payload: None,
                is_retry: false,
            })
        }
        11 => Request::Purge(Purge { dead_letter_id, access_scope }),
        13 => {
            let copy = unused_id()?;
            Request::Trigger(Trigger { id, access_scope, dispatch_status, copy, idempotency: None })
        }
        14 => {
            let child_tasks: Vec<ItemId> = (0..3).filter_map(|_| unused_id()).collect();
            let from_ms = now_ms.saturating_sub(rng.random_range(0..200));
            let until_ms = now_ms;
            Request::Backfill(Backfill {
                id,
                access_scope,
                from_ms,
                until_ms,
                child_tasks,
                timetable: None,
            })
        }
        20 => Request::DueIndexProbe(probe),
        12 => {
            let hash = IdempotencyHash::new(owner("me"), "k").unwrap();
            Request::Prune(Prune {
                idempotency: vec![(now_ms.saturating_sub(10), hash)],
                ..Prune::default()
            })
        }
        _ => {
            let outcome = if rng.random_bool(0.5) {
                Outcome::Acknowledged
            } else {
                Outcome::Failed(Failure::new(FailureClass::Refused, "no"))
            };
            Request::Settle(Settle {
                id,
                occurrence,
                attempt,
                outcome,
                job_retries: 0,
                dispatched_ms: now_ms,
                plan: None,
            })
        }
    })
}

fn random_create(rng: &mut StdRng, id: ItemId, now_ms: InstantMs) -> Request {
    let mut recurrence = Recurrence::every(50);
    recurrence.missed = *[Missed::Once, Missed::Skip, Missed::All { max: 2 }].choose(rng).unwrap();
    recurrence.count = *[None, Some(4)].choose(rng).unwrap();
    let key = ["k", "l"].choose(rng).unwrap();
    let hash = IdempotencyHash::new(owner("me"), key).unwrap();
    let name = ["me", "you"].choose(rng).unwrap();
    Request::Create(Create {
        id,
        owner: owner(name),
        client: client(name),
        policy: rng.random_range(0..3),
        due_ms: now_ms + rng.random_range(0..200),
        is_delay: false,
        recurrence: rng.random_ratio(1, 2).then_some(recurrence),
        tags: rng.random_ratio(1, 4).then(|| Tags::new("n", [("k".into(), "v".into())]).unwrap()),
        idempotency: rng.random_ratio(1, 4).then_some(Idempotency {
            hash,
            expires_ms: now_ms + 300,
            request_hash: rng.random_ratio(1, 2).then_some([1; 8]),
        }),
        sequence: rng.random_ratio(1, 4).then(|| {
            let number = rng.random_range(1..20);
            SenderSequence { sender: hash, number, acknowledged_below: number.saturating_sub(5) }
        }),
        payload: vec![b'p'; *[1, 2_000].choose(rng).unwrap()].into(),
        headers: Headers::new(["", "text/plain"].choose(rng).unwrap(), "", "").unwrap(),
        expires_after_ms: if id.as_bytes()[15].is_multiple_of(3) { 500 } else { 0 },
        over_quota: rng.random_ratio(1, 20),
        on_conflict: Default::default(),
        schedule: rng.random_ratio(1, 4).then(|| {
            let definition = [rng.random_range(1..4); 16];
            NewSchedule {
                identity: Schedule { name: hash, definition },
                keeps_phase: rng.random_bool(0.5),
            }
        }),
        timetable: None,
    })
}

fn random_edit(
    rng: &mut StdRng,
    id: ItemId,
    dispatch_status: DispatchStatus,
    now_ms: InstantMs,
) -> Request {
    let due_ms = rng.random_ratio(1, 2).then(|| now_ms + rng.random_range(0..100));
    let payload =
        rng.random_ratio(1, 2).then(|| vec![b'o'; *[5, 3_000].choose(rng).unwrap()].into());
    let retry = rng.random_ratio(1, 2).then(Retry::default);
    let change = Change { due_ms, payload, retry, ..Change::default() };
    Request::Edit(Edit {
        id,
        access_scope: AccessScope::Namespace(NamespaceId::DEFAULT),
        dispatch_status,
        version: None,
        change,
    })
}

#[test]
fn client_and_api_key_lifecycle() {
    let mut rows = MemoryRows::default();
    let mut meta = ShardMetaRow::default();
    let mut submit = |request| {
        let mut overlay = Overlay::new(&rows);
        let batch = Batch { now_ms: 5, requests: vec![request], ..Batch::default() };
        let applied = apply(GroupId::SYSTEM, &mut overlay, &mut meta, batch).unwrap();
        let writes = overlay.into_writes();
        rows.store(writes);
        (applied.replies[0].clone(), rows.0.len())
    };
    let administer = |action, admin_namespace| {
        let entry = audit_entry();
        Request::Administer(Box::new(Administer {
            action,
            entry,
            admin_namespace,
            authority: None,
        }))
    };
    let put = |name: &str, hash: &str, bootstrap_secret: Option<Vec<u8>>| {
        AdminAction::PutClient(PutClient {
            client: client(name),
            password_hash: hash.into(),
            grants: Grants::one(ClientRole::Producer, NamespaceId::DEFAULT),
            policy: None,
            limits: ClientLimits::default(),
            bootstrap_secret,
        })
    };
    let key = |key_id: &str, name, replaces: Option<(&str, u64)>| {
        AdminAction::PutApiKey(PutApiKey {
            key_id: key_id.into(),
            client: client(name),
            label: String::new(),
            secret_hash: [7; 32],
            expires_ms: None,
            replaces: replaces.map(|(old_id, until_ms)| (old_id.to_owned(), until_ms)),
        })
    };
    let remove = |number| AdminAction::RemoveClient(client("orders"), ClientNumber(number));
    let other_namespace = Some(NamespaceId(7));
    let revoke = |key_id: &str| AdminAction::RemoveApiKey(key_id.into());
    // The last column is the total number of rows. Each stored action adds an audit log row, and
    // the first action also creates the access metadata row and the namespace's counters.
    for (case, action, admin_namespace, reply, rows) in [
        ("the first client", put("orders", "one", Some(vec![1])), None, Reply::Done, 4),
        ("the first client again", put("orders", "two", Some(vec![2])), None, Reply::Exists, 4),
        ("a key", key("k1", "orders", None), None, Reply::Done, 6),
        ("a key for an unknown client", key("k3", "nobody", None), None, Reply::NotFound, 6),
        ("a key rotation", key("k2", "orders", Some(("k1", 9))), None, Reply::Done, 8),
        (
            "rotation of an unknown key",
            key("k3", "orders", Some(("k9", 9))),
            None,
            Reply::NotFound,
            8,
        ),
        ("revocation from another namespace", revoke("k1"), other_namespace, Reply::OutOfScope, 8),
        ("a revocation", revoke("k1"), None, Reply::Done, 8),
        ("a repeated revocation", revoke("k1"), None, Reply::NotFound, 8),
        ("a new password keeps the keys", put("orders", "three", None), None, Reply::Done, 9),
        ("removal with the wrong number", remove(2), None, Reply::NotFound, 9),
        ("removal deletes the client's keys", remove(1), None, Reply::Done, 8),
        ("a repeated removal", remove(1), None, Reply::NotFound, 8),
    ] {
        assert_eq!(submit(administer(action, admin_namespace)), (reply, rows), "{case}");
    }
    submit(administer(put("orders", "four", None), None));
    let row = Key::client("orders").read(&rows).unwrap().unwrap();
    assert_eq!(row.number, ClientNumber(2), "a reused name should get a new client number");
}

#[test]
fn overlapping_occurrences_are_capped() {
    let mut shard =
        script::shard_after(three_attempts(), 1000, "create a due=2000 every=1 overlap");
    let limit = crate::recur::CHILD_TASKS_MAX as u64;
    for occurrence in 0..=limit {
        let child_task = ItemId::new(9, id_of("a").slot(), occurrence);
        let requests =
            vec![Request::Detach(Detach { id: id_of("a"), occurrence, child_task, plan: None })];
        shard.apply(vec![Batch {
            now_ms: 2000,
            history_per_namespace_max: u64::MAX,
            requests,
            ..Batch::default()
        }]);
    }
    assert_eq!((shard.meta.pending, shard.meta.missed), (limit + 1, 1));
    assert_eq!(shard.history(id_of("a")), format!("{limit} skipped"));
}

#[test]
fn dead_letter_copy_is_delivered() {
    let with_copy = Policy {
        dead_letter: Some("tcp://graveyard:1".into()),
        ..policy(Retry { attempts_max: 1, ..three_attempts().retry })
    };
    let mut shard = script::shard_after(with_copy, 1000, "create a due=2000 name=n");
    let submit = |shard: &mut TestShard, now_ms, requests| {
        shard
            .apply(vec![Batch {
                now_ms,
                history_per_namespace_max: u64::MAX,
                requests,
                ..Batch::default()
            }])
            .remove(0)
    };
    let settle = |id, attempt, outcome| {
        vec![Request::Settle(Settle {
            id,
            occurrence: 0,
            attempt,
            outcome,
            job_retries: 0,
            dispatched_ms: 0,
            plan: None,
        })]
    };
    let failed = || Outcome::Failed(Failure::new(FailureClass::Timeout, "timed out"));
    let applied = submit(&mut shard, 2001, settle(id_of("a"), 1, failed()));
    let Effect::Scheduled { id: copy, due_ms: 2001, .. } = applied.effects[0] else {
        panic!("{applied:?}")
    };
    let (task, _) = read_task(&shard.rows, GROUP, copy).unwrap().unwrap();
    let row: PolicyRow = shard.get(&Key::policy(GROUP, task.policy)).unwrap();
    assert_eq!(row.policy.callback.endpoint.as_str(), "graveyard:1");
    let TaskKind::Copy(copy_of) = &task.kind else { panic!("{task:?}") };
    assert_eq!(
        (copy_of.dead_letter_id, copy_of.attempts, copy_of.failure.text.as_str()),
        (dead_letter_id("a@2001"), 1, "timed out")
    );
    // Clients cannot cancel the copy. It has its own retry policy, so one failure does not end it.
    let cancel = Request::Cancel(Cancel {
        id: copy,
        access_scope: AccessScope::Namespace(NamespaceId::DEFAULT),
        dispatch_status: DispatchStatus::NotDispatched,
        by: None,
    });
    assert_eq!(submit(&mut shard, 2002, vec![cancel]).replies, [Reply::NotFound]);
    assert_eq!(submit(&mut shard, 2003, settle(copy, 1, failed())).replies, [Reply::Settled]);
    let state = |shard: &TestShard| {
        shard.get::<DeadLetterRow>(&Key::dead_letter(GROUP, dead_letter_id("a@2001"))).unwrap().copy
    };
    assert_eq!(state(&shard), CopyState::InProgress(copy));
    let applied = submit(&mut shard, 9000, settle(copy, 2, Outcome::Acknowledged));
    assert_eq!(applied.effects, [Effect::Ended { id: copy }]);
    assert_eq!(state(&shard), CopyState::Delivered);
    assert_eq!(shard.meta.dead_letters, 1, "a copy should never become a dead letter");
}

#[test]
fn cancel_targets_only_jobs_that_may_exist() {
    let to_queue =
        Policy { callback: Callback::new(Protocol::Queue, "mail").unwrap(), ..three_attempts() };
    let own_key = format!("{}/0/1", id_of("a"));
    let child_key = format!("{}/0/1/{}", id_of("a"), id_of("b"));
    // The task's options, the requests, and the idempotency key of the job to cancel, if any.
    let cases = [
        ("", "cancel a not-dispatched", None),
        ("name=n", "cancel a in-flight=0.1", Some(&own_key)),
        ("", "cancel a unknown", Some(&own_key)),
        ("", "pause a in-flight=0.1; cancel a unknown", Some(&own_key)),
        ("", "pause a not-dispatched; cancel a unknown", None),
        ("every=1000", "settle a 0.1 ok; cancel a in-flight=0.1", None),
        ("every=1000 overlap", "detach a 0 b; cancel a not-dispatched", Some(&child_key)),
        ("every=1000 schedule=n.1", "create b due=9000 every=1000 schedule=n.2", None),
        (
            "every=1000 schedule=n.1",
            "pause a in-flight=0.1; create b due=9000 every=1000 schedule=n.2",
            Some(&own_key),
        ),
    ];
    for (options, requests, key) in cases {
        let mut shard =
            script::shard_after(to_queue.clone(), 1000, &format!("create a due=2000 {options}"));
        let mut effects = Vec::new();
        for request in requests.split("; ").map(script::request) {
            effects =
                shard.apply(vec![script::batch(to_queue.clone(), 2000, request)]).remove(0).effects;
        }
        let cancellations = effects.iter().filter_map(|effect| {
            let Effect::Scheduled { id, .. } = *effect else { return None };
            let (task, cursor) = read_task(&shard.rows, GROUP, id).unwrap()?;
            task.kind.is_cancellation().then(|| (id, job_keys(id, &task, &cursor).0))
        });
        let (ids, keys): (Vec<ItemId>, Vec<String>) = cancellations.unzip();
        assert_eq!(keys, Vec::from_iter(key.cloned()), "{requests}");
        let history = shard.history(id_of("a"));
        for id in ids {
            let outcome = Outcome::Failed(Failure::new(FailureClass::BadStatus, "rejected"));
            let settle = Settle {
                id,
                occurrence: 0,
                attempt: 1,
                outcome,
                job_retries: 0,
                dispatched_ms: 0,
                plan: None,
            };
            let applied = shard
                .apply(vec![script::batch(to_queue.clone(), 2001, Request::Settle(settle))])
                .remove(0);
            assert_eq!(applied.effects, [Effect::Ended { id }], "{requests}");
            assert_eq!(shard.history(id_of("a")), history, "{requests}");
            assert_eq!(shard.meta.dead_letters, 0, "{requests}");
        }
    }
}

#[test]
fn history_is_limited_per_namespace_and_hour() {
    const HOUR: u64 = 3_600_000;
    let mut shard = TestShard::default();
    // Finishes `count` tasks of the busy client and one task of the quiet client, with a limit of
    // 40 entries. Returns the history rows of each, and the busy one's (stored, omitted) this hour.
    let finish_tasks = |shard: &mut TestShard, now_ms: u64, count: u64| {
        let mut requests = Vec::new();
        for (name, n) in
            ["busy", "quiet"].into_iter().flat_map(|name| (0..count).map(move |n| (name, n)))
        {
            let id = ItemId::new(now_ms, Slot(name.len() as u16), n);
            requests.push(Request::Create(Create {
                id,
                owner: owner(name),
                client: client(name),
                policy: 0,
                due_ms: now_ms,
                is_delay: false,
                recurrence: None,
                tags: None,
                idempotency: None,
                sequence: None,
                payload: bytes::Bytes::new(),
                headers: None,
                schedule: None,
                expires_after_ms: 0,
                over_quota: false,
                on_conflict: Default::default(),
                timetable: None,
            }));
            let outcome = Outcome::Acknowledged;
            requests.push(Request::Settle(Settle {
                id,
                occurrence: 0,
                attempt: 1,
                outcome,
                job_retries: 0,
                dispatched_ms: now_ms,
                plan: None,
            }));
            if name == "quiet" {
                break;
            }
        }
        let format = Format::NEWEST;
        let policies = vec![three_attempts()];
        shard.apply(vec![Batch {
            format,
            now_ms,
            history_per_namespace_max: 40,
            policies,
            requests,
            ..Batch::default()
        }]);
        let history_count = |name| {
            let rows = shard.rows.0.keys().filter_map(|key| {
                match StateKey::parse(key.as_ref()).unwrap().1 {
                    StateKey::History(_) => Some(shard.get::<HistoryRow>(key).unwrap().owner),
                    _ => None,
                }
            });
            rows.filter(|row_owner| *row_owner == owner(name)).count()
        };
        let used = shard
            .get(&Key::history_use(GROUP, now_ms, owner("busy")))
            .map(|HistoryUseRow { stored, omitted }| (stored, omitted));
        (history_count("busy"), history_count("quiet"), used)
    };
    assert_eq!(finish_tasks(&mut shard, HOUR + 1, 30), (30, 1, Some((30, 0))));
    assert_eq!(
        finish_tasks(&mut shard, HOUR + 2, 30),
        (39, 2, Some((39, 21))),
        "the busy client should stop at the namespace's limit, and the quiet client should not"
    );
    assert_eq!(
        finish_tasks(&mut shard, 2 * HOUR, 3),
        (42, 3, Some((3, 0))),
        "the limit should reset every hour"
    );
    let prune = shard.prune_history(2 * HOUR);
    shard.apply(vec![Batch { now_ms: 3 * HOUR, requests: vec![prune], ..Batch::default() }]);
    let remaining =
        shard.rows.0.keys().filter(|key| {
            matches!(StateKey::parse(key.as_ref()), Some((_, StateKey::HistoryUse(_))))
        });
    assert_eq!(remaining.count(), 3, "the first hour's counters should be pruned too");
}

#[test]
fn history_index_is_pruned_with_its_hour() {
    const HOUR: u64 = 3_600_000;
    let mut shard = TestShard::default();
    for ended_ms in [HOUR - 1, HOUR] {
        let id = HistoryId { task: ItemId::new(0, Slot(0), 1), occurrence: 0, ended_ms };
        let tag = boomerang_schema::keys::HistoryTag::Name("n");
        let key = Key::history_by_tag(GROUP, id.ended_ms, NamespaceId::DEFAULT, tag, id);
        shard.rows.0.insert(key.into(), codec::encode(Format::NEWEST, &()));
    }
    let requests = vec![Request::Prune(Prune { history_before: HOUR, ..Prune::default() })];
    shard.apply(vec![Batch { now_ms: 2 * HOUR, requests, ..Batch::default() }]);
    assert_eq!(shard.rows.0.len(), 1);
}

#[test]
fn history_is_optional_and_pruned_by_hour() {
    const HOUR: u64 = 3_600_000;
    let mut shard = TestShard::default();
    for hour in 0..3 {
        for history_per_namespace_max in [u64::MAX, 0] {
            let now_ms = HOUR * hour + 5;
            let id = ItemId::new(now_ms, Slot(0), history_per_namespace_max);
            let create = Create {
                id,
                owner: owner("me"),
                client: client("me"),
                policy: 0,
                due_ms: now_ms,
                is_delay: false,
                recurrence: None,
                tags: None,
                idempotency: None,
                sequence: None,
                payload: bytes::Bytes::new(),
                headers: None,
                schedule: None,
                expires_after_ms: 0,
                over_quota: false,
                on_conflict: Default::default(),
                timetable: None,
            };
            let settle = Settle {
                id,
                occurrence: 0,
                attempt: 1,
                outcome: Outcome::Acknowledged,
                job_retries: 0,
                dispatched_ms: now_ms,
                plan: None,
            };
            let requests = vec![Request::Create(create), Request::Settle(settle)];
            shard.apply(vec![Batch {
                now_ms,
                history_per_namespace_max,
                policies: vec![three_attempts()],
                requests,
                ..Batch::default()
            }]);
        }
    }
    shard.assert_only_history(3);
    let mut prune = |history_before| {
        let requests = vec![shard.prune_history(history_before)];
        shard.apply(vec![Batch { now_ms: 3 * HOUR, requests, ..Batch::default() }]);
        shard.rows.0.len()
    };
    // The rows that remain: three per hour, and two usage rows while any hour remains.
    assert_eq!((prune(HOUR - 1), prune(HOUR), prune(2 * HOUR + 9), prune(9 * HOUR)), (11, 8, 5, 0));
}

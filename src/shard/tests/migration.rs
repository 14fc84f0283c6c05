//! Copies slots while a random log keeps changing them.

use boomerang_schema::rows::migration::CopyPosition;
use boomerang_schema::table;
use bytes::Bytes;

use super::*;

fn all_slots() -> SlotSet {
    (0..SLOTS).map(Slot).collect()
}

/// The import that follows `from`, with up to `count` rows. `None` if the copy is up to date.
fn next_import(source: &TestShard, from: &CopyPosition, count: usize) -> Option<Import> {
    let rows = BTreeMap::from_iter(source.slot_rows());
    let mut to = from.clone();
    let keys: BTreeSet<Bytes> = if let Some(first) = &from.scan_from {
        let mut keys = rows.keys().filter(|key| *key >= first).cloned();
        let page = keys.by_ref().take(count).collect();
        to.scan_from = keys.next();
        page
    } else {
        let logged = table::Changes::range(GROUP).all_rows(&source.rows).unwrap();
        let logged = logged.into_iter().flat_map(|(_, keys)| keys);
        let page = Vec::from_iter(logged.skip(from.changes as usize).take(count));
        to.changes += page.len() as u64;
        page.into_iter().collect()
    };
    let rows = keys.into_iter().map(|key| (key.clone(), rows.get(&key).cloned())).collect();
    (to != *from).then(|| Import { from: from.clone(), to, policies: source.policies(), rows })
}

/// A migration whose imports are delayed and repeated.
struct Copy {
    source: TestShard,
    target: TestShard,
    position: CopyPosition,
    sent: Vec<Import>,
}

impl Copy {
    fn start(mut source: TestShard, mut target: TestShard) -> Self {
        let PhaseOutcome::Tracking(copy_source) =
            source.apply_phase(MigrationPhase::Track { slots: all_slots() })
        else {
            panic!("the source should track the slots")
        };
        let prepare = MigrationPhase::Prepare { slots: all_slots(), source: copy_source };
        let PhaseOutcome::Importing(position) = target.apply_phase(prepare) else {
            panic!("the target should start an import")
        };
        Self { source, target, position, sent: Vec::new() }
    }

    /// Returns false if there was nothing to import.
    fn import_page(&mut self, rng: &mut StdRng) -> bool {
        let Some(import) = next_import(&self.source, &self.position, rng.random_range(1..40))
        else {
            return false;
        };
        self.position = import.to.clone();
        self.sent.push(import.clone());
        assert_eq!(self.target.apply_phase(MigrationPhase::Import(import)), PhaseOutcome::Done);
        let repeated = self.sent[rng.random_range(0..self.sent.len())].clone();
        assert_eq!(
            self.target.apply_phase(MigrationPhase::Import(repeated)),
            PhaseOutcome::Ignored
        );
        let meta = &self.target.meta;
        assert_eq!((meta.pending, meta.dead_letters), (0, 0), "no row should count twice");
        true
    }

    fn release(&mut self) -> PhaseOutcome {
        let copy_id = Some(self.position.copy_id);
        self.source.apply_phase(MigrationPhase::Release { slots: all_slots(), term: 5, copy_id })
    }
}

fn clear(shard: &mut TestShard) {
    let keys = Vec::from_iter(shard.slot_rows().into_iter().map(|(key, _)| key));
    for key in keys.iter().step_by(3) {
        let outcome = shard.apply_phase(MigrationPhase::ClearRange { key: key.clone() });
        let is_deleted = || shard.slot_rows().iter().all(|(other, _)| other != key);
        assert!(outcome == PhaseOutcome::Ignored || is_deleted());
    }
    for _ in 0..2 {
        let outcome = shard.apply_phase(MigrationPhase::Clear { keys: keys.clone() });
        assert_eq!(outcome, PhaseOutcome::Done);
    }
    shard.validate();
    assert_eq!((shard.slot_rows().len(), shard.policies().len()), (0, 0));
}

/// Applies the first two thirds of a log, and starts a copy halfway. Also returns a shard that has
/// applied the same without a migration, and the rest of the log.
fn copy_during_log(rng: &mut StdRng) -> (Copy, TestShard, Vec<Batch>) {
    let mut log = random_log(rng);
    let rest = log.split_off(rng.random_range(1..log.len()));
    let during = log.split_off(rng.random_range(0..log.len()));
    let [mut source, target] = empty_shards();
    source.apply(log);
    let mut unmigrated = source.clone();
    let mut copy = Copy::start(source, target);
    for batch in during {
        if rng.random() {
            copy.import_page(rng);
        }
        let expected = unmigrated.apply(vec![batch.clone()]).remove(0).replies;
        assert_eq!(copy.source.apply(vec![batch]).remove(0).replies, expected);
    }
    (copy, unmigrated, rest)
}

#[test]
#[ignore = "ci: slow"]
fn migrated_slots_behave_like_unmigrated_ones() {
    for seed in seed::rounds(30) {
        let rng = &mut seed.rng();
        let (mut copy, mut unmigrated, rest) = copy_during_log(rng);
        let PhaseOutcome::Released(watermarks) = copy.release() else {
            panic!("the source should release the slots")
        };
        let ShardMetaRow { now_ms, watermark_ms, .. } = copy.source.meta;
        assert_eq!(
            watermarks,
            MigrationWatermarks { now_ms, watermark_ms, fence: 5, restore: None }
        );
        while copy.import_page(rng) {}
        let Copy { mut source, mut target, .. } = copy;
        let too_late = source.apply_phase(MigrationPhase::Abandon { slots: all_slots() });
        assert_eq!(too_late, PhaseOutcome::Done);
        for _ in 0..2 {
            let acquire = MigrationPhase::Acquire { slots: all_slots(), watermarks };
            let PhaseOutcome::Acquired(totals) = target.apply_phase(acquire) else {
                panic!("the target should acquire the slots")
            };
            source.apply_phase(MigrationPhase::Deduct(totals));
            assert_eq!((source.meta.pending, source.meta.dead_letters), (0, 0));
        }
        assert!(target.slot_rows() == source.slot_rows(), "the copy should be exact");
        target.validate();
        clear(&mut source);

        for batch in rest {
            let source_replies = source.apply(vec![batch.clone()]).remove(0).replies;
            let is_rejected =
                |reply: &Reply| matches!(reply, Reply::WrongShard | Reply::Stale | Reply::Done);
            assert!(
                source_replies.iter().all(is_rejected),
                "the source must reject requests: {source_replies:?}"
            );
            let expected = unmigrated.apply(vec![batch.clone()]).remove(0).replies;
            assert_eq!(
                target.apply(vec![batch]).remove(0).replies,
                expected,
                "replies should match the unmigrated shard"
            );
        }
        // Ignore expired idempotency keys. The target groups them into different expiry rows,
        // which this log's prune requests do not name.
        let live_rows = |shard: &TestShard| {
            let mut rows = shard.slot_rows();
            rows.retain(|(key, value)| {
                let is_idempotency_key = matches!(
                    StateKey::parse(&[&[0, 1], &key[..]].concat()),
                    Some((_, StateKey::Idempotency(_)))
                );
                !is_idempotency_key
                    || codec::decode::<IdempotencyRow>(value).unwrap().expires_ms
                        > shard.meta.now_ms
            });
            rows
        };
        assert!(
            live_rows(&target) == live_rows(&unmigrated),
            "state should match the unmigrated shard"
        );
        assert_eq!(
            (target.meta.pending, target.meta.dead_letters),
            (unmigrated.meta.pending, unmigrated.meta.dead_letters)
        );
    }
}

#[test]
fn abandoned_copy_leaves_no_trace() {
    for seed in seed::rounds(2) {
        let (mut copy, unmigrated, _) = copy_during_log(&mut seed.rng());
        let abandon = || MigrationPhase::Abandon { slots: all_slots() };
        assert_eq!(copy.source.apply_phase(abandon()), PhaseOutcome::Abandoned);
        assert_eq!(copy.release(), PhaseOutcome::Abandoned);
        copy.target.apply_phase(abandon());
        clear(&mut copy.target);
        copy.source.validate();
        assert!(copy.source.slot_rows() == unmigrated.slot_rows());
        assert_eq!(table::Changes::range(GROUP).all_rows(&copy.source.rows).unwrap(), []);
    }
}

#[test]
fn source_that_was_rolled_back_does_not_release_its_slots() {
    let [source, target] = empty_shards();
    let mut copy = Copy::start(source, target);
    let requests = vec![Request::RaiseFence(RaiseFence { now_ms: 7, initial_shards: 1 })];
    copy.source.apply(vec![Batch { requests, ..Batch::default() }]);
    assert_eq!(copy.release(), PhaseOutcome::Ignored);
    let tracking = copy.source.apply_phase(MigrationPhase::Track { slots: all_slots() });
    assert_eq!(tracking, PhaseOutcome::Tracking(CopySource { copy_id: 7, restore: None }));
    assert_eq!(copy.release(), PhaseOutcome::Ignored);
}

#[test]
fn injected_fault_leaves_the_copy_outdated() {
    boomerang_faults::on_this_thread(&[Fault::DropMigratedChange]);
    let is_detected = seed::rounds(30).any(|seed| {
        let rng = &mut seed.rng();
        let (mut copy, ..) = copy_during_log(rng);
        while copy.import_page(rng) {}
        copy.target.slot_rows() != copy.source.slot_rows()
    });
    boomerang_faults::on_this_thread(&[]);
    assert!(is_detected);
}

#[test]
fn no_migration_begins_after_a_cancellation() {
    let rows = MemoryRows::default();
    let mut overlay = Overlay::new(&rows);
    let mut meta = ShardMetaRow::default();
    let mut reply_to = |request| {
        let batch = Batch { requests: vec![request], ..Batch::default() };
        apply(GroupId::SYSTEM, &mut overlay, &mut meta, batch).unwrap().replies.remove(0)
    };
    let administer = |action| {
        let entry = audit_entry();
        let change = Administer { authority: None, action, entry, admin_namespace: None };
        Request::Administer(Box::new(change))
    };
    let slot_move = boomerang_core::Slots::even(1).next_move(2).unwrap();
    let phase = MapPhase::Begin(slot_move);
    let begin = Request::SlotMapUpdate(Box::new(SlotMapUpdate { initial_shards: 1, phase }));
    reply_to(administer(AdminAction::SetShardCount(2, 1)));
    reply_to(administer(AdminAction::CancelRebalance));
    assert_eq!(reply_to(begin.clone()), Reply::Exists);
    reply_to(administer(AdminAction::SetShardCount(2, 1)));
    assert_eq!(reply_to(begin), Reply::Done);
}

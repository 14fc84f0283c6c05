//! Tests of the history feed. A model test checks its guarantee across failovers, slot migrations,
//! rollbacks, disabled periods and trimming.

use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::{
    FeedContent, FeedEntryRow, FeedLimits, FeedOutcome, FeedPosition, FeedRecord, FeedRow,
    FeedSetting, FeedSettingsRow, FeedSubject, GapReason,
};
use boomerang_schema::table::StateKey;
use rand::SeedableRng;

use super::*;
use crate::feed::{Cursor, FeedRequest, FeedRows, Gap, Page, Query, find_trim, read};

const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;
const LIMITS: FeedLimits = FeedLimits { retention_ms: 800, bytes_max: 2_000 };

fn enabled(namespace: NamespaceId) -> FeedSettingsRow {
    let feeds = [(namespace, FeedSetting { limits: LIMITS, since_ms: 1 })].into();
    FeedSettingsRow { version: 1, feeds }
}

fn configure(settings: FeedSettingsRow) -> Request {
    Request::Feed(Box::new(FeedRequest::Configure(settings)))
}

/// Enables the namespace's feed in a shard.
pub(crate) fn enable(rows: &mut MemoryRows, meta: &mut ShardMetaRow, namespace: NamespaceId) {
    let mut overlay = Overlay::new(&*rows);
    let requests = vec![configure(enabled(namespace))];
    apply(GROUP, &mut overlay, meta, Batch { now_ms: 1, requests, ..Batch::default() }).unwrap();
    let writes = overlay.into_writes();
    rows.store(writes);
}

fn entries(rows: &MemoryRows) -> Vec<FeedEntryRow> {
    let is_entry =
        |key: &Key| matches!(StateKey::parse(key.as_ref()), Some((_, StateKey::FeedEntry(_))));
    let entries = rows.0.iter().filter(|(key, _)| is_entry(key));
    entries.map(|(_, value)| codec::decode(value).unwrap()).collect()
}

/// All stored records, in order.
pub(crate) fn records(rows: &MemoryRows) -> Vec<FeedRecord> {
    let records = entries(rows).into_iter().filter_map(|entry| match entry.content {
        FeedContent::Record(record) => Some(*record),
        FeedContent::Gap { .. } => None,
    });
    records.collect()
}

pub(crate) fn kind(record: &FeedRecord) -> &'static str {
    match record.subject {
        FeedSubject::Task { .. } => "task",
        FeedSubject::TaskAttempt { .. } => "attempt",
        FeedSubject::DeadLetter { .. } | FeedSubject::JobDeadLetter { .. } => "dead letter",
        FeedSubject::Job(_) => "job",
        FeedSubject::JobAttempt(_) => "job attempt",
        FeedSubject::Run { .. } => "run",
    }
}

/// An entry whose occurrences are not added to the task history.
fn batch_at(now_ms: InstantMs, request: Request) -> Batch {
    Batch { history_per_namespace_max: 0, ..script::batch(three_attempts(), now_ms, request) }
}

fn with_feed_rows<T>(shard: &TestShard, use_rows: impl FnOnce(&FeedRows<'_>) -> T) -> T {
    use_rows(&FeedRows { group: GROUP, namespace: NAMESPACE, rows: &shard.rows })
}

fn read_page(shard: &TestShard, cursor: Cursor, limit: usize, now_ms: InstantMs) -> Page {
    let rollback_ms = shard.meta.rollback_ms;
    let query = Query { cursor, limit, bytes_max: 1_500, now_ms, rollback_ms };
    with_feed_rows(shard, |rows| read(rows, query)).unwrap()
}

/// Runs requests in script syntax, one second apart, on a shard with a feed.
fn shard_after(requests: &[&str]) -> TestShard {
    let mut shard = TestShard::default();
    enable(&mut shard.rows, &mut shard.meta, NAMESPACE);
    for (second, request) in (1..).zip(requests) {
        shard.apply_unvalidated(vec![batch_at(second * 1_000, script::request(request))]);
    }
    shard
}

#[test]
fn occurrences_are_recorded_under_the_id_that_the_receiver_sees() {
    let shard = shard_after(&[
        "create a due=1000 every=500 missed=skip",
        "settle a 0.1 ok",
        "cancel a not-dispatched",
        "create b due=4900 every=10000 overlap",
        "detach b 0 c",
        "settle c 0.1 ok",
    ]);
    let describe = |record: &FeedRecord| match record.subject {
        FeedSubject::Task { occurrence, count, is_recurring: true } => {
            format!("{} {occurrence}+{count} {:?}", name_of(record.id), record.outcome)
        }
        _ => format!("{} {}", name_of(record.id), kind(record)),
    };
    assert_eq!(
        records(&shard.rows).iter().map(describe).collect::<Vec<_>>(),
        [
            "a attempt",
            "a 0+1 Succeeded",
            "a 1+2 Skipped",
            "a 3+1 Cancelled",
            "b attempt",
            "b 0+1 Succeeded"
        ]
    );
}

#[test]
fn other_namespaces_are_not_recorded() {
    let mut shard = shard_after(&[]);
    let owner = Owner { namespace: NamespaceId(9), ..owner("me") };
    let Request::Create(create) = script::request("create a due=5") else { panic!() };
    let requests =
        [Request::Create(Create { owner, ..create }), script::request("settle a 0.1 ok")];
    let applied = shard.apply_unvalidated(requests.map(|request| batch_at(9, request)).into());
    assert_eq!(applied[1].replies, [Reply::Settled]);
    assert_eq!(records(&shard.rows), []);
}

#[test]
fn cursor_from_another_feed_gets_a_gap_and_all_records() {
    let shard = shard_after(&["create a due=5", "settle a 0.1 ok"]);
    let position = |epoch, number| FeedPosition { epoch, number };
    for position in [position(0, 7), position(1, 7), position(u64::MAX, u64::MAX)] {
        let page = read_page(&shard, Cursor { position, read_until_ms: 5 }, 10, 3_000);
        let reasons: Vec<GapReason> = page.gaps.iter().map(|gap| gap.reason).collect();
        assert_eq!((reasons, page.records.len()), (vec![GapReason::Rollback], 2), "{position:?}");
    }
}

#[test]
fn shard_that_lost_its_whole_feed_reports_a_gap() {
    let mut shard = TestShard::default();
    let raise_fence = Request::RaiseFence(RaiseFence { now_ms: 500, initial_shards: 1 });
    let configure = configure(enabled(NAMESPACE));
    shard.apply_unvalidated(vec![batch_at(500, raise_fence), batch_at(600, configure)]);
    let page = read_page(&shard, Cursor::default(), 10, 700);
    let [gap] = page.gaps[..] else { panic!("expected one gap: {page:?}") };
    assert_eq!((gap.reason, gap.from_ms, gap.until_ms), (GapReason::Rollback, 1, 600));
}

#[test]
fn outdated_settings_are_ignored() {
    let mut shard = shard_after(&[]);
    let disabled = FeedSettingsRow { version: 2, ..FeedSettingsRow::default() };
    for settings in [disabled, enabled(NAMESPACE)] {
        shard.apply_unvalidated(vec![batch_at(9, configure(settings))]);
        assert!(!shard.meta.has_feeds && !read_page(&shard, Cursor::default(), 0, 9).is_enabled);
    }
}

/// A record that the model expects: its shard, time, task, kind and outcome.
type Finish = (usize, InstantMs, ItemId, &'static str, FeedOutcome);

/// Everything that a backup contains.
#[derive(Clone)]
struct Cluster {
    leaders: [TestShard; 2],
    /// The system shard's settings.
    settings: FeedSettingsRow,
    /// The shard that owns all slots.
    owner: usize,
    migrations: u64,
    /// The next attempt of each unfinished task.
    attempts: BTreeMap<ItemId, u32>,
}

struct Model {
    now_ms: InstantMs,
    cluster: Cluster,
    /// Each shard's follower, and the entries that it has not applied yet.
    followers: [(TestShard, Vec<Batch>); 2],
    backup: Option<Cluster>,
    /// Finished work that is still unread, even if a rollback has undone it.
    unread: Vec<Finish>,
    cursors: [Cursor; 2],
    positions: BTreeSet<(usize, FeedPosition)>,
    gaps: Vec<(usize, Gap)>,
}

impl Model {
    fn submit(&mut self, shard: usize, request: Request) -> Reply {
        let batch = batch_at(self.now_ms, request);
        let (_, unapplied) = &mut self.followers[shard];
        unapplied.push(batch.clone());
        self.cluster.leaders[shard].apply_unvalidated(vec![batch]).remove(0).replies.remove(0)
    }

    fn submit_feed(&mut self, shard: usize, request: FeedRequest) {
        self.submit(shard, Request::Feed(Box::new(request)));
    }

    fn create(&mut self) {
        let Request::Create(create) = script::request("create a due=5") else { panic!() };
        let id = ItemId::new(self.now_ms, Slot(7), 0);
        self.submit(self.cluster.owner, Request::Create(Create { id, ..create }));
        self.cluster.attempts.insert(id, 1);
    }

    /// Ends the oldest task's attempt, or cancels the task.
    fn finish(&mut self, outcome: FeedOutcome) {
        let Some((id, attempt)) = self.cluster.attempts.pop_first() else { return };
        let (text, kinds) = match outcome {
            FeedOutcome::Succeeded => ("settle a 0.1 ok", vec!["attempt", "task"]),
            FeedOutcome::Failed if attempt < 3 => {
                self.cluster.attempts.insert(id, attempt + 1);
                ("settle a 0.1 failed", vec!["attempt"])
            }
            FeedOutcome::Failed => ("settle a 0.1 failed", vec!["attempt", "task", "dead letter"]),
            _ => ("cancel a not-dispatched", vec!["task"]),
        };
        let request = match script::request(text) {
            Request::Settle(settle) => Request::Settle(Settle { id, attempt, ..settle }),
            Request::Cancel(cancel) => Request::Cancel(Cancel { id, ..cancel }),
            _ => unreachable!(),
        };
        let shard = self.cluster.owner;
        let now_ms = self.now_ms;
        self.unread.extend(kinds.into_iter().map(|kind| (shard, now_ms, id, kind, outcome)));
        // A new leader, or the slot's previous owner, may repeat the request.
        for shard in [shard, shard, 1 - shard] {
            self.submit(shard, request.clone());
        }
    }

    /// Lets the follower catch up, and checks that it could take over with the leader's state.
    fn fail_over(&mut self, shard: usize) -> Result<(), String> {
        let (follower, log) = &mut self.followers[shard];
        follower.apply_unvalidated(std::mem::take(log));
        if *follower != self.cluster.leaders[shard] {
            return Err("the replicas differ".to_owned());
        }
        Ok(())
    }

    fn migrate(&mut self) {
        let from = self.cluster.owner;
        let to = 1 - self.cluster.owner;
        self.cluster.migrations += 1;
        let number = self.cluster.migrations;
        let phase =
            |phase| Request::Migration(Box::new(Migration { number, initial_shards: 1, phase }));
        let slots: SlotSet = (0..SLOTS).map(Slot).collect();
        self.submit(to, phase(MigrationPhase::ConfigureFeeds(self.cluster.settings.clone())));
        let release =
            phase(MigrationPhase::Release { slots: slots.clone(), term: 1, copy_id: None });
        let Reply::Migration(outcome) = self.submit(from, release) else { panic!() };
        let PhaseOutcome::Released(watermarks) = *outcome else { panic!() };
        let source = &self.cluster.leaders[from];
        let rows = source.slot_rows();
        let policies = source.policies();
        let keys = rows.iter().map(|(key, _)| key.clone()).collect();
        for import in Import::all(policies, rows) {
            self.submit(to, phase(import));
        }
        self.submit(to, phase(MigrationPhase::Acquire { slots, watermarks }));
        self.submit(from, phase(MigrationPhase::Clear { keys }));
        self.cluster.owner = to;
    }

    fn set_enabled(&mut self, is_enabled: bool) {
        let feeds = if is_enabled { enabled(NAMESPACE).feeds } else { BTreeMap::new() };
        self.cluster.settings =
            FeedSettingsRow { version: self.cluster.settings.version + 1, feeds };
        for shard in 0..2 {
            self.submit(shard, configure(self.cluster.settings.clone()));
        }
    }

    /// Returns to the backup, by a restore or as if the later log entries had been lost.
    fn roll_back(&mut self, is_restore: bool) {
        let Some(backup) = self.backup.clone() else { return };
        self.cluster = backup;
        for shard in 0..2 {
            if is_restore {
                self.cluster.leaders[shard].restore(self.now_ms);
            } else {
                let now_ms = self.now_ms;
                self.submit(shard, Request::RaiseFence(RaiseFence { now_ms, initial_shards: 1 }));
            }
            self.followers[shard] = (self.cluster.leaders[shard].clone(), Vec::new());
        }
    }

    fn trim(&mut self, shard: usize) -> Result<(), String> {
        let leader = &self.cluster.leaders[shard];
        let key = Key::feed(GROUP, NAMESPACE);
        let Some(feed) = leader.get::<FeedRow>(&key) else { return Ok(()) };
        let trim =
            with_feed_rows(leader, |rows| find_trim(rows, &feed, LIMITS.bytes_max, self.now_ms));
        if let Some(trim) = trim.unwrap() {
            // The repeated request must be ignored.
            for _ in 0..2 {
                self.submit_feed(shard, FeedRequest::Trim(trim));
            }
        }
        let leader = &self.cluster.leaders[shard];
        let feed = leader.get::<FeedRow>(&key).unwrap();
        let entries = entries(&leader.rows);
        let bytes: u64 = entries.iter().map(FeedEntryRow::bytes).sum();
        let is_old = |entry: &FeedEntryRow| entry.at_ms + 2 * LIMITS.retention_ms < self.now_ms;
        if bytes != feed.bytes || bytes > LIMITS.bytes_max || entries.iter().any(is_old) {
            return Err(format!("{feed:?} was not trimmed correctly: {entries:?}"));
        }
        Ok(())
    }

    /// Reads a page, and returns the backlog.
    fn read(&mut self, shard: usize, limit: usize) -> Result<u64, String> {
        let page = read_page(&self.cluster.leaders[shard], self.cursors[shard], limit, self.now_ms);
        for (position, at_ms, record) in page.records {
            if !self.positions.insert((shard, position)) {
                return Err(format!("{position:?} was read twice"));
            }
            let finish = (shard, at_ms, record.id, kind(&record), record.outcome);
            let index = self.unread.iter().position(|unread| *unread == finish);
            self.unread.remove(index.ok_or_else(|| format!("{finish:?} is unexpected"))?);
        }
        self.gaps.extend(page.gaps.into_iter().map(|gap| (shard, gap)));
        self.cursors[shard] = page.cursor;
        Ok(page.backlog)
    }
}

/// Checks that everything that finishes is read exactly once, or lies in a gap. If `is_lossy` is
/// false, nothing happens that justifies a gap, and there must be none.
fn simulate(rng: &mut StdRng, is_lossy: bool) -> Result<(), String> {
    let leaders = empty_shards();
    let settings = enabled(NAMESPACE);
    let mut model = Model {
        now_ms: 10,
        followers: leaders.clone().map(|shard| (shard, Vec::new())),
        cluster: Cluster { leaders, settings, owner: 0, migrations: 0, attempts: BTreeMap::new() },
        backup: None,
        unread: Vec::new(),
        cursors: Default::default(),
        positions: BTreeSet::new(),
        gaps: Vec::new(),
    };
    // The second shard is added later, and gets the settings with its first slots.
    model.submit(0, configure(enabled(NAMESPACE)));
    for _ in 0..400 {
        model.now_ms += rng.random_range(2..40);
        let shard = rng.random_range(0..2);
        let may_lose = is_lossy && model.cluster.migrations > 0;
        match rng.random_range(0..100) {
            0..20 => model.create(),
            20..30 => model.finish(FeedOutcome::Succeeded),
            30..50 => model.finish(FeedOutcome::Failed),
            50..54 => model.finish(FeedOutcome::Cancelled),
            54..58 => model.fail_over(shard)?,
            58..61 => model.migrate(),
            61..73 if is_lossy => model.trim(shard)?,
            73..75 if may_lose => model.set_enabled(rng.random_bool(0.6)),
            75..78 if may_lose => model.backup = Some(model.cluster.clone()),
            78 => model.roll_back(rng.random_bool(0.5)),
            79..82 => model.submit_feed(shard, FeedRequest::MarkRollback(NAMESPACE)),
            _ => {
                model.read(shard, rng.random_range(0..8))?;
            }
        }
    }
    model.now_ms += 2;
    model.set_enabled(true);
    for shard in 0..2 {
        model.submit_feed(shard, FeedRequest::MarkRollback(NAMESPACE));
        while model.read(shard, 10)? > 0 {}
    }
    if !is_lossy && !model.gaps.is_empty() {
        return Err(format!("unjustified gaps: {:?}", model.gaps));
    }
    for finish in &model.unread {
        let (finish_shard, finish_ms, ..) = *finish;
        let covers = |(shard, gap): &(usize, Gap)| {
            *shard == finish_shard && (gap.from_ms..=gap.until_ms).contains(&finish_ms)
        };
        if !model.gaps.iter().any(covers) {
            return Err(format!("{finish:?} is missing, and lies in no gap"));
        }
    }
    Ok(())
}

#[test]
fn every_finish_is_read_once_or_lies_in_a_gap() {
    for seed in seed::rounds(10) {
        for is_lossy in [false, true] {
            assert_eq!(simulate(&mut seed.rng(), is_lossy), Ok(()), "lossy: {is_lossy}");
        }
    }
}

#[test]
fn model_detects_feed_faults() {
    for (fault, symptom) in
        [(Fault::ReuseFeedPositions, "read twice"), (Fault::HideExpiredRecords, "lies in no gap")]
    {
        boomerang_faults::on_this_thread(&[fault]);
        let is_detected = (0..30).any(|seed| {
            let result = simulate(&mut StdRng::seed_from_u64(seed), true);
            result.is_err_and(|error| error.contains(symptom))
        });
        boomerang_faults::on_this_thread(&[]);
        assert!(is_detected, "{fault:?} should be detected");
    }
}

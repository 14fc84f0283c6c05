//! Crash tests that kill a child process, either at a chosen point or at a random one.
//!
//! The child is this test binary, running one of the [`MODES`] as selected by an environment
//! variable. It reports on stdout each operation that the store has acknowledged. The parent sends
//! SIGKILL, reopens the store and checks that nothing acknowledged was lost.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_schema::rows::Applied;
use boomerang_store::Store;
use boomerang_store::export::Staging;
use boomerang_testkit::seed;
use futures::StreamExt;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fixture::{StoreFixture, append, apply, copy_dir};
use super::log::read_all_entries;
use super::model::{GroupModel, TERM, group_rows};
use crate::log_store::LogStore;
use crate::types::{TypeConfig, Vote, log_id};

const GROUP: GroupId = GroupId(1);
const CHURN_GROUPS: [GroupId; 3] = [GroupId(1), GroupId(2), GroupId(3)];

const MODE_VAR: &str = "BOOMERANG_TEST_CHILD";
const DIR_VAR: &str = "BOOMERANG_TEST_DIR";
const SEED_VAR: &str = "BOOMERANG_TEST_SEED";

type Mode = (&'static str, fn(&Path, u64));

/// The workloads that a child can run, by name.
const MODES: [Mode; 5] = [
    ("churn", |dir, seed| run(churn(dir, seed))),
    ("purge", |dir, seed| run(purge(dir, seed))),
    ("stage", |dir, seed| run(stage(dir, seed, false))),
    ("ingest", |dir, seed| run(stage(dir, seed, true))),
    ("groups", |dir, seed| run(super::groups::serve_until_killed(dir, seed))),
];

fn run(workload: impl Future<Output = ()>) {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(workload);
}

#[test]
#[ignore = "manual: entry point of the child processes that the crash tests kill"]
fn manual_child_process() {
    let mode = std::env::var(MODE_VAR).expect("this test must be started by Child::start");
    let dir = std::env::var(DIR_VAR).unwrap();
    let seed = std::env::var(SEED_VAR).unwrap().parse().unwrap();
    let (_, workload) = MODES.iter().find(|(name, _)| *name == mode).expect("unknown child mode");
    workload(Path::new(&dir), seed);
}

/// Sends a line to the parent. The child may be killed before the parent reads it.
pub fn report(line: &str) {
    let mut out = std::io::stdout().lock();
    // The test harness writes to the same stream without ending its line, so start a new one.
    writeln!(out, "\n@{line}").and_then(|()| out.flush()).expect("failed to write to the parent");
}

pub async fn report_and_wait_for_kill(line: &str) {
    report(line);
    std::future::pending::<()>().await;
}

pub struct Child {
    process: std::process::Child,
    out: BufReader<std::process::ChildStdout>,
}

impl Child {
    pub fn start(mode: &str, dir: &Path, seed: u64) -> Self {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "tests::crash::manual_child_process",
                "--ignored",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(MODE_VAR, mode)
            .env(DIR_VAR, dir)
            .env(SEED_VAR, seed.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let out = BufReader::new(process.stdout.take().unwrap());
        Self { process, out }
    }

    /// Reads the child's next report. Returns `None` once the child has exited.
    pub fn next_report(&mut self) -> Option<String> {
        loop {
            let mut line = String::new();
            if self.out.read_line(&mut line).unwrap() == 0 {
                return None;
            }
            // A killed process may leave its last line incomplete.
            if let Some(message) = line.strip_prefix('@').and_then(|line| line.strip_suffix('\n')) {
                return Some(message.to_owned());
            }
        }
    }

    pub fn wait_for(&mut self, expected: &str) {
        while self
            .next_report()
            .unwrap_or_else(|| panic!("the child exited before reporting {expected}"))
            != expected
        {}
    }

    /// Sends SIGKILL and returns the reports that had not been read yet.
    pub fn kill(mut self) -> Vec<String> {
        self.process.kill().unwrap();
        let reports = std::iter::from_fn(|| self.next_report()).collect();
        let status = self.process.wait().unwrap();
        assert!(status.code().is_none(), "the child exited before it was killed: {status}");
        reports
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Appends, applies, flushes and purges in three groups concurrently until the process is killed.
/// Entries are applied before they are synced.
async fn churn(dir: &Path, seed: u64) {
    let fixture = Arc::new(StoreFixture::open(dir));
    let flusher_store = fixture.store.clone();
    std::thread::spawn(move || {
        loop {
            flusher_store.flush_state(true).unwrap();
        }
    });
    let groups = CHURN_GROUPS.map(|group| tokio::spawn(churn_group(fixture.clone(), group, seed)));
    futures::future::join_all(groups).await;
}

/// Opens a group's log. If the state is ahead of it, purges it up to the state, as openraft does.
async fn recovered_log(fixture: &StoreFixture, group: GroupId) -> LogStore {
    let mut log = fixture.log(group);
    let last = log.get_log_state().await.unwrap().last_log_id;
    if let Some(applied) = fixture.state_machine(group).applied().filter(|id| Some(*id) > last) {
        log.purge(applied).await.unwrap();
    }
    log
}

async fn churn_group(fixture: Arc<StoreFixture>, group: GroupId, seed: u64) {
    let mut log = recovered_log(&fixture, group).await;
    let mut machine = fixture.state_machine(group);
    let next = log.get_log_state().await.unwrap().last_log_id.map_or(0, |id| id.index + 1);
    let applied = machine.applied_state().await.unwrap().0.map_or(0, |id| id.index + 1);
    let tail = futures::stream::iter(log.try_get_log_entries(applied..next).await.unwrap());
    machine.apply(tail.map(|entry| Ok((entry, None))).boxed()).await.unwrap();
    let mut model = GroupModel::at(seed, group, next);
    model.assert_stored(&fixture.store);

    let term = log.read_vote().await.unwrap().map_or(1, |vote| vote.leader_id.term + 1);
    log.save_vote(&Vote::new(term, 1)).await.unwrap();
    report(&format!("vote {} {term}", group.0));
    let mut rng = StdRng::seed_from_u64(seed ^ next);
    let mut pending_syncs = Vec::new();
    loop {
        let entries = model.next_entries(rng.random_range(1..6));
        let (done, flushed) = TypeConfig::oneshot();
        log.append(entries.clone(), IOFlushed::signal(done)).await.unwrap();
        let last = entries.last().unwrap().log_id.index;
        apply(&mut machine, entries).await;
        pending_syncs.push(tokio::spawn(async move {
            flushed.await.unwrap().unwrap();
            report(&format!("synced {} {last}", group.0));
        }));
        if pending_syncs.len() > 8 {
            futures::future::join_all(pending_syncs.drain(..)).await;
        }
        if rng.random_ratio(1, 20) {
            // Request a purge up to any applied index, durable or not. The log store must ensure
            // that the purge is safe.
            let purged = rng.random_range(last.saturating_sub(30)..=last);
            log.purge(log_id(TERM, purged)).await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "ci: slow"]
async fn state_matches_applied_index_after_random_kills() {
    let seed = seed::one();
    let mut rng = seed.rng();
    let temp = tempfile::tempdir().unwrap();
    // The highest number reported so far, by kind of report ("vote" or "synced") and group.
    let mut acknowledged: BTreeMap<(String, u16), u64> = BTreeMap::new();
    let mut unapplied_cases = 0;
    let mut purged_cases = 0;
    for round in 0..10 {
        let mut child = Child::start("churn", temp.path(), *seed);
        let mut reports = Vec::new();
        let kill_after = rng.random_range(6..250);
        while reports.len() < kill_after {
            reports.push(
                child
                    .next_report()
                    .unwrap_or_else(|| panic!("round {round}: the child failed, see above")),
            );
        }
        reports.extend(child.kill());
        for line in &reports {
            let [kind, group, number] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let highest =
                acknowledged.entry((kind.to_owned(), group.parse().unwrap())).or_default();
            *highest = (*highest).max(number.parse().unwrap());
        }
        // Check a copy, so that the next child opens a store that was not closed cleanly.
        let crashed_copy = copy_dir(temp.path());
        let fixture = StoreFixture::open(crashed_copy.path());
        for group in CHURN_GROUPS {
            let max_acknowledged =
                |kind: &str| acknowledged.get(&(kind.to_owned(), group.0)).copied().unwrap_or(0);
            let mut log = recovered_log(&fixture, group).await;
            let entries = read_all_entries(&mut log).await;
            let state = log.get_log_state().await.unwrap();
            let last = state.last_log_id.map_or(0, |id| id.index);
            assert!(
                last >= max_acknowledged("synced"),
                "round {round} {group}: log ends at {last}, but {} was synced",
                max_acknowledged("synced")
            );
            let vote = log.read_vote().await.unwrap().unwrap().leader_id.term;
            assert!(
                vote >= max_acknowledged("vote"),
                "round {round} {group}: the reported vote should survive, found term {vote}"
            );

            let mut machine = fixture.state_machine(group);
            let applied = machine.applied_state().await.unwrap().0;
            let applied_next = applied.map_or(0, |id| id.index + 1);
            assert!(
                state.last_purged_log_id <= applied,
                "round {round} {group}: the state should cover every purged entry"
            );
            GroupModel::at(*seed, group, applied_next).assert_stored(&fixture.store);
            // The log contains the entries generated from the seed, and replaying its tail yields
            // the final state.
            let mut model = GroupModel::at(*seed, group, last + 1 - entries.len() as u64);
            assert_eq!(entries, model.next_entries(entries.len() as u64));
            let tail = entries.into_iter().filter(|entry| entry.log_id.index >= applied_next);
            apply(&mut machine, tail).await;
            model.assert_stored(&fixture.store);
            unapplied_cases += u32::from(applied_next <= last);
            purged_cases += u32::from(state.last_purged_log_id.is_some());
        }
    }
    assert!(
        unapplied_cases > 0 && purged_cases > 0,
        "the kills should cover both unapplied entries and purged logs, got {unapplied_cases} and \
         {purged_cases} cases"
    );
}

/// Parameters of the purge test: entries appended, last index purged, and entries flushed before
/// the purge.
const APPENDED_ENTRIES: u64 = 60;
const PURGED_UP_TO: u64 = 49;
const FLUSHED_ENTRIES: u64 = 20;

async fn purge(dir: &Path, seed: u64) {
    let fixture = StoreFixture::open(dir);
    let mut log = fixture.log(GROUP);
    let mut machine = fixture.state_machine(GROUP);
    let entries = GroupModel::new(seed, GROUP).next_entries(APPENDED_ENTRIES);
    append(&mut log, &entries).await;
    let mut entries = entries.into_iter();
    apply(&mut machine, entries.by_ref().take(FLUSHED_ENTRIES as usize)).await;
    fixture.store.flush_state(true).unwrap();
    apply(&mut machine, entries).await;
    let durable = fixture.store.durable_applied(GROUP).unwrap();
    assert_eq!(
        durable,
        Some(Applied { term: TERM, index: FLUSHED_ENTRIES - 1 }),
        "later entries should be applied in memory only"
    );
    log.purge(log_id(TERM, PURGED_UP_TO)).await.unwrap();
    fixture.writer.wait_until_written().await.unwrap();
    report_and_wait_for_kill("purged").await;
}

#[tokio::test]
async fn purge_never_outruns_durable_state() {
    let temp = tempfile::tempdir().unwrap();
    let seed = seed::one();
    let mut child = Child::start("purge", temp.path(), *seed);
    child.wait_for("purged");
    child.kill();
    let fixture = StoreFixture::open(temp.path());
    let mut log = fixture.log(GROUP);
    let mut machine = fixture.state_machine(GROUP);
    let entries = read_all_entries(&mut log).await;
    assert_eq!(
        entries.len() as u64,
        APPENDED_ENTRIES - PURGED_UP_TO - 1,
        "the purge should still take effect"
    );
    let applied = machine.applied_state().await.unwrap().0.map(|id| id.index);
    assert!(
        applied >= Some(PURGED_UP_TO),
        "the state should cover the entries purged up to {PURGED_UP_TO}, but is at {applied:?}"
    );
    apply(&mut machine, entries.into_iter().filter(|entry| Some(entry.log_id.index) > applied))
        .await;
    GroupModel::at(*seed, GROUP, APPENDED_ENTRIES).assert_stored(&fixture.store);
}

/// Number of entries that `GROUP` and `NEIGHBOUR` each apply before the snapshot is staged.
const ENTRIES_BEFORE: u64 = 50;
/// Number of entries that the snapshot covers.
const ENTRIES_AFTER: u64 = 300;
const NEIGHBOUR: GroupId = GroupId(2);

/// Stages a snapshot of `GROUP` and ingests it. Unless `ingest` is set, waits for the kill halfway
/// through staging.
async fn stage(dir: &Path, seed: u64, ingest: bool) {
    let fixture = StoreFixture::open(dir);
    apply(
        &mut fixture.state_machine(GROUP),
        GroupModel::new(seed, GROUP).next_entries(ENTRIES_BEFORE),
    )
    .await;
    apply(
        &mut fixture.state_machine(NEIGHBOUR),
        GroupModel::new(seed, NEIGHBOUR).next_entries(ENTRIES_BEFORE),
    )
    .await;
    fixture.store.flush_state(true).unwrap();
    let rows = snapshot_rows(seed);
    let mut staging =
        Staging::start(&fixture.store, GROUP, dir.join("staging").join("in")).unwrap();
    let (first, second) = rows.split_at(rows.len() / 2);
    staging.add(first).unwrap();
    if !ingest {
        report_and_wait_for_kill("half").await;
    }
    staging.add(second).unwrap();
    let staged = staging.finish().unwrap();
    report("staged");
    staged.ingest().unwrap();
    report_and_wait_for_kill("ingested").await;
}

/// The snapshot's rows: the state of the same group after a different sequence of entries.
fn snapshot_rows(seed: u64) -> Vec<boomerang_store::Row> {
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let entries = GroupModel::new(seed + 1, GROUP).next_entries(ENTRIES_AFTER);
    futures::executor::block_on(apply(&mut fixture.state_machine(GROUP), entries));
    group_rows(&fixture.store, GROUP)
}

fn assert_before(store: &Store, seed: u64) {
    GroupModel::at(seed, GROUP, ENTRIES_BEFORE).assert_stored(store);
    GroupModel::at(seed, NEIGHBOUR, ENTRIES_BEFORE).assert_stored(store);
}

fn assert_after(store: &Store, seed: u64) {
    GroupModel::at(seed + 1, GROUP, ENTRIES_AFTER).assert_stored(store);
    GroupModel::at(seed, NEIGHBOUR, ENTRIES_BEFORE).assert_stored(store);
}

#[tokio::test]
async fn kill_during_snapshot_staging_keeps_state_and_allows_retry() {
    let temp = tempfile::tempdir().unwrap();
    let seed = seed::one();
    let mut child = Child::start("stage", temp.path(), *seed);
    child.wait_for("half");
    child.kill();
    let dir = temp.path().join("staging").join("in");
    assert!(dir.exists(), "the kill should leave staging files behind");
    let fixture = StoreFixture::open(temp.path());
    assert_before(&fixture.store, *seed);
    let mut staging = Staging::start(&fixture.store, GROUP, dir.clone()).unwrap();
    staging.add(&snapshot_rows(*seed)).unwrap();
    staging.finish().unwrap().ingest().unwrap();
    assert_after(&fixture.store, *seed);
    assert!(!dir.exists(), "the staging directory should be removed");
}

#[tokio::test]
async fn snapshot_ingest_is_atomic_across_kill() {
    let seed = seed::one();
    // The ingest runs between the "staged" and "ingested" reports.
    for wait_for in ["staged", "staged", "staged", "ingested"] {
        let temp = tempfile::tempdir().unwrap();
        let mut child = Child::start("ingest", temp.path(), *seed);
        child.wait_for(wait_for);
        let reports = child.kill();
        let is_ingested = wait_for == "ingested" || reports.iter().any(|line| line == "ingested");
        let fixture = StoreFixture::open(temp.path());
        let applied = fixture.state_machine(GROUP).applied_state().await.unwrap().0.unwrap().index;
        println!("killed after '{wait_for}': applied {applied}");
        if is_ingested || applied == ENTRIES_AFTER - 1 {
            assert_after(&fixture.store, *seed);
        } else {
            assert_before(&fixture.store, *seed);
        }
    }
}

//! Tests of the Raft log: durability, recovery from a torn write, and consistency between cached and
//! stored entries.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_shard::{Batch, Request};
use boomerang_store::LogWrite;
use boomerang_testkit::seed;
use futures::{StreamExt, TryStreamExt, poll};
use openraft::entry::{Entry, EntryPayload};
use openraft::storage::{
    IOFlushed, RaftLogReader, RaftLogStorage, RaftStateMachine, StorageHelper,
};
use openraft::type_config::TypeConfigExt;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::fixture::{StoreFixture, append, apply, copy_dir};
use super::model::{GroupModel, TERM, group_rows};
use crate::log_store::{LogStore, READ_AHEAD_BYTES_MAX, payload_bytes};
use crate::types::{Command, LogEntry, TypeConfig, Vote, log_id};

const GROUP: GroupId = GroupId(1);

/// Reads all entries and asserts that there is no gap between the last purged index and the end of
/// the log.
pub async fn read_all_entries(log: &mut LogStore) -> Vec<LogEntry> {
    let state = log.get_log_state().await.unwrap();
    let entries = log.try_get_log_entries(..).await.unwrap();
    let first = state.last_purged_log_id.map_or(0, |id| id.index + 1);
    for (expected, entry) in (first..).zip(&entries) {
        assert_eq!(entry.log_id.index, expected, "the log should have no gap");
    }
    let last = entries.last().map(|entry| entry.log_id);
    assert_eq!(
        state.last_log_id,
        last.or(state.last_purged_log_id),
        "last_log_id should match the last entry"
    );
    entries
}

#[tokio::test]
async fn vote_is_durable_when_save_returns() {
    let temp = tempfile::tempdir().unwrap();
    let (fixture, syncer) = StoreFixture::open_unsynced(temp.path());
    let mut log = fixture.log(GROUP);
    for term in 1..4 {
        let previous_vote = Vote::new(term - 1, 1);
        let vote = Vote::new_committed(term, 1);
        let mut vote_log = log.clone();
        let mut saved = Box::pin(vote_log.save_vote(&vote));
        assert!(poll!(&mut saved).is_pending(), "save_vote must wait for the sync");
        let found =
            StoreFixture::open(copy_dir(temp.path()).path()).log(GROUP).read_vote().await.unwrap();
        assert_eq!(found.map(|vote| vote.leader_id), (term > 1).then_some(previous_vote.leader_id));
        syncer.round();
        saved.await.unwrap();
        let after_cut = copy_dir(temp.path());
        assert_eq!(
            StoreFixture::open(after_cut.path()).log(GROUP).read_vote().await.unwrap(),
            Some(vote)
        );
    }
    assert_eq!(log.read_vote().await.unwrap(), Some(Vote::new_committed(3, 1)));
}

#[tokio::test]
async fn power_cut_keeps_synced_entries_without_gaps() {
    let seed = seed::one();
    let temp = tempfile::tempdir().unwrap();
    let (fixture, syncer) = StoreFixture::open_unsynced(temp.path());
    let mut log = fixture.log(GROUP);
    let entries = GroupModel::new(*seed, GROUP).next_entries(40);
    for (part, chunk) in entries.chunks(10).enumerate() {
        let (done, mut flushed) = TypeConfig::oneshot();
        log.append(chunk.to_vec(), IOFlushed::signal(done)).await.unwrap();
        assert_eq!(
            log.try_get_log_entries(10 * part as u64..).await.unwrap(),
            chunk,
            "entries should be readable before the sync"
        );
        assert!(poll!(&mut flushed).is_pending(), "the callback must wait for the sync");
        let after_cut = copy_dir(temp.path());
        assert_eq!(
            read_all_entries(&mut StoreFixture::open(after_cut.path()).log(GROUP)).await,
            entries[..10 * part]
        );
        syncer.round();
        flushed.await.expect("the sync should invoke the callback").unwrap();
        let after_cut = copy_dir(temp.path());
        assert_eq!(
            read_all_entries(&mut StoreFixture::open(after_cut.path()).log(GROUP)).await,
            entries[..10 * (part + 1)]
        );
    }
}

/// A quorum can commit entries before this replica has synced them, and RocksDB may flush their
/// rows at any time.
#[tokio::test]
async fn state_that_is_ahead_of_the_log_counts_as_a_snapshot() {
    let temp = tempfile::tempdir().unwrap();
    let (fixture, syncer) = StoreFixture::open_unsynced(temp.path());
    let mut log = fixture.log(GROUP);
    let seed = seed::one();
    let entries = GroupModel::new(*seed, GROUP).next_entries(60);
    log.append(entries[..20].to_vec(), IOFlushed::noop()).await.unwrap();
    syncer.round();
    log.append(entries[20..40].to_vec(), IOFlushed::noop()).await.unwrap();
    apply(&mut fixture.state_machine(GROUP), entries[..40].to_vec()).await;
    fixture.store.flush_state(true).unwrap();

    let after_cut = copy_dir(temp.path());
    let recovered = StoreFixture::open(after_cut.path());
    let (mut log, mut machine) = (recovered.log(GROUP), recovered.state_machine(GROUP));
    assert_eq!(read_all_entries(&mut log).await, entries[..20]);
    StorageHelper::new(&mut log, &mut machine).with_id(1).get_initial_state().await.unwrap();
    assert_eq!(log.get_log_state().await.unwrap().last_log_id, Some(entries[39].log_id));
    append(&mut log, &entries[40..]).await;
    assert_eq!(read_all_entries(&mut recovered.log(GROUP)).await, entries[40..]);
    apply(&mut machine, entries[40..].to_vec()).await;
    GroupModel::at(*seed, GROUP, 60).assert_stored(&recovered.store);
}

#[tokio::test]
async fn existing_log_bytes_are_counted_after_restart() {
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let bytes = |log: &LogStore| {
        log.segments().lock().ages(Instant::now()).map(|(_, bytes)| bytes).sum::<u64>()
    };
    let mut log = fixture.log(GROUP);
    log.append(GroupModel::new(*seed::one(), GROUP).next_entries(50), IOFlushed::noop())
        .await
        .unwrap();
    let appended_bytes = bytes(&log);
    let mut reopened = fixture.log(GROUP);
    assert_eq!(bytes(&reopened), 0, "the log has not been scanned yet");
    for _ in 0..2 {
        reopened.get_log_state().await.unwrap();
        assert_eq!(
            bytes(&reopened),
            appended_bytes,
            "repeated calls at startup must not count bytes twice"
        );
    }
}

#[tokio::test]
async fn entry_ages_survive_restart() {
    // Each case gives the entries' leader timestamps in minutes (0 for none), and the index of the
    // last entry that counts as ten minutes old after a restart.
    for (minutes, last_old) in [
        ((1..=32).collect(), Some(19)),
        (vec![1, 2, 3], None),
        (vec![1, 0, 20, 0], Some(0)),
        (vec![1, 90, 2, 3], None),
        ([vec![1; 4], vec![20; 28]].concat(), Some(3)),
    ] {
        let temp = tempfile::tempdir().unwrap();
        let fixture = StoreFixture::open(temp.path());
        let entries = (0..).zip(&minutes).map(|(index, minute): (u64, &u64)| {
            let batch = Batch { now_ms: minute * 60_000, ..Batch::default() };
            let payload = EntryPayload::Normal(Command(batch.encode(64)));
            Entry { log_id: log_id(TERM, index), payload }
        });
        fixture
            .log(GROUP)
            .append(entries.collect::<Vec<LogEntry>>(), IOFlushed::noop())
            .await
            .unwrap();
        let mut reopened = fixture.log(GROUP);
        reopened.get_log_state().await.unwrap();
        let found = reopened
            .segments()
            .lock()
            .last_index_older_than(Duration::from_secs(600), Instant::now());
        assert_eq!(found, last_old, "entry timestamps in minutes: {minutes:?}");
    }
}

/// Ways in which a crash can corrupt the tail of a file that was being written.
#[derive(Debug, Clone, Copy)]
enum Corruption {
    Truncate,
    Zeros,
    Garbage,
    /// Flips one bit and leaves the rest intact.
    BitFlip,
}

fn corrupt_file(path: &Path, offset: u64, len: u64, kind: Corruption, rng: &mut StdRng) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    match kind {
        Corruption::Truncate => file.set_len(offset).unwrap(),
        Corruption::Zeros => file.write_all_at(&vec![0; (len - offset) as usize], offset).unwrap(),
        Corruption::Garbage => {
            let bytes: Vec<u8> = (offset..len).map(|_| rng.random()).collect();
            file.write_all_at(&bytes, offset).unwrap();
        }
        Corruption::BitFlip => {
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset).unwrap();
            file.write_all_at(&[byte[0] ^ 1 << rng.random_range(0..8)], offset).unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "ci: slow"]
async fn torn_log_loses_only_entries_after_tear() {
    let seed = seed::one();
    let mut rng = seed.rng();
    let temp = tempfile::tempdir().unwrap();
    let (fixture, syncer) = StoreFixture::open_unsynced(temp.path());
    let groups = [GroupId(1), GroupId(2)];
    let mut logs = groups.map(|group| fixture.log(group));
    let mut machines = groups.map(|group| fixture.state_machine(group));
    let entries = groups.map(|group| GroupModel::new(*seed, group).next_entries(90));
    // The first third of the entries is in the flushed state. The second is only synced, and the
    // last is not synced.
    let mut log_ends = Vec::new();
    for part in 0..9 {
        for group in 0..2 {
            let chunk = &entries[group][part * 10..(part + 1) * 10];
            logs[group].append(chunk.to_vec(), IOFlushed::noop()).await.unwrap();
            apply(&mut machines[group], chunk.to_vec()).await;
        }
        match part {
            2 | 5 => syncer.round(),
            8 => fixture.store.log().flush().unwrap(),
            _ => continue,
        }
        if part == 2 {
            fixture.store.flush_state(true).unwrap();
        }
        log_ends.push(fixture.store.log().end().unwrap());
    }
    let [(_, flushed), (_, synced), (segment, len)] = <[_; 3]>::try_from(log_ends).unwrap();

    // Indexed by `in_unsynced_tail`.
    let mut lost_entries = [0; 2];
    for round in 0..48 {
        let kind =
            [Corruption::Truncate, Corruption::Zeros, Corruption::Garbage, Corruption::BitFlip]
                [round % 4];
        let in_unsynced_tail = round % 3 != 0;
        let offset = if in_unsynced_tail {
            rng.random_range(synced..len)
        } else {
            rng.random_range(flushed..len)
        };
        let torn = copy_dir(temp.path());
        corrupt_file(&torn.path().join("db").join(&segment), offset, len, kind, &mut rng);
        let fixture = StoreFixture::open(torn.path());
        for (group, entries) in groups.into_iter().zip(&entries) {
            let found = read_all_entries(&mut fixture.log(group)).await;
            let min_entries = if offset >= synced { 60 } else { 30 };
            assert!(
                found.len() >= min_entries,
                "{kind:?} at {offset} of {len}: {min_entries} entries should survive, found {}",
                found.len()
            );
            assert_eq!(
                found,
                entries[..found.len()],
                "{kind:?} at {offset}: the log should be a prefix"
            );
            lost_entries[usize::from(in_unsynced_tail)] += 90 - found.len();
            let applied =
                fixture.state_machine(group).applied_state().await.unwrap().0.unwrap().index;
            assert_eq!(applied, 29, "the state should match the last flush");
            GroupModel::at(*seed, group, 30).assert_stored(&fixture.store);
            // The remaining log can be replayed on top of that state.
            let mut machine = fixture.state_machine(group);
            apply(&mut machine, found[30..].to_vec()).await;
            GroupModel::at(*seed, group, found.len() as u64).assert_stored(&fixture.store);
        }
    }
    assert!(
        lost_entries.iter().all(|count| *count > 0),
        "the corruption should lose some entries: {lost_entries:?}"
    );
}

#[tokio::test]
async fn log_gap_is_reported_as_corruption() {
    let seed = seed::one();
    let entries = GroupModel::new(*seed, GROUP).next_entries(200);
    // Reads start at index 5 and take 64 entries at a time. The gap is in the middle of the first
    // batch, at its end, or at the start of the next one.
    for missing in [10, 68, 69] {
        let temp = tempfile::tempdir().unwrap();
        let fixture = StoreFixture::open(temp.path());
        append(&mut fixture.log(GROUP), &entries).await;
        let key = Key::log_entry(GROUP, missing);
        let until = Key::log_entry(GROUP, missing + 1);
        fixture.store.write_log(vec![LogWrite::DeleteRange(key.into(), until.into())]).unwrap();
        // A new log store starts with an empty cache.
        let mut log = fixture.log(GROUP);
        let expected = format!("entry {missing} is missing");
        let error = log.try_get_log_entries(5..).await.unwrap_err().to_string();
        assert!(error.contains(&expected), "{error}");
        let stream = log.entries_stream(5..).await;
        let error = stream.try_collect::<Vec<_>>().await.unwrap_err().to_string();
        assert!(error.contains(&expected), "{error}");
    }
}

/// The cache of recent entries must match the disk after any sequence of purges, truncations and
/// appends.
#[tokio::test]
#[ignore = "ci: slow"]
async fn cached_entries_match_disk() {
    let seed = seed::one();
    let mut rng = seed.rng();
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let mut log = fixture.log(GROUP);
    let mut model: BTreeMap<u64, LogEntry> = BTreeMap::new();
    let mut next = 0;
    let mut purged = None;
    let mut term = TERM;
    for step in 0..400 {
        match rng.random_range(0..10) {
            0 if !model.is_empty() => {
                let index = rng.random_range(model.keys().next().copied().unwrap()..next);
                purged = Some(model[&index].log_id);
                log.purge(model[&index].log_id).await.unwrap();
                // A second purge up to a lower index has no effect.
                let lower_index = rng.random_range(0..=index);
                log.purge(log_id(TERM, lower_index)).await.unwrap();
                model = model.split_off(&(index + 1));
            }
            1 if !model.is_empty() => {
                let index = rng.random_range(model.keys().next().copied().unwrap()..next);
                let last = index
                    .checked_sub(1)
                    .map(|index| model.get(&index).map_or(purged, |entry| Some(entry.log_id)));
                log.truncate_after(last.flatten()).await.unwrap();
                model.split_off(&index);
                next = index;
                term += 1;
            }
            _ => {
                let entries: Vec<LogEntry> = (0..rng.random_range(1..30))
                    .map(|offset| {
                        let bytes = match rng.random_range(0..20) {
                            0..=16 => rng.random_range(0..100),
                            17 | 18 => 60_000,
                            _ => 600_000,
                        };
                        // The first byte must be a valid format number, as in a real command.
                        let payload = vec![Format::OLDEST.0; bytes];
                        let payload = EntryPayload::Normal(Command(payload.into()));
                        Entry { log_id: log_id(term, next + offset), payload }
                    })
                    .collect();
                log.append(entries.clone(), IOFlushed::noop()).await.unwrap();
                next += entries.len() as u64;
                model.extend(entries.into_iter().map(|entry| (entry.log_id.index, entry)));
            }
        }
        let first = model.keys().next().copied().unwrap_or(next);
        assert_eq!(
            log.get_log_state().await.unwrap().last_log_id,
            model.values().last().map(|e| e.log_id).or(purged)
        );
        for _ in 0..4 {
            let from = rng.random_range(first.saturating_sub(5)..=next);
            let until = rng.random_range(from..=next + 3);
            let expected: Vec<&LogEntry> =
                model.range(from..until).map(|(_, entry)| entry).collect();
            let found = log.try_get_log_entries(from..until).await.unwrap();
            assert!(found.iter().eq(expected.iter().copied()), "step {step}: {from}..{until}");
            let stream: Vec<LogEntry> =
                log.entries_stream(from..until).await.try_collect().await.unwrap();
            assert!(
                stream.iter().map(payload_bytes).sum::<usize>() <= READ_AHEAD_BYTES_MAX,
                "commands beyond the limit should not be read ahead"
            );
            let loaded = stream.into_iter().map(|entry| log.load_command(entry).unwrap());
            assert_eq!(Vec::from_iter(loaded), found);
            if from >= first && from < next && until > from {
                let limited = log.limited_get_log_entries(from, until).await.unwrap();
                assert!(
                    !limited.is_empty() && limited == found[..limited.len()],
                    "step {step}: {from}..{until}"
                );
                let bytes: usize = limited
                    .iter()
                    .skip(1)
                    .map(|e| if let EntryPayload::Normal(c) = &e.payload { c.0.len() } else { 0 })
                    .sum();
                assert!(bytes <= 1024 * 1024, "a replication batch must respect the size limit");
            }
        }
    }
    // Check again with an empty cache.
    let found = read_all_entries(&mut fixture.log(GROUP)).await;
    assert!(found.iter().eq(model.values()));
}

#[tokio::test]
async fn rows_match_applied_index() {
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let seed = seed::one();
    let mut model = GroupModel::new(*seed, GROUP);
    let mut machine = fixture.state_machine(GROUP);
    // One `apply` call may span several writes. The rows must be correct after each call.
    for count in [1, 1, 7, 300, 2] {
        apply(&mut machine, model.next_entries(count)).await;
        model.assert_stored(&fixture.store);
    }
    assert!(group_rows(&fixture.store, GroupId(2)).is_empty());
    drop(machine);
    // If the stream fails, the store contains a prefix of its entries (possibly empty), never a
    // partially applied entry.
    let mut machine = fixture.state_machine(GROUP);
    let before = model.next_index;
    let entries: Vec<_> =
        model.next_entries(20).into_iter().map(|entry| Ok((entry, None))).collect();
    let failing_entries = entries.into_iter().chain([Err(std::io::Error::other("cut off"))]);
    machine.apply(futures::stream::iter(failing_entries).boxed()).await.unwrap_err();
    let applied = fixture.state_machine(GROUP).applied_state().await.unwrap().0.unwrap().index;
    GroupModel::at(*seed, GROUP, applied + 1).assert_stored(&fixture.store);
    assert!(applied + 1 >= before);
}

/// A replica that is catching up gets any number of entries in one `apply` call.
#[tokio::test]
async fn large_entries_are_written_before_apply_ends() {
    let temp = tempfile::tempdir().unwrap();
    let fixture = StoreFixture::open(temp.path());
    let mut model = GroupModel::new(1, GROUP);
    let mut machine = fixture.state_machine(GROUP);
    apply(&mut machine, model.next_entries(1)).await;
    // The first request of the first batch creates a task.
    let mut batch = model.next_batch();
    let Request::Create(create) = &mut batch.requests[0] else { panic!("expected a new task") };
    create.payload = vec![0; 2 << 20].into();
    let payload = EntryPayload::Normal(Command(batch.encode(64)));
    let entry = Entry { log_id: log_id(TERM, 1), payload };
    let entries = [Ok((entry, None)), Err(std::io::Error::other("cut off"))];
    machine.apply(futures::stream::iter(entries).boxed()).await.unwrap_err();
    assert_eq!(fixture.state_machine(GROUP).applied(), Some(log_id(TERM, 1)));
}

#[tokio::test]
async fn log_scan_ends_at_its_size_limit() {
    let temp = tempfile::tempdir().unwrap();
    let store = StoreFixture::open(temp.path()).store.clone();
    let key = |index| Key::log_entry(GROUP, index);
    let rows = (0..10).map(|index| LogWrite::Put(key(index).into(), vec![0; 400]));
    store.write_log(rows.collect()).unwrap();
    for (bytes_max, expected) in [(1, 1), (1_000, 3), (10_000, 10)] {
        let rows = store.scan_log_bytes(&key(0), &Key::log_end(GROUP), 64, bytes_max).unwrap();
        assert_eq!(rows.len(), expected, "with a limit of {bytes_max} bytes");
    }
}

use std::sync::atomic::AtomicBool;

use boomerang_core::GroupId;
use rand::{Rng, SeedableRng};

use super::files::Directory;
use super::test_util::model::{self, Coverage};
use super::test_util::simulated::{Crash, SimulatedFiles};
use super::*;

const SMALL_SEGMENT: usize = 4096;

fn entry(group: u16, index: u64) -> Key {
    Key::log_entry(GroupId(group), index).into()
}

fn put(group: u16, index: u64) -> LogWrite {
    LogWrite::Put(entry(group, index), index.to_le_bytes().repeat(12))
}

fn purge(group: u16, below: u64) -> LogWrite {
    LogWrite::DeleteRange(entry(group, 0), entry(group, below))
}

fn entries(log: &Log, group: u16) -> Result<Vec<Row>, StoreError> {
    log.scan(entry(group, 0).as_ref(), entry(group, u64::MAX).as_ref(), usize::MAX, usize::MAX)
}

fn open(files: &SimulatedFiles) -> Log {
    Log::open(files.clone(), SMALL_SEGMENT).unwrap()
}

#[test]
fn random_scripts_match_the_model() {
    let mut coverage = Coverage::default();
    for seed in 0..300 {
        let mut script = [0; 800];
        SmallRng::seed_from_u64(seed).fill_bytes(&mut script);
        model::run(&script, &mut coverage);
    }
    let Coverage { torn_crashes, detected_losses, spares_seen } = coverage;
    assert!(torn_crashes.min(detected_losses).min(spares_seen) > 100, "{coverage:?}");
}

#[test]
fn idle_and_lagging_groups_do_not_keep_old_segments() {
    let files = SimulatedFiles::default();
    let log = open(&files);
    log.write(&[put(1, 0)]).unwrap();
    for index in 0..5_000 {
        log.write(&[put(2, index), purge(2, index)]).unwrap();
        if index % 10 == 0 {
            log.write(&[put(3, index)]).unwrap();
            log.compact().unwrap();
        }
    }
    let (bytes, live_bytes) = log.state.lock().index.bytes();
    assert!(bytes <= 2 * live_bytes + 3 * SMALL_SEGMENT, "{bytes} bytes for {live_bytes}");
    log.sync().unwrap();
    assert!(files.list().unwrap().len() <= bytes / SMALL_SEGMENT + 3);
    let log = open(&files.crash(Crash::PowerLoss));
    assert_eq!([1, 2, 3].map(|group| entries(&log, group).unwrap().len()), [1, 1, 500]);
}

#[test]
fn failure_of_any_operation_ends_all_writes_and_loses_nothing_synced() {
    for operations in 0..60 {
        let files = SimulatedFiles::default();
        let log = open(&files);
        files.fail_after(operations);
        let store = |index| {
            let filler = LogWrite::Put(entry(2, 0), vec![0; SMALL_SEGMENT / 2]);
            log.write(&[put(1, index), filler])
                .and_then(|()| log.sync())
                .and_then(|()| log.compact())
        };
        let stored = (0..100).take_while(|index| store(*index).is_ok()).count();
        assert!(stored < 100, "operation {operations} should have failed");
        // The disk works again, but may have dropped the data.
        assert!(log.write(&[]).is_err() && log.sync().is_err(), "after operation {operations}");
        let recovered = open(&files.crash(Crash::PowerLoss));
        assert_eq!(recovered.missing(), 0);
        assert!(entries(&recovered, 1).unwrap().len() >= stored);

        // A restart without a reboot still finds that data in the page cache.
        let files = files.crash(Crash::Kill);
        let restarted = open(&files);
        restarted.write(&[put(3, 0)]).and_then(|()| restarted.sync()).unwrap();
        let rebooted = open(&files.crash(Crash::PowerLoss));
        assert_eq!(rebooted.missing(), 0, "after operation {operations}");
        assert_eq!(entries(&rebooted, 1).unwrap(), entries(&restarted, 1).unwrap());
    }
}

#[test]
fn damaged_record_without_changes_loses_nothing() {
    // The records are: a put, an empty one, a sync record, a put, and a sync record.
    for distance in 1..=2 * record::HEADER_BYTES + 8 {
        let files = SimulatedFiles::default();
        let log = open(&files);
        log.write(&[put(1, 0)]).and_then(|()| log.write(&[])).and_then(|()| log.sync()).unwrap();
        let (name, end) = log.end().unwrap();
        log.write(&[put(1, 1)]).and_then(|()| log.sync()).unwrap();
        files.open(&name, true).unwrap().write(end - distance as u64, &[0xff]).unwrap();
        let log = open(&files.crash(Crash::Kill));
        assert_eq!((log.missing(), entries(&log, 1).unwrap().len()), (0, 2), "{distance}");
    }
}

#[test]
fn discarding_replaces_every_file_and_keeps_the_live_rows() {
    let files = SimulatedFiles::default();
    let log = open(&files);
    (0..400).for_each(|index| log.write(&[put(1, index)]).unwrap());
    log.write(&[purge(1, 390)]).and_then(|()| log.sync()).and_then(|()| log.compact()).unwrap();
    let old_files = files.list().unwrap();
    assert!(old_files.iter().any(|name| name.starts_with(SPARE_PREFIX)), "{old_files:?}");
    log.discard_files().unwrap();
    assert!(log.is_discarding());
    log.compact().unwrap();
    assert!(!log.is_discarding());
    let kept = |name: &String| old_files.contains(name) || name.starts_with(SPARE_PREFIX);
    assert_eq!(files.list().unwrap().into_iter().find(kept), None);
    assert_eq!(entries(&open(&files.crash(Crash::PowerLoss)), 1).unwrap().len(), 10);
}

#[test]
fn sparing_compaction_frees_only_dead_segments() {
    let files = SimulatedFiles::default();
    let log = open(&files);
    (0..400).for_each(|index| log.write(&[put(1, index)]).unwrap());
    log.sync().unwrap();
    let before = log.written_segments();
    log.compact_sparingly().unwrap();
    assert_eq!(log.written_segments(), before);
    log.write(&[purge(1, 390)]).and_then(|()| log.compact_sparingly()).unwrap();
    assert!(log.written_segments().len() < before.len() / 2, "{:?}", log.written_segments());
    assert_eq!(entries(&log, 1).unwrap().len(), 10);
}

#[test]
fn corruption_after_startup_fails_the_read() {
    let files = SimulatedFiles::default();
    let log = open(&files);
    log.write(&[put(1, 1)]).and_then(|()| log.flush()).unwrap();
    let (name, end) = log.end().unwrap();
    files.open(&name, true).unwrap().write(end - 1, &[1]).unwrap();
    assert!(entries(&log, 1).unwrap_err().is_corruption());
}

#[test]
fn small_writes_rarely_grow_the_file() {
    let temp = tempfile::tempdir().unwrap();
    let log = Log::open(Directory(temp.path().into()), SEGMENT_BYTES).unwrap();
    let mut sizes = Vec::new();
    for index in 0..2_000 {
        log.write(&[put(1, index)]).and_then(|()| log.flush()).unwrap();
        sizes.push(temp.path().join(log.end().unwrap().0).metadata().unwrap().len());
    }
    sizes.dedup();
    assert_eq!(sizes, [256 * 1024, 512 * 1024]);
}

#[test]
fn reads_follow_rows_that_a_compaction_moves() {
    let files = SimulatedFiles::default();
    let log = open(&files);
    log.write(&[put(1, 7)]).unwrap();
    let expected = entries(&log, 1).unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(entries(&log, 1).unwrap(), expected);
            }
        });
        let filler = [LogWrite::Put(entry(2, 0), vec![0; SMALL_SEGMENT]), purge(2, 1)];
        let result = (0..3_000).try_for_each(|_| log.write(&filler).and_then(|()| log.compact()));
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
}

//! Compares the log with a map while a script writes, crashes and corrupts it. The unit tests run
//! random scripts, and the fuzz target `raft_log` searches for ones that fail.

use std::collections::BTreeMap;

use boomerang_schema::keys::Key;

use super::simulated::{Crash, SimulatedFiles};
use crate::log::files::Files;
use crate::log::{Log, LogWrite, Row};

/// Small, so that a short script recycles segments.
const SEGMENT_BYTES: usize = 1024;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Counts the events of a script, so that a test can check that they have all occurred.
#[derive(Debug, Default)]
pub struct Coverage {
    pub torn_crashes: usize,
    pub detected_losses: usize,
    pub spares_seen: usize,
}

struct Model {
    files: SimulatedFiles,
    log: Log,
    /// The rows after each record, by sequence number.
    history: Vec<Rows>,
}

fn all_rows(log: &Log) -> Vec<Row> {
    log.scan(&[], &[u8::MAX], usize::MAX, usize::MAX).expect("the log should be readable")
}

fn open(files: &SimulatedFiles) -> Log {
    Log::open(files.clone(), SEGMENT_BYTES).expect("the log should open")
}

impl Model {
    fn rows(&self) -> &Rows {
        self.history.last().expect("the history starts with an empty log")
    }

    fn write(&mut self, changes: &[LogWrite]) {
        let mut rows = self.rows().clone();
        for change in changes {
            match change {
                LogWrite::Put(key, value) => {
                    drop(rows.insert(key.as_ref().to_vec(), value.clone()))
                }
                LogWrite::DeleteRange(from, until) => {
                    rows.retain(|key, _| !(from.as_ref()..until.as_ref()).contains(&&key[..]));
                }
            }
        }
        self.log.write(changes).expect("the write should succeed");
        self.history.push(rows);
    }

    fn compact(&mut self) {
        self.log.compact().expect("the compaction should succeed");
        self.count_own_records();
    }

    fn sync(&mut self) {
        self.log.sync().expect("the sync should succeed");
        self.count_own_records();
    }

    /// The records that the log adds by itself change no row.
    fn count_own_records(&mut self) {
        let records = usize::try_from(self.log.state.lock().index.sequence).expect("few records");
        self.history.resize(records + 1, self.rows().clone());
    }

    fn assert_rows(&self) {
        assert_eq!(all_rows(&self.log), Vec::from_iter(self.rows().clone()));
    }

    /// Crashes after `operations` changes to the disk, during a compaction or a sync. Returns
    /// whether some but not all of the unsynced records have survived.
    fn crash(&mut self, crash: Crash, operations: usize) -> bool {
        let synced = self.log.synced();
        self.files.crash_after(operations);
        self.compact();
        self.sync();
        let written = self.log.synced();
        self.files = self.files.crash(crash);
        self.log = open(&self.files);
        let recovered = self.log.synced();
        assert_eq!(self.log.missing(), 0, "a crash should not look like lost data");
        assert!((synced..=written).contains(&recovered), "{recovered} of {synced}..={written}");
        self.history.truncate(usize::try_from(recovered).expect("few records") + 1);
        self.assert_rows();
        synced < recovered && recovered < written
    }

    /// On a copy of the disk, flips the bits of `mask` in one byte of a file, or removes the file
    /// if `mask` is 0. Returns whether the log has reported a loss.
    fn corrupt(&mut self, file: u8, offset: usize, mask: u8) -> bool {
        let before_last_sync = self.log.synced();
        self.write(&[]);
        self.sync();
        let files = self.files.crash(Crash::PowerLoss);
        let names = files.list().expect("no failure is injected");
        let Some(name) = names.get(usize::from(file) % names.len().max(1)) else { return false };
        let file = files.open(name, true).expect("the file exists");
        let mut byte = [0];
        if mask == 0 {
            files.remove(name).expect("the file exists");
        } else if file.read(offset as u64, &mut byte).is_ok() {
            file.write(offset as u64, &[byte[0] ^ mask]).expect("no failure is injected");
        }
        let log = open(&files);
        let is_hidden = log.missing() == 0 && log.synced() < before_last_sync;
        assert!(!is_hidden || mask == 0, "corruption before the last sync looks like a torn write");
        // The marker file detects a log that merely ends early.
        if log.missing() == 0 && log.synced() == self.log.synced() {
            assert_eq!(all_rows(&log), Vec::from_iter(self.rows().clone()), "an undetected loss");
        }
        // An operator may accept the loss. What remains must then be an ordinary log.
        log.write(&[]).and_then(|()| log.sync()).expect("the write should succeed");
        let reopened = open(&files.crash(Crash::PowerLoss));
        assert_eq!((reopened.missing(), all_rows(&reopened)), (0, all_rows(&log)));
        log.missing() > 0
    }
}

/// Panics if the log differs from the model. Every four bytes of `script` are one step.
pub fn run(script: &[u8], coverage: &mut Coverage) {
    let files = SimulatedFiles::default();
    let mut model = Model { log: open(&files), files, history: vec![Rows::new()] };
    let key = |byte: u8| Key::from_stored(vec![byte % 8; usize::from(byte / 8 % 4)]);
    for (step, &[action, a, b, c]) in script.as_chunks::<4>().0.iter().enumerate() {
        let value =
            |length: u8| step.to_le_bytes().into_iter().cycle().take(length.into()).collect();
        let put = |byte, length| LogWrite::Put(key(byte), value(length));
        let delete = || LogWrite::DeleteRange(key(a), key(b));
        match action % 16 {
            0..=5 => model.write(&[put(a, b)]),
            6 => model.write(&[put(a, c), put(b, c), put(a, b)]),
            7 => model.write(&[delete()]),
            8 => model.write(&[put(c, a), delete(), put(b, a)]),
            9 => model.sync(),
            10 => model.assert_rows(),
            11 | 12 => model.compact(),
            13 | 14 => {
                let seed = u16::from_le_bytes([b, c]).into();
                let crash = if c % 4 == 0 { Crash::Kill } else { Crash::TornPowerLoss(seed) };
                coverage.torn_crashes += usize::from(model.crash(crash, usize::from(a % 16)));
            }
            _ => {
                let is_detected = model.corrupt(a, usize::from(b) * 4 + usize::from(a / 64), c / 8);
                coverage.detected_losses += usize::from(is_detected);
            }
        }
        coverage.spares_seen += model.log.output.lock().spares.len();
    }
    model.assert_rows();
}

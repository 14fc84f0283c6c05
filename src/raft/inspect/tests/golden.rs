//! Whatever was written in a format is read, and written again as it was, by every release that knows that format.
//!
//! `tests/data/format-<n>.txt` has rows of each kind as they are in format `n`, and a log entry with each request. A line is
//! never changed, and only added with `UPDATE_FORMATS=1`: if this test fails after a type was changed, the change needs a format
//! of its own (see [`boomerang_schema::codec`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

use boomerang_schema::codec::{Stored, decode, encode};
use boomerang_schema::format::Format;
use boomerang_schema::keys::calendar::CalendarKey;
use boomerang_schema::keys::{Key, Parsed, ParsedLog, parse_log, parse_state};
use boomerang_schema::rows::logouts::LogoutsRow;
use boomerang_schema::rows::schedules::{CalendarRow, DatesRow, MovedRow, ReviewRow, ZoneRow};
use boomerang_schema::rows::{
    AccessMetaRow, ApiKeyRow, Applied, AuditRow, BulkRow, ClientRow, CursorRow, DeadLetterRow, DedupRow, HistoryRow,
    HistoryUseRow, LabelUseRow, NamespaceRow, OwnedRow, PayloadRow, PayloadUsesRow, PolicyRow, QuotaRow, ScheduleRow,
    SenderRow, ShardMetaRow, SlotsRow, StandInsRow, TaskRow, TimelineRow, UsageRow,
};
use boomerang_shard::Batch;
use boomerang_shard::jobs::pointers;
use boomerang_shard::jobs::tests::{World, replayed};
use boomerang_shard::workflows::tests::sample_log;
use boomerang_store::engine::Family;
use boomerang_store::memory::MemoryDisk;
use boomerang_task::DedupHash;
use data_encoding::HEXLOWER;
use openraft::entry::EntryPayload;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::{fill_in, schedule_samples};
use crate::inspect::rows::{decode_log, decode_state, kind};
use crate::types::{LogEntry, VoteRow, decode_entry, encode_entry};

const UPDATE: &str = "UPDATE_FORMATS";

/// Lines without an end: the family, the key and the value of each row.
fn samples(format: Format) -> Vec<String> {
    let store = MemoryDisk::default().open();
    fill_in(format, &store);
    if format >= Format::TIMETABLES {
        schedule_samples::fill_in(format, &store);
    }
    let lines = |name: &str, family| {
        let mut rows = store.pin(family, &Key::first(), None);
        let mut lines = Vec::new();
        while let Some((key, value)) = rows.next().unwrap() {
            lines.push(format!("{name} {} {}", HEXLOWER.encode(key), HEXLOWER.encode(value)));
        }
        lines
    };
    [lines("state", Family::State), lines("log", Family::Log)].concat()
}

/// Reads a value, and writes it in the format that it had.
fn again(family: &str, key: &[u8], value: &[u8]) -> Vec<u8> {
    fn same<T: Stored>(value: &[u8]) -> Vec<u8> {
        encode(Format::of(value).unwrap(), &decode::<T>(value).unwrap())
    }
    if family == "log" {
        let key = parse_log(key).expect("a key of ours").1;
        decode_log(&key, value).unwrap();
        return match key {
            ParsedLog::Vote => same::<VoteRow>(value),
            ParsedLog::Purged => same::<Applied>(value),
            ParsedLog::Replica | ParsedLog::Writes => same::<u64>(value),
            ParsedLog::Retired => Vec::new(),
            ParsedLog::Entry(_) => {
                let entry: LogEntry = decode_entry(value).unwrap();
                if let EntryPayload::Normal(command) = &entry.payload {
                    assert_eq!(Batch::decode(&command.0).unwrap().encode(0), command.0, "the requests of an entry");
                }
                encode_entry(&entry)
            }
        };
    }
    let key = parse_state(key).expect("a key of ours").1;
    decode_state(&key, value).unwrap();
    match key {
        Parsed::Task(_) => same::<TaskRow>(value),
        Parsed::Timeline(..) | Parsed::ByClient(..) | Parsed::ByLabel(..) => same::<TimelineRow>(value),
        Parsed::Cursor(_) => same::<CursorRow>(value),
        Parsed::Policy(_) => same::<PolicyRow>(value),
        Parsed::DeadLetter(_) => same::<DeadLetterRow>(value),
        Parsed::Dedup(_) => same::<DedupRow>(value),
        Parsed::Schedule(_) => same::<ScheduleRow>(value),
        Parsed::DedupEnd(..) => same::<Vec<DedupHash>>(value),
        Parsed::Sender(_) => same::<SenderRow>(value),
        Parsed::History(..) => same::<HistoryRow>(value),
        Parsed::LetterOfClient(..) | Parsed::ByTag(..) => same::<()>(value),
        Parsed::StandIns(_) => same::<StandInsRow>(value),
        Parsed::Applied => same::<Applied>(value),
        Parsed::ShardMeta => same::<ShardMetaRow>(value),
        Parsed::Owned => same::<OwnedRow>(value),
        Parsed::Slots => same::<SlotsRow>(value),
        Parsed::Client(_) => same::<ClientRow>(value),
        Parsed::Logouts(_) => same::<LogoutsRow>(value),
        Parsed::ApiKey(_) => same::<ApiKeyRow>(value),
        Parsed::AccessMeta => same::<AccessMetaRow>(value),
        Parsed::Namespace(_) => same::<NamespaceRow>(value),
        Parsed::Audit(_) => same::<AuditRow>(value),
        Parsed::Payload(_) => same::<PayloadRow>(value),
        Parsed::PayloadUses(_) => same::<PayloadUsesRow>(value),
        Parsed::Usage(_) => same::<UsageRow>(value),
        Parsed::HistoryUse(_) => same::<HistoryUseRow>(value),
        Parsed::Calendar(CalendarKey::Version) => same::<CalendarRow>(value),
        Parsed::Calendar(CalendarKey::Zone(_)) => same::<ZoneRow>(value),
        Parsed::Calendar(CalendarKey::Dates(..)) => same::<DatesRow>(value),
        Parsed::Calendar(CalendarKey::Review) => same::<ReviewRow>(value),
        Parsed::Calendar(CalendarKey::User(_)) => same::<()>(value),
        Parsed::Calendar(CalendarKey::Moved(..)) => same::<MovedRow>(value),
        Parsed::Bulk(_) => same::<BulkRow>(value),
        Parsed::Quota(_) => same::<QuotaRow>(value),
        Parsed::LabelUse(..) => same::<LabelUseRow>(value),
        // These have a test of their own, below.
        Parsed::Work(_) | Parsed::Run(_) => value.to_vec(),
        // The log has one as well.
        Parsed::Membership | Parsed::NodeOpened => value.to_vec(),
    }
}

#[test]
fn every_format_is_read_and_written_as_it_was() {
    for number in Format::OLDEST.0..=Format::NEWEST.0 {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/data/format-{number}.txt"));
        let mut text = std::fs::read_to_string(&path).unwrap_or_default();
        let is_update = std::env::var_os(UPDATE).is_some();
        let known: BTreeMap<String, String> = text.lines().map(parted).collect();
        for line in samples(Format(number)) {
            let (row, value) = parted(&line);
            match known.get(&row) {
                Some(was) => assert_eq!(&value, was, "format {number}: '{row}' is written otherwise than it was"),
                None if is_update => writeln!(text, "{line}").unwrap(),
                None => panic!("{} has no '{row}': {UPDATE}=1 adds it", path.display()),
            }
        }
        for line in text.lines() {
            let (row, value) = parted(line);
            let (family, key) = row.split_once(' ').unwrap();
            let [key, bytes] = [key, &value].map(|hex| HEXLOWER.decode(hex.as_bytes()).unwrap());
            let found = HEXLOWER.encode(&again(family, &key, &bytes));
            assert_eq!(found, value, "format {number}: '{row}' is read, and written otherwise than it was");
        }
        if is_update {
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(&path, text).unwrap();
        }
    }
}

/// `format-15-work.txt` has a log about queues, jobs and workers, and the rows that follow from it. Replicas of different releases
/// must make the same rows of it. It is written only if it is missing.
#[test]
fn a_log_of_jobs_gives_the_rows_that_it_gave() {
    let log_of = |seed| World::after(300, &mut StdRng::seed_from_u64(seed)).unwrap().log;
    check_log("format-15-work.txt", |kinds| kinds.len() == 16, log_of);
}

/// The same for pointers to jobs.
#[test]
fn a_log_of_pointers_gives_the_rows_that_it_gave() {
    let log_of = |seed| pointers::tests::play(150, &mut StdRng::seed_from_u64(seed)).unwrap();
    check_log("format-17-pointers.txt", |kinds| kinds.contains("job-pointer") && kinds.contains("job"), log_of);
}

/// The same for workflows and their runs.
#[test]
fn a_log_of_runs_gives_the_rows_that_it_gave() {
    let is_ours = |kind: &str| ["run", "step", "workflow"].iter().any(|start| kind.starts_with(start));
    check_log("format-16-runs.txt", |kinds| kinds.iter().filter(|kind| is_ours(kind)).count() == 17, |_| sample_log());
}

fn check_log(file: &str, are_all: impl Fn(&BTreeSet<&str>) -> bool, log_of: impl Fn(u64) -> Vec<bytes::Bytes>) {
    let shown = |log: &[bytes::Bytes]| {
        let (mut text, mut kinds) = (String::new(), BTreeSet::new());
        for entry in log {
            writeln!(text, "log {}", HEXLOWER.encode(&Batch::decode(entry).unwrap().encode(0))).unwrap();
        }
        for (key, value) in replayed(log).0 {
            let parsed = parse_state(key.as_ref()).unwrap().1;
            decode_state(&parsed, &value).unwrap();
            kinds.insert(kind(&parsed));
            writeln!(text, "{} {} {}", kind(&parsed), HEXLOWER.encode(key.as_ref()), HEXLOWER.encode(&value)).unwrap();
        }
        are_all(&kinds).then_some(text)
    };
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(file);
    if !path.exists() && std::env::var_os(UPDATE).is_some() {
        let text = (0..100).find_map(|seed| shown(&log_of(seed)));
        std::fs::write(&path, text.expect("some log leaves rows of every kind")).unwrap();
    }
    let text = std::fs::read_to_string(&path).unwrap();
    let log: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix("log "))
        .map(|hex| HEXLOWER.decode(hex.as_bytes()).unwrap().into())
        .collect();
    let now = shown(&log).expect("rows of every kind");
    assert!(now == text, "first difference: {:?}", now.lines().zip(text.lines()).find(|(now, was)| now != was));
}

/// What a line is about, and its value.
fn parted(line: &str) -> (String, String) {
    let (row, value) = line.rsplit_once(' ').unwrap();
    (row.to_owned(), value.to_owned())
}

//! One of each row and request for timetables.

use boomerang_schema::keys::Key;
use boomerang_schema::keys::calendar::CalendarKey;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::schedules::{
    Anchored, CalendarRow, DatesRow, MovedRow, Next, Reason, ReviewRow, Timed, Timing, ZoneRow,
};
use boomerang_schema::rows::{CursorRow, Ended, HistoryRow, Role, TaskRow};
use boomerang_shard::{
    Act, Administer, Backfill, Batch, CalendarAct, Claim, LeftOut, NewTimetable, Pause, Plan, Request, Review,
    read_task,
};
use boomerang_store::{LogWrite, Store};
use boomerang_task::timetable::{Dates, Every, Overlap, Timetable};
use boomerang_task::{GroupId, NamespaceId, Reach};
use openraft::entry::EntryPayload;

use super::{GROUP, id, put};
use crate::types::{Command, LogEntry, encode_entry, log_id};

/// Adds them, in a group of their own, to a store that has the other samples.
pub fn fill(store: &Store) {
    let (group, namespace) = (GroupId(9), NamespaceId(3));
    let every = vec![Every { interval_ms: 9, phase_ms: Some(2) }];
    let timetable = Timetable { every, overlap: Overlap::BufferAll { max: 3 }, ..Timetable::cron("H 2 * * *") };
    let own = Anchored { timetable, seed: 1, anchor_ms: 2 };
    let timed = Box::new(Timed { excluded: vec![("other".into(), own.clone())], own, backfills: Some(id()) });
    let (next, revision) = (Next::At { due_ms: 5, spread_ms: 1, missed_ms: 8, wall: 6 }, Some(2));
    let timing = Timing {
        next,
        done_ms: 4,
        wall_done: Some(3),
        revision,
        busy: Some((1, 2)),
        resumed_ms: 3,
        fired_ms: 7,
        supersedes: vec![(id(), 1, 2)],
    };
    let (task, at) = read_task(store, GROUP, id()).unwrap().unwrap();
    let ended: HistoryRow = get_row(store, &Key::history(GROUP, 4, id(), 0)).unwrap().unwrap();
    put(store, Key::task(group, id()), &TaskRow { role: Role::Timetable(timed.clone()), ..task });
    let at = CursorRow { timing: Some(Box::new(timing.clone())), note: Some("why".into()), ..at };
    put(store, Key::cursor(group, id()), &at);
    let ended = HistoryRow { timing: Some(timing.recorded(Some(Reason::Superseded))), ..ended };
    put(store, Key::history(group, 4, id(), 0), &ended);

    let key = |key| Key::calendar(group, &key);
    let version = CalendarRow { revision: 2, zones_revision: 1, zones_version: "2026f".into(), zones_updated_ms: 3 };
    let dates = DatesRow { dates: Dates::parse(&["2030-12-25".into()]).unwrap(), note: "why".into(), updated_ms: 3 };
    let progress = ReviewRow { revision: 2, turn: 3, behind: Some(id()), is_done: true };
    let moved = MovedRow { revision: 2, old_due_ms: 4, new_due_ms: 5 };
    put(store, key(CalendarKey::Version), &version);
    put(store, key(CalendarKey::Zone("A/B".into())), &ZoneRow { tzif: "TZif".into(), revision: 1 });
    put(store, key(CalendarKey::Dates(namespace, "off".into())), &dates);
    put(store, key(CalendarKey::Review), &progress);
    put(store, key(CalendarKey::User(id())), &());
    put(store, key(CalendarKey::Moved(namespace, id())), &moved);

    let left_out = vec![LeftOut { count: 2, first_ms: 3, last_ms: 4, ended: Ended::Merged, reason: Reason::Overlap }];
    let plan =
        Plan { version: 1, occurrence: 6, from: Next::After(2), revision, left_out, done_ms: 4, next: Some(next) };
    let mut requests =
        vec![Request::Review(Box::new(Review { plans: vec![(id(), plan.clone(), Some(moved))], progress }))];
    requests.push(Request::Replan(id()));
    let (reach, claim) = (Reach::Namespace(namespace), Claim::Unknown);
    let (note, plan) = (Some("why".into()), Some(Box::new(plan)));
    requests.push(Request::Pause(Pause { id: id(), reach, paused: true, claim, note, plan }));
    let (stand_ins, timetable) = (vec![id()], Some(Box::new(NewTimetable { timed, timing })));
    requests.push(Request::Backfill(Backfill { id: id(), reach, from_ms: 1, until_ms: 2, stand_ins, timetable }));
    for act in [
        CalendarAct::PutZones { version: "2026f".into(), zones: vec![("A/B".into(), "TZif".into())], is_seed: true },
        CalendarAct::PutDates(namespace, "off".into(), dates),
        CalendarAct::RemoveDates(namespace, "off".into()),
    ] {
        let entry = get_row(store, &Key::audit(1)).unwrap().unwrap();
        requests.push(Request::Administer(Box::new(Administer { act: Act::Calendar(act), entry, within: None })));
    }
    let payload = EntryPayload::Normal(Command(Batch { requests, ..Batch::default() }.encode(0)));
    let entry = encode_entry(&LogEntry { log_id: log_id(1, 1), payload });
    store.write_log(vec![LogWrite::Put(Key::log_entry(group, 1), entry)]).unwrap();
}

//! One sample of each row and request related to timetables.

use boomerang_core::timetable::{Dates, Every, Overlap, Timetable};
use boomerang_core::{AccessScope, GroupId, NamespaceId};
use boomerang_raft::types::{Command, LogEntry, encode_entry, log_id};
use boomerang_schema::keys::{HistoryId, Key};
use boomerang_schema::rows::schedules::{
    AnchoredTimetable, CalendarRow, DatesRow, NextDue, Reason, ReviewRow, StoredTimetable,
    TimetableCursor, ZoneRow,
};
use boomerang_schema::rows::{CursorRow, HistoryRow, OccurrenceEnd, TaskKind, TaskRow};
use boomerang_shard::{
    AdminAction, Administer, Backfill, Batch, CalendarChange, DispatchStatus, NewTimetable, Pause,
    Plan, Request, Review, SkippedRange, read_task,
};
use boomerang_store::{LogWrite, Store};
use openraft::entry::EntryPayload;

use super::{GROUP, id, put};

/// Adds the samples in a separate group. The store must already contain the rows from
/// `super::fill`.
pub fn fill(store: &Store) {
    let group = GroupId(9);
    let namespace = NamespaceId(3);
    let every = vec![Every { interval_ms: 9, phase_ms: Some(2) }];
    let timetable =
        Timetable { every, overlap: Overlap::BufferAll { max: 3 }, ..Timetable::cron("H 2 * * *") };
    let own = AnchoredTimetable { timetable, seed: 1, anchor_ms: 2 };
    let stored_timetable = Box::new(StoredTimetable {
        excluded: vec![("other".into(), own.clone())],
        own,
        backfills: Some(id()),
    });
    let next = NextDue::At { due_ms: 5, spread_ms: 1, missed_ms: 8, wall: 6 };
    let revision = Some(2);
    let timetable_cursor = TimetableCursor {
        next,
        done_ms: 4,
        wall_done: Some(3),
        revision,
        busy: Some((1, 2)),
        resumed_ms: 3,
        fired_ms: 7,
        supersedes: vec![(id(), 1, 2)],
    };
    let (task, cursor) = read_task(store, GROUP, id()).unwrap().unwrap();
    let history_id = HistoryId { task: id(), occurrence: 0, ended_ms: 4 };
    let history_key = |group| Key::history(group, history_id.ended_ms, NamespaceId(3), history_id);
    let history: HistoryRow = history_key(GROUP).read(store).unwrap().unwrap();
    put(
        store,
        Key::task(group, id()),
        &TaskRow { kind: TaskKind::Timetable(stored_timetable.clone()), ..task },
    );
    let cursor = CursorRow {
        timing: Some(Box::new(timetable_cursor.clone())),
        note: Some("why".into()),
        ..cursor
    };
    put(store, Key::cursor(group, id()), &cursor);
    let history = HistoryRow {
        labels: Vec::new(),
        timing: Some(timetable_cursor.to_history(Some(Reason::Superseded))),
        ..history
    };
    put(store, history_key(group), &history);

    let version = CalendarRow {
        revision: 2,
        zones_revision: 1,
        zones_version: "2026f".into(),
        zones_updated_ms: 3,
    };
    let dates = DatesRow {
        dates: Dates::parse(&["2030-12-25".into()]).unwrap(),
        note: "why".into(),
        updated_ms: 3,
    };
    let progress =
        ReviewRow { revision: 2, last_migration: 3, last_checked: Some(id()), is_done: true };
    put(store, Key::calendar(), &version);
    put(store, Key::zone("A/B"), &ZoneRow { tzif: "TZif".into(), revision: 1 });
    put(store, Key::dates(namespace, "off"), &dates);
    put(store, Key::review(group), &progress);
    put(store, Key::calendar_user(group, id()), &());

    let skipped = vec![SkippedRange {
        count: 2,
        first_ms: 3,
        last_ms: 4,
        ended: OccurrenceEnd::Merged,
        reason: Reason::Overlap,
    }];
    let plan = Plan {
        version: 1,
        occurrence: 6,
        from: NextDue::After(2),
        revision,
        skipped,
        done_ms: 4,
        next: Some(next),
    };
    let mut requests =
        vec![Request::Review(Box::new(Review { plans: vec![(id(), plan.clone())], progress }))];
    requests.push(Request::Replan(id()));
    let access_scope = AccessScope::Namespace(namespace);
    let dispatch_status = DispatchStatus::Unknown;
    let note = Some("why".into());
    let plan = Some(Box::new(plan));
    requests.push(Request::Pause(Pause {
        id: id(),
        access_scope,
        paused: true,
        dispatch_status,
        note,
        plan,
    }));
    let child_tasks = vec![id()];
    let timetable =
        Some(Box::new(NewTimetable { timetable: stored_timetable, timing: timetable_cursor }));
    requests.push(Request::Backfill(Backfill {
        id: id(),
        access_scope,
        from_ms: 1,
        until_ms: 2,
        child_tasks,
        timetable,
    }));
    for change in [
        CalendarChange::PutZones {
            version: "2026f".into(),
            zones: vec![("A/B".into(), "TZif".into())],
            is_seed: true,
        },
        CalendarChange::PutDates(namespace, "off".into(), dates),
        CalendarChange::RemoveDates(namespace, "off".into()),
    ] {
        let entry = Key::audit(1).read(store).unwrap().unwrap();
        requests.push(Request::Administer(Box::new(Administer {
            authority: None,
            action: AdminAction::Calendar(change),
            entry,
            admin_namespace: None,
        })));
    }
    let payload = EntryPayload::Normal(Command(Batch { requests, ..Batch::default() }.encode(0)));
    let entry = encode_entry(&LogEntry { log_id: log_id(1, 1), payload });
    store.write_log(vec![LogWrite::Put(Key::log_entry(group, 1).into(), entry)]).unwrap();
}

//! Test fixture: the rows and requests of the history feed.

use boomerang_core::{FailureClass, NamespaceId, Tags};
use boomerang_raft::types::{Command, LogEntry, encode_entry, log_id};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::feed::{
    FeedContent, FeedEntryRow, FeedJob, FeedLimits, FeedOutcome, FeedPosition, FeedRecord, FeedRow,
    FeedSetting, FeedSettingsRow, FeedSubject, GapReason,
};
use boomerang_shard::feed::{FeedRequest, Trim};
use boomerang_shard::{Batch, Migration, MigrationPhase, Request};
use boomerang_store::{LogWrite, Store};
use openraft::entry::{Entry, EntryPayload};

use super::{GROUP, id, put};

pub fn fill(store: &Store) {
    let namespace = NamespaceId(3);
    let limits = FeedLimits { retention_ms: 1, bytes_max: 2 };
    let feeds = [(namespace, FeedSetting { limits, since_ms: 3 })].into();
    let settings = FeedSettingsRow { version: 4, feeds };
    put(store, Key::feed_settings(GROUP), &settings);

    let job = FeedJob {
        queue: "q".parse().unwrap(),
        priority: 1,
        worker: Some("w".parse().unwrap()),
        exit_code: Some(-2),
        task: Some(id()),
        run: None,
    };
    let records = [
        (FeedSubject::Task { occurrence: 1, count: 2, is_recurring: true }, FeedOutcome::Merged),
        (FeedSubject::TaskAttempt { occurrence: 1 }, FeedOutcome::Succeeded),
        (FeedSubject::DeadLetter { occurrence: 1, died_ms: 2, number: 3 }, FeedOutcome::Failed),
        (FeedSubject::Job(job.clone()), FeedOutcome::Purged),
        (FeedSubject::JobAttempt(job), FeedOutcome::TimedOut),
        (FeedSubject::Run { workflow: "w".parse().unwrap(), version: 1 }, FeedOutcome::Cancelled),
    ];
    let records = records.map(|(subject, outcome)| {
        FeedContent::Record(Box::new(FeedRecord {
            subject,
            id: id(),
            client: "orders".parse().unwrap(),
            tags: Tags::new("n", []).unwrap(),
            outcome,
            attempt: 3,
            due_ms: 4,
            started_ms: 5,
            error: "no".into(),
            error_class: Some(FailureClass::BadStatus),
            http_status: 500,
        }))
    });
    let gaps = [GapReason::Disabled, GapReason::Rollback]
        .map(|reason| FeedContent::Gap { reason, from_ms: 5 });
    let first = FeedPosition { epoch: 1, number: 2 };
    let mut next = first;
    for content in records.into_iter().chain(gaps) {
        put(store, Key::feed_entry(GROUP, namespace, next), &FeedEntryRow { at_ms: 6, content });
        next = next.successor();
    }
    let feed = FeedRow {
        limits,
        first,
        next,
        bytes: 3,
        since_ms: 4,
        deleted_ms: 5,
        appended_ms: 6,
        disabled_ms: Some(7),
        rollback_ms: 8,
    };
    put(store, Key::feed(GROUP, namespace), &feed);

    let phase = MigrationPhase::ConfigureFeeds(settings.clone());
    let migration = Migration { number: 4, initial_shards: 2, phase };
    let mut requests = vec![Request::Migration(Box::new(migration))];
    for request in [
        FeedRequest::Configure(settings),
        FeedRequest::MarkRollback(namespace),
        FeedRequest::Trim(Trim { namespace, from: first, until: next, bytes: 3, last_ms: 4 }),
    ] {
        requests.push(Request::Feed(Box::new(request)));
    }
    let payload = EntryPayload::Normal(Command(Batch { requests, ..Batch::default() }.encode(64)));
    let entry: LogEntry = Entry { log_id: log_id(1, 20), payload };
    store
        .write_log(vec![LogWrite::Put(Key::log_entry(GROUP, 20).into(), encode_entry(&entry))])
        .unwrap();
}

//! Test fixture: a store with one row of every kind, except for job, workflow and timetable rows.

mod feed_samples;
mod golden;
mod schedule_samples;

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{
    AccessScope, Callback, CallbackOptions, ClientId, ClientLimits, ClientNumber, DeadLetterId,
    Failure, FailureClass, Grants, GroupId, Headers, IdempotencyHash, ItemId, NamespaceId, Outcome,
    Owner, Policy, Protocol, Quota, Recurrence, Retry, Secret, ShardId, Slot, SlotMove, Tags,
};
use boomerang_raft::types::{Command, LogEntry, Member, Membership, encode_entry, log_id};
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::keys::{HistoryId, Key, RowKey, TagKind};
use boomerang_schema::rows::destinations::DestinationRow;
use boomerang_schema::rows::erasure::{
    Erasure, ErasureProgress, ErasureStage, ErasuresRow, ScanPosition, Selection,
};
use boomerang_schema::rows::logouts::LogoutsRow;
use boomerang_schema::rows::migration::{CopyPosition, ImportRow, ImportTotals, Outgoing};
use boomerang_schema::rows::raft::VoteRow;
use boomerang_schema::rows::requests::RequestRow;
use boomerang_schema::rows::restore::{OverdueAction, RestoreState, Resume};
use boomerang_schema::rows::{
    AccessMetaRow, ApiKeyRow, Applied, AuditRow, BulkAction, BulkChange, BulkProgress,
    BulkResource, BulkRow, BulkSpec, BulkState, ChildTasksRow, ClientRow, CopyState, CreatedTask,
    CursorRow, DeadLetterRow, DueIndexRow, EndedTask, FailedAttempt, FinishedTask, HistoryRow,
    HistoryUseRow, IdempotencyRow, MigrationRow, NamespaceRow, OccurrenceEnd, OwnedRow, Payload,
    PayloadId, PayloadRow, PayloadUsesRow, PolicyRow, QuotaRow, Redacted, Schedule, ScheduleRow,
    SenderRow, ShardMetaRow, SlotsRow, TaskKeyRow, TaskKind, TaskRow, UsageRow, WaitState,
};
use boomerang_schema::sealing::{KeyFingerprint, WrappedKeys};
use boomerang_schema::table::{StateKey, StateRow};
use boomerang_shard::jobs::{CloseClaim, CloseReason, JobRequest};
use boomerang_shard::{
    AdminAction, Administer, AuditBatch, Backfill, Batch, BulkUpdate, Cancel, CatchUp, Change,
    CopySource, Create, Detach, DispatchStatus, DueIndexProbe, Edit, FailedEntry, Idempotency,
    Import, InFlightAttempt, InFlightAttempts, MapPhase, Migration, MigrationPhase,
    MigrationWatermarks, NewSchedule, Park, Pause, Prune, Purge, PutApiKey, PutClient, RaiseFence,
    Replay, Request, RewindClock, SenderSequence, Settle, ShardClock, SlotMapUpdate, Trigger,
    WaitRequest,
};
use boomerang_store::{LogWrite, Store};
use bytes::Bytes;
use openraft::entry::{Entry, EntryPayload};

pub const GROUP: GroupId = GroupId(1);

fn headers() -> Option<Box<Headers>> {
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    Headers::new("text/plain", "order-7", trace).unwrap()
}

fn policy() -> Policy {
    let callback = Callback::new(Protocol::Tcp, "h:1").unwrap();
    Policy { callback, retry: Retry::default(), dead_letter: Some("http://dead/".into()) }
}

pub fn id() -> ItemId {
    ItemId::new(1_700_000_000_000, Slot(0), 7)
}

pub fn put<K: StateRow>(store: &Store, key: RowKey<K>, value: &K::Value) {
    store.write_state([key.put(Format::NEWEST, value)]).unwrap();
}

/// One request of each kind, except for jobs, workflows and timetables.
fn every_request() -> Vec<Request> {
    let (owner, client): (_, ClientId) =
        (Owner { client: ClientNumber(2), namespace: NamespaceId(3) }, "orders".parse().unwrap());
    let access_scope = AccessScope::Own(owner);
    let dead_letter_id = DeadLetterId::first(id(), 6);
    let hash = IdempotencyHash::new(owner, "key").unwrap();
    let failure = Failure::new(FailureClass::Refused, "refused");
    let payload = Bytes::from_static(b"payload");
    let entry = AuditRow {
        at_ms: 1,
        client: "admin".into(),
        client_number: ClientNumber(1),
        address: Some([10, 0, 0, 1].into()),
        namespace: Some(NamespaceId(3)),
        action: "client.register".into(),
        subject: "orders".into(),
        note: "note".into(),
        count: 1,
    };
    let put_client = PutClient {
        client: client.clone(),
        password_hash: "$argon2id$secret".into(),
        grants: Grants::administrator(),
        policy: Some(policy()),
        limits: ClientLimits::default(),
        bootstrap_secret: Some(vec![7; 3]),
    };
    let put_key = PutApiKey {
        key_id: "k1".into(),
        client: client.clone(),
        label: "ci".into(),
        secret_hash: [7; 32],
        expires_ms: Some(9),
        replaces: Some(("k0".into(), 8)),
    };
    let actions = [
        AdminAction::PutClient(put_client),
        AdminAction::RemoveClient(client.clone(), ClientNumber(2)),
        AdminAction::PutApiKey(put_key),
        AdminAction::RemoveApiKey("k1".into()),
        AdminAction::PutNamespace("shop".parse().unwrap(), "note".into()),
        AdminAction::PutSealing(wrapped_key(), Some(KeyFingerprint([1; 4]))),
        AdminAction::Upgrade(Format::OLDEST),
    ];
    let administer = |action| Administer {
        action,
        entry: entry.clone(),
        admin_namespace: Some(NamespaceId(3)),
        authority: None,
    };
    let administer =
        actions.into_iter().map(|action| Request::Administer(Box::new(administer(action))));
    let dispatch_statuses = [
        DispatchStatus::NotDispatched,
        DispatchStatus::MaybeInFlight { occurrence: 1, attempt: 2 },
        DispatchStatus::Unknown,
    ];
    let outcomes = [Outcome::Acknowledged, Outcome::Failed(failure)];
    let change = Change {
        is_delay: false,
        due_ms: Some(5),
        payload: Some(payload.clone()),
        callback: Some(policy().callback),
        retry: Some(Retry::default()),
        dead_letter: Some(None),
        headers: headers(),
    };
    let mut requests = vec![
        Request::Create(Create {
            id: id(),
            owner,
            client,
            policy: 0,
            due_ms: 5,
            is_delay: false,
            recurrence: Some(Recurrence::every(9)),
            tags: Some(Tags::new("nightly", [("env".into(), "test".into())]).unwrap()),
            idempotency: Some(Idempotency { hash, expires_ms: 50, request_hash: Some([8; 8]) }),
            sequence: Some(SenderSequence { sender: hash, number: 4, acknowledged_below: 3 }),
            payload,
            headers: headers(),
            schedule: Some(NewSchedule { identity: schedule(hash), keeps_phase: true }),
            expires_after_ms: 60_000,
            over_quota: true,
            on_conflict: Default::default(),
            timetable: None,
        }),
        Request::AuditBatch(AuditBatch {
            rollback_ms: 3,
            keys: vec![("k1".into(), 4)],
            entries: vec![entry.clone()],
            prune_before: 2,
            prune_rejected: vec![1],
            rejected_from: 1,
        }),
        Request::Edit(Edit {
            id: id(),
            access_scope,
            dispatch_status: dispatch_statuses[0],
            version: Some(1),
            change,
        }),
        Request::Pause(Pause {
            id: id(),
            access_scope: AccessScope::Namespace(NamespaceId(3)),
            paused: true,
            dispatch_status: dispatch_statuses[1],
            note: None,
            plan: None,
        }),
        Request::CatchUp(CatchUp { id: id(), occurrence: 1, plan: None }),
        Request::Detach(Detach { id: id(), occurrence: 1, child_task: id(), plan: None }),
        Request::Purge(Purge { dead_letter_id, access_scope }),
        Request::Prune(Prune {
            idempotency: vec![(50, hash)],
            senders: vec![(hash, 4)],
            history_before: 3,
            history_uses: vec![(0, owner)],
        }),
        Request::Postpone(boomerang_shard::Postpone { id: id(), occurrence: 1, until_ms: 9 }),
        Request::HistoryFull(vec![owner]),
        Request::BeginRequest(hash),
        Request::Job(Box::new(JobRequest::CloseClaim(CloseClaim {
            partition: boomerang_core::Partition::new(owner.namespace, &"q".parse().unwrap(), 0),
            holder: owner,
            request_id: hash,
            reason: CloseReason::Undelivered,
        }))),
        Request::EndRequest(hash, owner.namespace, Some("a".into())),
        Request::RememberTarget(
            owner,
            boomerang_shard::Idempotency { hash, expires_ms: 9, request_hash: None },
            ItemId::new(1, hash.slot(), 2),
        ),
        Request::DigestMarker(7),
    ];
    requests.extend(administer);
    requests.extend(dispatch_statuses.map(|dispatch_status| {
        Request::Cancel(Cancel { id: id(), access_scope, dispatch_status, by: None })
    }));
    let settle = |outcome| Settle {
        id: id(),
        occurrence: 1,
        attempt: 2,
        outcome,
        job_retries: 1,
        dispatched_ms: 5,
        plan: None,
    };
    requests.extend(outcomes.map(|outcome| Request::Settle(settle(outcome))));
    requests.push(Request::Expire(vec![dead_letter_id]));
    requests.push(Request::LogOut(owner.client, 5, 6));
    requests.push(Request::Replay(Replay {
        dead_letter_id,
        access_scope,
        child_task: id(),
        payload: Some("edited".into()),
        is_retry: true,
    }));
    let resume = |overdue| Resume { at_ms: 5, overdue };
    let overdue_actions = [OverdueAction::Fire, OverdueAction::Skip, OverdueAction::DeadLetter];
    let failed = Applied { term: 1, index: 2 };
    requests.extend(
        [FailedEntry::Unacknowledged(failed), FailedEntry::Skip(failed)].map(Request::FailedEntry),
    );
    requests.extend(overdue_actions.map(|overdue| Request::ResumeDelivery(resume(overdue))));
    requests.push(Request::RaiseFence(RaiseFence { now_ms: 5, initial_shards: 2 }));
    requests.push(Request::SettleOverdue(id()));
    requests.push(Request::PauseDelivery);
    let texts = [("old".into(), "new".into())].into();
    requests.push(Request::Reseal(Box::new(boomerang_shard::Reseal {
        keys: vec!["key".into()],
        texts,
    })));
    let restore = RestoreState {
        restored_ms: 4,
        backup_watermark_ms: 3,
        resume: Some(resume(OverdueAction::Skip)),
    };
    let slots = slot_move().slots;
    let bytes = Bytes::from_static(b"row");
    let phases = [
        MigrationPhase::Probe,
        MigrationPhase::Track { slots: slots.clone() },
        MigrationPhase::Prepare {
            slots: slots.clone(),
            source: CopySource { copy_id: 2, restore: Some(restore) },
        },
        MigrationPhase::Release { slots: slots.clone(), term: 3, copy_id: Some(2) },
        MigrationPhase::Import(Import {
            from: CopyPosition::start(2),
            to: import_row().position,
            policies: vec![policy()],
            rows: vec![(bytes.clone(), Some(bytes.clone())), (bytes.clone(), None)],
        }),
        MigrationPhase::Deduct(Some(import_row().totals)),
        MigrationPhase::Abandon { slots: slots.clone() },
        MigrationPhase::Acquire {
            slots,
            watermarks: MigrationWatermarks {
                now_ms: 5,
                watermark_ms: 6,
                fence: 7,
                restore: Some(restore),
            },
        },
        MigrationPhase::Clear { keys: vec![bytes] },
    ];
    let phase =
        |phase| Request::Migration(Box::new(Migration { number: 4, initial_shards: 2, phase }));
    requests.extend(phases.map(phase));
    let phases =
        [MapPhase::Begin(slot_move()), MapPhase::Commit(4), MapPhase::End(4), MapPhase::Abandon(5)];
    requests.extend(
        phases.map(|phase| {
            Request::SlotMapUpdate(Box::new(SlotMapUpdate { initial_shards: 2, phase }))
        }),
    );
    let action = AdminAction::SetShardCount(3, 2);
    requests.push(Request::Administer(Box::new(Administer {
        authority: None,
        action,
        entry: entry.clone(),
        admin_namespace: None,
    })));
    requests.push(Request::DueIndexProbe(DueIndexProbe {
        probes: 2,
        first_ms: 5,
        with_timer_ms: 6,
    }));
    let park = Park {
        id: id(),
        version: 1,
        due_ms: 5,
        occurrence: 1,
        attempt: 2,
        destination: destination_id().name,
        maybe_in_flight: true,
        term: 3,
    };
    let waits = [
        WaitRequest::Park(park),
        WaitRequest::Unpark(vec![id()]),
        WaitRequest::RecordGrant(destination_id(), Default::default()),
    ];
    requests.extend(waits.map(|request| Request::Wait(Box::new(request))));
    let attempts = vec![InFlightAttempt { id: id(), occurrence: 1, attempt: 2 }];
    requests.push(Request::InFlightAttempts(InFlightAttempts { attempts, until_ms: 9 }));
    let to = Some(ShardClock { now_ms: 5, watermark_ms: 6 });
    requests.push(Request::RewindClock(RewindClock { maybe_in_flight: vec![id()], to }));
    let from_ms = 5;
    let until_ms = 6;
    let child_tasks = vec![id()];
    requests.push(Request::Backfill(Backfill {
        id: id(),
        access_scope,
        from_ms,
        until_ms,
        child_tasks,
        timetable: None,
    }));
    let idempotency =
        Idempotency { hash: IdempotencyHash([7; 16]), expires_ms: 8, request_hash: None };
    requests.push(Request::Trigger(Trigger {
        id: id(),
        access_scope,
        dispatch_status: dispatch_statuses[2],
        copy: id(),
        idempotency: Some(idempotency),
    }));
    let BulkChange { number, spec, client, roles, progress, .. } = bulk_changes().0.remove(0);
    let updates = [
        BulkUpdate::Start(spec, client, roles),
        BulkUpdate::Advance(progress),
        BulkUpdate::Stop,
        BulkUpdate::Delete,
    ];
    requests.extend(updates.map(|update| Request::Bulk(owner, number, Box::new(update))));
    let actions = [
        AdminAction::Destination(Box::new(boomerang_shard::DestinationChange {
            namespace: owner.namespace,
            name: "crm".parse().unwrap(),
            old: None,
            new: Some(destination()),
        })),
        AdminAction::PutQuota(owner, quota()),
        AdminAction::PutFeed(owner.namespace, None),
        AdminAction::Suspend("shop".parse().unwrap(), true),
        AdminAction::PutCallbackAllow("shop".parse().unwrap(), vec!["10.1.2.0/24:80".into()]),
    ];
    requests.extend(actions.map(|action| {
        Request::Administer(Box::new(Administer {
            authority: None,
            action,
            entry: entry.clone(),
            admin_namespace: None,
        }))
    }));
    requests
}

fn destination() -> DestinationRow {
    let options = CallbackOptions {
        secret: Secret::new("swordfish").ok(),
        method: Some(boomerang_core::HttpMethod::Put),
        headers: boomerang_core::HttpHeaders::new([("x-key", "swordfish")]).unwrap(),
        extra_secrets: Box::new([Secret::new("old swordfish").unwrap()]),
        ..Default::default()
    };
    let callback = Callback::new(Protocol::Http, "http://h/hooks").unwrap();
    DestinationRow {
        callback: callback.with_options(options).unwrap(),
        allowed_clients: vec!["orders".into()],
        rate_limit: 1,
        rate_period_ms: 2,
        concurrency: 3,
        paused: true,
        updated_ms: 4,
    }
}

fn schedule(name: IdempotencyHash) -> Schedule {
    Schedule { name, definition: [9; 16] }
}

fn destination_id() -> DestinationId {
    DestinationId { namespace: NamespaceId::DEFAULT, name: "crm".parse().unwrap() }
}

fn label_hash() -> boomerang_core::LabelHash {
    boomerang_core::LabelHash::new("customer", "42")
}

fn erasures() -> ErasuresRow {
    let position =
        ScanPosition { layout: (1, 2), shards_done: 3, cursor: "key".into(), has_found: true };
    let erasure = |stage| Erasure {
        id: 7,
        selection: Selection { namespace: NamespaceId::DEFAULT, label: Some(label_hash()) },
        name: Default::default(),
        dry_run: false,
        client: "admin".parse().unwrap(),
        started_ms: 4,
        updated_ms: 5,
        scanned_version: 5,
        cleanup: 6,
        progress: ErasureProgress { updates: 2, stage, counts: [1; 8] },
    };
    let stages = [ErasureStage::Scanning(position), ErasureStage::Cleaning(2), ErasureStage::Done];
    ErasuresRow { version: 6, erasures: stages.map(erasure).into() }
}

fn bulk_changes() -> BulkRow {
    let actions = [BulkAction::Cancel, BulkAction::Pause, BulkAction::Resume, BulkAction::Trigger];
    let states = [BulkState::Running, BulkState::Done, BulkState::Stopped, BulkState::Failed];
    let change = |(action, state)| BulkChange {
        number: 1,
        spec: BulkSpec {
            force: false,
            action,
            resource: BulkResource::Tasks,
            filter: "filter".into(),
            labels: vec![label_hash()],
            dry_run: true,
        },
        client: "orders".parse().unwrap(),
        roles: Grants::administrator().everywhere,
        started_ms: 2,
        updated_ms: 3,
        progress: BulkProgress {
            updates: 4,
            state,
            cursor: "t00".into(),
            found: 26,
            done: 5,
            not_found: 6,
            too_late: 7,
            rejected: 8,
            pass: 1,
            has_deeper_jobs: true,
            error: "busy".into(),
            ..BulkProgress::default()
        },
    };
    BulkRow(actions.into_iter().zip(states).map(change).collect())
}

fn quota() -> Quota {
    Quota {
        tasks: Some(1),
        payload_bytes: Some(2_000),
        dead_letters: None,
        registrations_per_second: Some(u64::from(u32::MAX)),
        clients: Some(3),
        queues: Some(4),
    }
}

fn import_row() -> ImportRow {
    let usage = UsageRow { tasks: 1, task_bytes: 2, ..UsageRow::default() };
    let usage = [(Owner::default(), usage)].into();
    ImportRow {
        position: CopyPosition { copy_id: 2, scan_from: None, changes: 3 },
        totals: ImportTotals { usage, pending: 4, parked: 5, dead_letters: 6, active_runs: 7 },
    }
}

fn slot_move() -> SlotMove {
    SlotMove {
        slots: [7, 8, 300].map(Slot).into_iter().collect(),
        from: ShardId(0),
        to: ShardId(1),
    }
}

fn wrapped_key() -> WrappedKeys {
    let mut fields = Vec::new();
    codec::write_fields(
        &(KeyFingerprint([1; 4]), vec![KeyFingerprint([2; 4])], vec![7_u8; 3], 2_u32, 1_u32),
        &mut fields,
    );
    codec::read_fields(&fields).unwrap()
}

/// Writes one row of every kind, except for job, workflow and timetable rows.
pub fn fill(store: &Store) {
    let client: ClientId = "orders".parse().unwrap();
    let owner = Owner { client: ClientNumber(2), namespace: NamespaceId(3) };
    let payload = bytes::Bytes::from(vec![b'x'; 100]);
    put(
        store,
        Key::task(GROUP, id()),
        &TaskRow {
            owner,
            client: client.clone(),
            policy: policy().id(),
            url_path: "/orders/17".into(),
            policy_bytes: policy().bytes(),
            delay_start_ms: 0,
            expires_after_ms: 0,
            first_due_ms: 5,
            first_occurrence: 0,
            recurrence: Some(Recurrence::every(9)),
            version: 1,
            tags: Some(Tags::new("nightly", [("env".into(), "test".into())]).unwrap()),
            kind: TaskKind::ChildTask { task: id(), occurrence: 7, due_ms: 3 },
            payload: Payload::Inline(payload.clone()),
            headers: headers(),
            schedule: Some(schedule(IdempotencyHash::new(owner, "nightly").unwrap())),
        },
    );
    let row = DueIndexRow {
        occurrence: 1,
        attempt: 2,
        recurring: true,
        namespace: owner.namespace,
        client: owner.client,
        subqueue: 9,
        lacks_timer: true,
    };
    put(store, Key::parked(GROUP, &destination_id(), 5, id()), &());
    put(store, Key::parked_expiry(GROUP, 6, id()), &());
    put(store, Key::rate_grant(&destination_id()), &(5, Default::default()));
    put(store, Key::due_index(GROUP, 5, id()), &row);
    put(store, Key::by_client(GROUP, owner, 5, id()), &row);
    put(store, Key::by_tag(GROUP, owner, TagKind::Name, "nightly", id()), &());
    put(store, Key::by_label(GROUP, owner, "env=test", 5, id()), &row);
    let failure = Failure::new(FailureClass::Refused, "refused");
    let failed_attempt =
        FailedAttempt { attempt: 1, dispatched_ms: 3, ended_ms: 4, failure: failure.clone() };
    let cursor = CursorRow {
        due_ms: 5,
        occurrence: 1,
        attempt: 2,
        failed_attempts: vec![failed_attempt.clone()],
        in_flight_due_ms: None,
        timing: None,
        note: None,
        waits_on_order: false,
        expires_ms: None,
        skips: 2,
        created_ms: Some(3),
        wait: WaitState::Parked(destination_id().name),
    };
    put(store, Key::cursor(GROUP, id()), &cursor);
    let key = IdempotencyHash::new(owner, "key").unwrap();
    put(
        store,
        Key::idempotency(GROUP, key),
        &IdempotencyRow {
            owner,
            id: id(),
            due_ms: 5,
            expires_ms: 50,
            request_hash: Some([8; 8]),
            labels: vec![label_hash()],
        },
    );
    put(store, Key::idempotency_expiry(GROUP, 50, key), &vec![key]);
    put(store, Key::schedule(GROUP, key), &ScheduleRow { task: id(), replaced: vec![id()] });
    let task_key = TaskKeyRow { holder: id(), predecessor: Some(id()) };
    put(store, Key::task_key(GROUP, key), &task_key);
    put(
        store,
        Key::finished_task_key(GROUP, 4, key),
        &TaskKeyRow { predecessor: None, ..task_key },
    );
    put(store, Key::child_tasks(GROUP, id()), &ChildTasksRow(vec![id()]));
    let history = HistoryRow {
        labels: vec![label_hash()],
        owner,
        ended: OccurrenceEnd::Acknowledged,
        count: 1,
        due_ms: 2,
        dispatched_ms: 3,
        attempts: 1,
        failure: None,
        timing: None,
        failed_attempts: vec![failed_attempt],
        finished: Some(Box::new(FinishedTask {
            client: client.clone(),
            tags: None,
            is_recurring: true,
            is_schedule: false,
            cancelled_by: Some(client.clone()),
        })),
    };
    let history_id = HistoryId { task: id(), occurrence: 0, ended_ms: 4 };
    put(store, Key::history(GROUP, history_id.ended_ms, owner.namespace, history_id), &history);
    let outcomes = vec![(history_id, history.clone())];
    let schedule_history = boomerang_schema::rows::ScheduleHistoryRow { owner, outcomes };
    put(store, Key::schedule_history(GROUP, key), &schedule_history);
    put(store, Key::policy(GROUP, policy().id()), &PolicyRow { policy: policy(), tasks: 1 });
    let payload_id = PayloadId { task: id(), version: 2 };
    put(store, Key::payload(GROUP, payload_id), &PayloadRow(payload));
    put(store, Key::payload_uses(GROUP, payload_id), &PayloadUsesRow(2));
    let usage = UsageRow {
        dead_letters: 1,
        dead_letter_bytes: 100,
        tasks: 2,
        task_bytes: 40,
        pending_copies: 1,
        pending_copy_bytes: 100,
        idempotency_key_bytes: 64,
        history_bytes: 200,
        history_full_ms: Some(3),
        postponed_until_ms: 9,
    };
    put(store, Key::usage(GROUP, owner), &usage);
    put(store, Key::history_use(GROUP, 4, owner), &HistoryUseRow { stored: 2, omitted: 300 });
    let dead_letter = DeadLetterRow {
        is_job: false,
        expires_after_ms: 0,
        owner,
        client: client.clone(),
        policy: policy(),
        payload: Payload::Separate { id: payload_id, bytes: 100 },
        occurrence: 1,
        due_ms: 5,
        attempts: 3,
        failure,
        tags: None,
        copy: CopyState::InProgress(id()),
        counted_bytes: 100,
        ended_task: Some(EndedTask { version: 2, cursor_occurrence: 1 }),
        headers: headers(),
    };
    let dead_letter_id = DeadLetterId::first(id(), 6);
    put(store, Key::dead_letter(GROUP, dead_letter_id), &dead_letter);
    put(store, Key::client_dead_letter(GROUP, owner, dead_letter_id), &());
    put(store, Key::skipped_entry(GROUP, 2), &());
    put(store, Key::erasures(), &erasures());
    put(store, Key::erasing(GROUP), &erasures().erasing());
    let token = boomerang_core::Fence { term: 1, seq: 2 };
    let claimed = RequestRow::Claimed { token, jobs: vec![id()], is_repeated: true };
    for (period, row) in
        (1..).zip([RequestRow::Begun, RequestRow::Answered(owner.namespace, "a".into()), claimed])
    {
        put(store, Key::recent_request(GROUP, period, IdempotencyHash([7; 16])), &row);
    }
    put(store, Key::applied(GROUP), &Applied { term: 1, index: 3 });
    let restore = Some(RestoreState { restored_ms: 4, backup_watermark_ms: 3, resume: None });
    put(store, Key::shard_meta(GROUP), &ShardMetaRow { restore, ..ShardMetaRow::default() });
    let migration = Some(MigrationRow { slot_move: slot_move(), transferred: true });
    let ranges = vec![(Slot(0), ShardId(0)), (Slot(300), ShardId(1))];
    put(
        store,
        Key::slots(),
        &SlotsRow {
            shards: 3,
            ranges,
            last_migration: 4,
            migration,
            rebalance_slots: Some(1_365),
            is_cancelled: false,
        },
    );
    put(
        store,
        Key::owned(GROUP),
        &OwnedRow {
            slots: slot_move().slots,
            last_migration: 4,
            last_import: 3,
            fence_base: 9,
            outgoing: Some(Outgoing {
                number: 5,
                slots: slot_move().slots,
                copy_id: 2,
                changes: 1,
            }),
            uncounted_migration: 2,
        },
    );
    put(store, Key::import(GROUP), &import_row());
    put(store, Key::changes(GROUP, 1), &vec![Bytes::from_static(b"key")]);
    let stored = vec![CreatedTask { number: 4, id: id(), due_ms: 5 }];
    put(store, Key::sender(GROUP, key), &SenderRow { acknowledged_below: 3, stored, seen_ms: 4 });
    let options = CallbackOptions {
        secret: Some(Secret::new("whsec_c3dvcmRmaXNo").unwrap()),
        ..Default::default()
    };
    let signed_callback = Callback::new(Protocol::Http, "http://me:swordfish@h/due")
        .unwrap()
        .with_options(options)
        .unwrap();
    let with_secrets = Policy {
        callback: signed_callback,
        dead_letter: Some("https://me:swordfish@dead".into()),
        ..policy()
    };
    let row = ClientRow {
        number: ClientNumber(2),
        password_hash: Redacted("$argon2id$secret".into()),
        grants: Grants::administrator(),
        policy: Some(with_secrets),
        limits: ClientLimits::default(),
        since_ms: 1,
        api_keys: vec!["k1".into()],
    };
    put(store, Key::client("orders"), &row);
    let row = ApiKeyRow {
        client,
        label: "ci".into(),
        secret_hash: Redacted([7; 32]),
        since_ms: 1,
        expires_ms: None,
        used_ms: 0,
    };
    put(store, Key::api_key("k1"), &row);
    let secret = Redacted(b"swordfish".to_vec());
    put(
        store,
        Key::access_meta(),
        &AccessMetaRow { last_client: ClientNumber(2), secret, ..Default::default() },
    );
    let row = NamespaceRow {
        id: NamespaceId(3),
        note: String::new(),
        since_ms: 1,
        retry: Default::default(),
        callback_allow: vec!["10.1.2.0/24:80".into()],
        is_suspended: true,
    };
    put(store, Key::namespace(&"shop".parse().unwrap()), &row);
    put(store, Key::destination(NamespaceId(3), &"crm".parse().unwrap()), &destination());
    let mut logouts = LogoutsRow::default();
    logouts.add(5, 6);
    put(store, Key::logouts(owner.client), &logouts);
    put(store, Key::quota(owner), &QuotaRow(quota()));
    put(store, Key::created_queues(owner), &1);
    put(store, Key::bulk(owner), &bulk_changes());
    let row = AuditRow {
        at_ms: 1,
        client: "admin".into(),
        client_number: ClientNumber(1),
        address: None,
        namespace: None,
        action: "client.register".into(),
        subject: "orders".into(),
        note: String::new(),
        count: 1,
    };
    put(store, Key::audit(1), &row);

    let members = BTreeMap::from([(1, Member { node_id: 4 })]);
    let membership = Membership::new(vec![BTreeSet::from([1])], members).unwrap();
    let batch = Batch { now_ms: 11, requests: every_request(), ..Batch::default() }.encode(64);
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Membership(membership),
        EntryPayload::Normal(Command(batch)),
    ];
    for (index, payload) in (1..).zip(payloads) {
        let entry: LogEntry = Entry { log_id: log_id(1, index), payload };
        store
            .write_log(vec![LogWrite::Put(
                Key::log_entry(GROUP, index).into(),
                encode_entry(&entry),
            )])
            .unwrap();
    }
    let vote = VoteRow { term: 3, voted_for: 1, committed: false };
    store
        .write_log(vec![
            LogWrite::put(Key::log_vote(GROUP), Format::NEWEST, &vote),
            LogWrite::put(Key::log_purged(GROUP), Format::NEWEST, &Applied { term: 1, index: 0 }),
            LogWrite::put(Key::log_replica(GROUP), Format::NEWEST, &1u64),
        ])
        .unwrap();
}

#[test]
fn job_and_workflow_rows_are_decoded() {
    for line in include_str!("../../../shard/tests/golden.txt")
        .lines()
        .filter_map(|line| line.strip_prefix("row "))
    {
        let (key, value) = line.split_once(' ').unwrap();
        let [key, value] =
            [key, value].map(|hex| data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap());
        StateKey::parse(&key).unwrap().1.decode(&value).unwrap();
    }
}

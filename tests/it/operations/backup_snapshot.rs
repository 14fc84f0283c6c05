//! Tests that a backup is a snapshot of the whole cluster at one instant, using the raw protocol.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use boomerang_wire::proto::backup_request::Step;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{self, Status};
use bytes::Bytes;

use crate::common::cluster::SHARDS;
use crate::common::three_nodes::{ProtoClient, ThreeNodes};
use crate::common::{TIMEOUT, eventually, eventually_within};

const WRITERS: u8 = 3;
const BACKUPS: usize = 12;
/// Starts a task's payload, and is followed by the numbers of the writer and of the write.
const MARKER: &[u8] = b"backup-test:";

/// Registers tasks until `stop` is set, each after the previous one was acknowledged. Their
/// idempotency keys spread them over the shards.
fn write(mut client: ProtoClient, writer: u8, acknowledged: &AtomicU32, stop: &AtomicBool) {
    let callback = proto::CallbackConfig { endpoint: "127.0.0.1:1".into(), ..Default::default() };
    while !stop.load(Ordering::SeqCst) {
        let number = acknowledged.load(Ordering::SeqCst);
        let payload = [MARKER.to_vec(), vec![writer], number.to_be_bytes().to_vec()].concat();
        let task = proto::Task {
            payload: payload.into(),
            delay_ms: 3_600_000,
            idempotency_key: format!("{writer}-{number}"),
            callback: Some(callback.clone()),
            ..Default::default()
        };
        eventually_within(TIMEOUT, "the task is registered", || {
            match client.call(Payload::RegistrationRequest(task.clone())) {
                Payload::RegistrationResponse(response) if response.status() == Status::Ok => {
                    Ok(())
                }
                other => Err(format!("{other:?}")),
            }
        });
        acknowledged.store(number + 1, Ordering::SeqCst);
    }
}

/// Retries, because a busy machine can cause a step to fail.
fn call(client: &mut ProtoClient, step: Step) -> proto::BackupResponse {
    let request = proto::BackupRequest { step: Some(step) };
    eventually_within(TIMEOUT, "the backup step succeeds", || {
        match client.call(Payload::BackupRequest(request.clone())) {
            Payload::BackupResponse(response) if response.status() == Status::Ok => Ok(response),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Returns the writer and number of each task in the backup.
fn read_writes(client: &mut ProtoClient, snapshot: &proto::BackupSnapshot) -> BTreeSet<(u8, u32)> {
    let mut writes = BTreeSet::new();
    for shard in &snapshot.shards {
        let mut after = Bytes::new();
        loop {
            let read = proto::ReadBackup { handle: snapshot.handle, group: shard.group, after };
            let page = call(client, Step::Read(read)).page.unwrap();
            for bytes in page.rows.windows(MARKER.len() + 5) {
                if let Some([writer, number @ ..]) = bytes.strip_prefix(MARKER) {
                    writes.insert((*writer, u32::from_be_bytes(number.try_into().unwrap())));
                }
            }
            after = page.next;
            if after.is_empty() {
                break;
            }
        }
    }
    writes
}

#[test]
#[ignore = "ci: starts a cluster"]
fn backup_under_load_holds_a_prefix_of_each_clients_writes() {
    let cluster = ThreeNodes::start();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let client = cluster.proto_client(usize::from(writer), false);
            let acknowledged = Arc::new(AtomicU32::new(0));
            let counter = acknowledged.clone();
            let stop = stop.clone();
            (acknowledged, std::thread::spawn(move || write(client, writer, &counter, &stop)))
        })
        .collect();
    let acknowledged =
        || writers.iter().map(|(count, _)| count.load(Ordering::SeqCst)).collect::<Vec<u32>>();
    let mut coordinators: Vec<_> = (0..3).map(|node| cluster.proto_client(node, false)).collect();
    for round in 0..BACKUPS {
        let previous = acknowledged();
        let before_begin = eventually("every writer makes progress", || {
            let current = acknowledged();
            current.iter().zip(&previous).all(|(now, then)| *now > then + 2).then_some(current)
        });
        let client = &mut coordinators[round % 3];
        let snapshot = call(client, Step::Begin(proto::BeginBackup {})).snapshot.unwrap();
        assert_eq!(snapshot.shards.len(), usize::from(SHARDS) + 1);
        let writes = read_writes(client, &snapshot);
        let tasks: u64 = snapshot.shards.iter().map(|shard| shard.tasks).sum();
        assert_eq!(tasks, writes.len() as u64, "the task counts should match the rows");
        for (writer, count) in (0..WRITERS).zip(before_begin) {
            let of_writer = writes.range((writer, 0)..=(writer, u32::MAX));
            let numbers: Vec<u32> = of_writer.map(|(_, number)| *number).collect();
            let found = u32::try_from(numbers.len()).unwrap();
            assert!(
                found >= count && numbers.iter().copied().eq(0..found),
                "backup {round} should hold a prefix of at least {count} writes of writer \
                 {writer}: {numbers:?}"
            );
        }
        let end = proto::EndBackup { handle: snapshot.handle, stored_at: String::new() };
        call(client, Step::End(end));
    }
    stop.store(true, Ordering::SeqCst);
    for (_, thread) in writers {
        thread.join().unwrap();
    }
}

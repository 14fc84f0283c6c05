//! Formats queue, job and worker rows for display. A job's `Work` message and its output may
//! contain secrets, so only their sizes are printed.

use std::fmt::Debug;

use boomerang_core::Partition;
use boomerang_schema::StoreError;
use boomerang_schema::codec::{Stored, decode};
use boomerang_schema::keys::jobs::WorkKey;
use boomerang_schema::rows::jobs::{
    ApplicationKeyRow, EndedRow, JobAttemptRow, JobRow, KeyHolderRow, LaneRow,
    NamespaceCountersRow, OutputRow, PartitionRow, PointerCheckRow, PointerRow, QueueRow, WorkRow,
    WorkerRow,
};
use data_encoding::HEXLOWER;

/// The row kind, as used in row listings and in the summary's row counts.
pub(super) fn kind(key: &WorkKey) -> &'static str {
    match key {
        WorkKey::Job(_) => "job",
        WorkKey::Work(_) => "job-work",
        WorkKey::Attempt(..) => "job-attempt",
        WorkKey::Output(..) => "job-output",
        WorkKey::Partition(_) => "partition",
        WorkKey::Lane(..) => "lane",
        WorkKey::Count(..) => "count",
        WorkKey::Ended(..) => "job-ended",
        WorkKey::KeyHolder(..) => "job-idempotency-key",
        WorkKey::ApplicationKey(..) => "job-key",
        WorkKey::ByKey(..) => "job-by-key",
        WorkKey::Queue(..) => "queue",
        WorkKey::Worker(..) => "worker",
        WorkKey::NamespaceCounters(_) => "namespace-counters",
        WorkKey::Waiting(..) => "job-waiting",
        WorkKey::ByState(..) => "job-by-state",
        WorkKey::Deadline(..) => "job-deadline",
        WorkKey::Pointer(..) => "job-pointer",
        WorkKey::PointerCheck(..) => "job-pointer-check",
        WorkKey::ClosedVersion(..) => "queue-closed-version",
    }
}

/// Formats the fields of a key.
pub(super) fn key_text(key: &WorkKey) -> String {
    let partition_hex = |partition: &Partition| HEXLOWER.encode(&partition.to_bytes());
    match key {
        WorkKey::Job(id) | WorkKey::Work(id) => id.to_string(),
        WorkKey::Attempt(id, number) | WorkKey::Output(id, number) => {
            format!("{id} claim={number}")
        }
        WorkKey::Partition(partition) => partition_hex(partition),
        WorkKey::Lane(partition, hash)
        | WorkKey::Count(partition, hash)
        | WorkKey::KeyHolder(partition, hash)
        | WorkKey::Pointer(partition, hash) => {
            format!("{} {}", partition_hex(partition), HEXLOWER.encode(hash))
        }
        WorkKey::Ended(partition, number) => format!("{} {number}", partition_hex(partition)),
        WorkKey::Queue(namespace, name) => format!("{name} namespace={}", namespace.0),
        WorkKey::Worker(namespace, id) => format!("{id} namespace={}", namespace.0),
        WorkKey::NamespaceCounters(namespace) => format!("namespace={}", namespace.0),
        WorkKey::Waiting(_, lane, position) => {
            format!("{} due={} lane={}", position.id, position.due_ms, HEXLOWER.encode(lane))
        }
        WorkKey::ApplicationKey(partition, hash, client) => {
            format!("{} {} client={}", partition_hex(partition), HEXLOWER.encode(hash), client.0)
        }
        WorkKey::ByKey(_, hash, id) => format!("{id} key={}", HEXLOWER.encode(hash)),
        WorkKey::ByState(_, state, id) => format!("{id} {state:?}"),
        WorkKey::Deadline(at_ms, id) => format!("{id} at={at_ms}"),
        WorkKey::PointerCheck(at_ms, partition, hash) => {
            format!("{} {} at={at_ms}", partition_hex(partition), HEXLOWER.encode(hash))
        }
        WorkKey::ClosedVersion(namespace, slot) => {
            format!("namespace={} slot={}", namespace.0, slot.0)
        }
    }
}

pub(super) fn value_text(key: &WorkKey, value: &[u8]) -> Result<String, StoreError> {
    fn debug_text<T: Stored + Debug>(value: &[u8]) -> Result<String, StoreError> {
        decode::<T>(value).map(|row| format!("{row:?}"))
    }
    match key {
        WorkKey::Job(_) => debug_text::<JobRow>(value),
        WorkKey::Work(_) => decode(value).map(|WorkRow(work)| format!("{} bytes", work.len())),
        WorkKey::Attempt(..) => debug_text::<JobAttemptRow>(value),
        WorkKey::Output(..) => {
            decode(value).map(|output: OutputRow| format!("{} bytes", output.bytes()))
        }
        WorkKey::Partition(_) => debug_text::<PartitionRow>(value),
        WorkKey::Lane(..) => debug_text::<LaneRow>(value),
        WorkKey::Count(..) | WorkKey::Waiting(..) | WorkKey::ClosedVersion(..) => {
            debug_text::<u64>(value)
        }
        WorkKey::Ended(..) => debug_text::<EndedRow>(value),
        WorkKey::KeyHolder(..) => debug_text::<KeyHolderRow>(value),
        WorkKey::Pointer(..) => debug_text::<PointerRow>(value),
        WorkKey::PointerCheck(..) => debug_text::<PointerCheckRow>(value),
        WorkKey::Queue(..) => debug_text::<QueueRow>(value),
        WorkKey::Worker(..) => debug_text::<WorkerRow>(value),
        WorkKey::NamespaceCounters(_) => debug_text::<NamespaceCountersRow>(value),
        WorkKey::ApplicationKey(..) => debug_text::<ApplicationKeyRow>(value),
        WorkKey::ByState(..) | WorkKey::ByKey(..) | WorkKey::Deadline(..) => {
            decode(value).map(|()| String::new())
        }
    }
}

//! Formats queue, job and worker rows for display. A job's `JobInput` message and its output may
//! contain secrets, so only their sizes are printed.

use std::fmt::Debug;

use boomerang_core::Partition;
use boomerang_schema::StoreError;
use boomerang_schema::codec::{Stored, decode};
use boomerang_schema::keys::jobs::JobKey;
use boomerang_schema::rows::jobs::{
    ApplicationKeyRow, EndedRow, JobAttemptRow, JobInputRow, JobRow, KeyHolderRow, LaneRow,
    NamespaceCountersRow, OutputRow, PartitionRow, QueueRow, WorkerRow,
};
use data_encoding::HEXLOWER;

/// The row kind, as used in row listings and in the summary's row counts.
pub(super) fn kind(key: &JobKey) -> &'static str {
    match key {
        JobKey::Job(_) => "job",
        JobKey::Input(_) => "job-input",
        JobKey::Attempt(..) => "job-attempt",
        JobKey::Output(..) => "job-output",
        JobKey::Partition(_) => "partition",
        JobKey::Lane(..) => "lane",
        JobKey::Count(..) => "count",
        JobKey::Ended(..) => "job-ended",
        JobKey::KeyHolder(..) => "job-idempotency-key",
        JobKey::ApplicationKey(..) => "job-key",
        JobKey::ByKey(..) => "job-by-key",
        JobKey::Queue(..) => "queue",
        JobKey::Worker(..) => "worker",
        JobKey::NamespaceCounters(_) => "namespace-counters",
        JobKey::Waiting(..) => "job-waiting",
        JobKey::ByState(..) => "job-by-state",
        JobKey::Deadline(..) => "job-deadline",
        JobKey::ClosedVersion(..) => "queue-closed-version",
    }
}

/// Formats the fields of a key.
pub(super) fn key_text(key: &JobKey) -> String {
    let partition_hex = |partition: &Partition| HEXLOWER.encode(&partition.to_bytes());
    match key {
        JobKey::Job(id) | JobKey::Input(id) => id.to_string(),
        JobKey::Attempt(id, number) | JobKey::Output(id, number) => {
            format!("{id} claim={number}")
        }
        JobKey::Partition(partition) => partition_hex(partition),
        JobKey::Lane(partition, hash)
        | JobKey::Count(partition, hash)
        | JobKey::KeyHolder(partition, hash, _) => {
            format!("{} {}", partition_hex(partition), HEXLOWER.encode(hash))
        }
        JobKey::Ended(partition, number) => format!("{} {number}", partition_hex(partition)),
        JobKey::Queue(namespace, name) => format!("{name} namespace={}", namespace.0),
        JobKey::Worker(namespace, id) => format!("{id} namespace={}", namespace.0),
        JobKey::NamespaceCounters(namespace) => format!("namespace={}", namespace.0),
        JobKey::Waiting(_, lane, position) => {
            format!("{} due={} lane={}", position.id, position.due_ms, HEXLOWER.encode(lane))
        }
        JobKey::ApplicationKey(partition, hash, client) => {
            format!("{} {} client={}", partition_hex(partition), HEXLOWER.encode(hash), client.0)
        }
        JobKey::ByKey(_, hash, id) => format!("{id} key={}", HEXLOWER.encode(hash)),
        JobKey::ByState(_, state, id) => format!("{id} {state:?}"),
        JobKey::Deadline(at_ms, id) => format!("{id} at={at_ms}"),
        JobKey::ClosedVersion(namespace, slot) => {
            format!("namespace={} slot={}", namespace.0, slot.0)
        }
    }
}

pub(super) fn value_text(key: &JobKey, value: &[u8]) -> Result<String, StoreError> {
    fn debug_text<T: Stored + Debug>(value: &[u8]) -> Result<String, StoreError> {
        decode::<T>(value).map(|row| format!("{row:?}"))
    }
    match key {
        JobKey::Job(_) => debug_text::<JobRow>(value),
        JobKey::Input(_) => {
            decode(value).map(|JobInputRow(input)| format!("{} bytes", input.len()))
        }
        JobKey::Attempt(..) => debug_text::<JobAttemptRow>(value),
        JobKey::Output(..) => {
            decode(value).map(|output: OutputRow| format!("{} bytes", output.bytes()))
        }
        JobKey::Partition(_) => debug_text::<PartitionRow>(value),
        JobKey::Lane(..) => debug_text::<LaneRow>(value),
        JobKey::Count(..) | JobKey::Waiting(..) | JobKey::ClosedVersion(..) => {
            debug_text::<u64>(value)
        }
        JobKey::Ended(..) => debug_text::<EndedRow>(value),
        JobKey::KeyHolder(..) => debug_text::<KeyHolderRow>(value),
        JobKey::Queue(..) => debug_text::<QueueRow>(value),
        JobKey::Worker(..) => debug_text::<WorkerRow>(value),
        JobKey::NamespaceCounters(_) => debug_text::<NamespaceCountersRow>(value),
        JobKey::ApplicationKey(..) => debug_text::<ApplicationKeyRow>(value),
        JobKey::ByState(..) | JobKey::ByKey(..) | JobKey::Deadline(..) => {
            decode(value).map(|()| String::new())
        }
    }
}

//! Tests that replicas end in the same state, whenever they learn that an entry is to be
//! skipped. See [`crate::failure`].

use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_schema::format::Format;
use boomerang_shard::{Batch, FailedEntry, Request};
use boomerang_testkit::seed::rounds;
use openraft::entry::{Entry, EntryPayload};
use rand::RngExt;

use super::dump;
use super::fixture::{StoreFixture, append, apply};
use super::model::{GroupModel, TERM};
use crate::failure::{Cause, FailureState, marker_in};
use crate::types::{Command, LogEntry, log_id, to_row};

const GROUP: GroupId = GroupId(1);

fn entry(index: u64, command: impl Into<bytes::Bytes>) -> LogEntry {
    Entry { log_id: log_id(TERM, index), payload: EntryPayload::Normal(Command(command.into())) }
}

fn batch(index: u64, requests: Vec<Request>) -> LogEntry {
    entry(index, Batch { now_ms: u64::MAX / 2, requests, ..Batch::default() }.encode(0))
}

/// Starts a replica from its store, and applies the rest of `committed`, `chunk` entries at a time.
async fn run(
    fixture: &StoreFixture,
    previous: Option<&FailureState>,
    committed: &[LogEntry],
    chunk: usize,
) -> Arc<FailureState> {
    let machine = fixture.state_machine(GROUP);
    let next = machine.applied().map_or(0, |id| id.index as usize + 1);
    let state = FailureState::new(Arc::default(), previous);
    let log = fixture.log(GROUP).with_failure_state(state, machine.applied()).unwrap();
    let mut machine = machine.with_log(log.clone());
    for entries in committed[next..].chunks(chunk) {
        apply(&mut machine, entries.to_vec()).await;
    }
    log.failure_state().clone()
}

#[tokio::test]
async fn skipped_entry_leaves_no_trace_or_the_replica_stops() {
    for seed in rounds(4) {
        let mut rng = seed.rng();
        let index = rng.random_range(1..30);
        let chunk = rng.random_range(1..40);
        let before = GroupModel::new(*seed, GROUP).next_entries(index);
        let skip = FailedEntry::Skip(to_row(log_id(TERM, index)));
        let log_with = |skipped: LogEntry| {
            let after =
                [batch(index + 1, vec![]), batch(index + 2, vec![Request::FailedEntry(skip)])];
            [&before[..], &[skipped], &after].concat()
        };
        // `prefix` applies only the entries before the skipped one. `failing` cannot apply that
        // entry. `informed` has the skip in its log when it reaches the entry, and `uninformed`
        // does not.
        let dirs = [(); 4].map(|()| tempfile::tempdir().unwrap());
        let [prefix, failing, informed, uninformed] =
            dirs.each_ref().map(|dir| StoreFixture::open(dir.path()));
        run(&prefix, None, &before, chunk).await;

        let log = log_with(entry(index, vec![Format::OLDEST.0, 0xff]));
        let state = run(&failing, None, &log, chunk).await;
        let failure = state.failure().unwrap();
        assert!(matches!(failure.cause, Cause::Failed(_)) && state.is_resolved(&failure));
        assert_eq!(dump(&failing.store), dump(&prefix.store));
        assert!(run(&failing, Some(&state), &log, chunk).await.failure().is_none());

        // These replicas could apply the entry.
        let log = log_with(batch(index, vec![Request::PauseDelivery]));
        append(&mut informed.log(GROUP), &log).await;
        let state = run(&informed, None, &log[..log.len() - 1], chunk).await;
        assert!(!state.is_resolved(&state.failure().unwrap()), "the skip is not committed yet");
        let state = run(&informed, None, &log, chunk).await;
        assert_eq!(dump(&informed.store), dump(&prefix.store));
        assert!(run(&informed, Some(&state), &log, chunk).await.failure().is_none());
        assert_eq!(dump(&informed.store), dump(&failing.store));

        let state = run(&uninformed, None, &log, chunk).await;
        let failure = state.failure().unwrap();
        assert!(matches!(failure.cause, Cause::Diverged(_)) && !state.is_resolved(&failure));
    }
}

#[test]
fn largest_marker_is_recognized_in_the_stored_log() {
    let marker = FailedEntry::Skip(to_row(log_id(u64::MAX, u64::MAX)));
    let log_id = log_id(u64::MAX, u64::MAX);
    let entry = Entry { log_id, ..batch(0, vec![Request::FailedEntry(marker)]) };
    assert_eq!(marker_in(&entry), Some(marker));
    assert!(crate::types::encode_entry(&entry).len() <= crate::failure::MARKER_BYTES_MAX);
}

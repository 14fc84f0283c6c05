//! A store and its writer without consensus, which tests drive manually.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::Effect;
use boomerang_store::Store;
use boomerang_store::syncer::ManualSyncer;
use boomerang_store::writer::{Writer, WriterThreads};
use futures::StreamExt;
use openraft::storage::{RaftLogStorageExt, RaftStateMachine};

use crate::log_store::LogStore;
use crate::state_machine::{Observer, StateMachine};
use crate::types::LogEntry;

pub struct NoopObserver;

impl Observer for NoopObserver {
    fn applied(&self, _: GroupId, _: &ShardMetaRow, _: &[Effect]) {}
}

/// An open database. Dropping it closes the database cleanly.
pub struct StoreFixture {
    pub dir: PathBuf,
    pub store: Store,
    pub writer: Writer,
    _thread: Option<WriterThreads>,
}

impl StoreFixture {
    pub fn open(dir: &Path) -> Self {
        let store = Store::open(&dir.join("db")).expect("failed to open the store");
        let (writer, thread) = Writer::start(store.clone());
        Self { dir: dir.into(), store, writer, _thread: Some(thread) }
    }

    /// Opens a store that syncs only when [`ManualSyncer::round`] is called.
    pub fn open_unsynced(dir: &Path) -> (Self, ManualSyncer) {
        let store = Store::open(&dir.join("db")).expect("failed to open the store");
        let (writer, syncer) = Writer::manual(store.clone());
        (Self { dir: dir.into(), store, writer, _thread: None }, syncer)
    }

    pub fn log(&self, group: GroupId) -> LogStore {
        LogStore::new(group, self.writer.clone())
    }

    pub fn state_machine(&self, group: GroupId) -> StateMachine {
        StateMachine::open(
            group,
            self.writer.clone(),
            self.dir.join("staging"),
            Arc::new(NoopObserver),
        )
        .unwrap()
    }
}

pub async fn append(log: &mut LogStore, entries: &[LogEntry]) {
    log.blocking_append(entries.to_vec()).await.expect("failed to append entries");
}

pub async fn apply(machine: &mut StateMachine, entries: impl IntoIterator<Item = LogEntry>) {
    let entries: Vec<_> = entries.into_iter().map(|entry| Ok((entry, None))).collect();
    machine.apply(futures::stream::iter(entries).boxed()).await.expect("failed to apply entries");
}

/// Copies a directory. Its database must be closed or idle, with no flush or compaction running.
/// The log's unsynced records are only in memory, so the copy is what a power cut would leave.
pub fn copy_dir(dir: &Path) -> tempfile::TempDir {
    fn copy_into(from: &Path, to: &Path) {
        std::fs::create_dir_all(to).unwrap();
        for entry in std::fs::read_dir(from).unwrap() {
            let path = entry.unwrap().path();
            let target = to.join(path.file_name().unwrap());
            if path.is_dir() {
                copy_into(&path, &target);
            } else {
                std::fs::copy(&path, &target).unwrap();
            }
        }
    }
    let to = tempfile::tempdir().unwrap();
    copy_into(dir, to.path());
    to
}

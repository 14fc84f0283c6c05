//! Applies committed entries to the on-disk state by calling [`boomerang_shard::apply`].
//!
//! The order of steps matters. The entries that openraft passes in one call are written as one
//! batch, together with the last applied log ID. Then the [`Observer`] is notified of their
//! effects, and only then are the replies sent. A caller that has a reply can therefore rely on all
//! effects of its request. For example, if a client creates a task and cancels it right after the
//! reply, the task is already scheduled when the cancellation arrives.
//!
//! An entry that cannot be applied stops the replica; see [`crate::failure`].
//!
//! To Raft, a snapshot is only a marker: the index up to which the state is durable (see
//! [`crate::groups`]). The state's rows are exported only when another replica needs a snapshot.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use boomerang_core::GroupId;
use boomerang_faults::Fault;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::rows::raft::AppliedMembershipRow;
use boomerang_schema::rows::{Applied, ShardMetaRow};
use boomerang_schema::{StoreError, codec};
use boomerang_shard::{Batch, Effect, FailedEntry};
use boomerang_store::Store;
use boomerang_store::export::{Export, Staging, export};
use boomerang_store::writer::Writer;
use futures::{Stream, StreamExt, TryStreamExt};
use openraft::OptionalSend;
use openraft::entry::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use tokio::sync::OwnedMutexGuard;

use crate::apply::{Changes, Failure, Work};
use crate::failure::{ApplyFailure, FailureState, marker_in};
use crate::history::History;
use crate::log_store::{LogStore, READ_AHEAD_BYTES_MAX, payload_bytes};
use crate::types::{
    LogId, Membership, SnapshotMeta, StoredMembership, TypeConfig, from_membership_row, from_row,
    to_membership_row, to_row,
};

/// When many entries are applied at once, their changes are written at least each time this many
/// entries, or [`READ_AHEAD_BYTES_MAX`] of commands, have accumulated.
const ENTRIES_PER_WRITE: usize = 1024;

pub type Raft = openraft::Raft<TypeConfig, StateMachine>;
type Entries = VecDeque<EntryResponder<TypeConfig>>;

/// Receives the effects of entries applied on this node, after the changes are stored and before
/// their replies are sent. Calls are made in log order and must not block.
pub trait Observer: Send + Sync + 'static {
    fn applied(&self, group: GroupId, meta: &ShardMetaRow, effects: &[Effect]);

    /// The group's state was replaced by a snapshot or deleted with the replica. The individual
    /// changes are not reported.
    fn replaced(&self, _group: GroupId) {}
}

/// Notifies each observer in order.
impl Observer for Vec<Arc<dyn Observer>> {
    fn applied(&self, group: GroupId, meta: &ShardMetaRow, effects: &[Effect]) {
        self.iter().for_each(|observer| observer.applied(group, meta, effects));
    }

    fn replaced(&self, group: GroupId) {
        self.iter().for_each(|observer| observer.replaced(group));
    }
}

/// The contents of a snapshot.
pub enum SnapshotData {
    /// A point-in-time export of the local state.
    Outgoing(Export),
    /// Rows received from the leader and staged in files.
    Staged(boomerang_store::export::Staged),
    /// No rows. Only the snapshot's log ID is needed.
    Marker,
}

/// Exclusive access to write a group's state. After a group panics, its old state machine may still
/// be applying entries. Without this guard, the restarted group would apply the same entries
/// concurrently, and would count their scheduled tasks twice.
pub struct StateWriteGuard {
    _guard: OwnedMutexGuard<()>,
    panicked: Arc<AtomicBool>,
}

impl StateWriteGuard {
    /// `panicked` is set if the guard is dropped during a panic.
    pub fn new(guard: OwnedMutexGuard<()>, panicked: Arc<AtomicBool>) -> Self {
        Self { _guard: guard, panicked }
    }
}

impl Drop for StateWriteGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.panicked.store(true, Ordering::Release);
        }
    }
}

type ShardSnapshot = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

pub struct StateMachine {
    group: GroupId,
    store: Store,
    writer: Writer,
    staging: PathBuf,
    observer: Arc<dyn Observer>,
    history: History,
    membership: StoredMembership,
    meta: ShardMetaRow,
    /// The last log ID of the previous batch. Used only by [`Fault::LagAppliedIndex`].
    previous_batch_last: Option<Applied>,
    /// The source of commands that entries omit. See [`LogStore::load_command`].
    log: Option<LogStore>,
    failure_state: Arc<FailureState>,
    /// Held until the state machine is dropped.
    _write_guard: Option<StateWriteGuard>,
    /// Allows applying non-consecutive entries, which only openraft's conformance suite does.
    #[cfg(test)]
    pub gaps_allowed: bool,
}

pub(crate) fn put_membership(
    group: GroupId,
    format: Format,
    log_id: LogId,
    membership: &Membership,
) -> (Key, Write) {
    let membership = to_membership_row(membership);
    let row = AppliedMembershipRow { log_id: Some(to_row(log_id)), membership };
    Key::membership(group).put(format, &row)
}

/// Decodes the row stored under [`Key::membership`].
pub fn decode_membership(bytes: &[u8]) -> Result<StoredMembership, StoreError> {
    let row: AppliedMembershipRow = codec::decode(bytes)?;
    Ok(StoredMembership::new(row.log_id.map(from_row), from_membership_row(row.membership)?))
}

pub(crate) fn stored_membership(
    store: &Store,
    group: GroupId,
) -> Result<StoredMembership, StoreError> {
    let row = store.get_state(&Key::membership(group))?;
    row.map_or_else(|| Ok(StoredMembership::default()), |bytes| decode_membership(&bytes))
}

/// The entries that the state has applied.
pub(crate) fn stored_history(store: &Store, group: GroupId) -> Result<History, StoreError> {
    let last = Key::applied(group).read(store)?;
    Ok(History { terms: Key::term_starts(group).read(store)?.unwrap_or_default(), last })
}

impl StateMachine {
    pub fn open(
        group: GroupId,
        writer: Writer,
        staging: PathBuf,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, StoreError> {
        let mut machine = Self {
            group,
            store: writer.store().clone(),
            writer,
            staging,
            observer,
            history: History::default(),
            membership: StoredMembership::default(),
            meta: ShardMetaRow::default(),
            previous_batch_last: None,
            log: None,
            failure_state: Arc::default(),
            _write_guard: None,
            #[cfg(test)]
            gaps_allowed: false,
        };
        machine.load()?;
        Ok(machine)
    }

    /// Attaches the write guard, which is required for applying entries. The guard must have been
    /// acquired before [`Self::open`] read the state.
    pub fn with_write_guard(mut self, guard: StateWriteGuard) -> Self {
        self._write_guard = Some(guard);
        self
    }

    /// Attaches the group's log, which is required for applying the entries that openraft reads.
    pub fn with_log(mut self, log: LogStore) -> Self {
        self.failure_state = log.failure_state().clone();
        self.log = Some(log);
        self
    }

    pub fn applied(&self) -> Option<LogId> {
        self.history.last.map(from_row)
    }

    /// Loads the last applied log ID, the membership and the shard metadata from the store.
    fn load(&mut self) -> Result<(), StoreError> {
        self.history = stored_history(&self.store, self.group)?;
        self.membership = stored_membership(&self.store, self.group)?;
        self.meta = Key::shard_meta(self.group).read(&self.store)?.unwrap_or_default();
        Ok(())
    }

    fn snapshot(&self) -> Result<Option<ShardSnapshot>, StoreError> {
        let head = [Key::applied(self.group).into(), Key::membership(self.group).into()];
        let export = export(&self.store, self.group, &head)?;
        // Take the log ID and membership from the export, not from `self`, so that they match the
        // exported rows even if more entries are applied in the meantime.
        let [Some(applied), membership] = &export.head[..] else { return Ok(None) };
        let applied: Applied = codec::decode(applied)?;
        let last_membership = match membership {
            Some(bytes) => decode_membership(bytes)?,
            None => StoredMembership::default(),
        };
        let meta = SnapshotMeta { last_log_id: Some(from_row(applied)), last_membership };
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::Outgoing(export) }))
    }

    fn stage(&self, export: Export) -> Result<boomerang_store::export::Staged, StoreError> {
        let mut staging = Staging::start(
            &self.store,
            self.group,
            self.staging.join(format!("{}-own", self.group)),
        )?;
        for chunk in export {
            staging.add(&chunk?)?;
        }
        staging.finish()
    }
}

impl StateMachine {
    /// Applies and removes at least one entry, unless the replica stops at the first.
    async fn apply_some(&mut self, queue: &mut Entries) -> Result<(), io::Error> {
        let mut count = queue.len();
        let mut failure = None;
        // `count` is the number of entries to try. The changes of a failed entry are mixed with
        // those of the entries before it, so after a failure those are applied again without it.
        while count > 0 {
            let work = Work {
                group: self.group,
                store: self.store.clone(),
                meta: self.meta,
                failure_state: self.failure_state.clone(),
                entries: queue.iter().take(count).map(|(entry, _)| entry.clone()).collect(),
            };
            match work.run().await? {
                Ok(changes) => {
                    count -= changes.replies.len();
                    self.write(changes, queue).await?;
                    if failure.is_none() {
                        break;
                    }
                }
                Err(failed) => {
                    count = failed.entry;
                    failure = Some(failed);
                }
            }
        }
        if let Some(failure) = failure {
            self.stop(failure, &queue[0]);
        }
        Ok(())
    }

    fn stop(&self, failure: Failure, (entry, responder): &EntryResponder<TypeConfig>) {
        let Failure { request, cause, .. } = failure;
        let summarize = || {
            let EntryPayload::Normal(command) = &entry.payload else { return None };
            let requests = Batch::decode(&command.0).ok()?.requests;
            // If the failure names no request but the entry has only one, blame that one.
            let position = request.or((requests.len() == 1).then_some(0))?;
            Some(requests.get(position)?.summary(self.group, &self.store))
        };
        let request = summarize();
        tracing::error!(
            shard = %self.group,
            index = entry.log_id.index,
            request = request.as_ref().map(|request| &request.kind),
            cause = format!("the entry {cause}"),
            "cannot apply a log entry, stopping the shard"
        );
        self.failure_state.set_failure(Some(ApplyFailure {
            entry: entry.log_id,
            cause,
            request,
            applied: self.applied(),
            was_proposer: responder.is_some(),
        }));
    }

    /// Writes `changes` as one batch, then notifies the observer, then sends the replies. Removes
    /// the applied entries from `queue`.
    async fn write(&mut self, changes: Changes, queue: &mut Entries) -> Result<(), io::Error> {
        let Changes { meta, mut writes, effects, replies, membership } = changes;
        let mut has_new_term = false;
        for (entry, _) in queue.range(..replies.len()) {
            let previous = self.applied();
            has_new_term |= self.history.push(to_row(entry.log_id));
            let is_consecutive = previous.is_none_or(|id| id.index + 1 == entry.log_id.index);
            #[cfg(test)]
            let is_consecutive = is_consecutive || self.gaps_allowed;
            assert!(
                is_consecutive,
                "entries must be applied consecutively: got {} after {previous:?}",
                entry.log_id
            );
        }
        self.meta = meta;
        let applied = if Fault::LagAppliedIndex.is_on() {
            std::mem::replace(&mut self.previous_batch_last, self.history.last)
        } else {
            self.history.last
        };
        if Fault::DivergeReplicas.is_on() {
            let staging_path = self.staging.as_os_str().as_encoded_bytes();
            self.meta.missed += staging_path.iter().map(|byte| u64::from(*byte)).sum::<u64>();
        }
        let format = self.meta.format;
        self.store.adopt_format(format)?;
        writes.extend(applied.map(|id| Key::applied(self.group).put(format, &id)));
        if has_new_term {
            // Use the oldest format, so that all replicas store the same bytes. `format` depends on
            // how many entries a replica applies in one write.
            writes.extend([Key::term_starts(self.group).put(Format::OLDEST, &self.history.terms)]);
        }
        writes.extend([Key::shard_meta(self.group).put(format, &self.meta)]);
        if let Some((log_id, membership, format)) = membership {
            writes.extend([put_membership(self.group, format, log_id, &membership)]);
            self.membership = StoredMembership::new(Some(log_id), membership);
        }
        self.writer.write_state(writes).await.map_err(io::Error::other)?;
        self.observer.applied(self.group, &self.meta, &effects);
        for ((_, responder), replies) in queue.drain(..replies.len()).zip(replies) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied(), self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut entries = entries.fuse();
        let mut queue = Entries::new();
        loop {
            let mut bytes: usize = queue.iter().map(|(entry, _)| payload_bytes(entry)).sum();
            while bytes < READ_AHEAD_BYTES_MAX
                && queue.len() < ENTRIES_PER_WRITE
                && let Some((entry, responder)) = entries.try_next().await?
            {
                let entry = match &self.log {
                    Some(log) => log.load_command(entry)?,
                    None => entry,
                };
                bytes += payload_bytes(&entry);
                queue.push_back((entry, responder));
            }
            if queue.is_empty() {
                return Ok(());
            }
            if self.failure_state.failure().is_none() {
                self.apply_some(&mut queue).await?;
                continue;
            }
            // The replica has stopped, so discard the entries. Returning an error would end the
            // Raft group, which must still be able to commit an operator's skip.
            for (entry, _responder) in queue.drain(..) {
                if let Some(FailedEntry::Skip(skipped)) = marker_in(&entry) {
                    self.failure_state.commit_skip(skipped);
                }
            }
        }
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        Some(SnapshotBuilder {
            group: self.group,
            writer: self.writer.clone(),
            staging: self.staging.clone(),
            force,
        })
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.try_create_snapshot_builder(true)
            .await
            .expect("a snapshot builder is always available")
    }

    /// Replaces the state with the snapshot's rows. The rows are normally staged in files already,
    /// so installation is one short atomic step.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let staged = match snapshot {
            SnapshotData::Staged(staged) => staged,
            SnapshotData::Outgoing(export) => self.stage(export)?,
            SnapshotData::Marker => {
                return Err(io::Error::other("a snapshot marker holds no rows to install"));
            }
        };
        // Validate before the old state is replaced. An empty group has no rows, and so no last
        // applied log ID.
        let staged_log_id = staged.applied().map(from_row);
        if staged_log_id != meta.last_log_id {
            let reason = format!(
                "its metadata has last log ID {:?}, but its rows have {staged_log_id:?}",
                meta.last_log_id
            );
            return Err(StoreError::corrupt("a snapshot", reason).into());
        }
        staged.ingest()?;
        self.load()?;
        self.observer.replaced(self.group);
        self.failure_state.set_failure(None);
        *self.failure_state.replacement.lock() = None;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<ShardSnapshot>, io::Error> {
        Ok(self.snapshot()?)
    }
}

/// Tells openraft the last log index whose state is durable. The log can be purged up to that
/// index.
pub struct SnapshotBuilder {
    group: GroupId,
    writer: Writer,
    staging: PathBuf,
    /// Whether to flush all applied state first and include the rows in the snapshot.
    force: bool,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<ShardSnapshot, io::Error> {
        if self.force {
            self.writer.store().flush_state(true)?;
        }
        let durable = self.writer.store().durable_applied(self.group)?;
        let machine = StateMachine::open(
            self.group,
            self.writer.clone(),
            self.staging.clone(),
            Arc::new(NoopObserver),
        )?;
        // The snapshot of a group that has applied nothing.
        let empty = || Snapshot { meta: SnapshotMeta::default(), snapshot: SnapshotData::Marker };
        if self.force {
            return Ok(machine.snapshot()?.unwrap_or_else(empty));
        }
        // The supervisor triggers a snapshot only after it has seen durable state, so `durable`
        // should never be `None`. If it is, return an empty snapshot, because an error would stop
        // the node.
        let Some(durable) = durable else { return Ok(empty()) };
        // The membership may come from an entry after the snapshot marker. That is safe, because
        // openraft uses this membership only as a hint, and that entry is still in the log.
        let meta = SnapshotMeta {
            last_log_id: Some(from_row(durable)),
            last_membership: machine.membership,
        };
        Ok(Snapshot { meta, snapshot: SnapshotData::Marker })
    }
}

struct NoopObserver;

impl Observer for NoopObserver {
    fn applied(&self, _: GroupId, _: &ShardMetaRow, _: &[Effect]) {}
}

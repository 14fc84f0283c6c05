//! Runs the state machine on a thread of the blocking pool, so that an entry that panics or hangs
//! takes nothing else with it. That thread only reads: the caller stores what it returns.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{Overlay, Writes};
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::work::WorkMeter;
use boomerang_shard::{Batch, Effect, FailedEntry, Request};
use boomerang_store::Store;
use openraft::entry::EntryPayload;

use crate::failure::{Cause, FailureState};
use crate::types::{LogEntry, LogId, Membership, Replies, to_row};

/// No further entry is applied once the changes have this size. After a restart, all groups may
/// hold this much at once, plus the changes of one entry.
const BYTES_PER_WRITE: usize = 1024 * 1024;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// An entry hangs if this many checks in a row find that it has not touched the store. Counting
/// checks ignores the time for which the whole process was paused.
const CHECKS_WITHOUT_PROGRESS_MAX: u32 = 5;

static RUNNING_THREADS: AtomicUsize = AtomicUsize::new(0);

/// Whether any thread of this process is applying entries. If it hangs, dropping its runtime would
/// block forever.
pub fn is_applying() -> bool {
    RUNNING_THREADS.load(Ordering::Relaxed) > 0
}

/// The results of entries that have been applied but not yet written.
#[derive(Default)]
pub(crate) struct Changes {
    pub meta: ShardMetaRow,
    pub writes: Writes,
    pub effects: Vec<Effect>,
    /// One per applied entry.
    pub replies: Vec<Replies>,
    /// The latest membership entry, if any, and the storage format in effect at that entry.
    pub membership: Option<(LogId, Membership, Format)>,
}

pub(crate) struct Failure {
    /// The entry's position among those that were to be applied.
    pub entry: usize,
    /// The request's position in the entry.
    pub request: Option<usize>,
    pub cause: Cause,
}

/// Consecutive entries, and the state that precedes them.
pub(crate) struct Work {
    pub group: GroupId,
    pub store: Store,
    pub meta: ShardMetaRow,
    pub failure_state: Arc<FailureState>,
    pub entries: Vec<LogEntry>,
}

impl Work {
    /// Applies as many entries as belong into one write. If one fails, all changes are dropped. The
    /// outer error is a failure of the store.
    pub async fn run(self) -> Result<Result<Changes, Failure>, StoreError> {
        let meter = Arc::new(WorkMeter::default());
        let position = Arc::new(AtomicUsize::new(0));
        let mut thread = pin!(blocking::spawn({
            let meter = meter.clone();
            let position = position.clone();
            move || {
                RUNNING_THREADS.fetch_add(1, Ordering::Relaxed);
                let result = catch_unwind(AssertUnwindSafe(|| self.apply_all(meter, &position)));
                RUNNING_THREADS.fetch_sub(1, Ordering::Relaxed);
                result
            }
        }));
        let mut last_units = 0;
        let mut idle_checks = 0;
        let cause = loop {
            if let Ok(result) = tokio::time::timeout(PROGRESS_INTERVAL, &mut thread).await {
                // From the outside in: a panic, a store error, and the failure of an entry.
                break match result.expect("panics are caught") {
                    Ok(Ok(Ok(changes))) => return Ok(Ok(changes)),
                    Ok(Ok(Err(cause))) => cause,
                    // Corruption that was not found by a read from the store is the entry's fault.
                    Ok(Err(error @ StoreError::Corrupt { .. })) if !meter.is_reading() => {
                        Cause::Failed(error.to_string())
                    }
                    Ok(Err(error)) => return Err(error),
                    Err(panic) => Cause::Failed(panic_message(&*panic)),
                };
            }
            // Waiting for a thread or for the disk is not the entry's fault.
            let units = meter.units();
            let is_idle = units == last_units && units > 0 && !meter.is_reading();
            last_units = units;
            idle_checks = if is_idle { idle_checks + 1 } else { 0 };
            if idle_checks == CHECKS_WITHOUT_PROGRESS_MAX {
                break Cause::Hung(Arc::downgrade(&meter));
            }
        };
        let entry = position.load(Ordering::Relaxed);
        Ok(Err(Failure { entry, request: meter.request(), cause }))
    }

    fn apply_all(
        &self,
        meter: Arc<WorkMeter>,
        position: &AtomicUsize,
    ) -> Result<Result<Changes, Cause>, StoreError> {
        let mut changes = Changes { meta: self.meta, ..Changes::default() };
        let mut rows = Overlay::with_meter(&self.store, meter);
        for entry in &self.entries {
            position.store(changes.replies.len(), Ordering::Relaxed);
            rows.meter().begin(None);
            let effects_before = changes.effects.len();
            match self.apply_entry(entry, &mut rows, &mut changes)? {
                Ok(replies) => changes.replies.push(replies),
                Err(cause) => return Ok(Err(cause)),
            }
            // A digest marker asks every replica to hash its state. Write immediately after one, so
            // that all replicas hash the state as of this exact entry.
            let has_digest_marker = changes.effects[effects_before..]
                .iter()
                .any(|effect| matches!(effect, Effect::DigestRequested { .. }));
            if has_digest_marker || rows.bytes() >= BYTES_PER_WRITE {
                break;
            }
        }
        Ok(Ok(Changes { writes: rows.into_writes(), ..changes }))
    }

    fn apply_entry(
        &self,
        entry: &LogEntry,
        rows: &mut Overlay<'_>,
        changes: &mut Changes,
    ) -> Result<Result<Replies, Cause>, StoreError> {
        let id = to_row(entry.log_id);
        let mut replies = Vec::new();
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(membership) => {
                changes.membership = Some((entry.log_id, membership.clone(), changes.meta.format));
            }
            EntryPayload::Normal(_) if self.failure_state.is_skipped(id) => {
                rows.set_format(changes.meta.format);
                rows.put(Key::skipped_entry(self.group, id.index), &());
            }
            EntryPayload::Normal(_) if self.failure_state.has_marker(FailedEntry::Skip(id)) => {
                return Ok(Err(Cause::SkipPending));
            }
            EntryPayload::Normal(command) => {
                let batch = Batch { entry: id, ..Batch::decode(&command.0)? };
                // A replica that applied an entry that the others skip has diverged from them.
                if let [Request::FailedEntry(FailedEntry::Skip(skipped))] = batch.requests[..]
                    && !rows.contains(&Key::skipped_entry(self.group, skipped.index))?
                {
                    return Ok(Err(Cause::Diverged(skipped.index)));
                }
                let applied = boomerang_shard::apply(self.group, rows, &mut changes.meta, batch)?;
                changes.effects.extend(applied.effects);
                replies = applied.replies;
            }
        }
        Ok(Ok(Replies(replies)))
    }
}

fn panic_message(panic: &(dyn std::any::Any + Send)) -> String {
    /// An assertion may print whole rows.
    const CHARACTERS_MAX: usize = 200;
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic");
    message.chars().take_while(|character| *character != '\n').take(CHARACTERS_MAX).collect()
}

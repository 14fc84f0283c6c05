//! What a replica does about a committed entry that it cannot apply.
//!
//! The replica *stops*: it stores nothing of that entry, applies no later one and serves no
//! request. It stays in its Raft group, so the log still grows. Two kinds of *marker* entries
//! in that log let it continue:
//!
//! ```text
//!   index N: the entry    N+1: Unacknowledged(N)           M: Skip(N)
//!            fails        if it failed on its proposer,    by an operator
//!                         so that no client got a reply
//! ```
//!
//! A stopped replica watches the committed entries for a `Skip(N)`. It is then restarted, and
//! stores a `SkippedEntry` row instead of applying entry N. A replica that has a `Skip(N)` in its
//! log, as after a crash, does not try entry N but stops there until the skip is committed.
//!
//! A replica whose release can apply the entry may do so before the skip reaches it. It then lacks
//! that row at M, and stops as diverged. No leader can serve from such a state, because it must
//! first apply an entry of its own term. A leader that serves replaces the state of any stopped
//! replica with its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use boomerang_core::locks::{Mutex, MutexGuard};
use boomerang_schema::rows::Applied;
use boomerang_schema::work::WorkMeter;
use boomerang_shard::{Batch, FailedEntry, Request, RequestSummary};
use boomerang_store::export::Staged;
use openraft::entry::EntryPayload;
use tokio::sync::watch;

use crate::types::{Command, LogEntry, LogId, to_row};

/// No encoded entry with a [`FailedEntry`] is larger.
pub(crate) const MARKER_BYTES_MAX: usize = 96;

/// Why a replica has stopped. Displayed after "the entry".
#[derive(Debug, Clone, thiserror::Error)]
pub enum Cause {
    /// A panic, the work limit, or rows that contradict each other.
    #[error("failed: {0}")]
    Failed(String),
    /// The thread that applies the entry holds the meter for as long as it runs.
    #[error("made no progress")]
    Hung(Weak<WorkMeter>),
    #[error("is being skipped")]
    SkipPending,
    #[error("skips entry {0}, which this replica has applied")]
    Diverged(u64),
    /// See [`crate::history`].
    #[error(
        "is committed on node {0}, but a later leader lacks it, probably because a volume was \
         rolled back; erase no volume, and run 'boomerang recover'"
    )]
    Forked(u64),
}

#[derive(Debug)]
pub struct ApplyFailure {
    pub entry: LogId,
    pub cause: Cause,
    /// `None` unless one request of the entry has failed.
    pub request: Option<RequestSummary>,
    /// The last entry in the replica's state.
    pub applied: Option<LogId>,
    /// Whether this replica had proposed the entry, and so owed the replies.
    pub was_proposer: bool,
}

/// Returns the marker that the entry holds, if any.
pub(crate) fn marker_in(entry: &LogEntry) -> Option<FailedEntry> {
    let EntryPayload::Normal(Command(bytes)) = &entry.payload else { return None };
    if bytes.len() > MARKER_BYTES_MAX {
        return None;
    }
    match Batch::decode(bytes).ok()?.requests[..] {
        [Request::FailedEntry(marker)] => Some(marker),
        _ => None,
    }
}

/// Shared by the log, the state machine and the handles of one start of a replica.
#[derive(Default)]
pub(crate) struct FailureState {
    failure: watch::Sender<Option<Arc<ApplyFailure>>>,
    /// The number of stopped replicas on the node.
    stopped_count: Arc<AtomicUsize>,
    /// The markers in the unapplied part of the log, and possibly earlier ones, by index.
    markers: Mutex<BTreeMap<u64, FailedEntry>>,
    /// The term and index of the entries whose skip is known to be committed.
    skips: Mutex<BTreeSet<(u64, u64)>>,
    /// A leader's state, to be installed by a restart.
    pub replacement: Mutex<Option<Staged>>,
}

impl FailureState {
    /// `previous` is the state of the same replica before a restart.
    pub fn new(stopped_count: Arc<AtomicUsize>, previous: Option<&Self>) -> Self {
        let skips = previous.map(|previous| previous.skips.lock().clone()).unwrap_or_default();
        Self {
            failure: watch::Sender::default(),
            stopped_count,
            markers: Mutex::default(),
            skips: Mutex::new(skips),
            replacement: Mutex::default(),
        }
    }

    pub fn failure(&self) -> Option<Arc<ApplyFailure>> {
        self.failure.borrow().clone()
    }

    pub async fn wait_for_failure(&self) {
        let _ = self.failure.subscribe().wait_for(Option::is_some).await;
    }

    pub fn set_failure(&self, failure: Option<ApplyFailure>) {
        if failure.is_some() {
            self.stopped_count.fetch_add(1, Ordering::AcqRel);
        }
        if self.failure.send_replace(failure.map(Arc::new)).is_some() {
            self.stopped_count.fetch_sub(1, Ordering::AcqRel);
        }
    }

    pub fn markers(&self) -> MutexGuard<'_, BTreeMap<u64, FailedEntry>> {
        self.markers.lock()
    }

    pub fn has_marker(&self, marker: FailedEntry) -> bool {
        self.markers().values().any(|found| *found == marker)
    }

    pub fn commit_skip(&self, entry: Applied) {
        self.skips.lock().insert((entry.term, entry.index));
    }

    pub fn is_skipped(&self, entry: Applied) -> bool {
        self.skips.lock().contains(&(entry.term, entry.index))
    }

    /// Takes the leader's state, and returns it if it includes the failed entry.
    pub fn take_replacement(&self) -> Option<Staged> {
        let staged = self.replacement.lock().take()?;
        (staged.applied()?.index >= self.failure()?.entry.index).then_some(staged)
    }

    /// Whether a restart would get the stopped replica past its entry.
    pub fn is_resolved(&self, failure: &ApplyFailure) -> bool {
        let entry = to_row(failure.entry);
        let is_skip_truncated = matches!(failure.cause, Cause::SkipPending)
            && !self.has_marker(FailedEntry::Skip(entry));
        let has_way_out =
            self.is_skipped(entry) || is_skip_truncated || self.replacement.lock().is_some();
        has_way_out && !matches!(failure.cause, Cause::Forked(_))
    }
}

impl Drop for FailureState {
    fn drop(&mut self) {
        self.set_failure(None);
    }
}

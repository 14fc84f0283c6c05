//! Digests of a Raft group's state, used to check that replicas are identical.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::RecvError;
use std::thread::JoinHandle;

use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::{StoreError, codec};
use boomerang_store::Store;
use boomerang_store::engine::ColumnFamily;
use boomerang_task::GroupId;
use boomerang_task::locks::Mutex;
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

/// A digest of a group's state. Replicas that have applied the same entries have equal digests,
/// regardless of flushes, log replay and installed snapshots.
///
/// The last applied entry is not part of the hash, because an election advances it without changing
/// any other row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    pub applied: Option<Applied>,
    pub rows: u64,
    /// SHA-256 of every key and value except the last-applied row.
    pub hash: [u8; 32],
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.applied.map_or_else(|| "none".into(), |applied| applied.index.to_string());
        write!(f, "{} rows, applied {index}, {}", self.rows, HEXLOWER.encode(&self.hash[..8]))
    }
}

/// Background threads that compute digests. They keep the database open, so they must be joined
/// before the process exits.
#[derive(Default)]
pub struct DigestThreads {
    threads: Mutex<Vec<JoinHandle<()>>>,
    stopped: Arc<AtomicBool>,
}

impl DigestThreads {
    /// Computes the digest of `group` on a new thread and calls `on_done` there with the result.
    /// The digest reflects the state at the time of this call. `on_done` is not called if the
    /// computation is cancelled by [`Self::stop`].
    pub fn digest(
        &self,
        store: Store,
        group: GroupId,
        on_done: impl FnOnce(Result<Digest, StoreError>) + Send + 'static,
    ) {
        let (pinned_tx, pinned_rx) = std::sync::mpsc::channel();
        let stopped = self.stopped.clone();
        let compute = move || {
            let digest = digest_while(
                &store,
                group,
                || drop(pinned_tx),
                || !stopped.load(Ordering::Relaxed),
            );
            if let Some(digest) = digest.transpose() {
                on_done(digest);
            }
        };
        let mut threads = self.threads.lock();
        threads.retain(|thread| !thread.is_finished());
        match std::thread::Builder::new().name(format!("digest-{group}")).spawn(compute) {
            Ok(thread) => {
                threads.push(thread);
                // Wait until the thread has taken its point-in-time view of the store, which it
                // signals by closing the channel. This takes microseconds.
                let _: Result<(), RecvError> = pinned_rx.recv();
            }
            Err(error) => tracing::error!(%error, "failed to spawn digest thread"),
        }
    }

    /// Cancels the running computations and joins their threads.
    pub fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            let joined = thread.join();
            assert!(joined.is_ok() || std::thread::panicking(), "digest thread panicked");
        }
    }
}

impl Drop for DigestThreads {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Computes the digest of `group` from a consistent view, even while entries are being applied.
pub fn digest(store: &Store, group: GroupId) -> Result<Digest, StoreError> {
    Ok(digest_while(store, group, || (), || true)?.expect("this digest cannot be cancelled"))
}

/// Computes the digest from a point-in-time view of the store, and calls `on_pinned` once it has
/// that view. Returns `None` if `should_continue` returns false before all rows are hashed.
fn digest_while(
    store: &Store,
    group: GroupId,
    on_pinned: impl FnOnce(),
    should_continue: impl Fn() -> bool,
) -> Result<Option<Digest>, StoreError> {
    let (from, until) = Key::group_range(group);
    let mut digester = Digester::new(group);
    let mut rows = store.pin(ColumnFamily::State, &from, Some(&until));
    on_pinned();
    while let Some((key, value)) = rows.next()? {
        if !should_continue() {
            return Ok(None);
        }
        digester.add(key, value)?;
    }
    Ok(Some(digester.finish()))
}

/// Builds a digest incrementally. Rows must be added in key order.
pub(super) struct Digester {
    applied_key: Key,
    digest: Digest,
    hash: Sha256,
}

impl Digester {
    pub fn new(group: GroupId) -> Self {
        let digest = Digest { applied: None, rows: 0, hash: [0; 32] };
        Self { applied_key: Key::applied(group), digest, hash: Sha256::new() }
    }

    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        if key == self.applied_key.as_ref() {
            self.digest.applied = Some(codec::decode(value)?);
            return Ok(());
        }
        self.digest.rows += 1;
        // The length prefix makes the boundaries between keys and values unambiguous.
        for part in [key, value] {
            self.hash.update((part.len() as u64).to_be_bytes());
            self.hash.update(part);
        }
        Ok(())
    }

    pub fn finish(mut self) -> Digest {
        self.digest.hash = self.hash.finalize().into();
        self.digest
    }
}

#[cfg(test)]
mod tests {
    use boomerang_schema::rows::{DueIndexRow, ShardMetaRow};
    use boomerang_task::NamespaceId;

    use super::*;
    use crate::inspect::tests::{GROUP, fill, id, put};

    #[test]
    fn digest_covers_only_its_own_group() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        let before = digest(&store, GROUP).unwrap();
        assert_eq!(before.applied, Some(Applied { term: 1, index: 3 }));
        put(&store, Key::shard_meta(GroupId(2)), &ShardMetaRow::default());
        put(&store, Key::client("other"), &7u64);
        assert_eq!(digest(&store, GROUP).unwrap(), before);
        put(&store, Key::applied(GROUP), &Applied { term: 2, index: 4 });
        assert_eq!(
            digest(&store, GROUP).unwrap().hash,
            before.hash,
            "the last applied entry must not affect the hash"
        );
        put(
            &store,
            Key::due_index(GROUP, 5, id()),
            &DueIndexRow {
                occurrence: 1,
                attempt: 3,
                recurring: false,
                namespace: NamespaceId::DEFAULT,
                client: boomerang_task::ClientNumber::default(),
                subqueue: 0,
                is_parked: false,
            },
        );
        assert_ne!(digest(&store, GROUP).unwrap().hash, before.hash);
    }

    #[test]
    fn stopped_digest_threads_release_database() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        let (result_tx, result) = std::sync::mpsc::channel();
        let threads = DigestThreads::default();
        let first_tx = result_tx.clone();
        threads.digest(store.clone(), GROUP, move |result| first_tx.send(result.unwrap()).unwrap());
        assert_eq!(result.recv().unwrap(), digest(&store, GROUP).unwrap());
        threads.stop();
        threads
            .digest(store.clone(), GROUP, move |result| result_tx.send(result.unwrap()).unwrap());
        drop((threads, store));
        assert!(result.recv().is_err(), "no digest should be delivered after stop");
        Store::open(temp.path()).expect("the database should be closed");
    }
}

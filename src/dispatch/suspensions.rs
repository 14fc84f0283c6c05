//! This node's copy of which namespaces are suspended. An erased namespace counts as suspended for
//! good, because sessions that were opened before the erasure still have its ID.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use boomerang_core::NamespaceId;
use boomerang_core::locks::RwLock;
use boomerang_schema::keys::Key;
use boomerang_schema::{StoreError, table};
use boomerang_store::Store;

#[derive(Default)]
pub struct Suspensions {
    suspended: RwLock<BTreeSet<NamespaceId>>,
    /// The part of `suspended` that was erased.
    erased: RwLock<BTreeSet<NamespaceId>>,
    resumes: AtomicU64,
}

impl Suspensions {
    pub fn contains(&self, namespace: NamespaceId) -> bool {
        self.suspended.read().contains(&namespace)
    }

    pub fn is_erased(&self, namespace: NamespaceId) -> bool {
        self.erased.read().contains(&namespace)
    }

    pub fn is_empty(&self) -> bool {
        self.suspended.read().is_empty()
    }

    /// Increases whenever this process sees a namespace being resumed.
    pub fn resumes(&self) -> u64 {
        self.resumes.load(Ordering::Acquire)
    }

    /// Reads the system shard. Returns whether any namespace has been resumed.
    pub(crate) fn reload(&self, store: &Store) -> Result<bool, StoreError> {
        let rows = table::Namespace::range().all_rows(store)?;
        let current = rows.iter().filter(|(_, row)| row.is_suspended).map(|(_, row)| row.id);
        let erasures = Key::erasures().read(store)?.unwrap_or_default().erasures;
        let whole = erasures.iter().filter(|erasure| erasure.selection.label.is_none());
        // The list forgets old erasures, so this set keeps them. A namespace that still has its row
        // was only previewed, or a recovery has brought it back.
        let mut erased = self.erased.write();
        erased.extend(whole.map(|erasure| erasure.selection.namespace));
        for (_, row) in &rows {
            erased.remove(&row.id);
        }
        let current = current.chain(erased.iter().copied()).collect();
        let mut suspended = self.suspended.write();
        let previous = std::mem::replace(&mut *suspended, current);
        let has_resumed = !previous.is_subset(&suspended);
        self.resumes.fetch_add(has_resumed.into(), Ordering::AcqRel);
        Ok(has_resumed)
    }
}

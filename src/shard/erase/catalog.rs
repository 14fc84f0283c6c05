//! The list of erasures and their progress, in the system shard.

use boomerang_core::{ClientId, LabelHash, NamespaceId, NamespaceName};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::{
    Erasure, ErasureProgress, ErasureStage, ScanPosition, Selection,
};
use serde::{Deserialize, Serialize};

use crate::{Effect, Reply, Shard};

/// The limit on the erasures that are scanning. It bounds what each new item is compared with.
pub const UNFINISHED_MAX: usize = 16;
/// Beyond this many, the oldest erasures that are done are forgotten.
const RETAINED_MAX: usize = 100;
/// While a node is away, no erasure can finish. This bounds the row meanwhile.
const STORED_MAX: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewErasure {
    pub id: u64,
    pub namespace: NamespaceName,
    /// Required for the default namespace.
    pub label: Option<LabelHash>,
    pub dry_run: bool,
    pub client: ClientId,
}

impl NewErasure {
    /// Whether `erasure` is still doing what this one asks for. After its scan, new items can have
    /// the label.
    pub fn repeats(&self, erasure: &Erasure) -> bool {
        (&erasure.name, erasure.selection.label, erasure.dry_run)
            == (&self.namespace, self.label, self.dry_run)
            && if self.label.is_some() { erasure.is_scanning() } else { !erasure.is_done() }
    }
}

impl Shard<'_, '_> {
    /// A namespace's row is deleted at once, so logins, changes and resumes fail. Nodes
    /// treat its ID as suspended.
    pub(crate) fn start_erasure(&mut self, new: NewErasure) -> Result<Reply, StoreError> {
        let mut row = self.rows.get(&Key::erasures())?.unwrap_or_default();
        let stored = self.rows.get(&Key::namespace(&new.namespace))?.map(|row| row.id);
        let is_default = new.namespace == NamespaceName::default();
        let namespace = stored.or(is_default.then_some(NamespaceId::DEFAULT));
        // The name may belong to a new namespace by now.
        let is_same = |erasure: &Erasure| {
            new.repeats(erasure) && namespace.is_none_or(|id| id == erasure.selection.namespace)
        };
        if row.erasures.iter().any(is_same) {
            return Ok(Reply::Exists);
        }
        let Some(namespace) = namespace else { return Ok(Reply::NotFound) };
        let scanning = row.erasures.iter().filter(|erasure| erasure.is_scanning()).count();
        let mut excess = (row.erasures.len() + 1).saturating_sub(RETAINED_MAX);
        row.erasures.retain(|erasure| {
            let is_forgotten = excess > 0 && erasure.is_done();
            excess -= usize::from(is_forgotten);
            !is_forgotten
        });
        if scanning >= UNFINISHED_MAX || row.erasures.len() >= STORED_MAX {
            return Ok(Reply::OverQuota);
        }
        let NewErasure { id, namespace: name, label, dry_run, client } = new;
        let now_ms = self.meta.now_ms;
        if !dry_run {
            row.version = now_ms.max(row.version.max(self.meta.rollback_ms) + 1);
        }
        if !dry_run && label.is_none() {
            self.rows.delete(Key::namespace(&name));
            self.put_feed_setting(namespace, None)?;
            self.effects.extend([Effect::SuspensionChanged, Effect::AllowlistChanged]);
        }
        let stage = ErasureStage::Scanning(ScanPosition::default());
        row.erasures.push(Erasure {
            id,
            selection: Selection { namespace, label },
            name,
            dry_run,
            client,
            started_ms: now_ms,
            updated_ms: now_ms,
            scanned_version: 0,
            cleanup: 0,
            progress: ErasureProgress { updates: 0, stage, counts: Default::default() },
        });
        self.rows.put(Key::erasures(), &row);
        Ok(Reply::Done)
    }

    pub(super) fn advance_erasure(
        &mut self,
        id: u64,
        progress: ErasureProgress,
    ) -> Result<Reply, StoreError> {
        let mut row = self.rows.get(&Key::erasures())?.unwrap_or_default();
        let is_next = |erasure: &&mut Erasure| {
            erasure.id == id && erasure.progress.updates + 1 == progress.updates
        };
        let Some(erasure) = row.erasures.iter_mut().find(is_next) else { return Ok(Reply::Stale) };
        let was_deleting = erasure.is_deleting();
        let restarts_cleaning = matches!(
            (&erasure.progress.stage, &progress.stage),
            (ErasureStage::Cleaning(old_ms), ErasureStage::Cleaning(new_ms)) if old_ms != new_ms
        );
        erasure.progress = progress;
        erasure.updated_ms = self.meta.now_ms;
        if erasure.is_done() {
            erasure.selection.label = erasure.selection.label.map(|_| LabelHash::default());
        }
        if was_deleting != erasure.is_deleting() || restarts_cleaning {
            row.version = self.meta.now_ms.max(row.version.max(self.meta.rollback_ms) + 1);
            erasure.cleanup = if erasure.is_deleting() { 0 } else { row.version };
            if !restarts_cleaning {
                erasure.scanned_version = erasure.cleanup;
            }
        }
        self.rows.put(Key::erasures(), &row);
        Ok(Reply::Done)
    }
}

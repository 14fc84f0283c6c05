//! Copies each namespace's `callback_allow` from the system shard to the address guard.

use std::sync::Arc;

use boomerang_callback::guard::NamespaceAllowlists;
use boomerang_core::GroupId;
use boomerang_raft::Observer;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::{StoreError, table};
use boomerang_shard::Effect;
use boomerang_store::Store;

pub struct AllowlistLoader {
    store: Store,
    pub lists: Arc<NamespaceAllowlists>,
}

impl AllowlistLoader {
    pub fn new(store: Store) -> Result<Self, StoreError> {
        let loader = Self { store, lists: Arc::default() };
        loader.reload()?;
        Ok(loader)
    }

    fn reload(&self) -> Result<(), StoreError> {
        let rows = table::Namespace::range().all_rows(&self.store)?;
        self.lists.replace(rows.into_iter().map(|(_, row)| (row.id, row.callback_allow)));
        Ok(())
    }
}

impl Observer for AllowlistLoader {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        if group == GroupId::SYSTEM && effects.contains(&Effect::AllowlistChanged) {
            self.replaced(group);
        }
    }

    fn replaced(&self, group: GroupId) {
        if group == GroupId::SYSTEM
            && let Err(error) = self.reload()
        {
            // The state machine will hit the same error and stop the node.
            tracing::error!(%error, "cannot read the namespaces' callback_allow");
        }
    }
}

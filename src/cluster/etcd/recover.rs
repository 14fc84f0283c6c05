//! The etcd requests of `boomerang recover`. See [`crate::recover`].

use boomerang_core::GroupId;
use etcd_client::{Client, GetOptions, Txn, TxnOp};

use super::view::{KeyChange, Keys, View};
use super::{EtcdConnector, EtcdError, absent, to_json, unchanged, with_timeout};
use crate::PlacementRow;

pub(crate) struct EtcdSession {
    pub(super) client: Client,
    keys: Keys,
}

impl EtcdSession {
    pub async fn connect(link: &EtcdConnector) -> Result<Self, EtcdError> {
        Ok(Self { client: link.connect().await?, keys: link.keys.clone() })
    }

    pub async fn view(&mut self) -> Result<View, EtcdError> {
        let options = Some(GetOptions::new().with_prefix());
        let response = with_timeout(self.client.get(self.keys.prefix(), options)).await?;
        let mut view = View::default();
        for kv in response.kvs() {
            let key = kv.key();
            let value = Some(kv.value());
            let create_revision = kv.create_revision();
            let mod_revision = kv.mod_revision();
            view.apply(&self.keys, &KeyChange { key, value, create_revision, mod_revision });
        }
        Ok(view)
    }

    pub async fn remove_store(&mut self, store_id: u64) -> Result<(), EtcdError> {
        with_timeout(self.client.put(self.keys.removed(store_id), "{}", None)).await?;
        Ok(())
    }

    /// Replaces the group's row with the result of `change`, if that is a row, and returns the
    /// result. Calls `change` again if the controller writes the row in between.
    pub async fn update_row(
        &mut self,
        group: GroupId,
        change: impl Fn(Option<&PlacementRow>) -> Option<PlacementRow>,
    ) -> Result<Option<PlacementRow>, EtcdError> {
        let key = self.keys.group(group);
        loop {
            let response = with_timeout(self.client.get(key.clone(), None)).await?;
            let stored = response.kvs().first();
            let current: Option<PlacementRow> =
                stored.and_then(|kv| serde_json::from_slice(kv.value()).ok());
            let Some(row) = change(current.as_ref()) else { return Ok(None) };
            // The revision of a missing key compares as 0.
            let condition = unchanged(key.clone(), stored.map_or(0, |kv| kv.mod_revision()));
            let put = TxnOp::put(key.clone(), to_json(&row), None);
            let txn = Txn::new().when([condition]).and_then([put]);
            if with_timeout(self.client.txn(txn)).await?.succeeded() {
                return Ok(Some(row));
            }
        }
    }

    /// Frees the node ID, unless an empty node has just taken it over.
    pub async fn forget_node(&mut self, node_id: u64) -> Result<(), EtcdError> {
        let keys = &self.keys;
        let deletes = [keys.id(node_id), keys.drain(node_id)].map(|key| TxnOp::delete(key, None));
        let txn = Txn::new().when([absent(keys.node(node_id))]).and_then(deletes);
        with_timeout(self.client.txn(txn)).await?;
        Ok(())
    }
}

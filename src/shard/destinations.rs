//! Named destinations, stored in the system shard. Rows changed: destination.

use boomerang_core::{DestinationName, NamespaceId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::rows::destinations::DestinationRow;
use serde::{Deserialize, Serialize};

use crate::{Effect, Reply, Shard};

/// A compare-and-swap of one destination. The leader merges the stored credentials into `new`, so
/// the change must not apply if another one came first.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DestinationChange {
    pub namespace: NamespaceId,
    pub name: DestinationName,
    /// The row that the leader read. If the stored row differs, the reply is [`Reply::Stale`].
    pub old: Option<DestinationRow>,
    /// `None` deletes the destination.
    pub new: Option<DestinationRow>,
}

impl Shard<'_, '_> {
    pub(crate) fn change_destination(
        &mut self,
        change: DestinationChange,
    ) -> Result<Reply, StoreError> {
        let DestinationChange { namespace, name, old, new } = change;
        let key = Key::destination(namespace, &name);
        let stored = self.rows.get(&key)?;
        if stored != old {
            return Ok(Reply::Stale);
        }
        if stored == new {
            return Ok(Reply::Exists);
        }
        match new {
            Some(row) => self.rows.put(key, &row),
            None => {
                self.rows.delete(key);
                self.rows.delete(Key::rate_grant(&DestinationId { namespace, name: name.clone() }));
            }
        }
        self.effects.push(Effect::DestinationChanged { namespace, name });
        Ok(Reply::Done)
    }
}

//! Replaces stored secrets with the same secrets under a new data key. The leader does the
//! cryptography. See [`boomerang_schema::sealing`].

use std::collections::BTreeMap;

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::sealing::replace_sealed;
use boomerang_schema::table::StateKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Reply, Shard};

/// Replaces texts in whatever the rows hold when it is applied, so it undoes no concurrent change.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Reseal {
    /// The rows' keys without their prefix, the Raft group's ID.
    pub keys: Vec<Bytes>,
    /// Maps each sealed text to its replacement.
    pub texts: BTreeMap<String, String>,
}

impl Shard<'_, '_> {
    pub(crate) fn reseal(&mut self, Reseal { keys, texts }: Reseal) -> Result<Reply, StoreError> {
        for key in keys {
            let key = Key::group_range(self.group).0.join(&key);
            let Some(old) = self.rows.get_encoded(&key)? else { continue };
            let Some(new) = replace_sealed(&old, |text| texts.get(text)) else { continue };
            let flags = StateKey::flags(key.as_ref());
            self.rows.delete_encoded(key.clone(), flags);
            self.rows.put_encoded(key, new, flags);
        }
        Ok(Reply::Done)
    }
}

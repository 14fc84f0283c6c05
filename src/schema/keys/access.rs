//! How the row at a key is read and changed.

use super::Key;
use crate::error::StoreError;

/// Read access to stored rows.
pub trait Rows: Send + Sync {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError>;

    /// Returns the values of `keys` in the same order. Implementations with concurrent writers must
    /// read from a consistent snapshot.
    fn get_many(&self, keys: &[Key]) -> Result<Vec<Option<Vec<u8>>>, StoreError> {
        keys.iter().map(|key| self.get(key)).collect()
    }
}

/// A change to one row or to a range of rows. The `Once` variants are for write-once rows; see
/// [`crate::overlay`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    Put(Vec<u8>),
    /// Inserts a write-once row. The key must not exist, and must be deleted with
    /// [`Write::DeleteOnce`] before it is written again.
    PutOnce(Vec<u8>),
    Delete,
    /// Deletes a write-once row, which must exist.
    DeleteOnce,
    /// [`Write::DeleteOnce`], and then [`Write::PutOnce`].
    ReplaceOnce(Vec<u8>),
    /// Deletes from the write's key up to, but excluding, this key. Other writes of the batch that
    /// fall in the range take effect after the deletion; see
    /// [`sort_writes`](crate::overlay::sort_writes).
    DeleteRange(Key),
}

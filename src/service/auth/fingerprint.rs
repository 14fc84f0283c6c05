//! Whether what is stored about a client has changed.

use boomerang_schema::codec;
use boomerang_schema::rows::ClientRow;
use sha2::{Digest, Sha256};

/// Of all that a client's sessions and tickets go by: its keys may come and go. The same on every node of
/// one release; a ticket of another release may be refused, and then its client comes with its password or key again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub fn of(row: &ClientRow) -> Self {
        let ClientRow { number, password_hash, grants, policy, limits, since_ms: _, api_keys: _ } = row;
        let mut fields = Vec::new();
        codec::write_fields(&(number, password_hash, grants, policy, limits), &mut fields);
        let digest = Sha256::digest(fields);
        Self(u64::from_be_bytes(digest[..8].try_into().expect("eight of thirty-two bytes")))
    }

    #[cfg(test)]
    pub fn from_number(number: u64) -> Self {
        Self(number)
    }

    pub fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}

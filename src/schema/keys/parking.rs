//! Keys of the rows that enforce a destination's pause and limits.
//!
//! ```text
//!   tag 105 parked task   namespace:u32 name 0 due:u64 id
//!       106 rate grant    namespace:u32 name 0              (system shard only)
//! ```

use boomerang_core::{DestinationName, GroupId, InstantMs, NamespaceId, TaskId};
use serde::{Deserialize, Serialize};

use super::Key;

pub(super) const PARKED: u8 = 105;
pub(super) const RATE_GRANT: u8 = 106;

/// Identifies a named destination in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DestinationId {
    pub namespace: NamespaceId,
    pub name: DestinationName,
}

impl DestinationId {
    fn key(&self, group: GroupId, tag: u8, terminator: u8) -> Key {
        let name = self.name.as_str().as_bytes();
        Key::new(group.0, tag, &[&self.namespace.0.to_be_bytes(), name, &[terminator]])
    }

    /// Returns the destination at the start of `bytes`, and the bytes after it.
    pub(super) fn parse(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (namespace, rest) = bytes.split_first_chunk::<4>()?;
        let (name, rest) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
        let namespace = NamespaceId(u32::from_be_bytes(*namespace));
        Some((Self { namespace, name: std::str::from_utf8(name).ok()?.parse().ok()? }, &rest[1..]))
    }
}

impl Key {
    /// An entry in the destination's index of parked tasks.
    pub fn parked(
        group: GroupId,
        destination: &DestinationId,
        due_ms: InstantMs,
        id: TaskId,
    ) -> Self {
        destination.key(group, PARKED, 0).join(&due_ms.to_be_bytes()).join(id.as_bytes())
    }

    /// The first key after the destination's parked tasks.
    pub fn parked_end(group: GroupId, destination: &DestinationId) -> Self {
        destination.key(group, PARKED, 1)
    }

    /// The parked tasks of all destinations.
    pub fn parked_range(group: GroupId) -> (Self, Self) {
        (Self::new(group.0, PARKED, &[]), Self::new(group.0, PARKED + 1, &[]))
    }

    /// When an attempt was last granted under the destination's rate limit. Stored only for limits
    /// below one attempt per second.
    pub fn rate_grant(destination: &DestinationId) -> Self {
        destination.key(GroupId::SYSTEM, RATE_GRANT, 0)
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;

    use super::*;
    use crate::keys::{Parsed, parse_state};

    #[test]
    fn parked_keys_round_trip_and_are_grouped_by_destination() {
        let group = GroupId(3);
        let id = TaskId::new(1, Slot(2), 3);
        let [short, long] = ["crm", "crm-2"]
            .map(|name| DestinationId { namespace: NamespaceId(7), name: name.parse().unwrap() });
        let key = Key::parked(group, &short, InstantMs::MAX, id);
        let expected = Parsed::Parked(short.clone(), InstantMs::MAX, id);
        assert_eq!(parse_state(key.as_ref()), Some((group, expected)));
        let end = Key::parked_end(group, &short);
        assert!(key < end && end < Key::parked(group, &long, 0, id));
        let grant = parse_state(Key::rate_grant(&short).as_ref());
        assert_eq!(grant, Some((GroupId::SYSTEM, Parsed::RateGrant(short))));
    }
}

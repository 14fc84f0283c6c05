//! Keys of the history feed. None of these rows belongs to a slot, so they never migrate.
//!
//! ```text
//!   tag 110 feed settings
//!       111 feed            namespace:u32
//!       112 feed entry      namespace:u32 epoch:u64 number:u64
//! ```

use boomerang_core::{GroupId, NamespaceId};

use super::Key;
use crate::rows::feed::FeedPosition;

pub(super) const SETTINGS: u8 = 110;
pub(super) const FEED: u8 = 111;
pub(super) const ENTRY: u8 = 112;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FeedKey {
    Settings,
    Feed(NamespaceId),
    Entry(NamespaceId, FeedPosition),
}

impl FeedKey {
    pub(super) fn parse(tag: u8, fields: &[u8]) -> Option<Self> {
        if tag == SETTINGS {
            return fields.is_empty().then_some(Self::Settings);
        }
        let (namespace, rest) = fields.split_first_chunk::<4>()?;
        let namespace = NamespaceId(u32::from_be_bytes(*namespace));
        if tag == FEED {
            return rest.is_empty().then_some(Self::Feed(namespace));
        }
        let (epoch, number) = rest.split_first_chunk::<8>()?;
        let number = u64::from_be_bytes(number.try_into().ok()?);
        Some(Self::Entry(namespace, FeedPosition { epoch: u64::from_be_bytes(*epoch), number }))
    }
}

impl Key {
    /// The system shard's row is the original. Every other shard stores a copy.
    pub fn feed_settings(group: GroupId) -> Self {
        Self::new(group.0, SETTINGS, &[])
    }

    pub fn feed(group: GroupId, namespace: NamespaceId) -> Self {
        Self::new(group.0, FEED, &[&namespace.0.to_be_bytes()])
    }

    /// The [`Self::feed`] rows of all namespaces.
    pub fn feed_range(group: GroupId) -> (Self, Self) {
        (Self::new(group.0, FEED, &[]), Self::new(group.0, FEED + 1, &[]))
    }

    pub fn feed_entry(group: GroupId, namespace: NamespaceId, position: FeedPosition) -> Self {
        let epoch = position.epoch.to_be_bytes();
        let number = position.number.to_be_bytes();
        Self::new(group.0, ENTRY, &[&namespace.0.to_be_bytes(), &epoch, &number])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{Parsed, parse_state};

    #[test]
    fn feed_keys_round_trip_and_belong_to_no_slot() {
        let group = GroupId(3);
        let namespace = NamespaceId(7);
        let position = FeedPosition { epoch: 2, number: u64::MAX };
        let entry = Key::feed_entry(group, namespace, position);
        assert!(entry < Key::feed_entry(group, namespace, FeedPosition { epoch: 3, number: 0 }));
        for (key, expected) in [
            (Key::feed_settings(group), FeedKey::Settings),
            (Key::feed(group, namespace), FeedKey::Feed(namespace)),
            (entry, FeedKey::Entry(namespace, position)),
        ] {
            assert_eq!(parse_state(key.as_ref()), Some((group, Parsed::Feed(expected))));
            assert_eq!(Parsed::Feed(expected).slot(), None);
        }
    }
}

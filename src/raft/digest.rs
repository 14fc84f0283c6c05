//! Digests of a Raft group's state, used to check that replicas are identical.

use std::fmt;

use boomerang_core::GroupId;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::{StoreError, codec};
use boomerang_store::snapshot::Snapshot;
use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

const PAGE_BYTES: usize = 256 * 1024;

/// A digest of a group's state. Replicas that have applied the same entries have equal digests,
/// regardless of flushes, log replay and installed snapshots.
///
/// The last applied entry and the starts of the terms are not part of the hash, because an election
/// changes them and no other row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Digest {
    pub applied: Option<Applied>,
    pub rows: u64,
    /// SHA-256 of every key and value except those two rows.
    pub hash: [u8; 32],
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let index = self.applied.map_or_else(|| "none".into(), |applied| applied.index.to_string());
        write!(f, "{} rows, applied {index}, {}", self.rows, HEXLOWER.encode(&self.hash[..8]))
    }
}

/// Consecutive rows of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestRange {
    /// The first key. Empty for the start of the group.
    pub from: Vec<u8>,
    /// The range ends with the row that brings its keys and values to this size.
    pub bytes_max: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeDigest {
    pub digest: Digest,
    /// Size of the keys and values that were hashed.
    pub bytes: u64,
    /// Where the next range starts. Empty at the end of the group. It depends only on the rows that
    /// were read, so replicas with equal digests agree on it.
    pub resume_from: Vec<u8>,
    /// The [approximate size](Snapshot::approximate_size) of the later ranges.
    pub size_left: u64,
}

/// Returns `None` if `is_cancelled` returns true before all rows of the range are hashed.
pub fn digest_range(
    snapshot: &Snapshot,
    group: GroupId,
    range: &DigestRange,
    is_cancelled: impl Fn() -> bool,
) -> Result<Option<RangeDigest>, StoreError> {
    let (start, until) = Key::group_range(group);
    let mut from = Key::from_stored(range.from.clone()).clamp(start, until.clone());
    let mut digester = Digester::new(group);
    let resume_from = 'pages: loop {
        if is_cancelled() {
            return Ok(None);
        }
        let page = snapshot.page(&from, &until, PAGE_BYTES)?;
        for (key, value) in page.decode() {
            digester.add(key, value)?;
            if digester.bytes >= range.bytes_max {
                break 'pages Key::from_stored(key.to_vec()).join(&[0]).into_bytes();
            }
        }
        let Some(last_key) = page.resume_after else { break Vec::new() };
        from = Key::from_stored(last_key).join(&[0]);
    };
    let size_left = match resume_from.is_empty() {
        true => 0,
        false => snapshot.approximate_size(&Key::from_stored(resume_from.clone()), &until),
    };
    let bytes = digester.bytes;
    Ok(Some(RangeDigest { digest: digester.finish(), bytes, resume_from, size_left }))
}

/// Builds a digest incrementally. Rows must be added in key order.
pub struct Digester {
    applied_key: Key,
    terms_key: Key,
    digest: Digest,
    hash: Sha256,
    /// Size of the hashed rows. The others may differ between equal replicas.
    bytes: u64,
}

impl Digester {
    pub fn new(group: GroupId) -> Self {
        let digest = Digest { applied: None, rows: 0, hash: [0; 32] };
        Self {
            applied_key: Key::applied(group).into(),
            terms_key: Key::term_starts(group).into(),
            digest,
            hash: Sha256::new(),
            bytes: 0,
        }
    }

    pub fn add(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        if key == self.applied_key.as_ref() {
            self.digest.applied = Some(codec::decode(value)?);
            return Ok(());
        }
        if key == self.terms_key.as_ref() {
            return Ok(());
        }
        self.digest.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
        // The length prefix makes the boundaries between keys and values unambiguous.
        for part in [key, value] {
            self.hash.update((part.len() as u64).to_be_bytes());
            self.hash.update(part);
        }
        Ok(())
    }

    pub fn finish(mut self) -> Digest {
        self.digest.hash = self.hash.finalize().into();
        self.digest
    }
}

#[cfg(test)]
mod tests {
    use boomerang_schema::format::Format;
    use boomerang_schema::overlay::Write;

    use boomerang_store::Store;

    use super::*;
    use crate::test_util::digest;

    const GROUP: GroupId = GroupId(1);

    fn put(store: &Store, key: impl Into<Key>, value: &impl codec::Stored) {
        store
            .write_state([(key.into(), Write::Put(codec::encode(Format::NEWEST, value)))])
            .unwrap();
    }

    fn fill(store: &Store) {
        put(store, Key::applied(GROUP), &Applied { term: 1, index: 3 });
        put(store, Key::shard_meta(GROUP), &1u64);
    }

    #[test]
    fn digest_covers_only_its_own_group() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        let before = digest(&store, GROUP).unwrap();
        assert_eq!(before.applied, Some(Applied { term: 1, index: 3 }));
        put(&store, Key::shard_meta(GroupId(2)), &1u64);
        put(&store, Key::client("other"), &7u64);
        assert_eq!(digest(&store, GROUP).unwrap(), before);
        put(&store, Key::applied(GROUP), &Applied { term: 2, index: 4 });
        assert_eq!(
            digest(&store, GROUP).unwrap().hash,
            before.hash,
            "the last applied entry must not affect the hash"
        );
        put(&store, Key::shard_meta(GROUP), &2u64);
        assert_ne!(digest(&store, GROUP).unwrap().hash, before.hash);
    }

    #[test]
    fn ranges_cover_each_row_of_the_snapshot_once() {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(temp.path()).unwrap();
        fill(&store);
        // More than one page.
        for number in 0..5 {
            let key = Key::group_range(GROUP).0.join(&[0xff, number]);
            store.write_state([(key, Write::Put(vec![number; PAGE_BYTES / 2]))]).unwrap();
        }
        let expected = digest(&store, GROUP).unwrap();
        let snapshot = store.snapshot();
        put(&store, Key::group_range(GROUP).0.join(&[0xff, 9]), &7u64);
        let hash = |range: &DigestRange| digest_range(&snapshot, GROUP, range, || false).unwrap();
        let all = hash(&DigestRange { from: Vec::new(), bytes_max: u64::MAX }).unwrap();
        assert_eq!(all.digest, expected);
        assert!(all.resume_from.is_empty());

        let mut range = DigestRange { from: Vec::new(), bytes_max: PAGE_BYTES as u64 };
        let mut parts = Vec::new();
        while parts.is_empty() || !range.from.is_empty() {
            let part = hash(&range).unwrap();
            range.from.clone_from(&part.resume_from);
            parts.push(part);
        }
        assert_eq!(parts.len(), 3);
        assert_eq!(parts.iter().map(|part| part.digest.rows).sum::<u64>(), expected.rows);
        assert_eq!(parts.iter().map(|part| part.bytes).sum::<u64>(), all.bytes);
        assert_eq!(digest_range(&snapshot, GROUP, &range, || true).unwrap(), None);

        // Equal replicas must end their ranges at the same rows.
        put(&store, Key::term_starts(GROUP), &vec![0u8; 100]);
        store.write_state([(Key::group_range(GROUP).0.join(&[0xff, 9]), Write::Delete)]).unwrap();
        let range = DigestRange { from: Vec::new(), bytes_max: u64::MAX };
        assert_eq!(digest_range(&store.snapshot(), GROUP, &range, || false).unwrap(), Some(all));
    }
}

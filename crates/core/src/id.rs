//! Identifiers. A task ID encodes the task's slot, so the ID alone is enough to route a request.
//! Keys and schedule names are routed by their [`IdempotencyHash`], which also encodes a slot.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::name::name;
use super::{InstantMs, Invalid, Owner, SLOTS, Slot, check_limit};

const CLIENT_ID_BYTES_MAX: usize = 128;

/// Identifies a task, job or workflow run. It is a UUIDv7 with the item's slot number in its
/// `rand_a` bits. The slot determines which shard stores the item.
///
/// IDs sort by creation time, with millisecond precision. They break ties between tasks with the
/// same due time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ItemId([u8; 16]);

impl ItemId {
    /// Length in bytes.
    pub const LEN: usize = 16;

    /// `random` supplies the 62 bits of `rand_b`. Its two highest bits are ignored.
    pub fn new(created_at: InstantMs, slot: Slot, random: u64) -> Self {
        assert!(slot.0 < SLOTS, "slot {} out of range", slot.0);
        // 48 bits of time, version 7 and the slot, then the variant `10` and the random bits.
        let mut bytes = [0u8; 16];
        bytes[..6].copy_from_slice(&created_at.to_be_bytes()[2..]);
        bytes[6..8].copy_from_slice(&(0x7000 | slot.0).to_be_bytes());
        bytes[8..].copy_from_slice(&(random & (u64::MAX >> 2) | 1 << 63).to_be_bytes());
        Self(bytes)
    }

    /// The item's slot, which never changes.
    pub fn slot(self) -> Slot {
        Slot(u16::from_be_bytes([self.0[6], self.0[7]]) & (SLOTS - 1))
    }

    /// When the leader generated the ID.
    pub fn created_at(self) -> InstantMs {
        let mut bytes = [0; 8];
        bytes[2..].copy_from_slice(&self.0[..6]);
        InstantMs::from_be_bytes(bytes)
    }

    /// The stored form. The bytes sort in the same order as the IDs.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Reads an ID from a row key without validation, because it was valid when written.
    pub fn from_stored(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }
}

impl FromStr for ItemId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Err(Invalid::new("task_id", "is empty"));
        }
        let uuid = uuid::Uuid::try_parse(text)
            .map_err(|_| Invalid::new("task_id", format!("'{}' is not a UUID", excerpt(text))))?;
        // Requests are routed by the ID's bits, so any other kind of UUID would map to a random
        // slot.
        if uuid.get_version_num() != 7 || uuid.get_variant() != uuid::Variant::RFC4122 {
            return Err(Invalid::new(
                "task_id",
                format!("'{uuid}' is not a Boomerang task ID (not a UUIDv7)"),
            ));
        }
        Ok(Self(uuid.into_bytes()))
    }
}

impl fmt::Display for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(uuid::Uuid::from_bytes_ref(&self.0).as_hyphenated(), f)
    }
}

impl fmt::Debug for ItemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A client's reference to a task: a task ID, a schedule name as in `@nightly`, or a key as in
/// `key:order-17`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskRef {
    /// The task with this ID.
    Id(ItemId),
    /// The caller's schedule with this name.
    Schedule(String),
    /// The caller's newest unfinished task with this key, or else the one that finished last.
    Key(String),
}

impl From<ItemId> for TaskRef {
    fn from(id: ItemId) -> Self {
        Self::Id(id)
    }
}

impl fmt::Display for TaskRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Schedule(name) => write!(f, "@{name}"),
            Self::Key(key) => write!(f, "key:{key}"),
        }
    }
}

impl FromStr for TaskRef {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.strip_prefix('@') {
            Some("") => {
                Err(Invalid::new("task_id", "'@' must be followed by the name of a schedule"))
            }
            Some(name) => Ok(Self::Schedule(name.to_owned())),
            None => match text.strip_prefix("key:") {
                Some("") => Err(Invalid::new("task_id", "'key:' must be followed by a key")),
                Some(key) => Ok(Self::Key(key.to_owned())),
                None if !text.is_empty() && uuid::Uuid::try_parse(text).is_err() => {
                    Err(Invalid::new(
                        "task_id",
                        format!("'{}' is not a UUID; to use a key, write key:KEY", excerpt(text)),
                    ))
                }
                None => text.parse().map(Self::Id),
            },
        }
    }
}

/// Identifies a dead letter by its task and failure time. Formatted as `<task id>@<milliseconds>`,
/// followed by `.<number>` unless the number is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeadLetterId {
    /// When the last attempt failed, in Unix milliseconds on the shard's clock.
    pub died_ms: InstantMs,
    /// Distinguishes the dead letters that a task gets in one millisecond. The first has 0.
    pub number: u32,
    /// The task whose occurrence failed.
    pub task: ItemId,
}

impl DeadLetterId {
    /// The ID of the first dead letter that `task` gets in that millisecond.
    pub fn first(task: ItemId, died_ms: InstantMs) -> Self {
        Self { died_ms, task, number: 0 }
    }
}

impl FromStr for DeadLetterId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let invalid = || {
            Invalid::new(
                "dead_letter_id",
                format!("'{}' is not <task id>@<milliseconds>", excerpt(text)),
            )
        };
        let (task, rest) = text.split_once('@').ok_or_else(invalid)?;
        let (died_ms, number) = rest.split_once('.').unwrap_or((rest, "0"));
        Ok(Self {
            died_ms: died_ms.parse().map_err(|_| invalid())?,
            task: task.parse().map_err(|_| invalid())?,
            number: number.parse().map_err(|_| invalid())?,
        })
    }
}

impl fmt::Display for DeadLetterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.task, self.died_ms)?;
        if self.number > 0 { write!(f, ".{}", self.number) } else { Ok(()) }
    }
}

/// The hash under which an idempotency key is stored and routed. It includes the owner, so keys of
/// different owners do not collide.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct IdempotencyHash(pub [u8; 16]);

impl fmt::Debug for IdempotencyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl IdempotencyHash {
    const KEY_BYTES_MAX: usize = 256;

    /// The start of the SHA-256 hash of the concatenated `parts`.
    pub fn of(parts: &[&[u8]]) -> Self {
        let digest = parts.iter().fold(Sha256::new(), Sha256::chain_update).finalize();
        Self(digest[..16].try_into().expect("slice has 16 bytes"))
    }

    /// Hashes an idempotency key for `owner`. Fails if the key is longer than 256 bytes.
    pub fn new(owner: Owner, key: &str) -> Result<Self, Invalid> {
        Ok(Self::for_field("idempotency_key", owner, key)?.in_slot_of(key))
    }

    fn for_field(field: &str, owner: Owner, key: &str) -> Result<Self, Invalid> {
        check_limit(field, key.len(), Self::KEY_BYTES_MAX, "bytes")?;
        Ok(Self::of(&[&owner.to_bytes(), key.as_bytes()]))
    }

    /// Hashes a schedule name.
    pub fn for_schedule(owner: Owner, name: &str) -> Result<Self, Invalid> {
        Self::for_field("name", owner, name)
    }

    /// Hashes a task's key. Fails if the key is longer than 256 bytes.
    pub fn for_task_key(owner: Owner, key: &str) -> Result<Self, Invalid> {
        Self::for_field("key", owner, key)
    }

    /// Scopes the hash of an idempotency key to a task's key. The result differs for each task key
    /// and maps to that key's slot.
    pub fn scoped_to(self, task_key: Self) -> Self {
        // 0xfe never occurs in UTF-8, so this cannot collide with an unscoped hash.
        Self::of(&[&self.0, &task_key.0, &[0xfe]]).in_slot(task_key.slot())
    }

    /// Hashes a sender ID so that the result maps to `slot`. A sender is a client instance that
    /// numbers its create requests to make retries idempotent. It has a separate sequence for each
    /// slot.
    pub fn for_sender(owner: Owner, sender: &str, slot: Slot) -> Result<Self, Invalid> {
        Ok(Self::new(owner, sender)?.in_slot(slot))
    }

    /// Hashes the idempotency key of a request to trigger `task` manually. The result differs for
    /// each task and maps to the task's slot.
    pub fn for_trigger(owner: Owner, key: &str, task: ItemId) -> Result<Self, Invalid> {
        let Self(hash) = Self::new(owner, key)?;
        // 0xff never occurs in UTF-8, so this cannot collide with the hash of an idempotency key.
        Ok(Self::of(&[&hash, &task.0, &[0xff]]).in_slot(task.slot()))
    }

    /// Hashes the idempotency key of a request to cancel whatever `target` refers to. The result
    /// maps to `slot`.
    pub fn for_cancellation(
        owner: Owner,
        key: &str,
        target: &str,
        slot: Slot,
    ) -> Result<Self, Invalid> {
        let Self(hash) = Self::new(owner, key)?;
        // 0xfd never occurs in UTF-8, so this cannot collide with the hash of an idempotency key.
        Ok(Self::of(&[&hash, target.as_bytes(), &[0xfd]]).in_slot(slot))
    }

    /// Overwrites the first 12 bits, which select the slot.
    pub fn in_slot(self, slot: Slot) -> Self {
        let Self(mut hash) = self;
        let rest = u16::from_be_bytes([hash[0], hash[1]]) & 0xf;
        hash[..2].copy_from_slice(&(slot.0 << 4 | rest).to_be_bytes());
        Self(hash)
    }

    /// Applies the slot that an idempotency key names, if any. See [`Slot::in_idempotency_key`].
    pub fn in_slot_of(self, key: &str) -> Self {
        Slot::in_idempotency_key(key).map_or(self, |slot| self.in_slot(slot))
    }

    /// The slot for this key. A retried request maps to the same slot as the original.
    pub fn slot(self) -> Slot {
        Slot(u16::from_be_bytes([self.0[0], self.0[1]]) >> 4)
    }
}

name!(
    /// A client's name.
    ClientId,
    check_client_id
);

impl ClientId {
    /// The administrator account that every new cluster has.
    pub const ADMIN: &'static str = "admin";
}

fn check_client_id(text: &str) -> Result<(), Invalid> {
    if text.is_empty() {
        return Err(Invalid::new("client_id", "is empty"));
    }
    check_limit("client_id", text.len(), CLIENT_ID_BYTES_MAX, "bytes")?;
    if text.starts_with('#') {
        return Err(Invalid::new(
            "client_id",
            "must not start with '#', which is reserved for client numbers",
        ));
    }
    // The name is printed in tables, logs and HTTP headers.
    if text.chars().any(|c| c.is_control()) || text.trim() != text {
        return Err(Invalid::new(
            "client_id",
            "must not contain control characters or leading or trailing whitespace",
        ));
    }
    Ok(())
}

/// Truncates and escapes user input for use in an error message.
fn excerpt(text: &str) -> String {
    const EXCERPT_CHARS_MAX: usize = 64;
    let mut escaped: String =
        text.chars().take(EXCERPT_CHARS_MAX).flat_map(char::escape_default).collect();
    if text.chars().nth(EXCERPT_CHARS_MAX).is_some() {
        escaped.push_str("...");
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientNumber, NamespaceId};

    #[test]
    fn task_id_encodes_slot_and_sorts_by_time() {
        for slot in [0, 1, 255, 256, SLOTS - 1] {
            let id = ItemId::new(1_700_000_000_000, Slot(slot), u64::MAX);
            assert_eq!((id.slot(), id.created_at()), (Slot(slot), 1_700_000_000_000));
            let text = id.to_string();
            assert_eq!(text.parse::<ItemId>().unwrap(), id);
            assert_eq!(uuid::Uuid::parse_str(&text).unwrap().get_version_num(), 7);
        }
        let earlier = ItemId::new(1_000, Slot(9), u64::MAX);
        let later = ItemId::new(1_001, Slot(0), 0);
        assert!(earlier < later);
    }

    #[test]
    fn invalid_task_id_error_gives_the_cause() {
        for (text, expected) in [
            ("", "is empty"),
            ("nonsense", "is not a UUID"),
            ("\u{0}\u{1b}[31m", "\\u{1b}"),
            ("6ba7b810-9dad-11d1-80b4-00c04fd430c8", "not a UUIDv7"),
        ] {
            let error = text.parse::<ItemId>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
        assert!("x".repeat(1000).parse::<ItemId>().unwrap_err().to_string().len() < 120);
    }

    #[test]
    fn dead_letter_id_round_trips() {
        let id = DeadLetterId::first(ItemId::new(5, Slot(3), 9), 77);
        for id in [id, DeadLetterId { number: 12, ..id }] {
            assert_eq!(id.to_string().parse::<DeadLetterId>().unwrap(), id);
        }
        for invalid in
            ["", "x@1", &id.task.to_string(), &format!("{}@", id.task), &format!("{}@-1", id.task)]
        {
            assert!(invalid.parse::<DeadLetterId>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn idempotency_hash_differs_between_owners() {
        let owner = |client, namespace| Owner {
            client: ClientNumber(client),
            namespace: NamespaceId(namespace),
        };
        let hash = |client, namespace, key: &str| {
            IdempotencyHash::new(owner(client, namespace), key).unwrap()
        };
        assert_eq!(hash(1, 0, "k"), hash(1, 0, "k"));
        assert_ne!(hash(1, 0, "k"), hash(2, 0, "k"));
        assert_ne!(hash(1, 0, "k"), hash(1, 1, "k"));
        let for_sender = |slot| IdempotencyHash::for_sender(owner(1, 0), "k", Slot(slot)).unwrap();
        assert_eq!([0, 7, SLOTS - 1].map(|slot| for_sender(slot).slot().0), [0, 7, SLOTS - 1]);
        assert_ne!(for_sender(1), for_sender(2), "each slot should have its own sequence");
        assert!(IdempotencyHash::new(owner(1, 0), &"x".repeat(257)).is_err());
    }

    #[test]
    fn idempotency_key_can_name_its_slot() {
        let owner = Owner::default();
        let hash = |key: &str| IdempotencyHash::new(owner, key).unwrap();
        let plain_hash = |key: &str| IdempotencyHash::of(&[&owner.to_bytes(), key.as_bytes()]);
        for slot in [0, 7, SLOTS - 1].map(Slot) {
            assert_eq!(hash(&slot.idempotency_key("a~b")).slot(), slot);
        }
        assert_ne!(hash("~7~a"), hash("~7~b"));
        assert_ne!(hash("~7~a"), hash("~07~a"));
        for key in ["~", "~7", "~~a", "~x~a", "~+7~a", "~-7~a", "~4096~a", "~99999~a", "a~7~a"] {
            assert_eq!(hash(key), plain_hash(key), "{key} should be an ordinary key");
        }
        assert_eq!(IdempotencyHash::for_task_key(owner, "~7~a"), Ok(plain_hash("~7~a")));
    }

    #[test]
    fn task_ref_parses_id_or_schedule_name() {
        let id = ItemId::new(7, Slot(3), 1);
        assert_eq!(id.to_string().parse(), Ok(TaskRef::Id(id)));
        assert_eq!("@nightly".parse(), Ok(TaskRef::Schedule("nightly".into())));
        assert_eq!(TaskRef::Schedule("nightly".into()).to_string(), "@nightly");
        assert_eq!("key:@a/b".parse(), Ok(TaskRef::Key("@a/b".into())));
        assert_eq!(TaskRef::Key("a".into()).to_string(), "key:a");
        assert!("key:".parse::<TaskRef>().is_err());
        for (text, expected) in
            [("nightly", "write key:KEY"), ("@", "name of a schedule"), ("", "is empty")]
        {
            let error = text.parse::<TaskRef>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn invalid_client_ids_are_rejected() {
        assert!("orders".parse::<ClientId>().is_ok());
        for text in ["", " x", "#1", "a\nb", &"x".repeat(129)] {
            assert!(text.parse::<ClientId>().is_err(), "{text:?}");
        }
    }
}

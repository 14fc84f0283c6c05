//! Names of things. A task id says by itself in which slot the task is, and so who holds it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{InstantMs, Invalid, Owner, SLOTS, Slot};

const CLIENT_ID_BYTES_MAX: usize = 128;

/// A task's name: a UUIDv7 with the number of the slot in its `rand_a` bits.
///
/// The order of ids is the order in which they were made, to the millisecond; within (due, id) it breaks ties.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TaskId([u8; 16]);

impl TaskId {
    /// Bytes of an id.
    pub const LEN: usize = 16;

    /// `random` gives the 62 bits of `rand_b`; its two highest bits are ignored.
    pub fn new(made_at: InstantMs, slot: Slot, random: u64) -> Self {
        assert!(slot.0 < SLOTS, "slot {} out of range", slot.0);
        let mut bytes = [0u8; 16];
        bytes[..6].copy_from_slice(&made_at.to_be_bytes()[2..]);
        bytes[6..8].copy_from_slice(&(0x7000 | slot.0).to_be_bytes());
        bytes[8..].copy_from_slice(&(random & (u64::MAX >> 2) | 1 << 63).to_be_bytes());
        Self(bytes)
    }

    /// Where the task is, for as long as it is there.
    pub fn slot(self) -> Slot {
        Slot(u16::from_be_bytes([self.0[6], self.0[7]]) & (SLOTS - 1))
    }

    /// When the leader made it.
    pub fn made_at(self) -> InstantMs {
        let mut bytes = [0; 8];
        bytes[2..].copy_from_slice(&self.0[..6]);
        InstantMs::from_be_bytes(bytes)
    }

    /// As it is stored: their order is the order of ids.
    pub fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Reads an id from a stored key. Stored ids were valid when they were written.
    pub fn from_stored(bytes: [u8; 16]) -> Self {
        Self(bytes)
    }
}

impl FromStr for TaskId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Err(Invalid::new("task_id: is empty"));
        }
        let uuid = uuid::Uuid::try_parse(text)
            .map_err(|_| Invalid::new(format!("task_id: '{}' is not a UUID", shown(text))))?;
        // The rest of the id is routed by its bits, so a UUID of another kind would point to a random slot.
        if uuid.get_version_num() != 7 || uuid.get_variant() != uuid::Variant::RFC4122 {
            return Err(Invalid::new(format!("task_id: '{uuid}' was not made by Boomerang (not a UUIDv7)")));
        }
        Ok(Self(uuid.into_bytes()))
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(uuid::Uuid::from_bytes_ref(&self.0).as_hyphenated(), f)
    }
}

impl fmt::Debug for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A task as its client names it: by its id, or a schedule by its name behind an `@`, as in `@nightly`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskRef {
    /// Whichever task it is.
    Id(TaskId),
    /// The schedule of this name that whoever asks has.
    Schedule(String),
}

impl From<TaskId> for TaskRef {
    fn from(id: TaskId) -> Self {
        Self::Id(id)
    }
}

impl fmt::Display for TaskRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Schedule(name) => write!(f, "@{name}"),
        }
    }
}

impl FromStr for TaskRef {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.strip_prefix('@') {
            Some("") => Err(Invalid::new("task_id: '@' is followed by the name of a schedule")),
            Some(name) => Ok(Self::Schedule(name.to_owned())),
            None => text.parse().map(Self::Id),
        }
    }
}

/// A dead letter's name: the task that died, and when. In text `<task id>@<milliseconds>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DeadLetterId {
    /// When the last attempt failed, Unix milliseconds, by the clock of the shard.
    pub died_ms: InstantMs,
    /// The task whose occurrence it was.
    pub task: TaskId,
}

impl FromStr for DeadLetterId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let wrong = || Invalid::new(format!("dead_letter_id: '{}' is not <task id>@<milliseconds>", shown(text)));
        let (task, died_ms) = text.split_once('@').ok_or_else(wrong)?;
        Ok(Self { died_ms: died_ms.parse().map_err(|_| wrong())?, task: task.parse().map_err(|_| wrong())? })
    }
}

impl fmt::Display for DeadLetterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.task, self.died_ms)
    }
}

/// What an owner's deduplication key is stored and routed by: a hash of both, so that owners do not meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DedupHash(pub [u8; 16]);

impl DedupHash {
    const KEY_BYTES_MAX: usize = 256;

    /// Of `key` as `owner` gives it: at most 256 bytes.
    pub fn new(owner: Owner, key: &str) -> Result<Self, Invalid> {
        if key.len() > Self::KEY_BYTES_MAX {
            return Err(Invalid::new(format!("dedup_key: {} bytes, the limit is {}", key.len(), Self::KEY_BYTES_MAX)));
        }
        let digest = Sha256::new().chain_update(owner.to_bytes()).chain_update(key).finalize();
        let mut hash = [0; 16];
        hash.copy_from_slice(&digest[..16]);
        Ok(Self(hash))
    }

    /// That of a schedule, by its name.
    pub fn of_schedule(owner: Owner, name: &str) -> Result<Self, Invalid> {
        Self::new(owner, name).map_err(|_| Invalid::new(format!("name: {} bytes are too many", name.len())))
    }

    /// That of a sender of registrations, which counts what it registers in each slot by itself.
    pub fn of_sender(owner: Owner, sender: &str, slot: Slot) -> Result<Self, Invalid> {
        Ok(Self::new(owner, sender)?.in_slot(slot))
    }

    /// That of the key with which a task is triggered: another one for each task, in the task's slot.
    pub fn of_trigger(owner: Owner, key: &str, task: TaskId) -> Result<Self, Invalid> {
        let Self(mut hash) = Self::new(owner, key)?;
        // No text has this byte, so it is never the hash of anybody's key for a registration.
        let digest = Sha256::new().chain_update(hash).chain_update(task.0).chain_update([0xff]).finalize();
        hash.copy_from_slice(&digest[..16]);
        Ok(Self(hash).in_slot(task.slot()))
    }

    fn in_slot(self, slot: Slot) -> Self {
        let Self(mut hash) = self;
        let rest = u16::from_be_bytes([hash[0], hash[1]]) & 0xf;
        hash[..2].copy_from_slice(&(slot.0 << 4 | rest).to_be_bytes());
        Self(hash)
    }

    /// Where it lives: a repeated request meets itself.
    pub fn slot(self) -> Slot {
        Slot(u16::from_be_bytes([self.0[0], self.0[1]]) >> 4)
    }
}

/// What a client is called.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientId(String);

impl ClientId {
    /// The administrator every cluster starts with.
    pub const ADMIN: &'static str = "admin";

    /// As it was given.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClientId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() {
            return Err(Invalid::new("client_id: is empty"));
        }
        if text.len() > CLIENT_ID_BYTES_MAX {
            return Err(Invalid::new(format!("client_id: {} bytes, the limit is {CLIENT_ID_BYTES_MAX}", text.len())));
        }
        if text.starts_with('#') {
            return Err(Invalid::new("client_id: begins with '#', as only the numbers of clients do"));
        }
        // It is printed in tables, logs and HTTP headers.
        if text.chars().any(|c| c.is_control()) || text.trim() != text {
            return Err(Invalid::new("client_id: control characters or outer blanks"));
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for ClientId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A caller's text cut to what an error message can bear.
fn shown(text: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 64;
    let mut cut: String = text.chars().take(SHOWN_CHARS_MAX).flat_map(char::escape_default).collect();
    if text.chars().nth(SHOWN_CHARS_MAX).is_some() {
        cut.push_str("...");
    }
    cut
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ClientNumber, NamespaceId};

    #[test]
    fn an_id_carries_its_slot_and_sorts_by_time() {
        for slot in [0, 1, 255, 256, SLOTS - 1] {
            let id = TaskId::new(1_700_000_000_000, Slot(slot), u64::MAX);
            assert_eq!((id.slot(), id.made_at()), (Slot(slot), 1_700_000_000_000));
            let text = id.to_string();
            assert_eq!(text.parse::<TaskId>().unwrap(), id);
            assert_eq!(uuid::Uuid::parse_str(&text).unwrap().get_version_num(), 7);
        }
        let earlier = TaskId::new(1_000, Slot(9), u64::MAX);
        let later = TaskId::new(1_001, Slot(0), 0);
        assert!(earlier < later);
    }

    #[test]
    fn foreign_ids_are_refused_by_name() {
        for (text, why) in [
            ("", "is empty"),
            ("nonsense", "is not a UUID"),
            ("\u{0}\u{1b}[31m", "\\u{1b}"),
            ("6ba7b810-9dad-11d1-80b4-00c04fd430c8", "not a UUIDv7"),
        ] {
            let error = text.parse::<TaskId>().unwrap_err().to_string();
            assert!(error.contains(why), "{text:?}: {error}");
        }
        assert!("x".repeat(1000).parse::<TaskId>().unwrap_err().to_string().len() < 120);
    }

    #[test]
    fn a_dead_letter_is_named_by_task_and_instant() {
        let id = DeadLetterId { died_ms: 77, task: TaskId::new(5, Slot(3), 9) };
        assert_eq!(id.to_string().parse::<DeadLetterId>().unwrap(), id);
        for wrong in ["", "x@1", &id.task.to_string(), &format!("{}@", id.task), &format!("{}@-1", id.task)] {
            assert!(wrong.parse::<DeadLetterId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_same_key_of_two_owners_is_not_the_same() {
        let owner = |client, namespace| Owner { client: ClientNumber(client), namespace: NamespaceId(namespace) };
        let hash = |client, namespace, key: &str| DedupHash::new(owner(client, namespace), key).unwrap();
        assert_eq!(hash(1, 0, "k"), hash(1, 0, "k"));
        assert_ne!(hash(1, 0, "k"), hash(2, 0, "k"));
        assert_ne!(hash(1, 0, "k"), hash(1, 1, "k"));
        let of_sender = |slot| DedupHash::of_sender(owner(1, 0), "k", Slot(slot)).unwrap();
        assert_eq!([0, 7, SLOTS - 1].map(|slot| of_sender(slot).slot().0), [0, 7, SLOTS - 1]);
        assert_ne!(of_sender(1), of_sender(2), "by each slot it counts anew");
        assert!(DedupHash::new(owner(1, 0), &"x".repeat(257)).is_err());
    }

    #[test]
    fn a_task_is_named_by_its_id_or_its_schedule() {
        let id = TaskId::new(7, Slot(3), 1);
        assert_eq!(id.to_string().parse(), Ok(TaskRef::Id(id)));
        assert_eq!("@nightly".parse(), Ok(TaskRef::Schedule("nightly".into())));
        assert_eq!(TaskRef::Schedule("nightly".into()).to_string(), "@nightly");
        for (text, expected) in [("nightly", "is not a UUID"), ("@", "name of a schedule"), ("", "is empty")] {
            let error = text.parse::<TaskRef>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn client_ids_fit_on_a_line() {
        assert!("orders".parse::<ClientId>().is_ok());
        for text in ["", " x", "#1", "a\nb", &"x".repeat(129)] {
            assert!(text.parse::<ClientId>().is_err(), "{text:?}");
        }
    }
}

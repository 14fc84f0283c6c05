//! Row keys for the calendar (time zones and date lists), and for the rows a shard uses to recheck
//! its timetables when the calendar changes.
//!
//! ```text
//!   tag 43 version                          (system shard only)
//!       44 zone      name                   (system shard only)
//!       45 dates     namespace:u32 name     (system shard only)
//!       46 review
//!       47 user      id
//! ```

use boomerang_core::{NamespaceId, TaskId};

const VERSION: u8 = 43;
const ZONE: u8 = 44;
const DATES: u8 = 45;
const REVIEW: u8 = 46;
const USER: u8 = 47;

/// See [`super::is_point_lookup`].
pub(crate) const POINT_LOOKUP_TAGS: [u8; 4] = [VERSION, ZONE, DATES, REVIEW];
/// See [`super::Key::is_rarely_written`].
pub(crate) const RARELY_WRITTEN_TAGS: [u8; 2] = [VERSION, REVIEW];

/// A calendar row key, without the group prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CalendarKey {
    Version,
    Zone(String),
    Dates(NamespaceId, String),
    /// The shard's progress in rechecking its timetables.
    Review,
    /// A task whose timetable uses the calendar.
    User(TaskId),
}

/// Key prefixes for range scans.
#[derive(Debug, Clone, Copy)]
pub enum CalendarPrefix {
    Zones,
    Dates(NamespaceId),
    Users,
}

impl CalendarPrefix {
    pub(crate) fn with_suffix(self, rest: &[u8]) -> Vec<u8> {
        let (tag, namespace) = match self {
            Self::Zones => (ZONE, None),
            Self::Dates(namespace) => (DATES, Some(namespace)),
            Self::Users => (USER, None),
        };
        let mut bytes = vec![tag];
        bytes.extend(namespace.iter().flat_map(|namespace| namespace.0.to_be_bytes()));
        bytes.extend_from_slice(rest);
        bytes
    }
}

impl CalendarKey {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Version => vec![VERSION],
            Self::Zone(name) => CalendarPrefix::Zones.with_suffix(name.as_bytes()),
            Self::Dates(namespace, name) => {
                CalendarPrefix::Dates(*namespace).with_suffix(name.as_bytes())
            }
            Self::Review => vec![REVIEW],
            Self::User(id) => CalendarPrefix::Users.with_suffix(id.as_bytes()),
        }
    }

    pub(crate) fn has_tag(tag: u8) -> bool {
        (VERSION..=USER).contains(&tag)
    }

    pub(crate) fn parse(tag: u8, rest: &[u8]) -> Option<Self> {
        let id = |bytes: &[u8]| Some(TaskId::from_stored(bytes.try_into().ok()?));
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).ok();
        let namespaced = rest
            .split_first_chunk()
            .map(|(number, rest)| (NamespaceId(u32::from_be_bytes(*number)), rest));
        Some(match (tag, namespaced) {
            (VERSION, _) if rest.is_empty() => Self::Version,
            (ZONE, _) => Self::Zone(text(rest)?),
            (DATES, Some((namespace, name))) => Self::Dates(namespace, text(name)?),
            (REVIEW, _) if rest.is_empty() => Self::Review,
            (USER, _) => Self::User(id(rest)?),
            _ => return None,
        })
    }

    /// The task whose slot the row belongs to, if any.
    pub fn task(&self) -> Option<TaskId> {
        match self {
            Self::User(id) => Some(*id),
            Self::Version | Self::Zone(_) | Self::Dates(..) | Self::Review => None,
        }
    }
}

//! How much somebody may have: a client in one namespace, or all clients of a namespace together.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The most that somebody may have; `None` is no limit. Beyond it nothing new is registered; what is there stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Tasks that wait for a due instant, for their next attempt, or to be resumed.
    pub tasks: Option<u64>,
    /// Bytes of their payloads and timetables, and of jobs and workflow runs, live or finished.
    pub payload_bytes: Option<u64>,
    /// Dead letters that wait to be played again or purged.
    pub dead_letters: Option<u64>,
    /// Registrations in any one second.
    pub registrations_per_second: Option<u64>,
}

impl Quota {
    /// Whether it limits nothing.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

/// What a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Limited {
    /// See [`Quota::tasks`].
    Tasks,
    /// See [`Quota::payload_bytes`].
    PayloadBytes,
    /// See [`Quota::dead_letters`].
    DeadLetters,
    /// See [`Quota::registrations_per_second`].
    Registrations,
}

impl Limited {
    /// All of them.
    pub const ALL: [Self; 4] = [Self::Tasks, Self::PayloadBytes, Self::DeadLetters, Self::Registrations];

    /// For programs: never changes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tasks => "tasks",
            Self::PayloadBytes => "payload_bytes",
            Self::DeadLetters => "dead_letters",
            Self::Registrations => "registrations_per_second",
        }
    }

    /// The one of this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|limited| limited.name() == name)
    }
}

impl fmt::Display for Limited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_limited_is_found_by_its_name() {
        for limited in Limited::ALL {
            assert_eq!(Limited::from_name(limited.name()), Some(limited));
        }
        assert_eq!(Limited::from_name("cats"), None);
        assert!(Quota::default().is_none() && !Quota { tasks: Some(0), ..Quota::default() }.is_none());
    }
}

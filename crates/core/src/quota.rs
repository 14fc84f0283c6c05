//! Usage quotas for one client in a namespace, or for a whole namespace.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Usage limits. `None` means unlimited, unless noted. While a limit is exceeded, new tasks are
/// rejected, but existing data is not deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Tasks that are waiting for their due time or next attempt, or are paused.
    pub tasks: Option<u64>,
    /// Total size of the retained tasks, jobs, workflow runs, dead letters, idempotency keys and
    /// history.
    pub payload_bytes: Option<u64>,
    /// Dead letters that have not been replayed or purged.
    pub dead_letters: Option<u64>,
    /// New tasks per second. Also limits the occurrences of recurring tasks.
    pub registrations_per_second: Option<u64>,
    /// Clients that have roles only in the namespace. `None` means 1,000.
    pub clients: Option<u64>,
    /// A namespace's queues, where `None` means 1,000. For a client, the queues that its jobs have
    /// created.
    pub queues: Option<u64>,
}

impl Quota {
    /// Whether no limit is set.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the stored tasks, bytes or dead letters are limited.
    pub fn limits_usage(&self) -> bool {
        self.tasks.or(self.payload_bytes).or(self.dead_letters).is_some()
    }

    /// The part of [`Self::payload_bytes`] that history may use. History cannot be deleted, so it
    /// must leave most of the quota to other data.
    pub fn history_bytes_max(&self) -> u64 {
        self.payload_bytes.map_or(u64::MAX, |bytes| bytes / 4)
    }
}

/// A resource that a quota limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum QuotaResource {
    /// See [`Quota::tasks`].
    Tasks,
    /// See [`Quota::payload_bytes`].
    PayloadBytes,
    /// See [`Quota::dead_letters`].
    DeadLetters,
    /// See [`Quota::registrations_per_second`].
    Registrations,
}

impl QuotaResource {
    /// Every resource.
    pub const ALL: [Self; 4] =
        [Self::Tasks, Self::PayloadBytes, Self::DeadLetters, Self::Registrations];

    /// The stable, machine-readable name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tasks => "tasks",
            Self::PayloadBytes => "payload_bytes",
            Self::DeadLetters => "dead_letters",
            Self::Registrations => "registrations_per_second",
        }
    }

    /// The inverse of [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|resource| resource.name() == name)
    }
}

impl fmt::Display for QuotaResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_name_round_trips() {
        for resource in QuotaResource::ALL {
            assert_eq!(QuotaResource::from_name(resource.name()), Some(resource));
        }
        assert_eq!(QuotaResource::from_name("cats"), None);
        assert!(
            Quota::default().is_none() && !Quota { tasks: Some(0), ..Quota::default() }.is_none()
        );
    }
}

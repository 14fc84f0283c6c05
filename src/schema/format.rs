//! In which formats a node reads and writes, so that the nodes of a cluster can be given a newer release one by one.
//!
//! Whatever is stored, replicated or sent to another node begins with the number of its [`Format`]. All types share one
//! row of numbers: a change of any of them is a new number, and the type goes on reading and writing the older ones (see
//! [`Stored`](crate::codec::Stored)).
//!
//! A newer release writes what the older ones read, until an administrator says that there is no way back
//! (`boomtool cluster upgrade`): an entry in the log of group 0, which every node follows. What is written from then on may be of
//! the newer format, and so:
//!
//! 1. A node that meets something newer than what it writes, writes that as well from then on.
//! 2. Its data folder says so before anything of it is stored, and an older release refuses to open that folder.
//! 3. A node that meets something newer than what it knows refuses it, and never applies a part of it. When it comes from group 0,
//!    the node stops and says why: the cluster has left its release behind.

use serde::{Deserialize, Serialize};

/// The number of a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Format(pub u8);

impl Format {
    /// The oldest that this release reads; those before it are of the time before anybody depended on any. It cannot be raised
    /// later: rows keep the format in which they were written, and what says nothing of its format is of this one.
    pub const OLDEST: Self = Self(8);
    /// With it, dead letters that are too old are removed: `Request::Expire`, and how many there were.
    pub const LETTERS_EXPIRE: Self = Self(9);
    /// With it, slots go from one shard to another: `Request::Move`, `Request::Map`, and what is known of both.
    pub const SLOTS_MOVE: Self = Self(10);
    /// With it, large payloads lie in rows of their own.
    pub const PAYLOADS_APART: Self = Self(11);
    /// With it, how many occurrences of a client end within an hour is counted, and not all of them need be recorded.
    pub const HISTORY_COUNTED: Self = Self(12);
    /// With it, what a client says about a payload is stored, and delivered with it.
    pub const HEADERS: Self = Self(12);
    /// With it, a client knows a task by its name, as its schedule, and has tasks delivered besides their due instants:
    /// `Request::Trigger`, `Request::Backfill`.
    pub const SCHEDULES: Self = Self(13);
    /// With it, what clients and namespaces have is counted, so that it can be limited; the timeline says whose each task is; a
    /// deduplication key remembers what it was used for; and tasks with a label lie in the order in which they are due.
    /// Also `Request::TriggerOnce` and `Request::Bulk`.
    pub const QUOTAS: Self = Self(14);
    /// With it, there are queues, jobs and workers, and a queue can be the target of a task.
    pub const QUEUES: Self = Self(15);
    /// With it, a task can follow a timetable, and the cluster keeps time zones and lists of dates.
    pub const TIMETABLES: Self = Self(16);
    /// With it, there are workflows and their runs.
    pub const WORKFLOWS: Self = Self(16);
    /// With it, there is what the panel needs: counts, an index of schedules, `Request::LogOut` and `Request::ReplayWith`.
    pub const PANEL: Self = Self(16);
    /// With it, the home of a deduplication key has a pointer to a job that lies in another partition.
    pub const POINTERS: Self = Self(17);
    /// The newest that this release knows.
    pub const NEWEST: Self = Self::POINTERS;

    /// That of a value; `None` when it is empty.
    pub fn of(value: &[u8]) -> Option<Self> {
        value.first().copied().map(Self)
    }
}

impl Default for Format {
    fn default() -> Self {
        Self::OLDEST
    }
}

/// Why nothing can be written in a format.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    #[error(
        "format {met} was met, and this release knows formats up to {known}: the cluster has been upgraded past it; run the \
         release that the other nodes run"
    )]
    Newer { met: u8, known: u8 },
    #[error("cannot note a newer format in the data folder: {0}")]
    Folder(std::io::Error),
}

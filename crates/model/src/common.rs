//! Types and rules that tasks, jobs and runs have in common.

use std::time::{Duration, SystemTime};

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::{Instant, JobState, OnConflict, RunState, Span, TaskState, ToSchema};

/// Marks an ID as an application key.
pub const KEY_PREFIX: &str = "key:";

pub(crate) fn check_key(key: Option<&str>, on_conflict: Option<OnConflict>) -> Result<(), Invalid> {
    match key.is_none() && on_conflict.is_some() {
        true => Err(Invalid::new("on_conflict", "requires a key")),
        false => Ok(()),
    }
}

pub(crate) fn check_delay_or_due(delay: Option<Span>, due: Option<Instant>) -> Result<(), Invalid> {
    match delay.is_some() && due.is_some() {
        true => Err(Invalid::among(&["delay", "due"], "only one of them can be given")),
        false => Ok(()),
    }
}

macro_rules! impl_is_finished {
    ($($state:ty),+) => {$(
        impl $state {
            pub fn is_finished(self) -> bool {
                matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
            }
        }
    )+};
}

impl_is_finished!(TaskState, JobState, RunState);

/// A new due time for a run that has not started. Set exactly one field
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"delay": "10m"}))]
pub struct Reschedule {
    /// Delay from now until the due time
    pub delay: Option<Span>,
    /// Absolute due time
    pub due: Option<Instant>,
}

impl From<Duration> for Reschedule {
    fn from(delay: Duration) -> Self {
        Self { delay: Some(delay.into()), due: None }
    }
}

impl From<SystemTime> for Reschedule {
    fn from(due: SystemTime) -> Self {
        Self { delay: None, due: Some(due.into()) }
    }
}

impl Reschedule {
    /// Returns `delay_ms` and `due_ms`.
    fn into_fields(self) -> Result<(Option<u64>, Option<u64>), Invalid> {
        if self.delay.is_some() == self.due.is_some() {
            return Err(Invalid::among(&["delay", "due"], "exactly one of them must be given"));
        }
        Ok((self.delay.map(|delay| delay.0), self.due.map(|due| due.0)))
    }

    pub fn into_run_message(self, run_id: String) -> Result<proto::UpdateRunRequest, Invalid> {
        let (delay_ms, due_ms) = self.into_fields()?;
        Ok(proto::UpdateRunRequest { run_id, delay_ms, due_ms })
    }
}

/// Result of rescheduling a job or run
#[derive(Debug, Serialize, ToSchema)]
pub struct Rescheduled {
    pub due: Instant,
}

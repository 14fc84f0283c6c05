//! Types and rules that tasks, jobs and runs have in common.

use std::time::{Duration, SystemTime};

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::ToSchema;
use crate::times::{Instant, Span};

/// Marks an ID as an application key.
pub const KEY_PREFIX: &str = "key:";

/// What to do if an unfinished item already has the `key`. `keep` (the default) returns that item.
/// `replace` replaces its content and due time; if it has already started, it finishes, and a new
/// item follows it. `reject` fails with `conflict`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OnConflict {
    Keep,
    Replace,
    Reject,
}

/// Returns the `key` and `on_conflict` of a protobuf request.
pub(crate) fn key_fields(
    key: Option<String>,
    on_conflict: Option<OnConflict>,
) -> Result<(String, i32), Invalid> {
    if key.as_deref() == Some("") {
        return Err(Invalid::new("key: must not be empty"));
    }
    if key.is_none() && on_conflict.is_some() {
        return Err(Invalid::new("on_conflict: requires a key"));
    }
    let on_conflict = match on_conflict {
        None | Some(OnConflict::Keep) => proto::OnConflict::Keep,
        Some(OnConflict::Replace) => proto::OnConflict::Replace,
        Some(OnConflict::Reject) => proto::OnConflict::Reject,
    };
    Ok((key.unwrap_or_default(), on_conflict.into()))
}

pub(crate) fn check_delay_or_due(delay: Option<Span>, due: Option<Instant>) -> Result<(), Invalid> {
    match delay.is_some() && due.is_some() {
        true => Err(Invalid::new("delay, due: only one of them can be given")),
        false => Ok(()),
    }
}

/// Returns the `delay_ms` and `due_ms` of a create request, in which 0 means unset.
pub(crate) fn due_fields(delay: Option<Span>, due: Option<Instant>) -> Result<(u64, u64), Invalid> {
    check_delay_or_due(delay, due)?;
    Ok((delay.map_or(0, |delay| delay.0), due.map_or(0, |due| due.0.max(1))))
}

/// Rejects empty values in the filter of a destructive request. They often come from an unset
/// script variable, and would match everything.
pub(crate) fn check_not_empty(fields: &[(&str, &Option<String>)]) -> Result<(), Invalid> {
    match fields.iter().find(|(_, text)| text.as_deref() == Some("")) {
        Some((name, _)) => {
            Err(Invalid::new(format!("{name}: is empty; omit it to match any value")))
        }
        None => Ok(()),
    }
}

pub(crate) fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

/// A new due time for a job or run that has not started. Set exactly one field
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
            return Err(Invalid::new("delay, due: exactly one of them must be given"));
        }
        Ok((self.delay.map(|delay| delay.0), self.due.map(|due| due.0)))
    }

    pub fn into_job_message(self, job_id: String) -> Result<proto::UpdateJobRequest, Invalid> {
        let (delay_ms, due_ms) = self.into_fields()?;
        Ok(proto::UpdateJobRequest { job_id, delay_ms, due_ms })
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

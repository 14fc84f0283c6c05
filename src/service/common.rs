//! Request and response fields that tasks, jobs and runs have in common.

use std::fmt::Display;

use boomerang_core::{InstantMs, Invalid};
use boomerang_schema::rows::workflows::OnConflict;
use boomerang_wire::proto;
use boomerang_wire::proto::WaitingOn;
use boomerang_wire::proto::waiting_on::Reason;

use crate::problem::Problem;

const PAGE_DEFAULT: u32 = 100;
const PAGE_MAX: u32 = 1_000;

/// The page size for a requested `limit`. 0 selects the default.
pub(crate) fn page_limit(limit: u32) -> usize {
    let limit = if limit == 0 { PAGE_DEFAULT } else { limit.min(PAGE_MAX) };
    limit as usize
}

/// Validates the `on_conflict` field of a create request with this `key`.
pub(crate) fn on_conflict(field: i32, key: &str) -> Result<OnConflict, Problem> {
    match proto::OnConflict::try_from(field) {
        Err(_) => Err(Problem::invalid("on_conflict", "must be keep, replace or reject")),
        Ok(proto::OnConflict::Keep) => Ok(OnConflict::Keep),
        Ok(_) if key.is_empty() => Err(Problem::invalid("on_conflict", "requires a key")),
        Ok(proto::OnConflict::Replace) => Ok(OnConflict::Replace),
        Ok(proto::OnConflict::Reject) => Ok(OnConflict::Reject),
    }
}

/// Rejects a field that is longer than `bytes_max`.
pub(crate) fn check_field_size(field: &str, bytes: usize, bytes_max: usize) -> Result<(), Invalid> {
    boomerang_core::check_limit(field, bytes, bytes_max, "bytes")
}

pub(crate) fn waiting_on(
    reason: Reason,
    until_ms: Option<InstantMs>,
    message: impl Into<String>,
) -> WaitingOn {
    let until_ms = until_ms.unwrap_or(0);
    WaitingOn { reason: reason.into(), until_ms, message: message.into(), subject: String::new() }
}

pub(crate) fn with_subject(cause: WaitingOn, kind: &str, name: impl Display) -> WaitingOn {
    WaitingOn { subject: format!("{kind}:{name}"), ..cause }
}

//! The body of error responses (RFC 9457).

use serde::Serialize;
use utoipa::ToSchema;

/// What is wrong, and what to do about it
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemShown {
    /// A page about it, which the node shows
    #[schema(example = "/docs/errors/too_late")]
    pub r#type: String,
    /// The same as `code`, in words
    pub title: String,
    /// That of the answer
    pub status: u16,
    /// What is wrong here, with the path of the field it is about
    pub detail: String,
    /// For programs; never changes
    #[schema(example = "too_late")]
    pub code: &'static str,
    /// With `invalid_request`: the path of the field that is wrong, as far as one is; of several that do not go together, the first
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// When to ask again, milliseconds from now; nothing was done
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// What to do
    pub advice: &'static str,
    /// With `conflict`: the version that the task has
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// With `too_late`: the occurrence that may be out, counted from 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<u64>,
    /// With `too_late`: the attempt that may be out, counted from 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// With `limit_reached`: which part of a quota is used up
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "tasks")]
    pub quota: Option<String>,
    /// How much it is
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_max: Option<u64>,
}

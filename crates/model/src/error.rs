//! The body of error responses (RFC 9457).

use serde::Serialize;

use crate::ToSchema;

/// An error response (RFC 9457)
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemDetails {
    /// Path of this error's documentation page, served by the node
    #[schema(example = "/docs/errors/too_late")]
    pub r#type: String,
    /// Human-readable form of `code`
    pub title: String,
    /// HTTP status code of the response
    pub status: u16,
    /// Description of this specific error, including the path of the affected field
    pub detail: String,
    /// Stable, machine-readable error code
    #[schema(example = "too_late")]
    pub code: &'static str,
    /// For `invalid_request`: path of the invalid field, if there is one. If several fields
    /// conflict, the first of them
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// Milliseconds to wait before retrying. The request was not executed
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// Recommended action
    pub advice: &'static str,
    /// For `conflict`: the task's current version
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// For `too_late`: the occurrence that may be in flight, starting at 0
    #[serde(skip_serializing_if = "Option::is_none")]
    pub occurrence: Option<u64>,
    /// For `too_late`: the attempt that may be in flight, starting at 1
    #[serde(skip_serializing_if = "Option::is_none")]
    pub attempt: Option<u32>,
    /// For `limit_reached`: the quota limit that was reached
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "tasks")]
    pub quota: Option<String>,
    /// Value of the limit named by `quota`
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota_max: Option<u64>,
}

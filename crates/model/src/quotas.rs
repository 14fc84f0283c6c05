//! Quotas and usage of clients and namespaces.

use boomerang_core::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};

use crate::{IntoParams, ToSchema};

/// Limits for a client or namespace. Absent fields are unlimited
///
/// Once a limit is reached, new registrations fail with `429`, and the error's `quota` field names
/// the limit. Existing tasks are not affected.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"tasks": 100000, "registrations_per_second": 500}))]
pub struct Quota {
    /// Maximum number of pending tasks: scheduled, retrying or paused
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub tasks: Option<u64>,
    /// Maximum total payload size of pending tasks, in bytes
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub payload_bytes: Option<u64>,
    /// Maximum number of stored dead letters
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub dead_letters: Option<u64>,
    /// Maximum registrations in any one second
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1)]
    pub registrations_per_second: Option<u64>,
}

impl Quota {
    pub fn from_message(quota: &proto::Quota) -> Self {
        let limit = |max| Some(max).filter(|max| *max > 0);
        Self {
            tasks: limit(quota.tasks),
            payload_bytes: limit(quota.payload_bytes),
            dead_letters: limit(quota.dead_letters),
            registrations_per_second: limit(quota.registrations_per_second),
        }
    }

    pub fn into_message(self) -> Result<proto::Quota, Invalid> {
        let limit = |name: &str, max: Option<u64>| match max {
            Some(0) => {
                Err(Invalid::new(format!("{name}: must be 1 or more; omit it for no limit")))
            }
            max => Ok(max.unwrap_or(0)),
        };
        Ok(proto::Quota {
            tasks: limit("tasks", self.tasks)?,
            payload_bytes: limit("payload_bytes", self.payload_bytes)?,
            dead_letters: limit("dead_letters", self.dead_letters)?,
            registrations_per_second: limit(
                "registrations_per_second",
                self.registrations_per_second,
            )?,
        })
    }
}

/// Resource usage of a client, or of all clients in a namespace
#[derive(Debug, Serialize, ToSchema)]
pub struct Usage {
    /// Absent for a whole namespace
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    pub tasks: u64,
    pub payload_bytes: u64,
    pub dead_letters: u64,
    pub dead_letter_bytes: u64,
    /// The limits that apply
    pub quota: Quota,
}

impl From<proto::Usage> for Usage {
    fn from(usage: proto::Usage) -> Self {
        Self {
            client: Some(usage.client_id).filter(|client| !client.is_empty()),
            tasks: usage.tasks,
            payload_bytes: usage.payload_bytes,
            dead_letters: usage.dead_letters,
            dead_letter_bytes: usage.dead_letter_bytes,
            quota: Quota::from_message(&usage.quota.unwrap_or_default()),
        }
    }
}

/// Usage and quotas
#[derive(Debug, Serialize, ToSchema)]
pub struct UsageReport {
    /// Usage of the requested client, or else of the caller
    pub client: Usage,
    /// Total usage of the namespace. Present only if the caller can read all tasks in the namespace
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Usage>,
    /// With `each`: usage of up to 1,000 clients that are registered in the namespace or have a
    /// quota there
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<Usage>,
}

/// Selects whose usage to report
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StatsQuery {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Client to report instead of the caller. Requires permission to read all tasks in the
    /// namespace
    pub client: Option<String>,
    /// Also report each client in the namespace
    #[serde(default)]
    pub each: bool,
}

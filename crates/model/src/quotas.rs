//! Quotas and usage of clients and namespaces.

use boomerang_task::Invalid;
use boomerang_wire::proto;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// The most that somebody may have; what is absent is not limited
///
/// Beyond it nothing new is registered: `429`, with the `quota` that is used up. What is there stays.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"tasks": 100000, "registrations_per_second": 500}))]
pub struct Quota {
    /// Tasks that wait: for their due instant, for the next attempt, or to be resumed
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    pub tasks: Option<u64>,
    /// Bytes of their payloads
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    pub payload_bytes: Option<u64>,
    /// Dead letters that nobody has replayed or purged
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    pub dead_letters: Option<u64>,
    /// Registrations in any one second
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    pub registrations_per_second: Option<u64>,
}

impl Quota {
    pub fn of(quota: &proto::Quota) -> Self {
        let limit = |most| Some(most).filter(|most| *most > 0);
        Self {
            tasks: limit(quota.tasks),
            payload_bytes: limit(quota.payload_bytes),
            dead_letters: limit(quota.dead_letters),
            registrations_per_second: limit(quota.registrations_per_second),
        }
    }

    pub fn into_message(self) -> Result<proto::Quota, Invalid> {
        let limit = |name: &str, most: Option<u64>| match most {
            Some(0) => Err(Invalid::new(format!("{name}: must be 1 or more; leave it out for no limit"))),
            most => Ok(most.unwrap_or(0)),
        };
        Ok(proto::Quota {
            tasks: limit("tasks", self.tasks)?,
            payload_bytes: limit("payload_bytes", self.payload_bytes)?,
            dead_letters: limit("dead_letters", self.dead_letters)?,
            registrations_per_second: limit("registrations_per_second", self.registrations_per_second)?,
        })
    }
}

/// What there is of a client, or of all clients of a namespace together
#[derive(Debug, Serialize, ToSchema)]
pub struct Usage {
    /// Absent for a whole namespace
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    pub tasks: u64,
    pub payload_bytes: u64,
    pub dead_letters: u64,
    pub dead_letter_bytes: u64,
    /// The most that there may be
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
            quota: Quota::of(&usage.quota.unwrap_or_default()),
        }
    }
}

/// How much there is
#[derive(Debug, Serialize, ToSchema)]
pub struct Stats {
    /// Of whoever asks, or of the client that was asked about
    pub client: Usage,
    /// Of all clients of the namespace together; for those who see all tasks there
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<Usage>,
    /// With `each`: its clients that are registered, or have a quota; at most 1,000
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<Usage>,
}

/// Whose
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Whose {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Another one than whoever asks; for those who see all tasks of the namespace
    pub client: Option<String>,
    /// Also each client of the namespace
    #[serde(default)]
    pub each: bool,
}

//! How much clients and namespaces have, and how much they may have.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::{QuotaRequest, UsageRequest};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::auth::caller::{Asker, Where};
use super::error::{Failure, Refusals};
use super::json::{Json, Path, Query, ok};

/// The most that somebody may have; what is absent is not limited
///
/// Beyond it nothing new is registered: `429`, with the `quota` that is used up. What is there stays.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"tasks": 100000, "registrations_per_second": 500}))]
pub(super) struct Quota {
    /// Tasks that wait: for their due instant, for the next attempt, or to be resumed
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    tasks: Option<u64>,
    /// Bytes of their payloads
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    payload_bytes: Option<u64>,
    /// Dead letters that nobody has replayed or purged
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    dead_letters: Option<u64>,
    /// Registrations in any one second
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, format = "uint64")]
    registrations_per_second: Option<u64>,
}

impl Quota {
    fn of(quota: &proto::Quota) -> Self {
        let limit = |most| Some(most).filter(|most| *most > 0);
        Self {
            tasks: limit(quota.tasks),
            payload_bytes: limit(quota.payload_bytes),
            dead_letters: limit(quota.dead_letters),
            registrations_per_second: limit(quota.registrations_per_second),
        }
    }

    fn into_message(self) -> Result<proto::Quota, Failure> {
        let limit = |name: &str, most: Option<u64>| match most {
            Some(0) => Err(Failure::invalid(format!("{name}: must be 1 or more; leave it out for no limit"))),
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
struct Usage {
    /// Absent for a whole namespace
    #[serde(skip_serializing_if = "Option::is_none")]
    client: Option<String>,
    tasks: u64,
    payload_bytes: u64,
    dead_letters: u64,
    dead_letter_bytes: u64,
    /// The most that there may be
    quota: Quota,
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
pub(super) struct Stats {
    /// Of whoever asks, or of the client that was asked about
    client: Usage,
    /// Of all clients of the namespace together; for those who see all tasks there
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<Usage>,
    /// With `each`: its clients that are registered, or have a quota; at most 1,000
    #[serde(skip_serializing_if = "Vec::is_empty")]
    clients: Vec<Usage>,
}

/// Whose
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct Whose {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Another one than whoever asks; for those who see all tasks of the namespace
    client: Option<String>,
    /// Also each client of the namespace
    #[serde(default)]
    each: bool,
}

/// Show how much there is, and how much there may be
///
/// Tasks that were registered before the cluster wrote format 14 are not counted.
#[utoipa::path(
    get, path = "/v1/stats", tag = "access", operation_id = "get_stats", params(Whose),
    responses((status = 200, description = "Counted by all nodes", body = Stats), Refusals)
)]
pub(super) async fn stats(asker: Asker, Query(whose): Query<Whose>) -> Result<Response, Failure> {
    let request = UsageRequest { client_id: whose.client.unwrap_or_default(), each: whose.each };
    let found = asker.ask(request).await?;
    Ok(ok(&Stats {
        client: found.client.unwrap_or_default().into(),
        namespace: found.namespace.map(Usage::from),
        clients: found.clients.into_iter().map(Usage::from).collect(),
    }))
}

/// Say how much a client may have
///
/// In this namespace, in place of what was said before; `{}` is no limit.
#[utoipa::path(
    put, path = "/v1/clients/{name}/quota", tag = "access", operation_id = "put_client_quota",
    params(("name" = String, Path, description = "By which it comes in", example = "orders"), Where), request_body = Quota,
    responses((status = 204, description = "It counts from now on"), Refusals)
)]
pub(super) async fn put_of_client(
    asker: Asker,
    Path(name): Path<String>,
    Json(quota): Json<Quota>,
) -> Result<StatusCode, Failure> {
    put(&asker, QuotaRequest { client_id: name, ..QuotaRequest::default() }, quota).await
}

/// Say how much all clients of a namespace may have together
///
/// For administrators of all namespaces. `{}` is no limit.
#[utoipa::path(
    put, path = "/v1/namespaces/{name}/quota", tag = "access", operation_id = "put_namespace_quota",
    params(("name" = String, Path, description = "By which it is known", example = "shop"), Where), request_body = Quota,
    responses((status = 204, description = "It counts from now on"), Refusals)
)]
pub(super) async fn put_of_namespace(
    asker: Asker,
    Path(name): Path<String>,
    Json(quota): Json<Quota>,
) -> Result<StatusCode, Failure> {
    put(&asker, QuotaRequest { namespace: name, ..QuotaRequest::default() }, quota).await
}

async fn put(asker: &Asker, request: QuotaRequest, quota: Quota) -> Result<StatusCode, Failure> {
    asker.ask(QuotaRequest { quota: Some(quota.into_message()?), ..request }).await?;
    Ok(StatusCode::NO_CONTENT)
}

//! Who may do what: clients, their keys, namespaces; and what was done about them.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_wire::proto;
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    ApiKeyDetails, ApiKeyRequest, ApiKeyRevocation, AuditEntry, ClientDeregistrationRequest, ClientDetails,
    ClientLimits, ClientRegistrationRequest, ListApiKeysRequest, ListAuditRequest, ListClientsRequest,
    ListNamespacesRequest, NamespaceDetails, NamespaceRequest,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::caller::{Asker, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, answer, object, object_if_any, ok};
use crate::rest::tasks::policy::{Callback, Retry, dead_letters_to};
use crate::rest::tasks::{next_of, page_limit};
use crate::rest::times::{Instant, Span};

/// What one client may ask for; what is absent is the node's own limit
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Limits {
    /// How far ahead a task may be due
    #[serde(skip_serializing_if = "Option::is_none")]
    delay_max: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(format = "uint64")]
    payload_bytes_max: Option<u64>,
    /// Of a task that comes back again and again
    #[serde(skip_serializing_if = "Option::is_none")]
    interval_min: Option<Span>,
}

impl Limits {
    fn of(limits: &ClientLimits) -> Self {
        let span = |ms| Some(Span(ms)).filter(|span| span.0 > 0);
        Self {
            delay_max: span(limits.delay_max_ms),
            payload_bytes_max: Some(limits.payload_bytes_max).filter(|bytes| *bytes > 0),
            interval_min: span(limits.interval_min_ms),
        }
    }

    fn into_message(self) -> ClientLimits {
        let ms = |span: Option<Span>| span.map_or(0, |span| span.0);
        ClientLimits {
            delay_max_ms: ms(self.delay_max),
            payload_bytes_max: self.payload_bytes_max.unwrap_or(0),
            interval_min_ms: ms(self.interval_min),
        }
    }
}

/// Somebody who may register tasks
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Client {
    name: String,
    /// Tells those apart who are or were called the same
    #[schema(example = "#17")]
    number: String,
    roles: Vec<String>,
    since: Instant,
    api_keys: u32,
    limits: Limits,
    #[serde(skip_serializing_if = "Option::is_none")]
    callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry: Option<Retry>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dead_letters: Option<String>,
}

impl From<ClientDetails> for Client {
    fn from(client: ClientDetails) -> Self {
        Self {
            name: client.client_id,
            number: format!("#{}", client.client_number),
            roles: client.roles,
            since: Instant(client.since_ms),
            api_keys: client.api_keys,
            limits: Limits::of(&client.limits.unwrap_or_default()),
            callback: client.callback.as_ref().map(Callback::of),
            retry: client.retry.as_ref().map(Retry::of),
            dead_letters: client.dlq.map(|dlq| dlq.destination).filter(|destination| !destination.is_empty()),
        }
    }
}

/// Which page
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Page {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// On a page
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before
    cursor: Option<String>,
}

/// A page of clients
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Clients {
    clients: Vec<Client>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List clients
///
/// Those that have a role in the namespace; to an administrator of all namespaces, all of them.
#[utoipa::path(
    get, path = "/v1/clients", tag = "access", operation_id = "list_clients", params(Page),
    responses((status = 200, description = "By name", body = Clients), Refusals)
)]
pub(crate) async fn clients(asker: Asker, Query(page): Query<Page>) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(page.limit)?, page.cursor.unwrap_or_default());
    let found = asker.ask(ListClientsRequest { limit, next_token }).await?;
    Ok(ok(&Clients { clients: found.clients.into_iter().map(Client::from).collect(), next: next_of(found.next_token) }))
}

/// How a client comes in, and what it may do
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"password": "a long password", "roles": ["producer"]}))]
pub(crate) struct NewClient {
    #[schema(min_length = 1, max_length = 1024)]
    password: String,
    /// Such as `producer`, `operator@shop` or `admin@*`; `producer` unless it is said
    #[serde(default)]
    roles: Vec<String>,
    #[serde(default, deserialize_with = "object")]
    limits: Limits,
    /// For its tasks, unless they say otherwise; so are the next two
    callback: Option<Callback>,
    retry: Option<Retry>,
    dead_letters: Option<String>,
}

/// Register a client, or change one
///
/// All of it anew. Its sessions end.
#[utoipa::path(
    put, path = "/v1/clients/{name}", tag = "access", operation_id = "put_client",
    params(("name" = String, Path, description = "By which it comes in", example = "orders"), Where), request_body = NewClient,
    responses((status = 204, description = "It may come in"), Refusals)
)]
pub(crate) async fn put_client(
    asker: Asker,
    Path(name): Path<String>,
    Json(client): Json<NewClient>,
) -> Result<StatusCode, Failure> {
    let request = ClientRegistrationRequest {
        client_id: name,
        password: client.password,
        is_admin: false,
        retry: client.retry.map(|retry| retry.into_message_for(client.callback.as_ref())).transpose()?,
        callback: client.callback.map(Callback::into_message).transpose()?,
        dlq: dead_letters_to(client.dead_letters),
        limits: Some(client.limits.into_message()),
        roles: client.roles,
    };
    asker.ask(request).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// What becomes of the tasks of a client that goes
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct Leaving {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Without it, a client that has any is not removed
    #[param(inline)]
    tasks: Option<TasksLeft>,
}

#[derive(Debug, Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum TasksLeft {
    /// They stay and fire; nobody inherits them
    Keep,
    Cancel,
}

/// A client that was removed
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct ClientGone {
    /// How many tasks it had, or how many were cancelled
    tasks: u64,
    /// There are more than one request cancels: the client is still there, without any role. Ask again
    more: bool,
}

/// Remove a client
#[utoipa::path(
    delete, path = "/v1/clients/{name}", tag = "access", operation_id = "delete_client",
    params(("name" = String, Path, description = "By which it came in", example = "orders"), Leaving),
    responses((status = 200, description = "It comes in no more", body = ClientGone), Refusals)
)]
pub(crate) async fn remove_client(
    asker: Asker,
    Path(name): Path<String>,
    Query(leaving): Query<Leaving>,
) -> Result<Response, Failure> {
    let tasks = match leaving.tasks {
        None => Tasks::Ask,
        Some(TasksLeft::Keep) => Tasks::Keep,
        Some(TasksLeft::Cancel) => Tasks::Cancel,
    };
    let done = asker.ask(ClientDeregistrationRequest { client_id: name, tasks: tasks.into() }).await?;
    Ok(ok(&ClientGone { tasks: done.tasks, more: done.more }))
}

/// An API key, but for the key itself
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Key {
    /// Its first part, by which it is revoked
    id: String,
    client: String,
    label: String,
    since: Instant,
    /// Absent is never
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<Instant>,
    /// When somebody came in with it last, to the minute
    #[serde(skip_serializing_if = "Option::is_none")]
    used: Option<Instant>,
}

fn unless_never(at_ms: u64) -> Option<Instant> {
    (at_ms > 0).then_some(Instant(at_ms))
}

impl From<ApiKeyDetails> for Key {
    fn from(key: ApiKeyDetails) -> Self {
        Self {
            id: key.key_id,
            client: key.client_id,
            label: key.label,
            since: Instant(key.since_ms),
            expires: unless_never(key.expires_at_ms),
            used: unless_never(key.used_at_ms),
        }
    }
}

/// Which keys
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct KeyFilter {
    /// Where to look; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Those of one client
    client: Option<String>,
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next` of the page before
    cursor: Option<String>,
}

/// A page of keys
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Keys {
    keys: Vec<Key>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// List API keys
#[utoipa::path(
    get, path = "/v1/keys", tag = "access", operation_id = "list_keys", params(KeyFilter),
    responses((status = 200, description = "By their ids", body = Keys), Refusals)
)]
pub(crate) async fn keys(asker: Asker, Query(filter): Query<KeyFilter>) -> Result<Response, Failure> {
    let request = ListApiKeysRequest {
        client_id: filter.client.unwrap_or_default(),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let found = asker.ask_for_page(request).await?;
    Ok(ok(&Keys { keys: found.keys.into_iter().map(Key::from).collect(), next: next_of(found.next_token) }))
}

/// A key for a client, or in the place of an older one
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"client": "orders", "valid_for": "90d"}))]
pub(crate) struct NewKey {
    /// Whose it is; needed unless it takes the place of another
    client: Option<String>,
    /// For people
    label: Option<String>,
    /// How long it is good; until it is revoked, unless it is said
    valid_for: Option<Span>,
    /// The `id` of a key that this one takes the place of
    replaces: Option<String>,
    /// So long the old one is good yet
    overlap: Option<Span>,
}

/// The only time that the key itself is shown
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct KeyMade {
    id: String,
    /// For `Authorization: Bearer`
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<Instant>,
}

/// Make an API key
#[utoipa::path(
    post, path = "/v1/keys", tag = "access", operation_id = "create_key", params(Where), request_body = NewKey,
    responses((status = 201, description = "Keep it: nobody can show it again", body = KeyMade), Refusals)
)]
pub(crate) async fn create_key(asker: Asker, Json(key): Json<NewKey>) -> Result<Response, Failure> {
    let ms = |span: Option<Span>| span.map_or(0, |span| span.0);
    let request = ApiKeyRequest {
        client_id: key.client.unwrap_or_default(),
        label: key.label.unwrap_or_default(),
        valid_for_ms: ms(key.valid_for),
        replaces: key.replaces.unwrap_or_default(),
        overlap_ms: ms(key.overlap),
    };
    let made = asker.ask(request).await?;
    let made = KeyMade { id: made.key_id, key: made.key, expires: unless_never(made.expires_at_ms) };
    Ok(answer(StatusCode::CREATED, &made))
}

/// Revoke an API key
#[utoipa::path(
    delete, path = "/v1/keys/{id}", tag = "access", operation_id = "delete_key",
    params(("id" = String, Path, description = "The first part of the key", example = "5f0c2a9be41d7736"), Where),
    responses((status = 204, description = "It lets nobody in"), Refusals)
)]
pub(crate) async fn revoke_key(asker: Asker, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    asker.ask(ApiKeyRevocation { key_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A part of the cluster with clients and tasks of its own
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Namespace {
    name: String,
    note: String,
    since: Instant,
    /// What whoever asks is there
    roles: Vec<String>,
    /// For its administrators
    #[serde(skip_serializing_if = "Option::is_none")]
    notices: Option<Alerts>,
}

impl From<NamespaceDetails> for Namespace {
    fn from(namespace: NamespaceDetails) -> Self {
        Self {
            name: namespace.name,
            note: namespace.note,
            since: Instant(namespace.since_ms),
            roles: namespace.roles,
            notices: namespace.notices.map(|notices| Alerts {
                callback: notices.callback.as_ref().map(Callback::of),
                retry: notices.retry.as_ref().map(Retry::of),
            }),
        }
    }
}

/// All of them
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Namespaces {
    namespaces: Vec<Namespace>,
}

/// List namespaces
///
/// Those that whoever asks has a role in.
#[utoipa::path(
    get, path = "/v1/namespaces", tag = "access", operation_id = "list_namespaces", params(Where),
    responses((status = 200, description = "By name", body = Namespaces), Refusals)
)]
pub(crate) async fn namespaces(asker: Asker) -> Result<Response, Failure> {
    let found = asker.ask(ListNamespacesRequest {}).await?;
    Ok(ok(&Namespaces { namespaces: found.namespaces.into_iter().map(Namespace::from).collect() }))
}

/// What is said about a namespace
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct NewNamespace {
    /// For people
    #[serde(default)]
    note: String,
    /// Where its operators are told of dead letters and missed occurrences; absent leaves that as it is, `{}` is nowhere
    #[serde(default, deserialize_with = "object_if_any")]
    notices: Option<Alerts>,
}

/// A callback of JSON, at most one a second, with how much has happened since and the first of it
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Alerts {
    #[serde(skip_serializing_if = "Option::is_none")]
    callback: Option<Callback>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry: Option<Retry>,
}

impl Alerts {
    fn into_message(self) -> Result<proto::Notices, Failure> {
        Ok(proto::Notices {
            retry: self.retry.map(|retry| retry.into_message_for(self.callback.as_ref())).transpose()?,
            callback: self.callback.map(Callback::into_message).transpose()?,
        })
    }
}

/// Make a namespace, or change its note
#[utoipa::path(
    put, path = "/v1/namespaces/{name}", tag = "access", operation_id = "put_namespace",
    params(("name" = String, Path, description = "By which it is known", example = "shop"), Where), request_body = NewNamespace,
    responses((status = 204, description = "It is there"), Refusals)
)]
pub(crate) async fn put_namespace(
    asker: Asker,
    Path(name): Path<String>,
    Json(namespace): Json<NewNamespace>,
) -> Result<StatusCode, Failure> {
    asker
        .ask(NamespaceRequest {
            name,
            note: namespace.note,
            notices: namespace
                .notices
                .map(Alerts::into_message)
                .transpose()
                .map_err(|failure| failure.within("notices"))?,
        })
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// What an administrator did, or a login that was refused
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Entry {
    /// Counts all entries; a gap is what was forgotten
    number: u64,
    at: Instant,
    /// Who did it; of a refused login, who it claimed to be
    client: String,
    /// Where it came from; empty for what a node did by itself
    address: String,
    /// Such as `client.register`; never changes
    action: String,
    /// What it was done to
    subject: String,
    note: String,
    /// How often, within the minute
    count: u64,
}

impl From<AuditEntry> for Entry {
    fn from(entry: AuditEntry) -> Self {
        Self {
            number: entry.number,
            at: Instant(entry.at_ms),
            client: entry.client_id,
            address: entry.address,
            action: entry.action,
            subject: entry.subject,
            note: entry.note,
            count: entry.count,
        }
    }
}

/// A page of the audit log
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Audit {
    entries: Vec<Entry>,
    /// The `cursor` of the next page; absent on the last one
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

/// Read the audit log
///
/// The latest first.
#[utoipa::path(
    get, path = "/v1/audit", tag = "access", operation_id = "list_audit", params(Page),
    responses((status = 200, description = "A page of it", body = Audit), Refusals)
)]
pub(crate) async fn audit(asker: Asker, Query(page): Query<Page>) -> Result<Response, Failure> {
    let before = page.cursor.map_or(Ok(0), |cursor| cursor.parse());
    let before = before.map_err(|_| Failure::invalid("cursor: is not one that an earlier page answered with"))?;
    let found = asker.ask(ListAuditRequest { before, limit: page_limit(page.limit)? }).await?;
    let next = (found.next_before > 0).then(|| found.next_before.to_string());
    Ok(ok(&Audit { entries: found.entries.into_iter().map(Entry::from).collect(), next }))
}

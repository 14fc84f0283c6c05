//! Who may do what: clients, their keys, namespaces; and what was done about them.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::auth::{
    Alerts, Audit, Client, ClientGone, Clients, Entry, Key, KeyFilter, KeyMade, Keys, Leaving, Namespace, Namespaces,
    NewClient, NewKey, NewNamespace, TasksLeft,
};
use boomerang_model::times::Instant;
use boomerang_model::{Page, next_of, page_limit};
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    ApiKeyRevocation, ClientDeregistrationRequest, ListApiKeysRequest, ListAuditRequest, ListClientsRequest,
    ListNamespacesRequest, NamespaceRequest,
};

use super::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, Path, Query, answer, ok};

/// List clients
///
/// Those that have a role in the namespace; to an administrator of all namespaces, all of them.
#[utoipa::path(
    get, path = "/v1/clients", tag = "access", operation_id = "list_clients", params(Page),
    responses((status = 200, description = "By name", body = Clients), Refusals)
)]
pub(crate) async fn clients(asker: HttpCaller, Query(page): Query<Page>) -> Result<Response, Failure> {
    let (limit, next_token) = (page_limit(page.limit)?, page.cursor.unwrap_or_default());
    let found = asker.ask(ListClientsRequest { limit, next_token }).await?;
    Ok(ok(&Clients { clients: found.clients.into_iter().map(Client::from).collect(), next: next_of(found.next_token) }))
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
    asker: HttpCaller,
    Path(name): Path<String>,
    Json(client): Json<NewClient>,
) -> Result<StatusCode, Failure> {
    asker.ask(client.into_message(name)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Remove a client
#[utoipa::path(
    delete, path = "/v1/clients/{name}", tag = "access", operation_id = "delete_client",
    params(("name" = String, Path, description = "By which it came in", example = "orders"), Leaving),
    responses((status = 200, description = "It comes in no more", body = ClientGone), Refusals)
)]
pub(crate) async fn remove_client(
    asker: HttpCaller,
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

/// List API keys
#[utoipa::path(
    get, path = "/v1/keys", tag = "access", operation_id = "list_keys", params(KeyFilter),
    responses((status = 200, description = "By their ids", body = Keys), Refusals)
)]
pub(crate) async fn keys(asker: HttpCaller, Query(filter): Query<KeyFilter>) -> Result<Response, Failure> {
    let request = ListApiKeysRequest {
        client_id: filter.client.unwrap_or_default(),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let found = asker.ask_for_page(request).await?;
    Ok(ok(&Keys { keys: found.keys.into_iter().map(Key::from).collect(), next: next_of(found.next_token) }))
}

/// Make an API key
#[utoipa::path(
    post, path = "/v1/keys", tag = "access", operation_id = "create_key", params(Where), request_body = NewKey,
    responses((status = 201, description = "Keep it: nobody can show it again", body = KeyMade), Refusals)
)]
pub(crate) async fn create_key(asker: HttpCaller, Json(key): Json<NewKey>) -> Result<Response, Failure> {
    let made = asker.ask(key.into_message()).await?;
    let made = KeyMade { id: made.key_id, key: made.key, expires: Instant::unless_zero(made.expires_at_ms) };
    Ok(answer(StatusCode::CREATED, &made))
}

/// Revoke an API key
#[utoipa::path(
    delete, path = "/v1/keys/{id}", tag = "access", operation_id = "delete_key",
    params(("id" = String, Path, description = "The first part of the key", example = "5f0c2a9be41d7736"), Where),
    responses((status = 204, description = "It lets nobody in"), Refusals)
)]
pub(crate) async fn revoke_key(asker: HttpCaller, Path(id): Path<String>) -> Result<StatusCode, Failure> {
    asker.ask(ApiKeyRevocation { key_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List namespaces
///
/// Those that whoever asks has a role in.
#[utoipa::path(
    get, path = "/v1/namespaces", tag = "access", operation_id = "list_namespaces", params(Where),
    responses((status = 200, description = "By name", body = Namespaces), Refusals)
)]
pub(crate) async fn namespaces(asker: HttpCaller) -> Result<Response, Failure> {
    let found = asker.ask(ListNamespacesRequest {}).await?;
    Ok(ok(&Namespaces { namespaces: found.namespaces.into_iter().map(Namespace::from).collect() }))
}

/// Make a namespace, or change its note
#[utoipa::path(
    put, path = "/v1/namespaces/{name}", tag = "access", operation_id = "put_namespace",
    params(("name" = String, Path, description = "By which it is known", example = "shop"), Where), request_body = NewNamespace,
    responses((status = 204, description = "It is there"), Refusals)
)]
pub(crate) async fn put_namespace(
    asker: HttpCaller,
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

/// Read the audit log
///
/// The latest first.
#[utoipa::path(
    get, path = "/v1/audit", tag = "access", operation_id = "list_audit", params(Page),
    responses((status = 200, description = "A page of it", body = Audit), Refusals)
)]
pub(crate) async fn audit(asker: HttpCaller, Query(page): Query<Page>) -> Result<Response, Failure> {
    let before = page.cursor.map_or(Ok(0), |cursor| cursor.parse());
    let before = before.map_err(|_| Failure::invalid("cursor: is not one that an earlier page answered with"))?;
    let found = asker.ask(ListAuditRequest { before, limit: page_limit(page.limit)? }).await?;
    let next = (found.next_before > 0).then(|| found.next_before.to_string());
    Ok(ok(&Audit { entries: found.entries.into_iter().map(Entry::from).collect(), next }))
}

//! Endpoints for clients, API keys, namespaces and the audit log.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::auth::{
    ApiKey, ApiKeyCreated, ApiKeys, AuditEntries, AuditEntry, ClientAccount, ClientAccounts,
    ClientDeleted, ClientSettings, KeyFilter, Namespace, Namespaces, NewApiKey, NewNamespace,
    RemoveClientQuery, TasksLeft,
};
use boomerang_model::times::Instant;
use boomerang_model::{Page, page_cursor, page_limit};
use boomerang_wire::proto::client_deregistration_request::Tasks;
use boomerang_wire::proto::{
    ClientDeregistrationRequest, ListApiKeysRequest, ListAuditRequest, ListClientsRequest,
    ListNamespacesRequest, RevokeApiKeyRequest,
};

use super::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, Path, Query, json_response, ok};

/// List clients
///
/// Returns the clients that have a role in the namespace. An administrator of all namespaces gets
/// all clients.
#[boomerang_openapi::endpoint(
    get, path = "/v1/clients", tag = "access", operation_id = "list_clients", params(Page),
    responses((status = 200, description = "A page of clients, sorted by name", body = ClientAccounts), ErrorResponses)
)]
pub(crate) async fn clients(
    caller: HttpCaller,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    let limit = page_limit(page.limit)?;
    let next_token = page.cursor.unwrap_or_default();
    let response = caller.call(ListClientsRequest { limit, next_token }).await?;
    Ok(ok(&ClientAccounts {
        clients: response.clients.into_iter().map(ClientAccount::from).collect(),
        next: page_cursor(response.next_token),
    }))
}

/// Create or replace a client
///
/// Replaces all settings of an existing client and ends its sessions.
#[boomerang_openapi::endpoint(
    put, path = "/v1/clients/{name}", tag = "access", operation_id = "put_client",
    params(("name" = String, Path, description = "Client name, used to authenticate", example = "orders"), NamespaceParam), request_body = ClientSettings,
    responses((status = 204, description = "The client was created or replaced"), ErrorResponses)
)]
pub(crate) async fn put_client(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(client): Json<ClientSettings>,
) -> Result<StatusCode, Failure> {
    caller.call(client.into_message(name)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a client
#[boomerang_openapi::endpoint(
    delete, path = "/v1/clients/{name}", tag = "access", operation_id = "delete_client",
    params(("name" = String, Path, description = "Client name", example = "orders"), RemoveClientQuery),
    responses((status = 200, description = "The client was deleted", body = ClientDeleted), ErrorResponses)
)]
pub(crate) async fn remove_client(
    caller: HttpCaller,
    Path(name): Path<String>,
    Query(query): Query<RemoveClientQuery>,
) -> Result<Response, Failure> {
    let tasks = match query.tasks {
        None => Tasks::Reject,
        Some(TasksLeft::Keep) => Tasks::Keep,
        Some(TasksLeft::Cancel) => Tasks::Cancel,
    };
    let response =
        caller.call(ClientDeregistrationRequest { client_id: name, tasks: tasks.into() }).await?;
    Ok(ok(&ClientDeleted { tasks: response.tasks, more: response.more }))
}

/// List API keys
#[boomerang_openapi::endpoint(
    get, path = "/v1/keys", tag = "access", operation_id = "list_keys", params(KeyFilter),
    responses((status = 200, description = "A page of API keys, sorted by ID", body = ApiKeys), ErrorResponses)
)]
pub(crate) async fn keys(
    caller: HttpCaller,
    Query(filter): Query<KeyFilter>,
) -> Result<Response, Failure> {
    let request = ListApiKeysRequest {
        client_id: filter.client.unwrap_or_default(),
        limit: page_limit(filter.limit)?,
        next_token: filter.cursor.unwrap_or_default(),
    };
    let response = caller.call(request).await?;
    Ok(ok(&ApiKeys {
        keys: response.keys.into_iter().map(ApiKey::from).collect(),
        next: page_cursor(response.next_token),
    }))
}

/// Create an API key
#[boomerang_openapi::endpoint(
    post, path = "/v1/keys", tag = "access", operation_id = "create_key", params(NamespaceParam), request_body = NewApiKey,
    responses((status = 201, description = "The new key. Store it now: it cannot be retrieved again", body = ApiKeyCreated), ErrorResponses)
)]
pub(crate) async fn create_key(
    caller: HttpCaller,
    Json(key): Json<NewApiKey>,
) -> Result<Response, Failure> {
    let created = caller.call(key.into_message()).await?;
    let created = ApiKeyCreated {
        id: created.key_id,
        key: created.key,
        expires: Instant::unless_zero(created.expires_at_ms),
    };
    Ok(json_response(StatusCode::CREATED, &created))
}

/// Revoke an API key
#[boomerang_openapi::endpoint(
    delete, path = "/v1/keys/{id}", tag = "access", operation_id = "delete_key",
    params(("id" = String, Path, description = "Key ID, which is the first part of the key", example = "5f0c2a9be41d7736"), NamespaceParam),
    responses((status = 204, description = "The key was revoked"), ErrorResponses)
)]
pub(crate) async fn revoke_key(
    caller: HttpCaller,
    Path(id): Path<String>,
) -> Result<StatusCode, Failure> {
    caller.call(RevokeApiKeyRequest { key_id: id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// List namespaces
///
/// Returns the namespaces in which the caller has a role.
#[boomerang_openapi::endpoint(
    get, path = "/v1/namespaces", tag = "access", operation_id = "list_namespaces", params(NamespaceParam),
    responses((status = 200, description = "The namespaces, sorted by name", body = Namespaces), ErrorResponses)
)]
pub(crate) async fn namespaces(caller: HttpCaller) -> Result<Response, Failure> {
    let response = caller.call(ListNamespacesRequest {}).await?;
    Ok(ok(&Namespaces {
        namespaces: response.namespaces.into_iter().map(Namespace::from).collect(),
    }))
}

/// Create or update a namespace
#[boomerang_openapi::endpoint(
    put, path = "/v1/namespaces/{name}", tag = "access", operation_id = "put_namespace",
    params(("name" = String, Path, description = "Namespace name", example = "shop"), NamespaceParam), request_body = NewNamespace,
    responses((status = 204, description = "The namespace was created or updated"), ErrorResponses)
)]
pub(crate) async fn put_namespace(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(namespace): Json<NewNamespace>,
) -> Result<StatusCode, Failure> {
    caller.call(namespace.into_message(name)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Read the audit log
///
/// Returns the newest entries first.
#[boomerang_openapi::endpoint(
    get, path = "/v1/audit", tag = "access", operation_id = "list_audit", params(Page),
    responses((status = 200, description = "A page of audit log entries", body = AuditEntries), ErrorResponses)
)]
pub(crate) async fn audit(
    caller: HttpCaller,
    Query(page): Query<Page>,
) -> Result<Response, Failure> {
    let (limit, next_token) = page.into_limit_and_token()?;
    let response = caller.call(ListAuditRequest { limit, next_token }).await?;
    let next = page_cursor(response.next_token);
    Ok(ok(&AuditEntries {
        entries: response.entries.into_iter().map(AuditEntry::from).collect(),
        next,
    }))
}

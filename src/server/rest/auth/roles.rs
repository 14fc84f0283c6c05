//! Endpoint that lists the built-in roles and their permissions.

use axum::response::Response;
use boomerang_model::auth::{Role, Roles};

use super::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::ErrorResponses;
use crate::rest::json::ok;

/// List roles
///
/// Roles are built in, and any client may list them. Assign them to a client with `PUT
/// /v1/clients/{name}`.
#[boomerang_openapi::endpoint(
    get, path = "/v1/roles", tag = "access", operation_id = "list_roles", params(NamespaceParam),
    responses((status = 200, description = "The roles and their permissions", body = Roles), ErrorResponses)
)]
pub(crate) async fn list(_caller: HttpCaller) -> Response {
    ok(&Roles { roles: boomerang_core::Role::ALL.into_iter().map(Role::from).collect() })
}

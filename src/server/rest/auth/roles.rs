//! The roles that a client can be given, and what each may do.

use axum::response::Response;
use boomerang_model::auth::{Role, Roles};

use super::caller::{HttpCaller, Where};
use crate::rest::error::Refusals;
use crate::rest::json::ok;

/// Show the roles
///
/// They are fixed, and any client may look. `PUT /v1/clients/{name}` gives them to a client.
#[utoipa::path(
    get, path = "/v1/roles", tag = "access", operation_id = "list_roles", params(Where),
    responses((status = 200, description = "Each with its rights", body = Roles), Refusals)
)]
pub(crate) async fn list(_asker: HttpCaller) -> Response {
    ok(&Roles { roles: boomerang_task::Role::ALL.into_iter().map(Role::from).collect() })
}

//! Authentication, sessions and roles.

pub(crate) mod caller;
mod cookies;
pub(crate) mod metrics;
mod session;

use axum::response::Response;
use boomerang_model::{Role, Roles};
use boomerang_openapi::endpoint;
use caller::HttpCaller;

use super::json::ok;
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    list_roles,
    session::list_login_methods,
    session::get_session,
    session::log_in,
    session::log_out,
    session::refresh_session,
    session::begin_oidc_login,
    session::finish_oidc_login
];

/// List roles
///
/// Roles are built in, and any client may list them. Assign them to a client with `PUT
/// /v1/clients/{name}`.
#[endpoint(
    get, path = "/v1/roles", tag = "access",
    responses((status = 200, description = "The roles and their permissions", body = Roles))
)]
async fn list_roles(_caller: HttpCaller) -> Response {
    ok(&Roles { roles: boomerang_core::Role::ALL.into_iter().map(Role::from).collect() })
}

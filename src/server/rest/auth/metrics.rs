//! Decides whether a request for `/metrics` may see the names of namespaces and queues.

use axum::extract::{FromRequestParts, Request, State};
use axum::http::header::AUTHORIZATION;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use boomerang_core::{Permission, PermissionExtent};

use super::caller::HttpCaller;
use crate::rest::Rest;

/// A request extension. Without it, the response has no names.
#[derive(Clone, Copy)]
pub(crate) struct ShowNames;

/// Adds [`ShowNames`] if the caller may read everything in all namespaces.
pub(crate) async fn authorize(State(rest): State<Rest>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    if parts.headers.contains_key(AUTHORIZATION) {
        let caller = HttpCaller::from_request_parts(&mut parts, &rest).await;
        match caller.map_err(IntoResponse::into_response) {
            Ok(caller) => {
                let extent = caller.session().caller.global_roles.extent_of(Permission::Read);
                if extent == Some(PermissionExtent::All) {
                    parts.extensions.insert(ShowNames);
                }
            }
            // A node that cannot check credentials is in trouble, so its metrics are needed most.
            Err(rejection) if rejection.status().is_server_error() => {}
            Err(rejection) => return rejection,
        }
    }
    next.run(Request::from_parts(parts, body)).await
}

//! Destination endpoints: create or replace, get, list, pause, resume and delete.

use axum::http::StatusCode;
use axum::response::Response;
use boomerang_model::destinations::{Destination, DestinationPath, Destinations, NewDestination};
use boomerang_wire::proto::{
    DeleteDestinationRequest, ListDestinationsRequest, PauseDestinationRequest,
};

use super::auth::caller::{HttpCaller, NamespaceParam};
use super::error::{ErrorResponses, Failure};
use super::json::{Json, Path, json_response, ok};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![list, put, show, remove, pause, resume];

/// List destinations
#[boomerang_openapi::endpoint(
    get, path = "/v1/destinations", tag = "destinations", operation_id = "list_destinations", params(NamespaceParam),
    responses((status = 200, description = "All destinations in the namespace", body = Destinations), ErrorResponses)
)]
pub(super) async fn list(caller: HttpCaller) -> Result<Response, Failure> {
    let found = caller.call(ListDestinationsRequest::default()).await?.destinations;
    Ok(ok(&Destinations { destinations: found.into_iter().map(Destination::from).collect() }))
}

/// Create or replace a destination
///
/// The change also applies to the tasks that already refer to the destination. A paused destination
/// stays paused.
#[boomerang_openapi::endpoint(
    put, path = "/v1/destinations/{name}", tag = "destinations", operation_id = "put_destination",
    params(DestinationPath, NamespaceParam), request_body = NewDestination,
    responses(
        (status = 201, description = "The destination was created", body = Destination),
        (status = 200, description = "The destination was replaced, or already had these settings", body = Destination),
        ErrorResponses,
    )
)]
pub(super) async fn put(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(body): Json<NewDestination>,
) -> Result<Response, Failure> {
    let stored = caller.call(body.into_message(name)).await;
    let stored = stored.map_err(|failure| failure.strip_path("settings"))?;
    let status = if stored.created { StatusCode::CREATED } else { StatusCode::OK };
    let destination = stored.destination.ok_or_else(Failure::incomplete)?;
    Ok(json_response(status, &Destination::from(destination)))
}

/// Get a destination
#[boomerang_openapi::endpoint(
    get, path = "/v1/destinations/{name}", tag = "destinations", operation_id = "get_destination", params(DestinationPath, NamespaceParam),
    responses((status = 200, description = "The destination", body = Destination), ErrorResponses)
)]
pub(super) async fn show(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    let found = caller.call(ListDestinationsRequest { name }).await?.destinations.pop();
    Ok(ok(&Destination::from(found.ok_or_else(Failure::incomplete)?)))
}

/// Delete a destination
///
/// The attempts of tasks that still refer to it fail and are retried.
#[boomerang_openapi::endpoint(
    delete, path = "/v1/destinations/{name}", tag = "destinations", operation_id = "delete_destination", params(DestinationPath, NamespaceParam),
    responses((status = 204, description = "The destination was deleted"), ErrorResponses)
)]
pub(super) async fn remove(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<StatusCode, Failure> {
    caller.call(DeleteDestinationRequest { name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn set_paused(caller: &HttpCaller, name: String, paused: bool) -> Result<Response, Failure> {
    let changed = caller.call(PauseDestinationRequest { name, paused }).await?.destination;
    Ok(ok(&Destination::from(changed.ok_or_else(Failure::incomplete)?)))
}

/// Pause a destination
///
/// Tasks that become due wait until it is resumed, without using an attempt.
#[boomerang_openapi::endpoint(
    post, path = "/v1/destinations/{name}/pause", tag = "destinations", operation_id = "pause_destination", params(DestinationPath, NamespaceParam),
    responses((status = 200, description = "The paused destination", body = Destination), ErrorResponses)
)]
pub(super) async fn pause(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    set_paused(&caller, name, true).await
}

/// Resume a destination
#[boomerang_openapi::endpoint(
    post, path = "/v1/destinations/{name}/resume", tag = "destinations", operation_id = "resume_destination", params(DestinationPath, NamespaceParam),
    responses((status = 200, description = "The resumed destination", body = Destination), ErrorResponses)
)]
pub(super) async fn resume(
    caller: HttpCaller,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    set_paused(&caller, name, false).await
}

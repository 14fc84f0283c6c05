//! Endpoints that put, get and trigger a schedule, and that put and test a destination.
//!
//! These have their own handlers because they do more than convert JSON to and from protobuf: they
//! choose a status code, use a header, or correct the field name in an error.

use axum::http::HeaderMap;
use axum::http::header::ETAG;
use axum::response::{IntoResponse, Response};
use boomerang_model::convert::schedule_reference;
use boomerang_model::{
    Destination, DestinationPath, DestinationTest, NewDestination, NewSchedule, Schedule,
    ScheduleChange, SchedulePath, ScheduleStored, TriggerResult,
};
use boomerang_openapi::endpoint;
use boomerang_wire::proto::{PutDestinationRequest, TestDestinationRequest};
use serde::Deserialize;

use super::auth::caller::{HttpCaller, TraceParam};
use super::error::Failure;
use super::json::{Json, OptionalJson, Path, ok, stored};
use super::tasks::{etag, fetch, trigger};
use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] =
    endpoints![put_schedule, get_schedule, trigger_schedule, put_destination, test_destination];

/// Create or replace a schedule
///
/// A client has at most one schedule per name. Sending the same definition again changes nothing,
/// so a program can send it each time it starts.
///
/// A different definition replaces the existing one. The due times are kept, unless the timing
/// rules or the time zone change. A paused schedule stays paused, and a delivery in
/// progress finishes with the old definition. The name can be reused after the schedule has ended.
#[endpoint(
    put, path = "/v1/schedules/{name}", tag = "schedules",
    params(SchedulePath, TraceParam),
    request_body = NewSchedule,
    responses(
        (status = 201, description = "The schedule was created", body = ScheduleStored),
        (status = 200, description = "The schedule was replaced, or already had this definition", body = ScheduleStored),
    )
)]
async fn put_schedule(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(schedule): Json<NewSchedule>,
) -> Result<Response, Failure> {
    // The protobuf request carries a workflow in `callback`, so the service's errors name that
    // field. They must name the field that the caller sent.
    let sent_field = if schedule.workflow.is_some() { "workflow.name" } else { "callback" };
    let response = caller.call(schedule.into_message(name)?).await;
    let result =
        ScheduleStored::from(response.map_err(|error| error.rename("callback", sent_field))?);
    Ok(stored(result.change == ScheduleChange::Created, &result))
}

/// Get a schedule
#[endpoint(
    get, path = "/v1/schedules/{name}", tag = "schedules",
    params(SchedulePath),
    responses((status = 200, description = "The schedule", body = Schedule, headers(("ETag" = String, description = "The version of the schedule's task"))))
)]
async fn get_schedule(caller: HttpCaller, Path(name): Path<String>) -> Result<Response, Failure> {
    let schedule = Schedule::from(fetch(&caller, schedule_reference(name)).await?);
    Ok(([(ETAG, etag(schedule.version))], ok(&schedule)).into_response())
}

/// Trigger a schedule now
///
/// Creates a one-time copy of the schedule's task, which is delivered immediately. The regular due
/// times do not change.
#[endpoint(
    post, path = "/v1/schedules/{name}/trigger", tag = "schedules",
    params(SchedulePath,
        ("Idempotency-Key" = Option<String>, Header, description = "Makes retries safe: for one day, requests with the same key return the same copy of a recurring task")),
    responses((status = 200, description = "The task that is now due", body = TriggerResult))
)]
async fn trigger_schedule(
    caller: HttpCaller,
    headers: HeaderMap,
    Path(name): Path<String>,
) -> Result<Response, Failure> {
    trigger(&caller, &headers, schedule_reference(name)).await
}

/// Create or replace a destination
///
/// The change also applies to the tasks that already refer to the destination. A paused destination
/// stays paused.
#[endpoint(
    put, path = "/v1/destinations/{name}", tag = "destinations",
    params(DestinationPath), request_body = NewDestination,
    responses(
        (status = 201, description = "The destination was created", body = Destination),
        (status = 200, description = "The destination was replaced, or already had these settings", body = Destination),
    )
)]
async fn put_destination(
    caller: HttpCaller,
    Path(name): Path<String>,
    Json(body): Json<NewDestination>,
) -> Result<Response, Failure> {
    let response = caller.call(PutDestinationRequest { name, ..body.into_message() }).await;
    let response = response.map_err(|failure| failure.strip_path("settings"))?;
    let destination = response.destination.ok_or_else(Failure::incomplete)?;
    Ok(stored(response.created, &Destination::from(destination)))
}

/// `None` only if the request has no body.
#[derive(Default, Deserialize)]
#[serde(from = "NewDestination")]
struct UnsavedDestination(Option<NewDestination>);

impl From<NewDestination> for UnsavedDestination {
    fn from(destination: NewDestination) -> Self {
        Self(Some(destination))
    }
}

/// Test a destination
///
/// Connects as a delivery would, and logs in to a broker, but stores and delivers nothing. Without
/// a body, tests the stored destination. With one, tests what a `PUT` of that body would store.
#[endpoint(
    post, path = "/v1/destinations/{name}/test", tag = "destinations",
    params(DestinationPath), request_body = NewDestination,
    responses((status = 200, description = "The result, even if the test has failed", body = DestinationTest))
)]
async fn test_destination(
    caller: HttpCaller,
    Path(name): Path<String>,
    OptionalJson(body): OptionalJson<UnsavedDestination>,
) -> Result<Response, Failure> {
    let unsaved = body.0.map(NewDestination::into_message).unwrap_or_default();
    let destination = Some(PutDestinationRequest { name, ..unsaved });
    let response = caller.call(TestDestinationRequest { destination }).await;
    let response = response.map_err(|failure| failure.strip_path("settings"))?;
    Ok(ok(&DestinationTest::from(response)))
}

//! Endpoint that computes the next due times of a timetable, with local times and exclusions.

use axum::response::Response;
use boomerang_model::schedules::preview::{NextTimes, PreviewRequest};

use crate::rest::auth::caller::{HttpCaller, NamespaceParam};
use crate::rest::error::{ErrorResponses, Failure};
use crate::rest::json::{Json, ok};

/// Preview a timetable
///
/// Computes the next due times without storing anything. This endpoint's path collides with that of
/// a schedule named `preview`. To address such a schedule, percent-encode a letter:
/// `/v1/schedules/%70review`.
#[boomerang_openapi::endpoint(
    post, path = "/v1/schedules/preview", tag = "schedules", operation_id = "preview_schedule",
    params(NamespaceParam), request_body = PreviewRequest,
    responses((status = 200, description = "The next due times", body = NextTimes), ErrorResponses)
)]
pub(crate) async fn preview(
    caller: HttpCaller,
    Json(body): Json<PreviewRequest>,
) -> Result<Response, Failure> {
    Ok(ok(&NextTimes::from(caller.call(body.into_message()?).await?)))
}

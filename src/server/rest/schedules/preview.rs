//! The next due instants of a timetable, with local times and exclusions.

use axum::response::Response;
use boomerang_model::schedules::preview::{NextTimes, PreviewRequest};

use crate::rest::auth::caller::{HttpCaller, Where};
use crate::rest::error::{Failure, Refusals};
use crate::rest::json::{Json, ok};

/// Preview a timetable
///
/// Nothing is stored. Because of this path, a schedule that is called `preview` is at `/v1/schedules/%70review`.
#[utoipa::path(
    post, path = "/v1/schedules/preview", tag = "schedules", operation_id = "preview_schedule",
    params(Where), request_body = PreviewRequest,
    responses((status = 200, description = "Its next due instants", body = NextTimes), Refusals)
)]
pub(crate) async fn preview(asker: HttpCaller, Json(given): Json<PreviewRequest>) -> Result<Response, Failure> {
    Ok(ok(&NextTimes::from(asker.ask(given.into_message()?).await?)))
}

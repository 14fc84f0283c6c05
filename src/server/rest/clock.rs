//! Endpoints of the virtual clock. They respond with 404 on a node that runs on real time.

use std::time::Duration;

use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::response::Response;
use boomerang_core::{Invalid, Permission};
use boomerang_model::{ClockAdvance, ClockTime, Instant, Span};
use boomerang_openapi::endpoint;
use boomerang_service::advance::AdvanceTarget;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;

use super::auth::caller::HttpCaller;
use super::error::Failure;
use super::json::{Json, ok};
use super::{Endpoint, Rest, endpoints};

const TIMEOUT_MS_DEFAULT: u64 = 60_000;
const TIMEOUT_MS_MAX: u64 = 3_600_000;

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![get_clock, advance_clock];

/// Rejects the request unless the node has a virtual clock. As a handler's first extractor, it
/// does so before the credentials or the body are read.
struct RequireVirtualClock;

impl FromRequestParts<Rest> for RequireVirtualClock {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Failure> {
        if rest.service.has_virtual_clock() {
            return Ok(Self);
        }
        let text = format!(
            "no endpoint at {}; it exists only with 'boomerang dev --virtual-clock'",
            parts.uri.path()
        );
        Err(Problem::new(Code::NotFound, text).into())
    }
}

/// Read the virtual clock
///
/// Only on a node that was started with `boomerang dev --virtual-clock`. Other nodes respond with
/// 404.
#[endpoint(
    get, path = "/v1/clock", tag = "clock",
    responses((status = 200, description = "The current time", body = ClockTime))
)]
async fn get_clock(
    _clock: RequireVirtualClock,
    State(rest): State<Rest>,
    _caller: HttpCaller,
) -> Response {
    ok(&ClockTime { now: Instant(rest.service.now_ms()) })
}

/// Advance the virtual clock
///
/// Moves from one due time to the next, and waits at each for the deliveries, workflow steps and
/// jobs that can run. Only on a node that was started with `boomerang dev --virtual-clock`. Other
/// nodes respond with 404.
///
/// Responds with 409 if another advance is in progress, or if `timeout` expires. After a timeout or
/// a disconnect, the clock keeps the time that it has reached, so it is not safe to resend `by`.
#[endpoint(
    post, path = "/v1/clock/advance", tag = "clock", request_body = ClockAdvance,
    responses((status = 200, description = "The new time. Everything due until then was delivered", body = ClockTime))
)]
async fn advance_clock(
    _clock: RequireVirtualClock,
    State(rest): State<Rest>,
    caller: HttpCaller,
    Json(request): Json<ClockAdvance>,
) -> Result<Response, Failure> {
    caller.session().caller.check(Permission::ManageCluster).map_err(Problem::from)?;
    let target = match (request.by, request.to) {
        (Some(Span(ms)), None) => AdvanceTarget::By(ms),
        (None, Some(Instant(at_ms))) => AdvanceTarget::To(at_ms),
        _ => return Err(Invalid::among(&["by", "to"], "set exactly one of them").into()),
    };
    let timeout = match request.timeout.map_or(TIMEOUT_MS_DEFAULT, |timeout| timeout.0) {
        ms @ 1..=TIMEOUT_MS_MAX => Duration::from_millis(ms),
        _ => return Err(Failure::invalid("timeout", "must be from 1ms to 1h")),
    };
    let now_ms = tokio::select! {
        biased;
        result = Box::pin(rest.service.advance_clock(target, timeout)) => result?,
        () = caller.closing() => {
            let text = "the connection is closing, so the advance stopped early; read the clock";
            return Err(Problem::new(Code::Conflict, text).into());
        }
    };
    Ok(ok(&ClockTime { now: Instant(now_ms) }))
}

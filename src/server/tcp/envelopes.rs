//! Handles one envelope, the protobuf message in a frame. An envelope opens a session, refreshes a
//! session, or carries a request within a session.

use std::sync::Arc;

use boomerang_service::auth::Origin;
use boomerang_service::login::handshake::authenticate;
use boomerang_service::problem::Problem;
use boomerang_service::{Service, api};
use boomerang_wire::proto::Status;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::{ResponseMessage, ResponseStatus};
use boomerang_wire::{PROTOCOL, decode_envelope, decoded_size, proto};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::malformed_request;
use crate::compat::original::tcp;

/// Decodes a client's frame. On failure, returns the request ID (0 if unknown) and the response
/// that rejects the frame.
pub(super) fn decode(frame: Bytes) -> Result<proto::BoomerangEnvelope, (u64, Box<Payload>)> {
    let malformed = |error: prost::DecodeError| {
        (0_u64, malformed_request(format!("the frame does not hold a BoomerangEnvelope: {error}")))
    };
    match decoded_size::check_envelope(&frame) {
        Ok(()) => decode_envelope(frame).map_err(malformed),
        Err(decoded_size::Error::Malformed(error)) => Err(malformed(error)),
        Err(error @ decoded_size::Error::TooManyElements) => {
            let outline = decoded_size::envelope_outline(frame).map_err(malformed)?;
            let response = match &outline.payload {
                Some(request) => {
                    Box::new(api::rejection(request, Problem::invalid(error.to_string())))
                }
                None => malformed_request(error.to_string()),
            };
            Err((outline.request_id, response))
        }
    }
}

/// Handles one envelope and passes its response to `respond`. If this returns a future, the caller
/// must await it before reading the next envelope. For requests that change state, the future may
/// complete before the response is sent.
#[must_use]
pub(super) fn handle<'a>(
    service: &'a Arc<Service>,
    envelope: &mut proto::BoomerangEnvelope,
    origin: &'a Origin,
    closed: &CancellationToken,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> Option<BoxFuture<'a, ()>> {
    let session_id = &envelope.session_id;
    let payload = envelope.payload.take();
    let session = service.sessions().get(session_id, service.real_ms());
    let uses_extended_protocol = match &payload {
        Some(Payload::AuthHandshake(handshake)) => handshake.protocol >= PROTOCOL,
        _ => session.as_ref().is_ok_and(|session| session.extended),
    };
    let task_count = match &payload {
        Some(Payload::RegistrationRequest(_)) => 1,
        Some(Payload::CreateTasksRequest(batch)) => batch.tasks.len(),
        _ => 0,
    };
    let metrics = service.metrics().clone();
    let respond = move |mut response: Box<Payload>| {
        if task_count > 0 {
            metrics.tasks_rejected.inc_by(count_rejected(&response, task_count));
        }
        if !uses_extended_protocol {
            tcp::adapt_response(&mut response);
        }
        respond(response);
    };
    let response = match payload {
        None => api::malformed_request(Problem::invalid("the envelope holds no request")),
        Some(Payload::AuthHandshake(handshake)) => {
            return Some(Box::pin(async move {
                let response = authenticate(service.login(), handshake, origin).await;
                respond(Box::new(Payload::AuthResponse(
                    response.unwrap_or_else(proto::AuthResponse::rejecting),
                )));
            }));
        }
        Some(Payload::SessionRefresh(_)) => {
            let refreshed = |new_expires_at_ms| proto::SessionRefreshResponse {
                new_expires_at_ms,
                ..Default::default()
            };
            let response = service.login().refresh(session_id).map(refreshed);
            Payload::SessionRefreshResponse(
                response.unwrap_or_else(proto::SessionRefreshResponse::rejecting),
            )
        }
        Some(mut payload) => match session {
            Ok(session) if uses_extended_protocol => {
                return api::handle(service, session, payload, closed, respond);
            }
            Ok(session) => {
                tcp::adapt_request(&mut payload, service.now_ms());
                let respond = tcp::with_timeout(&payload, respond);
                return api::handle(service, session, payload, closed, respond);
            }
            Err(error) => api::rejection(&payload, error.into()),
        },
    };
    respond(Box::new(response));
    None
}

/// Counts how many of a request's `task_count` create requests were rejected. Redirects to the
/// leader do not count.
fn count_rejected(response: &Payload, task_count: usize) -> u64 {
    let is_rejected =
        |result: &ResponseStatus<'_>| result.status != Status::Ok as i32 && !result.is_not_leader();
    let rejected = match response {
        Payload::CreateTasksResponse(batch) if !batch.responses.is_empty() => batch
            .responses
            .iter()
            .filter(|response| is_rejected(&response.response_status()))
            .count(),
        response => {
            ResponseStatus::from_payload(response).filter(is_rejected).map_or(0, |_| task_count)
        }
    };
    rejected as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration_response(status: Status) -> proto::RegistrationResponse {
        proto::RegistrationResponse { status: status.into(), ..Default::default() }
    }

    #[test]
    fn counts_each_rejected_creation() {
        let batch = |responses| {
            Payload::CreateTasksResponse(proto::CreateTasksResponse {
                responses,
                ..Default::default()
            })
        };
        let rejected_batch =
            proto::CreateTasksResponse { status: Status::Overloaded.into(), ..Default::default() };
        for (name, payload, tasks, expected) in [
            ("stored", Payload::RegistrationResponse(registration_response(Status::Ok)), 1, 0),
            (
                "rejected",
                Payload::RegistrationResponse(registration_response(Status::Overloaded)),
                1,
                1,
            ),
            (
                "redirected",
                Payload::RegistrationResponse(registration_response(Status::NotLeader)),
                1,
                0,
            ),
            (
                "a partly rejected batch",
                batch(vec![
                    registration_response(Status::Ok),
                    registration_response(Status::InvalidRequest),
                    registration_response(Status::NotLeader),
                ]),
                3,
                1,
            ),
            ("a fully rejected batch", Payload::CreateTasksResponse(rejected_batch), 1_000, 1_000),
            ("an empty batch", batch(vec![]), 0, 0),
        ] {
            assert_eq!(count_rejected(&payload, tasks), expected, "{name}");
        }
    }
}

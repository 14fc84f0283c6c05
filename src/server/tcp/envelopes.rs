//! Handles one envelope, the protobuf message in a frame. An envelope opens a session, refreshes a
//! session, or carries a request within a session.

use std::sync::Arc;

use boomerang_base::budget::Exhausted;
use boomerang_service::auth::Origin;
use boomerang_service::login::handshake::{SessionOptions, authenticate};
use boomerang_service::problem::Problem;
use boomerang_service::{Service, api};
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::{PROTOCOL, decode_envelope, decoded_size, proto};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::malformed_request;
use crate::compat::original::{session_options, tcp};
use crate::memory::RequestMemory;
use crate::page_tokens::FilterHash;

/// Decodes a client's frame. On failure, returns the request ID (0 if unknown) and the response
/// that rejects the frame.
pub(super) fn decode(
    frame: Bytes,
    memory: &RequestMemory,
) -> Result<proto::BoomerangEnvelope, (u64, Box<Payload>)> {
    let malformed = |error: prost::DecodeError| {
        (0_u64, malformed_request(format!("the frame does not hold a BoomerangEnvelope: {error}")))
    };
    match decoded_size::check_envelope(&frame) {
        Ok(elements) => {
            memory.set_decoded(frame.len(), elements);
            decode_envelope(frame).map_err(malformed)
        }
        Err(decoded_size::Error::Malformed(error)) => Err(malformed(error)),
        Err(error @ decoded_size::Error::TooManyElements) => {
            let outline = decoded_size::envelope_outline(frame).map_err(malformed)?;
            let response = match &outline.payload {
                Some(request) => {
                    Box::new(api::rejection(request, Problem::malformed(error.to_string())))
                }
                None => malformed_request(error.to_string()),
            };
            Err((outline.request_id, response))
        }
    }
}

/// Handles one envelope and passes its response to `respond`. If this returns a future, the caller
/// must await it before reading the next envelope. For requests that change state, the future may
/// complete before the response is sent. If `admitted` is an error, the request is rejected.
#[must_use]
pub(super) fn handle<'a>(
    service: &'a Arc<Service>,
    envelope: &mut proto::BoomerangEnvelope,
    admitted: Result<(), Exhausted>,
    origin: &'a Origin,
    closed: &'a CancellationToken,
    respond: impl FnOnce(Box<Payload>) + Send + 'static,
) -> Option<BoxFuture<'a, ()>> {
    let session_id = &envelope.session_id;
    let payload = envelope.payload.take();
    let session = service.sessions().get(session_id, service.real_ms());
    let protocol = match &payload {
        Some(Payload::AuthHandshake(handshake)) => handshake.protocol,
        _ => session.as_ref().map_or(0, |session| session.protocol),
    };
    let is_original = protocol < PROTOCOL;
    let respond = move |mut response: Box<Payload>| {
        if is_original {
            tcp::adapt_response(&mut response);
        }
        respond(response);
    };
    let response = match payload {
        None => api::malformed_request(Problem::malformed("the envelope holds no request")),
        Some(Payload::AuthHandshake(handshake)) => {
            return Some(Box::pin(async move {
                let options =
                    if is_original { session_options() } else { SessionOptions::default() };
                let response = authenticate(service.login(), handshake, origin, options).await;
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
            let response = service
                .sessions()
                .refresh(session_id, service.real_ms())
                .map_err(Problem::from)
                .map(refreshed);
            Payload::SessionRefreshResponse(
                response.unwrap_or_else(proto::SessionRefreshResponse::rejecting),
            )
        }
        Some(mut payload) => match admitted
            .map_err(Problem::from)
            .and_then(|()| api::with_request_id(session?, &payload, envelope.unique_id.as_ref()))
        {
            Ok(session) if is_original => {
                tcp::adapt_request(&mut payload, service.now_ms());
                let respond = tcp::with_timeout(&payload, respond);
                return api::handle(service, session, payload, closed, respond);
            }
            // Page tokens carry a hash of their filter. See `crate::page_tokens`.
            Ok(session) => match FilterHash::unbind(&session, &mut payload) {
                Ok(filter) => {
                    return api::handle(service, session, payload, closed, move |mut response| {
                        filter.bind(&mut response);
                        respond(response);
                    });
                }
                Err(problem) => api::rejection(&payload, problem),
            },
            Err(problem) => api::rejection(&payload, problem),
        },
    };
    respond(Box::new(response));
    None
}

//! The message format for HTTP and UDP endpoints that end in `#envelope`: the same protobuf
//! envelopes as over TCP, without the length prefix.

use boomerang_core::{Delivery, Failure, FailureClass};
use boomerang_wire::convert::callback_request;
use boomerang_wire::proto::BoomerangEnvelope;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::{decode_envelope, decoded_size, encode_envelope};
use bytes::Bytes;

use crate::{AttemptResult, check_response};

pub(crate) const CONTENT_TYPE: &str = "application/x-protobuf";

pub(crate) fn encode_request(delivery: &Delivery) -> Vec<u8> {
    encode_envelope(&Payload::CallbackRequest(callback_request(delivery))).into()
}

/// Decodes a receiver's response, after checking that the decoded message will not need too much
/// memory. The response is untrusted, because any client that creates a task can choose the
/// receiver.
pub(crate) fn decode_response(frame: Bytes) -> Result<BoomerangEnvelope, decoded_size::Error> {
    decoded_size::check_envelope(&frame)?;
    Ok(decode_envelope(frame)?)
}

/// Converts a response envelope to the attempt's result. `target` names the receiver in failure
/// messages.
pub(crate) fn check_envelope(target: &str, body: Bytes) -> AttemptResult {
    match decode_response(body).map(|envelope| envelope.payload) {
        Ok(Some(Payload::CallbackResponse(response))) => check_response(target, response),
        _ => {
            let text =
                format!("{target}: the response is not an envelope with a callback response");
            Err(Failure::new(FailureClass::BadResponse, text))
        }
    }
}

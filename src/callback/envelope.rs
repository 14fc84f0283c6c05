//! What HTTP and UDP receivers get and answer when their endpoint ends in `#envelope`: the messages of TCP, without a frame.

use bytes::Bytes;
use prost::Message;

use super::{Attempt, response_verdict};
use crate::task::{Delivery, Failure, FailureClass};
use crate::wire::convert::callback_request;
use crate::wire::decode_envelope;
use crate::wire::proto::{BoomerangEnvelope, boomerang_envelope::Payload};

pub(super) const CONTENT_TYPE: &str = "application/x-protobuf";

pub(super) fn request(delivery: &Delivery) -> Vec<u8> {
    let payload = Some(Payload::CallbackRequest(callback_request(delivery)));
    BoomerangEnvelope { payload, ..Default::default() }.encode_to_vec()
}

pub(super) fn verdict(place: &str, answer: Bytes) -> Attempt {
    match decode_envelope(answer).map(|envelope| envelope.payload) {
        Ok(Some(Payload::CallbackResponse(response))) => response_verdict(place, response),
        _ => {
            let text = format!("{place}: the answer is not an envelope with a callback response");
            Err(Failure::new(FailureClass::BadAnswer, text))
        }
    }
}

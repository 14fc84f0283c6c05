//! The encodings of payloads: JSON, text or base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::Invalid;
use boomerang_wire::proto::Headers;
use bytes::Bytes;
use serde::Serialize;
use serde_json::value::RawValue;

use crate::ToSchema;
use crate::convert::non_empty;

const TEXT: &str = "text/plain; charset=utf-8";
pub(crate) const JSON: &str = "application/json";
const OCTETS: &str = "application/octet-stream";

/// Whether the type is `application/json` or ends in `+json`, like `application/cloudevents+json`.
pub fn is_json(content_type: &str) -> bool {
    let media_type = content_type.split(';').next().unwrap_or_default().trim();
    media_type.eq_ignore_ascii_case(JSON) || media_type.to_ascii_lowercase().ends_with("+json")
}

/// Returns the bytes of a request's payload. If `content_type` is absent, sets it to the default
/// for the payload's encoding.
pub(crate) fn decode_payload(
    value: Option<Box<RawValue>>,
    base64: Option<String>,
    content_type: &mut Option<String>,
) -> Result<Bytes, Invalid> {
    let (bytes, default_type) = match (value, base64) {
        (None, None) => return Ok(Bytes::new()),
        (Some(_), Some(_)) => {
            return Err(Invalid::among(
                &["payload", "payload_base64"],
                "only one of them can be given",
            ));
        }
        (Some(value), None) => {
            if value.get().starts_with('"')
                && !content_type.as_deref().is_some_and(is_json)
                && let Ok(text) = serde_json::from_str::<String>(value.get())
            {
                (text.into(), TEXT)
            } else {
                // Keep the JSON verbatim, to preserve large numbers and signatures.
                (String::from(Box::<str>::from(value)).into(), JSON)
            }
        }
        (None, Some(text)) => {
            let bytes =
                BASE64.decode(text).map_err(|error| Invalid::new("payload_base64", error))?;
            (bytes.into(), OCTETS)
        }
    };
    content_type.get_or_insert_with(|| default_type.to_owned());
    Ok(bytes)
}

/// A payload and its headers, encoded as in a request: as `payload` if possible, else
/// `payload_base64`
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct Payload {
    /// The payload, if it is JSON or text
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Value>)]
    pub payload: Option<Box<RawValue>>,
    /// The payload in base64, if `payload` cannot represent it
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub correlation_id: Option<String>,
    /// W3C trace context of the request that created the task or job
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
}

impl Payload {
    pub fn from_bytes(bytes: &[u8], headers: Option<Headers>) -> Self {
        let Headers { content_type, correlation_id, traceparent } = headers.unwrap_or_default();
        let text = || serde_json::value::to_raw_value(std::str::from_utf8(bytes).ok()?).ok();
        let payload =
            if is_json(&content_type) { serde_json::from_slice(bytes).ok() } else { text() };
        Self {
            payload_base64: payload.is_none().then(|| BASE64.encode(bytes)),
            payload,
            content_type: non_empty(content_type),
            correlation_id: non_empty(correlation_id),
            traceparent: non_empty(traceparent),
        }
    }

    /// Keeps only the headers, for an item whose payload is no longer stored or is part of a job.
    pub(crate) fn omit_if(self, omit: bool) -> Self {
        if omit { Self { payload: None, payload_base64: None, ..self } } else { self }
    }
}

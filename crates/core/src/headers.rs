//! Metadata delivered with a payload: content type, correlation ID and trace context.

use std::fmt::{Display, Write};

use serde::{Deserialize, Serialize};

use super::{Invalid, check_limit};

const TEXT_BYTES_MAX: usize = 128;
/// Describes an encoded job to a receiver. The server never acts on it.
const JOB_CONTENT_TYPE: &str = "application/vnd.boomerang.job+protobuf";

/// Validated payload metadata. At least one header is set.
///
/// ```
/// use boomerang_core::Headers;
///
/// let headers = Headers::new("application/json", "order-7", "").unwrap().expect("two are set");
/// assert_eq!((headers.content_type(), headers.traceparent()), (Some("application/json"), None));
/// assert!(Headers::new("json", "", "").is_err());
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headers {
    content_type: Option<String>,
    correlation_id: Option<String>,
    traceparent: Option<String>,
    /// The payload is an encoded job. Only the server sets this, and no header can.
    is_job: bool,
}

impl Headers {
    /// An empty string leaves that header unset. Returns `None` if all three are empty.
    pub fn new(
        content_type: &str,
        correlation_id: &str,
        traceparent: &str,
    ) -> Result<Option<Box<Self>>, Invalid> {
        if [content_type, correlation_id, traceparent].iter().all(|text| text.is_empty()) {
            return Ok(None);
        }
        check_header_value("content_type", content_type)?;
        check_header_value("correlation_id", correlation_id)?;
        if !(content_type.is_empty() || is_media_type(content_type)) {
            return Err(Invalid::new(
                "content_type",
                format!("'{content_type}' is not a media type like 'application/json'"),
            ));
        }
        if !traceparent.is_empty() && !Self::is_traceparent(traceparent) {
            let reason = "must be a W3C trace context like '00-<32 hex digits>-<16 hex \
                        digits>-01', with nonzero IDs";
            return Err(Invalid::new("traceparent", reason));
        }
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Ok(Some(Box::new(Self {
            content_type: non_empty(content_type),
            correlation_id: non_empty(correlation_id),
            traceparent: non_empty(traceparent),
            is_job: false,
        })))
    }

    fn empty() -> Box<Self> {
        Box::new(Self {
            content_type: None,
            correlation_id: None,
            traceparent: None,
            is_job: false,
        })
    }

    /// Marks the payload as an encoded job, which may name a command.
    pub fn for_job(headers: Option<Box<Self>>) -> Option<Box<Self>> {
        let mut headers = headers.unwrap_or_else(Self::empty);
        headers.content_type = Some(JOB_CONTENT_TYPE.to_owned());
        headers.is_job = true;
        Some(headers)
    }

    /// Whether [`Self::for_job`] has marked the payload.
    pub fn is_job(&self) -> bool {
        self.is_job
    }

    /// Fills the unset headers from `defaults`. With a new content type, a job becomes plain data.
    pub fn with_defaults(self, defaults: Self) -> Self {
        Self {
            is_job: defaults.is_job && self.content_type.is_none(),
            content_type: self.content_type.or(defaults.content_type),
            correlation_id: self.correlation_id.or(defaults.correlation_id),
            traceparent: self.traceparent.or(defaults.traceparent),
        }
    }

    /// An HTTP media type, such as `application/json` or `text/plain; charset=utf-8`.
    pub fn content_type(&self) -> Option<&str> {
        self.content_type.as_deref()
    }

    /// A client-chosen ID that links the task to a request, order or similar.
    pub fn correlation_id(&self) -> Option<&str> {
        self.correlation_id.as_deref()
    }

    /// The trace and span in which the task was created, as a W3C Trace Context `traceparent`
    /// header.
    pub fn traceparent(&self) -> Option<&str> {
        self.traceparent.as_deref()
    }

    /// The trace ID in [`Self::traceparent`]: 32 hex digits.
    pub fn trace_id(&self) -> Option<&str> {
        self.traceparent()?.split('-').nth(1)
    }

    /// The trace ID in a `traceparent` header, or `None` if the header is invalid.
    pub fn trace_id_in(traceparent: &str) -> Option<&str> {
        traceparent.split('-').nth(1).filter(|_| Self::is_traceparent(traceparent))
    }

    /// Replaces the trace context. `traceparent` must display as a valid value.
    pub fn set_traceparent(headers: &mut Option<Box<Self>>, traceparent: impl Display) {
        let text = headers.get_or_insert_with(Self::empty).traceparent.get_or_insert_default();
        text.clear();
        write!(text, "{traceparent}").expect("writing to a string cannot fail");
        debug_assert!(Self::is_traceparent(text), "{text}");
    }

    /// Whether `text` is a valid `traceparent`. Accepts only version 00, the only version defined
    /// so far.
    pub fn is_traceparent(text: &str) -> bool {
        let is_hex = |part: &str| {
            part.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte))
        };
        let mut parts = text.split('-');
        let mut next =
            |length: usize| parts.next().filter(|part| part.len() == length && is_hex(part));
        let is_nonzero = |id: &str| id.bytes().any(|byte| byte != b'0');
        // Version, trace ID, span ID and flags. The length rules out a further part.
        text.len() == 55
            && next(2) == Some("00")
            && next(32).is_some_and(is_nonzero)
            && next(16).is_some_and(is_nonzero)
            && next(2).is_some()
    }

    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        [&self.content_type, &self.correlation_id, &self.traceparent]
            .into_iter()
            .flatten()
            .map(String::len)
            .sum()
    }
}

/// Checks that `text` is safe to send as an HTTP header value.
fn check_header_value(field: &str, text: &str) -> Result<(), Invalid> {
    check_limit(field, text.len(), TEXT_BYTES_MAX, "bytes")?;
    if !is_header_value(text) {
        return Err(Invalid::new(
            field,
            "must be printable ASCII without leading or trailing spaces",
        ));
    }
    Ok(())
}

/// Whether `text` is printable ASCII without leading or trailing spaces.
pub(crate) fn is_header_value(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') && text.trim() == text
}

/// Checks for `type/subtype`. Parameters after `;` are ignored.
fn is_media_type(text: &str) -> bool {
    let media_type = text.split(';').next().unwrap_or_default().trim();
    media_type.split_once('/').is_some_and(|(kind, subtype)| is_token(kind) && is_token(subtype))
}

/// Whether `text` is a token as defined in RFC 9110.
pub(crate) fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_header_error_names_the_field() {
        let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let headers = Headers::new("text/plain; charset=utf-8", "order 7", trace).unwrap().unwrap();
        assert_eq!(
            (headers.content_type(), headers.correlation_id(), headers.traceparent()),
            (Some("text/plain; charset=utf-8"), Some("order 7"), Some(trace))
        );
        assert_eq!(headers.trace_id(), Some(&trace[3..35]));
        assert_eq!(Headers::trace_id_in(trace), headers.trace_id());
        assert_eq!(Headers::trace_id_in("00-1"), None);
        assert_eq!(Headers::new("", "", "").unwrap(), None);
        let long = "x".repeat(129);
        for (name, content_type, correlation_id, traceparent) in [
            ("content_type", "json", "", ""),
            ("content_type", "a/b\r\nx: y", "", ""),
            ("content_type", "a b/c", "", ""),
            ("correlation_id", "", "\u{e9}", ""),
            ("correlation_id", "", long.as_str(), ""),
            ("correlation_id", "", " x", ""),
            ("traceparent", "", "", &trace[1..]),
            ("traceparent", "", "", "00-00000000000000000000000000000000-00f067aa0ba902b7-01"),
            ("traceparent", "", "", &trace.to_uppercase()),
        ] {
            let error =
                Headers::new(content_type, correlation_id, traceparent).unwrap_err().to_string();
            assert!(error.starts_with(name), "{error}");
        }
    }
}

//! Table-driven protocol tests. Each case has a name, a message, and the expected status and error
//! text. [`check`] runs all cases and reports every mismatch.

use std::fmt::Write;

use boomerang_wire::proto::{
    BoomerangEnvelope, RegistrationResponse, Status, boomerang_envelope::Payload,
};

use super::TIMEOUT;
use super::legacy::{self, Client};
use super::raw::{NoFrame, RawConnection, frame};

/// Limit on an error text, in bytes. Errors quote rejected names and addresses, so the server must
/// truncate long ones.
const TEXT_BYTES_MAX: usize = 4_000;
/// Request ID sent with each case. The response must echo it.
const REQUEST_ID: u64 = 77;

/// A message and its expected response.
#[derive(Clone)]
pub struct Case<M> {
    name: String,
    message: M,
    status: i32,
    /// Expected error text. `...` is a wildcard.
    text: &'static str,
}

/// Creates a case. In `text`, `...` is a wildcard, as in `"delay_ms: ...30 days"`.
pub fn case<M>(
    name: impl Into<String>,
    message: M,
    status: impl Into<i32>,
    text: &'static str,
) -> Case<M> {
    Case { name: name.into(), message, status: status.into(), text }
}

impl<M> Case<M> {
    /// Transforms the message and keeps the expected response.
    pub fn map<N>(self, change: impl FnOnce(M) -> N) -> Case<N> {
        Case {
            name: self.name,
            message: change(self.message),
            status: self.status,
            text: self.text,
        }
    }
}

/// The result of sending a message.
pub enum Observed {
    /// A response of the expected type.
    Response { status: i32, text: String },
    /// Anything other than a valid response to the message, with a description.
    Unexpected(String),
    /// No frame arrived. A timeout skips the remaining cases, because a late response would be
    /// mistaken for the response to the next case.
    NoResponse(NoFrame),
}

/// Runs the cases in order and returns the error texts of the responses. Panics with a list of all
/// mismatches.
pub fn check<M>(
    cases: impl IntoIterator<Item = Case<M>>,
    mut send: impl FnMut(M) -> Observed,
) -> Vec<String> {
    let mut cases = cases.into_iter();
    let mut texts = Vec::new();
    let mut failures = String::new();
    let mut sent = 0;
    while let Some(Case { name, message, status, text }) = cases.next() {
        sent += 1;
        let (mismatch, abort) = match send(message) {
            Observed::Response { status: actual_status, text: actual_text } => {
                let is_match = actual_status == status
                    && matches_pattern(&actual_text, text)
                    && is_terminal_safe(&actual_text);
                let mismatch = (!is_match)
                    .then(|| format!("{} {}", status_name(actual_status), truncated(&actual_text)));
                texts.push(actual_text);
                (mismatch, false)
            }
            Observed::Unexpected(description) => (Some(truncated(&description)), false),
            Observed::NoResponse(reason) => {
                (Some(format!("no response: {reason:?}")), reason == NoFrame::TimedOut)
            }
        };
        if let Some(mismatch) = mismatch {
            let _ = write!(
                failures,
                "\n  {name}\n    expected  {} {text:?}\n    actual    {mismatch}",
                status_name(status)
            );
        }
        if abort {
            let _ = write!(failures, "\n  {} remaining cases were skipped", cases.by_ref().count());
        }
    }
    assert!(sent > 0, "the table has no cases");
    assert!(failures.is_empty(), "unexpected responses among {sent} cases:{failures}");
    texts
}

/// Sends bytes that are not a valid request, and expects an `ErrorResponse`.
pub fn send_bytes(raw: &mut RawConnection, bytes: &[u8]) -> Observed {
    match exchange(raw, bytes, 0) {
        Ok(Payload::ErrorResponse(response)) => {
            Observed::Response { status: response.status, text: response.error_message }
        }
        Ok(other) => Observed::Unexpected(format!("{other:?}")),
        Err(observed) => observed,
    }
}

/// Like [`send_bytes`], and also expects the server to close the connection after responding.
pub fn send_bytes_expecting_close(raw: &mut RawConnection, bytes: &[u8]) -> Observed {
    match send_bytes(raw, bytes) {
        Observed::Response { status, text } => match raw.next_frame(TIMEOUT) {
            Err(NoFrame::Closed) => Observed::Response { status, text },
            next_frame => Observed::Unexpected(format!(
                "{} {text:?}, followed by {next_frame:?} instead of a close",
                status_name(status)
            )),
        },
        other => other,
    }
}

/// Sends a request using the extended protocol, a superset of the original Boomerang's. An empty
/// `session_id` means no session.
pub fn call(raw: &mut RawConnection, session_id: &str, request: Payload) -> Observed {
    match exchange(raw, &request_frame(session_id, request.clone()), REQUEST_ID) {
        Ok(response) => match_response(&request, response),
        Err(observed) => observed,
    }
}

/// Sends a well-formed message that is not a request, and expects an `ErrorResponse`.
pub fn send_non_request(raw: &mut RawConnection, session_id: &str, payload: Payload) -> Observed {
    match exchange(raw, &request_frame(session_id, payload), REQUEST_ID) {
        Ok(Payload::ErrorResponse(response)) => {
            Observed::Response { status: response.status, text: response.error_message }
        }
        Ok(other) => Observed::Unexpected(format!("{other:?}")),
        Err(observed) => observed,
    }
}

/// Sends a request using the original protocol, in the client's session.
pub fn call_as_original(client: &mut Client, request: &legacy::Payload) -> Observed {
    use legacy::Payload as P;
    let bytes = client.frame(request.clone());
    let _ = client.raw.try_send_bytes(&bytes);
    let response = match client.try_read_response() {
        Ok(response) => response,
        Err(reason) => return Observed::NoResponse(reason),
    };
    let (status, text) = match (request, response) {
        (P::AuthHandshake(_), P::AuthResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::RegistrationRequest(_), P::RegistrationResponse(response)) => {
            if response.status != legacy::OK && !response.task_id.is_empty() {
                return Observed::Unexpected(format!("rejection includes a task ID: {response:?}"));
            }
            (response.status, response.error_message)
        }
        (P::CancellationRequest(_), P::CancellationResponse(response)) => {
            (response.status, response.error_message)
        }
        // In the original protocol, this response has no error text.
        (P::SessionRefresh(_), P::SessionRefreshResponse(response)) => {
            (response.status, String::new())
        }
        (P::ClientRegistration(_), P::ClientRegistrationResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::ClientDeregistration(_), P::ClientDeregistrationResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::ListTasksRequest(_), P::ListTasksResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::GetTaskRequest(_), P::GetTaskResponse(response)) => {
            (response.status, response.error_message)
        }
        (_, other) => return Observed::Unexpected(format!("{other:?}")),
    };
    Observed::Response { status, text }
}

/// Converts a registration response, checking that a rejection has no task ID.
pub fn registered(response: RegistrationResponse) -> Observed {
    if response.status() != Status::Ok && !response.task_id.is_empty() {
        return Observed::Unexpected(format!("rejection includes a task ID: {response:?}"));
    }
    Observed::Response { status: response.status, text: response.error_message }
}

/// Extracts the status and error text of `response`, if its type matches `request`.
fn match_response(request: &Payload, response: Payload) -> Observed {
    use Payload as P;
    let (status, text) = match (request, response) {
        (P::AuthHandshake(_), P::AuthResponse(response)) => {
            if response.status() != Status::Ok && !response.session_id.is_empty() {
                return Observed::Unexpected(format!(
                    "rejection includes a session ID: {response:?}"
                ));
            }
            (response.status, response.error_message)
        }
        (P::RegistrationRequest(_), P::RegistrationResponse(response)) => {
            return registered(response);
        }
        (P::CreateTasksRequest(_), P::CreateTasksResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::SessionRefresh(_), P::SessionRefreshResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::ListTasksRequest(_), P::ListTasksResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::GetTaskRequest(_), P::GetTaskResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::CancellationRequest(_), P::CancellationResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::UpdateTaskRequest(_), P::UpdateTaskResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::PauseTaskRequest(_), P::PauseTaskResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::GetDeadLetterRequest(_), P::GetDeadLetterResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::ListDeadLettersRequest(_), P::ListDeadLettersResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::ReplayDeadLetterRequest(_), P::ReplayDeadLetterResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::CreateApiKeyRequest(_), P::CreateApiKeyResponse(response)) => {
            (response.status, response.error_message)
        }
        (P::RevokeApiKeyRequest(_), P::RevokeApiKeyResponse(response)) => {
            (response.status, response.error_message)
        }
        (_, other) => return Observed::Unexpected(format!("{other:?}")),
    };
    Observed::Response { status, text }
}

fn request_frame(session_id: &str, payload: Payload) -> Vec<u8> {
    frame(&BoomerangEnvelope {
        unique_id: None,
        session_id: session_id.to_owned(),
        request_id: REQUEST_ID,
        payload: Some(payload),
    })
}

/// Sends `bytes` and reads the next response, which must have this `request_id`.
fn exchange(raw: &mut RawConnection, bytes: &[u8], request_id: u64) -> Result<Payload, Observed> {
    // The server may close the connection before the write completes. Only its response matters.
    let _ = raw.try_send_bytes(bytes);
    let envelope = raw.next().map_err(Observed::NoResponse)?;
    match envelope {
        BoomerangEnvelope { request_id: found, payload: Some(response), .. }
            if found == request_id =>
        {
            Ok(response)
        }
        other => Err(Observed::Unexpected(format!(
            "expected a response to request {request_id}: {other:?}"
        ))),
    }
}

/// Whether `text` matches `pattern`, in which `...` is a wildcard.
fn matches_pattern(text: &str, pattern: &str) -> bool {
    let (first, rest) =
        pattern.split_once("...").map_or((pattern, None), |(first, rest)| (first, Some(rest)));
    let Some(text) = text.strip_prefix(first) else { return false };
    let Some(rest) = rest else { return text.is_empty() };
    text.char_indices()
        .map(|(index, _)| index)
        .chain([text.len()])
        .any(|index| matches_pattern(&text[index..], rest))
}

/// Whether `text` is short and free of control characters.
fn is_terminal_safe(text: &str) -> bool {
    text.len() < TEXT_BYTES_MAX && !text.chars().any(char::is_control)
}

fn status_name(status: i32) -> String {
    Status::try_from(status)
        .map_or_else(|_| format!("status {status}"), |status| format!("{status:?}"))
}

fn truncated(text: &str) -> String {
    let short: String = text.chars().take(300).collect();
    let suffix = if short.len() < text.len() {
        format!(" and {} more bytes", text.len() - short.len())
    } else {
        String::new()
    };
    format!("{short:?}{suffix}")
}

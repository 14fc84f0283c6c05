//! Client errors, classified by what the caller can do about them.
//!
//! Errors are `Clone` because one broken connection can fail thousands of requests. A request may
//! have been executed after [`ClientError::ConnectionLost`], [`ClientError::Timeout`],
//! [`ClientError::Protocol`] or a rejection with [`Code::MaybeDone`]. After any other error, it was
//! not executed. [`ClientError::is_unknown`] distinguishes the two cases.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::Invalid;
use boomerang_model::field_names::with_rest_names;
use boomerang_wire::operations::Request;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{Detail, Status};
use boomerang_wire::responses::ResponseStatus;

/// The reason a request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    /// The node responded with an error status.
    #[error("{}: {message}", status.as_str_name())]
    Server {
        /// The response status.
        status: Status,
        /// The node's error message.
        message: String,
        /// With `OVERLOADED`: how long to wait before retrying.
        retry_after: Option<Duration>,
        /// A more specific error code. [`Code::advice`] describes how to handle it.
        code: Code,
        /// With `CONFLICT` from an update of a task: its current version.
        version: Option<u64>,
        /// With `TOO_LATE`: the occurrence and attempt that may be in flight, if any.
        in_flight: Option<(u64, u32)>,
        /// With `INVALID_REQUEST`: the parts of `message`, if it names a field.
        invalid: Option<Box<Invalid>>,
    },
    /// The request was sent, but no response arrived in time.
    #[error(
        "no response within {after:?}; the outcome is unknown: the request may still take effect"
    )]
    Timeout {
        /// [`super::Options::request_timeout`], plus the request's long-poll time if it has one.
        after: Duration,
    },
    /// The connection broke while the request was in flight.
    #[error(
        "the connection to {address} was lost before the response arrived ({reason}); the outcome \
         is unknown: the change may have been stored, so check before resending it"
    )]
    ConnectionLost {
        /// The node's address.
        address: String,
        /// The cause, as the client observed it.
        reason: String,
    },
    /// No connection could be established. The request was not sent.
    #[error("cannot connect to {address}")]
    Connect {
        /// The last address that was tried.
        address: String,
        /// The underlying I/O error.
        source: Arc<io::Error>,
    },
    /// The node violated the protocol.
    #[error(
        "unexpected response: {0}; check that the server is a Boomerang node at least as new as \
         this client"
    )]
    Protocol(String),
    /// The request exceeds the frame size limit. It was not sent.
    #[error("the request is {bytes} bytes, but the frame limit is {bytes_max}; it was not sent")]
    TooLarge {
        /// The estimated size of the encoded envelope.
        bytes: usize,
        /// The limit, [`super::Options::frame_bytes_max`].
        bytes_max: usize,
    },
    /// A value failed client-side validation. Nothing was sent.
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// [`super::Client::close`] was called.
    #[error("the client is closed; nothing was sent")]
    Closed,
}

impl ClientError {
    /// Returns an error unless the status is `OK`. Use it for parts of a response that carry their
    /// own status, such as batch entries.
    pub fn check(response_status: ResponseStatus<'_>) -> Result<(), Self> {
        if response_status.status == Status::Ok as i32 {
            return Ok(());
        }
        let text = response_status.text;
        let (status, message) = match Status::try_from(response_status.status) {
            Ok(status) if text.is_empty() => (status, "the node gave no reason".to_owned()),
            Ok(status) => (status, text.to_owned()),
            Err(_) => {
                let number = response_status.status;
                (Status::Error, format!("status {number}, unknown to this client: {text}"))
            }
        };
        let Detail { retry_after_ms, version, occurrence, attempt, invalid, .. } =
            response_status.detail.cloned().unwrap_or_default();
        Err(ClientError::Server {
            status,
            message,
            retry_after: (retry_after_ms > 0).then(|| Duration::from_millis(retry_after_ms)),
            code: Code::from_status(&response_status).unwrap_or(Code::Failed),
            version: (version > 0).then_some(version),
            in_flight: (attempt > 0).then_some((occurrence, attempt)),
            invalid: invalid.map(|invalid| Box::new((*invalid).into())),
        })
    }

    /// The response status, if the node responded with an error.
    pub fn status(&self) -> Option<Status> {
        match self {
            ClientError::Server { status, .. } => Some(*status),
            _ => None,
        }
    }

    /// The error code, if the node responded with an error. [`Code::advice`] describes how to
    /// handle it.
    pub fn code(&self) -> Option<Code> {
        if let ClientError::Server { code, .. } = self { Some(*code) } else { None }
    }

    /// The path of the field that made the request invalid, such as `callback.url`. It has the
    /// names of the request's type: `lease` for a type of [`crate::api`], and `lease_ms` for a
    /// protobuf message.
    pub fn field(&self) -> Option<String> {
        match self {
            ClientError::Server { invalid, .. } => invalid.as_ref()?.path(),
            ClientError::Invalid(invalid) => invalid.path(),
            _ => None,
        }
    }

    /// Whether the outcome is unknown: the request may have been executed, or may still be.
    ///
    /// ```
    /// # use boomerang_client::{Client, ClientError, Credentials, Options};
    /// # #[tokio::main]
    /// # async fn main() {
    /// let unreachable = vec!["127.0.0.1:1".into()];
    /// let options = Options::new(unreachable, Credentials::Token("a key".into()));
    /// let Err(error) = Client::connect(options).await else {
    ///     panic!("expected the connection to fail");
    /// };
    /// assert!(matches!(error, ClientError::Connect { .. }), "{error}");
    /// assert!(!error.is_unknown(), "the outcome should be known: nothing was sent");
    /// # }
    /// ```
    pub fn is_unknown(&self) -> bool {
        match self {
            ClientError::ConnectionLost { .. }
            | ClientError::Timeout { .. }
            | ClientError::Protocol(_) => true,
            ClientError::Server { code, .. } => *code == Code::MaybeDone,
            _ => false,
        }
    }

    /// Removes `path` from the field path in a node's message, if the caller supplied only that
    /// part of the request.
    pub(super) fn strip_path(self, path: &str) -> Self {
        self.map_invalid(|invalid| invalid.rename(path, ""))
    }

    /// Gives the fields in a node's rejection of `R` the names that they have in [`crate::api`].
    pub(super) fn with_api_names<R: Request>(self) -> Self {
        self.map_invalid(|invalid| with_rest_names(invalid, R::MESSAGE))
    }

    fn map_invalid(mut self, change: impl FnOnce(Invalid) -> Invalid) -> Self {
        if let ClientError::Server { message, invalid: Some(invalid), .. } = &mut self {
            **invalid = change((**invalid).clone());
            *message = invalid.to_string();
        }
        self
    }

    pub(super) fn connect(address: &str, source: io::Error) -> Self {
        ClientError::Connect { address: address.to_owned(), source: Arc::new(source) }
    }

    /// Whether the caller or its credentials caused the error, so that no retry on any node can
    /// succeed.
    pub(super) fn is_permanent(&self) -> bool {
        match self {
            ClientError::Server { status, .. } => {
                matches!(status, Status::Unauthorized | Status::InvalidRequest)
            }
            ClientError::Invalid(_) | ClientError::TooLarge { .. } | ClientError::Closed => true,
            _ => false,
        }
    }
}

/// Converts a `not_found` error to `None`, and leaves any other result unchanged.
pub fn found<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn unexpected(description: &str) -> ClientError {
    ClientError::Protocol(description.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_wire::proto::boomerang_envelope::Payload;
    use boomerang_wire::proto::{CancellationResponse, ErrorResponse, RegistrationResponse};

    fn error_of(response: &Payload) -> ClientError {
        ClientError::check(ResponseStatus::from_payload(response).unwrap()).unwrap_err()
    }

    #[test]
    fn rejection_preserves_server_details() {
        let detail = Detail { retry_after_ms: 250, ..Default::default() };
        let payload = Payload::RegistrationResponse(RegistrationResponse {
            status: Status::Overloaded.into(),
            error_message: "queue is full".into(),
            detail: Some(detail),
            ..Default::default()
        });
        let error = error_of(&payload);
        assert_eq!(error.to_string(), "OVERLOADED: queue is full");
        assert!(
            matches!(error, ClientError::Server { retry_after: Some(after), .. } if after.as_millis() == 250)
        );
        assert!(!error.is_unknown());
        assert_eq!(error.code(), Some(Code::Overloaded));

        let payload =
            Payload::ErrorResponse(ErrorResponse { status: 99, error_message: "new".into() });
        let text = error_of(&payload).to_string();
        assert!(text.contains("99") && text.contains("new"), "{text}");
    }

    #[test]
    fn unknown_outcomes_are_reported() {
        let lost = ClientError::ConnectionLost { address: "h:1".into(), reason: "reset".into() }
            .to_string();
        assert!(lost.contains("h:1") && lost.contains("outcome is unknown"), "{lost}");
        let maybe_done = Payload::CancellationResponse(CancellationResponse {
            status: Status::Error.into(),
            error_message: "no response in time".into(),
            detail: Some(Detail { maybe_done: true, ..Default::default() }),
            ..Default::default()
        });
        assert!(error_of(&maybe_done).is_unknown());
        assert_eq!(error_of(&maybe_done).code(), Some(Code::MaybeDone));
        assert_eq!(ClientError::Closed.code(), None);
        let timeout = ClientError::Timeout { after: Duration::from_secs(3) }.to_string();
        assert!(timeout.contains("3s") && timeout.contains("outcome is unknown"), "{timeout}");
    }
}

//! Converts socket and library errors into a [`Failure`] with a class and an actionable message.
//!
//! Libraries wrap errors in several layers, so these functions search the source chain for the
//! underlying I/O, TLS or DNS error.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::time::Duration;

use boomerang_base::budget::Exhausted;
use boomerang_core::causes::{causes, find_cause, root_cause};
use boomerang_core::{Failure, FailureClass};
use rustls::CertificateError;

use crate::connect::ConnectTimeout;
use crate::dns::ResolveError;
use crate::guard::BlockedAddress;

/// A failed attempt, and whether another node may send it instead.
#[derive(Debug)]
pub enum SendError {
    /// This node could not connect, so the receiver cannot have seen the attempt.
    NotConnected(Failure),
    /// The receiver may have seen the attempt, or the cause is not this node's network.
    Other(Failure),
}

impl SendError {
    /// Classifies the failure of a transport that has neither TLS nor redirects, and whose timeouts
    /// do not prove that nothing was sent.
    pub fn from_class(failure: Failure) -> Self {
        match failure.class {
            FailureClass::Refused | FailureClass::Unreachable => Self::NotConnected(failure),
            _ => Self::Other(failure),
        }
    }

    pub fn into_failure(self) -> Failure {
        let (Self::NotConnected(failure) | Self::Other(failure)) = self;
        failure
    }
}

impl From<Failure> for SendError {
    fn from(failure: Failure) -> Self {
        Self::Other(failure)
    }
}

/// Like [`cannot_connect`], and also tells a network failure from a rejection by the address guard,
/// the socket limit or TLS.
pub fn connect_error(target: &str, error: &(dyn Error + 'static)) -> SendError {
    let failure = cannot_connect(target, error);
    match failure.class {
        FailureClass::Refused | FailureClass::Timeout | FailureClass::Unreachable
            if !is_tls_error(error) =>
        {
            SendError::NotConnected(failure)
        }
        _ => SendError::Other(failure),
    }
}

/// The failure's message without the leading target, for log lines that name the origin.
pub fn reason(failure: &Failure) -> &str {
    failure.text.split_once(": ").map_or(failure.text.as_str(), |(_, reason)| reason)
}

/// Classifies an error that occurred while connecting.
pub fn cannot_connect(target: &str, error: &(dyn Error + 'static)) -> Failure {
    if let Some(ConnectTimeout(time_limit)) = find_cause(error) {
        return connect_timeout(target, *time_limit);
    }
    let (class, reason) =
        classify(error).unwrap_or((FailureClass::Unreachable, root_cause(error).to_string()));
    // A connection that broke during setup was never established, so report the receiver as
    // unreachable.
    let class = if class == FailureClass::Broken { FailureClass::Unreachable } else { class };
    Failure::new(class, format!("{target}: cannot connect: {reason}"))
}

/// Reports an error on an established connection.
pub fn connection_lost(target: &str, error: &(dyn Error + 'static)) -> Failure {
    let reason =
        classify(error).map_or_else(|| root_cause(error).to_string(), |(_, reason)| reason);
    Failure::new(
        FailureClass::Broken,
        format!("{target}: connection lost before the response: {reason}"),
    )
}

pub fn connect_timeout(target: &str, time_limit: Duration) -> Failure {
    Failure::new(
        FailureClass::Timeout,
        format!("{target}: no connection within {} ms", time_limit.as_millis()),
    )
}

pub fn response_timeout(target: &str, time_limit: Duration) -> Failure {
    Failure::new(
        FailureClass::Timeout,
        format!("{target}: no response within {} ms", time_limit.as_millis()),
    )
}

/// Classifies the first recognized error in the source chain, if there is one.
fn classify(error: &(dyn Error + 'static)) -> Option<(FailureClass, String)> {
    for error in causes(error) {
        if let Some(error) = error.downcast_ref::<ResolveError>() {
            return Some((FailureClass::Unreachable, error.to_string()));
        }
        if let Some(error) = error.downcast_ref::<BlockedAddress>() {
            return Some((FailureClass::Forbidden, error.to_string()));
        }
        if let Some(error) = error.downcast_ref::<Exhausted>() {
            // This node ran out of sockets. Use `CircuitOpen`, because that class does not count
            // against the receiver's circuit breaker.
            return Some((FailureClass::CircuitOpen, error.to_string()));
        }
        if let Some(error) = error.downcast_ref::<rustls::Error>() {
            return Some((FailureClass::Unreachable, describe_tls_error(error)));
        }
        if let Some(error) = error.downcast_ref::<io::Error>() {
            // `io::Error::source` skips the wrapped error, so unwrap it explicitly.
            let wrapped = error.get_ref().and_then(|inner| classify(inner));
            return wrapped.or_else(|| Some((io_class(error.kind()), error.to_string())));
        }
    }
    None
}

fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    // `io::Error::source` skips the wrapped error, so unwrap it explicitly.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(inner) => is_tls_error(inner),
        None => error.is::<rustls::Error>() || error.source().is_some_and(is_tls_error),
    }
}

fn io_class(kind: ErrorKind) -> FailureClass {
    match kind {
        ErrorKind::ConnectionRefused => FailureClass::Refused,
        ErrorKind::TimedOut => FailureClass::Timeout,
        ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::BrokenPipe
        | ErrorKind::NotConnected
        | ErrorKind::UnexpectedEof => FailureClass::Broken,
        _ => FailureClass::Unreachable,
    }
}

fn describe_tls_error(error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(rejection) = error else {
        return format!("TLS handshake failed: {error}");
    };
    let cause = match rejection {
        CertificateError::Other(other) => other.0.downcast_ref::<webpki::Error>(),
        _ => None,
    };
    let problem = match (rejection, cause) {
        (CertificateError::UnknownIssuer, _) => {
            return "TLS certificate rejected: its issuer is not trusted; add the issuer to the \
                    node's SSL_CERT_FILE, or for a broker, pass it as --broker-ca (tls.ca)"
                .to_owned();
        }
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "is a CA certificate, as a self-signed one usually is"
        }
        (_, Some(webpki::Error::UnsupportedCertVersion)) => "is an X.509 v1 certificate",
        _ => return format!("TLS certificate rejected: {error}"),
    };
    format!(
        "TLS certificate rejected: it {problem}; replace it, or for a broker, pin it: pass the \
         server's own certificate as --broker-ca (tls.ca)"
    )
}

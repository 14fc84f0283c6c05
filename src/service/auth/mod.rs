//! Credentials, sessions and permissions, checked against local state only. [`crate::login`]
//! builds the login flows on them.
//!
//! [`authenticator`] verifies passwords, API keys and certificates, and [`jwt`] verifies tokens.
//! [`sessions`] tracks authenticated callers, and [`caller`] checks their permissions.

pub mod authenticator;
pub mod caller;
pub mod directory;
mod failures;
pub(crate) mod fingerprint;
pub mod flags;
pub mod jwt;
#[cfg(test)]
pub(crate) mod jwt_fuzz;
mod jwt_verify;
mod key_set;
pub mod key_source;
mod password_logins;
mod passwords;
#[cfg(test)]
mod permission_tests;
pub mod sessions;
#[cfg(any(test, feature = "test-util"))]
pub mod test_issuer;
pub mod throttle;

use std::net::SocketAddr;

use boomerang_base::certs::contents::CertIdentity;

pub use self::passwords::hash as hash_password;
use crate::problem::Problem;

/// The connection that a handshake arrived on.
#[derive(Debug, Clone)]
pub struct Origin {
    pub address: SocketAddr,
    /// The identity in the connection's client certificate, if one was presented.
    pub cert_identity: Option<CertIdentity>,
}

impl From<jwt::TokenError> for Problem {
    fn from(error: jwt::TokenError) -> Self {
        Self::unauthorized(error.to_string())
    }
}

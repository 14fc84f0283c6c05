//! Who somebody is, and until when.
//!
//! - [`handshake`]: how somebody gets in; [`auth`]: by what; [`passwords`]: how those are checked; [`tickets`]: who has been
//!   in before
//! - [`caller`]: what somebody may do; [`sessions`]: who is in; [`fingerprint`]: whether it has changed since
//! - [`failures`]: how often somebody may be wrong; [`sightings`]: what of all that the cluster remembers
//! - [`logins`]: who is in by a cookie, on every node; [`oidc`]: how an identity provider vouches for somebody
//! - [`sealing_key`]: by what webhook secrets are sealed; [`throttle`]: how often a client may write to group 0
//! - [`tokens`]: JSON Web Tokens; [`key_set`]: by which keys they are checked; [`key_source`]: where those are; [`flags`]: the
//!   settings for all that

pub mod auth;
pub mod caller;
mod failures;
mod fingerprint;
pub mod flags;
pub(super) mod handshake;
#[cfg(test)]
pub(super) mod issuer;
mod key_set;
pub mod key_source;
pub(super) mod logins;
pub(super) mod oidc;
mod passwords;
pub mod sealing_key;
pub mod sessions;
pub mod sightings;
pub mod throttle;
mod tickets;
pub mod tokens;

use std::net::SocketAddr;

use crate::certs::contents::Certified;

/// Where a handshake comes from.
#[derive(Debug, Clone)]
pub struct Origin {
    pub address: SocketAddr,
    /// Whom the certificate names that was shown on the connection.
    pub certified: Option<Certified>,
}

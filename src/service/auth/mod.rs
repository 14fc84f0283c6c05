//! Who somebody is, and until when.
//!
//! - [`handshake`]: how somebody gets in; [`auth`]: by what; [`passwords`]: how those are checked; [`tickets`]: who has been
//!   in before
//! - [`caller`]: what somebody may do; [`sessions`]: who is in; [`fingerprint`]: whether it has changed since
//! - [`failures`]: how often somebody may be wrong; [`audit_buffer`]: what of all that the cluster remembers
//! - [`logins`]: who is in by a cookie, on every node; [`oidc`]: how an identity provider vouches for somebody
//! - [`sealing_key`]: by what webhook secrets are sealed; [`throttle`]: how often a client may write to group 0
//! - [`tokens`]: JSON Web Tokens; [`key_set`]: by which keys they are checked; [`key_source`]: where those are; [`flags`]: the
//!   settings for all that

pub mod authenticator;
pub mod caller;
mod failures;
pub(crate) mod fingerprint;
pub mod flags;
pub mod jwt;
#[cfg(test)]
mod jwt_fuzz;
mod jwt_verify;
mod key_set;
pub mod key_source;
mod passwords;
pub mod sessions;
#[cfg(any(test, feature = "test-util"))]
pub mod test_issuer;
pub mod throttle;
mod tickets;

use std::net::{IpAddr, SocketAddr};

use boomerang_base::certs::contents::Certified;

/// Where a handshake comes from.
#[derive(Debug, Clone)]
pub struct Origin {
    pub address: SocketAddr,
    /// Whom the certificate names that was shown on the connection.
    pub certified: Option<Certified>,
}

/// The key for per-address limits: an IPv4 address, or the /64 of an IPv6 address.
pub fn source_network(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => {
            let [a, b, c, d, ..] = ip.segments();
            IpAddr::from([a, b, c, d, 0, 0, 0, 0])
        }
        v4 => v4,
    }
}

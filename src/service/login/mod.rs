//! Logins.

pub mod handshake;
pub mod logins;
pub mod oidc;

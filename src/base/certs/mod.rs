//! Generating, reading and reloading certificates.
//!
//! - [`generate`]: the `boomerang certs` command
//! - [`files`]: PEM files and the flags that name them
//! - [`reload`]: TLS configuration that is rebuilt when the files change
//! - [`revocation`]: revoked certificates
//! - [`contents`]: a certificate's client identity and validity period
//!
//! Each listener does its own authentication: `raft::peer_tls` for nodes, `server::tls` for
//! clients.

pub mod contents;
pub mod files;
pub mod generate;
pub mod reload;
pub mod revocation;

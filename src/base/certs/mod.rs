//! Certificates: made, read, and used as their files are now.
//!
//! - [`generate`]: `boomerang certs`
//! - [`files`]: files in PEM, each with the flag that names it
//! - [`reload`]: what is made of them, and made anew when they change
//! - [`contents`]: whom a certificate names, and how long it is valid
//!
//! Who is let in by a certificate is decided by whoever listens: `raft::peer_tls` for nodes, `server::tls` for clients.

pub mod contents;
pub mod files;
pub mod generate;
pub mod reload;

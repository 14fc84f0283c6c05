//! Authentication, sessions, clients and API keys.

pub(crate) mod caller;
pub(crate) mod clients;
mod cookies;
pub(crate) mod roles;
pub(crate) mod session;

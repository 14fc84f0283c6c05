//! Authentication, sessions, clients and API keys.

pub(crate) mod caller;
pub(crate) mod clients;
mod cookies;
pub(crate) mod roles;
pub(crate) mod session;

use super::{Endpoint, endpoints};

pub(super) const ENDPOINTS: &[Endpoint] = endpoints![
    clients::clients,
    clients::put_client,
    clients::remove_client,
    clients::keys,
    clients::create_key,
    clients::revoke_key,
    clients::namespaces,
    clients::put_namespace,
    clients::audit,
    roles::list
];

pub(super) const SESSION_ENDPOINTS: &[Endpoint] = endpoints![
    session::login_methods,
    session::show,
    session::log_in,
    session::log_out,
    session::refresh,
    session::start_oidc_login,
    session::finish_oidc_login
];

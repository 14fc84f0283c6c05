//! Authentication, authorization, quotas, TLS, and the address guard for callbacks.

mod administration;
mod callback_guard;
mod control;
mod erasure;
mod key_rotation;
mod quotas;
mod tenants;
mod tls;
mod unauthenticated;

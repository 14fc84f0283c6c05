//! Compatibility with the clients and the panel of the original Boomerang.

pub(crate) mod tcp;
pub(crate) mod web;

//! Transports. Each decodes a request, calls the service and encodes the response.

pub mod compat;
pub mod connection_limiter;
pub mod flags;
mod grpc;
mod headers;
pub mod http;
mod memory;
mod page_tokens;
pub mod peer;
pub mod proxy;
pub mod rest;
pub mod tcp;
pub mod tls;

#[cfg(test)]
use boomerang_rocksdb_build as _;

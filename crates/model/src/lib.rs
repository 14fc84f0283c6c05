//! Request and response types of the REST API, and their conversions to and from protobuf messages.
//!
//! The server and `boomtool --json` both print these types, and the Rust client's methods take and
//! return them. Doc comments on types and fields become descriptions in `docs/openapi.json`, from
//! which the SDK and panel types are generated.

pub mod admin;
pub mod auth;
pub mod clock;
pub mod common;
pub mod dead_letters;
pub mod destinations;
pub mod error;
pub mod events;
pub mod feed;
pub mod jobs;
pub mod json;
#[cfg(feature = "openapi")]
mod openapi;
pub mod quotas;
pub mod schedules;
pub mod tasks;
pub mod times;
pub mod workflows;

use boomerang_core::Invalid;
#[cfg(not(feature = "openapi"))]
use boomerang_openapi::{IntoParams, ToSchema};
use serde::Deserialize;
#[cfg(feature = "openapi")]
use utoipa::{IntoParams, ToSchema};

/// Query that selects a page of a list
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Page {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Page size. Default: 100
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<u32>,
    /// `next` from the previous page; use the same filter
    pub cursor: Option<String>,
}

impl Page {
    /// Returns the `limit` and `next_token` of a protobuf request.
    pub fn into_limit_and_token(self) -> Result<(u32, String), Invalid> {
        Ok((page_limit(self.limit)?, self.cursor.unwrap_or_default()))
    }
}

/// Query of a list with a fixed page size
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct Cursor {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// `next` from the previous page
    pub cursor: Option<String>,
}

/// Validates a page size. If `limit` is `None`, returns 0, which selects the server's default.
pub fn page_limit(limit: Option<u32>) -> Result<u32, Invalid> {
    match limit {
        None => Ok(0),
        Some(limit @ 1..=1_000) => Ok(limit),
        Some(_) => Err(Invalid::new("limit: must be from 1 to 1000")),
    }
}

pub fn page_cursor(token: String) -> Option<String> {
    Some(token).filter(|token| !token.is_empty())
}

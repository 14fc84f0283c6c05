//! Request and response types of the REST API, and their conversions to and from protobuf messages.
//!
//! The server and `boomtool --json` both print these types. Doc comments on types and fields become
//! descriptions in `docs/openapi.json`, from which the SDK and panel types are generated.

pub mod admin;
pub mod auth;
pub mod dead_letters;
pub mod error;
pub mod events;
pub mod jobs;
pub mod json;
pub mod quotas;
pub mod schedules;
pub mod tasks;
pub mod times;
pub mod workflows;

use boomerang_task::Invalid;

/// Validates a page size. Returns 0, which selects the server's default, if there is none.
pub fn page_limit(limit: Option<u32>) -> Result<u32, Invalid> {
    match limit {
        None => Ok(0),
        Some(limit @ 1..=1_000) => Ok(limit),
        Some(_) => Err(Invalid::new("limit: must be from 1 to 1000")),
    }
}

pub fn next_of(token: String) -> Option<String> {
    Some(token).filter(|token| !token.is_empty())
}

//! Request and response types of the REST API, and their conversions to and from protobuf messages.
//!
//! The server and `boomtool --json` both print these types, and the Rust client's methods take and
//! return them. Doc comments on types and fields become descriptions in `docs/openapi.json`, from
//! which the SDK and panel types are generated.
//!
//! Most types are generated from `proto/rest`. The other modules hold the types that have no
//! protobuf counterpart, and the parts of a conversion that are more than a copy of each field.

mod access;
mod bulk;
mod clock;
mod cluster;
mod common;
pub mod convert;
mod dead_letters;
pub mod error;
pub mod field_names;
mod generated;
mod jobs;
pub mod json;
mod leases;
#[cfg(feature = "openapi")]
mod openapi;
mod payload;
mod policy;
mod schedules;
mod tasks;
pub mod times;
mod workflows;

pub use access::*;
// With this feature, utoipa provides the macros, and Cargo would report the crate as unused.
#[cfg(feature = "openapi")]
use boomerang_openapi as _;
#[cfg(not(feature = "openapi"))]
use boomerang_openapi::{IntoParams, ToSchema};
pub use bulk::*;
pub use clock::*;
pub use cluster::*;
pub use common::*;
pub use dead_letters::*;
pub use generated::*;
pub use jobs::*;
pub use leases::*;
pub use payload::*;
pub use policy::*;
pub use schedules::*;
pub use tasks::*;
pub use times::{Instant, Span};
#[cfg(feature = "openapi")]
use utoipa::{IntoParams, ToSchema};
pub use workflows::*;

/// A group of query parameters. One request can have several groups, such as a filter and a page.
pub trait QueryParams: serde::de::DeserializeOwned {
    const NAMES: &[&str];
}

//! Named destinations, which are stored in the system shard.

use boomerang_task::{Callback, InstantMs};
use serde::{Deserialize, Serialize};

use crate::codec::stored;

/// A named endpoint of a namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationRow {
    /// The base URL, the default method and timeout, and the sealed credentials.
    pub callback: Callback,
    /// Names of the clients that may use the destination. `*` allows the whole namespace.
    pub allowed_clients: Vec<String>,
    /// Maximum attempts per `rate_period_ms` in the whole cluster. 0 means no limit.
    pub rate_limit: u32,
    /// Never 0.
    pub rate_period_ms: u64,
    /// Maximum attempts in flight in the whole cluster. 0 means no limit.
    pub concurrency: u32,
    pub paused: bool,
    pub updated_ms: InstantMs,
}

stored! { DestinationRow: "a destination" }

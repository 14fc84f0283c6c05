//! What a shard remembers of a request that has a request ID.

use boomerang_core::{Fence, InstantMs, ItemId, NamespaceId};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Rows are grouped by the period in which they were written. Those of the current and the previous
/// period count, so a request is remembered for at least this long.
pub const REQUEST_PERIOD_MS: InstantMs = 5 * 60_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestRow {
    /// A leader has begun to execute a state change.
    Begun,
    /// The encoded response to a state change in this namespace. Empty if it was not kept.
    Answered(NamespaceId, Bytes),
    /// The jobs that a claim has leased from one partition. The claim can lease no others.
    Claimed {
        token: Fence,
        jobs: Vec<ItemId>,
        /// A repeat of the claim has returned the leases, so a worker may have them.
        is_repeated: bool,
    },
}

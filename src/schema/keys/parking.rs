//! The key field of the rows that enforce a destination's pause and limits.

use boomerang_core::{DestinationName, NamespaceId};
use serde::{Deserialize, Serialize};

/// Identifies a named destination in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DestinationId {
    pub namespace: NamespaceId,
    pub name: DestinationName,
}

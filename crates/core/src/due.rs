//! The due time that a client requests when it creates a task.

use serde::{Deserialize, Serialize};

use super::InstantMs;

/// A relative or absolute due time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Due {
    /// A delay in milliseconds from when the node accepted the request.
    In(u64),
    /// An absolute time. A time in the past is due immediately.
    At(InstantMs),
}

impl Due {
    /// Returns the absolute due time for a request accepted at `now_ms`.
    pub fn at(self, now_ms: InstantMs) -> InstantMs {
        match self {
            Due::In(delay_ms) => now_ms.saturating_add(delay_ms),
            Due::At(due_ms) => due_ms,
        }
    }

    /// The time from which a delay counts, or 0 for an absolute time. A clock repair restarts the
    /// delays that count from what is then the future.
    pub fn delay_start(self, now_ms: InstantMs) -> InstantMs {
        if let Due::In(_) = self { now_ms } else { 0 }
    }
}

impl Default for Due {
    fn default() -> Self {
        Due::In(0)
    }
}

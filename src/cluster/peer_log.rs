//! Logs when a peer stops responding to status requests, and when it responds again.
//!
//! Every node logs its own view, because a network fault may affect only some pairs of nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use tokio::time::Instant;

/// Interval between log messages while a node waits for its peers or for etcd.
pub(crate) const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// How long requests must keep failing before a peer counts as down.
const DOWN_AFTER: Duration = Duration::from_secs(2);
/// Replaces [`DOWN_AFTER`] for a peer that has never responded, because the nodes of a cluster do
/// not all start at the same moment.
const NEVER_UP_AFTER: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct PeerLog(Mutex<BTreeMap<u64, PeerState>>);

#[derive(Default)]
struct PeerState {
    has_responded: bool,
    /// Whether the peer's latest request said that it was shutting down.
    is_stopping: bool,
    failing_since: Option<Instant>,
    is_down: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum Change {
    Stopped,
    Unreachable,
    ReachableAfter(Duration),
}

impl PeerLog {
    /// Records a status request from `node`.
    pub fn record_request(&self, node: u64, is_stopping: bool) {
        if let Some(peer) = self.0.lock().get_mut(&node) {
            peer.is_stopping = is_stopping;
        }
    }

    /// Records the result of a status request to `node`.
    pub fn record_result(&self, node: u64, error: Option<&str>) {
        let change = self.0.lock().entry(node).or_default().update(error.is_none(), Instant::now());
        match change {
            None => {}
            Some(Change::Stopped) => tracing::info!(node, "peer has shut down"),
            Some(Change::Unreachable) => tracing::warn!(node, error, "peer unreachable"),
            Some(Change::ReachableAfter(down)) => {
                tracing::info!(node, down_ms = down.as_millis(), "peer reachable again");
            }
        }
    }
}

impl PeerState {
    fn update(&mut self, has_responded: bool, now: Instant) -> Option<Change> {
        if has_responded {
            self.has_responded = true;
            let since = self.failing_since.take()?;
            return std::mem::take(&mut self.is_down).then(|| Change::ReachableAfter(now - since));
        }
        let since = *self.failing_since.get_or_insert(now);
        let limit = if self.has_responded { DOWN_AFTER } else { NEVER_UP_AFTER };
        if self.is_down || (!self.is_stopping && now - since < limit) {
            return None;
        }
        self.is_down = true;
        Some(if self.is_stopping { Change::Stopped } else { Change::Unreachable })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outage_is_reported_once() {
        let mut peer = PeerState::default();
        let start = Instant::now();
        let back_after = |seconds| Some(Change::ReachableAfter(Duration::from_secs(seconds)));
        for (second, is_stopping, has_responded, expected) in [
            // The peer starts later than this node.
            (0, false, false, None),
            (20, false, false, None),
            (21, false, true, None),
            // One request fails.
            (22, false, false, None),
            (23, false, true, None),
            // The peer crashes.
            (24, false, false, None),
            (26, false, false, Some(Change::Unreachable)),
            (27, false, false, None),
            (30, false, true, back_after(6)),
            // The peer restarts gracefully.
            (31, true, true, None),
            (32, true, false, Some(Change::Stopped)),
            (40, false, false, None),
            (41, false, true, back_after(9)),
        ] {
            peer.is_stopping = is_stopping;
            let change = peer.update(has_responded, start + Duration::from_secs(second));
            assert_eq!(change, expected, "at second {second}");
        }
    }

    #[test]
    fn peer_that_never_responds_is_reported() {
        let mut peer = PeerState::default();
        let start = Instant::now();
        assert_eq!(peer.update(false, start), None);
        assert_eq!(peer.update(false, start + NEVER_UP_AFTER), Some(Change::Unreachable));
    }
}

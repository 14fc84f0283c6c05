//! What a node learns from the requests of its peers: where they are, and that they can reach it.
//!
//! A node that restarts on a new IP address calls its peers at once, while its name may resolve to
//! the old address for a long time. Its peers therefore remember the source address of its
//! requests, and try that address too when they connect to it. The address is only a hint: the
//! handshake decides whether it leads to the node.
//!
//! Only requests that [`crate::identity`] has accepted are recorded, so a copy of a node cannot
//! divert connections from the original while that one responds.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_core::locks::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// A process counts as moved only if it has sent nothing from its remembered address for this long.
/// Otherwise a peer with several source addresses would keep resetting the connections to it.
const MOVED_AFTER: Duration = Duration::from_secs(3);
/// How long a starting node waits for a peer to reach it. Kubernetes caches names for this long.
const REACHED_TIMEOUT: Duration = Duration::from_secs(30);

/// The remembered IP address of each peer, by node ID.
pub type PeerIps = BTreeMap<u64, IpAddr>;

#[derive(Default)]
pub struct Callers {
    state: Mutex<CallersState>,
    /// False if no peer is awaited. Saves each check of a leader lease from taking the lock.
    is_waiting: AtomicBool,
    ips: watch::Sender<PeerIps>,
    new_caller: Notify,
}

#[derive(Default)]
struct CallersState {
    /// Where each node calls from, and when it last did.
    sources: BTreeMap<u64, (Source, Instant)>,
    /// The nodes that must reach this process before it may lead, and when it stops waiting.
    awaited: BTreeMap<u64, Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Source {
    pub process_id: u64,
    /// `None` if there is no address to remember.
    pub ip: Option<IpAddr>,
}

impl Callers {
    /// Records a request. Calls `reconnect` if the node has restarted or moved, because the
    /// connections to it may then lead to an address that no longer responds.
    pub(crate) fn record(&self, node_id: u64, source: Source, reconnect: impl FnOnce()) {
        let mut state = self.state.lock();
        // Ignore a second address of a process that still uses its first. See `MOVED_AFTER`.
        if let Some((known, seen_at)) = state.sources.get(&node_id)
            && known.process_id == source.process_id
            && known.ip != source.ip
            && seen_at.elapsed() < MOVED_AFTER
        {
            return;
        }
        let previous = state.sources.insert(node_id, (source, Instant::now()));
        let is_unchanged = previous.is_some_and(|(known, _)| known == source);
        if is_unchanged {
            return;
        }
        state.awaited.remove(&node_id);
        drop(state);
        if let Some(ip) = source.ip {
            self.ips.send_if_modified(|ips| ips.insert(node_id, ip) != Some(ip));
            if previous.is_some() {
                reconnect();
            }
        }
        self.new_caller.notify_one();
    }

    /// Resolves after a node has called for the first time, or has restarted or moved.
    pub async fn new_caller(&self) {
        self.new_caller.notified().await;
    }

    pub fn ips(&self) -> watch::Receiver<PeerIps> {
        self.ips.subscribe()
    }

    /// Sets the addresses that an earlier run of this node remembered.
    pub fn restore_ips(&self, ips: PeerIps) {
        self.ips.send_replace(ips);
    }

    /// Keeps this node from leading until `node_id` has reached this process, for at most
    /// [`REACHED_TIMEOUT`].
    pub fn await_call(&self, node_id: u64) {
        let mut state = self.state.lock();
        if !state.sources.contains_key(&node_id) {
            state.awaited.insert(node_id, Instant::now() + REACHED_TIMEOUT);
            self.is_waiting.store(true, Ordering::Release);
        }
    }

    pub fn stop_awaiting(&self, node_id: u64) {
        self.state.lock().awaited.remove(&node_id);
    }

    /// A node that must still reach this process before it may lead.
    pub fn awaited_peer(&self) -> Option<u64> {
        if !self.is_waiting.load(Ordering::Acquire) {
            return None;
        }
        let mut state = self.state.lock();
        let now = Instant::now();
        for (node, _) in state.awaited.extract_if(.., |_, deadline| *deadline <= now) {
            tracing::warn!(node, "peer responds but cannot reach this node, no longer waiting");
        }
        self.is_waiting.store(!state.awaited.is_empty(), Ordering::Release);
        state.awaited.keys().next().copied()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    /// Records a request of node 2 from 10.0.0.`host`. Returns whether it resets the connections.
    fn call(callers: &Callers, process_id: u64, host: u8) -> bool {
        let mut is_reset = false;
        let source = Source { process_id, ip: Some([10, 0, 0, host].into()) };
        callers.record(2, source, || is_reset = true);
        is_reset
    }

    fn remembered(callers: &Callers) -> String {
        callers.ips.borrow()[&2].to_string()
    }

    #[tokio::test(start_paused = true)]
    async fn restart_or_move_resets_connections_once() {
        let callers = Callers::default();
        assert!(!call(&callers, 7, 1), "the first request should reset nothing");
        assert_eq!([call(&callers, 8, 2), call(&callers, 8, 2)], [true, false]);
        assert_eq!(remembered(&callers), "10.0.0.2");
        advance(MOVED_AFTER).await;
        assert_eq!([call(&callers, 8, 3), call(&callers, 8, 3)], [true, false]);
        assert_eq!(remembered(&callers), "10.0.0.3");
    }

    #[tokio::test(start_paused = true)]
    async fn peer_with_several_addresses_resets_nothing() {
        let callers = Callers::default();
        for _ in 0..10 {
            assert_eq!([call(&callers, 7, 1), call(&callers, 7, 2)], [false, false]);
            advance(MOVED_AFTER / 2).await;
        }
        assert_eq!(remembered(&callers), "10.0.0.1");
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_with_a_call_a_failure_or_the_timeout() {
        let callers = Callers::default();
        assert_eq!(callers.awaited_peer(), None);
        (2..=4).for_each(|node_id| callers.await_call(node_id));
        assert_eq!(callers.awaited_peer(), Some(2));
        call(&callers, 7, 1);
        assert_eq!(callers.awaited_peer(), Some(3));
        callers.stop_awaiting(3);
        advance(REACHED_TIMEOUT / 2).await;
        assert_eq!(callers.awaited_peer(), Some(4));
        advance(REACHED_TIMEOUT / 2).await;
        assert_eq!(callers.awaited_peer(), None);
        callers.await_call(2);
        assert_eq!(callers.awaited_peer(), None, "node 2 has already called");
    }
}

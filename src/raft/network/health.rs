//! Sends lease requests and probes, and reports what they show about each [link](crate::link).

use std::sync::Arc;
use std::time::Duration;

use boomerang_wire::peer;
use tokio::time::{Instant, timeout};

use super::remote::{CONNECT_TIMEOUT, Remote};
use super::{PeerNetwork, client};
use crate::link::{BLOCKED_AFTER, Link, LinkFault, PROBE_TICK, connection_failed};

impl PeerNetwork {
    /// Requests lease grants from a node. Returns `None` if the call fails or takes longer than a
    /// lease.
    pub(crate) async fn request_leases(
        &self,
        node_id: u64,
        requests: Vec<peer::LeaseRequest>,
    ) -> Option<peer::LeaseBatchResponse> {
        let remote = self.raft_remote(node_id).ok()?;
        remote.update_link(|link| link.record_lease_request(remote.failover.lease()));
        remote.check_reachable().ok()?;
        let mut client = client(&remote.connections().ok()?.control);
        self.count_message();
        let request = peer::LeaseBatchRequest { node_id: self.inner.node_id, requests };
        let sent_at = Instant::now();
        let result = timeout(remote.failover.lease(), client.request_leases(request)).await.ok()?;
        let response = result.as_ref().map(|response| response.get_ref());
        remote.update_link(|link| link.record_lease_result(response));
        match result {
            Ok(response) => {
                remote.link.lock().record_round_trip(sent_at.elapsed());
                let probe_bytes = remote.link.lock().start_probe();
                if let Some(bytes) = probe_bytes {
                    remote.general_runtime().spawn(remote.clone().probe(bytes));
                }
                Some(response.into_inner())
            }
            Err(status) => {
                tracing::debug!(node_id, error = %remote.record_failure(&status), "lease request failed");
                None
            }
        }
    }

    /// Whether the node needs a lease request now, even an empty one, to judge the link to it.
    pub(crate) fn is_watched(&self, node_id: u64) -> bool {
        self.remote(node_id).is_ok_and(|remote| remote.link.lock().is_watched())
    }

    /// Monitors the link to the node for a while, even if no request uses it.
    pub fn watch(&self, node_id: u64) {
        if let Ok(remote) = self.remote(node_id) {
            remote.link.lock().record_use();
        }
    }

    /// `None` also for this node, and for an unknown one.
    pub fn link_fault(&self, node_id: u64) -> Option<LinkFault> {
        self.inner.remotes.read().get(&node_id).cloned()?.link.lock().fault()
    }

    /// See [`Link::is_failing`]. False for this node, and for an unknown one.
    pub(crate) fn is_link_failing(&self, node_id: u64) -> bool {
        let remote = self.inner.remotes.read().get(&node_id).cloned();
        remote.is_some_and(|remote| remote.link.lock().is_failing(remote.failover))
    }

    /// `None` if the node is unknown, or this node's requests do not get through to it.
    pub(crate) fn round_trip(&self, node_id: u64) -> Option<Duration> {
        let remote = self.inner.remotes.read().get(&node_id).cloned()?;
        let link = remote.link.lock();
        link.reaches_peer().then(|| link.round_trip())
    }

    /// Whether this node's requests do not get through to the node.
    pub fn is_unreachable(&self, node_id: u64) -> bool {
        self.remote(node_id).is_ok_and(|remote| !remote.link.lock().reaches_peer())
    }

    /// How many nodes `node_id` cannot reach. `None` for a peer without an intact link to this
    /// node, because its report cannot arrive.
    pub fn broken_links(&self, node_id: u64) -> Option<u32> {
        if node_id == self.inner.node_id {
            return Some(self.count_links(|link| !link.reaches_peer()));
        }
        self.remote(node_id).ok()?.link.lock().peer_broken_links()
    }

    /// What this node reports to its peers for [`Self::broken_links`].
    pub(crate) fn doubtful_links(&self) -> u32 {
        self.count_links(Link::is_doubtful)
    }

    fn count_links(&self, counts: impl Fn(&Link) -> bool) -> u32 {
        let remotes = self.inner.remotes.read();
        let peers = remotes.values().filter(|remote| remote.node_id != self.inner.node_id);
        peers.map(|remote| u32::from(counts(&remote.link.lock()))).sum()
    }
}

impl Remote {
    fn update_link(&self, update: impl FnOnce(&mut Link)) {
        let mut link = self.link.lock();
        let was_blocked = link.fault() == Some(LinkFault::Blocked);
        update(&mut link);
        if !link.reaches_peer() {
            *self.forwarding.lock() = None;
        }
        let is_newly_blocked = !was_blocked && link.fault() == Some(LinkFault::Blocked);
        drop(link);
        if is_newly_blocked {
            tracing::warn!(node = self.node_id, "peer responds, but log entries cannot reach it");
        }
    }

    /// Runs on the same runtime as the connection, so that a busy runtime delays the ticks as much
    /// as the probe, and is not mistaken for a blocked link.
    async fn probe(self: Arc<Self>, bytes: usize) {
        let request = peer::Probe { padding: vec![0; bytes].into() };
        let send = async {
            let Ok(connections) = self.connections() else { return false };
            let result = client(&connections.appends).probe(request).await;
            !result.as_ref().is_err_and(connection_failed)
        };
        let mut send = std::pin::pin!(send);
        let ticks =
            self.failover.extend(BLOCKED_AFTER + CONNECT_TIMEOUT).div_duration_f32(PROBE_TICK);
        for _ in 0..ticks as u32 {
            let result = timeout(PROBE_TICK, &mut send).await;
            if result == Ok(true) {
                return self.update_link(|link| link.end_probe(true));
            }
            self.update_link(|link| link.record_probe_tick(self.failover));
            let has_failed = result == Ok(false);
            if has_failed {
                break;
            }
        }
        self.update_link(|link| link.end_probe(false));
    }
}

//! The client side of the peer network, which carries Raft messages to replicas on other nodes.
//!
//! [`PeerNetwork`] holds the address of each node, as provided by the cluster crate, and five
//! connections to it. The connections are opened lazily and shared by all groups. Each carries one
//! kind of traffic, to avoid head-of-line blocking:
//!
//! ```text
//!   control     votes, leases, heartbeats, transfers, status   small and latency-critical
//!   appends     pipelined log entries, probes                  one long-lived stream per group
//!   snapshots   the rows of whole shards, backup pages         limited only by bandwidth
//!   requests    non-Raft traffic: migrations, relayed callbacks
//!   forwarding  the requests of clients                        see [`crate::forwarding`]
//! ```
//!
//! - [`remote`]: the connections to one node
//! - [`health`]: lease requests and probes, and what they show about each link
//! - [`replica_client`]: openraft's client for one replica, which sends votes and transfers
//! - [`append`], [`commit_index`], [`heartbeats`]: log entries and heartbeats
//! - [`snapshot`]: the transfer of snapshots
//!
//! openraft does not cancel calls. When it stops replicating to a replica, it ends the requests,
//! and polls and discards the responses until they end too. It also waits for votes, heartbeats and
//! transfers beyond their deadlines. Every wait for a peer in this module therefore needs its own
//! timeout. Otherwise a silent peer would stop a group's heartbeats, or keep a stopped group's log
//! open forever.
//!
//! Every network failure is reported as `Unreachable`, which makes openraft back off before it
//! retries.

mod append;
mod commit_index;
mod health;
mod heartbeats;
mod remote;
mod replica_client;
mod snapshot;

pub use self::replica_client::{GroupNetwork, ReplicaClient};

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

use boomerang_base::opaque::Opaque;
use boomerang_core::GroupId;
use boomerang_core::locks::RwLock;
use boomerang_wire::peer::peer_client::PeerClient;
use futures::Stream;
use openraft::errors::{RPCError, Unreachable};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tonic::Status;

use self::remote::{Connections, Remote, Runtimes};
use crate::FailoverTimeout;
use crate::callers::{Callers, Source};
use crate::dial::Dial;
use crate::forwarding::ForwardingConnection;
use crate::gate::RaftGate;
use crate::identity::{PeerChannel, PeerIdentity};
use crate::peer_messages::MESSAGE_BYTES_MAX;
use crate::types::TypeConfig;

/// No further request is sent on a stream while its in-flight requests total at least this size.
/// [`PeerNetwork::limit_in_flight`] may lower it.
const IN_FLIGHT_BYTES_MAX: usize = 4 * 1024 * 1024;

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

fn unreachable(reason: impl std::fmt::Display) -> Unreachable<TypeConfig> {
    Unreachable::from_string(reason)
}

fn status_to_unreachable(status: &Status) -> Unreachable<TypeConfig> {
    unreachable(format!("{:?}: {}", status.code(), status.message()))
}

/// The addresses of the other nodes and the connections to them. Cheap to clone.
#[derive(Clone)]
pub struct PeerNetwork {
    inner: Arc<Opaque<NetworkInner>>,
}

struct NetworkInner {
    identity: Arc<PeerIdentity>,
    /// This node's ID. Sending a message to this ID fails.
    node_id: u64,
    /// `None` in single-node mode.
    dial: Option<Arc<dyn Dial>>,
    /// Set by [`PeerNetwork::run_urgent_on`]. For the reason, see [`boomerang_base::threads`].
    runtimes: OnceLock<Runtimes>,
    /// Set by [`PeerNetwork::set_failover_timeout`].
    failover: OnceLock<FailoverTimeout>,
    /// See [`IN_FLIGHT_BYTES_MAX`].
    in_flight_bytes_max: AtomicUsize,
    /// Number of append, heartbeat, lease, vote and transfer requests sent. Responses are not
    /// counted.
    messages: Arc<AtomicU64>,
    remotes: RwLock<BTreeMap<u64, Arc<Remote>>>,
    gate: RaftGate,
    callers: Arc<Callers>,
}

impl PeerNetwork {
    /// Creates the network of node `node_id`, initially without peers. `dial` opens its
    /// connections.
    pub fn new(cluster: &str, node_id: u64, dial: Arc<dyn Dial>) -> Self {
        Self::build(cluster, node_id, Some(dial))
    }

    /// Creates a network for single-node mode, which cannot connect to peers.
    pub fn single_node(cluster: &str, node_id: u64) -> Self {
        Self::build(cluster, node_id, None)
    }

    fn build(cluster: &str, node_id: u64, dial: Option<Arc<dyn Dial>>) -> Self {
        let remotes = RwLock::default();
        Self {
            inner: Arc::new(Opaque::new(NetworkInner {
                identity: Arc::new(PeerIdentity::new(cluster, node_id)),
                node_id,
                dial,
                runtimes: OnceLock::new(),
                failover: OnceLock::new(),
                in_flight_bytes_max: AtomicUsize::new(IN_FLIGHT_BYTES_MAX),
                messages: Arc::default(),
                remotes,
                gate: RaftGate::default(),
                callers: Arc::default(),
            })),
        }
    }

    pub fn gate(&self) -> &RaftGate {
        &self.inner.gate
    }

    pub fn callers(&self) -> &Arc<Callers> {
        &self.inner.callers
    }

    /// Total number of Raft requests sent to other nodes.
    pub fn messages(&self) -> u64 {
        self.inner.messages.load(Relaxed)
    }

    fn count_message(&self) {
        self.inner.messages.fetch_add(1, Relaxed);
    }

    /// Assigns the control connections and other latency-critical work to the `urgent` runtime, and
    /// the remaining connections to the current runtime. Must be called at most once, before the
    /// network is used.
    pub fn run_urgent_on(&self, urgent: &Handle) {
        let runtimes = Runtimes { urgent: urgent.clone(), general: Handle::current() };
        assert!(self.inner.runtimes.set(runtimes).is_ok(), "the urgent runtime is already set");
    }

    /// Replaces the default. Must be called at most once, before the network is used.
    pub fn set_failover_timeout(&self, failover: FailoverTimeout) {
        assert!(
            self.inner.failover.set(failover).is_ok(),
            "the failover timeout is already in use"
        );
    }

    /// Divides `bytes` among the append streams of `groups` groups. A stream can always send one
    /// request, so that no group waits for another.
    pub fn limit_in_flight(&self, bytes: usize, groups: usize) {
        self.inner.in_flight_bytes_max.fetch_min(bytes.div_ceil(groups), Relaxed);
    }

    pub fn failover_timeout(&self) -> FailoverTimeout {
        *self.inner.failover.get_or_init(FailoverTimeout::default)
    }

    /// The runtime for latency-critical work. Its threads never wait for the disk.
    pub fn urgent_runtime(&self) -> Handle {
        self.inner.runtimes.get().map_or_else(Handle::current, |runtimes| runtimes.urgent.clone())
    }

    /// Spawns latency-critical work that leases and elections depend on.
    pub(crate) fn spawn_urgent(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.urgent_runtime().spawn(future);
    }

    /// The other nodes whose addresses are known.
    pub(crate) fn peer_ids(&self) -> Vec<u64> {
        let remotes = self.inner.remotes.read();
        remotes.keys().copied().filter(|node_id| *node_id != self.inner.node_id).collect()
    }

    /// Returns the forwarding connection, unless the node is unknown or unreachable.
    pub(crate) fn direct_to(&self, node_id: u64) -> Option<PeerChannel> {
        let remote = self.remote(node_id).ok()?;
        let Connections { endpoint, dialer, .. } = remote.connections().ok()?;
        let mut link = remote.link.lock();
        if !link.reaches_peer() {
            return None;
        }
        link.record_use();
        let connect = |executor| PeerChannel {
            channel: endpoint
                .clone()
                .executor(executor)
                .connect_with_connector_lazy(dialer.clone()),
            identity: remote.identity.clone(),
            to: node_id,
            proxy_to: None,
        };
        let open = || ForwardingConnection::open(remote.general_runtime(), connect);
        Some(remote.forwarding.lock().get_or_insert_with(open).channel.clone())
    }

    /// Sets the address (`host:port`) of a node. If it has changed, in-flight appends, heartbeats
    /// and snapshots to the old address fail.
    pub fn set(&self, node_id: u64, address: &str) {
        let mut remotes = self.inner.remotes.write();
        if remotes.get(&node_id).is_some_and(|existing| existing.address == address) {
            return;
        }
        self.replace(&mut remotes, node_id, address);
    }

    /// Records an accepted request that came from `ip`, and reconnects if [`Callers::record`] asks
    /// for it. Ignores nodes without a known address.
    pub(crate) fn record_caller(&self, node_id: u64, process_id: u64, ip: Option<IpAddr>) {
        let Ok(remote) = self.remote(node_id) else { return };
        // Remember the IP only if the address is a host name, whose DNS record may be stale.
        let ip = ip.filter(|_| remote.address.parse::<SocketAddr>().is_err());
        self.inner.callers.record(node_id, Source { process_id, ip }, || {
            let mut remotes = self.inner.remotes.write();
            if !remote.removed.is_cancelled() {
                self.replace(&mut remotes, node_id, &remote.address);
            }
        });
    }

    /// Gives up the existing connections to the node, if any.
    fn replace(&self, remotes: &mut BTreeMap<u64, Arc<Remote>>, node_id: u64, address: &str) {
        let remote = Remote::new(self, node_id, address);
        if let Some(previous) = remotes.insert(node_id, Arc::new(remote)) {
            previous.removed.cancel();
        }
    }

    /// Stops sending to `node_id` until its address is set again.
    pub fn remove(&self, node_id: u64) {
        if let Some(previous) = self.inner.remotes.write().remove(&node_id) {
            previous.removed.cancel();
        }
    }

    pub fn address(&self, node_id: u64) -> Option<String> {
        let remotes = self.inner.remotes.read();
        remotes.get(&node_id).map(|remote| remote.address.clone())
    }

    /// Returns the connection for non-Raft requests. Must be called within the runtime that will
    /// drive it.
    pub fn requests_to(&self, node_id: u64) -> Result<PeerChannel, String> {
        self.channel(node_id, |connections| &connections.requests)
    }

    /// Like [`Self::requests_to`], but returns the connection for bulk transfers.
    pub fn snapshots_to(&self, node_id: u64) -> Result<PeerChannel, String> {
        self.channel(node_id, |connections| &connections.snapshots)
    }

    /// Returns the control connection, which keeps working while the main runtime is blocked.
    pub fn control_to(&self, node_id: u64) -> Result<PeerChannel, String> {
        self.channel(node_id, |connections| &connections.control)
    }

    fn channel(
        &self,
        node_id: u64,
        select: fn(&Connections) -> &PeerChannel,
    ) -> Result<PeerChannel, String> {
        let channel =
            self.remote(node_id).and_then(|remote| Ok(select(remote.connections()?).clone()));
        channel.map_err(|error| error.to_string())
    }

    pub fn cluster(&self) -> &str {
        self.inner.identity.cluster()
    }

    pub fn identity(&self) -> &Arc<PeerIdentity> {
        &self.inner.identity
    }

    /// Returns openraft's network factory for one group.
    pub fn for_group(&self, group: GroupId) -> GroupNetwork {
        GroupNetwork::new(self.clone(), group)
    }

    /// Like [`Self::remote`], but fails while the gate is closed.
    fn raft_remote(&self, node_id: u64) -> Result<Arc<Remote>, Unreachable<TypeConfig>> {
        if !self.inner.gate.is_open() {
            return Err(unreachable("this node's store is not verified"));
        }
        self.remote(node_id)
    }

    fn remote(&self, node_id: u64) -> Result<Arc<Remote>, Unreachable<TypeConfig>> {
        if node_id == self.inner.node_id {
            return Err(unreachable(format!("node {node_id} is this node, not a peer")));
        }
        let remotes = self.inner.remotes.read();
        remotes
            .get(&node_id)
            .cloned()
            .ok_or_else(|| unreachable(format!("no address is known for node {node_id}")))
    }
}

pub(crate) fn client(channel: &PeerChannel) -> PeerClient<PeerChannel> {
    PeerClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
}

/// Turns a channel into the body of a streaming request.
fn body<T: Send + 'static>(
    mut receiver: mpsc::Receiver<T>,
) -> impl Stream<Item = T> + Send + 'static {
    futures::stream::poll_fn(move |context| receiver.poll_recv(context))
}

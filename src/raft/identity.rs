//! Keeps other clusters, and second copies of a node, out of the peer network.
//!
//! Names, credentials, addresses and replica IDs can all be the same in two installations, and a
//! copied data directory is the same in every respect. Two random IDs tell them apart:
//!
//! - The [`ClusterId`], which is created when a cluster is bootstrapped or restored.
//! - The *process ID*, which a node creates each time it starts.
//!
//! [`PeerChannel`] sends both with every request, and [`crate::check_caller`] checks them before
//! any service sees the request. The request also names the process that it is meant for, so that a
//! node's connections to a peer cannot end up at two copies of that peer.
//!
//! A node that has not joined a cluster yet has no cluster ID. It can exchange statuses with the
//! members of any cluster, but no Raft messages.

use std::collections::BTreeMap;
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::locks::RwLock;
use boomerang_faults::Fault;
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

/// Holds `CLUSTER_NAME/CLUSTER_ID/NODE_ID/PROCESS_ID`. The cluster ID may be empty.
const CALLER_HEADER: &str = "boomerang-caller";
/// Holds the ID of the process that last responded to the caller as the called node, if any has.
const CALLEE_HEADER: &str = "boomerang-callee";
/// Holds the ID of the node to which the receiver should pass the request on.
pub(crate) const PROXY_HEADER: &str = "boomerang-proxy-to";
/// The methods that work while only one side has a cluster ID.
const OPEN_METHODS: [&str; 2] =
    ["/boomerang.peer.Nodes/Status", "/boomerang.peer.Recovery/Execute"];
/// A process counts as alive for this long after it has responded to a status request.
const PROCESS_ALIVE_FOR: Duration = Duration::from_secs(3);

/// The node ID of a caller that is not a running node, such as `boomerang doctor`.
pub const NO_NODE: u64 = 0;
/// The status code with which a node rejects a caller from another cluster.
pub const OTHER_CLUSTER: Code = Code::PermissionDenied;
/// The status code with which a node rejects a second process that has a live node's ID.
pub const NODE_ID_IN_USE: Code = Code::AlreadyExists;

/// Identifies one installation. Written as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct ClusterId(pub u64);

impl ClusterId {
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Whether two nodes, or a node and etcd, are known to belong to different clusters.
    pub fn conflict(ours: Option<Self>, theirs: Option<Self>) -> Option<(Self, Self)> {
        ours.zip(theirs).filter(|_| !Self::same(ours, theirs))
    }

    /// Whether both have the same ID, or both have none.
    pub fn same(ours: Option<Self>, theirs: Option<Self>) -> bool {
        ours == theirs || (ours.and(theirs).is_some() && Fault::AdmitForeignNodes.is_on())
    }
}

impl std::fmt::Display for ClusterId {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

impl FromStr for ClusterId {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        u64::from_str_radix(text, 16).map(Self)
    }
}

impl From<ClusterId> for String {
    fn from(id: ClusterId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for ClusterId {
    type Error = ParseIntError;

    fn try_from(text: String) -> Result<Self, ParseIntError> {
        text.parse()
    }
}

/// This process's identity, and the processes that it knows to be running the other nodes.
pub struct PeerIdentity {
    cluster: String,
    cluster_id: OnceLock<ClusterId>,
    node_id: u64,
    process_id: u64,
    header: RwLock<http::HeaderValue>,
    /// For each node, the process that last responded at its address, and when.
    processes: RwLock<BTreeMap<u64, (u64, Instant)>>,
    process_rejected: Notify,
}

struct Caller<'a> {
    cluster: &'a str,
    cluster_id: Option<ClusterId>,
    node_id: u64,
    process_id: u64,
}

impl<'a> Caller<'a> {
    fn parse(header: &'a http::HeaderValue) -> Option<Self> {
        let mut parts = header.to_str().ok()?.split('/');
        Some(Self {
            cluster: parts.next()?,
            cluster_id: parts.next()?.parse().ok(),
            node_id: parts.next()?.parse().ok()?,
            process_id: parts.next()?.parse().ok()?,
        })
    }

    fn to_header(&self) -> http::HeaderValue {
        let Self { cluster, cluster_id, node_id, process_id } = self;
        let cluster_id = cluster_id.map(String::from).unwrap_or_default();
        let text = format!("{cluster}/{cluster_id}/{node_id}/{process_id}");
        text.try_into().expect("a cluster name has only printable characters")
    }
}

impl PeerIdentity {
    pub fn new(cluster: &str, node_id: u64) -> Self {
        let process_id = random::new_rng().random();
        let header = Caller { cluster, cluster_id: None, node_id, process_id }.to_header();
        Self {
            cluster: cluster.to_owned(),
            cluster_id: OnceLock::new(),
            node_id,
            process_id,
            header: RwLock::new(header),
            processes: RwLock::default(),
            process_rejected: Notify::new(),
        }
    }

    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// `None` until this node has joined or created a cluster.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id.get().copied()
    }

    /// Has no effect if an ID is already set.
    pub fn set_cluster_id(&self, id: ClusterId) {
        let caller = Caller {
            cluster: &self.cluster,
            cluster_id: Some(*self.cluster_id.get_or_init(|| id)),
            node_id: self.node_id,
            process_id: self.process_id,
        };
        *self.header.write() = caller.to_header();
    }

    pub fn process_id(&self) -> u64 {
        self.process_id
    }

    /// Records that this process has just responded at the node's address.
    pub fn record_process(&self, node_id: u64, process_id: u64) {
        self.processes.write().insert(node_id, (process_id, Instant::now()));
    }

    /// Resolves after a caller was rejected as a second process. The caller may simply have
    /// restarted, which the next status request to its node reveals.
    pub async fn process_rejected(&self) {
        self.process_rejected.notified().await;
    }

    /// Rejects a request from another cluster, from a second copy of a node, or for another
    /// process. Otherwise returns the caller's node ID and process ID.
    pub(crate) fn check(
        &self,
        headers: &http::HeaderMap,
        method: &str,
    ) -> Result<(u64, u64), Status> {
        let caller = headers.get(CALLER_HEADER).and_then(Caller::parse).ok_or_else(|| {
            Status::failed_precondition(format!("{CALLER_HEADER}: is missing or malformed"))
        })?;
        if caller.cluster != self.cluster {
            return Err(Status::failed_precondition(format!(
                "this node belongs to cluster '{}', not '{}'",
                self.cluster, caller.cluster
            )));
        }
        let cluster_id = self.cluster_id();
        if let Some((ours, theirs)) = ClusterId::conflict(cluster_id, caller.cluster_id) {
            let reason = format!("node {} has cluster ID {ours}, not {theirs}", self.node_id);
            return Err(Status::new(OTHER_CLUSTER, reason));
        }
        let is_open_method = OPEN_METHODS.contains(&method);
        if !ClusterId::same(cluster_id, caller.cluster_id) && !is_open_method {
            return Err(Status::unavailable("one of the two nodes has not joined the cluster yet"));
        }
        let known = self.processes.read().get(&caller.node_id).copied();
        // A silent process may only be paused. Its successor can request statuses, but takes part
        // in Raft only once it responds at the node's address.
        let is_in_use = known.is_some_and(|(process_id, responded_at)| {
            process_id != caller.process_id
                && (!is_open_method || responded_at.elapsed() <= PROCESS_ALIVE_FOR)
        });
        if is_in_use && !Fault::AdmitClones.is_on() {
            self.process_rejected.notify_one();
            let reason = format!("another process responds as node {}", caller.node_id);
            return Err(Status::new(NODE_ID_IN_USE, reason));
        }
        let is_for_other = headers.get(CALLEE_HEADER).is_some_and(|callee| {
            callee.to_str().ok().and_then(|id| id.parse().ok()) != Some(self.process_id)
        });
        if is_for_other && !is_open_method && !Fault::AdmitClones.is_on() {
            let reason = format!("the request is for another process of node {}", self.node_id);
            return Err(Status::failed_precondition(reason));
        }
        Ok((caller.node_id, caller.process_id))
    }

    /// Sets the headers of a request to the node `to`.
    fn identify(&self, to: u64, headers: &mut http::HeaderMap) {
        headers.insert(CALLER_HEADER, self.header.read().clone());
        match self.processes.read().get(&to) {
            Some((process_id, _)) => headers.insert(CALLEE_HEADER, (*process_id).into()),
            None => headers.remove(CALLEE_HEADER),
        };
    }
}

/// A connection to another node that names the caller in every request.
#[derive(Clone)]
pub struct PeerChannel {
    pub channel: Channel,
    pub identity: Arc<PeerIdentity>,
    /// The ID of the other node.
    pub to: u64,
    /// If set, the other node is a proxy that passes each request on to this node.
    pub proxy_to: Option<u64>,
}

impl Service<http::Request<Body>> for PeerChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = <Channel as Service<http::Request<Body>>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        if let Some(node_id) = self.proxy_to {
            request.headers_mut().insert(PROXY_HEADER, node_id.into());
        }
        self.identity.identify(self.to, request.headers_mut());
        self.channel.call(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOTE: &str = "/boomerang.peer.Peer/Vote";

    fn node(cluster: &str, cluster_id: Option<u64>, node_id: u64) -> PeerIdentity {
        let identity = PeerIdentity::new(cluster, node_id);
        if let Some(id) = cluster_id {
            identity.set_cluster_id(ClusterId(id));
        }
        identity
    }

    fn call(from: &PeerIdentity, to: &PeerIdentity, method: &str) -> Code {
        let mut headers = http::HeaderMap::new();
        from.identify(to.node_id, &mut headers);
        let result = to.check(&headers, method);
        result.map_or_else(|status| status.code(), |_| Code::Ok)
    }

    #[test]
    fn raft_message_reaches_only_the_process_that_last_responded() {
        let [caller, original, copy] = [1, 2, 2].map(|node_id| node("prod", Some(7), node_id));
        caller.record_process(2, copy.process_id());
        assert_eq!(call(&caller, &copy, VOTE), Code::Ok);
        assert_eq!(call(&caller, &original, VOTE), Code::FailedPrecondition);
        assert_eq!(call(&caller, &original, OPEN_METHODS[0]), Code::Ok);
    }

    #[test]
    fn raft_messages_need_the_same_cluster_id() {
        let member = node("prod", Some(7), 1);
        for (case, peer, status, vote) in [
            ("member", node("prod", Some(7), 2), Code::Ok, Code::Ok),
            ("other ID", node("prod", Some(8), 2), OTHER_CLUSTER, OTHER_CLUSTER),
            ("no ID yet", node("prod", None, 2), Code::Ok, Code::Unavailable),
            (
                "other name",
                node("test", Some(7), 2),
                Code::FailedPrecondition,
                Code::FailedPrecondition,
            ),
        ] {
            for (from, to) in [(&peer, &member), (&member, &peer)] {
                assert_eq!(call(from, to, OPEN_METHODS[0]), status, "{case}");
                assert_eq!(call(from, to, VOTE), vote, "{case}");
            }
        }
        assert!(member.check(&http::HeaderMap::new(), OPEN_METHODS[0]).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn second_process_is_rejected_while_the_first_responds() {
        let peer = node("prod", Some(7), 1);
        let original = node("prod", Some(7), 3);
        let clone = node("prod", Some(7), 3);
        peer.record_process(3, original.process_id());
        assert_eq!(call(&original, &peer, VOTE), Code::Ok);
        assert_eq!(call(&clone, &peer, OPEN_METHODS[0]), NODE_ID_IN_USE);
        tokio::time::sleep(2 * PROCESS_ALIVE_FOR).await;
        assert_eq!(call(&clone, &peer, OPEN_METHODS[0]), Code::Ok);
        assert_eq!(call(&clone, &peer, VOTE), NODE_ID_IN_USE);
        peer.record_process(3, clone.process_id());
        assert_eq!(call(&clone, &peer, VOTE), Code::Ok);
        assert_eq!(call(&original, &peer, VOTE), NODE_ID_IN_USE);
    }
}

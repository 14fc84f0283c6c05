//! The connection on which a node forwards its clients' requests to one peer.
//!
//! If the [link](crate::link) to the peer is silent or blocked:
//!
//! - The connection is closed, which fails the requests that are in flight on it.
//! - New requests go through another peer, which [proxies](PeerNetwork::proxy) them.

use std::time::Duration;

use boomerang_core::causes::find_cause;
use futures::future::BoxFuture;
use rand::seq::SliceRandom;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::PeerNetwork;
use crate::identity::{NODE_ID_IN_USE, PeerChannel};

/// Timeout for a forwarded request. A leader takes at most ten seconds to commit an entry or to
/// report an unknown outcome, so this must be longer.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);

/// Whether a call that failed with `status` certainly did not reach its handler.
pub fn was_not_sent(status: &Status) -> bool {
    find_cause::<tonic::ConnectError>(status).is_some()
        || matches!(status.code(), Code::FailedPrecondition | NODE_ID_IN_USE)
}

pub(crate) struct ForwardingConnection {
    pub channel: PeerChannel,
    _close_on_drop: DropGuard,
}

impl ForwardingConnection {
    /// `connect` must spawn the tasks of the connection with the executor that it is given.
    pub fn open(runtime: Handle, connect: impl FnOnce(ClosableExecutor) -> PeerChannel) -> Self {
        let closed = CancellationToken::new();
        let channel = connect(ClosableExecutor { runtime, closed: closed.clone() });
        Self { channel, _close_on_drop: closed.drop_guard() }
    }
}

/// Runs the Tokio tasks of one connection until `closed` is cancelled.
pub(crate) struct ClosableExecutor {
    runtime: Handle,
    closed: CancellationToken,
}

impl hyper::rt::Executor<BoxFuture<'static, ()>> for ClosableExecutor {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        self.runtime.spawn(self.closed.clone().run_until_cancelled_owned(task));
    }
}

impl PeerNetwork {
    /// Returns a path for the requests that this node makes on behalf of its clients. Fails if
    /// neither the node nor any proxy can be reached.
    pub fn forward_to(&self, node_id: u64) -> Option<PeerChannel> {
        if let Some(channel) = self.direct_to(node_id) {
            return Some(channel);
        }
        // At random, so that a retry can find a proxy that does reach the node.
        let mut proxies = self.peer_ids();
        proxies.shuffle(&mut boomerang_base::random::new_rng());
        let channel = proxies.into_iter().find_map(|proxy| self.direct_to(proxy))?;
        Some(PeerChannel { proxy_to: Some(node_id), ..channel })
    }

    /// Passes a peer's request on to the node `target`, and never to another proxy.
    pub(crate) async fn proxy(
        self,
        target: http::HeaderValue,
        request: http::Request<Body>,
    ) -> http::Response<Body> {
        let not_sent = || Status::failed_precondition("the proxy cannot reach the node either");
        let node_id = target.to_str().ok().and_then(|text| text.parse().ok());
        let Some(channel) = node_id.and_then(|node_id| self.direct_to(node_id)) else {
            return not_sent().into_http();
        };
        channel.oneshot(request).await.unwrap_or_else(|error| {
            let status = Status::from_error(error.into());
            if was_not_sent(&status) { not_sent() } else { status }.into_http()
        })
    }
}

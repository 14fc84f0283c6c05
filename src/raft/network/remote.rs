//! The connections to one node at one address. They are opened on first use.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_core::locks::Mutex;
use openraft::errors::Unreachable;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Endpoint;

use super::heartbeats::HeartbeatBatcher;
use super::{PeerNetwork, status_to_unreachable, unreachable};
use crate::FailoverTimeout;
use crate::callers::PeerIps;
use crate::dial::{Dial, Dialer};
use crate::forwarding::ForwardingConnection;
use crate::identity::{PeerChannel, PeerIdentity};
use crate::link::{Link, connection_failed};
use crate::types::TypeConfig;

/// Like the other timeouts for a response, it is [extended](FailoverTimeout::extend).
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum delay before reconnecting after a connection failure. Shorter than the heartbeat
/// interval.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Interval between HTTP/2 pings. A connection that has died silently is detected after this
/// interval plus [`KEEPALIVE_TIMEOUT`].
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The runtimes that drive the connections.
#[derive(Clone)]
pub(super) struct Runtimes {
    /// Drives the control connections, on threads reserved for latency-critical work.
    pub urgent: Handle,
    /// Drives all other connections.
    pub general: Handle,
}

/// A peer node at a specific address.
pub(super) struct Remote {
    pub identity: Arc<PeerIdentity>,
    pub node_id: u64,
    pub address: String,
    ips: watch::Receiver<PeerIps>,
    dial: Option<Arc<dyn Dial>>,
    runtimes: Option<Runtimes>,
    pub failover: FailoverTimeout,
    messages: Arc<AtomicU64>,
    connections: OnceLock<Connections>,
    pub link: Mutex<Link>,
    /// Locked after `link`.
    pub forwarding: Mutex<Option<ForwardingConnection>>,
    /// Time of the last connection failure.
    failed_at: Mutex<Option<Instant>>,
    /// Cancelled when the node is removed, restarts or changes its address.
    pub removed: CancellationToken,
}

pub(super) struct Connections {
    pub endpoint: Endpoint,
    pub dialer: Dialer,
    pub control: PeerChannel,
    pub appends: PeerChannel,
    pub snapshots: PeerChannel,
    pub requests: PeerChannel,
    pub heartbeats: HeartbeatBatcher,
}

impl Remote {
    pub(super) fn new(network: &PeerNetwork, node_id: u64, address: &str) -> Self {
        Self {
            identity: network.inner.identity.clone(),
            node_id,
            address: address.to_owned(),
            ips: network.inner.callers.ips(),
            dial: network.inner.dial.clone(),
            runtimes: network.inner.runtimes.get().cloned(),
            failover: network.failover_timeout(),
            messages: network.inner.messages.clone(),
            connections: OnceLock::new(),
            link: Mutex::default(),
            forwarding: Mutex::default(),
            failed_at: Mutex::new(None),
            removed: CancellationToken::new(),
        }
    }

    pub(super) fn general_runtime(&self) -> Handle {
        self.runtimes.as_ref().map_or_else(Handle::current, |runtimes| runtimes.general.clone())
    }

    /// Fails fast after a recent connection failure. Otherwise every group would try to connect to
    /// an unreachable node for every heartbeat.
    pub(super) fn check_reachable(&self) -> Result<(), Unreachable<TypeConfig>> {
        let failed_at = *self.failed_at.lock();
        match failed_at.filter(|at| at.elapsed() < RECONNECT_DELAY) {
            Some(_) => Err(unreachable("a connection to the node failed recently")),
            None => Ok(()),
        }
    }

    /// Converts the status of a failed call, and records the time if the connection itself failed.
    pub(super) fn record_failure(&self, status: &Status) -> Unreachable<TypeConfig> {
        if connection_failed(status) {
            *self.failed_at.lock() = Some(Instant::now());
        }
        status_to_unreachable(status)
    }

    /// Returns the connections to this node, creating them on first use. Must be called within the
    /// runtime that will drive them.
    pub(super) fn connections(&self) -> Result<&Connections, Unreachable<TypeConfig>> {
        if let Some(connections) = self.connections.get() {
            return Ok(connections);
        }
        let dial =
            self.dial.clone().ok_or_else(|| unreachable("this node runs in single-node mode"))?;
        let dialer = Dialer {
            dial,
            node_id: self.node_id,
            address: self.address.clone(),
            ips: self.ips.clone(),
        };
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))
            .map_err(|error| {
                unreachable(format!("invalid peer address '{}': {error}", self.address))
            })?
            .connect_timeout(self.failover.extend(CONNECT_TIMEOUT))
            .http2_reset_stream_duration(dialer.dial.reset_stream_duration())
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(self.failover.extend(KEEPALIVE_TIMEOUT))
            .keep_alive_while_idle(true);
        // A connection is driven by the runtime in which it was created.
        let connect = |runtime: Option<&Handle>| {
            let _entered = runtime.map(Handle::enter);
            PeerChannel {
                channel: endpoint.connect_with_connector_lazy(dialer.clone()),
                identity: self.identity.clone(),
                to: self.node_id,
                proxy_to: None,
            }
        };
        let urgent = self.runtimes.as_ref().map(|runtimes| &runtimes.urgent);
        let general = self.runtimes.as_ref().map(|runtimes| &runtimes.general);
        let control = connect(urgent);
        Ok(self.connections.get_or_init(|| Connections {
            heartbeats: {
                let _entered = urgent.map(Handle::enter);
                let time_limit = self.failover.heartbeat_interval();
                HeartbeatBatcher::start(control.clone(), self.messages.clone(), time_limit)
            },
            control,
            appends: connect(general),
            snapshots: connect(general),
            requests: connect(general),
            endpoint: endpoint.clone(),
            dialer: dialer.clone(),
        }))
    }
}

//! Tests a destination by connecting to it as an attempt would, without delivering anything.
//!
//! A test uses new connections, under the address guard and the socket budget. It does not use a
//! relay node, and neither waits for nor affects in-flight limits and circuit breakers.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{Callback, Failure, NamespaceId, Protocol, UrlParts};
use tokio::time::timeout;

use crate::connect::ConnectorError;
use crate::failures::{self, SendError};
use crate::relay::ProbeTarget;
use crate::{Callbacks, Transports};

/// More than a broker's handshake timeout, and less than a client's default request timeout, so
/// that the caller learns the cause.
const TIME_LIMIT: Duration = Duration::from_secs(8);

/// Unlike [`Callbacks`], has no reference to the job runner, so the service can own it.
pub struct DestinationTester(Arc<Transports>);

impl Callbacks {
    pub fn destination_tester(&self) -> DestinationTester {
        DestinationTester(self.inner.transports.clone())
    }
}

impl DestinationTester {
    /// Returns a message that describes the checks and their limits.
    pub async fn test(
        &self,
        namespace: NamespaceId,
        callback: &Callback,
    ) -> Result<String, Failure> {
        let target = UrlParts::new(callback.endpoint.address()).origin();
        let result =
            timeout(TIME_LIMIT, Box::pin(self.connect(namespace, callback, &target))).await;
        result.unwrap_or_else(|_| Err(failures::response_timeout(&target, TIME_LIMIT)))
    }

    async fn connect(
        &self,
        namespace: NamespaceId,
        callback: &Callback,
        target: &str,
    ) -> Result<String, Failure> {
        let endpoint = &callback.endpoint;
        let cannot_connect = |error: ConnectorError| failures::cannot_connect(target, &*error);
        match (&*self.0, callback.protocol) {
            (Transports::Sockets(sockets), protocol) if protocol.is_broker() => {
                let found = sockets.broker.check(namespace, callback).await?;
                return Ok(format!(
                    "The broker accepted the connection and any credentials, and {found}. Nothing \
                     was published, so the permission to publish was not checked."
                ));
            }
            (Transports::Sockets(sockets), Protocol::Http) => {
                sockets.http.check(namespace, endpoint.as_str()).await.map_err(cannot_connect)?;
            }
            (Transports::Sockets(sockets), Protocol::Grpc) => {
                sockets.grpc.check(namespace, endpoint).await.map_err(cannot_connect)?;
            }
            (transports, _) => {
                let probe = ProbeTarget::new(callback);
                transports.probe(namespace, &probe).await.map_err(SendError::into_failure)?;
            }
        }
        let tls = if target.starts_with("https://") { " and verified its certificate" } else { "" };
        Ok(match callback.protocol {
            Protocol::Udp => format!(
                "The address {target} is allowed and has a route. UDP has no connections, so \
                 whether a receiver listens there was not checked."
            ),
            Protocol::Http => format!(
                "Connected to {target}{tls}. No request was sent, so the path, headers and \
                 secrets were not checked."
            ),
            _ => format!(
                "Connected to {target}{tls}. No request was sent, so whether the receiver accepts \
                 callbacks was not checked."
            ),
        })
    }
}

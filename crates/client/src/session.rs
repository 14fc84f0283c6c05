//! A connection's session: opened by a handshake, refreshed in the background, and renewed if the
//! node no longer knows it.
//!
//! Nodes keep sessions in memory and expire them. The client refreshes a session after half of its
//! remaining lifetime, which tolerates slow responses and small clock skew. Large skew is harmless
//! too: a request that is rejected because its session has expired is retried in a new session (see
//! [`super::router`]).

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use boomerang_core::locks::Mutex;

use super::connection::Connection;
use super::error::unexpected;
use super::{ClientError, Options};
use boomerang_core::{ClientNumber, InstantMs, NamespaceId, Owner};
use boomerang_wire::proto::{SessionRefreshRequest, boomerang_envelope::Payload};
use boomerang_wire::responses::ResponseStatus;

/// Minimum delay between refreshes, regardless of the expiry time that the node reports.
const REFRESH_DELAY_MIN: Duration = Duration::from_millis(20);
/// Used if the session has already expired by the local clock. The local clock and the node's clock
/// then disagree, so the real lifetime is unknown.
const REFRESH_DELAY_SKEWED: Duration = Duration::from_secs(10);
/// Used after a failed refresh on a connection that is still open.
const REFRESH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Bounds the timer, since nodes may grant sessions of any length.
const REFRESH_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Session state from the handshake response.
#[derive(Debug, Clone, Default)]
pub(super) struct Session {
    pub id: String,
    /// Incremented for each session opened on this connection. 0 means that none is open yet.
    pub number: u64,
    /// Expiry time by the node's clock. 0 if not reported.
    pub expires_at_ms: InstantMs,
    /// The number of nodes in the cluster. 0 if not reported.
    pub nodes: u32,
    /// The owner of tasks created in this session. `None` if not reported.
    pub owner: Option<Owner>,
    /// Whether the node forwards requests for shards that it does not lead, instead of redirecting
    /// them.
    pub forwards: bool,
}

/// What the client has learned about the cluster. Shared by all connections.
#[derive(Debug, Default)]
pub(super) struct ClusterInfo {
    /// The number of nodes. 0 if not reported.
    pub nodes: AtomicU32,
    /// The owner of tasks that this client creates.
    pub owner: OnceLock<Owner>,
    /// Addresses at which a node has been reached.
    pub reached: Mutex<BTreeSet<String>>,
}

impl ClusterInfo {
    pub fn is_cluster(&self) -> bool {
        self.nodes.load(Ordering::Relaxed) > 1
    }
}

/// Opens a session on the connection, replacing any previous one.
pub(super) async fn open(connection: &Connection, options: &Options) -> Result<(), ClientError> {
    // Not a permanent error, because a token file can be missing or empty while it is replaced.
    let handshake = options
        .handshake(!connection.session().forwards)
        .map_err(|error| ClientError::connect(connection.address(), error))?;
    let response = connection.call(Payload::AuthHandshake(handshake)).await?;
    check(&response)?;
    let Payload::AuthResponse(response) = response else {
        return Err(unexpected("wrong response type for a handshake"));
    };
    connection.update_session(|session| {
        session.id = response.session_id;
        session.number += 1;
        session.expires_at_ms = response.expires_at_ms;
        session.nodes = response.nodes;
        let client = ClientNumber(response.client_number);
        let namespace = NamespaceId(response.namespace_number);
        session.owner = (response.client_number > 0).then_some(Owner { client, namespace });
    });
    Ok(())
}

/// Replaces the session numbered `expired_number`, unless another Tokio task has already done so.
pub(super) async fn renew(
    connection: &Connection,
    options: &Options,
    expired_number: u64,
) -> Result<(), ClientError> {
    let _guard = connection.renewing.lock().await;
    if connection.session_number() != expired_number {
        return Ok(());
    }
    open(connection, options).await
}

/// Extends the session.
pub(super) async fn refresh(connection: &Connection) -> Result<(), ClientError> {
    let number = connection.session_number();
    let response = connection.call(Payload::SessionRefresh(SessionRefreshRequest {})).await?;
    check(&response)?;
    let Payload::SessionRefreshResponse(response) = response else {
        return Err(unexpected("wrong response type for a session refresh"));
    };
    connection.update_session(|session| {
        if session.number == number {
            session.expires_at_ms = response.new_expires_at_ms;
        }
    });
    Ok(())
}

/// Refreshes the session, or renews it if it has expired, until the connection closes.
pub(super) async fn keep_alive(connection: Arc<Connection>, options: Arc<Options>) {
    let mut delay = refresh_delay(connection.session().expires_at_ms, now_ms());
    loop {
        tokio::select! {
            () = connection.wait_closed() => return,
            () = tokio::time::sleep(delay) => {}
        }
        let session = connection.session();
        let mut result = refresh(&connection).await;
        // Whatever the node's reason for rejecting the refresh, a new session is the remedy.
        if matches!(result, Err(ClientError::Server { .. })) {
            result = renew(&connection, &options, session.number).await;
        }
        delay = match result {
            Ok(()) => refresh_delay(connection.session().expires_at_ms, now_ms()),
            Err(_) => REFRESH_RETRY_DELAY,
        };
    }
}

/// Returns an error unless the response status is `OK`.
pub(super) fn check(response: &Payload) -> Result<(), ClientError> {
    match ResponseStatus::from_payload(response) {
        Some(status) => ClientError::check(status),
        None => Err(unexpected("received a request instead of a response")),
    }
}

fn refresh_delay(expires_at_ms: InstantMs, now_ms: InstantMs) -> Duration {
    if expires_at_ms == 0 {
        return REFRESH_DELAY_MAX;
    }
    match expires_at_ms.checked_sub(now_ms) {
        None | Some(0) => REFRESH_DELAY_SKEWED,
        Some(remaining_ms) => {
            Duration::from_millis(remaining_ms / 2).clamp(REFRESH_DELAY_MIN, REFRESH_DELAY_MAX)
        }
    }
}

pub(super) fn now_ms() -> InstantMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refresh_delay_is_half_the_remaining_lifetime() {
        assert_eq!(refresh_delay(61_000, 1_000), Duration::from_secs(30));
        assert_eq!(refresh_delay(1_002, 1_000), REFRESH_DELAY_MIN);
        assert_eq!(
            refresh_delay(1_000, 9_000),
            REFRESH_DELAY_SKEWED,
            "clock skew must not cause a busy loop"
        );
        assert_eq!(refresh_delay(0, 9_000), REFRESH_DELAY_MAX);
        assert_eq!(refresh_delay(u64::MAX, 0), REFRESH_DELAY_MAX);
    }
}

//! Fetches and caches the shard map.
//!
//! The map is first fetched after a handshake reports more than one node. It is refreshed after a
//! `NOT_LEADER` response, after a lost connection, and when it is old. A stale map is harmless: a
//! node that is not the leader rejects the request and names the leader.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use boomerang_wire::proto;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{Detail, Status};
use boomerang_wire::responses::{Execution, RejectReason};
use tokio::time::{Instant, timeout_at};

use super::decision::execution_of;
use super::shard_map::ShardMap;
use super::{Router, back_off, new_backoff};
use crate::error::unexpected;
use crate::{ClientError, session};

/// A map this recent is not refetched, so requests that fail together cause only one fetch.
const MAP_REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(25);
const MAP_AGE_MAX: Duration = Duration::from_secs(30);

impl Router {
    pub(super) fn cached_map(&self) -> Option<Arc<ShardMap>> {
        self.map.read().clone()
    }

    /// Refreshes the cached map, if there is one, in the background.
    pub(super) fn refresh_map_if_older(self: &Arc<Self>, age_max: Duration) {
        let is_old = self.map.read().as_ref().is_some_and(|map| map.fetched_at.elapsed() > age_max);
        if is_old && !self.refreshing.swap(true, Relaxed) {
            let router = self.clone();
            tokio::spawn(async move {
                router.refresh_map(Instant::now(), router.seed.deadline()).await;
                router.refreshing.store(false, Relaxed);
            });
        }
    }

    /// Returns the cached map, or fetches it if there is none. An old map is still returned while
    /// it is refreshed in the background.
    pub(super) async fn map(
        self: &Arc<Self>,
        deadline: Instant,
    ) -> Result<Arc<ShardMap>, ClientError> {
        if let Some(map) = self.cached_map() {
            self.refresh_map_if_older(MAP_AGE_MAX);
            return Ok(map);
        }
        Box::pin(self.fetch_map(Instant::now(), deadline)).await
    }

    /// Fetches the map unless it has been fetched since `stale_at`. Errors are ignored: if the
    /// problem persists, the request that needs the map reports it.
    pub(super) async fn refresh_map(&self, stale_at: Instant, deadline: Instant) {
        let _ = Box::pin(self.fetch_map(stale_at, deadline)).await;
    }

    async fn fetch_map(
        &self,
        stale_at: Instant,
        deadline: Instant,
    ) -> Result<Arc<ShardMap>, ClientError> {
        let timed_out = || ClientError::Timeout { after: self.options.request_timeout };
        let _guard = timeout_at(deadline, self.fetching.lock()).await.map_err(|_| timed_out())?;
        if let Some(map) = self.cached_map()
            && (map.fetched_at > stale_at || map.fetched_at.elapsed() < MAP_REFRESH_INTERVAL_MIN)
        {
            return Ok(map);
        }
        let fetched_at = Instant::now();
        let response =
            timeout_at(deadline, self.request_map(deadline)).await.map_err(|_| timed_out())??;
        let map =
            Arc::new(ShardMap::new(response, fetched_at)?.keep_newer_slots(self.cached_map()));
        self.seed.set_advertised(&map.addresses);
        self.forwarding.set_advertised(&map.addresses);
        *self.map.write() = Some(map.clone());
        Ok(map)
    }

    async fn request_map(
        &self,
        deadline: Instant,
    ) -> Result<proto::GetShardMapResponse, ClientError> {
        let mut has_renewed_session = false;
        let mut backoff = new_backoff();
        loop {
            let connection = self.seed.connection(deadline).await?;
            let session_number = connection.session_number();
            // If the node stops responding, start over as soon as another one is connected.
            let replaced = async {
                connection.wait_until_unresponsive().await;
                self.seed.connection(deadline).await
            };
            let response = tokio::select! {
                biased;
                response = connection.call(proto::GetShardMapRequest {}.into()) => response,
                Ok(_) = Box::pin(replaced) => continue,
            };
            let response = match response {
                // Without a map, the caller's request cannot have been sent yet. Retry, because
                // `ConnectionLost` would wrongly tell the caller that the outcome is unknown.
                Err(ClientError::ConnectionLost { .. }) if self.cached_map().is_none() => {
                    back_off(&mut backoff, None, deadline).await;
                    continue;
                }
                response => response?,
            };
            match (response, has_renewed_session) {
                (Payload::GetShardMapResponse(response), _)
                    if response.status == Status::Ok as i32 =>
                {
                    return Ok(response);
                }
                (response, false)
                    if execution_of(&response)
                        == Execution::NotExecuted(RejectReason::NoSession) =>
                {
                    has_renewed_session = true;
                    session::renew(&connection, &self.options, session_number).await?;
                }
                (response, _) => {
                    session::check(&response)?;
                    return Err(unexpected("wrong response type for a shard map request"));
                }
            }
        }
    }

    /// Fetches the current shard map.
    pub async fn fresh_map(&self) -> Result<Arc<ShardMap>, ClientError> {
        self.fetch_map(Instant::now(), self.seed.deadline()).await
    }

    /// Records the leader named in a redirect. Returns whether the map changed.
    pub fn record_leader(&self, detail: &Detail) -> bool {
        let mut map = self.map.write();
        map.as_mut().is_some_and(|map| Arc::make_mut(map).record_leader(detail))
    }
}

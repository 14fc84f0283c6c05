//! Forwards the outcomes of attempts that were still in flight when their shard changed leader. The
//! node that dispatched an attempt sends its outcome to the new leader, which settles it, that is,
//! replicates it through the Raft log.

use std::sync::OnceLock;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::{GroupId, JitteredBackoff};
use boomerang_dispatch::NextLeader;
use boomerang_dispatch::propose::{Proposal, Proposer};
use boomerang_schema::codec;
use boomerang_shard::Settle;
use boomerang_wire::peer::OutcomeRequest;
use boomerang_wire::peer::nodes_client::NodesClient;
use futures::FutureExt;
use futures::future::BoxFuture;
use rand::RngExt;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::Cluster;
use crate::error::RequestError;

/// Timeout for one forwarding request. It is longer than the ten seconds that the leader's proposer
/// waits for an entry to be applied. A leader that is still applying its log may take longer, in
/// which case the request is retried.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Forwards outcomes to other nodes and settles the outcomes received from them.
pub struct OutcomeForwarder {
    cluster: Cluster,
    /// Set during startup. Outcomes received before then are rejected.
    proposer: OnceLock<Proposer>,
}

impl OutcomeForwarder {
    pub fn new(cluster: Cluster) -> Self {
        Self { cluster, proposer: OnceLock::new() }
    }

    pub fn set_proposer(&self, proposer: Proposer) {
        let _ = self.proposer.set(proposer);
    }

    /// Settles the attempt if this node leads the shard. Idempotent.
    pub async fn store(&self, group: GroupId, settle: Settle) -> Result<(), RequestError> {
        let proposer =
            self.proposer.get().ok_or_else(|| RequestError::failed("the node is starting"))?;
        proposer.submit_and_wait(group, Proposal::Settle(settle)).await?;
        Ok(())
    }

    async fn forward_once(&self, group: GroupId, settle: &Settle) -> Result<(), RequestError> {
        let leader = self
            .cluster
            .leader(group)
            .ok_or_else(|| RequestError::failed("the shard has no leader"))?;
        if leader.node_id == self.cluster.node_id() {
            return self.store(group, settle.clone()).await;
        }

        let settle = codec::encode(self.cluster.groups().formats().write_format(), settle).into();
        let request = OutcomeRequest { group: group.0.into(), settle };
        let mut client = NodesClient::new(self.cluster.requests_to(leader.node_id)?);
        timeout(RESPONSE_TIMEOUT, client.outcome(request)).await??;
        Ok(())
    }
}

impl NextLeader for OutcomeForwarder {
    fn report_outcome(
        &self,
        group: GroupId,
        settle: Settle,
        time_limit: Duration,
    ) -> BoxFuture<'_, ()> {
        let forward = async move {
            let mut backoff = JitteredBackoff::new(BACKOFF_MIN, BACKOFF_MAX);
            while let Err(error) = self.forward_once(group, &settle).await {
                tracing::debug!(shard = %group, task = %settle.id, %error, "cannot forward attempt outcome to the new leader, retrying");
                sleep(backoff.next(random::new_rng().random())).await;
            }
        };
        let deadline = Instant::now() + time_limit;
        async move {
            if timeout_at(deadline, forward).await.is_err() {
                tracing::warn!(shard = %group, "gave up forwarding attempt outcome, the new leader will deliver it again");
            }
        }
        .boxed()
    }
}

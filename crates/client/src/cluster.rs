//! Cluster administration: nodes, shards and replica placement.
//!
//! Callers only display the results, so those are returned as protobuf messages without conversion.

use super::error::unexpected;
use super::{Client, ClientError};
use boomerang_core::{ShardId, Slots};
use boomerang_wire::proto::cluster_request::Action;
use boomerang_wire::proto::cluster_response::Body;
use boomerang_wire::proto::{
    CancelRebalance, ClockRepair, ClusterGroupsRequest, ClusterNodes, ClusterNodesRequest,
    ClusterRequest, ClusterVerifyRequest, CompactNode, CompactionProgress, CountOverdue,
    DeliveryResumed, DrainNode, Erasure, ErasuresRequest, MoveReplica, OkToStop, OverdueCounts,
    OverduePosition, RaftGroups, Rebalance, RebalanceStatus, RebalanceStatusRequest, RepairClock,
    ReplicaComparison, ResealSecrets, ResumeDelivery, SecretsKeyRequest, SecretsKeyStatus,
    SecretsResealed, SkipEntry, SkippedEntry, StartErasure, StopCheck, TransferLeaders,
    UpgradeClusterRequest, resume_delivery::Overdue,
};

/// Extracts one variant from the body of a cluster response.
macro_rules! body {
    ($body:expr, $variant:ident) => {
        match $body {
            Some(Body::$variant(body)) => Ok(body),
            _ => Err(unexpected("wrong response type for the cluster request")),
        }
    };
}

impl Client {
    /// Lists the nodes, as seen by the node that responds.
    pub async fn cluster_nodes(&self) -> Result<ClusterNodes, ClientError> {
        body!(self.cluster_request(Action::Nodes(ClusterNodesRequest {})).await?, Nodes)
    }

    /// Lists the Raft groups and their replicas: one group per shard, including the system shard.
    pub async fn cluster_groups(&self) -> Result<RaftGroups, ClientError> {
        body!(self.cluster_request(Action::Groups(ClusterGroupsRequest {})).await?, Groups)
    }

    /// Makes every replica of a Raft group compute a digest of one range of its state at the same
    /// log entry. Group 0 is the system shard. `cursor` is empty, or the previous result's `next`.
    pub async fn verify_group(
        &self,
        group: u32,
        cursor: &str,
    ) -> Result<ReplicaComparison, ClientError> {
        let request = ClusterVerifyRequest { group, cursor: cursor.to_owned() };
        body!(self.cluster_request(Action::Verify(request)).await?, Verdict)
    }

    /// Resets a Raft group's replicated time to its leader's clock. That time normally never
    /// decreases, so it stays in the future after a leader's clock has run ahead. Group 0 is the
    /// system shard. With `dry_run`, only reports how far ahead the time is. `cursor` is empty, or
    /// the previous result's `next`. The repair is complete once `next` is empty.
    pub async fn repair_clock(
        &self,
        group: u32,
        dry_run: bool,
        cursor: &str,
    ) -> Result<ClockRepair, ClientError> {
        let request = RepairClock { group, dry_run, cursor: cursor.to_owned() };
        body!(self.cluster_request(Action::RepairClock(request)).await?, ClockRepair)
    }

    /// Resumes a Raft group's delivery, which is paused after a restore. Changes nothing if it is
    /// not paused. Call this for every group except 0, with the same `overdue`.
    pub async fn resume_delivery(
        &self,
        group: u32,
        overdue: Overdue,
    ) -> Result<DeliveryResumed, ClientError> {
        let request = ResumeDelivery { group, overdue: overdue.into() };
        body!(self.cluster_request(Action::ResumeDelivery(request)).await?, DeliveryResumed)
    }

    /// Counts one page of the tasks that [`Client::resume_delivery`] would affect. `after` is the
    /// previous page's `next`.
    pub async fn count_overdue(
        &self,
        group: u32,
        after: Option<OverduePosition>,
    ) -> Result<OverdueCounts, ClientError> {
        body!(
            self.cluster_request(Action::CountOverdue(CountOverdue { group, after })).await?,
            OverdueCounts
        )
    }

    /// Starts moving a replica from one node to another. Returns before the move completes.
    pub async fn move_replica(
        &self,
        shard: u16,
        from_node: u64,
        to_node: u64,
    ) -> Result<(), ClientError> {
        self.cluster_request(Action::Move(MoveReplica { shard: shard.into(), from_node, to_node }))
            .await
            .map(drop)
    }

    /// Starts moving all replicas off a node. Returns before the node is drained.
    pub async fn drain_node(&self, node_id: u64) -> Result<(), ClientError> {
        self.cluster_request(Action::Drain(DrainNode { node_id })).await.map(drop)
    }

    /// Allows a drained node to host replicas again.
    pub async fn undrain_node(&self, node_id: u64) -> Result<(), ClientError> {
        self.cluster_request(Action::Undrain(DrainNode { node_id })).await.map(drop)
    }

    /// Removes a permanently lost node from the cluster and frees its ID. Rejected while the node
    /// is reachable or still has replicas assigned to it.
    pub async fn forget_node(&self, node_id: u64) -> Result<(), ClientError> {
        self.cluster_request(Action::Forget(DrainNode { node_id })).await.map(drop)
    }

    /// Lists the shards that would not keep a quorum of healthy, caught-up voters without a node.
    pub async fn ok_to_stop(&self, node_id: u64) -> Result<StopCheck, ClientError> {
        let request = OkToStop { node_id, ..Default::default() };
        body!(self.cluster_request(Action::OkToStop(request)).await?, StopCheck)
    }

    /// Like [`Self::ok_to_stop`], for all nodes of a zone together.
    pub async fn ok_to_stop_zone(&self, zone: &str) -> Result<StopCheck, ClientError> {
        let request = OkToStop { zone: zone.to_owned(), ..Default::default() };
        body!(self.cluster_request(Action::OkToStop(request)).await?, StopCheck)
    }

    /// Starts to erase a namespace, or everything with a label. The cluster completes it.
    pub async fn start_erasure(&self, request: StartErasure) -> Result<Erasure, ClientError> {
        body!(self.cluster_request(Action::Erase(request)).await?, Erasure)
    }

    /// Lists the unfinished and the latest erasures, newest first.
    pub async fn erasures(&self) -> Result<Vec<Erasure>, ClientError> {
        let body = self.cluster_request(Action::Erasures(ErasuresRequest {})).await?;
        body!(body, Erasures).map(|list| list.erasures)
    }

    /// Tells how far a rotation of the `--secrets-key-file` key is.
    pub async fn secrets_key_status(&self) -> Result<SecretsKeyStatus, ClientError> {
        body!(self.cluster_request(Action::SecretsKey(SecretsKeyRequest {})).await?, SecretsKey)
    }

    /// Seals the secrets in the next few rows of a Raft group with the newest data key. `cursor` is
    /// empty, or the previous result's `next`.
    pub async fn reseal_secrets(
        &self,
        group: u32,
        cursor: &[u8],
    ) -> Result<SecretsResealed, ClientError> {
        let request = ResealSecrets { group, cursor: cursor.to_vec().into() };
        body!(self.cluster_request(Action::Reseal(request)).await?, Resealed)
    }

    /// Makes a node transfer its leaderships away until it restarts, or with `undo`, lets it lead
    /// again. Returns before leadership has moved.
    pub async fn transfer_leaders(&self, node_id: u64, undo: bool) -> Result<(), ClientError> {
        self.cluster_request(Action::TransferLeaders(TransferLeaders { node_id, undo }))
            .await
            .map(drop)
    }

    /// Returns the progress of the compaction that was last requested on a node. With `start`, it
    /// first starts one, unless one is running.
    pub async fn compact_node(
        &self,
        node_id: u64,
        start: bool,
    ) -> Result<CompactionProgress, ClientError> {
        body!(
            self.cluster_request(Action::Compact(CompactNode { node_id, start })).await?,
            Compaction
        )
    }

    /// Gets a stopped shard past the log entry that it cannot apply, by dropping that entry's
    /// requests.
    pub async fn skip_entry(&self, request: SkipEntry) -> Result<SkippedEntry, ClientError> {
        body!(self.cluster_request(Action::SkipEntry(request)).await?, SkippedEntry)
    }

    /// Sets the number of shards and starts redistributing the slots (the hash buckets of the data)
    /// evenly across them. Returns before the migration completes; see
    /// [`Client::rebalance_status`].
    pub async fn rebalance(&self, shards: u16) -> Result<(), ClientError> {
        self.cluster_request(Action::Rebalance(Rebalance { shards: shards.into() })).await.map(drop)
    }

    /// Returns the progress of the last rebalance.
    pub async fn rebalance_status(&self) -> Result<RebalanceStatus, ClientError> {
        let action = Action::RebalanceStatus(RebalanceStatusRequest {});
        body!(self.cluster_request(action).await?, RebalanceStatus)
    }

    /// Stops moving slots. The added shards stay, with the slots that they have received.
    pub async fn cancel_rebalance(&self) -> Result<(), ClientError> {
        self.cluster_request(Action::CancelRebalance(CancelRebalance {})).await.map(drop)
    }

    /// Switches the cluster to the newest storage format that all its nodes support. Afterwards,
    /// releases that do not support the format can no longer start.
    ///
    /// With `dry_run`, only reports what would happen. `lost_nodes` lists nodes that will never
    /// return; the upgrade does not wait for them. Returns the formats before and after, which are
    /// equal if there is no newer one.
    pub async fn upgrade_cluster(
        &self,
        dry_run: bool,
        lost_nodes: Vec<u64>,
    ) -> Result<(u32, u32), ClientError> {
        let response = self.call(UpgradeClusterRequest { dry_run, lost_nodes }).await?;
        Ok((response.from_format, response.to_format))
    }

    async fn cluster_request(&self, action: Action) -> Result<Option<Body>, ClientError> {
        Ok(self.call(ClusterRequest { action: Some(action) }).await?.body)
    }

    /// The shards currently led by the node at `address`, which must be the `host:port` that the
    /// cluster advertises.
    pub async fn shards_led_by(&self, address: &str) -> Result<Vec<ShardId>, ClientError> {
        Ok(self.router.fresh_map().await?.shards_led_by(address))
    }

    /// The current assignment of slots to shards. A slot is one of the 4,096 hash buckets of the
    /// data; a task's ID contains its slot.
    pub async fn slots(&self) -> Result<Slots, ClientError> {
        Ok(self.router.fresh_map().await?.slots.clone())
    }
}

//! The `Recovery` gRPC service, with which a surviving node executes the instructions of a
//! recovery.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::clock::Clock;
use boomerang_core::GroupId;
use boomerang_raft::ReplicaId;
use boomerang_raft::peer_service::internal;
use boomerang_raft::recover::{Revival, survey};
use boomerang_shard::{RaiseFence, Request as ShardRequest};
use boomerang_store::data_dir::{KEPT_PREFIX, save_copy};
use boomerang_wire::peer;
use boomerang_wire::peer::recovery_server::{Recovery, RecoveryServer};
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};

use super::plan::{NodeSurvey, Rebuild};
use crate::Cluster;
use crate::error::invalid_argument;

/// A request to a node. Every instruction is idempotent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Instruction {
    /// Returns a [`NodeSurvey`], and changes nothing.
    Survey,
    /// Stores the removed store IDs, and marks the node's replicas of `groups` as lost. Fails if
    /// the node leads one of them, or hears from one of those stores. With `keep_in`, it then
    /// copies its store to that subdirectory of its data directory.
    Stop { groups: BTreeSet<GroupId>, removed_stores: Vec<u64>, keep_in: Option<String> },
    /// Starts the group with `replica`, on this node, as its only voter.
    Revive { group: GroupId, replica: ReplicaId, term_above: u64, rebuild: Rebuild },
}

#[derive(Clone)]
pub struct RecoveryService {
    cluster: Cluster,
    clock: Arc<dyn Clock>,
    initial_shards: u16,
    data_dir: PathBuf,
    runtime: Handle,
}

impl RecoveryService {
    /// Instructions will be executed on the current runtime, which then also runs the revived
    /// groups.
    pub fn new(
        cluster: Cluster,
        clock: Arc<dyn Clock>,
        initial_shards: u16,
        data_dir: PathBuf,
    ) -> Self {
        Self { cluster, clock, initial_shards, data_dir, runtime: Handle::current() }
    }

    /// The gRPC server to add to the peer listener.
    pub fn server(self) -> RecoveryServer<Self> {
        RecoveryServer::new(self)
    }

    /// Returns the result as JSON. The caller retries only after the status `UNAVAILABLE`.
    async fn run(self, instruction: Instruction) -> Result<Vec<u8>, Status> {
        // The node reports its lineage once it has read its data directory.
        if self.cluster.lineage().report().is_none() {
            return Err(Status::unavailable("the node is starting"));
        }
        let survey = match instruction {
            Instruction::Survey => Some(self.survey().await?),
            Instruction::Stop { groups, removed_stores, keep_in } => {
                self.stop(&groups, &removed_stores).await?;
                if let Some(name) = keep_in {
                    self.keep_copy(&name).await?;
                }
                None
            }
            Instruction::Revive { group, replica, term_above, rebuild } => {
                self.revive(group, replica, term_above, rebuild).await?;
                None
            }
        };
        serde_json::to_vec(&survey).map_err(internal)
    }

    async fn survey(&self) -> Result<NodeSurvey, Status> {
        let cluster = &self.cluster;
        let groups = self.cluster.groups().clone();
        let replicas = blocking::spawn(move || survey(&groups)).await.map_err(internal)?;
        let table = cluster.table();
        Ok(NodeSurvey {
            store_id: cluster.lineage().store_id(),
            initial_shards: self.initial_shards,
            is_corrupt: cluster.groups().latent_corruption().is_some(),
            replicas: replicas.map_err(internal)?,
            table: Arc::unwrap_or_clone(table),
            addresses: cluster.nodes().into_iter().map(|node| (node.node_id, node.peer)).collect(),
            reachable: cluster.recent_statuses().into_keys().collect(),
            peer_stores: cluster.lineage().peer_stores(),
            removed_stores: cluster.removed_stores().all(),
            leader_term: cluster.highest_leader_term(),
        })
    }

    async fn stop(&self, ids: &BTreeSet<GroupId>, removed_stores: &[u64]) -> Result<(), Status> {
        let cluster = &self.cluster;
        let groups = self.cluster.groups();
        // Only a leader can tell that a group has a quorum again. Its followers cannot, because a
        // leader without a quorum keeps sending heartbeats.
        for group in groups.all() {
            if ids.contains(&group.id) && group.leads(Duration::ZERO).is_some() {
                let reason = format!("shard {} has a quorum again", group.id);
                return Err(Status::failed_precondition(reason));
            }
        }
        for (node, peer) in cluster.recent_statuses() {
            let store_id = peer.status.lineage.as_ref().map(|lineage| lineage.store_id);
            if store_id.is_some_and(|store_id| removed_stores.contains(&store_id)) {
                return Err(Status::failed_precondition(format!("node {node} has returned")));
            }
        }
        tracing::warn!(shards = ids.len(), "stopping replicas for 'boomerang recover'");
        cluster.removed_stores().add(removed_stores);
        cluster.removed_stores().save().await.map_err(internal)?;
        groups.mark_lost(Some(ids), Vec::new()).await.map_err(internal)
    }

    async fn keep_copy(&self, name: &str) -> Result<(), Status> {
        if name.strip_prefix(KEPT_PREFIX).is_none_or(|rest| rest.parse::<u64>().is_err()) {
            return Err(Status::invalid_argument("keep_in: is not the name of a kept store"));
        }
        let target = self.data_dir.join(name);
        tracing::warn!(path = %target.display(), "keeping the writes that the recovery discards");
        let data_dir = self.data_dir.clone();
        let store = self.cluster.lineage().writer().store().clone();
        let saved = blocking::spawn(move || save_copy(&data_dir, &store, &target)).await;
        saved.map_err(internal)?.map_err(internal)
    }

    async fn revive(
        &self,
        group: GroupId,
        replica: ReplicaId,
        term_above: u64,
        rebuild: Rebuild,
    ) -> Result<(), Status> {
        let cluster = &self.cluster;
        let initial_shards = self.initial_shards;
        // Under the old row, the new leader would add the old replicas back.
        let table = cluster.table();
        let assigned = table.get(&group).and_then(|row| row.replica_on(cluster.node_id()));
        if assigned.is_none_or(|assigned| assigned.replica != replica) {
            let reason = format!("the new placement of shard {group} has not arrived from etcd");
            return Err(Status::unavailable(reason));
        }
        let now_ms = self.clock.now_ms();
        let mut requests =
            rebuild.slot_repair.map(|repair| repair.requests(initial_shards)).unwrap_or_default();
        requests.push(ShardRequest::RaiseFence(RaiseFence { now_ms, initial_shards }));
        let revival = Revival { replica, term_above, last_log: rebuild.last_log, requests, now_ms };
        cluster.groups().revive(group, revival).await.map_err(internal)
    }
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn execute(
        &self,
        request: Request<peer::RecoveryRequest>,
    ) -> Result<Response<peer::RecoveryResponse>, Status> {
        let request = request.into_inner();
        let node_id = self.cluster.node_id();
        if request.node_id != node_id {
            let reason = format!("the address is used by node {node_id}");
            return Err(Status::failed_precondition(reason));
        }
        let instruction: Instruction =
            serde_json::from_slice(&request.step).map_err(invalid_argument)?;
        // A spawned instruction runs to its end even if the caller disconnects.
        let result =
            self.runtime.spawn(self.clone().run(instruction)).await.map_err(internal)??;
        Ok(Response::new(peer::RecoveryResponse { result: result.into() }))
    }
}

//! The cluster: its nodes, its groups, and where replicas are to be. For administrators.
//!
//! What a node shows of the cluster has no other form than the message: it is looked at, and nothing is made of it.

use super::error::unexpected;
use super::{Client, ClientError};
use boomerang_wire::proto::cluster_request::Ask;
use boomerang_wire::proto::cluster_response::Answer;
use boomerang_wire::proto::{
    ClockRepair, ClusterGroups, ClusterGroupsRequest, ClusterNodes, ClusterNodesRequest, ClusterRequest,
    ClusterVerdict, ClusterVerifyRequest, DrainNode, MoveReplica, Rebalance, RepairClock, UpgradeRequest,
    boomerang_envelope::Payload,
};

impl Client {
    /// The nodes, as the one that answers sees them.
    pub async fn cluster_nodes(&self) -> Result<ClusterNodes, ClientError> {
        match self.ask_cluster(Ask::Nodes(ClusterNodesRequest {})).await? {
            Some(Answer::Nodes(nodes)) => Ok(nodes),
            _ => Err(unexpected("the wrong kind of answer to a question about the nodes")),
        }
    }

    /// The groups and their replicas: the cluster's own, and one for each shard.
    pub async fn cluster_groups(&self) -> Result<ClusterGroups, ClientError> {
        match self.ask_cluster(Ask::Groups(ClusterGroupsRequest {})).await? {
            Some(Answer::Groups(groups)) => Ok(groups),
            _ => Err(unexpected("the wrong kind of answer to a question about the groups")),
        }
    }

    /// Has every replica of a group compute a digest of its state at the same entry. Group 0 is the cluster's own.
    pub async fn verify_group(&self, group: u32) -> Result<ClusterVerdict, ClientError> {
        match self.ask_cluster(Ask::Verify(ClusterVerifyRequest { group })).await? {
            Some(Answer::Verdict(verdict)) => Ok(verdict),
            _ => Err(unexpected("the wrong kind of answer to a question about replicas")),
        }
    }

    /// Sets the time of a group back to that of its leader's clock, after a clock that was wrong has carried it into the future. Group 0
    /// is the cluster's own. With `dry_run` it is only asked how far it is ahead.
    pub async fn repair_clock(&self, group: u32, dry_run: bool) -> Result<ClockRepair, ClientError> {
        match self.ask_cluster(Ask::RepairClock(RepairClock { group, dry_run })).await? {
            Some(Answer::ClockRepair(repair)) => Ok(repair),
            _ => Err(unexpected("the wrong kind of answer to a question about a time")),
        }
    }

    /// Decides that a replica goes from one node to another. Returns before it is there.
    pub async fn move_replica(&self, shard: u16, from_node: u64, to_node: u64) -> Result<(), ClientError> {
        self.ask_cluster(Ask::Move(MoveReplica { shard: shard.into(), from_node, to_node })).await.map(drop)
    }

    /// Decides that a node is to hold nothing. Returns before it does.
    pub async fn drain_node(&self, node_id: u64) -> Result<(), ClientError> {
        self.ask_cluster(Ask::Drain(DrainNode { node_id })).await.map(drop)
    }

    /// Decides that a node may hold replicas again.
    pub async fn undrain_node(&self, node_id: u64) -> Result<(), ClientError> {
        self.ask_cluster(Ask::Undrain(DrainNode { node_id })).await.map(drop)
    }

    /// Forgets a node that is gone for good; its number is free from then on. Refused while the node is there, or is to hold
    /// anything.
    pub async fn forget_node(&self, node_id: u64) -> Result<(), ClientError> {
        self.ask_cluster(Ask::Forget(DrainNode { node_id })).await.map(drop)
    }

    /// Decides that there are to be so many shards, and that slots are spread evenly over them. Returns before they are:
    /// [`Client::slots`] shows how far it is.
    pub async fn rebalance(&self, shards: u16) -> Result<(), ClientError> {
        self.ask_cluster(Ask::Rebalance(Rebalance { shards: shards.into() })).await.map(drop)
    }

    /// Has the cluster write in the newest format that all its nodes know: from then on, older releases do not start any more.
    /// With `dry_run` it is only asked what would happen. Nobody waits for what `lost_nodes` know, which do not come back. Returns the formats before and after, which are the same when there is
    /// nothing newer.
    pub async fn upgrade_cluster(&self, dry_run: bool, lost_nodes: Vec<u64>) -> Result<(u32, u32), ClientError> {
        let answer = self.call(UpgradeRequest { dry_run, lost_nodes }).await?;
        Ok((answer.from_format, answer.to_format))
    }

    async fn ask_cluster(&self, ask: Ask) -> Result<Option<Answer>, ClientError> {
        match self.request(Payload::ClusterRequest(ClusterRequest { ask: Some(ask) })).await? {
            Payload::ClusterResponse(answer) => Ok(answer.answer),
            _ => Err(unexpected("the wrong kind of answer to a question about the cluster")),
        }
    }
}

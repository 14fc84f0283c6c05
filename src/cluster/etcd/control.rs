//! The operator's commands that change placement, and this node's report on etcd.

use std::sync::Arc;

use boomerang_base::clock::wall_ms;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use etcd_client::TxnOp;
use tokio::sync::watch;

use super::client::{EtcdConnector, put, unchanged};
use super::controller::node_states;
use super::register::Registration;
use super::sync::{FAILOVER_GRACE, WatchHealth};
use super::view::{DrainRow, View};
use crate::Cluster;
use crate::error::{EtcdError, IdentityError};
use crate::plan::{MoveError, move_replica};

/// Why an operator's placement request failed.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error("node {0} not found")]
    UnknownNode(u64),
    #[error("node {0} is the last node that can host replicas")]
    LastNode(u64),
    #[error("node {0} is still running; stop it first")]
    StillRunning(u64),
    #[error("node {0} still has replicas assigned; drain it and wait until they have moved")]
    StillAssigned(u64),
    #[error(transparent)]
    CannotMove(#[from] MoveError),
    #[error("shard {0} is being moved or has no leader; try again later")]
    Moving(GroupId),
    #[error("the placement is static: replicas do not move")]
    Fixed,
    #[error("placement cannot be changed in single-node mode")]
    SingleNode,
    #[error("placement cannot be changed now: this node has not found its cluster in etcd")]
    NotRegistered,
    #[error("placement cannot be changed now: {0}")]
    Etcd(#[from] EtcdError),
}

/// Operator commands that change placement in etcd. Cheap to clone.
#[derive(Clone)]
pub struct EtcdControl {
    pub(crate) link: EtcdConnector,
    pub(crate) views: watch::Receiver<Arc<View>>,
    pub(crate) registration: watch::Receiver<Registration>,
    pub(crate) health: Arc<Mutex<WatchHealth>>,
    pub(crate) cluster: Cluster,
}

impl EtcdControl {
    /// This cluster's keys. The view is empty while etcd has those of another cluster.
    pub fn view(&self) -> Arc<View> {
        self.own_view().unwrap_or_default()
    }

    fn own_view(&self) -> Result<Arc<View>, ControlError> {
        let view = self.views.borrow().clone();
        if view.belongs_to(self.cluster.id()) { Ok(view) } else { Err(ControlError::NotRegistered) }
    }

    fn view_with_node(&self, node_id: u64) -> Result<Arc<View>, ControlError> {
        let view = self.own_view()?;
        view.ids.contains_key(&node_id).then_some(view).ok_or(ControlError::UnknownNode(node_id))
    }

    /// Why this node cannot register, if it keeps serving regardless.
    pub fn rejection(&self) -> Option<String> {
        match &*self.registration.borrow() {
            Registration::Excluded(EtcdError::Identity(IdentityError::OtherClusterInEtcd {
                ours,
                theirs,
            })) => Some(format!("etcd has the keys of cluster {theirs}, not of this one ({ours})")),
            Registration::Excluded(error) => Some(error.to_string()),
            _ => None,
        }
    }

    /// Whether this node is connected to an etcd member that has a leader.
    pub fn is_reachable(&self) -> bool {
        self.health.lock().is_watching
    }

    /// Why this node has no controller. A gap as short as a normal failover is not reported.
    pub fn controller_problem(&self) -> Option<String> {
        if let Some(reason) = self.rejection() {
            return Some(format!("this node cannot register, because {reason}"));
        }
        let missing_since = self.health.lock().controller_missing_since?;
        if missing_since.elapsed() < FAILOVER_GRACE {
            None
        } else if self.is_reachable() {
            Some("no node is the controller".to_owned())
        } else {
            Some("this node cannot reach etcd".to_owned())
        }
    }

    /// How many more nodes the shards need to have the configured number of replicas. A node that
    /// is down is not missing, but a drained one is.
    pub fn missing_nodes(&self) -> usize {
        let view = self.view();
        let replicas = view.config.as_ref().map_or(0, |config| usize::from(config.replicas));
        let nodes = self.cluster.nodes();
        let undrained = nodes.iter().filter(|node| !view.drains.contains(&node.node_id));
        replicas.saturating_sub(undrained.count())
    }

    /// Requests that all replicas be moved off the node and that no new ones be assigned to it.
    pub async fn drain(&self, node_id: u64) -> Result<(), ControlError> {
        let view = self.view_with_node(node_id)?;
        let mut remaining_nodes =
            view.nodes.keys().filter(|node| **node != node_id && !view.drains.contains(node));
        if remaining_nodes.next().is_none() {
            return Err(ControlError::LastNode(node_id));
        }
        let write = put(self.link.keys.drain(node_id), &DrainRow { since_ms: wall_ms() });
        self.link.connect().await?.commit([], [write]).await?;
        Ok(())
    }

    pub async fn undrain(&self, node_id: u64) -> Result<(), ControlError> {
        self.view_with_node(node_id)?;
        let write = TxnOp::delete(self.link.keys.drain(node_id), None);
        self.link.connect().await?.commit([], [write]).await?;
        Ok(())
    }

    /// Removes the node permanently.
    pub async fn forget(&self, node_id: u64) -> Result<(), ControlError> {
        let view = self.view_with_node(node_id)?;
        if view.nodes.contains_key(&node_id) {
            return Err(ControlError::StillRunning(node_id));
        }
        if view.table().values().any(|row| row.replica_on(node_id).is_some()) {
            return Err(ControlError::StillAssigned(node_id));
        }
        // This checks again that the node is down, because it may have just registered.
        if !self.link.connect().await?.forget_node(node_id).await? {
            return Err(ControlError::StillRunning(node_id));
        }
        Ok(())
    }

    /// Moves a voter manually. This writes the row directly, bypassing the controller. If the
    /// controller writes the same row concurrently, the later of the two transactions fails its
    /// revision check.
    pub async fn move_replica(
        &self,
        group: GroupId,
        from: u64,
        to: u64,
    ) -> Result<(), ControlError> {
        let view = self.own_view()?;
        let nodes = node_states(&view, &self.cluster, |_| false);
        let row = move_replica(&view.table(), &nodes, group, from, to)?;
        let key = self.link.keys.group(group);
        let condition = unchanged(key.clone(), view.groups[&group].mod_revision);
        if self.link.connect().await?.commit([condition], [put(key, &row)]).await?.is_none() {
            return Err(ControlError::Moving(group));
        }
        Ok(())
    }
}

//! This node's in-memory copy of the cluster's etcd keys. This module does no I/O.
//!
//! ```text
//!   /boomerang/<cluster>/
//!     cluster-id      the cluster ID                       written once
//!     config          format, shard count, replica count   written once
//!     ids/<node>      data directory ID, last addresses    written on registration
//!     nodes/<node>    present while the node is up         tied to the node's etcd lease
//!     drains/<node>   the node is draining                 written by an operator
//!     groups/<n>      the group's placement row            written by the controller
//!     removed/<store> the store may never register again   written by `boomerang recover`
//!     controller      the controller's node ID             tied to that node's etcd lease
//!     repair          the last node to start a repair      written by that node
//! ```
//!
//! Values are JSON, so that they are readable with `etcdctl`. Unknown keys and unparsable values
//! are logged and ignored, because a newer release may have written them.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_base::clock::wall_ms;
use boomerang_core::{GroupId, InstantMs};
use boomerang_raft::identity::ClusterId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{NodeInfo, PlacementRow, PlacementTable};

/// The newest etcd key format that this binary reads and writes.
pub const FORMAT: u32 = 1;

/// Cluster-wide settings, fixed at bootstrap.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Config {
    pub format: u32,
    pub shards: u16,
    pub replicas: u16,
}

/// The cluster that the keys belong to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRow {
    pub id: ClusterId,
    /// The IDs of the data directories that the cluster is being bootstrapped on. These may take
    /// the cluster ID from etcd, because no member has it yet. Empty if a member wrote the row.
    pub founders: Vec<String>,
}

/// A node ID's binding to a data directory. It outlives the node's lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRow {
    /// The ID of the data directory that holds this node ID.
    pub dir_id: String,
    /// The node's metadata from its last registration.
    pub node: NodeInfo,
}

/// A request to move all replicas off a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRow {
    pub since_ms: InstantMs,
}

/// Identifies the current controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControllerRow {
    pub node_id: u64,
}

/// Builds the etcd key names of one cluster.
#[derive(Debug, Clone)]
pub struct Keys {
    prefix: String,
}

impl Keys {
    pub fn new(cluster: &str) -> Self {
        Self { prefix: format!("/boomerang/{cluster}/") }
    }

    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    pub fn cluster_id(&self) -> String {
        format!("{}cluster-id", self.prefix)
    }

    pub fn config(&self) -> String {
        format!("{}config", self.prefix)
    }

    pub fn controller(&self) -> String {
        format!("{}controller", self.prefix)
    }

    pub fn repair(&self) -> String {
        format!("{}repair", self.prefix)
    }

    pub fn id(&self, node_id: u64) -> String {
        format!("{}ids/{node_id}", self.prefix)
    }

    pub fn ids_prefix(&self) -> String {
        format!("{}ids/", self.prefix)
    }

    pub fn node(&self, node_id: u64) -> String {
        format!("{}nodes/{node_id}", self.prefix)
    }

    pub fn nodes_prefix(&self) -> String {
        format!("{}nodes/", self.prefix)
    }

    pub fn drain(&self, node_id: u64) -> String {
        format!("{}drains/{node_id}", self.prefix)
    }

    pub fn removed(&self, store_id: u64) -> String {
        format!("{}removed/{store_id}", self.prefix)
    }

    pub fn group(&self, group: GroupId) -> String {
        format!("{}groups/{}", self.prefix, group.0)
    }

    pub fn groups_prefix(&self) -> String {
        format!("{}groups/", self.prefix)
    }
}

/// A value with its etcd creation and modification revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Versioned<T> {
    pub value: T,
    pub create_revision: i64,
    pub mod_revision: i64,
}

/// When this node first observed that another node was down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DownSince {
    pub since: Instant,
    pub since_ms: InstantMs,
}

#[derive(Debug, Clone, Default)]
pub struct View {
    /// etcd's revision when the keys were read. Later changes do not update it.
    pub read_revision: i64,
    pub cluster_id: Option<ClusterId>,
    pub config: Option<Config>,
    /// Every node that has claimed an ID, whether it is up or down.
    pub ids: BTreeMap<u64, IdRow>,
    /// The nodes that are up, that is, hold an etcd lease.
    pub nodes: BTreeMap<u64, NodeInfo>,
    pub drains: BTreeSet<u64>,
    pub removed_stores: BTreeSet<u64>,
    pub groups: BTreeMap<GroupId, Versioned<PlacementRow>>,
    pub controller: Option<Versioned<ControllerRow>>,
    /// Nodes that are in `ids` but not in `nodes`. Tracked locally, not stored in etcd.
    pub down: BTreeMap<u64, DownSince>,
}

/// A write to one key, or its deletion if `value` is `None`.
pub struct KeyChange<'a> {
    pub key: &'a [u8],
    pub value: Option<&'a [u8]>,
    pub create_revision: i64,
    pub mod_revision: i64,
}

impl View {
    pub fn apply(&mut self, keys: &Keys, change: &KeyChange<'_>) {
        let key = String::from_utf8_lossy(change.key);
        let Some(rest) = key.strip_prefix(keys.prefix()) else { return };
        match rest.split_once('/') {
            None if rest == "cluster-id" => {
                self.cluster_id = parse_value(change).map(|row: ClusterRow| row.id);
            }
            None if rest == "config" => self.config = parse_value(change),
            None if rest == "controller" => self.controller = parse_versioned(change),
            None if rest == "repair" => {}
            Some(("ids", node)) => {
                put_or_remove(&mut self.ids, node.parse().ok(), parse_value(change))
            }
            Some(("nodes", node)) => {
                put_or_remove(&mut self.nodes, node.parse().ok(), parse_value(change))
            }
            Some(("drains", node)) => {
                let Ok(node) = node.parse() else { return };
                if change.value.is_some() {
                    self.drains.insert(node);
                } else {
                    self.drains.remove(&node);
                }
            }
            Some(("groups", group)) => put_or_remove(
                &mut self.groups,
                group.parse().ok().map(GroupId),
                parse_versioned(change),
            ),
            // A removal is permanent, even if its key is deleted.
            Some(("removed", store)) => self.removed_stores.extend(store.parse::<u64>().ok()),
            _ => tracing::debug!(%key, "ignoring unknown etcd key"),
        }
    }

    /// Records the current time for nodes that have just gone down, and clears the nodes that are
    /// up again.
    pub fn update_down_nodes(&mut self) {
        let since = Instant::now();
        let since_ms = wall_ms();
        // After etcd has lost its data, a node can be in the rebuilt rows before it claims its ID.
        let replicas = self.groups.values().flat_map(|row| &row.value.replicas);
        let all_nodes = self.ids.keys().copied().chain(replicas.map(|replica| replica.node_id));
        let down_nodes: BTreeSet<u64> =
            all_nodes.filter(|node| !self.nodes.contains_key(node)).collect();
        self.down.retain(|node, _| down_nodes.contains(node));
        for node in down_nodes {
            self.down.entry(node).or_insert(DownSince { since, since_ms });
        }
    }

    /// Whether a node with this cluster ID may act on the keys. Before bootstrap, neither etcd nor
    /// the nodes have an ID.
    pub fn belongs_to(&self, id: Option<ClusterId>) -> bool {
        ClusterId::same(id, self.cluster_id) && (id.is_some() || self.groups.is_empty())
    }

    pub fn table(&self) -> PlacementTable {
        self.groups.iter().map(|(group, row)| (*group, row.value.clone())).collect()
    }

    /// Every node that has claimed an ID, whether up or down, with its latest metadata.
    pub fn known_nodes(&self) -> BTreeMap<u64, NodeInfo> {
        let last_registered = self.ids.iter().map(|(node, row)| (*node, row.node.clone()));
        last_registered.chain(self.nodes.iter().map(|(node, info)| (*node, info.clone()))).collect()
    }
}

fn put_or_remove<K: Ord, V>(map: &mut BTreeMap<K, V>, key: Option<K>, value: Option<V>) {
    let Some(key) = key else { return };
    match value {
        Some(value) => drop(map.insert(key, value)),
        None => drop(map.remove(&key)),
    }
}

fn parse_value<T: DeserializeOwned>(change: &KeyChange<'_>) -> Option<T> {
    let bytes = change.value?;
    let parsed = serde_json::from_slice(bytes);
    if let Err(error) = &parsed {
        let key = String::from_utf8_lossy(change.key);
        tracing::warn!(%key, %error, "ignoring unparsable etcd value");
    }
    parsed.ok()
}

fn parse_versioned<T: DeserializeOwned>(change: &KeyChange<'_>) -> Option<Versioned<T>> {
    Some(Versioned {
        value: parse_value(change)?,
        create_revision: change.create_revision,
        mod_revision: change.mod_revision,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(view: &mut View, key: &str, value: Option<&str>) {
        let key = format!("/boomerang/c/{key}");
        let change = KeyChange {
            key: key.as_bytes(),
            value: value.map(str::as_bytes),
            create_revision: 3,
            mod_revision: 7,
        };
        view.apply(&Keys::new("c"), &change);
    }

    #[test]
    fn view_tracks_puts_and_deletes() {
        let node = |zone: &str| {
            format!(
                r#"{{"node_id":2,"peer":"p","tcp":"t","http":"h","zone":"{zone}","version":"1","format_known":18}}"#
            )
        };
        let mut view = View::default();
        apply(&mut view, "config", Some(r#"{"format":1,"shards":4,"replicas":3}"#));
        apply(&mut view, "ids/2", Some(&format!(r#"{{"dir_id":"f","node":{}}}"#, node("old"))));
        view.update_down_nodes();
        assert!(view.down.contains_key(&2));
        apply(&mut view, "nodes/2", Some(&node("new")));
        view.update_down_nodes();
        assert!(view.down.is_empty());
        assert_eq!(
            (view.config.as_ref().unwrap().shards, view.known_nodes()[&2].zone.as_str()),
            (4, "new")
        );
        let row =
            r#"{"epoch":2,"replicas":[{"replica":1,"node_id":2,"voter":true}],"next_replica":2}"#;
        apply(&mut view, "groups/3", Some(row));
        assert_eq!(
            (view.table()[&GroupId(3)].epoch, view.groups[&GroupId(3)].mod_revision),
            (2, 7)
        );
        apply(&mut view, "drains/2", Some(r#"{"since_ms":1}"#));
        assert!(view.drains.contains(&2));
        apply(&mut view, "removed/20", Some("{}"));
        assert_eq!(view.removed_stores, BTreeSet::from([20]));
        for deleted in ["nodes/2", "drains/2", "groups/3", "controller"] {
            apply(&mut view, deleted, None);
        }
        view.update_down_nodes();
        assert!(view.nodes.is_empty() && view.drains.is_empty() && view.table().is_empty());
        assert!(view.down.contains_key(&2));
        assert_eq!(view.known_nodes()[&2].zone, "old");
    }

    #[test]
    fn unknown_keys_and_invalid_values_are_ignored() {
        let mut view = View::default();
        for (key, value) in
            [("groups/1", "{"), ("groups/x", "{}"), ("nodes/1", "[]"), ("later/1", "{}"), ("x", "")]
        {
            apply(&mut view, key, Some(value));
        }
        apply(&mut view, "", Some(""));
        assert!(view.table().is_empty() && view.nodes.is_empty());
    }
}

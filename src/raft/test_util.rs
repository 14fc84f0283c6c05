//! Test fixture for higher-level crates: the system shard and one data shard, each with a single
//! replica on a real database.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_store::Store;
use boomerang_store::writer::{Writer, WriterThreads};

use crate::groups::{Groups, GroupsDeps, ReplicaInit};
use crate::log_retention::LogRetention;
use crate::{Observer, PeerNetwork};

/// A timeout that no passing test reaches, even on a slow machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The group of the data shard.
pub const GROUP: GroupId = GroupId(1);

pub struct SingleReplica {
    pub groups: Groups,
    /// The store's writer and its threads. Must not be dropped until the groups have stopped.
    pub writer: (Writer, WriterThreads),
    _temp: tempfile::TempDir,
}

impl SingleReplica {
    /// Starts both shards. `observer` is given the store and returns the groups' [`Observer`].
    pub async fn start<O: Observer>(observer: impl FnOnce(&Store) -> Arc<O>) -> Self {
        let temp = tempfile::tempdir().unwrap();
        let store = Store::open(&temp.path().join("db")).unwrap();
        let writer = Writer::start(store.clone());
        let groups = Groups::start(GroupsDeps {
            cluster: "test".into(),
            node_id: 1,
            writer: writer.0.clone(),
            staging: temp.path().join("staging"),
            network: PeerNetwork::single_node("test", 1),
            observer: observer(&store),
            log_retention: LogRetention::default(),
            store,
        });
        let groups = groups.await.unwrap();
        for id in [GroupId::SYSTEM, GROUP] {
            groups.host(id, ReplicaInit::SoleVoter).await.unwrap();
        }
        Self { groups, writer, _temp: temp }
    }

    pub fn store(&self) -> Store {
        self.writer.0.store().clone()
    }

    pub async fn stop(self) {
        self.groups.stop().await.unwrap();
    }
}

//! A simulated etcd that stores the placement table, which assigns replicas to nodes. Updates reach
//! the nodes after a delay that is sometimes long.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_cluster::{Cluster, PlacementRow, PlacementTable};
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use rand::RngExt;
use tokio::sync::Notify;
use tokio::time::sleep;

/// Normal delay before a node sees an update.
const DELAY_MS: (u64, u64) = (1, 30);
const LONG_DELAY_MS: (u64, u64) = (100, 2_500);
const LONG_DELAY_RATE: f64 = 0.15;

/// The placement table in etcd. Watchers are woken in a deterministic order.
pub struct SimEtcd {
    table: Mutex<Arc<PlacementTable>>,
    changed: Notify,
}

impl SimEtcd {
    pub fn new(table: PlacementTable) -> Self {
        Self { table: Mutex::new(Arc::new(table)), changed: Notify::new() }
    }

    pub fn table(&self) -> Arc<PlacementTable> {
        self.table.lock().clone()
    }

    pub fn put(&self, group: GroupId, row: PlacementRow) {
        Arc::make_mut(&mut *self.table.lock()).insert(group, row);
        self.changed.notify_waiters();
    }
}

/// Delivers placement updates to a node after a random delay, until the future is dropped. Saves
/// each table in `stored_table` before applying it.
pub async fn watch_placement(
    cluster: Cluster,
    stored_table: Arc<Mutex<Arc<PlacementTable>>>,
    etcd: Arc<SimEtcd>,
) {
    let mut rng = random::new_rng();
    loop {
        let table = etcd.table();
        let (min_ms, max_ms) =
            if rng.random_bool(LONG_DELAY_RATE) { LONG_DELAY_MS } else { DELAY_MS };
        sleep(Duration::from_millis(rng.random_range(min_ms..max_ms))).await;
        *stored_table.lock() = table.clone();
        cluster.set_table((*table).clone());
        let changed = etcd.changed.notified();
        if *etcd.table() == *table {
            changed.await;
        }
    }
}

//! Examines a node's store, decides what to do if data is missing, and only then opens it for
//! writing. A start that is refused here changes no file.
//!
//! A replica must not simply continue after losing writes that it acknowledged: it could help elect
//! a leader that lacks them, and the whole shard would lose them.

use std::path::{Path, PathBuf};

use boomerang_base::files::{self, if_found};
use boomerang_cluster::{Placement, PlacementError, identity};
use boomerang_dispatch::disk;
use boomerang_faults::Fault;
use boomerang_raft::consistency::{self, Inconsistency};
use boomerang_raft::gate::trusts_old_state;
use boomerang_raft::identity::ClusterId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_store::data_dir::{DataDir, MOVED_STORE_PREFIX, database_path, sync_marker_path};
use boomerang_store::formats::Formats;
use boomerang_store::unopened::UnopenedStore;
use boomerang_store::{LogWrite, Store, StoreLimits};

use crate::NodeError;
use crate::settings::Settings;

pub struct OpenedStore {
    pub store: Store,
    /// Data was missing. The node either starts with an empty store or continues without the data.
    pub damaged: bool,
}

/// Opens the store. With etcd placement, a corrupt store is moved aside and replaced by an empty
/// one. The node then gets new replicas (see [`boomerang_cluster::lost`]).
pub async fn open(settings: &Settings, dir: &DataDir) -> Result<OpenedStore, NodeError> {
    let opener = StoreOpener {
        path: dir.path().to_owned(),
        node_id: settings.node_id,
        limits: settings.store.limits,
        placement: settings.placement.clone(),
        accept_data_loss: settings.accept_data_loss,
    };
    let formats = dir.formats();
    let opened = tokio::task::spawn_blocking(move || opener.open(formats));
    opened.await.expect("opening the store panicked").inspect(|_| dir.claim())
}

struct StoreOpener {
    path: PathBuf,
    node_id: u64,
    limits: StoreLimits,
    placement: Placement,
    accept_data_loss: bool,
}

/// Why a store cannot be used as it is. Each variant holds a description of the evidence.
enum Defect {
    /// A part of it is from another store, node or cluster.
    Mixed(String),
    /// The log lacks synced writes, but the rest is usable.
    LostWrites(String),
    /// The state cannot be read, or lacks writes that the log no longer has.
    LostState(String),
}

impl StoreOpener {
    fn open(self, formats: Formats) -> Result<OpenedStore, NodeError> {
        let database = database_path(&self.path);
        let mut unopened = UnopenedStore::read(&database)?;
        let defect = match self.examine(&unopened) {
            Err(NodeError::Store(error)) if error.is_corruption() => {
                Some(Defect::LostState(error.to_string()))
            }
            result => result?,
        };
        let is_loss_accepted =
            self.accept_data_loss && matches!(defect, Some(Defect::LostWrites(_)));
        match &defect {
            None => {}
            Some(Defect::LostWrites(reason)) if is_loss_accepted => tracing::error!(
                reason,
                "store is corrupt; continuing with the remaining data, acknowledged writes may be \
                 lost"
            ),
            Some(Defect::LostWrites(reason) | Defect::LostState(reason)) if self.has_etcd() => {
                self.move_aside(reason)?;
                unopened = UnopenedStore::read(&database)?;
            }
            Some(defect) => return Err(self.refusal(defect)),
        }

        disk::release_reserves_for_startup(&self.path, self.limits.write_buffers_bytes_max);
        let is_new = unopened.is_empty();
        let store = unopened.open(self.limits)?.with_formats(formats);
        let store = store.with_sync_marker(&sync_marker_path(&self.path))?;
        if is_new || is_loss_accepted {
            let has_peers = self.placement != Placement::SingleNode;
            let mut writes = consistency::accept_loss_writes(&store, self.node_id, has_peers)?;
            // Without a lineage, the store gets a new ID.
            writes
                .extend([store.pairing_write(self.node_id), LogWrite::delete(Key::log_lineage())]);
            sync_dir(&self.path)?;
            store.write_log(writes)?;
            store.sync_log()?;
        }
        let moved_marker = sync_marker_path(&database);
        if_found(std::fs::remove_file(&moved_marker))
            .map_err(StoreError::file("remove", &moved_marker))?;
        Ok(OpenedStore { store, damaged: defect.is_some() })
    }

    fn has_etcd(&self) -> bool {
        matches!(self.placement, Placement::Etcd { .. })
    }

    /// Changes nothing.
    fn examine(&self, unopened: &UnopenedStore) -> Result<Option<Defect>, NodeError> {
        if let Some(reason) = Store::recorded_corruption(&database_path(&self.path)) {
            if self.has_etcd() {
                return Ok(Some(Defect::LostState(reason)));
            }
            let advice = self.advice(false);
            tracing::error!(
                reason,
                advice,
                "some stored data is unreadable; the node will stop whenever it reads that data"
            );
        }
        let cluster_id = identity::read_file(&self.path).map_err(PlacementError::from)?;
        if unopened.is_empty() {
            // With etcd, a node may continue with an empty store.
            let was_used = cluster_id.is_some() && !self.has_etcd();
            let reason = "db/ is empty, but the node has run before";
            return Ok(was_used.then(|| Defect::LostWrites(reason.to_owned())));
        }
        let store = unopened.view()?;
        if let Some(reason) = self.find_foreign_part(&store, cluster_id)? {
            return Ok(Some(Defect::Mixed(reason)));
        }
        if matches!(self.placement, Placement::Static { .. }) && consistency::has_lost(&store)? {
            return Err(PlacementError::StateLost.into());
        }
        Ok(self.find_loss(&store)?)
    }

    fn find_foreign_part(
        &self,
        store: &Store,
        in_file: Option<ClusterId>,
    ) -> Result<Option<String>, StoreError> {
        let expected = store.pairing(self.node_id);
        let pairing = store.read_log(&Key::log_pairing())?;
        let conflict = ClusterId::conflict(identity::read_store(store)?, in_file);
        Ok(match (pairing, conflict) {
            (_, Some((in_log, in_file))) => Some(format!(
                "the Raft log belongs to another cluster: it has cluster ID {in_log}, but the file \
                 'cluster-id' has {in_file}"
            )),
            (Some(pairing), _) if pairing.node_id != self.node_id => Some(format!(
                "the Raft log belongs to node {}, but the directory to node {}",
                pairing.node_id, self.node_id
            )),
            (Some(pairing), _) if pairing != expected => Some(format!(
                "the Raft log belongs to the RocksDB database {}, but db/ has {}",
                pairing.state_id, expected.state_id
            )),
            (None, _) if self.missing_writes(store)? == 0 && store.log().synced() > 0 => {
                Some("the Raft log names no database, so a build before 0.1.0 wrote it".to_owned())
            }
            _ => None,
        })
    }

    fn missing_writes(&self, store: &Store) -> Result<u64, StoreError> {
        // The second marker is that of a store that was moved aside and put back.
        let [own, moved] = [self.path.clone(), database_path(&self.path)]
            .map(|dir| store.missing_by_marker(&sync_marker_path(&dir)));
        Ok(store.log().missing().max(own?).max(moved?))
    }

    fn find_loss(&self, store: &Store) -> Result<Option<Defect>, StoreError> {
        let missing = if Fault::TrustLog.is_on() { 0 } else { self.missing_writes(store)? };
        Ok(match consistency::check(store)? {
            Some(Inconsistency::StateBehind(reason)) => Some(Defect::LostState(reason)),
            _ if missing > 0 => Some(Defect::LostWrites(format!(
                "{missing} synced writes to the Raft log cannot be read"
            ))),
            _ if Fault::TrustLog.is_on() || trusts_old_state() => None,
            Some(Inconsistency::LogBehind(reason)) => Some(Defect::LostWrites(reason)),
            None if store.log().synced() == 0 => {
                Some(Defect::LostWrites("the Raft log is missing".to_owned()))
            }
            None => None,
        })
    }

    fn refusal(&self, defect: &Defect) -> NodeError {
        let path = self.path.display().to_string();
        match defect {
            Defect::Mixed(reason) => {
                let advice = match self.has_etcd() {
                    true => "Put this node's own files back, or start it with an empty --data-dir",
                    false => "Put this node's own files back, or restore a backup",
                };
                NodeError::MixedStore { path, reason: reason.clone(), advice }
            }
            Defect::LostWrites(reason) | Defect::LostState(reason) => {
                let advice = self.advice(matches!(defect, Defect::LostWrites(_)));
                NodeError::CorruptStore { path, reason: reason.clone(), advice }
            }
        }
    }

    /// For a node that cannot rebuild its store. `can_accept`: `--accept-data-loss` would help.
    fn advice(&self, can_accept: bool) -> &'static str {
        match self.placement {
            Placement::SingleNode if can_accept => {
                "If you have a recent backup, use 'boomerang restore'. Otherwise, copy the data \
                 directory, and start once with --accept-data-loss to continue with the data that \
                 is still readable"
            }
            Placement::SingleNode => {
                "Put back any file of db/ that was deleted or replaced, or restore a backup with \
                 'boomerang restore'"
            }
            Placement::Static { .. } | Placement::Etcd { .. } => {
                "A node in a fixed --peers list cannot be rebuilt. Leave this node stopped, and do \
                 not start it from an older copy, which also lacks those writes. To rebuild it, \
                 restart the cluster with --etcd instead of --peers"
            }
        }
    }

    fn move_aside(&self, reason: &str) -> Result<(), StoreError> {
        let database = database_path(&self.path);
        let moved_to = (1..)
            .map(|number| self.path.join(format!("{MOVED_STORE_PREFIX}{number}")))
            .find(|path| !path.exists())
            .expect("the sequence of names is infinite");
        tracing::error!(
            reason,
            moved_to = %moved_to.display(),
            "store is corrupt; rebuilding from the other nodes. The old store stays on this disk until you delete it"
        );
        // The marker may be the only evidence of the loss, so it stays with its store.
        let kept_marker = sync_marker_path(&database);
        if !kept_marker.exists() {
            let marker = sync_marker_path(&self.path);
            if_found(std::fs::rename(&marker, kept_marker))
                .map_err(StoreError::file("move", &marker))?;
        }
        std::fs::rename(&database, &moved_to).map_err(StoreError::file("move", &database))?;
        sync_dir(&self.path)?;
        // If too many nodes are lost, an operator may need to open the old database.
        Store::clear_recorded_corruption(&moved_to)
    }
}

fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    files::sync_dir(dir).map_err(StoreError::file("sync", dir))
}

#[cfg(test)]
mod tests;

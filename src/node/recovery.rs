//! Opens a node's store and decides what to do if data is missing. A replica must not simply
//! continue after losing writes that it acknowledged: it could help elect a leader that lacks them,
//! and the whole shard would lose them.

use std::path::{Path, PathBuf};

use boomerang_base::files::{self, if_found};
use boomerang_cluster::Placement;
use boomerang_schema::StoreError;
use boomerang_store::data_dir::DataDir;
use boomerang_store::formats::Formats;
use boomerang_store::{Store, StoreLimits};

use crate::NodeError;
use crate::settings::Settings;

/// A corrupt database is moved to a directory with this prefix and a number.
pub(crate) const MOVED_STORE_PREFIX: &str = "corrupt-db-";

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
        database: dir.database(),
        sync_marker: dir.sync_marker_path(),
        limits: settings.store.limits,
        placement: settings.placement.clone(),
        accept_data_loss: settings.accept_data_loss,
    };
    let formats = dir.formats();
    tokio::task::spawn_blocking(move || opener.open(formats))
        .await
        .expect("opening the store panicked")
}

struct StoreOpener {
    path: PathBuf,
    database: PathBuf,
    sync_marker: PathBuf,
    limits: StoreLimits,
    placement: Placement,
    accept_data_loss: bool,
}

enum StoreCondition {
    Intact(Store),
    /// The remaining data, if it can be opened, and a description of the corruption.
    Corrupt(Option<Store>, String),
}

impl StoreOpener {
    fn open(self, formats: Formats) -> Result<OpenedStore, NodeError> {
        let opened =
            |store: Store, damaged| Ok(OpenedStore { store: store.with_formats(formats), damaged });
        let (remaining_store, reason) = match self.open_and_check()? {
            StoreCondition::Intact(store) => return opened(store, false),
            StoreCondition::Corrupt(remaining_store, reason) => (remaining_store, reason),
        };
        if let Some(store) = remaining_store
            .filter(|_| self.accept_data_loss && self.placement == Placement::SingleNode)
        {
            tracing::error!(
                reason,
                "store is corrupt; continuing with the remaining data, acknowledged writes may be \
                 lost"
            );
            return opened(store, true);
        }
        let advice = match self.placement {
            Placement::SingleNode => {
                "If you have a recent backup, use 'boomerang restore'. Otherwise, copy the data \
                 directory, and start once with --accept-data-loss to continue with the data that \
                 is still readable"
            }
            Placement::Static { .. } => {
                "The other nodes have all the data, but a node in a fixed --peers list cannot be \
                 rebuilt. Leave this node stopped, and do not start it from an older backup, which \
                 also lacks those writes. Only if no other node survives, delete the file 'synced' \
                 in the data directory to continue with the remaining data"
            }
            Placement::Etcd { .. } => {
                let moved_to = (1..)
                    .map(|number| self.path.join(format!("{MOVED_STORE_PREFIX}{number}")))
                    .find(|path| !path.exists())
                    .expect("the sequence of names is infinite");
                tracing::error!(
                    reason,
                    moved_to = %moved_to.display(),
                    "store is corrupt; rebuilding from the other nodes. The old store stays on this disk until you delete it"
                );
                return opened(self.reset_store(&moved_to)?, true);
            }
        };
        Err(NodeError::CorruptStore { path: self.path.display().to_string(), reason, advice })
    }

    fn open_and_check(&self) -> Result<StoreCondition, StoreError> {
        if let Some(reason) = Store::recorded_corruption(&self.database) {
            if matches!(self.placement, Placement::Etcd { .. }) {
                return Ok(StoreCondition::Corrupt(None, reason));
            }
            let advice = match self.placement {
                Placement::SingleNode => "restore a backup with 'boomerang restore'",
                // An older copy lacks the votes and entries that this replica acknowledged since.
                _ => {
                    "a node in a --peers list cannot be rebuilt, and must not start from an older \
                     copy; back up the cluster and restore it into a new one"
                }
            };
            tracing::error!(
                reason,
                advice,
                "some stored data is unreadable; the node will stop whenever it reads that data"
            );
        }
        match Store::open_with(&self.database, self.limits)
            .and_then(|store| store.with_sync_marker(&self.sync_marker))
        {
            Ok((store, 0)) => Ok(StoreCondition::Intact(store)),
            Ok((store, missing)) => {
                let reason = format!("{missing} synced writes to the Raft log cannot be read");
                Ok(StoreCondition::Corrupt(Some(store), reason))
            }
            Err(error) if error.is_corruption() => {
                Ok(StoreCondition::Corrupt(None, error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Moves the database to `moved_to` and opens an empty store.
    fn reset_store(&self, moved_to: &Path) -> Result<Store, StoreError> {
        // Move the database before removing the evidence of its corruption. After a crash in
        // between, the next start merely moves an empty database aside too.
        if self.database.exists() {
            std::fs::rename(&self.database, moved_to)
                .map_err(StoreError::file("move", &self.database))?;
            sync_dir(&self.path)?;
        }
        // If too many nodes are lost, an operator may need to open the old database.
        Store::clear_recorded_corruption(moved_to)?;
        remove_file(&self.sync_marker)?;
        let (store, _) =
            Store::open_with(&self.database, self.limits)?.with_sync_marker(&self.sync_marker)?;
        Ok(store)
    }
}

fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    files::sync_dir(dir).map_err(StoreError::file("sync", dir))
}

fn remove_file(path: &Path) -> Result<(), StoreError> {
    if_found(std::fs::remove_file(path)).map_err(StoreError::file("remove", path))?;
    sync_dir(path.parent().expect("the file is inside the data directory"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use boomerang_cluster::etcd::access::AccessSettings;
    use boomerang_core::GroupId;
    use boomerang_schema::keys::Key;
    use boomerang_store::LogWrite;

    use super::*;

    const ROWS: u64 = 100;

    fn rows(store: &Store) -> u64 {
        let rows = store
            .scan_log(&Key::log_entry(GroupId(1), 0), &Key::log_end(GroupId(1)), usize::MAX)
            .unwrap();
        rows.len() as u64
    }

    fn opener(path: &Path, placement: Placement, accept_data_loss: bool) -> StoreOpener {
        let path = path.to_owned();
        let limits = StoreLimits::default();
        let database = path.join("db");
        let sync_marker = path.join("synced");
        StoreOpener { path, database, sync_marker, limits, placement, accept_data_loss }
    }

    fn open(
        path: &Path,
        placement: Placement,
        accept_data_loss: bool,
    ) -> Result<OpenedStore, NodeError> {
        opener(path, placement, accept_data_loss).open(Formats::default())
    }

    fn etcd_placement() -> Placement {
        Placement::Etcd {
            endpoints: Vec::new(),
            access: AccessSettings::default(),
            replicas: 3,
            bootstrap_expect: 3,
            node_grace: Duration::ZERO,
        }
    }

    /// Builds a data directory with a flipped bit in the middle of its log.
    fn corrupt_data_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path(), Placement::SingleNode, false).unwrap().store;
        for index in 0..ROWS {
            let key = Key::log_entry(GroupId(1), index).into();
            store.write_log(vec![LogWrite::Put(key, vec![7; 100])]).unwrap();
        }
        store.sync_log().unwrap();
        let (name, end) = store.log().end().unwrap();
        let path = dir.path().join("db").join(name);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[usize::try_from(end / 2).unwrap()] ^= 1;
        std::fs::write(path, bytes).unwrap();
        dir
    }

    #[test]
    fn interrupted_reset_preserves_old_store() {
        for was_interrupted in [true, false] {
            let dir = corrupt_data_dir();
            let path = dir.path();
            let moved_to = dir.path().join("corrupt-db-1");
            if was_interrupted {
                std::fs::rename(path.join("db"), &moved_to).unwrap();
            }
            let opened = open(path, etcd_placement(), false).unwrap();
            assert!(opened.damaged && rows(&opened.store) == 0, "the store should be reset");
            opened
                .store
                .write_log(vec![LogWrite::Put(Key::log_entry(GroupId(1), 0).into(), vec![1])])
                .unwrap();
            opened.store.sync_log().unwrap();
            drop(opened);
            assert!(rows(&Store::open(&moved_to).unwrap()) >= ROWS / 3);
            let reopened = open(path, etcd_placement(), false).unwrap();
            assert!(
                !reopened.damaged && rows(&reopened.store) == 1,
                "the new store should be kept"
            );
        }
    }

    #[test]
    fn corruption_found_at_runtime_resets_store_only_with_etcd() {
        let single_node = Placement::SingleNode;
        for (placement, resets) in [(single_node, false), (etcd_placement(), true)] {
            let dir = tempfile::tempdir().unwrap();
            drop(open(dir.path(), placement.clone(), false).unwrap());
            std::fs::write(dir.path().join("db/corruption-detected"), "block checksum mismatch")
                .unwrap();
            assert_eq!(open(dir.path(), placement, false).unwrap().damaged, resets);
            assert_eq!(dir.path().join("corrupt-db-1").exists(), resets);
            assert!(
                !dir.path().join("corrupt-db-1/corruption-detected").exists(),
                "the old store should have no corruption record, so that it can be restored"
            );
        }
    }

    #[test]
    fn single_and_static_nodes_never_reset_their_store() {
        let static_placement =
            Placement::Static { peers: [(1, "a:1".into()), (2, "b:1".into())].into(), replicas: 2 };
        for (placement, advice) in [
            (Placement::SingleNode, "--accept-data-loss"),
            (static_placement, "Leave this node stopped"),
        ] {
            let dir = corrupt_data_dir();
            for _ in 0..2 {
                let error = open(dir.path(), placement.clone(), false)
                    .err()
                    .expect("opening a corrupt store should fail")
                    .to_string();
                assert!(error.contains("cannot be read") && error.contains(advice), "{error}");
            }
            let opened = open(dir.path(), placement.clone(), true);
            if placement != Placement::SingleNode {
                assert!(opened.is_err(), "a cluster node must not accept data loss");
                continue;
            }
            let opened = opened.unwrap();
            assert!(opened.damaged && (1..ROWS).contains(&rows(&opened.store)));
        }
    }
}

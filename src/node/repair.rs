//! Reports [latent corruption](boomerang_store::corruption), and repairs it if that is safe.
//!
//! The node keeps serving until [the cluster](boomerang_cluster::etcd::repair) and its own disk
//! allow a repair. It then shuts down, marks the store as corrupt and executes itself again. The
//! new process moves the store aside ([`crate::recovery`]) and receives new replicas. A crash or a
//! signal before the store is marked leaves it in place.

use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_cluster::PlacementControl;
use boomerang_schema::StoreError;
use boomerang_store::Store;
use boomerang_store::data_dir::{MOVED_STORE_PREFIX, database_path};
use boomerang_store::space;

use crate::Node;
use crate::settings::Settings;

/// The delay between checks doubles from the minimum to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(500);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// Minimum time between two repairs, so that a failing disk is not rebuilt again and again.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(24 * 3600);

pub(crate) struct Repair {
    data_dir: PathBuf,
    disk_free_min_bytes: u64,
}

impl Repair {
    pub fn new(settings: &Settings) -> Self {
        let disk_free_min_bytes = settings.store.disk_free_min_bytes;
        Self { data_dir: settings.data_dir.clone(), disk_free_min_bytes }
    }

    /// Waits until the store is corrupt and the node must shut down to repair it. Returns the
    /// description of the corruption.
    pub async fn wait_until_due(&self, node: &Node) -> String {
        let reason = node.storage.store.latent_corruption().found().await;
        let control = node.placement.control();
        let advice = match control {
            PlacementControl::SingleNode => "restore a backup with 'boomerang restore'",
            PlacementControl::Fixed => {
                "a node in a --peers list cannot be rebuilt; restore a backup into a new cluster"
            }
            PlacementControl::Etcd(_) => {
                "the node repairs itself once the other replicas allow it; with fewer than three \
                 replicas, restore a backup"
            }
        };
        tracing::error!(reason, advice, "store is corrupt; serving the readable data");
        let PlacementControl::Etcd(control) = control else { return std::future::pending().await };
        let mut delay = RETRY_DELAY_MIN;
        let mut logged = String::new();
        loop {
            let local_obstacle = blocking::in_place(|| self.obstacle())
                .unwrap_or_else(|error| Some(format!("cannot read the data directory: {error}")));
            let obstacle =
                match Box::pin(control.claim_repair(&*node.host.clock, local_obstacle)).await {
                    Ok(None) => return reason.to_owned(),
                    Ok(Some(obstacle)) => obstacle,
                    Err(error) => error.to_string(),
                };
            if obstacle != logged {
                tracing::warn!(reason = obstacle, "repair of the corrupt store is waiting");
                logged = obstacle;
            }
            tokio::time::sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(delay * 2);
        }
    }

    /// Why this node's disk does not allow a repair now.
    fn obstacle(&self) -> io::Result<Option<String>> {
        let mut free_bytes = space::free_bytes(&self.data_dir)?;
        for moved in self.moved_stores()? {
            // The directory was last modified when it was moved aside.
            if moved.metadata()?.modified()?.elapsed().unwrap_or_default() < REPAIR_INTERVAL_MIN {
                return Ok(Some(format!(
                    "the store was already rebuilt in the last 24 hours; replace the disk, or \
                     delete {} to repair it again now",
                    moved.display()
                )));
            }
            free_bytes += directory_bytes(&moved)?;
        }
        let needed_bytes = directory_bytes(&database_path(&self.data_dir))?;
        Ok((free_bytes < needed_bytes + self.disk_free_min_bytes).then(|| {
            "the disk has no space for a second copy of the store; free up space".to_owned()
        }))
    }

    /// Makes the next start move the store aside. The node must have stopped.
    pub fn discard_store(&self, reason: &str) -> Result<(), StoreError> {
        // Earlier stores are obsolete, because every shard has just had a leader.
        for moved in self.moved_stores().unwrap_or_default() {
            if let Err(error) = std::fs::remove_dir_all(&moved) {
                tracing::warn!(path = %moved.display(), %error, "cannot delete old corrupt store");
            }
        }
        Store::record_corruption(&database_path(&self.data_dir), reason)
    }

    fn moved_stores(&self) -> io::Result<Vec<PathBuf>> {
        let mut moved = Vec::new();
        for entry in std::fs::read_dir(&self.data_dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(MOVED_STORE_PREFIX));
            if number.is_some_and(|number| number.parse::<u32>().is_ok()) {
                moved.push(self.data_dir.join(name));
            }
        }
        Ok(moved)
    }
}

/// The total size of the files directly in `dir`.
fn directory_bytes(dir: &Path) -> io::Result<u64> {
    // A running database may delete a file after it has been listed.
    let sizes =
        std::fs::read_dir(dir)?.filter_map(|entry| Some(entry.ok()?.metadata().ok()?.len()));
    Ok(sizes.sum())
}

/// Replaces this process with a new one that has the same PID, arguments and environment. Returns
/// only if that fails.
pub(crate) fn restart_process() -> io::Error {
    // `/proc/self/exe` works even if the binary has been deleted, but changes the process's name.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    let mut args = std::env::args_os();
    command.arg0(args.next().unwrap_or_default()).args(args).exec()
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn repairs_are_limited_by_time_and_disk_space() {
        let dir = tempfile::tempdir().unwrap();
        let repair = Repair { data_dir: dir.path().to_owned(), disk_free_min_bytes: 0 };
        let [database, moved, unrelated] =
            ["db", "corrupt-db-1", "corrupt-db-1.saved"].map(|name| dir.path().join(name));
        for path in [&database, &moved, &unrelated] {
            std::fs::create_dir(path).unwrap();
        }
        assert!(repair.obstacle().unwrap().unwrap().contains("last 24 hours"));
        let earlier = SystemTime::now() - 2 * REPAIR_INTERVAL_MIN;
        File::open(&moved).unwrap().set_modified(earlier).unwrap();
        assert_eq!(repair.obstacle().unwrap(), None);
        let full = Repair { data_dir: dir.path().to_owned(), disk_free_min_bytes: 1 << 60 };
        assert!(full.obstacle().unwrap().unwrap().contains("no space"));

        repair.discard_store("9.sst").unwrap();
        assert_eq!((moved.exists(), unrelated.exists()), (false, true));
        assert_eq!(Store::recorded_corruption(&database).as_deref(), Some("9.sst"));
    }
}

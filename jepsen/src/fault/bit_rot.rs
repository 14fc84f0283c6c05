//! Bit rot: kills a node and flips one bit in the middle of its synced Raft log.
//!
//! On restart, the node detects the corruption and rebuilds its replicas from its peers under new
//! replica IDs. The fault lasts until that finishes because, as with a wiped disk, a second failure
//! in the meantime could cost a shard its quorum.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;

use super::targets::{choose_target, describe_host, require_healthy_shards, start_and_wait};
use super::torn_log::log_end;
use super::wipe::REPLACEMENT_TIMEOUT;
use super::{ActiveFault, InjectError};
use crate::cluster::Cluster;

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    require_healthy_shards(cluster).await?;
    let host = choose_target(cluster, rng)?;
    let fraction = rng.random_range(0.2..0.8);
    let name = describe_host(cluster, host);
    cluster.kill_node(host).await?;
    let detail = match flip_bit(&cluster.data_dir(host)?, fraction) {
        Ok((file, offset)) => {
            format!("{name} killed; flipped a bit in {} at offset {offset}", file.display())
        }
        Err(error) => format!("{name} killed; cannot corrupt its log: {error}"),
    };
    let cluster = cluster.clone();
    Ok(ActiveFault::new(detail, async move {
        let elapsed = start_and_wait(&cluster, host).await?;
        cluster.wait_until_replicated(REPLACEMENT_TIMEOUT).await?;
        let recovery = if remove_corrupt_databases(&cluster.data_dir(host)?) > 0 {
            "with new replicas"
        } else {
            "with no data lost"
        };
        Ok(format!("machine {host} is ready after {elapsed:.1?}, {recovery}"))
    }))
}

/// Deletes the corrupt databases that the node has renamed and kept. They would otherwise fill its
/// small disk. Returns how many were deleted.
pub(super) fn remove_corrupt_databases(data_dir: &Path) -> usize {
    let entries = fs::read_dir(data_dir).into_iter().flatten().filter_map(Result::ok);
    let corrupt_dirs =
        entries.filter(|entry| entry.file_name().to_string_lossy().starts_with("corrupt-db-"));
    corrupt_dirs.filter(|entry| fs::remove_dir_all(entry.path()).is_ok()).count()
}

/// Flips one bit at `fraction` of the records in the log's last segment. Returns the file name and
/// the byte offset.
fn flip_bit(data_dir: &Path, fraction: f64) -> io::Result<(PathBuf, usize)> {
    let (name, end) = log_end(data_dir)?;
    let path = data_dir.join("db").join(&name);
    let mut bytes = fs::read(&path)?;
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "the offset is a fraction of the file length"
    )]
    let offset = (end as f64 * fraction) as usize;
    bytes[offset] ^= 1;
    fs::write(&path, bytes)?;
    Ok((name, offset))
}

//! Fills a node's disk with a filler file. A nearly full disk should trigger the node's low-space
//! handling. On a completely full disk even small writes can fail, so the node may exit with a
//! storage error; it is restarted once the space is freed.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use tokio_util::task::AbortOnDropHandle;

use super::targets::{choose_target, describe_host, one_of, start_and_wait};
use super::{ActiveFault, InjectError};
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError};

const MIB: u64 = 1024 * 1024;

/// How long to wait for a node to exit after its disk was full. A node that exits later is
/// restarted before the next round of faults.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the filler file grows to consume space that the node has freed.
const REFILL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn inject(cluster: &Cluster, rng: &mut StdRng) -> Result<ActiveFault, InjectError> {
    let host = choose_target(cluster, rng)?;
    let free_bytes = one_of(rng, &[0, MIB, 20 * MIB, 90 * MIB]);
    let refill = rng.random_bool(0.5);
    if !cluster.has_disks() {
        return Err(InjectError::Skipped("the machines have no disk images".into()));
    }
    let fill_error =
        |source| ClusterError::Io { action: format!("fill the disk of machine {host}"), source };
    let filler = filler_path(cluster, host)?;
    cluster.set_disk_full(host, true)?;
    let filled_bytes = match fill(&filler, free_bytes) {
        Ok(filled_bytes) => filled_bytes,
        Err(error) => {
            free_space(cluster, host)?;
            return Err(fill_error(error).into());
        }
    };
    let suffix = if refill { ", refilled as space is freed" } else { "" };
    let detail = format!(
        "{}: {} MiB filled, {} MiB left{suffix}",
        describe_host(cluster, host),
        filled_bytes / MIB,
        free_bytes / MIB
    );
    let refill_task =
        refill.then(|| AbortOnDropHandle::new(tokio::spawn(keep_filled(filler, free_bytes))));
    let cluster = cluster.clone();
    Ok(ActiveFault::new(detail, async move {
        if let Some(refill_task) = refill_task {
            refill_task.abort();
            let _ = refill_task.await;
        }
        free_space(&cluster, host)?;
        // If a write failed, the node has exited or is about to.
        if !cluster.exits_within(host, EXIT_TIMEOUT).await? {
            return Ok(format!("disk space freed on machine {host}; its node kept running"));
        }
        let elapsed = start_and_wait(&cluster, host).await?;
        Ok(format!(
            "disk space freed on machine {host}; its node had exited and was ready after \
             {elapsed:.1?}"
        ))
    }))
}

/// Keeps the disk full, even after the node frees the disk space that it keeps in reserve.
async fn keep_filled(filler: PathBuf, free_bytes: u64) {
    let mut interval = tokio::time::interval(REFILL_INTERVAL);
    loop {
        interval.tick().await;
        if let Err(error) = fill(&filler, free_bytes) {
            tracing::warn!(%error, "cannot refill disk");
            return;
        }
    }
}

/// Deletes the filler file, if there is one.
pub(super) fn free_space(cluster: &Cluster, host: Host) -> Result<(), ClusterError> {
    match std::fs::remove_file(filler_path(cluster, host)?) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(ClusterError::Io { action: format!("free disk space on machine {host}"), source })
        }
        _ => cluster.set_disk_full(host, false),
    }
}

fn filler_path(cluster: &Cluster, host: Host) -> Result<PathBuf, ClusterError> {
    cluster.disk(host).map(|disk| disk.join("ballast"))
}

/// Grows the filler file until only `free_bytes` bytes are free, to within one block. Returns the
/// number of bytes added.
fn fill(filler: &Path, free_bytes: u64) -> io::Result<u64> {
    let file = File::options().create(true).append(true).open(filler)?;
    let initial_length = file.metadata()?.len();
    let mut chunk_max = u64::MAX;
    loop {
        let stats = statvfs(filler)?;
        let length = file.metadata()?.len();
        let chunk = (stats.f_bavail * stats.f_frsize).saturating_sub(free_bytes).min(chunk_max);
        if chunk < stats.f_frsize {
            return Ok(length - initial_length);
        }
        match fallocate(&file, FallocateFlags::empty(), length, chunk) {
            Ok(()) => {}
            // The file system needs some of the reported free space for metadata. Retry with less.
            Err(rustix::io::Errno::NOSPC) => chunk_max = chunk / 2,
            Err(error) => return Err(error.into()),
        }
    }
}

//! The health file, through which `--check-health` learns whether the cluster accepts the
//! heartbeats of a running agent.
//!
//! The file is empty. Its modification time is the time until which the agent counts as healthy, so
//! the check does not need to know the agent's heartbeat interval.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Mode, OFlags};
use tokio::sync::watch;

use super::Result;

/// Lower limit on how long a heartbeat keeps the agent healthy. It outlasts a leader election.
const VALIDITY_MIN: Duration = Duration::from_secs(30);

pub(super) fn check(path: Option<&Path>) -> Result<()> {
    let path = path.ok_or("--check-health requires --health-file")?;
    let healthy_until = std::fs::metadata(path)
        .and_then(|metadata| metadata.modified())
        .map_err(|error| format!("cannot read --health-file {}: {error}", path.display()))?;
    if healthy_until < SystemTime::now() {
        return Err("the cluster has not accepted a recent heartbeat; see the worker's log".into());
    }
    Ok(())
}

/// Marks the agent as unhealthy, and spawns a task that marks it as healthy after each heartbeat.
pub(super) fn start(
    path: PathBuf,
    heartbeat_interval: Duration,
    mut heartbeats: watch::Receiver<()>,
) -> Result<()> {
    write(&path, SystemTime::UNIX_EPOCH)?;
    let validity = VALIDITY_MIN.max(3 * heartbeat_interval);
    tokio::spawn(async move {
        while heartbeats.changed().await.is_ok() {
            let path = path.clone();
            let healthy_until = SystemTime::now() + validity;
            // A slow disk must not block the agent's only thread, which also renews job leases.
            let written = tokio::task::spawn_blocking(move || write(&path, healthy_until)).await;
            if let Ok(Err(error)) = written {
                tracing::warn!(%error, "health file update failed");
            }
        }
    });
    Ok(())
}

fn write(path: &Path, healthy_until: SystemTime) -> Result<()> {
    // A job may have replaced the file with a symbolic link or a FIFO.
    let flags =
        OFlags::WRONLY | OFlags::CREATE | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
    rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)
        .map_err(std::io::Error::from)
        .and_then(|file| File::from(file).set_modified(healthy_until))
        .map_err(|error| format!("cannot write --health-file {}: {error}", path.display()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn health_expires_and_does_not_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("health");
        let is_healthy = || check(Some(path.as_path())).is_ok();
        assert!(!is_healthy(), "the file is missing");
        write(&path, SystemTime::now() - Duration::from_secs(1)).unwrap();
        assert!(!is_healthy(), "the heartbeat is too old");
        write(&path, SystemTime::now() + Duration::from_secs(3_600)).unwrap();
        assert!(is_healthy());
        let (_sender, heartbeats) = watch::channel(());
        start(path.clone(), Duration::from_secs(1), heartbeats).unwrap();
        assert!(!is_healthy(), "the new agent has not registered");
    }

    #[test]
    fn symbolic_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("health");
        let target = dir.path().join("target");
        std::os::unix::fs::symlink(&target, &path).unwrap();
        let error = write(&path, SystemTime::now()).unwrap_err().to_string();
        assert!(error.contains("cannot write --health-file") && !target.exists(), "{error}");
    }
}

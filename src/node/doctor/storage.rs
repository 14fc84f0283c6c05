//! Checks of the data directory, its disk, and the backup destination.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use boomerang_backup::{State, format_size};
use boomerang_cluster::stall::STALL_TIMEOUT;
use boomerang_raft::FailoverTimeout;
use boomerang_store::data_dir::is_world_accessible;
use boomerang_store::flags::StoreSettings;
use boomerang_store::space;
use rustix::fs::statfs;
use rustix::process::geteuid;
use url::Url;

use super::{Finding, Status, Target, block_on, format_ms};
use crate::config_check::{
    DATA_DIR_ACCESS_FIX, check_data_dir_access, check_data_dir_contents, check_writable_dir,
    nearest_existing,
};

const FSYNC_BYTES: usize = 4_096;
const FSYNC_SAMPLES_MAX: usize = 200;
const FSYNC_TIME_MAX: Duration = Duration::from_secs(2);
/// Pause between samples, which leaves the disk to a running node.
const FSYNC_PAUSE: Duration = Duration::from_millis(2);
/// Every write request waits for an fsync. An SSD takes a small fraction of this.
const FSYNC_MEDIAN_SLOW: Duration = Duration::from_millis(10);
/// On a fuller disk, the test could take the space that a running node needs.
const FSYNC_FREE_BYTES_MIN: u64 = 32 << 20;

const IN_MEMORY: Option<&str> = Some("which loses all data when the machine restarts");
const REMOTE: Option<&str> = Some("where fsync and file locks may be unreliable");
/// Each file system's magic number in `statfs`, its name, and why it is unsuitable.
const FILE_SYSTEMS: [(u32, &str, Option<&str>); 13] = [
    (0xef53, "ext4", None),
    (0x5846_5342, "XFS", None),
    (0x9123_683e, "Btrfs", None),
    (0x2fc1_2fc1, "ZFS", None),
    (0x0102_1994, "tmpfs", IN_MEMORY),
    (0x8584_58f6, "ramfs", IN_MEMORY),
    (0x794c_7630, "overlayfs", Some("which is usually deleted with its container")),
    (0x6969, "NFS", REMOTE),
    (0xff53_4d42, "SMB", REMOTE),
    (0xfe53_4d42, "SMB", REMOTE),
    (0x00c3_6400, "CephFS", REMOTE),
    (0x0102_1997, "9p", REMOTE),
    (0x6573_5546, "FUSE", REMOTE),
];

pub(super) fn data_directory(target: &Target) -> Vec<Finding> {
    const NAME: &str = "data directory";
    let settings = &target.settings;
    let dir = &target.settings.data_dir;
    let usable = if let Err(error) = check_data_dir_access(dir) {
        Finding::failed(NAME, error, DATA_DIR_ACCESS_FIX)
    } else if let Err(error) = check_data_dir_contents(settings) {
        let fix = "use the settings that the directory was created with, or another --data-dir";
        Finding::failed(NAME, error, fix)
    } else {
        let state = match target.running_pid {
            Some(pid) => format!("is in use by a running node (pid {pid})"),
            None if dir.exists() => "is writable".to_owned(),
            None => "can be created".to_owned(),
        };
        Finding::ok(NAME, format!("{} {state}", dir.display()))
    };
    let mut findings = vec![usable];
    if let Ok(owner) = dir.metadata().map(|metadata| metadata.uid())
        && owner != 0
        && geteuid().is_root()
    {
        findings.push(Finding::warning(
            "user",
            format!("permissions were checked for root, but user {owner} owns the data directory"),
            format!("run this command as the node's user, for example with sudo -u '#{owner}'"),
        ));
    }
    if is_world_accessible(dir) {
        let detail = format!("every user can access {}", dir.display());
        let fix = "run 'chmod o-rwx' on it, or set --data-dir to a subdirectory of a mount point";
        findings.push(Finding::warning("permissions", detail, fix));
    }
    let dir = nearest_existing(dir);
    findings.extend(statfs(&dir).ok().map(|fs| file_system(fs.f_type as u32)));
    findings.push(match (space::free_bytes(&dir), space::total_bytes(&dir)) {
        (Ok(free), Ok(total)) => free_space(free, total, &settings.store),
        (Err(error), _) | (_, Err(error)) => {
            Finding::warning("free space", error, "check the file system with 'df'")
        }
    });
    findings
}

fn file_system(magic: u32) -> Finding {
    const NAME: &str = "file system";
    match FILE_SYSTEMS.into_iter().find(|(known, ..)| *known == magic) {
        Some((_, name, Some(reason))) => Finding::warning(
            NAME,
            format!("{name}, {reason}"),
            "put --data-dir on a local disk or a block volume, with ext4 or XFS",
        ),
        Some((_, name, None)) => Finding::ok(NAME, name),
        None => Finding::ok(NAME, format!("type {magic:#x}")),
    }
}

fn free_space(free: u64, total: u64, store: &StoreSettings) -> Finding {
    const NAME: &str = "free space";
    let detail = format!("{} of {} are free", format_size(free), format_size(total));
    let fix = "free some space or enlarge the disk";
    if free < store.disk_free_min_bytes {
        let required = format_size(store.disk_free_min_bytes);
        let detail = format!("{detail}; below {required}, the node rejects new work");
        return Finding::failed(NAME, detail, format!("{fix}, or lower --disk-free-min"));
    }
    // The startup reserve takes half a reserve's size, and the main one is created only if twice
    // its size is then left: 2.5 reserves in all.
    let wanted = (store.disk_free_min_bytes + 5 * store.disk_reserve_bytes / 2).max(total / 10);
    let status = if free < wanted { Status::Warning } else { Status::Ok };
    Finding::new(status, NAME, detail, format!("{fix}, until {} are free", format_size(wanted)))
}

pub(super) fn fsync(target: &Target) -> Vec<Finding> {
    let dir = nearest_existing(&target.settings.data_dir);
    if space::free_bytes(&dir).is_ok_and(|free| free < FSYNC_FREE_BYTES_MIN) {
        let detail = "not measured, because the disk is almost full";
        return vec![Finding::warning("fsync", detail, "free some space")];
    }
    vec![match measure_fsync(&dir) {
        Ok(samples) => judge_fsync(samples, target.settings.failover_timeout),
        Err(error) => Finding::failed(
            "fsync",
            format!("cannot write a file in {}: {error}", dir.display()),
            "make the data directory writable, and look for I/O errors in 'dmesg'",
        ),
    }]
}

/// Appends and syncs as the Raft log does when its file grows. Returns at least one sample.
fn measure_fsync(dir: &Path) -> io::Result<Vec<Duration>> {
    // The file has no name, so it disappears however this process ends.
    let mut file = tempfile::tempfile_in(dir)?;
    let started = Instant::now();
    let mut samples = Vec::new();
    loop {
        let write_started = Instant::now();
        file.write_all(&[0x5a; FSYNC_BYTES])?;
        file.sync_data()?;
        samples.push(write_started.elapsed());
        if samples.len() == FSYNC_SAMPLES_MAX || started.elapsed() >= FSYNC_TIME_MAX {
            return Ok(samples);
        }
        std::thread::sleep(FSYNC_PAUSE);
    }
}

fn judge_fsync(mut samples: Vec<Duration>, failover: FailoverTimeout) -> Finding {
    samples.sort_unstable();
    let count = samples.len();
    let median = samples[count / 2];
    let slowest = samples[count - 1];
    let (status, effect) = if slowest >= failover.extend(STALL_TIMEOUT) {
        (Status::Failed, "; the node would be stalled")
    } else if median > failover.lease() {
        (Status::Failed, "; storing a vote takes longer than a leader lease lasts")
    } else if slowest > failover.heartbeat_interval() {
        (Status::Warning, "; such pauses delay elections and deliveries")
    } else if median > FSYNC_MEDIAN_SLOW {
        (Status::Warning, "; every write request waits that long")
    } else {
        (Status::Ok, "")
    };
    let [median, slowest] = [median, slowest].map(format_ms);
    let kib = FSYNC_BYTES / 1_024;
    Finding::new(
        status,
        "fsync",
        format!("median {median}, slowest {slowest} in {count} writes of {kib} KiB{effect}"),
        "use an SSD or a volume with more IOPS, and move other write-heavy programs off this disk",
    )
}

pub(super) fn backups(target: &Target) -> Vec<Finding> {
    const NAME: &str = "backups";
    let Some(backups) = &target.settings.backups else {
        return vec![Finding::ok(NAME, "not scheduled, because --backup-to is not set")];
    };
    let repository = &backups.repository;
    let url = backups.repository.url();
    let dir = Url::parse(url).ok().filter(|_| repository.is_local());
    let dir = dir.and_then(|url| url.to_file_path().ok());
    let fix = match dir {
        Some(_) => "create the directory in --backup-to, and give it to the node's user",
        None => "check that the bucket exists, and the AWS_* variables: endpoint, region and keys",
    };
    if let Some(Err(error)) = dir.as_deref().map(check_writable_dir) {
        return vec![Finding::failed(NAME, error, fix)];
    }
    let entries = if dir.as_ref().is_some_and(|dir| !dir.exists()) {
        Vec::new()
    } else {
        match block_on(repository.list()) {
            Ok(entries) => entries,
            Err(error) => return vec![Finding::failed(NAME, error, fix)],
        }
    };
    let count = entries.iter().filter(|entry| matches!(entry.state, State::Complete(_))).count();
    let detail = format!("{url}, complete backups: {count}");
    let device = |path: &Path| nearest_existing(path).metadata().ok().map(|found| found.dev());
    vec![match dir {
        Some(dir) if device(&dir) == device(&target.settings.data_dir) => Finding::warning(
            NAME,
            format!("{detail}; it is on the same file system as the data"),
            "set --backup-to to S3 or to another disk, which all nodes of a cluster must share",
        ),
        Some(_) => Finding::ok(NAME, detail),
        None => Finding::ok(NAME, format!("{detail}; write access was not tested")),
    }]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_fsync_warns_or_fails() {
        for (samples_ms, status, text) in [
            ([1_u64, 150, 10], Status::Ok, "median 10.0 ms, slowest 150.0 ms in 3 writes"),
            ([11, 11, 1], Status::Warning, "every write request"),
            ([1, 151, 1], Status::Warning, "delay elections"),
            ([451, 451, 1], Status::Failed, "leader lease"),
            ([1, 1, 2_500], Status::Failed, "stalled"),
        ] {
            let samples = samples_ms.map(Duration::from_millis).to_vec();
            let finding = judge_fsync(samples, FailoverTimeout::default());
            assert!(finding.status == status && finding.detail.contains(text), "{finding:?}");
            assert_eq!(finding.fix.is_some_and(|fix| fix.contains("SSD")), status != Status::Ok);
        }
    }

    #[test]
    fn network_and_container_file_systems_warn() {
        for (magic, status) in
            [(0x6969, Status::Warning), (0x794c_7630, Status::Warning), (0xef53, Status::Ok)]
        {
            assert_eq!(file_system(magic).status, status, "{magic:#x}");
        }
    }
}

//! Locks and validates the data directory. Only one process can open it at a time. That process
//! must have the cluster name and node ID recorded in the directory, and must support the
//! directory's storage format.
//!
//! The directory contains:
//!
//! - `lock`, which is locked while the process runs. The OS releases it however the process exits.
//! - `boomerang.json`, the [`Identity`], which is written before any data.
//! - `db/`, the database, and `job-logs/`, the output of jobs.
//!
//! During a restore, the identity file has another name; see [`RestoreDir`].

use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use boomerang_base::files::{if_found, replace, sync_dir};
use boomerang_core::SHARDS_MAX;
use boomerang_core::locks::Mutex;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::formats::Formats;
use crate::{Store, os};

const IDENTITY_FILE: &str = "boomerang.json";
const LOCK_FILE: &str = "lock";
const IDENTITY_TEMP_FILE: &str = "boomerang.json.new";
const RESTORING_FILE: &str = "boomerang.json.restoring";
/// A directory with only these counts as empty. A new file system contains `lost+found`, and an
/// interrupted first start can leave the other two.
const HARMLESS_FILES: [&str; 3] = ["lost+found", LOCK_FILE, IDENTITY_TEMP_FILE];

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error(
        "data directory {path} is in use by another process{holder}; stop it or choose another \
         --data-dir"
    )]
    Locked { path: String, holder: String },
    #[error(
        "data directory {path} has format {found}, this release knows formats up to {supported}; \
         use the newer release that wrote it"
    )]
    Newer { path: String, found: u32, supported: u8 },
    #[error(
        "data directory {path} has storage format {found}, but this build reads only format {oldest} and later; nothing \
         was changed. Use the build that wrote it, or start with an empty --data-dir",
        oldest = Format::OLDEST.0
    )]
    Older { path: String, found: u32 },
    #[error(
        "data directory {path} belongs to {field} {found}, not {expected}; choose another \
         --data-dir or correct --{flag}"
    )]
    IdentityMismatch {
        path: String,
        field: &'static str,
        flag: &'static str,
        found: String,
        expected: String,
    },
    #[error(
        "data directory {path} is not empty and has no {IDENTITY_FILE}; choose an empty --data-dir"
    )]
    NotADataDir { path: String },
    #[error("data directory {path} is not empty; restore into an empty or new --data-dir")]
    NotEmpty { path: String },
    #[error("data directory {path} holds an unfinished restore; run 'boomerang restore' again")]
    UnfinishedRestore { path: String },
    #[error("data directory {path}: {IDENTITY_FILE} is corrupt: {reason}")]
    Corrupt { path: String, reason: String },
    #[error("data directory {path}: cannot {verb}: {source}")]
    Io { path: String, verb: &'static str, source: std::io::Error },
}

/// The contents of `boomerang.json`: the cluster and node that a data directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The newest storage format that the directory may contain.
    pub format: Format,
    pub cluster: String,
    pub node_id: u64,
    /// The cluster's initial number of shards, which determines the initial slot map.
    pub shards: u16,
}

/// A data directory, locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    /// Whether this process initialized the directory.
    new: bool,
    /// The newest format that this node supports.
    supported: Format,
    lock: File,
}

/// Updates the storage format recorded in a data directory's identity file.
#[derive(Debug)]
pub struct FormatFile {
    path: PathBuf,
    identity: Mutex<Identity>,
}

impl FormatFile {
    /// Records that the directory may contain data in `format`. Returns once the record is durable.
    pub(crate) fn raise(&self, format: Format) -> std::io::Result<()> {
        let mut identity = self.identity.lock();
        if identity.format >= format {
            return Ok(());
        }
        let raised = Identity { format, ..identity.clone() };
        write_synced(&self.path, &raised)?;
        tracing::info!(
            format = format.0,
            "storage format raised; older releases can no longer open this data directory"
        );
        *identity = raised;
        Ok(())
    }
}

impl Identity {
    /// Reads the identity of the data directory at `path`, without locking or changing it. `None`
    /// if there is no identity file.
    pub fn read(path: &Path) -> Result<Option<Self>, DataDirError> {
        read_identity_file(path)?.map(|text| parse(&text, path, Format::MAX)).transpose()
    }
}

fn read_identity_file(dir: &Path) -> Result<Option<String>, DataDirError> {
    if_found(std::fs::read_to_string(dir.join(IDENTITY_FILE)))
        .map_err(io_error(dir, "read boomerang.json"))
}

fn io_error(dir: &Path, verb: &'static str) -> impl FnOnce(std::io::Error) -> DataDirError {
    move |source| DataDirError::Io { path: dir.display().to_string(), verb, source }
}

/// Returns an error if a process has the data directory at `path` open.
///
/// Briefly takes a shared lock and writes nothing, so it does not affect a running node or other
/// callers. However, a node that starts at that very moment fails to lock the directory.
pub fn check_not_in_use(path: &Path) -> Result<(), DataDirError> {
    let file = if_found(File::open(path.join(LOCK_FILE)));
    // There is no lock file if the directory is a copy, or if no node has started in it yet.
    let Some(file) = file.map_err(io_error(path, "open the lock file"))? else { return Ok(()) };
    file.try_lock_shared().map_err(|error| lock_error(path, error))
}

/// The PID of the process that has the data directory at `path` open. Unlike [`check_not_in_use`],
/// this takes no lock. It cannot see a process outside this PID namespace.
pub fn lock_holder(path: &Path) -> Option<u32> {
    os::lock_holder(&path.join(LOCK_FILE), recorded_pid(path))
}

fn recorded_pid(dir: &Path) -> Option<u32> {
    std::fs::read_to_string(dir.join(LOCK_FILE)).ok()?.trim().parse().ok()
}

/// The paths in the data directory at `path` that a node must be able to write to, if they exist.
pub fn writable_paths(path: &Path) -> [PathBuf; 3] {
    [path.join(LOCK_FILE), database_path(path), job_logs_path(path)]
}

/// Whether every user has some access to `path`. Its group does not count, because a node that does
/// not own its volume writes to it through the group, as with `fsGroup` in Kubernetes.
pub fn is_world_accessible(path: &Path) -> bool {
    path.metadata().is_ok_and(|metadata| metadata.mode() & 0o007 != 0)
}

/// Removes the access of other users, wherever this user is the owner. The subdirectories protect
/// the data in a mount point that belongs to another user.
fn make_private(dir: &Path) {
    for path in [dir.to_owned(), database_path(dir), job_logs_path(dir)] {
        if let Ok(metadata) = path.metadata()
            && metadata.uid() == geteuid().as_raw()
        {
            // Some file systems have fixed modes. The warning below covers them.
            let _ =
                std::fs::set_permissions(path, Permissions::from_mode(metadata.mode() & !0o077));
        }
    }
    if is_world_accessible(dir) {
        tracing::warn!(
            path = %dir.display(),
            "every user can access the data directory; run 'chmod o-rwx', or use a subdirectory"
        );
    }
}

/// Checks that a directory without an identity file is missing or empty.
fn check_unused(path: &Path) -> Result<(), DataDirError> {
    let display_path = path.display().to_string();
    if path.join(RESTORING_FILE).exists() {
        return Err(DataDirError::UnfinishedRestore { path: display_path });
    }
    let entries = if_found(std::fs::read_dir(path)).map_err(io_error(path, "list it"))?;
    let Some(entries) = entries else { return Ok(()) };
    if entries
        .filter_map(Result::ok)
        .any(|entry| !HARMLESS_FILES.iter().any(|name| entry.file_name() == *name))
    {
        return Err(DataDirError::NotADataDir { path: display_path });
    }
    Ok(())
}

/// The database directory inside the data directory at `path`.
pub fn database_path(path: &Path) -> PathBuf {
    path.join("db")
}

/// The file in `dir` that records the last synced log write; see [`Store::with_sync_marker`].
pub fn sync_marker_path(dir: &Path) -> PathBuf {
    dir.join("synced")
}

/// Copies `store`, which is that of the data directory at `path`, to a data directory of its own at
/// `target`. Does nothing if that exists. See [`Store::save_copy`].
pub fn save_copy(path: &Path, store: &Store, target: &Path) -> Result<(), StoreError> {
    if target.join(IDENTITY_FILE).exists() {
        return Ok(());
    }
    let io = |verb| StoreError::file(verb, target);
    if_found(std::fs::remove_dir_all(target)).map_err(io("clear"))?;
    std::fs::create_dir(target).map_err(io("create"))?;
    store.save_copy(&database_path(target))?;
    let identity = Identity::read(path).map_err(std::io::Error::other);
    let identity = identity.and_then(|found| found.ok_or(std::io::ErrorKind::NotFound.into()));
    identity.and_then(|identity| write_synced(target, &identity)).map_err(io("write to"))?;
    sync_dir(path).map_err(StoreError::file("sync", path))
}

/// The job log directory inside the data directory at `path`.
pub fn job_logs_path(path: &Path) -> PathBuf {
    path.join("job-logs")
}

/// A corrupt store is moved to a directory with this prefix and a number.
pub const MOVED_STORE_PREFIX: &str = "corrupt-db-";
/// A recovery copies a store whose writes it discards to a directory with this prefix and a time.
pub const KEPT_PREFIX: &str = "before-recovery-";

/// The names of the stores in the data directory that the node no longer uses.
pub fn old_stores(path: &Path) -> std::io::Result<Vec<String>> {
    let names = std::fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().display().to_string()));
    let mut names = names.collect::<std::io::Result<Vec<_>>>()?;
    names.retain(|name| name.starts_with(MOVED_STORE_PREFIX) || name.starts_with(KEPT_PREFIX));
    names.sort();
    Ok(names)
}

impl DataDir {
    /// Validates the directory as [`Self::open`] does, without creating, locking or changing it.
    pub fn validate(
        path: &Path,
        expected: &Identity,
        supported: Format,
    ) -> Result<(), DataDirError> {
        match read_identity_file(path)? {
            Some(text) => parse_and_check(&text, expected, path, supported).map(drop),
            None => check_unused(path),
        }
    }

    /// Locks the directory, and checks that its identity matches `expected` and that its format is
    /// no newer than `supported`. Initializes an empty or missing directory with `expected`. An
    /// existing data directory is left unchanged until [`DataDir::claim`].
    pub fn open(path: &Path, expected: &Identity, supported: Format) -> Result<Self, DataDirError> {
        let io = |verb| io_error(path, verb);
        std::fs::create_dir_all(path).map_err(io("create it"))?;
        let identity_path = path.join(IDENTITY_FILE);
        // Read the identity first. Taking the lock writes to the directory, and an unsupported
        // directory must stay untouched.
        let has_identity = Identity::read(path)?.is_some();
        if !has_identity {
            check_unused(path)?;
        }
        let lock = lock(path)?;
        let identity = if has_identity {
            let text =
                std::fs::read_to_string(&identity_path).map_err(io("read boomerang.json"))?;
            parse_and_check(&text, expected, path, supported)?
        } else {
            write_synced(path, expected).map_err(io("write boomerang.json"))?;
            expected.clone()
        };
        Ok(Self { path: path.to_owned(), identity, new: !has_identity, supported, lock })
    }

    /// Makes the directory private, and records this process in the lock file. Called once the node
    /// has decided to use the directory.
    pub fn claim(&self) {
        make_private(&self.path);
        record_pid(&self.lock);
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Creates the [`Formats`] for the store in this directory.
    pub fn formats(&self) -> Formats {
        let identity = self.identity.clone();
        let written = identity.format;
        let format_file = FormatFile { path: self.path.clone(), identity: Mutex::new(identity) };
        Formats::new(self.supported, written, Some(format_file))
    }

    pub fn is_new(&self) -> bool {
        self.new
    }

    pub fn database(&self) -> PathBuf {
        database_path(&self.path)
    }

    /// The directory that holds incoming snapshots until they are complete.
    pub fn staging(&self) -> PathBuf {
        self.path.join("staging")
    }
}

/// A locked data directory that a backup is being restored into.
///
/// The identity file is written first, under a name that makes [`DataDir::open`] fail and that lets
/// the next restore delete the leftovers of this one. [`RestoreDir::commit`] renames it. Dropping
/// the value before that deletes everything that the restore created.
#[derive(Debug)]
pub struct RestoreDir {
    path: PathBuf,
    /// Whether the directory itself was missing.
    created: bool,
    committed: bool,
    _lock: File,
}

impl RestoreDir {
    /// The directory must be missing, empty, or left by an unfinished restore.
    pub fn create(path: &Path, identity: &Identity) -> Result<Self, DataDirError> {
        let io = |verb| io_error(path, verb);
        let check_empty = || match Self::has_other_files(path) {
            Ok(false) => Ok(()),
            Ok(true) => Err(DataDirError::NotEmpty { path: path.display().to_string() }),
            Err(source) => Err(io("list it")(source)),
        };
        let created = !path.exists();
        std::fs::create_dir_all(path).map_err(io("create it"))?;
        // Check before locking, which writes to the directory, and again once no other process can
        // write to it.
        check_empty()?;
        let lock = lock(path)?;
        check_empty()?;
        record_pid(&lock);
        make_private(path);
        let dir = Self { path: path.to_owned(), created, committed: false, _lock: lock };
        dir.delete_data().map_err(io("delete an unfinished restore"))?;
        dir.write_identity(identity).map_err(io("write to it"))?;
        Ok(dir)
    }

    fn has_other_files(path: &Path) -> std::io::Result<bool> {
        let mut allowed = HARMLESS_FILES.to_vec();
        if path.join(RESTORING_FILE).exists() {
            allowed.extend([RESTORING_FILE, "db", "staging"]);
        }
        for entry in std::fs::read_dir(path)? {
            let found = entry?.file_name();
            if !allowed.iter().any(|name| found == *name) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn write_identity(&self, identity: &Identity) -> std::io::Result<()> {
        let mut file = File::create(self.path.join(RESTORING_FILE))?;
        file.write_all(serde_json::to_string_pretty(identity)?.as_bytes())?;
        file.sync_all()?;
        if self.created {
            sync_dir(&self.path.join(".."))?;
        }
        sync_dir(&self.path)
    }

    fn delete_data(&self) -> std::io::Result<()> {
        for dir in [self.database(), self.staging()] {
            if dir.exists() {
                std::fs::remove_dir_all(dir)?;
            }
        }
        sync_dir(&self.path)
    }

    pub fn database(&self) -> PathBuf {
        database_path(&self.path)
    }

    /// The directory that holds imported rows until they are ingested.
    pub fn staging(&self) -> PathBuf {
        self.path.join("staging")
    }

    /// Lets a node start from the directory. The database must be durable and closed.
    pub fn commit(mut self) -> Result<(), DataDirError> {
        let mut rename = || {
            let dir = File::open(&self.path)?;
            dir.sync_all()?;
            std::fs::rename(self.path.join(RESTORING_FILE), self.path.join(IDENTITY_FILE))?;
            self.committed = true;
            dir.sync_all()
        };
        rename().map_err(io_error(&self.path, "write boomerang.json"))
    }
}

impl Drop for RestoreDir {
    fn drop(&mut self) {
        // If data remains, the directory must still be marked as an unfinished restore.
        if self.committed || self.delete_data().is_err() {
            return;
        }
        for file in [RESTORING_FILE, LOCK_FILE] {
            let _ = std::fs::remove_file(self.path.join(file));
        }
        if self.created {
            let _ = std::fs::remove_dir(&self.path);
        }
    }
}

fn lock(dir: &Path) -> Result<File, DataDirError> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .read(true)
        .write(true)
        .open(dir.join(LOCK_FILE))
        .map_err(io_error(dir, "open the lock file"))?;
    file.try_lock().map_err(|error| lock_error(dir, error))?;
    Ok(file)
}

/// The PID is only used in diagnostics. Ignores failures, so that a node can start on a full disk.
fn record_pid(mut lock: &File) {
    let _ = lock.set_len(0).and_then(|()| writeln!(lock, "{}", std::process::id()));
}

fn lock_error(dir: &Path, error: TryLockError) -> DataDirError {
    if let TryLockError::Error(source) = error {
        return io_error(dir, "lock it")(source);
    }
    // The recorded PID is out of date until the holder has claimed the directory.
    let holder = lock_holder(dir).or_else(|| recorded_pid(dir));
    let holder = holder.map(|pid| format!(" (pid {pid})")).unwrap_or_default();
    DataDirError::Locked { path: dir.display().to_string(), holder }
}

fn parse(text: &str, dir: &Path, supported: Format) -> Result<Identity, DataDirError> {
    /// The identity file's format number. Parsed before the rest, because a newer format may have
    /// different fields.
    #[derive(Deserialize)]
    struct FormatOnly {
        format: u32,
    }
    let corrupt = |error: serde_json::Error| DataDirError::Corrupt {
        path: dir.display().to_string(),
        reason: error.to_string(),
    };
    let FormatOnly { format } = serde_json::from_str(text).map_err(corrupt)?;
    if format > u32::from(supported.0) {
        return Err(DataDirError::Newer {
            path: dir.display().to_string(),
            found: format,
            supported: supported.0,
        });
    }
    if format < u32::from(Format::OLDEST.0) {
        return Err(DataDirError::Older { path: dir.display().to_string(), found: format });
    }
    let identity: Identity = serde_json::from_str(text).map_err(corrupt)?;
    if !(1..=SHARDS_MAX).contains(&identity.shards) {
        let reason = format!("invalid shard count {}", identity.shards);
        return Err(DataDirError::Corrupt { path: dir.display().to_string(), reason });
    }
    Ok(identity)
}

fn parse_and_check(
    text: &str,
    expected: &Identity,
    dir: &Path,
    supported: Format,
) -> Result<Identity, DataDirError> {
    let found = parse(text, dir, supported)?;
    let mismatch = |field, flag, found: String, expected: String| {
        Err(DataDirError::IdentityMismatch {
            path: dir.display().to_string(),
            field,
            flag,
            found,
            expected,
        })
    };
    if found.cluster != expected.cluster {
        return mismatch(
            "cluster",
            "cluster",
            format!("'{}'", found.cluster),
            format!("'{}'", expected.cluster),
        );
    }
    if found.node_id != expected.node_id {
        return mismatch(
            "node",
            "node-id",
            found.node_id.to_string(),
            expected.node_id.to_string(),
        );
    }
    if found.shards != expected.shards {
        return mismatch(
            "a cluster with initial shard count",
            "shards",
            found.shards.to_string(),
            expected.shards.to_string(),
        );
    }
    Ok(found)
}

/// Atomically and durably replaces the identity file.
fn write_synced(dir: &Path, identity: &Identity) -> std::io::Result<()> {
    let text = serde_json::to_string_pretty(identity)?;
    replace(&dir.join(IDENTITY_FILE), &dir.join(IDENTITY_TEMP_FILE), text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity { format: Format::OLDEST, cluster: "test".into(), node_id: 1, shards: 16 }
    }

    fn open(path: &Path, expected: &Identity) -> Result<DataDir, DataDirError> {
        DataDir::open(path, expected, Format::NEXT).inspect(DataDir::claim)
    }

    #[test]
    fn second_open_fails_while_locked() {
        let temp = tempfile::tempdir().unwrap();
        let first = open(temp.path(), &identity()).unwrap();
        assert!(first.is_new());
        let error = open(temp.path(), &identity()).unwrap_err().to_string();
        assert!(
            error.contains("in use") && error.contains(&std::process::id().to_string()),
            "{error}"
        );
        drop(first);
        assert!(!open(temp.path(), &identity()).unwrap().is_new());
    }

    #[test]
    fn mismatched_newer_or_corrupt_identity_is_rejected() {
        let temp = tempfile::tempdir().unwrap();
        drop(open(temp.path(), &identity()).unwrap());
        let open_error = |expected: &Identity| open(temp.path(), expected).unwrap_err().to_string();
        assert!(
            open_error(&Identity { cluster: "prod".into(), ..identity() })
                .contains("cluster 'test', not 'prod'")
        );
        assert!(open_error(&Identity { node_id: 2, ..identity() }).contains("node 1, not 2"));
        assert!(open_error(&Identity { shards: 8, ..identity() }).contains("shards"));
        std::fs::write(temp.path().join(IDENTITY_FILE), r#"{"format": 99, "new_field": true}"#)
            .unwrap();
        assert!(open_error(&identity()).contains("format 99"));
        std::fs::write(temp.path().join(IDENTITY_FILE), "{").unwrap();
        assert!(open_error(&identity()).contains("corrupt"));
    }

    #[test]
    fn unrelated_directory_is_not_modified() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("thesis.tex"), "years of work").unwrap();
        assert!(matches!(open(temp.path(), &identity()), Err(DataDirError::NotADataDir { .. })));
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 1, "no file should be added");
    }

    #[test]
    fn killed_restore_cannot_be_opened_but_can_be_repeated() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::create_dir(temp.path().join("lost+found")).unwrap();
        let mut killed = RestoreDir::create(temp.path(), &identity()).unwrap();
        std::fs::create_dir(killed.database()).unwrap();
        let concurrent = RestoreDir::create(temp.path(), &identity());
        assert!(matches!(concurrent, Err(DataDirError::Locked { .. })), "{concurrent:?}");
        // A killed process releases the lock, but does not clean up.
        killed.committed = true;
        drop(killed);
        let opened = open(temp.path(), &identity());
        assert!(matches!(opened, Err(DataDirError::UnfinishedRestore { .. })), "{opened:?}");
        let repeated = RestoreDir::create(temp.path(), &identity()).unwrap();
        assert!(!repeated.database().exists(), "the partial database should be deleted");
        repeated.commit().unwrap();
        assert!(!open(temp.path(), &identity()).unwrap().is_new());
        let again = RestoreDir::create(temp.path(), &identity());
        assert!(matches!(again, Err(DataDirError::NotEmpty { .. })), "{again:?}");
    }

    #[test]
    fn restore_makes_the_directory_private() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::set_permissions(temp.path(), Permissions::from_mode(0o755)).unwrap();
        RestoreDir::create(temp.path(), &identity()).unwrap().commit().unwrap();
        assert_eq!(temp.path().metadata().unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn failed_restore_changes_nothing() {
        let temp = tempfile::tempdir().unwrap();
        for path in [temp.path().to_owned(), temp.path().join("new")] {
            let dir = RestoreDir::create(&path, &identity()).unwrap();
            std::fs::create_dir(dir.database()).unwrap();
            drop(dir);
            assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 0, "{}", path.display());
        }
        std::fs::create_dir(temp.path().join("db")).unwrap();
        assert!(RestoreDir::create(temp.path(), &identity()).is_err());
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 1, "no file should be added");
    }

    #[test]
    fn newer_format_persists_and_locks_out_older_releases() {
        let temp = tempfile::tempdir().unwrap();
        let formats = open(temp.path(), &identity()).unwrap().formats();
        assert_eq!((formats.write_format(), formats.supported()), (Format::OLDEST, Format::NEXT));
        let open_as_older_release = |temp: &Path| DataDir::open(temp, &identity(), Format::OLDEST);
        open_as_older_release(temp.path())
            .expect("an older release should open it until a newer format is adopted");
        formats.adopt_format(Format::NEXT).unwrap();
        assert_eq!(formats.write_format(), Format::NEXT);
        let error = open_as_older_release(temp.path()).unwrap_err().to_string();
        let newest = Format::NEXT.0;
        let oldest = Format::OLDEST.0;
        let text = format!("has format {newest}, this release knows formats up to {oldest}");
        assert!(error.contains(&text), "{error}");
        assert_eq!(open(temp.path(), &identity()).unwrap().formats().write_format(), Format::NEXT);
        let unknown = Format(Format::NEXT.0 + 1);
        assert!(
            formats
                .adopt_format(unknown)
                .unwrap_err()
                .to_string()
                .contains("the cluster has been upgraded")
        );
        assert_eq!(formats.write_format(), Format::NEXT);
    }
}

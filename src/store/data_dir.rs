//! Who may open a data folder: one process at a time, of the right cluster and node, and no older than the data.
//!
//! The folder holds `lock` (held as long as the process lives; the system releases it when the process dies, however
//! it dies), `boomerang.json` (the identity, written before anything else), `job-logs/` and `db/`.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::Write;
use std::path::{Path, PathBuf};

use boomerang_schema::format::Format;
use boomerang_task::SHARDS_MAX;
use boomerang_task::locks::Mutex;
use serde::{Deserialize, Serialize};

use crate::formats::Formats;

const IDENTITY_FILE: &str = "boomerang.json";
const LOCK_FILE: &str = "lock";
const UNFINISHED_FILE: &str = "boomerang.json.new";

#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    #[error("data folder {path} is in use by another process{holder}; stop it or choose another --data-dir")]
    Locked { path: String, holder: String },
    #[error(
        "data folder {path} has format {found}, this release knows formats up to {known}; use the newer release that wrote \
         it"
    )]
    Newer { path: String, found: u32, known: u8 },
    #[error(
        "data directory {path} has storage format {found}, but this build reads only format {oldest} and later; nothing \
         was changed. Use the build that wrote it, or start with an empty --data-dir",
        oldest = Format::OLDEST.0
    )]
    Older { path: String, found: u32 },
    #[error(
        "data folder {path} belongs to {field} {found}, not {wanted}; choose another --data-dir or correct --{flag}"
    )]
    Foreign { path: String, field: &'static str, flag: &'static str, found: String, wanted: String },
    #[error("data folder {path} holds files but no {IDENTITY_FILE}: it is not one of Boomerang's; choose an empty one")]
    NotOurs { path: String },
    #[error("data folder {path}: {IDENTITY_FILE} is damaged: {why}")]
    Damaged { path: String, why: String },
    #[error("data folder {path}: cannot {verb}: {source}")]
    Io { path: String, verb: &'static str, source: std::io::Error },
}

/// Whose data it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The newest that may be in the folder.
    pub format: Format,
    pub cluster: String,
    pub node_id: u64,
    /// Fixed when the cluster was made: which shard owns which slots follows from it.
    pub shards: u16,
}

/// A data folder that is ours until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    /// Nothing was in it before.
    new: bool,
    /// The newest that this node knows.
    known: Format,
    _lock: File,
}

/// What a data folder says of the formats in it.
#[derive(Debug)]
pub struct FormatFile {
    path: PathBuf,
    identity: Mutex<Identity>,
}

impl FormatFile {
    /// From now on there may be something of this format in it. Returns when that is on disk.
    pub(crate) fn raise(&self, format: Format) -> std::io::Result<()> {
        let mut identity = self.identity.lock();
        if identity.format >= format {
            return Ok(());
        }
        let raised = Identity { format, ..identity.clone() };
        write_synced(&self.path, &raised)?;
        tracing::info!(format = format.0, "from now on this data folder is not opened by older releases");
        *identity = raised;
        Ok(())
    }
}

impl Identity {
    /// That of the folder at `path`; `None` when it has none. Nothing is changed, and the folder need not be ours.
    pub fn read(path: &Path) -> Result<Option<Self>, DataDirError> {
        let shown = path.display().to_string();
        match std::fs::read_to_string(path.join(IDENTITY_FILE)) {
            Ok(text) => parse(&text, &shown, Format::MAX).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(DataDirError::Io { path: shown, verb: "read boomerang.json", source }),
        }
    }
}

/// Fails when a process has the data folder at `path` open.
///
/// The lock is taken for a moment, together with all others who ask, and nothing is written: whoever has it open does not
/// notice. A node that starts at this very moment would be refused.
pub fn check_not_in_use(path: &Path) -> Result<(), DataDirError> {
    let (shown, lock_path) = (path.display().to_string(), path.join(LOCK_FILE));
    let io = |verb, source| DataDirError::Io { path: shown.clone(), verb, source };
    let file = match File::open(&lock_path) {
        // A copy, or a folder from before its first start.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        opened => opened.map_err(|source| io("open the lock", source))?,
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(()),
        Err(TryLockError::WouldBlock) => Err(locked(&lock_path, &shown)),
        Err(TryLockError::Error(source)) => Err(io("lock it", source)),
    }
}

/// The database in the data folder at `path`.
pub fn database_in(path: &Path) -> PathBuf {
    path.join("db")
}

/// The logs of jobs in the data folder at `path`.
pub fn job_logs_in(path: &Path) -> PathBuf {
    path.join("job-logs")
}

impl DataDir {
    /// Locks the folder for `wanted`, a node that knows the formats up to `known`, or says by name why not. An empty or
    /// missing folder becomes `wanted`'s.
    pub fn open(path: &Path, wanted: &Identity, known: Format) -> Result<Self, DataDirError> {
        let shown = path.display().to_string();
        let io = |verb| {
            let path = shown.clone();
            move |source| DataDirError::Io { path, verb, source }
        };
        std::fs::create_dir_all(path).map_err(io("create it"))?;
        let identity_path = path.join(IDENTITY_FILE);
        // Before taking the lock, which writes to the directory: an unsupported one stays untouched.
        let is_there = Identity::read(path)?.is_some();
        if !is_there {
            let others = std::fs::read_dir(path).map_err(io("list it"))?.filter_map(Result::ok);
            // `lost+found` is what a fresh file system has; a lock alone is a start that was cut off.
            if others
                .into_iter()
                .any(|entry| !["lost+found", LOCK_FILE, UNFINISHED_FILE].iter().any(|name| entry.file_name() == *name))
            {
                return Err(DataDirError::NotOurs { path: shown });
            }
        }
        let lock = lock(&path.join(LOCK_FILE), &shown)?;
        let identity = if is_there {
            let text = std::fs::read_to_string(&identity_path).map_err(io("read boomerang.json"))?;
            check(&text, wanted, &shown, known)?
        } else {
            write_synced(path, wanted).map_err(io("write boomerang.json"))?;
            wanted.clone()
        };
        Ok(Self { path: path.to_owned(), identity, new: !is_there, known, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// For the store that lies in it.
    pub fn formats(&self) -> Formats {
        let identity = self.identity.clone();
        let written = identity.format;
        let folder = FormatFile { path: self.path.clone(), identity: Mutex::new(identity) };
        Formats::new(self.known, written, Some(folder))
    }

    pub fn is_new(&self) -> bool {
        self.new
    }

    pub fn database(&self) -> PathBuf {
        database_in(&self.path)
    }

    /// Up to where the log in the database was on disk; see [`crate::Store::note_syncs`].
    pub fn synced(&self) -> PathBuf {
        self.path.join("synced")
    }

    /// Where parts of a snapshot wait until they are whole.
    pub fn staging(&self) -> PathBuf {
        self.path.join("staging")
    }
}

fn lock(lock_path: &Path, shown: &str) -> Result<File, DataDirError> {
    let io = |verb| {
        let path = shown.to_owned();
        move |source| DataDirError::Io { path, verb, source }
    };
    let mut options = OpenOptions::new();
    let mut file =
        options.create(true).truncate(false).read(true).write(true).open(lock_path).map_err(io("open the lock"))?;
    match file.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => return Err(locked(lock_path, shown)),
        Err(TryLockError::Error(source)) => {
            return Err(DataDirError::Io { path: shown.to_owned(), verb: "lock it", source });
        }
    }
    // The number is only for the error message of the next one; a full disk must not keep us from starting.
    let _ = file.set_len(0).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

fn locked(lock_path: &Path, shown: &str) -> DataDirError {
    let holder = std::fs::read_to_string(lock_path).unwrap_or_default();
    let holder = if holder.trim().is_empty() { String::new() } else { format!(" (pid {})", holder.trim()) };
    DataDirError::Locked { path: shown.to_owned(), holder }
}

fn parse(text: &str, shown: &str, known: Format) -> Result<Identity, DataDirError> {
    /// Read on its own first: a newer format may have other fields.
    #[derive(Deserialize)]
    struct FormatOnly {
        format: u32,
    }
    let damaged = |error: serde_json::Error| DataDirError::Damaged { path: shown.to_owned(), why: error.to_string() };
    let FormatOnly { format } = serde_json::from_str(text).map_err(damaged)?;
    if format > u32::from(known.0) {
        return Err(DataDirError::Newer { path: shown.to_owned(), found: format, known: known.0 });
    }
    if format < u32::from(Format::OLDEST.0) {
        return Err(DataDirError::Older { path: shown.to_owned(), found: format });
    }
    let identity: Identity = serde_json::from_str(text).map_err(damaged)?;
    if !(1..=SHARDS_MAX).contains(&identity.shards) {
        let why = format!("it says {} shards", identity.shards);
        return Err(DataDirError::Damaged { path: shown.to_owned(), why });
    }
    Ok(identity)
}

fn check(text: &str, wanted: &Identity, shown: &str, known: Format) -> Result<Identity, DataDirError> {
    let found = parse(text, shown, known)?;
    let foreign = |field, flag, found: String, wanted: String| {
        Err(DataDirError::Foreign { path: shown.to_owned(), field, flag, found, wanted })
    };
    if found.cluster != wanted.cluster {
        return foreign("cluster", "cluster", format!("'{}'", found.cluster), format!("'{}'", wanted.cluster));
    }
    if found.node_id != wanted.node_id {
        return foreign("node", "node-id", found.node_id.to_string(), wanted.node_id.to_string());
    }
    if found.shards != wanted.shards {
        return foreign(
            "a cluster that began with so many shards:",
            "shards",
            found.shards.to_string(),
            wanted.shards.to_string(),
        );
    }
    Ok(found)
}

/// After this the identity is there in whole, or not at all, whatever happens to the machine.
fn write_synced(folder: &Path, identity: &Identity) -> std::io::Result<()> {
    let unfinished = folder.join(UNFINISHED_FILE);
    let mut file = File::create(&unfinished)?;
    file.write_all(serde_json::to_string_pretty(identity)?.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&unfinished, folder.join(IDENTITY_FILE))?;
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> Identity {
        Identity { format: Format::OLDEST, cluster: "test".into(), node_id: 1, shards: 16 }
    }

    fn open(path: &Path, wanted: &Identity) -> Result<DataDir, DataDirError> {
        DataDir::open(path, wanted, Format::NEXT)
    }

    #[test]
    fn a_second_opener_is_refused_until_the_first_is_gone() {
        let temp = tempfile::tempdir().unwrap();
        let first = open(temp.path(), &identity()).unwrap();
        assert!(first.is_new());
        let error = open(temp.path(), &identity()).unwrap_err().to_string();
        assert!(error.contains("in use") && error.contains(&std::process::id().to_string()), "{error}");
        drop(first);
        assert!(!open(temp.path(), &identity()).unwrap().is_new());
    }

    #[test]
    fn foreign_newer_and_damaged_folders_are_refused_by_name() {
        let temp = tempfile::tempdir().unwrap();
        drop(open(temp.path(), &identity()).unwrap());
        let refusal = |wanted: &Identity| open(temp.path(), wanted).unwrap_err().to_string();
        assert!(refusal(&Identity { cluster: "prod".into(), ..identity() }).contains("cluster 'test', not 'prod'"));
        assert!(refusal(&Identity { node_id: 2, ..identity() }).contains("node 1, not 2"));
        assert!(refusal(&Identity { shards: 8, ..identity() }).contains("shards"));
        std::fs::write(temp.path().join(IDENTITY_FILE), r#"{"format": 99, "new_field": true}"#).unwrap();
        assert!(refusal(&identity()).contains("format 99"));
        std::fs::write(temp.path().join(IDENTITY_FILE), "{").unwrap();
        assert!(refusal(&identity()).contains("damaged"));
    }

    #[test]
    fn a_folder_of_somebody_else_is_left_alone() {
        let temp = tempfile::tempdir().unwrap();
        std::fs::write(temp.path().join("thesis.tex"), "years of work").unwrap();
        assert!(matches!(open(temp.path(), &identity()), Err(DataDirError::NotOurs { .. })));
        assert_eq!(std::fs::read_dir(temp.path()).unwrap().count(), 1, "nothing was added");
    }

    #[test]
    fn a_newer_format_is_kept_and_leaves_older_releases_behind() {
        let temp = tempfile::tempdir().unwrap();
        let formats = open(temp.path(), &identity()).unwrap().formats();
        assert_eq!((formats.written(), formats.known()), (Format::OLDEST, Format::NEXT));
        let older = |temp: &Path| DataDir::open(temp, &identity(), Format::OLDEST);
        older(temp.path()).expect("nothing newer was met so far");
        formats.meet(Format::NEXT).unwrap();
        assert_eq!(formats.written(), Format::NEXT);
        let error = older(temp.path()).unwrap_err().to_string();
        let (newest, oldest) = (Format::NEXT.0, Format::OLDEST.0);
        let text = format!("has format {newest}, this release knows formats up to {oldest}");
        assert!(error.contains(&text), "{error}");
        assert_eq!(open(temp.path(), &identity()).unwrap().formats().written(), Format::NEXT);
        let unknown = Format(Format::NEXT.0 + 1);
        assert!(formats.meet(unknown).unwrap_err().to_string().contains("the cluster has been upgraded past it"));
        assert_eq!(formats.written(), Format::NEXT);
    }
}

//! Opens the data directory of a stopped node.

use std::io;
use std::path::{Path, PathBuf};

use boomerang_store::Store;
use boomerang_store::data_dir::{DataDirError, Identity, check_not_in_use, database_path};

use super::InspectError;

/// A read-only view of a data directory as of the time it was opened. Later changes by a node are
/// not visible.
pub struct OfflineDataDir {
    pub path: PathBuf,
    pub identity: Identity,
    pub store: Store,
}

impl OfflineDataDir {
    pub fn open(path: &Path) -> Result<Self, InspectError> {
        let identity = Identity::read(path)?.ok_or_else(|| not_a_data_dir(path))?;
        check_stopped(path)?;
        let database = database_path(path);
        if !database.join("CURRENT").try_exists().map_err(|source| unreadable(&database, source))? {
            return Err(InspectError::NoDatabase { path: path_text(path) });
        }
        // A read-only store keeps every file open that it has read.
        crate::file_limits::raise_limit();
        let store = Store::open_read_only(&database);
        // Check again: a node that started in the meantime may have changed the files while they
        // were being opened.
        check_stopped(path)?;
        Ok(Self { path: path.to_owned(), identity, store: store? })
    }
}

fn check_stopped(path: &Path) -> Result<(), InspectError> {
    check_not_in_use(path).map_err(|error| match error {
        DataDirError::Locked { path, holder } => InspectError::Running { path, holder },
        error => error.into(),
    })
}

fn path_text(path: &Path) -> String {
    path.display().to_string()
}

fn unreadable(path: &Path, source: io::Error) -> InspectError {
    InspectError::Unreadable { path: path_text(path), source }
}

/// Builds the error for a `path` without an identity file. Suggests any subdirectory or parent of
/// `path` that is a data directory.
fn not_a_data_dir(path: &Path) -> InspectError {
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(source) => return unreadable(path, source),
    };
    let children: Vec<PathBuf> = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
    if children.is_empty() {
        return InspectError::Empty { path: path_text(path) };
    }
    let is_data_dir = |path: &PathBuf| matches!(Identity::read(path), Ok(Some(_)));
    let mut candidates: Vec<PathBuf> = children.into_iter().filter(is_data_dir).collect();
    candidates.sort();
    candidates.extend(path.parent().map(Path::to_owned).filter(is_data_dir));
    let hint = match &candidates[..] {
        [] => "; pass the directory that the node uses as --data-dir".to_owned(),
        candidates => format!(
            "; did you mean {}?",
            candidates.iter().map(|path| path_text(path)).collect::<Vec<_>>().join(" or ")
        ),
    };
    InspectError::NotADataDir { path: path_text(path), hint }
}

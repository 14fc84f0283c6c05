//! Durable, private files in a local directory. All functions block.
//!
//! `object_store` can write local files too, but cannot set their permissions.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use crate::location::Listing;
use crate::manifest::{MANIFEST_FILE, MANIFEST_TEMP_FILE};

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Creates the absolute path `dir` and its missing parents. Fails if `dir` exists.
pub(crate) fn create_new_dir(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(dir);
    ensure_dir(parent)?;
    DirBuilder::new().mode(0o700).create(dir)?;
    sync_dir(parent)
}

pub(crate) fn ensure_dir(dir: &Path) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    match create_new_dir(dir) {
        // Another process created it.
        Err(error) if error.kind() == ErrorKind::AlreadyExists && dir.is_dir() => Ok(()),
        result => result,
    }
}

/// Symbolic links count as files, so that nothing is ever deleted through one.
pub(crate) fn list(dir: &Path) -> io::Result<Listing> {
    let mut listing = Listing::default();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        if entry.file_type()?.is_dir() {
            listing.directories.push(name);
        } else {
            listing.files.push(name);
        }
    }
    Ok(listing)
}

/// Returns `None` if the file does not exist.
pub(crate) fn read(path: &Path, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let metadata = match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    // Opening a FIFO would block.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.len() > bytes_max as u64 {
        return Err(io::Error::other(format!("it is larger than {bytes_max} bytes")));
    }
    let mut bytes = Vec::with_capacity(metadata.len() as usize);
    File::open(path)?.take(bytes_max as u64).read_to_end(&mut bytes)?;
    Ok(Some(bytes))
}

/// The file's contents are durable on return, but its directory entry is not.
pub(crate) fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Makes all files in `dir` durable, and then adds the manifest atomically. The rename cannot
/// replace a manifest, because the caller created `dir` with [`create_new_dir`].
pub(crate) fn write_manifest(dir: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = dir.join(MANIFEST_TEMP_FILE);
    write_new(&temp_path, bytes)?;
    sync_dir(dir)?;
    fs::rename(&temp_path, dir.join(MANIFEST_FILE))?;
    sync_dir(dir)
}

/// Deletes the files durably, and then `dir` if it is empty.
pub(crate) fn delete(dir: &Path, names: &[String]) -> io::Result<()> {
    let ignore = |kind: ErrorKind, result: io::Result<()>| match result {
        Err(error) if error.kind() == kind => Ok(()),
        result => result,
    };
    for name in names {
        ignore(ErrorKind::NotFound, fs::remove_file(dir.join(name)))?;
    }
    sync_dir(dir)?;
    ignore(ErrorKind::DirectoryNotEmpty, fs::remove_dir(dir))
}

//! Measures free disk space and manages the disk reserve.
//!
//! A node must survive a full disk. But even the operations that free space, such as finishing a
//! task or purging a dead letter, have to write something first. The data directory therefore holds
//! the *reserve*, a fully allocated ballast file. It is deleted when the disk is nearly full, and
//! recreated once there is space again. The caller decides when; this module only provides the
//! operations.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use boomerang_base::files::if_found;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

/// The unit of `st_blocks`, regardless of the file system's block size.
pub(crate) const STAT_BLOCK_BYTES: u64 = 512;
/// Enough for the files of a flush, a compaction and a restart.
const FREE_INODES_MIN: u64 = 64;
/// Size of each write when the reserve is filled with zeros because `fallocate` is unsupported.
const ZEROS_BYTES: usize = 256 * 1024;

/// Bytes available to this process on the file system that holds `path`. Excludes any blocks
/// reserved for root. It is 0 if the file system has almost no inodes left.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stats = statvfs(path)?;
    // A file system without a limit reports no inodes at all.
    if stats.f_files > 0 && stats.f_favail < FREE_INODES_MIN {
        return Ok(0);
    }
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// The total size of the file system that holds `path`.
pub fn total_bytes(path: &Path) -> io::Result<u64> {
    let stats = statvfs(path)?;
    Ok(stats.f_blocks.saturating_mul(stats.f_frsize))
}

/// A ballast file that reserves `bytes` of disk space.
#[derive(Debug)]
pub struct Reserve {
    path: PathBuf,
    bytes: u64,
    held: bool,
}

impl Reserve {
    /// Checks whether an earlier process left a reserve at `path`. Call [`Reserve::restore`] to
    /// create one.
    pub fn find(path: PathBuf, bytes: u64) -> Self {
        let mut reserve = Self { path, bytes, held: false };
        reserve.held = reserve.is_allocated().unwrap_or(false);
        reserve
    }

    pub fn is_held(&self) -> bool {
        self.held
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Deletes the reserve file, if it exists.
    pub fn release(&mut self) -> io::Result<()> {
        if_found(std::fs::remove_file(&self.path))?;
        self.held = false;
        Ok(())
    }

    /// Creates the reserve file unless it exists. If there is not enough space, fails and allocates
    /// nothing.
    pub fn restore(&mut self) -> io::Result<()> {
        self.restore_with(|file, bytes| Ok(fallocate(file, FallocateFlags::empty(), 0, bytes)?))
    }

    fn restore_with(
        &mut self,
        allocate: impl FnOnce(&File, u64) -> io::Result<()>,
    ) -> io::Result<()> {
        self.held = false;
        if self.is_allocated()? {
            self.held = true;
            return Ok(());
        }
        // The file is missing, incomplete or the wrong size.
        self.release()?;
        let dir = self.path.parent().unwrap_or(Path::new("."));
        // Check the free space first. An allocation that is too large would fill the disk before it
        // fails, and other writers would fail in the meantime.
        let free = free_bytes(dir)?;
        if free < self.bytes {
            let message = format!("need {} bytes, but only {free} are free", self.bytes);
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        }
        if let Err(error) = self.fill(allocate) {
            let _ = self.release();
            return Err(error);
        }
        self.held = true;
        Ok(())
    }

    /// Whether the file has the right size and is fully allocated, rather than sparse.
    fn is_allocated(&self) -> io::Result<bool> {
        let Some(stats) = if_found(std::fs::metadata(&self.path))? else { return Ok(false) };
        Ok(stats.len() == self.bytes && stats.blocks() * STAT_BLOCK_BYTES >= self.bytes)
    }

    fn fill(&self, allocate: impl FnOnce(&File, u64) -> io::Result<()>) -> io::Result<()> {
        let mut file = OpenOptions::new().create_new(true).write(true).open(&self.path)?;
        match allocate(&file, self.bytes) {
            Err(error) if is_unsupported(&error) => {
                let zeros = vec![0; ZEROS_BYTES];
                let mut remaining = self.bytes;
                while remaining > 0 {
                    let chunk_bytes = remaining.min(ZEROS_BYTES as u64);
                    file.write_all(
                        &zeros[..usize::try_from(chunk_bytes).expect("at most ZEROS_BYTES")],
                    )?;
                    remaining -= chunk_bytes;
                }
            }
            allocated => allocated?,
        }
        // Some file systems allocate blocks only on sync.
        file.sync_all()
    }
}

/// Whether the file system does not support `fallocate` at all, as opposed to failing this call.
fn is_unsupported(error: &io::Error) -> bool {
    let code = error.raw_os_error();
    [Errno::OPNOTSUPP, Errno::NOSYS].iter().any(|errno| code == Some(errno.raw_os_error()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_reserve(path: &Path, bytes: u64) -> Reserve {
        let mut reserve = Reserve::find(path.to_owned(), bytes);
        let _ = reserve.restore();
        reserve
    }

    const BYTES: u64 = 3 * 1024 * 1024 + 17;

    fn allocated_bytes(path: &Path) -> u64 {
        std::fs::metadata(path).unwrap().blocks() * STAT_BLOCK_BYTES
    }

    #[test]
    fn free_bytes_matches_df() {
        let temp = tempfile::tempdir().unwrap();
        let output = std::process::Command::new("df")
            .args(["--output=avail", "-B1"])
            .arg(temp.path())
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let df: u64 = text.lines().nth(1).unwrap().trim().parse().unwrap();
        let measured = free_bytes(temp.path()).unwrap();
        // Other processes write concurrently.
        assert!(measured.abs_diff(df) < 4 * 1024 * 1024 * 1024, "{measured} and {df}");
        assert!(free_bytes(&temp.path().join("missing")).is_err());
    }

    #[test]
    fn reserve_is_allocated_released_and_restored() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("reserve");
        let mut reserve = create_reserve(&path, BYTES);
        assert!(reserve.is_held());
        assert!(allocated_bytes(&path) >= BYTES);
        reserve.restore().unwrap();
        assert!(reserve.is_held());
        for _ in 0..2 {
            reserve.release().unwrap();
            assert!(!reserve.is_held() && !path.exists());
        }
        reserve.restore().unwrap();
        assert!(reserve.is_held() && allocated_bytes(&path) >= BYTES);
        let inode = std::fs::metadata(&path).unwrap().ino();
        drop(reserve);
        assert!(create_reserve(&path, BYTES).is_held());
        assert_eq!(
            std::fs::metadata(&path).unwrap().ino(),
            inode,
            "an existing reserve should be reused"
        );
    }

    #[test]
    fn sparse_or_wrong_size_file_is_replaced() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("reserve");
        File::create(&path).unwrap().set_len(BYTES).unwrap();
        assert!(allocated_bytes(&path) < BYTES, "the file system must support sparse files");
        assert!(create_reserve(&path, BYTES).is_held());
        assert!(allocated_bytes(&path) >= BYTES);
        assert!(create_reserve(&path, BYTES / 2).is_held());
        assert_eq!(std::fs::metadata(&path).unwrap().len(), BYTES / 2);
    }

    #[test]
    fn writes_zeros_without_fallocate() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("reserve");
        let mut reserve = Reserve { path: path.clone(), bytes: BYTES, held: false };
        reserve.restore_with(|_, _| Err(Errno::OPNOTSUPP.into())).unwrap();
        assert!(reserve.is_held());
        assert_eq!(std::fs::metadata(&path).unwrap().len(), BYTES);
        assert!(allocated_bytes(&path) >= BYTES);
    }

    #[test]
    fn full_disk_leaves_no_partial_reserve() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("reserve");
        let mut reserve = create_reserve(&path, 1 << 60);
        assert!(!reserve.is_held() && !path.exists());
        assert_eq!(reserve.restore().unwrap_err().kind(), io::ErrorKind::StorageFull);
        reserve.release().unwrap();
        // The free space check passes, but the allocation fails. The partial file must be deleted.
        let mut reserve = Reserve { path: path.clone(), bytes: BYTES, held: false };
        let error = reserve.restore_with(|file, _| {
            file.set_len(4096)?;
            Err(Errno::NOSPC.into())
        });
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(!reserve.is_held() && !path.exists());
        assert!(!create_reserve(Path::new("/nonexistent/reserve"), 1).is_held());
    }
}

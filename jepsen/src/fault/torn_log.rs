//! Simulates a crash in the middle of a write, which leaves an incomplete record at the end of the
//! Raft log.
//!
//! Synced data survives any kill, so this fault changes only the bytes after the last record.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use boomerang_store::log::files::Directory;
use boomerang_store::log::{Log, SEGMENT_BYTES};
use rand::rngs::StdRng;
use rand::{Rng, RngExt};

use super::targets::{choose_target, describe_host};
use super::{ActiveFault, InjectError};
use crate::cluster::Cluster;

/// A record starts with a checksum (4 bytes), a length (4) and two sequence numbers (8 each).
const HEADER_LEN: usize = 24;
const LENGTH_OFFSET: usize = 4;
const ZEROS_MAX: usize = 64 * 1024;

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    let host = choose_target(cluster, rng)?;
    let (tail, description) = torn_tail(rng);
    let name = describe_host(cluster, host);
    cluster.kill_node(host).await?;
    // The node must be restarted even if the append fails, so describe an error instead of
    // returning it.
    let append_result = append_to_log(&cluster.data_dir(host)?, &tail);
    let detail = match append_result {
        Ok(file) => format!("{name} killed; {} ends with {description}", file.display()),
        Err(error) => format!("{name} killed; cannot append a torn record to its log: {error}"),
    };
    Ok(ActiveFault::nodes_down(detail, cluster, vec![host]))
}

/// Generates the bytes left by an interrupted write, and a description of them.
fn torn_tail(rng: &mut StdRng) -> (Vec<u8>, String) {
    if rng.random_bool(0.3) {
        let count = rng.random_range(1..=ZEROS_MAX);
        return (vec![0; count], format!("{count} zeros"));
    }
    // A record that is shorter than the length in its header.
    let length: u16 = rng.random_range(64..16_000);
    let mut record = vec![0; rng.random_range(1..HEADER_LEN + usize::from(length))];
    rng.fill_bytes(&mut record);
    for (record_byte, byte) in
        record.iter_mut().skip(LENGTH_OFFSET).zip(u32::from(length).to_le_bytes())
    {
        *record_byte = byte;
    }
    let count = record.len();
    (record, format!("{count} bytes of a {length}-byte record"))
}

/// Writes `tail` after the log's last record, and returns the file's name.
fn append_to_log(data_dir: &Path, tail: &[u8]) -> io::Result<PathBuf> {
    let (name, end) = log_end(data_dir)?;
    let file = File::options().write(true).open(data_dir.join("db").join(&name))?;
    file.write_all_at(tail, end)?;
    file.sync_all()?;
    Ok(name)
}

/// The name of the log's last segment, and the offset at which its records end.
pub(super) fn log_end(data_dir: &Path) -> io::Result<(PathBuf, u64)> {
    let log = Log::open(Directory(data_dir.join("db")), SEGMENT_BYTES)?;
    let (name, end) = log.end().ok_or_else(|| io::Error::other("the log is empty"))?;
    Ok((name.into(), end))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn torn_tail_follows_the_last_record() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("db");
        std::fs::create_dir(&database).unwrap();
        Log::open(Directory(database.clone()), SEGMENT_BYTES).unwrap().write(&[]).unwrap();
        let before = log_end(dir.path()).unwrap();
        let name = append_to_log(dir.path(), b"torn").unwrap();
        assert!(std::fs::read(database.join(name)).unwrap()[HEADER_LEN..].starts_with(b"torn"));
        assert_eq!(log_end(dir.path()).unwrap(), before);
    }

    #[test]
    fn torn_record_is_shorter_than_declared_length() {
        let mut rng = StdRng::seed_from_u64(7);
        for _ in 0..1_000 {
            let (tail, description) = torn_tail(&mut rng);
            if tail.len() < HEADER_LEN || description.ends_with("zeros") {
                continue;
            }
            let declared_length = usize::from(u16::from_le_bytes([tail[4], tail[5]]));
            assert!(tail.len() < HEADER_LEN + declared_length, "{description}");
        }
    }
}

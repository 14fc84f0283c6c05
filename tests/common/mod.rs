//! What the tests with real processes share: a node, an etcd, a client that sends raw frames, a client and a receiver
//! of the original protocol, tables of messages and their answers, many tasks at once, what is damaged, and a look at the HTTP
//! listener.
//!
//! Every test starts its own node on free ports and in a folder of its own, so they may run beside each other.

#![allow(dead_code, reason = "each program uses a part of it")]

pub mod cases;
pub mod cluster;
pub mod damaged;
pub mod etcd;
pub mod legacy;
pub mod node;
pub mod raw;
pub mod receiver;
pub mod tasks;
pub mod trio;

use std::fmt::Display;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Longer than anything takes that works, even on a machine with other work.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// Maximum callback lateness. Use only in `assert_timing!`.
pub const LATENESS_MAX_MS: u64 = 2_000;

/// Flips a bit in the middle of the write-ahead log of a node that does not run.
pub fn damage_log(data_dir: &Path) {
    let files = std::fs::read_dir(data_dir.join("db")).unwrap().map(|entry| entry.unwrap().path());
    let logs = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    let log = logs.max_by_key(|path| path.metadata().unwrap().len()).expect("a database has a log");
    let mut bytes = std::fs::read(&log).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(log, bytes).unwrap();
}

/// Corrupts the first data block of each table in a stopped node's `state` column family. The store
/// still opens, and the first scan fails.
///
/// Log tables and table metadata stay intact: opening the store reads them, and a node that finds
/// corruption at that point rebuilds itself without exiting.
pub fn damage_tables(data_dir: &Path) {
    // The end of the table property `rocksdb.column.family.name`, followed by its value.
    const STATE_MARKER: &[u8] = b"namestate";
    let files = std::fs::read_dir(data_dir.join("db")).unwrap().map(|entry| entry.unwrap().path());
    let mut damaged = 0;
    for table in files.filter(|path| path.extension().is_some_and(|extension| extension == "sst")) {
        let mut bytes = std::fs::read(&table).unwrap();
        if bytes.windows(STATE_MARKER.len()).any(|window| window == STATE_MARKER) {
            bytes[0] ^= 1;
            std::fs::write(table, bytes).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0, "no state tables in {}", data_dir.display());
}

const POLL_EVERY: Duration = Duration::from_millis(10);

/// For what tells nobody when it happens: looks again and again until there is something, or it takes too long.
pub fn eventually<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    eventually_within(PATIENCE, what, || look().ok_or("nothing"))
}

/// The same with a patience of its own, and with what was found instead.
pub fn eventually_within<T, W: Display>(within: Duration, what: &str, mut look: impl FnMut() -> Result<T, W>) -> T {
    let deadline = Instant::now() + within;
    loop {
        match look() {
            Ok(found) => return found,
            Err(instead) => assert!(Instant::now() < deadline, "not within {within:?}: {what}; at last: {instead}"),
        }
        std::thread::sleep(POLL_EVERY);
    }
}

/// The same as [`eventually`], for what is asked with `await`.
pub async fn until<T, F: Future<Output = Option<T>>>(what: &str, mut look: impl FnMut() -> F) -> T {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}");
        tokio::time::sleep(POLL_EVERY).await;
    }
}

pub fn now_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

/// The status and the body of a page.
pub fn http_get(addr: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").expect("a head and a body");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status line");
    (status, body.to_owned())
}

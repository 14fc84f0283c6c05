//! Samples the resource usage of the nodes, checks it for growth, and draws it.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use boomerang_testkit::chart::{Chart, STYLE, node_class};
use tokio_util::sync::CancellationToken;

use crate::check::{Findings, Verdict};
use crate::cluster::{Cluster, MachineStatus};

const REPORT_FILE: &str = "resources.html";
const MIB: f64 = 1024.0 * 1024.0;
const INTERVAL_US: u64 = 10_000_000;
/// Minimum number of samples for the growth check. A test of half an hour collects a few more.
const SAMPLES_MIN: usize = 175;
/// The state of an established connection in `/proc/PID/net/tcp`.
const ESTABLISHED: &str = "01";

/// Resource usage of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Usage {
    memory_bytes: u64,
    threads: u64,
    open_files: u64,
    /// The number of `open_files` that are sockets, except for [`client_connections`].
    sockets: u64,
    disk_bytes: u64,
}

/// One entry per node. `None` if the node was not running.
pub(super) type Sample = Vec<Option<Usage>>;

/// Takes samples until `stop` is cancelled.
pub(super) async fn collect(cluster: &Cluster, stop: &CancellationToken) -> Vec<Sample> {
    let mut ticks = tokio::time::interval(Duration::from_micros(INTERVAL_US));
    let mut samples = Vec::new();
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let usage = |node: MachineStatus| {
            let client_address: SocketAddr = node.addresses.tcp.parse().ok()?;
            read_usage(node.pid?, client_address.port(), &cluster.data_dir(node.host).ok()?)
        };
        samples.push(cluster.statuses().into_iter().map(usage).collect());
    }
    samples
}

fn read_usage(pid: u32, client_port: u16, data_dir: &Path) -> Option<Usage> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let field = |name: &str| -> Option<u64> {
        let value = status.lines().find_map(|line| line.strip_prefix(name))?;
        value.split_whitespace().next()?.parse().ok()
    };
    let fds = std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?;
    let files: Vec<PathBuf> = fds.filter_map(|fd| fd.ok()?.path().read_link().ok()).collect();
    let clients = client_connections(pid, client_port)?;
    let sockets = files
        .iter()
        .filter(|file| file.to_string_lossy().starts_with("socket:") && !clients.contains(file));
    Some(Usage {
        memory_bytes: field("VmRSS:")? * 1024,
        threads: field("Threads:")?,
        open_files: files.len() as u64,
        sockets: sockets.count() as u64,
        disk_bytes: dir_bytes(data_dir),
    })
}

/// The connections to `port` that clients still hold open, as the targets of links in
/// `/proc/PID/fd`. Their number grows without a leak: clients leave the nodes that restart, and
/// collect on the one that does not.
fn client_connections(pid: u32, port: u16) -> Option<Vec<PathBuf>> {
    let table = std::fs::read_to_string(format!("/proc/{pid}/net/tcp")).ok()?;
    let port = format!(":{port:04X}");
    let connection = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, _, state, _, _, _, _, _, inode, ..] = columns[..] else { return None };
        (local.ends_with(&port) && state == ESTABLISHED).then(|| format!("socket:[{inode}]").into())
    };
    Some(table.lines().filter_map(connection).collect())
}

/// Total size of the files under `dir`. Ignores errors, because files are created and deleted
/// during the scan.
fn dir_bytes(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().filter_map(Result::ok);
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => dir_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(bytes).sum()
}

/// A per-node resource. It counts as growing if its later usage exceeds `earlier usage * factor +
/// slack`.
struct Resource {
    /// Whether usage resets on restart. If so, only a node that is never restarted can be checked.
    per_process: bool,
    name: &'static str,
    unit: &'static str,
    value: fn(&Usage) -> f64,
    factor: f64,
    slack: f64,
}

const RESOURCES: [Resource; 5] = [
    Resource {
        per_process: true,
        name: "memory",
        unit: "MiB",
        value: |usage| usage.memory_bytes as f64 / MIB,
        factor: 1.25,
        slack: 48.0,
    },
    Resource {
        per_process: true,
        name: "threads",
        unit: "",
        value: |usage| usage.threads as f64,
        factor: 1.25,
        slack: 8.0,
    },
    Resource {
        per_process: true,
        name: "open files",
        unit: "",
        value: |usage| usage.open_files as f64,
        factor: 1.25,
        slack: 64.0,
    },
    // Sockets are checked separately from other open files. The number of RocksDB files varies by
    // dozens, which would hide a slow leak, such as one socket per restart of a peer.
    Resource {
        per_process: true,
        name: "sockets",
        unit: "",
        value: |usage| usage.sockets as f64,
        factor: 1.0,
        slack: 8.0,
    },
    Resource {
        per_process: false,
        name: "disk",
        unit: "MiB",
        value: |usage| usage.disk_bytes as f64 / MIB,
        factor: 1.25,
        slack: 64.0,
    },
];

/// `None` if there are no values.
fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

/// Reports each resource whose median usage grew from the second quarter of the samples to the last
/// quarter. The first quarter is skipped because caches are still filling. Per-process resources
/// are checked only on the last node, which is never restarted.
pub(super) fn verdict(samples: &[Sample]) -> Verdict {
    let mut findings =
        Findings::new("growth", "Memory, threads, open files and disk usage do not keep growing");
    let mut compared = 0;
    let nodes = if samples.len() >= SAMPLES_MIN { samples[0].len() } else { 0 };
    let quarter = samples.len() / 4;
    for node in 0..nodes {
        for Resource { per_process, name, unit, value, factor, slack } in &RESOURCES {
            let is_ever_restarted = node + 1 < nodes;
            if *per_process && is_ever_restarted {
                continue;
            }
            let median_usage = |range: &[Sample]| {
                median(range.iter().filter_map(|sample| sample[node].as_ref().map(value)).collect())
            };
            let before = median_usage(&samples[quarter..2 * quarter]);
            let after = median_usage(&samples[samples.len() - quarter..]);
            let subject = format!("node {}, {name}", node + 1);
            compared += 1;
            match before.zip(after) {
                None => findings.add([], format!("{subject}: cannot be read from /proc")),
                Some((before, after)) if after > before * factor + slack => {
                    let growth = format!("{subject}: grew from {before:.0} to {after:.0} {unit}");
                    findings.add([], growth.trim_end().to_owned());
                }
                Some(_) => {}
            }
        }
    }
    if compared == 0 {
        tracing::warn!("resource growth was not checked, because that needs --time 30m or more");
    }
    findings.verdict(vec![("samples", samples.len() as u64), ("compared", compared)])
}

pub(super) fn write_report(dir: &Path, samples: &[Sample]) -> io::Result<()> {
    let nodes = samples.first().map_or(0, Vec::len);
    let mut chart = Chart::new(INTERVAL_US, INTERVAL_US * samples.len() as u64);
    for Resource { name, unit, value, .. } in &RESOURCES {
        let node_series = |node: usize| {
            let values = samples.iter().map(|sample| sample[node].as_ref().map(value)).collect();
            (format!("node {}", node + 1), node_class(node as u64 + 1), values)
        };
        chart.curves(name, unit, &(0..nodes).map(node_series).collect::<Vec<_>>());
    }
    let page = format!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\"/><title>Resource \
         usage</title>\n<style>{STYLE}</style></head><body><main>\n<h1>Resource usage</h1>\n\
         {}</main></body></html>\n",
        chart.finish(None)
    );
    std::fs::write(dir.join(REPORT_FILE), page)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::fd::AsRawFd;

    use super::*;

    /// The violations in `count` samples of two nodes, which `change` modifies by sample number.
    fn growth(count: u64, change: impl Fn(&mut Usage, u64)) -> Vec<String> {
        let sample = |number: u64| {
            let mut usage = Usage {
                memory_bytes: 100 << 20,
                threads: 30,
                open_files: 100,
                sockets: 50,
                disk_bytes: 120 << 20,
            };
            change(&mut usage, number);
            vec![(!number.is_multiple_of(7)).then_some(usage), Some(usage)]
        };
        let samples: Vec<Sample> = (0..count).map(sample).collect();
        verdict(&samples).violations.into_iter().map(|violation| violation.what).collect()
    }

    #[test]
    fn reports_growth_but_not_cache_warm_up() {
        let warm_up =
            |usage: &mut Usage, number: u64| usage.memory_bytes += 300.min(number * 5) << 20;
        assert_eq!(growth(400, warm_up), [""; 0]);
        let leak = |usage: &mut Usage, number| usage.memory_bytes += number << 22;
        assert_eq!(growth(180, leak), ["node 2, memory: grew from 368 to 728 MiB"]);
        assert_eq!(growth(100, leak), [""; 0], "a short test should not be checked");
    }

    #[test]
    fn detects_leak_per_restart_of_a_peer() {
        let sockets = growth(360, |usage, number| usage.sockets += number / 12);
        assert_eq!(sockets, ["node 2, sockets: grew from 61 to 76"]);
        let threads = growth(360, |usage, number| usage.threads += number / 6);
        assert_eq!(threads, ["node 2, threads: grew from 52 to 82"]);
    }

    /// Uses the figures from bug 63 in jepsen/RECORD.md.
    #[test]
    fn detects_untruncated_raft_log_within_an_hour() {
        let disk = growth(360, |usage, number| usage.disk_bytes += (330 * number / 360) << 20);
        assert!(disk[0].starts_with("node 1, disk: grew"), "{disk:?}");
    }

    #[test]
    fn reads_usage_of_this_process() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("data"), [0; 7]).unwrap();
        let _socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let usage = read_usage(std::process::id(), 0, dir.path()).unwrap();
        assert!(
            usage.memory_bytes > 1 << 20 && usage.threads > 0 && usage.sockets > 0,
            "{usage:?}"
        );
        assert_eq!(usage.disk_bytes, 7);
    }

    #[test]
    fn client_connection_is_exempt_only_while_the_client_holds_it() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let exempt_now = || client_connections(std::process::id(), address.port()).unwrap();
        let client = std::net::TcpStream::connect(address).unwrap();
        let (mut accepted, _) = listener.accept().unwrap();
        let file = std::fs::read_link(format!("/proc/self/fd/{}", accepted.as_raw_fd())).unwrap();
        // The kernel can skip or repeat a row while other tests open and close sockets.
        assert!((0..10).any(|_| exempt_now().contains(&file)));

        drop(client);
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0, "the client should have disconnected");
        assert!(!exempt_now().contains(&file));
    }
}

//! Metrics of the process: its identity, CPU time, memory and file descriptors.

use std::sync::atomic::Ordering;

use boomerang_base::clock::unix_time;
use boomerang_base::metrics::{Metrics, to_gauge};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::os;

/// Sets the values that never change. Call at startup.
pub(crate) fn init(metrics: &Metrics, cluster: &str, node_id: u64) {
    let labels = vec![
        ("version", env!("CARGO_PKG_VERSION").to_owned()),
        ("node_id", node_id.to_string()),
        ("cluster", cluster.to_owned()),
    ];
    metrics.build_info.replace([(labels, 1)]);
    metrics.process_start_time_seconds.set(to_gauge(unix_time().as_secs()));
}

/// A value that cannot be read, for example because no file descriptor is free, stays unchanged.
pub(crate) fn refresh(metrics: &Metrics) {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu_seconds = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    metrics.process_cpu_seconds.inner().store(cpu_seconds.to_bits(), Ordering::Relaxed);
    metrics.process_max_fds.set(to_gauge(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)));
    if let Ok(fds) = std::fs::read_dir(os::OPEN_FILES_DIR) {
        metrics.process_open_fds.set(to_gauge(fds.count()));
    }
    if let Some(kib) = os::resident_kib() {
        metrics.process_resident_memory_bytes.set(kib * 1024);
    }
}

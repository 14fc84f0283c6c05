//! Resource cost of a benchmark phase: node metrics, and the CPU time of the nodes and this
//! process.
//!
//! Counters come from `/metrics`, and CPU time and memory from `/proc`. The cost is the difference
//! between two [`CostCounters`] values, divided by the number of tasks.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::deliveries::rounded;
use super::local_cluster::Leaders;

/// Unit of CPU time in `/proc` (`USER_HZ`), the same on every supported Linux platform.
const TICK_MS: u64 = 10;

/// Prefixes of the Raft log and peer metrics. Every unlabeled metric with one of them is reported.
const METRIC_PREFIXES: [&str; 2] = ["boomerang_log_", "boomerang_peer_"];
const LEASES_LOST_METRIC: &str = "boomerang_leader_leases_lost_total";

/// Cumulative counters since the nodes started, summed over all nodes.
#[derive(Debug, Clone, Default)]
pub(super) struct CostCounters {
    pub node_cpu_ms: u64,
    /// CPU time of this benchmark process.
    pub tool_cpu_ms: u64,
    /// Values of the metrics that match [`METRIC_PREFIXES`], by metric name.
    pub counts: BTreeMap<String, f64>,
    /// Number of leader leases that expired.
    pub leases_lost: u64,
    /// The leader of each shard when the counters were read.
    pub leaders: Leaders,
}

impl CostCounters {
    /// Adds the counters from one node's `/metrics` page.
    pub fn add_metrics(&mut self, text: &str) {
        for (name, value) in parse_counters(text) {
            *self.counts.entry(name.to_owned()).or_default() += value;
        }
        self.leases_lost += metric(text, LEASES_LOST_METRIC).unwrap_or(0);
    }

    /// Returns the report fields for the period since `before`: `cost_per_1000` for `tasks` tasks,
    /// the number of new Raft terms, and the number of expired leader leases.
    pub fn since(&self, before: &Self, tasks: u64) -> Map<String, Value> {
        let per_1000 = |amount: f64| json!(rounded(amount * 1_000.0 / tasks.max(1) as f64, 3));
        let mut cost = Map::from_iter([
            (
                "node_cpu_ms".to_owned(),
                per_1000(self.node_cpu_ms.saturating_sub(before.node_cpu_ms) as f64),
            ),
            (
                "tool_cpu_ms".to_owned(),
                per_1000(self.tool_cpu_ms.saturating_sub(before.tool_cpu_ms) as f64),
            ),
        ]);
        for (name, count) in &self.counts {
            let key = name.trim_start_matches("boomerang_").trim_end_matches("_total");
            cost.insert(
                key.to_owned(),
                per_1000(count - before.counts.get(name).copied().unwrap_or(0.0)),
            );
        }
        Map::from_iter([
            ("cost_per_1000".to_owned(), Value::Object(cost)),
            ("leader_changes".to_owned(), json!(leader_changes(&before.leaders, &self.leaders))),
            ("leases_lost".to_owned(), json!(self.leases_lost.saturating_sub(before.leases_lost))),
        ])
    }
}

/// Number of Raft terms that started between `before` and `after`, summed over all shards.
pub(super) fn leader_changes(before: &Leaders, after: &Leaders) -> u64 {
    let new_terms = |(group, leader): (_, &super::local_cluster::Leader)| {
        leader.term.saturating_sub(before.get(group).map_or(0, |leader| leader.term))
    };
    after.iter().map(new_terms).sum()
}

/// Parses the metrics that match [`METRIC_PREFIXES`] from a `/metrics` page.
fn parse_counters(text: &str) -> impl Iterator<Item = (&str, f64)> {
    text.lines().filter_map(|line| {
        let (name, value) = line.split_once(' ')?;
        let has_prefix = METRIC_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
        (has_prefix && !name.contains('{')).then_some((name, value.parse().ok()?))
    })
}

/// Parses the integer value from the line `<name> <value>`.
pub(super) fn metric(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

/// Resident memory of a process, or 0 if it does not exist.
pub(super) fn memory_bytes(pid: u32) -> u64 {
    memory(pid, "VmRSS:")
}

/// Peak resident memory of a process, or 0 if it does not exist.
pub(super) fn memory_peak_bytes(pid: u32) -> u64 {
    memory(pid, "VmHWM:")
}

fn memory(pid: u32, name: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.trim().trim_end_matches("kB").trim().parse::<u64>().unwrap_or(0) * 1024
}

/// Bytes that a process has written to disk, or 0 if the kernel does not track them. The kernel
/// counts whole pages.
pub(super) fn written_bytes(pid: u32) -> u64 {
    let counts = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    metric(&counts, "write_bytes:").unwrap_or(0)
}

/// CPU time used by a process, or 0 if it does not exist.
pub(super) fn cpu_ms(pid: u32) -> u64 {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // Skip the parenthesized program name, which may contain any character. `utime` and `stime` are
    // fields 14 and 15.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks =
        fields.split_whitespace().skip(11).take(2).filter_map(|ticks| ticks.parse::<u64>().ok());
    ticks.sum::<u64>() * TICK_MS
}

#[cfg(test)]
mod tests {
    use super::super::local_cluster::Leader;
    use super::*;

    const METRICS: &str = "\
# HELP boomerang_log_syncs Syncs of the Raft log to disk.
# TYPE boomerang_log_syncs counter
boomerang_log_syncs_total 40
boomerang_log_appends_total 100
boomerang_peer_messages_total 7
boomerang_peer_seconds_bucket{le=\"0.1\"} 3
boomerang_lateness_seconds_sum 0.5
boomerang_tasks_created_total 12
boomerang_leader_leases_lost_total 1
# EOF";

    #[test]
    fn cost_is_counter_increase_per_1000_tasks() {
        let leader = |term| Leader { term, node: 1 };
        let mut before = CostCounters {
            leaders: [(None, leader(3)), (Some(0), leader(1))].into(),
            ..Default::default()
        };
        before.add_metrics(METRICS);
        let mut after = CostCounters { node_cpu_ms: 500, tool_cpu_ms: 250, ..Default::default() };
        after.leaders = [(None, leader(3)), (Some(0), leader(4)), (Some(1), leader(1))].into();
        // Two nodes.
        after.add_metrics(METRICS);
        after.add_metrics(METRICS);
        let actual = Value::Object(after.since(&before, 2_000));
        let cost = json!({
            "node_cpu_ms": 250.0, "tool_cpu_ms": 125.0, "log_syncs": 20.0, "log_appends": 50.0, "peer_messages": 3.5,
        });
        assert_eq!(actual, json!({ "cost_per_1000": cost, "leader_changes": 4, "leases_lost": 1 }));
    }

    #[test]
    fn metric_matches_full_name_only() {
        assert_eq!(metric(METRICS, "boomerang_log_syncs_total"), Some(40));
        assert_eq!(metric(METRICS, "boomerang_log"), None);
    }

    #[test]
    fn reads_process_cpu_time_and_memory() {
        let start_ms = cpu_ms(std::process::id());
        let mut sum = 0u64;
        while cpu_ms(std::process::id()) < start_ms + 3 * TICK_MS {
            sum = std::hint::black_box(sum.wrapping_add(1));
        }
        assert_eq!(cpu_ms(u32::MAX), 0, "a nonexistent process should have no CPU time");
        // Current and peak memory are not compared with each other, because the kernel's counters
        // are approximate and keep changing.
        for bytes in [memory_bytes(std::process::id()), memory_peak_bytes(std::process::id())] {
            assert!((1 << 20..1 << 32).contains(&bytes), "{bytes} bytes");
        }
    }
}

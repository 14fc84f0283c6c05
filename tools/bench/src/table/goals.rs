//! The figures (measured values) in the table, with their goals. Task counts are for `--scale 1`.

use serde::Serialize;

use crate::args::{Row, TableBench};

/// Number of tasks in the `single` row, which measures the throughput of single-task requests.
pub(super) const SINGLE_TASKS: u64 = 200_000;
/// Number of tasks in the `alone` row, which measures latency with one request in flight.
pub(super) const LATENCY_TASKS: u64 = 5_000;
pub(super) const DRAIN_TASKS: u64 = 50_000;
pub(super) const MILLION: u64 = 1_000_000;
/// Millions of tasks stored at the end of the growth measurement.
pub(super) const GROWTH_MILLIONS: u64 = 10;
/// Duration of a steady stream of tasks.
pub(super) const STREAM_MS: u64 = 20_000;

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    AtLeast(f64),
    AtMost(f64),
    Under(f64),
    /// No goal: the figure is informational.
    Open,
}

impl Goal {
    pub fn is_met_by(self, value: f64) -> Option<bool> {
        match self {
            Goal::AtLeast(goal) => Some(value >= goal),
            Goal::AtMost(goal) => Some(value <= goal),
            Goal::Under(goal) => Some(value < goal),
            Goal::Open => None,
        }
    }

    pub fn text(self) -> String {
        match self {
            Goal::AtLeast(goal) => format!("≥ {}", format_number(goal)),
            Goal::AtMost(goal) => format!("≤ {}", format_number(goal)),
            Goal::Under(goal) => format!("< {}", format_number(goal)),
            Goal::Open => String::new(),
        }
    }
}

/// One line of the printed table. A [`Row`] selects one or more figures.
pub(super) struct Figure {
    /// Key in the JSON report.
    pub name: &'static str,
    pub description: String,
    /// Goals for one node and for three nodes.
    goals: [Option<Goal>; 2],
}

impl Figure {
    /// `None` if the figure is not measured for this cluster size.
    pub fn goal(&self, nodes: u16) -> Option<Goal> {
        self.goals[usize::from(nodes > 1)]
    }
}

/// The figures selected by `args`, with the scaled task counts in their descriptions.
pub(super) fn figures(args: &TableBench) -> Vec<Figure> {
    use Goal::{AtLeast, AtMost, Open, Under};
    let pending = args.scaled(MILLION) * GROWTH_MILLIONS;
    let (memory_mb, restart_s) = if pending >= 100 * MILLION { (200.0, 1.0) } else { (100.0, 0.4) };
    let [million, drain_tasks, pending] =
        [args.scaled(MILLION), args.scaled(DRAIN_TASKS), pending].map(|n| format_number(n as f64));
    let seconds = args.scaled(STREAM_MS) as f64 / 1e3;
    let at_least = |one, three| [Some(AtLeast(one)), Some(AtLeast(three))];
    let at_most = |one, three| [Some(AtMost(one)), Some(AtMost(three))];
    let single_node = |goal| [Some(goal), None];
    #[rustfmt::skip]
    let all = [
        (Row::Single, "single_per_second", at_least(60e3, 20e3), "create one by one, 64 connections: tasks/s"),
        (Row::Bulk, "bulk_per_second", at_least(400e3, 120e3), "create in batches of 1,000, two connections: tasks/s"),
        (Row::Alone, "alone_p50_ms", at_most(0.3, 0.8), "create with one request in flight: p50, ms"),
        (Row::Lateness, "lateness_p50_ms", at_most(0.12, 0.2), &format!("fire 1,000/s for {seconds} s, {million} pending: lateness p50, ms")),
        (Row::Lateness, "lateness_p99_ms", at_most(0.5, 1.0), "… p99, ms"),
        (Row::Lateness, "lateness_p999_ms", at_most(2.0, 4.0), "… p99.9, ms"),
        (Row::Fire, "fire_p99_ms", at_most(5.0, 20.0), &format!("fire 20,000/s for {seconds} s: lateness p99, ms")),
        (Row::Fire, "fire_lost", at_most(0.0, 0.0), "… lost"),
        (Row::Fire, "fire_early", at_most(0.0, 0.0), "… early"),
        (Row::Drain, "drain_tcp_per_second", at_least(150e3, 60e3), &format!("drain {drain_tasks} due at once, TCP: tasks/s")),
        (Row::Drain, "drain_http_per_second", at_least(25e3, 15e3), "… HTTP: tasks/s"),
        (Row::Window, "window_mb", at_most(100.0, 100.0), &format!("resident memory, {million} pending in the window: MB per node")),
        (Row::Memory, "memory_mb", at_most(memory_mb, memory_mb), &format!("resident memory, {pending} beyond the window: MB per node")),
        (Row::Restart, "restart_s", single_node(AtMost(restart_s)), &format!("restart after kill -9, {pending} pending: first callback, s")),
        (Row::Restart, "failover_p99_s", [None, Some(Under(0.8))], &format!("failover, {pending} pending: gap p99, s")),
        (Row::Wheel, "wheel_insert_ns", single_node(AtMost(60.0)), &format!("wheel, {million} timers: insert, ns")),
        (Row::Wheel, "wheel_cancel_ns", single_node(AtMost(100.0)), "… random cancel, ns"),
        (Row::Wheel, "wheel_expire_ns", single_node(AtMost(60.0)), "… expire, ns"),
        (Row::Wheel, "wheel_bytes_per_timer", single_node(AtMost(40.0)), "… bytes per timer"),
        (Row::Wheel, "wheel_worst_ratio", single_node(Under(1.0)), "… time relative to the fastest alternative, worst of the three operations"),
        (Row::Growth, "growth", [Some(AtLeast(0.9)), Some(Open)], &format!("growth to {pending} pending: rate of the last tenth divided by rate of the first")),
        (Row::Disk, "disk_bytes", [Some(Under(600.0)), Some(Open)], "written to disk per created and fired task: bytes per node"),
    ];
    let selected = all.into_iter().filter(|(row, ..)| args.selects_any(&[*row]));
    let figures = selected.map(|(_, name, goals, description)| Figure {
        name,
        description: description.to_owned(),
        goals,
    });
    figures.filter(|figure| args.nodes.iter().any(|nodes| figure.goal(*nodes).is_some())).collect()
}

/// Formats a value below 1,000 with decimals, and any other as an integer with thousands
/// separators.
pub(super) fn format_number(value: f64) -> String {
    if value < 1_000.0 {
        return crate::deliveries::rounded(value, if value < 10.0 { 3 } else { 1 }).to_string();
    }
    let whole = value.round() as u64;
    format!("{},{:03}", format_number((whole / 1_000) as f64), whole % 1_000)
}

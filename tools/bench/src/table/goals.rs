//! The figures of the table: what is measured, with how many tasks at scale 1, and what it should come to.

use serde::Serialize;

use crate::args::{Row, TableBench};

pub(super) const SINGLE: u64 = 200_000;
pub(super) const ALONE: u64 = 5_000;
pub(super) const DRAINED: u64 = 50_000;
pub(super) const MILLION: u64 = 1_000_000;
/// Millions that the full nodes hold.
pub(super) const MILLIONS: u64 = 10;
/// Length of a steady stream of tasks.
pub(super) const STREAM_MS: u64 = 20_000;

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Goal {
    AtLeast(f64),
    AtMost(f64),
    Under(f64),
    /// The figure is only shown.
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
            Goal::AtLeast(goal) => format!("≥ {}", number(goal)),
            Goal::AtMost(goal) => format!("≤ {}", number(goal)),
            Goal::Under(goal) => format!("< {}", number(goal)),
            Goal::Open => String::new(),
        }
    }
}

/// One line of the printed table.
pub(super) struct Figure {
    /// Its key in the JSON.
    pub name: &'static str,
    pub work: String,
    /// For one node and for three.
    goals: [Option<Goal>; 2],
}

impl Figure {
    /// `None` where there is no such figure for so many nodes.
    pub fn goal(&self, nodes: u16) -> Option<Goal> {
        self.goals[usize::from(nodes > 1)]
    }
}

/// The figures that are asked for, described with their true sizes.
pub(super) fn figures(args: &TableBench) -> Vec<Figure> {
    use Goal::{AtLeast, AtMost, Open, Under};
    let pending = args.scaled(MILLION) * MILLIONS;
    let (memory_mb, restart_s) = if pending >= 100 * MILLION { (200.0, 1.0) } else { (100.0, 0.4) };
    let [million, drained, pending] = [args.scaled(MILLION), args.scaled(DRAINED), pending].map(|n| number(n as f64));
    let seconds = args.scaled(STREAM_MS) as f64 / 1e3;
    let least = |one, three| [Some(AtLeast(one)), Some(AtLeast(three))];
    let most = |one, three| [Some(AtMost(one)), Some(AtMost(three))];
    let lone = |goal| [Some(goal), None];
    #[rustfmt::skip]
    let all = [
        (Row::Single, "single_per_second", least(60e3, 20e3), "register one by one, 64 connections: tasks/s"),
        (Row::Bulk, "bulk_per_second", least(400e3, 120e3), "register in batches of 1,000, two connections: tasks/s"),
        (Row::Alone, "alone_p50_ms", most(0.3, 0.8), "register alone: p50, ms"),
        (Row::Lateness, "lateness_p50_ms", most(0.12, 0.2), &format!("fire 1,000/s for {seconds} s, {million} pending: lateness p50, ms")),
        (Row::Lateness, "lateness_p99_ms", most(0.5, 1.0), "… p99, ms"),
        (Row::Lateness, "lateness_p999_ms", most(2.0, 4.0), "… p99.9, ms"),
        (Row::Fire, "fire_p99_ms", most(5.0, 20.0), &format!("fire 20,000/s for {seconds} s: lateness p99, ms")),
        (Row::Fire, "fire_lost", most(0.0, 0.0), "… lost"),
        (Row::Fire, "fire_early", most(0.0, 0.0), "… early"),
        (Row::Drain, "drain_tcp_per_second", least(150e3, 60e3), &format!("drain {drained} due at one instant, TCP: tasks/s")),
        (Row::Drain, "drain_http_per_second", least(25e3, 15e3), "… HTTP: tasks/s"),
        (Row::Window, "window_mb", most(100.0, 100.0), &format!("resident, {million} pending in the window: MB a node")),
        (Row::Memory, "memory_mb", most(memory_mb, memory_mb), &format!("resident, {pending} beyond the window: MB a node")),
        (Row::Restart, "restart_s", lone(AtMost(restart_s)), &format!("restart after kill -9, {pending} pending: first callback, s")),
        (Row::Restart, "failover_p99_s", [None, Some(Under(0.8))], &format!("failover, {pending} pending: gap p99, s")),
        (Row::Wheel, "wheel_insert_ns", lone(AtMost(60.0)), &format!("wheel, {million} timers: insert, ns")),
        (Row::Wheel, "wheel_cancel_ns", lone(AtMost(100.0)), "… random cancel, ns"),
        (Row::Wheel, "wheel_expire_ns", lone(AtMost(60.0)), "… expire, ns"),
        (Row::Wheel, "wheel_bytes_per_timer", lone(AtMost(40.0)), "… bytes a timer"),
        (Row::Wheel, "wheel_over_rivals", lone(Under(1.0)), "… our time over the best rival's, worst of the three"),
        (Row::Growth, "growth", [Some(AtLeast(0.9)), Some(Open)], &format!("growth to {pending} pending: rate of the last tenth over the first")),
        (Row::Disk, "disk_bytes", [Some(Under(600.0)), Some(Open)], "written to disk for a registered and fired task: bytes a node"),
    ];
    let wanted = all.into_iter().filter(|(row, ..)| args.wants(&[*row]));
    let figures = wanted.map(|(_, name, goals, work)| Figure { name, work: work.to_owned(), goals });
    figures.filter(|figure| args.nodes.iter().any(|nodes| figure.goal(*nodes).is_some())).collect()
}

/// A figure for people: whole and with commas from 1,000 on, with decimals below.
pub(super) fn number(value: f64) -> String {
    if value < 1_000.0 {
        return crate::deliveries::rounded(value, if value < 10.0 { 3 } else { 1 }).to_string();
    }
    let whole = value.round() as u64;
    format!("{},{:03}", number((whole / 1_000) as f64), whole % 1_000)
}

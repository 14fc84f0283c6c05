//! `boomerang-bench fire`: delivery lateness at a steady rate, optionally with other tasks pending.

use serde_json::{Map, json};

use super::args::FireBench;
use super::deliveries::{DueTimes, rate};
use super::load::{micros, now_ms};
use super::local_cluster::Nodes;
use super::report::Report;
use super::{Bench, configuration};
use boomerang_core::Protocol;
use boomtool::{Global, ToolError, millis};

pub(super) async fn run(args: FireBench, global: &Global) -> Result<Report, ToolError> {
    let FireBench {
        tasks,
        spread,
        pending,
        pending_delay,
        protocol,
        lead,
        wait,
        local_nodes,
        load,
    } = args;
    let protocol = Protocol::from(protocol);
    let nodes = Nodes::from_args(local_nodes, global, load.quiet).await?;
    let params = json!({
        "tasks": tasks,
        "spread_ms": millis(spread),
        "pending": pending,
        "pending_delay_ms": millis(pending_delay),
        "protocol": protocol.to_string(),
        "lead_ms": millis(lead),
        "wait_ms": millis(wait),
    });
    let configuration = configuration(&load, nodes.configuration(), params);
    let bench = Bench::start(&load, &nodes, protocol, tasks).await?;
    let background =
        bench.register("registering pending", pending, DueTimes::In(millis(pending_delay))).await;
    let before = nodes.read_counters().await?;
    let first_ms = now_ms() + millis(lead);
    let due_times = DueTimes::Spread { first_ms, spread_ms: millis(spread), tasks };
    let registrations = bench.register("registering", tasks, due_times).await;
    let stats = bench.wait_for_deliveries(&registrations.acknowledged, wait).await;
    let cost = nodes.cost_since(before, stats.fired).await?;

    let pending_acknowledged = background.acknowledged.len() as u64;
    let remaining = background
        .acknowledged
        .into_iter()
        .map(|(id, _)| id)
        .chain(stats.lost.iter().copied())
        .collect();
    let mut extra = Map::from_iter([
        ("pending_acknowledged".to_owned(), json!(pending_acknowledged)),
        (
            "pending_per_second".to_owned(),
            json!(rate(pending_acknowledged, micros(background.elapsed))),
        ),
        ("pending_failures".to_owned(), json!(background.failures)),
    ]);
    extra.extend(cost);
    extra.insert("cleaned_up".to_owned(), bench.finish(remaining).await);
    Ok(Report::from_deliveries(
        "fire",
        configuration,
        registrations,
        stats,
        load.expect_faults,
        extra,
    ))
}

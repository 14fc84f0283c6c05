//! `boomerang-bench drain`: delivery throughput for tasks that are all due at the same time.

use serde_json::{Map, json};

use super::args::DrainBench;
use super::deliveries::DueTimes;
use super::load::now_ms;
use super::local_cluster::Nodes;
use super::report::Report;
use super::{Bench, configuration};
use boomerang_core::Protocol;
use boomtool::{Global, ToolError, millis};

pub(super) async fn run(args: DrainBench, global: &Global) -> Result<Report, ToolError> {
    let DrainBench { tasks, protocol, lead, wait, local_nodes, load } = args;
    let protocol = Protocol::from(protocol);
    let nodes = Nodes::from_args(local_nodes, global, load.quiet).await?;
    let bench = Bench::start(&load, &nodes, protocol, tasks).await?;
    let lead = match lead {
        Some(lead) => lead,
        None => bench.estimate_lead(tasks).await,
    };
    let params = json!({ "tasks": tasks, "protocol": protocol.to_string(), "lead_ms": millis(lead), "wait_ms": millis(wait) });
    let configuration = configuration(&load, nodes.configuration(), params);
    let initial_counters = nodes.read_counters().await?;
    let due_times = DueTimes::Spread { first_ms: now_ms() + millis(lead), spread_ms: 0, tasks };
    let registrations = bench.register("registering", tasks, due_times).await;
    let registration_cost =
        nodes.cost_since(initial_counters, registrations.acknowledged.len() as u64).await?;
    let before = nodes.read_counters().await?;
    let stats = bench.wait_for_deliveries(&registrations.acknowledged, wait).await;
    let cost = nodes.cost_since(before, stats.fired).await?;
    let mut extra =
        Map::from_iter([("draining_us".to_owned(), json!(stats.last_us - stats.first_us))]);
    extra.extend(
        registration_cost.into_iter().map(|(name, value)| (format!("registering_{name}"), value)),
    );
    extra.extend(cost);
    extra.insert("cleaned_up".to_owned(), bench.finish(stats.lost.clone()).await);
    Ok(Report::from_deliveries(
        "drain",
        configuration,
        registrations,
        stats,
        load.expect_faults,
        extra,
    ))
}

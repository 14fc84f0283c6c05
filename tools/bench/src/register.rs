//! `boomerang-bench register`: registration throughput and latency.

use serde_json::{Map, json};

use super::args::RegisterBench;
use super::deliveries::{DueTimes, rate, slices};
use super::load::micros;
use super::local_cluster::Nodes;
use super::report::{Counts, Report};
use super::{Bench, configuration};
use boomerang_core::Protocol;
use boomerang_receiver::Percentiles;
use boomtool::{Global, ToolError, millis};

pub(super) async fn run(args: RegisterBench, global: &Global) -> Result<Report, ToolError> {
    let RegisterBench { tasks, delay, batch, idempotency_keys, local_nodes, load } = args;
    let nodes = Nodes::from_args(local_nodes, global, load.quiet).await?;
    let params = json!({
        "tasks": tasks, "delay_ms": millis(delay), "batch": batch, "idempotency_keys": idempotency_keys,
    });
    let configuration = configuration(&load, nodes.configuration(), params);
    // No space is preallocated for deliveries: tasks fire only if `--delay` is shorter than the
    // benchmark.
    let bench =
        Bench::start(&load, &nodes, Protocol::Tcp, 0).await?.with_batches(batch, idempotency_keys);
    let before = nodes.read_counters().await?;
    let registrations = bench.register("registering", tasks, DueTimes::In(millis(delay))).await;
    let cost = nodes.cost_since(before, registrations.acknowledged.len() as u64).await?;
    let acknowledged = registrations.acknowledged.len() as u64;
    // The benchmark does not wait for deliveries, so undelivered tasks are pending, not lost.
    let stats = bench.arrivals.compare(&registrations.acknowledged);
    let remaining = stats.lost;
    let mut extra = Map::from_iter([
        ("took_ms".to_owned(), json!(millis(registrations.elapsed))),
        ("slices".to_owned(), json!(slices(registrations.acknowledged_at_us))),
    ]);
    extra.extend(cost);
    extra.insert("cleaned_up".to_owned(), bench.finish(remaining).await);
    Ok(Report {
        bench: "register",
        configuration,
        counts: Counts {
            sent: registrations.sent,
            acknowledged,
            rejected: registrations.rejected,
            fired: stats.fired,
            lost: 0,
            early: stats.early,
            duplicates: stats.duplicates,
        },
        per_second: rate(acknowledged, micros(registrations.elapsed)),
        latency_us: Percentiles::from_histogram(&registrations.latency_us),
        lateness_us: None,
        expect_faults: load.expect_faults,
        violations: Vec::new(),
        extra,
        failures: registrations.failures,
    })
}

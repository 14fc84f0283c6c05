//! Measures one column of the table, using four fresh clusters in sequence.
//!
//! A failure skips only the rows that depend on the failed measurement. The `measure_*` functions
//! return `None` to stop early, either after a failure or because their remaining rows are not
//! selected. Failures are recorded in [`Results`].

use super::goals::{
    DRAIN_TASKS, GROWTH_MILLIONS, LATENCY_TASKS, MILLION, SINGLE_TASKS, STREAM_MS, format_number,
};
use super::results::Results;
use super::testbed::{LoadProfile, Testbed};
use crate::FAR_FUTURE;
use crate::args::Row;
use crate::deliveries::DueTimes;
use boomerang_core::Protocol;
use boomtool::Global;

/// Due in 25 minutes, within the default timer window of 30 minutes.
const WITHIN_WINDOW: DueTimes = DueTimes::In(25 * 60_000);

pub(super) async fn measure(global: &Global, results: &mut Results<'_>) {
    Box::pin(measure_empty_nodes(global, results)).await;
    Box::pin(measure_steady_stream(global, results)).await;
    Box::pin(measure_full_window(global, results)).await;
    Box::pin(measure_growth(global, results)).await;
}

/// Starts a fresh cluster if any of `rows` is selected.
async fn start<'a>(
    rows: &[Row],
    global: &Global,
    results: &mut Results<'a>,
) -> Option<Testbed<'a>> {
    let selected: Vec<_> = rows
        .iter()
        .filter(|row| results.args.selects_any(&[**row]))
        .map(|row| format!("{row:?}"))
        .collect();
    if selected.is_empty() {
        return None;
    }
    let label = format!("starting nodes for {}", selected.join(", ").to_lowercase());
    results.log_progress(&label);
    let testbed = Testbed::start(results.nodes, results.args, global).await;
    results.check(&label, testbed)
}

async fn measure_empty_nodes(global: &Global, results: &mut Results<'_>) -> Option<()> {
    let args = results.args;
    let mut testbed = start(&[Row::Alone, Row::Drain, Row::Single], global, results).await?;
    if args.selects_any(&[Row::Alone])
        && let Some(report) = results.add_report(
            "alone",
            testbed.register(LoadProfile::SEQUENTIAL, args.scaled(LATENCY_TASKS), FAR_FUTURE).await,
        )
    {
        results.record("alone_p50_ms", ms(report.latency_us.p50));
    }
    for (label, protocol) in [("drain_tcp", Protocol::Tcp), ("drain_http", Protocol::Http)] {
        if args.selects_any(&[Row::Drain])
            && let Some(report) =
                results.add_report(label, testbed.fire(protocol, args.scaled(DRAIN_TASKS), 0).await)
        {
            results.record(&format!("{label}_per_second"), report.per_second);
        }
    }
    if args.selects_any(&[Row::Single]) {
        let report = results.add_report(
            "single",
            testbed.register(LoadProfile::SINGLE, args.scaled(SINGLE_TASKS), FAR_FUTURE).await,
        )?;
        results.record("single_per_second", report.per_second);
    }
    Some(())
}

async fn measure_steady_stream(global: &Global, results: &mut Results<'_>) -> Option<()> {
    let mut testbed = start(&[Row::Fire, Row::Disk], global, results).await?;
    let spread_ms = results.args.scaled(STREAM_MS);
    let report =
        results.add_report("fire", testbed.fire(Protocol::Tcp, 20 * spread_ms, spread_ms).await)?;
    results.record("fire_lost", report.counts.lost as f64);
    results.record("fire_early", report.counts.early as f64);
    results.record("fire_p99_ms", ms(report.lateness_us.filter(|_| report.counts.fired > 0)?.p99));
    if results.args.selects_any(&[Row::Disk]) {
        match results.check("disk", testbed.written_bytes().await)? {
            0 => results.remark("disk: the kernel reported no writes; is $TMPDIR on a real disk?"),
            bytes => results.record("disk_bytes", bytes as f64 / report.counts.fired as f64),
        }
    }
    Some(())
}

async fn measure_full_window(global: &Global, results: &mut Results<'_>) -> Option<()> {
    let mut testbed = start(&[Row::Window, Row::Lateness], global, results).await?;
    register_million("window", &testbed, WITHIN_WINDOW, results).await?;
    let memory_mb = results.check("window", testbed.idle_memory_mb().await)?;
    results.record("window_mb", memory_mb);
    if results.args.selects_any(&[Row::Lateness]) {
        let spread_ms = results.args.scaled(STREAM_MS);
        let report = results
            .add_report("lateness", testbed.fire(Protocol::Tcp, spread_ms, spread_ms).await)?;
        let lateness_us = report.lateness_us.filter(|_| report.counts.fired > 0)?;
        results.record("lateness_p50_ms", ms(lateness_us.p50));
        results.record("lateness_p99_ms", ms(lateness_us.p99));
        results.record("lateness_p999_ms", ms(lateness_us.p999));
    }
    Some(())
}

async fn measure_growth(global: &Global, results: &mut Results<'_>) -> Option<()> {
    let mut testbed =
        start(&[Row::Bulk, Row::Growth, Row::Memory, Row::Restart], global, results).await?;
    let mut rates = vec![register_million("bulk", &testbed, FAR_FUTURE, results).await?];
    results.record("bulk_per_second", rates[0]);
    if !results.args.selects_any(&[Row::Growth, Row::Memory, Row::Restart]) {
        return None;
    }
    for part in 2..=GROWTH_MILLIONS {
        let rate = register_million("growth", &testbed, FAR_FUTURE, results).await?;
        results.log_progress(&format!(
            "part {part} of {GROWTH_MILLIONS} at {}/s",
            format_number(rate)
        ));
        rates.push(rate);
    }
    results.record("growth", rates.last()? / rates[0]);
    let rates: Vec<_> = rates.into_iter().map(format_number).collect();
    results.remark(&format!("growth, tasks/s for each tenth: {}", rates.join("; ")));
    let memory_mb = results.check("memory", testbed.idle_memory_mb().await)?;
    results.record("memory_mb", memory_mb);
    if !results.args.selects_any(&[Row::Restart]) {
        return None;
    }
    if results.nodes == 1 {
        match results.add_report("restart", testbed.restart().await)?.extra["first_callback_us"]
            .as_f64()
        {
            Some(first_us) => results.record("restart_s", first_us / 1e6),
            None => results
                .remark("restart: the first callback arrived before the kill, or never arrived"),
        }
    } else {
        let report = results
            .add_report("failover", testbed.failover().await)
            .filter(|report| report.violations.is_empty())?;
        results.record("failover_p99_s", report.extra["gap_us"]["p99"].as_f64()? / 1e6);
    }
    Some(())
}

/// Registers a million tasks, multiplied by `--scale`, and returns the registration rate. Returns
/// `None` unless all were acknowledged, because later measurements would run with too few tasks.
async fn register_million(
    label: &str,
    testbed: &Testbed<'_>,
    due_times: DueTimes,
    results: &mut Results<'_>,
) -> Option<f64> {
    let tasks = results.args.scaled(MILLION);
    let report =
        results.add_report(label, testbed.register(LoadProfile::BULK, tasks, due_times).await)?;
    (report.counts.acknowledged == tasks).then_some(report.per_second)
}

fn ms(us: u64) -> f64 {
    us as f64 / 1e3
}

//! One column of the table, on four sets of nodes in turn. A failure costs only the rows that build on what failed:
//! a function here ends with `None` when nothing is left for it to measure, and the sheet has the reason.

use super::goals::{ALONE, DRAINED, MILLION, MILLIONS, SINGLE, STREAM_MS, number};
use super::results::Sheet;
use super::testbed::{Load, Site};
use crate::FAR_AWAY;
use crate::args::Row;
use crate::deliveries::Schedule;
use boomerang_task::Protocol;
use boomtool::Global;

/// Due in 25 minutes: within the default window of 30.
const IN_THE_WINDOW: Schedule = Schedule::In(25 * 60_000);

pub(super) async fn measure(global: &Global, sheet: &mut Sheet<'_>) {
    Box::pin(on_empty_nodes(global, sheet)).await;
    Box::pin(in_a_stream(global, sheet)).await;
    Box::pin(with_a_full_window(global, sheet)).await;
    Box::pin(on_growing_nodes(global, sheet)).await;
}

/// Fresh nodes, if one of these rows is asked for.
async fn start<'a>(rows: &[Row], global: &Global, sheet: &mut Sheet<'a>) -> Option<Site<'a>> {
    let wanted: Vec<_> = rows.iter().filter(|row| sheet.args.wants(&[**row])).map(|row| format!("{row:?}")).collect();
    if wanted.is_empty() {
        return None;
    }
    let what = format!("starting for {}", wanted.join(", ").to_lowercase());
    sheet.tell(&what);
    let site = Site::start(sheet.nodes, sheet.args, global).await;
    sheet.check(&what, site)
}

async fn on_empty_nodes(global: &Global, sheet: &mut Sheet<'_>) -> Option<()> {
    let (args, mut site) = (sheet.args, start(&[Row::Alone, Row::Drain, Row::Single], global, sheet).await?);
    if args.wants(&[Row::Alone])
        && let Some(report) = sheet.file("alone", site.register(Load::ALONE, args.scaled(ALONE), FAR_AWAY).await)
    {
        sheet.put("alone_p50_ms", ms(report.latency_us.p50));
    }
    for (what, protocol) in [("drain_tcp", Protocol::Tcp), ("drain_http", Protocol::Http)] {
        if args.wants(&[Row::Drain])
            && let Some(report) = sheet.file(what, site.fire(protocol, args.scaled(DRAINED), 0).await)
        {
            sheet.put(&format!("{what}_per_second"), report.per_second);
        }
    }
    if args.wants(&[Row::Single]) {
        let report = sheet.file("single", site.register(Load::SINGLE, args.scaled(SINGLE), FAR_AWAY).await)?;
        sheet.put("single_per_second", report.per_second);
    }
    Some(())
}

async fn in_a_stream(global: &Global, sheet: &mut Sheet<'_>) -> Option<()> {
    let mut site = start(&[Row::Fire, Row::Disk], global, sheet).await?;
    let spread_ms = sheet.args.scaled(STREAM_MS);
    let report = sheet.file("fire", site.fire(Protocol::Tcp, 20 * spread_ms, spread_ms).await)?;
    sheet.put("fire_lost", report.counts.lost as f64);
    sheet.put("fire_early", report.counts.early as f64);
    sheet.put("fire_p99_ms", ms(report.lateness_us.filter(|_| report.counts.fired > 0)?.p99));
    if sheet.args.wants(&[Row::Disk]) {
        match sheet.check("disk", site.written_bytes().await)? {
            0 => sheet.remark("disk: the system counted no writes; is $TMPDIR on a real disk?"),
            bytes => sheet.put("disk_bytes", bytes as f64 / report.counts.fired as f64),
        }
    }
    Some(())
}

async fn with_a_full_window(global: &Global, sheet: &mut Sheet<'_>) -> Option<()> {
    let mut site = start(&[Row::Window, Row::Lateness], global, sheet).await?;
    add_a_million("window", &site, IN_THE_WINDOW, sheet).await?;
    let resident = sheet.check("window", site.rested_mb().await)?;
    sheet.put("window_mb", resident);
    if sheet.args.wants(&[Row::Lateness]) {
        let spread_ms = sheet.args.scaled(STREAM_MS);
        let report = sheet.file("lateness", site.fire(Protocol::Tcp, spread_ms, spread_ms).await)?;
        let lateness_us = report.lateness_us.filter(|_| report.counts.fired > 0)?;
        sheet.put("lateness_p50_ms", ms(lateness_us.p50));
        sheet.put("lateness_p99_ms", ms(lateness_us.p99));
        sheet.put("lateness_p999_ms", ms(lateness_us.p999));
    }
    Some(())
}

async fn on_growing_nodes(global: &Global, sheet: &mut Sheet<'_>) -> Option<()> {
    let mut site = start(&[Row::Bulk, Row::Growth, Row::Memory, Row::Restart], global, sheet).await?;
    let mut rates = vec![add_a_million("bulk", &site, FAR_AWAY, sheet).await?];
    sheet.put("bulk_per_second", rates[0]);
    if !sheet.args.wants(&[Row::Growth, Row::Memory, Row::Restart]) {
        return None;
    }
    for part in 2..=MILLIONS {
        let rate = add_a_million("growth", &site, FAR_AWAY, sheet).await?;
        sheet.tell(&format!("part {part} of {MILLIONS} at {}/s", number(rate)));
        rates.push(rate);
    }
    sheet.put("growth", rates.last()? / rates[0]);
    let rates: Vec<_> = rates.into_iter().map(number).collect();
    sheet.remark(&format!("growth, tasks/s tenth by tenth: {}", rates.join("; ")));
    let resident = sheet.check("memory", site.rested_mb().await)?;
    sheet.put("memory_mb", resident);
    if !sheet.args.wants(&[Row::Restart]) {
        return None;
    }
    if sheet.nodes == 1 {
        match sheet.file("restart", site.restart().await)?.more["first_callback_us"].as_f64() {
            Some(first_us) => sheet.put("restart_s", first_us / 1e6),
            None => sheet.remark("restart: the first callback came before the kill, or never"),
        }
    } else {
        let report = sheet.file("failover", site.failover().await).filter(|report| report.wrong.is_empty())?;
        sheet.put("failover_p99_s", report.more["gap_us"]["p99"].as_f64()? / 1e6);
    }
    Some(())
}

/// The rate at which they were registered; `None` unless all were, for what follows would be measured on too few.
async fn add_a_million(what: &str, site: &Site<'_>, schedule: Schedule, sheet: &mut Sheet<'_>) -> Option<f64> {
    let tasks = sheet.args.scaled(MILLION);
    let report = sheet.file(what, site.register(Load::BULK, tasks, schedule).await)?;
    (report.counts.acknowledged == tasks).then_some(report.per_second)
}

fn ms(us: u64) -> f64 {
    us as f64 / 1e3
}

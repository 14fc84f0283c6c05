//! `boomerang-bench list`: compares page latency with a thousand and a million stored tasks.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};

use super::args::{ListBench, LoadArgs};
use super::deliveries::{DueTimes, histogram, rate};
use super::load::{RegistrationStats, count_failure, micros, now_ms};
use super::local_cluster::{LocalCluster, Nodes};
use super::report::{Counts, Report};
use super::{Bench, configuration};
use boomerang_client::{Client, ClientError, LabelFilter, TaskFilter, TaskState};
use boomerang_receiver::Percentiles;
use boomerang_task::{Invalid, Protocol};
use boomtool::{Global, ToolError, millis};

/// Tasks per registration request.
const BATCH: u32 = 1_000;
/// Maximum number of registration requests in flight per connection.
const IN_FLIGHT_MAX: u32 = 2;
/// Tasks per page. It is small, so that the lists have several pages even with `--small-tasks`.
const PAGE_SIZE: u32 = 10;
/// Delay until the tasks are due. It is long enough that none fires during the benchmark.
const DUE_IN_MS: u64 = 4 * 3_600_000;
/// Added to the latency limit that `--slowdown-max` implies, so that small absolute differences do
/// not fail the benchmark.
const TOLERANCE_US: u64 = 1_000;
/// The nodes count as idle once they use less than a tenth of a core for this long.
const IDLE_PERIOD_MS: u64 = 500;

enum ListQuery {
    Tasks(TaskFilter),
    Labels(LabelFilter),
}

pub(super) async fn run(args: ListBench, global: &Global) -> Result<Report, ToolError> {
    let ListBench { small_tasks, large_tasks, pages, slowdown_max, nodes, server, load } = args;
    if small_tasks >= large_tasks {
        return Err(Invalid::new(format!(
            "--small-tasks {small_tasks}: must be less than --large-tasks, which is {large_tasks}"
        ))
        .into());
    }
    let load = LoadArgs { inflight: load.inflight.min(IN_FLIGHT_MAX), ..load };
    let nodes =
        Nodes::Local(Box::new(LocalCluster::start(nodes, server, global, load.quiet).await?));
    let params = json!({ "small_tasks": small_tasks, "large_tasks": large_tasks, "pages": pages });
    let configuration = configuration(&load, nodes.configuration(), params);
    // A batch without idempotency keys goes to a single shard, and the small set may be only one
    // batch. Use keys to distribute the small set over all shards. The large set has enough batches
    // to need no keys.
    let bench =
        Bench::start(&load, &nodes, Protocol::Tcp, 0).await?.with_batches(BATCH, true).with_tags();
    let client = Client::connect(nodes.options()).await?;

    let mut registrations =
        bench.register("registering small set", small_tasks, DueTimes::In(DUE_IN_MS)).await;
    bench.progress.phase("listing small set", 0);
    let mut failures = BTreeMap::new();
    let small_latencies = measure_queries(&client, pages, &mut failures).await;
    let bench = bench.with_batches(BATCH, false);
    registrations.merge(
        bench
            .register("registering large set", large_tasks - small_tasks, DueTimes::In(DUE_IN_MS))
            .await,
    );
    bench.progress.phase("waiting for compaction", 0);
    let compaction_time = wait_until_idle(&nodes, registrations.elapsed).await?;
    bench.progress.phase("listing large set", 0);
    let large_latencies = measure_queries(&client, pages, &mut failures).await;
    client.close().await;
    bench.finish(Vec::new()).await;

    let (mut lists, mut violations) = (Vec::new(), Vec::new());
    for ((name, small_us), (_, large_us)) in small_latencies.iter().zip(&large_latencies) {
        let (small_us, large_us) =
            (Percentiles::from_histogram(small_us), Percentiles::from_histogram(large_us));
        if large_us.p50 as f64 > small_us.p50 as f64 * slowdown_max + TOLERANCE_US as f64 {
            violations.push(format!(
                "list '{name}': median page latency is {} us with --large-tasks, {} us with \
                 --small-tasks",
                large_us.p50, small_us.p50
            ));
        }
        let [small_p50, small_p99, large_p50, large_p99] =
            [small_us.p50, small_us.p99, large_us.p50, large_us.p99];
        lists.push(json!({
            "list": name,
            "small_p50_us": small_p50,
            "small_p99_us": small_p99,
            "large_p50_us": large_p50,
            "large_p99_us": large_p99,
        }));
    }
    let mut pages_us = histogram();
    large_latencies
        .iter()
        .for_each(|(_, us)| pages_us.add(us).expect("histograms have the same bounds"));
    let RegistrationStats {
        sent,
        acknowledged,
        rejected,
        latency_us,
        elapsed,
        failures: registration_failures,
        ..
    } = registrations;
    failures.extend(registration_failures);
    let acknowledged = acknowledged.len() as u64;
    Ok(Report {
        bench: "list",
        configuration,
        counts: Counts { sent, acknowledged, rejected, ..Counts::default() },
        per_second: rate(acknowledged, micros(elapsed)),
        latency_us: Percentiles::from_histogram(&latency_us),
        lateness_us: None,
        expect_faults: load.expect_faults,
        violations,
        extra: Map::from_iter([
            ("lists".to_owned(), Value::Array(lists)),
            ("registering_ms".to_owned(), json!(millis(elapsed))),
            ("compaction_ms".to_owned(), json!(millis(compaction_time))),
        ]),
        failures,
    })
}

/// Waits until the nodes have finished the background work caused by registering, or for about
/// `timeout`. Returns the time waited.
async fn wait_until_idle(nodes: &Nodes, timeout: Duration) -> Result<Duration, ToolError> {
    let (start, mut previous_cpu_ms) = (Instant::now(), None);
    while start.elapsed() < timeout {
        let used_ms = nodes.read_counters().await?.map_or(0, |counters| counters.node_cpu_ms);
        if previous_cpu_ms
            .replace(used_ms)
            .is_some_and(|previous_ms| used_ms < previous_ms + IDLE_PERIOD_MS / 10)
        {
            break;
        }
        tokio::time::sleep(Duration::from_millis(IDLE_PERIOD_MS)).await;
    }
    Ok(start.elapsed())
}

/// Requests `pages` pages of each list query. Returns each query's name and page latencies.
async fn measure_queries(
    client: &Client,
    pages: u32,
    failures: &mut BTreeMap<String, u64>,
) -> Vec<(&'static str, Histogram<u64>)> {
    let all = || TaskFilter { limit: PAGE_SIZE, ..TaskFilter::default() };
    let labels = |labels: &[&str]| {
        let labels = labels.iter().map(|label| (*label).to_owned()).collect();
        ListQuery::Tasks(TaskFilter { labels, ..all() })
    };
    let due_after_ms = Some(now_ms() + DUE_IN_MS / 2);
    // The first element of each pair names its row in the report.
    let lists = [
        ("all tasks", ListQuery::Tasks(all())),
        ("due after a time", ListQuery::Tasks(TaskFilter { due_after_ms, ..all() })),
        ("one label (a tenth of the tasks)", labels(&["team=3"])),
        ("two labels", labels(&["team=3", "part=0"])),
        ("name prefix", ListQuery::Tasks(TaskFilter { name_prefix: "task 7".into(), ..all() })),
        (
            "paused (no match)",
            ListQuery::Tasks(TaskFilter { state: Some(TaskState::Paused), ..all() }),
        ),
        // The filters on the retrying state, a name substring and a callback prefix have no index
        // and match nothing, which is the worst case for page latency.
        (
            "retrying (no match)",
            ListQuery::Tasks(TaskFilter { state: Some(TaskState::Retrying), ..all() }),
        ),
        (
            "name substring (no match)",
            ListQuery::Tasks(TaskFilter { name_part: "none".into(), ..all() }),
        ),
        (
            "callback prefix (no match)",
            ListQuery::Tasks(TaskFilter { callback_prefix: "udp:".into(), ..all() }),
        ),
        (
            "task counts by label",
            ListQuery::Labels(LabelFilter { prefix: "team=".into(), ..LabelFilter::default() }),
        ),
    ];
    let mut latencies = Vec::new();
    for (name, query) in lists {
        let (mut page_us, mut token) = (histogram(), String::new());
        for _ in 0..pages {
            let start = Instant::now();
            match fetch_page(client, &query, token).await {
                Ok(next) => {
                    page_us.saturating_record(micros(start.elapsed()));
                    // After the last page, start again from the first.
                    token = next.unwrap_or_default();
                }
                Err(error) => {
                    count_failure(failures, &error, 1);
                    token = String::new();
                }
            }
        }
        latencies.push((name, page_us));
    }
    latencies
}

async fn fetch_page(
    client: &Client,
    query: &ListQuery,
    token: String,
) -> Result<Option<String>, ClientError> {
    Ok(match query {
        ListQuery::Tasks(filter) => {
            client.list(TaskFilter { token, ..filter.clone() }).await?.next_token
        }
        ListQuery::Labels(filter) => {
            client.labels(LabelFilter { token, ..filter.clone() }).await?.next_token
        }
    })
}

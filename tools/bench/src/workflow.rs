//! `boomerang-bench workflow`: throughput of short workflow runs, and the duration of a long chain
//! and a wide fan-out.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use hdrhistogram::Histogram;
use serde_json::{Map, Value, json};
use tokio::sync::Semaphore;

use super::args::{LoadArgs, WorkflowBench};
use super::deliveries::{histogram, rate};
use super::load::{RETRY_TIMEOUT, back_off_if_overloaded, count_failure, is_overloaded, micros};
use super::local_cluster::Nodes;
use super::report::{Counts, Report};
use super::steps::StepTracker;
use super::{LINGER, POLL_INTERVAL, configuration, listen, progress};
use boomerang_client::{Client, ClientError};
use boomerang_core::Protocol;
use boomerang_core::locks::Mutex;
use boomerang_receiver::{Percentiles, Received, Reply};
use boomerang_wire::proto::{self, run::State};
use boomtool::{Global, ToolError, millis, note};

/// Requests in flight while checking the final state of the runs. This is not timed.
const CHECKS_IN_FLIGHT: usize = 32;

/// Bounds of the exponential backoff between retries of a start request.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

pub(super) async fn run(args: WorkflowBench, global: &Global) -> Result<Report, ToolError> {
    let WorkflowBench { runs, chain, fan_out, wait, local_nodes, load } = args;
    let nodes = Nodes::from_args(local_nodes, global, load.quiet).await?;
    let params =
        json!({ "runs": runs, "chain": chain, "fan_out": fan_out, "wait_ms": millis(wait) });
    let configuration = configuration(&load, nodes.configuration(), params);
    let mut clients = Vec::new();
    for _ in 0..load.connections {
        clients.push(Client::connect(nodes.options()).await?);
    }
    let runner = PhaseRunner { nodes, clients, load, wait };
    let mut totals = Totals {
        counts: Counts::default(),
        latency_us: histogram(),
        violations: Vec::new(),
        failures: BTreeMap::new(),
    };
    let mut extra = Map::new();
    // The chain and the fan-out run once each, unless their size is 0.
    for (phase, runs, widths) in [
        ("three_steps", runs, vec![1; 3]),
        ("chain", chain.min(1), vec![1; chain as usize]),
        ("fan_out", fan_out.min(1), vec![1, fan_out as usize, 1]),
    ] {
        if runs > 0 {
            extra.insert(
                phase.to_owned(),
                Box::pin(runner.measure(phase, runs as usize, &widths, &mut totals)).await?,
            );
        }
    }
    extra.insert("peak_memory_mib".to_owned(), json!(runner.nodes.peak_mib()));
    for client in runner.clients {
        client.close().await;
    }
    Ok(Report {
        bench: "workflow",
        configuration,
        counts: totals.counts,
        per_second: extra
            .get("three_steps")
            .and_then(|phase| phase["runs_per_second"].as_f64())
            .unwrap_or(0.0),
        latency_us: Percentiles::from_histogram(&totals.latency_us),
        lateness_us: None,
        expect_faults: runner.load.expect_faults,
        violations: totals.violations,
        extra,
        failures: totals.failures,
    })
}

/// State shared by all phases.
struct PhaseRunner {
    nodes: Nodes,
    clients: Vec<Client>,
    load: LoadArgs,
    wait: Duration,
}

/// Totals over all phases.
struct Totals {
    counts: Counts,
    latency_us: Histogram<u64>,
    violations: Vec<String>,
    failures: BTreeMap<String, u64>,
}

impl PhaseRunner {
    /// Measures one phase with its own workflow and receiver. `widths` is the number of steps in
    /// each stage of the workflow. The reported cost is per 1,000 steps.
    async fn measure(
        &self,
        phase: &str,
        runs: usize,
        widths: &[usize],
        totals: &mut Totals,
    ) -> Result<Value, ToolError> {
        if progress::progress_enabled(self.load.quiet) {
            note(&format!("measuring {phase}"));
        }
        let steps = Arc::new(Mutex::new(StepTracker::new(runs, widths)));
        let permits = Arc::new(Semaphore::new(self.inflight_max()));
        let receiver_steps = steps.clone();
        let receiver_permits = permits.clone();
        let on_delivery = move |received: &Received| {
            if receiver_steps.lock().record(&received.payload) {
                receiver_permits.add_permits(1);
            }
            Reply::Accept.into()
        };
        let (receiver, callback) = listen(&self.load, Protocol::Http, on_delivery).await?;
        let client = &self.clients[0];
        let name = format!("boomerang-bench-{:08x}", rand::random::<u32>());
        let text = definition(widths, callback.endpoint.as_str(), self.load.payload).to_string();
        client
            .call(proto::PutWorkflowRequest { name: name.clone(), text, ..Default::default() })
            .await?;

        let before = self.nodes.read_counters().await?;
        let start_time = Instant::now();
        let run_ids = self.start(&name, runs, &permits, totals).await;
        let expected = (run_ids.len() * steps.lock().per_run()) as u64;
        let all_started_at = Instant::now();
        let keep_waiting = || {
            let steps = steps.lock();
            steps.fired < expected && steps.last_arrival.max(all_started_at).elapsed() < self.wait
        };
        while keep_waiting() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut result = self.nodes.cost_since(before, expected).await?;
        tokio::time::sleep(LINGER).await;

        let unfinished_runs = self.unfinished(run_ids.values().cloned().collect()).await;
        if let Some(first) = unfinished_runs.first() {
            totals.violations.push(format!(
                "{phase}: {} runs did not succeed, including {first}",
                unfinished_runs.len()
            ));
        }
        if !self.load.keep && !self.nodes.is_local() {
            for run_id in unfinished_runs {
                // Ignore errors: a run that has already failed cannot be cancelled.
                let _ = client.call(proto::CancelRunRequest { run_id, ..Default::default() }).await;
            }
            client.call(proto::DeleteWorkflowRequest { name }).await?;
        }
        receiver.finish().await;

        let steps = steps.lock();
        totals.counts.fired += steps.fired;
        totals.counts.early += steps.early;
        totals.counts.duplicates += steps.duplicates;
        totals.counts.lost += run_ids.keys().map(|run| steps.lost(*run)).sum::<u64>();
        totals.violations.extend(
            (steps.unexpected > 0)
                .then(|| format!("{phase}: {} deliveries matched no step", steps.unexpected)),
        );
        let elapsed = steps.last_arrival.saturating_duration_since(start_time);
        let completed_runs = run_ids.keys().filter(|run| steps.lost(**run) == 0).count() as u64;
        result.extend([
            ("took_ms".to_owned(), json!(millis(elapsed))),
            ("runs_per_second".to_owned(), json!(rate(completed_runs, micros(elapsed)))),
            ("steps_per_second".to_owned(), json!(rate(steps.fired, micros(elapsed)))),
        ]);
        Ok(Value::Object(result))
    }

    /// Maximum number of runs in progress. A run counts from its start request until its last step
    /// arrives.
    fn inflight_max(&self) -> usize {
        self.clients.len() * self.load.inflight as usize
    }

    /// Starts `runs` workflow runs and returns the IDs of those that were acknowledged, by run
    /// number. Each run holds one of the `permits` until its last step arrives. If no permit
    /// becomes free within `--wait`, the remaining runs are not started.
    async fn start(
        &self,
        name: &str,
        runs: usize,
        permits: &Semaphore,
        totals: &mut Totals,
    ) -> BTreeMap<usize, String> {
        let acquire_permit = || async {
            let Ok(Ok(permit)) = tokio::time::timeout(self.wait, permits.acquire()).await else {
                return false;
            };
            permit.forget();
            true
        };
        let start = |number: usize| async move {
            let idempotency_key = format!("{name}-{number}");
            let input = format!("{{\"number\":{number}}}");
            let request = proto::CreateRunRequest {
                name: name.to_owned(),
                input,
                idempotency_key,
                ..Default::default()
            };
            let sent_at = Instant::now();
            (
                number,
                start_with_retries(&self.clients[number % self.clients.len()], request).await,
                sent_at.elapsed(),
            )
        };
        let mut responses = pin!(
            stream::iter(0..runs)
                .take_while(|_| acquire_permit())
                .map(start)
                .buffer_unordered(self.inflight_max())
        );
        let mut run_ids = BTreeMap::new();
        while let Some((number, response, latency)) = responses.next().await {
            match response {
                Ok(run_id) => {
                    totals.latency_us.saturating_record(micros(latency));
                    run_ids.insert(number, run_id);
                }
                Err(error) => count_failure(&mut totals.failures, &error, 1),
            }
        }
        totals.counts.sent += runs as u64;
        totals.counts.acknowledged += run_ids.len() as u64;
        run_ids
    }

    /// Returns the runs in `ids` that have not succeeded within `--wait`.
    async fn unfinished(&self, mut ids: Vec<String>) -> Vec<String> {
        let check = |id: String| async move {
            let response =
                self.clients[0].call(proto::GetRunRequest { run_id: id.clone(), wait_ms: 0 }).await;
            let state = response.ok().and_then(|response| response.run).map(|run| run.state());
            (state != Some(State::Succeeded)).then_some(id)
        };
        let start_time = Instant::now();
        loop {
            ids = stream::iter(ids)
                .map(check)
                .buffer_unordered(CHECKS_IN_FLIGHT)
                .filter_map(std::future::ready)
                .collect()
                .await;
            if ids.is_empty() || start_time.elapsed() >= self.wait {
                return ids;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Starts a run and returns its ID. Retries on overload or an unknown outcome; the request's
/// idempotency key prevents a retry from starting a second run.
pub(super) async fn start_with_retries(
    client: &Client,
    request: proto::CreateRunRequest,
) -> Result<String, ClientError> {
    let start_time = Instant::now();
    let mut backoff = BACKOFF_MIN;
    loop {
        match client.call(request.clone()).await {
            Err(error)
                if (is_overloaded(&error) || error.is_unknown())
                    && start_time.elapsed() < RETRY_TIMEOUT =>
            {
                back_off_if_overloaded(&error).await;
                tokio::time::sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
                backoff = (backoff * 2).min(BACKOFF_MAX);
            }
            response => return response.map(|response| response.run_id),
        }
    }
}

/// Builds a workflow of sequential stages with the given `widths`. Its payloads have the format
/// that [`StepTracker::record`] parses.
fn definition(widths: &[usize], url: &str, padding: usize) -> Value {
    let mut steps = Vec::new();
    for (stage, width) in widths.iter().enumerate() {
        let payload = json!(["{{input.number}}", stage, 0, "x".repeat(padding)]);
        let mut step = json!({ "id": format!("s{stage}"), "callback": url, "payload": payload, "retry": { "attempts": 5 } });
        if stage > 0 {
            step["after"] = json!([format!("s{}", stage - 1)]);
        }
        if *width > 1 {
            step["for_each"] = json!(width);
            step["payload"][2] = json!("{{index}}");
        }
        steps.push(step);
    }
    json!({ "steps": steps })
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_client::Options;
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{Status, boomerang_envelope::Payload};

    #[tokio::test]
    async fn start_retries_with_same_key_until_final_response() {
        let fake = FakeNode::start().await;
        let options = Options { wait_for_capacity: false, ..fake.options() };
        let mut statuses = [Status::Overloaded, Status::Overloaded, Status::NotFound].into_iter();
        fake.serve(move |request| match request {
            Payload::CreateRunRequest(start) if start.idempotency_key == "k" => {
                fake::rejection(statuses.next().unwrap(), "no")
            }
            _ => fake::rejection(Status::InvalidRequest, "not in this test"),
        });
        let client = Client::connect(options).await.unwrap();
        let request = proto::CreateRunRequest { idempotency_key: "k".into(), ..Default::default() };
        assert_eq!(
            start_with_retries(&client, request).await.unwrap_err().status(),
            Some(Status::NotFound)
        );
    }
}

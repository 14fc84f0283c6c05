//! `boomerang-bench`: benchmarks and load tests over the public protocol.
//!
//! The load generator and the callback receiver share a process, so requests and deliveries are
//! timed with the same clock. Each benchmark prints a [`report::Report`]. The exit code is 1 if a
//! task was not acknowledged, was lost, arrived early, or arrived twice although no fault was
//! injected.
//!
//! Each subcommand has a module of the same name. These modules are shared:
//!
//! - [`local_cluster`], [`cores`]: start nodes, and keep them off the load generator's cores
//! - [`cost`]: reads the nodes' metrics and CPU time
//! - [`load`]: registers and cancels tasks concurrently
//! - [`deliveries`], [`steps`]: compare acknowledged tasks and workflow steps with deliveries
//! - [`report`], [`progress`]: output

mod application;
mod args;
mod backlog;
mod backup;
mod cores;
mod cost;
mod deliveries;
mod drain;
mod failover;
mod fire;
mod isolation;
mod load;
mod local_cluster;
mod logins;
mod overload;
mod progress;
mod register;
mod report;
mod steps;
mod table;
mod work;
mod workflow;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use args::{BenchCommand, Cli, LoadArgs};
use boomerang_client::{Client, Options};
use boomerang_core::{Callback, CallbackOptions, InstantMs, Invalid, ItemId, Protocol};
use boomerang_receiver::{Received, Receiver, Reply, TimedReply};
use boomtool::{Global, Output, ToolError, interrupted};
use deliveries::{Arrivals, DeliveryStats, DueTimes};
use load::{CancellationStats, Payloads, RegistrationStats, RequestSpec, now_ms};
use local_cluster::Nodes;
use progress::Progress;

/// Interval between checks for whether all deliveries have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How long to keep listening after the last expected delivery, to catch duplicates.
const LINGER: Duration = Duration::from_millis(300);

/// Due in a day: after any benchmark has finished, and beyond the timer window (the range of
/// due times that a node holds in memory).
const FAR_FUTURE: DueTimes = DueTimes::In(24 * 3_600_000);

/// Maximum number of tasks registered to estimate the registration rate.
const SAMPLE_MAX: u64 = 10_000;
/// Minimum lead time, which is the time from the first registration to the first due time.
const LEAD_MIN: Duration = Duration::from_secs(1);

fn main() -> ExitCode {
    let (mut cli, matches) =
        Cli::parse_args(std::env::args_os()).unwrap_or_else(|error| error.exit());
    boomtool::run_command(async {
        boomtool::apply_profile(&mut cli.global, &matches)?;
        let output = Output::new(io::stdout(), cli.global.format(), io::stdout().is_terminal());
        run(cli.command, &cli.global, &output).await
    })
}

async fn run(command: BenchCommand, global: &Global, output: &Output) -> Result<(), ToolError> {
    let starts_nodes = command.starts_nodes();
    let benchmark = Box::pin(async {
        let report = match command {
            BenchCommand::Table(args) => return Box::pin(table::run(args, global, output)).await,
            BenchCommand::Application(args) => {
                return Box::pin(application::run(args, global)).await;
            }
            BenchCommand::Backlog(command) => return Box::pin(backlog::run(command, global)).await,
            BenchCommand::Register(args) => register::run(args, global).await,
            BenchCommand::Fire(args) => fire::run(args, global).await,
            BenchCommand::Drain(args) => drain::run(args, global).await,
            BenchCommand::Work(args) => Box::pin(work::run(args, global)).await,
            BenchCommand::Workflow(args) => Box::pin(workflow::run(args, global)).await,
            BenchCommand::Isolation(args) => Box::pin(isolation::run(args, global)).await,
            BenchCommand::Backup(args) => Box::pin(backup::run(args, global)).await,
            BenchCommand::Failover(args) => failover::run(args, global).await,
            BenchCommand::Overload(args) => overload::run(args, global).await,
            BenchCommand::Logins(args) => logins::run(args, global).await,
        }?;
        report.print(output)?;
        report.verdict()
    });
    tokio::select! {
        result = benchmark => result,
        // Handle the signal so that destructors run and kill the nodes. Otherwise the nodes would
        // outlive this process.
        () = interrupted(), if starts_nodes => Err(ToolError::Failed("interrupted".into())),
    }
}

/// Client connections to the nodes, and the receiver for their callbacks.
struct Bench {
    clients: Vec<Client>,
    spec: RequestSpec,
    receiver: Receiver,
    arrivals: Arc<Arrivals>,
    progress: Arc<Progress>,
    /// Whether to leave undelivered tasks on the nodes instead of cancelling them.
    keep: bool,
}

impl Bench {
    /// Starts the receiver and connects to `nodes`. `expected` is the number of deliveries to
    /// preallocate space for.
    async fn start(
        args: &LoadArgs,
        nodes: &Nodes,
        protocol: Protocol,
        expected: u64,
    ) -> Result<Self, ToolError> {
        let bench = Self::connect(args, nodes.options(), protocol, expected).await?;
        // Tasks on temporary nodes are deleted with the nodes, so they need no cancelling.
        Ok(Self { keep: args.keep || nodes.is_local(), ..bench })
    }

    async fn connect(
        args: &LoadArgs,
        options: Options,
        protocol: Protocol,
        expected: u64,
    ) -> Result<Self, ToolError> {
        let arrivals = Arc::new(Arrivals::with_capacity(expected));
        let on_delivery = {
            let arrivals = arrivals.clone();
            move |received: &Received| {
                arrivals.record(received);
                Reply::Accept.into()
            }
        };
        let (receiver, callback) = listen(args, protocol, on_delivery).await?;
        let progress = Arc::new(Progress::start(args.quiet, arrivals.clone()));
        let inflight = usize::try_from(args.inflight).expect("bounded by its flag");
        // Do not let the client retry on overload: the benchmark counts the rejections itself.
        let options = Options {
            callback: Some(callback),
            inflight_max: inflight,
            wait_for_capacity: false,
            ..options
        };
        let mut clients = Vec::new();
        for _ in 0..args.connections {
            clients.push(Client::connect(options.clone()).await?);
        }
        let spec = RequestSpec {
            inflight,
            batch: 1,
            idempotency_keys: false,
            payloads: Arc::new(Payloads::new(args.payload)),
        };
        Ok(Self { clients, spec, receiver, arrivals, progress, keep: args.keep })
    }

    /// Makes [`Bench::finish`] leave the remaining tasks in place. Use it with temporary nodes.
    fn without_cleanup(self) -> Self {
        Self { keep: true, ..self }
    }

    fn with_batches(mut self, batch: u32, idempotency_keys: bool) -> Self {
        self.spec = RequestSpec { batch: u64::from(batch), idempotency_keys, ..self.spec };
        self
    }

    async fn register(
        &self,
        phase: &'static str,
        tasks: u64,
        due_times: DueTimes,
    ) -> RegistrationStats {
        self.progress.phase(phase, tasks);
        load::register(&self.clients, &self.spec, tasks, due_times, &self.progress).await
    }

    /// Estimates how long before their due time `tasks` tasks must be registered. Times the
    /// registration of a sample, cancels the sample, and returns twice the extrapolated time plus
    /// [`LEAD_MIN`].
    async fn estimate_lead(&self, tasks: u64) -> Duration {
        let sample = tasks.clamp(1, SAMPLE_MAX);
        let RegistrationStats { acknowledged, elapsed, .. } =
            self.register("timing a sample", sample, FAR_FUTURE).await;
        self.progress.phase("cancelling the sample", sample);
        load::cancel(
            &self.clients,
            acknowledged.into_iter().map(|(id, _)| id).collect(),
            &self.progress,
        )
        .await;
        LEAD_MIN + elapsed.mul_f64(2.0 * tasks as f64 / sample as f64)
    }

    /// Waits until all `acknowledged` tasks have arrived, or until `timeout` has passed since the
    /// last due time.
    async fn wait_for_deliveries(
        &self,
        acknowledged: &[(ItemId, InstantMs)],
        timeout: Duration,
    ) -> DeliveryStats {
        self.progress.phase("waiting for deliveries", 0);
        let last_due_ms = acknowledged.iter().map(|(_, due_ms)| *due_ms).max().unwrap_or(0);
        let remaining = Duration::from_millis(last_due_ms.saturating_sub(now_ms())) + timeout;
        let deadline = Instant::now() + remaining;
        let mut compared_count = 0;
        while Instant::now() < deadline {
            let arrival_count = self.arrivals.len();
            // The comparison is expensive, so run it only if there are enough deliveries to cover
            // all tasks, and some of them are new.
            let may_be_complete =
                arrival_count >= acknowledged.len() && arrival_count > compared_count;
            if may_be_complete || acknowledged.is_empty() {
                compared_count = arrival_count;
                if self.arrivals.compare(acknowledged).lost.is_empty() {
                    tokio::time::sleep(LINGER).await;
                    break;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.arrivals.compare(acknowledged)
    }

    /// Cancels the `remaining` tasks unless `keep` is set, closes the connections, and finally
    /// stops the receiver. Returns the cancellation counts, or null if cleanup was skipped.
    async fn finish(self, remaining: Vec<ItemId>) -> Value {
        let cancellations = if self.keep {
            None
        } else {
            self.progress.phase("cancelling remaining tasks", remaining.len() as u64);
            Some(load::cancel(&self.clients, remaining, &self.progress).await)
        };
        for client in self.clients {
            client.close().await;
        }
        self.receiver.finish().await;
        match cancellations {
            Some(CancellationStats { cancelled, too_late, not_found, failures }) => json!({
                "cancelled": cancelled, "too_late": too_late, "not_found": not_found, "failures": failures
            }),
            None => Value::Null,
        }
    }
}

/// Starts a receiver and returns it with a callback that points to it.
async fn listen(
    args: &LoadArgs,
    protocol: Protocol,
    on_delivery: impl Fn(&Received) -> TimedReply + Send + Sync + 'static,
) -> Result<(Receiver, Callback), ToolError> {
    let receiver = Receiver::listen(protocol, &args.listen, None, on_delivery)
        .await
        .map_err(|source| ToolError::Listen { address: args.listen.clone(), source })?;
    let address = receiver.local_addr();
    let endpoint = match &args.advertise {
        Some(host) => format!("{host}:{}", address.port()),
        None => address.to_string(),
    };
    Ok((receiver, callback(protocol, &endpoint)?))
}

/// Builds the callback for a receiver at `endpoint`.
fn callback(protocol: Protocol, endpoint: &str) -> Result<Callback, Invalid> {
    match protocol {
        Protocol::Http => Callback::new(protocol, &format!("http://{endpoint}/")),
        // Without acknowledgements the node could not detect a lost datagram, and would never retry
        // it.
        Protocol::Udp => Callback::new(protocol, endpoint)?
            .with_options(CallbackOptions { acknowledge: true, ..CallbackOptions::default() }),
        Protocol::Tcp
        | Protocol::Grpc
        | Protocol::Queue
        | Protocol::Workflow
        | Protocol::Destination
        | Protocol::Nats
        | Protocol::Kafka
        | Protocol::Amqp => Callback::new(protocol, endpoint),
    }
}

/// Builds a report's configuration from the load options, the node settings and the benchmark's own
/// parameters.
fn configuration(load: &LoadArgs, nodes: Map<String, Value>, params: Value) -> Value {
    let mut merged = json!({
        "connections": load.connections,
        "inflight": load.inflight,
        "payload_bytes": load.payload,
        "keep": load.keep,
    });
    if let Value::Object(merged) = &mut merged {
        merged.extend(nodes);
    }
    if let (Value::Object(merged), Value::Object(params)) = (&mut merged, params) {
        merged.extend(params);
    }
    merged
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::collections::BTreeSet;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde_json::Value;

    use super::{Cli, Output, Protocol, ToolError, callback, run};
    use boomerang_client::fake::{self, FakeNode};
    use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

    pub fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::parse_args(std::iter::once("boomerang-bench").chain(line.split_whitespace()))
            .map(|(cli, _)| cli)
    }

    /// Runs a command line and returns its standard output and result.
    pub async fn run_line(line: &str) -> (String, Result<(), ToolError>) {
        let Cli { global, command } = parse(line).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let result =
            run(command, &global, &Output::new(file.reopen().unwrap(), global.format(), false))
                .await;
        (std::fs::read_to_string(file.path()).unwrap(), result)
    }

    /// A registration number that is never reached.
    const REJECT_NONE: u64 = u64::MAX;

    /// Starts a fake node that stores and fires nothing, and returns its address. It rejects
    /// registration number `rejected_number` with a permanent error.
    async fn fake_node(rejected_number: u64) -> String {
        fake_node_rejecting(rejected_number, Status::Error).await
    }

    async fn fake_node_rejecting(rejected_number: u64, status: Status) -> String {
        let fake = FakeNode::start().await;
        let address = fake.address();
        let registered = AtomicU64::new(0);
        let respond = move |task: &proto::Task| match registered.fetch_add(1, Ordering::Relaxed) {
            number if number == rejected_number => proto::RegistrationResponse {
                status: status.into(),
                error_message: "not now".into(),
                ..Default::default()
            },
            number => proto::RegistrationResponse {
                task_id: fake::task_id(number).to_string(),
                scheduled_time_ms: task.due_ms + 3_600_000 * u64::from(task.due_ms == 0),
                ..Default::default()
            },
        };
        fake.serve(move |request| match request {
            Payload::RegistrationRequest(task) => Payload::RegistrationResponse(respond(&task)),
            Payload::CreateTasksRequest(batch) => {
                let responses = batch.tasks.iter().map(&respond).collect();
                Payload::CreateTasksResponse(proto::CreateTasksResponse {
                    responses,
                    ..Default::default()
                })
            }
            Payload::CancelTasksRequest(batch) => cancellation_response(&batch),
            _ => fake::rejection(Status::InvalidRequest, "not in this test"),
        });
        address
    }

    fn cancellation_response(batch: &proto::CancelTasksRequest) -> Payload {
        let responses = vec![proto::CancellationResponse::default(); batch.task_ids.len()];
        Payload::CancelTasksResponse(proto::CancelTasksResponse { responses, ..Default::default() })
    }

    /// Runs a benchmark with one connection, because the fake node serves only one at a time.
    async fn bench(line: &str, address: &str) -> (Value, Result<(), String>) {
        let line = format!("{line} --connections 1 --inflight 8 --quiet --json --addr {address}");
        let (printed, result) = run_line(&line).await;
        (serde_json::from_str(&printed).unwrap(), result.map_err(|error| error.to_string()))
    }

    #[tokio::test]
    async fn register_counts_responses_and_cleans_up() {
        let (report, result) = bench("register --tasks 50", &fake_node(REJECT_NONE).await).await;
        result.unwrap();
        assert_eq!(
            (report["sent"].as_u64(), report["acknowledged"].as_u64()),
            (Some(50), Some(50))
        );
        assert!(
            report["latency_us"]["p50"].as_u64().unwrap() > 0
                && report["per_second"].as_f64().unwrap() > 0.0
        );
        assert_eq!(report["cleaned_up"]["cancelled"], 50);
        assert_eq!(
            (&report["configuration"]["delay_ms"], &report["configuration"]["payload_bytes"]),
            (&3_600_000.into(), &100.into())
        );

        let overloaded_node = fake_node_rejecting(7, Status::Overloaded).await;
        let (report, result) = bench("register --tasks 50", &overloaded_node).await;
        result.unwrap();
        assert_eq!(
            (report["sent"].as_u64(), report["acknowledged"].as_u64()),
            (Some(51), Some(50)),
            "the rejected registration should be retried once"
        );
        assert_eq!(
            (report["rejected"].as_u64(), report["cleaned_up"]["cancelled"].as_u64()),
            (Some(1), Some(50))
        );

        let (report, result) = bench("register --tasks 50 --keep", &fake_node(7).await).await;
        assert_eq!(result.unwrap_err(), "1 of 50 were not acknowledged");
        assert_eq!(report["failures"]["ERROR: not now"], 1);
        assert!(report["cleaned_up"].is_null());
    }

    #[tokio::test]
    async fn batch_counts_are_per_task() {
        let (report, result) = bench("register --tasks 50 --batch 8", &fake_node(7).await).await;
        assert_eq!(result.unwrap_err(), "1 of 50 were not acknowledged");
        assert_eq!(
            (report["sent"].as_u64(), report["acknowledged"].as_u64()),
            (Some(50), Some(49))
        );
        assert_eq!(
            (&report["failures"]["ERROR: not now"], &report["cleaned_up"]["cancelled"]),
            (&1.into(), &49.into())
        );
        assert_eq!(report["configuration"]["batch"], 8);
    }

    #[tokio::test]
    async fn idempotency_keys_flag_gives_each_task_a_unique_key() {
        // Without the flag, the only key seen is the empty one.
        for (flag, keys) in [("", 1), ("--idempotency-keys", 40)] {
            let fake = FakeNode::start().await;
            let address = fake.address();
            let seen_keys = Arc::new(Mutex::new(BTreeSet::new()));
            let node_keys = seen_keys.clone();
            fake.serve(move |request| match request {
                Payload::RegistrationRequest(task) => {
                    node_keys.lock().insert(task.idempotency_key);
                    fake::created(1_896_076_800_000)
                }
                Payload::CancelTasksRequest(batch) => cancellation_response(&batch),
                _ => fake::rejection(Status::InvalidRequest, "not in this test"),
            });
            let (report, result) = bench(&format!("register --tasks 40 {flag}"), &address).await;
            result.unwrap();
            assert_eq!(
                (seen_keys.lock().len(), report["configuration"]["idempotency_keys"].as_bool()),
                (keys, Some(keys > 1))
            );
            assert_eq!(report["slices"].as_array().unwrap().len(), 10);
        }
    }

    #[tokio::test]
    async fn local_node_flags_require_nodes_flag() {
        for (flag, flag_name) in [
            ("--shards 4", "--shards"),
            ("--boomerang b", "--boomerang"),
            ("--node-flag x", "--node-flag"),
        ] {
            let (_, result) = run_line(&format!("register --tasks 1 {flag}")).await;
            let error = result.unwrap_err();
            let text = format!(
                "{flag_name}: applies only to nodes that the benchmark starts; add --nodes N"
            );
            assert_eq!((error.to_string(), error.exit_code()), (text, 2));
        }
        let (_, result) = run_line("drain --nodes 1 --boomerang /nowhere/boomerang --quiet").await;
        assert!(result.unwrap_err().to_string().contains("/nowhere/boomerang does not exist"));
    }

    #[test]
    fn callback_matches_protocol() {
        assert_eq!(callback(Protocol::Http, "h:1").unwrap().endpoint.as_str(), "http://h:1/");
        assert!(callback(Protocol::Udp, "h:1").unwrap().options.acknowledge);
        assert_eq!(callback(Protocol::Grpc, "h:1").unwrap().endpoint.as_str(), "h:1");
    }

    #[tokio::test]
    async fn undelivered_tasks_are_reported_lost_and_cancelled() {
        for line in [
            "fire --tasks 5 --spread 1ms --lead 0s --wait 0s --pending 20 --protocol udp",
            "drain --tasks 5 --lead 0s --wait 0s --protocol http",
        ] {
            let (report, result) = bench(line, &fake_node(REJECT_NONE).await).await;
            assert_eq!(result.unwrap_err(), "5 of 5 acknowledged were lost", "{line}");
            assert_eq!(
                (report["fired"].as_u64(), report["lost"].as_u64()),
                (Some(0), Some(5)),
                "{line}"
            );
            let pending = report["configuration"]["pending"].as_u64().unwrap_or(0);
            assert_eq!(report["cleaned_up"]["cancelled"], 5 + pending, "{line}");
        }
    }
}

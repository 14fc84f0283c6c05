//! Command-line arguments and help.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{
    ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum, value_parser,
};

use boomerang_core::Protocol;
use boomerang_core::time_format::parse_duration;
use boomtool::{Global, parse_bytes, parse_timeout};

/// Benchmarks and load tests for Boomerang.
#[derive(Debug, Parser)]
#[command(
    name = "boomerang-bench",
    version,
    propagate_version = true,
    arg_required_else_help = true
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: BenchCommand,
}

impl Cli {
    /// Parses a command line, including the program name. A benchmark that starts its own nodes
    /// rejects address and credential flags, but ignores the corresponding environment variables.
    pub fn parse_args<W: Into<OsString> + Clone>(
        args: impl IntoIterator<Item = W>,
    ) -> Result<(Self, ArgMatches), clap::Error> {
        let matches = Self::command().try_get_matches_from(args)?;
        let cli = Self::from_arg_matches(&matches)?;
        let on_command_line =
            |flag: &&str| matches.value_source(flag) == Some(ValueSource::CommandLine);
        if cli.command.starts_nodes()
            && let Some(flag) =
                ["addr", "client", "password", "token"].into_iter().find(on_command_line)
        {
            let message = format!(
                "--{flag} is for a node that is already running, but this benchmark starts its \
                 own: remove --{flag} or --nodes"
            );
            return Err(Self::command().error(ErrorKind::ArgumentConflict, message));
        }
        Ok((cli, matches))
    }
}

#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Measure every figure that has a performance goal, on one and three nodes (starts its own
    /// nodes)
    ///
    /// Prints a Markdown table, or with --json one object that includes the full report for each
    /// figure. Node data is stored under $TMPDIR, which must be on a real disk with 15 GB free.
    /// docs/operations/performance.md describes the method.
    ///
    /// Exit code 1: a task was lost, early or duplicated, or a row could not be measured. The other
    /// rows are still printed. A missed goal is marked in the table but does not affect the exit
    /// code.
    #[command(after_help = "\
Examples:
  boomerang-bench table --save table.json
  boomerang-bench table --scale 0.1 --nodes 1 --rows single,drain --boomerang old/boomerang
  boomerang-bench table --scale 10 --nodes 1 --rows growth,memory,restart    # 100,000,000 pending")]
    Table(TableBench),
    /// Measure registration throughput and latency
    #[command(
        long_about = "Measure registration throughput and latency.\n\nEach connection keeps \
                      --inflight requests in flight, and sends the next one when a response \
                      arrives. 'latency_us' is the time from request to response, so with many \
                      requests in flight it is mostly queueing time. For the latency of a single \
                      request, use --connections 1 --inflight 1. With --batch, every task has the \
                      latency of its request.\n\n'per_second' counts acknowledged registrations. \
                      'slices' gives the rate for each tenth of them, in order of \
                      acknowledgement, to reveal a slowdown. Afterwards the tasks are cancelled, \
                      which is not measured. With --nodes, the benchmark starts temporary nodes.",
        after_help = "\
Examples:
  boomerang-bench register --tasks 200000 --json
  boomerang-bench register --tasks 1000000 --batch 100 --inflight 16
  boomerang-bench register --tasks 2000 --connections 1 --inflight 1
  boomerang-bench register --tasks 3000000 --batch 100 --inflight 16 --idempotency-keys
  boomerang-bench register --tasks 100000 --nodes 3 --connections 64 --inflight 1
  boomerang-bench register --tasks 100000 --nodes 1 --shards 4 --node-flag=--timer-window=10m"
    )]
    Register(RegisterBench),
    /// Measure delivery lateness at a steady rate
    #[command(
        long_about = "Measure delivery lateness at a steady rate.\n\nFirst registers --pending \
                      tasks that are due far in the future. Then registers --tasks tasks whose \
                      due times start --lead from now and are spaced evenly over --spread. This \
                      process is their receiver.\n\n'lateness_us' is the time from the due time \
                      that the node returned to the read that received the delivery. It is only \
                      as accurate as the agreement between the two clocks. 'latency_us' is the \
                      registration latency. A task that has not arrived --wait after the last due \
                      time is lost. A duplicate delivery is also a failure, unless \
                      --expect-faults is set. Remaining tasks are cancelled.",
        after_help = "\
Examples:
  boomerang-bench fire --tasks 60000 --spread 60s --json             # 1,000 per second
  boomerang-bench fire --tasks 60000 --spread 60s --pending 1000000  # with a million pending
  boomerang-bench fire --tasks 60000 --spread 60s --protocol http
  boomerang-bench fire --tasks 60000 --spread 60s --nodes 3          # on a temporary cluster"
    )]
    Fire(FireBench),
    /// Measure delivery throughput for tasks that are all due at the same time
    #[command(
        long_about = "Measure delivery throughput for tasks that are all due at the same \
                      time.\n\n'per_second' is measured from the first delivery to the last. \
                      'lateness_us' is the time from the due time to each delivery, and \
                      'latency_us' is the registration latency. --lead must be long enough to \
                      register all tasks; 'registered_late' counts those acknowledged after the \
                      due time.",
        after_help = "\
Examples:
  boomerang-bench drain --tasks 100000 --json
  boomerang-bench drain --tasks 50000 --protocol http
  boomerang-bench drain --tasks 50000 --nodes 3 --boomerang target/release/boomerang"
    )]
    Drain(DrainBench),
    /// Measure job throughput, or the delay from a job's due time to its claim
    #[command(
        long_about = "Measure job throughput, or the delay from a job's due time to its \
                      claim.\n\nEach worker has its own connection. It claims up to --slots jobs, \
                      completes them, and polls again while the completions are in flight, as \
                      boomerang-worker does.\n\nWithout --rate, the queue is filled first, and \
                      'per_second' is measured from the first poll to the last completion \
                      response. With --rate, jobs are submitted in advance with evenly spaced due \
                      times, and 'lateness_us' is the time from a job's due time to the poll \
                      response; the clocks of the nodes and this machine must agree. 'fired' \
                      counts claimed jobs, and 'latency_us' is the submission latency.\n\nThe \
                      queues boomerang-bench-PARTITIONS and boomerang-bench-PARTITIONS-paused are \
                      purged before and after.\n\nExit code 1: a job was never claimed, was \
                      claimed early or twice, or could not be completed.",
        after_help = "\
Examples:
  boomerang-bench work --nodes 1 --jobs 200000 --json
  boomerang-bench work --nodes 3 --slots 10 --partitions 4
  boomerang-bench work --nodes 1 --rate 1000 --pending 1000000 --paused 1000000"
    )]
    Work(WorkBench),
    /// Measure workflow throughput, and the duration of a long chain and a wide fan-out
    ///
    /// There are three phases. The first starts many workflow runs (--runs) of three sequential
    /// steps each. The second starts one run of --chain sequential steps. The third starts one run
    /// that fans out into --fan-out steps and joins them. Setting one of these flags to 0 skips its
    /// phase. Each step is an HTTP callback to this process. A phase is timed from its first
    /// request to the delivery of its last step.
    ///
    /// 'per_second' is the runs per second of the first phase, and 'latency_us' is the latency of
    /// the start requests. 'sent' counts runs and 'fired' counts steps. A step is 'early' if it
    /// arrives before a step it depends on. The number of runs in progress is limited to
    /// --connections multiplied by --inflight. Each start request has an idempotency key, and is
    /// retried for up to 30s while the node is overloaded or does not respond.
    ///
    /// Exit code 1: a step was lost, early or duplicated, or a run did not succeed.
    #[command(after_help = "\
Examples:
  boomerang-bench workflow --nodes 1 --json
  boomerang-bench workflow --nodes 3 --runs 0 --chain 0 --fan-out 10000")]
    Workflow(WorkflowBench),
    /// Measure how the workflows of one namespace affect the tasks of another (starts its own
    /// nodes)
    ///
    /// A victim namespace registers --rate tasks per second, each due one second later, and never
    /// retries a request. There are three phases. In 'alone', nothing else runs. In 'recursion', an
    /// attacker namespace runs a workflow that starts --steps copies of itself as sub-workflows.
    /// The attacker restarts the workflow whenever it ends, and cancels it after the phase.
    ///
    /// In 'waiting_steps', the attacker creates --steps steps that wait for jobs in queues without
    /// workers. Once all the jobs exist, this phase continues for --time.
    ///
    /// 'phases' has the results. 'rejected' counts every registration that was not acknowledged.
    /// The 'attack_' fields show the attacker's load. 'cancel_response_ms' is the latency of the
    /// request that cancels the recursive workflow. 'cancel_all_runs_ms' is the time from that
    /// request until the last sub-workflow has ended.
    ///
    /// Exit code 1: a registration was rejected; a task was lost, early or duplicated; p99 lateness
    /// exceeded --lateness-max in a phase; or an attack did not start or could not be cancelled.
    #[command(after_help = "\
Examples:
  boomerang-bench isolation --json
  boomerang-bench isolation --erase 1000000
  boomerang-bench isolation --nodes 1 --steps 2000 --time 10s")]
    Isolation(IsolationBench),
    /// Measure backup and restore times, and a backup's effect on a node (starts its own node)
    ///
    /// Registers --tasks tasks that are due in a day, like the 'bulk' row of 'table'. Then fires
    /// --rate tasks per second: for --time without a backup, and for --time while 'boomtool backup
    /// create' runs repeatedly. Finally replaces the node's data with 'boomerang restore'. The
    /// backups are stored under $TMPDIR, and 'boomtool' must be in the server binary's directory.
    ///
    /// 'backup' gives the duration of the slowest backup, and the size of the last. 'restore' gives
    /// the duration of the command and of the node's start. Each 'ratio' compares the total with
    /// 'bulk_registration_ms'. 'during_backup_us' is the lateness of the tasks that were due while
    /// a backup ran. 'memory_growth_mb' is the rise of the node's resident memory over all backups.
    ///
    /// Exit code 1: a limit was exceeded; the restored node has the wrong number of tasks; or a
    /// task was lost, early or duplicated.
    #[command(after_help = "\
Examples:
  boomerang-bench backup --json
  boomerang-bench backup --tasks 10000000 --time 2m")]
    Backup(BackupBench),
    /// Measure how long deliveries pause when a shard's leader is killed (starts its own nodes)
    #[command(
        long_about = "Measure how long deliveries pause when a shard's leader is \
                      killed.\n\nStarts its own cluster on this machine, registers --pending \
                      tasks that are due in an hour, and then fires a steady --rate tasks per \
                      second. It kills and restarts the nodes in rotation, --kills times in \
                      total.\n\nFor each shard that the killed node led, 'gap_us' is the time \
                      from the old leader's last delivery to the new leader's first, measured at \
                      the receiver. 'lateness_us' covers all tasks.",
        after_help = "\
Examples:
  boomerang-bench failover --kills 20 --pending 100000 --json
  boomerang-bench failover --kills 5 --shards 64 --node-flag=--timer-window=10m"
    )]
    Failover(FailoverBench),
    /// Check that guarantees hold at twice the cluster's capacity (starts its own nodes)
    #[command(
        long_about = "Check that guarantees hold at twice the cluster's capacity.\n\nStarts its \
                      own cluster on this machine and measures its capacity with all --kinds of \
                      requests at once, doubling the requests in flight until throughput stops \
                      growing or responses become slow. It then sends each kind at --factor times \
                      its measured rate for --time, without waiting for responses and without \
                      retries. OVERLOADED rejections are counted but are not failures. On Linux, a \
                      quarter of the cores is reserved for the load generator.\n\nExit \
                      code 1: an acknowledged task was lost, early or duplicated; a request was \
                      neither accepted nor rejected; a shard's leader changed; more than one \
                      leader lease expired per ten seconds; the load did not overload the \
                      cluster; or a node exceeded --memory-max or exited.\n\nThe goals for p99 \
                      latency are 500 ms for accepted registrations and 50 ms for rejections (500 \
                      ms for rejected lists). Each is reported on a 'timing' line, and does not \
                      affect the exit code.",
        after_help = "\
Examples:
  boomerang-bench overload --json
  boomerang-bench overload --time 1m --factor 3 --shards 4
  boomerang-bench overload --kinds single,batch,fire --factor 4
  boomerang-bench overload --time 30s --calibrate 2s --nodes 1"
    )]
    Overload(OverloadBench),
    /// Measure how a password-guessing attack affects other clients (starts its own node)
    #[command(
        long_about = "Measure how a password-guessing attack affects other clients.\n\nStarts its \
                      own node on this machine and sends it --rate registrations per second, in \
                      alternating rounds without and with an attack. The attack makes --logins \
                      logins per second with wrong passwords, each on a new connection, from \
                      --addresses addresses in 127.0.0.0/8. 'baseline_us' and 'under_attack_us' \
                      are the registration latencies without and with the attack. 'logins' counts \
                      the login attempts by result.\n\nExit code 1: an acknowledged task was lost; \
                      a request was neither accepted nor rejected; a wrong password was accepted; \
                      or the node exited.\n\nThe goals are that the attack reaches the --logins \
                      rate, and at most doubles p99 registration latency (in the median round; a \
                      rejection counts as infinite latency). Each is reported on a 'timing' line, \
                      and does not affect the exit code.",
        after_help = "\
Examples:
  boomerang-bench logins --json
  boomerang-bench logins --rate 1000 --logins 500 --time 10s"
    )]
    Logins(LoginsBench),
    /// Create tasks and run jobs until killed, and print each call's duration as JSON
    ///
    /// tools/bench/faults/run and tests/runbooks/run start this command, and inject faults
    /// meanwhile.
    #[command(after_help = "\
Examples:
  boomerang-bench application default 8")]
    Application(ApplicationBench),
    /// Load or list the data set on which tests/runbooks/run tests maintenance
    #[command(
        subcommand,
        after_help = "\
Examples:
  boomerang-bench backlog load 2000000
  boomerang-bench backlog list"
    )]
    Backlog(BacklogCommand),
}

#[derive(Debug, Subcommand)]
pub enum BacklogCommand {
    /// Create the data set, and print the kind and ID of each item
    ///
    /// It has SIZE jobs of 1 KiB in the queue 'large', SIZE tasks that are due in over a month, and
    /// a twentieth as many each of suspended jobs and dead letters. The nodes must allow callbacks
    /// to 127.0.0.1:1.
    Load { size: u64 },
    /// Print the kind and ID of each item that the cluster has
    List,
    /// Print the shard that stores the queue 'large'
    Shard,
}

impl BenchCommand {
    /// Whether the benchmark starts its own nodes instead of connecting to `--addr`.
    pub fn starts_nodes(&self) -> bool {
        match self {
            BenchCommand::Register(RegisterBench { local_nodes, .. })
            | BenchCommand::Fire(FireBench { local_nodes, .. })
            | BenchCommand::Work(WorkBench { local_nodes, .. })
            | BenchCommand::Workflow(WorkflowBench { local_nodes, .. })
            | BenchCommand::Drain(DrainBench { local_nodes, .. }) => local_nodes.nodes.is_some(),
            BenchCommand::Table(_)
            | BenchCommand::Isolation(_)
            | BenchCommand::Backup(_)
            | BenchCommand::Failover(_)
            | BenchCommand::Overload(_)
            | BenchCommand::Logins(_) => true,
            BenchCommand::Application(_) | BenchCommand::Backlog(_) => false,
        }
    }
}

#[derive(Debug, Args)]
pub struct ApplicationBench {
    /// The queue for the jobs
    pub queue: String,
    /// How long each job runs
    pub job_seconds: u64,
    /// Make the tasks due in 0.5s instead of a day, and receive their callbacks at this address
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// Also submit and run jobs in the large queue of 'backlog load'
    #[arg(long)]
    pub backlog: bool,
    /// How long each caller pauses between its calls [default: 100ms for most callers]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub pause: Option<Duration>,
}

/// Options for the callback receiver and for a closed-loop load, which sends a new request only
/// when a response arrives.
#[derive(Debug, Args)]
#[command(next_help_heading = "Load")]
pub struct LoadArgs {
    /// Number of connections to the node
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u16).range(1..=1000))]
    pub connections: u16,
    /// Requests in flight per connection
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = value_parser!(u32).range(1..=100_000))]
    pub inflight: u32,
    /// Size of each random payload
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    pub payload: usize,
    /// Listen address of the callback receiver; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
    pub listen: String,
    /// Host name that the node uses to reach the receiver, if it differs from --listen
    #[arg(long, value_name = "HOST")]
    pub advertise: Option<String>,
    /// Leave undelivered tasks on the node instead of cancelling them
    #[arg(long)]
    pub keep: bool,
    /// Count duplicate deliveries without failing; use it when injecting faults such as node kills
    #[arg(long)]
    pub expect_faults: bool,
    /// Do not print progress; by default it is printed if standard error is a terminal
    #[arg(long)]
    pub quiet: bool,
}

/// Options for an open-loop load, which sends requests at a fixed rate regardless of responses.
#[derive(Debug, Args)]
#[command(next_help_heading = "Load")]
pub struct OpenLoopArgs {
    /// Number of connections to the nodes
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = value_parser!(u16).range(1..=1000))]
    pub connections: u16,
    /// Maximum number of requests in flight; further requests are not sent, and are counted as
    /// 'not_sent'
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub inflight_max: u32,
    /// Size of each random payload
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    pub payload: usize,
    /// Do not print progress
    #[arg(long)]
    pub quiet: bool,
}

impl OpenLoopArgs {
    /// The equivalent [`LoadArgs`]. Tasks are not cancelled, because the nodes are temporary.
    pub fn load(&self) -> LoadArgs {
        LoadArgs {
            connections: self.connections,
            inflight: self.inflight_max,
            payload: self.payload,
            listen: "127.0.0.1:0".into(),
            advertise: None,
            keep: true,
            expect_faults: false,
            quiet: self.quiet,
        }
    }
}

/// Server options for the nodes that a benchmark starts.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Local nodes")]
pub struct ServerArgs {
    /// Number of shards [default: 4]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=4096))]
    pub shards: Option<u16>,
    /// Server binary to run [default: 'boomerang' in this program's directory]
    #[arg(long, value_name = "FILE")]
    pub boomerang: Option<PathBuf>,
    /// Extra flag for every node, such as --node-flag=--timer-window=10m (repeatable)
    ///
    /// If the flags include --tls-cert, the load generator uses TLS and trusts the CA in --ca. The
    /// benchmark still reads metrics over plain HTTP, so also pass --insecure-plaintext to the
    /// nodes.
    #[arg(long = "node-flag", value_name = "FLAG", allow_hyphen_values = true)]
    pub node_flags: Vec<String>,
    /// Niceness of the node processes, as in 'nice -n' [default: 0]
    ///
    /// On a saturated machine the load generator competes with the nodes for CPU, which distorts
    /// the results. A higher niceness lowers the nodes' priority. 'sent_late_us' in the overload
    /// report shows how late the load generator sent its requests.
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(0..=19))]
    pub node_nice: Option<u8>,
}

/// Options for starting temporary nodes instead of connecting to `--addr`.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Local nodes")]
pub struct LocalNodeArgs {
    /// Start a temporary cluster of N nodes on this machine [default: use the node at --addr]
    ///
    /// With N=1, the node runs in single-node mode. Data is stored in a new directory under
    /// $TMPDIR, which must be on a real disk. The directory is deleted at the end, so the benchmark
    /// does not cancel its remaining tasks. The report includes 'cost_per_1000': the Raft log
    /// syncs, peer messages and CPU time per 1,000 tasks.
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=9))]
    pub nodes: Option<u16>,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// A row of `boomerang-bench table`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Row {
    /// Single-task registrations on 64 connections
    Single,
    /// Registrations in batches of 1,000
    Bulk,
    /// Registration latency with one request in flight
    Alone,
    /// Lateness at 1,000 tasks per second, with a million pending
    Lateness,
    /// Lateness at 20,000 tasks per second
    Fire,
    /// Throughput for 50,000 tasks due at once, over TCP and HTTP
    Drain,
    /// Memory use with a million tasks in the timer window (the range of due times that a node
    /// holds in memory)
    Window,
    /// Memory use with ten million tasks beyond the timer window
    Memory,
    /// Recovery from kill -9 with ten million tasks. One node: time from the restart to the first
    /// callback. Three nodes: how long deliveries pause
    Restart,
    /// The timing wheel compared with other implementations; requires --wheel
    Wheel,
    /// Registration rate while growing to ten million tasks
    Growth,
    /// Bytes written to disk per registered and fired task
    Disk,
}

/// `boomerang-bench table`.
#[derive(Debug, Args)]
pub struct TableBench {
    /// Rows to measure, separated by commas [default: all]
    #[arg(long, value_name = "ROWS", value_delimiter = ',')]
    pub rows: Vec<Row>,
    /// Cluster sizes to measure, one table column each
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,3")]
    #[arg(value_parser = PossibleValuesParser::new(["1", "3"]).try_map(|nodes| nodes.parse::<u16>()))]
    pub nodes: Vec<u16>,
    /// Multiplier for all task counts, from 0.0001 to 10; firing rates are not scaled
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0, value_parser = parse_scale)]
    pub scale: f64,
    /// Benchmark binary built from src/wheel/benches/wheel.rs; without it, the wheel row is skipped
    #[arg(long, value_name = "FILE", required_if_eq("rows", "wheel"))]
    pub wheel: Option<PathBuf>,
    /// Also write the JSON report to this file
    #[arg(long, value_name = "FILE")]
    pub save: Option<PathBuf>,
    /// Do not print progress
    #[arg(long)]
    pub quiet: bool,
    #[command(flatten)]
    pub server: ServerArgs,
}

impl TableBench {
    /// Whether `--rows` selects any of `rows`. An empty `--rows` selects all.
    pub fn selects_any(&self, rows: &[Row]) -> bool {
        self.rows.is_empty() || rows.iter().any(|row| self.rows.contains(row))
    }

    /// A number of tasks at the chosen scale, at least 1.
    pub fn scaled(&self, tasks: u64) -> u64 {
        ((tasks as f64 * self.scale).round() as u64).max(1)
    }
}

fn parse_scale(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|scale| (0.0001..=10.0).contains(scale))
        .ok_or("is not a number from 0.0001 to 10")
}

/// `boomerang-bench register`.
#[derive(Debug, Args)]
pub struct RegisterBench {
    /// Number of tasks to register
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = value_parser!(u64).range(1..))]
    pub tasks: u64,
    /// Delay until the tasks are due
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
    pub delay: Duration,
    /// Tasks per request; --inflight counts requests
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=10_000))]
    pub batch: u32,
    /// Give each task a unique random idempotency key, to measure the cost of keys
    #[arg(long)]
    pub idempotency_keys: bool,
    #[command(flatten)]
    pub local_nodes: LocalNodeArgs,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// Protocol for callbacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ProtocolArg {
    /// Frames over TCP
    Tcp,
    /// Calls over gRPC
    Grpc,
    /// HTTP/1.1
    Http,
    /// UDP datagrams with acknowledgements
    Udp,
}

impl From<ProtocolArg> for Protocol {
    fn from(protocol: ProtocolArg) -> Self {
        match protocol {
            ProtocolArg::Tcp => Protocol::Tcp,
            ProtocolArg::Grpc => Protocol::Grpc,
            ProtocolArg::Http => Protocol::Http,
            ProtocolArg::Udp => Protocol::Udp,
        }
    }
}

/// `boomerang-bench fire`.
#[derive(Debug, Args)]
pub struct FireBench {
    /// Number of tasks to fire
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
    pub tasks: u64,
    /// Time range over which the due times are spread
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_timeout)]
    pub spread: Duration,
    /// Number of background tasks that stay pending during the measurement
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub pending: u64,
    /// Delay until the --pending tasks are due
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_timeout)]
    pub pending_delay: Duration,
    /// Callback protocol
    #[arg(long, value_name = "PROTOCOL", default_value = "tcp")]
    pub protocol: ProtocolArg,
    /// Time from the first registration to the first due time
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse_duration)]
    pub lead: Duration,
    /// How long to wait for deliveries after the last due time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub wait: Duration,
    #[command(flatten)]
    pub local_nodes: LocalNodeArgs,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// `boomerang-bench drain`.
#[derive(Debug, Args)]
pub struct DrainBench {
    /// Number of tasks to fire
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
    pub tasks: u64,
    /// Callback protocol
    #[arg(long, value_name = "PROTOCOL", default_value = "tcp")]
    pub protocol: ProtocolArg,
    /// Time from the first registration to the due time [default: 1s plus twice the estimated
    /// registration time]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub lead: Option<Duration>,
    /// How long to wait for deliveries after the due time
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_duration)]
    pub wait: Duration,
    #[command(flatten)]
    pub local_nodes: LocalNodeArgs,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// `boomerang-bench workflow`.
#[derive(Debug, Args)]
pub struct WorkflowBench {
    /// Number of three-step runs
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = value_parser!(u32).range(..=10_000_000))]
    pub runs: u32,
    /// Number of steps in the chain
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(..=10_000))]
    pub chain: u32,
    /// Width of the fan-out
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u32).range(..=10_000))]
    pub fan_out: u32,
    /// Count the remaining steps as lost if no step arrives for this long
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub wait: Duration,
    #[command(flatten)]
    pub local_nodes: LocalNodeArgs,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// `boomerang-bench work`.
#[derive(Debug, Args)]
pub struct WorkBench {
    /// Number of jobs to process [default: 100000, or 20 times --rate if that is set]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub jobs: Option<u64>,
    /// Jobs that become due per second [default: all are due immediately]
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub rate: Option<u64>,
    /// Number of workers
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u16).range(1..=1000))]
    pub workers: u16,
    /// Maximum number of jobs that a worker claims per poll
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=256))]
    pub slots: u32,
    /// Number of queue partitions
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=64))]
    pub partitions: u32,
    /// Number of background jobs in the same queue, due in a day
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub pending: u64,
    /// Number of background jobs that are due, in a separate paused queue
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub paused: u64,
    /// Size of each random payload
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    pub payload: usize,
    /// Time from the first submission to the first due time [default: 2s plus 1s per 5,000 jobs]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "rate")]
    pub lead: Option<Duration>,
    /// Once all jobs are due, count the remaining ones as lost if none completes for this long
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout)]
    pub wait: Duration,
    /// Do not print progress
    #[arg(long)]
    pub quiet: bool,
    #[command(flatten)]
    pub local_nodes: LocalNodeArgs,
}

/// `boomerang-bench isolation`.
#[derive(Debug, Args)]
pub struct IsolationBench {
    /// Tasks that the victim registers per second
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=10_000))]
    pub rate: u32,
    /// Width of the recursive fan-out, and number of waiting steps
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=10_000))]
    pub steps: u32,
    /// Duration of each phase
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub time: Duration,
    /// Instead of the attacks, store this many tasks in the other namespace, and erase it
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    pub erase: Option<u64>,
    /// Limit for the p99 lateness of each phase
    #[arg(long, value_name = "DURATION", default_value = "100ms", value_parser = parse_timeout)]
    pub lateness_max: Duration,
    /// Timeout for deliveries, for cancelling the recursive workflow, and for creating the waiting
    /// steps' jobs
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_timeout)]
    pub wait: Duration,
    /// Number of nodes to start
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    #[command(flatten)]
    pub server: ServerArgs,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// `boomerang-bench backup`.
#[derive(Debug, Args)]
pub struct BackupBench {
    /// Number of pending tasks
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u64).range(1..))]
    pub tasks: u64,
    /// Tasks to fire per second
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u64).range(10..=100_000))]
    pub rate: u64,
    /// How long to fire tasks without a backup; the same time is also measured with backups
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = parse_timeout)]
    pub time: Duration,
    /// Limit for the duration of a backup or restore, as a multiple of the registration's
    #[arg(long, value_name = "FACTOR", default_value_t = 2.0, value_parser = parse_factor)]
    pub ratio_max: f64,
    /// Limit for the p99 lateness during backups
    #[arg(long, value_name = "DURATION", default_value = "10ms", value_parser = parse_timeout)]
    pub lateness_max: Duration,
    /// Limit for the growth of the node's resident memory, in millions of bytes
    #[arg(long, value_name = "MB", default_value_t = 100)]
    pub memory_growth_max: u32,
    /// Size of each random payload
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    pub payload: usize,
    /// Timeout for requests, and for deliveries after the last due time
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_timeout)]
    pub wait: Duration,
    /// Do not print progress
    #[arg(long)]
    pub quiet: bool,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// `boomerang-bench failover`.
#[derive(Debug, Args)]
pub struct FailoverBench {
    /// Total number of node kills
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u16).range(1..=10_000))]
    pub kills: u16,
    /// Number of nodes to start
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(2..=9))]
    pub nodes: u16,
    /// Number of background tasks, due in an hour
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    pub pending: u64,
    /// Tasks to fire per second
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u64).range(10..=100_000))]
    pub rate: u64,
    /// Time from a node's restart to the next kill, during which leadership is rebalanced
    #[arg(long, value_name = "DURATION", default_value = "12s", value_parser = parse_duration)]
    pub pause: Duration,
    /// How long to wait for deliveries after the last due time
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    pub wait: Duration,
    #[command(flatten)]
    pub server: ServerArgs,
    #[command(flatten)]
    pub load: LoadArgs,
}

/// A kind of request that `boomerang-bench overload` sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum RequestKind {
    /// Single-task registrations, due in one to two hours
    Single,
    /// Like 'single', but with --batch tasks per request
    Batch,
    /// Like 'single', but with an idempotency key per task
    Keyed,
    /// Registrations of tasks that are due within seconds
    Fire,
    /// Updates that change the payload and due time of a 'single' or 'keyed' task
    Edit,
    /// Requests for the first page of pending tasks
    List,
    /// Cancellations of 'single' and 'keyed' tasks
    Cancel,
}

impl RequestKind {
    pub const COUNT: usize = 7;
    pub const ALL: [Self; Self::COUNT] =
        [Self::Single, Self::Batch, Self::Keyed, Self::Fire, Self::Edit, Self::List, Self::Cancel];

    pub fn name(self) -> &'static str {
        match self {
            Self::Single => "single",
            Self::Batch => "batch",
            Self::Keyed => "keyed",
            Self::Fire => "fire",
            Self::Edit => "edit",
            Self::List => "list",
            Self::Cancel => "cancel",
        }
    }

    /// Whether this kind of request registers new tasks.
    pub fn registers(self) -> bool {
        matches!(self, Self::Single | Self::Batch | Self::Keyed | Self::Fire)
    }
}

/// `boomerang-bench overload`.
#[derive(Debug, Args)]
pub struct OverloadBench {
    /// Offered load as a multiple of the measured capacity
    #[arg(long, value_name = "FACTOR", default_value_t = 2.0, value_parser = parse_factor)]
    pub factor: f64,
    /// Replace the measured capacity of each kind with this many tasks per second, so that two
    /// builds get the same load
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub capacity: Option<u32>,
    /// Kinds of requests to send, separated by commas
    #[arg(long, value_name = "KIND", value_enum, value_delimiter = ',', default_values_t = RequestKind::ALL)]
    pub kinds: Vec<RequestKind>,
    /// Duration of the overload
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_timeout)]
    pub time: Duration,
    /// Duration of each of up to eight calibration rounds; the first quarter of a round is warm-up
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    pub calibrate: Duration,
    /// Tasks per batch request
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(2..=1_000))]
    pub batch: u32,
    /// Limit for the peak resident memory of each node
    #[arg(long, value_name = "BYTES", default_value = "1GiB", value_parser = parse_bytes)]
    pub memory_max: u64,
    /// How long to wait for deliveries after the last due time
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration)]
    pub wait: Duration,
    /// Number of nodes to start
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    #[command(flatten)]
    pub open_loop: OpenLoopArgs,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// `boomerang-bench logins`.
#[derive(Debug, Args)]
pub struct LoginsBench {
    /// Single-task registrations per second
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub rate: u64,
    /// Logins per second with a wrong password
    #[arg(long, value_name = "N", default_value_t = 2_000, value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub logins: u64,
    /// Number of loopback source addresses for the logins
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub addresses: u32,
    /// Total measurement time without the attack; the same time is also measured with the attack
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub time: Duration,
    #[command(flatten)]
    pub open_loop: OpenLoopArgs,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Parses a multiplier such as `2` or `1.5`.
fn parse_factor(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(factor) if (0.1..=100.0).contains(&factor) => Ok(factor),
        _ => Err("is not a number from 0.1 to 100".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse;

    #[test]
    fn valid_arguments_parse() {
        for line in [
            "register --tasks 10 --connections 2 --inflight 8 --payload 0 --delay 1h --keep \
             --quiet",
            "fire --tasks 10 --spread 1s --pending 5 --pending-delay 2h --protocol tcp --lead 1s \
             --wait 5s --json",
            "drain --tasks 10 --lead 1s --listen 0.0.0.0:0 --advertise bench.internal",
            "register --nodes 3 --shards 2 --boomerang b --node-flag=--timer-window=10m \
             --node-flag --tick-ms=2",
            "fire --nodes 1 --request-timeout 3s --json",
            "drain --nodes 9",
            "failover --nodes 2 --shards 64 --kills 1",
            "overload --factor 1.5 --time 30s --nodes 1 --memory-max 512MiB --shards 4",
        ] {
            parse(line).expect(line);
        }
    }

    #[test]
    fn invalid_arguments_are_explained() {
        for (line, reason) in [
            ("register --tasks 0", "0 is not in"),
            ("fire --spread 0s", "must not be zero"),
            ("fire --protocol smtp", "possible values: tcp"),
            ("register --nodes 0", "0 is not in"),
            ("register --nodes 3 --addr h:1", "--addr is for a node that is already running"),
            ("--addr h:1 drain --nodes 3", "remove --addr or --nodes"),
            ("fire --nodes 1 --token t", "--token is for a node"),
            ("failover --password p", "--password is for a node"),
            ("overload --factor 0", "is not a number from 0.1"),
            ("overload --addr h:1", "--addr is for a node"),
        ] {
            let error = parse(line).expect_err(line);
            assert!(error.to_string().contains(reason), "{line}: {error}");
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    #[test]
    fn every_command_has_valid_examples() {
        Cli::command().debug_assert();
        for command in Cli::command().get_subcommands() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Examples:\n  boomerang-bench "), "{command}");
        }
        for args in boomerang_testkit::help::examples(&Cli::command()) {
            Cli::parse_args(&args).unwrap_or_else(|error| panic!("{args:?}: {error}"));
        }
    }
}

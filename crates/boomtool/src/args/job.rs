//! Arguments of `boomtool job`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{ArgGroup, Args, Subcommand, ValueEnum, value_parser};

use super::delivery::RetryArgs;
use super::task::parse_label;
use super::{millis, parse_bytes, parse_interval, parse_timeout, traceparent};
use boomerang_task::time_format::{parse_duration, parse_instant};
use boomerang_task::{InstantMs, Invalid, QueueName, TaskId};
use boomerang_wire::convert::retry_to;
use boomerang_wire::proto::{self, container::Pull};

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Submit a job to a queue, for a worker to run
    #[command(
        long_about = "Submit a job to a queue, for a worker to run.\n\nA job is a shell command, \
                      a program with arguments after '--', a container, or a handler that the \
                      worker provides. The queue is created on first use. If a run fails or its \
                      worker dies, the job is retried until it runs out of attempts (3 by \
                      default).\n\n--follow streams the output like 'job logs --follow'. The exit \
                      code is then 0 only if the job succeeds.",
        after_help = "\
Examples:
  boomtool job submit --follow --shell 'echo start; sleep 5; echo done'
  boomtool job submit --queue video --cpu 2 --memory 4GiB --time-limit 1h \\
    -- /usr/bin/ffmpeg -i in.mov out.mp4
  boomtool job submit --image debian:12 --env LANG=C -- uname -a
  boomtool job submit --handler send-mail --file mail.json --in 10m --idempotency-key order-17
  boomtool job submit --every 1h --name backup --shell /opt/backup.sh"
    )]
    Submit(Box<Submit>),
    /// List jobs, newest first
    #[command(after_help = "\
Examples:
  boomtool job list --queue video --state failed
  boomtool job list --worker build-1 --all --json | jq -r .id")]
    List(Box<JobList>),
    /// Show a job with its latest run and result
    #[command(
        alias = "get",
        after_help = "\
Examples:
  boomtool job status 0190b2c4-...
  boomtool job status 0190b2c4-... --json | jq .last_run.exit_code"
    )]
    Status {
        /// Job ID, as printed by 'job submit'
        #[arg(value_name = "ID")]
        #[arg(value_parser = parse_job_id)]
        id: TaskId,
    },
    /// Print the output of a job
    #[command(
        long_about = "Print the output of a job.\n\nThe job's standard output and standard error \
                      are copied unchanged to the corresponding streams, except that control \
                      characters are escaped on a terminal. With --json, each chunk is printed as \
                      an object.\n\n--follow streams new output, continues with the next run if \
                      the job is retried, and finally prints the job's exit code. boomtool then \
                      exits with 0 if the job succeeded and 1 otherwise. Ctrl-C leaves the job \
                      running.",
        after_help = "\
Examples:
  boomtool job logs 0190b2c4-... --follow
  boomtool job logs 0190b2c4-... --run 1 > first.log"
    )]
    Logs {
        /// Job ID, as printed by 'job submit'
        #[arg(value_name = "ID")]
        #[arg(value_parser = parse_job_id)]
        id: TaskId,
        /// Run number, as printed by 'job runs' [default: the latest run]
        #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
        run: Option<u32>,
        /// Stream output until the job ends
        #[arg(long, short)]
        follow: bool,
    },
    /// List a job's runs (each time a worker leased it) and their outcomes, newest first
    #[command(after_help = "\
Examples:
  boomtool job runs 0190b2c4-...
  boomtool job runs 0190b2c4-... --state expired    # runs whose worker stopped sending heartbeats")]
    Runs {
        /// Job ID, as printed by 'job submit'
        #[arg(value_name = "ID")]
        #[arg(value_parser = parse_job_id)]
        id: TaskId,
        /// Only runs in this state
        #[arg(
            long,
            value_name = "STATE",
            value_parser = ["running", "succeeded", "failed", "released", "expired", "timed_out", "cancelled"]
        )]
        state: Option<String>,
    },
    /// Cancel jobs; a running job stops at its next heartbeat
    #[command(after_help = "\
Examples:
  boomtool job cancel 0190b2c4-...")]
    Cancel(JobIds),
    /// Rerun failed or cancelled jobs now, with the attempt count reset
    #[command(after_help = "\
Examples:
  boomtool job retry 0190b2c4-...
  boomtool job list --state failed --json | jq -r .id | xargs boomtool job retry")]
    Retry(JobIds),
}

#[derive(Debug, Args)]
pub struct JobIds {
    /// Job IDs; the exit code is 0 only if the command succeeds for all of them
    #[arg(value_name = "ID", required = true)]
    #[arg(value_parser = parse_job_id)]
    pub ids: Vec<TaskId>,
}

/// Arguments of `job submit`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("work").args(["argv", "shell", "image", "handler"]).required(true).multiple(true))]
pub struct Submit {
    /// Queue to submit the job to
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub queue: QueueName,
    /// Stream the job's output, then print its exit code
    #[arg(long, short)]
    pub follow: bool,
    /// Name for display and filtering
    #[arg(long, value_name = "TEXT")]
    name: Option<String>,
    /// Label for filtering; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(hide_short_help = true)]
    labels: Vec<(String, String)>,
    /// Correlation ID passed to the worker and included in logs [default: the job ID]
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    correlation_id: Option<String>,
    /// W3C traceparent value of the trace that the job belongs to [default: $TRACEPARENT]
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    traceparent: Option<String>,

    /// Program and arguments, run without a shell
    #[arg(last = true, value_name = "ARGV")]
    argv: Vec<String>,
    /// Command to run with 'sh -c'
    #[arg(long, value_name = "COMMAND", conflicts_with = "argv", help_heading = WORK_HEADING)]
    shell: Option<String>,
    /// Run the job in a container with this image
    #[arg(long, value_name = "IMAGE", help_heading = WORK_HEADING)]
    image: Option<String>,
    /// When to pull the image
    #[arg(long, value_name = "WHEN", requires = "image", help_heading = WORK_HEADING, default_value = "if-missing")]
    #[arg(hide_short_help = true)]
    pull: PullArg,
    /// Handler function to call on the worker, instead of a command
    #[arg(long, value_name = "NAME", conflicts_with_all = HANDLER_CONFLICTS, help_heading = WORK_HEADING)]
    handler: Option<String>,
    /// Handler input or command stdin; '-' reads it from standard input
    #[arg(long, value_name = "TEXT", help_heading = WORK_HEADING)]
    pub payload: Option<String>,
    /// Read the payload from a file
    #[arg(long, value_name = "FILE", conflicts_with = "payload", help_heading = WORK_HEADING)]
    pub file: Option<PathBuf>,
    /// Environment variable; repeatable. Nothing is inherited from the worker
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, help_heading = WORK_HEADING)]
    #[arg(hide_short_help = true)]
    env: Vec<(String, String)>,
    /// Working directory on the worker
    #[arg(long, value_name = "DIR", help_heading = WORK_HEADING)]
    #[arg(hide_short_help = true)]
    dir: Option<String>,
    /// User to run as, if the worker allows it [default: the worker's user]
    #[arg(long, value_name = "USER", help_heading = WORK_HEADING)]
    #[arg(hide_short_help = true)]
    user: Option<String>,

    /// Delay before the job is due, such as 30s or 1h30m [default: none]
    #[arg(long = "in", value_name = "DURATION", value_parser = parse_duration, help_heading = SCHEDULING_HEADING)]
    delay: Option<Duration>,
    /// Due time: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant, conflicts_with = "delay", help_heading = SCHEDULING_HEADING)]
    #[arg(hide_short_help = true)]
    at: Option<InstantMs>,
    /// Register a task that submits the job at this interval; without --in or --at, it starts one
    /// interval from now
    #[arg(long, value_name = "DURATION", value_parser = parse_interval, conflicts_with = "follow", help_heading = SCHEDULING_HEADING)]
    pub every: Option<Duration>,
    /// Higher priorities run first; 0 to 9, unless the queue sets a different range
    #[arg(long, value_name = "N", default_value_t = 0, help_heading = SCHEDULING_HEADING)]
    #[arg(hide_short_help = true)]
    priority: u32,
    /// Idempotency key: if the queue still has a job with this key, return that job
    #[arg(long, value_name = "KEY", help_heading = SCHEDULING_HEADING)]
    idempotency_key: Option<String>,
    /// Like --idempotency-key, but the key can be reused as soon as its job finishes
    #[arg(long, value_name = "KEY", help_heading = SCHEDULING_HEADING)]
    #[arg(hide_short_help = true)]
    unique_key: Option<String>,
    /// Key that groups jobs; the queue serves the groups round-robin. To limit the running jobs per
    /// key, see 'queue set --concurrency-per-key'
    #[arg(long, value_name = "KEY", help_heading = SCHEDULING_HEADING)]
    #[arg(hide_short_help = true)]
    concurrency_key: Option<String>,

    /// Required CPU cores, such as 2 or 0.5
    #[arg(long, value_name = "CORES", value_parser = parse_cores, help_heading = LIMITS_HEADING)]
    #[arg(hide_short_help = true)]
    cpu: Option<u32>,
    /// Required memory, such as 512MiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes, help_heading = LIMITS_HEADING)]
    #[arg(hide_short_help = true)]
    memory: Option<u64>,
    /// Label that the worker must have; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label, help_heading = LIMITS_HEADING)]
    #[arg(hide_short_help = true)]
    needs: Vec<(String, String)>,
    /// Maximum duration of one run of the job [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, help_heading = LIMITS_HEADING)]
    #[arg(hide_short_help = true)]
    time_limit: Option<Duration>,
    /// Time without a heartbeat before the job is reassigned [default: the queue's lease, initially
    /// 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, help_heading = LIMITS_HEADING)]
    #[arg(hide_short_help = true)]
    lease: Option<Duration>,

    #[command(flatten, next_help_heading = "Retries (default: the queue's policy)")]
    retry: RetryArgs,
}

const WORK_HEADING: &str = "Work";
const SCHEDULING_HEADING: &str = "Scheduling";
const LIMITS_HEADING: &str = "Resources and limits";
const HANDLER_CONFLICTS: [&str; 7] = ["argv", "shell", "image", "pull", "env", "dir", "user"];

impl Submit {
    /// Builds the protobuf job. With `--every`, its due time is that of the first occurrence.
    pub fn into_job(self, payload: Bytes) -> Result<proto::NewJob, Invalid> {
        let command = proto::Command {
            argv: self.argv,
            shell: self.shell.unwrap_or_default(),
            env: self.env.into_iter().collect(),
            working_dir: self.dir.unwrap_or_default(),
            user: self.user.unwrap_or_default(),
        };
        let pull = match self.pull {
            PullArg::IfMissing => Pull::IfMissing,
            PullArg::Always => Pull::Always,
            PullArg::Never => Pull::Never,
        };
        Ok(proto::NewJob {
            work: Some(proto::Work {
                payload,
                handler: self.handler.unwrap_or_default(),
                command: non_default(command),
                container: self.image.map(|image| proto::Container { image, pull: pull.into() }),
            }),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            delay_ms: if self.at.is_some() {
                0
            } else {
                self.delay.or(self.every).map_or(0, millis)
            },
            due_ms: self.at.unwrap_or(0),
            priority: self.priority,
            needs: non_default(proto::Resources {
                cpu_millis: self.cpu.unwrap_or(0),
                memory_bytes: self.memory.unwrap_or(0),
                labels: self.needs.into_iter().collect(),
            }),
            retry: self.retry.retry()?.as_ref().map(retry_to),
            lease_ms: self.lease.map_or(0, millis),
            timeout_ms: self.time_limit.map_or(0, millis),
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            unique_key: self.unique_key.unwrap_or_default(),
            concurrency_key: self.concurrency_key.unwrap_or_default(),
            headers: non_default(proto::Headers {
                content_type: String::new(),
                correlation_id: self.correlation_id.unwrap_or_default(),
                traceparent: traceparent(self.traceparent.as_deref()),
            }),
        })
    }
}

fn non_default<M: Default + PartialEq>(message: M) -> Option<M> {
    (message != M::default()).then_some(message)
}

/// The values of `--pull`.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum PullArg {
    IfMissing,
    Always,
    Never,
}

/// Arguments of `job list`.
#[derive(Debug, Args)]
pub struct JobList {
    /// Maximum number of jobs to show
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u64).range(1..))]
    pub limit: u64,
    /// Show all matching jobs
    #[arg(long, conflicts_with = "limit")]
    pub all: bool,
    #[command(flatten)]
    pub filter: JobFilter,
}

/// Job filters.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters")]
pub struct JobFilter {
    /// Only jobs in this queue
    #[arg(long, value_name = "NAME")]
    queue: Option<String>,
    /// Only jobs in this state
    #[arg(long, value_name = "STATE", value_parser = ["waiting", "running", "succeeded", "failed", "cancelled"])]
    state: Option<String>,
    /// Only jobs of this client
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Only jobs with this name
    #[arg(long, value_name = "TEXT")]
    name: Option<String>,
    /// Only jobs with this label; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// Only jobs last run by this worker
    #[arg(long, value_name = "ID")]
    worker: Option<String>,
    /// Only jobs with this idempotency key
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Only jobs with this correlation ID
    #[arg(long, value_name = "TEXT")]
    correlation_id: Option<String>,
    /// Only jobs submitted by this task
    #[arg(long, value_name = "ID")]
    task: Option<TaskId>,
}

impl JobFilter {
    /// The request for the first page.
    pub fn request(self) -> proto::ListJobsRequest {
        let state =
            self.state.and_then(|state| proto::job::State::from_str_name(&state.to_uppercase()));
        proto::ListJobsRequest {
            queue: self.queue.unwrap_or_default(),
            state: state.unwrap_or_default().into(),
            client_id: self.client_id.unwrap_or_default(),
            name: self.name.unwrap_or_default(),
            labels: self.labels.into_iter().collect(),
            worker_id: self.worker.unwrap_or_default(),
            idempotency_key: self.idempotency_key.unwrap_or_default(),
            correlation_id: self.correlation_id.unwrap_or_default(),
            task_id: self.task.map(|id| id.to_string()).unwrap_or_default(),
            with_work: true,
            ..Default::default()
        }
    }
}

/// Parses a core count such as `2` or `0.5` into millicores.
fn parse_cores(text: &str) -> Result<u32, String> {
    match text.parse::<f64>() {
        Ok(cores) if (0.001..=100_000.0).contains(&cores) => Ok((cores * 1000.0).round() as u32),
        _ => Err("is not a number of cores; use a value like 2 or 0.5".into()),
    }
}

fn parse_job_id(text: &str) -> Result<TaskId, &'static str> {
    text.parse().map_err(|_| "is not a job ID; run 'boomtool job list' to see the IDs")
}

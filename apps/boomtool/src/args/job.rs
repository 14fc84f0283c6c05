//! Arguments of `boomtool job`.

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args, Subcommand, value_parser};

use super::delivery::RetryArgs;
use super::item::{
    BulkArgs, CreateArgs, DueArgs, ItemFilter, LimitArgs, PayloadArgs, parse_item, parse_label,
};
use super::{choice, parse_bytes, parse_nonzero, parse_past_time, valid};
use boomerang_client::api::{
    self, Container, JobAttemptState, JobState, JobTemplate, NewJob, Payload, PullPolicy,
    Resources, Span, Timestamp,
};
use boomerang_core::{Invalid, ItemId, QueueName};
use boomerang_model::convert::job_reference;

#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// Create a job in a queue, for a worker to run
    #[command(
        visible_alias = "submit",
        long_about = "Create a job in a queue, for a worker to run.\n\nA job is a shell command, \
                      a program with arguments after '--', a container, or a handler that the \
                      worker provides. The payload is the handler's input or the command's \
                      standard input. The queue is created on first use. If an attempt fails or \
                      its worker dies, the job is retried until it runs out of attempts. By \
                      default, a handler is retried for at least 24 hours, and other jobs get 3 \
                      attempts. To repeat a job, use 'schedule create'.\n\n--follow streams the \
                      output like 'job logs --follow'. The exit code is then 0 only if the job \
                      succeeds.",
        after_help = "\
Examples:
  boomtool job create --follow --shell 'echo start; sleep 5; echo done'
  boomtool job create --queue video --cpu 2 --timeout 1h -- /usr/bin/ffmpeg -i in.mov out.mp4
  boomtool job create --image debian:12 --env LANG=C -- uname -a
  boomtool job create --handler send-mail --payload '{\"order\": 17}' --delay 10m --key order-17"
    )]
    Create(Box<Create>),
    /// Show a job, why it waits, and its latest attempt and result
    #[command(
        visible_alias = "status",
        after_help = "\
Examples:
  boomtool job get key:order-17 --queue mail
  boomtool job get 0190b2c4-... --json | jq .last_attempt.exit_code"
    )]
    Get(JobId),
    /// List jobs, newest first
    #[command(after_help = "\
Examples:
  boomtool job list --queue video --state failed
  boomtool job list --handler send-mail --error SMTP --created-after 2030-01-31T08:00:00Z
  boomtool job list --worker-id build-1 --all --json | jq -r .id")]
    List {
        #[command(flatten)]
        length: LimitArgs,
        #[command(flatten)]
        filter: Box<JobFilter>,
    },
    /// Count failed and retrying jobs by queue, handler and cause, largest group first
    ///
    /// A cause is an error without its IDs, numbers and paths. Pass it as --cause to 'job list' or
    /// 'job retry'.
    #[command(after_help = "\
Examples:
  boomtool job failures --failed-after 1h
  boomtool job failures --queue mail --json | jq -r .cause")]
    Failures(Box<JobFilter>),
    /// List a job's attempts, newest first, with the error and stack trace of each failure
    #[command(after_help = "\
Examples:
  boomtool job attempts 0190b2c4-...
  boomtool job attempts 0190b2c4-... --state expired    # the worker stopped sending heartbeats")]
    Attempts {
        #[command(flatten)]
        job: JobId,
        /// Only attempts in this state
        #[arg(
            long,
            value_parser = choice::<JobAttemptState>(["running", "succeeded", "failed", "released", "suspended", "expired", "timed_out", "cancelled"])
        )]
        state: Option<JobAttemptState>,
    },
    /// List a job's durable steps, in the order in which they were stored
    #[command(after_help = "\
Examples:
  boomtool job steps key:order-17 --queue orders
  boomtool job steps 0190b2c4-... --json | jq .result")]
    Steps(JobId),
    /// Send a signal to a job; it is buffered until the job waits for it
    #[command(after_help = "\
Examples:
  boomtool job signal key:order-17 paid --queue orders --payload '{\"by\": \"transfer\"}'")]
    Signal {
        #[command(flatten)]
        job: JobId,
        /// Signal name
        signal: String,
        /// Signal payload; becomes the result of the job's wait
        #[arg(long, value_name = "JSON", default_value = "null")]
        payload: String,
        /// The job ignores later signals with the same name and idempotency key
        #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
        idempotency_key: Option<String>,
    },
    /// Print the output of a job
    #[command(
        long_about = "Print the output of a job.\n\nThe job's standard output and standard error \
                      are copied unchanged to the corresponding streams, except that control \
                      characters are escaped on a terminal. With --json, each chunk is printed as \
                      an object.\n\n--follow streams new output, continues with the next attempt \
                      if the job is retried, and finally prints the job's exit code. boomtool \
                      then exits with 0 if the job succeeded and 1 otherwise. Ctrl-C leaves the \
                      job running.",
        after_help = "\
Examples:
  boomtool job logs 0190b2c4-... --follow
  boomtool job logs 0190b2c4-... --claim 1 > first.log"
    )]
    Logs {
        #[command(flatten)]
        job: JobId,
        /// Claim number, as printed by 'job attempts' [default: the latest claim]
        #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
        claim: Option<u32>,
        /// Stream output until the job ends
        #[arg(long, short)]
        follow: bool,
    },
    /// Change the due time, payload or priority of a job that is not running or finished
    #[command(
        group = ArgGroup::new("change").args(["delay", "due", "payload", "file", "priority"]).required(true).multiple(true),
        after_help = "\
Examples:
  boomtool job update key:order-17 --queue mail --delay 1h
  boomtool job update 0190b2c4-... --payload '{\"order\": 18}' --priority 5"
    )]
    Update {
        #[command(flatten)]
        job: JobId,
        #[command(flatten)]
        time: DueArgs,
        #[command(flatten)]
        body: PayloadArgs,
        /// New priority; higher priorities run first
        #[arg(long, value_name = "N")]
        priority: Option<u32>,
    },
    /// Cancel jobs; a running job stops at its next heartbeat
    #[command(after_help = "\
Examples:
  boomtool job cancel 0190b2c4-...
  boomtool job cancel --queue mail --label campaign=spring --dry-run")]
    Cancel(Box<JobSelection>),
    /// Retry failed, cancelled or retrying jobs now
    ///
    /// A failed or cancelled job gets a full set of attempts. A retrying job skips its backoff.
    /// Without --state, filters select failed jobs, and with --cause or --failed-after also
    /// retrying ones. To retry a failed child job, retry its parent.
    #[command(after_help = "\
Examples:
  boomtool job retry key:order-17 --queue mail
  boomtool job retry --queue mail --error SMTP --failed-after 1h --yes
  boomtool job retry --state retrying --concurrency-key customer-17 --yes")]
    Retry {
        #[command(flatten)]
        selection: Box<JobSelection>,
        /// Retry a job even if a failure handler or later steps may have undone its stored steps
        #[arg(long)]
        force: bool,
    },
}

/// One job, selected by ID or by key.
#[derive(Debug, Args)]
pub struct JobId {
    /// Job ID, or key:KEY
    #[arg(value_parser = parse_item)]
    pub id: String,
    /// Queue that key:KEY belongs to [default: default]
    #[arg(long, value_name = "NAME", value_parser = valid::<QueueName>)]
    queue: Option<String>,
}

impl JobId {
    /// The form that requests use.
    pub fn reference(&self) -> Result<String, Invalid> {
        job_reference(self.id.clone(), self.queue.as_deref())
    }
}

/// Jobs selected by ID or by filter.
#[derive(Debug, Args)]
pub struct JobSelection {
    /// Job IDs, or key:KEY with --queue; or use filters instead
    #[arg(value_name = "ID", value_parser = parse_item)]
    pub ids: Vec<String>,
    #[command(flatten)]
    pub bulk: BulkArgs,
    #[command(flatten)]
    pub filter: JobFilter,
}

/// Arguments of `job create`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("kind").args(["argv", "shell", "image", "handler"]).required(true).multiple(true))]
pub struct Create {
    /// Stream the job's output, then print its exit code
    #[arg(long, short)]
    pub follow: bool,
    #[command(flatten)]
    pub body: PayloadArgs,
    #[command(flatten)]
    pub item: CreateArgs,
    /// Correlation ID passed to the worker and included in logs [default: the job ID]
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    correlation_id: Option<String>,
    #[command(flatten)]
    input: JobInputArgs,
    /// Maximum duration of one attempt [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    timeout: Option<Span>,
    /// Start no attempt later than this after the due time; the job then fails [default: never]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    expires_after: Option<Span>,
    #[command(flatten)]
    retry: RetryArgs,
    /// Receiver of a copy of the job's dead letter, such as a URL or destination://NAME [default:
    /// the queue's]
    #[arg(long, value_name = "URL")]
    #[arg(hide_short_help = true)]
    dead_letters: Option<String>,
}

impl Create {
    pub fn into_job(self, payload: Payload) -> Result<NewJob, Invalid> {
        let item = self.item;
        Ok(NewJob {
            name: item.name,
            labels: item.labels.into_iter().collect(),
            delay: item.time.delay,
            due: item.time.due,
            idempotency_key: item.idempotency_key,
            key: item.key,
            on_conflict: item.on_conflict,
            correlation_id: self.correlation_id,
            timeout: self.timeout,
            expires_after: self.expires_after,
            retry: self.retry.policy()?,
            dead_letters: self.dead_letters,
            ..self.input.into_template(payload).into()
        })
    }
}

/// What a job does and where it runs. Shared by `job create` and `schedule create`.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Job")]
pub struct JobInputArgs {
    /// Program and arguments of a job, run without a shell
    #[arg(last = true)]
    argv: Vec<String>,
    /// Queue of the job [default: default]
    #[arg(long, value_name = "NAME", value_parser = valid::<QueueName>)]
    queue: Option<String>,
    /// Command to run with 'sh -c'
    #[arg(long, value_name = "COMMAND", conflicts_with = "argv")]
    shell: Option<String>,
    /// Handler function to call on the worker, instead of a command
    #[arg(long, value_name = "NAME", conflicts_with_all = HANDLER_CONFLICTS)]
    handler: Option<String>,
    /// Run the job in a container with this image
    #[arg(long)]
    #[arg(hide_short_help = true)]
    image: Option<String>,
    /// When to pull the image [default: if-missing]
    #[arg(long, value_name = "WHEN", requires = "image", value_parser = choice::<PullPolicy>(["if-missing", "always", "never"]))]
    #[arg(hide_short_help = true)]
    pull: Option<PullPolicy>,
    /// Environment variable; repeatable. Nothing is inherited from the worker
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(hide_short_help = true)]
    env: Vec<(String, String)>,
    /// Working directory on the worker
    #[arg(long, value_name = "DIR")]
    #[arg(hide_short_help = true)]
    working_dir: Option<String>,
    /// User to run as, if the worker allows it [default: the worker's user]
    #[arg(long)]
    #[arg(hide_short_help = true)]
    user: Option<String>,
    /// Higher priorities run first; 0 to 9, unless the queue sets a different range [default: 0]
    #[arg(long, value_name = "N")]
    #[arg(hide_short_help = true)]
    priority: Option<u32>,
    /// Key that groups jobs; the queue serves the groups round-robin. To limit or order the jobs of
    /// each key, see 'queue set'
    #[arg(long, value_name = "KEY")]
    #[arg(hide_short_help = true)]
    concurrency_key: Option<String>,
    /// Required CPU cores, such as 2 or 0.5
    #[arg(long, value_name = "CORES", value_parser = parse_cores)]
    #[arg(hide_short_help = true)]
    cpu: Option<u32>,
    /// Required memory, such as 512MiB
    #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
    #[arg(hide_short_help = true)]
    memory: Option<u64>,
    /// Label that the worker must have; repeatable
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(hide_short_help = true)]
    needs: Vec<(String, String)>,
    /// Time without a heartbeat before the job is reassigned [default: the queue's lease, initially
    /// 30s]
    #[arg(long, value_name = "DURATION", value_parser = parse_nonzero)]
    #[arg(hide_short_help = true)]
    lease: Option<Span>,
    /// Handler of a job that is created if this one finally fails or is cancelled
    #[arg(long, value_name = "NAME")]
    #[arg(hide_short_help = true)]
    failure_handler: Option<String>,
}

const HANDLER_CONFLICTS: [&str; 7] =
    ["argv", "shell", "image", "pull", "env", "working_dir", "user"];

impl JobInputArgs {
    /// Whether the flags say what the job executes.
    pub fn has_program(&self) -> bool {
        self.handler.is_some()
            || self.shell.is_some()
            || self.image.is_some()
            || !self.argv.is_empty()
    }

    pub fn into_template(self, payload: Payload) -> JobTemplate {
        let argv = (!self.argv.is_empty()).then_some(api::JobCommand::Argv(self.argv));
        let has_resources = self.cpu.is_some() || self.memory.is_some() || !self.needs.is_empty();
        JobTemplate {
            queue: self.queue,
            handler: self.handler,
            failure_handler: self.failure_handler,
            command: self.shell.map(api::JobCommand::Shell).or(argv),
            env: self.env.into_iter().collect(),
            working_dir: self.working_dir,
            user: self.user,
            container: self
                .image
                .map(|image| Container { image, pull: self.pull.unwrap_or_default() }),
            payload_base64: payload.payload_base64,
            content_type: payload.content_type,
            correlation_id: payload.correlation_id,
            priority: self.priority,
            resources: has_resources.then(|| Resources {
                cpu_millis: self.cpu.unwrap_or(0),
                memory_bytes: self.memory.unwrap_or(0),
                labels: self.needs.into_iter().collect(),
            }),
            lease: self.lease,
            concurrency_key: self.concurrency_key,
            ..Default::default()
        }
    }
}

/// Job filters.
#[derive(Debug, Args)]
#[command(next_help_heading = "Filters")]
pub struct JobFilter {
    /// Only jobs in this queue
    #[arg(long, value_name = "NAME", value_parser = valid::<QueueName>)]
    queue: Option<String>,
    /// Only jobs in this state
    #[arg(
        long,
        value_parser = choice::<JobState>(["scheduled", "queued", "running", "waiting", "retrying", "succeeded", "failed", "cancelled"])
    )]
    state: Option<JobState>,
    #[command(flatten)]
    common: ItemFilter,
    /// Only jobs with this handler
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    handler: Option<String>,
    /// Only jobs whose latest error contains this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    error: Option<String>,
    /// Only failed and retrying jobs with this cause, as printed by 'job failures'
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    cause: Option<String>,
    /// Only failed and retrying jobs that last failed at or after this time; 1h is an hour ago
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    failed_after: Option<Timestamp>,
    /// Only jobs with this concurrency key
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    concurrency_key: Option<String>,
    /// Only jobs created at or after this time: RFC 3339, Unix milliseconds, or a duration ago
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    #[arg(hide_short_help = true)]
    created_after: Option<Timestamp>,
    /// Only jobs created before this time
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    #[arg(hide_short_help = true)]
    created_before: Option<Timestamp>,
    /// Only jobs that finished at or after this time
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    #[arg(hide_short_help = true)]
    ended_after: Option<Timestamp>,
    /// Only jobs that finished before this time
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    #[arg(hide_short_help = true)]
    ended_before: Option<Timestamp>,
    /// Only jobs whose latest attempt was on this worker
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    worker_id: Option<String>,
    /// Only jobs with this idempotency key
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    #[arg(hide_short_help = true)]
    idempotency_key: Option<String>,
    /// Only jobs with this correlation ID
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    #[arg(hide_short_help = true)]
    correlation_id: Option<String>,
    /// Only jobs created by this task or schedule
    #[arg(long, value_name = "ID", value_parser = valid::<ItemId>)]
    task: Option<String>,
    /// Only the child jobs of this job
    #[arg(long, value_name = "ID", value_parser = valid::<ItemId>)]
    parent: Option<String>,
    /// Only jobs that are not the child of another job
    #[arg(long, conflicts_with = "parent")]
    top_level: bool,
}

impl JobFilter {
    pub fn into_filter(self) -> api::JobFilter {
        let common = self.common;
        api::JobFilter {
            state: self.state,
            finished: common.finished,
            name: common.name,
            name_prefix: common.name_prefix,
            label: common.labels,
            key: common.key,
            client: common.client_id,
            queue: self.queue,
            worker_id: self.worker_id,
            idempotency_key: self.idempotency_key,
            correlation_id: self.correlation_id,
            task: self.task,
            parent: self.parent,
            top_level: self.top_level.then_some(true),
            handler: self.handler,
            error: self.error,
            cause: self.cause,
            failed_after: self.failed_after,
            concurrency_key: self.concurrency_key,
            created_after: self.created_after,
            created_before: self.created_before,
            ended_after: self.ended_after,
            ended_before: self.ended_before,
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

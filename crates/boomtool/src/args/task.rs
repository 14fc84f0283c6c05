//! Arguments of `boomtool task`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand, ValueEnum};

use super::delivery::PolicyArgs;
use super::{millis, parse_interval, parse_timeout, traceparent};
use boomerang_client::{Dedup, Due, Registration, TaskFilter, TaskState};
use boomerang_task::time_format::{parse_duration, parse_instant};
use boomerang_task::{ClientRef, Headers, InstantMs, Invalid, Missed, Recurrence, Tags, TaskRef};

/// Poll interval for `--watch` without a value.
const DEFAULT_WATCH_INTERVAL: &str = "2s";

#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// Register a task, or a batch of tasks, for delivery at a given time
    #[command(
        long_about = "Register a task, or a batch of tasks, for delivery at a given time.\n\n\
            Once a task ID is printed, the task is on disk on a quorum of replicas and survives \
            node failures. It is delivered to --callback, or else to the client's default \
            callback.\n\n\
            --batch reads one JSON object per line, with these fields: payload (a string, or any \
            JSON value, which is sent as JSON text) or payload_base64; in, at, every, missed, \
            overlap, count, until; idempotency_key, idempotency_ttl; name, labels (an object); content_type, \
            correlation_id; callback, secret, callback_timeout, ack, http2, follow_redirects; \
            attempts, backoff, retry_interval, retry_max_interval, jitter; dead_letters. Each \
            field works like the flag of the same name, and numeric times are in milliseconds. \
            Flags on the command line are defaults for all lines. If any line is invalid, \
            nothing is sent. One result line is printed per task, in input order.",
        after_help = "\
Examples:
  boomtool task register hello --in 1h30m --callback tcp://127.0.0.1:9980
  boomtool task register --file job.json --at 2030-01-31T08:00:00+02:00 --label team=blue \\
    --callback tcp://127.0.0.1:9980
  date | boomtool task register - --every 1m --missed skip --callback http://127.0.0.1:8080/tick
  boomtool task register x --in 5s --attempts 10 --retry-interval 1s --retry-max-interval 5m \\
    --callback tcp://127.0.0.1:9980
  boomtool task register 'order 17' --in 1h --idempotency-key order-17 --callback tcp://127.0.0.1:9980
  boomtool task register report --every 1d --name nightly --schedule --callback tcp://127.0.0.1:9980
  echo '{\"payload\":\"a\",\"in\":\"5s\",\"labels\":{\"team\":\"blue\"}}' | boomtool task register --batch - \\
    --callback tcp://127.0.0.1:9980"
    )]
    Register(Box<Register>),
    /// Show a task and the outcomes of its occurrences
    #[command(
        long_about = "Show a task and the outcomes of its occurrences.\n\n\
            A finished task can be shown for as long as its history is retained. --watch polls \
            until the task ends and then prints the outcome. On a terminal the output is \
            redrawn; otherwise a line is printed for each change.",
        after_help = "\
Examples:
  boomtool task get 0190b2c4-...
  boomtool task get @nightly
  boomtool task get 0190b2c4-... --json --history | jq '.history[].outcome'
  boomtool task get 0190b2c4-... --watch 500ms"
    )]
    Get(Get),
    /// List tasks
    List(List),
    /// List task labels with the number of tasks that have each
    #[command(after_help = "\
Examples:
  boomtool task labels                 # all labels
  boomtool task labels team=           # how many tasks each team has")]
    Labels(Labels),
    /// Update a task that has no attempt in flight
    #[command(
        long_about = "Update a task that has no attempt in flight.\n\n\
            Omitted settings are unchanged. The result is final: 'updated' with the new version, \
            'too late' if the reported attempt may be in flight, 'conflict' if --if-version does \
            not match, or 'not found'. The exit code is 0 only if the task was updated. \
            --callback replaces the callback and all of its options, and any retry flag replaces \
            all five retry settings.",
        after_help = "\
Examples:
  boomtool task update 0190b2c4-... --in 10m
  boomtool task update 0190b2c4-... --payload 'something else' --if-version 3
  boomtool task update 0190b2c4-... --callback https://orders.example/hook --attempts 20"
    )]
    Update(Box<Update>),
    /// Deliver tasks now
    #[command(
        long_about = "Deliver tasks now.\n\n\
            A one-time task becomes due immediately. A recurring task keeps its schedule: a \
            copy is delivered immediately, and the copy's ID is printed.",
        after_help = "\
Examples:
  boomtool task trigger 0190b2c4-...
  boomtool task trigger @nightly"
    )]
    Trigger(TaskSelection),
    /// Deliver past occurrences of a recurring task again
    #[command(
        long_about = "Deliver past occurrences of a recurring task again.\n\n\
            Each delivery carries its original occurrence number, so receivers can deduplicate \
            it. For a task registered with --every, at most 100 occurrences can be backfilled at \
            a time.",
        after_help = "\
Examples:
  boomtool task backfill @nightly --from 2030-01-29T00:00:00Z --until 2030-01-31T00:00:00Z"
    )]
    Backfill(Backfill),
    /// Pause tasks until they are resumed
    #[command(
        long_about = "Pause tasks until they are resumed.\n\n\
            Occurrences that become due during the pause are skipped. If an attempt may already \
            be in flight, the output reports it.",
        after_help = "\
Examples:
  boomtool task pause 0190b2c4-...
  boomtool task pause --all --label team=blue"
    )]
    Pause(TaskSelection),
    /// Resume paused tasks
    #[command(after_help = "\
Examples:
  boomtool task resume 0190b2c4-...
  boomtool task resume --all --state paused")]
    Resume(TaskSelection),
    /// Cancel tasks
    #[command(
        long_about = "Cancel tasks.\n\n\
            The result for each task is final. 'cancelled': it was not delivered and will not \
            be. 'too late': the reported attempt may already be in flight. 'not found': it \
            never existed, has finished, or was already cancelled. The exit code is 0 only if \
            every task was cancelled.",
        after_help = "\
Examples:
  boomtool task cancel 0190b2c4-...
  boomtool task cancel --all --label team=blue --dry-run
  boomtool task cancel --all --label team=blue --yes"
    )]
    Cancel(TaskSelection),
}

/// Arguments of `task labels`.
#[derive(Debug, Args)]
pub struct Labels {
    /// Only labels that start with this text
    #[arg(value_name = "TEXT", default_value = "")]
    pub prefix: String,
    /// Only labels of this client's tasks
    #[arg(long, value_name = "ID")]
    pub client_id: Option<ClientRef>,
    /// Maximum number of labels to show
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub limit: u32,
}

/// Arguments of `task backfill`.
#[derive(Debug, Args)]
pub struct Backfill {
    /// Task ID, or '@NAME' for a schedule
    #[arg(value_name = "ID")]
    pub task_id: TaskRef,
    /// Start of the range, inclusive: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub from: InstantMs,
    /// End of the range, inclusive [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub until: Option<InstantMs>,
}

/// Arguments of `task register`.
#[derive(Debug, Args)]
pub struct Register {
    /// Payload as text; '-' reads it from standard input, '' is empty
    #[arg(value_name = "PAYLOAD", required_unless_present_any = ["file", "batch"])]
    pub payload: Option<String>,
    /// Read the payload from a file; '-' is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    pub file: Option<PathBuf>,
    /// Read many tasks from a file, one JSON object per line; '-' is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["payload", "file"])]
    #[arg(hide_short_help = true)]
    pub batch: Option<PathBuf>,
    #[command(flatten)]
    pub spec: TaskSpec,
}

/// All task settings except the payload.
#[derive(Debug, Clone, Default, Args)]
pub struct TaskSpec {
    /// Delay before the task is due: 250ms, 5s, 1h30m, 2d
    #[arg(
        long = "in",
        value_name = "DURATION",
        value_parser = parse_duration,
        conflicts_with = "at",
        required_unless_present_any = ["at", "every", "batch"]
    )]
    pub delay: Option<Duration>,
    /// Due time: RFC 3339 or Unix milliseconds; a past time is due immediately
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub at: Option<InstantMs>,
    /// Repeat at this interval; without --in or --at, the first occurrence is one interval from now
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    pub every: Option<Duration>,
    /// How to handle occurrences that could not start on time: merge them into one, skip them, or
    /// deliver the latest N [default: once]
    #[arg(long, value_name = "once|skip|all[:N]", value_parser = parse_missed)]
    #[arg(hide_short_help = true)]
    pub missed: Option<Missed>,
    /// Start an occurrence even if the previous one is still in flight or being retried
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub overlap: bool,
    /// Stop recurring after N occurrences
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    #[arg(hide_short_help = true)]
    pub count: Option<u64>,
    /// Stop recurring at this time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    #[arg(hide_short_help = true)]
    pub until: Option<InstantMs>,
    /// Idempotency key: reusing it returns the existing task
    #[arg(long, value_name = "TEXT")]
    pub idempotency_key: Option<String>,
    /// How long --idempotency-key is retained [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(hide_short_help = true)]
    pub idempotency_ttl: Option<Duration>,
    /// Name for display and filtering; need not be unique
    #[arg(long, value_name = "TEXT")]
    pub name: Option<String>,
    /// Register the task as a schedule, whose --name is unique per client. An identical definition
    /// changes nothing. A different one replaces the existing schedule, and keeps its next due time
    /// unless the interval changes or --in or --at is given
    #[arg(long, requires = "name", conflicts_with_all = ["idempotency_key", "batch"])]
    #[arg(hide_short_help = true)]
    pub schedule: bool,
    /// Label for filtering; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Content type of the payload, such as application/json; sent to the receiver
    #[arg(long, value_name = "TYPE")]
    #[arg(hide_short_help = true)]
    pub content_type: Option<String>,
    /// Correlation ID of your choice; sent to the receiver
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    pub correlation_id: Option<String>,
    /// W3C traceparent value of the trace that the task belongs to [default: $TRACEPARENT]
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    pub traceparent: Option<String>,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

impl TaskSpec {
    /// Validates the settings and combines them with `payload`.
    pub fn registration(&self, payload: Bytes) -> Result<Registration, Invalid> {
        let due = match (self.at, self.delay.or(self.every)) {
            (Some(at_ms), _) => Due::At(at_ms),
            // For a schedule with only `--every`, send no due time. If it replaces an existing
            // schedule, the server can then keep that schedule's next due time.
            (None, Some(_)) if self.schedule && self.delay.is_none() => Due::default(),
            (None, Some(delay)) => Due::In(millis(delay)),
            (None, None) => return Err(Invalid::new("in, at, every: one of them is required")),
        };
        let dedup = match (&self.idempotency_key, self.idempotency_ttl) {
            (Some(key), _) if key.is_empty() => {
                return Err(Invalid::new("idempotency_key: is empty"));
            }
            (Some(key), ttl) => Some(Dedup { key: key.clone(), ttl_ms: ttl.map(millis) }),
            (None, Some(_)) => {
                return Err(Invalid::new("idempotency_ttl: requires idempotency_key"));
            }
            (None, None) => None,
        };
        Ok(Registration {
            payload,
            due,
            recurrence: self.recurrence()?,
            timetable: None,
            dedup,
            tags: Tags::new(self.name.as_deref().unwrap_or_default(), self.labels.iter().cloned())?,
            schedule: self.schedule,
            headers: Headers::new(
                self.content_type.as_deref().unwrap_or_default(),
                self.correlation_id.as_deref().unwrap_or_default(),
                &traceparent(self.traceparent.as_deref()),
            )?,
            settings: self.policy.settings()?,
        })
    }

    fn recurrence(&self) -> Result<Option<Recurrence>, Invalid> {
        let Self { missed, overlap, count, until, .. } = self;
        let Some(every) = self.every else {
            return match missed.is_none() && !overlap && count.is_none() && until.is_none() {
                true => Ok(None),
                false => Err(Invalid::new("missed, overlap, count, until: require 'every'")),
            };
        };
        let recurrence = Recurrence {
            missed: missed.unwrap_or(Missed::Once),
            overlap: *overlap,
            count: *count,
            until_ms: *until,
            ..Recurrence::every(millis(every))
        };
        recurrence.validate(self.at)?;
        Ok(Some(recurrence))
    }
}

/// Arguments of `task get`.
#[derive(Debug, Args)]
pub struct Get {
    /// Task ID, as printed by 'task register', or '@NAME' for a schedule
    #[arg(value_name = "ID")]
    pub task_id: TaskRef,
    /// Include the history in --json output; table output always includes it
    #[arg(long)]
    pub history: bool,
    /// Poll at this interval until the task ends [default: 2s]
    #[arg(
        long,
        value_name = "DURATION",
        num_args = 0..=1,
        default_missing_value = DEFAULT_WATCH_INTERVAL,
        value_parser = parse_timeout
    )]
    pub watch: Option<Duration>,
}

/// Arguments of `task list`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  boomtool task list --client-id orders --after 2030-01-01T00:00:00Z --limit 20
  boomtool task list --state retrying --watch
  boomtool task list --label team=blue --name-prefix night
  boomtool task list --all --json | jq -r .id")]
pub struct List {
    /// Maximum number of tasks to show
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: u64,
    /// Show all matching tasks
    #[arg(long, conflicts_with = "limit")]
    pub all: bool,
    /// Refresh at this interval until Ctrl-C [default: 2s]
    ///
    /// On a terminal the list is redrawn; otherwise only changes are printed.
    #[arg(
        long,
        value_name = "DURATION",
        num_args = 0..=1,
        default_missing_value = DEFAULT_WATCH_INTERVAL,
        value_parser = parse_timeout
    )]
    pub watch: Option<Duration>,
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Tasks selected by ID or by filter.
#[derive(Debug, Args)]
pub struct TaskSelection {
    /// Task IDs, as printed by 'task register', or '@NAME' for a schedule
    #[arg(value_name = "ID", required_unless_present = "all")]
    pub task_ids: Vec<TaskRef>,
    /// Select all tasks that match the filters
    #[arg(long, conflicts_with = "task_ids")]
    pub all: bool,
    /// List the tasks that --all selects without changing them
    #[arg(long, requires = "all")]
    pub dry_run: bool,
    /// Skip the confirmation prompt for --all
    #[arg(long, requires = "all")]
    pub yes: bool,
    /// The `--note` of `schedule pause`, which is an alias of `task pause`.
    #[arg(skip)]
    pub pause_note: Option<String>,
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Task filters.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Filters")]
pub struct FilterArgs {
    /// Only tasks of this client
    #[arg(long, value_name = "ID")]
    pub client_id: Option<ClientRef>,
    /// Only tasks in this state
    #[arg(long, value_name = "STATE")]
    pub state: Option<StateArg>,
    /// Only tasks whose name starts with this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name_prefix: Option<String>,
    /// Only tasks whose name contains this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name_part: Option<String>,
    /// Only schedules
    #[arg(long)]
    pub schedules: bool,
    /// Only tasks with this label; KEY=PREFIX* matches a prefix. Repeat to require several labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Only tasks whose callback URL starts with this text
    #[arg(long, value_name = "URL", value_parser = NonEmptyStringValueParser::new())]
    pub callback_prefix: Option<String>,
    /// Only tasks due after this time: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub after: Option<InstantMs>,
    /// Only tasks due before this time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub before: Option<InstantMs>,
    /// Only recurring tasks
    #[arg(long, conflicts_with = "once")]
    pub recurring: bool,
    /// Only one-time tasks
    #[arg(long)]
    pub once: bool,
}

impl FilterArgs {
    pub fn filter(&self) -> TaskFilter {
        TaskFilter {
            client_id: self.client_id.clone(),
            due_after_ms: self.after,
            due_before_ms: self.before,
            recurring: (self.recurring || self.once).then_some(self.recurring),
            state: self.state.map(Into::into),
            name_prefix: self.name_prefix.clone().unwrap_or_default(),
            name_part: self.name_part.clone().unwrap_or_default(),
            labels: self.labels.iter().map(|(key, value)| format!("{key}={value}")).collect(),
            callback_prefix: self.callback_prefix.clone().unwrap_or_default(),
            schedule: self.schedules.then_some(true),
            ..Default::default()
        }
    }
}

/// The values of `--state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StateArg {
    /// Waiting for its first attempt
    Scheduled,
    /// Waiting to retry a failed attempt
    Retrying,
    /// An attempt is in flight
    Out,
    /// Waiting to be resumed
    Paused,
}

impl From<StateArg> for TaskState {
    fn from(state: StateArg) -> Self {
        match state {
            StateArg::Scheduled => TaskState::Scheduled,
            StateArg::Retrying => TaskState::Retrying,
            StateArg::Out => TaskState::Running,
            StateArg::Paused => TaskState::Paused,
        }
    }
}

/// Arguments of `task update`.
#[derive(Debug, Args)]
pub struct Update {
    /// Task ID, or '@NAME' for a schedule
    #[arg(value_name = "ID")]
    pub task_id: TaskRef,
    /// New delay, counted from now
    #[arg(long = "in", value_name = "DURATION", value_parser = parse_duration, conflicts_with = "at")]
    pub delay: Option<Duration>,
    /// New due time; a past time is due immediately
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub at: Option<InstantMs>,
    /// New payload as text; '-' reads it from standard input
    #[arg(long, value_name = "TEXT")]
    pub payload: Option<String>,
    /// Read the new payload from a file; '-' is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    pub file: Option<PathBuf>,
    /// Update only if the task has this version, as shown by 'task get'
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

/// Parses `skip`, `once`, `all` or `all:N`.
pub fn parse_missed(text: &str) -> Result<Missed, String> {
    match text.split_once(':') {
        None if text == "skip" => Ok(Missed::Skip),
        None if text == "once" => Ok(Missed::Once),
        None if text == "all" => Ok(Missed::All { max: Missed::MAX_DEFAULT }),
        Some(("all", number)) => match number.parse() {
            Ok(max @ 1..=Missed::MAX_LIMIT) => Ok(Missed::All { max }),
            _ => Err(format!("'{number}' is not a number from 1 to {}", Missed::MAX_LIMIT)),
        },
        _ => Err(format!("'{text}' is not one of: once, skip, all, all:N")),
    }
}

/// Parses `key=value`. The value may be empty.
pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("'{text}' is not KEY=VALUE")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_missed_policies() {
        assert_eq!(parse_missed("all:7"), Ok(Missed::All { max: 7 }));
        assert_eq!(parse_missed("all"), Ok(Missed::All { max: Missed::MAX_DEFAULT }));
        assert_eq!(
            [parse_missed("skip"), parse_missed("once")],
            [Ok(Missed::Skip), Ok(Missed::Once)]
        );
        assert!(
            ["", "none", "all:", "all:0", "all:x", "all:10001", "skip:1"]
                .into_iter()
                .all(|t| parse_missed(t).is_err())
        );
    }

    #[test]
    fn invalid_flag_combinations_are_rejected() {
        let second = Some(Duration::from_secs(1));
        for (spec, expected) in [
            (TaskSpec::default(), "one of them is required"),
            (
                TaskSpec { delay: second, idempotency_ttl: second, ..Default::default() },
                "idempotency_key",
            ),
            (
                TaskSpec {
                    delay: second,
                    idempotency_key: Some(String::new()),
                    ..Default::default()
                },
                "is empty",
            ),
            (TaskSpec { delay: second, overlap: true, ..Default::default() }, "every"),
            (
                TaskSpec { at: Some(9), every: second, until: Some(8), ..Default::default() },
                "until_ms",
            ),
            (TaskSpec { delay: second, name: Some("a\nb".into()), ..Default::default() }, "name"),
        ] {
            let error = spec.registration(Bytes::new()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}

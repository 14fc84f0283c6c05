//! Arguments of `boomtool task`.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

use super::delivery::PolicyArgs;
use super::item::{BulkArgs, CreateArgs, DueArgs, ItemFilter, LimitArgs, PayloadArgs};
use super::timetable::RepeatArgs;
use super::{millis, parse_interval, parse_timeout, traceparent};
use boomerang_client::{Due, IdempotencyKey, Registration, TaskFilter, TaskState};
use boomerang_core::time_format::parse_instant;
use boomerang_core::{ClientRef, Headers, InstantMs, Invalid, Recurrence, Tags, TaskRef};
use boomerang_wire::convert::recurrence_from;
use boomerang_wire::proto::{self, timetable::Overlap};

/// Poll interval for `--watch` without a value.
const DEFAULT_WATCH_INTERVAL: &str = "2s";

#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// Create a task, or a batch of tasks, for delivery at a given time
    #[command(
        visible_alias = "register",
        long_about = "Create a task, or a batch of tasks, for delivery at a given time.\n\n\
            Once a task ID is printed, the task is on disk on a quorum of replicas and survives \
            node failures. It is delivered to --callback or --destination, or else to the \
            client's default callback. Without --delay, --due or --every, it is due \
            immediately.\n\n\
            --batch reads one JSON object per line, with these fields: payload (a string, which is \
            sent as text, or any other value, which is sent as JSON) or payload_base64; delay, \
            due, every, missed, missed_max, overlap, count, until; key, on_conflict, \
            idempotency_key, idempotency_ttl; name, labels (an object); content_type, \
            correlation_id; callback, destination, path, method, headers (an object), secret, \
            timeout, acknowledge, http2, follow_redirects; attempts, backoff, retry_interval, \
            retry_interval_max, jitter_percent; dead_letters. Each field works like the flag of \
            the same name. Flags on the command line are defaults for all lines. If any line is \
            invalid, nothing is sent. One result line is printed per task, in input order.",
        after_help = "\
Examples:
  boomtool task create hello --delay 1h30m --callback tcp://127.0.0.1:9980
  boomtool task create '{\"cart\": 7}' --delay 1h --key cart-7 --on-conflict replace \\
    --destination shop --path /reminders
  boomtool task create --file order.json --due 2030-01-31T08:00:00+02:00 --attempts 10 \\
    --callback https://crm.example/orders/17 --method PUT --header 'X-Source: shop'
  date | boomtool task create - --every 1m --missed skip --callback http://127.0.0.1:8080/tick
  boomtool task create --batch tasks.jsonl --label team=blue --callback tcp://127.0.0.1:9980"
    )]
    Create(Box<Create>),
    /// Show a task and the outcomes of its occurrences
    #[command(
        long_about = "Show a task and the outcomes of its occurrences.\n\n\
            A finished task can be shown, without its payload, until its retention ends. --watch \
            polls until the task ends and then prints the outcome. On a terminal the output is \
            redrawn; otherwise a line is printed for each change.",
        after_help = "\
Examples:
  boomtool task get 0190b2c4-...
  boomtool task get key:order-17
  boomtool task get 0190b2c4-... --json --history | jq '.history[].outcome'
  boomtool task get 0190b2c4-... --watch 500ms"
    )]
    Get(Get),
    /// List tasks: unfinished ones first, then finished ones
    List(Box<List>),
    /// List a task's latest attempts, with the HTTP status and response body of each failure
    #[command(after_help = "\
Examples:
  boomtool task attempts key:order-17
  boomtool task attempts 0190b2c4-... --json | jq .response_body")]
    Attempts {
        /// Task ID, key:KEY, or @NAME for a schedule
        #[arg(value_name = "ID")]
        task_id: TaskRef,
    },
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
  boomtool task update key:order-17 --delay 10m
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
    Trigger(Box<TaskSelection>),
    /// Deliver past occurrences of a recurring task again
    #[command(
        long_about = "Deliver past occurrences of a recurring task again.\n\n\
            Each delivery carries its original occurrence number, so receivers can deduplicate \
            it. For a task created with --every, at most 100 occurrences can be backfilled at \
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
  boomtool task pause --label team=blue"
    )]
    Pause(Box<TaskSelection>),
    /// Resume paused tasks
    #[command(after_help = "\
Examples:
  boomtool task resume 0190b2c4-...
  boomtool task resume --state paused")]
    Resume(Box<TaskSelection>),
    /// Cancel tasks
    #[command(
        long_about = "Cancel tasks.\n\n\
            A cancelled task gets no further attempt. If an attempt may already be in flight, the \
            output reports it. It is 'too late' to cancel a task that has succeeded or failed. \
            The exit code is 0 only if every task is now cancelled.",
        after_help = "\
Examples:
  boomtool task cancel 0190b2c4-... key:order-17
  boomtool task cancel --label team=blue --dry-run
  boomtool task cancel --label team=blue --yes"
    )]
    Cancel(Box<TaskSelection>),
    /// Retry failed tasks now, with a full set of attempts
    #[command(after_help = "\
Examples:
  boomtool task retry key:order-17
  boomtool task retry --state failed --label team=blue --dry-run")]
    Retry(Box<TaskSelection>),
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
    /// Task ID, key:KEY, or @NAME for a schedule
    #[arg(value_name = "ID")]
    pub task_id: TaskRef,
    /// Start of the range, inclusive: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub from: InstantMs,
    /// End of the range, inclusive [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub until: Option<InstantMs>,
}

/// Arguments of `task create`.
#[derive(Debug, Args)]
pub struct Create {
    /// Same as --payload
    #[arg(value_name = "PAYLOAD", conflicts_with_all = ["payload", "file"])]
    pub text: Option<String>,
    /// Read many tasks from a file, one JSON object per line; '-' is standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["text", "payload", "file"])]
    #[arg(hide_short_help = true)]
    pub batch: Option<PathBuf>,
    #[command(flatten)]
    pub body: PayloadArgs,
    #[command(flatten)]
    pub spec: TaskSpec,
}

/// All task settings except the payload.
#[derive(Debug, Clone, Default, Args)]
pub struct TaskSpec {
    #[command(flatten)]
    pub item: CreateArgs,
    /// Repeat at this interval, by default starting one interval from now
    #[arg(long, value_name = "DURATION", value_parser = parse_interval)]
    pub every: Option<Duration>,
    /// Stop repeating at this time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    #[arg(hide_short_help = true)]
    pub until: Option<InstantMs>,
    #[command(flatten)]
    pub repeat: RepeatArgs,
    /// How long --idempotency-key is retained [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(hide_short_help = true)]
    pub idempotency_ttl: Option<Duration>,
    /// Correlation ID of your choice; sent to the receiver
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    pub correlation_id: Option<String>,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

impl TaskSpec {
    /// Validates the settings and combines them with `payload`.
    pub fn registration(
        &self,
        payload: Bytes,
        content_type: &str,
    ) -> Result<Registration, Invalid> {
        let item = &self.item;
        if item.key.as_deref() == Some("") {
            return Err(Invalid::new("key: is empty"));
        }
        let idempotency_key = match (&item.idempotency_key, self.idempotency_ttl) {
            (Some(key), _) if key.is_empty() => {
                return Err(Invalid::new("idempotency_key: is empty"));
            }
            (Some(key), ttl) => Some(IdempotencyKey { key: key.clone(), ttl_ms: ttl.map(millis) }),
            (None, Some(_)) => {
                return Err(Invalid::new("--idempotency-ttl: requires --idempotency-key"));
            }
            (None, None) => None,
        };
        Ok(Registration {
            payload,
            due: item.time.to_due().unwrap_or(Due::In(self.every.map_or(0, millis))),
            recurrence: self.recurrence()?,
            idempotency_key,
            key: item.key.clone(),
            on_conflict: item.conflict_rule()?,
            tags: Tags::new(item.name.as_deref().unwrap_or_default(), item.labels.iter().cloned())?,
            headers: Headers::new(
                content_type,
                self.correlation_id.as_deref().unwrap_or_default(),
                &traceparent(item.traceparent.as_deref()),
            )?,
            settings: self.policy.settings()?,
            ..Default::default()
        })
    }

    fn recurrence(&self) -> Result<Option<Recurrence>, Invalid> {
        let Some(every) = self.every else {
            return match self.repeat == RepeatArgs::default() && self.until.is_none() {
                true => Ok(None),
                false => {
                    Err(Invalid::new("--missed, --overlap, --count, --until: require --every"))
                }
            };
        };
        let overlap = match self.repeat.overlap_rule() {
            Overlap::BufferOne => false,
            Overlap::Allow => true,
            _ => {
                return Err(Invalid::new(
                    "--overlap: a task supports only buffer-one and allow; for the other rules, \
                     use 'schedule create'",
                ));
            }
        };
        let (missed, missed_max) = self.repeat.missed_fields()?;
        let count = self.repeat.count.unwrap_or(0);
        let until_ms = self.until.map_or(0, |until_ms| until_ms.max(1));
        let options = proto::Recurrence { missed, missed_max, overlap, count, until_ms };
        let recurrence = recurrence_from(millis(every), Some(&options))?;
        if let Some(recurrence) = &recurrence {
            recurrence.validate(self.item.time.due)?;
        }
        Ok(recurrence)
    }
}

/// Arguments of `task get`.
#[derive(Debug, Args)]
pub struct Get {
    /// Task ID, key:KEY, or @NAME for a schedule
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
  boomtool task list --client-id orders --due-after 2030-01-01T00:00:00Z --limit 20
  boomtool task list --state retrying --watch
  boomtool task list --label team=blue --name-prefix night
  boomtool task list --all --finished false --json | jq -r .id")]
pub struct List {
    #[command(flatten)]
    pub length: LimitArgs,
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
    /// Task IDs, key:KEY, or @NAME for a schedule; or use filters instead
    #[arg(value_name = "ID")]
    pub task_ids: Vec<TaskRef>,
    #[command(flatten)]
    pub bulk: BulkArgs,
    #[command(flatten)]
    pub filter: FilterArgs,
}

/// Task filters.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Filters")]
pub struct FilterArgs {
    /// Only tasks in this state
    #[arg(
        long,
        value_name = "STATE",
        value_parser = ["scheduled", "queued", "running", "retrying", "paused", "succeeded", "failed", "cancelled"]
    )]
    pub state: Option<String>,
    #[command(flatten)]
    pub common: ItemFilter,
    /// Only tasks whose name contains this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    #[arg(hide_short_help = true)]
    pub name_part: Option<String>,
    /// Only schedules
    #[arg(long)]
    #[arg(hide_short_help = true)]
    pub schedules: bool,
    /// Only tasks whose callback URL starts with this text
    #[arg(long, value_name = "URL", value_parser = NonEmptyStringValueParser::new())]
    #[arg(hide_short_help = true)]
    pub callback: Option<String>,
    /// Only tasks due after this time: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub due_after: Option<InstantMs>,
    /// Only tasks due before this time
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub due_before: Option<InstantMs>,
    /// Only recurring tasks, or with 'false' only one-time tasks
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    #[arg(hide_short_help = true)]
    pub recurring: Option<bool>,
}

impl FilterArgs {
    pub fn filter(&self) -> TaskFilter {
        let common = &self.common;
        TaskFilter {
            client_id: common.client_id.clone(),
            due_after_ms: self.due_after,
            due_before_ms: self.due_before,
            recurring: self.recurring,
            state: self
                .state
                .as_ref()
                .and_then(|state| TaskState::from_str_name(&state.to_uppercase())),
            finished: common.finished,
            key: common.key.clone().unwrap_or_default(),
            name: common.name.clone().unwrap_or_default(),
            name_prefix: common.name_prefix.clone().unwrap_or_default(),
            name_part: self.name_part.clone().unwrap_or_default(),
            labels: common.label_filters(),
            callback_prefix: self.callback.clone().unwrap_or_default(),
            schedule: self.schedules.then_some(true),
            ..Default::default()
        }
    }
}

/// Arguments of `task update`.
#[derive(Debug, Args)]
pub struct Update {
    /// Task ID, key:KEY, or @NAME for a schedule
    #[arg(value_name = "ID")]
    pub task_id: TaskRef,
    #[command(flatten)]
    pub time: DueArgs,
    #[command(flatten)]
    pub body: PayloadArgs,
    /// Update only if the task has this version, as shown by 'task get'
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

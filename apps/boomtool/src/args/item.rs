//! Flags that `task`, `job` and `run` share. An item is a task, a job or a workflow run.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum, value_parser};

use super::millis;
use boomerang_client::{Due, OnConflict};
use boomerang_core::time_format::{parse_duration, parse_instant};
use boomerang_core::{ClientRef, InstantMs, Invalid, TaskId};

/// A job or run, given as its ID or as `key:KEY`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ItemRef {
    Id(TaskId),
    Key(String),
}

impl ItemRef {
    /// The form that requests use. `scope` is the queue or workflow that a key belongs to.
    pub fn within(&self, scope: &str) -> String {
        match self {
            ItemRef::Id(id) => id.to_string(),
            ItemRef::Key(key) => format!("key:{scope}/{key}"),
        }
    }
}

impl FromStr for ItemRef {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.strip_prefix("key:") {
            Some("") => Err("'key:' must be followed by a key"),
            Some(key) => Ok(ItemRef::Key(key.to_owned())),
            None => text.parse().map(ItemRef::Id).map_err(|_| "is neither an ID nor key:KEY"),
        }
    }
}

impl fmt::Display for ItemRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ItemRef::Id(id) => write!(f, "{id}"),
            ItemRef::Key(key) => write!(f, "key:{key}"),
        }
    }
}

/// A relative or absolute due time.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct DueArgs {
    /// Time from now until the due time: 250ms, 5s, 1h30m, 2d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "due")]
    pub delay: Option<Duration>,
    /// Due time: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub due: Option<InstantMs>,
}

impl DueArgs {
    pub fn to_due(self) -> Option<Due> {
        self.due.map(Due::At).or(self.delay.map(|delay| Due::In(millis(delay))))
    }

    /// `delay_ms` and `due_ms` of a create request, in which 0 means unset.
    pub fn create_fields(self) -> (u64, u64) {
        (self.delay.map_or(0, millis), self.due.map_or(0, |due_ms| due_ms.max(1)))
    }

    /// `delay_ms` and `due_ms` of an update request, which needs one of them.
    pub fn update_fields(self) -> Result<(Option<u64>, Option<u64>), Invalid> {
        match self.to_due() {
            Some(_) => Ok((self.delay.map(millis), self.due)),
            None => Err(Invalid::new("nothing to update: specify --delay or --due")),
        }
    }
}

/// The flags of every `create` command.
#[derive(Debug, Clone, Default, Args)]
pub struct CreateArgs {
    #[command(flatten)]
    pub time: DueArgs,
    /// Your own handle, such as order-17; use it later as key:order-17
    ///
    /// At most one of your unfinished items has a given key. Each queue and each workflow has its
    /// own keys.
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// What to do if an unfinished item has --key [default: keep]
    #[arg(long, value_name = "RULE")]
    #[arg(hide_short_help = true)]
    pub on_conflict: Option<OnConflictArg>,
    /// Makes the command safe to repeat: a repeat returns the original item
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    #[arg(hide_short_help = true)]
    pub idempotency_key: Option<String>,
    /// Name for display and filtering; need not be unique
    #[arg(long, value_name = "TEXT")]
    pub name: Option<String>,
    /// Label for filtering; repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    #[arg(hide_short_help = true)]
    pub labels: Vec<(String, String)>,
    /// W3C traceparent value of the trace that the item belongs to [default: $TRACEPARENT]
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    pub traceparent: Option<String>,
}

impl CreateArgs {
    pub fn conflict_rule(&self) -> Result<OnConflict, Invalid> {
        match (self.on_conflict, &self.key) {
            (Some(_), None) => Err(Invalid::new("--on-conflict: requires --key")),
            (None | Some(OnConflictArg::Keep), _) => Ok(OnConflict::Keep),
            (Some(OnConflictArg::Replace), _) => Ok(OnConflict::Replace),
            (Some(OnConflictArg::Reject), _) => Ok(OnConflict::Reject),
        }
    }
}

/// The values of `--on-conflict`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnConflictArg {
    /// Return the existing item
    Keep,
    /// Replace its content and due time. If it has started, it finishes and the new item follows
    Replace,
    /// Fail
    Reject,
}

/// A payload and its content type.
#[derive(Debug, Clone, Default, Args)]
pub struct PayloadArgs {
    /// Payload as JSON or text; '-' reads it from standard input
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    pub payload: Option<String>,
    /// Read the payload from a file; '-' is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    #[arg(hide_short_help = true)]
    pub file: Option<PathBuf>,
    /// Content type of the payload [default: application/json if the payload is valid JSON, else
    /// text/plain if it is UTF-8, else application/octet-stream]
    #[arg(long, value_name = "TYPE")]
    #[arg(hide_short_help = true)]
    pub content_type: Option<String>,
}

/// The length of a list.
#[derive(Debug, Clone, Copy, Args)]
pub struct LimitArgs {
    /// Maximum number of items to show
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u64).range(1..))]
    limit: u64,
    /// Show all matching items
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

impl LimitArgs {
    pub fn items_max(self) -> u64 {
        if self.all { u64::MAX } else { self.limit }
    }
}

/// The flags of a command that changes items by filter.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct BulkArgs {
    /// Select every item if there is no filter
    #[arg(long)]
    pub all: bool,
    /// Count the items that the filters select without changing them
    #[arg(long)]
    pub dry_run: bool,
    /// Skip the confirmation prompt for a change by filter
    #[arg(long)]
    pub yes: bool,
}

impl BulkArgs {
    /// Whether the command selects by filter rather than by ID. Fails if it has both or neither.
    pub fn selects_by_filter(self, has_ids: bool, has_filter: bool) -> Result<bool, Invalid> {
        match (has_ids, has_filter || self.all) {
            (true, false) if !self.dry_run => Ok(false),
            (true, _) => {
                Err(Invalid::new("filters, --all and --dry-run cannot be combined with IDs"))
            }
            (false, true) => Ok(true),
            (false, false) => Err(Invalid::new("an ID, a filter or --all is required")),
        }
    }
}

/// The filters of every list and bulk change. Empty values are rejected: they often come from an
/// unset shell variable, and would match everything.
#[derive(Debug, Clone, Default, Args)]
pub struct ItemFilter {
    /// Only finished items, or with 'false' only unfinished ones
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", hide_possible_values = true)]
    pub finished: Option<bool>,
    /// Only items with exactly this name
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Only items whose name starts with this text
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    pub name_prefix: Option<String>,
    /// Only items with this label; KEY=PREFIX* matches a prefix. Repeatable
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Only items with this key
    #[arg(long, value_name = "KEY", value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// Only items of this client
    #[arg(long, value_name = "ID")]
    pub client_id: Option<ClientRef>,
}

impl ItemFilter {
    pub fn label_filters(&self) -> Vec<String> {
        self.labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
    }

    pub fn client_filter(&self) -> String {
        self.client_id.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

/// Parses `key=value`. The value may be empty.
pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("'{text}' is not KEY=VALUE")),
    }
}

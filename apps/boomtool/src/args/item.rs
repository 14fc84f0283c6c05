//! Flags that `task`, `job` and `run` share. An item is a task, a job or a workflow run.

use std::path::PathBuf;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, value_parser};

use super::{choice, described, valid};
use boomerang_client::api::{OnConflict, Reschedule, Span, Timestamp};
use boomerang_core::{ClientRef, Headers, Invalid, ItemId};

/// Validates the ID of a job or run, or `key:KEY`.
pub(super) fn parse_item(text: &str) -> Result<String, &'static str> {
    match text.strip_prefix("key:") {
        Some("") => Err("'key:' must be followed by a key"),
        Some(_) => Ok(text.to_owned()),
        None => valid::<ItemId>(text).map_err(|_| "is neither an ID nor key:KEY"),
    }
}

/// A relative or absolute due time.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct DueArgs {
    /// Time from now until the due time: 250ms, 5s, 1h30m, 2d
    #[arg(long, value_name = "DURATION", conflicts_with = "due")]
    pub delay: Option<Span>,
    /// Due time: RFC 3339 or Unix milliseconds
    #[arg(long, value_name = "TIME")]
    pub due: Option<Timestamp>,
}

impl From<DueArgs> for Reschedule {
    fn from(DueArgs { delay, due }: DueArgs) -> Self {
        Self { delay, due }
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
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// What to do if an unfinished item has --key [default: keep]
    #[arg(long, value_name = "RULE", value_parser = choice::<OnConflict>(described(ON_CONFLICT)))]
    #[arg(hide_short_help = true)]
    pub on_conflict: Option<OnConflict>,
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
    #[command(flatten)]
    pub trace: TraceArgs,
}

/// The trace that new items belong to.
#[derive(Debug, Clone, Default, Args)]
pub struct TraceArgs {
    /// W3C traceparent value of the trace that the work belongs to [default: $TRACEPARENT]
    #[arg(long, value_name = "TEXT", value_parser = parse_traceparent)]
    #[arg(hide_short_help = true)]
    traceparent: Option<String>,
}

impl TraceArgs {
    /// The flag, or else `TRACEPARENT`, or else an empty string. An invalid variable is ignored,
    /// because the user may not have set it.
    pub fn traceparent(&self) -> String {
        let inherited = || parse_traceparent(&std::env::var("TRACEPARENT").ok()?).ok();
        self.traceparent.clone().or_else(inherited).unwrap_or_default()
    }
}

fn parse_traceparent(text: &str) -> Result<String, Invalid> {
    Headers::new("", "", text).map(|_| text.to_owned())
}

/// The values of `--on-conflict`.
const ON_CONFLICT: &[(&str, &str)] = &[
    ("keep", "Return the existing item"),
    (
        "replace",
        "Replace its content and due time. If it has started, it finishes and the new item follows",
    ),
    ("reject", "Fail"),
];

/// A payload and its content type.
#[derive(Debug, Clone, Default, Args)]
pub struct PayloadArgs {
    /// Payload as JSON or text; '-' reads it from standard input
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    pub payload: Option<String>,
    /// Read the payload from a file; '-' is standard input
    #[arg(long, conflicts_with = "payload")]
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
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    limit: u32,
    /// Show all matching items
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

impl LimitArgs {
    pub fn items_max(self) -> usize {
        if self.all { usize::MAX } else { self.limit as usize }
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
    /// Only `job retry` has this flag.
    #[arg(skip)]
    pub force: bool,
}

impl BulkArgs {
    /// Whether the command selects by filter rather than by ID. Fails if it has both or neither.
    pub fn selects_by_filter(self, has_ids: bool, has_filter: bool) -> Result<bool, Invalid> {
        match (has_ids, has_filter || self.all) {
            (true, false) if !self.dry_run => Ok(false),
            (true, _) => Err(Invalid::without_field(
                "filters, --all and --dry-run cannot be combined with IDs",
            )),
            (false, true) => Ok(true),
            (false, false) => Err(Invalid::without_field("an ID, a filter or --all is required")),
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
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label_filter)]
    pub labels: Vec<String>,
    /// Only items with this key
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub key: Option<String>,
    /// Only items of this client
    #[arg(long, value_name = "ID", value_parser = valid::<ClientRef>)]
    pub client_id: Option<String>,
}

pub(super) fn parse_label_filter(text: &str) -> Result<String, String> {
    parse_label(text).map(|_| text.to_owned())
}

/// Parses `key=value`. The value may be empty.
pub(super) fn parse_label(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(format!("'{text}' is not KEY=VALUE")),
    }
}

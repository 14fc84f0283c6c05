//! Arguments of `boomtool schedule`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args, Subcommand, value_parser};

use super::delivery::PolicyArgs;
use super::parse_timeout;
use super::task::{
    Backfill, FilterArgs, Get, List, Register, TaskCommand, TaskSelection, parse_label,
    parse_missed,
};
use super::timetable::{TimetableArgs, parse_if_running};
use boomerang_task::time_format::parse_instant;
use boomerang_task::timetable::Overlap;
use boomerang_task::{InstantMs, Missed, TaskRef};

/// Flags of `task register` that do not apply to `schedule put`.
const PUT_CONFLICTS: [&str; 5] =
    ["name", "schedule", "batch", "idempotency_key", "idempotency_ttl"];

#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Create or replace a schedule from cron expressions, intervals or explicit times
    ///
    /// Safe to run on every deployment: an identical definition changes nothing, and a different
    /// one replaces the schedule of that name. --callback selects what each occurrence does: call a
    /// receiver, submit a job (queue://NAME), or start a workflow run with the payload as input
    /// (workflow://NAME). Preview the due times with 'schedule next', which accepts the same timing
    /// flags.
    #[command(after_help = "\
Examples:
  boomtool schedule create report --cron '0 9 * * MON-FRI' --zone \
                            Europe/Berlin \\
    --callback https://reports.example/due
  boomtool schedule create sync --every 5m --spread 1m --if-running skip --callback queue://sync
  boomtool schedule dates put holidays 2030-12-25
  boomtool schedule create billing '{}' --cron '0 6 * * *' --except-dates holidays --missed all \\
    --callback workflow://bill")]
    Create(Box<Create>),
    /// Preview the next due times of a stored schedule, or of the given timing flags
    ///
    /// Works offline, using boomtool's built-in time zone data. A node is contacted only for a
    /// stored schedule, --except-dates or --except-schedule. Times that an --except flag excludes
    /// are shown as EXCLUDED and do not count towards --count.
    #[command(after_help = "\
Examples:
  boomtool schedule next --cron '30 2 * * *' --zone America/New_York \\
    --from 2026-03-07T00:00:00Z --count 3 --json
  boomtool schedule next --cron 'H H(1-4) * * *' --name backup
  boomtool schedule next report --viewer-zone Asia/Tokyo")]
    Next(Box<Next>),
    /// Describe a cron expression in plain English; works offline
    #[command(after_help = "\
Syntax: [second] minute hour day-of-month month day-of-week
*  ?        any                  1-5  1,15  */10   a range, a list, a step
JAN  MON    names                0 and 7           Sunday
L  L-3      last day, 3 before   15W  LW           the nearest weekday
5L  5#2     last, second Friday  H  H(1-4)  1~4    a value derived from the schedule's name
Or: @hourly @daily @weekly @monthly @yearly, '@every 90s'. CRON_TZ=ZONE may come first.
If either day field begins with *, both must match; otherwise one is enough.

Examples:
  boomtool schedule explain '*/15 9-17 * * MON-FRI'
  boomtool schedule explain 'H H * * *' --name backup")]
    Explain {
        /// Cron expression, in quotes
        #[arg(value_name = "EXPR")]
        expression: String,
        /// Schedule name; together with --namespace, it determines the values of H and ~
        #[arg(long, value_name = "NAME", value_parser = parse_name)]
        name: Option<String>,
    },
    /// Show a schedule's history: whether each occurrence fired, or why it was skipped or merged
    ///
    /// Occurrences are numbered consecutively. Those with no stored history are shown as NO RECORD.
    #[command(
        alias = "history",
        after_help = "\
Examples:
  boomtool schedule ledger report
  boomtool schedule ledger report --limit 5000 --json | jq -r .outcome"
    )]
    Ledger {
        /// Schedule name
        #[arg(value_name = "NAME", value_parser = parse_name)]
        name: String,
        /// Show the latest N records
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000_000))]
        limit: u32,
    },
    #[command(flatten)]
    TaskAlias(TaskAlias),
    /// Manage named lists of dates, such as holidays, that schedules can exclude
    #[command(subcommand)]
    Dates(DatesCommand),
}

/// Schedule commands that are aliases of `boomtool task` commands.
#[derive(Debug, Subcommand)]
pub enum TaskAlias {
    /// Create or replace a schedule using 'task register' flags; for cron, see 'create'
    #[command(
        mut_args = hide_if_conflicts_with_put,
        long_about = "Create or replace a schedule using 'task register' flags; for cron, see \
            'create'.\n\n\
            An identical definition changes nothing. A different one replaces the existing \
            schedule, and keeps its next due time unless the interval changes or --in or --at \
            is given.",
        after_help = "\
Examples:
  boomtool schedule put nightly report --every 1d --callback https://reports.example/due"
    )]
    Put(Box<Put>),
    /// List schedules
    #[command(after_help = "\
Examples:
  boomtool schedule list --state paused")]
    List(Box<List>),
    /// Show a schedule and the outcomes of its occurrences
    #[command(after_help = "\
Examples:
  boomtool schedule get nightly")]
    Get(ScheduleGet),
    /// Pause schedules until they are resumed
    #[command(after_help = "\
Examples:
  boomtool schedule pause nightly hourly --note 'until the database has moved'")]
    Pause {
        /// Schedule names
        #[arg(value_name = "NAME", value_parser = parse_name, required = true)]
        names: Vec<String>,
        /// Reason for the pause, shown by 'schedule get'
        #[arg(long, value_name = "TEXT")]
        note: Option<String>,
    },
    /// Resume paused schedules
    #[command(after_help = "\
Examples:
  boomtool schedule resume nightly")]
    Resume(ScheduleNames),
    /// Fire schedules now
    #[command(after_help = "\
Examples:
  boomtool schedule trigger nightly")]
    Trigger(ScheduleNames),
    /// Deliver the occurrences of a past time range
    #[command(after_help = "\
Examples:
  boomtool schedule backfill nightly --from 2030-01-29T00:00:00Z --to 2030-01-31T00:00:00Z")]
    Backfill {
        /// Schedule name
        #[arg(value_name = "NAME", value_parser = parse_name)]
        name: String,
        /// Start of the range, inclusive: RFC 3339 or Unix milliseconds
        #[arg(long, value_name = "TIME", value_parser = parse_instant)]
        from: InstantMs,
        /// End of the range, inclusive [default: now]
        #[arg(long, alias = "until", value_name = "TIME", value_parser = parse_instant)]
        to: Option<InstantMs>,
    },
    /// Delete schedules and free their names
    #[command(after_help = "\
Examples:
  boomtool schedule delete nightly")]
    Delete(ScheduleNames),
}

#[derive(Debug, Subcommand)]
pub enum DatesCommand {
    /// Create a date list, or replace all of its dates (admin only)
    #[command(after_help = "\
Examples:
  boomtool schedule dates put holidays 2030-12-25 2030-12-26 --note 'the office is closed'
  boomtool schedule dates put holidays --file holidays.txt")]
    Put {
        /// List name, for use with --except-dates
        name: String,
        /// Dates such as 2030-12-25; each schedule interprets them in its own time zone
        #[arg(required_unless_present = "file")]
        dates: Vec<String>,
        /// Read dates from a file, where # starts a comment; '-' is standard input
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Description of the list
        #[arg(long, value_name = "TEXT")]
        note: Option<String>,
    },
    /// Show the namespace's date lists and the last date of each
    #[command(after_help = "\
Examples:
  boomtool schedule dates list")]
    List,
    /// Print the dates of a list, one per line
    #[command(after_help = "\
Examples:
  boomtool schedule dates get holidays > holidays.txt")]
    Get {
        /// List name
        name: String,
    },
    /// Delete a date list, so that schedules no longer exclude its dates (admin only)
    #[command(after_help = "\
Examples:
  boomtool schedule dates delete holidays")]
    Delete {
        /// List name
        name: String,
    },
}

/// Arguments of `schedule create`.
#[derive(Debug, Args)]
pub struct Create {
    /// Schedule name
    #[arg(value_name = "NAME", value_parser = parse_name)]
    pub name: String,
    /// Payload as text; '-' reads it from standard input [default: empty]
    #[arg(value_name = "PAYLOAD")]
    pub payload: Option<String>,
    /// Read the payload from a file
    #[arg(long, value_name = "FILE", conflicts_with = "payload")]
    pub file: Option<PathBuf>,
    /// End the schedule after N due times
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    #[arg(hide_short_help = true)]
    pub count: Option<u64>,
    /// How to handle occurrences missed during an outage: merge them into one, skip them, or
    /// deliver the latest N
    #[arg(long, value_name = "once|skip|all[:N]", default_value = "once", value_parser = parse_missed)]
    #[arg(hide_short_help = true)]
    pub missed: Missed,
    /// How late an occurrence may start without counting as missed
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(hide_short_help = true)]
    pub grace: Option<Duration>,
    /// Action if the previous occurrence is still running: skip, buffer-one, buffer-all,
    /// buffer-all:N, allow or cancel-previous
    #[arg(long, value_name = "RULE", default_value = "buffer-one", value_parser = parse_if_running)]
    pub if_running: Overlap,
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
    #[command(flatten)]
    pub timing: TimetableArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

/// Arguments of `schedule next`.
#[derive(Debug, Args)]
pub struct Next {
    /// Stored schedule to preview, instead of --cron, --every or --at
    #[arg(value_name = "SCHEDULE", value_parser = parse_name, conflicts_with_all = ["when", "name"])]
    pub schedule: Option<String>,
    /// Name the schedule will have; with --namespace, it determines cron's H and ~ and the --spread
    /// delay
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    pub name: Option<String>,
    /// Show due times strictly after this time: RFC 3339 or Unix milliseconds [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse_instant)]
    pub from: Option<InstantMs>,
    /// Number of due times; a node returns at most 1,000
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = value_parser!(u32).range(1..=100_000))]
    pub count: u32,
    /// Also show times in this zone [default: the local zone]
    #[arg(long, value_name = "ZONE")]
    pub viewer_zone: Option<String>,
    #[command(flatten)]
    pub timing: TimetableArgs,
}

/// Arguments of `schedule put`.
#[derive(Debug, Args)]
pub struct Put {
    /// Schedule name
    #[arg(value_name = "NAME", value_parser = parse_name, conflicts_with_all = PUT_CONFLICTS)]
    schedule_name: String,
    #[command(flatten)]
    task: Register,
}

/// Arguments of `schedule get`.
#[derive(Debug, Args)]
pub struct ScheduleGet {
    /// Schedule name
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    /// Include the history in --json output; table output always includes it
    #[arg(long)]
    history: bool,
}

#[derive(Debug, Args)]
pub struct ScheduleNames {
    /// Schedule names
    #[arg(value_name = "NAME", value_parser = parse_name, required = true)]
    names: Vec<String>,
}

impl From<ScheduleNames> for TaskSelection {
    fn from(ScheduleNames { names }: ScheduleNames) -> Self {
        let task_ids = names.into_iter().map(TaskRef::Schedule).collect();
        Self {
            task_ids,
            all: false,
            dry_run: false,
            yes: false,
            pause_note: None,
            filter: FilterArgs::default(),
        }
    }
}

impl From<TaskAlias> for TaskCommand {
    fn from(command: TaskAlias) -> Self {
        match command {
            TaskAlias::Put(put) => {
                let Put { schedule_name, mut task } = *put;
                task.spec.name = Some(schedule_name);
                task.spec.schedule = true;
                Self::Register(Box::new(task))
            }
            TaskAlias::List(mut list) => {
                list.filter.schedules = true;
                Self::List(*list)
            }
            TaskAlias::Get(ScheduleGet { name, history }) => {
                Self::Get(Get { task_id: TaskRef::Schedule(name), history, watch: None })
            }
            TaskAlias::Pause { names, note } => Self::Pause(TaskSelection {
                pause_note: note,
                ..TaskSelection::from(ScheduleNames { names })
            }),
            TaskAlias::Backfill { name, from, to } => {
                Self::Backfill(Backfill { task_id: TaskRef::Schedule(name), from, until: to })
            }
            TaskAlias::Resume(names) => Self::Resume(names.into()),
            TaskAlias::Trigger(names) => Self::Trigger(names.into()),
            TaskAlias::Delete(names) => Self::Cancel(names.into()),
        }
    }
}

fn hide_if_conflicts_with_put(arg: Arg) -> Arg {
    if PUT_CONFLICTS.contains(&arg.get_id().as_str()) { arg.hide(true) } else { arg }
}

/// Accepts a schedule name with or without the `@` prefix that `boomtool task` requires.
fn parse_name(text: &str) -> Result<String, String> {
    match text.strip_prefix('@').unwrap_or(text) {
        "" => Err("must not be empty".into()),
        name => Ok(name.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Command;
    use super::*;
    use crate::tests::prepare;

    #[test]
    fn aliases_map_to_task_commands() {
        for (line, expected) in [
            ("put nightly x --every 1d", "register x --every 1d --name nightly --schedule"),
            ("put nightly --file f --in 1h", "register --file f --in 1h --name nightly --schedule"),
            ("list --state paused", "list --state paused --schedules"),
            ("get nightly --history", "get @nightly --history"),
            ("pause nightly @hourly", "pause @nightly @hourly"),
            ("resume nightly", "resume @nightly"),
            ("trigger nightly", "trigger @nightly"),
            (
                "backfill n --from 1896076800000 --to 1896076900000",
                "backfill @n --from 1896076800000 --until 1896076900000",
            ),
            ("delete nightly", "cancel @nightly"),
        ] {
            let Command::Schedule(ScheduleCommand::TaskAlias(alias)) =
                prepare(&format!("schedule {line}")).0
            else {
                unreachable!()
            };
            let Command::Task(expected) = prepare(&format!("task {expected}")).0 else {
                unreachable!()
            };
            assert_eq!(
                format!("{:?}", TaskCommand::from(alias)),
                format!("{expected:?}"),
                "{line}"
            );
        }
    }
}

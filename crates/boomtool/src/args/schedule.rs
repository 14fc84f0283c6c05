//! What can be typed after `boomtool schedule`: other words for commands of `boomtool task`.

use clap::{Arg, Args, Subcommand};

use super::task::{FilterArgs, Get, List, Register, TaskChoice, TaskCommand};
use boomerang_task::TaskRef;

/// Flags of `task register` that make no sense with `schedule put`.
const NOT_FOR_PUT: [&str; 5] = ["name", "schedule", "batch", "dedup_key", "dedup_ttl"];

/// What can be done with schedules.
#[derive(Debug, Subcommand)]
pub enum ScheduleCommand {
    /// Make a schedule, or change it
    #[command(
        mut_args = hide_if_not_for_put,
        long_about = "Make a schedule, or change it.\n\n\
            Sent again as it is, it stays as it is. Otherwise it takes the place of the one before, and goes on when that one would have.",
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
    /// Show one schedule, and what became of its occurrences
    #[command(after_help = "\
Examples:
  boomtool schedule get nightly")]
    Get(Show),
    /// Keep schedules from being delivered until they are resumed
    #[command(after_help = "\
Examples:
  boomtool schedule pause nightly hourly")]
    Pause(Names),
    /// Let paused schedules be delivered again
    #[command(after_help = "\
Examples:
  boomtool schedule resume nightly")]
    Resume(Names),
    /// Have schedules delivered now
    #[command(after_help = "\
Examples:
  boomtool schedule trigger nightly")]
    Trigger(Names),
    /// End schedules, and free their names
    #[command(after_help = "\
Examples:
  boomtool schedule delete nightly")]
    Delete(Names),
}

/// `schedule put`.
#[derive(Debug, Args)]
pub struct Put {
    /// Name of the schedule
    #[arg(value_name = "NAME", value_parser = parse_name, conflicts_with_all = NOT_FOR_PUT)]
    schedule_name: String,
    #[command(flatten)]
    task: Register,
}

/// `schedule get`.
#[derive(Debug, Args)]
pub struct Show {
    /// Name of the schedule
    #[arg(value_name = "NAME", value_parser = parse_name)]
    name: String,
    /// With --json, print the history too; for people it is always there
    #[arg(long)]
    history: bool,
}

/// Some schedules.
#[derive(Debug, Args)]
pub struct Names {
    /// Names of the schedules
    #[arg(value_name = "NAME", value_parser = parse_name, required = true)]
    names: Vec<String>,
}

impl From<Names> for TaskChoice {
    fn from(Names { names }: Names) -> Self {
        let task_ids = names.into_iter().map(TaskRef::Schedule).collect();
        Self { task_ids, all: false, dry_run: false, yes: false, filter: FilterArgs::default() }
    }
}

impl From<ScheduleCommand> for TaskCommand {
    fn from(command: ScheduleCommand) -> Self {
        match command {
            ScheduleCommand::Put(put) => {
                let Put { schedule_name, mut task } = *put;
                task.spec.name = Some(schedule_name);
                task.spec.schedule = true;
                Self::Register(Box::new(task))
            }
            ScheduleCommand::List(mut list) => {
                list.filter.schedules = true;
                Self::List(*list)
            }
            ScheduleCommand::Get(Show { name, history }) => {
                Self::Get(Get { task_id: TaskRef::Schedule(name), history, watch: None })
            }
            ScheduleCommand::Pause(names) => Self::Pause(names.into()),
            ScheduleCommand::Resume(names) => Self::Resume(names.into()),
            ScheduleCommand::Trigger(names) => Self::Trigger(names.into()),
            ScheduleCommand::Delete(names) => Self::Cancel(names.into()),
        }
    }
}

fn hide_if_not_for_put(arg: Arg) -> Arg {
    if NOT_FOR_PUT.contains(&arg.get_id().as_str()) { arg.hide(true) } else { arg }
}

/// With or without the `@` that `boomtool task` wants before it.
fn parse_name(text: &str) -> Result<String, String> {
    match text.strip_prefix('@').unwrap_or(text) {
        "" => Err("is empty".into()),
        name => Ok(name.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Command;
    use super::*;
    use crate::tests::prepare;

    #[test]
    fn each_means_a_command_for_tasks() {
        for (line, meant) in [
            ("put nightly x --every 1d", "register x --every 1d --name nightly --schedule"),
            ("put nightly --file f --in 1h", "register --file f --in 1h --name nightly --schedule"),
            ("list --state paused", "list --state paused --schedules"),
            ("get nightly --history", "get @nightly --history"),
            ("pause nightly @hourly", "pause @nightly @hourly"),
            ("resume nightly", "resume @nightly"),
            ("trigger nightly", "trigger @nightly"),
            ("delete nightly", "cancel @nightly"),
        ] {
            let Command::Schedule(typed) = prepare(&format!("schedule {line}")).0 else { unreachable!() };
            let Command::Task(meant) = prepare(&format!("task {meant}")).0 else { unreachable!() };
            assert_eq!(format!("{:?}", TaskCommand::from(typed)), format!("{meant:?}"), "{line}");
        }
    }
}

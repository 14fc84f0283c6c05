//! `boomtool schedule`. A schedule is a named task, so subcommands such as `get` and `pause` are
//! delegated to `boomtool task`.
//!
//! - `next`: previews due times and explains cron expressions
//! - `history`: past occurrences
//! - `dates`: lists of excluded dates

mod dates;
mod history;
mod next;

use super::args::job::JobInputArgs;
use super::args::schedule::{Create, ScheduleCommand, ScheduleNames};
use super::display::{created_text, schedule_row};
use super::{Context, ToolError, interrupted, payload, task};
use boomerang_client::api::{
    JobTemplate, NewSchedule, OverlapPolicy, Payload, ScheduleChange, WorkflowTarget,
};
use boomerang_client::found;
use boomerang_core::Invalid;
use boomerang_wire::proto::bulk_change::Action;

pub(super) async fn run(command: ScheduleCommand, context: &Context) -> Result<(), ToolError> {
    let output = &context.output;
    let change = async |names: ScheduleNames, action, note: &str| {
        task::change_each(&context.connect().await?, &names.schedules, action, note, context).await
    };
    match command {
        ScheduleCommand::Create(args) => {
            let name = args.name.clone();
            let schedule = new_schedule(*args, context)?;
            let stored = context.connect().await?.put_schedule(&name, schedule).await?;
            let duplicate = stored.change == ScheduleChange::Unchanged;
            let replaced = stored.change == ScheduleChange::Replaced;
            output.print(created_text(&stored.id, stored.due, duplicate, replaced), stored)
        }
        ScheduleCommand::Next(args) => next::run(*args, context).await,
        ScheduleCommand::Explain { expression, name } => {
            next::explain(&expression, &name.unwrap_or_default(), context)
        }
        ScheduleCommand::History { name, limit } => history::run(&name, limit, context).await,
        ScheduleCommand::Dates(command) => dates::run(command, context).await,
        ScheduleCommand::List(args) => {
            let client = context.connect().await?;
            let listing = || client.list_schedules(args.filter.filter());
            task::list(listing, schedule_row, &args, output, interrupted()).await
        }
        ScheduleCommand::Get { name, history: with_history } => {
            let client = context.connect().await?;
            let schedule = found(client.get_schedule(&name).await)?;
            let schedule = schedule.ok_or_else(|| task::not_found(&format!("@{name}")))?;
            let history = task::history(&client, &schedule.id).await?;
            task::print_details(&schedule, &history, with_history, output)
        }
        ScheduleCommand::Backfill { schedule, range } => {
            task::backfill(&context.connect().await?, &schedule, range, output).await
        }
        ScheduleCommand::Pause { names, note } => {
            change(names, Action::Pause, &note.unwrap_or_default()).await
        }
        ScheduleCommand::Resume(names) => change(names, Action::Resume, "").await,
        ScheduleCommand::Trigger(names) => change(names, Action::Trigger, "").await,
        ScheduleCommand::Delete(names) => change(names, Action::Cancel, "").await,
    }
}

fn new_schedule(args: Create, context: &Context) -> Result<NewSchedule, ToolError> {
    let Create { body, job_input, mut policy, repeat, .. } = args;
    if args.buffer_max.is_some() && repeat.overlap != Some(OverlapPolicy::BufferAll) {
        return Err(Invalid::new("--buffer-max", "requires '--overlap buffer-all'").into());
    }
    let mut schedule = NewSchedule {
        labels: args.labels.into_iter().collect(),
        count: repeat.count,
        missed: repeat.missed,
        missed_max: repeat.missed_max()?,
        overlap: repeat.overlap,
        buffer_max: args.buffer_max,
        grace: args.grace,
        expires_after: args.expires_after,
        retry: policy.retry.policy()?,
        dead_letters: policy.dead_letters,
        ..args.timing.into_schedule()
    };
    let mut payload = Payload::default();
    if let Some(name) = args.workflow {
        let input = payload::read_input(args.input.as_deref(), body.file.as_deref(), context)?;
        schedule.workflow = Some(WorkflowTarget { name, input });
    } else {
        payload = payload::read(&body, context)?;
    }
    payload.correlation_id = args.correlation_id;
    if job_input.has_program() {
        let timeout = policy.callback.timeout.take();
        schedule.job = Some(JobTemplate { timeout, ..job_input.into_template(payload) });
    } else if job_input == JobInputArgs::default() {
        schedule.payload_base64 = payload.payload_base64;
        schedule.content_type = payload.content_type;
        schedule.correlation_id = payload.correlation_id;
    } else {
        let reason = "a job requires --handler, --shell, --image or a program after '--'";
        return Err(Invalid::without_field(reason).into());
    }
    schedule.callback = policy.callback.into_callback()?;
    Ok(schedule)
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto;

    use super::*;
    use crate::args::Command;
    use crate::tests::prepare;

    fn request_for(flags: &str) -> Result<proto::Task, ToolError> {
        let (command, context, _) = prepare(&format!("schedule create n --cron @daily {flags}"));
        let Command::Schedule(ScheduleCommand::Create(args)) = command else { unreachable!() };
        Ok(new_schedule(*args, &context)?.into_message("n".into())?)
    }

    #[test]
    fn flags_give_the_same_target_as_the_rest_api() {
        for (flags, target) in [
            (
                "--destination crm --path /x --payload [1]",
                r#""callback": "destination://crm/x", "payload": [1]"#,
            ),
            (
                "--queue q --handler h --payload [1] --timeout 1s",
                r#""job": {"queue": "q", "handler": "h", "payload": [1], "timeout": "1s"}"#,
            ),
            ("-- ls -l", r#""job": {"command": ["ls", "-l"]}"#),
            ("--workflow w --input [1]", r#""workflow": {"name": "w", "input": [1]}"#),
        ] {
            let body = format!(r#"{{"cron": "@daily", {target}}}"#);
            let body: NewSchedule = serde_json::from_str(&body).unwrap();
            let expected = body.into_message("n".into()).unwrap();
            assert_eq!(request_for(flags).unwrap(), expected, "{flags}");
        }
    }

    #[test]
    fn schedule_needs_exactly_one_complete_target() {
        for (flags, expected) in [
            ("", "exactly one of them"),
            ("--handler h --callback http://h/", "exactly one of them"),
            ("--handler h --workflow w", "exactly one of them"),
            ("--queue q", "requires --handler"),
            ("--handler h --method PUT", "require --callback"),
            ("--workflow w --input {", "not JSON"),
            ("--workflow w --buffer-max 3", "buffer-all"),
        ] {
            let error = request_for(flags).unwrap_err().to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}

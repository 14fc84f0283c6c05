//! `boomtool schedule`. A schedule is a named task, so subcommands such as `get` and `pause` are
//! delegated to `boomtool task`.
//!
//! - `next`: previews due times and explains cron expressions
//! - `history`: past occurrences
//! - `dates`: lists of excluded dates

mod dates;
mod history;
mod next;

use super::args::delivery::PolicyArgs;
use super::args::job::JobInputArgs;
use super::args::millis;
use super::args::schedule::{Create, ScheduleCommand, ScheduleGet};
use super::args::task::{Backfill, Get};
use super::display::created_text;
use super::task::{self, Shape};
use super::{Context, ToolError, interrupted, payload};
use boomerang_core::{Callback, Invalid, Protocol};
use boomerang_model::schedules::ScheduleStored;
use boomerang_wire::convert::{callback_to, dead_letter_to, retry_to, timetable_from};
use boomerang_wire::proto::bulk_change::Action;
use boomerang_wire::proto::{self, timetable::Overlap};

pub(super) async fn run(command: ScheduleCommand, context: &Context) -> Result<(), ToolError> {
    let (schedules, action, note) = match command {
        ScheduleCommand::Create(args) => return Box::pin(create(*args, context)).await,
        ScheduleCommand::Next(args) => return Box::pin(next::run(*args, context)).await,
        ScheduleCommand::Explain { expression, name } => {
            return next::explain(&expression, &name.unwrap_or_default(), context);
        }
        ScheduleCommand::History { name, limit } => {
            return Box::pin(history::run(name, limit as usize, context)).await;
        }
        ScheduleCommand::Dates(command) => return Box::pin(dates::run(command, context)).await,
        ScheduleCommand::List(args) => {
            return Box::pin(task::list(*args, Shape::Schedule, context, interrupted())).await;
        }
        ScheduleCommand::Get(ScheduleGet { schedule, history }) => {
            let args = Get { task_id: schedule, history, watch: None };
            return Box::pin(task::get(args, Shape::Schedule, context, interrupted())).await;
        }
        ScheduleCommand::Backfill { schedule, from, until } => {
            let args = Backfill { task_id: schedule, from, until };
            return Box::pin(task::backfill(args, context)).await;
        }
        ScheduleCommand::Pause { schedules, note } => (schedules, Action::Pause, note),
        ScheduleCommand::Resume(names) => (names.schedules, Action::Resume, None),
        ScheduleCommand::Trigger(names) => (names.schedules, Action::Trigger, None),
        ScheduleCommand::Delete(names) => (names.schedules, Action::Cancel, None),
    };
    Box::pin(task::change_each(&schedules, action, &note.unwrap_or_default(), context)).await
}

async fn create(args: Create, context: &Context) -> Result<(), ToolError> {
    let request = request(args, context)?;
    let client = context.connect().await?;
    let response = client.call(request).await?;
    context.release(client).await;
    let proto::RegistrationResponse { scheduled_time_ms, duplicate, replaced, .. } = response;
    let text = created_text(&response.task_id, scheduled_time_ms, duplicate, replaced);
    context.output.line(|| text, || ScheduleStored::from(response))
}

/// Builds the same request as `PUT /v1/schedules/{name}`.
fn request(args: Create, context: &Context) -> Result<proto::Task, ToolError> {
    let Create { body, job_input, policy, repeat, .. } = args;
    let (missed, missed_max) = repeat.missed_fields()?;
    if args.buffer_max.is_some() && repeat.overlap_rule() != Overlap::BufferAll {
        return Err(Invalid::new("--buffer-max: requires '--overlap buffer-all'").into());
    }
    let timetable = proto::Timetable {
        count: repeat.count.unwrap_or(0),
        missed,
        missed_max,
        grace_ms: args.grace.map_or(0, millis),
        overlap: repeat.overlap_rule().into(),
        buffer_max: args.buffer_max.unwrap_or(0),
        ..args.timing.timetable()?
    };
    timetable_from(&timetable)?;
    let correlation_id = args.correlation_id.unwrap_or_default();
    let headers = |content_type: String| {
        Some(proto::Headers { content_type, correlation_id, ..Default::default() })
    };
    let mut task = proto::Task {
        name: args.name,
        schedule: true,
        labels: args.labels.into_iter().collect(),
        timetable: Some(Box::new(timetable)),
        dlq: policy.dead_letters.as_deref().map(dead_letter_to),
        ..Default::default()
    };
    let has_callback = policy.callback.is_some() || policy.destination.is_some();
    let (callback, retry) =
        match (has_callback, job_input != JobInputArgs::default(), args.workflow) {
            (true, false, None) => {
                let settings = policy.settings()?;
                let (bytes, content_type) = payload::read(&body, context)?;
                task.payload = bytes;
                task.headers = headers(content_type);
                (settings.callback, settings.retry)
            }
            (false, true, None) => {
                let timeout_ms = policy.timeout.map_or(0, millis);
                let retry = policy.retry.retry()?;
                // Rejects the flags that apply only to callbacks.
                PolicyArgs { timeout: None, ..policy }.callback()?;
                let queue = Callback::new(Protocol::Queue, &job_input.queue_name())?;
                if !job_input.has_program() {
                    return Err(Invalid::new(
                        "a job requires --handler, --shell, --image or a program after '--'",
                    )
                    .into());
                }
                let (bytes, content_type) = payload::read(&body, context)?;
                let headers = headers(content_type);
                task.job = Some(Box::new(proto::NewJob {
                    timeout_ms,
                    headers,
                    ..job_input.into_job(bytes)
                }));
                (Some(queue), retry)
            }
            (false, false, Some(workflow)) => {
                // Rejects the flags that apply only to callbacks.
                policy.callback()?;
                let input =
                    payload::read_input(args.input.as_deref(), body.file.as_deref(), context)?;
                task.headers =
                    headers(if input.is_empty() { "" } else { payload::JSON }.to_owned());
                task.payload = input.into();
                (Some(Callback::new(Protocol::Workflow, &workflow)?), policy.retry.retry()?)
            }
            _ => {
                return Err(Invalid::new(
                "a schedule requires exactly one target: --callback or --destination, a job (such \
                 as --handler or --shell), or --workflow",
            )
            .into());
            }
        };
    task.callback = callback.as_ref().map(callback_to);
    task.retry = retry.as_ref().map(retry_to);
    Ok(task)
}

#[cfg(test)]
mod tests {
    use boomerang_model::schedules::NewSchedule;

    use super::*;
    use crate::args::Command;
    use crate::tests::prepare;

    fn request_for(flags: &str) -> Result<proto::Task, ToolError> {
        let (command, context, _) = prepare(&format!("schedule create n --cron @daily {flags}"));
        let Command::Schedule(ScheduleCommand::Create(args)) = command else { unreachable!() };
        request(*args, &context)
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
            ("", "exactly one target"),
            ("--handler h --callback http://h/", "exactly one target"),
            ("--handler h --workflow w", "exactly one target"),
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

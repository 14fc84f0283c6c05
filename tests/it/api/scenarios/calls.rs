//! Maps each operation of a scenario to the client call that a user would write.

use std::time::{Duration, SystemTime};

use boomerang_client::api::{self, Listing};
use boomerang_client::{Client, ClientError, Code, Invalid};
use futures::future::LocalBoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

pub type CallResult = Result<Value, ClientError>;

/// The `with` object of a step.
pub struct Arguments(pub Value);

impl Arguments {
    /// Empty if the argument is absent.
    pub fn text(&self, name: &str) -> &str {
        self.0[name].as_str().unwrap_or_default()
    }

    pub fn flag(&self, name: &str) -> bool {
        self.0[name] == true
    }

    #[track_caller]
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> T {
        parse(&self.0[name]).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    pub fn duration(&self, name: &str) -> Option<Duration> {
        self.get::<Option<api::Span>>(name).map(Duration::from)
    }

    fn time(&self, name: &str) -> SystemTime {
        self.get::<api::Timestamp>(name).into()
    }

    fn id(&self) -> String {
        let id = self.text("id");
        match (id.strip_prefix("key:"), self.0["queue"].as_str(), self.0["workflow"].as_str()) {
            (None, ..) => id.to_owned(),
            (Some(key), Some(queue), _) => api::job_key(queue, key),
            (Some(key), _, Some(workflow)) => api::run_key(workflow, key),
            (Some(key), None, None) => api::task_key(key),
        }
    }

    fn name(&self) -> &str {
        self.text("name")
    }

    fn without(&self, names: &[&str]) -> Value {
        let mut members = self.0.as_object().unwrap().clone();
        members.retain(|name, _| !names.contains(&name.as_str()));
        members.into()
    }

    /// Parses all arguments but `except` as a request. A value that the request's type cannot hold,
    /// such as the duration `tomorrow`, would not compile in a user's program. It counts as an
    /// invalid field.
    fn body<T: DeserializeOwned>(&self, except: &[&str]) -> Result<T, Invalid> {
        parse(&self.without(except)).map_err(|error| {
            // The invalid field is the one without which the request parses.
            let mut names = self.0.as_object().unwrap().keys();
            let field = names.find(|name| {
                parse::<T>(&self.without(&[except, &[name.as_str()]].concat())).is_ok()
            });
            let field = field.filter(|_| !error.to_string().starts_with("unknown field"));
            Invalid::new(field.unwrap_or_else(|| panic!("{}: {error}", self.0)), error)
        })
    }

    /// The `filter` argument, in which a single label or event type stands for a list.
    fn filter_json(&self) -> Value {
        let mut filter = self.0.get("filter").cloned().unwrap_or_else(|| json!({}));
        for name in ["label", "event"] {
            if filter[name].is_string() {
                filter[name] = json!([filter[name]]);
            }
        }
        filter
    }

    fn filter<T: DeserializeOwned>(&self) -> T {
        parse(&self.filter_json()).unwrap()
    }

    fn event_filter(&self) -> api::EventFilter {
        api::EventFilter { limit: self.get("limit"), cursor: self.get("after"), ..self.filter() }
    }

    fn bulk<T: DeserializeOwned>(&self) -> T {
        let mut request = self.0.clone();
        request["filter"] = self.filter_json();
        parse(&request).unwrap()
    }

    fn reschedule(&self) -> api::Reschedule {
        self.duration("delay").map_or_else(|| self.time("due").into(), Into::into)
    }

    async fn all<T: Send + 'static>(&self, listing: Listing<T>) -> Result<Vec<T>, ClientError> {
        match self.get("page_size") {
            Some(page_size) => listing.page_size(page_size).all().await,
            None => listing.all().await,
        }
    }
}

/// Goes through text, because payloads are raw JSON.
fn parse<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    serde_json::from_str(&value.to_string())
}

fn to_json(value: &impl Serialize) -> Value {
    serde_json::from_str(&serde_json::to_string(value).unwrap()).unwrap()
}

/// Describes an error with the field names of the HTTP API.
pub fn problem_json(error: &ClientError) -> Value {
    let (code, version) = match error {
        ClientError::Server { code, version, .. } => (Some(*code), *version),
        ClientError::Invalid(_) => (Some(Code::InvalidRequest), None),
        _ => (None, None),
    };
    let code = code.map(Code::name);
    let detail = error.to_string();
    json!({ "code": code, "field": error.field(), "version": version, "detail": detail })
}

fn batch_json<T: Serialize>(results: &[Result<T, ClientError>]) -> Value {
    let item = |result: &Result<T, ClientError>| match result {
        Ok(created) => to_json(created),
        Err(error) => json!({ "problem": problem_json(error) }),
    };
    results.iter().map(item).collect()
}

/// Scenarios expect the result of the last attempt in the job itself.
fn job_json(job: &api::Job) -> Value {
    let mut fields = to_json(job);
    fields["result"] = fields["last_attempt"]["result"].clone();
    fields
}

/// Scenarios expect a schedule's timing fields in `timetable`.
fn schedule_json(schedule: &api::Schedule) -> Value {
    let mut fields = to_json(schedule);
    fields["timetable"] = to_json(&schedule.timetable);
    fields
}

/// Returns the first `count` events of the stream.
pub async fn first_events(client: &Client, args: &Arguments, count: usize) -> CallResult {
    let mut stream = client.follow_events(args.event_filter(), args.flag("include_past")).await?;
    let mut events = Vec::new();
    while events.len() < count {
        events.push(stream.next().await?.expect("the stream never ends"));
    }
    Ok(to_json(&events))
}

type Call = fn(Client, Arguments) -> LocalBoxFuture<'static, CallResult>;

/// Defines `find`. Each call is a function of its own, because in an unoptimized build, one
/// function with all of these futures would need a very large stack frame.
macro_rules! calls {
    ($client:ident, $args:ident; $($name:literal => $call:expr,)*) => {
        pub fn find(method: &str) -> Call {
            match method {
                $($name => |$client, $args| Box::pin(async move {
                    let _ = &$args;
                    Ok(to_json(&$call))
                }),)*
                other => panic!("unsupported scenario method '{other}'"),
            }
        }
    };
}

calls! {
    client, args;
    "create_task" => client.create_task(args.body(&[])?).await?,
    "create_tasks" => batch_json(&client.create_tasks(args.get("tasks")).await?),
    "get_task" => client.get_task(&args.id()).await?,
    "list_tasks" => args.all(client.list_tasks(args.filter())).await?,
    "update_task" => {
        let update = args.body(&["id", "expected_version"])?;
        client.update_task(&args.id(), update, args.get("expected_version")).await?
    },
    "cancel_task" => client.cancel_task(&args.id()).await?,
    "retry_task" => client.retry_task(&args.id()).await?,
    "pause_task" => client.pause_task(&args.id(), args.text("note")).await?,
    "resume_task" => client.resume_task(&args.id()).await?,
    "trigger_task" => client.trigger_task(&args.id()).await?,
    "backfill_task" => {
        client.backfill_task(&args.id(), args.time("from"), args.time("until")).await?
    },
    "list_task_attempts" => client.list_task_attempts(&args.id()).await?,
    "get_task_history" => args.all(client.get_task_history(&args.id())).await?,
    "get_task_next_times" => client.get_task_next_times(&args.id(), args.get("limit")).await?.times,

    "put_schedule" => client.put_schedule(args.name(), args.body(&["name"])?).await?,
    "get_schedule" => schedule_json(&client.get_schedule(args.name()).await?),
    "list_schedules" => args.all(client.list_schedules(args.filter())).await?,
    "delete_schedule" => client.delete_schedule(args.name()).await?,
    "pause_schedule" => client.pause_schedule(args.name(), args.text("note")).await?,
    "resume_schedule" => client.resume_schedule(args.name()).await?,
    "trigger_schedule" => client.trigger_schedule(args.name()).await?,
    "get_schedule_history" => args.all(client.get_schedule_history(args.name())).await?,
    "get_schedule_next_times" => {
        client.get_schedule_next_times(args.name(), args.get("limit")).await?
    },
    "preview_schedule" => client.preview_schedule(args.body(&[])?).await?,

    "list_events" => client.list_events(args.event_filter()).await?,
    "list_dead_letters" => args.all(client.list_dead_letters(args.filter())).await?,
    "get_dead_letter" => client.get_dead_letter(&args.id()).await?,
    "delete_dead_letter" => client.delete_dead_letter(&args.id()).await?,
    "replay_dead_letter" => client.replay_dead_letter(&args.id(), args.body(&["id"])?).await?,
    "replay_dead_letters" => client.replay_dead_letters(args.bulk()).await?,
    "purge_dead_letters" => client.purge_dead_letters(args.bulk()).await?,

    "put_destination" => client.put_destination(args.name(), args.body(&["name"])?).await?,
    "get_destination" => client.get_destination(args.name()).await?,
    "list_destinations" => client.list_destinations().await?,
    "pause_destination" => client.pause_destination(args.name()).await?,
    "resume_destination" => client.resume_destination(args.name()).await?,
    "delete_destination" => client.delete_destination(args.name()).await?,

    "create_job" => {
        let client = client.with_traceparent(args.text("traceparent"));
        client.create_job(args.body(&["traceparent"])?).await?
    },
    "create_jobs" => {
        let mut jobs: Vec<api::NewJob> = args.get("jobs");
        jobs.iter_mut().for_each(|job| job.queue = job.queue.take().or(args.get("queue")));
        batch_json(&client.create_jobs(jobs).await?)
    },
    "get_job" => job_json(&client.get_job(&args.id()).await?),
    "wait_for_job" => {
        job_json(&client.wait_for_job(&args.id(), args.duration("timeout").unwrap()).await?)
    },
    "list_jobs" => args.all(client.list_jobs(args.filter())).await?,
    "list_job_attempts" => client.list_job_attempts(&args.id()).await?,
    "update_job" => {
        let change: api::JobChange = args.body(&["id", "queue"])?;
        client.update_job(&args.id(), change).await?
    },
    "cancel_job" => client.cancel_job(&args.id()).await?,
    "retry_job" => client.retry_job(&args.id(), Default::default()).await?,
    "read_job_log" => {
        let log = client.read_job_log(&args.id(), args.get("claim"), args.flag("follow")).await?;
        log.all().await?
    },
    "put_queue" => client.put_queue(args.name(), args.body(&["name"])?).await?,
    "get_queue" => client.get_queue(args.name()).await?,
    "delete_queue" => client.delete_queue(args.name()).await?,
    "list_queue_keys" => client.list_queue_keys(args.name(), args.body(&["name"])?).await?,
    "put_queue_key" => {
        client.put_queue_key(args.name(), args.text("key"), args.body(&["name", "key"])?).await?
    },
    "delete_queue_key" => client.delete_queue_key(args.name(), args.text("key")).await?,
    "drain_worker" => client.drain_worker(&args.id(), args.flag("terminate")).await?,
    "resume_worker" => client.resume_worker(&args.id()).await?,

    "put_workflow" => {
        let definition = args.without(&["name", "secret"]).to_string();
        client.put_workflow(args.name(), &definition, args.0["secret"].as_str()).await?
    },
    "get_workflow" => client.get_workflow(args.name(), args.get("version")).await?,
    "delete_workflow" => client.delete_workflow(args.name()).await?,
    "create_run" => client.create_run(args.body(&[])?).await?,
    "publish_workflow_event" => {
        client.publish_workflow_event(args.text("event"), args.body(&["event"])?).await?
    },
    "get_run" => client.get_run(&args.id()).await?,
    "wait_for_run" => client.wait_for_run(&args.id(), args.duration("timeout").unwrap()).await?,
    "list_runs" => args.all(client.list_runs(args.filter())).await?,
    "list_run_steps" => args.all(client.list_run_steps(&args.id(), args.filter())).await?,
    "get_run_history" => args.all(client.get_run_history(&args.id())).await?,
    "update_run" => client.update_run(&args.id(), args.reschedule()).await?,
    "cancel_run" => client.cancel_run(&args.id(), args.body(&["id", "workflow"])?).await?,
    "pause_run" => client.pause_run(&args.id()).await?,
    "resume_run" => client.resume_run(&args.id()).await?,
    "retry_run" => client.retry_run(&args.id(), args.0["step"].as_str()).await?,
    "signal_run" => client.signal_run(&args.id(), args.name(), args.get("payload")).await?,
    "approve_step" => {
        client.approve_step(&args.id(), args.text("step"), args.text("comment")).await?
    },
    "reject_step" => client.reject_step(&args.id(), args.text("step"), args.text("comment")).await?,
    "complete_step" => client.complete_step(args.body(&[])?).await?,

    "cancel_tasks" => client.cancel_tasks(args.bulk()).await?,
    "retry_tasks" => client.retry_tasks(args.bulk()).await?,
    "cancel_jobs" => client.cancel_jobs(args.bulk()).await?,
    "retry_jobs" => client.retry_jobs(args.bulk()).await?,
    "cancel_runs" => client.cancel_runs(args.bulk()).await?,
    "retry_runs" => client.retry_runs(args.bulk()).await?,
    "get_bulk_change" => client.get_bulk_change(&args.id()).await?,
    "stop_bulk_change" => client.stop_bulk_change(&args.id()).await?,
}

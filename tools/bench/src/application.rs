//! `boomerang-bench application`: the Rust client's application in `tools/bench/faults`, and the
//! application in `tests/runbooks`. `Application` in `tools/bench/faults/measure.py` describes the
//! arguments and the output.
//!
//! This application also prints the `id` of each task or job that it creates or runs, and these
//! kinds of events:
//!
//! - `start`: from a job's due time to the start of an attempt.
//! - `delivery`, with `--listen`: from a task's due time to its callback.
//! - `backlog`, with `--backlog`: an attempt in the large queue. Caller 7 submits jobs to it.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use serde_json::json;
use tokio::time::sleep;

use super::args::ApplicationBench;
use super::{backlog, work};
use boomerang_client::api::{self, JobState, NewJob, NewTask, QueueSettings};
use boomerang_client::{Client, ClientError};
use boomerang_core::{InstantMs, Protocol};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_worker::{Failure, Handlers, Job, Settings, Worker};
use boomtool::{Global, ToolError, error_chain};

/// How long each caller pauses between its calls.
const PAUSES_MS: [u64; 8] = [500, 100, 100, 100, 100, 250, 100, 100];
/// The last caller, which runs only with `--backlog`.
const BACKLOG_CALLER: usize = 7;
const SHORT_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn run(args: ApplicationBench, global: &Global) -> Result<(), ToolError> {
    let client = Client::connect(global.options()?).await?;
    let settings =
        Settings { queues: vec![args.queue.parse()?], concurrency: 256, ..Settings::default() };
    let worker = Worker::new(global.options()?, settings)?;
    let _receiver = match &args.listen {
        Some(address) => Some(listen(address).await?),
        None => None,
    };
    let caller_count = BACKLOG_CALLER + usize::from(args.backlog);
    let callers = (0..caller_count).map(|caller| call_repeatedly(&client, &args, caller));
    let working = Box::pin(worker.run(Handlers::default().on_json("sleep", run_job)));
    tokio::select! {
        result = working => result.map_err(ToolError::from),
        result = Box::pin(work_on_backlog(&args, global)), if args.backlog => result,
        _ = join_all(callers) => Ok(()),
    }
}

async fn listen(address: &str) -> Result<Receiver, ToolError> {
    let on_delivery = |task: &Received| {
        record("delivery", &task.name, &task.task_id.to_string(), time(task.due_ms), None);
        Reply::Accept.into()
    };
    Receiver::listen(Protocol::Http, address, None, on_delivery)
        .await
        .map_err(|source| ToolError::Listen { address: address.to_owned(), source })
}

/// Runs one job at a time, about as fast as they are submitted.
async fn work_on_backlog(args: &ApplicationBench, global: &Global) -> Result<(), ToolError> {
    let job_time = pause(args, BACKLOG_CALLER);
    let settings = Settings {
        worker_id: "application-backlog".parse()?,
        queues: vec![backlog::LARGE_QUEUE.parse()?],
        concurrency: 1,
        ..Settings::default()
    };
    let handlers = Handlers::default().on(work::HANDLER, move |job| async move {
        attempt("backlog", &job, job_time).await.map(|()| Default::default())
    });
    Ok(Worker::new(global.options()?, settings)?.run(handlers).await?)
}

async fn call_repeatedly(client: &Client, args: &ApplicationBench, caller: usize) {
    for number in 0..u64::MAX {
        Box::pin(call(client, args, caller, number)).await;
        sleep(pause(args, caller)).await;
    }
}

fn pause(args: &ApplicationBench, caller: usize) -> Duration {
    args.pause.unwrap_or(Duration::from_millis(PAUSES_MS[caller]))
}

async fn call(client: &Client, args: &ApplicationBench, caller: usize, number: u64) {
    let name = format!("{}/{caller}/{number}", args.queue);
    let new_job = |seconds: u64| NewJob {
        name: Some(name.clone()),
        queue: Some(args.queue.clone()),
        handler: Some("sleep".into()),
        payload: api::json(&seconds).expect("a number is valid JSON"),
        ..Default::default()
    };
    match caller {
        0 => {
            create_job(client, &name, new_job(args.job_seconds)).await;
        }
        5 => {
            let queue = format!("{}-settings", args.queue);
            let settings = QueueSettings { max_length: Some(number + 1), ..Default::default() };
            measure("change", &name, Box::pin(client.put_queue(&queue, settings)), |_| "").await;
        }
        6 => {
            let job = NewJob { delay: Some(SHORT_DELAY.into()), ..new_job(0) };
            if let Some(created) = create_job(client, &name, job).await {
                wait_for_success(client, &name, &created.id).await;
            }
        }
        BACKLOG_CALLER => {
            let payload = "x".repeat(backlog::JOB_BYTES);
            let job = NewJob {
                queue: Some(backlog::LARGE_QUEUE.into()),
                handler: Some(work::HANDLER.into()),
                payload: api::json(&payload).expect("a string is valid JSON"),
                ..new_job(0)
            };
            create_job(client, &name, job).await;
        }
        _ => {
            let payload = "x".repeat(if caller > 2 { 2_000 } else { 0 });
            let (delay, callback) = match &args.listen {
                Some(address) => (SHORT_DELAY, format!("http://{address}/")),
                None => (Duration::from_secs(24 * 3_600), "https://example.com/".into()),
            };
            let task = NewTask {
                name: Some(name.clone()),
                payload: api::json(&payload).expect("a string is valid JSON"),
                delay: Some(delay.into()),
                callback: Some(callback.as_str().into()),
                ..Default::default()
            };
            measure("create", &name, Box::pin(client.create_task(task)), |task| &task.id).await;
        }
    }
}

async fn create_job(client: &Client, name: &str, job: NewJob) -> Option<api::JobCreated> {
    measure("create", name, Box::pin(client.create_job(job)), |job| &job.id).await
}

async fn measure<T>(
    kind: &str,
    name: &str,
    response: impl Future<Output = Result<T, ClientError>>,
    id: fn(&T) -> &str,
) -> Option<T> {
    let start = SystemTime::now();
    let result = response.await;
    let error = result.as_ref().err().map(|error| error_chain(error));
    record(kind, name, result.as_ref().map_or("", id), start, error);
    result.ok()
}

async fn wait_for_success(client: &Client, name: &str, id: &str) {
    let start = SystemTime::now();
    let error = match Box::pin(client.wait_for_job(id, Duration::MAX)).await {
        Ok(job) if job.state == JobState::Succeeded => None,
        Ok(job) => Some(format!("the job is {:?}", job.state)),
        Err(error) => Some(error_chain(&error)),
    };
    record("wait", name, id, start, error);
}

async fn run_job(job: Job, seconds: u64) -> Result<(), Failure> {
    let details = job.details();
    record("start", &details.name, &details.job_id, time(details.due_ms), None);
    attempt("attempt", &job, Duration::from_secs(seconds)).await
}

async fn attempt(kind: &str, job: &Job, duration: Duration) -> Result<(), Failure> {
    let start = SystemTime::now();
    let error = tokio::select! {
        () = sleep(duration) => None,
        () = job.stopping() => Some(format!("stopped: {:?}", job.stop_reason())),
    };
    record(kind, &job.details().name, &job.details().job_id, start, error.clone());
    error.map(Failure::new).map_or(Ok(()), Err)
}

fn time(at_ms: InstantMs) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(at_ms)
}

fn record(kind: &str, name: &str, id: &str, start: SystemTime, error: Option<String>) {
    let event = json!({
        "kind": kind,
        "name": name,
        "id": id,
        "start": start.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64(),
        "seconds": start.elapsed().unwrap_or_default().as_secs_f64(),
        "error": error.unwrap_or_default(),
    });
    println!("{event}");
}

//! The worker that steps with `"as": "worker"` control, and its handler `act`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::{Client, ClientError, api};
use boomerang_wire::proto::{self, finish_job_request::Outcome};
use boomerang_worker::{Failure, Handlers, Job, Settings, StopReason, Worker};
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::calls::{Arguments, CallResult};
use super::network::Proxy;
use super::options;
use crate::common::TIMEOUT;
use crate::common::node::ADMIN_PASSWORD;

/// The state that the steps share with the handler.
#[derive(Clone)]
struct Shared {
    client: Client,
    messages: mpsc::UnboundedSender<String>,
    open_gates: watch::Sender<BTreeSet<String>>,
}

struct RunningWorker {
    worker: Arc<Worker>,
    exit: AbortOnDropHandle<Result<(), ClientError>>,
}

pub struct ScenarioWorker {
    addresses: Vec<String>,
    proxy: Option<Proxy>,
    shared: Shared,
    messages: mpsc::UnboundedReceiver<String>,
    running: Option<RunningWorker>,
    grace_timers: JoinSet<()>,
}

impl ScenarioWorker {
    /// With a `proxy`, the worker connects to it instead of `addresses`.
    pub fn new(client: Client, addresses: &[String], proxy: Option<Proxy>) -> Self {
        let (sender, messages) = mpsc::unbounded_channel();
        Self {
            addresses: proxy
                .as_ref()
                .map_or(addresses.to_vec(), |proxy| vec![proxy.address.clone()]),
            proxy,
            shared: Shared { client, messages: sender, open_gates: watch::Sender::default() },
            messages,
            running: None,
            grace_timers: JoinSet::new(),
        }
    }

    pub async fn call(&mut self, method: &str, args: &Arguments) -> CallResult {
        match method {
            "start" => self.start(args)?,
            "stop" => {
                let worker = self.running.as_ref().expect("a running worker").worker.clone();
                let grace = args.duration("grace").unwrap();
                worker.stop();
                self.grace_timers.spawn(async move {
                    sleep(grace).await;
                    worker.stop_and_release();
                });
            }
            "ended" => self.ended().await?,
            "next_message" => {
                return Ok(timeout(TIMEOUT, self.messages.recv()).await.ok().flatten().into());
            }
            "open" => self
                .shared
                .open_gates
                .send_modify(|gates| gates.extend([args.get::<String>("gate")])),
            "network" => {
                let faults = serde_json::from_value(args.0.clone()).unwrap();
                self.proxy.as_ref().expect("a proxy").set_faults(faults);
            }
            other => panic!("unsupported worker step '{other}'"),
        }
        Ok(Value::Null)
    }

    fn start(&mut self, args: &Arguments) -> Result<(), ClientError> {
        let mut settings = Settings {
            worker_id: args.text("id").parse()?,
            queues: vec![args.text("queues").parse()?],
            concurrency: args.get::<Option<u32>>("concurrency").unwrap_or(10),
            poll_interval: Duration::from_millis(100),
            heartbeat_interval: args
                .duration("heartbeat_interval")
                .unwrap_or(Settings::default().heartbeat_interval),
            load_max: 100,
            // A `stop` step has its own timer.
            shutdown_timeout: Duration::from_secs(3_600),
            ..Settings::default()
        };
        if let Some(capacity) = args.get::<Option<api::Resources>>("capacity") {
            settings.capacity.cpu_millis = capacity.cpu_millis;
        }
        let password = args.0["password"].as_str().unwrap_or(ADMIN_PASSWORD);
        let worker = Arc::new(Worker::new(options(&self.addresses, password), settings)?);
        let shared = self.shared.clone();
        let handlers = Handlers::default()
            .on_json("act", move |job, actions| act(shared.clone(), job, actions));
        let exit = tokio::spawn({
            let worker = worker.clone();
            async move { Box::pin(worker.run(handlers)).await }
        });
        self.running = Some(RunningWorker { worker, exit: AbortOnDropHandle::new(exit) });
        Ok(())
    }

    async fn ended(&mut self) -> Result<(), ClientError> {
        let exit = self.running.take().expect("a running worker").exit;
        timeout(TIMEOUT, exit).await.expect("the worker should exit").unwrap()
    }

    pub async fn close(mut self) {
        if let Some(running) = &self.running {
            running.worker.stop_and_release();
            self.ended().await.unwrap();
        }
        let unused = self.proxy.as_ref().map(Proxy::unused_faults).unwrap_or_default();
        assert!(unused.is_empty(), "the worker sent no request to {unused:?}");
    }
}

/// Records why a job was stopped, even if the worker drops the handler's future.
struct StopRecorder(Job, mpsc::UnboundedSender<String>);

impl Drop for StopRecorder {
    fn drop(&mut self) {
        let message = match self.0.stop_reason() {
            None => return,
            Some(StopReason::Timeout) => "timeout",
            Some(StopReason::Cancelled) => "cancelled",
            Some(StopReason::Shutdown) => "shutdown",
            Some(StopReason::LeaseExpired) => "lease_lost",
        };
        let _ = self.1.send(message.to_owned());
    }
}

/// The handler. A job's payload is a list of actions, which `sdk/scenarios/README.md` describes.
async fn act(shared: Shared, job: Job, actions: Vec<Value>) -> Result<Value, Failure> {
    let _recorder = StopRecorder(job.clone(), shared.messages.clone());
    let info = job.info();
    let claim = info.last_attempt.as_ref().map(|attempt| attempt.claim);
    let mut result = Value::Null;
    for action in actions.into_iter().map(Arguments) {
        if action.get::<Option<u32>>("claim").is_some_and(|only| Some(only) != claim) {
            continue;
        }
        let text = |name: &str| action.get::<Option<String>>(name);
        // With `times`, the field's text is repeated.
        let value = |name: &str| {
            action.0.get(name).map(|value| match action.get("times") {
                Some(times) => action.text(name).repeat(times).into(),
                None => value.clone(),
            })
        };
        if let Some(message) = text("message") {
            shared.messages.send(message)?;
        }
        if let Some(Value::String(line)) = value("log") {
            job.log(line).await;
        }
        if let Some(progress) = value("progress") {
            job.set_progress_json(&progress)?;
        }
        result = value("result").unwrap_or(result);
        if let Some(line) = text("stderr") {
            job.stderr(format!("{line}\n").as_bytes()).await;
        }
        if action.flag("describe") {
            let progress: Value = api::from_json(&info.progress)?;
            result = json!([info.payload.correlation_id, info.payload.traceparent, progress]);
        }
        if let Some(path) = text("post") {
            Box::pin(post(&shared.client, &path, &job)).await?;
        }
        if let Some(sleep_ms) = action.get("sleep_ms") {
            let end = Instant::now() + Duration::from_millis(sleep_ms);
            let remaining_max = Duration::from_millis(action.get("remaining_ms_max"));
            while Instant::now() < end {
                let remaining = job.lease_remaining();
                assert!(remaining <= remaining_max, "{remaining:?} of the lease remain");
                sleep(Duration::from_millis(10)).await;
            }
        }
        if let Some(gate) = text("gate") {
            let mut gates = shared.open_gates.subscribe();
            tokio::select! {
                biased;
                _ = gates.wait_for(|open| open.contains(&gate)) => {}
                () = job.stopping() => return Err("stopped".into()),
            }
        }
        if let Some(message) = text("fail") {
            let permanent = action.flag("permanent");
            let retry_after = action.duration("delay");
            return Err(Failure { permanent, retry_after, ..Failure::new(message) });
        }
        if let Some(message) = text("release") {
            let release = Some(action.get("scope"));
            let retry_after = action.duration("delay");
            return Err(Failure { release, retry_after, ..Failure::new(message) });
        }
        if let Some(message) = text("throw") {
            return Err(format!("TypeError: {message}").into());
        }
    }
    Ok(result)
}

/// Sends the equivalent of an HTTP request, bypassing the worker.
async fn post(client: &Client, path: &str, job: &Job) -> Result<(), ClientError> {
    match path.split('/').collect::<Vec<_>>()[..] {
        ["", "v1", "jobs", "JOB", "release"] => {
            let job_id = job.info().id;
            let token = job.token().to_owned();
            let outcome = Outcome::Release.into();
            client
                .call(proto::FinishJobRequest { job_id, token, outcome, ..Default::default() })
                .await
                .map(drop)
        }
        ["", "v1", "workers", worker_id, "leave"] => {
            let worker_id = worker_id.to_owned();
            client
                .call(proto::HeartbeatWorkerRequest {
                    worker_id,
                    leave: true,
                    ..Default::default()
                })
                .await
                .map(drop)
        }
        _ => panic!("unsupported path '{path}'"),
    }
}

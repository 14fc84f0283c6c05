//! Test fixture: a fake node that leases jobs and records requests, and helpers to run an agent
//! against it.

use std::process::Command;
use std::time::{Duration, Instant};

use boomerang_client::Options;
use boomerang_client::fake::{self, FakeNode};
pub use boomerang_testkit::TIMEOUT;
use boomerang_testkit::{Process, ProcessHandle, clear_boomerang_env, program_under_test};
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};
use tempfile::TempDir;
use tokio::sync::watch;

#[derive(Default)]
pub struct NodeState {
    pending_job: Option<proto::Job>,
    lease_ms: u64,
    /// If set, responses to job heartbeats tell the worker to cancel the job.
    pub cancel: bool,
    pub stale_lease: bool,
    /// If set, job heartbeats get no response.
    pub ignore_heartbeats: bool,
    /// If set, outcome reports get no response.
    pub ignore_reports: bool,
    /// Number of worker registrations that fail before one succeeds.
    pub failing_registrations: u32,
    /// If set, other tokens are rejected, and their sessions have expired.
    pub valid_token: Option<String>,
    pub lease_end: Option<Instant>,
    pub poll: proto::PollQueuesRequest,
    /// The profile of the latest registration.
    pub profile: Option<proto::WorkerProfile>,
    /// The load reported in each worker heartbeat.
    pub loads: Vec<proto::WorkerLoad>,
    pub heartbeats: Vec<proto::HeartbeatJobRequest>,
    pub stdout: String,
    pub stderr: String,
    finished: Option<proto::FinishJobRequest>,
}

impl NodeState {
    fn extend_lease(&mut self) -> u64 {
        self.lease_end = Some(Instant::now() + Duration::from_millis(self.lease_ms));
        self.lease_ms
    }

    fn respond(&mut self, session: &str, request: Payload) -> Option<Payload> {
        let valid_session = format!("session-{}", self.valid_token.as_deref().unwrap_or_default());
        Some(match request {
            Payload::AuthHandshake(handshake) => match &self.valid_token {
                Some(token) if *token != handshake.token => {
                    fake::handshake_rejection(Status::Unauthorized, "token: has expired")
                }
                _ => fake::handshake_response(&valid_session, 0),
            },
            _ if self.valid_token.is_some() && session != valid_session => {
                fake::rejection(Status::SessionExpired, "the session has expired")
            }
            Payload::HeartbeatWorkerRequest(_) if self.failing_registrations > 0 => {
                self.failing_registrations -= 1;
                fake::rejection(Status::Error, "not yet")
            }
            Payload::HeartbeatWorkerRequest(heartbeat) => {
                self.profile = heartbeat.profile.or(self.profile.take());
                self.loads.extend(heartbeat.load);
                Payload::HeartbeatWorkerResponse(Default::default())
            }
            Payload::PollQueuesRequest(poll) => {
                self.poll = poll;
                let lease = self.pending_job.take().map(|job| {
                    self.lease_ms = job.lease_ms;
                    proto::Lease {
                        job: Some(job),
                        token: "1.7".into(),
                        valid_for_ms: self.extend_lease(),
                        ..Default::default()
                    }
                });
                Payload::PollQueuesResponse(proto::PollQueuesResponse {
                    leases: Vec::from_iter(lease),
                    ..Default::default()
                })
            }
            Payload::HeartbeatJobRequest(_) if self.ignore_heartbeats => return None,
            Payload::HeartbeatJobRequest(heartbeat) => {
                self.heartbeats.push(heartbeat);
                Payload::HeartbeatJobResponse(proto::HeartbeatJobResponse {
                    status: if self.stale_lease { Status::Conflict } else { Status::Ok }.into(),
                    detail: Some(proto::Detail {
                        stale_lease: self.stale_lease,
                        ..Default::default()
                    }),
                    valid_for_ms: self.extend_lease(),
                    cancel: self.cancel,
                    ..Default::default()
                })
            }
            Payload::AppendJobLogRequest(append) => {
                let stored = (self.stdout.len() + self.stderr.len()) as u64;
                assert!(
                    append.offset <= stored,
                    "the job log should have no gap, but skips from {stored} to {}",
                    append.offset
                );
                assert!(
                    append.chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>() <= 256 << 10
                );
                for chunk in append.chunks.iter().filter(|_| append.offset == stored) {
                    let text = if chunk.stderr { &mut self.stderr } else { &mut self.stdout };
                    text.push_str(&String::from_utf8_lossy(&chunk.data));
                }
                Payload::AppendJobLogResponse(Default::default())
            }
            Payload::FinishJobRequest(finish) => {
                self.finished = Some(finish);
                if self.ignore_reports {
                    return None;
                }
                Payload::FinishJobResponse(Default::default())
            }
            _ => fake::rejection(Status::InvalidRequest, "not supported by the fake node"),
        })
    }
}

pub struct Fixture {
    pub node: watch::Sender<NodeState>,
    pub options: Options,
    pub dir: TempDir,
}

impl Fixture {
    pub async fn new() -> Self {
        let fake = FakeNode::start().await;
        let node = watch::Sender::new(NodeState::default());
        let fixture =
            Self { node: node.clone(), options: fake.options(), dir: tempfile::tempdir().unwrap() };
        tokio::spawn(async move {
            loop {
                let mut peer = fake.accept().await;
                let node = node.clone();
                tokio::spawn(async move {
                    while let Some(request) = peer.next().await {
                        let mut response = None;
                        let session = request.session_id;
                        let payload = request.payload.unwrap();
                        node.send_modify(|node| response = node.respond(&session, payload));
                        if let Some(response) = response {
                            peer.send(request.request_id, response).await;
                        }
                    }
                });
            }
        });
        fixture
    }

    pub fn agent(&self, flags: &[&str]) -> Process {
        let mut command = Command::new(program_under_test(env!("CARGO_BIN_EXE_boomerang-worker")));
        clear_boomerang_env(&mut command);
        command.args(["--poll-interval=20ms", "--heartbeat-interval=100ms", "--load-max=100"]);
        command.args(flags);
        // Tests check that jobs do not inherit this.
        command.env("AGENTS_SECRET", "hidden");
        command.env("BOOMERANG_WORKER_STATE_DIR", self.dir.path().join("state"));
        command.env("BOOMERANG_WORKER_SERVER", &self.options.addresses[0]);
        Process::start("the agent", &mut command, &self.dir.path().join("log")).unwrap()
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    /// Queues a job, and resets the state recorded for the previous one.
    pub fn submit(&self, job: proto::Job) {
        self.node.send_modify(|node| {
            *node = NodeState {
                pending_job: Some(job),
                profile: node.profile.take(),
                failing_registrations: node.failing_registrations,
                ignore_reports: node.ignore_reports,
                valid_token: node.valid_token.take(),
                ..Default::default()
            }
        });
    }

    pub async fn wait_until(&self, description: &str, condition: impl FnMut(&NodeState) -> bool) {
        let is_met =
            tokio::time::timeout(TIMEOUT, self.node.subscribe().wait_for(condition)).await.is_ok();
        assert!(
            is_met,
            "timed out waiting for {description}\n{}\n{}",
            self.read("log"),
            self.node.borrow().stderr
        );
    }

    pub async fn wait_for_log(&self, text: &str) {
        let deadline = Instant::now() + TIMEOUT;
        while !self.read("log").contains(text) {
            assert!(Instant::now() < deadline, "the log lacks {text:?}: {}", self.read("log"));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn finished(&self) -> proto::FinishJobRequest {
        self.wait_until("a report", |node| node.finished.is_some()).await;
        self.node.borrow().finished.clone().unwrap()
    }

    pub async fn run(&self, job: proto::Job) -> proto::FinishJobRequest {
        self.submit(job);
        self.finished().await
    }

    /// Returns the processes whose PIDs are the first `count` lines of the job's output.
    pub async fn processes(&self, count: usize) -> Vec<ProcessHandle> {
        self.wait_until("the job's processes", |node| node.stdout.matches('\n').count() >= count)
            .await;
        self.node
            .borrow()
            .stdout
            .lines()
            .take(count)
            .map(|pid| ProcessHandle::open(pid.parse().unwrap()).unwrap())
            .collect()
    }
}

/// Builds a job whose lease outlasts the test.
pub fn job(input: proto::JobInput) -> proto::Job {
    proto::Job {
        job_id: "j1".into(),
        attempt: 1,
        lease_ms: 600_000,
        input: Some(input),
        ..Default::default()
    }
}

pub fn command(command: proto::JobCommand) -> proto::Job {
    job(proto::JobInput { command: Some(command), payload: "input".into(), ..Default::default() })
}

pub fn shell(line: &str) -> proto::Job {
    command(proto::JobCommand { shell: line.into(), ..Default::default() })
}

pub async fn all_exit_within(processes: Vec<ProcessHandle>, timeout: Duration) -> bool {
    tokio::task::spawn_blocking(move || {
        processes.iter().all(|process| process.exits_within(timeout))
    })
    .await
    .unwrap()
}

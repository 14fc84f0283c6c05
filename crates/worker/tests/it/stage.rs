//! A played node that hands out jobs and records what it hears, and an agent that works for it.

use std::process::Command;
use std::time::{Duration, Instant};

use boomerang_client::Options;
use boomerang_client::fake::{self, Fake};
use boomerang_testkit::{Handle, Process, without_settings};
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};
use tempfile::TempDir;
use tokio::sync::watch;

pub const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Played {
    waiting: Option<proto::Job>,
    lease_ms: u64,
    pub cancel: bool,
    pub stale: bool,
    /// Heartbeats get no answer.
    pub silent: bool,
    /// Reports get no answer.
    pub deaf: bool,
    /// So many registrations fail.
    pub unready: u32,
    pub promised: Option<Instant>,
    pub poll: proto::PollRequest,
    /// Of the worker's own beats.
    pub loads: Vec<proto::WorkerLoad>,
    pub beats: Vec<proto::HeartbeatRequest>,
    pub stdout: String,
    pub stderr: String,
    finished: Option<proto::FinishJobRequest>,
}

impl Played {
    fn promise(&mut self) -> u64 {
        self.promised = Some(Instant::now() + Duration::from_millis(self.lease_ms));
        self.lease_ms
    }

    fn answer(&mut self, request: Payload) -> Option<Payload> {
        Some(match request {
            Payload::AuthHandshake(_) => fake::welcome("session", 0),
            Payload::WorkerBeatRequest(_) if self.unready > 0 => {
                self.unready -= 1;
                fake::refused(Status::Error, "not yet")
            }
            Payload::WorkerBeatRequest(beat) => {
                self.loads.extend(beat.load);
                Payload::WorkerBeatResponse(Default::default())
            }
            Payload::PollRequest(poll) => {
                self.poll = poll;
                let lease = self.waiting.take().map(|job| {
                    self.lease_ms = job.lease_ms;
                    proto::Lease { job: Some(job), token: "1.7".into(), valid_for_ms: self.promise() }
                });
                Payload::PollResponse(proto::PollResponse { leases: Vec::from_iter(lease), ..Default::default() })
            }
            Payload::HeartbeatRequest(_) if self.silent => return None,
            Payload::HeartbeatRequest(beat) => {
                self.beats.push(beat);
                Payload::HeartbeatResponse(proto::HeartbeatResponse {
                    status: if self.stale { Status::Conflict } else { Status::Ok }.into(),
                    detail: Some(proto::Detail { stale_lease: self.stale, ..Default::default() }),
                    valid_for_ms: self.promise(),
                    cancel: self.cancel,
                    ..Default::default()
                })
            }
            Payload::AppendLogRequest(append) => {
                let stored = (self.stdout.len() + self.stderr.len()) as u64;
                assert!(append.offset <= stored, "a gap in the log from {stored} to {}", append.offset);
                assert!(append.chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>() <= 256 << 10);
                for chunk in append.chunks.iter().filter(|_| append.offset == stored) {
                    let text = if chunk.stderr { &mut self.stderr } else { &mut self.stdout };
                    text.push_str(&String::from_utf8_lossy(&chunk.data));
                }
                Payload::AppendLogResponse(Default::default())
            }
            Payload::FinishJobRequest(finish) => {
                self.finished = Some(finish);
                if self.deaf {
                    return None;
                }
                Payload::FinishJobResponse(Default::default())
            }
            _ => fake::refused(Status::InvalidRequest, "not played"),
        })
    }
}

pub struct Stage {
    pub played: watch::Sender<Played>,
    pub options: Options,
    pub folder: TempDir,
}

impl Stage {
    pub async fn new() -> Self {
        let (fake, played) = (Fake::start().await, watch::Sender::new(Played::default()));
        let stage = Self { played: played.clone(), options: fake.options(), folder: tempfile::tempdir().unwrap() };
        tokio::spawn(async move {
            loop {
                let (mut peer, played) = (fake.accept().await, played.clone());
                tokio::spawn(async move {
                    while let Some(request) = peer.next().await {
                        let mut answer = None;
                        played.send_modify(|played| answer = played.answer(request.payload.unwrap()));
                        if let Some(answer) = answer {
                            peer.send(request.request_id, answer).await;
                        }
                    }
                });
            }
        });
        stage
    }

    pub fn agent(&self, flags: &[&str]) -> Process {
        let mut command = Command::new(env!("CARGO_BIN_EXE_boomerang-worker"));
        without_settings(&mut command);
        command.args(["--poll-interval=20ms", "--heartbeat-interval=100ms"]).args(flags);
        command.env("AGENTS_SECRET", "hidden");
        command.env("BOOMERANG_WORKER_SERVER", &self.options.addresses[0]);
        Process::start("the agent", &mut command, &self.folder.path().join("log")).unwrap()
    }

    pub fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.folder.path().join(file)).unwrap_or_default()
    }

    /// Forgets the job before.
    pub fn submit(&self, job: proto::Job) {
        self.played.send_modify(|played| {
            *played = Played { waiting: Some(job), unready: played.unready, deaf: played.deaf, ..Default::default() }
        });
    }

    pub async fn until(&self, what: &str, holds: impl FnMut(&Played) -> bool) {
        let held = tokio::time::timeout(PATIENCE, self.played.subscribe().wait_for(holds)).await.is_ok();
        assert!(held, "not in time: {what}\n{}\n{}", self.read("log"), self.played.borrow().stderr);
    }

    pub async fn finished(&self) -> proto::FinishJobRequest {
        self.until("a report", |played| played.finished.is_some()).await;
        self.played.borrow().finished.clone().unwrap()
    }

    pub async fn run(&self, job: proto::Job) -> proto::FinishJobRequest {
        self.submit(job);
        self.finished().await
    }

    /// The processes whose numbers are the first lines of the job's output.
    pub async fn processes(&self, count: usize) -> Vec<Handle> {
        self.until("the job's processes", |played| played.stdout.matches('\n').count() >= count).await;
        self.played.borrow().stdout.lines().take(count).map(|pid| Handle::of(pid.parse().unwrap()).unwrap()).collect()
    }
}

/// With a lease that outlasts the test.
pub fn job(work: proto::Work) -> proto::Job {
    proto::Job { job_id: "j1".into(), attempt: 1, lease_ms: 600_000, work: Some(work), ..Default::default() }
}

pub fn command(command: proto::Command) -> proto::Job {
    job(proto::Work { command: Some(command), payload: "input".into(), ..Default::default() })
}

pub fn shell(line: &str) -> proto::Job {
    command(proto::Command { shell: line.into(), ..Default::default() })
}

pub async fn all_end(processes: Vec<Handle>, within: Duration) -> bool {
    tokio::task::spawn_blocking(move || processes.iter().all(|process| process.ends_within(within))).await.unwrap()
}

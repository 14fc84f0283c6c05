//! `boomerang-worker` and a real node. How it treats processes is tested in its own crate.

use std::time::Duration;

use boomerang_client::{Client, Credentials, Options};
use boomerang_testkit::{Handle, Process, Signal, without_settings};
use boomerang_wire::proto::{self, job::State, run::State as Run};
use tempfile::TempDir;

use crate::common::node::{NodeProcess, program};
use crate::common::{PATIENCE, until};

/// Says who it is, and stays, on the worker `first`; on any other it succeeds.
const STAYS_ON_FIRST: &str = "echo $$; [ $BOOMERANG_JOB_WORKER != first ] || exec sleep 99";

struct Site {
    node: NodeProcess,
    client: Client,
    folder: TempDir,
}

impl Site {
    async fn start() -> Self {
        let node = tokio::task::spawn_blocking(NodeProcess::start_dev).await.unwrap();
        let credentials = Credentials::Password { client_id: "admin".parse().unwrap(), password: String::new() };
        let client = Client::connect(Options::new(vec![node.started.tcp.to_string()], credentials)).await.unwrap();
        Self { node, client, folder: tempfile::tempdir().unwrap() }
    }

    fn agent(&self, id: &str, flags: &[&str]) -> Process {
        let mut command = program("boomerang-worker");
        without_settings(&mut command);
        command.args(["--allow-shell", "--heartbeat-interval=500ms", "--worker-id", id]).args(flags);
        command.args(["--server", &self.node.started.tcp.to_string()]);
        Process::start(id, &mut command, &self.folder.path().join(id)).unwrap()
    }

    async fn submit(&self, line: &str, max_attempts: u32, job: proto::NewJob) -> String {
        let command = Some(proto::Command { shell: line.into(), ..Default::default() });
        let work = Some(proto::Work { command, ..Default::default() });
        let retry = Some(proto::RetryPolicy { max_attempts, interval_ms: 100, ..Default::default() });
        let request =
            proto::SubmitJobsRequest { jobs: vec![proto::NewJob { work, retry, ..job }], ..Default::default() };
        self.client.call(request).await.unwrap().jobs.remove(0).job_id
    }

    async fn first_output(&self, job_id: &str) -> String {
        let read = || async {
            let request = proto::ReadLogRequest { job_id: job_id.into(), wait_ms: 1_000, ..Default::default() };
            self.client.call(request).await.unwrap().chunks.into_iter().next()
        };
        String::from_utf8_lossy(&until("output of the job", read).await.data).trim().to_owned()
    }

    async fn process_of(&self, job_id: &str) -> Handle {
        Handle::of(self.first_output(job_id).await.parse().unwrap()).unwrap()
    }

    /// Waits for the job's end, which must be this, with these runs from the first on.
    async fn ends(&self, job_id: &str, state: State, runs: &[(&str, Run)]) -> proto::Job {
        let request =
            proto::GetJobRequest { job_id: job_id.into(), all_runs: true, wait_ms: PATIENCE.as_millis() as u64 };
        let job = self.client.call(request).await.unwrap().job.unwrap();
        let seen: Vec<_> = job.runs.iter().rev().map(|run| (run.worker_id.as_str(), run.state())).collect();
        assert_eq!((job.state(), &seen[..]), (state, runs), "{job:?}");
        job
    }
}

#[tokio::test]
async fn a_shell_job_shows_output_and_exit_code_is_cancelled_and_times_out() {
    let site = Site::start().await;
    let _agent = site.agent("first", &[]);

    let headers = Some(proto::Headers { correlation_id: "order-7".into(), ..Default::default() });
    let id =
        site.submit("echo $BOOMERANG_CORRELATION_ID; exit 3", 1, proto::NewJob { headers, ..Default::default() }).await;
    let job = site.ends(&id, State::Failed, &[("first", Run::Failed)]).await;
    assert_eq!((job.runs[0].exit_code, site.first_output(&id).await.as_str()), (Some(3), "order-7"));

    let id = site.submit(STAYS_ON_FIRST, 3, Default::default()).await;
    let process = site.process_of(&id).await;
    site.client.call(proto::CancelJobRequest { job_id: id.clone() }).await.unwrap();
    site.ends(&id, State::Cancelled, &[("first", Run::Cancelled)]).await;
    assert!(process.ends_within(Duration::ZERO), "a cancelled job still runs");

    let id = site.submit(STAYS_ON_FIRST, 1, proto::NewJob { timeout_ms: 300, ..Default::default() }).await;
    site.ends(&id, State::Failed, &[("first", Run::TimedOut)]).await;
}

#[tokio::test]
async fn the_job_of_a_killed_agent_is_taken_over() {
    let site = Site::start().await;
    let first = site.agent("first", &[]);
    let id = site.submit(STAYS_ON_FIRST, 2, proto::NewJob { lease_ms: 4_000, ..Default::default() }).await;
    let process = site.process_of(&id).await;
    first.kill().await;
    let _second = site.agent("second", &[]);
    let job = site.ends(&id, State::Succeeded, &[("first", Run::Expired), ("second", Run::Succeeded)]).await;
    assert!(job.runs[0].started_ms >= job.runs[1].lease_until_ms, "two leases at once: {job:?}");
    assert!(process.ends_within(Duration::ZERO), "the first run still goes on");
}

#[tokio::test]
async fn an_agent_that_stops_lets_jobs_end_and_hands_back_the_rest() {
    let site = Site::start().await;
    let first = site.agent("first", &["--concurrency=2", "--shutdown-timeout=1m"]);
    // It ends when the agent says that it stops, and the agent then ends what it has left behind.
    let waits = format!("echo $$; (tail -n +1 -f '{}' &) | grep -q stopping", first.log().display());
    let short = site.submit(&waits, 1, Default::default()).await;
    let long = site.submit(STAYS_ON_FIRST, 1, Default::default()).await;
    site.process_of(&short).await;
    site.process_of(&long).await;
    first.signal(Signal::TERM);
    site.ends(&short, State::Succeeded, &[("first", Run::Succeeded)]).await;
    assert!(first.stop(PATIENCE).await.is_some_and(|status| status.success()), "a second signal ends the wait");
    let _second = site.agent("second", &[]);
    site.ends(&long, State::Succeeded, &[("first", Run::Released), ("second", Run::Succeeded)]).await;
}

//! `boomerang-worker` and a real node. How it treats processes is tested in its own crate.

use std::time::Duration;

use boomerang_client::{Client, ClientSettings, Credentials, Options, Tls};
use boomerang_task::ClientId;
use boomerang_testkit::{Handle, Process, Signal, without_settings};
use boomerang_wire::proto::event::What;
use boomerang_wire::proto::job::State;
use boomerang_wire::proto::run::State as Run;
use boomerang_wire::proto::{self};
use tempfile::TempDir;

use crate::common::node::{ADMIN_PASSWORD, NodeProcess, program, run_to_its_end};
use crate::common::{PATIENCE, until};

/// Says who it is, and stays, on the worker `first`; on any other it succeeds.
const STAYS_ON_FIRST: &str = "echo $$; [ $BOOMERANG_JOB_WORKER != first ] || exec sleep 99";
/// A last line of output that becomes the job's result.
const RESULT: &str = r#"{"built":7}"#;

struct Site {
    node: NodeProcess,
    client: Client,
    folder: TempDir,
}

impl Site {
    async fn start() -> Self {
        let start = || NodeProcess::start_dev_with(&["--log", "info,openraft=error,boomerang_service::jobs=debug"]);
        let node = tokio::task::spawn_blocking(start).await.unwrap();
        let credentials = Credentials::Password { client_id: "admin".parse().unwrap(), password: String::new() };
        let client = Client::connect(Options::new(vec![node.started.tcp.to_string()], credentials)).await.unwrap();
        Self { node, client, folder: tempfile::tempdir().unwrap() }
    }

    /// `serve` with TLS. The folder has `ca.pem`, and `builder.pem` and `builder.key` for a client of that name.
    async fn start_with_tls() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let out = folder.path().to_str().unwrap().to_owned();
        let start = move || {
            for [flag, name] in [["--node", "node,127.0.0.1"], ["--client", "builder"]] {
                let made = run_to_its_end(&["certs", "--out", &out, flag, name]);
                assert_eq!(made.code, Some(0), "{made:?}");
            }
            let [cert, key, ca] = ["node.pem", "node.key", "clients-ca.pem"].map(|name| format!("{out}/{name}"));
            NodeProcess::start(&["--tls-cert", &cert, "--tls-key", &key, "--tls-client-ca", &ca])
        };
        let node = tokio::task::spawn_blocking(start).await.unwrap();
        let tls = Some(Tls::trusting(&std::fs::read(folder.path().join("ca.pem")).unwrap()).unwrap());
        let credentials =
            Credentials::Password { client_id: "admin".parse().unwrap(), password: ADMIN_PASSWORD.into() };
        let options = Options::new(vec![node.started.tcp.to_string()], credentials);
        let client = Client::connect(Options { tls, ..options }).await.unwrap();
        Self { node, client, folder }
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
    let agent = site.agent("first", &[]);

    let headers = Some(proto::Headers { correlation_id: "order-7".into(), ..Default::default() });
    let id =
        site.submit("echo $BOOMERANG_CORRELATION_ID; exit 3", 1, proto::NewJob { headers, ..Default::default() }).await;
    let job = site.ends(&id, State::Failed, &[("first", Run::Failed)]).await;
    assert_eq!((job.runs[0].exit_code, site.first_output(&id).await.as_str()), (Some(3), "order-7"));
    let last_event = || async {
        let request = proto::ListEventsRequest { task_id: id.clone(), ..Default::default() };
        site.client.call(request).await.unwrap().events.into_iter().find(|event| event.what() == What::Dead)
    };
    let event = until("the event of the job's failure", last_event).await;
    assert_eq!(event.correlation_id, "order-7", "the event lacks the correlation id: {event:?}");
    for (whose, log) in [("agent", std::fs::read_to_string(agent.log()).unwrap()), ("node", site.node.log())] {
        let has_both = |line: &str| line.contains(&id) && line.contains(r#"correlation_id="order-7""#);
        assert!(log.lines().any(has_both), "no line of the {whose}'s log has the job and its correlation id:\n{log}");
    }

    let id = site.submit(STAYS_ON_FIRST, 3, Default::default()).await;
    let process = site.process_of(&id).await;
    site.client.call(proto::CancelJobRequest { job_id: id.clone() }).await.unwrap();
    site.ends(&id, State::Cancelled, &[("first", Run::Cancelled)]).await;
    assert!(process.ends_within(Duration::ZERO), "a cancelled job still runs");

    let id = site.submit(STAYS_ON_FIRST, 1, proto::NewJob { timeout_ms: 300, ..Default::default() }).await;
    site.ends(&id, State::Failed, &[("first", Run::TimedOut)]).await;
}

#[tokio::test]
async fn an_agent_with_only_the_role_worker_connects_by_tls_with_a_key_or_a_certificate() {
    let site = Site::start_with_tls().await;
    let builder: ClientId = "builder".parse().unwrap();
    let roles = vec!["worker".parse().unwrap()];
    site.client
        .register_client(ClientSettings { roles, ..ClientSettings::new(builder.clone(), "not used") })
        .await
        .unwrap();
    let token = format!("--token={}", site.client.create_api_key(&builder, "a test", None).await.unwrap().key);
    let [ca, cert, key] =
        ["ca.pem", "builder.pem", "builder.key"].map(|name| site.folder.path().join(name).display().to_string());
    let by_key: &[&str] = &["--ca", &ca, &token];
    let by_certificate: &[&str] = &["--ca", &ca, "--cert", &cert, "--key", &key];
    for (worker, flags) in [("by-key", by_key), ("by-certificate", by_certificate)] {
        let agent = site.agent(worker, flags);
        let id = site.submit(&format!("echo '{RESULT}'"), 1, Default::default()).await;
        let job = site.ends(&id, State::Succeeded, &[(worker, Run::Succeeded)]).await;
        assert_eq!(job.runs[0].result, RESULT, "the result of {worker}");
        assert_eq!(site.first_output(&id).await, RESULT, "the output of {worker}");
        // Or it would take the next job, too.
        assert!(agent.stop(PATIENCE).await.is_some_and(|status| status.success()), "{worker} does not stop in order");
    }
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

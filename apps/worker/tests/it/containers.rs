//! Tests of container jobs, using a fake Docker that records its arguments, and (in manual tests) a
//! real engine. `deploy/tests/test_kubernetes.py` tests the Kubernetes executor.

use std::process::Command;
use std::time::{Duration, Instant};

use boomerang_testkit::{Process, ProcessHandle, Signal};
use boomerang_wire::proto::{self, container::Pull, finish_job_request::Outcome};

use crate::fixture::{Fixture, TIMEOUT, all_exit_within, job, shell};

fn container(image: &str, line: &str) -> proto::Job {
    let mut job = shell(line);
    job.resources =
        Some(proto::Resources { cpu_millis: 500, memory_bytes: 64 << 20, ..Default::default() });
    job.input.as_mut().unwrap().container =
        Some(proto::Container { image: image.into(), pull: Pull::Never.into() });
    job
}

#[tokio::test]
async fn unsupported_job_is_released() {
    for engine in ["/no/such", "false"] {
        let fixture = Fixture::new().await;
        let _agent = fixture.agent(&["--allow-image=a", "--engine", engine]);
        for unsupported in [
            container("a", "work"),
            job(proto::JobInput { handler: "mail".into(), ..Default::default() }),
        ] {
            let report = fixture.run(unsupported).await;
            assert_eq!(
                (report.outcome(), report.delay_ms),
                (Outcome::Release, Some(5_000)),
                "{report:?}"
            );
        }
    }
}

#[tokio::test]
async fn job_without_command_fails_unless_it_names_a_handler() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-image=a"]);
    for (handler, outcome, error) in
        [("", Outcome::Fail, "no command"), ("mail", Outcome::Release, "handler 'mail'")]
    {
        let attempts = vec![proto::JobAttempt { claim: 100, ..Default::default() }];
        let input = proto::JobInput { handler: handler.into(), ..Default::default() };
        let report = fixture.run(proto::Job { attempts, ..job(input) }).await;
        assert!(report.outcome() == outcome && report.error.contains(error), "{report:?}");
    }
    assert_eq!(fixture.node.borrow().profile.as_ref().unwrap().handlers, [""]);
}

#[tokio::test]
async fn docker_container_is_removed_if_agent_is_killed() {
    let fixture = Fixture::new().await;
    let engine = fixture.dir.path().join("engine").display().to_string();
    let script = r#"#!/bin/sh
        echo "$*" >"$0.$1"
        case $1 in
            info) echo '{"NCPU": 4, "CpuCfsQuota": true, "MemoryLimit": true, "PidsLimit": true}' ;;
            run) { stat -Lc %a "${2#*=}"; cat "${2#*=}"; env; } >"$0.env"; echo $PPID; exec sleep 99 ;;
        esac"#;
    // Write the script from a child process. If another test forked while this process had the
    // script open for writing, executing the script would fail with ETXTBSY.
    Command::new("sh")
        .args(["-c", r#"echo "$1" >"$0"; chmod +x "$0""#, &engine, script])
        .status()
        .unwrap();
    let agent = fixture.agent(&["--allow-image=ours/*", "--memory-mib=128", "--engine", &engine]);
    assert!(fixture.run(container("theirs/a", "work")).await.error.contains("--allow-image"));
    let mut env_injection = container("ours/a", "work");
    env_injection
        .input
        .as_mut()
        .unwrap()
        .command
        .as_mut()
        .unwrap()
        .env
        .insert("A".into(), "b\nHOME".into());
    assert!(fixture.run(env_injection).await.error.contains("line break"));
    let resources = Some(proto::Resources { cpu_millis: 500, ..Default::default() });
    fixture.submit(proto::Job { resources, ..container("ours/a", "work") });
    let shim = fixture.processes(1).await;
    agent.signal(Signal::KILL);
    assert!(all_exit_within(shim, TIMEOUT).await);
    let run = fixture.read("engine.run");
    let env = fixture.read("engine.env");
    assert!(env.starts_with("600\n") && env.contains("BOOMERANG_JOB_ID=j1\n"), "{env}");
    assert!(!env.contains("AGENTS_SECRET") && !run.contains("BOOMERANG_JOB_ID"), "{env}{run}");
    for part in [
        "--log-driver=none --pull=never --cpus=0.5 --memory=134217728",
        "--pids-limit=4096",
        "--env=https_proxy= ",
        "-- ours/a /bin/sh -c work",
    ] {
        assert!(run.contains(part), "'{run}' should contain '{part}'");
    }
    assert_eq!(
        fixture.read("engine.rm"),
        format!("rm --force --volumes {}\n", run.split(' ').nth(3).unwrap())
    );
}

/// An agent that uses the engine `TEST_ENGINE` and allows the image `TEST_IMAGE`, which must be
/// present and have `sh`, `cat`, `id`, `sleep` and `yes`. The host must use cgroup v2.
struct RealEngine {
    program: String,
    image: String,
    /// Distinguishes the containers of concurrent tests.
    job_id: &'static str,
    agent: Process,
    fixture: Fixture,
}

impl RealEngine {
    async fn start(job_id: &'static str) -> Self {
        let [program, image] = ["TEST_ENGINE", "TEST_IMAGE"].map(|name| {
            std::env::var(name).unwrap_or_else(|_| panic!("the variable {name} should be set"))
        });
        let fixture = Fixture::new().await;
        let flags = ["--allow-image", &image, "--engine", &program, "--allow-user=1234"];
        let agent = fixture.agent(&flags);
        Self { program, image, job_id, agent, fixture }
    }

    fn job(&self, line: &str) -> proto::Job {
        proto::Job { job_id: self.job_id.into(), ..container(&self.image, line) }
    }

    fn output(&self, args: &[&str]) -> String {
        let output = Command::new(&self.program).args(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    fn containers(&self) -> String {
        let filter = format!("--filter=name=boomerang-{}-", self.job_id);
        self.output(&["ps", "--all", "--quiet", &filter])
    }

    /// Starts a container that ignores SIGTERM, and returns its first process.
    async fn start_container(&self, lease_ms: u64) -> ProcessHandle {
        self.fixture
            .submit(proto::Job { lease_ms, ..self.job("trap '' TERM; echo up; sleep 999") });
        self.fixture.wait_until("the container", |node| node.stdout == "up\n").await;
        let pid = self.output(&["inspect", "--format={{.State.Pid}}", &self.containers()]);
        ProcessHandle::open(pid.parse().unwrap()).unwrap()
    }
}

#[tokio::test]
#[ignore = "manual: set TEST_ENGINE to docker or podman, and TEST_IMAGE to busybox"]
async fn manual_real_engine_passes_input_output_and_limits() {
    let engine = RealEngine::start("limits").await;
    let mut job = engine.job(
        "cat; echo \" $BOOMERANG_JOB_ID $A $(id -u) $PWD\"; cd /sys/fs/cgroup; \
         cat memory.max cpu.max pids.max; echo warning >&2; exit 4",
    );
    let command = job.input.as_mut().unwrap().command.as_mut().unwrap();
    command.env.insert("A".into(), "b c".into());
    command.user = "1234".into();
    command.working_dir = "/tmp".into();
    let report = engine.fixture.run(job).await;
    assert_eq!((report.outcome(), report.exit_code), (Outcome::Fail, Some(4)), "{report:?}");
    assert_eq!(
        engine.fixture.node.borrow().stdout,
        "input limits b c 1234 /tmp\n67108864\n50000 100000\n4096\n"
    );
    assert!(engine.fixture.node.borrow().stderr.contains("warning\n"));

    let report = engine.fixture.run(engine.job("echo '[1]'")).await;
    assert!(report.outcome() == Outcome::Complete && report.result == "[1]", "{report:?}");
    // The shell buffers endless output until the kernel kills it.
    let report = engine.fixture.run(engine.job("all=$(yes)")).await;
    assert_eq!(report.exit_code, Some(137), "{report:?}");
    assert_eq!(engine.containers(), "");
}

#[tokio::test]
#[ignore = "manual: set TEST_ENGINE to docker or podman, and TEST_IMAGE to busybox"]
async fn manual_real_engine_kills_container_on_cancel_and_agent_death() {
    let engine = RealEngine::start("stopped").await;
    let process = engine.start_container(600_000).await;
    engine.fixture.node.send_modify(|node| node.cancel = true);
    let report = engine.fixture.finished().await;
    assert!(report.error.contains("cancelled"), "{report:?}");
    assert!(all_exit_within(vec![process], TIMEOUT).await);
    assert_eq!(engine.containers(), "");

    let process = engine.start_container(600_000).await;
    engine.agent.signal(Signal::KILL);
    assert!(all_exit_within(vec![process], TIMEOUT).await);
    let deadline = Instant::now() + TIMEOUT;
    while !engine.containers().is_empty() {
        assert!(Instant::now() < deadline, "the shim should remove the container");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
#[ignore = "manual: set TEST_ENGINE to docker or podman, and TEST_IMAGE to busybox"]
async fn manual_real_engine_kills_container_before_lease_expiry() {
    let engine = RealEngine::start("frozen").await;
    let process = engine.start_container(15_000).await;
    engine.agent.signal(Signal::STOP);
    assert!(all_exit_within(vec![process], TIMEOUT).await);
    boomerang_testkit::assert_timing!(
        Some(Instant::now()) <= engine.fixture.node.borrow().lease_end,
        "the container should exit before its lease expires"
    );
    engine.agent.signal(Signal::CONT);
    engine.fixture.finished().await;
    assert_eq!(engine.containers(), "");
}

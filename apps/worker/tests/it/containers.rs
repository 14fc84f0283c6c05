//! Tests of container jobs, using `fake_engine.sh` and (in manual tests) a real engine.
//! `deploy/tests/test_kubernetes.py` tests the Kubernetes executor.
//!
//! The image's name tells the fake engine how to behave. It records its calls in files named
//! `engine.*`. The *shim* is the process between the agent and the engine's `run` command.

use std::process::Command;
use std::time::{Duration, Instant};

use boomerang_testkit::{Process, ProcessHandle, Signal};
use boomerang_wire::proto::{self, container::Pull, finish_job_request::Outcome};

use crate::fixture::{Fixture, TIMEOUT, all_exit_within, job, shell};
use crate::results::check_result_rules;

fn container(image: &str, line: &str) -> proto::Job {
    let mut job = shell(line);
    job.resources =
        Some(proto::Resources { cpu_millis: 500, memory_bytes: 64 << 20, ..Default::default() });
    job.input.as_mut().unwrap().container =
        Some(proto::Container { image: image.into(), pull: Pull::Never.into() });
    job
}

fn claimed(job_id: &str, claim: u32, image: &str) -> proto::Job {
    let attempts = vec![proto::JobAttempt { claim, ..Default::default() }];
    proto::Job { job_id: job_id.into(), attempts, ..container(image, "work") }
}

/// Starts an agent that uses the fake engine. The fixture's agents share it.
fn agent_with_fake_engine(fixture: &Fixture, flags: &[&str]) -> Process {
    let link = fixture.dir.path().join("engine");
    if !link.exists() {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/fake_engine.sh");
        std::os::unix::fs::symlink(script, &link).unwrap();
    }
    let engine = format!("--engine={}", link.display());
    fixture.agent(&[&["--allow-image=ours/*", engine.as_str()][..], flags].concat())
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
    let agent = agent_with_fake_engine(&fixture, &["--memory-mib=128"]);
    assert!(fixture.run(container("theirs/a", "work")).await.error.contains("--allow-image"));
    for (name, value, error) in
        [("A", "b\nHOME", "line break"), ("NVIDIA_VISIBLE_DEVICES", "all", "--device")]
    {
        let mut job = container("ours/a", "work");
        job.input.as_mut().unwrap().command.as_mut().unwrap().env.insert(name.into(), value.into());
        assert!(fixture.run(job).await.error.contains(error), "{name}");
    }
    let resources = Some(proto::Resources { cpu_millis: 500, ..Default::default() });
    fixture.submit(proto::Job { resources, ..container("ours/a", "work") });
    let shim = fixture.processes(1).await;
    agent.signal(Signal::KILL);
    assert!(all_exit_within(shim, TIMEOUT).await);
    let run = fixture.read("engine.run");
    let env = fixture.read("engine.env");
    assert!(env.starts_with("600\n") && env.contains("BOOMERANG_JOB_ID=j1\n"), "{env}");
    assert!(env.contains("BOOMERANG_RESULT_FILE=/tmp/"), "{env}");
    assert!(!env.contains("AGENTS_SECRET") && !run.contains("BOOMERANG_JOB_ID"), "{env}{run}");
    for part in [
        "--log-driver=none --pull=never --cpus=0.5 --memory=134217728",
        " --init ",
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

#[tokio::test]
async fn docker_container_follows_the_result_rules() {
    let fixture = Fixture::new().await;
    let _agent = agent_with_fake_engine(&fixture, &[]);
    check_result_rules(&fixture, |line| container("ours/shell", line)).await;

    // If the engine stops responding, a printed line must not replace the result.
    let down = fixture.dir.path().join("engine.down");
    let line = format!("echo 1 >$BOOMERANG_RESULT_FILE; echo '[2]'; touch {}", down.display());
    let report = fixture.run(container("ours/shell", &line)).await;
    assert!(report.error.starts_with("cannot read $BOOMERANG_RESULT_FILE"), "{report:?}");
    assert_eq!((report.outcome(), report.permanent), (Outcome::Fail, false));
}

#[tokio::test]
async fn docker_failures_name_their_cause() {
    let fixture = Fixture::new().await;
    let _agent = agent_with_fake_engine(&fixture, &[]);
    for (image, error, exit_code) in [
        ("ours/hungry", "out of memory", Some(137)),
        ("ours/failing", "exit code 125", Some(125)),
        ("ours/missing", "the image is missing or cannot be pulled: docker: pull access", None),
        ("ours/unstartable", "cannot start the container: no such user", None),
        ("ours/disconnected", "the container was removed, or the engine stopped", None),
    ] {
        let report = fixture.run(container(image, "work")).await;
        assert!(report.error.starts_with(error), "{image}: {report:?}");
        assert_eq!((report.outcome(), report.exit_code), (Outcome::Fail, exit_code), "{image}");
    }
}

#[tokio::test]
async fn stopped_docker_job_shows_only_its_own_exit_code() {
    let fixture = Fixture::new().await;
    let _agent = agent_with_fake_engine(&fixture, &["--kill-timeout=2m"]);
    // SIGTERM ends `run`, but not the container.
    let report = fixture.run(proto::Job { timeout_ms: 1_000, ..container("ours/a", "work") }).await;
    assert_eq!((report.error.as_str(), report.exit_code), ("the job has timed out", None));

    fixture.submit(container("ours/graceful", "work"));
    fixture.processes(1).await;
    fixture.node.send_modify(|node| node.cancel = true);
    assert_eq!(fixture.finished().await.exit_code, Some(7));
}

#[tokio::test]
async fn attempt_removes_only_earlier_containers_of_its_job() {
    let fixture = Fixture::new().await;
    let _agent = agent_with_fake_engine(&fixture, &[]);
    fixture.run(claimed("j1", 2, "ours/failing")).await;
    let run = fixture.read("engine.run");
    assert!(
        run.contains(" --name boomerang-j1-2-") && run.contains("=boomerang/claim=2 "),
        "{run}"
    );
    let ours = run.split(' ').find(|arg| arg.starts_with("--label=boomerang/cluster=")).unwrap();
    for (name, cluster, job_id) in [
        ("boomerang-j1-1-restored", "--label=boomerang/cluster=other", "j1"),
        ("boomerang-j1-11-later", ours, "j1"),
        ("boomerang-j1-9-earlier", ours, "j1"),
        ("boomerang-j2-1-unrelated", ours, "j2"),
    ] {
        let labels = format!("{cluster}\n--label=boomerang/job-id={job_id}\n");
        std::fs::write(fixture.dir.path().join("engine.containers").join(name), labels).unwrap();
    }
    fixture.run(claimed("j1", 10, "ours/failing")).await;
    assert_eq!(
        fixture.read("engine.before"),
        "boomerang-j1-1-restored\nboomerang-j1-11-later\nboomerang-j2-1-unrelated\n"
    );
}

#[tokio::test]
async fn startup_removes_leftovers_but_not_containers_of_a_live_namesake() {
    let fixture = Fixture::new().await;
    let start = || agent_with_fake_engine(&fixture, &["--worker-id=same", "--concurrency=1"]);
    let _live = start();
    fixture.submit(claimed("live", 1, "ours/a"));
    fixture.processes(1).await;
    let killed = start();
    fixture.submit(claimed("orphan", 1, "ours/a"));
    let shim = fixture.processes(1).await;
    // Freeze the agent and kill its shim first, so that neither can remove the container.
    killed.signal(Signal::STOP);
    shim[0].signal(Signal::KILL);
    killed.kill().await;

    let down = fixture.dir.path().join("engine.down");
    std::fs::write(&down, "").unwrap();
    let _restarted = start();
    fixture.wait_for_log("cannot remove leftover containers").await;
    std::fs::remove_file(down).unwrap();
    fixture.wait_for_log("leftover container removed").await;
    fixture.run(claimed("next", 1, "ours/failing")).await;
    let containers = fixture.read("engine.before");
    assert!(containers.starts_with("boomerang-live-1-"), "{containers}");
    assert_eq!(containers.lines().count(), 1, "{containers}");
}

#[tokio::test]
async fn only_the_operator_sets_network_mounts_and_devices() {
    let fixture = Fixture::new().await;
    let flags = [
        "--network=app",
        "--mount=/no/such:/host:ro,cache:/cache",
        "--device=/dev/no-such,a.b/c=0",
    ];
    let _agent = agent_with_fake_engine(&fixture, &flags);
    let mut job = container("ours/failing", "");
    job.input.as_mut().unwrap().command.as_mut().unwrap().argv = vec!["--volume=/:/host".into()];
    fixture.run(job).await;
    let run = fixture.read("engine.run");
    let options = "--network=app --mount=type=bind,source=/no/such,target=/host,ro \
                   --mount=type=volume,source=cache,target=/cache --device=/dev/no-such \
                   --device=a.b/c=0 ";
    assert!(run.contains(options), "{run}");
    assert!(run.ends_with(" -- ours/failing --volume=/:/host\n"), "{run}");
}

#[tokio::test]
async fn invalid_container_settings_fail_at_startup() {
    for (flags, error) in [
        ("--mount=../data:/data", "expected absolute paths"),
        ("--mount=/etc:data", "expected absolute paths"),
        ("--device=gpu", "expected a path"),
        ("--network=app --kubernetes=jobs", "cannot be used with"),
        ("--state-dir=/dev/null/state", "set --state-dir"),
    ] {
        let fixture = Fixture::new().await;
        let agent = agent_with_fake_engine(&fixture, &Vec::from_iter(flags.split(' ')));
        assert!(agent.wait(TIMEOUT).await.is_some_and(|status| !status.success()), "{flags}");
        assert!(fixture.read("log").contains(error), "{flags}: {}", fixture.read("log"));
    }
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
        let images = format!("{image},boomerang-missing");
        let flags = ["--allow-image", &images, "--engine", &program, "--allow-user=1234"];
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

    check_result_rules(&engine.fixture, |line| engine.job(line)).await;
    // The shell buffers endless output until the kernel kills it.
    let report = engine.fixture.run(engine.job("all=$(yes)")).await;
    assert_eq!((report.error.as_str(), report.exit_code), ("out of memory", Some(137)));
    let report = engine.fixture.run(container("boomerang-missing", "work")).await;
    assert!(report.error.contains("image is missing") && report.exit_code.is_none(), "{report:?}");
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
async fn manual_real_engine_removes_leftovers_at_startup() {
    let engine = RealEngine::start("leftover").await;
    let process = engine.start_container(600_000).await;
    let pid = engine.agent.pid();
    let shim = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    engine.agent.signal(Signal::STOP);
    ProcessHandle::open(shim.trim().parse().unwrap()).unwrap().signal(Signal::KILL);
    engine.agent.kill().await;
    let _restarted = engine.fixture.agent(&["--allow-image=a", "--engine", &engine.program]);
    engine.fixture.wait_for_log("leftover container removed").await;
    assert!(all_exit_within(vec![process], TIMEOUT).await);
    assert_eq!(engine.containers(), "");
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

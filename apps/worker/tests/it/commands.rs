//! Tests of command jobs, including every way their processes can be terminated.

use std::time::{Duration, Instant};

use boomerang_testkit::{Process, ProcessHandle, Signal, assert_timing};
use boomerang_wire::proto::{self, finish_job_request::Outcome};

use crate::fixture::{Fixture, TIMEOUT, all_exit_within, command, shell};

/// Three processes that ignore SIGTERM; one is an orphan in a session of its own. Each one's PID is
/// printed.
const IGNORES_SIGTERM: &str =
    "trap '' TERM; (setsid sh -c 'echo $$; exec sleep 99' &); sleep 99 & echo $!; echo $$; wait";

#[tokio::test]
async fn command_gets_its_environment_and_output_is_logged() {
    let fixture = Fixture::new().await;
    fixture.node.send_modify(|node| node.failing_registrations = 2);
    let _agent = fixture.agent(&["--allow-shell", "--worker-id=w"]);
    let line = "pwd; cat; seq 300000 >&2; exit 3".into();
    let report = fixture
        .run(command(proto::JobCommand {
            shell: line,
            working_dir: "/usr".into(),
            ..Default::default()
        }))
        .await;
    assert_eq!(
        (report.outcome(), report.exit_code, report.log_tail.len()),
        (Outcome::Fail, Some(3), 4_096)
    );
    assert_eq!(fixture.node.borrow().stdout, "/usr\ninput");
    assert!(
        fixture
            .node
            .borrow()
            .stderr
            .lines()
            .map(|line| line.parse::<u32>().unwrap())
            .eq(1..=300_000)
    );

    let env = command(proto::JobCommand {
        argv: vec!["env".into()],
        env: [("A".into(), "b".into())].into(),
        ..Default::default()
    });
    let headers = proto::Headers {
        correlation_id: "order-7".into(),
        traceparent: "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into(),
        ..Default::default()
    };
    let report = fixture.run(proto::Job { headers: Some(headers), ..env }).await;
    let expected_env = "A=b\nBOOMERANG_CORRELATION_ID=order-7\nBOOMERANG_JOB_ATTEMPT=1\nBOOMERANG_JOB_FENCE=1.7\nBOOMERANG_JOB_ID=j1\n\
               BOOMERANG_JOB_WORKER=w\nTRACEPARENT=00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\n";
    assert_eq!(report.outcome(), Outcome::Complete);
    let printed = String::from_utf8_lossy(&report.log_tail);
    let printed = printed.lines().filter(|line| !line.starts_with("BOOMERANG_RESULT_FILE="));
    assert_eq!(Vec::from_iter(printed), Vec::from_iter(expected_env.lines()));
    assert!(
        fixture
            .read("log")
            .contains(r#"correlation_id="order-7" trace_id="4bf92f3577b34da6a3ce929d0e0e4736""#),
        "{}",
        fixture.read("log")
    );

    let report = fixture
        .run(command(proto::JobCommand { argv: vec!["/no/such".into()], ..Default::default() }))
        .await;
    assert_eq!(report.exit_code, Some(127), "{report:?}");
}

#[tokio::test]
async fn command_follows_the_result_rules() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-shell"]);
    crate::results::check_result_rules(&fixture, shell).await;

    let report = fixture.run(shell(r#"echo "[\"$BOOMERANG_RESULT_FILE\"]""#)).await;
    let [file]: [std::path::PathBuf; 1] = serde_json::from_slice(&report.result).unwrap();
    assert!(!file.parent().unwrap().exists(), "the directory should be removed");
}

#[tokio::test]
#[ignore = "ci: needs root"]
async fn result_file_reveals_no_file_of_another_user() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-shell", "--default-user=54321"]);
    let report = fixture.run(shell("echo 1 >$BOOMERANG_RESULT_FILE")).await;
    assert_eq!(report.result, "1", "{report:?}");

    std::fs::write(fixture.dir.path().join("result.json"), r#""secret""#).unwrap();
    let line = format!(
        "D=$(dirname $BOOMERANG_RESULT_FILE); rmdir $D; ln -s {} $D",
        fixture.dir.path().display()
    );
    let report = fixture.run(shell(&line)).await;
    assert!(report.error.contains("not a regular file of the job's user"), "{report:?}");
    assert!(fixture.dir.path().join("result.json").exists());
}

#[tokio::test]
async fn allowlist_is_enforced() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-command=id", "--allow-user=54321"]);
    let id = |user: &str| {
        command(proto::JobCommand {
            argv: vec!["id".into()],
            user: user.into(),
            ..Default::default()
        })
    };
    assert!(fixture.run(shell("id")).await.error.contains("--allow-shell"));
    assert!(fixture.run(id("54322")).await.error.contains("--allow-user"));
    let output = fixture.run(id("54321")).await.log_tail;
    let expected = if rustix::process::geteuid().is_root() {
        "uid=54321 gid=54321 groups=54321\n"
    } else {
        "cannot become"
    };
    assert!(String::from_utf8_lossy(&output).contains(expected), "{output:?}");
}

#[tokio::test]
async fn process_tree_is_dead_before_outcome_is_reported() {
    let fixture = Fixture::new().await;
    let agent =
        fixture.agent(&["--allow-shell", "--kill-timeout=100ms", "--shutdown-timeout=10ms"]);
    let cases: [(&dyn Fn(), _, _); 3] = [
        (&|| fixture.node.send_modify(|node| node.cancel = true), Outcome::Fail, "cancelled"),
        (&|| fixture.node.send_modify(|node| node.stale_lease = true), Outcome::Fail, "lease"),
        (&|| agent.signal(Signal::TERM), Outcome::Release, ""),
    ];
    let report = fixture.run(proto::Job { timeout_ms: 200, ..shell(IGNORES_SIGTERM) }).await;
    assert_eq!(report.error, "the job has timed out");
    let report = fixture.run(shell("trap '' TERM; setsid sleep 99 & printf $!")).await;
    assert_eq!(report.outcome(), Outcome::Complete);
    assert!(
        ProcessHandle::open(fixture.node.borrow().stdout.parse().unwrap()).is_err(),
        "a daemon should not outlive its job"
    );
    for (trigger, outcome, error) in cases {
        fixture.submit(shell(IGNORES_SIGTERM));
        let tree = fixture.processes(3).await;
        trigger();
        let report = fixture.finished().await;
        assert!(
            all_exit_within(tree, Duration::ZERO).await,
            "all processes should exit before {report:?}"
        );
        assert!(report.outcome() == outcome && report.error.contains(error), "{report:?}");
    }
    assert!(agent.wait(TIMEOUT).await.unwrap().success());
}

#[tokio::test]
async fn stopped_job_can_clean_up_but_still_fails() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-shell", "--kill-timeout=2m"]);
    fixture.submit(shell("trap 'echo bye; exit 0' TERM; sh -c 'echo $$; exec sleep 99' & wait"));
    fixture.processes(1).await;
    fixture.node.send_modify(|node| node.cancel = true);
    let report = fixture.finished().await;
    assert!(report.outcome() == Outcome::Fail && report.log_tail.ends_with(b"bye\n"), "{report:?}");
}

/// Applies `fault` while a job runs, and asserts that the job's processes die before its lease
/// expires. The grace period and the job both outlast `TIMEOUT`, so only a kill at the lease
/// deadline can end them in time.
async fn assert_killed_before_lease_expiry(fault: fn(&Fixture, &Process)) {
    let fixture = Fixture::new().await;
    let agent = fixture.agent(&["--allow-shell", "--kill-timeout=2m"]);
    fixture.submit(proto::Job { lease_ms: 5_000, ..shell(IGNORES_SIGTERM) });
    let tree = fixture.processes(3).await;
    fault(&fixture, &agent);
    assert!(all_exit_within(tree, TIMEOUT).await, "the process tree should have exited");
    let lease_end = fixture.node.borrow().lease_end.unwrap();
    assert_timing!(
        Instant::now() <= lease_end,
        "the process tree should exit before its lease expires, but was {:?} late",
        lease_end.elapsed()
    );
}

#[tokio::test]
async fn job_dies_before_lease_expiry_if_agent_is_killed_frozen_or_partitioned() {
    tokio::join!(
        assert_killed_before_lease_expiry(|_, agent| agent.signal(Signal::KILL)),
        assert_killed_before_lease_expiry(|_, agent| agent.signal(Signal::STOP)),
        assert_killed_before_lease_expiry(|fixture, _| fixture
            .node
            .send_modify(|node| node.ignore_heartbeats = true)),
    );
}

#[tokio::test]
async fn heartbeats_extend_lease() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-shell"]);
    let report = fixture.run(proto::Job { lease_ms: 5_000, ..shell("sleep 5") }).await;
    assert_eq!(report.outcome(), Outcome::Complete, "{}", fixture.read("log"));
}

#[tokio::test]
async fn health_check_passes_once_the_agent_has_registered() {
    let fixture = Fixture::new().await;
    fixture.node.send_modify(|node| node.failing_registrations = u32::MAX);
    let flag = format!("--health-file={}", fixture.dir.path().join("health").display());
    let check = || {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_boomerang-worker"));
        command.args(["--check-health", flag.as_str()]).output().unwrap()
    };
    let _agent = fixture.agent(&["--allow-shell", flag.as_str()]);
    fixture.wait_until("a registration", |node| node.failing_registrations < u32::MAX).await;
    let output = check();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    fixture.node.send_modify(|node| node.failing_registrations = 0);
    let deadline = Instant::now() + TIMEOUT;
    while !check().status.success() {
        assert!(Instant::now() < deadline, "{:?}\n{}", check(), fixture.read("log"));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn bash_completes_the_arguments_of_a_subcommand() {
    let script = r#"eval "$("$0" completions bash)"
        COMP_WORDS=(boomerang-worker completions zs) COMP_CWORD=2
        _boomerang__worker boomerang-worker zs completions
        echo $COMPREPLY"#;
    let args = ["-c", script, env!("CARGO_BIN_EXE_boomerang-worker")];
    let output = std::process::Command::new("bash").args(args).output().unwrap();
    assert_eq!(output.stdout, b"zsh\n", "{output:?}");
}

#[tokio::test]
async fn agent_kills_job_if_shim_dies() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-shell"]);
    fixture.submit(shell("echo $PPID; sleep 99 & echo $!; wait"));
    let tree = fixture.processes(2).await;
    tree[0].signal(Signal::KILL);
    assert!(all_exit_within(tree, TIMEOUT).await);
}

#[tokio::test]
#[ignore = "manual: set TEST_CGROUP to an empty, writable cgroup v2"]
async fn manual_cgroup_kills_orphans_if_shim_dies() {
    let fixture = Fixture::new().await;
    let parent = std::env::var("TEST_CGROUP").unwrap();
    let _agent = fixture.agent(&["--allow-shell", "--cgroup", &parent]);
    assert_eq!(
        fixture.run(shell("grep boomerang-j1 /proc/self/cgroup")).await.outcome(),
        Outcome::Complete
    );
    fixture.submit(shell(&format!("echo $PPID; {IGNORES_SIGTERM}")));
    let tree = fixture.processes(4).await;
    tree[0].signal(Signal::KILL);
    assert!(
        fixture.finished().await.error.contains("shim") && all_exit_within(tree, TIMEOUT).await
    );
    assert!(
        !std::fs::read_dir(parent).unwrap().any(|entry| entry.unwrap().path().is_dir()),
        "all job cgroups should be removed"
    );
}

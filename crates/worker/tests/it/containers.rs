//! Tests of container jobs, using a fake Docker that records its arguments, a fake Kubernetes API
//! server, and (in a manual test) a real engine.

use std::process::Command;

use boomerang_testkit::Signal;
use boomerang_wire::proto::{self, container::Pull, finish_job_request::Outcome};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::fixture::{Fixture, TIMEOUT, all_exit_within, job, shell};

fn container(image: &str, line: &str) -> proto::Job {
    let mut job = shell(line);
    job.needs =
        Some(proto::Resources { cpu_millis: 500, memory_bytes: 64 << 20, ..Default::default() });
    job.work.as_mut().unwrap().container =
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
            job(proto::Work { handler: "mail".into(), ..Default::default() }),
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
async fn job_without_command_is_not_released_forever() {
    let fixture = Fixture::new().await;
    let _agent = fixture.agent(&["--allow-image=a"]);
    for (handler, claim, error) in [("", 1, "no command"), ("mail", 100, "handler 'mail'")] {
        let attempts = vec![proto::JobAttempt { claim, ..Default::default() }];
        let work = proto::Work { handler: handler.into(), ..Default::default() };
        let report = fixture.run(proto::Job { attempts, ..job(work) }).await;
        assert!(report.outcome() == Outcome::Fail && report.error.contains(error), "{report:?}");
    }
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
        .work
        .as_mut()
        .unwrap()
        .command
        .as_mut()
        .unwrap()
        .env
        .insert("A".into(), "b\nHOME".into());
    assert!(fixture.run(env_injection).await.error.contains("line break"));
    let needs = Some(proto::Resources { cpu_millis: 500, ..Default::default() });
    fixture.submit(proto::Job { needs, ..container("ours/a", "work") });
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

#[tokio::test]
#[ignore = "manual: set TEST_ENGINE to docker or podman, and TEST_IMAGE to an image with sh, cat \
            and sleep"]
async fn manual_real_engine_kills_container_before_lease_expiry() {
    let [engine, image] = ["TEST_ENGINE", "TEST_IMAGE"].map(|name| std::env::var(name).unwrap());
    let fixture = Fixture::new().await;
    let agent = fixture.agent(&["--allow-image", &image, "--engine", &engine]);
    let report = fixture.run(container(&image, "cat; echo $BOOMERANG_JOB_ID; exit 4")).await;
    assert!(
        report.exit_code == Some(4) && fixture.node.borrow().stdout == "inputj1\n",
        "{report:?}"
    );
    fixture.submit(proto::Job { lease_ms: 15_000, ..container(&image, "echo up; sleep 99") });
    fixture.wait_until("the container", |node| node.stdout == "up\n").await;
    let run_engine = |args: &[&str]| {
        String::from_utf8(Command::new(&engine).args(args).output().unwrap().stdout).unwrap()
    };
    let list_containers = || run_engine(&["ps", "--all", "--quiet", "--filter=name=boomerang-j1"]);
    let pid = run_engine(&["inspect", "--format={{.State.Pid}}", list_containers().trim()])
        .trim()
        .parse()
        .unwrap();
    agent.signal(Signal::STOP);
    assert!(
        all_exit_within(vec![boomerang_testkit::ProcessHandle::open(pid).unwrap()], TIMEOUT).await
    );
    boomerang_testkit::assert_timing!(
        Some(std::time::Instant::now()) <= fixture.node.borrow().lease_end,
        "the container should exit before its lease expires"
    );
    agent.signal(Signal::CONT);
    fixture.finished().await;
    assert_eq!(list_containers(), "");
}

/// A fake Kubernetes API server that holds at most one Job.
#[derive(Default)]
struct FakeKubernetes {
    job: Option<Value>,
    patch: Value,
    /// State of the pod's container. `None` if there is no pod.
    state: Option<Value>,
}

impl FakeKubernetes {
    fn respond(&mut self, method: &str, path: &str, body: Value) -> String {
        let is_job = path.starts_with("/apis/batch/v1/namespaces/work/jobs");
        let is_pods =
            path.starts_with("/api/v1/namespaces/work/pods?labelSelector=job-name%3Dboomerang-j1-");
        match method {
            "POST" if is_job => {
                (self.job, self.state) = (Some(body), Some(json!({ "running": {} })))
            }
            "PATCH" if is_job => self.patch = body,
            "DELETE" if is_job => self.job = None,
            "DELETE" if is_pods => self.state = None,
            "GET" if is_pods => {
                let pod = |state| json!({ "metadata": { "name": "p" }, "status": { "containerStatuses": [{ "state": state }] } });
                return json!({ "items": Vec::from_iter(self.state.as_ref().map(pod)) })
                    .to_string();
            }
            "GET" if path == "/api/v1/namespaces/work/pods/p/log?container=job&follow=true" => {
                return "up\n".into();
            }
            _ => panic!("unexpected: {method} {path}"),
        }
        "{}".into()
    }
}

async fn serve(
    stream: TcpStream,
    kubernetes: watch::Sender<FakeKubernetes>,
) -> std::io::Result<()> {
    let (mut stream, mut head) = (BufReader::new(stream), String::new());
    while stream.read_line(&mut head).await? > 2 {}
    assert!(head.contains("authorization: Bearer secret\r\n"), "{head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await?;
    let (words, body) =
        (Vec::from_iter(head.split(' ')), serde_json::from_slice(&body).unwrap_or_default());
    let mut response = String::from("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n");
    kubernetes.send_modify(|kubernetes| response += &kubernetes.respond(words[0], words[1], body));
    stream.write_all(response.as_bytes()).await
}

#[tokio::test]
async fn kubernetes_job_runs_and_is_deleted_if_agent_is_killed() {
    let (fixture, listener) =
        (Fixture::new().await, TcpListener::bind("127.0.0.1:0").await.unwrap());
    let url = format!("--kubernetes-url=http://{}", listener.local_addr().unwrap());
    let credentials = format!("--kubernetes-credentials-dir={}", fixture.dir.path().display());
    std::fs::write(fixture.dir.path().join("token"), "secret\n").unwrap();
    let (kubernetes, mut observed) = watch::channel(FakeKubernetes::default());
    let server_state = kubernetes.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, server_state.clone()));
        }
    });
    let agent = fixture.agent(&[
        "--allow-image=*",
        "--kill-timeout=100ms",
        "--kubernetes=work",
        &url,
        &credentials,
    ]);

    fixture.submit(container("a", "echo $$"));
    fixture.wait_until("the pod's log", |node| node.stdout == "up\n").await;
    let spec = observed.borrow().job.as_ref().unwrap()["spec"].clone();
    let container_spec = &spec["template"]["spec"]["containers"][0];
    assert_eq!(container_spec["args"], json!(["/bin/sh", "-c", "echo $$$$"]));
    assert_eq!(
        container_spec["resources"]["limits"],
        json!({ "cpu": "500m", "memory": "67108864" })
    );
    let deadline = |spec: &Value| spec["activeDeadlineSeconds"].as_u64();
    let extended =
        observed.wait_for(|observed| deadline(&observed.patch["spec"]) > deadline(&spec));
    assert!(
        timeout(TIMEOUT, extended).await.is_ok(),
        "the Job's deadline should be extended with the lease"
    );
    kubernetes.send_modify(|kubernetes| {
        kubernetes.state = Some(json!({ "terminated": { "exitCode": 4 } }))
    });
    assert_eq!(fixture.finished().await.exit_code, Some(4));
    assert_eq!(observed.borrow().job, None);

    fixture.submit(container("a", "work"));
    fixture.wait_until("the pod's log", |node| node.stdout == "up\n").await;
    agent.signal(Signal::KILL);
    let deleted = observed.wait_for(|observed| observed.job.is_none() && observed.state.is_none());
    assert!(
        timeout(TIMEOUT, deleted).await.is_ok(),
        "the Job should be deleted when its agent dies"
    );
}

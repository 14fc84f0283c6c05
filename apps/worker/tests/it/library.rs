//! Tests of the library with Rust handlers.

use std::time::Duration;

use boomerang_core::Resources;
use boomerang_wire::proto::{self, finish_job_request::Outcome};
use boomerang_worker::{Failure, Handlers, Job, Settings, Worker};

use crate::fixture::{Fixture, job};

#[tokio::test]
async fn handlers_succeed_fail_panic_and_are_dropped() {
    let fixture = Fixture::new().await;
    let handlers = Handlers::default()
        .on("echo", async |job: Job| Ok(job.payload()))
        .on("reject", async |_| Err(Failure { permanent: true, .."no".into() }))
        .on("panic", async |_| panic!("on purpose"))
        .on("hang", async |job: Job| {
            job.set_progress("half".into())?;
            std::future::pending().await
        });
    let settings = Settings {
        concurrency: 3,
        capacity: Resources { cpu_millis: 1_000, ..Default::default() },
        heartbeat_interval: Duration::from_millis(100),
        grace: Duration::ZERO,
        load_max: 100,
        ..Default::default()
    };
    let worker = Worker::new(fixture.options.clone(), settings).unwrap();
    let call = |name: &str| {
        job(proto::JobInput { handler: name.into(), payload: "in".into(), ..Default::default() })
    };
    let scenario = async {
        assert_eq!(fixture.run(call("echo")).await.result, "in");
        assert!(fixture.run(call("reject")).await.permanent);
        assert!(fixture.run(call("panic")).await.error.contains("on purpose"));
        fixture.submit(proto::Job {
            resources: Some(proto::Resources { cpu_millis: 300, ..Default::default() }),
            ..call("hang")
        });
        fixture
            .wait_until("progress", |node| {
                node.heartbeats.iter().any(|heartbeat| heartbeat.progress() == b"half")
            })
            .await;
        let poll_params = |poll: &proto::PollQueuesRequest| {
            (poll.slots, poll.wait_ms, poll.free.as_ref().map(|free| free.cpu_millis))
        };
        fixture
            .wait_until("a short poll for the remaining capacity", |node| {
                poll_params(&node.poll) == (2, 500, Some(700))
            })
            .await;
        worker.stop_and_release();
        assert_eq!(fixture.finished().await.outcome(), Outcome::Release);
    };
    tokio::join!(worker.run(handlers), scenario).0.unwrap();
}

#[tokio::test]
async fn pending_report_frees_slot_unless_job_has_concurrency_key() {
    // A worker with one slot holds at most two unreported jobs, or one if it has a key.
    for (concurrency_key, claimed) in [("", &["a", "b"][..]), ("key", &["a"])] {
        let fixture = Fixture::new().await;
        fixture.node.send_modify(|node| node.ignore_reports = true);
        let poll_interval = Duration::from_millis(10);
        let heartbeat_interval = Duration::from_millis(100);
        let settings =
            Settings { concurrency: 1, poll_interval, heartbeat_interval, ..Default::default() };
        let worker = Worker::new(fixture.options.clone(), settings).unwrap();
        let call = |job_id: &str| proto::Job {
            job_id: job_id.into(),
            concurrency_key: concurrency_key.into(),
            ..job(proto::JobInput { handler: "echo".into(), ..Default::default() })
        };
        let scenario = async {
            for job_id in claimed {
                assert_eq!(fixture.run(call(job_id)).await.job_id, *job_id);
            }
            fixture.submit(call("left"));
            fixture.wait_until("three worker heartbeats", |node| node.loads.len() >= 3).await;
            let node = fixture.node.borrow();
            assert_eq!(
                node.poll.slots, 0,
                "the worker should not poll while reports for {claimed:?} are pending"
            );
            assert_eq!(
                node.loads[2].job_ids, claimed,
                "worker heartbeats should list jobs with pending reports"
            );
        };
        tokio::select! {
            result = worker.run(Handlers::default().on("echo", async |job: Job| Ok(job.payload()))) => panic!("{result:?}"),
            () = scenario => {}
        }
    }
}

#[tokio::test]
async fn json_handler_parses_input_and_encodes_result() {
    let fixture = Fixture::new().await;
    let handlers = Handlers::default()
        .on_json("shout", async |_, text: Option<String>| Ok(text.map(|text| text.to_uppercase())));
    let worker = Worker::new(fixture.options.clone(), Settings::default()).unwrap();
    let call = |content_type: &str, payload: &'static str| proto::Job {
        headers: Some(proto::Headers { content_type: content_type.into(), ..Default::default() }),
        ..job(proto::JobInput {
            handler: "shout".into(),
            payload: payload.into(),
            ..Default::default()
        })
    };
    let scenario = async {
        assert_eq!(fixture.run(call("application/json", r#""hi""#)).await.result, r#""HI""#);
        assert_eq!(fixture.run(call("text/plain", "7")).await.result, r#""7""#);
        let report = fixture.run(call("", "")).await;
        assert_eq!((report.outcome(), report.result.len()), (Outcome::Complete, 0));
        let report = fixture.run(call("application/json", "7")).await;
        assert!(report.permanent && report.error.contains("expected a string"), "{report:?}");
    };
    tokio::select! {
        result = worker.run(handlers) => panic!("{result:?}"),
        () = scenario => {}
    }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot load the order")]
struct LoadError(#[source] std::io::Error);

#[tokio::test]
async fn progress_is_sent_early_and_failure_has_a_stack() {
    let fixture = Fixture::new().await;
    let handlers = Handlers::default()
        .on("fail", async |job: Job| {
            job.set_progress("last".into())?;
            Err(LoadError(std::io::Error::other("disk on fire")).into())
        })
        .on_json("succeed", async |job: Job, (): ()| Ok(job.set_progress_json(&100)?))
        .on("panic", async |_| panic!("on purpose"))
        .on("hang", async |job: Job| {
            job.set_progress("half".into())?;
            std::future::pending().await
        });
    // No regular heartbeat is sent during the test.
    let settings = Settings { heartbeat_interval: Duration::from_secs(600), ..Default::default() };
    let worker = Worker::new(fixture.options.clone(), settings).unwrap();
    let call = |name: &str| job(proto::JobInput { handler: name.into(), ..Default::default() });
    let scenario = async {
        let stack = fixture.run(call("fail")).await.stack;
        assert!(
            stack.contains("library.rs") && stack.ends_with("caused by: disk on fire"),
            "{stack}"
        );
        assert_eq!(fixture.node.borrow().heartbeats[0].progress(), b"last");
        assert_eq!(fixture.run(call("succeed")).await.outcome(), Outcome::Complete);
        assert_eq!(fixture.node.borrow().heartbeats[0].progress(), b"100");
        let stack = fixture.run(call("panic")).await.stack;
        assert!(stack.contains("library.rs") && stack.lines().count() > 5, "{stack}");
        fixture.submit(call("hang"));
        fixture
            .wait_until("progress", |node| {
                node.heartbeats.iter().any(|heartbeat| heartbeat.progress() == b"half")
            })
            .await;
    };
    tokio::select! {
        result = worker.run(handlers) => panic!("{result:?}"),
        () = scenario => {}
    }
}

#[tokio::test]
async fn handlers_are_registered_and_other_jobs_are_released() {
    // A name of this size exceeds the server's limit, so the worker registers no handlers.
    let long_name = "x".repeat(16 << 10);
    for (name, registered) in [("echo", &["echo"][..]), (long_name.as_str(), &[])] {
        let fixture = Fixture::new().await;
        let handlers = Handlers::default().on(name, async |job: Job| Ok(job.payload()));
        let worker = Worker::new(fixture.options.clone(), Settings::default()).unwrap();
        let unknown = job(proto::JobInput { handler: "new".into(), ..Default::default() });
        let report = tokio::select! {
            result = worker.run(handlers) => panic!("{result:?}"),
            report = fixture.run(unknown) => report,
        };
        assert_eq!((report.outcome(), report.delay_ms), (Outcome::Release, Some(5_000)));
        assert_eq!(report.error, "this worker has no handler 'new'");
        assert_eq!(fixture.node.borrow().profile.as_ref().unwrap().handlers, registered);
    }
}

#[tokio::test]
async fn overloaded_worker_takes_only_jobs_without_resources() {
    let fixture = Fixture::new().await;
    let dir = fixture.dir.path();
    let set_available_kib = |kib: u32| {
        let meminfo = format!("MemTotal: 1000 kB\nMemAvailable: {kib} kB\n");
        std::fs::write(dir.join("meminfo"), meminfo).unwrap();
    };
    set_available_kib(50);
    std::fs::write(dir.join("stat"), "cpu  0 0 0 9 0 0 0 0\ncpu0 0\n").unwrap();
    let settings = Settings {
        capacity: Resources { cpu_millis: 1_000, memory_bytes: 2_000, ..Default::default() },
        proc_dir: Some(dir.to_owned()),
        poll_interval: Duration::from_millis(20),
        ..Default::default()
    };
    let worker = Worker::new(fixture.options.clone(), settings).unwrap();
    let offers = async |expected: (u32, u64)| {
        let is_offered = |free: &proto::Resources| (free.cpu_millis, free.memory_bytes) == expected;
        fixture.wait_until("a poll", |node| node.poll.free.as_ref().is_some_and(is_offered)).await;
    };
    let light = job(proto::JobInput::default());
    let resources = Some(proto::Resources { cpu_millis: 1, ..Default::default() });
    let heavy = proto::Job { resources, ..light.clone() };
    let scenario = async {
        offers((0, 0)).await;
        assert_eq!(fixture.node.borrow().loads[0].memory_bytes, 950 << 10);
        assert_eq!(fixture.run(light).await.outcome(), Outcome::Complete);
        // The fake node ignores the offer, like a poll that began before the load rose.
        assert_eq!(fixture.run(heavy.clone()).await.outcome(), Outcome::Release);
        set_available_kib(500);
        offers((1_000, 2_000)).await;
        assert_eq!(fixture.run(heavy).await.outcome(), Outcome::Complete);
    };
    tokio::select! {
        result = worker.run(Handlers::default().on("", async |job: Job| Ok(job.payload()))) => panic!("{result:?}"),
        () = scenario => {}
    }
}

//! Handlers in Rust.

use std::time::Duration;

use boomerang_task::Resources;
use boomerang_wire::proto::{self, finish_job_request::Outcome};
use boomerang_worker::{Failure, Handlers, Job, Settings, Worker};

use crate::stage::{Stage, job};

#[tokio::test]
async fn handlers_succeed_fail_panic_and_are_dropped() {
    let stage = Stage::new().await;
    let handlers = Handlers::default()
        .on("echo", async |job: Job| Ok(job.payload()))
        .on("refuse", async |_| Err(Failure { permanent: true, .."no".into() }))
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
        ..Default::default()
    };
    let worker = Worker::new(stage.options.clone(), settings).unwrap();
    let call = |name: &str| job(proto::Work { handler: name.into(), payload: "in".into(), ..Default::default() });
    let story = async {
        assert_eq!(stage.run(call("echo")).await.result, "in");
        assert!(stage.run(call("refuse")).await.permanent);
        assert!(stage.run(call("panic")).await.error.contains("on purpose"));
        stage.submit(proto::Job {
            needs: Some(proto::Resources { cpu_millis: 300, ..Default::default() }),
            ..call("hang")
        });
        stage.until("progress", |played| played.beats.iter().any(|beat| beat.progress() == b"half")).await;
        let asks =
            |poll: &proto::PollRequest| (poll.slots, poll.wait_ms, poll.free.as_ref().map(|free| free.cpu_millis));
        stage.until("a short poll for what is left", |played| asks(&played.poll) == (2, 500, Some(700))).await;
        worker.hand_back();
        assert_eq!(stage.finished().await.outcome(), Outcome::Release);
    };
    tokio::join!(worker.run(handlers), story).0.unwrap();
}

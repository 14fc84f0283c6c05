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

#[tokio::test]
async fn a_worker_with_one_slot_takes_one_more_job_while_a_report_is_open_unless_that_frees_a_key() {
    for (concurrency_key, taken) in [("", &["a", "b"][..]), ("key", &["a"])] {
        let stage = Stage::new().await;
        stage.played.send_modify(|played| played.deaf = true);
        let (poll_interval, heartbeat_interval) = (Duration::from_millis(10), Duration::from_millis(100));
        let settings = Settings { concurrency: 1, poll_interval, heartbeat_interval, ..Default::default() };
        let worker = Worker::new(stage.options.clone(), settings).unwrap();
        let call = |job_id: &str| proto::Job {
            job_id: job_id.into(),
            concurrency_key: concurrency_key.into(),
            ..job(proto::Work { handler: "echo".into(), ..Default::default() })
        };
        let story = async {
            for job_id in taken {
                assert_eq!(stage.run(call(job_id)).await.job_id, *job_id);
            }
            stage.submit(call("left"));
            stage.until("three beats of the worker", |played| played.loads.len() >= 3).await;
            let played = stage.played.borrow();
            assert_eq!(played.poll.slots, 0, "it must not poll while the reports of {taken:?} are open");
            assert_eq!(played.loads[2].job_ids, taken, "its beats name them");
        };
        tokio::select! {
            ended = worker.run(Handlers::default().on("echo", async |job: Job| Ok(job.payload()))) => panic!("{ended:?}"),
            () = story => {}
        }
    }
}

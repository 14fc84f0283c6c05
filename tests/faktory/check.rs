//! Runs the scenario described in `tests/faktory/run` with the `faktory` crate.

use std::io;
use std::time::{Duration, SystemTime};

use faktory::{Client, Job, Worker};

fn job(word: &str) -> Job {
    Job::builder("Check").queue("rust").args([word]).retry(0).build()
}

#[tokio::main]
async fn main() -> Result<(), faktory::Error> {
    let mut client = Client::connect().await?;
    let mut later = job("later");
    let due = SystemTime::now() + Duration::from_secs(1);
    later.at = Some(due.into());
    client.enqueue(later).await?;
    client.enqueue(job("fail")).await?;
    assert_eq!(client.enqueue_many([job("one"), job("twö")]).await?, (2, None));
    client.queue_pause(&["rust"]).await?;
    client.queue_resume(&["rust"]).await?;

    let check = move |job: Job| async move {
        match job.args()[0].as_str() {
            Some("one" | "twö") => Ok(()),
            Some("later") if SystemTime::now() >= due - Duration::from_millis(50) => Ok(()),
            _ => Err(io::Error::other("intentional failure, or job delivered early")),
        }
    };
    let mut worker = Worker::builder().register_fn("Check", check).connect().await?;
    for _ in 0..4 {
        while !worker.run_one(0, &["rust"]).await? {}
    }
    let totals = client.current_info().await?.data;
    assert_eq!((totals.total_processed, totals.total_failures), (4, 1));
    Ok(())
}

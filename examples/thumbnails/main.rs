//! Runs a worker, gives it a batch of jobs, and then uses it in a workflow.
//!
//! Usage: `thumbnails HOST:PORT`, with the TCP address of a `boomerang dev` node.

use std::error::Error;
use std::time::Duration;

use boomerang_client::api::{self, JobState, NewJob, NewRun};
use boomerang_client::{Client, Credentials, Options};
use boomerang_worker::{Failure, Handlers, Job, Settings, Worker};
use serde::{Deserialize, Serialize};

const QUEUE: &str = "example-thumbnails";
const TIMEOUT: Duration = Duration::from_secs(60);

// ANCHOR: handler
#[derive(Serialize, Deserialize)]
struct Image {
    file: String,
}

async fn resize(job: Job, image: Image) -> Result<String, Failure> {
    let Some(name) = image.file.strip_suffix(".png") else {
        return Err(Failure { permanent: true, ..Failure::new("not an image") });
    };
    job.log(format!("resizing {}", image.file)).await;
    Ok(format!("{name}-small.png"))
}
// ANCHOR_END: handler

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1).ok_or("usage: thumbnails HOST:PORT")?;
    // ANCHOR: connect
    let credentials = Credentials::Password { client_id: "admin".parse()?, password: "".into() };
    let options = Options::new(vec![address], credentials);
    let client = Client::connect(options.clone()).await?;
    // ANCHOR_END: connect

    // ANCHOR: worker
    let settings = Settings { queues: vec![QUEUE.parse()?], concurrency: 4, ..Default::default() };
    let worker = Worker::new(options, settings)?;
    let work = worker.run(Handlers::default().on_json("resize", resize));
    let produce = async {
        let result = produce(&client).await;
        worker.stop();
        result
    };
    tokio::try_join!(async { Ok(work.await?) }, produce)?;
    // ANCHOR_END: worker
    Ok(())
}

async fn produce(client: &Client) -> Result<(), Box<dyn Error>> {
    // ANCHOR: create
    let mut jobs = Vec::new();
    for file in ["cat.png", "notes.txt"] {
        jobs.push(NewJob {
            queue: Some(QUEUE.into()),
            handler: Some("resize".into()),
            payload: api::json(&Image { file: file.into() })?,
            timeout: Some(Duration::from_secs(30).into()),
            ..Default::default()
        });
    }
    for created in client.create_jobs(jobs).await? {
        let job = client.wait_for_job(&created?.id, TIMEOUT).await?;
        let report = job.last_attempt.ok_or("no worker claimed the job")?.report;
        print!("{}", report.log_tail);
        match job.state {
            JobState::Succeeded => println!("wrote {}", api::from_json::<String>(&report.result)?),
            state => println!("{state:?} after {} attempt: {}", job.attempt, report.error),
        }
    }
    // ANCHOR_END: create

    // ANCHOR: workflow
    client.put_workflow("example-album", include_str!("album.yaml"), None).await?;
    let input = api::json(&serde_json::json!({ "files": ["sea.png", "sky.png"] }))?;
    let run = NewRun { workflow: "example-album".into(), input, ..Default::default() };
    let created = client.create_run(run).await?;
    let run = client.wait_for_run(&created.id, TIMEOUT).await?;
    println!("album {:?}: {:?}", run.state, api::from_json::<Vec<String>>(&run.output)?);
    // ANCHOR_END: workflow
    Ok(())
}

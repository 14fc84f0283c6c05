//! `boomerang-bench backlog`: the uneven data set on which `tests/runbooks` runs maintenance.
//!
//! `load` and `list` print the same line for an item, so comparing their output shows what is lost.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::time::Instant;

use futures::future::try_join_all;

use super::args::BacklogCommand;
use super::callback;
use super::deliveries::{Arrivals, DueTimes};
use super::load::{self, Payloads, RegistrationStats, RequestSpec, now_ms};
use super::progress::Progress;
use super::work::Producer;
use boomerang_client::api::{Listing, QueueSettings};
use boomerang_client::{Client, ClientError, Options};
use boomerang_core::{ItemId, Protocol};
use boomerang_wire::proto::{self, finish_job_request::Outcome, job::State};
use boomtool::{Global, ToolError, note};

/// This name hashes to a slot that migrates when 2 shards grow to 3, and when 4 grow to 16.
pub(super) const LARGE_QUEUE: &str = "large";
const SUSPENDED_QUEUE: &str = "suspended";
const FAILED_QUEUE: &str = "failed";
/// Keeps each shard well below the default limit on dead letters.
const FAILED_QUEUE_PARTITIONS: u32 = 4;

pub(super) const JOB_BYTES: usize = 1_024;
const TASK_BYTES: usize = 100;
/// There is one suspended job and one dead letter for this many jobs of the large queue.
const JOBS_PER_SUSPENDED: u64 = 20;
/// The tasks are due from one month to two months after they are loaded.
const MONTH_MS: u64 = 30 * 24 * 3_600_000;
const PAGE_SIZE: u32 = 1_000;

pub(super) async fn run(command: BacklogCommand, global: &Global) -> Result<(), ToolError> {
    let callback = Some(callback(Protocol::Tcp, "127.0.0.1:1")?);
    let client = Client::connect(Options { callback, ..global.options()? }).await?;
    match command {
        BacklogCommand::Load { size } => Box::pin(load(&client, size)).await,
        BacklogCommand::List => Box::pin(list(&client)).await,
        BacklogCommand::Shard => print_shard(&client).await,
    }
}

async fn load(client: &Client, size: u64) -> Result<(), ToolError> {
    let progress = || Progress::start(false, Arc::new(Arrivals::with_capacity(0)));
    let producer = Producer::new(client.clone(), JOB_BYTES, progress());
    print_created("job", producer.submit(LARGE_QUEUE, size, DueTimes::In(0)).await)?;

    let payloads = Arc::new(Payloads::new(TASK_BYTES));
    let spec = RequestSpec { inflight: 4, batch: 500, idempotency_keys: false, payloads };
    let due_times =
        DueTimes::Spread { first_ms: now_ms() + MONTH_MS, spread_ms: MONTH_MS, tasks: size };
    let clients = std::slice::from_ref(client);
    let tasks = load::register(clients, &spec, size, due_times, &Arc::new(progress())).await;
    print_created("task", tasks)?;

    let count = size.div_ceil(JOBS_PER_SUSPENDED);
    let partitions = Some(FAILED_QUEUE_PARTITIONS);
    client.put_queue(FAILED_QUEUE, QueueSettings { partitions, ..Default::default() }).await?;
    for (kind, queue, outcome) in [
        ("suspended", SUSPENDED_QUEUE, Outcome::Suspend),
        ("dead-letter", FAILED_QUEUE, Outcome::Fail),
    ] {
        print_created(kind, producer.submit(queue, count, DueTimes::In(0)).await)?;
        end_attempts(client, queue, count, outcome).await?;
    }
    Ok(())
}

fn print_created(kind: &str, stats: RegistrationStats) -> Result<(), ToolError> {
    if !stats.failures.is_empty() {
        return Err(ToolError::Failed(format!("cannot load '{kind}': {:?}", stats.failures)));
    }
    let count = stats.acknowledged.len();
    note(&format!("created {count} of '{kind}' in {:.1?}", stats.elapsed));
    print_items(kind, stats.acknowledged.iter().map(|(id, _)| id))
}

fn print_items(kind: &str, ids: impl IntoIterator<Item = impl ToString>) -> Result<(), ToolError> {
    let mut out = BufWriter::new(io::stdout().lock());
    ids.into_iter()
        .try_for_each(|id| writeln!(out, "{kind} {}", id.to_string()))
        .and_then(|()| out.flush())
        .map_err(|source| ToolError::Write { path: "standard output".into(), source })
}

/// Claims `count` jobs, and suspends each one or fails it permanently.
async fn end_attempts(
    client: &Client,
    queue: &str,
    mut count: u64,
    outcome: Outcome,
) -> Result<(), ToolError> {
    let poll = proto::PollQueuesRequest {
        queues: vec![queue.to_owned()],
        worker_id: "backlog".into(),
        slots: 256,
        wait_ms: 5_000,
        free: None,
        prefetch: false,
    };
    while count > 0 {
        let leases = client.call(poll.clone()).await?.leases;
        count = count.saturating_sub(leases.len() as u64);
        try_join_all(leases.into_iter().map(|lease| end_attempt(client, lease, outcome))).await?;
    }
    Ok(())
}

async fn end_attempt(
    client: &Client,
    lease: proto::Lease,
    outcome: Outcome,
) -> Result<(), ClientError> {
    let job_id = lease.job.map(|job| job.job_id).unwrap_or_default();
    let mut finish = proto::FinishJobRequest {
        job_id: job_id.clone(),
        token: lease.token.clone(),
        outcome: outcome.into(),
        ..Default::default()
    };
    if outcome == Outcome::Suspend {
        let sleep = proto::NewJobStep {
            kind: proto::job_step::Kind::Sleep.into(),
            name: "month".into(),
            delay_ms: Some(MONTH_MS),
            ..Default::default()
        };
        let steps = vec![sleep];
        client.call(proto::RecordJobStepsRequest { job_id, token: lease.token, steps }).await?;
    } else {
        finish.permanent = true;
        finish.error = "failed on purpose".into();
    }
    client.call(finish).await.map(drop)
}

/// Reads the items themselves, because the server's counters would not show a lost row.
async fn list(client: &Client) -> Result<(), ToolError> {
    print_all("job", jobs(client, LARGE_QUEUE, State::Any)).await?;
    print_all("suspended", jobs(client, SUSPENDED_QUEUE, State::Waiting)).await?;

    let scheduled_after = now_ms() + MONTH_MS / 2;
    let tasks = client.listing(
        move |limit, next_token| proto::ListTasksRequest {
            scheduled_after,
            finished: Some(false),
            limit,
            next_token,
            ..Default::default()
        },
        |page| (page.tasks.into_iter().map(|task| task.task_id).collect(), page.next_token),
    );
    print_all("task", tasks).await?;

    let dead_letters = client.listing(
        |limit, next_token| proto::ListDeadLettersRequest {
            limit,
            next_token,
            ids_only: true,
            ..Default::default()
        },
        |page| {
            // A dead letter's ID is its job's ID, followed by `@` and a suffix.
            let ids = page.dead_letters.iter().filter_map(|it| it.dead_letter_id.split('@').next());
            (ids.map(str::to_owned).collect(), page.next_token)
        },
    );
    print_all("dead-letter", dead_letters).await
}

/// Lists the IDs of the unfinished jobs whose payloads have the size that was submitted.
fn jobs(client: &Client, queue: &'static str, state: State) -> Listing<String> {
    client.listing(
        move |limit, next_token| proto::ListJobsRequest {
            queue: queue.to_owned(),
            state: state.into(),
            finished: Some(false),
            with_input: true,
            limit,
            next_token,
            ..Default::default()
        },
        |page| {
            let has_payload = |job: &proto::Job| {
                job.input.as_ref().is_some_and(|input| input.payload.len() == JOB_BYTES)
            };
            let ids = page.jobs.into_iter().filter(has_payload).map(|job| job.job_id);
            (ids.collect(), page.next_token)
        },
    )
}

async fn print_all(kind: &str, ids: Listing<String>) -> Result<(), ToolError> {
    let started_at = Instant::now();
    let ids = ids.page_size(PAGE_SIZE).all().await?;
    note(&format!("listed {} of '{kind}' in {:.1?}", ids.len(), started_at.elapsed()));
    print_items(kind, ids)
}

async fn print_shard(client: &Client) -> Result<(), ToolError> {
    let Some(id) = jobs(client, LARGE_QUEUE, State::Any).next().await? else {
        return Err(ToolError::Failed(format!("the queue '{LARGE_QUEUE}' has no jobs")));
    };
    println!("{}", client.slots().await?.shard_of(id.parse::<ItemId>()?.slot()));
    Ok(())
}

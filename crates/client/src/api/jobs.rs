//! Jobs and their logs.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_model::DEFAULT_QUEUE;
use boomerang_wire::proto::{self, CreateJobsRequest, ReadJobLogRequest};
use prost::Message;
use tokio::time::sleep;

use super::{
    Job, JobAttempt, JobChange, JobCreated, JobSignal, JobState, Listing, LogChunk, NewJob,
    POLL_INTERVAL, Rescheduled, Result, Timestamp, convert_all, long_poll, required,
    wait_until_finished,
};
use crate::batch::{check_count, checked};
use crate::{Client, ClientError, Code, Invalid};

/// A job that is ready to be sent.
#[derive(Clone)]
struct PreparedJob {
    message: proto::NewJob,
    /// The job has no key and a generated idempotency key. A duplicate can then only come from the
    /// client's own retry, and is not reported to the caller.
    is_unique: bool,
}

impl Client {
    /// Creates a job. Returns once a quorum has it on disk.
    pub async fn create_job(&self, job: NewJob) -> Result<JobCreated> {
        let (queue, job) = self.prepare_job(job)?;
        self.submit_job(&queue, job).await
    }

    /// Creates any number of jobs, in as few requests as possible. The jobs of each queue keep
    /// their order. Each job is stored independently and has its own result, in input order. The
    /// call itself fails only if a job fails client-side validation, and then nothing was sent.
    pub async fn create_jobs(&self, jobs: Vec<NewJob>) -> Result<Vec<Result<JobCreated>>> {
        let mut queues = BTreeMap::<String, Vec<_>>::new();
        for (index, job) in jobs.into_iter().enumerate() {
            let (queue, job) =
                self.prepare_job(job).map_err(|error| error.within(&format!("jobs[{index}]")))?;
            queues.entry(queue).or_default().push((index, job));
        }
        let mut results = BTreeMap::new();
        for (queue, jobs) in queues {
            for batch in self.batches(jobs, |(_, job)| job.message.encoded_len()) {
                let (indexes, jobs): (Vec<usize>, Vec<_>) = batch.into_iter().unzip();
                let deadline = self.router.seed().deadline();
                let submit = |jobs| self.submit_jobs(&queue, jobs);
                match submit(jobs.clone()).await {
                    Ok(stored) => {
                        let stored = self.retry_overloaded(&jobs, stored, deadline, submit).await;
                        results.extend(indexes.into_iter().zip(stored));
                    }
                    // One invalid job makes the node reject the whole request.
                    Err(error) if error.code() == Some(Code::InvalidRequest) => {
                        for (index, job) in indexes.into_iter().zip(jobs) {
                            results.insert(index, self.submit_job(&queue, job).await);
                        }
                    }
                    Err(error) => {
                        results
                            .extend(indexes.into_iter().map(|index| (index, Err(error.clone()))));
                    }
                }
            }
        }
        Ok(results.into_values().collect())
    }

    /// Also returns the job's queue.
    fn prepare_job(&self, mut job: NewJob) -> std::result::Result<(String, PreparedJob), Invalid> {
        let queue = job.queue.take().unwrap_or_else(|| DEFAULT_QUEUE.to_owned());
        queue.parse::<boomerang_core::QueueName>()?;
        let mut message = job.into_message("")?;
        self.add_traceparent(&mut message.headers);
        let is_unique =
            self.add_idempotency_key(&mut message.idempotency_key) && message.key.is_empty();
        Ok((queue, PreparedJob { message, is_unique }))
    }

    async fn submit_job(&self, queue: &str, job: PreparedJob) -> Result<JobCreated> {
        let stored = self.submit_jobs(queue, vec![job]).await;
        stored.map_err(|error| error.strip_path("jobs[0]"))?.remove(0)
    }

    /// Returns exactly one result per job.
    async fn submit_jobs(
        &self,
        queue: &str,
        jobs: Vec<PreparedJob>,
    ) -> Result<Vec<Result<JobCreated>>> {
        let (jobs, unique): (Vec<_>, Vec<_>) =
            jobs.into_iter().map(|job| (job.message, job.is_unique)).unzip();
        let stored =
            self.call_converted(CreateJobsRequest { queue: queue.to_owned(), jobs }).await?.jobs;
        check_count(stored.len(), unique.len())?;
        let results = stored.into_iter().zip(unique).map(|(job, is_unique)| {
            let job = checked(job).map_err(ClientError::with_api_names::<CreateJobsRequest>)?;
            Ok(JobCreated { duplicate: job.duplicate && !is_unique, ..job.into() })
        });
        Ok(results.collect())
    }

    /// Waits until a job has finished or `timeout` has elapsed, and returns the job in either case.
    /// `Duration::MAX` waits indefinitely.
    pub async fn wait_for_job(&self, id: &str, timeout: Duration) -> Result<Job> {
        let read = |id, wait_ms| self.fetch_job(id, false, wait_ms);
        let unfinished_id = |job: &proto::Job| {
            (!JobState::from(job.state()).is_finished()).then(|| job.job_id.clone())
        };
        Ok(wait_until_finished(id, timeout, read, unfinished_id).await?.into())
    }

    /// Returns a job's attempts, newest first.
    pub async fn list_job_attempts(&self, id: &str) -> Result<Vec<JobAttempt>> {
        Ok(convert_all(self.fetch_job(id.to_owned(), true, 0).await?.attempts))
    }

    async fn fetch_job(
        &self,
        job_id: String,
        all_attempts: bool,
        wait_ms: u64,
    ) -> Result<proto::Job> {
        required(
            self.call_converted(proto::GetJobRequest { job_id, all_attempts, wait_ms }).await?.job,
        )
    }

    /// Changes a job that waits for an attempt. To change only the due time, pass a `Duration` from
    /// now or a `SystemTime`.
    pub async fn update_job(&self, id: &str, change: impl Into<JobChange>) -> Result<Rescheduled> {
        let request = change.into().into_message(id.to_owned())?;
        Ok(Rescheduled { due: Timestamp(self.call_converted(request).await?.due_ms) })
    }

    /// Sends a signal to an unfinished job. It is stored until the job waits for it. In a cluster,
    /// a signal to a job ID is retried after a lost response, and is still stored only once.
    pub async fn signal_job(&self, id: &str, name: &str, signal: JobSignal) -> Result<()> {
        let mut request = proto::SignalJobRequest {
            job_id: id.to_owned(),
            signal: name.to_owned(),
            ..signal.into_message()
        };
        self.add_idempotency_key(&mut request.idempotency_key);
        self.call_converted(request).await.map(drop)
    }

    /// Reads the log of the attempt with this `claim` number, or else of the latest attempt. With
    /// `follow`, the listing waits for more output until the attempt ends.
    pub async fn read_job_log(
        &self,
        id: &str,
        claim: Option<u32>,
        follow: bool,
    ) -> Result<Listing<LogChunk>> {
        // Resolve a key once, because it can pass to another job while the log is being read.
        let job_id = self.fetch_job(id.to_owned(), false, 0).await?.job_id;
        let client = self.clone();
        let wait = if follow { Duration::MAX } else { Duration::ZERO };
        // The cursor is `CLAIM:OFFSET`. Claim 0 means the latest in a request, and none in a
        // response.
        Ok(Listing::new(format!("{}:0", claim.unwrap_or(0)), move |_, cursor| {
            let client = client.clone();
            let job_id = job_id.clone();
            async move {
                let (claim, offset) =
                    parse_log_cursor(&cursor).expect("the client wrote the cursor");
                let request = ReadJobLogRequest { job_id, claim, offset, ..Default::default() };
                let read = |wait_ms| {
                    client.call_converted(ReadJobLogRequest { wait_ms, ..request.clone() })
                };
                let page = long_poll(wait, read).await?;
                let next = if page.ended || (page.chunks.is_empty() && !follow) {
                    None
                } else if page.claim == 0 {
                    Some(cursor)
                } else {
                    Some(format!("{}:{}", page.claim, page.next_offset))
                };
                if page.chunks.is_empty() && next.is_some() {
                    sleep(POLL_INTERVAL).await;
                }
                Ok((convert_all(page.chunks), next))
            }
        }))
    }
}

fn parse_log_cursor(cursor: &str) -> Option<(u32, u64)> {
    let (claim, offset) = cursor.split_once(':')?;
    Some((claim.parse().ok()?, offset.parse().ok()?))
}

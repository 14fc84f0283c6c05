//! A range of the log of one run, as soon as there is something in it.

use std::sync::Arc;
use std::time::Duration;

use boomerang_wire::proto::{GetJobRequest, Job, LogChunk, ReadLogRequest, ReadLogResponse, run};
use bytes::Bytes;
use tokio::time::Instant;

use crate::auth::sessions::Session;
use crate::jobs::logs::{BYTES_MAX, LogId, length, replicas};
use crate::jobs::{JobService, read};
use crate::operation::{Attended, Operation, Respond};
use crate::problem::Problem;
use crate::routing::pages::page_bytes;

/// How late a reader that waits learns that a run has begun or ended. New bytes wake it at once.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// More than a chunk takes in an answer besides its data.
const CHUNK_BYTES: usize = 64;

impl Operation<JobService> for ReadLogRequest {
    async fn here(self, service: &Arc<JobService>, session: Arc<Session>, respond: Respond<Self>) {
        respond(Box::pin(read(service.clone(), session, self)).await);
    }

    fn attended(self, service: &Arc<JobService>, session: &Arc<Session>) -> Result<Attended<Self>, Self> {
        Ok(Box::pin(read(service.clone(), session.clone(), self)))
    }

    fn answer_bytes_max(&self, frame_bytes_max: usize) -> usize {
        frame_bytes_max
    }
}

async fn read(
    service: Arc<JobService>,
    session: Arc<Session>,
    mut request: ReadLogRequest,
) -> Result<ReadLogResponse, Problem> {
    crate::jobs::wait(request.wait_ms)?;
    // Any node answers this, so nobody is redirected to the leader of the job.
    let session = Arc::new(Session::of_node(session.caller.clone(), None, session.limits));
    let until = Instant::now() + Duration::from_millis(request.wait_ms);
    loop {
        let (answer, log) = look(&service, &session, &request).await?;
        let wait = until.saturating_duration_since(Instant::now()).min(LOOK_EVERY);
        if answer.ended || !answer.chunks.is_empty() || wait.is_zero() {
            return Ok(answer);
        }
        match log {
            Some(log) => {
                // The offset is one of this run, also when another begins meanwhile.
                request.run = log.run;
                replicas::wait(&service, &log, request.offset, wait).await;
            }
            None => tokio::time::sleep(wait).await,
        }
    }
}

/// The job, with the run that is asked for if that is still kept.
async fn job_of(service: &Arc<JobService>, session: &Arc<Session>, request: &ReadLogRequest) -> Result<Job, Problem> {
    let get = |all_runs| GetJobRequest { job_id: request.job_id.clone(), all_runs, ..Default::default() };
    let job = Box::pin(read::get(service, session, get(false))).await?;
    if job.runs.first().is_some_and(|last| (1..last.number).contains(&request.run)) {
        return Box::pin(read::get(service, session, get(true))).await;
    }
    Ok(job)
}

/// The answer as of now, and the log if its run has begun.
async fn look(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    request: &ReadLogRequest,
) -> Result<(ReadLogResponse, Option<LogId>), Problem> {
    let id = read::job_id(&request.job_id)?;
    // Before the bytes: if the run has ended by now, all of them are stored.
    let Job { queue, runs, headers, ended_ms, .. } = job_of(service, session, request).await?;
    let mut answer = ReadLogResponse {
        offset: request.offset,
        next_offset: request.offset,
        correlation_id: headers.unwrap_or_default().correlation_id,
        ..Default::default()
    };
    let Some(last) = runs.first().map(|last| last.number).filter(|last| request.run <= *last) else {
        return Ok((ReadLogResponse { ended: ended_ms > 0, ..answer }, None));
    };
    answer.run = if request.run == 0 { last } else { request.run };
    let run = runs.into_iter().find(|run| run.number == answer.run).unwrap_or_default();
    let tail = (run.state() != run::State::Running).then_some(run.log_tail);
    let log = LogId { queue: (session.caller.owner.namespace, queue.parse()?), job: id, run: answer.run };
    let limit = if request.limit_bytes == 0 { BYTES_MAX } else { BYTES_MAX.min(request.limit_bytes as usize) };
    fill(service, &log, limit, tail, &mut answer).await?;
    Ok((answer, Some(log)))
}

/// Adds bytes up to the limit, the next gap or the end. A run has a `tail`, perhaps an empty one, once it has ended.
async fn fill(
    service: &JobService,
    log: &LogId,
    limit: usize,
    tail: Option<Bytes>,
    answer: &mut ReadLogResponse,
) -> Result<(), Problem> {
    let half = page_bytes(&service.node) / 2;
    let (mut left, chunks_max) = (limit.min(half), half / CHUNK_BYTES);
    while left > 0 && answer.chunks.len() < chunks_max {
        let mut piece = replicas::read(service, log, answer.next_offset, left).await?;
        if piece.chunks.is_empty() {
            answer.ended = tail.is_some();
            let has_nothing = !piece.known && answer.chunks.is_empty();
            if let Some(tail) = tail.filter(|tail| has_nothing && answer.offset < tail.len() as u64) {
                let end = tail.len().min(answer.offset as usize + left);
                answer.chunks.push(LogChunk { data: tail.slice(answer.offset as usize..end), stderr: false });
                (answer.next_offset, answer.ended) = (end as u64, end == tail.len());
            }
            break;
        }
        if answer.chunks.is_empty() {
            answer.offset = piece.offset;
        } else if piece.offset != answer.next_offset {
            break;
        }
        piece.chunks.truncate(chunks_max - answer.chunks.len());
        let bytes = length(&piece.chunks);
        left = left.saturating_sub(bytes);
        answer.next_offset = piece.offset + bytes as u64;
        answer.chunks.extend(piece.chunks);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use boomerang_task::Role;
    use boomerang_wire::problems::Code;
    use boomerang_wire::proto;
    use boomerang_wire::proto::AppendLogRequest;
    use boomerang_wire::proto::finish_job_request::Outcome;
    use prost::Message;

    use super::*;
    use crate::test_util::{DISK, TestNode, check};

    /// A node with one job that runs.
    struct Running {
        rig: TestNode,
        worker: Arc<Session>,
        queue: String,
        job_id: String,
        token: String,
    }

    impl Running {
        async fn start() -> Self {
            let rig = TestNode::start().await;
            let (queue, worker) = (rig.queue_here(), rig.with_role(Role::Worker));
            let work = Some(proto::Work { handler: "talk".into(), ..Default::default() });
            let jobs = vec![proto::NewJob { work, ..Default::default() }];
            let submitted = rig.ask(&rig.client(), proto::SubmitJobsRequest { queue: queue.clone(), jobs }).await;
            let job_id = submitted.unwrap().jobs.remove(0).job_id;
            let mut job = Self { rig, worker, queue, job_id, token: String::new() };
            job.claim().await;
            job
        }

        async fn claim(&mut self) {
            let queues = vec![self.queue.clone()];
            let poll = proto::PollRequest { queues, worker_id: "w".into(), wait_ms: 5_000, ..Default::default() };
            self.token = self.rig.ask(&self.worker, poll).await.unwrap().leases.remove(0).token;
        }

        async fn finish(&self, outcome: Outcome) {
            let (job_id, token, outcome) = (self.job_id.clone(), self.token.clone(), outcome.into());
            let log_tail = "the tail".into();
            let finish = proto::FinishJobRequest { job_id, token, outcome, log_tail, ..Default::default() };
            self.rig.ask(&self.worker, finish).await.unwrap();
        }

        /// Each `|` changes between standard output and standard error.
        fn appending(&self, offset: u64, text: &str) -> AppendLogRequest {
            let parts = text.split('|').zip([false, true].into_iter().cycle());
            let chunks = parts.map(|(text, stderr)| LogChunk { data: text.to_owned().into(), stderr }).collect();
            AppendLogRequest { job_id: self.job_id.clone(), token: self.token.clone(), offset, chunks }
        }

        async fn append(&self, offset: u64, text: &str) {
            self.rig.ask(&self.worker, self.appending(offset, text)).await.unwrap();
        }

        /// The answer as run, range, text with standard error in brackets, and `$` if nothing follows.
        async fn read(&self, run: u32, offset: u64, limit_bytes: u32, wait_ms: u64) -> String {
            let request = ReadLogRequest { job_id: self.job_id.clone(), run, offset, limit_bytes, wait_ms };
            let answer = self.rig.ask(&self.rig.client(), request).await.unwrap();
            assert!(answer.encoded_len() < page_bytes(&self.rig.node), "the answer does not fit into a frame");
            assert_eq!(answer.correlation_id, self.job_id);
            let mut shown = format!("{} {}..{} ", answer.run, answer.offset, answer.next_offset);
            for chunk in &answer.chunks {
                let text = std::str::from_utf8(&chunk.data).unwrap();
                shown.extend(if chunk.stderr { ["[", text, "]"] } else { ["", text, ""] });
            }
            shown + if answer.ended { "$" } else { "" }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_run_is_read_by_range_or_from_its_tail() {
        let mut job = Running::start().await;
        job.append(0, "ab|cd").await;
        job.append(2, "|XX|ef").await;
        job.append(10, "z").await;
        job.finish(Outcome::Release).await;
        job.claim().await;
        assert_eq!(job.read(0, 0, 0, 0).await, "2 0..0 ");
        assert_eq!(job.read(3, 0, 0, 700).await, "0 0..0 ");
        job.finish(Outcome::Complete).await;
        for (run, offset, limit, expected) in [
            (1, 0, 0, "1 0..6 ab[cd]ef"),
            (1, 1, 2, "1 1..3 b[c]"),
            (1, 6, 0, "1 10..11 z$"),
            (1, 11, 0, "1 11..11 $"),
            (0, 0, 4, "2 0..4 the "),
            (0, 4, 0, "2 4..8 tail$"),
            (3, 0, 0, "0 0..0 $"),
        ] {
            assert_eq!(job.read(run, offset, limit, 0).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_waits_for_bytes_and_for_the_end() {
        let job = Running::start().await;
        let (began, mut read) = (Instant::now(), Box::pin(job.read(0, 0, 0, 9_000)));
        tokio::time::timeout(LOOK_EVERY / 5, &mut read).await.expect_err("the reader waits for bytes");
        job.append(0, "hi").await;
        assert_eq!(read.await, "1 0..2 hi");
        assert!(began.elapsed() < LOOK_EVERY, "the append did not wake the reader");
        let mut read = Box::pin(job.read(0, 2, 0, 9_000));
        tokio::time::timeout(LOOK_EVERY / 5, &mut read).await.expect_err("the reader waits for the end");
        job.finish(Outcome::Complete).await;
        assert_eq!(read.await, "1 2..2 $");
        assert!(began.elapsed() < 3 * LOOK_EVERY, "the reader has sat out its wait");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_of_tiny_chunks_fits_into_a_frame() {
        let job = Running::start().await;
        job.append(0, &"a|".repeat(200_000)).await;
        assert!(job.read(0, 0, 0, 0).await.contains("a[a]a[a]"));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_holder_of_the_lease_appends_and_only_within_bounds() {
        let job = Running::start().await;
        let (rig, worker, good) = (&job.rig, &job.worker, || job.appending(0, "x"));
        for (name, session, request, code, text) in [
            ("another token", worker, AppendLogRequest { token: "0.0".into(), ..good() }, Code::StaleLease, "token"),
            ("another client", &rig.admin(), good(), Code::StaleLease, "token"),
            ("too long", worker, job.appending(0, &"x".repeat(BYTES_MAX + 1)), Code::InvalidRequest, "chunks"),
            ("too far", worker, job.appending(u64::MAX, "x"), Code::InvalidRequest, "offset"),
        ] {
            check(name, &rig.refusal(session, request).await, code, text);
        }
        let read = ReadLogRequest { job_id: job.job_id.clone(), ..Default::default() };
        check("a stranger reads", &rig.refusal(&rig.stranger(), read).await, Code::NotFound, "");
        rig.let_disk_run_low();
        check("a low disk", &rig.refusal(worker, good()).await, Code::Overloaded, DISK);
        rig.let_disk_be();
        job.finish(Outcome::Complete).await;
        check("after the end", &rig.refusal(worker, good()).await, Code::StaleLease, "token");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_waited_for_once() {
        let mut job = Running::start().await;
        job.rig = job.rig.with_another_node();
        job.append(0, "a").await;
        let began = Instant::now();
        job.append(1, "b").await;
        assert_eq!(job.read(0, 0, 0, 0).await, "1 0..2 ab");
        assert!(began.elapsed() < Duration::from_millis(100), "it was waited for again: {:?}", began.elapsed());
    }
}

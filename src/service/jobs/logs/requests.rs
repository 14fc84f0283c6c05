//! Appends to and reads an attempt's log for a client.
//!
//! An attempt is identified by its `claim` number, which starts at 1. In a request, 0 means the
//! latest attempt. A job lists its attempts newest first.

use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{Fence, Role, Roles};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{
    AppendJobLogRequest, AppendJobLogResponse, GetJobRequest, Job, LogChunk, ReadJobLogRequest,
    ReadJobLogResponse, job_attempt,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::local::check_append;
use super::{BYTES_MAX, LogId, length, replicas};
use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::keys::KeyTarget;
use crate::jobs::{keys, read};
use crate::node::Node;
use crate::problem::Problem;
use crate::response::Respond;
use crate::routing::pages::page_bytes;

/// Estimated memory of an in-progress append, excluding its chunks.
const REQUEST_OVERHEAD_BYTES: usize = 16 * 1024;
/// How often a waiting reader checks whether the attempt has started or ended. New log data wakes
/// the reader immediately.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Upper bound on a chunk's size in a response, excluding its data.
const CHUNK_OVERHEAD_BYTES: usize = 64;

/// Appends to an attempt's log on behalf of the lease holder.
pub(crate) async fn append(
    service: &Arc<Service>,
    session: Arc<Session>,
    mut request: AppendJobLogRequest,
    respond: Respond<AppendJobLogResponse>,
) {
    if let Err(problem) = check_append(request.offset, &request.chunks) {
        return respond(Err(problem));
    }
    request.chunks.retain(|chunk| !chunk.data.is_empty());
    request.chunks.shrink_to_fit();
    let chunk_bytes = length(&request.chunks) + request.chunks.len() * size_of::<LogChunk>();
    // The chunks are encoded once more, for a file or for another node.
    let bytes = REQUEST_OVERHEAD_BYTES + 2 * chunk_bytes;
    let permit = match service.budgets().job_log_appends.try_acquire(session.caller.holder(), bytes)
    {
        Ok(permit) => permit,
        Err(exhausted) => return respond(Err(exhausted.into())),
    };
    let stored = Box::pin(store(service.clone(), session, request));
    tokio::spawn(async move {
        respond(stored.await);
        drop(permit);
    });
}

async fn store(
    service: Arc<Service>,
    session: Arc<Session>,
    request: AppendJobLogRequest,
) -> Result<AppendJobLogResponse, Problem> {
    let AppendJobLogRequest { job_id, token, offset, chunks } = request;
    let id = read::job_id(&job_id)?;
    let token = token.parse::<Fence>()?.to_string();
    let stale_lease_error = || {
        Problem::stale_lease("the token does not match a lease that this client holds on the job")
    };
    // Check that this client holds the job's lease, by reading the job with only the worker role.
    // That role can see no other jobs. A matching token is not enough proof, because a caller that
    // may read all jobs can also read other workers' lease tokens.
    let client = session.caller.client.clone();
    let owner = session.caller.owner;
    let worker_session =
        Arc::new(Session::on_behalf_of(client, owner, Roles::of(Role::Worker), session.limits));
    let log = {
        let job = Box::pin(read::get(
            &service.node,
            &worker_session,
            GetJobRequest { job_id, ..Default::default() },
        ))
        .await;
        let job = job.map_err(|problem| {
            if problem.code == Code::NotFound { stale_lease_error() } else { problem }
        })?;
        let attempt = job.attempts.first().filter(|attempt| {
            attempt.state() == job_attempt::State::Running && attempt.token == token
        });
        LogId {
            queue: (owner.namespace, job.queue.parse()?),
            job: id,
            claim: attempt.ok_or_else(stale_lease_error)?.claim,
        }
    };
    if !chunks.is_empty() {
        replicas::append(&service, &log, offset, chunks).await?;
    }
    Ok(AppendJobLogResponse::default())
}

/// Reads a byte range of an attempt's log, optionally waiting for data.
pub(crate) async fn read(
    service: &Arc<Service>,
    session: &Session,
    mut request: ReadJobLogRequest,
) -> Result<ReadJobLogResponse, Problem> {
    crate::jobs::wait_duration(request.wait_ms)?;
    // Any node can serve this request, so the job lookup must not redirect the client to the job's
    // leader. An internal session is never redirected.
    let caller_session = session;
    let session = Arc::new(Session::internal(session.caller.clone(), None, session.limits));
    request.job_id =
        Box::pin(keys::resolve(&service.node, &session, request.job_id, KeyTarget::Latest)).await?;
    let received_at = Instant::now();
    let deadline = received_at + Duration::from_millis(request.wait_ms);
    loop {
        let (response, log) = read_once(service, &session, &request).await?;
        if crate::jobs::was_revoked_since(service, caller_session, received_at) {
            let text =
                "the client or its API key has changed during the request; authenticate again";
            return Err(Problem::new(Code::SessionExpired, text));
        }
        let wait = deadline.saturating_duration_since(Instant::now()).min(POLL_INTERVAL);
        if response.ended || !response.chunks.is_empty() || wait.is_zero() {
            return Ok(response);
        }
        match log {
            Some(log) => {
                // Keep reading this attempt even if a new one starts during the wait, because the
                // offset refers to this attempt's log.
                request.claim = log.claim;
                replicas::wait(service, session.caller.holder(), &log, request.offset, wait).await;
            }
            None => tokio::time::sleep(wait).await,
        }
    }
}

/// Fetches the job, including the requested attempt if it is still retained.
async fn fetch_job(
    node: &Arc<Node>,
    session: &Arc<Session>,
    request: &ReadJobLogRequest,
) -> Result<Job, Problem> {
    let get = |all_attempts| GetJobRequest {
        job_id: request.job_id.clone(),
        all_attempts,
        ..Default::default()
    };
    let job = Box::pin(read::get(node, session, get(false))).await?;
    let wants_earlier_attempt =
        job.attempts.first().is_some_and(|latest| (1..latest.claim).contains(&request.claim));
    if wants_earlier_attempt {
        return Box::pin(read::get(node, session, get(true))).await;
    }
    Ok(job)
}

/// Reads without waiting. Also returns the log's ID if the attempt has started.
async fn read_once(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: &ReadJobLogRequest,
) -> Result<(ReadJobLogResponse, Option<LogId>), Problem> {
    let id = read::job_id(&request.job_id)?;
    // Read the job before the log. If the job shows that the attempt has ended, all of the
    // attempt's log data is already stored, so the log read cannot miss any.
    let Job { queue, attempts, headers, ended_ms, .. } =
        fetch_job(&service.node, session, request).await?;
    let mut response = ReadJobLogResponse {
        offset: request.offset,
        next_offset: request.offset,
        correlation_id: headers.unwrap_or_default().correlation_id,
        ..Default::default()
    };
    let latest_claim = attempts.first().map(|latest| latest.claim);
    let Some(latest_claim) = latest_claim.filter(|latest| request.claim <= *latest) else {
        // The requested attempt has not started.
        return Ok((ReadJobLogResponse { ended: ended_ms > 0, ..response }, None));
    };
    response.claim = if request.claim == 0 { latest_claim } else { request.claim };
    let attempt =
        attempts.into_iter().find(|attempt| attempt.claim == response.claim).unwrap_or_default();
    let tail = (attempt.state() != job_attempt::State::Running).then_some(attempt.log_tail);
    let log = LogId {
        queue: (session.caller.owner.namespace, queue.parse()?),
        job: id,
        claim: response.claim,
    };
    let limit = if request.limit_bytes == 0 {
        BYTES_MAX
    } else {
        BYTES_MAX.min(request.limit_bytes as usize)
    };
    fill_response(service, &log, limit, tail, &mut response).await?;
    Ok((response, Some(log)))
}

/// Adds data to the response until the limit, the next gap or the end of the log.
///
/// `tail` holds the last bytes of the log, as reported by the worker when it finished the attempt.
/// It is `None` while the attempt is in progress, and `Some` (possibly empty) afterwards. If no
/// node has the log, the response contains the tail instead.
async fn fill_response(
    service: &Service,
    log: &LogId,
    limit: usize,
    tail: Option<Bytes>,
    response: &mut ReadJobLogResponse,
) -> Result<(), Problem> {
    let half_page_bytes = page_bytes(&service.node) / 2;
    let mut bytes_left = limit.min(half_page_bytes);
    let chunks_max = half_page_bytes / CHUNK_OVERHEAD_BYTES;
    while bytes_left > 0 && response.chunks.len() < chunks_max {
        let mut piece = replicas::read(service, log, response.next_offset, bytes_left).await?;
        if piece.chunks.is_empty() {
            response.ended = tail.is_some();
            let is_log_missing = !piece.known && response.chunks.is_empty();
            if let Some(tail) =
                tail.filter(|tail| is_log_missing && response.offset < tail.len() as u64)
            {
                let end = tail.len().min(response.offset as usize + bytes_left);
                response.chunks.push(LogChunk {
                    data: tail.slice(response.offset as usize..end),
                    stderr: false,
                });
                response.next_offset = end as u64;
                response.ended = end == tail.len();
            }
            break;
        }
        if response.chunks.is_empty() {
            response.offset = piece.offset;
        } else if piece.offset != response.next_offset {
            break;
        }
        piece.chunks.truncate(chunks_max - response.chunks.len());
        let bytes = length(&piece.chunks);
        bytes_left = bytes_left.saturating_sub(bytes);
        response.next_offset = piece.offset + bytes as u64;
        response.chunks.extend(piece.chunks);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use boomerang_wire::proto;
    use boomerang_wire::proto::finish_job_request::Outcome;
    use prost::Message;

    use super::*;
    use crate::test_util::{DISK_FULL_REASON, TestNode, assert_problem};

    /// A node with one running job.
    struct RunningJob {
        test_node: TestNode,
        worker: Arc<Session>,
        queue: String,
        job_id: String,
        token: String,
    }

    impl RunningJob {
        async fn start() -> Self {
            let test_node = TestNode::start().await;
            let queue = test_node.local_queue();
            let worker = test_node.with_role(Role::Worker);
            let input = Some(proto::JobInput { handler: "talk".into(), ..Default::default() });
            let jobs = vec![proto::NewJob { input, ..Default::default() }];
            let submitted = test_node
                .call(&test_node.client(), proto::CreateJobsRequest { queue: queue.clone(), jobs })
                .await;
            let job_id = submitted.unwrap().jobs.remove(0).job_id;
            let mut job = Self { test_node, worker, queue, job_id, token: String::new() };
            job.claim().await;
            job
        }

        async fn claim(&mut self) {
            let queues = vec![self.queue.clone()];
            let poll = proto::PollQueuesRequest {
                queues,
                worker_id: "w".into(),
                wait_ms: 5_000,
                ..Default::default()
            };
            self.token =
                self.test_node.call(&self.worker, poll).await.unwrap().leases.remove(0).token;
        }

        async fn finish(&self, outcome: Outcome) {
            let job_id = self.job_id.clone();
            let token = self.token.clone();
            let outcome = outcome.into();
            let log_tail = "the tail".into();
            let finish =
                proto::FinishJobRequest { job_id, token, outcome, log_tail, ..Default::default() };
            self.test_node.call(&self.worker, finish).await.unwrap();
        }

        /// Builds an append request. Each `|` in `text` switches between stdout and stderr.
        fn append_request(&self, offset: u64, text: &str) -> AppendJobLogRequest {
            let parts = text.split('|').zip([false, true].into_iter().cycle());
            let chunks = parts
                .map(|(text, stderr)| LogChunk { data: text.to_owned().into(), stderr })
                .collect();
            AppendJobLogRequest {
                job_id: self.job_id.clone(),
                token: self.token.clone(),
                offset,
                chunks,
            }
        }

        async fn append(&self, offset: u64, text: &str) {
            self.test_node.call(&self.worker, self.append_request(offset, text)).await.unwrap();
        }

        /// Formats the response as the claim number, the byte range, the text with stderr in
        /// brackets, and `$` if the log has ended.
        async fn read(&self, claim: u32, offset: u64, limit_bytes: u32, wait_ms: u64) -> String {
            let request = ReadJobLogRequest {
                job_id: self.job_id.clone(),
                claim,
                offset,
                limit_bytes,
                wait_ms,
            };
            let response = self.test_node.call(&self.test_node.client(), request).await.unwrap();
            assert!(
                response.encoded_len() < page_bytes(&self.test_node.node),
                "the response should fit in a frame"
            );
            assert_eq!(response.correlation_id, self.job_id);
            let mut formatted =
                format!("{} {}..{} ", response.claim, response.offset, response.next_offset);
            for chunk in &response.chunks {
                let text = std::str::from_utf8(&chunk.data).unwrap();
                formatted.extend(if chunk.stderr { ["[", text, "]"] } else { ["", text, ""] });
            }
            formatted + if response.ended { "$" } else { "" }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_each_attempt_by_range_or_falls_back_to_tail() {
        let mut job = RunningJob::start().await;
        job.append(0, "ab|cd").await;
        job.append(2, "|XX|ef").await;
        job.append(10, "z").await;
        job.finish(Outcome::Release).await;
        job.claim().await;
        assert_eq!(job.read(0, 0, 0, 0).await, "2 0..0 ");
        assert_eq!(job.read(3, 0, 0, 700).await, "0 0..0 ");
        job.finish(Outcome::Complete).await;
        for (claim, offset, limit, expected) in [
            (1, 0, 0, "1 0..6 ab[cd]ef"),
            (1, 1, 2, "1 1..3 b[c]"),
            (1, 6, 0, "1 10..11 z$"),
            (1, 11, 0, "1 11..11 $"),
            (0, 0, 4, "2 0..4 the "),
            (0, 4, 0, "2 4..8 tail$"),
            (3, 0, 0, "0 0..0 $"),
        ] {
            assert_eq!(job.read(claim, offset, limit, 0).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reader_waits_for_data_and_for_end_of_attempt() {
        let job = RunningJob::start().await;
        let started = Instant::now();
        let mut read = Box::pin(job.read(0, 0, 0, 9_000));
        tokio::time::timeout(POLL_INTERVAL / 5, &mut read)
            .await
            .expect_err("the reader should wait for data");
        job.append(0, "hi").await;
        assert_eq!(read.await, "1 0..2 hi");
        assert!(started.elapsed() < POLL_INTERVAL, "the append should wake the reader");
        let mut read = Box::pin(job.read(0, 2, 0, 9_000));
        tokio::time::timeout(POLL_INTERVAL / 5, &mut read)
            .await
            .expect_err("the reader should wait for the attempt to end");
        job.finish(Outcome::Complete).await;
        assert_eq!(read.await, "1 2..2 $");
        assert!(
            started.elapsed() < 3 * POLL_INTERVAL,
            "the reader should return soon after the attempt ends"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_reader_gets_no_data_after_its_client_is_removed() {
        let job = RunningJob::start().await;
        let node = &job.test_node;
        let client_id = || "mallory".to_owned();
        let register = proto::ClientRegistrationRequest {
            client_id: client_id(),
            password: "a long password".into(),
            roles: vec!["viewer".into()],
            ..Default::default()
        };
        node.call(&node.admin(), register).await.unwrap();
        let row = node.node.directory.client(&client_id().parse().unwrap()).unwrap().unwrap();
        let session = Arc::into_inner(node.session_of("mallory")).unwrap();
        let fingerprint = crate::auth::fingerprint::Fingerprint::of(&row);
        let session = Arc::new(session.opened_with(Some(fingerprint), None));
        let read =
            ReadJobLogRequest { job_id: job.job_id.clone(), wait_ms: 9_000, ..Default::default() };
        let remove_and_append = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            let remove =
                proto::ClientDeregistrationRequest { client_id: client_id(), ..Default::default() };
            node.call(&node.admin(), remove).await.unwrap();
            job.append(0, "secret").await;
        };
        let (response, ()) = tokio::join!(node.call(&session, read), remove_and_append);
        assert_eq!(response.unwrap_err().code, Code::SessionExpired);
    }

    #[tokio::test(start_paused = true)]
    async fn response_with_tiny_chunks_fits_in_a_frame() {
        let job = RunningJob::start().await;
        job.append(0, &"a|".repeat(200_000)).await;
        assert!(job.read(0, 0, 0, 0).await.contains("a[a]a[a]"));
    }

    #[tokio::test(start_paused = true)]
    async fn append_requires_lease_and_valid_bounds() {
        let job = RunningJob::start().await;
        let test_node = &job.test_node;
        let worker = &job.worker;
        let valid_request = || job.append_request(0, "x");
        for (name, session, request, code, text) in [
            (
                "another token",
                worker,
                AppendJobLogRequest { token: "0.0".into(), ..valid_request() },
                Code::StaleLease,
                "token",
            ),
            ("another client", &test_node.admin(), valid_request(), Code::StaleLease, "token"),
            (
                "chunks too large",
                worker,
                job.append_request(0, &"x".repeat(BYTES_MAX + 1)),
                Code::InvalidRequest,
                "chunks",
            ),
            (
                "offset too large",
                worker,
                job.append_request(u64::MAX, "x"),
                Code::InvalidRequest,
                "offset",
            ),
        ] {
            assert_problem(name, &test_node.expect_rejection(session, request).await, code, text);
        }
        let read = ReadJobLogRequest { job_id: job.job_id.clone(), ..Default::default() };
        assert_problem(
            "another client reads",
            &test_node.expect_rejection(&test_node.other_client(), read).await,
            Code::NotFound,
            "",
        );
        test_node.set_disk_low();
        assert_problem(
            "low disk space",
            &test_node.expect_rejection(worker, valid_request()).await,
            Code::Overloaded,
            DISK_FULL_REASON,
        );
        test_node.set_disk_ok();
        job.finish(Outcome::Complete).await;
        assert_problem(
            "finished attempt",
            &test_node.expect_rejection(worker, valid_request()).await,
            Code::StaleLease,
            "token",
        );
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_node_is_skipped_after_first_timeout() {
        let mut job = RunningJob::start().await;
        job.test_node = job.test_node.with_another_node();
        job.append(0, "a").await;
        let started = Instant::now();
        job.append(1, "b").await;
        assert_eq!(job.read(0, 0, 0, 0).await, "1 0..2 ab");
        assert!(
            started.elapsed() < Duration::from_millis(100),
            "the unresponsive node should be skipped, but the requests took {:?}",
            started.elapsed()
        );
    }
}

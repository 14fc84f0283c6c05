//! Access to the replicated job state: proposing changes, and explaining their rejections.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_base::events::EventType;
use boomerang_core::{GroupId, JobState};
use boomerang_dispatch::propose::{Proposal, ProposeError, ReplyCallback};
use boomerang_schema::rows::jobs::JobRow;
use boomerang_shard::Reply;
use boomerang_shard::jobs::{JobRejection, JobReply, JobRequest, PutKey};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::job;
use tokio::sync::oneshot;

use crate::jobs::convert::{ordered_conflict, state_to_proto};
use crate::jobs::events::{emit_event, report_state_change};
use crate::jobs::{held_reports, spans};
use crate::node::Node;
use crate::problem::Problem;
use crate::response::Respond;

const BUSY_RETRY_AFTER: Duration = Duration::from_millis(250);

/// Converts a state machine rejection to an API error.
pub(crate) fn rejection_to_problem(rejection: JobRejection, group: GroupId) -> Problem {
    let is_worker_request = group == GroupId::SYSTEM;
    match rejection {
        JobRejection::NotFound if is_worker_request => {
            Problem::new(Code::NotFound, "the worker is not registered")
        }
        JobRejection::NotFound => Problem::new(
            Code::NotFound,
            "job not found: the ID is wrong, the job belongs to another client or namespace, or \
             its retention has ended",
        ),
        JobRejection::StaleLease => Problem::stale_lease(
            "stale lease: it has ended, or the token does not match the job's current attempt; \
             the request was not applied",
        ),
        JobRejection::WrongState(state) => {
            let state = match state {
                JobState::Waiting => "has not started",
                JobState::Running => "is running",
                JobState::Succeeded => "has succeeded",
                JobState::Failed => "has failed",
                JobState::Cancelled => "was cancelled",
            };
            Problem::new(Code::Conflict, format!("the job {state}; nothing was changed"))
        }
        JobRejection::InUse if is_worker_request => {
            Problem::new(Code::Conflict, "this worker ID is in use by another client")
        }
        JobRejection::InUse => Problem::new(
            Code::Conflict,
            "idempotency_key: another client's job in the queue has this key; use a different key",
        ),
        JobRejection::KeyHeld(holder) => Problem::new(
            Code::Conflict,
            format!(
                "key: the unfinished job {holder} has this key; cancel that job, or wait for \
                 it to finish"
            ),
        ),
        JobRejection::KeyHeldByOtherHandler(holder) => Problem::new(
            Code::Conflict,
            format!(
                "key: the unfinished job {holder} has this key, but another handler; give each \
                 handler's keys a prefix, or cancel that job"
            ),
        ),
        JobRejection::KeyHeldBySleeper(holder) => Problem::new(
            Code::Conflict,
            format!(
                "key: the job {holder} has this key, and sleeps until long after the new job is \
                 due; `replace` does not end a job that has started, so first cancel that job, or \
                 change its due time"
            ),
        ),
        JobRejection::Ordered => ordered_conflict("priority"),
        JobRejection::OwnedByRun(run) => Problem::new(
            Code::Conflict,
            format!("the job is a step of workflow run {run}; retry that run instead"),
        ),
        JobRejection::OwnedByParent(parent) => Problem::new(
            Code::Conflict,
            format!("the job is a child of job {parent}; retry that job instead"),
        ),
        JobRejection::FailureIsGone(failed) => Problem::new(
            Code::Conflict,
            format!(
                "the job is the failure handler of job {failed}, which was retried or has passed \
                 its key to another job; it cannot run again, because it could undo their work"
            ),
        ),
        JobRejection::Superseded(successor) => Problem::new(
            Code::Conflict,
            format!(
                "key: the newer job {successor} (which may no longer be retained) has had this \
                 key since; to repeat the older work anyway, create a new job"
            ),
        ),
        JobRejection::MayBeUndone => Problem::new(
            Code::Conflict,
            "a retry skips the steps that have succeeded, but a failure handler or the steps after \
             a failure may have undone them, in this job or in a child; if they have, create a \
             new job, and otherwise retry the job with `force`",
        ),
        JobRejection::Suspended => Problem::new(
            Code::Conflict,
            "the job is waiting for one of its steps; send the signal that it waits for, or change \
             its due time if it has one",
        ),
        JobRejection::StepLimit(limit, resource) => Problem::invalid(
            "steps",
            format!(
                "a job may store at most {limit} {resource}; move some work to child jobs, or \
                 store references to large values"
            ),
        ),
        JobRejection::SignalLimit(limit, resource) => Problem::invalid(
            "signal",
            format!("a job may store at most {limit} {resource}; send fewer or smaller signals"),
        ),
        JobRejection::Closed => Problem::overloaded(
            "a queue deletion is in progress; nothing was stored, retry the request",
            BUSY_RETRY_AFTER,
        ),
        JobRejection::Erasing => ProposeError::Erasing.into(),
        JobRejection::EntryFull => ProposeError::entry_full().into(),
        JobRejection::OverQuota => Problem::new(Code::LimitReached, "quota exceeded"),
        JobRejection::TooManyCreatedQueues => Problem::new(
            Code::LimitReached,
            "the client or its namespace has too many queues; an operator must create this one or \
             delete some",
        ),
        JobRejection::Limit(limit, resource) => {
            Problem::new(Code::LimitReached, format!("the limit of {limit} {resource} is reached"))
        }
    }
}

/// Whom to charge for a request. `None` for the node's own maintenance.
fn holder(request: &JobRequest) -> Option<Holder> {
    Some(match request {
        JobRequest::Submit(submit) => submit.owner.into(),
        JobRequest::Claim(claim) => claim.holder.into(),
        JobRequest::CloseClaim(close) => close.holder.into(),
        JobRequest::Heartbeat(lease, _)
        | JobRequest::Finish(lease, _)
        | JobRequest::RecordNewSteps(lease, _)
        | JobRequest::RecordSteps(lease, _) => lease.holder.into(),
        JobRequest::Worker(owner, ..) | JobRequest::CreateQueue(owner, ..) => (*owner).into(),
        JobRequest::Cancel(_, access_scope, _)
        | JobRequest::Retry(_, access_scope, _)
        | JobRequest::Signal(_, access_scope, _)
        | JobRequest::AwaitedSignal(_, access_scope, _)
        | JobRequest::Update(_, access_scope, _) => (*access_scope).into(),
        JobRequest::Purge(partition, ..) | JobRequest::Close(partition, _) => {
            partition.namespace.into()
        }
        JobRequest::PutQueue(namespace, ..)
        | JobRequest::DeleteQueue(namespace, ..)
        | JobRequest::PutKey(PutKey { namespace, .. }) => (*namespace).into(),
        JobRequest::Deadline(_)
        | JobRequest::Trim(..)
        | JobRequest::RewindClock(_)
        | JobRequest::RecordBacklog(..)
        | JobRequest::ExpireKey(..) => return None,
    })
}

pub(super) struct JobProposal {
    group: GroupId,
    pub request: Box<JobRequest>,
    on_reply: ReplyCallback,
}

impl JobProposal {
    /// `on_reply` receives the reply and must not block.
    pub fn new(
        group: GroupId,
        request: JobRequest,
        on_reply: impl FnOnce(Result<JobReply, Problem>) + Send + 'static,
    ) -> Self {
        let callback = move |reply: Result<Reply, ProposeError>| {
            on_reply(match reply {
                Ok(Reply::Job(JobReply::Rejected(rejection))) => {
                    Err(rejection_to_problem(rejection, group))
                }
                Ok(Reply::Job(reply)) => Ok(reply),
                Ok(other) => unreachable!("unexpected reply to a job request: {other:?}"),
                Err(error) => Err(error.into()),
            });
        };
        Self { group, request: Box::new(request), on_reply: Box::new(callback) }
    }
}

/// Proposes requests of one holder. Those for the same shard share a log entry, if they fit into
/// one and into the holder's budget.
pub(super) async fn propose_together(node: &Node, proposals: Vec<JobProposal>) {
    let mut admission = match proposals.first().and_then(|first| holder(&first.request)) {
        Some(holder) => node.proposer.admission_for(holder),
        None => node.proposer.admission(),
    };
    admission.reserve(proposals.len());
    for JobProposal { group, request, on_reply } in proposals {
        let proposal = Proposal::Plain(boomerang_shard::Request::Job(request));
        admission.put(group, proposal, on_reply).await;
    }
    admission.send();
}

/// Proposes requests of one holder to shards that this node leads. Returns once their order in the
/// Raft log is fixed, or once they are held (see [`held_reports`]).
pub(super) async fn propose_all(node: &Node, proposals: impl IntoIterator<Item = JobProposal>) {
    propose_together(node, held_reports::combine(Vec::from_iter(proposals))).await;
}

/// Like [`propose_all`], for one request. `on_reply` receives the reply and must not block.
pub(crate) async fn propose(
    node: &Node,
    group: GroupId,
    request: JobRequest,
    on_reply: impl FnOnce(Result<JobReply, Problem>) + Send + 'static,
) {
    propose_all(node, [JobProposal::new(group, request, on_reply)]).await;
}

/// Like [`propose`], but returns the future of the reply.
pub(crate) async fn propose_pipelined(
    node: &Node,
    group: GroupId,
    request: JobRequest,
) -> impl Future<Output = Result<JobReply, Problem>> + use<> {
    let (sender, reply) = oneshot::channel();
    propose(node, group, request, move |reply| drop(sender.send(reply))).await;
    async { reply.await.unwrap_or_else(|_| Err(ProposeError::Stopping.into())) }
}

/// Like [`propose`], but waits for the reply, and follows a [`JobReply::Resubmit`].
pub(crate) async fn propose_and_wait(
    node: &Node,
    group: GroupId,
    request: JobRequest,
) -> Result<JobReply, Problem> {
    match propose_pipelined(node, group, request).await.await? {
        JobReply::Resubmit(request) => propose_pipelined(node, group, *request).await.await,
        reply => Ok(reply),
    }
}

/// Proposes a change to one job. `to_response` builds the response from the resulting job, its
/// state, and a flag that is true if the job changed.
pub(crate) async fn change_job<A: 'static>(
    node: &Arc<Node>,
    request: Result<JobRequest, Problem>,
    respond: Respond<A>,
    to_response: fn(&JobRow, job::State, bool) -> A,
) {
    propose_all(node, change_proposal(node, request, respond, to_response)).await;
}

/// Returns the request, or else responds with its error.
pub(super) fn accept<T, A>(
    request: Result<T, Problem>,
    respond: Respond<A>,
) -> Option<(T, Respond<A>)> {
    match request {
        Ok(request) => Some((request, respond)),
        Err(problem) => {
            respond(Err(problem));
            None
        }
    }
}

/// The proposal for [`change_job`]. `None` if the request has been rejected.
pub(super) fn change_proposal<A: 'static>(
    node: &Arc<Node>,
    request: Result<JobRequest, Problem>,
    respond: Respond<A>,
    to_response: fn(&JobRow, job::State, bool) -> A,
) -> Option<JobProposal> {
    let (request, respond) = accept(request, respond)?;
    let id = request.jobs()[0];
    let callback_node = node.clone();
    let is_finish = matches!(request, JobRequest::Finish(..));
    let is_cancel = matches!(request, JobRequest::Cancel(..));
    let is_update = matches!(request, JobRequest::Update(..));
    let to_response = move |reply| {
        let JobReply::Job { job, changed } = reply else {
            unreachable!("unexpected reply to a job change: {reply:?}")
        };
        if is_update {
            emit_event(&callback_node, id, &job, EventType::Changed);
        } else if changed && !job.cancelling {
            report_state_change(&callback_node, id, &job);
        }
        if changed && is_finish {
            spans::end_attempt(&callback_node, id, &job);
        }
        to_response(&job, state_to_proto(id, &job, callback_node.clock.now_ms()), changed)
    };
    Some(JobProposal::new(node.group_of(id), request, move |reply| {
        respond(reply.map(to_response).map_err(|problem| match problem.code {
            // A cancellation or update conflicts only with a job that has started or finished.
            Code::Conflict if is_cancel || is_update => Problem { code: Code::TooLate, ..problem },
            _ => problem,
        }))
    }))
}

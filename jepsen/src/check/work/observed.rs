//! Groups the submissions, leases and reads of a history by job, for use by the checkers.
//!
//! A *job run* ([`JobRun`]) is one attempt of a job, and so corresponds to one lease.

use std::collections::BTreeMap;

use boomerang_core::Fence;

use crate::history::work::{
    JobCall, JobCallResult, JobId, JobRun, JobView, Key, Outcome, Queue, TaskView,
};
use crate::history::{Call, CallResult, Due, History, Operation, Token};

/// A queue or job operation. One that never completed is treated as ending after all others.
#[derive(Clone, Copy)]
pub(super) struct JobOperation<'h> {
    pub call: &'h JobCall,
    pub result: Option<&'h JobCallResult>,
    /// Whether the operation definitely did not take effect.
    pub failed: bool,
    pub called_us: u64,
    pub ended_us: u64,
    /// Index of the operation's last event.
    pub index: u64,
}

impl<'h> JobOperation<'h> {
    fn from_operation(operation: Operation<'h>) -> Option<Self> {
        let Call::Job(call) = operation.call else { return None };
        let result = if let Some(CallResult::Job(result)) = operation.result() {
            Some(result)
        } else {
            None
        };
        let (ended_us, index) =
            operation.end.map_or((u64::MAX, operation.call_index), |(_, at, index)| (at, index));
        Some(Self {
            call,
            result,
            failed: operation.failed(),
            called_us: operation.called_us,
            ended_us,
            index,
        })
    }

    /// Whether this operation completed before `other` was called.
    pub fn precedes(&self, other: &JobOperation<'_>) -> bool {
        self.ended_us < other.called_us
    }

    /// Whether this is a heartbeat or finish that the cluster accepted.
    pub fn is_accepted(&self) -> bool {
        matches!(self.result, Some(JobCallResult::Extended { .. } | JobCallResult::Finished { .. }))
    }

    /// Whether the cluster rejected the call because its lease was no longer valid.
    pub fn is_stale(&self) -> bool {
        matches!(self.result, Some(JobCallResult::Stale))
    }

    pub fn outcome(&self) -> Option<&'h Outcome> {
        if let JobCall::Finish { outcome, .. } = self.call { Some(outcome) } else { None }
    }

    /// Whether this is an acknowledged `Finish` call after which the job must not run again.
    pub fn ends_job(&self) -> bool {
        self.is_accepted() && matches!(self.outcome(), Some(Outcome::Complete(_) | Outcome::GiveUp))
    }
}

/// An acknowledged submission.
pub(super) struct Submission<'h> {
    pub op: JobOperation<'h>,
    /// Identifies the submission's payload. It is not a lease token.
    pub token: Token,
    pub queue: &'h str,
    pub priority: u32,
    pub key: Option<&'h Key>,
    pub requested_due: Due,
    pub due_ms: u64,
    pub duplicate: bool,
}

/// A job lease that a worker received, with the heartbeats and finishes that the worker sent for
/// it. Both lists are in call order.
pub(super) struct HeldLease<'h> {
    pub poll: JobOperation<'h>,
    /// The attempt number, starting at 1.
    pub run: u32,
    pub lease: Fence,
    /// The latest expiry granted to the worker, by the worker's clock.
    expires_us: u64,
    pub heartbeats: Vec<JobOperation<'h>>,
    pub finishes: Vec<JobOperation<'h>>,
}

impl HeldLease<'_> {
    /// When the worker stops holding the job: when the lease expires or when the worker sends its
    /// first `Finish` call, whichever is earlier.
    pub fn until_us(&self) -> u64 {
        self.finishes
            .first()
            .map_or(self.expires_us, |finish| finish.called_us.min(self.expires_us))
    }
}

#[derive(Default)]
pub(super) struct Job<'h> {
    pub submissions: Vec<Submission<'h>>,
    /// The leases that workers received, in job run order. A lease is missing if its poll response
    /// was lost.
    pub leases: Vec<HeldLease<'h>>,
    /// The job as returned by polls and reads, in call order.
    pub views: Vec<(JobOperation<'h>, &'h JobView)>,
    /// Reads that did not find the job.
    pub misses: Vec<JobOperation<'h>>,
}

impl<'h> Job<'h> {
    /// The submission that created the job, if its response arrived.
    pub fn creation(&self) -> Option<&Submission<'h>> {
        self.submissions.iter().find(|submission| !submission.duplicate)
    }

    /// The job as the last poll or read returned it, with the index of that event.
    pub fn last_view(&self) -> Option<(u64, &'h JobView)> {
        self.views.last().map(|(op, view)| (op.index, *view))
    }

    /// The job runs that any poll or read returned, each with its event index. Oldest first, unlike
    /// [`JobView::runs`].
    pub fn runs(&self) -> Vec<(u64, &'h JobRun)> {
        let mut runs = BTreeMap::new();
        for &(op, view) in &self.views {
            for run in &view.runs {
                let known = runs.entry(run.number).or_insert((op.index, run));
                let has_ended = run.ended_ms > 0;
                if has_ended {
                    *known = (op.index, run);
                }
            }
        }
        runs.into_values().collect()
    }

    /// The acknowledged finish that ended the job.
    pub fn final_finish(&self) -> Option<&JobOperation<'h>> {
        self.leases.iter().flat_map(|held| &held.finishes).find(|finish| finish.ends_job())
    }

    /// The outcomes that the worker reported for the latest job run in `view`. Excludes reports
    /// that the cluster definitely rejected.
    pub fn reported_outcomes(&self, view: &JobView) -> Vec<&'h Outcome> {
        let latest_lease = latest_run(view).map(|run| run.lease);
        let finishes = self
            .leases
            .iter()
            .filter(|held| Some(held.lease) == latest_lease)
            .flat_map(|held| &held.finishes);
        finishes
            .filter(|finish| !finish.failed && !finish.is_stale())
            .filter_map(JobOperation::outcome)
            .collect()
    }
}

/// A view lists its job runs newest first.
fn latest_run(view: &JobView) -> Option<&JobRun> {
    view.runs.first()
}

#[derive(Default)]
pub(super) struct JobIndex<'h> {
    pub queues: BTreeMap<&'h str, &'h Queue>,
    /// The last read of each task, with the index of that event.
    pub tasks: BTreeMap<&'h str, (u64, &'h TaskView)>,
    pub operations: Vec<JobOperation<'h>>,
    pub jobs: BTreeMap<&'h str, Job<'h>>,
    /// The list of all jobs at the end of the test run. Without it, the checkers do not require
    /// jobs to have finished.
    pub final_list: Option<(JobOperation<'h>, &'h [JobId])>,
}

impl<'h> JobIndex<'h> {
    pub fn from_history(history: &'h History) -> Self {
        let mut index = Self::default();
        for op in history.operations().into_iter().filter_map(JobOperation::from_operation) {
            index.add(op);
        }
        for job in index.jobs.values_mut() {
            job.leases.sort_by_key(|held| (held.run, held.poll.index));
        }
        index
    }

    fn add(&mut self, op: JobOperation<'h>) {
        self.operations.push(op);
        let expiry_us =
            |valid_for_ms: u64| op.called_us.saturating_add(valid_for_ms.saturating_mul(1000));
        match (op.call, op.result) {
            (JobCall::PutQueue(queue), _) => {
                self.queues.insert(&queue.name, queue);
            }
            (JobCall::GetTask { task }, Some(JobCallResult::Task(view))) => {
                self.tasks.insert(task, (op.index, view));
            }
            (
                JobCall::Submit { token, queue, due, priority, key, .. },
                Some(JobCallResult::Submitted { job, due_ms, duplicate }),
            ) => {
                self.job(job).submissions.push(Submission {
                    op,
                    token: *token,
                    queue,
                    priority: *priority,
                    key: key.as_ref(),
                    requested_due: *due,
                    due_ms: *due_ms,
                    duplicate: *duplicate,
                });
            }
            (_, Some(JobCallResult::Claimed { leases })) => {
                for lease in leases {
                    let job = self.job(&lease.job.id);
                    job.views.push((op, &lease.job));
                    job.leases.push(HeldLease {
                        poll: op,
                        run: latest_run(&lease.job).map_or(0, |run| run.number),
                        lease: lease.lease,
                        expires_us: expiry_us(lease.valid_for_ms),
                        heartbeats: Vec::new(),
                        finishes: Vec::new(),
                    });
                }
            }
            (JobCall::Heartbeat { job, lease } | JobCall::Finish { job, lease, .. }, result) => {
                let Some(held) = self.job(job).leases.iter_mut().find(|held| held.lease == *lease)
                else {
                    return;
                };
                if let Some(JobCallResult::Extended { valid_for_ms }) = result {
                    held.expires_us = held.expires_us.max(expiry_us(*valid_for_ms));
                }
                if op.outcome().is_some() {
                    held.finishes.push(op)
                } else {
                    held.heartbeats.push(op)
                }
            }
            (JobCall::GetJob { job }, Some(JobCallResult::Found(view))) => {
                self.job(job).views.push((op, view.as_ref()))
            }
            (JobCall::GetJob { job }, Some(JobCallResult::NotFound)) => {
                self.job(job).misses.push(op)
            }
            (_, Some(JobCallResult::Listed { jobs })) => {
                self.final_list = Some((op, jobs.as_slice()))
            }
            _ => {}
        }
    }

    /// The jobs of a queue, by concurrency key.
    pub fn jobs_by_key(&self, queue: &Queue) -> BTreeMap<&'h str, Vec<&Job<'h>>> {
        let mut by_key: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for job in self.jobs.values() {
            if let Some((_, view)) = job.last_view().filter(|(_, view)| view.queue == queue.name) {
                by_key.entry(view.concurrency_key.as_str()).or_default().push(job);
            }
        }
        by_key
    }

    fn job(&mut self, id: &'h str) -> &mut Job<'h> {
        self.jobs.entry(id).or_default()
    }
}

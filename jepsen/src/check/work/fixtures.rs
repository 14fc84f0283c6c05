//! Helpers for building job histories in checker tests.
//!
//! Job `n` has the number `n` as its payload token. A `lease` parameter is the sequence number of a
//! lease token, and the term of that token is always 1. Every lease lasts one second. Every
//! operation takes one millisecond.

use boomerang_core::Fence;

pub use crate::check::fixtures::{HistoryBuilder, LIMITS, due, failed, id, unknown};
use crate::history::work::{
    JobCall, JobCallResult, JobId, JobRun, JobView, Key, Lease, Origin, Outcome, Queue, State,
    TaskView,
};
use crate::history::{Call, CallResult, Completion, Due, History, Token};

/// Payload token of the task that submits jobs to the queue.
pub const TASK: Token = 99;

pub fn job_id(job: u64) -> JobId {
    format!("j{job}")
}

fn fence(seq: u64) -> Fence {
    Fence { term: 1, seq }
}

pub fn ok(result: JobCallResult) -> Completion {
    Completion::Ok(CallResult::Job(result))
}

pub fn submit(token: Token, due_at: u64, key: Option<Key>) -> JobCall {
    JobCall::Submit {
        token,
        queue: "q".into(),
        due: Due::At(due(due_at)),
        priority: 0,
        key,
        expires_after_ms: 0,
    }
}

pub fn stored(job: u64, due_at: u64, duplicate: bool) -> JobCallResult {
    JobCallResult::Submitted { job: job_id(job), due_ms: due(due_at), duplicate }
}

pub fn submitting_task(occurrences: u64) -> JobCall {
    JobCall::HandOver { token: TASK, queue: "q".into(), occurrences, via_workflow: false }
}

/// A history that has registered [`TASK`].
pub fn task(occurrences: u64) -> HistoryBuilder {
    let created = JobCallResult::Created { task: id(TASK) };
    HistoryBuilder::new().job_call_ok(0, submitting_task(occurrences), created)
}

/// A history that has created the queue of all jobs, with these settings.
pub fn with_queue(settings: Queue) -> HistoryBuilder {
    let put = JobCall::PutQueue(Queue { name: "q".into(), ..settings });
    HistoryBuilder::new().job_call_ok(0, put, JobCallResult::Done)
}

pub fn heartbeat(job: u64, lease: u64) -> JobCall {
    JobCall::Heartbeat { job: job_id(job), lease: fence(lease) }
}

pub fn finish(job: u64, lease: u64, outcome: Outcome) -> JobCall {
    JobCall::Finish { job: job_id(job), lease: fence(lease), outcome }
}

pub fn complete(job: u64, lease: u64) -> JobCall {
    finish(job, lease, Outcome::Complete(fence(lease).to_string()))
}

/// A running job that has had these leases, oldest first.
pub fn view(job: u64, leases: &[u64]) -> JobView {
    let mut runs: Vec<JobRun> = (1..)
        .zip(leases)
        .map(|(number, seq)| JobRun {
            number,
            lease: fence(*seq),
            result: String::new(),
            worker: "w".into(),
            started_ms: 0,
            ended_ms: 0,
            lost_lease: false,
        })
        .collect();
    runs.reverse();
    JobView {
        id: job_id(job),
        token: Some(job),
        queue: "q".into(),
        state: State::Running,
        runs,
        ..JobView::default()
    }
}

pub fn succeeded(job: u64, leases: &[u64]) -> JobView {
    let mut view = JobView { state: State::Succeeded, ..view(job, leases) };
    view.runs[0].result = view.runs[0].lease.to_string();
    view
}

/// A job that succeeded after runs with these start and end times, oldest first. Each run's lease
/// is its start time.
pub fn ran(job: u64, times: &[(u64, u64)]) -> JobView {
    let leases: Vec<u64> = times.iter().map(|(start, _)| *start).collect();
    let mut view = succeeded(job, &leases);
    for (run, (start, end)) in view.runs.iter_mut().rev().zip(times) {
        run.started_ms = due(*start);
        run.ended_ms = due(*end);
    }
    JobView { ended_ms: view.runs[0].ended_ms, ..view }
}

/// A job submitted by [`TASK`] that succeeded under lease 1.
pub fn task_job(job: u64, occurrence: u64) -> JobView {
    JobView {
        token: Some(TASK),
        origin: Some(Origin { task: id(TASK), occurrence }),
        ..succeeded(job, &[1])
    }
}

/// A valid history that exercises the checkers of plain queues.
pub fn example() -> History {
    HistoryBuilder::new()
        .submitted(0, 1, 100)
        .submitted(10, 2, 100)
        .job_call_ok(20, submitting_task(1), JobCallResult::Created { task: id(TASK) })
        .polled(50, JobView { state: State::Running, ..task_job(3, 0) })
        .completed(60, 3, 1)
        .claimed(100, 1, &[2])
        .claimed(110, 2, &[3])
        .completed(120, 2, 3)
        .job_call_ok(500, heartbeat(1, 2), JobCallResult::Extended { valid_for_ms: 1_000 })
        .claimed(1_600, 1, &[2, 4])
        .job_call_ok(1_700, complete(1, 2), JobCallResult::Stale)
        .completed(1_800, 1, 4)
        .task_read(1_900, &[State::Succeeded])
        .final_jobs(2_000, [succeeded(1, &[2, 4]), succeeded(2, &[3]), task_job(3, 0)])
        .history()
}

impl HistoryBuilder {
    pub fn job_call(self, at: u64, call: JobCall, end: Completion) -> Self {
        self.operation(at, at + 1, Call::Job(call), end)
    }

    pub fn job_call_ok(self, at: u64, call: JobCall, result: JobCallResult) -> Self {
        self.job_call(at, call, ok(result))
    }

    pub fn submitted(self, at: u64, job: u64, due_at: u64) -> Self {
        self.job_call_ok(at, submit(job, due_at, None), stored(job, due_at, false))
    }

    /// Adds a poll that obtains the last lease in `leases`. The earlier leases only determine the
    /// job run number, and are omitted from the response.
    pub fn claimed(self, at: u64, job: u64, leases: &[u64]) -> Self {
        self.polled(at, view(job, leases))
    }

    fn polled(self, at: u64, job: JobView) -> Self {
        self.leased(at, job, 1_000)
    }

    pub fn leased(self, at: u64, mut job: JobView, valid_for_ms: u64) -> Self {
        job.runs.truncate(1);
        let leases = vec![Lease { lease: job.runs[0].lease, job, valid_for_ms }];
        self.job_call_ok(
            at,
            JobCall::Poll { worker: "w".into() },
            JobCallResult::Claimed { leases },
        )
    }

    pub fn completed(self, at: u64, job: u64, lease: u64) -> Self {
        self.job_call_ok(at, complete(job, lease), JobCallResult::Finished { due_ms: 0 })
    }

    pub fn read(self, at: u64, view: JobView) -> Self {
        self.job_call_ok(
            at,
            JobCall::GetJob { job: view.id.clone() },
            JobCallResult::Found(Box::new(view)),
        )
    }

    /// Adds a read of [`TASK`]. The task has finished unless `outcomes` is empty.
    pub fn task_read(self, at: u64, outcomes: &[State]) -> Self {
        let view = TaskView {
            is_finished: !outcomes.is_empty(),
            expired_unsent: false,
            outcomes: (0..).zip(outcomes.iter().copied()).collect(),
        };
        self.job_call_ok(at, JobCall::GetTask { task: id(TASK) }, JobCallResult::Task(view))
    }

    /// Adds the final list of jobs, followed by a read of each one.
    pub fn final_jobs<const N: usize>(self, at: u64, views: [JobView; N]) -> Self {
        let jobs = views.iter().map(|view| view.id.clone()).collect();
        let listed = self.job_call_ok(at, JobCall::ListJobs, JobCallResult::Listed { jobs });
        views.into_iter().fold(listed, |history, view| history.read(at + 2, view))
    }
}

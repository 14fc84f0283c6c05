//! Checks that no attempt starts after its job's expiry, and that a job fails with the class
//! `expired` only after it. The `jobs` checker reports a job that fails for no valid reason.
//!
//! The expiry follows from the request, and the other times are stored ones. The state machine
//! compares the same times, so there is no tolerance for clock skew.
//!
//! A task expires by its leader's clock, so only tasks that are days overdue are checked. They must
//! expire without an attempt.

use std::collections::BTreeMap;

use super::observed::JobIndex;
use crate::check::{Findings, Limits, Verdict};
use crate::history::work::{JobCall, JobCallResult};
use crate::history::{Due, History};

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let observed = JobIndex::from_history(history);
    let mut findings =
        Findings::new("expiry", "No attempt starts after its expiry, and nothing expires early");
    let expiries: BTreeMap<_, _> = observed
        .operations
        .iter()
        .filter_map(|op| match *op.call {
            JobCall::Submit { token, due: Due::At(due_ms), expires_after_ms, .. }
                if expires_after_ms > 0 =>
            {
                Some((token, due_ms + expires_after_ms))
            }
            _ => None,
        })
        .collect();
    let mut started = 0;
    let mut expired = 0;
    for (id, job) in &observed.jobs {
        let Some((index, view)) = job.last_view() else { continue };
        let expires_ms = view.token.and_then(|token| expiries.get(&token).copied());
        expired += u64::from(view.is_expired);
        if view.is_expired && expires_ms.is_none_or(|expires_ms| view.ended_ms <= expires_ms) {
            findings.add([index], format!("job {id}: expired too early"));
        }
        let Some(expires_ms) = expires_ms else { continue };
        for (index, run) in job.runs() {
            started += 1;
            if run.started_ms > expires_ms {
                let late_ms = run.started_ms - expires_ms;
                findings.add([index], format!("job {id}: started {late_ms} ms after its expiry"));
            }
        }
    }
    let mut tasks = 0;
    for op in &observed.operations {
        if let JobCall::CreateExpiredTask { .. } = op.call
            && let Some(JobCallResult::Created { task }) = op.result
            && let Some((index, view)) = observed.tasks.get(task.as_str())
        {
            tasks += 1;
            if !view.expired_unsent {
                findings.add([op.index, *index], format!("task {task}: did not expire unsent"));
            }
        }
    }
    findings.verdict(vec![("started", started), ("expired", expired), ("tasks", tasks)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::fixtures::*;
    use crate::history::work::{JobView, State, TaskView};

    /// Job 1 expires at 500.
    fn expiring(job: JobView) -> HistoryBuilder {
        let call = JobCall::Submit {
            token: 1,
            queue: "q".into(),
            due: Due::At(due(100)),
            priority: 0,
            key: None,
            expires_after_ms: 400,
        };
        HistoryBuilder::new().job_call(0, call, unknown()).read(900, job)
    }

    #[test]
    fn attempt_may_end_but_not_start_after_expiry() {
        expiring(ran(1, &[(500, 800)])).passes(check);
        expiring(ran(1, &[(100, 200), (501, 800)])).fails(check, "1 ms after its expiry");
        expiring(ran(2, &[(501, 800)])).passes(check);
    }

    #[test]
    fn overdue_task_expires_without_an_attempt() {
        let read = |expired_unsent| {
            let view = TaskView { expired_unsent, ..TaskView::default() };
            HistoryBuilder::new()
                .job_call_ok(
                    0,
                    JobCall::CreateExpiredTask { due_ms: 1 },
                    JobCallResult::Created { task: id(TASK) },
                )
                .job_call_ok(900, JobCall::GetTask { task: id(TASK) }, JobCallResult::Task(view))
        };
        assert_eq!(read(true).passes(check).count("tasks"), 1);
        read(false).fails(check, "did not expire");
    }

    #[test]
    fn job_expires_only_after_its_expiry() {
        let expired = |job, at| {
            expiring(JobView {
                state: State::Failed,
                is_expired: true,
                ended_ms: due(at),
                ..view(job, &[])
            })
        };
        assert_eq!(expired(1, 501).passes(check).count("expired"), 1);
        expired(1, 500).fails(check, "too early");
        expired(2, 501).fails(check, "too early");
    }
}

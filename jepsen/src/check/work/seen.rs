//! A history sorted by job: who submitted it, who held it, and how it was read. Nothing here judges.

use std::collections::BTreeMap;

use boomerang_task::Fence;

use crate::history::work::{Ask, JobId, JobView, Key, Outcome, Told};
use crate::history::{Answer, Call, Due, History, Operation, Token};

/// An operation about queues. Without an end, it ends after everything else.
#[derive(Clone, Copy)]
pub(super) struct Step<'h> {
    pub ask: &'h Ask,
    pub told: Option<&'h Told>,
    /// It certainly did not happen.
    pub failed: bool,
    pub called_us: u64,
    pub ended_us: u64,
    /// The place of its last event.
    pub index: u64,
}

impl<'h> Step<'h> {
    fn of(operation: Operation<'h>) -> Option<Self> {
        let Call::Work(ask) = operation.call else { return None };
        let told = if let Some(Answer::Work(told)) = operation.answer() { Some(told) } else { None };
        let (ended_us, index) = operation.end.map_or((u64::MAX, operation.call_index), |(_, at, index)| (at, index));
        Some(Self { ask, told, failed: operation.failed(), called_us: operation.called_us, ended_us, index })
    }

    /// Whether it had ended when `other` was called.
    pub fn precedes(&self, other: &Step<'_>) -> bool {
        self.ended_us < other.called_us
    }

    pub fn is_accepted(&self) -> bool {
        matches!(self.told, Some(Told::Extended { .. } | Told::Finished { .. }))
    }

    pub fn is_stale(&self) -> bool {
        matches!(self.told, Some(Told::Stale))
    }

    pub fn outcome(&self) -> Option<&'h Outcome> {
        if let Ask::Finish { outcome, .. } = self.ask { Some(outcome) } else { None }
    }

    /// Whether it is an acknowledged finish after which no run may follow.
    pub fn ends_the_job(&self) -> bool {
        self.is_accepted() && matches!(self.outcome(), Some(Outcome::Complete(_) | Outcome::GiveUp))
    }
}

/// An acknowledged submission.
pub(super) struct Submission<'h> {
    pub step: Step<'h>,
    pub token: Token,
    pub queue: &'h str,
    pub priority: u32,
    pub key: Option<&'h Key>,
    pub asked_due: Due,
    pub due_ms: u64,
    pub duplicate: bool,
}

/// A lease that a worker has heard of, and what it asked under it, in the order of the calls.
pub(super) struct Hold<'h> {
    pub poll: Step<'h>,
    pub run: u32,
    pub lease: Fence,
    /// The latest end that the worker was promised, by its own clock.
    promised_us: u64,
    pub beats: Vec<Step<'h>>,
    pub finishes: Vec<Step<'h>>,
}

impl Hold<'_> {
    /// The instant until which the worker may work on the job: the promised end, unless it has let go before.
    pub fn until_us(&self) -> u64 {
        self.finishes.first().map_or(self.promised_us, |finish| finish.called_us.min(self.promised_us))
    }
}

#[derive(Default)]
pub(super) struct Job<'h> {
    pub submissions: Vec<Submission<'h>>,
    /// In the order of their runs. Those whose poll was never answered are missing.
    pub holds: Vec<Hold<'h>>,
    /// What polls and reads have shown, in the order of the calls.
    pub views: Vec<(Step<'h>, &'h JobView)>,
    /// Reads that did not find it.
    pub misses: Vec<Step<'h>>,
}

impl<'h> Job<'h> {
    /// The submission that made it, if its answer came.
    pub fn made(&self) -> Option<&Submission<'h>> {
        self.submissions.iter().find(|submission| !submission.duplicate)
    }

    /// The acknowledged finish that ended it.
    pub fn ending(&self) -> Option<&Step<'h>> {
        self.holds.iter().flat_map(|hold| &hold.finishes).find(|finish| finish.ends_the_job())
    }

    /// The outcomes that were reported for the last run in `view`, and that may have been taken.
    pub fn reported(&self, view: &JobView) -> Vec<&'h Outcome> {
        let last = view.runs.first().map(|run| run.lease);
        let finishes = self.holds.iter().filter(|hold| Some(hold.lease) == last).flat_map(|hold| &hold.finishes);
        finishes.filter(|finish| !finish.failed && !finish.is_stale()).filter_map(Step::outcome).collect()
    }
}

pub(super) struct Seen<'h> {
    pub steps: Vec<Step<'h>>,
    pub jobs: BTreeMap<&'h str, Job<'h>>,
    /// The list at the end of the run. Without it, nothing is said about what has not happened yet.
    pub account: Option<(Step<'h>, &'h [JobId])>,
}

impl<'h> Seen<'h> {
    pub fn of(history: &'h History) -> Self {
        let mut seen = Self { steps: Vec::new(), jobs: BTreeMap::new(), account: None };
        for step in history.operations().into_iter().filter_map(Step::of) {
            seen.add(step);
        }
        for job in seen.jobs.values_mut() {
            job.holds.sort_by_key(|hold| (hold.run, hold.poll.index));
        }
        seen
    }

    fn add(&mut self, step: Step<'h>) {
        self.steps.push(step);
        let end_us = |valid_for_ms: u64| step.called_us.saturating_add(valid_for_ms.saturating_mul(1000));
        match (step.ask, step.told) {
            (Ask::Submit { token, queue, due, priority, key }, Some(Told::Submitted { job, due_ms, duplicate })) => {
                self.job(job).submissions.push(Submission {
                    step,
                    token: *token,
                    queue,
                    priority: *priority,
                    key: key.as_ref(),
                    asked_due: *due,
                    due_ms: *due_ms,
                    duplicate: *duplicate,
                });
            }
            (_, Some(Told::Claimed { leases })) => {
                for lease in leases {
                    let job = self.job(&lease.job.id);
                    job.views.push((step, &lease.job));
                    job.holds.push(Hold {
                        poll: step,
                        run: lease.job.runs.first().map_or(0, |run| run.number),
                        lease: lease.lease,
                        promised_us: end_us(lease.valid_for_ms),
                        beats: Vec::new(),
                        finishes: Vec::new(),
                    });
                }
            }
            (Ask::Heartbeat { job, lease } | Ask::Finish { job, lease, .. }, told) => {
                let Some(hold) = self.job(job).holds.iter_mut().find(|hold| hold.lease == *lease) else { return };
                if let Some(Told::Extended { valid_for_ms }) = told {
                    hold.promised_us = hold.promised_us.max(end_us(*valid_for_ms));
                }
                if step.outcome().is_some() { hold.finishes.push(step) } else { hold.beats.push(step) }
            }
            (Ask::GetJob { job }, Some(Told::Found(view))) => self.job(job).views.push((step, view.as_ref())),
            (Ask::GetJob { job }, Some(Told::NotFound)) => self.job(job).misses.push(step),
            (_, Some(Told::Listed { jobs })) => self.account = Some((step, jobs.as_slice())),
            _ => {}
        }
    }

    fn job(&mut self, id: &'h str) -> &mut Job<'h> {
        self.jobs.entry(id).or_default()
    }
}

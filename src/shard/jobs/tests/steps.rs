//! Request generators and invariant checks for durable steps, signals and calls (child jobs) in the
//! randomized job tests. Also tests of races that need an exact order of requests.

use boomerang_core::{Callback, Failure, FailureClass, Policy, Protocol};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::TaskKind;
use boomerang_schema::rows::job_steps::{
    Ancestors, JobStepKind, JobStepState, JobSteps, ParentCall, RemovedStepsRow,
};

use super::*;

const GROUP: GroupId = GroupId(1);
const NAMES: [&str; 2] = ["a", "b"];

pub(super) fn step(name: &str, action: StepAction) -> NewStep {
    NewStep {
        name: name.to_owned(),
        occurrence: 1,
        action,
        stays_pending: false,
        has_reaction: false,
    }
}

fn run() -> StepAction {
    StepAction::Run { result: "42".into(), elapsed_ms: 5, forces_replay: false }
}

/// `attempts` selects a retry policy for the step.
fn fail(attempts: Option<u32>) -> StepAction {
    StepAction::Fail(Box::new(StepFailure {
        error: "why".into(),
        error_type: "Error".into(),
        elapsed_ms: 5,
        retry: attempts.map(|attempts_max| Retry { attempts_max, ..Retry::default() }),
        delay_ms: None,
    }))
}

pub(super) fn call() -> StepAction {
    let callback = Callback::new(Protocol::Queue, "q").unwrap();
    StepAction::Call(Box::new(Call {
        policy: Policy { callback, retry: Retry::default(), dead_letter: None },
        due: Due::In(0),
        expires_after_ms: 60_000,
        tags: Tags::new("child", []).unwrap(),
        headers: Headers::new("", "c", "").unwrap(),
        payload: "work".into(),
        ancestors: Ancestors::default().with(true).unwrap(),
        place: Some(7),
    }))
}

fn labeled_call() -> StepAction {
    let StepAction::Call(mut call) = call() else { unreachable!() };
    call.tags = Tags::new("child", [("x".to_owned(), "1".to_owned())]).unwrap();
    StepAction::Call(call)
}

/// More steps than one request deletes.
fn many_steps() -> Vec<NewStep> {
    (1..=70).map(|occurrence| NewStep { occurrence, ..step("many", run()) }).collect()
}

fn signal(id: ItemId, name: &str, idempotency_key: &str) -> JobRequest {
    let signal = Signal {
        name: name.to_owned(),
        payload: "true".into(),
        idempotency_key: idempotency_key.to_owned(),
    };
    JobRequest::Signal(id, AccessScope::Own(OWNER), signal)
}

pub(super) fn finish(lease: Lease, report: Report) -> JobRequest {
    let finish = Finish {
        report,
        delay_ms: None,
        blocks_key: false,
        linger_ms: 0,
        exit_code: None,
        error: String::new(),
        output: OutputRow::default(),
    };
    JobRequest::Finish(lease, finish)
}

pub(super) fn random_step(rng: &mut StdRng) -> NewStep {
    let due = Due::In(rng.random_range(0..20_000));
    let action = match rng.random_range(0..8) {
        0 => run(),
        1 => StepAction::Sleep(due),
        2 => StepAction::Wait(Some(due)),
        3 => StepAction::Wait(None),
        4 => fail(None),
        5 => fail(Some(1)),
        6 => call(),
        _ => labeled_call(),
    };
    let stays_pending = rng.random_bool(0.5);
    NewStep {
        occurrence: rng.random_range(1..3),
        stays_pending,
        ..step(NAMES.choose(rng).unwrap(), action)
    }
}

#[test]
fn signal_during_the_pause_ends_a_wait_that_is_past_its_timeout() {
    for is_paused in [false, true] {
        let (mut shard, id) = shard_with_leased_job(1);
        let wait = step("a", StepAction::Wait(Some(Due::In(5_000))));
        shard.request(1, JobRequest::RecordSteps(shard.leases[0], vec![wait]));
        shard.request(1, finish(shard.leases[0], Report::Suspend));
        if is_paused {
            shard.apply(1, Request::PauseDelivery);
        }
        shard.request(9_000, signal(id, "a", ""));
        let pending = shard.jobs()[&id].steps.as_ref().unwrap().entries[0].pending;
        assert_eq!(pending.is_none(), is_paused);
    }
}

/// A Raft log that leaves steps of every kind, a call, a cancellation, a child and removed steps.
pub(crate) fn sample_log() -> Vec<Bytes> {
    let (mut shard, id) = shard_with_leased_job(1);
    let steps = vec![
        step("a", run()),
        step("a", StepAction::Sleep(Due::In(9))),
        step("a", StepAction::Wait(Some(Due::At(9_000)))),
        step("a", call()),
        step("b", fail(Some(1))),
        step("c", fail(Some(2))),
    ];
    shard.request(1, JobRequest::RecordSteps(shard.leases[0], steps));
    shard.request(1, signal(id, "a", "key"));
    shard.request(1, finish(shard.leases[0], Report::Suspend));

    let child = shard.submit(child_request(0, false)).id;
    let lease = shard.lease(child);
    shard.request(1, JobRequest::RecordSteps(lease, vec![step("a", call())]));
    for (task, _) in shard.calls() {
        shard.settle(task, Outcome::Started(child));
    }
    shard.request(1, finish(lease, Report::FailPermanently));
    shard.request(1, JobRequest::Deadline(child));

    let spec = JobSpec { lease_ms: 20_000, ..JobSpec::default() };
    let removed = shard.submit(NewJob { spec, ..NewJob::default() }).id;
    let lease = shard.lease(removed);
    shard.request(1, JobRequest::RecordSteps(lease, many_steps()));
    shard.request(1, finish(lease, Report::Complete));
    shard.request(1, JobRequest::Purge(partition(), JobState::Succeeded, vec![removed], client()));
    shard.log
}

impl TestShard {
    fn step_rows(&self) -> BTreeMap<(ItemId, u32), JobStepRow> {
        let rows = table::JobStep::range(GROUP).all_rows(&self.rows).unwrap();
        rows.into_iter().map(|(key, row)| ((key.id, key.number), row)).collect()
    }

    pub(super) fn removed_steps(&self) -> Vec<(ItemId, RemovedStepsRow)> {
        let rows = table::RemovedSteps::range(GROUP).all_rows(&self.rows).unwrap();
        rows.into_iter().map(|(key, row)| (key.id, row)).collect()
    }

    /// The task of each pending call, with the job and the number of its step.
    fn calls(&self) -> Vec<(ItemId, (ItemId, u32))> {
        let rows = table::Task::range(GROUP).all_rows(&self.rows).unwrap();
        let calls = rows.into_iter().filter_map(|(key, task)| match task.kind {
            TaskKind::Call(call) => Some((key.id, (call.job, call.step))),
            _ => None,
        });
        calls.collect()
    }

    pub(super) fn lease(&mut self, id: ItemId) -> Lease {
        self.apply_and_check(1, JobRequest::Claim(self.claim(vec![id]))).unwrap();
        self.leases.last().copied().filter(|lease| lease.id == id).expect("the job is claimable")
    }

    fn settle(&mut self, id: ItemId, outcome: Outcome) {
        let settle = crate::Settle {
            id,
            occurrence: 0,
            attempt: 1,
            outcome,
            job_retries: 0,
            dispatched_ms: 0,
            plan: None,
        };
        assert_eq!(self.apply(1, Request::Settle(settle)), Reply::Settled);
    }

    /// Records random steps, sends a signal, settles a call, or often does nothing. Checks that
    /// ended steps never change, and that a signal is stored once.
    pub(super) fn apply_random_step_request(&mut self, rng: &mut StdRng) -> Result<(), String> {
        let Some(id) = self.jobs().into_keys().choose(rng) else { return Ok(()) };
        let lease = self.leases.iter().rev().take(2).choose(rng).copied();
        let is_free = |task: &ItemId| {
            !crate::read_task(&self.rows, GROUP, *task).unwrap().unwrap().1.waits_on_order
        };
        let call = self.calls().into_iter().map(|(task, _)| task).filter(is_free).choose(rng);
        let before = self.step_rows();
        let mut signals = 0;
        match (rng.random_range(0..40), lease, call) {
            (0..10, Some(lease), _) => {
                let steps = (0..rng.random_range(1..4)).map(|_| random_step(rng)).collect();
                self.apply_and_check(1, JobRequest::RecordSteps(lease, steps))?;
                if rng.random_bool(0.3) {
                    self.apply_and_check(1, finish(lease, Report::Suspend))?;
                }
            }
            (10, Some(lease), _) => {
                self.apply_and_check(1, JobRequest::RecordSteps(lease, many_steps()))?;
            }
            (11..17, ..) => {
                let name = NAMES.choose(rng).unwrap();
                let request = signal(id, name, ["", "key"].choose(rng).unwrap());
                signals = usize::from(self.request(1, request) == JobReply::Changed(1));
            }
            (17..20, _, Some(task)) => self.settle(task, Outcome::Started(id)),
            (20..22, _, Some(task)) => {
                self.settle(task, Outcome::AcknowledgedWithOutput("42".into()));
            }
            (22, _, Some(task)) => {
                let failure = Failure::new(FailureClass::BadStatus, "why".to_owned());
                self.settle(task, Outcome::Failed(failure));
            }
            _ => return Ok(()),
        }
        let after = self.step_rows();
        for (key, row) in &before {
            if matches!(row.state, JobStepState::Succeeded | JobStepState::TimedOut) {
                let JobStepRow { sequence, .. } = after[key];
                let next_claim = || JobStepRow::sequence(self.jobs()[&key.0].claim() + 1, 0);
                assert!(
                    sequence == row.sequence || row.sequence == next_claim(),
                    "an outcome that a worker has seen should keep its place"
                );
                let expected = JobStepRow { sequence, ..row.clone() };
                assert_eq!(after[key], expected, "a step that has ended should not change");
            }
        }
        let is_signal = |row: &&JobStepRow| {
            row.kind == JobStepKind::Wait && row.state == JobStepState::Succeeded
        };
        assert_eq!(
            after.values().filter(is_signal).count(),
            before.values().filter(is_signal).count() + signals
        );
        Ok(())
    }

    /// Checks that the jobs, their steps and the tasks of their calls agree.
    pub(super) fn check_steps(&self) {
        let mut rows = self.step_rows();
        let mut calls = BTreeSet::new();
        for (id, job) in self.jobs() {
            let Some(steps) = &job.steps else { continue };
            let mut identities = BTreeSet::new();
            let mut bytes = 0;
            for (number, entry) in (0..).zip(&steps.entries) {
                let row = rows.remove(&(id, number)).expect("each entry should have a row");
                assert_eq!(
                    (entry.kind, entry.name_hash, entry.occurrence),
                    (row.kind, short_hash(&row.name), row.occurrence)
                );
                assert!(identities.insert((entry.kind as u8, entry.name_hash, entry.occurrence)));
                assert_eq!(
                    entry.pending.map(|step| step.until_ms),
                    (row.state == JobStepState::Pending && row.kind != JobStepKind::Run)
                        .then_some(row.until_ms)
                );
                assert!(
                    entry.is_open()
                        || entry.failure.is_some() == (row.state == JobStepState::Failed)
                );
                assert_eq!(row.task.is_some(), steps.pending_calls().any(|call| call == number));
                assert_eq!(row.sequence == 0, row.state == JobStepState::Pending);
                assert!(row.sequence <= JobStepRow::sequence(job.claim() + 1, 0));
                calls.extend(row.task.map(|task| (task, (id, number))));
                bytes += row.bytes();
            }
            assert_eq!(steps.bytes, bytes);
            self.check_call_order(id, steps);
            check_suspension(&job);
        }
        assert_eq!(calls, BTreeSet::from_iter(self.calls()));
        let removed = self.removed_steps().into_iter();
        let removed = removed.flat_map(|(id, row)| (0..row.count).map(move |number| (id, number)));
        assert_eq!(rows.into_keys().collect::<BTreeSet<_>>(), removed.collect::<BTreeSet<_>>());
    }

    /// Of the calls that have yet to submit their child, exactly one must be free to do so.
    fn check_call_order(&self, id: ItemId, steps: &JobSteps) {
        let waits_on_order = |number| {
            let row = Key::job_step(GROUP, id, number).read(&self.rows).unwrap().unwrap();
            crate::read_task(&self.rows, GROUP, row.task.unwrap())
                .unwrap()
                .unwrap()
                .1
                .waits_on_order
        };
        let in_line = steps.pending().filter(|(.., step)| step.place.is_some());
        let blocked: Vec<_> = in_line.map(|(number, ..)| waits_on_order(number)).collect();
        let free = blocked.iter().filter(|waits_on_order| !**waits_on_order).count();
        assert_eq!(free, blocked.len().min(1), "{steps:?}");
    }

    /// Reports that the children of all pending calls have ended.
    pub(super) fn end_calls(&mut self) {
        for (task, _) in self.calls() {
            self.settle(task, Outcome::Acknowledged);
        }
    }

    /// Settles the cancellations of children, and deletes the steps of removed jobs.
    pub(super) fn finish_cleanup(&mut self) {
        for (key, task) in table::Task::range(GROUP).all_rows(&self.rows).unwrap() {
            if task.kind.is_cancellation() {
                self.settle(key.id, Outcome::Acknowledged);
            }
        }
        for (id, row) in self.removed_steps() {
            for _ in 0..row.count.div_ceil(crate::jobs::steps::CLEANUP_BATCH_STEPS) {
                self.request(1, JobRequest::Deadline(id));
            }
        }
    }
}

/// Checks that something will wake a suspended job, and that it sleeps through no timeout.
fn check_suspension(job: &JobRow) {
    if let (JobState::Waiting, Some(steps), Some(attempt)) =
        (job.state, &job.steps, &job.last_attempt)
        && attempt.report == Some(Report::Suspend)
    {
        let retries = steps.entries.iter().map(|entry| entry.retry_ms);
        let next_ms = retries.filter(|retry_ms| *retry_ms > attempt.ended_ms).min();
        assert!(next_ms.is_none_or(|next_ms| job.is_in_lane() && job.due_ms <= next_ms), "{job:?}");
    }
    let Some(steps) = job.steps.as_ref().filter(|steps| steps.suspension != Suspension::None)
    else {
        return;
    };
    assert_eq!(job.state, JobState::Waiting);
    let started_ms = job.last_attempt.as_ref().unwrap().started_ms;
    let timeouts = steps.pending().filter_map(|(.., step)| step.until_ms);
    let next_ms = timeouts.filter(|until_ms| *until_ms > started_ms).min();
    if steps.suspension == Suspension::Indefinite {
        assert_eq!(next_ms, None, "{job:?}");
        assert!(steps.pending().any(|(.., step)| step.until_ms.is_none()), "{job:?}");
    } else {
        assert!(next_ms.is_none_or(|next_ms| job.due_ms <= next_ms), "{job:?}");
    }
}

/// The submission or cancellation of one child, after `replays` replays of its parent.
fn child_request(replays: u32, is_cancellation: bool) -> NewJob {
    let job = ItemId::new(1, Slot(1), 1);
    let task = ItemId::new(1, Slot(1), 2 + u64::from(replays));
    let waiter = Waiter { task, occurrence: 0, attempt: 1, dispatched_ms: 1 };
    let parent = ParentCall {
        is_forced: false,
        job,
        step: 0,
        first_job_hash: 0,
        replays,
        ancestors: Ancestors::default(),
        author: None,
    };
    let spec = JobSpec {
        idempotency_key: format!("{job}/0/1"),
        lease_ms: 20_000,
        waiter: (!is_cancellation).then_some(waiter),
        parent: Some(Box::new(parent)),
        ..JobSpec::default()
    };
    NewJob { spec, is_precancelled: is_cancellation, ..NewJob::default() }
}

#[test]
fn newest_request_of_a_call_wins_in_any_order() {
    // The arguments of `child_request`, oldest first. Each round uses the first `count` of them.
    let requests = [(0, false), (0, true), (1, false), (1, true)];
    for count in [2_usize, 3, 4] {
        // Every sequence of four requests that contains the newest one, including repetitions.
        for sequence in 0..count.pow(4) {
            let order = [0, 1, 2, 3].map(|place| sequence / count.pow(place) % count);
            if !order.contains(&(count - 1)) {
                continue;
            }
            let mut shard = TestShard::default();
            for (replays, is_cancellation) in order.map(|index| requests[index]) {
                shard.submit(child_request(replays, is_cancellation));
            }
            shard.check_indexes();
            let (replays, is_cancellation) = requests[count - 1];
            let state = if is_cancellation { JobState::Cancelled } else { JobState::Waiting };
            let waiter = child_request(replays, is_cancellation).spec.waiter;
            let children = shard.jobs().into_values().map(|job| (job.state, job.spec.waiter));
            assert_eq!(children.collect::<Vec<_>>(), [(state, waiter)], "{order:?}");
        }
    }
}

#[test]
fn replay_resumes_a_child_that_is_still_stopping() {
    let mut shard = TestShard::default();
    let id = shard.submit(child_request(0, false)).id;
    let lease = shard.lease(id);
    assert!(shard.submit(child_request(0, true)).job.cancelling);
    shard.submit(child_request(1, false));
    assert_eq!((shard.jobs()[&id].state, shard.jobs()[&id].cancelling), (JobState::Running, false));
    // The worker has obeyed the cancellation.
    shard.request(1, finish(lease, Report::FailPermanently));
    assert_eq!((shard.jobs()[&id].state, shard.jobs()[&id].attempt), (JobState::Waiting, 1));
}

/// Whether a cancelled job notifies its waiter before its child has ended.
fn notifies_before_child_ends() -> bool {
    let mut shard = TestShard::default();
    let id = shard.submit(child_request(0, false)).id;
    let lease = shard.lease(id);
    shard.request(1, JobRequest::RecordSteps(lease, vec![step("a", call())]));
    shard.request(1, finish(lease, Report::Suspend));
    let (task, _) = shard.calls()[0];
    shard.settle(task, Outcome::Started(id));
    shard.submit(child_request(0, true));
    shard.request(1, JobRequest::Deadline(id));
    assert_eq!(shard.jobs()[&id].deadline(), None, "the child should be cancelled once");
    let early = shard.deliver_notifications();
    shard.end_calls();
    assert_eq!(early + shard.deliver_notifications(), 1);
    early > 0
}

#[test]
fn job_reports_its_end_after_its_children() {
    assert!(!notifies_before_child_ends());
    boomerang_faults::on_this_thread(&[Fault::OutliveParent]);
    assert!(notifies_before_child_ends());
}

/// Records each step in a request of its own, fails and replays the job, and returns the names of
/// the steps that would run again.
fn reopened(recorded: &[(&str, StepAction)]) -> String {
    let (mut shard, id) = shard_with_leased_job(1);
    for (name, action) in recorded {
        let steps = vec![step(name, action.clone())];
        shard.request(1, JobRequest::RecordSteps(shard.leases[0], steps));
    }
    shard.request(1, finish(shard.leases[0], Report::FailPermanently));
    shard.request(1, JobRequest::Retry(id, AccessScope::Own(OWNER), true));
    let entries = shard.jobs()[&id].steps.clone().unwrap().entries;
    let rows = shard.step_rows().into_values().zip(entries);
    rows.filter(|(_, entry)| entry.is_open()).map(|(row, _)| row.name).collect()
}

#[test]
fn replay_reopens_only_the_failures_that_ended_the_job() {
    let final_failure = || fail(Some(1));
    let fallback = [("a", final_failure()), ("b", run()), ("c", final_failure())];
    assert_eq!(reopened(&fallback), "c");
    assert_eq!(reopened(&[("a", final_failure()), ("b", fail(Some(2)))]), "b");
    // Step `b` was in another branch, so the worker records the failure again.
    assert_eq!(reopened(&[("a", final_failure()), ("b", run()), ("a", final_failure())]), "a");
    boomerang_faults::on_this_thread(&[Fault::ReopenSurvivedFailure]);
    assert_eq!(reopened(&fallback), "ac");
}

#[test]
fn retry_needs_force_if_a_step_may_be_undone() {
    let step = |name| match name {
        "fail" => step(name, fail(Some(1))),
        "rethrow" => NewStep { has_reaction: true, ..step("fail", fail(Some(1))) },
        _ => step(name, run()),
    };
    for (names, failure_handler, needs_force) in [
        (&["charge", "fail", "fail"][..], "", false),
        (&["charge", "fail", "refund", "rethrow"], "", true),
        // These steps were in concurrent branches.
        (&["fail", "charge", "ship", "fail"], "", false),
        (&["fail", "notify", "rethrow"], "", false),
        // The failure stays, so the retry does not get past it.
        (&["charge", "fail", "refund"], "", false),
        (&["charge", "fail"], "refund", true),
        (&["fail"], "notify", false),
    ] {
        let mut shard = TestShard::default();
        let failure_handler = failure_handler.to_owned();
        let spec = JobSpec { lease_ms: 20_000, failure_handler, ..JobSpec::default() };
        let id = shard.submit(NewJob { spec, ..NewJob::default() }).id;
        let lease = shard.lease(id);
        for name in names {
            shard.request(1, JobRequest::RecordSteps(lease, vec![step(name)]));
        }
        shard.request(1, finish(lease, Report::FailPermanently));
        let mut retry =
            |force| shard.request(1, JobRequest::Retry(id, AccessScope::Own(OWNER), force));
        let is_rejected = retry(false) == JobReply::Rejected(JobRejection::MayBeUndone);
        assert_eq!(is_rejected, needs_force, "{names:?}");
        if is_rejected {
            assert!(matches!(retry(true), JobReply::Job { .. }), "{names:?}");
        }
        // The operator has answered for this failure.
        shard.request(1, JobRequest::Cancel(id, AccessScope::Own(OWNER), client()));
        let entries = shard.jobs()[&id].steps.clone().unwrap().entries;
        assert!(entries.iter().all(|entry| !entry.may_follow_undo), "{names:?}");
    }
}

#[test]
fn child_is_kept_while_its_parent_may_need_it() {
    use ParentState::{Gone, Retryable, Unfinished};
    for (report, parent, is_kept) in [
        (Report::Complete, None, true),
        (Report::Complete, Some(Unfinished), true),
        (Report::Complete, Some(Retryable), false),
        (Report::FailPermanently, Some(Retryable), true),
        (Report::FailPermanently, Some(Gone), false),
    ] {
        let mut shard = TestShard::default();
        let id = shard.submit(child_request(0, false)).id;
        let lease = shard.lease(id);
        shard.request(1, finish(lease, report));
        shard.deliver_notifications();
        let retention = Retention { keep_ms: 10, keep_bytes: u64::MAX };
        let trim = |parents| JobRequest::Trim(partition(), retention, parents);
        shard.request(100, trim(parent.map(parents).unwrap_or_default()));
        assert_eq!(shard.jobs().contains_key(&id), is_kept, "{report:?} {parent:?}");
        shard.check_indexes();
        shard.request(100, trim(parents(Gone)));
        assert!(shard.jobs().is_empty());
    }
}

#[test]
fn retries_of_an_occurrence_are_bounded_except_by_a_suspension() {
    let mut shard = TestShard::default();
    let retry = Retry { attempts_max: 100, ..Retry::default() };
    let spec =
        JobSpec { lease_ms: 20_000, retry, retry_until_ms: Some(15_000), ..JobSpec::default() };
    let id = shard.submit(NewJob { spec, ..NewJob::default() }).id;
    let lease = shard.lease(id);
    let steps = vec![step("a", run()), step("a", StepAction::Sleep(Due::In(100_000)))];
    shard.request(1, JobRequest::RecordSteps(lease, steps));
    shard.apply_and_check(1, finish(lease, Report::Suspend)).unwrap();
    for (elapsed_ms, state) in [(100_000, JobState::Waiting), (15_000, JobState::Failed)] {
        shard.meta.now_ms += elapsed_ms;
        let lease = shard.lease(id);
        shard.apply_and_check(1, finish(lease, Report::Fail)).unwrap();
        assert_eq!(shard.jobs()[&id].state, state);
    }
}

#[test]
fn elapsed_sleep_does_not_hold_back_the_rest_of_its_request() {
    let (mut shard, id) = shard_with_leased_job(1);
    let steps = vec![step("a", StepAction::Sleep(Due::In(9))), step("a", StepAction::Wait(None))];
    shard.request(1, JobRequest::RecordSteps(shard.leases[0], steps));
    shard.apply_and_check(1, finish(shard.leases[0], Report::Suspend)).unwrap();
    shard.meta.now_ms += 100;
    let lease = shard.lease(id);
    shard.request(1, finish(lease, Report::Suspend));
    assert!(!shard.jobs()[&id].is_in_lane());
    shard.request(1, signal(id, "a", ""));
    assert!(shard.jobs()[&id].is_in_lane());
}

#[test]
fn copy_of_a_request_ends_no_step_that_stays_pending() {
    for action in [StepAction::Sleep(Due::In(5)), StepAction::Wait(None)] {
        let (mut shard, id) = shard_with_leased_job(1);
        let steps = vec![NewStep { stays_pending: true, ..step("a", action) }];
        let record = |shard: &mut TestShard, lease| {
            let reply = shard.request(10, JobRequest::RecordSteps(lease, steps.clone()));
            let JobReply::Steps { rows, .. } = reply else { panic!("{reply:?}") };
            rows[0].state
        };
        let lease = shard.leases[0];
        assert_eq!(record(&mut shard, lease), JobStepState::Pending);
        shard.request(1, signal(id, "a", ""));
        assert_eq!(record(&mut shard, lease), JobStepState::Pending);
        shard.apply_and_check(1, finish(lease, Report::Suspend)).unwrap();
        let lease = shard.lease(id);
        assert_eq!(record(&mut shard, lease), JobStepState::Succeeded);
    }
}

#[test]
fn call_that_replaces_a_lost_one_shares_its_child_only_if_it_has_the_same_job() {
    let child_key = |payload: &'static str| {
        let (mut shard, _) = shard_with_leased_job(1);
        let StepAction::Call(call) = call() else { unreachable!() };
        let call = StepAction::Call(Box::new(Call { payload: payload.into(), ..*call }));
        shard.request(1, JobRequest::RecordSteps(shard.leases[0], vec![step("a", call)]));
        let (id, _) = shard.calls()[0];
        let (task, cursor) = crate::read_task(&shard.rows, GROUP, id).unwrap().unwrap();
        crate::job_keys(id, &task, &cursor).0
    };
    assert_eq!(child_key("invoice A"), child_key("invoice A"));
    assert_ne!(child_key("invoice A"), child_key("invoice B"));
}

#[test]
fn lease_from_before_a_rollback_records_no_step() {
    let (mut shard, id) = shard_with_leased_job(1);
    shard.apply(9, Request::RaiseFence(crate::RaiseFence { now_ms: 9, initial_shards: 1 }));
    let record = |lease| JobRequest::RecordSteps(lease, vec![step("a", run())]);
    let old = shard.leases[0];
    assert_eq!(shard.request(1, record(old)), JobReply::Rejected(JobRejection::StaleLease));
    shard.check_indexes();
    // The job is ready at once, and has used no attempt.
    shard.granted.remove(&id);
    let new = shard.lease(id);
    assert_eq!(shard.jobs()[&id].attempt, 1);
    assert!(matches!(shard.request(1, record(new)), JobReply::Steps { .. }));
}

#[test]
fn clock_repair_makes_a_call_due() {
    let (mut shard, _) = shard_with_leased_job(9_000_000);
    shard.request(0, JobRequest::RecordSteps(shard.leases[0], vec![step("a", call())]));
    let (task, _) = shard.calls()[0];
    shard.meta.now_ms = 1;
    assert_eq!(shard.apply(0, Request::Replan(task)), Reply::Done);
    let (_, cursor) = crate::read_task(&shard.rows, GROUP, task).unwrap().unwrap();
    assert_eq!((cursor.due_ms, cursor.expires_ms), (1, Some(60_001)));
    assert_eq!(shard.apply(0, Request::Replan(task)), Reply::Stale);
}

#[test]
fn clock_repair_rewinds_a_sleep() {
    let (mut shard, id) = shard_with_leased_job(9_000_000);
    let steps = vec![step("a", StepAction::Sleep(Due::In(500)))];
    shard.request(0, JobRequest::RecordSteps(shard.leases[0], steps));
    shard.request(0, finish(shard.leases[0], Report::Suspend));
    shard.meta.now_ms = 1;
    shard.request(0, JobRequest::RewindClock(id));
    assert_eq!(shard.jobs()[&id].due_ms, 501);
    shard.check_steps();
}

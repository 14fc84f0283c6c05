//! Randomized tests of the job state machine. They check the lease invariants on every reply, and
//! check all indexes and counters against the job rows.

mod failure_handlers;
pub(crate) mod flow_control;
mod history;
mod ids;
mod large_jobs;
mod pile_up;
mod prefetch;
pub(crate) mod steps;

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{ClientNumber, GroupId, Headers, Outcome, Resources, Retry, Tags};
use boomerang_faults::Fault;
use boomerang_schema::codec::decode;
use boomerang_schema::overlay::{MemoryRows, Overlay};
use boomerang_schema::rows::job_steps::Suspension;
use boomerang_schema::rows::jobs::{
    ApplicationKeyRow, EndedRow, JobAttemptState, KeyKind, LaneRow, PartitionRow,
};
use boomerang_schema::rows::restore::RestoreState;
use boomerang_schema::rows::{Applied, ShardMetaRow, Waiter};
use boomerang_schema::table::{self, StateKey};
use boomerang_seed::rounds;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::*;
use crate::tests::erasure::{Eraser, check_erasures};
use crate::{Batch, Reply, Request};

pub(super) const OWNER: Owner = Owner { client: ClientNumber(2), namespace: NamespaceId(3) };
const CONCURRENCY_PER_KEY: u32 = 2;
const KEY_LIMITS: ClaimLimits = ClaimLimits {
    concurrency: CONCURRENCY_PER_KEY,
    rate_limit: 2,
    rate_period_ms: 8_000,
    paused: false,
    share: None,
    round_ms: 1,
};

fn partition() -> Partition {
    Partition::new(OWNER.namespace, &"q".parse().unwrap(), 0)
}

/// Whether the job's due time is one that a client or a worker has chosen.
fn is_cancelled_before_due(job: &JobRow) -> bool {
    let last_state = job.last_attempt.as_ref().map(|attempt| attempt.state);
    job.state == JobState::Cancelled && matches!(last_state, None | Some(JobAttemptState::Released))
}

fn client() -> ClientId {
    "c".parse().unwrap()
}

/// The state of the only parent in these tests, as a job and as a run.
fn parents(state: ParentState) -> BTreeMap<Parent, ParentState> {
    let id = ItemId::new(1, Slot(1), 1);
    [(Parent::Job(id), state), (Parent::Run(id), state)].into()
}

fn submission(job: NewJob, length_max: u64) -> JobRequest {
    JobRequest::Submit(Submit {
        owner: OWNER,
        client: "c".parse().unwrap(),
        queue: "q".parse().unwrap(),
        version: 1,
        partition: 0,
        length_max,
        jobs: vec![job],
    })
}

/// Lease tokens depend on the entries' indexes.
fn decode_log(log: &[Bytes]) -> impl Iterator<Item = Batch> {
    (0..).zip(log).map(|(index, entry)| Batch {
        entry: Applied { term: 1, index },
        ..Batch::decode(entry).unwrap()
    })
}

/// Applies a whole log in a single write batch and returns the resulting rows.
pub(crate) fn replay(log: &[Bytes]) -> MemoryRows {
    let mut rows = MemoryRows::default();
    let mut meta = ShardMetaRow::default();
    let mut overlay = Overlay::new(&rows);
    for batch in decode_log(log) {
        crate::apply(GroupId(1), &mut overlay, &mut meta, batch).unwrap();
    }
    rows.store(overlay.into_writes());
    rows
}

#[derive(Default)]
pub(crate) struct TestShard {
    rows: MemoryRows,
    meta: ShardMetaRow,
    elections: u64,
    pub log: Vec<Bytes>,
    /// Every lease granted so far.
    leases: Vec<Lease>,
    /// Each job's latest lease token and the expiry reported to the worker. The expiry is 0 after
    /// the worker finishes the job.
    granted: BTreeMap<ItemId, (Fence, InstantMs)>,
    /// The time of each concurrency key's latest claim under a rate limit.
    key_claims: BTreeMap<Hash, InstantMs>,
    /// The jobs that may have had a run that used no attempt.
    uncounted_runs: BTreeSet<ItemId>,
}

impl TestShard {
    /// Applies `steps` random requests. Returns an error at the first violation of an invariant
    /// that an injected fault can cause.
    pub fn simulate(steps: usize, rng: &mut StdRng) -> Result<Self, String> {
        let mut shard = Self::default();
        for _ in 0..steps {
            let request = shard.random_request(rng);
            shard.apply_and_check(rng.random_range(1..3_000), request)?;
            if let Some(request) = shard.random_dead_letter_request(rng) {
                shard.apply(1, request);
            }
            if rng.random_bool(0.1) {
                shard.deliver_notifications();
            }
            shard.apply_random_step_request(rng)?;
            shard.check_indexes();
            shard.check_steps();
            shard.check_derived_rows()?;
        }
        Ok(shard)
    }

    /// The rows of the shard, except those of usage and of the audit log.
    pub(super) fn rows(&self) -> impl Iterator<Item = (StateKey, &[u8])> {
        self.rows.0.iter().filter_map(|(key, value)| {
            let (_, key) = StateKey::parse(key.as_ref()).expect("valid state key");
            let is_other =
                matches!(key, StateKey::Usage(_) | StateKey::AccessMeta(_) | StateKey::Audit(_));
            (!is_other).then_some((key, &value[..]))
        })
    }

    pub(super) fn jobs(&self) -> BTreeMap<ItemId, JobRow> {
        self.rows()
            .filter_map(|(key, value)| {
                if let StateKey::Job(table::Job { id }) = key {
                    Some((id, decode(value).unwrap()))
                } else {
                    None
                }
            })
            .collect()
    }

    /// A claim of the jobs as they are now.
    fn claim(&self, ids: Vec<ItemId>) -> ClaimJobs {
        let jobs = self.jobs();
        ClaimJobs {
            partition: partition(),
            holder: OWNER,
            worker: "w".parse().unwrap(),
            lease_ms_max: None,
            is_prefetch: false,
            partition_limits: ClaimLimits::default(),
            key_limits: KEY_LIMITS,
            numbers: ids.iter().map(|id| jobs[id].number).collect(),
            jobs: ids,
            request_id: None,
        }
    }

    fn submit(&mut self, job: NewJob) -> Submitted {
        let JobReply::Submitted(mut replies) = self.request(1, submission(job, 0)) else {
            panic!("the submission was rejected")
        };
        replies.remove(0).unwrap()
    }

    fn notification_tasks(&self) -> Vec<ItemId> {
        let ids = self.rows().filter_map(|(key, _)| match key {
            StateKey::Task(table::Task { id }) => Some(id),
            _ => None,
        });
        let is_notification = |id: &ItemId| {
            let (task, _) = crate::read_task(&self.rows, GroupId(1), *id).unwrap().unwrap();
            task.kind.notification().is_some()
        };
        ids.filter(is_notification).collect()
    }

    /// Settles the notification tasks, and returns their number.
    fn deliver_notifications(&mut self) -> usize {
        let ids = self.notification_tasks();
        for &id in &ids {
            let settle = crate::Settle {
                id,
                occurrence: 0,
                attempt: 1,
                outcome: Outcome::Acknowledged,
                job_retries: 0,
                dispatched_ms: 0,
                plan: None,
            };
            assert_eq!(self.apply(1, Request::Settle(settle)), Reply::Settled);
        }
        ids.len()
    }

    fn random_request(&self, rng: &mut StdRng) -> JobRequest {
        let ids = self.jobs().into_keys().sample(rng, 3);
        let access_scope = AccessScope::Own(OWNER);
        let lease = self.leases.iter().rev().take(5).choose(rng).copied();
        match (rng.random_range(0..26), ids.first().copied(), lease) {
            (0..3, Some(_), _) => JobRequest::Claim(self.claim(ids)),
            (3..6, _, Some(lease)) => {
                JobRequest::Heartbeat(lease, rng.random_bool(0.5).then(|| "half".into()))
            }
            (6..9, _, Some(lease)) => {
                let report =
                    *[Report::Complete, Report::Fail, Report::FailPermanently, Report::Release]
                        .choose(rng)
                        .unwrap();
                let output =
                    OutputRow { result: "42".into(), log_tail: "end".into(), stack: "at".into() };
                JobRequest::Finish(
                    lease,
                    Finish {
                        report,
                        delay_ms: *[None, None, Some(9), Some(9_000)].choose(rng).unwrap(),
                        blocks_key: report == Report::Release && rng.random_bool(0.5),
                        linger_ms: 0,
                        exit_code: Some(-1),
                        error: "why".into(),
                        output,
                    },
                )
            }
            (9..11, _, Some(lease)) => JobRequest::Deadline(lease.id),
            (11, Some(id), _) => JobRequest::Deadline(id),
            (12, Some(id), _) => JobRequest::Cancel(id, access_scope, client()),
            (13, Some(id), _) => JobRequest::Retry(id, access_scope, true),
            (14, Some(_), _) => JobRequest::Trim(
                partition(),
                Retention { keep_ms: 90_000, keep_bytes: 1_000 },
                parents(ParentState::Retryable),
            ),
            (15, Some(_), _) => {
                JobRequest::Purge(partition(), *JobState::ALL.choose(rng).unwrap(), ids, client())
            }
            (16, ..) => random_registry_request(rng),
            (17, Some(id), _) => {
                JobRequest::Update(id, access_scope, flow_control::random_change(rng))
            }
            (18..21, ..) => JobRequest::Claim(self.random_claim(rng)),
            (21, ..) => flow_control::random_key_request(rng),
            _ => submission(random_job(rng), 8),
        }
    }

    pub(super) fn request(&mut self, elapsed_ms: u64, request: JobRequest) -> JobReply {
        let reply = self.apply(elapsed_ms, Request::Job(Box::new(request)));
        let Reply::Job(reply) = reply else { panic!("{reply:?}") };
        reply
    }

    fn apply(&mut self, elapsed_ms: u64, request: Request) -> Reply {
        let now_ms = self.meta.now_ms + elapsed_ms;
        let entry = Applied { term: 1 + self.elections, index: self.log.len() as u64 };
        let batch = Batch { entry, now_ms, requests: vec![request], ..Batch::default() };
        self.log.push(batch.encode(0));
        let mut overlay = Overlay::new(&self.rows);
        let reply = crate::apply(GroupId(1), &mut overlay, &mut self.meta, batch)
            .unwrap()
            .replies
            .remove(0);
        self.rows.store(overlay.into_writes());
        reply
    }

    fn apply_and_check(&mut self, elapsed_ms: u64, request: JobRequest) -> Result<(), String> {
        let jobs_before = self.jobs();
        let reply = self.request(elapsed_ms, request.clone());
        self.check_failure_handlers(&jobs_before)?;
        self.check_prefetched(&request, &jobs_before)?;
        let now_ms = self.meta.now_ms;
        match (request, reply) {
            (JobRequest::Submit(submit), JobReply::Submitted(results)) => {
                let is_lost =
                    |new: &Submitted| new.outcome == SubmitOutcome::Duplicate && new.job.cancelling;
                if submit.jobs[0].spec.idempotency_key.is_empty()
                    && results.iter().flatten().any(is_lost)
                {
                    return Err("a job that is being cancelled has absorbed a new one".into());
                }
            }
            (JobRequest::Retry(id, ..), JobReply::Job { job, .. })
                if is_cancelled_before_due(&jobs_before[&id])
                    && job.due_ms < jobs_before[&id].due_ms =>
            {
                return Err(format!("the retry of {id} has made it due early"));
            }
            (JobRequest::Claim(claim), JobReply::Claimed(claimed)) => {
                for (id, job) in claimed.into_iter().filter(|(_, job)| !job.is_expired) {
                    self.check_claim(&claim, id, &job)?;
                    let run = job.running().unwrap();
                    let previous = self.granted.insert(id, (run.token, run.lease_until_ms));
                    if job.due_ms > now_ms
                        || previous.is_some_and(|(token, until_ms)| {
                            token >= run.token || until_ms > now_ms
                        })
                    {
                        return Err(format!(
                            "{id} was claimed at {now_ms}: due at {}, previous lease {previous:?}",
                            job.due_ms
                        ));
                    }
                    self.leases.push(Lease { id, token: run.token, holder: OWNER });
                }
            }
            (
                JobRequest::Heartbeat(lease, _)
                | JobRequest::Finish(lease, _)
                | JobRequest::RecordSteps(lease, _),
                reply,
            ) => {
                let (token, granted_until_ms) = self.granted.get_mut(&lease.id).unwrap();
                let is_lease_valid = *token == lease.token && now_ms < *granted_until_ms;
                match (is_lease_valid, reply) {
                    (true, JobReply::Extended { until_ms, .. })
                        if until_ms >= *granted_until_ms =>
                    {
                        *granted_until_ms = until_ms
                    }
                    (true, JobReply::Job { changed: true, .. }) => *granted_until_ms = 0,
                    (true, JobReply::Steps { .. }) => {}
                    (
                        false,
                        JobReply::Job { changed: false, .. }
                        | JobReply::Rejected(JobRejection::StaleLease),
                    ) => {}
                    (is_valid, reply) => {
                        return Err(format!(
                            "unexpected reply for {lease:?} (valid: {is_valid}): {reply:?}"
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a request has started the failure handler of each job that it has failed or
    /// cancelled and left without children, once, and no other.
    fn check_failure_handlers(&self, before: &BTreeMap<ItemId, JobRow>) -> Result<(), String> {
        let jobs = self.jobs();
        let is_over = |job: &JobRow| {
            job.failure().is_some() && job.has_stopped() && job.stopping_handler.is_none()
        };
        let expected: Vec<_> = jobs
            .iter()
            .filter(|(id, job)| is_over(job) && before.get(id).is_some_and(|job| !is_over(job)))
            .filter(|(_, job)| !job.spec.failure_handler.is_empty())
            .map(|(id, job)| (*id, job.state == JobState::Cancelled, &job.spec.failure_handler))
            .collect();
        let mut started: Vec<_> = jobs
            .iter()
            .filter(|(id, _)| !before.contains_key(id))
            .filter_map(|(_, job)| Some((job.spec.failure_of.as_ref()?, &job.spec.handler)))
            .map(|(failed, handler)| (failed.id, failed.is_cancelled, handler))
            .collect();
        started.sort();
        if started != expected {
            return Err(format!("started the failure handlers {started:?}, not {expected:?}"));
        }
        for (handler_id, handler) in jobs.iter().filter(|(_, job)| !job.has_stopped()) {
            let Some(failure) = &handler.spec.failure_of else { continue };
            let has_key = |job: &&JobRow| failure.key.is_some() && !job.spec.key.is_empty();
            let failed = jobs.get(&failure.id);
            let is_current = failed.is_none_or(|job| job.failure_handler_job == Some(*handler_id));
            if !is_current && !handler.cancelling && !handler.state.has_ended() {
                return Err(format!("the failure handler {handler_id} continues after a retry"));
            }
            if failed.is_some_and(|job| !is_current && job.stopping_handler != Some(*handler_id)) {
                return Err(format!("the retry of {} may overtake {handler_id}", failure.id));
            }
            // The holder of the key may have started before its follower was cancelled.
            let has_just_started = |(id, job): (&ItemId, &JobRow)| {
                let was_unblocked =
                    before.get(id).is_some_and(|job| !job.state.has_ended() && !job.is_follower);
                has_key(&job) && job.is_in_lane() && !was_unblocked
            };
            if jobs.iter().any(has_just_started) {
                return Err(format!(
                    "a job may overtake the failure handler {handler_id} of its key"
                ));
            }
        }
        for handler_id in jobs.values().filter_map(|job| job.stopping_handler) {
            assert!(!jobs[&handler_id].has_stopped());
        }
        Ok(())
    }

    fn check_indexes(&self) {
        let jobs = self.jobs();
        let count = |predicate: &dyn Fn(&JobRow) -> bool| {
            jobs.values().filter(|job| predicate(job)).count() as u64
        };
        let pending: u32 = jobs.values().map(|job| job.pending_notifications).sum();
        assert_eq!(pending as usize, self.notification_tasks().len());
        assert_eq!(count(&|job| job.spec.waiter.is_some() && job.is_reportable()), 0);
        for job in jobs.values().filter(|job| job.run_awaits_handler) {
            assert!(!jobs[&job.failure_handler_job.unwrap()].has_stopped());
        }
        assert_eq!(count(&|job| job.state == JobState::Succeeded && job.cancelled_by.is_some()), 0);
        let mut waiting = 0;
        let mut deadlines = 0;
        let mut key_row = ApplicationKeyRow::default();
        for (key, value) in self.rows() {
            let id = match &key {
                // The job may have been removed.
                StateKey::JobDeadline(key) if key.kind == DeadlineKind::Cleanup => continue,
                StateKey::JobInput(table::JobInput { id })
                | StateKey::JobAttempt(table::JobAttempt { id, .. })
                | StateKey::JobOutput(table::JobOutput { id, .. })
                | StateKey::JobByState(table::JobByState { id, .. })
                | StateKey::JobByKey(table::JobByKey { id, .. })
                | StateKey::JobDeadline(table::JobDeadline { id, .. }) => Some(*id),
                StateKey::WaitingJob(key) => Some(key.position.id),
                _ => None,
            };
            let job = id.map(|id| {
                jobs.get(&id).unwrap_or_else(|| panic!("{key:?} references a missing job"))
            });
            match key {
                StateKey::QueuePartition(_) => {
                    let row: PartitionRow = decode(value).unwrap();
                    assert_eq!(
                        row.counts,
                        JobState::ALL.map(|state| count(&|job| job.state == state))
                    );
                    assert_eq!(row.delayed, count(&|job| job.is_in_lane() && job.is_delayed));
                    assert_eq!(row.undelayed, count(&|job| job.is_in_lane() && !job.is_delayed));
                }
                StateKey::Lane(table::Lane { lane, .. }) => assert_eq!(
                    decode::<LaneRow>(value).unwrap().waiting,
                    count(&|job| job.lane == lane && job.is_in_lane() && !job.is_delayed)
                ),
                StateKey::JobByState(table::JobByState { state, .. }) => {
                    assert_eq!(job.unwrap().state, state)
                }
                StateKey::EndedJob(_) => {
                    let EndedRow { id, .. } = decode(value).unwrap();
                    assert!(jobs[&id].is_removable(), "retention would remove {id}");
                }
                StateKey::JobKey(_) => key_row = decode(value).unwrap(),
                StateKey::WaitingJob(table::WaitingJob { position, .. }) => {
                    waiting += u64::from(position.due_ms == job.unwrap().due_ms)
                }
                StateKey::JobDeadline(table::JobDeadline { at_ms, .. }) => {
                    deadlines += u64::from(
                        job.unwrap().running().is_some_and(|run| run.lease_until_ms == at_ms),
                    )
                }
                _ => {}
            }
        }
        let is_blocked = |job: &JobRow| job.state == JobState::Waiting && !job.is_in_lane();
        assert_eq!(
            [waiting + count(&is_blocked), deadlines],
            [JobState::Waiting, JobState::Running].map(|state| count(&|job| job.state == state))
        );
        assert!(
            count(&|job| job.running().is_some() && job.spec.concurrency_key == "a")
                <= CONCURRENCY_PER_KEY.into()
        );
        assert_eq!(
            key_row.unfinished.len() as u64,
            count(&|job| !job.spec.key.is_empty() && !job.state.has_ended())
        );
        let unfinished: Vec<_> = key_row.unfinished.iter().map(|id| &jobs[id]).collect();
        assert!(
            match unfinished[..] {
                [] => true,
                [_] => true,
                [first, second] =>
                    first.has_started() && second.is_follower && !second.has_started(),
                _ => false,
            },
            "only a follower may share its key with an unfinished job: {unfinished:?}"
        );
        assert_eq!(key_row.cleanups, count(&|job| job.cleanup_key().is_some()));
        assert!(unfinished.first().is_none_or(|first| !first.is_follower || key_row.cleanups > 0));
        assert!(key_row.latest().is_none_or(|id| jobs.contains_key(&id)));
        assert_eq!(key_row.users, count(&|job| job.spec.used_key().is_some()));
        assert!(key_row.users > 0 || key_row == ApplicationKeyRow::default());
        self.check_idempotency_keys();
    }

    fn check_idempotency_keys(&self) {
        let jobs = self.jobs();
        let mut keys: Vec<_> = jobs
            .values()
            .flat_map(|job| {
                let own = KeyKind::Idempotency.hash_key(&job.spec.idempotency_key);
                let hashes = own.into_iter().chain(job.other_idempotency_keys.iter().copied());
                hashes.map(|hash| (hash, job.spec.idempotency_scope()))
            })
            .collect();
        keys.sort_unstable();
        let held: BTreeSet<_> = self
            .rows()
            .filter_map(|(key, _)| {
                if let StateKey::JobIdempotency(table::JobIdempotency { hash, scope, .. }) = key {
                    Some((hash, scope))
                } else {
                    None
                }
            })
            .collect();
        assert_eq!(keys, Vec::from_iter(held), "each key should be held by exactly one job");
    }
}

fn random_job(rng: &mut StdRng) -> NewJob {
    let task = rng.random_bool(0.1).then(|| ItemId::new(1, Slot(1), 1));
    let idempotency_key = match task {
        Some(task) => format!("{task}/{}/1", rng.random_range(0..3u8)),
        None if rng.random_bool(0.3) => rng.random_range(0..9u8).to_string(),
        None => String::new(),
    };
    let key = if task.is_none() && rng.random_bool(0.4) { "a" } else { "" };
    let is_ordered = rng.random_bool(0.3);
    let levels: u8 = if is_ordered { 1 } else { 2 };
    let labels = ["x", "y"].map(|key| (key.to_owned(), rng.random_range(0..2u8).to_string()));
    let spec = JobSpec {
        tags: Tags::new("n", labels.into_iter().take(rng.random_range(0..3))).unwrap(),
        headers: Headers::new("", "c", "").unwrap(),
        priority: rng.random_range(0..levels),
        resources: Resources {
            cpu_millis: rng.random_range(0..levels).into(),
            ..Resources::default()
        },
        retry: Retry { attempts_max: *[1, 3, 3, 3].choose(rng).unwrap(), ..Retry::default() },
        lease_ms: 20_000,
        timeout_ms: rng.random_range(0..2) * 25_000,
        idempotency_key,
        key: key.to_owned(),
        concurrency_key: ["", "", "a", "a", "b"].choose(rng).unwrap().to_string(),
        task,
        author: Some(OWNER.client),
        run: task.filter(|_| rng.random_bool(0.5)),
        run_retries: 0,
        is_run_forced: true,
        handler: ["", "h"].choose(rng).unwrap().to_string(),
        expires_after_ms: *[0, 0, 10_000, 60_000].choose(rng).unwrap(),
        dead_letter: rng.random_bool(0.3).then(|| "http://dead/".to_owned()),
        scheduled_for_ms: task.map_or(0, |_| 1),
        retry_until_ms: task.map(|_| rng.random_range(0..500_000u64)),
        waiter: task.map(|task| Waiter { task, occurrence: 1, attempt: 1, dispatched_ms: 1 }),
        parent: None,
        failure_handler: ["", "", "", "f"].choose(rng).unwrap().to_string(),
        failure_of: None,
    };
    let on_conflict =
        *[OnConflict::Keep, OnConflict::Replace, OnConflict::Replace, OnConflict::Reject]
            .choose(rng)
            .unwrap();
    NewJob {
        spec,
        on_conflict,
        is_ordered,
        input: flow_control::input("work"),
        delay_ms: rng.random_range(0..2) * rng.random_range(0..5_000u64),
        ..NewJob::default()
    }
}

fn random_registry_request(rng: &mut StdRng) -> JobRequest {
    let load =
        WorkerLoad { cpu_millis: 1, memory_bytes: 2, jobs: vec![ItemId::new(1, Slot(1), 1)] };
    let action = match rng.random_range(0..10) {
        0 | 1 => {
            return JobRequest::PutQueue(
                OWNER.namespace,
                "q".parse().unwrap(),
                0,
                QueueSettings::default(),
            );
        }
        2 => WorkerAction::Heartbeat(load),
        3 => WorkerAction::Polled,
        4 => WorkerAction::Deregister,
        5 => WorkerAction::Drain(Some(Drain::Exit)),
        6 => WorkerAction::MarkDead(7),
        7 => WorkerAction::Prune,
        _ => WorkerAction::Register(
            "c".parse().unwrap(),
            WorkerProfile {
                slots: 3,
                host: "h".into(),
                handlers: vec!["h".into()],
                ..WorkerProfile::default()
            },
            load,
        ),
    };
    JobRequest::Worker(OWNER, ["v", "w"].choose(rng).unwrap().parse().unwrap(), action)
}

#[test]
fn random_logs_keep_invariants_replay_identically_and_leak_no_rows() {
    for seed in rounds(3) {
        let mut shard = TestShard::simulate(300, &mut seed.rng()).unwrap();
        assert_eq!(replay(&shard.log), shard.rows);
        // Each pass ends the failure handlers that the last has started.
        for _ in 0..4 {
            shard.end_calls();
            for id in shard.jobs().into_keys() {
                for request in [
                    JobRequest::Cancel(id, AccessScope::Own(OWNER), client()),
                    JobRequest::Deadline(id),
                    JobRequest::Deadline(id),
                ] {
                    shard.apply_and_check(100_000_000, request).unwrap();
                }
            }
        }
        shard.end_calls();
        shard.deliver_notifications();
        shard.remove_dead_letters_and_keys();
        shard
            .apply_and_check(
                1,
                JobRequest::Trim(
                    partition(),
                    Retention { keep_ms: 1, keep_bytes: 0 },
                    parents(ParentState::Gone),
                ),
            )
            .unwrap();
        shard.finish_cleanup();
        let remaining: Vec<_> = shard.rows().filter(|(key, _)| key.slot().is_some()).collect();
        let [(StateKey::QueuePartition(_), row), (StateKey::QueueHistory(_), _)] = &remaining[..]
        else {
            panic!("unexpected rows remain: {remaining:?}")
        };
        let row: PartitionRow = decode(row).unwrap();
        assert_eq!((row.counts, row.ended_bytes, row.overridden_keys), ([0; 5], 0, 0));
        assert_eq!(shard.rows().count(), shard.rows.0.len(), "usage rows should be removed");
    }
}

#[test]
fn erasing_jobs_keeps_the_invariants_and_leaves_no_row() {
    for seed in rounds(3) {
        let rng = &mut seed.rng();
        let mut shard = TestShard::simulate(200, rng).unwrap();
        for _ in 0..3 {
            check_erasures(decode_log(&shard.log).collect(), OWNER.namespace, ("x", "1"), rng);
        }
        let mut eraser = Eraser::new(OWNER.namespace, Some(("x", "1")));
        while let Some(request) = eraser.next(&shard.rows, rng) {
            shard.apply(1, request);
            shard.deliver_notifications();
            shard.check_indexes();
            shard.check_steps();
            shard.check_derived_rows().unwrap();
        }
    }
}

#[test]
fn injected_faults_are_detected() {
    for fault in [
        Fault::LoseLeaseExtension,
        Fault::IgnoreTokens,
        Fault::DropJobDeadLetter,
        Fault::SkipFailureHandler,
        Fault::ForgetOrder,
        Fault::ForgetKeyRate,
        Fault::IgnoreExpiry,
        Fault::SkipStartConfirmation,
    ] {
        boomerang_faults::on_this_thread(&[fault]);
        let is_detected = rounds(30).any(|seed| TestShard::simulate(300, &mut seed.rng()).is_err());
        boomerang_faults::on_this_thread(&[]);
        assert!(is_detected, "{fault}");
    }
}

/// Creates a shard with one job, leased for 20 s starting at `at_ms`.
fn shard_with_leased_job(at_ms: InstantMs) -> (TestShard, ItemId) {
    let mut shard = TestShard::default();
    let spec = JobSpec { lease_ms: 20_000, ..JobSpec::default() };
    let client = "c".parse().unwrap();
    let queue = "q".parse().unwrap();
    let jobs = vec![NewJob { spec, ..NewJob::default() }];
    shard
        .apply_and_check(
            at_ms,
            JobRequest::Submit(Submit {
                owner: OWNER,
                client,
                queue,
                version: 1,
                partition: 0,
                length_max: 0,
                jobs,
            }),
        )
        .unwrap();
    let id = shard.jobs().into_keys().next().unwrap();
    let claim = shard.claim(vec![id]);
    shard.apply_and_check(0, JobRequest::Claim(claim)).unwrap();
    (shard, id)
}

#[test]
fn lease_expiry_accounts_for_leader_change_and_clock_repair() {
    // A new leader adds a grace period of one second.
    let (mut elected, elected_id) = shard_with_leased_job(1);
    elected.elections = 1;
    let (mut repaired, repaired_id) = shard_with_leased_job(9_000_000);
    repaired.meta.now_ms = 1;
    repaired.apply_and_check(0, JobRequest::RewindClock(repaired_id)).unwrap();
    for ((mut shard, id), duration_ms) in [
        (shard_with_leased_job(1), 20_000),
        ((elected, elected_id), 21_000),
        ((repaired, repaired_id), 20_000),
    ] {
        for (elapsed_ms, state) in [(duration_ms - 1, JobState::Running), (1, JobState::Waiting)] {
            shard.apply_and_check(elapsed_ms, JobRequest::Deadline(id)).unwrap();
            assert_eq!(
                (shard.jobs()[&id].state, shard.jobs()[&id].due_ms),
                (state, 1),
                "lease duration {duration_ms} ms"
            );
        }
    }
}

#[test]
fn clock_repair_rewinds_an_expiry() {
    let mut shard = TestShard::default();
    shard.meta.now_ms = 9_000_000;
    let spec = JobSpec { expires_after_ms: 500, ..JobSpec::default() };
    let id = shard.submit(NewJob { spec, ..NewJob::default() }).id;
    shard.meta.now_ms = 1;
    shard.request(0, JobRequest::RewindClock(id));
    assert_eq!(shard.jobs()[&id].expires_ms, Some(501));
}

#[test]
fn restored_job_keeps_its_attempt_and_is_not_leased_while_paused() {
    let (mut shard, id) = shard_with_leased_job(1);
    shard.meta.restore =
        Some(RestoreState { restored_ms: 50_000, backup_watermark_ms: 0, resume: None });
    shard.request(50_000, JobRequest::Deadline(id));
    assert_eq!((shard.jobs()[&id].state, shard.jobs()[&id].attempt), (JobState::Waiting, 1));
    let claim = shard.claim(vec![id]);
    assert_eq!(shard.request(1, JobRequest::Claim(claim)), JobReply::Claimed(Vec::new()));
}

#[test]
fn dropped_attempts_stop_counting_against_quota() {
    let (mut shard, id) = shard_with_leased_job(1);
    let claim = shard.claim(vec![id]);
    // Let the first attempt's lease expire. The shard then writes the error text instead of the
    // worker, so the test covers both sources.
    shard.apply_and_check(20_000, JobRequest::Deadline(id)).unwrap();
    let mut sizes = Vec::new();
    for _ in 0..JobRow::ATTEMPTS_RETAINED + 2 {
        shard.apply_and_check(1, JobRequest::Claim(claim.clone())).unwrap();
        let output = OutputRow { result: "42".into(), log_tail: "end".into(), stack: "at".into() };
        let release = Finish {
            report: Report::Release,
            delay_ms: None,
            blocks_key: false,
            linger_ms: 0,
            exit_code: None,
            error: "why".into(),
            output,
        };
        let lease = *shard.leases.last().unwrap();
        shard.apply_and_check(1, JobRequest::Finish(lease, release)).unwrap();
        sizes.push(shard.jobs()[&id].attempt_bytes);
    }
    // An attempt counts as 128 bytes, plus 10 for its output and error.
    assert_eq!(sizes[sizes.len() - 3..], [u64::from(JobRow::ATTEMPTS_RETAINED) * (128 + 10); 3]);
}

fn replacement(idempotency_key: usize) -> NewJob {
    let spec = JobSpec {
        key: "k".into(),
        idempotency_key: idempotency_key.to_string(),
        ..JobSpec::default()
    };
    NewJob { spec, on_conflict: OnConflict::Replace, ..NewJob::default() }
}

#[test]
fn job_replaced_after_it_was_chosen_is_not_claimed() {
    let mut shard = TestShard::default();
    let id = shard.submit(replacement(0)).id;
    let stale_claim = shard.claim(vec![id]);
    assert_eq!(shard.submit(replacement(1)).id, id);
    assert_eq!(shard.request(1, JobRequest::Claim(stale_claim)), JobReply::Claimed(Vec::new()));
}

#[test]
fn replaced_job_remembers_a_bounded_number_of_idempotency_keys() {
    let mut shard = TestShard::default();
    for number in 0..keys::OTHER_IDEMPOTENCY_KEYS_MAX + 2 {
        shard.submit(replacement(number));
    }
    shard.check_indexes();
    assert_eq!(shard.submit(replacement(1)).outcome, SubmitOutcome::Duplicate);
    assert_eq!(shard.submit(replacement(0)).outcome, SubmitOutcome::Replaced);
}

#[test]
fn replacement_needs_no_quota_or_room_unless_it_grows() {
    let mut shard = TestShard::default();
    shard.submit(NewJob { input: "ab".into(), ..replacement(0) });
    for (number, input, expected) in
        [(1, "cd", Ok(SubmitOutcome::Replaced)), (2, "efg", Err(JobRejection::OverQuota))]
    {
        let job = NewJob { input: input.into(), over_quota: true, ..replacement(number) };
        let JobReply::Submitted(mut replies) = shard.request(1, submission(job, 1)) else {
            panic!("the submission was rejected")
        };
        assert_eq!(replies.remove(0).map(|submitted| submitted.outcome), expected);
    }
}

#[test]
fn job_is_kept_until_its_notifications_are_settled() {
    let mut shard = TestShard::default();
    let task = ItemId::new(0, Slot(0), 1);
    let waiter = Some(Waiter { task, occurrence: 0, attempt: 1, dispatched_ms: 0 });
    let spec =
        JobSpec { waiter, idempotency_key: "k".into(), expires_after_ms: 5, ..JobSpec::default() };
    let job = NewJob { spec, ..NewJob::default() };
    let id = shard.submit(job.clone()).id;
    assert_eq!((shard.submit(job.clone()).id, shard.deliver_notifications()), (id, 0));

    let trim =
        JobRequest::Trim(partition(), Retention { keep_ms: 1, keep_bytes: u64::MAX }, [].into());
    let purge = |state| JobRequest::Purge(partition(), state, vec![id], client());
    for request in [
        JobRequest::Deadline(id),
        purge(JobState::Failed),
        trim.clone(),
        JobRequest::Retry(id, AccessScope::Own(OWNER), true),
        purge(JobState::Waiting),
        purge(JobState::Cancelled),
        trim.clone(),
    ] {
        shard.request(100, request.clone());
        assert!(shard.jobs().contains_key(&id), "after {request:?}");
        shard.check_indexes();
    }
    assert_eq!((shard.meta.dead_letters, shard.deliver_notifications()), (0, 1));

    // A repeated submission gets another notification.
    assert_eq!(shard.submit(job).id, id);
    shard.request(100, trim.clone());
    assert_eq!((shard.jobs().len(), shard.deliver_notifications()), (1, 1));
    shard.request(100, trim);
    assert!(shard.jobs().is_empty());
}

#[test]
fn job_of_a_task_is_retried_unless_it_is_a_step() {
    let mut shard = TestShard::default();
    let task = ItemId::new(0, Slot(0), 1);
    let rejections = [None, Some(task)].map(|run| {
        let spec = JobSpec { task: Some(task), run, ..JobSpec::default() };
        let id = shard.submit(NewJob { spec, is_precancelled: true, ..NewJob::default() }).id;
        match shard.request(1, JobRequest::Retry(id, AccessScope::Own(OWNER), true)) {
            JobReply::Rejected(rejection) => Some(rejection),
            _ => None,
        }
    });
    assert_eq!(rejections, [None, Some(JobRejection::OwnedByRun(task))]);
}

#[test]
fn feed_records_each_job_and_attempt_that_ends() {
    use crate::tests::feed::{enable, kind, records};

    fn check(shard: &mut TestShard, elapsed_ms: u64, request: JobRequest) {
        let before = shard.jobs();
        let recorded = records(&shard.rows).len();
        shard.apply_and_check(elapsed_ms, request.clone()).unwrap();
        let after = shard.jobs();
        let mut expected = Vec::new();
        for (id, old) in before {
            let new = after.get(&id);
            if old.running().is_some() && new.is_none_or(|job| job.running().is_none()) {
                expected.push((id, "job attempt"));
            }
            if !old.state.has_ended() && new.is_none_or(|job| job.state.has_ended()) {
                expected.push((id, "job"));
                let dead_letter = new.and_then(|job| job.dead_letter_id);
                expected.extend(dead_letter.map(|_| (id, "dead letter")));
            }
        }
        let added = records(&shard.rows).split_off(recorded);
        let mut added: Vec<_> = added.iter().map(|record| (record.id, kind(record))).collect();
        added.sort_by_key(|(id, _)| *id);
        assert_eq!(added, expected, "{request:?}");
    }

    for seed in rounds(3) {
        let mut shard = TestShard::default();
        let mut rng = seed.rng();
        enable(&mut shard.rows, &mut shard.meta, OWNER.namespace);
        for _ in 0..300 {
            let request = shard.random_request(&mut rng);
            check(&mut shard, rng.random_range(1..3_000), request);
        }
    }
}

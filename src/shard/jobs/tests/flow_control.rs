//! Request generators and invariant checks for the randomized job tests. They cover flow control
//! (concurrency limits, rate limits and ordered queues), job expiry and dead letters.
//!
//! `check_derived_rows` also checks the general job indexes, such as those of lanes, labels and
//! deadlines: it computes their keys from the job rows, and compares them with the stored keys.

use boomerang_core::DeadLetterId;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::DeadLetterRow;
use boomerang_schema::rows::jobs::{KeyHolderRow, Order};
use boomerang_wire::convert::job_input_with_payload;

use super::*;
use crate::{Purge, Replay};

const GROUP: GroupId = GroupId(1);
/// The concurrency keys that the jobs use.
const KEYS: [&str; 2] = ["a", "b"];
const PAUSED: KeyOverrides =
    KeyOverrides { owner: OWNER, concurrency: None, rate_limit: None, paused: true };

/// An encoded job input.
pub(super) fn input(payload: &'static str) -> Bytes {
    job_input_with_payload(Bytes::new(), payload.into())
}

fn key_hash(key: &str) -> Hash {
    KeyKind::Concurrency.hash_key(key).unwrap()
}

fn put_key(key: &str, overrides: Option<KeyOverrides>) -> JobRequest {
    JobRequest::PutKey(PutKey {
        namespace: OWNER.namespace,
        queue: "q".parse().unwrap(),
        version: 1,
        partition: 0,
        key: key.to_owned(),
        overrides,
    })
}

fn purge(dead_letter_id: DeadLetterId) -> Request {
    Request::Purge(Purge { dead_letter_id, access_scope: AccessScope::Own(OWNER) })
}

pub(super) fn random_change(rng: &mut StdRng) -> JobChange {
    JobChange {
        due: *[None, Some(Due::In(0)), Some(Due::In(2_000))].choose(rng).unwrap(),
        payload: rng.random_bool(0.5).then(|| "other work".into()),
        headers: Headers::new("text/plain", "", "").unwrap().filter(|_| rng.random_bool(0.5)),
        priority: *[None, Some(0), Some(1)].choose(rng).unwrap(),
    }
}

pub(super) fn random_key_request(rng: &mut StdRng) -> JobRequest {
    let key = KEYS.choose(rng).unwrap();
    let overrides = KeyOverrides {
        owner: OWNER,
        concurrency: rng.random_bool(0.5).then_some(1),
        rate_limit: *[None, Some(0), Some(1)].choose(rng).unwrap(),
        paused: rng.random_bool(0.2),
    };
    match rng.random_range(0..3) {
        0 => JobRequest::ExpireKey(partition(), key_hash(key)),
        1 => put_key(key, None),
        _ => put_key(key, Some(overrides)),
    }
}

/// A Raft log that leaves rows of every kind that flow control uses.
pub(crate) fn sample_log() -> Vec<Bytes> {
    let mut shard = TestShard::default();
    let job = |key: &str| {
        let spec = JobSpec {
            tags: Tags::new("", [("x".to_owned(), "1".to_owned())]).unwrap(),
            concurrency_key: key.to_owned(),
            lease_ms: 20_000,
            ..JobSpec::default()
        };
        NewJob { spec, is_ordered: true, ..NewJob::default() }
    };
    let ids = KEYS.map(|key| shard.submit(job(key)).id);
    shard.apply_and_check(1, JobRequest::Claim(shard.claim(ids.into()))).unwrap();
    let finish = Finish {
        report: Report::Complete,
        delay_ms: None,
        linger_ms: 0,
        blocks_key: false,
        exit_code: None,
        error: String::new(),
        output: OutputRow::default(),
    };
    shard.request(1, JobRequest::Finish(shard.leases[1], finish));
    shard.submit(job("a"));
    shard.submit(NewJob { delay_ms: 5_000, ..job("a") });
    shard.request(1, put_key("a", Some(PAUSED)));
    shard.log
}

impl TestShard {
    pub(super) fn dead_letters(&self) -> BTreeMap<DeadLetterId, DeadLetterRow> {
        let rows = table::DeadLetter::range(GROUP).all_rows(&self.rows).unwrap();
        rows.into_iter().map(|(key, row)| (key.id, row)).collect()
    }

    fn key_rows(&self) -> BTreeMap<Hash, ConcurrencyKeyRow> {
        let rows = table::ConcurrencyKey::range(GROUP).all_rows(&self.rows).unwrap();
        rows.into_iter().map(|(key, row)| (key.hash, row)).collect()
    }

    /// A claim of waiting jobs, whether or not their limits allow it.
    pub(super) fn random_claim(&self, rng: &mut StdRng) -> ClaimJobs {
        let waiting = self.jobs().into_iter().filter(|(_, job)| job.state == JobState::Waiting);
        let concurrency = *[0, 3].choose(rng).unwrap();
        ClaimJobs {
            lease_ms_max: rng.random_bool(0.3).then_some(15_000),
            is_prefetch: rng.random_bool(0.5),
            partition_limits: ClaimLimits { concurrency, ..ClaimLimits::default() },
            ..self.claim(waiting.map(|(id, _)| id).sample(rng, 3))
        }
    }

    /// Purges, expires or replays a random dead letter. Usually returns `None`, so that dead
    /// letters stay long enough to meet other requests.
    pub(super) fn random_dead_letter_request(&self, rng: &mut StdRng) -> Option<Request> {
        let dead_letter_id = self.dead_letters().into_keys().choose(rng)?;
        match rng.random_range(0..50) {
            0 => Some(purge(dead_letter_id)),
            1 => Some(Request::Expire(vec![dead_letter_id])),
            2 | 3 => Some(Request::Replay(Replay {
                dead_letter_id,
                access_scope: AccessScope::Own(OWNER),
                child_task: ItemId::new(1, Slot(1), 2),
                payload: rng.random_bool(0.5).then(|| "repaired work".into()),
                is_retry: false,
            })),
            _ => None,
        }
    }

    /// Removes all dead letters and concurrency key rows. All jobs must have finished long ago, so
    /// that the keys have expired.
    pub(super) fn remove_dead_letters_and_keys(&mut self) {
        for id in self.dead_letters().into_keys() {
            self.apply(1, purge(id));
        }
        for (hash, row) in self.key_rows() {
            let request = match row.overrides {
                Some(_) => put_key(&row.key, None),
                None => JobRequest::ExpireKey(partition(), hash),
            };
            self.request(1, request);
        }
    }

    /// Checks that the expiry and the limits of a job allowed the claim that was just applied.
    pub(super) fn check_claim(
        &mut self,
        claim: &ClaimJobs,
        id: ItemId,
        job: &JobRow,
    ) -> Result<(), String> {
        let now_ms = self.meta.now_ms;
        if job.expires_ms.is_some_and(|expires_ms| expires_ms < now_ms) {
            return Err(format!("{id} was claimed after its expiry"));
        }
        let is_within = |running: u64, limit: u32| limit == 0 || running <= limit.into();
        let running = self.jobs().values().filter(|job| job.running().is_some()).count();
        assert!(is_within(running as u64, claim.partition_limits.concurrency));
        let Some(hash) = job.spec.concurrency_hash() else { return Ok(()) };
        let row = &self.key_rows()[&hash];
        let limits = row.limits(claim.key_limits);
        assert!(is_within(row.usage.running, limits.concurrency), "{row:?}");
        assert!(!limits.paused && row.blocked_until_ms <= now_ms, "{row:?}");
        if let Some(spacing_ms) = limits.rate_period_ms.checked_div(limits.rate_limit.into())
            && let Some(last_ms) = self.key_claims.insert(hash, now_ms)
            && now_ms < last_ms + spacing_ms
        {
            return Err(format!("key '{}' had claims at {last_ms} and {now_ms}", row.key));
        }
        Ok(())
    }

    /// Checks that the stored indexes are exactly those that the jobs and keys call for.
    pub(super) fn check_derived_rows(&self) -> Result<(), String> {
        let jobs = self.jobs();
        self.check_dead_letters(&jobs)?;
        let mut expected = self.check_key_rows(&jobs);
        for (id, row) in self.removed_steps() {
            let key = Key::job_deadline(GROUP, DeadlineKind::Cleanup, row.removed_ms, id);
            expected.insert(key.into());
        }
        for (id, job) in &jobs {
            expected.extend(index_keys(*id, job));
            if job.order == Order::Queued && job.attempt > 1 {
                return Err(format!("{id} has lost its place in the order"));
            }
            if job.order == Order::Started && !job.state.has_ended() {
                let key = Key::order_holder(GROUP, partition(), job.flow().order_id());
                assert_eq!(key.read(&self.rows).unwrap(), Some(KeyHolderRow(*id)));
                expected.insert(key.into());
            }
        }
        let stored = self.rows.0.keys().filter(|key| is_derived(key)).cloned().collect();
        let differences = expected.symmetric_difference(&stored);
        let differences: Vec<_> = differences.map(|key| StateKey::parse(key.as_ref())).collect();
        assert!(differences.is_empty(), "missing or left over: {differences:?}");
        Ok(())
    }

    fn check_dead_letters(&self, jobs: &BTreeMap<ItemId, JobRow>) -> Result<(), String> {
        let mut dead_letters = self.dead_letters();
        for (id, job) in jobs {
            let row = job.dead_letter_id.and_then(|id| dead_letters.remove(&id));
            let failure =
                job.failure().filter(|_| job.state == JobState::Failed && job.spec.run.is_none());
            // A job outlives its dead letter if that is purged while a task refers to the job.
            let may_be_purged =
                (job.spec.task.is_some() || job.steps.is_some()) && job.dead_letter_id.is_none();
            if row.as_ref().map(|row| &row.failure) != failure.as_ref() && !may_be_purged {
                return Err(format!("{id} is {:?}, and its dead letter is {row:?}", job.state));
            }
        }
        assert!(dead_letters.is_empty(), "no failed job has these: {dead_letters:?}");
        Ok(())
    }

    /// Checks the counters of the concurrency keys, and returns the keys of their index rows.
    fn check_key_rows(&self, jobs: &BTreeMap<ItemId, JobRow>) -> BTreeSet<Key> {
        let rows = self.key_rows();
        let mut index_keys = BTreeSet::new();
        for key in KEYS {
            let hash = key_hash(key);
            let with_key = || jobs.values().filter(|job| job.spec.concurrency_key == key);
            let counts = [JobState::Waiting, JobState::Running]
                .map(|state| with_key().filter(|job| job.state == state).count() as u64);
            let row = rows.get(&hash);
            assert_eq!(row.map_or([0; 2], |row| [row.waiting, row.usage.running]), counts);
            if let Some(rank) = row.and_then(ConcurrencyKeyRow::rank) {
                index_keys.insert(Key::key_backlog(GROUP, partition(), rank, hash).into());
            }
            if let Some(at_ms) = row.and_then(ConcurrencyKeyRow::expiry_ms) {
                index_keys.insert(Key::key_expiry(GROUP, at_ms, partition(), hash).into());
            }
        }
        let stored = Key::partition(GROUP, partition()).read(&self.rows).unwrap();
        let overridden = rows.values().filter(|row| row.overrides.is_some()).count();
        assert_eq!(stored.map_or(0, |row| row.overridden_keys), overridden as u64);
        index_keys
    }
}

/// Whether the key is in one of the indexes that `check_derived_rows` compares.
fn is_derived(key: &Key) -> bool {
    matches!(
        StateKey::parse(key.as_ref()).unwrap().1,
        StateKey::Lane(_)
            | StateKey::WaitingJob(_)
            | StateKey::DelayedJob(_)
            | StateKey::JobByKey(_)
            | StateKey::JobByLabel(_)
            | StateKey::RetryingJob(_)
            | StateKey::JobDeadline(_)
            | StateKey::EndedJob(_)
            | StateKey::OrderHolder(_)
            | StateKey::KeyBacklog(_)
            | StateKey::KeyExpiry(_)
    )
}

/// The index entries that a job should have in its current state.
fn index_keys(id: ItemId, job: &JobRow) -> Vec<Key> {
    let partition = job.partition;
    let mut keys = Vec::new();
    let hashes = [KeyKind::Application.hash_key(&job.spec.key), job.spec.concurrency_hash()];
    for hash in hashes.into_iter().flatten() {
        keys.push(Key::job_by_key(GROUP, partition, hash, id).into());
    }
    for (key, value) in job.spec.tags.labels() {
        keys.push(Key::job_by_label(GROUP, partition, &format!("{key}={value}"), id).into());
    }
    if job.state == JobState::Waiting && job.attempt > 1 {
        keys.push(Key::retrying_job(GROUP, partition, id).into());
    }
    if let Some((kind, at_ms)) = job.deadline() {
        keys.push(Key::job_deadline(GROUP, kind, at_ms, id).into());
    }
    if job.state.has_ended()
        && job.dead_letter_id.is_none()
        && job.pending_notifications == 0
        && job.stopping_handler.is_none()
        && !job.run_awaits_handler
        && !job.has_pending_calls()
    {
        keys.push(Key::ended_job(GROUP, partition, job.number).into());
    }
    if job.state == JobState::Waiting
        && !job.is_follower
        && job.stopping_handler.is_none()
        && job.suspension() != Suspension::Indefinite
    {
        let lane = job.flow().lane(&job.spec.handler, &job.spec.resources);
        let position = LanePosition { due_ms: job.due_ms, number: job.number, id };
        keys.push(Key::waiting_job(GROUP, partition, lane, position).into());
        keys.push(match job.is_delayed {
            true => Key::delayed_job(GROUP, partition, position).into(),
            false => Key::lane(GROUP, partition, lane).into(),
        });
    }
    keys
}

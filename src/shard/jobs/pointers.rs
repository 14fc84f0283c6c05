//! Idempotency pointers, which deduplicate jobs across partitions. Rows used: pointer, pointer
//! check.
//!
//! Each idempotency key has an *owning partition*, which normally stores the key's job. But a job
//! with a `concurrency_key` or a `key` must be stored in the partition of that other key. If this
//! *target partition* is not the owning one, the owning partition first stores a *pointer* to it.
//! While the pointer exists, only the target partition can store a job with that idempotency key.
//!
//! ```text
//! 1. owning partition   LocateKeys       stores the pointer "partition 3, open until T"
//! 2. partition 3        Submit           stores the job, but only before T
//! 3. partition 3        FindKeys         later reports "no such job, and the time is >= T"
//! 4. owning partition   RecheckPointers  removes the pointer
//! ```
//!
//! A pointer is removed only after its target partition reports that it has no such job and that T
//! has passed. Steps 2 and 3 both compare T with the target partition's clock, so the job cannot be
//! stored after that report. Therefore neither a delayed submission nor clock skew can leave a job
//! without its pointer. The only exception is a clock repair that moves a shard's time back while
//! the submission is in flight.

use boomerang_core::{InstantMs, NamespaceId, Partition, QueueName};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::jobs::{Hash, JobKey};
use boomerang_schema::rows::jobs::{PointerCheckRow, PointerRow};

use super::{JobRejection, JobReply, KeyLocation, KeyStatus};
use crate::Shard;

/// Time allowed for storing a job after its pointer is written. If the job never arrives, its
/// idempotency key cannot be used in another partition until this time has passed.
pub const OPEN_MS: u64 = 10_000;
/// Each pointer is checked periodically, and removed once its job is gone. While the job exists,
/// the delay until the next check is this multiple of the pointer's age, clamped between
/// [`RECHECK_DELAY_MS_MIN`] and [`RECHECK_DELAY_MS_MAX`].
const RECHECK_AGE_FACTOR: u64 = 8;
const RECHECK_DELAY_MS_MIN: u64 = 600_000;
const RECHECK_DELAY_MS_MAX: u64 = 24 * 3_600_000;

impl Shard<'_, '_> {
    fn pointer(
        &self,
        owning_partition: Partition,
        key: Hash,
    ) -> Result<Option<PointerRow>, StoreError> {
        self.read(&JobKey::Pointer(owning_partition, key))
    }

    /// Returns a rejection if a new job with this idempotency key may not be stored in this
    /// partition. The caller has already checked that no job here holds the key.
    pub(super) fn check_key_placement(
        &self,
        partition: Partition,
        key: Option<Hash>,
        until_ms: InstantMs,
    ) -> Result<Option<JobRejection>, StoreError> {
        let Some(key) = key else { return Ok(None) };
        let is_late = self.meta.now_ms >= until_ms && (until_ms == 0 || !Fault::StoreLate.is_on());
        Ok((is_late || self.pointer(partition, key)?.is_some()).then_some(JobRejection::Misplaced))
    }

    /// Returns the location of each key's job, and writes a pointer where one is needed. Each entry
    /// of `keys` pairs a key with its job's target partition.
    pub(super) fn locate_keys(
        &mut self,
        namespace: NamespaceId,
        queue: QueueName,
        version: u64,
        owning_number: u8,
        keys: Vec<(Hash, u8)>,
    ) -> Result<JobReply, StoreError> {
        let owning_partition = Partition::new(namespace, &queue, owning_number);
        let open_until_ms = self.meta.now_ms + OPEN_MS;
        if self.is_closed(owning_partition, version)? {
            return Ok(JobReply::Rejected(JobRejection::Closed));
        }
        let mut locations = Vec::with_capacity(keys.len());
        for (key, target) in keys {
            let existing = self.pointer(owning_partition, key)?;
            let current_partition = existing
                .map(|pointer| pointer.partition)
                .or(self.key_holder(owning_partition, Some(key))?.map(|_| owning_number));
            let (partition, until_ms) = match current_partition {
                Some(current) if current != target => (current, 0),
                // A job in the owning partition needs no pointer or deadline. If another request
                // writes a pointer first, `check_key_placement` rejects this job's submission.
                _ if target == owning_number => (owning_number, InstantMs::MAX),
                _ => {
                    if existing.is_none() {
                        let check = PointerCheckRow {
                            queue: queue.clone(),
                            owning_partition: owning_number,
                            partition: target,
                        };
                        self.write(
                            &JobKey::PointerCheck(open_until_ms, owning_partition, key),
                            &check,
                        );
                    }
                    let pointer = existing.unwrap_or(PointerRow {
                        partition: target,
                        open_until_ms,
                        check_ms: open_until_ms,
                    });
                    let open_until_ms = open_until_ms.max(pointer.open_until_ms);
                    self.write(
                        &JobKey::Pointer(owning_partition, key),
                        &PointerRow { open_until_ms, ..pointer },
                    );
                    (target, open_until_ms)
                }
            };
            locations.push(KeyLocation { partition, until_ms });
        }
        Ok(JobReply::Located(locations))
    }

    pub(super) fn find_keys(
        &self,
        partition: Partition,
        keys: Vec<Hash>,
    ) -> Result<JobReply, StoreError> {
        let status = |key| {
            Ok(KeyStatus {
                key,
                is_held: self.key_holder(partition, Some(key))?.is_some(),
                at_ms: self.meta.now_ms,
            })
        };
        keys.into_iter().map(status).collect::<Result<_, _>>().map(JobReply::Found)
    }

    /// Removes or reschedules pointers based on `statuses`, the key statuses that `partition`
    /// reported.
    pub(super) fn recheck_pointers(
        &mut self,
        owning_partition: Partition,
        partition: u8,
        statuses: Vec<KeyStatus>,
    ) -> Result<JobReply, StoreError> {
        let now_ms = self.meta.now_ms;
        let mut removed = 0;
        for KeyStatus { key, is_held, at_ms } in statuses {
            let Some(pointer) = self
                .pointer(owning_partition, key)?
                .filter(|pointer| pointer.partition == partition)
            else {
                continue;
            };
            let check = JobKey::PointerCheck(pointer.check_ms, owning_partition, key);
            if !is_held && at_ms >= pointer.open_until_ms {
                self.erase(&check);
                self.erase(&JobKey::Pointer(owning_partition, key));
                removed += 1;
            } else if pointer.check_ms <= now_ms {
                let age_ms = now_ms.saturating_sub(pointer.open_until_ms);
                let delay_ms =
                    (RECHECK_AGE_FACTOR * age_ms).clamp(RECHECK_DELAY_MS_MIN, RECHECK_DELAY_MS_MAX);
                let check_ms = now_ms + if is_held { delay_ms } else { OPEN_MS };
                let row: PointerCheckRow = self.must_read(&check)?;
                self.erase(&check);
                self.write(&JobKey::PointerCheck(check_ms, owning_partition, key), &row);
                self.write(
                    &JobKey::Pointer(owning_partition, key),
                    &PointerRow { check_ms, ..pointer },
                );
            } else if pointer.open_until_ms > now_ms + OPEN_MS {
                // A clock repair moved the shard's time back, so shorten the pointer's deadline to
                // match.
                self.write(
                    &JobKey::Pointer(owning_partition, key),
                    &PointerRow { open_until_ms: now_ms + OPEN_MS, ..pointer },
                );
            }
        }
        Ok(JobReply::Changed(removed))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use boomerang_core::JobState;
    use boomerang_schema::codec::decode;
    use boomerang_schema::rows::jobs::{JobSpec, KeyKind};
    use boomerang_seed::rounds;
    use bytes::Bytes;
    use rand::RngExt;
    use rand::rngs::StdRng;
    use rand::seq::IteratorRandom;

    use super::*;
    use crate::jobs::tests::{OWNER, TestShard};
    use crate::jobs::{JobRequest, NewJob, Submit};

    const KEYS: [&str; 3] = ["a", "b", "c"];
    /// Owning partition of all `KEYS`.
    const OWNING_PARTITION: u8 = 0;

    fn partition(number: u8) -> Partition {
        Partition::new(OWNER.namespace, &"q".parse().unwrap(), number)
    }

    fn submit(key: &str, partition: u8) -> Submit {
        let job = NewJob {
            spec: JobSpec { idempotency_key: key.into(), ..JobSpec::default() },
            ..NewJob::default()
        };
        let client = "c".parse().unwrap();
        let queue = "q".parse().unwrap();
        Submit {
            owner: OWNER,
            client,
            queue,
            version: 1,
            partition,
            length_max: 0,
            jobs: vec![job],
            until_ms: Vec::new(),
        }
    }

    /// Runs random submissions and pointer checks. Each takes two requests, and the second request
    /// may be delayed or duplicated. Returns the log, or an error as soon as a job is duplicated or
    /// stored in the wrong partition.
    pub(crate) fn simulate(steps: usize, rng: &mut StdRng) -> Result<Vec<Bytes>, String> {
        let mut shard = TestShard::default();
        let mut in_flight = Vec::<JobRequest>::new();
        for _ in 0..steps {
            let name = KEYS[rng.random_range(0..KEYS.len())];
            let number = rng.random_range(0..3);
            let key = KeyKind::Idempotency.hash_key(name).unwrap();
            let job = shard.jobs().into_keys().choose(rng);
            let message_index = (0..in_flight.len()).choose(rng);
            let request = match (rng.random_range(0..12), job, message_index) {
                (0, ..) => JobRequest::Submit(submit(name, OWNING_PARTITION)),
                (1, Some(id), _) => {
                    JobRequest::Purge(partition(OWNING_PARTITION), JobState::Waiting, vec![id])
                }
                (2, _, Some(selected)) => in_flight[selected].clone(),
                (3..8, _, Some(selected)) => in_flight.swap_remove(selected),
                (8..11, ..) => JobRequest::FindKeys(partition(number), vec![key]),
                _ => JobRequest::LocateKeys(
                    OWNER.namespace,
                    "q".parse().unwrap(),
                    1,
                    OWNING_PARTITION,
                    vec![(key, number)],
                ),
            };
            match shard.request(rng.random_range(0..OPEN_MS / 2), request) {
                JobReply::Located(locations) => {
                    let until_ms = vec![locations[0].until_ms];
                    in_flight.push(JobRequest::Submit(Submit {
                        until_ms,
                        ..submit(name, locations[0].partition)
                    }));
                }
                JobReply::Found(statuses) => in_flight.push(JobRequest::RecheckPointers(
                    partition(OWNING_PARTITION),
                    number,
                    statuses,
                )),
                _ => {}
            }
            check_invariants(&shard)?;
        }
        Ok(shard.log)
    }

    fn check_invariants(shard: &TestShard) -> Result<(), String> {
        let mut pointers = Vec::new();
        let mut checks = Vec::new();
        for (key, value) in shard.rows() {
            match key {
                JobKey::Pointer(_, key) => {
                    pointers.push((key, decode::<PointerRow>(value).unwrap()))
                }
                JobKey::PointerCheck(at_ms, _, key) => checks.push((key, at_ms)),
                _ => {}
            }
        }
        checks.sort_unstable();
        assert!(
            pointers.iter().map(|(key, pointer)| (*key, pointer.check_ms)).eq(checks),
            "each pointer should have exactly one check row"
        );
        for name in KEYS {
            let pointer =
                pointers.iter().find(|(key, _)| Some(*key) == KeyKind::Idempotency.hash_key(name));
            let expected =
                partition(pointer.map_or(OWNING_PARTITION, |(_, pointer)| pointer.partition));
            let jobs = shard.jobs().into_values().filter(|job| job.spec.idempotency_key == name);
            let partitions: Vec<_> = jobs.map(|job| job.partition).collect();
            if !partitions.is_empty() && partitions != [expected] {
                return Err(format!(
                    "key '{name}' has jobs in {partitions:?}, but its owning partition expects \
                     {expected:?}"
                ));
            }
        }
        Ok(())
    }

    #[test]
    fn delayed_requests_never_duplicate_or_misplace_a_job() {
        for seed in rounds(10) {
            simulate(1_000, &mut seed.rng()).unwrap();
        }
    }

    #[test]
    fn clock_repair_does_not_extend_pointer_lifetime() {
        let mut shard = TestShard::default();
        let key = KeyKind::Idempotency.hash_key("a").unwrap();
        shard.request(
            9_000_000,
            JobRequest::LocateKeys(
                OWNER.namespace,
                "q".parse().unwrap(),
                1,
                OWNING_PARTITION,
                vec![(key, 1)],
            ),
        );
        shard.meta.now_ms = 0;
        for (elapsed_ms, removed) in [(1, 0), (OPEN_MS - 1, 0), (1, 1)] {
            let statuses =
                vec![KeyStatus { key, is_held: false, at_ms: shard.meta.now_ms + elapsed_ms }];
            let reply = shard.request(
                elapsed_ms,
                JobRequest::RecheckPointers(partition(OWNING_PARTITION), 1, statuses),
            );
            assert_eq!(reply, JobReply::Changed(removed), "at {} ms", shard.meta.now_ms);
        }
    }

    #[test]
    fn injected_late_store_is_detected() {
        boomerang_faults::on_this_thread(&[Fault::StoreLate]);
        let is_detected = rounds(30).any(|seed| simulate(1_000, &mut seed.rng()).is_err());
        boomerang_faults::on_this_thread(&[]);
        assert!(is_detected);
    }
}

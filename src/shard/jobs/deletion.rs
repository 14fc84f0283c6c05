//! Deletes an empty queue. Its settings are in the system shard, and its partitions are in other
//! shards.
//!
//! Every request that adds a job carries the *queue version*: the version of the queue's settings
//! that the partition's leader read. All queues in a namespace take their versions from one
//! counter, so a re-created queue never reuses one. To delete a queue at version V, the system
//! shard's leader:
//!
//! 1. Closes each partition. If the partition has no jobs, its row is removed, and its slot rejects
//!    versions up to V from then on.
//! 2. Deletes the settings, if no job remains and the version is still V.
//!
//! Invariant: a queue that has a job has settings. A submission with a version up to V is applied
//! either before or after the close. If before, the close counts its job and the deletion fails. If
//! after, the submission is rejected. A submission with a newer version means that the queue is no
//! longer at V, so step 2 fails. The close counts finished jobs too, so a deleted queue has no job
//! that could be retried.
//!
//! A failed deletion does not need to reopen the partitions. If a leader finds that a queue's
//! version is closed, it asks the system shard for a new version before submitting. The new version
//! also aborts any deletion in progress.
//!
//! The closed version is stored per namespace and slot, not per queue, so deleting any number of a
//! namespace's queues leaves at most one row in each slot. As a side effect, deleting one queue can
//! close the current versions of other queues in the same slot. Those queues get a new version on
//! their next submission.

use boomerang_core::{NamespaceId, Owner, Partition, QueueName};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::AuditRow;
use boomerang_schema::rows::jobs::PartitionRow;

use super::{JobEffect, JobRejection, JobReply};
use crate::Shard;

impl Shard<'_, '_> {
    fn is_closed(&self, partition: Partition, version: u64) -> Result<bool, StoreError> {
        let closed: Option<u64> =
            self.rows.get(&Key::closed_version(self.group, partition.namespace, partition.slot))?;
        Ok(closed.is_some_and(|closed| version <= closed))
    }

    /// Creates the partition's row unless it exists. Returns false if `version` is closed.
    pub(super) fn open_partition(
        &mut self,
        partition: Partition,
        queue: &QueueName,
        number: u8,
        version: u64,
    ) -> Result<bool, StoreError> {
        if self.is_closed(partition, version)? {
            return Ok(false);
        }
        if self.find_partition(partition)?.is_none() {
            self.partitions.insert(partition, PartitionRow::new(queue.clone(), number));
        }
        Ok(true)
    }

    pub(crate) fn close_partition(
        &mut self,
        partition: Partition,
        version: u64,
    ) -> Result<JobReply, StoreError> {
        let row = self.find_partition(partition)?;
        let (counts, overridden_keys) =
            row.map(|row| (row.counts, row.overridden_keys)).unwrap_or_default();
        let has_no_jobs = counts == [0; 5];
        if has_no_jobs {
            // The leader has removed the overrides, so a client is adding new ones.
            if overridden_keys > 0 {
                return Ok(JobReply::Rejected(JobRejection::Closed));
            }
            self.partitions.remove(&partition);
            self.rows.delete(Key::partition(self.group, partition));
            self.rows.delete(Key::queue_history(self.group, partition));
            if !self.is_closed(partition, version)? {
                self.rows.put(
                    Key::closed_version(self.group, partition.namespace, partition.slot),
                    &version,
                );
            }
        }
        Ok(JobReply::Counts(counts))
    }

    pub(super) fn delete_queue(
        &mut self,
        namespace: NamespaceId,
        name: QueueName,
        version: u64,
        audit_entry: AuditRow,
    ) -> Result<JobReply, StoreError> {
        let key = Key::queue(namespace, &name);
        let Some(queue) = self.rows.get(&key)?.filter(|queue| queue.version == version) else {
            return Ok(JobReply::Changed(0));
        };
        if let Some(client) = queue.creator {
            self.count_created_queue(Owner { client, namespace }, -1)?;
        }
        let mut counters = self.namespace_counters(namespace)?;
        counters.queues -= 1;
        counters.version += 1;
        self.rows.delete(key);
        self.rows.put(Key::namespace_counters(namespace), &counters);
        self.emit_job_effect(JobEffect::Registry(namespace));
        self.audit(audit_entry)?;
        Ok(JobReply::Changed(1))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use boomerang_core::{JobState, QueueSettings};
    use boomerang_schema::codec::decode;
    use boomerang_schema::rows::jobs::NamespaceCountersRow;
    use boomerang_schema::table::StateKey;

    use super::*;
    use crate::jobs::tests::{OWNER, TestShard};
    use crate::jobs::{JobRejection, JobRequest, NewJob, Retention, Submit};

    fn name() -> QueueName {
        "q".parse().unwrap()
    }

    fn partition() -> Partition {
        Partition::new(OWNER.namespace, &name(), 0)
    }

    fn put(version: u64) -> JobRequest {
        JobRequest::PutQueue(OWNER.namespace, name(), version, QueueSettings::default())
    }

    fn submit(version: u64) -> JobRequest {
        JobRequest::Submit(Submit {
            owner: OWNER,
            client: "c".parse().unwrap(),
            queue: name(),
            version,
            partition: 0,
            length_max: 0,
            jobs: vec![NewJob::default()],
        })
    }

    fn delete(version: u64) -> JobRequest {
        let audit_entry = AuditRow {
            at_ms: 0,
            client: "c".into(),
            client_number: OWNER.client,
            address: None,
            namespace: Some(OWNER.namespace),
            action: "queue.delete".into(),
            subject: "q".into(),
            note: String::new(),
            count: 1,
        };
        JobRequest::DeleteQueue(OWNER.namespace, name(), version, Box::new(audit_entry))
    }

    /// The state after a queue with version 1 had a job, was purged and was deleted.
    pub(crate) fn after_deletion() -> TestShard {
        let mut shard = TestShard::default();
        shard.request(1, put(0));
        shard.request(1, submit(1));
        assert_eq!(
            shard.request(1, JobRequest::RecordBacklog(partition(), 1)),
            JobReply::Changed(1)
        );
        assert_eq!(
            shard.request(1, JobRequest::Close(partition(), 1)),
            JobReply::Counts([1, 0, 0, 0, 0])
        );
        let jobs = shard.jobs().into_keys().collect();
        shard.request(
            1,
            JobRequest::Purge(partition(), JobState::Waiting, jobs, "c".parse().unwrap()),
        );
        assert_eq!(shard.request(1, JobRequest::Close(partition(), 1)), JobReply::Counts([0; 5]));
        assert_eq!(shard.request(1, delete(1)), JobReply::Changed(1));
        shard
    }

    #[test]
    fn late_requests_store_nothing_in_a_deleted_queue() {
        let mut shard = after_deletion();
        // An older close must not lower the closed version.
        shard.request(1, JobRequest::Close(partition(), 0));
        assert_eq!(shard.request(1, submit(1)), JobReply::Rejected(JobRejection::Closed));
        for late_request in [
            JobRequest::Trim(partition(), Retention { keep_ms: 1, keep_bytes: 0 }, [].into()),
            JobRequest::RecordBacklog(partition(), 1),
            delete(1),
        ] {
            assert_eq!(shard.request(1, late_request), JobReply::Changed(0));
        }
        let remaining: Vec<_> = shard.rows().collect();
        let [(StateKey::NamespaceCounters(_), counters), (StateKey::ClosedVersion(_), _)] =
            &remaining[..]
        else {
            panic!("unexpected rows remain: {remaining:?}")
        };
        assert_eq!(decode::<NamespaceCountersRow>(counters).unwrap().queues, 0);
    }

    #[test]
    fn deletion_lets_the_creator_create_another_queue() {
        let mut shard = TestShard::default();
        let mut create = |name: &str| {
            let name = name.parse().unwrap();
            shard.request(1, JobRequest::CreateQueue(OWNER, name, QueueSettings::default()))
        };
        assert_eq!([create("q"), create("q")], [JobReply::Changed(1), JobReply::Changed(0)]);
        shard.request(1, put(1));
        let count = |shard: &TestShard| {
            let row = shard.rows().find(|(key, _)| matches!(key, StateKey::CreatedQueues(_)));
            row.map(|(_, count)| decode::<u64>(count).unwrap())
        };
        assert_eq!(count(&shard), Some(1));
        shard.request(1, delete(2));
        assert_eq!(count(&shard), None);
    }

    #[test]
    fn renewal_aborts_a_deletion() {
        let mut shard = TestShard::default();
        for request in [put(0), JobRequest::Close(partition(), 1), put(1), submit(2)] {
            shard.request(1, request);
        }
        assert_eq!(shard.request(1, delete(1)), JobReply::Changed(0));
        assert_eq!(shard.jobs().len(), 1);
    }
}

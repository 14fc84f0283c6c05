//! The queues and workers of each namespace. They are stored in the system shard, which every node
//! replicates.

use boomerang_core::{ClientNumber, NamespaceId, Owner, QueueName, QueueSettings, WorkerId};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::jobs::{NamespaceCountersRow, QueueRow, WorkerRow};
use boomerang_schema::{StoreError, table};

use super::{JobEffect, JobRejection, JobReply, WorkerAction};
use crate::Shard;

/// Maximum number of queues per namespace, unless its quota sets another limit.
const QUEUES_DEFAULT: u64 = 1_000;
/// Maximum number of workers per namespace.
const WORKERS_MAX: u32 = 10_000;

impl Shard<'_, '_> {
    pub(crate) fn namespace_counters(
        &self,
        namespace: NamespaceId,
    ) -> Result<NamespaceCountersRow, StoreError> {
        Ok(self.rows.get(&Key::namespace_counters(namespace))?.unwrap_or_default())
    }

    fn queues_max(&self, namespace: NamespaceId) -> Result<u64, StoreError> {
        Ok(self.quota(Owner::whole_namespace(namespace))?.queues.unwrap_or(QUEUES_DEFAULT))
    }

    /// Creates a queue for a client's first job. Only four fifths of the namespace's limit can be
    /// used this way, so that operators can still create queues. A client's own limit is four times
    /// the number that is still free, so that it leaves some for the other clients.
    pub(super) fn create_queue(
        &mut self,
        owner: Owner,
        name: QueueName,
        settings: QueueSettings,
    ) -> Result<JobReply, StoreError> {
        if self.rows.contains(&Key::queue(owner.namespace, &name))? {
            return Ok(JobReply::Changed(0));
        }
        let queues = self.namespace_counters(owner.namespace)?.queues;
        let queues_max = self.queues_max(owner.namespace)?;
        let free = (queues_max - queues_max / 5).saturating_sub(queues.into());
        let limit = free.saturating_mul(4).min(self.quota(owner)?.queues.unwrap_or(u64::MAX));
        if self.rows.get(&Key::created_queues(owner))?.unwrap_or(0) >= limit {
            return Ok(JobReply::Rejected(JobRejection::TooManyCreatedQueues));
        }
        self.count_created_queue(owner, 1)?;
        self.put_queue(owner.namespace, name, 0, settings, Some(owner.client))
    }

    pub(super) fn count_created_queue(
        &mut self,
        creator: Owner,
        change: i64,
    ) -> Result<(), StoreError> {
        let key = Key::created_queues(creator);
        match self.rows.get(&key)?.unwrap_or(0).saturating_add_signed(change) {
            0 => self.rows.delete(key),
            count => self.rows.put(key, &count),
        }
        Ok(())
    }

    /// `creator` applies only to a new queue.
    pub(super) fn put_queue(
        &mut self,
        namespace: NamespaceId,
        name: QueueName,
        version: u64,
        settings: QueueSettings,
        creator: Option<ClientNumber>,
    ) -> Result<JobReply, StoreError> {
        let key = Key::queue(namespace, &name);
        let existing = self.rows.get(&key)?;
        if existing.as_ref().map_or(0, |queue| queue.version) != version {
            return Ok(JobReply::Changed(0));
        }
        let mut counters = self.namespace_counters(namespace)?;
        if existing.is_none() {
            let limit = self.queues_max(namespace)?;
            if u64::from(counters.queues) >= limit {
                return Ok(JobReply::Rejected(JobRejection::Limit(limit, "queues in a namespace")));
            }
            counters.queues += 1;
        }
        counters.version += 1;
        let creator = existing.map_or(creator, |queue| queue.creator);
        self.rows.put(key, &QueueRow { settings, version: counters.version, creator });
        self.rows.put(Key::namespace_counters(namespace), &counters);
        self.emit_job_effect(JobEffect::Registry(namespace));
        Ok(JobReply::Changed(1))
    }

    /// Adjusts the namespace's worker count. Returns false and changes nothing if the count would
    /// exceed the limit.
    fn count_worker(&mut self, namespace: NamespaceId, delta: i32) -> Result<bool, StoreError> {
        let counters = self.namespace_counters(namespace)?;
        let workers = counters.workers.saturating_add_signed(delta);
        if workers <= WORKERS_MAX {
            self.rows.put(
                Key::namespace_counters(namespace),
                &NamespaceCountersRow { workers, ..counters },
            );
        }
        Ok(workers <= WORKERS_MAX)
    }

    pub(super) fn update_worker(
        &mut self,
        caller: Owner,
        id: WorkerId,
        action: WorkerAction,
    ) -> Result<JobReply, StoreError> {
        let key = Key::worker(caller.namespace, &id);
        let now_ms = self.meta.now_ms;
        let existing = self.rows.get(&key)?;
        let was_alive = existing.as_ref().is_some_and(|worker| !worker.is_dead);
        let was_blocked =
            existing.as_ref().is_some_and(|worker| worker.is_dead || worker.drain.is_some());
        let is_owner = existing.as_ref().is_none_or(|worker| worker.client_number == caller.client);
        let worker = match (action, existing) {
            (WorkerAction::Register(client, profile, load), existing) if is_owner || !was_alive => {
                if existing.is_none() && !self.count_worker(caller.namespace, 1)? {
                    return Ok(JobReply::Rejected(JobRejection::Limit(
                        WORKERS_MAX.into(),
                        "workers in a namespace",
                    )));
                }
                let client_number = caller.client;
                let polled_ms = existing.map_or(0, |worker| worker.polled_ms);
                WorkerRow {
                    client,
                    client_number,
                    profile,
                    load,
                    registered_ms: now_ms,
                    heartbeat_ms: now_ms,
                    polled_ms,
                    drain: None,
                    is_dead: false,
                }
            }
            (_, None) => return Ok(JobReply::Rejected(JobRejection::NotFound)),
            (WorkerAction::Heartbeat(load), Some(worker)) if is_owner => {
                WorkerRow { load, heartbeat_ms: now_ms, is_dead: false, ..worker }
            }
            (WorkerAction::Polled, Some(worker)) if is_owner => {
                WorkerRow { polled_ms: now_ms, ..worker }
            }
            (WorkerAction::Drain(drain), Some(worker)) => WorkerRow { drain, ..worker },
            (WorkerAction::MarkDead(heartbeat_ms), Some(worker))
                if was_alive && worker.heartbeat_ms == heartbeat_ms =>
            {
                WorkerRow { is_dead: true, ..worker }
            }
            (WorkerAction::Deregister, _) if is_owner => {
                return self.remove_worker(caller.namespace, key);
            }
            (WorkerAction::Prune, _) if !was_alive => {
                return self.remove_worker(caller.namespace, key);
            }
            (WorkerAction::MarkDead(_) | WorkerAction::Prune, _) => {
                return Ok(JobReply::Changed(0));
            }
            (
                WorkerAction::Register(..)
                | WorkerAction::Heartbeat(_)
                | WorkerAction::Polled
                | WorkerAction::Deregister,
                _,
            ) => {
                return Ok(JobReply::Rejected(JobRejection::InUse));
            }
        };
        self.rows.put(key, &worker);
        if worker.is_dead {
            return Ok(JobReply::Changed(1));
        }
        if was_blocked && worker.drain.is_none() {
            self.emit_job_effect(JobEffect::Registry(caller.namespace));
        }
        Ok(JobReply::Alive { drain: worker.drain, became_alive: !was_alive })
    }

    fn remove_worker(
        &mut self,
        namespace: NamespaceId,
        key: RowKey<table::Worker>,
    ) -> Result<JobReply, StoreError> {
        self.rows.delete(key);
        self.count_worker(namespace, -1).map(|_| JobReply::Changed(1))
    }
}

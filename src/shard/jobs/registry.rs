//! The queues and workers of each namespace. They are stored in the system shard, which every node
//! replicates.

use boomerang_core::{NamespaceId, Owner, QueueName, QueueSettings, WorkerId};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::jobs::{NamespaceCountersRow, QueueRow, WorkerRow};
use boomerang_schema::{StoreError, table};

use super::{JobEffect, JobRejection, JobReply, WorkerAction};
use crate::Shard;

/// Maximum number of queues per namespace.
const QUEUES_MAX: u32 = 1_000;
/// Maximum number of workers per namespace.
const WORKERS_MAX: u32 = 10_000;

impl Shard<'_, '_> {
    pub(super) fn namespace_counters(
        &self,
        namespace: NamespaceId,
    ) -> Result<NamespaceCountersRow, StoreError> {
        Ok(self.rows.get(&Key::namespace_counters(namespace))?.unwrap_or_default())
    }

    pub(super) fn put_queue(
        &mut self,
        namespace: NamespaceId,
        name: QueueName,
        version: u64,
        settings: QueueSettings,
    ) -> Result<JobReply, StoreError> {
        let key = Key::queue(namespace, &name);
        if self.rows.get(&key)?.map_or(0, |queue| queue.version) != version {
            return Ok(JobReply::Changed(0));
        }
        let mut counters = self.namespace_counters(namespace)?;
        counters.queues += u32::from(version == 0);
        if counters.queues > QUEUES_MAX {
            return Ok(JobReply::Rejected(JobRejection::Limit(
                QUEUES_MAX.into(),
                "queues in a namespace",
            )));
        }
        counters.version += 1;
        self.rows.put(key, &QueueRow { settings, version: counters.version });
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

//! Maintains the rows derived from a job's state. Every state change calls [`Shard::unindex_job`]
//! with the old job and then [`Shard::store_job`] with the new one, so no index entry or counter
//! can go stale.

use std::collections::btree_map::Entry;

use boomerang_core::{ItemId, JobState, Partition};
use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::jobs::{Hash, LanePosition};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::job_steps::Suspension;
use boomerang_schema::rows::jobs::{
    DelayedRow, EndedRow, HandlerId, JobRow, KeyHolderRow, KeyKind, LaneRow, LaneSpec, Order,
    PartitionRow, WaitingRow,
};
use boomerang_schema::rows::queue_history::QueueActivity;
use boomerang_schema::table::StateRow;

use super::{DISCARD_LABEL, JobEffect, JobReply, PartitionUpdate};
use crate::usage::add;
use crate::{Effect, Shard};

/// Estimated size of a job's names, IDs and attempt in a poll response. The job's spec, input and
/// progress are counted separately.
const LEASE_OVERHEAD_BYTES: u64 = 1024;
/// Approximate size of a job row with an attempt, excluding its spec.
const JOB_ROW_BYTES: usize = 224;

fn lane_position(id: ItemId, job: &JobRow) -> LanePosition {
    LanePosition { due_ms: job.due_ms, number: job.number, id }
}

fn lane_spec(job: &JobRow) -> LaneSpec {
    LaneSpec { flow: job.flow(), resources: job.spec.resources.clone() }
}

fn waiting_row(job: &JobRow) -> WaitingRow {
    let step_bytes = job.steps.as_ref().map_or(0, |steps| steps.leased_bytes());
    let variable_bytes =
        job.input_bytes + step_bytes + (job.spec.bytes() + job.progress.len()) as u64;
    WaitingRow {
        bytes: LEASE_OVERHEAD_BYTES + variable_bytes,
        handler: HandlerId::new(&job.spec.handler),
        is_delayed: job.is_delayed,
    }
}

fn retained_bytes(job: &JobRow) -> u64 {
    job.input_bytes
        + job.attempt_bytes
        + job.step_bytes()
        + (job.spec.bytes() + job.progress.len()) as u64
}

impl Shard<'_, '_> {
    pub(crate) fn emit_job_effect(&mut self, effect: JobEffect) {
        self.effects.push(Effect::Job(Box::new(effect)));
    }

    pub(super) fn emit_job_waiting(&mut self, id: ItemId, job: &JobRow) {
        self.emit_job_effect(JobEffect::Partition(
            job.partition,
            PartitionUpdate::Enqueued(job.lane, lane_position(id, job), waiting_row(job)),
        ));
    }

    pub(super) fn emit_unblocked(&mut self, partition: Partition, key: Option<Hash>) {
        self.emit_job_effect(JobEffect::Partition(partition, PartitionUpdate::Unblocked(key)));
    }

    /// Returns the counters of a partition for modification. They are cached, and written at the
    /// end of the batch. The activity of an earlier minute first moves to the partition's history.
    pub(super) fn find_partition(
        &mut self,
        partition: Partition,
    ) -> Result<Option<&mut PartitionRow>, StoreError> {
        Ok(match self.partitions.entry(partition) {
            Entry::Occupied(occupied) => Some(occupied.into_mut()),
            Entry::Vacant(vacant) => {
                let Some(mut row) = self.rows.get(&Key::partition(self.group, partition))? else {
                    return Ok(None);
                };
                if row.has_past_activity(self.meta.now_ms) {
                    let key = Key::queue_history(self.group, partition);
                    let mut history = self.rows.get(&key)?.unwrap_or_default();
                    history.record_past_activity(&mut row, self.meta.now_ms);
                    self.rows.put(key, &history);
                }
                Some(vacant.insert(row))
            }
        })
    }

    /// Like [`Self::find_partition`], for a partition that has jobs.
    pub(crate) fn partition_mut(
        &mut self,
        partition: Partition,
    ) -> Result<&mut PartitionRow, StoreError> {
        self.find_partition(partition)?
            .ok_or_else(|| StoreError::corrupt("a job", "its partition is missing"))
    }

    /// Returns the partition's activity in the current minute, for modification.
    pub(super) fn activity_mut(
        &mut self,
        partition: Partition,
    ) -> Result<&mut QueueActivity, StoreError> {
        let now_ms = self.meta.now_ms;
        let row = self.partition_mut(partition)?;
        row.activity_ms = now_ms;
        Ok(&mut row.activity)
    }

    pub(super) fn record_backlog(
        &mut self,
        partition: Partition,
        due: u64,
    ) -> Result<JobReply, StoreError> {
        // The queue may have been deleted since the leader proposed this.
        if self.find_partition(partition)?.is_none() {
            return Ok(JobReply::Changed(0));
        }
        let now_ms = self.meta.now_ms;
        let key = Key::queue_history(self.group, partition);
        let mut history = self.rows.get(&key)?.unwrap_or_default();
        history.record(self.partition_mut(partition)?, now_ms, due);
        self.rows.put(key, &history);
        Ok(JobReply::Changed(1))
    }

    pub(crate) fn store_partitions(&mut self) -> Result<(), StoreError> {
        for (partition, row) in std::mem::take(&mut self.partitions) {
            self.rows.put_if_changed(Key::partition(self.group, partition), &row)?;
        }
        Ok(())
    }

    /// Writes a row if `change` is 1, and deletes it if `change` is -1.
    pub(crate) fn set_row<K: StateRow>(&mut self, key: RowKey<K>, value: &K::Value, change: i64) {
        match change {
            1 => self.rows.put(key, value),
            _ => self.rows.delete(key),
        }
    }

    /// Adds a job to the indexes of keys and labels (`change` is 1) or removes it (-1). These do
    /// not depend on the job's state.
    pub(super) fn index_job_tags(
        &mut self,
        id: ItemId,
        job: &JobRow,
        change: i64,
    ) -> Result<(), StoreError> {
        let keys = [KeyKind::Application.hash_key(&job.spec.key), job.spec.concurrency_hash()];
        for hash in keys.into_iter().flatten() {
            self.set_row(Key::job_by_key(self.group, job.partition, hash, id), &(), change);
        }
        for (key, value) in job.spec.tags.labels() {
            let label = [key.as_str(), value.as_str()].join("=");
            self.set_row(Key::job_by_label(self.group, job.partition, &label, id), &(), change);
        }
        self.count_key_user(job, change)
    }

    /// Writes a job and all rows derived from its state.
    pub(super) fn store_job(&mut self, id: ItemId, job: &mut JobRow) -> Result<(), StoreError> {
        job.is_delayed = job.state == JobState::Waiting && job.due_ms > self.meta.now_ms;
        if job.state.has_ended() {
            self.end_job(id, job)?;
        }
        if let Some((kind, at_ms)) = job.deadline() {
            self.emit_job_effect(JobEffect::Deadline(kind, at_ms));
        }
        self.rows.put_sized(Key::job(self.group, id), job, JOB_ROW_BYTES + job.spec.bytes());
        self.index_job(id, job, 1)
    }

    /// Reverses [`Shard::store_job`], but leaves the job row and the rows of its keys and labels in
    /// place.
    pub(super) fn unindex_job(&mut self, id: ItemId, job: &JobRow) -> Result<(), StoreError> {
        self.delete_job_dead_letter(job)?;
        self.index_job(id, job, -1)
    }

    pub(super) fn delete_job_dead_letter(&mut self, job: &JobRow) -> Result<(), StoreError> {
        let Some(dead_letter_id) = job.dead_letter_id else { return Ok(()) };
        let row = self.rows.require(&Key::dead_letter(self.group, dead_letter_id))?;
        self.delete_dead_letter(dead_letter_id, &row)
    }

    /// Stores a change that leaves the job in its state, but may affect whether it is removable.
    pub(super) fn amend_job<T>(
        &mut self,
        id: ItemId,
        job: &mut JobRow,
        change: impl FnOnce(&mut Self, &mut JobRow) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let has_ended = job.state.has_ended();
        if has_ended {
            self.index_job(id, job, -1)?;
        }
        let result = change(self, job)?;
        if has_ended {
            self.append_if_removable(job)?;
            self.index_job(id, job, 1)?;
        }
        self.rows.put(Key::job(self.group, id), job);
        Ok(result)
    }

    /// Gives the job the last position in the removal order.
    fn append_if_removable(&mut self, job: &mut JobRow) -> Result<(), StoreError> {
        if job.is_removable() {
            let ended = &mut self.partition_mut(job.partition)?.ended;
            job.number = ended.end;
            ended.end += 1;
        }
        Ok(())
    }

    /// Handles a job that has just finished: releases its key, starts its failure handler, notifies
    /// its waiter, and makes it a dead letter or gives it a position in the removal order.
    fn end_job(&mut self, id: ItemId, job: &mut JobRow) -> Result<(), StoreError> {
        self.feed_job(id, job)?;
        job.ended_ms = self.meta.now_ms;
        job.cancelling = false;
        if job.state == JobState::Succeeded {
            job.cancelled_by = None;
            self.activity_mut(job.partition)?.succeeded += 1;
        } else if job.state == JobState::Failed {
            self.activity_mut(job.partition)?.failed += 1;
        }
        job.is_follower = false;
        if let Some(steps) = job.steps.as_mut().filter(|it| it.suspension != Suspension::None) {
            // A retry must not wait for the step, because nothing would wake the job earlier.
            steps.suspension = Suspension::None;
            job.due_ms = job.due_ms.min(job.ended_ms);
        }
        self.release_job_key(id, job, true)?;
        let is_discarded = job.spec.task.is_none()
            && job.spec.failure_of.is_none()
            && job.spec.tags.labels().iter().any(|(key, _)| key == DISCARD_LABEL);
        // A workflow run holds the failures of its steps, and a job those of its children.
        if job.state == JobState::Failed
            && job.spec.run.is_none()
            && job.spec.parent.is_none()
            && !is_discarded
            && !Fault::DropJobDeadLetter.is_on()
        {
            job.dead_letter_id = Some(self.add_job_dead_letter(id, job)?);
        }
        self.continue_after_job(id, job)?;
        self.notify_job_waiter(id, job)?;
        self.append_if_removable(job)?;
        self.emit_job_effect(JobEffect::Ended(id));
        Ok(())
    }

    /// Adds a job to the indexes and counters of its state (`change` is 1) or removes it (-1).
    fn index_job(&mut self, id: ItemId, job: &JobRow, change: i64) -> Result<(), StoreError> {
        let group = self.group;
        let partition = job.partition;
        if !job.state.has_ended() {
            self.index_unfinished_job(id, job, change)?;
        } else if job.is_removable() {
            let bytes = change * retained_bytes(job).cast_signed();
            add(&mut self.partition_mut(partition)?.ended_bytes, bytes);
            let row = EndedRow { id, ended_ms: job.ended_ms, parent: job.retaining_parent() };
            self.set_row(Key::ended_job(group, partition, job.number), &row, change);
        }
        self.count_cleanup(id, job, change)?;
        if let Some((kind, at_ms)) = job.deadline() {
            self.set_row(Key::job_deadline(group, kind, at_ms, id), &(), change);
        }
        add(&mut self.partition_mut(partition)?.counts[job.state as usize], change);
        self.set_row(Key::job_by_state(group, partition, job.state, id), &(), change);
        self.count_job(job, change)
    }

    fn index_unfinished_job(
        &mut self,
        id: ItemId,
        job: &JobRow,
        change: i64,
    ) -> Result<(), StoreError> {
        let partition = job.partition;
        let flow = job.flow();
        let is_running = job.state == JobState::Running;
        if let Some(hash) = flow.key {
            let key = self.concurrency_key(partition, hash, &job.spec.concurrency_key)?;
            add(if is_running { &mut key.usage.running } else { &mut key.waiting }, change);
        }
        if job.awaits_retry() {
            self.set_row(Key::retrying_job(self.group, partition, id), &(), change);
        }
        if job.order == Order::Started {
            let key = Key::order_holder(self.group, partition, flow.order_id());
            self.set_row(key, &KeyHolderRow(id), change);
        }
        // The job may have held back others, by its turn in the order or by a concurrency limit.
        if change < 0
            && (job.order == Order::Started
                || is_running
                    && (flow.key.is_some() || self.partition_mut(partition)?.has_concurrency_limit))
        {
            self.emit_unblocked(partition, flow.key);
        }
        if !job.is_in_lane() {
            return Ok(());
        }
        self.index_in_lane(id, job, change)
    }

    fn index_in_lane(&mut self, id: ItemId, job: &JobRow, change: i64) -> Result<(), StoreError> {
        let group = self.group;
        let JobRow { partition, lane, .. } = *job;
        let position = lane_position(id, job);
        let row = waiting_row(job);
        self.set_row(Key::waiting_job(group, partition, lane, position), &row, change);
        let counters = self.partition_mut(partition)?;
        add(if job.is_delayed { &mut counters.delayed } else { &mut counters.undelayed }, change);
        if job.is_delayed {
            let row = DelayedRow { lane, spec: lane_spec(job), job: row };
            self.set_row(Key::delayed_job(group, partition, position), &row, change);
        } else {
            let key = Key::lane(group, partition, lane);
            let stored = self.rows.get(&key)?;
            let mut row = stored.unwrap_or_else(|| LaneRow { spec: lane_spec(job), waiting: 0 });
            add(&mut row.waiting, change);
            self.set_row(key, &row, if row.waiting > 0 { 1 } else { -1 });
        }
        let update = match change {
            1 => PartitionUpdate::Enqueued(lane, position, row),
            _ => PartitionUpdate::Dequeued(lane, position),
        };
        self.emit_job_effect(JobEffect::Partition(partition, update));
        Ok(())
    }
}

//! Maintains the rows derived from a job's state. Every state change calls [`Shard::unindex_job`]
//! with the old job and then [`Shard::store_job`] with the new one, so no index entry or counter
//! can go stale.

use boomerang_core::{InstantMs, JobState, Partition, Resources, TaskId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::{Hash, LanePosition};
use boomerang_schema::rows::jobs::{
    EndedRow, Flow, JobInputRow, JobRow, KeyKind, LaneRow, PartitionRow,
};
use bytes::Bytes;

use super::{JobEffect, PartitionUpdate};
use crate::usage::add;
use crate::{Effect, Shard};

/// How long a job submitted by a task is retained after it finishes, so that the task can read the
/// outcome. Overrides the queue's retention.
const TASK_JOB_RETENTION_MS: u64 = 24 * 3_600_000;
/// The finished job of a task keeps a larger `JobInputRow` (the input for the worker) only if the
/// job can be retried.
const SMALL_INPUT_BYTES_MAX: u64 = 4 * 1024;
/// Limit on the total size of those larger rows in a partition. Neither a quota nor the queue's
/// retention limits the jobs of tasks, so a failing schedule could otherwise fill the disk.
const RETRYABLE_BYTES_MAX: u64 = 16 << 20;
/// Estimated size of a job's names, IDs and attempt in a poll response. The job's spec, input and
/// progress are counted separately.
const LEASE_OVERHEAD_BYTES: u64 = 1024;
/// Approximate size of a job row with an attempt, excluding its spec.
const JOB_ROW_BYTES: usize = 224;

/// The job's deadline. For a running job, this is when its lease expires. For a finished job that a
/// task submitted, this is when the job is removed. Other jobs have no deadline.
pub(super) fn deadline(job: &JobRow) -> Option<InstantMs> {
    let removal = || {
        job.spec
            .task
            .filter(|_| job.state.has_ended())
            .map(|_| job.ended_ms + TASK_JOB_RETENTION_MS)
    };
    job.running().map(|attempt| attempt.lease_until_ms).or_else(removal)
}

fn lane_position(id: TaskId, job: &JobRow) -> LanePosition {
    LanePosition { due_ms: job.due_ms, number: job.number, id }
}

fn lease_bytes(job: &JobRow) -> u64 {
    LEASE_OVERHEAD_BYTES + job.input_bytes + (job.spec.bytes() + job.progress.len()) as u64
}

fn retained_bytes(job: &JobRow) -> u64 {
    job.input_bytes + job.attempt_bytes + (job.spec.bytes() + job.progress.len()) as u64
}

/// Key of the counter that tracks how many of a flow's lanes have resource requirements. [`super`]
/// explains flows and lanes.
pub(super) fn resources_counter(flow: Flow) -> Hash {
    flow.lane(&Resources::default())
}

impl Shard<'_, '_> {
    pub(super) fn emit_job_effect(&mut self, effect: JobEffect) {
        self.effects.push(Effect::Job(Box::new(effect)));
    }

    pub(super) fn emit_job_waiting(&mut self, id: TaskId, job: &JobRow) {
        self.emit_job_effect(JobEffect::Partition(
            job.partition,
            PartitionUpdate::Enqueued(job.lane, lane_position(id, job), lease_bytes(job)),
        ));
    }

    /// Returns the counters of an existing partition for modification. They are cached, and written
    /// at the end of the batch.
    pub(crate) fn partition_mut(
        &mut self,
        partition: Partition,
    ) -> Result<&mut PartitionRow, StoreError> {
        if !self.partitions.contains_key(&partition) {
            let stored = self.rows.require(&Key::partition(self.group, partition))?;
            self.partitions.insert(partition, stored);
        }
        Ok(self.partitions.get_mut(&partition).expect("the partition is cached"))
    }

    pub(crate) fn store_partitions(&mut self) {
        for (partition, row) in std::mem::take(&mut self.partitions) {
            self.rows.put(Key::partition(self.group, partition), &row);
        }
    }

    pub(super) fn count(&self, partition: Partition, counter: Hash) -> Result<u64, StoreError> {
        Ok(self.rows.get(&Key::job_count(self.group, partition, counter))?.unwrap_or(0))
    }

    fn add_to_count(
        &mut self,
        partition: Partition,
        counter: Hash,
        delta: i64,
    ) -> Result<(), StoreError> {
        let mut count = self.count(partition, counter)?;
        add(&mut count, delta);
        match count {
            0 => self.rows.delete(Key::job_count(self.group, partition, counter)),
            count => self.rows.put(Key::job_count(self.group, partition, counter), &count),
        }
        Ok(())
    }

    /// Adds a job to its lane's count (`delta` is 1) or removes it (-1). The lane row exists only
    /// while the lane has waiting jobs.
    fn add_to_lane(&mut self, job: &JobRow, delta: i8) -> Result<(), StoreError> {
        let key = Key::lane(self.group, job.partition, job.lane);
        let empty_lane = || LaneRow {
            flow: Flow::new(job.owner.client, &job.spec),
            resources: job.spec.resources.clone(),
            waiting: 0,
        };
        let mut lane = self.rows.get(&key)?.unwrap_or_else(empty_lane);
        let before = lane.waiting;
        lane.waiting = before
            .checked_add_signed(delta.into())
            .expect("a lane's job count never drops below zero");
        if before == 0 || lane.waiting == 0 {
            let lanes = &mut self.partition_mut(job.partition)?.lanes;
            *lanes = lanes.saturating_add_signed(delta.into());
            if lane.resources != Resources::default() {
                self.add_to_count(job.partition, resources_counter(lane.flow), delta.into())?;
            }
        }
        match lane.waiting {
            0 => self.rows.delete(key),
            _ => self.rows.put(key, &lane),
        }
        Ok(())
    }

    /// Writes a job and all rows derived from its state. For a finished job, also sets its end time
    /// and its position in the removal order, and releases its key.
    pub(super) fn store_job(&mut self, id: TaskId, job: &mut JobRow) -> Result<(), StoreError> {
        let partition = job.partition;
        match job.state {
            JobState::Waiting if job.is_follower => {}
            JobState::Waiting => {
                self.add_to_lane(job, 1)?;
                self.rows.put(
                    Key::waiting_job(self.group, partition, job.lane, lane_position(id, job)),
                    &lease_bytes(job),
                );
                self.emit_job_waiting(id, job);
            }
            JobState::Running => {
                if let Some(key) = KeyKind::Concurrency.hash_key(&job.spec.concurrency_key) {
                    self.add_to_count(partition, key, 1)?;
                }
            }
            JobState::Succeeded | JobState::Failed | JobState::Cancelled => {
                // A job that has already ended is stored again to restart its retention.
                if job.ended_ms == 0 {
                    self.feed_job(id, job)?;
                }
                job.ended_ms = self.meta.now_ms;
                job.cancelling = false;
                job.is_follower = false;
                self.release_job_key(id, job, true)?;
                if job.spec.task.is_none() {
                    let counters = self.partition_mut(partition)?;
                    job.number = counters.ended.end;
                    counters.ended.end += 1;
                    counters.ended_bytes += retained_bytes(job);
                    self.rows.put(
                        Key::ended_job(self.group, partition, job.number),
                        &EndedRow { id, ended_ms: job.ended_ms },
                    );
                } else if job.input_bytes > SMALL_INPUT_BYTES_MAX {
                    self.retain_or_drop_input(id, job)?;
                }
                self.emit_job_effect(JobEffect::Ended { id, has_task: job.spec.task.is_some() });
            }
        }
        if let Some(at_ms) = deadline(job) {
            self.rows.put(Key::job_deadline(self.group, at_ms, id), &());
            self.emit_job_effect(JobEffect::Deadline(at_ms));
        }
        self.partition_mut(partition)?.counts[job.state as usize] += 1;
        self.rows.put(Key::job_by_state(self.group, partition, job.state, id), &());
        self.rows.put_sized(Key::job(self.group, id), job, JOB_ROW_BYTES + job.spec.bytes());
        self.count_job(job, 1)
    }

    /// Decides whether a task's finished job keeps its large input.
    fn retain_or_drop_input(&mut self, id: TaskId, job: &mut JobRow) -> Result<(), StoreError> {
        let may_be_retried = job.state != JobState::Succeeded && job.spec.run.is_none();
        let counters = self.partition_mut(job.partition)?;
        if may_be_retried && counters.retryable_bytes + job.input_bytes <= RETRYABLE_BYTES_MAX {
            counters.retryable_bytes += job.input_bytes;
        } else {
            self.rows.delete(Key::job_input(self.group, id));
            self.rows.put(Key::job_input(self.group, id), &JobInputRow(Bytes::new()));
            job.input_bytes = 0;
            job.is_input_dropped = true;
        }
        Ok(())
    }

    /// Reverses [`Shard::store_job`], but leaves the job row and the rows of its keys in place.
    pub(super) fn unindex_job(&mut self, id: TaskId, job: &JobRow) -> Result<(), StoreError> {
        let partition = job.partition;
        match job.state {
            JobState::Waiting if job.is_follower => {}
            JobState::Waiting => {
                self.add_to_lane(job, -1)?;
                self.rows.delete(Key::waiting_job(
                    self.group,
                    partition,
                    job.lane,
                    lane_position(id, job),
                ));
                self.emit_job_effect(JobEffect::Partition(
                    partition,
                    PartitionUpdate::Dequeued(job.lane, lane_position(id, job)),
                ));
            }
            JobState::Running => {
                if let Some(key) = KeyKind::Concurrency.hash_key(&job.spec.concurrency_key) {
                    self.add_to_count(partition, key, -1)?;
                    self.emit_job_effect(JobEffect::Partition(
                        partition,
                        PartitionUpdate::KeyFreed(key),
                    ));
                }
            }
            JobState::Succeeded | JobState::Failed | JobState::Cancelled => {
                if job.spec.task.is_none() {
                    self.partition_mut(partition)?.ended_bytes -= retained_bytes(job);
                    self.rows.delete(Key::ended_job(self.group, partition, job.number));
                } else if job.input_bytes > SMALL_INPUT_BYTES_MAX {
                    self.partition_mut(partition)?.retryable_bytes -= job.input_bytes;
                }
            }
        }
        if let Some(at_ms) = deadline(job) {
            self.rows.delete(Key::job_deadline(self.group, at_ms, id));
        }
        self.partition_mut(partition)?.counts[job.state as usize] -= 1;
        self.rows.delete(Key::job_by_state(self.group, partition, job.state, id));
        self.count_job(job, -1)
    }
}

//! Row keys for queues, jobs and workers: the part of a [`Key`](super::Key) after the group.
//!
//! Waiting jobs are grouped in two levels. A *flow* is the jobs of a queue partition that have the
//! same priority, client and concurrency key. A *lane* is the jobs of a flow that need the same
//! resources.
//!
//! ```text
//!   tag 28 job                 id
//!       29 input               id
//!       30 attempt             id claim:u32
//!       31 output              id claim:u32
//!       32 partition           partition
//!       33 lane                partition hash
//!       34 count               partition hash
//!       35 ended               partition number:u64
//!       36 key holder          partition hash hash
//!       37 queue               namespace:u32 name    (system shard only)
//!       38 worker              namespace:u32 id      (system shard only)
//!       39 namespace counters  namespace:u32         (system shard only)
//!       40 waiting             partition lane due:u64 number:u64 id
//!       41 by state            partition state:u8 !id    (inverted, so the newest sorts first)
//!       42 deadline            at:u64 id
//!       73 closed version      namespace:u32 slot:u16
//!       90 application key     partition hash client:u64
//!       91 by key              partition hash !id
//! ```

use boomerang_core::{
    ClientNumber, InstantMs, JobState, NamespaceId, Partition, QueueName, SLOTS, Slot, TaskId,
    WorkerId,
};

const JOB: u8 = 28;
const INPUT: u8 = 29;
const ATTEMPT: u8 = 30;
const OUTPUT: u8 = 31;
const PARTITION: u8 = 32;
const LANE: u8 = 33;
const COUNT: u8 = 34;
const ENDED: u8 = 35;
const KEY_HOLDER: u8 = 36;
const QUEUE: u8 = 37;
const WORKER: u8 = 38;
const NAMESPACE_COUNTERS: u8 = 39;
const WAITING: u8 = 40;
const BY_STATE: u8 = 41;
const DEADLINE: u8 = 42;
const CLOSED_VERSION: u8 = 73;
const APPLICATION_KEY: u8 = 90;
const BY_KEY: u8 = 91;

/// Whether rows with this tag are read by point lookup.
pub(crate) fn is_point_lookup(tag: u8) -> bool {
    matches!(tag, JOB..=NAMESPACE_COUNTERS | CLOSED_VERSION | APPLICATION_KEY)
}

/// See [`super::Key::is_rarely_written`].
pub(crate) const RARELY_WRITTEN_TAGS: [u8; 4] = [QUEUE, WORKER, NAMESPACE_COUNTERS, CLOSED_VERSION];

/// Identifies a [lane](crate::rows::jobs::LaneRow), or a job's key, idempotency key or
/// concurrency key.
pub type Hash = [u8; 16];

/// Position of a waiting job in its lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LanePosition {
    pub due_ms: InstantMs,
    /// Submission sequence number within the partition.
    pub number: u64,
    pub id: TaskId,
}

/// The key of a queue, job or worker row, without the group prefix. Unless noted otherwise, each
/// key maps to the matching row type in [`crate::rows::jobs`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobKey {
    Job(TaskId),
    /// What the job's worker must do: the command, container or handler, and the payload.
    Input(TaskId),
    /// An earlier attempt, by claim number. The latest attempt is stored in the job row instead.
    Attempt(TaskId, u32),
    /// An attempt's result and the end of its log, by claim number.
    Output(TaskId, u32),
    Partition(Partition),
    Lane(Partition, Hash),
    /// Maps to a `u64` counter. The row is deleted when the counter reaches 0. There are two kinds:
    ///
    /// - If the hash identifies a concurrency key, the row counts the running jobs with that key.
    /// - If the hash identifies a flow, the row counts the flow's lanes that require resources.
    Count(Partition, Hash),
    /// A finished job. The number increases in the order in which the partition's jobs finished.
    Ended(Partition, u64),
    /// The job that holds an idempotency key: the key's hash, then its
    /// [scope](crate::rows::jobs::JobSpec::idempotency_scope).
    KeyHolder(Partition, Hash, Hash),
    Queue(NamespaceId, QueueName),
    Worker(NamespaceId, WorkerId),
    NamespaceCounters(NamespaceId),
    /// A waiting job, in the lane that the hash identifies. Maps to a `u64`: an upper bound on the
    /// job's size in a poll response, in bytes.
    Waiting(Partition, Hash, LanePosition),
    /// Index entry without a value.
    ByState(Partition, JobState, TaskId),
    /// Index entry without a value. For a running job, the time is when its lease expires. For a
    /// finished job that was submitted by a task, it is when the job will be deleted.
    Deadline(InstantMs, TaskId),
    /// Keeps a delayed request from adding a job to a deleted queue. Maps to a `u64`: the version
    /// that the queue's settings had when the queue was deleted.
    ///
    /// Each such request carries the settings version that the leader read. The state machine
    /// rejects the request unless that version is greater than the one in this row.
    ClosedVersion(NamespaceId, Slot),
    /// The jobs that a client's `key` with this hash refers to.
    ApplicationKey(Partition, Hash, ClientNumber),
    /// Index entry without a value, for every retained job that has a `key`.
    ByKey(Partition, Hash, TaskId),
}

/// Key prefixes for range scans.
#[derive(Debug, Clone, Copy)]
pub enum JobPrefix {
    Jobs,
    /// `None` matches all namespaces.
    Partitions(Option<NamespaceId>),
    Lanes(Partition),
    Queues(NamespaceId),
    Workers(Option<NamespaceId>),
    Waiting(Partition, Hash),
    ByState(Partition, JobState),
    ByKey(Partition, Hash),
    KeyHolders(Partition, Hash),
    Deadlines(InstantMs),
}

fn join(tag: u8, fields: &[&[u8]]) -> Vec<u8> {
    // Fits the longest common key plus the group prefix.
    let mut bytes = Vec::with_capacity(72);
    bytes.push(tag);
    fields.iter().for_each(|field| bytes.extend_from_slice(field));
    bytes
}

/// Inverts an ID's bits so that newer IDs sort first. Inverting twice restores the ID.
pub fn inverted(id: &[u8; 16]) -> [u8; 16] {
    id.map(|byte| !byte)
}

impl JobPrefix {
    pub(crate) fn bytes(self) -> Vec<u8> {
        match self {
            Self::Jobs => join(JOB, &[]),
            Self::Partitions(None) => join(PARTITION, &[]),
            Self::Partitions(Some(namespace)) => join(PARTITION, &[&namespace.0.to_be_bytes()]),
            Self::Lanes(partition) => join(LANE, &[&partition.to_bytes()]),
            Self::Queues(namespace) => join(QUEUE, &[&namespace.0.to_be_bytes()]),
            Self::Workers(None) => join(WORKER, &[]),
            Self::Workers(Some(namespace)) => join(WORKER, &[&namespace.0.to_be_bytes()]),
            Self::Waiting(partition, lane) => join(WAITING, &[&partition.to_bytes(), &lane]),
            Self::ByState(partition, state) => {
                join(BY_STATE, &[&partition.to_bytes(), &[state as u8]])
            }
            Self::ByKey(partition, hash) => join(BY_KEY, &[&partition.to_bytes(), &hash]),
            Self::KeyHolders(partition, hash) => join(KEY_HOLDER, &[&partition.to_bytes(), &hash]),
            Self::Deadlines(at_ms) => join(DEADLINE, &[&at_ms.to_be_bytes()]),
        }
    }
}

impl JobKey {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Job(id) => join(JOB, &[id.as_bytes()]),
            Self::Input(id) => join(INPUT, &[id.as_bytes()]),
            Self::Attempt(id, number) => join(ATTEMPT, &[id.as_bytes(), &number.to_be_bytes()]),
            Self::Output(id, number) => join(OUTPUT, &[id.as_bytes(), &number.to_be_bytes()]),
            Self::Partition(partition) => join(PARTITION, &[&partition.to_bytes()]),
            Self::Lane(partition, hash) => join(LANE, &[&partition.to_bytes(), hash]),
            Self::Count(partition, hash) => join(COUNT, &[&partition.to_bytes(), hash]),
            Self::Ended(partition, number) => {
                join(ENDED, &[&partition.to_bytes(), &number.to_be_bytes()])
            }
            Self::KeyHolder(partition, hash, scope) => {
                join(KEY_HOLDER, &[&partition.to_bytes(), hash, scope])
            }
            Self::Queue(namespace, name) => {
                join(QUEUE, &[&namespace.0.to_be_bytes(), name.as_str().as_bytes()])
            }
            Self::Worker(namespace, id) => {
                join(WORKER, &[&namespace.0.to_be_bytes(), id.as_str().as_bytes()])
            }
            Self::NamespaceCounters(namespace) => {
                join(NAMESPACE_COUNTERS, &[&namespace.0.to_be_bytes()])
            }
            Self::Waiting(partition, lane, LanePosition { due_ms, number, id }) => join(
                WAITING,
                &[
                    &partition.to_bytes(),
                    lane,
                    &due_ms.to_be_bytes(),
                    &number.to_be_bytes(),
                    id.as_bytes(),
                ],
            ),
            Self::ByState(partition, state, id) => {
                join(BY_STATE, &[&partition.to_bytes(), &[*state as u8], &inverted(id.as_bytes())])
            }
            Self::Deadline(at_ms, id) => join(DEADLINE, &[&at_ms.to_be_bytes(), id.as_bytes()]),
            Self::ClosedVersion(namespace, slot) => {
                join(CLOSED_VERSION, &[&namespace.0.to_be_bytes(), &slot.0.to_be_bytes()])
            }
            Self::ApplicationKey(partition, hash, client) => {
                join(APPLICATION_KEY, &[&partition.to_bytes(), hash, &client.0.to_be_bytes()])
            }
            Self::ByKey(partition, hash, id) => {
                join(BY_KEY, &[&partition.to_bytes(), hash, &inverted(id.as_bytes())])
            }
        }
    }

    pub(crate) fn parse(tag: u8, fields: &[u8]) -> Option<Self> {
        let mut reader = FieldReader(fields);
        let key = match tag {
            JOB => Self::Job(reader.id()?),
            INPUT => Self::Input(reader.id()?),
            ATTEMPT => Self::Attempt(reader.id()?, reader.u32()?),
            OUTPUT => Self::Output(reader.id()?, reader.u32()?),
            PARTITION => Self::Partition(reader.partition()?),
            LANE => Self::Lane(reader.partition()?, reader.bytes()?),
            COUNT => Self::Count(reader.partition()?, reader.bytes()?),
            ENDED => Self::Ended(reader.partition()?, reader.u64()?),
            KEY_HOLDER => Self::KeyHolder(reader.partition()?, reader.bytes()?, reader.bytes()?),
            QUEUE => Self::Queue(NamespaceId(reader.u32()?), reader.name()?),
            WORKER => Self::Worker(NamespaceId(reader.u32()?), reader.name()?),
            NAMESPACE_COUNTERS => Self::NamespaceCounters(NamespaceId(reader.u32()?)),
            WAITING => Self::Waiting(
                reader.partition()?,
                reader.bytes()?,
                LanePosition { due_ms: reader.u64()?, number: reader.u64()?, id: reader.id()? },
            ),
            BY_STATE => {
                let partition = reader.partition()?;
                let [state] = reader.bytes()?;
                Self::ByState(
                    partition,
                    *JobState::ALL.get(usize::from(state))?,
                    TaskId::from_stored(inverted(&reader.bytes()?)),
                )
            }
            DEADLINE => Self::Deadline(reader.u64()?, reader.id()?),
            CLOSED_VERSION => Self::ClosedVersion(NamespaceId(reader.u32()?), reader.slot()?),
            APPLICATION_KEY => Self::ApplicationKey(
                reader.partition()?,
                reader.bytes()?,
                ClientNumber(reader.u64()?),
            ),
            BY_KEY => Self::ByKey(
                reader.partition()?,
                reader.bytes()?,
                TaskId::from_stored(inverted(&reader.bytes()?)),
            ),
            _ => return None,
        };
        reader.0.is_empty().then_some(key)
    }

    /// The job that the key refers to, if any.
    pub fn job(&self) -> Option<TaskId> {
        match self {
            Self::Job(id)
            | Self::Input(id)
            | Self::Attempt(id, _)
            | Self::Output(id, _)
            | Self::ByState(.., id)
            | Self::ByKey(.., id)
            | Self::Deadline(_, id) => Some(*id),
            Self::Waiting(.., position) => Some(position.id),
            _ => None,
        }
    }

    /// The slot that the row migrates with, if any.
    pub fn slot(&self) -> Option<Slot> {
        match self {
            Self::Partition(partition)
            | Self::Lane(partition, _)
            | Self::Count(partition, _)
            | Self::Ended(partition, _)
            | Self::KeyHolder(partition, ..)
            | Self::ApplicationKey(partition, ..) => Some(partition.slot),
            Self::ClosedVersion(_, slot) => Some(*slot),
            _ => self.job().map(TaskId::slot),
        }
    }

    /// Whether the row is written with `Overlay::put_once`.
    pub fn is_written_once(&self) -> bool {
        matches!(
            self,
            Self::Input(_)
                | Self::Ended(..)
                | Self::Waiting(..)
                | Self::ByState(..)
                | Self::ByKey(..)
                | Self::Deadline(..)
        )
    }
}

/// The unparsed remainder of a key.
struct FieldReader<'a>(&'a [u8]);

impl FieldReader<'_> {
    fn bytes<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn u32(&mut self) -> Option<u32> {
        self.bytes().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.bytes().map(u64::from_be_bytes)
    }

    fn id(&mut self) -> Option<TaskId> {
        self.bytes().map(TaskId::from_stored)
    }

    fn slot(&mut self) -> Option<Slot> {
        self.bytes().map(u16::from_be_bytes).filter(|slot| *slot < SLOTS).map(Slot)
    }

    fn partition(&mut self) -> Option<Partition> {
        self.bytes().map(Partition::from_bytes)
    }

    fn name<T: std::str::FromStr>(&mut self) -> Option<T> {
        str::from_utf8(std::mem::take(&mut self.0)).ok()?.parse().ok()
    }
}

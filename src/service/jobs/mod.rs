//! Queues, jobs and workers.
//!
//! Each queue is split into partitions, which may be stored in different shards. Any node accepts
//! [`submit`] and [`poll`] requests and sends them on to the queue's partitions. On each
//! partition's leader, a [`matcher`] pairs polls with [`ready`] jobs and proposes claims. Applying
//! a claim leases the jobs to the worker. [`maintenance`] expires leases, workers and finished
//! jobs.
//!
//! The *registry* is the set of queues, workers and workflows stored in the system shard.
//!
//! The durable state of jobs and of the registry is managed by [`boomerang_shard::jobs`]. This
//! module keeps only a cache of that state in memory, and the cache is valid for one leader term.

pub(crate) mod concurrency_keys;
pub(crate) mod control;
pub(crate) mod convert;
mod events;
pub(crate) mod failures;
pub mod held_reports;
pub(crate) mod keys;
pub(crate) mod leases;
pub(crate) mod list;
pub mod logs;
pub(crate) mod maintenance;
pub(crate) mod matcher;
pub(crate) mod parents;
pub(crate) mod partition;
pub(crate) mod poll;
pub(crate) mod queue_admin;
pub(crate) mod queue_history;
pub(crate) mod queues;
pub(crate) mod read;
pub(crate) mod ready;
mod recheck;
mod spans;
pub(crate) mod state;
pub(crate) mod steps;
pub(crate) mod submit;
#[cfg(test)]
mod tests;
pub(crate) mod waiting;
pub mod worker_batches;
pub(crate) mod workers;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, InstantMs, Invalid, ItemId, NamespaceId, Partition};
use boomerang_raft::Observer;
use boomerang_schema::keys::jobs::DeadlineKind;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_shard::Effect;
use boomerang_shard::jobs::JobEffect;
use boomerang_wire::operations::WAIT_MS_MAX;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::Service;
use crate::auth::sessions::Session;

/// Maximum time that one long poll between nodes may wait. Longer waits are split into several
/// requests.
pub(crate) const WAIT_SLICE: Duration = Duration::from_secs(5);

/// What a subscriber waits for: any change to a workflow run, or the end of a job or workflow run.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum AwaitedEvent {
    Change,
    End,
}

/// In-memory state of queues and waiting requests, updated as Raft log entries are applied.
pub struct JobTracker {
    /// The runtime on which matchers are spawned.
    runtime: Handle,
    /// The channel to each running matcher. Removing an entry stops its matcher.
    /// Sorted, so that a simulation stops matchers in a reproducible order.
    matchers: Mutex<BTreeMap<(GroupId, Partition), mpsc::UnboundedSender<matcher::Message>>>,
    /// For each shard, a lower bound on the earliest deadline of each kind. There is no entry if no
    /// bound is known.
    deadlines: Mutex<HashMap<(GroupId, DeadlineKind), InstantMs>>,
    /// The number of namespace resumes that `deadlines` accounts for.
    resumes: AtomicU64,
    /// Subscriptions to jobs and workflow runs. The sender is dropped when the event occurs, which
    /// wakes its receivers.
    subscriptions: Mutex<HashMap<(ItemId, AwaitedEvent), watch::Sender<()>>>,
    /// Signalled when a namespace's queues, workers or workflows change.
    registries: Mutex<HashMap<NamespaceId, watch::Sender<()>>>,
    pollers: poll::Pollers,
    /// Round-robin counter for submissions that may go to any partition.
    round_robin: AtomicUsize,
}

impl JobTracker {
    /// Creates an empty tracker. Matchers will be spawned on the runtime that calls this function,
    /// so call it on the node's main runtime.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            runtime: Handle::current(),
            matchers: Mutex::default(),
            deadlines: Mutex::default(),
            resumes: AtomicU64::new(0),
            subscriptions: Mutex::default(),
            registries: Mutex::default(),
            pollers: poll::Pollers::default(),
            round_robin: AtomicUsize::new(0),
        })
    }

    /// Returns a channel that closes when this node applies a change to the workflow run.
    pub(crate) fn await_change(&self, id: ItemId) -> watch::Receiver<()> {
        self.subscriptions.lock().entry((id, AwaitedEvent::Change)).or_default().subscribe()
    }

    /// Returns a channel that closes when this node applies the Raft log entry that ends the job or
    /// workflow run. This works on leaders and followers.
    pub(crate) fn await_end(&self, id: ItemId) -> watch::Receiver<()> {
        self.subscriptions.lock().entry((id, AwaitedEvent::End)).or_default().subscribe()
    }

    /// Makes every matcher run a round, after the virtual clock has jumped.
    pub(crate) fn wake_matchers(&self) {
        for matcher in self.matchers.lock().values() {
            let _ = matcher.send(matcher::Message::Wake);
        }
    }

    /// Whether a worker has polled the partition in about the last minute, after which its matcher
    /// exits.
    fn is_polled(&self, group: GroupId, partition: Partition) -> bool {
        self.matchers.lock().get(&(group, partition)).is_some_and(|matcher| !matcher.is_closed())
    }

    fn notify_end(&self, id: ItemId) {
        self.subscriptions.lock().remove(&(id, AwaitedEvent::End));
    }

    fn registry_changes(&self, namespace: NamespaceId) -> watch::Receiver<()> {
        self.registries.lock().entry(namespace).or_default().subscribe()
    }

    fn record_deadline(&self, group: GroupId, kind: DeadlineKind, at_ms: InstantMs) {
        if let Some(earliest) = self.deadlines.lock().get_mut(&(group, kind)) {
            *earliest = at_ms.min(*earliest);
        }
    }

    fn handle_effect(&self, group: GroupId, effect: JobEffect) {
        match effect {
            JobEffect::Partition(partition, update) => {
                if let Some(matcher) = self.matchers.lock().get(&(group, partition)) {
                    let _ = matcher.send(matcher::Message::Update(update));
                }
            }
            JobEffect::Deadline(kind, at_ms) => self.record_deadline(group, kind, at_ms),
            JobEffect::Ended(id) => self.notify_end(id),
            JobEffect::Registry(namespace) => {
                self.registries
                    .lock()
                    .entry(namespace)
                    .and_modify(|changes| changes.send_replace(()));
            }
        }
    }
}

impl Observer for JobTracker {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        for effect in effects {
            match effect {
                Effect::Job(effect) => self.handle_effect(group, **effect),
                Effect::Run(update) => {
                    self.subscriptions.lock().remove(&(update.id, AwaitedEvent::Change));
                    if update.end.is_some() {
                        self.notify_end(update.id);
                    }
                }
                Effect::OwnedSlotsChanged { .. } | Effect::ClockRewound => self.replaced(group),
                _ => {}
            }
        }
    }

    fn replaced(&self, group: GroupId) {
        self.matchers.lock().retain(|(matcher_group, _), _| *matcher_group != group);
        self.deadlines.lock().retain(|(deadline_group, _), _| *deadline_group != group);
        if group == GroupId::SYSTEM {
            self.registries.lock().values().for_each(|changes| changes.send_replace(()));
        }
    }
}

/// Whether the caller of a request that has waited since `received_at` must get no more data.
fn was_revoked_since(service: &Service, session: &Session, received_at: Instant) -> bool {
    // A younger request is not checked, because this node may still lack a client that the system
    // shard's leader has confirmed.
    received_at.elapsed() > Duration::from_secs(1)
        && service.node.directory.is_revoked(session, service.real_ms()).unwrap_or(false)
}

/// Validates a request's `wait_ms` and converts it to a duration.
pub(crate) fn wait_duration(wait_ms: u64) -> Result<Duration, Invalid> {
    if wait_ms > WAIT_MS_MAX {
        return Err(Invalid::new(
            "wait_ms",
            format!("{wait_ms} ms, the limit is {WAIT_MS_MAX} ms"),
        ));
    }
    Ok(Duration::from_millis(wait_ms))
}

/// Converts to milliseconds, rounding down.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

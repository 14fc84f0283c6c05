//! Tells a node that a job or workflow run has ended in a shard that the node does not replicate.
//!
//! A scheduled task can submit a job or start a workflow run, and then wait for it to end. The
//! task's node may have no replica of the shard that stores the job or run. The node then keeps a
//! single long poll open to that shard's leader, no matter how many tasks are waiting. The leader
//! responds from an in-memory log of the jobs and runs that ended recently. Each ID in the response
//! wakes the callers of [`JobTracker::await_end`], as if the end had been applied locally.
//!
//! A notification is only a hint to read the job or run again. If notifications may have been lost,
//! [`watch_shard`] tells every task that waits on the shard to read its job or run again.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::random;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, TaskId};
use boomerang_wire::peer::EndedIds;
use rand::RngExt;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{JobTracker, WAIT_SLICE};
use crate::Service;
use crate::node::router::Route;
use crate::routing::forward;
use crate::routing::forward::Forwarded;

/// Number of IDs retained per shard (128 KiB).
const LOG_IDS_MAX: usize = 8_192;
const POLL_TIMEOUT: Duration = WAIT_SLICE.saturating_add(Duration::from_secs(1));
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The most recently ended jobs and workflow runs of one shard.
struct EndLog {
    /// Position of the oldest ID. Positions start at a random value, so that a cursor issued by any
    /// other `EndLog` (on another node, or before a restart or reset) is out of range.
    first: u64,
    ids: VecDeque<TaskId>,
}

impl EndLog {
    fn new() -> Self {
        Self { first: random::new_rng().random_range(1..u64::MAX / 2), ids: VecDeque::new() }
    }

    fn end(&self) -> u64 {
        self.first + self.ids.len() as u64
    }

    fn push(&mut self, id: TaskId) {
        if self.ids.len() == LOG_IDS_MAX {
            self.ids.pop_front();
            self.first += 1;
        }
        self.ids.push_back(id);
    }

    /// The IDs from `cursor` on. Sets `missed` instead if `cursor` is out of range.
    fn since(&self, cursor: u64) -> EndedIds {
        if !(self.first..=self.end()).contains(&cursor) {
            return EndedIds { cursor: self.end(), missed: true, ..Default::default() };
        }
        let ids: Vec<u8> = self
            .ids
            .range((cursor - self.first) as usize..)
            .flat_map(|id| *id.as_bytes())
            .collect();
        EndedIds { cursor: self.end(), missed: false, ids: ids.into() }
    }
}

/// This node's subscription to one shard's end notifications.
#[derive(Default)]
struct Subscription {
    /// Signalled when notifications may have been lost. Has one receiver per waiting task.
    missed: watch::Sender<()>,
    /// Position in the leader's [`EndLog`]. Retained while no task is waiting, so that polling can
    /// resume.
    cursor: u64,
    is_polling: bool,
}

#[derive(Default)]
pub(crate) struct EndFeeds {
    /// The logs that this node serves to other nodes. A shard gets a log when it is first polled.
    logs: Mutex<HashMap<GroupId, watch::Sender<EndLog>>>,
    subscriptions: Mutex<HashMap<GroupId, Subscription>>,
}

impl EndFeeds {
    pub(super) fn record(&self, group: GroupId, id: TaskId) {
        if let Some(log) = self.logs.lock().get(&group) {
            log.send_modify(|log| log.push(id));
        }
    }

    /// Makes every task that waits on the shard read its job or workflow run again. This applies to
    /// tasks on this node, and to tasks on the nodes that poll this node.
    pub(super) fn reset(&self, group: GroupId) {
        self.logs.lock().remove(&group);
        if let Some(subscription) = self.subscriptions.lock().get(&group) {
            subscription.missed.send_replace(());
        }
    }

    /// Serves another node's poll. Waits up to [`WAIT_SLICE`] if nothing has ended since `cursor`.
    pub(crate) async fn serve(&self, group: GroupId, cursor: u64) -> EndedIds {
        let mut log = self
            .logs
            .lock()
            .entry(group)
            .or_insert_with(|| watch::Sender::new(EndLog::new()))
            .subscribe();
        if log.borrow().end() == cursor {
            let _ = timeout(WAIT_SLICE, log.changed()).await;
        }
        log.borrow().since(cursor)
    }

    /// The cursor for the next poll, or `None` if polling must stop.
    fn next_poll(&self, group: GroupId, has_replica: bool) -> Option<u64> {
        let mut subscriptions = self.subscriptions.lock();
        let subscription = subscriptions.get_mut(&group)?;
        subscription.is_polling = !has_replica && !subscription.missed.is_closed();
        subscription.is_polling.then_some(subscription.cursor)
    }
}

/// Makes [`JobTracker::await_end`] work for this shard even if this node has no replica of it, for
/// as long as the returned receiver exists. This covers workflow runs, and jobs that a task
/// submitted.
///
/// The receiver is signalled when an end may have been missed, for example after a snapshot, a slot
/// migration or a leader change. The caller must then call `await_end` again, and read the job or
/// run again.
pub(crate) fn watch_shard(service: &Arc<Service>, group: GroupId) -> watch::Receiver<()> {
    let has_replica = service.node.router.has_replica(group);
    let mut subscriptions = service.tracker.ends.subscriptions.lock();
    let subscription = subscriptions.entry(group).or_default();
    let missed = subscription.missed.subscribe();
    let starts_polling = !has_replica && !subscription.is_polling;
    subscription.is_polling |= starts_polling;
    drop(subscriptions);
    if starts_polling {
        tokio::spawn(poll_leader(service.clone(), group));
    }
    missed
}

async fn poll_leader(service: Arc<Service>, group: GroupId) {
    let node = &service.node;
    let mut unreachable_node = None;
    while let Some(cursor) = service.tracker.ends.next_poll(group, node.router.has_replica(group)) {
        if let Route::Remote(node_id) = node.router.route(group, unreachable_node.take()) {
            match timeout(POLL_TIMEOUT, forward::poll_ends(node, node_id, group, cursor)).await {
                Ok(Forwarded::Response(ended)) => {
                    deliver(&service.tracker, group, &ended);
                    continue;
                }
                Ok(Forwarded::NotLeader) => {}
                Ok(Forwarded::NotSent | Forwarded::Unknown(_)) | Err(_) => {
                    unreachable_node = Some(node_id)
                }
            }
        }
        sleep(RETRY_DELAY).await;
    }
}

fn deliver(tracker: &JobTracker, group: GroupId, ended: &EndedIds) {
    for id in ended.ids.as_chunks::<{ TaskId::LEN }>().0 {
        tracker.notify_end(TaskId::from_stored(*id));
    }
    if let Some(subscription) = tracker.ends.subscriptions.lock().get_mut(&group) {
        subscription.cursor = ended.cursor;
        if ended.missed {
            subscription.missed.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::Slot;

    use super::*;

    #[test]
    fn cursor_outside_the_log_reports_missed_ends() {
        let id = |number: usize| TaskId::new(1, Slot(0), number as u64);
        let mut log = EndLog::new();
        let start = log.end();
        (0..LOG_IDS_MAX).for_each(|number| log.push(id(number)));
        let full_log = log.since(start);
        assert_eq!((full_log.missed, full_log.ids.len()), (false, LOG_IDS_MAX * TaskId::LEN));

        log.push(id(LOG_IDS_MAX));
        assert_eq!(log.since(full_log.cursor).ids.to_vec(), id(LOG_IDS_MAX).as_bytes().to_vec());
        for (name, cursor) in
            [("first poll", 0), ("too old", start), ("another log", EndLog::new().end())]
        {
            let ended = log.since(cursor);
            assert_eq!((ended.missed, ended.cursor), (true, log.end()), "{name}");
        }
    }
}

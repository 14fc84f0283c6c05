//! The supervisor, one Tokio task that does the following for all groups, once per second:
//!
//! - *Snapshot marker*: after RocksDB has flushed the state, it tells each group the last log index
//!   whose state is durable. openraft treats this index, the marker, as its latest snapshot.
//! - *Log purging*: it purges entries below the marker that no longer need to be retained (see
//!   [`super::purge`]). Only an erasure purges more.
//! - *Cache tuning*: it adapts the store's cache size and compaction settings to the recent
//!   workload.
//! - *Flushing*: it flushes state that has been in memory for too long, which limits log replay
//!   after a restart.
//! - *Restarts*: it restarts a panicked group from the store, with backoff. Other groups are
//!   unaffected. It also restarts a [stopped](crate::failure) replica that can continue.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::GroupId;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_store::{LogWrite, Store};
use openraft::errors::Fatal;
use tokio::time::Instant;

use super::Groups;
use crate::error::GroupError;
use crate::failure::{ApplyFailure, Cause};
use crate::group::Group;
use crate::lease::stored_lease_write;
use crate::restart_backoff::RestartBackoff;
use crate::types::{LogId, to_row};

const SUPERVISE_INTERVAL: Duration = Duration::from_secs(1);
/// Applied state is flushed to disk once it has been unflushed for this long.
const FLUSH_AFTER: Duration = Duration::from_secs(60);

impl Groups {
    /// Runs the supervisor loop until the returned future is dropped.
    pub async fn supervise(self) {
        let mut supervisor = SupervisorState::default();
        let mut rounds = tokio::time::interval(SUPERVISE_INTERVAL);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut tuned_at = Instant::now();
        let mut lower_lease_at = self.inner.longer_grants_until;
        loop {
            rounds.tick().await;
            let has_space = self.has_disk_space();
            if lower_lease_at.take_if(|at| has_space && Instant::now() >= *at).is_some() {
                // The previous run's longer leases have expired, so store the shorter one. If a
                // crash loses this write, the next start only waits longer than it needs to.
                let write = stored_lease_write(self.failover_timeout());
                self.inner.deps.writer.append(vec![write], |_| {});
            }
            for group in self.all() {
                if let Err(error) = self.supervise_group(&group, &mut supervisor).await {
                    self.fail(&error);
                }
            }
            let store = &self.inner.deps.store;
            // A write that fails for lack of space would stop the node.
            let maintained = if self.inner.disks.is_full() {
                blocking::in_place(|| store.log().compact_sparingly())
            } else {
                self.save_committed(&mut supervisor.saved_committed)
                    .and_then(|()| supervisor.flush_if_old(store))
                    .and_then(|()| blocking::in_place(|| store.log().compact()))
            };
            if let Err(error) = maintained {
                self.fail(&error);
            }
            self.purge_logs().await;
            let elapsed = std::mem::replace(&mut tuned_at, Instant::now()).elapsed();
            blocking::in_place(|| store.tune(elapsed));
        }
    }

    async fn supervise_group(
        &self,
        group: &Group,
        supervisor: &mut SupervisorState,
    ) -> Result<(), GroupError> {
        if self.has_panicked(group) {
            return self.restart_after_panic(group, &mut supervisor.restart_backoff).await;
        }
        if let Some(failure) = group.failure()
            && can_continue(group, &failure, &mut supervisor.restart_backoff)
        {
            tracing::info!(shard = %group.id, "restarting the stopped shard");
            return self.restart(group).await;
        }
        let applied = group.applied().map(|id| id.index);
        let (running_state, marker) = {
            let metrics = group.metrics();
            (metrics.running_state.clone(), metrics.snapshot.map(|id| id.index))
        };
        match running_state {
            Ok(()) => {}
            // `Stopped` means that an earlier round shut the group down to restart it, but the
            // restart was delayed or failed. openraft also reports it if the state machine has
            // failed and its error has not arrived yet. A lasting error recurs after the restart.
            Err(Fatal::Panicked | Fatal::Stopped) => {
                return self.restart_after_panic(group, &mut supervisor.restart_backoff).await;
            }
            Err(Fatal::StorageError(error)) => {
                return Err(GroupError::cannot(group.id, "continue", error));
            }
        }
        if supervisor.durable(&self.inner.deps.store, group, applied)? > marker {
            // openraft drops the trigger if a snapshot is already being built. The supervisor
            // triggers it again in its next round.
            if let Err(error) = group.raft.trigger().snapshot().await {
                tracing::debug!(shard = %group.id, %error, "failed to update snapshot marker, will retry");
            }
        }
        Ok(())
    }

    /// Records how far each replica with peers knows its log to be committed. The write is not
    /// synced, because losing it only loses evidence of a [fork](crate::history).
    fn save_committed(&self, saved: &mut BTreeMap<GroupId, LogId>) -> Result<(), StoreError> {
        // The row must not be written after its replica has been erased.
        let Ok(_lifecycle) = self.inner.lifecycle_lock.try_lock() else { return Ok(()) };
        let store = &self.inner.deps.store;
        let mut writes = Vec::new();
        for group in self.all().into_iter().filter(Group::has_other_voters) {
            if let Some(committed) = group.committed()
                && saved.insert(group.id, committed) != Some(committed)
            {
                let key = Key::log_committed(group.id);
                writes.push(LogWrite::put(key, store.formats().write_format(), &to_row(committed)));
            }
        }
        if writes.is_empty() { Ok(()) } else { store.write_log(writes) }
    }

    /// Whether openraft's core or the group's state machine has panicked. The state machine is
    /// checked separately, because the core notices that panic only when it next has entries to
    /// apply.
    fn has_panicked(&self, group: &Group) -> bool {
        let state_locks = self.inner.state_locks.lock();
        group.core_has_panicked()
            || state_locks.get(&group.id).is_some_and(|lock| lock.panicked.load(Ordering::Acquire))
    }

    async fn restart_after_panic(
        &self,
        panicked_group: &Group,
        restart_backoff: &mut RestartBackoff,
    ) -> Result<(), GroupError> {
        // Shut down immediately, even during backoff, so that another replica can take over.
        let _ = panicked_group.raft.shutdown().await;
        let Some(next_delay) = restart_backoff.try_restart(panicked_group.id, Instant::now())
        else {
            return Ok(());
        };
        tracing::error!(shard = %panicked_group.id, next_delay_ms = next_delay.as_millis(), "Raft group panicked, restarting it from the store");
        self.restart(panicked_group).await
    }

    async fn restart(&self, old: &Group) -> Result<(), GroupError> {
        let _ = old.raft.shutdown().await;
        let _lifecycle = self.inner.lifecycle_lock.lock().await;
        if self.get(old.id).is_none_or(|current| current.incarnation != old.incarnation) {
            return Ok(());
        }
        let group = match self
            .start_group(old.id, old.replica, None, Some(&old.failure_state))
            .await
        {
            Ok(group) => group,
            // The group may panic again during startup. Keep the other groups running and retry in
            // a later round.
            Err(error @ GroupError::Raft { .. }) => {
                tracing::error!(%error, "failed to restart Raft group, will retry");
                return Ok(());
            }
            Err(error @ (GroupError::Store(_) | GroupError::Staging { .. })) => return Err(error),
        };
        self.insert(group);
        Ok(())
    }
}

/// Whether a stopped replica should be restarted now.
fn can_continue(group: &Group, failure: &ApplyFailure, backoff: &mut RestartBackoff) -> bool {
    // An entry that seemed to hang has ended after all, so its thread may only have been starved.
    let has_ended = matches!(&failure.cause, Cause::Hung(meter) if meter.strong_count() == 0);
    group.failure_state.is_resolved(failure)
        || (has_ended && backoff.try_restart(group.id, Instant::now()).is_some())
}

/// What the supervisor remembers from one round to the next. A round is one pass over all groups.
#[derive(Default)]
struct SupervisorState {
    /// The durable applied index of each group. The key includes the incarnation, because a new
    /// replica of the same group starts empty.
    durable: BTreeMap<(GroupId, u64), u64>,
    /// When the supervisor first saw applied state that is not durable yet.
    unflushed_since: Option<Instant>,
    /// Whether the current round has found a group whose applied state is not durable yet.
    has_unflushed: bool,
    restart_backoff: RestartBackoff,
    saved_committed: BTreeMap<GroupId, LogId>,
}

impl SupervisorState {
    /// Returns the durable applied index of `group`. Does not read the store for an idle group.
    fn durable(
        &mut self,
        store: &Store,
        group: &Group,
        applied: Option<u64>,
    ) -> Result<Option<u64>, StoreError> {
        let key = (group.id, group.incarnation);
        let cached = self.durable.get(&key).copied();
        if applied.is_none() || applied == cached {
            return Ok(cached);
        }
        let durable = store.durable_applied(group.id)?.map(|durable| durable.index);
        self.has_unflushed |= applied != durable;
        if let Some(index) = durable {
            self.durable.retain(|(id, incarnation), _| {
                *id != group.id || *incarnation == group.incarnation
            });
            self.durable.insert(key, index);
        }
        Ok(durable)
    }

    fn flush_if_old(&mut self, store: &Store) -> Result<(), StoreError> {
        if !std::mem::take(&mut self.has_unflushed) {
            self.unflushed_since = None;
            return Ok(());
        }
        let since = *self.unflushed_since.get_or_insert_with(Instant::now);
        if since.elapsed() >= FLUSH_AFTER {
            self.unflushed_since = None;
            // May block on earlier flushes.
            blocking::in_place(|| store.flush_state(false))?;
        }
        Ok(())
    }
}

//! Deletes one selected row, and all rows that belong to it.

use boomerang_core::Owner;
use boomerang_core::{ClientId, Failure, FailureClass, ItemId, Outcome, Protocol};
use boomerang_schema::StoreError;
use boomerang_schema::codec::decode;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::erasure::Selection;
use boomerang_schema::rows::requests::RequestRow;
use boomerang_schema::rows::{BulkRow, Notification, TaskKind, TaskRow, Waiter};
use boomerang_schema::table::{self, StateKey};
use bytes::Bytes;

use super::rules::run_of;
use crate::jobs::JobEffect;
use crate::{BulkUpdate, Effect, Shard, first_cursor};

/// What a task, job or run that is not erased learns of an erased one that it waits for.
fn erased_failure() -> Failure {
    Failure { is_final: true, ..Failure::new(FailureClass::BadStatus, "it was erased") }
}

impl Shard<'_, '_> {
    /// Returns false if the row needs another request.
    pub(super) fn erase_row(
        &mut self,
        selection: Selection,
        key: Key,
        parsed: StateKey,
        value: &[u8],
    ) -> Result<bool, StoreError> {
        match parsed {
            StateKey::Task(key) => self.erase_task(selection, key.id, &decode(value)?)?,
            StateKey::Job(key) => self.erase_job(selection, key.id, &decode(value)?)?,
            StateKey::RemovedSteps(table::RemovedSteps { id }) => {
                self.continue_step_removal(id)?;
                return Ok(!self.rows.contains(&key)?);
            }
            StateKey::Run(key) => return self.erase_run(selection, key.id),
            StateKey::DeadLetter(key) => self.delete_dead_letter(key.id, &decode(value)?)?,
            StateKey::Idempotency(key) => self.delete_idempotency_key(key.hash, &decode(value)?)?,
            StateKey::History(key) => self.erase_history(key.id, &decode(value)?)?,
            StateKey::HistoryUse(key) => self.delete_history_use(key.hour, key.owner)?,
            StateKey::ScheduleHistory(key) => drop(self.replace_schedule_history(key.name, None)?),
            StateKey::FeedEntry(key) => self.erase_feed_entry(&key, &decode(value)?)?,
            // The row stays, so that the request is not executed again.
            StateKey::RecentRequest(table::RecentRequest { period, id }) => {
                let row = RequestRow::Answered(selection.namespace, Bytes::new());
                self.rows.put(Key::recent_request(self.group, period, id), &row);
            }
            StateKey::Bulk(key) => self.erase_bulk_changes(selection, key.owner, decode(value)?)?,
            StateKey::Client(key) => {
                let client = key.name.parse().map_err(|_| {
                    StoreError::corrupt("a client", format!("'{}' is not a valid name", key.name))
                })?;
                self.erase_roles(client, decode(value)?, selection.namespace)?;
            }
            StateKey::Audit(key) => self.erase_audit_entry(key.number)?,
            // These two stay until a pass finds them without jobs.
            StateKey::QueuePartition(key) => drop(self.close_partition(key.partition, 0)?),
            StateKey::ConcurrencyKey(key) => self.erase_concurrency_key(key.partition, key.hash)?,
            other => {
                let flags = StateKey::flags(key.as_ref());
                self.rows.delete_encoded(key, flags);
                self.effects.extend(match other {
                    StateKey::Quota(_) => Some(Effect::QuotasChanged),
                    StateKey::Destination(table::Destination { namespace, name }) => {
                        Some(Effect::DestinationChanged { namespace, name })
                    }
                    StateKey::Queue(_) | StateKey::Catalog(_) => {
                        Some(Effect::Job(Box::new(JobEffect::Registry(selection.namespace))))
                    }
                    _ => None,
                });
            }
        }
        Ok(true)
    }

    fn erase_task(
        &mut self,
        selection: Selection,
        id: ItemId,
        task: &TaskRow,
    ) -> Result<(), StoreError> {
        // Stop the run first, so that it creates no more tasks. That also deletes its main task.
        if let Some(run) = run_of(id, task) {
            self.begin_run_erasure(selection, run)?;
            return self.discard_if_present(id);
        }
        let cursor = self.rows.get(&Key::cursor(self.group, id))?;
        self.discard(id, task, &cursor.unwrap_or_else(|| first_cursor(task)))?;
        match &task.kind {
            TaskKind::Call(call) => self.settle_call(call, Outcome::Failed(erased_failure())),
            TaskKind::Notify(notification) => {
                let Notification { waiter, target, protocol, .. } = **notification;
                if selection.label.is_none() && protocol == Protocol::Queue {
                    self.release_notified_job(target)?;
                }
                let owner = (task.owner, &task.client);
                self.notify_of_erasure(selection, owner, Some(waiter), target, protocol)
            }
            _ => Ok(()),
        }
    }

    /// Ends the wait for an erased job or run, unless the waiter's whole namespace is erased.
    pub(crate) fn notify_of_erasure(
        &mut self,
        selection: Selection,
        (owner, client): (Owner, &ClientId),
        waiter: Option<Waiter>,
        target: ItemId,
        protocol: Protocol,
    ) -> Result<(), StoreError> {
        let Some(waiter) = waiter.filter(|_| selection.label.is_some()) else { return Ok(()) };
        let failure = Some(erased_failure());
        let notification = Notification {
            waiter,
            target,
            protocol,
            failure,
            retries: 0,
            is_partly_undone: false,
            undone_job: None,
        };
        self.add_notification((owner, client), None, notification, Bytes::new())
    }

    fn erase_bulk_changes(
        &mut self,
        selection: Selection,
        owner: Owner,
        BulkRow(changes): BulkRow,
    ) -> Result<(), StoreError> {
        for change in changes {
            if selection.covers(owner.namespace, &change.spec.labels) {
                self.bulk(owner, change.number, BulkUpdate::Stop)?;
                self.bulk(owner, change.number, BulkUpdate::Delete)?;
            }
        }
        Ok(())
    }
}

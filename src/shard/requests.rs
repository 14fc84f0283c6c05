//! Remembers the requests that have a request ID, so that their copies take effect only once.
//!
//! Rows changed: recent request, idempotency key.

use boomerang_core::{IdempotencyHash, ItemId, NamespaceId, Owner};
use boomerang_faults::Fault;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::requests::{REQUEST_PERIOD_MS, RequestRow};
use boomerang_schema::{StoreError, table};
use bytes::Bytes;

use crate::{Idempotency, Reply, Shard};

impl Shard<'_, '_> {
    /// The previous period and the current one.
    fn request_periods(&self) -> [u64; 2] {
        let current = self.meta.now_ms / REQUEST_PERIOD_MS;
        [current.saturating_sub(1), current]
    }

    pub(crate) fn recent_request(
        &self,
        id: IdempotencyHash,
    ) -> Result<Option<RequestRow>, StoreError> {
        if Fault::ForgetRequests.is_on() {
            return Ok(None);
        }
        let [previous, current] = self.request_periods();
        match self.rows.get(&Key::recent_request(self.group, current, id))? {
            None => self.rows.get(&Key::recent_request(self.group, previous, id)),
            found => Ok(found),
        }
    }

    /// The first row of a period deletes those that no longer count.
    pub(crate) fn remember_request(&mut self, id: IdempotencyHash, row: &RequestRow) {
        let [previous, current] = self.request_periods();
        if self.meta.request_period != current {
            let rows = table::RecentRequest::range(self.group);
            // Only a clock repair leaves rows in the future.
            if self.meta.request_period > current {
                self.rows.delete_range(rows.clone().at_least(current + 1));
            }
            self.rows.delete_range(rows.below(previous));
            self.meta.request_period = current;
        }
        self.rows.put(Key::recent_request(self.group, current, id), row);
    }

    pub(crate) fn begin_request(&mut self, id: IdempotencyHash) -> Result<Reply, StoreError> {
        Ok(match self.recent_request(id)? {
            Some(RequestRow::Answered(_, response)) => Reply::Answered(response),
            Some(RequestRow::Begun | RequestRow::Claimed { .. }) => Reply::Exists,
            None => {
                self.remember_request(id, &RequestRow::Begun);
                Reply::Done
            }
        })
    }

    pub(crate) fn remember_target(
        &mut self,
        owner: Owner,
        idempotency: Idempotency,
        id: ItemId,
    ) -> Result<Reply, StoreError> {
        if let Some(first) = self.idempotency_row(idempotency)? {
            return Ok(Reply::Target(first.id));
        }
        if idempotency.expires_ms > self.meta.now_ms {
            self.put_idempotency_key(idempotency, owner, id, 0, Vec::new())?;
        }
        Ok(Reply::Target(id))
    }

    /// The first response stays, also if a former leader reports its outcome late.
    pub(crate) fn end_request(
        &mut self,
        id: IdempotencyHash,
        namespace: NamespaceId,
        response: Option<Bytes>,
    ) -> Result<Reply, StoreError> {
        if matches!(self.recent_request(id)?, Some(RequestRow::Answered(..))) {
            return Ok(Reply::Exists);
        }
        match response {
            Some(mut response) => {
                // It may describe an item that has been erased since the request read it.
                if self.erasing.iter().any(|selection| selection.namespace == namespace) {
                    response.clear();
                }
                self.remember_request(id, &RequestRow::Answered(namespace, response));
            }
            None => {
                for period in self.request_periods() {
                    self.rows.delete(Key::recent_request(self.group, period, id));
                }
            }
        }
        Ok(Reply::Done)
    }
}

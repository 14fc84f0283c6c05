//! Limits the stored data that one log entry handles.
//!
//! A leader limits an entry by the size of its requests, but a small request can refer to a large
//! job. It then reads, rewrites and returns a row with thousands of steps. If it ends the job, it
//! may also copy the job's input or result, for a dead letter's copy, a failure handler or a
//! waiter.
//!
//! Once an entry has handled [`STORED_BYTES_MAX`] in these ways, it changes no more jobs of the
//! namespaces that contributed. Their requests are rejected, and the callers retry them.

use std::collections::BTreeSet;

use boomerang_core::NamespaceId;
use boomerang_schema::StoreError;
use boomerang_schema::rows::jobs::JobRow;

use crate::jobs::JobRequest;
use crate::{Cancel, Request, Settle, Shard};

/// An entry exceeds this by at most one job per namespace.
const STORED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Less than this is about what any request writes, and does not count.
const COUNTED_BYTES_MIN: usize = 4 * 1024;
/// About the memory of one step or signal in a job's row.
const STEP_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct EntrySize {
    bytes: usize,
    namespaces: BTreeSet<NamespaceId>,
}

impl EntrySize {
    pub fn count(&mut self, namespace: NamespaceId, bytes: usize) {
        if bytes >= COUNTED_BYTES_MIN {
            self.bytes += bytes;
            self.namespaces.insert(namespace);
        }
    }

    /// Call this once for each job that a request refers to.
    pub fn count_row(&mut self, job: &JobRow) {
        let steps = job.steps.as_ref().map_or(0, |steps| steps.entries.len());
        self.count(job.owner.namespace, steps * STEP_BYTES);
    }

    /// Whether this entry must change no more jobs of `namespace`.
    pub fn is_full_for(&self, namespace: NamespaceId) -> bool {
        self.bytes >= STORED_BYTES_MAX && self.namespaces.contains(&namespace)
    }
}

impl Shard<'_, '_> {
    pub(crate) fn must_wait_for_next_entry(&self, request: &Request) -> Result<bool, StoreError> {
        if self.entry_size.bytes < STORED_BYTES_MAX {
            return Ok(false);
        }
        let owner = match request {
            Request::Job(request) => match &**request {
                // These check the limit for each job.
                JobRequest::Submit(_) | JobRequest::Claim(_) | JobRequest::Purge(..) => None,
                JobRequest::CloseClaim(close) => Some(close.holder),
                request => match request.jobs().first() {
                    Some(id) => self.job(*id)?.map(|job| job.owner),
                    None => None,
                },
            },
            // A task can be the last call that a finished job waits for.
            Request::Settle(Settle { id, .. }) | Request::Cancel(Cancel { id, .. }) => {
                self.task(*id)?.map(|task| task.owner)
            }
            Request::Notify(notification, _) => {
                self.task(notification.waiter.task)?.map(|task| task.owner)
            }
            _ => None,
        };
        Ok(owner.is_some_and(|owner| self.entry_size.is_full_for(owner.namespace)))
    }
}

//! Bounds the number and total size of the relayed attempts and probes in progress.
//!
//! A node has two budgets: one for its own work as a leader, and one for its work as a relay node.
//! Both are separate from the in-flight limit, so a relay node's own attempts lose no capacity.

use std::collections::HashMap;
use std::sync::Arc;

use boomerang_core::NamespaceId;
use boomerang_core::locks::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::CallbackSettings;

/// An attempt uses one unit of the budget for each started block of this size in its payload.
const UNIT_BYTES: usize = 16 * 1024;
/// With [`UNIT_BYTES`], this limits the payloads to 64 MiB.
const UNITS_MAX: usize = 4_096;
/// The budget is at most the node's in-flight limit divided by this number, because that limit is
/// lowered to fit the available sockets.
const IN_FLIGHT_DIVISOR: usize = 4;
/// One namespace may use the budget divided by this number.
const SHARE_DIVISOR: usize = 8;

pub(crate) struct RelayBudget {
    total: Arc<Semaphore>,
    /// Units per namespace.
    share: usize,
    by_namespace: Mutex<HashMap<NamespaceId, Arc<Semaphore>>>,
}

/// Returns its units when dropped.
pub(crate) struct Reservation {
    _permits: [OwnedSemaphorePermit; 2],
}

impl RelayBudget {
    pub fn new(settings: &CallbackSettings) -> Self {
        let total = (settings.total_in_flight_max / IN_FLIGHT_DIVISOR).clamp(1, UNITS_MAX);
        Self {
            total: Arc::new(Semaphore::new(total)),
            share: total.div_ceil(SHARE_DIVISOR),
            by_namespace: Mutex::default(),
        }
    }

    /// Waits for capacity, in FIFO order. A payload that is larger than the namespace's share takes
    /// the whole share.
    pub async fn reserve(&self, namespace: NamespaceId, payload_bytes: usize) -> Reservation {
        let units = payload_bytes.div_ceil(UNIT_BYTES).clamp(1, self.share);
        let units = u32::try_from(units).expect("a share is at most `UNITS_MAX`");
        let of_share = self.share_of(namespace).acquire_many_owned(units).await;
        let of_total = self.total.clone().acquire_many_owned(units).await;
        let permits = [of_share, of_total].map(|permit| permit.expect("no semaphore is closed"));
        Reservation { _permits: permits }
    }

    fn share_of(&self, namespace: NamespaceId) -> Arc<Semaphore> {
        let new_share = || Arc::new(Semaphore::new(self.share));
        self.by_namespace.lock().entry(namespace).or_insert_with(new_share).clone()
    }
}

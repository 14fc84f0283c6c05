//! Reads registered workers from the local replica.

use boomerang_core::{NamespaceId, WorkerId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::WorkerRow;
use boomerang_store::Store;
use boomerang_wire::proto::worker::State;

/// Maximum number of queues that one worker may poll.
pub(crate) const QUEUES_MAX: usize = 32;

pub(crate) fn read_worker(
    store: &Store,
    namespace: NamespaceId,
    id: &WorkerId,
) -> Result<Option<WorkerRow>, StoreError> {
    Key::worker(namespace, id).read(store)
}

/// The worker's state. An unregistered worker (`None`) counts as active.
pub(crate) fn state(worker: Option<&WorkerRow>) -> State {
    match worker {
        Some(worker) if worker.is_dead => State::Dead,
        Some(worker) if worker.drain.is_some() => State::Draining,
        _ => State::Active,
    }
}

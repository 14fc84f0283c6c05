//! Reads registered workers from the local replica, and converts resources to and from protobuf.

use boomerang_core::{Invalid, NamespaceId, Resources, Tags, WorkerId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::jobs::WorkerRow;
use boomerang_store::Store;
use boomerang_wire::proto;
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

/// Converts and validates resources. Their labels have the same limits as task labels.
pub(crate) fn resources_from_proto(
    message: Option<proto::Resources>,
) -> Result<Resources, Invalid> {
    let proto::Resources { cpu_millis, memory_bytes, labels } = message.unwrap_or_default();
    Ok(Resources {
        cpu_millis,
        memory_bytes,
        labels: Tags::new("", labels)?.labels().iter().cloned().collect(),
    })
}

pub(crate) fn resources_to_proto(resources: Resources) -> proto::Resources {
    let Resources { cpu_millis, memory_bytes, labels } = resources;
    proto::Resources { cpu_millis, memory_bytes, labels: labels.into_iter().collect() }
}

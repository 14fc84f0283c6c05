//! Requests that maintain idempotency pointers.
//!
//! Each idempotency key has an *owning partition*, chosen by its hash. If the key's job is stored
//! in another partition, the owning partition holds an *idempotency pointer* to it.
//! [`boomerang_shard::jobs::pointers`] explains why the protocol is safe.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, GroupId, NamespaceId, Owner, QueueName, Roles,
};
use boomerang_schema::keys::Key;
use boomerang_schema::keys::jobs::{Hash, JobKey, JobPrefix};
use boomerang_schema::rows::jobs::{PointerCheckRow, PointerRow};
use boomerang_shard::jobs::{JobReply, JobRequest, KeyLocation, KeyStatus};
use boomerang_wire::proto::JobIdempotencyKey;
use boomerang_wire::proto::partition_request::keys::Step;
use boomerang_wire::proto::partition_request::{Action, Keys};
use boomerang_wire::routing::BATCH_TASKS_MAX;
use futures::StreamExt;
use tokio::time::Instant;

use super::queues::Queue;
use super::state::{key_after, propose_and_wait, scan};
use crate::auth::sessions::Session;
use crate::jobs::JobService;
use crate::node::Node;
use crate::problem::Problem;

const CHECK_BATCH_SIZE: usize = 512;
/// Maximum concurrent pointer checks per shard. They use the same permits as client requests.
const CONCURRENT_CHECKS_MAX: usize = 8;
/// Time that one queue deletion request may spend removing pointers.
const REMOVAL_TIME_LIMIT: Duration = Duration::from_secs(3);

async fn call_partition(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    (queue, number): (&Queue, u8),
    keys_request: Keys,
) -> Result<Vec<JobIdempotencyKey>, Problem> {
    let count = if keys_request.step() == Step::Recheck { 0 } else { keys_request.keys.len() };
    let keys = queue.call(service, session, number, Action::Keys(keys_request)).await?.keys;
    if keys.len() != count {
        return Err(Problem::maybe_done("a partition did not return a result for every key"));
    }
    Ok(keys)
}

fn job_key(key: Hash, partition: u8) -> JobIdempotencyKey {
    JobIdempotencyKey {
        hash: key.to_vec().into(),
        partition: partition.into(),
        ..Default::default()
    }
}

fn partition_number(partition: u32) -> Result<u8, Problem> {
    u8::try_from(partition)
        .map_err(|_| Problem::invalid("partition: the queue has no partition with this number"))
}

/// Returns the partition where each key's job is stored or should be stored. All `keys` must belong
/// to `owning_partition`. Each key is paired with its job's preferred partition, which is chosen if
/// the key is not in use yet.
pub(super) async fn locate(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    owning_partition: (&Queue, u8),
    keys: Vec<(Hash, u8)>,
) -> Result<Vec<KeyLocation>, Problem> {
    let keys = keys.into_iter().map(|(key, preferred)| job_key(key, preferred)).collect();
    let locations = call_partition(
        service,
        session,
        owning_partition,
        Keys { step: Step::Point.into(), keys, partition: 0 },
    )
    .await?;
    locations
        .into_iter()
        .map(|location| {
            Ok(KeyLocation {
                partition: partition_number(location.partition)?,
                until_ms: location.at_ms,
            })
        })
        .collect()
}

/// Removes the stale pointers among `keys`, in two steps. First, `partition` reports whether it has
/// a job for each key. Then the owning partition, `owning_number`, removes each pointer whose job
/// was never stored or no longer exists.
pub(super) async fn recheck(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    queue: &Queue,
    (owning_number, partition): (u8, u8),
    keys: Vec<Hash>,
) -> Result<(), Problem> {
    let keys = keys.into_iter().map(|key| job_key(key, 0)).collect();
    let keys = call_partition(
        service,
        session,
        (queue, partition),
        Keys { step: Step::Find.into(), keys, partition: 0 },
    )
    .await?;
    let recheck_request = Keys { step: Step::Recheck.into(), keys, partition: partition.into() };
    call_partition(service, session, (queue, owning_number), recheck_request).await.map(drop)
}

/// Calls [`recheck`] on all pointers of a partition that this node leads. Returns whether any
/// pointers remain.
pub(super) async fn remove_unused(
    service: &Arc<JobService>,
    session: &Arc<Session>,
    queue: &Queue,
    (group, owning_number): (GroupId, u8),
) -> Result<bool, Problem> {
    let owning_partition = queue.partition(owning_number);
    let started = Instant::now();
    let full_range = Key::job_range(group, JobPrefix::Pointers(owning_partition));
    let mut range = full_range.clone();
    while started.elapsed() < REMOVAL_TIME_LIMIT {
        let rows = blocking::in_place(|| {
            scan::<PointerRow>(&service.node.store, &range, CHECK_BATCH_SIZE)
        })?;
        let Some((last, _)) = rows.last() else { break };
        range.0 = key_after(group, last);
        let mut by_partition = BTreeMap::<u8, Vec<Hash>>::new();
        for (key, pointer) in rows {
            if let JobKey::Pointer(_, key) = key {
                by_partition.entry(pointer.partition).or_default().push(key);
            }
        }
        let checks: Vec<_> = by_partition
            .into_iter()
            .map(|(partition, keys)| {
                recheck(service, session, queue, (owning_number, partition), keys)
            })
            .collect();
        let mut checks = futures::stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS_MAX);
        while let Some(result) = checks.next().await {
            result?;
        }
    }
    let remaining = blocking::in_place(|| scan::<PointerRow>(&service.node.store, &full_range, 1))?;
    // The scan is valid only if the slot has not migrated in the meantime.
    service.node.check_still_owned(group, owning_partition.slot)?;
    Ok(!remaining.is_empty())
}

/// Handles a pointer request for a partition that this node leads.
pub(crate) async fn handle(
    node: &Node,
    queue: Queue,
    (group, local_number): (GroupId, u8),
    keys_request: Keys,
) -> Result<Vec<JobIdempotencyKey>, Problem> {
    if keys_request.keys.len() > BATCH_TASKS_MAX {
        return Err(Problem::invalid(format!("keys: the limit is {BATCH_TASKS_MAX}")));
    }
    let parse_key = |key: &JobIdempotencyKey| {
        let hash = Hash::try_from(&key.hash[..])
            .map_err(|_| Problem::invalid("hash: must be 16 bytes long"))?;
        Ok((
            KeyStatus { key: hash, is_held: key.held, at_ms: key.at_ms },
            partition_number(key.partition)?,
        ))
    };
    let local_partition = queue.partition(local_number);
    let keys =
        keys_request.keys.iter().map(parse_key).collect::<Result<Vec<_>, Problem>>()?.into_iter();
    let request = match keys_request.step() {
        Step::Point => {
            let keys = keys.map(|(status, preferred)| (status.key, preferred)).collect();
            JobRequest::LocateKeys(queue.namespace, queue.name, queue.version, local_number, keys)
        }
        Step::Find => {
            JobRequest::FindKeys(local_partition, keys.map(|(status, _)| status.key).collect())
        }
        Step::Recheck => JobRequest::RecheckPointers(
            local_partition,
            partition_number(keys_request.partition)?,
            keys.map(|(status, _)| status).collect(),
        ),
    };
    let location_to_proto = |location: KeyLocation| JobIdempotencyKey {
        partition: location.partition.into(),
        at_ms: location.until_ms,
        ..Default::default()
    };
    let status_to_proto = |status: KeyStatus| JobIdempotencyKey {
        held: status.is_held,
        at_ms: status.at_ms,
        ..job_key(status.key, 0)
    };
    Ok(match propose_and_wait(node, group, request).await? {
        JobReply::Located(results) => results.into_iter().map(location_to_proto).collect(),
        JobReply::Found(results) => results.into_iter().map(status_to_proto).collect(),
        _ => Vec::new(),
    })
}

/// Rechecks a shard's pointers that are due for a check. Pointers to an unreachable partition are
/// left for the next pass.
pub(super) async fn check_due(service: &Arc<JobService>, group: GroupId) -> Result<(), Problem> {
    let key_at = |at_ms| Key::job_range(group, JobPrefix::PointerChecks(at_ms)).0;
    let mut range = (key_at(0), key_at(service.node.clock.now_ms()));
    loop {
        let rows = blocking::in_place(|| {
            scan::<PointerCheckRow>(&service.node.store, &range, CHECK_BATCH_SIZE)
        })?;
        let Some((last, _)) = rows.last() else { return Ok(()) };
        range.0 = key_after(group, last);
        let owned_slots = service.node.proposer.slots().owned(group)?;
        let mut due_keys = BTreeMap::<_, Vec<Hash>>::new();
        for (key, PointerCheckRow { queue, owning_partition: owning_number, partition }) in rows {
            if let JobKey::PointerCheck(_, owning_partition, key) = key
                && owned_slots.contains(owning_partition.slot)
            {
                due_keys
                    .entry((owning_partition.namespace, queue, (owning_number, partition)))
                    .or_default()
                    .push(key);
            }
        }
        let checks: Vec<_> = due_keys
            .into_iter()
            .map(|((namespace, queue, route), keys)| {
                recheck_in_namespace(service, namespace, queue, route, keys)
            })
            .collect();
        let mut checks = futures::stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS_MAX);
        while let Some(result) = checks.next().await {
            if let Err(problem) = result {
                tracing::debug!(shard = %group, error = problem.text, "idempotency pointer check failed, will retry");
            }
        }
    }
}

async fn recheck_in_namespace(
    service: &Arc<JobService>,
    namespace: NamespaceId,
    queue: QueueName,
    route: (u8, u8),
    keys: Vec<Hash>,
) -> Result<(), Problem> {
    // The client and its roles are placeholders, because only the session's namespace is used.
    let (client, owner) = (ClientId::ADMIN.parse()?, Owner { client: ClientNumber(0), namespace });
    let session =
        Arc::new(Session::on_behalf_of(client, owner, Roles::default(), ClientLimits::default()));
    recheck(service, &session, &Queue::existing(&service.node, namespace, &queue)?, route, keys)
        .await
}

//! Lists the concurrency keys of a queue, and overrides their limits.

use std::cmp::Reverse;
use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::{AccessScope, GroupId, Permission};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::jobs::{ConcurrencyKeyRow, KeyKind, KeyOverrides};
use boomerang_schema::{StoreError, table};
use boomerang_shard::jobs::{JobReply, JobRequest, PutKey};
use boomerang_wire::peer::partition_request::Action;
use boomerang_wire::problems::Code;
use boomerang_wire::proto;
use boomerang_wire::proto::{
    ListQueueKeysRequest, ListQueueKeysResponse, PutQueueKeyRequest, PutQueueKeyResponse, QueueKey,
};
use futures::future::try_join_all;

use super::convert::KEY_BYTES_MAX;
use super::queues::Queue;
use super::state::propose_and_wait;
use super::submit::partition_of_key;
use super::waiting::blocked;
use crate::Service;
use crate::auth::sessions::Session;
use crate::common::check_field_size;
use crate::node::Node;
use crate::problem::Problem;
use crate::routing::pages::page_budget;
use crate::system_replica;

/// Maximum number of keys that a list examines per partition. Keys are indexed by *rank*, which
/// orders their backlogs only to within a factor of two. If more keys than this share a rank, the
/// list may miss the longest backlog.
const SCANNED_KEYS_MAX: usize = 10_000;
const REMOVAL_BATCH_SIZE: usize = 512;

async fn find_queue(
    node: &Node,
    session: &Arc<Session>,
    name: &str,
    key: &str,
) -> Result<Queue, Problem> {
    let name = name.parse()?;
    check_field_size("key", key.len(), KEY_BYTES_MAX)?;
    system_replica::catch_up(node).await?;
    Queue::existing(node, session.caller.owner.namespace, &name)
}

pub(crate) async fn put(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: PutQueueKeyRequest,
) -> Result<PutQueueKeyResponse, Problem> {
    let queue = find_queue(&service.node, session, &request.name, &request.key).await?;
    let number = partition_of_key(&request.key, queue.settings.partitions)
        .ok_or_else(|| Problem::invalid("key", "must not be empty"))?;
    let key = queue.call(&service.node, session, number, Action::PutKey(request)).await?.keys.pop();
    Ok(PutQueueKeyResponse { key, ..Default::default() })
}

pub(crate) async fn list(
    service: &Arc<Service>,
    session: &Arc<Session>,
    request: ListQueueKeysRequest,
) -> Result<ListQueueKeysResponse, Problem> {
    if matches!(session.caller.access_scope(Permission::Read), AccessScope::Own(_)) {
        let text = "the keys of a queue belong to all of its clients; use the role 'viewer'";
        return Err(Problem::new(Code::Unauthorized, text));
    }
    let queue = find_queue(&service.node, session, &request.name, &request.key).await?;
    let mut budget = page_budget(&service.node, request.limit);
    let key_partition = partition_of_key(&request.key, queue.settings.partitions);
    let mut keys = Vec::new();
    // One partition at a time, so that only two pages are in memory.
    for number in key_partition.map_or(0..queue.settings.partitions, |number| number..number + 1) {
        let action = Action::ListKeys(request.clone());
        keys.extend(queue.call(&service.node, session, number, action).await?.keys);
        keep_longest(&mut keys, budget.items);
    }
    let count = (0..).zip(&keys).take_while(|(count, key)| budget.admit(*count, *key)).count();
    keys.truncate(count);
    Ok(ListQueueKeysResponse { keys, ..Default::default() })
}

fn keep_longest(keys: &mut Vec<QueueKey>, limit: usize) {
    keys.sort_by(|a, b| (Reverse(a.pending), &a.key).cmp(&(Reverse(b.pending), &b.key)));
    keys.dedup_by(|a, b| a.key == b.key);
    keys.truncate(limit);
}

/// Handles [`put`] on the partition's leader.
pub(super) async fn store(
    service: &Service,
    session: &Session,
    queue: &Queue,
    (group, number): (GroupId, u8),
    request: PutQueueKeyRequest,
) -> Result<QueueKey, Problem> {
    let node = &service.node;
    let owner = session.caller.owner;
    let overrides =
        request.overrides.map(|proto::KeyOverrides { concurrency, rate_limit, paused }| {
            KeyOverrides { owner, concurrency, rate_limit, paused }
        });
    let hash = KeyKind::Concurrency.hash_key(&request.key).unwrap_or_default();
    let row = Key::concurrency_key(group, queue.partition(number), hash).read(&node.store)?;
    let mut _reservation = None;
    if overrides.is_some() && row.is_none_or(|row| row.overrides.is_none()) {
        let bytes = ConcurrencyKeyRow::COUNTED_BYTES;
        _reservation =
            Some(service.quotas.reserve_capacity(node, owner, 0, bytes).await.require_full()?);
    }
    let request = put_request(queue, number, request.key, overrides);
    let JobReply::Key(row) = propose_and_wait(node, group, request).await? else {
        unreachable!("unexpected reply to a change of a concurrency key")
    };
    Ok(to_proto(node, queue, row))
}

fn put_request(
    queue: &Queue,
    partition: u8,
    key: String,
    overrides: Option<KeyOverrides>,
) -> JobRequest {
    let Queue { namespace, version, .. } = *queue;
    let queue = queue.name.clone();
    JobRequest::PutKey(PutKey { namespace, queue, version, partition, key, overrides })
}

/// Removes the overrides of a partition whose queue is being deleted.
pub(super) async fn remove_overrides(
    node: &Node,
    queue: &Queue,
    (group, number): (GroupId, u8),
) -> Result<(), Problem> {
    let partition = queue.partition(number);
    // Without jobs, only the keys with overrides have a rank. A retry does not see the removed ones.
    let mut range = table::KeyBacklog::range(group).partition(partition);
    while !range.is_empty() {
        let rows = blocking::in_place(|| {
            let ranked = range.scan(&node.store, REMOVAL_BATCH_SIZE)?;
            let keys =
                ranked.iter().map(|(key, ())| Key::concurrency_key(group, partition, key.hash));
            RowKey::read_many(keys, &node.store)
        })?;
        let overridden = rows.into_iter().flatten().filter(|row| row.overrides.is_some());
        let requests = overridden.map(|row| put_request(queue, number, row.key, None));
        try_join_all(requests.map(|request| propose_and_wait(node, group, request))).await?;
    }
    Ok(())
}

/// Handles [`list`] on the partition's leader.
pub(super) fn read(
    node: &Node,
    queue: &Queue,
    (group, number): (GroupId, u8),
    request: &ListQueueKeysRequest,
) -> Result<Vec<QueueKey>, Problem> {
    let partition = queue.partition(number);
    let limit = page_budget(node, request.limit).items;
    let read_key = |hash| Key::concurrency_key(group, partition, hash).read(&node.store);
    let mut rows = Vec::new();
    if let Some(hash) = KeyKind::Concurrency.hash_key(&request.key) {
        rows.push(read_key(hash)?.unwrap_or_default());
        rows[0].key.clone_from(&request.key);
    } else {
        let mut ranked = table::KeyBacklog::range(group).partition(partition);
        let ranked = ranked.scan(&node.store, SCANNED_KEYS_MAX)?;
        // Keys of a later rank than the last one needed have shorter backlogs.
        let last = ranked.get(limit).filter(|_| !request.overridden);
        let rank_max = last.map_or(u32::MAX, |(key, ())| key.rank);
        let needed = ranked.iter().take_while(|(key, ())| key.rank <= rank_max);
        let found = needed.filter_map(|(key, ())| read_key(key.hash).transpose());
        rows = found.collect::<Result<_, StoreError>>()?;
        // Add some keys that have no rank, and so are not in that index.
        let mut all = table::ConcurrencyKey::range(group).partition(partition);
        let others = all.scan(&node.store, 2 * limit)?.into_iter().map(|(_, row)| row);
        rows.extend(others.filter(|row| row.rank().is_none()));
    }
    node.check_still_owned(group, partition.slot)?;
    rows.retain(|row| row.overrides.is_some() || !request.overridden);
    let mut keys = rows.into_iter().map(|row| to_proto(node, queue, row)).collect();
    keep_longest(&mut keys, limit);
    Ok(keys)
}

fn to_proto(node: &Node, queue: &Queue, row: ConcurrencyKeyRow) -> QueueKey {
    let block = row.block(queue.settings.key_limits(), node.clock.now_ms());
    QueueKey {
        waiting_on: block.map(|block| blocked(block, "key", &row.key)),
        key: row.key,
        pending: row.waiting,
        running: row.usage.running,
        overrides: row.overrides.map(|KeyOverrides { concurrency, rate_limit, paused, .. }| {
            proto::KeyOverrides { concurrency, rate_limit, paused }
        }),
    }
}

//! Manages the data keys, which encrypt webhook secrets at rest. See [`boomerang_schema::sealing`].
//!
//! The system shard's leader adds a data key once every node has a new key first in
//! `--secrets-key-file`, and activates it once every node has loaded it. No node therefore reads a
//! secret that it cannot decrypt. Until the first data key exists, secrets are stored unencrypted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_cluster::nodes::local_status;
use boomerang_cluster::status::find_group;
use boomerang_core::GroupId;
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::sealing::{SealingError, WrappedKeys, replace_sealed};
use boomerang_shard::{AdminAction, Administer, Request, Reseal};
use boomerang_wire::peer::NodeStatus;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{SecretsKeyStatus, SecretsResealed};
use bytes::Bytes;

use crate::audit::node_entry;
use crate::auth::authenticator::random_bytes;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// One log entry rewrites the rows of at most one page.
const PAGE_BYTES: usize = 256 * 1024;
/// How many pages one request reads in search of a secret.
const PAGES_MAX: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum SealingKeyError {
    #[error(transparent)]
    Sealing(#[from] SealingError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Loads the stored data keys, and fails if this node cannot unwrap them. Call this before accepting
/// clients.
pub(crate) async fn init(node: &Node) -> Result<(), SealingKeyError> {
    if let Some(keys) = read_keys(node)? {
        node.keyring.load(&keys)?;
    }
    let flushed = node.store.read_durable(&Key::access_meta())?.and_then(|meta| meta.sealing);
    node.cluster.durable_data_key().store(flushed.map_or(0, |keys| keys.active), Ordering::Relaxed);
    advance(node).await.map(drop)
}

/// Creates and activates data keys, until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    if node.keyring.fingerprints().is_empty() {
        return;
    }
    let mut logged = Ok(None);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let outcome = async {
            flush_active_key(&node).await?;
            advance(&node).await
        };
        let outcome = outcome.await.map_err(|error| error.to_string());
        match &outcome {
            _ if outcome == logged => {}
            Ok(None) => {}
            Ok(Some(waiting_for)) => tracing::info!(waiting_for, "secrets key is not in use yet"),
            Err(error) => tracing::error!(error, "cannot rotate the secrets key"),
        }
        logged = outcome;
    }
}

/// A node unwraps the keys in its flushed state when it starts. It therefore needs the old operator
/// key until it has flushed the new ones, and reports the active key only then.
async fn flush_active_key(node: &Node) -> Result<(), StoreError> {
    let (_, active) = node.keyring.data_keys();
    let durable = node.cluster.durable_data_key();
    if durable.load(Ordering::Relaxed) != active {
        let store = node.store.clone();
        let Ok(flushed) = blocking::spawn(move || store.flush_state(true)).await else {
            return Ok(());
        };
        flushed?;
        durable.store(active, Ordering::Relaxed);
    }
    Ok(())
}

fn read_keys(node: &Node) -> Result<Option<WrappedKeys>, StoreError> {
    Ok(Key::access_meta().read(&node.store)?.and_then(|meta| meta.sealing))
}

/// The last status of every node, however old. A node that has never responded has an empty one.
fn last_statuses(node: &Node) -> BTreeMap<u64, NodeStatus> {
    let cluster = &node.cluster;
    let last = |node_id| cluster.status(node_id).map(|peer| (*peer.status).clone());
    let peers = cluster.nodes().into_iter().map(|peer| peer.node_id);
    let own = (cluster.node_id(), local_status(cluster, &*node.clock));
    peers.map(|node_id| (node_id, last(node_id).unwrap_or_default())).chain([own]).collect()
}

/// Names a node that does not have `key` first in its file.
fn node_without_key(node: &Node, key: &str) -> Option<String> {
    let has_key =
        |status: &NodeStatus| status.sealing_keys.first().is_some_and(|first| first == key);
    let (id, _) = last_statuses(node).into_iter().find(|(_, status)| !has_key(status))?;
    Some(format!("node {id} to run with key {key} on the first line of --secrets-key-file"))
}

/// Names a node for which `number_of` is below `number`. A drained node needs no data key.
fn node_behind(node: &Node, number: u32, number_of: fn(&NodeStatus) -> u32) -> Option<String> {
    let table = node.cluster.table();
    let is_drained = |id: u64, status: &NodeStatus| {
        find_group(status, GroupId::SYSTEM).is_none()
            && table.values().all(|row| row.replica_on(id).is_none())
    };
    let mut statuses = last_statuses(node).into_iter();
    let (id, _) =
        statuses.find(|(id, status)| number_of(status) < number && !is_drained(*id, status))?;
    Some(format!("node {id} to receive the new data key"))
}

/// Takes the next step of a rotation, if this node leads the system shard. Returns what the step
/// waits for, if anything.
async fn advance(node: &Node) -> Result<Option<String>, SealingKeyError> {
    if !node.router.is_single_node() && node.router.leads(GroupId::SYSTEM).is_none() {
        return Ok(None);
    }
    let current = read_keys(node)?;
    let random = || random_bytes(32).try_into().expect("32 bytes were requested");
    let (next, waiting_for) = match (node.keyring.rotate(current.as_ref(), random)?, &current) {
        (Some(next), _) => {
            let waiting_for = node_without_key(node, &next.wrapped_by.to_string());
            (next, waiting_for)
        }
        (None, Some(keys)) if keys.active < keys.count => {
            let mut next = keys.clone();
            next.active = keys.count;
            (next, node_behind(node, keys.count, |status| status.data_keys))
        }
        (None, _) => return Ok(None),
    };
    if waiting_for.is_some() {
        return Ok(waiting_for);
    }
    let state = if next.active == next.count { "encrypts webhook secrets" } else { "was added" };
    let entry =
        node_entry("sealing.key", next.wrapped_by, format!("data key {} {state}", next.count));
    let request = Request::Administer(Box::new(Administer {
        action: AdminAction::PutSealing(next, current.map(|keys| keys.wrapped_by)),
        entry,
        admin_namespace: None,
        authority: None,
    }));
    let stored = node.proposer.submit_and_wait(GroupId::SYSTEM, Proposal::Plain(request)).await;
    Ok(stored.err().map(|error| format!("the system shard to store it: {error}")))
}

/// Runs on the leader of the system shard.
pub(crate) fn status(node: &Node) -> Result<SecretsKeyStatus, Problem> {
    let keys = read_keys(node)?;
    let key = keys.as_ref().map(|keys| keys.wrapped_by.to_string()).unwrap_or_default();
    let statuses = last_statuses(node);
    let in_files = statuses.values().flat_map(|status| &status.sealing_keys);
    let other_keys = BTreeSet::from_iter(in_files.filter(|other| **other != key).cloned());
    let retired =
        Vec::from_iter(keys.iter().flat_map(|keys| &keys.retired).map(ToString::to_string));
    let (retired_keys, unused_keys) = other_keys.into_iter().partition(|key| retired.contains(key));
    let mut newest = statuses.values().filter_map(|status| status.sealing_keys.first());
    let waiting_for = match newest.find(|newest| **newest != key) {
        Some(new_key) => node_without_key(node, new_key).or(Some("a new data key".to_owned())),
        None => keys.and_then(|keys| {
            node_behind(node, keys.count, |status| status.data_keys)
                .or_else(|| node_behind(node, keys.count, |status| status.active_data_key))
        }),
    };
    let waiting_for = waiting_for.unwrap_or_default();
    Ok(SecretsKeyStatus { key, retired_keys, unused_keys, waiting_for })
}

/// Reads the rows of `group` from `cursor` on, up to the first page that has secrets under an earlier
/// data key, and seals those again. It reads every kind of row, so that none can be forgotten.
pub(crate) async fn reseal(
    node: &Arc<Node>,
    session: &Arc<Session>,
    group: GroupId,
    cursor: Bytes,
) -> Result<SecretsResealed, Problem> {
    // Rows that migrate to a shard that is already done would be missed.
    let slots = Key::slots().read(&node.store)?;
    if slots.is_some_and(|row| row.is_rebalancing()) {
        let text = "slots are migrating between shards; retry after the rebalance";
        return Err(Problem::new(Code::Conflict, text));
    }
    let find = move |node: &Node, _: &Session| Ok(find_old_secrets(node, group, cursor)?);
    let (reseal, next) = node.read_page(session.clone(), find).await?;
    let rows = reseal.keys.len() as u64;
    if rows > 0 {
        let proposal = Proposal::Plain(Request::Reseal(Box::new(reseal)));
        node.proposer.submit_and_wait(group, proposal).await?;
    }
    Ok(SecretsResealed { rows, next })
}

/// A cursor is a key without its group. The one that is returned is empty at the end of the group.
fn find_old_secrets(
    node: &Node,
    group: GroupId,
    mut cursor: Bytes,
) -> Result<(Reseal, Bytes), StoreError> {
    let (first, until) = Key::group_range(group);
    let group_bytes = first.as_ref().len();
    let snapshot = node.store.snapshot();
    let mut reseal = Reseal::default();
    for _ in 0..PAGES_MAX {
        let page = snapshot.page(&first.join(&cursor), &until, PAGE_BYTES)?;
        for (key, value) in page.decode() {
            let replace = |old: &str| {
                let new = reseal.texts.get(old).cloned().or_else(|| node.keyring.reseal(old))?;
                reseal.texts.insert(old.to_owned(), new.clone());
                Some(new)
            };
            if replace_sealed(value, replace).is_some() {
                reseal.keys.push(Bytes::copy_from_slice(&key[group_bytes..]));
            }
        }
        // Appending a zero byte gives the first key after the page.
        let after = |last: Vec<u8>| [&last[group_bytes..], &[0]].concat().into();
        cursor = page.resume_after.map(after).unwrap_or_default();
        if cursor.is_empty() || !reseal.keys.is_empty() {
            break;
        }
    }
    Ok((reseal, cursor))
}

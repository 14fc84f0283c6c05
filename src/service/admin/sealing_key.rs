//! The key that webhook secrets are sealed with: who leads group 0 makes it when operators have given theirs to every node, and
//! wraps it anew when they give a newer one. Until then secrets are stored as they are, so that no node meets one that it
//! cannot open.

use std::sync::Arc;
use std::time::Duration;

use boomerang_dispatch::propose::Ask;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::AccessMetaRow;
use boomerang_schema::sealing::{KeyName, SealingError};
use boomerang_shard::{Act, Administer, Request};
use boomerang_task::GroupId;

use crate::audit::done_by_node;
use crate::auth::authenticator::random_bytes;
use crate::node::Node;

const LOOK_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SealingKeyError {
    #[error(transparent)]
    Sealing(#[from] SealingError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Before anybody is let in: this node must be able to open what there is.
pub(crate) async fn begin(node: &Node) -> Result<(), SealingKeyError> {
    if let Some(key) = stored(node)?.sealing {
        node.keyring.learn(&key)?;
    }
    renew(node).await
}

/// As long as the node runs.
pub(crate) async fn run(node: Arc<Node>) {
    if node.keyring.names().is_empty() {
        return;
    }
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        if let Err(error) = renew(&node).await {
            tracing::error!(%error, "the key that webhook secrets are sealed with stays as it is");
        }
    }
}

fn stored(node: &Node) -> Result<AccessMetaRow, StoreError> {
    Ok(get_row(&node.store, &Key::access_meta())?.unwrap_or_default())
}

async fn renew(node: &Node) -> Result<(), SealingKeyError> {
    let leads = node.router.is_alone() || node.router.leads(GroupId::CLUSTER).is_some();
    let Some(newest) = node.keyring.names().first().copied().filter(|_| leads) else { return Ok(()) };
    let known = stored(node)?.sealing;
    let random = || random_bytes(32).try_into().expect("as many as were asked for");
    let Some(wrapped) = node.keyring.wrap_anew(known.as_ref(), random)? else { return Ok(()) };
    if !all_have(node, newest) {
        tracing::info!(key = %newest, "not every node has this key of --secrets-key-file yet; it is not used until then");
        return Ok(());
    }
    let act = Act::PutSealing(wrapped, known.map(|key| key.by));
    let entry = done_by_node("sealing.key", newest, "webhook secrets are sealed");
    let request = Request::Administer(Box::new(Administer { act, entry, within: None }));
    if let Err(refused) = node.proposer.ask(GroupId::CLUSTER, Ask::Plain(request)).await {
        tracing::warn!(%refused, "the key that webhook secrets are sealed with could not be stored; trying again");
    }
    Ok(())
}

fn all_have(node: &Node, key: KeyName) -> bool {
    let (cluster, key) = (&node.cluster, key.to_string());
    let others = cluster.nodes().into_iter().filter(|node| node.node_id != cluster.node_id());
    others
        .into_iter()
        .all(|node| cluster.status(node.node_id).is_some_and(|heard| heard.status.sealing_keys.contains(&key)))
}

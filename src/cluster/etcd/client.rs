//! Connects to etcd, and reads and writes the keys of one cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use boomerang_core::JitteredBackoff;
use etcd_client::{Client, Compare, CompareOp, ConnectOptions, GetOptions, KeyValue, Txn, TxnOp};
use futures::stream::{FuturesUnordered, StreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use super::access::Access;
use super::view::{KeyChange, Keys, Versioned, View};
use crate::error::{ETCD_TIMEOUT, EtcdError};

/// Interval between keepalive pings. etcd closes connections that ping more often than every five
/// seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(6);
/// How long the last healthy endpoint is tried by itself, before all others are tried too.
const HEAD_START: Duration = Duration::from_millis(200);
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(3);

/// The etcd endpoints, credentials and this cluster's key names. Cheap to clone.
#[derive(Clone)]
pub struct EtcdConnector {
    endpoints: Arc<Vec<String>>,
    /// The index of the endpoint that was last found healthy.
    preferred: Arc<AtomicUsize>,
    access: Arc<Access>,
    pub keys: Keys,
}

impl EtcdConnector {
    pub fn new(endpoints: Vec<String>, access: Access, cluster: &str) -> Self {
        Self {
            endpoints: Arc::new(endpoints),
            preferred: Arc::default(),
            access: Arc::new(access),
            keys: Keys::new(cluster),
        }
    }

    /// Returns a client of one healthy etcd member. The client never switches to another member, so
    /// the caller must connect again after an error.
    pub(crate) async fn connect(&self) -> Result<EtcdClient, EtcdError> {
        let preferred = self.preferred.load(Ordering::Relaxed);
        let mut attempts = FuturesUnordered::new();
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            attempts.push(async move {
                if index != preferred {
                    sleep(HEAD_START).await;
                }
                (index, Box::pin(self.connect_to(endpoint)).await)
            });
        }
        let mut last_error = EtcdError::Timeout;
        while let Some((index, result)) = attempts.next().await {
            match result {
                Ok(client) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(client);
                }
                // A frozen member must not hide the error of the others, such as a wrong password.
                Err(EtcdError::Timeout) => {}
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    async fn connect_to(&self, endpoint: &str) -> Result<EtcdClient, EtcdError> {
        let options = ConnectOptions::new()
            .with_connect_timeout(ETCD_TIMEOUT)
            .with_keep_alive(KEEPALIVE_INTERVAL, ETCD_TIMEOUT)
            .with_keep_alive_while_idle(true)
            // Make a partitioned etcd member return an error instead of stale data.
            .with_require_leader(true);
        let options = self.access.apply_to(options);
        let endpoints = [endpoint.to_owned()];
        let raw = with_timeout(Client::connect(endpoints, Some(options))).await?;
        let mut client = EtcdClient { raw, keys: self.keys.clone() };
        client.check_member().await?;
        Ok(client)
    }
}

/// A connection to one etcd member. Every request has a timeout.
#[derive(Clone)]
pub(crate) struct EtcdClient {
    /// Pass its calls to [`with_timeout`].
    pub raw: Client,
    keys: Keys,
}

impl EtcdClient {
    /// Does a linearizable read, which succeeds only if the member is in contact with a quorum. The
    /// key is one of the cluster's, because the etcd user may have no access to others.
    pub async fn check_member(&mut self) -> Result<(), EtcdError> {
        self.get(self.keys.config()).await.map(drop)
    }

    pub async fn get(&mut self, key: String) -> Result<Option<KeyValue>, EtcdError> {
        Ok(with_timeout(self.raw.get(key, None)).await?.take_kvs().pop())
    }

    pub async fn read<T: DeserializeOwned>(
        &mut self,
        key: String,
    ) -> Result<Option<Versioned<T>>, EtcdError> {
        let Some(kv) = self.get(key.clone()).await? else { return Ok(None) };
        let value = serde_json::from_slice(kv.value())
            .map_err(|error| EtcdError::Failed(format!("cannot parse key {key}: {error}")))?;
        Ok(Some(Versioned {
            value,
            create_revision: kv.create_revision(),
            mod_revision: kv.mod_revision(),
        }))
    }

    /// A view of the keys that start with `prefix`.
    pub async fn view(&mut self, prefix: &str) -> Result<View, EtcdError> {
        let options = GetOptions::new().with_prefix();
        let response = with_timeout(self.raw.get(prefix, Some(options))).await?;
        let revision = response.header().map_or(0, |header| header.revision());
        let mut view = View { read_revision: revision, ..View::default() };
        for kv in response.kvs() {
            view.apply(&self.keys, &key_change(kv, true));
        }
        Ok(view)
    }

    /// Applies `writes` if all `conditions` hold. Returns the new revision, or `None` if they do
    /// not.
    pub async fn commit(
        &mut self,
        conditions: impl Into<Vec<Compare>>,
        writes: impl Into<Vec<TxnOp>>,
    ) -> Result<Option<i64>, EtcdError> {
        let txn = Txn::new().when(conditions).and_then(writes);
        let response = with_timeout(self.raw.txn(txn)).await?;
        Ok(response.succeeded().then(|| response.header().map_or(0, |header| header.revision())))
    }

    /// Frees a node ID. Returns false if a node is registered under it.
    pub async fn forget_node(&mut self, node_id: u64) -> Result<bool, EtcdError> {
        let keys = &self.keys;
        let deletes = [keys.id(node_id), keys.drain(node_id)].map(|key| TxnOp::delete(key, None));
        Ok(self.commit([absent(keys.node(node_id))], deletes).await?.is_some())
    }
}

pub(super) fn key_change(kv: &KeyValue, exists: bool) -> KeyChange<'_> {
    KeyChange {
        key: kv.key(),
        value: exists.then(|| kv.value()),
        create_revision: kv.create_revision(),
        mod_revision: kv.mod_revision(),
    }
}

/// Awaits an etcd call with a timeout. The call is boxed, because etcd's futures are large and
/// would bloat the caller's future.
pub(crate) async fn with_timeout<T>(
    call: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, EtcdError> {
    Ok(timeout(ETCD_TIMEOUT, Box::pin(call)).await.map_err(|_| EtcdError::Timeout)??)
}

pub(crate) fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value serializes to JSON")
}

pub(crate) fn put(key: String, value: &impl Serialize) -> TxnOp {
    TxnOp::put(key, to_json(value), None)
}

/// Transaction condition: the key does not exist.
pub(crate) fn absent(key: String) -> Compare {
    Compare::create_revision(key, CompareOp::Equal, 0)
}

/// Transaction condition: the key was last modified at the given revision. The revision of a
/// missing key compares as 0.
pub(crate) fn unchanged(key: String, revision: i64) -> Compare {
    Compare::mod_revision(key, CompareOp::Equal, revision)
}

/// Backoff between retries. It is jittered, because an etcd outage hits all nodes at once and their
/// retries should not coincide.
pub(crate) const fn backoff() -> JitteredBackoff {
    JitteredBackoff::new(BACKOFF_MIN, BACKOFF_MAX)
}

pub(crate) async fn sleep_backoff(backoff: &mut JitteredBackoff) {
    sleep(backoff.next(rand::random())).await;
}

//! Looks up clients, API keys and namespaces in the local replica of the system shard.

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_core::locks::Mutex;
use boomerang_core::{
    AccessScope, ClientId, ClientNumber, ClientRef, InstantMs, NamespaceId, NamespaceName, Owner,
    Permission,
};
use boomerang_dispatch::failure_log::NamespaceNames;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{ApiKeyRow, ClientRow, NamespaceRetry, NamespaceRow};
use boomerang_schema::table;
use boomerang_shard::api_key_expiry;
use boomerang_store::Store;
use tokio::time::Instant;

use super::authenticator::OPEN_MODE_ISSUER;
use super::fingerprint::Fingerprint;
use super::sessions::Session;
use crate::problem::Problem;

/// How long a node may use a namespace's old retry defaults after another node has changed them.
const RETRY_CACHE_LIFETIME: Duration = Duration::from_secs(1);

pub struct Directory {
    store: Store,
    namespace_names: NamespaceNames,
    /// The retry defaults of all namespaces, and when they were read.
    retries: Mutex<Option<(Instant, BTreeMap<NamespaceId, NamespaceRetry>)>>,
}

impl Directory {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            namespace_names: NamespaceNames::new(store.clone()),
            store,
            retries: Mutex::default(),
        }
    }

    /// A namespace's own retry defaults. They are cached, because most new tasks need them.
    pub(crate) fn retry(&self, id: NamespaceId) -> Result<NamespaceRetry, StoreError> {
        if let Some((read_at, retries)) = &*self.retries.lock()
            && read_at.elapsed() < RETRY_CACHE_LIFETIME
        {
            return Ok(retries.get(&id).copied().unwrap_or_default());
        }
        let retries: BTreeMap<_, _> =
            self.namespaces()?.into_values().map(|row| (row.id, row.retry)).collect();
        let retry = retries.get(&id).copied().unwrap_or_default();
        *self.retries.lock() = Some((Instant::now(), retries));
        Ok(retry)
    }

    pub(crate) fn clear_retry_cache(&self) {
        *self.retries.lock() = None;
    }

    /// Whether this replica lacks the client or the API key as they were when `session` was opened.
    pub(crate) fn is_revoked(
        &self,
        session: &Session,
        now_ms: InstantMs,
    ) -> Result<bool, StoreError> {
        let Some(fingerprint) = session.fingerprint else { return Ok(false) };
        if let Some(key_id) = &session.key_id
            && self.key(key_id)?.is_none_or(|key| api_key_expiry(&key) <= now_ms)
        {
            return Ok(true);
        }
        Ok(self.client(&session.caller.client)?.as_ref().map(Fingerprint::of) != Some(fingerprint))
    }

    /// The name of a namespace, for a log line.
    pub(crate) fn namespace_label(&self, id: NamespaceId) -> String {
        self.namespace_names.get(id)
    }

    pub fn client(&self, client: &ClientId) -> Result<Option<ClientRow>, StoreError> {
        Key::client(client.as_str()).read(&self.store)
    }

    pub fn key(&self, key_id: &str) -> Result<Option<ApiKeyRow>, StoreError> {
        Key::api_key(key_id).read(&self.store)
    }

    /// Resolves a client name to its number. An unregistered name gets a derived number, because
    /// unregistered clients can own tasks when authentication is disabled.
    pub fn number(&self, client: &ClientId) -> Result<ClientNumber, StoreError> {
        let row = self.client(client)?;
        Ok(row.map_or_else(
            || ClientNumber::for_unregistered(OPEN_MODE_ISSUER, client),
            |row| row.number,
        ))
    }

    /// Resolves a namespace name. The default namespace exists even without a row.
    pub fn namespace(&self, name: &NamespaceName) -> Result<Option<NamespaceId>, StoreError> {
        if name.as_str() == NamespaceName::DEFAULT {
            return Ok(Some(NamespaceId::DEFAULT));
        }
        let row = Key::namespace(name).read(&self.store)?;
        Ok(row.map(|row| row.id))
    }

    /// All namespaces, including the default one.
    pub fn namespaces(&self) -> Result<BTreeMap<NamespaceName, NamespaceRow>, StoreError> {
        let default = NamespaceRow {
            id: NamespaceId::DEFAULT,
            note: String::new(),
            since_ms: 0,
            retry: NamespaceRetry::default(),
            callback_allow: Vec::new(),
            is_suspended: false,
        };
        let mut namespaces = BTreeMap::from([(NamespaceName::default(), default)]);
        let stored = table::Namespace::range().all_rows(&self.store)?;
        namespaces.extend(stored.into_iter().map(|(key, row)| (key.name, row)));
        Ok(namespaces)
    }

    /// Resolves a request's client filter to the objects that the request covers. `client` is a
    /// name, a number like `#17`, or empty for every object on which the caller has `permission`.
    pub(crate) fn scope(
        &self,
        session: &Session,
        client: &str,
        permission: Permission,
    ) -> Result<AccessScope, Problem> {
        let caller = &session.caller;
        let access_scope = caller.access_scope(permission);
        if client.is_empty() {
            return Ok(access_scope);
        }
        if client == caller.client.as_str() {
            return Ok(AccessScope::Own(caller.owner));
        }
        if access_scope == AccessScope::Own(caller.owner) {
            let text = format!("client '{}' may only access its own objects", caller.client);
            return Err(Problem::unauthorized(text));
        }
        let number = match client.parse()? {
            ClientRef::Number(number) => number,
            ClientRef::Name(name) => self.number(&name)?,
        };
        Ok(AccessScope::Own(Owner { client: number, namespace: caller.owner.namespace }))
    }
}

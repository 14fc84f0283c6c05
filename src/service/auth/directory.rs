//! Looks up clients, API keys and namespaces in the local replica of group 0.

use std::collections::BTreeMap;

use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{ApiKeyRow, ClientRow, NamespaceRow};
use boomerang_schema::{StoreError, codec};
use boomerang_store::Store;
use boomerang_task::{ClientId, ClientNumber, ClientRef, NamespaceId, NamespaceName, Owner, Reach, Right};

use super::authenticator::OPEN;
use super::sessions::Session;
use crate::problem::Problem;

const NAMESPACES_PER_READ: usize = 256;

pub struct Directory {
    store: Store,
}

impl Directory {
    pub(crate) fn new(store: Store) -> Self {
        Self { store }
    }

    /// What is stored about a client now.
    pub fn client(&self, client: &ClientId) -> Result<Option<ClientRow>, StoreError> {
        get_row(&self.store, &Key::client(client.as_str()))
    }

    /// What is stored about an API key now.
    pub fn key(&self, key_id: &str) -> Result<Option<ApiKeyRow>, StoreError> {
        get_row(&self.store, &Key::api_key(key_id))
    }

    /// The number of whoever is called that. Where every name is welcome, somebody need not be registered to have tasks.
    pub fn number(&self, client: &ClientId) -> Result<ClientNumber, StoreError> {
        let row = self.client(client)?;
        Ok(row.map_or_else(|| ClientNumber::of_unregistered(OPEN, client), |row| row.number))
    }

    /// A namespace that somebody names.
    pub fn namespace(&self, name: &NamespaceName) -> Result<Option<NamespaceId>, StoreError> {
        if name.as_str() == NamespaceName::DEFAULT {
            return Ok(Some(NamespaceId::DEFAULT));
        }
        let row: Option<NamespaceRow> = get_row(&self.store, &Key::namespace(name))?;
        Ok(row.map(|row| row.id))
    }

    /// All namespaces: what they are called, and what is stored of them.
    pub fn namespaces(&self) -> Result<BTreeMap<NamespaceName, NamespaceRow>, StoreError> {
        let default = NamespaceRow { id: NamespaceId::DEFAULT, note: String::new(), since_ms: 0, notices: None };
        let mut found = BTreeMap::from([(NamespaceName::default(), default)]);
        let (mut from, until) = Key::namespace_range();
        loop {
            let rows = self.store.scan_state(&from, &until, NAMESPACES_PER_READ)?;
            for (key, value) in &rows {
                let Some((_, Parsed::Namespace(name))) = parse_state(key) else {
                    return Err(StoreError::damaged("a namespace", "its key is not one"));
                };
                let name = name.parse().map_err(|_| StoreError::damaged("a namespace", "its name is none"))?;
                found.insert(name, codec::decode(value)?);
            }
            match rows.last() {
                Some((last, _)) if rows.len() == NAMESPACES_PER_READ => {
                    from = Key::from_stored(last.clone()).join(&[0])
                }
                _ => return Ok(found),
            }
        }
    }

    /// The scope of a list: `client` is a name, a number like `#17`, or empty for all that the
    /// caller may see.
    pub(crate) fn scope(&self, session: &Session, client: &str, right: Right) -> Result<Reach, Problem> {
        let caller = &session.caller;
        let reach = caller.reach(right);
        if client.is_empty() {
            return Ok(reach);
        }
        if client == caller.client.as_str() {
            return Ok(Reach::Own(caller.owner));
        }
        if reach == Reach::Own(caller.owner) {
            let text = format!("client '{}' sees only what it has registered itself", caller.client);
            return Err(Problem::unauthorized(text));
        }
        let number = match client.parse()? {
            ClientRef::Number(number) => number,
            ClientRef::Name(name) => self.number(&name)?,
        };
        Ok(Reach::Own(Owner { client: number, namespace: caller.owner.namespace }))
    }
}

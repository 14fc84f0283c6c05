//! Who may use the cluster, and what was done about that. Only in group 0. Touches: client, api key, namespace, audit, access
//! meta, logouts.

use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::logouts::LogoutsRow;
use boomerang_schema::rows::{AccessMetaRow, ApiKeyRow, AuditRow, ClientRow, NamespaceRow, QuotaRow};
use boomerang_task::{ClientId, ClientNumber, Grants, GroupId, InstantMs, NamespaceId, NamespaceName};

use crate::command::{Act, Administer, PutApiKey, PutClient, Seen};
use crate::{Effect, Reply, Shard};

/// Entries of the audit log that one request forgets.
const FORGOTTEN_AT_ONCE_MAX: u64 = 10_000;

impl Shard<'_, '_> {
    pub(crate) fn administer(&mut self, administer: Administer) -> Result<Reply, StoreError> {
        assert_eq!(self.group, GroupId::CLUSTER, "clients live in the cluster's group");
        let Administer { act, mut entry, within } = administer;
        let mut meta = self.access_meta()?;
        let reply = match act {
            Act::PutClient(put) => self.put_client(put, within, &mut meta, &mut entry)?,
            Act::RemoveClient(client, number) => self.remove_client(&client, number, within)?,
            Act::PutApiKey(put) => self.put_api_key(put, within)?,
            Act::RemoveApiKey(key_id) => self.remove_api_key(&key_id, within)?,
            Act::PutNamespace(name, note) => self.put_namespace(&name, note, &mut meta)?,
            Act::Upgrade(format) => {
                self.meta.format = self.meta.format.max(format);
                Reply::Stored
            }
            Act::Calendar(act) => self.change_calendar(act)?,
            Act::Spread(shards, began_with) => self.spread(shards, began_with)?,
            Act::PutQuota(of, quota) => {
                match quota.is_none() {
                    true => self.rows.delete(Key::quota(of)),
                    false => self.rows.put(Key::quota(of), &QuotaRow(quota)),
                }
                self.effects.push(Effect::QuotasChanged);
                Reply::Stored
            }
            Act::PutNotices(name, notices) => {
                let known: Option<NamespaceRow> = self.rows.get(&Key::namespace(&name))?;
                let Some(row) = known else { return Ok(Reply::NotFound) };
                self.rows.put(Key::namespace(&name), &NamespaceRow { notices, ..row });
                Reply::Stored
            }
            // Somebody else was first.
            Act::PutSealing(_, known) if meta.sealing.as_ref().map(|key| key.by) != known => Reply::Exists,
            Act::PutSealing(key, _) => {
                meta.sealing = Some(key);
                self.effects.push(Effect::SealingChanged);
                Reply::Stored
            }
        };
        if reply == Reply::Stored {
            let at_ms = self.meta.now_ms;
            self.put_audit(AuditRow { at_ms, ..entry }, &mut meta);
        }
        self.rows.put(Key::access_meta(), &meta);
        Ok(reply)
    }

    fn access_meta(&self) -> Result<AccessMetaRow, StoreError> {
        Ok(self.rows.get(&Key::access_meta())?.unwrap_or_default())
    }

    fn client(&self, client: &ClientId) -> Result<Option<ClientRow>, StoreError> {
        self.rows.get(&Key::client(client.as_str()))
    }

    /// An existing client keeps its number and creation time. It keeps its API keys unless
    /// [`leaves_namespace`] applies; the audit entry then lists the revoked keys.
    fn put_client(
        &mut self,
        put: PutClient,
        within: Option<NamespaceId>,
        meta: &mut AccessMetaRow,
        entry: &mut AuditRow,
    ) -> Result<Reply, StoreError> {
        let PutClient { client, password_hash, grants, policy, limits, first } = put;
        let known = self.client(&client)?;
        if known.is_some() && first.is_some() {
            return Ok(Reply::Exists);
        }
        if known.as_ref().is_some_and(|row| is_out_of_reach(row, within)) {
            return Ok(Reply::OutOfReach);
        }
        if let Some(secret) = first {
            meta.secret = secret;
        }
        let (number, since_ms, api_keys) = match known {
            Some(row) if !row.api_keys.is_empty() && leaves_namespace(&row.grants, &grants) => {
                entry.note = format!("{}; revoked API keys: {}", entry.note, row.api_keys.join(", "));
                for key_id in row.api_keys {
                    self.rows.delete(Key::api_key(&key_id));
                    self.effects.push(Effect::KeyChanged { key_id });
                }
                (row.number, row.since_ms, Vec::new())
            }
            Some(row) => (row.number, row.since_ms, row.api_keys),
            None => {
                meta.last_client.0 += 1;
                (meta.last_client, self.meta.now_ms, Vec::new())
            }
        };
        let row = ClientRow { number, password_hash, grants, policy, limits, since_ms, api_keys };
        self.rows.put(Key::client(client.as_str()), &row);
        self.effects.push(Effect::ClientChanged { client });
        Ok(Reply::Stored)
    }

    /// Its keys go with it; its tasks stay and fire.
    fn remove_client(
        &mut self,
        client: &ClientId,
        number: ClientNumber,
        within: Option<NamespaceId>,
    ) -> Result<Reply, StoreError> {
        let Some(row) = self.client(client)?.filter(|row| row.number == number) else { return Ok(Reply::NotFound) };
        if is_out_of_reach(&row, within) {
            return Ok(Reply::OutOfReach);
        }
        for key_id in &row.api_keys {
            self.rows.delete(Key::api_key(key_id));
        }
        self.rows.delete(Key::client(client.as_str()));
        let (from, until) = Key::quota_range_of(number);
        self.rows.delete_range(from, until);
        self.effects.push(Effect::QuotasChanged);
        self.effects.push(Effect::ClientChanged { client: client.clone() });
        Ok(Reply::Stored)
    }

    fn put_api_key(&mut self, put: PutApiKey, within: Option<NamespaceId>) -> Result<Reply, StoreError> {
        let Some(mut row) = self.client(&put.client)? else { return Ok(Reply::NotFound) };
        if is_out_of_reach(&row, within) {
            return Ok(Reply::OutOfReach);
        }
        if let Some((old, until_ms)) = &put.replaces {
            let known = self.api_key(old)?.filter(|key| key.client == put.client);
            let Some(key) = known else { return Ok(Reply::NotFound) };
            let until_ms = key.expires_ms.map_or(*until_ms, |expires_ms| expires_ms.min(*until_ms));
            self.rows.put(Key::api_key(old), &ApiKeyRow { expires_ms: Some(until_ms), ..key });
            self.effects.push(Effect::KeyChanged { key_id: old.clone() });
        }
        // Whoever makes keys that end by themselves does not gather them.
        let now_ms = self.meta.now_ms;
        let mut left = Vec::with_capacity(row.api_keys.len() + 1);
        for key_id in row.api_keys {
            if self.api_key(&key_id)?.is_some_and(|key| key_ends(&key) > now_ms) {
                left.push(key_id);
            } else {
                self.rows.delete(Key::api_key(&key_id));
            }
        }
        left.push(put.key_id.clone());
        row.api_keys = left;
        self.rows.put(Key::client(put.client.as_str()), &row);
        self.rows.put(Key::api_key(&put.key_id.clone()), &put.row(self.meta.now_ms));
        Ok(Reply::Stored)
    }

    fn api_key(&self, key_id: &str) -> Result<Option<ApiKeyRow>, StoreError> {
        self.rows.get(&Key::api_key(key_id))
    }

    fn remove_api_key(&mut self, key_id: &str, within: Option<NamespaceId>) -> Result<Reply, StoreError> {
        let Some(found) = self.api_key(key_id)? else { return Ok(Reply::NotFound) };
        if let Some(mut row) = self.client(&found.client)? {
            if is_out_of_reach(&row, within) {
                return Ok(Reply::OutOfReach);
            }
            row.api_keys.retain(|known| known != key_id);
            self.rows.put(Key::client(found.client.as_str()), &row);
        }
        self.rows.delete(Key::api_key(key_id));
        self.effects.push(Effect::KeyChanged { key_id: key_id.to_owned() });
        Ok(Reply::Stored)
    }

    /// One that is there gets another note, and keeps its number.
    fn put_namespace(
        &mut self,
        name: &NamespaceName,
        note: String,
        meta: &mut AccessMetaRow,
    ) -> Result<Reply, StoreError> {
        let known: Option<NamespaceRow> = self.rows.get(&Key::namespace(name))?;
        let row = match known {
            Some(row) => NamespaceRow { note, ..row },
            None if name.as_str() == NamespaceName::DEFAULT => {
                NamespaceRow { id: NamespaceId::DEFAULT, note, since_ms: self.meta.now_ms, notices: None }
            }
            None => {
                meta.last_namespace.0 += 1;
                NamespaceRow { id: meta.last_namespace, note, since_ms: self.meta.now_ms, notices: None }
            }
        };
        self.rows.put(Key::namespace(name), &row);
        Ok(Reply::Stored)
    }

    pub(crate) fn log_out(&mut self, client: ClientNumber, began_ms: InstantMs, id: u64) -> Result<Reply, StoreError> {
        let mut row: LogoutsRow = self.rows.get(&Key::logouts(client))?.unwrap_or_default();
        row.add(began_ms, id);
        self.rows.put(Key::logouts(client), &row);
        Ok(Reply::Stored)
    }

    /// Adds an entry for a change that is stored with it.
    pub(crate) fn audit(&mut self, entry: AuditRow) -> Result<(), StoreError> {
        let (mut meta, at_ms) = (self.access_meta()?, self.meta.now_ms);
        self.put_audit(AuditRow { at_ms, ..entry }, &mut meta);
        self.rows.put(Key::access_meta(), &meta);
        Ok(())
    }

    fn put_audit(&mut self, row: AuditRow, meta: &mut AccessMetaRow) {
        // Counted from 1, so that 0 can mean none.
        meta.audit_next = meta.audit_next.max(1);
        meta.refused += u64::from(row.is_refused_login());
        self.rows.put(Key::audit(meta.audit_next), &row);
        meta.audit_next += 1;
    }

    pub(crate) fn note_seen(&mut self, seen: Seen) -> Result<Reply, StoreError> {
        let Seen { keys, entries, forget_before, forget_refused, refused_from } = seen;
        for (key_id, used_ms) in keys {
            // It may have been revoked since.
            if let Some(row) = self.api_key(&key_id)? {
                self.rows.put(Key::api_key(&key_id), &ApiKeyRow { used_ms: used_ms.max(row.used_ms), ..row });
            }
        }
        let mut meta = self.access_meta()?;
        for entry in entries {
            self.put_audit(entry, &mut meta);
        }
        let until = forget_before.min(meta.audit_next).min(meta.audit_from.saturating_add(FORGOTTEN_AT_ONCE_MAX));
        for number in (meta.audit_from..until).chain(forget_refused) {
            let known: Option<AuditRow> = self.rows.get(&Key::audit(number))?;
            if let Some(row) = known {
                meta.refused -= u64::from(row.is_refused_login());
                self.rows.delete(Key::audit(number));
            }
        }
        meta.audit_from = meta.audit_from.max(until);
        meta.refused_from = meta.refused_from.max(refused_from);
        self.rows.put(Key::access_meta(), &meta);
        Ok(Reply::Stored)
    }
}

/// A key is good until this instant.
pub fn key_ends(row: &ApiKeyRow) -> InstantMs {
    row.expires_ms.unwrap_or(InstantMs::MAX)
}

/// Whether the administrator of some namespace can manage a client with the `old` grants but not
/// one with the `new` grants. That administrator may have created the client's API keys, which must
/// not gain rights outside the namespace.
fn leaves_namespace(old: &Grants, new: &Grants) -> bool {
    match old.by_namespace.keys().next() {
        Some(&namespace) => old.are_within(namespace) && !new.are_within(namespace),
        // Every administrator can manage a client without roles.
        None => old.everywhere.is_empty() && new != old,
    }
}

fn is_out_of_reach(row: &ClientRow, within: Option<NamespaceId>) -> bool {
    within.is_some_and(|namespace| !row.grants.are_within(namespace))
}

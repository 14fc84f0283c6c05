//! Administrative state in the system shard: clients, API keys, namespaces, quotas, logouts and the
//! audit log.

use boomerang_core::{
    ClientId, ClientNumber, Grants, GroupId, InstantMs, NamespaceId, NamespaceName, Owner, Quota,
};
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{
    AccessMetaRow, ApiKeyRow, AuditRow, ClientRow, NamespaceRow, QuotaRow, Redacted,
};
use boomerang_schema::{StoreError, table};

use crate::command::{AdminAction, Administer, AuditBatch, Authority, PutApiKey, PutClient};
use crate::{Effect, Reply, Shard};

/// The maximum number of old audit log entries that one request prunes.
const PRUNE_BATCH_MAX: u64 = 10_000;
/// More clients or namespaces than the lost log entries of a system shard can have created.
const SKIPPED_NUMBERS: u32 = 1_000_000;
/// Maximum number of clients per namespace, unless its quota sets another limit.
const CLIENTS_DEFAULT: u64 = 1_000;

impl Shard<'_, '_> {
    pub(crate) fn administer(&mut self, administer: Administer) -> Result<Reply, StoreError> {
        assert_eq!(self.group, GroupId::SYSTEM, "only the system shard stores clients");
        let Administer { action, mut entry, admin_namespace, authority } = administer;
        if let Some(authority) = &authority
            && !self.is_current(authority)?
        {
            return Ok(Reply::Revoked);
        }
        let mut meta = self.access_meta()?;
        let reply = match action {
            AdminAction::PutClient(put) => {
                self.put_client(put, admin_namespace, &mut meta, &mut entry)?
            }
            AdminAction::RemoveClient(client, number) => {
                self.remove_client(&client, number, admin_namespace)?
            }
            AdminAction::PutApiKey(put) => self.put_api_key(put, admin_namespace)?,
            AdminAction::RemoveApiKey(key_id) => self.remove_api_key(&key_id, admin_namespace)?,
            AdminAction::PutNamespace(name, note) => self.put_namespace(&name, note, &mut meta)?,
            AdminAction::Upgrade(format) => {
                self.meta.format = self.meta.format.max(format);
                Reply::Done
            }
            AdminAction::Calendar(action) => self.change_calendar(action)?,
            AdminAction::Destination(change) => self.change_destination(*change)?,
            AdminAction::PutFeed(namespace, limits) => self.put_feed_setting(namespace, limits)?,
            AdminAction::SetShardCount(shards, initial_shards) => {
                self.set_shard_count(shards, initial_shards)?
            }
            AdminAction::StartErasure(new) => self.start_erasure(new)?,
            AdminAction::CancelRebalance => self.cancel_rebalance()?,
            AdminAction::PutQuota(owner, quota) => {
                match quota.is_none() {
                    true => self.rows.delete(Key::quota(owner)),
                    false => self.rows.put(Key::quota(owner), &QuotaRow(quota)),
                }
                self.effects.push(Effect::QuotasChanged);
                Reply::Done
            }
            AdminAction::PutRetryDefaults(name, retry) => {
                let existing = self.rows.get(&Key::namespace(&name))?;
                let Some(row) = existing else { return Ok(Reply::NotFound) };
                self.rows.put(Key::namespace(&name), &NamespaceRow { retry, ..row });
                Reply::Done
            }
            AdminAction::PutCallbackAllow(name, callback_allow) => {
                let existing = self.rows.get(&Key::namespace(&name))?;
                let Some(row) = existing else { return Ok(Reply::NotFound) };
                self.rows.put(Key::namespace(&name), &NamespaceRow { callback_allow, ..row });
                self.effects.push(Effect::AllowlistChanged);
                Reply::Done
            }
            AdminAction::Suspend(name, is_suspended) => {
                // The default namespace exists even without a row.
                if name == NamespaceName::default()
                    && !self.rows.contains(&Key::namespace(&name))?
                {
                    self.put_namespace(&name, String::new(), &mut meta)?;
                }
                let existing = self.rows.get(&Key::namespace(&name))?;
                let Some(row) = existing else { return Ok(Reply::NotFound) };
                self.rows.put(Key::namespace(&name), &NamespaceRow { is_suspended, ..row });
                self.effects.push(Effect::SuspensionChanged);
                Reply::Done
            }
            // Another node changed the encryption key first.
            AdminAction::PutSealing(_, expected_fingerprint)
                if meta.sealing.as_ref().map(|key| key.wrapped_by) != expected_fingerprint =>
            {
                Reply::Exists
            }
            AdminAction::PutSealing(key, _) => {
                meta.sealing = Some(key);
                self.effects.push(Effect::SealingChanged);
                Reply::Done
            }
        };
        if reply == Reply::Done {
            let at_ms = self.meta.now_ms;
            self.put_audit(AuditRow { at_ms, ..entry }, &mut meta);
        }
        self.rows.put(Key::access_meta(), &meta);
        Ok(reply)
    }

    /// Whether the permission with which the caller was authorized still holds.
    fn is_current(&self, authority: &Authority) -> Result<bool, StoreError> {
        if let Some(name) = &authority.namespace
            && self.rows.get(&Key::namespace(name))?.is_some_and(|row| row.is_suspended)
        {
            return Ok(false);
        }
        let Some(caller) = &authority.client else { return Ok(true) };
        if let Some(key_id) = &caller.key_id
            && self.api_key(key_id)?.is_none_or(|key| api_key_expiry(&key) <= self.meta.now_ms)
        {
            return Ok(false);
        }
        Ok(self.client(&caller.name)?.is_some_and(|row| {
            row.number == caller.number
                && row.password_hash == caller.password_hash
                && row.grants == caller.grants
        }))
    }

    fn access_meta(&self) -> Result<AccessMetaRow, StoreError> {
        Ok(self.rows.get(&Key::access_meta())?.unwrap_or_default())
    }

    /// Skips the numbers that lost log entries may have assigned. The other shards may still have
    /// rows under those numbers, which a new client or namespace must not inherit.
    pub(crate) fn skip_owner_numbers(&mut self) -> Result<(), StoreError> {
        let mut meta = self.access_meta()?;
        meta.last_client.0 += u64::from(SKIPPED_NUMBERS);
        meta.last_namespace.0 += SKIPPED_NUMBERS;
        self.rows.put(Key::access_meta(), &meta);
        Ok(())
    }

    fn client(&self, client: &ClientId) -> Result<Option<ClientRow>, StoreError> {
        self.rows.get(&Key::client(client.as_str()))
    }

    pub(crate) fn quota(&self, owner: Owner) -> Result<Quota, StoreError> {
        Ok(self.rows.get(&Key::quota(owner))?.map(|QuotaRow(quota)| quota).unwrap_or_default())
    }

    /// Adds a client to the count of its only namespace (`change` is 1) or subtracts it (-1).
    fn count_client(&mut self, grants: &Grants, change: i64) -> Result<(), StoreError> {
        let Some(namespace) = grants.sole_namespace() else { return Ok(()) };
        let mut counters = self.namespace_counters(namespace)?;
        counters.clients = counters.clients.saturating_add_signed(change);
        self.rows.put(Key::namespace_counters(namespace), &counters);
        Ok(())
    }

    /// Creates or updates a client. An existing client keeps its number and creation time. It also
    /// keeps its API keys, unless the new grants extend beyond the one namespace that it was
    /// limited to (see [`leaves_namespace`]). In that case the keys are revoked and listed in the
    /// audit entry.
    fn put_client(
        &mut self,
        put: PutClient,
        admin_namespace: Option<NamespaceId>,
        meta: &mut AccessMetaRow,
        entry: &mut AuditRow,
    ) -> Result<Reply, StoreError> {
        let PutClient { client, password_hash, grants, policy, limits, bootstrap_secret } = put;
        let existing = self.client(&client)?;
        if existing.is_some() && bootstrap_secret.is_some() {
            return Ok(Reply::Exists);
        }
        if existing.as_ref().is_some_and(|row| is_out_of_scope(row, admin_namespace)) {
            return Ok(Reply::OutOfScope);
        }
        if let Some(row) = &existing {
            self.count_client(&row.grants, -1)?;
        } else if let Some(namespace) = admin_namespace {
            let quota = self.quota(Owner::whole_namespace(namespace))?;
            let limit = quota.clients.unwrap_or(CLIENTS_DEFAULT);
            if self.namespace_counters(namespace)?.clients >= limit {
                return Ok(Reply::TooManyClients { limit });
            }
        }
        self.count_client(&grants, 1)?;
        if let Some(secret) = bootstrap_secret {
            meta.secret = Redacted(secret);
        }
        let (number, since_ms, api_keys) = match existing {
            Some(row) if !row.api_keys.is_empty() && leaves_namespace(&row.grants, &grants) => {
                entry.note =
                    format!("{}; revoked API keys: {}", entry.note, row.api_keys.join(", "));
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
        let password_hash = Redacted(password_hash);
        let row = ClientRow { number, password_hash, grants, policy, limits, since_ms, api_keys };
        self.rows.put(Key::client(client.as_str()), &row);
        self.effects.push(Effect::ClientChanged { client });
        Ok(Reply::Done)
    }

    /// Removes a client with its API keys, quotas and logouts. Its tasks remain and are still
    /// delivered.
    fn remove_client(
        &mut self,
        client: &ClientId,
        number: ClientNumber,
        admin_namespace: Option<NamespaceId>,
    ) -> Result<Reply, StoreError> {
        let Some(row) = self.client(client)?.filter(|row| row.number == number) else {
            return Ok(Reply::NotFound);
        };
        if is_out_of_scope(&row, admin_namespace) {
            return Ok(Reply::OutOfScope);
        }
        for key_id in &row.api_keys {
            self.rows.delete(Key::api_key(key_id));
        }
        self.count_client(&row.grants, -1)?;
        self.rows.delete(Key::client(client.as_str()));
        self.rows.delete(Key::logouts(number));
        self.rows.delete_range(table::Quota::range().with::<ClientNumber>(number));
        self.effects.push(Effect::QuotasChanged);
        self.effects.push(Effect::ClientChanged { client: client.clone() });
        Ok(Reply::Done)
    }

    /// Takes away a client's roles in an erased namespace, and removes it if it has no others.
    pub(crate) fn erase_roles(
        &mut self,
        client: ClientId,
        mut row: ClientRow,
        namespace: NamespaceId,
    ) -> Result<(), StoreError> {
        if row.grants.is_limited_to(namespace) {
            return self.remove_client(&client, row.number, None).map(drop);
        }
        row.grants.by_namespace.remove(&namespace);
        self.count_client(&row.grants, 1)?;
        self.rows.put(Key::client(client.as_str()), &row);
        self.effects.push(Effect::ClientChanged { client });
        Ok(())
    }

    fn put_api_key(
        &mut self,
        put: PutApiKey,
        admin_namespace: Option<NamespaceId>,
    ) -> Result<Reply, StoreError> {
        let Some(mut row) = self.client(&put.client)? else { return Ok(Reply::NotFound) };
        if is_out_of_scope(&row, admin_namespace) {
            return Ok(Reply::OutOfScope);
        }
        if let Some((old_key_id, until_ms)) = &put.replaces {
            let existing = self.api_key(old_key_id)?.filter(|key| key.client == put.client);
            let Some(key) = existing else { return Ok(Reply::NotFound) };
            let until_ms = key.expires_ms.map_or(*until_ms, |expires_ms| expires_ms.min(*until_ms));
            self.rows
                .put(Key::api_key(old_key_id), &ApiKeyRow { expires_ms: Some(until_ms), ..key });
            self.effects.push(Effect::KeyChanged { key_id: old_key_id.clone() });
        }
        // Delete the client's expired keys so that they do not accumulate.
        let now_ms = self.meta.now_ms;
        let mut remaining = Vec::with_capacity(row.api_keys.len() + 1);
        for key_id in row.api_keys {
            if self.api_key(&key_id)?.is_some_and(|key| api_key_expiry(&key) > now_ms) {
                remaining.push(key_id);
            } else {
                self.rows.delete(Key::api_key(&key_id));
            }
        }
        remaining.push(put.key_id.clone());
        row.api_keys = remaining;
        self.rows.put(Key::client(put.client.as_str()), &row);
        self.rows.put(Key::api_key(&put.key_id.clone()), &put.into_row(self.meta.now_ms));
        Ok(Reply::Done)
    }

    fn api_key(&self, key_id: &str) -> Result<Option<ApiKeyRow>, StoreError> {
        self.rows.get(&Key::api_key(key_id))
    }

    fn remove_api_key(
        &mut self,
        key_id: &str,
        admin_namespace: Option<NamespaceId>,
    ) -> Result<Reply, StoreError> {
        let Some(key_row) = self.api_key(key_id)? else { return Ok(Reply::NotFound) };
        if let Some(mut row) = self.client(&key_row.client)? {
            if is_out_of_scope(&row, admin_namespace) {
                return Ok(Reply::OutOfScope);
            }
            row.api_keys.retain(|id| id != key_id);
            self.rows.put(Key::client(key_row.client.as_str()), &row);
        }
        self.rows.delete(Key::api_key(key_id));
        self.effects.push(Effect::KeyChanged { key_id: key_id.to_owned() });
        Ok(Reply::Done)
    }

    /// Creates a namespace. If it already exists, updates only its note.
    fn put_namespace(
        &mut self,
        name: &NamespaceName,
        note: String,
        meta: &mut AccessMetaRow,
    ) -> Result<Reply, StoreError> {
        let existing = self.rows.get(&Key::namespace(name))?;
        let row = match existing {
            Some(row) => NamespaceRow { note, ..row },
            None => {
                let mut id = NamespaceId::DEFAULT;
                if name.as_str() != NamespaceName::DEFAULT {
                    meta.last_namespace.0 += 1;
                    id = meta.last_namespace;
                }
                NamespaceRow {
                    id,
                    note,
                    since_ms: self.meta.now_ms,
                    retry: Default::default(),
                    callback_allow: Vec::new(),
                    is_suspended: false,
                }
            }
        };
        self.rows.put(Key::namespace(name), &row);
        Ok(Reply::Done)
    }

    pub(crate) fn log_out(
        &mut self,
        client: ClientNumber,
        started_ms: InstantMs,
        id: u64,
    ) -> Result<Reply, StoreError> {
        let mut row = self.rows.get(&Key::logouts(client))?.unwrap_or_default();
        row.add(started_ms, id);
        self.rows.put(Key::logouts(client), &row);
        Ok(Reply::Done)
    }

    /// Appends an audit log entry, atomically with the change that it describes.
    pub(crate) fn audit(&mut self, entry: AuditRow) -> Result<(), StoreError> {
        let mut meta = self.access_meta()?;
        let at_ms = self.meta.now_ms;
        self.put_audit(AuditRow { at_ms, ..entry }, &mut meta);
        self.rows.put(Key::access_meta(), &meta);
        Ok(())
    }

    fn put_audit(&mut self, row: AuditRow, meta: &mut AccessMetaRow) {
        // Entry numbers start at 1, so that 0 can mean none.
        meta.audit_next = meta.audit_next.max(1);
        meta.rejected_logins += u64::from(row.is_rejected_login());
        self.rows.put(Key::audit(meta.audit_next), &row);
        meta.audit_next += 1;
    }

    fn delete_audit(&mut self, number: u64, meta: &mut AccessMetaRow) -> Result<(), StoreError> {
        if let Some(row) = self.rows.get(&Key::audit(number))? {
            meta.rejected_logins -= u64::from(row.is_rejected_login());
            self.rows.delete(Key::audit(number));
        }
        Ok(())
    }

    pub(crate) fn erase_audit_entry(&mut self, number: u64) -> Result<(), StoreError> {
        let mut meta = self.access_meta()?;
        self.delete_audit(number, &mut meta)?;
        self.rows.put(Key::access_meta(), &meta);
        Ok(())
    }

    pub(crate) fn apply_audit_batch(&mut self, batch: AuditBatch) -> Result<Reply, StoreError> {
        let AuditBatch { keys, entries, prune_before, prune_rejected, rejected_from, rollback_ms } =
            batch;
        self.meta.rollback_ms = self.meta.rollback_ms.max(rollback_ms);
        for (key_id, used_ms) in keys {
            // The key may have been revoked since it was used.
            if let Some(row) = self.api_key(&key_id)? {
                self.rows.put(
                    Key::api_key(&key_id),
                    &ApiKeyRow { used_ms: used_ms.max(row.used_ms), ..row },
                );
            }
        }
        let mut meta = self.access_meta()?;
        for entry in entries {
            self.put_audit(entry, &mut meta);
        }
        let until =
            prune_before.min(meta.audit_next).min(meta.audit_from.saturating_add(PRUNE_BATCH_MAX));
        for number in (meta.audit_from..until).chain(prune_rejected) {
            self.delete_audit(number, &mut meta)?;
        }
        meta.audit_from = meta.audit_from.max(until);
        meta.rejected_from = meta.rejected_from.max(rejected_from);
        self.rows.put(Key::access_meta(), &meta);
        Ok(Reply::Done)
    }
}

/// When the key expires, or [`InstantMs::MAX`] if it never does.
pub fn api_key_expiry(row: &ApiKeyRow) -> InstantMs {
    row.expires_ms.unwrap_or(InstantMs::MAX)
}

/// Whether the `old` grants limit a client to one namespace and the `new` grants extend beyond it.
/// If so, the client's API keys must be revoked. That namespace's administrator may have created
/// the keys, and could use them to gain permissions outside the namespace.
fn leaves_namespace(old: &Grants, new: &Grants) -> bool {
    old.sole_namespace().is_some_and(|namespace| !new.is_limited_to(namespace))
}

/// Whether the caller administers only `admin_namespace` and the client has a role outside it.
fn is_out_of_scope(row: &ClientRow, admin_namespace: Option<NamespaceId>) -> bool {
    admin_namespace.is_some_and(|namespace| !row.grants.is_limited_to(namespace))
}

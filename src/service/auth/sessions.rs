//! Sessions of authenticated callers. They live in one node's memory and are lost when it stops. A
//! task does not depend on the session that created it, because the session's policy is copied
//! into the task.
//!
//! Credentials are stored in the system shard, which every node replicates. Each node revokes its
//! own sessions when it applies a Raft log entry that changes or deletes a client, or revokes an
//! API key. See [`SessionRevoker`].
//!
//! A full table evicts a session instead of rejecting the login. Sessions outlive their
//! connections, so a rejected caller would have no way to free any.
//!
//! A *single-request session* is not in the table. It only carries the caller's identity and
//! settings through one request.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use boomerang_base::budget::{Budget, Holder, Permit};
use boomerang_base::certs::revocation::CertStatus;
use boomerang_core::locks::RwLock;
use boomerang_core::{
    ClientId, ClientLimits, Grants, GroupId, IdempotencyHash, InstantMs, Owner, Policy, Roles,
};
use boomerang_raft::Observer;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::sealing::Keyring;
use boomerang_shard::{Effect, api_key_expiry};
use boomerang_store::Store;
use boomerang_wire::problems::Code;
use serde::{Deserialize, Serialize};

use super::authenticator::random_hex;
use super::caller::Caller;
use super::fingerprint::Fingerprint;
use crate::problem::Problem;

/// The memory of a session and of its entries in the table, without its policy.
const SESSION_BYTES: usize = 1024;
/// The memory of an entry in a session's grants or headers, without its text.
const ITEM_BYTES: usize = 64;
/// 128 random bits, so that IDs cannot be guessed.
pub const SESSION_ID_BYTES: usize = 16;

/// A caller's request ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// Includes the caller, the kind of request and its subject.
    pub(crate) hash: IdempotencyHash,
    /// See [`boomerang_wire::proto::UniqueRequestId::is_repeat`].
    pub(crate) is_repeat: bool,
}

#[derive(Debug)]
pub struct Session {
    pub caller: Caller,
    /// Set if the session was opened with an API key.
    pub key_id: Option<String>,
    /// Default policy for the session's tasks: the client's defaults, overridden by the session's
    /// settings.
    pub policy: Option<Arc<Policy>>,
    /// `policy` with the default retry filled in. Cached to avoid a copy for each task.
    pub resolved_policy: OnceLock<Arc<Policy>>,
    pub limits: ClientLimits,
    /// The protocol level that the client announced in its handshake.
    pub protocol: u32,
    /// Whether the session may give a client a callback to a blocked IP address.
    pub accepts_blocked_addresses: bool,
    /// Whether the client wants a redirect instead of having this node forward its requests.
    pub redirects: bool,
    /// The caller's roles in every namespace. Empty if the session was not opened on this node.
    pub grants: Grants,
    /// Fingerprint of the client's record when the session was opened. `None` for an unregistered
    /// client.
    pub(crate) fingerprint: Option<Fingerprint>,
    /// Set only in a single-request session.
    pub(crate) request_id: Option<RequestId>,
    /// Set if the session was opened with a certificate.
    certificate: Option<CertStatus>,
    /// The time of the last lookup. An open connection looks up its session regularly, so it counts
    /// as using the session.
    used_ms: AtomicU64,
    expires_at_ms: AtomicU64,
    /// Upper bound for refreshes: the expiry of the key, token or certificate that opened the
    /// session.
    valid_until_ms: AtomicU64,
}

impl Session {
    /// A single-request session for a caller that authenticated on another node.
    pub fn for_caller(caller: Caller, policy: Option<Policy>, limits: ClientLimits) -> Self {
        Self {
            caller,
            key_id: None,
            grants: Grants::default(),
            policy: policy.map(Arc::new),
            limits,
            protocol: boomerang_wire::PROTOCOL,
            accepts_blocked_addresses: false,
            redirects: true,
            fingerprint: None,
            request_id: None,
            certificate: None,
            used_ms: AtomicU64::new(0),
            resolved_policy: OnceLock::new(),
            expires_at_ms: AtomicU64::new(InstantMs::MAX),
            valid_until_ms: AtomicU64::new(InstantMs::MAX),
        }
    }

    fn is_expired(&self, now_ms: InstantMs) -> bool {
        // Check both, because a refresh can race with a reduction of `valid_until_ms`.
        self.expires_at_ms.load(Ordering::Relaxed) <= now_ms
            || self.valid_until_ms.load(Ordering::Relaxed) <= now_ms
            || self.certificate.as_ref().is_some_and(CertStatus::is_revoked)
    }

    /// Returns the new expiry time.
    fn extend(&self, until_ms: InstantMs) -> InstantMs {
        let expires_at_ms = until_ms.min(self.valid_until_ms.load(Ordering::Relaxed));
        self.expires_at_ms.fetch_max(expires_at_ms, Ordering::Relaxed);
        expires_at_ms
    }

    fn bytes(&self) -> usize {
        let policy_bytes = self.policy.as_ref().map_or(0, |policy| {
            size_of::<Policy>()
                + policy.bytes()
                + ITEM_BYTES * policy.callback.options.headers.iter().count()
        });
        // `resolved_policy` is a second copy.
        SESSION_BYTES + 2 * policy_bytes + ITEM_BYTES * self.grants.by_namespace.len()
    }

    fn credentials(&self) -> impl Iterator<Item = Credential> {
        let key = self.key_id.clone().map(Credential::Key);
        key.into_iter().chain([Credential::Client(self.caller.client.clone())])
    }

    /// A session for work that the server does on a client's behalf. Requests are forwarded to
    /// other nodes as needed.
    pub fn on_behalf_of(
        client: ClientId,
        owner: Owner,
        roles: Roles,
        limits: ClientLimits,
    ) -> Self {
        let caller = Caller {
            client,
            owner,
            roles,
            global_roles: Roles::default(),
            address: IpAddr::from([0; 4]),
        };
        Self::internal(caller, None, limits)
    }

    /// A session for the node's own requests, which are forwarded instead of redirected.
    pub fn internal(caller: Caller, policy: Option<Policy>, limits: ClientLimits) -> Self {
        Self { redirects: false, ..Self::for_caller(caller, policy, limits) }
    }

    /// A single-request session for a cookie login.
    pub(crate) fn for_login(
        caller: Caller,
        grants: Grants,
        policy: Option<Policy>,
        limits: ClientLimits,
    ) -> Self {
        Self { grants, ..Self::internal(caller, policy, limits) }
    }

    /// A single-request copy that redirects.
    pub fn with_redirects(&self) -> Self {
        Self::for_caller(self.caller.clone(), self.policy.as_deref().cloned(), self.limits)
            .opened_with(self.fingerprint, self.key_id.clone())
    }

    /// A single-request copy.
    pub(crate) fn with_request_id(&self, request_id: Option<RequestId>) -> Self {
        Self {
            request_id,
            policy: self.policy.clone(),
            protocol: self.protocol,
            redirects: self.redirects,
            ..Self::for_caller(self.caller.clone(), None, self.limits)
        }
        .opened_with(self.fingerprint, self.key_id.clone())
    }

    /// Records the credentials of a single-request session.
    pub(crate) fn opened_with(
        self,
        fingerprint: Option<Fingerprint>,
        key_id: Option<String>,
    ) -> Self {
        Self { fingerprint, key_id, ..self }
    }

    /// Makes the session expire no later than the given time.
    fn limit_expiry(&self, valid_until_ms: InstantMs) {
        self.valid_until_ms.fetch_min(valid_until_ms, Ordering::Relaxed);
        self.expires_at_ms.fetch_min(valid_until_ms, Ordering::Relaxed);
    }
}

/// Parameters for opening a session.
#[derive(Debug)]
pub struct NewSession {
    /// `None` for a random ID. If a live session has this ID, it is refreshed instead.
    pub id: Option<String>,
    pub grants: Grants,
    pub caller: Caller,
    pub key_id: Option<String>,
    pub policy: Option<Policy>,
    pub limits: ClientLimits,
    pub protocol: u32,
    pub accepts_blocked_addresses: bool,
    pub redirects: bool,
    pub fingerprint: Option<Fingerprint>,
    pub certificate: Option<CertStatus>,
    /// Expiry of the key, token or certificate that opens the session. Refreshes cannot extend the
    /// session past it.
    pub valid_until_ms: InstantMs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("session_id: is empty; authenticate first")]
    Missing,
    #[error(
        "session is unknown: it has expired or was evicted, or the node has restarted; authenticate again"
    )]
    Unknown,
    #[error("session has expired; authenticate again")]
    Expired,
}

pub struct Sessions {
    table: RwLock<SessionTable>,
    lifetime_ms: u64,
    budget: Budget,
}

type SessionId = Arc<str>;

/// A stored record whose change ends sessions.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Credential {
    Client(ClientId),
    Key(String),
}

/// The indexes make the cost of an eviction or a revocation independent of others' sessions.
#[derive(Default)]
struct SessionTable {
    sessions: HashMap<SessionId, Entry>,
    /// Orders each holder's sessions by [`Entry::indexed_ms`]. A lookup leaves this index stale, so
    /// that it needs no write lock. An eviction corrects the entries that it visits.
    by_use: BTreeSet<(Holder, InstantMs, SessionId)>,
    by_credential: BTreeSet<(Credential, SessionId)>,
}

struct Entry {
    session: Arc<Session>,
    /// A past value of [`Session::used_ms`].
    indexed_ms: InstantMs,
    permit: Permit,
}

impl SessionTable {
    fn insert(&mut self, id: SessionId, entry: Entry) {
        self.by_use.insert((entry.session.caller.holder(), entry.indexed_ms, id.clone()));
        self.by_credential.extend(entry.session.credentials().map(|it| (it, id.clone())));
        self.sessions.insert(id, entry);
    }

    fn remove(&mut self, id: &str) -> Option<Entry> {
        let (id, entry) = self.sessions.remove_entry(id)?;
        self.by_use.remove(&(entry.session.caller.holder(), entry.indexed_ms, id.clone()));
        for credential in entry.session.credentials() {
            self.by_credential.remove(&(credential, id.clone()));
        }
        Some(entry)
    }

    /// Removes the holder's least recently used session.
    fn evict(&mut self, holder: Holder) -> Option<Entry> {
        loop {
            let first = self.by_use.range((holder, 0, SessionId::default())..).next();
            let (_, _, id) = first.filter(|(other, ..)| *other == holder)?.clone();
            let entry = self.sessions.get_mut(&id)?;
            let used_ms = entry.session.used_ms.load(Ordering::Relaxed);
            if used_ms == entry.indexed_ms {
                return self.remove(&id);
            }
            self.by_use.remove(&(holder, entry.indexed_ms, id.clone()));
            self.by_use.insert((holder, used_ms, id));
            entry.indexed_ms = used_ms;
        }
    }

    fn opened_with(&self, credential: Credential) -> impl Iterator<Item = (&SessionId, &Session)> {
        self.by_credential
            .range((credential.clone(), SessionId::default())..)
            .take_while(move |(other, _)| *other == credential)
            .map(|(_, id)| (id, &*self.sessions[id].session))
    }
}

impl Sessions {
    pub fn new(lifetime_ms: u64, budget: Budget) -> Self {
        Self { table: RwLock::default(), lifetime_ms, budget }
    }

    /// How long a session lasts without being refreshed, in milliseconds.
    pub fn lifetime_ms(&self) -> u64 {
        self.lifetime_ms
    }

    /// Returns the session's ID and expiry time.
    pub fn open(&self, new_session: NewSession, now_ms: InstantMs) -> (String, InstantMs) {
        let NewSession {
            id,
            caller,
            grants,
            key_id,
            policy,
            limits,
            protocol,
            accepts_blocked_addresses,
            redirects,
            fingerprint,
            certificate,
            valid_until_ms,
        } = new_session;
        let expires_at_ms = (now_ms + self.lifetime_ms).min(valid_until_ms);
        let session = Session {
            request_id: None,
            caller,
            grants,
            key_id,
            policy: policy.map(Arc::new),
            limits,
            protocol,
            accepts_blocked_addresses,
            redirects,
            fingerprint,
            certificate,
            used_ms: AtomicU64::new(now_ms),
            resolved_policy: OnceLock::new(),
            expires_at_ms: AtomicU64::new(expires_at_ms),
            valid_until_ms: AtomicU64::new(valid_until_ms),
        };
        let id = id.unwrap_or_else(|| random_hex(SESSION_ID_BYTES));
        let mut table = self.table.write();
        // The namespace differs if a new one has taken the name of an erased one.
        if let Some(Entry { session: existing, .. }) = table.sessions.get(id.as_str())
            && !existing.is_expired(now_ms)
            && existing.caller.owner.namespace == session.caller.owner.namespace
        {
            return (id, existing.extend(expires_at_ms));
        }
        table.remove(&id);
        let holder = session.caller.holder();
        let bytes = session.bytes();
        let permit = self.budget.try_acquire(holder, bytes).unwrap_or_else(|_| {
            // Free as much as the session needs, so that the total does not grow.
            let mut freed = 0;
            while freed < bytes
                && let Some(evicted) = self.budget.largest_holder().and_then(|it| table.evict(it))
            {
                freed += evicted.permit.amount();
            }
            self.budget.charge(holder, bytes)
        });
        let entry = Entry { session: Arc::new(session), indexed_ms: now_ms, permit };
        table.insert(id.as_str().into(), entry);
        (id, expires_at_ms)
    }

    pub fn get(&self, id: &str, now_ms: InstantMs) -> Result<Arc<Session>, SessionError> {
        if id.is_empty() {
            return Err(SessionError::Missing);
        }
        let found = self.table.read().sessions.get(id).map(|entry| entry.session.clone());
        let session = found.ok_or(SessionError::Unknown)?;
        if !session.is_expired(now_ms) {
            session.used_ms.store(now_ms, Ordering::Relaxed);
            return Ok(session);
        }
        // The session stays until it is swept, so that the client gets `Expired` instead of
        // `Unknown`.
        Err(SessionError::Expired)
    }

    /// Extends the session and returns its new expiry time.
    pub fn refresh(&self, id: &str, now_ms: InstantMs) -> Result<InstantMs, SessionError> {
        Ok(self.get(id, now_ms)?.extend(now_ms + self.lifetime_ms))
    }

    /// Like [`Self::refresh`], but returns the session.
    pub fn resume(&self, id: &str, now_ms: InstantMs) -> Result<Arc<Session>, SessionError> {
        let session = self.get(id, now_ms)?;
        session.extend(now_ms + self.lifetime_ms);
        Ok(session)
    }

    /// Removes a session that should not have been opened.
    pub fn revoke(&self, id: &str) {
        self.table.write().remove(id);
    }

    /// Revokes a client's sessions whose fingerprint differs from `current`, which is `None` if the
    /// client was deleted. Sessions of an unregistered client with the same name are kept.
    pub fn revoke_stale(&self, client: &ClientId, current: Option<Fingerprint>) {
        let stale: Vec<SessionId> = self
            .table
            .read()
            .opened_with(Credential::Client(client.clone()))
            .filter(|(_, session)| session.fingerprint.is_some() && session.fingerprint != current)
            .map(|(id, _)| id.clone())
            .collect();
        // One at a time, so that other clients' requests do not wait for the lock.
        stale.iter().for_each(|id| self.revoke(id));
    }

    /// Revokes all sessions. Used when the system shard's state is replaced by a snapshot, since
    /// any credential may have changed.
    pub fn revoke_all(&self) {
        *self.table.write() = SessionTable::default();
    }

    /// Makes all sessions opened with an API key expire no later than `valid_until_ms`. Pass 0 to
    /// expire them immediately.
    pub fn expire_key_sessions(&self, key_id: &str, valid_until_ms: InstantMs) {
        for (_, session) in self.table.read().opened_with(Credential::Key(key_id.to_owned())) {
            session.limit_expiry(valid_until_ms);
        }
    }

    /// Returns the key ID and the time of last use of each session that was opened with an API key,
    /// and used at or after `since_ms`.
    pub fn key_uses_since(&self, since_ms: InstantMs) -> Vec<(String, InstantMs)> {
        let key_use = |Entry { session, .. }: &Entry| {
            let used_ms = session.used_ms.load(Ordering::Relaxed);
            let key_id = session.key_id.as_ref().filter(|_| used_ms >= since_ms)?;
            Some((key_id.clone(), used_ms))
        };
        self.table.read().sessions.values().filter_map(key_use).collect()
    }

    /// Removes sessions that expired more than one lifetime ago.
    pub fn sweep(&self, now_ms: InstantMs) {
        let cutoff_ms = now_ms.saturating_sub(self.lifetime_ms);
        let ended: Vec<SessionId> = self
            .table
            .read()
            .sessions
            .iter()
            .filter(|(_, entry)| entry.session.expires_at_ms.load(Ordering::Relaxed) <= cutoff_ms)
            .map(|(id, _)| id.clone())
            .collect();
        ended.iter().for_each(|id| self.revoke(id));
    }

    pub fn count(&self) -> usize {
        self.table.read().sessions.len()
    }
}

/// Observes the system shard to revoke sessions and reload the encryption key for webhook secrets.
pub struct SessionRevoker {
    pub sessions: Arc<Sessions>,
    pub store: Store,
    pub keyring: Arc<Keyring>,
}

impl SessionRevoker {
    /// Loads the cluster's current key for encrypting and decrypting webhook secrets.
    fn load_sealing_key(&self) {
        let meta = Key::access_meta().read(&self.store).ok().flatten();
        if let Some(key) = meta.and_then(|meta| meta.sealing)
            && let Err(error) = self.keyring.load(&key)
        {
            tracing::error!(%error, "cannot load the webhook secret encryption key, signed callbacks will fail on this node");
        }
    }
}

impl Observer for SessionRevoker {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        if group != GroupId::SYSTEM {
            return;
        }
        for effect in effects {
            match effect {
                Effect::ClientChanged { client } => {
                    // Other code stops the node after a read error. Until then, fail closed by
                    // revoking the client's sessions.
                    let row = Key::client(client.as_str()).read(&self.store);
                    self.sessions
                        .revoke_stale(client, row.ok().flatten().as_ref().map(Fingerprint::of));
                }
                Effect::KeyChanged { key_id } => {
                    let row = Key::api_key(key_id).read(&self.store);
                    self.sessions.expire_key_sessions(
                        key_id,
                        row.ok().flatten().as_ref().map_or(0, api_key_expiry),
                    );
                }
                Effect::SealingChanged => self.load_sealing_key(),
                Effect::Scheduled { .. }
                | Effect::Rescheduled { .. }
                | Effect::Ended { .. }
                | Effect::OwnedSlotsChanged { .. }
                | Effect::QuotasChanged
                | Effect::AllowlistChanged
                | Effect::SuspensionChanged
                | Effect::DestinationChanged { .. }
                | Effect::Run(_)
                | Effect::Job(_)
                | Effect::SlotsChanged
                | Effect::DigestRequested { .. }
                | Effect::ClockRewound
                | Effect::InFlightAttempts(_)
                | Effect::Incident(_) => {}
            }
        }
    }

    fn replaced(&self, group: GroupId) {
        if group == GroupId::SYSTEM {
            self.sessions.revoke_all();
            self.load_sealing_key();
        }
    }
}

impl From<SessionError> for Problem {
    fn from(error: SessionError) -> Self {
        let code = match error {
            SessionError::Missing => Code::Unauthorized,
            SessionError::Unknown | SessionError::Expired => Code::SessionExpired,
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_base::budget::Budgets;
    use boomerang_core::{ClientNumber, NamespaceId, Role};
    use boomerang_schema::rows::{ClientRow, Redacted};

    use super::*;

    const SESSIONS_MAX: usize = 100;

    fn new_sessions() -> Sessions {
        let budget = Budgets::default().sessions;
        budget.set_capacity(SESSIONS_MAX * SESSION_BYTES);
        Sessions::new(100, budget)
    }

    fn client(name: &str) -> ClientId {
        name.parse().unwrap()
    }

    fn new_session(name: &str) -> NewSession {
        let number = ClientNumber(name.as_bytes()[0].into());
        let owner = Owner { client: number, namespace: NamespaceId::DEFAULT };
        NewSession {
            id: None,
            certificate: None,
            grants: Grants::default(),
            caller: Caller::new(
                client(name),
                owner,
                &Grants::default(),
                [127, 0, 0, name.as_bytes()[0]].into(),
            ),
            key_id: None,
            policy: None,
            limits: ClientLimits::default(),
            protocol: 0,
            accepts_blocked_addresses: false,
            redirects: false,
            fingerprint: Some(Fingerprint::from_number(0)),
            valid_until_ms: InstantMs::MAX,
        }
    }

    #[test]
    fn session_expires_unless_refreshed() {
        let sessions = new_sessions();
        let (id, expires_ms) = sessions.open(new_session("a"), 1_000);
        assert_eq!(expires_ms, 1_100);
        assert!(sessions.get(&id, 1_099).is_ok());
        assert_eq!(sessions.refresh(&id, 1_050).unwrap(), 1_150);
        assert!(sessions.get(&id, 1_149).is_ok());
        assert_eq!(sessions.get(&id, 1_150).unwrap_err(), SessionError::Expired);
        assert_eq!(sessions.refresh(&id, 1_150).unwrap_err(), SessionError::Expired);
        assert_eq!(sessions.get("", 0).unwrap_err(), SessionError::Missing);
        assert_eq!(sessions.get("nonsense", 0).unwrap_err(), SessionError::Unknown);
        sessions.sweep(1_250);
        assert_eq!(sessions.count(), 0);
    }

    #[test]
    fn session_expires_with_its_api_key() {
        let sessions = new_sessions();
        let with_key = |valid_until_ms| NewSession {
            key_id: Some("k".into()),
            valid_until_ms,
            ..new_session("a")
        };
        let (id, expires_ms) = sessions.open(with_key(1_050), 1_000);
        assert_eq!(
            (expires_ms, sessions.refresh(&id, 1_040)),
            (1_050, Ok(1_050)),
            "a refresh should stop at the key's expiry"
        );
        assert_eq!(sessions.get(&id, 1_050).unwrap_err(), SessionError::Expired);
        let (id, _) = sessions.open(with_key(InstantMs::MAX), 1_000);
        let (password_session_id, _) = sessions.open(new_session("a"), 1_000);
        sessions.expire_key_sessions("k", 1_070);
        assert!(
            sessions.get(&id, 1_069).is_ok(),
            "the session should last for a replaced key's grace period"
        );
        assert_eq!(sessions.refresh(&id, 1_069), Ok(1_070));
        assert_eq!(sessions.get(&id, 1_070).unwrap_err(), SessionError::Expired);
        sessions.expire_key_sessions("k", 0);
        assert_eq!(sessions.get(&id, 1_000).unwrap_err(), SessionError::Expired);
        assert!(
            sessions.get(&password_session_id, 1_099).is_ok(),
            "password sessions should be unaffected"
        );
    }

    #[test]
    fn flood_evicts_only_its_own_unused_sessions() {
        let sessions = new_sessions();
        let in_namespace = |name: &str, namespace| {
            let mut session = new_session(name);
            session.caller.owner.namespace = NamespaceId(namespace);
            session
        };
        let (other_namespace, _) = sessions.open(in_namespace("a", 1), 0);
        let (same_namespace, _) = sessions.open(in_namespace("b", 2), 0);
        let (connected, _) = sessions.open(in_namespace("c", 2), 0);
        let (unused, _) = sessions.open(in_namespace("c", 2), 0);
        for now_ms in 1..90 {
            assert!(sessions.get(&connected, now_ms).is_ok(), "at {now_ms}");
            for name in ["c", "d", "e"] {
                sessions.open(in_namespace(name, 2), now_ms);
            }
        }
        assert!(sessions.count() <= SESSIONS_MAX, "{}", sessions.count());
        assert_eq!(sessions.get(&unused, 90).unwrap_err(), SessionError::Unknown);
        assert!(sessions.get(&other_namespace, 90).is_ok());
        assert!(sessions.get(&same_namespace, 90).is_ok());

        let late: Vec<_> = (0..30).map(|_| sessions.open(in_namespace("f", 3), 90).0).collect();
        assert!(
            late.iter().all(|id| sessions.get(id, 90).is_ok()),
            "a smaller namespace should take capacity from the largest"
        );

        sessions.sweep(1_000);
        let table = sessions.table.read();
        assert!(table.by_use.is_empty() && table.by_credential.is_empty());
        assert_eq!(sessions.budget.largest_holder(), None);
    }

    #[test]
    fn chosen_id_reuses_only_a_live_session() {
        let sessions = new_sessions();
        let open = |now_ms| {
            sessions.open(NewSession { id: Some("x".into()), ..new_session("a") }, now_ms);
            sessions.get("x", now_ms).unwrap()
        };
        let first = open(0);
        assert!(Arc::ptr_eq(&first, &open(99)));
        assert!(!Arc::ptr_eq(&first, &open(199)));
        assert_eq!(sessions.count(), 1);
    }

    #[test]
    fn client_change_revokes_its_sessions() {
        let row = ClientRow {
            number: ClientNumber(1),
            password_hash: Redacted("hash".into()),
            grants: Grants::one(Role::Producer, NamespaceId::DEFAULT),
            policy: None,
            limits: ClientLimits::default(),
            since_ms: 1,
            api_keys: Vec::new(),
        };
        let fingerprint = Fingerprint::of(&row);
        assert_eq!(
            Fingerprint::of(&ClientRow { api_keys: vec!["k".into()], ..row.clone() }),
            fingerprint
        );
        let sessions = new_sessions();
        let (other_client_session_id, _) = sessions.open(new_session("b"), 0);
        let (id, _) =
            sessions.open(NewSession { fingerprint: Some(fingerprint), ..new_session("a") }, 0);
        sessions.revoke_stale(&client("a"), Some(fingerprint));
        assert!(
            sessions.get(&id, 0).is_ok(),
            "a session with the current fingerprint should survive"
        );
        let (unregistered_session_id, _) =
            sessions.open(NewSession { fingerprint: None, ..new_session("a") }, 0);
        let admin_row = ClientRow { grants: Grants::administrator(), ..row.clone() };
        assert_ne!(
            Fingerprint::of(&ClientRow { number: ClientNumber(2), ..row }),
            fingerprint,
            "a re-created client should have a new fingerprint"
        );
        sessions.revoke_stale(&client("a"), Some(Fingerprint::of(&admin_row)));
        assert!(
            sessions.get(&unregistered_session_id, 0).is_ok(),
            "an unregistered client with the same name should be unaffected"
        );
        assert_eq!(sessions.get(&id, 0).unwrap_err(), SessionError::Unknown);
        assert!(sessions.get(&other_client_session_id, 0).is_ok());
    }
}

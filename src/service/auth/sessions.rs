//! Sessions of authenticated callers. They live in one node's memory and are lost when it stops. A
//! task does not depend on the session that created it, because the session's policy is copied
//! into the task.
//!
//! Credentials are stored in the system shard, which every node replicates. Each node revokes its
//! own sessions when it applies a Raft log entry that changes or deletes a client, or revokes an
//! API key. See [`SessionRevoker`].

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use boomerang_core::locks::RwLock;
use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, Grants, GroupId, InstantMs, Owner, Policy, Roles,
};
use boomerang_raft::Observer;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::ShardMetaRow;
use boomerang_schema::sealing::Keyring;
use boomerang_shard::{Effect, api_key_expiry};
use boomerang_store::Store;
use boomerang_wire::problems::Code;

use super::authenticator::random_hex;
use super::caller::Caller;
use super::fingerprint::Fingerprint;
use crate::auth::source_network;
use crate::problem::Problem;

const SWEEP_INTERVAL_MS: u64 = 1_000;
/// 128 random bits, so that IDs cannot be guessed.
const SESSION_ID_BYTES: usize = 16;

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
    fingerprint: Option<Fingerprint>,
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
            resolved_policy: OnceLock::new(),
            expires_at_ms: AtomicU64::new(InstantMs::MAX),
            valid_until_ms: AtomicU64::new(InstantMs::MAX),
        }
    }

    fn is_expired(&self, now_ms: InstantMs) -> bool {
        // Check both, because a refresh can race with a reduction of `valid_until_ms`.
        self.expires_at_ms.load(Ordering::Relaxed) <= now_ms
            || self.valid_until_ms.load(Ordering::Relaxed) <= now_ms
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

    /// Makes the session expire no later than the given time.
    fn limit_expiry(&self, valid_until_ms: InstantMs) {
        self.valid_until_ms.fetch_min(valid_until_ms, Ordering::Relaxed);
        self.expires_at_ms.fetch_min(valid_until_ms, Ordering::Relaxed);
    }
}

/// Parameters for opening a session.
#[derive(Debug)]
pub struct NewSession {
    pub grants: Grants,
    pub caller: Caller,
    pub key_id: Option<String>,
    pub policy: Option<Policy>,
    pub limits: ClientLimits,
    pub protocol: u32,
    pub accepts_blocked_addresses: bool,
    pub redirects: bool,
    pub fingerprint: Option<Fingerprint>,
    /// Expiry of the key, token or certificate that opens the session. Refreshes cannot extend the
    /// session past it.
    pub valid_until_ms: InstantMs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("session_id: is empty; authenticate first")]
    Missing,
    #[error("session is unknown: it has expired, or the node has restarted; authenticate again")]
    Unknown,
    #[error("session has expired; authenticate again")]
    Expired,
    #[error("this node has reached its limit of {0} open sessions")]
    TooMany(usize),
    #[error("this client has reached its limit of {0} open sessions on this node")]
    TooManyForClient(usize),
    #[error("this address has reached its limit of {0} open sessions on this node")]
    TooManyForAddress(usize),
}

pub struct Sessions {
    table: RwLock<SessionTable>,
    lifetime_ms: u64,
    sessions_max: usize,
}

#[derive(Default)]
struct SessionTable {
    sessions: HashMap<String, Arc<Session>>,
    /// Session counts per client and per source network.
    by_client: Counts<ClientNumber>,
    by_address: Counts<IpAddr>,
    /// When expired sessions were last removed to free capacity.
    swept_ms: InstantMs,
}

impl SessionTable {
    fn insert(&mut self, id: String, session: Arc<Session>) {
        self.by_client.increment(session.caller.owner.client);
        self.by_address.increment(source_network(session.caller.address));
        self.sessions.insert(id, session);
    }

    fn retain(&mut self, keep: impl Fn(&Session) -> bool) {
        let Self { sessions, by_client, by_address, .. } = self;
        sessions.retain(|_, session| {
            let keep = keep(session);
            if !keep {
                by_client.decrement(session.caller.owner.client);
                by_address.decrement(source_network(session.caller.address));
            }
            keep
        });
    }

    fn remove(&mut self, id: &str) {
        if let Some(session) = self.sessions.remove(id) {
            self.by_client.decrement(session.caller.owner.client);
            self.by_address.decrement(source_network(session.caller.address));
        }
    }
}

/// A count for each key. A key is removed when its count reaches zero.
pub struct Counts<K>(HashMap<K, usize>);

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Hash + Eq> Counts<K> {
    pub fn get(&self, key: &K) -> usize {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub fn total(&self) -> usize {
        self.0.values().sum()
    }

    pub fn increment(&mut self, key: K) {
        *self.0.entry(key).or_default() += 1;
    }

    pub fn decrement(&mut self, key: K) {
        if let Entry::Occupied(mut count) = self.0.entry(key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Sessions {
    pub fn new(lifetime_ms: u64, sessions_max: usize) -> Self {
        Self { table: RwLock::default(), lifetime_ms, sessions_max }
    }

    /// How long a session lasts without being refreshed, in milliseconds.
    pub fn lifetime_ms(&self) -> u64 {
        self.lifetime_ms
    }

    /// Returns the session's ID and expiry time.
    pub fn open(
        &self,
        new_session: NewSession,
        now_ms: InstantMs,
    ) -> Result<(String, InstantMs), SessionError> {
        let NewSession {
            caller,
            grants,
            key_id,
            policy,
            limits,
            protocol,
            accepts_blocked_addresses,
            redirects,
            fingerprint,
            valid_until_ms,
        } = new_session;
        let expires_at_ms = (now_ms + self.lifetime_ms).min(valid_until_ms);
        let session = Session {
            caller,
            grants,
            key_id,
            policy: policy.map(Arc::new),
            limits,
            protocol,
            accepts_blocked_addresses,
            redirects,
            fingerprint,
            resolved_policy: OnceLock::new(),
            expires_at_ms: AtomicU64::new(expires_at_ms),
            valid_until_ms: AtomicU64::new(valid_until_ms),
        };
        let mut table = self.table.write();
        // One client or address may use at most half of the capacity.
        let half = self.sessions_max.div_ceil(2);
        let check_limits = |table: &SessionTable| {
            if table.sessions.len() >= self.sessions_max {
                Err(SessionError::TooMany(self.sessions_max))
            } else if table.by_client.get(&session.caller.owner.client) >= half {
                Err(SessionError::TooManyForClient(half))
            } else if table.by_address.get(&source_network(session.caller.address)) >= half {
                Err(SessionError::TooManyForAddress(half))
            } else {
                Ok(())
            }
        };
        if check_limits(&table).is_err() {
            // Try to free capacity by removing expired sessions. This is rate limited, because it
            // scans all sessions.
            if now_ms >= table.swept_ms.saturating_add(SWEEP_INTERVAL_MS) {
                table.swept_ms = now_ms;
                table.retain(|session| !session.is_expired(now_ms));
            }
            check_limits(&table)?;
        }
        let id = random_hex(SESSION_ID_BYTES);
        table.insert(id.clone(), Arc::new(session));
        Ok((id, expires_at_ms))
    }

    pub fn get(&self, id: &str, now_ms: InstantMs) -> Result<Arc<Session>, SessionError> {
        if id.is_empty() {
            return Err(SessionError::Missing);
        }
        let found = self.table.read().sessions.get(id).cloned();
        let session = found.ok_or(SessionError::Unknown)?;
        if !session.is_expired(now_ms) {
            return Ok(session);
        }
        // The session stays until it is swept, so that the client gets `Expired` instead of
        // `Unknown`.
        Err(SessionError::Expired)
    }

    /// Extends the session and returns its new expiry time.
    pub fn refresh(&self, id: &str, now_ms: InstantMs) -> Result<InstantMs, SessionError> {
        let session = self.get(id, now_ms)?;
        let expires_at_ms =
            (now_ms + self.lifetime_ms).min(session.valid_until_ms.load(Ordering::Relaxed));
        session.expires_at_ms.fetch_max(expires_at_ms, Ordering::Relaxed);
        Ok(expires_at_ms)
    }

    /// Removes a session that should not have been opened.
    pub fn revoke(&self, id: &str) {
        self.table.write().remove(id);
    }

    /// Revokes a client's sessions whose fingerprint differs from `current`, which is `None` if the
    /// client was deleted. Sessions of an unregistered client with the same name are kept.
    pub fn revoke_stale(&self, client: &ClientId, current: Option<Fingerprint>) {
        let keep = |session: &Session| {
            session.fingerprint.is_none()
                || session.fingerprint == current
                || session.caller.client != *client
        };
        self.table.write().retain(keep);
    }

    /// Revokes all sessions. Used when the system shard's state is replaced by a snapshot, since
    /// any credential may have changed.
    pub fn revoke_all(&self) {
        *self.table.write() = SessionTable::default();
    }

    /// Makes all sessions opened with an API key expire no later than `valid_until_ms`. Pass 0 to
    /// expire them immediately.
    pub fn expire_key_sessions(&self, key_id: &str, valid_until_ms: InstantMs) {
        let table = self.table.read();
        let key_sessions =
            table.sessions.values().filter(|session| session.key_id.as_deref() == Some(key_id));
        key_sessions.for_each(|session| session.limit_expiry(valid_until_ms));
    }

    /// Removes sessions that expired more than one lifetime ago.
    pub fn sweep(&self, now_ms: InstantMs) {
        let cutoff_ms = now_ms.saturating_sub(self.lifetime_ms);
        self.table
            .write()
            .retain(|session| session.expires_at_ms.load(Ordering::Relaxed) > cutoff_ms);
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
            && let Err(error) = self.keyring.load_cluster_key(&key)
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
            SessionError::TooMany(_)
            | SessionError::TooManyForClient(_)
            | SessionError::TooManyForAddress(_) => Code::LimitReached,
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{NamespaceId, Role};
    use boomerang_schema::rows::{ClientRow, Redacted};

    use super::*;

    fn client(name: &str) -> ClientId {
        name.parse().unwrap()
    }

    fn new_session(name: &str) -> NewSession {
        let number = ClientNumber(name.as_bytes()[0].into());
        let owner = Owner { client: number, namespace: NamespaceId::DEFAULT };
        NewSession {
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
        let sessions = Sessions::new(100, 10);
        let (id, expires_ms) = sessions.open(new_session("a"), 1_000).unwrap();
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
        let sessions = Sessions::new(100, 10);
        let with_key = |valid_until_ms| NewSession {
            key_id: Some("k".into()),
            valid_until_ms,
            ..new_session("a")
        };
        let (id, expires_ms) = sessions.open(with_key(1_050), 1_000).unwrap();
        assert_eq!(
            (expires_ms, sessions.refresh(&id, 1_040)),
            (1_050, Ok(1_050)),
            "a refresh should stop at the key's expiry"
        );
        assert_eq!(sessions.get(&id, 1_050).unwrap_err(), SessionError::Expired);
        let (id, _) = sessions.open(with_key(InstantMs::MAX), 1_000).unwrap();
        let (password_session_id, _) = sessions.open(new_session("a"), 1_000).unwrap();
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
    fn session_limits_apply_and_expired_sessions_free_capacity() {
        let sessions = Sessions::new(100, 4);
        for _ in 0..2 {
            sessions.open(new_session("a"), 1_000).unwrap();
        }
        assert_eq!(
            sessions.open(new_session("a"), 1_050).unwrap_err(),
            SessionError::TooManyForClient(2)
        );
        let (id, _) = sessions.open(new_session("b"), 1_050).unwrap();
        sessions.open(new_session("b"), 1_050).unwrap();
        assert_eq!(sessions.open(new_session("c"), 1_050).unwrap_err(), SessionError::TooMany(4));
        sessions.revoke(&id);
        sessions.open(new_session("c"), 1_050).unwrap();
        // The sessions above have all expired by this time.
        sessions.open(new_session("a"), 2_100).unwrap();
        assert_eq!(sessions.count(), 1);
        ["a", "b", "c"].iter().for_each(|name| sessions.revoke_stale(&client(name), None));
        assert_eq!(sessions.count(), 0);
        let table = sessions.table.read();
        assert!(
            table.by_client.0.is_empty() && table.by_address.0.is_empty(),
            "zero counts should be removed"
        );
    }

    #[test]
    fn address_limit_applies_across_clients() {
        let sessions = Sessions::new(100, 4);
        let from = |name: &str, address: &str| {
            let mut session = new_session(name);
            session.caller.address = address.parse().unwrap();
            sessions.open(session, 1_000)
        };
        from("a", "2001:db8::1").unwrap();
        from("b", "2001:db8::2").unwrap();
        assert_eq!(
            from("c", "2001:db8::3").unwrap_err(),
            SessionError::TooManyForAddress(2),
            "an IPv6 /64 should count as one address"
        );
        from("c", "2001:db8:1::1").unwrap();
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
        let sessions = Sessions::new(100, 10);
        let (other_client_session_id, _) = sessions.open(new_session("b"), 0).unwrap();
        let (id, _) = sessions
            .open(NewSession { fingerprint: Some(fingerprint), ..new_session("a") }, 0)
            .unwrap();
        sessions.revoke_stale(&client("a"), Some(fingerprint));
        assert!(
            sessions.get(&id, 0).is_ok(),
            "a session with the current fingerprint should survive"
        );
        let (unregistered_session_id, _) =
            sessions.open(NewSession { fingerprint: None, ..new_session("a") }, 0).unwrap();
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

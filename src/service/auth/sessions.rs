//! Who is who, until when. Sessions live in the memory of one node and end with it; a task outlives the session it was
//! registered in, because its policy is stored with it.
//!
//! What sessions are opened by is stored in group 0, which every node applies: each node ends its own sessions when it
//! applies that a client has changed or is gone, or that a key was revoked ([`Ending`]).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::Hash;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use boomerang_raft::Observer;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::{AccessMetaRow, ApiKeyRow, ClientRow, ShardMetaRow};
use boomerang_schema::sealing::Keyring;
use boomerang_shard::{Effect, key_ends};
use boomerang_store::Store;
use boomerang_task::locks::RwLock;
use boomerang_task::{ClientId, ClientLimits, ClientNumber, Grants, GroupId, InstantMs, Owner, Policy, Roles};
use boomerang_wire::problems::Code;

use super::authenticator::random_hex;
use super::caller::Caller;
use super::fingerprint::Fingerprint;
use crate::auth::source_network;
use crate::problem::Problem;

const SWEEP_AGAIN_AFTER_MS: u64 = 1_000;
/// 128 bits: not to be guessed.
const SESSION_ID_BYTES: usize = 16;

#[derive(Debug)]
pub struct Session {
    pub caller: Caller,
    /// The API key it was opened with.
    pub key_id: Option<String>,
    /// What the session's tasks are registered with: the client's defaults with the session's own settings over them.
    pub policy: Option<Arc<Policy>>,
    /// `policy` with the default retry filled in. Cached to avoid a copy for each task.
    pub resolved_policy: OnceLock<Arc<Policy>>,
    pub limits: ClientLimits,
    /// Understands the fields from 20 up.
    pub extended: bool,
    /// Wants to be told where else to go, rather than that this node goes there.
    pub redirects: bool,
    /// Its roles in all namespaces; none in a session that was not opened on this node.
    pub grants: Grants,
    /// Of the client's row that it was opened by; `None` is somebody who is not registered.
    fingerprint: Option<Fingerprint>,
    expires_at_ms: AtomicU64,
    /// It cannot be refreshed beyond this: then the key, token or certificate ends that it was opened with.
    ends_ms: AtomicU64,
}

impl Session {
    /// Of somebody who is in on another node, for one request.
    pub fn of_caller(caller: Caller, policy: Option<Policy>, limits: ClientLimits) -> Self {
        Self {
            caller,
            key_id: None,
            grants: Grants::default(),
            policy: policy.map(Arc::new),
            limits,
            extended: true,
            redirects: true,
            fingerprint: None,
            resolved_policy: OnceLock::new(),
            expires_at_ms: AtomicU64::new(InstantMs::MAX),
            ends_ms: AtomicU64::new(InstantMs::MAX),
        }
    }

    fn is_over(&self, now_ms: InstantMs) -> bool {
        // Both: it may be refreshed at the moment when its end is moved.
        self.expires_at_ms.load(Ordering::Relaxed) <= now_ms || self.ends_ms.load(Ordering::Relaxed) <= now_ms
    }

    /// Of a client that does not ask itself: what is done in its name, by whichever node it takes.
    pub fn of_client(client: ClientId, owner: Owner, roles: Roles, limits: ClientLimits) -> Self {
        let caller = Caller { client, owner, roles, everywhere: Roles::default(), address: IpAddr::from([0; 4]) };
        Self::of_node(caller, None, limits)
    }

    /// Of the node itself, which does not follow redirects.
    pub fn of_node(caller: Caller, policy: Option<Policy>, limits: ClientLimits) -> Self {
        Self { redirects: false, ..Self::of_caller(caller, policy, limits) }
    }

    /// Of a login by cookie, for one request.
    pub(crate) fn of_login(caller: Caller, grants: Grants, policy: Option<Policy>, limits: ClientLimits) -> Self {
        Self { grants, ..Self::of_node(caller, policy, limits) }
    }

    /// It ends then at the latest.
    fn end_by(&self, ends_ms: InstantMs) {
        self.ends_ms.fetch_min(ends_ms, Ordering::Relaxed);
        self.expires_at_ms.fetch_min(ends_ms, Ordering::Relaxed);
    }
}

/// A session as it begins.
#[derive(Debug)]
pub struct Opened {
    pub grants: Grants,
    pub caller: Caller,
    pub key_id: Option<String>,
    pub policy: Option<Policy>,
    pub limits: ClientLimits,
    pub extended: bool,
    pub redirects: bool,
    pub fingerprint: Option<Fingerprint>,
    /// See [`Session`].
    pub ends_ms: InstantMs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    #[error("session_id: is empty; authenticate first")]
    Missing,
    #[error("session is unknown: it has expired, or the node has restarted; authenticate again")]
    Unknown,
    #[error("session has expired; authenticate again")]
    Expired,
    #[error("{0} sessions are open, the limit of this node")]
    TooMany(usize),
    #[error("this client has {0} sessions open, the limit of one client at this node")]
    TooManyOfClient(usize),
    #[error("{0} sessions are open from this address, the limit of one address at this node")]
    TooManyOfAddress(usize),
}

pub struct Sessions {
    open: RwLock<Open>,
    lifetime_ms: u64,
    sessions_max: usize,
}

#[derive(Default)]
struct Open {
    sessions: HashMap<String, Arc<Session>>,
    /// How many each client has, and each address, or network of IPv6.
    by_client: Counts<ClientNumber>,
    by_address: Counts<IpAddr>,
    /// When those that had expired were last removed to make room.
    swept_ms: InstantMs,
}

impl Open {
    fn insert(&mut self, id: String, session: Arc<Session>) {
        self.by_client.enter(session.caller.owner.client);
        self.by_address.enter(source_network(session.caller.address));
        self.sessions.insert(id, session);
    }

    fn retain(&mut self, stays: impl Fn(&Session) -> bool) {
        let Self { sessions, by_client, by_address, .. } = self;
        sessions.retain(|_, session| {
            let stays = stays(session);
            if !stays {
                by_client.leave(session.caller.owner.client);
                by_address.leave(source_network(session.caller.address));
            }
            stays
        });
    }

    fn remove(&mut self, id: &str) {
        if let Some(session) = self.sessions.remove(id) {
            self.by_client.leave(session.caller.owner.client);
            self.by_address.leave(source_network(session.caller.address));
        }
    }
}

/// How many there are of each, without those that have none.
pub struct Counts<K>(HashMap<K, usize>);

impl<K> Default for Counts<K> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Hash + Eq> Counts<K> {
    pub fn of(&self, key: &K) -> usize {
        self.0.get(key).copied().unwrap_or(0)
    }

    pub fn all(&self) -> usize {
        self.0.values().sum()
    }

    pub fn enter(&mut self, key: K) {
        *self.0.entry(key).or_default() += 1;
    }

    pub fn leave(&mut self, key: K) {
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
        Self { open: RwLock::default(), lifetime_ms, sessions_max }
    }

    /// How long a session lasts without being refreshed, in milliseconds.
    pub fn lifetime_ms(&self) -> u64 {
        self.lifetime_ms
    }

    /// Returns the session's id and when it ends.
    pub fn open(&self, opened: Opened, now_ms: InstantMs) -> Result<(String, InstantMs), SessionError> {
        let Opened { caller, grants, key_id, policy, limits, extended, redirects, fingerprint, ends_ms } = opened;
        let expires_at_ms = (now_ms + self.lifetime_ms).min(ends_ms);
        let session = Session {
            caller,
            grants,
            key_id,
            policy: policy.map(Arc::new),
            limits,
            extended,
            redirects,
            fingerprint,
            resolved_policy: OnceLock::new(),
            expires_at_ms: AtomicU64::new(expires_at_ms),
            ends_ms: AtomicU64::new(ends_ms),
        };
        let mut open = self.open.write();
        // One client leaves room for others, and so does one address.
        let half = self.sessions_max.div_ceil(2);
        let refusal = |open: &Open| {
            if open.sessions.len() >= self.sessions_max {
                Err(SessionError::TooMany(self.sessions_max))
            } else if open.by_client.of(&session.caller.owner.client) >= half {
                Err(SessionError::TooManyOfClient(half))
            } else if open.by_address.of(&source_network(session.caller.address)) >= half {
                Err(SessionError::TooManyOfAddress(half))
            } else {
                Ok(())
            }
        };
        if refusal(&open).is_err() {
            // It looks at all of them.
            if now_ms >= open.swept_ms.saturating_add(SWEEP_AGAIN_AFTER_MS) {
                open.swept_ms = now_ms;
                open.retain(|session| !session.is_over(now_ms));
            }
            refusal(&open)?;
        }
        let id = random_hex(SESSION_ID_BYTES);
        open.insert(id.clone(), Arc::new(session));
        Ok((id, expires_at_ms))
    }

    pub fn get(&self, id: &str, now_ms: InstantMs) -> Result<Arc<Session>, SessionError> {
        if id.is_empty() {
            return Err(SessionError::Missing);
        }
        let found = self.open.read().sessions.get(id).cloned();
        let session = found.ok_or(SessionError::Unknown)?;
        if !session.is_over(now_ms) {
            return Ok(session);
        }
        // It stays until it is swept, so that its owner is told that it expired rather than that it never was.
        Err(SessionError::Expired)
    }

    /// Returns when the session ends now.
    pub fn refresh(&self, id: &str, now_ms: InstantMs) -> Result<InstantMs, SessionError> {
        let session = self.get(id, now_ms)?;
        let expires_at_ms = (now_ms + self.lifetime_ms).min(session.ends_ms.load(Ordering::Relaxed));
        session.expires_at_ms.fetch_max(expires_at_ms, Ordering::Relaxed);
        Ok(expires_at_ms)
    }

    /// Ends one that should not have been opened.
    pub fn end(&self, id: &str) {
        self.open.write().remove(id);
    }

    /// Ends all sessions of a client but those that were opened by what is stored about it now.
    pub fn end_others(&self, client: &ClientId, now: Option<Fingerprint>) {
        let stays = |session: &Session| {
            session.fingerprint.is_none() || session.fingerprint == now || session.caller.client != *client
        };
        self.open.write().retain(stays);
    }

    /// Nobody knows any more what they were opened by.
    pub fn end_all(&self) {
        *self.open.write() = Open::default();
    }

    /// Ends all sessions that were opened with an API key by when it ends; 0 is at once.
    pub fn end_all_of_key(&self, key_id: &str, ends_ms: InstantMs) {
        let open = self.open.read();
        let of_key = open.sessions.values().filter(|session| session.key_id.as_deref() == Some(key_id));
        of_key.for_each(|session| session.end_by(ends_ms));
    }

    /// Forgets what expired more than one lifetime ago.
    pub fn sweep(&self, now_ms: InstantMs) {
        let oldest = now_ms.saturating_sub(self.lifetime_ms);
        self.open.write().retain(|session| session.expires_at_ms.load(Ordering::Relaxed) > oldest);
    }

    pub fn count(&self) -> usize {
        self.open.read().sessions.len()
    }
}

/// Hears what is applied.
pub struct Ending {
    pub sessions: Arc<Sessions>,
    pub store: Store,
    pub keyring: Arc<Keyring>,
}

impl Ending {
    /// By which webhook secrets are sealed and opened from now on.
    fn learn_key(&self) {
        let meta = get_row::<AccessMetaRow>(&self.store, &Key::access_meta()).ok().flatten();
        if let Some(key) = meta.and_then(|meta| meta.sealing)
            && let Err(error) = self.keyring.learn(&key)
        {
            tracing::error!(%error, "callbacks that are to be signed will fail on this node");
        }
    }
}

impl Observer for Ending {
    fn applied(&self, group: GroupId, _: &ShardMetaRow, effects: &[Effect]) {
        if group != GroupId::CLUSTER {
            return;
        }
        for effect in effects {
            match effect {
                Effect::ClientChanged { client } => {
                    // A store that cannot be read ends the node elsewhere, and until then nobody stays in.
                    let row = get_row::<ClientRow>(&self.store, &Key::client(client.as_str()));
                    self.sessions.end_others(client, row.ok().flatten().as_ref().map(Fingerprint::of));
                }
                Effect::KeyChanged { key_id } => {
                    let row = get_row::<ApiKeyRow>(&self.store, &Key::api_key(key_id));
                    self.sessions.end_all_of_key(key_id, row.ok().flatten().as_ref().map_or(0, key_ends));
                }
                Effect::SealingChanged => self.learn_key(),
                Effect::Scheduled { .. }
                | Effect::Ended { .. }
                | Effect::Owns { .. }
                | Effect::QuotasChanged
                | Effect::Run(_)
                | Effect::Work(_)
                | Effect::SlotsChanged
                | Effect::Marked { .. }
                | Effect::SetBack
                | Effect::StillOut(_)
                | Effect::Trouble(_) => {}
            }
        }
    }

    fn replaced(&self, group: GroupId) {
        if group == GroupId::CLUSTER {
            self.sessions.end_all();
            self.learn_key();
        }
    }
}

impl From<SessionError> for Problem {
    fn from(error: SessionError) -> Self {
        let code = match error {
            SessionError::Missing => Code::Unauthorized,
            SessionError::Unknown | SessionError::Expired => Code::SessionExpired,
            SessionError::TooMany(_) | SessionError::TooManyOfClient(_) | SessionError::TooManyOfAddress(_) => {
                Code::LimitReached
            }
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use boomerang_task::{NamespaceId, Role};

    use super::*;

    fn client(name: &str) -> ClientId {
        name.parse().unwrap()
    }

    fn opened(name: &str) -> Opened {
        let number = ClientNumber(name.as_bytes()[0].into());
        let owner = Owner { client: number, namespace: NamespaceId::DEFAULT };
        Opened {
            grants: Grants::default(),
            caller: Caller::new(client(name), owner, &Grants::default(), [127, 0, 0, name.as_bytes()[0]].into()),
            key_id: None,
            policy: None,
            limits: ClientLimits::default(),
            extended: false,
            redirects: false,
            fingerprint: Some(Fingerprint::from_number(0)),
            ends_ms: InstantMs::MAX,
        }
    }

    #[test]
    fn a_session_ends_unless_it_is_refreshed() {
        let sessions = Sessions::new(100, 10);
        let (id, expires) = sessions.open(opened("a"), 1_000).unwrap();
        assert_eq!(expires, 1_100);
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
    fn a_session_ends_with_the_key_it_was_opened_with() {
        let sessions = Sessions::new(100, 10);
        let of_key = |ends_ms| Opened { key_id: Some("k".into()), ends_ms, ..opened("a") };
        let (id, expires) = sessions.open(of_key(1_050), 1_000).unwrap();
        assert_eq!((expires, sessions.refresh(&id, 1_040)), (1_050, Ok(1_050)), "it is not refreshed beyond its end");
        assert_eq!(sessions.get(&id, 1_050).unwrap_err(), SessionError::Expired);
        let (id, _) = sessions.open(of_key(InstantMs::MAX), 1_000).unwrap();
        let (other, _) = sessions.open(opened("a"), 1_000).unwrap();
        sessions.end_all_of_key("k", 1_070);
        assert!(sessions.get(&id, 1_069).is_ok(), "a key that was replaced is good for a while");
        assert_eq!(sessions.refresh(&id, 1_069), Ok(1_070));
        assert_eq!(sessions.get(&id, 1_070).unwrap_err(), SessionError::Expired);
        sessions.end_all_of_key("k", 0);
        assert_eq!(sessions.get(&id, 1_000).unwrap_err(), SessionError::Expired);
        assert!(sessions.get(&other, 1_099).is_ok(), "it came with a password");
    }

    #[test]
    fn their_number_is_bounded_and_expired_ones_make_room() {
        let sessions = Sessions::new(100, 4);
        for _ in 0..2 {
            sessions.open(opened("a"), 1_000).unwrap();
        }
        assert_eq!(sessions.open(opened("a"), 1_050).unwrap_err(), SessionError::TooManyOfClient(2));
        let (id, _) = sessions.open(opened("b"), 1_050).unwrap();
        sessions.open(opened("b"), 1_050).unwrap();
        assert_eq!(sessions.open(opened("c"), 1_050).unwrap_err(), SessionError::TooMany(4));
        sessions.end(&id);
        sessions.open(opened("c"), 1_050).unwrap();
        // All others have expired by then.
        sessions.open(opened("a"), 2_100).unwrap();
        assert_eq!(sessions.count(), 1);
        ["a", "b", "c"].iter().for_each(|name| sessions.end_others(&client(name), None));
        assert_eq!(sessions.count(), 0);
        let open = sessions.open.read();
        assert!(open.by_client.0.is_empty() && open.by_address.0.is_empty(), "nothing stays of those who have left");
    }

    #[test]
    fn one_address_leaves_room_for_others_whoever_comes_from_there() {
        let sessions = Sessions::new(100, 4);
        let from = |name: &str, address: &str| {
            let mut opened = opened(name);
            opened.caller.address = address.parse().unwrap();
            sessions.open(opened, 1_000)
        };
        from("a", "2001:db8::1").unwrap();
        from("b", "2001:db8::2").unwrap();
        assert_eq!(
            from("c", "2001:db8::3").unwrap_err(),
            SessionError::TooManyOfAddress(2),
            "a network is one address"
        );
        from("c", "2001:db8:1::1").unwrap();
    }

    #[test]
    fn a_client_that_has_changed_comes_in_again() {
        let row = ClientRow {
            number: ClientNumber(1),
            password_hash: "hash".into(),
            grants: Grants::one(Role::Producer, NamespaceId::DEFAULT),
            policy: None,
            limits: ClientLimits::default(),
            since_ms: 1,
            api_keys: Vec::new(),
        };
        let fingerprint = Fingerprint::of(&row);
        assert_eq!(Fingerprint::of(&ClientRow { api_keys: vec!["k".into()], ..row.clone() }), fingerprint);
        let sessions = Sessions::new(100, 10);
        let (other, _) = sessions.open(opened("b"), 0).unwrap();
        let (id, _) = sessions.open(Opened { fingerprint: Some(fingerprint), ..opened("a") }, 0).unwrap();
        sessions.end_others(&client("a"), Some(fingerprint));
        assert!(sessions.get(&id, 0).is_ok(), "it was let in by the leader, before this node had heard of the client");
        let (token, _) = sessions.open(Opened { fingerprint: None, ..opened("a") }, 0).unwrap();
        let promoted = ClientRow { grants: Grants::administrator(), ..row.clone() };
        assert_ne!(Fingerprint::of(&ClientRow { number: ClientNumber(2), ..row }), fingerprint, "another of its name");
        sessions.end_others(&client("a"), Some(Fingerprint::of(&promoted)));
        assert!(sessions.get(&token, 0).is_ok(), "it is called the same, and is not registered");
        assert_eq!(sessions.get(&id, 0).unwrap_err(), SessionError::Unknown);
        assert!(sessions.get(&other, 0).is_ok());
    }
}

//! Authentication by password, API key or certificate.
//!
//! Clients and keys are stored in the system shard, and a node normally checks credentials against
//! its own replica. That replica may lag, and a new or drained node has none. So before it rejects
//! a login, the node fetches the stored record from the system shard's leader and checks against
//! that. Passwords and API keys are never sent to another node.
//!
//! Password checks have limited concurrency (see [`super::passwords`]), and repeated failures are
//! rate limited (see [`super::failures`]). All clients reconnect at once after a failover, so
//! verified passwords are cached: each is hashed once instead of once per connection. An API key
//! has 256 random bits, so one fast hash is enough to protect it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::certs::contents::CertIdentity;
use boomerang_core::locks::Mutex;
use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, Grants, InstantMs, Invalid, NamespaceName, Policy,
};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{ApiKeyRow, ClientRow};
use boomerang_shard::api_key_expiry;
use boomerang_store::Store;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::AuthHandshake;
use data_encoding::HEXLOWER;
use hmac::{Hmac, KeyInit, Mac};
use rand::Rng;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};

use super::directory::Directory;
use super::failures::FailureLimiter;
use super::fingerprint::Fingerprint;
use super::passwords::{Busy, PasswordPool};
use crate::auth::source_network;
use crate::problem::Problem;

/// Maximum number of concurrent credential lookups on the system shard's leader.
const LEADER_LOOKUPS_MAX: usize = 16;
/// Retry delay suggested to a caller whose credentials could not be checked.
const BUSY_RETRY_AFTER: Duration = Duration::from_millis(500);
pub const PASSWORD_BYTES_MAX: usize = 1024;
const PASSWORD_CACHE_MAX: usize = 16 * 1024;
/// A fixed prefix lets secret scanners find leaked API keys.
const KEY_PREFIX: &str = "bmr";
const KEY_ID_BYTES: usize = 8;
const KEY_SECRET_BYTES: usize = 32;
const KEY_CHECKSUM_BYTES: usize = 4;
/// An unregistered client's number is derived from its name and its JWT issuer. This value stands
/// in for the issuer when authentication is disabled.
pub(super) const OPEN_MODE_ISSUER: &str = "";

#[derive(Debug, thiserror::Error)]
pub enum AuthError {
    /// One message for every cause, so that it does not reveal which clients exist.
    #[error("client id or password is wrong")]
    WrongPassword,
    #[error("API key is invalid, revoked or expired")]
    WrongKey,
    #[error("client '{0}' has no role in any namespace")]
    NoRole(ClientId),
    #[error("client '{0}' has no role in namespace '{1}', or there is no such namespace")]
    NoRoleIn(ClientId, NamespaceName),
    #[error("the certificate names '{0}', and no such client is registered")]
    NotRegistered(ClientId),
    #[error("the certificate has expired; connect again with a new one")]
    CertificateExpired,
    #[error("too many logins are waiting; the credentials were not checked, try again")]
    Busy,
    #[error(
        "this node is new or drained and cannot check credentials right now; retry or use another \
         node"
    )]
    LeaderUnreachable,
    #[error(
        "too many failed logins from this address or for this client; the credentials were not \
         checked"
    )]
    TooManyFailures(Duration),
    #[error("password: {0} bytes, the limit is {PASSWORD_BYTES_MAX}")]
    PasswordTooLong(usize),
    #[error("password: is empty")]
    PasswordEmpty,
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<Busy> for AuthError {
    fn from(_: Busy) -> Self {
        Self::Busy
    }
}

/// The result of a successful authentication.
#[derive(Debug)]
pub struct Identity {
    pub client: ClientId,
    pub number: ClientNumber,
    pub grants: Grants,
    /// Default policy for the client's tasks.
    pub policy: Option<Policy>,
    pub limits: ClientLimits,
    /// Fingerprint of the client's stored record. `None` for an unregistered client.
    pub fingerprint: Option<Fingerprint>,
    /// Set if the client authenticated with an API key.
    pub key_id: Option<String>,
    /// When the credential expires. `InstantMs::MAX` if it never does.
    pub valid_until_ms: InstantMs,
}

impl Identity {
    pub(crate) fn registered(client: ClientId, row: ClientRow) -> Self {
        let fingerprint = Some(Fingerprint::of(&row));
        let ClientRow { number, grants, policy, limits, .. } = row;
        Self {
            client,
            number,
            grants,
            policy,
            limits,
            fingerprint,
            key_id: None,
            valid_until_ms: InstantMs::MAX,
        }
    }

    /// The identity used when authentication is disabled: always an administrator, with the
    /// client's other stored settings if it is registered.
    fn open_mode(client: ClientId, row: Option<ClientRow>) -> Self {
        let grants = Grants::administrator();
        match row {
            Some(row) => Self { grants, ..Self::registered(client, row) },
            None => Self {
                number: ClientNumber::for_unregistered(OPEN_MODE_ISSUER, &client),
                client,
                grants,
                policy: None,
                limits: ClientLimits::default(),
                fingerprint: None,
                key_id: None,
                valid_until_ms: InstantMs::MAX,
            },
        }
    }
}

/// The identity that a caller claims, before it is verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimedIdentity {
    Client(ClientId),
    /// The key ID embedded in an API key.
    Key(String),
}

/// The stored records needed to verify a claimed identity.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredCredentials {
    client: ClientId,
    row: ClientRow,
    key: Option<ApiKeyRow>,
}

/// The credentials stored on the system shard's leader, and its applied index at the time of the
/// lookup.
pub type LeaderLookupResult = Result<(Option<StoredCredentials>, u64), AuthError>;

impl AuthError {
    /// How long to wait before retrying, if the error is temporary.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            AuthError::Busy | AuthError::LeaderUnreachable => Some(BUSY_RETRY_AFTER),
            AuthError::TooManyFailures(wait) => Some(*wait),
            _ => None,
        }
    }
}

/// Verifies passwords, API keys and certificates.
pub struct Authenticator {
    directory: Directory,
    store: Store,
    passwords: PasswordPool,
    /// Limits concurrent lookups on the system shard's leader.
    leader_lookups: Semaphore,
    password_cache: PasswordCache,
    /// Makes concurrent logins with the same client and password share one password check.
    check_locks: Mutex<CheckLocks>,
    failures: Mutex<FailureLimiter>,
    /// Disables authentication (`boomerang dev`): any client name is accepted as an administrator.
    open: bool,
}

/// Cache of verified passwords, stored as HMACs of the client name and password. The HMAC key is
/// random for each process and never persisted.
struct PasswordCache {
    key: [u8; 32],
    /// Each value is the stored hash that the password was verified against. An entry no longer
    /// matches once that hash changes.
    entries: Mutex<HashMap<PasswordDigest, String>>,
}

/// Identifies a pair of client and password, whether or not the password is correct.
type PasswordDigest = [u8; 32];

impl PasswordCache {
    fn new() -> Self {
        let mut key = [0; 32];
        rand::rng().fill_bytes(&mut key);
        Self { key, entries: Mutex::default() }
    }

    fn digest(&self, client: &ClientId, password: &str) -> PasswordDigest {
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.key).expect("HMAC accepts keys of any length");
        // Client names contain no zero byte, so the concatenation is unambiguous.
        [client.as_str().as_bytes(), &[0], password.as_bytes()]
            .iter()
            .for_each(|part| mac.update(part));
        mac.finalize().into_bytes().into()
    }

    /// Whether the password was verified earlier, against any stored hash.
    fn contains(&self, digest: &PasswordDigest) -> bool {
        self.entries.lock().contains_key(digest)
    }

    fn matches(&self, digest: &PasswordDigest, password_hash: &str) -> bool {
        self.entries.lock().get(digest).is_some_and(|hash| hash == password_hash)
    }

    fn add(&self, digest: PasswordDigest, password_hash: String) {
        let mut entries = self.entries.lock();
        if entries.len() >= PASSWORD_CACHE_MAX {
            entries.clear();
        }
        entries.insert(digest, password_hash);
    }

    fn remove(&self, digest: &PasswordDigest) {
        self.entries.lock().remove(digest);
    }
}

/// One lock for each password that is being checked.
type CheckLocks = HashMap<PasswordDigest, Arc<AsyncMutex<()>>>;

/// A handle to the lock that serializes checks of one password. Dropping the last handle removes
/// the lock from the map.
struct CheckLockHandle<'a> {
    check_locks: &'a Mutex<CheckLocks>,
    digest: PasswordDigest,
    lock: Arc<AsyncMutex<()>>,
}

impl<'a> CheckLockHandle<'a> {
    fn new(check_locks: &'a Mutex<CheckLocks>, digest: PasswordDigest) -> Self {
        let lock = check_locks.lock().entry(digest).or_default().clone();
        Self { check_locks, digest, lock }
    }
}

impl Drop for CheckLockHandle<'_> {
    fn drop(&mut self) {
        let mut check_locks = self.check_locks.lock();
        // Drop our reference while the map is locked, so that if two handles are dropped
        // concurrently, the second sees that it is the last.
        self.lock = Arc::default();
        if check_locks.get(&self.digest).is_some_and(|lock| Arc::strong_count(lock) == 1) {
            check_locks.remove(&self.digest);
        }
    }
}

/// A newly generated API key. `key` is returned to the caller once and never stored.
pub struct NewKey {
    pub key_id: String,
    pub key: String,
    pub secret_hash: [u8; 32],
}

impl Authenticator {
    pub fn new(store: Store, runtime: Handle, open: bool) -> Self {
        Self {
            directory: Directory::new(store.clone()),
            store,
            passwords: PasswordPool::new(runtime),
            leader_lookups: Semaphore::new(LEADER_LOOKUPS_MAX),
            password_cache: PasswordCache::new(),
            check_locks: Mutex::default(),
            failures: Mutex::default(),
            open,
        }
    }

    /// Whether authentication is disabled, which makes every caller an administrator.
    pub fn is_open(&self) -> bool {
        self.open
    }

    /// Looks up the credentials in this node's replica of the system shard.
    pub fn lookup_local(
        &self,
        claimed: &ClaimedIdentity,
    ) -> Result<Option<StoredCredentials>, StoreError> {
        let (client, key) = match claimed {
            ClaimedIdentity::Client(client) => (client.clone(), None),
            ClaimedIdentity::Key(key_id) => {
                let Some(row) = self.directory.key(key_id)? else { return Ok(None) };
                (row.client.clone(), Some(row))
            }
        };
        // The two reads are not atomic. A key that was revoked between them must not be paired with
        // the client's new roles.
        let is_current = |row: &ClientRow| match claimed {
            ClaimedIdentity::Client(_) => true,
            ClaimedIdentity::Key(key_id) => row.api_keys.contains(key_id),
        };
        Ok(self.directory.client(&client)?.filter(is_current).map(|row| StoredCredentials {
            client,
            row,
            key,
        }))
    }

    /// Checks a shared secret that belongs to no client, unless this address has too many failures.
    pub fn check_shared_secret(
        &self,
        from: IpAddr,
        now_ms: InstantMs,
        is_valid: impl FnOnce() -> bool,
    ) -> Result<(), AuthError> {
        if let Some(wait) = self.failures.lock().wait(source_network(from), None, now_ms) {
            return Err(AuthError::TooManyFailures(wait));
        }
        if is_valid() {
            return Ok(());
        }
        self.failures.lock().record_attempt(source_network(from), None, now_ms);
        Err(AuthError::WrongPassword)
    }

    /// Counts a login attempt as failed before its credentials are checked; a successful attempt is
    /// refunded afterward. Fails without counting if there have been too many failures. `from` is a
    /// [`source_network`].
    pub(crate) fn count_attempt(
        &self,
        from: IpAddr,
        client: Option<&ClientId>,
        now_ms: InstantMs,
    ) -> Result<(), AuthError> {
        let mut failures = self.failures.lock();
        match failures.wait(from, client, now_ms) {
            Some(wait) => Err(AuthError::TooManyFailures(wait)),
            None => {
                failures.record_attempt(from, client, now_ms);
                Ok(())
            }
        }
    }

    /// Undoes [`Self::count_attempt`] for a successful attempt that named no client.
    pub(crate) fn refund(&self, from: IpAddr) {
        self.failures.lock().refund(from, None);
    }

    /// Verifies a handshake against the local replica, and then against the system shard's leader
    /// if needed. Returns the identity and the leader's applied index, which is 0 if the local
    /// replica was enough.
    ///
    /// `query_leader` returns `None` if this node is the leader. `cert` is set for certificate
    /// authentication. A certificate proves the name, but not that the client is registered.
    pub async fn identify<A: Future<Output = LeaderLookupResult>>(
        &self,
        handshake: &AuthHandshake,
        cert: Option<&CertIdentity>,
        from: IpAddr,
        now_ms: InstantMs,
        query_leader: impl FnOnce(ClaimedIdentity) -> Option<A>,
    ) -> Result<(Identity, u64), AuthError> {
        let claimed = match cert {
            Some(cert) => ClaimedIdentity::Client(cert.client.clone()),
            None => ClaimedIdentity::from_handshake(handshake)?,
        };
        if self.open {
            let local_record = self.lookup_local(&claimed)?;
            let ClaimedIdentity::Client(client) = claimed else {
                return Ok((check_key(&handshake.token, local_record, now_ms)?, 0));
            };
            return Ok((Identity::open_mode(client, local_record.map(|stored| stored.row)), 0));
        }
        if let Some(cert) = cert {
            if cert.expires_at_ms <= now_ms {
                return Err(AuthError::CertificateExpired);
            }
            let local_record = self.lookup_local(&claimed)?;
            return self
                .identify_by_certificate(cert, local_record, from, now_ms, query_leader(claimed))
                .await;
        }
        if handshake.password.len() > PASSWORD_BYTES_MAX {
            return Err(AuthError::PasswordTooLong(handshake.password.len()));
        }
        let client = claimed.client().cloned();
        let result = self
            .identify_by_secret(handshake, claimed, source_network(from), now_ms, query_leader)
            .await;
        if let (
            Some(client),
            Err(AuthError::WrongPassword | AuthError::Busy | AuthError::TooManyFailures(_)),
        ) = (client, &result)
        {
            self.failures.lock().record_rejection(source_network(from), &client, now_ms);
        }
        result
    }

    /// Authenticates by password or API key.
    async fn identify_by_secret<A: Future<Output = LeaderLookupResult>>(
        &self,
        handshake: &AuthHandshake,
        claimed: ClaimedIdentity,
        from: IpAddr,
        now_ms: InstantMs,
        query_leader: impl FnOnce(ClaimedIdentity) -> Option<A>,
    ) -> Result<(Identity, u64), AuthError> {
        let digest =
            claimed.client().map(|client| self.password_cache.digest(client, &handshake.password));
        let is_new = |digest| {
            !self.password_cache.contains(&digest) && !self.check_locks.lock().contains_key(&digest)
        };
        // Check the limits early for a password that is neither cached nor being checked. This
        // rejects most of a flood of guesses without reading the store.
        if digest.is_some_and(is_new) {
            if let Some(wait) = self.failures.lock().wait(from, claimed.client(), now_ms) {
                return Err(AuthError::TooManyFailures(wait));
            }
            if self.passwords.is_full() {
                return Err(AuthError::Busy);
            }
        }
        let local_record = self.lookup_local(&claimed)?;
        // The fast path (a cached password or an API key) does not count as a login attempt, so
        // failures by others at the same address cannot lock out a client that passes it.
        let check_fast_path = || {
            self.check_fast_path(&claimed, digest, handshake, local_record.clone(), from, now_ms)
        };
        if let Some(identity) = check_fast_path() {
            return Ok((identity, 0));
        }
        let handle = digest.map(|digest| CheckLockHandle::new(&self.check_locks, digest));
        let guard = match &handle {
            Some(handle) => Some(handle.lock.lock().await),
            None => None,
        };
        if let Some(identity) = check_fast_path() {
            return Ok((identity, 0));
        }
        let was_verified = |digest: &PasswordDigest| {
            let is_blocked = |client| self.failures.lock().is_blocked(from, client, now_ms);
            local_record.is_none()
                && self.password_cache.contains(digest)
                && !claimed.client().is_some_and(is_blocked)
        };
        match (digest.filter(was_verified), query_leader(claimed.clone())) {
            // The client is not stored locally, but its password was verified earlier. A node
            // without a system shard replica keeps sessions short, so clients log in too often to
            // hash the password each time. Compare the cached hash with the leader's record
            // instead.
            (Some(digest), Some(leader_lookup)) => {
                drop(guard);
                // Only callers with a previously verified password get here, so they wait for a
                // lookup permit instead of being rejected as busy.
                let permit =
                    self.leader_lookups.acquire().await.expect("the semaphore is never closed");
                let (leader_record, applied_index) = leader_lookup.await?;
                drop(permit);
                if let Some(identity) = self.check_fast_path(
                    &claimed,
                    Some(digest),
                    handshake,
                    leader_record.clone(),
                    from,
                    now_ms,
                ) {
                    return Ok((identity, applied_index));
                }
                self.password_cache.remove(&digest);
                let (identity, _) = self
                    .identify_rate_limited(
                        handshake,
                        &claimed,
                        leader_record,
                        from,
                        now_ms,
                        None::<A>,
                    )
                    .await?;
                Ok((identity, applied_index))
            }
            (_, leader_lookup) => {
                self.identify_rate_limited(
                    handshake,
                    &claimed,
                    local_record.clone(),
                    from,
                    now_ms,
                    leader_lookup,
                )
                .await
            }
        }
    }

    /// Runs the leader lookup for a login attempt that [`Self::count_attempt`] has already counted,
    /// unless too many lookups are in flight. An unreachable leader does not count as a failed
    /// login, because clients are told to retry soon.
    async fn run_leader_lookup(
        &self,
        claimed: &ClaimedIdentity,
        from: IpAddr,
        leader_lookup: impl Future<Output = LeaderLookupResult>,
    ) -> LeaderLookupResult {
        let _permit = self.leader_lookups.try_acquire().map_err(|_| AuthError::Busy)?;
        let result = leader_lookup.await;
        if matches!(result, Err(AuthError::LeaderUnreachable))
            && self.lookup_local(claimed)?.is_none()
        {
            self.failures.lock().refund(from, claimed.client());
        }
        result
    }

    /// Looks up the client named in a verified certificate: locally first, then on the system
    /// shard's leader.
    async fn identify_by_certificate(
        &self,
        cert: &CertIdentity,
        local_record: Option<StoredCredentials>,
        from: IpAddr,
        now_ms: InstantMs,
        leader_lookup: Option<impl Future<Output = LeaderLookupResult>>,
    ) -> Result<(Identity, u64), AuthError> {
        let client = cert.client.clone();
        let (credentials, applied_index) = match (local_record, leader_lookup) {
            (None, Some(leader_lookup)) => {
                let claimed = ClaimedIdentity::Client(client.clone());
                self.count_attempt(source_network(from), Some(&client), now_ms)?;
                let response =
                    self.run_leader_lookup(&claimed, source_network(from), leader_lookup).await?;
                if response.0.is_some() {
                    self.failures.lock().refund(source_network(from), Some(&client));
                }
                response
            }
            (local_record, _) => (local_record, 0),
        };
        match credentials {
            Some(StoredCredentials { row, .. }) => {
                let valid_until_ms = cert.expires_at_ms;
                Ok((
                    Identity { valid_until_ms, ..Identity::registered(client, row) },
                    applied_index,
                ))
            }
            None => Err(AuthError::NotRegistered(client)),
        }
    }

    async fn identify_rate_limited(
        &self,
        handshake: &AuthHandshake,
        claimed: &ClaimedIdentity,
        local_record: Option<StoredCredentials>,
        from: IpAddr,
        now_ms: InstantMs,
        leader_lookup: Option<impl Future<Output = LeaderLookupResult>>,
    ) -> Result<(Identity, u64), AuthError> {
        self.count_attempt(from, claimed.client(), now_ms)?;
        let rejection = match self.check(handshake, local_record.clone(), now_ms).await {
            Ok(identity) => {
                self.failures.lock().refund(from, claimed.client());
                return Ok((identity, 0));
            }
            Err(rejection @ (AuthError::WrongPassword | AuthError::WrongKey)) => rejection,
            Err(error) => {
                // The password was not checked. Refund the attempt, or many valid clients behind
                // one address would throttle each other.
                if matches!(error, AuthError::Busy) {
                    self.failures.lock().refund(from, claimed.client());
                }
                return Err(error);
            }
        };
        let Some(leader_lookup) = leader_lookup else { return Err(rejection) };
        let (leader_record @ Some(_), applied_index) =
            self.run_leader_lookup(claimed, from, leader_lookup).await?
        else {
            return Err(rejection);
        };
        if leader_record == local_record {
            return Err(rejection);
        }
        let identity = self.check(handshake, leader_record, now_ms).await?;
        self.failures.lock().refund(from, claimed.client());
        Ok((identity, applied_index))
    }

    /// Authenticates without Argon2, by a cached password or an API key.
    fn check_fast_path(
        &self,
        claimed: &ClaimedIdentity,
        digest: Option<PasswordDigest>,
        handshake: &AuthHandshake,
        record: Option<StoredCredentials>,
        from: IpAddr,
        now_ms: InstantMs,
    ) -> Option<Identity> {
        let ClaimedIdentity::Client(client) = claimed else {
            return check_key(&handshake.token, record, now_ms).ok();
        };
        let row = record?.row;
        let is_cached =
            digest.is_some_and(|digest| self.password_cache.matches(&digest, &row.password_hash.0));
        let is_valid = is_cached && !self.failures.lock().is_blocked(from, client, now_ms);
        is_valid.then(|| Identity::registered(client.clone(), row))
    }

    /// The cluster secret that signs cookies. Empty until the first administrator is created.
    pub(crate) fn secret(&self) -> Result<Vec<u8>, StoreError> {
        let meta = Key::access_meta().read(&self.store)?;
        Ok(meta.unwrap_or_default().secret.0)
    }

    /// Verifies the handshake's password or API key against the stored credentials.
    async fn check(
        &self,
        handshake: &AuthHandshake,
        stored: Option<StoredCredentials>,
        now_ms: InstantMs,
    ) -> Result<Identity, AuthError> {
        if !handshake.token.is_empty() {
            return check_key(&handshake.token, stored, now_ms);
        }
        // Hash the password even for an unknown client, so that timing does not reveal which
        // clients exist.
        let hash = stored.as_ref().map(|stored| stored.row.password_hash.0.clone());
        let is_valid = self.passwords.verify(handshake.password.clone(), hash).await?;
        match stored {
            Some(StoredCredentials { client, row, .. }) if is_valid => {
                self.password_cache.add(
                    self.password_cache.digest(&client, &handshake.password),
                    row.password_hash.0.clone(),
                );
                Ok(Identity::registered(client, row))
            }
            _ => Err(AuthError::WrongPassword),
        }
    }

    pub fn admin_exists(&self) -> Result<bool, StoreError> {
        Ok(self.store.get_state(&Key::client(ClientId::ADMIN))?.is_some())
    }

    /// The hash to store for a new password.
    pub async fn hash(&self, password: String) -> Result<String, AuthError> {
        if password.is_empty() {
            return Err(AuthError::PasswordEmpty);
        }
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(AuthError::PasswordTooLong(password.len()));
        }
        Ok(self.passwords.hash(password).await?)
    }
}

impl ClaimedIdentity {
    pub fn from_handshake(handshake: &AuthHandshake) -> Result<Self, AuthError> {
        if handshake.token.is_empty() {
            return Ok(Self::Client(handshake.client_id.parse()?));
        }
        let (key_id, _) = parse_key(&handshake.token).ok_or(AuthError::WrongKey)?;
        Ok(Self::Key(key_id.to_owned()))
    }

    fn client(&self) -> Option<&ClientId> {
        match self {
            Self::Client(client) => Some(client),
            Self::Key(_) => None,
        }
    }
}

fn check_key(
    key: &str,
    stored: Option<StoredCredentials>,
    now_ms: InstantMs,
) -> Result<Identity, AuthError> {
    let (key_id, secret) = parse_key(key).ok_or(AuthError::WrongKey)?;
    let StoredCredentials { client, row, key } = stored.ok_or(AuthError::WrongKey)?;
    let is_valid = |key: &ApiKeyRow| {
        constant_time_eq(&key.secret_hash.0, &hash_secret(secret)) && api_key_expiry(key) > now_ms
    };
    let valid_until_ms =
        key.filter(is_valid).as_ref().map(api_key_expiry).ok_or(AuthError::WrongKey)?;
    Ok(Identity {
        key_id: Some(key_id.to_owned()),
        valid_until_ms,
        ..Identity::registered(client, row)
    })
}

pub fn constant_time_eq(a: &[u8; 32], b: &[u8; 32]) -> bool {
    a.iter().zip(b).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}

fn hash_secret(secret: &str) -> [u8; 32] {
    Sha256::digest(secret.as_bytes()).into()
}

fn parse_key(key: &str) -> Option<(&str, &str)> {
    let (key_body, checksum) = key.rsplit_once('_')?;
    let (id, secret) = key_body.strip_prefix(KEY_PREFIX)?.strip_prefix('_')?.split_once('_')?;
    let is_well_formed = id.len() == 2 * KEY_ID_BYTES && secret.len() == 2 * KEY_SECRET_BYTES;
    (is_well_formed && checksum == key_checksum(key_body)).then_some((id, secret))
}

/// The checksum at the end of a key. It lets secret scanners rule out false positives.
fn key_checksum(key_body: &str) -> String {
    HEXLOWER.encode(&Sha256::digest(key_body)[..KEY_CHECKSUM_BYTES])
}

pub fn new_key() -> NewKey {
    let key_id = random_hex(KEY_ID_BYTES);
    let secret = random_hex(KEY_SECRET_BYTES);
    let secret_hash = hash_secret(&secret);
    let key_body = format!("{KEY_PREFIX}_{key_id}_{secret}");
    NewKey { key: format!("{key_body}_{}", key_checksum(&key_body)), key_id, secret_hash }
}

/// `bytes` random bytes in hexadecimal.
pub fn random_hex(bytes: usize) -> String {
    HEXLOWER.encode(&random_bytes(bytes))
}

pub fn random_bytes(bytes: usize) -> Vec<u8> {
    let mut random = vec![0; bytes];
    rand::rng().fill_bytes(&mut random);
    random
}

impl From<AuthError> for Problem {
    fn from(error: AuthError) -> Self {
        if let Some(wait) = error.retry_after() {
            return Self::overloaded(error.to_string(), wait);
        }
        let code = match error {
            AuthError::WrongPassword
            | AuthError::WrongKey
            | AuthError::NotRegistered(_)
            | AuthError::CertificateExpired
            | AuthError::NoRole(_)
            | AuthError::NoRoleIn(..) => Code::Unauthorized,
            AuthError::PasswordTooLong(_) | AuthError::PasswordEmpty | AuthError::Invalid(_) => {
                Code::InvalidRequest
            }
            AuthError::Store(_) => Code::Failed,
            AuthError::Busy | AuthError::LeaderUnreachable | AuthError::TooManyFailures(_) => {
                Code::Overloaded
            }
        };
        Self::new(code, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use boomerang_schema::codec::assert_fields_are;
    use boomerang_schema::rows::Redacted;
    use boomerang_store::memory::MemoryDisk;
    use futures::FutureExt;

    use super::*;

    /// The encoding of a client with an API key.
    const FIELDS: &str = "010473686f700704686173681000000001fb0010000501036b6579010473686f700474696c6c\
                          0303030303030303030303030303030303030303030303030303030303030303060007";

    #[test]
    fn stored_credentials_encoding_is_stable() {
        let row = ClientRow {
            number: ClientNumber(7),
            password_hash: Redacted("hash".into()),
            grants: Grants::administrator(),
            policy: None,
            limits: ClientLimits { payload_bytes_max: Some(4_096), ..ClientLimits::default() },
            since_ms: 5,
            api_keys: vec!["key".into()],
        };
        let key = ApiKeyRow {
            client: "shop".parse().unwrap(),
            label: "till".into(),
            secret_hash: Redacted([3; 32]),
            since_ms: 6,
            expires_ms: None,
            used_ms: 7,
        };
        assert_fields_are(
            &Some(StoredCredentials { client: "shop".parse().unwrap(), row, key: Some(key) }),
            FIELDS,
        );
        assert_fields_are(&None::<StoredCredentials>, "00");
    }

    #[tokio::test]
    async fn node_without_system_shard_hashes_once_and_always_queries_leader() {
        let auth = Authenticator::new(MemoryDisk::default().open(), Handle::current(), false);
        let stored = async |password: &str| {
            let row = ClientRow {
                number: ClientNumber(7),
                password_hash: Redacted(auth.hash(password.into()).await.unwrap()),
                grants: Grants::administrator(),
                policy: None,
                limits: ClientLimits::default(),
                since_ms: 5,
                api_keys: Vec::new(),
            };
            Some(StoredCredentials { client: "shop".parse().unwrap(), row, key: None })
        };
        let handshake = AuthHandshake {
            client_id: "shop".into(),
            password: "first".into(),
            ..Default::default()
        };
        let login = |lookup_result: LeaderLookupResult| {
            let result = auth.identify(&handshake, None, [10, 0, 0, 1].into(), 9, |_| {
                Some(ready(lookup_result))
            });
            result.map(|result| {
                result.map(|(_, applied_index)| applied_index).map_err(|error| error.to_string())
            })
        };
        let rejected = |error: AuthError| Err(error.to_string());
        let first = stored("first").await;
        assert_eq!(login(Ok((first.clone(), 3))).await, Ok(3));
        assert_eq!(
            login(Ok((first.clone(), 4))).now_or_never(),
            Some(Ok(4)),
            "the second login should complete without hashing"
        );
        assert_eq!(
            login(Err(AuthError::LeaderUnreachable)).await,
            rejected(AuthError::LeaderUnreachable)
        );
        assert_eq!(
            login(Ok((stored("first").await, 5))).await,
            Ok(5),
            "the login should succeed after the same password is set again"
        );
        assert_eq!(
            login(Ok((stored("second").await, 6))).await,
            rejected(AuthError::WrongPassword),
            "the old password should be rejected after a change"
        );
        assert_eq!(login(Ok((first, 7))).await, Ok(7));
        assert_eq!(
            login(Ok((None, 8))).await,
            rejected(AuthError::WrongPassword),
            "a deleted client should be rejected"
        );
        assert!(
            auth.password_cache.entries.lock().is_empty(),
            "the cached password should be evicted, so that attempts count again"
        );
    }

    #[tokio::test]
    async fn unreachable_leader_does_not_count_as_failed_login() {
        let auth = Authenticator::new(MemoryDisk::default().open(), Handle::current(), false);
        let handshake = AuthHandshake { token: new_key().key, ..Default::default() };
        for tries in 0..100 {
            let unreachable_leader = |_| Some(ready(Err(AuthError::LeaderUnreachable)));
            let result =
                auth.identify(&handshake, None, [10, 0, 0, 1].into(), 9, unreachable_leader).await;
            assert!(
                matches!(result, Err(AuthError::LeaderUnreachable)),
                "after {tries} tries: {result:?}"
            );
        }
    }

    #[test]
    fn api_key_parses_into_id_and_secret() {
        let new = new_key();
        let (id, secret) = parse_key(&new.key).unwrap();
        assert_eq!(id, new.key_id);
        assert!(constant_time_eq(&hash_secret(secret), &new.secret_hash));
        let mistyped = new.key.replacen(&new.key_id, &"0".repeat(16), 1);
        for malformed in
            ["", "bmr_", "bmr_x_y", &new.key[1..], &new.key[..new.key.len() - 1], &mistyped]
        {
            assert!(parse_key(malformed).is_none(), "{malformed}");
        }
    }

    #[test]
    fn last_handle_removes_check_lock() {
        let check_locks = Mutex::default();
        let first = CheckLockHandle::new(&check_locks, [1; 32]);
        let second = CheckLockHandle::new(&check_locks, [1; 32]);
        drop(first);
        assert_eq!(check_locks.lock().len(), 1, "the lock should remain while a handle exists");
        drop(second);
        assert!(check_locks.lock().is_empty());
    }

    #[test]
    fn cached_password_matches_only_its_client_and_hash() {
        let cache = PasswordCache::new();
        let client = |name: &str| name.parse::<ClientId>().unwrap();
        let digest = cache.digest(&client("orders"), "boomerang");
        assert!(!cache.contains(&digest));
        cache.add(digest, "hash".into());
        assert!(
            cache.contains(&digest)
                && cache.matches(&digest, "hash")
                && !cache.matches(&digest, "hash of another")
        );
        for (name, password) in [("orders", "boomerang "), ("orders", ""), ("order", "sboomerang")]
        {
            assert!(!cache.contains(&cache.digest(&client(name), password)), "{name} {password}");
        }
        assert_ne!(
            digest,
            PasswordCache::new().digest(&client("orders"), "boomerang"),
            "each cache should have its own HMAC key"
        );
        (0..PASSWORD_CACHE_MAX).for_each(|n| {
            cache.add(cache.digest(&client("orders"), &n.to_string()), "hash".into())
        });
        assert!(cache.entries.lock().len() <= PASSWORD_CACHE_MAX);
    }
}

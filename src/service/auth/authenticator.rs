//! Authentication by password, API key or certificate.
//!
//! Clients and keys are stored in the system shard, and a node normally checks credentials against
//! its own replica. That replica may lag, and a new or drained node has none. So before it rejects
//! a login, the node fetches the stored record from the system shard's leader and checks against
//! that. If the leader is unreachable, the error is retryable. Passwords and API keys are never sent
//! to another node.
//!
//! A password is checked by [`super::password_logins`]. An API key has 256 random bits, so one
//! fast hash is enough to protect it, and a valid key is accepted despite failed logins.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Budget, Budgets, Exhausted, Holder};
use boomerang_base::certs::contents::CertIdentity;
use boomerang_core::locks::Mutex;
use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, Grants, InstantMs, Invalid, NamespaceName, Policy,
    check_limit,
};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::{ApiKeyRow, ClientRow};
use boomerang_shard::api_key_expiry;
use boomerang_store::Store;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::AuthHandshake;
use data_encoding::HEXLOWER;
use rand::Rng;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;

use super::directory::Directory;
use super::failures::FailureLimiter;
use super::fingerprint::Fingerprint;
use super::password_logins::{PasswordLogin, PasswordLogins};
use super::passwords::PasswordPool;
use crate::problem::Problem;

/// How long a login waits for the budget `credential_lookups`.
pub(crate) const LOOKUP_WAIT: Duration = Duration::from_secs(3);
/// How long a new password waits to be hashed. Less than the timeout of a forwarded request.
const HASH_WAIT: Duration = Duration::from_secs(5);
/// Retry delay suggested to a caller whose credentials could not be checked.
const BUSY_RETRY_AFTER: Duration = Duration::from_millis(500);
pub const PASSWORD_BYTES_MAX: usize = 1024;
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
    #[error("{0}; retry later")]
    Busy(#[from] Exhausted),
    #[error(
        "this node cannot check the credentials with the leader right now; retry or use another node"
    )]
    LeaderUnreachable,
    #[error(
        "too many failed logins from this address or for this client; the credentials were not \
         checked"
    )]
    TooManyFailures(Duration),
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error(transparent)]
    Store(#[from] StoreError),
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
            AuthError::Busy(_) | AuthError::LeaderUnreachable => Some(BUSY_RETRY_AFTER),
            AuthError::TooManyFailures(wait) => Some(*wait),
            _ => None,
        }
    }
}

/// Verifies passwords, API keys and certificates.
pub struct Authenticator {
    directory: Directory,
    store: Store,
    passwords: PasswordLogins,
    leader_lookups: Budget,
    failures: Arc<Mutex<FailureLimiter>>,
    /// Disables authentication (`boomerang dev`): any client name is accepted as an administrator.
    open: bool,
}

/// A newly generated API key. `key` is returned to the caller once and never stored.
pub struct NewKey {
    pub key_id: String,
    pub key: String,
    pub secret_hash: [u8; 32],
}

impl Authenticator {
    pub fn new(store: Store, runtime: Handle, budgets: &Budgets, open: bool) -> Self {
        let pool = PasswordPool::new(runtime, budgets.password_hashes.clone());
        let failures = Arc::<Mutex<FailureLimiter>>::default();
        Self {
            directory: Directory::new(store.clone()),
            store,
            passwords: PasswordLogins::new(pool, failures.clone()),
            leader_lookups: budgets.credential_lookups.clone(),
            failures,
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
        self.count_attempt(from, now_ms)?;
        if !is_valid() {
            return Err(AuthError::WrongPassword);
        }
        self.refund(from);
        Ok(())
    }

    /// Records a failed login for the address alone, without a client. Fails without recording it
    /// if the address has had too many failures.
    pub(crate) fn count_attempt(&self, from: IpAddr, now_ms: InstantMs) -> Result<(), AuthError> {
        let mut failures = self.failures.lock();
        failures.check(from, None, now_ms)?;
        failures.record(from, None, now_ms);
        Ok(())
    }

    /// Undoes [`Self::count_attempt`] for a login that succeeded.
    pub(crate) fn refund(&self, from: IpAddr) {
        self.failures.lock().refund(from);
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
        if cert.is_some_and(|cert| cert.expires_at_ms <= now_ms) {
            return Err(AuthError::CertificateExpired);
        }
        check_limit("password", handshake.password.len(), PASSWORD_BYTES_MAX, "bytes")?;
        if cert.is_none() && claimed.client().is_some() {
            // This rejects most of a flood of guesses without reading the store.
            self.failures.lock().check(from, claimed.client(), now_ms)?;
        }
        let mut record = self.lookup_local(&claimed)?;
        let mut applied_index = 0;
        let mut leader_lookup = query_leader(claimed.clone());
        if let Some(lookup) = leader_lookup.take_if(|_| record.is_none()) {
            if claimed.client().is_none() {
                self.failures.lock().check(from, None, now_ms)?;
            }
            (record, applied_index) = self.run_leader_lookup(from, lookup).await?;
        }
        if let Some(cert) = cert {
            let client = &cert.client;
            let row = record.ok_or_else(|| AuthError::NotRegistered(client.clone()))?.row;
            let identity = Identity::registered(client.clone(), row);
            return Ok((
                Identity { valid_until_ms: cert.expires_at_ms, ..identity },
                applied_index,
            ));
        }
        // A wrong secret counts as a failed login here, before the leader confirms it. Otherwise
        // guesses would be unlimited while the leader is unreachable, although a right one
        // succeeds.
        let mut checked = self.check(handshake, &claimed, record.clone(), from, now_ms).await;
        // The local record may be outdated, so check again if the leader has a different one.
        if let Err(AuthError::WrongPassword | AuthError::WrongKey) = checked
            && let Some(lookup) = leader_lookup
            && let (leader_record @ Some(_), index) = self.run_leader_lookup(from, lookup).await?
            && leader_record != record
        {
            applied_index = index;
            checked = self.check(handshake, &claimed, leader_record, from, now_ms).await;
        }
        Ok((checked?, applied_index))
    }

    async fn run_leader_lookup(
        &self,
        from: IpAddr,
        lookup: impl Future<Output = LeaderLookupResult>,
    ) -> LeaderLookupResult {
        let holder = Holder::anonymous(from);
        let _permit = self.leader_lookups.acquire_within(holder, 1, LOOKUP_WAIT).await?;
        lookup.await
    }

    /// The cluster secret that signs cookies. Empty until the first administrator is created.
    pub(crate) fn secret(&self) -> Result<Vec<u8>, StoreError> {
        let meta = Key::access_meta().read(&self.store)?;
        Ok(meta.unwrap_or_default().secret.0)
    }

    /// Verifies the handshake's password or API key against the stored credentials, and counts a
    /// failure.
    async fn check(
        &self,
        handshake: &AuthHandshake,
        claimed: &ClaimedIdentity,
        stored: Option<StoredCredentials>,
        from: IpAddr,
        now_ms: InstantMs,
    ) -> Result<Identity, AuthError> {
        let Some(client) = claimed.client() else {
            let checked = check_key(&handshake.token, stored, now_ms);
            if checked.is_err() {
                self.count_attempt(from, now_ms)?;
            }
            return checked;
        };
        let row = stored.map(|stored| stored.row);
        let login =
            PasswordLogin { client, password: &handshake.password, row: row.as_ref(), from };
        let is_valid = self.passwords.check(&login, now_ms).await?;
        let row = row.filter(|_| is_valid).ok_or(AuthError::WrongPassword)?;
        Ok(Identity::registered(client.clone(), row))
    }

    pub fn admin_exists(&self) -> Result<bool, StoreError> {
        Ok(self.store.get_state(&Key::client(ClientId::ADMIN))?.is_some())
    }

    /// The hash to store for a new password.
    pub async fn hash(&self, holder: Holder, password: String) -> Result<String, AuthError> {
        if password.is_empty() {
            return Err(Invalid::new("password", "is empty").into());
        }
        check_limit("password", password.len(), PASSWORD_BYTES_MAX, "bytes")?;
        let pool = &self.passwords.pool;
        Ok(pool.hash(pool.admit(holder, HASH_WAIT).await?, password).await?)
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
            AuthError::Invalid(invalid) => return invalid.into(),
            AuthError::Store(_) => Code::Failed,
            AuthError::Busy(_) | AuthError::LeaderUnreachable | AuthError::TooManyFailures(_) => {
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

    fn authenticator() -> Authenticator {
        let store = MemoryDisk::default().open();
        Authenticator::new(store, Handle::current(), &Budgets::default(), false)
    }

    #[tokio::test]
    async fn node_without_system_shard_hashes_once_and_always_queries_leader() {
        let auth = authenticator();
        let stored = |password: &str| {
            let row = ClientRow {
                number: ClientNumber(7),
                password_hash: Redacted(crate::auth::hash_password(password)),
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
        let first = stored("first");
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
            login(Ok((stored("first"), 5))).await,
            Ok(5),
            "the login should succeed after the same password is set again"
        );
        assert_eq!(
            login(Ok((stored("second"), 6))).await,
            rejected(AuthError::WrongPassword),
            "the old password should be rejected after a change"
        );
        assert_eq!(login(Ok((first, 7))).await, Ok(7));
        assert_eq!(
            login(Ok((None, 8))).await,
            rejected(AuthError::WrongPassword),
            "a deleted client should be rejected"
        );
    }

    #[tokio::test]
    async fn unreachable_leader_does_not_count_as_failed_login() {
        let auth = authenticator();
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

    #[tokio::test(start_paused = true)]
    async fn guesses_are_limited_while_the_leader_is_unreachable() {
        let fixture = crate::test_util::TestNode::start().await;
        let orders = boomerang_wire::proto::ClientRegistrationRequest {
            client_id: "orders".into(),
            password: "right".into(),
            ..Default::default()
        };
        fixture.call(&fixture.admin(), orders).await.unwrap();
        let login = async |password: &str| {
            let password = password.to_owned();
            let handshake =
                AuthHandshake { client_id: "orders".into(), password, ..Default::default() };
            let unreachable_leader = |_| Some(ready(Err(AuthError::LeaderUnreachable)));
            let auth = &fixture.service.login.authenticator;
            auth.identify(&handshake, None, [10, 0, 0, 1].into(), 9, unreachable_leader).await
        };
        login("right").await.unwrap();
        assert!(matches!(login("wrong").await, Err(AuthError::LeaderUnreachable)));
        for _ in 0..20 {
            login("wrong").await.unwrap_err();
        }
        assert!(matches!(login("right").await, Err(AuthError::TooManyFailures(_))));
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
}

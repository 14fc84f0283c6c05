//! Checks the password of a login, within the limits of [`super::failures`].
//!
//! All clients reconnect at once after a failover, so verified passwords are cached, and concurrent
//! logins with the same password share one hash. The cache must not become a way to guess faster.
//! It is therefore read only after the limits, and a password that differs from the cached one is
//! counted as a failure at once. Otherwise a caller could tell from the delay that its guess was
//! wrong, and disconnect before the hash counts it.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Holder, Tenant, source_network};
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientId, InstantMs, NamespaceId, Role};
use boomerang_schema::rows::ClientRow;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use super::authenticator::{AuthError, random_bytes};
use super::failures::FailureLimiter;
use super::passwords::PasswordPool;

/// At this size the cache is cleared. Only hashes can fill its second half, so that happens rarely.
const CACHE_MAX: usize = 16 * 1024;
/// How long a login waits to be hashed. One thread hashes over a thousand passwords in this time.
const WAIT: Duration = Duration::from_secs(30);
/// The same for an unknown client, or an address that has recently failed to log in as the client.
const SUSPECT_WAIT: Duration = Duration::from_secs(3);

type Digest = [u8; 32];
type CheckLock = Arc<AsyncMutex<()>>;

pub(super) struct PasswordLogin<'a> {
    pub client: &'a ClientId,
    pub password: &'a str,
    /// `None` for an unknown client. Its password is hashed too, so that the time of a check does
    /// not reveal which clients exist.
    pub row: Option<&'a ClientRow>,
    pub from: IpAddr,
}

impl PasswordLogin<'_> {
    fn stored_hash(&self) -> Option<&str> {
        self.row.map(|row| row.password_hash.0.as_str())
    }
}

pub(super) struct PasswordLogins {
    pub pool: PasswordPool,
    failures: Arc<Mutex<FailureLimiter>>,
    /// Its key is random for each process and never persisted.
    mac: Hmac<Sha256>,
    /// Maps a digest of a client and its stored hash to a digest of the right password. See
    /// [`Cached::keys`].
    cache: Arc<Mutex<HashMap<Digest, Digest>>>,
    check_locks: Mutex<HashMap<(IpAddr, Digest), CheckLock>>,
}

/// The result of looking up a login in the cache.
struct Cached {
    /// The password's keys for all addresses, and for the login's address. Only the second is read
    /// during an attack, so that a guess from a new address costs a hash.
    keys: [Digest; 2],
    /// `None` if the cache does not have the client's password.
    is_valid: Option<bool>,
}

impl PasswordLogins {
    pub fn new(pool: PasswordPool, failures: Arc<Mutex<FailureLimiter>>) -> Self {
        let mac = Hmac::new_from_slice(&random_bytes(32)).expect("HMAC accepts keys of any length");
        Self { pool, failures, mac, cache: Arc::default(), check_locks: Mutex::default() }
    }

    /// Returns whether the password is right, and counts a wrong one as a failure.
    pub async fn check(
        &self,
        login: &PasswordLogin<'_>,
        start_ms: InstantMs,
    ) -> Result<bool, AuthError> {
        let started = Instant::now();
        let now_ms = move || start_ms + started.elapsed().as_millis() as u64;
        let &PasswordLogin { client, password, from, .. } = login;
        let digest = self.digest(&[client.as_str(), password]);
        let _guard = self.check_lock(from, digest).lock_owned().await;
        let mut cached = self.look_up(login, &digest, now_ms())?;
        if cached.is_valid == Some(true) {
            return Ok(true);
        }
        let (holder, wait) = self.holder(login, now_ms());
        let permit = self.pool.admit(holder, wait.saturating_sub(started.elapsed())).await?;
        if cached.is_valid.is_none() {
            // The logins ahead of this one may have reached a limit, or filled the cache.
            cached = self.look_up(login, &digest, now_ms())?;
            if cached.is_valid == Some(true) {
                return Ok(true);
            }
        }
        let cache = self.cache.clone();
        let failures = self.failures.clone();
        let client = client.clone();
        let checked_ms = now_ms();
        let record = move |is_valid| {
            if is_valid {
                let mut cache = cache.lock();
                if cache.len() >= CACHE_MAX {
                    cache.clear();
                }
                cache.extend(cached.keys.map(|key| (key, digest)));
            } else if cached.is_valid.is_none() {
                failures.lock().record(from, Some(&client), checked_ms);
            }
        };
        let hash = login.stored_hash().map(str::to_owned);
        Ok(self.pool.verify(permit, password.to_owned(), hash, record).await?)
    }

    /// Serializes the checks of one password from one address. With one lock for all addresses, a
    /// guess from anywhere could wait for the real client's hash, and be confirmed by it before the
    /// wrong guesses in the queue are counted.
    fn check_lock(&self, from: IpAddr, digest: Digest) -> CheckLock {
        let mut locks = self.check_locks.lock();
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            // The spare capacity keeps these scans rare.
            let in_use = locks.len();
            locks.reserve(in_use);
        }
        locks.entry((source_network(from), digest)).or_default().clone()
    }

    /// Fails if a limit forbids checking the password. Counts a password that the cache shows to be
    /// wrong.
    fn look_up(
        &self,
        login: &PasswordLogin<'_>,
        digest: &Digest,
        now_ms: InstantMs,
    ) -> Result<Cached, AuthError> {
        let &PasswordLogin { client, from, .. } = login;
        let hash = login.stored_hash().unwrap_or_default();
        let network = source_network(from).to_string();
        let keys = ["", &network].map(|scope| self.digest(&[client.as_str(), hash, scope]));
        let [for_all, for_address] = keys;
        let mut failures = self.failures.lock();
        failures.check(from, Some(client), now_ms)?;
        let key = if failures.is_under_attack(client, now_ms) { for_address } else { for_all };
        let mut cache = self.cache.lock();
        let is_valid = cache.get(&key).map(|right| right == digest);
        match is_valid {
            Some(true) if cache.len() < CACHE_MAX / 2 => {
                cache.insert(for_address, *digest);
            }
            Some(false) => failures.record(from, Some(client), now_ms),
            Some(true) | None => {}
        }
        Ok(Cached { keys, is_valid })
    }

    /// Whom to charge for the hash, and how long to wait. Charging the client's namespace keeps one
    /// tenant's logins from delaying another's, even at the same address.
    fn holder(&self, login: &PasswordLogin<'_>, now_ms: InstantMs) -> (Holder, Duration) {
        let &PasswordLogin { client, row, from, .. } = login;
        let anonymous = Holder::anonymous(from);
        let failures = self.failures.lock();
        let Some(row) = row.filter(|_| !failures.has_failed(from, client, now_ms)) else {
            return (anonymous, SUSPECT_WAIT);
        };
        // Administrators are served first. Withhold that priority after failed logins, which may be
        // guesses at the administrator's password.
        let tenant =
            if row.grants.everywhere.has(Role::Admin) && !failures.has_failures(client, now_ms) {
                Tenant::Administrators
            } else {
                let namespace = row.grants.by_namespace.keys().next();
                Tenant::Namespace(namespace.copied().unwrap_or(NamespaceId::DEFAULT))
            };
        (Holder { tenant, ..anonymous }, WAIT)
    }

    fn digest(&self, parts: &[&str]) -> Digest {
        let mut mac = self.mac.clone();
        for part in parts {
            // The length makes the concatenation unambiguous.
            mac.update(&part.len().to_be_bytes());
            mac.update(part.as_bytes());
        }
        mac.finalize().into_bytes().into()
    }
}

#[cfg(test)]
mod tests {
    use boomerang_base::budget::{Budget, Budgets};
    use boomerang_core::{ClientLimits, ClientNumber, Grants};
    use boomerang_schema::rows::Redacted;
    use futures::FutureExt;
    use futures::future::join_all;
    use tokio::runtime::Handle;

    use super::*;
    use crate::auth::hash_password;

    /// One hashing thread, and clients that all have the password "right".
    struct Fixture {
        logins: PasswordLogins,
        budget: Budget,
        row: ClientRow,
    }

    impl Fixture {
        fn new() -> Self {
            let budget = Budgets::default().password_hashes;
            budget.set_capacity(1);
            let pool = PasswordPool::new(Handle::current(), budget.clone());
            let row = ClientRow {
                number: ClientNumber(7),
                password_hash: Redacted(hash_password("right")),
                grants: Grants::one(Role::Producer, NamespaceId(1)),
                policy: None,
                limits: ClientLimits::default(),
                since_ms: 5,
                api_keys: Vec::new(),
            };
            Self { logins: PasswordLogins::new(pool, Arc::default()), budget, row }
        }

        /// Returns `None` if the password was not checked.
        async fn check(&self, client: &str, password: &str, host: u8) -> Option<bool> {
            let client = &client.parse().unwrap();
            let from = [10, 0, 0, host].into();
            let login = PasswordLogin { client, password, row: Some(&self.row), from };
            self.logins.check(&login, 1_000).await.ok()
        }

        /// Abandons the login unless it completes without a hash.
        fn check_without_hash(&self, password: &str, host: u8) -> Option<Option<bool>> {
            let _busy = self.budget.charge(Holder::anonymous([10, 0, 1, 1].into()), 1);
            tokio::task::unconstrained(self.check("orders", password, host)).now_or_never()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_clients_at_one_address_all_log_in() {
        let fixture = Fixture::new();
        let names: Vec<_> = (0..400).map(|number| format!("c{}", number % 40)).collect();
        let results = join_all(names.iter().map(|name| fixture.check(name, "right", 1))).await;
        assert!(results.iter().all(|result| *result == Some(true)), "{results:?}");
        let waits: u64 = fixture.budget.usage().iter().map(|(_, usage)| usage.waits).sum();
        assert!(waits < 40, "each client should need one hash, but {waits} waited");
    }

    #[tokio::test(start_paused = true)]
    async fn abandoned_guesses_count_if_the_cache_could_confirm_them() {
        let fixture = Fixture::new();
        assert_eq!(fixture.check("orders", "right", 1).await, Some(true));
        for _ in 0..20 {
            assert_eq!(fixture.check_without_hash("wrong", 2), None);
        }
        assert_eq!(fixture.check_without_hash("right", 2), Some(None));
        assert_eq!(fixture.check_without_hash("right", 3), Some(Some(true)));
    }

    #[tokio::test(start_paused = true)]
    async fn guesses_from_many_addresses_are_hashed_and_lock_out_no_other() {
        let fixture = Fixture::new();
        assert_eq!(fixture.check("orders", "right", 1).await, Some(true));
        assert_eq!(fixture.check_without_hash("right", 3), Some(Some(true)));
        for guess in 0..100 {
            assert_eq!(fixture.check_without_hash("wrong", 100 + guess % 25), None);
        }
        assert!(fixture.logins.check_locks.lock().len() < 10, "unused locks should be removed");
        assert_eq!(fixture.check_without_hash("right", 100), Some(None));
        for known_host in [1, 3] {
            assert_eq!(fixture.check_without_hash("right", known_host), Some(Some(true)));
        }
        assert_eq!(fixture.check_without_hash("right", 2), None);
        assert_eq!(fixture.check("orders", "right", 2).await, Some(true));
        assert_eq!(fixture.check_without_hash("right", 2), Some(Some(true)));
    }
}

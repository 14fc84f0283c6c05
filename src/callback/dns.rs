//! A caching DNS resolver in which a slow name server does not delay names that already resolve.
//!
//! A system lookup blocks a thread of the node's shared pool and cannot be cancelled. Lookups are
//! therefore limited to one per name and a small number in total. Concurrent callers share the
//! result, which is cached briefly even if the original caller has stopped waiting.
//!
//! A client can set callbacks to any number of names whose lookups hang. To keep these lookups
//! from blocking callbacks to working receivers, names that have resolved before have their own
//! concurrency limit. They also fall back to their last known addresses when a lookup is slow.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_core::locks::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Maximum concurrent lookups, applied separately to new and to previously resolved names.
const LOOKUPS_MAX: usize = 32;
/// How long a successful lookup is cached.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// How long a failed lookup is cached.
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long to wait for a lookup before falling back to the last known addresses.
const FALLBACK_AFTER: Duration = Duration::from_millis(500);
/// Maximum age of the addresses used as a fallback.
const FALLBACK_TTL: Duration = Duration::from_secs(3600);
/// Above this many cached names, expired entries are evicted instead of being kept as a fallback.
const CACHED_NAMES_MAX: usize = 10_000;

/// A failed DNS lookup.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the name '{host}' cannot be resolved: {reason}")]
pub struct ResolveError {
    host: Arc<str>,
    reason: Arc<str>,
}

type LookupResult = Result<Arc<[IpAddr]>, ResolveError>;
/// The latest lookup result and when it was obtained.
type CachedLookup = Option<(LookupResult, Instant)>;

#[derive(Default)]
struct CacheEntry {
    /// The cached result. Locked for the duration of a lookup, so that concurrent callers wait for
    /// that lookup instead of starting their own.
    result: Arc<tokio::sync::Mutex<CachedLookup>>,
    /// The last successfully resolved addresses and when they were obtained.
    last_known: Mutex<Option<(Arc<[IpAddr]>, Instant)>>,
}

impl CacheEntry {
    fn last_known(&self) -> Option<Arc<[IpAddr]>> {
        self.last_known
            .lock()
            .as_ref()
            .filter(|(_, at)| at.elapsed() < FALLBACK_TTL)
            .map(|(last_known, _)| last_known.clone())
    }
}

/// A blocking lookup function.
type LookupFn = dyn Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync;

/// Resolves and caches host names. Cheap to clone.
#[derive(Clone)]
pub struct Resolver {
    lookup_fn: Arc<LookupFn>,
    cache: Arc<Mutex<HashMap<Box<str>, Arc<CacheEntry>>>>,
    /// Limits concurrent lookups of names that have no last known address.
    new_name_permits: Arc<Semaphore>,
    /// Limits concurrent lookups of all other names.
    known_name_permits: Arc<Semaphore>,
}

impl Resolver {
    /// Uses the system resolver.
    pub fn new() -> Self {
        Self::with_lookup(system_lookup)
    }

    pub fn with_lookup(
        lookup_fn: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static,
    ) -> Self {
        Self::from_shared(Arc::new(lookup_fn))
    }

    fn from_shared(lookup_fn: Arc<LookupFn>) -> Self {
        let new_semaphore = || Arc::new(Semaphore::new(LOOKUPS_MAX));
        Self {
            lookup_fn,
            cache: Arc::default(),
            new_name_permits: new_semaphore(),
            known_name_permits: new_semaphore(),
        }
    }

    /// Returns a resolver with the same lookup function but its own cache and limits, so that
    /// neither delays the other.
    pub fn isolated(&self) -> Self {
        Self::from_shared(self.lookup_fn.clone())
    }

    /// Resolves `host` to at least one address.
    pub async fn lookup(&self, host: &str) -> LookupResult {
        let entry = self.cache_entry(host);
        let Some(last_known) = entry.last_known() else {
            return self.cached_lookup(host, entry, &self.new_name_permits).await;
        };
        let result =
            timeout(FALLBACK_AFTER, self.cached_lookup(host, entry, &self.known_name_permits))
                .await;
        result.unwrap_or(Ok(last_known))
    }

    async fn cached_lookup(
        &self,
        host: &str,
        entry: Arc<CacheEntry>,
        permits: &Arc<Semaphore>,
    ) -> LookupResult {
        let mut cached = entry.result.clone().lock_owned().await;
        if let Some((result, at)) = &*cached
            && at.elapsed() < cache_ttl(result)
        {
            return result.clone();
        }
        let permit = permits.clone().acquire_owned().await.expect("the semaphore is never closed");
        let host: Arc<str> = host.into();
        let task_host = host.clone();
        let lookup_fn = self.lookup_fn.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let result = to_lookup_result(&task_host, lookup_fn(&task_host));
            if let Ok(addresses) = &result {
                *entry.last_known.lock() = Some((addresses.clone(), Instant::now()));
            }
            *cached = Some((result.clone(), Instant::now()));
            result
        });
        task.await.unwrap_or_else(|_| {
            Err(ResolveError { host, reason: "this node is shutting down".into() })
        })
    }

    fn cache_entry(&self, host: &str) -> Arc<CacheEntry> {
        let mut cache = self.cache.lock();
        if let Some(entry) = cache.get(host) {
            return entry.clone();
        }
        cache.entry(host.into()).or_default().clone()
    }

    #[cfg(test)]
    pub fn evict(&self, host: &str) {
        self.cache.lock().remove(host);
    }

    /// Evicts entries that are too old to be used.
    pub fn evict_expired(&self) {
        let mut cache = self.cache.lock();
        let has_capacity = cache.len() <= CACHED_NAMES_MAX;
        cache.retain(|_, entry| match entry.result.try_lock() {
            Ok(cached) => {
                let is_fresh =
                    cached.as_ref().is_some_and(|(result, at)| at.elapsed() < cache_ttl(result));
                is_fresh || has_capacity && entry.last_known().is_some()
            }
            // A lookup is in progress.
            Err(_) => true,
        });
    }
}

fn cache_ttl(result: &LookupResult) -> Duration {
    if result.is_ok() { CACHE_TTL } else { FAILURE_CACHE_TTL }
}

fn to_lookup_result(host: &Arc<str>, lookup: io::Result<Vec<IpAddr>>) -> LookupResult {
    let unresolved = |reason: String| ResolveError { host: host.clone(), reason: reason.into() };
    let mut addresses: Vec<IpAddr> = Vec::new();
    for ip in lookup.map_err(|error| unresolved(error.to_string()))? {
        if !addresses.contains(&ip) {
            addresses.push(ip);
        }
    }
    if addresses.is_empty() {
        return Err(unresolved("no addresses found".into()));
    }
    Ok(addresses.into())
}

fn system_lookup(host: &str) -> io::Result<Vec<IpAddr>> {
    Ok((host, 0).to_socket_addrs()?.map(|address| address.ip()).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test]
    async fn lookups_are_cached_briefly() {
        let resolver = Resolver::new();
        let addresses = resolver.lookup("localhost").await.unwrap();
        assert!(addresses.iter().all(IpAddr::is_loopback), "{addresses:?}");
        let cached = resolver.cache_entry("localhost").result.lock().await.clone();
        let (_, at) = cached.unwrap();
        resolver.evict_expired();
        assert_eq!(resolver.lookup("localhost").await.unwrap(), addresses);
        assert_eq!(
            resolver.cache_entry("localhost").result.lock().await.as_ref().unwrap().1,
            at,
            "the second lookup should use the cached result"
        );

        let error = resolver.lookup("no-such-host.invalid").await.unwrap_err().to_string();
        assert!(
            error.starts_with("the name 'no-such-host.invalid' cannot be resolved: "),
            "{error}"
        );
        resolver.cache_entry("no-such-host.invalid").result.lock().await.as_mut().unwrap().1 -=
            FAILURE_CACHE_TTL;
        resolver.evict_expired();
        assert_eq!(resolver.cache.lock().len(), 1);
    }

    #[tokio::test]
    async fn cancelled_lookup_does_not_block_next_caller() {
        let resolver = Resolver::new();
        let held_permits =
            resolver.new_name_permits.clone().acquire_many_owned(LOOKUPS_MAX as u32).await.unwrap();
        let mut first = Box::pin(resolver.lookup("localhost"));
        assert!(futures::poll!(&mut first).is_pending());
        let mut second = Box::pin(resolver.lookup("localhost"));
        assert!(futures::poll!(&mut second).is_pending());
        drop((first, held_permits));
        assert!(second.await.is_ok());
    }

    /// A client can invent any number of names under a name server that never responds.
    #[tokio::test]
    async fn hanging_lookups_do_not_block_known_names() {
        let (unblock, blocker) = std::sync::mpsc::channel::<()>();
        let blocker = Mutex::new(blocker);
        let is_slow = Arc::new(AtomicBool::new(false));
        let slow = is_slow.clone();
        let resolver = Resolver::with_lookup(move |host| {
            if host.starts_with("slow") || slow.load(Ordering::Relaxed) {
                // Blocks until the test ends.
                let _ = blocker.lock().recv();
            }
            Ok(vec![[192, 0, 2, 1].into()])
        });
        let expected: Arc<[IpAddr]> = vec![IpAddr::from([192, 0, 2, 1])].into();
        assert_eq!(resolver.lookup("a.test").await.unwrap(), expected);
        for n in 0..2 * LOOKUPS_MAX {
            let resolver = resolver.clone();
            tokio::spawn(async move { resolver.lookup(&format!("slow-{n}.test")).await });
        }
        while resolver.new_name_permits.available_permits() > 0 {
            tokio::task::yield_now().await;
        }
        let expire_cache = async || {
            let entry = resolver.cache_entry("a.test");
            entry.result.lock().await.as_mut().unwrap().1 -= CACHE_TTL;
        };
        expire_cache().await;
        let started = Instant::now();
        assert_eq!(resolver.lookup("a.test").await.unwrap(), expected);
        let entry = resolver.cache_entry("a.test");
        let cached = timeout(Duration::from_secs(20), entry.result.lock())
            .await
            .expect("the lookup should get a permit");
        assert!(cached.as_ref().unwrap().1 >= started, "expected a fresh lookup, not the fallback");
        drop(cached);
        expire_cache().await;
        is_slow.store(true, Ordering::Relaxed);
        assert_eq!(
            resolver.lookup("a.test").await.unwrap(),
            expected,
            "a slow lookup should fall back to the last known address"
        );
        drop(unblock);
    }
}

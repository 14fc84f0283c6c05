//! Resolves host names with [`system`], and caches the results.
//!
//! A client can set callbacks to any number of names whose name servers hang or are hostile. Each
//! tenant therefore has its own cache, and its own share of the `name_lookups` budget. Concurrent
//! callers share one lookup, which the first of them runs. If that caller stops waiting, the lookup
//! is cancelled and the next caller starts another.

mod system;
#[cfg(test)]
pub mod tests;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Budget, Budgets, Tenant};
use boomerang_core::locks::Mutex;
use tokio::time::{Instant, timeout};

use self::system::{LookupError, SystemConfig};

/// How long a successful lookup is cached, whatever the TTL of its records.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// How long a failed lookup is cached.
const FAILURE_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long to wait for a lookup before falling back to the last known addresses.
const FALLBACK_AFTER: Duration = Duration::from_secs(1);
/// Maximum age of the addresses used as a fallback.
const FALLBACK_TTL: Duration = Duration::from_secs(3600);
/// The longest valid name, with a final dot.
const NAME_BYTES_MAX: usize = 254;

/// A failed DNS lookup.
#[derive(Debug, Clone, thiserror::Error)]
#[error("the name '{host}' cannot be resolved: {reason}")]
pub struct ResolveError {
    host: String,
    reason: LookupError,
}

type Addresses = Arc<[IpAddr]>;
/// Locked during a lookup, so that concurrent callers wait for its result.
type SharedEntry = Arc<tokio::sync::Mutex<CacheEntry>>;
type Names = HashMap<Box<str>, SharedEntry>;

#[derive(Default)]
struct CacheEntry {
    /// The result for callers, and when it expires.
    current: Option<(Result<Addresses, LookupError>, Instant)>,
    /// The addresses of the last successful lookup, and when they expire as a fallback.
    last_known: Option<(Addresses, Instant)>,
}

pub struct Resolver {
    config: Mutex<Arc<SystemConfig>>,
    cache: Mutex<HashMap<Tenant, Names>>,
    cached_names_max: usize,
    budget: Budget,
}

impl Resolver {
    pub fn new(budgets: &Budgets) -> Self {
        Self {
            config: Mutex::new(Arc::new(SystemConfig::read())),
            cache: Mutex::default(),
            cached_names_max: budgets.resolved_names,
            budget: budgets.name_lookups.clone(),
        }
    }

    /// Resolves a host name, or parses an IP address. Never returns an empty list.
    pub async fn lookup(&self, tenant: Tenant, host: &str) -> Result<Addresses, ResolveError> {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        let result = match host.parse::<IpAddr>() {
            Ok(ip) => Ok(Arc::from([ip])),
            Err(_) if host.len() > NAME_BYTES_MAX => Err(LookupError::InvalidName),
            Err(_) => self.cached_lookup(tenant, host).await,
        };
        result.map_err(|reason| ResolveError { host: host.to_owned(), reason })
    }

    async fn cached_lookup(&self, tenant: Tenant, host: &str) -> Result<Addresses, LookupError> {
        let entry = self.cache_entry(tenant, host);
        let mut entry = entry.lock().await;
        let now = Instant::now();
        if let Some((result, _)) = entry.current.as_ref().filter(|(_, expiry)| now < *expiry) {
            return result.clone();
        }
        let config = self.config();
        // Boxed because the future is large and rarely needed.
        let lookup = Box::pin(config.lookup(&self.budget, tenant, host));
        let result = match entry.last_known.clone().filter(|(_, expiry)| now < *expiry) {
            Some((last_known, _)) => {
                // Set before waiting, in case this caller's timeout is shorter than the wait.
                entry.current = Some((Ok(last_known.clone()), now + CACHE_TTL));
                match timeout(FALLBACK_AFTER, lookup).await {
                    Ok(result @ (Ok(_) | Err(LookupError::NotFound))) => result,
                    _ => return Ok(last_known),
                }
            }
            None => lookup.await,
        };
        let now = Instant::now();
        let ttl = if result.is_ok() { CACHE_TTL } else { FAILURE_CACHE_TTL };
        entry.current = Some((result.clone(), now + ttl));
        entry.last_known = result.clone().ok().map(|addresses| (addresses, now + FALLBACK_TTL));
        result
    }

    /// If the cache is full, the tenant with the most names loses them.
    fn cache_entry(&self, tenant: Tenant, host: &str) -> SharedEntry {
        let mut cache = self.cache.lock();
        if let Some(entry) = cache.get(&tenant).and_then(|names| names.get(host)) {
            return entry.clone();
        }
        if cache.values().map(Names::len).sum::<usize>() >= self.cached_names_max
            && let Some(largest) = cache.values_mut().max_by_key(|names| names.len())
        {
            *largest = Names::new();
        }
        cache.entry(tenant).or_default().entry(host.into()).or_default().clone()
    }

    fn config(&self) -> Arc<SystemConfig> {
        let mut config = self.config.lock();
        if config.has_changed() {
            *config = Arc::new(SystemConfig::read());
        }
        config.clone()
    }
}

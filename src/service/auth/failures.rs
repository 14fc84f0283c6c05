//! Rate limits on failed logins.
//!
//! Every failure takes a token from its address's bucket, and a wrong password also from the bucket
//! of the client that it names. An empty bucket stops only the addresses that have repeatedly
//! failed to log in as the client in question. An attacker therefore cannot lock a client out from
//! another address, and one misconfigured client does not affect the others at its address.
//!
//! That leaves a few guesses for each pair of address and client. A third bucket limits those for
//! each address. The guesses of many addresses at one client are limited by the cost of hashing:
//! see [`FailureLimiter::is_under_attack`].

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use boomerang_base::budget::source_network;
use boomerang_base::rate_limit::{KeyedLimiter, Rate};
use boomerang_core::{ClientId, InstantMs};

use super::authenticator::AuthError;

const PER_ADDRESS: Rate = Rate::new(20, Duration::from_secs(1));
const PER_CLIENT: Rate = Rate::new(100, Duration::from_secs(1));
/// The failures after which the other two limits apply to a pair of address and client. More than
/// one, so that a typo does not expose a user to the failures of other clients at the address.
const PER_PAIR: Rate = Rate::new(3, Duration::from_secs(5 * 60));

#[derive(Default)]
pub struct FailureLimiter {
    /// Client names are stored as hashes, so that an entry's size does not depend on the caller.
    hasher: RandomState,
    /// Keyed by address and by whether the login used a password, so that an outdated password does
    /// not block other ways to log in.
    addresses: KeyedLimiter<(IpAddr, bool)>,
    clients: KeyedLimiter<u64>,
    pairs: KeyedLimiter<u64>,
    /// Counts only the failures that [`PER_PAIR`] allows.
    clients_per_address: KeyedLimiter<IpAddr>,
}

impl FailureLimiter {
    /// Fails if the credentials must not be checked now. `client` is set for a password.
    pub fn check(
        &self,
        from: IpAddr,
        client: Option<&ClientId>,
        now_ms: InstantMs,
    ) -> Result<(), AuthError> {
        let network = source_network(from);
        let address_wait = self.addresses.wait(&(network, client.is_some()), PER_ADDRESS, now_ms);
        let wait = match client {
            None => address_wait,
            Some(client) if self.keeps_failing(from, client, now_ms) => {
                address_wait.max(self.client_wait(client, now_ms))
            }
            Some(_) => self.clients_per_address.wait(&network, PER_ADDRESS, now_ms),
        };
        wait.map_or(Ok(()), |wait| Err(AuthError::TooManyFailures(wait)))
    }

    pub fn record(&mut self, from: IpAddr, client: Option<&ClientId>, now_ms: InstantMs) {
        let network = source_network(from);
        self.addresses.take(&(network, client.is_some()), PER_ADDRESS, now_ms);
        let Some(client) = client else { return };
        if !self.keeps_failing(from, client, now_ms) {
            self.clients_per_address.take(&network, PER_ADDRESS, now_ms);
        }
        self.pairs.take(&self.pair(from, client), PER_PAIR, now_ms);
        self.clients.take(&self.hasher.hash_one(client), PER_CLIENT, now_ms);
    }

    /// Undoes [`Self::record`] for an attempt that named no client.
    pub fn refund(&mut self, from: IpAddr) {
        self.addresses.refund(&(source_network(from), false), PER_ADDRESS);
    }

    /// Whether the address has recently sent a wrong password for the client.
    pub fn has_failed(&self, from: IpAddr, client: &ClientId, now_ms: InstantMs) -> bool {
        !self.pairs.is_full(&self.pair(from, client), now_ms)
    }

    fn keeps_failing(&self, from: IpAddr, client: &ClientId, now_ms: InstantMs) -> bool {
        self.pairs.wait(&self.pair(from, client), PER_PAIR, now_ms).is_some()
    }

    fn pair(&self, from: IpAddr, client: &ClientId) -> u64 {
        self.hasher.hash_one((source_network(from), client))
    }

    /// Whether any address has sent a wrong password for the client in the last seconds.
    pub fn has_failures(&self, client: &ClientId, now_ms: InstantMs) -> bool {
        !self.clients.is_full(&self.hasher.hash_one(client), now_ms)
    }

    /// Whether the client's bucket is empty. A password from a new address must then be hashed,
    /// even if a cache could tell that it is right.
    pub fn is_under_attack(&self, client: &ClientId, now_ms: InstantMs) -> bool {
        self.client_wait(client, now_ms).is_some()
    }

    fn client_wait(&self, client: &ClientId, now_ms: InstantMs) -> Option<Duration> {
        self.clients.wait(&self.hasher.hash_one(client), PER_CLIENT, now_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: InstantMs = 1_000_000;

    fn address(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    fn client(name: &str) -> ClientId {
        name.parse().unwrap()
    }

    #[test]
    fn failures_throttle_only_their_address() {
        let mut failures = FailureLimiter::default();
        let wait = |failures: &FailureLimiter, from, now_ms| {
            failures.check(address(from), None, now_ms).err().and_then(|error| error.retry_after())
        };
        for _ in 0..20 {
            assert_eq!(wait(&failures, 1, NOW), None);
            failures.record(address(1), None, NOW);
        }
        assert_eq!(wait(&failures, 1, NOW), Some(Duration::from_secs(1)));
        assert_eq!(wait(&failures, 2, NOW), None);
        assert_eq!(wait(&failures, 1, NOW + 1_000), None, "one token should have been refilled");
        // Further failures do not lengthen the wait.
        (0..1_000).for_each(|_| failures.record(address(1), None, NOW + 1_000));
        assert_eq!(wait(&failures, 1, NOW + 1_000), Some(Duration::from_secs(1)));
        failures.refund(address(1));
        assert_eq!(wait(&failures, 1, NOW + 1_000), None);
    }

    #[test]
    fn ipv6_network_counts_as_one_address() {
        let mut failures = FailureLimiter::default();
        let address = |subnet, host| IpAddr::from([0x2001, 0xdb8, 0, subnet, 0, 0, 0, host]);
        (0..20).for_each(|host| failures.record(address(1, host), None, NOW));
        assert!(failures.check(address(1, 99), None, NOW).is_err());
        assert!(failures.check(address(2, 0), None, NOW).is_ok());
    }

    #[test]
    fn address_is_stopped_for_other_clients_only_after_trying_many() {
        let mut failures = FailureLimiter::default();
        let orders = client("orders");
        let admin = client("admin");
        (0..1_000).for_each(|_| failures.record(address(1), Some(&orders), NOW));
        assert!(failures.check(address(1), Some(&orders), NOW).is_err());
        assert!(failures.check(address(1), None, NOW).is_ok());
        failures.record(address(1), Some(&admin), NOW);
        assert!(failures.check(address(1), Some(&admin), NOW).is_ok(), "after one typo");
        for number in 1..20 {
            failures.record(address(1), Some(&client(&format!("c{number}"))), NOW);
        }
        assert!(failures.check(address(1), Some(&admin), NOW).is_err());
    }

    #[test]
    fn attacker_cannot_lock_out_client() {
        let mut failures = FailureLimiter::default();
        let orders = client("orders");
        (0..120).for_each(|guess| failures.record(address(guess % 40), Some(&orders), NOW));
        assert!(failures.is_under_attack(&orders, NOW));
        assert!(
            failures.check(address(1), Some(&orders), NOW).is_err(),
            "an address that keeps failing should be throttled"
        );
        assert!(failures.check(address(1), Some(&client("others")), NOW).is_ok());
        assert!(
            failures.check(address(200), Some(&orders), NOW).is_ok(),
            "an address without failures should not be throttled"
        );
    }
}

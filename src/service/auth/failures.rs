//! Rate limits on failed logins. Each password check costs about 20 ms of CPU time.
//!
//! A login attempt takes a token from two buckets: one for its source address, and one for the
//! client that it names. A successful login refunds both. The client limit applies only to
//! addresses with recent failures, so an attacker at another address cannot lock a client out.
//!
//! A password that this node has verified before bypasses both limits, because checking it needs no
//! Argon2 hash. That alone would allow unlimited guessing, so a third limit disables the bypass for
//! a client and address once 100 recent attempts by that pair have failed.

use std::net::IpAddr;
use std::time::Duration;

use boomerang_base::rate_limit::{KeyedLimiter, Rate};
use boomerang_core::{ClientId, InstantMs};

const PER_ADDRESS: Rate = Rate::new(20, Duration::from_secs(1));
const PER_CLIENT: Rate = Rate::new(100, Duration::from_secs(1));

#[derive(Default)]
pub struct FailureLimiter {
    addresses: KeyedLimiter<IpAddr>,
    clients: KeyedLimiter<ClientId>,
    /// The third limit. It also counts attempts that were rejected without a password check.
    address_client_pairs: KeyedLimiter<(IpAddr, ClientId)>,
}

impl FailureLimiter {
    /// Time until the next attempt is allowed, or `None` if it is allowed now.
    pub fn wait(
        &self,
        from: IpAddr,
        client: Option<&ClientId>,
        now_ms: InstantMs,
    ) -> Option<Duration> {
        let address_wait = self.addresses.wait(&from, PER_ADDRESS, now_ms);
        let has_recent_failures = !self.addresses.is_full(&from, now_ms);
        let client_wait = client
            .filter(|_| has_recent_failures)
            .and_then(|client| self.clients.wait(client, PER_CLIENT, now_ms));
        address_wait.max(client_wait)
    }

    /// Counts an attempt before it is checked, so that concurrent attempts are limited too.
    pub fn record_attempt(&mut self, from: IpAddr, client: Option<&ClientId>, now_ms: InstantMs) {
        self.addresses.take(&from, PER_ADDRESS, now_ms);
        if let Some(client) = client {
            self.clients.take(client, PER_CLIENT, now_ms);
        }
    }

    /// Counts a rejected attempt, whether or not its password was checked.
    pub fn record_rejection(&mut self, from: IpAddr, client: &ClientId, now_ms: InstantMs) {
        self.address_client_pairs.take(&(from, client.clone()), PER_CLIENT, now_ms);
    }

    /// Whether even a previously verified password must be rejected from this address.
    pub fn is_blocked(&self, from: IpAddr, client: &ClientId, now_ms: InstantMs) -> bool {
        self.address_client_pairs.wait(&(from, client.clone()), PER_CLIENT, now_ms).is_some()
    }

    /// Refunds an attempt that succeeded.
    pub fn refund(&mut self, from: IpAddr, client: Option<&ClientId>) {
        self.addresses.refund(&from, PER_ADDRESS);
        if let Some(client) = client {
            self.clients.refund(client, PER_CLIENT);
        }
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
        for _ in 0..20 {
            assert_eq!(failures.wait(address(1), None, NOW), None);
            failures.record_attempt(address(1), None, NOW);
        }
        assert_eq!(failures.wait(address(1), None, NOW), Some(Duration::from_secs(1)));
        assert_eq!(failures.wait(address(2), None, NOW), None);
        assert_eq!(
            failures.wait(address(1), None, NOW + 1_000),
            None,
            "one token should have been refilled"
        );
        failures.record_attempt(address(1), None, NOW + 1_000);
        assert_eq!(failures.wait(address(1), None, NOW + 1_000), Some(Duration::from_secs(1)));
        // Further failures do not lengthen the wait.
        (0..1_000).for_each(|_| failures.record_attempt(address(1), None, NOW + 1_000));
        assert_eq!(failures.wait(address(1), None, NOW + 1_000), Some(Duration::from_secs(1)));
        assert_eq!(failures.wait(address(1), None, NOW + 1_000_000), None);
    }

    #[test]
    fn successful_attempts_are_refunded() {
        let mut failures = FailureLimiter::default();
        for _ in 0..1_000 {
            assert_eq!(failures.wait(address(1), Some(&client("orders")), NOW), None);
            failures.record_attempt(address(1), Some(&client("orders")), NOW);
            failures.refund(address(1), Some(&client("orders")));
        }
        assert!(failures.addresses.is_full(&address(1), NOW));
    }

    #[test]
    fn attacker_cannot_lock_out_client() {
        let mut failures = FailureLimiter::default();
        let orders = client("orders");
        for guess in 0..100 {
            let from = address(guess % 50);
            failures.record_attempt(from, Some(&orders), NOW);
        }
        assert!(
            failures.wait(address(1), Some(&orders), NOW).is_some(),
            "an address with recent failures should be throttled"
        );
        assert_eq!(failures.wait(address(1), Some(&client("others")), NOW), None);
        assert_eq!(
            failures.wait(address(200), Some(&orders), NOW),
            None,
            "an address without failures should not be throttled"
        );
    }

    #[test]
    fn block_applies_to_one_address_and_client() {
        let mut failures = FailureLimiter::default();
        let orders = client("orders");
        for _ in 0..100 {
            assert!(!failures.is_blocked(address(1), &orders, NOW));
            failures.record_rejection(address(1), &orders, NOW);
        }
        assert!(failures.is_blocked(address(1), &orders, NOW));
        assert!(
            !failures.is_blocked(address(2), &orders, NOW),
            "another address should not be blocked"
        );
        assert!(
            !failures.is_blocked(address(1), &client("others"), NOW),
            "another client should not be blocked"
        );
        assert!(
            !failures.is_blocked(address(1), &orders, NOW + 1_000),
            "one token should have been refilled"
        );
    }
}

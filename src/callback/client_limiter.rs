//! Per-client limit on attempts in flight. A client may use half of the capacity that other clients
//! leave free, so one with unresponsive receivers cannot monopolize the node.
//!
//! An attempt over the limit joins its client's wait queue, regardless of destination, and later
//! goes through admission again. The queue advances whenever one of the client's attempts finishes.
//! An attempt that leaves the queue may then block on its destination's limit instead of running.
//! If the client had no other attempt in flight, nothing would advance the queue. The whole queue
//! is therefore released when the client's last in-flight attempt finishes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use boomerang_core::ClientNumber;
use boomerang_core::locks::Mutex;

use crate::WaitingAttempt;

#[derive(Default)]
pub struct ClientLimiter(Mutex<HashMap<ClientNumber, ClientState>>);

/// One client's in-flight count and wait queue. Exists only while the client has attempts in
/// flight.
#[derive(Default)]
struct ClientState {
    in_flight: usize,
    wait_queue: Vec<WaitingAttempt>,
}

impl ClientState {
    /// How many more attempts this client may start. `available` is the node's unused capacity.
    fn capacity(&self, available: usize) -> usize {
        // Always allow one attempt, so that every client makes progress.
        ((self.in_flight + available) / 2).max(1).saturating_sub(self.in_flight)
    }
}

impl ClientLimiter {
    /// Counts the attempt as in flight and returns true, or queues it and returns false.
    pub fn acquire(&self, attempt: WaitingAttempt, available: usize) -> bool {
        let mut clients = self.0.lock();
        let state = clients.entry(attempt.client).or_default();
        let has_capacity = state.capacity(available) > 0;
        match has_capacity {
            true => state.in_flight += 1,
            false => state.wait_queue.push(attempt),
        }
        has_capacity
    }

    /// Records that one of the client's attempts finished. Returns the queued attempts that should
    /// retry admission, in FIFO order.
    pub fn release(&self, client: ClientNumber, available: usize) -> Vec<WaitingAttempt> {
        let mut clients = self.0.lock();
        let Entry::Occupied(mut entry) = clients.entry(client) else {
            unreachable!("a client with attempts in flight has an entry")
        };
        let state = entry.get_mut();
        state.in_flight -= 1;
        if state.in_flight == 0 {
            return entry.remove().wait_queue;
        }
        let wake_count = state.capacity(available).min(state.wait_queue.len());
        state.wait_queue.drain(..wake_count).collect()
    }

    pub fn waiting(&self) -> usize {
        self.0.lock().values().map(|state| state.wait_queue.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::waiting_attempt;

    const TOTAL: usize = 16;

    fn client_attempt(client: u64, number: u64) -> WaitingAttempt {
        WaitingAttempt { client: ClientNumber(client), ..waiting_attempt(number) }
    }

    #[test]
    fn each_client_gets_half_of_remaining_capacity() {
        let limiter = ClientLimiter::default();
        let mut in_flight = 0;
        let permit_counts = [1, 2, 3, 4, 5, 6].map(|client| {
            let admitted_attempts = (0..100).take_while(|number| {
                let has_capacity =
                    limiter.acquire(client_attempt(client, *number), TOTAL - in_flight.min(TOTAL));
                in_flight += usize::from(has_capacity);
                has_capacity
            });
            admitted_attempts.count()
        });
        assert_eq!(
            permit_counts,
            [8, 4, 2, 1, 1, 1],
            "every client should get at least one attempt"
        );
        assert_eq!(limiter.waiting(), 6);
    }

    #[test]
    fn queue_advances_on_release_and_drains_with_last_attempt() {
        let limiter = ClientLimiter::default();
        assert!(
            limiter.acquire(client_attempt(1, 0), 2) && limiter.acquire(client_attempt(1, 1), 3)
        );
        assert!((2..9).all(|number| !limiter.acquire(client_attempt(1, number), 0)));
        assert_eq!(
            limiter.release(ClientNumber(1), 3),
            [client_attempt(1, 2)],
            "the client should get two of the four permits"
        );
        let rest: Vec<WaitingAttempt> = (3..9).map(|number| client_attempt(1, number)).collect();
        assert_eq!(
            limiter.release(ClientNumber(1), 2),
            rest,
            "the last attempt should release the whole queue"
        );
        assert!(limiter.0.lock().is_empty(), "idle clients should be removed");
    }
}

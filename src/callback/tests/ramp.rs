//! Tests of how HTTP concurrency grows. They use no sockets.

use tokio::time::Instant;

use super::*;
use crate::ramp::{Ramp, STALL_TIMEOUT, TOKENS_MAX};

fn host(number: u64) -> Callback {
    callback(&format!("https://{number}.test/"))
}

/// Returns the permits of the attempts that were admitted at once.
fn admit(callbacks: &Callbacks, target: &Callback, count: usize) -> Vec<Permit> {
    (0..count).filter_map(|_| callbacks.admit(target, waiting_attempt(0))).collect()
}

fn take_admitted(
    notifications: &mut mpsc::UnboundedReceiver<Notification>,
) -> Vec<(WaitingAttempt, Permit)> {
    let mut admitted = Vec::new();
    while let Ok(notification) = notifications.try_recv() {
        let Notification::Admitted(batch) = notification else { panic!("{notification:?}") };
        admitted.extend(batch);
    }
    admitted
}

/// Uses up the default namespace's tokens, and checks that no attempt waits until then.
/// An origin starts with a limit of 2, so its 10 attempts take 8 tokens.
fn use_up_tokens(callbacks: &Callbacks) {
    for number in 0..u64::from(TOKENS_MAX) / 8 {
        assert_eq!(admit(callbacks, &host(1_000 + number), 10).len(), 10, "host {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn burst_to_many_hosts_shares_connections() {
    const HOSTS: u64 = 2_000;
    let callbacks = loopback_callbacks(settings());
    let mut notifications = listen(&callbacks);
    let hosts: Vec<Callback> = (0..HOSTS).map(host).collect();
    let mut in_flight = Vec::new();
    for number in 0..10 * HOSTS {
        // The due time identifies the host.
        let attempt = WaitingAttempt { due_ms: number % HOSTS, ..waiting_attempt(number) };
        let permit = callbacks.admit(&hosts[attempt.due_ms as usize], attempt);
        in_flight.extend(permit.map(|permit| (attempt, permit)));
    }
    let mut peaks = vec![0_usize; hosts.len()];
    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        let mut counts = vec![0_usize; hosts.len()];
        for (attempt, mut permit) in in_flight {
            let index = attempt.due_ms as usize;
            counts[index] += 1;
            peaks[index] = peaks[index].max(counts[index]);
            permit.record_result(&hosts[index], &Ok(()), false);
        }
        in_flight = take_admitted(&mut notifications);
    }
    assert_eq!((in_flight.len(), callbacks.counts().waiting), (0, 0), "five rounds should suffice");
    let connections: usize = peaks.iter().sum();
    assert!(connections <= 6_000, "{connections} connections");
}

#[test]
fn limit_doubles_only_while_receiver_does_not_respond() {
    let mut ramp = Ramp::default();
    let start = Instant::now();
    let limit_at = |ramp: &mut Ramp, seconds: u32| {
        ramp.update(10, 256, start + STALL_TIMEOUT * seconds, || false);
        ramp.limit()
    };
    assert_eq!([0, 1].map(|seconds| limit_at(&mut ramp, seconds)), [2, 4]);
    ramp.record_progress();
    assert_eq!([2, 3, 4].map(|seconds| limit_at(&mut ramp, seconds)), [4, 8, 10]);
    assert_eq!(ramp.wakes_at(), None);
}

#[tokio::test(start_paused = true)]
async fn timer_admits_attempts_behind_hanging_ones() {
    let callbacks = loopback_callbacks(settings());
    let mut notifications = listen(&callbacks);
    use_up_tokens(&callbacks);
    let permits = admit(&callbacks, &host(0), 10);
    assert_eq!(permits.len(), 2);
    tokio::time::sleep(2 * STALL_TIMEOUT).await;
    assert_eq!(take_admitted(&mut notifications).len(), 8);
}

#[tokio::test(start_paused = true)]
async fn backlog_and_other_namespaces_need_no_tokens() {
    let callbacks = loopback_callbacks(settings());
    let mut notifications = listen(&callbacks);
    use_up_tokens(&callbacks);
    let permits = admit(&callbacks, &host(0), 500);
    let admitted = take_admitted(&mut notifications);
    assert_eq!(permits.len() + admitted.len(), 100, "one attempt in five should be in flight");
    let others: Vec<Permit> =
        (0..10).filter_map(|_| callbacks.admit(&host(0), other_namespace_attempt())).collect();
    assert_eq!(others.len(), 10);
}

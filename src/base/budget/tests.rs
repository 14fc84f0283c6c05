use std::net::Ipv4Addr;
use std::sync::mpsc;

use futures::FutureExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const ADMIN: Holder = Holder { tenant: Tenant::Administrators, client: 1 };

fn holder(namespace: u32, client: u64) -> Holder {
    Holder { tenant: Tenant::Namespace(NamespaceId(namespace)), client }
}

fn budget(capacity: usize) -> Budget {
    let budget = Budgets::default().responses;
    budget.set_capacity(capacity);
    budget
}

fn take_all(budget: &Budget, holder: Holder) -> Vec<Permit> {
    std::iter::from_fn(|| budget.try_acquire(holder, 1).ok()).collect()
}

/// Queues one unit for each holder. The channel yields the permits as they are granted.
fn queue(budget: &Budget, holders: &[Holder]) -> mpsc::Receiver<Permit> {
    let (sender, granted) = mpsc::channel();
    for holder in holders {
        let sender = sender.clone();
        let on_grant = move |permit| drop(sender.send(permit));
        assert!(budget.acquire_or_notify(*holder, 1, on_grant).is_none());
    }
    granted
}

#[test]
fn lone_client_borrows_most_of_the_capacity() {
    assert_eq!(take_all(&budget(1_600), holder(1, 1)).len(), 1_138);
    assert_eq!(take_all(&budget(2), holder(1, 1)).len(), 2);
}

#[test]
fn more_clients_do_not_enlarge_a_namespace() {
    let budget = budget(1_600);
    let held: Vec<_> = (0..2_000).flat_map(|client| take_all(&budget, holder(1, client))).collect();
    assert_eq!(held.len(), 1_300);
    assert!(take_all(&budget, holder(2, 1)).len() > 50);
}

#[test]
fn spare_unit_is_kept_for_a_tenant_that_holds_nothing() {
    let budget = Budgets::default().readers;
    let held = take_all(&budget, holder(1, 1));
    assert_eq!(held.len(), 2);
    assert_eq!(take_all(&budget, holder(1, 2)).len(), 0);
    assert_eq!(take_all(&budget, holder(2, 1)).len(), 1);
}

#[test]
fn greedy_client_leaves_capacity_for_its_namespace() {
    let budget = budget(1_600);
    let _held = take_all(&budget, holder(1, 1));
    assert!(take_all(&budget, holder(1, 2)).len() > 50);
}

#[test]
fn administrators_keep_their_reserve() {
    let budget = budget(1_600);
    let held: Vec<_> = (0..1_000).flat_map(|number| take_all(&budget, holder(number, 1))).collect();
    assert_eq!(held.len(), 1_500);
    assert!(take_all(&budget, ADMIN).len() > 25);
}

#[test]
fn anonymous_callers_share_a_small_part() {
    let budget = budget(1_600);
    let callers = (0..1_000).map(|number| Holder::anonymous(Ipv4Addr::from_bits(number).into()));
    assert_eq!(callers.flat_map(|caller| take_all(&budget, caller)).collect::<Vec<_>>().len(), 100);
}

#[test]
fn oversized_amount_is_granted_alone() {
    let budget = budget(1_600);
    let _held = budget.try_acquire(holder(1, 1), usize::MAX).unwrap();
    assert!(budget.try_acquire(holder(1, 2), 1).is_err());
    assert!(budget.try_acquire(holder(2, 1), 1).is_ok());
}

#[test]
fn waiters_take_turns_by_namespace_then_by_client() {
    let budget = budget(1);
    let first = budget.try_acquire(holder(1, 1), 1).unwrap();
    let [busy, neighbor, other] = [holder(1, 1), holder(1, 2), holder(2, 1)];
    let granted = queue(&budget, &[busy, busy, busy, neighbor, other, other, ADMIN]);
    drop(first);
    let order: Vec<_> = granted.try_iter().map(|permit| permit.holder).collect();
    assert_eq!(order, [ADMIN, busy, other, neighbor, other, busy, busy]);
}

#[test]
fn busy_namespaces_converge_on_equal_shares() {
    let budget = budget(1_600);
    let mut held: VecDeque<_> = take_all(&budget, holder(1, 1)).into();
    held.extend(take_all(&budget, holder(2, 1)));
    let granted = queue(&budget, &[holder(1, 1), holder(2, 1)].repeat(10_000));
    for _ in 0..10_000 {
        held.pop_front();
        held.extend(granted.try_iter());
    }
    let usage = budget.usage();
    assert!(usage[0].1.held.abs_diff(usage[1].1.held) <= 2, "{usage:?}");
}

#[test]
fn waiters_that_drop_their_permits_cause_no_recursion() {
    let budget = budget(1);
    let first = budget.try_acquire(ADMIN, 1).unwrap();
    drop(queue(&budget, &vec![ADMIN; 100_000]));
    drop(first);
    assert_eq!(budget.available(ADMIN), 1);
}

#[tokio::test(start_paused = true)]
async fn timeout_leaves_the_queue_and_counts_as_a_rejection() {
    let budget = budget(1);
    let _held = budget.try_acquire(ADMIN, 1).unwrap();
    let error = budget.acquire_within(ADMIN, 1, Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.resource, "responses");
    let expected = TenantUsage { held: 1, waits: 1, rejections: 1, ..TenantUsage::default() };
    assert_eq!(budget.usage(), [(Tenant::Administrators, expected)]);
}

#[test]
fn overdraft_blocks_only_its_holder() {
    let budget = budget(1_600);
    let mut overdraft = budget.charge(holder(1, 1), 1_350);
    assert_eq!(budget.available(holder(1, 1)), 0);
    assert!(budget.available(holder(2, 1)) > 0);
    overdraft.resize(1);
    assert!(budget.available(holder(1, 1)) > 1_000);
}

#[test]
fn random_use_stays_within_capacity_and_strands_no_waiter() {
    let mut rng = StdRng::seed_from_u64(1);
    for capacity in [1, 2, 7, 100, 5_000] {
        let budget = budget(capacity);
        let mut waiting = Vec::new();
        let mut held = Vec::new();
        for _ in 0..2_000 {
            let holder = holder(rng.random_range(0..4), rng.random_range(0..4));
            let amount = rng.random_range(1..=capacity.div_ceil(4));
            match rng.random_range(0..10) {
                0..5 => waiting.push(budget.acquire(holder, amount).boxed()),
                5 if !waiting.is_empty() => {
                    drop(waiting.remove(rng.random_range(0..waiting.len())))
                }
                _ if !held.is_empty() => drop(held.swap_remove(rng.random_range(0..held.len()))),
                _ => {}
            }
            waiting.retain_mut(|waiter| waiter.now_or_never().map(|it| held.push(it)).is_none());
            assert!(held.iter().map(Permit::amount).sum::<usize>() <= capacity);
            assert!(waiting.is_empty() || !held.is_empty(), "an idle budget has waiters");
        }
        drop((waiting, held));
        assert!(budget.usage().iter().all(|(_, usage)| usage.held + usage.waiting == 0));
    }
}

/// The rest is for the program, thread stacks, small fixed caches and the allocator's overhead.
#[test]
fn table_leaves_about_a_fifth_of_the_memory_unassigned() {
    let rows = Budgets::BUDGETS.iter().chain(Budgets::CACHES);
    let percent: usize = rows.map(|row| row.size.percent).sum();
    assert!(percent <= 82, "the table assigns {percent}% of the memory");
}

//! A panic in a dispatch component must stop the node. The tests use real Raft groups and inject
//! the panic into a dependency of each component.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_base::budget::Budgets;
use boomerang_base::clock::{Clock, SystemClock};
use boomerang_base::metrics::Metrics;
use boomerang_callback::guard::AddressGuard;
use boomerang_callback::{CallbackSettings, Callbacks};
use boomerang_core::{AccessScope, GroupId, ItemId, NamespaceId, Slot};
use boomerang_raft::test_util::{GROUP, SingleReplica};
use boomerang_shard::{DispatchStatus, Settle};
use boomerang_testkit::TIMEOUT;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

use crate::propose::slots::SlotOwners;
use crate::propose::{self, DiskState, DispatchTracker, Proposal, Proposer};
use crate::{Dispatch, DispatchSettings, LeaderState, NextLeader};

/// Discards outcomes, because no other node ever leads.
struct NoNextLeader;

impl NextLeader for NoNextLeader {
    fn report_outcome(&self, _: GroupId, _: Settle, _: Duration) -> BoxFuture<'_, ()> {
        std::future::ready(()).boxed()
    }
}

/// A clock that panics on demand, and a dispatch tracker whose `hold` always panics.
struct FaultyDependency {
    clock: SystemClock,
    should_panic: AtomicBool,
    clock_read: Notify,
}

impl FaultyDependency {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            clock: SystemClock::new(),
            should_panic: AtomicBool::new(false),
            clock_read: Notify::new(),
        })
    }

    fn fail_from_now_on(&self) {
        self.should_panic.store(true, Ordering::SeqCst);
    }
}

impl Clock for FaultyDependency {
    fn now_us(&self) -> u64 {
        self.clock_read.notify_waiters();
        assert!(!self.should_panic.load(Ordering::SeqCst), "injected panic");
        self.clock.now_us()
    }
}

impl DispatchTracker for FaultyDependency {
    fn hold(&self, _: GroupId, _: u64, _: ItemId) -> DispatchStatus {
        panic!("injected panic")
    }

    fn release(&self, _: GroupId, _: u64, _: ItemId) {}

    fn is_in_flight(&self, _: GroupId, _: ItemId) -> bool {
        false
    }
}

/// A node that leads one shard.
struct TestNode {
    driver_clock: Arc<FaultyDependency>,
    /// The clock of the Tokio task that loads the timer window.
    window_clock: Arc<FaultyDependency>,
    leader_state: Arc<LeaderState>,
    proposer: Proposer,
    dispatch: Dispatch,
    replica: SingleReplica,
    _disk: watch::Sender<DiskState>,
}

impl TestNode {
    async fn start() -> Self {
        let driver_clock = FaultyDependency::new();
        let window_clock = FaultyDependency::new();
        // Reloads the window every second.
        let settings = DispatchSettings { window_ms: 1, ..DispatchSettings::default() };
        let mut leader_state = None;
        let replica = SingleReplica::start(|store| {
            leader_state
                .insert(LeaderState::new(store.clone(), driver_clock.clone(), settings, 1))
                .clone()
        });
        let replica = replica.await;
        let leader_state = leader_state.expect("the observer factory creates the leader state");
        let groups = replica.groups.clone();
        let store = replica.store();
        let (disk_tx, disk) = watch::channel(DiskState::Normal);
        let proposer = Proposer::start(propose::ProposerDeps {
            groups: groups.clone(),
            clock: Arc::new(SystemClock::new()),
            tracker: FaultyDependency::new(),
            disk,
            store: store.clone(),
            slots: SlotOwners::new(store.clone(), 1).unwrap(),
            budget: Budgets::default().proposals,
            history_per_namespace_max: u64::MAX,
        });
        let dispatch = Dispatch::start(crate::DispatchDeps {
            leader_state: leader_state.clone(),
            clock: window_clock.clone(),
            store,
            groups: groups.clone(),
            proposer: proposer.clone(),
            callbacks: Callbacks::new(
                CallbackSettings::default(),
                AddressGuard::new(Vec::new(), Arc::new(())),
                Arc::default(),
                &Budgets::default(),
                None,
            ),
            metrics: Arc::new(Metrics::new()),
            timers: Budgets::default().timers,
            dispatch_runtime: tokio::runtime::Handle::current(),
            work_runtime: tokio::runtime::Handle::current(),
            deliveries: TaskTracker::new(),
            audit: mpsc::unbounded_channel().0,
            next_leader: Arc::new(NoNextLeader),
        });
        let node = Self {
            driver_clock,
            window_clock,
            leader_state,
            proposer,
            dispatch,
            replica,
            _disk: disk_tx,
        };
        node.wait_until_leader().await;
        node
    }

    async fn wait_until_leader(&self) {
        let poll = async {
            loop {
                // The window loader reads the clock repeatedly while this node leads the shard.
                let clock_read = self.window_clock.clock_read.notified();
                if self.leader_state.counts().led > 0 {
                    return;
                }
                clock_read.await;
            }
        };
        timeout(TIMEOUT, poll).await.expect("the node did not become leader");
    }

    /// Checks that the node fails with a reason that contains `expected`, and can still be stopped.
    async fn assert_fails_with(self, expected: &str) {
        let reason =
            timeout(TIMEOUT, self.replica.groups.failed()).await.expect("the node did not fail");
        assert!(reason.contains(expected), "{reason}");
        drop(self.dispatch);
        let _ = self.replica.groups.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn window_task_panic_stops_node() {
    let node = TestNode::start().await;
    node.window_clock.fail_from_now_on();
    node.assert_fails_with("shard leadership watcher has panicked").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn driver_panic_stops_node() {
    let node = TestNode::start().await;
    node.driver_clock.fail_from_now_on();
    node.leader_state.clock_moved();
    let leader_state = node.leader_state.clone();
    node.assert_fails_with("timer driver has panicked").await;
    // This call panics if a lock is poisoned. In production, that second panic would be reported
    // instead of the first.
    leader_state.counts();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposer_panic_stops_node() {
    let node = TestNode::start().await;
    let cancel = Proposal::Cancel {
        id: ItemId::new(0, Slot(0), 1),
        access_scope: AccessScope::Namespace(NamespaceId::DEFAULT),
        by: None,
    };
    // The waiting caller gets an error.
    timeout(TIMEOUT, node.proposer.submit_and_wait(GROUP, cancel)).await.unwrap().unwrap_err();
    node.assert_fails_with("proposer has panicked").await;
}

//! The work of a shard leader: [`propose`] requests, fire due tasks and record the outcomes.
//!
//! ```text
//!   apply --effects--> [leader_state: wheel, in flight, on hold] <--window-- due-time index
//!                                   |
//!                 driver: due and covered by the watermark
//!                                   v
//!         dispatcher: check lease, read payload --> callback --> propose the outcome
//! ```
//!
//! [`leader_state`](mod@crate::leader_state) caches replicated state and is discarded when the term
//! ends. It holds a timing wheel with the tasks that are due soon. The range of due times that the
//! wheel covers is the *timer window*. A new leader fills the wheel from the start of the
//! on-disk due-time index, so overdue tasks fire first. Each client's tasks fire in order of due
//! time.
//!
//! An attempt may be sent only if it is due at or before the *dispatch watermark*, a replicated
//! timestamp that tells later leaders which attempts may be in flight. The leader also checks its
//! leader lease before each batch of attempts. That check keeps duplicates rare, but correctness
//! rests on the fencing token sent with each attempt, which lets a receiver reject a stale
//! delivery. If the lease lapses within a term, dispatch is suspended. The leader still remembers
//! which attempts are in flight, so no attempt is sent twice in one term.
//!
//! To *settle* an attempt is to replicate its outcome. While a request that changes a task is being
//! replicated, the task is on hold and is not dispatched. `pipeline/waiting.rs` has a diagram of a
//! task's states, with every reason for which it can wait.
//!
//! A panic in any of this crate's background tasks or threads stops the node
//! ([`PanicGuard`](boomerang_raft::groups::PanicGuard)), because the node would otherwise remain
//! leader without dispatching.

pub mod activity;
mod calendar_review;
pub mod dead_letters;
pub mod disk;
mod dispatcher;
mod driver;
pub mod failure_log;
mod fair_queue;
mod feed;
pub mod flags;
mod held;
mod history;
mod ids;
mod leader_state;
pub mod leader_transfer;
pub mod limits;
pub mod notifications;
pub mod occurrences;
mod pipeline;
pub mod propose;
mod retention;
mod row_cache;
mod settle_replies;
mod spans;
pub mod suspensions;
#[cfg(test)]
mod tests;
mod window;
pub mod workflows;

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::Budget;
use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::Callbacks;
use boomerang_core::GroupId;
use boomerang_raft::Groups;
#[cfg(test)]
use boomerang_rocksdb_build as _;
use boomerang_shard::Settle;
use boomerang_store::Store;
use dead_letters::AuditSender;
use driver::Driver;
pub use flags::DispatchSettings;
use futures::future::BoxFuture;
pub use leader_state::LeaderState;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::propose::Proposer;

/// Connection to the node that leads a shard after this one.
pub trait NextLeader: Send + Sync + 'static {
    /// Reports the outcome of an attempt that this node sent. Returns once the next leader has
    /// stored it, or after `timeout` has elapsed.
    fn report_outcome(
        &self,
        group: GroupId,
        settle: Settle,
        timeout: Duration,
    ) -> BoxFuture<'_, ()>;
}

/// Dependencies shared by the modules of this crate.
pub struct DispatchDeps {
    pub leader_state: Arc<LeaderState>,
    pub clock: Arc<dyn Clock>,
    pub store: Store,
    pub groups: Groups,
    pub proposer: Proposer,
    pub callbacks: Callbacks,
    pub metrics: Arc<Metrics>,
    /// The `timers` budget. It only counts waits, because each shard divides its timers itself.
    pub timers: Budget,
    /// Runtime that sends attempts and awaits their responses. It is separate from `work_runtime`,
    /// so that processing one client's outcomes cannot delay another client's attempts.
    pub dispatch_runtime: Handle,
    /// Runtime for all other work.
    pub work_runtime: Handle,
    /// Tracks the Tokio tasks that send and settle attempts, so that [`Dispatch::drain`] can wait
    /// for them.
    pub deliveries: TaskTracker,
    pub audit: AuditSender,
    pub next_leader: Arc<dyn NextLeader>,
}

/// Handle to the background tasks that run dispatch. Dropping it stops dispatch.
pub struct Dispatch {
    leader_state: Arc<LeaderState>,
    driver: Option<Driver>,
    deliveries: TaskTracker,
    shard_watchers: tokio::task::JoinSet<()>,
}

impl Dispatch {
    pub fn start(deps: DispatchDeps) -> Self {
        deps.callbacks.set_listener(deps.leader_state.clone());
        deps.timers.set_capacity(deps.leader_state.settings().timers_max);
        let deps = Arc::new(deps);
        let mut shard_watchers = tokio::task::JoinSet::new();
        shard_watchers.spawn(window::watch_shards(deps.clone()));
        shard_watchers.spawn(limits::unparker::run(deps.clone()));
        let leader_state = deps.leader_state.clone();
        let deliveries = deps.deliveries.clone();
        let panic_guard = deps.groups.panic_guard("timer driver");
        let driver =
            Driver::start(leader_state.clone(), dispatcher::watermark_raiser(deps), panic_guard);
        Self { leader_state, driver: Some(driver), deliveries, shard_watchers }
    }

    /// Stops dispatching, and waits until every in-flight attempt has completed and is settled.
    pub async fn drain(&mut self) {
        self.stop_dispatching();
        self.deliveries.close();
        self.deliveries.wait().await;
    }

    fn stop_dispatching(&mut self) {
        self.shard_watchers.abort_all();
        self.leader_state.stop();
        if let Some(driver) = self.driver.take() {
            driver.join();
        }
    }
}

impl Drop for Dispatch {
    fn drop(&mut self) {
        self.stop_dispatching();
    }
}

//! Watches the leadership of each shard. While this node leads a shard, [`lead`] runs all of the
//! leader's loops, including the dispatcher and retention. Two of those loops are defined here:
//!
//! - [`read_ahead`] loads the *timer window* (the tasks that are due soon) from the due-time index
//!   into the timing wheel.
//! - [`refill`] serves the namespaces that *overflowed*: they had too many timers, so their further
//!   tasks were not loaded. It loads those tasks once they are under the limit.
//!
//! Dispatch may start only after every entry of earlier terms has been applied, which is what
//! openraft's linearizable read waits for. Loading starts at the beginning of the index, so a new
//! leader finds overdue tasks first.
//!
//! Loading continues if the leader lease lapses within a term. Only [`crate::dispatcher`] is
//! suspended.
//!
//! Loading runs concurrently with the state machine's `apply`, which inserts a newly scheduled task
//! into the wheel only if it is due before the window end. The window end is therefore advanced
//! *before* the index is read. In the opposite order, a task scheduled between the two steps would
//! never reach the wheel. As it is, that task reaches the wheel through `apply`, through the index
//! scan, or through both, with the same result.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::budget::Tenant;
use boomerang_base::events::{EventTarget, EventType};
use boomerang_core::{GroupId, InstantMs, Owner};
use boomerang_faults::Fault;
use boomerang_raft::Group;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::table;
use boomerang_shard::DueQueue;
use boomerang_store::Store;
use openraft::rt::WatchReceiver as _;
use openraft::{ReadPolicy, ServerState};
use tokio::task::JoinSet;

use crate::fair_queue::{NamespaceKey, Timer};
use crate::leader_state::{LeaderState, Refill, WindowBound, WindowSignals};
use crate::limits::unparker;
use crate::{DispatchDeps, calendar_review, dispatcher, feed, retention};

/// Maximum rows read and loaded into the wheel at a time. Loading this many holds the shard lock
/// for well under a millisecond.
const ROWS_PER_CHUNK: usize = 2_048;
/// Delay before retrying to start dispatch in a term, including while the Raft group is being
/// rebuilt.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between checks whether a namespace needs a refill.
const REFILL_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How long a new leader waits before dispatching when [`Fault::DelayFirstDispatch`] is injected.
const LATE_START_DELAY: Duration = Duration::from_secs(20);

/// Spawns a watcher for every shard that this node hosts, now or later.
pub(crate) async fn watch_shards(deps: Arc<DispatchDeps>) {
    let _panic_guard = deps.groups.panic_guard("shard discovery");
    let mut changes = deps.groups.changes();
    let mut watchers = JoinSet::new();
    let mut watched = BTreeSet::new();
    loop {
        changes.mark_unchanged();
        for id in
            deps.groups.all().into_iter().map(|group| group.id).filter(|id| id.shard().is_some())
        {
            if watched.insert(id) {
                watchers.spawn(watch_shard(id, deps.clone()));
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Watches the leadership of one shard. Runs until dispatch stops, even if the replica is removed
/// from this node.
async fn watch_shard(id: GroupId, deps: Arc<DispatchDeps>) {
    let _panic_guard = deps.groups.panic_guard("shard leadership watcher");
    let mut changes = deps.groups.changes();
    loop {
        changes.mark_unchanged();
        // A failed Raft group is rebuilt under the same ID.
        if let Some(group) = deps.groups.get(id) {
            watch_replica(&group, &deps).await;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn watch_replica(group: &Group, deps: &Arc<DispatchDeps>) {
    let mut server = group.raft.server_metrics();
    // A stopped openraft instance may still report that it leads, so check that the group has not
    // been rebuilt.
    while deps.groups.get(group.id).is_some_and(|current| current.incarnation == group.incarnation)
    {
        let term = {
            let metrics = server.borrow_watched();
            let leads = metrics.state == ServerState::Leader;
            leads.then_some(metrics.vote.leader_id.term)
        };
        if let Some(term) = term {
            lead(group, term, deps).await;
            if deps.leader_state.leads(group.id, term) {
                deps.metrics.events.emit_unthrottled(
                    deps.clock.now_ms(),
                    EventType::LeadershipLost,
                    EventTarget::Group(group.id),
                );
            }
            deps.leader_state.step_down(group.id, term);
        } else if server.changed().await.is_err() {
            return;
        }
    }
}

/// Runs the leader's loops for `term`. Returns when openraft reports that leadership has ended, or
/// if dispatch cannot start yet.
async fn lead(group: &Group, term: u64, deps: &Arc<DispatchDeps>) {
    // Dispatch cannot start without a leader lease.
    let mut metrics = group.raft.metrics();
    let has_lease = async {
        while group.leads(Duration::ZERO) != Some(term) {
            // The metrics change on the first quorum acknowledgment, a few milliseconds after the
            // election.
            if metrics.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    if tokio::time::timeout(RETRY_DELAY, has_lease).await.is_err() {
        return;
    }
    if let Err(error) = group.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
        tracing::debug!(shard = %group.id, term, %error, "cannot start dispatch yet");
        tokio::time::sleep(RETRY_DELAY).await;
        return;
    }
    if group.failure().is_some() {
        return;
    }
    if Fault::DelayFirstDispatch.is_on() {
        tokio::time::sleep(LATE_START_DELAY).await;
    }
    let (messages, signals) = match deps.leader_state.become_leader(group.id, term) {
        Ok(channels) => channels,
        Err(error) => {
            tracing::error!(shard = %group.id, %error, "cannot start dispatch");
            tokio::time::sleep(RETRY_DELAY).await;
            return;
        }
    };
    tracing::debug!(shard = %group.id, term, "dispatch started");
    deps.metrics.leader_changes.inc();
    deps.metrics.events.emit_unthrottled(
        deps.clock.now_ms(),
        EventType::LeadershipGained,
        EventTarget::Group(group.id),
    );
    let result = tokio::select! {
        biased;
        _ = group.wait_for_step_down(term) => Ok(()),
        () = group.wait_for_failure() => Ok(()),
        result = read_ahead(group.id, term, deps, &signals) => result,
        Err(error) = Box::pin(refill(group.id, term, deps, &signals)) => Err(error),
        // Returns on a storage error.
        () = dispatcher::run(group, term, messages, deps) => Ok(()),
        Err(error) = Box::pin(calendar_review::run(group.id, deps)) => Err(error),
        Err(error) = unparker::find_backlogs(group.id, term, deps) => Err(error),
        Err(error) = retention::run(group.id, deps) => Err(error),
        Err(error) = Box::pin(feed::run(group.id, deps)) => Err(error),
        Err(error) = dispatcher::redeliver_inherited(group.id, term, deps) => Err(error),
    };
    if let Err(error) = result {
        deps.groups.fail(&error);
    }
}

/// Keeps the window loaded until the term ends.
async fn read_ahead(
    group: GroupId,
    term: u64,
    deps: &Arc<DispatchDeps>,
    signals: &WindowSignals,
) -> Result<(), StoreError> {
    let window_ms = deps.leader_state.settings().window_ms;
    loop {
        let until_ms = deps.clock.now_ms() + window_ms;
        let until: WindowBound = (until_ms, None);
        // The limit is checked only between chunks.
        let limit = deps.leader_state.in_term(group, term, |led| led.timer_limit());
        let rows_max = limit.clamp(2, ROWS_PER_CHUNK);
        let Some(loader) = WindowLoader::start(&deps.leader_state, group, term, until, rows_max)
        else {
            return Ok(());
        };
        let mut is_full = load(loader, deps).await? == LoadStatus::Full;
        // Load more once half of the window has elapsed. Sleep in short intervals, because Tokio's
        // timers stop while the machine is suspended but the wall clock does not.
        while !is_full && deps.clock.now_ms() + window_ms / 2 < until_ms {
            // The window shrinks when the wheel fills up. A clock jump sends this signal too.
            is_full = tokio::time::timeout(POLL_INTERVAL, signals.shrunk.notified()).await.is_ok();
        }
        // If the wheel has reached the timer limit, wait until some timers have left it.
        while is_full && !deps.leader_state.has_capacity(group, term) {
            // Fired timers send a signal. Cancelled timers are detected by polling.
            let _ = tokio::time::timeout(POLL_INTERVAL, signals.capacity_freed.notified()).await;
        }
    }
}

/// Loads the tasks that got no timer because their namespace overflowed. Returns only on an error.
async fn refill(
    group: GroupId,
    term: u64,
    deps: &Arc<DispatchDeps>,
    signals: &WindowSignals,
) -> Result<(), StoreError> {
    let leader_state = &deps.leader_state;
    let has_overflow = || leader_state.in_term(group, term, |led| !led.overflow.is_empty());
    loop {
        while !has_overflow() {
            signals.overflowed.notified().await;
        }
        let now_ms = deps.clock.now_ms();
        let Some(refill) = leader_state.in_term(group, term, |led| led.start_refill(now_ms)) else {
            for namespace in leader_state.in_term(group, term, |led| led.overflow.delayed(now_ms)) {
                deps.timers.count_wait(Tenant::Namespace(namespace));
            }
            // Each check visits all timers, so wait a microsecond per timer that the limit allows.
            let limit = leader_state.in_term(group, term, |led| led.timer_limit());
            let interval = Duration::from_micros(limit as u64);
            tokio::time::sleep(interval.clamp(REFILL_INTERVAL_MIN, POLL_INTERVAL)).await;
            continue;
        };
        let store = deps.store.clone();
        let loader = WindowLoader::for_refill(group, term, &refill);
        let rows = blocking::spawn(move || loader.read(&store)).await.expect("refill panicked")?;
        leader_state.in_term(group, term, |led| led.finish_refill(&refill, &rows));
    }
}

/// Loads chunks until the window is complete or full. Never returns [`LoadStatus::More`].
async fn load(
    mut loader: WindowLoader,
    deps: &Arc<DispatchDeps>,
) -> Result<LoadStatus, StoreError> {
    loop {
        let store = deps.store.clone();
        let next = loader.clone();
        let rows =
            blocking::spawn(move || next.read(&store)).await.expect("window scan panicked")?;
        match loader.load(&deps.leader_state, &rows, deps.clock.now_ms()) {
            LoadStatus::More => {}
            status => return Ok(status),
        }
    }
}

/// Loads a range of the due-time index into the wheel, one chunk at a time. Starting, reading and
/// loading are separate steps, so that the race simulation can interleave other events.
#[derive(Clone)]
pub(crate) struct WindowLoader {
    group: GroupId,
    term: u64,
    from: Key,
    until: WindowBound,
    /// Rows per chunk. Must be at least 2, because each chunk repeats the last row of the previous
    /// one.
    rows_max: usize,
    /// If set, the tasks of other namespaces are ignored.
    namespace: Option<NamespaceKey>,
}

fn index_key(group: GroupId, position: WindowBound) -> Key {
    match position {
        (due_ms, None) => table::DueIndex::range(group).at_least(due_ms).from,
        (due_ms, Some(id)) => Key::due_index(group, due_ms, id).into(),
    }
}

/// Result of loading one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadStatus {
    /// More rows remain.
    More,
    /// The whole window is loaded, or the term has ended.
    All,
    /// Loading stopped at the timer limit.
    Full,
}

impl WindowLoader {
    /// Extends the window to `until` and prepares to read the stored rows that are due before
    /// `until`. Returns `None` if the term has ended.
    pub fn start(
        leader_state: &LeaderState,
        group: GroupId,
        term: u64,
        until: WindowBound,
        rows_max: usize,
    ) -> Option<Self> {
        let loaded =
            leader_state.in_term(group, term, |led| Some(led.timers.extend_window(until)))?;
        Some(Self { group, term, from: index_key(group, loaded), until, rows_max, namespace: None })
    }

    /// A loader that only [reads](Self::read) the rows for `refill`.
    pub fn for_refill(group: GroupId, term: u64, refill: &Refill) -> Self {
        let Refill { namespace, from, until, rows_max } = *refill;
        let from = index_key(group, from);
        Self { group, term, from, until, rows_max, namespace: Some(namespace) }
    }

    /// Reads the next chunk from the current state. Omits the tasks that need no timer
    /// (`lacks_timer`), because they wait for something else: for a job or workflow run to end, or
    /// for their destination's limits to let them start (*parked* tasks, see [`crate::limits`]).
    pub fn read(&self, store: &Store) -> Result<Vec<(InstantMs, Timer)>, StoreError> {
        // Skip the tombstones before the recorded start of the index. A task may still be scheduled
        // for a time before that start. If it is due within the window, `apply` inserts it into the
        // wheel, so this scan need not find it.
        let meta = Key::shard_meta(self.group).read(store)?;
        let range = table::DueIndex::range(self.group)
            .at_least(meta.unwrap_or_default().due_index_start.with_timer_ms)
            .below(self.until.0)
            .start_at(self.from.clone());
        let mut timers = Vec::new();
        range.visit(store, |key, row| {
            let is_wanted = self.namespace.is_none_or(|wanted| wanted == row.namespace.into());
            if !row.lacks_timer && is_wanted {
                let owner = Owner { client: row.client, namespace: row.namespace };
                let queue = DueQueue { owner, subqueue: row.subqueue };
                timers.push((key.due_ms, Timer::new(key.id, queue)));
            }
            timers.len() < self.rows_max
        })?;
        Ok(timers)
    }

    /// Inserts the `rows` from [`Self::read`] into the wheel, and advances to the next chunk.
    pub fn load(
        &mut self,
        leader_state: &LeaderState,
        rows: &[(InstantMs, Timer)],
        now_ms: InstantMs,
    ) -> LoadStatus {
        let resume_row = rows.last().filter(|_| rows.len() == self.rows_max);
        let upto = resume_row.map_or(self.until, |(due_ms, timer)| (*due_ms, Some(timer.id)));
        let has_capacity = leader_state.in_term(self.group, self.term, |led| {
            let has_capacity = led.load(rows, upto);
            led.check_overflow(now_ms);
            Some(has_capacity)
        });
        match (has_capacity, resume_row) {
            (Some(true), Some(_)) => {
                // The next chunk starts at this chunk's last row. If that row's timer has fired in
                // the meantime, it is queued twice but dispatched once.
                self.from = index_key(self.group, upto);
                LoadStatus::More
            }
            (Some(false), _) => LoadStatus::Full,
            (Some(true), None) | (None, _) => LoadStatus::All,
        }
    }
}

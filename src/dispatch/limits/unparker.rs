//! Unparks tasks when their destination has capacity or they expire, and finds the tasks that
//! earlier leaders have parked.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_core::{GroupId, InstantMs, ItemId};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::parking::DestinationId;
use boomerang_schema::table;
use boomerang_shard::{Request, WaitRequest};
use boomerang_store::Store;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until};

use super::gates::Page;
use super::{DestinationLimits, read_destination};
use crate::DispatchDeps;
use crate::propose::{Proposal, ProposeError};

/// How often all gates are checked. A resume or a new limit takes effect within this time.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);
/// How often a leader checks whether slots have migrated.
const SLOTS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of expired tasks that one request unparks.
const EXPIRED_PAGE_TASKS: usize = 256;
/// How far a scan for expired tasks overlaps the previous one. A task can expire while the request
/// to park it is pending.
const EXPIRED_OVERLAP_MS: u64 = 60_000;

/// Tells the gates which destinations have parked tasks in the shard, at the start of the term and
/// whenever the shard's slots change. Also unparks the tasks that expire. Returns only on a storage
/// error.
pub(crate) async fn find_backlogs(
    group: GroupId,
    term: u64,
    deps: &DispatchDeps,
) -> Result<Infallible, StoreError> {
    loop {
        let owned = deps.proposer.slots().owned(group)?;
        let meta = Key::shard_meta(group).read(&deps.store)?;
        let parked = u32::try_from(meta.unwrap_or_default().parked).unwrap_or(u32::MAX);
        if parked > 0 {
            let store = deps.store.clone();
            let found = blocking::spawn(move || first_parked_keys(&store, group)).await;
            for (destination, from) in found.expect("parked task scan panicked")? {
                deps.leader_state.gates().add_backlog(&destination, group, term, from, parked);
            }
        }
        let mut expired_from_ms = 0;
        // Until the shard's slots change.
        while Arc::ptr_eq(&owned, &deps.proposer.slots().owned(group)?) {
            if Key::shard_meta(group).read(&deps.store)?.is_none_or(|meta| meta.parked == 0) {
                sleep(SLOTS_POLL_INTERVAL).await;
                continue;
            }
            expired_from_ms = unpark_expired(group, expired_from_ms, deps).await?;
            sleep(SWEEP_INTERVAL).await;
        }
    }
}

/// Unparks the tasks that have expired since `from_ms`, so that the dispatcher fails them. Returns
/// where the next call starts, which lets it skip older tombstones.
async fn unpark_expired(
    group: GroupId,
    from_ms: InstantMs,
    deps: &DispatchDeps,
) -> Result<InstantMs, StoreError> {
    let now_ms = deps.clock.now_ms();
    let mut range = table::ParkedExpiry::range(group).at_least(from_ms).below(now_ms + 1);
    loop {
        let rows = blocking::in_place(|| range.scan(&deps.store, EXPIRED_PAGE_TASKS))?;
        let tasks: Vec<_> = rows.iter().map(|(key, ())| key.id).collect();
        if tasks.is_empty() {
            break;
        }
        let request = Request::Wait(Box::new(WaitRequest::Unpark(tasks)));
        if deps.proposer.submit_and_wait(group, Proposal::Plain(request)).await.is_err() {
            return Ok(from_ms);
        }
    }
    Ok(now_ms.saturating_sub(EXPIRED_OVERLAP_MS))
}

/// The key of each destination's first parked task.
fn first_parked_keys(
    store: &Store,
    group: GroupId,
) -> Result<Vec<(DestinationId, Key)>, StoreError> {
    let mut range = table::Parked::range(group);
    let mut found = Vec::new();
    while let Some((table::Parked { destination, due_ms, id }, ())) = range.scan(store, 1)?.pop() {
        let first = Key::parked(group, &destination, due_ms, id).into();
        range.from = table::Parked::range(group).destination(&destination).until;
        found.push((destination, first));
    }
    Ok(found)
}

/// Unparks the tasks of all shards that this node leads, until dispatch stops.
pub(crate) async fn run(deps: Arc<DispatchDeps>) {
    let _panic_guard = deps.groups.panic_guard("unparker");
    let Err(error) = unpark_forever(&deps).await;
    deps.groups.fail(&error);
}

async fn unpark_forever(deps: &DispatchDeps) -> Result<Infallible, StoreError> {
    let gates = deps.leader_state.gates();
    // The gates' capacities bound the number of proposals.
    let mut proposals: FuturesUnordered<BoxFuture<'_, ()>> = FuturesUnordered::new();
    let mut next_sweep = Instant::now();
    let mut has_gates = false;
    loop {
        tokio::select! {
            biased;
            Some(()) = proposals.next() => continue,
            () = gates.changed() => {}
            () = sleep_until(next_sweep), if has_gates => {}
        }
        let mut destinations = gates.take_changed();
        // Assume that there are gates until a sweep finds none.
        has_gates = true;
        if next_sweep <= Instant::now() {
            let all = gates.sweep(&*deps.leader_state, Instant::now());
            next_sweep = Instant::now() + SWEEP_INTERVAL;
            has_gates = !all.is_empty();
            destinations.extend(all);
        }
        // Each destination gets one page per round.
        for destination in destinations {
            if let Some((page, tasks)) = read_page(&destination, deps).await? {
                let mut proposal: BoxFuture<'_, ()> =
                    Box::pin(propose(destination, page, tasks, deps));
                // Submit it now, rather than after the other destinations have been read.
                if futures::poll!(&mut proposal).is_pending() {
                    proposals.push(proposal);
                }
            }
        }
    }
}

/// Returns the destination's next tasks, if it has any and has capacity for them.
async fn read_page(
    destination: &DestinationId,
    deps: &DispatchDeps,
) -> Result<Option<(Page, Vec<ItemId>)>, StoreError> {
    let gates = deps.leader_state.gates();
    // The tasks of a deleted destination are unparked, and their attempts fail.
    let row = read_destination(&deps.store, destination)?;
    let mut limits = row.as_ref().map(DestinationLimits::of).unwrap_or_default();
    limits.paused |= deps.leader_state.suspensions().contains(destination.namespace);
    let timeout = row.map_or(Duration::ZERO, |row| deps.callbacks.attempt_timeout(&row.callback));
    let Some(page) = gates.next_page(destination, limits, timeout, Instant::now()) else {
        return Ok(None);
    };
    let store = deps.store.clone();
    let count = page.count;
    let mut range =
        table::Parked::range(page.group).destination(destination).start_at(page.from.clone());
    let rows = blocking::spawn(move || range.scan(&store, count + 1)).await;
    let mut rows = rows.expect("parked task scan panicked")?;
    let next = if rows.len() > count { rows.pop() } else { None };
    let owned = deps.proposer.slots().owned(page.group)?;
    let tasks: Vec<_> =
        rows.iter().map(|(key, ())| key.id).filter(|id| owned.contains(id.slot())).collect();
    let next =
        next.map(|(key, ())| Key::parked(page.group, destination, key.due_ms, key.id).into());
    gates.finish_page(destination, &page, &tasks, next);
    Ok((!tasks.is_empty()).then_some((page, tasks)))
}

async fn propose(destination: DestinationId, page: Page, tasks: Vec<ItemId>, deps: &DispatchDeps) {
    let gates = deps.leader_state.gates();
    let request = Request::Wait(Box::new(WaitRequest::Unpark(tasks.clone())));
    match deps.proposer.submit_and_wait(page.group, Proposal::Plain(request)).await {
        Ok(_) => gates.confirm_unparked(&destination, &tasks, Instant::now()),
        Err(error) => {
            tracing::debug!(shard = %page.group, %error, "failed to unpark tasks, retrying");
            // The shard has probably lost its lease. Suspending it leaves the gate's capacity to
            // the other shards.
            if matches!(error, ProposeError::NotLeader { .. }) {
                let _ = deps.leader_state.suspend(page.group, page.term);
            }
            sleep(SWEEP_INTERVAL).await;
            gates.forget_unparked(&destination, &tasks);
            let count = u32::try_from(tasks.len()).expect("a page is small");
            gates.add_backlog(&destination, page.group, page.term, page.from, count);
        }
    }
}

//! A leader's part in a backup: it snapshots the groups that it leads, and serves their rows.

use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::{Holder, Tenant};
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, JobState};
use boomerang_dispatch::propose::barrier::WriteBarrier;
use boomerang_faults::Fault;
use boomerang_raft::Group;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::OwnedRow;
use boomerang_schema::rows::jobs::PartitionRow;
use boomerang_schema::rows::migration::ImportTotals;
use boomerang_schema::table::StateKey;
use boomerang_schema::{StoreError, codec};
use boomerang_store::snapshot::Snapshot;
use boomerang_wire::peer::backup_step_request::Step;
use boomerang_wire::peer::{BackupStepRequest, BackupStepResponse, DrainGroups, MigratedCounts};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::{BackupPage, BackupShard, ReadBackup};
use futures::future::{BoxFuture, try_join_all};
use openraft::rt::WatchReceiver as _;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use super::handles::Handles;
use crate::node::Node;
use crate::problem::Problem;

/// Maximum size of a page, unless it consists of one larger row.
pub(super) const PAGE_BYTES: usize = 1024 * 1024;
/// How long a page waits for a reader thread. It gets the next one that becomes free.
const READER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Upper bound for `DrainGroups.timeout_ms`, and so for the duration of a write barrier.
pub(super) const DRAIN_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// A snapshot is released if the coordinator does not confirm it within this time.
const UNCONFIRMED_TTL: Duration = Duration::from_secs(10);
/// A confirmed snapshot is released if the coordinator neither reads nor renews it for this long.
pub(super) const SNAPSHOT_TTL: Duration = Duration::from_secs(60);

pub(crate) struct Participant {
    pub node: Arc<Node>,
    snapshots: Handles<PinnedGroups>,
    /// One permit, so that backups occupy at most one core and one reader thread.
    read_permits: Arc<Semaphore>,
    /// Used only by [`Fault::StaleBackup`].
    stale_snapshot: Mutex<Option<Snapshot>>,
}

struct PinnedGroups {
    snapshot: Snapshot,
    positions: Vec<LogPosition>,
    barrier: Option<WriteBarrier>,
}

/// The end of a leader's log.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LogPosition {
    group: GroupId,
    term: u64,
    index: u64,
}

impl Participant {
    pub fn new(node: Arc<Node>) -> Self {
        let stale_snapshot = Mutex::new(Fault::StaleBackup.is_on().then(|| node.store.snapshot()));
        let read_permits = Arc::new(Semaphore::new(1));
        Self { node, snapshots: Handles::new(), read_permits, stale_snapshot }
    }

    /// Executes one step for a coordinator, which may be this node.
    pub fn serve(
        &self,
        request: BackupStepRequest,
    ) -> BoxFuture<'_, Result<BackupStepResponse, Problem>> {
        Box::pin(async move {
            let id = request.snapshot_id;
            match request.step.ok_or_else(|| Problem::invalid("step", "is missing"))? {
                Step::Probe(drain) => {
                    drain_all(&self.node, &drain.groups, deadline_of(&drain)).await?;
                }
                Step::Pin(drain) => self.pin(id, drain).await?,
                Step::Confirm(_) => return self.confirm(id).await,
                Step::Renew(_) => drop(self.renew(id)?),
                Step::Read(read) => {
                    return self.read(id, read, request.counts_released_slots).await;
                }
                Step::Release(_) => self.snapshots.remove(id),
            }
            Ok(BackupStepResponse::default())
        })
    }

    #[cfg(test)]
    pub fn snapshot_count(&self) -> usize {
        self.snapshots.count()
    }

    fn renew(&self, id: u64) -> Result<Arc<PinnedGroups>, Problem> {
        let text = "the snapshot has expired, or the node has restarted; begin a new backup";
        self.snapshots.renew(id, SNAPSHOT_TTL).ok_or_else(|| Problem::new(Code::NotFound, text))
    }

    async fn pin(&self, id: u64, drain: DrainGroups) -> Result<(), Problem> {
        let deadline = deadline_of(&drain);
        let mut barrier = None;
        if drain.barrier {
            let text = "cannot pause writes: another backup is beginning, or a shard is stuck";
            let raised = self.node.proposer.raise_barrier(deadline).await;
            barrier = Some(raised.ok_or_else(|| Problem::new(Code::Conflict, text))?);
        }
        let positions = drain_all(&self.node, &drain.groups, deadline).await?;
        let stale_snapshot = self.stale_snapshot.lock().clone();
        let snapshot = stale_snapshot.unwrap_or_else(|| self.node.store.snapshot());
        self.snapshots.insert(id, PinnedGroups { snapshot, positions, barrier }, UNCONFIRMED_TTL);
        Ok(())
    }

    /// Checks that the snapshot still equals the committed state of its groups, and describes it.
    ///
    /// The check does not rely on the barrier, which may have timed out or been bypassed. If this
    /// node leads a group in the same term and its log has not grown, then nothing was committed.
    async fn confirm(&self, id: u64) -> Result<BackupStepResponse, Problem> {
        let pinned = self.renew(id)?;
        if let Some(barrier) = &pinned.barrier {
            let checks: Vec<_> =
                pinned.positions.iter().map(|at| check_unchanged(&self.node, *at)).collect();
            let checked = try_join_all(checks).await;
            barrier.lower();
            checked?;
        }
        if Fault::StaleBackup.is_on() {
            let snapshot = self.node.store.snapshot();
            *self.stale_snapshot.lock() = Some(snapshot);
        }
        Ok(describe(&self.node, &pinned)?)
    }

    async fn read(
        &self,
        id: u64,
        read: ReadBackup,
        counts_released_slots: bool,
    ) -> Result<BackupStepResponse, Problem> {
        let pinned = self.renew(id)?;
        let group = parse_group(read.group)?;
        if !pinned.positions.iter().any(|position| position.group == group) {
            return Err(unknown_group(read.group));
        }
        let (mut from, _) = Key::group_range(group);
        if !read.after.is_empty() {
            if !read.after.starts_with(from.as_ref()) {
                return Err(Problem::invalid("after", format!("not a cursor of shard {group}")));
            }
            // Appending a zero byte gives the first key after the cursor.
            from = Key::from_stored(read.after.to_vec()).join(&[0]);
        }
        let permit = self.read_permits.clone().acquire_owned().await;
        let read = move || {
            // Held here, because a running read continues even if its caller has gone.
            let _permit = permit;
            read_page(&pinned.snapshot, group, &from, counts_released_slots).map_err(|error| {
                tracing::error!(shard = %group, %error, "cannot read backup page");
                Problem::new(Code::Failed, format!("cannot read shard {group}: {error}"))
            })
        };
        let holder = Holder { tenant: Tenant::Administrators, client: 0 };
        let page = self.node.read_within(holder, READER_WAIT_MAX, read).await?;
        Ok(BackupStepResponse { page: Some(page), ..Default::default() })
    }
}

/// Also counts the page's jobs and schedules, for which a shard has no counter.
fn read_page(
    snapshot: &Snapshot,
    group: GroupId,
    from: &Key,
    counts_released_slots: bool,
) -> Result<BackupPage, StoreError> {
    let (_, until) = Key::group_range(group);
    let rows = snapshot.page(from, &until, PAGE_BYTES)?;
    let mut page = BackupPage::default();
    // During a migration, two shards have the same rows.
    let mut owned = Key::owned(group).read(snapshot)?;
    if counts_released_slots
        && let Some(OwnedRow { slots, outgoing: Some(outgoing), .. }) = &mut owned
    {
        slots.add(&outgoing.slots);
    }
    let is_owned = |slot| owned.as_ref().is_none_or(|owned| owned.slots.contains(slot));
    for (key, value) in rows.decode() {
        match StateKey::parse(key) {
            Some((_, StateKey::QueuePartition(key))) if is_owned(key.partition.slot) => {
                let PartitionRow { counts, .. } = codec::decode(value)?;
                page.jobs +=
                    counts[JobState::Waiting as usize] + counts[JobState::Running as usize];
            }
            Some((_, StateKey::Schedule(key))) if is_owned(key.name.slot()) => page.schedules += 1,
            _ => {}
        }
    }
    if let Some(last_key) = rows.resume_after {
        page.size_left = snapshot.approximate_size(&Key::from_stored(last_key.clone()), &until);
        page.next = last_key.into();
    }
    Ok(BackupPage { rows: rows.rows.into(), ..page })
}

pub(super) fn unknown_group(group: u32) -> Problem {
    Problem::invalid("group", format!("{group} is not in the snapshot"))
}

fn parse_group(group: u32) -> Result<GroupId, Problem> {
    u16::try_from(group).map(GroupId).map_err(|_| unknown_group(group))
}

fn deadline_of(drain: &DrainGroups) -> Instant {
    Instant::now() + Duration::from_millis(drain.timeout_ms).min(DRAIN_TIMEOUT_MAX)
}

fn not_leader(group: GroupId) -> Problem {
    Problem::new(Code::Conflict, format!("no valid leader lease for shard {group}"))
}

/// Returns this node's replica of `group` and the end of its log. The position includes every entry
/// that was handed to Raft before this call. Fails unless the node has a valid leader lease.
async fn log_position(node: &Node, group: GroupId) -> Result<(Group, LogPosition), Problem> {
    let replica = node.cluster.groups().get(group).ok_or_else(|| not_leader(group))?;
    let term = replica.leads(Duration::ZERO).ok_or_else(|| not_leader(group))?;
    let (sender, last_index) = oneshot::channel::<Option<u64>>();
    // Unlike `with_raft_state`, this logs no error if the caller is cancelled. If the group has
    // stopped, the sender is dropped.
    let request = replica.raft.external_request(move |state| {
        let _ = sender.send(state.log_ids.last().map(|id| id.index));
    });
    let _ = request.await;
    let index = last_index.await.ok().flatten().ok_or_else(|| not_leader(group))?;
    Ok((replica, LogPosition { group, term, index }))
}

async fn drain_all(
    node: &Node,
    groups: &[u32],
    deadline: Instant,
) -> Result<Vec<LogPosition>, Problem> {
    let drains: Vec<_> = groups.iter().map(|group| drain_group(node, *group, deadline)).collect();
    try_join_all(drains).await
}

/// Waits until the whole log of `group`, including the entries of earlier terms, is applied and
/// written to the store.
async fn drain_group(node: &Node, group: u32, deadline: Instant) -> Result<LogPosition, Problem> {
    let group = parse_group(group)?;
    let drained = async {
        let (replica, position) = log_position(node, group).await?;
        let mut metrics = replica.raft.metrics();
        loop {
            if replica.applied().map(|id| id.index) >= Some(position.index) {
                return Ok::<_, Problem>(position);
            }
            metrics.changed().await.map_err(|_| not_leader(group))?;
        }
    };
    timeout_at(deadline, drained).await.map_err(|_| {
        let text = format!("shard {group} did not commit and apply its pending writes in time");
        Problem::new(Code::Conflict, text)
    })?
}

async fn check_unchanged(node: &Node, pinned_at: LogPosition) -> Result<(), Problem> {
    let (_, position) = log_position(node, pinned_at.group).await?;
    if position == pinned_at {
        return Ok(());
    }
    let text = format!(
        "shard {} changed during the snapshot, because the write barrier timed out or the shard's \
         leader or membership changed",
        pinned_at.group
    );
    Err(Problem::new(Code::Conflict, text))
}

/// Builds the response to `confirm` from the rows in the snapshot.
fn describe(node: &Node, pinned: &PinnedGroups) -> Result<BackupStepResponse, StoreError> {
    let initial_shards = node.proposer.slots().initial_shards();
    let rows = &pinned.snapshot;
    let mut response = BackupStepResponse::default();
    for &LogPosition { group, .. } in &pinned.positions {
        let meta = Key::shard_meta(group).read(rows)?.unwrap_or_default();
        response.format = response.format.max(u32::from(meta.format.0));
        let (first, end) = Key::group_range(group);
        response.shards.push(BackupShard {
            group: group.0.into(),
            tasks: meta.pending,
            dead_letters: meta.dead_letters,
            runs: meta.active_runs,
            size: rows.approximate_size(&first, &end),
        });
        describe_migration(rows, group, &mut response)?;
        if group == GroupId::SYSTEM {
            let slots = Key::slots().read(rows)?;
            response.shard_count = u32::from(slots.map_or(initial_shards, |slots| slots.shards));
            let access = Key::access_meta().read(rows)?.unwrap_or_default();
            response.secrets_key =
                access.sealing.map(|key| key.wrapped_by.to_string()).unwrap_or_default();
        }
    }
    Ok(response)
}

/// Tells the coordinator enough to count the rows of migrating slots once.
fn describe_migration(
    rows: &Snapshot,
    group: GroupId,
    response: &mut BackupStepResponse,
) -> Result<(), StoreError> {
    let Some(owned) = Key::owned(group).read(rows)? else { return Ok(()) };
    let migration = owned.last_migration;
    let shard = BackupShard { group: group.0.into(), ..Default::default() };
    if owned.outgoing.is_some_and(|outgoing| outgoing.number == migration) {
        response.released = Some(MigratedCounts { migration, shard: Some(shard) });
    } else if owned.last_import == migration
        && response.acquired.as_ref().is_none_or(|other| other.migration < migration)
        && let Some(import) = Key::import(group).read(rows)?
    {
        let ImportTotals { pending: tasks, dead_letters, active_runs: runs, .. } = import.totals;
        let shard = Some(BackupShard { tasks, dead_letters, runs, ..shard });
        response.acquired = Some(MigratedCounts { migration, shard });
    }
    Ok(())
}

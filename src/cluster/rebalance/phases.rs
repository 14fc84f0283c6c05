//! The sequence of phases in one slot migration. See `shard::slots`. Every phase is idempotent.

use std::time::Duration;

use boomerang_core::{GroupId, Policy, ShardId, SlotMove, SlotSet};
use boomerang_schema::rows::migration::{CopyPosition, ImportTotals};
use boomerang_schema::table::StateKey;
use boomerang_shard::{CopySource, Import, Migration, MigrationPhase, PhaseOutcome};
use bytes::Bytes;
use futures::future::{BoxFuture, try_join};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::error::RequestError;

/// The most rows in a page, which becomes one Raft log entry.
pub const PAGE_ROWS_MAX: usize = 4_096;
/// How often to look for changes while the source waits for its attempts before the release.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Sends migration requests to shard leaders. After an error, the request's outcome is unknown.
pub trait Migrator: Send + Sync {
    fn apply_phase(
        &self,
        group: GroupId,
        phase: Migration,
    ) -> BoxFuture<'_, Result<PhaseOutcome, RequestError>>;

    fn rows(
        &self,
        group: GroupId,
        request: PageRequest,
    ) -> BoxFuture<'_, Result<RowPage, RequestError>>;
}

/// Asks a shard for the next rows in `slots`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PageRequest {
    pub slots: SlotSet,
    pub from: CopyPosition,
    pub rows_max: usize,
    /// Lists the rows of slots that the shard does not own, without values or changes.
    pub keys_only: bool,
}

/// A page of rows, plus the policies of the tasks among them. Keys have no group prefix.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RowPage {
    /// See [`Import::rows`].
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    pub policies: Vec<Policy>,
    pub next: CopyPosition,
    /// How many logged changes follow `next`.
    pub changes_left: u64,
    /// Whether the shard had released the slots, so that no more changes are logged.
    pub is_released: bool,
}

/// Which shard owns the slots after a migration.
#[derive(Debug)]
pub enum Transfer {
    /// The target does. Holds what the source must deduct.
    Acquired(Option<ImportTotals>),
    /// The source still does, and the target has no copy.
    Abandoned,
}

/// Sends the phases of one migration.
pub struct PhaseSender<'a> {
    pub migrator: &'a dyn Migrator,
    /// The migration's number.
    pub number: u64,
    pub initial_shards: u16,
    pub slot_move: &'a SlotMove,
    pub page_rows_max: usize,
    /// Called with each page that is read before the source is asked to release the slots. An error
    /// ends the call to [`Self::transfer_slots`].
    pub on_page: &'a PageObserver<'a>,
}

pub type PageObserver<'a> = dyn Fn(&RowPage) -> Result<(), RequestError> + Sync + 'a;

fn unexpected(outcome: &PhaseOutcome) -> RequestError {
    RequestError::Failed(format!("another coordinator advanced the migration: {outcome:?}"))
}

/// Logs the start and the end of a phase. The fault tests aim their kills by these lines.
pub(super) async fn logged<T>(phase: &str, group: GroupId, apply: impl Future<Output = T>) -> T {
    tracing::debug!(%phase, shard = %group, "migration phase started");
    let result = apply.await;
    tracing::debug!(%phase, shard = %group, "migration phase ended");
    result
}

impl PhaseSender<'_> {
    pub async fn send(
        &self,
        shard: ShardId,
        phase: MigrationPhase,
    ) -> Result<PhaseOutcome, RequestError> {
        let name = phase.name();
        let group = GroupId::of_shard(shard);
        let migration =
            Migration { number: self.number, initial_shards: self.initial_shards, phase };
        logged(name, group, self.migrator.apply_phase(group, migration)).await
    }

    fn slots(&self) -> SlotSet {
        self.slot_move.slots.clone()
    }

    async fn read(
        &self,
        shard: ShardId,
        from: CopyPosition,
        keys_only: bool,
    ) -> Result<RowPage, RequestError> {
        let request =
            PageRequest { slots: self.slots(), from, rows_max: self.page_rows_max, keys_only };
        self.migrator.rows(GroupId::of_shard(shard), request).await
    }

    /// Copies the rows and gives the slots to the target. Continues where an earlier call stopped.
    pub async fn transfer_slots(&self) -> Result<Transfer, RequestError> {
        let SlotMove { from, to, .. } = *self.slot_move;
        let source = match self.send(from, MigrationPhase::Track { slots: self.slots() }).await? {
            PhaseOutcome::Tracking(source) => source,
            PhaseOutcome::Abandoned => return self.discard_copy().await,
            other => return Err(unexpected(&other)),
        };
        let prepare = MigrationPhase::Prepare { slots: self.slots(), source };
        let position = match self.send(to, prepare).await? {
            PhaseOutcome::Importing(position) => Some(position),
            PhaseOutcome::Acquired(totals) => return Ok(Transfer::Acquired(totals)),
            PhaseOutcome::Abandoned => None,
            other => return Err(unexpected(&other)),
        };
        if let Some(position) = position
            && self.may_continue(source, &position).await?
        {
            return self.copy_and_switch(position).await;
        }
        match self.send(from, MigrationPhase::Abandon { slots: self.slots() }).await? {
            PhaseOutcome::Abandoned => self.discard_copy().await,
            other => Err(unexpected(&other)),
        }
    }

    /// False if a restore or a recovery has rolled back the source or the target, so that the target
    /// has rows which the copy would never correct.
    async fn may_continue(
        &self,
        source: CopySource,
        position: &CopyPosition,
    ) -> Result<bool, RequestError> {
        if position.copy_id != source.copy_id {
            return Ok(false);
        }
        let mut from = position.clone();
        if from == CopyPosition::start(source.copy_id) {
            while from.scan_from.is_some() {
                let page = self.read(self.slot_move.to, from, true).await?;
                if !page.rows.is_empty() {
                    return Ok(false);
                }
                from = page.next;
            }
        }
        Ok(true)
    }

    async fn copy_and_switch(&self, position: CopyPosition) -> Result<Transfer, RequestError> {
        let SlotMove { from, to, .. } = *self.slot_move;
        let copy_id = Some(position.copy_id);
        let mut copy = Copy { sender: self, imported: position.clone(), next: position };
        // A page of large rows is short, and then so must the rest be.
        let is_caught_up = |page: &RowPage| {
            page.changes_left <= page.rows.len().min(self.page_rows_max / 4) as u64
        };
        copy.until(is_caught_up, self.on_page).await?;
        // The source first waits for its attempts in flight, and the copy keeps up meanwhile. The
        // source's leader fills in its term.
        let release = async {
            let phase = MigrationPhase::Release { slots: self.slots(), term: 0, copy_id };
            match self.send(from, phase).await? {
                PhaseOutcome::Released(watermarks) => Ok(watermarks),
                other => Err(unexpected(&other)),
            }
        };
        let is_complete = |page: &RowPage| page.is_released && page.changes_left == 0;
        let last_changes = copy.until(is_complete, &|_| Ok(()));
        let (watermarks, ()) = try_join(release, last_changes).await?;
        match self.send(to, MigrationPhase::Acquire { slots: self.slots(), watermarks }).await? {
            PhaseOutcome::Acquired(totals) => Ok(Transfer::Acquired(totals)),
            other => Err(unexpected(&other)),
        }
    }

    async fn discard_copy(&self) -> Result<Transfer, RequestError> {
        let target = self.slot_move.to;
        self.send(target, MigrationPhase::Abandon { slots: self.slots() }).await?;
        self.clear(target).await.map(|()| Transfer::Abandoned)
    }

    /// Deletes the migrated rows from the source shard.
    pub async fn clear_source(&self, totals: Option<ImportTotals>) -> Result<(), RequestError> {
        self.send(self.slot_move.from, MigrationPhase::Deduct(totals)).await?;
        self.clear(self.slot_move.from).await
    }

    async fn clear(&self, shard: ShardId) -> Result<(), RequestError> {
        let mut page = self.read(shard, CopyPosition::start(0), true).await?;
        loop {
            let mut keys: Vec<Bytes> = page.rows.into_iter().map(|(key, _)| key).collect();
            // If the page ends within a large queue, one entry deletes the rest of that table.
            if let Some(start) = start_of_last_range(&keys, self.page_rows_max.div_ceil(2)) {
                let range = MigrationPhase::ClearRange { key: keys[start].clone() };
                if self.send(shard, range).await? == PhaseOutcome::Done {
                    keys.truncate(start);
                }
            }
            let delete = async {
                if keys.is_empty() {
                    return Ok(());
                }
                match self.send(shard, MigrationPhase::Clear { keys }).await? {
                    PhaseOutcome::Done => Ok(()),
                    other => Err(unexpected(&other)),
                }
            };
            if page.next.scan_from.is_none() {
                return delete.await;
            }
            ((), page) = try_join(delete, self.read(shard, page.next, true)).await?;
        }
    }
}

/// The position of the first of the last keys that [`MigrationPhase::ClearRange`] deletes together,
/// if they are at least `keys_min`.
fn start_of_last_range(keys: &[Bytes], keys_min: usize) -> Option<usize> {
    const ANY_GROUP: [u8; 2] = [0, 1];
    let last = keys.last()?;
    let (_, parsed) = StateKey::parse(&[&ANY_GROUP, &last[..]].concat())?;
    let prefix = &last[..parsed.same_slot_prefix_len()? - ANY_GROUP.len()];
    let start = keys.partition_point(|key| !key.starts_with(prefix));
    (keys.len() - start >= keys_min).then_some(start)
}

/// A copy in progress.
struct Copy<'a> {
    sender: &'a PhaseSender<'a>,
    /// The position that the target has stored. Empty pages do not advance it.
    imported: CopyPosition,
    /// Where the next page starts.
    next: CopyPosition,
}

impl Copy<'_> {
    /// Imports pages until the scan is complete and one satisfies `is_last`. Reads each page while
    /// the one before it is imported.
    async fn until(
        &mut self,
        is_last: impl Fn(&RowPage) -> bool,
        on_page: &PageObserver<'_>,
    ) -> Result<(), RequestError> {
        let sender = self.sender;
        let read = |from| sender.read(sender.slot_move.from, from, false);
        let mut page = read(self.next.clone()).await?;
        loop {
            on_page(&page)?;
            if page.next.scan_from.is_none() {
                if is_last(&page) {
                    return self.import(page).await;
                }
                if page.next == self.next {
                    sleep(IDLE_POLL_INTERVAL).await;
                }
            }
            let next_page = read(page.next.clone());
            ((), page) = try_join(self.import(page), next_page).await?;
        }
    }

    async fn import(&mut self, page: RowPage) -> Result<(), RequestError> {
        let RowPage { rows, policies, next, .. } = page;
        let is_end_of_scan = self.imported.scan_from.is_some() && next.scan_from.is_none();
        self.next = next.clone();
        if rows.is_empty() && !is_end_of_scan {
            return Ok(());
        }
        let from = std::mem::replace(&mut self.imported, next.clone());
        let import = MigrationPhase::Import(Import { from, to: next, policies, rows });
        match self.sender.send(self.sender.slot_move.to, import).await? {
            PhaseOutcome::Done => Ok(()),
            other => Err(unexpected(&other)),
        }
    }
}

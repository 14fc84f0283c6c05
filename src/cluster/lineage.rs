//! The identity of a node's store, and the evidence that a store has gone back in time.
//!
//! A store has a random *store ID*, which is kept inside it. An empty store therefore has a new ID,
//! however it came to be empty. A store that was restored from a snapshot still has its old ID, and
//! only the peers can tell that it is out of date:
//!
//! - The store counts its synced log writes, which include every vote and acknowledged entry.
//! - Its *lineage* lists the node's latest starts, each with a random ID and the count at the time.
//! - Each peer remembers the highest count that it has seen, and the start that reported it. That
//!   is a *write mark*. Every status request and response carries the sender's marks for the
//!   receiver.
//!
//! A mark proves a loss if the lineage does not include it. That remains true after the restored
//! store has passed the mark's count, and after further restarts:
//!
//! ```text
//!   start a at 0 ---- snapshot at 50 ---- 90       a peer remembers (a, 90)
//!                          '-- start b at 50 ---- 200   but here, start a ended at 50
//! ```
//!
//! A start is listed only once the node takes part in Raft, so a node that keeps being refused does
//! not push the evidence out of its lineage.
//!
//! An exposed node takes a new store ID at once, possibly before the peer with the mark has seen
//! the old lineage. That peer must learn of the rollback, so the node reports who has exposed it.
//!
//! [`crate::lost`] acts on the evidence.

use std::collections::BTreeSet;

use boomerang_base::random;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_raft::Groups;
use boomerang_raft::gate::{RaftGate, trusts_old_state};
use boomerang_raft::groups::GroupError;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::lineage::{LineageRow, MarksRow, StoreStart, WriteMark};
use boomerang_store::writer::Writer;
use boomerang_store::{LogWrite, Store};
use boomerang_wire::peer;
use rand::RngExt;

/// A value that is no store's ID.
pub const NO_STORE: u64 = 0;
/// Number of starts in a lineage. A mark from an earlier start is compared only by its count.
const STARTS_MAX: usize = 32;
/// Number of stores per node for which a mark is kept. The marks of a node's earlier stores expose
/// snapshots from before its last loss.
const STORES_PER_NODE_MAX: usize = 4;

/// This node's lineage, and its marks for the other nodes.
pub struct Lineage {
    writer: Writer,
    state: Mutex<LineageState>,
    /// See [`Lineage::lock_store_id`].
    store_id_lock: tokio::sync::Mutex<()>,
}

struct LineageState {
    row: LineageRow,
    /// Whether the row is durable. Until then it is not reported, because a crash could change the
    /// store ID.
    is_stored: bool,
    marks: MarksRow,
    has_unsaved_marks: bool,
    /// The peers whose stores this node's marks have exposed since it started.
    rolled_back_peers: BTreeSet<u64>,
    /// The peers whose marks have exposed a store of this node since it started.
    exposed_by: BTreeSet<u64>,
}

fn new_lineage() -> LineageRow {
    let store_id = random::new_rng().random_range(NO_STORE + 1..u64::MAX);
    LineageRow { store_id, starts: Vec::new(), ended_at: None }
}

fn with_new_start(mut row: LineageRow, store: &Store) -> LineageRow {
    if row.starts.len() >= STARTS_MAX {
        row.starts.remove(0);
    }
    let writes = row.ended_at.take().unwrap_or_else(|| store.log().synced());
    row.starts.push(StoreStart { start_id: random::new_rng().random(), writes });
    row
}

fn to_write(row: &LineageRow) -> LogWrite {
    LogWrite::put(Key::log_lineage(), Format::OLDEST, row)
}

/// Whether the store still has the first `writes` writes, as they were during start `start_id`.
fn includes(lineage: &peer::StoreLineage, start_id: u64, writes: u64) -> bool {
    let position = lineage.starts.iter().position(|start| start.start_id == start_id);
    // A start's writes end where the next start begins. An unknown start is legitimate only if it
    // is older than all the listed ones.
    let next_start = lineage.starts.get(position.map_or(0, |position| position + 1));
    writes <= next_start.map_or(lineage.writes, |start| start.writes)
}

impl Lineage {
    /// Reads the lineage and the marks. Must be called before the node writes to its log.
    pub(crate) fn load(writer: Writer) -> Result<Self, StoreError> {
        let store = writer.store();
        let mut row = store.read_log(&Key::log_lineage())?.unwrap_or_else(new_lineage);
        row.ended_at.get_or_insert(store.log().synced());
        let state = LineageState {
            row,
            is_stored: false,
            marks: store.read_log(&Key::log_marks())?.unwrap_or_default(),
            has_unsaved_marks: false,
            rolled_back_peers: BTreeSet::new(),
            exposed_by: BTreeSet::new(),
        };
        let state = Mutex::new(state);
        let store_id_lock = tokio::sync::Mutex::default();
        Ok(Self { writer, state, store_id_lock })
    }

    pub(crate) fn writer(&self) -> &Writer {
        &self.writer
    }

    /// Stores where the previous start ended. A standalone node never calls this.
    pub(crate) async fn store_previous_end(&self) -> Result<(), GroupError> {
        let row = self.state.lock().row.clone();
        self.store(row).await
    }

    /// Adds the current start. Must precede its first Raft message.
    pub(crate) async fn store_start(&self) -> Result<(), GroupError> {
        let row = with_new_start(self.state.lock().row.clone(), self.writer.store());
        self.store(row).await
    }

    /// Makes `row` durable before it can be reported. If a crash erased a start that a peer has a
    /// mark for, the mark would look like evidence of a loss.
    async fn store(&self, row: LineageRow) -> Result<(), GroupError> {
        self.writer.write_log(vec![to_write(&row)]).await.map_err(|error| {
            GroupError::cannot(GroupId::SYSTEM, "record this node's start", error)
        })?;
        let mut state = self.state.lock();
        state.row = row;
        state.is_stored = true;
        Ok(())
    }

    pub fn store_id(&self) -> u64 {
        self.state.lock().row.store_id
    }

    /// Keeps the store ID from changing, so that a replica can be created for that ID.
    pub(crate) async fn lock_store_id(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.store_id_lock.lock().await
    }

    /// Marks all replicas as lost and takes a new store ID, in one atomic write.
    pub(crate) async fn start_over(&self, groups: &Groups) -> Result<(), GroupError> {
        let _store_id = self.lock_store_id().await;
        let row = with_new_start(new_lineage(), self.writer.store());
        groups.mark_lost(None, vec![to_write(&row)]).await?;
        self.state.lock().row = row;
        Ok(())
    }

    /// Marks all replicas as lost, but keeps the store ID, so that the peers' marks still apply.
    pub(crate) async fn give_up(&self, groups: &Groups) -> Result<(), GroupError> {
        let write = to_write(&self.state.lock().row);
        groups.mark_lost(None, vec![write]).await
    }

    /// The lineage as reported to peers. `None` until it is durable.
    pub(crate) fn report(&self) -> Option<peer::StoreLineage> {
        let state = self.state.lock();
        state.is_stored.then(|| self.to_proto(&state))
    }

    fn to_proto(&self, state: &LineageState) -> peer::StoreLineage {
        let row = &state.row;
        let starts = row
            .starts
            .iter()
            .map(|start| peer::StoreStart { start_id: start.start_id, writes: start.writes });
        peer::StoreLineage {
            store_id: row.store_id,
            starts: starts.collect(),
            writes: row.ended_at.unwrap_or_else(|| self.writer.store().log().synced()),
            exposed_by: state.exposed_by.iter().copied().collect(),
        }
    }

    /// Reports a loss to `gate` if one of a peer's `marks` proves that this store has lost writes.
    pub(crate) fn check(&self, peer_id: u64, marks: &[peer::WriteMark], gate: &RaftGate) {
        // The lock is held throughout, so that a loss is never reported for an earlier store ID.
        let mut state = self.state.lock();
        let Some(mark) = marks.iter().find(|mark| mark.store_id == state.row.store_id) else {
            return;
        };
        if !includes(&self.to_proto(&state), mark.start_id, mark.writes) && !trusts_old_state() {
            state.exposed_by.insert(peer_id);
            gate.report_loss("a peer remembers log writes that this node's store does not have");
        }
    }

    pub(crate) fn marks_for(&self, node_id: u64) -> Vec<peer::WriteMark> {
        let state = self.state.lock();
        let marks = state.marks.by_node.get(&node_id).into_iter().flatten();
        let to_proto = |mark: &WriteMark| peer::WriteMark {
            store_id: mark.store_id,
            start_id: mark.start_id,
            writes: mark.writes,
        };
        marks.map(to_proto).collect()
    }

    /// The stores for which this node has a mark, as (node ID, store ID) pairs.
    pub(crate) fn peer_stores(&self) -> Vec<(u64, u64)> {
        let state = self.state.lock();
        let mut stores = Vec::new();
        for (node_id, marks) in &state.marks.by_node {
            stores.extend(marks.iter().map(|mark| (*node_id, mark.store_id)));
        }
        stores
    }

    /// Advances the mark for a peer's store. If the mark proves a loss, it stays as it is, and the
    /// peer counts as rolled back. So does a peer whose new store replaces one that this node,
    /// `own_id`, has exposed.
    pub(crate) fn observe(&self, own_id: u64, node_id: u64, lineage: &peer::StoreLineage) {
        let Some(start) = lineage.starts.last() else { return };
        let store_id = lineage.store_id;
        let latest = WriteMark { store_id, start_id: start.start_id, writes: lineage.writes };
        let state = &mut *self.state.lock();
        let marks = state.marks.by_node.entry(node_id).or_default();
        if let Some(position) = marks.iter().position(|mark| mark.store_id == store_id) {
            let mark = marks[position];
            if mark == latest {
                return;
            }
            if !includes(lineage, mark.start_id, mark.writes) {
                state.rolled_back_peers.insert(node_id);
                return;
            }
            marks.remove(position);
        } else {
            // Only a new store counts. Otherwise, every later start of this node would presume that
            // its whole log is committed.
            if lineage.exposed_by.contains(&own_id) {
                state.rolled_back_peers.insert(node_id);
            }
            if marks.len() >= STORES_PER_NODE_MAX {
                marks.remove(0);
            }
        }
        marks.push(latest);
        state.has_unsaved_marks = true;
    }

    pub(crate) fn rolled_back_peers(&self) -> BTreeSet<u64> {
        self.state.lock().rolled_back_peers.clone()
    }

    /// Writes the marks if they have changed. They do about once a second even in an idle cluster,
    /// because the watchdog's disk probes count as writes. The write is not synced, because losing
    /// it only loses evidence.
    pub(crate) fn save_marks(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        if !std::mem::take(&mut state.has_unsaved_marks) {
            return Ok(());
        }
        let write = LogWrite::put(Key::log_marks(), Format::OLDEST, &state.marks);
        self.writer.store().write_log(vec![write])
    }
}

#[cfg(test)]
mod tests {
    use boomerang_store::memory::{Crash, MemoryDisk};

    use super::*;

    const PEER: u64 = 1;
    const NODE: u64 = 3;

    /// Starts a node on `disk`, up to the point at which it consults its peers.
    fn start_unverified(disk: &MemoryDisk) -> Lineage {
        let lineage = Lineage::load(Writer::manual(disk.open()).0).unwrap();
        assert_eq!(lineage.report(), None, "a lineage should be reported only once it is durable");
        store_row(&lineage, |row| row);
        lineage
    }

    /// Starts a node on `disk`, and syncs `writes` log writes in addition to the start.
    fn start(disk: &MemoryDisk, writes: usize) -> Lineage {
        let lineage = start_unverified(disk);
        store_row(&lineage, |row| with_new_start(row, lineage.writer.store()));
        write_log(&lineage, writes);
        lineage
    }

    fn store_row(lineage: &Lineage, change: impl FnOnce(LineageRow) -> LineageRow) {
        let row = change(lineage.state.lock().row.clone());
        lineage.writer.store().write_log(vec![to_write(&row)]).unwrap();
        write_log(lineage, 0);
        let mut state = lineage.state.lock();
        state.row = row;
        state.is_stored = true;
    }

    fn write_log(lineage: &Lineage, writes: usize) {
        let store = lineage.writer.store();
        (0..writes).for_each(|_| store.write_log(Vec::new()).unwrap());
        store.sync_log().unwrap();
    }

    /// Lets `peer` poll `node`, and returns whether the peer's marks then prove a loss.
    fn proves_loss(peer: &Lineage, node: &Lineage) -> bool {
        let gate = RaftGate::default();
        peer.observe(PEER, NODE, &node.report().unwrap());
        node.check(PEER, &peer.marks_for(NODE), &gate);
        gate.loss().is_some()
    }

    #[test]
    fn restarts_and_power_losses_are_not_losses() {
        let disk = MemoryDisk::default();
        let peer = start(&MemoryDisk::default(), 0);
        let node = start(&disk, 5);
        node.writer.store().write_log(Vec::new()).unwrap();
        assert!(!proves_loss(&peer, &node));
        disk.crash(Crash::PowerLoss);
        assert!(!proves_loss(&peer, &start(&disk, 0)));
        for _ in 0..2 * STARTS_MAX {
            start(&disk, 1);
        }
        let restarted = start(&disk, 0);
        assert!(!proves_loss(&peer, &restarted), "the mark's start is no longer listed");
        assert_eq!(restarted.store_id(), node.store_id());
        assert_eq!(restarted.report().unwrap().starts.len(), STARTS_MAX);
    }

    #[test]
    fn old_snapshot_is_detected_after_its_count_has_caught_up() {
        for restarted_after_snapshot in [false, true] {
            let disk = MemoryDisk::default();
            let peer = start(&MemoryDisk::default(), 0);
            let mut node = start(&disk, 5);
            let snapshot = disk.snapshot();
            if restarted_after_snapshot {
                node = start(&disk, 0);
            }
            write_log(&node, 5);
            assert!(!proves_loss(&peer, &node));
            for writes in [0, 100, 0] {
                assert!(proves_loss(&peer, &start(&snapshot, writes)), "after {writes} writes");
            }
        }
    }

    #[test]
    fn restart_loop_neither_hides_nor_invents_a_loss() {
        let disk = MemoryDisk::default();
        let peer = start(&MemoryDisk::default(), 0);
        let node = start(&disk, 5);
        let snapshot = disk.snapshot();
        write_log(&node, 5);
        assert!(!proves_loss(&peer, &node));
        for _ in 0..3 * STARTS_MAX {
            assert!(proves_loss(&peer, &start_unverified(&snapshot)));
            assert!(!proves_loss(&peer, &start_unverified(&disk)));
        }
        assert!(!proves_loss(&peer, &start(&disk, 0)));
    }

    #[test]
    fn new_store_is_not_compared_with_marks_of_earlier_one() {
        let disk = MemoryDisk::default();
        let peer = start(&MemoryDisk::default(), 0);
        let node = start(&disk, 5);
        let snapshot = disk.snapshot();
        write_log(&node, 5);
        assert!(!proves_loss(&peer, &node));
        let wiped = start(&MemoryDisk::default(), 0);
        assert_ne!(wiped.store_id(), node.store_id());
        assert!(!proves_loss(&peer, &wiped));
        assert!(proves_loss(&peer, &start(&snapshot, 0)), "the earlier mark should be kept");
    }

    #[tokio::test]
    async fn peer_learns_of_rollback_although_node_has_started_over() {
        let disk = MemoryDisk::default();
        let peer_disk = MemoryDisk::default();
        let node = start(&disk, 0);
        let peer = start(&peer_disk, 0);
        let bystander = start(&MemoryDisk::default(), 0);
        let snapshot = disk.snapshot();
        write_log(&node, 5);
        assert!(!proves_loss(&peer, &node));

        // The node gets the marks, and starts over before the peer has seen its lineage.
        let node = start(&snapshot, 0);
        node.check(PEER, &peer.marks_for(NODE), &RaftGate::default());
        store_row(&node, |_| with_new_start(new_lineage(), node.writer.store()));
        assert!(!proves_loss(&peer, &node));
        assert_eq!(peer.rolled_back_peers(), [NODE].into());
        bystander.observe(2, NODE, &node.report().unwrap());
        assert_eq!(bystander.rolled_back_peers(), [].into());

        peer.save_marks().unwrap();
        peer_disk.crash_while_syncing(Crash::Kill, 1);
        let restarted = start(&peer_disk, 0);
        assert!(!proves_loss(&restarted, &node));
        assert_eq!(restarted.rolled_back_peers(), [].into(), "the rollback should count once");
    }

    #[tokio::test]
    async fn marks_survive_restart_of_peer() {
        let disk = MemoryDisk::default();
        let peer_disk = MemoryDisk::default();
        let node = start(&disk, 0);
        let peer = start(&peer_disk, 0);
        let snapshot = disk.snapshot();
        write_log(&node, 5);
        assert!(!proves_loss(&peer, &node));
        peer.save_marks().unwrap();
        peer_disk.crash_while_syncing(Crash::Kill, 1);
        assert!(proves_loss(&start(&peer_disk, 0), &start(&snapshot, 0)));
    }
}

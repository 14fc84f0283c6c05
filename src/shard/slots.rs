//! Slots that go from one shard to another, step by step. Touches: whatever lies in a slot, and which slots the shard owns;
//! in group 0, which shard owns which.
//!
//! ```text
//!   group 0    Begin ---------------------------------------------> Come ------------> End
//!   the old shard     Leave: says nothing of them any more ... copied ...   Clear, Clear
//!   the new shard                                Bring, Bring, Take: they are its own
//! ```
//!
//! Each step can be asked for again, by whoever goes on with a move that somebody else began: steps of a move that is over
//! here change nothing. Between Leave and Take nobody has the slots, and whoever asks for what lies in them is told to come again.
//! What lies in slots that a shard does not own is not there: it does not fire, is not read, and is not changed.
//!
//! With Take go the time and the watermark of the old shard: what it may have dispatched, the new one must not call cancelled
//! before any dispatch. And its fences begin above those that the old one gave.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_faults::Fault;
use boomerang_schema::keys::jobs::WorkKey;
use boomerang_schema::keys::workflows::{Part, RunKey};
use boomerang_schema::keys::{Key, Parsed, parse_state};
use boomerang_schema::rows::workflows::RunRow;
use boomerang_schema::rows::{DedupRow, MovingRow, OwnedRow, SlotsRow, TaskRow, TimelineRow};
use boomerang_schema::{StoreError, codec};
use boomerang_task::{DedupHash, GroupId, InstantMs, Policy, Slot, SlotMove, SlotSet, Slots};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Effect, Reply, Request, Shard};

/// One step of a move, at one of its two shards.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Move {
    /// The number of the move: later ones have larger numbers.
    pub turn: u64,
    /// How many shards the cluster began with.
    pub began_with: u16,
    pub step: MoveStep,
}

/// Append only.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MoveStep {
    /// Changes nothing. Whoever does it takes new work.
    Ask,
    /// The shard owns these no more. `term`: in which its leader asks.
    Leave { slots: SlotSet, term: u64 },
    /// Rows as the old shard has them, their keys without its number; and the policies of the tasks among them.
    Bring { policies: Vec<Policy>, rows: Vec<(Bytes, Bytes)> },
    /// All of it is here: the shard owns them from now on.
    Take { slots: SlotSet, since: Floors },
    /// Rows that the old shard still has, by their keys without its number.
    Clear { keys: Vec<Bytes> },
}

/// Where the old shard stood when it gave slots away. The new one goes on from there, or from where it stands itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Floors {
    pub now_ms: InstantMs,
    pub armed_ms: InstantMs,
    /// No fence that it gave has a larger term.
    pub fence: u64,
}

/// What becomes of a move in group 0.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Map {
    /// How many shards the cluster began with.
    pub began_with: u16,
    pub step: MapStep,
}

/// Append only.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MapStep {
    /// If no other is under way.
    Begin(SlotMove),
    /// The new shard owns them; by the number of the move.
    Come(u64),
    /// Nothing of them is left at the old one.
    End(u64),
}

/// What a shard owns, and from which term on it counts its fences: as stored, or as it began.
pub fn owned(stored: Option<OwnedRow>, group: GroupId, began_with: u16) -> OwnedRow {
    stored.unwrap_or_else(|| {
        let slots = group.shard().map(|shard| Slots::even(began_with).of(shard)).unwrap_or_default();
        OwnedRow { slots, ..OwnedRow::default() }
    })
}

/// The slots that a request asks for something in.
fn slots_of(request: &Request) -> [Option<Slot>; 3] {
    let of = |slot| [Some(slot), None, None];
    match request {
        Request::Register(register) => [
            Some(register.id.slot()),
            register.dedup.map(|dedup| dedup.hash.slot()),
            register.numbered.map(|numbered| numbered.sender.slot()),
        ],
        Request::Cancel(cancel) => of(cancel.id.slot()),
        Request::Settle(settle) => of(settle.id.slot()),
        Request::Edit(edit) => of(edit.id.slot()),
        Request::Pause(pause) => of(pause.id.slot()),
        Request::CatchUp(catch_up) => of(catch_up.id.slot()),
        Request::Detach(detach) => of(detach.id.slot()),
        Request::Trigger(trigger) => of(trigger.id.slot()),
        Request::Backfill(backfill) => of(backfill.id.slot()),
        Request::Replay(replay) => of(replay.letter.task.slot()),
        Request::Purge(purge) => of(purge.letter.task.slot()),
        Request::Run(request) => [request.slot(), None, None],
        Request::Wake(id) | Request::Replan(id) => of(id.slot()),
        Request::Work(request) => [request.slot(), None, None],
        // What looks after the shard finds rows by itself, and is told apart where it matters.
        Request::Administer(_)
        | Request::LogOut(..)
        | Request::Seen(_)
        | Request::Bulk(..)
        | Request::Review(_)
        | Request::Forget(_)
        | Request::Mark(_)
        | Request::Expire(_)
        | Request::Move(_)
        | Request::Map(_)
        | Request::Look(_)
        | Request::SetBack(_)
        | Request::StillOut(_) => [None; 3],
    }
}

impl Shard<'_, '_> {
    /// The answer to a request for what this shard has given away, or has not got yet.
    pub(crate) fn elsewhere(&self, request: &Request) -> Option<Reply> {
        let owned = &self.owned.as_ref()?.slots;
        let named = slots_of(request);
        if named.into_iter().flatten().all(|slot| owned.contains(slot)) {
            return None;
        }
        Some(match request {
            // Whoever has it now dispatches it again.
            Request::Settle(_) | Request::CatchUp(_) | Request::Detach(_) | Request::Wake(_) => Reply::Stale,
            _ => Reply::Elsewhere,
        })
    }

    pub(crate) fn move_slots(&mut self, asked: Move) -> Result<Reply, StoreError> {
        let Move { turn, began_with, step } = asked;
        let mut owned = owned(self.owned.clone(), self.group, began_with);
        let is_over = turn <= owned.turn;
        match step {
            MoveStep::Ask => return Ok(Reply::Stored),
            MoveStep::Leave { slots, term } => {
                if !is_over {
                    owned.slots.remove(&slots);
                    owned.turn = turn;
                    self.own(owned.clone(), None);
                }
                let fence = owned.fence_base + term;
                return Ok(Reply::Left(Floors { now_ms: self.meta.now_ms, armed_ms: self.meta.armed_ms, fence }));
            }
            _ if is_over && !matches!(step, MoveStep::Clear { .. }) => return Ok(Reply::Exists),
            MoveStep::Bring { policies, rows } => {
                if owned.coming < turn {
                    owned.coming = turn;
                    self.rows.put(Key::owned(self.group), &owned);
                    self.owned = Some(owned);
                }
                for policy in policies {
                    self.bring(policy);
                }
                self.bring_rows(rows)?;
            }
            MoveStep::Take { slots, since } => {
                // They are written if they have been seen at this time, which may be another one in a moment.
                self.store_senders();
                owned.slots.add(&slots);
                owned.turn = turn;
                let since = if Fault::ForgetFloors.is_on() { Floors::default() } else { since };
                self.meta.now_ms = self.meta.now_ms.max(since.now_ms);
                self.meta.armed_ms = self.meta.armed_ms.max(since.armed_ms);
                owned.fence_base = owned.fence_base.max(since.fence);
                self.own(owned, Some(since.armed_ms));
            }
            // Of a later move, the same rows may be on their way back.
            MoveStep::Clear { keys } if turn == owned.turn && owned.coming <= turn => {
                self.clear(&keys, &owned.slots)?;
            }
            MoveStep::Clear { .. } => return Ok(Reply::Exists),
        }
        Ok(Reply::Stored)
    }

    fn own(&mut self, owned: OwnedRow, armed_ms: Option<InstantMs>) {
        self.rows.put(Key::owned(self.group), &owned);
        let effect = Effect::Owns { slots: Arc::new(owned.slots.clone()), fence_base: owned.fence_base, armed_ms };
        self.effects.push(effect);
        self.owned = Some(owned);
    }

    fn key_here(&self, key: &[u8]) -> Result<(Key, Parsed), StoreError> {
        let key = Key::from_stored([&self.group.0.to_be_bytes(), key].concat());
        let parsed = parse_state(key.as_ref()).map(|(_, parsed)| parsed).filter(|parsed| parsed.slot().is_some());
        let foreign = || StoreError::damaged("a log entry", "it moves a row that lies in no slot");
        Ok((key, parsed.ok_or_else(foreign)?))
    }

    fn bring_rows(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let rows = rows.into_iter().map(|(key, value)| Ok((self.key_here(&key)?, value)));
        let rows = rows.collect::<Result<Vec<_>, StoreError>>()?;
        self.rows.read_ahead(rows.iter().map(|((key, _), _)| key.clone()).collect())?;
        let mut expiries: BTreeMap<InstantMs, Vec<DedupHash>> = BTreeMap::new();
        for ((key, parsed), value) in rows {
            // From the first time that it was asked for.
            if self.rows.holds(&key)? {
                continue;
            }
            match &parsed {
                Parsed::Task(_) => {
                    let task: TaskRow = codec::decode(&value)?;
                    *self.policy_changes.entry(task.policy).or_default() += 1;
                    self.count_task(&task)?;
                    self.meta.pending += 1;
                }
                Parsed::DeadLetter(_) => {
                    self.count_letter(&codec::decode(&value)?)?;
                    self.meta.dead_letters += 1;
                }
                Parsed::Work(WorkKey::Job(_)) => self.count_job(&codec::decode(&value)?, 1)?,
                Parsed::Run(RunKey::Part(Part::Run, ..)) => {
                    let run: RunRow = codec::decode(&value)?;
                    self.count_run(run.spec.owner, 0, run.progress.kept_bytes)?;
                }
                Parsed::Timeline(due_ms, _) => self.meta.begins.schedule(*due_ms),
                Parsed::ByLabel(owner, label, due_ms, _) => {
                    let row: TimelineRow = codec::decode(&value)?;
                    self.count_label(*owner, label, *due_ms, row.attempt);
                }
                Parsed::Dedup(hash) => {
                    let dedup: DedupRow = codec::decode(&value)?;
                    expiries.entry(dedup.expires_ms).or_default().push(*hash);
                }
                _ => {}
            }
            self.rows.put_stored(key, value.into(), parsed.is_written_once());
        }
        for (expires_ms, mut hashes) in expiries {
            let key = Key::dedup_end(self.group, expires_ms, hashes[0]);
            // When this key was here before, others were in its row that have stayed.
            let known: Option<Vec<DedupHash>> = self.rows.get(&key)?;
            hashes.extend(known.unwrap_or_default().into_iter().skip(1));
            self.rows.put(key, &hashes);
        }
        Ok(())
    }

    fn clear(&mut self, keys: &[Bytes], owned: &SlotSet) -> Result<(), StoreError> {
        let keys = keys.iter().map(|key| self.key_here(key)).collect::<Result<Vec<_>, _>>()?;
        self.rows.read_ahead(keys.iter().map(|(key, _)| key.clone()).collect())?;
        for (key, parsed) in keys {
            if parsed.slot().is_none_or(|slot| owned.contains(slot)) || !self.rows.holds(&key)? {
                continue;
            }
            match &parsed {
                Parsed::Task(_) => {
                    let task: TaskRow = self.rows.get(&key)?.expect("it is there");
                    self.uncount_task(&task)?;
                    *self.policy_changes.entry(task.policy).or_default() -= 1;
                    self.meta.pending -= 1;
                }
                Parsed::Work(WorkKey::Job(_)) => self.count_job(&self.rows.get(&key)?.expect("it is there"), -1)?,
                Parsed::Run(RunKey::Part(Part::Run, ..)) => {
                    let run: RunRow = self.rows.get(&key)?.expect("it is there");
                    self.count_run(run.spec.owner, run.progress.kept_bytes, 0)?;
                }
                Parsed::DeadLetter(_) => {
                    self.uncount_letter(&self.rows.get(&key)?.expect("it is there"))?;
                    self.meta.dead_letters -= 1;
                }
                Parsed::ByLabel(owner, label, due_ms, _) => {
                    let row: TimelineRow = self.rows.get(&key)?.expect("it is there");
                    self.uncount_label(*owner, label, *due_ms, row.attempt);
                }
                _ => {}
            }
            if parsed.is_written_once() {
                self.rows.delete_once(key);
            } else {
                self.rows.delete(key);
            }
        }
        Ok(())
    }

    fn map(&self, began_with: u16) -> Result<SlotsRow, StoreError> {
        assert_eq!(self.group, GroupId::CLUSTER, "the map lies in the cluster's group");
        let stored: Option<SlotsRow> = self.rows.get(&Key::slots())?;
        Ok(stored.unwrap_or_else(|| SlotsRow::of(&Slots::even(began_with), began_with)))
    }

    fn put_map(&mut self, row: &SlotsRow) {
        self.rows.put(Key::slots(), row);
        self.effects.push(Effect::SlotsChanged);
    }

    /// There are to be so many shards, if there are not more.
    pub(crate) fn spread(&mut self, shards: u16, began_with: u16) -> Result<Reply, StoreError> {
        let row = self.map(began_with)?;
        if row.shards >= shards {
            return Ok(Reply::Exists);
        }
        self.put_map(&SlotsRow { shards, ..row });
        Ok(Reply::Stored)
    }

    pub(crate) fn map_slots(&mut self, asked: Map) -> Result<Reply, StoreError> {
        let mut row = self.map(asked.began_with)?;
        match (asked.step, row.moving.take()) {
            (MapStep::Begin(of), None) => {
                row.moving = Some(MovingRow { of, has_come: false });
                row.turn += 1;
            }
            (MapStep::Come(turn), Some(MovingRow { of, has_come: false })) if turn == row.turn => {
                row.ranges = SlotsRow::of(&row.slots()?.with(&of.slots, of.to), row.shards).ranges;
                row.moving = Some(MovingRow { of, has_come: true });
            }
            (MapStep::End(turn), Some(MovingRow { has_come: true, .. })) if turn == row.turn => {}
            _ => return Ok(Reply::Exists),
        }
        self.put_map(&row);
        Ok(Reply::Stored)
    }
}

//! New runs, and the keys that keep them apart. Touches: run, head, input, plan, holder, gate, listed, dedup.
//!
//! A run lies in the slot of its concurrency key, and its idempotency key is held there as long as the run is kept. Since the same
//! idempotency key may come again with another concurrency key, its own slot notes first where the run belongs.

use boomerang_faults::Fault;
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::{Part, RunKey, list};
use boomerang_schema::rows::workflows::{GateRow, Phase, PlanRow, Progress, RunHolderRow, RunRow, ValueRow};
use boomerang_task::workflow::StepState;
use boomerang_task::{DedupHash, Slot, TaskId};

use super::driver::Driver;
use super::{KEPT_MS, NewRun, RunRefusal, RunReply, weight};
use crate::{Dedup, Shard};

/// Time after which a run is forgotten whose definition has not arrived in full.
const LOAD_WITHIN_MS: u64 = 600_000;
const QUEUED_MAX: u64 = 1_000;
/// More than one, so that a raised limit is reached by and by.
const ADMITTED_AT_ONCE: usize = 4;

impl Shard<'_, '_> {
    /// The answer for an idempotency key that `slot` knows.
    pub(super) fn find_run(
        &mut self,
        slot: Slot,
        hash: DedupHash,
        reserve: Option<Slot>,
    ) -> Result<Option<RunReply>, StoreError> {
        let holder: Option<RunHolderRow> = self.rows.get(&Key::run(self.group, &RunKey::Holder(slot, hash)))?;
        if let Some(RunHolderRow(id, version)) = holder.filter(|_| !Fault::ForgetDedup.is_on()) {
            return Ok(Some(RunReply::Started { id, version, duplicate: true }));
        }
        if slot != hash.slot() {
            return Ok(None);
        }
        let dedup = Dedup { hash, expires_ms: self.meta.now_ms.saturating_add(KEPT_MS), said: None };
        if let Some(known) = self.known_key(dedup)? {
            return Ok(Some(RunReply::Reserved(known.id.slot())));
        }
        let Some(reserve) = reserve.filter(|reserve| *reserve != slot) else { return Ok(None) };
        self.remember_key(dedup, TaskId::new(0, reserve, 0), 0);
        Ok(Some(RunReply::Reserved(reserve)))
    }

    pub(super) fn start_run(&mut self, id: TaskId, new: NewRun) -> Result<RunReply, StoreError> {
        let NewRun { spec, head, input, plans, quotas, without_room, is_recalled } = new;
        let mut progress = Progress { skips_finally: is_recalled, quotas, ..Progress::default() };
        progress.counts[StepState::Waiting as usize] = spec.step_count;
        let mut driver = Driver::new(self, id, RunRow { spec, progress });
        if let Some(reply) = driver.obstacle()? {
            return Ok(reply);
        }
        if without_room {
            return Ok(RunReply::Refused(RunRefusal::NoRoom));
        }
        driver.keep(head.bytes + input.len());
        driver.put(Part::Head, 0, &head);
        driver.put(Part::Input, 0, &ValueRow(input));
        driver.load(&plans)
    }

    pub(super) fn load_run(&mut self, id: TaskId, plans: &[PlanRow]) -> Result<RunReply, StoreError> {
        let Some(mut driver) = Driver::open(self, id)?.filter(|driver| driver.run.phase == Phase::Loading) else {
            return Ok(RunReply::Refused(RunRefusal::Busy));
        };
        match driver.obstacle()? {
            Some(reply) => Ok(reply),
            None => driver.load(plans),
        }
    }
}

impl Driver<'_, '_, '_> {
    /// The answer in place of a start.
    fn obstacle(&mut self) -> Result<Option<RunReply>, StoreError> {
        if let Some(key) = self.spec.dedup
            && let Some(known) = self.shard.find_run(self.id.slot(), key, None)?
        {
            return Ok(Some(known));
        }
        Ok(self.full_gate()?.map(RunReply::Refused))
    }

    fn load(mut self, plans: &[PlanRow]) -> Result<RunReply, StoreError> {
        for plan in plans {
            self.put(Part::Plan, self.run.loaded, plan);
            self.keep(weight(plan));
            self.run.loaded += 1;
        }
        if self.run.loaded < self.spec.step_count {
            self.set_expiry(Some(self.now_ms.saturating_add(LOAD_WITHIN_MS)));
            self.store()?;
            return Ok(RunReply::Done);
        }
        let (id, version) = (self.id, self.spec.version);
        for key in self.list_keys() {
            self.shard.rows.put(key, &());
        }
        if let Some(key) = self.holder_key() {
            self.shard.rows.put(key, &RunHolderRow(id, version));
        }
        self.enter()?;
        if self.run.skips_finally {
            self.stop(StepState::Cancelled, "it was cancelled before it started".to_owned())?;
        }
        self.drive()?;
        Ok(RunReply::Started { id, version, duplicate: false })
    }

    pub fn list_keys(&self) -> [Key; 2] {
        ["", self.spec.workflow.as_str()]
            .map(|name| self.key(&RunKey::Listed(list(self.spec.owner.namespace, name), self.id)))
    }

    pub fn holder_key(&self) -> Option<Key> {
        self.spec.dedup.map(|hash| self.key(&RunKey::Holder(self.id.slot(), hash)))
    }

    fn gate(&self) -> Result<Option<(Key, GateRow)>, StoreError> {
        let Some(gate) = &self.spec.gate else { return Ok(None) };
        let key = self.key(&RunKey::Gate(gate.hash));
        let row = self.shard.rows.get(&key)?.unwrap_or_default();
        Ok(Some((key, row)))
    }

    pub fn full_gate(&self) -> Result<Option<RunRefusal>, StoreError> {
        let is_full = self.gate()?.is_some_and(|(_, gate)| gate.queued.len() as u64 >= QUEUED_MAX);
        Ok(is_full.then_some(RunRefusal::Limit(QUEUED_MAX, "queued runs with one concurrency key")))
    }

    /// Makes the run live: running, or queued behind others with its concurrency key.
    pub fn enter(&mut self) -> Result<(), StoreError> {
        self.set_expiry(None);
        let Some((key, mut gate)) = self.gate()? else {
            self.admit();
            return Ok(());
        };
        gate.limit = self.spec.gate.as_ref().map_or(1, |own| own.limit);
        gate.queued.push_back(self.id);
        self.run.phase = Phase::Queued;
        self.admit_queued(key, gate)?;
        if self.run.phase == Phase::Queued {
            self.record(None, "queued", "", None);
        }
        Ok(())
    }

    /// Gives up the run's place at its concurrency key, whether it holds the key or waits for it.
    pub fn leave_gate(&mut self) -> Result<(), StoreError> {
        let Some((key, mut gate)) = self.gate()? else { return Ok(()) };
        gate.running -= u32::from(std::mem::take(&mut self.run.holds_gate));
        gate.queued.retain(|queued| *queued != self.id);
        self.admit_queued(key, gate)
    }

    fn admit_queued(&mut self, key: Key, mut gate: GateRow) -> Result<(), StoreError> {
        let free = gate.limit.saturating_sub(gate.running) as usize;
        for id in gate.queued.drain(..free.min(ADMITTED_AT_ONCE).min(gate.queued.len())) {
            gate.running += 1;
            if id == self.id {
                self.admit();
                continue;
            }
            // It goes on in a command of its own.
            let mut next = Driver::existing(self.shard, id)?;
            next.admit();
            next.set_wake(Some(next.now_ms))?;
            next.store()?;
        }
        match gate.running {
            0 => self.shard.rows.delete(key),
            _ => self.shard.rows.put(key, &gate),
        }
        Ok(())
    }

    fn admit(&mut self) {
        self.run.phase = Phase::Running;
        self.run.started_ms = self.now_ms;
        self.run.holds_gate = self.spec.gate.is_some();
        self.sweep();
        self.record(None, "running", "", None);
    }
}

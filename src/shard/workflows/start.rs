//! Starts workflow runs. Two optional keys affect a start. An *idempotency key* makes a repeated
//! start request return the existing run. A *concurrency key* limits how many runs with that key
//! execute at once; the others wait in a queue.
//!
//! A run with a concurrency key is stored in that key's slot. The run's idempotency key is recorded
//! in the same slot for as long as the run is retained. This record alone would miss some
//! duplicates: a request with the same idempotency key but a different concurrency key goes to
//! another slot.
//!
//! Therefore, before such a run starts, a *reservation* is written to the slot that its idempotency
//! key hashes to. The reservation names the run's slot. Every request with that idempotency key
//! checks for a reservation first, and so finds the run.
//!
//! The same applies to a run with an [application key](super::keys). A start that keeps or replaces
//! the holder of that key stores no run of its own. Its idempotency key is then recorded in an
//! *alias*, which names the holder.
//!
//! Rows used: the run with its definition and input, its keys, the run listings, and reservations
//! and aliases (both stored as idempotency rows).

use boomerang_core::{IdempotencyHash, ItemId, LabelHash, Owner, Slot};
use boomerang_faults::Fault;
use boomerang_schema::keys::workflows::{app_key_list, hash_fields, list};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::Waiter;
use boomerang_schema::rows::workflows::{
    ConcurrencyLimitRow, Phase, Progress, RunKeyHolderRow, RunRow, RunSpec, StepDefinitionRow,
    ValueRow,
};
use boomerang_schema::{StoreError, table};
use boomerang_workflow::StepState;
use bytes::Bytes;

use super::driver::Driver;
use super::{NewRun, RETENTION_MS, RunRejection, RunReply, charged_bytes, run_state};
use crate::{Idempotency, Shard};

/// A run is deleted if its definition is still incomplete this long after the last chunk arrived.
const LOAD_TIMEOUT_MS: u64 = 600_000;
/// Maximum number of queued runs per concurrency key.
const QUEUED_MAX: u64 = 1_000;
/// Maximum number of queued runs that one command starts. If this were 1, each run that ends would
/// start only one successor, and a raised concurrency limit would be reached too slowly.
const ADMIT_BATCH_SIZE: usize = 4;

impl Shard<'_, '_> {
    /// Looks up an idempotency key in `slot`. Returns `Started` if a run in `slot` has the key, or
    /// `Reserved` if `slot` holds a reservation for the key. A run that is found gets the `waiter`.
    ///
    /// Otherwise the key is new. If it hashes to `slot` and `reserve` names another slot, writes a
    /// reservation that points to `reserve` and returns `Reserved`. In all other cases, returns
    /// `None`.
    pub(super) fn find_run(
        &mut self,
        owner: Owner,
        slot: Slot,
        hash: IdempotencyHash,
        reserve: Option<(Slot, Vec<LabelHash>)>,
        waiter: Option<Waiter>,
    ) -> Result<Option<RunReply>, StoreError> {
        let holder = self.rows.get(&Key::run_idempotency(self.group, slot, hash))?;
        let existing_id = match holder.filter(|_| !Fault::SkipIdempotency.is_on()) {
            Some(RunKeyHolderRow(id)) => Some(id),
            None => self.idempotency_row(self.alias(hash, slot))?.map(|alias| alias.id),
        };
        // An alias normally expires before its run, but not if the shard's clock was set back.
        if let Some(id) = existing_id
            && let Some(mut driver) = Driver::open(self, id)?
            && driver.run.phase.is_visible()
        {
            if let Some(waiter) = waiter {
                if let Some(rejection) = driver.set_waiter(0, waiter)? {
                    return Ok(Some(RunReply::Rejected(rejection)));
                }
                driver.store()?;
            }
            return self.started_reply(id, true, false).map(Some);
        }
        if slot != hash.slot() {
            return Ok(None);
        }
        let idempotency = self.run_idempotency(hash);
        if let Some(existing) = self.idempotency_row(idempotency)? {
            return Ok(Some(RunReply::Reserved(existing.id.slot())));
        }
        let Some((reserve, labels)) = reserve.filter(|(reserve, _)| *reserve != slot) else {
            return Ok(None);
        };
        // An idempotency row stores a task ID. For a reservation, only the slot in that ID matters.
        self.put_idempotency_key(idempotency, owner, ItemId::new(0, reserve, 0), 0, labels)?;
        Ok(Some(RunReply::Reserved(reserve)))
    }

    fn run_idempotency(&self, hash: IdempotencyHash) -> Idempotency {
        Idempotency {
            hash,
            expires_ms: self.meta.now_ms.saturating_add(RETENTION_MS),
            request_hash: None,
        }
    }

    /// The key of an alias. It is hashed again, so that it differs from that of the reservation.
    fn alias(&self, hash: IdempotencyHash, slot: Slot) -> Idempotency {
        self.run_idempotency(hash_fields(&[&hash.0]).in_slot(slot))
    }

    pub(super) fn put_idempotency_alias(
        &mut self,
        hash: IdempotencyHash,
        spec: &RunSpec,
        id: ItemId,
    ) -> Result<(), StoreError> {
        let alias = self.alias(hash, id.slot());
        self.put_idempotency_key(alias, spec.owner, id, 0, LabelHash::all(Some(&spec.tags)))
    }

    pub(super) fn started_reply(
        &mut self,
        id: ItemId,
        duplicate: bool,
        replaced: bool,
    ) -> Result<RunReply, StoreError> {
        let Driver { spec, run, now_ms, .. } = Driver::open_existing(self, id)?;
        let version = spec.version;
        let due_ms = run.due_ms;
        let state = run_state(&run, now_ms);
        Ok(RunReply::Started { id, version, duplicate, replaced, due_ms, state })
    }

    pub(super) fn start_run(
        &mut self,
        id: ItemId,
        new_run: NewRun,
    ) -> Result<RunReply, StoreError> {
        let NewRun {
            spec,
            head,
            input,
            due,
            step_definitions,
            quotas,
            over_quota,
            is_precancelled,
            waiter,
        } = new_run;
        let mut progress = Progress {
            skips_finally: is_precancelled,
            due_ms: due.at(self.meta.now_ms),
            delay_start_ms: due.delay_start(self.meta.now_ms),
            quotas,
            waiter,
            ..Progress::default()
        };
        progress.counts[StepState::Waiting as usize] = spec.step_count;
        let mut driver = Driver::new(self, id, RunRow { spec, progress });
        // A replacement can enlarge a run, so it needs quota too.
        if let Some(reply) = driver.check_start((!over_quota).then_some(&input))? {
            return Ok(reply);
        }
        if over_quota {
            return Ok(RunReply::Rejected(RunRejection::OverQuota));
        }
        driver.add_stored_bytes(head.bytes + input.len() + driver.spec.tags.bytes());
        driver.put(Key::run_head, 0, &*head);
        driver.put(Key::run_input, 0, &ValueRow(input));
        let replaced = driver.load(&step_definitions)?;
        replaced.map_or(Ok(RunReply::Done), |replaced| self.started_reply(id, false, replaced))
    }

    pub(super) fn load_run(
        &mut self,
        id: ItemId,
        step_definitions: &[StepDefinitionRow],
    ) -> Result<RunReply, StoreError> {
        let Some(mut driver) =
            Driver::open(self, id)?.filter(|driver| driver.run.phase == Phase::Loading)
        else {
            return Ok(RunReply::Rejected(RunRejection::Busy));
        };
        if let Some(reply) = driver.check_start(None)? {
            return Ok(reply);
        }
        let replaced = driver.load(step_definitions)?;
        replaced.map_or(Ok(RunReply::Done), |replaced| self.started_reply(id, false, replaced))
    }
}

impl Driver<'_, '_, '_> {
    /// Returns the reply to send instead of storing the run: if its idempotency key is in use, if
    /// the holder of its key takes its place, or if it is due and its concurrency key's wait queue
    /// is full. See [`Self::resolve_key_conflict`] for `input`.
    fn check_start(&mut self, input: Option<&Bytes>) -> Result<Option<RunReply>, StoreError> {
        if let Some(key) = self.spec.idempotency
            && let Some(existing) =
                self.shard.find_run(self.spec.owner, self.id.slot(), key, None, self.run.waiter)?
        {
            return Ok(Some(existing));
        }
        if let Some(reply) = self.resolve_key_conflict(input)? {
            return Ok(Some(reply));
        }
        if self.run.due_ms > self.now_ms {
            return Ok(None);
        }
        Ok(self.check_wait_queue_limit()?.map(RunReply::Rejected))
    }

    /// Stores one chunk of step definitions, and returns `None` unless it is the last. After the
    /// last chunk, makes the run visible and returns whether it replaced the holder of its key.
    fn load(mut self, step_definitions: &[StepDefinitionRow]) -> Result<Option<bool>, StoreError> {
        for definition in step_definitions {
            self.put(Key::step_definition, self.run.loaded, definition);
            self.add_stored_bytes(charged_bytes(definition));
            self.run.loaded += 1;
        }
        if self.run.loaded < self.spec.step_count {
            self.set_expiry(Some(self.now_ms.saturating_add(LOAD_TIMEOUT_MS)));
            self.store()?;
            return Ok(None);
        }
        self.update_listings(1);
        if let Some(key) = self.idempotency_row_key() {
            self.shard.rows.put(key, &RunKeyHolderRow(self.id));
        }
        let replaced = self.take_key()?;
        self.set_expiry(None);
        self.run.phase = Phase::Scheduled;
        if self.run.due_ms > self.now_ms || self.has_predecessor()? {
            self.record(None, "scheduled", "", None);
        }
        if self.run.skips_finally {
            self.stop(StepState::Cancelled, "the run was cancelled before it started".to_owned())?;
        }
        self.drive()?;
        Ok(Some(replaced))
    }

    /// Adds the run to the listings of its namespace, workflow, key and labels (`change` is 1), or
    /// removes it (-1).
    pub fn update_listings(&mut self, change: i64) {
        let group = self.shard.group;
        let namespace = self.spec.owner.namespace;
        // The empty name selects the listing of the whole namespace.
        let lists = ["", self.spec.workflow.as_str()].map(|name| list(namespace, name));
        let key_list = self.spec.key.as_ref().map(|key| app_key_list(namespace, &key.text));
        for hash in lists.into_iter().chain(key_list) {
            self.shard.set_row(Key::listed_run(group, hash, self.id), &(), change);
        }
        for (name, value) in self.spec.tags.labels() {
            let key = Key::run_by_label(group, namespace, &format!("{name}={value}"), self.id);
            self.shard.set_row(key, &(), change);
        }
    }

    pub fn idempotency_row_key(&self) -> Option<RowKey<table::RunIdempotency>> {
        self.spec
            .idempotency
            .map(|hash| Key::run_idempotency(self.shard.group, self.id.slot(), hash))
    }

    fn concurrency_row(
        &self,
    ) -> Result<Option<(RowKey<table::RunConcurrency>, ConcurrencyLimitRow)>, StoreError> {
        let Some(concurrency) = &self.spec.concurrency_limit else { return Ok(None) };
        let key = Key::run_concurrency(self.shard.group, concurrency.hash);
        let row = self.shard.rows.get(&key)?.unwrap_or_default();
        Ok(Some((key, row)))
    }

    pub fn check_wait_queue_limit(&self) -> Result<Option<RunRejection>, StoreError> {
        let is_full = self
            .concurrency_row()?
            .is_some_and(|(_, concurrency)| concurrency.queued.len() as u64 >= QUEUED_MAX);
        Ok(is_full
            .then_some(RunRejection::Limit(QUEUED_MAX, "queued runs with one concurrency key")))
    }

    /// Starts the run, or queues it if its concurrency key is at its limit or has earlier runs
    /// waiting.
    pub fn activate(&mut self) -> Result<(), StoreError> {
        self.set_expiry(None);
        let Some((key, mut concurrency)) = self.concurrency_row()? else {
            self.admit();
            return Ok(());
        };
        concurrency.limit = self.spec.concurrency_limit.as_ref().map_or(1, |config| config.limit);
        concurrency.queued.push_back(self.id);
        self.run.phase = Phase::Queued;
        self.admit_queued(key, concurrency)?;
        if self.run.phase == Phase::Queued {
            self.record(None, "queued", "", None);
        }
        Ok(())
    }

    /// Stops counting this run toward its concurrency key's limit or, if the run is still queued,
    /// removes it from the wait queue. Then starts queued runs, if the limit allows.
    pub fn release_concurrency_key(&mut self) -> Result<(), StoreError> {
        let Some((key, mut concurrency)) = self.concurrency_row()? else { return Ok(()) };
        concurrency.running -= u32::from(std::mem::take(&mut self.run.holds_concurrency_permit));
        concurrency.queued.retain(|queued| *queued != self.id);
        self.admit_queued(key, concurrency)
    }

    fn admit_queued(
        &mut self,
        key: RowKey<table::RunConcurrency>,
        mut concurrency: ConcurrencyLimitRow,
    ) -> Result<(), StoreError> {
        let free = concurrency.limit.saturating_sub(concurrency.running) as usize;
        for id in
            concurrency.queued.drain(..free.min(ADMIT_BATCH_SIZE).min(concurrency.queued.len()))
        {
            concurrency.running += 1;
            if id == self.id {
                self.admit();
                continue;
            }
            // Do not evaluate the other run's steps in this command. Make its main task due, so
            // that a separate command evaluates them.
            let mut next = Driver::open_existing(self.shard, id)?;
            next.admit();
            next.set_wake(Some(next.now_ms))?;
            next.store()?;
        }
        match concurrency.running {
            0 => self.shard.rows.delete(key),
            _ => self.shard.rows.put(key, &concurrency),
        }
        Ok(())
    }

    fn admit(&mut self) {
        self.run.phase = Phase::Running;
        self.run.started_ms = self.now_ms;
        self.run.holds_concurrency_permit = self.spec.concurrency_limit.is_some();
        self.schedule_full_pass();
        self.record(None, "running", "", None);
    }
}

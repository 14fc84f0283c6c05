//! A reference model that generates one group's log entries from a seed and computes the expected
//! state.
//!
//! The model runs the production `apply` over an in-memory map. It therefore checks that the store
//! persists the state, not that `apply` is correct.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::{
    AccessScope, Backoff, Callback, ClientId, Failure, FailureClass, GroupId, ItemId, Outcome,
    Owner, Policy, Protocol, Recurrence, Retry, Slot, Tags,
};
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::{MemoryRows, Overlay};
use boomerang_schema::rows::{Applied, ShardMetaRow};
use boomerang_shard::{Batch, Cancel, Create, DispatchStatus, Request, Settle};
use boomerang_store::{Row, Store};
use openraft::entry::{Entry, EntryPayload};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::types::{Command, LogEntry, Member, Membership, log_id};

pub const TERM: u64 = 1;

pub struct GroupModel {
    pub group: GroupId,
    rng: StdRng,
    rows: MemoryRows,
    meta: ShardMetaRow,
    /// IDs of the tasks that currently exist.
    live: Vec<ItemId>,
    /// Index of the next entry.
    pub next_index: u64,
}

impl GroupModel {
    pub fn new(seed: u64, group: GroupId) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ u64::from(group.0) << 48);
        Self {
            group,
            rng,
            rows: MemoryRows::default(),
            meta: ShardMetaRow::default(),
            live: Vec::new(),
            next_index: 0,
        }
    }

    /// Creates a model that has already generated the entries before index `next_index`.
    pub fn at(seed: u64, group: GroupId, next_index: u64) -> Self {
        let mut model = Self::new(seed, group);
        model.next_entries(next_index);
        model
    }

    pub fn next_entries(&mut self, count: u64) -> Vec<LogEntry> {
        (0..count).map(|_| self.next_entry()).collect()
    }

    /// Generates the next entry and applies it to the model.
    pub fn next_entry(&mut self) -> LogEntry {
        let index = self.next_index;
        self.next_index += 1;
        let payload = if index == 0 {
            EntryPayload::Membership(membership())
        } else if self.rng.random_ratio(1, 16) {
            EntryPayload::Blank
        } else {
            let batch = self.next_batch();
            EntryPayload::Normal(Command(batch.encode(64)))
        };
        Entry { log_id: log_id(TERM, index), payload }
    }

    /// Generates a batch of requests and applies it to the model. As on a real leader, the batch
    /// settles and cancels only tasks that earlier batches created.
    pub fn next_batch(&mut self) -> Batch {
        let rng = &mut self.rng;
        let now_ms = self.meta.now_ms.max(1_700_000_000_000) + rng.random_range(0..50);
        let policies = vec![policy(1), policy(2)];
        let mut batch = Batch {
            now_ms,
            watermark_ms: now_ms + 20,
            history_per_namespace_max: u64::MAX,
            policies,
            ..Batch::default()
        };
        for _ in 0..rng.random_range(1..8) {
            let live_task =
                (!self.live.is_empty()).then(|| self.live[rng.random_range(0..self.live.len())]);
            let request = match (rng.random_range(0..10), live_task) {
                (0..=1, Some(id)) => {
                    let access_scope = AccessScope::Own(Owner::default());
                    Request::Cancel(Cancel {
                        id,
                        access_scope,
                        dispatch_status: DispatchStatus::NotDispatched,
                        by: None,
                    })
                }
                (2..=5, Some(id)) => {
                    let cursor = boomerang_shard::read_task(&self.rows, self.group, id)
                        .unwrap()
                        .expect("live task should exist")
                        .1;
                    let failed = rng.random_ratio(1, 2);
                    let outcome = if failed {
                        Outcome::Failed(Failure::new(FailureClass::Refused, "refused"))
                    } else {
                        Outcome::Acknowledged
                    };
                    let occurrence = cursor.occurrence;
                    let attempt = cursor.attempt;
                    Request::Settle(Settle {
                        id,
                        occurrence,
                        attempt,
                        outcome,
                        job_retries: 0,
                        dispatched_ms: now_ms,
                        plan: None,
                    })
                }
                _ => {
                    let payload: Vec<u8> =
                        (0..rng.random_range(0..200)).map(|_| rng.random()).collect();
                    Request::Create(Create {
                        id: ItemId::new(now_ms, Slot(0), rng.random()),
                        owner: Owner::default(),
                        client: client(),
                        policy: rng.random_range(0..2),
                        due_ms: now_ms + rng.random_range(0..60_000),
                        is_delay: false,
                        recurrence: rng
                            .random_ratio(1, 4)
                            .then(|| Recurrence::every(rng.random_range(10..1_000))),
                        tags: rng
                            .random_ratio(1, 4)
                            .then(|| Tags::new("name", []).expect("the name is valid")),
                        idempotency: None,
                        sequence: None,
                        payload: payload.into(),
                        headers: None,
                        schedule: None,
                        expires_after_ms: 0,
                        over_quota: false,
                        on_conflict: Default::default(),
                        timetable: None,
                    })
                }
            };
            batch.requests.push(request);
        }
        let mut overlay = Overlay::new(&self.rows);
        boomerang_shard::apply(self.group, &mut overlay, &mut self.meta, batch.clone())
            .expect("in-memory apply cannot fail");
        let writes = overlay.into_writes();
        self.rows.store(writes);
        self.live.extend(batch.requests.iter().filter_map(|request| match request {
            Request::Create(create) => Some(create.id),
            _ => None,
        }));
        self.live.retain(|id| self.rows.0.contains_key(&Key::task(self.group, *id)));
        batch
    }

    /// The expected rows of the group, excluding its membership.
    fn expected(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        let mut rows: BTreeMap<_, _> =
            self.rows.0.iter().map(|(key, value)| (key.as_ref().to_vec(), value.clone())).collect();
        if let Some(index) = self.next_index.checked_sub(1) {
            let applied = codec::encode(self.meta.format, &Applied { term: TERM, index });
            rows.insert(Key::from(Key::applied(self.group)).into_bytes(), applied);
            rows.insert(
                Key::from(Key::shard_meta(self.group)).into_bytes(),
                codec::encode(self.meta.format, &self.meta),
            );
        }
        rows
    }

    /// Panics unless `found` contains exactly the expected rows.
    pub fn assert_rows(&self, found: impl IntoIterator<Item = Row>) {
        let mut expected = self.expected();
        let membership = Key::from(Key::membership(self.group)).into_bytes();
        let term_starts = Key::from(Key::term_starts(self.group)).into_bytes();
        let mut has_membership = false;
        for (key, value) in found.into_iter().filter(|(key, _)| *key != term_starts) {
            if key == membership {
                has_membership = true;
                continue;
            }
            let line = super::describe(&key, &value);
            match expected.remove(&key) {
                Some(expected_value) if expected_value == value => {}
                Some(expected_value) => panic!(
                    "after {} entries: found {line}, expected {}",
                    self.next_index,
                    super::describe(&key, &expected_value)
                ),
                None => panic!("after {} entries: unexpected row {line}", self.next_index),
            }
        }
        assert_eq!(
            has_membership,
            self.next_index > 0,
            "the membership row should exist once an entry is applied"
        );
        if let Some((key, value)) = expected.first_key_value() {
            let more_missing = expected.len() - 1;
            let missing = super::describe(key.as_ref(), value);
            panic!(
                "after {} entries: missing {missing} and {more_missing} more rows",
                self.next_index
            );
        }
    }

    /// Whether the store matches the model. Ignores the rows that describe the log, because openraft
    /// adds log entries of its own.
    pub fn matches_store(&self, store: &Store) -> bool {
        let bookkeeping = [
            Key::applied(self.group).into(),
            Key::membership(self.group).into(),
            Key::term_starts(self.group).into(),
        ]
        .map(Key::into_bytes);
        let found =
            group_rows(store, self.group).into_iter().filter(|(key, _)| !bookkeeping.contains(key));
        let mut expected: BTreeMap<_, _> =
            self.rows.0.iter().map(|(key, value)| (key.as_ref().to_vec(), value.clone())).collect();
        expected.insert(
            Key::from(Key::shard_meta(self.group)).into_bytes(),
            codec::encode(self.meta.format, &self.meta),
        );
        found.eq(expected)
    }

    pub fn assert_stored(&self, store: &Store) {
        self.assert_rows(group_rows(store, self.group));
    }
}

pub fn group_rows(store: &Store, group: GroupId) -> Vec<Row> {
    let (from, until) = Key::group_range(group);
    store.scan_state(&from, &until, usize::MAX).unwrap()
}

pub fn membership() -> Membership {
    Membership::new(vec![BTreeSet::from([1])], BTreeMap::from([(1, Member { node_id: 1 })]))
        .unwrap()
}

fn client() -> ClientId {
    "orders".parse().unwrap()
}

fn policy(attempts_max: u32) -> Policy {
    let callback = Callback::new(Protocol::Tcp, "h:1").unwrap();
    let retry = Retry {
        attempts_max,
        backoff: Backoff::Fixed,
        interval_ms: 100,
        interval_max_ms: 100,
        jitter_percent: 0,
    };
    Policy { callback, retry, dead_letter: None }
}

//! Checks the invariants between the rows of a shard. `validate` visits every row, checks it, and
//! adds it to a tally. It then compares the stored indexes and counters with that tally.

use super::*;

/// What the rows add up to, for the invariants that span many of them.
#[derive(Default)]
struct Tally {
    tasks: u64,
    indexed_tasks: u64,
    due_index: u64,
    parked: u64,
    parked_index: u64,
    dead_letters: u64,
    client_dead_letters: u64,
    stored_dead_letter_labels: BTreeSet<Key>,
    expected_dead_letter_labels: BTreeSet<Key>,
    copy_tasks: BTreeMap<ItemId, DeadLetterId>,
    pending_copies: BTreeMap<ItemId, DeadLetterId>,
    tags: u64,
    by_client: u64,
    by_tag: u64,
    labels: u64,
    by_label: u64,
    idempotency_rows: BTreeSet<(InstantMs, IdempotencyHash)>,
    idempotency_expiries: BTreeSet<(InstantMs, IdempotencyHash)>,
    policy_uses: BTreeMap<PolicyId, u64>,
    payload_uses: BTreeMap<PayloadId, u64>,
    payloads: usize,
    expected_usage: BTreeMap<Owner, UsageRow>,
    stored_usage: BTreeMap<Owner, UsageRow>,
    stored_schedules: BTreeMap<IdempotencyHash, ItemId>,
    expected_schedules: BTreeMap<IdempotencyHash, ItemId>,
    /// Each task that has a key, with the key and whether the task waits on order.
    stored_keys: BTreeSet<(ItemId, IdempotencyHash, bool)>,
    expected_keys: BTreeSet<(ItemId, IdempotencyHash, bool)>,
}

impl TestShard {
    pub(super) fn validate(&self) {
        let mut tally = Tally::default();
        for key in self.rows.0.keys() {
            self.count_row(&mut tally, key);
        }
        self.check_totals(tally);
    }

    fn count_row(&self, tally: &mut Tally, key: &Key) {
        match StateKey::parse(key.as_ref()).expect("valid row key").1 {
            StateKey::Task(table::Task { id }) => self.count_task(tally, id),
            StateKey::DeadLetter(table::DeadLetter { id }) => {
                self.count_dead_letter(tally, key, id)
            }
            StateKey::Parked(table::Parked { destination, due_ms, id }) => {
                let (_, cursor) = read_task(&self.rows, GROUP, id).unwrap().unwrap();
                let expected = (WaitState::Parked(destination.name), due_ms);
                assert_eq!((cursor.wait, cursor.due_ms), expected, "cursor of {id}");
                tally.parked_index += 1;
            }
            StateKey::ScheduleHistory(table::ScheduleHistory { name }) => {
                let has_schedule = self.rows.0.contains_key(&Key::schedule(GROUP, name));
                assert!(has_schedule, "a history should be deleted with its schedule");
                let row: rows::ScheduleHistoryRow = self.get(key).unwrap();
                for owner in row.owner.usage_owners() {
                    tally.expected_usage.entry(owner).or_default().task_bytes +=
                        row.counted_bytes();
                }
            }
            StateKey::ByClient(_) => tally.by_client += 1,
            StateKey::ByTag(_) => tally.by_tag += 1,
            StateKey::ByLabel(_) => tally.by_label += 1,
            StateKey::Idempotency(table::Idempotency { hash }) => {
                let row: IdempotencyRow = self.get(key).unwrap();
                tally.idempotency_rows.insert((row.expires_ms, hash));
                for usage_owner in row.owner.usage_owners() {
                    let usage = tally.expected_usage.entry(usage_owner).or_default();
                    usage.idempotency_key_bytes += COUNTED_ROW_BYTES as u64;
                }
            }
            // The row may list a key that has since been reused with a later expiry time.
            StateKey::IdempotencyExpiry(table::IdempotencyExpiry { expires_ms, hash: first }) => {
                let hashes: Vec<IdempotencyHash> = self.get(key).unwrap();
                assert_eq!(hashes[0], first, "an expiry row should be keyed by its first hash");
                tally
                    .idempotency_expiries
                    .extend(hashes.into_iter().map(|hash| (expires_ms, hash)));
            }
            StateKey::DueIndex(table::DueIndex { due_ms, id }) => {
                tally.due_index += 1;
                assert!(
                    due_ms >= self.meta.due_index_start.due_ms,
                    "{id} should not be due before the start of the due-time index: {:?}",
                    self.meta
                );
                assert!(
                    self.rows.0.contains_key(&Key::task(GROUP, id)),
                    "an indexed task should exist"
                );
            }
            StateKey::ClientDeadLetter(_) => tally.client_dead_letters += 1,
            StateKey::DeadLetterByLabel(_) => {
                tally.stored_dead_letter_labels.insert(key.clone());
            }
            StateKey::Schedule(table::Schedule { name }) => {
                let ScheduleRow { task: id, .. } = self.get(key).unwrap();
                tally.stored_schedules.insert(name, id);
            }
            StateKey::TaskKey(table::TaskKey { key: hash }) => {
                let TaskKeyRow { holder, predecessor } = self.get(key).unwrap();
                tally.stored_keys.insert((holder, hash, predecessor.is_some()));
                tally.stored_keys.extend(predecessor.map(|id| (id, hash, false)));
            }
            StateKey::Payload(_) => tally.payloads += 1,
            StateKey::Usage(table::Usage { owner }) => {
                let row: UsageRow = self.get(key).unwrap();
                let row = UsageRow { history_full_ms: None, postponed_until_ms: 0, ..row };
                tally.stored_usage.insert(owner, row);
            }
            StateKey::HistoryUse(table::HistoryUse { owner, .. }) => {
                let HistoryUseRow { stored, .. } = self.get(key).unwrap();
                if stored > 0 {
                    let usage = tally.expected_usage.entry(owner).or_default();
                    usage.history_bytes += stored * HISTORY_ENTRY_BYTES;
                }
            }
            other => self.check_row(key, other),
        }
    }

    /// Checks a row that counts toward no total.
    fn check_row(&self, key: &Key, parsed: StateKey) {
        match parsed {
            StateKey::ParkedExpiry(table::ParkedExpiry { expires_ms, id }) => {
                let (_, cursor) = read_task(&self.rows, GROUP, id).unwrap().unwrap();
                assert!(cursor.is_parked() && cursor.expires_ms == Some(expires_ms), "{id}");
            }
            StateKey::ChildTasks(table::ChildTasks { id: parent }) => {
                let ChildTasksRow(ids) = self.get(key).unwrap();
                assert!(!ids.is_empty(), "the child task list of {parent} should not be empty");
                for id in ids {
                    let (task, _) =
                        read_task(&self.rows, GROUP, id).unwrap().expect("the child should exist");
                    let is_child = task.parent_task() == Some(parent);
                    assert!(
                        is_child,
                        "{id} is listed under {parent}, so it should be its child: {task:?}"
                    );
                }
            }
            StateKey::History(_)
            | StateKey::HistoryByTag(_)
            | StateKey::CalendarUser(_)
            | StateKey::Review(_) => {}
            StateKey::Cursor(table::Cursor { id }) => {
                let (task, cursor) =
                    read_task(&self.rows, GROUP, id).unwrap().expect("the task should exist");
                assert_ne!(cursor, first_cursor(&task), "the initial cursor must not be stored");
            }
            StateKey::Policy(table::Policy { id }) => {
                let row: PolicyRow = self.get(key).unwrap();
                assert_eq!(
                    row.policy.id(),
                    id,
                    "a policy should be stored under its hash: {row:?}"
                );
            }
            StateKey::FinishedTaskKey(_) => {}
            StateKey::Sender(_) => {
                let row: SenderRow = self.get(key).unwrap();
                let numbers: Vec<u64> = row.stored.iter().map(|entry| entry.number).collect();
                let are_unacknowledged =
                    numbers.first().is_none_or(|first| *first >= row.acknowledged_below);
                assert!(
                    numbers.is_sorted() && are_unacknowledged,
                    "numbers must be sorted and unacknowledged: {row:?}"
                );
            }
            StateKey::Owned(_)
            | StateKey::Erasing(_)
            | StateKey::Import(_)
            | StateKey::Changes(_)
            | StateKey::PayloadUses(_) => {}
            other => panic!("unexpected row in a shard: {other:?}"),
        }
    }

    fn count_task(&self, tally: &mut Tally, id: ItemId) {
        tally.tasks += 1;
        let (task, cursor) = read_task(&self.rows, GROUP, id).unwrap().unwrap();
        *tally.policy_uses.entry(task.policy).or_default() += 1;
        let policy = read_policy(&self.rows, GROUP, &task).unwrap().unwrap();
        assert_eq!(task.policy_bytes, policy.bytes(), "policy size of {id}");
        for usage_owner in task.owner.usage_owners() {
            let usage = tally.expected_usage.entry(usage_owner).or_default();
            usage.tasks += 1;
            usage.task_bytes += task.counted_bytes() as u64;
        }
        if let TaskKind::Copy(copy) = &task.kind {
            tally.copy_tasks.insert(id, copy.dead_letter_id);
        }
        if let Some(schedule) = task.schedule {
            let same_name_task = tally.expected_schedules.insert(schedule.name, id);
            assert_eq!(same_name_task, None, "the schedule name of {id} should be unique");
        }
        if let Some(hash) = task.tags.as_ref().and_then(|tags| tags.key_hash(task.owner)) {
            tally.expected_keys.insert((id, hash, cursor.waits_on_order));
        }
        self.count_payload(tally, &task.payload);
        let row: DueIndexRow = self
            .get(&Key::due_index(GROUP, cursor.due_ms, id))
            .expect("the task should be in the due-time index");
        let index_entry = (row.occurrence, row.attempt, row.recurring);
        let expected = (cursor.occurrence, cursor.attempt, task.is_recurring());
        assert_eq!(
            index_entry, expected,
            "due-time index entry of {id} should match its cursor and task"
        );
        assert_eq!(row.lacks_timer, !cursor.has_timer(), "index entry of {id}");
        tally.parked += u64::from(cursor.is_parked());
        let client_index_key = Key::by_client(GROUP, task.owner, cursor.due_ms, id);
        let client_entry = task.kind.is_indexed_by_client().then_some(row);
        assert_eq!(
            self.get::<DueIndexRow>(&client_index_key),
            client_entry,
            "the client index should match the due-time index"
        );
        tally.indexed_tasks += u64::from(client_entry.is_some());
        for key in labels::tag_keys(GROUP, id, &task) {
            assert!(self.rows.0.contains_key(&key), "{id} should be in the tag index: {task:?}");
            tally.tags += 1;
        }
        let own_tags = task.tags.iter().filter(|_| !task.kind.is_internal());
        for (name, value) in own_tags.flat_map(Tags::labels) {
            let label = format!("{name}={value}");
            let label_key = Key::by_label(GROUP, task.owner, &label, cursor.due_ms, id);
            assert_eq!(
                self.get::<DueIndexRow>(&label_key),
                Some(row),
                "label index entry of {id} for {label}"
            );
            tally.labels += 1;
        }
        let due_ms = timing_of(&task, &cursor)
            .map_or(occurrence_due(&task, cursor.occurrence), TimetableCursor::start_ms);
        assert!(
            cursor.due_ms >= due_ms,
            "cursor of {id} should not be before its due time {due_ms}: {cursor:?}"
        );
        if let TaskKind::ChildTask { due_ms, .. } = task.kind {
            assert!(
                task.first_due_ms >= due_ms,
                "the child task should not be due before {due_ms}: {task:?}"
            );
        }
        let (parent_id, _) = delivered_as(id, &task, cursor.occurrence);
        assert_eq!(
            id.slot(),
            parent_id.slot(),
            "{id} must be in the same slot as its parent {parent_id}"
        );
    }

    fn count_dead_letter(&self, tally: &mut Tally, key: &Key, dead_letter_id: DeadLetterId) {
        let row: DeadLetterRow = self.get(key).unwrap();
        let client_key = Key::client_dead_letter(GROUP, row.owner, dead_letter_id);
        assert!(
            self.rows.0.contains_key(&client_key),
            "the dead letter should be in its client's index: {row:?}"
        );
        let row_tags = row.tags.clone().unwrap_or_default();
        let key_label = row_tags.key.clone().map(|key| (String::new(), key));
        for (name, value) in row_tags.labels().iter().chain(&key_label) {
            let label_key = Key::dead_letter_by_label(
                GROUP,
                row.owner.namespace,
                row.is_job,
                &format!("{name}={value}"),
                dead_letter_id,
            );
            tally.expected_dead_letter_labels.insert(label_key.into());
        }
        self.count_payload(tally, &row.payload);
        for usage_owner in row.owner.usage_owners() {
            let usage = tally.expected_usage.entry(usage_owner).or_default();
            usage.dead_letters += 1;
            usage.dead_letter_bytes += row.counted_bytes;
            if row.has_pending_copy() {
                usage.pending_copies += 1;
                usage.pending_copy_bytes += row.counted_bytes;
            }
        }
        if let CopyState::InProgress(id) = row.copy {
            tally.pending_copies.insert(id, dead_letter_id);
        }
        tally.dead_letters += 1;
    }

    fn count_payload(&self, tally: &mut Tally, payload: &Payload) {
        if let Payload::Separate { id, bytes } = payload {
            let row: PayloadRow =
                self.get(&Key::payload(GROUP, *id)).expect("a referenced payload should exist");
            assert_eq!(row.0.len() as u64, *bytes, "size of {id:?} should match its reference");
            *tally.payload_uses.entry(*id).or_default() += 1;
        }
    }

    fn check_totals(&self, tally: Tally) {
        for (id, tasks) in tally.policy_uses {
            let stored_count = self.get::<PolicyRow>(&Key::policy(GROUP, id)).map(|row| row.tasks);
            assert_eq!(stored_count, Some(tasks), "reference count of policy {id:?}");
        }
        assert_eq!(
            tally.stored_schedules, tally.expected_schedules,
            "schedule rows should match task rows"
        );
        assert_eq!(
            tally.copy_tasks, tally.pending_copies,
            "each pending copy should have exactly one task"
        );
        assert_eq!(tally.stored_keys, tally.expected_keys, "task key rows should match task rows");
        assert_eq!(
            tally.stored_dead_letter_labels, tally.expected_dead_letter_labels,
            "dead letter labels"
        );
        assert_eq!(tally.stored_usage, tally.expected_usage, "usage per client and namespace");
        assert_eq!(tally.payload_uses.len(), tally.payloads, "every payload should be referenced");
        for (id, rows) in tally.payload_uses {
            let stored_count =
                self.get(&Key::payload_uses(GROUP, id)).map_or(1, |PayloadUsesRow(rows)| rows);
            assert_eq!(stored_count, rows, "reference count of {id:?}");
        }
        let stored_counts = (self.meta.pending, self.meta.dead_letters);
        assert_eq!(
            stored_counts,
            (tally.tasks, tally.dead_letters),
            "task and dead letter counters should match the rows"
        );
        assert_eq!(
            tally.client_dead_letters, tally.dead_letters,
            "each dead letter should have one client index entry"
        );
        assert_eq!(
            (tally.due_index, tally.by_client),
            (tally.tasks, tally.indexed_tasks),
            "each task should be indexed exactly once"
        );
        assert_eq!(
            (tally.parked_index, self.meta.parked),
            (tally.parked, tally.parked),
            "parked tasks"
        );
        assert_eq!(tally.by_tag, tally.tags, "every tag index entry should belong to a task");
        assert_eq!(tally.by_label, tally.labels, "every label index entry should belong to a task");
        assert!(
            tally.idempotency_rows.is_subset(&tally.idempotency_expiries),
            "every idempotency key must be in the expiry index, or it is never pruned"
        );
    }
}

//! Groups the operations and deliveries of a history by task, for use by the checkers.
//!
//! A task is identified by its [`Token`], the number that the workload puts in its payload. All
//! registrations with the same idempotency key belong to one task. A task's operations and
//! deliveries are kept in history order.

use std::collections::HashMap;

use boomerang_core::{Fence, Missed};

use super::Limits;
use super::clocks::ClockSkew;
use crate::history::{
    Call, CallResult, Completion, Delivery, Due, EventType, FIRST_VERSION, FaultStage, FinalState,
    FinalTask, History, ItemId, Operation, Registration, Token,
};

/// How long a fault may have been active before its event in the history. The harness records a
/// fault only after injecting it.
pub(super) const FAULT_ONSET_US: u64 = 2_000_000;

pub(super) struct TaskIndex<'h> {
    pub history: &'h History,
    pub all: Vec<TaskHistory<'h>>,
    /// The `List` operations, each with the client whose tasks were listed.
    pub lists: Vec<(&'h str, Operation<'h>)>,
    /// Number of task operations. Excludes job, timetable and workflow operations.
    pub operations: u64,
    pub healed_us: Option<u64>,
    /// Time of the first fault's start event. `None` if there is none.
    pub first_fault_us: Option<u64>,
    pub clock_skew: ClockSkew,
    /// Time of the last event.
    pub end_us: u64,
    /// Whether the history includes the final task states read from the cluster.
    pub has_final_states: bool,
    by_token: HashMap<Token, usize>,
    by_id: HashMap<&'h str, usize>,
}

#[derive(Default)]
pub(super) struct TaskHistory<'h> {
    pub registrations: Vec<(&'h Registration, Operation<'h>)>,
    pub cancels: Vec<Operation<'h>>,
    pub edits: Vec<Edit<'h>>,
    pub pause: Option<Operation<'h>>,
    /// The resume request and its retries.
    pub resumes: Vec<Operation<'h>>,
    pub gets: Vec<Operation<'h>>,
    /// Deliveries in arrival order, excluding dead-letter copies.
    pub deliveries: Vec<Arrival<'h>>,
    /// Deliveries to the dead-letter URL.
    pub dead_letter_copies: Vec<Arrival<'h>>,
    /// Records of this task at the end of the test run, each with its event index and time.
    pub final_states: Vec<(u64, u64, &'h FinalTask)>,
}

#[derive(Clone, Copy)]
pub(super) struct Arrival<'h> {
    pub index: u64,
    pub at_us: u64,
    pub delivery: &'h Delivery,
}

impl Arrival<'_> {
    /// The occurrence and attempt number.
    pub fn cursor(&self) -> (u64, u32) {
        (self.delivery.occurrence, self.delivery.attempt)
    }

    pub fn fence(&self) -> Fence {
        self.delivery.fence
    }
}

#[derive(Clone, Copy)]
pub(super) struct Edit<'h> {
    pub operation: Operation<'h>,
    pub version: u32,
    /// The requested due time.
    pub due_ms: u64,
    /// The version number that a conditional edit expects.
    pub expected: Option<u64>,
}

impl Edit<'_> {
    /// The new due time, if the edit was acknowledged.
    pub fn acknowledged_due_ms(&self) -> Option<u64> {
        match self.operation.result() {
            Some(CallResult::Edited { due_ms }) => Some(*due_ms),
            _ => None,
        }
    }

    /// Whether the edit was acknowledged or its outcome is unknown.
    pub fn maybe_applied(&self) -> bool {
        self.acknowledged_due_ms().is_some() || is_indeterminate(&self.operation)
    }
}

/// An acknowledged registration.
#[derive(Clone, Copy)]
pub(super) struct Acknowledged<'h> {
    pub task: &'h ItemId,
    pub due_ms: u64,
    pub operation: Operation<'h>,
    pub at_us: u64,
    pub index: u64,
}

/// The first due time of one version of a task. The registration creates the first version, and
/// each edit creates a new one. The due times of later occurrences are computed from this time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BaseDueTime {
    At(u64),
    /// No registration was acknowledged, and the due time cannot be derived from the requests:
    /// either it was given as a relative delay, or several requests may have created the task.
    Unknown,
    /// No operation can have created this version.
    Never,
}

fn first_fault_us(history: &History) -> Option<u64> {
    let is_fault_start = |kind: &EventType| matches!(kind, EventType::Fault(note) if note.stage == FaultStage::Begin);
    history.events.iter().find(|event| is_fault_start(&event.kind)).map(|event| event.at_us)
}

/// Whether the outcome of the operation is unknown.
pub(super) fn is_indeterminate(operation: &Operation<'_>) -> bool {
    matches!(operation.end, None | Some((Completion::Unknown(_), ..)))
}

/// Whether the cancellation succeeded or its outcome is unknown.
pub(super) fn may_have_cancelled(cancel: &Operation<'_>) -> bool {
    is_indeterminate(cancel) || has_cancelled(cancel)
}

pub(super) fn has_cancelled(cancel: &Operation<'_>) -> bool {
    matches!(cancel.result(), Some(CallResult::Cancelled | CallResult::CancelledTooLate { .. }))
}

impl<'h> TaskIndex<'h> {
    pub fn from_history(history: &'h History) -> Self {
        let first_fault_us = first_fault_us(history);
        // A history without faults counts as healed from the start.
        let fault_free = first_fault_us.is_none().then_some(0);
        let mut tasks = Self {
            history,
            all: Vec::new(),
            lists: Vec::new(),
            operations: 0,
            healed_us: history.healed_us().or(fault_free),
            first_fault_us,
            clock_skew: ClockSkew::from_history(history),
            end_us: history.events.last().map_or(0, |event| event.at_us),
            has_final_states: false,
            by_token: HashMap::new(),
            by_id: HashMap::new(),
        };
        let mut operations = history.operations();
        operations.retain(|operation| !matches!(operation.call, Call::Job(_) | Call::Flow(_)));
        tasks.operations = operations.len() as u64;
        tasks.add_registrations(&operations);
        for operation in &operations {
            tasks.add_operation(*operation);
        }
        for (index, at_us, delivery) in history.deliveries() {
            let arrival = Arrival { index, at_us, delivery };
            let position = tasks.position_or_insert(delivery.token);
            let task = &mut tasks.all[position];
            if delivery.dead_letter {
                task.dead_letter_copies.push(arrival)
            } else {
                task.deliveries.push(arrival)
            }
            tasks.by_id.entry(&delivery.task).or_insert(position);
        }
        tasks.add_final_states();
        tasks
    }

    /// Returns the position in `all` of the task with this ID.
    pub fn by_id(&self, id: &str) -> Option<usize> {
        self.by_id.get(id).copied()
    }

    /// Number of deliveries, excluding dead-letter copies.
    pub fn deliveries(&self) -> u64 {
        self.all.iter().map(|task| task.deliveries.len() as u64).sum()
    }

    /// The time by which the cluster must have recovered from all faults. `None` if the faults were
    /// never healed.
    pub fn recovered_us(&self, recovery_us: u64) -> Option<u64> {
        self.healed_us.map(|healed_us| healed_us.saturating_add(recovery_us))
    }

    /// The end of the fault-free period at the start of the test run. `u64::MAX` if there were no
    /// faults.
    pub fn fault_free_until_us(&self) -> u64 {
        self.first_fault_us.map_or(u64::MAX, |fault_us| fault_us.saturating_sub(FAULT_ONSET_US))
    }

    /// Whether the task was pending at the end of the test run, with a due time still in the
    /// future.
    pub fn is_pending_in_future(&self, task: &TaskHistory<'_>) -> bool {
        task.final_states.iter().any(|(_, at_us, final_task)| match final_task.state {
            FinalState::Pending { due_ms, .. } => self.history.since_start_us(due_ms) > *at_us,
            FinalState::DeadLetter { .. } => false,
        })
    }

    /// Index of the earliest event at which the task may have ended without a cancel. `None` if
    /// only a cancel can end the task.
    pub fn settled_from(&self, task: &TaskHistory<'_>, limits: &Limits) -> Option<u64> {
        let request = task.first_registration()?;
        let last_occurrence = match (request.every_ms, request.count) {
            (None, _) => 0,
            (Some(_), count) => count?.saturating_sub(1),
        };
        // The deliveries do not show when the task ended in two cases. If it becomes a dead letter,
        // all its attempts may have been lost before they reached the receiver. If it is recurring
        // and was edited or paused, its last occurrence may have been moved or skipped.
        let may_end_any_time = if task.every_ms().is_none() {
            task.may_be_dead_letter()
        } else {
            !task.edits.is_empty() || task.pause.is_some()
        };
        if may_end_any_time || task.is_dead_letter(last_occurrence) {
            return Some(0);
        }
        let accepted_arrivals = task.deliveries.iter().filter(|candidate| {
            candidate.delivery.accepted && candidate.delivery.occurrence == last_occurrence
        });
        let accepted_index = accepted_arrivals.map(|arrival| arrival.index).next();
        // With `Missed::Skip`, the last occurrence may be skipped, so the task may end without a
        // delivery as soon as that occurrence is due.
        let skipped_index =
            request.every_ms.filter(|_| request.missed == Missed::Skip).map(|every_ms| {
                let BaseDueTime::At(first_ms) = task.first_base() else { return 0 };
                let last_due_us = self.history.since_start_us(
                    first_ms.saturating_add(last_occurrence.saturating_mul(every_ms)),
                );
                let from_us = last_due_us
                    .saturating_sub(self.clock_skew.early_before_us(limits, last_due_us));
                self.history.events.partition_point(|event| event.at_us < from_us) as u64
            });
        accepted_index.into_iter().chain(skipped_index).min()
    }

    /// Adds the registrations. This must run before other events are added, because only
    /// registrations reveal which tokens belong to the same task.
    fn add_registrations(&mut self, operations: &[Operation<'h>]) {
        let mut by_key: HashMap<(&str, &str), usize> = HashMap::new();
        for operation in operations {
            let Call::Create(registration) = operation.call else { continue };
            let position = match &registration.key {
                None => self.position_or_insert(registration.token),
                Some(key) => {
                    let known_position =
                        by_key.get(&(registration.client.as_str(), key.as_str())).copied();
                    let position = known_position
                        .unwrap_or_else(|| self.position_or_insert(registration.token));
                    by_key.insert((&registration.client, key), position);
                    self.by_token.insert(registration.token, position);
                    position
                }
            };
            self.all[position].registrations.push((registration, *operation));
            if let Some(CallResult::Created { task, .. }) = operation.result() {
                self.by_id.entry(task).or_insert(position);
            }
        }
    }

    fn add_operation(&mut self, operation: Operation<'h>) {
        match operation.call {
            Call::Create(_) | Call::Job(_) | Call::Flow(_) => {}
            Call::Cancel { token, .. } => {
                let position = self.position_or_insert(*token);
                self.all[position].cancels.push(operation);
            }
            Call::Edit { token, due_ms, version, expected, .. } => {
                let position = self.position_or_insert(*token);
                self.all[position].edits.push(Edit {
                    operation,
                    version: *version,
                    due_ms: *due_ms,
                    expected: *expected,
                });
            }
            Call::Pause { token, .. } => {
                let position = self.position_or_insert(*token);
                self.all[position].pause = Some(operation);
            }
            Call::Resume { token, .. } => {
                let position = self.position_or_insert(*token);
                self.all[position].resumes.push(operation);
            }
            Call::Get { token, .. } => {
                let position = self.position_or_insert(*token);
                self.all[position].gets.push(operation);
            }
            Call::List { client } => self.lists.push((client, operation)),
        }
    }

    fn add_final_states(&mut self) {
        for (index, event) in (0..).zip(&self.history.events) {
            let EventType::Left(final_task) = &event.kind else { continue };
            self.has_final_states = true;
            let known_position =
                final_task.token.and_then(|token| self.by_token.get(&token).copied());
            if let Some(position) = known_position.or_else(|| self.by_id(&final_task.task)) {
                self.all[position].final_states.push((index, event.at_us, final_task));
            }
        }
    }

    fn position_or_insert(&mut self, token: Token) -> usize {
        *self.by_token.entry(token).or_insert_with(|| {
            self.all.push(TaskHistory::default());
            self.all.len() - 1
        })
    }
}

impl<'h> TaskHistory<'h> {
    /// The earliest registration request. `None` if the task was never registered.
    pub fn first_registration(&self) -> Option<&'h Registration> {
        self.registrations.first().map(|(registration, _)| *registration)
    }

    pub fn every_ms(&self) -> Option<u64> {
        self.first_registration().and_then(|request| request.every_ms)
    }

    /// The earliest response that acknowledged the task.
    pub fn acknowledged(&self) -> Option<Acknowledged<'h>> {
        let acknowledgements = self.registrations.iter().filter_map(|(_, operation)| {
            match (operation.result(), operation.end) {
                (Some(CallResult::Created { task, due_ms, .. }), Some((_, at_us, index))) => {
                    Some(Acknowledged {
                        task,
                        due_ms: *due_ms,
                        operation: *operation,
                        at_us,
                        index,
                    })
                }
                _ => None,
            }
        });
        acknowledgements.min_by_key(|acknowledged| acknowledged.index)
    }

    /// Describes the task in violation messages.
    pub fn name(&self) -> String {
        let id = self.acknowledged().map(|acknowledged| acknowledged.task);
        let id = id.or_else(|| self.deliveries.first().map(|arrival| &arrival.delivery.task));
        let token = self.first_registration().map(|request| request.token);
        let token = token.or_else(|| self.deliveries.first().map(|arrival| arrival.delivery.token));
        let workload =
            self.first_registration().map_or("unregistered", |request| request.load.as_str());
        match (token, id) {
            (Some(token), Some(id)) => format!("{workload} task {token} ({id})"),
            (Some(token), None) => format!("{workload} task {token}"),
            (None, _) => "an unregistered task".to_owned(),
        }
    }

    /// The first due time of the given payload version.
    pub fn base(&self, version: u32) -> BaseDueTime {
        if version == FIRST_VERSION {
            return self.first_base();
        }
        match self.edits.iter().find(|edit| edit.version == version && edit.maybe_applied()) {
            Some(edit) => BaseDueTime::At(edit.acknowledged_due_ms().unwrap_or(edit.due_ms)),
            None => BaseDueTime::Never,
        }
    }

    fn first_base(&self) -> BaseDueTime {
        if let Some(acknowledged) = self.acknowledged() {
            return BaseDueTime::At(acknowledged.due_ms);
        }
        let mut indeterminate =
            self.registrations.iter().filter(|(_, operation)| is_indeterminate(operation));
        match (indeterminate.next(), indeterminate.next()) {
            (None, _) => BaseDueTime::Never,
            (Some((Registration { due: Due::At(due_ms), .. }, _)), None) => {
                BaseDueTime::At(*due_ms)
            }
            _ => BaseDueTime::Unknown,
        }
    }

    /// The latest due time that a one-shot task can have, given its registration and every edit
    /// that may have been applied. `None` if the registered due time is unknown.
    pub fn latest_due_ms(&self) -> Option<u64> {
        let BaseDueTime::At(first_due_ms) = self.first_base() else { return None };
        let edits = self.edits.iter().filter(|edit| edit.maybe_applied());
        Some(
            edits
                .map(|edit| edit.acknowledged_due_ms().unwrap_or(edit.due_ms))
                .fold(first_due_ms, u64::max),
        )
    }

    /// Whether a dead-letter copy or the final state shows that this occurrence became a dead
    /// letter.
    pub fn is_dead_letter(&self, occurrence: u64) -> bool {
        self.dead_letter_copies.iter().any(|copy| copy.delivery.occurrence == occurrence)
            || self.final_states.iter().any(
                |(.., final_task)| matches!(final_task.state, FinalState::DeadLetter { occurrence: dead, .. } if dead == occurrence),
            )
    }

    /// Whether the task became a dead letter, or its receiver is configured to reject every
    /// attempt.
    pub fn may_be_dead_letter(&self) -> bool {
        self.is_dead_letter(0)
            || self.first_registration().is_some_and(|request| request.refusals >= request.attempts)
    }

    pub fn first_accepted(&self) -> Option<&Arrival<'h>> {
        self.deliveries.iter().find(|arrival| arrival.delivery.accepted)
    }

    pub fn may_be_cancelled(&self) -> bool {
        self.cancels.iter().any(may_have_cancelled)
    }
}

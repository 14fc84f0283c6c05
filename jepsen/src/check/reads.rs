//! Checks that each task is linearizable, so that gets and lists reflect every acknowledged write.
//!
//! Each task is modeled as the state machine below. Each operation takes effect at one point
//! between its call and its completion. It must be possible to choose those points so that the
//! state machine explains every response.
//!
//! ```text
//! unregistered --register--> pending (version, due time, cursor) --cancel or settle--> ended
//!                              '--edit-->'
//! ```
//!
//! The cursor is the task's current occurrence and attempt number. Here, to settle a task is to end
//! it without a cancel. The cluster may settle a task by making it a dead letter. It may also do so
//! at any time after a receiver first accepts the task's last occurrence.
//!
//! An indeterminate write takes effect at any time after its call, or never. A list operation
//! counts as one read per task, which shows whether that task is pending. A delivery proves that
//! the task was registered, and that its cursor had reached the delivered attempt.
//!
//! The search uses the Wing and Gong algorithm with memoization. It processes calls and completions
//! in order and tracks every possible state. For each state, it also tracks which in-progress
//! operations have already been applied. When an operation completes, the search keeps only the
//! states that include its effect. If none remain, the history is not linearizable.
//!
//! Memory use depends on how many writes overlap on one task, not on the length of the history or
//! on the reads. If too many overlap, the search gives up and the task is "undecided". An undecided
//! task is reported as a violation, because the guarantee could not be verified. Workloads must
//! therefore limit their concurrent writes per task.

use std::collections::{HashMap, HashSet};

use super::tasks::{BaseDueTime, TaskHistory, TaskIndex, is_indeterminate, may_have_cancelled};
use super::{Findings, Limits, Verdict};
use crate::history::{CallResult, FIRST_VERSION, History, Operation};

/// Maximum number of states that the search may visit for one completion. Beyond this, the task is
/// undecided.
const STATES_MAX: usize = 20_000;
/// Maximum number of overlapping operations on one task, set by the width of the bitmask in
/// [`Candidate`]. Beyond this, the task is undecided.
const IN_PROGRESS_MAX: usize = 64;

/// Occurrence and attempt number.
type Cursor = (u64, u32);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    Unregistered,
    Pending {
        version: u32,
        /// `None` if the task was registered with a relative delay and the response was lost.
        due_ms: Option<u64>,
        /// Lower bound on the task's occurrence and attempt.
        cursor: Cursor,
    },
    Ended,
}

/// An input to the state machine, usually a request combined with its response.
#[derive(Debug, Clone, Copy)]
enum Input {
    Register {
        due_ms: Option<u64>,
        /// Whether the response reported a new task, not a duplicate.
        first: bool,
    },
    Cancel,
    Edit {
        version: u32,
        due_ms: u64,
    },
    EditTooLate,
    NotFound,
    Found {
        version: u32,
        due_ms: u64,
        cursor: Cursor,
    },
    Listed,
    NotListed,
    /// A delivery. It is not an operation, but it reveals the task's state like a read.
    Delivered {
        cursor: Cursor,
    },
    /// The cluster finishes the task.
    Settle,
}

/// An input and the range of events in which it must take effect.
#[derive(Debug, Clone)]
struct Transition {
    input: Input,
    /// Event index of the call.
    from: u64,
    /// Event index of the completion. `None` if the input may take effect at any later time, or
    /// never.
    to: Option<u64>,
}

/// A possible state, and a bitmask of the in-progress transitions already applied to it.
type Candidate = (State, u64);

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let guarantee = "Each task is linearizable: gets and lists reflect every acknowledged write";
    let mut findings = Findings::new("reads", guarantee);
    // For each task, the index of the event from which the cluster may have settled it.
    let settled: Vec<Option<u64>> =
        tasks.all.iter().map(|task| tasks.settled_from(task, limits)).collect();
    let for_task =
        |(task, settled): (&TaskHistory<'_>, &Option<u64>)| task_transitions(task, *settled);
    let mut transitions: Vec<Vec<Transition>> =
        tasks.all.iter().zip(&settled).map(for_task).collect();
    let unknown_ids = add_lists(&tasks, &settled, &mut transitions);
    let mut transition_count = 0;
    let mut undecided = 0;
    let mut checked = 0;
    for (task, transitions) in tasks.all.iter().zip(&transitions) {
        if task.registrations.is_empty() {
            continue;
        }
        checked += 1;
        transition_count += transitions.len() as u64;
        let due_time_varies = task.every_ms().is_some() || task.pause.is_some();
        match (Search { due_time_varies, transitions }).run() {
            Outcome::Linearizable => {}
            Outcome::Undecided => {
                undecided += 1;
                let message =
                    format!("{}: undecided, too many concurrent operations to check", task.name());
                findings.add(
                    task.registrations.iter().flat_map(|(_, operation)| operation.events()),
                    message,
                );
            }
            Outcome::Stuck(index) => {
                findings.add(evidence(transitions, index), explain(task, &transitions[index]))
            }
        }
    }
    findings.verdict(vec![
        ("operations", tasks.operations),
        ("deliveries", tasks.deliveries()),
        ("gets", tasks.all.iter().map(|task| task.gets.len() as u64).sum()),
        ("lists", tasks.lists.len() as u64),
        ("tasks", checked),
        ("moves", transition_count),
        ("unknown_ids_listed", unknown_ids),
        ("undecided", undecided),
    ])
}

/// Builds the transitions for a task's deliveries, its settlement and all its operations except
/// lists.
fn task_transitions(task: &TaskHistory<'_>, settled: Option<u64>) -> Vec<Transition> {
    let mut transitions = Vec::new();
    let due_ms = match task.base(FIRST_VERSION) {
        BaseDueTime::At(due_ms) => Some(due_ms),
        BaseDueTime::Unknown | BaseDueTime::Never => None,
    };
    for (_, operation) in &task.registrations {
        let first =
            matches!(operation.result(), Some(CallResult::Created { duplicate: false, .. }));
        add_transition(
            &mut transitions,
            operation,
            Some(Input::Register { due_ms, first }),
            |result| match result {
                CallResult::Created { .. } => Some(Input::Register { due_ms, first }),
                _ => None,
            },
        );
    }
    // A task ends once, so the first cancel without a response can stand for all the later ones.
    let unanswered = task.cancels.iter().filter(|cancel| is_indeterminate(cancel));
    let first_unanswered = unanswered.map(|cancel| cancel.call_index).min();
    for operation in &task.cancels {
        let input = (Some(operation.call_index) == first_unanswered).then_some(Input::Cancel);
        add_transition(&mut transitions, operation, input, |result| match result {
            CallResult::Cancelled | CallResult::CancelledTooLate { .. } => Some(Input::Cancel),
            CallResult::NotFound => Some(Input::NotFound),
            _ => None,
        });
    }
    for edit in &task.edits {
        let version = edit.version;
        let due_ms = edit.acknowledged_due_ms().unwrap_or(edit.due_ms);
        add_transition(
            &mut transitions,
            &edit.operation,
            Some(Input::Edit { version, due_ms }),
            |result| match result {
                CallResult::Edited { .. } => Some(Input::Edit { version, due_ms }),
                CallResult::EditTooLate { .. } => Some(Input::EditTooLate),
                CallResult::NotFound => Some(Input::NotFound),
                _ => None,
            },
        );
    }
    for operation in &task.gets {
        // A read without a response provides no information.
        add_transition(&mut transitions, operation, None, |result| match result {
            CallResult::Found { due_ms, occurrence, attempt, version } => Some(Input::Found {
                version: *version,
                due_ms: *due_ms,
                cursor: (*occurrence, *attempt),
            }),
            CallResult::NotFound => Some(Input::NotFound),
            _ => None,
        });
    }
    for arrival in &task.deliveries {
        let input = Input::Delivered { cursor: arrival.cursor() };
        let index = arrival.index;
        transitions.push(Transition { input, from: index, to: Some(index) });
    }
    transitions.extend(settled.map(|from| Transition { input: Input::Settle, from, to: None }));
    transitions
}

/// Adds the transition for an operation. If the operation has a result, `from_result` maps it to an
/// input. If its outcome is unknown, the input is `if_indeterminate`.
fn add_transition(
    transitions: &mut Vec<Transition>,
    operation: &Operation<'_>,
    if_indeterminate: Option<Input>,
    from_result: impl FnOnce(&CallResult) -> Option<Input>,
) {
    let from = operation.call_index;
    if let (Some(result), Some((.., to))) = (operation.result(), operation.end) {
        transitions.extend(from_result(result).map(|input| Transition {
            input,
            from,
            to: Some(to),
        }));
    } else if is_indeterminate(operation) {
        transitions.extend(if_indeterminate.map(|input| Transition { input, from, to: None }));
    }
}

/// A completed list operation and the tasks that it returned.
struct List {
    from: u64,
    to: u64,
    /// Positions in `TaskIndex::all`.
    returned: HashSet<usize>,
}

/// Adds the transitions implied by list results. Returns the number of listed IDs that match no
/// known task.
fn add_lists(
    tasks: &TaskIndex<'_>,
    settled: &[Option<u64>],
    transitions: &mut [Vec<Transition>],
) -> u64 {
    let mut unknown_ids = 0;
    let mut by_client: HashMap<&str, Vec<List>> = HashMap::new();
    for (client, operation) in &tasks.lists {
        let (Some(CallResult::Listed { tasks: ids }), Some((.., to))) =
            (operation.result(), operation.end)
        else {
            continue;
        };
        let from = operation.call_index;
        // Use a set, because a task may appear on two pages if its due time changed between the
        // page requests.
        let returned: HashSet<usize> = ids.iter().filter_map(|id| tasks.by_id(id)).collect();
        unknown_ids += ids.iter().filter(|id| tasks.by_id(id).is_none()).count() as u64;
        for index in &returned {
            transitions[*index].push(Transition { input: Input::Listed, from, to: Some(to) });
        }
        by_client.entry(client).or_default().push(List { from, to, returned });
    }
    let may_end_from: Vec<u64> =
        tasks.all.iter().zip(settled).map(|(task, settled)| earliest_end(task, *settled)).collect();
    for (client, lists) in by_client {
        let belongs_to_client = |index: &usize| {
            tasks.all[*index].first_registration().is_some_and(|request| request.client == client)
        };
        let client_tasks: Vec<usize> = (0..tasks.all.len()).filter(belongs_to_client).collect();
        add_absent(tasks, &client_tasks, &may_end_from, &lists, transitions);
    }
    unknown_ids
}

/// Adds a transition for each task that a list omits.
///
/// Each list is compared only with the tracked tasks. Tracking starts when a task is known to
/// exist. It stops when the task may have ended and a later list omits it. The cost therefore
/// depends on the number of pending tasks, not on the total number of tasks.
fn add_absent(
    tasks: &TaskIndex<'_>,
    client_tasks: &[usize],
    may_end_from: &[u64],
    lists: &[List],
    transitions: &mut [Vec<Transition>],
) {
    let mut known_tasks: Vec<(u64, usize)> = client_tasks
        .iter()
        .filter_map(|index| Some((known_from(&tasks.all[*index], &transitions[*index])?, *index)))
        .collect();
    known_tasks.sort_unstable();
    let mut known_tasks = known_tasks.into_iter().peekable();
    // Pairs of (index of the event from which the task may have ended, task).
    let mut tracked: Vec<(u64, usize)> = Vec::new();
    for list in lists {
        while let Some((from, index)) = known_tasks.next_if(|(from, _)| *from < list.to) {
            tracked.push((may_end_from[index].max(from), index));
        }
        tracked.retain(|(may_end_from, index)| {
            if list.returned.contains(index) || may_have_moved(&tasks.all[*index], list) {
                return true;
            }
            transitions[*index].push(Transition {
                input: Input::NotListed,
                from: list.from,
                to: Some(list.to),
            });
            list.from < *may_end_from
        });
    }
}

/// Index of the first event that proves that the task exists.
fn known_from(task: &TaskHistory<'_>, transitions: &[Transition]) -> Option<u64> {
    let observations = transitions.iter().filter(|transition| {
        matches!(transition.input, Input::Found { .. } | Input::Listed | Input::Delivered { .. })
    });
    let first_observed = observations.filter_map(|transition| transition.to).min();
    task.acknowledged()
        .map(|acknowledged| acknowledged.index)
        .into_iter()
        .chain(first_observed)
        .min()
}

/// Index of the earliest event at which the task may have ended.
fn earliest_end(task: &TaskHistory<'_>, settled: Option<u64>) -> u64 {
    let cancels = task.cancels.iter().filter(|cancel| may_have_cancelled(cancel));
    let first_cancel = cancels.map(|cancel| cancel.call_index).min();
    first_cancel.into_iter().chain(settled).min().unwrap_or(u64::MAX)
}

/// Whether an edit or a resume may have taken effect during the list operation. If so, the list may
/// omit the task: lists are paged in due-time order, and the request can move the task to a page
/// that was already read.
fn may_have_moved(task: &TaskHistory<'_>, list: &List) -> bool {
    let may_overlap = |resume: &Operation<'_>| {
        let is_earlier =
            resume.result().is_some() && resume.end.is_some_and(|(.., to)| to < list.from);
        resume.call_index < list.to && !is_earlier
    };
    if task.resumes.iter().any(may_overlap) {
        return true;
    }
    task.edits.iter().filter(|edit| edit.maybe_applied()).any(|edit| {
        let ack_index =
            edit.operation.end.filter(|_| edit.acknowledged_due_ms().is_some()).map(|(.., to)| to);
        edit.operation.call_index < list.to
            && ack_index.is_none_or(|ack_index| ack_index > list.from)
    })
}

enum Outcome {
    Linearizable,
    Undecided,
    /// No valid order includes the transition with this index.
    Stuck(usize),
}

struct Search<'m> {
    /// Whether the due time can change without an edit: the task recurs or was paused.
    due_time_varies: bool,
    transitions: &'m [Transition],
}

impl Search<'_> {
    fn run(&self) -> Outcome {
        let mut candidates: HashSet<Candidate> = HashSet::from([(State::Unregistered, 0)]);
        // In-progress transitions, indexed by their bit in the mask.
        let mut in_progress: [Option<usize>; IN_PROGRESS_MAX] = [None; IN_PROGRESS_MAX];
        for (_, is_end, index) in self.edges() {
            if !is_end {
                let Some(free_bit) = in_progress.iter().position(Option::is_none) else {
                    return Outcome::Undecided;
                };
                in_progress[free_bit] = Some(index);
                continue;
            }
            let Some(bit) = in_progress.iter().position(|entry| *entry == Some(index)) else {
                continue;
            };
            match self.linearize(candidates, &in_progress, 1 << bit) {
                None => return Outcome::Undecided,
                Some(remaining) if remaining.is_empty() => return Outcome::Stuck(index),
                Some(remaining) => candidates = remaining,
            }
            in_progress[bit] = None;
        }
        Outcome::Linearizable
    }

    /// All calls and completions in history order, as (event index, is completion, transition
    /// index).
    fn edges(&self) -> Vec<(u64, bool, usize)> {
        let mut edges: Vec<(u64, bool, usize)> = Vec::with_capacity(self.transitions.len() * 2);
        for (index, transition) in self.transitions.iter().enumerate() {
            edges.push((transition.from, false, index));
            edges.extend(transition.to.map(|to| (to, true, index)));
        }
        edges.sort_unstable();
        edges
    }

    /// Applies in-progress transitions to the candidates in every valid order, until the completing
    /// transition (`target_bit`) has been applied. Returns the resulting candidates with that bit
    /// cleared for reuse. `None` if there are too many states.
    fn linearize(
        &self,
        candidates: HashSet<Candidate>,
        in_progress: &[Option<usize>; IN_PROGRESS_MAX],
        target_bit: u64,
    ) -> Option<HashSet<Candidate>> {
        let mut remaining = HashSet::new();
        let mut stack: Vec<Candidate> = candidates.iter().copied().collect();
        let mut visited = candidates;
        while let Some((state, applied)) = stack.pop() {
            let applied = applied | self.satisfied_reads(state, in_progress);
            if applied & target_bit != 0 {
                remaining.insert((state, applied & !target_bit));
                continue;
            }
            for (bit, index) in in_progress
                .iter()
                .enumerate()
                .filter_map(|(bit, index)| Some((1 << bit, (*index)?)))
            {
                if applied & bit != 0 {
                    continue;
                }
                let Some(after) = self.apply(state, &self.transitions[index]) else { continue };
                let next = (after, applied | bit);
                if visited.insert(next) {
                    stack.push(next);
                }
            }
            if visited.len() > STATES_MAX {
                return None;
            }
        }
        Some(remaining)
    }

    /// The bits of the in-progress reads that `state` explains. Applying them at once rules out no
    /// order of the other transitions, and saves the search from trying every subset of them.
    fn satisfied_reads(&self, state: State, in_progress: &[Option<usize>; IN_PROGRESS_MAX]) -> u64 {
        let is_satisfied = |index: usize| {
            let input = self.transitions[index].input;
            !matches!(input, Input::Edit { .. }) && self.next_state(state, input) == Some(state)
        };
        let bits = (0..IN_PROGRESS_MAX).filter(|bit| in_progress[*bit].is_some_and(is_satisfied));
        bits.map(|bit| 1 << bit).sum()
    }

    /// Applies a transition. Returns `None` if the transition is invalid in this state. Also
    /// returns `None` if it is optional (has no completion) and would change nothing, which keeps
    /// the search small.
    fn apply(&self, state: State, transition: &Transition) -> Option<State> {
        let after = self.next_state(state, transition.input)?;
        (transition.to.is_some() || after != state).then_some(after)
    }

    fn next_state(&self, state: State, input: Input) -> Option<State> {
        match (input, state) {
            (Input::Register { due_ms, .. }, State::Unregistered) => {
                Some(State::Pending { version: FIRST_VERSION, due_ms, cursor: (0, 1) })
            }
            (Input::Register { first, .. }, _) => (!first).then_some(state),
            (Input::Cancel | Input::Settle, State::Pending { .. }) => Some(State::Ended),
            (Input::Edit { version, due_ms }, State::Pending { cursor, .. }) => {
                Some(State::Pending { version, due_ms: Some(due_ms), cursor })
            }
            (Input::EditTooLate | Input::Listed, State::Pending { .. }) => Some(state),
            (Input::NotFound | Input::NotListed, State::Unregistered | State::Ended) => Some(state),
            (Input::Found { version, due_ms, cursor }, State::Pending { .. }) => {
                self.found(state, version, due_ms, cursor)
            }
            (Input::Delivered { cursor }, State::Pending { version, due_ms, cursor: before }) => {
                Some(State::Pending { version, due_ms, cursor: before.max(cursor) })
            }
            (Input::Delivered { .. }, State::Ended) => Some(state),
            _ => None,
        }
    }

    /// Applies a get that found the task. The due time is compared only for the first attempt of a
    /// one-shot task, because retries and later occurrences have their own due times. The `early`
    /// checker verifies the due times in deliveries.
    fn found(&self, state: State, version: u32, found_ms: u64, cursor: Cursor) -> Option<State> {
        let State::Pending { version: current, due_ms, cursor: before } = state else {
            return None;
        };
        let (_, attempt) = cursor;
        let has_own_due_time = self.due_time_varies || attempt > 1;
        let same_due = has_own_due_time || due_ms.is_none_or(|due_ms| due_ms == found_ms);
        let due_ms = if has_own_due_time { due_ms } else { Some(found_ms) };
        (version == current && same_due && cursor >= before).then_some(State::Pending {
            version,
            due_ms,
            cursor,
        })
    }
}

/// Selects the events to report: those of the failing transition and of the transitions just before
/// it.
fn evidence(transitions: &[Transition], stuck: usize) -> Vec<u64> {
    const CONTEXT_MAX: usize = 12;
    let end = transitions[stuck].to.unwrap_or(u64::MAX);
    let mut preceding: Vec<&Transition> =
        transitions.iter().filter(|transition| transition.from < end).collect();
    preceding.sort_by_key(|transition| transition.from);
    let mut events: Vec<u64> = preceding
        .iter()
        .rev()
        .take(CONTEXT_MAX)
        .flat_map(|transition| [Some(transition.from), transition.to])
        .flatten()
        .collect();
    events.extend([Some(transitions[stuck].from), transitions[stuck].to].into_iter().flatten());
    // Include the first acknowledgement of the task's registration, because most invalid responses
    // contradict it.
    events.extend(
        preceding
            .iter()
            .filter(|transition| matches!(transition.input, Input::Register { .. }))
            .filter_map(|transition| transition.to)
            .min(),
    );
    events.sort_unstable();
    events.dedup();
    events
}

fn explain(task: &TaskHistory<'_>, stuck: &Transition) -> String {
    let observation = match stuck.input {
        Input::Register { first: true, .. } => "it was registered for the first time".to_owned(),
        Input::Register { .. } => "it was registered".to_owned(),
        Input::Cancel => "it was cancelled".to_owned(),
        Input::Edit { version, .. } => format!("it was edited to version {version}"),
        Input::EditTooLate => "an edit was too late".to_owned(),
        Input::NotFound => "it was not found".to_owned(),
        Input::Found { version, due_ms, cursor: (occurrence, attempt) } => {
            format!(
                "it was found in version {version}, due at {due_ms}, at occurrence {occurrence}, \
                 attempt {attempt}"
            )
        }
        Input::Listed => "a list includes it".to_owned(),
        Input::NotListed => "a list omits it".to_owned(),
        Input::Delivered { .. } => "it was delivered".to_owned(),
        Input::Settle => "it was settled".to_owned(),
    };
    format!("{}: {observation}, which no order of its operations explains", task.name())
}

#[cfg(test)]
mod tests {
    use boomerang_core::Missed;

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::{Completion, Delivery, FinalState, Registration};

    fn one_shot_task() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 1_000))
    }

    fn not_found() -> Completion {
        Completion::Ok(CallResult::NotFound)
    }

    fn cancelled() -> Completion {
        Completion::Ok(CallResult::Cancelled)
    }

    fn edited(due_at: u64) -> Completion {
        Completion::Ok(CallResult::Edited { due_ms: due(due_at) })
    }

    #[test]
    fn pending_task_is_found_and_listed() {
        let verdict = one_shot_task()
            .get(10, 20, 1, found(1_000, 1))
            .list(30, 40, listed(&[1]))
            .delivered(1_000, delivery(1, 1_000))
            .get(1_001, 1_002, 1, found(1_000, 1))
            .get(1_010, 1_020, 1, not_found())
            .list(1_030, 1_040, listed(&[]))
            .passes(check);
        for count in [("tasks", 1), ("gets", 3), ("lists", 2), ("undecided", 0)] {
            assert!(verdict.counts.contains(&count), "{:?}", verdict.counts);
        }
    }

    #[test]
    fn detects_missing_acknowledged_task() {
        one_shot_task().get(10, 20, 1, not_found()).fails(check, "it was not found");
        one_shot_task().list(10, 20, listed(&[])).fails(check, "a list omits it");
        // A rejected delivery does not end the task.
        let rejected = Delivery { accepted: false, ..delivery(1, 1_000) };
        one_shot_task()
            .delivered(1_000, rejected.clone())
            .get(1_010, 1_020, 1, not_found())
            .fails(check, "it was not found");
        let dead = FinalState::DeadLetter { occurrence: 0, attempts: 1 };
        let dead_lettered =
            one_shot_task().delivered(1_000, rejected).get(1_010, 1_020, 1, not_found());
        dead_lettered.final_task(2_000, 1, dead).passes(check);
    }

    #[test]
    fn read_during_registration_may_see_either_state() {
        let history =
            || HistoryBuilder::new().register(0, 100, one_shot(1, 1_000), registered(1, 1_000));
        history().get(10, 20, 1, not_found()).get(30, 40, 1, found(1_000, 1)).passes(check);
        history().list(10, 20, listed(&[])).list(30, 40, listed(&[1])).passes(check);
        history()
            .get(10, 20, 1, found(1_000, 1))
            .get(30, 40, 1, not_found())
            .fails(check, "it was not found");
        history()
            .list(10, 20, listed(&[1]))
            .list(30, 40, listed(&[]))
            .fails(check, "a list omits it");
    }

    #[test]
    fn indeterminate_registration_must_be_seen_consistently() {
        let history = || HistoryBuilder::new().register(0, 5, one_shot(1, 1_000), unknown());
        history().get(10, 20, 1, not_found()).get(30, 40, 1, found(1_000, 1)).passes(check);
        history().get(10, 20, 1, not_found()).list(30, 40, listed(&[])).passes(check);
        history()
            .get(10, 20, 1, found(1_000, 1))
            .get(30, 40, 1, not_found())
            .fails(check, "it was not found");
        // A delivery proves that the task was registered.
        let rejected = Delivery { accepted: false, ..delivery(1, 1_000) };
        history()
            .delivered(1_000, rejected)
            .get(1_010, 1_020, 1, not_found())
            .fails(check, "it was not found");
    }

    #[test]
    fn failed_registration_creates_no_task() {
        let history = || HistoryBuilder::new().register(0, 5, one_shot(1, 1_000), failed());
        history().get(10, 20, 1, not_found()).passes(check);
        history().get(10, 20, 1, found(1_000, 1)).fails(check, "it was found");
    }

    #[test]
    fn cancelled_task_is_not_visible() {
        one_shot_task()
            .cancel(10, 20, 1, cancelled())
            .get(30, 40, 1, not_found())
            .list(50, 60, listed(&[]))
            .passes(check);
        one_shot_task()
            .cancel(10, 20, 1, cancelled())
            .get(30, 40, 1, found(1_000, 1))
            .fails(check, "it was found");
        one_shot_task()
            .cancel(10, 20, 1, cancelled())
            .list(30, 40, listed(&[1]))
            .fails(check, "a list includes it");
        one_shot_task()
            .cancel(10, 20, 1, cancelled())
            .edit(30, 40, 1, 2_000, 2, edited(2_000))
            .fails(check, "it was edited");
        // While the cancel is in progress, the task may still be visible. Once it has disappeared,
        // it must not reappear.
        let slow = || one_shot_task().cancel(10, 100, 1, cancelled());
        slow().get(20, 30, 1, found(1_000, 1)).get(40, 50, 1, not_found()).passes(check);
        slow()
            .get(20, 30, 1, not_found())
            .get(40, 50, 1, found(1_000, 1))
            .fails(check, "it was found");
    }

    #[test]
    fn indeterminate_cancel_cannot_be_undone() {
        let indeterminate = || one_shot_task().cancel(10, 20, 1, unknown());
        indeterminate().get(30, 40, 1, found(1_000, 1)).get(50, 60, 1, not_found()).passes(check);
        indeterminate()
            .get(30, 40, 1, not_found())
            .get(50, 60, 1, found(1_000, 1))
            .fails(check, "it was found");
        indeterminate()
            .list(30, 40, listed(&[]))
            .list(50, 60, listed(&[1]))
            .fails(check, "a list includes it");
        // A cancel that never completes is also indeterminate.
        let call = crate::history::Call::Cancel { token: 1, task: id(1) };
        one_shot_task()
            .event(10, crate::history::EventType::Call(99, call))
            .get(30, 40, 1, not_found())
            .passes(check);
    }

    #[test]
    fn edit_is_visible_to_later_reads() {
        let moved = || one_shot_task().edit(10, 20, 1, 2_000, 2, edited(2_000));
        moved().get(30, 40, 1, found(2_000, 2)).passes(check);
        moved().get(30, 40, 1, found(1_000, 1)).fails(check, "it was found in version 1");
        moved().get(30, 40, 1, found(1_000, 2)).fails(check, "it was found in version 2");
        moved().get(15, 18, 1, found(1_000, 1)).passes(check);
        let indeterminate = || one_shot_task().edit(10, 20, 1, 2_000, 2, unknown());
        indeterminate()
            .get(30, 40, 1, found(1_000, 1))
            .get(50, 60, 1, found(2_000, 2))
            .passes(check);
        indeterminate()
            .get(30, 40, 1, found(2_000, 2))
            .get(50, 60, 1, found(1_000, 1))
            .fails(check, "it was found in version 1");
    }

    #[test]
    fn concurrent_edits_apply_in_either_order() {
        let two_edits = || {
            one_shot_task().edit(10, 50, 1, 2_000, 2, edited(2_000)).edit(
                20,
                60,
                1,
                3_000,
                3,
                edited(3_000),
            )
        };
        two_edits().get(70, 80, 1, found(2_000, 2)).passes(check);
        two_edits().get(70, 80, 1, found(3_000, 3)).passes(check);
        two_edits().get(70, 80, 1, found(1_000, 1)).fails(check, "it was found in version 1");
        let both = two_edits().get(70, 80, 1, found(2_000, 2)).get(90, 95, 1, found(3_000, 3));
        both.fails(check, "it was found in version 3");
    }

    #[test]
    fn list_may_omit_concurrently_edited_task() {
        one_shot_task()
            .edit(15, 20, 1, 500, 2, edited(500))
            .list(10, 30, listed(&[]))
            .passes(check);
        one_shot_task()
            .edit(5, 8, 1, 500, 2, edited(500))
            .list(10, 30, listed(&[]))
            .fails(check, "a list omits it");
        one_shot_task()
            .edit(15, 20, 1, 500, 2, failed())
            .list(10, 30, listed(&[]))
            .fails(check, "a list omits it");
    }

    #[test]
    fn settled_task_does_not_reappear() {
        let done = || one_shot_task().delivered(1_000, delivery(1, 1_000));
        done()
            .get(1_010, 1_020, 1, not_found())
            .list(1_030, 1_040, listed(&[1]))
            .fails(check, "a list includes it");
        done()
            .list(1_010, 1_020, listed(&[]))
            .get(1_030, 1_040, 1, found(1_000, 1))
            .fails(check, "it was found");
        done()
            .list(1_010, 1_020, listed(&[]))
            .list(1_030, 1_040, listed(&[1]))
            .fails(check, "a list includes it");
    }

    #[test]
    fn detects_read_of_stale_attempt() {
        let found_at = |occurrence, attempt| {
            Completion::Ok(CallResult::Found {
                due_ms: due(1_000),
                occurrence,
                attempt,
                version: FIRST_VERSION,
            })
        };
        let tried = || {
            one_shot_task()
                .delivered(1_000, Delivery { attempt: 2, accepted: false, ..delivery(1, 1_000) })
        };
        tried().get(1_010, 1_020, 1, found_at(0, 2)).passes(check);
        tried().get(1_010, 1_020, 1, found_at(0, 1)).fails(check, "it was found");
        let recurring_task =
            || HistoryBuilder::new().acknowledged(0, recurring(1, 1_000, 500, Missed::Once));
        recurring_task()
            .get(10, 20, 1, found_at(0, 1))
            .get(1_600, 1_610, 1, found_at(1, 1))
            .passes(check);
        recurring_task()
            .get(1_600, 1_610, 1, found_at(1, 1))
            .get(1_620, 1_630, 1, found_at(0, 1))
            .fails(check, "it was found");
        recurring_task()
            .occurrence(1_000, 1, 0, 1_000)
            .get(1_010, 1_020, 1, not_found())
            .fails(check, "it was not found");
    }

    #[test]
    fn recurring_task_ends_with_last_occurrence() {
        let two_occurrences = || {
            let registration =
                Registration { count: Some(2), ..recurring(1, 1_000, 500, Missed::Once) };
            HistoryBuilder::new().acknowledged(0, registration).occurrence(1_000, 1, 0, 1_000)
        };
        two_occurrences().get(1_100, 1_110, 1, not_found()).fails(check, "it was not found");
        two_occurrences()
            .occurrence(1_500, 1, 1, 1_500)
            .get(1_600, 1_610, 1, not_found())
            .passes(check);
        two_occurrences()
            .occurrence(1_500, 1, 1, 1_500)
            .list(1_600, 1_610, listed(&[]))
            .passes(check);
    }

    #[test]
    fn registrations_with_same_key_create_one_task() {
        let keyed = |token| Registration { key: Some("k".to_owned()), ..one_shot(token, 1_000) };
        let response = |duplicate| {
            Completion::Ok(CallResult::Created { task: id(1), due_ms: due(1_000), duplicate })
        };
        let two_registrations = |duplicate| {
            let first = HistoryBuilder::new().register(0, 10, keyed(1), response(false));
            first.register(20, 30, keyed(2), response(duplicate))
        };
        two_registrations(true).get(40, 50, 1, found(1_000, 1)).passes(check);
        two_registrations(false).fails(check, "for the first time");
    }

    #[test]
    fn list_of_another_client_is_ignored() {
        let other_client_list = crate::history::Call::List { client: "d".to_owned() };
        one_shot_task().operation(10, 20, other_client_list, listed(&[])).passes(check);
    }

    /// A stalled node makes lists overlap, and makes the workloads repeat their cancels.
    #[test]
    fn overlapping_reads_and_repeated_cancels_are_decided() {
        let stalled = || {
            let list =
                |history: HistoryBuilder, n: u64| history.list(10 + n, 200 + n, listed(&[1]));
            let cancel =
                |history: HistoryBuilder, n: u64| history.cancel(50 + n, 51 + n, 1, unknown());
            (0..100).fold((0..40).fold(one_shot_task(), list), cancel)
        };
        stalled().get(160, 170, 1, not_found()).passes(check);
        stalled()
            .get(160, 170, 1, not_found())
            .list(180, 190, listed(&[1]))
            .fails(check, "a list includes it");
    }

    #[test]
    fn undecided_task_is_a_violation() {
        let indeterminate_edits = |count| {
            let edit =
                |history: HistoryBuilder, n: u32| history.edit(10, 20, 1, 2_000, 2 + n, unknown());
            (0..count).fold(one_shot_task(), edit)
        };
        indeterminate_edits(70).fails(check, "undecided, too many concurrent operations");
        indeterminate_edits(30).passes(check);
        // These edits fit in the bitmask, but have too many possible orders.
        indeterminate_edits(30)
            .get(30, 40, 1, found(2_000, 2))
            .fails(check, "undecided, too many concurrent operations");
        indeterminate_edits(5).get(30, 40, 1, found(2_000, 2)).passes(check);
    }

    #[test]
    fn long_history_of_one_task_is_checked_quickly() {
        let mut history =
            HistoryBuilder::new().acknowledged(0, recurring(1, 1_000, 500, Missed::Once));
        for n in 0..20_000 {
            let due_at = 1_000 + n * 500;
            history = history.occurrence(due_at, 1, n, due_at);
            // Four overlapping lists.
            for offset in 0..4 {
                history = history.list(due_at + offset, due_at + 10 + offset, listed(&[1]));
            }
        }
        let started = std::time::Instant::now();
        let verdict = history.passes(check);
        assert!(verdict.counts.contains(&("moves", 100_001)), "{:?}", verdict.counts);
        boomerang_testkit::report_timing!(
            started.elapsed().as_secs() < 10,
            "{:?}",
            started.elapsed()
        );
    }
}

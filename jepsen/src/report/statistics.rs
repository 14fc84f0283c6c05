//! Summary statistics for the report: operation outcomes, delivery counts and lateness.

use std::collections::{BTreeMap, HashSet};

use crate::check::percentile;
use crate::history::{Call, Completion, Delivery, History};

/// Outcome counts for one kind of operation.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    pub ok: u64,
    pub fail: u64,
    pub unknown: u64,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Outcomes by kind of operation.
    pub operations: BTreeMap<&'static str, Outcomes>,
    pub deliveries: u64,
    /// Repeated deliveries of the same attempt of the same occurrence.
    pub duplicates: u64,
    /// Attempts after the first.
    pub retries: u64,
    pub accepted: u64,
    /// Deliveries of dead-letter copies. They are not included in the other counts.
    pub dead_letter_copies: u64,
    /// Lateness of each first attempt, in ascending order.
    pub lateness_us: Vec<u64>,
}

pub fn call_name(call: &Call) -> &'static str {
    match call {
        Call::Create(_) => "create",
        Call::Cancel { .. } => "cancel",
        Call::Edit { .. } => "edit",
        Call::Pause { .. } => "pause",
        Call::Resume { .. } => "resume",
        Call::Get { .. } => "get",
        Call::List { .. } => "list",
        Call::Job(request) => request.name(),
        Call::Flow(request) => request.name(),
    }
}

/// The attempts delivered so far, as (task, occurrence, attempt).
pub struct SeenAttempts<'h>(HashSet<(&'h str, u64, u32)>);

impl<'h> SeenAttempts<'h> {
    pub fn new() -> Self {
        Self(HashSet::new())
    }

    /// Records the attempt and returns whether this is its first delivery.
    pub fn insert(&mut self, delivery: &'h Delivery) -> bool {
        self.0.insert((&delivery.task, delivery.occurrence, delivery.attempt))
    }
}

pub fn statistics(history: &History) -> Statistics {
    let mut statistics = Statistics::default();
    for operation in history.operations() {
        let outcomes = statistics.operations.entry(call_name(operation.call)).or_default();
        match operation.end {
            Some((Completion::Ok(_), ..)) => outcomes.ok += 1,
            Some((Completion::Fail(_), ..)) => outcomes.fail += 1,
            Some((Completion::Unknown(_), ..)) | None => outcomes.unknown += 1,
        }
    }
    let mut seen_attempts = SeenAttempts::new();
    for (_, at_us, delivery) in history.deliveries() {
        if delivery.dead_letter {
            statistics.dead_letter_copies += 1;
            continue;
        }
        statistics.deliveries += 1;
        statistics.accepted += u64::from(delivery.accepted);
        if !seen_attempts.insert(delivery) {
            statistics.duplicates += 1;
        } else if delivery.attempt > 1 {
            statistics.retries += 1;
        } else {
            statistics
                .lateness_us
                .push(at_us.saturating_sub(history.since_start_us(delivery.due_ms)));
        }
    }
    statistics.lateness_us.sort_unstable();
    statistics
}

impl Statistics {
    pub fn lateness_percentile_us(&self, percent: usize) -> u64 {
        percentile(&self.lateness_us, percent)
    }
}

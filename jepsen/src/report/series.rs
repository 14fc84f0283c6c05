//! Aggregates a history into time series. Each time step is one second long, or longer if the test
//! run would not otherwise fit in a chart.

use std::collections::BTreeMap;

use super::statistics::SeenAttempts;
use crate::check::percentile;
use crate::history::{CallResult, Completion, EventType, FaultStage, History};

/// A chart cannot resolve more steps than this.
const STEPS_MAX: u64 = 600;
const SECOND_US: u64 = 1_000_000;

#[derive(Debug, PartialEq)]
pub struct Series {
    pub step_us: u64,
    pub end_us: u64,
    pub healed_us: Option<u64>,
    /// This and the next four series hold one rate per step, in events per second.
    pub registered: Vec<f64>,
    pub delivered: Vec<f64>,
    pub ok: Vec<f64>,
    pub fail: Vec<f64>,
    pub unknown: Vec<f64>,
    /// Median lateness of the first attempts that were due in each step. `None` if there were none.
    pub lateness_median_us: Vec<Option<u64>>,
    pub lateness_max_us: Vec<Option<u64>>,
    /// Faults by kind, ordered by start time.
    pub faults: BTreeMap<String, Vec<FaultSpan>>,
    /// Leaders by Raft group, in chronological order.
    pub leaders: BTreeMap<u16, Vec<LeaderSpan>>,
    /// Every node that was a leader at some point.
    pub nodes: Vec<u64>,
}

/// The period during which a fault was active, or a point event if `note` is set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultSpan {
    pub from_us: u64,
    pub to_us: u64,
    pub note: bool,
    pub detail: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaderSpan {
    pub from_us: u64,
    pub to_us: u64,
    pub node: u64,
    pub term: u64,
}

pub fn series(history: &History) -> Series {
    let end_us = history.events.last().map_or(0, |event| event.at_us).max(SECOND_US);
    let step_us = end_us.div_ceil(SECOND_US).div_ceil(STEPS_MAX).max(1) * SECOND_US;
    let steps = usize::try_from(end_us / step_us + 1).expect("the step count fits in usize");
    // What one event adds to the rate of its step.
    let per_second = SECOND_US as f64 / step_us as f64;
    let mut series = Series {
        step_us,
        end_us,
        healed_us: history.healed_us(),
        registered: vec![0.0; steps],
        delivered: vec![0.0; steps],
        ok: vec![0.0; steps],
        fail: vec![0.0; steps],
        unknown: vec![0.0; steps],
        lateness_median_us: vec![None; steps],
        lateness_max_us: vec![None; steps],
        faults: faults(history, end_us),
        leaders: leaders(history, end_us),
        nodes: Vec::new(),
    };
    let step = |at_us: u64| {
        usize::try_from(at_us.min(end_us) / step_us).expect("the step index fits in usize")
    };
    let mut lateness: Vec<Vec<u64>> = vec![Vec::new(); steps];
    let mut seen_attempts = SeenAttempts::new();
    for event in &history.events {
        let index = step(event.at_us);
        match &event.kind {
            EventType::End(_, end) => {
                let rates = match end {
                    Completion::Ok(_) => &mut series.ok,
                    Completion::Fail(_) => &mut series.fail,
                    Completion::Unknown(_) => &mut series.unknown,
                };
                rates[index] += per_second;
                if matches!(end, Completion::Ok(CallResult::Created { .. })) {
                    series.registered[index] += per_second;
                }
            }
            EventType::Delivered(delivery) if !delivery.dead_letter => {
                series.delivered[index] += per_second;
                if delivery.attempt == 1 && seen_attempts.insert(delivery) {
                    let due_us = history.since_start_us(delivery.due_ms);
                    lateness[step(due_us)].push(event.at_us.saturating_sub(due_us));
                }
            }
            _ => {}
        }
    }
    for (index, lateness) in lateness.iter_mut().enumerate() {
        lateness.sort_unstable();
        series.lateness_max_us[index] = lateness.last().copied();
        series.lateness_median_us[index] = (!lateness.is_empty()).then(|| percentile(lateness, 50));
    }
    let mut nodes: Vec<u64> = series.leaders.values().flatten().map(|leader| leader.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    series.nodes = nodes;
    series
}

/// Pairs the start and end events of faults. An end event belongs to the latest active fault with
/// the same kind and detail. If there is none, it belongs to the oldest active fault of that kind.
/// A fault without an end event lasts until the cluster is healed or the history ends.
fn faults(history: &History, end_us: u64) -> BTreeMap<String, Vec<FaultSpan>> {
    let mut by_kind: BTreeMap<String, Vec<FaultSpan>> = BTreeMap::new();
    let mut open_spans: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    let close_all = |by_kind: &mut BTreeMap<_, Vec<FaultSpan>>,
                     open_spans: &mut BTreeMap<String, Vec<usize>>,
                     at_us| {
        for (kind, open_spans) in std::mem::take(open_spans) {
            let spans = by_kind.entry(kind).or_default();
            for index in open_spans {
                spans[index].to_us = at_us;
            }
        }
    };
    for event in &history.events {
        let note = match &event.kind {
            EventType::Fault(note) => note,
            EventType::Healed => {
                close_all(&mut by_kind, &mut open_spans, event.at_us);
                continue;
            }
            _ => continue,
        };
        let spans = by_kind.entry(note.fault.clone()).or_default();
        let open_spans = open_spans.entry(note.fault.clone()).or_default();
        if note.stage == FaultStage::End && !open_spans.is_empty() {
            let match_position = open_spans
                .iter()
                .rposition(|index| spans[*index].detail == note.detail)
                .unwrap_or(0);
            spans[open_spans.remove(match_position)].to_us = event.at_us;
            continue;
        }
        if note.stage == FaultStage::Begin {
            open_spans.push(spans.len());
        }
        let at_us = event.at_us;
        spans.push(FaultSpan {
            from_us: at_us,
            to_us: at_us,
            note: note.stage != FaultStage::Begin,
            detail: note.detail.clone(),
        });
    }
    close_all(&mut by_kind, &mut open_spans, end_us);
    by_kind
}

fn leaders(history: &History, end_us: u64) -> BTreeMap<u16, Vec<LeaderSpan>> {
    let mut by_group: BTreeMap<u16, Vec<LeaderSpan>> = BTreeMap::new();
    for event in &history.events {
        let EventType::Leads { group, node, term } = event.kind else { continue };
        let leaders = by_group.entry(group).or_default();
        if let Some(previous) = leaders.last_mut() {
            previous.to_us = event.at_us;
        }
        leaders.push(LeaderSpan { from_us: event.at_us, to_us: end_us, node, term });
    }
    by_group
}

//! Checks that a redelivery has a higher fencing token. Also checks that a fenced receiver (one
//! that checks fencing tokens) applies the side effect of each occurrence once. In this module,
//! "token" always means fencing token.
//!
//! Two rules hold for each occurrence, in any arrival order and across leaders: no two deliveries
//! share a token, and a later attempt has a higher token than all earlier attempts.
//!
//! A delivery is stale if it arrives after a delivery with a higher token. Stale deliveries are
//! allowed, as are datagrams that the network duplicated, because fencing tokens exist to handle
//! both. However, a stale delivery must arrive within [`Limits::stale_us`] (the staleness limit) of
//! the first delivery with a higher token. A longer delay means that a former leader is still
//! dispatching, which is a violation.

use std::collections::BTreeMap;

use super::tasks::{Arrival, TaskHistory, TaskIndex};
use super::{Findings, Limits, Verdict};
use crate::history::History;

#[derive(Default)]
struct Counts {
    occurrences: u64,
    duplicates: u64,
    retries: u64,
    stale: u64,
    duplicated_datagrams: u64,
    effects: u64,
}

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let tasks = TaskIndex::from_history(history);
    let guarantee = "A redelivery has a higher fencing token, and a receiver that checks tokens \
                     applies each effect once";
    let mut findings = Findings::new("fences", guarantee);
    let mut counts = Counts::default();
    for task in &tasks.all {
        let mut occurrences: BTreeMap<(&str, u64), Vec<&Arrival<'_>>> = BTreeMap::new();
        for arrival in &task.deliveries {
            let key = (arrival.delivery.task.as_str(), arrival.delivery.occurrence);
            occurrences.entry(key).or_default().push(arrival);
        }
        for ((_, occurrence), arrivals) in &occurrences {
            counts.occurrences += 1;
            let name = || format!("{}, occurrence {occurrence}", task.name());
            check_token_order(&name, arrivals, &mut counts, &mut findings);
            check_staleness(&name, arrivals, limits, &mut counts, &mut findings);
            check_single_effect(&name, arrivals, &mut counts, &mut findings);
        }
        check_effect_order(task, limits, &mut findings);
    }
    findings.verdict(vec![
        ("deliveries", tasks.deliveries()),
        ("occurrences", counts.occurrences),
        ("duplicates", counts.duplicates),
        ("retries", counts.retries),
        ("stale", counts.stale),
        ("doubled", counts.duplicated_datagrams),
        ("effects", counts.effects),
    ])
}

/// Checks that tokens are unique, and that a delivery with a higher token never has a lower attempt
/// number.
fn check_token_order(
    name: &dyn Fn() -> String,
    arrivals: &[&Arrival<'_>],
    counts: &mut Counts,
    findings: &mut Findings,
) {
    let mut by_fence = arrivals.to_vec();
    by_fence.sort_by_key(|arrival| (arrival.fence(), arrival.delivery.attempt));
    for pair in by_fence.windows(2) {
        let [previous, next] = [pair[0], pair[1]];
        let events = [previous.index, next.index];
        if is_duplicated_datagram(previous, next) {
            counts.duplicated_datagrams += 1;
        } else if previous.fence() == next.fence() {
            findings.add(
                events,
                format!("{}: two deliveries have fencing token {}", name(), format_fence(previous)),
            );
        } else if next.delivery.attempt < previous.delivery.attempt {
            let low = next.delivery.attempt;
            let high = previous.delivery.attempt;
            let message =
                format!("{}: attempt {low} has fencing token {}", name(), format_fence(next));
            findings.add(
                events,
                format!(
                    "{message}, but attempt {high} has the lower token {}",
                    format_fence(previous)
                ),
            );
        } else if next.delivery.attempt == previous.delivery.attempt {
            counts.duplicates += 1;
        } else {
            counts.retries += 1;
        }
    }
}

/// Whether two arrivals are copies of one datagram, duplicated by the network.
pub(super) fn is_duplicated_datagram(first: &Arrival<'_>, second: &Arrival<'_>) -> bool {
    let [a, b] = [first.delivery, second.delivery];
    a.datagram
        && b.datagram
        && first.fence() == second.fence()
        && (a.attempt, a.version) == (b.attempt, b.version)
}

fn format_fence(arrival: &Arrival<'_>) -> String {
    format!("{}.{}", arrival.fence().term, arrival.fence().seq)
}

/// Counts stale deliveries and reports those that exceed the staleness limit. `arrivals` must be in
/// arrival order.
fn check_staleness(
    name: &dyn Fn() -> String,
    arrivals: &[&Arrival<'_>],
    limits: &Limits,
    counts: &mut Counts,
    findings: &mut Findings,
) {
    // Each arrival that had the highest token so far when it arrived. Sorted by token.
    let mut highest: Vec<&Arrival<'_>> = Vec::new();
    for arrival in arrivals {
        let higher_index = highest.partition_point(|high| high.fence() <= arrival.fence());
        let Some(higher_arrival) = highest.get(higher_index) else {
            highest.push(arrival);
            continue;
        };
        counts.stale += 1;
        let late_us = arrival.at_us - higher_arrival.at_us;
        if late_us > limits.stale_us {
            let message = format!(
                "{}: fencing token {} arrived {late_us} us after",
                name(),
                format_fence(arrival)
            );
            findings.add(
                [higher_arrival.index, arrival.index],
                format!("{message} {}", format_fence(higher_arrival)),
            );
        }
    }
}

/// Checks that a fenced receiver applied the effect exactly once, and not for a stale delivery.
fn check_single_effect(
    name: &dyn Fn() -> String,
    arrivals: &[&Arrival<'_>],
    counts: &mut Counts,
    findings: &mut Findings,
) {
    let accepted: Vec<_> = arrivals.iter().filter(|arrival| arrival.delivery.accepted).collect();
    let Some(first) = accepted.iter().find(|arrival| arrival.delivery.effect.is_some()) else {
        return;
    };
    let effects: Vec<_> =
        arrivals.iter().filter(|arrival| arrival.delivery.effect == Some(true)).collect();
    counts.effects += effects.len() as u64;
    match effects[..] {
        [] => findings
            .add([first.index], format!("{}: accepted, but its effect was never applied", name())),
        [effect] => {
            let earlier_arrivals =
                arrivals.iter().take_while(|arrival| arrival.index < effect.index);
            if let Some(higher_arrival) =
                earlier_arrivals.into_iter().find(|arrival| arrival.fence() > effect.fence())
            {
                let message = format!(
                    "{}: effect applied for fencing token {}",
                    name(),
                    format_fence(effect)
                );
                findings.add(
                    [higher_arrival.index, effect.index],
                    format!(
                        "{message}, although {} had already arrived",
                        format_fence(higher_arrival)
                    ),
                );
            }
        }
        _ => {
            let message = format!("{}: effect applied {} times", name(), effects.len());
            findings.add(effects.iter().map(|effect| effect.index), message);
        }
    }
}

/// Checks that the effects of a task's occurrences are applied in token order. Deliveries can be
/// reordered in transit, so an effect may be out of order by up to the staleness limit.
fn check_effect_order(task: &TaskHistory<'_>, limits: &Limits, findings: &mut Findings) {
    let mut effects =
        task.deliveries.iter().filter(|arrival| arrival.delivery.effect == Some(true));
    let Some(mut highest) = effects.next() else { return };
    for effect in effects {
        if effect.fence() > highest.fence() {
            highest = effect;
        } else if effect.delivery.occurrence != highest.delivery.occurrence
            && effect.at_us - highest.at_us > limits.stale_us
        {
            let message = format!(
                "{}: an effect with fencing token {} was applied long after",
                task.name(),
                format_fence(effect)
            );
            findings
                .add([highest.index, effect.index], format!("{message} {}", format_fence(highest)));
        }
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::{Fence, Missed};

    use super::*;
    use crate::check::fixtures::*;
    use crate::history::Delivery;

    fn sent(attempt: u32, term: u64, seq: u64) -> Delivery {
        Delivery { attempt, fence: Fence { term, seq }, ..delivery(1, 100) }
    }

    fn with_effect(attempt: u32, term: u64, effect: bool) -> Delivery {
        Delivery { effect: Some(effect), ..sent(attempt, term, 1) }
    }

    fn task() -> HistoryBuilder {
        HistoryBuilder::new().acknowledged(0, one_shot(1, 100))
    }

    #[test]
    fn duplicates_with_higher_tokens_pass() {
        let verdict = task()
            .delivered(100, sent(1, 1, 5))
            .delivered(150, sent(1, 2, 1))
            .delivered(300, sent(2, 2, 7))
            .passes(check);
        for count in [("deliveries", 3), ("duplicates", 1), ("retries", 1), ("stale", 0)] {
            assert!(verdict.counts.contains(&count), "{:?}", verdict.counts);
        }
    }

    #[test]
    fn detects_repeated_token() {
        task()
            .delivered(100, sent(1, 1, 5))
            .delivered(150, sent(1, 1, 5))
            .fails(check, "two deliveries have fencing token");
        task()
            .delivered(100, sent(1, 1, 5))
            .delivered(150, sent(2, 1, 5))
            .fails(check, "two deliveries have fencing token");
    }

    #[test]
    fn network_may_duplicate_datagram() {
        let packet = |attempt| Delivery { datagram: true, ..sent(attempt, 1, 5) };
        let verdict = task().delivered(100, packet(1)).delivered(101, packet(1)).passes(check);
        assert!(verdict.counts.contains(&("doubled", 1)), "{:?}", verdict.counts);
        task()
            .delivered(100, packet(1))
            .delivered(101, packet(2))
            .fails(check, "two deliveries have fencing token");
    }

    #[test]
    fn detects_later_attempt_with_lower_token_in_any_order() {
        task()
            .delivered(100, sent(1, 2, 1))
            .delivered(150, sent(2, 1, 9))
            .fails(check, "attempt 1 has fencing token 2.1");
        task()
            .delivered(100, sent(2, 1, 9))
            .delivered(150, sent(1, 2, 1))
            .fails(check, "attempt 1 has fencing token 2.1");
    }

    #[test]
    fn stale_delivery_is_tolerated_within_limit() {
        let verdict =
            task().delivered(200, sent(1, 2, 1)).delivered(210, sent(1, 1, 5)).passes(check);
        assert!(verdict.counts.contains(&("stale", 1)), "{:?}", verdict.counts);
        task()
            .delivered(200, sent(1, 2, 1))
            .delivered(9_000, sent(1, 1, 5))
            .fails(check, "arrived 8800000 us after");
        // Staleness is measured from the first arrival with a higher token, not from the latest.
        task()
            .delivered(200, sent(1, 2, 1))
            .delivered(8_900, sent(1, 3, 1))
            .delivered(9_000, sent(1, 1, 5))
            .fails(check, "arrived 8800000 us after 2.1");
    }

    #[test]
    fn effect_is_applied_exactly_once() {
        task()
            .delivered(100, with_effect(1, 1, true))
            .delivered(150, with_effect(1, 2, false))
            .passes(check);
        task()
            .delivered(100, with_effect(1, 1, true))
            .delivered(150, with_effect(1, 2, true))
            .fails(check, "effect applied 2 times");
        task().delivered(100, with_effect(1, 1, false)).fails(check, "never applied");
        // A rejected delivery needs no effect.
        task()
            .delivered(100, Delivery { accepted: false, ..with_effect(1, 1, false) })
            .passes(check);
    }

    #[test]
    fn detects_effect_of_stale_delivery() {
        task()
            .delivered(100, with_effect(1, 2, false))
            .delivered(150, with_effect(1, 1, true))
            .fails(check, "effect applied for fencing token 1.1");
    }

    #[test]
    fn effects_follow_token_order() {
        let nth = |n, term| Delivery { occurrence: n, ..with_effect(1, term, true) };
        let task = || HistoryBuilder::new().acknowledged(0, recurring(1, 100, 50, Missed::Once));
        task().delivered(100, nth(0, 1)).delivered(9_000, nth(1, 2)).passes(check);
        task().delivered(100, nth(1, 2)).delivered(9_000, nth(0, 1)).fails(check, "long after");
    }
}

//! A job is one worker's at a time, for as long as that worker was promised; tokens grow; a concurrency key keeps its limit.
//!
//! A worker has a job from the answer to its poll until the latest `valid_for`, counted from when it sent that request, or until
//! it first reports an outcome. What the cluster says of its own clock plays no part. A claim whose answer was lost is nobody's.
//!
//! While clocks are wrong, a leader that is behind may begin a lease and one that is ahead may end it: it may be short by twice
//! what a delivery may be early.

use std::collections::BTreeMap;

use super::seen::{Hold, Seen};
use crate::check::clocks::WrongClocks;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::{Ask, Key};

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let (seen, clocks) = (Seen::of(history), WrongClocks::of(history));
    let mut findings = Findings::new(
        "leases",
        "No job has two valid leases at once, tokens grow, and no key runs more than its limit",
    );
    let is_valid = |hold: &Hold<'_>, at_us: u64| {
        at_us + 2 * (clocks.early_between_us(limits, hold.poll.called_us, at_us) + ROUNDING_US) < hold.until_us()
    };
    let (mut leases, mut extended, mut taken_over, mut at_limit) = (0, 0, 0, 0);
    let mut by_key: BTreeMap<_, Vec<&Hold<'_>>> = BTreeMap::new();
    for (id, job) in &seen.jobs {
        for hold in &job.holds {
            leases += 1;
            extended += u64::from(hold.beats.iter().any(|beat| beat.is_accepted()));
            if let Some(beat) = hold.beats.iter().find(|beat| beat.is_stale() && is_valid(hold, beat.ended_us)) {
                let what = format!("job {id}: lease {} was called stale before its promised end", hold.lease);
                findings.add([hold.poll.index, beat.index], what);
            }
        }
        for (at, next) in job.holds.iter().enumerate().skip(1) {
            let before = &job.holds[at - 1];
            taken_over += u64::from(!before.finishes.iter().any(|finish| finish.is_accepted()));
            if next.lease <= before.lease || next.run == before.run {
                let what = format!(
                    "job {id}: run {} with token {} cannot follow run {} with {}",
                    next.run, next.lease, before.run, before.lease
                );
                findings.add([before.poll.index, next.poll.index], what);
            } else if let Some(other) = job.holds[..at].iter().find(|other| is_valid(other, next.poll.ended_us)) {
                let left_us = other.until_us() - next.poll.ended_us;
                let what = format!("job {id}: handed out again while lease {} had {left_us} us left", other.lease);
                findings.add([other.poll.index, next.poll.index], what);
            }
        }
        if let Some(made) = job.made()
            && let Some(Key::Concurrency(key)) = made.key
        {
            by_key.entry((made.queue, key)).or_default().extend(&job.holds);
        }
    }
    for ((queue, key), mut holds) in by_key {
        let Some(limit) = limit_of(&seen, queue) else { continue };
        holds.sort_by_key(|hold| hold.poll.ended_us);
        let mut running: Vec<&Hold<'_>> = Vec::new();
        for hold in holds {
            running.push(hold);
            running.retain(|other| is_valid(other, hold.poll.ended_us));
            at_limit += u64::from(running.len() == limit);
            if running.len() > limit {
                let what = format!("{} jobs of {queue} ran with the key {key}; the limit is {limit}", running.len());
                findings.add(running.iter().map(|other| other.poll.index), what);
            }
        }
    }
    findings.verdict(vec![
        ("leases", leases),
        ("extended", extended),
        ("taken_over", taken_over),
        ("keys_at_limit", at_limit),
    ])
}

/// The limit per key of a queue, which the load sets before the first job and never changes.
fn limit_of(seen: &Seen<'_>, name: &str) -> Option<usize> {
    seen.steps.iter().find_map(|step| match step.ask {
        Ask::PutQueue { queue, concurrency_per_key: limit, .. } if queue == name && *limit > 0 => Some(*limit as usize),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::hand_made::*;
    use crate::history::work::{Outcome, Told};
    use crate::history::{Call, Stage};

    fn held() -> HandMade {
        HandMade::new().claimed(0, 1, &[5])
    }

    #[test]
    fn a_lease_lasts_as_long_as_was_promised() {
        held().claimed(1_000, 1, &[5, 6]).passes(check);
        held().claimed(900, 1, &[5, 6]).fails(check, "handed out again");
        let extended = || held().told(500, beat(1, 5), Told::Extended { valid_for_ms: 1_000 });
        extended().claimed(1_100, 1, &[5, 6]).fails(check, "handed out again");
        extended().told(1_100, beat(1, 5), Told::Stale).fails(check, "called stale");
        extended().told(1_500, beat(1, 5), Told::Stale).passes(check);
    }

    #[test]
    fn a_promise_counts_from_the_request_and_only_if_it_was_heard() {
        let slow = answered(Told::Extended { valid_for_ms: 1_000 });
        held().operation(100, 900, Call::Work(beat(1, 5)), slow).claimed(1_100, 1, &[5, 6]).passes(check);
        held().asked(500, beat(1, 5), unknown()).claimed(1_100, 1, &[5, 6]).passes(check);
    }

    #[test]
    fn a_worker_that_reports_has_let_go_whatever_it_hears() {
        held().asked(100, finish(1, 5, Outcome::Release), unknown()).claimed(200, 1, &[5, 6]).passes(check);
    }

    #[test]
    fn wrong_clocks_excuse_only_so_much() {
        let long =
            || held().fault_of("clock", 5, Stage::Begin).told(10, beat(1, 5), Told::Extended { valid_for_ms: 4_000 });
        long().claimed(2_100, 1, &[5, 6]).passes(check);
        long().claimed(1_900, 1, &[5, 6]).fails(check, "handed out again");
    }

    #[test]
    fn tokens_grow_and_no_run_is_handed_out_twice() {
        held().claimed(3_000, 1, &[5, 6, 7]).passes(check);
        held().claimed(3_000, 1, &[5, 4]).fails(check, "cannot follow");
        held().claimed(3_000, 1, &[6]).fails(check, "cannot follow");
    }

    #[test]
    fn a_key_keeps_its_limit() {
        let two = || {
            let put = Ask::PutQueue { queue: "q".into(), partitions: 1, concurrency_per_key: 2 };
            let submitted = (1..=3).fold(HandMade::new().told(0, put, Told::Done), |history, n| {
                history.told(10 * n, submit(n, 0, Some(Key::Concurrency("k".into()))), stored(n, 0, false))
            });
            submitted.claimed(100, 1, &[1]).claimed(200, 2, &[2])
        };
        two().claimed(400, 3, &[3]).fails(check, "the limit is 2");
        two().completed(300, 1, 1).claimed(400, 3, &[3]).passes(check);
        two().claimed(1_100, 3, &[3]).passes(check);
    }
}

//! Once another worker has a job, the token of an earlier run neither extends nor ends anything.
//!
//! It goes by the order of events alone, so wrong clocks excuse nothing. A finish that was first sent in time may be acknowledged
//! again later; but no run follows one whose completion was acknowledged, whenever that was.

use super::seen::Seen;
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let seen = Seen::of(history);
    let mut findings =
        Findings::new("stale", "A heartbeat or a completion with the token of an earlier run is refused");
    let (mut finishes, mut beats) = (0, 0);
    for (id, job) in &seen.jobs {
        for (hold, next) in job.holds.iter().zip(job.holds.iter().skip(1)) {
            let is_late = hold.finishes.iter().all(|finish| finish.failed || next.poll.precedes(finish));
            let late_beats = hold.beats.iter().filter(|beat| next.poll.precedes(beat));
            let late_finishes = hold.finishes.iter().filter(|finish| is_late || finish.ends_the_job());
            for step in late_beats.chain(late_finishes).filter(|step| step.told.is_some()) {
                finishes += u64::from(step.outcome().is_some());
                beats += u64::from(step.outcome().is_none());
                if step.is_accepted() {
                    let (name, old, new) = (step.ask.name(), hold.lease, next.lease);
                    let what = format!("job {id}: a {name} with token {old} was accepted, though {new} took its place");
                    findings.add([hold.poll.index, next.poll.index, step.index], what);
                }
            }
        }
    }
    findings.verdict(vec![("stale_finishes", finishes), ("stale_heartbeats", beats)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::hand_made::*;
    use crate::history::work::{Outcome, Told};

    fn taken_over() -> HandMade {
        HandMade::new().claimed(0, 1, &[1]).claimed(1_100, 1, &[1, 2])
    }

    #[test]
    fn an_old_token_is_refused() {
        assert_eq!(taken_over().told(1_200, complete(1, 1), Told::Stale).passes(check).count("stale_finishes"), 1);
        assert_eq!(taken_over().asked(1_200, complete(1, 1), unknown()).passes(check).count("stale_finishes"), 0);
        taken_over().completed(1_200, 1, 2).passes(check);
        taken_over().completed(1_200, 1, 1).fails(check, "a finish with token 1.1");
        taken_over().told(1_200, beat(1, 1), Told::Extended { valid_for_ms: 1 }).fails(check, "a heartbeat");
    }

    #[test]
    fn a_finish_that_was_in_time_may_be_repeated() {
        let release = || finish(1, 1, Outcome::Release);
        let repeated =
            |first| taken_over().asked(500, release(), first).told(1_200, release(), Told::Finished { due_ms: 0 });
        repeated(unknown()).passes(check);
        repeated(failed()).fails(check, "was accepted");
    }

    #[test]
    fn no_run_follows_a_completion() {
        taken_over().completed(500, 1, 1).fails(check, "took its place");
    }
}

//! Jobs of one partition, priority and concurrency key are first handed out by due instant, and then by submission.
//!
//! Answers to polls overtake each other and get lost, so the order of claims is that of the tokens of first runs, which reads show
//! too. A partition lies in one slot, whose fences grow wherever it moves; jobs that are claimed together have the same one. A job
//! only has to go first if it was certainly there when the other was claimed. The load submits all jobs as one client.

use std::collections::BTreeMap;

use boomerang_task::Fence;

use super::seen::{Seen, Step, Submission};
use crate::check::{Findings, Limits, Verdict};
use crate::history::History;
use crate::history::work::Key;

/// The first claim of a job.
struct Claim<'s> {
    id: &'s str,
    made: &'s Submission<'s>,
    lease: Fence,
    /// `None` if its answer was lost.
    poll: Option<Step<'s>>,
    /// The place of an event that shows the token.
    shown: u64,
}

impl Claim<'_> {
    /// Whether it has to be claimed no later than `other`, which is not due before it.
    fn goes_before(&self, other: &Claim<'_>) -> bool {
        let was_there = other.poll.is_some_and(|poll| self.made.step.precedes(&poll));
        self.made.step.precedes(&other.made.step) || (was_there && self.made.due_ms < other.made.due_ms)
    }
}

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let seen = Seen::of(history);
    let mut findings = Findings::new("order", "Within a partition, priority and key, jobs are handed out in order");
    let mut lines: BTreeMap<_, Vec<Claim<'_>>> = BTreeMap::new();
    for (id, job) in &seen.jobs {
        let first = job.views.iter().find_map(|(step, view)| {
            view.runs.iter().find(|run| run.number == 1).map(|run| (step.index, view.partition, run.lease))
        });
        let (Some(made), Some((shown, partition, lease))) = (job.made(), first) else { continue };
        let key = if let Some(Key::Concurrency(key)) = made.key { Some(key) } else { None };
        let poll = job.holds.iter().find(|hold| hold.run == 1).map(|hold| hold.poll);
        lines.entry((made.queue, partition, made.priority, key)).or_default().push(Claim {
            id,
            made,
            lease,
            poll,
            shown,
        });
    }
    let mut pairs = 0;
    for line in lines.values_mut() {
        line.sort_by_key(|claim| (claim.made.due_ms, claim.made.step.index));
        pairs += line.windows(2).filter(|two| two[0].goes_before(&two[1]) && two[0].lease != two[1].lease).count();
        let mut ahead: BTreeMap<(Fence, usize), &Claim<'_>> = BTreeMap::new();
        for (at, claim) in line.iter().enumerate() {
            let mut claimed_later = ahead.range((claim.lease, at)..).map(|(_, other)| *other);
            if let Some(passed) = claimed_later.find(|other| other.goes_before(claim)) {
                let what = format!("job {} was handed out before {}, which was ahead of it", claim.id, passed.id);
                findings.add([passed.made.step.index, claim.made.step.index, claim.shown, passed.shown], what);
            }
            ahead.insert((claim.lease, at), claim);
        }
    }
    findings.verdict(vec![("pairs", pairs as u64)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::hand_made::*;
    use crate::history::work::JobView;

    fn two() -> HandMade {
        HandMade::new().submitted(0, 1, 100).submitted(10, 2, 100)
    }

    #[test]
    fn jobs_go_by_due_instant_and_then_by_submission() {
        assert_eq!(two().claimed(200, 1, &[1]).claimed(300, 2, &[2]).passes(check).count("pairs"), 1);
        two().claimed(200, 2, &[1]).claimed(300, 1, &[2]).fails(check, "j2 was handed out before j1");
        let sooner =
            |at| HandMade::new().submitted(0, 1, 100).submitted(at, 2, 50).claimed(200, 1, &[1]).claimed(300, 2, &[2]);
        sooner(10).fails(check, "j1 was handed out before j2");
        sooner(200).passes(check);
    }

    #[test]
    fn late_and_lost_answers_change_nothing() {
        two().claimed(200, 2, &[2]).claimed(300, 1, &[1]).passes(check);
        two().claimed(200, 2, &[1]).claimed(200, 1, &[1]).passes(check);
        two().claimed(200, 2, &[2]).claimed(1_300, 1, &[1, 3]).passes(check);
        two().claimed(200, 1, &[2]).read(1_300, view(2, &[1, 3])).fails(check, "j2 was handed out before j1");
    }

    #[test]
    fn other_partitions_and_keys_and_simultaneous_submissions_have_no_order() {
        let first = || HandMade::new().submitted(0, 1, 100).claimed(300, 1, &[2]);
        first().submitted(10, 2, 100).read(200, JobView { partition: 1, ..view(2, &[1]) }).passes(check);
        let keyed = submit(2, 100, Some(Key::Concurrency("k".into())));
        first().told(10, keyed, stored(2, 100, false)).claimed(200, 2, &[1]).passes(check);
        first().submitted(0, 2, 100).claimed(200, 2, &[1]).passes(check);
    }
}

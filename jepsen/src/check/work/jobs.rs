//! An acknowledged job is there until the end, is not handed out early, and ends as its workers said.
//!
//! A submission makes one job at most, however often it is sent with its deduplication key, and none if it was certainly refused.
//! A unique key belongs to one job at a time, and is free once that has ended.

use std::collections::{BTreeMap, BTreeSet};

use super::seen::{Job, Seen};
use crate::check::clocks::WrongClocks;
use crate::check::early::ROUNDING_US;
use crate::check::{Findings, Limits, Verdict};
use crate::history::work::{Ask, Key, Outcome, State, Told};
use crate::history::{Due, History};

pub(super) fn check(history: &History, limits: &Limits) -> Verdict {
    let (seen, clocks) = (Seen::of(history), WrongClocks::of(history));
    let mut findings = Findings::new("jobs", "No acknowledged job is lost, made twice or handed out early");
    let listed: BTreeSet<&str> = seen.account.iter().flat_map(|account| account.1).map(String::as_str).collect();
    let (mut acknowledged, mut accounted, mut duplicates) = (0, 0, 0);
    for (id, job) in &seen.jobs {
        let mut due_ms = job.made().map_or(0, |made| match made.asked_due {
            Due::At(asked_ms) => asked_ms.max(made.due_ms),
            Due::In(_) => made.due_ms,
        });
        for hold in &job.holds {
            let (at_us, due_us) = (hold.poll.ended_us, history.since_began_us(due_ms));
            if at_us + clocks.early_us(limits, at_us) + ROUNDING_US <= due_us {
                findings
                    .add([hold.poll.index], format!("job {id}: handed out {} us before it was due", due_us - at_us));
            }
            for finish in &hold.finishes {
                if let Some(Told::Finished { due_ms: next_ms }) = finish.told {
                    due_ms = due_ms.max(*next_ms);
                }
            }
        }
        let Some(first) = job.submissions.first().map(|submission| submission.step) else { continue };
        acknowledged += 1;
        duplicates += job.submissions.iter().filter(|submission| submission.duplicate).count() as u64;
        if let Some(miss) = job.misses.iter().find(|miss| first.precedes(miss)) {
            findings.add([first.index, miss.index], format!("job {id}: was acknowledged, and then not found"));
        } else if let Some((list, _)) = seen.account {
            accounted += 1;
            let wrong = if listed.contains(id) { wrong_end(job) } else { Some("is missing in the end") };
            if let Some(why) = wrong {
                findings.add([first.index, list.index], format!("job {id}: was acknowledged, and {why}"));
            }
        }
    }
    made_once(&seen, &mut findings);
    let unique = unique_keys(&seen, &mut findings);
    findings.verdict(vec![
        ("acknowledged", acknowledged),
        ("accounted", accounted),
        ("duplicates", duplicates),
        ("with_unique_key", unique),
    ])
}

/// What is wrong with the state that a job was last seen in. Whether a success is true is for `results` to say.
fn wrong_end(job: &Job<'_>) -> Option<&'static str> {
    let Some((_, view)) = job.views.last() else { return Some("could never be read") };
    match view.state {
        State::Succeeded => None,
        State::Failed if view.last_attempt || job.reported(view).contains(&&Outcome::GiveUp) => None,
        State::Failed => Some("has failed with attempts left"),
        State::Cancelled => Some("is cancelled, which nobody asked for"),
        State::Waiting | State::Running => Some("has never ended"),
    }
}

fn made_once(seen: &Seen<'_>, findings: &mut Findings) {
    let possible: BTreeSet<_> = seen
        .steps
        .iter()
        .filter_map(|step| match step.ask {
            Ask::Submit { token, .. } if !step.failed => Some(*token),
            _ => None,
        })
        .collect();
    let mut by_token = BTreeMap::new();
    for (id, job) in &seen.jobs {
        let made = job.made().map(|made| (made.step.index, Some(made.token)));
        let direct = job.views.iter().filter(|(_, view)| view.origin.is_none());
        let mut tokens = made.into_iter().chain(direct.map(|(step, view)| (step.index, view.token)));
        let Some((index, token)) = tokens.next() else { continue };
        if let Some((later, _)) = tokens.find(|(_, other)| *other != token) {
            findings.add([index, later], format!("job {id}: its payload has changed"));
        } else if token.is_none_or(|token| !possible.contains(&token)) {
            findings.add([index], format!("job {id}: was refused, or never submitted"));
        } else if let Some((other, earlier)) = by_token.insert(token, (id, index)) {
            findings.add([earlier, index], format!("one submission has made two jobs, {other} and {id}"));
        }
    }
}

/// Returns the number of jobs that were made with a unique key.
fn unique_keys(seen: &Seen<'_>, findings: &mut Findings) -> u64 {
    let mut owners = Vec::new();
    for (id, job) in &seen.jobs {
        for submission in &job.submissions {
            let Some(Key::Unique(key)) = submission.key else { continue };
            if !submission.duplicate {
                owners.push((submission, key, id, job));
            } else if let Some(end) = job.ending().filter(|end| end.precedes(&submission.step)) {
                findings
                    .add([end.index, submission.step.index], format!("job {id}: keeps the key {key} after its end"));
            }
        }
    }
    owners.sort_by_key(|(submission, ..)| submission.step.called_us);
    let mut latest = BTreeMap::new();
    for &(made, key, id, job) in &owners {
        // A job has not ended before the last poll that got it, nor before that worker first reported its end.
        let alive = job
            .holds
            .last()
            .map(|hold| hold.finishes.first().copied().filter(|finish| finish.is_accepted()).unwrap_or(hold.poll));
        if let Some((other, before, Some(still))) = latest.insert((made.queue, key), (id, made.step, alive))
            && before.precedes(&made.step)
            && made.step.precedes(&still)
        {
            let what = format!("jobs {other} and {id} had the unique key {key} at once");
            findings.add([before.index, made.step.index, still.index], what);
        }
    }
    owners.len() as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::work::hand_made::*;
    use crate::history::Stage;
    use crate::history::work::JobView;

    fn running() -> HandMade {
        HandMade::new().submitted(0, 1, 100).claimed(100, 1, &[1])
    }

    #[test]
    fn an_acknowledged_job_stays_and_ends() {
        running().accounted(900, [succeeded(1, &[1])]).passes(check);
        running().accounted(900, []).fails(check, "missing in the end");
        running().accounted(900, [view(1, &[1])]).fails(check, "never ended");
        running().told(200, Ask::GetJob { job: job_id(1) }, Told::NotFound).fails(check, "not found");
        running().read(200, JobView { token: None, ..view(1, &[1]) }).fails(check, "payload has changed");
    }

    #[test]
    fn a_job_fails_only_for_a_reason() {
        let ended = || JobView { state: State::Failed, ..view(1, &[1]) };
        running().accounted(900, [ended()]).fails(check, "attempts left");
        running().accounted(900, [JobView { last_attempt: true, ..ended() }]).passes(check);
        running().asked(200, finish(1, 1, Outcome::GiveUp), unknown()).accounted(900, [ended()]).passes(check);
    }

    #[test]
    fn an_unanswered_submission_may_make_a_job_and_a_refused_one_may_not() {
        let sent = |end| HandMade::new().asked(0, submit(1, 0, None), end);
        sent(unknown()).accounted(900, []).passes(check);
        sent(unknown()).claimed(100, 1, &[1]).passes(check);
        sent(failed()).claimed(100, 1, &[1]).fails(check, "was refused");
    }

    #[test]
    fn no_run_begins_early_unless_clocks_are_wrong() {
        let early = || HandMade::new().submitted(0, 1, 100).claimed(50, 1, &[1]);
        early().fails(check, "before it was due");
        early().fault_of("clock", 10, Stage::Begin).passes(check);
        let paused = || running().told(200, finish(1, 1, Outcome::Fail), Told::Finished { due_ms: due(500) });
        paused().claimed(500, 1, &[1, 2]).passes(check);
        paused().claimed(400, 1, &[1, 2]).fails(check, "before it was due");
    }

    #[test]
    fn a_deduplication_key_makes_one_job() {
        let ask = || submit(1, 0, Some(Key::Dedup("k".into())));
        let first = || HandMade::new().told(0, ask(), stored(1, 0, false));
        first().told(10, ask(), stored(1, 0, true)).passes(check);
        first().told(10, ask(), stored(2, 0, false)).fails(check, "two jobs");
    }

    #[test]
    fn a_unique_key_is_taken_until_its_job_has_ended() {
        let ask = |token| submit(token, 0, Some(Key::Unique("k".into())));
        let first = || HandMade::new().told(0, ask(1), stored(1, 0, false)).claimed(10, 1, &[1]).completed(100, 1, 1);
        first().told(50, ask(2), stored(1, 0, true)).told(200, ask(3), stored(3, 0, false)).passes(check);
        first().told(50, ask(2), stored(2, 0, false)).fails(check, "at once");
        first().told(200, ask(2), stored(1, 0, true)).fails(check, "after its end");
    }
}

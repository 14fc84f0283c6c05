//! The checkers for a backup test ([`crate::backup`]).
//!
//! The snapshot is taken at an unknown instant between `BackupBegan` and `BackupEnded`. Whatever
//! happened in that period may or may not be in the backup. The cluster is then destroyed, restored
//! with delivery paused, and resumed. All items are listed before the resume (the *first listing*)
//! and at the end (the *last listing*). A *marker* is a task that is not due during the test, so it
//! shows what the backup contains.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::Fence;

use super::{Findings, Verdict};
use crate::history::backup::{Event, Kind, Listing, State};

/// Runs all checkers. Returns no verdict if the test did not get as far as the resume.
pub fn all(events: &[Event]) -> Vec<Verdict> {
    Observed::new(events).map_or_else(Vec::new, |seen| {
        vec![restored(&seen), cut(&seen), tokens(&seen), paused(&seen), finished(&seen)]
    })
}

/// Whether the last listing shows that all work from the backup has finished, or there was none.
pub fn is_finished(events: &[Event]) -> bool {
    Observed::new(events).is_some_and(|seen| finished(&seen).is_safe())
}

struct Item<'a> {
    id: &'a str,
    kind: Kind,
    /// Events with a lower index precede the request that created the item.
    sent: usize,
    acknowledged: usize,
}

/// A history, indexed for the checkers. Each `usize` is the index of an event.
struct Observed<'a> {
    events: &'a [Event],
    backup_began: usize,
    backup_ended: usize,
    destroyed: usize,
    resume_began: usize,
    /// In the order of their acknowledgement.
    items: Vec<Item<'a>>,
    /// The items whose cancellation may be in the backup.
    maybe_cancelled: BTreeSet<&'a str>,
    /// The deliveries and leases of each item. A lease also counts for the task that submitted the
    /// job.
    executions: BTreeMap<&'a str, Vec<usize>>,
    /// The token of each delivery and lease.
    tokens: Vec<(usize, Fence)>,
    first_listing: &'a Listing,
    last_listing: &'a Listing,
}

impl<'a> Observed<'a> {
    fn new(events: &'a [Event]) -> Option<Self> {
        let backup_ended = events.iter().rposition(|event| matches!(event, Event::BackupEnded))?;
        let mut items = Vec::new();
        let mut tokens = Vec::new();
        let mut listings = Vec::new();
        let mut maybe_cancelled = BTreeSet::new();
        let mut executions: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (index, event) in events.iter().enumerate() {
            match event {
                Event::Created { id, kind, sent } => {
                    items.push(Item { id, kind: *kind, sent: *sent, acknowledged: index });
                }
                Event::CancelSent { id } if index < backup_ended => {
                    maybe_cancelled.insert(id.as_str());
                }
                Event::Delivered { task, fence } => {
                    executions.entry(task.as_str()).or_default().push(index);
                    tokens.push((index, *fence));
                }
                Event::Leased { job, task, token } => {
                    executions.entry(job.as_str()).or_default().push(index);
                    executions.entry(task.as_str()).or_default().push(index);
                    tokens.push((index, *token));
                }
                Event::Listed(listing) => listings.push(listing),
                _ => {}
            }
        }
        Some(Self {
            events,
            backup_began: events.iter().rposition(|event| matches!(event, Event::BackupBegan))?,
            backup_ended,
            destroyed: events.iter().position(|event| matches!(event, Event::Destroyed))?,
            resume_began: events.iter().position(|event| matches!(event, Event::ResumeBegan))?,
            items,
            maybe_cancelled,
            executions,
            tokens,
            first_listing: listings.first().copied()?,
            last_listing: listings.last().copied()?,
        })
    }

    fn first_state(&self, id: &str) -> Option<State> {
        self.first_listing.items.get(id).copied()
    }

    fn last_state(&self, id: &str) -> Option<State> {
        self.last_listing.items.get(id).copied()
    }

    fn executions_of(&self, id: &str) -> &[usize] {
        self.executions.get(id).map(Vec::as_slice).unwrap_or_default()
    }

    fn is_executed_after(&self, id: &str, event: usize) -> bool {
        self.executions_of(id).iter().any(|index| *index > event)
    }

    /// Whether the item was delivered or leased, not counting what the restore has undone.
    fn is_executed(&self, id: &str) -> bool {
        self.executions_of(id).iter().any(|index| *index < self.backup_ended)
            || self.is_executed_after(id, self.destroyed)
    }
}

/// Completes a verdict whose counts are all required for coverage.
fn verdict(findings: Findings, counts: Vec<(&'static str, usize)>) -> Verdict {
    let names: Vec<&str> = counts.iter().map(|(name, _)| *name).collect();
    let counts = counts.into_iter().map(|(name, count)| (name, count as u64)).collect();
    findings.verdict(counts).requiring(&names)
}

fn restored(seen: &Observed<'_>) -> Verdict {
    let guarantee = "Everything acknowledged before the backup began is restored";
    let mut findings = Findings::new("restored", guarantee);
    let mut created = 0;
    let mut cancelled = 0;
    let mut completed = 0;
    for (index, event) in seen.events[..seen.backup_began].iter().enumerate() {
        let problem = match event {
            Event::Created { id, kind, .. } if !seen.maybe_cancelled.contains(id.as_str()) => {
                created += 1;
                let may_be_gone =
                    matches!(kind, Kind::Task | Kind::QueueTask) && seen.is_executed(id);
                (seen.first_state(id).is_none() && !may_be_gone).then(|| {
                    format!("{kind:?} {id} was acknowledged before the backup, but is missing")
                })
            }
            Event::Cancelled { id } => {
                cancelled += 1;
                let is_back = seen.is_executed_after(id, seen.destroyed)
                    || seen.last_state(id).is_some_and(|state| state != State::Cancelled);
                is_back.then(|| format!("{id} was cancelled before the backup, but has returned"))
            }
            Event::Completed { job } => {
                completed += 1;
                let is_undone = seen.first_state(job) != Some(State::Succeeded)
                    || seen.is_executed_after(job, seen.destroyed);
                is_undone
                    .then(|| format!("the completion of job {job} before the backup is missing"))
            }
            _ => None,
        };
        if let Some(problem) = problem {
            findings.add([index as u64], problem);
        }
    }
    let counts = vec![("created", created), ("cancelled", cancelled), ("completed", completed)];
    verdict(findings, counts)
}

/// Markers are spread over the shards. If the backup contains one, it must contain all that were
/// acknowledged before that one was sent.
fn cut(seen: &Observed<'_>) -> Verdict {
    let mut findings = Findings::new("cut", "The backup is a consistent cut of all shards");
    let (kept, missing): (Vec<&Item<'_>>, Vec<&Item<'_>>) = seen
        .items
        .iter()
        .filter(|item| item.kind == Kind::Marker && !seen.maybe_cancelled.contains(item.id))
        .partition(|item| seen.first_state(item.id).is_some());
    if let Some(earlier) = missing.first() {
        for later in kept.iter().filter(|item| item.sent > earlier.acknowledged) {
            let problem = format!(
                "the backup has task {}, but not its predecessor {}, which was acknowledged before \
                 that task was sent",
                later.id, earlier.id
            );
            findings.add([earlier.acknowledged as u64, later.acknowledged as u64], problem);
        }
    }
    verdict(findings, vec![("in_backup", kept.len()), ("after_backup", missing.len())])
}

fn tokens(seen: &Observed<'_>) -> Verdict {
    let guarantee = "Every token of the restored cluster exceeds all tokens of the old cluster";
    let mut findings = Findings::new("tokens", guarantee);
    let (old, new) =
        seen.tokens.split_at(seen.tokens.partition_point(|(index, _)| *index < seen.destroyed));
    if let Some((old_index, highest)) = old.iter().max_by_key(|(_, token)| *token) {
        for (index, token) in new.iter().filter(|(_, token)| token <= highest) {
            let problem =
                format!("token {token} does not exceed {highest}, which the old cluster issued");
            findings.add([*old_index as u64, *index as u64], problem);
        }
    }
    let after_backup = old.iter().filter(|(index, _)| *index > seen.backup_ended).count();
    let leases =
        new.iter().filter(|(index, _)| matches!(seen.events[*index], Event::Leased { .. })).count();
    let counts = vec![
        ("old_after_backup", after_backup),
        ("new_deliveries", new.len() - leases),
        ("new_leases", leases),
    ];
    verdict(findings, counts)
}

fn paused(seen: &Observed<'_>) -> Verdict {
    let guarantee = "Nothing is delivered or leased between the restore and the resume";
    let mut findings = Findings::new("paused", guarantee);
    for (index, event) in seen.events[..seen.resume_began].iter().enumerate().skip(seen.destroyed) {
        let action = match event {
            Event::Delivered { task, .. } => format!("task {task} was delivered"),
            Event::Leased { job, .. } => format!("job {job} was leased"),
            _ => continue,
        };
        findings.add([index as u64], format!("{action} before the resume"));
    }
    let is_waiting = |item: &&Item<'_>| {
        item.kind != Kind::Marker && seen.first_state(item.id) == Some(State::Pending)
    };
    verdict(findings, vec![("waiting", seen.items.iter().filter(is_waiting).count())])
}

fn finished(seen: &Observed<'_>) -> Verdict {
    let guarantee = "Work that was in progress during the backup finishes after the resume";
    let mut findings = Findings::new("finished", guarantee);
    let mut in_progress = Vec::new();
    for &Item { id, kind, acknowledged, .. } in &seen.items {
        if seen.first_state(id) != Some(State::Pending) {
            continue;
        }
        in_progress.push(kind);
        let state = seen.last_state(id);
        let is_done = match kind {
            Kind::Marker => state == Some(State::Pending),
            Kind::Task => state.is_none() && seen.is_executed_after(id, seen.destroyed),
            // Its job may have finished just before the snapshot.
            Kind::QueueTask => state.is_none() && seen.is_executed(id),
            Kind::Recurring => {
                state == Some(State::Pending) && seen.is_executed_after(id, seen.resume_began)
            }
            Kind::Job | Kind::Run => {
                state == Some(State::Succeeded)
                    || (state == Some(State::Cancelled) && seen.maybe_cancelled.contains(id))
            }
        };
        if !is_done {
            let state = state.map_or_else(|| "gone".to_owned(), |state| format!("{state:?}"));
            let problem = format!("{kind:?} {id} is stuck or lost; at the end it is {state}");
            findings.add([acknowledged as u64], problem);
        }
    }
    if seen.last_listing.is_rebalancing {
        findings.add([], "the slot migration from the backup did not finish".to_owned());
    }
    let count = |wanted: Kind| in_progress.iter().filter(|kind| **kind == wanted).count();
    let counts = vec![
        ("recurring", count(Kind::Recurring)),
        ("queue_tasks", count(Kind::QueueTask)),
        ("jobs", count(Kind::Job)),
        ("runs", count(Kind::Run)),
    ];
    verdict(findings, counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A valid history, with one event per line. An ID's first word gives the item's kind. A
    /// listing marks succeeded items with `+`, failed ones with `!` and cancelled ones with `-`.
    const VALID: &str = "\
create recurring task-early task-late marker-1 marker-x queue-early queue-late
create job-early job-late job-x run-late run-x
deliver task-early 1.1
lease job-early queue-early 1.7
complete job-early
cancel marker-x job-x run-x
begin
create marker-2
create marker-3
end
create marker-4
cancel marker-1
deliver task-late 3.5
lease job-late queue-late 2.9
complete job-late
destroy
list recurring task-late marker-1 marker-2 queue-late +job-early job-late -job-x run-late run-x
resume
deliver task-late 9.1
deliver recurring 9.2
lease job-late queue-late 9.20
list recurring marker-1 marker-2 +job-early +job-late -job-x +run-late -run-x
";

    fn kind(id: &str) -> Kind {
        match id.split('-').next().unwrap() {
            "task" => Kind::Task,
            "marker" => Kind::Marker,
            "recurring" => Kind::Recurring,
            "queue" => Kind::QueueTask,
            "job" => Kind::Job,
            "run" => Kind::Run,
            other => panic!("unknown kind {other}"),
        }
    }

    fn listing(words: &[String]) -> Listing {
        let item = |word: &String| {
            let (state, id) = match word.split_at(1) {
                ("+", id) => (State::Succeeded, id),
                ("!", id) => (State::Failed, id),
                ("-", id) => (State::Cancelled, id),
                _ => (State::Pending, word.as_str()),
            };
            (id.to_owned(), state)
        };
        let is_rebalancing = words.iter().any(|word| word == "rebalancing");
        Listing { items: words.iter().map(item).collect(), is_rebalancing }
    }

    /// The items on one `create` line are created concurrently.
    fn parse(text: &str) -> Vec<Event> {
        let mut events = Vec::new();
        for line in text.lines() {
            let mut words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let verb = words.remove(0);
            let sent = events.len();
            match (verb.as_str(), words.as_slice()) {
                ("create", ids) => events.extend(ids.iter().map(|id| Event::Created {
                    id: id.clone(),
                    kind: kind(id),
                    sent,
                })),
                ("cancel", ids) => {
                    events.extend(ids.iter().map(|id| Event::CancelSent { id: id.clone() }));
                    events.extend(ids.iter().map(|id| Event::Cancelled { id: id.clone() }));
                }
                ("deliver", [task, fence]) => events
                    .push(Event::Delivered { task: task.clone(), fence: fence.parse().unwrap() }),
                ("lease", [job, task, token]) => events.push(Event::Leased {
                    job: job.clone(),
                    task: task.clone(),
                    token: token.parse().unwrap(),
                }),
                ("complete", [job]) => events.push(Event::Completed { job: job.clone() }),
                ("begin", []) => events.push(Event::BackupBegan),
                ("end", []) => events.push(Event::BackupEnded),
                ("destroy", []) => events.push(Event::Destroyed),
                ("resume", []) => events.push(Event::ResumeBegan),
                ("list", ids) => events.push(Event::Listed(listing(ids))),
                _ => panic!("invalid line: {line}"),
            }
        }
        events
    }

    /// Checks [`VALID`] with every `from` replaced by `to`, and returns each violation with the
    /// name of its checker.
    fn violations(from: &str, to: &str) -> Vec<String> {
        assert!(VALID.contains(from), "the history should contain '{from}'");
        let verdicts = all(&parse(&VALID.replace(from, to)));
        assert_eq!(verdicts.len(), 5);
        let mut found = Vec::new();
        for verdict in verdicts {
            for violation in verdict.violations {
                found.push(format!("{}: {}", verdict.checker, violation.what));
            }
        }
        found
    }

    #[test]
    fn valid_histories_pass() {
        for (from, to) in [
            ("resume", "resume"),
            // A write during the backup may be missing.
            ("marker-1 marker-2", "marker-1"),
            // Concurrent writes have no order.
            ("create marker-2\ncreate marker-3", "create marker-3 marker-2"),
            // A cancellation during the backup may be in it.
            ("begin", "create marker-y\nbegin\ncancel marker-y"),
            // A task that was delivered during the backup may be gone.
            ("begin", "create task-y\nbegin\ndeliver task-y 1.2"),
            // Only the last attempt to take a backup counts.
            ("begin", "begin\nbegin"),
        ] {
            assert_eq!(violations(from, to), Vec::<String>::new(), "with '{to}'");
        }
        assert!(is_finished(&parse(VALID)));
        assert!(!is_finished(&parse(&VALID.replace("+run-late", "run-late"))));
    }

    #[test]
    fn each_violation_is_found_by_one_checker() {
        let first = "run-late run-x\nresume";
        let last = "-job-x +run-late -run-x";
        for (from, to, expected) in [
            ("begin", "create job-y\nbegin", "restored: Job job-y was acknowledged"),
            ("begin", "create run-y\nbegin", "restored: Run run-y was acknowledged"),
            ("begin", "begin\ncreate task-y\nbegin", "restored: Task task-y was acknowledged"),
            ("deliver task-early 1.1\n", "", "restored: Task task-early was acknowledged"),
            (
                "begin",
                "create recurring-y\ndeliver recurring-y 1.2\nbegin",
                "restored: Recurring recurring-y was acknowledged",
            ),
            ("marker-1 marker-2", "marker-1 marker-2 marker-x", "restored: marker-x was cancelled"),
            (last, "+job-x +run-late -run-x", "restored: job-x was cancelled"),
            ("resume", "resume\nlease job-x none 9.3", "restored: job-x was cancelled"),
            (
                "queue-late +job-early",
                "queue-late job-early",
                "restored: the completion of job job-early",
            ),
            ("complete job-early\n", "", "restored: counted no 'completed'"),
            ("marker-1 marker-2", "marker-1 marker-3", "cut: the backup has task marker-3"),
            ("recurring 9.2", "recurring 3.5", "tokens: token 3.5 does not exceed 3.5"),
            ("queue-late 9.20", "queue-late 2.20", "tokens: token 2.20 does not exceed 3.5"),
            ("destroy", "destroy\ndeliver recurring 9.0", "paused: task recurring was delivered"),
            (first, "run-late run-x\nlease job-late none 9.0\nresume", "paused: job job-late"),
            ("deliver task-late 9.1\n", "", "finished: Task task-late is stuck or lost"),
            ("deliver recurring 9.2\n", "", "finished: Recurring recurring"),
            ("queue-late 9.20", "none 9.20", "finished: QueueTask queue-late"),
            (last, "-job-x +run-late -run-x queue-late", "finished: QueueTask queue-late"),
            (last, "-job-x +run-late -run-x !task-late", "finished: Task task-late"),
            ("+job-late", "job-late", "finished: Job job-late"),
            ("+run-late", "-run-late", "finished: Run run-late"),
            ("marker-2 +job-early", "+job-early", "finished: Marker marker-2"),
            (last, "-job-x +run-late -run-x rebalancing", "finished: the slot migration"),
        ] {
            let found = violations(from, to);
            assert!(
                found.len() == 1 && found[0].starts_with(expected),
                "with '{to}' for '{from}', expected '{expected}': {found:?}"
            );
        }
    }

    #[test]
    fn delivery_after_the_backup_does_not_excuse_a_missing_task() {
        let text = VALID.replace("list recurring task-late", "list recurring");
        assert!(all(&parse(&text))[0].holds(), "the restored cluster delivered the task");
        let verdicts = all(&parse(&text.replace("deliver task-late 9.1\n", "")));
        assert!(verdicts[0].violations[0].what.starts_with("Task task-late"), "{verdicts:?}");
    }

    #[test]
    fn history_without_resume_has_no_verdict() {
        let events = parse(&VALID.replace("resume\n", ""));
        assert!(all(&events).is_empty() && !is_finished(&events));
    }
}

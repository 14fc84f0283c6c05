//! Checks that a task key has one holder at a time, that a replacement is atomic, and that the last
//! content of each task is delivered.
//!
//! Each registration has its own token, so a delivery shows which content it carries. The tasks
//! never run out of attempts: each ends by an accepted attempt or by a cancellation.
//!
//! A *put* is a registration with a key. A put that replaces the key's holder either changes that
//! task's content *in place*, or creates a *follower*: a new task that must wait until its
//! *predecessor*, the old holder, has finished. An attempt was accepted if it has an `output`.

use std::collections::{BTreeMap, BTreeSet};

use crate::check::{Findings, Limits, Verdict};
use crate::history::flows::{Attempt, OnConflict, WorkflowCall, WorkflowCallResult};
use crate::history::{Call, CallResult, EventType, History, Token};

/// A request that did not definitely fail. Times are event indexes.
struct Request<'h> {
    /// `None` for a cancellation.
    put: Option<(Token, OnConflict)>,
    called: u64,
    /// `u64::MAX` if the outcome is unknown.
    ended: u64,
    result: Option<&'h WorkflowCallResult>,
}

impl Request<'_> {
    /// The task in which a registration is known to have stored its content.
    fn stored_in(&self) -> Option<&str> {
        match self.result? {
            WorkflowCallResult::Made { id } | WorkflowCallResult::Replaced { id } => Some(id),
            _ => None,
        }
    }

    fn is_unknown_put(&self) -> bool {
        self.put.is_some() && self.result.is_none()
    }

    fn may_store_in(&self, task: &str) -> bool {
        self.is_unknown_put() || self.stored_in() == Some(task)
    }

    fn may_cancel(&self) -> bool {
        self.put.is_none() && self.result != Some(&WorkflowCallResult::NotFound)
    }

    fn has_token(&self, token: Token) -> bool {
        self.put.is_some_and(|(own, _)| own == token)
    }
}

/// Everything that happened to one key.
#[derive(Default)]
struct KeyHistory<'h> {
    requests: Vec<Request<'h>>,
    /// Each attempt with its event index, in order of arrival.
    arrivals: Vec<(u64, &'h Attempt)>,
}

impl KeyHistory<'_> {
    /// Whether `task` may have ended before the event `index`.
    fn may_have_ended(&self, task: &str, index: u64) -> bool {
        self.requests.iter().any(|request| request.may_cancel() && request.called < index)
            || self.arrivals.iter().any(|(at, attempt)| {
                *at < index && attempt.task == task && attempt.output.is_some()
            })
    }

    /// Describes what is wrong with the attempt that arrived at event `index`, if anything.
    fn check_arrival(&self, index: u64, attempt: &Attempt) -> Option<&'static str> {
        let Some(put) = self
            .requests
            .iter()
            .find(|put| put.has_token(attempt.token) && put.may_store_in(&attempt.task))
        else {
            return Some("carries content that was not stored in this task");
        };
        let mut requests = self.requests.iter();
        if requests.any(|next| next.called > put.ended && next.stored_in() == put.stored_in()) {
            return Some("carries content that was replaced in place");
        }
        self.arrivals.iter().find_map(|(_, other)| {
            if (other.task == attempt.task) != (other.token == attempt.token) {
                return Some("does not have exactly one content per task");
            }
            let is_predecessor = other.task != attempt.task && other.fence < attempt.fence;
            let overlaps = || {
                !self.may_have_ended(&other.task, index)
                    || self
                        .arrivals
                        .iter()
                        .any(|(_, late)| late.task == other.task && late.fence > attempt.fence)
            };
            (is_predecessor && overlaps()).then_some("started before its predecessor had finished")
        })
    }

    /// Describes what is wrong with a put's response, or that its content was never delivered.
    fn check_put(&self, put: &Request<'_>, token: Token) -> Option<&'static str> {
        let others = || self.requests.iter().filter(move |other| other.called != put.called);
        let mut earlier = others().filter(|other| other.called < put.ended);
        let is_justified = match put.result? {
            // The key was free, so every task that was stored before the call may have ended.
            WorkflowCallResult::Made { .. } => earlier.all(|other| {
                other.ended > put.called
                    || other.stored_in().is_none_or(|task| self.may_have_ended(task, put.ended))
            }),
            WorkflowCallResult::Kept { id } => earlier.any(|other| other.may_store_in(id)),
            // A replacement or a conflict needs some holder.
            _ => earlier.any(|other| other.is_unknown_put() || other.stored_in().is_some()),
        };
        if !is_justified {
            return Some("got a response that contradicts whether the key was held");
        }
        let task = put.stored_in()?;
        let may_be_superseded = others().filter(|other| other.ended > put.called).any(|other| {
            other.may_cancel()
                || (matches!(other.put, Some((_, OnConflict::Replace)))
                    && !matches!(other.result, Some(WorkflowCallResult::Made { .. }))
                    && other.may_store_in(task))
        });
        let is_delivered = self
            .arrivals
            .iter()
            .any(|(_, attempt)| attempt.token == token && attempt.output.is_some());
        (!is_delivered && !may_be_superseded).then_some("was acknowledged but never delivered")
    }

    /// Each cancellation that was in time needs a task of its own that was never delivered.
    fn has_delivered_cancelled_task(&self) -> bool {
        let mut undelivered: BTreeSet<&str> =
            self.requests.iter().filter_map(|request| request.stored_in()).collect();
        undelivered.retain(|task| self.arrivals.iter().all(|(_, attempt)| attempt.task != *task));
        let unknown = self.requests.iter().filter(|request| request.is_unknown_put()).count();
        let is_in_time = |request: &&Request<'_>| request.result == Some(&WorkflowCallResult::Done);
        self.requests.iter().filter(is_in_time).count() > undelivered.len() + unknown
    }
}

fn by_key(history: &History) -> BTreeMap<&str, KeyHistory<'_>> {
    let mut keys: BTreeMap<&str, KeyHistory<'_>> = BTreeMap::new();
    let mut key_of_token: BTreeMap<Token, &str> = BTreeMap::new();
    for operation in history.operations() {
        let (key, put) = match operation.call {
            Call::Flow(WorkflowCall::PutKey { token, key, on_conflict, .. }) => {
                key_of_token.insert(*token, key.as_str());
                (key, Some((*token, *on_conflict)))
            }
            Call::Flow(WorkflowCall::CancelKey { key }) => (key, None),
            _ => continue,
        };
        let (result, ended) = match (operation.result(), operation.end) {
            (Some(CallResult::Flow(result)), Some((_, _, index))) => (Some(result), index),
            _ if operation.failed() => continue,
            _ => (None, u64::MAX),
        };
        let request = Request { put, called: operation.call_index, ended, result };
        keys.entry(key.as_str()).or_default().requests.push(request);
    }
    for (index, event) in (0..).zip(&history.events) {
        if let EventType::ReachedByKey(attempt) = &event.kind {
            let key = key_of_token.get(&attempt.token).copied().unwrap_or_default();
            keys.entry(key).or_default().arrivals.push((index, attempt));
        }
    }
    keys
}

pub(super) fn check(history: &History, _: &Limits) -> Verdict {
    let mut findings = Findings::new(
        "keys",
        "A key's tasks run one at a time, each with the last content that was stored in it",
    );
    let mut delivered = 0;
    let mut in_place = 0;
    let mut followers = 0;
    for (name, key) in by_key(history) {
        for (index, attempt) in &key.arrivals {
            delivered += 1;
            if let Some(reason) = key.check_arrival(*index, attempt) {
                findings.add([*index], format!("{name}: task {} {reason}", attempt.task));
            }
        }
        for put in &key.requests {
            let Some((token, _)) = put.put else { continue };
            if let Some(reason) = key.check_put(put, token) {
                findings.add([put.called, put.ended], format!("{name}: request {token} {reason}"));
            }
            if matches!(put.result, Some(WorkflowCallResult::Replaced { .. })) {
                let mut earlier = key.requests.iter().filter(|other| other.called < put.called);
                match earlier.any(|other| other.stored_in() == put.stored_in()) {
                    true => in_place += 1,
                    false => followers += 1,
                }
            }
        }
        if key.has_delivered_cancelled_task() {
            findings.add(
                key.requests.iter().map(|request| request.called),
                format!("{name}: a task was delivered although it was cancelled in time"),
            );
        }
    }
    findings.verdict(vec![
        ("delivered", delivered),
        ("in_place", in_place),
        ("followers", followers),
    ])
}

#[cfg(test)]
mod tests {
    use boomerang_core::Fence;

    use super::*;
    use crate::check::fixtures::{HistoryBuilder, LIMITS, failed, unknown};
    use crate::history::Completion;

    /// Checks a history of one key, whose events follow each other. `put 1 made a` registers token
    /// 1 and gets the task ID `a`, and `accept 1 a` is an accepted attempt of that task and token.
    fn violations(script: &str) -> String {
        let mut builder = HistoryBuilder::new();
        for (step, text) in (1..).zip(script.split(", ")) {
            let words: Vec<&str> = text.split(' ').collect();
            let at = step * 10;
            let key = "k".to_owned();
            let id = words[words.len() - 1].to_owned();
            if let [verb @ ("accept" | "reject"), token, _] = words[..] {
                let attempt = Attempt {
                    token: token.parse().unwrap(),
                    step: None,
                    task: id,
                    occurrence: 0,
                    number: 1,
                    due_ms: 0,
                    fence: Fence { term: 1, seq: step },
                    inputs: BTreeMap::new(),
                    output: (verb == "accept").then(String::new),
                };
                builder = builder.event(at, EventType::ReachedByKey(attempt));
                continue;
            }
            let (call, outcome) = match words[..] {
                ["put", token, outcome, ..] => {
                    let token = token.parse().unwrap();
                    let on_conflict = OnConflict::Replace;
                    let call =
                        WorkflowCall::PutKey { token, key, on_conflict, delay_ms: 0, refusals: 0 };
                    (call, outcome)
                }
                _ => (WorkflowCall::CancelKey { key }, words[1]),
            };
            let ok = |result| Completion::Ok(CallResult::Flow(result));
            let end = match outcome {
                "made" => ok(WorkflowCallResult::Made { id }),
                "replaced" => ok(WorkflowCallResult::Replaced { id }),
                "kept" => ok(WorkflowCallResult::Kept { id }),
                "conflict" => ok(WorkflowCallResult::Conflict),
                "done" => ok(WorkflowCallResult::Done),
                "late" => ok(WorkflowCallResult::TooLate),
                "failed" => failed(),
                _ => unknown(),
            };
            builder = builder.operation(at, at + 1, Call::Flow(call), end);
        }
        format!("{:?}", check(&builder.history(), &LIMITS).violations)
    }

    #[test]
    fn valid_histories_pass() {
        for script in [
            "put 1 made a, put 2 kept a, put 3 conflict, put 4 replaced a, accept 4 a",
            "put 1 made a, reject 1 a, put 2 replaced b, put 3 replaced b, accept 1 a, accept 3 b",
            "put 1 made a, accept 1 a, put 2 made b, cancel done",
            "put 1 made a, reject 1 a, cancel late, put 2 made b, accept 2 b",
            "put 1 made a, put 2 unknown, accept 2 a",
            "put 1 unknown, put 2 kept a, cancel done",
        ] {
            assert_eq!(violations(script), "[]", "{script}");
        }
    }

    #[test]
    fn invalid_histories_fail() {
        for (script, reason) in [
            ("put 1 made a, put 2 kept a, accept 2 a", "not stored in this task"),
            ("put 1 failed, accept 1 a", "not stored in this task"),
            ("put 1 made a, put 2 replaced a, accept 1 a", "replaced in place"),
            ("put 1 made a, reject 1 a, put 2 unknown, accept 2 a", "one content per task"),
            ("put 1 made a, reject 1 a, put 2 replaced b, accept 2 b", "before its predecessor"),
            (
                "put 1 made a, accept 1 a, put 2 replaced b, accept 2 b, accept 1 a",
                "before its predecessor",
            ),
            ("put 1 made a, put 2 made b, accept 1 a, accept 2 b", "whether the key was held"),
            ("put 1 made a, put 2 kept b, accept 1 a", "whether the key was held"),
            ("put 1 conflict", "whether the key was held"),
            ("put 1 made a, put 2 replaced b, accept 2 b", "never delivered"),
            ("put 1 made a, cancel done, accept 1 a", "cancelled in time"),
        ] {
            let found = violations(script);
            assert!(found.contains(reason), "{script}: expected '{reason}', got {found}");
        }
    }
}

//! End-to-end tests of workflow runs on in-memory rows. The fixture acts as the leader, and finds
//! due tasks only through the due-time index.

mod compensations;
mod pile_up;
mod starts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};

use boomerang_core::{
    ClientNumber, Failure, FailureClass, GroupId, Outcome, Quota, Retry, RetryDefaults, ShardId,
    Slots,
};
use boomerang_faults::Fault;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::RunRowKind;
use boomerang_schema::overlay::{MemoryRows, Overlay, Rows};
use boomerang_schema::rows::restore::RestoreState;
use boomerang_schema::rows::workflows::{
    ConcurrencyLimit, Phase, Progress, StepRow, Summary, ValueRow, WorkflowTaskKind,
};
use boomerang_schema::rows::{PolicyRow, Redacted, ShardMetaRow, UsageRow};
use boomerang_schema::table::{self, StateKey, StateRow};
use boomerang_schema::{StoreError, codec};
use boomerang_seed::rounds;
use boomerang_workflow::StepState::{Cancelled, Failed, Omitted, Ready, Skipped, Succeeded};
use boomerang_workflow::{Document, SizeLimit};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::{Value, json};

use super::*;
use crate::{Batch, Cancel, DispatchStatus, Migration, MigrationPhase, Reply, Request, Settle};

const GROUP: GroupId = GroupId(1);
const OWNER: Owner = Owner { client: ClientNumber(2), namespace: NamespaceId(3) };
const URL: &str = "http://receiver/";
/// Maps to slot 0, which holds all runs in these tests.
const KEY: IdempotencyHash = IdempotencyHash([0; 16]);

struct CountingRows<'a> {
    rows: &'a MemoryRows,
    reads: AtomicUsize,
}

impl Rows for CountingRows<'_> {
    fn get(&self, key: &Key) -> Result<Option<Vec<u8>>, StoreError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.rows.get(key)
    }
}

/// An attempt as seen by its receiver.
#[derive(Debug, Clone)]
struct Call {
    id: ItemId,
    attempt: u32,
    name: String,
    payload: Bytes,
}

impl Call {
    /// Builds the request that settles this attempt. On success, the output is the call's name.
    fn settle(&self, succeeds: bool) -> Request {
        let outcome = match succeeds {
            true => Outcome::AcknowledgedWithOutput(json!(self.name).to_string().into()),
            false => Outcome::Failed(Failure::new(FailureClass::BadStatus, "no")),
        };
        self.settle_with(outcome)
    }

    fn settle_with(&self, outcome: Outcome) -> Request {
        Request::Settle(Settle {
            id: self.id,
            occurrence: 0,
            attempt: self.attempt,
            outcome,
            job_retries: 0,
            dispatched_ms: 0,
            plan: None,
        })
    }
}

#[derive(Default)]
struct TestShard {
    rows: MemoryRows,
    meta: ShardMetaRow,
    now_ms: u64,
    log: Vec<Bytes>,
    /// Largest number of row reads and writes by a single log entry.
    touched_max: usize,
}

impl TestShard {
    fn apply(&mut self, requests: Vec<Request>) -> Vec<Reply> {
        self.now_ms += 1;
        let now_ms = self.now_ms;
        let entry =
            Batch { now_ms, watermark_ms: now_ms + 1_000, requests, ..Batch::default() }.encode(0);
        let counting_rows = CountingRows { rows: &self.rows, reads: AtomicUsize::new(0) };
        let mut overlay = Overlay::new(&counting_rows);
        let applied =
            crate::apply(GROUP, &mut overlay, &mut self.meta, Batch::decode(&entry).unwrap())
                .unwrap();
        let writes = overlay.into_writes();
        self.touched_max = self.touched_max.max(writes.len() + counting_rows.reads.into_inner());
        self.rows.store(writes);
        self.log.push(entry);
        applied.replies
    }

    fn request(&mut self, request: RunRequest) -> RunReply {
        let Reply::Run(reply) = self.apply(vec![Request::Run(Box::new(request))]).remove(0) else {
            panic!("expected Reply::Run")
        };
        reply
    }

    fn control(&mut self, id: ItemId, action: RunAction) -> RunReply {
        let reply = self.request(RunRequest::Control(id, "me".parse().unwrap(), action));
        if reply == RunReply::Done {
            let Progress { phase, expiry_ms, .. } = self.run(id);
            let is_live = matches!(phase, Phase::Scheduled | Phase::Queued | Phase::Running);
            assert!(!is_live || expiry_ms.is_none(), "a live run must not expire");
        }
        reply
    }

    /// Builds the `Start` and `Load` requests for a new run.
    fn start_requests(
        &self,
        definition: &Value,
        customize: impl Fn(&mut NewRun),
    ) -> Vec<RunRequest> {
        let workflow: WorkflowName = "w".parse().unwrap();
        let graph =
            Document::from_json(&definition.to_string()).unwrap().compile(&workflow, None).unwrap();
        let once = Retry { attempts_max: 1, ..Retry::CALLBACK };
        let graph = graph.with_retry_defaults(RetryDefaults { callback: once, job: Some(once) });
        let ChunkedDefinition { head, mut chunks, cleanup_timeout_ms, .. } = graph.into();
        let spec = RunSpec {
            owner: OWNER,
            client: "me".parse().unwrap(),
            author: OWNER,
            starter: OWNER,
            allow_starter: Vec::new(),
            may_sign: true,
            size_limit: SizeLimit::RUN,
            step_size_limit: SizeLimit::RUN,
            cleanup_timeout_ms,
            workflow,
            version: 1,
            serial: 1,
            tags: Default::default(),
            key: None,
            started_by: "request".into(),
            depth: 0,
            idempotency: None,
            concurrency_limit: head.head.concurrency.as_ref().map(|rule| ConcurrencyLimit {
                key: String::new(),
                hash: KEY,
                limit: rule.limit,
            }),
            secret: Redacted(vec![7]),
            step_count: head.head.step_count,
            compensations: head.head.compensations.clone(),
            finally: head.head.finally,
            timeout_ms: head.head.timeout_ms,
            traceparent: Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into()),
            scheduled_for_ms: 0,
            ordered_queues: Vec::new(),
            is_placeholder: false,
        };
        let mut new_run = NewRun {
            spec,
            head,
            input: "{}".into(),
            due: Due::default(),
            step_definitions: chunks.remove(0),
            quotas: RunQuotas::default(),
            over_quota: false,
            is_precancelled: false,
            waiter: None,
        };
        customize(&mut new_run);
        let id = ItemId::new(self.now_ms, Slot(0), self.now_ms);
        let loads = chunks.into_iter().map(|chunk| RunRequest::Load(id, chunk));
        std::iter::once(RunRequest::Start(id, Box::new(new_run))).chain(loads).collect()
    }

    fn start_with(&mut self, definition: &Value, customize: impl Fn(&mut NewRun)) -> ItemId {
        for request in self.start_requests(definition, customize) {
            if let RunReply::Started { id, .. } = self.request(request) {
                return id;
            }
        }
        panic!("the run should start");
    }

    fn start(&mut self, definition: &Value) -> ItemId {
        self.start_with(definition, |_| {})
    }

    fn row<K: StateRow>(
        &self,
        kind: RunRowKind<K>,
        id: ItemId,
        step_ref: StepRef,
    ) -> Option<K::Value> {
        kind(GROUP, id, step_ref).read(&self.rows).unwrap()
    }

    fn run(&self, id: ItemId) -> Progress {
        Key::run(GROUP, id).read(&self.rows).unwrap().unwrap().progress
    }

    fn usage(&self) -> UsageRow {
        Key::usage(GROUP, OWNER).read(&self.rows).unwrap().unwrap_or_default()
    }

    fn outcome(&self, id: ItemId) -> Option<StepState> {
        self.run(id).verdict.filter(|_| self.run(id).phase == Phase::Ended)
    }

    fn steps(&self, id: ItemId) -> Vec<StepRow> {
        let steps = (0..self.run(id).loaded).map(StepRef::from);
        steps
            .map(|step_ref| {
                self.row(Key::step, id, step_ref).unwrap_or_else(|| StepRow::new(step_ref))
            })
            .collect()
    }

    fn states(&self, id: ItemId) -> Vec<StepState> {
        self.steps(id).iter().map(|step| step.state).collect()
    }

    /// Returns up to 64 due tasks, split into wake requests and calls to deliver.
    fn due(&self) -> (Vec<Request>, Vec<Call>) {
        let mut wakes = Vec::new();
        let mut calls = Vec::new();
        let mut due = table::DueIndex::range(GROUP).below(self.now_ms + 1);
        for (table::DueIndex { id, .. }, _) in due.scan(&self.rows, 64).unwrap() {
            let found = crate::read_task(&self.rows, GROUP, id).unwrap().unwrap();
            let (task, cursor, payload) =
                crate::read_payload(&self.rows, GROUP, id, found).unwrap().unwrap();
            let Some(WorkflowTaskKind::Deliver(step_task)) = task.kind.workflow_kind() else {
                wakes.push(Request::Wake(id));
                continue;
            };
            let name = format!(
                "{}{}",
                step_task.cancels.map_or("", |_| "cancel "),
                task.tags.unwrap().name().unwrap()
            );
            calls.push(Call { id, attempt: cursor.attempt, name, payload });
        }
        (wakes, calls)
    }

    /// Processes tasks until none are due, and returns the names of the calls made. Calls named in
    /// `failing` fail.
    fn run_until_idle(&mut self, failing: &[&str]) -> Vec<String> {
        let mut called = Vec::new();
        loop {
            let (mut requests, calls) = self.due();
            requests.extend(
                calls.iter().map(|call| call.settle(!failing.contains(&call.name.as_str()))),
            );
            if requests.is_empty() {
                return called;
            }
            called.extend(calls.into_iter().map(|call| call.name));
            self.apply(requests);
        }
    }

    /// Lets the finished runs `ids` expire, prunes them, and checks that no row is left.
    fn assert_pruned_after_retention(&mut self, ids: &[ItemId]) {
        for key in self.rows.0.keys() {
            let (_, parsed) = StateKey::parse(key.as_ref()).unwrap();
            assert!(
                matches!(parsed, StateKey::Usage(_)) || parsed.slot() == Some(Slot(0)),
                "{key:?} should belong to slot 0, so that it migrates with the run"
            );
        }
        assert_eq!(self.meta.active_runs, 0, "every run has ended");
        self.now_ms += RETENTION_MS;
        for &id in ids {
            while Key::run(GROUP, id).read(&self.rows).unwrap().is_some() {
                assert!(
                    self.run(id).expiry_ms.is_some(),
                    "the run should have an expiry time: {:?}",
                    self.run(id)
                );
                self.request(RunRequest::Prune(id));
            }
        }
        let remaining: Vec<_> =
            self.rows.0.keys().map(|key| StateKey::parse(key.as_ref())).collect();
        assert!(
            remaining.is_empty() && self.meta.pending == 0,
            "no rows should remain after pruning: {remaining:?}"
        );
    }
}

fn call(id: &str, after: &[&str]) -> Value {
    json!({"id": id, "after": after, "callback": URL})
}

/// A workflow with a first step, then `width` parallel steps, then a last step that waits for all
/// of them.
fn diamond(width: usize) -> Value {
    let names: Vec<String> = (0..width).map(|number| format!("s{number}")).collect();
    let mut steps = vec![call("first", &[])];
    steps.extend(names.iter().map(|name| call(name, &["first"])));
    steps.push(json!({"id": "last", "after": names, "callback": URL}));
    json!({"steps": steps})
}

fn retry_from(step: Option<StepNumber>) -> RunAction {
    RunAction::Retry(step, RunQuotas::default())
}

fn cancel() -> RunAction {
    RunAction::Cancel(None, "enough".into())
}

/// Builds a log for the golden test. It covers the request types and produces rows of every kind.
pub(crate) fn sample_log() -> Vec<Bytes> {
    let mut shard = TestShard::default();
    let access_scope = AccessScope::Own(OWNER);
    let definition = json!({
        "concurrency": {"key": "k", "limit": 1},
        "steps": [
            {"id": "go", "signal": "go", "timeout": "9s"},
            {"id": "each", "for_each": 2, "queue": "q", "handler": "h", "payload": "{{item}}"},
            {"id": "nap", "sleep": "1ms", "if": {"value": "{{input.n?}}", "equals": 1}},
            {"id": "sub", "after": ["each"], "workflow": "other", "input": {"all": "{{steps.each.output}}"}},
        ],
        "finally": {"callback": URL},
    });
    let client = "me".parse().unwrap();
    let summary = Summary {
        version: 1,
        client,
        created_ms: 1,
        description: "d".into(),
        step_count: 5,
        events: vec!["e".into()],
    };
    let approvers = [("me".to_owned(), OWNER.client)].into();
    let version = Box::new(VersionRow {
        summary,
        document: definition.to_string(),
        secret: None,
        approvers,
        destination_user: None,
    });
    let entry = Box::new(AuditRow {
        at_ms: 0,
        client: "me".into(),
        client_number: OWNER.client,
        address: None,
        namespace: Some(OWNER.namespace),
        action: "workflow.put".into(),
        subject: "w".into(),
        note: String::new(),
        count: 1,
    });
    shard.request(RunRequest::Put {
        owner: OWNER,
        access_scope,
        name: "w".parse().unwrap(),
        version,
        entry: entry.clone(),
    });
    shard.request(RunRequest::Delete {
        namespace: OWNER.namespace,
        access_scope,
        name: "x".parse().unwrap(),
        entry,
    });
    shard.request(RunRequest::Find {
        owner: OWNER,
        slot: Slot(0),
        key: KEY,
        reserve: None,
        labels: Vec::new(),
        waiter: None,
    });
    let id = shard.start_with(&definition, |new_run| new_run.spec.idempotency = Some(KEY));
    shard.apply(vec![shard.due().1[0].settle_with(Outcome::Started(id))]);
    for action in [
        RunAction::Pause(true),
        cancel(),
        retry_from(None),
        RunAction::Resolve(StepRef::default(), Wait::Signal, Ok("1".into())),
    ] {
        shard.control(id, action);
        shard.run_until_idle(&[]);
    }
    shard.request(RunRequest::Load(id, [].into()));
    shard.request(RunRequest::Prune(id));
    shard.start(&definition);
    let wide_run = shard
        .start(&json!({"steps": [{"id": "each", "for_each": 300, "limit": 1, "sleep": "9s"}]}));
    shard.apply(vec![Request::Wake(wide_run)]);
    shard.control(wide_run, cancel());
    starts::extend_sample_log(&mut shard);
    shard.log
}

/// A step in the reference model.
struct ModelStep {
    after: Vec<usize>,
    when: &'static str,
    is_tolerated: bool,
    condition_holds: bool,
    children: Option<usize>,
    fails: bool,
}

impl ModelStep {
    fn random(number: usize, rng: &mut StdRng) -> Self {
        let after: Vec<usize> = (0..number).filter(|_| rng.random_bool(0.3)).collect();
        let whens = ["all_succeeded", "all_done", "any_succeeded", "any_failed", "none_failed"];
        Self {
            when: whens[if after.is_empty() { 0 } else { rng.random_range(0..whens.len()) }],
            after,
            is_tolerated: rng.random_bool(0.3),
            condition_holds: rng.random_bool(0.9),
            children: rng.random_bool(0.2).then(|| rng.random_range(1..5)),
            fails: rng.random_bool(0.2),
        }
    }

    fn step(&self, number: usize) -> Value {
        let after: Vec<String> =
            self.after.iter().map(|predecessor| format!("s{predecessor}")).collect();
        let reads: Vec<String> = after
            .iter()
            .map(|predecessor| format!("{{{{steps.{predecessor}.output?}}}}"))
            .collect();
        let on_failure = if self.is_tolerated { "continue" } else { "fail_branch" };
        let mut step = json!({"id": format!("s{number}"), "callback": URL, "payload": reads, "on_failure": on_failure});
        if !after.is_empty() {
            step["after"] = json!(after);
            step["when"] = json!(self.when);
        }
        if !self.condition_holds {
            step["if"] = json!("{{input.missing?}}");
        }
        if let Some(children) = self.children {
            step["for_each"] = json!(children);
            step["limit"] = json!(2);
        }
        step
    }
}

/// A naive model of a run. Returns each step's final state, and each call's payload keyed by call
/// name.
fn reference_model(nodes: &[ModelStep]) -> (Vec<StepState>, BTreeMap<String, Value>) {
    let mut states = Vec::<StepState>::new();
    let mut outputs = Vec::<Value>::new();
    let mut calls = BTreeMap::new();
    // Failed steps, and steps that were omitted because of a failure.
    let mut failures = BTreeSet::new();
    for (number, node) in nodes.iter().enumerate() {
        let any =
            |state: StepState| node.after.iter().any(|predecessor| states[*predecessor] == state);
        let follows_failure = node.after.iter().any(|predecessor| failures.contains(predecessor));
        let should_run = match node.when {
            "all_succeeded" => {
                !any(Omitted)
                    && node.after.iter().all(|predecessor| {
                        states[*predecessor] != Failed || nodes[*predecessor].is_tolerated
                    })
            }
            "any_succeeded" => any(Succeeded),
            "any_failed" => any(Failed),
            "none_failed" => !follows_failure,
            _ => true,
        };
        let names: Vec<String> = match node.children {
            Some(children) => (0..children).map(|index| format!("s{number}[{index}]")).collect(),
            None => vec![format!("s{number}")],
        };
        let (state, output) = match (node.children, node.fails) {
            _ if !should_run => (Omitted, Value::Null),
            _ if !node.condition_holds => (Skipped, Value::Null),
            (None, false) => (Succeeded, json!(names[0])),
            (Some(_), false) => (Succeeded, json!(names)),
            (Some(children), true) if node.is_tolerated => {
                (Succeeded, Value::Array(vec![Value::Null; children]))
            }
            (_, true) => (Failed, Value::Null),
        };
        if should_run && node.condition_holds {
            let payload: Value =
                node.after.iter().map(|predecessor| outputs[*predecessor].clone()).collect();
            calls.extend(names.into_iter().map(|name| (name, payload.clone())));
        }
        if state == Failed || state == Omitted && follows_failure {
            failures.insert(number);
        }
        states.push(state);
        outputs.push(output);
    }
    (states, calls)
}

/// Runs a random graph and compares the result with the reference model. Attempts complete in
/// random order, and the run is paused at random. Every attempt is settled twice, and the second
/// outcome must be ignored. Then retries the run with the same failures and compares again.
///
/// Returns the log up to the end of the run.
fn compare_with_model(rng: &mut StdRng) -> Result<Vec<Bytes>, String> {
    let count = rng.random_range(1..12usize);
    let nodes: Vec<ModelStep> = (0..count).map(|number| ModelStep::random(number, rng)).collect();
    let steps: Vec<Value> =
        nodes.iter().enumerate().map(|(number, node)| node.step(number)).collect();
    let (states, payloads) = reference_model(&nodes);
    let definition = json!({"steps": steps});
    let mut shard = TestShard::default();
    let has_failed =
        states.iter().zip(&nodes).any(|(state, node)| *state == Failed && !node.is_tolerated);
    let id = shard.start(&definition);
    for is_retry in [false, true] {
        if is_retry {
            shard.control(id, retry_from(Some(rng.random_range(0..count) as u32)));
        }
        let mut called = BTreeSet::new();
        while shard.outcome(id).is_none() {
            let (mut requests, mut calls) = shard.due();
            assert!(
                shard.run(id).is_paused || requests.len() + calls.len() > 0,
                "an unfinished run should be paused or have a due task: {definition}"
            );
            calls.shuffle(rng);
            for call in calls.iter().take(2) {
                let payload: Value = serde_json::from_slice(&call.payload).unwrap();
                if payloads.get(&call.name) != Some(&payload) || !called.insert(call.name.clone()) {
                    return Err(format!("unexpected {call:?} in {definition}"));
                }
                // The name is `sNUMBER` or `sNUMBER[CHILD]`.
                let number: usize = call.name[1..].split('[').next().unwrap().parse().unwrap();
                requests
                    .extend([call.settle(!nodes[number].fails), call.settle(nodes[number].fails)]);
            }
            shard.apply(requests);
            shard.control(id, RunAction::Pause(rng.random_bool(0.2)));
        }
        let actual = (shard.states(id), shard.outcome(id) == Some(Failed));
        if actual != (states.clone(), has_failed) || !is_retry && called.len() != payloads.len() {
            return Err(format!(
                "got {actual:?} after calls {called:?}, but the model expects {states:?}: \
                 {definition}"
            ));
        }
        assert_eq!(
            shard.run(id).counts[..3],
            [0; 3],
            "a finished run must have no unfinished steps"
        );
    }
    let log = shard.log.clone();
    shard.assert_pruned_after_retention(&[id]);
    Ok(log)
}

#[test]
fn random_graphs_match_reference_model() {
    for seed in rounds(100) {
        compare_with_model(&mut seed.rng()).unwrap();
    }
}

#[test]
fn erasing_runs_leaves_no_row() {
    let sample = sample_log();
    for (round, seed) in rounds(60).enumerate() {
        let rng = &mut seed.rng();
        let log = match round % 3 {
            0 => sample.clone(),
            1 => compare_with_model(rng).unwrap(),
            _ => compensations::check_effects(rng).unwrap(),
        };
        let mut log = Vec::from_iter(log.iter().map(|entry| Batch::decode(entry).unwrap()));
        for request in log.iter_mut().flat_map(|batch| &mut batch.requests) {
            if let Request::Run(request) = request
                && let RunRequest::Start(_, run) = &mut **request
            {
                let label = ("k".to_owned(), rng.random_range(0..2u8).to_string());
                run.spec.tags = boomerang_core::Tags::new("", [label]).unwrap();
            }
        }
        crate::tests::erasure::check_erasures(log, OWNER.namespace, ("k", "1"), rng);
    }
}

#[test]
fn erased_run_frees_its_concurrency_key() {
    let mut shard = TestShard::default();
    let definition = json!({"concurrency": {"key": "k", "limit": 1}, "steps": [call("a", &[])]});
    let tags = boomerang_core::Tags::new("", [("k".to_owned(), "v".to_owned())]).unwrap();
    shard.start_with(&definition, |run| run.spec.tags = tags.clone());
    let queued = shard.start(&definition);
    let mut eraser = crate::tests::erasure::Eraser::new(OWNER.namespace, Some(("k", "v")));
    let rng = &mut rand::SeedableRng::seed_from_u64(0);
    while let Some(request) = eraser.next(&shard.rows, rng) {
        shard.apply(vec![request]);
    }
    assert_eq!(shard.run_until_idle(&[]), ["a"]);
    assert_eq!(shard.outcome(queued), Some(Succeeded));
}

#[test]
fn injected_faults_are_detected() {
    for fault in [Fault::StepTooEarly, Fault::WrongOutput] {
        boomerang_faults::on_this_thread(&[fault]);
        let is_detected = (0..100)
            .any(|seed| compare_with_model(&mut rand::SeedableRng::seed_from_u64(seed)).is_err());
        assert!(is_detected, "{fault} should be detected");
    }
    let mut shard = TestShard::default();
    boomerang_faults::on_this_thread(&[Fault::LoseContinuation]);
    let id = shard.start(&diamond(300));
    shard.run_until_idle(&[]);
    assert_eq!(shard.outcome(id), None, "the run must stall when its continuations are lost");
    boomerang_faults::on_this_thread(&[Fault::DeliverCancelledStep]);
    let id = shard.start(&diamond(1));
    shard.control(id, cancel());
    assert_eq!(
        shard.run_until_idle(&[]).len(),
        2,
        "the fault must cause the waiting steps to be delivered"
    );
    boomerang_faults::on_this_thread(&[]);
}

#[test]
fn chain_uses_one_log_entry_per_step() {
    let mut shard = TestShard::default();
    let id = shard.start(&diamond(1));
    assert_eq!(shard.run_until_idle(&[]), ["first", "s0", "last"]);
    assert_eq!((shard.outcome(id), shard.log.len()), (Some(Succeeded), 4));
    shard.request(RunRequest::Prune(id));
    assert_eq!(
        shard.outcome(id),
        Some(Succeeded),
        "the run should not be pruned before its retention expires"
    );
}

#[test]
#[ignore = "ci: slow"]
fn large_run_touches_bounded_rows_per_entry() {
    let mut shard = TestShard::default();
    let id = shard.start(&diamond(9_998));
    let called = shard.run_until_idle(&[]);
    assert_eq!(
        (called.len(), called.last().unwrap().as_str(), shard.outcome(id)),
        (10_000, "last", Some(Succeeded))
    );
    shard.assert_pruned_after_retention(&[id]);
    // An entry has up to 64 commands, which get about 2,000 work units in total, and a unit touches
    // up to six rows. Without budgets, one entry would touch 60,000 rows.
    assert!(shard.touched_max < 16_000, "one entry touched {} rows", shard.touched_max);
}

#[test]
fn wide_fan_out_is_cancelled_retried_and_gathered_incrementally() {
    let mut shard = TestShard::default();
    let each = json!({"id": "e", "for_each": 1_000, "limit": 20, "callback": URL});
    let id = shard.start(&json!({"steps": [each], "output": "{{steps.e.output}}"}));
    assert_eq!(shard.due().1.len(), 20, "the number of running children must equal the limit");
    shard.control(id, cancel());
    assert_eq!(shard.outcome(id), None, "cancelling all children must take more than one command");
    assert_eq!(
        (shard.run_until_idle(&[]).len(), shard.run(id).counts[Cancelled as usize]),
        (0, 1_001)
    );
    shard.control(id, retry_from(None));
    assert_eq!(shard.run_until_idle(&[]).len(), 1_000);
    let ValueRow(output) = shard.row(Key::run_output, id, StepRef::default()).unwrap();
    let names: Value = (0..1_000).map(|index| format!("e[{index}]")).collect();
    assert_eq!(output, names.to_string());
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn oversized_fan_out_fails_only_a_step_that_reads_its_whole_output() {
    let mut shard = TestShard::default();
    let id = shard.start(&json!({
        "steps": [
            {"id": "e", "for_each": 3, "callback": URL},
            {"id": "map", "after": ["e"], "for_each": "{{steps.e.output}}", "callback": URL,
             "payload": "{{item.n}}"},
            {"id": "all", "after": ["e"], "callback": URL, "payload": "{{steps.e.output}}",
             "on_failure": "continue"},
        ],
        "output": ["{{steps.e.output.2.n}}", "{{steps.e.output.3?}}"],
    }));
    for call in shard.due().1 {
        let Request::Settle(settle) = call.settle(true) else { unreachable!() };
        let output = json!({"n": call.name, "padding": "x".repeat(30_000)}).to_string();
        let outcome = Outcome::AcknowledgedWithOutput(output.into());
        shard.apply(vec![Request::Settle(Settle { outcome, ..settle })]);
    }
    let payloads: BTreeMap<_, _> =
        shard.due().1.into_iter().map(|call| (call.name, call.payload)).collect();
    assert_eq!(payloads.len(), 3);
    assert_eq!(payloads["map[1]"], r#""e[1]""#);
    shard.run_until_idle(&[]);
    assert_eq!(shard.states(id), [Succeeded, Succeeded, Failed]);
    assert!(shard.steps(id)[2].reason.contains("use for_each"));
    let ValueRow(output) = shard.row(Key::run_output, id, StepRef::default()).unwrap();
    assert_eq!(output, r#"["e[2]",null]"#);
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn runs_in_one_entry_share_its_budget_and_all_finish() {
    let mut shard = TestShard::default();
    let mut starts = Vec::new();
    for _ in 0..12 {
        shard.now_ms += 1;
        starts.extend(shard.start_requests(
            &json!({"steps": [{"id": "e", "for_each": 200, "limit": 200, "callback": URL}]}),
            |_| {},
        ));
    }
    shard.apply(starts.into_iter().map(|start| Request::Run(Box::new(start))).collect());
    assert!(shard.meta.pending < 1_400, "one entry created {} tasks", shard.meta.pending);
    assert_eq!((shard.run_until_idle(&[]).len(), shard.meta.pending), (2_400, 0));
}

#[test]
fn cancelling_run_cancels_jobs_and_runs_only_finally() {
    let mut shard = TestShard::default();
    let steps = [
        call("a", &[]),
        json!({"id": "job", "queue": "q", "payload": "x".repeat(2_000)}),
        call("b", &["a"]),
    ];
    let id = shard.start(&json!({"steps": steps, "finally": {"callback": URL}}));
    let in_flight = shard.due().1.remove(0);
    let direct_cancel = Request::Cancel(Cancel {
        id: in_flight.id,
        access_scope: AccessScope::Own(OWNER),
        dispatch_status: DispatchStatus::Unknown,
        by: None,
    });
    assert_eq!(
        shard.apply(vec![direct_cancel]),
        [Reply::NotFound],
        "a step's task must not be cancellable directly"
    );
    assert_eq!([shard.control(id, cancel()), shard.control(id, cancel())], [RunReply::Done; 2]);
    shard.apply(vec![in_flight.settle(true)]);
    let called = shard.run_until_idle(&[]);
    assert_eq!(called, ["cancel job", "finally"], "`finally` must wait for the job to stop");
    let ends: Vec<_> = shard.steps(id).iter().map(|step| (step.state, step.attempts)).collect();
    assert_eq!(ends, [(Cancelled, 1), (Cancelled, 1), (Cancelled, 0), (Succeeded, 1)]);
    assert_eq!(shard.outcome(id), Some(Cancelled));

    shard.control(id, retry_from(None));
    shard.apply(vec![Request::Cancel(Cancel {
        id,
        access_scope: AccessScope::Own(OWNER),
        dispatch_status: DispatchStatus::Unknown,
        by: None,
    })]);
    assert_eq!(shard.run_until_idle(&[]), ["cancel job"], "no step may run for a removed client");
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn cancelling_step_early_preserves_step_order() {
    let mut shard = TestShard::default();
    let last = json!({"id": "c", "after": ["b"], "when": "all_done", "callback": URL});
    let id = shard.start(&json!({"steps": [call("a", &[]), call("b", &["a"]), last]}));
    shard.control(id, RunAction::Cancel(Some(StepRef::from(1)), "not this".into()));
    assert_eq!(shard.due().1.len(), 1, "step c should not start before step a ends");
    shard.control(id, RunAction::Pause(true));
    shard.run_until_idle(&[]);
    assert_eq!(shard.states(id), [Succeeded, Cancelled, Ready]);
    shard.control(id, RunAction::Pause(false));
    assert_eq!(shard.run_until_idle(&[]), ["c"]);
}

#[test]
fn retry_reruns_only_unsuccessful_steps() {
    let mut shard = TestShard::default();
    let retry = json!({"attempts": 2, "interval": "100ms"});
    let each = json!({"id": "e", "after": ["a"], "for_each": 3, "limit": 1, "callback": URL, "retry": retry});
    let id = shard.start(&json!({"steps": [call("a", &[]), each, call("z", &["e"])]}));
    assert_eq!(shard.run_until_idle(&["e[1]"]), ["a", "e[0]", "e[1]"]);
    assert!(matches!(
        shard.control(id, retry_from(None)),
        RunReply::Rejected(RunRejection::Conflict(_))
    ));
    shard.now_ms += 1_000;
    assert_eq!(shard.run_until_idle(&["e[1]"]), ["e[1]"]);
    assert_eq!(shard.states(id), [Succeeded, Failed, Cancelled]);
    assert_eq!(shard.run(id).reason, "step 'e[1]' failed: no");
    assert_eq!(shard.meta.active_runs, 0);
    shard.control(id, retry_from(None));
    assert_eq!(shard.meta.active_runs, 1);
    assert_eq!(shard.run_until_idle(&[]), ["e[1]", "e[2]", "z"]);
    shard.control(id, retry_from(Some(1)));
    assert_eq!(shard.run_until_idle(&[]), ["e[0]", "e[1]", "e[2]", "z"]);
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn retry_keeps_a_tolerated_failure_and_the_steps_after_it() {
    let mut shard = TestShard::default();
    let id = shard.start(&json!({"steps": [
        {"id": "card", "callback": URL, "on_failure": "continue", "retry": {"attempts": 1}},
        {"id": "invoice", "after": ["card"], "when": "any_failed", "callback": URL},
        {"id": "thank", "after": ["card"], "when": "any_succeeded", "callback": URL},
        call("ship", &["invoice"]),
        {"id": "survey", "after": ["thank", "ship"], "when": "none_failed", "callback": URL},
    ]}));
    assert_eq!(shard.run_until_idle(&["card", "ship"]), ["card", "invoice", "ship"]);
    shard.control(id, retry_from(None));
    assert_eq!(shard.run_until_idle(&[]), ["ship"]);
    assert_eq!(shard.outcome(id), Some(Succeeded));
    shard.control(id, retry_from(Some(0)));
    assert_eq!(shard.run_until_idle(&[]), ["card", "thank", "survey"]);
}

#[test]
fn run_does_not_time_out_while_delivery_is_paused() {
    let mut shard = TestShard::default();
    let id = shard.start(&json!({"timeout": "25s", "steps": [
        {"id": "a", "signal": "a"},
        {"id": "b", "signal": "b"},
    ]}));
    shard.now_ms += 30_000;
    shard.meta.restore =
        Some(RestoreState { restored_ms: shard.now_ms, backup_watermark_ms: 0, resume: None });
    shard.control(id, RunAction::Resolve(StepRef::from(0), Wait::Signal, Ok("1".into())));
    assert_eq!(shard.run(id).verdict, None);
    shard.meta.restore = None;
    shard.run_until_idle(&[]);
    assert_eq!(shard.outcome(id), Some(Failed));
}

#[test]
fn timers_fire_when_due_and_early_signal_is_buffered() {
    let mut shard = TestShard::default();
    let id = shard.start(&json!({"timeout": "25s", "steps": [
        {"id": "nap", "sleep": "10s"},
        {"id": "early", "after": ["nap"], "signal": "early"},
        {"id": "late", "after": ["early"], "signal": "late", "timeout": "5s", "on_failure": "continue"},
        {"id": "never", "after": ["late"], "signal": "never"},
    ]}));
    for payload in ["1", "2"] {
        assert_eq!(
            shard.control(
                id,
                RunAction::Resolve(StepRef::from(1), Wait::Signal, Ok(payload.into()))
            ),
            RunReply::Done
        );
    }
    assert_eq!(
        shard.apply(vec![Request::Wake(shard.steps(id)[0].timer_task.unwrap())]),
        [Reply::Stale],
        "the timer should not fire early"
    );
    for ended in [2, 3, 4] {
        shard.now_ms += 10_000;
        shard.run_until_idle(&[]);
        assert_eq!(shard.run(id).ended.ended(), ended);
    }
    assert_eq!(
        (shard.states(id), shard.outcome(id)),
        (vec![Succeeded, Succeeded, Failed, Cancelled], Some(Failed))
    );
    assert_eq!(
        shard.row(Key::step_output, id, StepRef::from(1)),
        Some(ValueRow("1".into())),
        "the first signal must win"
    );
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn runs_with_same_concurrency_key_execute_in_order() {
    let mut shard = TestShard::default();
    let definition = json!({"concurrency": {"key": "k", "limit": 1}, "steps": [call("a", &[])], "finally": {"callback": URL}});
    let ids = [(); 4].map(|()| shard.start(&definition));
    shard.control(ids[1], cancel());
    assert_eq!(
        ids.map(|id| shard.run(id).phase),
        [Phase::Running, Phase::Ended, Phase::Queued, Phase::Queued]
    );
    assert_eq!(shard.meta.active_runs, 3);
    assert_eq!(shard.run_until_idle(&[]), ["a", "finally"].repeat(3));
    assert!(
        shard.run(ids[2]).ended_ms <= shard.run(ids[3]).started_ms,
        "the later run should not start before the earlier one ends"
    );
    shard.assert_pruned_after_retention(&ids);
}

#[test]
fn start_overtaken_by_its_cancellation_runs_no_steps() {
    let mut shard = TestShard::default();
    let mut slow_requests =
        shard.start_requests(&diamond(300), |new_run| new_run.spec.idempotency = Some(KEY));
    let slow_id = slow_requests[0].id().unwrap();
    assert_eq!(shard.request(slow_requests.remove(0)), RunReply::Done);
    let id = shard.start_with(&diamond(1), |new_run| {
        (new_run.spec.idempotency, new_run.is_precancelled) = (Some(KEY), true)
    });
    let reply = shard.request(slow_requests.remove(0));
    assert!(
        matches!(reply, RunReply::Started { id: found, duplicate: true, .. } if found == id),
        "{reply:?}"
    );
    assert_eq!((shard.run_until_idle(&[]).len(), shard.outcome(id)), (0, Some(Cancelled)));
    shard.assert_pruned_after_retention(&[slow_id, id]);
}

#[test]
fn each_scan_of_a_large_value_is_charged() {
    let references = vec!["{{input.missing?}}"; 32];
    for mut step in [json!({"payload": references}), json!({"if": {"not": {"any": references}}})] {
        step["callback"] = json!(URL);
        let steps = ["a", "b"].map(|id| {
            step["id"] = json!(id);
            step.clone()
        });
        let mut shard = TestShard::default();
        let input = json!({"large": "x".repeat(60_000)});
        shard.start_with(&json!({"steps": steps}), |new_run| {
            new_run.input = input.to_string().into()
        });
        assert_eq!(
            shard.due().1.len(),
            1,
            "the first step's scans should exhaust the command's budget"
        );
        assert_eq!(shard.run_until_idle(&[]), ["a", "b"]);
    }
}

#[test]
fn steps_and_children_wait_for_task_quota() {
    let fan_out = json!({"steps": [{"id": "e", "for_each": 50, "callback": URL}]});
    // The peak task count includes the run's main task. Four steps may always run, regardless of
    // the quota.
    for (definition, quota, expected_peak) in
        [(&fan_out, 10, 11), (&diamond(48), 10, 10), (&fan_out, 1, 5)]
    {
        let mut shard = TestShard::default();
        let id =
            shard.start_with(definition, |new_run| new_run.quotas.namespace.tasks = Some(quota));
        let mut peak = 0;
        for _ in 0..50 {
            peak = shard.usage().tasks.max(peak);
            shard.apply(vec![shard.due().1[0].settle(true)]);
        }
        assert_eq!(
            (peak, shard.outcome(id)),
            (expected_peak, Some(Succeeded)),
            "with a quota of {quota}: {definition}"
        );
        shard.assert_pruned_after_retention(&[id]);
    }
}

#[test]
fn throttled_run_resumes_when_another_frees_quota() {
    let mut shard = TestShard::default();
    let fan_out = json!({"steps": [{"id": "e", "for_each": 8, "callback": URL}]});
    let [first, _] = [(); 2]
        .map(|()| shard.start_with(&fan_out, |new_run| new_run.quotas.client.tasks = Some(10)));
    shard.control(first, cancel());
    assert_eq!(shard.due().1.len(), 4);
    shard.now_ms += 5_000;
    shard.apply(shard.due().0);
    assert_eq!(shard.due().1.len(), 8);
}

#[test]
fn run_far_over_byte_quota_fails_until_quota_is_raised() {
    let mut shard = TestShard::default();
    let steps = json!([{"id": "a", "signal": "a"}, {"id": "b", "after": ["a"], "signal": "b"}]);
    let quota = Quota { payload_bytes: Some(4_000), ..Quota::default() };
    let id = shard.start_with(&json!({"steps": steps}), |new_run| new_run.quotas.client = quota);
    let signal = |step: u32| {
        RunAction::Resolve(
            step.into(),
            Wait::Signal,
            Ok(json!("x".repeat(9_000)).to_string().into()),
        )
    };
    assert_eq!(
        shard.control(id, signal(1)),
        RunReply::Rejected(RunRejection::OverQuota),
        "an early signal must be checked against the quota"
    );
    shard.control(id, signal(0));
    assert!(shard.run(id).reason.starts_with("step 'a' failed: quota"), "{:?}", shard.run(id));
    for action in [retry_from(None), signal(0), signal(1)] {
        shard.control(id, action);
    }
    assert_eq!(shard.outcome(id), Some(Succeeded));
    assert!(
        (20_000..22_000).contains(&shard.usage().task_bytes),
        "usage should cover two step definitions and two outputs: {:?}",
        shard.usage()
    );
    shard.assert_pruned_after_retention(&[id]);
}

#[test]
fn run_usage_and_active_count_migrate_with_the_slot() {
    let mut source = TestShard::default();
    let mut target = TestShard::default();
    source.start(&diamond(1));
    source.run_until_idle(&[]);
    let usage = source.usage();
    assert!(usage.tasks == 0 && usage.task_bytes > 3_000, "{usage:?}");
    source.start(&json!({"steps": [{"id": "a", "signal": "a"}]}));
    let usage = source.usage();
    assert_eq!(source.meta.active_runs, 1);
    let migrating = source
        .rows
        .0
        .iter()
        .filter(|(key, _)| StateKey::parse(key.as_ref()).unwrap().1.slot().is_some());
    let rows: Vec<(Bytes, Bytes)> = migrating
        .map(|(key, value)| {
            (Bytes::copy_from_slice(key.as_ref()).slice(2..), Bytes::copy_from_slice(value))
        })
        .collect();
    let keys = rows.iter().map(|(key, _)| key.clone()).collect();
    let phase =
        |phase| Request::Migration(Box::new(Migration { number: 1, initial_shards: 1, phase }));
    let policies = source
        .rows
        .0
        .iter()
        .filter(|(key, _)| matches!(StateKey::parse(key.as_ref()), Some((_, StateKey::Policy(_)))))
        .map(|(_, value)| codec::decode::<PolicyRow>(value).unwrap().policy)
        .collect();
    target.apply(crate::Import::all(policies, rows).map(phase).into());
    let watermarks = crate::MigrationWatermarks::default();
    target.apply(vec![phase(MigrationPhase::Acquire { slots: Default::default(), watermarks })]);
    let slots = Slots::even(1).owned_by(ShardId(0));
    source.apply(vec![
        phase(MigrationPhase::Release { slots, term: 1, copy_id: None }),
        phase(MigrationPhase::Clear { keys }),
    ]);
    assert_eq!((source.usage(), target.usage()), (UsageRow::default(), usage));
    assert_eq!((source.meta.active_runs, target.meta.active_runs), (0, 1));
}

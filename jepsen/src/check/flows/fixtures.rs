//! Fixtures for a valid timetable and a valid workflow run. Tests modify them to cause violations.

use std::collections::BTreeMap;

use boomerang_core::Fence;

use crate::check::fixtures::due;
pub use crate::check::fixtures::{HistoryBuilder, LIMITS};
use crate::history::flows::{
    Attempt, BacklogPolicy, LedgerEntry, Rule, State, Step, StepView, TimetableSpec, WorkflowCall,
    WorkflowCallResult,
};
use crate::history::{Call, CallResult, Completion, EventType};

impl HistoryBuilder {
    pub fn flow(
        self,
        called: u64,
        ended: u64,
        call: WorkflowCall,
        result: WorkflowCallResult,
    ) -> Self {
        self.operation(called, ended, Call::Flow(call), Completion::Ok(CallResult::Flow(result)))
    }
}

fn with_deliveries(deliveries: Vec<(u64, Attempt)>) -> HistoryBuilder {
    deliveries.into_iter().fold(HistoryBuilder::new(), |builder, (at, attempt)| {
        builder.event(at, EventType::Reached(attempt))
    })
}

pub fn attempt(step: &str) -> Attempt {
    Attempt {
        token: 1,
        step: Some(step.to_owned()),
        task: format!("t-{step}"),
        occurrence: 0,
        number: 1,
        due_ms: due(0),
        fence: Fence { term: 1, seq: 1 },
        inputs: BTreeMap::new(),
        output: Some(format!("of {step}")),
    }
}

pub fn view(step: &str) -> StepView {
    let output = format!("of {step}").into();
    StepView {
        id: step.to_owned(),
        state: State::Succeeded,
        reason: String::new(),
        attempts: 1,
        output,
    }
}

/// Repeats the first delivery with the next fencing token, modified by `change`.
pub fn redeliver(deliveries: &mut Vec<(u64, Attempt)>, change: impl FnOnce(&mut Attempt)) {
    let (at, mut next) = deliveries[0].clone();
    next.fence.seq += 1;
    change(&mut next);
    deliveries.push((at + 10, next));
}

pub struct TimetableFixture {
    pub spec: TimetableSpec,
    pub acknowledged_at: u64,
    pub deliveries: Vec<(u64, Attempt)>,
    pub entries: Vec<LedgerEntry>,
}

/// A timetable that is due at seconds 1, 2 and 3. The first occurrence is delivered and the others
/// are missed.
pub fn timetable(change: impl FnOnce(&mut TimetableFixture)) -> HistoryBuilder {
    let start_ms = due(1_000);
    let end_ms = due(3_000);
    let first = LedgerEntry {
        occurrence: 0,
        due_ms: start_ms,
        count: 1,
        spread_ms: 0,
        state: State::Succeeded,
        reason: None,
    };
    let reason = Some("missed".to_owned());
    let rest = LedgerEntry {
        occurrence: 1,
        due_ms: due(2_000),
        count: 2,
        spread_ms: 0,
        state: State::Skipped,
        reason,
    };
    let mut fixture = TimetableFixture {
        spec: TimetableSpec {
            rules: vec![Rule::Seconds(1)],
            start_ms,
            end_ms,
            backlog: BacklogPolicy::Skip,
            ..TimetableSpec::default()
        },
        acknowledged_at: 1,
        deliveries: vec![(1_005, Attempt { step: None, due_ms: start_ms, ..attempt("") })],
        entries: vec![first, rest],
    };
    change(&mut fixture);
    let TimetableFixture { spec, acknowledged_at, deliveries, entries } = fixture;
    with_deliveries(deliveries)
        .flow(
            0,
            acknowledged_at,
            WorkflowCall::PutTimetable { token: 1, table: Box::new(spec) },
            WorkflowCallResult::Made { id: "t".to_owned() },
        )
        .flow(
            9_000,
            9_001,
            WorkflowCall::GetLedger { token: 1, task: "t".to_owned() },
            WorkflowCallResult::Ledger { entries },
        )
}

pub struct RunFixture {
    pub steps: Vec<Step>,
    pub deliveries: Vec<(u64, Attempt)>,
    pub state: Option<State>,
    pub views: Vec<StepView>,
}

/// A workflow run in which step `b` depends on step `a`. Step `a` succeeds at 100 ms, and step `b`
/// at 200 ms.
pub fn run(change: impl FnOnce(&mut RunFixture)) -> HistoryBuilder {
    let step = |id: &str, after| Step { id: id.to_owned(), after, ..Step::default() };
    let inputs = BTreeMap::from([("a".to_owned(), (State::Succeeded, view("a").output))]);
    let mut fixture = RunFixture {
        steps: vec![step("a", Vec::new()), step("b", vec!["a".to_owned()])],
        deliveries: vec![(100, attempt("a")), (200, Attempt { inputs, ..attempt("b") })],
        state: Some(State::Succeeded),
        views: vec![view("a"), view("b")],
    };
    change(&mut fixture);
    let RunFixture { steps, deliveries, state, views } = fixture;
    let found = state.map_or(WorkflowCallResult::NotFound, |state| WorkflowCallResult::Run {
        state,
        steps: views,
    });
    with_deliveries(deliveries)
        .flow(
            0,
            1,
            WorkflowCall::PutWorkflow { name: "w".to_owned(), steps },
            WorkflowCallResult::Stored { version: 1 },
        )
        .flow(
            2,
            3,
            WorkflowCall::StartRun { token: 1, name: "w".to_owned(), version: 1 },
            WorkflowCallResult::Made { id: "r".to_owned() },
        )
        .flow(900, 901, WorkflowCall::GetRun { token: 1, run: "r".to_owned() }, found)
}

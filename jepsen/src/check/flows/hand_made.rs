//! One good timetable and one good run, which each test spoils in its own way.

use std::collections::BTreeMap;

use boomerang_task::Fence;

use crate::check::hand_made::due;
pub use crate::check::hand_made::{HandMade, LIMITS};
use crate::history::flows::{Ask, Attempt, Backlog, Entry, Rule, State, Step, StepView, Table, Told};
use crate::history::{Answer, Call, End, What};

impl HandMade {
    pub fn flow(self, called: u64, ended: u64, ask: Ask, told: Told) -> Self {
        self.operation(called, ended, Call::Flow(ask), End::Ok(Answer::Flow(told)))
    }
}

fn reached(came: Vec<(u64, Attempt)>) -> HandMade {
    came.into_iter().fold(HandMade::new(), |made, (at, attempt)| made.event(at, What::Reached(attempt)))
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
    StepView { id: step.to_owned(), state: State::Succeeded, reason: String::new(), attempts: 1, output }
}

/// The first delivery comes once more, with the next fence.
pub fn again(came: &mut Vec<(u64, Attempt)>, change: impl FnOnce(&mut Attempt)) {
    let (at, mut next) = came[0].clone();
    next.fence.seq += 1;
    change(&mut next);
    came.push((at + 10, next));
}

pub struct MadeTimetable {
    pub table: Table,
    pub answered: u64,
    pub came: Vec<(u64, Attempt)>,
    pub entries: Vec<Entry>,
}

/// Due after one, two and three seconds; the first instant is delivered, the others are missed.
pub fn timetable(change: impl FnOnce(&mut MadeTimetable)) -> HandMade {
    let (start_ms, end_ms) = (due(1_000), due(3_000));
    let first =
        Entry { occurrence: 0, due_ms: start_ms, count: 1, spread_ms: 0, state: State::Succeeded, reason: None };
    let reason = Some("missed".to_owned());
    let rest = Entry { occurrence: 1, due_ms: due(2_000), count: 2, spread_ms: 0, state: State::Skipped, reason };
    let mut made = MadeTimetable {
        table: Table { rules: vec![Rule::Seconds(1)], start_ms, end_ms, backlog: Backlog::Skip, ..Table::default() },
        answered: 1,
        came: vec![(1_005, Attempt { step: None, due_ms: start_ms, ..attempt("") })],
        entries: vec![first, rest],
    };
    change(&mut made);
    let MadeTimetable { table, answered, came, entries } = made;
    reached(came)
        .flow(0, answered, Ask::PutTimetable { token: 1, table: Box::new(table) }, Told::Made { id: "t".to_owned() })
        .flow(9_000, 9_001, Ask::GetLedger { token: 1, task: "t".to_owned() }, Told::Ledger { entries })
}

pub struct MadeRun {
    pub steps: Vec<Step>,
    pub came: Vec<(u64, Attempt)>,
    pub state: Option<State>,
    pub views: Vec<StepView>,
}

/// Step `a` succeeds at 100, and `b`, which waits for it, at 200.
pub fn run(change: impl FnOnce(&mut MadeRun)) -> HandMade {
    let step = |id: &str, after| Step { id: id.to_owned(), after, ..Step::default() };
    let inputs = BTreeMap::from([("a".to_owned(), (State::Succeeded, view("a").output))]);
    let mut made = MadeRun {
        steps: vec![step("a", Vec::new()), step("b", vec!["a".to_owned()])],
        came: vec![(100, attempt("a")), (200, Attempt { inputs, ..attempt("b") })],
        state: Some(State::Succeeded),
        views: vec![view("a"), view("b")],
    };
    change(&mut made);
    let MadeRun { steps, came, state, views } = made;
    let found = state.map_or(Told::NotFound, |state| Told::Run { state, steps: views });
    reached(came)
        .flow(0, 1, Ask::PutWorkflow { name: "w".to_owned(), steps }, Told::Stored { version: 1 })
        .flow(2, 3, Ask::StartRun { token: 1, name: "w".to_owned(), version: 1 }, Told::Made { id: "r".to_owned() })
        .flow(900, 901, Ask::GetRun { token: 1, run: "r".to_owned() }, found)
}

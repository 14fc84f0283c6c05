//! Helpers for building histories with exact timing in checker tests.
//!
//! Times are milliseconds since the start of the test run. The run starts at the Unix time
//! [`START_MS`]. `due(5)` converts millisecond 5 to the Unix time that the cluster would report.

use boomerang_core::{Fence, Missed};

use super::{Checker, Limits, Verdict};
use crate::history::{
    Call, CallResult, Completion, Delivery, Due, Event, EventType, FIRST_VERSION, FaultEvent,
    FaultStage, FinalState, FinalTask, History, Registration, Token,
};

pub const START_MS: u64 = 1_000_000;

pub fn due(at_ms: u64) -> u64 {
    START_MS + at_ms
}

/// Test limits. A delivery may be up to 500 ms late, and may be in transit for up to 5 s. It may be
/// early only during clock skew, by up to 1 s. Recovery may take 10 s.
pub const LIMITS: Limits = Limits {
    early_us: 0,
    early_during_skew_us: 1_000_000,
    recovery_us: 10_000_000,
    late_us: 500_000,
    response_us: 200_000,
    stale_us: 5_000_000,
};

/// Collects events in any order. [`HistoryBuilder::history`] sorts them by time.
#[derive(Default)]
pub struct HistoryBuilder {
    events: Vec<(u64, EventType)>,
    processes: u32,
}

pub fn one_shot(token: Token, due_at: u64) -> Registration {
    Registration {
        token,
        load: "one-shot".to_owned(),
        client: "c".to_owned(),
        due: Due::At(due(due_at)),
        every_ms: None,
        missed: Missed::Once,
        count: None,
        key: None,
        attempts: 3,
        refusals: 0,
    }
}

pub fn recurring(token: Token, first_at: u64, every_ms: u64, missed: Missed) -> Registration {
    Registration {
        load: "recurring".to_owned(),
        every_ms: Some(every_ms),
        missed,
        ..one_shot(token, first_at)
    }
}

pub fn id(token: Token) -> String {
    format!("t{token}")
}

/// An accepted delivery of occurrence 0, attempt 1, in term 1.
pub fn delivery(token: Token, due_at: u64) -> Delivery {
    Delivery {
        token,
        task: id(token),
        occurrence: 0,
        attempt: 1,
        version: FIRST_VERSION,
        due_ms: due(due_at),
        fence: Fence { term: 1, seq: 1 },
        accepted: true,
        effect: None,
        dead_letter: false,
        datagram: false,
    }
}

pub fn registered(token: Token, due_at: u64) -> Completion {
    Completion::Ok(CallResult::Created { task: id(token), due_ms: due(due_at), duplicate: false })
}

pub fn unknown() -> Completion {
    Completion::Unknown("no response".to_owned())
}

pub fn failed() -> Completion {
    Completion::Fail("not the leader".to_owned())
}

pub fn found(due_at: u64, version: u32) -> Completion {
    Completion::Ok(CallResult::Found { due_ms: due(due_at), occurrence: 0, attempt: 1, version })
}

pub fn listed(tokens: &[Token]) -> Completion {
    Completion::Ok(CallResult::Listed { tasks: tokens.iter().map(|token| id(*token)).collect() })
}

impl HistoryBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn event(mut self, at: u64, kind: EventType) -> Self {
        self.events.push((at, kind));
        self
    }

    /// Adds an operation that is sent at `called` and completes at `ended`. Each operation gets its
    /// own Jepsen process (logical client).
    pub fn operation(mut self, called: u64, ended: u64, call: Call, end: Completion) -> Self {
        self.processes += 1;
        let process = self.processes;
        self.event(called, EventType::Call(process, call))
            .event(ended, EventType::End(process, end))
    }

    pub fn register(
        self,
        called: u64,
        ended: u64,
        registration: Registration,
        end: Completion,
    ) -> Self {
        self.operation(called, ended, Call::Create(registration), end)
    }

    /// Adds a registration that is sent at `called` and acknowledged one millisecond later.
    pub fn acknowledged(self, called: u64, registration: Registration) -> Self {
        let Due::At(due_ms) = registration.due else {
            panic!("the registration must have an absolute due time")
        };
        let end = registered(registration.token, due_ms - START_MS);
        self.register(called, called + 1, registration, end)
    }

    pub fn cancel(self, called: u64, ended: u64, token: Token, end: Completion) -> Self {
        self.operation(called, ended, Call::Cancel { token, task: id(token) }, end)
    }

    pub fn edit(
        self,
        called: u64,
        ended: u64,
        token: Token,
        due_at: u64,
        version: u32,
        end: Completion,
    ) -> Self {
        self.operation(
            called,
            ended,
            Call::Edit { token, task: id(token), due_ms: due(due_at), version, expected: None },
            end,
        )
    }

    pub fn pause(
        self,
        called: u64,
        ended: u64,
        token: Token,
        in_flight: Option<(u64, u32)>,
    ) -> Self {
        let end = Completion::Ok(CallResult::Paused { in_flight });
        self.operation(called, ended, Call::Pause { token, task: id(token) }, end)
    }

    pub fn resume(self, called: u64, ended: u64, token: Token) -> Self {
        let end = Completion::Ok(CallResult::Resumed);
        self.operation(called, ended, Call::Resume { token, task: id(token) }, end)
    }

    pub fn get(self, called: u64, ended: u64, token: Token, end: Completion) -> Self {
        self.operation(called, ended, Call::Get { token, task: id(token) }, end)
    }

    pub fn list(self, called: u64, ended: u64, end: Completion) -> Self {
        self.operation(called, ended, Call::List { client: "c".to_owned() }, end)
    }

    pub fn delivered(self, at: u64, delivery: Delivery) -> Self {
        self.event(at, EventType::Delivered(delivery))
    }

    /// Adds an accepted delivery of occurrence `n` of a recurring task.
    pub fn occurrence(self, at: u64, token: Token, n: u64, due_at: u64) -> Self {
        let fence = Fence { term: 1, seq: n + 1 };
        self.delivered(at, Delivery { occurrence: n, fence, ..delivery(token, due_at) })
    }

    pub fn fault(self, at: u64, stage: FaultStage) -> Self {
        self.named_fault("kill", at, stage)
    }

    pub fn named_fault(self, fault: &str, at: u64, stage: FaultStage) -> Self {
        self.event(
            at,
            EventType::Fault(FaultEvent {
                fault: fault.to_owned(),
                stage,
                detail: "node 1".to_owned(),
            }),
        )
    }

    pub fn healed(self, at: u64) -> Self {
        self.event(at, EventType::Healed)
    }

    pub fn final_task(self, at: u64, token: Token, state: FinalState) -> Self {
        self.event(at, EventType::Left(FinalTask { token: Some(token), task: id(token), state }))
    }

    /// Extends the history to `at` with a no-op event.
    pub fn until(self, at: u64) -> Self {
        self.fault(at, FaultStage::Note)
    }

    pub fn history(mut self) -> History {
        self.events.sort_by_key(|(at, _)| *at);
        let events =
            self.events.into_iter().map(|(at, kind)| Event { at_us: at * 1000, kind }).collect();
        History { start_ms: START_MS, events }
    }

    /// Asserts that the checker finds no violation.
    #[track_caller]
    pub fn passes(self, checker: Checker) -> Verdict {
        let verdict = checker(&self.history(), &LIMITS);
        assert!(verdict.holds(), "{:#?}", verdict.violations);
        verdict
    }

    /// Asserts that the checker finds exactly one violation, and that its message contains
    /// `expected`.
    #[track_caller]
    pub fn fails(self, checker: Checker, expected: &str) {
        let history = self.history();
        let verdict = checker(&history, &LIMITS);
        assert_eq!(verdict.violations.len(), 1, "{:#?}", verdict.violations);
        let violation = &verdict.violations[0];
        assert!(
            violation.what.contains(expected),
            "'{}' should contain '{expected}'",
            violation.what
        );
        assert!(violation.events.iter().all(|index| *index < history.events.len() as u64));
        assert!(!violation.events.is_empty(), "a violation should refer to at least one event");
    }
}

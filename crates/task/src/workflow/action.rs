//! What a step does: its kinds, as they are written, stored and begun.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::NOTE_BYTES_MAX;
use super::call::Call;
use super::job::{Job, JobTemplate};
use super::json::{Json, Kind};
use super::names::Names;
use super::reader::{DAY_MS, Fields, Reader, SPAN_MS_MAX, clip};
use super::schema::{Schema, Types};
use super::template::{Scope, Template, Text};
use crate::when::parse_instant;
use crate::{Backoff, Callback, ClientNumber, InstantMs, Invalid, Policy, Retry, Secret, WorkflowName};

const APPROVERS_MAX: usize = 64;
const HOUR_MS: u64 = 3_600_000;
const ONCE: Retry = Retry {
    attempts_max: 1,
    backoff: Backoff::Exponential,
    interval_ms: 1_000,
    interval_max_ms: HOUR_MS,
    jitter_percent: 0,
};

const WAITS: &[&str] = &["timeout", "output"];
const JOB: &[&str] = &["queue", "payload", "retry", "priority", "resources"];
const PROCESS: &[&str] = &["env", "working_dir", "user"];
/// The key that makes each kind of step, and the keys that go with it. The first one that a step has decides.
const KINDS: [(&str, &[&[&str]]); 11] = [
    ("callback", &[&["payload", "retry"], WAITS]),
    ("container", &[&["command"], PROCESS, JOB, WAITS]),
    ("command", &[PROCESS, JOB, WAITS]),
    ("handler", &[JOB, WAITS]),
    ("queue", &[JOB, WAITS]),
    ("workflow", &[&["input", "retry"], WAITS]),
    ("sleep", &[]),
    ("sleep_until", &[]),
    ("signal", &[WAITS]),
    ("token", &[WAITS]),
    ("approval", &[&["timeout"]]),
];

/// The work of a step or of a child.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// If the definition has none: [`Retry::UNSET`] for a callback, otherwise one attempt.
    pub retry: Retry,
    /// Longest time of one attempt of a callback or a job, otherwise of the whole step, in milliseconds.
    pub timeout_ms: Option<u64>,
    action: Action,
    /// Also the input of a sub-workflow.
    payload: Option<Template>,
    output: Option<Box<Schema>>,
}

/// Append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Action {
    Callback(Call),
    Job(Box<JobTemplate>),
    Workflow { name: WorkflowName, version: Option<u64> },
    Sleep(Template),
    SleepUntil(Template),
    Signal(String),
    Token,
    Approval { prompt: Text, approvers: Vec<String>, bound: Vec<ClientNumber> },
}

/// Work with the values of its run filled in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Begin {
    /// A delivery, whose answer is the output.
    Callback {
        /// With timeout and secret.
        callback: Callback,
        /// JSON, or nothing.
        payload: Bytes,
    },
    /// A job, whose result is the output.
    Job(Box<Job>),
    /// A run of another workflow, whose output is the step's.
    Workflow {
        /// In the same namespace.
        name: WorkflowName,
        /// `None` is the latest.
        version: Option<u64>,
        /// Not yet checked against that workflow's schema.
        input: Json,
    },
    /// A wait for an instant.
    Sleep {
        /// Not before the step's start, and at most five years after it.
        until_ms: InstantMs,
    },
    /// A wait for the signal of this name.
    Signal(String),
    /// A wait for whoever has the step's token.
    Token,
    /// A wait for somebody's decision.
    Approval {
        /// The question; at most 1,024 bytes.
        prompt: String,
    },
}

/// The output of a step that the client `by` has approved.
pub fn approval(by: &str, comment: &str) -> Json {
    let text = format!(r#"{{"by":{},"comment":{}}}"#, Json::string(by).as_str(), Json::string(comment).as_str());
    Json::compact("approval", &text).expect("it is one level deep")
}

impl Work {
    /// `others`: the keys of `step` that are not about its work.
    pub(super) fn read(
        step: &Fields<'_>,
        others: &[&str],
        secret: Option<&Secret>,
        names: &mut Names<'_>,
    ) -> Result<Self, Invalid> {
        let Some((kind, keys)) = KINDS.into_iter().find(|(kind, _)| step.has(kind)) else {
            return Err(step.whole.invalid(format!("needs one of {}", KINDS.map(|(kind, _)| kind).join(", "))));
        };
        step.only(&[&[kind], &keys.concat()[..], others].concat())?;
        let given = step.need(kind)?;
        let timeout_ms_max = if kind == "callback" { HOUR_MS } else { 366 * DAY_MS };
        let timeout_ms = step.read("timeout", |timeout| timeout.duration(1..=timeout_ms_max))?;
        let action = match kind {
            "callback" => Action::Callback(Call::read(&given, timeout_ms, secret, names)?),
            "workflow" if given.node.kind() == Kind::Object => {
                let fields = given.object(&["name", "version"])?;
                let version = fields.read("version", |version| version.number(1..=u64::MAX))?;
                Action::Workflow { name: fields.need("name")?.name()?.parse()?, version }
            }
            "workflow" => Action::Workflow { name: given.name()?.parse()?, version: None },
            "sleep" => Action::Sleep(read_time(&given, names, span)?),
            "sleep_until" => Action::SleepUntil(read_time(&given, names, instant)?),
            "signal" => Action::Signal(given.name()?),
            "token" => given.object(&[]).map(|_| Action::Token)?,
            "approval" => {
                let fields = given.object(&["prompt", "approvers"])?;
                let approvers = fields.read("approvers", |all| all.each(APPROVERS_MAX, Reader::literal))?;
                if approvers.as_ref().is_some_and(Vec::is_empty) {
                    return Err(fields.need("approvers")?.invalid("is empty, so nobody could approve"));
                }
                let prompt = fields.or_default("prompt", |prompt| names.text(prompt))?;
                Action::Approval { prompt, approvers: approvers.unwrap_or_default(), bound: Vec::new() }
            }
            _ => Action::Job(Box::new(JobTemplate::read(step, timeout_ms, names)?)),
        };
        if names.item.is_some() && matches!(action, Action::Signal(_) | Action::Token) {
            return Err(given.invalid("cannot fan out; let each child run a workflow that waits"));
        }
        let is_callback = kind == "callback";
        let retry = step.read("retry", |given| read_retry(given, is_callback))?;
        Ok(Self {
            retry: retry.unwrap_or(if is_callback { Retry::UNSET } else { ONCE }),
            timeout_ms,
            action,
            payload: step.read(if kind == "workflow" { "input" } else { "payload" }, |given| names.template(given))?,
            output: step.read("output", Schema::read)?.map(Box::new),
        })
    }

    /// What is to be done for a step that begins at `now_ms`.
    pub fn begin(&self, scope: &Scope, now_ms: InstantMs) -> Result<Begin, Invalid> {
        let value = self.payload.as_ref().map(|payload| payload.render(scope)).transpose()?;
        let payload = value.as_ref().map_or_else(Bytes::new, |value| value.as_str().to_owned().into());
        Ok(match &self.action {
            Action::Callback(call) => {
                let policy = Policy { callback: call.render(scope)?, retry: self.retry, dead_letter: None };
                policy.check_payload(payload.len())?;
                Begin::Callback { callback: policy.callback, payload }
            }
            Action::Job(job) => Begin::Job(Box::new(job.render(scope, payload)?)),
            Action::Workflow { name, version } => {
                let input = value.map_or_else(|| Json::compact("input", "{}"), Ok)?;
                Begin::Workflow { name: name.clone(), version: *version, input }
            }
            Action::Sleep(time) => Begin::Sleep {
                until_ms: now_ms.saturating_add(span(&Reader::new("sleep", time.render(scope)?.node()))?),
            },
            Action::SleepUntil(time) => {
                let until_ms = instant(&Reader::new("sleep_until", time.render(scope)?.node()))?.max(now_ms);
                if until_ms - now_ms > SPAN_MS_MAX {
                    return Err(Invalid::new("sleep_until: is more than five years ahead"));
                }
                Begin::Sleep { until_ms }
            }
            Action::Signal(name) => Begin::Signal(name.clone()),
            Action::Token => Begin::Token,
            Action::Approval { prompt, .. } => {
                Begin::Approval { prompt: clip(&prompt.render(scope)?, NOTE_BYTES_MAX).to_owned() }
            }
        })
    }

    /// The output for an answer, a result or a signal, if it fits limit and schema. No bytes are `null`, and what is not JSON
    /// becomes a string.
    pub fn output(&self, bytes: &[u8]) -> Result<Json, Invalid> {
        let output = Json::value_or_text("output", bytes)?;
        self.output.iter().try_for_each(|schema| schema.check("output", output.node()))?;
        Ok(output)
    }

    /// The name of its kind, for people.
    pub fn kind(&self) -> &'static str {
        match &self.action {
            Action::Callback(_) => "callback",
            Action::Job(job) => job.kind(),
            Action::Workflow { .. } => "workflow",
            Action::Sleep(_) | Action::SleepUntil(_) => "sleep",
            Action::Signal(_) => "signal",
            Action::Token => "token",
            Action::Approval { .. } => "approval",
        }
    }

    /// The name of the signal that it waits for. No other step of the workflow waits for the same.
    pub fn signal(&self) -> Option<&str> {
        if let Action::Signal(name) = &self.action { Some(name) } else { None }
    }

    /// Whether it begins as [`Begin::Token`].
    pub fn is_token(&self) -> bool {
        self.action == Action::Token
    }

    /// Whether it begins as [`Begin::Approval`].
    pub fn is_approval(&self) -> bool {
        matches!(self.action, Action::Approval { .. })
    }

    /// Whether it begins as [`Begin::Workflow`].
    pub fn is_workflow(&self) -> bool {
        matches!(self.action, Action::Workflow { .. })
    }

    /// Empty unless it is an approval that names its approvers.
    pub fn approvers(&self) -> &[String] {
        if let Action::Approval { approvers, .. } = &self.action { approvers } else { &[] }
    }

    pub(super) fn bind_approvers(&mut self, clients: &BTreeMap<String, ClientNumber>) {
        if let Action::Approval { approvers, bound, .. } = &mut self.action {
            *bound = approvers.iter().filter_map(|name| clients.get(name).copied()).collect();
        }
    }

    /// Whether one of the approvers' names meant this client when the version was stored.
    pub fn is_approver(&self, client: ClientNumber) -> bool {
        matches!(&self.action, Action::Approval { bound, .. } if bound.contains(&client))
    }
}

fn span(given: &Reader<'_>) -> Result<u64, Invalid> {
    given.duration(0..=SPAN_MS_MAX)
}

fn instant(given: &Reader<'_>) -> Result<InstantMs, Invalid> {
    let wrong = |_| given.invalid("must be an instant like 2030-01-31T08:00:00Z, or milliseconds since 1970");
    parse_instant(&given.node.plain()).map_err(wrong)
}

/// A span or an instant, which is checked now if it has no references.
fn read_time(
    given: &Reader<'_>,
    names: &mut Names<'_>,
    check: fn(&Reader<'_>) -> Result<u64, Invalid>,
) -> Result<Template, Invalid> {
    let (time, _) = names.typed(given, Types::STRING.or(Types::INTEGER))?;
    if time.is_fixed() {
        check(given)?;
    }
    Ok(time)
}

fn read_retry(given: &Reader<'_>, is_callback: bool) -> Result<Retry, Invalid> {
    let fields = given.object(&["attempts", "backoff", "interval", "interval_max", "jitter_percent"])?;
    let backoffs = [("fixed", Backoff::Fixed), ("exponential", Backoff::Exponential)];
    let pause = |key, least| fields.read(key, |pause| pause.duration(least..=7 * DAY_MS));
    let interval_ms = pause("interval", 0)?.unwrap_or(ONCE.interval_ms);
    let backoff = fields.read("backoff", |backoff| backoff.one_of(&backoffs))?.unwrap_or(ONCE.backoff);
    let default_jitter = if is_callback { Retry::callback_jitter_percent(backoff) } else { 0 };
    Ok(Retry {
        attempts_max: fields.need("attempts")?.number(1..=1_000)?,
        backoff,
        interval_ms,
        interval_max_ms: pause("interval_max", interval_ms)?.unwrap_or(interval_ms.max(ONCE.interval_max_ms)),
        jitter_percent: fields.read("jitter_percent", |jitter| jitter.number(0..=100))?.unwrap_or(default_jitter),
    })
}

//! The kinds of work that a step can do: how each is parsed, stored and resolved when the step
//! starts.

use std::collections::BTreeMap;

use boomerang_core::time_format::parse_instant;
use boomerang_core::{
    Backoff, Callback, ClientNumber, InstantMs, Invalid, Policy, QueueName, Retry, Secret,
    WorkflowName, truncated,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::NOTE_BYTES_MAX;
use crate::callback::CallbackTemplate;
use crate::job::{JOB_KEYS, JobTemplate, PROCESS_KEYS};
use crate::json::{Json, Kind};
use crate::reader::{DAY_MS, DURATION_MS_MAX, Fields, Reader};
use crate::resolver::Resolver;
use crate::schema::{Schema, Types};
use crate::template::{Scope, Template, Text};

const APPROVERS_MAX: usize = 64;
const HOUR_MS: u64 = 3_600_000;
const NO_RETRY: Retry = Retry {
    attempts_max: 1,
    backoff: Backoff::Exponential,
    interval_ms: 1_000,
    interval_max_ms: HOUR_MS,
    jitter_percent: 0,
};

const WAIT_KEYS: &[&str] = &["timeout", "output"];
/// For each kind of step, the key that selects it and the other keys that it allows. The first
/// entry whose key is present in a step determines its kind.
const KINDS: [(&str, &[&[&str]]); 11] = [
    ("callback", &[&["payload", "retry"], WAIT_KEYS]),
    ("container", &[&["command"], PROCESS_KEYS, JOB_KEYS, WAIT_KEYS]),
    ("command", &[PROCESS_KEYS, JOB_KEYS, WAIT_KEYS]),
    ("handler", &[JOB_KEYS, WAIT_KEYS]),
    ("queue", &[JOB_KEYS, WAIT_KEYS]),
    ("workflow", &[&["input", "retry"], WAIT_KEYS]),
    ("sleep", &[]),
    ("sleep_until", &[]),
    ("signal", &[WAIT_KEYS]),
    ("token", &[WAIT_KEYS]),
    ("approval", &[&["timeout"]]),
];

/// The work of a step or child step, with references such as `{{input.id}}` still unresolved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Work {
    /// Defaults to [`Retry::UNSET`] for a callback or job, and to a single attempt otherwise.
    pub retry: Retry,
    /// Timeout in milliseconds. It applies to each attempt of a callback or job, and to the whole
    /// step for other kinds.
    pub timeout_ms: Option<u64>,
    action: Action,
    /// The payload of a callback or job, or the input of a sub-workflow.
    payload: Option<Template>,
    pub(crate) output: Option<Box<Schema>>,
}

/// What a step does, such as calling a receiver or sleeping. Stored by position: add variants only
/// at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Action {
    Callback(CallbackTemplate),
    Job(Box<JobTemplate>),
    Workflow { name: WorkflowName, version: Option<u64> },
    Sleep(Template),
    SleepUntil(Template),
    Signal(String),
    Token,
    Approval { prompt: Text, approvers: Vec<String>, approver_clients: Vec<ClientNumber> },
}

/// A step's [`Work`] with its references replaced by the run's values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResolvedWork {
    /// Deliver a callback. The response becomes the step's output.
    Callback {
        /// The target, including its timeout and secret.
        callback: Callback,
        /// JSON, or empty.
        payload: Bytes,
    },
    /// Submit a job. Its result becomes the step's output.
    Job {
        /// A queue in the same namespace.
        queue: QueueName,
        /// An encoded `NewJob` message. Equal definitions and values produce equal bytes.
        job: Bytes,
    },
    /// Start a child run. Its output becomes the step's output.
    Workflow {
        /// A workflow in the same namespace.
        name: WorkflowName,
        /// `None` means the latest version.
        version: Option<u64>,
        /// Not yet validated against that workflow's input schema.
        input: Json,
    },
    /// Wait until a given time.
    Sleep {
        /// No earlier than the step's start, and at most five years after it.
        until_ms: InstantMs,
    },
    /// Wait for the signal with this name.
    Signal(String),
    /// Wait until a caller completes the step with its step token.
    Token,
    /// Wait for an approver's decision.
    Approval {
        /// The question shown to the approver. At most 1,024 bytes.
        prompt: String,
    },
}

/// Builds the output of a step that the client `by` approved.
pub fn approval_output(by: &str, comment: &str) -> Json {
    let text = format!(
        r#"{{"by":{},"comment":{}}}"#,
        Json::string(by).as_str(),
        Json::string(comment).as_str()
    );
    Json::compact("approval", &text).expect("approval output is a flat object")
}

impl Work {
    /// Parses the work of `step`. `other_keys` lists the allowed keys that are not part of the
    /// work.
    pub(crate) fn read(
        step: &Fields<'_>,
        other_keys: &[&str],
        secret: Option<&Secret>,
        resolver: &mut Resolver<'_>,
    ) -> Result<Self, Invalid> {
        let Some((kind, keys)) = KINDS.into_iter().find(|(kind, _)| step.has(kind)) else {
            return Err(step
                .object
                .invalid(format!("requires one of {}", KINDS.map(|(kind, _)| kind).join(", "))));
        };
        step.allow_only(&[&[kind], &keys.concat()[..], other_keys].concat())?;
        let reader = step.require(kind)?;
        let timeout_ms_max = if kind == "callback" { HOUR_MS } else { 366 * DAY_MS };
        let timeout_ms = step.read("timeout", |timeout| timeout.duration(1..=timeout_ms_max))?;
        let action = match kind {
            "callback" => {
                Action::Callback(CallbackTemplate::read(&reader, timeout_ms, secret, resolver)?)
            }
            "workflow" if reader.node.kind() == Kind::Object => {
                let fields = reader.object(&["name", "version"])?;
                let version = fields.read("version", |version| version.number(1..=u64::MAX))?;
                Action::Workflow { name: fields.require("name")?.name()?.parse()?, version }
            }
            "workflow" => Action::Workflow { name: reader.name()?.parse()?, version: None },
            "sleep" => Action::Sleep(read_time(&reader, resolver, read_duration)?),
            "sleep_until" => Action::SleepUntil(read_time(&reader, resolver, read_timestamp)?),
            "signal" => Action::Signal(reader.name()?),
            "token" => reader.object(&[]).map(|_| Action::Token)?,
            "approval" => {
                let fields = reader.object(&["prompt", "approvers"])?;
                let approvers =
                    fields.read("approvers", |all| all.each(APPROVERS_MAX, Reader::literal))?;
                if approvers.as_ref().is_some_and(Vec::is_empty) {
                    return Err(fields
                        .require("approvers")?
                        .invalid("is empty; list at least one approver, or omit the field"));
                }
                let prompt = fields.or_default("prompt", |prompt| resolver.text(prompt))?;
                Action::Approval {
                    prompt,
                    approvers: approvers.unwrap_or_default(),
                    approver_clients: Vec::new(),
                }
            }
            _ => Action::Job(Box::new(JobTemplate::read(step, timeout_ms, resolver)?)),
        };
        if resolver.item.is_some() && matches!(action, Action::Signal(_) | Action::Token) {
            return Err(reader
                .invalid("cannot fan out; make each child run a sub-workflow that waits instead"));
        }
        let is_callback = kind == "callback";
        let retry = step.read("retry", |reader| read_retry(reader, is_callback))?;
        let has_default = is_callback || matches!(action, Action::Job(_));
        Ok(Self {
            retry: retry.unwrap_or(if has_default { Retry::UNSET } else { NO_RETRY }),
            timeout_ms,
            action,
            payload: step.read(if kind == "workflow" { "input" } else { "payload" }, |reader| {
                resolver.template(reader)
            })?,
            output: step.read("output", Schema::read)?.map(Box::new),
        })
    }

    /// Resolves the references for a step that starts at `now_ms`.
    pub fn resolve(&self, scope: &Scope, now_ms: InstantMs) -> Result<ResolvedWork, Invalid> {
        let value = self.payload.as_ref().map(|payload| payload.render(scope)).transpose()?;
        let payload =
            value.as_ref().map_or_else(Bytes::new, |value| value.as_str().to_owned().into());
        Ok(match &self.action {
            Action::Callback(call) => {
                let policy =
                    Policy { callback: call.render(scope)?, retry: self.retry, dead_letter: None };
                policy.check_payload(payload.len())?;
                ResolvedWork::Callback { callback: policy.callback, payload }
            }
            Action::Job(job) => {
                ResolvedWork::Job { queue: job.queue.clone(), job: job.render(scope, payload)? }
            }
            Action::Workflow { name, version } => {
                let input = value.map_or_else(|| Json::compact("input", "{}"), Ok)?;
                ResolvedWork::Workflow { name: name.clone(), version: *version, input }
            }
            Action::Sleep(time) => ResolvedWork::Sleep {
                until_ms: now_ms.saturating_add(read_duration(&Reader::new(
                    "sleep",
                    time.render(scope)?.node(),
                ))?),
            },
            Action::SleepUntil(time) => {
                let until_ms =
                    read_timestamp(&Reader::new("sleep_until", time.render(scope)?.node()))?
                        .max(now_ms);
                if until_ms - now_ms > DURATION_MS_MAX {
                    return Err(Invalid::new("sleep_until", "is more than five years ahead"));
                }
                ResolvedWork::Sleep { until_ms }
            }
            Action::Signal(name) => ResolvedWork::Signal(name.clone()),
            Action::Token => ResolvedWork::Token,
            Action::Approval { prompt, .. } => ResolvedWork::Approval {
                prompt: truncated(&prompt.render(scope)?, NOTE_BYTES_MAX).to_owned(),
            },
        })
    }

    /// Converts a callback response, job result or signal body to the step's output, and checks its
    /// size and schema. Empty input becomes `null`, and input that is not JSON becomes a string.
    pub fn output(&self, bytes: &[u8]) -> Result<Json, Invalid> {
        let output = Json::value_or_text("output", bytes)?;
        self.output.iter().try_for_each(|schema| schema.check("output", output.node()))?;
        Ok(output)
    }

    /// The kind of work, for display.
    pub fn kind(&self) -> &str {
        match &self.action {
            Action::Callback(_) => "callback",
            Action::Job(job) => &job.kind,
            Action::Workflow { .. } => "workflow",
            Action::Sleep(_) | Action::SleepUntil(_) => "sleep",
            Action::Signal(_) => "signal",
            Action::Token => "token",
            Action::Approval { .. } => "approval",
        }
    }

    /// Whether this is a sleep until an absolute time, which a clock repair must not move.
    pub fn is_sleep_until(&self) -> bool {
        matches!(self.action, Action::SleepUntil(_))
    }

    /// The signal that this step waits for, if any. No other step of the workflow waits for the
    /// same signal.
    pub fn signal(&self) -> Option<&str> {
        if let Action::Signal(name) = &self.action { Some(name) } else { None }
    }

    /// The handler of a job step. Empty if the job has none.
    pub fn handler(&self) -> Option<&str> {
        if let Action::Job(job) = &self.action { Some(&job.handler) } else { None }
    }

    /// The callback of a callback step, with its URL truncated at the first reference.
    pub fn callback(&self) -> Option<&Callback> {
        if let Action::Callback(template) = &self.action { Some(&template.fixed) } else { None }
    }

    pub(crate) fn callback_mut(&mut self) -> Option<&mut Callback> {
        if let Action::Callback(template) = &mut self.action {
            Some(&mut template.fixed)
        } else {
            None
        }
    }

    /// Whether this resolves to [`ResolvedWork::Token`].
    pub fn is_token(&self) -> bool {
        self.action == Action::Token
    }

    /// Whether this resolves to [`ResolvedWork::Approval`].
    pub fn is_approval(&self) -> bool {
        matches!(self.action, Action::Approval { .. })
    }

    /// Whether this resolves to [`ResolvedWork::Workflow`].
    pub fn is_workflow(&self) -> bool {
        matches!(self.action, Action::Workflow { .. })
    }

    /// The queue, if this resolves to [`ResolvedWork::Job`].
    pub fn queue(&self) -> Option<&QueueName> {
        if let Action::Job(job) = &self.action { Some(&job.queue) } else { None }
    }

    /// The approvers' names. Empty unless this is an approval step that lists them.
    pub fn approvers(&self) -> &[String] {
        if let Action::Approval { approvers, .. } = &self.action { approvers } else { &[] }
    }

    pub(crate) fn bind_approvers(&mut self, clients: &BTreeMap<String, ClientNumber>) {
        if let Action::Approval { approvers, approver_clients, .. } = &mut self.action {
            *approver_clients =
                approvers.iter().filter_map(|name| clients.get(name).copied()).collect();
        }
    }

    /// Whether `client` is a listed approver. The names were resolved when this workflow version
    /// was stored, so a new client that reuses a name is not an approver.
    pub fn is_approver(&self, client: ClientNumber) -> bool {
        matches!(&self.action, Action::Approval { approver_clients, .. } if approver_clients.contains(&client))
    }
}

fn read_duration(reader: &Reader<'_>) -> Result<u64, Invalid> {
    reader.duration(0..=DURATION_MS_MAX)
}

fn read_timestamp(reader: &Reader<'_>) -> Result<InstantMs, Invalid> {
    let invalid = |_| {
        reader.invalid("must be a timestamp like 2030-01-31T08:00:00Z, or milliseconds since 1970")
    };
    parse_instant(&reader.node.unquoted()).map_err(invalid)
}

/// Parses a duration or timestamp template. If it has no references, `check` validates it
/// immediately.
fn read_time(
    reader: &Reader<'_>,
    resolver: &mut Resolver<'_>,
    check: fn(&Reader<'_>) -> Result<u64, Invalid>,
) -> Result<Template, Invalid> {
    let (time, _) = resolver.typed(reader, Types::STRING.or(Types::INTEGER))?;
    if time.is_fixed() {
        check(reader)?;
    }
    Ok(time)
}

fn read_retry(reader: &Reader<'_>, is_callback: bool) -> Result<Retry, Invalid> {
    let fields =
        reader.object(&["attempts", "backoff", "interval", "interval_max", "jitter_percent"])?;
    let backoffs = [("fixed", Backoff::Fixed), ("exponential", Backoff::Exponential)];
    let delay = |key, min_ms| fields.read(key, |delay| delay.duration(min_ms..=7 * DAY_MS));
    let interval_ms = delay("interval", 0)?.unwrap_or(NO_RETRY.interval_ms);
    let backoff =
        fields.read("backoff", |backoff| backoff.one_of(&backoffs))?.unwrap_or(NO_RETRY.backoff);
    let default_jitter = if is_callback { Retry::callback_jitter_percent(backoff) } else { 0 };
    Ok(Retry {
        attempts_max: fields.require("attempts")?.number(1..=1_000)?,
        backoff,
        interval_ms,
        interval_max_ms: delay("interval_max", interval_ms)?
            .unwrap_or(Retry::default_interval_max_ms(interval_ms)),
        jitter_percent: fields
            .read("jitter_percent", |jitter| jitter.number(0..=100))?
            .unwrap_or(default_jitter),
    })
}

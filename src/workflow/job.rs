//! The job of a step. The whole command must be a literal in the definition. Values from a run
//! reach the process only through `env` and `payload`, so they are never part of a script or an
//! argument.
//!
//! To give steps a new field of `NewJob`, add its key to one of the lists below, and read it in
//! [`JobTemplate::read`].

use std::collections::BTreeMap;

use boomerang_core::{Invalid, QueueName, Tags};
use boomerang_wire::convert::encode_job;
use boomerang_wire::proto::container::Pull;
use boomerang_wire::proto::{Container, Headers, JobCommand, JobInput, NewJob, Resources};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::VALUE_BYTES_MAX;
use crate::graph::KEY_BYTES_MAX;
use crate::json::{Kind, check_size};
use crate::reader::{DAY_MS, Fields, Reader, excerpt};
use crate::resolver::Resolver;
use crate::template::{Scope, Text};

/// The keys that every step with a job allows.
pub(crate) const JOB_KEYS: &[&str] = &[
    "queue",
    "payload",
    "retry",
    "priority",
    "resources",
    "concurrency_key",
    "labels",
    "expires_after",
    "lease",
    "failure_handler",
];
/// The additional keys of a step that runs a command or a container.
pub(crate) const PROCESS_KEYS: &[&str] = &["env", "working_dir", "user"];

const ARGUMENTS_MAX: usize = 1_000;
const REFERENCE_IN_COMMAND: &str = "cannot contain references; pass the value in payload, or in \
                                    env and read it as \"$NAME\" in a shell line";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobTemplate {
    pub queue: QueueName,
    /// `container`, `command` or `queue`.
    pub kind: String,
    /// Empty if the job has none.
    pub handler: String,
    /// The encoded [`NewJob`], without the templated fields. It is never decoded here, so a
    /// replica also preserves the fields that its release does not know.
    fixed: Bytes,
    /// The total size of the command's arguments.
    argv_bytes: usize,
    env: BTreeMap<String, Text>,
    concurrency_key: Text,
    labels: BTreeMap<String, Text>,
}

impl JobTemplate {
    pub fn read(
        step: &Fields<'_>,
        timeout_ms: Option<u64>,
        resolver: &mut Resolver<'_>,
    ) -> Result<Self, Invalid> {
        let command = step.or_default("command", |reader| read_command(reader, resolver))?;
        let env = step.or_default("env", |all| all.map(|value| resolver.text(value)))?;
        let is_env_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_')
        };
        if let Some(name) = env.keys().find(|name| !is_env_name(name)) {
            return Err(step
                .require("env")?
                .invalid(format!("'{}' is not a valid environment variable name", excerpt(name))));
        }
        let concurrency_key = step.or_default("concurrency_key", |key| resolver.text(key))?;
        let labels = step.or_default("labels", |all| all.map(|value| resolver.text(value)))?;
        // Validate the keys, and the literal text before each value's first reference.
        Tags::new("", labels.iter().map(|(key, text)| (key.clone(), text.start.clone())))
            .map_err(|error| step.object.invalid(error))?;
        let handler = step.or_default("handler", Reader::literal)?;
        let queue = step.read("queue", Reader::name)?.as_deref().unwrap_or("default").parse()?;
        let argv_bytes = command.argv.iter().map(String::len).sum();
        let command = JobCommand {
            working_dir: step.or_default("working_dir", Reader::literal)?,
            user: step.or_default("user", Reader::literal)?,
            ..command
        };
        let input = JobInput {
            handler: handler.clone(),
            command: (command != JobCommand::default()).then_some(command),
            container: step.read("container", read_container)?,
            ..JobInput::default()
        };
        let job = NewJob {
            input: Some(input),
            priority: step.or_default("priority", |priority| priority.number(0..=99))?,
            resources: Some(step.or_default("resources", read_resources)?),
            timeout_ms: timeout_ms.unwrap_or(0),
            expires_after_ms: step
                .or_default("expires_after", |limit| limit.duration(1..=366 * DAY_MS))?,
            lease_ms: step.or_default("lease", |lease| lease.duration(100..=DAY_MS))?,
            failure_handler: step.or_default("failure_handler", Reader::literal)?,
            ..NewJob::default()
        };
        let kind = ["container", "command"].into_iter().find(|key| step.has(key));
        let kind = kind.unwrap_or("queue").to_owned();
        Ok(Self {
            queue,
            kind,
            handler,
            fixed: encode_job(job),
            argv_bytes,
            env,
            concurrency_key,
            labels,
        })
    }

    /// Returns the encoded [`NewJob`]. `payload` is JSON, or empty.
    pub fn render(&self, scope: &Scope, payload: Bytes) -> Result<Bytes, Invalid> {
        let mut bytes = self.argv_bytes;
        let mut command = JobCommand::default();
        for (name, text) in &self.env {
            let value = text.render(scope)?;
            bytes += value.len();
            check_size("command and env", bytes, VALUE_BYTES_MAX)?;
            if value.contains('\0') {
                return Err(Invalid::verbatim(
                    format!("env.{}", excerpt(name)),
                    "cannot contain a NUL",
                ));
            }
            command.env.insert(name.clone(), value);
        }
        let command = (!self.env.is_empty()).then_some(command);
        let content_type = if payload.is_empty() { "" } else { "application/json" }.to_owned();
        let concurrency_key = self.concurrency_key.render(scope)?;
        check_size("concurrency_key", concurrency_key.len(), KEY_BYTES_MAX)?;
        let rendered = NewJob {
            concurrency_key,
            labels: self.render_labels(scope)?.labels().iter().cloned().collect(),
            input: Some(JobInput { payload, command, ..JobInput::default() }),
            headers: Some(Headers { content_type, ..Headers::default() }),
            ..NewJob::default()
        };
        // Protobuf merges concatenated messages when decoding.
        Ok([&self.fixed[..], &encode_job(rendered)].concat().into())
    }

    /// The step's labels, and as many of the run's other labels as the limit allows.
    fn render_labels(&self, scope: &Scope) -> Result<Tags, Invalid> {
        let mut labels = Vec::new();
        for (key, text) in &self.labels {
            labels.push((key.clone(), text.render(scope)?));
        }
        let inherited = scope.run_labels.iter().filter(|(key, _)| !self.labels.contains_key(key));
        Tags::new("", labels.into_iter().chain(inherited.cloned()).take(Tags::LABELS_MAX))
    }
}

/// Parses `command` as either a shell command line or an argument list.
fn read_command(reader: &Reader<'_>, resolver: &mut Resolver<'_>) -> Result<JobCommand, Invalid> {
    let mut command = JobCommand::default();
    if reader.node.kind() == Kind::Array {
        command.argv = reader.each(ARGUMENTS_MAX, |word| read_command_text(word, resolver))?;
    } else {
        command.shell = read_command_text(reader, resolver)?;
    }
    if command.argv.first().unwrap_or(&command.shell).is_empty() {
        return Err(reader.invalid("must begin with a program"));
    }
    Ok(command)
}

/// Unlike [`Reader::literal`], accepts an empty string and the escape `\{{`.
fn read_command_text(reader: &Reader<'_>, resolver: &mut Resolver<'_>) -> Result<String, Invalid> {
    match resolver.text(reader)? {
        text if !text.is_fixed() => Err(reader.invalid(REFERENCE_IN_COMMAND)),
        text if text.start.contains('\0') => Err(reader.invalid("cannot contain a NUL")),
        text => Ok(text.start),
    }
}

fn read_container(reader: &Reader<'_>) -> Result<Container, Invalid> {
    let fields = reader.object(&["image", "pull"])?;
    let pulls = [("if_missing", Pull::IfMissing), ("always", Pull::Always), ("never", Pull::Never)];
    Ok(Container {
        image: fields.require("image")?.literal()?,
        pull: fields.read("pull", |pull| pull.one_of(&pulls))?.unwrap_or(Pull::IfMissing).into(),
    })
}

fn read_resources(reader: &Reader<'_>) -> Result<Resources, Invalid> {
    let fields = reader.object(&["cpu_millis", "memory_bytes", "labels"])?;
    let labels = fields.or_default("labels", |all| all.map(Reader::literal))?;
    Tags::new("", labels.clone()).map_err(|error| reader.invalid(error))?;
    Ok(Resources {
        cpu_millis: fields.or_default("cpu_millis", |cpu| cpu.number(0..=u32::MAX))?,
        memory_bytes: fields.or_default("memory_bytes", |memory| memory.number(0..=u64::MAX))?,
        labels: labels.into_iter().collect(),
    })
}

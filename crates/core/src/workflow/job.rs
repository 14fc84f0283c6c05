//! The job of a step. The whole command must be a literal in the definition. Values from a run
//! reach the process only through `env` and `payload`, so they are never part of a script or an
//! argument.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::VALUE_BYTES_MAX;
use super::json::{Kind, check_size};
use super::reader::{Fields, Reader, excerpt};
use super::resolver::Resolver;
use super::template::{Scope, Text};
use crate::{Invalid, QueueName, Resources, Tags};

const ARGUMENTS_MAX: usize = 1_000;
const REFERENCE_IN_COMMAND: &str = "cannot contain references; pass the value in payload, or in \
                                    env and read it as \"$NAME\" in a shell line";

/// The job that a step submits to a worker. An empty string means that the field is unset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The queue to which the job is submitted.
    pub queue: QueueName,
    /// Name of a handler function registered with the worker.
    pub handler: String,
    /// A command line for `sh -c`.
    pub shell: String,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// The command's complete environment.
    pub env: BTreeMap<String, String>,
    /// The command's working directory.
    pub working_dir: String,
    /// Name or ID of the user that runs the command.
    pub user: String,
    /// The container image and its pull policy.
    pub container: Option<(String, Pull)>,
    /// Jobs with a higher priority run first.
    pub priority: u8,
    /// The resources that the worker must offer.
    pub resources: Resources,
    /// Timeout of one attempt, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// JSON, or empty.
    pub payload: Bytes,
}

/// The pull policy of a container image. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    /// Pull only if the worker does not have the image.
    IfMissing,
    /// Pull before every job run.
    Always,
    /// Never pull. The worker must already have the image.
    Never,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobTemplate {
    /// The job without its arguments, environment and payload.
    fixed: Job,
    argv: Vec<String>,
    env: BTreeMap<String, Text>,
}

impl JobTemplate {
    pub fn read(
        step: &Fields<'_>,
        timeout_ms: Option<u64>,
        resolver: &mut Resolver<'_>,
    ) -> Result<Self, Invalid> {
        let (shell, argv) = step.or_default("command", |reader| read_command(reader, resolver))?;
        let env = step.or_default("env", |all| all.map(|value| resolver.text(value)))?;
        let is_name = |name: &str| {
            !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_')
        };
        if let Some(name) = env.keys().find(|name| !is_name(name)) {
            return Err(step
                .require("env")?
                .invalid(format!("'{}' is not a valid environment variable name", excerpt(name))));
        }
        let fixed = Job {
            queue: step.read("queue", Reader::name)?.as_deref().unwrap_or("default").parse()?,
            handler: step.or_default("handler", Reader::literal)?,
            shell,
            argv: Vec::new(),
            env: BTreeMap::new(),
            working_dir: step.or_default("working_dir", Reader::literal)?,
            user: step.or_default("user", Reader::literal)?,
            container: step.read("container", read_container)?,
            priority: step.or_default("priority", |priority| priority.number(0..=99))?,
            resources: step.or_default("resources", read_resources)?,
            timeout_ms,
            payload: Bytes::new(),
        };
        Ok(Self { fixed, argv, env })
    }

    pub fn kind(&self) -> &'static str {
        match self.fixed.container {
            Some(_) => "container",
            None if self.argv.is_empty() && self.fixed.shell.is_empty() => "queue",
            None => "command",
        }
    }

    pub fn render(&self, scope: &Scope, payload: Bytes) -> Result<Job, Invalid> {
        let mut bytes: usize = self.argv.iter().map(String::len).sum();
        let mut env = BTreeMap::new();
        for (name, text) in &self.env {
            let value = text.render(scope)?;
            bytes += value.len();
            check_size("command and env", bytes, VALUE_BYTES_MAX)?;
            if value.contains('\0') {
                return Err(Invalid::new(format!("env.{}: cannot contain a NUL", excerpt(name))));
            }
            env.insert(name.clone(), value);
        }
        Ok(Job { argv: self.argv.clone(), env, payload, ..self.fixed.clone() })
    }
}

/// Parses `command` as either a shell command line or an argument list.
fn read_command(
    reader: &Reader<'_>,
    resolver: &mut Resolver<'_>,
) -> Result<(String, Vec<String>), Invalid> {
    let (shell, argv): (String, Vec<String>) = match reader.node.kind() {
        Kind::Array => {
            (String::new(), reader.each(ARGUMENTS_MAX, |word| read_command_text(word, resolver))?)
        }
        _ => (read_command_text(reader, resolver)?, Vec::new()),
    };
    if argv.first().unwrap_or(&shell).is_empty() {
        return Err(reader.invalid("must begin with a program"));
    }
    Ok((shell, argv))
}

/// Unlike [`Reader::literal`], accepts an empty string and the escape `\{{`.
fn read_command_text(reader: &Reader<'_>, resolver: &mut Resolver<'_>) -> Result<String, Invalid> {
    match resolver.text(reader)? {
        text if !text.is_fixed() => Err(reader.invalid(REFERENCE_IN_COMMAND)),
        text if text.start.contains('\0') => Err(reader.invalid("cannot contain a NUL")),
        text => Ok(text.start),
    }
}

fn read_container(reader: &Reader<'_>) -> Result<(String, Pull), Invalid> {
    let fields = reader.object(&["image", "pull"])?;
    let pulls = [("if_missing", Pull::IfMissing), ("always", Pull::Always), ("never", Pull::Never)];
    Ok((
        fields.require("image")?.literal()?,
        fields.read("pull", |pull| pull.one_of(&pulls))?.unwrap_or(Pull::IfMissing),
    ))
}

fn read_resources(reader: &Reader<'_>) -> Result<Resources, Invalid> {
    let fields = reader.object(&["cpu_millis", "memory_bytes", "labels"])?;
    let labels = fields.or_default("labels", |all| all.map(Reader::literal))?;
    Tags::new("", labels.clone()).map_err(|error| reader.invalid(error))?;
    Ok(Resources {
        cpu_millis: fields.or_default("cpu_millis", |cpu| cpu.number(0..=u32::MAX))?,
        memory_bytes: fields.or_default("memory_bytes", |memory| memory.number(0..=u64::MAX))?,
        labels,
    })
}

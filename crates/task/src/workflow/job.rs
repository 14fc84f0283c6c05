//! The job of a step. The definition fixes the whole command. Values from a run reach the process
//! only through `env` and `payload`, so they are never part of a script or an argument.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::VALUE_BYTES_MAX;
use super::json::{Kind, check_size};
use super::names::Names;
use super::reader::{Fields, Reader, brief};
use super::template::{Scope, Text};
use crate::{Invalid, QueueName, Resources, Tags};

const ARGUMENTS_MAX: usize = 1_000;
const REFERENCE_IN_COMMAND: &str = "cannot contain references; pass the value in payload, or in env \
    and read it as \"$NAME\" in a shell line";

/// What a worker is to do for a step. Empty texts are not given.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Where it waits.
    pub queue: QueueName,
    /// Name of a function that the worker has.
    pub handler: String,
    /// A line for `sh -c`.
    pub shell: String,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// The whole environment of the command.
    pub env: BTreeMap<String, String>,
    /// The folder in which the command starts.
    pub working_dir: String,
    /// Name or number of the user who runs it.
    pub user: String,
    /// The image that it runs in.
    pub container: Option<(String, Pull)>,
    /// Higher goes first.
    pub priority: u8,
    /// What the worker must have.
    pub needs: Resources,
    /// Longest time of one attempt, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// JSON, or nothing.
    pub payload: Bytes,
}

/// When an image is pulled. Append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Pull {
    /// If the worker does not have it.
    IfMissing,
    /// Before each run.
    Always,
    /// The worker must have it.
    Never,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobTemplate {
    /// Without arguments, environment and payload.
    fixed: Job,
    argv: Vec<String>,
    env: BTreeMap<String, Text>,
}

impl JobTemplate {
    pub fn read(step: &Fields<'_>, timeout_ms: Option<u64>, names: &mut Names<'_>) -> Result<Self, Invalid> {
        let (shell, argv) = step.or_default("command", |given| read_command(given, names))?;
        let env = step.or_default("env", |all| all.map(|value| names.text(value)))?;
        let is_name = |name: &str| !name.is_empty() && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_');
        if let Some(name) = env.keys().find(|name| !is_name(name)) {
            return Err(step.need("env")?.invalid(format!("'{}' is not the name of a variable", brief(name))));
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
            needs: step.or_default("resources", read_resources)?,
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
                return Err(Invalid::new(format!("env.{}: cannot contain a NUL", brief(name))));
            }
            env.insert(name.clone(), value);
        }
        Ok(Job { argv: self.argv.clone(), env, payload, ..self.fixed.clone() })
    }
}

/// A shell line, or program and arguments.
fn read_command(given: &Reader<'_>, names: &mut Names<'_>) -> Result<(String, Vec<String>), Invalid> {
    let (shell, argv): (String, Vec<String>) = match given.node.kind() {
        Kind::Array => (String::new(), given.each(ARGUMENTS_MAX, |word| read_command_text(word, names))?),
        _ => (read_command_text(given, names)?, Vec::new()),
    };
    if argv.first().unwrap_or(&shell).is_empty() {
        return Err(given.invalid("must begin with a program"));
    }
    Ok((shell, argv))
}

/// Unlike [`Reader::literal`], accepts an empty string and the escape `\{{`.
fn read_command_text(given: &Reader<'_>, names: &mut Names<'_>) -> Result<String, Invalid> {
    match names.text(given)? {
        text if !text.is_fixed() => Err(given.invalid(REFERENCE_IN_COMMAND)),
        text if text.start.contains('\0') => Err(given.invalid("cannot contain a NUL")),
        text => Ok(text.start),
    }
}

fn read_container(given: &Reader<'_>) -> Result<(String, Pull), Invalid> {
    let fields = given.object(&["image", "pull"])?;
    let pulls = [("if_missing", Pull::IfMissing), ("always", Pull::Always), ("never", Pull::Never)];
    Ok((fields.need("image")?.literal()?, fields.read("pull", |pull| pull.one_of(&pulls))?.unwrap_or(Pull::IfMissing)))
}

fn read_resources(given: &Reader<'_>) -> Result<Resources, Invalid> {
    let fields = given.object(&["cpu_millis", "memory_bytes", "labels"])?;
    let labels = fields.or_default("labels", |all| all.map(Reader::literal))?;
    Tags::new("", labels.clone()).map_err(|why| given.invalid(why))?;
    Ok(Resources {
        cpu_millis: fields.or_default("cpu_millis", |cpu| cpu.number(0..=u32::MAX))?,
        memory_bytes: fields.or_default("memory_bytes", |memory| memory.number(0..=u64::MAX))?,
        labels,
    })
}

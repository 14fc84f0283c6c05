//! The job of a step. What runs is fixed by the definition: the values of a run can only be arguments, environment and payload.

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
const SHELLS: [&str; 6] = ["sh", "bash", "dash", "ash", "ksh", "zsh"];
const NOT_IN_SHELL: &str = "a shell would run the value of a reference as code; put it into env, and write \"$NAME\"";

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
    argv: Vec<Text>,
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
        let mut bytes = 0;
        let mut render = |text: &Text| {
            let text = text.render(scope)?;
            bytes += text.len();
            check_size("command and env", bytes, VALUE_BYTES_MAX)?;
            if text.contains('\0') { Err(Invalid::new("command and env: cannot contain a NUL")) } else { Ok(text) }
        };
        let argv = self.argv.iter().map(&mut render).collect::<Result<_, _>>()?;
        let env =
            self.env.iter().map(|(name, text)| Ok((name.clone(), render(text)?))).collect::<Result<_, Invalid>>()?;
        Ok(Job { argv, env, payload, ..self.fixed.clone() })
    }
}

/// A shell line, or program and arguments.
fn read_command(given: &Reader<'_>, names: &mut Names<'_>) -> Result<(String, Vec<Text>), Invalid> {
    let is_line = given.node.kind() != Kind::Array;
    let argv = if is_line { vec![names.text(given)?] } else { given.each(ARGUMENTS_MAX, |word| names.text(word))? };
    let is_shell = |word: &Text| word.start.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name));
    let is_dash_c =
        |word: &Text| word.start.starts_with('-') && !word.start.starts_with("--") && word.start.contains('c');
    let mut behind = argv.iter().skip_while(|word| !is_shell(word)).skip_while(|word| !is_dash_c(word));
    let script = if is_line { argv.first() } else { behind.find(|word| !word.start.starts_with('-')) };
    if script.is_some_and(|script| !script.is_fixed()) {
        return Err(given.invalid(NOT_IN_SHELL));
    }
    match argv.first().filter(|first| first.is_fixed() && !first.start.is_empty()) {
        None => Err(given.invalid("must begin with a program, which cannot contain references")),
        Some(line) if is_line => Ok((line.start.clone(), Vec::new())),
        Some(_) => Ok((String::new(), argv)),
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

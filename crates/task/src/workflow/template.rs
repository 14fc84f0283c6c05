//! References like `{{steps.a.output.path}}`, and texts and values that contain them. What is filled in is never read as a
//! template again.

use std::cell::Cell;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::json::{Json, Node, check_size};
use super::rules::StepState;
use super::{StepNumber, VALUE_BYTES_MAX};
use crate::Invalid;

const FILLED_IN: &str = "a value with its references filled in";

/// The values of one run that a step can refer to.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// The id of the run.
    pub run_id: String,
    /// Its input.
    pub input: Json,
    /// The steps that are read.
    pub steps: BTreeMap<StepNumber, Ended>,
    /// The tokens that are read, by the steps that wait for them.
    pub tokens: BTreeMap<StepNumber, String>,
    /// For a child: its position, from 0, and its item.
    pub item: Option<(u32, Json)>,
    /// For `finally`: `succeeded`, `failed` or `cancelled`.
    pub run_state: &'static str,
    /// For `finally`: why the run has not succeeded.
    pub run_reason: String,
    /// Bytes that references and comparisons may have scanned so far, for the caller to charge.
    pub scanned: Cell<usize>,
}

impl Scope {
    pub(super) fn scan(&self, bytes: usize) {
        self.scanned.set(self.scanned.get() + bytes);
    }
}

/// What later steps can read of a step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    /// How it has ended.
    pub state: StepState,
    /// Why it has ended so.
    pub reason: String,
    /// `null` unless it has succeeded.
    pub output: Json,
}

/// Where a reference begins. Append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Source {
    Input,
    Item,
    Index,
    Output(StepNumber),
    State(StepNumber),
    Reason(StepNumber),
    Token(StepNumber),
    RunId,
    RunState,
    RunReason,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reference {
    /// What stands between the braces, for errors.
    pub written: String,
    pub source: Source,
    pub path: Vec<String>,
    /// Whether a missing value is `null` rather than an error.
    pub optional: bool,
}

impl Reference {
    fn value(&self, scope: &Scope) -> Result<Json, Invalid> {
        let missing = || Invalid::new(format!("{{{{{}}}}}: there is no such value", self.written));
        self.find(scope).or_else(|| self.optional.then(Json::default)).ok_or_else(missing)
    }

    fn find(&self, scope: &Scope) -> Option<Json> {
        let within = |root: &Json| {
            scope.scan(root.as_str().len());
            self.path.iter().try_fold(root.node(), |node, key| node.get(key)).map(Node::to_json)
        };
        Some(match self.source {
            Source::Input => within(&scope.input)?,
            Source::Item => within(&scope.item.as_ref()?.1)?,
            Source::Index => Json::number(scope.item.as_ref()?.0.into()),
            Source::Output(step) => within(&scope.steps.get(&step)?.output)?,
            Source::State(step) => Json::string(scope.steps.get(&step)?.state.name()),
            Source::Reason(step) => Json::string(&scope.steps.get(&step)?.reason),
            Source::Token(step) => Json::string(scope.tokens.get(&step)?),
            Source::RunId => Json::string(&scope.run_id),
            Source::RunState => Json::string(scope.run_state),
            Source::RunReason => Json::string(&scope.run_reason),
        })
    }
}

/// Fixed text with holes: `start`, then each hole and the fixed text behind it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holes<T> {
    pub start: String,
    pub rest: Vec<(T, String)>,
}

/// A text with references.
pub(super) type Text = Holes<Reference>;
/// JSON whose holes are the strings that have references.
pub(super) type Template = Holes<Text>;

impl<T> Default for Holes<T> {
    fn default() -> Self {
        Self { start: String::new(), rest: Vec::new() }
    }
}

impl<T> Holes<T> {
    pub fn push_str(&mut self, text: &str) {
        self.rest.last_mut().map_or(&mut self.start, |(_, last)| last).push_str(text);
    }

    pub fn push(&mut self, hole: T) {
        self.rest.push((hole, String::new()));
    }

    pub fn is_fixed(&self) -> bool {
        self.rest.is_empty()
    }

    /// The hole, if there is nothing else.
    pub fn sole(&self) -> Option<&T> {
        match &self.rest[..] {
            [(hole, behind)] if self.start.is_empty() && behind.is_empty() => Some(hole),
            _ => None,
        }
    }

    fn fill(&self, write: impl Fn(&T, &mut String) -> Result<(), Invalid>) -> Result<String, Invalid> {
        let mut out = self.start.clone();
        for (hole, behind) in &self.rest {
            write(hole, &mut out)?;
            out.push_str(behind);
            check_size(FILLED_IN, out.len(), VALUE_BYTES_MAX)?;
        }
        Ok(out)
    }
}

impl Text {
    /// With strings as they are, and other values as JSON.
    pub fn render(&self, scope: &Scope) -> Result<String, Invalid> {
        self.fill(|reference, out| reference.value(scope).map(|value| out.push_str(&value.node().plain())))
    }

    /// With values percent-encoded, so that each stays within its segment or parameter.
    pub fn render_url(&self, scope: &Scope) -> Result<String, Invalid> {
        self.fill(|reference, out| {
            let value = reference.value(scope)?;
            let value = value.node().plain();
            // No encoding keeps a server from resolving these.
            if matches!(&*value, "" | "." | "..") && !out.contains('?') {
                return Err(Invalid::new(format!("{{{{{}}}}}: '{value}' cannot stand in a path", reference.written)));
            }
            for byte in value.bytes() {
                match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                    true => out.push(byte.into()),
                    false => out.push_str(&format!("%{byte:02X}")),
                }
            }
            Ok(())
        })
    }
}

impl Template {
    /// A string that is one reference becomes the value, whatever its type.
    pub fn render(&self, scope: &Scope) -> Result<Json, Invalid> {
        let text = self.fill(|text, out| {
            let value = match text.sole() {
                Some(reference) => reference.value(scope)?,
                None => Json::string(&text.render(scope)?),
            };
            out.push_str(value.as_str());
            Ok(())
        })?;
        Json::compact(FILLED_IN, &text)
    }
}

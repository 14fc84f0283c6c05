//! References such as `{{steps.a.output.path}}`, and the strings and JSON values that contain them.
//! Substituted values are never parsed as templates again.

use std::cell::Cell;
use std::collections::BTreeMap;

use boomerang_core::Invalid;
use serde::{Deserialize, Serialize};

use crate::json::{Json, Node, check_size};
use crate::rules::StepState;
use crate::{StepNumber, VALUE_BYTES_MAX};

const RENDERED_LABEL: &str = "rendered template";
const OVERSIZED: &str = "the children's outputs do not fit in one value; use for_each over them, \
                         refer to one by its index, or pass {{run.id}} and list the run's steps \
                         with their outputs";

/// The values of a run that a step can reference.
#[derive(Debug, Clone, Default)]
pub struct Scope {
    /// The ID of the run.
    pub run_id: String,
    /// The run's labels, sorted by key. The jobs of its steps inherit them.
    pub run_labels: Vec<(String, String)>,
    /// The run's input.
    pub input: Json,
    /// The results of the referenced steps.
    pub steps: BTreeMap<StepNumber, StepResult>,
    /// The referenced step tokens, each keyed by the step that it completes.
    pub tokens: BTreeMap<StepNumber, String>,
    /// For a child step: its index, starting at 0, and its item.
    pub item: Option<(u32, Json)>,
    /// For `finally`: `succeeded`, `failed` or `cancelled`.
    pub run_state: &'static str,
    /// For `finally`: why the run did not succeed.
    pub run_reason: String,
    /// Upper bound on the bytes scanned so far by references and comparisons, so that the caller
    /// can account for the cost.
    pub scanned: Cell<usize>,
}

impl Scope {
    pub(crate) fn add_scanned(&self, bytes: usize) {
        self.scanned.set(self.scanned.get() + bytes);
    }
}

/// The result of a finished step, which later steps can reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepResult {
    /// The final state.
    pub state: StepState,
    /// Why the step ended in that state.
    pub reason: String,
    /// `null` unless the step succeeded.
    pub output: Json,
    /// Replaces `output` for a fan-out whose combined output is too large. Has the outputs of the
    /// children that are referenced by index.
    pub child_outputs: Option<BTreeMap<u32, Json>>,
}

/// The root value of a reference. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Source {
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
pub(crate) struct Reference {
    /// The text between the braces, for error messages.
    pub expression: String,
    pub source: Source,
    pub path: Vec<String>,
    /// Whether a missing value is `null` rather than an error.
    pub optional: bool,
}

impl Reference {
    fn value(&self, scope: &Scope) -> Result<Json, Invalid> {
        let invalid =
            |reason: &str| Invalid::without_field(format!("{{{{{}}}}}: {reason}", self.expression));
        match self.find(scope) {
            Some(found) => found.map_err(|reason| invalid(&reason)),
            None if self.optional => Ok(Json::default()),
            None => Err(invalid("value not found")),
        }
    }

    /// Returns `None` if the value is missing, which an optional reference tolerates, and an error
    /// if it cannot be read.
    fn find(&self, scope: &Scope) -> Option<Result<Json, String>> {
        let lookup = |root: &Json, path: &[String]| {
            scope.add_scanned(root.as_str().len());
            let mut found = None;
            root.node().follow(path, &mut found).map(|_| found.map(Node::to_json)).transpose()
        };
        Some(Ok(match self.source {
            Source::Input => return lookup(&scope.input, &self.path),
            Source::Item => return lookup(&scope.item.as_ref()?.1, &self.path),
            Source::Index => Json::number(scope.item.as_ref()?.0.into()),
            Source::Output(step) => {
                let result = scope.steps.get(&step)?;
                return match (&result.child_outputs, self.path.split_first()) {
                    (None, _) => lookup(&result.output, &self.path),
                    (Some(outputs), Some((index, path))) => {
                        lookup(outputs.get(&index.parse::<u32>().ok()?)?, path)
                    }
                    (Some(_), None) => Some(Err(OVERSIZED.to_owned())),
                };
            }
            Source::State(step) => Json::string(scope.steps.get(&step)?.state.name()),
            Source::Reason(step) => Json::string(&scope.steps.get(&step)?.reason),
            Source::Token(step) => Json::string(scope.tokens.get(&step)?),
            Source::RunId => Json::string(&scope.run_id),
            Source::RunState => Json::string(scope.run_state),
            Source::RunReason => Json::string(&scope.run_reason),
        }))
    }
}

/// Literal text with placeholders: `start`, followed by each placeholder and the literal text after
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Interpolated<T> {
    pub start: String,
    pub rest: Vec<(T, String)>,
}

/// A string whose placeholders are references.
pub(crate) type Text = Interpolated<Reference>;
/// JSON text in which each string that contains references is a placeholder.
pub(crate) type Template = Interpolated<Text>;

impl<T> Default for Interpolated<T> {
    fn default() -> Self {
        Self { start: String::new(), rest: Vec::new() }
    }
}

impl<T> Interpolated<T> {
    pub fn push_str(&mut self, text: &str) {
        self.rest.last_mut().map_or(&mut self.start, |(_, last)| last).push_str(text);
    }

    pub fn push(&mut self, placeholder: T) {
        self.rest.push((placeholder, String::new()));
    }

    /// Whether there are no placeholders, so that `start` is the whole text.
    pub fn is_fixed(&self) -> bool {
        self.rest.is_empty()
    }

    /// Returns the placeholder if it makes up the entire text.
    pub fn sole_placeholder(&self) -> Option<&T> {
        match &self.rest[..] {
            [(placeholder, suffix)] if self.start.is_empty() && suffix.is_empty() => {
                Some(placeholder)
            }
            _ => None,
        }
    }

    fn fill(
        &self,
        write: impl Fn(&T, &mut String) -> Result<(), Invalid>,
    ) -> Result<String, Invalid> {
        let mut out = self.start.clone();
        for (placeholder, suffix) in &self.rest {
            write(placeholder, &mut out)?;
            out.push_str(suffix);
            check_size(RENDERED_LABEL, out.len(), VALUE_BYTES_MAX)?;
        }
        Ok(out)
    }
}

impl Text {
    /// Inserts strings without quotes, and other values as JSON.
    pub fn render(&self, scope: &Scope) -> Result<String, Invalid> {
        self.fill(|reference, out| {
            reference.value(scope).map(|value| out.push_str(&value.node().unquoted()))
        })
    }

    /// Percent-encodes the inserted values, so that each stays within its path segment or query
    /// parameter.
    pub fn render_url(&self, scope: &Scope) -> Result<String, Invalid> {
        self.fill(|reference, out| {
            let value = reference.value(scope)?;
            let value = value.node().unquoted();
            // A server may collapse an empty, `.` or `..` path segment even if it is
            // percent-encoded, which would change the path.
            let is_in_query = out.contains('?');
            if matches!(&*value, "" | "." | "..") && !is_in_query {
                return Err(Invalid::without_field(format!(
                    "{{{{{}}}}}: '{value}' is not allowed in a URL path",
                    reference.expression
                )));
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
    /// Renders the JSON. A string that consists of a single reference is replaced by the referenced
    /// value, which keeps its type.
    pub fn render(&self, scope: &Scope) -> Result<Json, Invalid> {
        let text = self.fill(|text, out| {
            let value = match text.sole_placeholder() {
                Some(reference) => reference.value(scope)?,
                None => Json::string(&text.render(scope)?),
            };
            out.push_str(value.as_str());
            Ok(())
        })?;
        Json::compact(RENDERED_LABEL, &text)
    }
}

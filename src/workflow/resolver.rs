//! Parses templates, checks that each reference is valid at its position in the document, and
//! records which values are referenced.

use std::collections::{BTreeMap, BTreeSet};

use boomerang_core::Invalid;

use crate::StepNumber;
use crate::json::{Json, Kind, Node};
use crate::reader::{Reader, excerpt};
use crate::schema::{Schema, Shape, Types};
use crate::template::{Reference, Source, Template, Text};

/// Maximum references in a step, and maximum number of other steps that they read. These limits
/// bound how much data is read and scanned when a step starts.
const REFERENCES_MAX: usize = 64;
const STEPS_READ_MAX: usize = 32;
const REFERENCE_BYTES_MAX: usize = 256;

/// The properties of a step that are needed to resolve references to it.
pub(crate) struct StepDeclaration {
    pub number: StepNumber,
    pub output: Schema,
    pub fans_out: bool,
    /// Whether the step waits for a step token, which `{{steps.ID.token}}` can reference.
    pub has_token: bool,
}

/// Resolves the references in one step, or in one workflow-level field.
pub(crate) struct Resolver<'a> {
    input: &'a Schema,
    steps: &'a BTreeMap<&'a str, StepDeclaration>,
    /// The shape of `{{item}}`. Set only while parsing the work of a fan-out step.
    pub item: Option<Shape<'a>>,
    /// Whether the step is a compensation or `finally`, which run once the outcome is known.
    pub is_cleanup: bool,
    /// The source of each reference parsed so far.
    pub used: Vec<Source>,
    /// The step and index of each reference such as `steps.a.output.3`.
    pub child_reads: BTreeSet<(StepNumber, u32)>,
    /// The shape of the most recently parsed reference.
    last_shape: Shape<'a>,
}

impl<'a> Resolver<'a> {
    pub fn new(input: &'a Schema, steps: &'a BTreeMap<&'a str, StepDeclaration>) -> Self {
        Self {
            input,
            steps,
            item: None,
            is_cleanup: false,
            used: Vec::new(),
            child_reads: BTreeSet::new(),
            last_shape: Shape::default(),
        }
    }

    /// The steps whose output, state or reason has been referenced.
    pub fn reads(&self) -> Vec<StepNumber> {
        self.steps_used(|source| match source {
            Source::Output(step) | Source::State(step) | Source::Reason(step) => Some(step),
            _ => None,
        })
    }

    /// The steps whose output has been referenced.
    pub fn outputs(&self) -> Vec<StepNumber> {
        self.steps_used(|source| if let Source::Output(step) = source { Some(step) } else { None })
    }

    /// The steps whose step token has been referenced.
    pub fn tokens(&self) -> Vec<StepNumber> {
        self.steps_used(|source| if let Source::Token(step) = source { Some(step) } else { None })
    }

    fn steps_used(&self, pick: fn(Source) -> Option<StepNumber>) -> Vec<StepNumber> {
        self.used.iter().copied().filter_map(pick).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub fn text(&mut self, reader: &Reader<'_>) -> Result<Text, Invalid> {
        self.parse(&reader.string()?).map_err(|reason| reader.invalid(reason))
    }

    pub fn template(&mut self, reader: &Reader<'_>) -> Result<Template, Invalid> {
        let mut template = Template::default();
        self.append(reader.node, &mut template).map_err(|reason| reader.invalid(reason))?;
        Ok(template)
    }

    /// Parses a template, and rejects it if its value cannot have any of the `allowed` types. Also
    /// returns what is known about the value at compile time.
    pub fn typed(
        &mut self,
        reader: &Reader<'_>,
        allowed: Types,
    ) -> Result<(Template, Shape<'a>), Invalid> {
        let template = self.template(reader)?;
        let is_reference = template.sole_placeholder().and_then(Text::sole_placeholder).is_some();
        let shape = if is_reference { self.last_shape } else { Shape::of(Types::of(reader.node)) };
        if !shape.types.overlap(allowed) {
            return Err(reader.invalid(format!("must be {allowed}, not {}", shape.types)));
        }
        Ok((template, shape))
    }

    /// Appends `node` to `out` as JSON text, with a placeholder for each string with references.
    fn append(&mut self, node: Node<'_>, out: &mut Template) -> Result<(), String> {
        match node.kind() {
            Kind::String => match self.parse(&node.unquoted())? {
                text if text.is_fixed() => out.push_str(Json::string(&text.start).as_str()),
                text => out.push(text),
            },
            Kind::Array => {
                out.push_str("[");
                for (at, item) in node.items().enumerate() {
                    out.push_str(if at == 0 { "" } else { "," });
                    self.append(item, out)?;
                }
                out.push_str("]");
            }
            Kind::Object => {
                out.push_str("{");
                for (at, (key, value)) in node.fields().enumerate() {
                    if key.contains("{{") {
                        return Err("a key cannot contain references".to_owned());
                    }
                    out.push_str(
                        &[if at == 0 { "" } else { "," }, Json::string(&key).as_str(), ":"]
                            .concat(),
                    );
                    self.append(value, out)?;
                }
                out.push_str("}");
            }
            _ => out.push_str(node.text()),
        }
        Ok(())
    }

    /// Splits a string into literal text and references. `\{{` stands for literal braces.
    fn parse(&mut self, mut rest: &str) -> Result<Text, String> {
        let mut text = Text::default();
        while let Some((before, remainder)) = rest.split_once("{{") {
            if let Some(before) = before.strip_suffix('\\') {
                text.push_str(&[before, "{{"].concat());
                rest = remainder;
                continue;
            }
            let (expression, remainder) = remainder
                .split_once("}}")
                .ok_or(r"'{{' is not closed; write '\{{' for literal braces")?;
            text.push_str(before);
            text.push(
                self.reference(expression.trim_ascii())
                    .map_err(|reason| format!("{{{{{}}}}}: {reason}", excerpt(expression)))?,
            );
            rest = remainder;
        }
        text.push_str(rest);
        Ok(text)
    }

    /// Parses the text between `{{` and `}}`, and records its use. A final `?` makes it optional.
    fn reference(&mut self, expression: &str) -> Result<Reference, String> {
        if expression.len() > REFERENCE_BYTES_MAX {
            return Err(format!("is longer than {REFERENCE_BYTES_MAX} bytes"));
        }
        let segments: Vec<_> =
            expression.strip_suffix('?').unwrap_or(expression).split('.').collect();
        let is_allowed =
            |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || "_-$@:/".contains(c);
        if !segments.iter().all(|segment| !segment.is_empty() && segment.chars().all(is_allowed)) {
            return Err(
                r"is not a path like input.items.0; expressions are not supported; write '\{{' for literal braces"
                    .into(),
            );
        }
        let (source, shape, consumed) = self.source(&segments)?;
        let path = &segments[consumed..];
        self.last_shape = path.iter().try_fold(shape, |shape, key| shape.get(key))?;
        self.used.push(source);
        if let Source::Output(step) = source
            && let Some(Ok(index)) = path.first().map(|key| key.parse::<u32>())
        {
            self.child_reads.insert((step, index));
        }
        if self.used.len() > REFERENCES_MAX
            || (self.used.len() > STEPS_READ_MAX && self.reads().len() > STEPS_READ_MAX)
        {
            return Err(format!(
                "a step can have at most {REFERENCES_MAX} references, to at most {STEPS_READ_MAX} \
                 other steps"
            ));
        }
        let path = path.iter().map(ToString::to_string).collect();
        Ok(Reference {
            expression: expression.to_owned(),
            source,
            path,
            optional: expression.ends_with('?'),
        })
    }

    /// Resolves the leading path segments. Returns their source, its shape and the number of
    /// segments consumed.
    fn source(&self, segments: &[&str]) -> Result<(Source, Shape<'a>, usize), String> {
        let text = Shape::of(Types::STRING);
        let item = self.item.ok_or("is available only to the children of a fan-out step");
        Ok(match *segments {
            ["input", ..] => (Source::Input, self.input.shape(), 1),
            ["item", ..] => (Source::Item, item?, 1),
            ["index", ..] => (Source::Index, item.map(|_| Shape::of(Types::INTEGER))?, 1),
            ["run", "id", ..] => (Source::RunId, text, 2),
            ["run", "state" | "reason", ..] if !self.is_cleanup => {
                return Err("is available only in finally and compensate".into());
            }
            ["run", "state", ..] => (Source::RunState, text, 2),
            ["run", "reason", ..] => (Source::RunReason, text, 2),
            ["steps", id, field, ..] => {
                let step = self.steps.get(id).ok_or_else(|| format!("there is no step '{id}'"))?;
                match field {
                    "output" if step.fans_out => {
                        (Source::Output(step.number), Shape::list(Some(&step.output)), 3)
                    }
                    "output" => (Source::Output(step.number), step.output.shape(), 3),
                    "state" => (Source::State(step.number), text, 3),
                    "reason" => (Source::Reason(step.number), text, 3),
                    "token" if step.has_token => (Source::Token(step.number), text, 3),
                    _ => {
                        return Err(
                            "expected output, state or reason, or token if the step waits \
                                    for one"
                                .into(),
                        );
                    }
                }
            }
            _ => {
                return Err("is unknown; a reference starts with input, item, index, \
                            steps.ID.output, run.id or similar"
                    .into());
            }
        })
    }
}

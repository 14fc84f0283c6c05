//! The parser of templates. It knows what can be referred to from one place in a document, and notes what is.

use std::collections::{BTreeMap, BTreeSet};

use super::StepNumber;
use super::json::{Json, Kind, Node};
use super::reader::{Reader, brief};
use super::schema::{Schema, Shape, Types};
use super::template::{Reference, Source, Template, Text};
use crate::Invalid;

/// These bound what the start of one step reads and scans.
const REFERENCES_MAX: usize = 64;
const READS_MAX: usize = 32;
const REFERENCE_BYTES_MAX: usize = 256;

/// What others need to know of a step to refer to it.
pub(super) struct Declared {
    pub number: StepNumber,
    pub output: Schema,
    pub fans_out: bool,
    pub has_token: bool,
}

/// The names that one step, or one field of the workflow itself, can use.
pub(super) struct Names<'a> {
    input: &'a Schema,
    steps: &'a BTreeMap<&'a str, Declared>,
    /// Present within the work of a step that fans out.
    pub item: Option<Shape<'a>>,
    pub is_finally: bool,
    /// The source of each reference so far.
    pub used: Vec<Source>,
    /// The shape of the latest one.
    last: Shape<'a>,
}

impl<'a> Names<'a> {
    pub fn new(input: &'a Schema, steps: &'a BTreeMap<&'a str, Declared>) -> Self {
        Self { input, steps, item: None, is_finally: false, used: Vec::new(), last: Shape::default() }
    }

    pub fn reads(&self) -> Vec<StepNumber> {
        self.steps_used(|source| match source {
            Source::Output(step) | Source::State(step) | Source::Reason(step) => Some(step),
            _ => None,
        })
    }

    pub fn outputs(&self) -> Vec<StepNumber> {
        self.steps_used(|source| if let Source::Output(step) = source { Some(step) } else { None })
    }

    pub fn tokens(&self) -> Vec<StepNumber> {
        self.steps_used(|source| if let Source::Token(step) = source { Some(step) } else { None })
    }

    fn steps_used(&self, pick: fn(Source) -> Option<StepNumber>) -> Vec<StepNumber> {
        self.used.iter().copied().filter_map(pick).collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub fn text(&mut self, given: &Reader<'_>) -> Result<Text, Invalid> {
        self.parse(&given.string()?).map_err(|why| given.invalid(why))
    }

    pub fn template(&mut self, given: &Reader<'_>) -> Result<Template, Invalid> {
        let mut template = Template::default();
        self.append(given.node, &mut template).map_err(|why| given.invalid(why))?;
        Ok(template)
    }

    /// A template that can have one of these types, and what is known of its value.
    pub fn typed(&mut self, given: &Reader<'_>, wanted: Types) -> Result<(Template, Shape<'a>), Invalid> {
        let template = self.template(given)?;
        let is_reference = template.sole().and_then(Text::sole).is_some();
        let shape = if is_reference { self.last } else { Shape::of(Types::of(given.node)) };
        if !shape.types.overlap(wanted) {
            return Err(given.invalid(format!("must be {wanted}, not {}", shape.types)));
        }
        Ok((template, shape))
    }

    fn append(&mut self, node: Node<'_>, out: &mut Template) -> Result<(), String> {
        match node.kind() {
            Kind::String => match self.parse(&node.plain())? {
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
                    out.push_str(&[if at == 0 { "" } else { "," }, Json::string(&key).as_str(), ":"].concat());
                    self.append(value, out)?;
                }
                out.push_str("}");
            }
            _ => out.push_str(node.text()),
        }
        Ok(())
    }

    fn parse(&mut self, mut rest: &str) -> Result<Text, String> {
        let mut text = Text::default();
        while let Some((before, behind)) = rest.split_once("{{") {
            if let Some(before) = before.strip_suffix('\\') {
                text.push_str(&[before, "{{"].concat());
                rest = behind;
                continue;
            }
            let (written, behind) =
                behind.split_once("}}").ok_or(r"'{{' is not closed; write '\{{' for the braces themselves")?;
            text.push_str(before);
            text.push(
                self.reference(written.trim_ascii()).map_err(|why| format!("{{{{{}}}}}: {why}", brief(written)))?,
            );
            rest = behind;
        }
        text.push_str(rest);
        Ok(text)
    }

    fn reference(&mut self, written: &str) -> Result<Reference, String> {
        if written.len() > REFERENCE_BYTES_MAX {
            return Err(format!("is longer than {REFERENCE_BYTES_MAX} bytes"));
        }
        let words: Vec<_> = written.strip_suffix('?').unwrap_or(written).split('.').collect();
        let is_letter = |c: char| !c.is_ascii() || c.is_ascii_alphanumeric() || "_-$@:/".contains(c);
        if !words.iter().all(|word| !word.is_empty() && word.chars().all(is_letter)) {
            return Err(
                r"is not a path like input.items.0; there are no expressions, and '\{{' gives the braces themselves"
                    .into(),
            );
        }
        let (source, shape, taken) = self.source(&words)?;
        let path = &words[taken..];
        self.last = path.iter().try_fold(shape, |shape, key| shape.get(key))?;
        self.used.push(source);
        if self.used.len() > REFERENCES_MAX || (self.used.len() > READS_MAX && self.reads().len() > READS_MAX) {
            return Err(format!("a step can have {REFERENCES_MAX} references, to {READS_MAX} other steps"));
        }
        let path = path.iter().map(ToString::to_string).collect();
        Ok(Reference { written: written.to_owned(), source, path, optional: written.ends_with('?') })
    }

    /// What the first words name, and how many these are.
    fn source(&self, words: &[&str]) -> Result<(Source, Shape<'a>, usize), String> {
        let text = Shape::of(Types::STRING);
        let item = self.item.ok_or("is known only to the children of a step that fans out");
        Ok(match *words {
            ["input", ..] => (Source::Input, self.input.shape(), 1),
            ["item", ..] => (Source::Item, item?, 1),
            ["index", ..] => (Source::Index, item.map(|_| Shape::of(Types::INTEGER))?, 1),
            ["run", "id", ..] => (Source::RunId, text, 2),
            ["run", "state" | "reason", ..] if !self.is_finally => return Err("is known only to finally".into()),
            ["run", "state", ..] => (Source::RunState, text, 2),
            ["run", "reason", ..] => (Source::RunReason, text, 2),
            ["steps", id, what, ..] => {
                let step = self.steps.get(id).ok_or_else(|| format!("there is no step '{id}'"))?;
                match what {
                    "output" if step.fans_out => (Source::Output(step.number), Shape::list(Some(&step.output)), 3),
                    "output" => (Source::Output(step.number), step.output.shape(), 3),
                    "state" => (Source::State(step.number), text, 3),
                    "reason" => (Source::Reason(step.number), text, 3),
                    "token" if step.has_token => (Source::Token(step.number), text, 3),
                    _ => return Err("a step has output, state and reason, and a token if it waits for one".into()),
                }
            }
            _ => return Err("is unknown; references begin like input, item, index, steps.ID.output or run.id".into()),
        })
    }
}

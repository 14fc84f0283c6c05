//! The source form of a workflow definition, and its compilation to a [`Graph`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use boomerang_core::{Invalid, Secret, WorkflowName};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::action::Work;
use crate::condition::Condition;
use crate::graph::{
    COMPENSATION_SUFFIX, Compensates, Concurrency, Edges, FanOutSpec, Graph, Head, StarterAction,
    Step,
};
use crate::json::{Json, Node, check_size};
use crate::order;
use crate::reader::{DURATION_MS_MAX, Fields, Reader, excerpt};
use crate::resolver::{Resolver, StepDeclaration};
use crate::rules::{OnFailure, When};
use crate::schema::{Schema, Shape, Types};
use crate::template::{Scope, Source};
use crate::{
    CHILDREN_MAX, DOCUMENT_BYTES_MAX, NOTE_BYTES_MAX, STEPS_MAX, StepNumber, VALUE_BYTES_MAX,
};

const EDGES_MAX: usize = 100_000;
const EVENTS_MAX: usize = 16;
const TEMPLATES_MAX: usize = 32;
/// Maximum text of all steps' schemas. A compiled schema can take 45 times as much memory.
const SCHEMA_BYTES_MAX: usize = 256 * 1024;
const ID_BYTES_MAX: usize = 64;
const LIMIT_MAX: u32 = CHILDREN_MAX as u32;
/// Maximum number of steps listed in a cycle error.
const CYCLE_STEPS_LISTED_MAX: usize = 100;
const FINALLY: &str = "finally";
const STARTER_ACTIONS: [(&str, StarterAction); 2] =
    [("cancel", StarterAction::Cancel), ("signal", StarterAction::Signal)];
const KEYS: [&str; 10] = [
    "name",
    "description",
    "events",
    "allow_starter",
    "input",
    "concurrency",
    "timeout",
    "steps",
    FINALLY,
    "output",
];
const ON_FAILURE: [(&str, OnFailure); 3] = [
    ("fail_run", OnFailure::FailRun),
    ("continue", OnFailure::Continue),
    ("fail_branch", OnFailure::FailBranch),
];

/// A definition as canonical JSON. Texts that differ only in whitespace, escapes or key order
/// produce equal documents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document(Json);

impl Document {
    /// Checks the JSON syntax, size and depth. [`Document::compile`] validates the content.
    pub fn from_json(text: &str) -> Result<Self, Invalid> {
        check_size("definition", text.len(), DOCUMENT_BYTES_MAX)?;
        serde_json::from_str::<IgnoredAny>(text)
            .map_err(|error| Invalid::new("definition", error))?;
        let json = Json::compact("definition", text)?.node().canonical();
        check_size("definition", json.as_str().len(), DOCUMENT_BYTES_MAX).map(|()| Self(json))
    }

    /// Returns the canonical JSON.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Compiles the definition of workflow `name`, or returns the first error. `secret` is copied
    /// into each callback that sets `signed`.
    ///
    /// Steps are numbered in this order: the declared steps, their compensations, and `finally`.
    pub fn compile(&self, name: &WorkflowName, secret: Option<&Secret>) -> Result<Graph, Invalid> {
        let top = Reader::new("", self.0.node()).object(&KEYS)?;
        if top
            .read("name", Reader::name)?
            .is_some_and(|declared_name| declared_name != name.as_str())
        {
            return Err(Invalid::new("name", format!("does not match the workflow name '{name}'")));
        }
        for key in ["input", "concurrency", "output"] {
            top.read(key, |part| part.clone().at_most(VALUE_BYTES_MAX))?;
        }
        let input = top.or_default("input", Schema::read)?;
        let Outline { step_fields, after } = Outline::read(&top.require("steps")?)?;
        let schemas = step_fields.iter().map(|(_, step)| schema_bytes(step.object.node));
        check_size("all 'output' schemas together", schemas.sum(), SCHEMA_BYTES_MAX)
            .map_err(|error| Invalid::new("steps", error))?;
        let declarations = step_fields
            .iter()
            .zip(0..)
            .map(|((id, step), number)| Ok((id.as_str(), declare(step, number)?)));
        let declarations = declarations.collect::<Result<_, Invalid>>()?;
        let resolver = || Resolver::new(&input, &declarations);

        let finally = top.read(FINALLY, |step| Ok((FINALLY.to_owned(), step.fields()?)))?;
        let Compensations { fields: compensations, targets } = Compensations::read(&step_fields)?;
        let mut steps = Vec::new();
        let mut referenced_outputs = Vec::new();
        let all_fields = step_fields.iter().chain(&compensations).chain(&finally);
        for (number, (id, step)) in all_fields.enumerate() {
            let mut resolver = resolver();
            steps.push(read_step(
                id,
                step,
                after.get(number).map_or(0, Vec::len),
                secret,
                &mut resolver,
            )?);
            referenced_outputs.extend(resolver.outputs());
        }
        let compensations = link_compensations(&mut steps, step_fields.len(), targets);
        check_across_steps(&steps, &after)?;

        let mut output_resolver = resolver();
        let output = top.read("output", |output| output_resolver.template(output))?;
        if !output_resolver.tokens().is_empty() {
            return Err(Invalid::new("output", "cannot contain a token"));
        }
        referenced_outputs.extend(output_resolver.outputs());
        collect_outputs(&mut steps, &referenced_outputs);
        let events: BTreeSet<_> =
            top.or_default("events", |all| all.each(EVENTS_MAX, Reader::name))?;
        let head = Head {
            description: top.or_default("description", Reader::string)?,
            events: events.into_iter().collect(),
            allow_starter: top.or_default("allow_starter", |all| {
                all.each(STARTER_ACTIONS.len(), |action| action.one_of(&STARTER_ACTIONS))
            })?,
            step_count: steps.len() as u32,
            finally: finally.map(|_| compensations.end),
            compensations,
            timeout_ms: top.read("timeout", |timeout| timeout.duration(1..=DURATION_MS_MAX))?,
            concurrency: top.read("concurrency", |reader| read_concurrency(reader, resolver()))?,
            reads: output_resolver.reads(),
            child_reads: output_resolver.child_reads.clone(),
            input,
            output,
        };
        check_size("description", head.description.len(), NOTE_BYTES_MAX)?;

        let edges = edges(&after, steps.len());
        Ok(Graph { head, steps, edges })
    }
}

/// The `compensate` objects, in the reverse order of their steps.
struct Compensations<'a> {
    fields: Vec<(String, Fields<'a>)>,
    targets: Vec<Compensates>,
}

impl<'a> Compensations<'a> {
    fn read(step_fields: &[(String, Fields<'a>)]) -> Result<Self, Invalid> {
        let mut compensations = Vec::new();
        let mut targets = Vec::new();
        for (number, (id, step)) in step_fields.iter().enumerate().rev() {
            if let Some(fields) = step.read("compensate", Reader::fields)? {
                let include_failed = fields.or_default("include_failed", Reader::boolean)?;
                targets.push(Compensates { step: number as StepNumber, include_failed });
                compensations.push((format!("{id}{COMPENSATION_SUFFIX}"), fields));
            }
        }
        Ok(Self { fields: compensations, targets })
    }
}

/// Makes each compensation and its target refer to each other. The compensations start at `first`
/// in `steps`. Returns their numbers.
fn link_compensations(
    steps: &mut [Step],
    first: usize,
    targets: Vec<Compensates>,
) -> Range<StepNumber> {
    let numbers = first as StepNumber..(first + targets.len()) as StepNumber;
    for (number, target) in numbers.clone().zip(targets) {
        steps[target.step as usize].compensation = Some(number);
        steps[number as usize].compensates = Some(target);
    }
    numbers
}

/// A fan-out step collects the outputs of its children only if its own output is `referenced`.
fn collect_outputs(steps: &mut [Step], referenced: &[StepNumber]) {
    for number in referenced {
        if let Some(fan_out) = &mut steps[*number as usize].fan_out {
            fan_out.collects_outputs = true;
        }
    }
}

/// The edges of each step. Compensations and `finally` have none.
fn edges(after: &[Vec<usize>], step_count: usize) -> Vec<Edges> {
    let numbers = |nodes: &[usize]| nodes.iter().map(|node| *node as StepNumber).collect();
    let neighbors = after.iter().zip(order::successors(after));
    let mut edges: Vec<_> = neighbors
        .map(|(after, next)| Edges { after: numbers(after), next: numbers(&next) })
        .collect();
    edges.resize(step_count, Edges::default());
    edges
}

/// A document's steps in topological order, with only `id` and `after` parsed.
struct Outline<'a> {
    step_fields: Vec<(String, Fields<'a>)>,
    after: Vec<Vec<usize>>,
}

impl<'a> Outline<'a> {
    fn read(reader: &Reader<'a>) -> Result<Self, Invalid> {
        let mut step_fields = Vec::new();
        let mut positions = BTreeMap::new();
        for step in reader.list(STEPS_MAX)? {
            let mut fields = step.fields()?;
            let id = read_id(&fields.require("id")?)?;
            if positions.insert(id.clone(), step_fields.len()).is_some() {
                return Err(step.invalid(format!("duplicate step id '{id}'")));
            }
            fields.object.path = format!("steps.{id}");
            step_fields.push((id, fields));
        }
        if step_fields.is_empty() {
            return Err(reader.invalid("is empty"));
        }
        let position = |reader: &Reader<'_>| {
            let id = reader.string()?;
            positions
                .get(&id)
                .copied()
                .ok_or_else(|| reader.invalid(format!("there is no step '{}'", excerpt(&id))))
        };
        let mut after = Vec::new();
        for (_, step) in &step_fields {
            after.push(sorted_unique(
                step.or_default("after", |all| all.each(STEPS_MAX, position))?,
            ));
        }
        if after.iter().map(Vec::len).sum::<usize>() > EDGES_MAX {
            return Err(reader.invalid(format!(
                "the 'after' lists have more than {EDGES_MAX} entries in total"
            )));
        }
        let sorted = order::sort(&after).map_err(|cycle| {
            let mut ids: Vec<_> = cycle
                .iter()
                .take(CYCLE_STEPS_LISTED_MAX)
                .map(|at| step_fields[*at].0.clone())
                .collect();
            ids.extend(
                (cycle.len() > CYCLE_STEPS_LISTED_MAX)
                    .then(|| format!("{} more", cycle.len() - CYCLE_STEPS_LISTED_MAX)),
            );
            reader.invalid(format!(
                "dependency cycle, each step waits for the next: {} -> {}",
                ids.join(" -> "),
                ids[0]
            ))
        })?;
        // Renumber the steps: `numbers` maps a position in the document to the topological order.
        let mut numbers = vec![0; sorted.len()];
        sorted.iter().enumerate().for_each(|(number, at)| numbers[*at] = number);
        step_fields.sort_by_cached_key(|(id, _)| numbers[positions[id]]);
        let after = sorted
            .iter()
            .map(|at| sorted_unique(after[*at].iter().map(|at| numbers[*at]).collect()))
            .collect();
        Ok(Self { step_fields, after })
    }
}

fn sorted_unique(mut nodes: Vec<usize>) -> Vec<usize> {
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

fn read_id(reader: &Reader<'_>) -> Result<String, Invalid> {
    let id = reader.string()?;
    let is_word = id.bytes().all(|c| c.is_ascii_alphanumeric() || b"_-".contains(&c));
    if is_word && (1..=ID_BYTES_MAX).contains(&id.len()) && id != FINALLY {
        return Ok(id);
    }
    Err(reader.invalid(format!(
        "must be 1 to {ID_BYTES_MAX} letters, digits, '_' and '-', and not '{FINALLY}'"
    )))
}

/// The size of the `output` schemas of a step, its compensation and its templates.
fn schema_bytes(step: Node<'_>) -> usize {
    let sizes = step.fields().map(|(key, value)| match &*key {
        "output" => value.text().len(),
        "compensate" => schema_bytes(value),
        "templates" => value.fields().map(|(_, template)| schema_bytes(template)).sum(),
        _ => 0,
    });
    sizes.sum()
}

fn declare(step: &Fields<'_>, number: StepNumber) -> Result<StepDeclaration, Invalid> {
    let fans_out = step.has("for_each") || step.has("children");
    Ok(StepDeclaration {
        number,
        output: step.or_default("output", Schema::read)?,
        fans_out,
        has_token: step.has("token"),
    })
}

fn read_step(
    id: &str,
    step: &Fields<'_>,
    waits_for: usize,
    secret: Option<&Secret>,
    resolver: &mut Resolver<'_>,
) -> Result<Step, Invalid> {
    let after_bytes = step.get("after").map_or(0, |after| after.node.text().len());
    check_size(&step.object.path, step.object.node.text().len() - after_bytes, VALUE_BYTES_MAX)
        .map_err(Invalid::into_verbatim)?;
    let is_finally = id == FINALLY;
    let is_compensation = id.ends_with(COMPENSATION_SUFFIX);
    resolver.is_cleanup = is_finally || is_compensation;
    let keys: &[&str] = if is_finally {
        &["if", "on_failure"]
    } else if is_compensation {
        &["if", "on_failure", "include_failed"]
    } else {
        &["id", "after", "when", "if", "on_failure", "compensate"]
    };
    let condition = step.read("if", |reader| Condition::read(reader, resolver))?;
    let (fan_out, work) = if !is_finally && (step.has("for_each") || step.has("children")) {
        read_fan_out(step, keys, secret, resolver).map(|(fan_out, work)| (Some(fan_out), work))?
    } else {
        (None, vec![Work::read(step, keys, secret, resolver)?])
    };
    let when = step.read("when", |when| when.one_of(&When::ALL.map(|when| (when.name(), when))))?;
    Ok(Step {
        id: id.to_owned(),
        waits_for: waits_for as u32,
        when: when.unwrap_or(When::AllSucceeded),
        on_failure: step
            .read("on_failure", |rule| rule.one_of(&ON_FAILURE))?
            .unwrap_or(OnFailure::FailRun),
        reads: resolver.reads(),
        child_reads: resolver.child_reads.clone(),
        tokens: resolver.tokens(),
        fan_out,
        work,
        compensation: None,
        compensates: None,
        condition,
    })
}

fn read_fan_out(
    step: &Fields<'_>,
    keys: &[&str],
    secret: Option<&Secret>,
    resolver: &mut Resolver<'_>,
) -> Result<(FanOutSpec, Vec<Work>), Invalid> {
    let (list, (templates, work)) = if let Some(reader) = step.get("for_each") {
        let (list, shape) = resolver.typed(&reader, Types::ARRAY.or(Types::INTEGER))?;
        resolver.item = Some(shape.item());
        let work = Work::read(step, &[keys, &["for_each", "limit"]].concat(), secret, resolver)?;
        (list, (Vec::new(), vec![work]))
    } else {
        step.allow_only(&[keys, &["children", "templates", "limit"]].concat())?;
        let (list, _) = resolver.typed(&step.require("children")?, Types::ARRAY)?;
        resolver.item = Some(Shape::default());
        let reader = step.require("templates")?;
        let templates =
            reader.map(|template| Work::read(&template.fields()?, &[], secret, resolver))?;
        if !(1..=TEMPLATES_MAX).contains(&templates.len()) {
            return Err(reader.invalid(format!("must have 1 to {TEMPLATES_MAX} entries")));
        }
        (list, templates.into_iter().unzip())
    };
    let limit = step.read("limit", |limit| limit.number(1..=LIMIT_MAX))?.unwrap_or(LIMIT_MAX);
    let fan_out = FanOutSpec { limit, collects_outputs: false, list, templates };
    // A list without placeholders can be validated now, instead of failing a run.
    if fan_out.list.is_fixed() {
        fan_out
            .groups(&fan_out.list.render(&Scope::default())?)
            .map_err(|reason| step.object.invalid(reason))?;
    }
    Ok((fan_out, work))
}

/// Runs the checks that involve more than one step. `after` covers only the ordinary steps.
fn check_across_steps(steps: &[Step], after: &[Vec<usize>]) -> Result<(), Invalid> {
    let reject =
        |step: &Step, reason: &str| Err(Invalid::verbatim(format!("steps.{}", step.id), reason));
    let reads = (0..after.len())
        .flat_map(|step| steps[step].reads.iter().map(move |read| (step, *read as usize)));
    if let Some((step, read)) = order::find_missing_dependency(after, reads) {
        return reject(
            &steps[step],
            &format!(
                "refers to '{}', but does not depend on it; add it to 'after'",
                steps[read].id
            ),
        );
    }
    let tokens: BTreeSet<_> = steps.iter().flat_map(|step| &step.tokens).collect();
    let mut signals = BTreeMap::new();
    for (number, step) in steps.iter().enumerate() {
        if let Some(other_id) =
            step.work[0].signal().and_then(|signal| signals.insert(signal, &step.id))
        {
            return reject(step, &format!("waits for the same signal as '{other_id}'"));
        }
        if step.work[0].is_token() && !tokens.contains(&(number as StepNumber)) {
            return reject(
                step,
                &format!(
                    "no step passes on its token; reference {{{{steps.{}.token}}}} in another step",
                    step.id
                ),
            );
        }
        if step.when == When::AnySucceeded && step.waits_for == 0 {
            return reject(step, "would never run: any_succeeded requires steps in 'after'");
        }
        if step.when == When::AnyFailed
            && after[number].iter().all(|at| steps[*at].on_failure == OnFailure::FailRun)
        {
            return reject(
                step,
                "would never run: any_failed requires a step in 'after' whose on_failure is not \
                 fail_run",
            );
        }
    }
    Ok(())
}

fn read_concurrency(
    reader: &Reader<'_>,
    mut resolver: Resolver<'_>,
) -> Result<Concurrency, Invalid> {
    let fields = reader.object(&["key", "limit"])?;
    let key = fields.or_default("key", |key| resolver.text(key))?;
    if resolver.used.iter().any(|source| *source != Source::Input) {
        return Err(fields.require("key")?.invalid("can refer only to the input"));
    }
    Ok(Concurrency {
        limit: fields.read("limit", |limit| limit.number(1..=LIMIT_MAX))?.unwrap_or(1),
        key,
    })
}

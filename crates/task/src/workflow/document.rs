//! A definition as it is written, and its validation as a whole.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use super::action::Work;
use super::condition::Condition;
use super::graph::{Concurrency, Edges, Fan, Graph, Head, StarterAction, Step};
use super::json::{Json, check_size};
use super::names::{Declared, Names};
use super::order;
use super::reader::{Fields, Reader, SPAN_MS_MAX, brief};
use super::rules::{OnFailure, When};
use super::schema::{Schema, Shape, Types};
use super::template::{Scope, Source};
use super::{CHILDREN_MAX, DOCUMENT_BYTES_MAX, NOTE_BYTES_MAX, STEPS_MAX, StepNumber, VALUE_BYTES_MAX};
use crate::{Invalid, Secret, WorkflowName};

const EDGES_MAX: usize = 100_000;
const EVENTS_MAX: usize = 16;
const TEMPLATES_MAX: usize = 32;
const ID_BYTES_MAX: usize = 64;
const LIMIT_MAX: u32 = CHILDREN_MAX as u32;
/// Steps of a cycle that an error names.
const NAMED_MAX: usize = 100;
const FINALLY: &str = "finally";
const STARTER_ACTIONS: [(&str, StarterAction); 2] =
    [("cancel", StarterAction::Cancel), ("signal", StarterAction::Signal)];
const KEYS: [&str; 10] =
    ["name", "description", "events", "allow_starter", "input", "concurrency", "timeout", "steps", FINALLY, "output"];
const ON_FAILURE: [(&str, OnFailure); 3] =
    [("fail_run", OnFailure::FailRun), ("continue", OnFailure::Continue), ("fail_branch", OnFailure::FailBranch)];

/// A definition as canonical JSON: texts that differ only in blanks, escapes and the order of keys give equal documents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document(Json);

impl Document {
    /// Checks syntax, size and depth; the rest is left to [`Document::compile`].
    pub fn from_json(text: &str) -> Result<Self, Invalid> {
        check_size("definition", text.len(), DOCUMENT_BYTES_MAX)?;
        serde_json::from_str::<IgnoredAny>(text).map_err(|error| Invalid::new(format!("definition: {error}")))?;
        let json = Json::compact("definition", text)?.node().canonical();
        check_size("definition", json.as_str().len(), DOCUMENT_BYTES_MAX).map(|()| Self(json))
    }

    /// Its JSON.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// The graph of the workflow `name`, or the first mistake. `secret` is copied into the callbacks that are signed.
    pub fn compile(&self, name: &WorkflowName, secret: Option<&Secret>) -> Result<Graph, Invalid> {
        let top = Reader::new("", self.0.node()).object(&KEYS)?;
        if top.read("name", Reader::name)?.is_some_and(|own| own != name.as_str()) {
            return Err(Invalid::new(format!("name: differs from '{name}', under which the definition is stored")));
        }
        for key in ["input", "concurrency", "output"] {
            top.read(key, |part| part.clone().at_most(VALUE_BYTES_MAX))?;
        }
        let input = top.or_default("input", Schema::read)?;
        let Outline { written, after } = Outline::read(&top.need("steps")?)?;
        let declared = written.iter().zip(0..).map(|((id, step), number)| Ok((id.as_str(), declare(step, number)?)));
        let declared = declared.collect::<Result<_, Invalid>>()?;
        let names = || Names::new(&input, &declared);

        let finally = top.read(FINALLY, |step| Ok((FINALLY.to_owned(), step.fields()?)))?;
        let (mut steps, mut outputs) = (Vec::new(), Vec::new());
        for (number, (id, step)) in written.iter().chain(&finally).enumerate() {
            let mut names = names();
            steps.push(read_step(id, step, after.get(number).map_or(0, Vec::len), secret, &mut names)?);
            outputs.extend(names.outputs());
        }
        check_together(&steps, &after)?;

        let mut of_output = names();
        let output = top.read("output", |output| of_output.template(output))?;
        if !of_output.tokens().is_empty() {
            return Err(Invalid::new("output: cannot contain a token"));
        }
        for read in outputs.into_iter().chain(of_output.outputs()) {
            steps[read as usize].fan.iter_mut().for_each(|fan| fan.gathers = true);
        }
        let events: BTreeSet<_> = top.or_default("events", |all| all.each(EVENTS_MAX, Reader::name))?;
        let head = Head {
            description: top.or_default("description", Reader::string)?,
            events: events.into_iter().collect(),
            allow_starter: top.or_default("allow_starter", |all| {
                all.each(STARTER_ACTIONS.len(), |action| action.one_of(&STARTER_ACTIONS))
            })?,
            step_count: steps.len() as u32,
            finally: finally.map(|_| written.len() as StepNumber),
            timeout_ms: top.read("timeout", |timeout| timeout.duration(1..=SPAN_MS_MAX))?,
            concurrency: top.read("concurrency", |given| read_concurrency(given, names()))?,
            reads: of_output.reads(),
            input,
            output,
        };
        check_size("description", head.description.len(), NOTE_BYTES_MAX)?;

        let numbers = |nodes: &[usize]| nodes.iter().map(|node| *node as StepNumber).collect();
        let both = after.iter().zip(order::successors(&after));
        let mut edges: Vec<_> =
            both.map(|(after, next)| Edges { after: numbers(after), next: numbers(&next) }).collect();
        edges.resize(steps.len(), Edges::default());
        Ok(Graph { head, steps, edges })
    }
}

/// The steps of a document by number, of which only `id` and `after` have been read.
struct Outline<'a> {
    written: Vec<(String, Fields<'a>)>,
    after: Vec<Vec<usize>>,
}

impl<'a> Outline<'a> {
    fn read(given: &Reader<'a>) -> Result<Self, Invalid> {
        let (mut written, mut positions) = (Vec::new(), BTreeMap::new());
        for step in given.list(STEPS_MAX)? {
            let mut fields = step.fields()?;
            let id = read_id(&fields.need("id")?)?;
            if positions.insert(id.clone(), written.len()).is_some() {
                return Err(step.invalid(format!("another step has the id '{id}'")));
            }
            fields.whole.path = format!("steps.{id}");
            written.push((id, fields));
        }
        if written.is_empty() {
            return Err(given.invalid("is empty"));
        }
        let position = |given: &Reader<'_>| {
            let id = given.string()?;
            positions.get(&id).copied().ok_or_else(|| given.invalid(format!("there is no step '{}'", brief(&id))))
        };
        let mut after = Vec::new();
        for (_, step) in &written {
            after.push(ascending(step.or_default("after", |all| all.each(STEPS_MAX, position))?));
        }
        if after.iter().map(Vec::len).sum::<usize>() > EDGES_MAX {
            return Err(given.invalid(format!("have more than {EDGES_MAX} entries in 'after' together")));
        }
        let sorted = order::sort(&after).map_err(|cycle| {
            let mut ids: Vec<_> = cycle.iter().take(NAMED_MAX).map(|at| written[*at].0.clone()).collect();
            ids.extend((cycle.len() > NAMED_MAX).then(|| format!("{} more", cycle.len() - NAMED_MAX)));
            given.invalid(format!("a cycle, in which each waits for the next: {} -> {}", ids.join(" -> "), ids[0]))
        })?;
        let mut numbers = vec![0; sorted.len()];
        sorted.iter().enumerate().for_each(|(number, at)| numbers[*at] = number);
        written.sort_by_cached_key(|(id, _)| numbers[positions[id]]);
        let after = sorted.iter().map(|at| ascending(after[*at].iter().map(|at| numbers[*at]).collect())).collect();
        Ok(Self { written, after })
    }
}

fn ascending(mut nodes: Vec<usize>) -> Vec<usize> {
    nodes.sort_unstable();
    nodes.dedup();
    nodes
}

fn read_id(given: &Reader<'_>) -> Result<String, Invalid> {
    let id = given.string()?;
    let is_word = id.bytes().all(|c| c.is_ascii_alphanumeric() || b"_-".contains(&c));
    if is_word && (1..=ID_BYTES_MAX).contains(&id.len()) && id != FINALLY {
        return Ok(id);
    }
    Err(given.invalid(format!("must be 1 to {ID_BYTES_MAX} letters, digits, '_' and '-', and not '{FINALLY}'")))
}

fn declare(step: &Fields<'_>, number: StepNumber) -> Result<Declared, Invalid> {
    let fans_out = step.has("for_each") || step.has("children");
    Ok(Declared { number, output: step.or_default("output", Schema::read)?, fans_out, has_token: step.has("token") })
}

fn read_step(
    id: &str,
    step: &Fields<'_>,
    waits_for: usize,
    secret: Option<&Secret>,
    names: &mut Names<'_>,
) -> Result<Step, Invalid> {
    let after_bytes = step.get("after").map_or(0, |after| after.node.text().len());
    check_size(&step.whole.path, step.whole.node.text().len() - after_bytes, VALUE_BYTES_MAX)?;
    names.is_finally = id == FINALLY;
    let keys: &[&str] =
        if names.is_finally { &["if", "on_failure"] } else { &["id", "after", "when", "if", "on_failure"] };
    let condition = step.read("if", |given| Condition::read(given, names))?;
    let (fan, work) = if !names.is_finally && (step.has("for_each") || step.has("children")) {
        read_fan(step, keys, secret, names).map(|(fan, work)| (Some(fan), work))?
    } else {
        (None, vec![Work::read(step, keys, secret, names)?])
    };
    let when = step.read("when", |when| when.one_of(&When::ALL.map(|when| (when.name(), when))))?;
    Ok(Step {
        id: id.to_owned(),
        waits_for: waits_for as u32,
        when: when.unwrap_or(When::AllSucceeded),
        on_failure: step.read("on_failure", |rule| rule.one_of(&ON_FAILURE))?.unwrap_or(OnFailure::FailRun),
        reads: names.reads(),
        tokens: names.tokens(),
        fan,
        work,
        condition,
    })
}

fn read_fan(
    step: &Fields<'_>,
    keys: &[&str],
    secret: Option<&Secret>,
    names: &mut Names<'_>,
) -> Result<(Fan, Vec<Work>), Invalid> {
    let (list, (templates, work)) = if let Some(given) = step.get("for_each") {
        let (list, shape) = names.typed(&given, Types::ARRAY.or(Types::INTEGER))?;
        names.item = Some(shape.item());
        (list, (Vec::new(), vec![Work::read(step, &[keys, &["for_each", "limit"]].concat(), secret, names)?]))
    } else {
        step.only(&[keys, &["children", "templates", "limit"]].concat())?;
        let (list, _) = names.typed(&step.need("children")?, Types::ARRAY)?;
        names.item = Some(Shape::default());
        let given = step.need("templates")?;
        let templates = given.map(|template| Work::read(&template.fields()?, &[], secret, names))?;
        if !(1..=TEMPLATES_MAX).contains(&templates.len()) {
            return Err(given.invalid(format!("must have 1 to {TEMPLATES_MAX} entries")));
        }
        (list, templates.into_iter().unzip())
    };
    let limit = step.read("limit", |limit| limit.number(1..=LIMIT_MAX))?.unwrap_or(LIMIT_MAX);
    let fan = Fan { limit, gathers: false, list, templates };
    if fan.list.is_fixed() {
        fan.groups(&fan.list.render(&Scope::default())?).map_err(|why| step.whole.invalid(why))?;
    }
    Ok((fan, work))
}

/// Refuses what is wrong only in view of other steps. `after` has no entry for `finally`.
fn check_together(steps: &[Step], after: &[Vec<usize>]) -> Result<(), Invalid> {
    let refuse = |step: &Step, why: &str| Err(Invalid::new(format!("steps.{}: {why}", step.id)));
    let reads = (0..after.len()).flat_map(|step| steps[step].reads.iter().map(move |read| (step, *read as usize)));
    if let Some((step, read)) = order::unrelated(after, reads) {
        return refuse(&steps[step], &format!("refers to '{}', but does not come after it", steps[read].id));
    }
    let tokens: BTreeSet<_> = steps.iter().flat_map(|step| &step.tokens).collect();
    let mut signals = BTreeMap::new();
    for (number, step) in steps.iter().enumerate() {
        if let Some(other) = step.work[0].signal().and_then(|signal| signals.insert(signal, &step.id)) {
            return refuse(step, &format!("waits for the same signal as '{other}'"));
        }
        if step.work[0].is_token() && !tokens.contains(&(number as StepNumber)) {
            return refuse(step, &format!("no step hands out its token, {{{{steps.{}.token}}}}", step.id));
        }
        if step.when == When::AnySucceeded && step.waits_for == 0 {
            return refuse(step, "would never run: any_succeeded needs steps in 'after'");
        }
        if step.when == When::AnyFailed && after[number].iter().all(|at| steps[*at].on_failure == OnFailure::FailRun) {
            return refuse(
                step,
                "would never run: any_failed needs a step in 'after' whose on_failure is not fail_run",
            );
        }
    }
    Ok(())
}

fn read_concurrency(given: &Reader<'_>, mut names: Names<'_>) -> Result<Concurrency, Invalid> {
    let fields = given.object(&["key", "limit"])?;
    let key = fields.or_default("key", |key| names.text(key))?;
    if names.used.iter().any(|source| *source != Source::Input) {
        return Err(fields.need("key")?.invalid("can refer only to the input"));
    }
    Ok(Concurrency { limit: fields.read("limit", |limit| limit.number(1..=LIMIT_MAX))?.unwrap_or(1), key })
}

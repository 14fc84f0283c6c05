//! A definition after validation, in parts that can be stored and read one by one.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::action::Work;
use super::condition::Condition;
use super::json::{Json, Kind};
use super::reader::Reader;
use super::rules::{OnFailure, When};
use super::schema::Schema;
use super::template::{Scope, Template, Text};
use super::{CHILDREN_MAX, StepNumber};
use crate::{ClientNumber, Invalid, Retry};

const KEY_BYTES_MAX: usize = 256;

/// A valid workflow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Graph {
    /// What concerns a run as a whole.
    pub head: Head,
    /// By number. Each comes after all that it waits for, otherwise as in the document; `finally` is the last.
    pub steps: Vec<Step>,
    /// By the same numbers. Apart from the steps, since one may have thousands.
    pub edges: Vec<Edges>,
}

impl Graph {
    /// Sets the retry policy of the callback steps that have none. Call it before starting a run.
    pub fn with_callback_retry(mut self, retry: Retry) -> Self {
        for work in self.steps.iter_mut().flat_map(|step| &mut step.work) {
            if work.retry == Retry::UNSET {
                work.retry = retry;
            }
        }
        self
    }

    /// The names in all `approvers` lists.
    pub fn approvers(&self) -> BTreeSet<&str> {
        self.steps.iter().flat_map(|step| &step.work).flat_map(Work::approvers).map(String::as_str).collect()
    }

    /// Binds those names to clients. Call it before starting a run.
    pub fn with_approvers(mut self, clients: &BTreeMap<String, ClientNumber>) -> Self {
        self.steps.iter_mut().flat_map(|step| &mut step.work).for_each(|work| work.bind_approvers(clients));
        self
    }
}

/// What `allow_starter` can permit to the client that started a run. Append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StarterAction {
    /// Cancel the whole run.
    Cancel,
    /// Send it signals.
    Signal,
}

/// The neighbours of a step, in ascending order. `finally` has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edges {
    /// The steps that it waits for.
    pub after: Vec<StepNumber>,
    /// The steps that wait for it.
    pub next: Vec<StepNumber>,
}

/// The part of a workflow whose size does not grow with its steps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// For people; at most 1,024 bytes.
    pub description: String,
    /// The events that start a run; at most 16.
    pub events: Vec<String>,
    /// What the starter of a run may do besides reading it.
    pub allow_starter: Vec<StarterAction>,
    /// Number of steps, with `finally`.
    pub step_count: u32,
    /// The step that runs when all others have ended, however they have.
    pub finally: Option<StepNumber>,
    /// Milliseconds from its start after which a run fails.
    pub timeout_ms: Option<u64>,
    /// The limit on runs at a time.
    pub concurrency: Option<Concurrency>,
    /// The steps that [`Head::output`] needs in its scope.
    pub reads: Vec<StepNumber>,
    pub(super) input: Schema,
    pub(super) output: Option<Template>,
}

/// A limit on the runs of one workflow that have the same key. Further ones are queued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Concurrency {
    /// At least 1.
    pub limit: u32,
    pub(super) key: Text,
}

impl Head {
    /// The input of a run, if it fits the schema. No bytes are `{}`.
    pub fn input(&self, bytes: &[u8]) -> Result<Json, Invalid> {
        let input = Json::value("input", if bytes.is_empty() { b"{}" } else { bytes })?;
        self.input.check("input", input.node())?;
        Ok(input)
    }

    /// The key of a run with this input, at most 256 bytes and possibly empty; `None` if runs are not limited.
    pub fn concurrency_key(&self, input: &Json) -> Result<Option<String>, Invalid> {
        let Some(concurrency) = &self.concurrency else { return Ok(None) };
        let key = concurrency.key.render(&Scope { input: input.clone(), ..Scope::default() })?;
        if key.len() > KEY_BYTES_MAX {
            return Err(Invalid::new(format!("concurrency.key: {} bytes, the limit is {KEY_BYTES_MAX}", key.len())));
        }
        Ok(Some(key))
    }

    /// The output of a run whose steps have succeeded. An error fails the run.
    pub fn output(&self, scope: &Scope) -> Result<Json, Invalid> {
        self.output.as_ref().map_or_else(|| Ok(Json::default()), |output| output.render(scope))
    }
}

/// One step of a workflow. An error of any of its methods fails the step, with the error's text as the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// 1 to 64 letters, digits, `_` and `-`.
    pub id: String,
    /// Number of the steps before it.
    pub waits_for: u32,
    /// How these must have ended.
    pub when: When,
    /// What its failure means, and that of each child.
    pub on_failure: OnFailure,
    /// The steps that it needs in [`Scope::steps`]; at most 32. All have ended when it begins.
    pub reads: Vec<StepNumber>,
    /// The steps that it needs in [`Scope::tokens`].
    pub tokens: Vec<StepNumber>,
    /// Present if children do the work.
    pub fan: Option<Fan>,
    /// Exactly one, except for dynamic children, each of which picks one.
    pub work: Vec<Work>,
    pub(super) condition: Option<Condition>,
}

/// How a step gets its children.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fan {
    /// Most children that run at once, 1 to 10,000.
    pub limit: u32,
    /// Whether a template reads the step's output, the list of its children's. Otherwise that is `null`.
    pub gathers: bool,
    pub(super) list: Template,
    /// Names of the step's work, for dynamic children; empty for `for_each`.
    pub(super) templates: Vec<String>,
}

/// One child of a step that fans out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Child {
    /// Position in [`Step::work`].
    pub work: u8,
    /// The value of `{{item}}`.
    pub item: Json,
}

impl Step {
    /// The name of its kind, for people.
    pub fn kind(&self) -> &'static str {
        if self.fan.as_ref().is_some_and(|fan| !fan.templates.is_empty()) { "children" } else { self.work[0].kind() }
    }

    /// Whether its own condition holds. If not, it is skipped.
    pub fn is_wanted(&self, scope: &Scope) -> Result<bool, Invalid> {
        self.condition.as_ref().map_or(Ok(true), |condition| condition.holds(scope, &Cell::new(0)))
    }
}

/// The items of children that do the same work.
pub(super) enum Items {
    /// The numbers from 0 up to this one, without it.
    Count(u64),
    Listed(Vec<Json>),
}

impl Items {
    fn read(given: &Reader<'_>) -> Result<Self, Invalid> {
        if given.node.kind() == Kind::Array {
            return Ok(Self::Listed(given.node.items().map(|item| item.to_json()).collect()));
        }
        given.node.whole().map(Self::Count).ok_or_else(|| given.invalid("must be a list or a count"))
    }

    fn count(&self) -> u64 {
        match self {
            Self::Count(count) => *count,
            Self::Listed(items) => items.len() as u64,
        }
    }
}

impl Fan {
    /// The closed set of children: at most 10,000, whose items have less than 128 KiB together.
    pub fn children(&self, scope: &Scope) -> Result<Vec<Child>, Invalid> {
        let mut children = Vec::new();
        for (work, items) in self.groups(&self.list.render(scope)?)? {
            let child = |item| Child { work, item };
            match items {
                Items::Count(count) => children.extend((0..count).map(Json::number).map(child)),
                Items::Listed(items) => children.extend(items.into_iter().map(child)),
            }
        }
        Ok(children)
    }

    /// The children that `list` asks for, checked but not yet made.
    pub(super) fn groups(&self, list: &Json) -> Result<Vec<(u8, Items)>, Invalid> {
        let names: Vec<_> = self.templates.iter().map(String::as_str).zip(0..).collect();
        let list = Reader::new(if names.is_empty() { "for_each" } else { "children" }, list.node());
        let group = |entry: &Reader<'_>| {
            let entry = entry.object(&["template", "item", "items"])?;
            let items = match (entry.get("item"), entry.get("items")) {
                (Some(_), Some(items)) => return Err(items.invalid("cannot be given together with item")),
                (None, Some(items)) => Items::read(&items)?,
                (item, None) => Items::Listed(vec![item.map(|item| item.node.to_json()).unwrap_or_default()]),
            };
            Ok((entry.need("template")?.one_of(&names)?, items))
        };
        let groups = if names.is_empty() { vec![(0, Items::read(&list)?)] } else { list.each(CHILDREN_MAX, group)? };
        if groups.iter().map(|(_, items)| items.count()).fold(0, u64::saturating_add) > CHILDREN_MAX as u64 {
            return Err(list.invalid(format!("more than {CHILDREN_MAX} children")));
        }
        Ok(groups)
    }
}

//! A compiled workflow definition, split into parts that can be stored and loaded separately.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use boomerang_core::{ClientNumber, DestinationUser, Invalid, Retry, RetryDefaults, check_limit};
use serde::{Deserialize, Serialize};

use crate::action::Work;
use crate::condition::Condition;
use crate::json::{Json, Kind};
use crate::reader::Reader;
use crate::rules::{OnFailure, When};
use crate::schema::Schema;
use crate::template::{Scope, Source, Template, Text};
use crate::{CHILDREN_MAX, StepNumber};

pub(crate) const KEY_BYTES_MAX: usize = 256;
pub(crate) const COMPENSATION_SUFFIX: &str = ".compensate";

/// A validated workflow definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Graph {
    /// Settings that apply to the whole run.
    pub head: Head,
    /// Indexed by step number, in topological order with ties in document order. The
    /// compensations follow in the reverse order, and `finally` is last.
    pub steps: Vec<Step>,
    /// Indexed by step number. Separate from `steps`, because one step can have thousands of edges.
    pub edges: Vec<Edges>,
}

impl Graph {
    /// Sets the retry policy of the callback steps that have none. Call it before starting a run. A
    /// job step without a policy gets its queue's.
    pub fn with_retry_defaults(mut self, defaults: RetryDefaults) -> Self {
        for work in self.steps.iter_mut().flat_map(|step| &mut step.work) {
            if work.retry == Retry::UNSET && work.callback().is_some() {
                work.retry = defaults.callback;
            }
        }
        self
    }

    /// Sets whose permission the steps need to use destinations. Call it before starting a run.
    pub fn set_destination_user(&mut self, user: &DestinationUser) {
        let work = self.steps.iter_mut().flat_map(|step| &mut step.work);
        for callback in work.filter_map(Work::callback_mut) {
            callback.set_destination_user(user);
        }
    }

    /// The names in all `approvers` lists.
    pub fn approvers(&self) -> BTreeSet<&str> {
        self.steps
            .iter()
            .flat_map(|step| &step.work)
            .flat_map(Work::approvers)
            .map(String::as_str)
            .collect()
    }

    /// Binds the approvers' names to client numbers. Call it before starting a run.
    pub fn with_approvers(mut self, clients: &BTreeMap<String, ClientNumber>) -> Self {
        self.steps
            .iter_mut()
            .flat_map(|step| &mut step.work)
            .for_each(|work| work.bind_approvers(clients));
        self
    }
}

/// An action that `allow_starter` can grant to the client that started a run. Stored by position:
/// add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StarterAction {
    /// Cancel the whole run.
    Cancel,
    /// Send signals to the run.
    Signal,
}

/// A step's dependencies and dependents, in ascending order. `finally` has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edges {
    /// The steps that this step waits for.
    pub after: Vec<StepNumber>,
    /// The steps that wait for this step.
    pub next: Vec<StepNumber>,
}

/// The workflow-level settings. Their size does not depend on the number of steps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Human-readable description. At most 1,024 bytes.
    pub description: String,
    /// The events that start a run; at most 16.
    pub events: Vec<String>,
    /// What the client that started a run may do with it, besides viewing it.
    pub allow_starter: Vec<StarterAction>,
    /// Number of steps, including compensations and `finally`.
    pub step_count: u32,
    /// The steps that undo other steps. The range starts after the last ordinary step, even if it
    /// is empty.
    pub compensations: Range<StepNumber>,
    /// The step that runs after all others have finished, whatever their outcome.
    pub finally: Option<StepNumber>,
    /// A run fails if it is still active this many milliseconds after its start.
    pub timeout_ms: Option<u64>,
    /// The limit on concurrent runs.
    pub concurrency: Option<Concurrency>,
    /// The steps that the run's output references. Their results must be in the [`Scope`] passed to
    /// [`Head::output`].
    pub reads: Vec<StepNumber>,
    /// See [`Step::child_reads`].
    pub child_reads: BTreeSet<(StepNumber, u32)>,
    pub(crate) input: Schema,
    pub(crate) output: Option<Template>,
}

/// Limits the concurrent runs of a workflow that have the same key. Additional runs are queued.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Concurrency {
    /// Maximum number of concurrent runs per key. At least 1.
    pub limit: u32,
    pub(crate) key: Text,
}

impl Head {
    /// The number of nested schemas.
    pub fn schemas(&self) -> usize {
        self.input.nested()
    }

    /// Parses a run's input and validates it against the schema. Empty input becomes `{}`.
    pub fn input(&self, bytes: &[u8]) -> Result<Json, Invalid> {
        let input = Json::value("input", if bytes.is_empty() { b"{}" } else { bytes })?;
        self.input.check("input", input.node())?;
        Ok(input)
    }

    /// The concurrency key of a run with this input: at most 256 bytes, and possibly empty. `None`
    /// if the workflow has no concurrency limit.
    pub fn concurrency_key(&self, input: &Json) -> Result<Option<String>, Invalid> {
        let Some(concurrency) = &self.concurrency else { return Ok(None) };
        let key = concurrency.key.render(&Scope { input: input.clone(), ..Scope::default() })?;
        check_limit("concurrency.key", key.len(), KEY_BYTES_MAX, "bytes")?;
        Ok(Some(key))
    }

    /// Renders the output of a run whose steps succeeded. An error fails the run.
    pub fn output(&self, scope: &Scope) -> Result<Json, Invalid> {
        self.output.as_ref().map_or_else(|| Ok(Json::default()), |output| output.render(scope))
    }
}

/// One step of a workflow. If one of its methods returns an error, the step fails with that message
/// as the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// 1 to 64 letters, digits, `_` and `-`. A compensation has its step's ID and `.compensate`.
    pub id: String,
    /// Number of steps that this step directly depends on.
    pub waits_for: u32,
    /// The outcomes that the dependencies must have for this step to run.
    pub when: When,
    /// What happens if this step or one of its child steps fails.
    pub on_failure: OnFailure,
    /// The steps whose results this step references, at most 32. The caller must put the results in
    /// [`Scope::steps`]. All these steps finish before this step starts.
    pub reads: Vec<StepNumber>,
    /// The steps in `reads` whose output is referenced by an index, each with that index.
    pub child_reads: BTreeSet<(StepNumber, u32)>,
    /// The steps whose step tokens this step references. The caller must put the tokens in
    /// [`Scope::tokens`].
    pub tokens: Vec<StepNumber>,
    /// Set if the step fans out into child steps.
    pub fan_out: Option<FanOutSpec>,
    /// Has exactly one entry, unless the step uses `children`. It then has one entry for each of
    /// the step's `templates`, and each child step selects one.
    pub work: Vec<Work>,
    /// The step that undoes this one.
    pub compensation: Option<StepNumber>,
    /// Set if this step is a compensation.
    pub compensates: Option<Compensates>,
    pub(crate) condition: Option<Condition>,
}

/// The step that a compensation undoes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compensates {
    /// An ordinary step.
    pub step: StepNumber,
    /// Whether the step is also undone if it failed.
    pub include_failed: bool,
}

/// How a step creates its child steps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FanOutSpec {
    /// Maximum number of child steps that run at once, from 1 to 10,000.
    pub limit: u32,
    /// Whether another step or the run's output references this step's output. If so, the output is
    /// the list of its children's outputs. Otherwise it is `null`.
    pub collects_outputs: bool,
    pub(crate) list: Template,
    /// For a step that uses `children`, the name of each entry in [`Step::work`]. Empty for
    /// `for_each`.
    pub(crate) templates: Vec<String>,
}

/// One child step of a fan-out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Child {
    /// Index into [`Step::work`].
    pub work: u8,
    /// The value of `{{item}}`.
    pub item: Json,
}

impl Step {
    /// The number of nested schemas.
    pub fn schemas(&self) -> usize {
        self.work.iter().filter_map(|work| work.output.as_deref()).map(Schema::nested).sum()
    }

    /// If this step is a compensation, the ID of the step that it undoes.
    pub fn compensated_id(&self) -> Option<&str> {
        self.id.strip_suffix(COMPENSATION_SUFFIX)
    }

    /// The kind of step, for display.
    pub fn kind(&self) -> &str {
        if self.fan_out.as_ref().is_some_and(|fan_out| !fan_out.templates.is_empty()) {
            "children"
        } else {
            self.work[0].kind()
        }
    }

    /// Evaluates the step's `if` condition. The step is skipped if it is false.
    pub fn condition_holds(&self, scope: &Scope) -> Result<bool, Invalid> {
        self.condition
            .as_ref()
            .map_or(Ok(true), |condition| condition.evaluate(scope, &Cell::new(0)))
    }

    /// Whether the step has `if: false`, so that no run executes it.
    pub fn is_disabled(&self) -> bool {
        matches!(&self.condition, Some(Condition::True(value)) if value.is_fixed())
            && matches!(self.condition_holds(&Scope::default()), Ok(false))
    }
}

/// The items of a group of child steps that do the same work.
pub(crate) enum Items {
    /// The numbers in `0..n`.
    Count(u64),
    Listed(Vec<Json>),
}

impl Items {
    fn read(reader: &Reader<'_>) -> Result<Self, Invalid> {
        if reader.node.kind() == Kind::Array {
            return Ok(Self::Listed(reader.node.items().map(|item| item.to_json()).collect()));
        }
        reader
            .node
            .as_u64()
            .map(Self::Count)
            .ok_or_else(|| reader.invalid("must be a list or a count"))
    }

    fn count(&self) -> u64 {
        match self {
            Self::Count(count) => *count,
            Self::Listed(items) => items.len() as u64,
        }
    }
}

impl FanOutSpec {
    /// If `for_each` is the whole output of another step, returns that step.
    pub fn source(&self) -> Option<StepNumber> {
        let reference = self.list.sole_placeholder()?.sole_placeholder()?;
        let Source::Output(step) = reference.source else { return None };
        (reference.path.is_empty() && self.templates.is_empty()).then_some(step)
    }

    /// The [source](Self::source), if it is a fan-out whose combined output is too large for one
    /// value. Each item is then the output of one of its children.
    pub fn oversized_source(&self, scope: &Scope) -> Option<StepNumber> {
        let step = self.source()?;
        scope.steps.get(&step)?.child_outputs.is_some().then_some(step)
    }

    /// Returns the complete list of child steps: at most 10,000, with less than 128 KiB of items in
    /// total.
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

    /// Validates `list` and returns its groups as `(work index, items)`, without creating the child
    /// steps.
    pub(crate) fn groups(&self, list: &Json) -> Result<Vec<(u8, Items)>, Invalid> {
        let names: Vec<_> = self.templates.iter().map(String::as_str).zip(0..).collect();
        let list = Reader::new(if names.is_empty() { "for_each" } else { "children" }, list.node());
        let group = |entry: &Reader<'_>| {
            let entry = entry.object(&["template", "item", "items"])?;
            let items = match (entry.get("item"), entry.get("items")) {
                (Some(_), Some(items)) => {
                    return Err(items.invalid("cannot be given together with item"));
                }
                (None, Some(items)) => Items::read(&items)?,
                (item, None) => {
                    Items::Listed(vec![item.map(|item| item.node.to_json()).unwrap_or_default()])
                }
            };
            Ok((entry.require("template")?.one_of(&names)?, items))
        };
        let groups = if names.is_empty() {
            vec![(0, Items::read(&list)?)]
        } else {
            list.each(CHILDREN_MAX, group)?
        };
        if groups.iter().map(|(_, items)| items.count()).fold(0, u64::saturating_add)
            > CHILDREN_MAX as u64
        {
            return Err(list.invalid(format!("more than {CHILDREN_MAX} children")));
        }
        Ok(groups)
    }
}

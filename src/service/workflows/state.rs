//! The replicated state of workflows as this room uses it: reading the rows of a run, waiting for it, and proposing changes.

use std::time::Duration;

use boomerang_base::blocking;
use boomerang_dispatch::propose::Ask;
use boomerang_schema::codec::Stored;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::{At, Part};
use boomerang_schema::overlay::get_row;
use boomerang_schema::rows::workflows::{
    ITEMS_PER_PAGE, ItemsRow, PlanRow, RunQuotas, RunRow, RunSpec, StepRow, ValueRow,
};
use boomerang_shard::workflows::{RunRefusal, RunReply, RunRequest};
use boomerang_shard::{Reply, Request};
use boomerang_task::workflow::{Step, StepNumber, Work};
use boomerang_task::{GroupId, Invalid, Owner, TaskId};
use boomerang_wire::problems::Code;
use tokio::time::{Instant, timeout_at};

use super::access::{self, RunAccess};
use crate::auth::sessions::Session;
use crate::jobs::JobTracker;
use crate::node::Node;
use crate::problem::Problem;
use crate::workflows::WorkflowService;

const BUSY_RETRY: Duration = Duration::from_millis(100);

impl From<RunRefusal> for Problem {
    fn from(refusal: RunRefusal) -> Self {
        match refusal {
            RunRefusal::NotFound => {
                Self::new(Code::NotFound, "the run is not known: it was never started, or is no longer kept")
            }
            RunRefusal::Foreign => Self::new(Code::Conflict, "a workflow of another client has this name"),
            RunRefusal::Busy => Self::overloaded("another change is under way; nothing was done", BUSY_RETRY),
            RunRefusal::NoRoom => Self::new(Code::LimitReached, "the quota of its client is used up"),
            RunRefusal::TooLate(why) => Self::new(Code::TooLate, format!("{why}; nothing was changed")),
            RunRefusal::Conflict(why) => Self::new(Code::Conflict, format!("{why}; nothing was changed")),
            RunRefusal::Limit(most, of) => {
                Self::new(Code::LimitReached, format!("the limit of {most} {of} is reached"))
            }
        }
    }
}

/// Proposes a request to a group that this node leads.
pub(super) async fn propose(node: &Node, group: GroupId, request: RunRequest) -> Result<RunReply, Problem> {
    match node.proposer.ask(group, Ask::Plain(Request::Run(Box::new(request)))).await? {
        Reply::Run(reply) => Ok(reply),
        other => unreachable!("a request about workflows is never answered with {other:?}"),
    }
}

pub(super) fn quotas_of(service: &WorkflowService, owner: Owner) -> RunQuotas {
    RunQuotas {
        client: service.jobs.quotas.of(owner),
        namespace: service.jobs.quotas.of(Owner::everybody_in(owner.namespace)),
    }
}

pub(super) fn run_id(text: &str) -> Result<TaskId, Problem> {
    text.parse().map_err(|Invalid(why)| Problem::invalid(why.replacen("task_id", "run_id", 1)))
}

/// A run on the leader of its shard. Its rows are read one after another, and it may go on meanwhile.
pub(super) struct Run<'a> {
    pub node: &'a Node,
    pub group: GroupId,
    pub id: TaskId,
    pub row: RunRow,
}

impl<'a> Run<'a> {
    /// Authorizes `wanted`. A run that the caller may not even read is reported as not found.
    pub fn open(node: &'a Node, session: &Session, id: &str, wanted: RunAccess) -> Result<Self, Problem> {
        let run = Self::open_if(node, run_id(id)?, |spec| access::allows(&session.caller, spec, RunAccess::Read))?;
        if !access::allows(&session.caller, &run.row.spec, wanted) {
            return Err(access::denied(&run.row.spec, wanted));
        }
        Ok(run)
    }

    pub fn open_if(node: &'a Node, id: TaskId, is_reached: impl Fn(&RunSpec) -> bool) -> Result<Self, Problem> {
        let group = node.slots().group_of(id.slot());
        node.still_owns(group, id.slot())?;
        let row: Option<RunRow> = get_row(&node.store, &Key::run_part(group, Part::Run, id, 0))?;
        node.still_owns(group, id.slot())?;
        let row = row.filter(|row| row.progress.phase.is_visible() && is_reached(&row.spec));
        Ok(Self { node, group, id, row: row.ok_or(RunRefusal::NotFound)? })
    }

    /// The run as it is now.
    pub fn again(&self) -> Result<Self, Problem> {
        self.node.still_owns(self.group, self.id.slot())?;
        Self::open_if(self.node, self.id, |_| true)
    }

    /// Refuses what was read since the run was opened, if rows may have been missed because it has moved, expired or been retried.
    pub fn check_unchanged(&self) -> Result<(), Problem> {
        if self.again()?.row.progress.retries == self.row.progress.retries {
            Ok(())
        } else {
            Err(RunRefusal::Busy.into())
        }
    }

    /// Waits until the run is as wanted; false if the time runs out first.
    pub async fn wait_until(
        &mut self,
        tracker: &JobTracker,
        within: Duration,
        is_wanted: impl Fn(&Run<'_>) -> Result<bool, Problem>,
    ) -> Result<bool, Problem> {
        let until = Instant::now() + within;
        loop {
            // Before it is read, or a change could be missed.
            let mut changed = tracker.await_change(self.id);
            *self = self.again()?;
            let is_so = is_wanted(self)?;
            if is_so || Instant::now() >= until {
                return Ok(is_so);
            }
            let _ = timeout_at(until, changed.changed()).await;
        }
    }

    fn get<T: Stored>(&self, part: Part, at: impl Into<At>) -> Result<Option<T>, Problem> {
        Ok(get_row(&self.node.store, &Key::run_part(self.group, part, self.id, at))?)
    }

    /// A row that is only missing if the run has moved, expired or been retried since it was opened.
    pub fn need<T: Stored>(&self, part: Part, at: impl Into<At>) -> Result<T, Problem> {
        Ok(self.get(part, at)?.ok_or(RunRefusal::Busy)?)
    }

    pub fn plan(&self, step: StepNumber) -> Result<PlanRow, Problem> {
        self.need(Part::Plan, step)
    }

    pub fn step(&self, at: At) -> Result<StepRow, Problem> {
        Ok(self.get(Part::Step, at)?.unwrap_or_else(|| StepRow::new(at)))
    }

    pub fn json(&self, part: Part, at: impl Into<At>) -> Result<String, Problem> {
        let value: Option<ValueRow> = self.get(part, at)?;
        Ok(value.map_or_else(|| "null".to_owned(), |value| String::from_utf8_lossy(&value.0).into_owned()))
    }

    /// The work of a step, or that which a child has picked.
    pub fn work<'s>(&self, at: At, step: &'s Step) -> Result<&'s Work, Problem> {
        let Some(index) = at.child.filter(|_| step.work.len() > 1) else { return Ok(&step.work[0]) };
        let ItemsRow(items) = self.need(Part::Items, At::child(at.step, index / ITEMS_PER_PAGE))?;
        let child = items.get((index % ITEMS_PER_PAGE) as usize).ok_or(RunRefusal::Busy)?;
        Ok(&step.work[usize::from(child.work)])
    }

    /// The first step of the definition that is wanted.
    pub fn find(&self, is_wanted: impl Fn(&Step) -> bool) -> Result<Option<(StepNumber, Step)>, Problem> {
        for number in 0..self.row.spec.step_count {
            let step = self.plan(number)?.step;
            if is_wanted(&step) {
                return Ok(Some((number, step)));
            }
        }
        Ok(None)
    }

    /// The step or child of a name like `resize` or `resize[3]`.
    pub fn named(&self, name: &str) -> Result<(At, Step), Problem> {
        let unknown = || Problem::new(Code::NotFound, "step: the run has none of this name");
        let (id, child) = match name.strip_suffix(']').and_then(|name| name.split_once('[')) {
            Some((id, index)) => (id, Some(index.parse::<u32>().map_err(|_| unknown())?)),
            None => (name, None),
        };
        let (number, step) = self.find(|step| step.id == id)?.ok_or_else(unknown)?;
        let children = self.step(number.into())?.children();
        if child.is_some_and(|index| index >= children) {
            return Err(unknown());
        }
        Ok((At { step: number, child }, step))
    }

    /// The same for a request in which no name means the whole run; to be called on the runtime.
    pub fn named_if_any(&self, name: &str) -> Result<Option<At>, Problem> {
        (!name.is_empty()).then(|| blocking::in_place(|| self.named(name)).map(|(at, _)| at)).transpose()
    }

    /// Shows `look` the steps from `from` on, each followed by its children, until it returns false. Returns where that was.
    pub fn scan(
        &self,
        from: At,
        mut look: impl FnMut(At, &PlanRow, StepRow) -> Result<bool, Problem>,
    ) -> Result<Option<At>, Problem> {
        for number in from.step..self.row.spec.step_count {
            let plan = self.plan(number)?;
            let children = (0..self.step(number.into())?.children()).map(|index| At::child(number, index));
            for at in std::iter::once(At::from(number)).chain(children).filter(|at| *at >= from) {
                if !look(at, &plan, self.step(at)?)? {
                    return Ok(Some(at));
                }
            }
        }
        Ok(None)
    }
}

//! Access to replicated workflow state: reads a run's rows, waits for a run to change, and proposes
//! changes.

use std::time::Duration;

use boomerang_base::budget::Holder;
use boomerang_core::{GroupId, ItemId, Owner, RunRef};
use boomerang_dispatch::propose::Proposal;
use boomerang_schema::keys::Key;
use boomerang_schema::keys::workflows::{RunRowKind, StepRef, app_key_hash};
use boomerang_schema::rows::workflows::{
    ITEMS_PER_PAGE, ItemsRow, RunQuotas, RunRow, RunSpec, StepDefinitionRow, StepRow, ValueRow,
};
use boomerang_schema::table::StateRow;
use boomerang_shard::workflows::{RunRejection, RunReply, RunRequest};
use boomerang_shard::{Reply, Request};
use boomerang_wire::problems::Code;
use boomerang_workflow::{Step, StepNumber, Work};
use tokio::time::{Instant, timeout_at};

use super::access;
use super::access::RunAccess;
use crate::Service;
use crate::auth::sessions::Session;
use crate::jobs::JobTracker;
use crate::node::Node;
use crate::problem::Problem;

const BUSY_RETRY: Duration = Duration::from_millis(100);

impl From<RunRejection> for Problem {
    fn from(rejection: RunRejection) -> Self {
        match rejection {
            RunRejection::NotFound => {
                let text = "run not found: the ID is wrong, the run belongs to another client or \
                            namespace, or its retention has ended";
                Self::new(Code::NotFound, text)
            }
            RunRejection::NotOwner => {
                Self::new(Code::Conflict, "another client owns a workflow with this name")
            }
            RunRejection::Busy => {
                Self::overloaded("another change is in progress; nothing was changed", BUSY_RETRY)
            }
            RunRejection::OverQuota => {
                Self::new(Code::LimitReached, "the client's quota is exhausted")
            }
            RunRejection::TooLate(reason) => {
                Self::new(Code::TooLate, format!("{reason}; nothing was changed"))
            }
            RunRejection::Conflict(reason) => {
                Self::new(Code::Conflict, format!("{reason}; nothing was changed"))
            }
            RunRejection::JobMayBeUndone(job) => Self::new(
                Code::Conflict,
                format!(
                    "job {job} would skip its steps that have succeeded, but its failure handler \
                     or later steps may have undone them; to retry regardless, set `step` to the \
                     step that has failed or was cancelled, whose child run, if it has one, then \
                     starts from the beginning"
                ),
            ),
            RunRejection::KeyInUse(holder) => Self::new(
                Code::Conflict,
                format!(
                    "key: the unfinished run {holder} has this key; cancel that run or wait for it \
                     to finish"
                ),
            ),
            RunRejection::Limit(limit, unit) => {
                Self::new(Code::LimitReached, format!("the limit of {limit} {unit} is reached"))
            }
        }
    }
}

/// Proposes a request to a shard that this node leads. `holder` is `None` for the node's own work.
pub(super) async fn propose(
    node: &Node,
    holder: impl Into<Option<Holder>>,
    group: GroupId,
    request: RunRequest,
) -> Result<RunReply, Problem> {
    match node
        .proposer
        .submit_and_wait_for(holder.into(), group, Proposal::Plain(Request::Run(Box::new(request))))
        .await?
    {
        Reply::Run(reply) => Ok(reply),
        other => unreachable!("unexpected reply to a workflow request: {other:?}"),
    }
}

pub(super) fn quotas_of(service: &Service, owner: Owner) -> RunQuotas {
    RunQuotas {
        client: service.quotas.get(owner),
        namespace: service.quotas.get(Owner::whole_namespace(owner.namespace)),
    }
}

/// Resolves a `run_id` field on the leader of the run's shard. A key is resolved once, when the
/// request arrives.
pub(super) fn resolve_run_id(
    node: &Node,
    session: &Session,
    text: &str,
) -> Result<ItemId, Problem> {
    let run = text.parse::<RunRef>()?;
    let owner = session.caller.owner;
    let (workflow, key) = match &run {
        RunRef::Id(id) => return Ok(*id),
        RunRef::Key(workflow, key) => (workflow, key),
    };
    let slot = run.slot(owner.namespace);
    let group = node.slots().group_of(slot);
    let hash = app_key_hash(owner, workflow, key);
    node.check_still_owned(group, slot)?;
    let row = Key::run_key(group, slot, hash).read(&node.store)?;
    node.check_still_owned(group, slot)?;
    row.and_then(|row| row.holder.or(row.last_finished)).ok_or_else(|| {
        let text = format!(
            "run not found: client '{}' has no retained run of workflow '{workflow}' with the key \
             '{key:.256}'",
            session.caller.client
        );
        Problem::new(Code::NotFound, text)
    })
}

/// A handle for reading a run on its shard's leader. Reads are not a snapshot: the run may advance
/// between them.
pub(super) struct Run<'a> {
    pub node: &'a Node,
    pub group: GroupId,
    pub id: ItemId,
    pub row: RunRow,
}

impl<'a> Run<'a> {
    /// Opens the run and checks that the caller has `required_access`. A run that the caller cannot
    /// read is reported as not found.
    pub fn open(
        node: &'a Node,
        session: &Session,
        id: &str,
        required_access: RunAccess,
    ) -> Result<Self, Problem> {
        let run = Self::open_if(node, resolve_run_id(node, session, id)?, |spec| {
            access::allows(&session.caller, spec, RunAccess::Read)
        })?;
        if !access::allows(&session.caller, &run.row.spec, required_access) {
            return Err(access::denied(&run.row.spec, required_access));
        }
        Ok(run)
    }

    pub fn open_if(
        node: &'a Node,
        id: ItemId,
        is_accessible: impl Fn(&RunSpec) -> bool,
    ) -> Result<Self, Problem> {
        let group = node.group_of(id);
        node.check_still_owned(group, id.slot())?;
        let row = Key::run(group, id).read(&node.store)?;
        node.check_still_owned(group, id.slot())?;
        let row = row.filter(|row| row.progress.phase.is_visible() && is_accessible(&row.spec));
        Ok(Self { node, group, id, row: row.ok_or(RunRejection::NotFound)? })
    }

    /// Reads the run's current state.
    pub fn reload(&self) -> Result<Self, Problem> {
        self.node.check_still_owned(self.group, self.id.slot())?;
        Self::open_if(self.node, self.id, |_| true)
    }

    /// Fails if the run has migrated, expired or been retried since it was opened, because reads
    /// may then have missed rows.
    pub fn check_unchanged(&self) -> Result<(), Problem> {
        if self.reload()?.row.progress.retries == self.row.progress.retries {
            Ok(())
        } else {
            Err(RunRejection::Busy.into())
        }
    }

    /// Waits until `predicate` holds. Returns false if `timeout` elapses first.
    pub async fn wait_until(
        &mut self,
        tracker: &JobTracker,
        timeout: Duration,
        predicate: impl Fn(&Run<'_>) -> Result<bool, Problem>,
    ) -> Result<bool, Problem> {
        let deadline = Instant::now() + timeout;
        loop {
            // Subscribe before reading, or a change could be missed.
            let mut changed = tracker.await_change(self.id);
            *self = self.reload()?;
            let is_met = predicate(self)?;
            if is_met || Instant::now() >= deadline {
                return Ok(is_met);
            }
            let _ = timeout_at(deadline, changed.changed()).await;
        }
    }

    fn get<K: StateRow>(
        &self,
        kind: RunRowKind<K>,
        step_ref: impl Into<StepRef>,
    ) -> Result<Option<K::Value>, Problem> {
        Ok(kind(self.group, self.id, step_ref.into()).read(&self.node.store)?)
    }

    /// Reads a row that must exist. It is missing only if the run has migrated, expired or been
    /// retried since it was opened.
    pub fn get_required<K: StateRow>(
        &self,
        kind: RunRowKind<K>,
        step_ref: impl Into<StepRef>,
    ) -> Result<K::Value, Problem> {
        Ok(self.get(kind, step_ref)?.ok_or(RunRejection::Busy)?)
    }

    pub fn step_definition(&self, step: StepNumber) -> Result<StepDefinitionRow, Problem> {
        self.get_required(Key::step_definition, step)
    }

    pub fn step(&self, step_ref: StepRef) -> Result<StepRow, Problem> {
        Ok(self.get(Key::step, step_ref)?.unwrap_or_else(|| StepRow::new(step_ref)))
    }

    pub fn json<K: StateRow<Value = ValueRow>>(
        &self,
        kind: RunRowKind<K>,
        step_ref: impl Into<StepRef>,
    ) -> Result<String, Problem> {
        let value: Option<ValueRow> = self.get(kind, step_ref)?;
        Ok(value.map_or_else(
            || "null".to_owned(),
            |value| String::from_utf8_lossy(&value.0).into_owned(),
        ))
    }

    /// What a step executes. If a fan-out step has several templates, returns the one that the
    /// child step selected.
    pub fn work<'s>(&self, step_ref: StepRef, step: &'s Step) -> Result<&'s Work, Problem> {
        let Some(index) = step_ref.child.filter(|_| step.work.len() > 1) else {
            return Ok(&step.work[0]);
        };
        let ItemsRow(items) = self
            .get_required(Key::step_items, StepRef::child(step_ref.step, index / ITEMS_PER_PAGE))?;
        let child = items.get((index % ITEMS_PER_PAGE) as usize).ok_or(RunRejection::Busy)?;
        Ok(&step.work[usize::from(child.work)])
    }

    /// The first step in the definition that satisfies `predicate`.
    pub fn find(
        &self,
        predicate: impl Fn(&Step) -> bool,
    ) -> Result<Option<(StepNumber, Step)>, Problem> {
        for number in 0..self.row.spec.step_count {
            let step = self.step_definition(number)?.step;
            if predicate(&step) {
                return Ok(Some((number, step)));
            }
        }
        Ok(None)
    }

    /// Finds a step or child step by a name such as `resize` or `resize[3]`.
    pub fn step_by_name(&self, name: &str) -> Result<(StepRef, Step), Problem> {
        let unknown = || Problem::new(Code::NotFound, "step: this run has no step with that name");
        let (id, child) = match name.strip_suffix(']').and_then(|name| name.split_once('[')) {
            Some((id, index)) => (id, Some(index.parse::<u32>().map_err(|_| unknown())?)),
            None => (name, None),
        };
        let (number, step) = self.find(|step| step.id == id)?.ok_or_else(unknown)?;
        let children = self.step(number.into())?.children();
        if child.is_some_and(|index| index >= children) {
            return Err(unknown());
        }
        Ok((StepRef { step: number, child }, step))
    }

    /// Like [`Self::step_by_name`], but an empty name means the whole run and gives `None`.
    pub async fn optional_step_by_name(&self, name: &str) -> Result<Option<StepRef>, Problem> {
        if name.is_empty() {
            return Ok(None);
        }
        let holder = self.row.spec.owner.into();
        Ok(Some(self.node.read_record(holder, || self.step_by_name(name)).await?.0))
    }

    /// Calls `visit` for each step, starting at `from`. A step's children are visited right after
    /// it. If `visit` returns false, stops and returns that step.
    pub fn scan(
        &self,
        from: StepRef,
        mut visit: impl FnMut(StepRef, &StepDefinitionRow, StepRow) -> Result<bool, Problem>,
    ) -> Result<Option<StepRef>, Problem> {
        for number in from.step..self.row.spec.step_count {
            let definition = self.step_definition(number)?;
            let children = (0..self.step(number.into())?.children())
                .map(|index| StepRef::child(number, index));
            for step_ref in std::iter::once(StepRef::from(number))
                .chain(children)
                .filter(|step_ref| *step_ref >= from)
            {
                if !visit(step_ref, &definition, self.step(step_ref)?)? {
                    return Ok(Some(step_ref));
                }
            }
        }
        Ok(None)
    }
}

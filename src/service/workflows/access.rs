//! Authorization rules for starting, reading and controlling a run. `docs/reference/workflows.md`
//! lists the same rules in a table.
//!
//! The author of a workflow version controls its runs. The client that starts a run
//! only supplies the input, and the run counts against that client's quota. Responses report the
//! caller's permissions using the same functions, so the panel need not duplicate these rules.

use boomerang_core::{ClientNumber, Permission};
use boomerang_schema::rows::workflows::{RetainedVersion, RunSpec};
use boomerang_wire::peer::PlaceRunRequest;
use boomerang_workflow::{StarterAction, Work};

use crate::auth::caller::Caller;
use crate::problem::Problem;

/// The prefix of `started_by` for a run started by an event. Clients cannot set that field.
pub(super) const BY_EVENT: &str = "event:";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunAccess {
    /// Read its state, input, output, steps and history.
    Read,
    /// Read the outputs of its steps, which may contain step tokens.
    ReadStepOutputs,
    /// An action that `allow_starter` can grant to the client that started the run.
    Delegable(StarterAction),
    /// Change the due time, which was chosen by the client that started the run.
    Reschedule,
    /// Pause, retry, cancel one step, or decide an approval that names no approvers.
    Control,
}

pub(super) fn allows(caller: &Caller, run: &RunSpec, access: RunAccess) -> bool {
    let (permission, is_for_starter) = match access {
        RunAccess::Read => (Permission::Read, true),
        RunAccess::ReadStepOutputs => (Permission::Read, false),
        RunAccess::Delegable(action) => (Permission::Change, run.allow_starter.contains(&action)),
        RunAccess::Reschedule => (Permission::Change, true),
        RunAccess::Control => (Permission::Change, false),
    };
    let is_in_scope = caller.access_scope(permission).contains(run.author)
        || is_for_starter && caller.owner == run.starter;
    is_in_scope && caller.check(permission).is_ok()
}

/// Whether the caller may approve or reject the approval step `work`. The run must be in the
/// caller's namespace.
pub(super) fn may_decide(caller: &Caller, run: &RunSpec, work: &Work) -> bool {
    if work.approvers().is_empty() {
        return allows(caller, run, RunAccess::Control);
    }
    work.is_approver(caller.owner.client) && caller.check(Permission::Change).is_ok()
}

/// The error for a caller that can read the run but lacks `access`.
pub(super) fn denied(run: &RunSpec, access: RunAccess) -> Problem {
    let hint = if let RunAccess::Delegable(_) = access {
        "; the author can permit it with allow_starter"
    } else {
        ""
    };
    Problem::unauthorized(format!(
        "only the author of workflow '{}' or an operator can do this{hint}",
        run.workflow
    ))
}

/// Checks that the caller may complete steps. The step token alone is not enough, because viewers
/// can read it in a job's payload.
pub(super) fn check_complete(caller: &Caller) -> Result<(), Problem> {
    Ok(caller.check(Permission::Work).or_else(|_| caller.check(Permission::Change))?)
}

/// Returns whether the new run may use its author's secrets. Fails if it may not and the version
/// has a secret or uses a destination.
pub(super) fn check_start(
    caller: &Caller,
    request: &PlaceRunRequest,
    version: &RetainedVersion,
) -> Result<bool, Problem> {
    let may_sign = match &request.parent {
        Some(parent) => parent.may_sign && ClientNumber(parent.author) == version.author.client,
        // A run started by an event may use the secrets too, because the author subscribed the
        // workflow to that event.
        None => {
            caller.access_scope(Permission::Change).contains(version.author)
                || request.started_by.starts_with(BY_EVENT)
        }
    };
    if version.is_signed && !may_sign {
        return Err(Problem::unauthorized(format!(
            "version {} of workflow '{}' uses another client's secret or destination; only that \
             client or an operator can start it",
            version.version, request.name
        )));
    }
    Ok(may_sign)
}

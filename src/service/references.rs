//! Rejects a callback or dead-letter URL that can never work: a blocked IP address, an
//! unknown workflow or destination, or a destination that the caller may not use.
//!
//! These checks give early errors. They do not replace the checks at delivery time, because the
//! target can change after a task is created.

use std::sync::Arc;

use boomerang_core::{
    Callback, DestinationName, DestinationUser, NamespaceId, Policy, Protocol, Role,
};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::destinations::DestinationRow;
use boomerang_shard::Change;
use boomerang_wire::convert::{dead_letter_from, merge_policy};
use boomerang_wire::proto::{DlqPolicy, Task, callback_config};

use crate::auth::caller::Caller;
use crate::auth::sessions::Session;
use crate::node::Node;
use crate::problem::Problem;
use crate::system_replica;

/// Reads a destination from the local replica of the system shard.
pub(crate) fn read_destination(
    node: &Node,
    namespace: NamespaceId,
    name: &DestinationName,
) -> Result<Option<DestinationRow>, StoreError> {
    Key::destination(namespace, name).read(&node.store)
}

fn workflow_exists(node: &Node, namespace: NamespaceId, name: &str) -> Result<bool, Problem> {
    let key = Key::workflow(namespace, &name.parse()?);
    Ok(node.store.get_state(&key)?.is_some())
}

/// Rejects an IP address that the address guard blocks. `field` names the callback in the error.
pub(crate) fn check_address(
    node: &Node,
    namespace: NamespaceId,
    field: &str,
    callback: &Callback,
) -> Result<(), Problem> {
    let Some(guard) = &node.config.address_guard else { return Ok(()) };
    guard.check_literal(namespace, callback).map_err(|blocked| Problem::invalid(field, blocked))
}

/// Like [`check_address`], for a policy's callback and dead-letter URL.
pub(crate) fn check_addresses(
    node: &Node,
    namespace: NamespaceId,
    policy: &Policy,
) -> Result<(), Problem> {
    check_address(node, namespace, "callback", &policy.callback)?;
    let copy = policy.dead_letter.as_deref().and_then(Callback::from_dead_letter);
    copy.map_or(Ok(()), |copy| check_address(node, namespace, "dead_letters", &copy))
}

/// Checks a reference to a workflow or destination against the local replica of the system shard.
/// That is enough on the system shard's leader.
pub(crate) fn check_reference(
    node: &Node,
    caller: &Caller,
    field: &str,
    callback: &Callback,
) -> Result<(), Problem> {
    let namespace = caller.owner.namespace;
    let unknown = |kind: &str, name: &str| {
        Problem::invalid(field, format!("{kind} '{name}' does not exist; create it first"))
    };
    let endpoint = callback.endpoint.as_str();
    if callback.protocol == Protocol::Workflow && !workflow_exists(node, namespace, endpoint)? {
        return Err(unknown("workflow", endpoint));
    }
    let Some(name) = callback.destination() else { return Ok(()) };
    let row = read_destination(node, namespace, &name)?
        .ok_or_else(|| unknown("destination", name.as_str()))?;
    if !is_administrator(caller) && !row.allows(&caller.client) {
        return Err(Problem::unauthorized(format!(
            "{field}: client '{}' may not use destination '{name}'; an administrator must add it \
             to allowed_clients",
            caller.client
        )));
    }
    let resolved = callback.resolve(&row.callback);
    resolved.map(drop).map_err(|error| Problem::invalid(field, error))
}

/// Like [`check_reference`], for a policy's callback and dead-letter URL.
pub(crate) fn check_references(
    node: &Node,
    caller: &Caller,
    policy: &Policy,
) -> Result<(), Problem> {
    targets(Some(&policy.callback), policy.dead_letter.as_deref())
        .iter()
        .try_for_each(|(field, callback)| check_reference(node, caller, field, callback))
}

/// The callbacks to check, each with the name of its field.
fn targets(
    callback: Option<&Callback>,
    dead_letter: Option<&str>,
) -> Vec<(&'static str, Callback)> {
    let callback = callback.map(|callback| ("callback", callback.clone()));
    let copy = dead_letter.and_then(Callback::from_dead_letter).map(|copy| ("dead_letters", copy));
    callback.into_iter().chain(copy).collect()
}

fn is_administrator(caller: &Caller) -> bool {
    caller.roles.has(Role::Admin)
}

/// Whose permission a workflow's steps need to use destinations, if `caller` stores the workflow.
pub(crate) fn destination_user(caller: &Caller) -> DestinationUser {
    match is_administrator(caller) {
        true => DestinationUser::Administrator,
        false => DestinationUser::Client(caller.client.clone()),
    }
}

/// Whether a new task needs [`check_task`]. Most do not, so this avoids parsing the callback.
pub(crate) fn has_references(session: &Session, task: &Task) -> bool {
    use callback_config::Protocol::{Destination, Workflow};
    let defaults = session.policy.as_deref();
    let in_callback = match &task.callback {
        Some(callback) => matches!(callback.protocol(), Destination | Workflow),
        None => defaults.is_some_and(|policy| {
            matches!(policy.callback.protocol, Protocol::Destination | Protocol::Workflow)
        }),
    };
    let dead_letter = match &task.dlq {
        Some(dlq) => Some(dlq.destination.as_str()),
        None => defaults.and_then(|policy| policy.dead_letter.as_deref()),
    };
    let is_reference =
        |url: &str| Callback::is_destination_url(url) || url.starts_with("workflow://");
    in_callback || dead_letter.is_some_and(is_reference)
}

/// Checks the references of a new task, including those that it inherits from the session.
pub(crate) async fn check_task(
    node: &Arc<Node>,
    session: &Session,
    task: &Task,
) -> Result<(), Problem> {
    let policy =
        merge_policy(session.policy.as_deref(), task.callback.as_ref(), None, task.dlq.as_ref())?;
    let Some(policy) = policy else { return Ok(()) };
    for (field, callback) in targets(Some(&policy.callback), policy.dead_letter.as_deref()) {
        check_on_any_node(node, &session.caller, field, &callback).await?;
    }
    Ok(())
}

/// Exempts an administrator's task from `allowed_clients`.
pub(crate) fn mark_administrator(caller: &Caller, policy: &mut Arc<Policy>) {
    let uses_destination = policy.callback.protocol == Protocol::Destination
        || policy.dead_letter.as_deref().is_some_and(Callback::is_destination_url);
    if uses_destination && is_administrator(caller) {
        let Policy { callback, dead_letter, .. } = Arc::make_mut(policy);
        callback.set_destination_user(&DestinationUser::Administrator);
        dead_letter.iter_mut().for_each(Callback::set_dead_letter_administrator);
    }
}

/// Checks the targets that an update sets, and exempts an administrator's from `allowed_clients`.
pub(crate) async fn check_change(
    node: &Arc<Node>,
    caller: &Caller,
    change: &mut Change,
) -> Result<(), Problem> {
    let Change { callback, dead_letter, .. } = change;
    let dead_letter = dead_letter.as_mut().and_then(Option::as_mut);
    let new_targets = targets(callback.as_ref(), dead_letter.as_deref().map(String::as_str));
    for (field, target) in new_targets {
        check_address(node, caller.owner.namespace, field, &target)?;
        check_on_any_node(node, caller, field, &target).await?;
    }
    if is_administrator(caller) {
        if let Some(callback) = callback {
            callback.set_destination_user(&DestinationUser::Administrator);
        }
        if let Some(dead_letter) = dead_letter {
            Callback::set_dead_letter_administrator(dead_letter);
        }
    }
    Ok(())
}

/// Checks the dead-letter URL of a job or queue, and converts it to its stored form.
pub(crate) async fn prepare_dead_letter(
    node: &Arc<Node>,
    caller: &Caller,
    dlq: &mut DlqPolicy,
) -> Result<(), Problem> {
    let mut change = Change { dead_letter: Some(dead_letter_from(dlq)?), ..Change::default() };
    check_change(node, caller, &mut change).await?;
    dlq.destination = change.dead_letter.flatten().unwrap_or_default();
    node.keyring.seal_url(&mut dlq.destination);
    Ok(())
}

/// Checks that the caller may use the destinations that an edited payload or edited headers will be
/// sent to. The check at delivery is not enough, because it applies to the task's owner, and not at
/// all if an administrator set the target.
pub(crate) fn check_edited_content(
    node: &Node,
    caller: &Caller,
    callback: Option<&Callback>,
    dead_letter: Option<&str>,
) -> Result<(), Problem> {
    if is_administrator(caller) {
        return Ok(());
    }
    targets(callback, dead_letter)
        .iter()
        .filter(|(_, target)| target.protocol == Protocol::Destination)
        .try_for_each(|(field, target)| check_reference(node, caller, field, target))
}

/// Like [`check_reference`], but rejects only after catching up with the system shard's leader. The
/// workflow or destination may have been stored a moment ago.
async fn check_on_any_node(
    node: &Arc<Node>,
    caller: &Caller,
    field: &str,
    callback: &Callback,
) -> Result<(), Problem> {
    system_replica::confirm(node, || check_reference(node, caller, field, callback)).await
}

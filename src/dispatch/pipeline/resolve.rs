//! Replaces a reference to a named destination with the callback that the destination specifies
//! now, according to this node's replica of the system shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use boomerang_core::{DestinationName, DestinationUser, Failure, FailureClass, Policy};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::destinations::DestinationRow;
use boomerang_store::Store;

use super::ReadyTask;

pub(crate) struct NamedDestination {
    pub name: DestinationName,
    pub row: DestinationRow,
}

/// Resolves the callbacks of one batch of tasks, and decodes each destination once. The store's row
/// cache keeps the encoded rows between batches.
#[derive(Default)]
pub(crate) struct Resolver(BTreeMap<Key, Option<Arc<NamedDestination>>>);

impl Resolver {
    /// If the task refers to a destination, sets either its `policy` and `destination`, or
    /// `unresolved`.
    pub fn resolve(&mut self, store: &Store, ready: &mut ReadyTask) -> Result<(), StoreError> {
        let Some(name) = ready.policy.callback.destination() else { return Ok(()) };
        let key = Key::destination(ready.task.owner.namespace, &name);
        let destination = match self.0.get(&key).cloned() {
            Some(destination) => destination,
            None => {
                let row = key.read(store)?;
                let found = row.map(|row| Arc::new(NamedDestination { name: name.clone(), row }));
                self.0.insert(key.into(), found.clone());
                found
            }
        };
        let policy = match &destination {
            Some(destination) => resolved_policy(ready, destination),
            None => Err(Failure::new(
                FailureClass::Unreachable,
                format!("destination '{name}' does not exist"),
            )),
        };
        match policy {
            Ok(policy) => (ready.policy, ready.destination) = (Arc::new(policy), destination),
            Err(failure) => ready.unresolved = Some(Box::new(failure)),
        }
        Ok(())
    }
}

fn resolved_policy(ready: &ReadyTask, destination: &NamedDestination) -> Result<Policy, Failure> {
    let NamedDestination { name, row } = destination;
    let policy = &*ready.policy;
    let client = match policy.callback.options.destination_user.as_deref() {
        None => Some(&ready.task.client),
        Some(DestinationUser::Client(author)) => Some(author),
        Some(DestinationUser::Administrator) => None,
    };
    if let Some(client) = client.filter(|client| !row.allows(client)) {
        let text = format!("client '{client}' is not in allowed_clients of destination '{name}'");
        return Err(Failure::new(FailureClass::Forbidden, text));
    }
    let callback = policy.callback.resolve(&row.callback);
    let callback =
        callback.map_err(|error| Failure::new(FailureClass::Unreachable, error.to_string()))?;
    Ok(Policy { callback, retry: policy.retry, dead_letter: policy.dead_letter.clone() })
}

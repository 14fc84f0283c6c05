//! `boomtool apply`: makes destinations, queues, workflows and schedules match a file.
//!
//! Nothing is changed until every resource has passed a dry run. The changes are then made one at a
//! time, in dependency order. They are not atomic, but repeating the command completes them.
//!
//! - `file`: parsing and dependency order
//! - `plan`: dry runs, and finding what to prune
//! - `diff`: field-level differences

mod diff;
mod file;
mod plan;

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;
use serde_json::json;

use super::args::ApplyArgs;
use super::display::{name_of, printable};
use super::output::{Output, note};
use super::{Context, ToolError};
use boomerang_cli::Progress;
use boomerang_client::{Client, ClientError, found};
use boomerang_core::Invalid;
use boomerang_wire::proto::Status;
use diff::Change;
use file::{Request, Resource};

/// A kind of resource. A resource refers only to its own kind and to earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Destination,
    Queue,
    Workflow,
    Schedule,
}

impl Kind {
    const ALL: [Kind; 4] = [Kind::Destination, Kind::Queue, Kind::Workflow, Kind::Schedule];
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name_of(self))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Id {
    kind: Kind,
    name: String,
}

impl Id {
    fn new(kind: Kind, name: &str) -> Self {
        Self { kind, name: name.to_owned() }
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, printable(&self.name))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Create,
    Update,
    Unchanged,
    Delete,
    /// The resource is missing from the file, but is still in use.
    Keep,
}

/// What happens to one resource.
struct Plan {
    id: Id,
    action: Action,
    changes: Vec<Change>,
    note: Option<String>,
}

impl Plan {
    fn new(id: Id, action: Action) -> Self {
        Self { id, action, changes: Vec::new(), note: None }
    }

    fn print(&self, output: &Output) -> Result<(), ToolError> {
        let Self { id, changes, note, .. } = self;
        let action = name_of(self.action);
        let details = changes.iter().map(ToString::to_string).chain(note.clone());
        let lines: Vec<String> = std::iter::once(format!("{action} {id}")).chain(details).collect();
        output.line(
            || lines.join("\n  "),
            || json!({ "kind": id.kind, "name": id.name, "action": action, "changes": changes, "note": note }),
        )
    }
}

pub(super) async fn run(args: ApplyArgs, context: &Context) -> Result<(), ToolError> {
    let manifest = file::load(&args.file, context)?;
    let client = context.connect().await?;
    let plans = Box::pin(check_all(&client, &manifest.resources)).await?;
    let pruned = match args.prune {
        true => Box::pin(plan::prune(&client, &manifest)).await?,
        false => Vec::new(),
    };
    if args.dry_run {
        plans.iter().chain(&pruned).try_for_each(|planned| planned.print(&context.output))?;
        note("dry run: nothing was changed");
    } else {
        let mut changed = BTreeSet::new();
        let output = &context.output;
        // A closed pipe exits with 0, so it must not leave the file partly applied.
        let mut printed = Ok(());
        for (resource, planned) in manifest.resources.iter().zip(plans) {
            let planned = Box::pin(store(&client, resource, planned, &changed)).await;
            let planned = planned.inspect_err(|_| note_failure(&resource.id))?;
            printed = printed.and_then(|()| planned.print(output));
            if planned.action != Action::Unchanged {
                changed.insert(planned.id);
            }
        }
        for planned in pruned {
            if planned.action == Action::Delete {
                let deleted = Box::pin(delete(&client, &planned.id)).await;
                found(deleted).inspect_err(|_| note_failure(&planned.id))?;
            }
            printed = printed.and_then(|()| planned.print(output));
        }
        printed?;
    }
    Ok(())
}

fn note_failure(id: &Id) {
    note(&format!("stopped at {id}; the earlier changes remain, and applying again is safe"));
}

fn invalid_file(errors: &[String]) -> Invalid {
    Invalid::without_field(format!("nothing was changed:\n  {}", errors.join("\n  ")))
}

/// Makes a plan for each resource. Fails with a list of all resources that the server rejects.
async fn check_all(client: &Client, resources: &[Resource]) -> Result<Vec<Plan>, ToolError> {
    let mut plans = Vec::new();
    let mut pending = BTreeSet::new();
    let mut errors = Vec::new();
    let progress = Progress::new("checking");
    let total = resources.len() as u64;
    for (checked, resource) in (0..).zip(resources) {
        progress.count(checked, Some(total), "resources");
        let compared = Box::pin(plan::compare(client, resource, &pending)).await;
        match compared {
            Ok(planned) => {
                if planned.action == Action::Create {
                    pending.insert(planned.id.clone());
                }
                plans.push(planned);
            }
            Err(ClientError::Server {
                status: Status::InvalidRequest | Status::NotFound | Status::Conflict,
                message,
                ..
            }) => {
                errors.push(format!("{}: {message}", resource.id));
                // Do not report the same problem again for everything that refers to it.
                pending.insert(resource.id.clone());
            }
            Err(error) => {
                note(&format!("cannot check {}; nothing was changed", resource.id));
                return Err(error.into());
            }
        }
    }
    drop(progress);
    if errors.is_empty() { Ok(plans) } else { Err(invalid_file(&errors).into()) }
}

/// Stores a resource unless it is unchanged, and returns the action taken.
async fn store(
    client: &Client,
    resource: &Resource,
    mut planned: Plan,
    changed: &BTreeSet<Id>,
) -> Result<Plan, ClientError> {
    // The first comparison did not see the changes to what this resource refers to.
    if !resource.references.is_disjoint(changed) {
        planned = Box::pin(plan::compare(client, resource, &BTreeSet::new())).await?;
    }
    match &resource.request {
        _ if planned.action == Action::Unchanged => {}
        Request::Destination(request) => client.call((**request).clone()).await.map(drop)?,
        Request::Queue(request) => client.call((**request).clone()).await.map(drop)?,
        Request::Workflow { request, .. } => client.call((**request).clone()).await.map(drop)?,
        Request::Schedule(task) => client.call((**task).clone()).await.map(drop)?,
    }
    Ok(planned)
}

async fn delete(client: &Client, id: &Id) -> Result<(), ClientError> {
    match id.kind {
        Kind::Destination => client.delete_destination(&id.name).await,
        Kind::Queue => client.delete_queue(&id.name).await,
        Kind::Workflow => client.delete_workflow(&id.name).await,
        Kind::Schedule => client.delete_schedule(&id.name).await,
    }
}

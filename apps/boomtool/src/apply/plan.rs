//! Works out what `boomtool apply` has to change, using only reads and dry runs.
//!
//! The server decides whether a resource changes, because only the server can compare secrets. The
//! field-level differences come from comparing the REST form of both versions.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;

use super::diff::{Change, changes};
use super::file::{Manifest, Request, Resource};
use super::{Action, Id, Kind, Plan};
use crate::ToolError;
use boomerang_client::api::{Destination, Queue, QueueCounts, Schedule, TaskFilter};
use boomerang_client::{Client, ClientError, found};
use boomerang_wire::convert;
use boomerang_wire::proto::{self, Status};

/// The fields of a schedule that describe its state rather than its definition.
const SCHEDULE_STATE: [&str; 13] = [
    "id",
    "client",
    "state",
    "version",
    "created",
    "due",
    "ended",
    "pause_note",
    "waiting_on",
    "occurrence",
    "attempt",
    "last_failure",
    "traceparent",
];

/// Compares a resource with its stored version. `pending` holds the resources that the file will
/// create first, but which do not exist yet.
pub(super) async fn compare(
    client: &Client,
    resource: &Resource,
    pending: &BTreeSet<Id>,
) -> Result<Plan, ClientError> {
    let name = resource.id.name.as_str();
    // The server rejects a dry run that refers to a pending resource. Assume a change in that case.
    let assume_change = |error: ClientError| match &error {
        ClientError::Server {
            status: Status::InvalidRequest | Status::NotFound, message, ..
        } if resource.references.intersection(pending).any(|id| message.contains(&id.name)) => {
            Ok(true)
        }
        _ => Err(error),
    };
    // `differences` is `None` if the resource is not stored yet.
    let (is_changed, differences) = match &resource.request {
        Request::Destination(request) => {
            let request = proto::PutDestinationRequest { dry_run: true, ..(**request).clone() };
            let response = client.call(request).await?;
            let stored = found(client.get_destination(name).await)?;
            let view = |destination: Destination| {
                to_value(
                    destination,
                    &["updated", "secret_count", "header_names", "credential_names"],
                )
            };
            let desired = view(response.destination.unwrap_or_default().into());
            let differences = stored.map(|stored| {
                let secrets = response.changed_fields.iter().filter(|field| {
                    ["secrets", "headers", "credentials", "tls"].contains(&field.as_str())
                });
                let mut differences = changes(&view(stored), &desired, true);
                differences.extend(secrets.cloned().map(Change::without_values));
                differences
            });
            (!response.changed_fields.is_empty(), differences)
        }
        Request::Queue(request) => {
            let request = proto::PutQueueRequest { dry_run: true, ..(**request).clone() };
            let (is_changed, desired) = match client.call(request).await {
                Ok(response) => (response.would_change, response.queue.map(Queue::from)),
                Err(error) => (assume_change(error)?, None),
            };
            let view = |queue: Queue| to_value(queue.settings, &[]);
            let stored = found(client.get_queue(name).await)?.map(view);
            let desired = desired.map(view).or_else(|| stored.clone()).unwrap_or_default();
            (is_changed, stored.map(|stored| changes(&stored, &desired, true)))
        }
        Request::Workflow { request, definition } => {
            let request = proto::PutWorkflowRequest { validate_only: true, ..(**request).clone() };
            let response = client.call(request).await;
            let is_changed = response.map(|response| response.created).or_else(assume_change)?;
            let differences = found(client.get_workflow(name, None).await)?.map(|stored| {
                let stored = to_value(stored.definition, &[]);
                // Commands and URLs in a definition may contain credentials.
                changes(&with_steps_by_id(stored), &with_steps_by_id(definition.clone()), false)
            });
            (is_changed, differences)
        }
        Request::Schedule(task) => {
            let response = client.call(proto::Task { dry_run: true, ..(**task).clone() }).await;
            let is_changed = response.map(|response| !response.duplicate).or_else(assume_change)?;
            let stored = found(client.get_schedule(name).await)?;
            (is_changed, stored.map(|stored| schedule_changes(stored, task)))
        }
    };
    let planned = |action| Plan::new(resource.id.clone(), action);
    Ok(match differences {
        None => planned(Action::Create),
        Some(_) if !is_changed => planned(Action::Unchanged),
        Some(differences) if differences.is_empty() => Plan {
            note: Some("a secret, a header value, an order or a default differs".into()),
            ..planned(Action::Update)
        },
        Some(differences) => Plan { changes: differences, ..planned(Action::Update) },
    })
}

fn to_value(model: impl Serialize, omitted_fields: &[&str]) -> Value {
    let mut value = serde_json::to_value(model).unwrap_or_default();
    if let Value::Object(fields) = &mut value {
        fields.retain(|field, _| !omitted_fields.contains(&field.as_str()));
    }
    value
}

/// Turns the list of steps into a map, so that a difference names the step.
fn with_steps_by_id(mut definition: Value) -> Value {
    if let Some(steps) = definition.get_mut("steps")
        && let Value::Array(list) = steps.take()
    {
        let entry = |step: Value| (step["id"].as_str().unwrap_or_default().to_owned(), step);
        *steps = Value::Object(list.into_iter().map(entry).collect());
    }
    definition
}

fn schedule_changes(mut stored: Schedule, task: &proto::Task) -> Vec<Change> {
    // The stored schedule shows inherited settings, which the file does not have.
    stored.retry = stored.retry.filter(|_| task.retry.is_some());
    stored.dead_letters = stored.dead_letters.filter(|_| task.dlq.is_some());
    // Fill in defaults and remove secrets, as the server does.
    let callback =
        task.callback.as_ref().and_then(|callback| convert::callback_from(callback).ok());
    let retry = task.retry.as_ref().and_then(|retry| convert::retry_from(retry).ok());
    let timetable = task.timetable.as_deref().and_then(|rules| convert::timetable_from(rules).ok());
    let desired = proto::TaskDetails {
        name: task.name.clone(),
        schedule: true,
        labels: task.labels.clone(),
        payload: task.payload.clone(),
        headers: task.headers.clone(),
        expires_after_ms: task.expires_after_ms,
        job: task.job.clone().map(|job| *job),
        callback: callback.as_ref().map(convert::redacted_callback),
        retry: retry.as_ref().map(convert::retry_to),
        dlq: task.dlq.as_ref().map(|dlq| convert::redacted_dead_letter(&dlq.destination)),
        timetable: timetable.as_ref().map(convert::timetable_to).map(Box::new),
        ..Default::default()
    };
    let view = |schedule: Schedule| to_value(schedule, &SCHEDULE_STATE);
    changes(&view(stored), &view(desired.into()), true)
}

/// Finds what is stored but missing from the file's sections. Schedules come first, and
/// destinations last.
pub(super) async fn prune(client: &Client, manifest: &Manifest) -> Result<Vec<Plan>, ToolError> {
    let defined: BTreeSet<&Id> = manifest.resources.iter().map(|resource| &resource.id).collect();
    let mut referrers: BTreeMap<&Id, &Id> = BTreeMap::new();
    for resource in &manifest.resources {
        referrers.extend(resource.references.iter().map(|id| (id, &resource.id)));
    }
    let mut plans = Vec::new();
    for &kind in manifest.sections.iter().rev() {
        for (name, has_jobs) in stored_names(client, kind).await? {
            let id = Id { kind, name };
            if defined.contains(&id) {
                continue;
            }
            // The list includes other clients' schedules, but a name refers to the caller's own.
            if kind == Kind::Schedule && found(client.get_schedule(&id.name).await)?.is_none() {
                continue;
            }
            let note = match referrers.get(&id) {
                Some(user) => Some(format!("{user} refers to it")),
                None => {
                    has_jobs.then(|| "it still has jobs; see 'boomtool queue purge'".to_owned())
                }
            };
            let action = if note.is_some() { Action::Keep } else { Action::Delete };
            plans.push(Plan { note, ..Plan::new(id, action) });
        }
    }
    Ok(plans)
}

/// Maps each name to whether it is a queue that has jobs.
async fn stored_names(client: &Client, kind: Kind) -> Result<BTreeMap<String, bool>, ToolError> {
    let without_jobs = |name: String| (name, false);
    Ok(match kind {
        Kind::Destination => {
            let stored = client.list_destinations().await?;
            stored.into_iter().map(|stored| without_jobs(stored.name)).collect()
        }
        Kind::Queue => {
            let entry = |Queue { name, counts, .. }| {
                let QueueCounts { pending, running, succeeded, failed, cancelled, .. } = counts;
                (name, pending + running + succeeded + failed + cancelled > 0)
            };
            client.list_queues().await?.into_iter().map(entry).collect()
        }
        Kind::Workflow => {
            let stored = client.list_workflows().all().await?;
            stored.into_iter().map(|stored| without_jobs(stored.name)).collect()
        }
        Kind::Schedule => {
            let stored = client.list_schedules(TaskFilter::default()).all().await?;
            stored.into_iter().map(|stored| without_jobs(stored.name)).collect()
        }
    })
}

//! Parses and validates the file of `boomtool apply`, without contacting a node.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::{Id, Kind};
use crate::secrets::expand;
use crate::{Context, ToolError};
use boomerang_core::{Invalid, QueueName, WorkflowName};
use boomerang_model::{NewDestination, NewSchedule, QueueSettings};
use boomerang_wire::convert::timetable_from;
use boomerang_wire::proto::{self, callback_config::Protocol};

const FILE_BYTES_MAX: u64 = 16 << 20;

pub(super) struct Manifest {
    /// Each resource follows the ones that it refers to, except within a cycle.
    pub resources: Vec<Resource>,
    /// The sections that the file has, including empty ones.
    pub sections: BTreeSet<Kind>,
}

pub(super) struct Resource {
    pub id: Id,
    pub request: Request,
    /// What the resource refers to, whether or not the file defines it.
    pub references: BTreeSet<Id>,
}

/// The request that stores a resource.
pub(super) enum Request {
    Destination(Box<proto::PutDestinationRequest>),
    Queue(Box<proto::PutQueueRequest>),
    Workflow { request: Box<proto::PutWorkflowRequest>, definition: Value },
    Schedule(Box<proto::Task>),
}

pub(super) fn load(path: &Path, context: &Context) -> Result<Manifest, ToolError> {
    let text =
        read_text(context.open_input(path)?).map_err(|source| ToolError::file(path, source))?;
    let directory = path.parent().unwrap_or(Path::new(""));
    parse(&text, directory).map_err(|errors| super::invalid_file(&errors).into())
}

/// Fails rather than truncates, because `--prune` would delete the omitted resources.
fn read_text(input: impl Read) -> std::io::Result<String> {
    let mut text = String::new();
    if input.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)? as u64 > FILE_BYTES_MAX {
        return Err(std::io::Error::other("the file is larger than 16 MiB"));
    }
    Ok(text)
}

/// Parses YAML with the same rules as the server uses for workflow definitions.
fn parse_yaml(text: &str) -> Result<Value, String> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            enforce_alias_anchor_ratio: false,
        },
        strict_booleans: true,
        reject_unsupported_tags: true,
        // A snippet could show a secret.
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        // The library's advice is for programmers.
        let advice = ", set DuplicateKeyPolicy in Options if acceptable";
        format!("invalid YAML: {error}").replace(advice, "")
    })
}

/// Returns one error for each invalid resource. `file:` paths are relative to `directory`.
fn parse(text: &str, directory: &Path) -> Result<Manifest, Vec<String>> {
    const SECTIONS: &str = "destinations, queues, workflows and schedules";
    let Value::Object(document) = parse_yaml(text).map_err(|error| vec![error])? else {
        return Err(vec![format!("the file must be a map; its sections are {SECTIONS}")]);
    };
    let mut resources = BTreeMap::new();
    let mut sections = BTreeSet::new();
    let mut errors = Vec::new();
    for (section, entries) in document {
        let Some(kind) = Kind::ALL.into_iter().find(|kind| format!("{kind}s") == section) else {
            errors.push(format!("{section}: unknown section; the sections are {SECTIONS}"));
            continue;
        };
        let Value::Object(entries) = entries else {
            errors.push(format!("{section}: must be a map of names; write {{}} for none"));
            continue;
        };
        sections.insert(kind);
        for (name, body) in entries {
            match request(kind, &name, body, directory) {
                Ok(request) => {
                    let id = Id { kind, name };
                    let references = references(&request);
                    resources.insert(id.clone(), Resource { id, request, references });
                }
                Err(error) => errors.push(format!("{kind} {name}: {error}")),
            }
        }
    }
    match errors.is_empty() {
        true => Ok(Manifest { resources: in_dependency_order(resources), sections }),
        false => Err(errors),
    }
}

fn request(kind: Kind, name: &str, body: Value, directory: &Path) -> Result<Request, String> {
    let mut body = match body {
        _ if name.is_empty() => return Err("the name is empty".into()),
        Value::Object(body) => body,
        Value::Null => Map::new(),
        _ => return Err("must be a map".into()),
    };
    let name = name.to_owned();
    let invalid = |error: Invalid| error.to_string();
    Ok(match kind {
        Kind::Destination => {
            expand_secrets(&mut body)?;
            expand_broker_secrets(&mut body, directory)?;
            let destination: NewDestination = from_body(body)?;
            let request = proto::PutDestinationRequest { name, ..destination.into_message() };
            Request::Destination(Box::new(request))
        }
        Kind::Queue => {
            name.parse::<QueueName>().map_err(invalid)?;
            let settings = Some(from_body::<QueueSettings>(body)?.into_message().map_err(invalid)?);
            let request = proto::PutQueueRequest { name, settings, replace: true, dry_run: false };
            Request::Queue(Box::new(request))
        }
        Kind::Workflow => {
            name.parse::<WorkflowName>().map_err(invalid)?;
            workflow(name, body, directory)?
        }
        Kind::Schedule => {
            if let Some(Value::Object(callback)) = body.get_mut("callback") {
                expand_secrets(callback).map_err(|error| format!("callback.{error}"))?;
            }
            let task = from_body::<NewSchedule>(body)?.into_message(name).map_err(invalid)?;
            task.timetable.as_deref().map(timetable_from).transpose().map_err(invalid)?;
            Request::Schedule(Box::new(task))
        }
    })
}

fn workflow(
    name: String,
    mut body: Map<String, Value>,
    directory: &Path,
) -> Result<Request, String> {
    // The REST API takes the secret in a header, so it is not part of the definition.
    let mut secret = body.remove("secret").unwrap_or_else(|| Value::from(""));
    expand_value("secret", &mut secret)?;
    let (text, definition) = match body.remove("file") {
        None => {
            let definition = Value::Object(body);
            (definition.to_string(), definition)
        }
        Some(Value::String(file)) if body.is_empty() => {
            let text = std::fs::File::open(directory.join(&file)).and_then(read_text);
            let text = text.map_err(|error| format!("file: cannot read {file}: {error}"))?;
            let definition = parse_yaml(&text).map_err(|error| format!("{file}: {error}"))?;
            (text, definition)
        }
        Some(_) => return Err("file: must be a path, and only 'secret' may be next to it".into()),
    };
    let secret = secret.as_str().unwrap_or_default().to_owned();
    let request = proto::PutWorkflowRequest { name, text, secret, validate_only: false };
    Ok(Request::Workflow { request: Box::new(request), definition })
}

/// Parses a REST request body. The model keeps payloads as JSON text, so it must be parsed from
/// text.
fn from_body<T: DeserializeOwned>(body: Map<String, Value>) -> Result<T, String> {
    let text = Value::Object(body).to_string();
    serde_path_to_error::deserialize(&mut serde_json::Deserializer::from_str(&text)).map_err(
        |error| {
            let cause = error.inner().to_string();
            // The position refers to the generated JSON, not to the file.
            let cause = cause.rsplit_once(" at line ").map_or(cause.as_str(), |(cause, _)| cause);
            let cause = boomerang_model::json::explain_error(cause);
            match error.path().to_string().as_str() {
                "." => cause.to_owned(),
                path => format!("{path}: {cause}"),
            }
        },
    )
}

/// Expands variables in the secrets and header values of a destination or callback. Also checks
/// their types, because serde's errors would quote a value.
fn expand_secrets(fields: &mut Map<String, Value>) -> Result<(), String> {
    for (field, value) in fields {
        match (field.as_str(), value) {
            ("secret", secret) => expand_value(field, secret)?,
            ("secrets", Value::Array(secrets)) => {
                for secret in secrets {
                    expand_value(field, secret)?;
                }
            }
            ("secrets", _) => return Err("secrets: must be a list".into()),
            ("headers", Value::Object(headers)) => {
                for (name, value) in headers {
                    expand_value(&format!("headers.{name}"), value)?;
                }
            }
            ("headers", _) => return Err("headers: must be a map".into()),
            _ => {}
        }
    }
    Ok(())
}

/// Like [`expand_secrets`], for a destination's `credentials` and `tls`. A value may also be
/// `{file: PATH}`.
fn expand_broker_secrets(body: &mut Map<String, Value>, directory: &Path) -> Result<(), String> {
    for section in ["credentials", "tls"] {
        let Some(fields) = body.get_mut(section) else { continue };
        let Value::Object(fields) = fields else { return Err(format!("{section}: must be a map")) };
        for (name, value) in fields {
            let field = format!("{section}.{name}");
            let Some(file) = value.get("file").and_then(Value::as_str) else {
                expand_value(&field, value)?;
                continue;
            };
            let text = std::fs::File::open(directory.join(file)).and_then(read_text);
            let text = text.map_err(|error| format!("{field}: cannot read {file}: {error}"))?;
            *value = Value::from(text.trim_end_matches(['\r', '\n']));
        }
    }
    Ok(())
}

fn expand_value(field: &str, value: &mut Value) -> Result<(), String> {
    let Value::String(text) = value else {
        return Err(format!("{field}: must be a string; put the value in quotes"));
    };
    *text = expand(text).map_err(|error| format!("{field}: {error}"))?;
    Ok(())
}

fn references(request: &Request) -> BTreeSet<Id> {
    let mut found = BTreeSet::new();
    match request {
        Request::Destination(_) => {}
        Request::Queue(request) => {
            let dlq = request.settings.as_ref().and_then(|settings| settings.dlq.as_ref());
            found.extend(dlq.and_then(|dlq| url_reference(&dlq.destination)));
        }
        Request::Workflow { definition, .. } => step_references(definition, &mut found),
        Request::Schedule(task) => {
            found.extend(task.callback.as_ref().and_then(|callback| match callback.protocol() {
                Protocol::Destination => Some(destination_id(&callback.endpoint)),
                Protocol::Queue => Some(Id::new(Kind::Queue, &callback.endpoint)),
                Protocol::Workflow => Some(Id::new(Kind::Workflow, &callback.endpoint)),
                _ => None,
            }));
            found.extend(task.dlq.as_ref().and_then(|dlq| url_reference(&dlq.destination)));
            let excluded = task.timetable.iter().flat_map(|timetable| &timetable.except_schedules);
            found.extend(excluded.map(|name| Id::new(Kind::Schedule, name)));
        }
    }
    found
}

/// Collects the references in any part of a workflow definition, except in its data.
fn step_references(value: &Value, found: &mut BTreeSet<Id>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| step_references(item, found)),
        Value::Object(fields) => {
            for (field, value) in fields {
                match (field.as_str(), value.as_str().or(value["name"].as_str())) {
                    ("payload" | "input" | "output" | "env", _) => {}
                    ("workflow", Some(name)) => found.extend([Id::new(Kind::Workflow, name)]),
                    ("queue", Some(name)) => found.extend([Id::new(Kind::Queue, name)]),
                    ("destination", Some(name)) => found.extend([destination_id(name)]),
                    ("callback" | "url", Some(url)) => found.extend(url_reference(url)),
                    _ => step_references(value, found),
                }
            }
        }
        _ => {}
    }
}

fn url_reference(url: &str) -> Option<Id> {
    match url.split_once("://")? {
        ("destination", endpoint) => Some(destination_id(endpoint)),
        ("queue", name) => Some(Id::new(Kind::Queue, name)),
        ("workflow", name) => Some(Id::new(Kind::Workflow, name)),
        _ => None,
    }
}

/// `endpoint` is a destination's name, optionally followed by a path.
fn destination_id(endpoint: &str) -> Id {
    Id::new(Kind::Destination, endpoint.split(['/', '?']).next().unwrap_or_default())
}

/// Sorts by kind and name, except that each resource follows the ones that it refers to.
fn in_dependency_order(mut unvisited: BTreeMap<Id, Resource>) -> Vec<Resource> {
    let mut ordered = Vec::new();
    let mut stack = Vec::<Resource>::new();
    while let Some(resource) = stack.pop().or_else(|| unvisited.pop_first().map(|(_, first)| first))
    {
        let dependency = resource.references.iter().find_map(|id| unvisited.remove(id));
        match dependency {
            Some(dependency) => stack.extend([resource, dependency]),
            None => ordered.push(resource),
        }
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resources_follow_what_they_refer_to() {
        let text = "
            schedules:
              a: {cron: '@daily', except_schedules: [b], workflow: {name: outer}}
              b: {cron: '@weekly', callback: 'destination://crm/x'}
            workflows:
              outer: {steps: [{id: s, workflow: {name: sub}}, {id: t, workflow: outer}]}
              sub: {steps: [{id: s, queue: q, payload: {workflow: outer}}]}
            queues: {q: }
            destinations: {crm: {url: 'http://h/', secrets: ['${PATH}']}}
        ";
        let resources = parse(text, Path::new("")).unwrap().resources;
        let names: Vec<&str> = resources.iter().map(|resource| resource.id.name.as_str()).collect();
        assert_eq!(names, ["crm", "q", "sub", "outer", "b", "a"]);
        let Request::Destination(request) = &resources[0].request else { panic!() };
        assert_eq!(request.secrets.as_ref().unwrap().values, [std::env::var("PATH").unwrap()]);
    }

    #[test]
    fn broker_secrets_come_from_variables_and_files() {
        let text = "
            destinations:
              d: {url: u, credentials: {token: '${PATH}'}, tls: {ca: {file: Cargo.toml}}}
        ";
        let resources = parse(text, Path::new(env!("CARGO_MANIFEST_DIR"))).unwrap().resources;
        let Request::Destination(request) = &resources[0].request else { panic!() };
        assert_eq!(request.credentials.as_ref().unwrap().token, std::env::var("PATH").unwrap());
        assert!(request.tls.as_ref().unwrap().ca.contains("[package]"));
    }

    #[test]
    fn errors_name_the_field_and_never_a_secret() {
        for (text, expected) in [
            ("[]", "must be a map"),
            ("queue: {}", "queue: unknown section"),
            ("queues:", "write {} for none"),
            ("queues: {q: {}, q: {}}", "duplicate mapping key: q at line 1"),
            ("queues: {q: {lease: 5}}", "queue q: lease: "),
            ("queues: {q: {leese: 5s}}", "unknown field `leese`"),
            ("destinations: {d: {url: u, secrets: hunter2}}", "secrets: must be a list"),
            ("destinations: {d: {url: u, secrets: [hunter2}}", "invalid YAML"),
            ("destinations: {d: {headers: {a: '${NO_SUCH_VARIABLE}'}}}", "headers.a: the env"),
            ("destinations: {d: {credentials: hunter2}}", "credentials: must be a map"),
            ("destinations: {d: {tls: {ca: {file: no-such.pem}}}}", "tls.ca: cannot read"),
            ("schedules: {s: {callback: {headers: hunter2}}}", "callback.headers: must be a map"),
            ("schedules: {s: {cron: '@daily'}}", "exactly one"),
            ("workflows: {w: {file: no-such.yaml}}", "cannot read no-such.yaml"),
            ("workflows: {w: {file: w.yaml, steps: []}}", "only 'secret'"),
        ] {
            let Err(errors) = parse(text, Path::new("")) else { panic!("{text} is accepted") };
            assert!(errors[0].contains(expected), "{text}: {errors:?}");
            assert!(!errors[0].contains("hunter2"), "{text}: {errors:?}");
        }
    }
}

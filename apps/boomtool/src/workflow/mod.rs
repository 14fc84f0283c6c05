//! `boomtool workflow`: manages definitions and publishes events.
//!
//! - `graph`: renders the step graph

pub mod graph;

use std::path::Path;

use serde_json::{Value, json};

use super::args::workflow::{Apply, WorkflowCommand, WorkflowRef};
use super::display::{due_text, non_empty, or_dash};
use super::payload::{read_input, utf8};
use super::{Context, ToolError, args, random_key};
use crate::output::merged;
use boomerang_client::Client;
use boomerang_core::{Invalid, Secret};
use boomerang_model::workflows as model;
use boomerang_wire::proto::{self, Workflow, publish_workflow_event_response::Started};

const WORKFLOW_TITLES: [&str; 6] =
    ["WORKFLOW", "VERSION", "STEPS", "STORED", "EVENTS", "DESCRIPTION"];

pub(super) async fn run(command: WorkflowCommand, context: &Context) -> Result<(), ToolError> {
    if let WorkflowCommand::Delete { name, yes: false } = &command {
        context.confirm(
            "delete",
            &format!("all versions of workflow '{name}' will be permanently deleted"),
        )?;
    }
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        WorkflowCommand::Apply(args) => apply(&client, args, context).await?,
        WorkflowCommand::List => {
            let mut request = proto::ListWorkflowsRequest::default();
            loop {
                let page = client.call(request.clone()).await?;
                let object =
                    |workflow: &proto::Workflow| model::Workflow::new(workflow.clone(), &[]);
                let is_first = request.next_token.is_empty();
                output.page(&WORKFLOW_TITLES, is_first, &page.workflows, workflow_row, object)?;
                if page.next_token.is_empty() {
                    break;
                }
                request.next_token = page.next_token;
            }
        }
        WorkflowCommand::Get { workflow: WorkflowRef { name, version } } => {
            let response = client.call(proto::GetWorkflowRequest { name, version }).await?;
            let definition: Value = serde_json::from_str(&response.definition).unwrap_or_default();
            output
                .line(|| format!("{definition:#}"), || model::Workflow::from_response(response))?;
        }
        WorkflowCommand::Delete { name, .. } => {
            client.call(proto::DeleteWorkflowRequest { name: name.clone() }).await?;
            output.line(
                || format!("{name}  deleted"),
                || json!({ "name": name, "result": "deleted" }),
            )?;
        }
        WorkflowCommand::Event { event, input, idempotency_key, traceparent } => {
            let request = proto::PublishWorkflowEventRequest {
                event,
                input: read_input(input.input.as_deref(), input.file.as_deref(), context)?,
                idempotency_key: idempotency_key.unwrap_or_else(random_key),
                traceparent: args::traceparent(traceparent.as_deref()),
            };
            publish(&client, request, context).await?
        }
        WorkflowCommand::Graph { workflow: WorkflowRef { name, version }, format } => {
            let response = client.call(proto::GetWorkflowRequest { name, version }).await?;
            graph::print_definition(response.graph, format, output)?
        }
    }
    context.release(client).await;
    Ok(())
}

fn workflow_row(workflow: &Workflow) -> Vec<String> {
    vec![
        workflow.name.clone(),
        workflow.version.to_string(),
        workflow.step_count.to_string(),
        due_text(workflow.created_ms),
        or_dash(&workflow.events.join(",")),
        or_dash(&workflow.description),
    ]
}

async fn apply(client: &Client, args: Apply, context: &Context) -> Result<(), ToolError> {
    let text = utf8("the definition", context.read_input(&args.file)?)?;
    let name = args.name.or_else(|| workflow_name(&text, &args.file));
    let name =
        name.ok_or_else(|| Invalid::new("--name: required because the definition has no name"))?;
    let request = proto::PutWorkflowRequest {
        name,
        text,
        validate_only: args.dry_run,
        secret: args.secret.as_ref().map_or("", Secret::expose).to_owned(),
    };
    let response = client.call(request).await?;
    let workflow = response.workflow.unwrap_or_default();
    let result = match (args.dry_run, response.created) {
        (true, _) => "valid".to_owned(),
        (_, true) => format!("version {}  stored", workflow.version),
        (_, false) => format!("version {}  unchanged", workflow.version),
    };
    let object = merged(
        model::Workflow::new(workflow.clone(), &response.graph),
        json!({ "stored": response.created && !args.dry_run }),
    );
    context.output.line(|| format!("{}  {result}", workflow.name), || object)
}

/// The name in the definition, or else the file stem. A rough scan of the YAML is enough, because
/// the server rejects a name that does not match the definition.
fn workflow_name(text: &str, file: &Path) -> Option<String> {
    let json = serde_json::from_str::<Value>(text).unwrap_or_default();
    let yaml = text.lines().find_map(|line| line.strip_prefix("name:")?.split_whitespace().next());
    let stem = file.file_stem().and_then(|stem| stem.to_str()).filter(|stem| *stem != "-");
    json["name"].as_str().or(yaml).or(stem).map(|name| name.trim_matches(['"', '\'']).to_owned())
}

async fn publish(
    client: &Client,
    request: proto::PublishWorkflowEventRequest,
    context: &Context,
) -> Result<(), ToolError> {
    let runs = client.call(request).await?.runs;
    let row = |run: &Started| {
        let result = non_empty(&run.error).unwrap_or(started_text(run.duplicate));
        vec![or_dash(&run.run_id), run.workflow.clone(), result.to_owned()]
    };
    let object = |run: &Started| model::WorkflowEventRun::from(run.clone());
    context.output.rows(&["RUN", "WORKFLOW", "RESULT"], &runs, row, object)?;
    match runs.iter().filter(|run| run.run_id.is_empty()).count() {
        0 => Ok(()),
        rejected => Err(ToolError::Failed(format!(
            "{rejected} of {} workflows were not started",
            runs.len()
        ))),
    }
}

fn started_text(duplicate: bool) -> &'static str {
    if duplicate { "already exists" } else { "started" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_comes_from_definition_or_file() {
        for (text, file, name) in [
            (r#"{"name": "ship"}"#, "other.json", Some("ship")),
            ("steps: []\nname: 'ship'  # why", "-", Some("ship")),
            ("steps:\n- workflow:\n    name: inner", "flows/ship.yaml", Some("ship")),
            ("{}", "-", None),
        ] {
            assert_eq!(workflow_name(text, Path::new(file)).as_deref(), name, "{text}");
        }
    }
}

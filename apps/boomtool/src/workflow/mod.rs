//! `boomtool workflow`: manages definitions and publishes events.
//!
//! - `graph`: renders the step graph

pub mod graph;

use std::path::Path;

use serde_json::{Value, json};

use super::args::workflow::{Apply, WorkflowCommand, WorkflowRef};
use super::display::{optional, row};
use super::output::merged;
use super::payload::read_input;
use super::{Context, ToolError};
use boomerang_client::Client;
use boomerang_client::api::{Workflow, WorkflowEvent, WorkflowEventRun};
use boomerang_core::{Invalid, Secret};
use boomerang_wire::proto::PutWorkflowRequest;

const TITLES: &[&str] = &["WORKFLOW", "VERSION", "STEPS", "STORED", "EVENTS", "DESCRIPTION"];

pub(super) async fn run(command: WorkflowCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    let get = async |workflow: WorkflowRef| {
        client.get_workflow(&workflow.name, workflow.version.map(u64::from)).await
    };
    match command {
        WorkflowCommand::Apply(args) => apply(&client, args, context).await,
        WorkflowCommand::List => {
            output.rows(TITLES, &client.list_workflows().all().await?, workflow_row)
        }
        WorkflowCommand::Get { workflow } => {
            let workflow = get(workflow).await?;
            let definition = serde_json::to_value(&workflow.definition).unwrap_or_default();
            output.print(format!("{definition:#}"), workflow)
        }
        WorkflowCommand::Delete { name, yes } => {
            if !yes {
                let warning =
                    format!("all versions of workflow '{name}' will be permanently deleted");
                context.confirm("delete", &warning)?;
            }
            client.delete_workflow(&name).await?;
            output.done("name", &name, "deleted")
        }
        WorkflowCommand::Event { event: name, input, idempotency_key, trace } => {
            let input = read_input(input.input.as_deref(), input.file.as_deref(), context)?;
            let client = client.with_traceparent(&trace.traceparent());
            let event = WorkflowEvent { input, idempotency_key };
            let runs = client.publish_workflow_event(&name, event).await?;
            output.rows(&["RUN", "WORKFLOW", "RESULT"], &runs, started_row)?;
            match runs.iter().filter(|run| run.id.is_empty()).count() {
                0 => Ok(()),
                rejected => Err(ToolError::Failed(format!(
                    "{rejected} of {} workflows were not started",
                    runs.len()
                ))),
            }
        }
        WorkflowCommand::Graph { workflow, format } => {
            let steps = get(workflow).await?.graph;
            graph::print(&graph::definition_nodes(&steps), format, output)
        }
    }
}

fn workflow_row(workflow: &Workflow) -> Vec<String> {
    row![
        workflow.name,
        workflow.version,
        workflow.step_count,
        optional(workflow.created),
        workflow.events.join(","),
        workflow.description,
    ]
}

fn started_row(run: &WorkflowEventRun) -> Vec<String> {
    let result = match run.error.as_str() {
        "" if run.duplicate => "already exists",
        "" => "started",
        error => error,
    };
    row![run.id, run.workflow, result]
}

async fn apply(client: &Client, args: Apply, context: &Context) -> Result<(), ToolError> {
    let text = String::from_utf8(context.read_input(&args.file)?)
        .map_err(|_| Invalid::without_field("the definition is not valid UTF-8"))?;
    let name = args.name.or_else(|| workflow_name(&text, &args.file));
    let name =
        name.ok_or_else(|| Invalid::new("--name", "required because the definition has no name"))?;
    // `put_workflow` does not report whether the version is new.
    let request = PutWorkflowRequest {
        name,
        text,
        validate_only: args.dry_run,
        secret: args.secret.as_ref().map_or("", Secret::expose).to_owned(),
    };
    let response = client.call(request).await?;
    let created = response.created;
    let workflow = Workflow::from(response);
    let result = match (args.dry_run, created) {
        (true, _) => "valid".to_owned(),
        (_, true) => format!("version {}  stored", workflow.version),
        (_, false) => format!("version {}  unchanged", workflow.version),
    };
    let extra = json!({ "stored": created && !args.dry_run });
    context.output.print(format!("{}  {result}", workflow.name), merged(workflow, extra))
}

/// The name in the definition, or else the file stem. A rough scan of the YAML is enough, because
/// the server rejects a name that does not match the definition.
fn workflow_name(text: &str, file: &Path) -> Option<String> {
    let json = serde_json::from_str::<Value>(text).unwrap_or_default();
    let yaml = text.lines().find_map(|line| line.strip_prefix("name:")?.split_whitespace().next());
    let stem = file.file_stem().and_then(|stem| stem.to_str()).filter(|stem| *stem != "-");
    json["name"].as_str().or(yaml).or(stem).map(|name| name.trim_matches(['"', '\'']).to_owned())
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

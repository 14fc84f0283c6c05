//! `boomtool workflow`: manages definitions and starts runs.
//!
//! - `runs`: lists, inspects and watches runs
//! - `control`: cancels, pauses, retries and signals runs
//! - `graph`: renders the step graph
//! - `display`: text formatting

mod control;
mod display;
mod graph;
mod runs;

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use super::args::traceparent;
use super::args::workflow::{Apply, Start, WorkflowCommand, WorkflowRef};
use super::display::{non_empty, or_dash};
use super::task::payload;
use super::{Context, ToolError};
use crate::output::merged;
use boomerang_client::Client;
use boomerang_model::workflows as model;
use boomerang_task::Invalid;
use boomerang_wire::proto::{self, publish_event_response::Started};
use display::{WORKFLOW_TITLES, workflow_row};

pub(super) async fn run(command: WorkflowCommand, context: &Context) -> Result<(), ToolError> {
    if let WorkflowCommand::Delete { name, yes: false } = &command {
        context.confirm(
            "delete",
            &format!("all versions of workflow '{name}' will be permanently deleted"),
        )?;
    }
    let (client, output) = (context.connect().await?, &context.output);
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
        WorkflowCommand::Run { workflow: WorkflowRef { name, version }, start, watch } => {
            let traceparent = traceparent(start.traceparent.as_deref());
            let (input, idempotency_key) = input_and_key(start, context)?;
            let proto::StartWorkflowResponse { run_id, version, duplicate, .. } = client
                .call(proto::StartWorkflowRequest {
                    name,
                    version,
                    input,
                    idempotency_key,
                    traceparent,
                })
                .await?;
            output.line(
                || format!("{run_id}  version {version}  {}", started_text(duplicate)),
                || model::WorkflowStarted { id: run_id.clone(), version, duplicate },
            )?;
            if watch {
                Box::pin(runs::watch(&client, &run_id, Duration::from_secs(1), output)).await?;
            }
        }
        WorkflowCommand::Event { event, start } => publish(&client, event, start, context).await?,
        WorkflowCommand::Runs { name, state, limit } => {
            runs::list(&client, name, state, limit, output).await?
        }
        WorkflowCommand::Status { run, watch: Some(every), .. } => {
            Box::pin(runs::watch(&client, &run, every, output)).await?
        }
        WorkflowCommand::Status { run, watch: None, outputs } => {
            runs::status(&client, &run, outputs, output).await?
        }
        WorkflowCommand::History { run } => runs::history(&client, run, output).await?,
        WorkflowCommand::Graph { target, format } => {
            graph::run(&client, target, format, output).await?
        }
        WorkflowCommand::RunControl(command) => control::run(&client, command, output).await?,
    }
    context.release(client).await;
    Ok(())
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
        secret: args.secret.unwrap_or_default(),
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
        json!({ "stored": response.created }),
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
    event: String,
    start: Start,
    context: &Context,
) -> Result<(), ToolError> {
    let traceparent = traceparent(start.traceparent.as_deref());
    let (input, idempotency_key) = input_and_key(start, context)?;
    let runs = client
        .call(proto::PublishEventRequest { event, input, idempotency_key, traceparent })
        .await?
        .runs;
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

/// Returns the run's input and idempotency key. The key defaults to a random one, so that the
/// client can safely retry if a response is lost.
fn input_and_key(start: Start, context: &Context) -> Result<(String, String), ToolError> {
    let input =
        payload(start.input.as_deref(), start.file.as_deref(), context)?.unwrap_or_default();
    let key = start.idempotency_key.unwrap_or_else(|| format!("{:032x}", rand::random::<u128>()));
    Ok((utf8("the input", input.to_vec())?, key))
}

fn utf8(subject: &str, bytes: Vec<u8>) -> Result<String, Invalid> {
    String::from_utf8(bytes).map_err(|_| Invalid::new(format!("{subject} is not valid UTF-8")))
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

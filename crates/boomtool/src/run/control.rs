//! `boomtool workflow cancel`, `pause`, `resume`, `retry`, `signal`, `approve` and `complete`.

use serde_json::json;

use crate::ToolError;
use crate::args::workflow::RunControl;
use crate::display::{key_value_table, or_dash};
use crate::output::{Output, merged};
use boomerang_client::{Client, ClientError};
use boomerang_model::workflows::control::WorkflowCancelled;
use boomerang_model::workflows::runs::WorkflowRun;
use boomerang_wire::proto;

pub(super) async fn run(
    client: &Client,
    command: RunControl,
    output: &Output,
) -> Result<(), ToolError> {
    let (run, result) = match command {
        RunControl::Cancel { run, step, reason } => {
            let (step, reason) = (step.unwrap_or_default(), reason.unwrap_or_default());
            let cancelled = client
                .call(proto::CancelWorkflowRunRequest { run_id: run.clone(), step, reason })
                .await?;
            let text = match cancelled.in_progress {
                true => "cancellation stored and in progress; repeat the command to list the steps"
                    .to_owned(),
                false => key_value_table(vec![
                    ("not started", step_list(&cancelled.not_started, cancelled.not_started_count)),
                    (
                        "may be in flight",
                        step_list(
                            &cancelled.possibly_in_flight,
                            cancelled.possibly_in_flight_count,
                        ),
                    ),
                ]),
            };
            let object = merged(
                WorkflowCancelled::from(cancelled),
                json!({ "id": run, "result": "cancelled" }),
            );
            return output.line(|| text, || object);
        }
        RunControl::Pause { run } => {
            let response = client
                .call(proto::PauseWorkflowRunRequest { run_id: run.clone(), paused: true })
                .await?;
            return print_run(&run, response.run, "paused", output);
        }
        RunControl::Resume { run } => {
            let response = client
                .call(proto::PauseWorkflowRunRequest { run_id: run.clone(), paused: false })
                .await?;
            return print_run(&run, response.run, "resumed", output);
        }
        RunControl::Retry { run, from } => {
            let request = proto::RetryWorkflowRunRequest {
                run_id: run.clone(),
                step: from.unwrap_or_default(),
            };
            let response = client.call(request).await?;
            return print_run(&run, response.run, "retried", output);
        }
        RunControl::Signal { run, signal, payload } => {
            client
                .call(proto::SignalWorkflowRunRequest { run_id: run.clone(), signal, payload })
                .await?;
            (run, "signalled")
        }
        RunControl::Approve { run, step, reject, comment } => {
            let comment = comment.unwrap_or_default();
            client
                .call(proto::ApproveStepRequest {
                    run_id: run.clone(),
                    step,
                    approved: !reject,
                    comment,
                })
                .await?;
            (run, if reject { "rejected" } else { "approved" })
        }
        RunControl::Complete { step_token: token, result, error } => {
            // A step token starts with the run ID and a dot.
            let run = token.split('.').next().unwrap_or_default().to_owned();
            client
                .call(proto::CompleteStepRequest {
                    token,
                    output: result,
                    error: error.unwrap_or_default(),
                })
                .await?;
            (run, "reported")
        }
    };
    output.line(|| format!("{run}  {result}"), || json!({ "id": run, "result": result }))
}

fn print_run(
    id: &str,
    run: Option<proto::WorkflowRun>,
    result: &str,
    output: &Output,
) -> Result<(), ToolError> {
    let run = run.ok_or_else(|| ClientError::Protocol("the response has no run".into()))?;
    output.line(
        || format!("{id}  {result}"),
        || merged(WorkflowRun::from(run), json!({ "result": result })),
    )
}

/// Joins step names. `count` is the total number of steps: if the server listed fewer, appends how
/// many it omitted.
fn step_list(listed: &[String], count: u32) -> String {
    match (count as usize).saturating_sub(listed.len()) {
        0 => or_dash(&listed.join(", ")),
        more => format!("{} and {more} more", listed.join(", ")),
    }
}

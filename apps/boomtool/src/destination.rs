//! `boomtool destination`: put, test, get, list, pause, resume, delete.

use serde_json::json;

use super::args::destination::DestinationCommand;
use super::display::{optional, printable, row};
use super::output::{merged, note};
use super::{Context, ToolError};
use boomerang_client::Client;
use boomerang_client::api::{Destination, DestinationTest};
use boomerang_wire::proto::{
    PutDestinationRequest, PutDestinationResponse, TestDestinationRequest,
};

const TITLES: &[&str] =
    &["DESTINATION", "STATE", "URL", "RATE LIMIT", "CONCURRENCY", "SECRETS", "HEADERS"];

pub(super) async fn run(command: DestinationCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    let print_state = |destination: Destination| {
        output.print(format!("{}  {}", destination.name, state(&destination)), destination)
    };
    match command {
        DestinationCommand::Put(args) => {
            let tests_first = args.test;
            // The REST API has no dry run, and does not report what changed.
            let request = args.into_request()?;
            if tests_first {
                let result = test(&client, request.clone()).await?;
                check_passed(&result)?;
                note(&printable(&result.message));
            }
            let dry_run = request.dry_run;
            let PutDestinationResponse { destination, created, changed_fields, .. } =
                client.call(request).await?;
            let destination = Destination::from(destination.unwrap_or_default());
            let result = match (created, changed_fields.is_empty()) {
                (true, _) => "created",
                (false, false) => "updated",
                (false, true) => "unchanged",
            };
            let text = format!("{}  {result}  {}", destination.name, changed_fields.join(", "));
            let extra = json!({ "result": result, "changed_fields": changed_fields });
            output.print(text.trim_end().to_owned(), merged(destination, extra))?;
            if dry_run {
                note("dry run: nothing was changed");
            }
            Ok(())
        }
        DestinationCommand::Test(args) => {
            let stored = PutDestinationRequest { name: args.name, ..Default::default() };
            let result = test(&client, stored).await?;
            if result.ok || output.json {
                output.print(printable(&result.message), &result)?;
            }
            check_passed(&result)
        }
        DestinationCommand::Get(args) => output.details(&client.get_destination(&args.name).await?),
        DestinationCommand::List => {
            output.rows(TITLES, &client.list_destinations().await?, destination_row)
        }
        DestinationCommand::Pause(args) => print_state(client.pause_destination(&args.name).await?),
        DestinationCommand::Resume(args) => {
            print_state(client.resume_destination(&args.name).await?)
        }
        DestinationCommand::Delete { destination, yes } => {
            let name = destination.name;
            if !yes {
                let warning = format!("the tasks that use destination '{name}' will fail");
                context.confirm("delete", &warning)?;
            }
            client.delete_destination(&name).await?;
            output.done("name", &name, "deleted")
        }
    }
}

async fn test(
    client: &Client,
    destination: PutDestinationRequest,
) -> Result<DestinationTest, ToolError> {
    Ok(client.call(TestDestinationRequest { destination: Some(destination) }).await?.into())
}

fn check_passed(result: &DestinationTest) -> Result<(), ToolError> {
    match result.ok {
        true => Ok(()),
        false => Err(ToolError::Failed(format!("the test failed: {}", printable(&result.message)))),
    }
}

fn state(destination: &Destination) -> &'static str {
    if destination.paused { "paused" } else { "active" }
}

fn destination_row(destination: &Destination) -> Vec<String> {
    let Destination { rate_limit, rate_period, concurrency, .. } = *destination;
    row![
        destination.name,
        state(destination),
        destination.url,
        optional((rate_limit > 0).then(|| format!("{rate_limit}/{rate_period}"))),
        optional((concurrency > 0).then_some(concurrency)),
        destination.secret_count,
        destination.header_names.join(" "),
    ]
}

//! `boomtool destination`: put, get, list, pause, resume, delete.

use serde_json::json;

use super::args::destination::{DestinationCommand, DestinationName};
use super::display::{due_text, key_value_table, non_zero, or_dash};
use super::output::{merged, note};
use super::{Context, ToolError};
use boomerang_client::{Client, ClientError};
use boomerang_core::time_format::format_duration;
use boomerang_model::destinations as model;
use boomerang_wire::proto::{self, Destination};

const TITLES: [&str; 7] =
    ["DESTINATION", "STATE", "URL", "RATE LIMIT", "CONCURRENCY", "SECRETS", "HEADERS"];

pub(super) async fn run(command: DestinationCommand, context: &Context) -> Result<(), ToolError> {
    if let DestinationCommand::Delete { destination, yes: false } = &command {
        let name = &destination.name;
        context.confirm("delete", &format!("the tasks that use destination '{name}' will fail"))?;
    }
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        DestinationCommand::Put(args) => {
            let request = args.into_request()?;
            let dry_run = request.dry_run;
            let proto::PutDestinationResponse { destination, created, changed_fields, .. } =
                client.call(request).await?;
            let destination = destination.ok_or_else(no_destination)?;
            let result = match (created, changed_fields.is_empty()) {
                (true, _) => "created",
                (false, false) => "updated",
                (false, true) => "unchanged",
            };
            let text = format!("{}  {result}  {}", destination.name, changed_fields.join(", "));
            let extra = json!({ "result": result, "changed_fields": changed_fields });
            output.line(|| text.trim_end().to_owned(), || merged(object(&destination), extra))?;
            if dry_run {
                note("dry run: nothing was changed");
            }
        }
        DestinationCommand::Get(DestinationName { name }) => {
            let destination = get(&client, &name).await?;
            output.line(|| details(&destination), || object(&destination))?;
        }
        DestinationCommand::List => {
            let response = client.call(proto::ListDestinationsRequest::default()).await?;
            output.rows(&TITLES, &response.destinations, row, object)?;
        }
        DestinationCommand::Pause(DestinationName { name }) => {
            pause(&client, name, true, context).await?
        }
        DestinationCommand::Resume(DestinationName { name }) => {
            pause(&client, name, false, context).await?
        }
        DestinationCommand::Delete { destination: DestinationName { name }, .. } => {
            client.call(proto::DeleteDestinationRequest { name: name.clone() }).await?;
            output.line(
                || format!("{name}  deleted"),
                || json!({ "name": name, "result": "deleted" }),
            )?;
        }
    }
    context.release(client).await;
    Ok(())
}

pub(super) async fn get(client: &Client, name: &str) -> Result<Destination, ClientError> {
    let request = proto::ListDestinationsRequest { name: name.to_owned() };
    client.call(request).await?.destinations.pop().ok_or_else(no_destination)
}

async fn pause(
    client: &Client,
    name: String,
    paused: bool,
    context: &Context,
) -> Result<(), ToolError> {
    let response = client.call(proto::PauseDestinationRequest { name, paused }).await?;
    let destination = response.destination.ok_or_else(no_destination)?;
    context
        .output
        .line(|| format!("{}  {}", destination.name, state(&destination)), || object(&destination))
}

fn no_destination() -> ClientError {
    ClientError::Protocol("the response has no destination".into())
}

fn state(destination: &Destination) -> &'static str {
    if destination.paused { "paused" } else { "active" }
}

fn row(destination: &Destination) -> Vec<String> {
    let model::Destination { name, url, rate_limit, rate_period, concurrency, .. } =
        object(destination);
    vec![
        name,
        state(destination).to_owned(),
        url,
        match rate_limit {
            0 => "-".to_owned(),
            limit => format!("{limit}/{}", format_duration(rate_period.0)),
        },
        non_zero(concurrency.into()).map_or("-".into(), |limit| limit.to_string()),
        destination.secret_count.to_string(),
        or_dash(&destination.header_names.join(" ")),
    ]
}

fn details(destination: &Destination) -> String {
    let names = ["destination", "state", "url", "rate limit", "concurrency", "secrets", "headers"];
    let settings = destination.settings.clone().unwrap_or_default();
    let mut rows: Vec<_> = names.into_iter().zip(row(destination)).collect();
    rows.extend([
        ("broker credentials", or_dash(&destination.credential_names.join(" "))),
        ("method", or_dash(&settings.method)),
        ("timeout", non_zero(settings.timeout_ms).map_or("-".into(), format_duration)),
        ("allowed clients", or_dash(&settings.allowed_clients.join(" "))),
        ("updated", due_text(destination.updated_ms)),
    ]);
    key_value_table(rows)
}

fn object(destination: &Destination) -> model::Destination {
    destination.clone().into()
}

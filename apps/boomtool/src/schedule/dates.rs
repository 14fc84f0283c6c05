//! `boomtool schedule dates`: put, list, get, delete.

use serde_json::json;

use crate::args::schedule::DatesCommand;
use crate::display::or_dash;
use crate::{Context, ToolError};
use boomerang_model as model;
use boomerang_wire::proto::{self, DateList};

const TITLES: [&str; 4] = ["LIST", "DATES", "LAST", "NOTE"];

pub(super) async fn run(command: DatesCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        DatesCommand::Put { name, mut dates, file, note } => {
            if let Some(path) = file {
                for line in String::from_utf8_lossy(&context.read_input(&path)?).lines() {
                    dates.extend(
                        line.split('#').take(1).flat_map(str::split_whitespace).map(str::to_owned),
                    );
                }
            }
            let response = client
                .call(proto::PutDateListRequest { name, dates, note: note.unwrap_or_default() })
                .await?;
            output.rows(&TITLES, response.list.as_slice(), row, object)?;
        }
        DatesCommand::List => {
            let mut request = proto::ListDateListsRequest::default();
            loop {
                let page = client.call(request.clone()).await?;
                output.page(&TITLES, request.next_token.is_empty(), &page.lists, row, object)?;
                if page.next_token.is_empty() {
                    break;
                }
                request.next_token = page.next_token;
            }
        }
        DatesCommand::Get { name } => {
            for list in
                client.call(proto::ListDateListsRequest { name, ..Default::default() }).await?.lists
            {
                output.line(|| list.dates.join("\n"), || object(&list))?;
            }
        }
        DatesCommand::Delete { name } => {
            client.call(proto::DeleteDateListRequest { name: name.clone() }).await?;
            output.line(
                || format!("{name}  deleted"),
                || json!({ "name": name, "result": "deleted" }),
            )?;
        }
    }
    context.release(client).await;
    Ok(())
}

fn row(list: &DateList) -> Vec<String> {
    let last = list.dates.last().map_or("-", String::as_str);
    vec![list.name.clone(), list.dates.len().to_string(), last.to_owned(), or_dash(&list.note)]
}

fn object(list: &DateList) -> model::schedules::date_lists::DateList {
    list.clone().into()
}

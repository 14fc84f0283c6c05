//! `boomtool schedule dates`: put, list, get, delete.

use crate::args::schedule::DatesCommand;
use crate::display::{optional, row};
use crate::{Context, ToolError};
use boomerang_client::api::{DateList, NewDateList};

const TITLES: &[&str] = &["LIST", "DATES", "LAST", "NOTE"];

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
            let list = client.put_date_list(&name, NewDateList { dates, note }).await?;
            output.rows(TITLES, &[list], list_row)
        }
        DatesCommand::List => output.rows(TITLES, &client.list_date_lists().all().await?, list_row),
        DatesCommand::Get { name } => {
            let list = client.get_date_list(&name).await?;
            output.print(list.dates.join("\n"), list)
        }
        DatesCommand::Delete { name } => {
            client.delete_date_list(&name).await?;
            output.done("name", &name, "deleted")
        }
    }
}

fn list_row(list: &DateList) -> Vec<String> {
    row![list.name, list.dates.len(), optional(list.dates.last()), list.note]
}

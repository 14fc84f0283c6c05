//! `boomtool tz`: status, update, changes.

use std::path::Path;

use super::args::tz::TzCommand;
use super::output::note;
use super::show::{due_text, or_dash, pairs};
use super::{Context, ToolError};
use boomerang_model::schedules::zones as model;
use boomerang_task::Invalid;
use boomerang_wire::proto::{self, ZoneChange};

pub(super) async fn run(command: TzCommand, context: &Context) -> Result<(), ToolError> {
    let (client, output) = (context.connect().await?, &context.output);
    match command {
        TzCommand::Status => {
            let status = client.call(proto::ZoneStatusRequest {}).await?;
            let text = pairs(vec![
                ("version", or_dash(&status.version)),
                ("revision", status.revision.to_string()),
                ("updated", due_text(status.updated_ms)),
                ("zones", status.zones.len().to_string()),
                ("last changed", format!("{} zones", status.changed_zones.len())),
                ("node's release", status.bundled_version.clone()),
            ]);
            output.line(|| text, || model::Zones::from(status))?;
        }
        TzCommand::Update { from, dry_run } => {
            let (version, zones) = from.as_deref().map(read_zones).transpose()?.unwrap_or_default();
            let proto::UpdateZonesResponse { version, revision, changed_zones, .. } =
                client.call(proto::UpdateZonesRequest { zones, version, dry_run }).await?;
            let verb = if dry_run { "would change" } else { "changed" };
            let text = format!("{version}: {} zones {verb}\n{}", changed_zones.len(), changed_zones.join("\n"));
            let object = model::ZonesUpdated { version, revision, changed_zones: changed_zones.clone() };
            output.line(|| text.trim_end().to_owned(), || object)?;
            if !dry_run && !changed_zones.is_empty() {
                note("schedules are being computed anew: 'boomtool tz changes' lists those that have moved");
            }
        }
        TzCommand::Changes => {
            let mut request = proto::ListZoneChangesRequest::default();
            loop {
                let page = client.call(request.clone()).await?;
                let titles = ["TASK", "CLIENT", "NAME", "ZONE", "WAS DUE", "IS DUE"];
                let object = |change: &ZoneChange| model::ZoneChange::from(change.clone());
                output.page(&titles, request.next_token.is_empty(), &page.changes, change_row, object)?;
                if page.next_token.is_empty() {
                    break;
                }
                request.next_token = page.next_token;
            }
        }
    }
    context.hang_up(client).await;
    Ok(())
}

/// The version in a folder's `tzdata.zi`, and the zones and links that it names.
fn read_zones(folder: &Path) -> Result<(String, Vec<proto::ZoneData>), ToolError> {
    let read = |name: &str| {
        let path = folder.join(name);
        std::fs::read(&path).map_err(|source| ToolError::file(&path, source))
    };
    let (mut version, mut zones) = (String::new(), Vec::new());
    for line in String::from_utf8_lossy(&read("tzdata.zi")?).lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["#", "version", found] => version = found.to_owned(),
            // Some systems keep the old names in a package of their own.
            ["Z", name, ..] | ["L", _, name] if folder.join(name).exists() => {
                zones.push(proto::ZoneData { name: name.to_owned(), tzif: read(name)?.into() });
            }
            _ => {}
        }
    }
    if version.is_empty() || zones.is_empty() {
        return Err(Invalid::new("--from: its tzdata.zi names no version, or no zone that is in the folder").into());
    }
    Ok((version, zones))
}

fn change_row(change: &ZoneChange) -> Vec<String> {
    let texts = [&change.task_id, &change.client_id, &change.name, &change.zone].map(|text| or_dash(text));
    texts.into_iter().chain([change.old_due_ms, change.new_due_ms].map(due_text)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_gives_the_zones_and_links_of_its_index() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        write("tzdata.zi", "# version 2031a\nR x 1916 o\nZ One 0 - X\nL One Two\nL One Absent\n");
        assert!(read_zones(folder.path()).is_err(), "no zones would mean those of the node");
        for name in ["One", "Two", "localtime"] {
            write(name, "TZif");
        }
        let (version, zones) = read_zones(folder.path()).unwrap();
        assert_eq!(version, "2031a");
        assert_eq!(zones.iter().map(|zone| zone.name.as_str()).collect::<Vec<_>>(), ["One", "Two"]);
    }
}

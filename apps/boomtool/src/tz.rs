//! `boomtool tz`: status, update.

use std::path::Path;

use super::args::tz::TzCommand;
use super::display::{due_text, key_value_table, or_dash};
use super::output::note;
use super::{Context, ToolError};
use boomerang_core::Invalid;
use boomerang_model as model;
use boomerang_wire::proto;

pub(super) async fn run(command: TzCommand, context: &Context) -> Result<(), ToolError> {
    let client = context.connect().await?;
    let output = &context.output;
    match command {
        TzCommand::Status => {
            let status = client.call(proto::GetZonesRequest {}).await?;
            let text = key_value_table(vec![
                ("version", or_dash(&status.version)),
                ("revision", status.revision.to_string()),
                ("updated", due_text(status.updated_ms)),
                ("zones", status.zones.len().to_string()),
                ("last changed", format!("{} zones", status.changed_zones.len())),
                ("bundled version", status.bundled_version.clone()),
            ]);
            output.print(text, model::Zones::from(status))?;
        }
        TzCommand::Update { from, dry_run } => {
            let (version, zones) = from.as_deref().map(read_zones).transpose()?.unwrap_or_default();
            let proto::UpdateZonesResponse { version, revision, changed_zones, .. } =
                client.call(proto::UpdateZonesRequest { zones, version, dry_run }).await?;
            let verb = if dry_run { "would change" } else { "changed" };
            let text = format!(
                "{version}: {} zones {verb}\n{}",
                changed_zones.len(),
                changed_zones.join("\n")
            );
            let object =
                model::ZonesUpdated { version, revision, changed_zones: changed_zones.clone() };
            output.print(text.trim_end().to_owned(), object)?;
            if !dry_run && !changed_zones.is_empty() {
                note("the schedules in these zones are being recomputed");
            }
        }
    }
    Ok(())
}

/// Reads the version from `tzdata.zi` in `dir`, and the compiled file of each zone and link listed
/// there.
fn read_zones(dir: &Path) -> Result<(String, Vec<proto::ZoneData>), ToolError> {
    let read = |name: &str| {
        let path = dir.join(name);
        std::fs::read(&path).map_err(|source| ToolError::file(&path, source))
    };
    let mut version = String::new();
    let mut zones = Vec::new();
    for line in String::from_utf8_lossy(&read("tzdata.zi")?).lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["#", "version", value] => version = value.to_owned(),
            // `Z` defines a zone, and `L` a link to one.
            // Skip missing files: some systems ship legacy zone names in a separate package.
            ["Z", name, ..] | ["L", _, name] if dir.join(name).exists() => {
                zones.push(proto::ZoneData { name: name.to_owned(), tzif: read(name)?.into() });
            }
            _ => {}
        }
    }
    if version.is_empty() || zones.is_empty() {
        return Err(Invalid::new(
            "--from",
            "tzdata.zi has no version, or none of its zones are in the directory",
        )
        .into());
    }
    Ok((version, zones))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_zones_and_links_listed_in_index() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("tzdata.zi", "# version 2031a\nR x 1916 o\nZ One 0 - X\nL One Two\nL One Absent\n");
        assert!(
            read_zones(dir.path()).is_err(),
            "finding no zones should fail: an empty list would select the node's bundled zones"
        );
        for name in ["One", "Two", "localtime"] {
            write(name, "TZif");
        }
        let (version, zones) = read_zones(dir.path()).unwrap();
        assert_eq!(version, "2031a");
        assert_eq!(zones.iter().map(|zone| zone.name.as_str()).collect::<Vec<_>>(), ["One", "Two"]);
    }
}

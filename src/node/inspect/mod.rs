//! `boomerang inspect`: reads the data directory of a stopped node. It never writes, and it never
//! prints passwords, secret keys or their hashes.

mod data_dir;
mod line;
mod summary;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::PathBuf;

use boomerang_core::{GroupId, SHARDS_MAX};
use boomerang_schema::StoreError;
use boomerang_schema::keys::Key;
use boomerang_store::Store;
use boomerang_store::StorePart;
use boomerang_store::data_dir::DataDirError;
use data_dir::OfflineDataDir;
use line::Line;
use serde::Serialize;
use summary::Summary;

/// In the order in which they are printed.
const PARTS: [StorePart; 2] = [StorePart::State, StorePart::Log];

/// Options of `boomerang inspect`.
#[derive(Debug, Clone, clap::Args)]
pub struct InspectOptions {
    /// Data directory of a stopped node (the value of its --data-dir)
    data_dir: PathBuf,
    /// Show one shard in detail: its number, or 'system'
    #[arg(long, value_name = "SHARD")]
    shard: Option<GroupId>,
    /// Print every row in storage order, one per line, instead of the summary
    #[arg(long)]
    rows: bool,
    /// Print JSON instead of text: one object for the summary, or one object per line for rows
    #[arg(long)]
    json: bool,
}

/// A failure to inspect a data directory, or corruption found in it.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    #[error(
        "a node is running on {path}{holder}; stop it first (SIGTERM), or query the running node \
         with boomtool cluster shards, boomtool task get or /metrics"
    )]
    Running { path: String, holder: String },
    #[error("cannot read {path}: {source}")]
    Unreadable { path: String, source: io::Error },
    #[error("{path} is empty: no node was ever started on it")]
    Empty { path: String },
    #[error("{path} is not a data directory: it has no boomerang.json{hint}")]
    NotADataDir { path: String, hint: String },
    #[error(
        "{path} has no database: the node's first start was interrupted before anything was stored"
    )]
    NoDatabase { path: String },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("shard {group} not found in {path}; it contains {available}")]
    GroupNotFound { group: GroupId, path: String, available: String },
    #[error(
        "{count} {} corrupt or missing; --rows marks unreadable rows with '?' and the reason",
        if *count == 1 { "row is" } else { "rows are" }
    )]
    Corrupt { count: u64 },
    #[error("cannot write output: {0}")]
    Output(#[from] io::Error),
}

/// Runs `boomerang inspect` and writes the output to `out`. If rows are corrupt or missing, writes
/// the complete output first and then returns [`InspectError::Corrupt`].
pub fn inspect(options: &InspectOptions, out: &mut dyn Write) -> Result<(), InspectError> {
    let dir = OfflineDataDir::open(&options.data_dir)?;
    if let Some(group) = options.shard {
        check_group_exists(&dir, group)?;
    }
    let print = if options.rows { print_rows } else { print_summary };
    let result = print(&dir, options, out).and_then(|count| Ok(out.flush().map(|()| count)?));
    match result {
        Ok(0) => Ok(()),
        Ok(count) => Err(InspectError::Corrupt { count }),
        // A reader that closes the pipe early, such as `head`, is not an error.
        Err(InspectError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the number of corrupt or missing rows.
fn print_summary(
    dir: &OfflineDataDir,
    options: &InspectOptions,
    out: &mut dyn Write,
) -> Result<u64, InspectError> {
    let summary = Summary::scan(dir, options.shard)?;
    match options.json {
        true => write_json(&summary, out)?,
        false => summary.write(options.shard.is_some(), out)?,
    }
    Ok(summary.corrupt_rows)
}

/// Returns the number of corrupt rows.
fn print_rows(
    dir: &OfflineDataDir,
    options: &InspectOptions,
    out: &mut dyn Write,
) -> Result<u64, InspectError> {
    let mut corrupt_rows = 0;
    for_each_row(&dir.store, options.shard, |part, key, value| {
        let line = Line::new(part, key, value);
        corrupt_rows += u64::from(line.is_corrupt());
        if options.json { write_json(&line, out) } else { writeln!(out, "{line}") }
    })?;
    Ok(corrupt_rows)
}

fn write_json(value: &impl Serialize, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "{}", serde_json::to_string(value)?)
}

/// Calls `visit` for every row, or for the rows of `group` if given, in key order.
fn for_each_row(
    store: &Store,
    group: Option<GroupId>,
    mut visit: impl FnMut(StorePart, &[u8], &[u8]) -> io::Result<()>,
) -> Result<(), InspectError> {
    let (from, until) = group.map(Key::group_range).unzip();
    let from = from.unwrap_or_default();
    for part in PARTS {
        let mut rows = store.pin(part, &from, until.as_ref());
        while let Some((key, value)) = rows.next()? {
            visit(part, key, value)?;
        }
    }
    Ok(())
}

fn check_group_exists(dir: &OfflineDataDir, group: GroupId) -> Result<(), InspectError> {
    let (_, until) = Key::group_range(GroupId(SHARDS_MAX));
    let mut groups = BTreeSet::new();
    for part in PARTS {
        // Seek from one group to the next without reading the rows in between.
        let mut from = Key::first();
        while from < until
            && let Some((&[high, low, ..], _)) = dir.store.pin(part, &from, Some(&until)).next()?
        {
            let found = GroupId(u16::from_be_bytes([high, low]));
            groups.insert(found);
            from = Key::group_range(found).1;
        }
    }
    if groups.contains(&group) {
        return Ok(());
    }
    let names: Vec<String> = groups.iter().map(GroupId::to_string).collect();
    let available = match &names[..] {
        [] => "no shards".to_owned(),
        [one] => format!("shard {one}"),
        several => format!("shards {}", several.join(", ")),
    };
    Err(InspectError::GroupNotFound { group, path: dir.path.display().to_string(), available })
}

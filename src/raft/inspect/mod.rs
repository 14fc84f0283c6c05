//! Read-only inspection of stored data, for operators and for comparing replicas.
//!
//! This module decodes every kind of row, including those whose types are defined in `raft` and
//! `shard`, so it cannot live in a lower crate. It never writes, and it never prints passwords,
//! secret keys or their hashes.
//!
//! - [`rows`] decodes each row and formats it as a line of text.
//! - [`mod@digest`] hashes a group's state so that replicas can be compared.
//! - `data_dir` opens the data directory of a stopped node.
//! - `summary` summarizes a data directory.
//! - `task` finds the rows and log entries of one task.
//!
//! [`inspect`] combines them to implement `boomerang inspect`.

mod calendar;
mod data_dir;
pub mod digest;
mod jobs;
pub mod rows;
mod summary;
mod task;
#[cfg(test)]
mod tests;
mod workflows;

use std::io::{self, Write};
use std::path::PathBuf;

use boomerang_core::{GroupId, TaskId};
use boomerang_schema::StoreError;
use boomerang_store::data_dir::DataDirError;
use data_dir::OfflineDataDir;
pub use digest::{Digest, DigestRange, RangeDigest, digest, digest_range};
pub use rows::dump;
use rows::{Line, for_each_line};
use summary::Summary;

/// Options of `boomerang inspect`.
#[derive(Debug, Clone, clap::Args)]
pub struct InspectOptions {
    /// Data directory of a stopped node (the value of its --data-dir)
    data_dir: PathBuf,
    /// Show one shard in detail: its number, or 'system'
    #[arg(long, value_name = "SHARD")]
    shard: Option<GroupId>,
    /// Print every row in storage order, one per line, instead of the summary
    #[arg(long, conflicts_with = "task")]
    rows: bool,
    /// Print every row and retained Raft log entry that refers to this task
    #[arg(long, value_name = "ID", conflicts_with = "shard")]
    task: Option<TaskId>,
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
    #[error("task {id}: {reason}")]
    TaskNotFound { id: TaskId, reason: String },
    #[error("{count} {} corrupt or missing; {hint}", if *count == 1 { "row is" } else { "rows are" })]
    Corrupt { count: u64, hint: &'static str },
    #[error("cannot write output: {0}")]
    Output(#[from] io::Error),
}

/// Runs `boomerang inspect` and writes the output to `out`. If rows are corrupt or missing, writes
/// the complete output first and then returns [`InspectError::Corrupt`].
pub fn inspect(options: &InspectOptions, out: &mut dyn Write) -> Result<(), InspectError> {
    let dir = OfflineDataDir::open(&options.data_dir)?;
    let result = match options.task {
        Some(id) => {
            task::print_task(&dir, id, &mut LineWriter { out, json: options.json, corrupt_rows: 0 })
        }
        None if options.rows => print_rows(
            &dir,
            options.shard,
            &mut LineWriter { out, json: options.json, corrupt_rows: 0 },
        ),
        None => print_summary(&dir, options, out),
    };
    // A reader that closes the pipe early, such as `head`, is not an error.
    match result {
        Err(InspectError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        result => result,
    }
}

fn print_summary(
    dir: &OfflineDataDir,
    options: &InspectOptions,
    out: &mut dyn Write,
) -> Result<(), InspectError> {
    let summary = Summary::scan(dir, options.shard)?;
    if options.json {
        let json = serde_json::to_string(&summary).map_err(io::Error::other)?;
        writeln!(out, "{json}")?;
    } else {
        summary.write(options.shard.is_some(), out)?;
    }
    out.flush()?;
    match summary.corrupt_rows {
        0 => Ok(()),
        count => Err(InspectError::Corrupt {
            count,
            hint: "use --rows to list unreadable rows, marked with '?' and the reason",
        }),
    }
}

fn print_rows(
    dir: &OfflineDataDir,
    group: Option<GroupId>,
    lines: &mut LineWriter<'_>,
) -> Result<(), InspectError> {
    let mut has_rows = false;
    for_each_line(&dir.store, group, |line| {
        has_rows = true;
        lines.write(line)
    })?;
    match group {
        Some(group) if !has_rows => Err(summary::group_not_found(dir, group)?),
        _ => lines.finish(),
    }
}

/// Writes rows as text or JSON and counts the corrupt ones.
struct LineWriter<'a> {
    out: &'a mut dyn Write,
    json: bool,
    corrupt_rows: u64,
}

impl LineWriter<'_> {
    fn write(&mut self, line: &Line) -> Result<(), InspectError> {
        self.corrupt_rows += u64::from(line.value.is_err());
        if self.json {
            let json = serde_json::to_string(line).map_err(io::Error::other)?;
            writeln!(self.out, "{json}")?;
        } else {
            writeln!(self.out, "{line}")?;
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<(), InspectError> {
        self.out.flush()?;
        match self.corrupt_rows {
            0 => Ok(()),
            count => Err(InspectError::Corrupt {
                count,
                hint: "they are marked with '?' and the reason",
            }),
        }
    }
}

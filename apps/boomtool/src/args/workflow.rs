//! Arguments of `boomtool workflow`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};

use super::delivery::parse_secret;
use super::item::TraceArgs;
use boomerang_core::Secret;

#[derive(Debug, Subcommand)]
pub enum WorkflowCommand {
    /// Store a workflow definition from a YAML or JSON file
    ///
    /// The definition is checked for cycles, invalid references, type errors and size. If it
    /// differs from the latest version, it is stored as a new version. Existing runs keep the
    /// version they started with.
    #[command(after_help = "\
A minimal definition (see docs/guides/workflows.md for more):
steps:
- \
                            {id: price, callback: 'https://shop.example/price', payload: \
                            '{{input}}'}
- {id: bill, after: [price], queue: billing, handler: bill, payload: '{{steps.price.output}}'}

Examples:
  boomtool workflow apply ship.yaml
  boomtool workflow apply draft.json --name ship --dry-run")]
    Apply(Apply),
    /// List workflows with their latest versions
    #[command(after_help = "\
Examples:
  boomtool workflow list")]
    List,
    /// Print a workflow definition as JSON
    #[command(after_help = "\
Examples:
  boomtool workflow get ship@2 > ship.json")]
    Get {
        /// Workflow name and version [default version: latest]
        #[arg(value_name = "NAME[@VERSION]", value_parser = parse_workflow_ref)]
        workflow: WorkflowRef,
    },
    /// Delete all versions of a workflow; existing runs continue
    #[command(after_help = "\
Examples:
  boomtool workflow delete ship --yes")]
    Delete {
        /// Workflow name
        name: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
    /// Publish an event, starting every workflow that lists it under 'events'
    #[command(after_help = "\
Examples:
  boomtool workflow event order.placed --input '{\"order\": 17}'")]
    Event {
        /// Event name
        event: String,
        #[command(flatten)]
        input: InputArgs,
        /// Makes the command safe to repeat: a repeat returns the original runs
        #[arg(long, value_name = "KEY")]
        idempotency_key: Option<String>,
        #[command(flatten)]
        trace: TraceArgs,
    },
    /// Print the step dependency graph
    #[command(after_help = "\
Examples:
  boomtool workflow graph ship --format mermaid
  boomtool workflow graph ship@2 --format dot | dot -Tsvg > ship.svg")]
    Graph {
        /// Workflow name and version [default version: latest]
        #[arg(value_name = "NAME[@VERSION]", value_parser = parse_workflow_ref)]
        workflow: WorkflowRef,
        /// Graph format
        #[arg(long, default_value = "text")]
        format: GraphFormat,
    },
}

/// Arguments of `workflow apply`.
#[derive(Debug, Args)]
pub struct Apply {
    /// Definition file; '-' is standard input
    pub file: PathBuf,
    /// Workflow name [default: 'name' in the definition, else the file name without its extension]
    #[arg(long)]
    pub name: Option<String>,
    /// Secret for signing the callbacks marked 'signed: true'. '${VARIABLE}' reads it from the
    /// environment, and @FILE from a file
    #[arg(long, value_name = "TEXT", value_parser = parse_secret)]
    pub secret: Option<Secret>,
    /// Validate the definition without storing it
    #[arg(long)]
    pub dry_run: bool,
}

/// The input of a run.
#[derive(Debug, Args)]
pub struct InputArgs {
    /// Input of the run; '-' reads it from standard input [default: {}]
    #[arg(long, value_name = "JSON")]
    pub input: Option<String>,
    /// Read the input from a file
    #[arg(long, conflicts_with = "input")]
    pub file: Option<PathBuf>,
}

/// The values of `--format`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum GraphFormat {
    /// A table, in dependency order
    Text,
    /// Mermaid diagram, for Markdown pages
    Mermaid,
    /// Graphviz DOT
    Dot,
}

/// A workflow name with a version.
#[derive(Debug, Clone)]
pub struct WorkflowRef {
    pub name: String,
    /// `None` selects the latest version.
    pub version: Option<u32>,
}

pub(super) fn parse_workflow_ref(text: &str) -> Result<WorkflowRef, String> {
    let (name, version) = text.split_once('@').unwrap_or((text, "0"));
    let version: u32 = version
        .parse()
        .map_err(|_| format!("'{version}' is not a version number; use a value like {name}@2"))?;
    Ok(WorkflowRef { name: name.to_owned(), version: (version > 0).then_some(version) })
}

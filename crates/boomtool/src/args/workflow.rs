//! Arguments of `boomtool workflow`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum, value_parser};

use super::parse_timeout;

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
    /// Start a run and print its ID
    #[command(after_help = "\
Examples:
  boomtool workflow run ship --input '{\"order\": 17}' --idempotency-key order-17
  boomtool workflow run ship@2 --file order.json --watch")]
    Run {
        /// Workflow name and version [default version: latest]
        #[arg(value_name = "NAME[@VERSION]", value_parser = parse_workflow_ref)]
        workflow: WorkflowRef,
        #[command(flatten)]
        start: Start,
        /// Follow the run, like 'workflow status --watch'
        #[arg(long)]
        watch: bool,
    },
    /// Publish an event, starting every workflow that lists it under 'events'
    #[command(after_help = "\
Examples:
  boomtool workflow event order.placed --input '{\"order\": 17}'")]
    Event {
        /// Event name
        event: String,
        #[command(flatten)]
        start: Start,
    },
    /// List runs, newest first
    #[command(after_help = "\
Examples:
  boomtool workflow runs ship --state failed")]
    Runs {
        /// Only runs of this workflow
        name: Option<String>,
        /// Only runs in this state
        #[arg(long, value_parser = ["queued", "running", "paused", "succeeded", "failed", "cancelled"])]
        state: Option<String>,
        /// Maximum number of runs to show
        #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
        limit: u32,
    },
    /// Show a run, with each step's state and why it is in that state
    ///
    /// --watch polls until the run ends. On a terminal the output is redrawn; otherwise a line is
    /// printed for each observed change. The exit code is then 0 only if the run succeeded. Ctrl-C
    /// leaves the run running.
    #[command(after_help = "\
Examples:
  boomtool workflow status 0190b2c4-... --watch
  boomtool workflow status 0190b2c4-... --json | jq .output")]
    Status {
        /// Run ID, as printed by 'workflow run'
        run: String,
        /// Poll at this interval until the run ends [default: 1s]
        #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1s", value_parser = parse_timeout)]
        watch: Option<Duration>,
        /// Show the output of each step. With --json, add the steps as step_details
        #[arg(long, conflicts_with = "watch")]
        outputs: bool,
    },
    /// Show a run's history, with the time and client of each event
    #[command(after_help = "\
Examples:
  boomtool workflow history 0190b2c4-...")]
    History {
        /// Run ID
        run: String,
    },
    /// Print the step dependency graph; for a run, include each step's state
    #[command(after_help = "\
Examples:
  boomtool workflow graph ship --format mermaid
  boomtool workflow graph 0190b2c4-... --format dot | dot -Tsvg > run.svg")]
    Graph {
        /// Workflow name or run ID
        #[arg(value_name = "NAME[@VERSION]|RUN", value_parser = parse_workflow_ref)]
        target: WorkflowRef,
        /// Graph format
        #[arg(long, default_value = "text")]
        format: GraphFormat,
    },
    #[command(flatten)]
    RunControl(RunControl),
}

/// Commands that change a run.
#[derive(Debug, Subcommand)]
pub enum RunControl {
    /// Cancel a run or one of its steps
    ///
    /// The output lists the steps that had not started and never will, and the steps that may be in
    /// flight, which may have reached their receiver or worker. The workflow's 'finally' (cleanup)
    /// step still runs.
    #[command(after_help = "\
Examples:
  boomtool workflow cancel 0190b2c4-... --reason 'the order was withdrawn'")]
    Cancel {
        /// Run ID
        run: String,
        /// Cancel only this step and its child steps
        #[arg(long)]
        step: Option<String>,
        /// Reason for the cancellation, stored with the run
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Pause a run: running steps continue, but no new steps start
    #[command(after_help = "\
Examples:
  boomtool workflow pause 0190b2c4-...")]
    Pause {
        /// Run ID
        run: String,
    },
    /// Resume a paused run
    #[command(after_help = "\
Examples:
  boomtool workflow resume 0190b2c4-...")]
    Resume {
        /// Run ID
        run: String,
    },
    /// Retry the failed and cancelled steps of a finished run
    #[command(after_help = "\
Examples:
  boomtool workflow retry 0190b2c4-...
  boomtool workflow retry 0190b2c4-... --from price")]
    Retry {
        /// Run ID
        run: String,
        /// Also rerun this step and all steps after it, even if they succeeded
        #[arg(long, alias = "step", value_name = "STEP")]
        from: Option<String>,
    },
    /// Send a signal to a run; it is buffered until a step waits for it
    #[command(after_help = "\
Examples:
  boomtool workflow signal 0190b2c4-... collected '{\"by\": \"van 7\"}'")]
    Signal {
        /// Run ID
        run: String,
        /// Signal name
        signal: String,
        /// Signal payload; becomes the output of the step that waits for the signal
        #[arg(value_name = "JSON", default_value = "null")]
        payload: String,
    },
    /// Approve or reject a step that is waiting for approval
    #[command(after_help = "\
Examples:
  boomtool workflow approve 0190b2c4-... review
  boomtool workflow approve 0190b2c4-... review --reject --comment 'too expensive'")]
    Approve {
        /// Run ID
        run: String,
        /// Step ID
        step: String,
        /// Reject the step, which makes it fail
        #[arg(long)]
        reject: bool,
        /// Comment stored with the decision
        #[arg(long, value_name = "TEXT")]
        comment: Option<String>,
    },
    /// Complete a 'token' step, which waits for an external system to report a result
    #[command(after_help = "\
Examples:
  boomtool workflow complete \"$STEP_TOKEN\" '{\"paid\": true}'")]
    Complete {
        /// Token that identifies the step; an earlier step passes it to the external system
        step_token: String,
        /// Output of the step
        #[arg(value_name = "JSON", default_value = "null")]
        result: String,
        /// Fail the step with this reason instead
        #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        error: Option<String>,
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
    /// Secret for signing the callbacks marked 'signed: true'
    #[arg(long, value_name = "TEXT")]
    pub secret: Option<String>,
    /// Validate the definition without storing it
    #[arg(long)]
    pub dry_run: bool,
}

/// Flags for starting a run.
#[derive(Debug, Args)]
pub struct Start {
    /// Input of the run; '-' reads it from standard input [default: {}]
    #[arg(long, value_name = "JSON")]
    pub input: Option<String>,
    /// Read the input from a file
    #[arg(long, conflicts_with = "input")]
    pub file: Option<PathBuf>,
    /// Idempotency key: using it again returns the existing run
    #[arg(long, alias = "idempotency-key", value_name = "KEY")]
    pub idempotency_key: Option<String>,
    /// W3C traceparent value of the trace that the run belongs to [default: $TRACEPARENT]
    #[arg(long, value_name = "TEXT")]
    #[arg(hide_short_help = true)]
    pub traceparent: Option<String>,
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
    /// 0 selects the latest version.
    pub version: u64,
}

fn parse_workflow_ref(text: &str) -> Result<WorkflowRef, String> {
    let (name, version) = text.split_once('@').unwrap_or((text, "0"));
    let version = version
        .parse()
        .map_err(|_| format!("'{version}' is not a version number; use a value like {name}@2"))?;
    Ok(WorkflowRef { name: name.to_owned(), version })
}

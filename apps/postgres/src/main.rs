//! `boomerang postgres`: transactional enqueue from PostgreSQL, and history export to it.
//!
//! This is a separate program, so that a node cannot depend on PostgreSQL. It talks to the cluster
//! only through REST, and keeps all its state in the database, so it can be killed at any time.
//!
//! - `database`, `conninfo`, `tls`: the connection to PostgreSQL
//! - `api`: the connection to the cluster
//! - `service`: reconnection and metrics for the long-running commands
//! - `migrate`: the schema
//! - `relay`: transactional enqueue
//! - `export`: history export

mod api;
mod conninfo;
mod database;
mod error;
mod export;
mod migrate;
mod relay;
mod service;
mod tls;

use std::io::Write;
use std::process::ExitCode;

use boomerang_cli::HelpFiles;
use boomerang_log::{LogFormat, Logger};
use clap::{CommandFactory, Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::error::{Error, Result};

const PROGRAM: &str = "boomerang-postgres";
const LOG_FORMAT_VARIABLE: &str = "BOOMERANG_POSTGRES_LOG_FORMAT";

/// Enqueue work in PostgreSQL transactions, and export history to PostgreSQL
#[derive(Parser)]
#[command(name = PROGRAM, bin_name = "boomerang postgres", version)]
#[command(after_help = "Exit codes: 0 done or stopped by a signal; 1 failed; 2 invalid settings.")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Log filter, such as 'warn' or 'debug'
    #[arg(long, global = true, env = "BOOMERANG_POSTGRES_LOG", value_name = "FILTER")]
    #[arg(default_value = "info", hide_short_help = true, display_order = 100)]
    log: String,
    /// Format of everything that the program writes to stderr
    #[arg(long, global = true, env = LOG_FORMAT_VARIABLE, value_name = "FORMAT")]
    #[arg(value_enum, default_value = "text", hide_short_help = true, display_order = 100)]
    log_format: LogFormat,
}

#[derive(Subcommand)]
enum Command {
    Migrate(migrate::Flags),
    Relay(relay::Flags),
    Export(export::Flags),
    #[command(flatten)]
    HelpFiles(HelpFiles),
}

fn main() -> ExitCode {
    LogFormat::requested(LOG_FORMAT_VARIABLE).select();
    let cli = Cli::try_parse().unwrap_or_else(|error| boomerang_log::exit_with_usage(error));
    let Err(error) = start(cli) else { return ExitCode::SUCCESS };
    boomerang_log::fatal("error", &error.to_string());
    ExitCode::from(if matches!(error, Error::Invalid(_)) { 2 } else { 1 })
}

fn start(cli: Cli) -> Result<()> {
    cli.log_format.select();
    // At the debug level, tokio-postgres logs the parameters of queries, which include payloads.
    let filter = EnvFilter::try_new(format!("info,tokio_postgres=info,{}", cli.log))
        .map_err(|error| Error::Invalid(format!("--log: {error}")))?;
    let cannot_start = |error| Error::Fatal(format!("cannot start a thread: {error}"));
    let logger = Logger::install(filter, tracing::Level::INFO, |line| {
        let _ = std::io::stderr().write_all(line);
    })
    .map_err(cannot_start)?;
    let runtime = tokio::runtime::Runtime::new().map_err(cannot_start)?;
    let result = runtime.block_on(Box::pin(run(cli.command)));
    // Do not wait for a host name lookup.
    runtime.shutdown_background();
    logger.end_window();
    result
}

async fn run(command: Command) -> Result<()> {
    match command {
        Command::Migrate(flags) => migrate::run(flags).await,
        Command::Relay(flags) => relay::run(flags).await,
        Command::Export(flags) => until_signal(export::run(flags)).await,
        Command::HelpFiles(files) => files.write(Cli::command()).map_err(Error::Fatal),
    }
}

/// Drops `work` on SIGTERM or SIGINT. PostgreSQL then rolls back any open transaction.
async fn until_signal(work: impl Future<Output = Result<()>>) -> Result<()> {
    let listen = |kind| {
        signal(kind).map_err(|error| Error::Fatal(format!("cannot handle signals: {error}")))
    };
    let mut terminate = listen(SignalKind::terminate())?;
    let mut interrupt = listen(SignalKind::interrupt())?;
    tokio::select! {
        result = work => return result,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("stopped by a signal");
    Ok(())
}

fn print(text: &[u8]) -> Result<()> {
    match std::io::stdout().write_all(text) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(Error::Fatal(format!("cannot write to stdout: {error}")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_is_short_and_its_examples_parse() {
        let mut program = Cli::command().term_width(100);
        program.build();
        for command in program.get_subcommands_mut() {
            let help = command.render_help().to_string();
            assert!(help.lines().count() <= 50, "{help}");
            for example in help.lines().filter_map(|line| line.strip_prefix("  boomerang ")) {
                let words = example.split(" | ").next().unwrap().split_whitespace();
                assert!(Cli::try_parse_from(words).is_ok(), "cannot parse: {example}");
            }
        }
    }
}

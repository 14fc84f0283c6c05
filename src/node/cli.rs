//! The server's command line.
//!
//! Exit codes: 0 graceful shutdown, 1 failure, 2 usage error. A panic in a thread or task started
//! by `boomerang_base::critical` aborts the process, and a shutdown that hangs kills it.

use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use boomerang_base::budget::{Budgets, Resource};
use boomerang_base::certs::generate as certs;
use boomerang_base::flags::{InvalidFlag, invalid_flag};
use boomerang_base::threads::lower_priority;
use boomerang_cli::HelpFiles;
use boomerang_log::{LogFormat, Logger, exit_with_usage};
use boomerang_server::rest::panel::flags::EmbeddedFiles;
use boomerang_service::node::TestingOptions;
use boomerang_store::data_dir::Identity;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};
use futures::FutureExt;
use rustix::fs::Mode;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

use crate::command::{CommandError, INVALID, show, start_runtime};
use crate::config_check::{self, ConfigCommand};
use crate::doctor::{self, DoctorOptions};
use crate::inspect::{InspectOptions, inspect};
use crate::log_writer::LogWriter;
use crate::lost_quorum::{self, RecoverOptions};
use crate::repair::{Repair, restart_process};
use crate::restore::{self, RestoreOptions};
use crate::settings::{
    LOG_FORMAT_VARIABLE, LogFlags, NodeFlags, Settings, flags_in_file, innermost, setting_views,
};
use crate::shutdown::{Shutdown, stop_signal};
use crate::{Node, NodeError, file_limits, health_check, virtual_clock};

/// A durable, replicated scheduler for tasks, jobs and workflows.
#[derive(Parser)]
#[command(
    name = "boomerang",
    version,
    after_help = "\
Try it:
  boomerang dev
  boomtool listen --tcp 127.0.0.1:9000
  boomtool task create 'hello' --delay 3s --callback tcp://127.0.0.1:9000"
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    log: LogFlags,
    /// TOML config file; flags and BOOMERANG_* variables override it
    #[arg(long, global = true, value_name = "FILE", env = "BOOMERANG_CONFIG")]
    config: Option<PathBuf>,
}

#[derive(Subcommand)]
enum Command {
    /// Run a single development node; any client ID is accepted as an administrator
    Dev {
        #[command(flatten)]
        flags: NodeFlags,
        /// Let tests skip time with POST /v1/clock/advance. A new data directory starts at TIME
        /// (RFC 3339) or else now, and has one shard unless --shards is set
        #[arg(long, value_name = "TIME", require_equals = true, help_heading = "Testing")]
        #[arg(value_parser = virtual_clock::parse_start)]
        virtual_clock: Option<Option<u64>>,
        /// Allow listen addresses other than loopback, as in a container. Anyone who can connect
        /// is an administrator
        #[arg(long, help_heading = "Testing")]
        insecure_no_auth: bool,
        /// Make workers run a job's handler from the top after each step, which reveals side effects
        /// outside steps, and step names that change
        #[arg(long, help_heading = "Testing")]
        replay_steps: bool,
        /// Keep finished jobs, whatever the retention of their queue
        #[arg(long, help_heading = "Testing")]
        keep_jobs: bool,
    },
    /// Run a node
    #[command(after_help = "\
When ready, prints its addresses as one line of JSON. Logs go to stderr. SIGTERM stops it \
                            gracefully.

Examples:
  boomerang serve --data-dir /var/lib/boomerang
  boomerang serve --data-dir /var/lib/boomerang --tcp-addr 0.0.0.0:9973 \\
    --tls-cert cert.pem --tls-key key.pem")]
    Serve(NodeFlags),
    /// Work with a node's configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Check this machine, the certificates, etcd and the peers, and say how to fix each problem
    #[command(after_help = doctor::HELP)]
    Doctor(DoctorOptions),
    /// Create TLS certificates for nodes and clients, and the CAs that sign them
    #[command(after_help = "\
Creates ca.pem and ca.key, plus NAME.pem and NAME.key for each node, in PEM format. Existing files
are never overwritten. Give each node ca.pem and its own two files. Keep ca.key private: it is only
needed to add nodes with this command, and any certificate that it signs authenticates as a node.

Clients have a separate CA, clients-ca.pem and clients-ca.key. Pass clients-ca.pem to the nodes as
--tls-client-ca. A client certificate authenticates the registered client that it names.

Examples:
  boomerang certs --out certs --node node-1,10.0.0.1,node-1.internal --node node-2,10.0.0.2
  boomerang serve --data-dir /var/lib/boomerang --node-id 1 \\
    --etcd http://10.0.0.9:2379 --peer-addr 10.0.0.1:9975 \\
    --peer-cert certs/node-1.pem --peer-key certs/node-1.key --peer-ca certs/ca.pem
  boomerang certs --out certs --client orders
  boomtool --ca certs/ca.pem --cert certs/orders.pem --cert-key certs/orders.key task list")]
    Certs(certs::CertsOptions),
    /// Inspect the data directory of a stopped node without modifying it
    #[command(after_help = "\
Shows which node owns the directory, the state of each shard, and any corruption. APPLIED is the
last Raft log entry reflected in the stored state. TO APPLY counts the later entries, which the \
                            node
applies at startup; they are normal after a crash. Replicas that have applied the same entry show
the same digest with --shard N. Passwords, keys and callback secrets are never shown.

Exit codes: 0 everything is readable; 1 data is corrupt or missing, or there is nothing to show;
2 usage error.

Examples:
Summarize the directory:
  boomerang inspect /var/lib/boomerang
Show the log, members, vote, rows and digest of one shard:
  boomerang inspect /var/lib/boomerang --shard 3
Show the rows of one task:
  boomerang inspect /var/lib/boomerang --rows | grep 01a1fcdf-d301-7000-838b-2ee828ed8c5d
List the unreadable rows of a shard:
  boomerang inspect /var/lib/boomerang --rows --shard 3 | grep ' ? '
Print the digests, to compare with another node:
  boomerang inspect /var/lib/boomerang --json | jq '.groups[] | {shard, applied, digest}'")]
    Inspect(InspectOptions),
    /// Create the data directory of a new node from a backup
    #[command(after_help = "\
The restored node holds all shards. Run it alone, or start it with --etcd and add empty nodes to
form a new cluster. Delivery stays paused until you run 'boomtool cluster resume'. To replace one
node of a running cluster, do not restore it; start an empty node instead.

AWS_* variables configure S3. If a restore fails or is interrupted, run it again.

Examples:
  boomerang restore --from s3://backups/boomerang --data-dir /var/lib/boomerang
  boomerang restore --from /var/backups/boomerang/20300131T080000.000Z-9f2c41d7 \\
    --data-dir /var/lib/boomerang --cluster prod-2")]
    Restore(RestoreOptions),
    /// Rebuild a cluster that has lost its quorum from the surviving replicas
    #[command(after_help = "\
Start etcd and every node that still has its data. Then run this command with the flags or the
--config file of one of those nodes. It prints a plan with what may be lost, and asks before it
changes anything. Every node that is not running is removed, and can return only with an empty data
directory. If the command fails or is interrupted, run it again.

Exit codes: 0 recovered; 1 refused, not confirmed or failed; 2 usage error.

Examples:
  boomerang recover --config /etc/boomerang.toml
  boomerang recover --etcd http://etcd-1:2379 --yes \\
    --peer-cert certs/node-1.pem --peer-key certs/node-1.key --peer-ca certs/ca.pem")]
    Recover(RecoverOptions),
    /// Check that the node on this machine is ready; exit with code 1 and the reason if it is not
    #[command(after_help = "\
Requests /readyz from --http-addr, with or without TLS. Accepts the flags, variables and config file
of 'boomerang serve', and ignores the other settings.

Examples:
  boomerang health --config /etc/boomerang.toml")]
    Health(NodeFlags),
    /// Enqueue work in PostgreSQL transactions, and export history to PostgreSQL
    #[command(after_help = "Runs a separate program. See 'boomerang postgres --help'.")]
    Postgres {
        /// Arguments for boomerang-postgres
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Print the table of budgets and caches as JSON, for the documentation
    #[command(hide = true)]
    Budgets { memory_bytes: Vec<usize> },
    #[command(flatten)]
    HelpFiles(HelpFiles),
}

/// Default data directory of `boomerang dev`.
const DEV_DATA_DIR: &str = ".boomerang-dev";

const THREADS_MIN: usize = 4;

/// Runs the command given by the process arguments. `panel` holds the web panel's files by path.
pub fn main(panel: EmbeddedFiles) -> ExitCode {
    LogFormat::requested(LOG_FORMAT_VARIABLE).select();
    run_command(panel).unwrap_or_else(fail)
}

fn fail(error: CommandError) -> ExitCode {
    boomerang_log::fatal("error", &error.to_string());
    if error.is::<InvalidFlag>() { ExitCode::from(INVALID) } else { ExitCode::FAILURE }
}

fn run_command(panel: EmbeddedFiles) -> Result<ExitCode, CommandError> {
    // Bypass clap, which would take --help and the global flags for itself.
    if std::env::args_os().nth(1).is_some_and(|command| command == "postgres") {
        return Err(run_postgres().into());
    }
    let (cli, matches) = parse_with_config()?;
    let (logger, log) = start_logging(&cli.log)?;
    let run_node =
        |flags: NodeFlags, dev_mode, clock_start, testing| -> Result<ExitCode, CommandError> {
            boomerang_log::set_identity("node_id", flags.node_id);
            let mut settings = Settings::build(flags, dev_mode)?;
            for (_, address) in settings.listeners() {
                if dev_mode && !address.ip().is_loopback() {
                    tracing::warn!(%address, "anyone who connects is an administrator");
                }
            }
            settings.setting_views = setting_views(innermost(&matches));
            settings.server.rest.panel.files = panel;
            settings.testing = testing;
            if let Some(start_ms) = clock_start {
                virtual_clock::enable(&mut settings, start_ms)?;
            }
            run_until_stopped(settings, &logger, &log)
        };
    // The data directory holds secrets, and RocksDB has no option for the mode of its files.
    if matches!(cli.command, Command::Dev { .. } | Command::Serve(_) | Command::Restore(_)) {
        rustix::process::umask(Mode::RWXG | Mode::RWXO);
    }
    match cli.command {
        Command::Dev {
            mut flags,
            virtual_clock: clock_start,
            insecure_no_auth,
            replay_steps,
            keep_jobs,
        } => {
            flags.insecure_no_auth = insecure_no_auth;
            let data_dir = flags.data_dir.get_or_insert_with(|| DEV_DATA_DIR.into());
            // Tests start many nodes, and one shard starts in less than half the time.
            if clock_start.is_some() && matches!(Identity::read(data_dir), Ok(None)) {
                flags.shards = flags.shards.or(Some(1));
            }
            let testing = TestingOptions { replays_steps: replay_steps, keeps_jobs: keep_jobs };
            return run_node(flags, true, clock_start, testing);
        }
        Command::Serve(flags) => return run_node(flags, false, None, TestingOptions::default()),
        Command::Health(flags) => health_check::run(&flags.http_addr)?,
        Command::Config(command) => {
            return config_check::run(command, &setting_views(innermost(&matches)), Cli::command());
        }
        Command::Doctor(options) => return Ok(doctor::run(options, &Cli::command())?),
        Command::Inspect(options) => {
            // Inspection opens all of the store's files at once.
            file_limits::raise_limit();
            inspect(&options, &mut BufWriter::new(std::io::stdout()))?;
        }
        Command::Restore(options) => restore::run(&options)?,
        Command::Recover(options) => lost_quorum::run(options)?,
        Command::Certs(options) => {
            for (cert, key) in certs::create(&options)? {
                show(&format!("created {} and {}\n", cert.display(), key.display()));
            }
        }
        Command::Postgres { .. } => {
            return Err(invalid_flag("postgres", "put all flags after 'postgres'").into());
        }
        Command::Budgets { memory_bytes } => show(&budget_table(&memory_bytes)),
        Command::HelpFiles(files) => files.write(Cli::command())?,
    }
    Ok(ExitCode::SUCCESS)
}

fn start_logging(flags: &LogFlags) -> Result<(Logger, Arc<LogWriter>), CommandError> {
    flags.log_format.select();
    // openraft logs errors during every normal shutdown, and the node reports its real failures.
    // The verifier would log each attempt to reach an HTTPS server with an untrusted certificate.
    // The filter overrides these defaults.
    let defaults = "info,openraft=off,rustls_platform_verifier=off,async_nats=off,lapin=off";
    let filter = EnvFilter::try_new(format!("{defaults},{}", flags.log))
        .map_err(|error| invalid_flag("--log", error))?;
    let cannot_log = |error| format!("cannot start the log thread: {error}");
    let log = LogWriter::start(std::io::stderr()).map_err(cannot_log)?;
    let writer = log.clone();
    let logger = Logger::install(filter, tracing::Level::INFO, move |line| writer.write(line))
        .map_err(cannot_log)?;
    Ok((logger, log))
}

/// Runs the node, and flushes the log once it has stopped.
fn run_until_stopped(
    settings: Settings,
    logger: &Logger,
    log: &LogWriter,
) -> Result<ExitCode, CommandError> {
    let runtime = main_runtime()?;
    let result = runtime.block_on(run(settings));
    logger.end_window();
    log.finish();
    // Report an error before the runtime is dropped, which blocks if the disk is hung.
    let exit_code = match result {
        Ok(Stopped::Exit) => ExitCode::SUCCESS,
        Ok(Stopped::Restart) => {
            let error = restart_process();
            let text = format!("cannot restart to repair the store: {error}; start the node again");
            fail(text.into())
        }
        Err(error) => fail(error.into()),
    };
    // Do not wait indefinitely for a thread that is stuck applying an entry.
    if boomerang_raft::is_applying() {
        runtime.shutdown_timeout(std::time::Duration::from_secs(2));
    }
    Ok(exit_code)
}

/// Each row has one capacity for each size in `memory_bytes`.
fn budget_table(memory_bytes: &[usize]) -> String {
    let row = |resource: &Resource| {
        let capacities = memory_bytes.iter().map(|bytes| resource.capacity(*bytes));
        serde_json::json!({
            "name": resource.name,
            "description": resource.description.trim(),
            "percent": resource.size.percent,
            "is_bytes": resource.is_bytes(),
            "capacities": capacities.collect::<Vec<_>>(),
            "max": resource.size.max,
        })
    };
    let rows = |table: &[Resource]| table.iter().map(row).collect::<Vec<_>>();
    serde_json::json!({"Budget": rows(Budgets::BUDGETS), "Cache": rows(Budgets::CACHES)})
        .to_string()
}

/// Parses the command line merged with the `--config` file.
fn parse_with_config() -> Result<(Cli, ArgMatches), InvalidFlag> {
    let parse = |args: &[OsString]| {
        let matches = Cli::command()
            .try_get_matches_from(args)
            .unwrap_or_else(|error| exit_with_usage(error));
        (Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()), matches)
    };
    let mut args: Vec<OsString> = std::env::args_os().collect();
    let (cli, matches) = parse(&args);
    let takes_node_flags = matches!(
        cli.command,
        Command::Dev { .. }
            | Command::Serve(_)
            | Command::Recover(_)
            | Command::Config(_)
            | Command::Doctor(_)
            | Command::Health(_)
    );
    let Some(path) = cli.config.as_ref().filter(|_| takes_node_flags) else {
        return Ok((cli, matches));
    };
    let end = args.iter().position(|arg| arg == "--").unwrap_or(args.len());
    args.splice(end..end, flags_in_file(path, innermost(&matches))?);
    Ok(parse(&args))
}

/// Replaces this process with `boomerang-postgres`. Returns the reason if that fails.
fn run_postgres() -> String {
    let program = match std::env::current_exe() {
        Ok(path) => path.with_file_name("boomerang-postgres"),
        Err(error) => return format!("cannot find this program's directory: {error}"),
    };
    let error = std::process::Command::new(&program).args(std::env::args_os().skip(2)).exec();
    format!(
        "cannot run {}: {error}; install it next to boomerang, or build it with 'make build'",
        program.display()
    )
}

fn main_runtime() -> Result<Runtime, String> {
    // RocksDB blocks the threads that write to it when flushes fall behind. A minimum number of
    // threads keeps other Tokio tasks running on machines with few cores.
    let threads = std::thread::available_parallelism()
        .map_or(THREADS_MIN, |cores| cores.get().max(THREADS_MIN));
    start_runtime(
        Builder::new_multi_thread().worker_threads(threads).on_thread_start(lower_priority),
    )
}

/// What the process does after the node has stopped.
enum Stopped {
    Exit,
    Restart,
}

async fn run(settings: Settings) -> Result<Stopped, NodeError> {
    // SIGHUP reloads certificates. Handle it here so that it cannot kill a node that has no
    // certificates or is still starting.
    let _hangup = signal(SignalKind::hangup()).expect("failed to install the SIGHUP handler");
    let scheme = if settings.server.tls.files.is_some() { "https" } else { "http" };
    let print_hints = settings.dev_mode && LogFormat::current() == LogFormat::Text;
    let has_panel = !settings.server.rest.panel.is_off;
    let shutdown = Shutdown::listen().map_err(NodeError::Threads)?;
    let signalled = stop_signal().map_err(NodeError::Threads)?;
    let repair = Repair::new(&settings);
    let node = tokio::select! {
        biased;
        () = shutdown.requested.cancelled() => {
            tracing::info!("stopping during startup");
            return Ok(Stopped::Exit);
        }
        node = Box::pin(Node::start(settings)) => node?,
    };
    shutdown.set_started(node.components.cluster.watch_progress());
    let tcp = node.start_line.tcp;
    let http = node.start_line.http;
    tracing::info!(version = env!("CARGO_PKG_VERSION"), %tcp, %http, "node started");
    // The start line signals readiness.
    let line = serde_json::to_string(&node.start_line).expect("the start line is serializable");
    show(&format!("{line}\n"));
    if print_hints && cfg!(debug_assertions) {
        let hint = "This build is unoptimized. Use `make release` for benchmarks and production.";
        let _ = writeln!(std::io::stderr(), "{hint}");
    }
    if print_hints && has_panel {
        let address = health_check::connect_address(http);
        let _ = writeln!(std::io::stderr(), "The panel is at {scheme}://{address}/");
    }
    let corruption = tokio::select! {
        () = shutdown.requested.cancelled() => None,
        reason = Box::pin(repair.wait_until_due(&node)) => Some(reason),
        // Exit without flushing or responding. Everything acknowledged is already in the Raft log.
        error = node.failed() => {
            shutdown.requested.cancel();
            return Err(error);
        }
    };
    tracing::info!(for_repair = corruption.as_ref().map(|_| true), "stopping");
    shutdown.requested.cancel();
    let stopped = Box::pin(node.stop()).await;
    // Skip the repair after a stop signal. The node may then stay down for long, and by the time it
    // returns, its store may be needed.
    let Some(reason) = corruption.filter(|_| signalled.now_or_never().is_none()) else {
        return stopped.map(|()| Stopped::Exit);
    };
    if let Err(error) = stopped {
        tracing::warn!(%error, "shutdown failed; repairing the store anyway");
    }
    repair.discard_store(&reason)?;
    Ok(Stopped::Restart)
}

#[cfg(test)]
mod tests {
    use boomerang_testkit::help;

    use super::*;

    #[test]
    fn short_help_fits_on_a_screen() {
        help::assert_short_help_fits(Cli::command());
    }

    #[test]
    fn help_examples_are_valid() {
        for words in help::examples(&Cli::command()) {
            let cli =
                Cli::try_parse_from(&words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
            if let Command::Serve(flags) = cli.command {
                Settings::build(flags, false).unwrap_or_else(|error| panic!("{words:?}: {error}"));
            }
        }
    }
}

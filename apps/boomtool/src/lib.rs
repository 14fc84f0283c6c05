//! `boomtool`: the Boomerang CLI, built on the Rust client.
//!
//! The arguments in [`args`] build the request types of the REST API. Each command module passes
//! them to the client, and prints the response types. Results go to stdout; progress, hints and
//! errors go to stderr. The exit code is 0 for success, 1 for failure and 2 for a usage error.
//!
//! - [`args`]: commands, flags and help text
//! - `task`, `job`, `run`, `schedule`, `apply`, `destination`, `tz`, `workflow`, `dlq`, `queue`,
//!   `worker`, `events`, `client`, `quota`, `cluster`, `backup`, `profile`, `listen`, `search`: one
//!   module per command group
//! - `batch`, `bulk`: creating and changing many items
//! - `payload`, `secrets`: reading payloads and credentials
//! - `output`: output formats; `display`, `details`: text formatting; `watch`: `--watch` support

mod apply;
mod args;
mod backup;
mod batch;
mod bulk;
mod client;
mod cluster;
mod destination;
mod details;
mod display;
mod dlq;
mod erasure;
mod events;
mod job;
mod listen;
mod output;
mod payload;
mod profile;
mod queue;
mod quota;
mod resume;
mod run;
mod schedule;
mod search;
mod secrets;
mod task;
mod tz;
mod watch;
mod worker;
mod workflow;

use std::error::Error;
use std::io::{self, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::CommandFactory;

use args::{Cli, Command};
use boomerang_client::{Client, ClientError};
use boomerang_core::{InstantMs, Invalid};
use boomerang_wire::FRAME_BYTES_MAX;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Status;

// Shared with `boomerang-bench`.
pub use args::{Format, Global, millis, parse_bytes, parse_timeout};
pub use output::{Output, note};
pub use profile::fill as apply_profile;

/// An error that ends a command.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    /// The node rejected the request or could not be reached.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// Invalid flags or input.
    #[error(transparent)]
    Usage(#[from] Invalid),
    /// An input, such as a payload or password, could not be read.
    #[error("cannot read {path}")]
    File {
        /// The file, or a description such as "standard input".
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file could not be written.
    #[error("cannot write to {path}")]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A listening socket could not be bound.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address given on the command line.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Writing to stdout failed.
    #[error("cannot write the results")]
    Output(#[source] io::Error),
    /// Any other failure, such as a task that was not found. Holds the message for the user.
    #[error("{0}")]
    Failed(String),
}

impl ToolError {
    fn file(path: &Path, source: io::Error) -> Self {
        let path = if path == Path::new("-") { Path::new("standard input") } else { path };
        ToolError::File { path: path.to_owned(), source }
    }

    /// The process exit code: 2 for a usage error, 0 for a closed output pipe, otherwise 1.
    pub fn exit_code(&self) -> u8 {
        match self {
            // The process that reads stdout has exited, as in `boomtool task list | head`.
            ToolError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            ToolError::Usage(_) | ToolError::Client(ClientError::Invalid(_)) => 2,
            _ => 1,
        }
    }

    /// The API error code, as listed in `docs/errors`.
    fn code(&self) -> Option<&'static str> {
        if let ToolError::Client(error) = self { error.code().map(Code::name) } else { None }
    }

    /// The `code:` and `hint:` lines to print after the error, if any.
    fn explanation(&self) -> Vec<String> {
        let code = self.code().map(|code| format!("code: {code}"));
        code.into_iter().chain(self.hint().map(|hint| format!("hint: {hint}"))).collect()
    }

    /// A suggested fix, if one is known.
    pub fn hint(&self) -> Option<String> {
        let hint = match self {
            ToolError::Client(ClientError::Connect { source, .. }) => match source.kind() {
                io::ErrorKind::TimedOut => {
                    "check that --addr is correct and the node is reachable, or raise \
                     --request-timeout"
                }
                io::ErrorKind::Unsupported => {
                    "set --addr to the node's TCP port, by default 9973; the HTTP port is for the \
                     REST API and the panel"
                }
                io::ErrorKind::InvalidData => {
                    "the TLS handshake failed; check that the node uses TLS, that --ca is its CA, \
                     and that its certificate names the host in --addr"
                }
                _ => "is a node running? start one with: boomerang dev",
            },
            ToolError::Client(ClientError::Timeout { .. }) => {
                "the node may be overloaded; raise --request-timeout to wait longer"
            }
            ToolError::Client(ClientError::ConnectionLost { .. }) => {
                "check what was stored with 'boomtool task list' or 'boomtool job list'"
            }
            ToolError::Client(ClientError::TooLarge { .. }) => {
                "store the data externally and send a reference to it as the payload"
            }
            ToolError::Client(error @ ClientError::Server { status, retry_after, .. }) => {
                match (status, retry_after) {
                    (Status::Unauthorized, _) => {
                        "check --client and --password (BOOMERANG_CLIENT, BOOMERANG_PASSWORD), or \
                         --token (BOOMERANG_TOKEN); the initial password of 'admin' is in \
                         <data-dir>/admin-password on the node"
                    }
                    (Status::Overloaded, Some(after)) => {
                        return Some(format!("try again in {after:?}"));
                    }
                    // The error message already explains what is invalid.
                    (Status::InvalidRequest, _) => return None,
                    _ => return error.code().map(|code| code.advice().to_owned()),
                }
            }
            ToolError::Listen { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
                "the port is in use by another process; use port 0 to pick a free one"
            }
            ToolError::Usage(_) => "see --help",
            _ => return None,
        };
        Some(hint.to_owned())
    }
}

/// State that all commands share: global flags, output and connection.
struct Context {
    global: Global,
    output: Output,
    /// Whether stdin and stderr are terminals, so that the user can be prompted.
    interactive: bool,
}

impl Context {
    async fn connect(&self) -> Result<Client, ToolError> {
        Ok(Box::pin(Client::connect(self.global.options()?)).await?)
    }

    /// Prompts the user to confirm an irreversible action. Without a terminal, fails with a usage
    /// error that names `argument`.
    fn confirm(&self, argument: &str, warning: &str) -> Result<(), ToolError> {
        if !self.interactive {
            return Err(
                Invalid::new(argument, "requires --yes when not run from a terminal").into()
            );
        }
        let mut stderr = io::stderr();
        let mut input = String::new();
        write!(stderr, "{warning}. Type 'yes' to confirm: ")
            .and_then(|()| stderr.flush())
            .and_then(|()| io::stdin().read_line(&mut input).map(drop))
            .map_err(|source| ToolError::file(Path::new("-"), source))?;
        match input.trim() {
            "yes" => Ok(()),
            _ => Err(ToolError::Failed("nothing was changed".into())),
        }
    }

    /// Reads a file, or stdin for `-`. Reads at most one byte more than the maximum size of a
    /// protocol frame.
    fn read_input(&self, path: &Path) -> Result<Vec<u8>, ToolError> {
        let mut bytes = Vec::new();
        // The extra byte makes oversized input fail later instead of being silently truncated.
        let mut input = self.open_input(path)?.take(FRAME_BYTES_MAX as u64 + 1);
        input.read_to_end(&mut bytes).map_err(|source| ToolError::file(path, source))?;
        Ok(bytes)
    }

    /// Opens a file, or standard input for `-`.
    fn open_input(&self, path: &Path) -> Result<Box<dyn Read>, ToolError> {
        if path != Path::new("-") {
            let file = std::fs::File::open(path).map_err(|source| ToolError::file(path, source))?;
            return Ok(Box::new(file));
        }
        Ok(Box::new(io::stdin().lock()))
    }
}

/// Runs `boomtool` with the arguments of this process.
pub fn main() -> ExitCode {
    let (Cli { mut global, command }, matches) =
        Cli::parse_with_matches(std::env::args_os()).unwrap_or_else(|error| error.exit());
    run_command(async {
        // Apply no profile to `profile` commands. Otherwise `profile add` would copy values from
        // the current profile into the new one.
        if !matches!(command, Command::Profile(_)) {
            profile::fill(&mut global, &matches)?;
        }
        let output = Output::new(io::stdout(), global.format(), io::stdout().is_terminal());
        let interactive = io::stdin().is_terminal() && io::stderr().is_terminal();
        execute(command, &Context { global, output, interactive }).await
    })
}

/// Runs a command on a new runtime, prints its error if it fails, and returns the exit code.
pub fn run_command(command: impl Future<Output = Result<(), ToolError>>) -> ExitCode {
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start the runtime: caused by: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let code = error.exit_code();
            if code != 0 {
                note(&format!("error: {}", error_chain(&error)));
                error.explanation().iter().for_each(|line| note(line));
            }
            ExitCode::from(code)
        }
    }
}

async fn execute(command: Command, context: &Context) -> Result<(), ToolError> {
    match command {
        Command::Task(command) => Box::pin(task::run(command, context)).await,
        Command::Run(command) => Box::pin(run::run(command, context)).await,
        Command::Search { text, limit } => Box::pin(search::run(text, limit, context)).await,
        Command::Apply(args) => Box::pin(apply::run(args, context)).await,
        Command::Destination(command) => Box::pin(destination::run(command, context)).await,
        Command::Schedule(command) => Box::pin(schedule::run(command, context)).await,
        Command::Tz(command) => Box::pin(tz::run(command, context)).await,
        Command::Workflow(command) => Box::pin(workflow::run(command, context)).await,
        Command::Dlq(command) => Box::pin(dlq::run(command, context)).await,
        Command::Job(command) => Box::pin(job::run(command, context)).await,
        Command::Queue(command) => Box::pin(queue::run(command, context)).await,
        Command::Worker(command) => Box::pin(worker::run(command, context)).await,
        Command::Client(command) => Box::pin(client::run(command, context)).await,
        Command::Namespace(command) => client::run_namespace(command, context).await,
        Command::Quota(command) => quota::run(command, context).await,
        Command::Audit(args) => client::run_audit(args, context).await,
        Command::Cluster(command) => cluster::run(command, context).await,
        Command::Backup(command) => Box::pin(backup::run(command, context)).await,
        Command::Profile(command) => profile::run(command, context),
        Command::Watch(args) => events::run(args, context, interrupted()).await,
        Command::Listen(listen) => listen::run(*listen, context).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "boomtool", &mut script);
            context.output.raw(&String::from_utf8_lossy(&script))
        }
        Command::Manual { dir } => {
            let result = boomerang_cli::write_manual(Cli::command(), &dir);
            result.map_err(|source| ToolError::Write { path: dir, source })
        }
    }
}

/// Completes on SIGINT or SIGTERM. Never completes if the handlers cannot be installed.
pub async fn interrupted() {
    let signal = async {
        let mut terminate =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        tokio::select! {
            result = tokio::signal::ctrl_c() => result,
            _ = terminate.recv() => Ok(()),
        }
    };
    if signal.await.is_err() {
        std::future::pending().await
    }
}

/// Wall-clock time in milliseconds since the Unix epoch.
pub fn now_ms() -> InstantMs {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

/// Formats an error and its causes on one line.
pub fn error_chain(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: caused by: {}", error_chain(cause)),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_core::locks::Mutex;
    use std::io::Write;
    use std::sync::Arc;

    use super::*;

    /// A writer that captures a command's output.
    #[derive(Clone, Default)]
    pub struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

    impl Write for CapturedOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl CapturedOutput {
        pub fn text(&self) -> String {
            String::from_utf8(self.0.lock().clone()).unwrap()
        }
    }

    /// Parses a command line with shell quoting. Returns the command, its context and its captured
    /// output.
    pub fn prepare(line: &str) -> (Command, Context, CapturedOutput) {
        let words = shlex::split(line).unwrap();
        let cli = Cli::parse_words(std::iter::once("boomtool".to_owned()).chain(words)).unwrap();
        let printed = CapturedOutput::default();
        let output = Output::new(printed.clone(), cli.global.format(), false);
        (cli.command, Context { global: cli.global, output, interactive: false }, printed)
    }

    /// Runs a command line and returns its stdout and result.
    pub async fn boomtool(line: &str) -> (String, Result<(), ToolError>) {
        let (command, context, printed) = prepare(line);
        let result = execute(command, &context).await;
        (printed.text(), result)
    }

    #[tokio::test]
    async fn completions_include_commands_and_flags() {
        for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
            let (printed, result) = boomtool(&format!("completions {shell}")).await;
            result.unwrap();
            assert!(printed.contains("replay") && printed.contains("idempotency-key"), "{shell}");
        }
    }

    #[tokio::test]
    async fn each_command_has_a_man_page() {
        let dir = tempfile::tempdir().unwrap();
        let pages = dir.path().join("man1");
        let (_, result) = boomtool(&format!("manual {}", pages.display())).await;
        result.unwrap();
        let page = std::fs::read_to_string(pages.join("boomtool-task-create.1")).unwrap();
        assert!(page.contains("idempotency\\-key") && page.contains("Examples"), "{page}");
        let (_, result) = boomtool(&format!("manual {}", pages.join("boomtool.1").display())).await;
        assert!(error_chain(&result.unwrap_err()).starts_with("cannot write to "));
    }

    #[tokio::test]
    async fn unreachable_node_error_has_hint() {
        let address = boomerang_client::fake::dead_address().to_string();
        let (printed, result) = boomtool(&format!("task list --addr {address}")).await;
        let error = result.unwrap_err();
        let text = error_chain(&error);
        assert!(text.starts_with(&format!("cannot connect to {address}: caused by: ")), "{text}");
        assert!(error.hint().unwrap().contains("boomerang dev"));
        assert_eq!((error.exit_code(), printed.as_str()), (1, ""));
    }

    #[tokio::test]
    async fn invalid_address_is_usage_error() {
        let (_, result) = boomtool("task list --addr nowhere").await;
        let error = result.unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("addresses: 'nowhere' is not host:port"), "{error}");
    }

    #[test]
    fn closed_pipe_exits_with_zero() {
        assert_eq!(ToolError::Output(io::ErrorKind::BrokenPipe.into()).exit_code(), 0);
        assert_eq!(ToolError::Output(io::ErrorKind::StorageFull.into()).exit_code(), 1);
    }

    #[test]
    fn missing_file_error_includes_path() {
        let error =
            prepare("task list").1.read_input(Path::new("/nonexistent/payload")).unwrap_err();
        assert!(
            error_chain(&error)
                .starts_with("cannot read /nonexistent/payload: caused by: No such file")
        );
    }

    #[test]
    fn error_code_distinguishes_rejections_with_same_status() {
        for (code, line) in
            [(Code::LimitReached, "code: limit_reached"), (Code::Overloaded, "code: overloaded")]
        {
            let rejection = ClientError::Server {
                status: Status::Overloaded,
                message: "no".into(),
                retry_after: None,
                code,
                version: None,
                in_flight: None,
                invalid: None,
            };
            assert_eq!(
                ToolError::from(rejection).explanation(),
                [line.to_owned(), format!("hint: {}", code.advice())]
            );
        }
    }
}

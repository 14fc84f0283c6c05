//! Command-line definitions and help text.
//!
//! Arguments are validated in two stages. First, clap parses each argument separately; on failure
//! it prints a message and exits with code 2. Then the arguments become a request of the
//! REST API, which applies its own rules. Defaults match those of [`Options`].
//!
//! Each command family has its own module. [`item`] holds the flags that tasks, jobs and runs
//! share, [`delivery`] the callback and retry flags, and [`timetable`] those for recurring work.

pub mod backup;
pub mod client;
pub mod cluster;
pub mod delivery;
pub mod destination;
pub mod dlq;
pub mod events;
pub mod item;
pub mod job;
pub mod listen;
pub mod profile;
pub mod queue;
pub mod run;
pub mod schedule;
pub mod task;
pub mod timetable;
pub mod tz;
pub mod worker;
pub mod workflow;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser, ValueParser};
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;
use serde::de::DeserializeOwned;

use super::ToolError;
use backup::BackupCommand;
use boomerang_client::api::{Span, Timestamp};
use boomerang_client::{Credentials, Options, Tls};
use boomerang_core::time_format::parse_duration;
use boomerang_core::{ClientId, Invalid, NamespaceName};
use client::{AuditArgs, ClientCommand, NamespaceCommand, QuotaCommand};
use cluster::ClusterCommand;
use destination::DestinationCommand;
use dlq::DlqCommand;
use events::Watch;
use job::JobCommand;
use listen::Listen;
use profile::ProfileCommand;
use queue::QueueCommand;
use run::RunCommand;
use schedule::ScheduleCommand;
use task::TaskCommand;
use tz::TzCommand;
use worker::WorkerCommand;
use workflow::WorkflowCommand;

/// Manage tasks, jobs, schedules and workflows in a Boomerang cluster
#[derive(Debug, Parser)]
#[command(
    name = "boomtool",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    long_about = "Manage tasks, jobs, schedules and workflows in a Boomerang cluster.\n\nA task \
                  is a payload with a due time. The cluster stores it durably and, when it is \
                  due, delivers the payload to a receiver over TCP, UDP, HTTP or gRPC.\n\nResults \
                  go to standard output, and all other messages to standard error. Exit codes: 0 \
                  success, 1 failure, 2 usage error.",
    after_help = "\
Examples:
  boomtool listen --tcp 127.0.0.1:9980                 # in another terminal
  boomtool task create hello --delay 5s --callback tcp://127.0.0.1:9980
  boomtool job create --follow --shell 'echo hello'    # runs on a worker
  boomtool schedule next --cron '0 9 * * MON-FRI' --zone Europe/Berlin
  boomtool apply -f boomerang.yaml --dry-run
  BOOMERANG_ADDR=10.0.0.7:9973 BOOMERANG_TOKEN=... boomtool task get 0190b2c4-...

Run 'boomtool <command> --help' for details on a command."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

/// Flags accepted by every command.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Connection")]
pub struct Global {
    /// Use the connection settings saved by 'boomtool profile add'
    #[arg(long, global = true, env = "BOOMERANG_PROFILE", value_name = "NAME")]
    #[arg(hide_short_help = true)]
    pub profile: Option<String>,
    /// TCP address of a node, or a comma-separated list of nodes in one cluster
    #[arg(
        long,
        global = true,
        env = "BOOMERANG_ADDR",
        default_value = "127.0.0.1:9973",
        value_name = "HOST:PORT",
        value_delimiter = ','
    )]
    pub addr: Vec<String>,
    /// Client to log in as
    #[arg(
        long,
        global = true,
        env = "BOOMERANG_CLIENT",
        default_value = ClientId::ADMIN,
        value_name = "ID"
    )]
    #[arg(hide_short_help = true)]
    pub client: ClientId,
    /// Password of the client
    ///
    /// Prefer BOOMERANG_PASSWORD: other users of this machine can see command-line arguments.
    #[arg(
        long,
        global = true,
        env = "BOOMERANG_PASSWORD",
        default_value = "",
        hide_default_value = true,
        hide_env_values = true,
        value_name = "TEXT"
    )]
    #[arg(hide_short_help = true)]
    pub password: String,
    /// API key or JSON Web Token to use instead of --client and --password
    #[arg(
        long,
        global = true,
        env = "BOOMERANG_TOKEN",
        hide_env_values = true,
        value_name = "KEY"
    )]
    #[arg(hide_short_help = true)]
    pub token: Option<String>,
    /// Namespace to use [default: 'default', or the first namespace in which the client has a role]
    #[arg(long, global = true, env = "BOOMERANG_NAMESPACE", value_name = "NAME")]
    #[arg(hide_short_help = true)]
    pub namespace: Option<NamespaceName>,
    /// Connect with TLS and verify the node's certificate; implied by --ca and --cert
    #[arg(
        long,
        global = true,
        env = "BOOMERANG_TLS",
        value_parser = clap::builder::FalseyValueParser::new()
    )]
    #[arg(hide_short_help = true)]
    pub tls: bool,
    /// PEM file with the CA that signed the node's certificate [default: the system trust store]
    #[arg(long, global = true, env = "BOOMERANG_CA", value_name = "FILE")]
    #[arg(hide_short_help = true)]
    pub ca: Option<PathBuf>,
    /// PEM client certificate. Without a password or token, it identifies the client and --client
    /// is ignored
    #[arg(long, global = true, env = "BOOMERANG_CERT", value_name = "FILE", requires = "cert_key")]
    #[arg(hide_short_help = true)]
    pub cert: Option<PathBuf>,
    /// PEM private key for --cert
    #[arg(long, global = true, env = "BOOMERANG_CERT_KEY", value_name = "FILE", requires = "cert")]
    #[arg(hide_short_help = true)]
    pub cert_key: Option<PathBuf>,
    /// Request timeout, such as 500ms or 10s
    #[arg(
        long,
        global = true,
        default_value = "10s",
        value_name = "DURATION",
        value_parser = parse_timeout
    )]
    #[arg(hide_short_help = true)]
    pub request_timeout: Duration,
    /// Print one JSON object per line; same as --output json
    #[arg(long, global = true, help_heading = None)]
    pub json: bool,
    /// Output format
    #[arg(long, global = true, value_name = "FORMAT", value_enum, default_value_t = Format::Table, conflicts_with = "json")]
    #[arg(hide_short_help = true, help_heading = None)]
    pub output: Format,
}

/// The values of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable summary
    Table,
    /// All fields as name=value, one line per item
    Wide,
    /// One JSON object per line
    Json,
    /// One YAML document per item
    Yaml,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Manage tasks, which call a receiver at a given time
    #[command(subcommand)]
    Task(TaskCommand),
    /// Manage jobs, which workers take from a queue
    #[command(subcommand)]
    Job(JobCommand),
    /// Manage runs, which execute the steps of a workflow
    #[command(subcommand)]
    Run(RunCommand),
    /// Manage schedules, which repeat a callback, job or run
    #[command(subcommand)]
    Schedule(ScheduleCommand),
    /// Find tasks, jobs, runs, schedules and dead letters by label, key or ID
    ///
    /// Lists them newest first, with why each one waits, its latest error, or who cancelled it. If
    /// more items may match, a warning on standard error says why.
    #[command(after_help = "\
Examples:
  boomtool search customer=17
  boomtool search order-17 --json | jq .waiting_on")]
    Search {
        /// A label as KEY=VALUE or KEY=PREFIX*, or an ID, key, concurrency key or schedule name
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        text: String,
        /// Maximum number of items to show, up to 1000 [default: 100]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000))]
        limit: Option<u32>,
    },
    /// Make destinations, queues, workflows and schedules match a YAML file
    ///
    /// The file has the maps 'destinations', 'queues', 'workflows' and 'schedules'. Each key is a
    /// name, and each value is the body of that resource's PUT request in the REST API. In secrets
    /// and header values, ${VARIABLE} is replaced from the environment. See docs/guides/apply.md.
    ///
    /// Nothing is changed unless the whole file is valid. Applying it again changes nothing.
    #[command(after_help = "\
Examples:
  boomtool apply -f boomerang.yaml --dry-run
  boomtool apply -f boomerang.yaml --prune")]
    Apply(ApplyArgs),
    /// Manage destinations: named receivers with credentials and limits
    #[command(subcommand)]
    Destination(DestinationCommand),
    /// Manage the time zone data that schedules use
    #[command(subcommand)]
    Tz(TzCommand),
    /// Manage workflow definitions
    #[command(subcommand)]
    Workflow(WorkflowCommand),
    /// Inspect, replay and purge dead letters (deliveries that ran out of attempts)
    #[command(subcommand)]
    Dlq(DlqCommand),
    /// Manage job queues
    #[command(subcommand)]
    Queue(QueueCommand),
    /// List and drain workers
    #[command(subcommand)]
    Worker(WorkerCommand),
    /// Manage clients and API keys (admin only)
    #[command(subcommand)]
    Client(ClientCommand),
    /// Manage namespaces, which isolate clients and their tasks
    #[command(subcommand)]
    Namespace(NamespaceCommand),
    /// Set quotas and show usage
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Show administrative changes and rejected logins (admin only)
    Audit(AuditArgs),
    /// Inspect and manage nodes, shards and replicas (admin only)
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Create, list and verify backups
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Manage saved connection settings
    #[command(subcommand)]
    Profile(ProfileCommand),
    /// Stream task and cluster events
    #[command(
        long_about = "Stream task and cluster events until Ctrl-C.\n\nShows events for the tasks \
                      that you can read. Cluster administrators also see leadership changes and \
                      nodes going up or down. If a client causes many events within a second, \
                      only some are shown individually and the rest are reported as a count. Use \
                      'task get' for the authoritative state of a task.",
        after_help = "\
Examples:
  boomtool watch
  boomtool watch --event failed --event retried
  boomtool watch --label team=blue --json | jq .event
  boomtool watch --recent"
    )]
    Watch(Watch),
    /// Receive callbacks and print them
    #[command(
        long_about = "Receive callbacks and print them.\n\nListens on any number of addresses. \
                      Each line shows a delivery's arrival time, lateness in milliseconds, \
                      protocol, task, attempt, occurrence, fencing token and payload. Lateness is \
                      measured with this machine's clock, so it includes any clock skew. \
                      DUPLICATE marks an occurrence that was already received with the same or a \
                      later attempt, or with the same fencing token. STALE marks a delivery that \
                      arrived after one for the same occurrence with a higher fencing token. \
                      On exit or Ctrl-C, a summary \
                      is printed to standard error, or to standard output with --quiet.\n\nTo \
                      simulate an unreliable receiver, use --delay, --fail-rate and \
                      --status.\n\nWith --count, the exit code is 1 if fewer deliveries arrived.",
        after_help = "\
Examples:
  boomtool listen --tcp 127.0.0.1:9980
  boomtool listen --tcp 127.0.0.1:9980 --grpc 127.0.0.1:9981 --http 127.0.0.1:9982 \\
    --udp 127.0.0.1:9983
  boomtool listen --tcp 127.0.0.1:0 --count 1000 --quiet --json    # port 0 picks a free port
  boomtool listen --http 127.0.0.1:9982 --fail-rate 30% --status 503 --retry-after 5s --delay 200ms
  boomtool listen --http 127.0.0.1:9982 --secret whsec_c2VjcmV0    # require a valid signature"
    )]
    Listen(Box<Listen>),
    /// Print a shell completion script
    #[command(after_help = "\
Examples:
  mkdir -p ~/.local/share/bash-completion/completions
  boomtool completions bash > ~/.local/share/bash-completion/completions/boomtool
  mkdir -p ~/.zfunc
  boomtool completions zsh > ~/.zfunc/_boomtool
  mkdir -p ~/.config/fish/completions
  boomtool completions fish > ~/.config/fish/completions/boomtool.fish")]
    Completions {
        /// Shell to generate the script for
        shell: Shell,
    },
    /// Write man pages for all commands to a directory
    #[command(after_help = "\
Examples:
  boomtool manual ~/.local/share/man/man1      # then: man boomtool-task-create")]
    Manual {
        /// Output directory; created if missing
        dir: PathBuf,
    },
}

/// Arguments of `apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// YAML or JSON file; '-' is standard input
    #[arg(long, short)]
    pub file: PathBuf,
    /// Show the differences without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Also delete stored resources that the file's sections do not list
    #[arg(long)]
    pub prune: bool,
}

impl Cli {
    /// Parses a command line whose first word is the program name.
    #[cfg(test)]
    pub fn parse_words<W: Into<OsString> + Clone>(
        words: impl IntoIterator<Item = W>,
    ) -> Result<Self, clap::Error> {
        Self::parse_with_matches(words).map(|(cli, _)| cli)
    }

    /// Parses a command line whose first word is the program name. Also returns clap's matches,
    /// which record the source of each value.
    pub fn parse_with_matches<W: Into<OsString> + Clone>(
        words: impl IntoIterator<Item = W>,
    ) -> Result<(Self, ArgMatches), clap::Error> {
        let matches = Self::command().try_get_matches_from(words)?;
        Ok((Self::from_arg_matches(&matches)?, matches))
    }
}

impl Global {
    /// The output format selected by `--json` or `--output`.
    pub fn format(&self) -> Format {
        if self.json { Format::Json } else { self.output }
    }

    /// Builds the connection options. They do not override the client's default callback, retry or
    /// dead-letter settings.
    pub fn options(&self) -> Result<Options, ToolError> {
        let credentials = match &self.token {
            Some(token) => Credentials::Token(token.clone()),
            None if self.uses_certificate_auth() => Credentials::Certificate,
            None => Credentials::Password {
                client_id: self.client.clone(),
                password: self.password.clone(),
            },
        };
        let options = Options::new(self.addr.clone(), credentials);
        Ok(Options {
            namespace: self.namespace.clone(),
            tls: self.tls()?,
            // A busy node can take seconds to check a password.
            connect_timeout: self.request_timeout,
            request_timeout: self.request_timeout,
            ..options
        })
    }

    /// Whether the client certificate is the only credential.
    pub fn uses_certificate_auth(&self) -> bool {
        self.cert.is_some() && self.password.is_empty() && self.token.is_none()
    }

    fn tls(&self) -> Result<Option<Tls>, ToolError> {
        let read = |path: &Path| {
            std::fs::read(path).map_err(|source| ToolError::File { path: path.to_owned(), source })
        };
        let ca = self.ca.as_deref().map(read).transpose()?;
        let tls = match (&self.cert, &self.cert_key, ca) {
            (Some(cert), Some(key), ca) => {
                Tls::with_identity(ca.as_deref(), &read(cert)?, &read(key)?)
            }
            (_, _, Some(ca)) => Tls::with_authorities(&ca),
            _ if self.tls => Tls::with_system_roots(),
            _ => return Ok(None),
        };
        tls.map(Some).map_err(|error| {
            ToolError::Usage(Invalid::among(&["--ca", "--cert", "--cert-key"], error))
        })
    }
}

/// Converts to milliseconds, saturating. Parsed durations always fit.
pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    parse_duration(text).and_then(|timeout| {
        if timeout.is_zero() { Err("must not be zero".into()) } else { Ok(timeout) }
    })
}

fn parse_nonzero(text: &str) -> Result<Span, String> {
    parse_timeout(text).map(Span::from)
}

/// Parses a timestamp, or a duration that counts back from now.
fn parse_past_time(text: &str) -> Result<Timestamp, String> {
    match text.parse::<Span>() {
        // In a request, 0 would remove the filter.
        Ok(ago) => Ok(Timestamp(crate::now_ms().saturating_sub(ago.0).max(1))),
        Err(_) => text.parse().map_err(|error| format!("{error}; or as a duration such as 1h")),
    }
}

/// Returns the text if it is a valid `T`.
fn valid<T: FromStr>(text: &str) -> Result<String, T::Err> {
    text.parse::<T>().map(|_| text.to_owned())
}

/// Parses a value of one of the REST API's enums. Accepts `-` in place of `_`.
pub fn parse_choice<T: DeserializeOwned>(name: String) -> serde_json::Result<T> {
    serde_json::from_value(name.replace('-', "_").into())
}

/// A parser for these values of one of the REST API's enums.
fn choice<T: DeserializeOwned + Clone + Send + Sync + 'static>(
    values: impl Into<PossibleValuesParser>,
) -> ValueParser {
    let parser: PossibleValuesParser = values.into();
    parser.try_map(parse_choice::<T>).into()
}

/// The values of a [`choice`], each with its help text.
fn described(values: &[(&'static str, &'static str)]) -> Vec<PossibleValue> {
    values.iter().map(|&(name, help)| PossibleValue::new(name).help(help)).collect()
}

/// Parses a non-zero size such as `65536`, `64KiB`, `1MiB` or `1GiB`.
pub fn parse_bytes(text: &str) -> Result<u64, String> {
    const HINT: &str = "use a value like 65536, 64KiB, 1MiB or 1GiB";
    let digit_count = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digit_count);
    let unit_bytes = match unit {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        _ => return Err(format!("unknown size unit '{unit}'; {HINT}")),
    };
    match number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit_bytes)) {
        Some(0) => Err("must not be zero".into()),
        Some(bytes) => Ok(bytes),
        None => Err(format!("'{text}' is not a size; {HINT}")),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_testkit::help;

    use super::*;

    const ID: &str = "018bcfe5-6800-7003-8000-000000000001";

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::parse_words(std::iter::once("boomtool").chain(line.split_whitespace()))
    }

    #[test]
    fn clap_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn valid_command_lines_parse() {
        for line in [
            "task create hello --delay 5s",
            "task create --file - --due 2030-01-31T08:00:00Z --every 1h",
            "task create - --every 1m",
            "task create x --delay 1s --callback grpc://h:1 --attempts 3 --backoff fixed --retry-interval 1s",
            "--json task list --due-after 1896076800000 --recurring --limit 5",
            "task list --all --recurring false --addr a:1,b:2",
            "client add orders --new-password x --admin --callback https://h/x",
            "client key orders --label ci --token k",
            "client revoke-key k1",
            "task create --batch - --delay 5s",
            "task create x --every 5s --missed all --missed-max 3 --overlap allow --count 9 --until 2030-01-31T08:00:00Z",
            "task create x --delay 1s --idempotency-key k --idempotency-ttl 1h --name n --label a=b --label c=",
            "task create x --delay 1s --callback udp://h:1 --acknowledge --timeout 2s --attempts 3 --jitter-percent 20% --dead-letters http://d",
            "task list --state retrying --name-prefix n --label a=b --watch",
            "task list --watch 500ms",
            "dlq list --client-id orders --failed-after 1896076800000 --class bad-status --name-prefix n --limit 3",
            "dlq replay --all --class timeout",
            "dlq purge --all --yes",
            "client add guest --new-password x --delay-max 7d --payload-max 4KiB",
            "listen --tcp 127.0.0.1:0 --count 3 --status error --delay 10ms --quiet --json",
            "listen --tcp a:1 --tcp a:2 --grpc a:3 --http a:4 --udp a:5 --fail-rate 0.5 --status 503 --status overloaded",
            "task register x",
            "job submit --handler h",
            "job status key:k",
            "quota set orders --rate 5/s",
            "schedule create n --cron @daily --overlap cancel_previous -- ls -l",
            "completions zsh",
            "dlq replay --all --dry-run",
        ] {
            if let Err(error) = parse(line) {
                panic!("{line}: {error}");
            }
        }
        for line in [
            format!("task get {ID} --history"),
            format!("task get {ID} --watch"),
            format!("task update {ID} --delay 5s --payload x --if-version 3"),
            format!("task pause {ID} {ID}"),
            format!("task resume {ID}"),
            format!("dlq get {ID}@5"),
            format!("dlq purge {ID}@5 {ID}@6"),
        ] {
            assert!(parse(&line).is_ok(), "{line}");
        }
        assert!(parse(&format!("task cancel {ID} {ID}")).is_ok());
    }

    #[test]
    fn invalid_command_lines_report_the_cause() {
        for (line, expected) in [
            ("task create x --delay 5s --due 1896076800000", "cannot be used with"),
            ("task create x --file f --delay 5s", "cannot be used with"),
            ("task create x --delay 30", "has no unit"),
            ("task create x --every 0s", "must not be zero"),
            ("task create x --due tomorrow", "not a valid timestamp"),
            ("task create x --delay 1s --callback h:1", "must begin with http://"),
            ("task create x --delay 1s --callback tcp://h", "not host:port"),
            ("task create x --delay 1s --callback ftp://h:1", "must begin with http://"),
            ("task get nonsense", "invalid value"),
            ("job get nonsense", "neither an ID nor key:KEY"),
            ("run cancel --name=", "a value is required"),
            ("cluster resume", "--overdue"),
            ("schedule delete", "required"),
            ("schedule next nightly --cron @daily", "cannot be used with"),
            ("schedule create n --every 1h --buffer-max 0", "0 is not in"),
            ("task list --all --limit 3", "cannot be used with"),
            ("listen", "--tcp"),
            ("listen --tcp h:1 --count 0", "0 is not in"),
            ("task list --request-timeout 0s", "must not be zero"),
            ("task list --state asleep", "possible values: scheduled"),
            ("task list --label blue", "is not KEY=VALUE"),
            ("task create x --every 1s --missed never", "invalid value"),
            ("task create x --delay 1s --jitter-percent 101", "not a percentage"),
            ("task create x --delay 1s --secret whsec_!", "not base64"),
            ("task create x --batch f", "cannot be used with"),
            ("job create", "--shell"),
            ("job create --shell x -- y", "cannot be used with"),
            ("job create --handler h --env a=b", "cannot be used with"),
            ("job create --shell x --every 1m", "unexpected argument"),
            ("job create --shell x --cpu 500m", "like 2 or 0.5"),
            ("job update key:k", "--priority"),
            ("job retry --error=", "a value is required"),
            ("queue set-key q k", "--concurrency"),
            ("queue pause a/b", "letters, digits"),
            ("dlq get 5", "<task id>@<milliseconds>"),
            ("client add x --new-password y --payload-max 4KB", "unknown size unit"),
            ("listen --http a:1 --fail-rate 30", "30%"),
            ("listen --http a:1 --status teapot", "invalid-request"),
            ("backup list", "required"),
            ("backup verify a --from b", "cannot be used with"),
            ("backup create --to a --keep 0", "0 is not in"),
            ("completions csh", "possible values: bash"),
        ] {
            let error = parse(line).expect_err(line);
            assert!(error.to_string().contains(expected), "{line}: {error}");
            assert_eq!(error.exit_code(), 2, "{line}");
        }
        assert_eq!(
            parse("task create --help").unwrap_err().kind(),
            clap::error::ErrorKind::DisplayHelp
        );
    }

    #[test]
    fn every_command_has_help_with_examples() {
        fn check(command: &clap::Command, path: &str) {
            let path = format!("{path} {}", command.get_name());
            if !command.has_subcommands() {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Examples:") && help.contains("boomtool"), "{path}");
            }
            command.get_subcommands().for_each(|command| check(command, &path));
        }
        check(&Cli::command(), "");
    }

    #[test]
    fn create_help_describes_batch_format() {
        let help = parse("task create --help").unwrap_err().to_string();
        assert!(
            help.contains("--batch reads one JSON object") && help.contains("payload_base64"),
            "{help}"
        );
    }

    #[test]
    fn tasks_jobs_and_runs_share_verbs_and_flags() {
        let program = Cli::command();
        let selection = "all dry-run yes state finished name name-prefix label key client-id";
        for resource in ["task", "job", "run"] {
            for (verb, flags) in [
                ("create", "delay due key on-conflict idempotency-key name label"),
                ("get", ""),
                ("list", "limit all state finished name name-prefix label key client-id"),
                ("update", "delay due"),
                ("cancel", selection),
                ("retry", selection),
            ] {
                let command = program.find_subcommand(resource).unwrap().find_subcommand(verb);
                let command = command.unwrap_or_else(|| panic!("{resource} {verb} is missing"));
                for flag in flags.split_whitespace() {
                    let has_flag = command.get_arguments().any(|arg| arg.get_long() == Some(flag));
                    assert!(has_flag, "{resource} {verb} has no --{flag}");
                }
            }
        }
    }

    #[test]
    fn help_examples_parse() {
        assert!(help::examples(&Cli::command()).len() > 100);
        help::assert_examples_parse(Cli::command());
    }

    #[test]
    fn short_help_fits_on_a_screen() {
        help::assert_short_help_fits(Cli::command());
    }

    #[test]
    fn past_time_is_a_timestamp_or_a_duration() {
        let before_ms = crate::now_ms();
        let hour_ago = parse_past_time("1h").unwrap();
        assert!((before_ms..=crate::now_ms()).contains(&(hour_ago.0 + 3_600_000)), "{hour_ago}");
        assert_eq!(parse_past_time(&before_ms.to_string()).unwrap().0, before_ms);
        assert_eq!(parse_past_time("9000w").unwrap().0, 1, "0 would match everything");
        assert!(parse_past_time("yesterday").is_err());
    }

    #[test]
    fn parses_sizes_with_optional_unit() {
        assert_eq!(
            ["1", "2B", "64KiB", "3GiB"].map(parse_bytes),
            [Ok(1), Ok(2), Ok(65536), Ok(3 << 30)]
        );
        assert!(
            ["", "0", "x", "1KB", "1.5KiB", "99999999999999999999"]
                .iter()
                .all(|text| parse_bytes(text).is_err())
        );
    }

    #[test]
    fn every_listed_value_parses() {
        fn check(command: &clap::Command) {
            for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
                let alone = clap::Arg::new("value").value_parser(arg.get_value_parser().clone());
                for value in arg.get_possible_values() {
                    let parser = clap::Command::new("test").arg(alone.clone());
                    let result = parser.try_get_matches_from(["test", value.get_name()]);
                    assert!(result.is_ok(), "{}: {result:?}", arg.get_id());
                }
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn token_or_certificate_replaces_password() {
        let cli = parse("task list --client orders --password p --request-timeout 9s").unwrap();
        let options = cli.global.options().unwrap();
        assert!(
            matches!(&options.credentials, Credentials::Password { client_id, .. } if client_id.as_str() == "orders")
        );
        assert_eq!((options.connect_timeout.as_secs(), options.request_timeout.as_secs()), (9, 9));
        let cli = parse("task list --token t").unwrap();
        assert!(
            matches!(cli.global.options().unwrap().credentials, Credentials::Token(token) if token == "t")
        );
        for (line, uses_certificate_auth) in [
            ("task list --cert c --cert-key k", true),
            ("task list --cert c --cert-key k --password p", false),
            ("task list --cert c --cert-key k --token t", false),
            ("task list", false),
        ] {
            assert_eq!(
                parse(line).unwrap().global.uses_certificate_auth(),
                uses_certificate_auth,
                "{line}"
            );
        }
    }

    #[test]
    fn any_tls_flag_enables_tls() {
        let dir = tempfile::tempdir().unwrap();
        let invalid_pem = dir.path().join("ca.pem");
        std::fs::write(&invalid_pem, "nonsense").unwrap();
        let options = |line: &str| parse(line).unwrap().global.options();
        assert!(options("task list").unwrap().tls.is_none());
        match options("task list --tls") {
            Ok(options) => assert!(options.tls.is_some()),
            // Some machines have an empty trust store.
            Err(error) => {
                assert!(error.to_string().contains("the system trust store is empty"), "{error}")
            }
        }
        let error =
            options(&format!("task list --ca {}", invalid_pem.display())).unwrap_err().to_string();
        assert!(error.contains("contains no PEM certificate"), "{error}");
        let error = options("task list --ca none.pem").unwrap_err().to_string();
        assert_eq!(error, "cannot read none.pem");
        assert!(parse("task list --cert c").is_err(), "--cert should require --cert-key");
    }
}

//! `boomerang config check`: prints the effective configuration, and runs the steps of a node's
//! startup that can reject it. It binds no port, contacts nothing and changes no file.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use boomerang_base::flags::SettingView;
use boomerang_base::metrics::Metrics;
use boomerang_cluster::Placement;
use boomerang_cluster::etcd::access::Access;
use boomerang_log::{fatal, report};
use boomerang_raft::peer_credentials::PeerCredentials;
use boomerang_server::tls::Tls;
use boomerang_service::auth::jwt::JwtVerifier;
use boomerang_store::data_dir::{DataDir, writable_paths};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use rustix::fs::{Access as FileAccess, access};
use rustix::io::Errno;
use tokio::runtime::Builder;
use tracing::Level;

use crate::command::{CommandError, INVALID, start_runtime};
use crate::file_limits;
use crate::settings::{MASK, NodeFlags, Settings, all_settings, innermost};

const PREFIX: &str = "BOOMERANG_";
/// Variables that `boomtool`, the SDKs or the image's entrypoint read, or that a worker passes to a
/// job, without [`PREFIX`]. The worker's own variables start with `WORKER_`, and those of
/// `boomerang postgres` with `POSTGRES_`.
const CLIENT_VARIABLES: &str = "ADDR CA CERT CERT_KEY CLIENT COMMAND CORRELATION_ID JOB_ATTEMPT \
    JOB_FENCE JOB_ID JOB_QUEUE JOB_WORKER NAMESPACE PASSWORD PAYLOAD PROFILE PROFILES TLS TOKEN";
/// How similar a variable's name must be to be suggested, from 0 to 1.
const SIMILARITY_MIN: f64 = 0.5;

#[derive(clap::Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate the configuration of 'boomerang serve', and print it with secrets masked
    #[command(after_help = "\
Takes the same flags, BOOMERANG_* variables and --config file as 'boomerang serve'. Prints the
effective configuration as TOML, with the source of each value. Loads the certificates and keys, but
opens no port, contacts nothing and changes nothing.

Exit codes: 0 valid; 1 the data directory or the open file limit is unusable; 2 invalid.

Examples:
  boomerang config check --config /etc/boomerang.toml
  boomerang config check --data-dir /var/lib/boomerang --shards 8 > boomerang.toml")]
    Check(CheckOptions),
}

#[derive(clap::Args)]
#[command(mut_args = hide_node_flag)]
pub(crate) struct CheckOptions {
    #[command(flatten)]
    node: NodeFlags,
}

/// `boomerang serve --help` lists them.
fn hide_node_flag(flag: Arg) -> Arg {
    flag.hide(true)
}

/// `cli` is the program's whole command line interface.
pub(crate) fn run(
    command: ConfigCommand,
    views: &[SettingView],
    cli: Command,
) -> Result<ExitCode, CommandError> {
    let ConfigCommand::Check(CheckOptions { node: flags }) = command;
    let unknown = unknown_variables(&cli);
    // Print even an invalid configuration, to show where the invalid value comes from.
    let mut text = to_toml(views, innermost(&cli.get_matches()));
    let settings = Settings::build(flags, false);
    if let Some(telemetry) = settings.as_ref().ok().and_then(|built| built.telemetry.as_ref()) {
        text.push_str("\n# Tracing, from the environment\n");
        for SettingView { name, value, .. } in telemetry.views() {
            let _ = writeln!(text, "# {name} = {value:?}");
        }
    }
    if let Err(error) = std::io::stdout().write_all(text.as_bytes())
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        return Err(format!("cannot write the configuration: {error}").into());
    }
    for (name, advice) in unknown {
        report(Level::WARN, &format!("{name} is not a setting and has no effect; {advice}"));
    }
    let (invalid, unusable) = match settings {
        Ok(settings) => (startup_errors(&settings), machine_errors(&settings)),
        Err(error) => (vec![error.to_string()], Vec::new()),
    };
    for error in invalid.iter().chain(&unusable) {
        fatal("error", error);
    }
    if !invalid.is_empty() {
        return Ok(ExitCode::from(INVALID));
    }
    if !unusable.is_empty() {
        return Ok(ExitCode::FAILURE);
    }
    report(Level::INFO, "The configuration is valid.");
    Ok(ExitCode::SUCCESS)
}

/// `given` holds the flags and variables, but not the config file.
fn to_toml(views: &[SettingView], given: &ArgMatches) -> String {
    let command = all_settings();
    let mut explicit = String::new();
    let mut defaults = String::new();
    for SettingView { name, value, is_explicit } in views {
        let flag = command.get_arguments().find(|flag| flag.get_long() == Some(name.as_str()));
        let flag = flag.expect("every setting is a flag");
        let takes_value = flag.get_action().takes_values();
        let is_integer = value.parse::<i64>().is_ok_and(|number| number.to_string() == *value);
        // JSON's strings are valid in TOML, and stay on one line.
        let literal = match takes_value && !is_integer {
            true => serde_json::Value::from(value.as_str()).to_string(),
            false => value.clone(),
        };
        let source = match (given.value_source(flag.get_id().as_str()), flag.get_env()) {
            (Some(ValueSource::CommandLine), _) => "flag".to_owned(),
            (Some(ValueSource::EnvVariable), Some(name)) => format!("variable {}", name.display()),
            _ => "file".to_owned(),
        };
        let _ = if *is_explicit && value.contains(MASK) {
            // A comment, so that the mask cannot become a password.
            writeln!(explicit, "# {name} = {literal}  # {source}, masked")
        } else if *is_explicit {
            writeln!(explicit, "{name} = {literal}  # {source}")
        } else if !takes_value || !flag.get_default_values().is_empty() {
            writeln!(defaults, "{name} = {literal}")
        } else if value.is_empty() {
            writeln!(defaults, "# {name} is not set")
        } else {
            writeln!(defaults, "# {name} defaults to {value}")
        };
    }
    format!("{explicit}\n# Defaults\n{defaults}")
}

/// The `BOOMERANG_*` variables in the environment that nothing reads, each with advice.
pub(crate) fn unknown_variables(cli: &Command) -> Vec<(String, String)> {
    let flags = cli.get_subcommands().flat_map(Command::get_arguments).chain(cli.get_arguments());
    let known: BTreeSet<&str> = flags
        .filter_map(|flag| flag.get_env()?.to_str()?.strip_prefix(PREFIX))
        .chain(CLIENT_VARIABLES.split_whitespace())
        .collect();
    let mut unknown = Vec::new();
    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let Some(rest) = name.strip_prefix(PREFIX) else { continue };
        if known.contains(rest)
            || rest.starts_with("WORKER_")
            || rest.starts_with("POSTGRES_")
            || is_service_link(&name, &value.to_string_lossy())
        {
            continue;
        }
        let similarity =
            |other: &str| strsim::normalized_damerau_levenshtein(&rest.to_uppercase(), other);
        let scores = known.iter().copied().map(|other| (similarity(other), other));
        let advice = match scores.max_by(|first, second| first.0.total_cmp(&second.0)) {
            Some((score, other)) if score >= SIMILARITY_MIN => {
                format!("did you mean {PREFIX}{other}?")
            }
            _ => "remove it, or see 'boomerang serve --help'".to_owned(),
        };
        unknown.push((name.to_string(), advice));
    }
    unknown.sort();
    unknown
}

/// Whether Kubernetes has set this variable for a service whose name starts with `boomerang`.
fn is_service_link(name: &str, value: &str) -> bool {
    let has_port_number = name
        .rsplit_once("_PORT_")
        .is_some_and(|(_, rest)| rest.starts_with(|c: char| c.is_ascii_digit()));
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || (name.ends_with("_PORT") && value.contains("://"))
        || has_port_number
}

/// The errors in the configuration that a node finds only while it starts.
pub(crate) fn startup_errors(settings: &Settings) -> Vec<String> {
    // The loaders spawn Tokio tasks that reload files and fetch keys. This runtime never runs them.
    let runtime = match start_runtime(&mut Builder::new_current_thread()) {
        Ok(runtime) => runtime,
        Err(error) => return vec![error],
    };
    let _entered = runtime.enter();
    let metrics = Metrics::new();
    let mut errors = Vec::<String>::new();
    if let Err(error) = Tls::load(&settings.server.tls, &metrics) {
        errors.push(error.to_string());
    }
    if settings.is_clustered()
        && let Err(error) =
            PeerCredentials::read(&settings.cluster, settings.node_id, &settings.peers, &metrics)
    {
        errors.push(error.to_string());
    }
    if let Placement::Etcd { access, .. } = &settings.placement
        && let Err(error) = Access::read(access)
    {
        errors.push(error.to_string());
    }
    if let Some(Err(error)) = settings.server.tokens.clone().map(JwtVerifier::new) {
        errors.push(error.to_string());
    }
    let listeners = settings.listeners();
    for (index, (flag, address)) in listeners.iter().enumerate() {
        let conflict = listeners[..index].iter().find(|(_, other)| overlap(*address, *other));
        if let Some((other_flag, _)) = conflict {
            let port = address.port();
            errors.push(format!("{flag}: port {port} is also used by {other_flag}; change one"));
        }
    }
    errors
}

/// Whether listening on one address prevents listening on the other.
fn overlap(first: SocketAddr, second: SocketAddr) -> bool {
    let covers = |wide: SocketAddr, other: SocketAddr| {
        wide.ip().is_unspecified() && wide.is_ipv4() == other.is_ipv4()
    };
    first.port() == second.port()
        && first.port() != 0
        && (first.ip() == second.ip() || covers(first, second) || covers(second, first))
}

/// The reasons why a node with valid settings could not start on this machine.
fn machine_errors(settings: &Settings) -> Vec<String> {
    let data_dir = check_data_dir_access(&settings.data_dir)
        .map_err(|error| format!("--data-dir: {error}; {DATA_DIR_ACCESS_FIX}"))
        .and_then(|()| check_data_dir_contents(settings));
    let files = file_limits::fit(&mut settings.clone(), file_limits::raise_limit());
    data_dir.err().into_iter().chain(files.err().map(|error| error.to_string())).collect()
}

pub(crate) const DATA_DIR_ACCESS_FIX: &str =
    "put it on a writable file system, and give it to the node's user with 'chown -R'";

pub(crate) fn check_data_dir_access(dir: &Path) -> Result<(), String> {
    check_writable_dir(dir)?;
    for path in writable_paths(dir) {
        match access(path.as_path(), FileAccess::READ_OK | FileAccess::WRITE_OK) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(format!("cannot write to {}: {error}", path.display())),
        }
    }
    Ok(())
}

pub(crate) fn check_data_dir_contents(settings: &Settings) -> Result<(), String> {
    let dir = &settings.data_dir;
    DataDir::validate(dir, &settings.identity(), settings.known_format)
        .map_err(|error| error.to_string())?;
    crate::virtual_clock::check_data_dir(settings).map_err(|error| error.to_string())?;
    settings.placement.check_data_dir(dir).map_err(|error| error.to_string())
}

/// Checks that this user can write to `dir`, or create it if it is missing.
pub(crate) fn check_writable_dir(dir: &Path) -> Result<(), String> {
    let existing = nearest_existing(dir);
    if !existing.is_dir() {
        return Err(format!("{} is not a directory", existing.display()));
    }
    access(existing.as_path(), FileAccess::WRITE_OK | FileAccess::EXEC_OK)
        .map_err(|error| format!("cannot write to {}: {error}", existing.display()))
}

/// `path` if it exists, and otherwise its closest ancestor that does.
pub(crate) fn nearest_existing(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    path.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new(".")).to_owned()
}

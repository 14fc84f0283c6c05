//! A node's settings, assembled once from the flags of all server crates.
//!
//! In order of precedence, a setting comes from its flag, its `BOOMERANG_*` variable, the
//! `--config` TOML file, or the default shown by `--help`. The file is converted into extra
//! command-line arguments, so clap parses all three sources and every error names a flag.
//!
//! Nothing that the state machine depends on is a setting, because settings can differ between
//! nodes. The exception is the shard count, which is fixed when the data directory is created and
//! compared with the stored count on every start.

use std::ffi::OsString;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use boomerang_base::clock::SystemClock;
use boomerang_base::dial::split_host_port;
use boomerang_base::flags::{InvalidFlag, SettingView, invalid_flag, non_empty, range};
use boomerang_callback::CallbackSettings;
use boomerang_callback::flags::CallbackFlags;
use boomerang_callback::guard::AllowedNetwork;
use boomerang_cli::{hide_unless, is_explicit, read_config_file};
use boomerang_cluster::Placement;
use boomerang_cluster::flags::PlacementFlags;
use boomerang_core::{InstantMs, SHARDS_MAX};
use boomerang_dispatch::DispatchSettings;
use boomerang_dispatch::flags::allowed_priority;
use boomerang_log::LogFormat;
use boomerang_raft::FailoverTimeout;
use boomerang_raft::flags::{PeerFlags, PeerSettings};
use boomerang_raft::log_retention::LogRetention;
use boomerang_schema::format::Format;
use boomerang_schema::sealing::Keyring;
use boomerang_server::compat::faktory::flags::{FaktoryFlags, FaktorySettings};
use boomerang_server::flags::{ServerFlags, ServerSettings};
use boomerang_server::tls::TlsSettings;
use boomerang_service::node::TestingOptions;
use boomerang_store::data_dir::Identity;
use boomerang_store::flags::StoreSettings;
use clap::{ArgMatches, Args as _};

use crate::memory::{MemoryFlags, MemoryLimit};
use crate::scheduled_backups::{BackupFlags, BackupSettings};
use crate::telemetry;

const SHARDS_DEFAULT: u16 = 4;

/// Unvalidated settings. Clap requires none of them, because they may come from the config file.
#[derive(Debug, Clone, clap::Args)]
#[command(mut_args = hide_uncommon)]
pub struct NodeFlags {
    /// ID of this node; must be unique in the cluster. With --etcd, a node that has lost its data
    /// keeps its ID and is rebuilt
    #[arg(long, value_name = "N", env = "BOOMERANG_NODE_ID")]
    #[arg(default_value_t = 1, value_parser = range(1, u64::MAX - 1))]
    pub node_id: u64,
    /// Directory for all stored data; created if missing
    #[arg(long, value_name = "DIR", env = "BOOMERANG_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for clients; port 0 picks a free port
    #[arg(long, value_name = "ADDR", env = "BOOMERANG_TCP_ADDR", default_value = "127.0.0.1:9973")]
    pub tcp_addr: String,
    /// Listen address for the REST API, panel, health checks and metrics
    #[arg(
        long,
        value_name = "ADDR",
        env = "BOOMERANG_HTTP_ADDR",
        default_value = "127.0.0.1:9974"
    )]
    pub http_addr: String,
    /// Listen address for other nodes; unused on a standalone node
    #[arg(
        long,
        value_name = "ADDR",
        env = "BOOMERANG_PEER_ADDR",
        default_value = "127.0.0.1:9975"
    )]
    pub peer_addr: String,
    /// Host name or IP address (no port) that others use to reach this node. Required in a cluster
    /// if the node listens on all interfaces
    #[arg(long, value_name = "HOST", env = "BOOMERANG_ADVERTISE_HOST")]
    pub advertise_host: Option<String>,
    /// Name of the cluster the data belongs to
    #[arg(long, value_name = "NAME", env = "BOOMERANG_CLUSTER", default_value = "boomerang")]
    pub cluster: String,
    /// Initial number of shards. Must match on all nodes and never change; add shards with
    /// 'boomtool cluster rebalance' [default: the data directory's, or 4]
    #[arg(long, value_name = "N", env = "BOOMERANG_SHARDS", value_parser = range(1, SHARDS_MAX))]
    pub shards: Option<u16>,
    #[command(flatten)]
    pub placement: PlacementFlags,
    #[command(flatten)]
    pub peers: PeerFlags,
    #[command(flatten)]
    pub log_retention: LogRetention,
    #[command(flatten)]
    pub server: ServerFlags,
    #[command(flatten)]
    pub faktory: FaktoryFlags,
    #[command(flatten)]
    pub dispatch: DispatchSettings,
    #[command(flatten)]
    pub callback: CallbackFlags,
    #[command(flatten)]
    pub backups: BackupFlags,
    #[command(flatten)]
    pub memory: MemoryFlags,
    #[command(flatten)]
    pub store: StoreSettings,
    /// Follow forward jumps of this machine's clock without limit. By default, a running node
    /// follows at most 10 seconds of a jump unless a majority of nodes confirms the new time, so
    /// that a wrong clock cannot fire tasks early. For the same reason, a node without peers pauses
    /// delivery if it starts more than 21 days after its last run
    #[arg(long, env = "BOOMERANG_ACCEPT_CLOCK_JUMP")]
    pub accept_clock_jump: bool,
    /// Start with the readable part of a corrupt store, losing any acknowledged writes that are
    /// unreadable. Also pass it once after rolling a standalone node back to a disk snapshot. With
    /// --etcd, the node's replicas then only serve as a source for 'boomerang recover'
    #[arg(long, env = "BOOMERANG_ACCEPT_DATA_LOSS")]
    pub accept_data_loss: bool,
    /// Set by the flag of that name, which only `boomerang dev` has.
    #[arg(skip)]
    pub insecure_no_auth: bool,
    /// For tests: a file with the offset and drift of this node's clocks
    // Not behind `fault-injection`, so that the fault tests can run against the shipped binary.
    #[arg(long, value_name = "FILE", hide = true)]
    pub test_clock: Option<PathBuf>,
    /// For tests: the newest storage format this node supports, to simulate the next release
    #[cfg(feature = "next-format")]
    #[arg(long, value_name = "FORMAT", env = "BOOMERANG_TEST_FORMAT", hide = true)]
    pub test_format: Option<u8>,
}

pub(crate) const LOG_FORMAT_VARIABLE: &str = "BOOMERANG_LOG_FORMAT";

// The settings that every subcommand accepts.
#[derive(clap::Args)]
pub(crate) struct LogFlags {
    /// Log filter, for example 'warn' or 'info,boomerang_dispatch=debug'
    #[arg(
        long,
        global = true,
        value_name = "FILTER",
        env = "BOOMERANG_LOG",
        default_value = "info"
    )]
    pub log: String,
    /// Format of everything written to stderr
    #[arg(long, global = true, value_name = "FORMAT", env = LOG_FORMAT_VARIABLE)]
    #[arg(value_enum, default_value = "text", hide_short_help = true)]
    pub log_format: LogFormat,
}

/// A command whose flags are all the settings that the config file can hold.
pub(crate) fn all_settings() -> clap::Command {
    LogFlags::augment_args(NodeFlags::augment_args(clap::Command::new("boomerang")))
}

fn hide_uncommon(flag: clap::Arg) -> clap::Arg {
    let common = [
        "data-dir",
        "tcp-addr",
        "http-addr",
        "shards",
        "admin-password",
        "tls-cert",
        "tls-key",
        "callback-allow",
    ];
    hide_unless(flag, &common)
}

/// Converts the TOML config file into command-line arguments, omitting settings that `matches`
/// already has from flags or environment variables.
pub fn flags_in_file(path: &Path, matches: &ArgMatches) -> Result<Vec<OsString>, InvalidFlag> {
    let command = all_settings();
    let flags =
        read_config_file(&command, path).map_err(|error| invalid_flag("--config", error))?;
    // Validate the values here, where an error can still name the file.
    let args =
        [OsString::from("boomerang")].into_iter().chain(flags.iter().map(|(_, flag)| flag.clone()));
    if let Err(error) = command.try_get_matches_from(args) {
        let text = error.to_string();
        let first_line = text.lines().next().unwrap_or_default();
        let reason = first_line.trim_start_matches("error: ");
        return Err(invalid_flag("--config", format!("{}: {reason}", path.display())));
    }
    Ok(flags
        .into_iter()
        .filter(|(id, _)| !is_explicit(matches, id))
        .map(|(_, flag)| flag)
        .collect())
}

/// The matches of the subcommand that takes the flags, such as `check` in `config check`.
pub(crate) fn innermost(matches: &ArgMatches) -> &ArgMatches {
    matches.subcommand().map_or(matches, |(_, sub_matches)| innermost(sub_matches))
}

/// Replaces a secret in a displayed setting.
pub(crate) const MASK: &str = "***";

/// Lists the effective value of every setting for display, with secrets redacted. A flag that is
/// hidden from `--help` is listed only if it is set.
pub fn setting_views(matches: &ArgMatches) -> Arc<[SettingView]> {
    let command = all_settings();
    let setting_views = command.get_arguments().filter_map(|flag| {
        let name = flag.get_long()?;
        let id = flag.get_id().as_str();
        let is_explicit = is_explicit(matches, flag.get_id());
        let value = match matches.get_raw(id) {
            None if name == "memory-max" => MemoryLimit::detect(None).to_string(),
            None => computed_default(flag),
            Some(_) if !flag.get_action().takes_values() => matches.get_flag(id).to_string(),
            Some(values) => {
                let values: Vec<_> = values.map(|value| value.to_string_lossy()).collect();
                redact(flag, values.join(","))
            }
        };
        let is_listed = is_explicit || !flag.is_hide_set();
        is_listed.then(|| SettingView { name: name.to_owned(), value, is_explicit })
    });
    setting_views.collect()
}

/// Masks a secret, or the credentials and the query in a list of URLs. The URLs may be malformed,
/// so this masks too much rather than too little.
fn redact(flag: &clap::Arg, value: String) -> String {
    let name = flag.get_long().unwrap_or_default();
    if ["password", "secret"].iter().any(|word| name.contains(word)) && !name.ends_with("-file") {
        return MASK.to_owned();
    }
    if !flag.get_value_names().unwrap_or_default().iter().any(|name| name.contains("URL")) {
        return value;
    }
    let mask_credentials = |part: &str| match part.rsplit_once('@') {
        Some((_, rest)) => format!("{MASK}@{rest}"),
        None => part.to_owned(),
    };
    let urls = value.split("://").map(mask_credentials).collect::<Vec<_>>().join("://");
    match urls.split_once('?') {
        Some((before, _)) => format!("{before}?{MASK}"),
        None => urls,
    }
}

/// Extracts the `[default: ...]` note from a flag's help text. Flags have such a note if their
/// default depends on other settings or on the machine.
fn computed_default(flag: &clap::Arg) -> String {
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    let default = help.rsplit_once("[default: ").and_then(|(_, rest)| rest.strip_suffix(']'));
    default.unwrap_or_default().to_owned()
}

/// The validated settings of a node.
#[derive(Debug, Clone)]
pub struct Settings {
    pub node_id: u64,
    pub data_dir: PathBuf,
    pub tcp_addr: SocketAddr,
    pub http_addr: SocketAddr,
    pub peer_addr: SocketAddr,
    /// `None` disables the Faktory protocol.
    pub faktory_addr: Option<SocketAddr>,
    pub faktory: FaktorySettings,
    pub cluster: String,
    pub advertise_host: Option<String>,
    pub placement: Placement,
    pub zone: String,
    pub peers: PeerSettings,
    pub failover_timeout: FailoverTimeout,
    pub log_retention: LogRetention,
    pub shards: u16,
    /// Set by `boomerang dev`: accepts any client name as an administrator.
    pub dev_mode: bool,
    pub server: ServerSettings,
    /// The keys that encrypt webhook secrets.
    pub keyring: Arc<Keyring>,
    pub dispatch: DispatchSettings,
    pub callback: CallbackSettings,
    /// Networks that callbacks may reach in addition to public addresses.
    pub callback_allowed: Vec<AllowedNetwork>,
    pub memory: MemoryLimit,
    pub store: StoreSettings,
    /// `None` disables scheduled backups.
    pub backups: Option<BackupSettings>,
    /// From the `OTEL_*` environment variables. `None` disables tracing.
    pub telemetry: Option<Box<telemetry::Config>>,
    /// See [`boomerang_base::clock::SystemClock::follow_wall`].
    pub accept_clock_jump: bool,
    pub accept_data_loss: bool,
    /// See [`boomerang_base::clock::SystemClock::skewed_by`].
    pub test_clock: Option<PathBuf>,
    /// Set by `boomerang dev --virtual-clock`.
    pub virtual_clock: Option<VirtualClockSettings>,
    pub testing: TestingOptions,
    /// The newest storage format this node supports.
    pub known_format: Format,
    /// All settings, formatted for display.
    pub setting_views: Arc<[SettingView]>,
}

#[derive(Debug, Clone, Copy)]
pub struct VirtualClockSettings {
    /// The time at which a new data directory starts. `None` is the real time.
    pub start_ms: Option<InstantMs>,
}

impl Settings {
    /// Validates the flags and their combinations. `dev_mode` is true for `boomerang dev`.
    pub fn build(flags: NodeFlags, dev_mode: bool) -> Result<Self, InvalidFlag> {
        let data_dir = flags.data_dir.ok_or_else(|| invalid_flag("--data-dir", "is required"))?;
        let cluster = flags.cluster;
        check_cluster_name(&cluster)?;
        // An unreadable identity file is reported when the directory is opened.
        let stored_shards = || Some(Identity::read(&data_dir).ok()??.shards);
        let shards = flags.shards.or_else(stored_shards).unwrap_or(SHARDS_DEFAULT);
        let node_id = flags.node_id;
        let placement = flags.placement.check(node_id)?;
        if dev_mode && placement != Placement::SingleNode {
            return Err(invalid_flag(
                "--etcd, --peers",
                "require 'boomerang serve'; 'boomerang dev' runs a single node",
            ));
        }
        if flags.accept_data_loss && matches!(placement, Placement::Static { .. }) {
            return Err(invalid_flag(
                "--accept-data-loss",
                "cannot be used with --peers, because the loss could spread to the other nodes",
            ));
        }
        // Only validates the priority.
        flags.dispatch.timer_thread_priority.map(allowed_priority).transpose()?;
        let peer_addr = resolve_address("--peer-addr", &flags.peer_addr)?;
        let advertise_host = non_empty(flags.advertise_host);
        let mut hosts = placement.hosts();
        if let Some(hosts) = &mut hosts {
            hosts.push(peer_addr.ip().to_string());
            hosts.extend(advertise_host.clone());
        }
        let failover_timeout = FailoverTimeout::new(flags.peers.failover_timeout.into());
        let mut peers = flags.peers.check(hosts, flags.server.revoked_certs())?;
        peers.host = match &placement {
            Placement::SingleNode => None,
            Placement::Static { peers, .. } => {
                let parts = peers.get(&node_id).and_then(|address| split_host_port(address));
                parts.map(|(host, _)| host.to_owned())
            }
            Placement::Etcd { .. } => {
                let ip = Some(peer_addr.ip()).filter(|ip| !ip.is_unspecified());
                advertise_host.clone().or(ip.map(|ip| ip.to_string()))
            }
        };
        let nodes_ca = peers.tls.as_ref().and_then(|files| files.callers_ca.clone());
        let faktory_addr = flags.faktory.faktory_addr.as_deref();
        let mut settings = Self {
            node_id,
            data_dir,
            tcp_addr: resolve_address("--tcp-addr", &flags.tcp_addr)?,
            http_addr: resolve_address("--http-addr", &flags.http_addr)?,
            peer_addr,
            faktory_addr: faktory_addr
                .map(|text| resolve_address("--faktory-addr", text))
                .transpose()?,
            faktory: flags.faktory.check(dev_mode)?,
            cluster,
            placement,
            zone: flags.placement.zone.unwrap_or_default(),
            peers,
            failover_timeout,
            log_retention: flags.log_retention,
            advertise_host,
            shards,
            dev_mode,
            keyring: flags.server.service.keyring()?,
            server: flags.server.check(nodes_ca, dev_mode)?,
            dispatch: flags.dispatch,
            callback_allowed: flags.callback.allowed(dev_mode)?,
            callback: flags.callback.settings,
            memory: MemoryLimit::detect(flags.memory.memory_max),
            store: flags.store,
            backups: flags.backups.check()?,
            telemetry: telemetry::Config::from_env()?.map(Box::new),
            accept_clock_jump: flags.accept_clock_jump,
            accept_data_loss: flags.accept_data_loss,
            test_clock: flags.test_clock,
            virtual_clock: None,
            testing: TestingOptions::default(),
            #[cfg(feature = "next-format")]
            known_format: flags
                .test_format
                .map_or(Format::NEWEST, Format)
                .clamp(Format::OLDEST, Format::NEXT),
            #[cfg(not(feature = "next-format"))]
            known_format: Format::NEWEST,
            setting_views: Arc::new([]),
        };
        flags.memory.fit(&mut settings)?;
        let may_listen_anywhere = settings.dev_mode && flags.insecure_no_auth;
        if !may_listen_anywhere {
            for (flag, address) in settings.listeners() {
                settings.check_listener(flag, address)?;
            }
        }
        Ok(settings)
    }

    fn check_listener(&self, flag: &str, address: SocketAddr) -> Result<(), InvalidFlag> {
        if address.ip().is_loopback() {
            return Ok(());
        }
        if self.dev_mode {
            let reason = format!(
                "{address} is not a loopback address, and 'boomerang dev' has no authentication; \
                 use 'boomerang serve', or add --insecure-no-auth if only trusted programs can \
                 connect, as with 'docker run -p 127.0.0.1:{port}:{port}'",
                port = address.port()
            );
            return Err(invalid_flag(flag, reason));
        }
        let TlsSettings { files, plaintext } = &self.server.tls;
        if flag != "--peer-addr" && files.is_none() && !plaintext {
            let reason = format!(
                "{address} is not a loopback address, so passwords would cross the network \
                 unencrypted; set --tls-cert and --tls-key, or --insecure-plaintext if another \
                 layer encrypts the traffic"
            );
            return Err(invalid_flag(flag, reason));
        }
        let is_routable = self.advertise_host.is_some() || !address.ip().is_unspecified();
        if self.is_clustered() && !is_routable && flag != "--faktory-addr" {
            let reason = format!("is required because {flag} listens on all interfaces");
            return Err(invalid_flag("--advertise-host", reason));
        }
        Ok(())
    }

    pub(crate) fn is_clustered(&self) -> bool {
        self.placement != Placement::SingleNode
    }

    /// The addresses that the node listens on, each with its flag.
    pub(crate) fn listeners(&self) -> Vec<(&'static str, SocketAddr)> {
        let mut listeners = vec![("--tcp-addr", self.tcp_addr), ("--http-addr", self.http_addr)];
        if self.is_clustered() {
            listeners.push(("--peer-addr", self.peer_addr));
        }
        listeners.extend(self.faktory_addr.map(|address| ("--faktory-addr", address)));
        listeners
    }

    /// The identity that the data directory must have, or gets if it is new.
    pub(crate) fn identity(&self) -> Identity {
        Identity {
            // A cluster node starts at the oldest storage format and learns the current one from
            // the cluster.
            format: if self.is_clustered() { Format::OLDEST } else { self.known_format },
            cluster: self.cluster.clone(),
            node_id: self.node_id,
            shards: self.shards,
        }
    }

    pub(crate) fn system_clock(&self) -> SystemClock {
        self.test_clock.as_deref().map_or_else(SystemClock::new, SystemClock::skewed_by)
    }
}

pub(crate) fn check_cluster_name(cluster: &str) -> Result<(), InvalidFlag> {
    if cluster.is_empty()
        || !cluster.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    {
        return Err(invalid_flag(
            "--cluster",
            "must contain only letters, digits, '-', '_' and '.'",
        ));
    }
    Ok(())
}

pub(crate) fn resolve_address(flag: &str, text: &str) -> Result<SocketAddr, InvalidFlag> {
    let mut addresses = text
        .to_socket_addrs()
        .map_err(|error| invalid_flag(flag, format!("'{text}' is not host:port: {error}")))?;
    let address = addresses.next();
    address.ok_or_else(|| invalid_flag(flag, format!("'{text}' does not resolve to an address")))
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    /// Parses `flags`, filling in unset ones from `file`.
    fn parse(flags: &str, file: Option<&Path>) -> Result<NodeFlags, Box<dyn std::error::Error>> {
        let mut args = vec![OsString::from("boomerang")];
        args.extend(flags.split_whitespace().map(OsString::from));
        if let Some(path) = file {
            args.extend(flags_in_file(path, &all_settings().try_get_matches_from(&args)?)?);
        }
        Ok(NodeFlags::from_arg_matches(&all_settings().try_get_matches_from(args)?)?)
    }

    fn build(flags: &str) -> Result<Settings, Box<dyn std::error::Error>> {
        Ok(Settings::build(parse(&format!("--data-dir d {flags}"), None)?, false)?)
    }

    #[test]
    fn setting_views_include_defaults_and_redact_secrets() {
        let setting_views = setting_views(&all_settings().get_matches_from([
            "boomerang",
            "--shards=2",
            "--admin-password=p",
        ]));
        for (name, value, is_explicit) in [
            ("shards", "2", true),
            ("admin-password", "***", true),
            ("timer-window", "30m", false),
            ("accept-data-loss", "false", false),
            ("bootstrap-expect", "--replicas", false),
        ] {
            assert!(
                setting_views.contains(&SettingView {
                    name: name.into(),
                    value: value.into(),
                    is_explicit
                }),
                "{name}"
            );
        }
    }

    /// Recognizes secrets more broadly than [`redact`] does, to catch a new flag that it misses.
    #[test]
    fn every_flag_that_may_hold_a_secret_is_redacted() {
        let words = ["pass", "secret", "token", "key", "credential", "auth", "header", "dsn"];
        let mut checked = 0;
        for flag in all_settings().get_arguments().filter(|flag| flag.get_action().takes_values()) {
            let name = flag.get_long().unwrap();
            let value_name = flag.get_value_names().unwrap()[0].as_str();
            let is_suspect = words.iter().any(|word| name.contains(word))
                || flag.is_hide_env_values_set()
                || (flag.is_hide_set() && !name.starts_with("test-"));
            let values: &[&str] = if value_name.contains("URL") || name.ends_with("-url") {
                &["https://a,https://u:hunter2,/?@x@b", "u:hunter2@a", "s3://a?token=hunter2"]
            } else if is_suspect && !["FILE", "DIR", "N", "DURATION"].contains(&value_name) {
                &["hunter2"]
            } else {
                continue;
            };
            for value in values {
                let args = ["boomerang".to_owned(), format!("--{name}={value}")];
                let views = setting_views(&all_settings().get_matches_from(args));
                let shown = &views.iter().find(|view| view.name == name).unwrap().value;
                assert!(shown.contains(MASK) && !shown.contains("hunter2"), "--{name}: {shown}");
            }
            checked += 1;
        }
        assert!(checked >= 10, "only {checked} flags were checked");
    }

    #[test]
    fn caches_follow_memory_max() {
        let sizes = |flags: &str| {
            let Settings { store, dispatch, .. } = build(flags).unwrap();
            let limits = store.limits;
            (
                limits.cache_bytes_max >> 20,
                limits.write_buffers_bytes_max >> 20,
                dispatch.timers_max,
            )
        };
        assert_eq!(sizes("--memory-max 256"), (14, 6, 196_608));
        assert_eq!(sizes("--memory-max 4096"), (256, 32, 4_000_000));
        assert_eq!(sizes("--memory-max 65536"), (256, 32, 4_000_000));
        let explicit =
            "--memory-max 8192 --cache-max 512 --write-buffers-max 128 --timers-max 1000";
        assert_eq!(sizes(explicit), (512, 128, 1_000));
    }

    #[test]
    fn callback_retry_window_sets_attempts() {
        let build_with_window = |window: &str| build(&format!("--callback-retry-window {window}"));
        for (window, attempts) in [("0s", 1), ("15s", 5), ("16s", 6), ("24h", 36), ("30d", 732)] {
            assert_eq!(
                build_with_window(window).unwrap().server.retry.callback.attempts_max,
                attempts,
                "{window}"
            );
        }
        assert_eq!(build("").unwrap().server.retry.callback, boomerang_core::Retry::CALLBACK);
        for window in ["31d", "soon"] {
            let error = build_with_window(window).unwrap_err().to_string();
            assert!(error.contains("for '--callback-retry-window "), "{error}");
        }
    }

    #[test]
    fn flags_override_file_and_file_overrides_defaults() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("boomerang.toml");
        let error_for = |text: &str| {
            std::fs::write(&path, text).unwrap();
            parse("", Some(&path)).unwrap_err().to_string()
        };
        assert!(error_for("shard = 4\n").contains("unknown setting 'shard'"));
        assert!(
            error_for("shards = [4]\n")
                .contains("'shards' must be a string or an integer, not array")
        );
        let error = error_for("shards = 1\nadmin-password = hunter2\n");
        assert!(error.contains("boomerang.toml: invalid TOML in line 2: "), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
        assert!(
            error_for("insecure-plaintext = 1\n").contains("must be true or false, not integer")
        );
        let error = error_for("shards = \"four\"\n");
        assert!(
            error.contains("boomerang.toml: invalid value 'four' for '--shards <N>'"),
            "{error}"
        );
        std::fs::write(
            &path,
            "shards = 4\ntimer-window = \"10m\"\nnode-id = 7\ninsecure-plaintext = true\n",
        )
        .unwrap();
        let flags = parse("--data-dir d --shards 2", Some(&path)).unwrap();
        let settings = Settings::build(flags, false).unwrap();
        assert_eq!(
            (settings.shards, settings.node_id, settings.dispatch.window_ms),
            (2, 7, 600_000)
        );
        assert_eq!((settings.tcp_addr.port(), settings.server.tls.plaintext), (9973, true));
        std::fs::write(&path, "insecure-plaintext = false\n").unwrap();
        let flags = self::parse("--data-dir d", Some(&path)).unwrap();
        assert!(!Settings::build(flags, false).unwrap().server.tls.plaintext);
    }

    #[test]
    fn invalid_setting_error_names_the_flag() {
        for (flags, text) in [
            ("--shards 0", "'0' for '--shards"),
            ("--shards 5000", "4096"),
            ("--tcp-addr nowhere", "--tcp-addr"),
            ("--timer-window 10", "--timer-window"),
            ("--tick-ms 0", "--tick-ms"),
            ("--cluster a/b", "--cluster"),
            ("--payload-max 1048576", "--payload-max"),
            (
                "--delay-max 50ms",
                "--interval-min: 100ms exceeds --delay-max 50ms; lower --interval-min",
            ),
            ("--tcp-addr 0.0.0.0:1", "--tcp-addr: 0.0.0.0:1 is not a loopback address"),
            ("--http-addr [::]:1 --tls-cert c", "--tls-cert, --tls-key: must be set together"),
            ("--http-addr [::]:1", "--insecure-plaintext"),
            ("--faktory-addr 0.0.0.0:1 --faktory-secret 0123456789abcdef", "--insecure-plaintext"),
            ("--tls-client-ca c", "--tls-client-ca: requires --tls-cert"),
            (
                "--callback-allow 10.0.0.0/8,localhost",
                "--callback-allow: 'localhost' is not a valid network",
            ),
            ("--destination-in-flight-max 0", "--destination-in-flight-max"),
            ("--session-timeout 1ms", "--session-timeout <DURATION>': must be from 100ms to 365d"),
            ("--history-retention 32d", "--history-retention"),
            ("--backup-to ftp://a/b", "--backup-to: must be a path"),
            ("--backup-to b --backup-keep 0", "--backup-keep"),
            ("--cache-max 0", "--cache-max"),
            ("--memory-max 255", "--memory-max <MIB>': must be from 256"),
            ("--memory-max 256 --cache-max 64", "--cache-max: must be at most 14 with a memory"),
            ("--memory-max 256 --write-buffers-max 32", "--write-buffers-max: must be at most"),
            ("--memory-max 256 --timers-max 4000000", "lower it or raise --memory-max"),
            ("--memory-max 256 --frame-max 4194304", "--frame-max: must be at most 2097152"),
            (
                "--memory-max 256 --frame-max 2097152 --payload-max 2000000",
                "--payload-max: must be at most 1048576",
            ),
            ("--peers 2=a:1", "must include this node (--node-id 1)"),
            ("--peers 1=a:1,1=b:1", "listed twice"),
            ("--peers 1=a:1,1000000000000000=b:1", "node ID 1000000000000000 exceeds"),
            ("--peers 1=a", "not host:port"),
            ("--peers a:1", "not number=host:port"),
            ("--etcd a:2379", "not a URL"),
            ("--etcd http://u:p@a:2379", "--etcd: must not contain credentials"),
            ("--peers 1=a:1 --accept-data-loss", "--accept-data-loss: cannot be used with"),
            ("--etcd http://a --peers 1=a:1", "together"),
            (
                "--etcd http://a --etcd-user u",
                "--etcd-user, --etcd-password-file: must be set together",
            ),
            ("--etcd http://a --etcd-user u --etcd-password p --etcd-password-file f", "together"),
            ("--etcd http://a --etcd-ca c", "https:// URLs"),
            ("--etcd https://a --etcd-cert c", "--etcd-cert, --etcd-key: must be set together"),
            ("--peer-cert c", "--peer-ca"),
            (
                "--peers 1=127.0.0.1:1,2=127.0.0.1:2",
                "--peer-cert, --peer-key, --peer-ca: are needed in a cluster",
            ),
            ("--etcd http://a", "'boomerang certs'"),
            ("--etcd http://a --peer-addr 10.0.0.1:1 --cluster-secret-file f", "'10.0.0.1' is not"),
            ("--etcd http://a --advertise-host a --cluster-secret-file f", "'a' is not"),
            (
                "--etcd http://a --peer-addr 0.0.0.0:1 --advertise-host 127.0.0.1 \
                 --cluster-secret-file f",
                "'0.0.0.0' is not",
            ),
            ("--peers 1=127.0.0.1:1,2=b:2 --cluster-secret-file f", "'b' is not"),
            ("--cluster-secret-file f --cluster-secret t", "together"),
            (
                "--failover-timeout 449ms",
                "--failover-timeout <DURATION>': must be from 450ms to 10s",
            ),
            ("--raft-log-retention 10", "--raft-log-retention <DURATION>': "),
            ("--raft-log-retention 7h", "--raft-log-retention <DURATION>': must be from 0s to 6h"),
            ("--raft-log-retention-size 1099511627777", "--raft-log-retention-size <MIB>': "),
            ("--jwt-keys k", "--jwt-keys, --jwt-issuer, --jwt-audience: must be set together"),
            ("--jwt-issuer i --jwt-audience a --jwt-keys http://a/", "--jwt-keys: must start"),
            (
                "--jwt-issuer i --jwt-audience a --jwt-keys k --jwt-leeway 61s",
                "--jwt-leeway <DURATION>': must be",
            ),
            (
                "--jwt-issuer i --jwt-audience a --jwt-keys k --jwt-role-map sre",
                "--jwt-role-map: 'sre' must have the form VALUE=ROLE",
            ),
            (
                "--jwt-issuer i --jwt-audience a --jwt-keys k --jwt-role-map a=king",
                "--jwt-role-map: 'a=king': role:",
            ),
        ] {
            let error = build(flags).unwrap_err().to_string();
            assert!(error.contains(text), "{flags}: {error}");
        }
        assert!(
            Settings::build(parse("", None).unwrap(), false)
                .unwrap_err()
                .to_string()
                .starts_with("--data-dir")
        );
    }

    #[test]
    fn dev_node_listens_beyond_loopback_only_on_request() {
        for flag in ["--tcp-addr", "--http-addr", "--faktory-addr"] {
            let mut flags = parse(&format!("--data-dir d {flag} 0.0.0.0:0"), None).unwrap();
            let error = Settings::build(flags.clone(), true).unwrap_err().to_string();
            assert!(error.starts_with(flag) && error.contains("--insecure-no-auth"), "{error}");
            flags.insecure_no_auth = true;
            Settings::build(flags, true).unwrap();
        }
    }
}

//! Flags for client authentication and limits.

use std::path::PathBuf;
use std::sync::Arc;

use axum::http::HeaderValue;
use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{DurationMs, WrongFlag, duration, range, within, wrong};
use boomerang_schema::sealing::Keyring;
use boomerang_service::audit::AuditLimits;
use boomerang_service::auth::authenticator::PASSWORD_BYTES_MAX;
use boomerang_service::auth::flags::TokenFlags;
use boomerang_service::auth::jwt::TokenSettings;
use boomerang_service::jobs::logs::LogSettings;
use boomerang_task::{Limits, Retry};

use crate::connection_limiter::ConnectionLimits;
use crate::rest::RestSettings;
use crate::rest::panel::flags::PanelFlags;
use crate::tcp::TcpSettings;
use crate::tls::TlsSettings;

/// Sessions of a node at a time.
const SESSIONS_MAX: usize = 100_000;
/// A frame must be able to carry what the protocol needs besides a payload.
const FRAME_BYTES_MIN: usize = 4 * 1024;
/// Leaves room to add a duration to a timestamp without overflow.
const DURATION_MAX: DurationMs = DurationMs(u64::MAX / 4);

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Clients")]
pub struct ServerFlags {
    /// Password of the client `admin`, set at the first start. Without one, it is made up and left in
    /// `<data-dir>/admin-password`
    #[arg(long, value_name = "PASSWORD", env = "BOOMERANG_ADMIN_PASSWORD", hide_env_values = true)]
    pub admin_password: Option<String>,
    /// Certificate of the listeners for clients, over TCP and HTTP, PEM: they speak TLS. Read again when it changes, and at
    /// SIGHUP
    #[arg(long, value_name = "FILE", env = "BOOMERANG_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// Key of --tls-cert, PEM
    #[arg(long, value_name = "FILE", env = "BOOMERANG_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// Who signs the certificates of clients, PEM: whoever shows one is the client that it names, and needs no
    /// password. The others come by password or key as before. Not an authority of --peer-ca: 'boomerang certs
    /// --client' makes one. Read again as --tls-cert is
    #[arg(long, value_name = "FILE", env = "BOOMERANG_TLS_CLIENT_CA")]
    pub tls_client_ca: Option<PathBuf>,
    /// Takes clients without TLS: beyond loopback, or beside TLS while clients change over to it. Their passwords can be
    /// read on the way
    #[arg(long, env = "BOOMERANG_INSECURE_PLAINTEXT", value_parser = clap::builder::FalseyValueParser::new())]
    pub insecure_plaintext: bool,
    /// File with a key that webhook secrets are sealed with before they are stored: 64 hexadecimal digits, as 'openssl rand -hex
    /// 32' makes them, the same for all nodes. To change it, put the new key on a line before the old one, restart all nodes,
    /// then take the old one away. The text can be given in BOOMERANG_SECRETS_KEY as well. Without, they are stored as they are
    #[arg(long, value_name = "FILE", env = "BOOMERANG_SECRETS_KEY_FILE")]
    pub secrets_key_file: Option<PathBuf>,
    /// Not in --help: whoever is on the machine can read arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_SECRETS_KEY", hide = true)]
    pub secrets_key: Option<String>,
    /// How long to keep audit log entries; see 'boomtool audit'
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_AUDIT_KEEP")]
    #[arg(default_value_t = DurationMs(AuditLimits::default().kept_ms))]
    #[arg(value_parser = range(DurationMs(60_000), DURATION_MAX))]
    pub audit_keep: DurationMs,
    /// Maximum audit log entries for rejected logins
    #[arg(long, value_name = "N", env = "BOOMERANG_AUDIT_MAX")]
    #[arg(default_value_t = AuditLimits::default().refused_max, value_parser = range::<u64>(1, 100_000_000))]
    pub audit_max: u64,
    /// Number of nodes that store each job's log; must match on all nodes
    #[arg(long, value_name = "N", env = "BOOMERANG_LOG_REPLICAS")]
    #[arg(default_value_t = LogSettings::default().replicas, value_parser = range::<usize>(1, 16))]
    pub log_replicas: usize,
    /// Disk space, in MiB, for the logs of all jobs on this node; the oldest make room [default: 10240, or a tenth of the disk if
    /// that is less]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_JOB_LOGS_MAX", value_parser = range::<u64>(1, 200_000))]
    pub job_logs_max: Option<u64>,
    /// How long a session lasts without being refreshed
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_SESSION_TIMEOUT")]
    #[arg(default_value = "30m", value_parser = duration("100ms", "365d"))]
    pub session_timeout: DurationMs,
    #[arg(long, value_name = "N", env = "BOOMERANG_CONNECTIONS_MAX")]
    #[arg(value_parser = range::<usize>(1, 1_000_000))]
    #[arg(help = format!(
        "Maximum client connections; unauthenticated ones are evicted first [default: {}, or as many as 'ulimit -n' allows]",
        TcpSettings::default().connections.all
    ))]
    pub connections_max: Option<usize>,
    /// Client connections from one address, or one network of IPv6, at a time [default: half of --connections-max]
    #[arg(long, value_name = "N", env = "BOOMERANG_CONNECTIONS_PER_ADDRESS_MAX")]
    pub connections_per_address_max: Option<usize>,
    /// Disconnect a client that does not read its responses for this long
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_WRITE_TIMEOUT")]
    #[arg(default_value_t = TcpSettings::default().write_timeout.into(), value_parser = duration("100ms", "1h"))]
    pub write_timeout: DurationMs,
    /// How far ahead a task may be due
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_DELAY_MAX")]
    #[arg(default_value_t = DurationMs(Limits::default().delay_max_ms))]
    #[arg(value_parser = range(DurationMs(1), DURATION_MAX))]
    pub delay_max: DurationMs,
    /// Shortest interval of a recurring task, unless overridden for its client
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_INTERVAL_MIN")]
    #[arg(default_value_t = DurationMs(Limits::default().interval_min_ms))]
    pub interval_min: DurationMs,
    /// How long to retry a callback that has no retry policy, from 0s (no retries) to 30d. Applies
    /// to new tasks and workflow runs
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_CALLBACK_RETRY_WINDOW")]
    #[arg(default_value = "24h", value_parser = duration("0s", "30d"))]
    // 30 days of hourly retries stay below the limit of 1,000 attempts.
    pub callback_retry_window: DurationMs,
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_PAYLOAD_MAX")]
    #[arg(help = format!(
        "Largest payload, in bytes [default: {}, or half of --frame-max if that is less]",
        Limits::default().payload_bytes_max
    ))]
    pub payload_max: Option<usize>,
    /// Largest frame, in bytes
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_FRAME_MAX")]
    #[arg(default_value_t = TcpSettings::default().frame_bytes_max, value_parser = range(FRAME_BYTES_MIN, 64 << 20))]
    pub frame_max: usize,
    /// Answers the panel of the original Boomerang over HTTP, too, under /api
    #[arg(long, env = "BOOMERANG_COMPAT_ORIGINAL_WEB", value_parser = clap::builder::FalseyValueParser::new())]
    pub compat_original_web: bool,
    /// Answers the clients and workers of a simple job scheduler over HTTP, too, under /jobs and /workers
    #[arg(long, env = "BOOMERANG_COMPAT_JOBS", value_parser = clap::builder::FalseyValueParser::new())]
    pub compat_jobs: bool,
    /// How long a --compat-jobs job may run before it is considered lost and retried
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_COMPAT_JOBS_TIMEOUT")]
    #[arg(default_value = "1h", value_parser = duration("100ms", "30d"))]
    pub compat_jobs_timeout: DurationMs,
    /// Pages that may ask over HTTP from a browser, by their origins: scheme and host, and port unless it is the usual one
    #[arg(long, value_name = "ORIGIN,ORIGIN", env = "BOOMERANG_CORS_ORIGINS", value_delimiter = ',')]
    pub cors_origins: Vec<String>,
    #[command(flatten)]
    pub tokens: TokenFlags,
    #[command(flatten)]
    pub panel: PanelFlags,
}

/// What this room runs with.
#[derive(Debug, Clone)]
pub struct ServerSettings {
    pub admin_password: Option<String>,
    pub session_lifetime_ms: u64,
    pub sessions_max: usize,
    pub limits: Limits,
    pub callback_retry: Retry,
    pub tcp: TcpSettings,
    /// Somebody has said how many connections there may be: so many, or none.
    pub connections_are_given: bool,
    pub tls: TlsSettings,
    pub audit: AuditLimits,
    pub logs: LogSettings,
    /// Empty when secrets are stored as they are.
    pub keyring: Arc<Keyring>,
    /// `None`: nobody gets in by a JSON Web Token.
    pub tokens: Option<TokenSettings>,
    /// Without whether the node is open.
    pub rest: RestSettings,
}

impl ServerFlags {
    /// `nodes_ca`: who signs the certificates of nodes.
    pub fn check(self, nodes_ca: Option<PemFile>) -> Result<ServerSettings, WrongFlag> {
        let payload = self.payload_max.unwrap_or(Limits::default().payload_bytes_max.min(self.frame_max / 2));
        let limits = Limits {
            delay_max_ms: self.delay_max.0,
            interval_min_ms: within("--interval-min", self.interval_min, DurationMs(1), self.delay_max)?.0,
            // A frame carries the rest of the task along with its payload.
            payload_bytes_max: within("--payload-max", payload, 0, self.frame_max - FRAME_BYTES_MIN / 2)?,
        };
        let (frame_bytes_max, write_timeout) = (self.frame_max, self.write_timeout.into());
        let mut tcp = TcpSettings { frame_bytes_max, write_timeout, ..TcpSettings::default() };
        let all = self.connections_max.unwrap_or(tcp.connections.all);
        let of_an_address = self.connections_per_address_max.unwrap_or(all.div_ceil(2));
        let of_an_address = within("--connections-per-address-max", of_an_address, 1, all)?;
        tcp.connections = ConnectionLimits { all, of_an_address };
        let files = match (self.tls_cert, self.tls_key) {
            (Some(cert), Some(key)) => Some(TlsFiles {
                cert: PemFile::new("--tls-cert", cert),
                key: PemFile::new("--tls-key", key),
                callers_ca: self.tls_client_ca.map(|path| PemFile::new("--tls-client-ca", path)),
                nodes_ca,
            }),
            (None, None) if self.tls_client_ca.is_some() => {
                return Err(wrong("--tls-client-ca", "needs --tls-cert and --tls-key: certificates are shown by TLS"));
            }
            (None, None) => None,
            _ => return Err(wrong("--tls-cert, --tls-key", "are needed together, or none of them")),
        };
        let tls = TlsSettings { files, plaintext: self.insecure_plaintext };
        let admin_password = self.admin_password.filter(|password| !password.is_empty());
        if admin_password.as_ref().is_some_and(|password| password.len() > PASSWORD_BYTES_MAX) {
            return Err(wrong("--admin-password", format!("is longer than {PASSWORD_BYTES_MAX} bytes")));
        }
        let keyring = keyring(self.secrets_key_file, self.secrets_key.filter(|text| !text.is_empty()))?;
        let tokens = self.tokens.check()?;
        let panel = self.panel.check(tokens.as_ref())?;
        Ok(ServerSettings {
            admin_password,
            session_lifetime_ms: self.session_timeout.0,
            sessions_max: SESSIONS_MAX,
            limits,
            callback_retry: Retry::CALLBACK.spanning(self.callback_retry_window.0),
            tcp,
            connections_are_given: self.connections_max.is_some(),
            tls,
            tokens,
            rest: RestSettings {
                open: false,
                panel,
                original_web: self.compat_original_web,
                compat_jobs_timeout_ms: self.compat_jobs.then_some(self.compat_jobs_timeout.0),
                origins: self.cors_origins.iter().map(|text| origin(text)).collect::<Result<Vec<_>, _>>()?.into(),
            },
            audit: AuditLimits { kept_ms: self.audit_keep.0, refused_max: self.audit_max },
            logs: LogSettings { replicas: self.log_replicas, bytes_max: self.job_logs_max.map(|mib| mib << 20) },
            keyring,
        })
    }
}

fn origin(text: &str) -> Result<HeaderValue, WrongFlag> {
    let is_one = url::Url::parse(text).is_ok_and(|url| url.origin().ascii_serialization() == text);
    let value = HeaderValue::from_str(text).ok().filter(|_| is_one);
    value.ok_or_else(|| wrong("--cors-origins", format!("'{text}' is no origin, like 'https://panel.example'")))
}

fn keyring(file: Option<PathBuf>, text: Option<String>) -> Result<Arc<Keyring>, WrongFlag> {
    const FLAG: &str = "--secrets-key-file";
    let text = match (file, text) {
        (None, None) => return Ok(Arc::default()),
        (Some(_), Some(_)) => return Err(wrong(FLAG, "cannot be given together with BOOMERANG_SECRETS_KEY")),
        (None, Some(text)) => text,
        (Some(path), None) => std::fs::read_to_string(&path)
            .map_err(|error| wrong(FLAG, format!("cannot read {}: {error}", path.display())))?,
    };
    Keyring::read(&text).map(Arc::new).map_err(|error| wrong(FLAG, error.to_string()))
}

//! The flags of this room: who gets in, and how much anybody may ask for.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderValue;
use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{WrongFlag, duration_ms, within, wrong};
use boomerang_schema::sealing::Keyring;
use boomerang_service::auth::audit_buffer::AuditLimits;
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

const SESSION_DEFAULT: Duration = Duration::from_secs(30 * 60);
/// Sessions of a node at a time.
const SESSIONS_MAX: usize = 100_000;
/// A frame must be able to carry what the protocol needs besides a payload.
const FRAME_BYTES_MIN: usize = 4 * 1024;
const FRAME_BYTES_MOST: usize = 64 * 1024 * 1024;
/// Stays below the limit of 1,000 attempts at one attempt per hour.
const RETRY_WINDOW_MS_MAX: u64 = 30 * 24 * 3_600_000;

#[derive(Debug, Clone, Default, clap::Args)]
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
    /// How long what administrators did and refused logins are remembered: 'boomtool audit' [default: 365d]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_AUDIT_KEEP")]
    pub audit_keep: Option<String>,
    /// How many entries of refused logins are remembered at most [default: 100000]
    #[arg(long, value_name = "N", env = "BOOMERANG_AUDIT_MAX")]
    pub audit_max: Option<u64>,
    /// Nodes that keep the log of a job; the same for all nodes [default: 2]
    #[arg(long, value_name = "N", env = "BOOMERANG_LOG_REPLICAS")]
    pub log_replicas: Option<usize>,
    /// Disk space, in MiB, for the logs of all jobs on this node; the oldest make room [default: 10240, or a tenth of the disk if
    /// that is less]
    #[arg(long, value_name = "MIB", env = "BOOMERANG_JOB_LOGS_MAX")]
    pub job_logs_max: Option<u64>,
    /// How long a session lasts without being refreshed [default: 30m]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_SESSION_TIMEOUT")]
    pub session_timeout: Option<String>,
    /// Client connections at a time; of more, those go first that have not authenticated [default: 10000,
    /// or as many as 'ulimit -n' leaves room for]
    #[arg(long, value_name = "N", env = "BOOMERANG_CONNECTIONS_MAX")]
    pub connections_max: Option<usize>,
    /// Client connections from one address, or one network of IPv6, at a time [default: half of --connections-max]
    #[arg(long, value_name = "N", env = "BOOMERANG_CONNECTIONS_PER_ADDRESS_MAX")]
    pub connections_per_address_max: Option<usize>,
    /// A client that does not take its answers for this long is disconnected [default: 10s]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_WRITE_TIMEOUT")]
    pub write_timeout: Option<String>,
    /// How far ahead a task may be due [default: 1825d]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_DELAY_MAX")]
    pub delay_max: Option<String>,
    /// Shortest interval of a recurring task, unless an administrator has set another for its client [default: 100ms]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_INTERVAL_MIN")]
    pub interval_min: Option<String>,
    /// How long to retry a callback that has no retry policy, from 0s (no retries) to 30d. Applies
    /// to new tasks and workflow runs [default: 24h]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_CALLBACK_RETRY_WINDOW")]
    pub callback_retry_window: Option<String>,
    /// Largest payload, in bytes [default: 524288]
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_PAYLOAD_MAX")]
    pub payload_max: Option<usize>,
    /// Largest frame, in bytes [default: 1048576]
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_FRAME_MAX")]
    pub frame_max: Option<usize>,
    /// Answers the panel of the original Boomerang over HTTP, too, under /api
    #[arg(long, env = "BOOMERANG_COMPAT_ORIGINAL_WEB", value_parser = clap::builder::FalseyValueParser::new())]
    pub compat_original_web: bool,
    /// Answers the clients and workers of a simple job scheduler over HTTP, too, under /jobs and /workers
    #[arg(long, env = "BOOMERANG_COMPAT_JOBS", value_parser = clap::builder::FalseyValueParser::new())]
    pub compat_jobs: bool,
    /// Longest run of a job of --compat-jobs; then its report is taken for lost, and it is tried again [default: 1h]
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_COMPAT_JOBS_TIMEOUT")]
    pub compat_jobs_timeout: Option<String>,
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
        let mut limits = Limits::default();
        if let Some(delay_ms) = duration_ms("--delay-max", self.delay_max.as_deref())? {
            limits.delay_max_ms = within("--delay-max", delay_ms, 1, u64::MAX / 4)?;
        }
        if let Some(interval_ms) = duration_ms("--interval-min", self.interval_min.as_deref())? {
            limits.interval_min_ms = within("--interval-min", interval_ms, 1, limits.delay_max_ms)?;
        }
        let mut tcp = TcpSettings::default();
        if let Some(frame) = self.frame_max {
            tcp.frame_bytes_max = within("--frame-max", frame, FRAME_BYTES_MIN, FRAME_BYTES_MOST)?;
            limits.payload_bytes_max = limits.payload_bytes_max.min(tcp.frame_bytes_max / 2);
        }
        if let Some(payload) = self.payload_max {
            // In a callback and in `get`, a payload travels with everything else about its task.
            limits.payload_bytes_max = within("--payload-max", payload, 0, tcp.frame_bytes_max - FRAME_BYTES_MIN / 2)?;
        }
        if let Some(timeout) = duration_ms("--write-timeout", self.write_timeout.as_deref())? {
            tcp.write_timeout = Duration::from_millis(within("--write-timeout", timeout, 100, 3_600_000)?);
        }
        let all = self.connections_max.unwrap_or(tcp.connections.all);
        let all = within("--connections-max", all, 1, 1_000_000)?;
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
        let session = duration_ms("--session-timeout", self.session_timeout.as_deref())?;
        let session = session.unwrap_or(u64::try_from(SESSION_DEFAULT.as_millis()).expect("half an hour"));
        let session_lifetime_ms = within("--session-timeout", session, 100, 365 * 24 * 3_600_000)?;
        let mut audit = AuditLimits::default();
        if let Some(kept_ms) = duration_ms("--audit-keep", self.audit_keep.as_deref())? {
            audit.kept_ms = within("--audit-keep", kept_ms, 60_000, u64::MAX / 4)?;
        }
        if let Some(entries_max) = self.audit_max {
            audit.refused_max = within("--audit-max", entries_max, 1, 100_000_000)?;
        }
        let mut logs = LogSettings::default();
        if let Some(replicas) = self.log_replicas {
            logs.replicas = within("--log-replicas", replicas, 1, 16)?;
        }
        if let Some(mib) = self.job_logs_max {
            logs.bytes_max = Some(within("--job-logs-max", mib, 1, 200_000)? * 1024 * 1024);
        }
        let run_ms = duration_ms("--compat-jobs-timeout", self.compat_jobs_timeout.as_deref())?.unwrap_or(3_600_000);
        let run_ms = within("--compat-jobs-timeout", run_ms, 100, 30 * 24 * 3_600_000)?;
        let keyring = keyring(self.secrets_key_file, self.secrets_key.filter(|text| !text.is_empty()))?;
        let tokens = self.tokens.check()?;
        let panel = self.panel.check(tokens.as_ref())?;
        Ok(ServerSettings {
            admin_password,
            session_lifetime_ms,
            sessions_max: SESSIONS_MAX,
            limits,
            callback_retry: callback_retry(self.callback_retry_window.as_deref())?,
            tcp,
            connections_are_given: self.connections_max.is_some(),
            tls,
            tokens,
            rest: RestSettings {
                open: false,
                panel,
                original_web: self.compat_original_web,
                compat_jobs_timeout_ms: self.compat_jobs.then_some(run_ms),
                origins: self.cors_origins.iter().map(|text| origin(text)).collect::<Result<Vec<_>, _>>()?.into(),
            },
            audit,
            logs,
            keyring,
        })
    }
}

fn callback_retry(window: Option<&str>) -> Result<Retry, WrongFlag> {
    const FLAG: &str = "--callback-retry-window";
    let Some(window_ms) = duration_ms(FLAG, window)? else { return Ok(Retry::CALLBACK) };
    if window_ms > RETRY_WINDOW_MS_MAX {
        return Err(wrong(FLAG, "is too long; use a duration from 0s (no retries) to 30d"));
    }
    Ok(Retry::CALLBACK.spanning(window_ms))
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

//! Flags for the client transports. The service layer's flags are embedded here to control where
//! they appear in `--help`.

use std::path::PathBuf;

use axum::http::HeaderValue;
use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{DurationMs, InvalidFlag, duration, invalid_flag, range, within};
use boomerang_service::auth::flags::TokenFlags;
use boomerang_service::flags::{
    AdminFlags, FRAME_OVERHEAD_BYTES, ServiceSettings, StateFlags, TaskFlags,
};

use crate::connection_limiter::ConnectionLimits;
use crate::rest::RestSettings;
use crate::rest::panel::flags::PanelFlags;
use crate::tcp::TcpSettings;
use crate::tls::TlsSettings;

/// The smallest allowed `--frame-max`. It leaves as many bytes for a task's payload as for its
/// other fields.
const FRAME_BYTES_MIN: usize = 2 * FRAME_OVERHEAD_BYTES;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Clients")]
pub struct ServerFlags {
    #[command(flatten)]
    pub admin: AdminFlags,
    /// Server certificate (PEM) that enables TLS on the TCP and HTTP client listeners. Reloaded
    /// when the file changes and on SIGHUP
    #[arg(long, value_name = "FILE", env = "BOOMERANG_TLS_CERT")]
    pub tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, value_name = "FILE", env = "BOOMERANG_TLS_KEY")]
    pub tls_key: Option<PathBuf>,
    /// CA for client certificates (PEM). A caller that presents a certificate is authenticated as
    /// the client named in the certificate and needs no password. Other callers still use a
    /// password or API key. Must differ from --peer-ca; 'boomerang certs --client' creates a
    /// suitable CA. Reloaded like --tls-cert
    #[arg(long, value_name = "FILE", env = "BOOMERANG_TLS_CLIENT_CA")]
    pub tls_client_ca: Option<PathBuf>,
    /// Accept client connections without TLS, either on non-loopback addresses or alongside TLS
    /// while clients migrate. Passwords sent without TLS can be intercepted
    #[arg(long, env = "BOOMERANG_INSECURE_PLAINTEXT", value_parser = clap::builder::FalseyValueParser::new())]
    pub insecure_plaintext: bool,
    #[command(flatten)]
    pub state: StateFlags,
    #[arg(long, value_name = "N", env = "BOOMERANG_CONNECTIONS_MAX")]
    #[arg(value_parser = range::<usize>(1, 1_000_000))]
    #[arg(help = format!(
        "Maximum client connections; unauthenticated ones are evicted first [default: {}, or as many as 'ulimit -n' allows]",
        TcpSettings::default().connections.total
    ))]
    pub connections_max: Option<usize>,
    /// Maximum client connections per IP address or IPv6 network [default: half of
    /// --connections-max]
    #[arg(long, value_name = "N", env = "BOOMERANG_CONNECTIONS_PER_ADDRESS_MAX")]
    pub connections_per_address_max: Option<usize>,
    /// Disconnect a client that does not read its responses for this long
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_WRITE_TIMEOUT")]
    #[arg(default_value_t = TcpSettings::default().write_timeout.into(), value_parser = duration("100ms", "1h"))]
    pub write_timeout: DurationMs,
    #[command(flatten)]
    pub tasks: TaskFlags,
    /// Maximum frame size, in bytes
    #[arg(long, value_name = "BYTES", env = "BOOMERANG_FRAME_MAX")]
    #[arg(default_value_t = TcpSettings::default().frame_bytes_max, value_parser = range(FRAME_BYTES_MIN, 64 << 20))]
    pub frame_max: usize,
    /// Serve the HTTP API for the original Boomerang's web panel under /api
    #[arg(long, env = "BOOMERANG_COMPAT_ORIGINAL_WEB", value_parser = clap::builder::FalseyValueParser::new())]
    pub compat_original_web: bool,
    /// Serve the HTTP API for clients and workers of a simple job scheduler under /jobs and
    /// /workers
    #[arg(long, env = "BOOMERANG_COMPAT_JOBS", value_parser = clap::builder::FalseyValueParser::new())]
    pub compat_jobs: bool,
    /// How long a --compat-jobs job may run before it is considered lost and retried
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_COMPAT_JOBS_TIMEOUT")]
    #[arg(default_value = "1h", value_parser = duration("100ms", "30d"))]
    pub compat_jobs_timeout: DurationMs,
    /// Origins allowed to call the HTTP API from a browser (CORS). Each is scheme://host, with
    /// :port if it is not the default port
    #[arg(
        long,
        value_name = "ORIGIN,ORIGIN",
        env = "BOOMERANG_CORS_ORIGINS",
        value_delimiter = ','
    )]
    pub cors_origins: Vec<String>,
    #[command(flatten)]
    pub tokens: TokenFlags,
    #[command(flatten)]
    pub panel: PanelFlags,
}

#[derive(Debug, Clone)]
pub struct ServerSettings {
    pub tcp: TcpSettings,
    /// `--connections-max` was set explicitly, so startup fails rather than lowering the limit to
    /// fit the file descriptor limit.
    pub connections_max_is_explicit: bool,
    pub tls: TlsSettings,
    /// `rest.open` (no authentication required) is always false here; the node sets it later.
    pub rest: RestSettings,
}

impl ServerFlags {
    /// Validates the flags. `nodes_ca` is the CA that signs node certificates.
    pub fn check(
        self,
        nodes_ca: Option<PemFile>,
    ) -> Result<(ServerSettings, ServiceSettings), InvalidFlag> {
        let service = ServiceSettings::from_flags(
            self.admin,
            self.state,
            self.tasks,
            self.tokens,
            self.frame_max,
        )?;
        let frame_bytes_max = self.frame_max;
        let write_timeout = self.write_timeout.into();
        let mut tcp = TcpSettings { frame_bytes_max, write_timeout, ..TcpSettings::default() };
        let total = self.connections_max.unwrap_or(tcp.connections.total);
        let per_address = self.connections_per_address_max.unwrap_or(total.div_ceil(2));
        let per_address = within("--connections-per-address-max", per_address, 1, total)?;
        tcp.connections = ConnectionLimits { total, per_address };
        let files = match (self.tls_cert, self.tls_key) {
            (Some(cert), Some(key)) => Some(TlsFiles {
                cert: PemFile::new("--tls-cert", cert),
                key: PemFile::new("--tls-key", key),
                callers_ca: self.tls_client_ca.map(|path| PemFile::new("--tls-client-ca", path)),
                nodes_ca,
            }),
            (None, None) if self.tls_client_ca.is_some() => {
                return Err(invalid_flag("--tls-client-ca", "requires --tls-cert and --tls-key"));
            }
            (None, None) => None,
            _ => return Err(invalid_flag("--tls-cert, --tls-key", "must be set together")),
        };
        let tls = TlsSettings { files, plaintext: self.insecure_plaintext };
        let panel = self.panel.check(service.tokens.as_ref())?;
        let server = ServerSettings {
            tcp,
            connections_max_is_explicit: self.connections_max.is_some(),
            tls,
            rest: RestSettings {
                open: false,
                panel,
                original_web: self.compat_original_web,
                compat_jobs_timeout_ms: self.compat_jobs.then_some(self.compat_jobs_timeout.0),
                origins: self
                    .cors_origins
                    .iter()
                    .map(|text| parse_origin(text))
                    .collect::<Result<Vec<_>, _>>()?
                    .into(),
            },
        };
        Ok((server, service))
    }
}

fn parse_origin(text: &str) -> Result<HeaderValue, InvalidFlag> {
    let is_origin =
        url::Url::parse(text).is_ok_and(|url| url.origin().ascii_serialization() == text);
    let value = HeaderValue::from_str(text).ok().filter(|_| is_origin);
    value.ok_or_else(|| {
        invalid_flag(
            "--cors-origins",
            format!("'{text}' is not a valid origin, such as 'https://panel.example'"),
        )
    })
}

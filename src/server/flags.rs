//! Flags for the client transports. The service's flags are embedded to set their order in `--help`.

use std::path::PathBuf;

use axum::http::HeaderValue;
use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{DurationMs, WrongFlag, duration, range, within, wrong};
use boomerang_service::auth::flags::TokenFlags;
use boomerang_service::flags::{AdminFlags, FRAME_OVERHEAD_BYTES, ServiceSettings, StateFlags, TaskFlags};

use crate::connection_limiter::ConnectionLimits;
use crate::rest::RestSettings;
use crate::rest::panel::flags::PanelFlags;
use crate::tcp::TcpSettings;
use crate::tls::TlsSettings;

/// Leaves as much room for the payload as for the other fields.
const FRAME_BYTES_MIN: usize = 2 * FRAME_OVERHEAD_BYTES;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Clients")]
pub struct ServerFlags {
    #[command(flatten)]
    pub admin: AdminFlags,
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
    #[command(flatten)]
    pub state: StateFlags,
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
    #[command(flatten)]
    pub tasks: TaskFlags,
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

#[derive(Debug, Clone)]
pub struct ServerSettings {
    pub tcp: TcpSettings,
    /// Somebody has said how many connections there may be: so many, or none.
    pub connections_are_given: bool,
    pub tls: TlsSettings,
    /// Without whether the node is open.
    pub rest: RestSettings,
}

impl ServerFlags {
    /// `nodes_ca`: who signs the certificates of nodes.
    pub fn check(self, nodes_ca: Option<PemFile>) -> Result<(ServerSettings, ServiceSettings), WrongFlag> {
        let service = ServiceSettings::from_flags(self.admin, self.state, self.tasks, self.tokens, self.frame_max)?;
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
        let panel = self.panel.check(service.tokens.as_ref())?;
        let server = ServerSettings {
            tcp,
            connections_are_given: self.connections_max.is_some(),
            tls,
            rest: RestSettings {
                open: false,
                panel,
                original_web: self.compat_original_web,
                compat_jobs_timeout_ms: self.compat_jobs.then_some(self.compat_jobs_timeout.0),
                origins: self.cors_origins.iter().map(|text| origin(text)).collect::<Result<Vec<_>, _>>()?.into(),
            },
        };
        Ok((server, service))
    }
}

fn origin(text: &str) -> Result<HeaderValue, WrongFlag> {
    let is_one = url::Url::parse(text).is_ok_and(|url| url.origin().ascii_serialization() == text);
    let value = HeaderValue::from_str(text).ok().filter(|_| is_one);
    value.ok_or_else(|| wrong("--cors-origins", format!("'{text}' is no origin, like 'https://panel.example'")))
}

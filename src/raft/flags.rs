//! Flags for peer authentication, failover and log retention.

use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{DurationMs, InvalidFlag, duration, invalid_flag, range};

use crate::FailoverTimeout;
use crate::log_retention::LogRetention;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Between nodes")]
pub struct PeerFlags {
    /// This node's certificate, in PEM. Enables mutual TLS between nodes, verified against
    /// --peer-ca. 'boomerang certs' generates all three files. They are reloaded when they change
    /// and on SIGHUP
    #[arg(long, value_name = "FILE", env = "BOOMERANG_PEER_CERT")]
    pub peer_cert: Option<PathBuf>,
    /// Private key for --peer-cert, in PEM
    #[arg(long, value_name = "FILE", env = "BOOMERANG_PEER_KEY")]
    pub peer_key: Option<PathBuf>,
    /// CA that signs the certificates of all nodes, in PEM. Any holder of a certificate from this
    /// CA is trusted as a cluster node
    #[arg(long, value_name = "FILE", env = "BOOMERANG_PEER_CA")]
    pub peer_ca: Option<PathBuf>,
    /// File with a secret shared by all nodes, as an alternative to certificates (loopback only).
    /// The secret itself can be set in BOOMERANG_CLUSTER_SECRET instead. If certificates are also
    /// set, the node accepts both, so a running cluster can switch between them
    #[arg(long, value_name = "FILE", env = "BOOMERANG_CLUSTER_SECRET_FILE")]
    pub cluster_secret_file: Option<PathBuf>,
    /// The cluster secret itself. Hidden from --help because other users of the machine can read
    /// command-line arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_CLUSTER_SECRET", hide = true)]
    pub cluster_secret: Option<String>,
}

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Between nodes")]
pub struct FailoverFlags {
    /// How long a leader may be silent before the other nodes replace it, from 450ms to 10s. Raise
    /// it on all nodes if a slow network or busy machines cause elections. It should be at least
    /// five times the round-trip time between nodes
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_FAILOVER_TIMEOUT")]
    #[arg(default_value_t = FailoverTimeout::default().lease().into())]
    #[arg(value_parser = duration("450ms", "10s"))]
    pub failover_timeout: DurationMs,
}

impl FailoverFlags {
    pub fn timeout(self) -> FailoverTimeout {
        FailoverTimeout::new(self.failover_timeout.into())
    }
}

/// Limits on the Raft log that is retained for offline nodes.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Between nodes")]
pub struct LogRetentionFlags {
    /// How long a node may be offline and still catch up from the log instead of a snapshot; at
    /// most 6h
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_RAFT_LOG_RETENTION")]
    #[arg(default_value_t = LogRetention::default().time.into(), value_parser = duration("0s", "6h"))]
    pub raft_log_retention: DurationMs,
    /// Size limit of the retained Raft log, in MiB. A larger log is purged before
    /// --raft-log-retention has passed. The limit is four times as high while a node is catching up
    #[arg(long, value_name = "MIB", env = "BOOMERANG_RAFT_LOG_RETENTION_SIZE")]
    #[arg(default_value_t = LogRetention::default().bytes >> 20, value_parser = range::<u64>(0, 1 << 40))]
    pub raft_log_retention_size: u64,
}

impl LogRetentionFlags {
    pub fn retention(self) -> LogRetention {
        LogRetention {
            time: self.raft_log_retention.into(),
            bytes: self.raft_log_retention_size << 20,
        }
    }
}

/// The source of the cluster secret.
#[derive(Clone)]
pub enum SecretSource {
    File(PathBuf),
    Text(String),
}

impl fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretSource")
    }
}

/// How nodes authenticate each other. At least one method is set, except in single-node mode.
#[derive(Debug, Clone, Default)]
pub struct PeerSettings {
    pub tls: Option<TlsFiles>,
    pub secret: Option<SecretSource>,
}

impl PeerFlags {
    /// Validates the flags. `hosts` lists the configured hosts of this node and its peers, and is
    /// `None` in single-node mode.
    pub fn check<'a>(
        self,
        hosts: Option<impl IntoIterator<Item = &'a str>>,
    ) -> Result<PeerSettings, InvalidFlag> {
        let tls = match (self.peer_cert, self.peer_key, self.peer_ca) {
            (Some(cert), Some(key), Some(ca)) => Some(TlsFiles {
                cert: PemFile::new("--peer-cert", cert),
                key: PemFile::new("--peer-key", key),
                callers_ca: Some(PemFile::new("--peer-ca", ca)),
                nodes_ca: None,
            }),
            (None, None, None) => None,
            _ => {
                return Err(invalid_flag(
                    "--peer-cert, --peer-key, --peer-ca",
                    "must be set together",
                ));
            }
        };
        let secret =
            match (self.cluster_secret_file, self.cluster_secret.filter(|text| !text.is_empty())) {
                (Some(_), Some(_)) => {
                    return Err(invalid_flag(
                        "--cluster-secret-file",
                        "cannot be given together with BOOMERANG_CLUSTER_SECRET",
                    ));
                }
                (Some(file), None) => Some(SecretSource::File(file)),
                (None, text) => text.map(SecretSource::Text),
            };
        let settings = PeerSettings { tls, secret };
        let Some(hosts) = hosts else { return Ok(settings) };
        if settings.tls.is_none() && settings.secret.is_none() {
            let reason = "are needed in a cluster: without them, anyone who can reach the peer \
                          port has administrator access. Generate them with 'boomerang certs', or \
                          use --cluster-secret-file on loopback";
            return Err(invalid_flag("--peer-cert, --peer-key, --peer-ca", reason));
        }
        if settings.secret.is_some()
            && let Some(host) = hosts.into_iter().find(|host| !is_loopback(host))
        {
            let reason = format!(
                "works on loopback only, and '{host}' is not a loopback address; use --peer-cert \
                 instead"
            );
            return Err(invalid_flag("--cluster-secret-file", reason));
        }
        Ok(settings)
    }
}

fn is_loopback(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

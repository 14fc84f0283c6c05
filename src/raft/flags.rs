//! Flags for peer authentication and failover.

use std::net::IpAddr;
use std::path::PathBuf;

use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::flags::{DurationMs, InvalidFlag, SecretSource, invalid_flag, range, together};

use crate::LEASE_MIN;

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
    /// How long a leader may be silent before the other nodes replace it, from 450ms to 10s. Raise
    /// it on all nodes if a slow network or busy machines cause elections. It should be at least
    /// five times the round-trip time between nodes
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_FAILOVER_TIMEOUT")]
    #[arg(default_value_t = LEASE_MIN.into())]
    #[arg(value_parser = range(LEASE_MIN.into(), DurationMs(10_000)))]
    pub failover_timeout: DurationMs,
}

/// How nodes authenticate each other. At least one method is set, except in single-node mode.
#[derive(Debug, Clone, Default)]
pub struct PeerSettings {
    pub tls: Option<TlsFiles>,
    pub secret: Option<SecretSource>,
    /// The name or address under which peers reach this node, which its certificate must have.
    pub host: Option<String>,
}

impl PeerFlags {
    /// Validates the flags. `hosts` lists the configured hosts of this node and its peers, and is
    /// `None` in single-node mode.
    pub fn check(
        self,
        hosts: Option<Vec<String>>,
        revoked: Option<PemFile>,
    ) -> Result<PeerSettings, InvalidFlag> {
        const TLS_FLAGS: &str = "--peer-cert, --peer-key, --peer-ca";
        let identity = together(TLS_FLAGS, self.peer_cert, self.peer_key)?;
        let tls = together(TLS_FLAGS, identity, self.peer_ca)?.map(|((cert, key), ca)| TlsFiles {
            cert: PemFile::new("--peer-cert", cert),
            key: PemFile::new("--peer-key", key),
            callers_ca: Some(PemFile::new("--peer-ca", ca)),
            nodes_ca: None,
            revoked,
        });
        let secret = SecretSource::choose(
            "--cluster-secret-file",
            self.cluster_secret_file,
            "BOOMERANG_CLUSTER_SECRET",
            self.cluster_secret,
        )?;
        let settings = PeerSettings { tls, secret, host: None };
        let Some(hosts) = hosts else { return Ok(settings) };
        if settings.tls.is_none() && settings.secret.is_none() {
            let reason = "are needed in a cluster: without them, anyone who can reach the peer \
                          port has administrator access. Generate them with 'boomerang certs', or \
                          use --cluster-secret-file on loopback";
            return Err(invalid_flag(TLS_FLAGS, reason));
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

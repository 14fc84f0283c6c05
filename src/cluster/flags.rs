//! Flags for replica placement and etcd.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use boomerang_base::certs::files::{PemFile, TlsFiles};
use boomerang_base::dial::split_host_port;
use boomerang_base::flags::{
    InvalidFlag, SecretSource, duration, invalid_flag, range, split_list, together,
};

use crate::Placement;
use crate::etcd::access::AccessSettings;

#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Placement")]
pub struct PlacementFlags {
    /// etcd endpoints for replica placement. Without --etcd or --peers, the server runs as a single
    /// node
    #[arg(long, value_name = "URL,URL", env = "BOOMERANG_ETCD")]
    pub etcd: Option<String>,
    /// etcd user name. The user needs read and write access to the keys under /boomerang/
    #[arg(long, value_name = "NAME", env = "BOOMERANG_ETCD_USER")]
    pub etcd_user: Option<String>,
    /// File containing the password for --etcd-user. Alternatively, set BOOMERANG_ETCD_PASSWORD
    #[arg(long, value_name = "FILE", env = "BOOMERANG_ETCD_PASSWORD_FILE")]
    pub etcd_password_file: Option<PathBuf>,
    /// Password for --etcd-user. The flag is hidden from --help, because other users on the machine
    /// can read command-line arguments.
    #[arg(long, value_name = "TEXT", env = "BOOMERANG_ETCD_PASSWORD", hide = true)]
    pub etcd_password: Option<String>,
    /// CA certificates for etcd, PEM. If unset, the system's trust store is used
    #[arg(long, value_name = "FILE", env = "BOOMERANG_ETCD_CA")]
    pub etcd_ca: Option<PathBuf>,
    /// Client certificate for etcd, PEM
    #[arg(long, value_name = "FILE", env = "BOOMERANG_ETCD_CERT")]
    pub etcd_cert: Option<PathBuf>,
    /// Private key for --etcd-cert, PEM
    #[arg(long, value_name = "FILE", env = "BOOMERANG_ETCD_KEY")]
    pub etcd_key: Option<PathBuf>,
    /// Nodes of a static cluster without etcd. List every node, including this one, as
    /// ID=host:port, using the node's --peer-addr. Use the same list on all nodes. Addresses can
    /// change later, but the set of nodes cannot. Such a cluster cannot replace a lost disk, so use
    /// --etcd in production
    #[arg(long, value_name = "N=ADDR,N=ADDR", env = "BOOMERANG_PEERS")]
    pub peers: Option<String>,
    /// Replicas per shard, limited by the number of nodes
    #[arg(long, value_name = "N", env = "BOOMERANG_REPLICAS", default_value_t = 3, value_parser = range::<u16>(1, 9))]
    pub replicas: u16,
    /// Number of nodes a new cluster waits for before creating its shards [default: --replicas]
    #[arg(long, value_name = "N", env = "BOOMERANG_BOOTSTRAP_EXPECT", value_parser = range::<u16>(1, 1_000))]
    pub bootstrap_expect: Option<u16>,
    /// Failure domain of this node, such as a rack or availability zone. Replicas are spread across
    /// zones
    #[arg(long, value_name = "NAME", env = "BOOMERANG_ZONE")]
    pub zone: Option<String>,
    /// How long a node may be unreachable before it is replaced
    #[arg(long, value_name = "DURATION", env = "BOOMERANG_NODE_GRACE")]
    #[arg(default_value = "5m", value_parser = duration("1s", "30d"))]
    pub node_grace: Duration,
}

impl PlacementFlags {
    /// Validates the flags and returns the placement mode for node `node_id`.
    pub fn check(&self, node_id: u64) -> Result<Placement, InvalidFlag> {
        let replicas = self.replicas;
        match (self.etcd.as_deref(), self.peers.as_deref()) {
            (Some(_), Some(_)) => {
                Err(invalid_flag("--peers", "cannot be used together with --etcd"))
            }
            (None, None) => Ok(Placement::SingleNode),
            (None, Some(text)) => {
                let peers = parse_peers(text, node_id);
                let peers = peers.map_err(|reason| invalid_flag("--peers", reason))?;
                Ok(Placement::Static { peers, replicas })
            }
            (Some(text), None) => {
                let endpoints = parse_endpoints(text)?;
                Ok(Placement::Etcd {
                    access: self.etcd_access(&endpoints)?,
                    endpoints,
                    replicas,
                    bootstrap_expect: self.bootstrap_expect.unwrap_or(replicas),
                    node_grace: self.node_grace,
                })
            }
        }
    }

    fn etcd_access(&self, endpoints: &[String]) -> Result<AccessSettings, InvalidFlag> {
        let password = SecretSource::choose(
            "--etcd-password-file",
            self.etcd_password_file.clone(),
            "BOOMERANG_ETCD_PASSWORD",
            self.etcd_password.clone(),
        )?;
        let user = together("--etcd-user, --etcd-password-file", self.etcd_user.clone(), password)?;
        let identity =
            together("--etcd-cert, --etcd-key", self.etcd_cert.as_ref(), self.etcd_key.as_ref())?;
        let identity = identity.map(|(cert, key)| TlsFiles {
            cert: PemFile::new("--etcd-cert", cert),
            key: PemFile::new("--etcd-key", key),
            callers_ca: None,
            nodes_ca: None,
            revoked: None,
        });
        let tls = endpoints.iter().any(|url| url.starts_with("https://"));
        if !tls && (self.etcd_ca.is_some() || identity.is_some()) {
            return Err(invalid_flag(
                "--etcd-ca, --etcd-cert, --etcd-key",
                "require https:// URLs in --etcd",
            ));
        }
        Ok(AccessSettings { user, tls, ca: self.etcd_ca.clone(), identity })
    }
}

/// Parses `1=host:port,2=host:port`.
fn parse_peers(text: &str, node_id: u64) -> Result<BTreeMap<u64, String>, String> {
    let mut peers = BTreeMap::new();
    for peer in split_list(text) {
        let parsed = peer.split_once('=').and_then(|(number, address)| {
            Some((number.trim().parse::<u64>().ok()?, address.trim()))
        });
        let (number, address) = parsed.ok_or(format!("'{peer}' is not number=host:port"))?;
        if split_host_port(address).is_none_or(|(host, port)| host.is_empty() || port == 0) {
            return Err(format!("'{address}' is not host:port"));
        }
        // These node IDs are also replica IDs, which must be exact as JSON numbers.
        let number_max = 100_000_000_000_000;
        if number > number_max {
            return Err(format!("node ID {number} exceeds {number_max}"));
        }
        if peers.insert(number, address.to_owned()).is_some() {
            return Err(format!("node {number} is listed twice"));
        }
    }
    if !peers.contains_key(&node_id) {
        return Err(format!("must include this node (--node-id {node_id})"));
    }
    Ok(peers)
}

fn parse_endpoints(text: &str) -> Result<Vec<String>, InvalidFlag> {
    let endpoints: Vec<String> = split_list(text).map(str::to_owned).collect();
    if endpoints.is_empty() {
        return Err(invalid_flag("--etcd", "must list at least one URL"));
    }
    if text.contains('@') {
        let reason = "must not contain credentials; use --etcd-user and --etcd-password-file";
        return Err(invalid_flag("--etcd", reason));
    }
    match endpoints.iter().find(|url| !url.starts_with("http://") && !url.starts_with("https://")) {
        Some(url) => Err(invalid_flag(
            "--etcd",
            format!("'{url}' is not a URL, for example http://127.0.0.1:2379"),
        )),
        None => Ok(endpoints),
    }
}

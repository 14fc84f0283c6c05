//! Checks of etcd and the other nodes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use boomerang_base::clock::SystemClock;
use boomerang_base::metrics::Metrics;
use boomerang_cluster::clock_guard::SKEW_MAX;
use boomerang_cluster::etcd::access::{Access, AccessSettings};
use boomerang_cluster::etcd::probe::{EtcdProbe, probe};
use boomerang_cluster::etcd::view::{Keys, View};
use boomerang_cluster::etcd::{CachedPlacement, EtcdConnector, EtcdError};
use boomerang_cluster::nodes::request_status;
use boomerang_cluster::status::{PeerStatus, StatusError};
use boomerang_cluster::{NodeInfo, Placement, identity};
use boomerang_raft::dial::Dial;
use boomerang_raft::identity::{ClusterId, NO_NODE};
use boomerang_raft::peer_credentials::PeerCredentials;
use boomerang_raft::{FailoverTimeout, PeerNetwork};
use boomerang_wire::peer::StatusRequest;
use futures::future::join_all;
use tokio::time::timeout;

use super::machine::CLOCK_FIX;
use super::{Finding, Status, Target, block_on, format_ms};
use crate::settings::Settings;

/// A quarter of the time after which a node considers etcd unavailable.
const ETCD_READ_SLOW: Duration = Duration::from_millis(500);
const ETCD_VERSION_MIN: [u32; 2] = [3, 4];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The first request includes a handshake. The fastest one gives the most accurate clock offset.
const STATUS_REQUESTS: usize = 3;
/// Clocks that are synchronized with NTP agree much more closely.
const OFFSET_LARGE: Duration = Duration::from_millis(100);
const NOT_LOADED_FIX: &str = "correct the configuration first";
const VOLUME_FIX: &str = "check that each node has its own volume, not one of another installation";

pub(super) fn check(target: &Target) -> Vec<Finding> {
    let settings = &target.settings;
    let (mut findings, mut addresses) = match &settings.placement {
        Placement::SingleNode => return Vec::new(),
        Placement::Static { peers, .. } => (Vec::new(), peers.clone()),
        Placement::Etcd { endpoints, access, .. } => {
            let (mut findings, view) = block_on(etcd(settings, endpoints, access));
            findings.extend(view.iter().flat_map(|view| membership(target, view)));
            let cached = || Some(CachedPlacement::read(&settings.data_dir).ok()??.nodes);
            let nodes: BTreeMap<u64, NodeInfo> =
                view.map(|view| view.known_nodes()).or_else(cached).unwrap_or_default();
            (findings, nodes.into_iter().map(|(node_id, node)| (node_id, node.peer)).collect())
        }
    };
    // A running node is checked like a peer, which tests its advertised address.
    if target.running_pid.is_none() {
        addresses.remove(&settings.node_id);
    }
    findings.extend(block_on(peers(settings, &addresses)));
    findings
}

/// Checks each endpoint. Also returns the cluster's keys, if an endpoint has served them.
async fn etcd(
    settings: &Settings,
    endpoints: &[String],
    access: &AccessSettings,
) -> (Vec<Finding>, Option<View>) {
    let access = match Access::read(access) {
        Ok(access) => access,
        Err(error) => return (vec![Finding::failed("etcd", error, NOT_LOADED_FIX)], None),
    };
    let links: Vec<EtcdConnector> = endpoints
        .iter()
        .map(|url| EtcdConnector::new(vec![url.clone()], access.clone(), &settings.cluster))
        .collect();
    let results = join_all(links.iter().map(probe)).await;
    let keys = Keys::new(&settings.cluster);
    let findings: Vec<Finding> = endpoints
        .iter()
        .zip(&results)
        .map(|(url, result)| match result {
            Ok(found) => judge_etcd(url, found, keys.prefix()),
            Err(error) => etcd_failure(url, error, keys.prefix()),
        })
        .collect();
    (findings, results.into_iter().find_map(Result::ok).map(|found| found.view))
}

fn judge_etcd(url: &str, found: &EtcdProbe, prefix: &str) -> Finding {
    if !found.alarms.is_empty() {
        return Finding::failed(
            "etcd",
            format!("{url} reports {}", found.alarms.join(", ").trim()),
            "after NOSPACE, run 'etcdctl compact', 'etcdctl defrag' and 'etcdctl alarm disarm'; \
             after CORRUPT, replace the member",
        );
    }
    if let Some(error) = &found.write_error {
        return etcd_failure(&format!("{url} rejects writes"), error, prefix);
    }
    // The fallback completes the sentence "version ...".
    let version = found.version.as_deref().unwrap_or("and alarms are hidden from this user");
    let read_time = format_ms(found.read_time);
    let detail = format!("{url}: version {version}; read {prefix} in {read_time}, and may write");
    let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
    if !numbers.is_empty() && numbers[..] < ETCD_VERSION_MIN[..] {
        let [major, minor] = ETCD_VERSION_MIN;
        return Finding::warning(
            "etcd",
            detail,
            format!("upgrade etcd to {major}.{minor} or later"),
        );
    }
    let status = if found.read_time > ETCD_READ_SLOW { Status::Warning } else { Status::Ok };
    Finding::new(status, "etcd", detail, "check etcd's load, its disk, and the network to it")
}

fn etcd_failure(subject: &str, error: &EtcdError, prefix: &str) -> Finding {
    let text = error.to_string();
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| text.contains(*phrase));
    let grant = format!("etcdctl role grant-permission ROLE readwrite {prefix} --prefix");
    let fix = if mentions(&["permission denied"]) {
        grant.as_str()
    } else if mentions(&["authentication failed", "user name is empty"]) {
        "set --etcd-user and --etcd-password-file to a user in 'etcdctl user list'"
    } else if mentions(&["authentication is not enabled"]) {
        "remove --etcd-user, or run 'etcdctl auth enable'"
    } else if mentions(&["no leader"]) {
        "start a majority of etcd's members, and check the network between them"
    } else if mentions(&["invalid peer certificate"]) {
        "set --etcd-ca to the CA of etcd's certificate, which must be current and name this host"
    } else if mentions(&["dns error", "tcp connect error"]) || matches!(error, EtcdError::Timeout) {
        "start etcd, and check the address in --etcd, DNS and the firewall"
    } else {
        // In these cases etcd closes the connection, and the error depends on timing.
        "use https:// in every URL if etcd uses TLS, and http:// otherwise. If it requires a \
         client certificate, set --etcd-cert and --etcd-key to one that it trusts"
    };
    Finding::failed("etcd", format!("{subject}: {}", text.trim_start_matches("etcd: ")), fix)
}

/// Finds settings with which the cluster in etcd would reject this node.
fn membership(target: &Target, view: &View) -> Vec<Finding> {
    let Settings { node_id, shards, .. } = &target.settings;
    let mut findings = Vec::new();
    let ours = identity::read_file(&target.settings.data_dir).ok().flatten();
    if let Some((ours, theirs)) = ClusterId::conflict(ours, view.cluster_id) {
        let detail = format!("the data directory has cluster ID {ours}, but etcd has {theirs}");
        findings.push(Finding::failed("--data-dir", detail, VOLUME_FIX));
    }
    if let Some(config) = view.config.as_ref().filter(|config| config.shards != *shards) {
        let error = EtcdError::ShardCountMismatch { cluster: config.shards, ours: *shards };
        findings.push(Finding::failed(
            "--shards",
            error,
            format!("set --shards {}", config.shards),
        ));
    }
    if let Some(node) = view.nodes.get(node_id).filter(|_| target.running_pid.is_none()) {
        findings.push(Finding::warning(
            "--node-id",
            format!("node {node_id} is registered as running at {}", node.peer),
            "choose another --node-id, unless that is this node and it has just stopped",
        ));
    }
    findings
}

async fn peers(settings: &Settings, addresses: &BTreeMap<u64, String>) -> Vec<Finding> {
    if addresses.is_empty() {
        return vec![Finding::ok("peers", "no other nodes are known")];
    }
    let credentials =
        match PeerCredentials::read(&settings.cluster, NO_NODE, &settings.peers, &Metrics::new()) {
            Ok(credentials) => credentials,
            Err(error) => return vec![Finding::failed("peers", error, NOT_LOADED_FIX)],
        };
    let network = credentials.network(NO_NODE);
    network.set_failover_timeout(settings.failover_timeout);
    if let Ok(Some(id)) = identity::read_file(&settings.data_dir) {
        network.identity().set_cluster_id(id);
    }
    let clock = settings.system_clock();
    let checks = addresses
        .iter()
        .map(|(node_id, address)| peer(&credentials, &network, &clock, *node_id, address));
    join_all(checks).await.into_iter().flatten().collect()
}

async fn peer(
    credentials: &PeerCredentials,
    network: &PeerNetwork,
    clock: &SystemClock,
    node_id: u64,
    address: &str,
) -> Vec<Finding> {
    let name = format!("node {node_id}");
    let rejected = |reason: String| {
        let fix = "check that this node listens there with the same --cluster, that all nodes have \
                   the same --peer-ca or cluster secret, and that its certificate names this host";
        vec![Finding::failed(&name, format!("{address}: {reason}"), fix)]
    };
    // Connect separately first, because a failed request does not tell these causes apart.
    let connected = timeout(CONNECT_TIMEOUT, credentials.dial(node_id, address, None)).await;
    if let Err(error) = connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())) {
        use ErrorKind::{ConnectionReset, InvalidData, PermissionDenied, UnexpectedEof};
        if matches!(error.kind(), InvalidData | PermissionDenied | UnexpectedEof | ConnectionReset)
        {
            return rejected(error.to_string());
        }
        let fix = "start that node, and check its --peer-addr, DNS and the firewall";
        return vec![Finding::warning(&name, format!("{address} is unreachable: {error}"), fix)];
    }
    network.set(node_id, address);
    let mut statuses = Vec::<PeerStatus>::new();
    let mut last_error = String::new();
    for _ in 0..STATUS_REQUESTS {
        // Such a request comes from no member and has no marks, so it cannot affect the node.
        let request = StatusRequest { node_id: NO_NODE, ..StatusRequest::default() };
        match Box::pin(request_status(network, clock, node_id, request)).await {
            Ok(status) => statuses.push(status),
            Err(StatusError::OtherCluster(reason)) => {
                return vec![Finding::failed(&name, format!("{address}: {reason}"), VOLUME_FIX)];
            }
            Err(error) => last_error = error.to_string(),
        }
    }
    let Some(fastest) = statuses.into_iter().min_by_key(|status| status.round_trip) else {
        return rejected(last_error);
    };
    let version = &fastest.status.version;
    let round_trip = format_ms(fastest.round_trip);
    let mut findings = vec![
        Finding::ok(&name, format!("{address}: version {version}, round trip {round_trip}")),
        clock_offset(node_id, fastest.wall_ahead_us, fastest.round_trip),
    ];
    let theirs_ms = fastest.status.failover_timeout_ms;
    findings.extend(failover_mismatch(node_id, theirs_ms, network.failover_timeout()));
    findings
}

fn failover_mismatch(node_id: u64, theirs_ms: u32, ours: FailoverTimeout) -> Option<Finding> {
    let ours_ms = ours.lease_ms();
    (theirs_ms != ours_ms).then(|| {
        Finding::warning(
            "--failover-timeout",
            format!(
                "node {node_id} runs with {theirs_ms}ms, but this configuration has {ours_ms}ms"
            ),
            "set the same value on all nodes, and restart them one at a time",
        )
    })
}

fn clock_offset(node_id: u64, ahead_us: i64, round_trip: Duration) -> Finding {
    let offset = Duration::from_micros(ahead_us.unsigned_abs());
    // The measurement error is up to half the round-trip time.
    let offset_min = offset.saturating_sub(round_trip / 2);
    let status = if offset_min > SKEW_MAX {
        Status::Failed
    } else if offset_min > OFFSET_LARGE {
        Status::Warning
    } else {
        Status::Ok
    };
    let [offset, error] = [offset, round_trip / 2].map(format_ms);
    let direction = if ahead_us < 0 { "behind" } else { "ahead of" };
    Finding::new(
        status,
        "clock offset",
        format!(
            "node {node_id} is {offset} {direction} this machine, with an error of up to {error}"
        ),
        format!("on both machines, {CLOCK_FIX}; a node that is off by {SKEW_MAX:?} cannot lead"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_allows_for_the_round_trip() {
        for (ahead_ms, round_trip_ms, status) in [
            (100, 0, Status::Ok),
            (-101, 0, Status::Warning),
            (501, 0, Status::Failed),
            (501, 880, Status::Ok),
        ] {
            let finding = clock_offset(2, ahead_ms * 1_000, Duration::from_millis(round_trip_ms));
            assert_eq!(finding.status, status, "{finding:?}");
        }
    }

    #[test]
    fn different_failover_timeout_warns() {
        let status = |theirs_ms| {
            failover_mismatch(2, theirs_ms, FailoverTimeout::default()).map(|found| found.status)
        };
        assert_eq!([status(450), status(2_000)], [None, Some(Status::Warning)]);
    }

    #[test]
    fn old_or_slow_etcd_warns() {
        for (version, read_ms, status) in [
            (Some("3.4.0"), 500, Status::Ok),
            (Some("3.10.1"), 1, Status::Ok),
            (None, 1, Status::Ok),
            (Some("3.3.27"), 1, Status::Warning),
            (Some("3.5.9"), 501, Status::Warning),
        ] {
            let found = EtcdProbe {
                version: version.map(str::to_owned),
                alarms: Vec::new(),
                view: View::default(),
                read_time: Duration::from_millis(read_ms),
                write_error: None,
            };
            let finding = judge_etcd("http://etcd:2379", &found, "/boomerang/prod/");
            assert_eq!(finding.status, status, "{finding:?}");
        }
    }
}

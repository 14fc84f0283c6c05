//! Waits for a starting node's shards, and sets up a new cluster: its first client and its storage
//! format.

use std::time::Duration;

use boomerang_base::budget::{Holder, Tenant};
use boomerang_cluster::Cluster;
use boomerang_cluster::nodes::format_supported_by_all;
use boomerang_core::{ClientId, Grants, GroupId};
use boomerang_dispatch::propose::{Proposal, ProposeError, Proposer};
use boomerang_raft::Groups;
use boomerang_raft::failure::Cause;
use boomerang_schema::rows::AuditRow;
use boomerang_service::audit;
use boomerang_service::auth::authenticator::{Authenticator, random_bytes, random_hex};
use boomerang_shard::{AdminAction, Administer, PutClient, Reply, Request};
use openraft::ReadPolicy;
use tokio::time::Instant;

use crate::NodeError;
use crate::settings::Settings;

/// Startup timeout of a single node. It normally elects itself in milliseconds and replays its log
/// in seconds.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(120);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a cluster node waits for its shards to have leaders before starting anyway. Does not
/// apply to the system shard.
const SHARD_LEADER_TIMEOUT: Duration = Duration::from_secs(15);
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(10);
const ADMIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A joining node is assigned replicas within a second or two. If it has none after this long, it
/// is considered drained.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for all nodes of a new cluster to report which storage formats they support.
/// Nodes poll each other about once a second.
const BOOTSTRAP_PEERS_TIMEOUT: Duration = Duration::from_secs(10);
const ADMIN_PASSWORD_FILE: &str = "admin-password";
const ADMIN_PASSWORD_BYTES: usize = 16;
/// Length of the secret that signs login cookies.
pub(crate) const CLUSTER_SECRET_BYTES: usize = 32;

/// Waits until every hosted group has a leader, and until the groups that this node leads have
/// applied all acknowledged writes. After a restart, the stored state can lag behind the Raft log.
/// If the node served requests before catching up, it might reject clients that are registered.
///
/// A single node fails after [`READY_TIMEOUT`]. A cluster node waits indefinitely for the system
/// shard, and up to [`SHARD_LEADER_TIMEOUT`] for the rest.
pub(crate) async fn wait_until_ready(
    groups: &Groups,
    is_single_node: bool,
) -> Result<(), NodeError> {
    let deadline = Instant::now() + READY_TIMEOUT;
    let shard_deadline = Instant::now() + SHARD_LEADER_TIMEOUT;
    let mut next_log_at = Instant::now() + WAITING_LOG_INTERVAL;
    for id in groups.stored_replicas().into_keys() {
        // Look up the group on every iteration, because the replica may be removed or replaced
        // during the wait.
        while groups.stored_replica(id).is_some() {
            let Some(group) = groups.get(id) else {
                // The replica is lost, for example because a recovery has stopped it.
                if id != GroupId::SYSTEM {
                    break;
                }
                tokio::time::sleep(LEADER_POLL_INTERVAL).await;
                continue;
            };
            let leads = group.leads(Duration::ZERO).is_some();
            let is_ready = match leads {
                true => group.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok(),
                false if id == GroupId::SYSTEM => group.has_heard_leader(),
                false => group.has_leader(),
            };
            // A replay pauses at a skipped entry, and continues after a restart of the group.
            let is_replaying =
                group.failure().is_some_and(|failure| matches!(failure.cause, Cause::SkipPending));
            if is_ready && !is_replaying {
                break;
            }
            if is_single_node && Instant::now() > deadline {
                return Err(NodeError::NotReady(group.id));
            }
            // A shard without a quorum must not keep this node from serving the others.
            if !is_single_node && id != GroupId::SYSTEM && Instant::now() > shard_deadline {
                tracing::warn!(shard = %id, "shard has no leader; starting without it");
                break;
            }
            if Instant::now() > next_log_at {
                tracing::info!(shard = %group.id, "waiting for a leader; a quorum of the shard's nodes must be up");
                next_log_at = Instant::now() + WAITING_LOG_INTERVAL;
            }
            tokio::time::sleep(LEADER_POLL_INTERVAL).await;
        }
    }
    Ok(())
}

/// Creates the admin client if the cluster has none, and returns whether this node created it.
///
/// The leader of the system shard creates it, and the other nodes wait until it is replicated to
/// them. A password configured later does not replace the first one.
pub(crate) async fn ensure_admin(
    settings: &Settings,
    auth: &Authenticator,
    cluster: &Cluster,
    proposer: &Proposer,
) -> Result<bool, NodeError> {
    let mut bootstrapped = false;
    let assignment_deadline = Instant::now() + ASSIGNMENT_TIMEOUT;
    while !settings.dev_mode && !auth.admin_exists()? {
        let group = cluster.groups().get(GroupId::SYSTEM);
        let has_no_replicas =
            || cluster.table().values().all(|row| row.replica_on(cluster.node_id()).is_none());
        if group.is_none() && Instant::now() > assignment_deadline && has_no_replicas() {
            tracing::warn!(
                "this node is drained; it hosts no replicas and cannot authenticate clients"
            );
            return Ok(false);
        }
        if group.is_none_or(|group| group.leads(Duration::ZERO).is_none()) {
            tokio::time::sleep(ADMIN_POLL_INTERVAL).await;
            continue;
        }
        match create_admin(settings, auth, proposer).await {
            // Leadership changed; the new leader creates it.
            Err(NodeError::Admin(ProposeError::NotLeader { .. })) => {}
            result => bootstrapped = result?,
        }
    }
    Ok(bootstrapped)
}

/// Returns false if the admin client already existed.
async fn create_admin(
    settings: &Settings,
    auth: &Authenticator,
    proposer: &Proposer,
) -> Result<bool, NodeError> {
    let password = match &settings.server.admin_password {
        Some(password) => password.clone(),
        None => {
            let password = random_hex(ADMIN_PASSWORD_BYTES);
            let path = settings.data_dir.join(ADMIN_PASSWORD_FILE);
            write_private(&path, &password).map_err(|source| NodeError::PasswordFile {
                path: path.display().to_string(),
                source,
            })?;
            tracing::info!(path = %path.display(), "generated a password for the client 'admin'");
            password
        }
    };
    let holder = Holder { tenant: Tenant::Administrators, client: 0 };
    let password_hash =
        auth.hash(holder, password).await.expect("the admin password has a valid length");
    let put = PutClient {
        client: ClientId::ADMIN.parse().expect("a valid name"),
        password_hash,
        grants: Grants::administrator(),
        policy: None,
        limits: Default::default(),
        bootstrap_secret: Some(random_bytes(CLUSTER_SECRET_BYTES)),
    };
    let entry =
        audit::node_entry("client.register", ClientId::ADMIN, "the first client of the cluster");
    let stored = administer(proposer, AdminAction::PutClient(put), entry).await;
    stored.map(|reply| reply == Reply::Done).map_err(NodeError::Admin)
}

fn write_private(path: &std::path::Path, text: &str) -> std::io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    writeln!(file, "{text}")?;
    file.sync_all()
}

/// Upgrades a new cluster to the newest storage format that all of its nodes support.
pub(crate) async fn upgrade_new_cluster(cluster: Cluster, proposer: Proposer) {
    let mut status_updates = cluster.status_updates();
    let common_format = tokio::time::timeout(BOOTSTRAP_PEERS_TIMEOUT, async {
        loop {
            match format_supported_by_all(&cluster, &[], BOOTSTRAP_PEERS_TIMEOUT) {
                Ok(supported) => return supported,
                Err(_) => status_updates.changed().await.unwrap_or_default(),
            }
        }
    });
    let write_format = cluster.groups().formats().write_format();
    let reason = match common_format.await {
        Ok(format) if format <= write_format => return,
        Ok(format) => {
            let note = format!("new cluster starts with format {}", format.0);
            let entry = audit::node_entry("cluster.upgrade", "", note);
            if administer(&proposer, AdminAction::Upgrade(format), entry).await.is_ok() {
                return;
            }
            "the upgrade could not be stored"
        }
        Err(_) => "not all nodes responded",
    };
    tracing::warn!(
        reason,
        "new cluster starts with an older format; run 'boomtool cluster upgrade'"
    );
}

async fn administer(
    proposer: &Proposer,
    action: AdminAction,
    entry: AuditRow,
) -> Result<Reply, ProposeError> {
    let request = Request::Administer(Box::new(Administer {
        action,
        entry,
        admin_namespace: None,
        authority: None,
    }));
    proposer.submit_and_wait(GroupId::SYSTEM, Proposal::Plain(request)).await
}

//! `boomerang recover`: rebuilds the groups that have lost their quorum from the surviving
//! replicas.
//!
//! The command runs in its own process, and talks to etcd and to the peer ports of the running
//! nodes ([`service`]). It surveys them, makes a [`plan`], and applies it in this order:
//!
//! ```text
//!   every survivor: store the removed store IDs, stop the replicas of the rebuilt groups, and
//!                   keep a copy of the store if it has writes that the plan discards
//!     --> etcd: store the removed store IDs, write the rows, free the removed node IDs
//!     --> each chosen survivor: revive its replica as the group's only voter
//!     --> the controller adds replicas as usual
//! ```
//!
//! The command keeps no state. Each step is durable and deletes no data, and a group has no quorum
//! until its last step. After an interruption, a new plan therefore covers the remaining groups.

pub mod plan;

pub mod service;

use std::collections::BTreeMap;
use std::time::Duration;

use boomerang_base::clock::wall_ms;
use boomerang_base::flags::InvalidFlag;
use boomerang_core::GroupId;
use boomerang_raft::PeerNetwork;
use boomerang_raft::peer_service::internal;
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_schema::rows::AuditRow;
use boomerang_shard::AuditBatch;
use boomerang_store::data_dir::KEPT_PREFIX;
use boomerang_wire::peer;
use boomerang_wire::peer::recovery_client::RecoveryClient;
use boomerang_wire::peer::requests_client::RequestsClient;
use etcd_client::TxnOp;
use futures::future::join_all;
use plan::{NodeSurvey, Plan, Refusal, Survey, make_plan};
use service::Instruction;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use crate::PlacementRow;
use crate::error::EtcdError;
use crate::etcd::access::{Access, AccessSettings};
use crate::etcd::client::{EtcdClient, EtcdConnector, put, unchanged};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The nodes are surveyed for at least this long, so that one that is restarting is not removed.
const SURVEY_TIME_MIN: Duration = Duration::from_secs(3);
/// How long to retry after a temporary refusal to plan. It is longer than it takes for the etcd
/// lease of a killed node to expire, and for a node to register in an emptied etcd.
const SURVEY_TIME_MAX: Duration = Duration::from_secs(15);
/// Time limit for one instruction on one node, and for the leaders to appear. A survey decodes up
/// to a minute's worth of log entries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to try storing the audit log entry.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Several times the size of the survey of a node with 4,096 replicas.
const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Flag(#[from] InvalidFlag),
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("{0}. Recovery needs a running etcd, which may be empty; check --etcd and try again")]
    Etcd(#[from] EtcdError),
    #[error("node {node}: {reason}. Run the command again")]
    Node { node: u64, reason: String },
    #[error("shard {0} has no leader after {REQUEST_TIMEOUT:?}; check the nodes' logs")]
    NoLeader(GroupId),
}

/// Plans and applies a recovery.
pub struct Coordinator {
    network: PeerNetwork,
    link: EtcdConnector,
    etcd: EtcdClient,
}

impl Coordinator {
    /// `network` must have a node ID that no node uses.
    pub async fn connect(
        network: PeerNetwork,
        endpoints: Vec<String>,
        access: &AccessSettings,
    ) -> Result<Self, RecoverError> {
        let link = EtcdConnector::new(endpoints, Access::read(access)?, network.cluster());
        Ok(Self { etcd: link.connect().await?, link, network })
    }

    /// Surveys the cluster for several seconds, and changes nothing. A shard with two histories
    /// continues with that of the first of `keep_nodes` that has a replica of it.
    pub async fn plan(&mut self, keep_nodes: &[u64]) -> Result<Plan, RecoverError> {
        let started = Instant::now();
        let mut addresses: BTreeMap<u64, String> = BTreeMap::new();
        let mut logged_refusal: Option<Refusal> = None;
        loop {
            let view = self.etcd.view(self.link.keys.prefix()).await?;
            // From then on, the nodes of any other cluster reject the requests.
            if let Some(id) = view.cluster_id {
                self.network.identity().set_cluster_id(id);
            }
            addresses.extend(view.known_nodes().into_iter().map(|(id, node)| (id, node.peer)));
            let registered = view.nodes.keys().copied().collect();
            let keep_nodes = keep_nodes.to_vec();
            let mut survey =
                Survey { registered, table: view.table(), keep_nodes, ..Survey::default() };
            for (node, address) in &addresses {
                self.network.set(*node, address);
            }
            for (node, result) in self.survey(addresses.keys().copied()).await {
                match result {
                    Ok(found) => drop(survey.nodes.insert(node, found)),
                    Err(status) => drop(survey.errors.insert(node, status.message().to_owned())),
                }
            }
            // If etcd has lost its data, only the survivors know the other nodes.
            let asked_count = addresses.len();
            for (node, address) in survey.nodes.values().flat_map(|found| &found.addresses) {
                addresses.entry(*node).or_insert_with(|| address.clone());
            }
            let has_asked_all = addresses.len() == asked_count;
            if started.elapsed() >= SURVEY_TIME_MIN && has_asked_all {
                match make_plan(&survey) {
                    Err(refusal) if refusal.may_pass() && started.elapsed() < SURVEY_TIME_MAX => {
                        if logged_refusal.as_ref() != Some(&refusal) {
                            tracing::info!(reason = %refusal, "cannot plan yet, retrying");
                            logged_refusal = Some(refusal);
                        }
                    }
                    result => return Ok(result?),
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns once every group has a leader. `audit_entry` is then added to the audit log.
    pub async fn apply(&mut self, plan: &Plan, audit_entry: AuditRow) -> Result<(), RecoverError> {
        // The etcd member may have failed while the operator read the plan.
        self.etcd = self.link.connect().await?;
        tracing::info!("stopping the old replicas");
        let kept_name = format!("{KEPT_PREFIX}{}", wall_ms() / 1_000);
        let losing_nodes = plan.losing_nodes();
        for node in &plan.survivors {
            if losing_nodes.contains(node) {
                tracing::info!(node, "waiting for the node to copy its store");
            }
            let stop = Instruction::Stop {
                groups: plan.rebuilt.keys().copied().collect(),
                removed_stores: plan.removed_stores.iter().copied().collect(),
                keep_in: losing_nodes.contains(node).then(|| kept_name.clone()),
            };
            self.execute(*node, &stop).await?;
        }
        tracing::info!("writing the new placement");
        for store_id in &plan.removed_stores {
            let write = TxnOp::put(self.link.keys.removed(*store_id), "{}", None);
            self.etcd.commit([], [write]).await?;
        }
        let mut revivals = Vec::new();
        for &group in plan.rebuilt.keys().chain(plan.kept.keys()) {
            let written = self.update_row(plan, group).await?;
            if let (Some(row), Some(rebuild)) = (written, plan.rebuilt.get(&group)) {
                revivals.push((group, row.replicas[0].replica, rebuild.clone()));
            }
        }
        for node in &plan.removed_nodes {
            // This does nothing if an empty node has just taken the ID over.
            self.etcd.forget_node(*node).await?;
        }
        // The system shard comes last, so that no slot migration resumes before then.
        for (group, replica, rebuild) in revivals.into_iter().rev() {
            let node = rebuild.node_id;
            let term_above = plan.highest_term;
            self.execute(node, &Instruction::Revive { group, replica, term_above, rebuild })
                .await?;
            tracing::info!(shard = %group, node, "shard rebuilt");
        }
        let system_leader = self.wait_for_leaders(plan).await?;
        if timeout(AUDIT_TIMEOUT, self.record(system_leader, audit_entry)).await.is_err() {
            tracing::warn!("cannot record the recovery in the audit log");
        }
        Ok(())
    }

    /// Writes and returns the group's new row, if it needs one. Starts over if the controller
    /// writes the row in between.
    async fn update_row(
        &mut self,
        plan: &Plan,
        group: GroupId,
    ) -> Result<Option<PlacementRow>, EtcdError> {
        let key = self.link.keys.group(group);
        loop {
            let stored = self.etcd.get(key.clone()).await?;
            let current = stored.as_ref().and_then(|kv| serde_json::from_slice(kv.value()).ok());
            let Some(row) = plan.new_row(group, current.as_ref(), wall_ms() / 1_000) else {
                return Ok(None);
            };
            let condition = unchanged(key.clone(), stored.map_or(0, |kv| kv.mod_revision()));
            if self.etcd.commit([condition], [put(key.clone(), &row)]).await?.is_some() {
                return Ok(Some(row));
            }
        }
    }

    /// Returns the node that leads the system shard.
    async fn wait_for_leaders(&self, plan: &Plan) -> Result<u64, RecoverError> {
        let started = Instant::now();
        loop {
            let mut leaders: BTreeMap<GroupId, u64> = BTreeMap::new();
            for (node, result) in self.survey(plan.survivors.iter().copied()).await {
                let replicas = result.map(|found| found.replicas).unwrap_or_default();
                let led = replicas.into_iter().filter(|(_, replica)| replica.is_leader);
                leaders.extend(led.map(|(group, _)| (group, node)));
            }
            let mut groups = plan.rebuilt.keys().chain(plan.kept.keys()).copied();
            match groups.find(|group| !leaders.contains_key(group)) {
                None => return Ok(leaders[&GroupId::SYSTEM]),
                Some(group) if started.elapsed() >= REQUEST_TIMEOUT => {
                    return Err(RecoverError::NoLeader(group));
                }
                Some(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Retries until the entry is stored. The leader's node may still be starting.
    async fn record(&self, system_leader: u64, entry: AuditRow) {
        let entries = vec![AuditRow { at_ms: wall_ms(), ..entry }];
        let batch = codec::encode(Format::OLDEST, &AuditBatch { entries, ..AuditBatch::default() });
        let request = peer::ReportRequest { batch: batch.into() };
        loop {
            if let Ok(channel) = self.network.requests_to(system_leader) {
                let response = RequestsClient::new(channel).report(request.clone()).await;
                if response.is_ok_and(|response| response.get_ref().stored) {
                    return;
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn survey(
        &self,
        nodes: impl Iterator<Item = u64>,
    ) -> Vec<(u64, Result<NodeSurvey, Status>)> {
        let surveys = nodes.map(|node| async move {
            let json = self.call(node, &Instruction::Survey).await;
            (node, json.and_then(|json| serde_json::from_slice(&json).map_err(internal)))
        });
        join_all(surveys).await
    }

    /// Retries an instruction for as long as the node is unavailable, up to [`REQUEST_TIMEOUT`].
    async fn execute(&self, node: u64, instruction: &Instruction) -> Result<(), RecoverError> {
        let started = Instant::now();
        loop {
            let Err(status) = self.call(node, instruction).await else { return Ok(()) };
            if status.code() != Code::Unavailable || started.elapsed() >= REQUEST_TIMEOUT {
                return Err(RecoverError::Node { node, reason: status.message().to_owned() });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn call(&self, node_id: u64, instruction: &Instruction) -> Result<bytes::Bytes, Status> {
        let channel = self.network.requests_to(node_id).map_err(Status::unavailable)?;
        let mut client = RecoveryClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let request = peer::RecoveryRequest {
            node_id,
            step: serde_json::to_vec(instruction)
                .expect("an instruction serializes to JSON")
                .into(),
        };
        // A copy takes as long as the Raft log is large. Keepalives still detect a lost node.
        let is_copy = matches!(instruction, Instruction::Stop { keep_in: Some(_), .. });
        let time_limit = if is_copy { Duration::MAX } else { REQUEST_TIMEOUT };
        let response = timeout(time_limit, Box::pin(client.execute(request))).await;
        let timed_out = |_| Status::unavailable(format!("no response within {REQUEST_TIMEOUT:?}"));
        Ok(response.map_err(timed_out)??.into_inner().result)
    }
}

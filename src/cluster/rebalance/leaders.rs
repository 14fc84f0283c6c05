//! Routes slot migration requests to a shard's leader, on this node or another, and serves such
//! requests from other nodes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_core::{GroupId, SlotSet};
use boomerang_dispatch::propose::ProposeError;
use boomerang_raft::identity::PeerChannel;
use boomerang_raft::peer_service::internal;
use boomerang_schema::codec;
use boomerang_schema::rows::PolicyRow;
use boomerang_shard::Migration;
use boomerang_wire::peer;
use boomerang_wire::peer::migration_rows_response::Result as RowsResult;
use boomerang_wire::peer::migration_step_response::Result as PhaseResult;
use boomerang_wire::peer::migrations_client::MigrationsClient;
use boomerang_wire::peer::migrations_server::{Migrations, MigrationsServer};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::local::LocalMigrator;
use super::phases::{Migrator, PhaseOutcome, RowPage};
use crate::error::{RequestError, invalid_argument};
use crate::nodes::group_id;
use crate::{Cluster, LeaderHint};

/// Timeout for one request to a leader. It is longer than the ten seconds that the leader's
/// proposer waits for an entry to be applied.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(12);
/// Size limit of a request or response. It is large enough for one page of migrated rows that
/// includes a row of the maximum size.
const MESSAGE_BYTES_MAX: usize = 72 * 1024 * 1024;

/// Sends migration requests to the leader of any shard. Cheap to clone.
#[derive(Clone)]
pub struct ClusterMigrator {
    local: Arc<LocalMigrator>,
    cluster: Cluster,
}

impl ClusterMigrator {
    pub fn new(local: Arc<LocalMigrator>, cluster: Cluster) -> Self {
        Self { local, cluster }
    }

    pub fn local(&self) -> &LocalMigrator {
        &self.local
    }

    /// The node that leads `group`, or `None` if this node does.
    fn remote_leader(&self, group: GroupId) -> Result<Option<u64>, RequestError> {
        let leader = self
            .cluster
            .leader(group)
            .ok_or_else(|| RequestError::Failed(format!("shard {group} has no leader")))?;
        Ok((leader.node_id != self.cluster.node_id()).then_some(leader.node_id))
    }

    fn client(&self, node: u64) -> Result<MigrationsClient<PeerChannel>, RequestError> {
        let client = MigrationsClient::new(self.cluster.requests_to(node)?);
        Ok(client
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Records the leader hint from a not-leader response and returns the error.
    fn handle_not_leader(&self, group: GroupId, hint: &peer::NotLeader) -> RequestError {
        if hint.leader_node != 0 && self.local.groups.get(group).is_none() {
            self.cluster
                .record_leader(group, LeaderHint { node_id: hint.leader_node, term: hint.term });
        }
        RequestError::Failed(format!("shard {group} is led by another node"))
    }

    fn encode<T: codec::Stored>(&self, value: &T) -> Bytes {
        codec::encode(self.local.store.formats().write_format(), value).into()
    }

    /// Converts an error into a not-leader response with a leader hint, or into a gRPC status.
    fn rejection(&self, group: GroupId, error: RequestError) -> Result<peer::NotLeader, Status> {
        if !matches!(error, RequestError::Propose(ProposeError::NotLeader { .. })) {
            return Err(error.into());
        }
        let leader =
            self.cluster.leader(group).filter(|leader| leader.node_id != self.cluster.node_id());
        let (leader_node, term) = leader.map_or((0, 0), |leader| (leader.node_id, leader.term));
        Ok(peer::NotLeader { group: group.0.into(), leader_node, term })
    }
}

fn no_response(node: u64) -> RequestError {
    RequestError::Failed(format!("no response from node {node}"))
}

impl Migrator for ClusterMigrator {
    fn apply_phase(
        &self,
        group: GroupId,
        phase: Migration,
    ) -> BoxFuture<'_, Result<PhaseOutcome, RequestError>> {
        Box::pin(async move {
            let Some(node) = self.remote_leader(group)? else {
                return self.local.apply_phase(group, phase).await;
            };
            let request =
                peer::MigrationStepRequest { group: group.0.into(), step: self.encode(&phase) };
            let mut client = self.client(node)?;
            let response = timeout(RESPONSE_TIMEOUT, client.step(request))
                .await
                .map_err(|_| no_response(node))?;
            match response?.into_inner().result {
                Some(PhaseResult::Done(watermarks)) if watermarks.is_empty() => {
                    Ok(PhaseOutcome::Done)
                }
                Some(PhaseResult::Done(watermarks)) => {
                    Ok(PhaseOutcome::Released(codec::decode(&watermarks)?))
                }
                Some(PhaseResult::AlreadyFinished(_)) => Ok(PhaseOutcome::AlreadyFinished),
                Some(PhaseResult::NotLeader(hint)) => Err(self.handle_not_leader(group, &hint)),
                None => Err(no_response(node)),
            }
        })
    }

    fn rows(
        &self,
        group: GroupId,
        slots: SlotSet,
        after: Bytes,
        keys_only: bool,
    ) -> BoxFuture<'_, Result<RowPage, RequestError>> {
        Box::pin(async move {
            let Some(node) = self.remote_leader(group)? else {
                return self.local.rows(group, slots, after, keys_only).await;
            };
            let slots = self.encode(&slots);
            let request =
                peer::MigrationRowsRequest { group: group.0.into(), slots, after, keys_only };
            let mut client = self.client(node)?;
            let response = timeout(RESPONSE_TIMEOUT, client.rows(request))
                .await
                .map_err(|_| no_response(node))?;
            match response?.into_inner().result {
                Some(RowsResult::Rows(page)) if page.keys.len() == page.values.len() => {
                    let policies = page
                        .policies
                        .iter()
                        .map(|row| codec::decode::<PolicyRow>(row).map(|row| row.policy));
                    Ok(RowPage {
                        rows: page.keys.into_iter().zip(page.values).collect(),
                        policies: policies.collect::<Result<_, _>>()?,
                        resume_after: page.resume_after,
                    })
                }
                Some(RowsResult::NotLeader(hint)) => Err(self.handle_not_leader(group, &hint)),
                _ => Err(no_response(node)),
            }
        })
    }
}

/// Serves migration requests from other nodes. The peer listener starts before the migrator exists,
/// so requests are rejected until [`Self::set_migrator`] is called.
#[derive(Clone)]
pub struct MigrationService {
    migrator: Arc<OnceLock<ClusterMigrator>>,
    /// The runtime that executes requests. Requests are kept off the peer listener's threads, which
    /// handle more urgent traffic.
    runtime: Handle,
}

impl MigrationService {
    /// Requests will be executed on the current runtime.
    #[expect(clippy::new_without_default, reason = "it must be called within a runtime")]
    pub fn new() -> Self {
        Self { migrator: Arc::default(), runtime: Handle::current() }
    }

    /// Starts serving requests. Panics if called twice.
    pub fn set_migrator(&self, migrator: ClusterMigrator) {
        assert!(self.migrator.set(migrator).is_ok(), "the migrator is set only once");
    }

    /// The gRPC server to add to the peer listener.
    pub fn server(&self) -> MigrationsServer<Self> {
        let server = MigrationsServer::new(self.clone());
        server
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    fn migrator(&self) -> Result<ClusterMigrator, Status> {
        self.migrator.get().cloned().ok_or_else(|| Status::unavailable("this node is starting"))
    }

    async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Status> {
        // Abort the spawned work if the caller stops waiting.
        AbortOnDropHandle::new(self.runtime.spawn(work)).await.map_err(internal)
    }
}

#[tonic::async_trait]
impl Migrations for MigrationService {
    async fn step(
        &self,
        request: Request<peer::MigrationStepRequest>,
    ) -> Result<Response<peer::MigrationStepResponse>, Status> {
        let peer::MigrationStepRequest { group, step: phase } = request.into_inner();
        let migrator = self.migrator()?;
        let group = group_id(group)?;
        let phase = codec::decode(&phase).map_err(invalid_argument)?;
        migrator
            .local
            .validate_phase(group, &phase)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        let local = migrator.local.clone();
        let result = match self.run(async move { local.apply_phase(group, phase).await }).await? {
            Ok(PhaseOutcome::Done) => PhaseResult::Done(Bytes::new()),
            Ok(PhaseOutcome::Released(watermarks)) => {
                PhaseResult::Done(migrator.encode(&watermarks))
            }
            Ok(PhaseOutcome::AlreadyFinished) => PhaseResult::AlreadyFinished(true),
            Err(failure) => PhaseResult::NotLeader(migrator.rejection(group, failure)?),
        };
        Ok(Response::new(peer::MigrationStepResponse { result: Some(result) }))
    }

    async fn rows(
        &self,
        request: Request<peer::MigrationRowsRequest>,
    ) -> Result<Response<peer::MigrationRowsResponse>, Status> {
        let peer::MigrationRowsRequest { group, slots, after, keys_only } = request.into_inner();
        let migrator = self.migrator()?;
        let group = group_id(group)?;
        let slots = codec::decode(&slots).map_err(invalid_argument)?;
        let local = migrator.local.clone();
        let result = match self
            .run(async move { local.rows(group, slots, after, keys_only).await })
            .await?
        {
            Ok(RowPage { rows, policies, resume_after }) => {
                let (keys, values) = rows.into_iter().unzip();
                let policies = policies
                    .into_iter()
                    .map(|policy| migrator.encode(&PolicyRow { policy, tasks: 0 }))
                    .collect();
                RowsResult::Rows(peer::RowPage { keys, values, policies, resume_after })
            }
            Err(failure) => RowsResult::NotLeader(migrator.rejection(group, failure)?),
        };
        Ok(Response::new(peer::MigrationRowsResponse { result: Some(result) }))
    }
}

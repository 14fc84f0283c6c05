//! Routes slot migration requests to a shard's leader, on this node or another, and serves such
//! requests from other nodes.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_core::GroupId;
use boomerang_dispatch::propose::ProposeError;
use boomerang_raft::identity::PeerChannel;
use boomerang_raft::peer_service::internal;
use boomerang_schema::codec;
use boomerang_shard::{Migration, PhaseOutcome};
use boomerang_wire::peer;
use boomerang_wire::peer::migration_response::Result as MigrationResult;
use boomerang_wire::peer::migrations_client::MigrationsClient;
use boomerang_wire::peer::migrations_server::{Migrations, MigrationsServer};
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::local::LocalMigrator;
use super::phases::{Migrator, PageRequest, RowPage};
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

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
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

    /// Waits for the response of another node, and decodes it.
    async fn receive<T: codec::Stored>(
        &self,
        group: GroupId,
        node: u64,
        call: impl Future<Output = Result<Response<peer::MigrationResponse>, Status>>,
    ) -> Result<T, RequestError> {
        let no_response = || RequestError::Failed(format!("no response from node {node}"));
        match timeout(RESPONSE_TIMEOUT, call).await.map_err(|_| no_response())??.into_inner().result
        {
            Some(MigrationResult::Body(body)) => Ok(codec::decode(&body)?),
            Some(MigrationResult::NotLeader(hint)) => Err(self.handle_not_leader(group, &hint)),
            None => Err(no_response()),
        }
    }

    /// Encodes a result for another node. Any error but `NotLeader` becomes a gRPC status.
    fn respond<T: codec::Stored>(
        &self,
        group: GroupId,
        result: Result<T, RequestError>,
    ) -> Result<Response<peer::MigrationResponse>, Status> {
        let result = match result {
            Ok(body) => MigrationResult::Body(self.encode(&body)),
            Err(RequestError::Propose(ProposeError::NotLeader { .. })) => {
                let leader = self.cluster.leader(group);
                let leader = leader.filter(|leader| leader.node_id != self.cluster.node_id());
                let (leader_node, term) =
                    leader.map_or((0, 0), |leader| (leader.node_id, leader.term));
                MigrationResult::NotLeader(peer::NotLeader {
                    group: group.0.into(),
                    leader_node,
                    term,
                })
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Response::new(peer::MigrationResponse { result: Some(result) }))
    }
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
                peer::MigrationRequest { group: group.0.into(), body: self.encode(&phase) };
            self.receive(group, node, self.client(node)?.apply_phase(request)).await
        })
    }

    fn rows(
        &self,
        group: GroupId,
        page: PageRequest,
    ) -> BoxFuture<'_, Result<RowPage, RequestError>> {
        Box::pin(async move {
            let Some(node) = self.remote_leader(group)? else {
                return self.local.rows(group, page).await;
            };
            let request =
                peer::MigrationRequest { group: group.0.into(), body: self.encode(&page) };
            self.receive(group, node, self.client(node)?.read_rows(request)).await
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
    async fn apply_phase(
        &self,
        request: Request<peer::MigrationRequest>,
    ) -> Result<Response<peer::MigrationResponse>, Status> {
        let peer::MigrationRequest { group, body } = request.into_inner();
        let migrator = self.migrator()?;
        let group = group_id(group)?;
        let phase = codec::decode(&body).map_err(invalid_argument)?;
        let local = migrator.local.clone();
        local
            .validate_phase(group, &phase)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        migrator
            .respond(group, self.run(async move { local.apply_phase(group, phase).await }).await?)
    }

    async fn read_rows(
        &self,
        request: Request<peer::MigrationRequest>,
    ) -> Result<Response<peer::MigrationResponse>, Status> {
        let peer::MigrationRequest { group, body } = request.into_inner();
        let migrator = self.migrator()?;
        let group = group_id(group)?;
        let page = codec::decode(&body).map_err(invalid_argument)?;
        let local = migrator.local.clone();
        migrator.respond(group, self.run(async move { local.rows(group, page).await }).await?)
    }
}

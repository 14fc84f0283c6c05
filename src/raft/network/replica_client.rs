//! openraft's client for one replica on another node, and its calls on the control connection.

use std::sync::Arc;

use boomerang_core::GroupId;
use boomerang_wire::peer;
use boomerang_wire::peer::peer_client::PeerClient;
use openraft::errors::Unreachable;
use openraft::network::{
    Backoff, NetBackoff, NetTransferLeader, NetVote, RPCOption, RaftNetworkFactory,
};
use openraft::raft::{TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Response, Status};

use super::append::AppendStream;
use super::remote::Remote;
use super::{PeerNetwork, RpcResult, client, unreachable};
use crate::identity::PeerChannel;
use crate::link::connection_failed;
use crate::peer_messages::{from_vote_response, to_transfer, to_vote_request};
use crate::types::{Member, ReplicaId, TypeConfig};

/// Creates clients for the replicas of one group.
pub struct GroupNetwork {
    network: PeerNetwork,
    group: GroupId,
    last_index: Option<watch::Receiver<u64>>,
}

impl GroupNetwork {
    pub(super) fn new(network: PeerNetwork, group: GroupId) -> Self {
        Self { network, group, last_index: None }
    }

    /// Provides the index of the last local log entry, which lets a commit index
    /// [wait](super::commit_index) for the next entry.
    pub fn with_last_index(self, last: watch::Receiver<u64>) -> Self {
        Self { last_index: Some(last), ..self }
    }

    fn client(&self, replica: ReplicaId, member: &Member, is_heartbeat: bool) -> ReplicaClient {
        let to = peer::Address { group: self.group.0.into(), replica };
        ReplicaClient {
            network: self.network.clone(),
            node_id: member.node_id,
            to,
            is_heartbeat,
            last_index: self.last_index.clone(),
            idle_stream: None,
            acked_index: None,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for GroupNetwork {
    type Network = ReplicaClient;

    async fn new_client(&mut self, target: ReplicaId, member: &Member) -> ReplicaClient {
        self.client(target, member, false)
    }

    async fn new_heartbeat_client(&mut self, target: ReplicaId, member: &Member) -> ReplicaClient {
        self.client(target, member, true)
    }
}

/// Client for one replica on another node. Connects lazily.
pub struct ReplicaClient {
    pub(super) network: PeerNetwork,
    pub(super) node_id: u64,
    pub(super) to: peer::Address,
    /// Set for the heartbeat client, which uses the control connection instead of an append stream.
    pub(super) is_heartbeat: bool,
    /// Index of the last entry in the local log.
    pub(super) last_index: Option<watch::Receiver<u64>>,
    /// An open stream with no outstanding responses, ready for reuse.
    pub(super) idle_stream: Option<AppendStream>,
    /// The highest index that the replica has acknowledged to this client. A client serves one
    /// leader in one term.
    pub(super) acked_index: Option<u64>,
}

impl ReplicaClient {
    pub(super) fn remote(&self) -> Result<Arc<Remote>, Unreachable<TypeConfig>> {
        self.network.raft_remote(self.node_id)
    }

    /// Makes a unary call on the control connection, within openraft's timeout.
    async fn call<T>(
        &self,
        option: &RPCOption,
        rpc: impl AsyncFnOnce(PeerClient<PeerChannel>) -> Result<Response<T>, Status> + Clone,
    ) -> RpcResult<T> {
        let remote = self.remote()?;
        remote.check_reachable()?;
        let client = client(&remote.connections()?.control);
        self.network.count_message();
        let with_retry = async {
            match rpc.clone()(client.clone()).await {
                // Retry once after a connection failure, because the failure may be stale. If an
                // earlier caller gave up while connecting, this call inherits that connection
                // attempt, whose timeout may have expired long ago. The retry reconnects.
                //
                // The peer may receive the request twice, but duplicates are harmless in Raft: a
                // replica votes once per term, and every other request names its term and log
                // position.
                Err(status) if connection_failed(&status) => rpc(client).await,
                response => response,
            }
        };
        match timeout(option.soft_ttl(), with_retry).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(remote.record_failure(&status).into()),
            Err(_) => {
                Err(unreachable(format!("request to node {} timed out", self.node_id)).into())
            }
        }
    }

    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = to_vote_request(self.to, &request, pre_vote);
        let response =
            self.call(&option, async move |mut client| client.vote(request).await).await?;
        from_vote_response(response).map_err(|malformed| unreachable(malformed).into())
    }
}

impl NetVote<TypeConfig> for ReplicaClient {
    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(request, false, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(request, true, option).await
    }
}

impl NetTransferLeader<TypeConfig> for ReplicaClient {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let request = to_transfer(self.to, &request);
        self.call(&option, async move |mut client| client.transfer(request).await).await?;
        Ok(Ok(()))
    }
}

impl NetBackoff<TypeConfig> for ReplicaClient {
    /// `None` selects the backoff from the group's configuration.
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}

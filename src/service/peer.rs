//! Handles the requests that other nodes send to this node's service:
//!
//! - For their clients: forwarded requests, parts of lists, credential lookups and job logs.
//! - For themselves: shares of quotas and of destinations' limits, quota usage, the steps of a
//!   backup, and audit batches.
//!
//! This node serves a request or reports that it is not the leader; it never forwards the request
//! again. Peers are trusted: the node that the client is connected to has authorized the caller.
//!
//! A handler must not return the gRPC status `FailedPrecondition` or `AlreadyExists`: the sender's
//! `was_not_sent` takes those to mean that the request was not executed.

use std::sync::Arc;

use boomerang_base::blocking;
use boomerang_core::{GroupId, Invalid, Owner};
use boomerang_schema::{StoreError, codec};
use boomerang_wire::operations::{effect, is_not_leader, operation, target};
use boomerang_wire::peer::{
    forward_request, forward_response, grant_quota_response, identify_request, identify_response,
    list_partial_response, log_response,
};
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::responses::ResponseMessage;
use boomerang_wire::routing::{Access, RoutingContext, Target};
use boomerang_wire::{decode_envelope, encode_envelope, peer};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use tonic::Status;

use crate::auth::authenticator::ClaimedIdentity;
use crate::auth::sessions::Session;
use crate::jobs::logs::local;
use crate::node::Node;
use crate::problem::Problem;
use crate::quotas::messages::{QuotaDemand, owner_from_proto};
use crate::quotas::usage;
use crate::routing::erased::Forwardable;
use crate::routing::forward::CallerRow;
use crate::routing::leader::CALL_BYTES;
use crate::routing::pages::read_local_part;
use crate::scan::Part;
use crate::system_replica::applied_index;
use crate::{Service, api, audit};

fn decode_session(caller: &[u8]) -> Result<Arc<Session>, Status> {
    let row: CallerRow =
        codec::decode(caller).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(Arc::new(row.into()))
}

fn decode_payload(envelope: Bytes) -> Result<Payload, Status> {
    let envelope =
        decode_envelope(envelope).map_err(|error| Status::invalid_argument(error.to_string()))?;
    envelope.payload.ok_or_else(|| Status::invalid_argument("the envelope holds no request"))
}

fn decode_group(group: u32) -> Result<GroupId, Status> {
    u16::try_from(group).map(GroupId).map_err(|_| Status::invalid_argument("group: out of range"))
}

/// Returns the request's shard, if it determines one, and the future that executes it.
fn prepare<'a, R: Forwardable>(
    request: R,
    node: &'a Arc<Node>,
    session: &'a Arc<Session>,
    wrap: fn(R::Response) -> forward_response::Result,
) -> (Option<GroupId>, BoxFuture<'a, Result<forward_response::Result, Problem>>) {
    (request.shard(node, session), request.execute(node, session).map_ok(wrap).boxed())
}

pub struct PeerHandler {
    service: Arc<Service>,
}

impl PeerHandler {
    pub fn new(service: Arc<Service>) -> Self {
        Self { service }
    }

    fn leader_hint(&self, group: GroupId) -> peer::NotLeader {
        let cluster = self.service.node.router.cluster();
        // Never name this node as the leader: it is rejecting the request because it cannot act as
        // the leader.
        let leader = cluster.leader(group).filter(|leader| leader.node_id != cluster.node_id());
        peer::NotLeader {
            group: group.0.into(),
            leader_node: leader.map_or(0, |leader| leader.node_id),
            term: leader.map_or(0, |leader| leader.term),
        }
    }

    /// The first of `groups` for which this node cannot serve reads.
    async fn first_unreadable(&self, groups: &[GroupId]) -> Option<GroupId> {
        for group in groups {
            if !self.service.node.router.can_serve(*group, Access::Read).await {
                return Some(*group);
            }
        }
        None
    }

    /// Executes a forwarded request, and charges its caller for a large response. The permit is in
    /// the response's extensions, for the peer listener to hold.
    ///
    /// The sending node has charged the request. Charging it here too could exceed the caller's
    /// share, and so take the capacity that other tenants rely on.
    pub async fn forward(
        &self,
        request: peer::ForwardRequest,
    ) -> Result<tonic::Response<peer::ForwardResponse>, Status> {
        let session = decode_session(&request.caller)?;
        let result = self.execute(&session, request).await?;
        let bytes = result.encoded_len();
        let mut response = tonic::Response::new(peer::ForwardResponse { result: Some(result) });
        if bytes > CALL_BYTES {
            let permit = self.service.node.budgets.responses.charge(session.caller.holder(), bytes);
            response.extensions_mut().insert(Arc::new(permit));
        }
        Ok(response)
    }

    async fn execute(
        &self,
        session: &Arc<Session>,
        request: peer::ForwardRequest,
    ) -> Result<forward_response::Result, Status> {
        use forward_request::Request;
        use forward_response::Result as Response;
        let node = &self.service.node;
        let senders_group = decode_group(request.group)?;
        let request =
            request.request.ok_or_else(|| Status::invalid_argument("request: is missing"))?;
        let (group, work) = match request {
            Request::Envelope(bytes) => {
                return self
                    .execute_envelope(session.clone(), decode_payload(bytes)?)
                    .boxed()
                    .await;
            }
            Request::Partition(request) => prepare(request, node, session, Response::Partition),
            Request::PlaceRun(request) => prepare(request, node, session, Response::PlaceRun),
            Request::Notify(request) => prepare(request, node, session, Response::Notify),
            Request::RememberTarget(request) => {
                prepare(request, node, session, Response::RememberTarget)
            }
            Request::RecordOutcome(request) => {
                prepare(request, node, session, Response::RecordOutcome)
            }
            Request::EraseShard(request) => prepare(request, node, session, Response::EraseShard),
            Request::WorkerBatch(request) => prepare(request, node, session, Response::WorkerBatch),
            Request::ShardFeed(request) => prepare(request, node, session, Response::ShardFeed),
        };
        // The handler finds the shard in this node's slot map, which can differ from the sender's
        // during a migration. Check that shard, so that the sender retries if it is led elsewhere.
        let group = group.unwrap_or(senders_group);
        if !node.router.can_serve(group, Access::Read).await {
            return Ok(Response::NotLeader(self.leader_hint(group)));
        }
        Ok(work.await.unwrap_or_else(|problem| match problem.is_not_leader() {
            true => Response::NotLeader(self.leader_hint(group)),
            false => Response::Rejection(peer::Rejection::rejecting(problem)),
        }))
    }

    /// Executes a request of the public API.
    async fn execute_envelope(
        &self,
        session: Arc<Session>,
        payload: Payload,
    ) -> Result<forward_response::Result, Status> {
        let context =
            RoutingContext { owner: Some(session.caller.owner), slots: &self.service.node.slots() };
        let target = target(&payload, &context);
        if let Target::Leader(group, access) = target
            && !self.service.node.router.can_serve(group, access).await
        {
            return Ok(forward_response::Result::NotLeader(self.leader_hint(group)));
        }
        let holder = session.caller.holder();
        let read_operation = operation(&payload).filter(|_| !effect(&payload).is_write());
        let mut response = api::execute_forwarded(&self.service.node, session, payload).await;
        // A small read can have a large response. Reject one that does not fit into the budget:
        // reads can be retried. The permit only tests for room, and is dropped at once, because
        // `forward` charges the response.
        if let Some(read) = read_operation
            && let bytes = response.encoded_len()
            && bytes > CALL_BYTES
            && let Err(exhausted) = self.service.node.budgets.responses.try_acquire(holder, bytes)
        {
            response = (read.reject)(Problem::from(exhausted).into());
        }
        Ok(match target {
            Target::Leader(group, _) if is_not_leader(&response) => {
                forward_response::Result::NotLeader(self.leader_hint(group))
            }
            _ => forward_response::Result::Envelope(encode_envelope(&response)),
        })
    }

    /// Returns this node's partial result for a list request.
    pub async fn list_partial(
        &self,
        request: peer::ListPartialRequest,
    ) -> Result<list_partial_response::Result, Status> {
        let peer::ListPartialRequest { caller, envelope, groups } = request;
        let session = decode_session(&caller)?;
        let payload = Box::new(decode_payload(envelope)?);
        let groups = groups.into_iter().map(decode_group).collect::<Result<Vec<_>, _>>()?;
        if let Some(group) = self.first_unreadable(&groups).await {
            return Ok(list_partial_response::Result::NotLeader(self.leader_hint(group)));
        }
        let part = read_local_part(&self.service.node, session, payload, groups.clone()).await;
        // Check leadership again after the read. If another node became the leader in the meantime,
        // the result could lack its writes.
        let lost_group = groups
            .into_iter()
            .find(|group| !self.service.node.router.may_serve(*group, Access::Read));
        Ok(match (lost_group, part) {
            (Some(group), _) => list_partial_response::Result::NotLeader(self.leader_hint(group)),
            (None, Ok(Part { slots, items, resume_after })) => {
                let slots: Vec<(u16, u16)> = slots.into();
                let slots = slots
                    .into_iter()
                    .flat_map(|(first, count)| [first.into(), count.into()])
                    .collect();
                let (positions, items) =
                    items.into_iter().map(|(position, item)| (Bytes::from(position), item)).unzip();
                let resume_after = resume_after.unwrap_or_default().into();
                list_partial_response::Result::Partial(peer::PartialResult {
                    positions,
                    items,
                    resume_after,
                    slots,
                })
            }
            (None, Err(problem)) => {
                list_partial_response::Result::Rejection(peer::Rejection::rejecting(problem))
            }
        })
    }

    /// Looks up a client or API key for a node that is authenticating a caller.
    pub async fn identify(
        &self,
        request: peer::IdentifyRequest,
    ) -> Result<peer::IdentifyResponse, Status> {
        let peer::IdentifyRequest { identity } = request;
        let invalid = |reason: &str| Status::invalid_argument(format!("identity: {reason}"));
        let identity = match identity {
            Some(identify_request::Identity::Client(name)) => Some(ClaimedIdentity::Client(
                name.parse().map_err(|error: Invalid| invalid(&error.to_string()))?,
            )),
            Some(identify_request::Identity::KeyId(key_id)) => Some(ClaimedIdentity::Key(key_id)),
            None => None,
        };
        if !self.service.node.router.can_serve(GroupId::SYSTEM, Access::Read).await {
            let result =
                Some(identify_response::Result::NotLeader(self.leader_hint(GroupId::SYSTEM)));
            return Ok(peer::IdentifyResponse { result, applied_index: 0 });
        }
        let store_error = |_: StoreError| Status::internal("the node cannot read its store");
        let stored =
            identity.map(|identity| self.service.login.authenticator.lookup_local(&identity));
        let stored = stored.transpose().map_err(store_error)?.flatten();
        let result = identify_response::Result::Stored(
            codec::encode(self.service.node.store.formats().write_format(), &stored).into(),
        );
        // Read the applied index after the lookup. A replica that has reached this index is then at
        // least as current as the result.
        let applied_index = applied_index(&self.service.node).map_err(store_error)?;
        Ok(peer::IdentifyResponse { result: Some(result), applied_index })
    }

    /// Reserves quota for another node, if this node is the quota coordinator.
    pub async fn grant_quota(
        &self,
        request: peer::GrantQuotaRequest,
    ) -> Result<peer::GrantQuotaResponse, Status> {
        let peer::GrantQuotaRequest { node_id, sequence, demands } = request;
        let demands: Vec<QuotaDemand> = demands.into_iter().map(QuotaDemand::from).collect();
        let granted =
            self.service.quotas.grant(&self.service.node, node_id, sequence, &demands).await;
        Ok(peer::GrantQuotaResponse {
            result: Some(match granted {
                Some(granted) => grant_quota_response::Result::Granted(peer::QuotaGrants {
                    grants: granted.into_iter().map(peer::QuotaGrant::from).collect(),
                }),
                None => grant_quota_response::Result::NotLeader(self.leader_hint(GroupId::SYSTEM)),
            }),
        })
    }

    /// Grants another node a share of the destinations' limits, if this node is the coordinator.
    pub async fn grant_attempts(
        &self,
        request: peer::GrantAttemptsRequest,
    ) -> Result<peer::GrantAttemptsResponse, Status> {
        let response = self.service.grants.serve(request).await;
        response.map_err(|error| Status::invalid_argument(error.to_string()))
    }

    /// Returns this node's share of the owners' quota usage.
    pub fn usage(&self, request: peer::UsageRequest) -> Result<peer::UsageResponse, Status> {
        let peer::UsageRequest { owners } = request;
        let owners: Vec<Owner> = owners.into_iter().map(owner_from_proto).collect();
        let local_usage = blocking::in_place(|| {
            usage::local_usage(&self.service.node, &self.service.quotas, &owners)
        });
        Ok(local_usage.map_err(|_| Status::internal("the node cannot read its store"))?.into())
    }

    /// Appends to or reads from a job log on this node.
    pub async fn log(&self, request: peer::LogRequest) -> Result<peer::LogResponse, Status> {
        let result = match local::serve(&self.service, request).await {
            Ok(piece) => log_response::Result::Piece(piece),
            Err(problem) => log_response::Result::Rejection(peer::Rejection::rejecting(problem)),
        };
        Ok(peer::LogResponse { result: Some(result) })
    }

    /// Executes one step of a backup that another node coordinates.
    pub async fn backup_step(
        &self,
        request: peer::BackupStepRequest,
    ) -> Result<peer::BackupStepResponse, Status> {
        let result = self.service.backup.participant.serve(request).await;
        Ok(result.unwrap_or_else(|problem| peer::BackupStepResponse {
            rejection: Some(peer::Rejection::rejecting(problem)),
            ..Default::default()
        }))
    }

    /// Serves the `Report` call, with which another node submits its audit records.
    pub async fn store_audit_batch(
        &self,
        request: peer::ReportRequest,
    ) -> Result<peer::ReportResponse, Status> {
        let batch = codec::decode(&request.batch);
        let batch = batch.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(peer::ReportResponse { stored: audit::store(&self.service.node, batch).await.is_ok() })
    }
}

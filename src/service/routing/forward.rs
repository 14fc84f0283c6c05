//! Calls other nodes on behalf of clients: forwarded requests, partial results of lists, and
//! credential lookups. [`crate::peer`] is the server side.
//!
//! Failures are classified by whether the request may have been executed. [`Forwarded::NotSent`]
//! and [`Forwarded::NotLeader`] mean that it was not. [`Forwarded::Unknown`] means that it may have
//! been, so the request is resent only if it is idempotent.

use std::time::Duration;

use boomerang_cluster::LeaderHint;
use boomerang_core::{ClientLimits, GroupId, Policy, SlotSet};
use boomerang_raft::forwarding::{RESPONSE_TIMEOUT, was_not_sent};
use boomerang_raft::identity::PeerChannel;
use boomerang_schema::codec;
use boomerang_shard::AuditBatch;
use boomerang_wire::peer::requests_client::RequestsClient;
use boomerang_wire::peer::{
    forward_response, identify_request, identify_response, list_partial_response, log_response,
};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::{encode_envelope, peer};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::erased::Forwardable;
use crate::auth::authenticator::{ClaimedIdentity, StoredCredentials};
use crate::auth::caller::Caller;
use crate::auth::fingerprint::Fingerprint;
use crate::auth::sessions::{RequestId, Session};
use crate::node::Node;
use crate::node::router::Route;
use crate::problem::Problem;
use crate::scan::Part;

/// How long a call to another node waits for a budget.
pub(crate) const CALL_WAIT_MAX: Duration = Duration::from_secs(5);
/// How often a pending forwarded request checks whether the other node has stalled.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for another node's part of a list. That node normally reads its part within
/// milliseconds. If it is overloaded, it rejects the read after a second.
const PART_TIMEOUT: Duration = Duration::from_secs(3);
/// Retry delay suggested when another node does not respond to a step of a backup.
const BUSY_RETRY: Duration = Duration::from_millis(250);
const IDENTIFY_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum gRPC message size. It must exceed the largest frame plus its envelope.
pub const MESSAGE_BYTES_MAX: usize = 72 * 1024 * 1024;

/// The session fields that another node needs to act on the caller's behalf.
#[derive(Serialize, Deserialize)]
pub(crate) struct CallerRow {
    caller: Caller,
    policy: Option<Policy>,
    limits: ClientLimits,
    fingerprint: Option<Fingerprint>,
    key_id: Option<String>,
    request_id: Option<RequestId>,
}

impl From<CallerRow> for Session {
    fn from(row: CallerRow) -> Self {
        let CallerRow { caller, policy, limits, fingerprint, key_id, request_id } = row;
        let mut session =
            Session::for_caller(caller, policy, limits).opened_with(fingerprint, key_id);
        session.request_id = request_id;
        session
    }
}

pub(crate) fn encode_caller(node: &Node, session: &Session) -> Bytes {
    let policy = session.policy.as_deref().cloned();
    let row = CallerRow {
        caller: session.caller.clone(),
        policy,
        limits: session.limits,
        fingerprint: session.fingerprint,
        key_id: session.key_id.clone(),
        request_id: session.request_id,
    };
    codec::encode(node.store.formats().write_format(), &row).into()
}

/// The result of a call to another node.
#[derive(Debug)]
pub(crate) enum Forwarded<T> {
    Response(T),
    /// The node does not lead the shard. The request was not executed.
    NotLeader,
    /// The node was unreachable. The request was not executed.
    NotSent,
    /// No valid response arrived. The request may have been executed.
    Unknown(String),
}

fn malformed<T>(node_id: u64) -> Forwarded<T> {
    Forwarded::Unknown(format!("the response of node {node_id} is malformed"))
}

pub(crate) fn classify_error<T>(status: &Status) -> Forwarded<T> {
    if was_not_sent(status) {
        Forwarded::NotSent
    } else {
        Forwarded::Unknown(status.message().to_owned())
    }
}

pub(crate) fn client(node: &Node, node_id: u64) -> Result<RequestsClient<PeerChannel>, String> {
    if node.cluster.is_stalled_follower(node_id) {
        return Err(format!("node {node_id} is stalled"));
    }
    let channel = node.cluster.network().forward_to(node_id);
    let channel = channel.ok_or_else(|| format!("node {node_id} is unreachable"))?;
    Ok(RequestsClient::new(channel)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX))
}

pub(crate) fn record_leader_hint(node: &Node, hint: &peer::NotLeader) {
    if let Ok(group) = u16::try_from(hint.group)
        && hint.leader_node != 0
    {
        node.cluster.record_leader(
            GroupId(group),
            LeaderHint { node_id: hint.leader_node, term: hint.term },
        );
    }
}

fn not_leader<T>(node: &Node, hint: &peer::NotLeader) -> Forwarded<T> {
    record_leader_hint(node, hint);
    Forwarded::NotLeader
}

/// Forwards a request to another node and waits for the response. See [`peer::ForwardRequest`] for
/// `group`.
pub(super) fn send<'a, R: Forwardable>(
    node: &'a Node,
    node_id: u64,
    session: &'a Session,
    request: &'a R,
    group: GroupId,
) -> BoxFuture<'a, Forwarded<Result<R::Response, Problem>>> {
    Box::pin(async move {
        let Ok(mut client) = client(node, node_id) else { return Forwarded::NotSent };
        node.metrics.requests_forwarded.inc();
        let message = peer::ForwardRequest {
            caller: encode_caller(node, session),
            request: Some(request.to_message()),
            group: group.0.into(),
        };
        let stalled = async {
            loop {
                sleep(STALL_POLL_INTERVAL).await;
                if node.cluster.is_stalled_follower(node_id) {
                    break;
                }
            }
        };
        let response = tokio::select! {
            biased;
            response = timeout(RESPONSE_TIMEOUT, client.forward(message)) => response,
            () = stalled => return Forwarded::Unknown(format!("node {node_id} is stalled")),
        };
        let response = match response {
            Err(_) => return Forwarded::Unknown(format!("node {node_id} timed out")),
            Ok(Err(status)) => return classify_error(&status),
            Ok(Ok(response)) => response.into_inner(),
        };
        match response.result {
            Some(forward_response::Result::NotLeader(hint)) => not_leader(node, &hint),
            result => match result.and_then(|result| request.parse(result)) {
                Some(response) => Forwarded::Response(response),
                None => malformed(node_id),
            },
        }
    })
}

/// Requests another node's partial result for `groups`.
pub(super) fn fetch_part<'a>(
    node: &'a Node,
    node_id: u64,
    session: &'a Session,
    request: &'a Payload,
    groups: &'a [GroupId],
) -> BoxFuture<'a, Forwarded<Result<Part<Bytes>, Problem>>> {
    Box::pin(async move {
        let Ok(mut client) = client(node, node_id) else { return Forwarded::NotSent };
        let request = peer::ListPartialRequest {
            caller: encode_caller(node, session),
            envelope: encode_envelope(request),
            groups: groups.iter().map(|group| u32::from(group.0)).collect(),
        };
        let response = match timeout(PART_TIMEOUT, client.list_partial(request)).await {
            Err(_) => return Forwarded::Unknown(format!("node {node_id} timed out")),
            Ok(Err(status)) => return classify_error(&status),
            Ok(Ok(response)) => response.into_inner(),
        };
        match response.result {
            Some(list_partial_response::Result::Partial(part))
                if part.positions.len() == part.items.len() =>
            {
                let items = part
                    .positions
                    .into_iter()
                    .map(|position| position.to_vec())
                    .zip(part.items)
                    .collect();
                let resume_after =
                    (!part.resume_after.is_empty()).then(|| part.resume_after.to_vec());
                let (pairs, _) = part.slots.as_chunks();
                let slot_ranges = pairs
                    .iter()
                    .map(|&[first, last]| Some((first.try_into().ok()?, last.try_into().ok()?)));
                let slots = slot_ranges
                    .collect::<Option<Vec<(u16, u16)>>>()
                    .and_then(|rows| SlotSet::try_from(rows).ok());
                Forwarded::Response(Ok(Part {
                    slots: slots.unwrap_or_default(),
                    items,
                    resume_after,
                }))
            }
            Some(list_partial_response::Result::NotLeader(hint)) => not_leader(node, &hint),
            Some(list_partial_response::Result::Rejection(rejection)) => {
                Forwarded::Response(Err(to_problem(rejection)))
            }
            _ => malformed(node_id),
        }
    })
}

fn to_problem(rejection: peer::Rejection) -> Problem {
    Problem::check_response(rejection).err().unwrap_or_else(|| {
        Problem::new(Code::Failed, "another node rejected the request without giving a reason")
    })
}

/// Looks up stored credentials on the leader of the system shard. Also returns the leader's applied
/// index after the lookup. Returns `None` if the leader cannot be queried now.
pub(crate) async fn fetch_credentials(
    node: &Node,
    identity: &ClaimedIdentity,
) -> Option<(Option<StoredCredentials>, u64)> {
    let identity = match identity {
        ClaimedIdentity::Client(client) => identify_request::Identity::Client(client.to_string()),
        ClaimedIdentity::Key(key_id) => identify_request::Identity::KeyId(key_id.clone()),
    };
    identify(node, Some(identity)).await
}

/// The applied index of the system shard's leader. `None` if the leader cannot be queried now.
pub(crate) async fn fetch_applied_index(node: &Node) -> Option<u64> {
    identify(node, None).await.map(|(_, applied_index)| applied_index)
}

async fn identify(
    node: &Node,
    identity: Option<identify_request::Identity>,
) -> Option<(Option<StoredCredentials>, u64)> {
    let Route::Remote(node_id) = node.router.route(GroupId::SYSTEM, None) else { return None };
    let mut client = client(node, node_id).ok()?;
    let request = peer::IdentifyRequest { identity };
    let response =
        timeout(IDENTIFY_TIMEOUT, client.identify(request)).await.ok()?.ok()?.into_inner();
    match response.result? {
        identify_response::Result::Stored(bytes) => {
            Some((codec::decode(&bytes).ok()?, response.applied_index))
        }
        identify_response::Result::NotLeader(_) => None,
    }
}

/// Appends to or reads from a job log on another node. Returns `None` if the call fails. The caller
/// sets the timeout.
pub(crate) async fn log(
    node: &Node,
    node_id: u64,
    request: peer::LogRequest,
) -> Option<Result<peer::LogPiece, Problem>> {
    let mut client = client(node, node_id).ok()?;
    let response = client.log(request).await.ok()?.into_inner();
    Some(match response.result? {
        log_response::Result::Piece(piece) => Ok(piece),
        log_response::Result::Rejection(rejection) => Err(to_problem(rejection)),
    })
}

/// Sends one step of a backup to another node. The caller sets the timeout.
pub(crate) async fn backup_step(
    node: &Node,
    node_id: u64,
    request: peer::BackupStepRequest,
) -> Result<peer::BackupStepResponse, Problem> {
    let failed = |reason: &str| Problem::overloaded(format!("no response ({reason})"), BUSY_RETRY);
    let network = node.router.cluster().network();
    // On the usual connection, pages would delay forwarded requests and clock comparisons.
    let channel = match request.step {
        Some(peer::backup_step_request::Step::Read(_)) => network.snapshots_to(node_id),
        _ => network.requests_to(node_id),
    };
    let channel = channel.map_err(|reason| failed(&reason))?;
    let mut client = RequestsClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let response = client.backup_step(request).await;
    let mut response = response.map_err(|status| failed(status.message()))?.into_inner();
    response.rejection.take().map(to_problem).map_or(Ok(response), Err)
}

/// Sends an audit batch to the leader of the system shard. Returns true if the leader confirmed
/// that it was stored.
pub(crate) async fn report(node: &Node, batch: &AuditBatch) -> bool {
    let Route::Remote(node_id) = node.router.route(GroupId::SYSTEM, None) else { return false };
    let Ok(mut client) = client(node, node_id) else { return false };
    let request = peer::ReportRequest {
        batch: codec::encode(node.store.formats().write_format(), batch).into(),
    };
    let response = timeout(RESPONSE_TIMEOUT, client.report(request)).await;
    response.is_ok_and(|response| response.is_ok_and(|response| response.into_inner().stored))
}

#[cfg(test)]
mod tests {
    use boomerang_core::{Callback, ClientNumber, NamespaceId, Owner, Protocol, Retry, Roles};
    use boomerang_schema::codec::assert_fields_are;
    use boomerang_wire::proto;

    use super::*;
    use crate::peer::PeerHandler;
    use crate::test_util::{LOCAL_SHARD, REMOTE_SHARD, TestNode, local_task};

    /// The encoded fields of a caller with a policy.
    const FIELDS: &str = "0473686f7007021000000a00000101000d31302e302e302e323a393030300000000000\
                          00000000000501fbe803fb60ea00000001fb001000000000";

    #[test]
    fn caller_encoding_is_stable_across_releases() {
        let caller = Caller {
            client: "shop".parse().unwrap(),
            owner: Owner { namespace: NamespaceId(2), client: ClientNumber(7) },
            roles: Roles::ADMIN,
            global_roles: Roles::default(),
            address: [10, 0, 0, 1].into(),
        };
        let policy = Policy {
            callback: Callback::new(Protocol::Tcp, "10.0.0.2:9000").unwrap(),
            retry: Retry::default(),
            dead_letter: None,
        };
        let limits = ClientLimits { payload_bytes_max: Some(4_096), ..ClientLimits::default() };
        assert_fields_are(
            &CallerRow {
                caller,
                policy: Some(policy),
                limits,
                fingerprint: None,
                key_id: None,
                request_id: None,
            },
            FIELDS,
        );
    }

    #[tokio::test(start_paused = true)]
    async fn partition_request_is_retried_if_the_slot_maps_differ() {
        let fixture = TestNode::start().await;
        let count = peer::PartitionRequest {
            queue: fixture.queue_in(REMOTE_SHARD),
            action: Some(peer::partition_request::Action::Count(0)),
            ..Default::default()
        };
        let request = peer::ForwardRequest {
            caller: encode_caller(&fixture.node, &fixture.client()),
            request: Some(count.to_message()),
            group: GroupId::of_shard(LOCAL_SHARD).0.into(),
        };
        let handler = PeerHandler::new(fixture.service.clone());
        let result = Box::pin(handler.forward(request)).await.unwrap().into_inner().result;
        assert!(matches!(result, Some(forward_response::Result::NotLeader(_))), "{result:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn large_response_to_a_forwarded_read_is_charged_to_its_caller() {
        let fixture = TestNode::start().await;
        let client = fixture.client();
        let task = proto::Task { payload: vec![0; 100_000].into(), ..local_task() };
        let task_id = fixture.call(&client, task).await.unwrap().task_id;
        let get = Box::new(Payload::from(proto::GetTaskRequest { task_id, ..Default::default() }));
        let request = peer::ForwardRequest {
            caller: encode_caller(&fixture.node, &client),
            request: Some(get.to_message()),
            group: GroupId::of_shard(LOCAL_SHARD).0.into(),
        };
        let responses = &fixture.node.budgets.responses;
        responses.set_capacity(200_000);
        let handler = PeerHandler::new(fixture.service.clone());
        let code = async || {
            let response = Box::pin(handler.forward(request.clone())).await.unwrap();
            let parsed = get.parse(response.get_ref().result.clone().unwrap()).unwrap();
            (parsed.err().map(|problem| problem.code), response)
        };
        let (first, unsent) = code().await;
        assert_eq!((first, code().await.0), (None, Some(Code::Overloaded)));
        drop(unsent);
        assert_eq!(code().await.0, None);
    }

    #[tokio::test]
    async fn error_in_another_nodes_part_keeps_its_field() {
        let leader = TestNode::start().await.with_all_shards().await;
        let (fixture, _) = TestNode::start().await.with_remote_shard(&leader);
        let list = proto::ListJobsRequest { labels: vec!["team".into()], ..Default::default() };
        let request = Payload::ListJobsRequest(list);
        let groups = [GroupId::of_shard(REMOTE_SHARD)];
        match fetch_part(&fixture.node, 2, &fixture.admin(), &request, &groups).await {
            Forwarded::Response(Err(problem)) => {
                assert!(problem.invalid_field().is_some(), "{problem:?}");
            }
            _ => panic!("the other node should reject the label"),
        }
    }
}

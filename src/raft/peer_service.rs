//! The server side of the peer network, which receives Raft messages for this node's replicas.
//!
//! Each message names a group and a replica, and is rejected unless both match a replica that is
//! hosted here. Otherwise a response from the wrong replica could count as a vote or
//! acknowledgement that the intended one never gave. Replica IDs are never reused, so a new replica
//! cannot be mistaken for an earlier one on the same node. openraft panics on some invalid
//! messages, so each message is validated before openraft sees it.
//!
//! A snapshot is first staged in files next to the database, and is passed to openraft only when it
//! is complete. If the stream ends early, the files are deleted.
//!
//! ```text
//!   header --> check vote and log ID --> stage rows --> check row count --> install atomically
//! ```
//!
//! Callers have already been authenticated as nodes by [`crate::peer_credentials`], and as members
//! of this cluster by [`crate::identity`].

use std::collections::VecDeque;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use boomerang_base::blocking;
use boomerang_base::budget::Permit;
use boomerang_core::GroupId;
use boomerang_core::locks::Mutex;
use boomerang_schema::format::{Format, FormatError};
use boomerang_schema::keys::{Key, RowKey};
use boomerang_schema::rows::raft::TermStartsRow;
use boomerang_schema::table::StateRow;
use boomerang_schema::{StoreError, codec};
use boomerang_store::Row;
use boomerang_store::export::{Staged, Staging};
use boomerang_wire::peer;
use boomerang_wire::peer::peer_server::{Peer, PeerServer};
use boomerang_wire::peer::snapshot_request::Part;
use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteResponse};
use openraft::storage::Snapshot;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use tower::layer::util::{Identity, Stack};
use tower::util::MapResponseLayer;

use crate::check_caller::CheckCallerLayer;
use crate::gate::trusts_old_state;
use crate::group::Group;
use crate::groups::Groups;
use crate::history::History;
use crate::lease::CampaignCount;
use crate::link::LARGE_PROBE_BYTES;
use crate::peer_credentials::{PeerCredentials, incoming};
use crate::peer_messages::{
    MESSAGE_BYTES_MAX, Malformed, from_append, from_snapshot_header, from_transfer,
    from_vote_request, to_append_response, to_vote, to_vote_response,
};
use crate::state_machine::{Raft, SnapshotData};
use crate::ticker;
use crate::types::{SnapshotMeta, TypeConfig, Vote, from_row, to_row};

/// HTTP/2 flow control window per stream. Larger than a typical append request.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// HTTP/2 flow control window per connection. Large enough that a few stalled groups cannot exhaust
/// it and block the others.
const CONNECTION_WINDOW_BYTES: u32 = 64 * 1024 * 1024;
/// How long a group may take to process a heartbeat. Shorter than the heartbeat interval, and
/// [scaled](crate::FailoverTimeout::scale) with it.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of concurrent HTTP/2 streams on a connection. Allows two append streams per
/// group, even with the maximum number of groups. Streams over the limit would wait forever.
const STREAMS_PER_CONNECTION_MAX: u32 = 16 * 1024;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of snapshots received concurrently. More would only compete for the disk.
const CONCURRENT_SNAPSHOTS_MAX: usize = 4;
/// An incoming snapshot is aborted if no data arrives for this long.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// Grace period for shutdown. Streams normally end immediately, so this timeout matters only if a
/// peer has stopped reading.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// The server side of the peer network; cheap to clone.
#[derive(Clone)]
pub struct PeerService {
    inner: Arc<ServiceInner>,
}

struct ServiceInner {
    groups: Groups,
    /// The runtime that receives snapshots. A snapshot holds a whole shard, so it is kept off the
    /// latency-critical runtime that serves the other peer requests.
    snapshot_runtime: Handle,
    snapshot_permits: Semaphore,
    /// Counter that makes staging directory names unique.
    next_staging_id: AtomicU64,
    stopping: CancellationToken,
}

/// Serves Raft and the non-Raft routes in `other_routes` on `listener` until `shutdown` resolves. A
/// stopped service cannot be reused.
pub async fn serve(
    listener: TcpListener,
    service: PeerService,
    other_routes: Routes,
    credentials: PeerCredentials,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error> {
    let stopping = service.inner.stopping.clone();
    let stop = async {
        shutdown.await;
        // Otherwise the long-lived streams would keep the server open forever.
        stopping.cancel();
    };
    let mut connections = incoming(listener, credentials);
    let connections = futures::stream::poll_fn(move |context| connections.poll_recv(context))
        .map(std::io::Result::Ok);
    let server = server(&service)
        .layer(MapResponseLayer::new(hold_permit_until_sent))
        .add_routes(routes(service, other_routes))
        .serve_with_incoming_shutdown(connections, stop);
    let grace_period = async {
        stopping.cancelled().await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        served = server => served,
        () = grace_period => Ok(()),
    }
}

/// Moves the `Arc<Permit>` in a response's extensions, if any, into its data. The HTTP/2 connection
/// drops the response as soon as it has queued the data, which can be long before it is sent.
fn hold_permit_until_sent(mut response: http::Response<Body>) -> http::Response<Body> {
    struct Charged {
        data: Bytes,
        _permit: Arc<Permit>,
    }

    impl AsRef<[u8]> for Charged {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }

    let Some(permit) = response.extensions_mut().remove::<Arc<Permit>>() else { return response };
    let charge = move |data| Bytes::from_owner(Charged { data, _permit: permit.clone() });
    response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(&charge))))
}

pub(crate) fn server(service: &PeerService) -> Server<Stack<CheckCallerLayer, Identity>> {
    Server::builder()
        .layer(CheckCallerLayer(service.inner.groups.deps().network.clone()))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        // Many groups' requests time out together while this node is busy. At the default limit of
        // 20, the server would take that for an attack and close the connection. Only
        // authenticated peers get as far as HTTP/2.
        .http2_max_pending_accept_reset_streams(Some(STREAMS_PER_CONNECTION_MAX as usize))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

pub(crate) fn routes(service: PeerService, other_routes: Routes) -> Routes {
    other_routes.add_service(PeerServer::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

pub fn internal(error: impl ToString) -> Status {
    Status::internal(error.to_string())
}

/// The status for a group whose openraft task has ended. The group will be restarted or the node
/// will stop, and in both cases the peer retries later.
fn not_running(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("the Raft group is not running: {error}"))
}

impl PeerService {
    /// Snapshots are received on the Tokio runtime from which this function is called. Everything
    /// else runs on the runtime that serves the requests.
    pub fn new(groups: Groups) -> Self {
        let inner = ServiceInner {
            groups,
            snapshot_runtime: Handle::current(),
            snapshot_permits: Semaphore::new(CONCURRENT_SNAPSHOTS_MAX),
            next_staging_id: AtomicU64::new(0),
            stopping: CancellationToken::new(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the addressed replica, or an error if this node does not host it or the
    /// [gate](crate::gate) is closed.
    fn find(&self, to: Option<&peer::Address>) -> Result<Group, Status> {
        let to = to.ok_or_else(|| Malformed::new("to", "is missing"))?;
        let deps = self.inner.groups.deps();
        let id = u16::try_from(to.group)
            .map(GroupId)
            .map_err(|_| Status::not_found("group: out of range"))?;
        let group = self.inner.groups.get(id);
        let group = group.ok_or_else(|| {
            Status::not_found(format!("node {} holds no replica of shard {id}", deps.node_id))
        })?;
        if group.replica != to.replica {
            let reason = format!(
                "node {} holds replica {} of shard {id}, not {}",
                deps.node_id, group.replica, to.replica
            );
            return Err(Status::failed_precondition(reason));
        }
        if !deps.network.gate().is_open() {
            return Err(Status::unavailable("this node's store is not verified"));
        }
        group.check_not_forked()?;
        Ok(group)
    }
}

/// State that an append stream's request side shares with its response side, bypassing openraft.
#[derive(Default)]
struct AppendProgress {
    /// For each request, `record_leader_contact` needs the campaign count as it was before openraft
    /// processed that request. The counts are in request order, which is also response order.
    campaign_counts: Mutex<VecDeque<CampaignCount>>,
    /// openraft's input stream cannot carry errors. An invalid request ends the input, and its
    /// error is sent after the last response.
    request_error: OnceLock<Status>,
}

/// Returns the items that `produce` sends, and runs it while the stream is polled. Unlike a stream,
/// the future can own both a Raft handle and the responses that borrow it.
fn stream_from<T, F: Future<Output = ()>>(
    produce: impl FnOnce(mpsc::Sender<T>) -> F,
) -> impl Stream<Item = T> {
    let (sender, mut receiver) = mpsc::channel(1);
    let items = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
    let producer = futures::stream::once(produce(sender)).filter_map(|()| std::future::ready(None));
    futures::stream::select(items, producer)
}

/// Whether the result shows that the request came from the current leader.
fn is_from_leader(response: &Result<AppendResult<TypeConfig>, Status>) -> bool {
    !matches!(response, Ok(Err(AppendError::HigherVote(_))) | Err(_))
}

/// Builds a response that denies the vote and changes nothing, as openraft does while its built-in
/// leader lease is active.
fn not_granted(group: &Group) -> peer::VoteResponse {
    let metrics = group.metrics();
    to_vote_response(&VoteResponse::new(metrics.vote, metrics.last_applied, false))
}

/// Rejects a message whose vote names this replica as the leader or candidate. Otherwise a leader
/// that received its own message would become its own follower.
fn reject_own_vote(group: &Group, vote: &Vote) -> Result<(), Malformed> {
    if vote.leader_id.voted_for == group.replica {
        return Err(Malformed::new("vote", "belongs to the receiving replica"));
    }
    Ok(())
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        let request = request.into_inner();
        let group = self.find(request.to.as_ref())?;
        let pre_vote = request.pre_vote;
        let request = from_vote_request(request)?;
        reject_own_vote(&group, &request.vote)?;
        let is_transfer = request.leadership_transfer_from.is_some();
        // A leader must not vote while its lease is valid. openraft cannot enforce that, because it
        // does not know about the grants obtained through `request_leases`.
        if !is_transfer && group.holds_lease(Duration::ZERO).is_some() {
            return Ok(Response::new(not_granted(&group)));
        }
        let vote_guard = match is_transfer {
            true => Some(group.grant.begin_transfer_vote()),
            false => group.grant.try_begin_vote(),
        };
        let Some(vote_guard) = vote_guard else { return Ok(Response::new(not_granted(&group))) };
        // Spawned so that the vote is processed to the end even if the caller disconnects. Until
        // then, `vote_guard` must keep blocking lease grants.
        let vote_task = tokio::spawn(async move {
            let response = if pre_vote {
                group.raft.pre_vote(request).await
            } else {
                group.raft.vote(request).await
            };
            if response.as_ref().is_ok_and(|response| response.vote_granted && !pre_vote) {
                group.grant.record_vote_granted();
            }
            drop(vote_guard);
            response
        });
        let response = vote_task.await.map_err(internal)?.map_err(not_running)?;
        Ok(Response::new(to_vote_response(&response)))
    }

    /// Handles lease requests without involving the Raft groups, which may be busy.
    async fn request_leases(
        &self,
        request: Request<peer::LeaseBatchRequest>,
    ) -> Result<Response<peer::LeaseBatchResponse>, Status> {
        let request = request.into_inner();
        let deps = self.inner.groups.deps();
        let failover = deps.network.failover_timeout();
        let granted = request.requests.into_iter().map(|lease| {
            let group =
                u16::try_from(lease.group).ok().and_then(|id| self.inner.groups.get(GroupId(id)));
            let group =
                group.filter(|group| group.replica == lease.replica && group.fork().is_none());
            deps.network.gate().is_open()
                && group.is_some_and(|group| group.grant.try_grant(lease.term, failover.lease()))
        });
        Ok(Response::new(peer::LeaseBatchResponse {
            granted: granted.collect(),
            lease_ms: failover.lease_ms(),
            reaches_caller: !deps.network.is_unreachable(request.node_id),
            broken_links: deps.network.doubtful_links(),
        }))
    }

    async fn probe(&self, request: Request<peer::Probe>) -> Result<Response<peer::Probe>, Status> {
        let mut probe = request.into_inner();
        probe.padding.truncate(LARGE_PROBE_BYTES);
        Ok(Response::new(probe))
    }

    type AppendStream = futures::stream::BoxStream<'static, Result<peer::AppendResponse, Status>>;

    /// Opens the response stream immediately. The first request, which names the target replica,
    /// may arrive later.
    async fn append(
        &self,
        requests: Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let service = self.clone();
        let stopping = self.inner.stopping.clone();
        let responses = futures::stream::once(service.start_append(requests.into_inner()))
            .try_flatten()
            .take_until(Box::pin(stopping.cancelled_owned()));
        Ok(Response::new(responses.boxed()))
    }

    /// Processes the heartbeats concurrently, so that no group waits for another.
    async fn heartbeat(
        &self,
        request: Request<peer::HeartbeatRequest>,
    ) -> Result<Response<peer::HeartbeatResponse>, Status> {
        let heartbeats = request.into_inner().requests.into_iter().map(|request| async move {
            let result = match self.handle_heartbeat(request).await {
                Ok(response) => peer::heartbeat_result::Result::Response(response),
                Err(status) => {
                    peer::heartbeat_result::Result::Rejected(status.message().to_owned())
                }
            };
            peer::HeartbeatResult { result: Some(result) }
        });
        Ok(Response::new(peer::HeartbeatResponse {
            results: futures::future::join_all(heartbeats).await,
        }))
    }

    async fn transfer(
        &self,
        request: Request<peer::TransferRequest>,
    ) -> Result<Response<peer::TransferResponse>, Status> {
        let request = request.into_inner();
        let group = self.find(request.to.as_ref())?;
        let request = from_transfer(request)?;
        reject_own_vote(&group, request.from_leader())?;
        if let Err(reason) = group.gate.check() {
            let message = format!("this node cannot become leader because {reason}");
            return Err(Status::failed_precondition(message));
        }
        // Spawned so that it completes even if the caller disconnects.
        let transfer_task = tokio::spawn(async move {
            let is_target = request.to_node_id() == &group.replica;
            if is_target {
                // The transfer target campaigns immediately, despite its lease grant.
                group.grant.request_transfer_campaign();
                group.takeover_term.store(group.term() + 1, Ordering::Relaxed);
            }
            let result = group.raft.handle_transfer_leader(request).await;
            if is_target {
                ticker::record_campaign_when_started(group);
            }
            result
        });
        let result = transfer_task.await.map_err(internal)?;
        match result.map_err(not_running)? {
            Ok(()) => Ok(Response::new(peer::TransferResponse {})),
            Err(rejection) => Err(Status::failed_precondition(rejection.to_string())),
        }
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotRequest>>,
    ) -> Result<Response<peer::SnapshotResponse>, Status> {
        let service = self.clone();
        let receive = async move { service.receive_snapshot(request.into_inner()).await };
        let receive_task = self.inner.snapshot_runtime.spawn(receive);
        tokio::select! {
            biased;
            response = AbortOnDropHandle::new(receive_task) => {
                response.map_err(internal)?.map(Response::new)
            }
            () = self.inner.stopping.cancelled() => Err(Status::unavailable("this node is stopping")),
        }
    }
}

impl PeerService {
    /// Raises this node's storage format to `newest`, the newest format in some data from another
    /// node. Must be called before that data is stored.
    ///
    /// An unsupported format is rejected. If the rejected data belongs to the system shard, the
    /// node also stops: every node must replicate that shard, and this release can no longer read
    /// it.
    fn adopt_format(&self, group: GroupId, newest: Option<Format>) -> Result<(), Status> {
        let Some(newest) = newest else { return Ok(()) };
        self.inner.groups.deps().store.adopt_format(newest).map_err(|error| {
            match &error {
                StoreError::Format(FormatError::Newer { .. }) if group == GroupId::SYSTEM => {
                    self.inner.groups.fail(&error);
                }
                _ => tracing::error!(shard = %group, %error, "rejected data from peer"),
            }
            store_error_status(&error)
        })
    }

    /// Fails if `is_exhausted` is set. The sender retries until space is available.
    fn check_disk_space(&self, is_exhausted: bool) -> Result<(), Status> {
        match is_exhausted {
            true => Err(Status::resource_exhausted("this node does not have enough disk space")),
            false => Ok(()),
        }
    }

    /// Rejects snapshots well before the disk is full, because a snapshot may be larger than the
    /// remaining space.
    fn check_disk_space_for_snapshot(&self) -> Result<(), Status> {
        self.check_disk_space(!self.inner.groups.has_disk_space())
    }

    /// Validates and decodes an append request. If an entry has an unsupported format, that entry
    /// and all later ones are dropped. The earlier entries are still accepted, because one of them
    /// may announce the format change. The request is rejected if its first entry is unsupported.
    fn read_append(
        &self,
        group: &Group,
        mut request: peer::AppendRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        if !request.entries.is_empty() {
            self.check_disk_space(self.inner.groups.disks().is_full())?;
        }
        let supported = self.inner.groups.formats().supported();
        let format = |entry: &bytes::Bytes| Format::of(entry);
        if let Some(first_unsupported) =
            request.entries.iter().position(|entry| format(entry) > Some(supported))
        {
            if first_unsupported == 0 {
                // Returns the error for an unsupported format.
                self.adopt_format(group.id, format(&request.entries[0]))?;
            }
            request.entries.truncate(first_unsupported);
        }
        let newest = request.entries.iter().filter_map(format).max();
        let request = from_append(request)?;
        reject_own_vote(group, &request.vote)?;
        group.check_append(&request)?;
        // Adopting a format is irreversible, so do it only after the message has been validated.
        self.adopt_format(group.id, newest)?;
        Ok(request)
    }

    async fn handle_heartbeat(
        &self,
        request: peer::AppendRequest,
    ) -> Result<peer::AppendResponse, Status> {
        let group = self.find(request.to.as_ref())?;
        let request = self.read_append(&group, request)?;
        let campaign_count = group.grant.campaign_count();
        let response = async {
            let mut responses = pin!(group.raft.stream_append(futures::stream::iter([request])));
            responses.next().await
        };
        // A slow group must not delay the batch and cost the other groups their leases.
        let response = timeout(group.failover.scale(HEARTBEAT_TIMEOUT), response)
            .await
            .map_err(|_| Status::unavailable("the Raft group is busy"))?;
        let response = response
            .ok_or_else(|| Status::unavailable("the Raft group is not running"))?
            .map_err(not_running);
        // A heartbeat follows the last entry that this replica has acknowledged to the sender, so
        // it conflicts only if that entry is gone.
        if matches!(response, Ok(Err(AppendError::Conflict { .. }))) && !trusts_old_state() {
            let evidence = "a replica lacks log entries that it acknowledged to its leader";
            self.inner.groups.deps().network.gate().report_loss(evidence);
            return Err(Status::data_loss(evidence));
        }
        if is_from_leader(&response) {
            group.grant.record_leader_contact(campaign_count);
        }
        response.map(to_append_response)
    }

    async fn start_append(
        self,
        mut requests: Streaming<peer::AppendRequest>,
    ) -> Result<impl Stream<Item = Result<peer::AppendResponse, Status>> + Send + 'static, Status>
    {
        let first = requests.message().await?;
        let first = first.ok_or_else(|| {
            Status::invalid_argument("the append stream ended before its first request")
        })?;
        let group = self.find(first.to.as_ref())?;
        let raft = group.raft.clone();
        let grant = group.grant.clone();
        let progress = Arc::new(AppendProgress::default());
        let requests = futures::stream::once(async { Ok(first) }).chain(requests);
        let requests = self.check_appends(group, requests, progress.clone());
        Ok(stream_from(move |sender| async move {
            let mut responses = pin!(raft.stream_append(requests));
            while let Some(response) = responses.next().await {
                let response = response.map_err(not_running);
                let before = progress.campaign_counts.lock().pop_front();
                if let Some(before) = before.filter(|_| is_from_leader(&response)) {
                    grant.record_leader_contact(before);
                }
                let response = response.map(to_append_response);
                if sender.send(response).await.is_err() {
                    return;
                }
            }
            if let Some(status) = progress.request_error.get() {
                let _ = sender.send(Err(status.clone())).await;
            }
        }))
    }

    /// Validates and decodes the requests of an append stream. Ends at the first invalid one.
    fn check_appends(
        self,
        group: Group,
        requests: impl Stream<Item = Result<peer::AppendRequest, Status>> + Send + 'static,
        progress: Arc<AppendProgress>,
    ) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
        requests.scan((), move |(), request| {
            let checked = request.and_then(|request| {
                let request = self.read_append(&group, request)?;
                progress.campaign_counts.lock().push_back(group.grant.campaign_count());
                Ok(request)
            });
            std::future::ready(checked.map_err(|status| progress.request_error.set(status)).ok())
        })
    }

    async fn receive_snapshot(
        &self,
        mut parts: Streaming<peer::SnapshotRequest>,
    ) -> Result<peer::SnapshotResponse, Status> {
        let Some(Part::Header(header)) = next_part(&mut parts).await? else {
            return Err(Status::invalid_argument("a snapshot must start with a header"));
        };
        let group = self.find(header.to.as_ref())?;
        self.check_disk_space_for_snapshot()?;
        let (vote, meta) = from_snapshot_header(header)?;
        reject_own_vote(&group, &vote)?;
        let mut history = History { last: meta.last_log_id.map(to_row), ..History::default() };
        group.check_snapshot(&vote, &history)?;
        // Check whether the rows are needed, to avoid a useless transfer. The check is repeated
        // just before installing, because the replica's state may change during the transfer.
        // A replica that has failed to apply an entry needs any snapshot that includes that entry.
        let covers_failed_entry =
            || group.failure().is_some_and(|failure| meta.last_log_id >= Some(failure.entry));
        if let Some(response) = early_response(&group.raft, vote, &meta).await?
            && !covers_failed_entry()
        {
            return Ok(response);
        }
        let _permit = self.inner.snapshot_permits.try_acquire().map_err(|_| {
            Status::resource_exhausted(format!(
                "this node is already receiving {CONCURRENT_SNAPSHOTS_MAX} snapshots"
            ))
        })?;
        let (staged, terms) = self.stage(&group, &meta, &mut parts).await?;
        history.terms = terms;
        group.check_snapshot(&vote, &history)?;
        if let Some(response) = early_response(&group.raft, vote, &meta).await? {
            // openraft ignores a snapshot whose entries it has committed. A failed replica has not
            // applied them, so keep the rows to replace its state, if the vote was accepted.
            if covers_failed_entry() && response.vote == Some(to_vote(&vote)) {
                *group.failure_state.replacement.lock() = Some(staged);
            }
            return Ok(response);
        }
        tracing::info!(shard = %group.id, last_index = meta.last_log_id.as_ref().map(|id| id.index), "snapshot received");
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Staged(staged) };
        let response =
            group.raft.install_full_snapshot(vote, snapshot).await.map_err(not_running)?;
        Ok(peer::SnapshotResponse { vote: Some(to_vote(&response.vote)) })
    }

    /// Receives all rows of a snapshot into staging files.
    async fn stage(
        &self,
        group: &Group,
        meta: &SnapshotMeta,
        parts: &mut Streaming<peer::SnapshotRequest>,
    ) -> Result<(Staged, TermStartsRow), Status> {
        let id = group.id;
        let number = self.inner.next_staging_id.fetch_add(1, Ordering::Relaxed);
        let dir: PathBuf =
            self.inner.groups.deps().staging.join(format!("{id}-{}-{number}", group.replica));
        let store = self.inner.groups.deps().store.clone();
        let mut staging = run_blocking(move || Staging::start(&store, id, dir)).await?;
        let mut received_rows = 0;
        let mut applied = None;
        let mut terms = None;
        let expected_rows = loop {
            match next_part(parts).await? {
                Some(Part::Rows(rows)) => {
                    self.check_disk_space_for_snapshot()?;
                    let rows = zip_rows(rows)?;
                    self.adopt_format(
                        id,
                        rows.iter().filter_map(|(_, value)| Format::of(value)).max(),
                    )?;
                    received_rows += rows.len() as u64;
                    group.snapshot_rows.fetch_add(rows.len() as u64, Ordering::Relaxed);
                    applied = applied.or(find_row(&Key::applied(id), &rows)?.map(from_row));
                    terms = terms.or(find_row(&Key::term_starts(id), &rows)?);
                    staging = run_blocking(move || staging.add(&rows).map(|()| staging)).await?;
                }
                Some(Part::End(end)) => break end.rows,
                Some(Part::Header(_)) => {
                    return Err(Status::invalid_argument("the snapshot has a second header"));
                }
                None => {
                    return Err(Status::aborted(
                        "the snapshot stream ended early and was discarded",
                    ));
                }
            }
        };
        if received_rows != expected_rows {
            return Err(Status::data_loss(format!(
                "expected {expected_rows} snapshot rows, received {received_rows}"
            )));
        }
        // Check that the rows match the header. Installation checks this too, but an error during
        // installation stops the node.
        if applied != meta.last_log_id {
            let reason = format!(
                "the snapshot header has last log ID {:?}, but its rows have {applied:?}",
                meta.last_log_id
            );
            return Err(Status::data_loss(reason));
        }
        Ok((run_blocking(move || staging.finish()).await?, terms.unwrap_or_default()))
    }
}

/// Returns a response if the snapshot's rows are not needed. That is the case if this replica has a
/// higher vote than the sender, or has already committed everything in the snapshot.
///
/// Rejects a snapshot that contradicts the locally committed log, since openraft would panic.
async fn early_response(
    raft: &Raft,
    vote: Vote,
    meta: &SnapshotMeta,
) -> Result<Option<peer::SnapshotResponse>, Status> {
    let local_state =
        raft.with_raft_state(|state| (*state.vote_ref(), state.local_committed().copied()));
    let (local_vote, committed) = local_state.await.map_err(not_running)?;
    let respond_with = |vote| Ok(Some(peer::SnapshotResponse { vote: Some(to_vote(&vote)) }));
    if vote.partial_cmp(&local_vote).is_none_or(std::cmp::Ordering::is_lt) {
        return respond_with(local_vote);
    }
    let (Some(committed), Some(last)) = (committed, meta.last_log_id) else { return Ok(None) };
    if last > committed && last.index <= committed.index {
        let reason =
            format!("a snapshot up to {last} contradicts the locally committed entry {committed}");
        return Err(Status::failed_precondition(reason));
    }
    // Everything in the snapshot is already committed here. openraft then installs nothing and does
    // not read the rows, so a marker without rows is enough. It responds once those entries are
    // synced.
    if last <= committed {
        let snapshot = Snapshot { meta: meta.clone(), snapshot: SnapshotData::Marker };
        return respond_with(
            raft.install_full_snapshot(vote, snapshot).await.map_err(not_running)?.vote,
        );
    }
    Ok(None)
}

async fn next_part(parts: &mut Streaming<peer::SnapshotRequest>) -> Result<Option<Part>, Status> {
    let message = timeout(SNAPSHOT_STALL_TIMEOUT, parts.message()).await;
    let message =
        message.map_err(|_| Status::deadline_exceeded("the snapshot stream stalled"))??;
    match message {
        Some(message) => {
            message.part.map(Some).ok_or_else(|| Malformed::new("part", "is missing").into())
        }
        None => Ok(None),
    }
}

fn zip_rows(rows: peer::SnapshotRows) -> Result<Vec<Row>, Malformed> {
    let peer::SnapshotRows { keys, values } = rows;
    if keys.len() != values.len() {
        return Err(Malformed::new(
            "rows",
            format!("{} keys and {} values", keys.len(), values.len()),
        ));
    }
    Ok(keys.into_iter().zip(values).map(|(key, value)| (key.into(), value.into())).collect())
}

/// Decodes the row with this key, if `rows` contains it.
fn find_row<K: StateRow>(key: &RowKey<K>, rows: &[Row]) -> Result<Option<K::Value>, Status> {
    let found = rows.binary_search_by(|(found, _)| found.as_slice().cmp(key.as_ref()));
    let row = found.ok().map(|position| codec::decode(&rows[position].1));
    row.transpose().map_err(|error| store_error_status(&error))
}

/// Runs file I/O on the blocking pool.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Status> {
    let result = blocking::spawn(work).await;
    result
        .map_err(|error| Status::internal(format!("staging a snapshot: {error}")))?
        .map_err(|error| store_error_status(&error))
}

fn store_error_status(error: &StoreError) -> Status {
    match error {
        StoreError::Corrupt { .. } => Status::data_loss(error.to_string()),
        StoreError::Format(_) => Status::failed_precondition(error.to_string()),
        _ => Status::internal(error.to_string()),
    }
}

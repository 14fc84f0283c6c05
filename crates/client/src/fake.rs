//! Fake nodes on real loopback sockets, for the tests of this crate and its dependents.
//!
//! With a [`FakeNode`], the test controls the content and timing of responses. A [`FakeCluster`]
//! responds by itself. The free functions build sample messages. Nothing here sleeps: a test awaits
//! the request that it expects.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::locks::{Mutex, MutexGuard};
use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio_util::codec::Decoder;

use super::{Client, Credentials, Options};
use boomerang_core::{DeadLetterId, ItemId, Slot};
use boomerang_testkit::ReservedAddress;
use boomerang_wire::proto::{self, BoomerangEnvelope, Status, boomerang_envelope::Payload};
use boomerang_wire::{FRAME_BYTES_MAX, decode_envelope, encode_frame, frame_codec};

/// A listening socket that a test scripts as a node.
pub struct FakeNode {
    listener: TcpListener,
}

/// The node's end of one connection.
pub struct Peer {
    stream: TcpStream,
    input: BytesMut,
}

impl FakeNode {
    pub async fn start() -> Self {
        Self { listener: TcpListener::bind("127.0.0.1:0").await.unwrap() }
    }

    pub fn address(&self) -> String {
        self.listener.local_addr().unwrap().to_string()
    }

    pub fn options(&self) -> Options {
        let credentials = Credentials::Password {
            client_id: "admin".parse().unwrap(),
            password: "secret".into(),
        };
        Options {
            connect_timeout: Duration::from_secs(30),
            ..Options::new(vec![self.address()], credentials)
        }
    }

    pub async fn accept(&self) -> Peer {
        Peer::new(self.listener.accept().await.unwrap().0)
    }

    pub async fn connect(&self, options: Options) -> (Client, Peer) {
        self.connect_with_expiry(options, 0).await
    }

    pub async fn connect_with_expiry(
        &self,
        options: Options,
        expires_at_ms: u64,
    ) -> (Client, Peer) {
        let (client, peer) = tokio::join!(Client::connect(options), async {
            let mut peer = self.accept().await;
            peer.accept_handshake("session-1", expires_at_ms).await;
            peer
        });
        (client.unwrap(), peer)
    }

    /// Serves connections in the background, one at a time. Accepts every handshake and passes all
    /// other requests to `handler`.
    pub fn serve(self, mut handler: impl FnMut(Payload) -> Payload + Send + 'static) {
        tokio::spawn(async move {
            loop {
                let mut peer = self.accept().await;
                while let Some(request) = peer.next().await {
                    let reply = match request.payload.unwrap() {
                        Payload::AuthHandshake(_) => handshake_response("session-1", 0),
                        payload => handler(payload),
                    };
                    peer.send(request.request_id, reply).await;
                }
            }
        });
    }
}

/// A simulated cluster with one shard. The leader stores and deduplicates new tasks; the other
/// nodes redirect or forward them. A test can change the leader, kill nodes and drop responses.
pub struct FakeCluster {
    addresses: Vec<String>,
    nodes: Vec<tokio::task::JoinHandle<()>>,
    shared: Arc<Mutex<ClusterState>>,
    map_requested: Arc<Notify>,
}

#[derive(Default)]
struct ClusterState {
    leader: usize,
    term: u64,
    stored: Vec<proto::Task>,
    cancellations: usize,
    unique_ids: Vec<proto::UniqueRequestId>,
    /// The number of requests to create one task that the nodes have processed.
    create_requests: usize,
    /// These nodes are advertised under an unreachable address.
    unreachable: BTreeSet<usize>,
    /// This node is cut off from its peers: it knows no leader, and rejects requests.
    cut_off: Option<usize>,
    /// Whether a poll gets a job, whose token is the index of the node. Otherwise it gets no
    /// response.
    has_jobs: bool,
    /// The tokens of the jobs that were finished or released.
    finished: Vec<String>,
    /// This node is restarting: it drops existing connections, and accepts new ones without
    /// responding. Each new one notifies `connection_stalled`.
    starting: Option<usize>,
    connection_stalled: Arc<Notify>,
    /// This node keeps its connections and accepts new ones, but processes no requests.
    frozen: tokio::sync::watch::Sender<Option<usize>>,
    /// Notified on each session refresh, which is how a client probes a node.
    probes: Arc<Notify>,
    /// How many of the next executed requests get no response: the node drops the connection
    /// instead.
    responses_to_drop: usize,
    /// The number of new tasks to reject as overloaded, once `responses_to_drop` has reached
    /// zero.
    registrations_to_reject: usize,
}

/// The retry delay in rejections.
const RETRY_AFTER_MS: u64 = 600;

impl FakeCluster {
    pub async fn start(count: usize) -> Self {
        let shared = Arc::new(Mutex::new(ClusterState::default()));
        let map_requested = Arc::new(Notify::new());
        let mut listeners = Vec::new();
        for _ in 0..count {
            listeners.push(FakeNode::start().await);
        }
        let addresses: Vec<String> = listeners.iter().map(FakeNode::address).collect();
        let nodes = listeners.into_iter().enumerate().map(|(index, node)| {
            let member = ClusterMember {
                index,
                addresses: addresses.clone(),
                shared: shared.clone(),
                map_requested: map_requested.clone(),
            };
            tokio::spawn(member.run(node))
        });
        Self { nodes: nodes.collect(), addresses, shared, map_requested }
    }

    /// Client options that list only the first node's address.
    pub fn options(&self) -> Options {
        let credentials = Credentials::Password {
            client_id: "admin".parse().unwrap(),
            password: "secret".into(),
        };
        Options::new(vec![self.addresses[0].clone()], credentials)
    }

    pub fn addresses(&self) -> Vec<String> {
        self.addresses.to_vec()
    }

    fn state(&self) -> MutexGuard<'_, ClusterState> {
        self.shared.lock()
    }

    pub fn set_leader(&self, leader: usize, term: u64) {
        let mut state = self.state();
        state.leader = leader;
        state.term = term;
    }

    /// Advertises an unreachable address for this node from now on.
    pub fn advertise_unreachable(&self, node: usize) {
        self.state().unreachable.insert(node);
    }

    /// Cuts the node off from its peers. Clients still reach it.
    pub fn cut_off(&self, node: usize) {
        self.state().cut_off = Some(node);
    }

    pub fn offer_jobs(&self) {
        self.state().has_jobs = true;
    }

    pub fn finished_jobs(&self) -> Vec<String> {
        self.state().finished.clone()
    }

    pub fn drop_responses(&self, count: usize) {
        self.state().responses_to_drop = count;
    }

    pub fn reject_tasks(&self, count: usize) {
        self.state().registrations_to_reject = count;
    }

    pub fn kill(&self, node: usize) {
        self.nodes[node].abort();
    }

    /// Simulates a restart that never completes.
    pub fn restart_slowly(&self, node: usize) {
        self.state().starting = Some(node);
    }

    /// Returns once a client has connected to the restarting node.
    pub async fn wait_for_stalled_connection(&self) {
        let connection_stalled = self.state().connection_stalled.clone();
        connection_stalled.notified().await;
    }

    /// Suspends the node, like SIGSTOP.
    pub fn freeze(&self, node: usize) {
        self.state().frozen.send_replace(Some(node));
    }

    pub fn thaw(&self) {
        self.state().frozen.send_replace(None);
    }

    /// Returns once a client has refreshed its session, which is how it probes a node.
    pub async fn wait_for_probe(&self) {
        let probes = self.state().probes.clone();
        probes.notified().await;
    }

    pub fn stored(&self) -> Vec<proto::Task> {
        self.state().stored.clone()
    }

    pub fn create_requests(&self) -> usize {
        self.state().create_requests
    }

    /// Returns the unique IDs of the requests that the nodes have read since the last call.
    pub fn take_unique_ids(&self) -> Vec<proto::UniqueRequestId> {
        std::mem::take(&mut self.state().unique_ids)
    }

    pub fn cancellations(&self) -> usize {
        self.state().cancellations
    }

    /// Returns once a client has requested the shard map.
    pub async fn wait_for_map_request(&self) {
        self.map_requested.notified().await;
    }
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        self.nodes.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

/// One node of the fake cluster.
#[derive(Clone)]
struct ClusterMember {
    index: usize,
    addresses: Vec<String>,
    shared: Arc<Mutex<ClusterState>>,
    map_requested: Arc<Notify>,
}

impl ClusterMember {
    async fn run(self, node: FakeNode) {
        let mut connections = tokio::task::JoinSet::new();
        loop {
            let mut peer = node.accept().await;
            let member = self.clone();
            connections.spawn(async move {
                if member.shared.lock().starting == Some(member.index) {
                    member.shared.lock().connection_stalled.notify_one();
                    while peer.next().await.is_some() {}
                    return;
                }
                let mut forwards = false;
                let mut frozen = member.shared.lock().frozen.subscribe();
                while let Some(request) = peer.next().await {
                    frozen.wait_for(|node| *node != Some(member.index)).await.unwrap();
                    let payload = request.payload.unwrap();
                    member.shared.lock().unique_ids.extend(request.unique_id);
                    match &payload {
                        Payload::AuthHandshake(handshake) => forwards = !handshake.redirects,
                        Payload::PollQueuesRequest(_) if !member.shared.lock().has_jobs => continue,
                        _ => {}
                    }
                    let Some(response) = member.respond(payload, forwards) else { return };
                    peer.send(request.request_id, response).await;
                }
            });
        }
    }

    /// Returns the response, or `None` if the node should drop the connection. If `forwards` is
    /// set, a follower executes the request, as if it had forwarded it to the leader.
    fn respond(&self, request: Payload, forwards: bool) -> Option<Payload> {
        let mut state = self.shared.lock();
        if state.starting == Some(self.index) {
            return None;
        }
        let is_cut_off = state.cut_off == Some(self.index);
        let needs_leader =
            !matches!(request, Payload::ListQueuesRequest(_) | Payload::PollQueuesRequest(_));
        let executes = !is_cut_off && (state.leader == self.index || forwards || !needs_leader);
        state.create_requests += usize::from(matches!(request, Payload::RegistrationRequest(_)));
        let is_registration =
            matches!(request, Payload::RegistrationRequest(_) | Payload::CreateTasksRequest(_));
        if executes
            && is_registration
            && state.responses_to_drop == 0
            && state.registrations_to_reject > 0
        {
            state.registrations_to_reject -= 1;
            return Some(overloaded(&request));
        }
        let response = match request {
            Payload::AuthHandshake(_) => {
                return Some(Payload::AuthResponse(proto::AuthResponse {
                    session_id: "session".into(),
                    client_id: "admin".into(),
                    nodes: u32::try_from(self.addresses.len()).unwrap(),
                    ..Default::default()
                }));
            }
            Payload::SessionRefresh(_) => {
                state.probes.notify_one();
                return Some(Payload::SessionRefreshResponse(Default::default()));
            }
            Payload::GetShardMapRequest(_) => {
                self.map_requested.notify_one();
                return Some(self.map(&state));
            }
            request => self.execute(&mut state, request, executes),
        };
        if executes && state.responses_to_drop > 0 {
            state.responses_to_drop -= 1;
            return None;
        }
        Some(response)
    }

    /// Executes the request, or redirects it unless `executes` is set.
    fn execute(&self, state: &mut ClusterState, request: Payload, executes: bool) -> Payload {
        let is_cut_off = state.cut_off == Some(self.index);
        let detail = Some(match is_cut_off {
            true => proto::Detail { retry_after_ms: RETRY_AFTER_MS, ..Default::default() },
            false => proto::Detail {
                leader_address: self.address(state.leader, state),
                term: state.term,
                ..Default::default()
            },
        });
        let status = if executes { Status::Ok } else { Status::NotLeader }.into();
        let detail = detail.filter(|_| !executes);
        match request {
            Payload::RegistrationRequest(task) if executes => {
                Payload::RegistrationResponse(self.store(state, task))
            }
            Payload::RegistrationRequest(_) => {
                Payload::RegistrationResponse(proto::RegistrationResponse {
                    status,
                    detail,
                    ..Default::default()
                })
            }
            Payload::CreateTasksRequest(mut batch) => {
                for (task, offset) in batch.tasks.iter_mut().zip(0..) {
                    let with_offset = |origin: proto::Origin| proto::Origin {
                        number: origin.number + offset,
                        ..origin
                    };
                    task.origin = task.origin.take().or(batch.origin.clone().map(with_offset));
                }
                let entry = |task| match executes {
                    true => self.store(state, task),
                    false => proto::RegistrationResponse {
                        status,
                        detail: detail.clone(),
                        ..Default::default()
                    },
                };
                let responses = batch.tasks.into_iter().map(entry).collect();
                Payload::CreateTasksResponse(proto::CreateTasksResponse {
                    responses,
                    ..Default::default()
                })
            }
            Payload::CancellationRequest(_) => {
                state.cancellations += usize::from(executes);
                Payload::CancellationResponse(proto::CancellationResponse {
                    status,
                    detail,
                    ..Default::default()
                })
            }
            Payload::CancelTasksRequest(batch) => {
                state.cancellations += if executes { batch.task_ids.len() } else { 0 };
                let entry = proto::CancellationResponse { status, detail, ..Default::default() };
                let responses = vec![entry; batch.task_ids.len()];
                Payload::CancelTasksResponse(proto::CancelTasksResponse {
                    responses,
                    ..Default::default()
                })
            }
            Payload::ListQueuesRequest(_) => {
                proto::ListQueuesResponse { status, detail, ..Default::default() }.into()
            }
            // A cut-off node may still get the write out, but never learns its outcome.
            Payload::PutQueueRequest(_) if is_cut_off => {
                let detail = Some(proto::Detail { maybe_done: true, ..Default::default() });
                proto::PutQueueResponse {
                    status: Status::Error.into(),
                    detail,
                    ..Default::default()
                }
                .into()
            }
            Payload::PutQueueRequest(_) => proto::PutQueueResponse::default().into(),
            Payload::PollQueuesRequest(_) => {
                let job = proto::Job { job_id: task_id(1).to_string(), ..Default::default() };
                let token = self.index.to_string();
                let lease = proto::Lease { job: Some(job), token, ..Default::default() };
                let leases = if executes { vec![lease] } else { Vec::new() };
                proto::PollQueuesResponse { status, detail, leases, ..Default::default() }.into()
            }
            Payload::FinishJobRequest(finish) => {
                if executes {
                    state.finished.push(finish.token);
                }
                proto::FinishJobResponse { status, detail, ..Default::default() }.into()
            }
            other => panic!("the fake cluster does not support {other:?}"),
        }
    }

    /// The node's advertised address.
    fn address(&self, node: usize, state: &ClusterState) -> String {
        if state.unreachable.contains(&node) {
            "127.0.0.1:1".into()
        } else {
            self.addresses[node].clone()
        }
    }

    fn map(&self, state: &ClusterState) -> Payload {
        let nodes = (0..self.addresses.len()).map(|node| proto::NodeAddress {
            node_id: node as u64 + 1,
            address: self.address(node, state),
        });
        let leader = match state.cut_off == Some(self.index) {
            true => proto::ShardLeader::default(),
            false => proto::ShardLeader { node_id: state.leader as u64 + 1, term: state.term },
        };
        Payload::GetShardMapResponse(proto::GetShardMapResponse {
            shards: vec![leader],
            slots: vec![proto::SlotRange { first: 0, shard: 0 }],
            nodes: nodes.collect(),
            ..Default::default()
        })
    }

    /// Stores the task unless it is a duplicate. The response carries this node's index in place of
    /// the due time, so tests can see which node responded.
    fn store(&self, state: &mut ClusterState, task: proto::Task) -> proto::RegistrationResponse {
        // Ignore `acknowledged_below`, which changes between retries.
        let origin = |task: &proto::Task| {
            task.origin.clone().map(|origin| (origin.sender, origin.slot, origin.number))
        };
        let is_duplicate = |stored: &proto::Task| match task.idempotency_key.is_empty() {
            true => origin(stored) == origin(&task),
            false => stored.idempotency_key == task.idempotency_key,
        };
        let existing = state.stored.iter().position(is_duplicate);
        let index = existing.unwrap_or(state.stored.len());
        if existing.is_none() {
            state.stored.push(task);
        }
        proto::RegistrationResponse {
            task_id: task_id_in(0, index as u64).to_string(),
            scheduled_time_ms: self.index as u64,
            duplicate: existing.is_some(),
            ..Default::default()
        }
    }
}

/// Runs `call` against a node that responds to one request with `response`. Returns that request
/// and the result of `call`.
pub async fn exchange<T>(response: Payload, call: impl AsyncFnOnce(Client) -> T) -> (Payload, T) {
    let fake = FakeNode::start().await;
    let (client, mut peer) = fake.connect(fake.options()).await;
    tokio::join!(
        async {
            let request = peer.next().await.unwrap();
            peer.send(request.request_id, response).await;
            request.payload.unwrap()
        },
        call(client)
    )
}

impl Peer {
    pub fn new(stream: TcpStream) -> Self {
        Self { stream, input: BytesMut::new() }
    }

    /// Reads the next envelope. Returns `None` once the client has closed the connection.
    pub async fn next(&mut self) -> Option<BoomerangEnvelope> {
        let mut codec = frame_codec(FRAME_BYTES_MAX);
        loop {
            // The codec does not persist between calls, so only decode complete frames.
            let len =
                self.input.get(..4).map(|len| u32::from_be_bytes(len.try_into().unwrap()) as usize);
            if len.is_some_and(|len| self.input.len() >= 4 + len) {
                let frame =
                    codec.decode(&mut self.input).unwrap().expect("the frame should be complete");
                return Some(decode_envelope(frame.freeze()).unwrap());
            }
            if self.stream.read_buf(&mut self.input).await.unwrap_or(0) == 0 {
                return None;
            }
        }
    }

    pub async fn send(&mut self, request_id: u64, payload: Payload) {
        let mut out = BytesMut::new();
        let envelope = BoomerangEnvelope {
            unique_id: None,
            session_id: String::new(),
            payload: Some(payload),
            request_id,
        };
        encode_frame(&envelope, &mut out);
        self.send_raw(&out).await;
    }

    pub async fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.unwrap();
    }

    /// Expects a handshake and opens a session.
    pub async fn accept_handshake(&mut self, session: &str, expires_at_ms: u64) {
        let request = self.next().await.expect("the client should send a handshake");
        assert!(
            matches!(request.payload, Some(Payload::AuthHandshake(_))),
            "{:?}",
            request.payload
        );
        self.send(request.request_id, handshake_response(session, expires_at_ms)).await;
    }
}

pub fn handshake_response(session: &str, expires_at_ms: u64) -> Payload {
    Payload::AuthResponse(proto::AuthResponse {
        session_id: session.to_owned(),
        expires_at_ms,
        ..Default::default()
    })
}

pub fn task_id(random: u64) -> ItemId {
    ItemId::new(1_700_000_000_000, Slot(3), random)
}

pub fn task_id_in(slot: u16, random: u64) -> ItemId {
    ItemId::new(1_700_000_000_000, Slot(slot), random)
}

pub fn created(due_ms: u64) -> Payload {
    Payload::RegistrationResponse(proto::RegistrationResponse {
        task_id: task_id(due_ms).to_string(),
        scheduled_time_ms: due_ms,
        ..Default::default()
    })
}

pub fn rejection(status: Status, message: &str) -> Payload {
    Payload::ErrorResponse(proto::ErrorResponse {
        status: status.into(),
        error_message: message.to_owned(),
    })
}

pub fn handshake_rejection(status: Status, message: &str) -> Payload {
    Payload::AuthResponse(proto::AuthResponse {
        status: status.into(),
        error_message: message.to_owned(),
        ..Default::default()
    })
}

/// Sample task details, as a node would return them.
pub fn details(random: u64, payload: &'static [u8]) -> proto::TaskDetails {
    proto::TaskDetails {
        task_id: task_id(random).to_string(),
        client_id: "orders".into(),
        expiration_ms: 1_800_000_000_000 + random,
        payload: Bytes::from_static(payload),
        first_due_ms: 1_800_000_000_000,
        attempt: 1,
        callback: Some(proto::CallbackConfig {
            protocol: 0,
            endpoint: "h:1".into(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

pub fn dead_letter_id(random: u64) -> DeadLetterId {
    DeadLetterId::first(task_id(random), 1_800_000_060_000)
}

/// A sample dead letter, as a node would return it.
pub fn dead_letter(random: u64) -> proto::DeadLetter {
    let task = details(random, b"dead");
    proto::DeadLetter {
        dead_letter_id: dead_letter_id(random).to_string(),
        task_id: task.task_id,
        client_id: task.client_id,
        payload: task.payload,
        due_ms: task.first_due_ms,
        died_ms: dead_letter_id(random).died_ms,
        attempts: 5,
        failure: Some(proto::AttemptFailure {
            class: proto::FailureClass::Refused.into(),
            text: "port is closed".into(),
            at_ms: dead_letter_id(random).died_ms,
            ..Default::default()
        }),
        callback: task.callback,
        ..Default::default()
    }
}

/// A sample delivery whose payload is `random` as text.
pub fn callback_request(random: u64) -> proto::CallbackRequest {
    proto::CallbackRequest {
        task_id: task_id(random).to_string(),
        payload: Bytes::from(random.to_string()),
        attempt: 1,
        due_ms: 1_000,
        fence_term: 3,
        fence_seq: random,
        ..Default::default()
    }
}

/// An address with no listener, reserved for the rest of the test run. The calling test may listen
/// on it.
pub fn dead_address() -> SocketAddr {
    ReservedAddress::reserve().unwrap().leak()
}

/// Rejects a request that creates tasks.
fn overloaded(request: &Payload) -> Payload {
    let detail = Some(proto::Detail { retry_after_ms: RETRY_AFTER_MS, ..Default::default() });
    let status = Status::Overloaded.into();
    match request {
        Payload::RegistrationRequest(_) => {
            Payload::RegistrationResponse(proto::RegistrationResponse {
                status,
                detail,
                ..Default::default()
            })
        }
        _ => Payload::CreateTasksResponse(proto::CreateTasksResponse {
            status,
            detail,
            ..Default::default()
        }),
    }
}

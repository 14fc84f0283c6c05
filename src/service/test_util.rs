//! A node for testing operations: the real components on an in-memory disk, without sockets and on
//! Tokio's virtual time.
//!
//! The node hosts and leads the system shard and shard 0. Shard 1 belongs to a second node, which
//! is either absent or a fake peer with scripted responses.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use boomerang_base::budget::{Budget, Budgets, Holder, Permit};
use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::{CallbackSettings, CallbackTransport, Callbacks};
use boomerang_cluster::assembly::{Components, NodeCore, NodeDeps};
use boomerang_cluster::verify::DigestRegistry;
use boomerang_cluster::{LeaderHint, NodeInfo, PlacementControl};
use boomerang_core::locks::Mutex;
use boomerang_core::{
    ClientId, ClientLimits, ClientNumber, Delivery, Failure, FailureClass, Grants, GroupId,
    InstantMs, ItemId, NamespaceId, Owner, Partition, Role, ShardId, Slot, SlotSet, Slots,
};
use boomerang_dispatch::DispatchSettings;
use boomerang_dispatch::propose::limiter::WorkKind;
use boomerang_dispatch::propose::{DiskState, Proposal, Proposer};
use boomerang_raft::dial::{Dial, PeerConnection};
use boomerang_raft::groups::ReplicaInit;
use boomerang_raft::log_retention::LogRetention;
use boomerang_raft::{Groups, Observer, PeerNetwork};
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_schema::rows::{AuditRow, ShardMetaRow};
use boomerang_schema::sealing::Keyring;
use boomerang_schema::table::StateKey;
use boomerang_shard::Effect;
use boomerang_store::Store;
use boomerang_store::formats::Formats;
use boomerang_store::memory::MemoryDisk;
use boomerang_store::syncer::ManualSyncer;
use boomerang_store::writer::Writer;
use boomerang_wire::convert::merge_policy;
use boomerang_wire::operations::Request;
use boomerang_wire::peer::forward_response;
use boomerang_wire::peer::requests_server::{Requests, RequestsServer};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{CallbackConfig, RetryPolicy};
use boomerang_wire::{peer, proto};
use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use openraft::rt::WatchReceiver as _;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::transport::Server;

use crate::auth::authenticator::{AuthError, Authenticator, Identity};
use crate::auth::caller::Caller;
use crate::auth::jwt::JwtVerifier;
use crate::auth::sessions::{Session, SessionRevoker, Sessions};
use crate::jobs::JobTracker;
use crate::jobs::logs::LogSettings;
use crate::jobs::logs::local::Logs;
use crate::node::{Config, Node};
use crate::peer::PeerHandler;
use crate::problem::Problem;
use crate::quotas::Quotas;
use crate::{Service, ServiceDeps};

pub const LOCAL_SHARD: ShardId = ShardId(0);
pub const REMOTE_SHARD: ShardId = ShardId(1);
pub const HOUR_MS: u64 = 3_600_000;
const SHARDS: u16 = 2;
/// The reason reported when the disk is low or full.
pub const DISK_FULL_REASON: &str = "the disk of this test is full";
/// Upper bound for any wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(600);
const START_MS: InstantMs = 1_800_000_000_000;

/// Follows Tokio's paused clock, which advances to the next timer only when the runtime is idle.
struct RuntimeClock {
    started: Instant,
    /// This clock's time at `started`.
    start_ms: InstantMs,
}

impl Clock for RuntimeClock {
    fn now_us(&self) -> u64 {
        self.start_ms * 1000
            + u64::try_from(self.started.elapsed().as_micros())
                .expect("the elapsed microseconds fit in u64")
    }
}

/// How the fake receivers respond to attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverBehavior {
    Accept,
    Reject,
    /// Never responds, so the attempt times out.
    Hang,
    /// Holds the attempt until the behavior is set to `Accept`.
    Wait,
}

struct FakeTransport {
    behavior: watch::Receiver<ReceiverBehavior>,
    attempts: watch::Sender<u64>,
    last_delivery: LastDelivery,
}

type LastDelivery = Arc<Mutex<Option<(boomerang_core::DeliveryId, boomerang_core::Callback)>>>;

impl CallbackTransport for FakeTransport {
    fn send(
        &self,
        delivery: Delivery,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<(), Failure>> {
        *self.last_delivery.lock() = Some((delivery.id, delivery.policy.callback.clone()));
        let behavior = *self.behavior.borrow();
        let mut updates = self.behavior.clone();
        self.attempts.send_modify(|count| *count += 1);
        async move {
            match behavior {
                ReceiverBehavior::Accept => Ok(()),
                ReceiverBehavior::Reject => Err(Failure::new(FailureClass::BadStatus, "no")),
                ReceiverBehavior::Wait => {
                    let accepted =
                        updates.wait_for(|current| *current == ReceiverBehavior::Accept).await;
                    accepted
                        .map(drop)
                        .map_err(|_| Failure::new(FailureClass::Timeout, "the test is over"))
                }
                ReceiverBehavior::Hang => {
                    tokio::time::sleep(timeout).await;
                    Err(Failure::new(FailureClass::Timeout, "response timed out"))
                }
            }
        }
        .boxed()
    }
}

/// Signals whenever an entry is applied.
struct ApplyNotifier(watch::Sender<()>);

impl Observer for ApplyNotifier {
    fn applied(&self, _: GroupId, _: &ShardMetaRow, _: &[Effect]) {
        self.0.send_replace(());
    }

    fn replaced(&self, _: GroupId) {}
}

/// How the fake peer handles one forwarded request.
pub enum ScriptedResponse {
    /// Returns this response.
    Respond(Box<Payload>),
    /// Reports that it is not the leader.
    NotLeader,
    /// Fails the call, so the outcome is unknown.
    Lost,
    /// Never responds.
    Hang,
}

impl ScriptedResponse {
    pub fn respond(payload: Payload) -> Self {
        ScriptedResponse::Respond(Box::new(payload))
    }
}

/// A fake second node. Cheap to clone.
#[derive(Clone, Default)]
pub struct FakePeer {
    script: Arc<Mutex<VecDeque<ScriptedResponse>>>,
    requests: Arc<Mutex<Vec<Payload>>>,
    /// If set, this service responds instead of `script`.
    service: Option<Arc<Service>>,
}

impl FakePeer {
    /// All client requests forwarded to this peer so far.
    pub fn requests(&self) -> Vec<Payload> {
        self.requests.lock().clone()
    }
}

#[tonic::async_trait]
impl Requests for FakePeer {
    async fn forward(
        &self,
        request: tonic::Request<peer::ForwardRequest>,
    ) -> Result<tonic::Response<peer::ForwardResponse>, tonic::Status> {
        let request = request.into_inner();
        if let Some(peer::forward_request::Request::Envelope(bytes)) = request.request.clone() {
            let forwarded = boomerang_wire::decode_envelope(bytes).unwrap().payload.unwrap();
            self.requests.lock().push(forwarded);
        }
        if let Some(service) = self.service.clone() {
            return PeerHandler::new(service).forward(request).boxed().await;
        }
        let scripted = self.script.lock().pop_front();
        let result = match scripted.expect("each request should have a scripted response") {
            ScriptedResponse::Respond(payload) => {
                forward_response::Result::Envelope(boomerang_wire::encode_envelope(&payload))
            }
            ScriptedResponse::NotLeader => {
                forward_response::Result::NotLeader(peer::NotLeader::default())
            }
            ScriptedResponse::Lost => return Err(tonic::Status::internal("connection lost")),
            ScriptedResponse::Hang => std::future::pending().await,
        };
        Ok(tonic::Response::new(peer::ForwardResponse { result: Some(result) }))
    }

    async fn backup_step(
        &self,
        request: tonic::Request<peer::BackupStepRequest>,
    ) -> Result<tonic::Response<peer::BackupStepResponse>, tonic::Status> {
        let Some(service) = self.service.clone() else {
            return Err(tonic::Status::unimplemented("not scripted"));
        };
        let response = PeerHandler::new(service).backup_step(request.into_inner()).await?;
        Ok(tonic::Response::new(response))
    }

    async fn list_partial(
        &self,
        request: tonic::Request<peer::ListPartialRequest>,
    ) -> Result<tonic::Response<peer::ListPartialResponse>, tonic::Status> {
        let Some(service) = self.service.clone() else {
            return Err(tonic::Status::unimplemented("not scripted"));
        };
        let result = PeerHandler::new(service).list_partial(request.into_inner()).await?;
        Ok(tonic::Response::new(peer::ListPartialResponse { result: Some(result) }))
    }

    async fn report(
        &self,
        _: tonic::Request<peer::ReportRequest>,
    ) -> Result<tonic::Response<peer::ReportResponse>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn grant_attempts(
        &self,
        _: tonic::Request<peer::GrantAttemptsRequest>,
    ) -> Result<tonic::Response<peer::GrantAttemptsResponse>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn grant_quota(
        &self,
        _: tonic::Request<peer::GrantQuotaRequest>,
    ) -> Result<tonic::Response<peer::GrantQuotaResponse>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn log(
        &self,
        _: tonic::Request<peer::LogRequest>,
    ) -> Result<tonic::Response<peer::LogResponse>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn usage(
        &self,
        _: tonic::Request<peer::UsageRequest>,
    ) -> Result<tonic::Response<peer::UsageResponse>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn identify(
        &self,
        _: tonic::Request<peer::IdentifyRequest>,
    ) -> Result<tonic::Response<peer::IdentifyResponse>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }
}

/// Connects to the fake peer, regardless of the address.
struct FakePeerDialer(mpsc::UnboundedSender<PeerConnection>);

impl Dial for FakePeerDialer {
    fn dial(
        &self,
        _: u64,
        _: &str,
        _: Option<std::net::IpAddr>,
    ) -> BoxFuture<'static, io::Result<PeerConnection>> {
        let (client_end, server_end) = tokio::io::duplex(64 * 1024);
        let dialed =
            self.0.send(Box::new(server_end)).map_err(|_| io::Error::other("the test is over"));
        async move { dialed.map(|()| -> PeerConnection { Box::new(client_end) }) }.boxed()
    }
}

pub struct TestNode {
    pub service: Arc<Service>,
    pub(crate) node: Arc<Node>,
    receiver_behavior: watch::Sender<ReceiverBehavior>,
    pub attempts: watch::Receiver<u64>,
    last_delivery: LastDelivery,
    applied: watch::Receiver<()>,
    disk: watch::Sender<DiskState>,
    sync_enabled: watch::Sender<bool>,
    sync_task: AbortHandle,
    /// Audit entries for the node's automatic deletions.
    pub removals: mpsc::UnboundedReceiver<AuditRow>,
    /// Incoming connections for the fake peer.
    connections: Mutex<Option<mpsc::UnboundedReceiver<PeerConnection>>>,
    components: Mutex<Components>,
    /// Holds the job logs.
    _log_dir: tempfile::TempDir,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.sync_task.abort();
    }
}

/// Syncs each write immediately, until [`TestNode::hang_disk`] is called.
async fn sync(syncer: ManualSyncer, mut sync_enabled: watch::Receiver<bool>) {
    loop {
        syncer.arrived().await;
        if sync_enabled.wait_for(|sync_enabled| *sync_enabled).await.is_err() {
            return;
        }
        syncer.round();
    }
}

/// Bootstraps a group and waits until this node leads it.
async fn bootstrap_and_lead(groups: &Groups, group: GroupId) {
    let group = groups.host(group, ReplicaInit::SoleVoter).await.unwrap();
    let mut metrics = group.raft.metrics();
    while group.leads(Duration::ZERO).is_none() {
        // Also check periodically. To lead, the node must trust its clock, and gaining that trust
        // does not change the Raft metrics. The interval is one second, so that tests start on a
        // whole second.
        if let Ok(changed) = tokio::time::timeout(Duration::from_secs(1), metrics.changed()).await {
            changed.unwrap();
        }
    }
}

impl TestNode {
    /// Authenticates an API key.
    pub async fn identity_of(&self, key: &str) -> Result<Identity, AuthError> {
        let handshake = proto::AuthHandshake { token: key.to_owned(), ..Default::default() };
        let no_remote_lookup = |_| None::<std::future::Ready<_>>;
        let now_ms = self.node.clock.now_ms();
        let found = self
            .service
            .login
            .authenticator
            .identify(&handshake, None, [10, 0, 0, 1].into(), now_ms, no_remote_lookup)
            .await;
        found.map(|(identity, _)| identity)
    }

    pub fn proposer(&self) -> &Proposer {
        &self.node.proposer
    }

    /// Fills the default namespace's limiter queue for `kind`, so that new work of that kind waits
    /// at least 15 seconds.
    pub async fn saturate_limiter(&self, kind: WorkKind) {
        for _ in 0..1_000 {
            let proposer = self.node.proposer.clone();
            tokio::spawn(async move {
                proposer
                    .limiter()
                    .run(NamespaceId::DEFAULT, kind, std::future::pending::<()>())
                    .await;
            });
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// Makes compaction fall behind, and uses up what the default namespace may write meanwhile.
    pub async fn fall_behind_with_compaction(&self) {
        self.node.cluster.groups().disks().set_compaction_behind(true);
        let large_task = || proto::Task { payload: vec![0; 500_000].into(), ..local_task() };
        // Two tasks exceed the allowance. They are rejected if it is used up already.
        for _ in 0..2 {
            let _ = self.call(&self.client(), large_task()).await;
        }
    }

    pub fn spawn_bulk_runner(&self) {
        tokio::spawn(crate::bulk::runner::run(self.service.clone()));
    }

    /// Starts a bulk change and returns it once it has ended. Needs [`Self::spawn_bulk_runner`].
    pub async fn run_bulk_change(
        &self,
        session: &Arc<Session>,
        request: proto::StartBulkChangeRequest,
    ) -> proto::BulkChange {
        let id = self.call(session, request).await.unwrap().change.unwrap().id;
        let ended = async || {
            let get = proto::ListBulkChangesRequest { id: id.clone(), ..Default::default() };
            let change = self.call(session, get).await.unwrap().changes.pop();
            change.filter(|change| change.state() != proto::bulk_change::State::Running)
        };
        self.wait_until("the bulk change should end", ended).await
    }

    pub async fn start() -> Self {
        Self::start_with(DispatchSettings::default()).await
    }

    pub async fn start_with(dispatch: DispatchSettings) -> Self {
        Self::launch(Formats::default(), dispatch, None).await
    }

    pub async fn start_with_formats(formats: Formats) -> Self {
        Self::launch(formats, DispatchSettings::default(), None).await
    }

    pub async fn start_with_tokens(tokens: JwtVerifier) -> Self {
        Self::launch(Formats::default(), DispatchSettings::default(), Some(tokens)).await
    }

    async fn launch(
        formats: Formats,
        dispatch: DispatchSettings,
        tokens: Option<JwtVerifier>,
    ) -> Self {
        let store = MemoryDisk::default().open().with_formats(formats);
        Self::launch_on(store, START_MS, dispatch, tokens).await
    }

    /// Takes a backup and restores it into a new node that leads all shards. The new node's clock
    /// starts `downtime_ms` after the backup.
    pub async fn restore_after(self, downtime_ms: u64, dispatch: DispatchSettings) -> Self {
        let store = MemoryDisk::default().open();
        let now_ms = self.node.clock.now_ms() + downtime_ms;
        for group in (0..=SHARDS).map(GroupId) {
            let (from, until) = Key::group_range(group);
            for (key, value) in self.node.store.scan_state(&from, &until, usize::MAX).unwrap() {
                let is_once = StateKey::flags(&key).is_written_once();
                let write = if is_once { Write::PutOnce(value) } else { Write::Put(value) };
                let key = Key::from_stored(key);
                let raft_keys: [Key; 3] = [
                    Key::applied(group).into(),
                    Key::membership(group).into(),
                    Key::term_starts(group).into(),
                ];
                if !raft_keys.contains(&key) {
                    store.write_state([(key, write)]).unwrap();
                }
            }
            let rows = boomerang_shard::restored_rows(group, SHARDS, now_ms, &[9; 32], &store);
            let writes = rows.unwrap();
            store.write_state(writes).unwrap();
        }
        drop(self);
        let restored = Box::pin(Self::launch_on(store, now_ms, dispatch, None)).await;
        restored.with_all_shards().await
    }

    async fn launch_on(
        store: Store,
        start_ms: InstantMs,
        dispatch: DispatchSettings,
        tokens: Option<JwtVerifier>,
    ) -> Self {
        let (dialed, connections) = mpsc::unbounded_channel();
        let (writer, syncer) = Writer::manual(store.clone());
        let (sync_enabled, sync_enabled_rx) = watch::channel(true);
        let sync_task = tokio::spawn(sync(syncer, sync_enabled_rx)).abort_handle();
        let clock = Arc::new(RuntimeClock { started: Instant::now(), start_ms });
        let metrics = Arc::new(Metrics::new());
        let budgets = Arc::new(Budgets::default());
        let sessions = Arc::new(Sessions::new(HOUR_MS, budgets.sessions.clone()));
        let (audit, removals) = mpsc::unbounded_channel();
        let (applied_tx, applied) = watch::channel(());
        let keyring = Arc::new(Keyring::default());
        let revoker = SessionRevoker {
            sessions: sessions.clone(),
            store: store.clone(),
            keyring: keyring.clone(),
        };
        let revoker: Arc<dyn Observer> = Arc::new(revoker);
        let quotas = Quotas::new(store.clone()).unwrap();
        let job_tracker = JobTracker::new();
        let node_core = NodeCore::open(NodeDeps {
            cluster: "test".into(),
            node_id: 1,
            shards: SHARDS,
            store: store.clone(),
            writer,
            // Never written to.
            staging: PathBuf::from("unused-dir"),
            clock: clock.clone(),
            network: PeerNetwork::new("test", 1, Arc::new(FakePeerDialer(dialed))),
            log_retention: LogRetention::default(),
            dispatch,
            audit,
            metrics: metrics.clone(),
            budgets,
            observers: vec![
                revoker,
                quotas.clone(),
                job_tracker.clone(),
                Arc::new(ApplyNotifier(applied_tx)),
            ],
        });
        let node_core = node_core.await.unwrap();
        let cluster = node_core.cluster.clone();
        cluster.set_node(NodeInfo::with_peer_address(1, "here"));
        for group in [GroupId::SYSTEM, GroupId::of_shard(LOCAL_SHARD)] {
            bootstrap_and_lead(&node_core.groups, group).await;
        }
        let (receiver_behavior, behavior_rx) = watch::channel(ReceiverBehavior::Accept);
        let (attempts_tx, attempts) = watch::channel(0);
        let last_delivery = LastDelivery::default();
        let callbacks = Callbacks::with_transport(
            CallbackSettings::default(),
            Arc::new(FakeTransport {
                behavior: behavior_rx,
                attempts: attempts_tx,
                last_delivery: last_delivery.clone(),
            }),
        );
        let (disk, disk_rx) = watch::channel(DiskState::Normal);
        let log_dir = tempfile::tempdir().unwrap();
        let logs = Logs::open(
            log_dir.path(),
            LogSettings::default(),
            &Default::default(),
            disk_rx.clone(),
        )
        .unwrap();
        let components = node_core.build(disk_rx, callbacks.clone(), Handle::current());
        let service = Service::new(ServiceDeps {
            budgets: components.budgets.clone(),
            config: Config {
                brokers: Some(Arc::new(boomerang_callback::test_util::FakeClients)),
                ..Config::with_history(dispatch.history_ms)
            },
            low_priority: Handle::current(),
            logs,
            clock,
            proposer: components.proposer.clone(),
            dispatches: components.leader_state.clone(),
            destination_tester: callbacks.destination_tester(),
            sessions,
            authenticator: Authenticator::new(
                store.clone(),
                Handle::current(),
                &components.budgets,
                false,
            ),
            keyring,
            tokens,
            metrics,
            quotas,
            jobs: job_tracker,
            settings: Arc::new([]),
            cluster,
            digests: DigestRegistry::new(store.clone()),
            control: PlacementControl::SingleNode,
            store,
        });
        callbacks.set_job_runner(service.task_targets());
        let connections = Mutex::new(Some(connections));
        Self {
            node: service.node.clone(),
            service,
            receiver_behavior,
            attempts,
            last_delivery,
            applied,
            disk,
            sync_enabled,
            sync_task,
            removals,
            connections,
            components: Mutex::new(components),
            _log_dir: log_dir,
        }
    }

    /// Makes this node lead shard 1 as well.
    pub async fn with_all_shards(self) -> Self {
        bootstrap_and_lead(self.node.cluster.groups(), GroupId::of_shard(REMOTE_SHARD)).await;
        self
    }

    /// Adds a second node to the cluster, which takes this node out of single-node mode.
    pub fn with_another_node(self) -> Self {
        self.node.cluster.set_node(NodeInfo::with_peer_address(2, "nowhere"));
        self
    }

    /// Replaces the replica of the system shard with an empty one, which knows no leader.
    pub async fn empty_system_replica(&self) {
        let groups = self.node.cluster.groups();
        groups.remove_replica(GroupId::SYSTEM).await.unwrap();
        groups.host(GroupId::SYSTEM, ReplicaInit::Join { replica: 2 }).await.unwrap();
    }

    /// Makes a fake peer the leader of shard 1. It handles forwarded requests with the responses in
    /// `script`, in order.
    pub fn with_scripted_leader(
        self,
        script: impl IntoIterator<Item = ScriptedResponse>,
    ) -> (Self, FakePeer) {
        self.with_peer(FakePeer {
            script: Arc::new(Mutex::new(script.into_iter().collect())),
            ..Default::default()
        })
    }

    /// Forwards requests for shard 1 to the node `leader`; this node has no replica of that shard.
    /// The two nodes do not share the system shard, so create queues on `leader` first.
    pub fn with_remote_shard(self, leader: &TestNode) -> (Self, FakePeer) {
        self.with_peer(FakePeer { service: Some(leader.service.clone()), ..Default::default() })
    }

    fn with_peer(self, fake_peer: FakePeer) -> (Self, FakePeer) {
        let fixture = self.with_another_node();
        fixture
            .node
            .cluster
            .record_leader(GroupId::of_shard(REMOTE_SHARD), LeaderHint { node_id: 2, term: 1 });
        let connections = fixture.connections.lock().take().expect("only one peer can be added");
        let connections = stream::unfold(connections, async |mut connections| {
            let connection = connections.recv().await?;
            Some((Ok::<_, io::Error>(connection), connections))
        });
        let serving = Server::builder()
            .add_service(RequestsServer::new(fake_peer.clone()))
            .serve_with_incoming(connections);
        tokio::spawn(serving);
        (fixture, fake_peer)
    }

    /// The name of a queue whose first partition this node leads.
    pub fn local_queue(&self) -> String {
        self.queue_in(LOCAL_SHARD)
    }

    /// The name of a queue whose first partition is in `shard`.
    pub fn queue_in(&self, shard: ShardId) -> String {
        let slot =
            |name: &String| Partition::new(NamespaceId::DEFAULT, &name.parse().unwrap(), 0).slot;
        let is_in_shard =
            |name: &String| self.node.slots().group_of(slot(name)) == GroupId::of_shard(shard);
        (0..100)
            .map(|number| format!("queue-{number}"))
            .find(is_in_shard)
            .expect("about half of the names hash to each shard")
    }

    pub fn admin(&self) -> Arc<Session> {
        session("admin", &Grants::administrator(), NamespaceId::DEFAULT)
    }

    /// A session for an administrator of one namespace, which must exist.
    pub fn admin_of(&self, namespace: &str) -> Arc<Session> {
        let namespace = self
            .node
            .directory
            .namespace(&namespace.parse().unwrap())
            .unwrap()
            .expect("the namespace should exist");
        session("tenant-admin", &Grants::one(Role::Admin, namespace), namespace)
    }

    /// A session with one role in the default namespace.
    pub fn with_role(&self, role: Role) -> Arc<Session> {
        session(role.name(), &Grants::one(role, NamespaceId::DEFAULT), NamespaceId::DEFAULT)
    }

    /// A session for a registered client, with its stored grants.
    pub fn session_of(&self, name: &str) -> Arc<Session> {
        let row = self
            .node
            .directory
            .client(&name.parse().unwrap())
            .unwrap()
            .expect("the client should be registered");
        let owner = Owner { client: row.number, namespace: NamespaceId::DEFAULT };
        session_for_owner(name, owner, &row.grants)
    }

    /// A session for the default test client: a producer with its own default policy.
    pub fn client(&self) -> Arc<Session> {
        session("orders", &producer(), NamespaceId::DEFAULT)
    }

    /// The default test client, with redirects disabled.
    pub fn client_without_redirects(&self) -> Arc<Session> {
        let mut session = self.client();
        Arc::get_mut(&mut session).expect("the session is not shared yet").redirects = false;
        session
    }

    /// A session for a second, unrelated client.
    pub fn other_client(&self) -> Arc<Session> {
        session("another-client", &producer(), NamespaceId::DEFAULT)
    }

    pub fn set_receiver_behavior(&self, behavior: ReceiverBehavior) {
        self.receiver_behavior.send_replace(behavior);
    }

    /// Waits until `count` attempts have been made in total.
    pub async fn wait_for_attempts(&self, count: u64) {
        let mut attempts = self.attempts.clone();
        let reached = attempts.wait_for(|total| *total >= count);
        tokio::time::timeout(TIMEOUT, reached)
            .await
            .expect("the attempts should be made before the timeout")
            .unwrap();
    }

    /// The callback of the latest attempt.
    pub fn last_callback(&self) -> Option<boomerang_core::Callback> {
        self.last_delivery.lock().clone().map(|(_, callback)| callback)
    }

    pub fn last_delivery_id(&self) -> Option<boomerang_core::DeliveryId> {
        self.last_delivery.lock().as_ref().map(|(id, _)| *id)
    }

    /// Reports low disk space, so that new work is rejected.
    pub fn set_disk_low(&self) {
        self.disk.send_replace(DiskState::Low(DISK_FULL_REASON.into()));
    }

    /// Reports a full disk, so that all writes are rejected.
    pub fn set_disk_full(&self) {
        self.disk.send_replace(DiskState::Full(DISK_FULL_REASON.into()));
    }

    /// Reports enough disk space again.
    pub fn set_disk_ok(&self) {
        self.disk.send_replace(DiskState::Normal);
    }

    /// Stalls all further disk syncs without reporting an error.
    pub fn hang_disk(&self) {
        self.sync_enabled.send_replace(false);
    }

    /// From now on, the disk completes its syncs only once per `interval`.
    pub fn slow_down_disk(&self, interval: Duration) {
        let sync_enabled = self.sync_enabled.clone();
        tokio::spawn(async move {
            loop {
                sync_enabled.send_replace(false);
                tokio::time::sleep(interval).await;
                sync_enabled.send_replace(true);
                tokio::task::yield_now().await;
            }
        });
    }

    /// Sends a request through the service's API entry point, as a connected client would.
    pub async fn call<O: Request>(
        &self,
        session: &Arc<Session>,
        request: O,
    ) -> Result<O::Response, Problem> {
        crate::api::call(&self.service, session.clone(), request).await
    }

    /// Sends a request and returns its error. Panics if it succeeds.
    pub async fn expect_rejection<O: Request<Response: std::fmt::Debug>>(
        &self,
        session: &Arc<Session>,
        request: O,
    ) -> Problem {
        self.call(session, request).await.expect_err("the request should be rejected")
    }

    /// Creates a task that is due in an hour, and returns its ID.
    pub async fn create_task(&self) -> String {
        self.call(&self.client(), local_task()).await.unwrap().task_id
    }

    /// Creates a task and returns its ID once its first attempt has been dispatched.
    pub async fn create_and_dispatch(&self, behavior: ReceiverBehavior) -> String {
        self.set_receiver_behavior(behavior);
        let before = *self.attempts.borrow();
        let created =
            self.call(&self.client(), proto::Task { delay_ms: 1, ..local_task() }).await.unwrap();
        self.wait_for_attempts(before + 1).await;
        created.task_id
    }

    /// Makes a task of the default client fail, and returns the ID of its dead letter.
    pub async fn create_dead_letter(&self) -> String {
        let expected_count = self.dead_letters().await.len() + 1;
        self.create_and_dispatch(ReceiverBehavior::Reject).await;
        let last =
            async || self.dead_letters().await.into_iter().skip(expected_count - 1).next_back();
        self.wait_until("the task should be dead-lettered", last).await.dead_letter_id
    }

    /// Moves the local shard's time ahead of the clock, as if it had acquired slots from a shard
    /// whose time is ahead.
    pub async fn advance_shard_time(&self, by_ms: u64) {
        let ahead_ms = self.node.clock.now_ms() + by_ms;
        let watermarks = boomerang_shard::MigrationWatermarks {
            now_ms: ahead_ms,
            watermark_ms: ahead_ms,
            ..Default::default()
        };
        let phase =
            boomerang_shard::MigrationPhase::Acquire { slots: SlotSet::default(), watermarks };
        self.apply_migration_phase(GroupId::of_shard(LOCAL_SHARD), 1, phase).await;
    }

    /// `number` is the migration's number.
    pub async fn apply_migration_phase(
        &self,
        group: GroupId,
        number: u64,
        phase: boomerang_shard::MigrationPhase,
    ) -> boomerang_shard::PhaseOutcome {
        let migration = boomerang_shard::Migration { number, initial_shards: SHARDS, phase };
        let request = boomerang_shard::Request::Migration(Box::new(migration));
        match self.node.proposer.submit_and_wait(group, Proposal::Plain(request)).await {
            Ok(boomerang_shard::Reply::Migration(outcome)) => *outcome,
            other => panic!("{other:?}"),
        }
    }

    pub fn leader_state(&self) -> Arc<boomerang_dispatch::LeaderState> {
        self.components.lock().leader_state.clone()
    }

    /// Calls `poll` after each applied entry until it returns a value. Panics with `description` on
    /// timeout.
    pub async fn wait_until<T>(&self, description: &str, poll: impl AsyncFn() -> Option<T>) -> T {
        let mut applied = self.applied.clone();
        let found = async {
            loop {
                // Reset before the check, so that an entry applied during the check is not missed.
                applied.mark_unchanged();
                if let Some(found) = poll().await {
                    return found;
                }
                applied.changed().await.unwrap();
            }
        };
        tokio::time::timeout(TIMEOUT, Box::pin(found)).await.expect(description)
    }

    pub async fn dead_letters(&self) -> Vec<proto::DeadLetter> {
        let request = proto::ListDeadLettersRequest::default();
        self.call(&self.client(), request).await.unwrap().dead_letters
    }
}

fn producer() -> Grants {
    Grants::one(Role::Producer, NamespaceId::DEFAULT)
}

fn session(name: &str, grants: &Grants, namespace: NamespaceId) -> Arc<Session> {
    let client = ClientNumber::for_unregistered("rig", &name.parse().unwrap());
    session_for_owner(name, Owner { client, namespace }, grants)
}

pub(crate) fn session_for_owner(name: &str, owner: Owner, grants: &Grants) -> Arc<Session> {
    let client: ClientId = name.parse().unwrap();
    let callback = CallbackConfig { endpoint: "127.0.0.1:9".into(), ..Default::default() };
    let retry = RetryPolicy { max_attempts: 1, interval_ms: 1_000, ..Default::default() };
    let policy = merge_policy(None, Some(&callback), Some(&retry), None).unwrap();
    let caller = Caller::new(client, owner, grants, [127, 0, 0, 1].into());
    Arc::new(Session::for_caller(caller, policy, ClientLimits::default()))
}

/// Acquires all of `budget` that `holder` can get.
pub fn take_share(budget: &Budget, holder: Holder) -> Vec<Permit> {
    let step = budget.capacity().div_ceil(1_000);
    let mut permits = Vec::new();
    while budget.available(holder) > 0 {
        permits.extend(budget.try_acquire(holder, budget.available(holder).min(step)));
    }
    permits
}

/// A task for the local shard, due in an hour.
pub fn local_task() -> proto::Task {
    in_shard(LOCAL_SHARD)
}

/// A task for the remote shard, due in an hour.
pub fn remote_task() -> proto::Task {
    in_shard(REMOTE_SHARD)
}

fn in_shard(shard: ShardId) -> proto::Task {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let origin = proto::Origin {
        sender: "test-sender".into(),
        slot: first_slot(shard).0.into(),
        number,
        acknowledged_below: number,
    };
    proto::Task {
        delay_ms: HOUR_MS,
        payload: "a payload".into(),
        origin: Some(origin),
        ..Default::default()
    }
}

/// A task that may be stored in any shard, due in an hour.
pub fn unrouted_task() -> proto::Task {
    proto::Task { origin: None, ..local_task() }
}

fn first_slot(shard: ShardId) -> Slot {
    Slots::even(SHARDS).owned_by(shard).iter().next().expect("the shard owns slots")
}

/// A task ID in `shard` that does not exist.
pub fn unknown_id(shard: ShardId) -> String {
    ItemId::new(START_MS, first_slot(shard), 12_345).to_string()
}

/// Asserts that an error has `code` and that its message contains `text`. `name` identifies the
/// test case.
pub fn assert_problem(name: &str, problem: &Problem, code: Code, text: &str) {
    assert_eq!(problem.code, code, "{name}: {problem:?}");
    assert!(problem.text.contains(text), "{name}: '{}' should contain '{text}'", problem.text);
}

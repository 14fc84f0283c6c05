//! Assembles a node from its components, and shuts them down in reverse order.
//!
//! Startup order: data directory, health checks, store, Raft groups, peer listener, placement,
//! proposer, dispatch, client listeners. The node has started once its listeners are open and each
//! group that it hosts has a leader, on this node or another.
//!
//! Shutdown ([`Node::stop`]) transfers leadership, stops accepting requests, stops dispatching,
//! stores the outcomes of in-flight attempts, closes the peer port and flushes the state. Killing
//! the process instead loses nothing; the next start just replays more of the Raft log.

pub mod cli;
mod config_check;
mod doctor;
pub mod file_limits;
mod health_check;
mod help_files;
mod internal_addresses;
mod last_run;
mod log_writer;
mod lost_quorum;
mod os;
mod probes;
mod process_metrics;
mod recovery;
mod repair;
mod restore;
pub mod scheduled_backups;
pub mod settings;
mod shutdown;
pub mod telemetry;
pub mod virtual_clock;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use boomerang_base::clock::{Clock, SystemClock};
use boomerang_base::critical;
use boomerang_base::flags::InvalidFlag;
use boomerang_base::metrics::{Metrics, to_gauge};
use boomerang_base::threads::{READER_THREADS, Threads};
use boomerang_callback::Callbacks;
use boomerang_callback::guard::AddressGuard;
use boomerang_cluster::assembly::{Components, NodeCore};
use boomerang_cluster::nodes::{format_supported_by_all, poll_peers_once};
use boomerang_cluster::rebalance::leaders::{ClusterMigrator, MigrationService};
use boomerang_cluster::rebalance::local::LocalMigrator;
use boomerang_cluster::recover::service::RecoveryService;
use boomerang_cluster::relay::{PeerRelay, RelayService};
use boomerang_cluster::verify::{self, DigestRegistry};
use boomerang_cluster::{
    Cluster, NodeInfo, NodesService, Placement, PlacementError, health, rebalance,
};
use boomerang_core::{ClientId, Grants, GroupId, InstantMs};
use boomerang_dispatch::disk::DiskGuard;
use boomerang_dispatch::leader_transfer::transfer_leadership;
use boomerang_dispatch::propose::{DiskState, Proposal, ProposeError, Proposer};
use boomerang_dispatch::{Dispatch, LeaderState, disk};
use boomerang_raft::groups::GroupError;
use boomerang_raft::identity::NO_NODE;
use boomerang_raft::peer_credentials::{CredentialsError, PeerCredentials};
use boomerang_raft::{Groups, PeerNetwork, PeerService, peer_service};
use boomerang_rocksdb_build as _;
use boomerang_schema::StoreError;
use boomerang_schema::format::Format;
use boomerang_server::compat::faktory;
use boomerang_server::connection_limiter::ConnectionLimiter;
use boomerang_server::http::HttpSettings;
use boomerang_server::peer::PeerRequestServer;
use boomerang_server::rest::RestSettings;
use boomerang_server::tls::Tls;
use boomerang_server::{http, tcp};
use boomerang_service::admin::sealing_key::SealingKeyError;
use boomerang_service::auth::authenticator::{Authenticator, random_bytes, random_hex};
use boomerang_service::auth::jwt::JwtVerifier;
use boomerang_service::auth::sessions::{SessionRevoker, Sessions};
use boomerang_service::jobs::JobTracker;
use boomerang_service::jobs::logs::local::Logs;
use boomerang_service::node::Config;
use boomerang_service::node::read_pool::ReadPool;
use boomerang_service::quotas::Quotas;
use boomerang_service::{Service, ServiceDeps, audit};
use boomerang_shard::{AdminAction, Administer, PutClient, Reply, Request};
use boomerang_store::data_dir::{DataDir, DataDirError, Identity};
use boomerang_store::writer::{Writer, WriterThreads};
use boomerang_store::{Store, scrub};
use file_limits::FileBudget;
use futures::StreamExt;
use internal_addresses::InternalAddresses;
use openraft::ReadPolicy;
use probes::{Probes, placement_phase};
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::settings::Settings;
use crate::telemetry::Telemetry;

/// Startup timeout of a single node. It normally elects itself in milliseconds and replays its log
/// in seconds.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// How long a cluster node waits for its shards to have leaders before starting anyway. Does not
/// apply to the system shard.
const SHARD_LEADER_TIMEOUT: Duration = Duration::from_secs(15);
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(10);
const ADMIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A joining node is assigned replicas within a second or two. If it has none after this long, it
/// is considered drained.
const ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Leader transfers at shutdown run concurrently, because each waits briefly for in-flight
/// attempts.
const CONCURRENT_TRANSFERS_MAX: usize = 64;
/// How long shutdown waits for the peers' statuses before it picks the next leaders.
const STATUS_REFRESH_TIMEOUT: Duration = Duration::from_millis(300);
/// How long shutdown waits for in-flight callbacks.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long shutdown waits for pending proposals. Enough to store them unless the disk is full.
const PROPOSER_STOP_TIMEOUT: Duration = Duration::from_secs(3);
const CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(1);
const SESSION_SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// Startup logs an error if the latest stored timestamp is more than this far ahead of the clock.
const TIMESTAMP_AHEAD_MS_MAX: u64 = 10_000;
/// Startup logs a warning if the latest stored timestamp is more than this far behind the clock. A
/// running cluster writes more often than daily.
const TIMESTAMP_BEHIND_MS_MAX: u64 = 24 * 3_600_000;
/// How long to wait for all nodes of a new cluster to report which storage formats they support.
/// Nodes poll each other about once a second.
const BOOTSTRAP_PEERS_TIMEOUT: Duration = Duration::from_secs(10);
const ADMIN_PASSWORD_FILE: &str = "admin-password";
const ADMIN_PASSWORD_BYTES: usize = 16;
/// Length of the secret that signs login cookies.
const CLUSTER_SECRET_BYTES: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    Flag(#[from] InvalidFlag),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Group(#[from] GroupError),
    #[error(transparent)]
    Placement(#[from] PlacementError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    SealingKey(#[from] SealingKeyError),
    #[error("cannot listen on {flag} {address}: {source}")]
    Listen { flag: &'static str, address: SocketAddr, source: std::io::Error },
    #[error("cannot start threads: {0}")]
    Threads(std::io::Error),
    #[error("cannot write {path}: {source}")]
    PasswordFile { path: String, source: std::io::Error },
    #[error("cannot store the admin client: {0}")]
    Admin(ProposeError),
    #[error("shard {0} has no leader after {READY_TIMEOUT:?}")]
    NotReady(GroupId),
    #[error(
        "the store in {path} is corrupt: {reason}. Writes that this node acknowledged may be \
         missing. {advice}"
    )]
    CorruptStore { path: String, reason: String, advice: &'static str },
    #[error("fatal node error: {0}")]
    Failed(String),
}

/// Printed as one line of JSON when the node is ready.
#[derive(Debug, Clone, Serialize)]
pub struct StartLine {
    pub node_id: u64,
    pub tcp: SocketAddr,
    pub http: SocketAddr,
    /// `None` on a single node, which has no peer listener.
    pub peer: Option<SocketAddr>,
    /// Only with `--faktory-addr`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub faktory: Option<SocketAddr>,
}

/// A running node.
pub struct Node {
    pub start_line: StartLine,
    groups: Groups,
    leader_state: Arc<LeaderState>,
    cluster: Cluster,
    clock: Arc<dyn Clock>,
    proposer: Proposer,
    placement: boomerang_cluster::PlacementHandle,
    dispatch: Dispatch,
    store: Store,
    writer: WriterThreads,
    digests: DigestGuard,
    urgent_threads: Threads,
    frontend_threads: Threads,
    reader_threads: Threads,
    delivery_threads: Threads,
    /// Client listeners: TCP, HTTP and Faktory.
    listeners: ListenerGroup,
    /// The peer listener, if any.
    peers: ListenerGroup,
    background_tasks: JoinSet<()>,
    telemetry: Option<Telemetry>,
    /// Declared last, so that the directory lock is released last.
    _data_dir: DataDir,
}

/// Listeners that shut down together.
struct ListenerGroup {
    stop: CancellationToken,
    running: Vec<JoinHandle<()>>,
}

impl ListenerGroup {
    async fn shut_down(&mut self) {
        self.stop.cancel();
        futures::future::join_all(&mut self.running).await;
    }
}

/// When dropped, releases the snapshots that are kept for digests, which keep the store open.
struct DigestGuard(Arc<DigestRegistry>);

impl Drop for DigestGuard {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Node {
    pub async fn start(settings: Settings) -> Result<Self, NodeError> {
        let files = allocate_files(&settings, file_limits::raise_limit())?;
        let settings = apply_file_budget(settings, &files);
        let known_format = settings.known_format;
        let identity = Identity {
            // A cluster node starts at the oldest storage format and learns the current one from
            // the cluster.
            format: if settings.placement == Placement::SingleNode {
                known_format
            } else {
                Format::OLDEST
            },
            cluster: settings.cluster.clone(),
            node_id: settings.node_id,
            shards: settings.shards,
        };
        let metrics = Arc::new(Metrics::new());
        DataDir::validate(&settings.data_dir, &identity, known_format)?;
        let credentials = match settings.placement {
            Placement::SingleNode => None,
            _ => Some(Box::pin(check_membership(&settings, &metrics)).await?),
        };
        let data_dir = DataDir::open(&settings.data_dir, &identity, known_format)?;
        let system_clock = Arc::new(match &settings.test_clock {
            None => SystemClock::new(),
            Some(file) => {
                tracing::warn!(file = %file.display(), "using a skewed test clock");
                SystemClock::skewed_by(file)
            }
        });
        if settings.accept_clock_jump {
            system_clock.follow_wall();
        }
        let clock = virtual_clock::open_clock(&settings, system_clock.clone())?;
        // Bind first, so that a port conflict fails fast. Client requests wait until the node has
        // started.
        let tcp_listener = listen("--tcp-addr", settings.tcp_addr).await?;
        let http_listener = listen("--http-addr", settings.http_addr).await?;
        let peer_listener = match settings.placement {
            Placement::SingleNode => None,
            _ => Some(listen("--peer-addr", settings.peer_addr).await?),
        };
        let faktory_listener = match settings.faktory_addr {
            None => None,
            Some(address) => Some(listen("--faktory-addr", address).await?),
        };
        let start_line = StartLine {
            node_id: settings.node_id,
            tcp: bound_address(&tcp_listener, settings.tcp_addr),
            http: bound_address(&http_listener, settings.http_addr),
            peer: peer_listener
                .as_ref()
                .map(|listener| bound_address(listener, settings.peer_addr)),
            faktory: faktory_listener
                .as_ref()
                .zip(settings.faktory_addr)
                .map(|(listener, requested)| bound_address(listener, requested)),
        };

        process_metrics::init(&metrics, &settings.cluster, settings.node_id);
        let telemetry = match &settings.telemetry {
            Some(config) => {
                Some(Box::pin(Telemetry::start(config, settings.node_id, &metrics)).await?)
            }
            None => None,
        };
        let tls = Tls::load(&settings.server.tls, &metrics)?;
        let frontend_threads = Threads::frontend().map_err(NodeError::Threads)?;
        let stop = CancellationToken::new();
        let stop_peers = CancellationToken::new();
        let probes = Arc::new(Probes::new(metrics.clone()));
        let http_service = Arc::new(SetOnce::new());
        let connection_limiter = ConnectionLimiter::new(settings.server.tcp.connections);
        let http_server = {
            let listener =
                frontend_threads.adopt_listener(http_listener).map_err(NodeError::Threads)?;
            let rest = RestSettings { open: settings.dev_mode, ..settings.server.rest.clone() };
            let limiter =
                ConnectionLimiter::new(files.http).with_overflow(connection_limiter.clone());
            let http = HttpSettings { limiter, rest };
            let service = http_service.clone();
            let tls = tls.clone();
            let stop = stop.clone();
            let server = http::serve(listener, probes.clone(), service, http, tls, stop);
            let _entered = frontend_threads.handle().enter();
            critical::spawn("HTTP listener", server)
        };

        disk::release_reserves_for_startup(
            data_dir.path(),
            settings.store.limits.write_buffers_bytes_max,
        );
        let recovery::OpenedStore { store, damaged } =
            recovery::open(&settings, &data_dir, files.sst_files).await?;
        let (writer, writer_threads) = Writer::start(store.clone());
        writer.time_syncs(metrics.disk_sync_duration.clone());
        metrics.store_corrupt.set(damaged.into());
        let urgent_threads = Threads::urgent().map_err(NodeError::Threads)?;
        let reader_threads = Threads::readers().map_err(NodeError::Threads)?;
        let delivery_threads = Threads::delivery().map_err(NodeError::Threads)?;
        let peer_listener = peer_listener.map(|listener| urgent_threads.adopt_listener(listener));
        let peers = peer_listener.transpose().map_err(NodeError::Threads)?.zip(credentials);
        let network = match &peers {
            None => PeerNetwork::single_node(&settings.cluster, settings.node_id),
            Some((_, credentials)) => {
                PeerNetwork::new(&settings.cluster, settings.node_id, Arc::new(credentials.clone()))
            }
        };
        network.set_failover_timeout(settings.failover_timeout);
        network.run_urgent_on(urgent_threads.handle());
        let digest_registry = DigestRegistry::new(store.clone());
        let digests = DigestGuard(digest_registry.clone());
        let sessions = Arc::new(Sessions::new(
            settings.service.session_lifetime_ms,
            settings.service.sessions_max,
        ));
        let keyring = settings.service.keyring.clone();
        let session_revoker = SessionRevoker {
            sessions: sessions.clone(),
            store: store.clone(),
            keyring: keyring.clone(),
        };
        let quotas = Quotas::new(store.clone())?;
        let job_tracker = JobTracker::new();
        let (audit, audit_receiver) = mpsc::unbounded_channel();
        probes.set_phase("starting the Raft groups");
        let mut node_core = NodeCore::open(boomerang_cluster::assembly::NodeDeps {
            cluster: settings.cluster.clone(),
            node_id: settings.node_id,
            shards: settings.shards,
            store: store.clone(),
            writer: writer.clone(),
            staging: data_dir.staging(),
            clock: clock.clone(),
            network,
            log_retention: settings.log_retention,
            dispatch: settings.dispatch.sized_for_disk(data_dir.path()),
            audit,
            metrics: metrics.clone(),
            observers: vec![
                digest_registry.clone(),
                Arc::new(session_revoker),
                quotas.clone(),
                job_tracker.clone(),
            ],
        })
        .await?;
        if clock.as_held().is_none() {
            check_clock_against_store(&store, &node_core.groups, clock.now_ms())?;
        }
        let cluster = node_core.cluster.clone();
        cluster.set_sealing_keys(keyring.fingerprints().iter().map(ToString::to_string).collect());
        // Check the disk before serving peers: a leader may have a large backlog to send to a disk
        // that is already full.
        let mut disk_guard = DiskGuard::new(
            data_dir.path(),
            settings.store.disk_free_min_bytes,
            settings.store.disk_reserve_bytes,
            store.clone(),
        );
        let (disk_sender, disk) = watch::channel(disk_guard.check().0);
        disk::publish_state(&node_core.groups, &disk.borrow());
        let monitor = disk_guard.watch(disk_sender, metrics.clone(), node_core.groups.clone());
        node_core.spawn_background("disk monitor", monitor);
        let logs = Logs::open(data_dir.path(), settings.service.logs, disk.clone())?;
        let forwarding = PeerRequestServer::new();
        let migrations = MigrationService::new();
        let relays =
            RelayService::new(cluster.clone(), clock.clone(), delivery_threads.handle().clone());
        // Serve peers before starting placement, because nodes must communicate to bootstrap a
        // group.
        let peers = peers.map(|(listener, credentials)| {
            let nodes = NodesService::new(
                cluster.clone(),
                clock.clone(),
                digest_registry.clone(),
                node_core.outcomes.clone(),
            );
            let other_routes =
                nodes.routes().add_service(forwarding.server()).add_service(migrations.server());
            let recovery = RecoveryService::new(cluster.clone(), clock.clone(), settings.shards);
            let other_routes =
                other_routes.add_service(relays.server()).add_service(recovery.server());
            let service = PeerService::new(node_core.groups.clone());
            let server =
                serve_peers(listener, service, other_routes, credentials, stop_peers.clone());
            urgent_threads.handle().spawn(node_core.groups.panic_guarded("peer listener", server))
        });
        probes.set_phase(placement_phase(&settings.placement));
        let placement_start = boomerang_cluster::start(boomerang_cluster::PlacementDeps {
            placement: settings.placement.clone(),
            slots: node_core.slots.clone(),
            data_dir: settings.data_dir.clone(),
            local_node: local_node_info(&settings, &start_line, known_format),
            cluster: cluster.clone(),
            clock: clock.clone(),
        });
        let placement =
            unless_failed(&node_core.groups, Box::pin(async { Ok(placement_start.await?) }))
                .await?;
        // Start dispatching for the shards this node leads, even if other shards still lack a
        // quorum.
        let internal_addresses = Arc::new(InternalAddresses::new(&settings, &start_line, &cluster));
        let address_guard =
            AddressGuard::new(settings.callback_allowed.clone(), internal_addresses);
        let callbacks = Callbacks::new(settings.callback, address_guard.clone(), keyring.clone());
        if peers.is_some() {
            relays.set_callbacks(callbacks.clone());
            let relay = PeerRelay::new(cluster.clone(), clock.clone(), metrics.clone());
            callbacks.set_relay(Arc::new(relay));
        }
        let Components { groups, cluster, leader_state, proposer, dispatch, mut background_tasks } =
            node_core.build(disk.clone(), callbacks.clone(), delivery_threads.handle().clone());
        digest_registry.start(proposer.clone(), reader_threads.handle().clone());
        let local_migrator = LocalMigrator {
            groups: groups.clone(),
            store: store.clone(),
            leader_state: leader_state.clone(),
            proposer: proposer.clone(),
        };
        let migrator = ClusterMigrator::new(Arc::new(local_migrator), cluster.clone());
        migrations.set_migrator(migrator.clone());
        let auth =
            Authenticator::new(store.clone(), reader_threads.handle().clone(), settings.dev_mode);
        let tokens = settings.service.tokens.clone().map(JwtVerifier::new).transpose()?;
        probes.set_phase("waiting for the shards to have a quorum and a leader");
        let ready = async {
            boomerang_cluster::lost::wait_for_system_shard(&cluster).await;
            wait_until_ready(&groups, settings.placement == Placement::SingleNode).await?;
            ensure_admin(&settings, &auth, &cluster, &proposer).await
        };
        let bootstrapped = unless_failed(&groups, ready).await?;
        if bootstrapped {
            background_tasks.spawn(upgrade_new_cluster(cluster.clone(), proposer.clone()));
        } else if store.formats().write_format() < store.formats().supported() {
            tracing::info!(
                "this release supports a newer storage format than the cluster uses; see \
                 'boomtool cluster upgrade --help'"
            );
        }
        let service = Service::new(ServiceDeps {
            config: Config {
                limits: settings.service.limits,
                retry: settings.service.retry,
                history_ms: settings.dispatch.history_ms,
                frame_bytes_max: settings.server.tcp.frame_bytes_max,
                address_guard: Some(address_guard),
            },
            store: store.clone(),
            readers: ReadPool::new(reader_threads.handle().clone(), READER_THREADS),
            logs,
            clock: clock.clone(),
            proposer: proposer.clone(),
            dispatches: leader_state.clone(),
            sessions,
            authenticator: auth,
            tokens,
            keyring,
            metrics: metrics.clone(),
            quotas,
            jobs: job_tracker,
            settings: settings.setting_views.clone(),
            cluster: cluster.clone(),
            digests: digest_registry.clone(),
            control: placement.control(),
        });
        service.load_sealing_key().await?;
        forwarding.start(service.clone());
        callbacks.set_job_runner(service.task_targets());
        cluster.set_started();

        probes.set_started(Monitor {
            groups: groups.clone(),
            leader_state: leader_state.clone(),
            callbacks,
            store: store.clone(),
            writer: writer.clone(),
            disk,
            service: service.clone(),
            metrics: metrics.clone(),
            metrics_names_max: settings.service.metrics_names_max,
        });
        assert!(http_service.set(service.clone()).is_ok(), "the HTTP service is only set here");
        let tcp_listener =
            frontend_threads.adopt_listener(tcp_listener).map_err(NodeError::Threads)?;
        let faktory_listener =
            faktory_listener.map(|listener| frontend_threads.adopt_listener(listener)).transpose();
        let faktory = faktory_listener.map_err(NodeError::Threads)?.map(|listener| {
            let faktory_settings = settings.faktory.clone();
            let limits = settings.server.tcp;
            let server = faktory::serve(
                listener,
                connection_limiter.clone(),
                service.clone(),
                faktory_settings,
                limits,
                tls.clone(),
                stop.clone(),
            );
            frontend_threads.handle().spawn(groups.panic_guarded("Faktory listener", server))
        });
        let tcp_server = tcp::serve(
            tcp_listener,
            connection_limiter,
            service.clone(),
            settings.server.tcp,
            tls.clone(),
            stop.clone(),
        );
        let mut listeners = vec![
            frontend_threads.handle().spawn(groups.panic_guarded("client listener", tcp_server)),
            http_server,
        ];
        listeners.extend(faktory);
        let listeners = ListenerGroup { stop, running: listeners };
        let peers = ListenerGroup { stop: stop_peers, running: peers.into_iter().collect() };
        background_tasks.spawn(groups.panic_guarded("slot migration", rebalance::run(migrator)));
        for task in service.background_tasks(settings.service.audit, audit_receiver) {
            background_tasks.spawn(task);
        }
        if let Some(backup_settings) = settings.backups.clone() {
            let scheduler = scheduled_backups::BackupScheduler {
                settings: backup_settings,
                cluster: settings.cluster.clone(),
                service: service.clone(),
                groups: groups.clone(),
            };
            let backups = groups.panic_guarded("backup scheduler", scheduler.run());
            background_tasks.spawn_on(backups, reader_threads.handle());
        }
        if settings.store.scrub_bytes_per_second > 0 {
            let rate = settings.store.scrub_bytes_per_second;
            let scrub = scrub::run(store.clone(), data_dir.database(), rate, metrics.clone());
            background_tasks
                .spawn_on(groups.panic_guarded("scrub", scrub), reader_threads.handle());
            if settings.placement != Placement::SingleNode {
                let database = data_dir.database();
                let comparison = verify::run(cluster.clone(), digest_registry, database, rate);
                background_tasks.spawn(groups.panic_guarded("replica comparison", comparison));
            }
        }
        let recorder = last_run::record(
            settings.data_dir.clone(),
            clock.clone(),
            store.clone(),
            groups.clone(),
        );
        background_tasks.spawn(groups.panic_guarded("last run recorder", recorder));
        background_tasks
            .spawn(groups.panic_guarded("housekeeping", run_housekeeping(service, system_clock)));
        Ok(Self {
            start_line,
            groups,
            leader_state,
            cluster,
            clock,
            proposer,
            placement,
            dispatch,
            store,
            writer: writer_threads,
            digests,
            urgent_threads,
            frontend_threads,
            reader_threads,
            delivery_threads,
            listeners,
            peers,
            background_tasks,
            telemetry,
            _data_dir: data_dir,
        })
    }

    /// Resolves when storage fails or a background task panics. After that, the node's responses
    /// can no longer be trusted.
    pub async fn failed(&self) -> NodeError {
        NodeError::Failed(self.groups.failed().await)
    }

    /// Shuts down gracefully: transfers leadership, finishes in-flight work, and flushes the state
    /// so that the next start needs no replay.
    pub async fn stop(mut self) -> Result<(), NodeError> {
        self.cluster.set_stopping();
        transfer_all_leadership(&self.cluster, &*self.clock, &self.leader_state).await;
        self.placement.stop().await;
        self.listeners.stop.cancel();
        // Finish pending requests and in-flight attempts. Both need the Raft groups and the peer
        // listener, because the results of the last proposals now come from the new leaders.
        let drained = tokio::time::timeout(DRAIN_TIMEOUT, async {
            self.dispatch.drain().await;
            self.listeners.shut_down().await;
        });
        if drained.await.is_err() {
            tracing::warn!("timed out waiting for in-flight callbacks; they will be redelivered");
        }
        self.peers.shut_down().await;
        self.background_tasks.abort_all();
        self.proposer.shutdown(PROPOSER_STOP_TIMEOUT).await;
        self.groups.stop().await?;
        if let Some(telemetry) = self.telemetry.take() {
            telemetry.stop().await;
        }
        let store = self.store;
        let writer = self.writer;
        let digests = self.digests;
        let threads = [
            self.frontend_threads,
            self.reader_threads,
            self.delivery_threads,
            self.urgent_threads,
        ];
        let stopped = tokio::task::spawn_blocking(move || {
            threads.into_iter().for_each(Threads::stop);
            drop((writer, digests));
            // Stop the store explicitly: some handles to it outlive the node, and a running
            // compaction would delay process exit.
            store.stop();
        });
        stopped.await.expect("thread shutdown panicked");
        Ok(())
    }
}

/// Reads the peer credentials, and fails if the data directory belongs to another cluster. Runs
/// before anything is written to the directory.
async fn check_membership(
    settings: &Settings,
    metrics: &Metrics,
) -> Result<PeerCredentials, NodeError> {
    let Settings { cluster, node_id, peers, placement, data_dir, .. } = settings;
    let credentials = PeerCredentials::read(cluster, *node_id, peers, metrics)?;
    let network = PeerNetwork::new(cluster, NO_NODE, Arc::new(credentials.clone()));
    boomerang_cluster::check_cluster_id(placement, data_dir, *node_id, &network).await?;
    Ok(credentials)
}

fn allocate_files(settings: &Settings, limit: usize) -> Result<FileBudget, InvalidFlag> {
    let demand = file_limits::FileDemand {
        is_clustered: settings.placement != Placement::SingleNode,
        // Most attempts need their own socket, and the pool may hold the same number of idle
        // connections again.
        callbacks: 2 * settings.dispatch.in_flight_max,
        clients: settings.server.tcp.connections,
        client_limit_is_explicit: settings.server.connections_max_is_explicit,
    };
    file_limits::allocate(limit, demand)
}

/// Lowers the concurrency and connection limits to fit the file descriptor budget.
fn apply_file_budget(mut settings: Settings, files: &FileBudget) -> Settings {
    settings.callback.sockets_max = files.callbacks;
    // Leave spare sockets, so that attempts wait in the dispatch queue rather than for a socket.
    let attempts_max = settings.dispatch.in_flight_max.min(files.callbacks - files.callbacks / 4);
    settings.dispatch.in_flight_max = attempts_max;
    settings.callback.total_in_flight_max = attempts_max;
    settings.server.tcp.connections = files.clients;
    settings
}

async fn listen(flag: &'static str, address: SocketAddr) -> Result<TcpListener, NodeError> {
    TcpListener::bind(address).await.map_err(|source| NodeError::Listen { flag, address, source })
}

fn bound_address(listener: &TcpListener, requested: SocketAddr) -> SocketAddr {
    listener.local_addr().unwrap_or(requested)
}

/// Runs `work`, but returns an error as soon as the node fails.
async fn unless_failed<T>(
    groups: &Groups,
    work: impl Future<Output = Result<T, NodeError>>,
) -> Result<T, NodeError> {
    tokio::select! {
        result = work => result,
        reason = groups.failed() => Err(NodeError::Failed(reason)),
    }
}

async fn serve_peers(
    listener: TcpListener,
    service: PeerService,
    other_routes: Routes,
    credentials: PeerCredentials,
    stop: CancellationToken,
) {
    let stopped = stop.clone().cancelled_owned();
    let result = peer_service::serve(listener, service, other_routes, credentials, stopped).await;
    assert!(stop.is_cancelled(), "the peer listener stopped unexpectedly: {result:?}");
}

/// Waits until every hosted group has a leader, and until the groups that this node leads have
/// applied all acknowledged writes. After a restart, the stored state can lag behind the Raft log.
/// If the node served requests before catching up, it might reject clients that are registered.
///
/// A single node fails after [`READY_TIMEOUT`]. A cluster node waits indefinitely for the system
/// shard, and up to [`SHARD_LEADER_TIMEOUT`] for the rest.
async fn wait_until_ready(groups: &Groups, is_single_node: bool) -> Result<(), NodeError> {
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
            if leads && group.raft.ensure_linearizable(ReadPolicy::ReadIndex).await.is_ok() {
                break;
            }
            if !leads && group.has_leader() {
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

/// Describes this node to its peers, with the addresses that it advertises.
fn local_node_info(settings: &Settings, bound: &StartLine, format_known: Format) -> NodeInfo {
    let advertised = |address: SocketAddr| match &settings.advertise_host {
        Some(host) if host.contains(':') => format!("[{host}]:{}", address.port()),
        Some(host) => format!("{host}:{}", address.port()),
        None => address.to_string(),
    };
    NodeInfo {
        node_id: settings.node_id,
        peer: bound.peer.map(advertised).unwrap_or_default(),
        tcp: advertised(bound.tcp),
        http: advertised(bound.http),
        zone: settings.zone.clone(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        format_known,
    }
}

/// Creates the admin client if the cluster has none, and returns whether this node created it.
///
/// The leader of the system shard creates it, and the other nodes wait until it is replicated to
/// them. A password configured later does not replace the first one.
async fn ensure_admin(
    settings: &Settings,
    auth: &Authenticator,
    cluster: &Cluster,
    proposer: &Proposer,
) -> Result<bool, NodeError> {
    let mut bootstrapped = false;
    let assignment_deadline = Instant::now() + ASSIGNMENT_TIMEOUT;
    while !settings.dev_mode && !auth.admin_exists()? {
        let group = cluster.groups().get(GroupId::SYSTEM);
        let has_no_replicas = || {
            cluster.table().borrow().values().all(|row| row.replica_on(cluster.node_id()).is_none())
        };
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

/// Upgrades a new cluster to the newest storage format that all of its nodes support.
async fn upgrade_new_cluster(cluster: Cluster, proposer: Proposer) {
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
    let (upgraded, reason) = match common_format.await {
        Ok(new_format) if new_format <= write_format => return,
        Ok(new_format) => {
            let entry = audit::node_entry(
                "cluster.upgrade",
                "",
                format!("new cluster starts with format {}", new_format.0),
            );
            let administer = Administer {
                action: AdminAction::Upgrade(new_format),
                entry,
                admin_namespace: None,
            };
            let result = proposer
                .submit_and_wait(
                    GroupId::SYSTEM,
                    Proposal::Plain(Request::Administer(Box::new(administer))),
                )
                .await;
            (result.is_ok(), "the upgrade could not be stored")
        }
        Err(_) => (false, "not all nodes responded"),
    };
    if !upgraded {
        tracing::warn!(
            reason,
            "new cluster starts with an older format; run 'boomtool cluster upgrade'"
        );
    }
}

/// Returns false if the admin client already existed.
async fn create_admin(
    settings: &Settings,
    auth: &Authenticator,
    proposer: &Proposer,
) -> Result<bool, NodeError> {
    let password = match &settings.service.admin_password {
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
    let password_hash = auth.hash(password).await.expect("the admin password has a valid length");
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
    let administer =
        Administer { action: AdminAction::PutClient(put), entry, admin_namespace: None };
    let stored = proposer
        .submit_and_wait(
            GroupId::SYSTEM,
            Proposal::Plain(Request::Administer(Box::new(administer))),
        )
        .await;
    stored.map(|reply| reply == Reply::Done).map_err(NodeError::Admin)
}

/// Transfers leadership of every group that has another voter on a healthy node.
async fn transfer_all_leadership(
    cluster: &Cluster,
    clock: &dyn Clock,
    leader_state: &Arc<LeaderState>,
) {
    // A stored status may be a second old, and so miss that a peer has just started or stopped.
    let _ = tokio::time::timeout(STATUS_REFRESH_TIMEOUT, poll_peers_once(cluster, clock)).await;
    // Two passes: a node that is stopping at the same time may have transferred leadership to this
    // node during the first pass.
    for _ in 0..2 {
        let ineligible = &cluster.ineligible_nodes();
        let unhealthy = &cluster.unhealthy_nodes();
        let groups = cluster.groups().all().into_iter();
        let led_groups = groups
            .filter(|group| group.leads(Duration::ZERO).is_some() && group.has_other_voters());
        let transfers = futures::stream::iter(led_groups).for_each_concurrent(CONCURRENT_TRANSFERS_MAX, |group| async move {
            // If no node is eligible, any healthy one will do, even if it passes leadership on.
            let to = group.best_transfer_target(ineligible);
            let Some(to) = to.or_else(|| group.best_transfer_target(unhealthy)) else { return };
            group.log_transfer(to, "shutdown");
            if let Err(error) = transfer_leadership(leader_state, &group, Some(to), unhealthy).await {
                tracing::warn!(shard = %group.id, %error, "leader transfer failed; the shard will briefly have no leader");
            }
        });
        transfers.await;
    }
    // This is normal if the whole cluster is shutting down.
    let groups = cluster.groups().all().into_iter();
    let shards =
        groups.filter(|group| group.leads(Duration::ZERO).is_some() && group.has_other_voters());
    let shards = shards.count();
    if shards > 0 {
        tracing::info!(shards, "no healthy node can take over leadership");
    }
}

fn write_private(path: &std::path::Path, text: &str) -> std::io::Result<()> {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(path)?;
    writeln!(file, "{text}")?;
    file.sync_all()
}

/// Logs if the clock is far from the latest stored timestamp. Such a gap means that the clock or
/// the timestamp is wrong, or that the node was down for a long time.
fn check_clock_against_store(
    store: &Store,
    groups: &Groups,
    now_ms: InstantMs,
) -> Result<(), StoreError> {
    let last_ms = last_run::latest_write_ms(store, groups)?;
    if last_ms > now_ms + TIMESTAMP_AHEAD_MS_MAX {
        let ahead_ms = last_ms - now_ms;
        tracing::error!(
            ahead_ms,
            "the latest stored timestamp is ahead of this machine's clock; tasks created with \
             a delay will fire late by that much until you run 'boomtool cluster repair-clock'"
        );
    } else if last_ms > 0 && now_ms > last_ms + TIMESTAMP_BEHIND_MS_MAX {
        let hours = (now_ms - last_ms) / 3_600_000;
        tracing::warn!(
            hours,
            "the last write is old by this machine's clock; overdue tasks will fire now"
        );
    }
    Ok(())
}

/// Periodically syncs the clock with the wall clock and evicts expired sessions.
async fn run_housekeeping(service: Arc<Service>, clock: Arc<SystemClock>) {
    let mut clock_syncs = tokio::time::interval(CLOCK_SYNC_INTERVAL);
    clock_syncs.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut sweeps = tokio::time::interval(SESSION_SWEEP_INTERVAL);
    let mut had_offset = false;
    let mut was_capped = false;
    loop {
        tokio::select! {
            _ = clock_syncs.tick() => {
                let ahead_us = clock.sync_with_wall();
                service.metrics().clock_offset_seconds.set(ahead_us as f64 / 1e6);
                if (ahead_us != 0) != had_offset {
                    had_offset = ahead_us != 0;
                    tracing::warn!(ahead_us, "wall clock offset appeared or cleared; any offset is slewed gradually");
                }
                let is_capped = clock.is_capped();
                if is_capped && !was_capped {
                    tracing::error!(
                        ahead_us,
                        "the wall clock jumped too far ahead to follow; tasks will fire late until a majority of nodes confirms \
                         the time, or this node restarts (see --accept-clock-jump)"
                    );
                }
                was_capped = is_capped;
            }
            _ = sweeps.tick() => service.sessions().sweep(service.real_ms()),
        }
    }
}

/// Provides readiness and metrics to [`Probes`] once the node has started.
struct Monitor {
    groups: Groups,
    leader_state: Arc<LeaderState>,
    callbacks: Callbacks,
    store: Store,
    writer: Writer,
    disk: watch::Receiver<DiskState>,
    service: Arc<Service>,
    metrics: Arc<Metrics>,
    metrics_names_max: usize,
}

impl Monitor {
    fn not_ready(&self) -> Option<String> {
        health::not_ready(self.service.router().cluster())
    }

    fn refresh_metrics(&self) {
        let metrics = &self.metrics;
        let counts = self.leader_state.counts();
        metrics.ready.set(i64::from(self.not_ready().is_none()));
        let is_low = matches!(*self.disk.borrow(), DiskState::Low(_) | DiskState::Full(_));
        metrics.disk_low.set(i64::from(is_low));
        metrics.wheel_timers.set(to_gauge(counts.timers));
        metrics.wheel_bytes.set(to_gauge(counts.wheel_bytes));
        metrics.attempts_in_flight.set(to_gauge(counts.in_flight));
        metrics.attempts_waiting.set(to_gauge(counts.waiting));
        metrics
            .dead_letters_limit_usage_ratio
            .set(counts.dead_letters_limit_percent as f64 / 100.0);
        metrics
            .dead_letters_retention_usage_ratio
            .set(counts.dead_letters_retention_percent as f64 / 100.0);
        metrics.history_limit_usage_ratio.set(counts.history_limit_percent as f64 / 100.0);
        let destinations = self.callbacks.counts();
        metrics.destinations_down.set(to_gauge(destinations.breakers_open));
        metrics.shards_led.set(to_gauge(counts.led));
        metrics.shards_suspended.set(to_gauge(counts.suspended));
        metrics.shards_paused.set(to_gauge(self.leader_state.paused_shards()));
        metrics.sessions.set(to_gauge(self.service.sessions().count()));
        let (syncs, appends) = self.writer.counts();
        // `fetch_max` keeps the counters monotonic when scrapes overlap.
        metrics.occurrences_missed.inner().fetch_max(counts.missed, Ordering::Relaxed);
        metrics.dead_letters_expired.inner().fetch_max(counts.expired, Ordering::Relaxed);
        metrics.log_syncs.inner().fetch_max(syncs, Ordering::Relaxed);
        metrics.log_appends.inner().fetch_max(appends, Ordering::Relaxed);
        if self.store.latent_corruption().reason().is_some() {
            metrics.store_corrupt.set(1);
        }
        let messages = self.service.router().cluster().network().messages();
        metrics.peer_messages.inner().fetch_max(messages, Ordering::Relaxed);
        metrics.leader_lease_age_seconds.set(self.groups.lease_age().as_secs_f64());
        self.service.refresh_metrics(self.metrics_names_max);
    }
}

//! Starts a node in phases. [`Node::start`] gives their order and the reasons for it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_base::budget::Budgets;
use boomerang_base::clock::{Clock, SystemClock};
use boomerang_base::critical;
use boomerang_base::metrics::{Metrics, to_gauge};
use boomerang_base::threads::{Threads, frontend_blocking_threads};
use boomerang_callback::Callbacks;
use boomerang_callback::broker::client::Clients;
use boomerang_callback::guard::AddressGuard;
use boomerang_cluster::assembly::{Components, NodeCore, NodeDeps};
use boomerang_cluster::rebalance::leaders::{ClusterMigrator, MigrationService};
use boomerang_cluster::rebalance::local::LocalMigrator;
use boomerang_cluster::recover::service::RecoveryService;
use boomerang_cluster::relay::{PeerRelay, RelayService};
use boomerang_cluster::verify::{self, DigestRegistry};
use boomerang_cluster::{
    NodeInfo, NodesService, Placement, PlacementDeps, PlacementHandle, check_cluster_id, lost,
    rebalance,
};
use boomerang_dispatch::dead_letters::AuditSender;
use boomerang_dispatch::disk::{self, DiskGuard};
use boomerang_dispatch::propose::DiskState;
use boomerang_raft::identity::NO_NODE;
use boomerang_raft::peer_credentials::PeerCredentials;
use boomerang_raft::{Groups, PeerNetwork, PeerService, peer_service};
use boomerang_schema::rows::AuditRow;
use boomerang_server::compat::faktory;
use boomerang_server::connection_limiter::ConnectionLimiter;
use boomerang_server::http::{self, HttpSettings};
use boomerang_server::peer::PeerRequestServer;
use boomerang_server::tcp;
use boomerang_server::tls::Tls;
use boomerang_service::auth::authenticator::Authenticator;
use boomerang_service::auth::jwt::JwtVerifier;
use boomerang_service::auth::sessions::{SessionRevoker, Sessions};
use boomerang_service::jobs::JobTracker;
use boomerang_service::jobs::logs::local::Logs;
use boomerang_service::node::Config;
use boomerang_service::quotas::Quotas;
use boomerang_service::{Service, ServiceDeps};
use boomerang_shard::RaiseFence;
use boomerang_store::data_dir::DataDir;
use boomerang_store::writer::{Writer, WriterThreads};
use boomerang_store::{Store, scrub};
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::allowlists::AllowlistLoader;
use crate::internal_addresses::InternalAddresses;
use crate::probes::{Monitor, Probes};
use crate::scheduled_backups::BackupScheduler;
use crate::settings::Settings;
use crate::telemetry::Telemetry;
use crate::{
    ListenerGroup, Node, NodeError, StartLine, bootstrap, file_limits, last_run, process_metrics,
    recovery, virtual_clock,
};

const CLOCK_SYNC_INTERVAL: Duration = Duration::from_secs(1);
const SESSION_SWEEP_INTERVAL: Duration = Duration::from_secs(30);

impl Node {
    pub async fn start(settings: Settings) -> Result<Self, NodeError> {
        let mut host = Host::claim(settings).await?;
        // Bind early, so that a port conflict fails fast. Client requests wait until the end.
        let (ports, start_line) = host.bind().await?;
        // Answer health checks before opening the store, which can take long.
        host.serve_http(ports.http);
        let storage = host.open_storage().await?;
        let (audit, audit_receiver) = mpsc::unbounded_channel();
        let mut core = host.open_groups(&storage, audit).await?;
        // Check the disk before serving peers: a leader may have a large backlog to send to a
        // disk that is already full.
        let disk = host.watch_disk(&storage, &mut core);
        // Serve peers before starting placement, because nodes must communicate to bootstrap a
        // group.
        let peer_services = host.serve_peers(ports.peer, &storage, &core);
        let placement = host.start_placement(&start_line, &core).await?;
        host.fence_off_lost_writes(&core).await?;
        // Dispatch for the shards that this node leads, even if other shards still lack a quorum.
        let internal = InternalAddresses::new(&host.settings, &start_line, &core.cluster);
        let guard = AddressGuard::new(host.settings.callback_allowed.clone(), Arc::new(internal))
            .with_namespace_allowlists(storage.allowlists.lists.clone());
        let (mut components, callbacks) =
            host.start_dispatch(core, &guard, &storage, &disk, &peer_services);
        let migrator = start_migrator(&components, &storage, &peer_services);
        // This waits for the replicas to catch up, so that no request sees stale state.
        let service = host
            .start_service(&mut components, &storage, &disk, &placement, guard, &callbacks)
            .await?;
        peer_services.forwarding.start(service.clone());
        callbacks.set_job_runner(service.task_targets());
        host.report_started(&components, &storage, &disk, &service, callbacks);
        host.serve_clients(ports.tcp, ports.faktory, &components.groups, &service);
        host.start_background_tasks(&mut components, &storage, service, migrator, audit_receiver);
        Ok(Self { start_line, components, placement, storage, host })
    }
}

/// What a node holds on its machine, and what all phases share.
pub(crate) struct Host {
    settings: Settings,
    metrics: Arc<Metrics>,
    budgets: Arc<Budgets>,
    probes: Arc<Probes>,
    system_clock: Arc<SystemClock>,
    pub clock: Arc<dyn Clock>,
    tls: Tls,
    /// `None` on a single node.
    credentials: Option<PeerCredentials>,
    /// Shared by all client listeners.
    connection_limiter: ConnectionLimiter,
    /// HTTP requests other than health checks and metrics wait until this is set.
    http_service: Arc<SetOnce<Arc<Service>>>,
    /// Client listeners: TCP, HTTP and Faktory.
    pub listeners: ListenerGroup,
    /// The peer listener, if any.
    pub peers: ListenerGroup,
    pub runtimes: Runtimes,
    pub telemetry: Option<Telemetry>,
    /// Declared last, so that the directory lock is released last.
    data_dir: DataDir,
}

/// See [`boomerang_base::threads`].
pub(crate) struct Runtimes {
    frontend: Threads,
    readers: Threads,
    delivery: Threads,
    urgent: Threads,
}

impl Runtimes {
    fn start() -> std::io::Result<Self> {
        Ok(Self {
            frontend: Threads::frontend()?,
            readers: Threads::readers()?,
            delivery: Threads::delivery()?,
            urgent: Threads::urgent()?,
        })
    }

    /// Blocks until the threads have exited.
    pub fn stop(self) {
        for threads in [self.frontend, self.readers, self.delivery, self.urgent] {
            threads.stop();
        }
    }
}

struct Ports {
    tcp: TcpListener,
    http: TcpListener,
    peer: Option<TcpListener>,
    faktory: Option<TcpListener>,
}

/// The store, and the state in memory that follows it by observing the Raft groups.
pub(crate) struct Storage {
    pub store: Store,
    writer: Writer,
    _writer_threads: WriterThreads,
    allowlists: Arc<AllowlistLoader>,
    digests: Arc<DigestRegistry>,
    sessions: Arc<Sessions>,
    quotas: Arc<Quotas>,
    jobs: Arc<JobTracker>,
}

impl Drop for Storage {
    /// Releases the snapshots that are kept for digests, which keep the store open.
    fn drop(&mut self) {
        self.digests.stop();
    }
}

/// Peer services that listen before their components exist, and reject requests until then.
struct PeerServices {
    forwarding: PeerRequestServer,
    migrations: MigrationService,
    relays: RelayService,
}

impl Host {
    /// Checks the configuration against this machine, and locks the data directory.
    async fn claim(mut settings: Settings) -> Result<Self, NodeError> {
        let file_limit = file_limits::raise_limit();
        let files = file_limits::fit(&mut settings, file_limit)?;
        let metrics = Arc::new(Metrics::new());
        settings.memory.log();
        metrics.memory_max_bytes.set(to_gauge(settings.memory.bytes));
        let budgets = Arc::new(Budgets::new(settings.memory.bytes));
        let lookups = &budgets.name_lookups;
        lookups.set_capacity(lookups.capacity().min(file_limits::name_lookups_max(file_limit)));
        budgets.record_readers.set_capacity(frontend_blocking_threads());
        process_metrics::init(&metrics, &settings.cluster, settings.node_id);
        let identity = settings.identity();
        DataDir::validate(&settings.data_dir, &identity, settings.known_format)?;
        settings.placement.check_data_dir(&settings.data_dir)?;
        let credentials = match settings.is_clustered() {
            true => Some(Box::pin(check_membership(&settings, &metrics)).await?),
            false => None,
        };
        let data_dir = DataDir::open(&settings.data_dir, &identity, settings.known_format)?;
        if let Some(file) = &settings.test_clock {
            tracing::warn!(file = %file.display(), "using a skewed test clock");
        }
        let system_clock = Arc::new(settings.system_clock());
        if settings.accept_clock_jump {
            system_clock.follow_wall();
        }
        Ok(Self {
            clock: virtual_clock::open_clock(&settings, system_clock.clone())?,
            system_clock,
            telemetry: match &settings.telemetry {
                Some(config) => {
                    Some(Box::pin(Telemetry::start(config, settings.node_id, &metrics)).await?)
                }
                None => None,
            },
            tls: Tls::load(&settings.server.tls, &metrics)?,
            credentials,
            probes: Arc::new(Probes::new(metrics.clone())),
            metrics,
            connection_limiter: ConnectionLimiter::new(
                files.clients,
                budgets.clone(),
                settings.server.proxies.clone(),
            ),
            budgets,
            http_service: Arc::default(),
            listeners: ListenerGroup::default(),
            peers: ListenerGroup::default(),
            runtimes: Runtimes::start().map_err(NodeError::Threads)?,
            data_dir,
            settings,
        })
    }

    async fn bind(&self) -> Result<(Ports, StartLine), NodeError> {
        let settings = &self.settings;
        let Runtimes { frontend, urgent, .. } = &self.runtimes;
        let ports = Ports {
            tcp: listen("--tcp-addr", settings.tcp_addr, frontend).await?,
            http: listen("--http-addr", settings.http_addr, frontend).await?,
            peer: match settings.is_clustered() {
                true => Some(listen("--peer-addr", settings.peer_addr, urgent).await?),
                false => None,
            },
            faktory: match settings.faktory_addr {
                Some(address) => Some(listen("--faktory-addr", address, frontend).await?),
                None => None,
            },
        };
        let address = |listener: &TcpListener| listener.local_addr().expect("the socket is bound");
        let start_line = StartLine {
            node_id: settings.node_id,
            tcp: address(&ports.tcp),
            http: address(&ports.http),
            peer: ports.peer.as_ref().map(address),
            faktory: ports.faktory.as_ref().map(address),
        };
        Ok((ports, start_line))
    }

    fn serve_http(&mut self, listener: TcpListener) {
        let settings = HttpSettings {
            limiter: self.connection_limiter.clone(),
            rest: self.settings.server.rest.clone(),
            write_timeout: self.settings.server.tcp.write_timeout,
        };
        let server = http::serve(
            listener,
            self.probes.clone(),
            self.http_service.clone(),
            settings,
            self.tls.clone(),
            self.listeners.stop.clone(),
        );
        let _entered = self.runtimes.frontend.handle().enter();
        self.listeners.running.push(critical::spawn("HTTP listener", server));
    }

    async fn open_storage(&self) -> Result<Storage, NodeError> {
        let Self { settings, data_dir, metrics, .. } = self;
        let recovery::OpenedStore { store, damaged } = recovery::open(settings, data_dir).await?;
        metrics.store_corrupt.set(damaged.into());
        let (writer, _writer_threads) = Writer::start(store.clone());
        writer.time_syncs(metrics.disk_sync_duration.clone());
        let session_lifetime_ms = settings.server.service.session_lifetime_ms;
        Ok(Storage {
            quotas: Quotas::new(store.clone())?,
            allowlists: Arc::new(AllowlistLoader::new(store.clone())?),
            digests: DigestRegistry::new(store.clone()),
            sessions: Arc::new(Sessions::new(session_lifetime_ms, self.budgets.sessions.clone())),
            jobs: JobTracker::new(),
            store,
            writer,
            _writer_threads,
        })
    }

    async fn open_groups(
        &self,
        storage: &Storage,
        audit: AuditSender,
    ) -> Result<NodeCore, NodeError> {
        self.probes.set_phase("starting the Raft groups");
        let Self { settings, clock, data_dir, .. } = self;
        let network = match &self.credentials {
            Some(credentials) => credentials.network(settings.node_id),
            None => PeerNetwork::single_node(&settings.cluster, settings.node_id),
        };
        network.set_failover_timeout(settings.failover_timeout);
        network.limit_in_flight(self.budgets.replication, usize::from(settings.shards) + 1);
        network.run_urgent_on(self.runtimes.urgent.handle());
        let session_revoker = SessionRevoker {
            sessions: storage.sessions.clone(),
            store: storage.store.clone(),
            keyring: settings.keyring.clone(),
        };
        let mut core = NodeCore::open(NodeDeps {
            cluster: settings.cluster.clone(),
            node_id: settings.node_id,
            shards: settings.shards,
            store: storage.store.clone(),
            writer: storage.writer.clone(),
            staging: data_dir.staging(),
            clock: clock.clone(),
            network: network.clone(),
            log_retention: settings.log_retention,
            dispatch: settings.dispatch.sized_for_disk(data_dir.path()),
            audit,
            metrics: self.metrics.clone(),
            budgets: self.budgets.clone(),
            observers: vec![
                storage.allowlists.clone(),
                storage.digests.clone(),
                Arc::new(session_revoker),
                storage.quotas.clone(),
                storage.jobs.clone(),
            ],
        })
        .await?;
        // Divide the replication budget again whenever the cluster adds shards.
        let mut slot_maps = core.slots.changes();
        let replication_bytes = self.budgets.replication;
        core.spawn_background("replication budget", async move {
            loop {
                let groups = usize::from(slot_maps.borrow_and_update().shards) + 1;
                network.limit_in_flight(replication_bytes, groups);
                if slot_maps.changed().await.is_err() {
                    return;
                }
            }
        });
        let is_clock_trusted = clock.as_held().is_none();
        if is_clock_trusted {
            last_run::check_clock_against_store(&storage.store, &core.groups, clock.now_ms())?;
        }
        core.cluster.set_keyring(settings.keyring.clone());
        Ok(core)
    }

    fn watch_disk(&self, storage: &Storage, core: &mut NodeCore) -> watch::Receiver<DiskState> {
        let mut guard = DiskGuard::new(
            self.data_dir.path(),
            self.settings.store.disk_free_min_bytes,
            self.settings.store.disk_reserve_bytes,
            storage.store.clone(),
        );
        let (sender, state) = watch::channel(guard.check().0);
        disk::publish_state(&core.groups, &state.borrow());
        let monitor = guard.watch(sender, self.metrics.clone(), core.groups.clone());
        core.spawn_background("disk monitor", monitor);
        state
    }

    fn serve_peers(
        &mut self,
        listener: Option<TcpListener>,
        storage: &Storage,
        core: &NodeCore,
    ) -> PeerServices {
        let NodeCore { cluster, groups, outcomes, .. } = core;
        let clock = &self.clock;
        let delivery = self.runtimes.delivery.handle().clone();
        let services = PeerServices {
            forwarding: PeerRequestServer::new(),
            migrations: MigrationService::new(),
            relays: RelayService::new(cluster.clone(), clock.clone(), delivery),
        };
        let Some((listener, credentials)) = listener.zip(self.credentials.clone()) else {
            return services;
        };
        let digests = storage.digests.clone();
        let recovery = RecoveryService::new(
            cluster.clone(),
            clock.clone(),
            self.settings.shards,
            self.data_dir.path().to_owned(),
        );
        let routes = NodesService::new(cluster.clone(), clock.clone(), digests, outcomes.clone())
            .routes()
            .add_service(services.forwarding.server())
            .add_service(services.migrations.server())
            .add_service(services.relays.server())
            .add_service(recovery.server());
        let service = PeerService::new(groups.clone());
        let stop = self.peers.stop.clone();
        let server = groups.panic_guarded("peer listener", async move {
            let stopped = stop.clone().cancelled_owned();
            let result = peer_service::serve(listener, service, routes, credentials, stopped).await;
            assert!(stop.is_cancelled(), "the peer listener stopped unexpectedly: {result:?}");
        });
        self.peers.running.push(self.runtimes.urgent.handle().spawn(server));
        services
    }

    /// Returns when the node hosts its replicas.
    async fn start_placement(
        &self,
        start_line: &StartLine,
        core: &NodeCore,
    ) -> Result<PlacementHandle, NodeError> {
        let settings = &self.settings;
        self.probes.set_phase(match settings.placement {
            Placement::SingleNode => "starting the shards",
            Placement::Static { .. } => "waiting for the other nodes in --peers",
            Placement::Etcd { .. } => "waiting for the placement from etcd",
        });
        let start = boomerang_cluster::start(PlacementDeps {
            placement: settings.placement.clone(),
            slots: core.slots.clone(),
            data_dir: settings.data_dir.clone(),
            local_node: local_node_info(settings, start_line),
            cluster: core.cluster.clone(),
            clock: self.clock.clone(),
        });
        unless_failed(&core.groups, Box::pin(async { Ok(start.await?) })).await
    }

    /// A standalone node may have issued any token up to now, in the writes that it has lost.
    async fn fence_off_lost_writes(&self, core: &NodeCore) -> Result<(), NodeError> {
        if !self.settings.accept_data_loss || self.settings.is_clustered() {
            return Ok(());
        }
        tracing::warn!(
            "accounting for lost writes; remove --accept-data-loss before the next start"
        );
        let raise = async {
            bootstrap::wait_until_ready(&core.groups, true).await?;
            let initial_shards = self.settings.shards;
            let fence = RaiseFence { now_ms: self.clock.now_ms(), initial_shards };
            Ok(core.groups.raise_fences(fence).await?)
        };
        unless_failed(&core.groups, Box::pin(raise)).await
    }

    /// Starts the proposer and dispatch, and relays callbacks in both directions.
    fn start_dispatch(
        &self,
        core: NodeCore,
        guard: &AddressGuard,
        storage: &Storage,
        disk: &watch::Receiver<DiskState>,
        peer_services: &PeerServices,
    ) -> (Components, Callbacks) {
        let Self { settings, runtimes, .. } = self;
        let callbacks = Callbacks::new(
            settings.callback,
            guard.clone(),
            settings.keyring.clone(),
            &self.budgets,
            broker_clients(),
        );
        if settings.is_clustered() {
            peer_services.relays.set_callbacks(callbacks.clone());
            let relay =
                PeerRelay::new(core.cluster.clone(), self.clock.clone(), self.metrics.clone());
            callbacks.set_relay(Arc::new(relay));
        }
        let delivery = runtimes.delivery.handle().clone();
        let components = core.build(disk.clone(), callbacks.clone(), delivery);
        storage.digests.start(components.proposer.clone(), runtimes.readers.handle().clone());
        (components, callbacks)
    }

    async fn start_service(
        &self,
        components: &mut Components,
        storage: &Storage,
        disk: &watch::Receiver<DiskState>,
        placement: &PlacementHandle,
        guard: AddressGuard,
        callbacks: &Callbacks,
    ) -> Result<Arc<Service>, NodeError> {
        let Self { settings, runtimes, .. } = self;
        let Components { groups, cluster, leader_state, proposer, background_tasks, .. } =
            components;
        let Storage { store, .. } = storage;
        let server = &settings.server;
        let readers = runtimes.readers.handle();
        // Open these before waiting for a quorum, so that an error is reported at once.
        let logs =
            Logs::open(self.data_dir.path(), server.service.logs, &self.budgets, disk.clone())?;
        let tokens = server.tokens.clone().map(JwtVerifier::new).transpose()?;
        let authenticator =
            Authenticator::new(store.clone(), readers.clone(), &self.budgets, settings.dev_mode);
        self.probes.set_phase("waiting for the shards to have a quorum and a leader");
        let ready = async {
            lost::wait_for_system_shard(cluster).await;
            bootstrap::wait_until_ready(groups, !settings.is_clustered()).await?;
            bootstrap::ensure_admin(settings, &authenticator, cluster, proposer).await
        };
        let is_new_cluster = unless_failed(groups, ready).await?;
        if is_new_cluster {
            background_tasks
                .spawn(bootstrap::upgrade_new_cluster(cluster.clone(), proposer.clone()));
        } else if store.formats().write_format() < store.formats().supported() {
            tracing::info!(
                "this release supports a newer storage format than the cluster uses; see \
                 'boomtool cluster upgrade --help'"
            );
        }
        let service = Service::new(ServiceDeps {
            config: Config {
                limits: server.limits,
                retry: server.retry,
                history_ms: settings.dispatch.history_ms,
                frame_bytes_max: server.tcp.frame_bytes_max,
                address_guard: Some(guard),
                brokers: broker_clients(),
                testing: settings.testing,
            },
            store: store.clone(),
            low_priority: readers.clone(),
            logs,
            clock: self.clock.clone(),
            proposer: proposer.clone(),
            dispatches: leader_state.clone(),
            destination_tester: callbacks.destination_tester(),
            sessions: storage.sessions.clone(),
            authenticator,
            tokens,
            keyring: settings.keyring.clone(),
            metrics: self.metrics.clone(),
            budgets: self.budgets.clone(),
            quotas: storage.quotas.clone(),
            jobs: storage.jobs.clone(),
            settings: settings.setting_views.clone(),
            cluster: cluster.clone(),
            digests: storage.digests.clone(),
            control: placement.control(),
        });
        service.load_sealing_key().await?;
        Ok(service)
    }

    /// Tells the peers and the health checks that the node has started.
    fn report_started(
        &self,
        Components { cluster, .. }: &Components,
        storage: &Storage,
        disk: &watch::Receiver<DiskState>,
        service: &Arc<Service>,
        callbacks: Callbacks,
    ) {
        cluster.set_started();
        self.probes.set_started(Monitor {
            cluster: cluster.clone(),
            callbacks,
            store: storage.store.clone(),
            writer: storage.writer.clone(),
            disk: disk.clone(),
            service: service.clone(),
            metrics_names_max: self.settings.server.service.metrics_names_max,
        });
    }

    fn serve_clients(
        &mut self,
        tcp: TcpListener,
        faktory: Option<TcpListener>,
        groups: &Groups,
        service: &Arc<Service>,
    ) {
        assert!(
            self.http_service.set(service.clone()).is_ok(),
            "the HTTP service is only set here"
        );
        let Self { settings, connection_limiter, tls, runtimes, listeners, .. } = self;
        let frontend = runtimes.frontend.handle();
        let server = tcp::serve(
            tcp,
            connection_limiter.clone(),
            service.clone(),
            settings.server.tcp,
            tls.clone(),
            listeners.stop.clone(),
        );
        listeners.running.push(frontend.spawn(groups.panic_guarded("client listener", server)));
        let Some(listener) = faktory else { return };
        let server = faktory::serve(
            listener,
            connection_limiter.clone(),
            service.clone(),
            settings.faktory.clone(),
            settings.server.tcp,
            tls.clone(),
            listeners.stop.clone(),
        );
        listeners.running.push(frontend.spawn(groups.panic_guarded("Faktory listener", server)));
    }

    fn start_background_tasks(
        &self,
        Components { groups, cluster, background_tasks: tasks, .. }: &mut Components,
        Storage { store, digests, .. }: &Storage,
        service: Arc<Service>,
        migrator: ClusterMigrator,
        audit_receiver: mpsc::UnboundedReceiver<AuditRow>,
    ) {
        let Self { settings, data_dir, .. } = self;
        let readers = self.runtimes.readers.handle();
        tasks.spawn(groups.panic_guarded("slot migration", rebalance::run(migrator)));
        for task in service.background_tasks(settings.server.service.audit, audit_receiver) {
            tasks.spawn(task);
        }
        let budget_monitor = service.monitor_budgets(settings.server.service.metrics_names_max);
        tasks.spawn(groups.panic_guarded("budget monitor", budget_monitor));
        let load_monitor = service.monitor_load(settings.server.service.metrics_names_max);
        tasks.spawn(groups.panic_guarded("load monitor", load_monitor));
        if let Some(backups) = settings.backups.clone() {
            let scheduler = BackupScheduler {
                settings: backups,
                cluster: settings.cluster.clone(),
                service: service.clone(),
                groups: groups.clone(),
            };
            tasks.spawn_on(groups.panic_guarded("backup scheduler", scheduler.run()), readers);
        }
        let rate = settings.store.scrub_bytes_per_second;
        if rate > 0 {
            let scrub = scrub::run(store.clone(), data_dir.database(), rate, self.metrics.clone());
            tasks.spawn_on(groups.panic_guarded("scrub", scrub), readers);
        }
        if rate > 0 && settings.is_clustered() {
            let comparison =
                verify::run(cluster.clone(), digests.clone(), data_dir.database(), rate);
            tasks.spawn(groups.panic_guarded("replica comparison", comparison));
        }
        let dir = settings.data_dir.clone();
        let recorder = last_run::record(dir, self.clock.clone(), store.clone(), groups.clone());
        tasks.spawn(groups.panic_guarded("last run recorder", recorder));
        let housekeeping = run_housekeeping(service, self.system_clock.clone());
        tasks.spawn(groups.panic_guarded("housekeeping", housekeeping));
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
    check_cluster_id(placement, data_dir, *node_id, &credentials.network(NO_NODE)).await?;
    Ok(credentials)
}

fn start_migrator(
    components: &Components,
    storage: &Storage,
    peer_services: &PeerServices,
) -> ClusterMigrator {
    let local = LocalMigrator {
        groups: components.groups.clone(),
        store: storage.store.clone(),
        leader_state: components.leader_state.clone(),
        proposer: components.proposer.clone(),
    };
    let migrator = ClusterMigrator::new(Arc::new(local), components.cluster.clone());
    peer_services.migrations.set_migrator(migrator.clone());
    migrator
}

/// Binds a listener for use on `threads`.
async fn listen(
    flag: &'static str,
    address: SocketAddr,
    threads: &Threads,
) -> Result<TcpListener, NodeError> {
    let listener = TcpListener::bind(address).await.and_then(|bound| threads.adopt_listener(bound));
    listener.map_err(|source| NodeError::Listen { flag, address, source })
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

/// Describes this node to its peers, with the addresses that it advertises.
fn local_node_info(settings: &Settings, bound: &StartLine) -> NodeInfo {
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
        format_known: settings.known_format,
    }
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

#[cfg(feature = "brokers")]
fn broker_clients() -> Option<Arc<dyn Clients>> {
    Some(Arc::new(boomerang_broker::BrokerClients))
}

#[cfg(not(feature = "brokers"))]
fn broker_clients() -> Option<Arc<dyn Clients>> {
    None
}

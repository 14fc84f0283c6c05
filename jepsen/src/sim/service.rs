//! The service layer of a simulated node: all operations and leader routing, but no listeners.

use std::path::Path;
use std::sync::Arc;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::Callbacks;
use boomerang_cluster::PlacementControl;
use boomerang_cluster::assembly::Components;
use boomerang_cluster::verify::DigestRegistry;
use boomerang_dispatch::propose::DiskState;
use boomerang_raft::Observer;
use boomerang_server::peer::PeerRequestServer;
use boomerang_service::auth::authenticator::Authenticator;
use boomerang_service::auth::sessions::Sessions;
use boomerang_service::jobs::JobTracker;
use boomerang_service::jobs::logs::LogSettings;
use boomerang_service::jobs::logs::local::Logs;
use boomerang_service::node::Config;
use boomerang_service::quotas::Quotas;
use boomerang_service::{Service, ServiceDeps};
use boomerang_store::Store;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The service dependencies that must exist before the node's Raft groups start.
pub struct ServiceBuilder {
    pub forwarding: PeerRequestServer,
    store: Store,
    quotas: Arc<Quotas>,
    job_tracker: Arc<JobTracker>,
}

impl ServiceBuilder {
    pub fn new(store: Store) -> Self {
        let quotas = Quotas::new(store.clone()).expect("in-memory store cannot fail");
        Self { forwarding: PeerRequestServer::new(), store, quotas, job_tracker: JobTracker::new() }
    }

    pub fn observers(&self) -> Vec<Arc<dyn Observer>> {
        vec![self.quotas.clone(), self.job_tracker.clone()]
    }

    /// Builds the service and starts handling requests, including those forwarded by other nodes.
    pub fn start(
        self,
        components: &Components,
        clock: Arc<dyn Clock>,
        callbacks: &Callbacks,
        history_ms: u64,
    ) -> Arc<Service> {
        let Self { forwarding, store, quotas, job_tracker } = self;
        let logs = Logs::open(
            Path::new("unused-dir"),
            LogSettings::default(),
            &components.budgets,
            watch::channel(DiskState::Normal).1,
        );
        let service = Service::new(ServiceDeps {
            config: Config::with_history(history_ms),
            low_priority: Handle::current(),
            logs: logs.expect("a missing log directory opens as empty"),
            clock,
            proposer: components.proposer.clone(),
            dispatches: components.leader_state.clone(),
            destination_tester: callbacks.destination_tester(),
            // Unused: simulated clients do not log in.
            sessions: Arc::new(Sessions::new(60_000, components.budgets.sessions.clone())),
            authenticator: Authenticator::new(
                store.clone(),
                Handle::current(),
                &components.budgets,
                false,
            ),
            tokens: None,
            keyring: Arc::default(),
            metrics: Arc::new(Metrics::new()),
            budgets: components.budgets.clone(),
            quotas,
            jobs: job_tracker,
            settings: Arc::new([]),
            cluster: components.cluster.clone(),
            digests: DigestRegistry::new(store.clone()),
            control: PlacementControl::SingleNode,
            store,
        });
        forwarding.start(service.clone());
        callbacks.set_job_runner(service.task_targets());
        service
    }
}

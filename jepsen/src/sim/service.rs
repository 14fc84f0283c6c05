//! The `service` layer of a simulated node, without listeners: all operations, and routing to the leader.

use std::path::Path;
use std::sync::Arc;

use boomerang_base::clock::Clock;
use boomerang_base::metrics::Metrics;
use boomerang_callback::Callbacks;
use boomerang_cluster::Control;
use boomerang_cluster::assembly::Components;
use boomerang_cluster::verify::Marks;
use boomerang_dispatch::propose::DiskState;
use boomerang_raft::Observer;
use boomerang_server::peer::Forwarding;
use boomerang_service::auth::authenticator::Authenticator;
use boomerang_service::auth::sessions::Sessions;
use boomerang_service::jobs::JobTracker;
use boomerang_service::jobs::logs::LogSettings;
use boomerang_service::jobs::logs::local::Logs;
use boomerang_service::node::Config;
use boomerang_service::node::read_pool::ReadPool;
use boomerang_service::quotas::Quotas;
use boomerang_service::{Service, ServiceParts};
use boomerang_store::Store;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The parts of a service that have to be there before the node's groups.
pub struct Serving {
    pub forwarding: Forwarding,
    store: Store,
    quotas: Arc<Quotas>,
    work: Arc<JobTracker>,
}

impl Serving {
    pub fn new(store: Store) -> Self {
        let quotas = Quotas::new(store.clone()).expect("memory does not fail");
        Self { forwarding: Forwarding::new(), store, quotas, work: JobTracker::new() }
    }

    pub fn observers(&self) -> Vec<Arc<dyn Observer>> {
        vec![self.quotas.clone(), self.work.clone()]
    }

    /// From here on requests are answered, also those of other nodes.
    pub fn begin(
        self,
        rooms: &Components,
        clock: Arc<dyn Clock>,
        callbacks: &Callbacks,
        history_ms: u64,
    ) -> Arc<Service> {
        let Self { forwarding, store, quotas, work } = self;
        let logs = Logs::open(Path::new("no-folder"), LogSettings::default(), watch::channel(DiskState::Fine).1);
        let service = Service::new(ServiceParts {
            config: Config::with_history(history_ms),
            readers: ReadPool::new(Handle::current(), 1),
            logs: logs.expect("a folder that is not there is empty"),
            clock,
            proposer: rooms.proposer.clone(),
            dispatches: rooms.ledger.clone(),
            // Nobody logs in.
            sessions: Arc::new(Sessions::new(60_000, 1_000)),
            authenticator: Authenticator::new(store.clone(), Handle::current(), false),
            tokens: None,
            keyring: Arc::default(),
            metrics: Arc::new(Metrics::new()),
            quotas,
            jobs: work,
            alerts: Arc::default(),
            settings: Arc::new([]),
            cluster: rooms.cluster.clone(),
            digests: Marks::new(store.clone()),
            control: Control::Alone,
            store,
        });
        forwarding.begin(service.clone());
        callbacks.set_queues(service.task_targets());
        service
    }
}

//! The room `server` of a simulated node, without listeners: every operation, and the way to whoever leads.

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
use boomerang_service::Service;
use boomerang_service::auth::authenticator::Auth;
use boomerang_service::auth::sessions::Sessions;
use boomerang_service::jobs::Work;
use boomerang_service::jobs::logs::LogSettings;
use boomerang_service::jobs::logs::local::Logs;
use boomerang_service::node::read_pool::ReadPool;
use boomerang_service::node::router::Router;
use boomerang_service::quotas::Quotas;
use boomerang_service::targets::TaskJobs;
use boomerang_store::Store;
use boomerang_task::Retry;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// The parts of a service that have to be there before the node's groups.
pub struct Serving {
    pub forwarding: Forwarding,
    store: Store,
    quotas: Arc<Quotas>,
    work: Arc<Work>,
}

impl Serving {
    pub fn new(store: Store) -> Self {
        let quotas = Quotas::new(store.clone()).expect("memory does not fail");
        Self { forwarding: Forwarding::new(), store, quotas, work: Work::new() }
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
        let service = Arc::new(Service {
            readers: ReadPool::new(Handle::current(), 1),
            logs: logs.expect("a folder that is not there is empty"),
            clock,
            proposer: rooms.proposer.clone(),
            dispatches: rooms.ledger.clone(),
            history_ms,
            // Nobody logs in.
            sessions: Arc::new(Sessions::new(60_000, 1_000)),
            router: Router::new(rooms.cluster.clone(), rooms.proposer.slots().clone()),
            auth: Auth::new(store.clone(), Handle::current(), false),
            tokens: None,
            keyring: Arc::default(),
            audit_buffer: Default::default(),
            throttle: Default::default(),
            metrics: Arc::new(Metrics::new()),
            limits: Default::default(),
            callback_retry: Retry::CALLBACK,
            quotas,
            work,
            notices: Arc::default(),
            bulk_news: Default::default(),
            frame_bytes_max: boomerang_wire::FRAME_BYTES_MAX,
            settings: Arc::new([]),
            cluster: rooms.cluster.clone(),
            digests: Marks::new(store.clone()),
            control: Control::Alone,
            store,
        });
        forwarding.begin(service.clone());
        callbacks.set_queues(TaskJobs::new(service.clone()));
        service
    }
}

//! The room `server` of a simulated node, without listeners: every operation, and the way to whoever leads.

use std::path::Path;
use std::sync::Arc;

use boomerang::callback::Callbacks;
use boomerang::clock::Clock;
use boomerang::metrics::Metrics;
use boomerang::node::assembly::Rooms;
use boomerang::placement::Control;
use boomerang::placement::verify::Marks;
use boomerang::propose::DiskState;
use boomerang::raft::Observer;
use boomerang::server::Service;
use boomerang::server::access::auth::Auth;
use boomerang::server::access::sessions::Sessions;
use boomerang::server::logs::LogSettings;
use boomerang::server::logs::local::Logs;
use boomerang::server::peer::Forwarding;
use boomerang::server::quotas::Quotas;
use boomerang::server::readers::Readers;
use boomerang::server::routing::Router;
use boomerang::server::task_jobs::TaskJobs;
use boomerang::server::work::Work;
use boomerang::store::Store;
use boomerang::task::Retry;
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
    pub fn begin(self, rooms: &Rooms, clock: Arc<dyn Clock>, callbacks: &Callbacks, history_ms: u64) -> Arc<Service> {
        let Self { forwarding, store, quotas, work } = self;
        let logs = Logs::open(Path::new("no-folder"), LogSettings::default(), watch::channel(DiskState::Fine).1);
        let service = Arc::new(Service {
            readers: Readers::new(Handle::current(), 1),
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
            sightings: Default::default(),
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

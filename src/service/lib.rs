//! Request handling, independent of the transport: authorization, validation and routing, followed
//! by a read of the local store or a Raft proposal. This crate never writes to the store.
//!
//! A transport passes a request to [`api`], which authorizes it. [`routing`] takes it to its shard's
//! leader, where it may arrive through [`peer`]. The table in [`handlers`] names the function that
//! handles it, and says how that function is run.
//!
//! # Layers
//!
//! A module uses only its own layer and those below it. `tests/workspace.rs` enforces this table.
//!
//! ```text
//!   entry points:    api, peer, flags
//!   handler table:   handlers, call
//!   across features: advance, bulk, cancel_targets, dead_letters, events, metrics, schedules,
//!                    search, targets
//!   features:        admin, backup, feed, workflows
//!   scheduling:      tasks
//!   queues:          jobs
//!   handler state:   Service
//!   components:      audit, failure_groups, grants, login, quotas, references, spans
//!   routing:         routing, system_replica
//!   this node:       node
//!   foundation:      auth, common, labels, problem, response, scan
//! ```
//!
//! [`Service`] owns the state of every feature, so only the layers above it may take it. Code that
//! needs only the replicated state takes the [`Node`]. Routing runs handlers through the
//! [`Executor`](node::executor::Executor) that the `Node` is given.

pub mod admin;
pub mod advance;
pub mod api;
pub mod audit;
pub mod auth;
mod backup;
mod bulk;
mod call;
pub mod cancel_targets;
mod common;
mod dead_letters;
mod events;
mod failure_groups;
mod feed;
pub mod flags;
mod grants;
mod handlers;
pub mod jobs;
mod labels;
pub mod login;
mod metrics;
pub mod node;
pub mod peer;
pub mod problem;
pub mod quotas;
mod references;
mod response;
pub mod routing;
mod scan;
mod schedules;
mod search;
mod spans;
mod system_replica;
mod targets;
mod tasks;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod workflows;

use std::sync::{Arc, Weak};

use boomerang_base::budget::Budgets;
use boomerang_base::clock::Clock;
use boomerang_base::flags::SettingView;
use boomerang_base::metrics::Metrics;
use boomerang_callback::DestinationTester;
use boomerang_callback::JobRunner;
use boomerang_cluster::verify::DigestRegistry;
use boomerang_cluster::{Cluster, PlacementControl};
use boomerang_core::{InstantMs, NamespaceId, Partition, Permission, QueueName, QueueSettings};
use boomerang_dispatch::propose::{DispatchTracker, Proposer};
use boomerang_schema::rows::AuditRow;
use boomerang_schema::sealing::Keyring;
pub use boomerang_shard::jobs::DISCARD_LABEL;
use boomerang_store::Store;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{BackupRequest, BackupResponse, GetJobRequest, Job};
use boomerang_wire::responses::ResponseMessage;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::admin::alarms::Alarm;
use crate::admin::sealing_key::SealingKeyError;
use crate::admin::{erasure, sealing_key};
use crate::audit::{AuditLimits, AuditService};
use crate::auth::authenticator::Authenticator;
use crate::auth::directory::Directory;
use crate::auth::jwt::JwtVerifier;
use crate::auth::sessions::{Session, Sessions};
use crate::auth::throttle::Throttle;
use crate::backup::BackupService;
use crate::grants::GrantService;
use crate::jobs::JobTracker;
use crate::jobs::logs::local::Logs;
use crate::login::LoginService;
use crate::metrics::Surveyor;
use crate::node::router::Router;
use crate::node::{Config, Node};
use crate::problem::Problem;
use crate::quotas::Quotas;
use crate::workflows::cache::DefinitionCache;

#[cfg(test)]
use boomerang_rocksdb_build as _;

/// The arguments of [`Service::new`]. The caller must register these as Raft observers: `quotas`,
/// `jobs` and an [`auth::sessions::SessionRevoker`] built from `sessions` and `keyring`.
pub struct ServiceDeps {
    pub config: Config,
    pub settings: Arc<[SettingView]>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<Metrics>,
    pub budgets: Arc<Budgets>,
    pub store: Store,
    /// A runtime whose blocking threads have a low priority.
    pub low_priority: Handle,
    pub proposer: Proposer,
    pub dispatches: Arc<dyn DispatchTracker>,
    pub destination_tester: DestinationTester,
    pub cluster: Cluster,
    pub control: PlacementControl,
    pub digests: Arc<DigestRegistry>,
    pub authenticator: Authenticator,
    pub tokens: Option<JwtVerifier>,
    pub sessions: Arc<Sessions>,
    pub keyring: Arc<Keyring>,
    pub quotas: Arc<Quotas>,
    pub jobs: Arc<JobTracker>,
    pub logs: Logs,
}

/// The state that request handlers share. Transports pass it to [`api`].
pub struct Service {
    node: Arc<Node>,
    login: Arc<LoginService>,
    quotas: Arc<Quotas>,
    tracker: Arc<JobTracker>,
    logs: Logs,
    definition_cache: DefinitionCache,
    /// Signalled when this node has started, advanced, stopped or deleted a bulk change.
    bulk_changed: watch::Sender<()>,
    erasure_obstacles: erasure::Obstacles,
    backup: BackupService,
    control: PlacementControl,
    /// Digests of this node's replicas.
    digests: Arc<DigestRegistry>,
    /// The effective settings, for display.
    settings: Arc<[SettingView]>,
    surveyor: Arc<Surveyor>,
    grants: Arc<GrantService>,
    destination_tester: DestinationTester,
}

impl Service {
    pub fn new(deps: ServiceDeps) -> Arc<Self> {
        metrics::requests::define(&deps.metrics);
        deps.metrics.events.set_capacity(deps.budgets.events);
        Arc::new_cyclic(|this: &Weak<Self>| {
            let node = Arc::new(Node {
                directory: Directory::new(deps.store.clone()),
                router: Router::new(deps.cluster.clone(), deps.proposer.slots().clone()),
                leader_index: Default::default(),
                running_requests: Default::default(),
                executor: this.clone(),
                config: deps.config,
                virtual_time: deps.clock.as_virtual().map(|_| Default::default()),
                clock: deps.clock,
                metrics: deps.metrics,
                budgets: deps.budgets,
                store: deps.store,
                low_priority: deps.low_priority,
                throttle: Throttle::default(),
                keyring: deps.keyring,
                proposer: deps.proposer,
                dispatches: deps.dispatches,
                cluster: deps.cluster,
            });
            let audit = Arc::new(AuditService {
                node: node.clone(),
                sessions: deps.sessions.clone(),
                buffer: Default::default(),
            });
            let login = Arc::new(LoginService {
                node: node.clone(),
                authenticator: deps.authenticator,
                sessions: deps.sessions,
                tokens: deps.tokens,
                audit: audit.clone(),
            });
            Self {
                login,
                quotas: deps.quotas,
                tracker: deps.jobs,
                logs: deps.logs,
                definition_cache: DefinitionCache::new(node.budgets.definitions),
                bulk_changed: watch::Sender::default(),
                erasure_obstacles: Default::default(),
                backup: BackupService::new(node.clone(), audit),
                control: deps.control,
                digests: deps.digests,
                settings: deps.settings,
                surveyor: Arc::default(),
                grants: Arc::new(GrantService::new(node.clone())),
                destination_tester: deps.destination_tester,
                node,
            }
        })
    }

    /// Loads the key that encrypts stored secrets. Call before serving requests.
    pub async fn load_sealing_key(&self) -> Result<(), SealingKeyError> {
        sealing_key::init(&self.node).await
    }

    /// Returns the component that delivers tasks whose target is a queue or a workflow.
    pub fn task_targets(self: &Arc<Self>) -> Arc<dyn JobRunner> {
        Arc::new(targets::TaskTargets { service: self.clone() })
    }

    /// Returns the background loops, which the caller must run until shutdown. `removals` carries
    /// the audit entries of automatic deletions.
    pub fn background_tasks(
        self: &Arc<Self>,
        limits: AuditLimits,
        mut removals: mpsc::UnboundedReceiver<AuditRow>,
    ) -> Vec<BoxFuture<'static, ()>> {
        let audit = self.login.audit.clone();
        let audit_removals = async move {
            while let Some(entry) = removals.recv().await {
                audit::record(&audit, entry).await;
            }
        };
        let groups = self.node.cluster.groups();
        vec![
            groups.panic_guarded("job log rotation", jobs::logs::local::rotate(self.clone())),
            groups.panic_guarded("sealing key rotation", sealing_key::run(self.node.clone())),
            groups.panic_guarded("queue maintenance", jobs::maintenance::run(self.clone())),
            groups.panic_guarded(
                "quota monitor",
                quotas::monitor::run(self.node.clone(), self.quotas.clone()),
            ),
            groups.panic_guarded("bulk runner", bulk::runner::run(self.clone())),
            groups.panic_guarded("erasure runner", erasure::runner::run(self.clone())),
            groups.panic_guarded("disk cleanup", erasure::cleanup::run(self.clone())),
            groups.panic_guarded("destination grants", self.grants.clone().run()),
            groups.panic_guarded("node liveness", admin::liveness::run(self.node.clone())),
            groups.panic_guarded("audit reporting", audit::run(self.login.audit.clone(), limits)),
            groups.panic_guarded("removal auditing", audit_removals),
        ]
    }

    /// Handles a request without a transport, for the simulated cluster in `jepsen`.
    pub fn respond(
        self: Arc<Self>,
        session: Arc<Session>,
        request: Payload,
    ) -> BoxFuture<'static, Option<Payload>> {
        // Box the future. Otherwise the caller's crate would compile all request handlers a second
        // time.
        async move {
            let (respond, response) = oneshot::channel();
            let disconnected = CancellationToken::new();
            let _cancel_on_drop = disconnected.drop_guard_ref();
            let respond = move |payload: Box<Payload>| drop(respond.send(*payload));
            if let Some(turn) = api::handle(&self, session, request, &disconnected, respond) {
                turn.await;
            }
            response.await.ok()
        }
        .boxed()
    }

    /// Executes one step of a backup on behalf of the node itself. A failure is reported in the
    /// response's status.
    pub async fn backup_step(self: &Arc<Self>, request: BackupRequest) -> BackupResponse {
        self.backup.step(None, request).await.unwrap_or_else(BackupResponse::rejecting)
    }

    /// Whether the session's namespace has been erased.
    pub fn is_erased(&self, session: &Session) -> bool {
        self.node.check_not_erased(&session.caller).is_err()
    }

    /// The `origin` that a backup of this cluster gets.
    pub fn backup_origin(&self) -> String {
        backup::origin_of(&self.node)
    }

    pub fn now_ms(&self) -> InstantMs {
        self.node.clock.now_ms()
    }

    /// The time by which credentials and sessions expire. See [`Clock::real_ms`].
    pub fn real_ms(&self) -> InstantMs {
        self.node.clock.real_ms()
    }

    pub fn frame_bytes_max(&self) -> usize {
        self.node.config.frame_bytes_max
    }

    pub fn budgets(&self) -> &Arc<Budgets> {
        &self.node.budgets
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.node.metrics
    }

    pub fn router(&self) -> &Router {
        &self.node.router
    }

    /// Like [`Router::slot_leaders`], with one slot for each partition of the queue. Empty if this
    /// node does not know the queue yet.
    pub fn partition_leaders(
        &self,
        namespace: NamespaceId,
        queue: &QueueName,
    ) -> Vec<(Option<String>, u16)> {
        let settings = jobs::queues::settings(&self.node, namespace, queue).ok().flatten();
        let slots = self.node.slots();
        let groups = (0..settings.map_or(0, |settings| settings.partitions))
            .map(|number| (slots.group_of(Partition::new(namespace, queue, number).slot), 1));
        self.node.router.with_addresses(groups)
    }

    pub fn directory(&self) -> &Directory {
        &self.node.directory
    }

    pub fn login(&self) -> &LoginService {
        &self.login
    }

    /// Fails if the session's namespace is suspended for it.
    pub fn check_suspension(&self, session: &Session) -> Result<(), Problem> {
        self.node.check_suspension(&session.caller)
    }

    pub fn sessions(&self) -> &Sessions {
        &self.login.sessions
    }

    /// Reads the store for [`Service::refresh_metrics`], unless that was done in the last few
    /// seconds. Returns within about a second, even if the disk hangs.
    pub fn survey_store(&self) -> BoxFuture<'static, ()> {
        self.surveyor.clone().survey_if_due(self.node.clone(), self.quotas.clone()).boxed()
    }

    /// Sets the gauges of stored data and of the cluster, from memory. At most `names_max`
    /// namespaces and as many queues get their own series.
    pub fn refresh_metrics(&self, names_max: usize) {
        metrics::refresh(self, &self.surveyor, names_max);
    }

    /// Returns the loop that reports the budgets' metrics and alarms.
    pub fn monitor_budgets(&self, names_max: usize) -> BoxFuture<'static, ()> {
        metrics::budgets::run(self.node.clone(), names_max).boxed()
    }

    /// Returns the loop that reports the load of each namespace.
    pub fn monitor_load(&self, names_max: usize) -> BoxFuture<'static, ()> {
        metrics::load::run(self.node.clone(), names_max).boxed()
    }

    /// Reads a queue's settings from the local replica.
    pub fn queue_settings(
        &self,
        namespace: NamespaceId,
        name: &QueueName,
    ) -> Result<Option<QueueSettings>, Problem> {
        jobs::queues::settings(&self.node, namespace, name)
    }

    /// The alarms that the caller is permitted to see, critical ones first.
    pub async fn alarms(self: &Arc<Self>, session: &Arc<Session>) -> Result<Vec<Alarm>, Problem> {
        admin::alarms::list(self, session).await
    }

    /// Reads a job from its shard's leader, on behalf of a worker. Requires only
    /// [`Permission::Work`]. Workers cannot send the request through [`api::call`], because that
    /// requires [`Permission::Read`], which they lack.
    pub async fn get_job_for_worker(
        self: &Arc<Self>,
        session: &Arc<Session>,
        request: GetJobRequest,
    ) -> Result<Job, Problem> {
        session.caller.check(Permission::Work)?;
        jobs::read::get(&self.node, session, request).await
    }
}

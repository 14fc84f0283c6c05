//! Request handling, independent of the transport: authorization, validation and routing, followed
//! by a read of the local store or a Raft proposal. This crate never writes to the store.
//!
//! Each module depends only on those listed before it:
//!
//! 1. [`problem`] (errors) and [`scan`] (index scans across shards)
//! 2. [`auth`]: credentials, sessions and permissions
//! 3. [`operation`]: the traits for request handlers and the request dispatcher
//! 4. [`node`]: access to replicated state
//! 5. [`routing`]: gets a request to the leader; then [`references`]: checks callback targets
//! 6. The features: [`audit`], [`login`], [`quotas`], [`jobs`], [`workflows`], [`targets`],
//!    [`feed`], [`admin`], [`tasks`], [`schedules`], [`dead_letters`], [`events`], [`bulk`],
//!    [`backup`], [`grants`], [`metrics`]
//! 7. The entry points ([`Service`], its request dispatcher [`api`], and [`peer`]), their tracing
//!    ([`spans`]), the virtual clock's [`advance`] and the settings ([`flags`])
//!
//! A handler receives [`Node`]. If it needs more state, it receives its feature's component
//! instead, such as [`JobService`].

pub mod admin;
pub mod advance;
pub mod api;
pub mod audit;
pub mod auth;
mod backup;
mod bulk;
mod common;
mod dead_letters;
mod events;
mod feed;
pub mod flags;
mod grants;
pub mod jobs;
pub mod login;
mod metrics;
pub mod node;
mod operation;
pub mod peer;
pub mod problem;
pub mod quotas;
mod references;
pub mod routing;
mod scan;
mod schedules;
mod spans;
mod targets;
mod tasks;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod workflows;

use std::sync::{Arc, Weak};

use boomerang_base::clock::Clock;
use boomerang_base::flags::SettingView;
use boomerang_base::metrics::Metrics;
use boomerang_callback::JobRunner;
use boomerang_cluster::verify::DigestRegistry;
use boomerang_cluster::{Cluster, PlacementControl};
use boomerang_core::{InstantMs, NamespaceId, Permission, QueueName, QueueSettings};
use boomerang_dispatch::propose::{DispatchTracker, Proposer};
#[cfg(test)]
use boomerang_rocksdb_build as _;
use boomerang_schema::rows::AuditRow;
use boomerang_schema::sealing::Keyring;
use boomerang_store::Store;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{BackupRequest, BackupResponse, GetJobRequest, Job};
use boomerang_wire::responses::ResponseMessage;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::admin::AdminService;
use crate::admin::alarms::Alarm;
use crate::admin::sealing_key::{self, SealingKeyError};
use crate::audit::{AuditLimits, AuditService};
use crate::auth::authenticator::Authenticator;
use crate::auth::directory::Directory;
use crate::auth::jwt::JwtVerifier;
use crate::auth::sessions::{Session, Sessions};
use crate::backup::BackupService;
use crate::bulk::BulkService;
use crate::grants::GrantService;
use crate::jobs::logs::local::Logs;
use crate::jobs::{JobService, JobTracker};
use crate::login::LoginService;
use crate::metrics::Surveyor;
use crate::node::read_pool::ReadPool;
use crate::node::router::Router;
use crate::node::{Config, Node};
use crate::problem::Problem;
use crate::quotas::Quotas;
use crate::tasks::TaskService;
use crate::workflows::WorkflowService;

/// The arguments of [`Service::new`]. The caller must register these as Raft observers: `quotas`,
/// `jobs` and an [`auth::sessions::SessionRevoker`] built from `sessions` and `keyring`.
pub struct ServiceDeps {
    pub config: Config,
    pub settings: Arc<[SettingView]>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<Metrics>,
    pub store: Store,
    pub readers: ReadPool,
    pub proposer: Proposer,
    pub dispatches: Arc<dyn DispatchTracker>,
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

/// Owns all components of the service. Transports pass it to [`api`], and each handler receives
/// only the component that it needs.
pub struct Service {
    node: Arc<Node>,
    login: Arc<LoginService>,
    tasks: Arc<TaskService>,
    jobs: Arc<JobService>,
    workflows: Arc<WorkflowService>,
    bulk: Arc<BulkService>,
    backup: Arc<BackupService>,
    admin: Arc<AdminService>,
    surveyor: Arc<Surveyor>,
    grants: Arc<GrantService>,
}

/// Selects the component that an [`operation::Operation`] needs.
trait Provides<C> {
    fn component(&self) -> &Arc<C>;
}

macro_rules! provides {
    ($($component:ty => $($field:ident).+;)*) => {$(
        impl Provides<$component> for Service {
            fn component(&self) -> &Arc<$component> {
                &self.$($field).+
            }
        }
    )*};
}

provides! {
    Node => node;
    TaskService => tasks;
    JobService => jobs;
    WorkflowService => workflows;
    BulkService => bulk;
    BackupService => backup;
    AuditService => login.audit;
    AdminService => admin;
}

impl Service {
    pub fn new(deps: ServiceDeps) -> Arc<Self> {
        let ServiceDeps {
            authenticator,
            sessions,
            tokens,
            quotas,
            logs,
            control,
            digests,
            settings,
            ..
        } = deps;
        metrics::requests::define(&deps.metrics);
        Arc::new_cyclic(|this: &Weak<Self>| {
            let node = Arc::new(Node {
                directory: Directory::new(deps.store.clone()),
                router: Router::new(deps.cluster.clone(), deps.proposer.slots().clone()),
                dispatcher: this.clone(),
                config: deps.config,
                virtual_time: deps.clock.as_virtual().map(|_| Default::default()),
                clock: deps.clock,
                metrics: deps.metrics,
                store: deps.store,
                readers: deps.readers,
                keyring: deps.keyring,
                proposer: deps.proposer,
                dispatches: deps.dispatches,
                cluster: deps.cluster,
            });
            let audit = Arc::new(AuditService { node: node.clone(), buffer: Default::default() });
            let backup = Arc::new(BackupService::new(node.clone(), audit.clone()));
            let login = Arc::new(LoginService {
                node: node.clone(),
                authenticator,
                sessions,
                tokens,
                audit,
            });
            let tasks = Arc::new(TaskService { node: node.clone(), quotas: quotas.clone() });
            let jobs = Arc::new(JobService {
                node: node.clone(),
                quotas: quotas.clone(),
                tracker: deps.jobs,
                logs,
                throttle: Default::default(),
            });
            let bulk = Arc::new(BulkService {
                node: node.clone(),
                auth_disabled: login.is_open(),
                changed: Default::default(),
            });
            let (definitions, throttle) = Default::default();
            let workflows = Arc::new(WorkflowService {
                node: node.clone(),
                jobs: jobs.clone(),
                login: login.clone(),
                definition_cache: definitions,
                throttle,
            });
            let throttle = workflows.throttle.clone();
            let admin = AdminService {
                node: node.clone(),
                login: login.clone(),
                quotas,
                throttle,
                control,
                digests,
                settings,
            };
            Self {
                grants: Arc::new(GrantService::new(node.clone())),
                node,
                login,
                tasks,
                jobs,
                workflows,
                bulk,
                backup,
                admin: Arc::new(admin),
                surveyor: Arc::default(),
            }
        })
    }

    /// Loads the key that encrypts stored secrets. Call before serving requests.
    pub async fn load_sealing_key(&self) -> Result<(), SealingKeyError> {
        sealing_key::init(&self.node).await
    }

    /// Returns the component that delivers tasks whose target is a queue or a workflow.
    pub fn task_targets(self: &Arc<Self>) -> Arc<dyn JobRunner> {
        targets::TaskTargets::new(self.workflows.clone(), self.clone())
    }

    /// Returns the background loops, which the caller must run until shutdown. `removals` carries
    /// the audit entries of automatic deletions.
    pub fn background_tasks(
        &self,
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
            groups.panic_guarded("job log rotation", jobs::logs::local::rotate(self.jobs.clone())),
            groups.panic_guarded("sealing key rotation", sealing_key::run(self.node.clone())),
            groups.panic_guarded("queue maintenance", jobs::maintenance::run(self.jobs.clone())),
            groups.panic_guarded("bulk runner", bulk::runner::run(self.bulk.clone())),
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
            if let Some(work) =
                api::handle(&self, session, request, &disconnected, move |payload| {
                    drop(respond.send(*payload))
                })
            {
                work.await;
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

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.node.metrics
    }

    pub fn router(&self) -> &Router {
        &self.node.router
    }

    pub fn directory(&self) -> &Directory {
        &self.node.directory
    }

    pub fn login(&self) -> &LoginService {
        &self.login
    }

    pub fn sessions(&self) -> &Sessions {
        &self.login.sessions
    }

    /// Reads the store for [`Service::refresh_metrics`], unless that was done in the last few
    /// seconds. Returns within about a second, even if the disk hangs.
    pub fn survey_store(&self) -> BoxFuture<'static, ()> {
        self.surveyor.clone().survey_if_due(self.node.clone(), self.tasks.quotas.clone()).boxed()
    }

    /// Sets the gauges of stored data and of the cluster, from memory. At most `names_max`
    /// namespaces and as many queues get their own series.
    pub fn refresh_metrics(&self, names_max: usize) {
        metrics::refresh(&self.admin, &self.surveyor, names_max);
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
    pub async fn alarms(&self, session: &Arc<Session>) -> Result<Vec<Alarm>, Problem> {
        admin::alarms::list(&self.node, &self.admin.control, session).await
    }

    /// Reads a job from its shard's leader, on behalf of a worker. Requires only
    /// [`Permission::Work`]. Workers cannot send the request through [`api::call`], because that
    /// requires [`Permission::Read`], which they lack.
    pub async fn get_job_for_worker(
        &self,
        session: &Arc<Session>,
        request: GetJobRequest,
    ) -> Result<Job, Problem> {
        session.caller.check(Permission::Work)?;
        jobs::read::get(&self.jobs, session, request).await
    }
}

//! What comes in: connections, sessions, requests; and the answers that go back.
//!
//! This room checks who asks and whether the request makes sense, turns it into an [`boomerang_dispatch::propose::Ask`] or a read of
//! this node's state, and turns the reply into an answer. It never writes to the store. Of Raft it knows refusals, and in
//! [`routing`] who leads and whether this node's state may be read.
//!
//! ```text
//!   tcp: frames, envelopes --+                            +--> api: one file per operation
//!   http: JSON --------------+--> api: the dispatcher --> |
//!   peer: from other nodes --+                            +--> routing: to whoever leads --> other nodes
//! ```
//!
//! - [`tcp`], [`faktory`], [`peer`], [`http`] with [`rest`] and [`health`]: listeners; what they read becomes a request of [`api`], what it answers goes back
//! - [`api`]: what can be asked for; [`problem`]: what can go wrong with it
//! - [`routing`]: which node leads what, and how a request gets there
//! - [`bulk`]: carries out changes of all tasks that a filter names
//! - [`work`]: queues, jobs and workers; [`workflows`]: definitions and runs
//! - [`task_jobs`]: the jobs and runs of tasks whose target is a queue or a workflow
//! - [`quotas`]: how much somebody may have; [`notices`]: who is told when something has gone wrong; [`liveness`]: which nodes come and go
//! - [`access`]: who somebody is, what it may do, and until when; [`guests`]: how many may be connected; [`tls`]: what they
//!   speak in
//! - [`logs`]: what jobs have printed
//! - [`scan`]: an index of all shards as one; [`sieve`]: those of several labels as one
//! - [`readers`]: who reads it; [`flags`]: the room's settings

pub mod admin;
pub mod alerts;
pub mod api;
pub mod audit;
pub mod auth;
pub mod bulk;
mod dead_letters;
mod events;
pub mod jobs;
pub mod login;
pub mod node;
pub mod operation;
pub mod problem;
pub mod quotas;
pub mod routing;
pub mod scan;
mod schedules;
pub mod targets;
pub mod tasks;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
mod workflows;

use std::sync::Arc;
use std::time::Duration;

use alerts::Alerts;
use audit::AuditBuffer;
use auth::authenticator::Auth;
use auth::jwt::Tokens;
use auth::sessions::{Session, Sessions};
use auth::throttle::Throttle;
use boomerang_base::clock::Clock;
use boomerang_base::flags::ShownSetting;
use boomerang_base::metrics::Metrics;
use boomerang_cluster::verify::Marks;
use boomerang_cluster::{Cluster, Control};
use boomerang_dispatch::propose::{Dispatches, Proposer};
use boomerang_schema::sealing::Keyring;
use boomerang_store::Store;
use boomerang_task::{GroupId, Limits, Policy, Retry, Slot, Slots};
use boomerang_wire::convert::policy_over;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{CallbackConfig, DlqPolicy, RetryPolicy};
use boomerang_wire::routing::Access;
use futures::FutureExt;
use futures::future::BoxFuture;
use jobs::logs::local::Logs;
use node::read_pool::ReadPool;
use node::router::Router;
use problem::Problem;
use quotas::Quotas;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

/// Told to who asks for what is on its way from one shard to another.
const ON_ITS_WAY_RETRY: Duration = Duration::from_millis(50);

/// What every request may need of this node.
pub struct Service {
    pub store: Store,
    pub readers: ReadPool,
    pub logs: Logs,
    pub clock: Arc<dyn Clock>,
    pub proposer: Proposer,
    /// Which attempts are out.
    pub dispatches: Arc<dyn Dispatches>,
    /// How long history is kept, in milliseconds; 0 is not at all.
    pub history_ms: u64,
    pub sessions: Arc<Sessions>,
    /// Who leads what.
    pub router: Router,
    pub auth: Auth,
    /// Whose JSON Web Tokens are taken; `None` is nobody's.
    pub tokens: Option<Tokens>,
    /// Seals the secrets that are stored.
    pub keyring: Arc<Keyring>,
    /// What the cluster is to remember of who came in and what was done.
    pub audit_buffer: AuditBuffer,
    pub throttle: Throttle,
    pub metrics: Arc<Metrics>,
    pub limits: Limits,
    /// Default for callbacks. It is copied into proposals, so nodes may have different values.
    pub callback_retry: Retry,
    pub quotas: Arc<Quotas>,
    pub work: Arc<jobs::Work>,
    /// What the operators of a namespace are to be told.
    pub notices: Arc<Alerts>,
    /// Signalled when this node has stored a step of a bulk change.
    pub bulk_news: watch::Sender<()>,
    /// No answer is larger, for its receiver has the same limit.
    pub frame_bytes_max: usize,
    /// What the node runs with, for people.
    pub settings: Arc<[ShownSetting]>,
    pub cluster: Cluster,
    /// Of this node's replicas.
    pub digests: Arc<Marks>,
    pub control: Control,
}

impl Service {
    /// The answer that a listener would send, for a caller in the same process: the simulation.
    pub fn answer(self: Arc<Self>, session: Arc<Session>, request: Payload) -> BoxFuture<'static, Option<Payload>> {
        // Boxed, or the caller's crate would compile all operations once more.
        async move {
            let (respond, answer) = oneshot::channel();
            let gone = CancellationToken::new();
            let _given_up = gone.drop_guard_ref();
            if let Some(work) = api::answer(&self, session, request, &gone, move |payload| drop(respond.send(*payload)))
            {
                work.await;
            }
            answer.await.ok()
        }
        .boxed()
    }

    /// Which shard owns which slots.
    pub fn slots(&self) -> Arc<Slots> {
        self.proposer.slots().spread().slots.clone()
    }

    /// That what was read just now of a slot is how it is: its shard owned it still.
    fn still_owns(&self, group: GroupId, slot: Slot) -> Result<(), Problem> {
        let is_led = self.router.is_alone() || self.router.may_serve(group, Access::Read);
        if is_led && self.proposer.slots().owned(group)?.contains(slot) {
            return Ok(());
        }
        let text = "what this is about is on its way to another shard".to_owned();
        Err(Problem::overloaded(text, ON_ITS_WAY_RETRY))
    }

    /// The group that `tasks` new tasks go to: each in turn, of those that this node leads.
    fn any_shard(&self, tasks: usize) -> GroupId {
        match self.router.is_alone() {
            true => self.proposer.any_shard(tasks),
            false => self.router.shard_here(tasks).unwrap_or_else(|| self.proposer.any_shard(tasks)),
        }
    }

    /// The settings a message carries, each over the default that was there before it, as they are stored.
    fn policy_over(
        &self,
        defaults: Option<&Policy>,
        callback: Option<&CallbackConfig>,
        retry: Option<&RetryPolicy>,
        dlq: Option<&DlqPolicy>,
    ) -> Result<Option<Policy>, Problem> {
        let policy = policy_over(defaults, callback, retry, dlq)?;
        Ok(policy.map(|policy| Policy { callback: self.keyring.seal(policy.callback), ..policy }))
    }

    /// What is long to read is read by those who do nothing else.
    async fn read_page<T: Send + 'static>(
        self: &Arc<Self>,
        session: Arc<Session>,
        page: impl FnOnce(&Service, &Session) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let service = self.clone();
        self.readers.read(move || page(&service, &session)).await
    }
}

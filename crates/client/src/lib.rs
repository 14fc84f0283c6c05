//! The Rust client for Boomerang. It implements the whole TCP protocol in `proto/client.proto`. To
//! receive callbacks, use the `boomerang-receiver` crate.
//!
//! ```no_run
//! use boomerang_client::{Client, Credentials, Due, Options, Registration};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client_id = "orders".parse()?;
//! let credentials = Credentials::Password { client_id, password: "secret".into() };
//! let options = Options::new(vec!["127.0.0.1:9973".into()], credentials);
//! let client = Client::connect(options).await?;
//! let payload = "hello, future me".into();
//! let registration = Registration { payload, due: Due::In(3_000), ..Default::default() };
//! // Returns once a quorum has the task on disk.
//! let registered = client.register(registration).await?;
//! println!("{} is due at {}", registered.task_id, registered.due_ms);
//! client.cancel(registered.task_id).await?;
//! # Ok(())
//! # }
//! ```
//!
//! Jobs, queues, workflows and destinations have no methods of their own: pass their protobuf
//! requests to [`Client::call`].
//!
//! # Retries
//!
//! With a single node, a request is resent only if the node rejected it without executing it:
//! because the session expired, or because the node was overloaded (see
//! [`Options::wait_for_capacity`]). When the connection breaks, the outcome of in-flight requests
//! is unknown, and they fail with [`ClientError::ConnectionLost`]. The next request reconnects.
//!
//! In a cluster, the client caches the leader of each shard and connects to each node that it
//! needs. It retries within [`Options::request_timeout`]:
//!
//! - A request that was certainly not executed (wrong leader, expired session, no connection) is
//!   resent to the current leader.
//! - A request that may have been executed is resent only if it is idempotent. This covers reads
//!   and registrations. A node recognizes a resent registration by its idempotency key, or else
//!   by a sequence number that the client assigns (see [`Options::retry_registrations`]). A
//!   failover therefore only delays reads and registrations, and no task is stored twice.
//! - A cancellation, update or pause whose response is lost fails with
//!   [`ClientError::ConnectionLost`], as with a single node.
//!
//! If a cluster node owes a response and stays silent, the client sends it a liveness probe. The
//! connection counts as lost if the probe exceeds the request timeout. It counts as lost sooner,
//! after two seconds of silence (six during a long poll), if other nodes lead all shards.
//!
//! # Internals
//!
//! ```text
//!   Client::submit ── permit ──> pick node ──> connection buffer ──> writer task ──> batched write
//!         InFlight <── response, matched by request ID ───────────── reader task <── batched read
//! ```
//!
//! - `handle`: [`Client`], backpressure and response futures
//! - `router`, `senders`: routing, retries and sequence numbers
//! - `link`, `connection`, `session`, `liveness`, `long_poll`: connections and sessions
//! - `registration`, `requests`, `schedules`, `dead_letters`, `events`, `administration`,
//!   `cluster`: typed requests
//! - `views`, `error`: parsed responses and errors

#![warn(missing_docs)]

mod administration;
mod cluster;
mod connection;
mod dead_letters;
mod error;
mod events;
mod handle;
mod link;
mod liveness;
mod long_poll;
mod options;
mod registration;
mod requests;
mod router;
mod schedules;
mod senders;
mod session;
#[cfg(feature = "tls")]
mod tls;
mod views;

#[cfg(any(test, feature = "fake"))]
#[allow(missing_docs, reason = "for the tests of this workspace")]
pub mod fake;

pub use administration::{ApiKey, ClientSettings, Removed, TaskDisposition};
pub use boomerang_task::Due;
pub use boomerang_wire::proto::{
    ApiKeyDetails, AuditEntry, ClientDetails, ListAuditResponse, NamespaceDetails,
};
pub use boomerang_wire::proto::{
    ClusterGroup, ClusterGroups, ClusterNode, ClusterNodes, ClusterReplica, ClusterVerdict,
    ReplicaDigest, StopBlocker, StopCheck,
};
pub use boomerang_wire::proto::{
    Event, Finished, LabelCount, OnConflict, TaskAttempt, TaskState, event::What,
    occurrence::Outcome, occurrence::Reason,
};
pub use dead_letters::{
    DeadLetterFilter, DeadLetterPage, DeadLetterSelection, PurgePage, ReplayPage, Replayed,
};
pub use error::ClientError;
pub use events::{EventCursor, EventFilter, EventPage};
pub use handle::{Client, InFlight};
pub use options::{Credentials, Options};
pub use registration::{
    BatchResult, Dedup, PendingBatch, PendingRegistration, Registered, Registration, TaskSettings,
};
pub use requests::{
    Cancelled, LabelFilter, LabelPage, Page, Paused, Resumed, TaskFilter, TaskUpdate, Triggered,
    Updated,
};
pub use schedules::HistoryPage;
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsError};
pub use views::{DeadLetter, FailureView, PastOccurrence, TaskHistory, TaskView};

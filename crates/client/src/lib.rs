//! The Rust client: everything the protocol of clients has, over one TCP connection to a node. The other end of callbacks
//! is the crate `boomerang-receiver`.
//!
//! Used by `boomtool`, `jepsen` and the tests, and by anyone who embeds it. It speaks the protocol of
//! `proto/client.proto`; of shards it knows who leads them, and nothing of stores or Raft.
//!
//! ```text
//!   Client::submit ── permit ──> which node? ──> buffer of its connection ──> writer task ──> many frames in one write
//!        InFlight <── answer by number ────────── reader task <── many frames in one read
//! ```
//!
//! What it promises, with one node: a request is sent at most once, except that one answered "your session is gone"
//! (which means: not executed) goes out again in a new session, and what there was no room for goes out
//! again when there is some (see [`Options::wait_for_room`]). When a connection breaks, what was under way ends
//! with [`ClientError::ConnectionLost`], since nobody can know its outcome; the next request connects again.
//!
//! In a cluster it keeps a map of who leads which shard, and a connection to each node it needs. What was certainly not
//! executed (the node does not lead, the session is gone, there was no connection) goes out again, to whoever leads by
//! then. What may have been executed goes out again only if that has the same effect as once: reads, and registrations,
//! which are known again by their deduplication key or by a number that the client gives to those that have none (see
//! [`Options::retry_registrations`]). So a
//! failover is a pause to whoever registers or reads, and no task is stored twice. A cancellation, an edit or a pause
//! without an answer ends with [`ClientError::ConnectionLost`], as with one node. All of it within
//! [`Options::request_timeout`]. A connection also counts as lost when its node has been silent for two seconds (six during a
//! long poll) and others lead all shards; whoever leads, when a probe has had no answer for that timeout.
//!
//! - `handle`: sending and answers; `hub`: which node, and what is sent again; `silence`: nodes that stop answering
//! - `link`, `connection`, `session`: how a request travels; `waits`: those that a node holds back; `error`: how it can fail
//! - `registration`, `requests`, `dead_letters`, `administration`, `cluster`: what can be asked for; `views`: what a node shows
//!
//! ```no_run
//! use boomerang_client::{Client, Credentials, Due, Options, Registration};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let credentials = Credentials::Password { client_id: "orders".parse()?, password: "secret".into() };
//! let options = Options::new(vec!["127.0.0.1:9973".into()], credentials);
//! let client = Client::connect(options).await?;
//! // Answered when a majority has it on disk.
//! let payload = "hello, future me".into();
//! let registered = client.register(Registration { payload, due: Due::In(3_000), ..Default::default() }).await?;
//! println!("{} is due at {}", registered.task_id, registered.due_ms);
//! client.cancel(registered.task_id).await?;
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

mod administration;
mod cluster;
mod connection;
mod dead_letters;
mod error;
mod events;
mod handle;
mod hub;
mod link;
mod options;
mod registration;
mod requests;
mod schedules;
mod senders;
mod session;
mod silence;
#[cfg(feature = "tls")]
mod tls;
mod views;
mod waits;

#[cfg(any(test, feature = "fake"))]
#[allow(missing_docs, reason = "for the tests of this workspace")]
pub mod fake;

pub use administration::{ApiKey, ClientSettings, Removed, TasksOfRemoved};
pub use boomerang_task::Due;
pub use boomerang_wire::proto::{ApiKeyDetails, AuditEntry, ClientDetails, ListAuditResponse, NamespaceDetails};
pub use boomerang_wire::proto::{
    ClusterGroup, ClusterGroups, ClusterNode, ClusterNodes, ClusterReplica, ClusterVerdict, ReplicaDigest,
};
pub use boomerang_wire::proto::{Event, LabelCount, TaskState, event::What, occurrence::Outcome, occurrence::Reason};
pub use dead_letters::{DeadLetterChoice, DeadLetterFilter, DeadLetterPage, PurgePage, ReplayPage, Replayed};
pub use error::ClientError;
pub use events::{EventFilter, EventPage, Heard};
pub use handle::{Client, InFlight};
pub use options::{Credentials, Options};
pub use registration::{BatchResult, Dedup, OwnSettings, PendingBatch, PendingRegistration, Registered, Registration};
pub use requests::{
    Cancelled, LabelFilter, LabelPage, Page, Paused, Resumed, TaskFilter, TaskUpdate, Triggered, Updated,
};
pub use schedules::LedgerPage;
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsError};
pub use views::{DeadLetter, FailureView, PastOccurrence, TaskHistory, TaskView};

//! The Rust client for Boomerang. It creates and manages tasks, jobs, schedules and workflows over
//! the TCP protocol in `proto/client.proto`. To run jobs, use the `boomerang-worker` crate. To
//! receive callbacks, use `boomerang-receiver`.
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use boomerang_client::api::{self, JobTemplate, NewJob, NewSchedule, NewTask};
//! use boomerang_client::{Client, Credentials, Options};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let credentials = Credentials::Token("an API key".into());
//! let client = Client::connect(Options::new(vec!["127.0.0.1:9973".into()], credentials)).await?;
//!
//! // Call a webhook in an hour. Returns once a quorum has the task on disk.
//! let reminder = NewTask {
//!     callback: Some("https://shop.example/remind".into()),
//!     payload: api::json("hello, future me")?,
//!     delay: Some(Duration::from_secs(3_600).into()),
//!     key: Some("cart-17".into()),
//!     ..Default::default()
//! };
//! client.create_task(reminder).await?;
//! client.cancel_task(&api::task_key("cart-17")).await?;
//!
//! // Queue a job for a worker, and wait for its result.
//! let (handler, payload) = (Some("add".into()), api::json(&[2, 3])?);
//! let job = NewJob { handler, payload, ..Default::default() };
//! let created = client.create_job(job).await?;
//! let job = client.wait_for_job(&created.id, Duration::from_secs(60)).await?;
//! let result = job.last_attempt.and_then(|attempt| attempt.report.result);
//! let sum: Option<u32> = api::from_json(&result)?;
//! println!("{:?}: {sum:?}", job.state);
//!
//! // Queue a job every night.
//! let nightly = NewSchedule {
//!     cron: Some("0 3 * * *".into()),
//!     job: Some(JobTemplate { handler: Some("report".into()), ..Default::default() }),
//!     ..Default::default()
//! };
//! client.put_schedule("nightly", nightly).await?;
//!
//! let mut jobs = client.list_jobs(Default::default());
//! while let Some(job) = jobs.next().await? {
//!     println!("{} is {:?}", job.id, job.state);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Methods
//!
//! The methods are named after the HTTP API's operations, as in the other SDKs:
//! [`Client::create_task`], [`Client::create_job`], [`Client::put_schedule`],
//! [`Client::create_run`] and so on. Their types are in [`api`]. Concurrent calls share a
//! connection to each node.
//!
//! For any other operation, pass its protobuf request to [`Client::call`], or page through it with
//! [`Client::listing`]. [`Client::send`] and [`Client::send_tasks`] return before the response
//! arrives, so that one caller can pipeline requests.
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
//!   and requests that create something. A node recognizes a resent task by its idempotency key, or
//!   else by a sequence number that the client assigns (see [`Options::retry_creation`]). A
//!   new job or run gets a random idempotency key if it has none. A failover therefore only delays
//!   these requests, and nothing is stored twice.
//! - A cancellation, update or pause gets a unique ID, under which the cluster executes it once, so
//!   it is resent too. Any other request whose response is lost fails as with a single node.
//!
//! If a cluster node owes a response and sends nothing for [`Options::hedge_delay`], not even in
//! response to a probe, new requests avoid it. Its idempotent requests are also sent to another
//! node, within a budget. Its other requests fail once other nodes lead all shards, or time out.
//!
//! # Internals
//!
//! ```text
//!   Client::send ── permit ──> pick node ──> connection buffer ──> writer task ──> batched write
//!        Pending <── response, matched by request ID ───────────── reader task <── batched read
//! ```
//!
//! - [`api`]: methods named after the HTTP API's operations, with the types of `boomerang-model`
//! - `handle`: [`Client`], backpressure and response futures
//! - `router`, `senders`: routing, retries and sequence numbers
//! - `link`, `connection`, `session`, `liveness`, `long_poll`: connections and sessions
//! - `batch`: batches of tasks, split by leader
//! - `cluster`: cluster administration
//! - `error`: [`ClientError`]

#![warn(missing_docs)]

pub mod api;
mod batch;
mod cluster;
mod connection;
mod error;
mod handle;
mod link;
mod liveness;
mod long_poll;
mod options;
mod router;
mod senders;
mod session;
#[cfg(feature = "tls")]
mod tls;

#[cfg(any(test, feature = "fake"))]
#[allow(missing_docs, reason = "for the tests of this workspace")]
pub mod fake;

pub use batch::{BatchResult, PendingBatch};
pub use boomerang_core::{
    Callback, CallbackOptions, Invalid, ItemId, Protocol, Retry, Secret, TaskRef,
};
pub use boomerang_wire::problems::Code;
pub use error::{ClientError, found};
pub use handle::{Client, Pending};
pub use options::{Credentials, Options};
#[cfg(feature = "tls")]
pub use tls::{Tls, TlsError};

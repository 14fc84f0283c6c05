//! The worker library: claims jobs from queues, renews their leases, and reports their outcomes.
//! See `docs/reference/worker.md` for the user guide. This crate depends on the client, not on the
//! server.
//!
//! The central invariant is that **work stops before its lease expires**. To be safe, the worker
//! measures a lease from when it sent the request that obtained or extended the lease, not from the
//! response.
//!
//! - `worker`: registration, polling and graceful shutdown
//! - `connection`: reconnects and retries
//! - `attempt`: one attempt, from claim to report
//! - `lease`: the job's deadlines
//! - `load`: the machine's CPU and memory use
//! - `log`: job log shipping
//! - `panics`: stack traces of panics
//! - `job`: the [`Runner`] interface
//! - `handlers`: the runner for Rust functions
//! - [`agent`]: the runner for commands and containers
//!
//! ```no_run
//! use boomerang_client::{Credentials, Options};
//! use boomerang_worker::{Handlers, Job, Settings, Worker};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let handlers = Handlers::default().on_json("add", async |job: Job, numbers: Vec<u32>| {
//!     job.log(format!("adding {} numbers", numbers.len())).await;
//!     Ok(numbers.iter().sum::<u32>())
//! });
//! let credentials = Credentials::Token("an API key".into());
//! let options = Options::new(vec!["127.0.0.1:9973".into()], credentials);
//! Worker::new(options, Settings::default())?.run(handlers).await?;
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

pub mod agent;
mod attempt;
mod connection;
mod handlers;
mod job;
mod lease;
mod load;
mod log;
mod os;
mod panics;
mod settings;
mod worker;

pub use handlers::Handlers;
pub use job::{Failure, Job, Outcome, Runner};
pub use lease::StopReason;
pub use settings::{Queue, Settings};
pub use worker::Worker;

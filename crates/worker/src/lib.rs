//! The worker: claims jobs from queues, keeps their leases, and reports what became of them. `docs/AGENT.md` is its manual.
//! It knows the client and nothing of the server.
//!
//! One rule shapes it: **work has ended by the end of the lease that was promised**, counted from when the request was sent.
//!
//! - `worker`: registration, polls and the graceful stop; `link`: connections
//! - `run`: one job from its claim to its report; `lease`: until when it may work; `log`: its output
//! - `job`: what a [`Runner`] is given; `handlers`: the runner for functions in Rust; [`agent`]: the one for processes
//!
//! ```no_run
//! use boomerang_client::{Credentials, Options};
//! use boomerang_worker::{Handlers, Job, Settings, Worker};
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let handlers = Handlers::default().on("shout", |job: Job| async move {
//!     job.stdout(b"shouting\n").await;
//!     Ok(std::str::from_utf8(&job.payload())?.to_uppercase().into())
//! });
//! let options = Options::new(vec!["127.0.0.1:9973".into()], Credentials::Token("an API key".into()));
//! Worker::new(options, Settings::default())?.run(handlers).await?;
//! # Ok(())
//! # }
//! ```

#![warn(missing_docs)]

pub mod agent;
mod handlers;
mod job;
mod lease;
mod link;
mod log;
mod run;
mod settings;
mod worker;

pub use handlers::Handlers;
pub use job::{Failure, Job, Outcome, Runner};
pub use settings::{Queue, Settings};
pub use worker::Worker;

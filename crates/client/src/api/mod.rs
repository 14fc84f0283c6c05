//! The types of the [`Client`] methods that are named after the HTTP API's operations.
//!
//! These are the server's own REST types, under their names in `docs/openapi.json`, so fields and
//! validation match the HTTP API. Write a request as a struct with `..Default::default()`.
//!
//! - A [`Span`] converts to and from a `Duration`, and a [`Timestamp`] to and from a `SystemTime`.
//! - [`json()`] encodes a payload or an input, and [`from_json`] decodes one.
//! - An `id` argument also accepts a key: see [`task_key`], [`job_key`] and [`run_key`].
//! - A missing object is an error with [`Code::NotFound`].
//!
//! ```
//! use std::time::{Duration, SystemTime};
//!
//! use boomerang_client::api::{self, NewJob, RetryPolicy};
//!
//! let job = NewJob {
//!     queue: Some("mail".into()),
//!     payload: api::json(&["ada@example.org"])?,
//!     due: Some((SystemTime::now() + Duration::from_secs(60)).into()),
//!     timeout: Some(Duration::from_secs(30).into()),
//!     retry: Some(RetryPolicy::exponential(5)),
//!     ..Default::default()
//! };
//! assert_eq!(api::from_json::<Vec<String>>(&job.payload)?, ["ada@example.org"]);
//! # Ok::<(), serde_json::Error>(())
//! ```

mod bulk;
mod dead_letters;
mod destinations;
mod events;
mod generated;
mod jobs;
mod listing;
mod queues;
mod schedules;
mod tasks;
#[cfg(test)]
mod tests;
mod workflows;

use std::sync::LazyLock;
use std::time::Duration;

use boomerang_core::Slot;
use boomerang_wire::operations::{Request, WAIT_MS_MAX};
use boomerang_wire::proto;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::time::sleep;

use crate::error::unexpected;
use crate::{Client, ClientError, Code};

pub use boomerang_model::{Instant as Timestamp, *};
pub use listing::Listing;

type Result<T> = std::result::Result<T, ClientError>;

/// The node's limit on the jobs in one request. Tasks are split in the same way.
const BATCH_ITEMS_MAX: usize = 1_000;
/// Frame bytes reserved for the envelope and the fields of a batch other than its items.
const BATCH_OVERHEAD_BYTES: usize = 1_024;
/// Delay between reads of something that has no long poll, or whose long poll returned early.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Added to the time that selects the slot of a generated idempotency key. Otherwise all processes
/// would load the same shard at once.
static SLOT_OFFSET_MS: LazyLock<u32> = LazyLock::new(rand::random);

/// An optional JSON value, such as a payload, an input or a result.
pub type Json = Option<Box<RawValue>>;

/// Encodes a payload or an input. A payload that is a string is delivered as plain text.
pub fn json<T: Serialize + ?Sized>(value: &T) -> serde_json::Result<Json> {
    serde_json::value::to_raw_value(value).map(Some)
}

/// Decodes a payload, a result or an output. An absent value is decoded as `null`.
pub fn from_json<T: DeserializeOwned>(value: &Json) -> serde_json::Result<T> {
    serde_json::from_str(value.as_deref().map_or("null", RawValue::get))
}

/// Refers to the task with this key, in place of its ID.
pub fn task_key(key: &str) -> String {
    format!("{KEY_PREFIX}{key}")
}

/// Refers to the job with this key, in place of its ID.
pub fn job_key(queue: &str, key: &str) -> String {
    format!("{KEY_PREFIX}{queue}/{key}")
}

/// Refers to the run with this key, in place of its ID.
pub fn run_key(workflow: &str, key: &str) -> String {
    format!("{KEY_PREFIX}{workflow}/{key}")
}

impl Client {
    /// Like [`Self::call`], for a request that was converted from the types of this module.
    async fn call_converted<R: Request>(&self, request: R) -> Result<R::Response> {
        self.call(request).await.map_err(ClientError::with_api_names::<R>)
    }

    /// Returns a clone that attaches this W3C trace context to the tasks, jobs and runs that it
    /// creates with the methods of [`api`](crate::api).
    #[must_use]
    pub fn with_traceparent(&self, traceparent: &str) -> Self {
        Self { router: self.router.clone(), traceparent: Some(traceparent.into()) }
    }

    fn traceparent(&self) -> String {
        self.traceparent.as_deref().unwrap_or_default().to_owned()
    }

    fn add_traceparent(&self, headers: &mut Option<proto::Headers>) {
        headers.get_or_insert_default().traceparent = self.traceparent();
    }

    /// Sets a random idempotency key if there is none and the client could resend the request,
    /// which it does only in a cluster. Returns whether it set one.
    fn add_idempotency_key(&self, key: &mut String) -> bool {
        let is_needed =
            key.is_empty() && self.router.is_cluster() && self.router.options().retry_creation;
        if is_needed {
            let slot = Slot::for_time(crate::session::now_ms() + u64::from(*SLOT_OFFSET_MS));
            *key = slot.idempotency_key(format_args!("{:032x}", rand::random::<u128>()));
        }
        is_needed
    }

    /// Splits `items` into batches that each fit in one request, and keeps their order. An
    /// oversized item gets a batch of its own.
    fn batches<T>(&self, items: Vec<T>, bytes_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
        let bytes_max = self.router.options().frame_bytes_max.saturating_sub(BATCH_OVERHEAD_BYTES);
        let mut batches = Vec::<Vec<T>>::new();
        let mut batch_bytes = 0;
        for item in items {
            let bytes = bytes_of(&item);
            // Add the one-byte tag and the length prefix.
            let bytes = 1 + prost::length_delimiter_len(bytes) + bytes;
            batch_bytes += bytes;
            match batches.last_mut() {
                Some(batch) if batch.len() < BATCH_ITEMS_MAX && batch_bytes <= bytes_max => {
                    batch.push(item);
                }
                _ => {
                    batches.push(vec![item]);
                    batch_bytes = bytes;
                }
            }
        }
        batches
    }
}

/// Unwraps a part that every successful response has.
fn required<T, U: From<T>>(part: Option<T>) -> Result<U> {
    part.map(U::from).ok_or_else(|| unexpected("the response is incomplete"))
}

/// Rejects an empty name or ID, which in a protobuf request would select everything.
fn not_empty(field: &str, text: &str) -> Result<String> {
    optional(field, Some(text))
}

/// Like [`not_empty`], but `None` becomes the empty string.
fn optional(field: &str, text: Option<&str>) -> Result<String> {
    Ok(convert::not_empty(field, text.map(str::to_owned))?)
}

fn convert_all<T, U: From<T>>(items: Vec<T>) -> Vec<U> {
    items.into_iter().map(U::from).collect()
}

/// Calls `read` with a long-poll time of at most `wait`, in milliseconds. A node limits the long
/// polls of a connection, so beyond that limit, this sleeps briefly and reads without waiting.
async fn long_poll<T, F>(wait: Duration, read: impl Fn(u64) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    match read(Span::from(wait).0.min(WAIT_MS_MAX)).await {
        Err(error) if error.code() == Some(Code::LimitReached) && !wait.is_zero() => {
            sleep(wait.min(POLL_INTERVAL)).await;
            read(0).await
        }
        result => result,
    }
}

/// Reads a job or run until it has finished or `timeout` has elapsed. `read` takes an ID and a
/// long-poll time. `unfinished_id` returns the item's ID, or `None` if it has finished. Later reads
/// use that ID, because `id` may be a key, which could pass to another item.
async fn wait_until_finished<T, F>(
    id: &str,
    timeout: Duration,
    read: impl Fn(String, u64) -> F,
    unfinished_id: fn(&T) -> Option<String>,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let started = tokio::time::Instant::now();
    let mut id = id.to_owned();
    loop {
        let sent = tokio::time::Instant::now();
        let remaining = timeout.saturating_sub(started.elapsed());
        let item = long_poll(remaining, |wait_ms| read(id.clone(), wait_ms)).await?;
        match unfinished_id(&item) {
            Some(unfinished) if started.elapsed() < timeout => id = unfinished,
            _ => return Ok(item),
        }
        // Avoid a busy loop if the node responds early, as it does when it shuts down.
        sleep(POLL_INTERVAL.min(remaining).saturating_sub(sent.elapsed())).await;
    }
}

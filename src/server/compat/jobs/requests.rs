//! What the requests of clients and workers have in common: who asks, bodies, ids, errors, and finding jobs.

use std::time::Duration;

use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use boomerang_model::json::Object;
use boomerang_service::problem::Problem;
use boomerang_wire::operations::Request as Operation;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::job::State;
use boomerang_wire::proto::{Job, ListJobsRequest};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::rest::Rest;
use crate::rest::auth::caller::HttpCaller;
use crate::rest::error::Failure;
use crate::rest::json::{Path, Raw};

/// The queue of all jobs of this API.
pub(super) const QUEUE: &str = "compat-jobs";
/// Time for which a request is repeated: enough for an election, and less than that between two heartbeats.
const INSIST_FOR: Duration = Duration::from_secs(8);
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);
/// Most jobs on one page.
pub(super) const PAGE_MAX: usize = 1_000;
/// Size at which a list is cut short, so that huge commands cannot fill the memory.
pub(super) const LIST_BYTES_MAX: usize = 4 << 20;
const JSON: &str = "application/json";

/// A failure with its usual status and headers, and `{"error": "..."}` for a body.
pub(super) struct Wrong(Failure);

impl From<Failure> for Wrong {
    fn from(failure: Failure) -> Self {
        Self(failure)
    }
}

impl IntoResponse for Wrong {
    fn into_response(self) -> Response {
        let body = json!({"error": self.0.text()}).to_string();
        let (mut parts, _) = self.0.into_response().into_parts();
        parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        Response::from_parts(parts, body.into())
    }
}

/// A body of JSON, whatever its header says.
pub(super) struct Body<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Rest> for Body<T> {
    type Rejection = Wrong;

    async fn from_request(request: Request, rest: &Rest) -> Result<Self, Wrong> {
        let Raw(bytes) = Raw::from_request(request, rest).await?;
        Ok(Self(parse_body(&bytes)?))
    }
}

pub(super) fn parse_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    let parsed = serde_json::from_slice::<Object<T>>(bytes);
    parsed.map(|Object(value)| value).map_err(|_| Failure::invalid("Invalid request body"))
}

/// The id of the job that a path names.
pub(super) struct Id(pub i64);

impl FromRequestParts<Rest> for Id {
    type Rejection = Wrong;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Wrong> {
        let Path(text) = Path::<String>::from_request_parts(parts, rest).await?;
        Ok(Self(text.parse().map_err(|_| Failure::invalid("Invalid job ID"))?))
    }
}

/// Rejects a missing or blank field with `message`.
pub(super) fn required(given: Option<String>, message: &str) -> Result<String, Failure> {
    given.filter(|text| !text.trim().is_empty()).ok_or_else(|| Failure::invalid(message))
}

/// A client or a worker, known as it is under `/v1`.
pub(super) struct Caller(pub HttpCaller);

impl FromRequestParts<Rest> for Caller {
    type Rejection = Wrong;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Wrong> {
        Ok(Self(HttpCaller::from_request_parts(parts, rest).await?.of_many()))
    }
}

impl Caller {
    /// Asks again while the cluster is busy or electing, because these callers never do. Only for what is safe to repeat.
    pub async fn insist<O: Operation>(&self, request: O) -> Result<O::Answer, Failure> {
        let deadline = Instant::now() + INSIST_FOR;
        loop {
            let asked = Box::pin(self.0.ask(request.clone()));
            match asked.await {
                Err(failure) if failure.is_transient() && Instant::now() < deadline => {}
                answer => return answer,
            }
            sleep(ASK_AGAIN_AFTER).await;
        }
    }

    /// Up to `limit` jobs of [`QUEUE`] that the filter names, newest first, behind the first `skip`. Occurrences of recurring jobs are
    /// among them only if it names a state.
    pub async fn jobs(&self, filter: ListJobsRequest, mut skip: usize, limit: usize) -> Result<Vec<Job>, Failure> {
        let mut request = ListJobsRequest { queue: QUEUE.to_owned(), ..filter };
        let (mut found, mut bytes, mut dropped) = (Vec::new(), 0, 0);
        while found.len() < limit && bytes < LIST_BYTES_MAX {
            request.limit = skip.saturating_add(limit - found.len() + dropped).min(PAGE_MAX) as u32;
            let mut page = self.insist(request.clone()).await?;
            let listed = page.jobs.len();
            page.jobs.retain(|job| job.task_id.is_empty() || request.state() != State::Any);
            dropped += listed - page.jobs.len();
            let skipped = skip.min(page.jobs.len());
            skip -= skipped;
            bytes += page.jobs[skipped..].iter().map(prost::Message::encoded_len).sum::<usize>();
            found.extend(page.jobs.into_iter().skip(skipped));
            if page.next_token.is_empty() {
                break;
            }
            request.next_token = page.next_token;
        }
        found.truncate(limit);
        Ok(found)
    }
}

pub(super) fn not_found() -> Failure {
    Problem::new(Code::NotFound, "Job not found").into()
}

//! Shared by the client and worker endpoints: authentication, extractors, error responses and job
//! listing.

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
use crate::rest::json::{Path, RawBody};

/// The queue that holds all jobs of this API.
pub(super) const QUEUE: &str = "compat-jobs";
/// How long to retry a request. Long enough for an election, and shorter than the workers'
/// heartbeat interval.
const RETRY_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of jobs per page.
pub(super) const PAGE_MAX: usize = 1_000;
/// Listings are truncated at this size, so that jobs with huge shell commands cannot exhaust
/// memory.
pub(super) const LIST_BYTES_MAX: usize = 4 << 20;
const JSON: &str = "application/json";

/// An error response with the same status and headers as under `/v1`, but with `{"error": "..."}`
/// as the body.
pub(super) struct CompatError(Failure);

impl From<Failure> for CompatError {
    fn from(failure: Failure) -> Self {
        Self(failure)
    }
}

impl IntoResponse for CompatError {
    fn into_response(self) -> Response {
        let body = json!({"error": self.0.text()}).to_string();
        let (mut parts, _) = self.0.into_response().into_parts();
        parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
        Response::from_parts(parts, body.into())
    }
}

/// Extracts a JSON body, regardless of the `Content-Type` header.
pub(super) struct Body<T>(pub T);

impl<T: DeserializeOwned> FromRequest<Rest> for Body<T> {
    type Rejection = CompatError;

    async fn from_request(request: Request, rest: &Rest) -> Result<Self, CompatError> {
        let RawBody(bytes) = RawBody::from_request(request, rest).await?;
        Ok(Self(parse_body(&bytes)?))
    }
}

pub(super) fn parse_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    let parsed = serde_json::from_slice::<Object<T>>(bytes);
    parsed.map(|Object(value)| value).map_err(|_| Failure::malformed("Invalid request body"))
}

/// Extracts the job ID from the path.
pub(super) struct Id(pub i64);

impl FromRequestParts<Rest> for Id {
    type Rejection = CompatError;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, CompatError> {
        let Path(text) = Path::<String>::from_request_parts(parts, rest).await?;
        Ok(Self(text.parse().map_err(|_| Failure::malformed("Invalid job ID"))?))
    }
}

/// Rejects a missing or blank field with `message`.
pub(super) fn required(value: Option<String>, message: &str) -> Result<String, Failure> {
    value.filter(|text| !text.trim().is_empty()).ok_or_else(|| Failure::malformed(message))
}

/// A client or worker, authenticated in the same way as under `/v1`.
pub(super) struct Caller(pub HttpCaller);

impl FromRequestParts<Rest> for Caller {
    type Rejection = CompatError;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, CompatError> {
        Ok(Self(HttpCaller::from_request_parts(parts, rest).await?.without_redirect()))
    }
}

impl Caller {
    /// Sends a request, and retries after transient errors such as overload or an election. The
    /// node must retry because callers of this API never do. The request must be idempotent.
    pub async fn retry_request<O: Operation>(&self, request: O) -> Result<O::Response, Failure> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let may_retry = || Instant::now() < deadline && self.0.check_quorum().is_ok();
        loop {
            let call = Box::pin(self.0.call(request.clone()));
            match call.await {
                Err(failure) if failure.code().is_transient() && may_retry() => {}
                result => return result,
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Lists up to `limit` jobs in [`QUEUE`] that match `filter`, newest first, after skipping the
    /// first `skip`. Occurrences of recurring jobs are included only if the filter specifies a
    /// state.
    pub async fn list_jobs(
        &self,
        filter: ListJobsRequest,
        mut skip: usize,
        limit: usize,
    ) -> Result<Vec<Job>, Failure> {
        let mut request = ListJobsRequest { queue: QUEUE.to_owned(), ..filter };
        let mut found = Vec::new();
        let mut bytes = 0;
        // The occurrences filtered out so far. Later pages are enlarged by as many.
        let mut dropped = 0;
        while found.len() < limit && bytes < LIST_BYTES_MAX {
            request.limit = skip.saturating_add(limit - found.len() + dropped).min(PAGE_MAX) as u32;
            let mut page = self.retry_request(request.clone()).await?;
            let page_len = page.jobs.len();
            page.jobs.retain(|job| job.task_id.is_empty() || request.state() != State::Any);
            dropped += page_len - page.jobs.len();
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

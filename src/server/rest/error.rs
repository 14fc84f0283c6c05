//! Error responses in the `application/problem+json` format (RFC 9457).

use std::fmt::Display;

use axum::http::header::{CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_base::budget::Exhausted;
use boomerang_core::{Invalid, QuotaResource, truncate_utf8};
use boomerang_model::error::ProblemDetails;
use boomerang_model::field_names::with_rest_names;
use boomerang_service::problem::Problem;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Detail;
use boomerang_wire::proto::detail::UsedUp;

pub(super) const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
pub(super) const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// An error's text is truncated to this size, because it may quote the request.
const TEXT_BYTES_MAX: usize = 8 * 1024;

/// A [`Problem`] with its HTTP status, and with the REST names of its fields.
#[derive(Debug)]
pub(crate) struct Failure {
    problem: Box<Problem>,
    status: StatusCode,
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::of_request("", problem)
    }
}

pub(crate) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidRequest => StatusCode::BAD_REQUEST,
        Code::Unauthorized => StatusCode::FORBIDDEN,
        Code::SessionExpired => StatusCode::UNAUTHORIZED,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::TooLate | Code::Conflict | Code::StaleLease => StatusCode::CONFLICT,
        Code::NotLeader | Code::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
        Code::LimitReached => StatusCode::TOO_MANY_REQUESTS,
        Code::MaybeDone => StatusCode::GATEWAY_TIMEOUT,
        Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl From<Invalid> for Failure {
    fn from(invalid: Invalid) -> Self {
        Problem::from(invalid).into()
    }
}

impl From<Exhausted> for Failure {
    fn from(error: Exhausted) -> Self {
        Problem::from(error).into()
    }
}

impl Failure {
    /// Converts the error of the protobuf request called `message`.
    pub fn of_request(message: &str, problem: Problem) -> Self {
        let problem = problem.map_invalid(|invalid| with_rest_names(invalid, message));
        Self { status: http_status(problem.code), problem: Box::new(problem) }
    }

    /// Converts an authentication error. Its status is 401 instead of 403.
    pub fn unauthenticated(problem: Problem) -> Self {
        let failure = Self::from(problem);
        let status = if failure.status == StatusCode::FORBIDDEN {
            StatusCode::UNAUTHORIZED
        } else {
            failure.status
        };
        Self { status, ..failure }
    }

    pub fn invalid(field: impl Display, reason: impl Display) -> Self {
        Problem::invalid(field, reason).into()
    }

    pub fn malformed(text: impl Into<String>) -> Self {
        Problem::malformed(text).into()
    }

    /// The service reported success, but its response lacks a required field.
    pub fn incomplete() -> Self {
        Problem::new(Code::Failed, "internal error: the node returned an incomplete response")
            .into()
    }

    pub fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Redirects the client to the given URL, at which the leader serves the same request.
    pub fn redirect(problem: Problem, location: String) -> Self {
        let detail = Detail { leader_address: location, ..Detail::default() };
        Self {
            problem: Box::new(Problem { detail: Some(detail), ..problem }),
            status: StatusCode::TEMPORARY_REDIRECT,
        }
    }

    pub fn code(&self) -> Code {
        self.problem.code
    }

    pub fn status(&self) -> StatusCode {
        self.status
    }

    pub fn text(&self) -> &str {
        &self.problem.text
    }

    pub fn into_problem(self) -> Problem {
        *self.problem
    }

    /// Strips `path` from the path of an invalid field. Used when the HTTP body maps to only that
    /// part of the protobuf request.
    pub fn strip_path(self, path: &str) -> Self {
        self.rename(path, "")
    }

    /// See [`Invalid::rename`].
    pub fn rename(mut self, from: &str, to: &str) -> Self {
        *self.problem = self.problem.map_invalid(|invalid| invalid.rename(from, to));
        self
    }
}

impl From<Failure> for ProblemDetails {
    fn from(Failure { problem, status }: Failure) -> Self {
        let field = problem.invalid_field().and_then(|invalid| invalid.path());
        let Problem { code, text, detail } = *problem;
        let detail_if = |applies| detail.as_ref().filter(|_| applies);
        let is_retryable = matches!(code, Code::Overloaded | Code::NotLeader | Code::LimitReached);
        let quota = detail_if(code == Code::LimitReached).filter(|detail| detail.used_up != 0);
        Self {
            field: field.map(|path| truncate_utf8(path, TEXT_BYTES_MAX)),
            retry_after_ms: detail_if(is_retryable || code == Code::MaybeDone)
                .map(|detail| detail.retry_after_ms)
                .filter(|ms| *ms > 0),
            r#type: format!("/docs/errors/{}", code.name()),
            title: code.name().replace('_', " "),
            status: status.as_u16(),
            detail: truncate_utf8(text, TEXT_BYTES_MAX),
            code: code.name(),
            advice: code.advice(),
            version: detail_if(code == Code::Conflict).map(|detail| detail.version),
            occurrence: detail_if(code == Code::TooLate).map(|detail| detail.occurrence),
            attempt: detail_if(code == Code::TooLate).map(|detail| detail.attempt),
            quota: quota.map(|detail| detail.used_up().as_str_name().to_ascii_lowercase()),
            quota_max: quota.map(|detail| detail.quota_max),
        }
    }
}

/// Returns the Markdown documentation of an error code.
pub(super) fn page(code: Code) -> &'static str {
    macro_rules! page {
        ($name:literal) => {
            include_str!(concat!("../../../docs/errors/", $name, ".md"))
        };
    }
    match code {
        Code::InvalidRequest => page!("invalid_request"),
        Code::Unauthorized => page!("unauthorized"),
        Code::SessionExpired => page!("session_expired"),
        Code::NotFound => page!("not_found"),
        Code::TooLate => page!("too_late"),
        Code::Conflict => page!("conflict"),
        Code::StaleLease => page!("stale_lease"),
        Code::NotLeader => page!("not_leader"),
        Code::Overloaded => page!("overloaded"),
        Code::LimitReached => page!("limit_reached"),
        Code::MaybeDone => page!("maybe_done"),
        Code::Failed => page!("failed"),
    }
}

/// Returns the `Retry-After` value in seconds (at least 1), or `None` for a code that does not use
/// that header.
fn retry_after(code: Code, detail: Option<&Detail>) -> Option<u64> {
    let ms = detail.map_or(0, |detail| detail.retry_after_ms);
    matches!(code, Code::Overloaded | Code::NotLeader | Code::LimitReached)
        .then(|| ms.div_ceil(1_000).max(1))
}

/// Returns the `RateLimit` and `RateLimit-Policy` headers (`draft-ietf-httpapi-ratelimit-headers`)
/// if the per-second registration quota was exceeded.
fn rate_limit(detail: Option<&Detail>, seconds: Option<u64>) -> Vec<(HeaderName, HeaderValue)> {
    let per_second = |detail: &&Detail| detail.used_up() == UsedUp::RegistrationsPerSecond;
    let Some((detail, seconds)) = detail.filter(per_second).zip(seconds) else {
        return Vec::new();
    };
    let name = QuotaResource::Registrations.name();
    let limit = detail.quota_max;
    let header = |text: String| HeaderValue::try_from(text).expect("header value is ASCII");
    vec![
        (RATE_LIMIT, header(format!("\"{name}\";r=0;t={seconds}"))),
        (RATE_LIMIT_POLICY, header(format!("\"{name}\";q={limit};w=1"))),
    ]
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let location =
            self.problem.detail.as_ref().filter(|_| self.status == StatusCode::TEMPORARY_REDIRECT);
        let location =
            location.and_then(|detail| HeaderValue::try_from(&detail.leader_address).ok());
        let status = self.status;
        let seconds = retry_after(self.code(), self.problem.detail.as_ref());
        let limits = rate_limit(self.problem.detail.as_ref(), seconds);
        let text =
            serde_json::to_string(&ProblemDetails::from(self)).expect("problem serializes to JSON");
        let mut response =
            (status, [(CONTENT_TYPE, "application/problem+json")], text).into_response();
        if let Some(seconds) = seconds {
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response.headers_mut().extend(limits);
        response.headers_mut().extend(location.map(|location| (LOCATION, location)));
        if status == StatusCode::UNAUTHORIZED {
            let challenge =
                HeaderValue::from_static("Basic realm=\"boomerang\", charset=\"UTF-8\", Bearer");
            response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

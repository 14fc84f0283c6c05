//! What is answered when something is wrong: `application/problem+json`, as RFC 9457 has it.

use axum::http::header::{CONTENT_TYPE, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use boomerang_service::problem::Problem;
use boomerang_task::Limited;
use boomerang_wire::problems::Code;
use boomerang_wire::proto::Detail;
use boomerang_wire::proto::detail::UsedUp;
use serde::Serialize;
use utoipa::{IntoResponses, ToSchema};

pub(super) const RATE_LIMIT: HeaderName = HeaderName::from_static("ratelimit");
pub(super) const RATE_LIMIT_POLICY: HeaderName = HeaderName::from_static("ratelimit-policy");

/// What is wrong, and what to do about it
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Problem)]
pub(super) struct ProblemShown {
    /// A page about it, which the node shows
    #[schema(example = "/docs/errors/too_late")]
    r#type: String,
    /// The same as `code`, in words
    title: String,
    /// That of the answer
    status: u16,
    /// What is wrong here, with the path of the field it is about
    detail: String,
    /// For programs; never changes
    #[schema(example = "too_late")]
    code: &'static str,
    /// With `invalid_request`: the path of the field that is wrong, as far as one is; of several that do not go together, the first
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    /// When to ask again, milliseconds from now; nothing was done
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// What to do
    advice: &'static str,
    /// With `conflict`: the version that the task has
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<u64>,
    /// With `too_late`: the occurrence that may be out, counted from 0
    #[serde(skip_serializing_if = "Option::is_none")]
    occurrence: Option<u64>,
    /// With `too_late`: the attempt that may be out, counted from 1
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    /// With `limit_reached`: which part of a quota is used up
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(example = "tasks")]
    quota: Option<String>,
    /// How much it is
    #[serde(skip_serializing_if = "Option::is_none")]
    quota_max: Option<u64>,
}

/// A problem as it is told over HTTP.
#[derive(Debug)]
pub(crate) struct Failure {
    problem: Problem,
    status: StatusCode,
}

/// What fields are called in messages, and here. Longer names first, where one holds another.
const NAMES: &[(&str, &str)] = &[
    ("dead_letter_id", "id"),
    ("task_id", "id"),
    ("key_id", "id"),
    ("client_id", "client"),
    ("name_prefix", "name"),
    ("labels: '", "label: '"),
    // In a body it is a list, and called so.
    ("filter.label: ", "filter.labels: "),
    ("from_ms", "from"),
    ("until_ms", "until"),
    ("next_token", "cursor"),
    ("dedup_ttl_ms", "idempotency_ttl"),
    ("dedup_key", "idempotency_key"),
    ("repeat_interval_ms", "every"),
    ("recurrence.interval_ms", "every"),
    ("recurrence.until_ms", "until"),
    ("recurrence.", ""),
    ("timetable.at_ms", "timetable.at"),
    ("timetable.every.phase_ms", "timetable.every.phase"),
    ("timetable.spread_ms", "timetable.spread"),
    ("timetable.start_ms", "timetable.start"),
    ("timetable.end_ms", "timetable.end"),
    ("timetable.grace_ms", "timetable.grace"),
    ("history_token", "cursor"),
    ("callback.endpoint", "callback.url"),
    ("callback.timeout_ms", "callback.timeout"),
    ("dlq.destination", "dead_letters"),
    ("retry.max_attempts", "retry.attempts"),
    ("valid_for_ms", "valid_for"),
    ("overlap_ms", "overlap"),
    ("delay_ms", "delay"),
    ("due_ms", "due"),
    ("interval_ms", "interval"),
    ("job_ids", "jobs"),
    ("job_id", "id"),
    ("needs.labels", "resources.labels"),
    ("lease_ms", "lease"),
    ("timeout_ms", "timeout"),
    ("rate_period_ms", "rate_period"),
    ("keep_ms", "keep"),
];

impl From<Problem> for Failure {
    fn from(mut problem: Problem) -> Self {
        if problem.code == Code::InvalidRequest {
            problem.text = NAMES.iter().fold(problem.text, |text, (message, here)| text.replace(message, here));
        }
        let status = match problem.code {
            Code::InvalidRequest => StatusCode::BAD_REQUEST,
            Code::Unauthorized => StatusCode::FORBIDDEN,
            Code::SessionExpired => StatusCode::UNAUTHORIZED,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::TooLate | Code::Conflict | Code::StaleLease => StatusCode::CONFLICT,
            Code::NotLeader | Code::Overloaded => StatusCode::SERVICE_UNAVAILABLE,
            Code::LimitReached => StatusCode::TOO_MANY_REQUESTS,
            Code::MaybeDone => StatusCode::GATEWAY_TIMEOUT,
            Code::Failed => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { problem, status }
    }
}

impl Failure {
    /// Whoever asks has not shown who it is.
    pub fn of_asker(problem: Problem) -> Self {
        let failure = Self::from(problem);
        let status = if failure.status == StatusCode::FORBIDDEN { StatusCode::UNAUTHORIZED } else { failure.status };
        Self { status, ..failure }
    }

    pub fn invalid(text: impl Into<String>) -> Self {
        Problem::invalid(text).into()
    }

    /// An answer says that all is well, and lacks what it should hold.
    pub fn incomplete() -> Self {
        Problem::new(Code::Failed, "the node's answer lacks what was asked for").into()
    }

    /// The same, told by another status.
    pub fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Another node leads what it is about, and answers at this URL.
    pub fn elsewhere(problem: Problem, location: String) -> Self {
        let detail = Detail { leader_address: location, ..Detail::default() };
        Self { problem: Problem { detail: Some(detail), ..problem }, status: StatusCode::TEMPORARY_REDIRECT }
    }

    pub fn code(&self) -> Code {
        self.problem.code
    }

    pub fn text(&self) -> &str {
        &self.problem.text
    }

    /// Whether the cluster was only busy or electing, so that a request that is safe to repeat may soon succeed.
    pub fn is_transient(&self) -> bool {
        matches!(self.code(), Code::NotLeader | Code::Overloaded | Code::MaybeDone)
    }

    pub fn into_problem(self) -> Problem {
        self.problem
    }

    /// Of a body that is only the part of its message at `path`.
    pub fn outside(mut self, path: &str) -> Self {
        if let Some(rest) = self.problem.text.strip_prefix(path).and_then(|rest| rest.strip_prefix(['.', ':'])) {
            self.problem.text = rest.trim_start().to_owned();
        }
        self
    }

    /// Of a part of what was sent.
    pub fn within(self, path: &str) -> Self {
        Self { problem: Problem { text: format!("{path}.{}", self.problem.text), ..self.problem }, ..self }
    }
}

/// The path that a text begins with, like `retry.attempts: must be ...`.
fn field(text: &str) -> Option<&str> {
    let (paths, _) = text.split_once(": ")?;
    let first = paths.split(", ").next()?;
    let is_path = |text: &str| text.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.[]".contains(letter));
    Some(first).filter(|first| !first.is_empty() && paths.split(", ").all(is_path))
}

impl From<Failure> for ProblemShown {
    fn from(Failure { problem: Problem { code, text, detail }, status }: Failure) -> Self {
        let of = |is_told| detail.as_ref().filter(|_| is_told);
        let waits = matches!(code, Code::Overloaded | Code::NotLeader | Code::LimitReached);
        let quota = of(code == Code::LimitReached).filter(|detail| detail.used_up != 0);
        Self {
            field: (code == Code::InvalidRequest).then(|| field(&text).map(str::to_owned)).flatten(),
            retry_after_ms: of(waits).map(|detail| detail.retry_after_ms).filter(|ms| *ms > 0),
            r#type: format!("/docs/errors/{}", code.name()),
            title: code.name().replace('_', " "),
            status: status.as_u16(),
            detail: text,
            code: code.name(),
            advice: code.advice(),
            version: of(code == Code::Conflict).map(|detail| detail.version),
            occurrence: of(code == Code::TooLate).map(|detail| detail.occurrence),
            attempt: of(code == Code::TooLate).map(|detail| detail.attempt),
            quota: quota.map(|detail| detail.used_up().as_str_name().to_ascii_lowercase()),
            quota_max: quota.map(|detail| detail.quota_max),
        }
    }
}

/// What there is to say about a code, for people.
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

/// What any request may be answered with instead.
#[derive(IntoResponses)]
#[expect(dead_code, reason = "it is there to be described")]
pub(super) enum Refusals {
    /// With `Prefer: redirect`: another node leads what this is about, and answers at `Location`
    #[response(status = 307, content_type = "application/problem+json")]
    Elsewhere(ProblemShown),
    /// The request is against the rules: `detail` begins with the path of the field
    #[response(status = 400, content_type = "application/problem+json")]
    Invalid(ProblemShown),
    /// Nobody is known by what the header `Authorization` says
    #[response(status = 401, content_type = "application/problem+json")]
    Unknown(ProblemShown),
    /// Whoever asks may not do this
    #[response(status = 403, content_type = "application/problem+json")]
    Forbidden(ProblemShown),
    /// There is no such thing, or none within reach of whoever asks
    #[response(status = 404, content_type = "application/problem+json")]
    NotFound(ProblemShown),
    /// An attempt may be out, it was changed since, or a lease is stale
    #[response(status = 409, content_type = "application/problem+json")]
    Conflict(ProblemShown),
    /// The body is too large
    #[response(status = 413, content_type = "application/problem+json")]
    TooLarge(ProblemShown),
    /// The body is no JSON, by its header
    #[response(status = 415, content_type = "application/problem+json")]
    NoJson(ProblemShown),
    /// A limit is reached; nothing was done. With a quota of registrations a second, the headers `RateLimit-Policy` and `RateLimit` say what it is, and when there is more
    #[response(status = 429, content_type = "application/problem+json")]
    LimitReached(ProblemShown),
    /// There is no room now, or nobody leads what this is about; nothing was done. Ask again after `Retry-After`
    #[response(status = 503, content_type = "application/problem+json")]
    Busy(ProblemShown),
    /// Nobody knows whether it was done
    #[response(status = 504, content_type = "application/problem+json")]
    MaybeDone(ProblemShown),
}

/// Seconds, at least one.
fn retry_after(code: Code, detail: Option<&Detail>) -> Option<u64> {
    let ms = detail.map_or(0, |detail| detail.retry_after_ms);
    matches!(code, Code::Overloaded | Code::NotLeader | Code::LimitReached).then(|| ms.div_ceil(1_000).max(1))
}

/// What a quota is and when there is more of it, as `draft-ietf-httpapi-ratelimit-headers` has it: of those that count within a second.
fn rate_limit(detail: Option<&Detail>, seconds: Option<u64>) -> Vec<(HeaderName, HeaderValue)> {
    let per_second = |detail: &&Detail| detail.used_up() == UsedUp::RegistrationsPerSecond;
    let Some((detail, seconds)) = detail.filter(per_second).zip(seconds) else {
        return Vec::new();
    };
    let (name, most) = (Limited::Registrations.name(), detail.quota_max);
    let header = |text: String| HeaderValue::try_from(text).expect("letters and numbers");
    vec![
        (RATE_LIMIT, header(format!("\"{name}\";r=0;t={seconds}"))),
        (RATE_LIMIT_POLICY, header(format!("\"{name}\";q={most};w=1"))),
    ]
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let location = self.problem.detail.as_ref().filter(|_| self.status == StatusCode::TEMPORARY_REDIRECT);
        let location = location.and_then(|detail| HeaderValue::try_from(&detail.leader_address).ok());
        let (status, seconds) = (self.status, retry_after(self.code(), self.problem.detail.as_ref()));
        let limits = rate_limit(self.problem.detail.as_ref(), seconds);
        let text = serde_json::to_string(&ProblemShown::from(self)).expect("it is made of texts and numbers");
        let mut response = (status, [(CONTENT_TYPE, "application/problem+json")], text).into_response();
        if let Some(seconds) = seconds {
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response.headers_mut().extend(limits);
        response.headers_mut().extend(location.map(|location| (LOCATION, location)));
        if status == StatusCode::UNAUTHORIZED {
            let ways = HeaderValue::from_static("Basic realm=\"boomerang\", charset=\"UTF-8\", Bearer");
            response.headers_mut().insert(WWW_AUTHENTICATE, ways);
        }
        response
    }
}

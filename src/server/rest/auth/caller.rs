//! Authenticates HTTP requests, and provides [`HttpCaller`], through which handlers call the
//! service.
//!
//! Every request carries its own credentials: `Authorization: Basic` with a client ID and password,
//! or `Bearer` with an API key or a JWT. The header is optional if the connection has a client
//! certificate or the node requires no authentication. A browser may send a login cookie instead.
//!
//! Requests with the same credentials and address share a session, whose ID is a keyed hash of
//! them. Finding that session proves the credentials, except for a password: it could be a guess,
//! so it must pass the limits on failed logins once per connection.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Query};
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderName, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_base::budget::Permit;
use boomerang_base::trace::TraceContext;
use boomerang_core::locks::Mutex;
use boomerang_core::{ClientId, NamespaceId, QueueName};
use boomerang_model::SlotLeader;
#[cfg(not(test))]
use boomerang_openapi::IntoParams;
use boomerang_service::Service;
use boomerang_service::api::{self, with_request_id};
use boomerang_service::auth::Origin;
use boomerang_service::auth::sessions::{SESSION_ID_BYTES, Session, SessionError};
use boomerang_service::cancel_targets::{lookup_for, pin_target};
use boomerang_service::jobs::worker_batches::WorkerRequest;
use boomerang_service::login::handshake::{SessionOptions, authenticate};
use boomerang_service::login::logins::Login;
use boomerang_service::problem::Problem;
use boomerang_wire::PROTOCOL;
use boomerang_wire::operations::{Request as Operation, operation};
use boomerang_wire::problems::Code;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{AuthHandshake, UniqueRequestId};
use data_encoding::HEXLOWER;
use futures::future::BoxFuture;
use hmac::{Hmac, KeyInit, Mac};
use rand::Rng as _;
use serde::Deserialize;
use sha2::Sha256;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
#[cfg(test)]
use utoipa::IntoParams;

use super::cookies::{CookieJar, check_same_origin};
use crate::headers::header_items;
use crate::memory::{BUDGET_WAIT, RequestMemory};
use crate::page_tokens::FilterHash;
use crate::rest::Rest;
use crate::rest::error::Failure;
use crate::rest::tasks::IDEMPOTENCY_KEY;

/// Header that selects the namespace, as an alternative to the query parameter.
pub(crate) const NAMESPACE: &str = "boomerang-namespace";
const REQUEST_ID: HeaderName = HeaderName::from_static("boomerang-request-id");
const REPEAT: HeaderName = HeaderName::from_static("boomerang-repeat");
/// With `Prefer: redirect`, the client is redirected to the leader instead of having its request
/// forwarded.
const PREFER: HeaderName = HeaderName::from_static("prefer");
/// Path prefix of the publish endpoint. The receiver's URL follows it.
pub(crate) const PUBLISH_PREFIX: &str = "/v1/publish/";

/// The connection on which a request arrived.
#[derive(Clone)]
pub(crate) struct ConnectionInfo {
    pub origin: Origin,
    /// URL scheme: "http" or "https".
    pub scheme: &'static str,
    /// The memory of this request.
    pub memory: Arc<RequestMemory>,
    /// Cancelled shortly before the connection closes, so that streams and long polls can finish.
    pub closing: CancellationToken,
    /// Permits for long polls that may wait for their full duration.
    pub long_polls: Arc<Semaphore>,
    /// The ID of the session whose password was verified last on this connection.
    pub password_session: Arc<Mutex<Option<String>>>,
}

pub(crate) fn request_memory(extensions: &Extensions) -> Arc<RequestMemory> {
    let connection = extensions.get::<ConnectionInfo>();
    connection.expect("the listener attaches the connection info").memory.clone()
}

pub(crate) struct HttpAuthenticator {
    /// The node accepts requests without credentials.
    is_open: bool,
    /// Computes session IDs. Its secret is random per process and never persisted.
    mac: Hmac<Sha256>,
}

impl HttpAuthenticator {
    pub fn new(is_open: bool) -> Self {
        let mut key = [0; 32];
        rand::rng().fill_bytes(&mut key);
        let mac = Hmac::new_from_slice(&key).expect("HMAC accepts keys of any length");
        Self { is_open, mac }
    }

    /// Hashes the parsed credentials rather than the header, because the same credentials can be
    /// written in many ways.
    fn session_id(&self, origin: &Origin, handshake: &AuthHandshake) -> String {
        let mut mac = self.mac.clone();
        let certificate =
            origin.cert_identity.as_ref().map_or("", |certificate| certificate.client.as_str());
        let address = match origin.address.ip() {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let AuthHandshake { namespace, client_id, password, token, .. } = handshake;
        let [namespace, client_id, password, token] =
            [namespace, client_id, password, token].map(String::as_bytes);
        // Prefix each part with its length, so that the concatenation is unambiguous.
        for part in
            [&address.octets()[..], certificate.as_bytes(), namespace, client_id, password, token]
        {
            mac.update(&(part.len() as u64).to_be_bytes());
            mac.update(part);
        }
        HEXLOWER.encode(&mac.finalize().into_bytes()[..SESSION_ID_BYTES])
    }

    async fn session(
        &self,
        service: &Service,
        origin: &Origin,
        password_session: &Mutex<Option<String>>,
        authorization: &[u8],
        namespace: String,
    ) -> Result<(String, Arc<Session>), Problem> {
        let handshake = AuthHandshake {
            namespace,
            protocol: PROTOCOL,
            ..self.parse_authorization(origin, authorization)?
        };
        let id = self.session_id(origin, &handshake);
        let has_password = !handshake.password.is_empty();
        let mut is_possible_guess = false;
        if has_password {
            // A proxy may send many callers' requests on one connection. Any other password
            // therefore clears the verified one, which could otherwise confirm a later guess.
            let mut verified = password_session.lock();
            verified.take_if(|verified| *verified != id);
            is_possible_guess = verified.is_none();
        }
        // Refresh the session on every use. This keeps it alive, and gives a long-running request
        // the session's full lifetime.
        let resume = || service.sessions().resume(&id, service.real_ms());
        if !is_possible_guess
            && let Ok(session) = resume()
            && !service.is_erased(&session)
        {
            return Ok((id, session));
        }
        let options = SessionOptions {
            id: Some(id.clone()),
            accepts_suspended: true,
            ..SessionOptions::default()
        };
        authenticate(service.login(), handshake, origin, options).await?;
        if has_password {
            *password_session.lock() = Some(id.clone());
        }
        // A snapshot of the system shard revokes all sessions, also those with valid credentials.
        let revoked = |_| Problem::overloaded("the new session was revoked; retry", Duration::ZERO);
        let session = resume().map_err(revoked)?;
        Ok((id, session))
    }

    fn parse_authorization(
        &self,
        origin: &Origin,
        authorization: &[u8],
    ) -> Result<AuthHandshake, Problem> {
        let authorization =
            std::str::from_utf8(authorization).map_err(|_| invalid_header())?.trim();
        let (scheme, value) = authorization.split_once(' ').unwrap_or((authorization, ""));
        let value = value.trim();
        if authorization.is_empty() {
            return match (&origin.cert_identity, self.is_open) {
                (None, false) => {
                    Err(Problem::unauthorized("missing credentials; send an Authorization header"))
                }
                (None, true) => Ok(AuthHandshake {
                    client_id: ClientId::ADMIN.to_owned(),
                    ..Default::default()
                }),
                (Some(_), _) => Ok(AuthHandshake::default()),
            };
        }
        if scheme.eq_ignore_ascii_case("bearer") && !value.is_empty() {
            return Ok(AuthHandshake { token: value.to_owned(), ..Default::default() });
        }
        if scheme.eq_ignore_ascii_case("basic") {
            let pair = BASE64.decode(value).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            let (client_id, password) =
                pair.as_deref().and_then(|pair| pair.split_once(':')).ok_or_else(invalid_header)?;
            return Ok(AuthHandshake {
                client_id: client_id.to_owned(),
                password: password.to_owned(),
                ..Default::default()
            });
        }
        Err(invalid_header())
    }
}

fn invalid_header() -> Problem {
    Problem::unauthorized(
        "the Authorization header must be 'Basic' with a client ID and password, or 'Bearer' with \
         an API key or JWT",
    )
}

/// Query parameter that selects the namespace of a request.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(crate) struct NamespaceParam {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role. Can also be set with the
    /// `Boomerang-Namespace` header
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    namespace: Option<String>,
}

/// The `traceparent` header, for the operations that create work. [`HttpCaller`] reads it from
/// every request.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "used only to generate the OpenAPI document")]
pub(crate) struct TraceParam {
    /// W3C Trace Context of the caller's span. The tasks, jobs or runs that the request creates
    /// belong to that trace. An invalid value is ignored
    traceparent: Option<String>,
}

/// The `Idempotency-Key` header.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "used only to generate the OpenAPI document")]
pub(crate) struct IdempotencyParam {
    /// Makes retries safe: requests with the same key return the result of the first one
    #[param(rename = "Idempotency-Key")]
    idempotency_key: Option<String>,
}

/// An authenticated HTTP client. Handlers call the service through it.
#[derive(Clone)]
pub(crate) struct HttpCaller {
    rest: Rest,
    session: Arc<Session>,
    auth_source: AuthSource,
    scheme: &'static str,
    closing: CancellationToken,
    long_polls: Arc<Semaphore>,
    memory: Arc<RequestMemory>,
    /// Set if the request has `Prefer: redirect`.
    redirect: Option<RedirectPreference>,
    /// The request's `traceparent` header, if it is valid.
    trace: Option<TraceContext>,
    /// From the headers `Boomerang-Request-Id` and `Boomerang-Repeat`.
    request_id: Option<UniqueRequestId>,
    /// The `Idempotency-Key` header, for a cancellation. Other handlers read it themselves.
    idempotency_key: Option<HeaderValue>,
}

/// How the caller authenticated. Long-running requests use it to check that the caller is still
/// authenticated.
#[derive(Clone)]
enum AuthSource {
    /// A session on this node, and its ID. After the session has ended, the same credentials can
    /// open another with that ID, and with other roles.
    Session(String, Arc<Session>),
    Login(Arc<Login>),
}

#[derive(Clone)]
struct RedirectPreference {
    /// Path and query of the request.
    path: String,
    /// The caller's original session, which forwards requests to the leader instead of redirecting.
    /// [`HttpCaller::without_redirect`] restores it.
    forwarding_session: Arc<Session>,
}

impl RedirectPreference {
    /// Returns `None` unless the request has `Prefer: redirect`.
    fn from_request(parts: &Parts, forwarding_session: &Arc<Session>) -> Option<Self> {
        let prefers_redirect = header_items(&parts.headers, PREFER).any(|item| item == "redirect");
        let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
        prefers_redirect
            .then(|| Self { path: path.to_owned(), forwarding_session: forwarding_session.clone() })
    }
}

impl HttpCaller {
    /// Authenticates with the `Authorization` header or, if that is absent, with the login cookie.
    fn authenticate_request<'a>(
        rest: &'a Rest,
        connection: &'a ConnectionInfo,
        parts: &'a Parts,
    ) -> BoxFuture<'a, Result<Self, Failure>> {
        Box::pin(async move {
            let authorization =
                parts.headers.get(AUTHORIZATION).map_or(&[][..], |value| value.as_bytes());
            // Accept the cookie only under `/v1`, where no GET has side effects. A GET cannot be
            // protected from CSRF: over plain HTTP, a link on another site is indistinguishable
            // from a URL that the user typed.
            let is_for_panel = !rest.panel.is_off && parts.uri.path().starts_with("/v1/");
            let accepts_cookie =
                authorization.is_empty() && !rest.authenticator.is_open && is_for_panel;
            if accepts_cookie
                && let Some(login) =
                    CookieJar::new(rest, connection.scheme, parts).get::<Login>()?
            {
                check_same_origin(rest, parts)?;
                let namespace = namespace(parts)?;
                let address = connection.origin.address.ip();
                let session = login.session(rest.service.login(), &namespace, address).await?;
                return Ok(Self::new(
                    rest,
                    connection,
                    Arc::new(session),
                    AuthSource::Login(Arc::new(login)),
                ));
            }
            if !parts.method.is_safe() && is_cross_site(parts, &rest.origins) {
                let text =
                    "cross-site request rejected; to allow its origin, add it to --cors-origins";
                return Err(Problem::unauthorized(text).into());
            }
            let session = rest.authenticator.session(
                &rest.service,
                &connection.origin,
                &connection.password_session,
                authorization,
                namespace(parts)?,
            );
            let (id, session) = session.await.map_err(Failure::unauthenticated)?;
            // A suspended namespace may finish its running jobs. So for requests that may report on
            // a job, leave the check to the service, which knows the operation.
            let has_prefix = |prefix| parts.uri.path().starts_with(prefix);
            let may_report_on_job = !parts.method.is_safe()
                && ["/v1/jobs/", "/v1/workers/"].into_iter().any(has_prefix);
            if !may_report_on_job {
                rest.service.check_suspension(&session)?;
            }
            Ok(Self::new(rest, connection, session.clone(), AuthSource::Session(id, session)))
        })
    }

    fn new(
        rest: &Rest,
        connection: &ConnectionInfo,
        session: Arc<Session>,
        auth_source: AuthSource,
    ) -> Self {
        connection.memory.mark_authenticated(session.caller.holder());
        Self {
            rest: rest.clone(),
            session,
            auth_source,
            scheme: connection.scheme,
            closing: connection.closing.clone(),
            long_polls: connection.long_polls.clone(),
            memory: connection.memory.clone(),
            redirect: None,
            trace: None,
            request_id: None,
            idempotency_key: None,
        }
    }

    pub fn session(&self) -> &Arc<Session> {
        &self.session
    }

    /// The browser login, if the caller authenticated with a cookie.
    pub fn login(&self) -> Option<&Login> {
        match &self.auth_source {
            AuthSource::Login(login) => Some(login),
            AuthSource::Session(..) => None,
        }
    }

    /// Ignores `Prefer: redirect`. Use it for operations that span several leaders and so have no
    /// single node to redirect to.
    pub fn without_redirect(self) -> Self {
        match self.redirect {
            Some(RedirectPreference { forwarding_session, .. }) => {
                Self { session: forwarding_session, redirect: None, ..self }
            }
            None => self,
        }
    }

    /// Fails if the caller's session or login has ended since the request started. A session that
    /// is still valid is refreshed.
    pub fn check_authenticated(&self) -> Result<(), Failure> {
        let result = match &self.auth_source {
            AuthSource::Session(id, session) => {
                let service = &self.rest.service;
                match service.sessions().resume(id, service.real_ms()) {
                    Ok(current) if Arc::ptr_eq(&current, session) => Ok(()),
                    Ok(_) => Err(SessionError::Unknown.into()),
                    Err(error) => Err(error.into()),
                }
            }
            AuthSource::Login(login) => login.identity(self.rest.service.login()).map(drop),
        };
        result.map_err(Failure::unauthenticated)
    }

    pub fn request_id(&self) -> Option<&UniqueRequestId> {
        self.request_id.as_ref()
    }

    pub fn namespace(&self) -> NamespaceId {
        self.session.caller.owner.namespace
    }

    pub fn memory(&self) -> &Arc<RequestMemory> {
        &self.memory
    }

    /// For one message of a request that is a stream.
    pub fn with_memory(self, memory: RequestMemory) -> Self {
        Self { memory: Arc::new(memory), request_id: None, idempotency_key: None, ..self }
    }

    /// Event and log streams are limited, because each one polls for updates.
    pub fn stream_permit(&self) -> Result<Permit, Failure> {
        let streams = &self.rest.service.budgets().streams;
        streams.try_acquire(self.session.caller.holder(), 1).map_err(|error| {
            let text = format!("{error}; close another event or log stream");
            Problem::new(Code::LimitReached, text).into()
        })
    }

    /// Resolves when the connection is about to close.
    pub fn closing(&self) -> WaitForCancellationFutureOwned {
        self.closing.clone().cancelled_owned()
    }

    /// Returns `None` if the connection already has its maximum of waiting long polls.
    pub fn long_poll_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.long_polls.try_acquire().ok()
    }

    /// Changes whenever this node records an event.
    pub fn event_updates(&self) -> watch::Receiver<u64> {
        self.rest.service.metrics().events.subscribe()
    }

    pub fn check_quorum(&self) -> Result<(), Failure> {
        Ok(self.rest.service.router().check_quorum()?)
    }

    pub fn is_single_node(&self) -> bool {
        self.rest.service.router().is_single_node()
    }

    pub async fn call<O: Operation>(&self, request: O) -> Result<O::Response, Failure> {
        let response = self.call_any(request.into()).await?;
        Ok(O::response_in(*response).expect("the response type matches the request type"))
    }

    pub async fn call_any(&self, mut request: Payload) -> Result<Box<Payload>, Failure> {
        let message = operation(&request).map_or("", |operation| operation.message);
        let to_failure = |problem| match self.redirect_location(&problem) {
            Some(location) => Failure::redirect(problem, location),
            None => Failure::of_request(message, problem),
        };
        if let Some(key) = self.idempotency_key.as_ref().filter(|key| !key.is_empty())
            && let Some(lookup) = lookup_for(&self.session, &request)
        {
            let service = &self.rest.service;
            let key = String::from_utf8_lossy(key.as_bytes());
            let found = self.memory.call(service, &self.session, lookup, self.trace).await;
            let pinned = pin_target(service, &self.session, &mut request, &key, found);
            Box::pin(pinned).await.map_err(to_failure)?;
        }
        // A client's page token starts with a hash of the list's filter. Check and remove the hash
        // here, and add it to the response's page tokens below.
        let page_filter = FilterHash::unbind(&self.session, &mut request)?;
        let session = with_request_id(self.session.clone(), &request, self.request_id.as_ref())?;
        let result = self.memory.call(&self.rest.service, &session, request, self.trace).await;
        let mut response = result.map_err(to_failure)?;
        page_filter.bind(&mut response);
        Ok(response)
    }

    /// Like [`Self::call`] for each of a worker's requests. See [`api::call_each`].
    pub async fn call_each<O: WorkerRequest>(
        &self,
        requests: Vec<(usize, O)>,
        mut on_result: impl FnMut(usize, Result<O::Response, Failure>),
    ) {
        let mut on_result = |index, result: Result<_, Problem>| {
            on_result(index, result.map_err(|problem| Failure::of_request(O::MESSAGE, problem)));
        };
        if let Err(exhausted) = self.memory.admit(&O::default().into(), BUDGET_WAIT).await {
            return requests.iter().for_each(|(index, _)| on_result(*index, Err(exhausted.into())));
        }
        api::call_each(&self.rest.service, &self.session, requests, self.trace, on_result).await;
    }

    /// The leader of each slot that an idempotency key can name, for tasks or for a queue's jobs.
    pub fn leaders(&self, queue: Option<&QueueName>) -> Vec<SlotLeader> {
        let service = &self.rest.service;
        let ranges = match queue {
            None => service.router().slot_leaders(),
            Some(queue) => service.partition_leaders(self.namespace(), queue),
        };
        let url = |address| format!("{}://{address}", self.scheme);
        let leaders = ranges.into_iter();
        leaders.map(|(address, slots)| SlotLeader { url: address.map(url), slots }).collect()
    }

    /// Returns the URL of this request on the leader, if the caller prefers a redirect and the
    /// leader is known.
    fn redirect_location(&self, problem: &Problem) -> Option<String> {
        let RedirectPreference { path, .. } = self.redirect.as_ref()?;
        let leader = problem
            .detail
            .as_ref()
            .map(|detail| &detail.leader_address)
            .filter(|address| !address.is_empty())?;
        let nodes = self.rest.service.router().cluster().nodes();
        let node = nodes.into_iter().find(|node| node.tcp == *leader)?;
        (!node.http.is_empty()).then(|| format!("{}://{}{path}", self.scheme, node.http))
    }
}

/// Detects cross-site requests by the `Origin` and `Sec-Fetch-Site` headers, which only browsers
/// send.
fn is_cross_site(parts: &Parts, allowed: &[HeaderValue]) -> bool {
    if parts.headers.get(ORIGIN).is_some_and(|origin| allowed.contains(origin)) {
        return false;
    }
    let text = |name| parts.headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host =
        parts.uri.authority().map(|authority| authority.as_str()).or_else(|| text(HOST.as_str()));
    let origin_host =
        text(ORIGIN.as_str()).map(|origin| origin.split_once("://").map_or("", |(_, host)| host));
    text("sec-fetch-site") == Some("cross-site")
        || origin_host.is_some_and(|origin_host| Some(origin_host) != host)
}

/// Returns the namespace from the header or the query, or an empty string if there is none. The
/// query of the publish endpoint is ignored, because it belongs to the receiver's URL.
fn namespace(parts: &Parts) -> Result<String, Failure> {
    let requested = match parts.headers.get(NAMESPACE) {
        Some(value) => Some(
            value
                .to_str()
                .map_err(|_| Failure::invalid("Boomerang-Namespace", "must be visible ASCII"))?
                .to_owned(),
        ),
        None if parts.uri.path().starts_with(PUBLISH_PREFIX) => None,
        None => {
            let Query(NamespaceParam { namespace }) = Query::try_from_uri(&parts.uri)
                .map_err(|_| Failure::invalid("namespace", "must not be repeated"))?;
            namespace
        }
    };
    match requested.as_deref() {
        Some("") => Err(Failure::invalid("namespace", "must not be empty")),
        _ => Ok(requested.unwrap_or_default()),
    }
}

impl FromRequestParts<Rest> for HttpCaller {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, rest: &Rest) -> Result<Self, Failure> {
        let connection = parts
            .extensions
            .get::<ConnectionInfo>()
            .expect("the listener attaches the connection info");
        let mut http_caller = Self::authenticate_request(rest, connection, parts).await?;
        let traceparent = parts.headers.get("traceparent").and_then(|value| value.to_str().ok());
        http_caller.trace = traceparent.and_then(TraceContext::parse);
        http_caller.request_id = parts.headers.get(REQUEST_ID).map(|id| UniqueRequestId {
            id: String::from_utf8_lossy(id.as_bytes()).into_owned(),
            is_repeat: parts
                .headers
                .get(REPEAT)
                .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true")),
        });
        http_caller.idempotency_key = parts.headers.get(IDEMPOTENCY_KEY).cloned();
        let redirect = RedirectPreference::from_request(parts, &http_caller.session);
        let Some(redirect) = redirect else { return Ok(http_caller) };
        // Use a separate session that redirects. The cached one is shared with requests that must
        // still be forwarded.
        let session = http_caller.session.with_redirects();
        Ok(Self { session: Arc::new(session), redirect: Some(redirect), ..http_caller })
    }
}

#[cfg(test)]
mod tests {
    use boomerang_service::test_util::TestNode;
    use boomerang_wire::proto::ClientRegistrationRequest;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn session_confirms_a_password_only_on_its_own_connection() {
        let node = TestNode::start().await;
        let request = ClientRegistrationRequest {
            client_id: "user".into(),
            password: "right".into(),
            ..Default::default()
        };
        node.call(&node.admin(), request).await.unwrap();
        let authenticator = HttpAuthenticator::new(false);
        let origin = Origin { address: ([10, 0, 0, 1], 5_000).into(), cert_identity: None };
        let log_in = async |connection: &Mutex<Option<String>>, password: &str| {
            let header = format!("Basic {}", BASE64.encode(format!("user:{password}")));
            let session = authenticator.session(
                &node.service,
                &origin,
                connection,
                header.as_bytes(),
                String::new(),
            );
            session.await.map(drop).map_err(|problem| problem.code)
        };
        let established = Mutex::default();
        let shared = Mutex::default();
        assert_eq!(log_in(&established, "right").await, Ok(()));
        assert_eq!(log_in(&shared, "right").await, Ok(()));
        for _ in 0..20 {
            assert_eq!(log_in(&shared, "wrong").await, Err(Code::Unauthorized));
        }
        assert_eq!(log_in(&shared, "right").await, Err(Code::Overloaded));
        assert_eq!(log_in(&Mutex::default(), "right").await, Err(Code::Overloaded));
        assert_eq!(log_in(&established, "right").await, Ok(()));
    }
}

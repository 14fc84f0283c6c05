//! The HTTP listener. Serves the [`rest`] and gRPC APIs, and these operational endpoints:
//!
//! - `/healthz`: fails only if a restart would help. Intended for liveness probes.
//! - `/readyz`: succeeds if this node can serve requests, itself or by forwarding them. Otherwise
//!   it reports the reason. Intended for load balancers.
//! - `/metrics`: metrics in the Prometheus or OpenMetrics text format. The tenants' names in them
//!   require a role in all namespaces.
//! - `/v1/shards`: the leader of each shard.
//! - `/v1/shards/{n}/leader`: served by the shard's leader. Other nodes redirect to it with `307`.
//!
//! A node that runs without authentication accepts only requests for a loopback host, and rejects
//! requests from web pages on other hosts. Otherwise a web page in a developer's browser could
//! control the node through CSRF or DNS rebinding. If the node listens beyond loopback, which
//! requires `--insecure-no-auth`, it also accepts the hosts that public DNS cannot rebind. Web
//! pages must still be on loopback.

mod backlog;
mod response;

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Extension, Path, Request, State};
use axum::http::header;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use boomerang_base::budget::Holder;
use boomerang_base::metrics::without_names;
use boomerang_base::os;
use boomerang_base::read_turns::InTurns;
use boomerang_core::locks::Mutex;
use boomerang_core::{GroupId, ShardId};
use boomerang_service::Service;
use boomerang_service::auth::Origin;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryFutureExt};
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SetOnce};
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::backlog::{Backlog, WINDOW_BYTES};
use self::response::StreamExecutor;
use crate::connection_limiter::{ConnectionLimiter, ConnectionPermit};
use crate::grpc::health;
use crate::headers::{header_text, target_host};
use crate::memory::RequestMemory;
use crate::rest;
use crate::rest::auth::caller::ConnectionInfo;
use crate::rest::auth::metrics::ShowNames;
use crate::rest::json::ok;
use crate::rest::{Rest, RestSettings};
use crate::tls::{AlpnProtocol, Tls, client_identity, is_encrypted};
use crate::{compat, grpc, proxy};

/// `Retry-After` for a shard without a leader. An election takes about a second.
const RETRY_AFTER_SECONDS: &str = "1";
/// Timeout for receiving request headers, measured from the connection's first byte or from the end
/// of the previous request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const HEADER_BYTES_MAX: usize = 16 * 1024;
/// Memory of a request's Tokio task and futures, and of its response's headers.
const REQUEST_BYTES: usize = 8 * 1024;
/// Memory of an entry in a header map, without its name and value.
const HEADER_ENTRY_BYTES: usize = 128;
const STREAMS_PER_CONNECTION_MAX: u32 = 256;
/// Further long polls on a connection wait only briefly, so that they cannot occupy all its streams
/// and delay heartbeats.
pub(crate) const LONG_POLLS_PER_CONNECTION_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize / 2;
/// A connection is closed at this age, which frees the memory that its buffers have grown to.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(15 * 60);
/// An idle HTTP/2 connection is pinged after this long, and closed if it stays silent for the same
/// time again.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// How long in-flight requests may take to finish when the node shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// How long in-flight requests may take to finish when a connection is closed gracefully.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long `/metrics` waits for current values. After that, it responds with the previous ones.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// Limits the share of time spent on rendering metrics, however often they are requested. Each
/// rendering adds this multiple of its duration to a debt, which passing time pays off.
const RENDER_COST_FACTOR: u32 = 10;
/// A scrape waits only for the debt above this, so that occasional scrapes do not wait. It is also
/// the longest wait.
const RENDER_BURST: Duration = Duration::from_secs(1);

/// The node state that the operational endpoints expose. Only [`NodeMonitor::refresh_metrics`] may
/// block.
pub trait NodeMonitor: Send + Sync + 'static {
    /// Returns why the node is not ready, or `None` if it is ready.
    fn not_ready(&self) -> Option<String>;
    /// Returns the problem that a restart would fix, if there is one.
    fn needs_restart(&self) -> Option<String>;
    /// Reads the values that [`NodeMonitor::refresh_metrics`] needs from the store. Must return
    /// promptly even if the disk hangs.
    fn survey_store(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
    /// Updates the metrics that are computed on demand.
    fn refresh_metrics(&self);
    fn metrics(&self) -> String;
}

#[derive(Clone)]
pub struct HttpSettings {
    pub limiter: ConnectionLimiter,
    pub rest: RestSettings,
    pub write_timeout: Duration,
}

/// Serves connections until `stop` is cancelled. Health checks and metrics are served at once. All
/// other requests wait until `service` is set.
pub async fn serve(
    listener: TcpListener,
    node: Arc<dyn NodeMonitor>,
    service: Arc<SetOnce<Arc<Service>>>,
    HttpSettings { limiter, rest, write_timeout }: HttpSettings,
    tls: Tls,
    stop: CancellationToken,
) {
    let is_exposed = listener.local_addr().is_ok_and(|address| !address.ip().is_loopback());
    let is_allowed_host: HostFilter = if is_exposed { is_private_host } else { is_loopback_host };
    let hosts = rest.open.then_some(is_allowed_host);
    let scrapes = (node.clone(), Arc::new(Scrapes::default()));
    let scrape = axum::Router::new().route("/metrics", get(metrics)).with_state(scrapes);
    let probes = axum::Router::new()
        .route("/healthz", get(healthy))
        .route("/readyz", get(ready))
        .with_state(node.clone())
        .merge(health::routes(node));
    let routers = Arc::new(Routers {
        starting: with_host_check(probes.clone().merge(scrape.clone()), hosts),
        started: SetOnce::new(),
    });
    let add_api = async {
        let service = service.wait().await.clone();
        let router = axum::Router::new()
            .route("/v1/shards", get(shards))
            .route("/v1/shards/{shard}/leader", get(leader))
            .with_state(service.clone())
            .merge(probes)
            .merge(api_routes(service, rest, scrape))
            .fallback(rest::not_found);
        assert!(routers.started.set(with_host_check(router, hosts)).is_ok(), "only set here");
    };
    let connections = TaskTracker::new();
    let accept = async {
        while let Some((stream, peer, permit)) =
            stop.run_until_cancelled(limiter.accept(&listener)).await
        {
            connections.spawn(serve_connection(
                stream,
                peer,
                permit,
                routers.clone(),
                tls.clone(),
                write_timeout,
                stop.clone(),
            ));
        }
    };
    futures::future::join(accept, stop.run_until_cancelled(add_api)).await;
    connections.close();
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, connections.wait()).await;
}

/// Builds the router for the REST and gRPC APIs, and for the compatibility APIs that are enabled.
pub(crate) fn api_routes(
    service: Arc<Service>,
    settings: RestSettings,
    metrics: axum::Router,
) -> axum::Router {
    let rest = Rest::new(service, &settings);
    let mut compatible = axum::Router::new();
    if settings.original_web {
        compatible = compatible.merge(compat::original::web::routes());
    }
    if let Some(timeout_ms) = settings.compat_jobs_timeout_ms {
        let jobs = compat::jobs::routes(timeout_ms);
        compatible = compatible.merge(rest::middleware::with_cors(jobs, &settings.origins));
    }
    rest::routes(&rest, &settings, metrics)
        .merge(compatible.with_state(rest.clone()))
        .merge(grpc::routes(rest))
}

/// Whether to accept a request with this `Host` header.
type HostFilter = fn(&str) -> bool;

fn with_host_check(router: axum::Router, hosts: Option<HostFilter>) -> axum::Router {
    match hosts {
        Some(hosts) => router.layer(middleware::from_fn_with_state(hosts, check_host)),
        None => router,
    }
}

struct Routers {
    /// Serves only the paths for which [`is_probe`] is true.
    starting: axum::Router,
    started: SetOnce<axum::Router>,
}

fn is_probe(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz" | "/metrics") || path.starts_with(health::PATH_PREFIX)
}

async fn route(routers: Arc<Routers>, request: Request) -> Result<Response, Infallible> {
    let is_early_probe = !routers.started.initialized() && is_probe(request.uri().path());
    let router = if is_early_probe { &routers.starting } else { routers.started.wait().await };
    let respond = |request| {
        let response = TowerToHyperService::new(router.clone()).call(request);
        response.unwrap_or_else(|never| match never {})
    };
    Ok(rest::middleware::with_request_id(request, respond).await)
}

/// The memory of a request without its body.
fn head_bytes(request: &Request) -> usize {
    let headers = request.headers().iter();
    let headers =
        headers.map(|(name, value)| HEADER_ENTRY_BYTES + name.as_str().len() + value.len());
    let target = request.uri().path_and_query().map_or(0, |target| target.as_str().len());
    REQUEST_BYTES + target + headers.sum::<usize>()
}

/// Sets the limits and timeouts of HTTP/1 and HTTP/2.
fn connection_builder(executor: StreamExecutor) -> auto::Builder<StreamExecutor> {
    let mut builder = auto::Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(HEADER_BYTES_MAX);
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_connection_window_size(WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .max_header_list_size(
            u32::try_from(HEADER_BYTES_MAX).expect("the header limit fits in u32"),
        )
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_INTERVAL);
    builder
}

async fn serve_connection(
    stream: TcpStream,
    peer: SocketAddr,
    permit: ConnectionPermit,
    routers: Arc<Routers>,
    tls: Tls,
    write_timeout: Duration,
    stop: CancellationToken,
) {
    // hyper has no write timeout, so let the kernel disconnect a client that does not read.
    let _ = os::set_tcp_user_timeout(&stream, write_timeout.as_millis() as u32);
    let accepted = tokio::select! {
        accepted = tokio::time::timeout(HEADER_TIMEOUT, proxy::accept(stream, peer, &permit, &tls, AlpnProtocol::Http)) => accepted,
        () = permit.evicted() => return,
        () = stop.cancelled() => return,
    };
    let (stream, peer) = match accepted {
        Ok(Ok(accepted)) => accepted,
        Ok(Err(error)) => {
            return tracing::debug!(%error, "HTTP connection closed: handshake failed");
        }
        Err(_) => return,
    };
    let account = permit.account().clone();
    let builder = connection_builder(StreamExecutor { write_timeout, account: account.clone() });
    let first_request = CancellationToken::new();
    let first_request_signal = first_request.clone();
    let scheme = if is_encrypted(&stream) { "https" } else { "http" };
    let closing = CancellationToken::new();
    let closing_signal = closing.clone();
    let cert_identity = client_identity(&stream);
    let long_polls = Arc::new(Semaphore::new(LONG_POLLS_PER_CONNECTION_MAX));
    let password_session = Arc::new(Mutex::new(None));
    let proxies = permit.proxies().clone();
    let backlog = Arc::new(Mutex::new(Backlog::new(account.charge(0))));
    let socket_backlog = backlog.clone();
    let stream =
        InTurns::new(stream, permit.noisy_turns()).only_if(backlog.lock().is_noisy.clone());
    let socket =
        InspectReader::new(stream, move |input: &[u8]| socket_backlog.lock().receive(input));
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        first_request_signal.cancel();
        let (mut request, stream) = Backlog::track(&backlog, request);
        let address = proxies.caller(peer, request.headers());
        let holder = Holder::anonymous(address.ip());
        let memory = Arc::new(RequestMemory::new(&account, holder, head_bytes(&request)));
        request.extensions_mut().insert(ConnectionInfo {
            origin: Origin { address, cert_identity: cert_identity.clone() },
            scheme,
            memory: memory.clone(),
            closing: closing_signal.clone(),
            long_polls: long_polls.clone(),
            password_session: password_session.clone(),
        });
        // Boxed, so that a stream's Tokio task is small once it only sends the response.
        Box::pin(route(routers.clone(), request))
            .map_ok(move |response| response::charge(response, memory, stream))
    });
    let connection = builder.serve_connection(TokioIo::new(socket), service);
    let mut connection = std::pin::pin!(connection);
    // hyper applies no timeout before the first request, so enforce one here.
    let first_request_timeout = async {
        if tokio::time::timeout(HEADER_TIMEOUT, first_request.cancelled()).await.is_ok() {
            std::future::pending::<()>().await;
        }
    };
    // Resolves to true for a graceful close, or to false to drop the connection at once.
    let close_signal = async {
        tokio::select! {
            () = permit.evicted() => false,
            () = first_request_timeout => false,
            () = tokio::time::sleep(CONNECTION_AGE_MAX) => true,
            () = stop.cancelled() => true,
        }
    };
    let result = tokio::select! {
        result = connection.as_mut() => Some(result),
        // `FuturesUnordered` polls the future only when it is woken, rather than on every request.
        graceful = FuturesUnordered::from_iter([close_signal]).all(std::future::ready) => if graceful { None } else { return },
    };
    // On a graceful close, let in-flight requests finish.
    let result = match result {
        Some(result) => result,
        None => {
            closing.cancel();
            connection.as_mut().graceful_shutdown();
            tokio::select! {
                result = tokio::time::timeout(DRAIN_TIMEOUT, connection) => result.unwrap_or(Ok(())),
                () = permit.evicted() => return,
            }
        }
    };
    if let Err(error) = result {
        tracing::debug!(error = %error, "HTTP connection closed");
    }
}

/// Rejects requests for a host that is not allowed, and requests from pages that are not on
/// loopback.
async fn check_host(
    State(is_allowed): State<HostFilter>,
    request: Request,
    next: Next,
) -> Response {
    let target_host = target_host(request.uri(), request.headers());
    let page_origin = header_text(request.headers(), header::ORIGIN);
    // Subresource requests from another site's page, such as images, have no `Origin` header.
    let fetch_site = header_text(request.headers(), "sec-fetch-site");
    let violation = match (target_host, page_origin) {
        (Some(host), _) if !is_allowed(host) => Some(("Host", host)),
        (_, Some(origin))
            if !origin.split_once("://").is_some_and(|(_, host)| is_loopback_host(host)) =>
        {
            Some(("Origin", origin))
        }
        _ if fetch_site == Some("cross-site") => Some(("Sec-Fetch-Site", "cross-site")),
        _ => None,
    };
    match violation {
        None => next.run(request).await,
        Some((name, value)) => {
            let sanitized: String =
                value.chars().filter(|c| c.is_ascii_graphic()).take(100).collect();
            let message = format!(
                "{name} '{sanitized}' is not this machine. This node runs without authentication, \
                 so it only accepts requests at localhost and 127.0.0.1, or if it listens beyond \
                 loopback, at an IP address, a name without dots or *.internal. Web \
                 pages must be on localhost; use 'boomerang serve' for remote access\n"
            );
            (StatusCode::FORBIDDEN, message).into_response()
        }
    }
}

/// Matches `localhost` and loopback addresses such as `127.0.0.1` and `[::1]`, with or without a
/// port.
fn is_loopback_host(authority: &str) -> bool {
    let host = without_port(authority);
    host.eq_ignore_ascii_case("localhost")
        || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Matches the hosts that public DNS cannot serve: IP addresses, names without dots such as those
/// of containers, and the reserved domain of `host.docker.internal`.
fn is_private_host(authority: &str) -> bool {
    let host = without_port(authority);
    !host.contains('.') || host.ends_with(".internal") || host.parse::<IpAddr>().is_ok()
}

fn without_port(authority: &str) -> &str {
    match authority.strip_prefix('[') {
        Some(rest) => rest.split_once(']').map_or("", |(host, _)| host),
        None => authority.split_once(':').map_or(authority, |(host, _)| host),
    }
}

async fn healthy(State(node): State<Arc<dyn NodeMonitor>>) -> impl IntoResponse {
    match node.needs_restart() {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("needs a restart: {reason}\n")),
    }
}

async fn ready(State(node): State<Arc<dyn NodeMonitor>>) -> impl IntoResponse {
    match node.not_ready() {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

/// State shared by all `/metrics` requests.
#[derive(Default)]
struct Scrapes {
    /// Held during a refresh, so that a hung one blocks one thread and not one per request.
    refreshing: Arc<tokio::sync::Mutex<()>>,
    /// Held while the next page is rendered.
    last_page: Arc<tokio::sync::Mutex<Option<Arc<MetricsPage>>>>,
}

struct MetricsPage {
    /// No value is older than this.
    refreshed_at: Instant,
    /// When the cost of this page and of the earlier ones is paid off. See [`RENDER_COST_FACTOR`].
    paid_off_at: Instant,
    /// Includes the tenants' names.
    with_names: MetricsText,
    without_names: MetricsText,
}

/// The metrics in both formats.
struct MetricsText {
    openmetrics: Bytes,
    prometheus: Bytes,
}

impl MetricsText {
    fn new(openmetrics: String) -> Self {
        Self {
            prometheus: to_prometheus_text(&openmetrics).into(),
            openmetrics: openmetrics.into(),
        }
    }
}

impl Scrapes {
    /// Returns a page that was rendered after this call. Concurrent requests share one page.
    /// Returns `None` if rendering panicked.
    async fn page(self: Arc<Self>, node: Arc<dyn NodeMonitor>) -> Option<Arc<MetricsPage>> {
        let arrived_at = Instant::now();
        let mut last_page = self.last_page.clone().lock_owned().await;
        let paid_off_at = match &*last_page {
            Some(page) if page.refreshed_at > arrived_at => return Some(page.clone()),
            Some(page) => page.paid_off_at,
            None => arrived_at,
        };
        // Spawned, so that a client cannot avoid the rate limit by disconnecting.
        let render = tokio::spawn(async move {
            let debt = paid_off_at.saturating_duration_since(Instant::now());
            if debt > RENDER_BURST {
                tokio::time::sleep(debt - RENDER_BURST).await;
            }
            node.survey_store().await;
            let refreshed_at = Instant::now();
            self.refresh(node.clone()).await;
            let text = node.metrics();
            let without_names = MetricsText::new(without_names(&text));
            let with_names = MetricsText::new(text);
            let cost = refreshed_at.elapsed() * RENDER_COST_FACTOR;
            let paid_off_at =
                (paid_off_at.max(refreshed_at) + cost).min(Instant::now() + RENDER_BURST * 2);
            let page =
                Arc::new(MetricsPage { refreshed_at, paid_off_at, with_names, without_names });
            *last_page = Some(page.clone());
            page
        });
        render.await.ok()
    }

    /// Calls [`NodeMonitor::refresh_metrics`], and waits for it up to [`REFRESH_TIMEOUT`].
    async fn refresh(&self, node: Arc<dyn NodeMonitor>) {
        let refreshing = self.refreshing.clone();
        let refresh = async move {
            let guard = refreshing.lock_owned().await;
            let refreshed = tokio::task::spawn_blocking(move || {
                node.refresh_metrics();
                drop(guard);
            });
            let _ = refreshed.await;
        };
        let _ = tokio::time::timeout(REFRESH_TIMEOUT, refresh).await;
    }
}

/// Uses the Prometheus text format if the client accepts plain text but not OpenMetrics. Otherwise
/// uses OpenMetrics.
async fn metrics(
    State((node, scrapes)): State<(Arc<dyn NodeMonitor>, Arc<Scrapes>)>,
    show_names: Option<Extension<ShowNames>>,
    headers: HeaderMap,
) -> Response {
    let Some(page) = scrapes.clone().page(node).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let page = if show_names.is_some() { &page.with_names } else { &page.without_names };
    let accept = header_text(&headers, header::ACCEPT).unwrap_or_default();
    let (format, body) = if accept.contains("text/plain") && !accept.contains("openmetrics") {
        ("text/plain; version=0.0.4; charset=utf-8", page.prometheus.clone())
    } else {
        ("application/openmetrics-text; version=1.0.0; charset=utf-8", page.openmetrics.clone())
    };
    ([(header::CONTENT_TYPE, format)], body).into_response()
}

/// Converts OpenMetrics text to the Prometheus text format, in which a counter's name includes the
/// `_total` suffix and there are no `# UNIT` or `# EOF` lines.
fn to_prometheus_text(metrics: &str) -> String {
    let counters: Vec<&str> = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
        .collect();
    let mut out = String::with_capacity(metrics.len());
    for line in metrics.lines().filter(|line| !line.starts_with("# UNIT ") && *line != "# EOF") {
        let metadata = ["# HELP ", "# TYPE "]
            .iter()
            .find_map(|kind| Some((kind, line.strip_prefix(kind)?.split_once(' ')?)));
        match metadata {
            Some((kind, (name, rest))) if counters.contains(&name) => {
                out += &format!("{kind}{name}_total {rest}\n")
            }
            _ => {
                out += line;
                out.push('\n');
            }
        }
    }
    out
}

async fn shards(State(service): State<Arc<Service>>) -> Response {
    ok(&service.router().map_view())
}

/// Describes the leader of a shard if it is this node. Otherwise returns a `307` redirect to the
/// same path on the leader, or `503` if no leader is known.
async fn leader(
    State(service): State<Arc<Service>>,
    Path(shard): Path<u16>,
    uri: Uri,
    Extension(ConnectionInfo { scheme, .. }): Extension<ConnectionInfo>,
) -> Response {
    let router = service.router();
    let Some(group) = router.all_shards().find(|group| *group == GroupId::of_shard(ShardId(shard)))
    else {
        return (StatusCode::NOT_FOUND, format!("shard {shard} does not exist\n")).into_response();
    };
    let leader = router.leader_view(group);
    if leader.node == Some(router.cluster().node_id()) {
        return ok(&leader);
    }
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    match leader.http {
        Some(address) => {
            Redirect::temporary(&format!("{scheme}://{address}{path}")).into_response()
        }
        None => {
            let message = "the shard has no known leader; retry shortly\n";
            (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, RETRY_AFTER_SECONDS)], message)
                .into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn converts_openmetrics_to_prometheus_text() {
        let openmetrics = "# HELP a A.\n# TYPE a counter\na_total 1\n# HELP b_seconds B.\n# TYPE \
                           b_seconds gauge\n# UNIT b_seconds seconds\nb_seconds 2\n# EOF\n";
        let expected = "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n# HELP b_seconds \
                        B.\n# TYPE b_seconds gauge\nb_seconds 2\n";
        assert_eq!(to_prometheus_text(openmetrics), expected);
    }

    #[tokio::test]
    async fn hung_refresh_does_not_block_scrapes() {
        /// Counts refreshes, each of which blocks until the sender is dropped.
        struct HungNode(AtomicUsize, Mutex<mpsc::Receiver<()>>);

        impl NodeMonitor for HungNode {
            fn not_ready(&self) -> Option<String> {
                None
            }

            fn needs_restart(&self) -> Option<String> {
                None
            }

            fn refresh_metrics(&self) {
                self.0.fetch_add(1, Ordering::Relaxed);
                let _ = self.1.lock().recv();
            }

            fn metrics(&self) -> String {
                String::new()
            }
        }

        let (_hang, released) = mpsc::channel();
        let node = Arc::new(HungNode(AtomicUsize::new(0), Mutex::new(released)));
        let scrapes = Scrapes::default();
        futures::future::join(scrapes.refresh(node.clone()), scrapes.refresh(node.clone())).await;
        assert!(node.0.load(Ordering::Relaxed) <= 1, "only one thread should be blocked");
    }

    #[tokio::test]
    async fn concurrent_scrapes_share_a_page_and_later_ones_are_fresh() {
        /// Its page is the number of refreshes.
        struct CountingNode(AtomicUsize);

        impl NodeMonitor for CountingNode {
            fn not_ready(&self) -> Option<String> {
                None
            }

            fn needs_restart(&self) -> Option<String> {
                None
            }

            fn refresh_metrics(&self) {
                self.0.fetch_add(1, Ordering::Relaxed);
            }

            fn metrics(&self) -> String {
                self.0.load(Ordering::Relaxed).to_string()
            }
        }

        let node: Arc<dyn NodeMonitor> = Arc::new(CountingNode(AtomicUsize::new(0)));
        let scrapes = Arc::new(Scrapes::default());
        let scrape = || scrapes.clone().page(node.clone());
        for page in futures::future::join_all((0..20).map(|_| scrape())).await {
            assert_eq!(page.unwrap().with_names.openmetrics, "1");
        }
        assert_eq!(scrape().await.unwrap().with_names.openmetrics, "2");
    }

    #[test]
    fn recognizes_private_hosts() {
        for private in
            ["localhost", "boomerang:9974", "host.docker.internal", "10.0.0.1:1", "[::2]:1"]
        {
            assert!(is_private_host(private), "{private} should be private");
        }
        for public in
            ["evil.example:9974", "evil.", "a.internal.evil.example", "10.0.0.1.evil.example"]
        {
            assert!(!is_private_host(public), "{public} should not be private");
        }
    }

    #[test]
    fn recognizes_loopback_hosts() {
        for loopback in [
            "localhost",
            "LOCALHOST:9974",
            "127.0.0.1:9974",
            "127.1.2.3",
            "[::1]:9974",
            "[::1]",
            "[::ffff:127.0.0.1]",
        ] {
            assert!(is_loopback_host(loopback), "{loopback} should be loopback");
        }
        for remote in [
            "",
            "?",
            "null",
            "evil.example",
            "localhost.evil.example",
            "127.0.0.1.evil.example",
            "10.0.0.1",
            "[::2]",
        ] {
            assert!(!is_loopback_host(remote), "{remote} should not be loopback");
        }
    }
}

//! Exports spans over OTLP, configured by the standard `OTEL_*` environment variables.
//!
//! The exporter has its own thread and runtime, and sends one batch at a time. A collector can
//! therefore delay nothing but the exporter, and exporting never uses more than one core. The node
//! does not join the thread, which may be blocked in a DNS lookup.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use boomerang_base::flags::{
    InvalidFlag, SettingView, invalid_flag, read_flag_file, together, within,
};
use boomerang_base::metrics::Metrics;
use boomerang_base::trace::{Attribute, Sampler, Span, SpanKind, TraceContext, Tracer};
use boomerang_core::causes::root_cause;
use boomerang_core::locks::Mutex;
use opentelemetry::trace::{self as otel, Link, SpanContext, Status, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue, SpanId, TraceFlags, TraceId};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    Compression, Protocol, WithExportConfig, WithHttpConfig, WithTonicConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter, SpanLinks};
use percent_encoding::percent_decode_str;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::metadata::MetadataMap;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use url::Url;

/// How long shutdown waits for the last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(60);
const DURATION_MS_MAX: u64 = 3_600_000;
/// A queued span takes about 1 KB.
const QUEUE_SIZE_MAX: u64 = 1_000_000;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The validated tracing settings.
#[derive(Clone)]
pub struct Config {
    endpoint: Url,
    is_grpc: bool,
    headers: HeaderMap,
    gzip: bool,
    request_timeout: Duration,
    /// Trusted CA certificates in PEM format. `None` selects the system's.
    ca: Option<Vec<u8>>,
    /// The client certificate and its private key, in PEM format.
    identity: Option<Vec<u8>>,
    resource: BTreeMap<String, String>,
    sampler: Sampler,
    queue_size: usize,
    batching: Batching,
    views: Vec<SettingView>,
}

#[derive(Debug, Clone, Copy)]
struct Batching {
    size: usize,
    /// How long a batch may take to fill.
    delay: Duration,
    /// Time limit for exporting a batch, including retries.
    timeout: Duration,
}

impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.views).finish()
    }
}

/// Reads variables, and collects their effective values for display.
struct Variables<'a> {
    lookup: &'a dyn Fn(&str) -> Option<String>,
    views: Vec<SettingView>,
}

impl Variables<'_> {
    /// An empty variable counts as unset.
    fn get(&self, name: &str) -> Option<String> {
        (self.lookup)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    /// The variable for an exporter option. The one for traces overrides the general one.
    fn exporter_variable(&self, option: &str) -> String {
        let specific = format!("OTEL_EXPORTER_OTLP_TRACES_{option}");
        if self.get(&specific).is_some() {
            specific
        } else {
            format!("OTEL_EXPORTER_OTLP_{option}")
        }
    }

    fn show(&mut self, name: &str, value: String) {
        let is_explicit = self.get(name).is_some();
        self.views.push(SettingView { name: name.to_owned(), value, is_explicit });
    }

    fn text(&mut self, name: &str, default: &str) -> String {
        let value = self.get(name).unwrap_or_else(|| default.to_owned());
        self.show(name, value.clone());
        value
    }

    /// The first choice is the default.
    fn choice(
        &mut self,
        name: &str,
        choices: &[&'static str],
    ) -> Result<&'static str, InvalidFlag> {
        let value = self.text(name, choices[0]);
        choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(&value)).ok_or_else(
            || invalid_flag(name, format!("must be one of {}, got '{value}'", choices.join(", "))),
        )
    }

    fn number(&mut self, name: &str, default: u64, max: u64) -> Result<u64, InvalidFlag> {
        let value = self.text(name, &default.to_string());
        let number = value
            .parse::<u64>()
            .map_err(|_| invalid_flag(name, format!("must be a whole number, got '{value}'")))?;
        within(name, number, 1, max)
    }

    fn millis(&mut self, name: &str, default: u64) -> Result<Duration, InvalidFlag> {
        self.number(name, default, DURATION_MS_MAX).map(Duration::from_millis)
    }

    /// Parses `key=value,key=value`. The error omits the text, which may contain credentials.
    fn pairs(&self, name: &str) -> Result<BTreeMap<String, String>, InvalidFlag> {
        let parse = |pair: &str| {
            let (key, value) = pair.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
            let value = percent_decode_str(value.trim()).decode_utf8().ok()?;
            Some((key.trim().to_owned(), value.into_owned()))
        };
        let text = self.get(name).unwrap_or_default();
        let pairs: Option<BTreeMap<_, _>> = text.split_terminator(',').map(parse).collect();
        pairs.ok_or_else(|| invalid_flag(name, "must have the form key=value,key=value"))
    }

    /// Reads the PEM file that an exporter option names. Also returns the variable's name.
    fn file(&mut self, option: &str) -> Result<(String, Option<Vec<u8>>), InvalidFlag> {
        let name = self.exporter_variable(option);
        let path = Some(self.text(&name, "")).filter(|path| !path.is_empty());
        let pem = path.map(|path| read_flag_file(&name, Path::new(&path))).transpose()?;
        Ok((name, pem))
    }

    fn endpoint(&mut self, is_grpc: bool) -> Result<Url, InvalidFlag> {
        let name = self.exporter_variable("ENDPOINT");
        let default = if is_grpc { "http://localhost:4317" } else { "http://localhost:4318" };
        let mut text = self.get(&name).unwrap_or_else(|| default.to_owned());
        if is_grpc && !text.contains("://") {
            let insecure = self.exporter_variable("INSECURE");
            let is_insecure = self.choice(&insecure, &["false", "true"])? == "true";
            text.insert_str(0, if is_insecure { "http://" } else { "https://" });
        }
        let mut url = Url::parse(&text)
            .ok()
            .filter(|url| matches!(url.scheme(), "http" | "https"))
            .ok_or_else(|| invalid_flag(&name, format!("must be a URL like {default}")))?;
        if !url.username().is_empty() || url.password().is_some() {
            let reason = "must not contain credentials; put them in OTEL_EXPORTER_OTLP_HEADERS";
            return Err(invalid_flag(&name, reason));
        }
        self.show(&name, url[..url::Position::AfterPath].to_owned());
        let is_base_url = !name.contains("TRACES");
        if !is_grpc && is_base_url {
            let path = format!("{}/v1/traces", url.path().trim_end_matches('/'));
            url.set_path(&path);
        }
        Ok(url)
    }

    /// The exporter also reads these variables, but it ignores invalid headers, and lets an empty
    /// variable for traces override the general one.
    fn headers(&mut self) -> Result<HeaderMap, InvalidFlag> {
        let name = self.exporter_variable("HEADERS");
        let mut headers = HeaderMap::new();
        let mut masked = Vec::new();
        for (key, value) in self.pairs(&name)? {
            let (Ok(header), Ok(value)) =
                (HeaderName::from_bytes(key.as_bytes()), HeaderValue::from_str(&value))
            else {
                return Err(invalid_flag(&name, "contains an invalid header name or value"));
            };
            headers.insert(header, value);
            masked.push(format!("{key}=***"));
        }
        self.show(&name, masked.join(","));
        Ok(headers)
    }

    fn ca(&mut self) -> Result<Option<Vec<u8>>, InvalidFlag> {
        let (name, pem) = self.file("CERTIFICATE")?;
        if let Some(pem) = &pem
            && reqwest::Certificate::from_pem_bundle(pem).unwrap_or_default().is_empty()
        {
            return Err(invalid_flag(&name, "the file contains no PEM certificate"));
        }
        Ok(pem)
    }

    fn identity(&mut self) -> Result<Option<Vec<u8>>, InvalidFlag> {
        let (certificate_name, certificate) = self.file("CLIENT_CERTIFICATE")?;
        let (key_name, key) = self.file("CLIENT_KEY")?;
        let names = format!("{certificate_name}, {key_name}");
        let Some((certificate, key)) = together(&names, certificate, key)? else { return Ok(None) };
        let pem = [certificate, key].join(&b'\n');
        match reqwest::Identity::from_pem(&pem) {
            Ok(_) => Ok(Some(pem)),
            Err(_) => Err(invalid_flag(&names, "must name a PEM certificate and its private key")),
        }
    }

    fn resource(&mut self) -> Result<BTreeMap<String, String>, InvalidFlag> {
        let mut resource = self.pairs("OTEL_RESOURCE_ATTRIBUTES")?;
        // Only records the variable for display.
        self.text("OTEL_RESOURCE_ATTRIBUTES", "");
        let default = resource.get("service.name").map_or("boomerang", String::as_str);
        let service = self.text("OTEL_SERVICE_NAME", default);
        resource.insert("service.name".to_owned(), service);
        Ok(resource)
    }

    fn sampler(&mut self) -> Result<Sampler, InvalidFlag> {
        let samplers = [
            "parentbased_always_on",
            "parentbased_always_off",
            "parentbased_traceidratio",
            "always_on",
            "always_off",
            "traceidratio",
        ];
        let sampler = self.choice("OTEL_TRACES_SAMPLER", &samplers)?;
        let ratio = match sampler.trim_start_matches("parentbased_") {
            "always_on" => 1.0,
            "always_off" => 0.0,
            _ => {
                let name = "OTEL_TRACES_SAMPLER_ARG";
                let value = self.text(name, "1");
                let ratio = value.parse::<f64>().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
                ratio.ok_or_else(|| {
                    invalid_flag(name, format!("must be a number from 0 to 1, got '{value}'"))
                })?
            }
        };
        Ok(Sampler { parent_based: sampler.starts_with("parentbased_"), ratio })
    }
}

impl Config {
    /// Returns `None` if tracing is off. An error names the variable.
    pub fn from_env() -> Result<Option<Self>, InvalidFlag> {
        Self::parse(&|name| {
            std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
        })
    }

    /// The effective variables, without header values and URL query strings.
    pub fn views(&self) -> &[SettingView] {
        &self.views
    }

    fn parse(lookup: &dyn Fn(&str) -> Option<String>) -> Result<Option<Self>, InvalidFlag> {
        let mut env = Variables { lookup, views: Vec::new() };
        let is_requested = env.get("OTEL_TRACES_EXPORTER").is_some()
            || env.get(&env.exporter_variable("ENDPOINT")).is_some();
        if !is_requested
            || env.choice("OTEL_SDK_DISABLED", &["false", "true"])? == "true"
            || env.choice("OTEL_TRACES_EXPORTER", &["otlp", "none"])? == "none"
        {
            return Ok(None);
        }
        let [protocol, compression, request_timeout] =
            ["PROTOCOL", "COMPRESSION", "TIMEOUT"].map(|option| env.exporter_variable(option));
        let is_grpc = env.choice(&protocol, &["http/protobuf", "grpc"])? == "grpc";
        let endpoint = env.endpoint(is_grpc)?;
        let headers = env.headers()?;
        let queue_size = env.number("OTEL_BSP_MAX_QUEUE_SIZE", 2_048, QUEUE_SIZE_MAX)?;
        let size = env.number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", queue_size.min(512), queue_size)?;
        Ok(Some(Self {
            endpoint,
            is_grpc,
            headers,
            gzip: env.choice(&compression, &["none", "gzip"])? == "gzip",
            request_timeout: env.millis(&request_timeout, 10_000)?,
            ca: env.ca()?,
            identity: env.identity()?,
            resource: env.resource()?,
            sampler: env.sampler()?,
            queue_size: queue_size as usize,
            batching: Batching {
                size: size as usize,
                delay: env.millis("OTEL_BSP_SCHEDULE_DELAY", 5_000)?,
                timeout: env.millis("OTEL_BSP_EXPORT_TIMEOUT", 30_000)?,
            },
            views: env.views,
        }))
    }

    /// Does not connect. Must be called inside a Tokio runtime.
    fn exporter(
        &self,
        node_id: u64,
        cause: &FailureCause,
    ) -> Result<opentelemetry_otlp::SpanExporter, BuildError> {
        // The clients panic without a process-wide provider. An error means that there is one.
        boomerang_tls::install_provider();
        let mut exporter =
            if self.is_grpc { self.grpc_exporter()? } else { self.http_exporter(cause)? };
        let mut attributes = BTreeMap::from([
            ("service.version".to_owned(), VERSION.to_owned()),
            ("service.instance.id".to_owned(), node_id.to_string()),
        ]);
        attributes.extend(self.resource.clone());
        let attributes = attributes.into_iter().map(|(key, value)| KeyValue::new(key, value));
        exporter.set_resource(&Resource::builder_empty().with_attributes(attributes).build());
        Ok(exporter)
    }

    fn grpc_exporter(&self) -> Result<opentelemetry_otlp::SpanExporter, BuildError> {
        let mut builder = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_metadata(MetadataMap::from_headers(self.headers.clone()))
            .with_endpoint(self.endpoint.as_str())
            .with_timeout(self.request_timeout);
        if self.gzip {
            builder = WithTonicConfig::with_compression(builder, Compression::Gzip);
        }
        if self.endpoint.scheme() == "https" {
            let mut tls = match &self.ca {
                Some(pem) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem)),
                None => ClientTlsConfig::new().with_native_roots(),
            };
            if let Some(pem) = &self.identity {
                tls = tls.identity(Identity::from_pem(pem, pem));
            }
            builder = builder.with_tls_config(tls);
        }
        Ok(builder.build()?)
    }

    fn http_exporter(
        &self,
        cause: &FailureCause,
    ) -> Result<opentelemetry_otlp::SpanExporter, BuildError> {
        // A redirect could send the configured headers to another host.
        let mut client = reqwest::Client::builder()
            .default_headers(self.headers.clone())
            .timeout(self.request_timeout)
            .redirect(reqwest::redirect::Policy::none());
        if let Some(pem) = &self.ca {
            client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(pem)?);
        } else if self.endpoint.scheme() == "http" {
            // Loading the system's certificates would fail on a host that has none.
            client = client.tls_certs_only(Vec::<reqwest::Certificate>::new());
        }
        if let Some(pem) = &self.identity {
            client = client.identity(reqwest::Identity::from_pem(pem)?);
        }
        let mut builder = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_protocol(Protocol::HttpBinary)
            .with_endpoint(self.endpoint.as_str())
            .with_timeout(self.request_timeout)
            .with_http_client(HttpTransport { client: client.build()?, cause: cause.clone() });
        if self.gzip {
            builder = WithHttpConfig::with_compression(builder, Compression::Gzip);
        }
        Ok(builder.build()?)
    }
}

type BuildError = Box<dyn Error + Send + Sync>;

/// Why the last HTTP request got no response. The exporter reports only a "network error", whether
/// the port is closed or the certificate is invalid.
#[derive(Debug, Clone, Default)]
struct FailureCause(Arc<Mutex<Option<String>>>);

impl FailureCause {
    fn replace(&self, cause: Option<String>) -> Option<String> {
        std::mem::replace(&mut *self.0.lock(), cause)
    }
}

#[derive(Debug)]
struct HttpTransport {
    client: reqwest::Client,
    cause: FailureCause,
}

#[tonic::async_trait]
impl HttpClient for HttpTransport {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.client.send_bytes(request).await;
        // Skip the outermost error, whose URL may have a key in its query.
        let source = result.as_ref().err().and_then(|error| error.source());
        self.cause.replace(source.map(|source| root_cause(source).to_string()));
        result
    }
}

/// The running exporter. Stops when dropped.
pub(crate) struct Telemetry {
    stop: DropGuard,
    /// Closes when the exporter has stopped.
    stopped: oneshot::Receiver<()>,
}

impl Telemetry {
    /// Turns tracing on. Does not wait for the collector.
    pub async fn start(
        config: &Config,
        node_id: u64,
        metrics: &Arc<Metrics>,
    ) -> Result<Self, InvalidFlag> {
        let spans = metrics.tracer.enable(config.sampler, config.queue_size);
        let config = config.clone();
        let metrics = metrics.clone();
        let stop = CancellationToken::new();
        let (report_start, started) = oneshot::channel::<Result<(), BuildError>>();
        let (running, stopped) = oneshot::channel::<()>();
        let telemetry = Self { stop: stop.clone().drop_guard(), stopped };
        let run = move || {
            boomerang_base::threads::lower_priority();
            let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => runtime,
                Err(error) => return drop(report_start.send(Err(error.into()))),
            };
            runtime.block_on(async move {
                let _running = running;
                let cause = FailureCause::default();
                let exporter = match config.exporter(node_id, &cause) {
                    Ok(exporter) => exporter,
                    Err(error) => return drop(report_start.send(Err(error))),
                };
                let _ = report_start.send(Ok(()));
                let tracer = &metrics.tracer;
                Box::pin(export(&exporter, &cause, spans, config.batching, tracer, &stop)).await;
            });
        };
        let failed = |error: &dyn fmt::Debug| {
            invalid_flag("OTEL_EXPORTER_OTLP_*", format!("cannot start the exporter: {error:?}"))
        };
        let thread = std::thread::Builder::new().name("span-export".to_owned());
        thread.spawn(run).map_err(|error| failed(&error))?;
        started.await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
        Ok(telemetry)
    }

    /// Exports the queued spans, but waits at most [`FLUSH_TIMEOUT`].
    pub async fn stop(self) {
        drop(self.stop);
        let _ = timeout(FLUSH_TIMEOUT, self.stopped).await;
    }
}

/// Exports batches until `stop` is cancelled and the queue is empty.
async fn export(
    exporter: &impl SpanExporter,
    cause: &FailureCause,
    mut spans: mpsc::Receiver<Span>,
    batching: Batching,
    tracer: &Tracer,
    stop: &CancellationToken,
) {
    let scope = InstrumentationScope::builder("boomerang").with_version(VERSION).build();
    let mut batch = Vec::new();
    let mut next_log_at = Instant::now();
    loop {
        let is_last = stop.is_cancelled();
        if is_last {
            spans.close();
        }
        tokio::select! {
            biased;
            () = stop.cancelled(), if !is_last => continue,
            () = fill(&mut batch, &mut spans, batching.size) => {}
            () = tokio::time::sleep(batching.delay) => {}
        }
        if batch.is_empty() {
            if is_last {
                return;
            }
            continue;
        }
        let count = batch.len() as u64;
        let data = batch.drain(..).map(|span| span_data(span, &scope)).collect();
        let error = match timeout(batching.timeout, Box::pin(exporter.export(data))).await {
            Ok(Ok(())) => {
                tracer.exported.inc_by(count);
                continue;
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        let error = cause.replace(None).unwrap_or(error);
        tracer.dropped.inc_by(count);
        if Instant::now() >= next_log_at {
            next_log_at = Instant::now() + FAILURE_LOG_INTERVAL;
            let dropped_total = tracer.dropped.get();
            tracing::warn!(error, dropped_total, "cannot export spans, check the OTLP collector");
        }
    }
}

/// Returns when `batch` has `size` spans, or the queue is closed and empty. Cancel-safe.
async fn fill(batch: &mut Vec<Span>, spans: &mut mpsc::Receiver<Span>, size: usize) {
    while batch.len() < size {
        let missing = size - batch.len();
        if spans.recv_many(batch, missing).await == 0 {
            return;
        }
    }
}

fn span_context(context: TraceContext, is_remote: bool) -> SpanContext {
    SpanContext::new(
        TraceId::from(context.trace_id),
        SpanId::from(context.span_id),
        TraceFlags::new(context.sampled.into()),
        is_remote,
        TraceState::default(),
    )
}

fn span_data(span: Span, scope: &InstrumentationScope) -> SpanData {
    let Span { context, parent_id, link, name, kind, start_us, end_us, attributes, error } = span;
    let status = error.clone().map_or(Status::Unset, Status::error);
    let attributes = attributes
        .into_iter()
        .chain(error.map(|error| ("error.type", Attribute::Text(error))))
        .map(|(key, value)| match value {
            Attribute::Text(text) => KeyValue::new(key, text),
            Attribute::Number(number) => {
                KeyValue::new(key, i64::try_from(number).unwrap_or(i64::MAX))
            }
        });
    let mut links = SpanLinks::default();
    links.links.extend(link.map(|link| Link::with_context(span_context(link, true))));
    SpanData {
        span_context: span_context(context, false),
        parent_span_id: parent_id.map_or(SpanId::INVALID, SpanId::from),
        parent_span_is_remote: kind == SpanKind::Server && parent_id.is_some(),
        span_kind: match kind {
            SpanKind::Server => otel::SpanKind::Server,
            SpanKind::Client => otel::SpanKind::Client,
            SpanKind::Producer => otel::SpanKind::Producer,
            SpanKind::Consumer => otel::SpanKind::Consumer,
            SpanKind::Internal => otel::SpanKind::Internal,
        },
        name: name.into(),
        start_time: SystemTime::UNIX_EPOCH + Duration::from_micros(start_us),
        end_time: SystemTime::UNIX_EPOCH + Duration::from_micros(end_us),
        attributes: attributes.collect(),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links,
        status,
        instrumentation_scope: scope.clone(),
    }
}

#[cfg(test)]
mod tests {
    use boomerang_base::trace::SpanKey;
    use opentelemetry_sdk::error::OTelSdkResult;
    use tokio::io::AsyncReadExt;

    use super::*;

    const SAMPLER: Sampler = Sampler { parent_based: true, ratio: 1.0 };

    /// Parses `NAME=value` words. Each name gets the prefix `OTEL_`, and `~` abbreviates
    /// `EXPORTER_OTLP_`.
    fn parse(words: &str) -> Result<Option<Config>, InvalidFlag> {
        let words = words.replace('~', "EXPORTER_OTLP_");
        let pairs = words.split_whitespace().map(|word| word.split_once('=').unwrap());
        let variables: BTreeMap<_, _> =
            pairs.map(|(name, value)| (format!("OTEL_{name}"), value.to_owned())).collect();
        Config::parse(&|name| variables.get(name).cloned())
    }

    #[test]
    fn variables_select_the_endpoint() {
        for (words, expected) in [
            ("", None),
            ("~ENDPOINT= TRACES_SAMPLER=unknown", None),
            ("~ENDPOINT=http://c SDK_DISABLED=TRUE", None),
            ("~ENDPOINT=http://c TRACES_EXPORTER=none", None),
            ("TRACES_EXPORTER=otlp", Some("http://localhost:4318/v1/traces")),
            ("TRACES_EXPORTER=otlp ~PROTOCOL=grpc", Some("http://localhost:4317/")),
            ("~ENDPOINT=https://c/otlp/", Some("https://c/otlp/v1/traces")),
            ("~ENDPOINT=http://c ~TRACES_ENDPOINT=http://d/x", Some("http://d/x")),
            ("~ENDPOINT=c:1 ~TRACES_PROTOCOL=grpc", Some("https://c:1/")),
            ("~ENDPOINT=c:1 ~PROTOCOL=grpc ~INSECURE=true", Some("http://c:1/")),
        ] {
            let config = parse(words).unwrap();
            assert_eq!(config.as_ref().map(|config| config.endpoint.as_str()), expected, "{words}");
        }
    }

    #[test]
    fn error_names_the_invalid_variable() {
        for word in [
            "SDK_DISABLED=maybe",
            "TRACES_EXPORTER=zipkin",
            "~ENDPOINT=collector:4318",
            "~ENDPOINT=http://user:hidden@c",
            "~PROTOCOL=http/json",
            "~HEADERS=hidden",
            "~TRACES_HEADERS=key=hidden%0a",
            "~TIMEOUT=10s",
            "~COMPRESSION=zstd",
            "~CERTIFICATE=/dev/null",
            "~CLIENT_KEY=/dev/null",
            "RESOURCE_ATTRIBUTES=a",
            "TRACES_SAMPLER=xray",
            "TRACES_SAMPLER_ARG=NaN",
            "BSP_MAX_QUEUE_SIZE=0",
            "BSP_MAX_EXPORT_BATCH_SIZE=2049",
        ] {
            let words = format!("TRACES_EXPORTER=otlp TRACES_SAMPLER=traceidratio {word}");
            let error = parse(&words).unwrap_err().to_string();
            let name = word.split('=').next().unwrap().replace('~', "EXPORTER_OTLP_");
            assert!(error.contains(&format!("OTEL_{name}: ")), "{word}: {error}");
            assert!(!error.contains("hidden"), "{error}");
        }
    }

    #[test]
    fn settings_are_parsed_and_credentials_are_masked() {
        let words = "~ENDPOINT=http://c?key=hidden ~HEADERS=api-key=hidden \
                     RESOURCE_ATTRIBUTES=service.name=a%20b TRACES_SAMPLER=traceidratio \
                     TRACES_SAMPLER_ARG=0.25";
        let config = parse(words).unwrap().unwrap();
        assert_eq!(config.sampler, Sampler { parent_based: false, ratio: 0.25 });
        assert_eq!(config.resource["service.name"], "a b");
        let text = format!("{config:?}");
        assert!(text.contains("api-key=***") && !text.contains("hidden"), "{text}");
    }

    fn record_spans(tracer: &Tracer, count: usize) {
        let key = SpanKey::random();
        let span = Span::new(SAMPLER.root(key, None), key, "a".into(), SpanKind::Internal, 0);
        (0..count).for_each(|_| tracer.record(Default::default(), span.clone(), 1));
    }

    /// Takes this long to accept a batch.
    #[derive(Debug)]
    struct SlowExporter(Duration);

    impl SpanExporter for SlowExporter {
        async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
            assert!(batch.len() <= 2, "a batch of {} spans is too large", batch.len());
            tokio::time::sleep(self.0).await;
            Ok(())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn spans_are_exported_after_the_delay_and_at_stop_or_time_out() {
        let second = Duration::from_secs(1);
        let batching = Batching { size: 2, delay: 5 * second, timeout: second };
        for (latency, expected) in [(Duration::ZERO, (6, 0)), (2 * second, (0, 6))] {
            let metrics = Metrics::new();
            let stop = CancellationToken::new();
            let tracer = &metrics.tracer;
            let exporter = SlowExporter(latency);
            let spans = tracer.enable(SAMPLER, 10);
            let produce = async {
                record_spans(tracer, 1);
                tokio::time::sleep(7 * second).await;
                assert_eq!(tracer.exported.get() + tracer.dropped.get(), 1);
                record_spans(tracer, 5);
                stop.cancel();
            };
            let cause = FailureCause::default();
            tokio::join!(export(&exporter, &cause, spans, batching, tracer, &stop), produce);
            assert_eq!((tracer.exported.get(), tracer.dropped.get()), expected);
        }
    }

    #[tokio::test]
    async fn http_export_sends_the_headers_and_keeps_the_cause_of_a_failure() {
        let collector = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = collector.local_addr().unwrap();
        let words =
            format!("~ENDPOINT=http://{address}?key=hidden ~HEADERS=key=a%20b ~TRACES_HEADERS=");
        let cause = FailureCause::default();
        let exporter = parse(&words).unwrap().unwrap().exporter(1, &cause).unwrap();
        // Closes the connection and the port without responding.
        let receive = async move {
            let (mut connection, _) = collector.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(connection.read_u8().await.unwrap());
            }
            String::from_utf8(request).unwrap()
        };
        let (result, request) = tokio::join!(Box::pin(exporter.export(Vec::new())), receive);
        assert!(result.is_err() && request.contains("key: a b\r\n"), "{request}");
        let cause = cause.replace(None).expect("the cause should be kept");
        assert!(!cause.contains("hidden"), "{cause}");
    }

    #[tokio::test]
    async fn silent_collector_does_not_block_start_or_stop() {
        let collector = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = collector.local_addr().unwrap();
        for protocol in ["grpc", "http/protobuf"] {
            let words = format!(
                "~ENDPOINT=http://{address} ~PROTOCOL={protocol} ~COMPRESSION=gzip \
                 ~TIMEOUT=3600000 BSP_EXPORT_TIMEOUT=3600000"
            );
            let config = parse(&words).unwrap().unwrap();
            let metrics = Arc::new(Metrics::new());
            let telemetry = Telemetry::start(&config, 1, &metrics).await.unwrap();
            record_spans(&metrics.tracer, 1);
            timeout(Duration::from_secs(60), telemetry.stop()).await.expect("stop should return");
            assert_eq!(metrics.tracer.exported.get(), 0);
        }
    }
}

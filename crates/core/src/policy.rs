//! Callback, retry and dead-letter settings of a task.
//!
//! Policies are interned: each shard stores a policy once under its content hash, and tasks refer
//! to that hash. A task therefore keeps its settings after the session that created it ends, and
//! a million tasks can share one copy. Each task stores its own [URL path](Callback::url_path), so
//! tasks that differ only in it share a policy too.

pub(crate) mod broker;
pub(crate) mod destination;
pub(crate) mod http;
pub(crate) mod url;

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::str::FromStr;

use base64::Engine as _;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use self::broker::check_headers;
use self::destination::check_endpoint;
use super::check::check_range;
use super::{
    BrokerOptions, BrokerUrl, DestinationUser, HttpHeaders, HttpMethod, InstantMs, Invalid,
    QueueName, UrlParts, WorkflowName, check_limit,
};

const ENDPOINT_BYTES_MAX: usize = 2048;
const ENVELOPE_SUFFIX: &str = "#envelope";
const ATTEMPTS_MAX: u32 = 1_000;
/// The `random` arguments of [`Retry::next_due`] that give the shortest and the longest delay.
const NO_JITTER: u64 = 0;
const FULL_JITTER: u64 = u64::MAX;
/// The number of attempts that [`Retry::limited_to_interval`] always keeps, so that even a
/// frequently recurring callback survives a short restart of its receiver.
const RECURRING_ATTEMPTS_MIN: u32 = 5;
/// Maximum delay between two attempts.
const RETRY_INTERVAL_MS_MAX: u64 = 7 * 24 * 3600 * 1000;

/// Maximum callback timeout.
const TIMEOUT_MS_MAX: u64 = 3600 * 1000;
const SECRET_BYTES_MAX: usize = 256;
/// Leaves space in the datagram for the rest of the message.
const UDP_PAYLOAD_BYTES_MAX: usize = 60_000;

/// How a callback is delivered. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Protocol {
    /// Frames over a persistent connection. The endpoint is `host:port`.
    Tcp,
    /// A call to the `boomerang.BoomerangCallback` service. The endpoint is `host:port` or a URL.
    Grpc,
    /// A request with the payload as its body and the metadata in headers. The endpoint is a URL.
    Http,
    /// A single datagram. The endpoint is `host:port`.
    Udp,
    /// One job per occurrence, with the task's retry policy. The endpoint names a queue in the
    /// task's namespace.
    Queue,
    /// One workflow run per attempt, with the payload as its input. The endpoint names a workflow
    /// in the task's namespace.
    Workflow,
    /// Whatever the named destination specifies when the attempt is made. The endpoint is the name
    /// of a destination in the task's namespace, optionally followed by a path.
    Destination,
    /// A message to a NATS JetStream stream. Like the other brokers, only in the callback of a
    /// destination. The endpoint is a [`BrokerUrl`].
    Nats,
    /// A Kafka record.
    Kafka,
    /// An AMQP 0-9-1 message.
    Amqp,
}

impl Protocol {
    /// The protocols that a callback can use without a destination, and `Destination` itself.
    pub const DIRECT: [Self; 7] = [
        Self::Tcp,
        Self::Grpc,
        Self::Http,
        Self::Udp,
        Self::Queue,
        Self::Workflow,
        Self::Destination,
    ];

    /// Whether this is NATS, Kafka or AMQP.
    pub fn is_broker(self) -> bool {
        matches!(self, Protocol::Nats | Protocol::Kafka | Protocol::Amqp)
    }

    /// The URL scheme, without `://`.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Grpc => "grpc",
            Protocol::Http => "http",
            Protocol::Udp => "udp",
            Protocol::Queue => "queue",
            Protocol::Workflow => "workflow",
            Protocol::Destination => "destination",
            Protocol::Nats => "nats",
            Protocol::Kafka => "kafka",
            Protocol::Amqp => "amqp",
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The target of a task's deliveries.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Callback {
    /// How deliveries are sent.
    pub protocol: Protocol,
    /// The address or name of the target.
    pub endpoint: Endpoint,
    /// Options that do not apply to `protocol` are rejected.
    pub options: CallbackOptions,
}

/// Optional callback settings. Most apply to only one protocol.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallbackOptions {
    /// HTTP only: the secret used to sign deliveries.
    pub secret: Option<Secret>,
    /// How long to wait for the receiver. `None` uses the node's default.
    pub timeout_ms: Option<u64>,
    /// UDP only: wait for an acknowledgement datagram.
    pub acknowledge: bool,
    /// HTTP only: use cleartext HTTP/2 with prior knowledge.
    pub http2: bool,
    /// HTTP only: follow redirect responses.
    pub follow_redirects: bool,
    /// HTTP and destinations only. `None` uses the destination's method, or else `POST`.
    pub method: Option<HttpMethod>,
    /// HTTP, brokers and destinations only. A redirect to another origin drops them.
    pub headers: HttpHeaders,
    /// A destination's signing secrets after the first, which is `secret`. Set only by the server.
    pub extra_secrets: Box<[Secret]>,
    /// `None` means the task's owner. Set only by the server.
    pub destination_user: Option<Box<DestinationUser>>,
    /// Brokers only. Set only by the server.
    pub broker: Option<Box<BrokerOptions>>,
}

impl CallbackOptions {
    /// The secrets that each sign a delivery.
    pub fn signing_secrets(&self) -> impl Iterator<Item = &Secret> {
        self.secret.iter().chain(self.extra_secrets.iter())
    }

    /// Everything that must be sealed for storage: the signing secrets, the header values and a
    /// broker's credentials.
    pub fn credentials_mut(&mut self) -> impl Iterator<Item = &mut Secret> {
        let broker = self.broker.as_deref_mut().into_iter().flat_map(BrokerOptions::secrets_mut);
        let signing = self.secret.iter_mut().chain(self.extra_secrets.iter_mut());
        signing.chain(self.headers.values_mut()).chain(broker)
    }

    fn validate(&self, protocol: Protocol) -> Result<(), Invalid> {
        let unsupported = |option: &str, required: Protocol| {
            Err(Invalid::new(
                format!("callback.{option}"),
                format!("applies only to {required} callbacks, not {protocol}"),
            ))
        };
        if !matches!(protocol, Protocol::Http | Protocol::Destination) {
            if self.method.is_some() {
                return unsupported("method", Protocol::Http);
            }
            if protocol.is_broker() {
                check_headers(protocol, &self.headers)?;
            } else if !self.headers.is_empty() {
                return unsupported("headers", Protocol::Http);
            }
        }
        if protocol == Protocol::Destination
            && let Some(name) = self.headers.routing_header()
        {
            return Err(Invalid::new(
                "callback.headers",
                format!(
                    "'{name}' cannot be used with a destination, because it can direct the request \
                     to another host or path"
                ),
            ));
        }
        for (option, is_set, required) in [
            ("secret", self.secret.is_some(), Protocol::Http),
            ("http2", self.http2, Protocol::Http),
            ("follow_redirects", self.follow_redirects, Protocol::Http),
            ("acknowledge", self.acknowledge, Protocol::Udp),
        ] {
            if is_set && protocol != required {
                return unsupported(option, required);
            }
        }
        check_range("callback.timeout_ms", self.timeout_ms, 1..=TIMEOUT_MS_MAX)
    }
}

/// A signing secret, a header value or a broker's credential. It is redacted in output, and a node
/// may seal it (encrypt it at rest).
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Secret(String);

impl Secret {
    /// Accepts 1 to 256 bytes. If the text starts with `whsec_`, the rest must be base64.
    pub fn new(text: &str) -> Result<Self, Invalid> {
        if text.is_empty() || text.len() > SECRET_BYTES_MAX {
            return Err(Invalid::new(
                "callback.secret",
                format!("must be 1 to {SECRET_BYTES_MAX} bytes"),
            ));
        }
        let secret = Self(text.to_owned());
        if secret.sealed_text().is_some() {
            return Err(Invalid::new(
                "callback.secret",
                "must not start with 'boomerang-sealed:', which is reserved",
            ));
        }
        if text.starts_with(Self::BASE64_PREFIX) && secret.base64_key().is_none() {
            return Err(Invalid::new("callback.secret", "the text after 'whsec_' is not base64"));
        }
        Ok(secret)
    }

    const BASE64_PREFIX: &str = "whsec_";
    /// Starts the text of a sealed secret.
    pub const SEALED_PREFIX: &str = "boomerang-sealed:";
    /// A ciphertext starts with its nonce, which has this many characters. The nonce depends only on
    /// the plaintext, so it stays the same when the secret is sealed with a new key.
    pub const NONCE_CHARS: usize = 16;

    /// Wraps text that has already been validated, such as a secret that a node has decrypted.
    pub fn from_plaintext(text: String) -> Self {
        Self(text)
    }

    /// Wraps the ciphertext of a secret that a node has encrypted for storage.
    pub fn from_sealed(text: &str) -> Self {
        Self(format!("{}{text}", Self::SEALED_PREFIX))
    }

    /// The ciphertext passed to [`Secret::from_sealed`], or `None` for a plaintext secret.
    pub fn sealed_text(&self) -> Option<&str> {
        self.0.strip_prefix(Self::SEALED_PREFIX)
    }

    /// The part of a secret's text that identifies it, whichever key it is sealed with.
    fn identity(text: &str) -> &str {
        let sealed = text.get(..Self::SEALED_PREFIX.len() + Self::NONCE_CHARS);
        sealed.filter(|start| start.starts_with(Self::SEALED_PREFIX)).unwrap_or(text)
    }

    fn base64_key(&self) -> Option<Vec<u8>> {
        let encoded = self.0.strip_prefix(Self::BASE64_PREFIX)?;
        base64::engine::general_purpose::STANDARD.decode(encoded).ok().filter(|key| !key.is_empty())
    }

    /// The signing key: the decoded base64 after `whsec_`, or otherwise the bytes of the text.
    pub fn key(&self) -> Vec<u8> {
        self.base64_key().unwrap_or_else(|| self.0.as_bytes().to_vec())
    }

    /// Returns the raw text, for forwarding. Never log or display it.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// `host:port` for TCP and UDP, a URL for HTTP and brokers, either for gRPC, or the name of a
/// queue, workflow or destination.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Endpoint(String);

impl Endpoint {
    /// Whether the endpoint ends in `#envelope`. If so, an HTTP or UDP receiver gets a
    /// `BoomerangEnvelope`, as receivers of the original Boomerang expect.
    pub fn wants_envelope(&self) -> bool {
        self.0.ends_with(ENVELOPE_SUFFIX)
    }

    /// The endpoint without `#envelope`.
    pub fn address(&self) -> &str {
        self.0.strip_suffix(ENVELOPE_SUFFIX).unwrap_or(&self.0)
    }

    /// The full endpoint, including any `#envelope` suffix.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Callback {
    /// A placeholder for the client's registered callback, which is looked up when the task is due.
    pub fn client_default() -> Self {
        Self {
            protocol: Protocol::Tcp,
            endpoint: Endpoint(String::new()),
            options: CallbackOptions::default(),
        }
    }

    /// Whether this is the [`Callback::client_default`] placeholder, which has no endpoint.
    pub fn is_client_default(&self) -> bool {
        self.endpoint.0.is_empty()
    }

    /// Whether attempts become jobs or workflow runs, and so may be in flight for hours.
    pub fn is_long_running(&self) -> bool {
        matches!(self.protocol, Protocol::Queue | Protocol::Workflow)
    }

    /// Whether attempts become jobs.
    pub fn is_queue(&self) -> bool {
        self.protocol == Protocol::Queue
    }

    /// Parses a `tcp://`, `udp://`, `grpc://`, `queue://`, `workflow://`, `destination://`,
    /// `http://` or `https://` URL. Rejects a broker's URL, and returns `None` for any other text.
    pub fn from_url(url: &str) -> Option<Result<Self, Invalid>> {
        let (scheme, rest) = url.split_once("://")?;
        Some(match scheme {
            "http" | "https" => Self::new(Protocol::Http, url),
            _ if BrokerUrl::protocol_of(url).is_some() => {
                Err(Invalid::new("callback.endpoint", BrokerUrl::NEEDS_DESTINATION))
            }
            _ => {
                Self::new(Protocol::DIRECT.into_iter().find(|known| known.name() == scheme)?, rest)
            }
        })
    }

    /// The URL of an HTTP callback, for sealing its credentials.
    pub fn http_url_mut(&mut self) -> Option<&mut String> {
        (self.protocol == Protocol::Http).then_some(&mut self.endpoint.0)
    }

    /// The path, query and fragment of an HTTP callback. Empty for other protocols.
    pub fn url_path(&self) -> &str {
        if self.protocol == Protocol::Http { UrlParts::new(&self.endpoint.0).rest } else { "" }
    }

    fn without_url_path(&self) -> &str {
        &self.endpoint.0[..self.endpoint.0.len() - self.url_path().len()]
    }

    /// Sets the options. Fails if one is out of range or does not apply to the protocol.
    pub fn with_options(self, options: CallbackOptions) -> Result<Self, Invalid> {
        options.validate(self.protocol)?;
        Ok(Self { options, ..self })
    }

    /// Validates `endpoint` for `protocol` and creates a callback with default options.
    pub fn new(protocol: Protocol, endpoint: &str) -> Result<Self, Invalid> {
        let reject = |reason: &str| Err(Invalid::new("callback.endpoint", reason));
        if endpoint.is_empty() {
            return reject("is empty");
        }
        // Sealed credentials are longer than those that passed this check in the request.
        let sealed_bytes = UrlParts::new(endpoint).sealed_credentials().map_or(0, str::len);
        check_limit(
            "callback.endpoint",
            endpoint.len() - sealed_bytes,
            ENDPOINT_BYTES_MAX,
            "bytes",
        )?;
        if endpoint.chars().any(|c| c.is_control() || c.is_whitespace()) {
            return reject("must not contain whitespace or control characters");
        }
        if BrokerUrl::protocol_of(endpoint).is_some_and(|broker| broker != protocol) {
            return reject(BrokerUrl::NEEDS_DESTINATION);
        }
        // Clients of the original Boomerang write a TCP endpoint as `host:port` or
        // `tcp://host:port`. Normalize it so that both forms share one policy.
        let endpoint = match endpoint.split_once("://") {
            _ if protocol == Protocol::Http || protocol.is_broker() => endpoint,
            Some((scheme, rest)) if scheme == protocol.name() => rest,
            _ => endpoint,
        };
        match protocol {
            Protocol::Tcp => check_host_port(endpoint)?,
            Protocol::Queue => drop(endpoint.parse::<QueueName>()?),
            Protocol::Workflow => drop(endpoint.parse::<WorkflowName>()?),
            Protocol::Destination => check_endpoint(endpoint)?,
            Protocol::Nats | Protocol::Kafka | Protocol::Amqp => {
                drop(endpoint.parse::<BrokerUrl>()?)
            }
            Protocol::Udp => {
                check_host_port(endpoint.strip_suffix(ENVELOPE_SUFFIX).unwrap_or(endpoint))?
            }
            Protocol::Http | Protocol::Grpc => {
                let url = UrlParts::new(endpoint);
                if protocol == Protocol::Grpc && url.credentials.is_some() {
                    return reject("only an HTTP callback can have a user name or password");
                }
                match url.scheme {
                    "http://" | "https://" => check_url_host(url.host)?,
                    _ if protocol == Protocol::Grpc => check_host_port(endpoint)?,
                    _ => return reject("must begin with http:// or https://"),
                }
            }
        }
        Ok(Self {
            protocol,
            endpoint: Endpoint(endpoint.to_owned()),
            options: CallbackOptions::default(),
        })
    }
}

/// Checks the host and optional port of a URL.
fn check_url_host(host: &str) -> Result<(), Invalid> {
    // A colon inside an IPv6 address, as in `[::1]`, does not start a port.
    let port = host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    match port {
        Some(_) => check_host_port(host),
        None if host.is_empty() => Err(Invalid::new("callback.endpoint", "the URL has no host")),
        None => Ok(()),
    }
}

fn check_host_port(text: &str) -> Result<(), Invalid> {
    let port = text.rsplit_once(':').and_then(|(host, port)| {
        let bracketed = host.starts_with('[') && host.ends_with(']');
        let has_url_parts = host.contains(['@', '/', '\\', '?', '#']);
        let is_host = !host.is_empty() && !has_url_parts && (bracketed || !host.contains(':'));
        is_host.then(|| u16::from_str(port).ok())?
    });
    match port {
        Some(port) if port > 0 => Ok(()),
        _ => Err(Invalid::new("callback.endpoint", format!("'{text}' is not host:port"))),
    }
}

/// How the delay between attempts grows. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Backoff {
    /// A constant delay.
    Fixed,
    /// The delay doubles after each attempt, up to a cap.
    Exponential,
}

/// The retry policy for one occurrence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Retry {
    /// Maximum number of attempts, including the first. From 1 to 1,000.
    pub attempts_max: u32,
    /// How the delay grows.
    pub backoff: Backoff,
    /// Delay before the first retry, in milliseconds. At most 7 days.
    pub interval_ms: u64,
    /// Cap on the delay, in milliseconds. At most 7 days. Used only with [`Backoff::Exponential`].
    pub interval_max_ms: u64,
    /// Lengthens each delay by a random amount of up to this percentage.
    pub jitter_percent: u8,
}

impl Retry {
    /// The built-in default for callbacks and handler jobs. The last attempt comes at least 24
    /// hours after the first, because jitter can only lengthen the delays.
    pub const CALLBACK: Self = Self {
        attempts_max: 36,
        backoff: Backoff::Exponential,
        interval_ms: 1_000,
        interval_max_ms: 3_600_000,
        jitter_percent: 20,
    };

    /// The built-in default for commands, containers and the jobs of workflow steps.
    pub const COMMAND: Self = Self {
        attempts_max: 3,
        backoff: Backoff::Exponential,
        interval_ms: 1_000,
        interval_max_ms: 60_000,
        jitter_percent: 0,
    };

    /// Marks a client, session or workflow step without a retry policy. It is replaced by a default
    /// when a task or workflow run is created, unless the target is a queue. It fails validation,
    /// so no request can contain it.
    ///
    /// Do not change it: it is stored with clients and hashed for idempotency keys.
    pub const UNSET: Self = Self {
        attempts_max: 5,
        backoff: Backoff::Exponential,
        interval_ms: 1_000,
        interval_max_ms: u64::MAX,
        jitter_percent: 0,
    };

    /// The cap on exponential backoff for a policy that specifies none: one hour, or 7 days if the
    /// first delay is longer than that, so that the delays still grow.
    pub fn default_interval_max_ms(interval_ms: u64) -> u64 {
        let hour_ms = Self::CALLBACK.interval_max_ms;
        if interval_ms > hour_ms { RETRY_INTERVAL_MS_MAX } else { hour_ms }
    }

    /// The jitter to use if a callback's retry policy specifies none. Fixed delays get no jitter.
    pub fn callback_jitter_percent(backoff: Backoff) -> u8 {
        match backoff {
            Backoff::Fixed => 0,
            Backoff::Exponential => Self::CALLBACK.jitter_percent,
        }
    }

    /// Returns this policy with just enough attempts (up to 1,000) for the last one to come at
    /// least `window_ms` after the first.
    pub fn spanning(self, window_ms: u64) -> Self {
        let with_most_attempts = Self { attempts_max: ATTEMPTS_MAX, ..self };
        let attempts_in_window = with_most_attempts.attempts_before(window_ms, NO_JITTER);
        Self { attempts_max: (attempts_in_window + 1).min(ATTEMPTS_MAX), ..self }
    }

    /// Lowers `attempts_max` for a task that recurs every `interval_ms`, so that retries end before
    /// the next occurrence even with maximum jitter. It is never lowered below five.
    pub fn limited_to_interval(self, interval_ms: u64) -> Self {
        let attempts = self.attempts_before(interval_ms, FULL_JITTER).max(RECURRING_ATTEMPTS_MIN);
        Self { attempts_max: attempts.min(self.attempts_max), ..self }
    }

    /// Counts the attempts due before `end_ms` if the first is due at 0 and each fails instantly.
    fn attempts_before(&self, end_ms: u64, random: u64) -> u32 {
        let mut attempts = 0;
        let mut next = Some(0);
        while let Some(due_ms) = next.filter(|due_ms| *due_ms < end_ms) {
            attempts += 1;
            next = self.next_due(attempts, due_ms, None, random);
        }
        attempts
    }

    /// Checks that all values are in range. The error names the invalid field.
    pub fn validate(&self) -> Result<(), Invalid> {
        check_range("retry.max_attempts", u64::from(self.attempts_max), 1..=ATTEMPTS_MAX.into())?;
        for (name, value) in
            [("interval_ms", self.interval_ms), ("max_interval_ms", self.interval_max_ms)]
        {
            if value > RETRY_INTERVAL_MS_MAX {
                return Err(Invalid::new(
                    format!("retry.{name}"),
                    format!("{value} ms, the limit is {RETRY_INTERVAL_MS_MAX} ms (7 days)"),
                ));
            }
        }
        check_range("retry.jitter_percent", u64::from(self.jitter_percent), 0..=100)?;
        if self.interval_max_ms < self.interval_ms {
            return Err(Invalid::new(
                "retry.max_interval_ms",
                "must be at least the first interval",
            ));
        }
        Ok(())
    }

    /// Returns when to retry after `attempt` (starting at 1) failed, or `None` if it was the last.
    /// `retry_after_ms` is the minimum delay that the receiver requested. The jitter is derived
    /// from `random`, which is passed in so that every replica computes the same result.
    pub fn next_due(
        &self,
        attempt: u32,
        failed_at: InstantMs,
        retry_after_ms: Option<u64>,
        random: u64,
    ) -> Option<InstantMs> {
        if attempt >= self.attempts_max {
            return None;
        }
        let delay = match self.backoff {
            Backoff::Fixed => self.interval_ms,
            Backoff::Exponential => {
                let doublings = (attempt - 1).min(63);
                self.interval_ms.saturating_mul(1u64 << doublings).min(self.interval_max_ms)
            }
        };
        // Scale by a 32-bit fraction, using u128 to avoid overflow.
        let jitter_max = u128::from(delay) * u128::from(self.jitter_percent) / 100;
        let jitter = u64::try_from((jitter_max * u128::from(random >> 32)) >> 32)
            .expect("jitter is less than the delay");
        let requested_ms = retry_after_ms.unwrap_or(0).min(RETRY_INTERVAL_MS_MAX);
        Some(failed_at.saturating_add(delay.saturating_add(jitter).max(requested_ms)))
    }
}

/// The retry policies of work that has none, whether a request, a schedule or a step created it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RetryDefaults {
    /// For deliveries to a receiver.
    pub callback: Retry,
    /// For jobs whose queue has no policy either. `None` selects [`Retry::CALLBACK`] or
    /// [`Retry::COMMAND`] by the kind of job.
    pub job: Option<Retry>,
}

impl Default for RetryDefaults {
    fn default() -> Self {
        Self { callback: Retry::CALLBACK, job: None }
    }
}

impl Default for Retry {
    /// Five attempts in 15 seconds. For work without a policy, see [`RetryDefaults`].
    fn default() -> Self {
        Self {
            attempts_max: 5,
            backoff: Backoff::Exponential,
            interval_ms: 1_000,
            interval_max_ms: 60_000,
            jitter_percent: 0,
        }
    }
}

/// Callback, retry and dead-letter settings of a task.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Policy {
    /// The target of each attempt.
    pub callback: Callback,
    /// The number and timing of attempts.
    pub retry: Retry,
    /// Where to send a copy of each dead letter. The dead letter itself is always stored in the
    /// shard.
    pub dead_letter: Option<String>,
}

/// Retry policy for the copy of a dead letter. `attempts_max` applies only to a copy that starts a
/// workflow run. For a callback, the state machine repeats the last delay indefinitely.
const COPY_RETRY: Retry = Retry {
    attempts_max: 20,
    backoff: Backoff::Exponential,
    interval_ms: 1_000,
    interval_max_ms: 3_600_000,
    jitter_percent: 20,
};

impl Policy {
    /// The retry policy, or the default for this kind of target if it is [`Retry::UNSET`]. It stays
    /// unset for a job, which then gets its queue's policy.
    pub fn effective_retry(&self, defaults: RetryDefaults) -> Retry {
        if self.retry != Retry::UNSET || self.callback.is_queue() {
            self.retry
        } else if self.callback.is_long_running() {
            // A run's steps have their own retries.
            Retry { attempts_max: 1, ..Retry::default() }
        } else {
            defaults.callback
        }
    }

    /// The policy for delivering a copy of a dead letter, or `None` if the destination is not a
    /// supported URL.
    pub fn for_dead_letter_copy(&self) -> Option<Policy> {
        let mut callback = Callback::from_dead_letter(self.dead_letter.as_deref()?)?;
        if callback.protocol == Protocol::Http {
            // Reuse the callback's secret, so that one key verifies both the deliveries and the
            // copies.
            callback.options.secret.clone_from(&self.callback.options.secret);
        }
        Some(Policy { callback, retry: COPY_RETRY, dead_letter: None })
    }

    /// Approximate size in bytes.
    pub fn bytes(&self) -> usize {
        let options = &self.callback.options;
        let broker = options.broker.iter().flat_map(|broker| broker.secrets());
        let secrets = options.signing_secrets().chain(broker.map(|(_, secret)| secret));
        let headers = options.headers.iter();
        self.callback.endpoint.as_str().len()
            + self.dead_letter.as_ref().map_or(0, String::len)
            + secrets.map(|secret| secret.expose().len()).sum::<usize>()
            + headers.map(|(name, value)| name.len() + value.expose().len()).sum::<usize>()
    }

    /// Whether a payload of this size fits every protocol, including UDP.
    pub fn fits_all_protocols(payload_bytes: usize) -> bool {
        payload_bytes <= UDP_PAYLOAD_BYTES_MAX
    }

    /// Rejects a payload that is too large for a UDP callback or dead-letter URL, so that
    /// the client gets the error at creation instead of a failed delivery later.
    pub fn check_payload(&self, payload_bytes: usize) -> Result<(), Invalid> {
        let uses_udp = |policy: &Policy| policy.callback.protocol == Protocol::Udp;
        if !Self::fits_all_protocols(payload_bytes)
            && (uses_udp(self) || self.for_dead_letter_copy().as_ref().is_some_and(uses_udp))
        {
            return Err(Invalid::new(
                "payload",
                format!(
                    "{payload_bytes} bytes, the limit for a UDP datagram is \
                     {UDP_PAYLOAD_BYTES_MAX}"
                ),
            ));
        }
        Ok(())
    }

    /// Replaces the callback's [URL path](Callback::url_path). `path` must be empty, or come from a
    /// policy with the same [`Self::shared_id`].
    pub fn with_url_path(mut self, path: &str) -> Self {
        let origin_bytes = self.callback.without_url_path().len();
        self.callback.endpoint.0.replace_range(origin_bytes.., path);
        self
    }

    /// Returns the content hash. Equal policies have equal IDs, even if their secrets are sealed
    /// with different keys of one cluster.
    pub fn id(&self) -> PolicyId {
        self.id_with_endpoint(self.callback.endpoint.as_str())
    }

    /// The ID of the policy without its URL path, which is the form that a shard stores.
    pub fn shared_id(&self) -> PolicyId {
        self.id_with_endpoint(self.callback.without_url_path())
    }

    fn id_with_endpoint(&self, endpoint: &str) -> PolicyId {
        // Hash a dedicated representation, so that IDs survive changes to the storage encoding.
        let mut hash = Sha256::new();
        let retry = &self.retry;
        // Preallocated, because a task with its own URL needs this hash three times.
        let mut text = String::with_capacity(self.bytes() + 128);
        let _ = write!(
            text,
            "{}\0{}\0{}\0{:?}\0{}\0{}\0{}",
            self.callback.protocol,
            url_identity(endpoint),
            retry.attempts_max,
            retry.backoff,
            retry.interval_ms,
            retry.interval_max_ms,
            url_identity(self.dead_letter.as_deref().unwrap_or("")),
        );
        hash.update(text.as_bytes());
        hash.update([0, retry.jitter_percent]);
        let CallbackOptions {
            secret,
            timeout_ms,
            acknowledge,
            http2,
            follow_redirects,
            method,
            headers,
            extra_secrets,
            destination_user,
            // A task's policy only refers to a broker's destination by name.
            broker: _,
        } = &self.callback.options;
        text.clear();
        let _ = write!(
            text,
            "\0{}\0{timeout_ms:?}\0{acknowledge}{http2}{follow_redirects}",
            Secret::identity(secret.as_ref().map_or("", Secret::expose))
        );
        hash.update(text.as_bytes());
        // These fields end with a zero byte and those above do not, so no secret can imitate them.
        let mut add = |parts: [&str; 3]| hash.update(format!("\0{}\0", parts.join("\0")));
        if let Some(method) = method {
            add(["method", method.as_str(), ""]);
        }
        headers
            .iter()
            .for_each(|(name, value)| add(["header", name, Secret::identity(value.expose())]));
        extra_secrets
            .iter()
            .for_each(|secret| add(["secret", Secret::identity(secret.expose()), ""]));
        match destination_user.as_deref() {
            Some(DestinationUser::Administrator) => add(["administrator", "", ""]),
            Some(DestinationUser::Client(client)) => add(["client", client.as_str(), ""]),
            None => {}
        }
        let digest = hash.finalize();
        let mut id = [0u8; PolicyId::LEN];
        id.copy_from_slice(&digest[..PolicyId::LEN]);
        id[PolicyId::LEN - 2..].copy_from_slice(&self.subqueue().to_be_bytes());
        PolicyId(id)
    }

    /// Computes [`PolicyId::subqueue`].
    fn subqueue(&self) -> u16 {
        self.callback.destination().map_or(0, |name| {
            let digest = Sha256::digest(name.as_str());
            u16::from_be_bytes([digest[0], digest[1]]).clamp(1, u16::MAX - 1)
        })
    }
}

/// Like [`Secret::identity`], for a URL that may have sealed credentials.
fn url_identity(url: &str) -> Cow<'_, str> {
    let parts = UrlParts::new(url);
    match parts.sealed_credentials() {
        Some(sealed) => parts.with_credentials(Secret::identity(sealed)).into(),
        None => url.into(),
    }
}

/// The hash of a policy's content. The last two bytes are the [`PolicyId::subqueue`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PolicyId(pub [u8; 16]);

impl fmt::Debug for PolicyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl PolicyId {
    /// Separates a client's due tasks by destination, so that one destination's backlog does not
    /// delay the others: 0 without a named destination, otherwise a hash of its name. Never
    /// `u16::MAX`. It is part of the ID so that scheduling a task need not read its policy.
    pub fn subqueue(self) -> u16 {
        u16::from_be_bytes([self.0[Self::LEN - 2], self.0[Self::LEN - 1]])
    }

    /// Length in bytes.
    pub const LEN: usize = 16;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_validated_on_creation() {
        for (protocol, text, is_valid) in [
            (Protocol::Tcp, "127.0.0.1:9000", true),
            (Protocol::Tcp, "tcp://receiver.local:9000", true),
            (Protocol::Tcp, "[::1]:9000", true),
            (Protocol::Tcp, "::1:9000", false),
            (Protocol::Tcp, "receiver", false),
            (Protocol::Tcp, "receiver:0", false),
            (Protocol::Tcp, "receiver:70000", false),
            (Protocol::Tcp, ":80", false),
            (Protocol::Tcp, "", false),
            (Protocol::Tcp, "a b:80", false),
            (Protocol::Tcp, "h:80#envelope", false),
            (Protocol::Udp, "udp://h:80#envelope", true),
            (Protocol::Udp, "h:80#other", false),
            (Protocol::Queue, "queue://mail", true),
            (Protocol::Queue, "mail/out", false),
            (Protocol::Http, "https://example.org/hook", true),
            (Protocol::Http, "example.org:80", false),
            (Protocol::Http, "http:///hook", false),
            (Protocol::Http, "http://user:secret@[::1]:80/hook?x=http://y:0", true),
            (Protocol::Http, "http://[::1]/hook", true),
            (Protocol::Http, "http://h:99999/hook", false),
            (Protocol::Http, "http://h:/hook", false),
            (Protocol::Http, "http://\\user:secret@h/", false),
            (Protocol::Tcp, "secret@h:80", false),
            (Protocol::Udp, "h/secret:80", false),
            (Protocol::Grpc, "https://user:secret@h", false),
            (Protocol::Grpc, "https://h:0", false),
            (Protocol::Grpc, "example.org:80", true),
        ] {
            let result = Callback::new(protocol, text);
            assert_eq!(result.is_ok(), is_valid, "{protocol} {text}: {result:?}");
        }
        assert!(Callback::new(Protocol::Tcp, &format!("{}:1", "x".repeat(3000))).is_err());
    }

    #[test]
    fn both_spellings_of_an_endpoint_share_one_policy() {
        let policy = |text| Policy {
            callback: Callback::new(Protocol::Tcp, text).unwrap(),
            retry: Retry::default(),
            dead_letter: None,
        };
        assert_eq!(policy("tcp://h:1").id(), policy("h:1").id());
        assert_ne!(policy("h:2").id(), policy("h:1").id());
    }

    #[test]
    fn shared_id_ignores_only_the_url_path() {
        let policy = |url: &str| {
            let callback = Callback::from_url(url).unwrap().unwrap();
            Policy { callback, retry: Retry::default(), dead_letter: None }
        };
        for (url, shared) in [
            ("https://u:p@h:1/a@b?c=http://d#envelope", "https://u:p@h:1"),
            ("http://h?a", "http://h"),
            ("http://h", "http://h"),
            ("udp://h:1#envelope", "udp://h:1#envelope"),
        ] {
            let full = policy(url);
            assert_eq!(full.shared_id(), policy(shared).id(), "{url}");
            assert_eq!(full.clone().with_url_path(""), policy(shared));
            assert_eq!(policy(shared).with_url_path(full.callback.url_path()), full);
        }
    }

    #[test]
    fn subqueue_depends_only_on_the_destination() {
        let urls = ["tcp://h:1", "destination://crm", "destination://crm/17", "destination://erp"];
        let [plain, crm, crm_path, erp] = urls.map(|url| {
            let callback = Callback::from_url(url).unwrap().unwrap();
            Policy { callback, retry: Retry::default(), dead_letter: None }.id().subqueue()
        });
        assert!(plain == 0 && crm == crm_path && crm != 0 && crm != erp);
    }

    /// Time from the first attempt to the last.
    fn span_ms(retry: Retry, random: u64) -> u64 {
        (1..).map_while(|attempt| retry.next_due(attempt, 0, None, random)).sum()
    }

    #[test]
    fn callback_default_spans_a_day_with_any_jitter() {
        let day_ms = 86_400_000;
        assert!(span_ms(Retry::CALLBACK, 0) >= day_ms);
        assert!(span_ms(Retry::CALLBACK, u64::MAX) > span_ms(Retry::CALLBACK, 0));
        assert_eq!(Retry::CALLBACK.spanning(day_ms), Retry::CALLBACK);
        assert!(span_ms(Retry::CALLBACK.spanning(30 * day_ms), 0) >= 30 * day_ms);
    }

    #[test]
    fn recurring_retries_end_before_the_next_occurrence() {
        // At 35 s, a sixth attempt would fit only without jitter.
        for (interval_ms, attempts) in
            [(35_000, 5), (60_000, 6), (3_600_000, 12), (86_400_000, 31), (u64::MAX, 36)]
        {
            let retry = Retry::CALLBACK.limited_to_interval(interval_ms);
            assert_eq!(retry.attempts_max, attempts);
            assert!(span_ms(retry, u64::MAX) < interval_ms);
        }
        assert_eq!(Retry::CALLBACK.limited_to_interval(100).attempts_max, 5);
        assert_eq!(Retry::CALLBACK.spanning(0).limited_to_interval(100).attempts_max, 1);
    }

    #[test]
    fn unset_retry_cannot_be_requested() {
        assert!(Retry::UNSET.validate().is_err());
    }

    #[test]
    fn delays_double_up_to_cap_until_last_attempt() {
        let retry = Retry {
            attempts_max: 4,
            backoff: Backoff::Exponential,
            interval_ms: 100,
            interval_max_ms: 250,
            jitter_percent: 0,
        };
        let due_times: Vec<_> =
            (1..=4).map(|attempt| retry.next_due(attempt, 1_000, None, u64::MAX)).collect();
        assert_eq!(due_times, [Some(1_100), Some(1_200), Some(1_250), None]);
        let unbounded_retry =
            Retry { attempts_max: 1_000, interval_max_ms: u64::MAX, jitter_percent: 100, ..retry };
        assert_eq!(unbounded_retry.next_due(999, u64::MAX - 1, None, u64::MAX), Some(u64::MAX));
    }

    #[test]
    fn jitter_and_retry_after_only_lengthen_the_delay() {
        let retry = Retry {
            backoff: Backoff::Fixed,
            interval_ms: 1_000,
            jitter_percent: 50,
            ..Retry::default()
        };
        assert_eq!(retry.next_due(1, 0, None, 0), Some(1_000));
        assert_eq!(retry.next_due(1, 0, None, u64::MAX), Some(1_499));
        assert_eq!(retry.next_due(1, 0, Some(10), 0), Some(1_000));
        assert_eq!(retry.next_due(1, 0, Some(5_000), 0), Some(5_000));
        assert_eq!(retry.next_due(1, 0, Some(u64::MAX), 0), Some(RETRY_INTERVAL_MS_MAX));
    }

    #[test]
    fn options_must_match_protocol_and_secrets_are_redacted() {
        let secret = Secret::new("whsec_aGVsbG8=").unwrap();
        assert_eq!(secret.key(), b"hello");
        assert_eq!(Secret::new("plain").unwrap().key(), b"plain");
        assert!(Secret::new("").is_err() && Secret::new("whsec_!").is_err());
        assert!(
            Secret::new(Secret::from_sealed("x").expose()).is_err(),
            "a client must not be able to submit a sealed secret"
        );
        let options = CallbackOptions { secret: Some(secret), ..CallbackOptions::default() };
        assert!(!format!("{options:?}").contains("aGVs"));
        assert!(
            Callback::new(Protocol::Tcp, "h:1").unwrap().with_options(options.clone()).is_err()
        );
        let http = Callback::new(Protocol::Http, "http://h").unwrap();
        let signed = http.clone().with_options(options).unwrap();
        let policy = |callback| Policy { callback, retry: Retry::default(), dead_letter: None };
        assert_ne!(policy(http).id(), policy(signed).id());
    }

    #[test]
    fn method_headers_and_destination_user_distinguish_policies() {
        let headers = |value: &str| HttpHeaders::new([("X-Key", value)]).unwrap();
        let none = CallbackOptions::default;
        let destination_user = Some(Box::new(DestinationUser::Administrator));
        let ids = [
            none(),
            CallbackOptions { method: Some(HttpMethod::Put), ..none() },
            CallbackOptions { headers: headers("a"), ..none() },
            CallbackOptions { headers: headers("b"), ..none() },
            CallbackOptions { destination_user, ..none() },
        ]
        .map(|options| {
            let callback = Callback::new(Protocol::Destination, "crm").unwrap();
            let callback = callback.with_options(options).unwrap();
            Policy { callback, retry: Retry::default(), dead_letter: None }.id()
        });
        assert_eq!(std::collections::BTreeSet::from(ids).len(), ids.len());
    }

    #[test]
    fn dead_letter_copy_does_not_get_the_callback_headers() {
        let headers = HttpHeaders::new([("X-Key", "a")]).unwrap();
        let options = CallbackOptions { headers, ..CallbackOptions::default() };
        let tcp = Callback::new(Protocol::Tcp, "h:1").unwrap();
        assert!(tcp.with_options(options.clone()).is_err());
        let callback = Callback::new(Protocol::Http, "http://h").unwrap();
        let policy = Policy {
            callback: callback.with_options(options).unwrap(),
            retry: Retry::default(),
            dead_letter: Some("http://other".into()),
        };
        assert!(policy.for_dead_letter_copy().unwrap().callback.options.headers.is_empty());
    }

    #[test]
    fn only_url_destinations_get_dead_letter_copies() {
        let policy = |text: &str| Policy {
            callback: Callback::new(Protocol::Tcp, "h:1").unwrap(),
            retry: Retry::default(),
            dead_letter: Some(text.into()),
        };
        let copy = policy("https://dead.example/letters").for_dead_letter_copy().unwrap();
        assert_eq!((copy.callback.protocol, copy.dead_letter), (Protocol::Http, None));
        assert_eq!(
            policy("udp://h:1").for_dead_letter_copy().unwrap().callback.protocol,
            Protocol::Udp
        );
        assert_eq!(policy("ops-team").for_dead_letter_copy(), None);
        assert_eq!(policy("kafka://topic").for_dead_letter_copy(), None);
    }

    #[test]
    fn invalid_retry_error_names_the_field() {
        let invalid = Retry { attempts_max: 0, ..Retry::default() };
        assert!(invalid.validate().unwrap_err().to_string().contains("max_attempts"));
        let invalid = Retry { interval_max_ms: 1, ..Retry::default() };
        assert!(invalid.validate().unwrap_err().to_string().contains("max_interval_ms"));
        assert!(Retry::default().validate().is_ok());
    }
}

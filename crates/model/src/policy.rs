//! REST types for callbacks and retry policies, and their conversions to and from protobuf
//! messages. `CallbackDetails` and its `copy_from` are generated from `proto/rest`.

use std::collections::BTreeMap;
use std::fmt;

use boomerang_core::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::CallbackConfig;
use boomerang_wire::proto::callback_config::Protocol;
use boomerang_wire::proto::retry_policy::Strategy;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::convert::non_empty;
use crate::{CallbackDetails, Span, ToSchema};

const DESTINATION_SCHEME: &str = "destination://";

/// Where and how a task is delivered. Set either `url` or `destination`. A URL string is accepted
/// in place of this object
#[derive(Clone, Default, Deserialize, ToSchema)]
// With `remote`, the derive generates an inherent function, which the trait implementation calls.
#[serde(remote = "Self", deny_unknown_fields)]
pub struct Callback {
    /// Receiver URL: `http://`, `https://`, `grpc://`, `tcp://`, `udp://`, `queue://`,
    /// `workflow://` or `destination://`
    #[schema(example = "http://127.0.0.1:9000/due")]
    pub url: Option<String>,
    /// Name of a destination, which is looked up for each attempt
    pub destination: Option<String>,
    /// Path to append to the destination's URL, such as `/orders/17`
    pub path: Option<String>,
    /// HTTP only: `POST`, `PUT`, `PATCH`, `DELETE` or `GET`. Default: `POST`
    pub method: Option<String>,
    /// HTTP only: additional request headers. Their values are never returned
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// HTTP only: Standard Webhooks secret for signing deliveries, either `whsec_` followed by
    /// base64 or any other text. Never returned
    pub secret: Option<String>,
    /// How long to wait for the receiver's response
    pub timeout: Option<Span>,
    /// UDP only: wait for a reply datagram. Otherwise an attempt succeeds once it is sent
    #[serde(default)]
    pub acknowledge: bool,
    /// HTTP without TLS only: use HTTP/2 with prior knowledge
    #[serde(default)]
    pub http2: bool,
    /// HTTP only: follow redirects. Otherwise a redirect fails the attempt
    #[serde(default)]
    pub follow_redirects: bool,
}

/// Omits the secret, the headers and the URL, which may contain a password or a token.
impl fmt::Debug for Callback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Callback")
            .field("destination", &self.destination)
            .field("method", &self.method)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

impl<'de> Deserialize<'de> for Callback {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct UrlOrObject;

        impl<'de> Visitor<'de> for UrlOrObject {
            type Value = Callback;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a URL, or an object with `url` or `destination`")
            }

            fn visit_str<E: Error>(self, url: &str) -> Result<Callback, E> {
                Ok(Callback::new(url.to_owned(), None))
            }

            fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Callback, A::Error> {
                Callback::deserialize(MapAccessDeserializer::new(members))
            }
        }

        deserializer.deserialize_any(UrlOrObject)
    }
}

impl Callback {
    pub fn new(url: String, secret: Option<String>) -> Self {
        Self { url: Some(url), secret, ..Self::default() }
    }

    pub fn into_message(self) -> Result<CallbackConfig, Invalid> {
        let target = match (self.url, self.destination, self.path) {
            (Some(url), None, None) => target_of_url(&url)?,
            (None, Some(name), path) => target_of_destination(name, path.unwrap_or_default())?,
            (Some(_), None, Some(_)) => {
                return Err(Invalid::new("callback.path", "requires 'destination'"));
            }
            _ => {
                return Err(Invalid::among(
                    &["callback.url", "callback.destination"],
                    "exactly one of them must be given",
                ));
            }
        };
        Ok(CallbackConfig {
            method: self.method.unwrap_or_default(),
            headers: self.headers.into_iter().collect(),
            secret: self.secret.unwrap_or_default(),
            // In the message, 0 means the default, so a timeout of zero becomes 1 ms.
            timeout_ms: self.timeout.map_or(0, |timeout| timeout.0.max(1)),
            acknowledge: self.acknowledge,
            http2: self.http2,
            follow_redirects: self.follow_redirects,
            ..target
        })
    }

    /// Whether the callback submits a job or starts a run.
    fn is_long_running(&self) -> bool {
        let url = self.url.as_deref().unwrap_or_default();
        url.starts_with("queue://") || url.starts_with("workflow://")
    }
}

impl From<&str> for Callback {
    fn from(url: &str) -> Self {
        Self::new(url.to_owned(), None)
    }
}

/// A callback with default options.
pub(crate) fn target(protocol: Protocol, endpoint: String) -> CallbackConfig {
    CallbackConfig { protocol: protocol.into(), endpoint, ..CallbackConfig::default() }
}

fn target_of_url(url: &str) -> Result<CallbackConfig, Invalid> {
    if let Some(endpoint) = url.strip_prefix(DESTINATION_SCHEME) {
        return Ok(target(Protocol::Destination, endpoint.to_owned()));
    }
    let parsed = boomerang_core::Callback::from_url(url).ok_or_else(|| {
        Invalid::new(
            "callback.url",
            "must begin with http://, https://, grpc://, tcp://, udp://, queue://, workflow:// or \
             destination://",
        )
    })?;
    let parsed = parsed.map_err(|error| error.in_field("callback.url"))?;
    Ok(boomerang_wire::convert::callback_to(&parsed))
}

fn target_of_destination(name: String, path: String) -> Result<CallbackConfig, Invalid> {
    if name.is_empty() || name.contains('/') {
        return Err(Invalid::new(
            "callback.destination",
            "must be the name of a destination; put a path in 'path'",
        ));
    }
    // Otherwise the start of the path would become part of the name.
    if !path.is_empty() && !path.starts_with('/') {
        return Err(Invalid::new("callback.path", "must begin with '/'"));
    }
    Ok(target(Protocol::Destination, format!("{name}{path}")))
}

impl From<CallbackConfig> for CallbackDetails {
    fn from(message: CallbackConfig) -> Self {
        let endpoint = &message.endpoint;
        let scheme = match message.protocol() {
            Protocol::Tcp => "tcp://",
            Protocol::Grpc => "grpc://",
            Protocol::Udp => "udp://",
            Protocol::Queue => "queue://",
            Protocol::Workflow => "workflow://",
            // An HTTP endpoint already includes its scheme.
            Protocol::Http => "",
            Protocol::Destination => {
                let (name, path) = endpoint.split_at(endpoint.find('/').unwrap_or(endpoint.len()));
                let destination = non_empty(name.to_owned());
                let path = non_empty(path.to_owned());
                return Self { destination, path, ..Self::copy_from(message) };
            }
        };
        Self { url: Some(format!("{scheme}{endpoint}")), ..Self::copy_from(message) }
    }
}

/// Retry policy
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct RetryPolicy {
    /// Maximum number of attempts, including the first. If the last one fails, the occurrence or
    /// job becomes a dead letter
    #[schema(minimum = 1, maximum = 1000)]
    pub attempts: u32,
    #[serde(default)]
    pub backoff: Backoff,
    /// Delay before the first retry. Default: 1s
    #[serde(default = "one_second")]
    pub interval: Span,
    /// Maximum delay between attempts. Default: 1h, or 7d if `interval` is longer than 1h
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_max: Option<Span>,
    /// Maximum random increase of each delay, in percent. Default: 20 for a callback with
    /// exponential backoff, else 0
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 100)]
    pub jitter_percent: Option<u32>,
}

impl Serialize for RetryPolicy {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Not recursive: this is the inherent function that `remote = "Self"` generates.
        RetryPolicy::serialize(self, serializer)
    }
}

/// Accepts only an object, and shows an example if it gets anything else, such as a number.
impl<'de> Deserialize<'de> for RetryPolicy {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct RetryVisitor;

        impl<'de> Visitor<'de> for RetryVisitor {
            type Value = RetryPolicy;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(r#"an object such as {"attempts": 3}"#)
            }

            fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<RetryPolicy, A::Error> {
                RetryPolicy::deserialize(MapAccessDeserializer::new(members))
            }
        }

        deserializer.deserialize_map(RetryVisitor)
    }
}

fn one_second() -> Span {
    Span(1_000)
}

/// How the delay between attempts grows
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Backoff {
    Fixed,
    #[default]
    Exponential,
}

impl RetryPolicy {
    /// Exponential backoff starting at one second.
    pub fn exponential(attempts: u32) -> Self {
        let backoff = Backoff::default();
        let interval = one_second();
        Self { attempts, backoff, interval, interval_max: None, jitter_percent: None }
    }

    /// Gives an exponential policy without `jitter_percent` the default jitter for callbacks,
    /// unless `target` is a queue or a workflow.
    pub(crate) fn add_callback_jitter(policy: &mut Option<Self>, target: Option<&Callback>) {
        if let Some(Self { backoff: Backoff::Exponential, jitter_percent, .. }) = policy
            && target.is_none_or(|target| !target.is_long_running())
        {
            jitter_percent.get_or_insert(boomerang_core::Retry::CALLBACK.jitter_percent.into());
        }
    }

    pub fn into_message(self) -> Result<proto::RetryPolicy, Invalid> {
        if self.attempts == 0 {
            return Err(Invalid::new("retry.attempts", "must be at least 1"));
        }
        let jitter_percent = self.jitter_percent.unwrap_or(0);
        if jitter_percent > 100 {
            return Err(Invalid::new("retry.jitter_percent", "must be at most 100"));
        }
        Ok(proto::RetryPolicy {
            max_attempts: self.attempts,
            strategy: match self.backoff {
                Backoff::Fixed => Strategy::Fixed,
                Backoff::Exponential => Strategy::Exponential,
            }
            .into(),
            interval_ms: self.interval.0,
            max_interval_ms: self.interval_max.map_or(0, |span| span.0),
            jitter_percent,
        })
    }
}

impl From<proto::RetryPolicy> for RetryPolicy {
    fn from(message: proto::RetryPolicy) -> Self {
        Self {
            attempts: message.max_attempts,
            backoff: match message.strategy() {
                Strategy::Fixed => Backoff::Fixed,
                Strategy::Exponential => Backoff::Exponential,
            },
            interval: Span(message.interval_ms),
            interval_max: Some(Span(message.max_interval_ms)),
            jitter_percent: Some(message.jitter_percent),
        }
    }
}

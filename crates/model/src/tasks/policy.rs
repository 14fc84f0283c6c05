//! Callbacks, retry policies and failed attempts.

use std::collections::BTreeMap;
use std::fmt;

use boomerang_core::{BrokerUrl, Invalid};
use boomerang_wire::proto;
use boomerang_wire::proto::callback_config::Protocol;
use boomerang_wire::proto::retry_policy::Strategy;
use boomerang_wire::proto::{CallbackConfig, DlqPolicy};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ToSchema;
use crate::common::non_empty;
use crate::json::is_false;
use crate::times::{Instant, Span};

const DESTINATION_SCHEME: &str = "destination://";

/// Where and how a task is delivered. Set either `url` or `destination`. A URL string is accepted
/// in place of this object
#[derive(Debug, Clone, Default, Deserialize, ToSchema)]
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

/// A stored callback, without its secret and header values. It has either `url` or `destination`
#[derive(Debug, Serialize, ToSchema)]
pub struct CallbackDetails {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// Path that is appended to the destination's URL
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Absent for the default
    #[serde(skip_serializing_if = "Option::is_none")]
    pub method: Option<String>,
    /// Names of the additional request headers, in lowercase and sorted
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub header_names: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    #[serde(skip_serializing_if = "is_false")]
    pub acknowledge: bool,
    #[serde(skip_serializing_if = "is_false")]
    pub http2: bool,
    #[serde(skip_serializing_if = "is_false")]
    pub follow_redirects: bool,
}

/// Retry policy
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct RetryPolicy {
    /// Maximum number of attempts, including the first. If the last one fails, the occurrence
    /// becomes a dead letter
    #[schema(minimum = 1, maximum = 1000)]
    pub attempts: u32,
    #[serde(default)]
    pub backoff: Backoff,
    /// Delay before the first retry. Default: 1s
    #[serde(default = "one_second")]
    pub interval: Span,
    /// Maximum delay between attempts. Default: 1h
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

impl Callback {
    pub fn new(url: String, secret: Option<String>) -> Self {
        Self { url: Some(url), secret, ..Self::default() }
    }

    pub fn into_message(self) -> Result<CallbackConfig, Invalid> {
        let target = match (self.url, self.destination, self.path) {
            (Some(url), None, None) => target_of_url(&url)?,
            (None, Some(name), path) => target_of_destination(name, path.unwrap_or_default())?,
            (Some(_), None, Some(_)) => {
                return Err(Invalid::new("callback.path: requires 'destination'"));
            }
            _ => {
                return Err(Invalid::new(
                    "callback.url, callback.destination: exactly one of them must be given",
                ));
            }
        };
        Ok(CallbackConfig {
            method: self.method.unwrap_or_default(),
            headers: self.headers.into_iter().collect(),
            secret: self.secret.unwrap_or_default(),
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
            "callback.url: must begin with http://, https://, grpc://, tcp://, udp://, queue://, \
             workflow:// or destination://",
        )
    })?;
    let parsed = parsed.map_err(|Invalid(error)| {
        let reason = error.strip_prefix("callback.endpoint: ").unwrap_or(&error);
        Invalid::new(format!("callback.url: {reason}"))
    })?;
    Ok(boomerang_wire::convert::callback_to(&parsed))
}

fn target_of_destination(name: String, path: String) -> Result<CallbackConfig, Invalid> {
    if name.is_empty() || name.contains('/') {
        return Err(Invalid::new(
            "callback.destination: must be the name of a destination; put a path in 'path'",
        ));
    }
    // Otherwise the start of the path would become part of the name.
    if !path.is_empty() && !path.starts_with('/') {
        return Err(Invalid::new("callback.path: must begin with '/'"));
    }
    Ok(target(Protocol::Destination, format!("{name}{path}")))
}

impl CallbackDetails {
    pub fn from_message(message: &CallbackConfig) -> Self {
        let endpoint = message.endpoint.as_str();
        let url = |scheme: &str| (Some(format!("{scheme}{endpoint}")), "", "");
        let (url, destination, path) = match message.protocol() {
            Protocol::Tcp => url("tcp://"),
            Protocol::Grpc => url("grpc://"),
            Protocol::Udp => url("udp://"),
            Protocol::Queue => url("queue://"),
            Protocol::Workflow => url("workflow://"),
            // An HTTP endpoint already includes its scheme.
            Protocol::Http => url(""),
            Protocol::Destination => {
                let (name, path) = endpoint.split_at(endpoint.find('/').unwrap_or(endpoint.len()));
                (None, name, path)
            }
        };
        Self {
            url,
            destination: non_empty(destination.to_owned()),
            path: non_empty(path.to_owned()),
            method: non_empty(message.method.clone()),
            header_names: message.header_names.clone(),
            timeout: Span::unless_zero(message.timeout_ms),
            acknowledge: message.acknowledge,
            http2: message.http2,
            follow_redirects: message.follow_redirects,
        }
    }
}

impl RetryPolicy {
    /// Exponential backoff starting at one second.
    pub fn exponential(attempts: u32) -> Self {
        let backoff = Backoff::default();
        let interval = one_second();
        Self { attempts, backoff, interval, interval_max: None, jitter_percent: None }
    }

    /// Like [`RetryPolicy::into_message`], but an exponential policy without `jitter_percent` gets
    /// the default jitter for callbacks, unless `target` is a queue or a workflow.
    pub fn into_message_for(
        mut self,
        target: Option<&Callback>,
    ) -> Result<proto::RetryPolicy, Invalid> {
        if matches!(self.backoff, Backoff::Exponential)
            && target.is_none_or(|target| !target.is_long_running())
        {
            self.jitter_percent
                .get_or_insert(boomerang_core::Retry::CALLBACK.jitter_percent.into());
        }
        self.into_message()
    }

    pub fn into_message(self) -> Result<proto::RetryPolicy, Invalid> {
        if self.attempts == 0 {
            return Err(Invalid::new("retry.attempts: must be at least 1"));
        }
        let jitter_percent = self.jitter_percent.unwrap_or(0);
        if jitter_percent > 100 {
            return Err(Invalid::new("retry.jitter_percent: must be at most 100"));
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

    pub fn from_message(message: &proto::RetryPolicy) -> Self {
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

/// Converts a dead-letter destination to its protobuf policy. Rejects a broker's URL, which the
/// protobuf API accepts but sends no copies to.
pub fn dlq_policy(destination: Option<String>) -> Result<Option<DlqPolicy>, Invalid> {
    if destination.as_deref().and_then(BrokerUrl::protocol_of).is_some() {
        return Err(Invalid::new(format!("dead_letters: {}", BrokerUrl::NEEDS_DESTINATION)));
    }
    Ok(destination.map(|destination| DlqPolicy { destination }))
}

/// Why an attempt failed
#[derive(Debug, Serialize, ToSchema)]
pub struct AttemptFailure {
    /// Failure class, such as `refused`, `timeout` or `bad_status`
    pub class: String,
    /// Human-readable error message
    pub error: String,
    /// When the attempt ended
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Instant>,
    /// Status code, if an HTTP receiver responded
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u32>,
    /// The first 1,024 bytes of that response's body
    #[serde(skip_serializing_if = "String::is_empty")]
    pub response_body: String,
}

impl From<proto::AttemptFailure> for AttemptFailure {
    fn from(failure: proto::AttemptFailure) -> Self {
        Self {
            class: failure.class().as_str_name().to_ascii_lowercase(),
            error: failure.text,
            at: Instant::unless_zero(failure.at_ms),
            http_status: (failure.http_status > 0).then_some(failure.http_status),
            response_body: failure.response_body,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_url_is_rejected_for_dead_letters() {
        let error = dlq_policy(Some("kafka://h/t".into())).unwrap_err().0;
        assert!(error.starts_with("dead_letters: a broker's URL"), "{error}");
        assert!(dlq_policy(Some("destination://orders".into())).is_ok());
    }
}

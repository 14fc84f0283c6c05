//! Callbacks, retry policies and failed attempts.

use boomerang_task::Invalid;
use boomerang_wire::proto;
use boomerang_wire::proto::callback_config::Protocol;
use boomerang_wire::proto::retry_policy::Strategy;
use boomerang_wire::proto::{CallbackConfig, DlqPolicy, RetryPolicy};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::json::is_false;
use crate::times::{Instant, Span};

/// Where a task goes when it is due
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Callback {
    /// `http://`, `https://`, `grpc://`, `tcp://`, `udp://` or `queue://`
    #[schema(example = "http://127.0.0.1:9000/due")]
    pub url: String,
    /// HTTP only: deliveries are signed with it, as Standard Webhooks say. `whsec_` and base64, or any other text. Never shown
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// How long the receiver may take to answer
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    /// UDP only: an answering datagram acknowledges; without it, sending is all that is known
    #[serde(default, skip_serializing_if = "is_false")]
    pub acknowledge: bool,
    /// HTTP without TLS only: speak HTTP/2 from the start
    #[serde(default, skip_serializing_if = "is_false")]
    pub http2: bool,
    /// HTTP only: follow redirects; without it, a redirect is a failed attempt
    #[serde(default, skip_serializing_if = "is_false")]
    pub follow_redirects: bool,
}

/// How often a delivery is tried, and when again
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Retry {
    /// In all; the last one that fails makes a dead letter
    #[schema(minimum = 1, maximum = 1000)]
    pub attempts: u32,
    #[serde(default)]
    pub backoff: Backoff,
    /// The pause after the first attempt
    #[serde(default = "a_second")]
    pub interval: Span,
    /// No pause is longer; an hour unless it is said
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_max: Option<Span>,
    /// Maximum random increase of each delay. Default: 20 for exponential callback retries, else 0
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 100)]
    pub jitter_percent: Option<u32>,
}

fn a_second() -> Span {
    Span(1_000)
}

/// How pauses grow
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Backoff {
    Fixed,
    #[default]
    Exponential,
}

impl Callback {
    pub fn to(url: String, secret: Option<String>) -> Self {
        Self { url, secret, timeout: None, acknowledge: false, http2: false, follow_redirects: false }
    }

    pub fn into_message(self) -> Result<CallbackConfig, Invalid> {
        let parsed = boomerang_task::Callback::from_url(&self.url);
        let parsed = parsed.ok_or_else(|| {
            Invalid::new("callback.url: must begin with http://, https://, grpc://, tcp://, udp:// or queue://")
        })?;
        let parsed = parsed.map_err(|error| Invalid::new(format!("callback.url: {error}")))?;
        Ok(CallbackConfig {
            secret: self.secret.unwrap_or_default(),
            timeout_ms: self.timeout.map_or(0, |timeout| timeout.0.max(1)),
            acknowledge: self.acknowledge,
            http2: self.http2,
            follow_redirects: self.follow_redirects,
            ..boomerang_wire::convert::callback_to(&parsed)
        })
    }

    pub fn of(message: &CallbackConfig) -> Self {
        let scheme = match message.protocol() {
            Protocol::Tcp => "tcp://",
            Protocol::Grpc => "grpc://",
            Protocol::Udp => "udp://",
            Protocol::Queue => "queue://",
            Protocol::Workflow => "workflow://",
            // It is a URL already.
            Protocol::Http => "",
        };
        Self {
            url: format!("{scheme}{}", message.endpoint),
            secret: None,
            timeout: (message.timeout_ms > 0).then_some(Span(message.timeout_ms)),
            acknowledge: message.acknowledge,
            http2: message.http2,
            follow_redirects: message.follow_redirects,
        }
    }
}

impl Retry {
    /// With pauses that grow from a second on.
    pub fn growing(attempts: u32) -> Self {
        let (backoff, interval) = (Backoff::default(), a_second());
        Self { attempts, backoff, interval, interval_max: None, jitter_percent: None }
    }

    /// Like [`Retry::into_message`], with the default jitter of callbacks unless `target` is a
    /// queue or a workflow.
    pub fn into_message_for(mut self, target: Option<&Callback>) -> Result<RetryPolicy, Invalid> {
        let target = target.and_then(|target| boomerang_task::Callback::from_url(&target.url)?.ok());
        if matches!(self.backoff, Backoff::Exponential) && target.is_none_or(|target| !target.is_long()) {
            self.jitter_percent.get_or_insert(boomerang_task::Retry::CALLBACK.jitter_percent.into());
        }
        self.into_message()
    }

    pub fn into_message(self) -> Result<RetryPolicy, Invalid> {
        if self.attempts == 0 {
            return Err(Invalid::new("retry.attempts: must be at least 1"));
        }
        let jitter_percent = self.jitter_percent.unwrap_or(0);
        if jitter_percent > 100 {
            return Err(Invalid::new("retry.jitter_percent: must be 100 at most"));
        }
        Ok(RetryPolicy {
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

    pub fn of(message: &RetryPolicy) -> Self {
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

/// Where copies of dead letters go.
pub fn dead_letters_to(destination: Option<String>) -> Option<DlqPolicy> {
    destination.map(|destination| DlqPolicy { destination })
}

/// Why an attempt failed
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = AttemptFailure)]
pub struct FailureShown {
    /// Such as `refused`, `timeout` or `bad_status`
    pub class: String,
    /// What a person reads to mend it
    pub text: String,
    /// When the attempt ended
    #[serde(skip_serializing_if = "Option::is_none")]
    pub at: Option<Instant>,
}

impl From<proto::Failure> for FailureShown {
    fn from(failure: proto::Failure) -> Self {
        Self {
            class: failure.class().as_str_name().to_ascii_lowercase(),
            text: failure.text,
            at: (failure.at_ms > 0).then_some(Instant(failure.at_ms)),
        }
    }
}

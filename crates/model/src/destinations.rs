//! Destinations: named endpoints that callbacks refer to.

use std::collections::BTreeMap;

use boomerang_wire::proto;
use boomerang_wire::proto::put_destination_request::{self, HttpHeaders, Secrets};
use serde::{Deserialize, Serialize};

use crate::times::{Instant, Span};
use crate::{IntoParams, ToSchema};

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct DestinationPath {
    /// Name of the destination
    #[param(pattern = "^[A-Za-z0-9._-]{1,64}$", example = "crm")]
    pub name: String,
}

/// Settings and credentials of a destination. Omitted settings are reset to their defaults. Limits
/// apply to the whole cluster, and waiting for a limit does not use an attempt
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({
    "url": "http://127.0.0.1:9000/hooks",
    "headers": {"Authorization": "Bearer 7f3a"},
    "rate_limit": 50
}))]
pub struct NewDestination {
    /// An `http`, `https`, `grpc`, `tcp` or `udp` URL, or a broker: `nats://SERVERS/SUBJECT`,
    /// `kafka://SERVERS/TOPIC` or `amqp://SERVERS/VHOST?exchange=E&routing_key=K`. The schemes
    /// `nats+tls`, `kafka+tls` and `amqps` use TLS. It must not contain credentials
    pub url: String,
    /// HTTP only: the method for callbacks that set none. Default: `POST`
    pub method: Option<String>,
    /// The timeout for callbacks that set none
    pub timeout: Option<Span>,
    /// Standard Webhooks secrets. Each delivery carries one signature per secret, which allows
    /// rotation. Never returned. If omitted, the stored secrets are kept, which is rejected if the
    /// origin of `url` changes
    pub secrets: Option<Vec<String>>,
    /// Additional headers of an HTTP request or a broker's message. Their values are never
    /// returned. If omitted, they are kept like `secrets`
    pub headers: Option<BTreeMap<String, String>>,
    pub credentials: Option<BrokerCredentials>,
    pub tls: Option<BrokerTls>,
    /// Maximum number of attempts per `rate_period`. Default: 0, which means no limit
    #[schema(format = "uint32")]
    pub rate_limit: Option<u32>,
    /// Period for `rate_limit`. Default: 1s
    pub rate_period: Option<Span>,
    /// Maximum number of attempts in flight. Default: 0, which means no limit
    #[schema(format = "uint32")]
    pub concurrency: Option<u32>,
    /// The clients that may use the destination, or `*` for all clients of the namespace. A client
    /// that may change destinations can always use them
    #[serde(default)]
    pub allowed_clients: Vec<String>,
}

/// How to authenticate to a broker: with `username` and `password`, `token` or `nkey`. Never
/// returned. If omitted, the stored credentials are kept, which is rejected if the scheme or the
/// servers of `url` change. `{}` removes them
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BrokerCredentials {
    pub username: Option<String>,
    pub password: Option<String>,
    /// `plain` (the default), or for Kafka `scram-sha-256` or `scram-sha-512`
    pub mechanism: Option<String>,
    /// NATS only
    pub token: Option<String>,
    /// NATS only: an NKey seed, or the contents of a `.creds` file
    pub nkey: Option<String>,
}

/// PEM texts for the TLS connections to a broker. Never returned, and kept like `credentials`
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BrokerTls {
    /// Root certificates that replace the system's
    pub ca: Option<String>,
    /// The client's certificate chain
    pub cert: Option<String>,
    /// The private key of `cert`
    pub key: Option<String>,
}

impl NewDestination {
    pub fn into_message(self, name: String) -> proto::PutDestinationRequest {
        // 0 would mean unset.
        let ms = |span: Option<Span>| span.map_or(0, |span| span.0.max(1));
        proto::PutDestinationRequest {
            name,
            settings: Some(proto::DestinationSettings {
                url: self.url,
                method: self.method.unwrap_or_default(),
                timeout_ms: ms(self.timeout),
                rate_limit: self.rate_limit.unwrap_or(0),
                rate_period_ms: ms(self.rate_period),
                concurrency: self.concurrency.unwrap_or(0),
                allowed_clients: self.allowed_clients,
            }),
            secrets: self.secrets.map(|values| Secrets { values }),
            headers: self
                .headers
                .map(|values| HttpHeaders { values: values.into_iter().collect() }),
            dry_run: false,
            credentials: self.credentials.map(|credentials| {
                put_destination_request::BrokerCredentials {
                    username: credentials.username.unwrap_or_default(),
                    password: credentials.password.unwrap_or_default(),
                    mechanism: credentials.mechanism.unwrap_or_default(),
                    token: credentials.token.unwrap_or_default(),
                    nkey: credentials.nkey.unwrap_or_default(),
                }
            }),
            tls: self.tls.map(|tls| put_destination_request::BrokerTls {
                ca: tls.ca.unwrap_or_default(),
                cert: tls.cert.unwrap_or_default(),
                key: tls.key.unwrap_or_default(),
            }),
        }
    }
}

/// A named endpoint, without its credentials
#[derive(Debug, Serialize, ToSchema)]
pub struct Destination {
    pub name: String,
    pub url: String,
    /// Absent for the default, `POST`
    #[serde(skip_serializing_if = "String::is_empty")]
    pub method: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Span>,
    /// Maximum number of attempts per `rate_period`; 0 means no limit
    pub rate_limit: u32,
    pub rate_period: Span,
    /// Maximum number of attempts in flight; 0 means no limit
    pub concurrency: u32,
    pub allowed_clients: Vec<String>,
    /// Names of the stored headers, in lowercase and sorted
    pub header_names: Vec<String>,
    /// Number of stored signing secrets
    pub secret_count: u32,
    /// Brokers only: which of `username`, `password`, `token`, `nkey`, `tls.ca`, `tls.cert` and
    /// `tls.key` are stored. Absent if none is
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub credential_names: Vec<String>,
    /// Whether attempts wait until the destination is resumed
    pub paused: bool,
    pub updated: Instant,
}

impl From<proto::Destination> for Destination {
    fn from(destination: proto::Destination) -> Self {
        let settings = destination.settings.unwrap_or_default();
        Self {
            name: destination.name,
            url: settings.url,
            method: settings.method,
            timeout: Span::unless_zero(settings.timeout_ms),
            rate_limit: settings.rate_limit,
            rate_period: Span::unless_zero(settings.rate_period_ms).unwrap_or(Span(1_000)),
            concurrency: settings.concurrency,
            allowed_clients: settings.allowed_clients,
            header_names: destination.header_names,
            secret_count: destination.secret_count,
            credential_names: destination.credential_names,
            paused: destination.paused,
            updated: Instant(destination.updated_ms),
        }
    }
}

/// All destinations in a namespace, sorted by name
#[derive(Debug, Serialize, ToSchema)]
pub struct Destinations {
    pub destinations: Vec<Destination>,
}

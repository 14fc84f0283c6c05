//! Client settings: addresses, credentials, timeouts and limits.
//!
//! `boomtool` uses the same defaults. `Client::connect` validates the options.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use boomerang_core::{Callback, ClientId, Invalid, NamespaceName, Retry};
use boomerang_wire::{self, convert, proto};

/// Beyond this, more in-flight requests only lengthen queues and add no throughput.
const INFLIGHT_MAX_DEFAULT: usize = 4096;
/// Safely within the limits of tokio's semaphore and of the timer arithmetic.
const INFLIGHT_MAX_LIMIT: usize = 1 << 20;

/// How a client authenticates.
#[derive(Clone)]
pub enum Credentials {
    /// A registered client and its password.
    Password {
        /// The client to authenticate as.
        client_id: ClientId,
        /// May be empty if the node does not require authentication (`boomerang dev`).
        password: String,
    },
    /// An API key or a JSON Web Token. The token identifies the client.
    Token(String),
    /// A file that holds a token. It is read for each new session, so the token can be replaced
    /// with another one of the same client before it expires.
    TokenFile(PathBuf),
    /// The client certificate in [`Options::tls`]. The certificate identifies the client.
    #[cfg(feature = "tls")]
    Certificate,
}

impl fmt::Debug for Credentials {
    /// Omits secrets to keep them out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Password { client_id, .. } => write!(f, "Password({client_id})"),
            Credentials::Token(_) => f.write_str("Token"),
            Credentials::TokenFile(path) => write!(f, "TokenFile({})", path.display()),
            #[cfg(feature = "tls")]
            Credentials::Certificate => f.write_str("Certificate"),
        }
    }
}

/// Settings for a [`super::Client`].
#[derive(Debug, Clone)]
pub struct Options {
    /// `host:port` addresses of nodes in one cluster, tried in order. A single address may be a
    /// load balancer. After losing a connection, the client first tries another node.
    pub addresses: Vec<String>,
    /// The credentials sent in each handshake.
    pub credentials: Credentials,
    /// The namespace to use. `None` selects `default` or, if the client has no role there, the
    /// first namespace in which it has one. A certificate's client must set it if its only
    /// namespace is not `default`.
    pub namespace: Option<NamespaceName>,
    /// Enables TLS and verifies node certificates. `None` connects in plaintext.
    #[cfg(feature = "tls")]
    pub tls: Option<super::Tls>,
    /// Overrides the client's registered callback for tasks created with these options.
    pub callback: Option<Callback>,
    /// Overrides the client's registered retry policy. For callbacks, start from
    /// [`Retry::CALLBACK`], because `Retry::default()` gives up after 15 seconds.
    pub retry: Option<Retry>,
    /// Overrides the client's registered dead-letter URL.
    pub dead_letter: Option<String>,
    /// Time limit for connecting to one address, including the handshake. Default: 5 seconds.
    pub connect_timeout: Duration,
    /// Time limit from sending a request to receiving its response. It also limits how long a
    /// request waits for a new connection. Default: 10 seconds.
    pub request_timeout: Duration,
    /// In a cluster, how long a node that owes a response may send nothing at all before the client
    /// avoids it, and also sends its idempotent requests to another node. A connection attempt gets
    /// half of this time before the next one starts. `None` turns this off. Default: 400 ms.
    pub hedge_delay: Option<Duration>,
    /// Maximum number of in-flight requests, from 1 to 1,048,576. Further requests wait. Default:
    /// 4,096.
    pub inflight_max: usize,
    /// In a cluster, assigns a sequence number to each new task that has no idempotency key,
    /// so that it can be retried after a lost response and still be stored only once. A job, a run
    /// or a task with a `key` gets a random idempotency key instead. Default: `true`.
    pub retry_creation: bool,
    /// Retries a request, or the new tasks or jobs of a batch, that a node rejects as overloaded,
    /// if the node's retry delay is at most two seconds. If this is `false`, or once
    /// `request_timeout` has elapsed, the caller gets the rejection. Default: `true`.
    ///
    /// A new task that may already be stored is retried regardless, because only a retry can
    /// reveal its outcome.
    pub wait_for_capacity: bool,
    /// Maximum request size in bytes. Larger requests fail locally, because a node closes the
    /// connection on an oversized frame, which would fail all other in-flight requests.
    pub frame_bytes_max: usize,
}

impl Options {
    /// Creates options with the default settings.
    pub fn new(addresses: Vec<String>, credentials: Credentials) -> Self {
        Self {
            addresses,
            credentials,
            namespace: None,
            #[cfg(feature = "tls")]
            tls: None,
            callback: None,
            retry: None,
            dead_letter: None,
            connect_timeout: Duration::from_secs(5),
            request_timeout: Duration::from_secs(10),
            hedge_delay: Some(Duration::from_millis(400)),
            inflight_max: INFLIGHT_MAX_DEFAULT,
            retry_creation: true,
            wait_for_capacity: true,
            frame_bytes_max: boomerang_wire::FRAME_BYTES_MAX,
        }
    }

    /// How long the client waits for a silent node before it probes the node, and then for the
    /// response to the probe.
    pub(super) fn probe_delay(&self) -> Duration {
        self.hedge_delay.map_or(self.request_timeout, |delay| self.request_timeout.min(delay / 2))
    }

    pub(super) fn validate(&self) -> Result<(), Invalid> {
        if self.addresses.is_empty() {
            return Err(Invalid::new(
                "addresses",
                "is empty; specify at least one node as host:port",
            ));
        }
        for address in &self.addresses {
            if address.contains("://") {
                return Err(Invalid::new(
                    "addresses",
                    format!(
                        "'{address}' is a URL; use host:port with the node's TCP port (9973 by \
                         default), not its HTTP port"
                    ),
                ));
            }
            let is_host_port = address.rsplit_once(':').is_some_and(|(host, port)| {
                !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0)
            });
            if !is_host_port {
                return Err(Invalid::new("addresses", format!("'{address}' is not host:port")));
            }
        }
        for (name, value) in [
            ("connect_timeout", self.connect_timeout),
            ("request_timeout", self.request_timeout),
            ("hedge_delay", self.probe_delay()),
        ] {
            if value.is_zero() {
                return Err(Invalid::new(name, "must be greater than zero"));
            }
        }
        #[cfg(feature = "tls")]
        if matches!(self.credentials, Credentials::Certificate)
            && !self.tls.as_ref().is_some_and(super::Tls::has_identity)
        {
            return Err(Invalid::new(
                "credentials",
                "certificate authentication requires a client certificate; use Tls::with_identity",
            ));
        }
        if self.inflight_max == 0 || self.inflight_max > INFLIGHT_MAX_LIMIT {
            return Err(Invalid::new(
                "inflight_max",
                format!("{} is not between 1 and {INFLIGHT_MAX_LIMIT}", self.inflight_max),
            ));
        }
        if let Some(retry) = &self.retry {
            retry.validate()?;
        }
        Ok(())
    }

    /// Builds the handshake. With `redirects`, the node redirects requests for shards that it does
    /// not lead, instead of forwarding them. Fails if the token file is unusable.
    pub(super) fn handshake(&self, redirects: bool) -> io::Result<proto::AuthHandshake> {
        let (client_id, password, token) = match &self.credentials {
            Credentials::Password { client_id, password } => {
                (client_id.to_string(), password.clone(), String::new())
            }
            Credentials::Token(token) => (String::new(), String::new(), token.clone()),
            Credentials::TokenFile(path) => (String::new(), String::new(), read_token(path)?),
            #[cfg(feature = "tls")]
            Credentials::Certificate => Default::default(),
        };
        Ok(proto::AuthHandshake {
            client_id,
            password,
            token,
            callback: self.callback.as_ref().map(convert::callback_to),
            retry: self.retry.as_ref().map(convert::retry_to),
            dlq: self.dead_letter.as_deref().map(convert::dead_letter_to),
            protocol: boomerang_wire::PROTOCOL,
            redirects,
            namespace: self.namespace.as_ref().map(NamespaceName::to_string).unwrap_or_default(),
        })
    }
}

fn read_token(path: &Path) -> io::Result<String> {
    let name = path.display();
    let text = fs::read_to_string(path)
        .map_err(|error| io::Error::other(format!("cannot read token file {name}: {error}")))?;
    match text.trim() {
        "" => Err(io::Error::other(format!("token file {name} is empty"))),
        token => Ok(token.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use boomerang_core::Backoff;

    #[test]
    fn validation_errors_name_the_field() {
        let valid = Options::new(vec!["localhost:9973".into()], Credentials::Token("t".into()));
        assert!(valid.validate().is_ok());
        for (invalid, field) in [
            (Options { addresses: vec![], ..valid.clone() }, "addresses"),
            (Options { addresses: vec!["localhost".into()], ..valid.clone() }, "addresses"),
            (Options { addresses: vec![":9973".into()], ..valid.clone() }, "addresses"),
            (Options { inflight_max: 0, ..valid.clone() }, "inflight_max"),
            (Options { request_timeout: Duration::ZERO, ..valid.clone() }, "request_timeout"),
            (Options { hedge_delay: Some(Duration::ZERO), ..valid.clone() }, "hedge_delay"),
            (
                Options {
                    retry: Some(Retry { attempts_max: 0, ..Retry::default() }),
                    ..valid.clone()
                },
                "max_attempts",
            ),
        ] {
            assert!(invalid.validate().unwrap_err().to_string().contains(field), "{field}");
        }
    }

    #[test]
    fn unusable_token_file_is_named() {
        for (path, reason) in [("/dev/null", "is empty"), ("/missing/token", "cannot read")] {
            let error = read_token(Path::new(path)).unwrap_err().to_string();
            assert!(error.contains(path) && error.contains(reason), "{error}");
        }
    }

    #[test]
    fn debug_output_omits_secrets() {
        let credentials = Credentials::Password {
            client_id: "admin".parse().unwrap(),
            password: "hunter2".into(),
        };
        let options = Options::new(vec![], credentials);
        assert!(!format!("{options:?}").contains("hunter2"));
        assert!(!format!("{:?}", Credentials::Token("hunter2".into())).contains("hunter2"));
    }

    #[test]
    fn retry_policy_round_trips_through_proto() {
        let retry = Retry {
            attempts_max: 7,
            backoff: Backoff::Fixed,
            interval_ms: 5,
            interval_max_ms: 9,
            jitter_percent: 3,
        };
        assert_eq!(convert::retry_from(&convert::retry_to(&retry)).unwrap(), retry);
    }
}

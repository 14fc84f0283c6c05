//! The URL, credentials and TLS settings of a destination that is a message broker.
//!
//! The URL fixes the servers and the topic. A callback that uses the destination can add a path,
//! which becomes the message's [key](BrokerOptions::key). *Sealed* means encrypted for storage.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::destination::{percent_decode, percent_decode_bytes};
use crate::{Callback, HttpHeaders, Invalid, Protocol, Secret, UrlParts};

/// Maximum number of servers in a broker's URL.
pub const BROKER_SERVERS_MAX: usize = 16;
/// Limit on a host name, the subject in a NATS URL, a query parameter and AMQP's short strings.
const NAME_BYTES_MAX: usize = 255;
const TOPIC_BYTES_MAX: usize = 249;
const PASSWORD_BYTES_MAX: usize = 4 * 1024;
/// Limit on a PEM text or a NATS `.creds` file.
const FILE_BYTES_MAX: usize = 16 * 1024;
/// RabbitMQ closes the channel if a message's expiration is longer than 10 years.
const EXPIRATION_MS_MAX: u64 = 3_650 * 24 * 3_600_000;

/// Each scheme with its protocol, whether it uses TLS, and its default port.
const SCHEMES: [(&str, Protocol, bool, u16); 6] = [
    ("nats", Protocol::Nats, false, 4222),
    ("nats+tls", Protocol::Nats, true, 4222),
    ("kafka", Protocol::Kafka, false, 9092),
    ("kafka+tls", Protocol::Kafka, true, 9092),
    ("amqp", Protocol::Amqp, false, 5672),
    ("amqps", Protocol::Amqp, true, 5671),
];

/// A parsed `nats://`, `kafka://` or `amqp://` URL, or one of their TLS variants.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BrokerUrl {
    /// NATS, Kafka or AMQP.
    pub protocol: Protocol,
    /// Whether the scheme is the TLS variant.
    pub uses_tls: bool,
    /// Lowercase hosts without brackets, and their ports. Never empty.
    pub servers: Vec<(String, u16)>,
    /// The NATS subject, Kafka topic or AMQP exchange. Empty for AMQP's default exchange.
    pub topic: String,
    /// Empty unless the protocol is AMQP.
    pub virtual_host: String,
    /// AMQP only.
    pub routing_key: Option<String>,
    /// TLS only: the name to send and to verify for every server, instead of its host.
    pub server_name: Option<String>,
    /// NATS only: replaces `_INBOX` in the subjects of replies.
    pub inbox_prefix: Option<String>,
    /// Kafka only.
    pub compression: KafkaCompression,
    /// Kafka only: whether an empty payload is sent as a null value.
    pub tombstones: bool,
    /// Kafka only: the OAuth token endpoint, an HTTP or HTTPS URL without credentials.
    pub token_url: Option<String>,
    /// The scope to request from `token_url`.
    pub scope: Option<String>,
    /// Kafka only: the names and values of OAUTHBEARER's SASL extensions (KIP-342).
    pub extensions: Vec<(String, String)>,
}

/// The codec of Kafka record batches.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the variants are Kafka's codecs")]
pub enum KafkaCompression {
    #[default]
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl FromStr for KafkaCompression {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text {
            "none" => Ok(Self::None),
            "gzip" => Ok(Self::Gzip),
            "snappy" => Ok(Self::Snappy),
            "lz4" => Ok(Self::Lz4),
            "zstd" => Ok(Self::Zstd),
            _ => Err(invalid_url("compression must be none, gzip, snappy, lz4 or zstd")),
        }
    }
}

fn invalid_url(reason: impl fmt::Display) -> Invalid {
    Invalid::new("url", reason)
}

impl FromStr for BrokerUrl {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let Some(&(_, protocol, uses_tls, default_port)) =
            SCHEMES.iter().find(|(name, ..)| *name == scheme)
        else {
            return Err(invalid_url("is not the URL of a broker"));
        };
        if rest.contains('#') {
            return Err(invalid_url("must not contain '#'"));
        }
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        // A password may contain '/', so the '@' is not always in the authority.
        if rest.contains('@') {
            return Err(invalid_url(
                "must not contain '@' or credentials, because other clients can read it; use \
                 credentials",
            ));
        }
        if authority.split(',').count() > BROKER_SERVERS_MAX {
            return Err(invalid_url(format!("can list at most {BROKER_SERVERS_MAX} servers")));
        }
        let servers = authority.split(',').map(|server| parse_server(server, default_port));
        let mut url = Self {
            protocol,
            uses_tls,
            servers: servers.collect::<Result<_, _>>()?,
            topic: String::new(),
            virtual_host: String::new(),
            routing_key: None,
            server_name: None,
            inbox_prefix: None,
            compression: KafkaCompression::None,
            tombstones: false,
            token_url: None,
            scope: None,
            extensions: Vec::new(),
        };
        let mut names = BTreeSet::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            url.set_parameter(name, decode_name(value)?)?;
            if !names.insert(name) {
                return Err(invalid_url(format!("{name} is given twice")));
            }
        }
        if url.scope.is_some() && url.token_url.is_none() {
            return Err(invalid_url("scope applies only with token_url"));
        }
        let path = decode_name(path)?;
        match protocol {
            // A client that chose the routing key of the default exchange could reach every queue.
            Protocol::Amqp
                if url.topic.is_empty()
                    && url.routing_key.as_ref().is_none_or(String::is_empty) =>
            {
                return Err(invalid_url("must have ?exchange=NAME, or ?routing_key=QUEUE"));
            }
            Protocol::Amqp => {
                url.virtual_host = if path.is_empty() { "/".to_owned() } else { path }
            }
            // Subjects that begin with `$` control the server, as in `$JS.API.STREAM.DELETE`.
            Protocol::Nats if !is_subject(&path) || path.starts_with('$') => {
                return Err(invalid_url(format!(
                    "must end in /SUBJECT, which has {SUBJECT_RULE} and does not begin with '$'"
                )));
            }
            Protocol::Kafka if !is_topic(&path) => {
                return Err(invalid_url(format!(
                    "must end in /TOPIC, which has 1 to {TOPIC_BYTES_MAX} letters, digits and '-_.'"
                )));
            }
            _ => url.topic = path,
        }
        Ok(url)
    }
}

impl BrokerUrl {
    /// Why a broker's URL is valid nowhere but in a destination.
    pub const NEEDS_DESTINATION: &str = "a broker's URL cannot be used directly; create a \
                                         destination with this URL, and use destination://NAME";

    /// The protocol that the scheme of `url` selects, or `None` if it is not a broker's.
    pub fn protocol_of(url: &str) -> Option<Protocol> {
        let (scheme, _) = url.split_once("://")?;
        SCHEMES.iter().find(|(name, ..)| *name == scheme).map(|(_, protocol, ..)| *protocol)
    }

    fn set_parameter(&mut self, name: &str, value: String) -> Result<(), Invalid> {
        let require = |is_valid: bool, rule: &str| match is_valid {
            true => Ok(()),
            false => Err(invalid_url(format!("{name} {rule}"))),
        };
        match (self.protocol, name) {
            (_, "server_name") => {
                require(self.uses_tls, "applies only to nats+tls://, kafka+tls:// and amqps://")?;
                let is_valid = Self::is_host_name(&value) || value.parse::<IpAddr>().is_ok();
                require(is_valid, "must be a host name or an IP address, without a port")?;
                self.server_name = Some(value.to_ascii_lowercase());
            }
            (Protocol::Amqp, "exchange") => self.topic = value,
            (Protocol::Amqp, "routing_key") => self.routing_key = Some(value),
            (Protocol::Nats, "inbox_prefix") => {
                require(is_subject(&value), &format!("must have {SUBJECT_RULE}"))?;
                require(!value.starts_with('$'), "must not begin with '$'")?;
                self.inbox_prefix = Some(value);
            }
            (Protocol::Kafka, "compression") => self.compression = value.parse()?,
            (Protocol::Kafka, "tombstones") => {
                require(value == "true" || value == "false", "must be true or false")?;
                self.tombstones = value == "true";
            }
            (Protocol::Kafka, "token_url") => {
                let is_valid = Callback::new(Protocol::Http, &value).is_ok()
                    && UrlParts::new(&value).credentials.is_none()
                    && !value.contains(['#', '\\']);
                require(is_valid, "must be an http:// or https:// URL without credentials or '#'")?;
                self.token_url = Some(value);
            }
            (Protocol::Kafka, "scope") => self.scope = Some(value),
            (Protocol::Kafka, _) if name.starts_with("extension.") => {
                let key = &name["extension.".len()..];
                let is_key = !key.is_empty() && key.chars().all(|c| c.is_ascii_alphabetic());
                require(
                    is_key && key != "auth",
                    "must end in a name of letters other than 'auth'",
                )?;
                require(!value.is_empty() && value.is_ascii(), "must have an ASCII value")?;
                self.extensions.push((key.to_owned(), value));
            }
            (protocol, _) => {
                let known = match protocol {
                    Protocol::Amqp => "exchange, routing_key",
                    Protocol::Nats => "inbox_prefix",
                    _ => "compression, tombstones, token_url, scope, extension.NAME",
                };
                return Err(invalid_url(format!(
                    "for {protocol}, the query can set only {known} and server_name"
                )));
            }
        }
        Ok(())
    }

    /// Whether `text` is labels of letters, digits, `-` and `_`, separated by dots.
    pub fn is_host_name(text: &str) -> bool {
        text.split('.').all(|label| !label.is_empty() && label.chars().all(is_name_char))
    }

    /// Checks that the OAuth parameters suit `credentials`, which may be sealed. This is not part
    /// of [`BrokerOptions::validate`], because a request can omit the stored credentials.
    pub fn check_oauth(&self, credentials: &BrokerCredentials) -> Result<(), Invalid> {
        let uses_oauth = credentials.mechanism == SaslMechanism::OauthBearer;
        let has_oauth_client = uses_oauth && credentials.password.is_some();
        let error = if has_oauth_client && self.token_url.is_none() {
            "oauthbearer with a username and password needs ?token_url=URL"
        } else if self.token_url.is_some() && !has_oauth_client {
            "token_url needs the mechanism oauthbearer, with the OAuth client's ID and secret as \
             credentials.username and credentials.password"
        } else if !self.extensions.is_empty() && !uses_oauth {
            "extension.NAME applies only to the mechanism oauthbearer"
        } else {
            return Ok(());
        };
        Err(invalid_url(error))
    }

    /// Returns the key that a callback's path stands for. See [`BrokerOptions::key`].
    pub(crate) fn key_of(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        let path = path.strip_prefix('/').unwrap_or(path);
        // A path must also be safe for HTTP, so only a query can hold arbitrary bytes.
        if self.protocol == Protocol::Kafka
            && let Some(key) = path.strip_prefix("?key=").filter(|key| !key.contains('&'))
        {
            return Ok(Some(percent_decode_bytes(key)));
        }
        if path.contains('?') {
            return Err(
                "path cannot have a query, except '/?key=BYTES' for Kafka; write '%3F' for '?'"
                    .to_owned(),
            );
        }
        let key = percent_decode(path).ok_or("path must be percent-encoded UTF-8")?;
        match self.protocol {
            _ if key.is_empty() => Ok(None),
            // A workflow's path is checked without its templates, so it may end in a dot.
            Protocol::Nats => match key.strip_suffix('.').unwrap_or(&key) {
                words if is_subject(words) => Ok(Some(words.as_bytes().to_vec())),
                _ => Err(format!("path must have {SUBJECT_RULE}")),
            },
            Protocol::Amqp if self.routing_key.is_some() => {
                Err("path cannot be set, because the URL has a routing_key".to_owned())
            }
            Protocol::Amqp if key.len() > NAME_BYTES_MAX => {
                Err(format!("path is a routing key, which has at most {NAME_BYTES_MAX} bytes"))
            }
            _ => Ok(Some(key.into_bytes())),
        }
    }

    /// The topic and key of a message whose callback has this [`BrokerOptions::key`].
    pub fn route(&self, key: Option<&[u8]>) -> (String, Option<Vec<u8>>) {
        if let (Protocol::Nats, Some(key)) = (self.protocol, key) {
            return (format!("{}.{}", self.topic, String::from_utf8_lossy(key)), None);
        }
        let routing_key = self.routing_key.as_deref().map(str::as_bytes);
        (self.topic.clone(), routing_key.or(key).map(<[u8]>::to_vec))
    }
}

const SUBJECT_RULE: &str = "words separated by single dots, without whitespace, '*' or '>'";

fn is_subject(text: &str) -> bool {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || c == '*' || c == '>';
    !text.contains(is_forbidden) && text.split('.').all(|token| !token.is_empty())
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_.".contains(c)
}

fn is_topic(text: &str) -> bool {
    text.len() <= TOPIC_BYTES_MAX
        && !matches!(text, "" | "." | "..")
        && text.chars().all(is_name_char)
}

fn decode_name(text: &str) -> Result<String, Invalid> {
    let is_valid = |name: &String| name.len() <= NAME_BYTES_MAX && !name.contains(char::is_control);
    percent_decode(text).filter(is_valid).ok_or_else(|| {
        invalid_url(format!(
            "a name must be at most {NAME_BYTES_MAX} bytes of UTF-8 without control characters"
        ))
    })
}

fn parse_server(text: &str, default_port: u16) -> Result<(String, u16), Invalid> {
    let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
        Some((host, port)) => (host, port.parse::<u16>().ok().filter(|port| *port > 0)),
        None => (text, Some(default_port)),
    };
    let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_valid = match ipv6 {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        None => (1..=NAME_BYTES_MAX).contains(&host.len()) && host.chars().all(is_name_char),
    };
    match port {
        Some(port) if is_valid => Ok((ipv6.unwrap_or(host).to_ascii_lowercase(), port)),
        _ => Err(invalid_url(format!("'{text}' is not host or host:port"))),
    }
}

/// Rejects the headers that tell a broker what to do. `Nats-Rollup` deletes a stream's messages,
/// and `CC` sends a message to further queues. Also checks the headers that become AMQP properties,
/// unless their values are sealed.
pub(crate) fn check_headers(protocol: Protocol, headers: &HttpHeaders) -> Result<(), Invalid> {
    for (name, value) in headers.iter() {
        let text = value.expose();
        let reason = match name {
            _ if name.starts_with("nats-") || matches!(name, "cc" | "bcc") => {
                "is reserved for brokers and cannot be set"
            }
            _ if protocol != Protocol::Amqp || value.sealed_text().is_some() => continue,
            "priority" if text.parse::<u8>().is_err() => "must be a number from 0 to 255",
            "expiration" if !text.parse::<u64>().is_ok_and(|ms| ms <= EXPIRATION_MS_MAX) => {
                "must be a number of milliseconds, up to 10 years"
            }
            "correlation-id" | "correlation_id" if text.len() > NAME_BYTES_MAX => {
                "must have at most 255 bytes"
            }
            _ => continue,
        };
        return Err(Invalid::new("callback.headers", format!("'{name}' {reason}")));
    }
    Ok(())
}

/// The settings of a broker's callback that are not in its URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BrokerOptions {
    /// Empty if the broker needs none.
    pub credentials: BrokerCredentials,
    /// Empty unless the URL's scheme uses TLS.
    pub tls: BrokerTls,
    /// The decoded path of the callback that refers to the destination: the Kafka record key, the
    /// end of the NATS subject, or the AMQP routing key. UTF-8 except for Kafka. Never stored.
    pub key: Option<Vec<u8>>,
}

impl BrokerOptions {
    /// The values that are set, with their names for display.
    pub fn secrets(&self) -> impl Iterator<Item = (&'static str, &Secret)> {
        let credentials = &self.credentials;
        let tls = &self.tls;
        [
            ("username", &credentials.username),
            ("password", &credentials.password),
            ("token", &credentials.token),
            ("nkey", &credentials.nkey),
            ("tls.ca", &tls.ca),
            ("tls.cert", &tls.cert),
            ("tls.key", &tls.key),
        ]
        .into_iter()
        .filter_map(|(name, secret)| Some((name, secret.as_ref()?)))
    }

    /// Everything that must be sealed for storage.
    pub fn secrets_mut(&mut self) -> impl Iterator<Item = &mut Secret> {
        let BrokerCredentials { username, password, mechanism: _, token, nkey } =
            &mut self.credentials;
        let BrokerTls { ca, cert, key } = &mut self.tls;
        [username, password, token, nkey, ca, cert, key].into_iter().flatten()
    }

    /// Checks the plaintext values, and that they suit each other and `url`. It does not parse PEM
    /// or NKeys. An error never contains a value.
    pub fn validate(&self, url: &BrokerUrl) -> Result<(), Invalid> {
        for (name, secret) in self.secrets() {
            let is_tls = name.starts_with("tls.");
            let prefix = if is_tls { "" } else { "credentials." };
            let text = secret.expose();
            let reject = |reason: &str| Err(Invalid::new(format!("{prefix}{name}"), reason));
            let is_file = is_tls || name == "nkey";
            let bytes_max = if is_file { FILE_BYTES_MAX } else { PASSWORD_BYTES_MAX };
            if text.len() > bytes_max {
                return reject(&format!("{} bytes, the limit is {bytes_max}", text.len()));
            }
            if !is_file && text.contains(char::is_control) {
                return reject("must not contain line breaks or other control characters");
            }
            // A node would decrypt such a value, and send the result to the caller's broker.
            if secret.sealed_text().is_some() {
                return reject("must not start with 'boomerang-sealed:', which is reserved");
            }
        }
        let BrokerCredentials { username, password, mechanism, token, nkey } = &self.credentials;
        let uses_oauth = *mechanism == SaslMechanism::OauthBearer;
        let uses_scram = !uses_oauth && *mechanism != SaslMechanism::Plain;
        let has_oauth_secret = password.is_some() || token.is_some();
        let (field, reason) = if username.is_some() != password.is_some() {
            ("credentials", "username and password must be given together")
        } else if [password, token, nkey].into_iter().flatten().count() > 1 {
            ("credentials", "give only one of password, token and nkey")
        } else if nkey.is_some() && url.protocol != Protocol::Nats {
            ("credentials.nkey", "applies only to NATS; use username and password")
        } else if uses_oauth && (url.protocol != Protocol::Kafka || !has_oauth_secret) {
            (
                "credentials.mechanism",
                "oauthbearer applies only to Kafka, with a token or with a \
             username and password",
            )
        } else if token.is_some() && url.protocol != Protocol::Nats && !uses_oauth {
            (
                "credentials.token",
                "applies only to NATS, and to Kafka with the mechanism oauthbearer",
            )
        } else if uses_scram && (url.protocol != Protocol::Kafka || password.is_none()) {
            ("credentials.mechanism", "SCRAM applies only to Kafka, with a username and password")
        } else if self.tls != BrokerTls::default() && !url.uses_tls {
            ("tls", "applies only if url begins with nats+tls://, kafka+tls:// or amqps://")
        } else if self.tls.cert.is_some() != self.tls.key.is_some() {
            ("tls", "cert and key must be given together")
        } else {
            return Ok(());
        };
        Err(Invalid::new(field, reason))
    }
}

/// How a node authenticates to a broker. At most one of `password`, `token` and `nkey` is set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BrokerCredentials {
    /// Set if `password` is.
    pub username: Option<Secret>,
    /// Set if `username` is.
    pub password: Option<Secret>,
    /// How the password is verified.
    pub mechanism: SaslMechanism,
    /// A NATS token, or a fixed token for Kafka's OAUTHBEARER.
    pub token: Option<Secret>,
    /// NATS only: an NKey seed, or the contents of a `.creds` file.
    pub nkey: Option<Secret>,
}

/// PEM texts for the TLS connections to a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BrokerTls {
    /// Root certificates that replace the system's, or the servers' own certificates, to pin them.
    pub ca: Option<Secret>,
    /// The client's certificate chain.
    pub cert: Option<Secret>,
    /// The private key of `cert`.
    pub key: Option<Secret>,
}

/// Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are the standard mechanisms")]
pub enum SaslMechanism {
    #[default]
    Plain,
    ScramSha256,
    ScramSha512,
    OauthBearer,
}

impl SaslMechanism {
    /// The name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::ScramSha256 => "scram-sha-256",
            Self::ScramSha512 => "scram-sha-512",
            Self::OauthBearer => "oauthbearer",
        }
    }
}

/// Ignores case. An empty text is the default.
impl FromStr for SaslMechanism {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        match text.to_ascii_lowercase().as_str() {
            "" | "plain" => Ok(Self::Plain),
            "scram-sha-256" => Ok(Self::ScramSha256),
            "scram-sha-512" => Ok(Self::ScramSha512),
            "oauthbearer" => Ok(Self::OauthBearer),
            _ => Err(Invalid::new(
                "credentials.mechanism",
                "must be plain, scram-sha-256, scram-sha-512 or oauthbearer",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::CallbackOptions;

    fn broker(url: &str) -> Callback {
        Callback::new(BrokerUrl::protocol_of(url).unwrap(), url).unwrap()
    }

    /// A task's callback that refers to a destination, followed by `path`.
    fn reference(path: &str) -> Callback {
        Callback::new(Protocol::Destination, &format!("orders{path}")).unwrap()
    }

    #[test]
    fn url_lists_servers_with_default_ports() {
        let url: BrokerUrl = "kafka+tls://A,b:1,[::1],[::2]:2/t".parse().unwrap();
        let servers = [("a", 9092), ("b", 1), ("::1", 9092), ("::2", 2)];
        assert_eq!(url.servers, servers.map(|(host, port)| (host.to_owned(), port)));
        assert_eq!((url.protocol, url.uses_tls, url.topic.as_str()), (Protocol::Kafka, true, "t"));
        for (text, port, virtual_host) in [
            ("amqp://h?exchange=e", 5672, "/"),
            ("amqps://h/?exchange=e", 5671, "/"),
            ("amqp://h/a%2Fb?routing_key=q", 5672, "a/b"),
        ] {
            let url: BrokerUrl = text.parse().unwrap();
            assert_eq!((url.servers[0].1, url.virtual_host.as_str()), (port, virtual_host));
        }
    }

    #[test]
    fn query_sets_the_parameters() {
        let url: BrokerUrl =
            "kafka+tls://h/t?compression=zstd&tombstones=true&server_name=K.example\
                              &token_url=https://idp/token%3Fa=1&scope=a%20b&extension.pool=p-1"
                .parse()
                .unwrap();
        assert_eq!((url.compression, url.tombstones), (KafkaCompression::Zstd, true));
        assert_eq!(url.server_name.as_deref(), Some("k.example"));
        assert_eq!(url.token_url.as_deref(), Some("https://idp/token?a=1"));
        assert_eq!(url.scope.as_deref(), Some("a b"));
        assert_eq!(url.extensions, [("pool".to_owned(), "p-1".to_owned())]);
        let url: BrokerUrl = "nats://h/s?inbox_prefix=_INBOX_app.a".parse().unwrap();
        assert_eq!((url.topic.as_str(), url.inbox_prefix.as_deref()), ("s", Some("_INBOX_app.a")));
    }

    #[test]
    fn only_kafka_accepts_a_binary_key() {
        for path in ["?key=%00%FF%2F.%2525", "/?key=%00%ff/.%2525"] {
            let resolved = reference(path).resolve(&broker("kafka://h/t")).unwrap();
            assert_eq!(resolved.options.broker.unwrap().key.unwrap(), b"\x00\xff/.%25", "{path}");
            for url in ["nats://h/s", "amqp://h?exchange=e"] {
                assert!(reference(path).resolve(&broker(url)).is_err(), "{url} {path}");
            }
        }
    }

    #[test]
    fn amqp_properties_are_checked() {
        let long = "c".repeat(NAME_BYTES_MAX + 1);
        for (name, value, is_valid) in [
            ("Priority", "255", true),
            ("priority", "256", false),
            ("expiration", "60000", true),
            ("expiration", "1m", false),
            ("expiration", "315360000001", false),
            ("correlation-id", &long[1..], true),
            ("correlation_id", long.as_str(), false),
        ] {
            let headers = HttpHeaders::new([(name, value)]).unwrap();
            let options = CallbackOptions { headers, ..CallbackOptions::default() };
            let amqp = broker("amqp://h?exchange=e");
            let task = reference("").with_options(options.clone()).unwrap();
            assert!(task.resolve(&broker("kafka://h/t")).is_ok(), "{name}: {value}");
            assert_eq!(task.resolve(&amqp).is_ok(), is_valid, "{name}: {value}");
            assert_eq!(amqp.with_options(options).is_ok(), is_valid, "{name}: {value}");
        }
    }

    #[test]
    fn invalid_urls_are_rejected() {
        let many = format!("nats://{}/s", ["h"; BROKER_SERVERS_MAX + 1].join(","));
        for (text, expected) in [
            ("kafka://h", "/TOPIC"),
            ("kafka://h/a/b", "/TOPIC"),
            ("kafka://h/t?password=hunter2", "can set only compression"),
            ("nats://h/s?compression=gzip", "can set only inbox_prefix"),
            ("amqp://h?exchange=e&inbox_prefix=a", "can set only exchange"),
            ("kafka://h/t?compression=brotli", "compression must be"),
            ("kafka://h/t?tombstones", "true or false"),
            ("kafka://h/t?server_name=a", "server_name applies only to"),
            ("kafka+tls://h/t?server_name=a:1", "must be a host name"),
            ("kafka://h/t?token_url=idp/token", "token_url must be"),
            ("kafka://h/t?token_url=https://me:hunter2%40idp/", "token_url must be"),
            ("kafka://h/t?scope=a", "only with token_url"),
            ("kafka://h/t?extension.auth=a", "other than 'auth'"),
            ("kafka://h/t?extension.a1=a", "name of letters"),
            ("kafka://h/t?extension.a=", "ASCII value"),
            ("kafka://h/t?extension.a=b%01auth", "control characters"),
            ("nats://h/s?inbox_prefix=a.>", "inbox_prefix must have"),
            ("nats://h/s?inbox_prefix=$SYS", "must not begin"),
            ("kafka://h,/t", "is not host"),
            ("kafka://h:0/t", "is not host"),
            ("kafka://::1/t", "is not host"),
            ("nats://h/a.*", "/SUBJECT"),
            ("nats://h/a%20b", "/SUBJECT"),
            ("nats://h/$JS.API", "/SUBJECT"),
            ("amqp://me:hunter2/x@h/?exchange=e", "credentials"),
            ("amqp://h/", "must have ?exchange"),
            ("amqp://h/?exchange=&routing_key=", "must have ?exchange"),
            ("amqp://h/?exchange=a&exchange=b", "exchange is given twice"),
            ("amqp://h/?exchange=a%00", "control characters"),
            (many.as_str(), "at most 16 servers"),
        ] {
            let error = text.parse::<BrokerUrl>().unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
        }
    }

    #[test]
    fn path_selects_the_key_and_cannot_leave_the_destination() {
        let long = format!("/{}", "k".repeat(NAME_BYTES_MAX + 1));
        for (url, path, expected) in [
            ("kafka://h/t", "", Some(("t", None))),
            ("kafka://h/t", "/", Some(("t", None))),
            ("kafka://h/t", "/a/b%20%2520", Some(("t", Some("a/b %20")))),
            ("kafka://h/t", "/a?b", None),
            ("kafka://h/t", "/a?key=b", None),
            ("kafka://h/t", "?key=a&b", None),
            ("nats://h/s", "/eu.5", Some(("s.eu.5", None))),
            ("nats://h/s", "/eu.", Some(("s.eu", None))),
            ("nats://h/s", "/*", None),
            ("nats://h/s", "/a.%3E", None),
            ("nats://h/s", "/a%20reply", None),
            ("nats://h/s", "/a..b", None),
            ("amqp://h?exchange=e", "/k", Some(("e", Some("k")))),
            ("amqp://h?exchange=e", long.as_str(), None),
            ("amqp://h?routing_key=q", "", Some(("", Some("q")))),
            ("amqp://h?routing_key=q", "/other", None),
        ] {
            let route = reference(path).resolve(&broker(url)).ok().map(|resolved| {
                let url: BrokerUrl = resolved.endpoint.as_str().parse().unwrap();
                url.route(resolved.options.broker.unwrap().key.as_deref())
            });
            let route = route.as_ref().map(|(topic, key)| (topic.as_str(), key.as_deref()));
            let expected = expected.map(|(topic, key)| (topic, key.map(str::as_bytes)));
            assert_eq!(route, expected, "{url} {path}");
        }
    }

    #[test]
    fn headers_cannot_control_the_broker() {
        for (name, is_allowed) in [("X-Order", true), ("Nats-Rollup", false), ("BCC", false)] {
            let headers = HttpHeaders::new([(name, "all")]).unwrap();
            let options = CallbackOptions { headers, ..CallbackOptions::default() };
            let resolved = reference("").with_options(options.clone()).unwrap();
            assert_eq!(resolved.resolve(&broker("nats://h/s")).is_ok(), is_allowed, "{name}");
            assert_eq!(broker("nats://h/s").with_options(options).is_ok(), is_allowed, "{name}");
        }
    }

    #[test]
    fn broker_url_is_not_a_callback() {
        for result in [
            Callback::from_url("kafka://h/t").unwrap(),
            Callback::new(Protocol::Tcp, "nats://h:4222"),
        ] {
            let error = result.unwrap_err().to_string();
            assert!(error.contains("create a destination"), "{error}");
        }
    }
}

//! The URL, credentials and TLS settings of a destination that is a message broker.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::destination::percent_decode;
use super::{HttpHeaders, Invalid, Protocol, Secret};

/// Maximum number of servers in a broker's URL.
pub const BROKER_SERVERS_MAX: usize = 16;
/// Limit on a host name, on the subject in a NATS URL, and on AMQP's names and routing keys.
const NAME_BYTES_MAX: usize = 255;
const TOPIC_BYTES_MAX: usize = 249;
const PASSWORD_BYTES_MAX: usize = 4 * 1024;
/// Limit on a PEM text or a NATS `.creds` file.
const FILE_BYTES_MAX: usize = 16 * 1024;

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
#[derive(Debug, Clone, PartialEq, Eq)]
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
}

fn invalid_url(reason: impl fmt::Display) -> Invalid {
    Invalid::new(format!("url: {reason}"))
}

impl FromStr for BrokerUrl {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let Some(&(_, protocol, uses_tls, default_port)) =
            SCHEMES.iter().find(|known| known.0 == scheme)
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
        };
        let path = decode_name(path)?;
        match protocol {
            Protocol::Amqp => {
                url.virtual_host = if path.is_empty() { "/".to_owned() } else { path };
                url.read_amqp_query(query)?;
            }
            _ if !query.is_empty() => {
                return Err(invalid_url(format!("a {protocol} URL cannot have a query")));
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
        SCHEMES.iter().find(|known| known.0 == scheme).map(|known| known.1)
    }

    fn read_amqp_query(&mut self, query: &str) -> Result<(), Invalid> {
        let mut exchange = None;
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            match parameter.split_once('=') {
                Some(("exchange", value)) if exchange.is_none() => {
                    exchange = Some(decode_name(value)?);
                }
                Some(("routing_key", value)) if self.routing_key.is_none() => {
                    self.routing_key = Some(decode_name(value)?);
                }
                _ => {
                    return Err(invalid_url(
                        "the query can set only exchange and routing_key, once each",
                    ));
                }
            }
        }
        self.topic = exchange.unwrap_or_default();
        // A client that chose the routing key of the default exchange could reach every queue.
        if self.topic.is_empty() && self.routing_key.as_ref().is_none_or(String::is_empty) {
            return Err(invalid_url("must have ?exchange=NAME, or ?routing_key=QUEUE"));
        }
        Ok(())
    }

    /// Returns the key that a callback's path stands for. See [`BrokerOptions::key`].
    pub(crate) fn key_of(&self, path: &str) -> Result<Option<String>, String> {
        if path.contains('?') {
            return Err("path cannot have a query; write '%3F' for '?'".to_owned());
        }
        let key = percent_decode(path.strip_prefix('/').unwrap_or(path));
        let key = key.ok_or("path must be percent-encoded UTF-8")?;
        match self.protocol {
            _ if key.is_empty() => Ok(None),
            // A workflow's path is checked without its templates, so it may end in a dot.
            Protocol::Nats => match key.strip_suffix('.').unwrap_or(&key) {
                words if is_subject(words) => Ok(Some(words.to_owned())),
                _ => Err(format!("path must have {SUBJECT_RULE}")),
            },
            Protocol::Amqp if self.routing_key.is_some() => {
                Err("path cannot be set, because the URL has a routing_key".to_owned())
            }
            Protocol::Amqp if key.len() > NAME_BYTES_MAX => {
                Err(format!("path is a routing key, which has at most {NAME_BYTES_MAX} bytes"))
            }
            _ => Ok(Some(key)),
        }
    }

    /// The topic and key of a message whose callback has this [`BrokerOptions::key`].
    pub fn route(&self, key: Option<&str>) -> (String, Option<String>) {
        match (self.protocol, key) {
            (Protocol::Nats, Some(key)) => (format!("{}.{key}", self.topic), None),
            _ => (self.topic.clone(), self.routing_key.as_deref().or(key).map(str::to_owned)),
        }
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
/// and `CC` sends a message to further queues.
pub(crate) fn check_headers(headers: &HttpHeaders) -> Result<(), String> {
    match headers.names().find(|name| name.starts_with("nats-") || matches!(*name, "cc" | "bcc")) {
        Some(name) => Err(format!("headers: '{name}' is reserved for brokers and cannot be set")),
        None => Ok(()),
    }
}

/// The settings of a broker's callback that are not in its URL.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BrokerOptions {
    /// Empty if the broker needs none.
    pub credentials: BrokerCredentials,
    /// Empty unless the URL's scheme uses TLS.
    pub tls: BrokerTls,
    /// The decoded path of the callback that refers to the destination: the Kafka record key, the
    /// end of the NATS subject, or the AMQP routing key. Never stored.
    pub key: Option<String>,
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
            let reject = |reason: &str| Err(Invalid::new(format!("{prefix}{name}: {reason}")));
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
        let uses_scram = *mechanism != SaslMechanism::Plain;
        let error = if username.is_some() != password.is_some() {
            "credentials: username and password must be given together"
        } else if [password, token, nkey].into_iter().flatten().count() > 1 {
            "credentials: give only one of password, token and nkey"
        } else if (token.is_some() || nkey.is_some()) && url.protocol != Protocol::Nats {
            "credentials: token and nkey apply only to NATS; use username and password"
        } else if uses_scram && (url.protocol != Protocol::Kafka || password.is_none()) {
            "credentials.mechanism: SCRAM applies only to Kafka, with a username and password"
        } else if self.tls != BrokerTls::default() && !url.uses_tls {
            "tls: applies only if url begins with nats+tls://, kafka+tls:// or amqps://"
        } else if self.tls.cert.is_some() != self.tls.key.is_some() {
            "tls: cert and key must be given together"
        } else {
            return Ok(());
        };
        Err(Invalid::new(error))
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
    /// NATS only.
    pub token: Option<Secret>,
    /// NATS only: an NKey seed, or the contents of a `.creds` file.
    pub nkey: Option<Secret>,
}

/// PEM texts for the TLS connections to a broker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BrokerTls {
    /// Root certificates that replace the system's.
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
}

impl SaslMechanism {
    /// The name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::ScramSha256 => "scram-sha-256",
            Self::ScramSha512 => "scram-sha-512",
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
            _ => Err(Invalid::new(
                "credentials.mechanism: must be plain, scram-sha-256 or scram-sha-512",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Callback, CallbackOptions};

    fn broker(url: &str) -> Callback {
        Callback::new(BrokerUrl::protocol_of(url).unwrap(), url).unwrap()
    }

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
    fn invalid_urls_are_rejected() {
        let many = format!("nats://{}/s", ["h"; BROKER_SERVERS_MAX + 1].join(","));
        for (text, expected) in [
            ("kafka://h", "/TOPIC"),
            ("kafka://h/a/b", "/TOPIC"),
            ("kafka://h/t?acks=0", "cannot have a query"),
            ("kafka://h,/t", "is not host"),
            ("kafka://h:0/t", "is not host"),
            ("kafka://::1/t", "is not host"),
            ("nats://h/a.*", "/SUBJECT"),
            ("nats://h/a%20b", "/SUBJECT"),
            ("nats://h/$JS.API", "/SUBJECT"),
            ("amqp://me:hunter2/x@h/?exchange=e", "credentials"),
            ("amqp://h/", "must have ?exchange"),
            ("amqp://h/?exchange=&routing_key=", "must have ?exchange"),
            ("amqp://h/?exchange=a&exchange=b", "once each"),
            ("amqp://h/?exchange=a%00", "control characters"),
            (many.as_str(), "at most 16 servers"),
        ] {
            let error = text.parse::<BrokerUrl>().unwrap_err().0;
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
            let error = result.unwrap_err().0;
            assert!(error.contains("create a destination"), "{error}");
        }
    }
}

//! The client of the cluster's REST API.

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use boomerang_core::NamespaceName;
use boomerang_core::causes::error_chain;
use boomerang_core::locks::Mutex;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use url::Url;

use crate::error::{Error, Result};
use crate::tls::{self, Verify};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct ApiFlags {
    /// HTTP URL of a node; repeat the flag or separate URLs with commas for failover
    #[arg(long, env = "BOOMERANG_POSTGRES_SERVER", value_name = "HTTP_URL")]
    #[arg(value_delimiter = ',', default_value = "http://127.0.0.1:9974")]
    server: Vec<String>,
    /// API key; prefer the variable or --token-file, because other users can read a command line
    #[arg(long, env = "BOOMERANG_POSTGRES_TOKEN", value_name = "KEY", hide_env_values = true)]
    token: Option<String>,
    /// File with the API key; read again when the cluster rejects the key
    #[arg(long, env = "BOOMERANG_POSTGRES_TOKEN_FILE", value_name = "FILE")]
    #[arg(conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Namespace to use [default: 'default', or the first namespace in which the client has a role]
    #[arg(long, env = "BOOMERANG_POSTGRES_NAMESPACE", value_name = "NAME")]
    namespace: Option<NamespaceName>,
    /// PEM file with the CA that signed the nodes' certificates [default: the system trust store]
    #[arg(long, env = "BOOMERANG_POSTGRES_CA", value_name = "FILE", hide_short_help = true)]
    ca: Option<PathBuf>,
    /// PEM client certificate for the nodes. Without an API key, it identifies the client
    #[arg(long, env = "BOOMERANG_POSTGRES_CERT", value_name = "FILE", hide_short_help = true)]
    #[arg(requires = "cert_key")]
    cert: Option<PathBuf>,
    /// PEM private key for --cert
    #[arg(long, env = "BOOMERANG_POSTGRES_CERT_KEY", value_name = "FILE", hide_short_help = true)]
    #[arg(requires = "cert")]
    cert_key: Option<PathBuf>,
}

pub struct Api {
    http: reqwest::Client,
    /// Without a trailing slash.
    servers: Vec<String>,
    /// The index of the server to try first.
    current: AtomicUsize,
    authorization: Mutex<Option<HeaderValue>>,
    token_file: Option<PathBuf>,
    namespace: Option<NamespaceName>,
}

pub struct Response {
    pub status: StatusCode,
    pub body: Vec<u8>,
}

/// A position in `--server`.
#[derive(Clone, Copy)]
pub struct ServerIndex(usize);

/// A request that got no complete response.
pub struct NoResponse {
    pub text: String,
    /// False if no connection could be opened.
    pub was_sent: bool,
}

/// The body of an error response. The fields are empty if it came from a proxy.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Problem {
    pub code: String,
    pub detail: String,
}

impl Api {
    pub fn new(flags: ApiFlags) -> Result<Self> {
        Self::build(flags).map_err(Error::Invalid)
    }

    fn build(flags: ApiFlags) -> Result<Self, String> {
        let servers: Vec<_> =
            flags.server.iter().map(|text| server_url(text)).collect::<Result<_, _>>()?;
        let is_https = |server: &String| server.starts_with("https:");
        if (flags.ca.is_some() || flags.cert.is_some()) && !servers.iter().all(is_https) {
            return Err("--ca and --cert require that each --server starts with https://".into());
        }
        let authorization = match (&flags.token, &flags.token_file) {
            (Some(token), _) => Some(bearer(token)?),
            (None, Some(path)) => Some(read_token(path)?),
            (None, None) if flags.cert.is_some() => None,
            (None, None) => {
                return Err("no API key is given; create one with 'boomtool client key', and set \
                            BOOMERANG_POSTGRES_TOKEN or pass --token-file"
                    .into());
            }
        };
        let roots = match &flags.ca {
            Some(path) => tls::read_certificates(path).map_err(|error| format!("--ca: {error}"))?,
            None if servers.iter().any(is_https) => tls::system_roots(),
            None => Vec::new(),
        };
        let identity = flags.cert.as_deref().zip(flags.cert_key.as_deref());
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls::client_config(Verify::ChainAndName(roots), identity)?)
            .user_agent(concat!("boomerang-postgres/", env!("CARGO_PKG_VERSION")))
            .redirect(reqwest::redirect::Policy::none())
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .build()
            .map_err(|error| error_chain(&error))?;
        Ok(Self {
            http,
            servers,
            current: AtomicUsize::new(0),
            authorization: Mutex::new(authorization),
            token_file: flags.token_file,
            namespace: flags.namespace,
        })
    }

    /// Sends a request with a JSON body, or none. `path` may end in a query.
    ///
    /// If a server fails or is unavailable, the next one gets the request, so the request must be
    /// idempotent. Returns [`Error::Transient`] after trying each server once. `prepare` adds the
    /// headers and the body.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        prepare: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response> {
        let namespace = self.namespace_query(path);
        let first = self.current.load(Ordering::Relaxed);
        let count = self.servers.len();
        let mut errors = Vec::new();
        for index in (first..first + count).map(|index| index % count) {
            let server = &self.servers[index];
            let request = self.http.request(method.clone(), format!("{server}{path}{namespace}"));
            let error = match self.exchange(prepare(request)).await {
                Ok(response) if !matches!(response.status.as_u16(), 502..=504) => {
                    return Ok(response);
                }
                Ok(response) => response.describe(),
                Err(error) => error_chain(&error.without_url()),
            };
            errors.push(format!("{server}: {error}"));
            self.avoid(ServerIndex(index));
        }
        Err(Error::Transient(format!("the cluster is unavailable: {}", errors.join("; "))))
    }

    pub fn current_server(&self) -> ServerIndex {
        ServerIndex(self.current.load(Ordering::Relaxed))
    }

    /// Makes the next server the current one, unless a concurrent request has already moved on.
    pub fn avoid(&self, ServerIndex(index): ServerIndex) {
        let next = (index + 1) % self.servers.len();
        let order = Ordering::Relaxed;
        let _ = self.current.compare_exchange(index, next, order, order);
    }

    /// Like [`Self::send`], but without failover, for a caller that must know whether the request
    /// may have been executed.
    pub async fn send_once(
        &self,
        ServerIndex(index): ServerIndex,
        method: Method,
        path: &str,
        content: Content,
        timeout: Duration,
    ) -> Result<Response, NoResponse> {
        let server = &self.servers[index];
        let url = format!("{server}{path}{}", self.namespace_query(path));
        let request = self.http.request(method, url).timeout(timeout);
        let request = match content {
            Content::None => request,
            Content::Json(body) => request.header(CONTENT_TYPE, "application/json").body(body),
            Content::IdempotencyKey(key) => request.header("Idempotency-Key", key),
        };
        self.exchange(request).await.map_err(|error| NoResponse {
            was_sent: !error.is_connect(),
            text: format!("{server}: {}", error_chain(&error.without_url())),
        })
    }

    fn namespace_query(&self, path: &str) -> String {
        self.namespace.as_ref().map_or_else(String::new, |name| {
            format!("{}namespace={name}", if path.contains('?') { '&' } else { '?' })
        })
    }

    async fn exchange(&self, mut request: RequestBuilder) -> reqwest::Result<Response> {
        if let Some(value) = self.authorization.lock().clone() {
            request = request.header(AUTHORIZATION, value);
        }
        let response = request.send().await?;
        let status = response.status();
        if let (StatusCode::UNAUTHORIZED, Some(path)) = (status, &self.token_file) {
            match read_token(path) {
                Ok(value) => *self.authorization.lock() = Some(value),
                Err(error) => tracing::warn!(error, "cannot reload the API key"),
            }
        }
        Ok(Response { status, body: response.bytes().await?.into() })
    }
}

/// What a request has besides its method and path.
pub enum Content {
    None,
    Json(String),
    IdempotencyKey(String),
}

impl Response {
    /// The body of a successful response. Any other status is an [`Error::Transient`].
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        if !self.status.is_success() {
            return Err(Error::Transient(format!("the cluster responded {}", self.describe())));
        }
        serde_json::from_slice(&self.body).map_err(|error| {
            Error::Transient(format!("unexpected response; check --server: {error}"))
        })
    }

    pub fn problem(&self) -> Problem {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    fn describe(&self) -> String {
        match self.problem() {
            Problem { code, .. } if code.is_empty() => self.status.to_string(),
            Problem { code, detail } => format!("{} {code}: {detail}", self.status.as_u16()),
        }
    }
}

fn server_url(text: &str) -> Result<String, String> {
    let is_valid = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && (url.username(), url.password(), url.query(), url.fragment())
                == ("", None, None, None)
    };
    match Url::parse(text).ok().filter(is_valid) {
        Some(url) => Ok(url.as_str().trim_end_matches('/').to_owned()),
        None => Err("--server: expected http://HOST:PORT or https://HOST:PORT, with the port of \
                     the node's --http-addr"
            .into()),
    }
}

fn read_token(path: &std::path::Path) -> Result<HeaderValue, String> {
    let token = std::fs::read_to_string(path)
        .map_err(|error| format!("--token-file: cannot read {}: {error}", path.display()))?;
    bearer(&token)
}

fn bearer(token: &str) -> Result<HeaderValue, String> {
    let value = HeaderValue::try_from(format!("Bearer {}", token.trim())).ok();
    let mut value = value
        .filter(|_| !token.trim().is_empty())
        .ok_or("the API key is empty or has several lines; check --token or --token-file")?;
    value.set_sensitive(true);
    Ok(value)
}

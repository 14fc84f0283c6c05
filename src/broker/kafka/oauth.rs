//! Tokens for SASL OAUTHBEARER: a fixed one, or those of the OAuth client credentials grant
//! (RFC 6749, section 4.4). A tenant chooses the token endpoint, so it is not trusted.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::{SaslMechanism, Secret};
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use url::{Position, Url, form_urlencoded};

use crate::connect::{HandshakeError, connect};
use crate::{Address, BoxError, PublishError, Settings, Stream};

/// Applies to the headers and to the body.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// Even a failure is cached for this long.
const MIN_CACHE_TIME: Duration = Duration::from_secs(1);
const MAX_LIFETIME_SECONDS: u64 = 3600;
/// The standard error codes. Other text in a response is not reported, because it can be a secret.
const ERROR_CODES: [&str; 6] = [
    "invalid_request",
    "invalid_client",
    "invalid_grant",
    "invalid_scope",
    "unauthorized_client",
    "unsupported_grant_type",
];

/// Locked during a fetch, so that a publisher's connections share it.
#[derive(Default)]
pub struct TokenCache(Mutex<Option<Fetched>>);

struct Fetched {
    result: Result<String, PublishError>,
    finished: Instant,
    lifetime: Duration,
}

impl Fetched {
    /// A token is reused for three quarters of its lifetime. A connection is replaced after four
    /// fifths of its session, so its successor gets a new token.
    fn is_valid(&self) -> bool {
        self.finished.elapsed() < MIN_CACHE_TIME.max(self.lifetime / 4 * 3)
    }
}

impl TokenCache {
    /// None if the mechanism is not OAUTHBEARER.
    pub async fn get(&self, settings: &Settings) -> Result<Option<String>, PublishError> {
        if settings.credentials.mechanism != SaslMechanism::OauthBearer {
            return Ok(None);
        }
        let Some(url) = &settings.url.token_url else {
            return Ok(settings.credentials.token.as_ref().map(|token| token.expose().to_owned()));
        };
        let mut cached = self.0.lock().await;
        if let Some(fetched) = cached.as_ref().filter(|fetched| fetched.is_valid()) {
            return fetched.result.clone().map(Some);
        }
        let (result, lifetime) = match fetch(settings, url).await {
            Ok((token, lifetime)) => (Ok(token), lifetime),
            Err(error) => (Err(error), Duration::ZERO),
        };
        *cached = Some(Fetched { result: result.clone(), finished: Instant::now(), lifetime });
        result.map(Some)
    }

    /// Called after a failed login, because the token may have been revoked.
    pub async fn expire(&self) {
        if let Some(fetched) = self.0.lock().await.as_mut() {
            fetched.lifetime = Duration::ZERO;
        }
    }
}

/// Returns a token and its lifetime, which is zero if unknown.
async fn fetch(settings: &Settings, url: &str) -> Result<(String, Duration), PublishError> {
    let url =
        Url::parse(url).map_err(|error| PublishError::Handshake(format!("token_url: {error}")))?;
    let address = Address {
        host: url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned(),
        port: url.port_or_known_default().unwrap_or_default(),
    };
    let handshake = async |mut stream: Stream| {
        if url.scheme() == "https" {
            let config = settings.token_tls.clone().ok_or("token_url has no TLS settings")?;
            let name = ServerName::try_from(address.host.clone()).map_err(BoxError::from)?;
            let secured = TlsConnector::from(config).connect(name, stream).await;
            stream = Box::new(secured.map_err(BoxError::from)?);
        }
        let response = post(settings, &url, stream).await;
        let (status, body) = response.map_err(|error| format!("token_url failed: {error}"))?;
        read_token(status, &body).map_err(HandshakeError::Protocol)
    };
    connect(settings, &address, handshake).await
}

/// The body is null unless it is JSON.
async fn post(
    settings: &Settings,
    url: &Url,
    stream: Stream,
) -> Result<(StatusCode, Value), BoxError> {
    let credentials = &settings.credentials;
    let login = [&credentials.username, &credentials.password]
        .map(|secret| encode(secret.as_ref().map_or("", Secret::expose)))
        .join(":");
    let mut form = "grant_type=client_credentials".to_owned();
    if let Some(scope) = &settings.url.scope {
        form += &format!("&scope={}", encode(scope));
    }
    let request = Request::post(&url[Position::BeforePath..Position::AfterQuery])
        .header(header::HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(header::AUTHORIZATION, format!("Basic {}", BASE64.encode(login)))
        .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded")
        .header(header::ACCEPT, "application/json")
        .body(form)?;
    let mut builder = http1::Builder::new();
    builder.max_buf_size(MAX_RESPONSE_BYTES);
    let (mut sender, connection) = builder.handshake::<_, String>(TokioIo::new(stream)).await?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await?.to_bytes();
    Ok((head.status, serde_json::from_slice(&body).unwrap_or_default()))
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

fn read_token(status: StatusCode, body: &Value) -> Result<(String, Duration), String> {
    if status != StatusCode::OK {
        let code = body["error"].as_str().filter(|code| ERROR_CODES.contains(code));
        return Err(format!(
            "token_url responded with {status} ({}); check it, the scope, and the client's ID and \
             secret",
            code.unwrap_or("no OAuth error code")
        ));
    }
    let token = body["access_token"].as_str().unwrap_or_default();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err("the response of token_url has no valid access_token".to_owned());
    }
    let seconds = body["expires_in"].as_u64().unwrap_or_default().min(MAX_LIFETIME_SECONDS);
    Ok((token.to_owned(), Duration::from_secs(seconds)))
}

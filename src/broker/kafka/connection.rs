//! One authenticated connection. It has at most one request in flight, because a broker processes
//! a connection's requests one at a time anyway.

use std::io;
use std::time::Duration;

use boomerang_core::{SaslMechanism, Secret};
use bytes::BufMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};

use super::oauth::TokenCache;
use super::protocol::{
    API_VERSIONS, Api, Encoding, ErrorCode, METADATA, Reader, SASL_AUTHENTICATE,
    SASL_AUTHENTICATE_V1, SASL_HANDSHAKE, invalid, malformed, put_metadata_request, put_sized,
    put_string,
};
use super::scram::{self, Scram};
use crate::connect::{compute, connect, secure};
use crate::{Address, PublishError, Settings, Stream};

/// Without a response for this long, the connection is considered dead.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Shorter than the time after which common load balancers silently drop a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Enough for the metadata of 20,000 partitions with three replicas.
const MAX_RESPONSE_BYTES: u32 = 1 << 20;
const CLIENT_ID: &str = "boomerang";

pub struct Connection {
    stream: Stream,
    correlation_id: i32,
    /// When to replace the connection, because its SASL session is about to expire.
    expires: Option<Instant>,
}

impl Connection {
    pub async fn open(
        settings: &Settings,
        tokens: &TokenCache,
        address: &Address,
    ) -> Result<Self, PublishError> {
        let token = tokens.get(settings).await?;
        let token = token.as_deref();
        let handshake = async |stream| {
            let stream = secure(settings, address, stream).await?;
            let mut connection = Self { stream, correlation_id: 0, expires: None };
            connection.handshake(settings, token).await.map_err(|error| error.to_string())?;
            Ok(connection)
        };
        let result = connect(settings, address, handshake).await;
        if matches!(result, Err(PublishError::Handshake(_))) {
            tokens.expire().await;
        }
        result
    }

    pub fn is_expired(&self) -> bool {
        self.expires.is_some_and(|expires| expires <= Instant::now())
    }

    /// Returns when an idle connection should be dropped: the broker has closed it or sent
    /// unexpected data, or it has been idle for too long. Cancel safe.
    pub async fn closed(&mut self) {
        let _ = timeout(IDLE_TIMEOUT, self.stream.read_u8()).await;
    }

    /// Sends a request and returns the response's body. After an error, the connection is unusable.
    pub async fn call(
        &mut self,
        api: Api,
        put_body: impl FnOnce(&mut Vec<u8>),
    ) -> io::Result<Vec<u8>> {
        self.correlation_id = self.correlation_id.wrapping_add(1) & i32::MAX;
        let mut request = Vec::new();
        put_sized(&mut request, |out| {
            out.put_i16(api.key);
            out.put_i16(api.version);
            out.put_i32(self.correlation_id);
            put_string(out, CLIENT_ID);
            put_body(out);
        });
        match timeout(REQUEST_TIMEOUT, self.exchange(request)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(io::Error::other("the broker closed the connection"))
            }
            Ok(result) => result,
            Err(_) => Err(io::Error::other(format!("no response within {REQUEST_TIMEOUT:?}"))),
        }
    }

    async fn exchange(&mut self, request: Vec<u8>) -> io::Result<Vec<u8>> {
        self.stream.write_all(&request).await?;
        self.stream.flush().await?;
        drop(request);
        let length = self.stream.read_u32().await?;
        if length > MAX_RESPONSE_BYTES {
            return Err(invalid(format!("the response exceeds {MAX_RESPONSE_BYTES} bytes")));
        }
        if length < 4 || self.stream.read_i32().await? != self.correlation_id {
            return Err(malformed());
        }
        let mut body = vec![0; length as usize - 4];
        self.stream.read_exact(&mut body).await?;
        Ok(body)
    }

    /// Checks that the broker supports the API versions in use, and authenticates.
    async fn handshake(&mut self, settings: &Settings, token: Option<&str>) -> io::Result<()> {
        let response = self.call(API_VERSIONS, |_| {}).await;
        let response = response
            .map_err(|error| with_hint(&error, "check the port, and whether it uses TLS"))?;
        let mut reader = Reader(&response);
        check(ErrorCode(reader.i16()?))?;
        let versions =
            (0..reader.length()?).map(|_| Ok((reader.i16()?, reader.i16()?..=reader.i16()?)));
        let versions = versions.collect::<io::Result<Vec<_>>>()?;
        let require = |api: Api| match versions
            .iter()
            .any(|(key, range)| *key == api.key && range.contains(&api.version))
        {
            true => Ok(api),
            false => Err(invalid(format!(
                "the server does not support version {} of the {} API; use a broker port of Kafka \
                 2.0 or newer, or 2.1 for zstd",
                api.version, api.name
            ))),
        };
        require(Encoding::new(&settings.url).api())?;
        require(METADATA)?;
        if settings.credentials.password.is_none() && token.is_none() {
            // A SASL listener closes the connection on the first request after ApiVersions.
            let response = self.call(METADATA, |out| put_metadata_request(out, &[])).await;
            return response
                .map(drop)
                .map_err(|error| with_hint(&error, "check whether it requires credentials"));
        }
        require(SASL_HANDSHAKE)?;
        let api = require(SASL_AUTHENTICATE_V1).or_else(|_| require(SASL_AUTHENTICATE))?;
        self.authenticate(api, settings, token).await
    }

    async fn authenticate(
        &mut self,
        api: Api,
        settings: &Settings,
        token: Option<&str>,
    ) -> io::Result<()> {
        let credentials = &settings.credentials;
        let name = credentials.mechanism.name().to_ascii_uppercase();
        let response = self.call(SASL_HANDSHAKE, |out| put_string(out, &name)).await?;
        let mut reader = Reader(&response);
        match ErrorCode(reader.i16()?) {
            ErrorCode::NONE => {}
            ErrorCode::UNSUPPORTED_SASL_MECHANISM => {
                let names =
                    (0..reader.length()?.min(8)).map(|_| Ok(format!("{:.20}", reader.string()?)));
                let names = names.collect::<io::Result<Vec<_>>>()?;
                return Err(invalid(format!(
                    "the SASL mechanism {name} is not enabled; the broker offers {names:?}"
                )));
            }
            code => return Err(invalid(format!("{code}; check whether the port uses SASL"))),
        }
        let username = credentials.username.as_ref().map_or("", Secret::expose);
        let password = credentials.password.as_ref().map_or("", Secret::expose);
        let algorithm = match credentials.mechanism {
            SaslMechanism::Plain => {
                return self.sasl_step(api, &format!("\0{username}\0{password}")).await.map(drop);
            }
            SaslMechanism::OauthBearer => {
                let extensions = &settings.url.extensions;
                return self.send_token(api, token.unwrap_or_default(), extensions).await;
            }
            SaslMechanism::ScramSha256 => scram::SHA_256,
            SaslMechanism::ScramSha512 => scram::SHA_512,
        };
        let scram = Scram::new(algorithm, username, password, scram::random_nonce()?);
        let server_first = self.sasl_step(api, &scram.client_first()).await?;
        let (client_final, verifier) =
            compute(settings, move || scram.client_final(&server_first)).await??;
        verifier.verify(&self.sasl_step(api, &client_final).await?)
    }

    /// OAUTHBEARER (RFC 7628).
    async fn send_token(
        &mut self,
        api: Api,
        token: &str,
        extensions: &[(String, String)],
    ) -> io::Result<()> {
        let mut message = format!("n,,\x01auth=Bearer {token}\x01");
        for (name, value) in extensions {
            message += &format!("{name}={value}\x01");
        }
        message.push('\x01');
        if self.sasl_step(api, &message).await?.is_empty() {
            return Ok(());
        }
        // A challenge is a rejection, which the client must acknowledge.
        let _ = self.sasl_step(api, "\x01").await;
        Err(invalid(
            "authentication failed; check the token's expiry, audience, scope and extensions",
        ))
    }

    async fn sasl_step(&mut self, api: Api, message: &str) -> io::Result<Vec<u8>> {
        let start = Instant::now();
        let response =
            self.call(api, |out| put_sized(out, |out| out.put_slice(message.as_bytes()))).await?;
        let mut reader = Reader(&response);
        check(ErrorCode(reader.i16()?))?;
        // The error message is not reported, because it can quote the credentials.
        reader.string()?;
        let length = reader.length()?;
        let reply = reader.take(length)?.to_vec();
        if api.version >= 1
            && let lifetime_ms @ 1.. = reader.i64()?
        {
            // Replace the connection after 80% of the session's lifetime.
            self.expires = start.checked_add(Duration::from_millis(lifetime_ms as u64) / 5 * 4);
        }
        Ok(reply)
    }
}

fn check(code: ErrorCode) -> io::Result<()> {
    match code {
        ErrorCode::NONE => Ok(()),
        ErrorCode::SASL_AUTHENTICATION_FAILED => {
            Err(invalid("authentication failed; check the credentials and their mechanism"))
        }
        _ => Err(invalid(code.to_string())),
    }
}

fn with_hint(error: &io::Error, hint: &str) -> io::Error {
    io::Error::other(format!("{error}; {hint}"))
}

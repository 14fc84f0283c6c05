//! An AMQP 0-9-1 publisher, for RabbitMQ.
//!
//! Messages are persistent and mandatory, and succeed on a publisher confirm. They are pipelined
//! over a pool of channels, with one unconfirmed message per channel. The broker does not say which
//! message it returns, and it reports a forbidden or oversized message by closing the channel. On a
//! shared channel, such a message would take the others with it.

use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use async_rs::traits::Reactor;
use async_rs::util::RuntimeParts;
use async_rs::{Runtime, Tokio};
use boomerang_core::BrokerUrl;
use futures::{AsyncRead, AsyncWrite, StreamExt};
use lapin::options::{BasicPublishOptions, ExchangeDeclareOptions, QueueDeclareOptions};
use lapin::types::{AMQPValue, FieldTable, ShortString};
use lapin::uri::{AMQPUri, AMQPUserInfo, SASLMechanism};
use lapin::{
    AsyncTcpStream, BasicProperties, Channel, Confirmation, ConnectionProperties, ErrorKind, Event,
    ExchangeKind,
};
use tokio::io::DuplexStream;
use tokio::sync::{Semaphore, watch};
use tokio_util::compat::{Compat, TokioAsyncReadCompatExt};
use tokio_util::task::AbortOnDropHandle;

use crate::connect::{HandshakeError, connect, quote, secure};
use crate::reconnect::Connection;
use crate::{Address, Message, PublishError, Settings};

/// Channels per connection. Half of them may have an unconfirmed message. The others can be
/// waiting to close.
const MAX_CHANNELS: u16 = 256;
const HEARTBEAT_SECONDS: u16 = 10;
const PIPE_BYTES: usize = 64 << 10;
/// A message takes one permit of `unconfirmed`, plus one for each this many bytes of its body,
/// because lapin copies the body.
const BYTES_PER_PERMIT: usize = 8 << 10;
/// A frame's overhead, and the properties without their texts.
const HEADER_FRAME_BYTES: usize = 64;
const PERSISTENT: u8 = 2;

pub struct Amqp {
    connection: lapin::Connection,
    /// Limits the number and size of the messages that await a confirm.
    unconfirmed: Semaphore,
    permits_max: u16,
    idle_channels: Mutex<Vec<Channel>>,
    /// The reason, while the broker does not accept messages.
    blocked: watch::Receiver<Option<String>>,
    _events: AbortOnDropHandle<()>,
    /// Owns the socket, and copies between it and lapin. lapin would keep the socket and its thread
    /// until the broker has confirmed the close, which a frozen or blocked one never does.
    _relay: AbortOnDropHandle<()>,
}

impl Connection for Amqp {
    async fn open(settings: &Settings, address: &Address) -> Result<Self, PublishError> {
        let handshake = async |stream| {
            let mut socket = secure(settings, address, stream).await?;
            let (stream, mut pipe) = tokio::io::duplex(PIPE_BYTES);
            let relay = AbortOnDropHandle::new(tokio::spawn(async move {
                // lapin reports a failure when the pipe closes.
                let _ = tokio::io::copy_bidirectional(&mut socket, &mut pipe).await;
            }));
            Ok((log_in(settings, stream).await?, relay))
        };
        let (connection, relay) = connect(settings, address, handshake).await?;
        let (sender, blocked) = watch::channel(None);
        let events = connection.events_listener().for_each(move |event| {
            match event {
                Event::ConnectionBlocked(reason) => drop(sender.send(Some(reason))),
                Event::ConnectionUnblocked => drop(sender.send(None)),
                _ => {}
            }
            std::future::ready(())
        });
        let permits_max = connection.configuration().channel_max().div_ceil(2);
        Ok(Self {
            unconfirmed: Semaphore::new(permits_max.into()),
            permits_max,
            idle_channels: Mutex::default(),
            blocked,
            _events: AbortOnDropHandle::new(tokio::spawn(events)),
            _relay: relay,
            connection,
        })
    }

    fn is_open(&self) -> bool {
        self.connection.status().connected()
    }

    async fn publish(&self, message: Message) -> Result<(), PublishError> {
        let mut blocked = self.blocked.clone();
        let blocked = async { blocked.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            Some(reason) = blocked => {
                let reason = quote(reason.as_bytes());
                Err(PublishError::Unavailable(format!("the broker has blocked publishing: {reason}")))
            }
            result = self.send(message) => result,
        }
    }

    async fn check(&self, url: &BrokerUrl) -> Result<String, PublishError> {
        let channel = self.connection.create_channel().await.map_err(publish_error)?;
        let (subject, note, result) = if url.topic.is_empty() {
            let queue = url.routing_key.as_deref().unwrap_or_default();
            let options = QueueDeclareOptions { passive: true, ..Default::default() };
            let name = short_string("routing key", queue)?;
            let result = channel.queue_declare(name, options, FieldTable::default()).await;
            (format!("the queue {queue:?}"), "", result.map(drop))
        } else {
            let options = ExchangeDeclareOptions { passive: true, ..Default::default() };
            let name = short_string("exchange name", &url.topic)?;
            let kind = ExchangeKind::Direct;
            let result = channel.exchange_declare(name, kind, options, FieldTable::default()).await;
            (format!("the exchange {:?}", url.topic), " (its bindings were not checked)", result)
        };
        match result.map_err(|error| describe(&error)) {
            Ok(()) => Ok(format!("{subject} exists{note}")),
            Err(reason) if reason.starts_with("403 ") => {
                Ok(format!("the user may not look up {subject}, so it may not exist"))
            }
            Err(reason) => Err(PublishError::Rejected(format!("cannot find {subject}: {reason}"))),
        }
    }
}

impl Amqp {
    /// If this fails or is dropped before the confirm, it closes its channel.
    async fn send(&self, message: Message) -> Result<(), PublishError> {
        let key = String::from_utf8_lossy(message.key.as_deref().unwrap_or_default());
        let routing_key = short_string("routing key", &key)?;
        let exchange = short_string("exchange name", &message.topic)?;
        let properties = properties(&message, self.connection.configuration().frame_max())?;
        let permits = (1 + message.body.len() / BYTES_PER_PERMIT).min(self.permits_max.into());
        let _permits = self.unconfirmed.acquire_many(permits as u32).await;
        let publish = async {
            let channel = self.channel().await?;
            let options = BasicPublishOptions { mandatory: true, immediate: false };
            let sent =
                channel.basic_publish(exchange, routing_key, options, &message.body, properties);
            let confirmation = sent.await?.await?;
            self.idle_channels.lock().unwrap().push(channel);
            Ok(confirmation)
        };
        match publish.await.map_err(publish_error)? {
            Confirmation::Ack(None) => Ok(()),
            Confirmation::Ack(Some(returned)) => Err(PublishError::Rejected(format!(
                "no queue receives the routing key {key:?} from the exchange {:?}: {} {}",
                message.topic, returned.reply_code, returned.reply_text
            ))),
            Confirmation::Nack(_) | Confirmation::NotRequested => Err(PublishError::Rejected(
                "the broker did not store the message (basic.nack); a queue may be full or \
                 unavailable"
                    .to_owned(),
            )),
        }
    }

    async fn channel(&self) -> lapin::Result<Channel> {
        let idle = self.idle_channels.lock().unwrap().pop();
        if let Some(channel) = idle.filter(|channel| channel.status().connected()) {
            return Ok(channel);
        }
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(Default::default()).await?;
        Ok(channel)
    }
}

async fn log_in(
    settings: &Settings,
    stream: DuplexStream,
) -> Result<lapin::Connection, HandshakeError> {
    let mut uri = AMQPUri { vhost: settings.url.virtual_host.clone(), ..Default::default() };
    uri.query.heartbeat = Some(HEARTBEAT_SECONDS);
    uri.query.channel_max = Some(MAX_CHANNELS);
    let credentials = &settings.credentials;
    if let (Some(username), Some(password)) = (&credentials.username, &credentials.password) {
        uri.authority.userinfo =
            AMQPUserInfo { username: username.expose().into(), password: password.expose().into() };
    } else if settings.tls.as_ref().is_some_and(|tls| tls.client_auth_cert_resolver.has_certs()) {
        uri.query.auth_mechanism = Some(SASLMechanism::External);
    } else {
        return Err("AMQP needs a username and password, or a client certificate".into());
    }
    let stream = Mutex::new(Some(stream.compat()));
    let take_stream = async move |_, _| {
        let stream = stream.lock().unwrap().take();
        Ok(AsyncTcpStream::Plain(stream.ok_or(io::Error::from(io::ErrorKind::NotConnected))?))
    };
    let runtime =
        Runtime::new(RuntimeParts::new(Tokio::current(), StreamReactor(Tokio::current())));
    let properties = ConnectionProperties::default().with_connection_name("Boomerang".into());
    lapin::Connection::connector(uri, runtime, take_stream, properties).await.map_err(|error| {
        match error.is_amqp_error() {
            true => describe(&error).into(),
            false => format!("{}; check the URL's scheme and port", describe(&error)).into(),
        }
    })
}

/// Builds the message's properties. The headers `priority`, `expiration` and `correlation-id`
/// become the properties of the same name.
fn properties(message: &Message, frame_max: u32) -> Result<BasicProperties, PublishError> {
    // If the properties did not fit in one frame, lapin would fail the whole connection. A header
    // has six bytes for its type and lengths.
    let fields = message.headers.iter().map(|(name, value)| name.len() + value.len() + 6);
    let texts = message.content_type.iter().chain([&message.id]).map(String::len);
    let bytes = HEADER_FRAME_BYTES + fields.chain(texts).sum::<usize>();
    if bytes > frame_max as usize {
        return Err(PublishError::Rejected(format!(
            "the headers have {bytes} bytes, but the broker's frame_max is {frame_max}"
        )));
    }
    let mut properties = BasicProperties::default()
        .with_delivery_mode(PERSISTENT)
        .with_message_id(short_string("message ID", &message.id)?);
    if let Some(content_type) = &message.content_type {
        properties = properties.with_content_type(short_string("content type", content_type)?);
    }
    let mut headers = FieldTable::default();
    for (name, value) in &message.headers {
        let invalid = |rule| PublishError::Rejected(format!("the header {name} {rule}"));
        match name.to_ascii_lowercase().as_str() {
            "cc" | "bcc" => return Err(invalid("is reserved for AMQP routing; remove it")),
            "priority" => {
                let priority = value.parse().map_err(|_| invalid("must be from 0 to 255"))?;
                properties = properties.with_priority(priority);
            }
            "expiration" => properties = properties.with_expiration(short_string(name, value)?),
            "correlation-id" | "correlation_id" => {
                properties = properties.with_correlation_id(short_string(name, value)?);
            }
            _ => {
                let value = AMQPValue::LongString(value.as_str().into());
                headers.insert(short_string("header name", name)?, value);
            }
        }
    }
    Ok(properties.with_headers(headers))
}

fn short_string(what: &str, text: &str) -> Result<ShortString, PublishError> {
    ShortString::try_new(text).map_err(|_| {
        PublishError::Rejected(format!("the {what} has {} bytes, but AMQP allows 255", text.len()))
    })
}

fn describe(error: &lapin::Error) -> String {
    let text = match error.kind() {
        ErrorKind::ProtocolError(error) => format!("{} {}", error.get_id(), error.get_message()),
        _ => error.to_string(),
    };
    quote(text.as_bytes())
}

fn publish_error(error: lapin::Error) -> PublishError {
    let reason = describe(&error);
    match error.kind() {
        // A soft error closes only the message's channel.
        _ if error.is_amqp_soft_error() => {
            PublishError::Rejected(format!("the broker rejected the message: {reason}"))
        }
        ErrorKind::ChannelsLimitReached => PublishError::Unavailable(reason),
        _ => PublishError::ConnectionLost(reason),
    }
}

/// Tokio's reactor with a pipe as its socket type, so that lapin can use a connection from the
/// node's connector. It opens none itself.
#[derive(Debug, Clone)]
struct StreamReactor(Tokio);

impl Reactor for StreamReactor {
    type TcpStream = Compat<DuplexStream>;
    type Sleep = tokio::time::Sleep;

    fn register<H: Read + Write + AsFd + AsRawFd + Send + 'static>(
        &self,
        socket: H,
    ) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
        self.0.register(socket)
    }

    fn sleep(&self, duration: Duration) -> Self::Sleep {
        self.0.sleep(duration)
    }

    fn interval(&self, period: Duration) -> impl futures::Stream<Item = Instant> + Send + 'static {
        self.0.interval(period)
    }

    fn tcp_connect_addr(
        &self,
        _: SocketAddr,
    ) -> impl Future<Output = io::Result<Self::TcpStream>> + Send + 'static {
        std::future::ready(Err(io::ErrorKind::Unsupported.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_header(name: &str, value: &str) -> Result<BasicProperties, PublishError> {
        properties(
            &Message {
                id: "id".to_owned(),
                topic: "e".to_owned(),
                key: None,
                content_type: None,
                headers: vec![(name.to_owned(), value.to_owned())],
                body: Default::default(),
            },
            4096,
        )
    }

    #[test]
    fn unusable_header_is_rejected() {
        let long = "x".repeat(256);
        for (name, value) in [
            ("CC", "queue"),
            ("priority", "256"),
            ("correlation-id", &long),
            (&long, "value"),
            ("x", &long.repeat(16)),
        ] {
            assert!(matches!(with_header(name, value), Err(PublishError::Rejected(_))), "{name}");
        }
        assert_eq!(with_header("priority", "7").unwrap().priority(), &Some(7));
    }
}

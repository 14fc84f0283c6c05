//! An AMQP 0-9-1 publisher, for RabbitMQ.
//!
//! Messages are persistent and mandatory, and succeed on a publisher confirm. They are pipelined
//! over a pool of channels, with one unconfirmed message per channel. The broker does not say which
//! message it returns, and it reports a forbidden or oversized message by closing the channel. On a
//! shared channel, such a message would take the others with it.

use std::mem;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::client::{Client, Protocol, Reply, Session, Transport, quote};
use crate::connect::HandshakeError;
use crate::{Address, Credentials, Message, PublishError, Publisher, Settings, Stream};

/// Also the limit of unconfirmed messages. Channels are opened on demand.
const MAX_CHANNELS: u16 = 128;
const MIN_FRAME_BYTES: usize = 4096;
const MAX_FRAME_BYTES: usize = 128 * 1024;
const HEARTBEAT_SECONDS: u16 = 10;

/// A frame has a type, a channel and a length, then the payload, and then [`FRAME_END`].
const FRAME_OVERHEAD: usize = 8;
const FRAME_END: u8 = 0xCE;
const METHOD_FRAME: u8 = 1;
const HEADER_FRAME: u8 = 2;
const BODY_FRAME: u8 = 3;
const HEARTBEAT_FRAME: u8 = 8;

/// A class ID and a method ID.
type Method = (u16, u16);
const CONNECTION_START: Method = (10, 10);
const CONNECTION_START_OK: Method = (10, 11);
const CONNECTION_TUNE: Method = (10, 30);
const CONNECTION_TUNE_OK: Method = (10, 31);
const CONNECTION_OPEN: Method = (10, 40);
const CONNECTION_OPEN_OK: Method = (10, 41);
const CONNECTION_CLOSE: Method = (10, 50);
const CONNECTION_BLOCKED: Method = (10, 60);
const CONNECTION_UNBLOCKED: Method = (10, 61);
const CHANNEL_OPEN: Method = (20, 10);
const CHANNEL_OPEN_OK: Method = (20, 11);
const CHANNEL_CLOSE: Method = (20, 40);
const CHANNEL_CLOSE_OK: Method = (20, 41);
const EXCHANGE_DECLARE: Method = (40, 10);
const EXCHANGE_DECLARE_OK: Method = (40, 11);
const QUEUE_DECLARE: Method = (50, 10);
const QUEUE_DECLARE_OK: Method = (50, 11);
const BASIC_PUBLISH: Method = (60, 40);
const BASIC_RETURN: Method = (60, 50);
const BASIC_ACK: Method = (60, 80);
const BASIC_NACK: Method = (60, 120);
const CONFIRM_SELECT: Method = (85, 10);
const CONFIRM_SELECT_OK: Method = (85, 11);

const MALFORMED: &str = "the server sent a malformed AMQP 0-9-1 frame";

pub fn publisher(settings: Settings, virtual_host: String) -> Box<dyn Publisher> {
    Box::new(Client::new(settings, Amqp { virtual_host }))
}

fn put_frame(output: &mut BytesMut, kind: u8, channel: u16, parts: &[&[u8]]) {
    output.put_u8(kind);
    output.put_u16(channel);
    output.put_u32(parts.iter().map(|part| part.len() as u32).sum());
    parts.iter().for_each(|part| output.put_slice(part));
    output.put_u8(FRAME_END);
}

fn put_method(output: &mut BytesMut, channel: u16, (class, method): Method, arguments: &[u8]) {
    let parts = [&class.to_be_bytes(), &method.to_be_bytes(), arguments];
    put_frame(output, METHOD_FRAME, channel, &parts);
}

fn put_short_string(output: &mut Vec<u8>, what: &str, text: &str) -> Result<(), String> {
    let too_long = |_| format!("the {what} has {} bytes, but AMQP allows 255", text.len());
    output.put_u8(text.len().try_into().map_err(too_long)?);
    output.put_slice(text.as_bytes());
    Ok(())
}

/// Also writes a table, given its encoded fields.
fn put_long_string(output: &mut Vec<u8>, bytes: &[u8]) {
    output.put_u32(bytes.len() as u32);
    output.put_slice(bytes);
}

/// Writes a table field whose `kind` is a string (`S`) or a table (`F`).
fn put_field(table: &mut Vec<u8>, name: &str, kind: u8, value: &[u8]) -> Result<(), String> {
    put_short_string(table, "header name", name)?;
    table.put_u8(kind);
    put_long_string(table, value);
    Ok(())
}

struct MethodFrame {
    channel: u16,
    method: Method,
    /// The arguments that have not been read yet.
    arguments: Bytes,
}

impl MethodFrame {
    /// Skips heartbeats and the content of returned messages.
    fn decode(input: &mut BytesMut) -> Result<Option<Self>, String> {
        while let Some(mut header) = input.get(..FRAME_OVERHEAD - 1) {
            let kind = header.get_u8();
            let channel = header.get_u16();
            let length = header.get_u32();
            if ![METHOD_FRAME, HEADER_FRAME, BODY_FRAME, HEARTBEAT_FRAME].contains(&kind) {
                return Err("not an AMQP 0-9-1 server; check the URL's scheme and port".to_owned());
            }
            let length = length as usize;
            if length > MAX_FRAME_BYTES {
                // Not quoted, because the length could be part of another service's response.
                return Err(format!("the server sent a frame of over {MAX_FRAME_BYTES} bytes"));
            }
            if input.len() < length + FRAME_OVERHEAD {
                break;
            }
            input.advance(FRAME_OVERHEAD - 1);
            let arguments = input.split_to(length).freeze();
            if input.get_u8() != FRAME_END {
                return Err(MALFORMED.to_owned());
            }
            if kind == METHOD_FRAME {
                let mut frame = Self { channel, method: (0, 0), arguments };
                frame.method = (frame.take(2)?.get_u16(), frame.take(2)?.get_u16());
                return Ok(Some(frame));
            }
        }
        Ok(None)
    }

    fn take(&mut self, length: usize) -> Result<Bytes, String> {
        match length <= self.arguments.len() {
            true => Ok(self.arguments.split_to(length)),
            false => Err(MALFORMED.to_owned()),
        }
    }

    fn short_text(&mut self) -> Result<String, String> {
        let length = self.take(1)?.get_u8();
        Ok(quote(&self.take(length.into())?))
    }

    fn long_string(&mut self) -> Result<Bytes, String> {
        let length = self.take(4)?.get_u32();
        self.take(length as usize)
    }

    /// Reads the reply code and text of a `close` or `return`.
    fn reason(&mut self) -> Result<String, String> {
        Ok(format!("{} {}", self.take(2)?.get_u16(), self.short_text()?))
    }

    /// Describes a frame that ends the connection.
    fn into_error(mut self) -> String {
        match self.method {
            CONNECTION_CLOSE => match self.reason() {
                Ok(reason) => format!("the broker closed the connection: {reason}"),
                Err(error) => error,
            },
            (class, method) => format!("the broker sent the unexpected method {class}.{method}"),
        }
    }
}

struct Amqp {
    virtual_host: String,
}

impl Protocol for Amqp {
    type Session = AmqpSession;

    async fn handshake(
        &self,
        settings: &Settings,
        address: &Address,
        stream: Stream,
    ) -> Result<(Transport, AmqpSession), HandshakeError> {
        let mut transport = Transport::new(settings.secure(address, stream).await?);
        let mut start = call(&mut transport, b"AMQP\0\0\x09\x01", CONNECTION_START).await?;
        let _version = start.take(2)?;
        let _properties = start.long_string()?;
        let mut output = BytesMut::new();
        put_method(
            &mut output,
            0,
            CONNECTION_START_OK,
            &start_ok(settings, &start.long_string()?)?,
        );
        let mut tune = call(&mut transport, &output.split(), CONNECTION_TUNE).await?;

        // Zero means that the broker has no limit.
        let max_channels = match tune.take(2)?.get_u16() {
            0 => MAX_CHANNELS,
            limit => limit.min(MAX_CHANNELS),
        };
        let frame_bytes = match tune.take(4)?.get_u32() as usize {
            0 => MAX_FRAME_BYTES,
            1..MIN_FRAME_BYTES => return Err("the broker's frame_max is too small".into()),
            limit => limit.min(MAX_FRAME_BYTES),
        };
        let mut tune_ok = Vec::new();
        tune_ok.put_u16(max_channels);
        tune_ok.put_u32(frame_bytes as u32);
        tune_ok.put_u16(HEARTBEAT_SECONDS);
        put_method(&mut output, 0, CONNECTION_TUNE_OK, &tune_ok);

        let mut open = Vec::new();
        put_short_string(&mut open, "virtual host", &self.virtual_host)?;
        open.put_u16(0); // Reserved.
        put_method(&mut output, 0, CONNECTION_OPEN, &open);
        call(&mut transport, &output, CONNECTION_OPEN_OK).await?;

        let channels = (0..max_channels).map(|_| Channel::Closed).collect();
        let max_frame_payload = frame_bytes - FRAME_OVERHEAD;
        Ok((transport, AmqpSession { channels, max_frame_payload, blocked: None }))
    }

    /// A passive declaration creates nothing.
    async fn look_up(
        mut transport: Transport,
        _: AmqpSession,
        exchange: String,
        key: Option<String>,
    ) -> Result<String, HandshakeError> {
        const PASSIVE: u8 = 1;
        let mut arguments = vec![0, 0]; // Reserved.
        let (method, subject) = if exchange.is_empty() {
            let queue = key.unwrap_or_default();
            put_short_string(&mut arguments, "routing key", &queue)?;
            (QUEUE_DECLARE, format!("the queue {queue:?}"))
        } else {
            put_short_string(&mut arguments, "exchange name", &exchange)?;
            arguments.put_u8(0); // No type.
            (EXCHANGE_DECLARE, format!("the exchange {exchange:?}"))
        };
        arguments.put_u8(PASSIVE);
        put_long_string(&mut arguments, &[]);
        let mut output = BytesMut::new();
        put_method(&mut output, 1, CHANNEL_OPEN, &[0]);
        put_method(&mut output, 1, method, &arguments);
        call(&mut transport, &output, CHANNEL_OPEN_OK).await?;
        let mut frame = transport.read(MethodFrame::decode).await?;
        match frame.method {
            EXCHANGE_DECLARE_OK => Ok(format!("{subject} exists (its bindings were not checked)")),
            QUEUE_DECLARE_OK => Ok(format!("{subject} exists")),
            CHANNEL_CLOSE => match frame.reason()? {
                reason if reason.starts_with("403 ") => {
                    Ok(format!("the user may not look up {subject}, so it may not exist"))
                }
                reason => Err(format!("cannot find {subject}: {reason}").into()),
            },
            _ => Err(frame.into_error().into()),
        }
    }
}

async fn call(
    transport: &mut Transport,
    request: &[u8],
    expected: Method,
) -> Result<MethodFrame, HandshakeError> {
    transport.write(request).await?;
    let frame = transport.read(MethodFrame::decode).await?;
    if frame.method == expected { Ok(frame) } else { Err(frame.into_error().into()) }
}

/// Encodes the arguments of `connection.start-ok`, given the broker's SASL mechanisms.
fn start_ok(settings: &Settings, offered: &[u8]) -> Result<Vec<u8>, String> {
    let has_certificate =
        settings.tls.as_ref().is_some_and(|tls| tls.client_auth_cert_resolver.has_certs());
    let (mechanism, response) = match &settings.credentials {
        Credentials::Password { username, password, .. } => {
            ("PLAIN", format!("\0{username}\0{password}"))
        }
        Credentials::None if has_certificate => ("EXTERNAL", String::new()),
        _ => return Err("AMQP needs a username and password, or a client certificate".to_owned()),
    };
    if !offered.split(|&byte| byte == b' ').any(|name| name == mechanism.as_bytes()) {
        let offered = quote(offered);
        return Err(format!(
            "the broker does not offer {mechanism} authentication, only {offered}"
        ));
    }

    let mut capabilities = Vec::new();
    // Without the first, RabbitMQ reports a wrong password by disconnecting.
    for name in ["authentication_failure_close", "connection.blocked", "basic.nack"] {
        put_short_string(&mut capabilities, "capability", name)?;
        capabilities.put_slice(b"t\x01");
    }
    let mut properties = Vec::new();
    put_field(&mut properties, "product", b'S', b"Boomerang")?;
    put_field(&mut properties, "capabilities", b'F', &capabilities)?;

    let mut arguments = Vec::new();
    put_long_string(&mut arguments, &properties);
    put_short_string(&mut arguments, "mechanism", mechanism)?;
    put_long_string(&mut arguments, response.as_bytes());
    put_short_string(&mut arguments, "locale", "en_US")?;
    Ok(arguments)
}

/// Encodes the arguments of `basic.publish`, and the content header.
fn encode(message: &Message, max_frame_payload: usize) -> Result<(Vec<u8>, Vec<u8>), String> {
    const MANDATORY: u8 = 1;
    const PERSISTENT: u8 = 2;
    const CONTENT_TYPE: u16 = 1 << 15;
    const HEADERS: u16 = 1 << 13;
    const DELIVERY_MODE: u16 = 1 << 12;
    const MESSAGE_ID: u16 = 1 << 7;

    let mut publish = vec![0, 0]; // Reserved.
    put_short_string(&mut publish, "exchange name", &message.topic)?;
    put_short_string(&mut publish, "routing key", message.key.as_deref().unwrap_or_default())?;
    publish.put_u8(MANDATORY);

    let mut table = Vec::new();
    for (name, value) in &message.headers {
        if name.eq_ignore_ascii_case("cc") || name.eq_ignore_ascii_case("bcc") {
            return Err(format!("the header {name} is reserved for AMQP routing; remove it"));
        }
        put_field(&mut table, name, b'S', value.as_bytes())?;
    }
    let mut header = Vec::new();
    header.put_u16(BASIC_PUBLISH.0);
    header.put_u16(0); // Reserved.
    header.put_u64(message.body.len() as u64);
    let optional = if message.content_type.is_some() { CONTENT_TYPE } else { 0 };
    header.put_u16(optional | HEADERS | DELIVERY_MODE | MESSAGE_ID);
    if let Some(content_type) = &message.content_type {
        put_short_string(&mut header, "content type", content_type)?;
    }
    put_long_string(&mut header, &table);
    header.put_u8(PERSISTENT);
    put_short_string(&mut header, "message ID", &message.id)?;
    // The header cannot be split, and an oversized frame would close the connection.
    if header.len() > max_frame_payload {
        return Err(format!(
            "the headers have {} bytes, but the broker's frame_max allows {max_frame_payload}",
            header.len()
        ));
    }
    Ok((publish, header))
}

enum Channel {
    Closed,
    Idle,
    /// `outcome` becomes an error if the broker returns the message, which it then still confirms.
    Unconfirmed {
        reply: Reply,
        outcome: Result<(), PublishError>,
    },
    /// The client has sent `channel.close`. If the broker's crosses it, both send `close-ok`.
    Closing {
        by_both: bool,
    },
}

impl Channel {
    fn is_free(&self) -> bool {
        matches!(self, Self::Closed | Self::Idle)
    }

    /// Changes to the state `next`, and reports the outcome of the unconfirmed message, if any.
    fn settle(&mut self, next: Self, result: Result<(), PublishError>) {
        if let Self::Unconfirmed { reply, outcome } = mem::replace(self, next) {
            let _ = reply.send(outcome.and(result));
        }
    }
}

struct AmqpSession {
    /// The first is channel 1.
    channels: Vec<Channel>,
    max_frame_payload: usize,
    /// Set while the broker has stopped reading, for example because its disk is full.
    blocked: Option<PublishError>,
}

impl AmqpSession {
    fn handle(&mut self, mut frame: MethodFrame, output: &mut BytesMut) -> Result<(), String> {
        let index = usize::from(frame.channel).checked_sub(1);
        match (frame.method, index.and_then(|index| self.channels.get_mut(index))) {
            (CONNECTION_BLOCKED, None) => {
                let text = format!("the broker has blocked publishing: {}", frame.short_text()?);
                self.blocked = Some(PublishError::Unavailable(text));
            }
            (CONNECTION_UNBLOCKED, None) => self.blocked = None,
            (_, None | Some(Channel::Closed)) => return Err(frame.into_error()),
            (CHANNEL_CLOSE_OK, Some(channel @ Channel::Closing { .. })) => {
                *channel = Channel::Closed;
            }
            (CHANNEL_CLOSE, Some(Channel::Closing { by_both: by_both @ false })) => {
                *by_both = true;
                put_method(output, frame.channel, CHANNEL_CLOSE_OK, &[]);
            }
            (_, Some(Channel::Closing { .. })) => {}
            (CHANNEL_OPEN_OK | CONFIRM_SELECT_OK, _) => {}
            (CHANNEL_CLOSE, Some(channel)) => {
                let text = format!("the broker rejected the message: {}", frame.reason()?);
                put_method(output, frame.channel, CHANNEL_CLOSE_OK, &[]);
                channel.settle(Channel::Closed, Err(PublishError::Rejected(text)));
            }
            (BASIC_RETURN, Some(Channel::Unconfirmed { outcome, .. })) => {
                let reason = frame.reason()?;
                let exchange = frame.short_text()?;
                let key = frame.short_text()?;
                *outcome = Err(PublishError::Rejected(format!(
                    "no queue receives the routing key {key:?} from the exchange {exchange:?}: \
                     {reason}"
                )));
            }
            (BASIC_ACK, Some(channel)) => channel.settle(Channel::Idle, Ok(())),
            (BASIC_NACK, Some(channel)) => {
                let text = "the broker did not store the message (basic.nack); a queue may be \
                            full or unavailable";
                channel.settle(Channel::Idle, Err(PublishError::Rejected(text.to_owned())));
            }
            _ => return Err(frame.into_error()),
        }
        Ok(())
    }
}

impl Session for AmqpSession {
    const HEARTBEAT: &'static [u8] = &[HEARTBEAT_FRAME, 0, 0, 0, 0, 0, 0, FRAME_END];

    fn is_ready(&self, output_full: bool) -> bool {
        self.blocked.is_some() || (!output_full && self.channels.iter().any(Channel::is_free))
    }

    fn publish(&mut self, message: &Message, reply: Reply, output: &mut BytesMut) {
        if let Some(error) = &self.blocked {
            let _ = reply.send(Err(error.clone()));
            return;
        }
        let free = (1..).zip(&mut self.channels).find(|(_, channel)| channel.is_free());
        let Some((number, channel)) = free else { return };
        let (publish, header) = match encode(message, self.max_frame_payload) {
            Ok(encoded) => encoded,
            Err(text) => {
                let _ = reply.send(Err(PublishError::Rejected(text)));
                return;
            }
        };
        if let Channel::Closed = channel {
            // The broker handles a channel's frames in order, so the message need not wait.
            put_method(output, number, CHANNEL_OPEN, &[0]);
            put_method(output, number, CONFIRM_SELECT, &[0]);
        }
        put_method(output, number, BASIC_PUBLISH, &publish);
        put_frame(output, HEADER_FRAME, number, &[&header]);
        for chunk in message.body.chunks(self.max_frame_payload) {
            put_frame(output, BODY_FRAME, number, &[chunk]);
        }
        *channel = Channel::Unconfirmed { reply, outcome: Ok(()) };
    }

    fn receive(&mut self, input: &mut BytesMut, output: &mut BytesMut) -> Result<(), String> {
        while let Some(frame) = MethodFrame::decode(input)? {
            self.handle(frame, output)?;
        }
        Ok(())
    }

    fn tick(&mut self, output: &mut BytesMut) {
        for (number, channel) in (1..).zip(&mut self.channels) {
            // A queue without a quorum may never confirm, and must not use up the channels. If the
            // broker is blocked, the caller gets the reason instead of its own timeout.
            if let Channel::Unconfirmed { reply, .. } = channel
                && (reply.is_closed() || self.blocked.is_some())
            {
                // The reply code 200, an empty text, and no method as the cause.
                put_method(output, number, CHANNEL_CLOSE, &[0, 200, 0, 0, 0, 0, 0]);
                let closed = mem::replace(channel, Channel::Closing { by_both: false });
                if let (Channel::Unconfirmed { reply, .. }, Some(error)) = (closed, &self.blocked) {
                    let _ = reply.send(Err(error.clone()));
                }
            }
        }
    }

    fn into_replies(self) -> impl Iterator<Item = Reply> {
        self.channels.into_iter().filter_map(|channel| match channel {
            Channel::Unconfirmed { reply, .. } => Some(reply),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::client::test_util::{Peer, TestClient, assert_outcome, message};

    const ACK: &[u8] = b"\0\0\0\0\0\0\0\x01\0";

    fn client() -> TestClient {
        TestClient::new(&["a"], |settings| publisher(settings, "/".to_owned()))
    }

    fn method(channel: u16, method: Method, arguments: &[u8]) -> Vec<u8> {
        let mut output = BytesMut::new();
        put_method(&mut output, channel, method, arguments);
        output.to_vec()
    }

    /// The broker's side of the handshake.
    fn greeting(channel_max: u16, frame_max: u32) -> Vec<u8> {
        let tune = [&channel_max.to_be_bytes()[..], &frame_max.to_be_bytes(), &[0, 60]].concat();
        let start = method(0, CONNECTION_START, b"\0\x09\0\0\0\0\0\0\0\x05PLAIN\0\0\0\0");
        [start, method(0, CONNECTION_TUNE, &tune), method(0, CONNECTION_OPEN_OK, &[0])].concat()
    }

    struct Broker {
        peer: Peer,
        input: BytesMut,
    }

    impl Broker {
        async fn accept(client: &mut TestClient, channel_max: u16) -> Self {
            let mut peer = client.accept().await;
            peer.read_exact(&mut [0; 8]).await.unwrap();
            peer.write_all(&greeting(channel_max, 4096)).await.unwrap();
            Self { peer, input: BytesMut::new() }
        }

        /// Skips to the next `expected` method, and returns its channel.
        async fn expect(&mut self, expected: Method) -> u16 {
            loop {
                match MethodFrame::decode(&mut self.input).unwrap() {
                    Some(frame) if frame.method == expected => return frame.channel,
                    Some(_) => {}
                    None => assert_ne!(self.peer.read_buf(&mut self.input).await.unwrap(), 0),
                }
            }
        }

        async fn send(&mut self, channel: u16, name: Method, arguments: &[u8]) {
            self.peer.write_all(&method(channel, name, arguments)).await.unwrap();
        }
    }

    #[test]
    fn unsafe_messages_are_rejected() {
        let header = |name: &str, length| Message {
            headers: vec![(name.to_owned(), "v".repeat(length))],
            ..message("a")
        };
        let long = "a".repeat(256);
        let cases = [
            (header("CC", 1), "reserved"),
            (header("bcc", 1), "reserved"),
            (header(&long, 1), "header name"),
            (header("a", 4096), "frame_max"),
            (message(&long), "exchange name"),
            (Message { key: Some(long.clone()), ..message("a") }, "routing key"),
        ];
        for (message, part) in cases {
            let error = encode(&message, 4096).unwrap_err();
            assert!(error.contains(part), "expected {part}: {error}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn identical_messages_have_separate_outcomes() {
        let mut client = client();
        let [stored, returned, forbidden, nacked] = [(); 4].map(|()| client.publish(message("a")));
        let mut broker = Broker::accept(&mut client, 0).await;
        for channel in 1..=4 {
            assert_eq!(broker.expect(BASIC_PUBLISH).await, channel);
        }
        broker.send(4, BASIC_NACK, ACK).await;
        broker.send(3, CHANNEL_CLOSE, b"\x01\x93\x07REFUSED\0\0\0\0").await;
        broker.send(2, BASIC_RETURN, b"\x01\x38\x08NO_ROUTE\x01a\0").await;
        broker.send(1, BASIC_ACK, ACK).await;
        broker.send(2, BASIC_ACK, ACK).await;
        assert_outcome(stored, "ok", "").await;
        assert_outcome(returned, "Rejected", "312 NO_ROUTE").await;
        assert_outcome(forbidden, "Rejected", "403 REFUSED").await;
        assert_outcome(nacked, "Rejected", "basic.nack").await;

        let _callers = [(); 4].map(|()| client.publish(message("a")));
        assert_eq!(broker.expect(CHANNEL_CLOSE_OK).await, 3);
        assert_eq!(broker.expect(CHANNEL_OPEN).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn late_confirm_is_not_credited_to_the_next_message() {
        let mut client = client();
        let [abandoned, next] = [(); 2].map(|()| client.publish(message("a")));
        let mut broker = Broker::accept(&mut client, 1).await;
        broker.expect(BASIC_PUBLISH).await;
        abandoned.abort();
        broker.expect(CHANNEL_CLOSE).await;
        broker.send(1, BASIC_ACK, ACK).await;
        broker.send(1, CHANNEL_CLOSE, b"\x01\x93\0\0\0\0\0").await;
        broker.expect(CHANNEL_CLOSE_OK).await;
        broker.send(1, CHANNEL_CLOSE_OK, &[]).await;

        broker.expect(CHANNEL_OPEN).await;
        broker.send(1, BASIC_NACK, ACK).await;
        assert_outcome(next, "Rejected", "basic.nack").await;
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_connection_fails_messages_until_unblocked() {
        let mut client = client();
        let large = client.publish(Message { body: vec![0; 1 << 20].into(), ..message("a") });
        let waiting = client.publish(message("a"));
        let mut broker = Broker::accept(&mut client, 0).await;
        broker.expect(BASIC_PUBLISH).await;
        broker.send(0, CONNECTION_BLOCKED, b"\x0blow on disk").await;
        assert_outcome(waiting, "Unavailable", "low on disk").await;
        assert_outcome(large, "Unavailable", "low on disk").await;

        broker.send(0, CONNECTION_UNBLOCKED, &[]).await;
        broker.expect(CHANNEL_CLOSE).await;
        client.publish(message("a"));
        broker.expect(BASIC_PUBLISH).await;
    }

    #[tokio::test(start_paused = true)]
    async fn broken_server_fails_the_message() {
        let connected = |rest: &[u8]| [&greeting(0, 0), rest].concat();
        let cases = [
            (b"HTTP/1.1 400".to_vec(), "Handshake", "not an AMQP 0-9-1 server"),
            (greeting(0, 8), "Handshake", "frame_max"),
            (method(0, CONNECTION_START, b"\0\x09\xff\xff\xff\xff"), "Handshake", "malformed"),
            (connected(b"\x01\0\0\xff\xff\xff\xff"), "ConnectionLost", "a frame of over"),
            (connected(b"\x08\0\0\0\0\0\0\0"), "ConnectionLost", "malformed"),
            (connected(b"\x01\0\0\0\0\0\0\xce"), "ConnectionLost", "malformed"),
            (connected(&method(2, BASIC_ACK, ACK)), "ConnectionLost", "unexpected"),
            (connected(&method(999, BASIC_ACK, ACK)), "ConnectionLost", "unexpected"),
            (connected(&method(1, CHANNEL_CLOSE, b"\0\0\x09")), "ConnectionLost", "malformed"),
            (connected(&method(0, CONNECTION_CLOSE, b"\x01\x40\x01a")), "ConnectionLost", "320 a"),
            (connected(&[]), "ConnectionLost", "sent nothing"),
        ];
        for (script, kind, part) in cases {
            let mut client = client();
            let outcome = client.publish(message("a"));
            let mut peer = client.accept().await;
            peer.write_all(&script).await.unwrap();
            assert_outcome(outcome, kind, part).await;
        }
    }
}

//! Connection management for the protocols that publish over a single connection: NATS and AMQP.
//!
//! One task per [`Client`] connects, reads and writes, so concurrent callers share one connection
//! attempt, and a caller that is dropped cannot leave half a message on the wire. After the
//! handshake, a [`Session`] only converts between messages and bytes.

use std::io;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{self, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

use crate::connect::HandshakeError;
use crate::{Address, BoxError, Message, PublishError, Publisher, Settings, Stream};

/// Further callers wait for space in the queue.
const QUEUE_LENGTH: usize = 1024;
/// Messages are coalesced into one write until this many bytes are unsent.
const WRITE_BYTES: usize = 64 * 1024;
const READ_BYTES: usize = 4096;
const MAX_QUOTED_BYTES: usize = 512;

const TICK: Duration = Duration::from_secs(1);
const HEARTBEAT_TICKS: u64 = 5;
/// A connection that receives nothing for this long is replaced.
const SILENT_TICKS: u64 = 20;

pub type Reply = oneshot::Sender<Result<(), PublishError>>;

pub trait Protocol: Send + Sync + 'static {
    type Session: Session;

    /// Sets up TLS and authenticates.
    fn handshake(
        &self,
        settings: &Settings,
        address: &Address,
        stream: Stream,
    ) -> impl Future<Output = Result<(Transport, Self::Session), HandshakeError>> + Send;

    /// Does the lookup of [`Publisher::check`] on a new connection.
    fn look_up(
        transport: Transport,
        session: Self::Session,
        topic: String,
        key: Option<String>,
    ) -> impl Future<Output = Result<String, HandshakeError>> + Send;
}

/// The state of an established connection. Methods append the bytes to send to `output`.
pub trait Session: Send {
    /// Sent periodically. A live server must in turn send something every 10 s at most.
    const HEARTBEAT: &'static [u8];

    /// Whether [`Self::publish`] may be called. If `output_full`, it must then write nothing.
    fn is_ready(&self, output_full: bool) -> bool;

    fn publish(&mut self, message: &Message, reply: Reply, output: &mut BytesMut);

    /// Consumes all complete frames, and bounds the size of the rest. An error ends the connection.
    fn receive(&mut self, input: &mut BytesMut, output: &mut BytesMut) -> Result<(), String>;

    /// Called every second, to release the messages whose callers have gone.
    fn tick(&mut self, output: &mut BytesMut);

    /// Returns the callers that still wait for an acknowledgement.
    fn into_replies(self) -> impl Iterator<Item = Reply>;
}

/// A stream, and the bytes that were read from it but not yet decoded.
pub struct Transport {
    pub stream: Stream,
    input: BytesMut,
}

impl Transport {
    pub fn new(stream: Stream) -> Self {
        Self { stream, input: BytesMut::new() }
    }

    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), BoxError> {
        Ok(write_and_flush(&mut self.stream, &mut bytes).await?)
    }

    /// Reads until `decode` returns a frame.
    pub async fn read<T>(
        &mut self,
        decode: fn(&mut BytesMut) -> Result<Option<T>, String>,
    ) -> Result<T, HandshakeError> {
        loop {
            if let Some(frame) = decode(&mut self.input)? {
                return Ok(frame);
            }
            self.input.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.input).await.map_err(BoxError::from)? == 0 {
                return Err(
                    "the server closed the connection; check the URL's scheme and port".into()
                );
            }
        }
    }

    /// Exchanges messages, starting with `first`, until the connection fails. Returns the reason.
    async fn serve<S: Session>(
        self,
        session: &mut S,
        first: Request,
        queue: &mut mpsc::Receiver<Request>,
    ) -> String {
        let Self { stream, mut input } = self;
        let (mut reader, mut writer) = tokio::io::split(stream);
        let mut output = BytesMut::new();
        let mut unflushed = false;
        let mut timer = time::interval_at(time::Instant::now() + TICK, TICK);
        // A stall of this process must not count as the server's silence.
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut ticks = 0;
        let mut last_read_tick = 0;
        let is_ready = |session: &S, output: &[u8]| session.is_ready(output.len() >= WRITE_BYTES);

        first.publish(session, &mut output);
        loop {
            if let Err(reason) = session.receive(&mut input, &mut output) {
                return reason;
            }
            input.reserve(READ_BYTES);
            unflushed |= !output.is_empty();
            tokio::select! {
                Some(request) = queue.recv(), if is_ready(session, &output) => {
                    request.publish(session, &mut output);
                    while is_ready(session, &output) && let Ok(request) = queue.try_recv() {
                        request.publish(session, &mut output);
                    }
                }
                written = write_and_flush(&mut writer, &mut output), if unflushed => match written {
                    Ok(()) => unflushed = false,
                    Err(error) => return error.to_string(),
                },
                read = reader.read_buf(&mut input) => match read {
                    Ok(0) => return "closed by the server".to_owned(),
                    Ok(length) => {
                        last_read_tick = ticks;
                        // A flood from the server must not delay other tasks.
                        if length >= READ_BYTES {
                            tokio::task::yield_now().await;
                        }
                    }
                    Err(error) => return error.to_string(),
                },
                _ = timer.tick() => {
                    ticks += 1;
                    if ticks - last_read_tick > SILENT_TICKS {
                        return format!("the server sent nothing for {SILENT_TICKS} s");
                    }
                    if output.is_empty() {
                        // Frees the space that a large message needed.
                        output = BytesMut::new();
                    }
                    session.tick(&mut output);
                    if ticks % HEARTBEAT_TICKS == 0 {
                        output.extend_from_slice(S::HEARTBEAT);
                    }
                }
            }
        }
    }
}

/// Cancel safe: `bytes` keeps whatever was not written.
async fn write_and_flush(
    writer: &mut (impl AsyncWrite + Unpin),
    bytes: &mut impl Buf,
) -> io::Result<()> {
    writer.write_all_buf(bytes).await?;
    writer.flush().await
}

/// Makes a server's text short and printable, for an error message.
pub fn quote(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MAX_QUOTED_BYTES)])
        .replace(char::is_control, " ")
}

struct Request {
    /// Owned by the caller, so that the queue neither keeps nor sends an abandoned message.
    message: Weak<Message>,
    reply: Reply,
}

impl Request {
    fn publish(self, session: &mut impl Session, output: &mut BytesMut) {
        if let Some(message) = self.message.upgrade() {
            session.publish(&message, self.reply, output);
        }
    }
}

pub struct Client<P> {
    endpoint: Arc<Endpoint<P>>,
    /// Started by the first message.
    task: Mutex<Option<(mpsc::Sender<Request>, AbortOnDropHandle<()>)>>,
}

impl<P: Protocol> Client<P> {
    pub fn new(settings: Settings, protocol: P) -> Self {
        Self { endpoint: Arc::new(Endpoint { settings, protocol }), task: Mutex::new(None) }
    }

    fn queue(&self) -> mpsc::Sender<Request> {
        let mut task = self.task.lock().unwrap_or_else(PoisonError::into_inner);
        // The queue is closed if the task's runtime has shut down.
        task.take_if(|(queue, _)| queue.is_closed());
        let (queue, _) = task.get_or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(QUEUE_LENGTH);
            (sender, AbortOnDropHandle::new(tokio::spawn(self.endpoint.clone().run(receiver))))
        });
        queue.clone()
    }
}

impl<P: Protocol> Publisher for Client<P> {
    fn publish(&self, message: Message) -> BoxFuture<'_, Result<(), PublishError>> {
        Box::pin(async move {
            let message = Arc::new(message);
            let (reply, outcome) = oneshot::channel();
            // If this fails, it drops `reply`, which is reported below.
            let _ = self.queue().send(Request { message: Arc::downgrade(&message), reply }).await;
            let stopped = |_| Err(PublishError::ConnectionLost("the client stopped".to_owned()));
            outcome.await.unwrap_or_else(stopped)
        })
    }

    fn check(
        &self,
        topic: String,
        key: Option<String>,
    ) -> BoxFuture<'_, Result<String, PublishError>> {
        Box::pin(async move {
            let (transport, session) = self.endpoint.connect_to_any(&mut 0).await?;
            P::look_up(transport, session, topic, key).await.map_err(|error| match error {
                HandshakeError::Transport(error) => PublishError::Unavailable(error.to_string()),
                HandshakeError::Protocol(text) => PublishError::Rejected(text),
            })
        })
    }
}

struct Endpoint<P> {
    settings: Settings,
    protocol: P,
}

impl<P: Protocol> Endpoint<P> {
    async fn run(self: Arc<Self>, mut queue: mpsc::Receiver<Request>) {
        let mut next_server = 0;
        while let Some(first) = queue.recv().await {
            if first.reply.is_closed() {
                continue;
            }
            match self.connect_to_any(&mut next_server).await {
                Ok((transport, mut session)) => {
                    // Messages that are still queued afterwards use the next connection.
                    let reason = transport.serve(&mut session, first, &mut queue).await;
                    for reply in session.into_replies() {
                        let _ = reply.send(Err(PublishError::ConnectionLost(reason.clone())));
                    }
                }
                Err(error) => {
                    let queued = (0..queue.len()).map_while(|_| queue.try_recv().ok());
                    for request in queued.chain([first]) {
                        let _ = request.reply.send(Err(error.clone()));
                    }
                }
            }
        }
    }

    /// Tries each server once, starting after the one that was tried last.
    async fn connect_to_any(
        &self,
        next_server: &mut usize,
    ) -> Result<(Transport, P::Session), PublishError> {
        let Self { settings, protocol } = self;
        let servers = &settings.servers;
        let mut failure = PublishError::Unavailable("no server is configured".to_owned());
        for _ in servers {
            let address = &servers[*next_server];
            *next_server = (*next_server + 1) % servers.len();
            let handshake = |stream| protocol.handshake(settings, address, stream);
            match settings.connect(address, handshake).await {
                Ok(connection) => return Ok(connection),
                // A server's response explains more than another server's absence.
                Err(_) if matches!(failure, PublishError::Handshake(_)) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

/// Scripted peers, for the behavior that a real broker cannot be made to show on demand.
#[cfg(test)]
pub mod test_util {
    use tokio::io::{BufReader, DuplexStream};
    use tokio::task::JoinHandle;

    use super::*;
    use crate::{Connector, Credentials};

    pub type Peer = BufReader<DuplexStream>;

    /// Refuses connections to the host `down`.
    struct TestConnector(mpsc::UnboundedSender<(String, Peer)>);

    impl Connector for TestConnector {
        fn connect<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Stream, BoxError>> {
            Box::pin(async move {
                if address.host == "down" {
                    return Err("refused".into());
                }
                let (client, server) = tokio::io::duplex(4096);
                self.0.send((address.host.clone(), BufReader::new(server))).unwrap();
                Ok(Box::new(client) as Stream)
            })
        }
    }

    pub struct TestClient {
        publisher: Arc<dyn Publisher>,
        pub connections: mpsc::UnboundedReceiver<(String, Peer)>,
    }

    impl TestClient {
        pub fn new(hosts: &[&str], build: impl FnOnce(Settings) -> Box<dyn Publisher>) -> Self {
            let (sender, connections) = mpsc::unbounded_channel();
            let settings = Settings {
                servers: hosts.iter().map(|&host| Address { host: host.into(), port: 1 }).collect(),
                tls: None,
                credentials: Credentials::Password {
                    username: "user".to_owned(),
                    password: "secret".to_owned(),
                    mechanism: Default::default(),
                },
                connector: Arc::new(TestConnector(sender)),
                quota: Arc::default(),
            };
            Self { publisher: build(settings).into(), connections }
        }

        /// Returns `ok` or the error's `Debug` text. Panics instead of waiting forever.
        pub fn publish(&self, message: Message) -> JoinHandle<String> {
            let publisher = self.publisher.clone();
            tokio::spawn(async move {
                let outcome = time::timeout(TICK * 600, publisher.publish(message)).await.unwrap();
                outcome.map_or_else(|error| format!("{error:?}"), |()| "ok".to_owned())
            })
        }

        pub async fn accept(&mut self) -> Peer {
            time::timeout(TICK * 600, self.connections.recv()).await.unwrap().unwrap().1
        }
    }

    pub fn message(topic: &str) -> Message {
        Message {
            id: "id".to_owned(),
            topic: topic.to_owned(),
            key: None,
            content_type: None,
            headers: Vec::new(),
            body: "body".into(),
        }
    }

    /// Asserts the kind of a [`TestClient::publish`] outcome, and a part of its text.
    pub async fn assert_outcome(outcome: JoinHandle<String>, kind: &str, part: &str) {
        let text = outcome.await.unwrap();
        assert!(text.starts_with(kind) && text.contains(part), "expected {kind} {part}: {text}");
    }
}

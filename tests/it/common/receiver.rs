//! A callback receiver for the original protocol. It handles the callbacks on a connection in
//! order, and its responses have no request ID.

use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use boomerang_testkit::report_timing;
use prost::Message;

use super::legacy::{CallbackResponse, ERROR, Envelope, OK, Payload};
use super::raw::frame;
use super::{LATENESS_MAX_MS, TIMEOUT, now_ms};

/// How the receiver handles a callback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiverAction {
    Accept,
    Reject,
    /// Closes the connection without responding.
    Close,
    /// Accepts the callback, then closes the connection.
    AcceptAndClose,
    /// Keeps the connection open and never responds.
    Ignore,
}

/// How connections are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServeMode {
    Concurrent,
    /// Serves the next connection only after the previous one has closed.
    OneAtATime,
}

#[derive(Debug, Clone)]
pub struct Delivery {
    pub task_id: String,
    pub payload: Vec<u8>,
    pub at_ms: u64,
    pub at: Instant,
    /// Zero-based index of the connection that carried the callback.
    pub connection: usize,
}

impl Delivery {
    /// Panics if the callback was early. With `BOOMERANG_TIMING=1`, also panics if it was more than
    /// [`LATENESS_MAX_MS`] late.
    pub fn assert_on_time(&self, due_ms: u64) {
        assert!(self.at_ms >= due_ms, "{} ms early: {self:?}", due_ms - self.at_ms);
        report_timing!(
            self.at_ms - due_ms <= LATENESS_MAX_MS,
            "{} ms late: {self:?}",
            self.at_ms - due_ms
        );
    }
}

/// Chooses the action from a callback's payload and zero-based sequence number.
type Behaviour = Box<dyn Fn(&[u8], usize) -> ReceiverAction + Send + Sync>;

pub struct Receiver {
    addr: SocketAddr,
    deliveries: mpsc::Receiver<Delivery>,
}

impl Receiver {
    pub fn accepting() -> Self {
        Self::start(ServeMode::Concurrent, |_, _| ReceiverAction::Accept)
    }

    /// `behaviour` receives the payload and the zero-based sequence number of each callback.
    pub fn start(
        mode: ServeMode,
        behaviour: impl Fn(&[u8], usize) -> ReceiverAction + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let (sender, deliveries) = mpsc::channel();
        let handler = Arc::new(Handler {
            behaviour: Box::new(behaviour),
            callback_count: AtomicUsize::new(0),
        });
        // The thread runs until the test process exits.
        std::thread::spawn(move || {
            for (connection, stream) in listener.incoming().map_while(Result::ok).enumerate() {
                let handler = handler.clone();
                let sender = sender.clone();
                let serving = std::thread::spawn(move || {
                    handler.serve_connection(stream, connection, &sender)
                });
                if mode == ServeMode::OneAtATime {
                    serving.join().unwrap();
                }
            }
        });
        Self { addr, deliveries }
    }

    pub fn endpoint(&self) -> String {
        self.addr.to_string()
    }

    pub fn next(&self) -> Delivery {
        self.deliveries.recv_timeout(TIMEOUT).expect("timed out waiting for a callback")
    }

    /// Returns the next callback, and asserts that it has this payload.
    pub fn expect_payload(&self, payload: &[u8]) -> Delivery {
        let delivery = self.next();
        let actual = String::from_utf8_lossy(&delivery.payload);
        let expected = String::from_utf8_lossy(payload);
        assert_eq!(actual, expected, "payload of the next callback, {delivery:?}");
        delivery
    }

    pub fn next_within(&self, timeout: Duration) -> Option<Delivery> {
        self.deliveries.recv_timeout(timeout).ok()
    }

    pub fn assert_no_delivery(&self) {
        if let Ok(delivery) = self.deliveries.try_recv() {
            panic!("unexpected callback: {delivery:?}");
        }
    }
}

struct Handler {
    behaviour: Behaviour,
    callback_count: AtomicUsize,
}

impl Handler {
    fn serve_connection(
        &self,
        mut stream: TcpStream,
        connection: usize,
        sender: &mpsc::Sender<Delivery>,
    ) {
        while let Some(body) = read_frame(&mut stream) {
            let at_ms = now_ms();
            let at = Instant::now();
            let Ok(Envelope { payload: Some(Payload::CallbackRequest(request)), .. }) =
                Envelope::decode(&*body)
            else {
                panic!("not a callback: {body:?}");
            };
            let action = (self.behaviour)(
                &request.payload,
                self.callback_count.fetch_add(1, Ordering::SeqCst),
            );
            let _ = sender.send(Delivery {
                task_id: request.task_id,
                payload: request.payload,
                at_ms,
                at,
                connection,
            });
            let response = match action {
                ReceiverAction::Accept | ReceiverAction::AcceptAndClose => {
                    CallbackResponse { status: OK, error_message: String::new() }
                }
                ReceiverAction::Reject => {
                    CallbackResponse { status: ERROR, error_message: "not today".into() }
                }
                ReceiverAction::Close => return,
                ReceiverAction::Ignore => continue,
            };
            let envelope = Envelope {
                session_id: String::new(),
                payload: Some(Payload::CallbackResponse(response)),
            };
            if stream.write_all(&frame(&envelope)).is_err()
                || action == ReceiverAction::AcceptAndClose
            {
                return;
            }
        }
    }
}

fn read_frame(stream: &mut impl std::io::Read) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).ok()?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body).ok()?;
    Some(body)
}

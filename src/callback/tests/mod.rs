//! Against real receivers, over real sockets of loopback.

mod grpc;
mod guard;
pub mod http;
mod queueing;
mod socket;
mod tcp;
mod udp;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use boomerang_client::fake::dead_address;
use boomerang_task::{CallbackOptions, Fence, Policy, Retry};
use boomerang_wire::proto::BoomerangEnvelope;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::guard::Allowed;
pub use crate::test_util::ticket;

/// Longer than anything takes that works.
const PATIENCE: Duration = Duration::from_secs(20);
/// Short enough to be waited for by a test that means to.
const SHORT: Duration = Duration::from_millis(150);

/// The payload of the callback request in an envelope.
fn payload_in(envelope: Bytes) -> Bytes {
    match boomerang_wire::decode_envelope(envelope).unwrap().payload {
        Some(Payload::CallbackRequest(request)) => request.payload,
        other => panic!("not a callback request: {other:?}"),
    }
}

fn enveloped_response(status: i32, text: &str) -> Vec<u8> {
    let payload = Some(Payload::CallbackResponse(CallbackResponse { status, error_message: text.into() }));
    prost::Message::encode_to_vec(&BoomerangEnvelope { payload, ..Default::default() })
}

fn settings() -> CallbackSettings {
    CallbackSettings { answer_timeout: PATIENCE, connect_timeout: PATIENCE, ..CallbackSettings::default() }
}

/// To receivers on this machine.
fn sockets(settings: CallbackSettings) -> Callbacks {
    trusting(settings, Trust::default())
}

fn trusting(settings: CallbackSettings, trust: Trust) -> Callbacks {
    Callbacks::trusting(settings, Guard::new(Allowed::loopback().into(), Arc::new(())), Arc::default(), trust)
}

/// For receivers that never answer only: beside other work, those that do may take as long.
fn impatient() -> CallbackSettings {
    CallbackSettings { answer_timeout: SHORT, ..settings() }
}

fn callback(url: &str) -> Callback {
    Callback::from_url(url).unwrap().unwrap()
}

fn with(url: &str, options: CallbackOptions) -> Callback {
    callback(url).with(options).unwrap()
}

fn delivery(callback: Callback, number: u64) -> Delivery {
    let policy = Policy { callback, retry: Retry::default(), dead_letter: None };
    Delivery {
        task: ticket(number).task,
        client: "orders".parse().unwrap(),
        name: None,
        payload: Bytes::from(format!("payload {number}")),
        headers: None,
        occurrence: 7,
        attempt: 2,
        due_ms: 1_000,
        fence: Fence { term: 3, seq: number },
        policy: Arc::new(policy),
        dead_letter: None,
    }
}

/// One attempt that does not have to wait.
async fn attempt(callbacks: &Callbacks, delivery: Delivery) -> Result<(), Failure> {
    attempt_with(callbacks, ticket(0), delivery).await
}

async fn attempt_with(callbacks: &Callbacks, ticket: Ticket, delivery: Delivery) -> Result<(), Failure> {
    let permit = callbacks.admit(&delivery.policy.callback, ticket).expect("nobody waits");
    match callbacks.deliver(permit, delivery).await {
        Outcome::Acknowledged | Outcome::Answered(_) => Ok(()),
        Outcome::Failed(failure) => Err(failure),
    }
}

async fn once(callbacks: &Callbacks, callback: &Callback) -> Result<(), Failure> {
    attempt(callbacks, delivery(callback.clone(), 1)).await
}

#[track_caller]
fn assert_failed(ended: Result<(), Failure>, class: FailureClass, says: &[&str]) -> Failure {
    let failure = ended.expect_err("it should have failed");
    assert_eq!(failure.class, class, "{failure}");
    for part in says {
        assert!(failure.text.contains(part), "'{part}' is not in: {}", failure.text);
    }
    failure
}

/// Accepts and never says a word.
async fn silent() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut kept = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            kept.push(stream);
        }
    });
    address
}

/// What the waiters were told.
#[derive(Debug)]
enum Reported {
    Go(Vec<(Ticket, Permit)>),
    Down(Vec<Ticket>, Failure),
    Again(Vec<Ticket>),
}

struct Channel(mpsc::UnboundedSender<Reported>);

impl Waiters for Channel {
    fn go(&self, admitted: Vec<(Ticket, Permit)>) {
        let _ = self.0.send(Reported::Go(admitted));
    }

    fn down(&self, tickets: Vec<Ticket>, failure: &Failure, _: &DestinationName) {
        let _ = self.0.send(Reported::Down(tickets, failure.clone()));
    }

    fn again(&self, tickets: Vec<Ticket>) {
        let _ = self.0.send(Reported::Again(tickets));
    }
}

fn listen(callbacks: &Callbacks) -> mpsc::UnboundedReceiver<Reported> {
    let (out, told) = mpsc::unbounded_channel();
    callbacks.set_waiters(Arc::new(Channel(out)));
    told
}

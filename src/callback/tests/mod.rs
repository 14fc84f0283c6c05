//! Tests against real receivers on loopback sockets.

mod grpc;
mod guard;
pub mod http;
mod lateness;
mod pool;
mod queueing;
mod ramp;
mod relay;
mod socket;
mod tcp;
mod tester;
mod udp;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use boomerang_base::budget::Budgets;
use boomerang_client::fake::dead_address;
use boomerang_core::{CallbackOptions, DeliveryId, Fence, Policy, Retry};
use boomerang_wire::proto::BoomerangEnvelope;
use boomerang_wire::proto::boomerang_envelope::Payload;
use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::guard::AllowedNetwork;
pub use crate::test_util::waiting_attempt;

/// Long enough that only a hung operation reaches it.
const TIMEOUT: Duration = Duration::from_secs(20);
/// For tests that expect a timeout.
const SHORT_TIMEOUT: Duration = Duration::from_millis(150);

/// Extracts the payload of the callback request in an envelope.
fn payload_in(envelope: Bytes) -> Bytes {
    match boomerang_wire::decode_envelope(envelope).unwrap().payload {
        Some(Payload::CallbackRequest(request)) => request.payload,
        other => panic!("not a callback request: {other:?}"),
    }
}

fn enveloped_response(status: i32, text: &str) -> Vec<u8> {
    let payload =
        Some(Payload::CallbackResponse(CallbackResponse { status, error_message: text.into() }));
    prost::Message::encode_to_vec(&BoomerangEnvelope { payload, ..Default::default() })
}

fn settings() -> CallbackSettings {
    CallbackSettings {
        response_timeout: TIMEOUT,
        connect_timeout: TIMEOUT,
        ..CallbackSettings::default()
    }
}

/// Creates a `Callbacks` that may reach loopback addresses.
fn loopback_callbacks(settings: CallbackSettings) -> Callbacks {
    callbacks_with_trust(settings, TrustStore::default())
}

fn callbacks_with_trust(settings: CallbackSettings, trust: TrustStore) -> Callbacks {
    Callbacks::with_trust(
        settings,
        AddressGuard::new(AllowedNetwork::loopback().into(), Arc::new(())),
        Arc::default(),
        // With this much memory, only the settings limit the number of attempts and sockets.
        &Budgets::new(128 << 30),
        None,
        trust,
    )
}

/// Use only with receivers that never respond. On a loaded machine, a working receiver could also
/// exceed this timeout.
fn short_timeout_settings() -> CallbackSettings {
    CallbackSettings { response_timeout: SHORT_TIMEOUT, ..settings() }
}

fn callback(url: &str) -> Callback {
    Callback::from_url(url).unwrap().unwrap()
}

fn callback_with(url: &str, options: CallbackOptions) -> Callback {
    callback(url).with_options(options).unwrap()
}

pub(crate) fn delivery(callback: Callback, number: u64) -> Delivery {
    let policy = Policy { callback, retry: Retry::default(), dead_letter: None };
    Delivery {
        id: DeliveryId { task: waiting_attempt(number).task, occurrence: 7, version: 1 },
        task: waiting_attempt(number).task,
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

/// Makes one attempt, which must be admitted immediately.
async fn attempt(callbacks: &Callbacks, delivery: Delivery) -> Result<(), Failure> {
    attempt_as(callbacks, waiting_attempt(0), delivery).await
}

async fn attempt_as(
    callbacks: &Callbacks,
    waiter: WaitingAttempt,
    delivery: Delivery,
) -> Result<(), Failure> {
    let permit = callbacks
        .admit(&delivery.policy.callback, waiter)
        .expect("the attempt should be admitted immediately");
    match callbacks.deliver(permit, delivery).await {
        Outcome::Failed(failure) => Err(failure),
        _ => Ok(()),
    }
}

/// An attempt from a different namespace and client than [`waiting_attempt`].
fn other_namespace_attempt() -> WaitingAttempt {
    WaitingAttempt { namespace: NamespaceId(1), client: ClientNumber(2), ..waiting_attempt(0) }
}

async fn deliver_once(callbacks: &Callbacks, callback: &Callback) -> Result<(), Failure> {
    attempt(callbacks, delivery(callback.clone(), 1)).await
}

#[track_caller]
fn assert_failed(
    result: Result<(), Failure>,
    class: FailureClass,
    expected_parts: &[&str],
) -> Failure {
    let failure = result.expect_err("the attempt should have failed");
    assert_eq!(failure.class, class, "{failure}");
    for part in expected_parts {
        assert!(
            failure.text.contains(part),
            "the failure should contain '{part}': {}",
            failure.text
        );
    }
    failure
}

/// Starts a server that accepts connections and never responds.
async fn silent_server() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.push(stream);
        }
    });
    address
}

/// A call received by the admission listener.
#[derive(Debug)]
enum Notification {
    Admitted(Vec<(WaitingAttempt, Permit)>),
    OriginDown(Vec<WaitingAttempt>, Failure),
}

struct ChannelListener(mpsc::UnboundedSender<Notification>);

impl AdmissionListener for ChannelListener {
    fn on_admitted(&self, admitted: Vec<(WaitingAttempt, Permit)>) {
        let _ = self.0.send(Notification::Admitted(admitted));
    }

    fn on_origin_down(&self, attempts: Vec<WaitingAttempt>, failure: &Failure, _: &OriginName) {
        let _ = self.0.send(Notification::OriginDown(attempts, failure.clone()));
    }
}

fn listen(callbacks: &Callbacks) -> mpsc::UnboundedReceiver<Notification> {
    let (sender, notifications) = mpsc::unbounded_channel();
    callbacks.set_listener(Arc::new(ChannelListener(sender)));
    notifications
}

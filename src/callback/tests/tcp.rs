use std::sync::atomic::{AtomicUsize, Ordering};

use boomerang_wire::proto::BoomerangEnvelope;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::{FRAME_BYTES_MAX, decode_envelope, encode_frame, frame_codec};
use bytes::BytesMut;
use futures::StreamExt;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_util::codec::Framed;

use super::*;

type Frames = Framed<TcpStream, tokio_util::codec::LengthDelimitedCodec>;

/// How the test receiver handles a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ReceiverAction {
    Respond(Status, &'static str),
    /// Responds without echoing the request ID, like a receiver written for the original Boomerang
    /// server.
    RespondWithoutId,
    SendWrongMessage,
    SendTooManyElements,
    SendGarbage,
    SendOversizedFrame,
    Disconnect,
    Ignore,
}

/// Starts a receiver. For each request, `action` is called with the zero-based connection index.
pub(super) async fn receiver(
    action: impl Fn(usize) -> ReceiverAction + Send + Sync + 'static,
) -> Callback {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let action = Arc::new(action);
    let connections = AtomicUsize::new(0);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let action = action.clone();
            let connection = connections.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                let mut frames = Framed::new(stream, frame_codec(FRAME_BYTES_MAX));
                while let Some(Ok(frame)) = frames.next().await {
                    let request = decode_envelope(frame.freeze()).unwrap();
                    assert!(matches!(request.payload, Some(Payload::CallbackRequest(_))));
                    if !respond(&mut frames, request.request_id, action(connection)).await {
                        return;
                    }
                }
            });
        }
    });
    callback(&format!("tcp://{address}"))
}

/// Performs `action`. Returns whether the connection should stay open.
async fn respond(frames: &mut Frames, request_id: u64, action: ReceiverAction) -> bool {
    let response = |status: Status, text: &str| {
        Payload::CallbackResponse(CallbackResponse {
            status: status.into(),
            error_message: text.into(),
        })
    };
    let (request_id, payload) = match action {
        ReceiverAction::Respond(status, text) => (request_id, response(status, text)),
        ReceiverAction::RespondWithoutId => (0, response(Status::Ok, "")),
        ReceiverAction::SendWrongMessage => {
            (request_id, Payload::GetTaskRequest(Default::default()))
        }
        ReceiverAction::SendTooManyElements => {
            let batch = boomerang_wire::proto::CreateTasksRequest {
                tasks: vec![Default::default(); 10_000],
                origin: None,
            };
            (request_id, Payload::CreateTasksRequest(batch))
        }
        ReceiverAction::SendGarbage => {
            return frames.get_mut().write_all(&[0, 0, 0, 1, 0xff]).await.is_ok();
        }
        ReceiverAction::SendOversizedFrame => {
            return frames.get_mut().write_all(&[0xff; 64]).await.is_ok();
        }
        ReceiverAction::Disconnect => return false,
        ReceiverAction::Ignore => return true,
    };
    let mut buffer = BytesMut::new();
    encode_frame(
        &BoomerangEnvelope {
            unique_id: None,
            session_id: String::new(),
            payload: Some(payload),
            request_id,
        },
        &mut buffer,
    );
    frames.get_mut().write_all(&buffer).await.is_ok()
}

/// The mutexes panic if they are locked in an inconsistent order, so this test finds a possible
/// deadlock without having to provoke the race.
#[tokio::test]
async fn closing_idle_connections_cannot_deadlock_with_first_response() {
    let callbacks = loopback_callbacks(settings());
    let target = receiver(|_| ReceiverAction::Respond(Status::Ok, "")).await;
    deliver_once(&callbacks, &target).await.unwrap();
    callbacks.inner.close_idle(&BTreeSet::from([NamespaceId::DEFAULT]));
    deliver_once(&callbacks, &target).await.unwrap();
}

#[tokio::test]
async fn responses_and_errors_are_classified() {
    let callbacks = loopback_callbacks(settings());
    let short_timeout_callbacks = loopback_callbacks(short_timeout_settings());
    let endpoint_of = |callback: &Callback| callback.endpoint.to_string();
    for action in [ReceiverAction::Respond(Status::Ok, ""), ReceiverAction::RespondWithoutId] {
        let target = receiver(move |_| action).await;
        deliver_once(&callbacks, &target).await.unwrap();
        deliver_once(&callbacks, &target).await.unwrap();
        let localhost_endpoint = endpoint_of(&target).replace("127.0.0.1", "localhost");
        deliver_once(&callbacks, &callback(&format!("tcp://{localhost_endpoint}"))).await.unwrap();
    }
    for (action, class, expected) in [
        (
            ReceiverAction::Respond(Status::Error, "no stock"),
            FailureClass::BadStatus,
            "the receiver returned ERROR: no stock",
        ),
        (
            ReceiverAction::SendWrongMessage,
            FailureClass::BadResponse,
            "a message that is not a callback response",
        ),
        (
            ReceiverAction::SendTooManyElements,
            FailureClass::BadResponse,
            "too many list or map elements",
        ),
        (ReceiverAction::SendGarbage, FailureClass::BadResponse, "not an envelope"),
        (ReceiverAction::SendOversizedFrame, FailureClass::BadResponse, "not a valid frame"),
        (ReceiverAction::Disconnect, FailureClass::Broken, "closed before the response"),
        (ReceiverAction::Ignore, FailureClass::Timeout, "no response within 150 ms"),
    ] {
        let target = receiver(move |_| action).await;
        let callbacks =
            if class == FailureClass::Timeout { &short_timeout_callbacks } else { &callbacks };
        assert_failed(
            deliver_once(callbacks, &target).await,
            class,
            &[&endpoint_of(&target), expected],
        );
    }
    let target = callback(&format!("tcp://{}", dead_address()));
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::Refused,
        &[&endpoint_of(&target), "cannot connect", "refused"],
    );
    let target = callback("tcp://no-such-host.invalid:9");
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::Unreachable,
        &["'no-such-host.invalid' cannot be resolved"],
    );
    let options = CallbackOptions { timeout_ms: Some(20), ..CallbackOptions::default() };
    let target = callback_with(&format!("tcp://{}", silent_server().await), options);
    assert_failed(
        deliver_once(&callbacks, &target).await,
        FailureClass::Timeout,
        &["no response within 20 ms"],
    );
}

#[tokio::test]
async fn silent_pipelined_connection_is_retired() {
    let callbacks = loopback_callbacks(settings());
    let request_count = Arc::new(AtomicUsize::new(0));
    let target = receiver({
        let request_count = request_count.clone();
        move |connection| match (connection, request_count.fetch_add(1, Ordering::Relaxed)) {
            // The first connection responds once, which enables pipelining, and then goes silent.
            (0, 1..) => ReceiverAction::Ignore,
            _ => ReceiverAction::Respond(Status::Ok, ""),
        }
    })
    .await;
    deliver_once(&callbacks, &target).await.unwrap();
    // Just over the second of silence after which a connection is retired.
    let short_timeout = CallbackOptions { timeout_ms: Some(1_100), ..CallbackOptions::default() };
    assert_failed(
        deliver_once(&callbacks, &target.clone().with_options(short_timeout).unwrap()).await,
        FailureClass::Timeout,
        &[],
    );
    deliver_once(&callbacks, &target).await.unwrap();
    assert_eq!(request_count.load(Ordering::Relaxed), 3);
}

#[tokio::test]
async fn pipelined_connection_does_not_keep_unread_requests() {
    let callbacks = loopback_callbacks(settings());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = callback(&format!("tcp://{}", listener.local_addr().unwrap()));
    let respond_once = async {
        let mut frames = Framed::new(listener.accept().await.unwrap().0, frame_codec(1 << 26));
        let request = decode_envelope(frames.next().await.unwrap().unwrap().freeze()).unwrap();
        respond(&mut frames, request.request_id, ReceiverAction::Respond(Status::Ok, "")).await;
        frames
    };
    let (result, mut frames) = tokio::join!(deliver_once(&callbacks, &target), respond_once);
    result.unwrap();
    // The payload is larger than the kernel's buffers.
    let options = CallbackOptions { timeout_ms: Some(50), ..CallbackOptions::default() };
    let mut large = delivery(target.with_options(options).unwrap(), 2);
    large.payload = vec![0_u8; 1 << 25].into();
    assert_failed(attempt(&callbacks, large).await, FailureClass::Timeout, &[]);
    let received = frames.next().await;
    assert!(!matches!(received, Some(Ok(_))), "the rest of the frame should have been dropped");
}

#[tokio::test]
async fn hanging_request_does_not_use_connections_of_other_namespace() {
    let callbacks = loopback_callbacks(CallbackSettings { connections_max: 1, ..settings() });
    let (sender, mut requests) = mpsc::unbounded_channel();
    let target = receiver(move |connection| {
        let _ = sender.send(());
        if connection == 0 { ReceiverAction::Ignore } else { ReceiverAction::RespondWithoutId }
    })
    .await;
    let other = async {
        requests.recv().await.unwrap();
        attempt_as(&callbacks, other_namespace_attempt(), delivery(target.clone(), 2)).await
    };
    tokio::select! {
        result = deliver_once(&callbacks, &target) => panic!("the request must hang: {result:?}"),
        result = other => result.unwrap(),
    }
}

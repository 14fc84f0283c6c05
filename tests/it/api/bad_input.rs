//! Invalid and abusive client input. The client must get a clear error or be disconnected, other
//! clients must be unaffected, and no accepted task may be lost.
//!
//! Request and response checks are table-driven: each case has a name, a message, and the expected
//! status and text, in which `...` matches anything. `legacy` and `call_as_original` use the
//! original Boomerang protocol. The other tests cover connection behavior: clients that do not
//! read, disconnect mid-frame, or open many connections.

use std::io::Write;
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::common::cases::{
    Observed, call, call_as_original, case, check, registered, send_bytes,
    send_bytes_expecting_close, send_non_request,
};
use crate::common::legacy::{
    self, CallbackConfig, Client, ClientRegistrationRequest, DlqPolicy, INVALID_REQUEST, OK,
    RetryPolicy, SESSION_EXPIRED, TCP, UNAUTHORIZED, password_of,
};
use crate::common::malformed::send_malformed;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::raw::{NoFrame, RawConnection, frame};
use crate::common::receiver::Receiver;
use crate::common::{self, eventually, now_ms};
use boomerang_testkit::{report_timing, seed};
use boomerang_wire::proto::{self, BoomerangEnvelope, Status, boomerang_envelope::Payload};
use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const MIB: usize = 1024 * 1024;

/// A node with a well-behaved client that has pending tasks.
struct Fixture {
    node: NodeProcess,
    client: Client,
    receiver: Receiver,
    /// A task that is registered before any bad input is sent, and must remain unchanged.
    early_task_id: String,
    early_task_due_ms: u64,
}

impl Fixture {
    fn new(flags: &[&str]) -> Self {
        let receiver = Receiver::accepting();
        let node = NodeProcess::start(flags);
        node.admin().add_client("orders", &receiver.endpoint(), None);
        let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
        let (early_task_id, early_task_due_ms) = client.register_once(b"early", HOUR_MS);
        // This task becomes due while the test sends bad input.
        client.register_once(b"meanwhile", 300);
        Self { node, client, receiver, early_task_id, early_task_due_ms }
    }

    fn connect_raw(&self) -> RawConnection {
        RawConnection::connect(self.node.started.tcp)
    }

    /// Checks that no accepted task was lost and that both an existing and a new connection work.
    fn assert_healthy(self) {
        self.assert_healthy_with_deliveries(&[]);
    }

    /// Like `assert_healthy`, but also expects deliveries of the payloads in `extra_payloads`.
    fn assert_healthy_with_deliveries(mut self, extra_payloads: &[&[u8]]) {
        let (id, due_ms) = self.client.register_once(b"old connection", 0);
        let mut new_client = Client::login(self.node.started.tcp, "orders", &password_of("orders"));
        new_client.register_once(b"new connection", 0);
        let mut missing = vec![b"meanwhile".as_slice(), b"old connection", b"new connection"];
        missing.extend(extra_payloads);
        while !missing.is_empty() {
            let delivery = self.receiver.next();
            let index = missing.iter().position(|payload| *payload == delivery.payload);
            missing
                .swap_remove(index.unwrap_or_else(|| panic!("unexpected callback: {delivery:?}")));
            if delivery.payload == b"old connection" {
                assert_eq!(
                    delivery.task_id, id,
                    "the callback must carry the registered task's ID"
                );
                delivery.assert_on_time(due_ms);
            }
        }
        let early_task =
            new_client.get(&self.early_task_id).task.expect("the early task must still exist");
        let payload = early_task.payload.as_slice();
        let due_ms = early_task.expiration_ms;
        assert_eq!(
            (payload, due_ms),
            (b"early".as_slice(), self.early_task_due_ms),
            "the early task must be unchanged"
        );
        assert_eq!(self.node.exit_code(), None, "the node must still be running");
        assert!(
            !self.node.log().contains("panicked"),
            "a node thread panicked: {}",
            self.node.log()
        );
    }

    /// Logs in as the administrator with the current protocol version and returns the session ID.
    fn admin_session(&self, raw: &mut RawConnection) -> String {
        self.login(raw, admin_handshake()).session_id
    }

    fn login(
        &self,
        raw: &mut RawConnection,
        handshake: proto::AuthHandshake,
    ) -> proto::AuthResponse {
        match raw.call("", Payload::AuthHandshake(handshake)) {
            Payload::AuthResponse(response) if response.status() == Status::Ok => response,
            other => panic!("expected a session: {other:?}"),
        }
    }
}

/// The administrator's handshake, with the current protocol version.
fn admin_handshake() -> proto::AuthHandshake {
    proto::AuthHandshake {
        client_id: "admin".into(),
        password: ADMIN_PASSWORD.into(),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    }
}

fn refresh() -> Payload {
    Payload::SessionRefresh(proto::SessionRefreshRequest {})
}

fn get(task_id: &str) -> legacy::Payload {
    legacy::Payload::GetTaskRequest(legacy::GetTaskRequest { task_id: task_id.to_owned() })
}

fn cancel(task_id: &str) -> legacy::Payload {
    legacy::Payload::CancellationRequest(legacy::CancellationRequest {
        task_id: task_id.to_owned(),
    })
}

fn register(payload: &[u8], delay_ms: u64, repeat_interval_ms: u64) -> legacy::Payload {
    legacy::Payload::RegistrationRequest(legacy::Task {
        payload: payload.to_vec(),
        delay_ms,
        repeat_interval_ms,
    })
}

fn list(request: legacy::ListTasksRequest) -> legacy::Payload {
    legacy::Payload::ListTasksRequest(request)
}

fn remove_client(client_id: &str) -> legacy::Payload {
    legacy::Payload::ClientDeregistration(legacy::ClientDeregistrationRequest {
        client_id: client_id.to_owned(),
    })
}

/// Checks that error messages do not echo long input.
fn assert_short(texts: &[String]) {
    for text in texts {
        assert!(text.len() < 300, "error message of {} bytes is too long: {text}", text.len());
    }
}

#[test]
fn truncated_frame_is_harmless() {
    let fixture = Fixture::new(&[]);
    let full_frame = fixture.client.frame(register(b"half", 0, 0));
    // Cut within the 4-byte length prefix, right after it, and within the body.
    for cut in [1, 3, 4, 5, full_frame.len() - 1] {
        let mut raw = fixture.connect_raw();
        raw.send_bytes(&full_frame[..cut]);
        raw.finish();
        raw.assert_closed();
        // Disconnect abruptly.
        let mut raw = fixture.connect_raw();
        raw.send_bytes(&full_frame[..cut]);
        drop(raw);
    }
    // A frame sent in two writes is reassembled.
    let mut slow = fixture.connect_raw();
    slow.send_bytes(&full_frame[..7]);
    slow.send_bytes(&full_frame[7..]);
    let response = slow.read_response();
    let is_accepted = matches!(&response, Payload::RegistrationResponse(response) if response.status() == Status::Ok);
    assert!(is_accepted, "a frame sent in two parts must be accepted: {response:?}");
    fixture.assert_healthy_with_deliveries(&[b"half"]);
}

#[test]
fn oversized_frame_gets_error_and_closes_connection() {
    let fixture = Fixture::new(&[]);
    let frame_of = |length: u32| {
        let mut bytes = length.to_be_bytes().to_vec();
        // A normal client sends the body before it reads the response.
        bytes.resize(4 + (length as usize).min(3 * MIB), b'x');
        bytes
    };
    let limit_error = "the frame is larger than 1048576 bytes; the connection is closed";
    check(
        [
            case(
                "one byte above the limit",
                frame_of(1024 * 1024 + 1),
                INVALID_REQUEST,
                limit_error,
            ),
            case("the maximum frame length", frame_of(u32::MAX), INVALID_REQUEST, limit_error),
            case(
                "another protocol",
                b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(),
                INVALID_REQUEST,
                limit_error,
            ),
        ],
        |bytes| send_bytes_expecting_close(&mut fixture.connect_raw(), &bytes),
    );
    // A request sent before the oversized frame still gets its response first.
    let mut raw = fixture.connect_raw();
    raw.send_bytes(&fixture.client.frame(get(&fixture.early_task_id)));
    raw.send_bytes(&[0xff; 4]);
    let first = raw.read_response();
    assert!(
        matches!(first, Payload::GetTaskResponse(_)),
        "expected the response to the earlier request: {first:?}"
    );
    check([case("a frame that follows a request", [], INVALID_REQUEST, limit_error)], |no_bytes| {
        send_bytes_expecting_close(&mut raw, &no_bytes)
    });
    fixture.assert_healthy();
}

#[test]
fn frame_limit_is_configurable() {
    let mut fixture = Fixture::new(&["--frame-max", "8192"]);
    let limit_error = "the frame is larger than 8192 bytes; the connection is closed";
    check(
        [case("a frame above the limit", 8193u32.to_be_bytes(), INVALID_REQUEST, limit_error)],
        |bytes| send_bytes_expecting_close(&mut fixture.connect_raw(), &bytes),
    );
    check(
        [
            case("a payload of half the frame limit", register(&[b'x'; 4096], HOUR_MS, 0), OK, ""),
            case(
                "a payload one byte larger",
                register(&[b'x'; 4097], HOUR_MS, 0),
                INVALID_REQUEST,
                "payload: ...4096...",
            ),
        ],
        |request| call_as_original(&mut fixture.client, &request),
    );
    fixture.assert_healthy();
}

#[test]
fn flood_of_elements_is_rejected_before_decoding() {
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let session = fixture.admin_session(&mut raw);
    let batch =
        proto::CreateTasksRequest { tasks: vec![proto::Task::default(); 10_000], origin: None };
    check(
        [
            case(
                "a flood",
                Payload::CreateTasksRequest(batch),
                Status::InvalidRequest,
                "too many list or map elements...",
            ),
            case("the next request", refresh(), Status::Ok, ""),
        ],
        |request| call(&mut raw, &session, request),
    );
    fixture.assert_healthy();
}

#[test]
fn malformed_frames_are_rejected_without_closing_connection() {
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let frame_of = |body: &[u8]| [&[0, 0, 0, u8::try_from(body.len()).unwrap()], body].concat();
    check(
        [
            case(
                "garbage",
                frame_of(&[0xff; 8]),
                INVALID_REQUEST,
                "the frame does not hold a BoomerangEnvelope: ...",
            ),
            case("an empty frame", frame_of(&[]), INVALID_REQUEST, "the envelope holds no request"),
            case(
                "an envelope with an empty session",
                frame_of(&[0x0a, 0]),
                INVALID_REQUEST,
                "the envelope holds no request",
            ),
            case(
                "an unknown field",
                frame_of(&[0xf8, 0x7f, 1]),
                INVALID_REQUEST,
                "the envelope holds no request",
            ),
        ],
        |bytes| send_bytes(&mut raw, &bytes),
    );
    let session = fixture.admin_session(&mut raw);
    check([case("a valid request", refresh(), Status::Ok, "")], |request| {
        call(&mut raw, &session, request)
    });
    fixture.assert_healthy();
}

#[test]
fn responses_and_callbacks_are_rejected_as_requests() {
    const RESPONSE_ERROR: &str = "the envelope holds a response where a request was expected";
    const CALLBACK_ERROR: &str = "a callback is sent by the server, to the receiver's own address";
    let rejected = |name, payload, text| case(name, payload, Status::InvalidRequest, text);
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let session = fixture.admin_session(&mut raw);
    check(
        [
            rejected("authentication", Payload::AuthResponse(Default::default()), RESPONSE_ERROR),
            rejected(
                "registration",
                Payload::RegistrationResponse(Default::default()),
                RESPONSE_ERROR,
            ),
            rejected(
                "cancellation",
                Payload::CancellationResponse(Default::default()),
                RESPONSE_ERROR,
            ),
            rejected(
                "session",
                Payload::SessionRefreshResponse(Default::default()),
                RESPONSE_ERROR,
            ),
            rejected(
                "new client",
                Payload::ClientRegistrationResponse(Default::default()),
                RESPONSE_ERROR,
            ),
            rejected(
                "client removed",
                Payload::ClientDeregistrationResponse(Default::default()),
                RESPONSE_ERROR,
            ),
            rejected("callback", Payload::CallbackRequest(Default::default()), CALLBACK_ERROR),
            rejected(
                "callback response",
                Payload::CallbackResponse(Default::default()),
                CALLBACK_ERROR,
            ),
            rejected(
                "list of tasks",
                Payload::ListTasksResponse(Default::default()),
                RESPONSE_ERROR,
            ),
            rejected("task", Payload::GetTaskResponse(Default::default()), RESPONSE_ERROR),
            rejected("error", Payload::ErrorResponse(Default::default()), RESPONSE_ERROR),
            rejected("new key", Payload::CreateApiKeyResponse(Default::default()), RESPONSE_ERROR),
            rejected(
                "key revoked",
                Payload::RevokeApiKeyResponse(Default::default()),
                RESPONSE_ERROR,
            ),
        ],
        |payload| send_non_request(&mut raw, &session, payload),
    );
    fixture.assert_healthy();
}

#[test]
fn unknown_or_expired_session_is_rejected() {
    let mut fixture = Fixture::new(&["--session-timeout", "3s"]);
    let task_id = fixture.early_task_id.clone();
    let requests = || {
        [
            ("get", get(&task_id)),
            ("register", register(b"x", 0, 0)),
            ("cancel", cancel(&task_id)),
            ("list", list(legacy::ListTasksRequest::default())),
            ("remove a client", remove_client("orders")),
            (
                "put a client",
                legacy::Payload::ClientRegistration(ClientRegistrationRequest::default()),
            ),
        ]
    };
    let refresh = || legacy::Payload::SessionRefresh(legacy::SessionRefreshRequest {});
    for (session_id, status, text) in [
        ("", UNAUTHORIZED, "session_id: is empty; authenticate first"),
        (
            "0123456789abcdef0123456789abcdef",
            SESSION_EXPIRED,
            "session is unknown: ...; authenticate again",
        ),
    ] {
        let in_session = |request| format!("{request} in session '{session_id}'");
        let cases = requests().map(|(name, request)| case(in_session(name), request, status, text));
        let refresh_case = case(in_session("refresh"), refresh(), status, "");
        fixture.client.session_id = session_id.to_owned();
        check(cases.into_iter().chain([refresh_case]), |request| {
            call_as_original(&mut fixture.client, &request)
        });
    }
    let response = fixture.client.authenticate("orders", &password_of("orders"));
    fixture.client.session_id = response.session_id;
    let (expired, at_ms) = eventually("the session expires", || {
        let response = fixture.client.get(&task_id);
        (response.status != OK).then_some((response, now_ms()))
    });
    assert!(
        at_ms >= response.expires_at_ms,
        "the session expired {} ms early: {expired:?}",
        response.expires_at_ms - at_ms
    );
    check(
        [
            case("get in an expired session", get(&task_id), SESSION_EXPIRED, "...expired..."),
            case("refresh of an expired session", refresh(), SESSION_EXPIRED, ""),
        ],
        |request| call_as_original(&mut fixture.client, &request),
    );
    // The same connection can open a new session.
    fixture.receiver.expect_payload(b"meanwhile");
    fixture.client.session_id =
        fixture.client.authenticate("orders", &password_of("orders")).session_id;
    check([case("get in a new session", get(&task_id), OK, "")], |request| {
        call_as_original(&mut fixture.client, &request)
    });
    assert!(
        fixture.client.get(&task_id).task.is_some(),
        "a task must outlive the session that registered it"
    );
}

#[test]
fn task_ids_are_checked() {
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let session = fixture.admin_session(&mut raw);
    let long = "x".repeat(100_000);
    let ids = [
        ("empty", "", Status::InvalidRequest, "task_id: is empty..."),
        ("a word", "nonsense", Status::InvalidRequest, "task_id: ...is not a UUID..."),
        (
            "a UUIDv1",
            "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
            Status::InvalidRequest,
            "task_id: ...not a UUIDv7...",
        ),
        (
            "zeros",
            "00000000-0000-0000-0000-000000000000",
            Status::InvalidRequest,
            "task_id: ...not a UUIDv7...",
        ),
        (
            "terminal control characters",
            "\u{0}\u{1b}[31m\u{202e}",
            Status::InvalidRequest,
            "task_id: ...is not a UUID...",
        ),
        ("very long", &long, Status::InvalidRequest, "task_id: ...is not a UUID..."),
        (
            "an unknown task",
            "01890000-0000-7001-8000-000000000000",
            Status::NotFound,
            "task ... not found: ...",
        ),
        (
            "an unknown task in another shard",
            "01890000-0000-7fff-8000-000000000000",
            Status::NotFound,
            "task ... not found: ...",
        ),
        ("an empty schedule name", "@", Status::InvalidRequest, "task_id: ...name of a schedule"),
        ("an unknown schedule", "@nightly", Status::NotFound, "schedule 'nightly' not found: ..."),
    ];
    let get = |task_id: &str| {
        Payload::GetTaskRequest(proto::GetTaskRequest {
            task_id: task_id.to_owned(),
            ..Default::default()
        })
    };
    let cancel = |task_id: &str| {
        Payload::CancellationRequest(proto::CancellationRequest { task_id: task_id.to_owned() })
    };
    let get_cases = ids.map(|(name, id, status, text)| case(name, get(id), status, text));
    let get_results = check(get_cases, |request| call(&mut raw, &session, request));
    let cancel_cases = ids.map(|(name, id, status, text)| case(name, cancel(id), status, text));
    let cancel_results = check(cancel_cases, |request| call(&mut raw, &session, request));
    assert_eq!(
        get_results, cancel_results,
        "get and cancel must return the same error for an invalid ID"
    );
    assert_short(&get_results);
    drop(raw);
    fixture.assert_healthy();
}

#[test]
fn time_and_size_errors_state_the_limit() {
    let mut fixture = Fixture::new(&["--delay-max", "30d", "--payload-max", "1000"]);
    let limit_ms = 30 * DAY_MS;
    check(
        [
            case(
                "delay",
                register(b"x", limit_ms + 1, 0),
                INVALID_REQUEST,
                "delay_ms...30 days...",
            ),
            case(
                "longest delay",
                register(b"x", u64::MAX, 0),
                INVALID_REQUEST,
                "delay_ms...30 days...",
            ),
            case(
                "interval",
                register(b"x", 0, limit_ms + 1),
                INVALID_REQUEST,
                "repeat_interval_ms...30 days...",
            ),
            case(
                "longest interval",
                register(b"x", 0, u64::MAX),
                INVALID_REQUEST,
                "repeat_interval_ms...30 days...",
            ),
            case(
                "payload",
                register(&[0; 1001], HOUR_MS, 0),
                INVALID_REQUEST,
                "payload: ...1001...1000...",
            ),
            case("both times at their limits", register(b"x", limit_ms, limit_ms), OK, ""),
            case("payload at its limit", register(&[0; 1000], HOUR_MS, 0), OK, ""),
            case("no payload", register(&[], HOUR_MS, 0), OK, ""),
        ],
        |request| call_as_original(&mut fixture.client, &request),
    );
    let mut raw = fixture.connect_raw();
    let due_ms = now_ms() + HOUR_MS;
    let task = |due_ms, delay_ms| proto::Task { due_ms, delay_ms, ..Default::default() };
    let request = |due_ms, delay_ms| Payload::RegistrationRequest(task(due_ms, delay_ms));
    check(
        [
            case(
                "both due time and delay",
                request(due_ms, 5),
                Status::InvalidRequest,
                "due_ms...with a delay",
            ),
            case(
                "due time above the limit",
                request(due_ms + 31 * DAY_MS, 0),
                Status::InvalidRequest,
                "due_ms...30 days...",
            ),
            case("due time within the limit", request(due_ms, 0), Status::Ok, ""),
        ],
        |request| call(&mut raw, &fixture.client.session_id, request),
    );
    let response = raw.call(&fixture.client.session_id, request(due_ms, 0));
    let Payload::RegistrationResponse(registration) = response else {
        panic!("expected a registration response: {response:?}")
    };
    assert_eq!(
        registration.scheduled_time_ms, due_ms,
        "an absolute due time must be used unchanged: {registration:?}"
    );
    drop(raw);
    fixture.assert_healthy();
}

#[test]
fn client_settings_are_validated() {
    let fixture = Fixture::new(&[]);
    let mut admin = fixture.node.admin();
    let callback =
        |protocol, endpoint: &str| Some(CallbackConfig { protocol, endpoint: endpoint.into() });
    let valid = ClientRegistrationRequest {
        client_id: "new".into(),
        password: "pw".into(),
        callback: callback(TCP, "h:1"),
        ..Default::default()
    };
    let named = |client_id: &str| ClientRegistrationRequest {
        client_id: client_id.into(),
        ..valid.clone()
    };
    let with_password =
        |password: &str| ClientRegistrationRequest { password: password.into(), ..valid.clone() };
    let with_callback = |protocol, endpoint: &str| ClientRegistrationRequest {
        callback: callback(protocol, endpoint),
        ..valid.clone()
    };
    let retry =
        || RetryPolicy { max_attempts: 3, strategy: 0, interval_ms: 10, max_interval_ms: 0 };
    let with_retry = |retry| ClientRegistrationRequest { retry: Some(retry), ..valid.clone() };
    let with_dlq = |destination| ClientRegistrationRequest {
        dlq: Some(DlqPolicy { destination }),
        ..valid.clone()
    };
    let rejected = |name, request, text| case(name, request, INVALID_REQUEST, text);
    let host = "x".repeat(3_000);
    let name = "x".repeat(129);
    let password = "x".repeat(1_025);
    check(
        [
            rejected("no name", named(""), "client_id..."),
            rejected("a long name", named(&name), "client_id..."),
            rejected("a name with a newline", named("a\nb"), "client_id..."),
            rejected("no password", with_password(""), "password..."),
            rejected("a long password", with_password(&password), "password..."),
            rejected("no endpoint", with_callback(TCP, ""), "callback.endpoint..."),
            rejected(
                "an endpoint without a port",
                with_callback(TCP, "no port"),
                "callback.endpoint...",
            ),
            rejected("port 0", with_callback(TCP, "h:0"), "callback.endpoint..."),
            rejected("port 70000", with_callback(TCP, "h:70000"), "callback.endpoint..."),
            rejected(
                "a long host",
                with_callback(TCP, &format!("{host}:1")),
                "callback.endpoint...",
            ),
            rejected("an unknown protocol", with_callback(9, "h:1"), "callback.protocol..."),
            rejected(
                "too many attempts",
                with_retry(RetryPolicy { max_attempts: 1_001, ..retry() }),
                "retry.max_attempts...",
            ),
            rejected(
                "an unknown strategy",
                with_retry(RetryPolicy { strategy: 7, ..retry() }),
                "retry.strategy...",
            ),
            rejected(
                "an interval above a week",
                with_retry(RetryPolicy { interval_ms: 8 * DAY_MS, ..retry() }),
                "retry.interval_ms...",
            ),
            rejected("a long destination", with_dlq(host.clone()), "dlq.destination..."),
        ]
        .map(|invalid| invalid.map(legacy::Payload::ClientRegistration)),
        |request| call_as_original(&mut admin, &request),
    );
    let handshake = legacy::AuthHandshake { client_id: "new".into(), password: "pw".into() };
    check(
        [case("no client was created", handshake, UNAUTHORIZED, "client id or password is wrong")],
        |handshake| {
            let mut connection = Client::connect(fixture.node.started.tcp);
            call_as_original(&mut connection, &legacy::Payload::AuthHandshake(handshake))
        },
    );

    // Settings sent in a handshake are validated the same way.
    let mut raw = fixture.connect_raw();
    let with_callback = |protocol, endpoint: &str| {
        let callback =
            proto::CallbackConfig { protocol, endpoint: endpoint.into(), ..Default::default() };
        proto::AuthHandshake { callback: Some(callback), ..admin_handshake() }
    };
    let rejected = |name, handshake, text| case(name, handshake, Status::InvalidRequest, text);
    check(
        [
            rejected(
                "an empty client ID",
                proto::AuthHandshake { client_id: String::new(), ..admin_handshake() },
                "client_id...",
            ),
            rejected(
                "an endpoint without a port",
                with_callback(0, "nowhere"),
                "callback.endpoint...",
            ),
            rejected("an unknown protocol", with_callback(99, "h:1"), "callback.protocol..."),
        ],
        |handshake| call(&mut raw, "", Payload::AuthHandshake(handshake)),
    );
    check(
        [case("a valid client", legacy::Payload::ClientRegistration(valid), OK, "")],
        |request| call_as_original(&mut admin, &request),
    );
    fixture.assert_healthy();
}

/// Covers the task fields that the original Boomerang protocol lacks. Each error names the invalid
/// field, and nothing is stored.
#[test]
fn registration_errors_name_the_invalid_field() {
    use proto::*;
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let session = fixture.admin_session(&mut raw);
    let tcp = proto::CallbackConfig { endpoint: fixture.receiver.endpoint(), ..Default::default() };
    let http = || proto::CallbackConfig {
        protocol: 2,
        endpoint: "http://h/".into(),
        ..Default::default()
    };
    let udp = proto::CallbackConfig { protocol: 3, endpoint: "h:1".into(), ..Default::default() };
    let task = || Task { callback: Some(tcp.clone()), delay_ms: HOUR_MS, ..Default::default() };
    let named = |name: &str| Task { name: name.into(), ..task() };
    let labelled =
        |labels: Vec<(String, String)>| Task { labels: labels.into_iter().collect(), ..task() };
    let with_key = |key: &str, ttl_ms| Task {
        idempotency_key: key.into(),
        idempotency_ttl_ms: ttl_ms,
        ..task()
    };
    let recurring =
        |recurrence| Task { repeat_interval_ms: 1_000, recurrence: Some(recurrence), ..task() };
    let missed =
        |missed, missed_max| recurring(Recurrence { missed, missed_max, ..Default::default() });
    let with_callback = |callback| Task { callback: Some(callback), ..task() };
    let secret = |secret: &str, callback| {
        with_callback(proto::CallbackConfig { secret: secret.into(), ..callback })
    };
    let with_retry = |retry| Task { retry: Some(retry), ..task() };
    let with_dlq = |destination: &str| Task {
        dlq: Some(proto::DlqPolicy { destination: destination.into() }),
        ..task()
    };
    let long = "x".repeat(9_999);
    let twenty_labels = (0..20).map(|n| (n.to_string(), String::new())).collect();
    let rejected = |name, task, text| case(name, task, Status::InvalidRequest, text);
    let cases = [
        rejected("both due time and delay", Task { due_ms: now_ms(), ..task() }, "due_ms:..."),
        rejected("a long key", with_key(&long, 0), "idempotency_key:..."),
        rejected("an unlimited key TTL", with_key("k", u64::MAX), "idempotency_ttl_ms:..."),
        rejected("a long name", named(&long), "name:..."),
        rejected("a name with a NUL byte", named("a\u{0}b"), "name:..."),
        rejected(
            "a label without a name",
            labelled(vec![(String::new(), "v".into())]),
            "labels:...",
        ),
        rejected("twenty labels", labelled(twenty_labels), "labels:..."),
        rejected(
            "a count without an interval",
            Task {
                repeat_interval_ms: 0,
                ..recurring(Recurrence { count: 3, ..Default::default() })
            },
            "recurrence:...",
        ),
        rejected("an unknown missed policy", missed(9, 0), "recurrence.missed:..."),
        rejected("missed_max above the limit", missed(2, u32::MAX), "recurrence.missed_max:..."),
        rejected(
            "an end time in the past",
            recurring(Recurrence { until_ms: 1, ..Default::default() }),
            "recurrence.until_ms:...",
        ),
        rejected(
            "an unknown protocol",
            with_callback(proto::CallbackConfig { protocol: 9, ..http() }),
            "callback.protocol:...",
        ),
        rejected(
            "an invalid endpoint",
            with_callback(proto::CallbackConfig { endpoint: "nowhere".into(), ..http() }),
            "callback.endpoint:...",
        ),
        rejected("a malformed secret", secret("whsec_???", http()), "callback.secret:..."),
        rejected("a secret for TCP", secret("s", tcp.clone()), "callback.secret:..."),
        rejected(
            "a callback timeout above the limit",
            with_callback(proto::CallbackConfig { timeout_ms: u64::MAX, ..http() }),
            "callback.timeout_ms:...",
        ),
        rejected(
            "an acknowledgement over HTTP",
            with_callback(proto::CallbackConfig { acknowledge: true, ..http() }),
            "callback.acknowledge:...",
        ),
        rejected(
            "too many attempts",
            with_retry(proto::RetryPolicy { max_attempts: 9_999, ..Default::default() }),
            "retry.max_attempts:...",
        ),
        rejected(
            "jitter above 100%",
            with_retry(proto::RetryPolicy { jitter_percent: 101, ..Default::default() }),
            "retry.jitter_percent:...",
        ),
        rejected("a destination without a host", with_dlq("http:///x"), "dlq.destination:..."),
        rejected("a long destination", with_dlq(&long), "dlq.destination:..."),
        rejected(
            "a payload too large for UDP",
            Task { payload: vec![0; 60_001].into(), ..with_callback(udp) },
            "payload:...",
        ),
    ];
    let cases = Vec::from(cases);
    check(cases.clone(), |task| call(&mut raw, &session, Payload::RegistrationRequest(task)));
    // In a batch, each task is rejected individually with the same error.
    check(cases, |task| {
        let batch = CreateTasksRequest { tasks: vec![task.clone(), task], origin: None };
        match raw.call(&session, Payload::CreateTasksRequest(batch)) {
            Payload::CreateTasksResponse(mut response)
                if response.status() == Status::Ok
                    && matches!(&*response.responses, [one, other] if one == other) =>
            {
                registered(response.responses.remove(0))
            }
            other => Observed::Unexpected(format!("{other:?}")),
        }
    });
    fixture.assert_healthy();
}

#[test]
fn task_and_dead_letter_errors_name_the_invalid_field() {
    use proto::*;
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let session = fixture.admin_session(&mut raw);
    let id = &fixture.early_task_id;
    let update =
        |request| Payload::UpdateTaskRequest(UpdateTaskRequest { task_id: id.clone(), ..request });
    let reschedule =
        |due_ms, delay_ms| update(UpdateTaskRequest { due_ms, delay_ms, ..Default::default() });
    let pause = |task_id: &str| {
        Payload::PauseTaskRequest(PauseTaskRequest {
            task_id: task_id.into(),
            paused: true,
            ..Default::default()
        })
    };
    let list = |request| Payload::ListTasksRequest(request);
    let labelled = |label: &str, name: &str| {
        list(ListTasksRequest {
            labels: vec![label.into()],
            name_prefix: name.into(),
            ..Default::default()
        })
    };
    let get_dead_letter =
        |dead_letter_id| Payload::GetDeadLetterRequest(GetDeadLetterRequest { dead_letter_id });
    let list_dead_letters = |filter, next_token: &str| {
        let filter = Some(filter);
        let next_token = next_token.to_owned();
        Payload::ListDeadLettersRequest(ListDeadLettersRequest {
            filter,
            next_token,
            ..Default::default()
        })
    };
    let replay = |dead_letter_id| {
        Payload::ReplayDeadLetterRequest(ReplayDeadLetterRequest { dead_letter_id, payload: None })
    };
    let rejected =
        |name, request, text| case(name, (session.as_str(), request), Status::InvalidRequest, text);
    let empty_callback =
        UpdateTaskRequest { callback: Some(Default::default()), ..Default::default() };
    let unknown_class = DeadLetterFilter { failure_class: 99, ..Default::default() };
    let invalid_task_id = DeadLetterFilter { task_id: "x".into(), ..Default::default() };
    let no_session = |name, request| {
        case(name, ("", request), Status::Unauthorized, "session_id: is empty; authenticate first")
    };
    check(
        [
            rejected("an empty update", update(Default::default()), "nothing to change..."),
            rejected(
                "an update with both due time and delay",
                reschedule(Some(9), Some(9)),
                "due_ms...",
            ),
            rejected(
                "an update with a due time above the limit",
                reschedule(Some(u64::MAX), None),
                "due_ms...",
            ),
            rejected(
                "an update with a delay above the limit",
                reschedule(None, Some(u64::MAX)),
                "delay_ms...",
            ),
            rejected(
                "an update with an empty callback",
                update(empty_callback),
                "callback.endpoint...",
            ),
            rejected("a pause with an invalid task ID", pause("x"), "task_id..."),
            rejected(
                "a task ID as a dead letter ID",
                get_dead_letter(id.clone()),
                "dead_letter_id...",
            ),
            case(
                "an unknown dead letter",
                (&*session, get_dead_letter(format!("{id}@5"))),
                Status::NotFound,
                "dead letter ... not found: ...",
            ),
            rejected("a replay with an invalid ID", replay("x@y".into()), "dead_letter_id..."),
            rejected(
                "tasks in an unknown state",
                list(ListTasksRequest { state: 77, ..Default::default() }),
                "state...",
            ),
            rejected("tasks with a label without a value", labelled("env", ""), "labels..."),
            rejected(
                "tasks with an invalid page token",
                list(ListTasksRequest { next_token: "t".repeat(99), ..Default::default() }),
                "next_token...",
            ),
            rejected(
                "dead letters with an invalid page token",
                list_dead_letters(Default::default(), "nonsense"),
                "next_token...",
            ),
            rejected(
                "dead letters of an unknown class",
                list_dead_letters(unknown_class, ""),
                "failure_class...",
            ),
            rejected(
                "dead letters with an invalid task ID",
                list_dead_letters(invalid_task_id, ""),
                "task_id...",
            ),
            no_session("an update without a session", update(Default::default())),
            no_session("dead letters without a session", list_dead_letters(Default::default(), "")),
            no_session("tasks without a session", list(Default::default())),
        ],
        |(session, request)| call(&mut raw, session, request),
    );
    fixture.assert_healthy();
}

#[test]
fn api_key_authenticates_until_revoked() {
    let fixture = Fixture::new(&[]);
    let mut raw = fixture.connect_raw();
    let admin = fixture.admin_session(&mut raw);
    let create = |client_id: &str, label: &str| {
        let client_id = client_id.into();
        let label = label.into();
        Payload::CreateApiKeyRequest(proto::CreateApiKeyRequest {
            client_id,
            label,
            ..Default::default()
        })
    };
    let create_key = |raw: &mut RawConnection, client_id: &str, label: &str| match raw
        .call(&admin, create(client_id, label))
    {
        Payload::CreateApiKeyResponse(response) if response.status() == Status::Ok => response,
        other => panic!("expected an API key: {other:?}"),
    };
    let revoke = |key_id: &str| {
        Payload::RevokeApiKeyRequest(proto::RevokeApiKeyRequest { key_id: key_id.into() })
    };
    let with_key = |key: &str| proto::AuthHandshake {
        token: key.into(),
        protocol: boomerang_wire::PROTOCOL,
        ..Default::default()
    };
    let login_request = |key: &str| ("", Payload::AuthHandshake(with_key(key)));
    let task = |payload: &[u8], delay_ms| {
        Payload::RegistrationRequest(proto::Task {
            payload: payload.to_vec().into(),
            delay_ms,
            ..Default::default()
        })
    };

    let primary = create_key(&mut raw, "orders", "ci");
    let spare = create_key(&mut raw, "orders", "spare");
    assert!(
        primary.key != spare.key && primary.key.contains(&primary.key_id),
        "keys must differ and contain their ID: {primary:?} {spare:?}"
    );
    let session = fixture.login(&mut raw, with_key(&primary.key)).session_id;
    // Combine one key's ID with the other's secret, and append a valid checksum, as anyone who
    // knows the key format could.
    let prefix = format!("bmr_{}_", primary.key_id);
    let secret = spare.key.split('_').nth(2).unwrap();
    let body = format!("{prefix}{secret}");
    let forged_key = format!("{body}_{}", HEXLOWER.encode(&Sha256::digest(&body)[..4]));
    let invalid_key = "API key is invalid, revoked or expired";
    let not_admin = "client 'orders' is not an administrator of the current namespace";
    let rejected =
        |name, key: &str| case(name, login_request(key), Status::Unauthorized, invalid_key);
    check(
        [
            case(
                "a key for an unknown client",
                (&*admin, create("nobody", "")),
                Status::NotFound,
                "client 'nobody' not found",
            ),
            case(
                "a long label",
                (&*admin, create("orders", &"x".repeat(129))),
                Status::InvalidRequest,
                "label...",
            ),
            // A session opened with an API key acts as the key's client: it uses that client's
            // callback and lacks the permissions of the administrator who created the key.
            case(
                "a key session registers a task",
                (&*session, task(b"with a key", 0)),
                Status::Ok,
                "",
            ),
            case(
                "a key session creates a key",
                (&*session, create("orders", "")),
                Status::Unauthorized,
                not_admin,
            ),
            case(
                "a key session revokes a key",
                (&*session, revoke(&primary.key_id)),
                Status::Unauthorized,
                not_admin,
            ),
            rejected("only the key prefix", "bmr_"),
            rejected("a single character", "x"),
            rejected("a key without its first character", &primary.key[1..]),
            rejected("a key with an extra digit", &format!("{}0", primary.key)),
            rejected("a key with another key's secret", &forged_key),
            case(
                "the administrator revokes the key",
                (&*admin, revoke(&primary.key_id)),
                Status::Ok,
                "",
            ),
            rejected("the revoked key", &primary.key),
            case(
                "a session of the revoked key",
                (&*session, task(b"", HOUR_MS)),
                Status::SessionExpired,
                "...",
            ),
            case(
                "a second revocation",
                (&*admin, revoke(&primary.key_id)),
                Status::NotFound,
                "API key ... not found",
            ),
            case("the other key", login_request(&spare.key), Status::Ok, ""),
        ],
        |(session, request)| call(&mut raw, session, request),
    );
    // Removing a client deletes its keys.
    let mut legacy_admin = fixture.node.admin();
    legacy_admin.add_client("gone", &fixture.receiver.endpoint(), None);
    let removed_client_key = create_key(&mut raw, "gone", "");
    check([case("the client is removed", remove_client("gone"), OK, "")], |request| {
        call_as_original(&mut legacy_admin, &request)
    });
    check([rejected("a removed client's key", &removed_client_key.key)], |(session, request)| {
        call(&mut raw, session, request)
    });
    fixture.assert_healthy_with_deliveries(&[b"with a key"]);
}

/// Spawns a thread that writes `bytes` repeatedly, without reading, until the server closes the
/// connection. Adds the bytes written to `sent`.
fn send_and_never_read(
    raw: &RawConnection,
    bytes: Vec<u8>,
    sent: Arc<AtomicUsize>,
) -> std::thread::JoinHandle<()> {
    let mut stream = raw.stream();
    std::thread::spawn(move || {
        while stream.write_all(&bytes).is_ok() {
            sent.fetch_add(bytes.len(), Ordering::Relaxed);
        }
        let _ = stream.shutdown(Shutdown::Both);
    })
}

#[test]
fn non_reading_client_is_disconnected_with_bounded_memory() {
    const TASK_BYTES: usize = 400 * 1024;
    /// Allows for twice the size of four large responses plus the read-ahead buffer, and for the
    /// store's own growth. Without backpressure, memory would grow by gigabytes.
    const GROWTH_MAX: u64 = 64 << 20;
    let mut fixture = Fixture::new(&["--write-timeout", "1s"]);
    let mut large_task_ids = Vec::new();
    for _ in 0..8 {
        large_task_ids.push(fixture.client.register_once(&vec![b'x'; TASK_BYTES], HOUR_MS).0);
    }
    let gets: Vec<u8> = large_task_ids
        .iter()
        .cycle()
        .take(2_000)
        .flat_map(|id| fixture.client.frame(get(id)))
        .collect();
    let all = legacy::ListTasksRequest { limit: 1_000, ..Default::default() };
    let lists = fixture.client.frame(list(all)).repeat(500);
    // These registrations are rejected, so they produce responses of the usual size without filling
    // the disk.
    let registrations = fixture.client.frame(register(&[], u64::MAX, 0)).repeat(4_000);
    // Read a task before measuring the memory baseline, so that one-time allocations do not count
    // as growth.
    assert!(
        fixture.client.get(&large_task_ids[0]).task.is_some(),
        "the registered task must exist"
    );
    let baseline_bytes = fixture.node.resident_bytes();
    let connections = fixture.node.metric("boomerang_connections");

    let mut non_reading_clients = Vec::new();
    for bytes in [gets, lists, registrations] {
        let raw = RawConnection::connect_with_small_buffer(fixture.node.started.tcp);
        let sent = Arc::new(AtomicUsize::new(0));
        non_reading_clients.push((send_and_never_read(&raw, bytes, sent.clone()), raw));
    }
    let start = Instant::now();
    let mut peak_bytes = 0;
    let mut served = 0;
    let mut max_latency = Duration::ZERO;
    while fixture.node.metric("boomerang_connections") > connections
        || non_reading_clients.iter().any(|(thread, _)| !thread.is_finished())
    {
        let sent_at = Instant::now();
        fixture.client.register_once(b"x", HOUR_MS);
        max_latency = max_latency.max(sent_at.elapsed());
        served += 1;
        peak_bytes = peak_bytes.max(fixture.node.resident_bytes());
        let connected = fixture.node.metric("boomerang_connections");
        let elapsed = start.elapsed();
        assert!(
            elapsed < common::TIMEOUT,
            "non-reading clients not disconnected: {connected} connections after {elapsed:?}"
        );
    }
    eprintln!(
        "disconnected after {:?}; memory {} KiB, peak growth {} KiB; {served} other requests \
         served, max latency {max_latency:?}",
        start.elapsed(),
        baseline_bytes / 1024,
        peak_bytes.saturating_sub(baseline_bytes) / 1024
    );
    report_timing!(
        start.elapsed() < Duration::from_secs(15),
        "disconnecting took {:?}",
        start.elapsed()
    );
    let growth_kib = peak_bytes.saturating_sub(baseline_bytes) / 1024;
    assert!(
        growth_kib < GROWTH_MAX / 1024,
        "non-reading clients used {growth_kib} KiB; the limit is {} KiB",
        GROWTH_MAX / 1024
    );
    report_timing!(served > 10, "only {served} other requests were served meanwhile");
    report_timing!(
        max_latency < Duration::from_secs(1),
        "the slowest of {served} other requests took {max_latency:?}, over 1 s"
    );
    for (thread, _) in non_reading_clients {
        thread.join().unwrap();
    }
    fixture.assert_healthy();
}

#[test]
fn slow_reader_gets_all_responses() {
    let mut fixture = Fixture::new(&["--write-timeout", "1m"]);
    let (id, _) = fixture.client.register_once(&vec![b'x'; 400 * 1024], HOUR_MS);
    let mut slow = RawConnection::connect_with_small_buffer(fixture.node.started.tcp);
    const REQUESTS: usize = 40;
    slow.send_bytes(&fixture.client.frame(get(&id)).repeat(REQUESTS));
    // The unread responses fill the buffers, which must not block other clients.
    fixture.client.register_once(b"x", HOUR_MS);
    slow.finish();
    for n in 0..REQUESTS {
        let response = slow.read_response();
        let Payload::GetTaskResponse(response) = response else {
            panic!("response {n} is not a task: {response:?}")
        };
        assert_eq!(
            response.task.expect("the task").payload.len(),
            400 * 1024,
            "payload length of response {n}"
        );
    }
    // After a half-close, the client receives all its responses and then EOF.
    slow.assert_closed();
    fixture.assert_healthy();
}

#[test]
fn page_of_large_tasks_fits_in_one_frame() {
    let mut fixture = Fixture::new(&[]);
    // A page that held all these small tasks plus one of the maximum size would exceed the frame
    // limit.
    let mut ids: Vec<String> =
        (0..700).map(|n| fixture.client.register_once(&[b'x'; 700], 2 * HOUR_MS + n).0).collect();
    for n in 0..3 {
        ids.push(fixture.client.register_once(&vec![b'x'; 512 * 1024], 3 * HOUR_MS + n).0);
    }
    let request = legacy::ListTasksRequest {
        scheduled_after: now_ms() + 3 * HOUR_MS / 2,
        limit: 1_000,
        ..Default::default()
    };
    let mut found = Vec::new();
    let mut next_token = String::new();
    loop {
        let request = legacy::ListTasksRequest { next_token, ..request.clone() };
        let bytes = fixture.client.frame(list(request));
        fixture.client.raw.send_bytes(&bytes);
        let body = fixture.client.raw.next_frame(common::TIMEOUT).unwrap();
        assert!(body.len() <= MIB, "a frame of {} bytes, above the limit of {MIB}", body.len());
        let envelope: legacy::Envelope = prost::Message::decode(&*body).unwrap();
        let Some(legacy::Payload::ListTasksResponse(response)) = envelope.payload else {
            panic!("not a page of tasks: {envelope:?}")
        };
        assert_eq!(response.status, OK, "{}", response.error_message);
        found.extend(response.tasks.into_iter().map(|task| task.task_id));
        next_token = response.next_token;
        if next_token.is_empty() {
            break;
        }
    }
    assert_eq!(found, ids, "the pages must list each task once, ordered by due time");
    fixture.assert_healthy();
}

#[test]
fn forged_page_token_is_rejected() {
    let mut fixture = Fixture::new(&[]);
    let after = |next_token: &str| {
        list(legacy::ListTasksRequest { next_token: next_token.into(), ..Default::default() })
    };
    let between = |scheduled_after, scheduled_before, limit| {
        list(legacy::ListTasksRequest {
            scheduled_after,
            scheduled_before,
            limit,
            ..Default::default()
        })
    };
    let rejected =
        |name, token: &str| case(name, after(token), INVALID_REQUEST, "...next_token...");
    let texts = check(
        [
            rejected("a single character", "x"),
            rejected("the length of a valid token", &"0".repeat(52)),
            rejected("the same length in two-byte characters", &"é".repeat(26)),
            rejected("very long", &"f".repeat(100_000)),
            // Out-of-range values are clamped.
            case("the maximum range and limit", between(0, u64::MAX, u32::MAX), OK, ""),
            case("an inverted time range", between(u64::MAX, 1, 0), OK, ""),
        ],
        |request| call_as_original(&mut fixture.client, &request),
    );
    assert_short(&texts);
    let inverted_range = legacy::ListTasksRequest {
        scheduled_after: u64::MAX,
        scheduled_before: 1,
        ..Default::default()
    };
    assert_eq!(
        fixture.client.list(inverted_range).tasks,
        [],
        "an inverted time range must match no tasks"
    );
    fixture.assert_healthy();
}

/// Sends corrupted frames before and after login. `BOOMERANG_DAMAGED` sets their number; the
/// nightly suite `damaged-frames` sends a million.
#[test]
fn damaged_frames_are_harmless() {
    const GROWTH_MAX: u64 = 64 << 20;
    let frames = std::env::var("BOOMERANG_DAMAGED")
        .map_or(10_000, |frames| frames.parse().expect("a number"));
    let seed = seed::one();
    let mut rng = seed.rng();
    let mut fixture = Fixture::new(&[]);
    // This client has no callback, so a corrupted frame that happens to be a valid registration
    // stores nothing.
    let client_settings = ClientRegistrationRequest {
        client_id: "nobody".into(),
        password: password_of("nobody"),
        ..ClientRegistrationRequest::default()
    };
    assert_eq!(fixture.node.admin().put_client(client_settings).status, OK);
    let mut logged_in_client =
        Client::login(fixture.node.started.tcp, "nobody", &password_of("nobody"));
    let mut baseline_bytes = None;
    let mut sent = 0;
    while sent < frames {
        for session_id in ["", &logged_in_client.session_id] {
            sent += send_malformed(&mut fixture.connect_raw(), &mut rng, session_id, frames);
        }
        // Take the memory baseline after the first round, which allocates the long-lived buffers.
        baseline_bytes.get_or_insert_with(|| fixture.node.resident_bytes());
        fixture.client.register_once(b"beside", HOUR_MS);
    }
    let growth = fixture.node.resident_bytes().saturating_sub(baseline_bytes.unwrap());
    println!("{sent} frames, {} KiB of memory", growth / 1024);
    assert!(growth < GROWTH_MAX, "{sent} corrupted frames grew memory by {growth} bytes");
    assert_eq!(
        logged_in_client.refresh().status,
        OK,
        "the session used for half of the frames must still be valid"
    );
    // The random handshakes may have limited this address to one password per second.
    std::thread::sleep(Duration::from_secs(1));
    fixture.assert_healthy();
}

#[test]
fn idle_and_short_lived_connections_are_harmless() {
    let fixture = Fixture::new(&[]);
    let connections = fixture.node.metric("boomerang_connections");
    let idle = fixture.connect_raw();
    let mut open_connections = Vec::new();
    for n in 0..500 {
        let mut raw = fixture.connect_raw();
        match n % 4 {
            // Close immediately.
            0 => {}
            // Close in the middle of a frame.
            1 => raw.send_bytes(&[0, 0]),
            // Send a request and close before the response arrives.
            2 => raw.send_bytes(&frame(&BoomerangEnvelope::default())),
            _ => open_connections.push(raw),
        }
    }
    drop(open_connections);
    // The idle connection is still open and can log in.
    fixture.node.wait_for_metric("boomerang_connections", connections + 1.0);
    let mut idle = idle;
    fixture.admin_session(&mut idle);
    let unsolicited = idle.next_frame(Duration::from_millis(50));
    assert_eq!(unsolicited, Err(NoFrame::TimedOut), "the node sent an unsolicited frame");
    fixture.assert_healthy();
}

#[test]
fn connection_limit_evicts_unauthenticated_connections() {
    let mut fixture =
        Fixture::new(&["--connections-max", "3", "--connections-per-address-max", "3"]);
    let mut open_connections: Vec<RawConnection> = (0..3).map(|_| fixture.connect_raw()).collect();
    // The authenticated client keeps its connection, and the oldest unauthenticated one is evicted.
    open_connections[0].assert_closed();
    fixture.client.register_once(b"x", HOUR_MS);
    fixture.admin_session(&mut open_connections[2]);
    drop(open_connections);
    fixture.assert_healthy();
}

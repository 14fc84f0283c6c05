//! Tests a real node with a client that speaks only the original Boomerang protocol. Every original
//! operation must work, and the node must never return a status that the original protocol lacks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use boomerang_testkit::{assert_timing, report_timing};

use crate::common::legacy::{
    CallbackConfig, CancellationRequest, Client, ClientRegistrationRequest, ERROR, FIXED,
    INVALID_REQUEST, ListTasksRequest, OK, Payload, RetryPolicy, SESSION_EXPIRED, TCP, Task,
    UNAUTHORIZED, password_of,
};
use crate::common::node::{ADMIN_PASSWORD, NodeProcess};
use crate::common::receiver::{Receiver, ReceiverAction, ServeMode};
use crate::common::{self, LATENESS_MAX_MS, eventually, now_ms};

const HOUR_MS: u64 = 3_600_000;

/// Starts a node and logs in a non-admin client whose callbacks go to `receiver`.
fn start_with_client(
    flags: &[&str],
    receiver: &Receiver,
    retry: Option<RetryPolicy>,
) -> (NodeProcess, Client) {
    let node = NodeProcess::start(flags);
    node.admin().add_client("orders", &receiver.endpoint(), retry);
    let client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    (node, client)
}

/// Returns a fixed-interval policy with `attempts` attempts in total. In the original protocol,
/// `max_attempts` counts only the retries.
fn fixed_retry(attempts: u32, interval_ms: u64) -> Option<RetryPolicy> {
    Some(RetryPolicy {
        max_attempts: attempts - 1,
        strategy: FIXED,
        interval_ms,
        max_interval_ms: 0,
    })
}

#[test]
fn task_is_delivered_on_time_and_settled_by_ok_response() {
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, None);
    let before_ms = now_ms();
    let (id, due_ms) = client.register_once(b"hello", 300);
    assert!(
        (before_ms + 300..=now_ms() + 300).contains(&due_ms),
        "due time {due_ms} is not 300 ms after {before_ms}"
    );
    let delivery = receiver.expect_payload(b"hello");
    delivery.assert_on_time(due_ms);
    assert_eq!(delivery.task_id, id, "task ID in the callback");
    // Settling deletes the task, so it cannot be delivered again.
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
    let lookup = client.get(&id);
    assert_eq!(lookup.status, ERROR, "a settled task should be deleted: {lookup:?}");
    assert!(
        lookup.error_message.contains(&id) && lookup.task.is_none(),
        "the error should name the task: {lookup:?}"
    );
    assert!(
        lookup.error_message.contains("not found"),
        "the error should contain the text that the original backend matches on: {lookup:?}"
    );
    let cancelled = client.cancel(&id);
    assert_eq!(cancelled.status, OK, "cancelling a finished task should succeed: {cancelled:?}");
    assert_eq!(node.metric("boomerang_dispatches_total"), 1.0);
    assert_eq!(node.metric("boomerang_attempts_acknowledged_total"), 1.0);
    receiver.assert_no_delivery();
}

#[test]
fn tasks_fire_in_due_order_after_client_disconnects() {
    let receiver = Receiver::accepting();
    let (_node, mut client) = start_with_client(&[], &receiver, None);
    let mut tasks = Vec::new();
    for delay_ms in [3_000, 1_000, 2_000] {
        tasks.push(client.register_once(delay_ms.to_string().as_bytes(), delay_ms));
    }
    drop(client);
    for (delay_ms, index) in [(1_000u64, 1), (2_000, 2), (3_000, 0)] {
        let delivery = receiver.expect_payload(delay_ms.to_string().as_bytes());
        assert_eq!(
            delivery.task_id, tasks[index].0,
            "ID of the task with a delay of {delay_ms} ms"
        );
        delivery.assert_on_time(tasks[index].1);
    }
}

#[test]
fn recurring_task_fires_without_drift_until_cancelled() {
    const INTERVAL_MS: u64 = 1_000;
    let receiver = Receiver::accepting();
    let (_node, mut client) = start_with_client(&[], &receiver, None);
    let registered = client.register(b"tick", INTERVAL_MS, INTERVAL_MS);
    assert_eq!(registered.status, OK, "{registered:?}");
    let id = registered.task_id;
    let first_ms = registered.scheduled_time_ms;
    let mut last_period = None;
    for count in 0..4 {
        let delivery = receiver.expect_payload(b"tick");
        assert_eq!(delivery.task_id, id, "every occurrence should carry the task's ID");
        delivery.assert_on_time(first_ms + count * INTERVAL_MS);
        // Each callback has its own due time, so no interval may contain two.
        let period = (delivery.at_ms - first_ms) / INTERVAL_MS;
        assert_timing!(
            Some(period) > last_period,
            "two callbacks in interval {period}: {delivery:?}"
        );
        last_period = Some(period);
        let task =
            client.get(&id).task.expect("a recurring task should exist until it is cancelled");
        let drift_ms = (task.expiration_ms - first_ms) % INTERVAL_MS;
        assert_eq!(drift_ms, 0, "due time drift in ms: {task:?}");
        assert_eq!(task.repeat_interval_ms, INTERVAL_MS, "repeat interval: {task:?}");
    }
    // An attempt may be in flight at this point. Cancellation succeeds either way.
    let cancelled = client.cancel(&id);
    assert_eq!(cancelled.status, OK, "{cancelled:?}");
    let cancelled_ms = now_ms();
    let lookup = client.get(&id);
    assert_eq!(lookup.status, ERROR, "a cancelled task should be deleted: {lookup:?}");
    client.register_once(b"sentinel", 3 * INTERVAL_MS);
    let mut extra_deliveries = 0;
    while receiver.next().payload != b"sentinel" {
        extra_deliveries += 1;
    }
    assert!(
        extra_deliveries <= 2,
        "{extra_deliveries} deliveries after the cancellation at {cancelled_ms}"
    );
}

#[test]
fn get_returns_task_only_to_owner_and_admin() {
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, None);
    let (id, due_ms) = client.register_once(b"later", HOUR_MS);
    let found = client.get(&id);
    assert_eq!((found.status, found.error_message.as_str()), (OK, ""), "{found:?}");
    let task = found.task.unwrap();
    let actual = (task.task_id.as_str(), task.client_id.as_str(), task.expiration_ms);
    assert_eq!(actual, (id.as_str(), "orders", due_ms), "ID, client and due time");
    let actual = (task.repeat_interval_ms, task.payload.as_slice());
    assert_eq!(actual, (0, b"later".as_slice()), "interval and payload");
    // Other clients cannot detect that the task exists. An administrator can read it.
    let mut admin = node.admin();
    admin.add_client("other", &receiver.endpoint(), None);
    let mut other_client = Client::login(node.started.tcp, "other", &password_of("other"));
    let statuses = (other_client.get(&id).status, other_client.cancel(&id).status);
    assert_eq!(
        statuses,
        (ERROR, OK),
        "get and cancel by another client should treat the task as missing"
    );
    assert_eq!(
        admin.get(&id).task.unwrap().payload,
        b"later",
        "payload returned to an administrator"
    );
}

#[test]
fn lists_are_filtered_and_paged_without_gaps() {
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, None);
    let mut tasks: Vec<(String, u64)> =
        (0..30).map(|n| client.register_once(b"once", HOUR_MS + n * 1_000)).collect();
    let recurring: Vec<String> =
        (0..5).map(|n| client.register(b"again", 2 * HOUR_MS + n, HOUR_MS).task_id).collect();
    let mut admin = node.admin();
    admin.add_client("other", &receiver.endpoint(), None);
    let mut other_client = Client::login(node.started.tcp, "other", &password_of("other"));
    let (other_task_id, _) = other_client.register_once(b"mine", HOUR_MS);

    let ids = |found: Vec<common::legacy::TaskDetails>| -> Vec<String> {
        found.into_iter().map(|task| task.task_id).collect()
    };
    tasks.sort_by_key(|(id, due_ms)| (*due_ms, id.clone()));
    let one_shot: Vec<String> = tasks.iter().map(|(id, _)| id.clone()).collect();
    let own_ids: Vec<String> = one_shot.iter().chain(&recurring).cloned().collect();

    // The client's 35 tasks take six pages, and are ordered by due time.
    let paged = ListTasksRequest { limit: 6, ..Default::default() };
    assert_eq!(client.list(paged.clone()).tasks.len(), 6, "page size");
    assert_eq!(ids(client.list_all(&paged)), own_ids, "all pages, in due order");
    assert_eq!(
        ids(client.list_all(&ListTasksRequest::default())),
        own_ids,
        "all pages, with the server's default limit"
    );

    let by_recurrence = |is_recurring| ListTasksRequest {
        is_recurring: Some(is_recurring),
        limit: 4,
        ..Default::default()
    };
    assert_eq!(ids(client.list_all(&by_recurrence(false))), one_shot, "one-shot tasks");
    assert_eq!(ids(client.list_all(&by_recurrence(true))), recurring, "recurring tasks");

    let between = ListTasksRequest {
        scheduled_after: tasks[10].1 - 500,
        scheduled_before: tasks[20].1 - 500,
        limit: 3,
        ..Default::default()
    };
    assert_eq!(ids(client.list_all(&between)), one_shot[10..20], "tasks due within a time range");
    let empty = ListTasksRequest { scheduled_after: 5 * HOUR_MS + now_ms(), ..Default::default() };
    assert_eq!(client.list_all(&empty), [], "tasks due within an empty time range");

    let by_client = |client_id: &str| ListTasksRequest {
        client_id: client_id.into(),
        limit: 10,
        ..Default::default()
    };
    assert_eq!(
        ids(client.list_all(&by_client("orders"))),
        own_ids,
        "own tasks, filtered by client ID"
    );
    let rejected = client.list(by_client("other"));
    assert_eq!(
        (rejected.status, rejected.tasks.len()),
        (UNAUTHORIZED, 0),
        "another client's tasks: {rejected:?}"
    );
    assert_eq!(
        ids(admin.list_all(&by_client("other"))),
        [other_task_id],
        "another client's tasks, listed by an administrator"
    );
    let all = admin.list_all(&ListTasksRequest::default()).len();
    assert_eq!(all, 36, "tasks of all clients, for an administrator");

    // Registering and cancelling tasks between pages must not cause other tasks to be skipped.
    let mut seen = BTreeSet::new();
    let mut next_token = String::new();
    for (page, cancel_index) in [5, 25, 29].into_iter().enumerate() {
        let response = client.list(ListTasksRequest { limit: 8, next_token, ..Default::default() });
        seen.extend(response.tasks.into_iter().map(|task| task.task_id));
        next_token = response.next_token;
        assert!(!next_token.is_empty(), "page {page} should have a next page");
        client.register_once(b"new", HOUR_MS + 500);
        let cancelled = client.cancel(&one_shot[cancel_index]);
        assert_eq!(cancelled.status, OK, "{cancelled:?}");
    }
    let rest =
        client.list_all_from(&ListTasksRequest { limit: 8, ..Default::default() }, next_token);
    seen.extend(ids(rest));
    // Tasks 25 and 29 were cancelled before their page was read.
    for (index, id) in own_ids.iter().enumerate() {
        assert!(
            seen.contains(id) || index == 25 || index == 29,
            "task {index} is missing from the list"
        );
    }
}

#[test]
fn cancelled_task_is_not_delivered() {
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, None);
    let (cancelled, _) = client.register_once(b"never", 2_700);
    let (_, due_ms) = client.register_once(b"sentinel", 3_000);
    let response = client.cancel(&cancelled);
    assert_eq!((response.status, response.error_message.as_str()), (OK, ""), "{response:?}");
    let again = client.cancel(&cancelled);
    assert_eq!(
        again.status, OK,
        "cancellation should be idempotent, as in the original server: {again:?}"
    );
    let lookup = client.get(&cancelled);
    assert_eq!(lookup.status, ERROR, "a cancelled task should be deleted: {lookup:?}");
    receiver.expect_payload(b"sentinel").assert_on_time(due_ms);
    assert_eq!(node.metric("boomerang_cancellations_total"), 1.0);
}

#[test]
fn cancelling_in_flight_task_stops_retries() {
    let receiver = Receiver::start(ServeMode::Concurrent, |payload, _| match payload {
        b"slow" => ReceiverAction::Ignore,
        _ => ReceiverAction::Accept,
    });
    let (node, mut client) =
        start_with_client(&["--callback-timeout", "2s"], &receiver, fixed_retry(5, 50));
    let (id, _) = client.register_once(b"slow", 0);
    receiver.expect_payload(b"slow");
    // The attempt stays in flight until it times out.
    let response = client.cancel(&id);
    assert_eq!(response.status, OK, "{response:?}");
    // Because the task was cancelled, the failed attempt causes neither a retry nor a dead letter.
    node.wait_for_metric("boomerang_attempts_failed_total", 1.0);
    client.register_once(b"sentinel", 200);
    receiver.expect_payload(b"sentinel");
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
    assert_eq!(node.metric("boomerang_dead_letters"), 0.0);
}

#[test]
fn refresh_extends_session() {
    let receiver = Receiver::accepting();
    let (_node, mut client) = start_with_client(&["--session-timeout", "3s"], &receiver, None);
    let first_expiry_ms = client.expires_at_ms;
    let remaining_ms = first_expiry_ms.saturating_sub(now_ms());
    assert!((1..=3_000).contains(&remaining_ms), "a new 3 s session expires in {remaining_ms} ms");
    let mut expiry_ms = first_expiry_ms;
    eventually("the session's original expiry has passed", || {
        let refreshed = client.refresh();
        assert_eq!(refreshed.status, OK, "refreshing a live session should succeed: {refreshed:?}");
        assert!(
            refreshed.new_expires_at_ms >= expiry_ms,
            "refresh moved the expiry back from {expiry_ms}: {refreshed:?}"
        );
        expiry_ms = refreshed.new_expires_at_ms;
        (now_ms() > first_expiry_ms).then_some(())
    });
    client.register_once(b"still here", HOUR_MS);
}

#[test]
fn only_an_administrator_adds_and_removes_clients() {
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, None);
    let tcp = node.started.tcp;
    let request = |client_id: &str, password: &str| ClientRegistrationRequest {
        client_id: client_id.into(),
        password: password.into(),
        ..Default::default()
    };
    let rejected = client.put_client(request("friend", "pw"));
    assert_eq!(rejected.status, UNAUTHORIZED, "a non-admin must not add clients: {rejected:?}");
    assert!(
        rejected.error_message.contains("orders"),
        "the error should name the caller: {rejected:?}"
    );
    assert_eq!(
        client.remove_client("admin").status,
        UNAUTHORIZED,
        "a non-admin must not remove clients"
    );
    let unknown_login = Client::connect(tcp).authenticate("friend", "pw");
    assert_eq!(
        unknown_login.status, UNAUTHORIZED,
        "the rejected client must not exist: {unknown_login:?}"
    );

    let mut admin = node.admin();
    let added = admin.put_client(request("friend", "pw"));
    assert_eq!(added.status, OK, "{added:?}");
    let mut friend = Client::login(tcp, "friend", "pw");
    // The client has no callback, and the original protocol cannot set one per session. The task is
    // retried until an administrator sets the client's callback.
    let without_callback = friend.register(b"?", 0, 0);
    assert_eq!(without_callback.status, OK, "{without_callback:?}");
    node.wait_for_metric("boomerang_attempts_failed_total", 1.0);
    // Registering the same client ID again changes its password.
    let callback = Some(CallbackConfig { protocol: TCP, endpoint: receiver.endpoint() });
    let changed =
        admin.put_client(ClientRegistrationRequest { callback, ..request("friend", "better") });
    assert_eq!(changed.status, OK, "{changed:?}");
    assert_eq!(
        receiver.expect_payload(b"?").task_id,
        without_callback.task_id,
        "the retry should use the new callback"
    );
    let old_login = Client::connect(tcp).authenticate("friend", "pw");
    assert_eq!(
        old_login.status, UNAUTHORIZED,
        "the old password should be rejected: {old_login:?}"
    );
    Client::login(tcp, "friend", "better");

    // Removing a client ends its sessions and invalidates its password, but its tasks still fire.
    let (_, due_ms) = client.register_once(b"last will", 800);
    assert_eq!(
        admin.remove_client("orders").status,
        OK,
        "an administrator should be able to remove a client"
    );
    assert_eq!(
        client.register(b"more", 0, 0).status,
        SESSION_EXPIRED,
        "a removed client must not register tasks"
    );
    assert_eq!(
        client.refresh().status,
        SESSION_EXPIRED,
        "a removed client must not refresh its session"
    );
    let relogin = client.authenticate("orders", &password_of("orders"));
    assert_eq!(relogin.status, UNAUTHORIZED, "a removed client must not log in: {relogin:?}");
    receiver.expect_payload(b"last will").assert_on_time(due_ms);
    assert_eq!(admin.remove_client("orders").status, OK, "removal should be idempotent");
    assert_eq!(
        admin.remove_client("admin").status,
        INVALID_REQUEST,
        "the last administrator must not be removed"
    );
    // An administrator can create another administrator.
    let second = ClientRegistrationRequest { is_admin: true, ..request("second", "pw") };
    assert_eq!(admin.put_client(second).status, OK, "adding a second administrator");
    assert_eq!(
        Client::login(tcp, "second", "pw").remove_client("friend").status,
        OK,
        "removal by the second administrator"
    );
}

#[test]
fn failed_login_does_not_reveal_client_ids() {
    let receiver = Receiver::accepting();
    let (node, _client) = start_with_client(&[], &receiver, None);
    let mut anonymous = Client::connect(node.started.tcp);
    let mut messages = BTreeSet::new();
    for (client_id, password) in
        [("admin", "guess"), ("admin", ""), ("nobody", "guess"), ("orders", ADMIN_PASSWORD)]
    {
        let rejected = anonymous.authenticate(client_id, password);
        assert_eq!(
            (rejected.status, rejected.session_id.as_str()),
            (UNAUTHORIZED, ""),
            "{client_id}"
        );
        messages.insert(rejected.error_message);
    }
    assert_eq!(messages.len(), 1, "the error must not reveal which client IDs exist: {messages:?}");
    assert_eq!(
        anonymous.register(b"x", 0, 0).status,
        UNAUTHORIZED,
        "registration without a session"
    );
    // The same connection may try again.
    assert_eq!(anonymous.authenticate("admin", ADMIN_PASSWORD).status, OK);
}

#[test]
fn responses_arrive_in_request_order() {
    const TASKS: u64 = 2_000;
    const MINUTE_MS: u64 = 60_000;
    let is_followed_by_cancel = |number: u64| number % 500 == 7;
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, None);
    let mut bytes = Vec::new();
    for number in 0..TASKS {
        let delay_ms = HOUR_MS + number * MINUTE_MS;
        let task =
            Task { payload: number.to_string().into_bytes(), delay_ms, repeat_interval_ms: 0 };
        bytes.extend(client.frame(Payload::RegistrationRequest(task)));
        if is_followed_by_cancel(number) {
            // A response that is ready immediately must still wait for the earlier ones.
            let request = CancellationRequest { task_id: "nonsense".into() };
            bytes.extend(client.frame(Payload::CancellationRequest(request)));
        }
    }
    let start_ms = now_ms();
    client.raw.send_bytes(&bytes);
    let mut stored = Vec::new();
    for number in 0..TASKS {
        let Payload::RegistrationResponse(response) = client.read_response() else {
            panic!("out of order at {number}")
        };
        // If a disk sync is slow, the node may reject part of this burst as overload. Rejections
        // must keep their position in the order too.
        let is_overloaded = response.status == ERROR
            && response.error_message.contains("nothing was stored, retry later");
        if !is_overloaded {
            assert_eq!(response.status, OK, "{response:?}");
            // Due times are one minute apart, so the due time identifies the request.
            let request_number = (response.scheduled_time_ms - start_ms - HOUR_MS) / MINUTE_MS;
            assert_eq!(request_number, number, "request matching response {number}: {response:?}");
            stored.push((number, response.task_id));
        }
        if is_followed_by_cancel(number) {
            let Payload::CancellationResponse(response) = client.read_response() else {
                panic!("out of order at {number}")
            };
            assert_eq!(response.status, OK, "{response:?}");
        }
    }
    assert!(
        stored.len() >= 64,
        "only {} tasks were stored, but the proposal queue always admits 64",
        stored.len()
    );
    assert_eq!(node.metric("boomerang_tasks_created_total"), stored.len() as f64);
    assert_eq!(node.metric("boomerang_tasks_pending"), stored.len() as f64);
    for (number, id) in [&stored[0], &stored[stored.len() / 2], &stored[stored.len() - 1]] {
        let payload = client.get(id).task.unwrap().payload;
        assert_eq!(
            payload,
            number.to_string().as_bytes(),
            "payload of the task in response {number}"
        );
    }
}

#[test]
fn rejected_or_closed_callback_is_retried_then_dead_lettered() {
    const BACKOFF_MS: u64 = 300;
    for action in [ReceiverAction::Reject, ReceiverAction::Close] {
        let receiver = Receiver::start(ServeMode::Concurrent, move |_, _| action);
        let (node, mut client) = start_with_client(&[], &receiver, fixed_retry(3, BACKOFF_MS));
        let (id, due_ms) = client.register_once(b"try", 100);
        let first = receiver.expect_payload(b"try");
        first.assert_on_time(due_ms);
        let mut last = first.at;
        for _ in 0..2 {
            let retry = receiver.expect_payload(b"try");
            assert_eq!(retry.task_id, id, "a retry should carry the same task ID");
            let gap_ms = u64::try_from((retry.at - last).as_millis()).unwrap();
            // The backoff starts when the node sees the failure, which is after the receiver saw
            // the attempt.
            assert!(gap_ms >= BACKOFF_MS - 1, "{action:?}: retried after only {gap_ms} ms");
            report_timing!(
                gap_ms < BACKOFF_MS + LATENESS_MAX_MS,
                "{action:?}: retried after {gap_ms} ms"
            );
            last = retry.at;
        }
        node.wait_for_metric("boomerang_dead_letters", 1.0);
        node.wait_for_metric("boomerang_tasks_pending", 0.0);
        assert_eq!(node.metric("boomerang_attempts_failed_total"), 3.0);
        let lookup = client.get(&id);
        assert_eq!(lookup.status, ERROR, "a dead-lettered task should be deleted: {lookup:?}");
        receiver.assert_no_delivery();
    }
}

#[test]
fn timed_out_callback_succeeds_on_retry() {
    let is_first_attempt = Arc::new(AtomicBool::new(true));
    let receiver = Receiver::start(ServeMode::Concurrent, move |_, _| {
        match is_first_attempt.swap(false, Ordering::SeqCst) {
            true => ReceiverAction::Ignore,
            false => ReceiverAction::Accept,
        }
    });
    let (node, mut client) =
        start_with_client(&["--callback-timeout", "2s"], &receiver, fixed_retry(3, 100));
    let start = Instant::now();
    let (id, _) = client.register_once(b"retried", 0);
    for attempt in 1..=2 {
        assert_eq!(receiver.expect_payload(b"retried").task_id, id, "attempt {attempt}");
    }
    let elapsed = start.elapsed();
    assert!(
        elapsed >= Duration::from_millis(2_100),
        "{elapsed:?} is less than the timeout plus the backoff"
    );
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
    assert_eq!(node.metric("boomerang_dead_letters"), 0.0);
    receiver.assert_no_delivery();
}

#[test]
fn receiver_closing_after_each_response_gets_all_tasks() {
    const TASKS: usize = 200;
    let receiver = Receiver::start(ServeMode::Concurrent, |_, _| ReceiverAction::AcceptAndClose);
    let (node, mut client) = start_with_client(&[], &receiver, fixed_retry(5, 50));
    let mut missing: BTreeSet<String> =
        (0..TASKS as u64).map(|n| client.register_once(b"x", 300 + n).0).collect();
    while !missing.is_empty() {
        missing.remove(&receiver.next().task_id);
    }
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
    assert_eq!(node.metric("boomerang_dead_letters"), 0.0);
}

#[test]
fn single_connection_receiver_gets_all_tasks() {
    // There are more tasks than the node may open connections to one receiver. All are due at about
    // the same time, and each has only one attempt.
    const TASKS: usize = 100;
    let receiver = Receiver::start(ServeMode::OneAtATime, |_, _| ReceiverAction::Accept);
    let (node, mut client) = start_with_client(&[], &receiver, fixed_retry(1, 0));
    for round in 0..2 {
        let task = Task { payload: b"x".to_vec(), delay_ms: 500, repeat_interval_ms: 0 };
        let register = client.frame(Payload::RegistrationRequest(task));
        client.raw.send_bytes(&register.repeat(TASKS));
        let mut missing = BTreeSet::new();
        for _ in 0..TASKS {
            let response = client.read_response();
            let Payload::RegistrationResponse(response) = response else {
                panic!("expected a registration response, got {response:?}")
            };
            missing.insert(response.task_id);
        }
        let start = Instant::now();
        while !missing.is_empty() {
            let delivery = receiver.next();
            assert!(
                missing.remove(&delivery.task_id),
                "an acknowledged task was delivered twice: {delivery:?}"
            );
        }
        eprintln!("round {round}: {TASKS} tasks in {:?}", start.elapsed());
        node.wait_for_metric("boomerang_tasks_pending", 0.0);
        assert_eq!(node.metric("boomerang_dead_letters"), 0.0);
    }
    assert_eq!(node.metric("boomerang_attempts_failed_total"), 0.0);
}

#[test]
fn callback_connections_are_reused() {
    const ROUNDS: usize = 20;
    const TASKS: usize = 20;
    let receiver = Receiver::accepting();
    let (node, mut client) = start_with_client(&[], &receiver, fixed_retry(1, 0));
    let task = Task { payload: b"x".to_vec(), delay_ms: 50, repeat_interval_ms: 0 };
    let register = client.frame(Payload::RegistrationRequest(task));
    let mut connections = BTreeSet::new();
    for _ in 0..ROUNDS {
        client.raw.send_bytes(&register.repeat(TASKS));
        for _ in 0..TASKS {
            client.read_response();
        }
        connections.extend((0..TASKS).map(|_| receiver.next().connection));
    }
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
    eprintln!("{} connections for {} callbacks", connections.len(), ROUNDS * TASKS);
    let used = connections.len();
    let callbacks = ROUNDS * TASKS;
    assert!(used < callbacks / 4, "connections were not reused: {used} for {callbacks} callbacks");
}

/// The original protocol selects one of four callback protocols by number.
#[test]
fn all_original_callback_protocols_deliver() {
    use boomerang_core::Protocol;
    use boomerang_receiver::Receiver as AnyProtocolReceiver;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let node = NodeProcess::start(&[]);
    for (number, protocol) in
        [(0, Protocol::Tcp), (1, Protocol::Grpc), (2, Protocol::Http), (3, Protocol::Udp)]
    {
        let (receiver, mut deliveries) = runtime
            .block_on(AnyProtocolReceiver::channel_for(protocol, "127.0.0.1:0", 10))
            .unwrap();
        let address = receiver.local_addr();
        let endpoint = match protocol {
            Protocol::Http => format!("http://{address}/callback"),
            Protocol::Grpc => format!("http://{address}"),
            Protocol::Tcp | Protocol::Udp => address.to_string(),
            Protocol::Queue
            | Protocol::Workflow
            | Protocol::Destination
            | Protocol::Nats
            | Protocol::Kafka
            | Protocol::Amqp => {
                unreachable!("not a callback protocol of the original server")
            }
        };
        let client_id = format!("by-{protocol}");
        let response = node.admin().put_client(ClientRegistrationRequest {
            password: password_of(&client_id),
            client_id: client_id.clone(),
            callback: Some(common::legacy::CallbackConfig { protocol: number, endpoint }),
            ..Default::default()
        });
        assert_eq!(response.status, OK, "{response:?}");
        let mut client = Client::login(node.started.tcp, &client_id, &password_of(&client_id));
        let (id, _) = client.register_once(b"hello", 100);
        let next_delivery =
            async { tokio::time::timeout(common::TIMEOUT, deliveries.recv()).await };
        let received =
            runtime.block_on(next_delivery).expect("timed out waiting for the delivery").unwrap();
        let actual = (received.task_id.to_string(), received.payload.as_ref());
        assert_eq!(actual, (id, &b"hello"[..]), "task ID and payload over {protocol}");
        assert_eq!(
            (received.protocol, received.client_id),
            (protocol, client_id),
            "protocol and client"
        );
        node.wait_for_metric("boomerang_tasks_pending", 0.0);
    }
}

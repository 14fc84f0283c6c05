//! Tests request routing in a three-node cluster, where any node accepts a request and the shard's
//! leader executes it. Forwarding is transparent to clients of the original protocol, clients that
//! follow redirects receive the leader's address, and the Rust client hides leader failures from
//! its caller.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::client::{client_options, credentials};
use crate::common::cluster::SHARDS;
use crate::common::legacy::{self, ERROR, ListTasksRequest, OK, SESSION_EXPIRED};
use crate::common::node::ADMIN_PASSWORD;
use crate::common::tasks::{Created, TaskRequests, list_unfinished};
use crate::common::three_nodes::{ProtoClient, ThreeNodes};
use crate::common::{TIMEOUT, eventually, http_get};
use boomerang_client::{Client, ClientError, Options};
use boomerang_core::{
    Callback, ClientNumber, IdempotencyHash, ItemId, NamespaceId, Owner, Protocol, Slot, Slots,
};
use boomerang_receiver::Receiver;
use boomerang_wire::proto::{self, Status, boomerang_envelope::Payload};

const HOUR_MS: u64 = 3_600_000;

/// Returns the shard that owns `slot` in the test cluster.
fn owner_of(slot: Slot) -> u32 {
    Slots::even(SHARDS).shard_of(slot).0.into()
}

fn shard_of(task_id: &str) -> u32 {
    owner_of(task_id.parse::<ItemId>().unwrap().slot())
}

/// A task registered on one node can be read, listed and cancelled on every node.
#[test]
#[ignore = "ci: cluster"]
fn any_node_serves_original_protocol_client() {
    let cluster = ThreeNodes::start();
    let mut clients: Vec<legacy::Client> = cluster.nodes.iter().map(|node| node.admin()).collect();
    clients[0].add_client("orders", "127.0.0.1:9", None);
    // The other two nodes may not have replicated the new client yet, in which case they query the
    // leader.
    let mut orders: Vec<legacy::Client> = cluster
        .nodes
        .iter()
        .map(|node| {
            legacy::Client::login(node.started.tcp, "orders", &legacy::password_of("orders"))
        })
        .collect();

    // A node may put registrations that arrive close together in the same shard, so continue until
    // every shard has a task.
    let mut tasks = BTreeMap::new();
    let mut shards = BTreeSet::new();
    let deadline = Instant::now() + TIMEOUT;
    while tasks.len() < 60 || shards.len() < usize::from(SHARDS) {
        assert!(
            Instant::now() < deadline,
            "{} tasks reached only the shards {shards:?}",
            tasks.len()
        );
        let n = tasks.len() as u64;
        let payload = format!("task {n}");
        // Spread the due times, in an order that differs from the registration order.
        let (task_id, due_ms) = orders[n as usize % 3]
            .register_once(payload.as_bytes(), HOUR_MS + (n * 37) % 60 * 1_000);
        shards.insert(shard_of(&task_id));
        tasks.insert(task_id, (payload, due_ms));
    }

    for client in &mut orders {
        for limit in [7, 0] {
            let listed = client.list_all(&ListTasksRequest { limit, ..Default::default() });
            assert_eq!(listed.len(), tasks.len(), "tasks of all shards, in pages of {limit}");
            let due: Vec<u64> = listed.iter().map(|task| task.expiration_ms).collect();
            assert!(due.is_sorted(), "tasks should be in due order across shards: {due:?}");
            let mismatched_task =
                listed.iter().find(|task| tasks[&task.task_id].0.as_bytes() != task.payload);
            assert_eq!(mismatched_task, None, "a listed payload differs from the registered one");
        }
        for (task_id, (payload, due_ms)) in &tasks {
            let task = client.get(task_id).task.expect("every node should find the task");
            let actual = (task.payload.as_slice(), task.expiration_ms);
            assert_eq!(actual, (payload.as_bytes(), *due_ms), "payload and due time");
        }
    }
    for (n, task_id) in tasks.keys().enumerate() {
        // The node may or may not lead the task's shard.
        assert_eq!(orders[n % 3].cancel(task_id).status, OK, "any node should cancel the task");
        assert_eq!(
            orders[(n + 1) % 3].get(task_id).status,
            ERROR,
            "no node should find a cancelled task"
        );
    }
    let remaining = orders[1].list_all(&ListTasksRequest::default());
    assert_eq!(remaining, [], "no task should remain after all were cancelled");
    let forwarded: f64 =
        cluster.nodes.iter().map(|node| node.metric("boomerang_requests_forwarded_total")).sum();
    assert!(forwarded > 0.0, "no node forwarded a request, so forwarding was not tested");

    check_client_removal_ends_all_sessions(&mut clients, &mut orders);
}

fn check_client_removal_ends_all_sessions(
    admins: &mut [legacy::Client],
    orders: &mut [legacy::Client],
) {
    for client in orders.iter_mut() {
        assert_eq!(client.refresh().status, OK, "session refresh before the client is removed");
    }
    // This node does not have to lead the system shard.
    assert_eq!(admins[2].remove_client("orders").status, OK, "any node should remove a client");
    for client in orders {
        eventually("the session ends on every node", || {
            (client.refresh().status == SESSION_EXPIRED).then_some(())
        });
    }
}

fn task(payload: &str) -> proto::Task {
    let callback = proto::CallbackConfig { endpoint: "127.0.0.1:9".into(), ..Default::default() };
    proto::Task {
        payload: payload.to_owned().into(),
        delay_ms: HOUR_MS,
        callback: Some(callback),
        ..Default::default()
    }
}

fn registration_response(response: Payload) -> proto::RegistrationResponse {
    match response {
        Payload::RegistrationResponse(response) => response,
        other => panic!("expected a registration response, got {other:?}"),
    }
}

/// A client that follows redirects gets the leader's address immediately. For other clients, the
/// node forwards the request.
#[test]
#[ignore = "ci: cluster"]
fn redirect_points_to_shard_leader() {
    let cluster = ThreeNodes::start();
    let leaders = cluster.leaders(1).unwrap();
    let mut sessions: Vec<ProtoClient> =
        (0..3).map(|node| cluster.proto_client(node, true)).collect();
    assert_eq!((sessions[0].session.nodes, sessions[0].session.client_id.as_str()), (3, "admin"));
    let proto::AuthResponse { client_number, namespace_number, .. } = sessions[0].session;
    let admin =
        Owner { client: ClientNumber(client_number), namespace: NamespaceId(namespace_number) };
    for n in 0..30 {
        let key = format!("key {n}");
        let shard = owner_of(IdempotencyHash::new(admin, &key).unwrap().slot());
        let leader = leaders[&shard];
        let keyed = proto::Task { idempotency_key: key, ..task("keyed") };
        // The two nodes that do not lead the shard redirect.
        for offset in 1..=2 {
            let response = registration_response(
                sessions[(leader + offset) % 3].call(Payload::RegistrationRequest(keyed.clone())),
            );
            let detail = response
                .detail
                .as_ref()
                .unwrap_or_else(|| panic!("response without detail: {response:?}"));
            assert_eq!(
                (response.status(), detail.shard),
                (Status::NotLeader, shard),
                "{}",
                response.error_message
            );
            assert_eq!(
                detail.leader_address,
                cluster.nodes[leader].started.tcp.to_string(),
                "leader address of shard {shard}"
            );
            assert!(detail.term > 0, "the redirect should include the leader's term: {detail:?}");
        }
        let first = registration_response(
            sessions[leader].call(Payload::RegistrationRequest(keyed.clone())),
        );
        assert_eq!((first.status(), shard_of(&first.task_id)), (Status::Ok, shard), "{first:?}");
        // Forwarding the same key from another node returns the same task.
        let mut forwarding_client = cluster.proto_client((leader + 1) % 3, false);
        let again =
            registration_response(forwarding_client.call(Payload::RegistrationRequest(keyed)));
        let actual = (again.status(), again.duplicate, &again.task_id);
        assert_eq!(
            actual,
            (Status::Ok, true, &first.task_id),
            "the same key, forwarded by another node: {again:?}"
        );
        // Lookups by task ID are redirected too.
        let get = proto::GetTaskRequest { task_id: first.task_id, ..Default::default() };
        for (node, session) in sessions.iter_mut().enumerate() {
            let response = session.call(Payload::GetTaskRequest(get.clone()));
            let Payload::GetTaskResponse(response) = response else {
                panic!("expected a task response, got {response:?}")
            };
            let expected = if node == leader { Status::Ok } else { Status::NotLeader };
            assert_eq!(
                response.status(),
                expected,
                "node {node}, while {leader} leads: {}",
                response.error_message
            );
        }
    }
    check_registration_batch_routing(&cluster);
    check_cancellation_batch_routing(&cluster);
    check_http_shard_map(&cluster, &leaders);
}

/// Sends the same batch to each node. Only the tasks with an idempotency key are deduplicated.
fn check_registration_batch_routing(cluster: &ThreeNodes) {
    let tasks = (0..200).map(|n| {
        let idempotency_key = if n % 2 == 0 { format!("batch {n}") } else { String::new() };
        proto::Task { idempotency_key, ..task(&n.to_string()) }
    });
    let batch = proto::CreateTasksRequest { tasks: tasks.collect(), origin: None };
    let mut ids: Vec<Vec<String>> = Vec::new();
    for node in 0..3 {
        let response = registration_batch_response(
            cluster.proto_client(node, false).call(Payload::CreateTasksRequest(batch.clone())),
        );
        assert_eq!(
            (response.status(), response.responses.len()),
            (Status::Ok, 200),
            "{}",
            response.error_message
        );
        let rejected: Vec<_> =
            response.responses.iter().filter(|response| response.status() != Status::Ok).collect();
        assert!(rejected.is_empty(), "node {node} rejected tasks in a batch: {rejected:?}");
        ids.push(response.responses.into_iter().map(|response| response.task_id).collect());
    }
    let [first, second, third] = <[_; 3]>::try_from(ids).unwrap();
    for (index, ((one, two), three)) in first.iter().zip(&second).zip(&third).enumerate() {
        let has_same_id = one == two && two == three;
        assert_eq!(
            has_same_id,
            index % 2 == 0,
            "task {index} should be deduplicated if and only if it has a key"
        );
    }
}

fn registration_batch_response(response: Payload) -> proto::CreateTasksResponse {
    match response {
        Payload::CreateTasksResponse(response) => response,
        other => panic!("expected a registration batch response, got {other:?}"),
    }
}

fn cancellation_batch_response(response: Payload) -> proto::CancelTasksResponse {
    match response {
        Payload::CancelTasksResponse(response) => response,
        other => panic!("expected a cancellation batch response, got {other:?}"),
    }
}

fn cancellations(response: Payload) -> Vec<proto::CancellationResponse> {
    let response = cancellation_batch_response(response);
    assert_eq!(
        response.status(),
        Status::Ok,
        "status of the cancellation batch: {}",
        response.error_message
    );
    response.responses
}

/// Each cancellation takes effect once, whichever node receives it. A client that follows redirects
/// gets a redirect for each task whose shard another node leads.
fn check_cancellation_batch_routing(cluster: &ThreeNodes) {
    let tasks = (0..120)
        .map(|n| proto::Task { idempotency_key: format!("cancel {n}"), ..task(&n.to_string()) });
    let batch = proto::CreateTasksRequest { tasks: tasks.collect(), origin: None };
    let response = registration_batch_response(
        cluster.proto_client(0, false).call(Payload::CreateTasksRequest(batch)),
    );
    let ids: Vec<String> =
        response.responses.into_iter().map(|response| response.task_id).collect();
    let cancel_via = |node, redirects, task_ids: &[String]| {
        let task_ids = task_ids.to_vec();
        let request = Payload::CancelTasksRequest(proto::CancelTasksRequest { task_ids });
        cluster.proto_client(node, redirects).call(request)
    };
    let leaders = cluster.leaders(0).unwrap();
    // Send 30 IDs and one invalid ID to each of two nodes.
    for (node, ids) in ids.chunks(30).take(2).enumerate() {
        let mut requested = ids.to_vec();
        requested.insert(7, "nonsense".into());
        let responses = cancellations(cancel_via(node, false, &requested));
        assert_eq!(
            responses.len(),
            requested.len(),
            "number of responses in the cancellation batch"
        );
        for (index, response) in responses.iter().enumerate() {
            let expected = if index == 7 { Status::InvalidRequest } else { Status::Ok };
            assert_eq!(response.status(), expected, "{index}: {}", response.error_message);
        }
        let again = cancellations(cancel_via(2, false, &requested));
        let duplicates = again.iter().filter(|response| response.duplicate).count();
        assert_eq!(duplicates, ids.len(), "cancelling again should change nothing: {again:?}");
    }
    // Offer the other 60 to each node in turn, as a client that follows redirects.
    let mut remaining = ids[60..].to_vec();
    for node in 0..3 {
        let responses = cancellations(cancel_via(node, true, &remaining));
        let mut redirected = Vec::new();
        for (id, response) in remaining.into_iter().zip(responses) {
            let leader = leaders[&shard_of(&id)];
            if leader == node {
                assert_eq!(response.status(), Status::Ok, "{}", response.error_message);
                continue;
            }
            assert_eq!(
                response.status(),
                Status::NotLeader,
                "task {id} at node {node}: {}",
                response.error_message
            );
            let address = response.detail.unwrap().leader_address;
            assert_eq!(
                address,
                cluster.nodes[leader].started.tcp.to_string(),
                "leader address for task {id}"
            );
            redirected.push(id);
        }
        remaining = redirected;
    }
    assert!(remaining.is_empty(), "every node redirected these tasks: {remaining:?}");
    let too_many = vec![ids[0].clone(); 10_001];
    let response = cancellation_batch_response(cancel_via(0, false, &too_many));
    assert_eq!(
        (response.status(), response.responses.len()),
        (Status::InvalidRequest, 0),
        "10,001 cancellations"
    );
    assert!(response.error_message.starts_with("task_ids: 10001"), "{}", response.error_message);
    let response = cancellation_batch_response(cancel_via(0, false, &too_many[1..]));
    let actual = (response.status(), response.responses.len());
    assert_eq!(actual, (Status::Ok, 10_000), "10,000 cancellations: {}", response.error_message);
}

fn check_http_shard_map(cluster: &ThreeNodes, leaders: &BTreeMap<u32, usize>) {
    for (node, process) in cluster.nodes.iter().enumerate() {
        let (status, body) = http_get(process.started.http, "/v1/shards");
        let map: serde_json::Value = serde_json::from_str(&body).unwrap();
        let actual = (status, map["shards"].as_array().unwrap().len());
        assert_eq!(
            actual,
            (200, usize::from(SHARDS)),
            "status and number of shards of node {node}: {body}"
        );
        assert_eq!(
            http_get(process.started.http, "/readyz").0,
            200,
            "a follower should be ready too"
        );
        for (shard, leader) in leaders {
            assert_eq!(
                map["shards"][*shard as usize]["node"],
                *leader as u64 + 1,
                "leader of shard {shard}: {map}"
            );
            let (status, body) =
                http_get(process.started.http, &format!("/v1/shards/{shard}/leader"));
            assert_eq!(
                status,
                if node == *leader { 200 } else { 307 },
                "node {node}, while {leader} leads: {body}"
            );
        }
        assert_eq!(
            http_get(process.started.http, "/v1/shards/99/leader").0,
            404,
            "leader of an unknown shard"
        );
    }
}

fn options(cluster: &ThreeNodes, nodes: &[usize], receiver: &Receiver) -> Options {
    let addresses = nodes.iter().map(|node| cluster.nodes[*node].started.tcp.to_string()).collect();
    let mut options = client_options(addresses, credentials("admin", ADMIN_PASSWORD));
    // These tests cover failover, so they hedge as a user's client does.
    options.hedge_delay = Some(Duration::from_millis(400));
    options.callback =
        Some(Callback::new(Protocol::Tcp, &receiver.local_addr().to_string()).unwrap());
    options
}

fn task_due_in(payload: String, delay_ms: u64) -> proto::Task {
    proto::Task { payload: payload.into(), delay_ms, ..Default::default() }
}

/// Kills a leader while thousands of registrations are in flight, and then sends more, singly and
/// in batches. The caller must see no error, and each task must be stored once and fire.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "qualify: cluster"]
async fn qualify_rust_client_hides_leader_failure() {
    const TASKS: usize = 6_000;
    const BATCHES: usize = 20;
    const BATCH_SIZE: usize = 100;
    let mut cluster = tokio::task::spawn_blocking(ThreeNodes::start).await.unwrap();
    let (receiver, mut deliveries) = Receiver::channel("127.0.0.1:0", 100_000).await.unwrap();
    let options = options(&cluster, &[0], &receiver);
    let client = Arc::new(Client::connect(options).await.unwrap());
    let delay_ms = |n: usize| 8_000 + (n as u64 * 7) % 4_000;

    let mut pending = Vec::new();
    for n in 0..TASKS {
        if n == TASKS / 2 {
            // This leader is also the only node that the client was configured with. By now, the
            // client has discovered the others.
            cluster.nodes[0].kill();
        }
        pending.push(client.send(task_due_in(n.to_string(), delay_ms(n))).await.unwrap());
    }
    let mut batches = Vec::new();
    for batch in 0..BATCHES {
        let tasks = (0..BATCH_SIZE).map(|n| task_due_in(format!("{batch}.{n}"), delay_ms(n)));
        batches.push(client.send_tasks(tasks.collect()).await.unwrap());
    }
    let mut expected: HashMap<ItemId, String> = HashMap::new();
    let started = Instant::now();
    for (n, pending) in pending.into_iter().enumerate() {
        let registered_task =
            pending.await.map(Created::from).unwrap_or_else(|error| panic!("task {n}: {error}"));
        assert!(
            !registered_task.duplicate,
            "task {n} was registered once but reported as a duplicate: {registered_task:?}"
        );
        assert_eq!(
            expected.insert(registered_task.task_id, n.to_string()),
            None,
            "two tasks have the same ID"
        );
    }
    for (batch, pending) in batches.into_iter().enumerate() {
        for (n, registered_task) in pending.await.unwrap().into_iter().enumerate() {
            let registered_task = registered_task
                .map(Created::from)
                .unwrap_or_else(|error| panic!("batch {batch}, task {n}: {error}"));
            expected.insert(registered_task.task_id, format!("{batch}.{n}"));
        }
    }
    println!("all {} stored {:?} after the last was sent", expected.len(), started.elapsed());
    assert_eq!(expected.len(), TASKS + BATCHES * BATCH_SIZE, "number of distinct task IDs");

    let mut delivered: HashMap<String, BTreeSet<(ItemId, u64)>> = HashMap::new();
    let mut undelivered: HashMap<ItemId, String> = expected.clone();
    while !undelivered.is_empty() {
        let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await;
        let received = received
            .unwrap_or_else(|_| panic!("{} tasks did not fire", undelivered.len()))
            .unwrap();
        let payload = String::from_utf8(received.payload.to_vec()).unwrap();
        assert_eq!(
            expected.get(&received.task_id),
            Some(&payload),
            "delivery does not match any registered task: {received:?}"
        );
        undelivered.remove(&received.task_id);
        delivered.entry(payload).or_default().insert((received.task_id, received.occurrence));
    }
    // Payloads are unique, so two tasks with the same payload mean that a registration was stored
    // twice.
    let duplicate = delivered.iter().find(|(_, tasks)| tasks.len() > 1);
    assert_eq!(duplicate, None, "a registration was stored twice");
    assert_eq!(delivered.len(), expected.len(), "number of distinct payloads delivered");
}

/// Exercises the Rust client's requests before and after a failover, with a single seed node.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "ci: cluster"]
async fn rust_client_works_after_failover() {
    let mut cluster = tokio::task::spawn_blocking(ThreeNodes::start).await.unwrap();
    let (receiver, _deliveries) = Receiver::channel("127.0.0.1:0", 1_000).await.unwrap();
    let client = Client::connect(options(&cluster, &[1], &receiver)).await.unwrap();
    let mut ids = Vec::new();
    for n in 0..40 {
        let idempotency_key = if n % 2 == 0 { format!("k{n}") } else { String::new() };
        let registration = proto::Task { idempotency_key, ..task_due_in(n.to_string(), HOUR_MS) };
        ids.push(client.create(registration).await.unwrap().task_id);
    }
    cluster.nodes[2].kill();
    let killed = Instant::now();
    for id in &ids {
        assert_eq!(
            client.get_unfinished(*id).await.unwrap().map(|task| task.task_id),
            Some(id.to_string()),
            "task lookup after the leader was killed"
        );
    }
    println!("all {} were found {:?} after the kill", ids.len(), killed.elapsed());
    let again = proto::Task { idempotency_key: "k0".into(), ..task_due_in("0".into(), HOUR_MS) };
    let again = client.create(again).await.unwrap();
    assert!(
        again.duplicate && again.task_id == ids[0],
        "the caller's idempotency key should survive the failover: {again:?}"
    );
    let filter = proto::ListTasksRequest { limit: 1_000, ..list_unfinished() };
    assert_eq!(
        client.call(filter.clone()).await.unwrap().tasks.len(),
        ids.len(),
        "tasks listed after the leader was killed"
    );
    // Cancel half of them in one batch, which is routed to the current leaders.
    let (batch, ids) = ids.split_at(20);
    let cancelled = client.cancel_task_batch(batch).await.unwrap();
    assert!(
        cancelled.iter().all(|result| matches!(result, Ok(task) if !task.in_flight)),
        "{cancelled:?}"
    );
    for id in ids {
        // The client does not retry a cancellation that a failover interrupts, but the failover is
        // over by now.
        match client.cancel_task(&id.to_string()).await {
            Ok(cancelled) => assert!(!cancelled.in_flight, "{cancelled:?}"),
            Err(ClientError::ConnectionLost { .. }) => {
                panic!("connection lost after the failover had finished")
            }
            Err(error) => panic!("{error}"),
        }
    }
    let remaining = client.call(filter).await.unwrap().tasks;
    assert!(remaining.is_empty(), "no task should remain after all were cancelled: {remaining:?}");
    // The two surviving nodes lead all shards. The killed node rejoins as a follower.
    cluster.nodes[2].restart();
    let timeout = Duration::from_secs(30);
    tokio::time::timeout(timeout, async {
        while client.create(task_due_in("more".into(), HOUR_MS)).await.is_err() {}
    })
    .await
    .unwrap();
}

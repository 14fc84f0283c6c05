//! Tests of destinations, from storage to delivery, on an in-process node.

use std::time::Duration;

use boomerang_core::Role;
use boomerang_dispatch::DispatchSettings;
use boomerang_wire::convert::callback_to;
use boomerang_wire::proto;
use boomerang_wire::proto::put_destination_request::{
    self as messages, HttpHeaders as Headers, Secrets,
};
use serde_json::json;
use tokio::time::sleep;

use super::*;
use crate::test_util::{HOUR_MS, TestNode, assert_problem, local_task};

const URL: &str = "https://crm.example/hooks";
const OAUTH_URL: &str = "kafka+tls://h/t?token_url=https://idp/token";

/// Keeps the stored credentials.
fn put_request(url: &str, allowed_clients: &[&str]) -> PutDestinationRequest {
    let allowed_clients = allowed_clients.iter().map(ToString::to_string).collect();
    let settings = DestinationSettings { url: url.into(), allowed_clients, ..Default::default() };
    PutDestinationRequest { name: "crm".into(), settings: Some(settings), ..Default::default() }
}

fn with_credentials(request: PutDestinationRequest, token: &str) -> PutDestinationRequest {
    PutDestinationRequest {
        secrets: Some(Secrets { values: vec![format!("new {token}"), format!("old {token}")] }),
        headers: Some(Headers { values: [("X-Key".to_owned(), token.to_owned())].into() }),
        ..request
    }
}

async fn store(fixture: &TestNode, request: PutDestinationRequest) -> PutDestinationResponse {
    fixture.call(&fixture.admin(), request).await.unwrap()
}

/// Starts a node with the destination `crm`, which only the default client may use.
async fn start_node() -> TestNode {
    let fixture = TestNode::start().await.with_all_shards().await;
    store(&fixture, with_credentials(put_request(URL, &["orders"]), "swordfish")).await;
    fixture
}

fn callback(url: &str) -> Option<proto::CallbackConfig> {
    Some(callback_to(&Callback::from_url(url).unwrap().unwrap()))
}

fn dlq(url: &str) -> Option<proto::DlqPolicy> {
    Some(proto::DlqPolicy { destination: url.into() })
}

/// A task that is due in a second.
fn task(url: &str) -> proto::Task {
    proto::Task { callback: callback(url), delay_ms: 1_000, payload: "{}".into(), ..local_task() }
}

/// Waits for the given number of attempts in total, and returns the last one's callback.
async fn delivered(fixture: &TestNode, attempts: u64) -> Callback {
    fixture.wait_for_attempts(attempts).await;
    fixture.last_callback().expect("an attempt was made")
}

async fn audit_actions(fixture: &TestNode) -> Vec<String> {
    let request = proto::ListAuditRequest::default();
    let entries = fixture.call(&fixture.admin(), request).await.unwrap().entries;
    assert!(!format!("{entries:?}").contains("swordfish"), "{entries:?}");
    let actions = entries.into_iter().rev().map(|entry| entry.action);
    actions.filter(|action| action.starts_with("destination.")).collect()
}

#[tokio::test(start_paused = true)]
async fn put_reports_changes_and_keeps_pause_and_credentials() {
    let fixture = start_node().await;
    let pause = PauseDestinationRequest { name: "crm".into(), paused: true };
    fixture.call(&fixture.with_role(Role::Operator), pause).await.unwrap();
    let same = with_credentials(put_request(URL, &["orders"]), "swordfish");
    let unchanged = store(&fixture, same).await;
    assert!(!unchanged.created && unchanged.changed_fields.is_empty(), "{unchanged:?}");

    let moved = put_request("https://CRM.example:443/v2", &["*"]);
    for dry_run in [true, false] {
        let response = store(&fixture, PutDestinationRequest { dry_run, ..moved.clone() }).await;
        assert_eq!(response.changed_fields, ["url", "allowed_clients"], "dry_run: {dry_run}");
    }
    let listed = fixture.call(&fixture.admin(), ListDestinationsRequest::default()).await.unwrap();
    let Destination { paused, secret_count, header_names, .. } = &listed.destinations[0];
    assert_eq!((*paused, *secret_count, header_names.join(",")), (true, 2, "x-key".to_owned()));
    assert!(!format!("{listed:?}").contains("swordfish"), "{listed:?}");

    let rekeyed = store(&fixture, with_credentials(moved, "marlin")).await;
    assert_eq!(rekeyed.changed_fields, ["secrets", "headers"]);
    fixture.call(&fixture.admin(), DeleteDestinationRequest { name: "crm".into() }).await.unwrap();
    let expected =
        ["put", "pause", "put", "put", "delete"].map(|verb| format!("destination.{verb}"));
    assert_eq!(audit_actions(&fixture).await, expected);
}

#[tokio::test(start_paused = true)]
async fn new_origin_requires_credentials_again() {
    let fixture = start_node().await;
    for url in ["https://evil.example/hooks", "http://crm.example/hooks", "tcp://crm.example:443"] {
        let request = put_request(url, &[]);
        let problem = fixture.expect_rejection(&fixture.admin(), request.clone()).await;
        assert_problem(url, &problem, Code::InvalidRequest, "secrets: must be given again");
        let request = PutDestinationRequest { secrets: Some(Secrets::default()), ..request };
        let problem = fixture.expect_rejection(&fixture.admin(), request).await;
        assert_problem(url, &problem, Code::InvalidRequest, "headers: must be given again");
    }
}

#[tokio::test(start_paused = true)]
async fn unsaved_settings_are_tested_without_storing_or_moving_credentials() {
    let fixture = start_node().await;
    let request = |url: &str| TestDestinationRequest { destination: Some(put_request(url, &[])) };
    let tested = fixture.call(&fixture.admin(), request("https://crm.example/v2")).await.unwrap();
    assert!(tested.ok, "{tested:?}");
    let problem = fixture.expect_rejection(&fixture.admin(), request("https://evil.example")).await;
    assert_problem("new origin", &problem, Code::InvalidRequest, "secrets: must be given again");
    assert_eq!(audit_actions(&fixture).await, ["destination.put"]);
}

#[tokio::test(start_paused = true)]
async fn tests_are_throttled() {
    let fixture = start_node().await;
    let admin = fixture.admin();
    let now_ms = fixture.node.clock.now_ms();
    while fixture.node.throttle.admit(&admin.caller, "destination tests", now_ms).is_ok() {}
    let request = TestDestinationRequest { destination: Some(put_request(URL, &[])) };
    let problem = fixture.expect_rejection(&admin, request).await;
    assert_problem("throttle", &problem, Code::Overloaded, "too many destination tests");
}

#[tokio::test(start_paused = true)]
async fn change_based_on_an_outdated_row_is_not_applied() {
    let fixture = start_node().await;
    let namespace = NamespaceId::DEFAULT;
    let name = "crm".parse::<DestinationName>().unwrap();
    let old = read_destination(&fixture.node, namespace, &name).unwrap();
    store(&fixture, with_credentials(put_request(URL, &[]), "marlin")).await;
    let change = DestinationChange { namespace, name, old, new: None };
    assert!(!commit(&fixture.node, &fixture.admin(), change, "test", "").await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn invalid_settings_are_rejected() {
    let fixture = TestNode::start().await;
    for (request, expected) in [
        (put_request("queue://mail", &[]), "url: must begin with"),
        (put_request("destination://crm", &[]), "url: must begin with"),
        (put_request("https://me:word@h/", &[]), "url: must not contain credentials"),
        (put_request("https://h/#", &[]), "url: must not contain '#'"),
        (put_request("tcp://h", &[]), "url: 'h' is not host:port"),
        (put_request(URL, &[""]), "allowed_clients: is empty"),
        (with_credentials(put_request("tcp://h:1", &[]), "k"), "applies only to http"),
    ] {
        let problem = fixture.expect_rejection(&fixture.admin(), request).await;
        assert_problem(expected, &problem, Code::InvalidRequest, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn backup_contains_destinations() {
    let fixture = start_node().await;
    let fixture = Box::pin(fixture.restore_after(1_000, DispatchSettings::default())).await;
    let listed = fixture.call(&fixture.admin(), ListDestinationsRequest::default()).await.unwrap();
    assert_eq!(listed.destinations[0].secret_count, 2);
}

#[tokio::test(start_paused = true)]
async fn attempt_uses_the_current_destination() {
    let fixture = start_node().await;
    fixture.call(&fixture.client(), task("destination://crm/orders/17")).await.unwrap();
    let moved = put_request("https://new.example/v2/", &["orders"]);
    store(&fixture, with_credentials(moved, "marlin")).await;
    let Callback { endpoint, options, .. } = delivered(&fixture, 1).await;
    assert_eq!(endpoint.as_str(), "https://new.example/v2/orders/17");
    assert_eq!(options.headers, HttpHeaders::new([("x-key", "marlin")]).unwrap());
    let secrets: Vec<_> = options.signing_secrets().map(Secret::expose).collect();
    assert_eq!(secrets, ["new marlin", "old marlin"]);
}

#[tokio::test(start_paused = true)]
async fn missing_destination_is_retried() {
    let fixture = start_node().await;
    let retry = proto::RetryPolicy { max_attempts: 2, interval_ms: 10_000, ..Default::default() };
    let retried = proto::Task { retry: Some(retry), ..task("destination://crm") };
    fixture.call(&fixture.client(), retried).await.unwrap();
    fixture.call(&fixture.client(), task("destination://crm")).await.unwrap();
    fixture.call(&fixture.admin(), DeleteDestinationRequest { name: "crm".into() }).await.unwrap();
    sleep(Duration::from_secs(5)).await;
    let [dead_letter]: [_; 1] = fixture.dead_letters().await.try_into().unwrap();
    assert_eq!(dead_letter.failure.unwrap().text, "destination 'crm' does not exist");
    store(&fixture, put_request(URL, &["*"])).await;
    assert_eq!(delivered(&fixture, 1).await.endpoint.as_str(), URL);
}

#[tokio::test(start_paused = true)]
async fn revoked_client_fails_at_delivery_but_administrator_does_not() {
    let fixture = start_node().await;
    fixture.call(&fixture.client(), task("destination://crm/client")).await.unwrap();
    fixture.call(&fixture.admin(), task("destination://crm/admin")).await.unwrap();
    store(&fixture, put_request(URL, &[])).await;
    let dead_letter = fixture
        .wait_until("the task should fail", async || fixture.dead_letters().await.pop())
        .await;
    assert_eq!(dead_letter.failure.unwrap().class(), proto::FailureClass::Forbidden);
    assert_eq!(delivered(&fixture, 1).await.endpoint.as_str(), format!("{URL}/admin"));
}

#[tokio::test(start_paused = true)]
async fn administrator_sends_dead_letters_to_any_destination() {
    let fixture = start_node().await;
    fixture.set_receiver_behavior(crate::test_util::ReceiverBehavior::Reject);
    let task_id = fixture.call(&fixture.admin(), task("http://shop/")).await.unwrap().task_id;
    let dlq = dlq("destination://crm/dead");
    let update = proto::UpdateTaskRequest { task_id, dlq, ..Default::default() };
    fixture.call(&fixture.admin(), update).await.unwrap();
    assert_eq!(delivered(&fixture, 2).await.endpoint.as_str(), format!("{URL}/dead"));
    let request = proto::ListDeadLettersRequest::default();
    let dead_letters = fixture.call(&fixture.admin(), request).await.unwrap().dead_letters;
    assert_eq!(dead_letters[0].destination, "destination://crm/dead");
}

#[tokio::test(start_paused = true)]
async fn owner_cannot_edit_what_an_administrator_sends_to_a_destination() {
    let fixture = start_node().await;
    fixture.set_receiver_behavior(crate::test_util::ReceiverBehavior::Reject);
    let owner = fixture.other_client();
    let admin = fixture.admin();
    let url = "destination://crm";
    let task_id = fixture.call(&owner, task("http://shop/")).await.unwrap().task_id;
    for (callback, dlq) in [(None, dlq(url)), (callback(url), dlq(""))] {
        let update = proto::UpdateTaskRequest { task_id: task_id.clone(), ..Default::default() };
        let retarget = proto::UpdateTaskRequest { callback, dlq, ..update.clone() };
        fixture.call(&admin, retarget).await.unwrap();
        let edit = proto::UpdateTaskRequest { payload: Some("forged".into()), ..update };
        let problem = fixture.expect_rejection(&owner, edit.clone()).await;
        assert_problem("update", &problem, Code::Unauthorized, "may not use destination");

        // That check reads the task, so an overloaded node must reject the update before it.
        fixture.fall_behind_with_compaction().await;
        let problem = fixture.expect_rejection(&owner, edit).await;
        assert_problem("update under overload", &problem, Code::Overloaded, "compaction");
        fixture.node.cluster.groups().disks().set_compaction_behind(false);
    }
    let failed = async || {
        let request = proto::ListDeadLettersRequest::default();
        fixture.call(&owner, request).await.unwrap().dead_letters.pop()
    };
    let dead_letter = fixture.wait_until("the task should fail", failed).await;
    let replay = proto::ReplayDeadLetterRequest {
        dead_letter_id: dead_letter.dead_letter_id,
        payload: None,
    };
    let edit = proto::ReplayDeadLetterRequest { payload: Some("forged".into()), ..replay.clone() };
    let problem = fixture.expect_rejection(&owner, edit).await;
    assert_problem("replay", &problem, Code::Unauthorized, "may not use destination");
    fixture.call(&owner, replay).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn unusable_target_is_rejected_wherever_it_can_be_set() {
    let fixture = start_node().await;
    let client = fixture.other_client();
    let admin = fixture.admin();
    let task_id = fixture.call(&client, local_task()).await.unwrap().task_id;
    for (url, code, text) in [
        ("destination://crm", Code::Unauthorized, "may not use destination 'crm'"),
        ("destination://nope", Code::InvalidRequest, "destination 'nope' does not exist"),
        ("workflow://nope", Code::InvalidRequest, "workflow 'nope' does not exist"),
    ] {
        let schedule = proto::Task {
            name: "nightly".into(),
            schedule: true,
            repeat_interval_ms: HOUR_MS,
            origin: None,
            ..task(url)
        };
        for request in [task(url), schedule, proto::Task { dlq: dlq(url), ..local_task() }] {
            assert_problem(url, &fixture.expect_rejection(&client, request).await, code, text);
        }
        let task_id = task_id.clone();
        let update =
            proto::UpdateTaskRequest { task_id, callback: callback(url), ..Default::default() };
        assert_problem(url, &fixture.expect_rejection(&client, update).await, code, text);
        let defaults = proto::ClientRegistrationRequest {
            client_id: "billing".into(),
            password: "a password".into(),
            callback: callback(url),
            ..Default::default()
        };
        assert_problem(url, &fixture.expect_rejection(&admin, defaults).await, code, text);
    }
}

#[tokio::test(start_paused = true)]
async fn workflow_step_uses_a_destination_with_its_authors_permission() {
    let fixture = start_node().await;
    let author = fixture.client();
    let other = fixture.other_client();
    let step =
        json!({"id": "a", "callback": {"destination": "crm", "path": "/a", "method": "PUT"}});
    let text = json!({"steps": [step]}).to_string();
    let put = proto::PutWorkflowRequest { name: "w".into(), text, ..Default::default() };
    let problem = fixture.expect_rejection(&other, put.clone()).await;
    assert_problem("another author", &problem, Code::Unauthorized, "steps.a.callback: client");
    fixture.call(&author, put).await.unwrap();
    let start = proto::CreateRunRequest { name: "w".into(), ..Default::default() };
    let problem = fixture.expect_rejection(&other, start.clone()).await;
    assert_problem("another starter", &problem, Code::Unauthorized, "destination");
    // The starter is not in `allowed_clients`, but the author is.
    fixture.call(&fixture.admin(), start).await.unwrap();
    let Callback { endpoint, options, .. } = delivered(&fixture, 1).await;
    assert_eq!((endpoint.to_string(), options.method), (format!("{URL}/a"), Some(HttpMethod::Put)));
}

fn login(mechanism: &str) -> messages::BrokerCredentials {
    let username = "app".to_owned();
    let password = "swordfish".to_owned();
    messages::BrokerCredentials {
        username,
        password,
        mechanism: mechanism.into(),
        ..Default::default()
    }
}

fn put_broker(url: &str, credentials: messages::BrokerCredentials) -> PutDestinationRequest {
    PutDestinationRequest { credentials: Some(credentials), ..put_request(url, &["orders"]) }
}

#[tokio::test(start_paused = true)]
async fn broker_credentials_are_kept_only_for_the_same_servers() {
    let fixture = TestNode::start().await.with_all_shards().await;
    store(&fixture, put_broker("kafka://a,b/t", login("scram-sha-256"))).await;
    let moved = store(&fixture, put_request("kafka://B:9092,a/other", &["orders"])).await;
    assert_eq!(moved.changed_fields, ["url"]);
    assert!(!format!("{moved:?}").contains("swordfish"), "{moved:?}");
    assert_eq!(moved.destination.unwrap().credential_names, ["username", "password"]);
    for url in ["kafka://a,b,evil/t", "kafka+tls://a,b/t", "https://a/"] {
        let problem = fixture.expect_rejection(&fixture.admin(), put_request(url, &[])).await;
        assert_problem(url, &problem, Code::InvalidRequest, "credentials: must be given again");
    }

    fixture.call(&fixture.client(), task("destination://crm/customer%205")).await.unwrap();
    let options = broker_options(&delivered(&fixture, 1).await);
    assert_eq!(options.key.as_deref(), Some("customer 5".as_bytes()));
    assert_eq!(options.credentials.password.unwrap().expose(), "swordfish");

    let removed = store(&fixture, put_broker("kafka://c/t", Default::default())).await;
    assert_eq!(removed.changed_fields, ["url", "credentials"]);
    assert_eq!(audit_actions(&fixture).await.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn client_secret_is_kept_only_for_the_same_token_url_and_server_name() {
    let fixture = TestNode::start().await;
    store(&fixture, put_broker(OAUTH_URL, login(""))).await;
    let kept = store(&fixture, put_request(&format!("{OAUTH_URL}&compression=lz4"), &[])).await;
    assert_eq!(kept.destination.unwrap().mechanism, "oauthbearer");
    for url in [
        "kafka+tls://h/t",
        "kafka+tls://h/t?token_url=https://evil/token",
        "kafka+tls://h/t?token_url=https://idp/other",
        "kafka+tls://h/t?token_url=https://idp/token&server_name=evil",
    ] {
        let problem = fixture.expect_rejection(&fixture.admin(), put_request(url, &[])).await;
        assert_problem(url, &problem, Code::InvalidRequest, "credentials: must be given again");
        let destination = Some(put_request(url, &[]));
        let test = TestDestinationRequest { destination };
        let problem = fixture.expect_rejection(&fixture.admin(), test).await;
        assert_problem(url, &problem, Code::InvalidRequest, "credentials: must be given again");
    }
    let replaced = store(&fixture, put_broker("kafka+tls://h/t", login(""))).await;
    assert_eq!(replaced.destination.unwrap().mechanism, "plain");
}

#[tokio::test(start_paused = true)]
async fn new_credentials_keep_the_sasl_mechanism() {
    let fixture = TestNode::start().await;
    store(&fixture, put_broker("kafka://h/t", login("scram-sha-512"))).await;
    for (mechanism, changes, shown) in [("", 0, "scram-sha-512"), ("plain", 1, "plain")] {
        let stored = store(&fixture, put_broker("kafka://h/t", login(mechanism))).await;
        assert_eq!(stored.changed_fields.len(), changes, "mechanism '{mechanism}'");
        assert_eq!(stored.destination.unwrap().mechanism, shown);
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_broker_settings_are_rejected() {
    let fixture = TestNode::start().await;
    let token =
        |text: &str| messages::BrokerCredentials { token: text.into(), ..Default::default() };
    let with_ca = |url: &str| PutDestinationRequest {
        tls: Some(messages::BrokerTls { ca: "swordfish".into(), ..Default::default() }),
        ..put_request(url, &[])
    };
    let nkey = messages::BrokerCredentials { nkey: "swordfish".into(), ..Default::default() };
    let both = messages::BrokerCredentials { token: "t".into(), ..login("") };
    let no_user = messages::BrokerCredentials { username: String::new(), ..login("") };
    for (request, expected) in [
        (put_request("kafka://h", &[]), "url: must end in /TOPIC"),
        (put_broker(URL, login("")), "credentials: applies only to brokers"),
        (put_broker("kafka://h/t", login("gssapi")), "credentials.mechanism: must be"),
        (put_broker("nats://h/s", login("scram-sha-512")), "SCRAM applies only to Kafka"),
        (put_broker("amqp://h?exchange=e", token("t")), "token: applies only to NATS"),
        (put_broker("nats://h/s", login("oauthbearer")), "oauthbearer applies only to Kafka"),
        (put_broker("kafka://h/t", login("oauthbearer")), "needs ?token_url"),
        (put_broker(OAUTH_URL, login("plain")), "token_url needs the mechanism"),
        (put_broker(OAUTH_URL, token("t")), "token_url needs the mechanism"),
        (put_request(OAUTH_URL, &[]), "token_url needs the mechanism"),
        (put_broker("kafka://h/t?extension.a=b", login("")), "extension.NAME applies only"),
        (put_broker("nats://h/s", token("boomerang-sealed:x")), "must not start with"),
        (put_broker("nats://h/s", token("a\r\nPUB")), "control characters"),
        (put_broker("nats://h/s", token(&"t".repeat(5_000))), "the limit is 4096"),
        (put_broker("nats://h/s", nkey), "credentials.nkey: "),
        (put_broker("nats://h/s", both), "only one of"),
        (put_broker("nats://h/s", no_user), "must be given together"),
        (with_ca("nats://h/s"), "tls: applies only if"),
        (with_ca("nats+tls://h/s"), "tls.ca: must be"),
        (with_credentials(put_request("nats://h/s", &[]), "k"), "applies only to http"),
    ] {
        let problem = fixture.expect_rejection(&fixture.admin(), request).await;
        assert_problem(expected, &problem, Code::InvalidRequest, expected);
        assert!(!problem.text.contains("swordfish"), "{}", problem.text);
    }
}

/// In the original protocol, `DlqPolicy.destination` is any identifier.
#[tokio::test(start_paused = true)]
async fn broker_url_for_dead_letters_is_stored_but_gets_no_copy() {
    let fixture = TestNode::start().await;
    fixture.set_receiver_behavior(crate::test_util::ReceiverBehavior::Reject);
    let retry = Some(proto::RetryPolicy { max_attempts: 1, ..Default::default() });
    let request =
        proto::Task { dlq: dlq("kafka://failed"), retry, delay_ms: 1_000, ..local_task() };
    fixture.call(&fixture.client(), request).await.unwrap();
    let dead_letter =
        fixture.wait_until("a dead letter", async || fixture.dead_letters().await.pop()).await;
    assert_eq!(dead_letter.destination, "kafka://failed");
    assert!(dead_letter.copy.starts_with("not sent: a broker's URL"), "{}", dead_letter.copy);
}

#[tokio::test(start_paused = true)]
async fn delivery_id_is_shared_only_by_attempts() {
    let fixture = start_node().await;
    fixture.set_receiver_behavior(crate::test_util::ReceiverBehavior::Reject);
    let retry = proto::RetryPolicy { max_attempts: 2, interval_ms: 1_000, ..Default::default() };
    let request = proto::Task { retry: Some(retry), ..task("destination://crm") };
    fixture.call(&fixture.client(), request).await.unwrap();
    let id_of_attempt = async |number: u64| {
        fixture.wait_for_attempts(number).await;
        fixture.last_delivery_id().unwrap()
    };
    let first = id_of_attempt(1).await;
    assert_eq!(id_of_attempt(2).await, first);
    let dead_letter = fixture
        .wait_until("the task should fail", async || fixture.dead_letters().await.pop())
        .await;
    let dead_letter_id = dead_letter.dead_letter_id;
    let replay = proto::ReplayDeadLetterRequest { dead_letter_id, payload: None };
    fixture.call(&fixture.client(), replay).await.unwrap();
    assert_ne!(id_of_attempt(3).await, first, "a broker would discard the replay");
}

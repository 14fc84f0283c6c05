//! Access control over real connections: namespace roles, session revocation, JWTs, the audit log
//! and the encryption of stored secrets.

use boomerang_service::auth::test_issuer as issuer;
use boomerang_wire::convert::callback_to;
use boomerang_wire::proto::client_deregistration_request::Tasks;

use std::path::Path;
use std::time::{Duration, Instant};

use boomerang_client::{Client, ClientError, Credentials, Options};
use boomerang_core::{Callback, CallbackOptions, ClientId, Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_testkit::assert_timing;
use boomerang_wire::PROTOCOL;
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{self, Status};
use data_encoding::BASE64URL_NOPAD;
use hmac::{Hmac, KeyInit, Mac};
use issuer::{Issuer, Signer};
use serde_json::json;
use sha2::Sha256;
use tokio::sync::mpsc;

use crate::common::client::client_options;
use crate::common::node::{ADMIN_PASSWORD, NodeProcess, serve_until_exit};
use crate::common::raw::RawConnection;
use crate::common::tasks::{TaskRequests, list_unfinished, new_client};
use crate::common::three_nodes::ThreeNodes;
use crate::common::{self, until};

/// Maximum time from the response to an admin request until all affected sessions are revoked.
const REVOCATION_DELAY_MAX: Duration = Duration::from_secs(1);

fn options(node: &NodeProcess, credentials: Credentials) -> Options {
    let mut options = client_options(vec![node.started.tcp.to_string()], credentials);
    options.callback = Some(Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap());
    options
}

fn password(name: &str, password: &str) -> Credentials {
    Credentials::Password { client_id: name.parse().unwrap(), password: password.to_owned() }
}

async fn login(
    node: &NodeProcess,
    name: &str,
    namespace: Option<&str>,
) -> Result<Client, ClientError> {
    let secret = if name == ClientId::ADMIN { ADMIN_PASSWORD } else { "secret" };
    let namespace = namespace.map(|name| name.parse().unwrap());
    Client::connect(Options { namespace, ..options(node, password(name, secret)) }).await
}

async fn put_client(admin: &Client, name: &str, roles: &[&str]) {
    let roles = roles.iter().map(|role| role.to_string()).collect();
    let settings = proto::ClientRegistrationRequest { roles, ..new_client(name, "secret") };
    admin.call(settings).await.unwrap();
}

fn remove_client(name: &str, tasks: Tasks) -> proto::ClientDeregistrationRequest {
    proto::ClientDeregistrationRequest { client_id: name.into(), tasks: tasks.into() }
}

fn new_api_key(client: &str, valid_for_ms: u64) -> proto::CreateApiKeyRequest {
    proto::CreateApiKeyRequest { client_id: client.into(), valid_for_ms, ..Default::default() }
}

fn task_due_in_an_hour() -> proto::Task {
    proto::Task { delay_ms: 3_600_000, ..proto::Task::default() }
}

fn assert_unauthorized<T: std::fmt::Debug>(description: &str, result: Result<T, ClientError>) {
    let error = result.expect_err(&format!("{description} should be rejected"));
    assert_eq!(error.status(), Some(Status::Unauthorized), "{description}: {error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespaces_isolate_tasks_and_roles() {
    let node = NodeProcess::start(&[]);
    let admin = login(&node, "admin", None).await.unwrap();
    admin
        .call(proto::PutNamespaceRequest {
            name: "shop".into(),
            note: "what is sold".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    put_client(&admin, "till", &["producer@shop"]).await;
    put_client(&admin, "guard", &["operator@shop", "viewer"]).await;

    // A client with a role in only one namespace logs in to that namespace by default.
    let producer = login(&node, "till", None).await.unwrap();
    let shop_task = producer.create(task_due_in_an_hour()).await.unwrap().task_id;
    let default_task = admin.create(task_due_in_an_hour()).await.unwrap().task_id;
    assert_eq!(
        admin.get_unfinished(shop_task).await.unwrap(),
        None,
        "a task in another namespace must not be visible"
    );
    let shop_admin = login(&node, "admin", Some("shop")).await.unwrap();
    assert!(
        shop_admin.get_unfinished(shop_task).await.unwrap().is_some(),
        "a global administrator should be able to access every namespace"
    );
    let listed = shop_admin.call(list_unfinished()).await.unwrap().tasks;
    assert_eq!(
        listed.into_iter().map(|task| task.task_id).collect::<Vec<_>>(),
        [shop_task.to_string()],
        "a listing should cover only one namespace"
    );

    let operator = login(&node, "guard", None).await.unwrap();
    assert!(
        operator.get_unfinished(default_task).await.unwrap().is_some(),
        "a viewer should be able to read other clients' tasks"
    );
    assert_unauthorized(
        "cancelling a task as a viewer",
        operator.cancel_task(&default_task.to_string()).await,
    );
    let operator = login(&node, "guard", Some("shop")).await.unwrap();
    assert_unauthorized(
        "registering a task as an operator",
        operator.create(task_due_in_an_hour()).await,
    );
    assert_eq!(
        operator.cancel_task(&default_task.to_string()).await.unwrap_err().status(),
        Some(Status::NotFound),
        "a role should apply only in its namespace"
    );
    assert!(
        !operator.cancel_task(&shop_task.to_string()).await.unwrap().in_flight,
        "an operator should be able to cancel any task"
    );
    assert_unauthorized(
        "login to a namespace without a role",
        login(&node, "till", Some("default")).await,
    );
    assert_unauthorized(
        "login to an unknown namespace",
        login(&node, "till", Some("nowhere")).await,
    );
}

/// Sends a request in the session and returns whether it fails with `SessionExpired`.
fn is_session_expired(raw: &mut RawConnection, session_id: &str) -> bool {
    match raw.call(session_id, Payload::GetShardMapRequest(proto::GetShardMapRequest {})) {
        Payload::GetShardMapResponse(response) => response.status() == Status::SessionExpired,
        other => panic!("expected a shard map: {other:?}"),
    }
}

/// Opens a session on every node except the first.
fn open_sessions(
    cluster: &ThreeNodes,
    handshake: &proto::AuthHandshake,
) -> Vec<(RawConnection, String)> {
    let sessions = cluster.nodes[1..].iter().map(|node| {
        let mut raw = RawConnection::connect(node.started.tcp);
        let Payload::AuthResponse(response) =
            raw.call("", Payload::AuthHandshake(handshake.clone()))
        else {
            panic!("expected a handshake response")
        };
        assert_eq!(response.status(), Status::Ok, "{response:?}");
        (raw, response.session_id)
    });
    sessions.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn revoking_key_or_role_ends_sessions_on_every_node() {
    let cluster = ThreeNodes::start();
    let admin = login(&cluster.nodes[0], "admin", None).await.unwrap();
    let password_handshake = proto::AuthHandshake {
        client_id: "orders".into(),
        password: "secret".into(),
        protocol: PROTOCOL,
        ..Default::default()
    };
    put_client(&admin, "orders", &["producer", "viewer"]).await;
    let api_key = admin.call(new_api_key("orders", 0)).await.unwrap();
    let key_handshake =
        proto::AuthHandshake { token: api_key.key, protocol: PROTOCOL, ..Default::default() };
    let key_sessions = open_sessions(&cluster, &key_handshake);
    let password_sessions = open_sessions(&cluster, &password_handshake);
    admin.call(proto::RevokeApiKeyRequest { key_id: api_key.key_id }).await.unwrap();
    assert_sessions_end(key_sessions, "key revocation");
    put_client(&admin, "orders", &["producer"]).await;
    assert_sessions_end(password_sessions, "role removal");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn removing_client_cancels_its_tasks_on_all_nodes() {
    const TASKS: usize = 200;
    let cluster = ThreeNodes::start();
    let admin = login(&cluster.nodes[0], "admin", None).await.unwrap();
    put_client(&admin, "orders", &["producer"]).await;
    let orders = login(&cluster.nodes[0], "orders", None).await.unwrap();
    let registered = orders.create_batch(vec![task_due_in_an_hour(); TASKS]).await.unwrap();
    // A batch without idempotency keys goes to one shard. Keys spread the other tasks over the
    // shards of all nodes.
    let mut task_ids: Vec<_> =
        registered.into_iter().map(|result| result.unwrap().task_id).collect();
    for n in 0..20 {
        let idempotency_key = n.to_string();
        let task = proto::Task { idempotency_key, ..task_due_in_an_hour() };
        task_ids.push(orders.create(task).await.unwrap().task_id);
    }
    let removed = admin.call(remove_client("orders", Tasks::Cancel)).await.unwrap();
    assert_eq!((removed.tasks, removed.more), (task_ids.len() as u64, false));
    for task_id in task_ids {
        assert_eq!(
            admin.get_unfinished(task_id).await.unwrap(),
            None,
            "the removed client's task must be cancelled"
        );
    }
}

fn assert_sessions_end(sessions: Vec<(RawConnection, String)>, cause: &str) {
    let start = Instant::now();
    for (mut raw, session_id) in sessions {
        common::eventually(cause, || is_session_expired(&mut raw, &session_id).then_some(()));
    }
    let elapsed = start.elapsed();
    assert_timing!(
        elapsed <= REVOCATION_DELAY_MAX,
        "sessions stayed valid for {elapsed:?} after {cause}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_expires_with_its_api_key() {
    let node = NodeProcess::start(&[]);
    let admin = login(&node, "admin", None).await.unwrap();
    put_client(&admin, "orders", &[]).await;
    let api_key = admin.call(new_api_key("orders", 3_000)).await.unwrap();
    let key_client =
        Client::connect(options(&node, Credentials::Token(api_key.key))).await.unwrap();
    key_client.create(task_due_in_an_hour()).await.unwrap();
    let error =
        until("the API key expires", async || key_client.create(task_due_in_an_hour()).await.err())
            .await;
    assert_eq!(
        error.status(),
        Some(Status::Unauthorized),
        "an expired key must not open a new session: {error}"
    );
    let request = proto::ListApiKeysRequest { client_id: "orders".into(), ..Default::default() };
    let keys = admin.call(request).await.unwrap().keys;
    assert_eq!((keys.len(), keys[0].expires_at_ms), (1, api_key.expires_at_ms));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_persists_admin_actions_and_rejected_logins() {
    let mut node = NodeProcess::start_on_fixed_port(&[]);
    let admin = login(&node, "admin", None).await.unwrap();
    put_client(&admin, "orders", &["producer"]).await;
    for _ in 0..3 {
        assert_unauthorized(
            "a wrong password",
            Client::connect(options(&node, password("orders", "guessed"))).await,
        );
    }
    admin.call(remove_client("orders", Tasks::Reject)).await.unwrap();
    // Newest first, each as "CLIENT SOURCE ACTION SUBJECT COUNT".
    let entries = async |admin: &Client| {
        let page = admin.call(proto::ListAuditRequest::default()).await.unwrap();
        let lines = page.entries.into_iter().map(|entry| {
            let source = if entry.address.is_empty() { "node".to_owned() } else { entry.address };
            format!(
                "{} {source} {} {} {}",
                entry.client_id, entry.action, entry.subject, entry.count
            )
        });
        lines.collect::<Vec<_>>()
    };
    let expected = [
        "orders 127.0.0.1 login.refused  3",
        "admin 127.0.0.1 client.remove orders 1",
        "admin 127.0.0.1 client.register orders 1",
        " node client.register admin 1",
    ];
    assert_eq!(entries(&admin).await, expected);
    node.kill();
    node.restart();
    assert_eq!(
        entries(&login(&node, "admin", None).await.unwrap()).await,
        expected,
        "the audit log should survive a kill"
    );
}

/// Returns whether any file under `dir` contains `bytes`.
pub(super) fn any_file_contains(dir: &Path, bytes: &[u8]) -> bool {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files.into_iter().any(|path| match path.is_dir() {
        true => any_file_contains(&path, bytes),
        // A compaction may delete the file before it is read.
        false => std::fs::read(&path)
            .is_ok_and(|contents| contents.windows(bytes.len()).any(|window| window == bytes)),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_key_encrypts_webhook_secrets_at_rest() {
    const SECRET: &str = "a secret that nobody else has";
    let keys = tempfile::tempdir().unwrap();
    let file = keys.path().join("secrets.key");
    std::fs::write(&file, "1f".repeat(32)).unwrap();
    let encryption_flags = ["--secrets-key-file", file.to_str().unwrap()];
    for (flags, is_readable) in [(&[][..], true), (&encryption_flags[..], false)] {
        let mut node = NodeProcess::start_on_fixed_port(flags);
        let secret = Some(Secret::new(SECRET).unwrap());
        let (delivery_tx, mut deliveries) = mpsc::unbounded_channel();
        let on_delivery = move |received: &Received| {
            let _ = delivery_tx.send(received.clone());
            Reply::Accept.into()
        };
        let receiver = Receiver::listen(Protocol::Http, "127.0.0.1:0", secret.clone(), on_delivery)
            .await
            .unwrap();
        let admin = login(&node, "admin", None).await.unwrap();
        let url = format!("http://{}/due", receiver.local_addr());
        let options = CallbackOptions { secret, ..CallbackOptions::default() };
        let callback = Callback::new(Protocol::Http, &url).unwrap().with_options(options).unwrap();
        let registration = proto::Task {
            delay_ms: 500,
            callback: Some(callback_to(&callback)),
            ..proto::Task::default()
        };
        let task_id = admin.create(registration).await.unwrap().task_id;
        assert_eq!(
            any_file_contains(&node.data_dir(), SECRET.as_bytes()),
            is_readable,
            "with {flags:?}"
        );
        // Restart so that the node has to read the secret from disk.
        node.kill();
        node.restart();
        let received =
            tokio::time::timeout(common::TIMEOUT, deliveries.recv()).await.unwrap().unwrap();
        assert_eq!(received.task_id, task_id);
        assert!(received.http.as_ref().is_some_and(|http| http.signed), "{received:?}");
    }
    // A directory that was used with a key cannot be opened without it.
    let dir = tempfile::tempdir().unwrap();
    let node = NodeProcess::start_in(dir.path(), &encryption_flags);
    drop(node);
    let output = serve_until_exit(dir.path(), &[]);
    assert!(
        output.stderr.contains("sealed with key") && output.stderr.contains("--secrets-key-file"),
        "{}",
        output.stderr
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwt_is_verified_with_issuers_published_key() {
    let signers = ["RS256", "ES256", "EdDSA"].map(|algorithm| Signer::new(algorithm, algorithm));
    let issuer = Issuer::new(&signers.each_ref());
    let keys = format!("http://{}/keys", issuer.listen().await);
    let node = NodeProcess::start(&[
        "--jwt-keys",
        &keys,
        "--jwt-issuer",
        "us",
        "--jwt-audience",
        "boomerang",
    ]);
    let exp = common::now_ms() / 1000 + 3_600;
    let claims =
        json!({ "iss": "us", "aud": "boomerang", "sub": "lena", "exp": exp, "roles": ["viewer"] });
    let connect =
        async |token: String| Client::connect(options(&node, Credentials::Token(token))).await;
    for signer in &signers {
        connect(signer.token(&claims))
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", signer.header()));
    }
    let [rsa, ..] = &signers;
    let signed_with_public_key = {
        let header = json!({ "alg": "HS256", "kid": "RS256" });
        let message = format!(
            "{}.{}",
            issuer::encoded(header.to_string()),
            issuer::encoded(claims.to_string())
        );
        format!("{message}.{}", issuer::encoded(issuer::mac(issuer::PEM[0].as_bytes(), &message)))
    };
    for (description, token) in [
        ("a public key used as an HMAC secret", signed_with_public_key),
        ("an unknown key", rsa.token_with(&json!({ "alg": "RS256", "kid": "another" }), &claims)),
        ("a key for another algorithm", rsa.token_with(&json!({ "alg": "ES256", "kid": "ES256" }), &claims)),
        (
            "a wrong audience",
            rsa.token(&json!({ "iss": "us", "aud": "others", "sub": "lena", "exp": exp, "roles": ["viewer"] })),
        ),
    ] {
        assert_unauthorized(description, connect(token).await);
    }
}

/// Builds an HS256 JWT signed with `secret`.
fn hs256_token(secret: &[u8], claims: &serde_json::Value) -> String {
    let encode = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
    let message =
        format!("{}.{}", encode(r#"{"alg":"HS256","typ":"JWT"}"#), encode(&claims.to_string()));
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).unwrap();
    mac.update(message.as_bytes());
    format!("{message}.{}", BASE64URL_NOPAD.encode(&mac.finalize().into_bytes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jwt_grants_access_until_it_expires() {
    const SHARED_SECRET: &[u8] = b"a secret of the issuer and the nodes";
    let dir = tempfile::tempdir().unwrap();
    let keys = dir.path().join("keys.json");
    let key_set = json!({ "keys": [{ "kty": "oct", "k": BASE64URL_NOPAD.encode(SHARED_SECRET) }] });
    std::fs::write(&keys, key_set.to_string()).unwrap();
    let flags =
        ["--jwt-keys", keys.to_str().unwrap(), "--jwt-issuer", "us", "--jwt-audience", "boomerang"];
    let node = NodeProcess::start(&[&flags[..], &["--jwt-leeway", "0s"]].concat());
    let admin = login(&node, "admin", None).await.unwrap();
    admin
        .call(proto::PutNamespaceRequest { name: "shop".into(), ..Default::default() })
        .await
        .unwrap();
    let now_s = common::now_ms() / 1000;
    let claims = |exp: u64, roles: &[&str]| json!({ "iss": "us", "aud": "boomerang", "sub": "lena", "exp": exp, "roles": roles });
    let connect =
        async |token: String| Client::connect(options(&node, Credentials::Token(token))).await;

    let lena = connect(hs256_token(
        SHARED_SECRET,
        &claims(now_s + 3_600, &["producer@shop", "viewer@nowhere"]),
    ))
    .await
    .unwrap();
    let task_id = lena.create(task_due_in_an_hour()).await.unwrap().task_id;
    let second_session =
        connect(hs256_token(SHARED_SECRET, &claims(now_s + 3_600, &["producer@shop"])))
            .await
            .unwrap();
    assert!(
        second_session.get_unfinished(task_id).await.unwrap().is_some(),
        "tokens with the same subject should identify the same client"
    );
    // A registered client named like the JWT's subject is a different identity.
    put_client(&admin, "lena", &["producer@shop"]).await;
    let registered_client = login(&node, "lena", None).await.unwrap();
    assert_eq!(
        registered_client.get_unfinished(task_id).await.unwrap(),
        None,
        "a registered client must not see the JWT subject's tasks"
    );

    let valid_token = hs256_token(SHARED_SECRET, &claims(now_s + 3_600, &["admin@*"]));
    let (message, _) = valid_token.rsplit_once('.').unwrap();
    let unsigned = format!(
        "{}.{}.",
        BASE64URL_NOPAD.encode(br#"{"alg":"none"}"#),
        message.split_once('.').unwrap().1
    );
    for (description, token) in [
        (
            "a forged token",
            hs256_token(
                b"another secret of thirty-two bytes",
                &claims(now_s + 3_600, &["admin@*"]),
            ),
        ),
        ("an unsigned token", unsigned),
        ("an expired token", hs256_token(SHARED_SECRET, &claims(now_s - 1, &["viewer"]))),
        (
            "a token without a role in any existing namespace",
            hs256_token(SHARED_SECRET, &claims(now_s + 3_600, &["viewer@nowhere"])),
        ),
    ] {
        assert_unauthorized(description, connect(token).await);
    }
    let expires_s = common::now_ms() / 1000 + 4;
    let short_lived =
        connect(hs256_token(SHARED_SECRET, &claims(expires_s, &["viewer"]))).await.unwrap();
    let error =
        until("the JWT expires", async || short_lived.call(list_unfinished()).await.err()).await;
    assert_eq!(
        error.status(),
        Some(Status::Unauthorized),
        "an expired JWT must not open a new session: {error}"
    );
    assert!(common::now_ms() / 1000 >= expires_s, "the session ended before the JWT expired");
}

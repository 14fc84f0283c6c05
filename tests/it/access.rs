//! Who may do what, through real connections: roles in namespaces, what ends a session, tickets, the audit log.

use boomerang_service::auth::test_issuer as issuer;

use std::path::Path;
use std::time::{Duration, Instant};

use boomerang_client::{
    Cancelled, Client, ClientError, ClientSettings, Credentials, Due, Options, OwnSettings, Registration, TaskFilter,
    TasksOfRemoved,
};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_task::{Callback, CallbackOptions, ClientId, Protocol, Secret};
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

use crate::common::node::{ADMIN_PASSWORD, NodeProcess, serve_to_its_end};
use crate::common::raw::Raw;
use crate::common::trio::Trio;
use crate::common::{self, until};

/// From the answer to an administrator until nobody is in any more whom it concerns.
const ENDS_WITHIN: Duration = Duration::from_secs(1);

fn options(node: &NodeProcess, credentials: Credentials) -> Options {
    let mut options = Options::new(vec![node.started.tcp.to_string()], credentials);
    options.callback = Some(Callback::new(Protocol::Tcp, "127.0.0.1:1").unwrap());
    options
}

fn password(name: &str, password: &str) -> Credentials {
    Credentials::Password { client_id: name.parse().unwrap(), password: password.to_owned() }
}

async fn login(node: &NodeProcess, name: &str, namespace: Option<&str>) -> Result<Client, ClientError> {
    let secret = if name == ClientId::ADMIN { ADMIN_PASSWORD } else { "secret" };
    let namespace = namespace.map(|name| name.parse().unwrap());
    Client::connect(Options { namespace, ..options(node, password(name, secret)) }).await
}

async fn put(admin: &Client, name: &str, roles: &[&str]) {
    let roles = roles.iter().map(|role| role.parse().unwrap()).collect();
    let settings = ClientSettings { roles, ..ClientSettings::new(name.parse().unwrap(), "secret") };
    admin.register_client(settings).await.unwrap();
}

fn in_an_hour() -> Registration {
    Registration { due: Due::In(3_600_000), ..Registration::default() }
}

fn is_unauthorized<T: std::fmt::Debug>(what: &str, result: Result<T, ClientError>) {
    let error = result.expect_err(what);
    assert_eq!(error.status(), Some(Status::Unauthorized), "{what}: {error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_is_a_world_of_its_own() {
    let node = NodeProcess::start(&[]);
    let admin = login(&node, "admin", None).await.unwrap();
    admin.put_namespace(&"shop".parse().unwrap(), "what is sold").await.unwrap();
    put(&admin, "till", &["producer@shop"]).await;
    put(&admin, "guard", &["operator@shop", "viewer"]).await;

    // Where it has its only role, without being told.
    let till = login(&node, "till", None).await.unwrap();
    let of_shop = till.register(in_an_hour()).await.unwrap().task_id;
    let of_default = admin.register(in_an_hour()).await.unwrap().task_id;
    assert_eq!(admin.get(of_shop).await.unwrap(), None, "a task of another namespace is not found");
    let in_shop = login(&node, "admin", Some("shop")).await.unwrap();
    assert!(in_shop.get(of_shop).await.unwrap().is_some(), "an administrator of all works there as well");
    let listed = in_shop.list(TaskFilter::default()).await.unwrap().tasks;
    assert_eq!(listed.iter().map(|task| task.task_id).collect::<Vec<_>>(), [of_shop], "a list is of one namespace");

    let guard = login(&node, "guard", None).await.unwrap();
    assert!(guard.get(of_default).await.unwrap().is_some(), "a viewer sees what others have registered");
    is_unauthorized("a viewer cancels", guard.cancel(of_default).await);
    let guard = login(&node, "guard", Some("shop")).await.unwrap();
    is_unauthorized("an operator registers", guard.register(in_an_hour()).await);
    assert_eq!(guard.cancel(of_default).await.unwrap(), Cancelled::NotFound, "its power ends with the namespace");
    assert_eq!(guard.cancel(of_shop).await.unwrap(), Cancelled::Cancelled, "an operator cancels what is not its own");
    is_unauthorized("a client works where it is nobody", login(&node, "till", Some("default")).await);
    is_unauthorized("there is no such namespace", login(&node, "till", Some("nowhere")).await);
}

/// Whether a request on this session is refused because it has ended.
fn has_ended(raw: &mut Raw, session_id: &str) -> bool {
    match raw.ask(session_id, Payload::ShardMapRequest(proto::ShardMapRequest {})) {
        Payload::ShardMapResponse(answer) => answer.status() == Status::SessionExpired,
        other => panic!("a map was expected: {other:?}"),
    }
}

/// On every node but the first.
fn sessions(trio: &Trio, handshake: &proto::AuthHandshake) -> Vec<(Raw, String)> {
    let others = trio.nodes[1..].iter().map(|node| {
        let mut raw = Raw::connect(node.started.tcp);
        let Payload::AuthResponse(answer) = raw.ask("", Payload::AuthHandshake(handshake.clone())) else { panic!() };
        assert_eq!(answer.status(), Status::Ok, "{answer:?}");
        (raw, answer.session_id)
    });
    others.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn what_is_taken_away_ends_sessions_on_every_node() {
    let trio = Trio::start();
    let admin = login(&trio.nodes[0], "admin", None).await.unwrap();
    let orders: ClientId = "orders".parse().unwrap();
    let by_password = proto::AuthHandshake {
        client_id: orders.to_string(),
        password: "secret".into(),
        protocol: PROTOCOL,
        ..Default::default()
    };
    put(&admin, "orders", &["producer", "viewer"]).await;
    let made = admin.create_api_key(&orders, "a test", None).await.unwrap();
    let by_key = proto::AuthHandshake { token: made.key, protocol: PROTOCOL, ..Default::default() };
    let (with_key, with_password) = (sessions(&trio, &by_key), sessions(&trio, &by_password));
    admin.revoke_api_key(&made.key_id).await.unwrap();
    assert_sessions_end(with_key, "a revoked key");
    put(&admin, "orders", &["producer"]).await;
    assert_sessions_end(with_password, "a role that was taken away");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "ci: cluster"]
async fn a_client_is_removed_with_its_tasks_on_all_nodes() {
    const TASKS: usize = 200;
    let trio = Trio::start();
    let admin = login(&trio.nodes[0], "admin", None).await.unwrap();
    put(&admin, "orders", &["producer"]).await;
    let orders = login(&trio.nodes[0], "orders", None).await.unwrap();
    let registered = orders.register_batch(vec![in_an_hour(); TASKS]).await.unwrap();
    // Without a key a batch stays together; one after the other, they go to shards of all nodes.
    let mut task_ids: Vec<_> = registered.into_iter().map(|one| one.unwrap().task_id).collect();
    for _ in 0..20 {
        task_ids.push(orders.register(in_an_hour()).await.unwrap().task_id);
    }
    let name: ClientId = "orders".parse().unwrap();
    let removed = admin.deregister_client(&name, TasksOfRemoved::Cancel).await.unwrap();
    assert_eq!((removed.tasks, removed.more), (task_ids.len() as u64, false));
    for task_id in task_ids {
        assert_eq!(admin.get(task_id).await.unwrap(), None, "a task of a client that is gone with them");
    }
}

fn assert_sessions_end(sessions: Vec<(Raw, String)>, why: &str) {
    let began = Instant::now();
    for (mut raw, session_id) in sessions {
        common::eventually(why, || has_ended(&mut raw, &session_id).then_some(()));
    }
    let took = began.elapsed();
    assert_timing!(took <= ENDS_WITHIN, "sessions outlived {why} by {took:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_ends_with_the_key_it_was_opened_with() {
    let node = NodeProcess::start(&[]);
    let admin = login(&node, "admin", None).await.unwrap();
    put(&admin, "orders", &[]).await;
    let orders: ClientId = "orders".parse().unwrap();
    let made = admin.create_api_key(&orders, "for a moment", Some(Duration::from_secs(3))).await.unwrap();
    let with_key = Client::connect(options(&node, Credentials::Token(made.key))).await.unwrap();
    with_key.register(in_an_hour()).await.unwrap();
    let error = until("the key ends", async || with_key.register(in_an_hour()).await.err()).await;
    assert_eq!(error.status(), Some(Status::Unauthorized), "a new session is not opened with it either: {error}");
    let (keys, _) = admin.api_keys(Some(&orders), "").await.unwrap();
    assert_eq!((keys.len(), Some(keys[0].expires_at_ms)), (1, made.expires_at_ms));
}

#[test]
fn a_ticket_is_as_good_as_the_password_also_after_a_restart() {
    let mut node = NodeProcess::start_on_a_fixed_port(&[]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let shake_hands = |node: &NodeProcess, password: &str, ticket: bytes::Bytes| {
        let handshake = proto::AuthHandshake {
            client_id: "orders".into(),
            password: password.into(),
            protocol: PROTOCOL,
            wants_ticket: true,
            ticket,
            ..Default::default()
        };
        match Raw::connect(node.started.tcp).ask("", Payload::AuthHandshake(handshake)) {
            Payload::AuthResponse(answer) => answer,
            other => panic!("an answer to a handshake was expected: {other:?}"),
        }
    };
    let own = common::legacy::password_of("orders");
    let ticket = shake_hands(&node, &own, Default::default()).ticket;
    assert!(!ticket.is_empty(), "a ticket was asked for");
    node.kill();
    node.restart();
    // No password comes with it, so none was checked.
    let back = shake_hands(&node, "", ticket.clone());
    assert_eq!((back.status(), back.ticket.is_empty()), (Status::Ok, true), "a ticket brings no other: {back:?}");
    assert_eq!(shake_hands(&node, "", Default::default()).status(), Status::Unauthorized, "without a ticket");
    let changed = common::legacy::ClientRegistrationRequest {
        client_id: "orders".into(),
        password: "another one".into(),
        ..Default::default()
    };
    node.admin().put_client(changed);
    assert_eq!(shake_hands(&node, "", ticket).status(), Status::Unauthorized, "the password has changed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_done_and_who_was_refused_is_remembered() {
    let mut node = NodeProcess::start_on_a_fixed_port(&[]);
    let admin = login(&node, "admin", None).await.unwrap();
    put(&admin, "orders", &["producer"]).await;
    for _ in 0..3 {
        is_unauthorized("a wrong password", Client::connect(options(&node, password("orders", "guessed"))).await);
    }
    let orders: ClientId = "orders".parse().unwrap();
    admin.deregister_client(&orders, TasksOfRemoved::Refuse).await.unwrap();
    let entries = async |admin: &Client| {
        let page = admin.audit(0, 0).await.unwrap();
        let shown = page.entries.into_iter().map(|entry| {
            let from = if entry.address.is_empty() { "node".to_owned() } else { entry.address };
            format!("{} {from} {} {} {}", entry.client_id, entry.action, entry.subject, entry.count)
        });
        shown.collect::<Vec<_>>()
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
    assert_eq!(entries(&login(&node, "admin", None).await.unwrap()).await, expected, "after a kill");
}

/// Whether any file of the folder has these bytes in it.
fn is_in_a_file(folder: &Path, bytes: &[u8]) -> bool {
    let files = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    files.into_iter().any(|path| match path.is_dir() {
        true => is_in_a_file(&path, bytes),
        // One that is merged away meanwhile is not there.
        false => std::fs::read(&path).is_ok_and(|text| text.windows(bytes.len()).any(|part| part == bytes)),
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn webhook_secrets_are_on_no_disk_as_they_are() {
    const SECRET: &str = "a secret that nobody else has";
    let keys = tempfile::tempdir().unwrap();
    let file = keys.path().join("secrets.key");
    std::fs::write(&file, "1f".repeat(32)).unwrap();
    let sealing = ["--secrets-key-file", file.to_str().unwrap()];
    for (flags, is_readable) in [(&[][..], true), (&sealing[..], false)] {
        let mut node = NodeProcess::start_on_a_fixed_port(flags);
        let secret = Some(Secret::new(SECRET).unwrap());
        let (came, mut deliveries) = mpsc::unbounded_channel();
        let take = move |received: &Received| {
            let _ = came.send(received.clone());
            Reply::Accept.into()
        };
        let receiver = Receiver::listen(Protocol::Http, "127.0.0.1:0", secret.clone(), take).await.unwrap();
        let admin = login(&node, "admin", None).await.unwrap();
        let url = format!("http://{}/due", receiver.local_addr());
        let options = CallbackOptions { secret, ..CallbackOptions::default() };
        let callback = Callback::new(Protocol::Http, &url).unwrap().with(options).unwrap();
        let settings = OwnSettings { callback: Some(callback), ..OwnSettings::default() };
        let registration = Registration { due: Due::In(500), settings, ..Registration::default() };
        let task_id = admin.register(registration).await.unwrap().task_id;
        assert_eq!(is_in_a_file(&node.data_dir(), SECRET.as_bytes()), is_readable, "with {flags:?}");
        // Read from the disk again.
        node.kill();
        node.restart();
        let received = tokio::time::timeout(common::PATIENCE, deliveries.recv()).await.unwrap().unwrap();
        assert_eq!(received.task_id, task_id);
        assert!(received.http.as_ref().is_some_and(|http| http.signed), "{received:?}");
    }
    let folder = tempfile::tempdir().unwrap();
    let node = NodeProcess::start_in(folder.path(), &sealing);
    drop(node);
    let ended = serve_to_its_end(folder.path(), &[]);
    assert!(
        ended.stderr.contains("sealed with key") && ended.stderr.contains("--secrets-key-file"),
        "{}",
        ended.stderr
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_taken_by_the_key_that_its_issuer_shows_for_it() {
    let signers = ["RS256", "ES256", "EdDSA"].map(|algorithm| Signer::new(algorithm, algorithm));
    let issuer = Issuer::new(&signers.each_ref());
    let keys = format!("http://{}/keys", issuer.listen().await);
    let node = NodeProcess::start(&["--jwt-keys", &keys, "--jwt-issuer", "us", "--jwt-audience", "boomerang"]);
    let exp = common::now_ms() / 1000 + 3_600;
    let claims = json!({ "iss": "us", "aud": "boomerang", "sub": "lena", "exp": exp, "roles": ["viewer"] });
    let connect = async |token: String| Client::connect(options(&node, Credentials::Token(token))).await;
    for signer in &signers {
        connect(signer.token(&claims)).await.unwrap_or_else(|error| panic!("{}: {error}", signer.header()));
    }
    let [rsa, ..] = &signers;
    let by_public_key = {
        let header = json!({ "alg": "HS256", "kid": "RS256" });
        let message = format!("{}.{}", issuer::encoded(header.to_string()), issuer::encoded(claims.to_string()));
        format!("{message}.{}", issuer::encoded(issuer::mac(issuer::PEM[0].as_bytes(), &message)))
    };
    for (what, token) in [
        ("a public key taken for a secret", by_public_key),
        ("an unknown key", rsa.token_with(&json!({ "alg": "RS256", "kid": "another" }), &claims)),
        ("a key of another algorithm", rsa.token_with(&json!({ "alg": "ES256", "kid": "ES256" }), &claims)),
        (
            "for others",
            rsa.token(&json!({ "iss": "us", "aud": "others", "sub": "lena", "exp": exp, "roles": ["viewer"] })),
        ),
    ] {
        is_unauthorized(what, connect(token).await);
    }
}

/// A token as an issuer signs it that shares a secret with the node.
fn signed(secret: &[u8], claims: &serde_json::Value) -> String {
    let part = |text: &str| BASE64URL_NOPAD.encode(text.as_bytes());
    let message = format!("{}.{}", part(r#"{"alg":"HS256","typ":"JWT"}"#), part(&claims.to_string()));
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).unwrap();
    mac.update(message.as_bytes());
    format!("{message}.{}", BASE64URL_NOPAD.encode(&mac.finalize().into_bytes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_an_issuer_vouches_for_is_in_until_its_token_ends() {
    const SHARED: &[u8] = b"a secret of the issuer and the nodes";
    let folder = tempfile::tempdir().unwrap();
    let keys = folder.path().join("keys.json");
    let set = json!({ "keys": [{ "kty": "oct", "k": BASE64URL_NOPAD.encode(SHARED) }] });
    std::fs::write(&keys, set.to_string()).unwrap();
    let flags = ["--jwt-keys", keys.to_str().unwrap(), "--jwt-issuer", "us", "--jwt-audience", "boomerang"];
    let node = NodeProcess::start(&[&flags[..], &["--jwt-leeway", "0s"]].concat());
    let admin = login(&node, "admin", None).await.unwrap();
    admin.put_namespace(&"shop".parse().unwrap(), "").await.unwrap();
    let now_s = common::now_ms() / 1000;
    let claims = |exp: u64, roles: &[&str]| json!({ "iss": "us", "aud": "boomerang", "sub": "lena", "exp": exp, "roles": roles });
    let connect = async |token: String| Client::connect(options(&node, Credentials::Token(token))).await;

    let lena = connect(signed(SHARED, &claims(now_s + 3_600, &["producer@shop", "viewer@nowhere"]))).await.unwrap();
    let task_id = lena.register(in_an_hour()).await.unwrap().task_id;
    let again = connect(signed(SHARED, &claims(now_s + 3_600, &["producer@shop"]))).await.unwrap();
    assert!(again.get(task_id).await.unwrap().is_some(), "who comes with another token is the same client");
    // A client that is registered under the same name is somebody else.
    put(&admin, "lena", &["producer@shop"]).await;
    let registered = login(&node, "lena", None).await.unwrap();
    assert_eq!(registered.get(task_id).await.unwrap(), None, "a name is no identity");

    let good = signed(SHARED, &claims(now_s + 3_600, &["admin@*"]));
    let (message, _) = good.rsplit_once('.').unwrap();
    let unsigned = format!("{}.{}.", BASE64URL_NOPAD.encode(br#"{"alg":"none"}"#), message.split_once('.').unwrap().1);
    for (what, token) in [
        ("a forged token", signed(b"another secret of thirty-two bytes", &claims(now_s + 3_600, &["admin@*"]))),
        ("a token that nobody has signed", unsigned),
        ("a token that has expired", signed(SHARED, &claims(now_s - 1, &["viewer"]))),
        ("a token without a role here", signed(SHARED, &claims(now_s + 3_600, &["viewer@nowhere"]))),
    ] {
        is_unauthorized(what, connect(token).await);
    }
    let expires_s = common::now_ms() / 1000 + 4;
    let brief = connect(signed(SHARED, &claims(expires_s, &["viewer"]))).await.unwrap();
    let error = until("its token ends", async || brief.list(TaskFilter::default()).await.err()).await;
    assert_eq!(error.status(), Some(Status::Unauthorized), "a new session is not opened with it either: {error}");
    assert!(common::now_ms() / 1000 >= expires_s, "it was in until then");
}

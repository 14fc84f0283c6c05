//! Tests TLS on the client listeners with real nodes and the Rust client, including certificate
//! reloading and client certificates.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::common::client::{client_options, credentials};
use crate::common::node::{
    ADMIN_PASSWORD, NodeProcess, boomerang, boomtool, run_boomerang, run_to_exit, serve_until_exit,
};
use crate::common::raw::{RawConnection, frame};
use crate::common::tasks::{list_unfinished, new_client};
use crate::common::{TIMEOUT, eventually, until};
use boomerang_client::{Client, ClientError, Credentials, Options, Tls};
use boomerang_testkit::{Certs, Signal};
use boomerang_wire::proto::{self, boomerang_envelope::Payload};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The validity of the certificates that expire during a test.
const SHORT_VALIDITY: Duration = Duration::from_secs(5);

/// Generates a CA and a localhost certificate for each of `names`.
fn certs(dir: &Path, names: &[&str]) -> Certs {
    let nodes = names.iter().map(|name| ((*name).to_owned(), "127.0.0.1,localhost"));
    Certs::generate(boomerang(), dir, nodes).unwrap()
}

/// Returns the `boomerang serve` flags that enable TLS with the certificate `name`.
fn flags(certs: &Certs, name: &str) -> [String; 4] {
    let [_, cert, _, key, ..] = certs.flags(name);
    ["--tls-cert".into(), cert, "--tls-key".into(), key]
}

fn ca_path(certs: &Certs) -> String {
    let [.., ca] = certs.flags("any");
    ca
}

/// Returns client TLS settings that trust the CA of `certs`.
fn tls(certs: &Certs) -> Tls {
    Tls::with_authorities(&std::fs::read(ca_path(certs)).unwrap()).unwrap()
}

fn start(flags: &[String]) -> NodeProcess {
    NodeProcess::start(&flags.iter().map(String::as_str).collect::<Vec<_>>())
}

async fn login(address: SocketAddr, tls: Option<Tls>) -> Result<Client, ClientError> {
    let options = client_options(vec![address.to_string()], credentials("admin", ADMIN_PASSWORD));
    Client::connect(Options { tls, ..options }).await
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(future)
}

/// Sends `bytes` without TLS and returns the response.
fn send_plaintext(address: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(bytes).unwrap();
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    response
}

const GET: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

#[test]
fn tls_listeners_reject_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let node_certs = certs(dir.path(), &["node"]);
    let foreign_certs = certs(other_dir.path(), &["node"]);
    let node = start(&flags(&node_certs, "node"));
    let tcp = node.started.tcp;
    let http = node.started.http;
    block_on(async {
        let client = login(tcp, Some(tls(&node_certs))).await.unwrap();
        client.call(list_unfinished()).await.unwrap();
        let error = format!("{:?}", login(tcp, Some(tls(&foreign_certs))).await.err().unwrap());
        assert!(error.contains("InvalidCertificate"), "{error}");
        assert!(login(tcp, None).await.is_err(), "login without TLS should fail");
    });
    assert_eq!(send_plaintext(tcp, b"\0\0\0\0"), b"", "plaintext should get no response");
    assert_eq!(send_plaintext(http, GET), b"", "plaintext should get no response");
    let ca = ca_path(&node_certs);
    let tool = |flags: &[&str]| {
        let mut command = boomtool();
        command
            .args(["--addr", &tcp.to_string(), "--password", ADMIN_PASSWORD, "task", "list"])
            .args(flags);
        run_to_exit(&mut command, TIMEOUT)
    };
    let with_ca = tool(&["--ca", &ca]);
    assert_eq!(with_ca.code, Some(0), "{with_ca:?}");
    // The system trust store does not contain the test CA.
    let without_ca = tool(&["--tls"]);
    assert_ne!(without_ca.code, Some(0), "{without_ca:?}");
    let health = block_on(async {
        let ca = reqwest::Certificate::from_pem(&std::fs::read(&ca).unwrap()).unwrap();
        boomerang_tls::install_provider();
        let client = reqwest::Client::builder().tls_certs_only([ca]).build().unwrap();
        client
            .get(format!("https://localhost:{}/healthz", http.port()))
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap()
    });
    assert_eq!(health, "ok\n");
}

#[test]
fn health_command_reads_config_file_and_detects_tls() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(&flags(&certs(dir.path(), &["node"]), "node"));
    let config = dir.path().join("boomerang.toml");
    std::fs::write(&config, format!("http-addr = '0.0.0.0:{}'", node.started.http.port())).unwrap();
    eventually("the health check passes", || {
        let output = run_boomerang(&["health", "--config", config.to_str().unwrap()]);
        (output.code == Some(0)).then_some(())
    });
}

#[test]
fn insecure_plaintext_accepts_both_tls_and_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    let node_certs = certs(dir.path(), &["node"]);
    let node = start(&[&flags(&node_certs, "node")[..], &["--insecure-plaintext".into()]].concat());
    block_on(async {
        login(node.started.tcp, Some(tls(&node_certs))).await.unwrap();
        login(node.started.tcp, None).await.unwrap();
    });
    assert!(send_plaintext(node.started.http, GET).starts_with(b"HTTP/1.1 200"));
}

/// Returns the parameters of a certificate for `name` that was issued a year ago and expires after
/// `expires_in`.
fn expiring_cert(name: &str, expires_in: Duration) -> CertificateParams {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3_600);
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + (now - YEAR);
    params.not_after = epoch + now + expires_in;
    params
}

/// Connects without a password, authenticating with the client certificate `name` in `dir`.
async fn login_with_certificate(
    node: &NodeProcess,
    ca: &Certs,
    dir: &Path,
    name: &str,
) -> Result<Client, ClientError> {
    let read = |path: &Path| std::fs::read(path).unwrap();
    let [cert, key] =
        ["pem", "key"].map(|extension| read(&dir.join(format!("{name}.{extension}"))));
    let tls = Some(Tls::with_identity(Some(&read(ca_path(ca).as_ref())), &cert, &key).unwrap());
    let options = client_options(vec![node.started.tcp.to_string()], Credentials::Certificate);
    Client::connect(Options { tls, ..options }).await
}

#[test]
fn certificate_login_must_name_a_tenants_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_str().unwrap();
    let node_certs = certs(dir.path(), &["node"]);
    let output = run_boomerang(&["certs", "--out", path, "--client", "orders"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    let client_ca = ["--tls-client-ca".to_owned(), format!("{path}/clients-ca.pem")];
    let node = start(&[&flags(&node_certs, "node")[..], &client_ca].concat());
    let tool = |args: &str| {
        let mut command = boomtool();
        command.current_dir(path).args(["--addr", &node.started.tcp.to_string()]);
        command.args(["--ca", &ca_path(&node_certs)]).args(args.split(' '));
        run_to_exit(&mut command, TIMEOUT)
    };
    for args in ["namespace add other", "client add orders --new-password x --role producer@other"]
    {
        let output = tool(&format!("--password {ADMIN_PASSWORD} {args}"));
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    let identity = "--cert orders.pem --cert-key orders.key";
    let unnamed = tool(&format!("{identity} task list"));
    assert!(unnamed.stderr.contains("must name any other namespace"), "{unnamed:?}");
    let named = tool(&format!("{identity} --namespace other task list"));
    assert_eq!(named.code, Some(0), "{named:?}");
}

#[test]
fn client_certificate_authenticates_client() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let node_certs = certs(dir.path(), &["node"]);
    for (dir, names) in [(&dir, &["admin", "orders"][..]), (&other_dir, &["admin"])] {
        let mut args = vec!["certs", "--out", dir.path().to_str().unwrap()];
        names.iter().for_each(|name| args.extend(["--client", name]));
        let output = run_boomerang(&args);
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    // The client CA file may contain several CAs.
    let mut params = expiring_cert("another authority", SHORT_VALIDITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let ca_bundle = dir.path().join("both.pem");
    let second_ca = params.self_signed(&key).unwrap().pem();
    std::fs::write(
        &ca_bundle,
        std::fs::read_to_string(dir.path().join("clients-ca.pem")).unwrap() + &second_ca,
    )
    .unwrap();
    let second_ca = Issuer::new(params, key);
    let client_ca = ["--tls-client-ca".to_owned(), ca_bundle.to_str().unwrap().to_owned()];
    let node = start(&[&flags(&node_certs, "node")[..], &client_ca].concat());
    block_on(async {
        let assert_rejected = async |dir: &Path, name: &str, expected: &str| {
            let error =
                login_with_certificate(&node, &node_certs, dir, name).await.expect_err(expected);
            assert!(format!("{error:?}").contains(expected), "{name}: {error:?}");
        };
        let admin = login_with_certificate(&node, &node_certs, dir.path(), "admin").await.unwrap();
        assert_rejected(dir.path(), "orders", "names 'orders', and no such client is registered")
            .await;
        assert_rejected(other_dir.path(), "admin", "UnknownCA").await;
        admin.call(new_client("orders", "not used")).await.unwrap();
        let orders =
            login_with_certificate(&node, &node_certs, dir.path(), "orders").await.unwrap();
        let error = orders
            .call(proto::ClientDeregistrationRequest {
                client_id: "admin".into(),
                ..Default::default()
            })
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("administrator"),
            "a certificate must not grant extra permissions: {error}"
        );
        // Client certificates are optional.
        login(node.started.tcp, Some(tls(&node_certs))).await.unwrap();

        let key = KeyPair::generate().unwrap();
        let expiring = expiring_cert("orders", SHORT_VALIDITY).signed_by(&key, &second_ca).unwrap();
        std::fs::write(dir.path().join("soon.pem"), expiring.pem()).unwrap();
        std::fs::write(dir.path().join("soon.key"), key.serialize_pem()).unwrap();
        let orders = login_with_certificate(&node, &node_certs, dir.path(), "soon").await.unwrap();
        let error = until("the session ends when its certificate expires", async || {
            orders.call(list_unfinished()).await.err()
        })
        .await;
        assert!(error.to_string().contains("the certificate has expired"), "{error}");
    });
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let mut tool = boomtool();
    tool.args(["--addr", &node.started.tcp.to_string(), "--ca", &file("ca.pem")]);
    tool.args([
        "--cert",
        &file("admin.pem"),
        "--cert-key",
        &file("admin.key"),
        "client",
        "remove",
        "orders",
    ]);
    let output = run_to_exit(&mut tool, TIMEOUT);
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// Opens a session with the client certificate `name` in `dir`, and returns its ID.
fn certificate_session(node: &NodeProcess, dir: &Path, name: &str) -> io::Result<String> {
    let certificate = |name: &str| CertificateDer::from_pem_file(dir.join(name)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate("ca.pem")).unwrap();
    let key = PrivateKeyDer::from_pem_file(dir.join(format!("{name}.key"))).unwrap();
    let provider = boomerang_tls::provider();
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate(&format!("{name}.pem"))], key)
        .unwrap();
    let tls = rustls::ClientConnection::new(config.into(), "localhost".try_into().unwrap());
    let mut stream = rustls::StreamOwned::new(tls.unwrap(), TcpStream::connect(node.started.tcp)?);
    let payload = Some(Payload::AuthHandshake(proto::AuthHandshake::default()));
    stream.write_all(&frame(&proto::BoomerangEnvelope { payload, ..Default::default() }))?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    match boomerang_wire::decode_envelope(body.into()).unwrap().payload {
        Some(Payload::AuthResponse(response)) => Ok(response.session_id),
        other => panic!("not a handshake response: {other:?}"),
    }
}

#[test]
fn revoked_certificate_loses_its_sessions_and_cannot_connect() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let file = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    let node_certs = certs(dir, &["node"]);
    let issue = || {
        let output = run_boomerang(&["certs", "--out", &file(""), "--client", "admin"]);
        assert_eq!(output.code, Some(0), "{output:?}");
    };
    issue();
    std::fs::rename(file("admin.pem"), file("leaked.pem")).unwrap();
    std::fs::rename(file("admin.key"), file("leaked.key")).unwrap();
    issue();
    std::fs::write(file("revoked.pem"), "").unwrap();
    let client_flags = [
        "--insecure-plaintext".into(),
        "--tls-client-ca".into(),
        file("clients-ca.pem"),
        "--revoked-certs".into(),
        file("revoked.pem"),
    ];
    let node = start(&[&flags(&node_certs, "node")[..], &client_flags].concat());
    // A session also works on a connection without the certificate.
    let is_live = |session_id: &str| {
        let refresh = Payload::SessionRefresh(Default::default());
        match RawConnection::connect(node.started.tcp).call(session_id, refresh) {
            Payload::SessionRefreshResponse(response) => response.status() == proto::Status::Ok,
            other => panic!("not a refresh response: {other:?}"),
        }
    };
    let leaked = certificate_session(&node, dir, "leaked").unwrap();
    assert!(is_live(&leaked));
    std::fs::copy(file("leaked.pem"), file("revoked.pem")).unwrap();
    node.signal(Signal::HUP);
    eventually("the session ends", || (!is_live(&leaked)).then_some(()));
    certificate_session(&node, dir, "leaked").unwrap_err();
    let renewed = certificate_session(&node, dir, "admin").unwrap();
    assert!(is_live(&renewed), "the client's other certificate should work");
}

/// A file change or SIGHUP triggers a reload. A mismatched certificate and key are ignored, and
/// existing connections stay open.
#[test]
fn certificate_reload_keeps_connections_open() {
    let dir = tempfile::tempdir().unwrap();
    let other_dir = tempfile::tempdir().unwrap();
    let old_certs = certs(dir.path(), &["node"]);
    let new_certs = certs(other_dir.path(), &["node"]);
    let node = start(&[&flags(&old_certs, "node")[..], &["--insecure-plaintext".into()]].concat());
    let tcp = node.started.tcp;
    let [_, cert, _, key] = flags(&old_certs, "node");
    let copy = |from: &str, to: &str| std::fs::copy(from, to).unwrap();
    let [_, new_cert, _, new_key] = flags(&new_certs, "node");
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let can_connect = |tls: Tls| runtime.block_on(login(tcp, Some(tls))).is_ok();
    let existing_client = runtime.block_on(login(tcp, Some(tls(&old_certs)))).unwrap();
    copy(&new_key, &key);
    node.signal(Signal::HUP);
    eventually("the mismatched key is logged", || {
        node.log().contains("keeping the current certificates").then_some(())
    });
    assert!(can_connect(tls(&old_certs)), "the old certificate should still be in use");
    copy(&new_cert, &cert);
    eventually("the new certificate is in use", || can_connect(tls(&new_certs)).then_some(()));
    assert!(!can_connect(tls(&old_certs)), "the old certificate should no longer be in use");
    runtime.block_on(existing_client.call(list_unfinished())).unwrap();
    assert!(
        !node.log().contains("certificate expires soon"),
        "a long-lived certificate should not cause an expiry warning"
    );
    let key_pair = KeyPair::generate().unwrap();
    let expiring = expiring_cert("node", Duration::from_secs(5 * 24 * 3_600 + 3_600));
    std::fs::write(&key, key_pair.serialize_pem()).unwrap();
    std::fs::write(&cert, expiring.self_signed(&key_pair).unwrap().pem()).unwrap();
    node.signal(Signal::HUP);
    eventually("the expiry warning is logged", || {
        node.log().contains(" days_left=5").then_some(())
    });
    let expires = node.metric("boomerang_certificate_expiry_timestamp_seconds{use=\"clients\"}");
    assert_eq!(expires, expiring.not_after.unix_timestamp() as f64);
}

#[test]
fn tls_flags_are_validated_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let node_certs = certs(dir.path(), &["node"]);
    let data = dir.path().join("data");
    let flags = flags(&node_certs, "node");
    let [_, cert, _, key] = flags.each_ref().map(String::as_str);
    let peer_flags = node_certs.flags("node");
    let client_and_peer_flags: Vec<&str> =
        flags.iter().chain(&peer_flags).map(String::as_str).collect();
    let ca = ca_path(&node_certs);
    for (invalid_flags, code, expected) in [
        (&["--tls-cert", cert][..], 2, "must be set together"),
        (&["--tls-cert", cert, "--tls-key", "none"], 1, "--tls-key: cannot read none"),
        (&["--tls-cert", key, "--tls-key", key], 1, "--tls-cert"),
        // The key does not match the certificate.
        (&["--tls-cert", &ca, "--tls-key", key], 1, "--tls-cert"),
        // If the peer CA also signed client certificates, every client could authenticate as a
        // node.
        (&[&client_and_peer_flags[..], &["--tls-client-ca", &ca]].concat(), 1, "shares a CA with"),
    ] {
        let output = serve_until_exit(&data, invalid_flags);
        assert!(
            output.code == Some(code) && output.stderr.contains(expected),
            "{invalid_flags:?}: {output:?}"
        );
    }
    let plaintext_node = NodeProcess::start(&["--tcp-addr", "0.0.0.0:0", "--insecure-plaintext"]);
    block_on(login(([127, 0, 0, 1], plaintext_node.started.tcp.port()).into(), None)).unwrap();
}

//! Connecting to an etcd that requires a client certificate, a user and a password, as any etcd on
//! a shared network should.

use crate::common::etcd::Etcd;
use crate::common::eventually;
use crate::common::node::{NodeProcess, boomerang, serve_until_exit};
use boomerang_testkit::Certs;
use etcd_client::{
    Certificate, Client, ConnectOptions, Identity, Permission, PermissionType, TlsOptions,
};

const USER: &str = "boomerang";
const PASSWORD: &str = "a password for etcd";

/// Creates the users and enables authentication, so that etcd rejects anonymous requests.
fn enable_auth(etcd: &Etcd, certs: &Certs) {
    let read = |index: usize| std::fs::read(&certs.flags("etcd")[index]).unwrap();
    let (cert, key, ca) = (read(1), read(3), read(5));
    let tls = TlsOptions::new()
        .ca_certificate(Certificate::from_pem(ca))
        .identity(Identity::from_pem(cert, key));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client =
            Client::connect([etcd.url()], Some(ConnectOptions::new().with_tls(tls))).await.unwrap();
        client.user_add("root", "root's", None).await.unwrap();
        client.role_add("root").await.unwrap();
        client.user_grant_role("root", "root").await.unwrap();
        client.user_add(USER, PASSWORD, None).await.unwrap();
        client.role_add(USER).await.unwrap();
        // The permission that `boomerang serve --help` documents as required.
        let keys = Permission::new(PermissionType::Readwrite, "/boomerang/").with_prefix();
        client.role_grant_permission(USER, keys).await.unwrap();
        client.user_grant_role(USER, USER).await.unwrap();
        client.auth_enable().await.unwrap();
    });
}

#[test]
fn node_authenticates_to_etcd_with_user_and_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = "127.0.0.1,localhost";
    let certs = Certs::generate(
        boomerang(),
        dir.path(),
        ["etcd", "node"].map(|name| (name.to_owned(), hosts)),
    )
    .unwrap();
    let etcd = Etcd::start_with_tls(&certs);
    enable_auth(&etcd, &certs);
    let password = dir.path().join("password");
    std::fs::write(&password, format!("{PASSWORD}\n")).unwrap();
    let url = etcd.url();
    let password = password.to_str().unwrap();
    let peer = certs.flags("node");
    let cert = peer[1].as_str();
    let key = peer[3].as_str();
    let ca = peer[5].as_str();
    let cluster = ["--etcd", &url, "--replicas", "1", "--bootstrap-expect", "1"];
    let user = ["--etcd-user", USER, "--etcd-password-file", password];
    let identity = ["--etcd-ca", ca, "--etcd-cert", cert, "--etcd-key", key];
    let node = NodeProcess::start(&[&cluster[..], &user, &identity].concat());
    node.admin();
    // A node with missing or wrong credentials logs the cause. Node 1 stays registered in etcd, so
    // each case needs its own node ID.
    let cases: [(&[&[&str]], &str); 4] = [
        (&[&["--etcd-user", USER, "--etcd-password", "wrong"], &identity], "authentication failed"),
        (&[&identity], "permission denied"),
        (&[&user, &["--etcd-ca", ca]], "not registered in etcd yet"),
        (&[&user, &["--etcd-cert", cert, "--etcd-key", key]], "UnknownIssuer"),
    ];
    for (node_id, (flags, expected)) in (2..).zip(cases) {
        let node_id = node_id.to_string();
        let flags = [&cluster[..], &["--node-id", &node_id], &flags.concat()].concat();
        let node = NodeProcess::start_unready(&flags);
        eventually(&format!("node with {flags:?} logs {expected}"), || {
            node.log().contains(expected).then_some(())
        });
        assert_eq!(node.exit_code(), None, "the node must keep retrying");
    }
    let invalid_ca = [&cluster[..], &user, &["--etcd-ca", password]].concat();
    let output = serve_until_exit(&dir.path().join("data"), &invalid_ca);
    assert!(output.code == Some(1) && output.stderr.contains("contains no PEM data"), "{output:?}");
}

//! Tests peer authentication. The peer port must execute and reveal nothing for an unauthenticated
//! caller, and a cluster must be able to change its peer credentials without downtime.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use boomerang_core::{ClientId, ClientLimits, Grants, Owner, Policy};
use boomerang_raft::dial::Dial;
use boomerang_raft::identity::{ClusterId, NO_NODE, PeerChannel, PeerIdentity};
use boomerang_raft::peer_credentials::PeerCredentials;
use boomerang_raft::peer_secret::ClusterSecret;
use boomerang_schema::codec;
use boomerang_schema::format::Format;
use boomerang_service::auth::caller::Caller;
use boomerang_testkit::{Certs, Signal, report_timing};
use boomerang_wire::peer::nodes_client::NodesClient;
use boomerang_wire::peer::requests_client::RequestsClient;
use boomerang_wire::peer::{
    ForwardRequest, IdentifyRequest, StatusRequest, forward_request, forward_response,
    identify_request,
};
use boomerang_wire::proto::boomerang_envelope::Payload;
use boomerang_wire::proto::{self, BoomerangEnvelope, ClientRegistrationRequest};
use prost::Message;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::common::cluster::Cluster;
use crate::common::node::{NodeProcess, boomerang, certs, free_address, serve_until_exit};
use crate::common::{TIMEOUT, eventually, http_get, until};

/// Time allowed for a graceful shutdown. Less than the 10 s after which a node stops waiting for
/// in-flight callbacks.
const STOP_TIME_MAX: Duration = Duration::from_secs(8);

/// Positions of the paths in `Certs::flags`.
const CERT: usize = 1;
const KEY: usize = 3;
const CA: usize = 5;

/// Runs a future on a new single-threaded runtime.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(future)
}

/// Connects to a node's peer port with a plain gRPC client.
async fn channel(peer: SocketAddr, tls: Option<ClientTlsConfig>) -> Result<PeerChannel, String> {
    let scheme = if tls.is_some() { "https" } else { "http" };
    let mut endpoint =
        Endpoint::from_shared(format!("{scheme}://{peer}")).unwrap().timeout(TIMEOUT);
    if let Some(tls) = tls {
        endpoint = endpoint.tls_config(tls).unwrap();
    }
    let channel = endpoint.connect().await.map_err(|error| error.to_string())?;
    Ok(PeerChannel {
        channel,
        identity: Arc::new(PeerIdentity::new("boomerang", NO_NODE)),
        to: 1,
        proxy_to: None,
    })
}

/// Calls the peer `Status` RPC, and returns the ID of the responding node.
fn peer_status(peer: SocketAddr, tls: Option<ClientTlsConfig>) -> Result<u64, String> {
    block_on(async {
        let request = StatusRequest::default();
        let response = NodesClient::new(channel(peer, tls).await?).status(request).await;
        Ok(response.map_err(|status| status.to_string())?.into_inner().node_id)
    })
}

/// Tries to create an admin client by calling `Forward` with a forged caller. This attack works if
/// the peer port is unauthenticated.
fn forge_admin(peer: SocketAddr) -> Result<proto::Status, String> {
    let admin = ClientId::ADMIN.parse().unwrap();
    let caller = Caller::new(admin, Owner::default(), &Grants::administrator(), peer.ip());
    let mut bytes = vec![Format::OLDEST.0];
    // The last three fields are the credentials and the request ID, which this caller does not have.
    let fields =
        (caller, None::<Policy>, ClientLimits::default(), None::<()>, None::<()>, None::<()>);
    codec::write_fields(&fields, &mut bytes);
    let register = ClientRegistrationRequest {
        client_id: "mallory".into(),
        password: "let me in".into(),
        is_admin: true,
        ..Default::default()
    };
    let envelope = BoomerangEnvelope {
        unique_id: None,
        session_id: String::new(),
        request_id: 1,
        payload: Some(Payload::ClientRegistration(register)),
    };
    let request = ForwardRequest {
        caller: bytes.into(),
        request: Some(forward_request::Request::Envelope(envelope.encode_to_vec().into())),
        group: 0,
    };
    block_on(async {
        // The cluster ID is no secret: any caller that gets this far can ask for it.
        let channel = channel(peer, None).await?;
        let status = NodesClient::new(channel.clone()).status(StatusRequest::default()).await;
        let cluster_id = status.map_err(|status| status.to_string())?.into_inner().cluster_id;
        channel.identity.set_cluster_id(ClusterId(cluster_id.unwrap()));
        let response = RequestsClient::new(channel).forward(request).await;
        let result = response.map_err(|status| status.to_string())?.into_inner().result;
        let Some(forward_response::Result::Envelope(bytes)) = result else {
            return Err(format!("{result:?}"));
        };
        match BoomerangEnvelope::decode(bytes).unwrap().payload {
            Some(Payload::ClientRegistrationResponse(response)) => Ok(response.status()),
            other => Err(format!("{other:?}")),
        }
    })
}

/// Whether [`forge_admin`] succeeds on any node.
fn forgery_succeeds(cluster: &Cluster) -> bool {
    let peers = cluster.nodes.iter().map(|node| node.started.peer.unwrap());
    let results: Vec<_> = peers.map(forge_admin).collect();
    eprintln!("{results:?}");
    results.contains(&Ok(proto::Status::Ok))
}

#[test]
#[ignore = "ci: load test"]
fn single_node_does_not_open_peer_port() {
    let address = free_address();
    let node = NodeProcess::start(&["--peer-addr", &address]);
    assert_eq!(node.started.peer, None, "a node without peers must ignore --peer-addr");
    let error = TcpStream::connect(&address).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused);
}

#[test]
#[ignore = "ci: load test"]
fn peer_port_requires_certificate_from_cluster_ca() {
    let cluster = Cluster::with_peers(3, &[]);
    let peer = cluster.nodes[0].started.peer.unwrap();
    let read =
        |certs: &Certs, index: usize| std::fs::read_to_string(&certs.flags("node")[index]).unwrap();
    let cluster_certs = certs();
    let dir = tempfile::tempdir().unwrap();
    let foreign_certs =
        Certs::generate(boomerang(), dir.path(), [("node".to_owned(), "127.0.0.1")]).unwrap();
    let without_identity =
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(&cluster_certs, CA)));
    let with_identity = |certs| {
        without_identity.clone().identity(Identity::from_pem(read(certs, CERT), read(certs, KEY)))
    };
    assert_eq!(
        peer_status(peer, Some(with_identity(&cluster_certs))).unwrap(),
        1,
        "ID of the responding node"
    );
    peer_status(peer, None).unwrap_err();
    peer_status(peer, Some(without_identity.clone())).unwrap_err();
    peer_status(peer, Some(with_identity(&foreign_certs))).unwrap_err();
    assert!(!forgery_succeeds(&cluster));
    let identity = Some(identify_request::Identity::Client("admin".into()));
    let identify = IdentifyRequest { identity };
    block_on(async {
        let channel = channel(peer, None).await;
        let response = async {
            RequestsClient::new(channel?)
                .identify(identify)
                .await
                .map_err(|error| error.to_string())
        };
        response.await.unwrap_err();
    });
    // The rejected calls must not disrupt the cluster.
    let report = cluster.load(&["--tasks", "200", "--spread", "1s"]).finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
}

#[test]
#[ignore = "ci: load test"]
fn revoked_peer_certificate_loses_its_connection() {
    let revoked = tempfile::NamedTempFile::new().unwrap();
    let cluster = Cluster::with_peers(3, &["--revoked-certs", revoked.path().to_str().unwrap()]);
    let node = &cluster.nodes[0];
    let peer = node.started.peer.unwrap();
    let [_, cert, _, key, _, ca] = certs().flags("leaked");
    let dir = std::path::Path::new(&ca).parent().unwrap();
    Certs::generate(boomerang(), dir, [("leaked".to_owned(), "127.0.0.1")]).unwrap();
    let read = |path: &str| std::fs::read_to_string(path).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read(&ca)))
        .identity(Identity::from_pem(read(&cert), read(&key)));
    block_on(async {
        let client = NodesClient::new(channel(peer, Some(tls.clone())).await.unwrap());
        let status = async || client.clone().status(StatusRequest::default()).await;
        status().await.unwrap();
        std::fs::write(revoked.path(), read(&cert)).unwrap();
        node.signal(Signal::HUP);
        until("the open connection fails", || async { status().await.err() }).await;
    });
    peer_status(peer, Some(tls)).unwrap_err();
}

/// Disables peer authentication, to prove that [`forgery_succeeds`] would detect the attack.
#[test]
#[ignore = "ci: load test"]
fn forgery_succeeds_without_peer_authentication() {
    let cluster = Cluster::with_fault(3, "skip-peer-auth");
    assert!(
        forgery_succeeds(&cluster),
        "the injected fault has no effect, or the attack does not work"
    );
}

#[test]
#[ignore = "ci: load test"]
fn missing_or_invalid_peer_credentials_fail_startup() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.to_str().unwrap().to_owned()
    };
    let nonsense = file("nonsense", "nonsense");
    let secret = file("secret", "a secret of many letters");
    let cert_flags = certs().flags("node");
    let peers = ["--peers", "1=127.0.0.1:1"];
    for (flags, code, expected_error) in [
        (&["--cluster-secret", ""][..], 2, "are needed in a cluster"),
        (&["--peer-cert", &cert_flags[CERT]], 2, "must be set together"),
        (
            &[
                "--peer-cert",
                &cert_flags[CA],
                "--peer-key",
                &cert_flags[KEY],
                "--peer-ca",
                &cert_flags[CA],
            ],
            1,
            "--peer-cert",
        ),
        (
            &[
                "--peer-cert",
                &cert_flags[CERT],
                "--peer-key",
                &nonsense,
                "--peer-ca",
                &cert_flags[CA],
            ],
            1,
            "--peer-key",
        ),
        (
            &[
                "--peer-cert",
                &cert_flags[CERT],
                "--peer-key",
                &cert_flags[KEY],
                "--peer-ca",
                &nonsense,
            ],
            1,
            "--peer-ca",
        ),
        (
            &[
                "--peer-cert",
                &cert_flags[CERT],
                "--peer-key",
                &cert_flags[KEY],
                "--peer-ca",
                "none",
            ],
            1,
            "cannot read none",
        ),
        (&["--cluster-secret", "short"], 1, "shorter than 16 bytes"),
        // The file is readable by other users.
        (&["--cluster-secret-file", &secret], 1, "chmod 600"),
        (
            &["--cluster-secret-file", &secret, "--advertise-host", "10.0.0.1"],
            2,
            "on loopback only",
        ),
    ] {
        let output = serve_until_exit(&dir.path().join("data"), &[&peers[..], flags].concat());
        assert!(
            output.code == Some(code) && output.stderr.contains(expected_error),
            "{flags:?}: {output:?}"
        );
    }
}

/// Switches a loaded cluster from a shared secret to certificates. The first rolling restart adds
/// the certificates, and the second removes the secret. No task is lost, and the secret is rejected
/// afterwards.
#[test]
#[ignore = "qualify: load test"]
fn qualify_cluster_switches_from_secret_to_certificates_without_downtime() {
    const SECRET: &str = "a secret of many letters";
    let mut cluster = Cluster::with_peers(3, &["--cluster-secret", SECRET]);
    let load = cluster.load(&["--tasks", "3000", "--spread", "20s", "--lead", "3s"]);
    cluster.wait_for_count("boomerang_attempts_acknowledged_total", 20);
    let secret_credentials =
        PeerCredentials::secret("boomerang", 9, ClusterSecret::new(SECRET).unwrap());
    let accepts_secret = |cluster: &Cluster| {
        let address = cluster.nodes[0].started.peer.unwrap().to_string();
        block_on(async { secret_credentials.dial(1, &address, None).await.is_ok() })
    };
    rolling_restart(&mut cluster, |flags| flags.extend(certs().flags("node")));
    assert!(accepts_secret(&cluster), "the secret must still be accepted");
    rolling_restart(&mut cluster, |flags| {
        let index = flags.iter().position(|flag| flag == "--cluster-secret").unwrap();
        flags.drain(index..index + 2);
    });
    assert!(!accepts_secret(&cluster), "the secret must be rejected");
    let report = load.finish();
    report.assert_guarantees();
    report.assert_all_acknowledged();
    cluster.assert_replicas_agree();
}

/// Rotates the CA under load: nodes first trust both CAs, then present the new certificates, then
/// stop trusting the old CA. A node restarted afterwards must be able to rejoin.
#[test]
#[ignore = "ci: load test"]
fn certificates_rotate_without_restart() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let [active, old, new] = dirs.each_ref().map(|dir| {
        let nodes = [("node".to_owned(), "127.0.0.1,localhost")];
        Certs::generate(boomerang(), dir.path(), nodes).unwrap().flags("node")
    });
    let read = |flags: &[String; 6], index: usize| std::fs::read_to_string(&flags[index]).unwrap();
    let install = |cert: &[String; 6], authorities: &[&[String; 6]]| {
        std::fs::write(&active[KEY], read(cert, KEY)).unwrap();
        std::fs::write(&active[CERT], read(cert, CERT)).unwrap();
        std::fs::write(
            &active[CA],
            authorities.iter().map(|flags| read(flags, CA)).collect::<String>(),
        )
        .unwrap();
    };
    install(&old, &[&old]);
    let mut cluster = Cluster::with_peers(3, &active.each_ref().map(String::as_str));
    let load = cluster.load(&["--tasks", "500", "--spread", "5s"]);
    cluster.wait_for_count("boomerang_attempts_acknowledged_total", 20);
    // Counts the nodes that accept the client certificate `accepted` and present a certificate from
    // the CA of `presented`.
    let count = |cluster: &Cluster, accepted: &[String; 6], presented: &[String; 6]| {
        let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(presented, CA)));
        let tls = tls.identity(Identity::from_pem(read(accepted, CERT), read(accepted, KEY)));
        let responses = cluster
            .nodes
            .iter()
            .map(|node| peer_status(node.started.peer.unwrap(), Some(tls.clone())));
        responses.filter(Result::is_ok).count()
    };
    assert_eq!(
        (count(&cluster, &old, &old), count(&cluster, &new, &old)),
        (3, 0),
        "only the old CA should be trusted"
    );
    for (condition, cert, authorities, accepted, presented) in [
        ("both CAs are trusted", &old, &[&old, &new][..], &new, &old),
        ("the new certificates are presented", &new, &[&old, &new], &old, &new),
        ("the new CA is trusted", &new, &[&new], &new, &new),
    ] {
        install(cert, authorities);
        cluster.nodes.iter().for_each(|node| node.signal(Signal::HUP));
        eventually(condition, || (count(&cluster, accepted, presented) == 3).then_some(()));
    }
    eventually("the old CA is no longer trusted", || {
        (count(&cluster, &old, &new) == 0).then_some(())
    });
    let report = load.finish();
    report.assert_guarantees();
    assert_eq!(report.number("acknowledged"), 500, "{}", report.json);
    cluster.nodes[2].kill();
    cluster.nodes[2].restart();
    cluster.assert_replicas_agree();
}

/// Restarts the nodes one at a time, applying `change` to their flags.
fn rolling_restart(cluster: &mut Cluster, change: impl Fn(&mut Vec<String>)) {
    for node in 0..cluster.nodes.len() {
        let start_time = Instant::now();
        assert_eq!(
            cluster.nodes[node].terminate(),
            Some(0),
            "node {} must shut down cleanly",
            node + 1
        );
        let elapsed = start_time.elapsed();
        assert!(!cluster.nodes[node].drain_timed_out(), "node {} hit the drain timeout", node + 1);
        report_timing!(elapsed < STOP_TIME_MAX, "node {} took {elapsed:?} to stop", node + 1);
        cluster.nodes[node].restart_with_edited_flags(&change);
        eventually("the restarted node is ready", || {
            (http_get(cluster.nodes[node].started.http, "/readyz").0 == 200).then_some(())
        });
    }
}

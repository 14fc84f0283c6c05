//! Peer authentication. No application data is sent or read on a connection between nodes until
//! both ends have proved that they belong to the cluster.
//!
//! ```text
//!               +-- first byte is TLS --> peer_tls (certificates) --+
//!   connection -+                                                   +--> PeerConnection --> gRPC
//!               +-- otherwise ----------> peer_secret (secret) -----+
//! ```
//!
//! A node with both certificates and a secret accepts either, and tries TLS first when it connects.
//! A cluster can therefore switch between the two, one node at a time, without downtime.
//!
//! The resources that unauthenticated connections can use are bounded. A handshake times out after
//! a few seconds, and if too many handshakes are pending, the oldest is closed.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_base::certs::files::TlsFiles;
use boomerang_base::certs::reload::Reloading;
use boomerang_base::critical;
use boomerang_base::dial::connect_any;
use boomerang_base::dial::split_host_port;
use boomerang_base::flags::{InvalidFlag, SecretSource};
use boomerang_base::metrics::Metrics;
use boomerang_core::causes::error_chain;
use boomerang_faults::Fault;
use futures::FutureExt;
use futures::future::{BoxFuture, select};
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::PeerNetwork;
use crate::dial::{Dial, PeerConnection};
use crate::flags::PeerSettings;
use crate::identity::NO_NODE;
use crate::peer_secret::{ClusterSecret, SECRET_BYTES_MIN, ServerIdentity};
use crate::peer_tls::PeerTls;

/// Time limit for an inbound handshake. Allows for two round trips and a signature on a busy
/// machine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of unauthenticated connections. Each uses a few kilobytes.
const PENDING_HANDSHAKES_MAX: usize = 256;
/// Maximum number of authenticated connections queued for the server.
const ACCEPT_QUEUE_CAPACITY: usize = 16;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;
/// Delay after a failed accept, for example when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error(transparent)]
    Tls(#[from] InvalidFlag),
    #[error("--cluster-secret-file: cannot read {path}: {source}")]
    File { path: String, source: io::Error },
    #[error("--cluster-secret-file: other users can read or write {0}; run: chmod 600 {0}")]
    InsecurePermissions(String),
    #[error(
        "the cluster secret is shorter than {SECRET_BYTES_MIN} bytes; generate one with 'openssl \
         rand -hex 32'"
    )]
    SecretTooShort,
}

/// The credentials that a node presents to its peers and requires from them. Cheap to clone.
#[derive(Clone)]
pub struct PeerCredentials {
    cluster: String,
    node_id: u64,
    tls: Option<Reloading<PeerTls>>,
    secret: Option<ClusterSecret>,
}

impl PeerCredentials {
    /// Loads the credentials named in `settings`. Must be called within a Tokio runtime, where it
    /// spawns a task that reloads the certificates when their files change.
    pub fn read(
        cluster: &str,
        node_id: u64,
        settings: &PeerSettings,
        metrics: &Metrics,
    ) -> Result<Self, CredentialsError> {
        let read = |files: &TlsFiles| {
            // A tool only connects to nodes.
            let host = settings.host.clone().filter(|_| node_id != NO_NODE);
            let build = move |material| PeerTls::new(material, host.as_deref());
            Reloading::start(files.clone(), metrics.certificate_expires("peers"), build)
        };
        let tls = settings.tls.as_ref().map(read).transpose()?;
        let secret = match &settings.secret {
            None => None,
            Some(SecretSource::Text(text)) => {
                Some(ClusterSecret::new(text).ok_or(CredentialsError::SecretTooShort)?)
            }
            Some(SecretSource::File(path)) => Some(read_secret_file(path)?),
        };
        Ok(Self { cluster: cluster.to_owned(), node_id, tls, secret })
    }

    /// Creates credentials with only a shared secret.
    #[cfg(any(test, feature = "test-util"))]
    pub fn secret(cluster: &str, node_id: u64, secret: ClusterSecret) -> Self {
        Self { cluster: cluster.to_owned(), node_id, tls: None, secret: Some(secret) }
    }

    /// A network that connects with these credentials, and sends its requests as `node_id`.
    pub fn network(&self, node_id: u64) -> PeerNetwork {
        PeerNetwork::new(&self.cluster, node_id, Arc::new(self.clone()))
    }

    /// Authenticates an inbound connection. Fails and closes it unless the peer belongs to this
    /// cluster.
    async fn accept(&self, mut stream: TcpStream) -> io::Result<PeerConnection> {
        let mut first_byte = [0];
        if stream.peek(&mut first_byte).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        // `P` starts the plaintext HTTP/2 preface.
        if Fault::SkipPeerAuth.is_on() && first_byte[0] == b'P' {
            return Ok(Box::new(stream));
        }
        match (&self.tls, &self.secret) {
            (Some(tls), _) if first_byte[0] == TLS_HANDSHAKE => {
                tls.get().accept(stream, self.node_id, &tls.revoked).await
            }
            (_, Some(secret)) => {
                require_loopback(&stream)?;
                let address = stream.local_addr()?;
                secret.accept(&mut stream, self.server_identity(self.node_id, address)).await?;
                Ok(Box::new(stream))
            }
            _ => Err(io::Error::new(
                ErrorKind::PermissionDenied,
                "the peer did not start a TLS handshake",
            )),
        }
    }

    /// Connects to `address`, and at the same time to its port on `ip`. Returns the connection
    /// that completes its handshake first, so that a wrong address cannot delay the right one.
    async fn connect_to_peer(
        &self,
        node_id: u64,
        address: &str,
        ip: Option<IpAddr>,
    ) -> io::Result<PeerConnection> {
        let (host, port) = host_and_port(address)?;
        let remembered = ip.map(|ip| SocketAddr::new(ip, port));
        let by_name = async {
            let resolved = lookup_host(address).await?;
            let others: Vec<_> = resolved.filter(|found| Some(*found) != remembered).collect();
            self.connect_at(node_id, host, &others).await
        };
        let by_ip = self.connect_at(node_id, host, remembered.as_slice());
        match select(by_name.boxed(), by_ip.boxed()).await.into_inner() {
            (Ok(connection), _) => Ok(connection),
            (Err(first_error), other) => other.await.map_err(|error| match error.kind() {
                // The other attempt had no address to try.
                ErrorKind::InvalidInput => first_error,
                _ => error,
            }),
        }
    }

    /// Connects to one of `addresses`, and authenticates it as the node `node_id` named `host`.
    async fn connect_at(
        &self,
        node_id: u64,
        host: &str,
        addresses: &[SocketAddr],
    ) -> io::Result<PeerConnection> {
        if let Some(tls) = &self.tls {
            let stream = connect_any(addresses).await?;
            match tls.get().connect(stream, node_id, host, &tls.revoked).await {
                // A node without certificates closes the connection. Fall back to the secret.
                Err(error) if self.secret.is_some() && is_disconnect(&error) => {}
                result => return result,
            }
        }
        let secret = self.secret.as_ref().expect("either certificates or a secret are configured");
        let mut stream = connect_any(addresses).await?;
        require_loopback(&stream)?;
        let server_address = stream.peer_addr()?;
        secret
            .connect(&mut stream, self.node_id, self.server_identity(node_id, server_address))
            .await?;
        Ok(Box::new(stream))
    }

    fn server_identity(&self, node_id: u64, address: SocketAddr) -> ServerIdentity<'_> {
        ServerIdentity { cluster: &self.cluster, node_id, address }
    }
}

impl Dial for PeerCredentials {
    fn dial(
        &self,
        node_id: u64,
        address: &str,
        ip: Option<IpAddr>,
    ) -> BoxFuture<'static, io::Result<PeerConnection>> {
        let credentials = self.clone();
        let address = address.to_owned();
        Box::pin(async move {
            credentials.connect_to_peer(node_id, &address, ip).await.inspect_err(|error| {
                tracing::debug!(
                    node = node_id,
                    address,
                    error = error_chain(error),
                    "failed to connect to peer"
                );
            })
        })
    }
}

/// The cluster secret authenticates only the handshake, so it is restricted to loopback. On any
/// other network, an attacker on the path could hijack the connection after the handshake.
fn require_loopback(stream: &TcpStream) -> io::Result<()> {
    match stream.peer_addr()?.ip().to_canonical().is_loopback() {
        true => Ok(()),
        false => Err(io::Error::new(
            ErrorKind::PermissionDenied,
            "the cluster secret is accepted on loopback only",
        )),
    }
}

fn host_and_port(address: &str) -> io::Result<(&str, u16)> {
    split_host_port(address).ok_or_else(|| {
        io::Error::new(ErrorKind::InvalidInput, "the address is not in the form host:port")
    })
}

fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
    )
}

fn read_secret_file(path: &std::path::Path) -> Result<ClusterSecret, CredentialsError> {
    use std::os::unix::fs::MetadataExt;
    let path_text = path.display().to_string();
    let read_error = |source| CredentialsError::File { path: path_text.clone(), source };
    if std::fs::metadata(path).map_err(read_error)?.mode() & 0o077 != 0 {
        return Err(CredentialsError::InsecurePermissions(path_text));
    }
    ClusterSecret::new(&std::fs::read_to_string(path).map_err(read_error)?)
        .ok_or(CredentialsError::SecretTooShort)
}

/// Accepts connections on `listener` and yields the authenticated ones. Stops when the returned
/// receiver is dropped.
pub fn incoming(
    listener: TcpListener,
    credentials: PeerCredentials,
) -> mpsc::Receiver<PeerConnection> {
    let (sender, connections) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
    critical::spawn("peer connection acceptor", accept_loop(listener, credentials, sender));
    connections
}

async fn accept_loop(
    listener: TcpListener,
    credentials: PeerCredentials,
    sender: mpsc::Sender<PeerConnection>,
) {
    // Oldest first.
    let mut pending: VecDeque<PendingHandshake> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = sender.closed() => break,
        };
        let (stream, from) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "failed to accept peer connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        pending.retain(PendingHandshake::is_pending);
        if pending.len() >= PENDING_HANDSHAKES_MAX
            && let Some(oldest) = pending.pop_front()
        {
            oldest.task.abort();
            // Wait for its socket to close, or a connection flood could exhaust the file
            // descriptors.
            let _ = oldest.task.await;
            log_rejection(oldest.from, "evicted: too many pending handshakes");
        }
        let credentials = credentials.clone();
        let sender = sender.clone();
        let is_authenticated = Arc::new(AtomicBool::new(false));
        let authenticated_flag = is_authenticated.clone();
        let task = tokio::spawn(async move {
            let authenticate = async {
                stream.set_nodelay(true)?;
                credentials.accept(stream).await
            };
            match timeout(HANDSHAKE_TIMEOUT, authenticate).await {
                Ok(Ok(connection)) => {
                    authenticated_flag.store(true, Ordering::Relaxed);
                    let _ = sender.send(connection).await;
                }
                // A port probe, or a peer that gave up waiting or is shutting down.
                Ok(Err(error)) if is_disconnect(&error) => {
                    tracing::debug!(%from, %error, "peer connection closed during the handshake");
                }
                Ok(Err(error)) => log_rejection(from, &error_chain(&error)),
                Err(_) => log_rejection(from, "handshake timed out"),
            }
        });
        pending.push_back(PendingHandshake { from, task, is_authenticated });
    }
    pending.iter().for_each(|handshake| handshake.task.abort());
}

/// An inbound connection that is being authenticated.
struct PendingHandshake {
    from: SocketAddr,
    task: JoinHandle<()>,
    is_authenticated: Arc<AtomicBool>,
}

impl PendingHandshake {
    fn is_pending(&self) -> bool {
        !self.task.is_finished() && !self.is_authenticated.load(Ordering::Relaxed)
    }
}

fn log_rejection(from: SocketAddr, reason: &str) {
    tracing::warn!(%from, reason, "peer connection rejected");
}

#[cfg(test)]
mod tests {
    use boomerang_base::certs::files::PemFile;
    use boomerang_base::certs::generate::{self, CertsOptions};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn credentials(node_id: u64, secret: &str) -> PeerCredentials {
        PeerCredentials::secret("c", node_id, ClusterSecret::new(secret).unwrap())
    }

    async fn listen(credentials: PeerCredentials) -> (String, mpsc::Receiver<PeerConnection>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        (address, incoming(listener, credentials))
    }

    const SECRET: &str = "a secret of many letters";

    #[tokio::test]
    async fn only_authenticated_connections_are_accepted() {
        let (address, mut connections) = listen(credentials(1, SECRET)).await;
        let mut connection = credentials(2, SECRET).dial(1, &address, None).await.unwrap();
        connection.write_all(b"hello").await.unwrap();
        let mut received = [0; 5];
        connections.recv().await.unwrap().read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"hello");
        for invalid_peer in [credentials(2, "another secret of many"), credentials(2, SECRET)] {
            // Both dial node 3 but reach node 1, so even the peer with the right secret fails.
            assert!(invalid_peer.dial(3, &address, None).await.is_err());
        }
        assert!(
            connections.try_recv().is_err(),
            "no unauthenticated connection should be accepted"
        );
    }

    /// Credentials with one certificate for all nodes, which names only `localhost`.
    fn tls_credentials(dir: &std::path::Path, node_id: u64) -> PeerCredentials {
        read_for_host(dir, node_id, "localhost").unwrap()
    }

    fn read_for_host(
        dir: &std::path::Path,
        node_id: u64,
        host: &str,
    ) -> Result<PeerCredentials, CredentialsError> {
        let files = TlsFiles {
            cert: PemFile::new("--peer-cert", dir.join("all.pem")),
            key: PemFile::new("--peer-key", dir.join("all.key")),
            callers_ca: Some(PemFile::new("--peer-ca", dir.join("ca.pem"))),
            nodes_ca: None,
            revoked: None,
        };
        let settings = PeerSettings { tls: Some(files), secret: None, host: Some(host.into()) };
        PeerCredentials::read("c", node_id, &settings, &Metrics::new())
    }

    #[tokio::test]
    async fn certificate_must_name_the_advertised_host() {
        let dir = tempfile::tempdir().unwrap();
        let node = vec!["all,localhost".parse().unwrap()];
        let out = dir.path().to_owned();
        generate::create(&CertsOptions { out, node, client: Vec::new(), days: 30 }).unwrap();
        let error = read_for_host(dir.path(), 1, "192.0.2.1").err().unwrap().to_string();
        assert!(error.contains("peers would reject it") && error.contains("192.0.2.1"), "{error}");
    }

    #[tokio::test]
    async fn wrong_address_neither_wins_nor_delays_the_right_one() {
        let dir = tempfile::tempdir().unwrap();
        let node = vec!["all,localhost".parse().unwrap()];
        let out = dir.path().to_owned();
        generate::create(&CertsOptions { out, node, client: Vec::new(), days: 30 }).unwrap();
        let client = tls_credentials(dir.path(), 9);
        // Node 1 is where the name leads. On the same port, node 2 has another address, a third
        // address is silent, and a fourth refuses connections.
        let (address, _first) = listen(tls_credentials(dir.path(), 1)).await;
        let (_, port) = host_and_port(&address).unwrap();
        let ip = |host: u8| IpAddr::from([127, 0, 0, host]);
        let listener = TcpListener::bind((ip(2), port)).await.unwrap();
        let _second = incoming(listener, tls_credentials(dir.path(), 2));
        let _silent = TcpListener::bind((ip(3), port)).await.unwrap();
        for (node_id, host, remembered, expected) in [
            (1, "localhost", 1, Some(1)),
            (1, "localhost", 2, Some(1)),
            (1, "localhost", 3, Some(1)),
            (1, "localhost", 4, Some(1)),
            (2, "localhost", 2, Some(2)),
            (2, "localhost", 4, None),
            // The certificate is not valid for this host.
            (2, "127.0.0.4", 2, None),
        ] {
            let address = format!("{host}:{port}");
            let connecting = client.dial(node_id, &address, Some(ip(remembered)));
            let connection = timeout(Duration::from_secs(60), connecting).await.unwrap();
            let reached = connection.ok().and_then(|connection| connection.remote_ip());
            assert_eq!(reached, expected.map(ip), "node {node_id} at {host} or {}", ip(remembered));
        }
    }

    #[tokio::test]
    async fn idle_connections_do_not_block_peers() {
        let (address, mut connections) = listen(credentials(1, SECRET)).await;
        let mut idle_connections = Vec::new();
        for _ in 0..PENDING_HANDSHAKES_MAX + 1 {
            idle_connections.push(TcpStream::connect(&address).await.unwrap());
        }
        credentials(2, SECRET).dial(1, &address, None).await.unwrap();
        connections.recv().await.unwrap();
        let mut received = Vec::new();
        // This read finishes only because the server has closed the oldest pending connection.
        idle_connections[0].read_to_end(&mut received).await.unwrap_or_default();
        assert!(received.is_empty());
        drop(connections);
    }

    #[test]
    fn secret_file_must_be_private_and_long_enough() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        std::fs::write(&path, SECRET).unwrap();
        let set =
            |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        set(0o640);
        assert!(matches!(read_secret_file(&path), Err(CredentialsError::InsecurePermissions(_))));
        set(0o600);
        assert!(read_secret_file(&path).is_ok(), "mode 600 should be accepted");
        std::fs::write(&path, "short\n").unwrap();
        assert!(matches!(read_secret_file(&path), Err(CredentialsError::SecretTooShort)));
        assert!(matches!(
            read_secret_file(&dir.path().join("none")),
            Err(CredentialsError::File { .. })
        ));
    }

    #[test]
    fn parses_host_and_port() {
        assert_eq!(host_and_port("[::1]:9").unwrap(), ("::1", 9));
        assert_eq!(host_and_port("node-1.internal:9975").unwrap(), ("node-1.internal", 9975));
        assert!(host_and_port("node-1.internal").is_err());
    }
}

//! Challenge-response handshake in which two nodes on one machine prove that they know the cluster
//! secret without sending it.
//!
//! ```text
//!   client                                        server
//!     | -- "boompeer", version, node ID, nonce --> |
//!     | <-------------------------------- nonce -- |
//!     | -- client proof -------------------------> |  if invalid, the server disconnects
//!     | <------------------------- server proof -- |  if invalid, the client disconnects
//! ```
//!
//! A proof is an HMAC of both nonces keyed with the secret, so it cannot be replayed. It also
//! covers the cluster name, both node IDs, and the server's IP address and port. This prevents
//! relaying. For example, an attacker could listen on a node's former port, or on another address
//! of the same host name. The client's proof would then cover the attacker's address, and the real
//! node would reject it.
//!
//! Traffic after the handshake is not authenticated, so this is safe only on loopback, where
//! connections cannot be hijacked.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::dial::ByteStream;

const MAGIC: &[u8; 8] = b"boompeer";
const VERSION: u8 = 1;
const NONCE_BYTES: usize = 32;
const PROOF_BYTES: usize = 32;
/// Minimum length of the cluster secret. A shorter secret could be brute-forced from an observed
/// proof.
pub const SECRET_BYTES_MIN: usize = 16;

/// The secret shared by all nodes of a cluster. Cheap to clone.
#[derive(Clone)]
pub struct ClusterSecret(Arc<[u8]>);

/// Identifies the server side of a connection. The handshake fails unless both sides agree on it.
#[derive(Debug, Clone, Copy)]
pub struct ServerIdentity<'a> {
    pub cluster: &'a str,
    pub node_id: u64,
    /// The server's socket address, as reported by the local operating system.
    pub address: SocketAddr,
}

#[derive(Clone, Copy)]
enum Side {
    Client = 1,
    Server = 2,
}

type Nonce = [u8; NONCE_BYTES];

impl ClusterSecret {
    /// Ignores leading and trailing whitespace. Returns `None` if the secret is shorter than
    /// [`SECRET_BYTES_MIN`].
    pub fn new(text: &str) -> Option<Self> {
        let text = text.trim();
        (text.len() >= SECRET_BYTES_MIN).then(|| Self(text.as_bytes().into()))
    }

    /// Performs the client side of the handshake as node `client_id`.
    pub async fn connect(
        &self,
        stream: &mut impl ByteStream,
        client_id: u64,
        server: ServerIdentity<'_>,
    ) -> io::Result<()> {
        let client_nonce: Nonce = rand::random();
        let mut hello = Vec::with_capacity(MAGIC.len() + 1 + 8 + NONCE_BYTES);
        hello.extend_from_slice(MAGIC);
        hello.push(VERSION);
        hello.extend_from_slice(&client_id.to_be_bytes());
        hello.extend_from_slice(&client_nonce);
        stream.write_all(&hello).await?;
        let server_nonce: Nonce = read(stream).await?;
        let proof = |side| self.proof(side, client_id, server, &client_nonce, &server_nonce);
        stream.write_all(&proof(Side::Client).finalize().into_bytes()).await?;
        let mismatch = "the peer has a different cluster secret or is not the expected node";
        let peer_proof: [u8; PROOF_BYTES] =
            read(stream).await.map_err(|error| match error.kind() {
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
                    permission_denied(mismatch)
                }
                _ => error,
            })?;
        proof(Side::Server).verify_slice(&peer_proof).map_err(|_| permission_denied(mismatch))
    }

    /// Performs the server side of the handshake and returns the client's node ID.
    pub async fn accept(
        &self,
        stream: &mut impl ByteStream,
        server: ServerIdentity<'_>,
    ) -> io::Result<u64> {
        let magic: [u8; MAGIC.len()] = read(stream).await?;
        let [version]: [u8; 1] = read(stream).await?;
        if &magic != MAGIC || version != VERSION {
            return Err(permission_denied("the peer sent an invalid handshake"));
        }
        let client_id = u64::from_be_bytes(read(stream).await?);
        let client_nonce: Nonce = read(stream).await?;
        let server_nonce: Nonce = rand::random();
        stream.write_all(&server_nonce).await?;
        let proof = |side| self.proof(side, client_id, server, &client_nonce, &server_nonce);
        let peer_proof: [u8; PROOF_BYTES] = read(stream).await?;
        proof(Side::Client)
            .verify_slice(&peer_proof)
            .map_err(|_| permission_denied("the peer's proof of the cluster secret is invalid"))?;
        stream.write_all(&proof(Side::Server).finalize().into_bytes()).await?;
        Ok(client_id)
    }

    fn proof(
        &self,
        side: Side,
        client_id: u64,
        server: ServerIdentity<'_>,
        client_nonce: &Nonce,
        server_nonce: &Nonce,
    ) -> Hmac<Sha256> {
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC accepts keys of any length");
        mac.update(MAGIC);
        mac.update(&[VERSION, side as u8]);
        mac.update(&client_id.to_be_bytes());
        mac.update(&server.node_id.to_be_bytes());
        // A dual-stack socket reports IPv4 addresses as IPv4-mapped IPv6 addresses.
        match server.address.ip().to_canonical() {
            IpAddr::V4(ip) => mac.update(&ip.to_ipv6_mapped().octets()),
            IpAddr::V6(ip) => mac.update(&ip.octets()),
        }
        mac.update(&server.address.port().to_be_bytes());
        mac.update(client_nonce);
        mac.update(server_nonce);
        // Last, because it is the only field of variable length.
        mac.update(server.cluster.as_bytes());
        mac
    }
}

async fn read<const BYTES: usize>(stream: &mut impl ByteStream) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

fn permission_denied(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::PermissionDenied, reason)
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use tokio::io::duplex;

    use super::*;

    const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9);
    const SERVER: ServerIdentity<'_> =
        ServerIdentity { cluster: "c", node_id: 2, address: ADDRESS };

    fn secret(text: &str) -> ClusterSecret {
        ClusterSecret::new(text).unwrap()
    }

    /// Runs a handshake and returns the client's and the server's result. Each argument is that
    /// side's secret and its view of the server identity.
    async fn handshake(
        client: (&str, ServerIdentity<'_>),
        server: (&str, ServerIdentity<'_>),
    ) -> (io::Result<()>, io::Result<u64>) {
        let (mut client_stream, mut server_stream) = duplex(64);
        let client_secret = secret(client.0);
        let server_secret = secret(server.0);
        // Each side closes its end when it finishes.
        let connect = async move { client_secret.connect(&mut client_stream, 1, client.1).await };
        let accept = async move { server_secret.accept(&mut server_stream, server.1).await };
        tokio::join!(connect, accept)
    }

    #[tokio::test]
    async fn handshake_requires_same_secret_and_server_identity() {
        let shared_secret = "a secret of many letters";
        let (connect, accept) =
            handshake((shared_secret, SERVER), (" a secret of many letters\n", SERVER)).await;
        connect.unwrap();
        assert_eq!(accept.unwrap(), 1);
        let mapped_address = SocketAddr::new(Ipv4Addr::LOCALHOST.to_ipv6_mapped().into(), 9);
        handshake(
            (shared_secret, SERVER),
            (shared_secret, ServerIdentity { address: mapped_address, ..SERVER }),
        )
        .await
        .0
        .unwrap();
        for mismatch in [
            ("a secret of many lettes!", SERVER),
            (shared_secret, ServerIdentity { cluster: "d", ..SERVER }),
            (shared_secret, ServerIdentity { node_id: 3, ..SERVER }),
            (
                shared_secret,
                ServerIdentity { address: SocketAddr::new(ADDRESS.ip(), 10), ..SERVER },
            ),
            (
                shared_secret,
                ServerIdentity {
                    address: SocketAddr::new(Ipv6Addr::LOCALHOST.into(), 9),
                    ..SERVER
                },
            ),
        ] {
            let (connect, accept) = handshake((shared_secret, SERVER), mismatch).await;
            assert_eq!(connect.unwrap_err().kind(), ErrorKind::PermissionDenied, "{mismatch:?}");
            assert_eq!(accept.unwrap_err().kind(), ErrorKind::PermissionDenied, "{mismatch:?}");
        }
        assert!(
            ClusterSecret::new("fifteen letters").is_none(),
            "a 15-byte secret should be rejected"
        );
    }

    /// Replaying a recorded handshake fools neither the server nor the client.
    #[tokio::test]
    async fn replayed_handshake_is_rejected() {
        let shared_secret = secret("a secret of many letters");
        let (mut relay_to_server, server_stream) = duplex(1024);
        let server_secret = shared_secret.clone();
        let server_task =
            tokio::spawn(async move { server_secret.accept(&mut { server_stream }, SERVER).await });
        let (mut client_stream, mut relay_to_client) = duplex(1024);
        // Relays the handshake and records both directions.
        let relay = tokio::spawn(async move {
            let mut client_bytes = Vec::new();
            let mut server_bytes = Vec::new();
            for (from_client, bytes) in [(true, 49), (false, 32), (true, 32), (false, 32)] {
                let mut message = vec![0; bytes];
                let (from, to) = if from_client {
                    (&mut relay_to_client, &mut relay_to_server)
                } else {
                    (&mut relay_to_server, &mut relay_to_client)
                };
                from.read_exact(&mut message).await.unwrap();
                to.write_all(&message).await.unwrap();
                if from_client {
                    client_bytes.extend(message)
                } else {
                    server_bytes.extend(message)
                }
            }
            (client_bytes, server_bytes)
        });
        shared_secret.connect(&mut client_stream, 1, SERVER).await.unwrap();
        server_task.await.unwrap().unwrap();
        let (client_bytes, server_bytes) = relay.await.unwrap();
        let (mut attacker, mut node) = duplex(1024);
        attacker.write_all(&client_bytes).await.unwrap();
        assert!(
            shared_secret.accept(&mut node, SERVER).await.is_err(),
            "the server should reject a replayed handshake"
        );
        let (mut node, mut attacker) = duplex(1024);
        attacker.write_all(&server_bytes).await.unwrap();
        assert!(
            shared_secret.connect(&mut node, 1, SERVER).await.is_err(),
            "the client should reject a replayed handshake"
        );
    }

    /// If the two proofs were equal, an attacker could reflect a node's own proof back to it.
    #[tokio::test]
    async fn client_and_server_proofs_differ() {
        let shared_secret = secret("a secret of many letters");
        let client_nonce = [1; NONCE_BYTES];
        let server_nonce = [2; NONCE_BYTES];
        let proof_for = |side| {
            shared_secret
                .proof(side, 1, SERVER, &client_nonce, &server_nonce)
                .finalize()
                .into_bytes()
        };
        assert_ne!(proof_for(Side::Client), proof_for(Side::Server));
    }

    #[tokio::test]
    async fn malformed_handshake_gets_no_response() {
        let shared_secret = secret("a secret of many letters");
        for input in
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], b"boompeer\x02", b"boompeer\x01short", b""]
        {
            let (mut attacker, mut node) = duplex(1024);
            attacker.write_all(input).await.unwrap();
            attacker.shutdown().await.unwrap();
            assert!(shared_secret.accept(&mut node, SERVER).await.is_err(), "{input:?}");
            let mut response = Vec::new();
            drop(node);
            attacker.read_to_end(&mut response).await.unwrap();
            assert!(response.is_empty(), "{input:?}: the server must not respond");
        }
    }
}

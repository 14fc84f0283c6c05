//! UDP callbacks. Each attempt is one datagram that holds a bare `CallbackRequest` or an
//! [`envelope`] containing one.
//!
//! Without acknowledgement, an attempt succeeds as soon as the datagram is sent, whether or not it
//! arrives. With acknowledgement, each attempt uses its own connected socket. A connected socket
//! cannot receive another attempt's response or a third party's datagram, and it gets an error from
//! the OS if the receiver's port is closed.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use boomerang_base::metric_types::LatenessTimer;
use boomerang_core::{Delivery, Failure, FailureClass, NamespaceId};
use boomerang_wire::convert::callback_request;
use boomerang_wire::proto::CallbackResponse;
use bytes::Bytes;
use prost::Message;
use tokio::net::UdpSocket;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout_at};

use crate::connect::{Connector, ConnectorError};
use crate::socket::SOCKET_BYTES;
use crate::{AttemptResult, check_response, envelope, failures};

/// Maximum UDP payload over IPv4: 64 KiB minus the IP and UDP headers.
pub const DATAGRAM_BYTES_MAX: usize = 65_507;
/// Size limit for a response. It is small because a response contains only a status and an error
/// message.
const RESPONSE_BYTES_MAX: usize = 8 * 1024;

/// The UDP transport. Unacknowledged attempts share one socket per address family.
pub struct UdpTransport {
    connector: Connector,
    v4: OnceCell<UdpSocket>,
    v6: OnceCell<UdpSocket>,
}

impl UdpTransport {
    pub fn new(connector: Connector) -> Self {
        Self { connector, v4: OnceCell::new(), v6: OnceCell::new() }
    }

    pub async fn deliver(
        &self,
        namespace: NamespaceId,
        delivery: &Delivery,
        time_limit: Duration,
        lateness: &LatenessTimer,
    ) -> AttemptResult {
        let callback = &delivery.policy.callback;
        let target = callback.endpoint.address();
        let wants_envelope = callback.endpoint.wants_envelope();
        let datagram = if wants_envelope {
            envelope::encode_request(delivery)
        } else {
            callback_request(delivery).encode_to_vec()
        };
        if datagram.len() > DATAGRAM_BYTES_MAX {
            return Err(too_large(target, datagram.len()));
        }
        let deadline = Instant::now() + time_limit;
        let addresses = timeout_at(deadline, self.connector.resolve_endpoint(namespace, target))
            .await
            .map_err(|_| failures::response_timeout(target, time_limit))?
            .map_err(|error| failures::cannot_connect(target, &*error))?;
        let result = if callback.options.acknowledge {
            let _socket_permit = self
                .connector
                .acquire_socket_permit(namespace, SOCKET_BYTES)
                .await
                .map_err(|error| failures::cannot_connect(target, &error))?;
            let check = |body| {
                if wants_envelope {
                    envelope::check_envelope(target, body)
                } else {
                    check_bare_response(target, body)
                }
            };
            lateness.record();
            timeout_at(deadline, call(target, &addresses, &datagram))
                .await
                .map(|body| body.and_then(check))
        } else {
            lateness.record();
            timeout_at(deadline, self.send(target, addresses[0], &datagram)).await
        };
        result.unwrap_or_else(|_| Err(failures::response_timeout(target, time_limit)))
    }

    /// Checks that `target` resolves to an allowed address to which this node has a route. Sends
    /// nothing.
    pub async fn check_route(
        &self,
        namespace: NamespaceId,
        target: &str,
    ) -> Result<(), ConnectorError> {
        let address = self.connector.resolve_endpoint(namespace, target).await?[0];
        let _socket_permit = self.connector.acquire_socket_permit(namespace, SOCKET_BYTES).await?;
        Ok(bind_ephemeral(address).await?.connect(address).await?)
    }

    /// Sends the datagram from the shared socket, and expects no response.
    async fn send(&self, target: &str, address: SocketAddr, datagram: &[u8]) -> AttemptResult {
        let shared = if address.is_ipv4() { &self.v4 } else { &self.v6 };
        let send = async {
            let socket = shared.get_or_try_init(|| bind_ephemeral(address)).await?;
            socket.send_to(datagram, address).await
        };
        send.await.map(drop).map_err(|error| send_failure(target, &error, datagram))
    }
}

async fn bind_ephemeral(peer: SocketAddr) -> io::Result<UdpSocket> {
    match peer {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await,
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await,
    }
}

/// Sends the datagram and waits for the response. Tries the next address only if the port was
/// closed, which proves that the datagram was not delivered.
async fn call(target: &str, addresses: &[SocketAddr], datagram: &[u8]) -> Result<Bytes, Failure> {
    let mut last_failure = None;
    for address in addresses {
        match call_address(target, *address, datagram).await {
            Err(failure) if failure.class == FailureClass::Refused => last_failure = Some(failure),
            result => return result,
        }
    }
    Err(last_failure.expect("a resolved name has at least one address"))
}

async fn call_address(
    target: &str,
    address: SocketAddr,
    datagram: &[u8],
) -> Result<Bytes, Failure> {
    let mut buffer = vec![0; RESPONSE_BYTES_MAX];
    let exchange = async {
        let socket = bind_ephemeral(address).await?;
        socket.connect(address).await?;
        socket.send(datagram).await?;
        socket.recv(&mut buffer).await
    };
    let bytes = exchange.await.map_err(|error| send_failure(target, &error, datagram))?;
    buffer.truncate(bytes);
    Ok(Bytes::from(buffer))
}

fn check_bare_response(target: &str, body: Bytes) -> AttemptResult {
    let response = CallbackResponse::decode(body).map_err(|error| {
        Failure::new(
            FailureClass::BadResponse,
            format!("{target}: the response is not a callback response: {error}"),
        )
    })?;
    check_response(target, response)
}

fn send_failure(target: &str, error: &io::Error, datagram: &[u8]) -> Failure {
    match error.kind() {
        ErrorKind::ConnectionRefused => {
            Failure::new(FailureClass::Refused, format!("{target}: port is closed: {error}"))
        }
        // The OS may limit datagrams to less than `DATAGRAM_BYTES_MAX`.
        _ if error.raw_os_error() == Some(rustix::io::Errno::MSGSIZE.raw_os_error()) => {
            too_large(target, datagram.len())
        }
        _ => Failure::new(FailureClass::Unreachable, format!("{target}: cannot send: {error}")),
    }
}

fn too_large(target: &str, bytes: usize) -> Failure {
    let text = format!(
        "{target}: the delivery is {bytes} bytes, but a datagram holds at most \
         {DATAGRAM_BYTES_MAX}"
    );
    Failure::new(FailureClass::TooLarge, text)
}

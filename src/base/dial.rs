//! Opens a TCP connection to a host that has several addresses.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::os;

/// How long to wait for one address before also trying the next (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 3;
/// The connection is closed if sent data stays unacknowledged for this long.
const USER_TIMEOUT_MS: u32 = 30_000;

/// Splits `host:port`. The host has no brackets, even if it is an IPv6 address.
pub fn split_host_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host.trim_start_matches('[').trim_end_matches(']'), port.parse().ok()?))
}

/// Returns the first connection that succeeds. If an address is slow to connect, the next one is
/// tried in parallel.
pub async fn connect_any(addresses: &[SocketAddr]) -> io::Result<TcpStream> {
    connect_any_with(addresses, TcpStream::connect::<SocketAddr>).await
}

/// Like [`connect_any`], but opens each socket with `connect`.
pub async fn connect_any_with<S: AsFd, F: Future<Output = io::Result<S>>>(
    addresses: &[SocketAddr],
    connect: impl Fn(SocketAddr) -> F,
) -> io::Result<S> {
    let mut rest = addresses.iter();
    let mut connecting = FuturesUnordered::new();
    let mut last_error = None;
    loop {
        match rest.next() {
            Some(address) => connecting.push(connect(*address)),
            None if connecting.is_empty() => {
                return Err(last_error.unwrap_or_else(|| {
                    io::Error::new(io::ErrorKind::InvalidInput, "no address to connect to")
                }));
            }
            None => {}
        }
        let result = match rest.len() {
            0 => connecting.next().await,
            _ => timeout(ATTEMPT_DELAY, connecting.next()).await.ok().flatten(),
        };
        match result {
            Some(Ok(stream)) => return configure_socket(stream),
            Some(Err(error)) => last_error = Some(error),
            None => {}
        }
    }
}

/// Disables Nagle's algorithm and enables detection of dead connections.
fn configure_socket<S: AsFd>(stream: S) -> io::Result<S> {
    sockopt::set_tcp_nodelay(&stream, true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE)?;
    sockopt::set_tcp_keepcnt(&stream, KEEPALIVE_PROBES)?;
    os::set_tcp_user_timeout(&stream, USER_TIMEOUT_MS)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn unreachable_address_falls_back_to_next() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let listening = listener.local_addr().unwrap();
        // 127.0.0.2 refuses connections. 192.0.2.1 is reserved for documentation and never
        // responds.
        for first in ["127.0.0.2", "192.0.2.1"] {
            let first = SocketAddr::new(first.parse().unwrap(), listening.port());
            let started = std::time::Instant::now();
            assert_eq!(
                connect_any(&[first, listening]).await.unwrap().peer_addr().unwrap(),
                listening
            );
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "{first}: {:?}",
                started.elapsed()
            );
        }
        let error = connect_any(&[SocketAddr::new([127, 0, 0, 2].into(), listening.port())])
            .await
            .unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        assert!(connect_any(&[]).await.is_err());
    }
}

//! Finds the caller's address behind a trusted proxy.
//!
//! A TCP proxy reports the address in a PROXY protocol header at the start of the connection, and
//! an HTTP proxy in `X-Forwarded-For`. Any caller can send either, so they count only if they come
//! from an address in `--trusted-proxies`.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::http::HeaderMap;
use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use crate::connection_limiter::ConnectionPermit;
use crate::tls::{AlpnProtocol, DETECT_TIMEOUT, Stream, Tls};

/// How versions 1 and 2 of the PROXY protocol header start.
const SIGNATURES: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"];
/// The specification lets a receiver require that the header arrives in one TCP segment.
const HEADER_BYTES_MAX: usize = 1_500;

/// The networks in `--trusted-proxies`. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct TrustedProxies(pub Arc<[IpNet]>);

impl TrustedProxies {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// The caller of an HTTP request that arrived from `peer`. Each proxy appends the address that
    /// it got the request from, so the caller can forge only the entries to the left of its own.
    pub(crate) fn caller(&self, peer: SocketAddr, headers: &HeaderMap) -> SocketAddr {
        if !self.contains(peer.ip()) {
            return peer;
        }
        let values = headers.get_all("x-forwarded-for").iter().rev();
        let entries = values.flat_map(|value| value.as_bytes().rsplit(|byte| *byte == b','));
        let mut caller = peer;
        for address in entries.map_while(parse_entry) {
            caller = address;
            if !self.contains(address.ip()) {
                break;
            }
        }
        caller
    }
}

/// Parses an IP address with an optional port.
fn parse_entry(entry: &[u8]) -> Option<SocketAddr> {
    let text = std::str::from_utf8(entry).ok()?.trim();
    text.parse().or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, 0))).ok()
}

/// Parses an item of `--trusted-proxies`.
pub(crate) fn parse_network(text: &str) -> Result<IpNet, &'static str> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| "not an IP address or a network, such as 10.1.2.0/24")
}

/// Reads a trusted proxy's PROXY header, if there is one, and then calls [`Tls::accept`]. Also
/// returns the caller's address, which the connection counts against from now on.
pub(crate) async fn accept(
    mut stream: TcpStream,
    peer: SocketAddr,
    permit: &ConnectionPermit,
    tls: &Tls,
    protocol: AlpnProtocol,
) -> io::Result<(Stream, SocketAddr)> {
    let mut caller = peer;
    if permit.proxies().contains(peer.ip())
        && let Some(source) = read_header(&mut stream, protocol).await?
    {
        if !permit.move_to(source.ip()) {
            tracing::warn!(peer = %source, "connection rejected: --connections-per-address-max is reached");
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        caller = source;
    }
    Ok((tls.accept(stream, protocol, permit.account()).await?, caller))
}

/// Returns `None` if there is no header, or if it has no address, as for a proxy's health checks.
async fn read_header(
    stream: &mut TcpStream,
    protocol: AlpnProtocol,
) -> io::Result<Option<SocketAddr>> {
    let mut buffer = vec![0; HEADER_BYTES_MAX];
    let peek = stream.peek(&mut buffer);
    let received = match protocol {
        AlpnProtocol::Faktory => tokio::time::timeout(DETECT_TIMEOUT, peek).await.unwrap_or(Ok(0)),
        AlpnProtocol::Frames | AlpnProtocol::Http => peek.await,
    }?;
    if !SIGNATURES.iter().any(|signature| buffer[..received].starts_with(signature)) {
        return Ok(None);
    }
    let (header, length) = ProxyHeader::parse(&buffer[..received], ParseConfig::default())
        .map_err(|error| io::Error::other(format!("invalid PROXY header: {error}")))?;
    let source = header.proxied_address().map(|address| address.source);
    stream.read_exact(&mut buffer[..length]).await?;
    Ok(source)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn caller_is_the_rightmost_untrusted_entry() {
        let networks = ["10.0.0.0/24", "10.1.0.1"].map(|text| parse_network(text).unwrap());
        let proxies = TrustedProxies(networks.into());
        for (peer, values, expected) in [
            ("10.0.0.1", &[][..], "10.0.0.1"),
            ("10.0.0.1", &["192.0.2.1"], "192.0.2.1"),
            ("::ffff:10.0.0.1", &["192.0.2.1"], "192.0.2.1"),
            ("10.0.1.1", &["192.0.2.1"], "10.0.1.1"),
            ("10.0.0.1", &["192.0.2.9, 192.0.2.1, 10.1.0.1"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9", "192.0.2.1:80", "10.1.0.1"], "192.0.2.1"),
            ("10.0.0.1", &["[2001:db8::1]:80"], "2001:db8::1"),
            ("10.0.0.1", &["é, 192.0.2.1"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9, unknown"], "10.0.0.1"),
            ("10.0.0.1", &["10.1.0.1"], "10.1.0.1"),
        ] {
            let mut headers = HeaderMap::new();
            for value in values {
                headers
                    .append("x-forwarded-for", HeaderValue::from_bytes(value.as_bytes()).unwrap());
            }
            let caller = proxies.caller(SocketAddr::new(peer.parse().unwrap(), 1), &headers);
            assert_eq!(caller.ip().to_string(), expected, "{peer} {values:?}");
        }
    }

    #[tokio::test]
    async fn only_the_header_is_consumed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let binary = [SIGNATURES[1], b"\x21\x11\0\x0c\xc0\0\x02\x01\x0a\0\0\x01\0\x07\0\x50"];
        for (header, expected) in [
            (&b"PROXY TCP4 192.0.2.1 10.0.0.1 7 80\r\n"[..], Some("192.0.2.1:7")),
            (&binary.concat()[..], Some("192.0.2.1:7")),
            (&b"PROXY UNKNOWN\r\n"[..], None),
            (&b""[..], None),
        ] {
            let mut proxy = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            proxy.write_all(&[header, b"PUT /"].concat()).await.unwrap();
            proxy.shutdown().await.unwrap();
            let (mut stream, _) = listener.accept().await.unwrap();
            let source = read_header(&mut stream, AlpnProtocol::Http).await.unwrap();
            assert_eq!(source.map(|source| source.to_string()).as_deref(), expected);
            let mut rest = String::new();
            stream.read_to_string(&mut rest).await.unwrap();
            assert_eq!(rest, "PUT /");
        }
    }
}

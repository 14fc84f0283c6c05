//! Reserves a loopback port for a process that starts later or restarts.
//!
//! Binding a free port and releasing it for another process is racy: the OS may assign it to a
//! third process in between. Instead, the socket stays bound but never listens. The OS then assigns
//! the port to no other socket, but a process that is given the address can still listen on it.
//! Linux allows this if both sockets set `SO_REUSEADDR`, as tokio, std and Go listeners do. macOS
//! does not, so there the port is released at once.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A loopback address that stays reserved until this value is dropped.
pub struct ReservedAddress {
    address: SocketAddr,
    _bound: Option<TcpSocket>,
}

impl ReservedAddress {
    pub fn reserve() -> io::Result<Self> {
        let bound = TcpSocket::new_v4()?;
        bound.set_reuseaddr(true)?;
        bound.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = bound.local_addr()?;
        Ok(Self { address, _bound: crate::os::CAN_SHARE_BOUND_ADDRESS.then_some(bound) })
    }

    /// Keeps the address reserved until this process exits.
    pub fn leak(self) -> SocketAddr {
        Box::leak(Box::new(self)).address
    }
}

/// Reserves a loopback address until this process exits.
pub fn free_address() -> io::Result<String> {
    Ok(ReservedAddress::reserve()?.leak().to_string())
}

impl fmt::Display for ReservedAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn reserved_address_allows_repeated_listeners() {
        let reserved = ReservedAddress::reserve().unwrap();
        // A socket without `SO_REUSEADDR` sees the port as in use, as does the OS when it picks a
        // free port.
        let bind_result = TcpSocket::new_v4().unwrap().bind(reserved.address);
        assert_eq!(bind_result.unwrap_err().kind(), io::ErrorKind::AddrInUse);
        for _ in 0..2 {
            // A child process of another test keeps a closed listener open until its `exec`.
            let is_refused = |_| {
                std::thread::sleep(std::time::Duration::from_millis(10));
                TcpStream::connect(reserved.address).is_err()
            };
            assert!((0..100).any(is_refused), "connecting should fail without a listener");
            let listener = TcpListener::bind(reserved.address).unwrap();
            let _client = TcpStream::connect(reserved.address).unwrap();
            listener.accept().unwrap();
        }
    }
}

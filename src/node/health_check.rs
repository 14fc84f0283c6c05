//! `boomerang health`: asks the node on this machine whether it is ready. Container images run it
//! as their health check, so that they need no HTTP client.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use boomerang_core::causes::root_cause;
use tokio::runtime::Builder;

use crate::command::start_runtime;
use crate::settings::resolve_address;

const TIMEOUT: Duration = Duration::from_secs(3);

/// Succeeds if the node that listens on `http_addr` is ready. Otherwise returns the reason.
pub(crate) fn run(http_addr: &str) -> Result<(), String> {
    let listen = resolve_address("--http-addr", http_addr).map_err(|error| error.to_string())?;
    let address = connect_address(listen);
    let runtime = start_runtime(&mut Builder::new_current_thread())?;
    match runtime.block_on(async { tokio::time::timeout(TIMEOUT, get_readyz(address)).await }) {
        Ok(Ok((status, _))) if status.is_success() => Ok(()),
        Ok(Ok((status, body))) => Err(format!("{address} responded {status}: {}", body.trim_end())),
        Ok(Err(error)) => {
            Err(format!("cannot reach a node at --http-addr {address}: {}", root_cause(&error)))
        }
        Err(_) => Err(format!("{address} did not respond within {TIMEOUT:?}")),
    }
}

pub(crate) fn connect_address(listen: SocketAddr) -> SocketAddr {
    match listen {
        _ if !listen.ip().is_unspecified() => listen,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, listen.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, listen.port()).into(),
    }
}

async fn get_readyz(address: SocketAddr) -> reqwest::Result<(reqwest::StatusCode, String)> {
    boomerang_tls::install_provider();
    // The certificate rarely names the listen address, and the request carries no credentials.
    let client =
        reqwest::Client::builder().no_proxy().tls_danger_accept_invalid_certs(true).build()?;
    // Try both schemes, because a container's health check does not see the node's --tls-cert flag.
    let response = match client.get(format!("http://{address}/readyz")).send().await {
        Ok(response) => response,
        Err(_) => client.get(format!("https://{address}/readyz")).send().await?,
    };
    let status = response.status();
    Ok((status, response.text().await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_address_is_checked_on_loopback() {
        for (listen, expected) in
            [("0.0.0.0:1", "127.0.0.1:1"), ("[::]:2", "[::1]:2"), ("10.0.0.1:3", "10.0.0.1:3")]
        {
            assert_eq!(connect_address(listen.parse().unwrap()).to_string(), expected);
        }
    }
}

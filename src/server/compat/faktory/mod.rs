//! Faktory's protocol, translated into the operations on queues; `docs/FAKTORY.md` has the mapping. Written from the public
//! specification of the protocol and from what its clients send.
//!
//! Nothing that matters is kept here: any command may come over any connection, to any node.
//!
//! - [`connection`]: the greeting, the secret, and one command after the other; [`framing`]: bytes in and out
//! - [`command`]: what a line asks for; [`client`]: what is done for it
//! - [`job`]: a job in both vocabularies; [`flags`]: the settings

mod client;
mod command;
mod connection;
pub mod flags;
mod framing;
mod job;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use boomerang_service::Service;
use boomerang_task::locks::Mutex;
use flags::FaktorySettings;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::connection_limiter::ConnectionLimiter;
use crate::tcp;
use crate::tcp::TcpSettings;
use crate::tls::Tls;

/// What the connections of one listener share.
struct Shared {
    service: Arc<Service>,
    settings: FaktorySettings,
    /// Sizes and timeouts, the same as for our own protocol.
    limits: TcpSettings,
    tls: Tls,
    stop: CancellationToken,
    /// Leases that were fetched here, by worker and `jid`. Only a cache: what is missing is looked up.
    claims: Mutex<HashMap<(String, String), Claim>>,
    started: Instant,
    /// Commands since the start.
    commands: AtomicU64,
}

/// What it takes to end a run, and what Faktory's workers do not send.
struct Claim {
    job_id: String,
    token: String,
}

/// Serves until `stop`; commands under way are still answered. `guests` are shared with the listener of our own protocol, so both
/// together stay within the clients' share of open files.
pub async fn serve(
    listener: TcpListener,
    guests: ConnectionLimiter,
    service: Arc<Service>,
    settings: FaktorySettings,
    limits: TcpSettings,
    tls: Tls,
    stop: CancellationToken,
) {
    let shared = Arc::new(Shared {
        service,
        settings,
        limits,
        tls,
        stop,
        claims: Mutex::default(),
        started: Instant::now(),
        commands: AtomicU64::new(0),
    });
    let connections = TaskTracker::new();
    while let Some((stream, peer, guest)) = shared.stop.run_until_cancelled(guests.accept(&listener)).await {
        tcp::tune(&stream);
        connections.spawn(connection::serve(shared.clone(), stream, peer, guest));
    }
    connections.close();
    connections.wait().await;
}

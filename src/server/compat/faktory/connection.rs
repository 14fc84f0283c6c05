//! Serves one connection: sends the greeting, verifies the shared secret, then executes commands
//! one at a time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use boomerang_service::auth::authenticator::{AuthError, constant_time_eq, random_hex};
use boomerang_service::problem::Problem;
use data_encoding::HEXLOWER_PERMISSIVE;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;

use super::Shared;
use super::client::Client;
use super::command::{Command, Hello};
use super::framing::{Lines, Reply};
use crate::connection_limiter::ConnectionPermit;
use crate::memory::{MESSAGE_BYTES, RequestMemory, SMALL_BYTES};
use crate::proxy;
use crate::rest::json::BODY_TIMEOUT;
use crate::tls::{AlpnProtocol, Stream};

/// Maximum line length before authentication.
const HELLO_BYTES_MAX: usize = 4 * 1024;
const SALT_BYTES: usize = 16;
/// Number of SHA-256 iterations in the password hash. Kept low because any unauthenticated peer can
/// make the node compute them. The minimum secret length compensates for the weak hash.
const HASH_ROUNDS: u32 = 256;
/// A pushed job takes up to this multiple of its parsed size while it is translated and submitted.
const TRANSLATION_FACTOR: usize = 4;

pub(super) async fn serve(
    shared: Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    permit: ConnectionPermit,
) {
    shared.service.metrics().connections.inc();
    let evicted = permit.evicted();
    tokio::select! {
        () = evicted => tracing::debug!(%peer, "connection evicted: connection limit reached"),
        result = Box::pin(run_connection(&shared, stream, peer, &permit)) => if let Err(error) = result {
            tracing::debug!(%peer, %error, "connection closed");
        },
    }
    shared.service.metrics().connections.dec();
}

async fn run_connection(
    shared: &Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    permit: &ConnectionPermit,
) -> io::Result<()> {
    let handshake_result = tokio::time::timeout(
        crate::tcp::HANDSHAKE_TIMEOUT,
        Box::pin(handshake(shared, stream, peer, permit)),
    );
    let Some(handshake_result) = shared.stop.run_until_cancelled(handshake_result).await else {
        return Ok(());
    };
    let (mut lines, mut client) = handshake_result??;
    permit.account().set_holder(Some(client.holder()));
    lines.write(Reply::Ok).await?;
    loop {
        let memory = RequestMemory::new(permit.account(), client.holder(), MESSAGE_BYTES);
        let read = read_command(&mut lines, &memory, shared.limits.frame_bytes_max);
        let Some(command) = shared.stop.run_until_cancelled(read).await.transpose()? else {
            return Ok(());
        };
        shared.commands.fetch_add(1, Ordering::Relaxed);
        if let Err(problem) = client.renew().await.and(shared.service.router().check_quorum()) {
            return Err(lines.reject(problem).await);
        }
        let reply = match command {
            Ok(Command::End) => return lines.close_with(Reply::Ok).await,
            Ok(command) => Box::pin(client.execute(command, lines.closed())).await,
            Err(problem) => Err(problem),
        };
        let claim = match &reply {
            Ok(Reply::Job { claim, .. }) => Some(claim.clone()),
            _ => None,
        };
        let _charges = memory.finish(reply.as_ref().map_or(0, Reply::memory_bytes));
        let write_result = lines.write(reply.unwrap_or_else(Reply::Error)).await;
        if let Some(claim) = claim.filter(|_| write_result.is_err()) {
            Box::pin(client.release(claim, None)).await;
        }
        write_result?;
    }
}

/// The outer error closes the connection, and the inner one is the reply to an invalid command.
async fn read_command(
    lines: &mut Lines<Stream>,
    memory: &RequestMemory,
    bytes_max: usize,
) -> io::Result<Result<Command, Problem>> {
    // A line does not announce its length, so a long one reserves the maximum.
    if lines.buffer_line(SMALL_BYTES / 2).await?.is_none() {
        memory.reserve_body(bytes_max, BODY_TIMEOUT).await.map_err(io::Error::other)?;
    }
    let line = tokio::time::timeout(BODY_TIMEOUT, lines.read(bytes_max)).await??;
    Ok(Command::parse(&line).map(|(command, elements)| {
        memory.set_decoded(line.len(), TRANSLATION_FACTOR * elements);
        command
    }))
}

/// Sends the greeting and authenticates the client. Any line other than a valid `HELLO` closes the
/// connection. This protects a node that has no secret: a web page can make a browser send an HTTP
/// request to this port, and the body of that request must never be executed as commands.
async fn handshake(
    shared: &Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    permit: &ConnectionPermit,
) -> io::Result<(Lines<Stream>, Client)> {
    let (stream, peer) =
        proxy::accept(stream, peer, permit, &shared.tls, AlpnProtocol::Faktory).await?;
    let mut lines = Lines::new(stream, shared.limits.write_timeout);
    let salt = random_hex(SALT_BYTES);
    let greeting = match shared.settings.secret {
        // The protocol version, the salt and the number of hash iterations.
        Some(_) => json!({ "v": 2, "s": salt, "i": HASH_ROUNDS }),
        None => json!({ "v": 2 }),
    };
    lines.write(Reply::Hi(greeting.to_string())).await?;
    let line = lines.read(HELLO_BYTES_MAX).await?;
    let authenticated = async {
        let hello = Hello::parse(&line)?;
        check_secret(shared, &hello, &salt, peer)?;
        Client::open(shared.clone(), hello, peer).await
    };
    match authenticated.await {
        Ok(client) => Ok((lines, client)),
        Err(problem) => Err(lines.reject(problem).await),
    }
}

fn check_secret(
    shared: &Shared,
    hello: &Hello,
    salt: &str,
    peer: SocketAddr,
) -> Result<(), Problem> {
    let Shared { service, settings, .. } = shared;
    let Some(secret) = &settings.secret else { return Ok(()) };
    let presented =
        hello.pwdhash.as_ref().and_then(|hex| HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok());
    let presented = presented.and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    // Version 1 hashes once. This does not help a caller to guess, because guesses are limited by
    // the login throttle and not by the cost of the hash.
    let rounds = if hello.v == Some(2) { HASH_ROUNDS } else { 1 };
    let is_valid = || {
        presented.is_some_and(|presented| constant_time_eq(&presented, &hash(secret, salt, rounds)))
    };
    service.login().check_secret(peer.ip(), settings.client.as_str(), is_valid).map_err(|error| {
        match error {
            AuthError::WrongPassword => Problem::unauthorized("Invalid password"),
            error => error.into(),
        }
    })
}

fn hash(secret: &[u8], salt: &str, rounds: u32) -> [u8; 32] {
    let first = Sha256::new().chain_update(secret).chain_update(salt).finalize();
    (1..rounds).fold(first, |hash, _| Sha256::digest(hash)).into()
}

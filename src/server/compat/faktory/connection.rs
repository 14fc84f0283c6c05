//! One connection: the greeting, the secret, and then one command at a time.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use boomerang_service::auth::authenticator::{AuthError, random_hex, same};
use boomerang_service::problem::Problem;
use data_encoding::HEXLOWER_PERMISSIVE;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;

use super::client::Client;
use super::command::{Command, Hello};
use super::framing::{Lines, Reply};
use super::{Claim, Shared};
use crate::connection_limiter::ConnectionPermit;
use crate::tls::{Inside, Stream};

/// Longest line of a stranger.
const HELLO_BYTES_MAX: usize = 4 * 1024;
const SALT_BYTES: usize = 16;
/// Rounds of SHA-256. Few, because any stranger can make the node compute them: the secret is long instead.
const HASH_ROUNDS: u32 = 256;

pub(super) async fn serve(shared: Arc<Shared>, stream: TcpStream, peer: SocketAddr, mut guest: ConnectionPermit) {
    shared.service.metrics().connections.inc();
    let shown_out = guest.shown_out();
    tokio::select! {
        () = shown_out => tracing::debug!(%peer, "closed: others need the room"),
        ended = Box::pin(converse(&shared, stream, peer, &mut guest)) => if let Err(error) = ended {
            tracing::debug!(%peer, %error, "closed");
        },
    }
    shared.service.metrics().connections.dec();
}

async fn converse(
    shared: &Arc<Shared>,
    stream: TcpStream,
    peer: SocketAddr,
    guest: &mut ConnectionPermit,
) -> io::Result<()> {
    let greeted = tokio::time::timeout(shared.limits.handshake_timeout, Box::pin(greet(shared, stream, peer)));
    let Some(greeted) = shared.stop.run_until_cancelled(greeted).await else { return Ok(()) };
    let (mut lines, mut client) = greeted??;
    guest.is_known(client.number());
    lines.write(Reply::Ok).await?;
    while let Some(line) = shared.stop.run_until_cancelled(lines.read(shared.limits.frame_bytes_max)).await {
        let command = Command::parse(&line?);
        shared.commands.fetch_add(1, Ordering::Relaxed);
        if let Err(problem) = client.renew().await {
            return Err(lines.refuse(problem).await);
        }
        let reply = match command {
            Ok(Command::End) => return lines.end(Reply::Ok).await,
            Ok(command) => Box::pin(client.answer(command, lines.closed())).await,
            Err(problem) => Err(problem),
        };
        let claim = match &reply {
            Ok(Reply::Job { job_id, token, .. }) => Some(Claim { job_id: job_id.clone(), token: token.clone() }),
            _ => None,
        };
        let written = lines.write(reply.unwrap_or_else(Reply::Error)).await;
        if let Some(claim) = claim.filter(|_| written.is_err()) {
            Box::pin(client.release(claim, None)).await;
        }
        written?;
    }
    Ok(())
}

/// Anything but a good `HELLO` ends the connection. So the body of an HTTP request, which any web page can make a browser send to a
/// node without a secret, is never taken for commands.
async fn greet(shared: &Arc<Shared>, stream: TcpStream, peer: SocketAddr) -> io::Result<(Lines<Stream>, Client)> {
    let mut lines = Lines::new(shared.tls.accept(stream, Inside::Faktory).await?, shared.limits.write_timeout);
    let salt = random_hex(SALT_BYTES);
    let hi = match shared.settings.secret {
        Some(_) => json!({ "v": 2, "s": salt, "i": HASH_ROUNDS }),
        None => json!({ "v": 2 }),
    };
    lines.write(Reply::Hi(hi.to_string())).await?;
    let line = lines.read(HELLO_BYTES_MAX).await?;
    let admitted = async {
        let hello = Hello::parse(&line)?;
        check_secret(shared, &hello, &salt, peer)?;
        Client::open(shared.clone(), hello, peer).await
    };
    match admitted.await {
        Ok(client) => Ok((lines, client)),
        Err(problem) => Err(lines.refuse(problem).await),
    }
}

fn check_secret(shared: &Shared, hello: &Hello, salt: &str, peer: SocketAddr) -> Result<(), Problem> {
    let Shared { service, settings, .. } = shared;
    let Some(secret) = &settings.secret else { return Ok(()) };
    let shown = hello.pwdhash.as_ref().and_then(|hex| HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok());
    let shown = shown.and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    let is_right = || shown.is_some_and(|shown| same(&shown, &hash(secret, salt)));
    service.login().check_secret(peer.ip(), settings.client.as_str(), is_right).map_err(|error| match error {
        AuthError::WrongPassword => Problem::unauthorized("Invalid password"),
        other => other.into(),
    })
}

fn hash(secret: &[u8], salt: &str) -> [u8; 32] {
    let first = Sha256::new().chain_update(secret).chain_update(salt).finalize();
    (1..HASH_ROUNDS).fold(first, |hash, _| Sha256::digest(hash)).into()
}

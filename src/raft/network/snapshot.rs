//! Streams a snapshot to one replica: a header, the rows, and an end marker with their count.

use std::cmp::Ordering;
use std::time::Duration;

use boomerang_schema::StoreError;
use boomerang_store::export::Export;
use boomerang_wire::peer;
use boomerang_wire::peer::snapshot_request::Part;
use openraft::errors::{ErrorSource, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::{OptionalSend, StorageError};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::{Response, Status};

use super::replica_client::ReplicaClient;
use super::{body, client, status_to_unreachable, unreachable};
use crate::peer_messages::{from_vote, to_snapshot_header};
use crate::state_machine::SnapshotData;
use crate::types::{TypeConfig, Vote};

/// A snapshot transfer is aborted if it makes no progress for this long.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before retrying a snapshot that has hit corrupt data. Each try sends all rows up to there.
const CORRUPT_SNAPSHOT_DELAY: Duration = Duration::from_secs(10);
/// Timeout for installing a snapshot after all rows are sent. Installation is one atomic step, but
/// may wait for another installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of snapshot messages buffered ahead of the connection. HTTP/2 flow control limits the
/// data that the connection has already accepted.
const SNAPSHOT_BUFFER_PARTS: usize = 1;

impl NetSnapshot<TypeConfig> for ReplicaClient {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Outgoing(export) = snapshot.snapshot else {
            unreachable!("an outgoing snapshot is always an export from the store");
        };
        let header = to_snapshot_header(self.to, &vote, &snapshot.meta);
        let remote = self.remote()?;
        let mut client = client(&remote.connections()?.snapshots);
        let (parts, receiver) = mpsc::channel(SNAPSHOT_BUFFER_PARTS);
        let transfer = async {
            let response = std::pin::pin!(client.snapshot(body(receiver)));
            transfer_snapshot(header, export, parts, response).await
        };
        // On any early exit, the stream closes without its end marker and the receiver discards the
        // snapshot.
        let response = tokio::select! {
            biased;
            closed = cancel => return Err(closed.into()),
            () = remote.removed.cancelled() => return Err(unreachable("the node was removed or changed address").into()),
            response = transfer => response?,
        };
        let peer_vote = from_vote(response.vote).map_err(unreachable)?;
        // Reject a vote that is lower than the one sent, or not comparable with it. openraft would
        // treat every vote that is not higher as success.
        if peer_vote != vote && peer_vote.partial_cmp(&vote).is_none_or(Ordering::is_lt) {
            return Err(unreachable(format!(
                "snapshot sent with vote {vote} got a response with unexpected vote {peer_vote}"
            ))
            .into());
        }
        Ok(SnapshotResponse::new(peer_vote))
    }
}

/// Sends the snapshot and waits until it is installed. The response may arrive before everything is
/// sent.
async fn transfer_snapshot(
    header: peer::SnapshotHeader,
    export: Export,
    parts: mpsc::Sender<peer::SnapshotRequest>,
    mut response: impl Future<Output = Result<Response<peer::SnapshotResponse>, Status>> + Unpin,
) -> Result<peer::SnapshotResponse, StreamingError<TypeConfig>> {
    let early_response = tokio::select! {
        biased;
        early_response = &mut response => Some(early_response),
        sent = send_parts(header, export, parts) => {
            sent?;
            None
        }
    };
    let response = match early_response {
        Some(early_response) => early_response,
        None => {
            let response = timeout(INSTALL_TIMEOUT, response).await;
            response.map_err(|_| {
                unreachable("timed out waiting for the peer to install the snapshot")
            })?
        }
    };
    Ok(response.map_err(|status| status_to_unreachable(&status))?.into_inner())
}

async fn send_parts(
    header: peer::SnapshotHeader,
    export: Export,
    parts: mpsc::Sender<peer::SnapshotRequest>,
) -> Result<(), StreamingError<TypeConfig>> {
    send_part(&parts, Part::Header(header)).await?;
    let mut rows_sent = 0;
    for chunk in export {
        let rows = match chunk {
            Ok(rows) => rows,
            Err(error) => return Err(read_failed(error).await),
        };
        rows_sent += rows.len() as u64;
        let (keys, values) =
            rows.into_iter().map(|(key, value)| (key.into(), value.into())).unzip();
        if !send_part(&parts, Part::Rows(peer::SnapshotRows { keys, values })).await? {
            return Ok(());
        }
    }
    send_part(&parts, Part::End(peer::SnapshotEnd { rows: rows_sent })).await?;
    Ok(())
}

/// Returns false if the snapshot RPC has already ended, in which case the RPC's response gives the
/// reason.
async fn send_part(
    parts: &mpsc::Sender<peer::SnapshotRequest>,
    part: Part,
) -> Result<bool, Unreachable<TypeConfig>> {
    let request = peer::SnapshotRequest { part: Some(part) };
    let sent = timeout(SNAPSHOT_STALL_TIMEOUT, parts.send(request)).await;
    let stalled =
        |_| unreachable(format!("snapshot transfer stalled for {SNAPSHOT_STALL_TIMEOUT:?}"));
    sent.map(|sent| sent.is_ok()).map_err(stalled)
}

/// A storage error stops the node. [Latent corruption](boomerang_store::corruption) must not,
/// because the group is short of a replica, and its quorum may depend on this node.
async fn read_failed(error: StoreError) -> StreamingError<TypeConfig> {
    if !error.is_corruption() {
        return StorageError::read_snapshot(None, ErrorSource::from_error(&error)).into();
    }
    tracing::error!(%error, "cannot send snapshot, will retry");
    tokio::time::sleep(CORRUPT_SNAPSHOT_DELAY).await;
    unreachable(error).into()
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn corrupt_snapshot_is_retried_later_instead_of_stopping_the_node() {
        let started = Instant::now();
        let error = read_failed(StoreError::corrupt("the state", "checksum mismatch")).await;
        assert!(matches!(error, StreamingError::Unreachable(_)), "{error}");
        assert!(started.elapsed() >= CORRUPT_SNAPSHOT_DELAY);
        let error = read_failed(StoreError::Closed).await;
        assert!(matches!(error, StreamingError::StorageError(_)), "{error}");
    }
}

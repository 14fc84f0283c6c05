//! Reads the messages of a gRPC request. tonic's decoder does not limit a message's decoded size,
//! waits for the rest of a message without a deadline, and keeps its largest buffer until the
//! stream ends.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use boomerang_wire::decoded_size;
use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt, stream};
use tokio::time::timeout;
use tonic::Status;

use super::to_status;
use crate::memory::{BUDGET_WAIT, RequestMemory};
use crate::rest::error::Failure;
use crate::rest::json::BODY_TIMEOUT;

/// Each message starts with a compression flag and a four-byte length.
pub(super) const PREFIX_BYTES: usize = 5;

/// Returns only complete, validated messages, each with its prefix.
pub(super) struct MessageReader {
    chunks: BodyDataStream,
    /// The unread part of the last chunk.
    chunk: Bytes,
    path: String,
    bytes_max: usize,
}

impl MessageReader {
    pub fn new(body: Body, path: &str, bytes_max: usize) -> Self {
        let chunks = body.into_data_stream();
        Self { chunks, chunk: Bytes::new(), path: path.to_owned(), bytes_max }
    }

    /// Reads a body that must consist of one message.
    pub async fn unary(mut self, memory: &RequestMemory) -> Result<Bytes, Status> {
        within_timeout(async move {
            let message = self.read(memory, BUDGET_WAIT).await?;
            match self.has_more().await? {
                true => Err(invalid("the request body must contain exactly one gRPC message")),
                false => Ok(message),
            }
        })
        .await
    }

    /// A stream may be idle between messages, but each message must arrive within [`BODY_TIMEOUT`]
    /// of its first byte.
    pub fn streaming(
        self,
        memory: Arc<RequestMemory>,
    ) -> impl Stream<Item = Result<(Bytes, RequestMemory), Status>> + Send {
        stream::try_unfold((self, memory), |(mut reader, stream_memory)| async move {
            if !reader.has_more().await? {
                return Ok(None);
            }
            let memory = stream_memory.for_message();
            // An error ends the stream, so wait longer than a unary call does.
            let message = within_timeout(reader.read(&memory, BODY_TIMEOUT / 2)).await?;
            Ok(Some(((message, memory), (reader, stream_memory))))
        })
    }

    async fn read(&mut self, memory: &RequestMemory, wait: Duration) -> Result<Bytes, Status> {
        let mut message = Vec::new();
        self.fill(&mut message, PREFIX_BYTES).await?;
        if message[0] != 0 {
            return Err(Status::unimplemented("compressed messages are not supported"));
        }
        let length = (&message[1..]).get_u32() as usize;
        if length > self.bytes_max {
            let limit = self.bytes_max;
            return Err(invalid(format!("the message has {length} bytes, the limit is {limit}")));
        }
        memory.reserve_body(length, wait).await.map_err(|error| to_status(error.into(), false))?;
        self.fill(&mut message, PREFIX_BYTES + length).await?;
        let elements = decoded_size::check_request(&self.path, &message[PREFIX_BYTES..]);
        memory.set_decoded(length, elements.map_err(|error| invalid(error.to_string()))?);
        Ok(message.into())
    }

    async fn fill(&mut self, message: &mut Vec<u8>, length: usize) -> Result<(), Status> {
        message.reserve_exact(length - message.len());
        while message.len() < length {
            if !self.has_more().await? {
                return Err(invalid("the request body ends inside a message"));
            }
            let part = self.chunk.len().min(length - message.len());
            message.extend_from_slice(&self.chunk.split_to(part));
        }
        Ok(())
    }

    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.chunk.is_empty() {
            let Some(chunk) = self.chunks.next().await else { return Ok(false) };
            self.chunk = chunk.map_err(|error| Status::from_error(Box::new(error)))?;
        }
        Ok(true)
    }
}

async fn within_timeout(
    read: impl Future<Output = Result<Bytes, Status>>,
) -> Result<Bytes, Status> {
    let message = timeout(BODY_TIMEOUT, read).await;
    message.map_err(|_| invalid(format!("the message was not complete within {BODY_TIMEOUT:?}")))?
}

fn invalid(text: impl Into<String>) -> Status {
    to_status(Failure::malformed(text), false)
}

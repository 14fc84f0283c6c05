//! Job logs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto;
use boomerang_wire::proto::ReadLogResponse;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::times::Span;

/// A stretch of a log
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LogChunk {
    /// Always there in an answer, with U+FFFD for bytes that are not UTF-8
    pub text: Option<String>,
    /// The exact bytes: in a request instead of `text`, in an answer only if they are not UTF-8
    #[schema(content_encoding = "base64")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text_base64: Option<String>,
    /// It is from standard error
    #[serde(default)]
    pub stderr: bool,
}

impl From<proto::LogChunk> for LogChunk {
    fn from(proto::LogChunk { data, stderr }: proto::LogChunk) -> Self {
        let text_base64 = std::str::from_utf8(&data).is_err().then(|| BASE64.encode(&data));
        Self { text: Some(String::from_utf8_lossy(&data).into_owned()), text_base64, stderr }
    }
}

/// More of the log of a run
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "offset": 0, "chunks": [{"text": "hello\n"}]}))]
pub struct LogAppend {
    pub token: String,
    /// Bytes of this run's log before the first chunk
    #[schema(format = "uint64")]
    pub offset: u64,
    /// Together at most 256 KiB
    pub chunks: Vec<LogChunk>,
}

/// Which part of which log
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogRange {
    /// Where to work; by itself, where the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// Counted from 1; the last one unless given
    #[param(format = "uint32")]
    pub run: Option<u32>,
    /// Bytes to pass over
    #[param(format = "uint64")]
    pub offset: Option<u64>,
    /// Most bytes to read; 256 KiB unless given, and at most
    #[param(format = "uint32")]
    pub limit_bytes: Option<u32>,
    /// Time to wait if there is nothing at the offset yet; 0 unless given, 50s at most
    pub wait: Option<Span>,
}

/// A part of the log of a run
#[derive(Debug, Serialize, ToSchema)]
pub struct Log {
    /// 0 if the run has not begun
    pub run: u32,
    /// Of the first chunk; larger than what was asked for if the bytes in between are no longer kept
    #[schema(format = "uint64")]
    pub offset: u64,
    pub chunks: Vec<LogChunk>,
    /// The `offset` to go on from
    #[schema(format = "uint64")]
    pub next_offset: u64,
    /// Nothing follows
    pub ended: bool,
    pub correlation_id: String,
}

impl From<ReadLogResponse> for Log {
    fn from(part: ReadLogResponse) -> Self {
        let ReadLogResponse { run, offset, chunks, next_offset, ended, correlation_id, .. } = part;
        let chunks = chunks.into_iter().map(LogChunk::from).collect();
        Self { run, offset, chunks, next_offset, ended, correlation_id }
    }
}

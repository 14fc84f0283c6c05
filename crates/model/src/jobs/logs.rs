//! Job logs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_wire::proto;
use boomerang_wire::proto::ReadJobLogResponse;
use serde::{Deserialize, Serialize};

use crate::times::Span;
use crate::{IntoParams, ToSchema};

/// A chunk of a job log
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LogChunk {
    /// The chunk as text. Always present in responses, with invalid UTF-8 replaced by U+FFFD
    pub text: Option<String>,
    /// The exact bytes. In requests, an alternative to `text`; in responses, present only if the
    /// bytes are not valid UTF-8
    #[schema(content_encoding = "base64")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text_base64: Option<String>,
    /// Whether the chunk came from standard error
    #[serde(default)]
    pub stderr: bool,
}

impl From<proto::LogChunk> for LogChunk {
    fn from(proto::LogChunk { data, stderr }: proto::LogChunk) -> Self {
        let text_base64 = std::str::from_utf8(&data).is_err().then(|| BASE64.encode(&data));
        Self { text: Some(String::from_utf8_lossy(&data).into_owned()), text_base64, stderr }
    }
}

/// Request to append to an attempt's log
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"token": "1.17", "offset": 0, "chunks": [{"text": "hello\n"}]}))]
pub struct LogAppend {
    pub token: String,
    /// Byte offset in the attempt's log at which the first chunk starts
    pub offset: u64,
    /// Up to 256 KiB in total
    pub chunks: Vec<LogChunk>,
}

/// Range of a job log to read
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogRange {
    /// Namespace to use. If omitted: the namespace `default` if the client has a role in it,
    /// otherwise the oldest namespace in which the client has a role
    #[serde(rename = "namespace")]
    #[param(pattern = "^[a-z0-9._-]{1,64}$", example = "default")]
    _namespace: Option<String>,
    /// If `id` is a key: the job's queue. Default: `default`
    pub queue: Option<String>,
    /// The attempt's `claim`. Default: the latest attempt
    #[param(format = "uint32")]
    pub claim: Option<u32>,
    /// Byte offset to start reading at
    pub offset: Option<u64>,
    /// Maximum number of bytes to read. Default and upper limit: 256 KiB
    #[param(format = "uint32")]
    pub limit_bytes: Option<u32>,
    /// How long to wait for data at `offset`, up to 50s. Default: 0
    pub wait: Option<Span>,
}

/// A range of an attempt's log
#[derive(Debug, Serialize, ToSchema)]
pub struct JobLog {
    /// The attempt's `claim`; 0 if the attempt has not started
    pub claim: u32,
    /// Byte offset of the first chunk. Larger than requested if the earlier bytes are no longer
    /// retained
    pub offset: u64,
    pub chunks: Vec<LogChunk>,
    /// `offset` for the next read
    pub next_offset: u64,
    /// Whether the log is complete and has no more data
    pub ended: bool,
    pub correlation_id: String,
}

impl From<ReadJobLogResponse> for JobLog {
    fn from(response: ReadJobLogResponse) -> Self {
        let ReadJobLogResponse {
            claim, offset, chunks, next_offset, ended, correlation_id, ..
        } = response;
        let chunks = chunks.into_iter().map(LogChunk::from).collect();
        Self { claim, offset, chunks, next_offset, ended, correlation_id }
    }
}

//! Request and response bodies of the [Kafka protocol](https://kafka.apache.org/protocol).
//!
//! Each API is used in the oldest version that has the features we need. Kafka 4 accepts all of
//! them, and none has tagged fields.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use boomerang_core::{BrokerUrl, KafkaCompression};
use bytes::{Buf, BufMut};
use flate2::write::GzEncoder;
use lz4_flex::frame::FrameEncoder;

use super::Leaders;
use crate::{Address, Message, PublishError};

const MAX_BROKERS: usize = 4096;
const MAX_HOST_LENGTH: usize = 253;
/// How long the leader waits for its replicas. Less than the connection's request timeout.
const REPLICATION_TIMEOUT_MS: i32 = 20_000;
const ACKS_ALL: i16 = -1;
/// The length of a null key or value: -1 in zigzag encoding.
const NULL_LENGTH: u8 = 1;

#[derive(Clone, Copy)]
pub struct Api {
    pub name: &'static str,
    pub key: i16,
    pub version: i16,
}

/// Version 3 introduced record headers.
pub const PRODUCE: Api = Api { name: "Produce", key: 0, version: 3 };
/// Allows zstd, since Kafka 2.1.
const PRODUCE_V7: Api = Api { version: 7, ..PRODUCE };
/// Version 4 can disable the automatic creation of topics.
pub const METADATA: Api = Api { name: "Metadata", key: 3, version: 4 };
pub const SASL_HANDSHAKE: Api = Api { name: "SaslHandshake", key: 17, version: 1 };
pub const API_VERSIONS: Api = Api { name: "ApiVersions", key: 18, version: 0 };
pub const SASL_AUTHENTICATE: Api = Api { name: "SaslAuthenticate", key: 36, version: 0 };
/// Adds the session lifetime, since Kafka 2.2.
pub const SASL_AUTHENTICATE_V1: Api = Api { version: 1, ..SASL_AUTHENTICATE };

pub fn invalid(problem: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem.into())
}

pub fn malformed() -> io::Error {
    invalid("invalid Kafka response")
}

/// The unread part of a response.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn take(&mut self, length: usize) -> io::Result<&'a [u8]> {
        self.0.split_off(..length).ok_or_else(malformed)
    }

    pub fn i16(&mut self) -> io::Result<i16> {
        self.0.try_get_i16().map_err(|_| malformed())
    }

    pub fn i32(&mut self) -> io::Result<i32> {
        self.0.try_get_i32().map_err(|_| malformed())
    }

    pub fn i64(&mut self) -> io::Result<i64> {
        self.0.try_get_i64().map_err(|_| malformed())
    }

    /// The length of an array or byte string, where null counts as empty. At most the number of
    /// unread bytes.
    pub fn length(&mut self) -> io::Result<usize> {
        Some(self.i32()?.max(0) as usize)
            .filter(|&length| length <= self.0.len())
            .ok_or_else(malformed)
    }

    /// Null counts as empty.
    pub fn string(&mut self) -> io::Result<&'a str> {
        let length = self.i16()?.max(0) as usize;
        str::from_utf8(self.take(length)?).map_err(|_| malformed())
    }
}

pub fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_i16(text.len() as i16);
    out.put_slice(text.as_bytes());
}

/// Appends the output of `write`, preceded by its length.
pub fn put_sized(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    out.put_i32(0);
    let start = out.len();
    write(out);
    let length = (out.len() - start) as i32;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
}

pub fn put_metadata_request(out: &mut Vec<u8>, topics: &[&str]) {
    out.put_i32(topics.len() as i32);
    topics.iter().for_each(|topic| put_string(out, topic));
    out.put_u8(0); // allow_auto_topic_creation
}

pub struct Metadata {
    pub brokers: Vec<Arc<Address>>,
    pub leaders: Result<Leaders, ErrorCode>,
}

pub fn read_metadata(response: &[u8], topic: &str) -> io::Result<Metadata> {
    let mut reader = Reader(response);
    reader.i32()?; // throttle_time_ms
    let count = reader.length()?;
    if count > MAX_BROKERS {
        return Err(invalid(format!("the cluster has more than {MAX_BROKERS} brokers")));
    }
    let mut brokers = BTreeMap::new();
    for _ in 0..count {
        let id = reader.i32()?;
        let host = reader.string()?;
        let port = reader.i32()?;
        let _rack = reader.string()?;
        let is_host = (1..=MAX_HOST_LENGTH).contains(&host.len())
            && host.bytes().all(|byte| byte.is_ascii_graphic());
        let (true, Ok(port)) = (is_host, u16::try_from(port)) else {
            return Err(invalid(format!("broker {id} advertises an invalid address")));
        };
        let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        brokers.insert(id, Arc::new(Address { host, port }));
    }
    let _cluster_id = reader.string()?;
    let _controller_id = reader.i32()?;
    let topics = reader.length()?;
    let code = ErrorCode(reader.i16()?);
    let name = reader.string()?;
    let _is_internal = reader.take(1)?;
    if topics != 1 || name != topic {
        return Err(malformed());
    }
    let mut partitions = Vec::new();
    for _ in 0..reader.length()? {
        // A partition's error code can refer to a follower, so only the leader ID matters.
        let _code = reader.i16()?;
        let index = reader.i32()?;
        let leader = reader.i32()?;
        for _replicas_then_in_sync_replicas in 0..2 {
            let count = reader.length()?;
            reader.take(4 * count)?;
        }
        partitions.push((index, brokers.get(&leader).filter(|_| leader >= 0).cloned()));
    }
    partitions.sort_unstable_by_key(|(index, _)| *index);
    if !partitions.iter().zip(0..).all(|((index, _), expected)| *index == expected) {
        return Err(malformed());
    }
    let leaders = match code {
        ErrorCode::NONE if partitions.is_empty() => Err(ErrorCode::LEADER_NOT_AVAILABLE),
        ErrorCode::NONE => Ok(partitions.into_iter().map(|(_, leader)| leader).collect()),
        _ => Err(code),
    };
    Ok(Metadata { brokers: brokers.into_values().collect(), leaders })
}

/// The messages of one Produce request, by topic and partition.
pub type Batches<'a> = BTreeMap<&'a str, BTreeMap<i32, Vec<&'a Message>>>;

/// How a destination's records are encoded.
#[derive(Clone, Copy)]
pub struct Encoding {
    pub compression: KafkaCompression,
    /// Whether an empty body is sent as a null value, which deletes its key from a compacted topic.
    tombstones: bool,
}

impl Encoding {
    pub fn new(url: &BrokerUrl) -> Self {
        Self { compression: url.compression, tombstones: url.tombstones }
    }

    pub fn api(self) -> Api {
        if matches!(self.compression, KafkaCompression::Zstd) { PRODUCE_V7 } else { PRODUCE }
    }
}

pub fn produce_request(
    batches: &Batches<'_>,
    encoding: Encoding,
    timestamp_ms: i64,
) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    out.put_i16(-1); // transactional_id
    out.put_i16(ACKS_ALL);
    out.put_i32(REPLICATION_TIMEOUT_MS);
    out.put_i32(batches.len() as i32);
    for (topic, partitions) in batches {
        put_string(&mut out, topic);
        out.put_i32(partitions.len() as i32);
        for (partition, messages) in partitions {
            out.put_i32(*partition);
            let records = encode_records(messages, encoding.tombstones);
            let (codec, records) = compress(records, encoding.compression)?;
            put_sized(&mut out, |out| {
                put_record_batch(out, &records, messages.len() as i32, codec, timestamp_ms);
            });
        }
    }
    Ok(out)
}

/// The result of each topic and partition.
type PartitionCodes<'a> = HashMap<(&'a str, i32), ErrorCode>;

/// Also returns the throttle time.
pub fn read_produce(response: &[u8], api: Api) -> io::Result<(PartitionCodes<'_>, Duration)> {
    let mut reader = Reader(response);
    let mut codes = HashMap::new();
    for _ in 0..reader.length()? {
        let topic = reader.string()?;
        if topic.len() > super::MAX_TOPIC_LENGTH {
            return Err(malformed());
        }
        for _ in 0..reader.length()? {
            let partition = reader.i32()?;
            let code = reader.i16()?;
            let _offset = reader.i64()?;
            let _time = reader.i64()?;
            if api.version >= 5 {
                let _log_start_offset = reader.i64()?;
            }
            codes.insert((topic, partition), ErrorCode(code));
        }
    }
    Ok((codes, Duration::from_millis(reader.i32()?.max(0) as u64)))
}

fn put_record_batch(out: &mut Vec<u8>, records: &[u8], count: i32, codec: i16, timestamp_ms: i64) {
    out.put_i64(0); // base_offset
    put_sized(out, |out| {
        out.put_i32(-1); // partition_leader_epoch
        out.put_i8(2); // magic
        out.put_u32(0); // crc
        let start = out.len();
        out.put_i16(codec); // attributes
        out.put_i32(count - 1); // last_offset_delta
        out.put_i64(timestamp_ms); // base_timestamp
        out.put_i64(timestamp_ms); // max_timestamp
        out.put_i64(-1); // producer_id
        out.put_i16(-1); // producer_epoch
        out.put_i32(-1); // base_sequence
        out.put_i32(count);
        out.put_slice(records);
        let crc = crc_fast::crc32_iscsi(&out[start..]);
        out[start - 4..start].copy_from_slice(&crc.to_be_bytes());
    });
}

fn encode_records(messages: &[&Message], tombstones: bool) -> Vec<u8> {
    let mut out = Vec::new();
    let mut record = Vec::new();
    for (offset_delta, message) in messages.iter().enumerate() {
        record.clear();
        record.put_slice(&[0, 0]); // attributes, timestamp_delta
        put_varint(&mut record, offset_delta);
        match &message.key {
            Some(key) => put_varint_bytes(&mut record, key),
            None => record.put_u8(NULL_LENGTH),
        }
        if tombstones && message.body.is_empty() {
            record.put_u8(NULL_LENGTH);
        } else {
            put_varint_bytes(&mut record, &message.body);
        }
        put_varint(&mut record, headers(message).count());
        for (name, value) in headers(message) {
            put_varint_bytes(&mut record, name.as_bytes());
            put_varint_bytes(&mut record, value.as_bytes());
        }
        put_varint_bytes(&mut out, &record);
    }
    out
}

/// Returns Kafka's number for the codec, and the compressed records.
fn compress(records: Vec<u8>, compression: KafkaCompression) -> io::Result<(i16, Vec<u8>)> {
    Ok(match compression {
        KafkaCompression::None => (0, records),
        KafkaCompression::Gzip => {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::default());
            encoder.write_all(&records)?;
            (1, encoder.finish()?)
        }
        KafkaCompression::Snappy => (2, snap::raw::Encoder::new().compress_vec(&records)?),
        KafkaCompression::Lz4 => {
            let mut encoder = FrameEncoder::new(Vec::new());
            encoder.write_all(&records)?;
            (3, encoder.finish()?)
        }
        KafkaCompression::Zstd => {
            (4, zstd::bulk::compress(&records, zstd::DEFAULT_COMPRESSION_LEVEL)?)
        }
    })
}

fn headers(message: &Message) -> impl Iterator<Item = (&str, &str)> {
    let headers = message.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    headers.chain(message.content_type.as_deref().map(|value| ("content-type", value)))
}

/// An upper bound on the size of the message's record, before compression.
pub fn max_record_size(message: &Message) -> usize {
    const MAX_VARINT: usize = 5;
    let headers: usize =
        headers(message).map(|(name, value)| 2 * MAX_VARINT + name.len() + value.len()).sum();
    6 * MAX_VARINT + message.key.as_ref().map_or(0, Vec::len) + message.body.len() + headers
}

/// Appends a non-negative number in zigzag encoding.
fn put_varint(out: &mut Vec<u8>, number: usize) {
    let mut rest = number << 1;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn put_varint_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len());
    out.put_slice(bytes);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ErrorCode(pub i16);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The cached partition leaders are out of date.
    StaleMetadata,
    /// One record can cause this for its whole batch, none of which was stored.
    BadRecord,
    Rejected,
    Unavailable,
}

impl ErrorCode {
    pub const NONE: Self = Self(0);
    pub const UNKNOWN_TOPIC_OR_PARTITION: Self = Self(3);
    pub const LEADER_NOT_AVAILABLE: Self = Self(5);
    pub const UNSUPPORTED_SASL_MECHANISM: Self = Self(33);
    pub const SASL_AUTHENTICATION_FAILED: Self = Self(58);

    fn details(self) -> (ErrorKind, &'static str) {
        use ErrorKind::{BadRecord, Rejected, StaleMetadata, Unavailable};
        match self.0 {
            -1 => (Unavailable, "UNKNOWN_SERVER_ERROR; see the broker's log"),
            // Before Kafka 2.4, this code also stood for INVALID_RECORD.
            2 => (BadRecord, "CORRUPT_MESSAGE; if the topic is compacted, the record needs a key"),
            3 => (StaleMetadata, "UNKNOWN_TOPIC_OR_PARTITION"),
            5 => (StaleMetadata, "LEADER_NOT_AVAILABLE"),
            6 => (StaleMetadata, "NOT_LEADER_OR_FOLLOWER"),
            7 => (Unavailable, "REQUEST_TIMED_OUT"),
            8 => (StaleMetadata, "BROKER_NOT_AVAILABLE"),
            9 => (StaleMetadata, "REPLICA_NOT_AVAILABLE"),
            10 => {
                (BadRecord, "MESSAGE_TOO_LARGE; the record exceeds the topic's max.message.bytes")
            }
            13 => (StaleMetadata, "NETWORK_EXCEPTION"),
            17 => {
                (Rejected, "INVALID_TOPIC_EXCEPTION; the name is invalid or the topic is internal")
            }
            18 => {
                (BadRecord, "RECORD_LIST_TOO_LARGE; the record exceeds the topic's segment.bytes")
            }
            19 => (Unavailable, "NOT_ENOUGH_REPLICAS"),
            20 => (Unavailable, "NOT_ENOUGH_REPLICAS_AFTER_APPEND"),
            29 => (Rejected, "TOPIC_AUTHORIZATION_FAILED; the user needs the Write permission"),
            31 => (Rejected, "CLUSTER_AUTHORIZATION_FAILED"),
            32 => (Rejected, "INVALID_TIMESTAMP; compare the clocks of this node and the broker"),
            34 => (Rejected, "ILLEGAL_SASL_STATE"),
            35 => (Rejected, "UNSUPPORTED_VERSION"),
            42 => (Rejected, "INVALID_REQUEST"),
            43 => (Rejected, "UNSUPPORTED_FOR_MESSAGE_FORMAT"),
            44 => (Rejected, "POLICY_VIOLATION"),
            56 => (StaleMetadata, "KAFKA_STORAGE_ERROR"),
            72 => (StaleMetadata, "LISTENER_NOT_FOUND"),
            74 => (StaleMetadata, "FENCED_LEADER_EPOCH"),
            76 => (Rejected, "UNSUPPORTED_COMPRESSION_TYPE; change the URL's compression"),
            87 => (BadRecord, "INVALID_RECORD; if the topic is compacted, the record needs a key"),
            89 => (Unavailable, "THROTTLING_QUOTA_EXCEEDED"),
            _ => (Unavailable, "see the Kafka protocol's list of error codes"),
        }
    }

    pub fn kind(self) -> ErrorKind {
        self.details().0
    }

    pub fn to_error(self, topic: &str) -> PublishError {
        let text = format!("topic {topic:?}: {self}");
        match self.kind() {
            ErrorKind::BadRecord | ErrorKind::Rejected => PublishError::Rejected(text),
            ErrorKind::StaleMetadata | ErrorKind::Unavailable => PublishError::Unavailable(text),
        }
    }
}

impl std::fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Kafka error {}: {}", self.0, self.details().1)
    }
}

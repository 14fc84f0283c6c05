//! Bounds the memory that an untrusted message needs once it is decoded.
//!
//! A size limit on the wire is not enough: an empty element of a repeated field takes two bytes
//! there and hundreds in memory. The checks here walk the encoded message without allocating, and
//! add up an estimate for each element of a repeated field or map. The estimates come from the
//! protobuf descriptors, so new messages and fields are covered automatically.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;

use bytes::Bytes;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{DecodeError, Message};
use prost_types::DescriptorProto;
use prost_types::field_descriptor_proto::{Label, Type};

use crate::methods::{api_methods, descriptors};
use crate::proto::BoomerangEnvelope;

/// A message up to this size has too few elements to matter, so it is not scanned.
const UNCHECKED_BYTES_MAX: usize = 256;
/// Estimated inline sizes of fields.
const SCALAR_BYTES: usize = 8;
const STRING_BYTES: usize = 32;
const COLLECTION_BYTES: usize = 48;

/// Why a message must not be decoded.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The message is not valid protobuf.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    /// The message exceeds its [`budget`].
    #[error("too many list or map elements in one message; split it into smaller ones")]
    TooManyElements,
}

/// How many bytes of memory the list and map elements of a message may need once decoded, given the
/// message's encoded size. For comparison, a full batch in which every task has the maximum number
/// of labels needs about 2 MiB.
pub const fn budget(encoded_bytes: usize) -> usize {
    4 * 1024 * 1024 + 2 * encoded_bytes
}

/// Checks an encoded [`BoomerangEnvelope`], and returns how much of its [`budget`] it needs.
pub fn check_envelope(frame: &[u8]) -> Result<usize, Error> {
    check(frame, || Some(&SHAPES.envelope))
}

/// Like [`check_envelope`], for a request to the gRPC method at `path`. Methods outside
/// `proto/api.proto` are not checked.
pub fn check_request(path: &str, message: &[u8]) -> Result<usize, Error> {
    check(message, || SHAPES.requests.get(path))
}

/// Decodes only the request ID and the payload's type, which suffice to reject the request.
pub fn envelope_outline(mut frame: Bytes) -> Result<BoomerangEnvelope, DecodeError> {
    let mut envelope = BoomerangEnvelope::default();
    while !frame.is_empty() {
        let (number, wire_type) = decode_key(&mut frame)?;
        let is_nested = wire_type == WireType::LengthDelimited;
        // Replace a nested message or string with an empty one: a length prefix of 0.
        let mut value = if is_nested { Bytes::from_static(&[0]) } else { frame.clone() };
        // The buffer has the type that `decode_envelope` passes. Any other type would compile a
        // second decoder for every message.
        envelope.merge_field(number, wire_type, &mut &mut value, DecodeContext::default())?;
        skip_field(wire_type, number, &mut frame, DecodeContext::default())?;
    }
    Ok(envelope)
}

fn check(message: &[u8], shape: impl FnOnce() -> Option<&'static Shape>) -> Result<usize, Error> {
    let mut remaining = budget(message.len());
    if message.len() > UNCHECKED_BYTES_MAX
        && let Some(shape) = shape()
    {
        shape.charge(message, &mut remaining)?;
    }
    Ok(budget(message.len()) - remaining)
}

/// The memory layout of a protobuf type. Shapes form a tree, so types must not be recursive.
#[derive(Default)]
struct Shape {
    /// Estimated size of a value, including its singular fields.
    bytes: usize,
    /// Only the fields that are repeated or contain a repeated field, by number.
    fields: BTreeMap<u32, Field>,
}

struct Field {
    is_repeated: bool,
    /// Scalars may be packed: many elements under one key.
    is_scalar: bool,
    shape: Shape,
}

/// Message descriptors by fully qualified name, such as `.boomerang.Task`.
type Types<'a> = HashMap<String, &'a DescriptorProto>;

impl Shape {
    fn new(name: &str, types: &Types<'_>) -> Self {
        let mut message = Self::default();
        for field in &types[name].field {
            let (shape, is_scalar) = match field.r#type() {
                Type::Message => (Self::new(field.type_name(), types), false),
                Type::String | Type::Bytes => {
                    (Self { bytes: STRING_BYTES, ..Self::default() }, false)
                }
                _ => (Self { bytes: SCALAR_BYTES, ..Self::default() }, true),
            };
            let is_repeated = field.label() == Label::Repeated;
            message.bytes += if is_repeated { COLLECTION_BYTES } else { shape.bytes };
            if is_repeated || !shape.fields.is_empty() {
                message
                    .fields
                    .insert(field.number().unsigned_abs(), Field { is_repeated, is_scalar, shape });
            }
        }
        message
    }

    /// Subtracts the estimated size of the elements in `message` from `remaining`. Malformed input
    /// is an error here, because prost would decode the elements first and notice a wrong length
    /// only afterwards.
    fn charge(&self, mut message: &[u8], remaining: &mut usize) -> Result<(), Error> {
        while !message.is_empty() {
            let (number, wire_type) = decode_key(&mut message)?;
            let start = message;
            skip_field(wire_type, number, &mut message, DecodeContext::default())?;
            let Some(field) = self.fields.get(&number) else { continue };
            let mut elements = usize::from(field.is_repeated);
            if wire_type == WireType::LengthDelimited {
                let mut value = &start[..start.len() - message.len()];
                // Strips the length prefix.
                decode_varint(&mut value)?;
                if field.is_scalar {
                    // Count the packed varints: only the last byte of each has its high bit clear.
                    elements = value.iter().filter(|byte| **byte < 0x80).count();
                } else if !field.shape.fields.is_empty() {
                    field.shape.charge(value, remaining)?;
                }
            }
            *remaining = remaining
                .checked_sub(elements * field.shape.bytes)
                .ok_or(Error::TooManyElements)?;
        }
        Ok(())
    }
}

struct Shapes {
    envelope: Shape,
    /// By gRPC path, such as `/boomerang.v1.Boomerang/CreateTask`.
    requests: HashMap<String, Shape>,
}

static SHAPES: LazyLock<Shapes> = LazyLock::new(|| {
    let files = descriptors();
    let mut types = Types::new();
    for file in &files {
        add_types(&format!(".{}", file.package()), &file.message_type, &mut types);
    }
    let mut requests = HashMap::new();
    for (path, method) in api_methods(&files) {
        requests.insert(path, Shape::new(method.input_type(), &types));
    }
    Shapes { envelope: Shape::new(".boomerang.BoomerangEnvelope", &types), requests }
});

fn add_types<'a>(scope: &str, messages: &'a [DescriptorProto], types: &mut Types<'a>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        add_types(&name, &message.nested_type, types);
        types.insert(name, message);
    }
}

#[cfg(test)]
mod tests {
    use prost::encoding::{encode_key, encode_varint};

    use super::*;
    use crate::proto::boomerang_envelope::Payload;
    use crate::proto::{self, CreateTasksRequest, Task};
    use crate::routing::{BATCH_TASKS_MAX, CANCELLATIONS_MAX};

    fn delimited(number: u32, value: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut encoded);
        encode_varint(value.len() as u64, &mut encoded);
        encoded.extend_from_slice(value);
        encoded
    }

    fn envelope(payload: impl Into<Payload>) -> Vec<u8> {
        BoomerangEnvelope { payload: Some(payload.into()), request_id: 7, ..Default::default() }
            .encode_to_vec()
    }

    /// For each repeated field below `shape`: the field numbers that lead to it, and the field.
    fn repeated_fields(shape: &Shape) -> Vec<(Vec<u32>, &Field)> {
        let mut found = Vec::new();
        for (number, field) in &shape.fields {
            if field.is_repeated {
                found.push((vec![*number], field));
            }
            for (mut path, nested) in repeated_fields(&field.shape) {
                path.insert(0, *number);
                found.push((path, nested));
            }
        }
        found
    }

    #[test]
    fn floods_of_empty_elements_are_rejected() {
        let flood = |number: u32| delimited(number, &[]).repeat(300_000);
        // In an envelope, field 4 is a task, 26 a batch of tasks, and 44 a batch of cancellations.
        let task = |fields: Vec<u8>| delimited(4, &fields);
        for (name, frame) in [
            ("tasks", delimited(26, &flood(1))),
            ("tasks in batches that are merged", delimited(26, &delimited(1, &[])).repeat(100_000)),
            ("strings", delimited(44, &flood(1))),
            ("map entries", task(flood(24))),
            ("nested strings", delimited(26, &delimited(1, &delimited(32, &flood(2))))),
            ("packed scalars", task(delimited(32, &delimited(3, &vec![1; 1_000_000])))),
            (
                "jobs",
                envelope(proto::CreateJobsRequest {
                    jobs: vec![Default::default(); 10_000],
                    queue: "q".into(),
                }),
            ),
            (
                "a response",
                envelope(proto::PollQueuesResponse {
                    leases: vec![Default::default(); 10_000],
                    ..Default::default()
                }),
            ),
        ] {
            assert_eq!(check_envelope(&frame), Err(Error::TooManyElements), "{name}");
        }
        assert_eq!(
            check_request("/boomerang.v1.Workers/CreateJobs", &flood(2)),
            Err(Error::TooManyElements)
        );
    }

    #[test]
    fn truncated_flood_is_rejected() {
        let mut frame = delimited(26, &delimited(1, &[]).repeat(300_000));
        frame.pop();
        assert!(matches!(check_envelope(&frame), Err(Error::Malformed(_))));
    }

    #[test]
    fn largest_valid_batches_are_accepted() {
        let timetable =
            proto::Timetable { cron: vec!["@daily".to_owned(); 16], ..Default::default() };
        let labels = (0..16).map(|n| (n.to_string(), String::new())).collect();
        let task = Task { labels, timetable: Some(Box::new(timetable)), ..Default::default() };
        let command =
            proto::JobCommand { argv: vec!["word".to_owned(); 100], ..Default::default() };
        let input = proto::JobInput { command: Some(command), ..Default::default() };
        let job = proto::NewJob { input: Some(input), ..Default::default() };
        for frame in [
            envelope(CreateTasksRequest { tasks: vec![task; BATCH_TASKS_MAX], origin: None }),
            envelope(proto::CreateJobsRequest {
                jobs: vec![job; BATCH_TASKS_MAX],
                queue: "q".into(),
            }),
            envelope(proto::CancelTasksRequest {
                task_ids: vec!["id".to_owned(); CANCELLATIONS_MAX],
            }),
            // A payload is not scanned, even if its bytes look like many empty elements.
            envelope(Task {
                payload: delimited(24, &[]).repeat(300_000).into(),
                ..Default::default()
            }),
        ] {
            assert!(check_envelope(&frame).is_ok(), "{} bytes", frame.len());
        }
    }

    #[test]
    fn unchecked_messages_cannot_exceed_the_budget() {
        for shape in SHAPES.requests.values().chain([&SHAPES.envelope]) {
            for (path, field) in repeated_fields(shape) {
                let elements = UNCHECKED_BYTES_MAX / if field.is_scalar { 1 } else { 2 };
                assert!(
                    elements * field.shape.bytes <= budget(0),
                    "field {path:?}: {} bytes",
                    field.shape.bytes
                );
            }
        }
    }

    #[test]
    fn estimates_cover_the_largest_element_types() {
        for (path, bytes) in [
            ("/boomerang.v1.Boomerang/CreateTasks", size_of::<Task>()),
            ("/boomerang.v1.Workers/CreateJobs", size_of::<proto::NewJob>()),
        ] {
            let estimate = repeated_fields(&SHAPES.requests[path])[0].1.shape.bytes;
            assert!(estimate >= bytes, "{path}: estimated {estimate} bytes, actual {bytes}");
        }
    }

    #[test]
    fn outline_keeps_request_id_and_payload_type() {
        let frame = envelope(CreateTasksRequest { tasks: vec![Task::default(); 3], origin: None });
        let outline = envelope_outline(frame.into()).unwrap();
        assert_eq!(
            (outline.request_id, outline.payload),
            (7, Some(Payload::from(CreateTasksRequest::default())))
        );
    }
}

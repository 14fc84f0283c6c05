//! The gRPC methods of `proto/api.proto`, read from its descriptor. Every method takes and returns
//! a [`Payload`], so that the server compiles tonic's code once instead of once per method.

use std::collections::HashMap;
use std::sync::LazyLock;

use bytes::Bytes;
use prost::encoding::{decode_key, decode_varint};
use prost::{DecodeError, Message};
use prost_types::{FileDescriptorProto, FileDescriptorSet, MethodDescriptorProto};

use crate::encode_envelope;
use crate::operations::OPERATIONS;
use crate::proto::FILE_DESCRIPTOR_SET;
use crate::proto::boomerang_envelope::Payload;

/// Decodes the request message of a method.
pub type Decode = fn(Bytes) -> Result<Payload, DecodeError>;

/// A gRPC method.
#[derive(Debug, Clone, Copy)]
pub struct Method {
    /// An untrusted message must first pass [`crate::decoded_size::check_request`].
    pub decode: Decode,
    /// The client sends any number of messages.
    pub streams_requests: bool,
    /// The server sends any number of messages.
    pub streams_responses: bool,
}

/// Returns the method at a path such as `/boomerang.v1.Boomerang/CreateTask`.
pub fn find(path: &str) -> Option<Method> {
    METHODS.get(path).copied()
}

/// Encodes the message in `payload`, without an envelope.
pub fn encode(payload: &Payload) -> Bytes {
    let mut field = encode_envelope(payload);
    decode_key(&mut field).expect("a field starts with its key");
    decode_varint(&mut field).expect("a message field has a length");
    field
}

static METHODS: LazyLock<HashMap<String, Method>> = LazyLock::new(|| {
    let files = descriptors();
    let methods = api_methods(&files).into_iter().map(|(path, method)| {
        let method = Method {
            decode: decoder(method.input_type()),
            streams_requests: method.client_streaming(),
            streams_responses: method.server_streaming(),
        };
        (path, method)
    });
    methods.collect()
});

pub(crate) fn descriptors() -> Vec<FileDescriptorProto> {
    FileDescriptorSet::decode(FILE_DESCRIPTOR_SET).expect("protoc wrote the descriptors").file
}

/// Returns the path and descriptor of each method.
pub(crate) fn api_methods(files: &[FileDescriptorProto]) -> Vec<(String, &MethodDescriptorProto)> {
    let mut methods = Vec::new();
    for file in files.iter().filter(|file| file.name() == "api.proto") {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                methods.push((path, method));
            }
        }
    }
    methods
}

fn decoder(input_type: &str) -> Decode {
    let name = input_type.trim_start_matches(".boomerang.");
    let operation = OPERATIONS.iter().find(|operation| operation.message == name);
    operation.unwrap_or_else(|| panic!("api.proto uses {name}; add it to `operations!`")).decode
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operations::rejection;
    use crate::proto::Status;
    use crate::responses::Rejection;

    #[test]
    fn unary_methods_declare_the_response_of_their_operation() {
        let files = descriptors();
        let methods = api_methods(&files);
        assert!(methods.len() > 80);
        for (path, method) in methods.into_iter().filter(|(_, method)| !method.server_streaming()) {
            let request = (find(&path).unwrap().decode)(Bytes::new()).unwrap();
            let error = Rejection { status: Status::Error, text: String::new(), detail: None };
            let response = format!("{:?}", rejection(&request, error));
            let declared = method.output_type().trim_start_matches(".boomerang.");
            assert!(response.starts_with(&format!("{declared}(")), "{path}: {response}");
        }
    }
}

//! Reads payloads and chooses their content type.

use std::path::Path;

use data_encoding::BASE64;
use serde::de::IgnoredAny;

use super::args::item::PayloadArgs;
use super::{Context, ToolError};
use boomerang_client::api::{Json, Payload};
use boomerang_core::Invalid;
use boomerang_model::is_json;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
const BINARY: &str = "application/octet-stream";

/// Reads a flag's text, a file or stdin. `None` if neither text nor a file was given.
pub(super) fn read_bytes(
    text: Option<&str>,
    file: Option<&Path>,
    context: &Context,
) -> Result<Option<Vec<u8>>, ToolError> {
    match (text, file) {
        (_, Some(path)) => context.read_input(path).map(Some),
        (Some("-"), None) => context.read_input(Path::new("-")).map(Some),
        (text, None) => Ok(text.map(Vec::from)),
    }
}

/// Returns the payload and its content type. The payload is in base64, which preserves its bytes.
pub(super) fn read(args: &PayloadArgs, context: &Context) -> Result<Payload, ToolError> {
    let bytes = read_bytes(args.payload.as_deref(), args.file.as_deref(), context)?;
    let flag = args.content_type.as_deref();
    let content_type = content_type(bytes.as_deref().unwrap_or_default(), flag)?;
    Ok(Payload {
        content_type: (bytes.is_some() || flag.is_some()).then(|| content_type.to_owned()),
        payload_base64: bytes.map(|bytes| BASE64.encode(&bytes)),
        ..Default::default()
    })
}

/// Returns `flag` if it is set, and otherwise the type that the REST API gives such a payload. SDKs
/// decode a payload by its type.
fn content_type<'a>(payload: &[u8], flag: Option<&'a str>) -> Result<&'a str, Invalid> {
    let text = std::str::from_utf8(payload).ok();
    let is_valid_json = text.is_some_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    match flag {
        Some(flag) if is_json(flag) && !is_valid_json => {
            Err(Invalid::new("--content-type", format!("is {flag}, but the payload is not JSON")))
        }
        Some(flag) => Ok(flag),
        None if payload.is_empty() => Ok(""),
        None if is_valid_json => Ok(JSON),
        None => Ok(if text.is_some() { TEXT } else { BINARY }),
    }
}

/// Reads the input of a run, if there is one.
pub(super) fn read_input(
    text: Option<&str>,
    file: Option<&Path>,
    context: &Context,
) -> Result<Json, ToolError> {
    let Some(bytes) = read_bytes(text, file, context)? else { return Ok(None) };
    Ok(parse_json("the input", &bytes)?)
}

pub(super) fn parse_json(subject: &str, bytes: &[u8]) -> Result<Json, Invalid> {
    let json = serde_json::from_slice(bytes).map(Some);
    json.map_err(|error| Invalid::without_field(format!("{subject} is not JSON: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_type_follows_the_payload() {
        let cases: [(&[u8], &str); 5] = [
            (b"{\"n\":1}\n", JSON),
            (b"17", JSON),
            (b"{n}", TEXT),
            (b"\"\xff\"", BINARY),
            (b"", ""),
        ];
        for (payload, expected) in cases {
            assert_eq!(content_type(payload, None).unwrap(), expected, "{payload:?}");
        }
        assert_eq!(content_type(b"17", Some("text/csv")).unwrap(), "text/csv");
        assert!(content_type(b"{n}", Some(JSON)).is_err());
    }
}

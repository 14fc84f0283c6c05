//! Reads payloads and chooses their content type.

use std::path::Path;

use bytes::Bytes;
use serde::de::IgnoredAny;

use super::args::item::PayloadArgs;
use super::{Context, ToolError};
use boomerang_core::Invalid;
use boomerang_model::tasks::is_json;

pub const JSON: &str = "application/json";
pub const TEXT: &str = "text/plain; charset=utf-8";
pub const BINARY: &str = "application/octet-stream";

/// Reads a flag's text, a file or stdin. `None` if neither text nor a file was given.
pub(super) fn read_bytes(
    text: Option<&str>,
    file: Option<&Path>,
    context: &Context,
) -> Result<Option<Bytes>, ToolError> {
    let bytes = match (text, file) {
        (_, Some(path)) => context.read_input(path)?,
        (Some("-"), None) => context.read_input(Path::new("-"))?,
        (Some(text), None) => text.as_bytes().to_vec(),
        (None, None) => return Ok(None),
    };
    Ok(Some(bytes.into()))
}

/// Returns the payload and its content type. Without a payload flag, the payload is empty.
pub(super) fn read(args: &PayloadArgs, context: &Context) -> Result<(Bytes, String), ToolError> {
    let payload =
        read_bytes(args.payload.as_deref(), args.file.as_deref(), context)?.unwrap_or_default();
    let content_type = content_type(&payload, args.content_type.as_deref())?.to_owned();
    Ok((payload, content_type))
}

/// Returns `flag` if it is set, and otherwise the type that the REST API gives such a payload. SDKs
/// decode a payload by its type.
fn content_type<'a>(payload: &[u8], flag: Option<&'a str>) -> Result<&'a str, Invalid> {
    let text = std::str::from_utf8(payload).ok();
    let is_valid_json = text.is_some_and(|text| serde_json::from_str::<IgnoredAny>(text).is_ok());
    match flag {
        Some(flag) if is_json(flag) && !is_valid_json => {
            Err(Invalid::new(format!("--content-type: is {flag}, but the payload is not JSON")))
        }
        Some(flag) => Ok(flag),
        None if payload.is_empty() => Ok(""),
        None if is_valid_json => Ok(JSON),
        None => Ok(if text.is_some() { TEXT } else { BINARY }),
    }
}

/// Reads the input of a run. Returns an empty string if there is none.
pub(super) fn read_input(
    text: Option<&str>,
    file: Option<&Path>,
    context: &Context,
) -> Result<String, ToolError> {
    let Some(bytes) = read_bytes(text, file, context)? else { return Ok(String::new()) };
    let input = utf8("the input", bytes.to_vec())?;
    serde_json::from_str::<IgnoredAny>(&input)
        .map_err(|error| Invalid::new(format!("the input is not JSON: {error}")))?;
    Ok(input)
}

pub fn utf8(subject: &str, bytes: Vec<u8>) -> Result<String, Invalid> {
    String::from_utf8(bytes).map_err(|_| Invalid::new(format!("{subject} is not valid UTF-8")))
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

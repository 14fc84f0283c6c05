//! Encodes a stored value as one byte with its storage format version ([`Format`]), followed by its
//! fields in bincode.
//!
//! Only this module uses `bincode`, which is pinned to 2.0.1 because it is no longer maintained.
//!
//! # Changing a stored type
//!
//! A released format never changes; `tests/compatibility` checks each recorded release. To add a
//! field or variant, raise [`Format::NEWEST`] (once per release) and mark the addition with
//! [`Since`](boomerang_core::since::Since). This works at any depth of a command or row:
//!
//! ```text
//! #[serde(with = "Since::<19>")]
//! pub deadline_ms: Option<u64>,
//!
//! #[serde(serialize_with = "Since::<19>::variant")]
//! Archive(ItemId), // Add variants only at the end.
//! ```
//!
//! Until the cluster is upgraded to the new format, the leader's proposer rejects commands that use
//! the addition before they reach the Raft log. The state machine needs no check of its own, on two
//! conditions: a new field's default value must mean the old behavior, and any other value must
//! come from a command.
//!
//! The proposer's check does not cover two cases:
//!
//! - Values that the server generates, such as attempt outcomes and peer messages, must keep the
//!   default until [`can_encode`] is true.
//! - A leader on the old release ignores unknown protobuf fields. If ignoring a new request field
//!   would be harmful, reject the request before routing it to the leader.

use std::any::type_name;

use bincode::enc::write::SizeWriter;
use boomerang_core::since::in_format;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::StoreError;
use crate::format::Format;

/// Bytes preallocated for a value of unknown size.
pub(crate) const DEFAULT_CAPACITY: usize = 64;

/// A value that can be stored, replicated or sent to another node.
pub trait Stored: Serialize + DeserializeOwned {}

impl<T: Serialize + DeserializeOwned> Stored for T {}

/// The name of the type, or of the innermost type of an `Option` or `Vec`, for error messages.
fn name<T>() -> &'static str {
    type_name::<T>().trim_end_matches('>').rsplit("::").next().unwrap_or_default()
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard()
}

/// False if `value` uses a field or variant that `format` does not have.
pub fn can_encode<T: Serialize>(format: Format, value: &T) -> bool {
    in_format(format.0, || {
        bincode::serde::encode_into_writer(value, SizeWriter::default(), config()).is_ok()
    })
}

/// Encodes `fields` without a format byte and appends the result to `out`, for hashing or
/// measuring. Uses the oldest format that can hold them, so that adding a field to a type does not
/// change the hash of an existing value.
pub fn write_fields<T: Serialize>(fields: &T, out: &mut Vec<u8>) {
    let oldest_format =
        (Format::OLDEST.0..Format::MAX.0).map(Format).find(|format| can_encode(*format, fields));
    write(oldest_format.unwrap_or(Format::MAX), fields, out);
}

fn write<T: Serialize>(format: Format, fields: &T, out: &mut Vec<u8>) {
    in_format(format.0, || bincode::serde::encode_into_std_write(fields, out, config()))
        .expect("the proposer rejects values that the cluster's format cannot hold");
}

/// Decodes bytes that have no leading format byte. Fails if any bytes are left over.
pub fn read_fields<T: DeserializeOwned>(fields: &[u8]) -> Result<T, String> {
    let (value, bytes_read) =
        bincode::serde::decode_from_slice(fields, config()).map_err(|error| error.to_string())?;
    if bytes_read != fields.len() {
        return Err(format!("{} trailing bytes", fields.len() - bytes_read));
    }
    Ok(value)
}

/// Encodes `value` in `format`, with a leading format byte. Panics unless [`can_encode`] is true.
pub fn encode<T: Stored>(format: Format, value: &T) -> Vec<u8> {
    encode_sized(format, value, DEFAULT_CAPACITY)
}

/// Like [`encode`], but preallocates `bytes` for a value whose approximate size is known.
pub fn encode_sized<T: Stored>(format: Format, value: &T, bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes);
    out.push(format.0);
    write(format, value, &mut out);
    out
}

pub fn decode<T: Stored>(bytes: &[u8]) -> Result<T, StoreError> {
    let corrupt = |reason: String| StoreError::corrupt(name::<T>(), reason);
    let (format, fields) =
        bytes.split_first().ok_or_else(|| corrupt("the value is empty".to_owned()))?;
    let format = Format(*format);
    if !(Format::OLDEST..=Format::MAX).contains(&format) {
        let Format(oldest) = Format::OLDEST;
        let Format(newest) = Format::MAX;
        return Err(corrupt(format!(
            "format {} is unknown; this build reads {oldest} to {newest}",
            format.0
        )));
    }
    in_format(format.0, || read_fields(fields)).map_err(corrupt)
}

/// Asserts that `value`, without its format byte, encodes to the hex string `fields` in every
/// format. This is the golden test for values that are sent between nodes but never stored.
#[cfg(any(test, feature = "test-util"))]
pub fn assert_fields_are<T: Stored>(value: &T, fields: &str) {
    for format in (Format::OLDEST.0..=Format::NEWEST.0).map(Format) {
        let bytes = encode(format, value);
        let found = data_encoding::HEXLOWER.encode(&bytes[1..]);
        assert_eq!(found, fields, "the encoding of {} changed in format {}", name::<T>(), format.0);
        let decoded =
            decode::<T>(&bytes).unwrap_or_else(|error| panic!("format {}: {error}", format.0));
        assert_eq!(encode(format, &decoded), bytes, "{} should round-trip", name::<T>());
    }
}

/// Asserts that the file at `path` contains `actual`. With `UPDATE_FORMATS=1`, writes it instead.
#[cfg(feature = "test-util")]
pub fn assert_golden(path: &str, actual: &str) {
    if std::env::var_os("UPDATE_FORMATS").is_some() {
        return std::fs::write(path, actual).unwrap();
    }
    let expected = std::fs::read_to_string(path).unwrap_or_default();
    assert!(
        actual == expected,
        "the stored bytes differ from {path}. If that is intended, read src/schema/codec.rs and \
         run `UPDATE_FORMATS=1 cargo test golden`. First difference (actual, expected): {:?}",
        actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected)
    );
}

#[cfg(test)]
mod tests {
    use boomerang_core::since::Since;
    use serde::Deserialize;

    use super::*;
    use crate::rows::Applied;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Evolved {
        Old(u8, #[serde(with = "Since::<19>")] Option<u8>, u8),
        #[serde(serialize_with = "Since::<19>::variant")]
        New(u8),
    }

    #[test]
    fn additions_are_encoded_only_in_new_format() {
        for (format, value, expected) in [
            (18, Evolved::Old(7, None, 9), Some(vec![0, 7, 9])),
            (18, Evolved::Old(7, Some(8), 9), None),
            (18, Evolved::New(0), None),
            (19, Evolved::Old(7, None, 9), Some(vec![0, 7, 0, 9])),
            (19, Evolved::Old(7, Some(8), 9), Some(vec![0, 7, 1, 8, 9])),
            (19, Evolved::New(0), Some(vec![1, 0])),
        ] {
            assert_eq!(
                can_encode(Format(format), &value),
                expected.is_some(),
                "{value:?} in {format}"
            );
            let Some(expected) = expected else { continue };
            let mut bytes = Vec::new();
            write(Format(format), &value, &mut bytes);
            assert_eq!(bytes, expected);
            assert_eq!(in_format(format, || read_fields(&bytes)), Ok(value));
        }
    }

    #[test]
    fn corrupt_value_returns_error() {
        let row = Applied { term: 7, index: 70_000 };
        let bytes = encode(Format::NEWEST, &row);
        assert_eq!(decode::<Applied>(&bytes).unwrap(), row);
        for cut in 0..bytes.len() {
            let error = decode::<Applied>(&bytes[..cut]).unwrap_err();
            assert!(error.to_string().starts_with("Applied is corrupt"), "{error}");
        }
        let mut with_trailing_byte = bytes.clone();
        with_trailing_byte.push(0);
        assert!(decode::<Applied>(&with_trailing_byte).is_err());
        for unknown in [Format::OLDEST.0 - 1, Format::MAX.0 + 1] {
            let mut unknown_format_bytes = bytes.clone();
            unknown_format_bytes[0] = unknown;
            let error = decode::<Applied>(&unknown_format_bytes).unwrap_err().to_string();
            assert!(error.contains(&format!("format {unknown}")), "{error}");
        }
    }
}

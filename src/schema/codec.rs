//! The bytes of every stored value: the number of its format, then the fields.
//!
//! This is the one place that knows `bincode`, which is pinned to 2.0.1 because it is no longer maintained; nothing
//! outside names it, so the encoding can be changed here alone.
//!
//! To change a stored type, or one that is within it: raise [`Format::NEWEST`], and have [`Stored::read`] and
//! [`Stored::write`] of each type that holds it go by the format they are given, with the fields as they were before. Enums are
//! append only: a new variant is a new format, too, which an older release must not meet. `src/raft/inspect/tests/golden.rs`
//! has rows of each format, and fails when one is not read, or is not written as it was.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::StoreError;
use crate::format::Format;

/// What is stored, replicated or sent to another node as a value of its own.
pub trait Stored: Serialize + DeserializeOwned {
    /// What it is called in errors.
    const NAME: &'static str;

    /// Appends its fields as they are in `format`.
    fn write(&self, _format: Format, out: &mut Vec<u8>) {
        write_fields(self, out);
    }

    /// Reads all of `fields`, which are as they were in `format`.
    fn read(_format: Format, fields: &[u8]) -> Result<Self, String> {
        read_fields(fields)
    }
}

/// Types whose fields have been the same since [`Format::OLDEST`], with their names.
#[macro_export]
macro_rules! stored {
    ($($type:ty: $name:literal),+ $(,)?) => {
        $(impl $crate::codec::Stored for $type {
            const NAME: &'static str = $name;
        })+
    };
}
pub use stored;

stored! { boomerang_task::SlotSet: "a slot set" }

impl<T: Stored> Stored for Option<T> {
    const NAME: &'static str = T::NAME;
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard()
}

pub fn write_fields<T: Serialize>(fields: &T, out: &mut Vec<u8>) {
    bincode::serde::encode_into_std_write(fields, out, config()).expect("our types always encode");
}

pub fn read_fields<T: DeserializeOwned>(fields: &[u8]) -> Result<T, String> {
    let (value, read) = bincode::serde::decode_from_slice(fields, config()).map_err(|error| error.to_string())?;
    if read != fields.len() {
        return Err(format!("{} bytes too many", fields.len() - read));
    }
    Ok(value)
}

pub fn encode<T: Stored>(format: Format, value: &T) -> Vec<u8> {
    encode_sized(format, value, 64)
}

/// `encode`, for values whose size is known about.
pub fn encode_sized<T: Stored>(format: Format, value: &T, bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes);
    out.push(format.0);
    value.write(format, &mut out);
    out
}

pub fn decode<T: Stored>(bytes: &[u8]) -> Result<T, StoreError> {
    let damaged = |why: String| StoreError::damaged(T::NAME, why);
    let (format, fields) = bytes.split_first().ok_or_else(|| damaged("is empty".to_owned()))?;
    let format = Format(*format);
    if !(Format::OLDEST..=Format::NEWEST).contains(&format) {
        let (Format(oldest), Format(newest)) = (Format::OLDEST, Format::NEWEST);
        return Err(damaged(format!("format {} is unknown, this binary knows {oldest} to {newest}", format.0)));
    }
    T::read(format, fields).map_err(damaged)
}

/// Of what is only sent from node to node: `value` has had these fields in every format so far. Whatever is stored has its rows in
/// `tests/data`.
#[cfg(any(test, feature = "test-util"))]
pub fn assert_fields_are<T: Stored>(value: &T, fields: &str) {
    for format in (Format::OLDEST.0..=Format::NEWEST.0).map(Format) {
        let bytes = encode(format, value);
        let found = data_encoding::HEXLOWER.encode(&bytes[1..]);
        assert_eq!(found, fields, "{} is written otherwise than it was in format {}", T::NAME, format.0);
        let again = decode::<T>(&bytes).unwrap_or_else(|error| panic!("format {}: {error}", format.0));
        assert_eq!(encode(format, &again), bytes, "{} is read otherwise than it was written", T::NAME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::Applied;

    #[test]
    fn damage_is_named_and_never_a_panic() {
        let row = Applied { term: 7, index: 70_000 };
        let bytes = encode(Format::NEWEST, &row);
        assert_eq!(decode::<Applied>(&bytes).unwrap(), row);
        for cut in 0..bytes.len() {
            let error = decode::<Applied>(&bytes[..cut]).unwrap_err();
            assert!(error.to_string().starts_with("last applied is damaged"), "{error}");
        }
        let mut longer = bytes.clone();
        longer.push(0);
        assert!(decode::<Applied>(&longer).is_err());
        for unknown in [Format::OLDEST.0 - 1, Format::NEWEST.0 + 1] {
            let mut other = bytes.clone();
            other[0] = unknown;
            let error = decode::<Applied>(&other).unwrap_err().to_string();
            assert!(error.contains(&format!("format {unknown}")), "{error}");
        }
    }
}

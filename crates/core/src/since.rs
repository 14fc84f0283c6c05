//! Serde helpers for stored fields and variants that older storage formats do not have.
//!
//! They are defined here, and not in the schema crate, because this crate's types are stored too.
//! `boomerang_schema::codec` explains how to use them.

use std::cell::Cell;

use serde::ser::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

thread_local! {
    /// The format being encoded or decoded. Outside [`in_format`], all fields are present.
    static FORMAT: Cell<u8> = const { Cell::new(u8::MAX) };
}

/// Runs `code` with `format` as the storage format that [`Since`] encodes and decodes. Serde has no
/// other way to pass context to a nested field.
pub fn in_format<T>(format: u8, code: impl FnOnce() -> T) -> T {
    struct Restore(u8);
    impl Drop for Restore {
        #[inline]
        fn drop(&mut self) {
            FORMAT.set(self.0);
        }
    }
    let _restore = Restore(FORMAT.replace(format));
    code()
}

/// Marks a field or variant that was added in storage format `N`.
#[derive(Debug)]
pub struct Since<const N: u8>;

impl<const N: u8> Since<N> {
    /// In a format older than `N`, the default value takes no bytes and any other value is an
    /// error.
    pub fn serialize<T: Serialize + Default + PartialEq, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if FORMAT.get() < N && *value == T::default() {
            serializer.serialize_unit()
        } else {
            Self::variant(value, serializer)
        }
    }

    /// In a format older than `N`, reads no bytes and returns the default value.
    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<T, D::Error> {
        if FORMAT.get() < N { Ok(T::default()) } else { T::deserialize(deserializer) }
    }

    /// Serializes the single field of an enum variant. In a format older than `N`, any value is an
    /// error.
    pub fn variant<T: Serialize, S: Serializer>(
        value: &T,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        if FORMAT.get() < N {
            return Err(S::Error::custom(format_args!("the value requires storage format {N}")));
        }
        value.serialize(serializer)
    }
}

//! Serde helpers.

use std::fmt;
use std::marker::PhantomData;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_core::Invalid;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// Deserializes any JSON value as `Some`, so that an explicit `null` differs from an absent field.
pub fn keep_null<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

pub fn is_false(value: &bool) -> bool {
    !value
}

/// Rewords serde_json's "expected value", which it also reports for an enum that is not a string.
pub fn explain_error(message: &str) -> &str {
    match message {
        "expected value" => "must be valid JSON; a choice is written as a string in double quotes",
        other => other,
    }
}

/// A value that must be a JSON object. Serde's derive would also accept an array of the fields.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ObjectVisitor<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(members)).map(Object)
            }
        }

        deserializer.deserialize_map(ObjectVisitor(PhantomData))
    }
}

/// Deserializes a field as an [`Object`].
pub fn object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    Object::deserialize(deserializer).map(|Object(value)| value)
}

/// Deserializes an optional field as an [`Object`].
pub fn optional_object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    Option::<Object<T>>::deserialize(deserializer).map(|object| object.map(|Object(value)| value))
}

/// Returns the bytes of `field` or of its `_base64` variant. Fails if both are set.
pub fn text_or_base64(
    field: &str,
    text: Option<String>,
    base64: Option<String>,
) -> Result<Option<Bytes>, Invalid> {
    match (text, base64.map(|encoded| BASE64.decode(encoded))) {
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(Ok(bytes))) => Ok(Some(bytes.into())),
        (None, Some(Err(error))) => Err(Invalid::new(format!("{field}_base64"), error)),
        (Some(_), Some(_)) => Err(Invalid::among(
            &[field, &format!("{field}_base64")],
            "only one of them can be given",
        )),
    }
}

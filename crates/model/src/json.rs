//! Serde helpers.

use std::fmt;
use std::marker::PhantomData;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use boomerang_task::Invalid;
use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

/// Also `null`, which is something in JSON.
pub fn given<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::<RawValue>::deserialize(deserializer).map(Some)
}

pub fn is_false(value: &bool) -> bool {
    !value
}

/// What is written as an object. Of serde alone, a list of the members would do as well.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Members<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Members<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(members)).map(Object)
            }
        }

        deserializer.deserialize_map(Members(PhantomData))
    }
}

/// For a field that is an [`Object`].
pub fn object<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    Object::deserialize(deserializer).map(|Object(value)| value)
}

/// The same of one that may be absent.
pub fn object_if_any<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    Option::<Object<T>>::deserialize(deserializer).map(|given| given.map(|Object(value)| value))
}

/// The bytes that are given as `field`, or as the field of that name with `_base64`.
pub fn text_or_base64(field: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, Invalid> {
    match (text, base64.map(|encoded| BASE64.decode(encoded))) {
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(Ok(bytes))) => Ok(Some(bytes.into())),
        (None, Some(Err(error))) => Err(Invalid::new(format!("{field}_base64: {error}"))),
        (Some(_), Some(_)) => Err(Invalid::new(format!("{field}, {field}_base64: only one of them can be given"))),
    }
}

//! Bounds the memory that a JSON body needs once it is deserialized, with the same budget as
//! [`boomerang_wire::decoded_size`]. Limiting the body's length is not enough: in a list of tasks,
//! the empty element `{},` takes three bytes of JSON but hundreds of bytes in memory.
//!
//! Counting happens during deserialization, because only the target type knows which parts of a
//! body are opaque payloads. Those are kept as text, so their elements cost nothing.

use std::cell::Cell;
use std::fmt;

use boomerang_wire::decoded_size;
use serde::de::{self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, Visitor};

/// Estimated minimum allocation of an array or object.
const CONTAINER_BYTES: usize = 128;

/// Wraps a deserializer, and each visitor, accessor and seed derived from it, to subtract the size
/// of every array element and object member from a memory budget.
pub(crate) struct Metered<'a, T> {
    inner: T,
    remaining: &'a Cell<usize>,
}

impl<'a, T> Metered<'a, T> {
    /// `remaining` is the budget in bytes.
    pub fn new(inner: T, remaining: &'a Cell<usize>) -> Self {
        Self { inner, remaining }
    }
}

fn charge<E: de::Error>(remaining: &Cell<usize>, bytes: usize) -> Result<(), E> {
    let new_remaining = remaining
        .get()
        .checked_sub(bytes)
        .ok_or_else(|| E::custom(decoded_size::Error::TooManyElements))?;
    remaining.set(new_remaining);
    Ok(())
}

macro_rules! forward_deserialize {
    ($($method:ident($($argument:ident: $kind:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $kind,)* visitor: V) -> Result<V::Value, D::Error> {
            self.inner.$method($($argument,)* Metered::new(visitor, self.remaining))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Metered<'_, D> {
    type Error = D::Error;

    forward_deserialize! {
        deserialize_any() deserialize_ignored_any() deserialize_identifier() deserialize_bool()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_char() deserialize_str() deserialize_string()
        deserialize_bytes() deserialize_byte_buf() deserialize_option() deserialize_unit()
        deserialize_seq() deserialize_map() deserialize_tuple(length: usize)
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, length: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }
}

macro_rules! forward_visit {
    ($($method:ident($($value:ident: $kind:ty)?))*) => {$(
        fn $method<E: de::Error>(self $(, $value: $kind)?) -> Result<V::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Metered<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    forward_visit! {
        visit_none() visit_unit() visit_bool(value: bool) visit_f64(value: f64)
        visit_i64(value: i64) visit_i128(value: i128) visit_u64(value: u64) visit_u128(value: u128)
        visit_str(value: &str) visit_borrowed_str(value: &'de str) visit_string(value: String)
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8])
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.inner.visit_some(Metered::new(deserializer, self.remaining))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(
        self,
        deserializer: D,
    ) -> Result<V::Value, D::Error> {
        self.inner.visit_newtype_struct(Metered::new(deserializer, self.remaining))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        charge::<A::Error>(self.remaining, CONTAINER_BYTES)?;
        self.inner.visit_seq(Metered::new(elements, self.remaining))
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<V::Value, A::Error> {
        charge::<A::Error>(self.remaining, CONTAINER_BYTES)?;
        self.inner.visit_map(Metered::new(members, self.remaining))
    }

    /// Not metered: tagged enums in requests have only unit variants.
    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.inner.visit_enum(variant)
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Metered<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_element_seed(Metered::new(seed, self.remaining))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Metered<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, A::Error> {
        self.inner.next_key_seed(Metered::new(seed, self.remaining))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.inner.next_value_seed(Metered::new(seed, self.remaining))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Metered<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        charge::<D::Error>(self.remaining, size_of::<S::Value>())?;
        self.inner.deserialize(Metered::new(deserializer, self.remaining))
    }
}

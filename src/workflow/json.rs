//! JSON values stored as text.
//!
//! bincode cannot store a tree such as `serde_json::Value`, and that type's key order and number
//! formatting depend on the library's version and features. Keeping the text preserves every digit.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeSet;

use boomerang_core::Invalid;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::reader::excerpt;
use crate::{DEPTH_MAX, VALUE_BYTES_MAX};

/// Valid JSON without whitespace between tokens. The default is `null`.
///
/// No object has duplicate keys. Parsers disagree on which duplicate wins, so a condition could
/// otherwise check one value while the receiver of a payload reads another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Json(String);

impl Default for Json {
    fn default() -> Self {
        Self("null".to_owned())
    }
}

impl Json {
    /// Parses a value of at most 64 KiB. Empty input becomes `null`. Error messages start with
    /// `field`.
    pub fn value(field: &str, bytes: &[u8]) -> Result<Self, Invalid> {
        check_size(field, bytes.len(), VALUE_BYTES_MAX)?;
        match as_json(bytes) {
            Some(text) => Self::compact(field, text),
            None if bytes.is_empty() => Ok(Self::default()),
            None => Err(Invalid::new(field, "is not JSON")),
        }
    }

    /// Like [`Self::value`], but converts input that is not JSON to a string.
    pub(crate) fn value_or_text(field: &str, bytes: &[u8]) -> Result<Self, Invalid> {
        Self::value(field, bytes).or_else(|error| {
            let is_plain_text = bytes.len() <= VALUE_BYTES_MAX && as_json(bytes).is_none();
            if is_plain_text {
                Self::value(field, Self::string(&String::from_utf8_lossy(bytes)).0.as_bytes())
            } else {
                Err(error)
            }
        })
    }

    /// Removes whitespace from `text`, which must be valid JSON. Rejects duplicate keys and nesting
    /// deeper than [`DEPTH_MAX`].
    pub(crate) fn compact(field: &str, mut text: &str) -> Result<Self, Invalid> {
        let mut out = String::with_capacity(text.len());
        let mut previous_token = "";
        // The keys seen so far in each enclosing object. The set for an array stays empty.
        let mut enclosing_keys = Vec::new();
        while let Some(first) = text.as_bytes().first() {
            match first {
                b'[' | b'{' if enclosing_keys.len() == DEPTH_MAX => {
                    return Err(Invalid::new(
                        field,
                        format!("is nested more than {DEPTH_MAX} levels deep"),
                    ));
                }
                b'[' | b'{' => enclosing_keys.push(BTreeSet::new()),
                b']' | b'}' => drop(enclosing_keys.pop()),
                b':' => insert_key(
                    field,
                    enclosing_keys.last_mut().expect("a colon is inside an object"),
                    previous_token,
                )?,
                _ => {}
            }
            let (token, rest) =
                text.split_at(if *first == b'"' { string_len(text.as_bytes()) } else { 1 });
            if !first.is_ascii_whitespace() {
                out.push_str(token);
                previous_token = token;
            }
            text = rest;
        }
        Ok(Self(out))
    }

    /// Encodes `text` as a JSON string.
    pub fn string(text: &str) -> Self {
        Self(serde_json::to_string(text).expect("serializing a string cannot fail"))
    }

    pub(crate) fn number(number: u64) -> Self {
        Self(number.to_string())
    }

    /// Returns the JSON text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn node(&self) -> Node<'_> {
        Node(&self.0)
    }
}

/// Unescapes the JSON string `quoted` and adds it to `keys`, or fails if it is a duplicate.
fn insert_key<'a>(
    field: &str,
    keys: &mut BTreeSet<Cow<'a, str>>,
    quoted: &'a str,
) -> Result<(), Invalid> {
    let raw = &quoted[1..quoted.len() - 1];
    let key = if raw.contains('\\') {
        // Some parsers decode every unpaired surrogate as U+FFFD, which makes distinct keys equal.
        let unescaped = serde_json::from_str::<String>(quoted).map_err(|_| {
            Invalid::new(
                field,
                format!("key '{}' has an unpaired surrogate; use valid Unicode", excerpt(raw)),
            )
        })?;
        Cow::Owned(unescaped)
    } else {
        Cow::Borrowed(raw)
    };
    match keys.replace(key) {
        Some(key) => Err(Invalid::new(
            field,
            format!("duplicate key '{}'; use each key once per object", excerpt(&key)),
        )),
        None => Ok(()),
    }
}

/// Maps the keys that a case-insensitive parser treats as equal to the same characters. For Go's
/// `encoding/json`, the Kelvin sign is a `k` and the long s is an `s`.
pub(crate) fn fold_case(key: &str) -> impl Iterator<Item = char> {
    let lower = |c: char| c.to_lowercase().next().unwrap_or(c);
    key.chars().map(move |c| match c {
        // New Unicode versions add letters here, and replicas must agree across releases.
        '\u{a700}'..='\u{a7ff}' | '\u{10000}'.. => c,
        _ => lower(lower(c).to_uppercase().next().unwrap_or(c)),
    })
}

/// Returns `bytes` as text if they are valid JSON.
fn as_json(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| serde_json::from_str::<IgnoredAny>(text).is_ok())
}

pub(crate) fn check_size(field: &str, bytes: usize, bytes_max: usize) -> Result<(), Invalid> {
    if bytes > bytes_max {
        Err(Invalid::new(field, format!("more than {bytes_max} bytes")))
    } else {
        Ok(())
    }
}

/// Length of the JSON string at the start of `bytes`, including its quotes.
fn string_len(bytes: &[u8]) -> usize {
    let mut at = 1;
    while bytes[at] != b'"' {
        at += if bytes[at] == b'\\' { 2 } else { 1 };
    }
    at + 1
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Null,
    Boolean,
    Number,
    String,
    Array,
    Object,
}

/// A value inside a [`Json`], represented as the text from its first byte onward. The end of the
/// value is found lazily, so following a path takes one pass at any depth.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Node<'a>(&'a str);

impl<'a> Node<'a> {
    pub fn kind(self) -> Kind {
        match self.0.as_bytes()[0] {
            b'n' => Kind::Null,
            b't' | b'f' => Kind::Boolean,
            b'"' => Kind::String,
            b'[' => Kind::Array,
            b'{' => Kind::Object,
            _ => Kind::Number,
        }
    }

    /// Returns the JSON text of this value.
    pub fn text(self) -> &'a str {
        let bytes = self.0.as_bytes();
        let mut at = 0;
        let mut depth = 0;
        while at < bytes.len() {
            match bytes[at] {
                b',' | b':' | b']' | b'}' if depth == 0 => break,
                b'[' | b'{' => depth += 1,
                b']' | b'}' => depth -= 1,
                b'"' => at += string_len(&bytes[at..]) - 1,
                _ => {}
            }
            at += 1;
        }
        &self.0[..at]
    }

    pub fn to_json(self) -> Json {
        Json(self.text().to_owned())
    }

    /// Returns the unescaped content of a string, or the JSON text of any other value. A string
    /// with an unpaired surrogate keeps its escapes.
    pub fn unquoted(self) -> Cow<'a, str> {
        let text = self.text();
        if self.kind() != Kind::String {
            return text.into();
        }
        let decoded =
            text.contains('\\').then(|| serde_json::from_str::<String>(text).ok()).flatten();
        decoded.map_or(Cow::Borrowed(&text[1..text.len() - 1]), Cow::Owned)
    }

    pub fn as_u64(self) -> Option<u64> {
        self.text().parse().ok()
    }

    pub fn as_f64(self) -> Option<f64> {
        self.text().parse().ok()
    }

    /// Compares two numbers. The result is exact for integers.
    pub fn compare(self, other: Self) -> Option<Ordering> {
        match (self.text().parse::<i128>(), other.text().parse::<i128>()) {
            (Ok(left), Ok(right)) => Some(left.cmp(&right)),
            _ => self.as_f64()?.partial_cmp(&other.as_f64()?),
        }
    }

    /// Iterates over the items of an array, or the alternating keys and values of an object. Yields
    /// nothing if the value is not of `kind`.
    fn parts(self, kind: Kind) -> impl Iterator<Item = Self> {
        let mut last: Option<Self> = None;
        std::iter::from_fn(move || {
            let rest = match last {
                None if self.kind() != kind || self.0[1..].starts_with([']', '}']) => return None,
                None => &self.0[1..],
                Some(last) => last.0[last.text().len()..].strip_prefix([',', ':'])?,
            };
            last = Some(Self(rest));
            last
        })
    }

    pub fn items(self) -> impl Iterator<Item = Self> {
        self.parts(Kind::Array)
    }

    pub fn fields(self) -> impl Iterator<Item = (Cow<'a, str>, Self)> {
        let mut parts = self.parts(Kind::Object);
        std::iter::from_fn(move || Some((parts.next()?.unquoted(), parts.next()?)))
    }

    /// Sets `found` to the value at `path`, a list of keys and array indexes, and returns the text
    /// after this value. Fails if an object has a key that differs from the path's only by case,
    /// because a receiver that ignores case could read that key instead.
    pub fn follow(self, path: &[String], found: &mut Option<Self>) -> Result<&'a str, String> {
        let is_object = self.parts(Kind::Object).next().is_some();
        let has_parts = is_object || self.items().next().is_some();
        let Some((wanted, inner_path)) = path.split_first().filter(|_| has_parts) else {
            *found = path.is_empty().then_some(self);
            return Ok(self.rest());
        };
        let wanted_index = wanted.parse::<usize>().ok();
        let mut index = 0;
        // At each test of the loop, `rest` starts with a bracket, a brace or a comma. The loop goes
        // on after a match, to check the remaining keys and to find the end of this value.
        let mut rest = self.0;
        while !rest.starts_with([']', '}']) {
            let mut value = Self(&rest[1..]);
            let mut is_wanted = wanted_index == Some(index);
            if is_object {
                let key = value.unquoted();
                is_wanted = key == *wanted;
                if !is_wanted && fold_case(&key).eq(fold_case(wanted)) {
                    return Err(format!("key '{key}' differs from '{wanted}' only by case"));
                }
                // Skip the key and the colon.
                value = Self(&value.rest()[1..]);
            }
            rest = if is_wanted { value.follow(inner_path, found)? } else { value.rest() };
            index += 1;
        }
        Ok(&rest[1..])
    }

    /// The text after this value.
    fn rest(self) -> &'a str {
        &self.0[self.text().len()..]
    }

    /// Returns the value with sorted keys and normalized escapes.
    pub fn canonical(self) -> Json {
        Json(self.normalized(|number| number.text().to_owned()))
    }

    /// Returns a string that is identical for equal values, including `1` and `1.0`.
    pub fn equality_key(self) -> String {
        self.normalized(|number| {
            match (number.text().parse::<i128>(), number.as_f64().unwrap_or_default()) {
                (Ok(integer), _) => integer.to_string(),
                // A whole number that fits in an `i128`.
                (_, float) if float.fract() == 0.0 && float.abs() < 1e38 => {
                    (float as i128).to_string()
                }
                (_, float) => format!("#{:x}", float.to_bits()),
            }
        })
    }

    /// Sorts keys and normalizes escapes, at every depth.
    fn normalized(self, format_number: fn(Self) -> String) -> String {
        match self.kind() {
            Kind::Null | Kind::Boolean => self.text().to_owned(),
            Kind::Number => format_number(self),
            Kind::String => Json::string(&self.unquoted()).0,
            Kind::Array => {
                format!(
                    "[{}]",
                    self.items()
                        .map(|item| item.normalized(format_number))
                        .collect::<Vec<_>>()
                        .join(",")
                )
            }
            Kind::Object => {
                let mut fields: Vec<_> = self.fields().collect();
                fields.sort_by(|left, right| left.0.cmp(&right.0));
                let fields = fields.iter().map(|(key, value)| {
                    Json::string(key).0 + ":" + &value.normalized(format_number)
                });
                format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
            }
        }
    }
}

//! Strict parsing of a document's fields. Every error starts with the path of the field.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use boomerang_core::time_format::parse_duration;
use boomerang_core::{Invalid, check_name, truncated};

use crate::json::{Kind, Node, check_size};

pub(crate) const DAY_MS: u64 = 24 * 3_600_000;
/// Maximum duration of a sleep or wait.
pub(crate) const DURATION_MS_MAX: u64 = 5 * 365 * DAY_MS;

/// A JSON value and its path in the document.
#[derive(Clone)]
pub(crate) struct Reader<'a> {
    /// Empty for the document root.
    pub path: String,
    pub node: Node<'a>,
}

/// The fields of an object. Keys are unique.
pub(crate) struct Fields<'a> {
    pub object: Reader<'a>,
    entries: BTreeMap<Cow<'a, str>, Node<'a>>,
}

/// Truncates user input for use in an error message.
pub(crate) fn excerpt(text: &str) -> &str {
    truncated(text, 64)
}

impl<'a> Reader<'a> {
    pub fn new(path: impl Into<String>, node: Node<'a>) -> Self {
        Self { path: path.into(), node }
    }

    pub fn invalid(&self, reason: impl Display) -> Invalid {
        Invalid::verbatim(if self.path.is_empty() { "definition" } else { &self.path }, reason)
    }

    fn expect_kind(&self, kind: Kind, name: &str) -> Result<Node<'a>, Invalid> {
        if self.node.kind() == kind {
            Ok(self.node)
        } else {
            Err(self.invalid(format!("must be {name}")))
        }
    }

    /// Rejects a value whose JSON text is longer than `bytes_max`.
    pub fn at_most(self, bytes_max: usize) -> Result<Self, Invalid> {
        check_size(&self.path, self.node.text().len(), bytes_max)
            .map(|()| self)
            .map_err(Invalid::into_verbatim)
    }

    pub fn string(&self) -> Result<String, Invalid> {
        Ok(self.expect_kind(Kind::String, "a string")?.unquoted().into_owned())
    }

    /// Reads a non-empty string from a field that does not allow references.
    pub fn literal(&self) -> Result<String, Invalid> {
        match self.string()? {
            text if text.is_empty() => Err(self.invalid("is empty")),
            text if text.contains("{{") => Err(self.invalid("cannot contain references")),
            text => Ok(text),
        }
    }

    /// Reads the name of a queue, workflow, event or signal.
    pub fn name(&self) -> Result<String, Invalid> {
        let name = self.string()?;
        check_name(&self.path, &name).map(|()| name).map_err(Invalid::into_verbatim)
    }

    pub fn boolean(&self) -> Result<bool, Invalid> {
        Ok(self.expect_kind(Kind::Boolean, "true or false")?.text() == "true")
    }

    pub fn number<T: TryFrom<u64> + PartialOrd + Display>(
        &self,
        range: RangeInclusive<T>,
    ) -> Result<T, Invalid> {
        let number = self.node.as_u64().and_then(|number| T::try_from(number).ok());
        let out_of_range = || {
            self.invalid(format!(
                "must be a whole number from {} to {}",
                range.start(),
                range.end()
            ))
        };
        number.filter(|number| range.contains(number)).ok_or_else(out_of_range)
    }

    /// Reads a string such as `1h30m`, and returns the duration in milliseconds.
    pub fn duration(&self, range: RangeInclusive<u64>) -> Result<u64, Invalid> {
        let duration = self.string().ok().and_then(|text| parse_duration(&text).ok());
        let ms = duration.and_then(|duration| duration.as_millis().try_into().ok());
        match ms {
            Some(ms) if range.contains(&ms) => Ok(ms),
            Some(_) => {
                Err(self.invalid(format!("must be from {} to {} ms", range.start(), range.end())))
            }
            None => Err(self.invalid("must be a duration with a unit, like 250ms, 5s or 1h30m")),
        }
    }

    pub fn one_of<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, Invalid> {
        let value = self.string()?;
        choices.iter().find(|(name, _)| *name == value).map(|(_, choice)| *choice).ok_or_else(
            || {
                let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
                self.invalid(format!(
                    "'{}' is not one of {}",
                    excerpt(&value),
                    truncated(&names.join(", "), 512)
                ))
            },
        )
    }

    pub fn list(&self, items_max: usize) -> Result<Vec<Self>, Invalid> {
        let items =
            self.expect_kind(Kind::Array, "a list")?.items().take(items_max + 1).enumerate();
        let items: Vec<_> =
            items.map(|(at, item)| Self::new(format!("{}[{at}]", self.path), item)).collect();
        if items.len() > items_max {
            Err(self.invalid(format!("has more than {items_max} entries")))
        } else {
            Ok(items)
        }
    }

    /// Reads a list, converting each item with `read`.
    pub fn each<T, C: FromIterator<T>>(
        &self,
        items_max: usize,
        read: impl FnMut(&Self) -> Result<T, Invalid>,
    ) -> Result<C, Invalid> {
        self.list(items_max)?.iter().map(read).collect()
    }

    /// Reads an object with arbitrary keys, converting each value with `read`.
    pub fn map<T>(
        &self,
        mut read: impl FnMut(&Self) -> Result<T, Invalid>,
    ) -> Result<BTreeMap<String, T>, Invalid> {
        self.fields()?
            .entries
            .iter()
            .map(|(key, node)| Ok((key.to_string(), read(&self.child(key, *node))?)))
            .collect()
    }

    /// Reads an object that may contain only the `known` keys.
    pub fn object(&self, known: &[&str]) -> Result<Fields<'a>, Invalid> {
        let fields = self.fields()?;
        fields.allow_only(known).map(|()| fields)
    }

    pub fn fields(&self) -> Result<Fields<'a>, Invalid> {
        let entries = self.expect_kind(Kind::Object, "an object")?.fields().collect();
        Ok(Fields { object: self.clone(), entries })
    }

    fn child(&self, key: &str, node: Node<'a>) -> Self {
        Self::new(
            [self.path.as_str(), if self.path.is_empty() { "" } else { "." }, excerpt(key)]
                .concat(),
            node,
        )
    }
}

impl<'a> Fields<'a> {
    /// Rejects any key that is not in `known`.
    pub fn allow_only(&self, known: &[&str]) -> Result<(), Invalid> {
        let Some((key, node)) = self.entries.iter().find(|(key, _)| !known.contains(&key.as_ref()))
        else {
            return Ok(());
        };
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(self
            .object
            .child(key, *node)
            .invalid(format!("unknown field; allowed fields: {known}")))
    }

    pub fn has(&self, key: &str) -> bool {
        self.entries.contains_key(key)
    }

    pub fn get(&self, key: &str) -> Option<Reader<'a>> {
        self.entries.get(key).map(|node| self.object.child(key, *node))
    }

    pub fn require(&self, key: &str) -> Result<Reader<'a>, Invalid> {
        self.get(key).ok_or_else(|| self.object.child(key, self.object.node).invalid("is missing"))
    }

    /// Reads an optional field, converting it with `read`.
    pub fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(&Reader<'a>) -> Result<T, Invalid>,
    ) -> Result<Option<T>, Invalid> {
        self.get(key).as_ref().map(read).transpose()
    }

    /// Like [`Self::read`], but returns the type's default if the field is absent.
    pub fn or_default<T: Default>(
        &self,
        key: &str,
        read: impl FnOnce(&Reader<'a>) -> Result<T, Invalid>,
    ) -> Result<T, Invalid> {
        self.read(key, read).map(Option::unwrap_or_default)
    }
}

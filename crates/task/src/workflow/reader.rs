//! Strict reading of a document's fields. Each error begins with the path of the field.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::RangeInclusive;

use super::json::{Kind, Node, check_size};
use crate::Invalid;
use crate::queue::check_name;
use crate::when::parse_duration;

pub(super) const DAY_MS: u64 = 24 * 3_600_000;
/// The longest sleep or wait.
pub(super) const SPAN_MS_MAX: u64 = 5 * 365 * DAY_MS;

/// A value and the place where it stands.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    /// Empty for the document itself.
    pub path: String,
    pub node: Node<'a>,
}

/// The fields of an object, each of which is there once.
pub(super) struct Fields<'a> {
    pub whole: Reader<'a>,
    all: BTreeMap<Cow<'a, str>, Node<'a>>,
}

/// The first `bytes_max` bytes of a text, or a few less.
pub(super) fn clip(text: &str, bytes_max: usize) -> &str {
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// As much of somebody's text as an error repeats.
pub(super) fn brief(text: &str) -> &str {
    clip(text, 64)
}

impl<'a> Reader<'a> {
    pub fn new(path: impl Into<String>, node: Node<'a>) -> Self {
        Self { path: path.into(), node }
    }

    pub fn invalid(&self, why: impl Display) -> Invalid {
        Invalid::new(format!("{}: {why}", if self.path.is_empty() { "definition" } else { &self.path }))
    }

    fn expect(&self, kind: Kind, name: &str) -> Result<Node<'a>, Invalid> {
        if self.node.kind() == kind { Ok(self.node) } else { Err(self.invalid(format!("must be {name}"))) }
    }

    pub fn at_most(self, bytes_max: usize) -> Result<Self, Invalid> {
        check_size(&self.path, self.node.text().len(), bytes_max).map(|()| self)
    }

    pub fn string(&self) -> Result<String, Invalid> {
        Ok(self.expect(Kind::String, "a string")?.plain().into_owned())
    }

    /// A string in a place where references are not filled in.
    pub fn literal(&self) -> Result<String, Invalid> {
        match self.string()? {
            text if text.is_empty() => Err(self.invalid("is empty")),
            text if text.contains("{{") => Err(self.invalid("cannot contain references")),
            text => Ok(text),
        }
    }

    /// The name of a queue, a workflow, an event or a signal.
    pub fn name(&self) -> Result<String, Invalid> {
        let name = self.string()?;
        check_name(&self.path, &name).map(|()| name)
    }

    pub fn boolean(&self) -> Result<bool, Invalid> {
        Ok(self.expect(Kind::Boolean, "true or false")?.text() == "true")
    }

    pub fn number<T: TryFrom<u64> + PartialOrd + Display>(&self, range: RangeInclusive<T>) -> Result<T, Invalid> {
        let number = self.node.whole().and_then(|number| T::try_from(number).ok());
        let wrong = || self.invalid(format!("must be a whole number from {} to {}", range.start(), range.end()));
        number.filter(|number| range.contains(number)).ok_or_else(wrong)
    }

    /// Milliseconds, given as a number or like `1h30m`.
    pub fn duration(&self, range: RangeInclusive<u64>) -> Result<u64, Invalid> {
        let ms = self.node.whole().or_else(|| parse_duration(&self.node.plain()).ok()?.as_millis().try_into().ok());
        match ms {
            Some(ms) if range.contains(&ms) => Ok(ms),
            Some(_) => Err(self.invalid(format!("must be from {} to {} ms", range.start(), range.end()))),
            None => Err(self.invalid("must be a duration like 250ms, 5s or 1h30m, or a number of milliseconds")),
        }
    }

    pub fn one_of<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, Invalid> {
        let given = self.string()?;
        choices.iter().find(|(name, _)| *name == given).map(|(_, choice)| *choice).ok_or_else(|| {
            let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
            self.invalid(format!("'{}' is none of {}", brief(&given), clip(&names.join(", "), 512)))
        })
    }

    pub fn list(&self, items_max: usize) -> Result<Vec<Self>, Invalid> {
        let items = self.expect(Kind::Array, "a list")?.items().take(items_max + 1).enumerate();
        let items: Vec<_> = items.map(|(at, item)| Self::new(format!("{}[{at}]", self.path), item)).collect();
        if items.len() > items_max {
            Err(self.invalid(format!("has more than {items_max} entries")))
        } else {
            Ok(items)
        }
    }

    /// A list, with each item as `read` makes it.
    pub fn each<T, C: FromIterator<T>>(
        &self,
        items_max: usize,
        read: impl FnMut(&Self) -> Result<T, Invalid>,
    ) -> Result<C, Invalid> {
        self.list(items_max)?.iter().map(read).collect()
    }

    /// An object with any keys, with each value as `read` makes it.
    pub fn map<T>(&self, mut read: impl FnMut(&Self) -> Result<T, Invalid>) -> Result<BTreeMap<String, T>, Invalid> {
        self.fields()?.all.iter().map(|(key, node)| Ok((key.to_string(), read(&self.child(key, *node))?))).collect()
    }

    /// An object with no other keys than these.
    pub fn object(&self, known: &[&str]) -> Result<Fields<'a>, Invalid> {
        let fields = self.fields()?;
        fields.only(known).map(|()| fields)
    }

    pub fn fields(&self) -> Result<Fields<'a>, Invalid> {
        let all = self.expect(Kind::Object, "an object")?.fields().collect();
        Ok(Fields { whole: self.clone(), all })
    }

    fn child(&self, key: &str, node: Node<'a>) -> Self {
        Self::new([self.path.as_str(), if self.path.is_empty() { "" } else { "." }, brief(key)].concat(), node)
    }
}

impl<'a> Fields<'a> {
    /// Refuses other keys than these.
    pub fn only(&self, known: &[&str]) -> Result<(), Invalid> {
        let Some((key, node)) = self.all.iter().find(|(key, _)| !known.contains(&key.as_ref())) else { return Ok(()) };
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        Err(self.whole.child(key, *node).invalid(format!("is unknown here; known are: {known}")))
    }

    pub fn has(&self, key: &str) -> bool {
        self.all.contains_key(key)
    }

    pub fn get(&self, key: &str) -> Option<Reader<'a>> {
        self.all.get(key).map(|node| self.whole.child(key, *node))
    }

    pub fn need(&self, key: &str) -> Result<Reader<'a>, Invalid> {
        self.get(key).ok_or_else(|| self.whole.child(key, self.whole.node).invalid("is missing"))
    }

    /// An optional field, as `read` makes it.
    pub fn read<T>(
        &self,
        key: &str,
        read: impl FnOnce(&Reader<'a>) -> Result<T, Invalid>,
    ) -> Result<Option<T>, Invalid> {
        self.get(key).as_ref().map(read).transpose()
    }

    /// The same, with the type's default for an absent one.
    pub fn or_default<T: Default>(
        &self,
        key: &str,
        read: impl FnOnce(&Reader<'a>) -> Result<T, Invalid>,
    ) -> Result<T, Invalid> {
        self.read(key, read).map(Option::unwrap_or_default)
    }
}

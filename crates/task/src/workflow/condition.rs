//! The `if` of a step: comparisons written as data, so that there is no language to parse and nothing that could loop.

use std::cell::Cell;
use std::cmp::Ordering;

use serde::{Deserialize, Serialize};

use super::json::{Kind, Node, check_size};
use super::names::Names;
use super::reader::Reader;
use super::schema::Types;
use super::template::{Scope, Template};
use super::{DEPTH_MAX, VALUE_BYTES_MAX};
use crate::Invalid;

const PARTS_MAX: usize = 32;
/// Size of all values that one `if` compares.
const COMPARED_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// Append only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Condition {
    True(Template),
    Not(Box<Condition>),
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Compare(Template, Test, Template),
}

/// Append only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Test {
    Equals,
    In,
    LessThan,
    GreaterThan,
}

/// Each with its key, and the types of the value and of what that is compared with.
const TESTS: [(&str, Test, Types, Types); 4] = [
    ("equals", Test::Equals, Types::ANY, Types::ANY),
    ("in", Test::In, Types::ANY, Types::ARRAY),
    ("less_than", Test::LessThan, Types::NUMBER, Types::NUMBER),
    ("greater_than", Test::GreaterThan, Types::NUMBER, Types::NUMBER),
];

impl Condition {
    pub fn read(given: &Reader<'_>, names: &mut Names<'_>) -> Result<Self, Invalid> {
        if given.node.kind() != Kind::Object {
            return Ok(Self::True(names.typed(given, Types::TRUTH)?.0));
        }
        let fields = given.fields()?;
        if let Some((key, test, left, right)) = TESTS.into_iter().find(|(key, ..)| fields.has(key)) {
            fields.only(&["value", key])?;
            let value = names.typed(&fields.need("value")?, left)?.0;
            return Ok(Self::Compare(value, test, names.typed(&fields.need(key)?, right)?.0));
        }
        let Some(key) = ["not", "all", "any"].into_iter().find(|key| fields.has(key)) else {
            return Err(given.invalid("needs not, all or any, or value with equals, in, less_than or greater_than"));
        };
        fields.only(&[key])?;
        let inner = fields.need(key)?;
        if key == "not" {
            return Ok(Self::Not(Box::new(Self::read(&inner, names)?)));
        }
        inner.each(PARTS_MAX, |part| Self::read(part, names)).map(if key == "all" { Self::All } else { Self::Any })
    }

    /// Parts are looked at in order and only as far as needed, so one can guard the next. `compared` counts bytes.
    pub fn holds(&self, scope: &Scope, compared: &Cell<usize>) -> Result<bool, Invalid> {
        let until = |parts: &[Self], decisive: bool| {
            parts
                .iter()
                .map(|part| part.holds(scope, compared))
                .find(|found| *found != Ok(!decisive))
                .unwrap_or(Ok(!decisive))
        };
        match self {
            Self::True(value) => match value.render(scope)?.as_str() {
                "true" => Ok(true),
                "false" | "null" => Ok(false),
                _ => Err(Invalid::new("if: the value must be true, false or null")),
            },
            Self::Not(inner) => inner.holds(scope, compared).map(|holds| !holds),
            Self::All(parts) => until(parts, false),
            Self::Any(parts) => until(parts, true),
            Self::Compare(value, test, other) => {
                let (value, other) = (value.render(scope)?, other.render(scope)?);
                let bytes = value.as_str().len() + other.as_str().len();
                compared.set(compared.get() + bytes);
                check_size("if: the values that it compares", compared.get(), COMPARED_BYTES_MAX)?;
                // Each level of nesting scans what is within it.
                scope.scan(bytes * DEPTH_MAX);
                test.holds(value.node(), other.node())
            }
        }
    }
}

impl Test {
    fn holds(self, value: Node<'_>, other: Node<'_>) -> Result<bool, Invalid> {
        let order = || value.compare(other).ok_or_else(|| Invalid::new("if: only numbers are less or greater"));
        match self {
            Self::Equals => Ok(value.identity() == other.identity()),
            Self::In if other.kind() != Kind::Array => Err(Invalid::new("if: 'in' needs a list")),
            Self::In => {
                let value = value.identity();
                Ok(other.items().any(|item| item.identity() == value))
            }
            Self::LessThan => order().map(Ordering::is_lt),
            Self::GreaterThan => order().map(Ordering::is_gt),
        }
    }
}

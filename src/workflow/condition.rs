//! A step's `if` condition. Comparisons are written as data, so there is no expression language to
//! parse and evaluation always terminates.

use std::cell::Cell;
use std::cmp::Ordering;

use boomerang_core::Invalid;
use serde::{Deserialize, Serialize};

use crate::json::{Kind, Node, check_size};
use crate::reader::Reader;
use crate::resolver::Resolver;
use crate::schema::Types;
use crate::template::{Scope, Template};
use crate::{DEPTH_MAX, VALUE_BYTES_MAX};

const PARTS_MAX: usize = 32;
/// Maximum total size of the values that one `if` compares.
const COMPARED_BYTES_MAX: usize = 4 * VALUE_BYTES_MAX;

/// A step's parsed `if` condition. Stored by position: add variants only at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Condition {
    True(Template),
    Not(Box<Condition>),
    All(Vec<Condition>),
    Any(Vec<Condition>),
    Compare(Template, Operator, Template),
}

/// The operator of a comparison. Stored by position: add variants only at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operator {
    Equals,
    In,
    LessThan,
    GreaterThan,
}

/// Each operator with its key and the allowed types of its left and right operands.
const OPERATORS: [(&str, Operator, Types, Types); 4] = [
    ("equals", Operator::Equals, Types::ANY, Types::ANY),
    ("in", Operator::In, Types::ANY, Types::ARRAY),
    ("less_than", Operator::LessThan, Types::NUMBER, Types::NUMBER),
    ("greater_than", Operator::GreaterThan, Types::NUMBER, Types::NUMBER),
];

impl Condition {
    pub fn read(reader: &Reader<'_>, resolver: &mut Resolver<'_>) -> Result<Self, Invalid> {
        if reader.node.kind() != Kind::Object {
            return Ok(Self::True(resolver.typed(reader, Types::CONDITION)?.0));
        }
        let fields = reader.fields()?;
        if let Some((key, operator, left, right)) =
            OPERATORS.into_iter().find(|(key, ..)| fields.has(key))
        {
            fields.allow_only(&["value", key])?;
            let value = resolver.typed(&fields.require("value")?, left)?.0;
            return Ok(Self::Compare(
                value,
                operator,
                resolver.typed(&fields.require(key)?, right)?.0,
            ));
        }
        let Some(key) = ["not", "all", "any"].into_iter().find(|key| fields.has(key)) else {
            return Err(reader.invalid(
                "requires 'not', 'all' or 'any', or 'value' with 'equals', 'in', 'less_than' or \
                 'greater_than'",
            ));
        };
        fields.allow_only(&[key])?;
        let inner = fields.require(key)?;
        if key == "not" {
            return Ok(Self::Not(Box::new(Self::read(&inner, resolver)?)));
        }
        inner.each(PARTS_MAX, |part| Self::read(part, resolver)).map(if key == "all" {
            Self::All
        } else {
            Self::Any
        })
    }

    /// Evaluates the condition. `all` and `any` short-circuit in order, so an earlier part can
    /// check that a later one is safe to evaluate. `compared` accumulates the number of bytes
    /// compared.
    pub fn evaluate(&self, scope: &Scope, compared: &Cell<usize>) -> Result<bool, Invalid> {
        // Stops at the first part that fails or evaluates to `decisive`.
        let short_circuit = |parts: &[Self], decisive: bool| {
            parts
                .iter()
                .map(|part| part.evaluate(scope, compared))
                .find(|result| *result != Ok(!decisive))
                .unwrap_or(Ok(!decisive))
        };
        match self {
            Self::True(value) => match value.render(scope)?.as_str() {
                "true" => Ok(true),
                "false" | "null" => Ok(false),
                _ => Err(Invalid::new("if", "the value must be true, false or null")),
            },
            Self::Not(inner) => inner.evaluate(scope, compared).map(|holds| !holds),
            Self::All(parts) => short_circuit(parts, false),
            Self::Any(parts) => short_circuit(parts, true),
            Self::Compare(value, operator, operand) => {
                let value = value.render(scope)?;
                let operand = operand.render(scope)?;
                let bytes = value.as_str().len() + operand.as_str().len();
                compared.set(compared.get() + bytes);
                check_size("if: compared values", compared.get(), COMPARED_BYTES_MAX)?;
                // A comparison rescans the value at each level of nesting, so count the bytes as
                // scanned once per possible level.
                scope.add_scanned(bytes * DEPTH_MAX);
                operator.evaluate(value.node(), operand.node())
            }
        }
    }
}

impl Operator {
    fn evaluate(self, value: Node<'_>, operand: Node<'_>) -> Result<bool, Invalid> {
        let order = || {
            value
                .compare(operand)
                .ok_or_else(|| Invalid::new("if", "less_than and greater_than accept only numbers"))
        };
        match self {
            Self::Equals => Ok(value.equality_key() == operand.equality_key()),
            Self::In if operand.kind() != Kind::Array => {
                Err(Invalid::new("if", "'in' requires a list"))
            }
            Self::In => {
                let value = value.equality_key();
                Ok(operand.items().any(|item| item.equality_key() == value))
            }
            Self::LessThan => order().map(Ordering::is_lt),
            Self::GreaterThan => order().map(Ordering::is_gt),
        }
    }
}

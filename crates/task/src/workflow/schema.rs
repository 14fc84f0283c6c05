//! The types of inputs and outputs: a subset of JSON Schema without alternatives, references and patterns, so that the time of a
//! check depends on the value alone.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use super::json::{Json, Kind, Node};
use super::reader::{Reader, brief, clip};
use crate::Invalid;

const ENTRIES_MAX: usize = 1_000;
const NUMBER_BYTES_MAX: usize = 40;
const KEYWORDS: [&str; 14] = [
    "type",
    "properties",
    "required",
    "additionalProperties",
    "items",
    "enum",
    "minimum",
    "maximum",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "title",
    "description",
];

/// A set of types, one bit for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Types(u8);

impl Types {
    const NULL: Self = Self(1);
    const BOOLEAN: Self = Self(2);
    pub const INTEGER: Self = Self(4);
    const FRACTION: Self = Self(8);
    pub const NUMBER: Self = Self::INTEGER.or(Self::FRACTION);
    pub const STRING: Self = Self(16);
    pub const ARRAY: Self = Self(32);
    const OBJECT: Self = Self(64);
    pub const ANY: Self = Self(127);
    /// What a condition can be.
    pub const TRUTH: Self = Self::BOOLEAN.or(Self::NULL);
    const NAMES: [(&str, Self); 7] = [
        ("object", Self::OBJECT),
        ("array", Self::ARRAY),
        ("string", Self::STRING),
        ("number", Self::NUMBER),
        ("integer", Self::INTEGER),
        ("boolean", Self::BOOLEAN),
        ("null", Self::NULL),
    ];

    pub const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    pub fn overlap(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn of(node: Node<'_>) -> Self {
        match node.kind() {
            Kind::Null => Self::NULL,
            Kind::Boolean => Self::BOOLEAN,
            Kind::Number if node.float().is_some_and(|number| number.fract() == 0.0) => Self::INTEGER,
            Kind::Number => Self::FRACTION,
            Kind::String => Self::STRING,
            Kind::Array => Self::ARRAY,
            Kind::Object => Self::OBJECT,
        }
    }

    fn read(given: &Reader<'_>) -> Result<Self, Invalid> {
        if given.node.kind() != Kind::Array {
            return given.one_of(&Self::NAMES);
        }
        let all: Vec<_> = given.each(Self::NAMES.len(), |name| name.one_of(&Self::NAMES))?;
        all.into_iter().reduce(Self::or).ok_or_else(|| given.invalid("is empty"))
    }
}

impl Default for Types {
    fn default() -> Self {
        Self::ANY
    }
}

impl fmt::Display for Types {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unsaid = if self.overlap(Self::FRACTION) { Self::INTEGER } else { Self::NUMBER };
        let names = Self::NAMES.iter().filter(|(_, types)| *types != unsaid && self.overlap(*types));
        f.write_str(&names.map(|(name, _)| *name).collect::<Vec<_>>().join(" or "))
    }
}

/// What a value must be like. The default takes any.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Schema {
    types: Types,
    properties: BTreeMap<String, Schema>,
    required: BTreeSet<String>,
    additional: Option<bool>,
    items: Option<Box<Schema>>,
    /// Each by its [`Node::identity`].
    choices: Option<BTreeSet<String>>,
    /// Least and most of a number, of the characters of a string, and of the items of a list.
    range: Bounds,
    length: Bounds,
    count: Bounds,
}

type Bounds = [Option<Json>; 2];

impl Schema {
    pub fn read(given: &Reader<'_>) -> Result<Self, Invalid> {
        let fields = given.object(&KEYWORDS)?;
        let count = |given: &Reader<'_>| given.number(0..=u64::from(u32::MAX)).map(Json::number);
        let number = |given: &Reader<'_>| match given.node.kind() {
            Kind::Number => Ok(given.clone().at_most(NUMBER_BYTES_MAX)?.node.to_json()),
            _ => Err(given.invalid("must be a number")),
        };
        Ok(Self {
            types: fields.or_default("type", Types::read)?,
            properties: fields.or_default("properties", |all| all.map(Self::read))?,
            required: fields.or_default("required", |all| all.each(ENTRIES_MAX, Reader::string))?,
            additional: fields.read("additionalProperties", Reader::boolean)?,
            items: fields.read("items", Self::read)?.map(Box::new),
            choices: fields.read("enum", |all| {
                all.each(ENTRIES_MAX, |choice| match choice.node.kind() {
                    Kind::Array | Kind::Object => Err(choice.invalid("cannot be a list or an object")),
                    _ => Ok(choice.node.identity()),
                })
            })?,
            range: [fields.read("minimum", number)?, fields.read("maximum", number)?],
            length: [fields.read("minLength", count)?, fields.read("maxLength", count)?],
            count: [fields.read("minItems", count)?, fields.read("maxItems", count)?],
        })
    }

    /// Refuses a value that does not fit, with the path of the first part that is wrong.
    pub fn check(&self, field: &str, value: Node<'_>) -> Result<(), Invalid> {
        self.fit(value).map_err(|why| Invalid::new(format!("{field}{}", clip(&why, 900))))
    }

    fn fit(&self, value: Node<'_>) -> Result<(), String> {
        if !self.types.overlap(Types::of(value)) {
            return Err(format!(": must be {}, not {}", self.types, Types::of(value)));
        }
        if self.choices.as_ref().is_some_and(|choices| !choices.contains(&value.identity())) {
            return Err(": is none of the values of its enum".to_owned());
        }
        let size = |count: usize| Json::number(count as u64);
        match value.kind() {
            Kind::Null | Kind::Boolean => Ok(()),
            Kind::Number => within(&self.range, value, ""),
            Kind::String => within(&self.length, size(value.plain().chars().count()).node(), "its length "),
            Kind::Array => {
                within(&self.count, size(value.items().count()).node(), "its length ")?;
                let Some(schema) = &self.items else { return Ok(()) };
                value
                    .items()
                    .enumerate()
                    .try_for_each(|(at, item)| schema.fit(item).map_err(|why| format!(".{at}{why}")))
            }
            Kind::Object => {
                let mut keys = BTreeSet::new();
                for (key, value) in value.fields() {
                    match self.properties.get(key.as_ref()) {
                        Some(schema) => schema.fit(value).map_err(|why| format!(".{}{why}", brief(&key)))?,
                        None if self.additional == Some(false) => return Err(format!(".{}: is unknown", brief(&key))),
                        None => {}
                    }
                    keys.insert(key);
                }
                let missing = self.required.iter().find(|key| !keys.contains(key.as_str()));
                missing.map_or(Ok(()), |key| Err(format!(".{}: is missing", brief(key))))
            }
        }
    }

    pub fn shape(&self) -> Shape<'_> {
        Shape { types: self.types, object: Some(self), items: self.items.as_deref() }
    }

    /// Whether a reference to a key that is not among the properties is taken for a mistake.
    fn rules_out(&self, key: &str) -> bool {
        !self.additional.unwrap_or(self.properties.is_empty() || self.required.contains(key))
    }
}

fn within(bounds: &Bounds, number: Node<'_>, what: &str) -> Result<(), String> {
    let is = |side, bound: &Json| number.compare(bound.node()) == Some(side);
    match bounds {
        [Some(least), _] if is(Ordering::Less, least) => Err(format!(": {what}must be at least {}", least.as_str())),
        [_, Some(most)] if is(Ordering::Greater, most) => Err(format!(": {what}must be at most {}", most.as_str())),
        _ => Ok(()),
    }
}

/// What is known of a value before there is a run. The default is nothing.
#[derive(Clone, Copy, Default)]
pub(super) struct Shape<'a> {
    pub types: Types,
    object: Option<&'a Schema>,
    items: Option<&'a Schema>,
}

impl<'a> Shape<'a> {
    pub fn of(types: Types) -> Self {
        Self { types, ..Self::default() }
    }

    pub fn list(items: Option<&'a Schema>) -> Self {
        Self { items, ..Self::of(Types::ARRAY) }
    }

    pub fn item(self) -> Self {
        self.items.map(Schema::shape).unwrap_or_default()
    }

    /// The shape of a field or an item, or why there is none.
    pub fn get(self, key: &str) -> Result<Self, String> {
        if let Some(schema) = self.object.and_then(|object| object.properties.get(key)) {
            Ok(schema.shape())
        } else if self.types.overlap(Types::ARRAY) && key.parse::<usize>().is_ok() {
            Ok(self.item())
        } else if !self.types.overlap(Types::OBJECT) {
            Err(format!("a value of type {} has no '{key}'", self.types))
        } else if self.object.is_some_and(|object| object.rules_out(key)) {
            Err(format!("'{key}' is not among the properties of the schema"))
        } else {
            Ok(Self::default())
        }
    }
}

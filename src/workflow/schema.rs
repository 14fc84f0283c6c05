//! Schemas for inputs and outputs. This is a subset of JSON Schema without alternatives, references
//! or patterns, so validation time depends only on the value.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::OnceLock;

use boomerang_core::{Invalid, truncate_utf8};
use serde::{Deserialize, Serialize};

use crate::json::{Json, Kind, Node, fold_case};
use crate::reader::{Reader, excerpt};

/// Maximum length of the lists `required` and `enum`.
const ENTRIES_MAX: usize = 1_000;
const NUMBER_BYTES_MAX: usize = 40;
/// Maximum length of the path in a validation error.
const ERROR_PATH_BYTES_MAX: usize = 900;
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

/// A bit set of JSON types.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Types(u8);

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
    /// The types allowed as a condition.
    pub const CONDITION: Self = Self::BOOLEAN.or(Self::NULL);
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
            Kind::Number if node.as_f64().is_some_and(|number| number.fract() == 0.0) => {
                Self::INTEGER
            }
            Kind::Number => Self::FRACTION,
            Kind::String => Self::STRING,
            Kind::Array => Self::ARRAY,
            Kind::Object => Self::OBJECT,
        }
    }

    fn read(reader: &Reader<'_>) -> Result<Self, Invalid> {
        if reader.node.kind() != Kind::Array {
            return reader.one_of(&Self::NAMES);
        }
        let all: Vec<_> = reader.each(Self::NAMES.len(), |name| name.one_of(&Self::NAMES))?;
        all.into_iter().reduce(Self::or).ok_or_else(|| reader.invalid("is empty"))
    }
}

impl Default for Types {
    fn default() -> Self {
        Self::ANY
    }
}

impl fmt::Display for Types {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Both names match an integer. Print "number" if fractions are allowed, else "integer".
        let redundant = if self.overlap(Self::FRACTION) { Self::INTEGER } else { Self::NUMBER };
        let names =
            Self::NAMES.iter().filter(|(_, types)| *types != redundant && self.overlap(*types));
        f.write_str(&names.map(|(name, _)| *name).collect::<Vec<_>>().join(" or "))
    }
}

/// Constraints on a value. The default accepts any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Schema {
    types: Types,
    /// Boxed, because even a map with one entry allocates space for eleven values.
    properties: BTreeMap<String, Box<Schema>>,
    /// Caches the names in `properties` after [`fold_case`].
    #[serde(skip)]
    folded: OnceLock<BTreeSet<String>>,
    required: BTreeSet<String>,
    /// `additionalProperties`.
    additional: Option<bool>,
    items: Option<Box<Schema>>,
    /// The `enum` values, each as its [`Node::equality_key`].
    choices: Option<BTreeSet<String>>,
    /// Minimum and maximum of a number (`range`), a string's length in characters (`length`) and an
    /// array's length (`count`).
    range: Bounds,
    length: Bounds,
    count: Bounds,
}

/// The inclusive minimum and maximum.
type Bounds = [Option<Json>; 2];

impl Schema {
    /// The number of schemas within this one.
    pub fn nested(&self) -> usize {
        self.properties.values().chain(&self.items).map(|schema| 1 + schema.nested()).sum()
    }

    pub fn read(reader: &Reader<'_>) -> Result<Self, Invalid> {
        let fields = reader.object(&KEYWORDS)?;
        let count = |reader: &Reader<'_>| reader.number(0..=u64::from(u32::MAX)).map(Json::number);
        let number = |reader: &Reader<'_>| match reader.node.kind() {
            Kind::Number => Ok(reader.clone().at_most(NUMBER_BYTES_MAX)?.node.to_json()),
            _ => Err(reader.invalid("must be a number")),
        };
        Ok(Self {
            types: fields.or_default("type", Types::read)?,
            properties: fields.or_default("properties", |all| {
                all.map(|property| Self::read(property).map(Box::new))
            })?,
            folded: OnceLock::new(),
            required: fields.or_default("required", |all| all.each(ENTRIES_MAX, Reader::string))?,
            additional: fields.read("additionalProperties", Reader::boolean)?,
            items: fields.read("items", Self::read)?.map(Box::new),
            choices: fields.read("enum", |all| {
                all.each(ENTRIES_MAX, |choice| match choice.node.kind() {
                    Kind::Array | Kind::Object => {
                        Err(choice.invalid("cannot be a list or an object"))
                    }
                    _ => Ok(choice.node.equality_key()),
                })
            })?,
            range: [fields.read("minimum", number)?, fields.read("maximum", number)?],
            length: [fields.read("minLength", count)?, fields.read("maxLength", count)?],
            count: [fields.read("minItems", count)?, fields.read("maxItems", count)?],
        })
    }

    /// Validates `value`. The error includes the path of the first invalid part.
    pub fn check(&self, field: &str, value: Node<'_>) -> Result<(), Invalid> {
        self.validate(value).map_err(|mut error| {
            error.inner_path = truncate_utf8(error.inner_path, ERROR_PATH_BYTES_MAX);
            error.in_field(field)
        })
    }

    fn validate(&self, value: Node<'_>) -> Result<(), Invalid> {
        if !self.types.overlap(Types::of(value)) {
            return Err(Invalid::without_field(format!(
                "must be {}, not {}",
                self.types,
                Types::of(value)
            )));
        }
        if self.choices.as_ref().is_some_and(|choices| !choices.contains(&value.equality_key())) {
            return Err(Invalid::without_field("is not one of the allowed enum values"));
        }
        let size = |count: usize| Json::number(count as u64);
        match value.kind() {
            Kind::Null | Kind::Boolean => Ok(()),
            Kind::Number => check_bounds(&self.range, value, ""),
            Kind::String => check_bounds(
                &self.length,
                size(value.unquoted().chars().count()).node(),
                "its length ",
            ),
            Kind::Array => {
                check_bounds(&self.count, size(value.items().count()).node(), "its length ")?;
                let Some(schema) = &self.items else { return Ok(()) };
                value.items().enumerate().try_for_each(|(at, item)| {
                    schema.validate(item).map_err(|error| prepend_key(at, error))
                })
            }
            Kind::Object => {
                let mut keys = BTreeSet::new();
                for (key, value) in value.fields() {
                    match self.properties.get(key.as_ref()) {
                        Some(schema) => schema
                            .validate(value)
                            .map_err(|error| prepend_key(excerpt(&key), error))?,
                        None if self.additional == Some(false) => {
                            return Err(Invalid::verbatim(excerpt(&key), "unknown field"));
                        }
                        // A receiver that ignores case would read a value that was not validated.
                        None if self.has_property_ignoring_case(&key) => {
                            let reason = "differs from a property only by case";
                            return Err(Invalid::verbatim(excerpt(&key), reason));
                        }
                        None => {}
                    }
                    keys.insert(key);
                }
                let missing = self.required.iter().find(|key| !keys.contains(key.as_str()));
                missing.map_or(Ok(()), |key| Err(Invalid::verbatim(excerpt(key), "is missing")))
            }
        }
    }

    fn has_property_ignoring_case(&self, key: &str) -> bool {
        let fold = |key: &str| fold_case(key).collect::<String>();
        let fold_all = || self.properties.keys().map(|name| fold(name)).collect();
        !self.properties.is_empty() && self.folded.get_or_init(fold_all).contains(&fold(key))
    }

    pub fn shape(&self) -> Shape<'_> {
        Shape { types: self.types, object: Some(self), items: self.items.as_deref() }
    }

    /// Whether a reference to `key` is an error, given that `key` is not in `properties`. Unless
    /// `additionalProperties` is set, it is an error if the schema lists other properties and does
    /// not require `key`. This catches typos.
    fn rejects_key(&self, key: &str) -> bool {
        !self.additional.unwrap_or(self.properties.is_empty() || self.required.contains(key))
    }
}

/// Prepends the key or index of a nested value to the path of its error.
fn prepend_key(key: impl fmt::Display, error: Invalid) -> Invalid {
    match error.inner_path.as_str() {
        "" => Invalid::verbatim(key, error.reason),
        path => Invalid::verbatim(format!("{key}.{path}"), error.reason),
    }
}

fn check_bounds(bounds: &Bounds, number: Node<'_>, subject: &str) -> Result<(), Invalid> {
    let compares_as = |ordering, bound: &Json| number.compare(bound.node()) == Some(ordering);
    match bounds {
        [Some(min), _] if compares_as(Ordering::Less, min) => {
            Err(Invalid::without_field(format!("{subject}must be at least {}", min.as_str())))
        }
        [_, Some(max)] if compares_as(Ordering::Greater, max) => {
            Err(Invalid::without_field(format!("{subject}must be at most {}", max.as_str())))
        }
        _ => Ok(()),
    }
}

/// What is known about a value at compile time. The default means that nothing is known.
#[derive(Clone, Copy, Default)]
pub(crate) struct Shape<'a> {
    pub types: Types,
    /// The value's own schema, for looking up its properties.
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

    /// Returns the shape of a field or array item, or an error if it cannot exist.
    pub fn get(self, key: &str) -> Result<Self, String> {
        if let Some(schema) = self.object.and_then(|object| object.properties.get(key)) {
            Ok(schema.shape())
        } else if self.types.overlap(Types::ARRAY) && key.parse::<usize>().is_ok() {
            Ok(self.item())
        } else if !self.types.overlap(Types::OBJECT) {
            Err(format!("a value of type {} has no '{key}'", self.types))
        } else if self.object.is_some_and(|object| object.rejects_key(key)) {
            Err(format!("'{key}' is not among the properties of the schema"))
        } else {
            Ok(Self::default())
        }
    }
}

//! Derives the fields of a REST type from its protobuf message, the conventions and its options.
//!
//! A field is *inherited* from the protobuf message that the type represents, or *declared* in the
//! type's own message in `proto/rest`. If it is both, the declaration sets its name and type.

use prost_reflect::{FieldDescriptor, Kind as ProtoKind, MessageDescriptor};

use super::declarations::{Api, Location, Options, RestType};
use super::docs;

const STATUS_FIELDS: [&str; 3] = ["status", "error_message", "detail"];
const SHORTENED_IDS: [&str; 5] = ["client_id", "node_id", "task_id", "job_id", "run_id"];
const TIMESTAMP_WORDS: [&str; 7] = ["at", "due", "since", "from", "until", "after", "before"];

/// The type of a field's value, or of its elements.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    Bool,
    /// Has the name of the Rust type.
    Number(&'static str),
    Text,
    Timestamp,
    Duration,
    Json,
    Enum(String),
    Object(String),
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Shape {
    Single,
    List,
    Map,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Presence {
    /// A request must have the field.
    Required,
    /// A request without the field gets the default of its Rust type.
    Defaulted,
    /// The Rust type is an `Option`.
    Optional,
}

/// A field of a protobuf message.
#[derive(Clone)]
pub struct Source {
    /// The inlined fields that lead to this one, outermost first.
    pub parents: Vec<FieldDescriptor>,
    pub field: FieldDescriptor,
}

pub struct Field {
    pub name: String,
    pub doc: String,
    pub kind: Kind,
    pub shape: Shape,
    pub presence: Presence,
    /// A response omits the empty value, although the Rust type is not an `Option`.
    pub omit_empty: bool,
    pub nonzero: bool,
    pub options: Options,
    /// `None` if the field is not converted with the rest of its type.
    pub source: Option<Source>,
}

impl Api {
    /// Returns the fields of the type, in the order of its JSON.
    pub fn fields(&self, owner: &RestType) -> Vec<Field> {
        if owner.options.has("hand_written") {
            return Vec::new();
        }
        let mut declared: Vec<_> = owner.declaration.fields().collect();
        let mut fields = Vec::new();
        for source in inherited_fields(owner) {
            let is_source = |declaration: &FieldDescriptor| {
                let options = Options::new(declaration.options(), "rest.field");
                represents(declaration.name(), &options, &source.field, owner.is_request())
            };
            let declaration = declared.iter().position(is_source).map(|at| declared.remove(at));
            fields.push(self.field(owner, declaration, Some(source)));
        }
        for declaration in declared {
            let field = self.field(owner, Some(declaration), None);
            let lacks_source = field.options.has("from") && owner.source().is_some();
            assert!(!lacks_source, "{}.{}: `from` names no field", owner.name(), field.name);
            fields.push(field);
        }
        for option in ["required", "omit_empty", "nonzero", "first", "secret"] {
            check_names(owner, option, fields.iter().map(|field| &*field.name).collect());
        }
        let first = owner.options.list("first");
        let rank = |field: &Field| first.iter().position(|name| *name == field.name);
        fields.sort_by_key(|field| rank(field).unwrap_or(first.len()));
        docs::translate_names(&self.pool, &mut fields);
        if let Some(included) = owner.options.text("include") {
            let included = self.fields(self.type_named(&included));
            fields.extend(included.into_iter().map(|field| Field { source: None, ..field }));
        }
        fields
    }

    /// At least one of `declaration` and `source` is set.
    fn field(
        &self,
        owner: &RestType,
        declaration: Option<FieldDescriptor>,
        source: Option<Source>,
    ) -> Field {
        let is_request = owner.is_request();
        let inherited = source.as_ref().map(|source| &source.field);
        let definition =
            declaration.as_ref().or(inherited).expect("the field is defined somewhere");
        let name = match &declaration {
            Some(declaration) => declaration.name().to_owned(),
            None => conventional_name(definition, is_request),
        };
        let values = wrapped_values(definition);
        let typed = values.as_ref().unwrap_or(definition);
        let kind = self.kind(typed, declaration.is_some(), is_request);
        let shape = match (typed.is_map(), typed.is_list()) {
            (true, _) => Shape::Map,
            (_, true) => Shape::List,
            _ => Shape::Single,
        };
        let is_required = owner.options.list_has("required", &name);
        let omit_empty = owner.options.list_has("omit_empty", &name);
        let is_enum = matches!(definition.kind(), ProtoKind::Enum(_));
        let is_optional = match &kind {
            _ if declaration.is_some() => definition.field_descriptor_proto().proto3_optional(),
            _ if definition.supports_presence() => true,
            _ if shape != Shape::Single => false,
            Kind::Bool => false,
            Kind::Text => is_request || definition.name().ends_with("_token"),
            Kind::Number(_) | Kind::Enum(_) => is_request || omit_empty,
            _ => true,
        };
        let presence = match is_optional {
            _ if is_required || owner.location == Location::Path => Presence::Required,
            true => Presence::Optional,
            false => Presence::Defaulted,
        };
        let is_inherited_text =
            declaration.is_none() && kind == Kind::Text && shape == Shape::Single && !is_enum;
        Field {
            doc: docs::field_doc(self, &name, &kind, declaration.as_ref(), inherited),
            omit_empty: presence == Presence::Defaulted && (omit_empty || is_inherited_text),
            nonzero: owner.options.list_has("nonzero", &name),
            options: Options::new(definition.options(), "rest.field"),
            name,
            kind,
            shape,
            presence,
            source,
        }
    }

    fn kind(&self, field: &FieldDescriptor, is_declared: bool, is_request: bool) -> Kind {
        let time = field.name().strip_suffix("_ms").filter(|_| !is_declared);
        match field.kind() {
            ProtoKind::Uint64 if time.is_some_and(is_timestamp) => Kind::Timestamp,
            ProtoKind::Uint64 if time.is_some() => Kind::Duration,
            ProtoKind::Bool => Kind::Bool,
            ProtoKind::String => Kind::Text,
            ProtoKind::Message(_) if field.is_map() => Kind::Text,
            ProtoKind::Enum(values) => {
                let rest_type = self.types.iter().find(|it| it.values.as_ref() == Some(&values));
                rest_type.map_or(Kind::Text, |rest_type| Kind::Enum(rest_type.name().to_owned()))
            }
            ProtoKind::Message(message) if !is_declared => {
                Kind::Object(self.type_for(&message, is_request).name().to_owned())
            }
            ProtoKind::Message(message) => match message.name() {
                "Timestamp" => Kind::Timestamp,
                "Duration" => Kind::Duration,
                "Json" => Kind::Json,
                name if self.type_named(name).values.is_some() => Kind::Enum(name.to_owned()),
                name => Kind::Object(name.to_owned()),
            },
            _ => Kind::Number(number_type(field).unwrap_or_else(|| {
                panic!("{} has no REST form; skip it or declare it", field.full_name())
            })),
        }
    }
}

pub fn number_type(field: &FieldDescriptor) -> Option<&'static str> {
    match field.kind() {
        ProtoKind::Uint32 => Some("u32"),
        ProtoKind::Uint64 => Some("u64"),
        ProtoKind::Int32 => Some("i32"),
        ProtoKind::Int64 | ProtoKind::Sint64 => Some("i64"),
        ProtoKind::Double => Some("f64"),
        _ => None,
    }
}

/// Whether a field named `{name}_ms` is a point in time, such as `created`, and not a duration.
fn is_timestamp(name: &str) -> bool {
    let last_word = name.rsplit('_').next().unwrap_or(name);
    last_word.ends_with("ed") || TIMESTAMP_WORDS.contains(&last_word)
}

fn conventional_name(field: &FieldDescriptor, is_request: bool) -> String {
    let name = match field.name() {
        "next_token" if is_request => "cursor",
        "next_token" => "next",
        "previous_token" => "previous",
        name if SHORTENED_IDS.contains(&name) => name.trim_end_matches("_id"),
        name => name.trim_end_matches("_ms"),
    };
    name.to_owned()
}

/// Whether the declared field with this name and these options stands for the protobuf field.
pub fn represents(
    name: &str,
    options: &Options,
    field: &FieldDescriptor,
    is_request: bool,
) -> bool {
    match options.text("from") {
        Some(from) => from == field.name(),
        None => name == field.name() || name == conventional_name(field, is_request),
    }
}

/// The `values` of a message that only wraps them, so that absent differs from empty.
pub fn wrapped_values(field: &FieldDescriptor) -> Option<FieldDescriptor> {
    let wrapper = field.kind().as_message().filter(|message| message.fields().len() == 1)?.clone();
    wrapper.get_field_by_name("values")
}

/// The fields of the type's protobuf message that it does not skip.
fn inherited_fields(owner: &RestType) -> Vec<Source> {
    let Some(message) = owner.source() else { return Vec::new() };
    let mut sources = expand_inlined(owner, message, &[]);
    for option in ["skip", "only"] {
        check_names(owner, option, sources.iter().map(|source| source.field.name()).collect());
    }
    sources.retain(|Source { field, .. }| match owner.options.has("only") {
        true => owner.options.list_has("only", field.name()),
        false => !owner.options.list_has("skip", field.name()),
    });
    sources
}

fn expand_inlined(
    owner: &RestType,
    message: &MessageDescriptor,
    parents: &[FieldDescriptor],
) -> Vec<Source> {
    let fields = message.fields().filter(|field| !STATUS_FIELDS.contains(&field.name()));
    let sources = fields.flat_map(|field| match field.kind() {
        ProtoKind::Message(nested) if owner.options.list_has("inline", field.name()) => {
            expand_inlined(owner, &nested, &[parents, &[field]].concat())
        }
        _ => vec![Source { parents: parents.to_vec(), field }],
    });
    sources.collect()
}

fn check_names(owner: &RestType, option: &str, known: Vec<&str>) {
    for name in owner.options.list(option) {
        assert!(known.contains(&&*name), "{}: `{option}` names no field: {name}", owner.name());
    }
}

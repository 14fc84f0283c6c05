//! Turns the comments of `proto/` into doc comments, which become the descriptions in the OpenAPI
//! document.

use heck::ToSnakeCase;
use prost_reflect::{DescriptorPool, EnumValueDescriptor, FieldDescriptor, Kind as ProtoKind};

use super::declarations::{Api, RestType, variant_name};
use super::fields::{Field, Kind};

const COLUMNS_MAX: usize = 100;

/// Replaces the comments of inherited page tokens.
const CURSOR_DOCS: [(&str, &str); 3] = [
    ("cursor", "`next` from the previous page; use the same filter."),
    (
        "next",
        "`cursor` for the next page; absent on the last page. A page may be short or empty without \
         being the last.",
    ),
    (
        "previous",
        "`cursor` for the previous page; absent on the first page. The previous page may be empty.",
    ),
];

/// Further paragraphs of a comment in `client.proto` apply only to the protobuf API.
fn first_paragraph(comment: &str) -> &str {
    comment.split("\n\n").next().unwrap_or(comment)
}

pub fn type_doc(api: &Api, rest_type: &RestType) -> String {
    let own = api.comment(rest_type.declaration.parent_file(), rest_type.declaration.path());
    let inherited = match (rest_type.source(), &rest_type.values) {
        (Some(message), _) => api.comment(message.parent_file(), message.path()),
        (_, Some(values)) => api.comment(values.parent_file(), values.path()),
        _ => None,
    };
    translate(&api.pool, own.or(inherited.map(first_paragraph)).unwrap_or_default(), &[])
}

/// Lists the values that have a comment, because OpenAPI has no descriptions for enum values.
pub fn enum_doc(api: &Api, rest_type: &RestType, values: &[EnumValueDescriptor]) -> String {
    let mut doc = type_doc(api, rest_type) + "\n";
    for value in values {
        if let Some(comment) = api.comment(value.parent_file(), value.path()) {
            let name = variant_name(value).to_snake_case();
            doc +=
                &format!("\n- `{name}`: {}", translate(&api.pool, first_paragraph(comment), &[]));
        }
    }
    doc
}

pub fn field_doc(
    api: &Api,
    name: &str,
    kind: &Kind,
    declaration: Option<&FieldDescriptor>,
    inherited: Option<&FieldDescriptor>,
) -> String {
    let comment = |field: &FieldDescriptor| api.comment(field.parent_file(), field.path());
    if let Some(own) = declaration.and_then(comment) {
        return own.to_owned();
    }
    let Some(inherited) = inherited else { return String::new() };
    let cursor_doc = CURSOR_DOCS.iter().find(|(cursor, _)| *cursor == name);
    if let Some((_, doc)) = cursor_doc.filter(|_| inherited.name().ends_with("_token")) {
        return (*doc).to_owned();
    }
    let doc = comment(inherited).map_or("", first_paragraph);
    let (Kind::Text, ProtoKind::Enum(values)) = (kind, inherited.kind()) else {
        return doc.to_owned();
    };
    let names = values.values().map(|value| format!("`{}`", value.name().to_lowercase()));
    let names = names.filter(|name| !name.contains("unknown") && !name.contains("unspecified"));
    format!("{doc} One of {}.", names.collect::<Vec<_>>().join(", "))
}

/// Replaces the protobuf names in the comments of `fields` with REST names.
pub fn translate_names(pool: &DescriptorPool, fields: &mut [Field]) {
    let docs: Vec<_> = fields.iter().map(|field| translate(pool, &field.doc, fields)).collect();
    for (field, doc) in fields.iter_mut().zip(docs) {
        field.doc = doc;
    }
}

fn translate(pool: &DescriptorPool, text: &str, fields: &[Field]) -> String {
    let rest_name = |name: &str| {
        let is_source = |field: &&Field| {
            field.name == name || field.source.as_ref().is_some_and(|it| it.field.name() == name)
        };
        if let Some(field) = fields.iter().find(is_source) {
            return field.name.clone();
        }
        match pool.all_enums().find_map(|values| values.get_value_by_name(name)) {
            Some(value) => variant_name(&value).to_snake_case(),
            None => name.trim_end_matches("_ms").to_owned(),
        }
    };
    // The odd parts are those in backticks.
    let parts = text.split('`').enumerate();
    let parts = parts.map(|(at, part)| if at % 2 == 1 { rest_name(part) } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`")
}

/// Formats a doc comment for code that is indented by `indent` columns. Keeps paragraphs and list
/// items, and wraps everything else again.
pub fn doc_comment(text: &str, indent: usize) -> String {
    let blocks = text.trim().replace("\n\n", "\0\0").replace("\n- ", "\0- ");
    let mut comment = String::new();
    for block in blocks.split_terminator('\0') {
        let mut line = "///".to_owned();
        for word in block.split_whitespace() {
            if indent + line.len() + 1 + word.len() > COLUMNS_MAX {
                comment += &(line + "\n");
                line = if block.starts_with("- ") { "///  " } else { "///" }.to_owned();
            }
            line += &format!(" {word}");
        }
        comment += &(line + "\n");
    }
    comment
}

//! Writes the structs and enums of `boomerang-model`.

use heck::ToSnakeCase;
use prost_reflect::EnumDescriptor;

use super::declarations::{Api, Location, Options, RestType, prost_path, variant_name};
use super::docs::{doc_comment, enum_doc, type_doc};
use super::fields::{Field, Kind, Presence, Shape};
use super::{FEATURES, conversions};

pub fn root_module() -> String {
    let modules = FEATURES.map(|feature| format!("mod {feature};\n")).concat();
    let exports = FEATURES.map(|feature| format!("pub use {feature}::*;\n")).concat();
    format!(
        "#![allow(unused_imports, clippy::all)]\n\n{modules}pub(crate) mod renames;\n\n{exports}"
    )
}

pub fn feature_module(api: &Api, feature: &str) -> String {
    let mut code = "use std::collections::BTreeMap;\n\n\
        use boomerang_core::Invalid;\nuse boomerang_wire::proto;\n\
        use serde::{Deserialize, Serialize};\nuse serde_json::value::RawValue;\n\n\
        use crate::json::{is_false, keep_null, object, optional_object};\nuse crate::*;\n\
        use crate::{IntoParams, ToSchema};\n\n"
        .to_owned();
    let file = api.file(feature);
    for rest_type in api.types.iter().filter(|it| it.declaration.parent_file() == file) {
        code += &match &rest_type.values {
            _ if rest_type.options.has("hand_written") => continue,
            Some(values) => enumeration(api, rest_type, values),
            None => structure(api, rest_type),
        };
    }
    code
}

fn enumeration(api: &Api, rest_type: &RestType, source: &EnumDescriptor) -> String {
    let name = rest_type.name();
    let proto = prost_path(source.full_name());
    let options = &rest_type.options;
    let values: Vec<_> =
        source.values().filter(|value| !options.list_has("skip", value.name())).collect();
    let default = options.text("unknown").unwrap_or_else(|| values[0].name().to_owned());
    let doc = doc_comment(&enum_doc(api, rest_type, &values), 0);
    let mut variants = String::new();
    let mut from_numbers = String::new();
    let mut numbers = String::new();
    for value in &values {
        let variant = variant_name(value);
        let attribute = if value.name() == default { "#[default]" } else { "" };
        variants += &format!("{attribute} {variant},\n");
        from_numbers += &format!("{} => Some(Self::{variant}),", value.number());
        numbers += &format!("Self::{variant} => {},", value.number());
    }
    format!(
        "{doc}#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
        #[serde(rename_all = \"snake_case\")]
        pub enum {name} {{ {variants} }}

        impl {name} {{
            /// Converts a number of [`{proto}`].
            pub fn from_number(number: i32) -> Option<Self> {{
                match number {{ {from_numbers} _ => None }}
            }}

            /// Converts to a number of [`{proto}`].
            pub fn number(self) -> i32 {{ match self {{ {numbers} }} }}
        }}

        impl From<{proto}> for {name} {{
            fn from(value: {proto}) -> Self {{ Self::from_number(value.into()).unwrap_or_default() }}
        }}\n\n"
    )
}

fn structure(api: &Api, owner: &RestType) -> String {
    let name = owner.name();
    let fields = api.fields(owner);
    let is_parameter = owner.location != Location::Body;
    // A filter can be part of a request body too.
    let has_schema = !is_parameter || owner.request.is_some();
    let derives = [
        (owner.response.is_some(), ", Serialize"),
        (owner.is_request(), ", Deserialize"),
        (is_parameter, ", IntoParams"),
        (has_schema, ", ToSchema"),
    ];
    let derives: String =
        derives.iter().filter(|(applies, _)| *applies).map(|(_, name)| *name).collect();
    let mut code = doc_comment(&type_doc(api, owner), 0);
    let has_secrets = owner.options.has("secret");
    let debug = if has_secrets { "" } else { "Debug, " };
    code += &format!("#[derive({debug}Clone, Default{derives})]\n");
    if owner.is_request() && owner.location != Location::Path && !is_flattened(api, owner) {
        code += "#[serde(deny_unknown_fields)]\n";
    }
    if is_parameter {
        code += &format!("#[into_params(parameter_in = {:?})]\n", owner.location);
    }
    if let Some(example) = owner.options.text("example") {
        code += &format!("#[schema(example = json!({example}))]\n");
    }
    code += &format!("pub struct {name} {{\n");
    for field in &fields {
        code += &doc_comment(&field.doc, 4);
        code += &attribute("serde", &serde_options(api, owner, field));
        for (applies, name) in [(is_parameter, "param"), (has_schema, "schema")] {
            if applies {
                code += &attribute(name, &schema_options(owner, field));
            }
        }
        code += &format!("pub {}: {},\n", field.name, rust_type(field));
    }
    code += "}\n\n";
    if has_secrets {
        code += &redacting_debug(owner, &fields);
    }
    if let Some(message) = &owner.response {
        code += &conversions::from_message(owner, message, &fields);
    }
    if let Some(superset) = owner.options.text("subset_of") {
        let values: String = fields.iter().map(|it| format!("{0}: value.{0},", it.name)).collect();
        code += &format!(
            "impl From<{name}> for {superset} {{
                fn from(value: {name}) -> Self {{ Self {{ {values} ..Self::default() }} }}
            }}\n\n"
        );
    }
    let methods = methods(api, owner, &fields);
    if !methods.is_empty() {
        code += &format!("impl {name} {{ {methods} }}\n\n");
    }
    if owner.location == Location::Query {
        let names: Vec<_> = fields.iter().map(|field| &field.name).collect();
        code +=
            &format!("impl QueryParams for {name} {{ const NAMES: &[&str] = &{names:?}; }}\n\n");
    }
    code
}

/// Implements `Debug` without the type's `secret` fields.
fn redacting_debug(owner: &RestType, fields: &[Field]) -> String {
    let name = owner.name();
    let shown = fields.iter().filter(|field| !owner.options.list_has("secret", &field.name));
    let shown: String = shown.map(|it| format!(".field({0:?}, &self.{0})", it.name)).collect();
    format!(
        "impl std::fmt::Debug for {name} {{
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {{
                f.debug_struct({name:?}){shown}.finish_non_exhaustive()
            }}
        }}\n\n"
    )
}

/// Whether another type has this one as a `flatten` field. Its schema must then allow unknown
/// properties, or the OpenAPI document would forbid the fields of that other type.
fn is_flattened(api: &Api, rest_type: &RestType) -> bool {
    api.types.iter().flat_map(|other| other.declaration.fields()).any(|field| {
        field.kind().as_message() == Some(&rest_type.declaration)
            && Options::new(field.options(), "rest.field").has("flatten")
    })
}

fn methods(api: &Api, owner: &RestType, fields: &[Field]) -> String {
    let mut code = String::new();
    if let Some(message) = owner.request.as_ref().filter(|_| !owner.options.has("subset_of")) {
        code += &conversions::into_message(api, owner, message, fields);
    }
    if let Some(included) = owner.options.text("include") {
        let values = api.fields(api.type_named(&included)).into_iter();
        let values: String = values
            .map(|Field { name, .. }| format!("{name}: std::mem::take(&mut self.{name}),"))
            .collect();
        let method = format!("take_{}", included.to_snake_case());
        code += &format!(
            "pub fn {method}(&mut self) -> {included} {{ {included} {{ {values} }} }}\n\n"
        );
    }
    if owner.name().ends_with("Filter") {
        let is_text =
            |field: &&Field| rust_type(field) == "Option<String>" && field.source.is_some();
        let texts = fields.iter().filter(is_text).map(|field| &field.name);
        let texts: String = texts.map(|name| format!("({name:?}, &self.{name}),")).collect();
        code += &format!(
            "/// Rejects empty strings, which would match everything.
            pub fn check_not_empty(&self) -> Result<(), Invalid> {{
                convert::check_not_empty(&[{texts}])
            }}"
        );
    }
    code
}

pub fn rust_type(field: &Field) -> String {
    let element = match &field.kind {
        Kind::Bool => "bool",
        Kind::Number(name) => name,
        Kind::Text => "String",
        Kind::Timestamp => "Instant",
        Kind::Duration => "Span",
        Kind::Json => "Box<RawValue>",
        Kind::Enum(name) | Kind::Object(name) => name,
    };
    let value = match field.shape {
        Shape::Single => element.to_owned(),
        Shape::List => format!("Vec<{element}>"),
        Shape::Map => format!("BTreeMap<String, {element}>"),
    };
    if field.presence == Presence::Optional { format!("Option<{value}>") } else { value }
}

fn attribute(name: &str, options: &[String]) -> String {
    if options.is_empty() { String::new() } else { format!("#[{name}({})]\n", options.join(", ")) }
}

fn serde_options(api: &Api, owner: &RestType, field: &Field) -> Vec<String> {
    let is_optional = field.presence == Presence::Optional;
    let mut options = Vec::new();
    if field.options.has("flatten") {
        options.push("flatten".to_owned());
    }
    if owner.is_request() {
        let deserializer = match &field.kind {
            Kind::Json => Some("keep_null"),
            Kind::Object(name) if api.type_named(name).options.has("custom_deserialize") => None,
            Kind::Object(_) if is_optional => Some("optional_object"),
            Kind::Object(_) if field.shape == Shape::Single => Some("object"),
            _ => None,
        };
        if field.presence == Presence::Defaulted || (is_optional && deserializer.is_some()) {
            options.push("default".to_owned());
        }
        options.extend(deserializer.map(|function| format!("deserialize_with = {function:?}")));
    }
    if owner.response.is_some() && (is_optional || field.omit_empty) {
        let is_empty = match rust_type(field).split('<').next() {
            _ if is_optional => "Option::is_none".to_owned(),
            Some("bool") => "is_false".to_owned(),
            container => format!("{}::is_empty", container.unwrap_or_default()),
        };
        options.push(format!("skip_serializing_if = {is_empty:?}"));
    }
    options
}

fn schema_options(owner: &RestType, field: &Field) -> Vec<String> {
    let (min, max) = match &*field.name {
        "limit" => (Some(1), Some(1_000)),
        _ => (field.options.number("min"), field.options.number("max")),
    };
    let (min_name, max_name) = match field.kind {
        _ if field.shape == Shape::List => ("min_items", "max_items"),
        Kind::Text => ("min_length", "max_length"),
        _ => ("minimum", "maximum"),
    };
    let example = field.options.text("example").map(|example| match field.kind {
        Kind::Text => format!("example = {example:?}"),
        _ => format!("example = {example}"),
    });
    let is_request = owner.is_request();
    let flags = [
        (field.kind == Kind::Json, "value_type = Option<Value>"),
        (field.options.has("inline_schema"), "inline"),
        (is_request && field.name.ends_with("_base64"), "content_encoding = \"base64\""),
        // The default format, `int32`, would misstate the range that the server accepts.
        (is_request && field.kind == Kind::Number("u32") && max.is_none(), "format = \"uint32\""),
    ];
    let values = [
        min.map(|min| format!("{min_name} = {min}")),
        max.map(|max| format!("{max_name} = {max}")),
        field.options.text("pattern").map(|pattern| format!("pattern = {pattern:?}")),
        example,
    ];
    let flags = flags.iter().filter(|(applies, _)| *applies).map(|&(_, flag)| flag.to_owned());
    flags.chain(values.into_iter().flatten()).collect()
}

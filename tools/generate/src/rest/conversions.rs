//! Writes the conversions between REST types and protobuf messages.

use prost_reflect::{FieldDescriptor, Kind as ProtoKind, MessageDescriptor};

use super::declarations::{Api, RestType, prost_path};
use super::fields::{Field, Kind, Presence, Shape, Source, number_type, wrapped_values};

/// Writes `From<Message>`, or `copy_from` for a type with a custom conversion.
pub fn from_message(owner: &RestType, message: &MessageDescriptor, fields: &[Field]) -> String {
    let name = owner.name();
    let message = prost_path(message.full_name());
    let mut nested_messages = Vec::new();
    let mut values = String::new();
    for field in fields {
        let Some(source) = &field.source else {
            values += &format!("{}: Default::default(),", field.name);
            continue;
        };
        let mut holder = "message";
        for parent in source.parents.iter().map(FieldDescriptor::name) {
            let binding = format!("let {parent} = {holder}.{parent}.unwrap_or_default();");
            if !nested_messages.contains(&binding) {
                nested_messages.push(binding);
            }
            holder = parent;
        }
        let value = format!("{holder}.{}", source.field.name());
        values += &format!("{}: {},", field.name, rest_value(field, &source.field, &value));
    }
    let function = format!(
        "(message: {message}) -> Self {{ {} Self {{ {values} }} }}",
        nested_messages.concat()
    );
    match owner.options.has("custom_conversion") {
        true => format!("impl {name} {{ pub(crate) fn copy_from{function} }}\n\n"),
        false => format!("impl From<{message}> for {name} {{ fn from{function} }}\n\n"),
    }
}

/// An expression that converts `value`, the protobuf field `source`, to the type of `field`.
fn rest_value(field: &Field, source: &FieldDescriptor, value: &str) -> String {
    if let Some(function) = field.options.text("with") {
        return format!("convert::{function}({value})");
    }
    let is_optional = field.presence == Presence::Optional;
    if let (Kind::Text, ProtoKind::Enum(values)) = (&field.kind, source.kind()) {
        let values = prost_path(values.full_name());
        let name = format!("{values}::try_from({value}).unwrap_or_default().as_str_name()");
        return match field.omit_empty {
            true => format!("if {value} == 0 {{ \"\" }} else {{ {name} }}.to_lowercase()"),
            false => format!("{name}.to_lowercase()"),
        };
    }
    let function = match &field.kind {
        Kind::Timestamp => Some("Instant".to_owned()),
        Kind::Duration => Some("Span".to_owned()),
        Kind::Object(name) => Some(format!("{name}::from")),
        _ => None,
    };
    match (&field.kind, function) {
        _ if field.shape == Shape::Map => format!("{value}.into_iter().collect()"),
        (_, Some(function)) if field.shape == Shape::List => {
            format!("{value}.into_iter().map({function}).collect()")
        }
        (_, Some(function)) => match (source.supports_presence(), is_optional) {
            (true, true) => format!("{value}.map({function})"),
            (true, false) => format!("{function}({value}.unwrap_or_default())"),
            (false, true) => format!("{function}::unless_zero({value})"),
            (false, false) => format!("{function}({value})"),
        },
        (Kind::Json, _) => format!("convert::parse_json({value})"),
        (Kind::Enum(name), _) if source.supports_presence() => {
            format!("{value}.and_then({name}::from_number)")
        }
        (Kind::Enum(name), _) if is_optional => format!("{name}::from_number({value})"),
        (Kind::Enum(name), _) => format!("{name}::from_number({value}).unwrap_or_default()"),
        _ if !is_optional || source.supports_presence() => value.to_owned(),
        (Kind::Text, _) => format!("convert::non_empty({value})"),
        _ => format!("({value} > 0).then_some({value})"),
    }
}

/// Writes `into_message`, or `copy_to_message` for a type with a custom conversion.
pub fn into_message(
    api: &Api,
    owner: &RestType,
    message: &MessageDescriptor,
    fields: &[Field],
) -> String {
    let sourced = fields.iter().filter_map(|field| Some((field, field.source.as_ref()?)));
    let mut value = message_literal(api, message, &sourced.collect::<Vec<_>>(), 0);
    let mut result = prost_path(message.full_name());
    if fields.iter().any(|field| field.source.is_some() && field_can_fail(api, field)) {
        value = format!("Ok({value})");
        result = format!("Result<{result}, Invalid>");
    }
    let function = match owner.options.has("custom_conversion") {
        true => "pub(crate) fn copy_to_message",
        false => "pub fn into_message",
    };
    format!("{function}(self) -> {result} {{ {value} }}\n\n")
}

/// `fields` are those inside `message`, which is nested in `depth` other messages.
fn message_literal(
    api: &Api,
    message: &MessageDescriptor,
    fields: &[(&Field, &Source)],
    depth: usize,
) -> String {
    let mut values = Vec::new();
    for target in message.fields() {
        let is_inside = |(_, source): &(&Field, &Source)| {
            *source.parents.get(depth).unwrap_or(&source.field) == target
        };
        let inside: Vec<_> = fields.iter().copied().filter(is_inside).collect();
        let value = match (inside.first(), target.kind()) {
            (None, _) => continue,
            (Some((_, source)), ProtoKind::Message(nested)) if source.parents.len() > depth => {
                format!("Some({})", message_literal(api, &nested, &inside, depth + 1))
            }
            (Some((field, _)), _) => {
                proto_value(api, field, &target, &format!("self.{}", field.name))
            }
        };
        values.push(format!("{}: {value}", target.name()));
    }
    if values.len() < message.fields().len() {
        values.push("..Default::default()".to_owned());
    }
    format!("{} {{ {} }}", prost_path(message.full_name()), values.join(", "))
}

/// Whether the type's `into_message` returns a `Result`.
pub fn can_fail(api: &Api, rest_type: &RestType) -> bool {
    rest_type.options.has("custom_conversion")
        || rest_type.options.has("hand_written")
        || api.fields(rest_type).iter().any(|field| field_can_fail(api, field))
}

fn field_can_fail(api: &Api, field: &Field) -> bool {
    match &field.kind {
        _ if field.options.has("try_with") || field.name == "limit" => true,
        Kind::Object(name) => !field.options.has("with") && can_fail(api, api.type_named(name)),
        _ => false,
    }
}

/// An expression that converts `value`, which is `field`, to the protobuf field `target`.
pub fn proto_value(api: &Api, field: &Field, target: &FieldDescriptor, value: &str) -> String {
    if let Some(function) = field.options.text("try_with") {
        return format!("convert::{function}({:?}, {value})?", field.name);
    }
    if let Some(function) = field.options.text("with") {
        return format!("convert::{function}({value})");
    }
    if field.name == "limit" {
        return format!("convert::page_limit({value})?");
    }
    let is_optional = field.presence == Presence::Optional;
    let can_fail = field_can_fail(api, field);
    // Converts one value, for which it has the placeholder `$`.
    let mut element = match &field.kind {
        Kind::Json => return format!("convert::json_text({value})"),
        _ if field.shape == Shape::Map => "$.into_iter().collect()",
        Kind::Timestamp | Kind::Duration => "$.0",
        Kind::Enum(_) => "$.number()",
        Kind::Object(_) => "$.into_message()",
        Kind::Number(number) if number_type(target) != Some(number) => "$.into()",
        Kind::Text if target.kind() == ProtoKind::Bytes => "$.into()",
        _ => "$",
    }
    .to_owned();
    if field.nonzero {
        element += ".max(1)";
    }
    if let (Some(_), ProtoKind::Message(wrapper)) = (wrapped_values(target), target.kind()) {
        element = format!("{} {{ values: {element} }}", prost_path(wrapper.full_name()));
    }
    let map = match &*element {
        "$" => String::new(),
        _ => format!(".map(|value| {})", element.replace('$', "value")),
    };
    if is_optional {
        let check = if can_fail { ".transpose()?" } else { "" };
        let default = if target.supports_presence() { "" } else { ".unwrap_or_default()" };
        return format!("{value}{map}{check}{default}");
    }
    if field.shape == Shape::List && !map.is_empty() {
        let collect = if can_fail { "collect::<Result<_, _>>()?" } else { "collect()" };
        return format!("{value}.into_iter(){map}.{collect}");
    }
    let converted = element.replace('$', value) + if can_fail { "?" } else { "" };
    if target.supports_presence() { format!("Some({converted})") } else { converted }
}

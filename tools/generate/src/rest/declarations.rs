//! Reads the declarations of REST types, their options and their comments from the descriptors.

use std::collections::HashMap;

use heck::{ToSnakeCase, ToUpperCamelCase};
use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumDescriptor, EnumValueDescriptor, FileDescriptor,
    MessageDescriptor, ReflectMessage, Value,
};

use super::FEATURES;

/// The value of one extension of `proto/rest/options.proto`.
#[derive(Clone)]
pub struct Options(DynamicMessage);

impl Options {
    pub fn new(options: DynamicMessage, extension: &str) -> Self {
        let extension = options.descriptor().parent_pool().get_extension_by_name(extension);
        let value = options.get_extension(&extension.expect("options.proto has the extension"));
        Self(value.as_message().expect("each extension is a message").clone())
    }

    /// Returns `None` if the option is not set.
    fn get(&self, name: &str) -> Option<Value> {
        let value = self.0.get_field_by_name(name).unwrap_or_else(|| panic!("no option {name}"));
        self.0.has_field_by_name(name).then(|| value.into_owned())
    }

    pub fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.as_u64()
    }

    pub fn text(&self, name: &str) -> Option<String> {
        self.get(name)?.as_str().map(str::to_owned)
    }

    pub fn list(&self, name: &str) -> Vec<String> {
        let Some(Value::List(items)) = self.get(name) else { return Vec::new() };
        items.iter().filter_map(Value::as_str).map(str::to_owned).collect()
    }

    pub fn list_has(&self, name: &str, item: &str) -> bool {
        self.list(name).iter().any(|listed| listed == item)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Location {
    Body,
    Query,
    Path,
}

/// A message of `proto/rest`.
pub struct RestType {
    pub declaration: MessageDescriptor,
    pub options: Options,
    pub location: Location,
    pub request: Option<MessageDescriptor>,
    pub response: Option<MessageDescriptor>,
    pub values: Option<EnumDescriptor>,
}

impl RestType {
    fn new(declaration: MessageDescriptor) -> Self {
        let options = Options::new(declaration.options(), "rest.type");
        let pool = declaration.parent_pool();
        let full_name = |option| options.text(option).map(|name| format!("boomerang.{name}"));
        let message = |name: String| {
            pool.get_message_by_name(&name).unwrap_or_else(|| panic!("no message {name}"))
        };
        let enumeration =
            |name: String| pool.get_enum_by_name(&name).unwrap_or_else(|| panic!("no enum {name}"));
        Self {
            location: match options.get("in").and_then(|location| location.as_enum_number()) {
                None => Location::Body,
                Some(1) => Location::Query,
                Some(_) => Location::Path,
            },
            request: full_name("request").map(message),
            response: full_name("response").map(message),
            values: full_name("values").map(enumeration),
            options,
            declaration,
        }
    }

    pub fn name(&self) -> &str {
        self.declaration.name()
    }

    /// The protobuf message from which the type gets its fields.
    pub fn source(&self) -> Option<&MessageDescriptor> {
        self.request.as_ref().or(self.response.as_ref())
    }

    /// Whether clients send the type. It may be part of responses too.
    pub fn is_request(&self) -> bool {
        self.request.is_some() || self.response.is_none()
    }
}

/// All declarations of `proto/rest`.
pub struct Api {
    pub pool: DescriptorPool,
    pub types: Vec<RestType>,
    /// The comment above each element, by file name and descriptor path.
    comments: HashMap<(String, Vec<i32>), String>,
}

impl Api {
    pub fn new(pool: DescriptorPool) -> Self {
        let mut comments = HashMap::new();
        for file in pool.file_descriptor_protos() {
            for location in file.source_code_info.iter().flat_map(|info| &info.location) {
                if let Some(comment) = &location.leading_comments {
                    let key = (file.name().to_owned(), location.path.clone());
                    comments.insert(key, comment.replace("\n ", "\n").trim().to_owned());
                }
            }
        }
        let mut api = Self { pool, types: Vec::new(), comments };
        for feature in FEATURES {
            let file = api.file(feature);
            api.types.extend(file.messages().map(RestType::new));
        }
        api
    }

    pub fn file(&self, feature: &str) -> FileDescriptor {
        self.pool.get_file_by_name(&format!("rest/{feature}.proto")).expect("protoc compiled it")
    }

    pub fn comment(&self, file: FileDescriptor, path: &[i32]) -> Option<&str> {
        self.comments.get(&(file.name().to_owned(), path.to_vec())).map(String::as_str)
    }

    pub fn type_named(&self, name: &str) -> &RestType {
        let found = self.types.iter().find(|rest_type| rest_type.name() == name);
        found.unwrap_or_else(|| panic!("proto/rest has no type {name}"))
    }

    /// The type that represents `message` in a request or a response: the first one declared.
    pub fn type_for(&self, message: &MessageDescriptor, is_request: bool) -> &RestType {
        let found = self.types.iter().find(|rest_type| {
            let source = if is_request { &rest_type.request } else { &rest_type.response };
            source.as_ref() == Some(message)
        });
        found.unwrap_or_else(|| panic!("proto/rest has no type for {}", message.full_name()))
    }
}

/// The path of the Rust type that prost generates, such as `proto::job::State`.
pub fn prost_path(full_name: &str) -> String {
    let mut names: Vec<&str> = full_name.split('.').skip(1).collect();
    let name = names.pop().expect("the name has a package").to_upper_camel_case();
    let modules: String = names.iter().map(|parent| parent.to_snake_case() + "::").collect();
    format!("proto::{modules}{name}")
}

/// The name of an enum value in Rust. Like prost, this removes the enum's name from its start.
pub fn variant_name(value: &EnumValueDescriptor) -> String {
    let name = value.name().to_upper_camel_case();
    name.strip_prefix(value.parent_enum().name()).unwrap_or(&name).to_owned()
}

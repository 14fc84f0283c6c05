//! Writes the REST handlers and the methods of the Rust client. Both build the same protobuf
//! request from the same REST types.

use heck::{ToSnakeCase, ToUpperCamelCase};
use prost_reflect::{FieldDescriptor, Kind as ProtoKind, MessageDescriptor, MethodDescriptor};

use super::FEATURES;
use super::conversions::{can_fail, proto_value};
use super::declarations::{Api, Location, Options, RestType, prost_path};
use super::docs::doc_comment;
use super::fields::{Field, Kind, Shape, represents};

/// An rpc of `proto/rest`.
struct Operation<'a> {
    api: &'a Api,
    rpc: MethodDescriptor,
    options: Options,
    name: String,
    /// The path and query parameters, and then the body.
    inputs: Vec<&'a RestType>,
    /// `None` for a response without content.
    output: Option<&'a RestType>,
}

fn operations(api: &Api) -> Vec<Operation<'_>> {
    let mut operations = Vec::new();
    for file in FEATURES.map(|feature| api.file(feature)) {
        for rpc in file.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let options = Options::new(rpc.options(), "rest.http");
            let inputs = options.list("params").into_iter().chain(options.text("body"));
            let output = rpc.output();
            operations.push(Operation {
                api,
                name: rpc.name().to_snake_case(),
                inputs: inputs.map(|name| api.type_named(&name)).collect(),
                output: (output.name() != "NoContent").then(|| api.type_named(output.name())),
                options,
                rpc,
            });
        }
    }
    operations
}

/// Each parameter type and body type, with the protobuf request that it goes into.
pub fn inputs(api: &Api) -> impl Iterator<Item = (MessageDescriptor, &RestType)> {
    operations(api).into_iter().flat_map(|Operation { rpc, inputs, .. }| {
        inputs.into_iter().map(move |input| (rpc.input(), input))
    })
}

pub fn handlers(api: &Api) -> String {
    let operations = operations(api);
    let names: Vec<_> = operations.iter().map(|operation| &*operation.name).collect();
    let optional = operations.iter().filter(|operation| operation.options.has("optional_body"));
    let optional: Vec<_> = optional.map(|operation| &operation.name).collect();
    format!(
        "#![allow(clippy::all)]

        use axum::http::StatusCode;
        use axum::response::Response;
        use boomerang_model::*;
        use boomerang_openapi::endpoint;
        use boomerang_wire::proto;

        use super::auth::caller::HttpCaller;
        use super::error::Failure;
        use super::json::{{Json, OptionalJson, Path, QueryString, json_response}};
        use super::{{Endpoint, endpoints, long_poll}};

        pub(super) const ENDPOINTS: &[Endpoint] = endpoints![{}];

        /// The operations whose request body is optional.
        #[cfg(test)]
        pub(super) const WITH_OPTIONAL_BODY: &[&str] = &{optional:?};

        {}",
        names.join(", "),
        operations.iter().map(Operation::handler).collect::<String>()
    )
}

pub fn client_methods(api: &Api) -> String {
    let operations = operations(api).into_iter();
    let operations = operations.filter(|operation| operation.options.has("client"));
    format!(
        "#![allow(clippy::all)]

        use boomerang_model::*;
        use boomerang_wire::proto;

        use super::{{Listing, Result, convert_all, not_empty, required}};
        use crate::Client;

        impl Client {{ {} }}",
        operations.map(|operation| operation.client_method()).collect::<String>()
    )
}

/// The name of the variable that holds an input.
fn variable(input: &RestType) -> String {
    input.name().to_snake_case()
}

/// The field of `message` that holds a message of the type `nested`.
pub fn field_of_type(
    message: &MessageDescriptor,
    nested: &MessageDescriptor,
) -> Option<FieldDescriptor> {
    message.fields().find(|field| field.kind() == ProtoKind::Message(nested.clone()))
}

impl Operation<'_> {
    fn handler(&self) -> String {
        let inputs_in = |location| self.inputs.iter().filter(move |it| it.location == location);
        let extract = |extractor: &str, input: &RestType| {
            format!("{extractor}({}): {extractor}<{}>,", variable(input), input.name())
        };
        let queries: Vec<_> = inputs_in(Location::Query).collect();
        let json = if self.options.has("optional_body") { "OptionalJson" } else { "Json" };
        let mut extractors = "caller: HttpCaller,".to_owned();
        extractors.extend(inputs_in(Location::Path).map(|path| extract("Path", path)));
        extractors += match queries.len() {
            0 => "",
            1 => "query: QueryString,",
            _ => "mut query: QueryString,",
        };
        extractors.extend(inputs_in(Location::Body).map(|body| extract(json, body)));

        let mut code = String::new();
        // `take` removes one type's parameters from the query. `parse` then reads the rest.
        for (position, input) in queries.iter().enumerate().rev() {
            let method = if position == 0 { "parse" } else { "take" };
            code += &format!("let {}: {} = query.{method}()?;", variable(input), input.name());
        }
        if self.options.has("no_redirect") {
            code += "let caller = caller.without_redirect();";
        }
        code += &self
            .request(&self.inputs, |input, field| format!("{}.{}", variable(input), field.name));

        let mut fields = self.inputs.iter().flat_map(|input| self.api.fields(input));
        code += &self.call(match fields.any(|field| field.name == "wait") {
            true => "long_poll::call(&caller, request)",
            false => "caller.call(request)",
        });
        let (result, status) = match (self.output, self.options.has("creates")) {
            (None, _) => ("StatusCode", 204),
            (_, false) => ("Response", 200),
            (_, true) => ("Response", 201),
        };
        if let Some(output) = self.output {
            if let Some(part) = self.response_part() {
                code += &format!("let response = {part}.ok_or_else(Failure::incomplete)?;");
            }
            let status = if status == 200 { "OK" } else { "CREATED" };
            code += &format!(
                "Ok(json_response(StatusCode::{status}, &{}::from(response)))",
                output.name()
            );
        } else {
            code += "Ok(StatusCode::NO_CONTENT)";
        }
        let attributes = self.endpoint_attributes(status);
        let name = &self.name;
        format!(
            "{attributes}async fn {name}({extractors}) -> Result<{result}, Failure> {{ {code} }}\n\n"
        )
    }

    fn comment(&self) -> &str {
        let comment = self.api.comment(self.rpc.parent_file(), self.rpc.path());
        comment.unwrap_or_else(|| panic!("{} needs a comment", self.rpc.name()))
    }

    fn endpoint_attributes(&self, status: u16) -> String {
        let route = self.options.text("route").unwrap_or_default();
        let (method, path) = route.split_once(' ').expect("a route has a method and a path");
        let tag = self.rpc.parent_service().name().trim_end_matches("Api").to_snake_case();
        let tag = tag.replace('_', " ");
        let mut lines = vec![format!("{}, path = {path:?}, tag = {tag:?}", method.to_lowercase())];
        if self.options.has("params") {
            lines.push(format!("params({})", self.options.list("params").join(", ")));
        }
        lines.extend(self.options.text("body").map(|body| format!("request_body = {body}")));
        let description = self.options.text("result").unwrap_or_default();
        let body = self.output.map(|it| format!(", body = {}", it.name())).unwrap_or_default();
        lines.push(format!("responses((status = {status}, description = {description:?}{body}))"));
        // The first paragraph is the summary, which is a title.
        let (summary, details) = self.comment().split_once("\n\n").unwrap_or((self.comment(), ""));
        let doc = doc_comment(&format!("{}\n\n{details}", summary.trim_end_matches('.')), 0);
        format!("{doc}#[endpoint(\n    {}\n)]\n", lines.join(",\n    "))
    }

    /// The client's method. It returns a `Listing` if the output is a page, a `Vec` if it is only a
    /// list, and otherwise the output.
    fn client_method(&self) -> String {
        // The client has its own ways to page, to wait and to refer to a key.
        let (inputs, implicit): (Vec<&RestType>, Vec<&RestType>) = self
            .inputs
            .iter()
            .partition(|it| it.location != Location::Query || it.request.is_some());
        let mut arguments = String::new();
        for input in &inputs {
            arguments += &match input.location {
                Location::Path => {
                    self.api.fields(input).iter().map(|it| format!(", {}: &str", it.name)).collect()
                }
                _ => format!(", {}: {}", variable(input), input.name()),
            };
        }
        // An empty name would select every item instead of one.
        let selects_from_list = self.output_field().is_some_and(|field| field.is_list());
        let mut code = self.request(&inputs, |input, Field { name, .. }| match input.location {
            Location::Path if selects_from_list => format!("not_empty({name:?}, {name})?"),
            Location::Path => format!("{name}.to_owned()"),
            _ => format!("{}.{name}", variable(input)),
        });
        let doc = doc_comment(self.comment(), 4);
        let signature = format!("fn {}(&self{arguments})", self.name);

        let output_fields = self.output.map(|output| self.api.fields(output)).unwrap_or_default();
        let source_of = |field: &Field| field.source.as_ref().map(|it| it.field.name().to_owned());
        let next = output_fields.iter().find(|field| field.name == "next").and_then(source_of);
        let items = output_fields.first().and_then(|field| match (&field.kind, field.shape) {
            (Kind::Object(item), Shape::List) => Some((item, source_of(field)?)),
            _ => None,
        });
        if let (Some((item, items)), Some(next)) = (&items, next) {
            let params = implicit.iter().flat_map(|input| self.api.fields(input));
            let paging_params: Vec<_> =
                params.filter(|it| ["limit", "cursor"].contains(&&*it.name)).collect();
            // An operation may have a cursor but no limit.
            let limit = if paging_params.len() == 2 { "limit" } else { "_" };
            let paging_fields: String = paging_params
                .iter()
                .map(|it| format!("{}: {},", self.target(it).name(), it.name))
                .collect();
            let request = prost_path(self.rpc.input().full_name());
            return format!(
                "{doc}pub {signature} -> Listing<{item}> {{ {code} self.listing(
                    move |{limit}, cursor| {request} {{ {paging_fields} ..request.clone() }},
                    |page| (convert_all(page.{items}), page.{next}),
                ) }}\n\n"
            );
        }
        code += &self.call("self.call_converted(request)");
        let (result, value) = match (self.output, items) {
            (None, _) => ("()".to_owned(), "Ok(())".to_owned()),
            (_, Some((item, items))) if output_fields.len() == 1 => {
                (format!("Vec<{item}>"), format!("Ok(convert_all(response.{items}))"))
            }
            (Some(output), _) => {
                let part = self.response_part().map(|part| format!("required({part})"));
                (output.name().to_owned(), part.unwrap_or("Ok(response.into())".to_owned()))
            }
        };
        format!("{doc}pub async {signature} -> Result<{result}> {{ {code} {value} }}\n\n")
    }

    /// The field of the request that a parameter sets.
    fn target(&self, field: &Field) -> FieldDescriptor {
        let request = self.rpc.input();
        let target = request.fields().find(|it| represents(&field.name, &field.options, it, true));
        target.unwrap_or_else(|| panic!("{} has no field for {}", request.name(), field.name))
    }

    /// Statements that define `request`. `value_of` returns the expression for an input's field.
    fn request(
        &self,
        inputs: &[&RestType],
        value_of: impl Fn(&RestType, &Field) -> String,
    ) -> String {
        let request = self.rpc.input();
        let mut initial = format!("{}::default()", prost_path(request.full_name()));
        let mut changes = String::new();
        for input in inputs {
            // An input either converts to a whole message, or sets single fields of the request.
            let Some(message) = &input.request else {
                for field in self.api.fields(input) {
                    let target = self.target(&field);
                    let place = format!("request.{}", target.name());
                    let value = value_of(input, &field);
                    let value = match field.options.text("qualify_with") {
                        Some(function) => format!("convert::{function}({place}, {value})?"),
                        None => proto_value(self.api, &field, &target, &value),
                    };
                    changes += &format!("{place} = {value};");
                }
                continue;
            };
            let check = if can_fail(self.api, input) { "?" } else { "" };
            let value = format!("{}.into_message(){check}", variable(input));
            match field_of_type(&request, message) {
                Some(field) => changes += &format!("request.{} = Some({value});", field.name()),
                None => initial = value,
            }
        }
        for flag in self.options.list("set") {
            let is_optional =
                request.get_field_by_name(&flag).is_some_and(|it| it.supports_presence());
            changes +=
                &format!("request.{flag} = {};", if is_optional { "Some(true)" } else { "true" });
        }
        let binding = if changes.is_empty() { "request" } else { "mut request" };
        let mut code = format!("let {binding} = {initial}; {changes}");
        if let Some(action) = self.options.text("cluster_action") {
            let action = action.to_upper_camel_case();
            code += &format!(
                "let action = Some(proto::cluster_request::Action::{action}(request));
                let request = proto::ClusterRequest {{ action }};"
            );
        }
        code
    }

    /// A statement that awaits `call`, and defines `response` if the operation has an output.
    fn call(&self, call: &str) -> String {
        let body = self.inputs.iter().find(|input| input.location == Location::Body);
        let nested = body.and_then(|body| field_of_type(&self.rpc.input(), body.request.as_ref()?));
        // An error must name a field as the body does, without the field that holds the body.
        let strip = nested.map(|it| format!(".map_err(|error| error.strip_path({:?}))", it.name()));
        let binding = if self.output.is_some() { "let response = " } else { "" };
        format!("{binding}{call}.await{}?;", strip.unwrap_or_default())
    }

    /// The field of the protobuf response that the output represents, unless it represents the
    /// whole response.
    fn output_field(&self) -> Option<FieldDescriptor> {
        let request = match self.options.has("cluster_action") {
            true => "ClusterRequest".to_owned(),
            false => self.rpc.input().name().to_owned(),
        };
        let services = self.api.pool.services().filter(|it| it.package_name() == "boomerang.v1");
        let mut rpcs = services.flat_map(|service| service.methods().collect::<Vec<_>>());
        let rpc = rpcs.find(|rpc| rpc.input().name() == request);
        let response = rpc.unwrap_or_else(|| panic!("api.proto has no rpc for {request}")).output();
        field_of_type(&response, self.output?.response.as_ref()?)
    }

    /// An expression for [`Self::output_field`] as an `Option`.
    fn response_part(&self) -> Option<String> {
        let field = self.output_field()?;
        let name = field.name();
        Some(match field.containing_oneof() {
            Some(oneof) => format!(
                "match response.{} {{ Some({}::{}(part)) => Some(part), _ => None }}",
                oneof.name(),
                prost_path(oneof.full_name()),
                name.to_upper_camel_case()
            ),
            None if field.is_list() => format!("response.{name}.into_iter().next()"),
            None => format!("response.{name}"),
        })
    }
}

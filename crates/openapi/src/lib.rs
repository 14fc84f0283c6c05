//! Macros that keep the OpenAPI annotations out of the programs.
//!
//! The server embeds the committed `docs/openapi.json`. Only the test that generates that file
//! needs utoipa, whose code is large and slow to compile.

use proc_macro::TokenStream;

/// Declares a REST handler of `boomerang-server`. Takes the arguments of `#[utoipa::path]`, which
/// it applies in tests only. They must start with the method and the path: `post, path = "/v1/x"`.
///
/// The handler's name is the operation ID. The `namespace` parameter and the error responses are
/// added for every handler.
///
/// Defines a type with the name of the handler. Its constant `ENDPOINT` is the handler's route.
#[proc_macro_attribute]
pub fn endpoint(arguments: TokenStream, handler: TokenStream) -> TokenStream {
    let words = |tokens: &TokenStream| -> Vec<String> {
        tokens.clone().into_iter().map(|token| token.to_string()).collect()
    };
    let (method, path) = match &words(&arguments)[..] {
        [method, _, key, _, path, ..] if key == "path" => (method.to_uppercase(), path.clone()),
        _ => panic!("the arguments must start with the method and path: `post, path = \"/v1/x\"`"),
    };
    let name = words(&handler).into_iter().skip_while(|word| word != "fn").nth(1);
    let name = name.expect("the attribute must be on a function");
    let route = format!(
        "#[allow(non_camel_case_types)]
        pub(crate) struct {name} {{}}

        impl {name} {{
            pub(crate) const ENDPOINT: crate::rest::Endpoint = crate::rest::Endpoint {{
                method: axum::routing::MethodFilter::{method},
                path: {path},
                call: |request, rest| axum::handler::Handler::call({name}, request, rest),
                #[cfg(test)]
                describe: crate::rest::openapi::describe::<__path_{name}>,
            }};
        }}"
    );
    let attribute = format!("#[cfg_attr(test, utoipa::path({arguments}))]");
    let parse = |code: String| code.parse().expect("the generated code is valid");
    TokenStream::from_iter([parse(attribute), handler, parse(route)])
}

/// Accepts the attributes of utoipa's `ToSchema`, and generates nothing.
#[proc_macro_derive(ToSchema, attributes(schema, serde))]
pub fn to_schema(_: TokenStream) -> TokenStream {
    TokenStream::new()
}

/// Accepts the attributes of utoipa's `IntoParams`, and generates nothing.
#[proc_macro_derive(IntoParams, attributes(param, into_params))]
pub fn into_params(_: TokenStream) -> TokenStream {
    TokenStream::new()
}

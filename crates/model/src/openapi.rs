//! The OpenAPI schemas that cannot be derived.

use std::borrow::Cow;

use utoipa::openapi::schema::{AdditionalProperties, ObjectBuilder, SchemaType, Type};
use utoipa::openapi::{KnownFormat, RefOr, Schema, SchemaFormat};
use utoipa::{PartialSchema, ToSchema};

use crate::{Instant, Span, WorkflowDefinition};

impl PartialSchema for Span {
    fn schema() -> RefOr<Schema> {
        let pattern = concat!(
            "^([0-9]{1,4} ?(w|weeks?) ?)?([0-9]{1,4} ?(d|days?) ?)?([0-9]{1,4} ?(h|hours?) ?)?",
            "([0-9]{1,6} ?(m|min|minutes?) ?)?([0-9]{1,6} ?(s|sec|seconds?) ?)?",
            "([0-9]{1,9} ?(ms|milliseconds?))?$",
        );
        ObjectBuilder::new()
            .schema_type(SchemaType::new(Type::String))
            .pattern(Some(pattern))
            .min_length(Some(1))
            .description(Some("A duration with a unit, such as `90s`, `2h30m` or `3 days`"))
            .into()
    }
}

impl ToSchema for Span {
    fn name() -> Cow<'static, str> {
        "Duration".into()
    }
}

/// The schema omits the numeric form, so that generated clients use their language's time type.
impl PartialSchema for Instant {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .schema_type(SchemaType::new(Type::String))
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::DateTime)))
            .description(Some(
                "An RFC 3339 timestamp. Requests may also use milliseconds since the Unix epoch",
            ))
            .into()
    }
}

impl ToSchema for Instant {
    fn name() -> Cow<'static, str> {
        "Timestamp".into()
    }
}

impl PartialSchema for WorkflowDefinition {
    fn schema() -> RefOr<Schema> {
        ObjectBuilder::new()
            .description(Some(
                "Steps and their dependencies, in the format of docs/reference/workflows.md",
            ))
            .additional_properties(Some(AdditionalProperties::<Schema>::FreeForm(true)))
            .examples([serde_json::json!({"steps": [{"id": "doze", "sleep": "1s"}]})])
            .into()
    }
}

impl ToSchema for WorkflowDefinition {}

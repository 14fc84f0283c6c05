//! Generates `docs/openapi.json` from the annotations of the handlers and of [`boomerang_model`].

use utoipa::__dev::{SchemaReferences, Tags};
use utoipa::openapi::schema::AllOfBuilder;
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{
    Content, OpenApi, Ref, RefOr, Required, ResponseBuilder, Schema, SecurityRequirement,
};
use utoipa::{IntoParams, Modify, Path};

use super::ENDPOINTS;
use super::auth::caller::NamespaceParam;
use super::generated::WITH_OPTIONAL_BODY;

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Boomerang",
        description = "A durable, replicated scheduler. A task calls you back at a due time, a job waits in a queue for one of your workers, \
            a run executes the steps of a workflow, and a schedule does any of these repeatedly.\n\n\
            Durations are strings with a unit, such as `90s`, `2h30m` or `3 days`. Timestamps are RFC 3339 strings. \
            Errors are returned as `application/problem+json`, with a stable `code` and a suggested fix in `advice`.",
        license(name = "Apache-2.0", identifier = "Apache-2.0")
    ),
    tags(
        (name = "tasks", description = "Callbacks that are delivered at a due time, once or repeatedly"),
        (name = "bulk", description = "Apply one action to all tasks, jobs, runs or dead letters that match a filter. A bulk change survives client and node failures"),
        (name = "schedules", description = "Named timetables that repeatedly call back, submit a job or start a run"),
        (name = "destinations", description = "Named endpoints with credentials and limits, which callbacks refer to"),
        (name = "dead letters", description = "Occurrences that have exhausted their attempts"),
        (name = "jobs", description = "Work that waits in a queue until a worker claims it"),
        (name = "queues", description = "Job queues and their settings"),
        (name = "leases", description = "Operations for workers: claim jobs, extend leases and report outcomes"),
        (name = "workers", description = "Worker registration, liveness and draining"),
        (name = "workflows", description = "Named, versioned definitions of steps and their dependencies"),
        (name = "runs", description = "Executions of workflows"),
        (name = "events", description = "Recent events, as pages or as a stream"),
        (name = "history feed", description = "A durable record of everything that finishes, for export to other systems"),
        (name = "overview", description = "Current activity, alarms and search"),
        (name = "session", description = "The caller's identity, and browser login"),
        (name = "access", description = "Clients, API keys, roles, namespaces, quotas and the audit log. Mostly for administrators"),
        (name = "cluster", description = "Nodes, shards and replicas. For administrators of all namespaces"),
        (name = "clock", description = "Skip time in tests. Only with `boomerang dev --virtual-clock`"),
    ),
    modifiers(&ErrorResponses),
)]
struct ApiDoc;

/// Status, name under `components/responses`, and description.
const ERROR_RESPONSES: [(u16, &str, &str); 11] = [
    (
        307,
        "TemporaryRedirect",
        "With `Prefer: redirect`: another node is the leader. Repeat the request at `Location`",
    ),
    (400, "BadRequest", "Invalid request. `detail` begins with the path of the field"),
    (401, "Unauthorized", "Missing or invalid credentials"),
    (403, "Forbidden", "The caller lacks the required permission"),
    (404, "NotFound", "The resource does not exist, or the caller cannot access it"),
    (
        409,
        "Conflict",
        "The item has started or finished, its state or key conflicts, or the lease is stale",
    ),
    (413, "ContentTooLarge", "The request body is too large"),
    (415, "UnsupportedMediaType", "`Content-Type` is not `application/json`"),
    (
        429,
        "TooManyRequests",
        "Limit reached; nothing changed. Rate quotas set `RateLimit` and `RateLimit-Policy`",
    ),
    (
        503,
        "ServiceUnavailable",
        "Overloaded or no leader; nothing changed. Retry after `Retry-After`",
    ),
    (504, "GatewayTimeout", "The request may or may not have been applied"),
];

/// The error responses of every operation. OpenAPI defines them once and refers to them by `$ref`.
struct ErrorResponses;

impl Modify for ErrorResponses {
    fn modify(&self, openapi: &mut OpenApi) {
        for (_, name, description) in ERROR_RESPONSES {
            let content = Content::new(Some(Ref::from_schema_name("Problem")));
            let response = ResponseBuilder::new()
                .description(description)
                .content("application/problem+json", content);
            openapi
                .components
                .get_or_insert_default()
                .responses
                .insert(name.to_owned(), response.into());
        }
    }
}

/// The query of `publish_task` belongs to the receiver's URL, and the clock has no namespace.
const WITHOUT_NAMESPACE_PARAM: [&str; 3] = ["publish_task", "get_clock", "advance_clock"];

/// Adds an endpoint and its schemas, with the parameter and the errors that all endpoints share.
/// `P` is the type that `#[utoipa::path]` defines for a handler.
pub(super) fn describe<P: Path + Tags<'static> + SchemaReferences>(openapi: &mut OpenApi) {
    let mut operation = P::operation();
    operation.tags = Some(P::tags().into_iter().map(str::to_owned).collect());
    let id = operation.operation_id.clone().unwrap_or_default();
    // An operation that overrides `security` needs no credentials, and so has no namespace.
    if operation.security.is_none() && !WITHOUT_NAMESPACE_PARAM.contains(&&*id) {
        let namespace = NamespaceParam::into_params(|| None).into_iter().map(Into::into);
        operation.parameters.get_or_insert_default().extend(namespace);
    }
    if id != "list_login_methods" {
        operation.responses.responses.extend(ERROR_RESPONSES.map(|(status, name, _)| {
            (status.to_string(), RefOr::Ref(Ref::from_response_name(name)))
        }));
    }
    // `request_body = Option<T>` would make the schema nullable, which generators handle poorly.
    if let Some(RefOr::T(body)) = &mut operation.request_body
        && (WITH_OPTIONAL_BODY.contains(&&*id) || id == "test_destination")
    {
        body.required = Some(Required::False);
    }
    openapi.paths.add_path_operation(P::path(), P::methods(), operation);
    let mut schemas = Vec::new();
    P::schemas(&mut schemas);
    openapi.components.get_or_insert_default().schemas.extend(schemas);
}

pub(super) fn generate_openapi() -> String {
    let mut openapi = <ApiDoc as utoipa::OpenApi>::openapi();
    for endpoint in ENDPOINTS.into_iter().flatten() {
        (endpoint.describe)(&mut openapi);
    }
    let scheme = |scheme| SecurityScheme::Http(HttpBuilder::new().scheme(scheme).build());
    let components = openapi.components.get_or_insert_default();
    components.add_security_scheme("password", scheme(HttpAuthScheme::Basic));
    components.add_security_scheme("key", scheme(HttpAuthScheme::Bearer));
    components.schemas.values_mut().for_each(wrap_untyped_properties);
    let requirements =
        ["password", "key"].map(|name| SecurityRequirement::new(name, Vec::<String>::new()));
    openapi.security = Some(requirements.into());
    let mut text = openapi.to_pretty_json().expect("OpenAPI document serializes to JSON");
    text.push('\n');
    text
}

/// Writes each property that accepts any JSON value as `allOf: [{}]`, which means the same as `{}`.
/// For `{}`, Java clients that are generated for Jackson send `null` when the property is unset, so
/// rescheduling a task would overwrite its payload.
fn wrap_untyped_properties(schema: &mut RefOr<Schema>) {
    let RefOr::T(Schema::Object(object)) = schema else { return };
    for property in object.properties.values_mut() {
        if let RefOr::T(Schema::Object(value)) = property
            && value.schema_type.is_any_value()
        {
            let wrapper = AllOfBuilder::new().description(value.description.take());
            *property = wrapper.item(property.clone()).into();
        }
    }
}

//! Validation errors have the path of the invalid field, as the request spelled it.

use reqwest::Method;
use serde_json::{Value, json};

use super::{Nodes, list, read_response, send, text, with_json};

/// Follows `$ref`s. For a `oneOf`, resolves the first alternative that is not `null`.
fn resolve_schema<'a>(spec: &'a Value, schema: &'a Value) -> &'a Value {
    if let Some(reference) = schema["$ref"].as_str() {
        let target = spec.pointer(reference.trim_start_matches('#'));
        return resolve_schema(
            spec,
            target.unwrap_or_else(|| panic!("{reference} is not in the OpenAPI document")),
        );
    }
    match schema["oneOf"].as_array().and_then(|alternatives| {
        alternatives.iter().find(|alternative| alternative["type"] != "null")
    }) {
        Some(first) => resolve_schema(spec, first),
        None => schema,
    }
}

/// Returns one test case for the value at `path` and one for each nested field. A case is the
/// field's path and a JSON value that contains only that field, with the wrong type.
fn invalid_values(spec: &Value, schema: &Value, path: &str) -> Vec<(String, Value)> {
    let schema = resolve_schema(spec, schema);
    // A fraction is invalid for every field except payloads, which have no type in the schema.
    let mut cases = Vec::from_iter(schema.get("type").map(|_| (path.to_owned(), json!(1.5))));
    let named = schema["properties"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(name, inner)| (name.as_str(), inner));
    let additional = schema
        .get("additionalProperties")
        .filter(|inner| inner.is_object())
        .map(|inner| ("key", inner));
    for (name, inner) in named.chain(additional) {
        let nested = invalid_values(spec, inner, format!("{path}.{name}").trim_start_matches('.'));
        cases.extend(nested.into_iter().map(|(field, value)| (field, json!({name: value}))));
    }
    if let Some(items) = schema.get("items") {
        let nested = invalid_values(spec, items, &format!("{path}[0]"));
        cases.extend(nested.into_iter().map(|(field, value)| (field, json!([value]))));
    }
    cases
}

/// Returns the field path that the error should name, and a query string that gives the parameter
/// the wrong type. Returns `None` for a list of unconstrained strings, which accepts any value.
fn invalid_query(spec: &Value, parameter: &Value) -> Option<(String, String)> {
    let name = parameter["name"].as_str().unwrap();
    let schema = resolve_schema(spec, &parameter["schema"]);
    let is_any_string = |schema: &Value| {
        schema["type"] == "string"
            && ["enum", "pattern", "format"].iter().all(|rule| schema.get(*rule).is_none())
    };
    match schema.get("items") {
        Some(items) if is_any_string(resolve_schema(spec, items)) => None,
        Some(_) => Some((format!("{name}[0]"), format!("?{name}=!"))),
        None if is_any_string(schema) => Some((name.to_owned(), format!("?{name}=a&{name}=b"))),
        None => Some((name.to_owned(), format!("?{name}=!"))),
    }
}

/// Tries every body field and query parameter listed in `/v1/openapi.json`.
pub async fn wrong_type_in_any_field_is_rejected_with_path(nodes: &Nodes<'_>) {
    let spec = nodes.get("/v1/openapi.json").await;
    nodes
        .call(
            Method::PUT,
            "/v1/clients/test-admin",
            json!({"password": "test-admin-password", "roles": ["admin@*"]}),
            204,
        )
        .await;
    nodes
        .get_until("/v1/clients", |page| {
            list(&page["clients"]).iter().any(|item| item["name"] == "test-admin")
        })
        .await;
    // Use an API key. With a password, each request with an invalid namespace would hash the
    // password again, which takes 100 ms.
    let key = nodes.post("/v1/keys", json!({"client": "test-admin"}), 201).await;
    let mut tried_fields = Vec::new();
    let mut mismatches = Vec::new();
    for (path, operations) in spec["paths"].as_object().unwrap() {
        // These nodes have no virtual clock, so they respond with 404 without reading the request.
        if path.starts_with("/v1/clock") {
            continue;
        }
        // Path parameters need not name real objects, because the query and the body are parsed
        // before any lookup.
        let path = path.replace(['{', '}'], "");
        for (method, operation) in operations.as_object().unwrap() {
            let method: Method = method.to_uppercase().parse().unwrap();
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            let bodies = invalid_values(&spec, schema, "")
                .into_iter()
                .filter(|(field, _)| !field.is_empty());
            let bodies = bodies.map(|(field, body)| (field, String::new(), body));
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let queries = parameters
                .filter(|item| item["in"] == "query")
                .filter_map(|item| invalid_query(&spec, item));
            for (field, query, body) in
                bodies.chain(queries.map(|(field, query)| (field, query, Value::Null)))
            {
                // Omit the namespace header, which would override the query parameter.
                let request =
                    nodes.client.request(method.clone(), nodes.url(&format!("{path}{query}")));
                let request =
                    request.bearer_auth(text(&key["key"])).header("sec-fetch-site", "same-origin");
                let request = if body.is_null() { request } else { with_json(request, &body) };
                let (status, problem) = read_response(send(request).await).await;
                if !matches!(status, 400 | 422) || problem["field"] != field {
                    let detail = &problem["detail"];
                    mismatches.push(format!(
                        "{field}: {method} {path}{query} with {body} returned {status}, {detail}"
                    ));
                }
                tried_fields.push(field);
            }
        }
    }
    assert!(
        mismatches.is_empty(),
        "not rejected with the expected field path:\n{}",
        mismatches.join("\n")
    );
    for field in [
        "tasks[0].retry.attempts",
        "tasks[0].callback.url",
        "labels.key",
        "event[0]",
        "namespace",
        "limit",
    ] {
        assert!(
            tried_fields.iter().any(|item| item == field),
            "the schema traversal missed {field}: {tried_fields:?}"
        );
    }
}

/// The names are ones that REST spells differently where they are fields of the protobuf API.
pub async fn errors_keep_the_callers_names(nodes: &Nodes<'_>) {
    for name in ["client_id", "print_job_id", "next_token", "delay_ms", "endpoint", "labels"] {
        let workflow = format!("/v1/workflows/needs-{name}");
        let step = json!({"id": name, "sleep": "1s"});
        let definition = json!({"input": {"required": [name]}, "steps": [step]});
        nodes.call(Method::PUT, &workflow, definition, 201).await;

        let run = json!({"workflow": format!("needs-{name}"), "input": {}});
        let unknown_step = json!({"steps": [{"id": "a", "after": [name], "sleep": "1s"}]});
        let bad_step = json!({"steps": [{"id": name, "sleep": "soon"}]});
        let bad_zone = json!({"cron": "* * * * *", "zone": name});
        let unknown_field = json!({"workflow": "w", format!("{name}_ms"): 1});
        for (method, path, body, field) in [
            (Method::POST, "/v1/runs", run, format!("input.{name}")),
            (Method::POST, "/v1/runs", unknown_field, format!("{name}_ms")),
            (Method::PUT, &workflow, unknown_step, "steps.a.after[0]".to_owned()),
            (Method::PUT, &workflow, bad_step, format!("steps.{name}.sleep")),
            (Method::POST, "/v1/schedules/preview", bad_zone, "zone".to_owned()),
        ] {
            let problem = nodes.call(method, path, body, 400).await;
            let detail = text(&problem["detail"]);
            assert_eq!(problem["field"], field, "{problem}");
            assert!(
                detail.starts_with(&format!("{field}: ")) && detail.contains(name),
                "{problem}"
            );
        }
    }
}

/// Each of these values is checked by a function that also serves a field with another name.
pub async fn shared_checks_name_the_field_that_was_sent(nodes: &Nodes<'_>) {
    let workflow = json!({"steps": [{"id": "a", "sleep": "1s"}]});
    nodes.call(Method::PUT, "/v1/workflows/w", workflow, 201).await;
    let cron = "0 0 1 1 *";
    let resources = json!({"labels": {"a": "\n"}});
    let far = "2099-01-01T00:00:00Z";
    for (route, body, field) in [
        ("POST /v1/runs", json!({"workflow": "w", "name": "a\n"}), "name"),
        ("POST /v1/jobs", json!({"resources": resources}), "resources.labels"),
        ("POST /v1/jobs/cancel", json!({"filter": {"parent": "x"}}), "filter.parent"),
        ("POST /v1/jobs/cancel", json!({"filter": {"worker_id": ""}}), "filter.worker_id"),
        ("POST /v1/schedules/preview", json!({"cron": cron, "viewer_zone": "X/Y"}), "viewer_zone"),
        ("PUT /v1/schedules/s", json!({"cron": cron, "job": {"priority": 50}}), "job.priority"),
        ("PUT /v1/schedules/s", json!({"cron": cron, "job": {}, "start": far}), "cron"),
        ("PUT /v1/schedules/s", json!({"cron": cron, "workflow": {"name": "x"}}), "workflow.name"),
        ("PUT /v1/workers/w", json!({"queues": ["a b"]}), "queues"),
        ("PUT /v1/workers/a%20b", json!({"queues": ["q"]}), "id"),
        ("PUT /v1/clients/c", json!({"password": "long enough", "roles": ["boss"]}), "roles"),
        ("PUT /v1/clients/c", json!({"password": "", "roles": ["viewer"]}), "password"),
        (
            "PUT /v1/namespaces/n",
            json!({"retry": {"jobs": {"attempts": 5000}}}),
            "retry.jobs.attempts",
        ),
        (
            "PUT /v1/destinations/d",
            json!({"url": "nats://127.0.0.1:9/x", "secrets": ["a"]}),
            "secrets",
        ),
    ] {
        let (method, path) = route.split_once(' ').unwrap();
        let problem = nodes.call(method.parse().unwrap(), path, body, 400).await;
        assert_eq!(problem["field"], field, "{route}: {problem}");
    }
}

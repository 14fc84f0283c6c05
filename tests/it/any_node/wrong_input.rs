//! A value of the wrong type in each field and parameter that `/v1/openapi.json` describes.

use reqwest::Method;
use serde_json::{Value, json};

use super::{Nodes, list, read, send, text, with_json};

/// What a schema stands for, behind references; of several alternatives, the first that is not `null`.
fn resolved<'a>(described: &'a Value, schema: &'a Value) -> &'a Value {
    if let Some(reference) = schema["$ref"].as_str() {
        let found = described.pointer(reference.trim_start_matches('#'));
        return resolved(described, found.unwrap_or_else(|| panic!("{reference} is not described")));
    }
    match schema["oneOf"].as_array().and_then(|all| all.iter().find(|one| one["type"] != "null")) {
        Some(first) => resolved(described, first),
        None => schema,
    }
}

/// For the value at `path` and each field within it: its path, and a value that has nothing but a wrong type there.
fn wrong_values(described: &Value, schema: &Value, path: &str) -> Vec<(String, Value)> {
    let schema = resolved(described, schema);
    // No field takes a fraction, except a payload, which has no type.
    let mut found = Vec::from_iter(schema.get("type").map(|_| (path.to_owned(), json!(1.5))));
    let named = schema["properties"].as_object().into_iter().flatten().map(|(name, inner)| (name.as_str(), inner));
    let others = schema.get("additionalProperties").filter(|inner| inner.is_object()).map(|inner| ("key", inner));
    for (name, inner) in named.chain(others) {
        let within = wrong_values(described, inner, format!("{path}.{name}").trim_start_matches('.'));
        found.extend(within.into_iter().map(|(field, value)| (field, json!({name: value}))));
    }
    if let Some(items) = schema.get("items") {
        let within = wrong_values(described, items, &format!("{path}[0]"));
        found.extend(within.into_iter().map(|(field, value)| (field, json!([value]))));
    }
    found
}

/// The path of a parameter, and a query in which it has a wrong type; `None` for a list of any texts, which cannot have one.
fn wrong_query(described: &Value, parameter: &Value) -> Option<(String, String)> {
    let name = parameter["name"].as_str().unwrap();
    let schema = resolved(described, &parameter["schema"]);
    let is_any_text = |schema: &Value| {
        schema["type"] == "string" && ["enum", "pattern", "format"].iter().all(|rule| schema.get(*rule).is_none())
    };
    match schema.get("items") {
        Some(items) if is_any_text(resolved(described, items)) => None,
        Some(_) => Some((format!("{name}[0]"), format!("?{name}=!"))),
        None if is_any_text(schema) => Some((name.to_owned(), format!("?{name}=a&{name}=b"))),
        None => Some((name.to_owned(), format!("?{name}=!"))),
    }
}

pub async fn a_wrong_type_in_any_field_is_refused_with_its_path(nodes: &Nodes<'_>) {
    let described = nodes.get("/v1/openapi.json").await;
    nodes.ask(Method::PUT, "/v1/clients/keeper", json!({"password": "keepers-own", "roles": ["admin@*"]}), 204).await;
    nodes.get_when("/v1/clients", |page| list(&page["clients"]).iter().any(|one| one["name"] == "keeper")).await;
    // A password would be checked anew, at a tenth of a second, for each namespace that is refused.
    let key = nodes.post("/v1/keys", json!({"client": "keeper"}), 201).await;
    let (mut tried, mut mismatches) = (Vec::new(), Vec::new());
    for (path, operations) in described["paths"].as_object().unwrap() {
        // Query and body are read before anything is looked up.
        let path = path.replace("groups/{id}", "groups/1").replace(['{', '}'], "");
        for (method, operation) in operations.as_object().unwrap() {
            let method: Method = method.to_uppercase().parse().unwrap();
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            let bodies = wrong_values(&described, schema, "").into_iter().filter(|(field, _)| !field.is_empty());
            let bodies = bodies.map(|(field, body)| (field, String::new(), body));
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let queries = parameters.filter(|one| one["in"] == "query").filter_map(|one| wrong_query(&described, one));
            for (field, query, body) in bodies.chain(queries.map(|(field, query)| (field, query, Value::Null))) {
                // Without the header that names a namespace: it would take the place of the parameter.
                let request = nodes.client.request(method.clone(), nodes.url(&format!("{path}{query}")));
                let request = request.bearer_auth(text(&key["key"])).header("sec-fetch-site", "same-origin");
                let request = if body.is_null() { request } else { with_json(request, &body) };
                let (status, problem) = read(send(request).await).await;
                if !matches!(status, 400 | 422) || problem["field"] != field {
                    let detail = &problem["detail"];
                    mismatches.push(format!("{field}: {method} {path}{query} with {body} gets {status}, {detail}"));
                }
                tried.push(field);
            }
        }
    }
    assert!(mismatches.is_empty(), "not refused with their paths:\n{}", mismatches.join("\n"));
    for field in ["tasks[0].retry.attempts", "notices.callback.url", "labels.key", "event[0]", "namespace", "limit"] {
        assert!(tried.iter().any(|one| one == field), "the walk does not reach {field}: {tried:?}");
    }
}

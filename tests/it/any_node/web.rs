//! HTTP behavior that browsers and proxies rely on.

use boomerang_wire::FRAME_BYTES_MAX;
use reqwest::Method;

use super::{Nodes, PANEL_ORIGIN, expect_status, send, task_in_an_hour, text, with_json};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

pub async fn cors_allows_only_listed_origins(nodes: &Nodes<'_>) {
    for (origin, allowed, status) in
        [(PANEL_ORIGIN, Some(PANEL_ORIGIN), 201), ("https://evil.example", None, 403)]
    {
        let preflight = nodes.client.request(Method::OPTIONS, nodes.url("/v1/tasks"));
        let preflight = preflight.header("access-control-request-method", "POST");
        let create = with_json(nodes.request(Method::POST, "/v1/tasks"), &task_in_an_hour("x"));
        for (request, status) in [(preflight, 200), (create, status)] {
            let response = send(request.header("origin", origin)).await;
            let allow_origin =
                response.headers().get(ALLOW_ORIGIN).map(|value| value.to_str().unwrap());
            assert_eq!(
                (response.status().as_u16(), allow_origin),
                (status, allowed),
                "{origin}: {response:?}"
            );
        }
    }
}

pub async fn large_responses_are_compressed(nodes: &Nodes<'_>) {
    let payload = "x".repeat(20_000);
    let path = format!("/v1/tasks/{}", nodes.register(task_in_an_hour(&payload)).await);
    let response = send(nodes.request(Method::GET, &path).header("accept-encoding", "gzip")).await;
    assert_eq!(response.headers()["content-encoding"], "gzip");
    let body = response.bytes().await.unwrap();
    assert!(
        body.starts_with(&GZIP_MAGIC) && body.len() < 2_000,
        "the body should be compressed: {body:?}"
    );
    assert_eq!(
        nodes.get(&path).await["payload"],
        payload,
        "the body should not be compressed without accept-encoding"
    );
}

pub async fn oversized_body_is_rejected(nodes: &Nodes<'_>) {
    let task = task_in_an_hour("x").to_string();
    let request_of_size = |bytes: usize| {
        let request =
            nodes.request(Method::POST, "/v1/tasks").header("content-type", "application/json");
        request.body(format!("{task}{}", " ".repeat(bytes - task.len())))
    };
    expect_status(request_of_size(FRAME_BYTES_MAX), 201).await;
    for _ in nodes.all {
        // Exceed the limit by only one byte, so that the node does not close the connection while
        // the body is still being sent.
        let problem = expect_status(request_of_size(FRAME_BYTES_MAX + 1), 413).await;
        let limit = format!("exceeds {FRAME_BYTES_MAX} bytes");
        assert!(
            text(&problem["detail"]).contains(&limit),
            "the error should state the limit: {problem}"
        );
    }
}

pub async fn responses_have_request_ids(nodes: &Nodes<'_>) {
    let response =
        send(nodes.request(Method::GET, "/v1/tasks").header("x-request-id", "order-7")).await;
    assert_eq!(response.headers()["x-request-id"], "order-7");
    assert!(
        nodes.all.iter().any(|node| node.log().contains(r#" request_id="order-7""#)),
        "a node should log the request ID order-7"
    );
    let url = nodes.url("/v1/tasks");
    let first = send(nodes.client.get(&url)).await;
    let second = send(nodes.client.get(&url)).await;
    assert_ne!(
        first.headers()["x-request-id"],
        second.headers()["x-request-id"],
        "each rejected request should get a unique ID"
    );
}

pub async fn documentation_needs_no_authentication(nodes: &Nodes<'_>) {
    let get = |path: &str| nodes.client.get(nodes.url(path));
    let page = expect_status(get("/docs"), 200).await;
    assert!(!text(&page).contains("//"), "the page must load no external resources: {page}");
    for (file, media_type) in
        [("docs/reference.js", "text/javascript"), ("docs/reference.css", "text/css")]
    {
        assert!(text(&page).contains(file), "the page should load {file}: {page}");
        let response = send(get(&format!("/{file}"))).await;
        assert_eq!(response.headers()["content-type"], format!("{media_type}; charset=utf-8"));
    }
    assert_eq!(expect_status(get("/v1/openapi.json"), 200).await["info"]["title"], "Boomerang");
    let problem = expect_status(get("/v1/tasks"), 401).await;
    let error_page = expect_status(get(text(&problem["type"])), 200).await;
    assert!(
        text(&error_page).contains(text(&problem["code"])),
        "{problem} should link to a page about its code: {error_page}"
    );
}

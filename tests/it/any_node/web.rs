//! What browsers and proxies rely on.

use boomerang_wire::FRAME_BYTES_MAX;
use reqwest::Method;

use super::{Nodes, PANEL, answer, in_an_hour, send, text, with_json};

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

pub async fn only_listed_origins_may_ask(nodes: &Nodes<'_>) {
    for (origin, allowed, status) in [(PANEL, Some(PANEL), 201), ("https://evil.example", None, 403)] {
        let preflight = nodes.client.request(Method::OPTIONS, nodes.url("/v1/tasks"));
        let preflight = preflight.header("access-control-request-method", "POST");
        let create = with_json(nodes.request(Method::POST, "/v1/tasks"), &in_an_hour("x"));
        for (request, status) in [(preflight, 200), (create, status)] {
            let response = send(request.header("origin", origin)).await;
            let told = response.headers().get(ALLOW_ORIGIN).map(|value| value.to_str().unwrap());
            assert_eq!((response.status().as_u16(), told), (status, allowed), "{origin}: {response:?}");
        }
    }
}

pub async fn large_answers_are_compressed(nodes: &Nodes<'_>) {
    let payload = "x".repeat(20_000);
    let path = format!("/v1/tasks/{}", nodes.register(in_an_hour(&payload)).await);
    let response = send(nodes.request(Method::GET, &path).header("accept-encoding", "gzip")).await;
    assert_eq!(response.headers()["content-encoding"], "gzip");
    let body = response.bytes().await.unwrap();
    assert!(body.starts_with(&GZIP_MAGIC) && body.len() < 2_000, "not compressed: {body:?}");
    assert_eq!(nodes.get(&path).await["payload"], payload, "only for those who ask for it");
}

pub async fn a_body_beyond_the_limit_is_refused(nodes: &Nodes<'_>) {
    let task = in_an_hour("x").to_string();
    let of_size = |bytes: usize| {
        let request = nodes.request(Method::POST, "/v1/tasks").header("content-type", "application/json");
        request.body(format!("{task}{}", " ".repeat(bytes - task.len())))
    };
    answer(of_size(FRAME_BYTES_MAX), 201).await;
    for _ in nodes.all {
        // Only the last byte is too much, so the node does not hang up while the body is still being sent.
        let problem = answer(of_size(FRAME_BYTES_MAX + 1), 413).await;
        let limit = format!("more than {FRAME_BYTES_MAX} bytes");
        assert!(text(&problem["detail"]).contains(&limit), "the refusal names the limit: {problem}");
    }
}

pub async fn answers_have_request_ids(nodes: &Nodes<'_>) {
    let given = send(nodes.request(Method::GET, "/v1/tasks").header("x-request-id", "order-7")).await;
    assert_eq!(given.headers()["x-request-id"], "order-7");
    assert!(nodes.all.iter().any(|node| node.log().contains(r#"request{id="order-7"}"#)), "no log has the id order-7");
    let url = nodes.url("/v1/tasks");
    let (first, second) = (send(nodes.client.get(&url)).await, send(nodes.client.get(&url)).await);
    assert_ne!(first.headers()["x-request-id"], second.headers()["x-request-id"], "each refusal has its own");
}

pub async fn anybody_can_read_the_documentation(nodes: &Nodes<'_>) {
    let get = |path: &str| nodes.client.get(nodes.url(path));
    let page = answer(get("/docs"), 200).await;
    assert!(text(&page).contains("/docs/redoc.js") && !text(&page).contains("//"), "it needs only this node: {page}");
    let script = send(get("/docs/redoc.js")).await;
    assert_eq!(script.headers()["content-encoding"], "gzip");
    assert!(script.bytes().await.unwrap().starts_with(&GZIP_MAGIC), "the script is what its header says");
    assert_eq!(answer(get("/v1/openapi.json"), 200).await["info"]["title"], "Boomerang");
    let problem = answer(get("/v1/tasks"), 401).await;
    let advice = answer(get(text(&problem["type"])), 200).await;
    assert!(text(&advice).contains(text(&problem["code"])), "{problem} leads to {advice}");
}

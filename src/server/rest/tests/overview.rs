//! Tests of the endpoints that the panel uses, and of its static files.

use std::io::Read;
use std::time::Duration;

use crate::http::api_routes;

use super::*;

impl TestServer {
    /// Sends a `GET` as the administrator, or a `POST` if there is a body. Asserts success and
    /// returns the response body.
    async fn as_admin(&self, path: &str, body: Value) -> Value {
        let method = if body.is_null() { Method::GET } else { Method::POST };
        let response = self.call("root", method, path, &[], &body).await;
        assert!(response.status.is_success(), "{path}: {}", response.body);
        response.body
    }
}

fn field_values(list: &Value, field: &str) -> Vec<Value> {
    list.as_array()
        .unwrap_or_else(|| panic!("not an array: {list}"))
        .iter()
        .map(|item| item[field].clone())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn task_list_pages_both_ways_and_seeks_to_time() {
    let server = TestServer::start().await;
    for n in 1..=20 {
        let overrides =
            json!({"delay": format!("{n}h"), "name": "n".repeat(n), "labels": {"a": "b"}});
        server.post("/v1/tasks", merged(task(), overrides)).await;
    }
    for filter in ["limit=3", "limit=19", "limit=7&name_prefix=n", "limit=7&label=a=b"] {
        let get_page = async |cursor: &str| {
            server.get(&format!("/v1/tasks?{filter}&cursor={cursor}")).await.body
        };
        let mut page = server.get(&format!("/v1/tasks?{filter}")).await.body;
        let mut earlier_pages = Vec::new();
        assert!(page["previous"].is_null() && page["next"].is_string(), "{page}");
        while let Some(next) = page["next"].as_str().map(str::to_owned) {
            earlier_pages.push(std::mem::replace(&mut page, get_page(&next).await));
        }
        while let Some(expected_page) = earlier_pages.pop() {
            let previous_page = get_page(page["previous"].as_str().unwrap()).await;
            assert_eq!(previous_page["tasks"], expected_page["tasks"], "{filter}");
            assert_eq!(
                get_page(previous_page["next"].as_str().unwrap()).await["tasks"],
                page["tasks"],
                "{filter}"
            );
            page = previous_page;
        }
    }
    let all = server.get("/v1/tasks").await.body["tasks"].clone();
    let page =
        server.get(&format!("/v1/tasks?limit=1&at={}", all[5]["due"].as_str().unwrap())).await.body;
    let previous_page = server
        .get(&format!("/v1/tasks?limit=1&cursor={}", page["previous"].as_str().unwrap()))
        .await
        .body;
    assert_eq!((&previous_page["tasks"][0], &page["tasks"][0]), (&all[4], &all[5]));
}

#[tokio::test(start_paused = true)]
async fn counts_and_rates_respect_access_scope() {
    let server = TestServer::start().await;
    for delay in ["30m", "150m", "160m", "9h"] {
        server.post("/v1/tasks", merged(task(), json!({"delay": delay}))).await;
    }
    server.as_admin("/v1/tasks", merged(task(), json!({"delay": "90m"}))).await;
    server.node.set_receiver_behavior(ReceiverBehavior::Accept);
    server.as_admin("/v1/tasks", merged(task(), json!({"delay": "1ms"}))).await;
    server.node.wait_for_attempts(1).await;
    tokio::time::advance(Duration::from_secs(1)).await;
    let histogram = "/v1/tasks/count?bucket=1h&buckets=3";
    assert_eq!(field_values(&server.get(histogram).await.body["buckets"], "count"), [1, 0, 2]);
    assert_eq!(
        field_values(&server.as_admin(histogram, Value::Null).await["buckets"], "count"),
        [1, 1, 2]
    );
    assert_eq!(
        server.get("/v1/tasks/count").await.body,
        json!({"count": 4, "accuracy": "exact", "buckets": []})
    );
    for (query, status) in
        [("client=root", 403), ("bucket=1h", 400), ("bucket=1h&buckets=201", 400)]
    {
        assert_eq!(
            server.get(&format!("/v1/tasks/count?{query}")).await.problem().0,
            status,
            "{query}"
        );
    }
    let totals = |activity: Value| {
        let sum = |field| {
            field_values(&activity["seconds"], field).iter().filter_map(Value::as_u64).sum::<u64>()
        };
        (sum("registered"), sum("fired"), activity["lateness_p99_ms"].is_number())
    };
    assert_eq!(totals(server.get("/v1/activity").await.body), (4, 0, false));
    assert_eq!(totals(server.as_admin("/v1/activity", Value::Null).await), (6, 1, true));
}

#[tokio::test(start_paused = true)]
async fn dead_letter_alarm_grouping_dry_run_and_edited_replay() {
    let node = TestNode::start().await;
    let dead_letter_ids = [node.create_dead_letter().await, node.create_dead_letter().await];
    let server = TestServer::with_node(node, PanelSettings::default()).await;
    let alarms = server.as_admin("/v1/alarms", Value::Null).await;
    assert!(
        field_values(&alarms["alarms"], "text").contains(&json!("2 dead letters are waiting.")),
        "{alarms}"
    );
    let groups = server.as_admin("/v1/dead-letters/groups", Value::Null).await["groups"].clone();
    assert_eq!(field_values(&groups, "count"), [2]);
    server.node.spawn_bulk_runner();
    for (callback, count) in [(groups[0]["callback"].clone(), 2), (json!("http://other"), 0)] {
        let dry_run = json!({"filter": {"callback": callback}, "dry_run": true});
        let change = server.as_admin("/v1/dead-letters/replay", dry_run).await;
        assert_eq!(
            (&change["resource"], &change["found"]),
            (&json!("dead_letters"), &json!(count))
        );
    }
    assert_eq!(server.node.dead_letters().await.len(), 2);
    // This payload is large enough to be stored separately from its task. The replay fails too, so
    // the new dead letter shows which payload was delivered.
    let edited_payload = "e".repeat(2_000);
    let replay = format!("/v1/dead-letters/{}/replay", dead_letter_ids[0]);
    server.as_admin(&replay, json!({"payload": edited_payload})).await;
    let find_edited = async || {
        server
            .node
            .dead_letters()
            .await
            .into_iter()
            .find(|dead_letter| dead_letter.payload == edited_payload)
    };
    server.node.wait_until("the edited payload is dead-lettered", find_edited).await;
}

#[tokio::test(start_paused = true)]
async fn cluster_control_requires_global_admin() {
    let server = TestServer::start().await;
    let cases = [
        ("nodes/1/drain", Value::Null),
        ("nodes/1/undrain", Value::Null),
        ("nodes/1/forget", Value::Null),
        ("nodes/1/transfer-leaders", Value::Null),
        ("groups/999/verify", Value::Null),
        ("groups/0/move", json!({"from": 1, "to": 2})),
        ("cluster/rebalance", json!({"shards": 1})),
    ];
    for (path, body) in cases {
        // All of these requests are invalid on this node, but only an administrator gets as far as
        // validation.
        for (client, status) in [("visitor", 403), ("root", 400)] {
            let response =
                server.call(client, Method::POST, &format!("/v1/{path}"), &[], &body).await;
            assert_eq!(response.problem().0, status, "{client} at {path}: {}", response.body);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ok_to_stop_names_the_shards_that_need_the_node() {
    let server = TestServer::start().await;
    let check = server.as_admin("/v1/nodes/1/ok-to-stop", Value::Null).await;
    assert_eq!(
        (&check["ok"], &check["blockers"][1]["shard"]),
        (&json!(false), &json!(0)),
        "{check}"
    );
}

#[tokio::test(start_paused = true)]
async fn panel_files_negotiate_gzip_and_reject_path_traversal() {
    let mut gzipped = Vec::new();
    flate2::read::GzEncoder::new(&b"text"[..], flate2::Compression::fast())
        .read_to_end(&mut gzipped)
        .unwrap();
    let gzipped: &'static [u8] = gzipped.leak();
    let files = ["index.html.gz", "assets/a.js.gz"].map(|path| (path.to_owned(), gzipped.into()));
    let built_in = PanelSettings { files: files.into(), ..Default::default() };
    let node = TestNode::start().await;
    let get = async |panel: &PanelSettings, path: &str, name: &str, value: &str| {
        let router = api_routes(
            node.service.clone(),
            RestSettings { panel: panel.clone(), ..Default::default() },
            axum::Router::new(),
        );
        let request = Request::get(path).header(name, value).body(Body::empty()).unwrap();
        let (parts, body) =
            TowerToHyperService::new(router).call(request).await.unwrap().into_parts();
        (parts.status.as_u16(), parts.headers, to_bytes(body, usize::MAX).await.unwrap())
    };
    let (_, headers, body) = get(&built_in, "/", "accept-encoding", "br, gzip").await;
    assert!(
        body == gzipped
            && headers["content-encoding"] == "gzip"
            && headers["cache-control"] == "no-cache",
        "{headers:?}"
    );
    assert!(
        headers["content-security-policy"].to_str().unwrap().starts_with("default-src 'self';")
    );
    assert_eq!(
        get(&built_in, "/", "if-none-match", headers["etag"].to_str().unwrap()).await.0,
        304
    );
    let (_, headers, body) = get(&built_in, "/assets/a.js", "accept-encoding", "gzip;q=0").await;
    assert!(
        body == "text" && headers["cache-control"].to_str().unwrap().ends_with("immutable"),
        "{headers:?}"
    );
    assert_ne!(get(&PanelSettings { is_off: true, ..built_in }, "/", "accept", "*/*").await.0, 200);

    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("assets")).unwrap();
    for name in ["index.html", "secret"] {
        std::fs::write(dir.path().join(name), name).unwrap();
    }
    let from_dir = PanelSettings { dir: Some(dir.path().into()), ..Default::default() };
    assert_eq!(get(&from_dir, "/", "accept", "*/*").await.2, "index.html");
    for path in ["/assets/../secret", "/assets/..%2Fsecret"] {
        let (status, _, body) = get(&from_dir, path, "accept", "*/*").await;
        assert!(status >= 400 && body != "secret", "{path}: {status}, {body:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn queue_reports_oldest_waiting_job() {
    let server = TestServer::start().await;
    let mut oldest = Vec::new();
    for _ in 0..2 {
        server.as_admin("/v1/jobs", json!({"queue": "mail", "handler": "send"})).await;
        oldest.push(server.as_admin("/v1/queues/mail", Value::Null).await["oldest"].clone());
        tokio::time::advance(Duration::from_millis(5)).await;
    }
    assert!(oldest[0].is_string() && oldest[0] == oldest[1], "{oldest:?}");
}

#[tokio::test(start_paused = true)]
async fn events_about_jobs_carry_their_correlation_id() {
    let server = TestServer::start().await;
    server.post("/v1/jobs", json!({"handler": "send", "correlation_id": "order-7"})).await;
    let job_without_correlation_id = server.post("/v1/jobs", json!({"handler": "send"})).await.body;
    server.post("/v1/tasks", task()).await;
    let page = server.get("/v1/events?event=created").await.body;
    assert_eq!(
        field_values(&page["events"], "correlation_id"),
        [json!("order-7"), job_without_correlation_id["id"].clone(), Value::Null]
    );
}

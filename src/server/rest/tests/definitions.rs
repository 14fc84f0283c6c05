//! Tests of schedules, destinations and the callbacks that refer to them.

use super::*;

impl TestServer {
    async fn put(&self, path: &str, body: &Value) -> TestResponse {
        self.call("root", Method::PUT, path, &[], body).await
    }

    async fn read(&self, path: &str) -> Value {
        self.call("root", Method::GET, path, &[], &Value::Null).await.body
    }
}

#[tokio::test(start_paused = true)]
async fn schedule_is_returned_as_it_was_put() {
    let server = TestServer::start().await;
    server.put("/v1/workflows/nap", &json!({"steps": [{"id": "doze", "sleep": "1s"}]})).await;
    let job = json!({
        "queue": "reports", "handler": "nightly", "payload": {"full": true},
        "content_type": "application/json", "timeout": "1m"
    });
    let timing = json!({
        "cron": "0 3 * * *; 0 15 * * SAT", "every": "7d", "phase": "1h", "overlap": "skip",
        "except_cron": "* * 25 DEC *", "until": "2100-01-01T00:00:00.000Z", "labels": {"a": "b"}
    });
    for (name, target) in [
        ("callback", json!({"callback": {"url": "http://10.0.0.2:9000/due"}, "payload": "x"})),
        ("job", json!({"job": job})),
        ("workflow", json!({"workflow": {"name": "nap", "input": {"order": 7}}})),
    ] {
        let path = format!("/v1/schedules/{name}");
        let schedule = merged(timing.clone(), target);
        let created = server.put(&path, &schedule).await;
        assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
        assert_eq!(server.put(&path, &schedule).await.body["change"], "unchanged", "{name}");
        let found = server.read(&path).await;
        for (field, value) in schedule.as_object().unwrap() {
            assert_eq!(&found[field], value, "{field} in {found}");
        }
        for field in ["callback", "payload", "job", "workflow"] {
            assert_eq!(found.get(field), schedule.get(field), "{field} in {found}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn invalid_schedule_names_the_field() {
    let server = TestServer::start().await;
    let url = "http://10.0.0.2:9000/due";
    for (schedule, field) in [
        (json!({"every": "1h"}), "callback"),
        (json!({"every": "1h", "callback": url, "job": {}}), "callback"),
        (json!({"every": "1h", "job": {}, "payload": "x"}), "payload"),
        (json!({"every": "1h", "job": {"queue": "a/b"}}), "job.queue"),
        (json!({"every": "1h", "job": {"key": "k"}}), "job.key"),
        (json!({"callback": url}), "cron"),
        (json!({"callback": url, "cron": "@daily", "phase": "1h"}), "phase"),
        (json!({"callback": url, "cron": "@daily", "spread": "2d"}), "spread"),
    ] {
        let rejected = server.put("/v1/schedules/nightly", &schedule).await;
        assert_eq!(rejected.body["field"], field, "{schedule}: {}", rejected.body);
    }
}

#[tokio::test(start_paused = true)]
async fn destination_lifecycle() {
    let server = TestServer::start().await;
    let path = "/v1/destinations/crm";
    let settings = json!({"url": "http://10.0.0.2:9000/hooks", "rate_limit": 50});
    let credentials = json!({"secrets": ["hidden-1"], "headers": {"Authorization": "hidden-2"}});
    let created = server.put(path, &merged(settings.clone(), credentials)).await;
    assert_eq!(created.status, StatusCode::CREATED, "{}", created.body);
    assert_eq!(server.put(path, &settings).await.status, StatusCode::OK);
    let post =
        async |path: &str, body: Value| server.call("root", Method::POST, path, &[], &body).await;
    assert_eq!(post("/v1/destinations/crm/pause", Value::Null).await.body["paused"], true);
    let found = server.read(path).await;
    assert_eq!(
        json!([found["secret_count"], found["header_names"], found["rate_period"]]),
        json!([1, ["authorization"], "1s"]),
        "omitted credentials should be kept: {found}"
    );
    assert!(!found.to_string().contains("hidden"), "{found}");
    assert_eq!(server.read("/v1/destinations").await, json!({"destinations": [found]}));
    assert_eq!(post("/v1/destinations/crm/resume", Value::Null).await.body["paused"], false);

    for (name, body, status) in [
        ("crm", Value::Null, StatusCode::OK),
        ("new", settings.clone(), StatusCode::OK),
        ("new", Value::Null, StatusCode::NOT_FOUND),
    ] {
        let tested = post(&format!("/v1/destinations/{name}/test"), body).await;
        assert_eq!(tested.status, status, "{}", tested.body);
        assert_eq!(tested.body["ok"] == true, status == StatusCode::OK, "{}", tested.body);
    }
    let without_url = post("/v1/destinations/crm/test", json!({"url": ""})).await;
    assert_eq!(without_url.body["field"], "url", "{}", without_url.body);

    let expected = json!({"destination": "crm", "path": "/orders/17"});
    for callback in [expected.clone(), json!("destination://crm/orders/17")] {
        let task = post("/v1/tasks", json!({"delay": "1h", "callback": callback})).await;
        assert_eq!(server.read(task.header("location")).await["callback"], expected);
    }
    for status in [StatusCode::NO_CONTENT, StatusCode::NOT_FOUND] {
        let deleted = server.call("root", Method::DELETE, path, &[], &Value::Null).await;
        assert_eq!(deleted.status, status, "{}", deleted.body);
    }
}

#[tokio::test(start_paused = true)]
async fn callback_returns_only_header_names() {
    let server = TestServer::start().await;
    let url = "http://10.0.0.2:9000/due";
    let callback = json!({"url": url, "method": "PUT", "headers": {"X-Token": "hidden"}});
    let created = server.post("/v1/tasks", json!({"delay": "1h", "callback": callback})).await;
    assert_eq!(
        server.get(created.header("location")).await.body["callback"],
        json!({"url": url, "method": "PUT", "header_names": ["x-token"]})
    );
}

//! What the panel's pages ask for, and its files.

use std::io::Read;
use std::time::Duration;

use boomerang_service::test_util::Receivers;

use super::*;

impl World {
    /// The body of an answer that must be a success: to a `GET`, or with a body to a `POST`.
    async fn as_keeper(&self, path: &str, body: Value) -> Value {
        let method = if body.is_null() { Method::GET } else { Method::POST };
        let answer = self.ask("keeper", method, path, &[], &body).await;
        assert!(answer.status.is_success(), "{path}: {}", answer.body);
        answer.body
    }
}

fn each(list: &Value, field: &str) -> Vec<Value> {
    list.as_array().unwrap_or_else(|| panic!("no list: {list}")).iter().map(|item| item[field].clone()).collect()
}

#[tokio::test(start_paused = true)]
async fn pages_go_back_as_they_went_forth_and_begin_at_an_instant() {
    let world = World::start().await;
    for n in 1..=20 {
        let more = json!({"delay": format!("{n}h"), "name": "n".repeat(n), "labels": {"a": "b"}});
        world.post("/v1/tasks", with(task(), more)).await;
    }
    for filter in ["limit=3", "limit=19", "limit=7&name=n", "limit=7&label=a=b"] {
        let turn = async |cursor: &str| world.get(&format!("/v1/tasks?{filter}&cursor={cursor}")).await.body;
        let (mut page, mut seen) = (world.get(&format!("/v1/tasks?{filter}")).await.body, Vec::new());
        assert!(page["previous"].is_null() && page["next"].is_string(), "{page}");
        while let Some(next) = page["next"].as_str().map(str::to_owned) {
            seen.push(std::mem::replace(&mut page, turn(&next).await));
        }
        while let Some(earlier) = seen.pop() {
            let back = turn(page["previous"].as_str().unwrap()).await;
            assert_eq!(back["tasks"], earlier["tasks"], "{filter}");
            assert_eq!(turn(back["next"].as_str().unwrap()).await["tasks"], page["tasks"], "{filter}");
            page = back;
        }
    }
    let all = world.get("/v1/tasks").await.body["tasks"].clone();
    let page = world.get(&format!("/v1/tasks?limit=1&at={}", all[5]["due"].as_str().unwrap())).await.body;
    let back = world.get(&format!("/v1/tasks?limit=1&cursor={}", page["previous"].as_str().unwrap())).await.body;
    assert_eq!((&back["tasks"][0], &page["tasks"][0]), (&all[4], &all[5]));
}

#[tokio::test(start_paused = true)]
async fn counts_and_rates_end_at_the_reach_of_the_caller() {
    let world = World::start().await;
    for delay in ["30m", "150m", "160m", "9h"] {
        world.post("/v1/tasks", with(task(), json!({"delay": delay}))).await;
    }
    world.as_keeper("/v1/tasks", with(task(), json!({"delay": "90m"}))).await;
    world.rig.set_receivers(Receivers::Accept);
    world.as_keeper("/v1/tasks", with(task(), json!({"delay": "1ms"}))).await;
    world.rig.attempted(1).await;
    tokio::time::advance(Duration::from_secs(1)).await;
    let histogram = "/v1/tasks/count?bucket=1h&buckets=3";
    assert_eq!(each(&world.get(histogram).await.body["buckets"], "count"), [1, 0, 2]);
    assert_eq!(each(&world.as_keeper(histogram, Value::Null).await["buckets"], "count"), [1, 1, 2]);
    assert_eq!(world.get("/v1/tasks/count").await.body, json!({"count": 4, "accuracy": "exact", "buckets": []}));
    for (query, status) in [("client=keeper", 403), ("bucket=1h", 400), ("bucket=1h&buckets=201", 400)] {
        assert_eq!(world.get(&format!("/v1/tasks/count?{query}")).await.problem().0, status, "{query}");
    }
    let summed = |activity: Value| {
        let sum = |field| each(&activity["seconds"], field).iter().filter_map(Value::as_u64).sum::<u64>();
        (sum("registered"), sum("fired"), activity["lateness_p99_ms"].is_number())
    };
    assert_eq!(summed(world.get("/v1/activity").await.body), (4, 0, false));
    assert_eq!(summed(world.as_keeper("/v1/activity", Value::Null).await), (6, 1, true));
}

#[tokio::test(start_paused = true)]
async fn dead_letters_raise_an_alarm_are_grouped_and_replayed_dry_or_edited() {
    let rig = TestNode::start().await;
    let letters = [rig.bury().await, rig.bury().await];
    let world = World::on(rig, PanelSettings::default()).await;
    let alarms = world.as_keeper("/v1/alarms", Value::Null).await;
    assert!(each(&alarms["alarms"], "text").contains(&json!("2 dead letters are waiting.")), "{alarms}");
    let groups = world.as_keeper("/v1/dead-letters/groups", Value::Null).await["groups"].clone();
    assert_eq!(each(&groups, "count"), [2]);
    let replay = "/v1/dead-letters/replay";
    for (callback, count) in [(groups[0]["callback"].clone(), 2), (json!("http://other"), 0)] {
        let dry = world.as_keeper(replay, json!({"filter": {"callback": callback}, "dry_run": true})).await;
        assert_eq!(each(&dry["replayed"], "task"), vec![Value::Null; count]);
    }
    assert_eq!(world.post(replay, json!({"ids": letters, "payload": "x"})).await.problem().0, 400);
    assert_eq!(world.rig.letters().await.len(), 2);
    // Large enough to lie apart from its task. It fails again, and so shows what was delivered.
    let edited = "e".repeat(2_000);
    world.as_keeper(replay, json!({"ids": [letters[0]], "payload": edited})).await;
    let again = async || world.rig.letters().await.into_iter().find(|letter| letter.payload == edited);
    world.rig.until("the edited payload dies", again).await;
}

#[tokio::test(start_paused = true)]
async fn only_administrators_of_all_namespaces_steer() {
    let world = World::start().await;
    let cases = [
        ("nodes/1/drain", Value::Null),
        ("nodes/1/undrain", Value::Null),
        ("nodes/1/forget", Value::Null),
        ("groups/999/verify", Value::Null),
        ("groups/1/move", json!({"from": 1, "to": 2})),
        ("cluster/rebalance", json!({"shards": 1})),
    ];
    for (path, body) in cases {
        // None of them makes sense on this node, which only an administrator is told.
        for (who, status) in [("visitor", 403), ("keeper", 400)] {
            let answer = world.ask(who, Method::POST, &format!("/v1/{path}"), &[], &body).await;
            assert_eq!(answer.problem().0, status, "{who} at {path}: {}", answer.body);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn files_come_packed_or_plain_and_only_from_their_folder() {
    let mut packed = Vec::new();
    flate2::read::GzEncoder::new(&b"text"[..], flate2::Compression::fast()).read_to_end(&mut packed).unwrap();
    let packed: &'static [u8] = packed.leak();
    let files = ["index.html.gz", "assets/a.js.gz"].map(|path| (path.to_owned(), packed.into()));
    let built_in = PanelSettings { files: files.into(), ..Default::default() };
    let rig = TestNode::start().await;
    let get = async |panel: &PanelSettings, path: &str, name: &str, value: &str| {
        let served = routes(rig.service.clone(), RestSettings { panel: panel.clone(), ..Default::default() });
        let request = Request::get(path).header(name, value).body(Body::empty()).unwrap();
        let (parts, body) = TowerToHyperService::new(served).call(request).await.unwrap().into_parts();
        (parts.status.as_u16(), parts.headers, to_bytes(body, usize::MAX).await.unwrap())
    };
    let (_, headers, body) = get(&built_in, "/", "accept-encoding", "br, gzip").await;
    assert!(
        body == packed && headers["content-encoding"] == "gzip" && headers["cache-control"] == "no-cache",
        "{headers:?}"
    );
    assert!(headers["content-security-policy"].to_str().unwrap().starts_with("default-src 'self';"));
    assert_eq!(get(&built_in, "/", "if-none-match", headers["etag"].to_str().unwrap()).await.0, 304);
    let (_, headers, body) = get(&built_in, "/assets/a.js", "accept-encoding", "gzip;q=0").await;
    assert!(body == "text" && headers["cache-control"].to_str().unwrap().ends_with("immutable"), "{headers:?}");
    assert_ne!(get(&PanelSettings { is_off: true, ..built_in }, "/", "accept", "*/*").await.0, 200);

    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("assets")).unwrap();
    for name in ["index.html", "secret"] {
        std::fs::write(folder.path().join(name), name).unwrap();
    }
    let developed = PanelSettings { folder: Some(folder.path().into()), ..Default::default() };
    assert_eq!(get(&developed, "/", "accept", "*/*").await.2, "index.html");
    for path in ["/assets/../secret", "/assets/..%2Fsecret"] {
        let (status, _, body) = get(&developed, path, "accept", "*/*").await;
        assert!(status >= 400 && body != "secret", "{path}: {status}, {body:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_queue_shows_its_oldest_waiting_job() {
    let world = World::start().await;
    let mut oldest = Vec::new();
    for _ in 0..2 {
        world.as_keeper("/v1/jobs", json!({"queue": "mail", "handler": "send"})).await;
        oldest.push(world.as_keeper("/v1/queues/mail", Value::Null).await["oldest"].clone());
        tokio::time::advance(Duration::from_millis(5)).await;
    }
    assert!(oldest[0].is_string() && oldest[0] == oldest[1], "{oldest:?}");
}

#[tokio::test(start_paused = true)]
async fn events_about_jobs_carry_their_correlation_id() {
    let world = World::start().await;
    world.post("/v1/jobs", json!({"handler": "send", "correlation_id": "order-7"})).await;
    let plain = world.post("/v1/jobs", json!({"handler": "send"})).await.body;
    world.post("/v1/tasks", task()).await;
    let page = world.get("/v1/events?event=registered").await.body;
    assert_eq!(each(&page["events"], "correlation_id"), [json!("order-7"), plain["id"].clone(), Value::Null]);
}

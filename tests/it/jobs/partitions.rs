//! What a worker's requests cost on a queue whose partitions are spread over a cluster.

use reqwest::Method;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::api::rest;
use crate::common::cluster::Cluster;
use crate::common::{TIMEOUT, eventually_within};

const PARTITIONS: usize = 16;
const JOBS: usize = 10 * PARTITIONS;

#[test]
#[ignore = "qualify: cluster"]
fn qualify_worker_needs_one_forwarded_request_per_partition_with_jobs() {
    let cluster = Cluster::with_peers(3, &["--shards", "3"]);
    let node = &cluster.nodes[0];
    let runtime = Runtime::new().unwrap();
    let client = runtime.block_on(async { rest::client() });
    // Returns the response, and the number of requests that the node has forwarded meanwhile.
    let call = |method: Method, path: &str, body: Value| {
        let forwarded = || node.metric("boomerang_requests_forwarded_total") as usize;
        let before = forwarded();
        let (status, response) =
            runtime.block_on(rest::call(&client, node.started.http, method, path, &body));
        assert!(status.is_success(), "{path}: {response}");
        (response, forwarded() - before)
    };
    let post = |path: &str, body: Value| call(Method::POST, path, body);
    let poll = |wait: &str| {
        let claim = json!({"queues": ["q"], "slots": 256, "wait": wait});
        let (response, forwarded) = post("/v1/workers/w/poll", claim);
        (response["leases"].as_array().unwrap().clone(), forwarded)
    };
    call(Method::PUT, "/v1/queues/q", json!({"partitions": PARTITIONS, "lease": "1h"}));
    let jobs = Vec::from_iter((0..JOBS).map(|n| json!({"idempotency_key": format!("~{n}~k")})));
    post("/v1/jobs/batch", json!({"queue": "q", "jobs": jobs}));
    let mut leases = Vec::new();
    eventually_within(TIMEOUT, "all jobs are claimed", || {
        leases.extend(poll("0s").0);
        if leases.len() == JOBS { Ok(()) } else { Err(leases.len()) }
    });
    // Adjacent requests are for different partitions, and one is invalid.
    leases.sort_by_key(|lease| lease["job"]["idempotency_key"].to_string());
    leases[7]["job"]["id"] = "nonsense".into();

    type Item = fn(&Value, &Value) -> Value;
    let batches: [(&str, &str, Item); 3] = [
        ("jobs/heartbeats", "requests", |id, token| json!({"job_id": id, "token": token})),
        ("jobs/steps", "requests", |id, token| {
            let step = json!({"kind": "run", "name": "s", "result": id});
            json!({"job_id": id, "token": token, "steps": [step]})
        }),
        (
            "workers/w/report",
            "reports",
            |id, token| json!({"job_id": id, "outcome": "complete", "report": {"token": token}}),
        ),
    ];
    for (path, field, item) in batches {
        let items = Vec::from_iter(leases.iter().map(|it| item(&it["job"]["id"], &it["token"])));
        eventually_within(TIMEOUT, path, || {
            let (response, forwarded) = post(&format!("/v1/{path}"), json!({field: items}));
            let results = response["results"].as_array().unwrap();
            for (result, lease) in results.iter().zip(&leases) {
                let stored = &result["steps"][0]["result"];
                assert!(stored.is_null() || *stored == lease["job"]["id"], "{result} for {lease}");
            }
            let failed = Vec::from_iter((0..JOBS).filter(|n| results[*n].get("problem").is_some()));
            let is_expected = failed == [7] && forwarded <= PARTITIONS;
            if is_expected { Ok(()) } else { Err(format!("{failed:?}, {forwarded} forwarded")) }
        });
    }

    eventually_within(TIMEOUT, "polls skip the empty partitions", || {
        // A poll starts to watch the partitions only if it has time left after asking them all.
        poll("3s");
        match poll("50ms") {
            (_, 0) => Ok(()),
            (_, forwarded) => Err(forwarded),
        }
    });
    for slot in 0..PARTITIONS {
        post("/v1/jobs", json!({"queue": "q", "idempotency_key": format!("~{slot}~late")}));
        assert_eq!(poll("50s").0.len(), 1, "partition {slot}");
    }
}

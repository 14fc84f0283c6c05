//! Cron schedules, previews, task history, date lists and time zones.

use base64::prelude::{BASE64_STANDARD, Engine};
use boomerang_core::timetable::bundled_zones;
use reqwest::Method;
use serde_json::{Value, json};

use super::{HOUR_MS, Nodes, TestReceiver, events, list, poll_until, text, with_json};
use crate::common::now_ms;

pub async fn cron_schedule_fires_and_records_history(nodes: &Nodes<'_>) {
    let mut receiver = TestReceiver::start().await;
    let path = "/v1/schedules/tick";
    let task = json!({"cron": "* * * * * *", "zone": "Asia/Kolkata", "missed": "all", "callback": receiver.callback()});
    nodes.call(Method::PUT, path, task.clone(), 201).await;
    assert_eq!(nodes.call(Method::PUT, path, task, 200).await["change"], "unchanged");
    let next = nodes.get(&format!("{path}/next-times?limit=2")).await;
    assert!(
        list(&next["times"]).len() == 2 && text(&next["instants"][0]["local"]).ends_with("+05:30"),
        "{next}"
    );
    receiver.next().await;
    nodes.get_until(&format!("{path}/history"), |page| list(&page["occurrences"]).len() >= 2).await;

    nodes.post(&format!("{path}/pause?note=moving"), json!({}), 200).await;
    let schedule = &nodes.get("/v1/schedules").await["schedules"][0];
    assert!(schedule["pause_note"] == "moving" && schedule["missed"] == "all", "{schedule}");
    assert_eq!(nodes.get(&format!("{path}/next-times")).await["times"], json!([]));

    let latest = nodes.get(&format!("{path}/history?limit=1")).await;
    let older = nodes.get(&format!("{path}/history?cursor={}", text(&latest["next"]))).await;
    let both = [list(&latest["occurrences"]), list(&older["occurrences"])].concat();
    assert_ne!(both[0], both[1], "the second page should start after the first");
    assert!(
        both.iter().all(|entry| text(&entry["due"]).ends_with(".000Z")),
        "due times should be whole seconds: {both:?}"
    );
}

pub async fn preview_shows_dst_gaps_and_holidays(nodes: &Nodes<'_>) {
    let holidays = "/v1/date-lists/holidays";
    nodes.call(Method::PUT, holidays, json!({"dates": ["2026-03-09", "2026-01-01"]}), 200).await;
    assert_eq!(
        nodes.get("/v1/date-lists").await["lists"][0]["dates"],
        json!(["2026-01-01", "2026-03-09"])
    );
    let body = json!({
        "cron": "30 2 * * *", "zone": "America/New_York", "except_dates": ["holidays"],
        "from": "2026-03-08T00:00:00Z", "limit": 2, "viewer_zone": "Asia/Tokyo"
    });
    let request = with_json(nodes.request(Method::POST, "/v1/schedules/preview"), &body);
    let preview = poll_until(request, |status, _| status == 200).await;
    assert_eq!(preview["times"], json!(["2026-03-08T07:00:00.000Z", "2026-03-10T06:30:00.000Z"]));
    let shifted = json!({
        "due": "2026-03-08T07:00:00.000Z", "local": "2026-03-08T03:00:00-04:00", "viewer_local": "2026-03-08T16:00:00+09:00",
        "abbreviation": "EDT", "dst": "shifted"
    });
    assert_eq!(preview["instants"][0], shifted);
    assert_eq!(preview["instants"][1]["excluded_by"], "dates:holidays");
    assert!(text(&preview["explanation"]).starts_with("at 02:30 every day"), "{preview}");
    nodes.call(Method::DELETE, holidays, json!({}), 204).await;
    nodes.call(Method::GET, holidays, json!({}), 404).await;

    nodes.post("/v1/zones/update", json!({}), 200).await;
    let zones = nodes.get("/v1/zones").await;
    assert_eq!(zones["version"], zones["bundled_version"]);
}

pub async fn invalid_timetables_are_rejected(nodes: &Nodes<'_>) {
    for (mut task, expected) in [
        (json!({"cron": "0 0 30 2 *"}), "never matches"),
        (json!({"cron": "@daily", "zone": "Mars/Olympus"}), "Mars/Olympus"),
        (json!({"zone": "UTC"}), "cron, every, at:"),
        (json!({"cron": "@daily", "count": 0}), "count:"),
        (json!({"cron": "@daily", "spread": "2d"}), "spread:"),
        (json!({"cron": "@daily", "except_cron": "* * * * *"}), "never due"),
    ] {
        task["callback"] = json!({"url": "tcp://127.0.0.1:1"});
        let problem = nodes.call(Method::PUT, "/v1/schedules/invalid", task, 400).await;
        assert!(
            text(&problem["detail"]).contains(expected),
            "{problem} should contain '{expected}'"
        );
    }
}

/// Requires three nodes. Right after the time zone update, this check calls
/// `events::new_leader_emits_event`, which kills the third node, so both checks share one failover.
pub async fn zone_update_survives_failover(nodes: &Nodes<'_>) {
    const SCHEDULES: usize = 16;
    let task = json!({
        "cron": "0 12 * * *", "zone": "Etc/GMT+1", "start": now_ms() + 24 * HOUR_MS,
        "callback": "tcp://127.0.0.1:1"
    });
    for number in 0..SCHEDULES {
        nodes.call(Method::PUT, &format!("/v1/schedules/noon-{number}"), task.clone(), 201).await;
    }
    let (_, zone_data) = bundled_zones().find(|(name, _)| *name == "Etc/GMT+2").unwrap();
    let update =
        json!({"version": "test", "zones": {"Etc/GMT+1": BASE64_STANDARD.encode(zone_data)}});
    nodes.post("/v1/zones/update", update, 200).await;
    events::new_leader_emits_event(nodes).await;

    let survivors = Nodes {
        all: &nodes.all[..2],
        namespace: nodes.namespace,
        client: nodes.client.clone(),
        next_index: Default::default(),
    };
    let is_moved = |schedule: &&Value| text(&schedule["due"]).ends_with("T14:00:00.000Z");
    let moved = |page: &Value| list(&page["schedules"]).iter().filter(is_moved).count();
    survivors.get_until("/v1/schedules", |page| moved(page) == SCHEDULES).await;
}

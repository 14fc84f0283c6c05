//! Health, readiness and metrics of a real node.

use boomerang_testkit::report_timing;

use crate::common::legacy::{Client, INVALID_REQUEST, password_of};
use crate::common::node::NodeProcess;
use crate::common::receiver::Receiver;
use crate::common::{self, http_get};

/// Names and types of the metrics that dashboards and alerts depend on. Removing one breaks them.
const METRICS: &[(&str, &str)] = &[
    ("boomerang_lateness_seconds", "histogram"),
    ("boomerang_request_duration_seconds", "histogram"),
    ("boomerang_disk_sync_duration_seconds", "histogram"),
    ("boomerang_requests", "counter"),
    ("boomerang_logins_rejected", "counter"),
    ("boomerang_occurrences_missed", "counter"),
    ("boomerang_dead_letters_expired", "counter"),
    ("process_cpu_seconds", "counter"),
    ("boomerang_tasks_created", "counter"),
    ("boomerang_tasks_rejected", "counter"),
    ("boomerang_cancellations", "counter"),
    ("boomerang_dispatches", "counter"),
    ("boomerang_attempts_acknowledged", "counter"),
    ("boomerang_attempts_failed", "counter"),
    ("boomerang_dead_letters", "gauge"),
    ("boomerang_tasks_pending", "gauge"),
    ("boomerang_wheel_timers", "gauge"),
    ("boomerang_wheel_bytes", "gauge"),
    ("boomerang_attempts_in_flight", "gauge"),
    ("boomerang_shards_led", "gauge"),
    ("boomerang_shards_suspended", "gauge"),
    ("boomerang_shards_paused", "gauge"),
    ("boomerang_sessions", "gauge"),
    ("boomerang_connections", "gauge"),
    ("boomerang_log_syncs", "counter"),
    ("boomerang_log_appends", "counter"),
    ("boomerang_peer_messages", "counter"),
    ("boomerang_memtable_bytes", "gauge"),
    ("boomerang_disk_free_bytes", "gauge"),
    ("boomerang_clock_offset_seconds", "gauge"),
    ("boomerang_store_corrupt", "gauge"),
    ("boomerang_scrubbed_bytes", "counter"),
    ("boomerang_scrub_last_pass_timestamp_seconds", "gauge"),
    ("boomerang_stalled", "gauge"),
    ("boomerang_disk_write_age_seconds", "gauge"),
    ("boomerang_disk_sync_age_seconds", "gauge"),
    ("boomerang_leader_lease_age_seconds", "gauge"),
];

#[test]
fn started_node_is_healthy_and_ready() {
    let node = NodeProcess::start(&[]);
    assert_eq!(http_get(node.started.http, "/healthz"), (200, "ok\n".to_owned()));
    assert_eq!(http_get(node.started.http, "/readyz"), (200, "ready\n".to_owned()));
    assert_eq!(http_get(node.started.http, "/nothing").0, 404, "an unknown path should return 404");
}

#[test]
#[ignore = "ci: slow"]
fn node_with_full_disk_stays_ready_and_rejects_tasks() {
    // To simulate a full disk, the restart below sets `--disk-free-min` above any disk's size.
    let mut node = NodeProcess::start(&[]);
    let receiver = Receiver::accepting();
    node.admin().add_client("orders", &receiver.endpoint(), None);
    node.kill();
    node.restart_with(&["--disk-free-min", "1000000000"]);
    assert_eq!(
        http_get(node.started.http, "/healthz").0,
        200,
        "a node with a full disk should be healthy"
    );
    assert_eq!(http_get(node.started.http, "/readyz"), (200, "ready\n".to_owned()));
    assert_eq!((node.metric("boomerang_disk_low"), node.metric("boomerang_ready")), (1.0, 1.0));
    common::eventually("the node logs the cause", || {
        node.log().contains("the disk is nearly full").then_some(())
    });
    // The node also rejects new tasks.
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let rejected = client.register_without_retries(b"x", 0);
    assert_eq!(
        rejected.status,
        common::legacy::ERROR,
        "a node with a full disk must reject tasks: {rejected:?}"
    );
    assert!(rejected.error_message.contains("disk"), "{rejected:?}");
}

#[test]
fn logs_and_api_use_the_same_shard_numbers() {
    let node = NodeProcess::start(&["--shards", "2", "--log", "boomerang_dispatch=debug"]);
    let (status, body) = http_get(node.started.http, "/v1/shards");
    assert_eq!(status, 200, "{body}");
    let map: serde_json::Value = serde_json::from_str(&body).unwrap();
    for index in 0..2 {
        let field = format!(" shard={} term=", map["shards"][index]["shard"]);
        common::eventually(&format!("the log contains '{field}'"), || {
            node.log().contains(&field).then_some(())
        });
    }
    let log = node.log();
    assert!(!log.contains(" shard=2") && !log.contains(" group="), "{log}");
}

#[test]
fn metrics_are_exported_and_updated() {
    let receiver = Receiver::accepting();
    let node = NodeProcess::start(&["--shards", "4"]);
    let (status, page) = http_get(node.started.http, "/metrics");
    assert_eq!(status, 200, "{page}");
    for (name, kind) in METRICS {
        assert!(
            page.contains(&format!("# TYPE {name} {kind}\n")),
            "{name} is not a {kind} in:\n{page}"
        );
        assert!(page.contains(&format!("# HELP {name} ")), "{name} has no help text");
    }
    // Prometheus convention: use only base units, such as seconds and bytes.
    let names = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let non_base_units = names
        .filter(|name| name.split('_').any(|part| ["ms", "us", "ns", "kb", "mb"].contains(&part)));
    assert_eq!(non_base_units.collect::<Vec<_>>(), Vec::<&str>::new());
    assert!(page.ends_with("# EOF\n"), "the EOF marker is needed to detect a truncated page");
    for metric in [
        "tasks_created_total",
        "dispatches_total",
        "attempts_acknowledged_total",
        "tasks_pending",
        "sessions",
        "connections",
    ] {
        assert_eq!(node.metric(&format!("boomerang_{metric}")), 0.0, "{metric}");
    }
    assert_eq!(node.metric("boomerang_lateness_seconds_count"), 0.0);
    // The system shard dispatches no tasks and is not counted.
    node.wait_for_metric("boomerang_shards_led", 4.0);
    assert!(node.metric("boomerang_disk_free_bytes") > 0.0);

    node.admin().add_client("orders", &receiver.endpoint(), None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let syncs = node.metric("boomerang_log_syncs_total");
    client.register_once(b"x", 3_600_000);
    let (due_soon_id, _) = client.register_once(b"y", 600_000);
    let rejected = client.register(b"x", u64::MAX, 0);
    assert_eq!(rejected.status, INVALID_REQUEST, "{rejected:?}");
    assert_eq!(node.metric("boomerang_tasks_created_total"), 2.0);
    assert_eq!(node.metric("boomerang_tasks_rejected_total"), 1.0);
    for (series, expected) in [
        (r#"requests_total{operation="create_task",code="ok"}"#, 2.0),
        (r#"requests_total{operation="create_task",code="invalid_request"}"#, 1.0),
        (r#"request_duration_seconds_count{operation="create_task"}"#, 3.0),
        // This one includes the system shard.
        ("shards", 5.0),
        ("shards_leaderless", 0.0),
        ("leader_changes_total", 4.0),
        ("ready", 1.0),
        ("disk_low", 0.0),
    ] {
        assert_eq!(node.metric(&format!("boomerang_{series}")), expected, "{series}");
    }
    for name in [
        "boomerang_disk_sync_duration_seconds_count",
        "process_cpu_seconds_total",
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_max_fds",
        "process_start_time_seconds",
    ] {
        assert!(node.metric(name) > 0.0, "{name}");
    }
    assert_eq!(node.metric("boomerang_tasks_pending"), 2.0);
    // The node keeps timers only for the next 30 minutes, so only the task due in ten minutes has
    // one.
    assert_eq!(node.metric("boomerang_wheel_timers"), 1.0);
    // The administrator's connection is closed, but the node may not have noticed yet.
    node.wait_for_metric("boomerang_connections", 1.0);
    assert_eq!(node.metric("boomerang_sessions"), 2.0);
    assert!(
        node.metric("boomerang_log_syncs_total") > syncs,
        "acknowledged writes must be synced to disk"
    );
    assert!(node.metric("boomerang_memtable_bytes") > 0.0);
    let cancelled = client.cancel(&due_soon_id);
    assert_eq!(cancelled.status, common::legacy::OK, "{cancelled:?}");
    assert_eq!(node.metric("boomerang_cancellations_total"), 1.0);
    assert_eq!(node.metric("boomerang_wheel_timers"), 0.0);

    for n in 0..5 {
        client.register_once(b"fires", n * 10);
    }
    for _ in 0..5 {
        receiver.expect_payload(b"fires");
    }
    node.wait_for_metric("boomerang_tasks_pending", 1.0);
    assert_eq!(node.metric("boomerang_dispatches_total"), 5.0);
    assert_eq!(node.metric("boomerang_attempts_acknowledged_total"), 5.0);
    assert_eq!(
        node.metric(r#"boomerang_attempts_ended_total{protocol="tcp",outcome="acknowledged"}"#),
        5.0
    );
    assert_eq!(node.metric("boomerang_attempts_failed_total"), 0.0);
    assert_eq!(node.metric("boomerang_attempts_in_flight"), 0.0);

    // The lateness histogram must have cumulative buckets that count every delivery, and a
    // plausible sum.
    let (_, page) = http_get(node.started.http, "/metrics");
    let buckets: Vec<f64> = page
        .lines()
        .filter(|line| line.starts_with("boomerang_lateness_seconds_bucket{le="))
        .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
        .collect();
    assert!(buckets.len() > 10 && buckets.is_sorted(), "{buckets:?}");
    assert_eq!(buckets.last(), Some(&5.0), "{page}");
    assert_eq!(node.metric("boomerang_lateness_seconds_count"), 5.0);
    let sum = node.metric("boomerang_lateness_seconds_sum");
    assert!(sum > 0.0, "{sum}");
    report_timing!(sum < 5.0 * common::LATENESS_MAX_MS as f64 / 1_000.0, "{sum}");
}

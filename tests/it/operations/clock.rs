//! Detecting and repairing clock skew on a real node.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use super::alarms::wait_for_alarms;
use crate::common::legacy::{Client, RetryPolicy, password_of};
use crate::common::node::{NodeProcess, administer, free_address, run_boomerang};
use crate::common::{eventually, eventually_within, now_ms};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Tolerance for comparing two correct clocks, generous enough for any machine.
const TOLERANCE_MS: u64 = 60_000;
/// How long a node waits for a peer to confirm its clock before it trusts its own.
const CLOCK_CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn repair_clock_rewinds_shard_time_after_skew() {
    let temp = tempfile::tempdir().unwrap();
    let clock = temp.path().join("clock");
    // The file holds the clock's offset in microseconds, then its drift.
    std::fs::write(&clock, "3600000000 0\n").unwrap();
    let mut node = NodeProcess::start(&["--shards", "2", "--test-clock", clock.to_str().unwrap()]);
    let unresponsive_receiver = TcpListener::bind("127.0.0.1:0").unwrap();
    // The first attempt times out while the node stops. The second must not become due.
    let retry = RetryPolicy { max_attempts: 2, interval_ms: DAY_MS, ..RetryPolicy::default() };
    node.admin().add_client(
        "orders",
        &unresponsive_receiver.local_addr().unwrap().to_string(),
        Some(retry),
    );
    let login =
        |node: &NodeProcess| Client::login(node.started.tcp, "orders", &password_of("orders"));
    let (dispatched_id, _) = login(&node).register_once(b"taken, and never answered", 0);
    let _connection = unresponsive_receiver.accept().unwrap();
    node.kill();

    std::fs::write(&clock, "0 0\n").unwrap();
    node.restart();
    let mut client = login(&node);
    // The node's clock is correct again, but the shard that dispatched the task has stored a time
    // one hour ahead. Registrations go to the shards round-robin, so some reach that shard.
    let due_times: Vec<(String, u64)> =
        (0..40).map(|_| client.register_once(b"in ten seconds", 10_000)).collect();
    let (delayed_id, due_ms) = due_times.into_iter().max_by_key(|(_, due_ms)| *due_ms).unwrap();
    assert!(
        due_ms.abs_diff(now_ms() + HOUR_MS) < TOLERANCE_MS,
        "the delay must count from the shard's time: {due_ms}"
    );

    let repair = |flags: &[&str]| {
        let output = administer(node.started.tcp, &[&["cluster", "repair-clock"], flags].concat());
        assert_eq!(output.code, Some(0), "{}", output.stderr);
        output.stdout
    };
    let alarm = "A shard's stored time is ahead of this node's clock, so new jobs, runs and delays \
                 are late.";
    wait_for_alarms(&node, "clock_skew", &[alarm]);
    let stdout = repair(&["--dry-run"]);
    assert!(stdout.contains(" s ahead") && !stdout.contains("repaired"), "{stdout}");
    let stdout = repair(&[]);
    assert!(
        stdout.contains("repaired; 1 tasks may have been dispatched early and will be due again"),
        "{stdout}"
    );
    assert!(!repair(&[]).contains("repaired"), "a second repair must change nothing");
    wait_for_alarms(&node, "clock_skew", &[]);
    for _ in 0..40 {
        let (_, due_ms) = client.register_once(b"in ten seconds", 10_000);
        assert!(due_ms.abs_diff(now_ms()) < TOLERANCE_MS, "{due_ms}");
    }

    // Restart to check that the repair was persisted: a new leader knows only the stored state.
    assert_eq!(node.terminate(), Some(0));
    node.restart();
    let cancel = |id: &str| administer(node.started.tcp, &["task", "cancel", id]).stdout;
    let rejection = cancel(&dispatched_id);
    assert!(
        rejection.contains("attempt 1 of occurrence 0 may be in flight"),
        "the dispatched task should be reported as possibly in flight: '{rejection}'"
    );
    assert!(
        cancel(&delayed_id).contains("cancelled"),
        "cancelling a task that was never dispatched should succeed"
    );
}

#[test]
fn node_warns_at_startup_if_clock_is_far_from_stored_time() {
    let temp = tempfile::tempdir().unwrap();
    let clock = temp.path().join("clock");
    let set_clock =
        |hours: u64| std::fs::write(&clock, format!("{} 0\n", hours * HOUR_MS * 1_000)).unwrap();
    set_clock(1);
    let mut node = NodeProcess::start(&["--shards", "1", "--test-clock", clock.to_str().unwrap()]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    Client::login(node.started.tcp, "orders", &password_of("orders"))
        .register_once(b"not today", 100 * HOUR_MS);
    for (hours, warning) in
        [(0, "the latest stored timestamp is ahead"), (26, "the last write is old")]
    {
        assert!(!node.log().contains(warning), "logged too early: {warning}");
        assert_eq!(node.terminate(), Some(0));
        set_clock(hours);
        node.restart();
        assert!(
            node.log().contains(warning),
            "with the clock {hours} h ahead, the node should log: {warning}"
        );
    }
}

#[test]
fn single_node_pauses_if_it_starts_far_ahead_of_its_last_run() {
    const PAUSED: &str = "boomerang_shards_paused";
    let mut node = NodeProcess::start(&["--shards", "2"]);
    let receiver = TcpListener::bind("127.0.0.1:0").unwrap();
    receiver.set_nonblocking(true).unwrap();
    node.admin().add_client("orders", &receiver.local_addr().unwrap().to_string(), None);
    let login =
        |node: &NodeProcess| Client::login(node.started.tcp, "orders", &password_of("orders"));
    login(&node).register_once(b"in 30 days", 30 * DAY_MS);
    let last_run = node.data_dir().join("last-run.json");
    let wait_for_record = |days: u64| {
        eventually("the node records its run", || {
            let text = std::fs::read_to_string(&last_run).ok()?;
            let record: serde_json::Value = serde_json::from_str(&text).unwrap();
            let at_ms = record["at_ms"].as_u64().unwrap();
            (at_ms.abs_diff(now_ms() + days * DAY_MS) < HOUR_MS).then_some(())
        });
    };
    let restart_at = |node: &mut NodeProcess, days: u64| {
        node.kill();
        node.restart_after(Duration::from_millis(days * DAY_MS));
    };
    wait_for_record(0);

    // Start a year ahead, twice. The first start must not record that time as the last run, or the
    // second would not pause.
    for _ in 0..2 {
        restart_at(&mut node, 365);
        node.wait_for_metric(PAUSED, 2.0);
        let response = login(&node).register_without_retries(b"in a second", 1_000);
        assert!(response.task_id.is_empty(), "new work should be rejected: {response:?}");
    }
    let counts = administer(node.started.tcp, &["cluster", "resume", "--dry-run", "--json"]);
    let counts: serde_json::Value = serde_json::from_str(&counts.stdout).unwrap();
    assert_eq!(counts["one_time"], 1, "{counts}");

    // The corrected clock shows a downtime of two weeks, which needs no operator.
    restart_at(&mut node, 14);
    let (_, due_ms) = login(&node).register_once(b"in 30 days", 30 * DAY_MS);
    assert!(due_ms.abs_diff(now_ms() + 44 * DAY_MS) < TOLERANCE_MS, "{due_ms}");
    assert!(receiver.accept().is_err(), "no task should have fired");
    wait_for_record(14);

    restart_at(&mut node, 40);
    node.wait_for_metric(PAUSED, 2.0);
    let resumed = administer(node.started.tcp, &["cluster", "resume", "--overdue", "fire"]);
    assert!(resumed.stdout.contains("resumed 2 of 2 shards"), "{resumed:?}");
    eventually("the overdue task fires", || receiver.accept().ok());
    wait_for_record(40);
}

#[test]
fn backup_from_the_future_is_restored() {
    let temp = tempfile::tempdir().unwrap();
    let [clock, backups, restored] =
        ["clock", "backups", "restored"].map(|name| temp.path().join(name).display().to_string());
    std::fs::write(&clock, format!("{} 0", 365 * DAY_MS * 1_000)).unwrap();
    let node = NodeProcess::start(&["--shards", "1", "--test-clock", &clock]);
    let created = administer(node.started.tcp, &["backup", "create", "--to", &backups]);
    assert_eq!(created.code, Some(0), "{created:?}");
    let output = run_boomerang(&["restore", "--from", &backups, "--data-dir", &restored]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert!(output.stdout.contains("cluster repair-clock"), "{output:?}");
}

#[test]
fn single_node_follows_clock_jump_only_with_flag() {
    for flag in [None, Some("--accept-clock-jump")] {
        let temp = tempfile::tempdir().unwrap();
        let clock = temp.path().join("clock");
        std::fs::write(&clock, "0 0\n").unwrap();
        let flags = ["--shards", "1", "--test-clock", clock.to_str().unwrap()];
        let node = NodeProcess::start(&flags.into_iter().chain(flag).collect::<Vec<_>>());
        std::fs::write(&clock, "3600000000 0\n").unwrap();
        let offset = || node.metric("boomerang_clock_offset_seconds");
        let first_offset = eventually("the node detects the jump", || {
            Some(offset()).filter(|seconds| *seconds > 3_000.0)
        });
        // The offset shrinks at the node's next clock check. By then, the node has logged any
        // warning about the jump.
        eventually("the node checks the clock again", || (offset() < first_offset).then_some(()));
        let has_warned = node.log().contains("jumped too far ahead to follow");
        assert_eq!(has_warned, flag.is_none(), "with {flag:?}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn isolated_node_warns_and_trusts_own_clock_after_timeout() {
    let own_address = free_address();
    let peers = format!("1={own_address},2={},3={}", free_address(), free_address());
    let start = Instant::now();
    let node = NodeProcess::start_unready(&[
        "--shards",
        "1",
        "--node-id",
        "1",
        "--peer-addr",
        &own_address,
        "--peers",
        &peers,
    ]);
    let has_warned = || {
        node.log()
            .contains("no peer has confirmed this node's clock")
            .then_some(())
            .ok_or("not yet")
    };
    eventually_within(3 * CLOCK_CONFIRMATION_TIMEOUT, "the node logs the warning", has_warned);
    assert!(
        start.elapsed() >= CLOCK_CONFIRMATION_TIMEOUT,
        "warned after only {:?}",
        start.elapsed()
    );
}

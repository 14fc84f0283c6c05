//! A node whose clock was wrong, and what an administrator does about it.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use crate::common::legacy::{Client, password_of};
use crate::common::node::{NodeProcess, administer, free_address};
use crate::common::{eventually, eventually_within, now_ms};

const HOUR_MS: u64 = 3_600_000;
/// Clocks that are right differ by less, on any machine.
const ABOUT_MS: u64 = 60_000;
/// A node waits so long for another clock.
const ALONE_AFTER: Duration = Duration::from_secs(30);

#[test]
fn a_time_that_a_wrong_clock_has_left_behind_is_set_back() {
    let temp = tempfile::tempdir().unwrap();
    let clock = temp.path().join("clock");
    // Microseconds that it is ahead, and its drift.
    std::fs::write(&clock, "3600000000 0\n").unwrap();
    let mut node = NodeProcess::start(&["--shards", "2", "--test-clock", clock.to_str().unwrap()]);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    node.admin().add_client("orders", &silent.local_addr().unwrap().to_string(), None);
    let login = |node: &NodeProcess| Client::login(node.started.tcp, "orders", &password_of("orders"));
    let (taken, _) = login(&node).throw(b"taken, and never answered", 0);
    let _connection = silent.accept().unwrap();
    node.kill();

    std::fs::write(&clock, "0 0\n").unwrap();
    node.restart();
    let mut client = login(&node);
    // Only the shard that had something to do has come so far; tasks go to each in turn.
    let dues: Vec<(String, u64)> = (0..40).map(|_| client.throw(b"in ten seconds", 10_000)).collect();
    let (late, due_ms) = dues.into_iter().max_by_key(|(_, due_ms)| *due_ms).unwrap();
    assert!(due_ms.abs_diff(now_ms() + HOUR_MS) < ABOUT_MS, "it counts from where the shard's time stands: {due_ms}");

    let repair = |more: &[&str]| {
        let ended = administer(node.started.tcp, &[&["cluster", "repair-clock"], more].concat());
        assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        ended.stdout
    };
    let shown = repair(&["--dry-run"]);
    assert!(shown.contains(" s ahead") && !shown.contains("set back"), "{shown}");
    let shown = repair(&[]);
    assert!(shown.contains("set back; 1 tasks may have left early, and are due again"), "{shown}");
    assert!(!repair(&[]).contains("set back"), "there is nothing left to do");
    for _ in 0..40 {
        let (_, due_ms) = client.throw(b"in ten seconds", 10_000);
        assert!(due_ms.abs_diff(now_ms()) < ABOUT_MS, "{due_ms}");
    }

    // Whoever leads next knows only what is stored.
    assert_eq!(node.terminate(), Some(0));
    node.restart();
    let cancel = |id: &str| administer(node.started.tcp, &["task", "cancel", id]).stdout;
    let refused = cancel(&taken);
    assert!(refused.contains("attempt 1 of occurrence 0 may be out"), "it has left: '{refused}'");
    assert!(cancel(&late).contains("cancelled"), "it has not");
}

#[test]
fn a_node_that_starts_far_from_the_time_of_what_it_has_stored_says_so() {
    let temp = tempfile::tempdir().unwrap();
    let clock = temp.path().join("clock");
    let set = |hours: u64| std::fs::write(&clock, format!("{} 0\n", hours * HOUR_MS * 1_000)).unwrap();
    set(1);
    let mut node = NodeProcess::start(&["--shards", "1", "--test-clock", clock.to_str().unwrap()]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    Client::login(node.started.tcp, "orders", &password_of("orders")).throw(b"not today", 100 * HOUR_MS);
    for (hours, says) in [(0, "of a time that has not come yet"), (26, "nothing was stored for long")] {
        assert!(!node.log().contains(says), "too soon: {says}");
        assert_eq!(node.terminate(), Some(0));
        set(hours);
        node.restart();
        assert!(node.log().contains(says), "at hour {hours}");
    }
}

#[test]
fn a_lone_node_holds_back_from_a_jump_of_an_hour_unless_it_was_told_to_accept_it() {
    for flag in [None, Some("--accept-clock-jump")] {
        let temp = tempfile::tempdir().unwrap();
        let clock = temp.path().join("clock");
        std::fs::write(&clock, "0 0\n").unwrap();
        let flags = ["--shards", "1", "--test-clock", clock.to_str().unwrap()];
        let node = NodeProcess::start(&flags.into_iter().chain(flag).collect::<Vec<_>>());
        std::fs::write(&clock, "3600000000 0\n").unwrap();
        let behind = || node.metric("boomerang_clock_offset_seconds");
        let first = eventually("it sees the jump", || Some(behind()).filter(|seconds| *seconds > 3_000.0));
        // By its next look it has said what it makes of the first.
        eventually("it looks again", || (behind() < first).then_some(()));
        let is_held_back = node.log().contains("further ahead than this node follows it");
        assert_eq!(is_held_back, flag.is_none(), "with {flag:?}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn a_node_that_hears_no_other_goes_by_its_own_clock_after_a_while_and_says_so() {
    let own = free_address();
    let peers = format!("1={own},2={},3={}", free_address(), free_address());
    let began = Instant::now();
    let node = NodeProcess::start_unready(&["--shards", "1", "--node-id", "1", "--peer-addr", &own, "--peers", &peers]);
    let says = || node.log().contains("no other node has confirmed this one's clock").then_some(()).ok_or("not yet");
    eventually_within(3 * ALONE_AFTER, "it says so", says);
    assert!(began.elapsed() >= ALONE_AFTER, "after only {:?}", began.elapsed());
}

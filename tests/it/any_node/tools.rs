//! `boomtool` and the Rust client.

use std::collections::BTreeSet;
use std::process::Command;

use boomerang_testkit::Process;
use serde_json::{Value, json};

use super::{Nodes, list, task_in_an_hour, text};
use crate::api::scenarios;
use crate::common::TIMEOUT;
use crate::common::node::{ADMIN_PASSWORD, boomtool, run_to_exit};

/// Builds a `boomtool` command for the next node in round-robin order. `line` holds the
/// space-separated arguments.
fn command(nodes: &Nodes<'_>, line: &str) -> Command {
    let mut command = boomtool();
    command.args(line.split(' ')).args(["--addr", &nodes.next().started.tcp.to_string()]);
    command.args(["--namespace", nodes.namespace, "--password", ADMIN_PASSWORD]);
    command
}

/// Runs `boomtool`, asserts that it succeeds and returns its stdout.
fn run_boomtool(nodes: &Nodes<'_>, line: &str) -> String {
    let output = run_to_exit(&mut command(nodes, line), TIMEOUT);
    assert_eq!(output.code, Some(0), "boomtool {line}: {output:?}");
    output.stdout
}

pub async fn boomtool_bulk_cancels_and_watches(nodes: &Nodes<'_>) {
    let unlabelled_id = nodes.register(task_in_an_hour("other")).await;
    let mut task = task_in_an_hour("blue");
    task["labels"] = json!({"team": "blue"});
    let blue_ids = BTreeSet::from([nodes.register(task.clone()).await, nodes.register(task).await]);
    // With `--recent`, the watcher sees the cancellations even if it connects after them.
    let mut watch = command(nodes, "watch --recent --event cancelled --output json");
    let dir = tempfile::tempdir().unwrap();
    let watch = Process::start("boomtool watch", &mut watch, &dir.path().join("log")).unwrap();

    let cancel = "task cancel --label team=blue";
    assert_eq!(run_boomtool(nodes, &format!("{cancel} --dry-run")), "2 tasks would be cancelled\n");
    let page = nodes.get("/v1/tasks?finished=false").await;
    assert_eq!(list(&page["tasks"]).len(), 3, "a dry run should cancel nothing: {page}");
    assert_eq!(run_boomtool(nodes, &format!("{cancel} --yes")), "2 of 2 tasks cancelled\n");
    let page = nodes.get("/v1/tasks?finished=false").await;
    assert!(
        list(&page["tasks"]).len() == 1 && page["tasks"][0]["id"] == unlabelled_id,
        "only {unlabelled_id} should remain: {page}"
    );

    let event: Value = serde_json::from_str(&watch.first_line(TIMEOUT).await.unwrap()).unwrap();
    assert!(
        event["event"] == "cancelled" && blue_ids.contains(text(&event["task"])),
        "expected a cancellation of one of {blue_ids:?}: {event}"
    );
}

pub async fn boomtool_shows_quota_in_each_format(nodes: &Nodes<'_>) {
    nodes.register(task_in_an_hour("x")).await;
    assert_eq!(
        run_boomtool(nodes, "quota set --all --tasks 700"),
        "all clients together  limited\n"
    );
    let is_up_to_date = |stats: &Value| {
        stats["namespace"]["quota"]["tasks"] == 700 && stats["namespace"]["tasks"] == 1
    };
    nodes.get_until("/v1/stats", is_up_to_date).await;
    for (format, expected) in [
        ("table", "1 of 700"),
        ("wide", " quota.tasks=700"),
        ("json", r#""tasks":700"#),
        ("yaml", "\n  tasks: 700\n"),
    ] {
        let output = run_boomtool(nodes, &format!("quota show --output {format}"));
        assert!(
            output.contains(expected),
            "{expected:?} is missing from the {format} output:\n{output}"
        );
    }
}

pub async fn rust_client_passes_top_level_scenarios(nodes: &Nodes<'_>) {
    scenarios::run_top_level(&nodes.next().started.tcp.to_string()).await;
}

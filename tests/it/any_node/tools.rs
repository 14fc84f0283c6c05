//! `boomtool` and the Rust client.

use std::collections::BTreeSet;
use std::process::Command;

use boomerang_testkit::Process;
use serde_json::{Value, json};

use super::{Nodes, in_an_hour, list, text};
use crate::common::PATIENCE;
use crate::common::node::{ADMIN_PASSWORD, boomtool, to_its_end};
use crate::scenarios;

/// `boomtool` with the words of `line`, at the node whose turn it is.
fn command(nodes: &Nodes<'_>, line: &str) -> Command {
    let mut command = boomtool();
    command.args(line.split(' ')).args(["--addr", &nodes.next().started.tcp.to_string()]);
    command.args(["--namespace", nodes.namespace, "--password", ADMIN_PASSWORD]);
    command
}

/// The standard output of a command that must succeed.
fn printed(nodes: &Nodes<'_>, line: &str) -> String {
    let ended = to_its_end(&mut command(nodes, line), PATIENCE);
    assert_eq!(ended.code, Some(0), "boomtool {line}: {ended:?}");
    ended.stdout
}

/// The ids of the tasks that a command prints as JSON.
fn printed_ids(nodes: &Nodes<'_>, line: &str) -> BTreeSet<String> {
    let id = |object: &str| text(&serde_json::from_str::<Value>(object).unwrap()["id"]).to_owned();
    printed(nodes, &format!("{line} --output json")).lines().map(id).collect()
}

pub async fn boomtool_cancels_many_and_watches(nodes: &Nodes<'_>) {
    let other = nodes.register(in_an_hour("other")).await;
    let mut task = in_an_hour("blue");
    task["labels"] = json!({"team": "blue"});
    let blue = BTreeSet::from([nodes.register(task.clone()).await, nodes.register(task).await]);
    // With `--recent` it does not matter whether it has connected by the time they are cancelled.
    let mut watch = command(nodes, "watch --recent --event cancelled --output json");
    let folder = tempfile::tempdir().unwrap();
    let watch = Process::start("boomtool watch", &mut watch, &folder.path().join("log")).unwrap();

    let cancel = "task cancel --all --label team=blue";
    assert_eq!(printed_ids(nodes, &format!("{cancel} --dry-run")), blue, "a dry run lists what the filter names");
    let page = nodes.get("/v1/tasks").await;
    assert_eq!(list(&page["tasks"]).len(), 3, "a dry run cancels nothing: {page}");
    assert_eq!(printed_ids(nodes, &format!("{cancel} --yes")), blue, "the same tasks are cancelled");
    let page = nodes.get("/v1/tasks").await;
    assert!(list(&page["tasks"]).len() == 1 && page["tasks"][0]["id"] == other, "only {other} is left: {page}");

    let event: Value = serde_json::from_str(&watch.line(PATIENCE).await.unwrap()).unwrap();
    assert!(event["event"] == "cancelled" && blue.contains(text(&event["task"])), "not of {blue:?}: {event}");
}

pub async fn boomtool_shows_a_quota_in_each_format(nodes: &Nodes<'_>) {
    nodes.register(in_an_hour("x")).await;
    assert_eq!(printed(nodes, "quota set --all --tasks 700"), "all clients together  limited\n");
    let is_known = |stats: &Value| stats["namespace"]["quota"]["tasks"] == 700 && stats["namespace"]["tasks"] == 1;
    nodes.get_when("/v1/stats", is_known).await;
    for (format, expected) in
        [("table", "1 of 700"), ("wide", " quota.tasks=700"), ("json", r#""tasks":700"#), ("yaml", "\n  tasks: 700\n")]
    {
        let shown = printed(nodes, &format!("quota show --output {format}"));
        assert!(shown.contains(expected), "{expected:?} is missing from the format {format}:\n{shown}");
    }
}

pub async fn the_client_plays_every_scenario(nodes: &Nodes<'_>) {
    scenarios::play_all(&nodes.next().started.tcp.to_string()).await;
}

//! The data directory and the process lifecycle: startup checks, `boomerang inspect`, shutdown and
//! restart.

use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use boomerang_client::Credentials;
use boomerang_core::GroupId;
use boomerang_schema::format::Format;
use boomerang_schema::keys::Key;
use boomerang_schema::overlay::Write;
use boomerang_store::{LogWrite, Store};
use boomerang_testkit::{blocking, report_timing};
use boomerang_wire::proto;
use reqwest::Method;
use serde_json::{Value, json};

use crate::api::rest;
use crate::common::client::client_options;
use crate::common::legacy::{Client, ListTasksRequest, OK, UNAUTHORIZED, password_of};
use crate::common::node::{
    ADMIN_PASSWORD, CommandOutput, NodeProcess, administer, copy_data_dir, restore_data_dir,
    run_boomerang, serve_until_exit,
};
use crate::common::raw::RawConnection;
use crate::common::receiver::{Receiver, ReceiverAction, ServeMode};
use crate::common::tasks::create_all;
use crate::common::{corrupt_log, corrupt_payload, eventually, random_payloads};

/// Maximum time for a node with existing data to print its start line, which reports its listening
/// addresses. A typical start takes a tenth of this.
const START_MAX: Duration = Duration::from_secs(3);

/// Returns the path and contents of every entry under `dir`, sorted by path. Directories have empty
/// contents.
fn contents(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = entry.path().display().to_string();
        if entry.path().is_dir() {
            files.push((name, Vec::new()));
            files.extend(contents(&entry.path()));
        } else {
            files.push((name, std::fs::read(entry.path()).unwrap()));
        }
    }
    files.sort();
    files
}

#[test]
fn old_format_is_rejected_and_left_untouched() {
    let mut node = NodeProcess::start(&["--shards", "2"]);
    node.kill();
    let dir = node.data_dir();
    let identity = r#"{"format": 17, "cluster": "boomerang", "node_id": 1, "shards": 2}"#;
    std::fs::write(dir.join("boomerang.json"), identity).unwrap();
    let before = contents(&dir);
    let path = dir.to_str().unwrap();
    for output in [
        serve_until_exit(&dir, &["--shards", "2", "--accept-data-loss"]),
        run_boomerang(&["dev", "--data-dir", path]),
        inspect(&dir, &[]),
    ] {
        assert_eq!(output.code, Some(1), "{}", output.stderr);
        for expected in [path, "storage format 17", "empty --data-dir"] {
            assert!(output.stderr.contains(expected), "{expected} not found in: {}", output.stderr);
        }
    }
    assert!(contents(&dir) == before, "the directory was modified");
}

#[test]
fn second_process_on_data_dir_is_rejected() {
    let node = NodeProcess::start(&[]);
    let output = serve_until_exit(&node.data_dir(), &[]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert_eq!(output.stdout, "", "a rejected node should print no start line");
    let dir = node.data_dir().display().to_string();
    assert!(output.stderr.contains(&dir), "{}", output.stderr);
    assert!(output.stderr.contains(&format!("pid {}", node.pid())), "{}", output.stderr);
    // The first process is unaffected.
    node.admin();
    assert_eq!(
        output.stderr.lines().filter(|line| line.starts_with("error:")).count(),
        1,
        "{}",
        output.stderr
    );
}

#[test]
fn mismatched_data_dir_is_rejected_and_untouched() {
    let mut node = NodeProcess::start(&["--shards", "4"]);
    assert_eq!(node.terminate(), Some(0), "exit code after SIGTERM");
    let dir = node.data_dir();
    for (flags, expected) in [
        (
            vec!["--shards", "4", "--cluster", "prod"],
            "cluster 'boomerang', not 'prod'; choose another --data-dir or correct --cluster",
        ),
        (
            vec!["--shards", "4", "--node-id", "2"],
            "node 1, not 2; choose another --data-dir or correct --node-id",
        ),
        (vec!["--shards", "8"], "4, not 8; choose another --data-dir or correct --shards"),
    ] {
        let output = serve_until_exit(&dir, &flags);
        assert_eq!(output.code, Some(1), "{flags:?}: {}", output.stderr);
        assert!(output.stderr.contains(expected), "{flags:?}: {}", output.stderr);
    }
    // An unknown format, written by a newer release.
    let identity = dir.join("boomerang.json");
    let original = std::fs::read(&identity).unwrap();
    std::fs::write(&identity, r#"{"format": 4711, "of_the_future": []}"#).unwrap();
    let before = contents(&dir.join("db"));
    let output = serve_until_exit(&dir, &["--shards", "4"]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert!(
        output.stderr.contains("format 4711") && output.stderr.contains("newer"),
        "{}",
        output.stderr
    );
    assert_eq!(contents(&dir.join("db")), before, "the database was modified");
    std::fs::write(&identity, "{ not json").unwrap();
    let output = serve_until_exit(&dir, &["--shards", "4"]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert!(
        output.stderr.contains("boomerang.json") && output.stderr.contains("corrupt"),
        "{}",
        output.stderr
    );
    // The directory still works for the node that owns it.
    std::fs::write(&identity, original).unwrap();
    node.restart();
    node.admin();
}

#[test]
fn dir_with_unrelated_files_is_rejected_and_untouched() {
    let temp = tempfile::tempdir().unwrap();
    std::fs::create_dir(temp.path().join("photos")).unwrap();
    std::fs::write(temp.path().join("photos/cat.jpg"), "meow").unwrap();
    std::fs::write(temp.path().join("thesis.tex"), "years of work").unwrap();
    let before = contents(temp.path());
    let output = serve_until_exit(temp.path(), &[]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert!(
        output.stderr.contains("boomerang.json") && output.stderr.contains("empty"),
        "{}",
        output.stderr
    );
    assert_eq!(contents(temp.path()), before, "the rejected directory was modified");
    // The path is a file, not a directory.
    let output = serve_until_exit(&temp.path().join("thesis.tex"), &[]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert!(output.stderr.contains("thesis.tex"), "{}", output.stderr);
    assert_eq!(contents(temp.path()), before, "the rejected file was modified");
}

#[test]
fn single_node_with_corrupt_log_requires_accept_data_loss() {
    let mut node = NodeProcess::start(&["--shards", "2"]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    for _ in 0..50 {
        client.register_once(&[7; 2_000], 3_600_000);
    }
    node.kill();
    let dir = node.data_dir();
    corrupt_log(&dir);
    let output = serve_until_exit(&dir, &["--shards", "2"]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    for expected in
        ["is corrupt", "cannot be read", "start once with --accept-data-loss to continue"]
    {
        assert!(output.stderr.contains(expected), "{expected} not found in: {}", output.stderr);
    }
    node.restart_with_edited_flags(|flags| flags.push("--accept-data-loss".into()));
    let remaining = node.metric("boomerang_tasks_pending");
    assert!(
        (1.0..50.0).contains(&remaining),
        "only tasks logged before the corruption must survive: {remaining}"
    );
    assert_eq!(node.metric("boomerang_store_corrupt"), 1.0);
    node.kill();
    node.restart();
    assert_eq!(
        node.metric("boomerang_store_corrupt"),
        0.0,
        "only the first start after the corruption should report it"
    );
}

#[tokio::test]
async fn accepting_a_rollback_fences_off_tokens_and_backups() {
    let mut node = NodeProcess::start(&["--shards", "1"]);
    let post = async |node: &NodeProcess, path: &str, body: Value| {
        let path = format!("/v1/{path}");
        rest::call_as(&rest::client(), "admin", node.started.http, Method::POST, &path, &body).await
    };
    let claim = async |node: &NodeProcess| {
        let poll = json!({"worker_id": "w", "wait": "20s"});
        post(node, "queues/q/poll", poll).await.1["leases"][0]["token"].take()
    };
    let origin = |node: &NodeProcess| {
        let repository = tempfile::tempdir().unwrap();
        let path = repository.path().to_str().unwrap();
        administer(node.started.tcp, &["backup", "create", "--to", path]);
        let list = administer(node.started.tcp, &["backup", "list", "--from", path, "--json"]);
        serde_json::from_str::<Value>(&list.stdout).unwrap()["origin"].take()
    };
    let (_, job) = post(&node, "jobs", json!({"queue": "q", "handler": "h"})).await;
    assert_eq!(node.terminate(), Some(0));
    let snapshot = copy_data_dir(&node);
    node.restart();
    let lost_token = claim(&node).await;
    let old_origin = origin(&node);
    node.kill();
    restore_data_dir(&node, &snapshot);
    node.restart_with_edited_flags(|flags| flags.push("--accept-data-loss".into()));

    assert!(claim(&node).await.is_string() && lost_token.is_string());
    let complete = format!("jobs/{}/complete", job["id"].as_str().unwrap());
    let (_, response) = post(&node, &complete, json!({"token": lost_token})).await;
    assert_eq!(response["code"], "stale_lease");
    assert_ne!(origin(&node), old_origin);
}

/// The log loses everything after the corrupt record, including the rows that a compaction has
/// moved there, such as the replica IDs. The state is then far ahead of the log.
#[test]
fn accepting_the_loss_of_old_log_records_keeps_the_flushed_state() {
    let mut node = NodeProcess::start(&["--shards", "2"]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let create = |node: &NodeProcess, count: usize| {
        let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
        for _ in 0..count {
            client.register_once(&[7; 2_000], 3_600_000);
        }
    };
    create(&node, 50);
    assert_eq!(node.terminate(), Some(0));
    node.restart();
    let dir = node.data_dir();
    eventually("the first segment is compacted", || {
        let names =
            std::fs::read_dir(dir.join("db")).unwrap().map(|file| file.unwrap().file_name());
        let segments = names.filter(|name| name.to_string_lossy().starts_with("raft-log-"));
        (segments.count() == 1).then_some(())
    });
    assert_eq!(node.terminate(), Some(0));
    corrupt_log(&dir);
    let output = serve_until_exit(&dir, &["--shards", "2"]);
    assert!(output.stderr.contains("--accept-data-loss"), "{}", output.stderr);

    node.restart_with_edited_flags(|flags| flags.push("--accept-data-loss".into()));
    node.wait_for_metric("boomerang_tasks_pending", 50.0);
    create(&node, 10);
    node.kill();
    node.restart();
    node.wait_for_metric("boomerang_tasks_pending", 60.0);
    assert_eq!(node.metric("boomerang_store_corrupt"), 0.0);
}

/// Corruption is latent if it is in data that the node does not need yet, here a payload that is
/// due in months.
#[test]
fn single_node_reports_latent_corruption_and_keeps_serving() {
    const MONTHS_MS: u64 = 90 * 24 * 3_600_000;
    const PAYLOAD_BYTES: usize = 150_000;
    let mut node = NodeProcess::start(&["--shards", "1"]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let payloads = random_payloads(20, PAYLOAD_BYTES);
    for payload in &payloads {
        client.register_once(payload, MONTHS_MS);
    }
    drop(client);
    assert_eq!(node.terminate(), Some(0));
    let file = corrupt_payload(&node.data_dir(), PAYLOAD_BYTES);

    node.restart();
    node.wait_for_metric("boomerang_store_corrupt", 1.0);
    eventually("the log names the file and gives advice", || {
        let log = node.log();
        (log.contains(&file) && log.contains("restore a backup")).then_some(())
    });
    let status = administer(node.started.tcp, &["cluster", "status"]).stdout;
    assert!(status.contains("CORRUPT") && status.contains(&file), "{status}");
    Client::login(node.started.tcp, "orders", &password_of("orders"))
        .register_once(b"new", MONTHS_MS);

    // Remove the marker and disable the background scrub. `cluster verify` finds the damage too.
    node.kill();
    std::fs::remove_file(node.data_dir().join("db/latent-corruption")).unwrap();
    node.restart_with_edited_flags(|flags| flags.push("--scrub-rate=0".into()));
    assert_eq!(node.metric("boomerang_store_corrupt"), 0.0);
    assert_eq!(administer(node.started.tcp, &["cluster", "verify"]).code, Some(1));
    assert_eq!(node.metric("boomerang_store_corrupt"), 1.0);
    assert!(!node.data_dir().join("db/corruption-detected").exists(), "it should stay latent");
}

#[test]
fn inspect_shows_stopped_node_without_modifying_it() {
    const LATER_MS: u64 = 3_600_000;
    let mut node = NodeProcess::start(&["--shards", "2"]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let (task, due_ms) = client.register_once(b"open sesame", LATER_MS);
    client.register_once(b"another", LATER_MS);
    let (cancelled, _) = client.register_once(b"cancelled", LATER_MS);
    assert_eq!(client.cancel(&cancelled).status, OK);
    node.kill();
    let dir = node.data_dir();
    // After a kill, the Raft log has every change, but the stored state is only as recent as its
    // last flush.
    let before = contents(&dir);
    let report = inspect_json(&dir, &[]);
    let to_apply: u64 = report.groups().map(|group| number(&group["to_apply"])).sum();
    assert!(to_apply > 0 && number(&report.0["tasks"]) < 2, "{:?}", report.0);
    assert_eq!(contents(&dir), before);

    node.restart();
    assert_eq!(node.terminate(), Some(0));
    let before = contents(&dir);
    let report = inspect_json(&dir, &[]);
    let format = u64::from(Format::NEWEST.0);
    for (field, expected) in
        [("format", format), ("node_id", 1), ("shards", 2), ("tasks", 2), ("corrupt_rows", 0)]
    {
        assert_eq!(number(&report.0[field]), expected, "{field} in {:?}", report.0);
    }
    assert_eq!(report.0["cluster"], "boomerang");
    assert_eq!(report.0["clients"], serde_json::json!(["admin", "orders"]));
    assert_eq!(report.groups().map(|group| number(&group["group"])).collect::<Vec<_>>(), [0, 1, 2]);
    for group in report.groups() {
        assert_eq!(number(&group["to_apply"]), 0, "{group}");
        assert_eq!(group["applied"]["index"], group["log"]["last"]["index"], "{group}");
        assert_eq!(
            group["membership"]["voters"],
            serde_json::json!([{ "replica": 1, "node_id": 1 }]),
            "{group}"
        );
        assert_eq!(group["rows"].get("task").map_or(0, number), number(&group["tasks"]), "{group}");
    }
    let group_with_tasks = report.groups().find(|group| number(&group["tasks"]) > 0).unwrap();
    let shard = number(&group_with_tasks["shard"]).to_string();
    let shard_report = inspect_json(&dir, &["--shard", &shard]);
    assert_eq!(shard_report.groups().collect::<Vec<_>>(), [group_with_tasks]);

    let text = |flags: &[&str]| {
        let output = inspect(&dir, flags);
        assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""), "{flags:?}");
        output.stdout
    };
    let summary = text(&[]);
    let heading = format!("node 1 of cluster 'boomerang', 2 shards, format {format}");
    for expected in [&*heading, "2 tasks", "2 clients (admin, orders)", "SHARD", "\nsystem "] {
        assert!(summary.contains(expected), "{expected} not found in:\n{summary}");
    }
    assert!(!summary.contains("Corrupt"), "{summary}");
    let shard_details = text(&["--shard", &shard]);
    for expected in [
        &*format!("\nShard {shard}\n"),
        "voters 1 (node 1)",
        group_with_tasks["digest"].as_str().unwrap(),
        "watermark",
    ] {
        assert!(shard_details.contains(expected), "{expected} not found in:\n{shard_details}");
    }
    let rows = text(&["--rows"]);
    assert_eq!(
        rows.lines().filter(|line| line.starts_with("state") && line.contains(" task id=")).count(),
        2,
        "{rows}"
    );
    let as_json = text(&["--rows", "--json"]);
    assert_eq!(as_json.lines().count(), rows.lines().count());
    let lines: Vec<serde_json::Value> =
        as_json.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(
        lines
            .iter()
            .any(|line| line["row"] == format!("task id={task}") && line["part"] == "state"),
        "{as_json}"
    );
    for expected in [
        &format!(" task id={task} TaskRow"),
        &format!(" due_index due_ms={due_ms} id={task}"),
        " policy id=",
        "open sesame",
    ] {
        assert!(rows.contains(expected), "{expected} not found in:\n{rows}");
    }
    for stdout in [summary, shard_details, rows, as_json] {
        assert!(!stdout.contains("argon2") && !stdout.contains(ADMIN_PASSWORD), "{stdout}");
    }
    assert_eq!(contents(&dir), before, "inspect modified the directory");
    node.restart();
    assert_eq!(node.metric("boomerang_tasks_pending"), 2.0);
}

#[test]
fn inspect_errors_explain_cause_and_fix() {
    let mut node = NodeProcess::start(&["--shards", "2"]);
    let dir = node.data_dir();
    let output = inspect(&dir, &[]);
    assert_eq!((output.code, output.stdout.as_str()), (Some(1), ""));
    for fragment in [
        format!("pid {}", node.pid()),
        dir.display().to_string(),
        "stop it first".into(),
        "boomtool".into(),
    ] {
        assert!(output.stderr.contains(&fragment), "{fragment} not found in: {}", output.stderr);
    }
    node.admin();
    assert_eq!(node.terminate(), Some(0));

    let temp = tempfile::tempdir().unwrap();
    let create_dir_with = |name: &str, files: &[(&str, &str)]| {
        let path = temp.path().join(name);
        std::fs::create_dir(&path).unwrap();
        files.iter().for_each(|(file, text)| std::fs::write(path.join(file), text).unwrap());
        path
    };
    let identity = std::fs::read_to_string(dir.join("boomerang.json")).unwrap();
    let thesis = create_dir_with("thesis", &[("thesis.tex", "years of work")]);
    let before = contents(temp.path());
    let suggestion = format!("did you mean {}?", dir.display());
    for (path, flags, code, expected) in [
        (temp.path().join("missing"), vec![], 1, "No such file or directory"),
        (thesis.join("thesis.tex"), vec![], 1, "cannot read boomerang.json: Not a directory"),
        (create_dir_with("empty", &[]), vec![], 1, "is empty: no node was ever started on it"),
        (
            thesis.clone(),
            vec![],
            1,
            "is not a data directory: it has no boomerang.json; pass the directory",
        ),
        (dir.join("db"), vec![], 1, &suggestion[..]),
        (dir.parent().unwrap().to_owned(), vec![], 1, &suggestion[..]),
        (
            create_dir_with("newer", &[("boomerang.json", r#"{"format": 4711}"#)]),
            vec![],
            1,
            "format 4711",
        ),
        (
            create_dir_with("older", &[("boomerang.json", r#"{"format": 1}"#)]),
            vec![],
            1,
            "the build that wrote it",
        ),
        (
            create_dir_with("damaged", &[("boomerang.json", "{ not json")]),
            vec![],
            1,
            "boomerang.json is corrupt",
        ),
        (create_dir_with("begun", &[("boomerang.json", &identity)]), vec![], 1, "has no database"),
        (dir.clone(), vec!["--shard", "2"], 1, "it contains shards system, 0, 1"),
        (dir.clone(), vec!["--shard", "2", "--rows"], 1, "it contains shards system, 0, 1"),
        (dir.clone(), vec!["--shard", "many"], 2, "--shard"),
        (dir.clone(), vec!["--shard", "4096"], 2, "0 to 4095"),
    ] {
        let output = inspect(&path, &flags);
        assert_eq!(
            (output.code, output.stdout.as_str()),
            (Some(code), ""),
            "{path:?} {flags:?}: {}",
            output.stderr
        );
        assert!(output.stderr.contains(expected), "{path:?} {flags:?}: {}", output.stderr);
        assert!(!output.stderr.contains("panicked"), "{}", output.stderr);
    }
    assert!(
        before.iter().all(|file| contents(temp.path()).contains(file)),
        "inspect modified a file"
    );
    assert_eq!(run_boomerang(&["inspect"]).code, Some(2));
    let help = run_boomerang(&["inspect", "--help"]);
    assert!(help.code == Some(0) && help.stdout.contains("Examples:"), "{}", help.stdout);
}

#[test]
fn inspect_reports_corruption() {
    let mut node = NodeProcess::start(&["--shards", "2"]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    assert_eq!(node.terminate(), Some(0));
    let dir = node.data_dir();
    // Corrupt two state rows, and delete the system shard's log entries between its first and last.
    let last = {
        let store = Store::open(&dir.join("db")).unwrap();
        let meta = Key::shard_meta(GroupId(1));
        let client = Key::client("admin");
        let truncated = store.get_state(&client).unwrap().unwrap()[..40].to_vec();
        store
            .write_state([
                (meta.into(), Write::Put(vec![99])),
                (client.into(), Write::Put(truncated)),
            ])
            .unwrap();
        let system_shard = GroupId::SYSTEM;
        let from = Key::log_entry(system_shard, 0);
        let until = Key::log_end(system_shard);
        let rows = store.scan_log(&from, &until, usize::MAX).unwrap();
        let last = rows.len() as u64 - 1;
        assert!(last > 1, "the log needs an entry between its first and last");
        let deletion = LogWrite::DeleteRange(
            Key::log_entry(system_shard, 1).into(),
            Key::log_entry(system_shard, last).into(),
        );
        store.write_log(vec![deletion]).unwrap();
        store.flush_state(true).unwrap();
        last
    };
    let output = inspect(&dir, &[]);
    assert_eq!(output.code, Some(1), "{}", output.stderr);
    assert!(
        output.stderr.contains(&format!("error: {} rows are corrupt or missing", 2 + last - 1)),
        "{}",
        output.stderr
    );
    for expected in [
        "state shard=system client name=\"admin\" ? ClientRow is corrupt",
        "state shard=0 shard_meta ? ShardMetaRow is corrupt: format 99 is unknown",
        &format!("log   shard=system entries 1 to {} ? they are missing", last - 1),
    ] {
        assert!(output.stdout.contains(expected), "{expected} not found in:\n{}", output.stdout);
    }
    let rows = inspect(&dir, &["--rows"]);
    assert_eq!(rows.code, Some(1));
    assert!(rows.stderr.contains("error: 2 rows are corrupt"), "{}", rows.stderr);
    assert_eq!(
        rows.stdout.lines().filter(|line| line.contains(" ? ")).count(),
        2,
        "{}",
        rows.stdout
    );
    assert!(!rows.stdout.contains("argon2") && !output.stdout.contains("argon2"));
    // Now corrupt the SST files themselves.
    let sst_files =
        contents(&dir.join("db")).into_iter().filter(|(name, _)| name.ends_with(".sst"));
    for (name, mut bytes) in sst_files {
        bytes[..16].fill(0xff);
        std::fs::write(name, bytes).unwrap();
    }
    let output = inspect(&dir, &["--rows"]);
    assert_eq!(output.code, Some(1), "{}", output.stdout);
    assert!(
        output.stderr.contains("Corruption") && output.stderr.contains(".sst"),
        "{}",
        output.stderr
    );
    assert!(!output.stderr.contains("panicked"), "{}", output.stderr);
}

/// The output of `boomerang inspect --json` for a directory without corruption.
struct InspectReport(serde_json::Value);

impl InspectReport {
    fn groups(&self) -> impl Iterator<Item = &serde_json::Value> {
        self.0["groups"].as_array().unwrap().iter()
    }
}

fn number(value: &serde_json::Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

fn inspect_json(dir: &Path, flags: &[&str]) -> InspectReport {
    let output = inspect(dir, &[flags, &["--json"]].concat());
    assert_eq!((output.code, output.stderr.as_str()), (Some(0), ""), "{}", output.stdout);
    assert_eq!(output.stdout.lines().count(), 1, "{}", output.stdout);
    InspectReport(serde_json::from_str(&output.stdout).unwrap())
}

fn inspect(dir: &Path, flags: &[&str]) -> CommandOutput {
    run_boomerang(&[&["inspect", dir.to_str().unwrap()], flags].concat())
}

#[test]
fn usage_errors_name_the_flag() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("data");
    let long = "x".repeat(1_025);
    for (flags, expected) in [
        (vec!["--shards", "0"], "--shards"),
        (vec!["--shards", "many"], "--shards"),
        (vec!["--node-id", "0"], "--node-id"),
        (vec!["--cluster", "a b"], "--cluster"),
        (vec!["--session-timeout", "30"], "--session-timeout"),
        (vec!["--delay-max", "0s"], "--delay-max"),
        (vec!["--payload-max", "1048576"], "--payload-max"),
        (vec!["--frame-max", "1"], "--frame-max"),
        (vec!["--write-timeout", "1ms"], "--write-timeout"),
        (vec!["--connections-max", "0"], "--connections-max"),
        (vec!["--tick-ms", "0"], "--tick-ms"),
        (vec!["--wheel-levels", "99"], "--wheel-levels"),
        (vec!["--timer-window", "1ms"], "--timer-window"),
        (vec!["--disk-free-min", "18446744073709551615"], "--disk-free-min"),
        (vec!["--disk-reserve", "18446744073709551615"], "--disk-reserve"),
        (vec!["--admin-password", &long], "--admin-password"),
        (vec!["--log", "=?="], "--log"),
        (vec!["--no-such-flag"], "--no-such-flag"),
        (vec!["--config", "/nowhere/boomerang.toml"], "/nowhere/boomerang.toml"),
    ] {
        let output = serve_until_exit(&dir, &flags);
        assert_eq!(output.code, Some(2), "{flags:?}: {}", output.stderr);
        assert!(output.stderr.contains(expected), "{flags:?}: {}", output.stderr);
        assert_eq!(output.stdout, "", "{flags:?}");
    }
    assert!(!dir.exists(), "invalid flags must not create the directory");
    let output = run_boomerang(&["serve"]);
    assert_eq!(output.code, Some(2), "without --data-dir: {}", output.stderr);
    assert!(output.stderr.contains("--data-dir"), "{}", output.stderr);
    let output =
        run_boomerang(&["serve", "--data-dir", dir.to_str().unwrap(), "--tcp-addr", "nowhere"]);
    assert_eq!(output.code, Some(2), "with an invalid address: {}", output.stderr);
    assert!(
        output.stderr.contains("--tcp-addr") && output.stderr.contains("nowhere"),
        "{}",
        output.stderr
    );
    for (argument, code) in [("frobnicate", 2), ("--help", 0), ("--version", 0)] {
        let output = run_boomerang(&[argument]);
        assert_eq!(
            output.code,
            Some(code),
            "exit code of 'boomerang {argument}': {}",
            output.stderr
        );
    }
}

#[test]
fn port_in_use_error_names_address_and_flag() {
    let temp = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let dir = temp.path().join("data");
    for flag in ["--tcp-addr", "--http-addr", "--peer-addr"] {
        // Configure peers, because a single node does not open the peer listener.
        let peer_flags =
            ["--peers", "1=127.0.0.1:1", "--cluster-secret", "a secret of many letters"];
        let mut args = [&["serve", "--data-dir", dir.to_str().unwrap()][..], &peer_flags].concat();
        for address_flag in ["--tcp-addr", "--http-addr", "--peer-addr"] {
            args.extend([
                address_flag,
                if address_flag == flag { &address } else { "127.0.0.1:0" },
            ]);
        }
        let output = run_boomerang(&args);
        assert_eq!(output.code, Some(1), "{}", output.stderr);
        assert!(
            output.stderr.contains(&address) && output.stderr.contains(flag),
            "{}",
            output.stderr
        );
    }
}

#[test]
fn node_stops_gracefully_and_restarts_quickly() {
    let receiver = Receiver::accepting();
    let mut node = NodeProcess::start(&["--log", "info,boomerang_store=debug"]);
    node.admin().add_client("orders", &receiver.endpoint(), None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let (due_while_down_id, _) = client.register_once(b"while it is down", 600);
    let (later_id, later_ms) = client.register_once(b"later", 3_600_000);
    let first_start = node.startup_time;
    // Idle connections must not block the shutdown.
    let idle = RawConnection::connect(node.started.tcp);
    let idle_http = RawConnection::connect(node.started.http);
    let start = std::time::Instant::now();
    assert_eq!(node.terminate(), Some(0), "exit code after SIGTERM");
    let stop_duration = start.elapsed();
    drop((idle, idle_http));
    assert!(!node.drain_timed_out(), "idle connections blocked the shutdown");
    report_timing!(stop_duration < Duration::from_secs(5), "it took {stop_duration:?} to stop");
    assert!(node.log().contains("compactions cancelled"), "the shutdown must cancel compactions");
    // The shutdown closes client connections and ends their sessions.
    client.raw.assert_closed();

    node.restart();
    eprintln!(
        "first start {first_start:?}, stop {stop_duration:?}, second start {:?}",
        node.startup_time
    );
    report_timing!(node.startup_time < START_MAX, "the second start took {:?}", node.startup_time);
    // Logins, requests and callbacks work immediately after the restart.
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let delivery = receiver.expect_payload(b"while it is down");
    assert_eq!(
        delivery.task_id, due_while_down_id,
        "the task that became due while the node was down should fire"
    );
    client.register_once(b"now", 0);
    receiver.expect_payload(b"now");
    assert_eq!(
        client.get(&later_id).task.unwrap().expiration_ms,
        later_ms,
        "the due time must survive a restart"
    );
    node.wait_for_metric("boomerang_tasks_pending", 1.0);
    receiver.assert_no_delivery();
}

#[test]
fn shutdown_waits_for_in_flight_attempts() {
    let (release_tx, release_rx) = std::sync::mpsc::channel::<()>();
    let release_rx = std::sync::Mutex::new(release_rx);
    let receiver = Receiver::start(ServeMode::Concurrent, move |payload, _| {
        if payload == b"slow" {
            release_rx.lock().unwrap().recv().unwrap();
        }
        ReceiverAction::Accept
    });
    let mut node = NodeProcess::start(&[]);
    node.admin().add_client("orders", &receiver.endpoint(), None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    client.register_once(b"slow", 0);
    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| {
            // The connection closes when the shutdown begins. Only then may the receiver respond,
            // so the node has to wait for that response.
            client.raw.assert_closed();
            release_tx.send(()).expect("the receiver should be waiting to respond");
        });
        // The receiver reports a delivery only after it responds, so use the metric to detect the
        // in-flight attempt.
        node.wait_for_metric("boomerang_attempts_in_flight", 1.0);
        assert_eq!(node.terminate(), Some(0), "exit code after SIGTERM with an attempt in flight");
        stopping.join().unwrap();
    });
    receiver.expect_payload(b"slow");
    node.restart();
    assert_eq!(
        node.metric("boomerang_tasks_pending"),
        0.0,
        "in-flight attempts must be settled before exit"
    );
    receiver.assert_no_delivery();
}

#[test]
fn killed_node_loses_no_tasks() {
    let receiver = Receiver::accepting();
    let mut node = NodeProcess::start(&[]);
    node.admin().add_client("orders", &receiver.endpoint(), None);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let mut missing: std::collections::BTreeSet<String> =
        (0..50u64).map(|n| client.register_once(b"survivor", 200 + 20 * n).0).collect();
    let (cancelled, _) = client.register_once(b"cancelled", 1_500);
    let response = client.cancel(&cancelled);
    assert_eq!(response.status, OK, "{response:?}");
    // Kill the node while the tasks are firing.
    missing.remove(&receiver.expect_payload(b"survivor").task_id);
    node.kill();
    node.restart();
    eprintln!("start after a kill: {:?}", node.startup_time);
    report_timing!(node.startup_time < START_MAX, "the start took {:?}", node.startup_time);
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    client.register_once(b"sentinel", 1_800);
    let mut has_seen_sentinel = false;
    while !missing.is_empty() || !has_seen_sentinel {
        let delivery = receiver.next();
        assert_ne!(delivery.payload, b"cancelled", "a cancelled task was delivered: {delivery:?}");
        has_seen_sentinel |= delivery.payload == b"sentinel";
        missing.remove(&delivery.task_id);
    }
    node.wait_for_metric("boomerang_tasks_pending", 0.0);
}

#[test]
fn admin_password_is_generated_if_not_set() {
    let mut node = NodeProcess::start_with(&[]);
    let path = node.data_dir().join("admin-password");
    let mode = path.metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode, 0o600, "only the owner may access the password file; its mode is {mode:o}");
    let password = std::fs::read_to_string(&path).unwrap().trim().to_owned();
    assert!(
        password.len() >= 16,
        "a password of {} characters is too short: {password}",
        password.len()
    );
    Client::login(node.started.tcp, "admin", &password);
    let response = Client::connect(node.started.tcp).authenticate("admin", "");
    assert_eq!(response.status, UNAUTHORIZED, "without a password: {response:?}");
    assert!(!node.log().contains(&password), "the password is logged: {}", node.log());
    // The password survives a kill. Repeat several times, because whether the administrator is
    // visible before log replay finishes depends on timing.
    for _ in 0..4 {
        node.kill();
        node.restart();
        Client::login(node.started.tcp, "admin", &password);
        assert_eq!(
            std::fs::read_to_string(&path).unwrap().trim(),
            password,
            "the password file should be unchanged after a kill"
        );
    }
    std::fs::remove_file(&path).unwrap();
    node.kill();
    node.restart();
    Client::login(node.started.tcp, "admin", &password);
    assert!(!path.exists(), "no password may be generated once an administrator exists");
}

#[test]
#[ignore = "ci: slow"]
fn node_replays_log_before_reporting_ready() {
    const TASKS: usize = 20_000;
    let mut node = NodeProcess::start(&[]);
    node.admin().add_client("orders", "127.0.0.1:1", None);
    let credentials = Credentials::Password {
        client_id: "orders".parse().unwrap(),
        password: password_of("orders"),
    };
    let options = client_options(vec![node.started.tcp.to_string()], credentials);
    let task = proto::Task {
        payload: vec![b'x'; 100].into(),
        delay_ms: 3_600_000,
        ..proto::Task::default()
    };
    blocking(async {
        let client = boomerang_client::Client::connect(options).await.unwrap();
        create_all(&client, vec![task; TASKS]).await;
    });
    // Nothing was flushed, so the restarted node must replay the log before it reports ready.
    node.kill();
    node.restart();
    // Check the metric first, because it is the fastest to read.
    assert_eq!(
        node.metric("boomerang_tasks_pending"),
        TASKS as f64,
        "pending tasks when the node reports ready"
    );
    let mut client = Client::login(node.started.tcp, "orders", &password_of("orders"));
    let listed = client.list_all(&ListTasksRequest { limit: 1_000, ..Default::default() }).len();
    assert_eq!(listed, TASKS, "listed tasks just after the node reports ready");
}

#[test]
fn admin_password_flag_applies_only_on_first_start() {
    let mut node = NodeProcess::start(&[]);
    assert!(
        !node.data_dir().join("admin-password").exists(),
        "a password was generated despite --admin-password"
    );
    assert!(!node.log().contains(ADMIN_PASSWORD), "the password is logged: {}", node.log());
    assert_eq!(node.terminate(), Some(0), "exit code after SIGTERM");
    node.restart_with(&["--admin-password", "another one"]);
    let response = Client::connect(node.started.tcp).authenticate("admin", "another one");
    assert_eq!(
        response.status, UNAUTHORIZED,
        "a later --admin-password must be ignored: {response:?}"
    );
    node.admin();
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().permissions().mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn data_dir_is_created_private_and_made_private_again() {
    let temp = tempfile::tempdir().unwrap();
    let data = temp.path().join("data");
    let database = data.join("db");
    let mut node = NodeProcess::start_in(&data, &[]);
    let modes = || [&data, &database, &database.join("CURRENT")].map(|path| mode(path) & 0o777);
    assert_eq!(modes(), [0o700, 0o700, 0o600]);
    node.kill();
    set_mode(&data, 0o755);
    set_mode(&database, 0o775);
    node.restart();
    assert_eq!(modes(), [0o700, 0o700, 0o600]);
    assert!(!node.log().contains("every user can access"), "{}", node.log());
}

#[test]
#[ignore = "ci: needs root"]
fn mount_point_of_another_user_keeps_its_mode_and_gets_private_files() {
    // The modes of two Kubernetes volumes with `fsGroup`.
    for (volume_mode, warns) in [(0o2775, true), (0o2770, false)] {
        let volume = tempfile::tempdir().unwrap();
        std::os::unix::fs::chown(volume.path(), Some(12_345), None).unwrap();
        set_mode(volume.path(), volume_mode);
        let mut node = NodeProcess::start_in(volume.path(), &[]);
        node.terminate();
        assert_eq!(mode(volume.path()), volume_mode);
        for entry in std::fs::read_dir(volume.path()).unwrap() {
            let path = entry.unwrap().path();
            assert_eq!(mode(&path) & 0o077, 0, "{} should be private", path.display());
        }
        assert_eq!(node.log().contains("every user can access"), warns, "{}", node.log());
    }
}

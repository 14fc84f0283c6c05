//! Tests backups and restores with real nodes, on a local directory and on MinIO.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use boomerang_core::{Protocol, Secret};
use boomerang_receiver::{Received, Receiver, Reply};
use boomerang_testkit::cluster::Membership;
use boomerang_testkit::{Process, blocking, clear_boomerang_env, http_get};
use serde_json::Value;
use tokio::sync::mpsc;

use crate::common::cluster::Cluster;
use crate::common::etcd::Etcd;
use crate::common::node::{
    ADMIN_PASSWORD, CommandOutput, NodeProcess, boomerang, boomtool, free_address, run_boomerang,
    run_to_exit, serve_until_exit,
};
use crate::common::{TIMEOUT, eventually, eventually_within};

const UNUSED_CALLBACK: &str = "tcp://127.0.0.1:1";

fn path_text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn single(node: NodeProcess) -> Cluster {
    Cluster { nodes: vec![node] }
}

/// Runs a `boomtool` command whose arguments contain no spaces.
fn ok(cluster: &Cluster, line: &str) -> Vec<Value> {
    cluster.ok(&line.split_whitespace().collect::<Vec<_>>())
}

/// Like [`ok`], and returns a field of the first result.
fn field(cluster: &Cluster, line: &str, name: &str) -> String {
    let results = ok(cluster, line);
    results[0][name].as_str().unwrap_or_else(|| panic!("{line}: {results:?}")).to_owned()
}

/// Runs `boomtool` with the credentials in `line`, if any.
fn run_tool(line: &str) -> CommandOutput {
    let mut command = boomtool();
    clear_boomerang_env(&mut command);
    command.env("BOOMERANG_PROFILES", "/nonexistent").args(line.split_whitespace());
    run_to_exit(&mut command, TIMEOUT)
}

fn restore(from: &Path, data_dir: &Path, flags: &[&str]) -> CommandOutput {
    let args = ["restore", "--from", path_text(from), "--data-dir", path_text(data_dir)];
    run_boomerang(&[&args[..], flags].concat())
}

#[track_caller]
fn assert_succeeds(output: &CommandOutput, expected: &str) {
    assert!(
        output.code == Some(0) && output.stdout.contains(expected),
        "expected success with '{expected}': {output:?}"
    );
}

#[track_caller]
fn assert_fails(output: &CommandOutput, expected: &str) {
    assert!(
        output.code == Some(1) && output.stderr.contains(expected),
        "expected a failure with '{expected}': {output:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_node_continues_all_work() {
    let temp = tempfile::tempdir().unwrap();
    let [key_file, workflow, repository, data_dir] =
        ["key", "wait.yaml", "backups", "data"].map(|name| temp.path().join(name));
    std::fs::write(&key_file, "1f".repeat(32)).unwrap();
    std::fs::write(&workflow, "steps: [{id: wait, signal: go}]").unwrap();
    let (sender, mut deliveries) = mpsc::unbounded_channel();
    let on_delivery = move |received: &Received| {
        let _ = sender.send(received.clone());
        Reply::Accept.into()
    };
    let secret = Some(Secret::new("sealed").unwrap());
    let receiver =
        Receiver::listen(Protocol::Http, "127.0.0.1:0", secret, on_delivery).await.unwrap();
    let key_flag = ["--secrets-key-file", path_text(&key_file)];

    let old = single(NodeProcess::start(&[&key_flag[..], &["--shards", "2"]].concat()));
    ok(&old, "client add orders --new-password s3cret");
    let api_key = field(&old, "client key orders", "key");
    ok(&old, &format!("schedule create nightly --every 1d --callback {UNUSED_CALLBACK}"));
    let job = field(&old, "job create --handler mail", "id");
    ok(&old, &format!("workflow apply {}", workflow.display()));
    let run = field(&old, "run create --workflow wait", "id");
    let callback = format!("--callback http://{}/due --secret sealed", receiver.local_addr());
    let task = field(&old, &format!("task create x --delay 1h {callback}"), "id");
    let create = format!("backup create --to file://{}", repository.display());
    let refused = run_tool(&format!("{create} --addr {} --token {api_key}", old.addresses()));
    assert_fails(&refused, "UNAUTHORIZED");
    assert!(!repository.exists(), "a refused backup should write nothing");
    let fingerprint = field(&old, &create, "secrets_key");
    drop(old);

    assert_succeeds(&run_tool(&format!("backup verify {}", repository.display())), "verified");
    assert_succeeds(&restore(&repository, &data_dir, &["--node-id", "7"]), &fingerprint);
    assert_succeeds(&run_boomerang(&["inspect", path_text(&data_dir)]), "");
    // The shard count comes from the data directory.
    let flags = [&key_flag[..], &["--node-id", "7"]].concat();
    let new = single(NodeProcess::start_in(&data_dir, &flags));
    for credentials in ["--client orders --password s3cret", format!("--token {api_key}").as_str()]
    {
        let listed = run_tool(&format!("task list --addr {} {credentials}", new.addresses()));
        assert_succeeds(&listed, "");
    }
    assert_eq!(field(&new, "schedule get nightly", "state"), "scheduled");
    assert_eq!(field(&new, &format!("job get {job}"), "id"), job);
    ok(&new, "cluster resume --overdue fire");
    ok(&new, &format!("run signal {run} go {{}}"));
    eventually("the workflow run succeeds", || {
        (field(&new, &format!("run get {run}"), "state") == "succeeded").then_some(())
    });
    ok(&new, &format!("task trigger {task}"));
    let received = tokio::time::timeout(TIMEOUT, deliveries.recv()).await.unwrap().unwrap();
    assert!(received.http.as_ref().is_some_and(|http| http.signed), "{received:?}");
}

#[test]
fn failed_restore_leaves_nothing_to_start_from() {
    let temp = tempfile::tempdir().unwrap();
    let [repository, data_dir] = ["backups", "data"].map(|name| temp.path().join(name));
    let old = single(NodeProcess::start(&["--shards", "2"]));
    let url = field(&old, &format!("backup create --to {}", repository.display()), "url");
    assert_fails(&restore(&repository, &old.nodes[0].data_dir(), &[]), "is not empty");
    drop(old);

    // Damage the last shard, so that the others have already been ingested.
    let chunk = Path::new(url.trim_start_matches("file://")).join("0002-000000.lz4");
    let original = std::fs::read(&chunk).unwrap();
    std::fs::write(&chunk, vec![0; original.len()]).unwrap();
    assert_fails(&run_tool(&format!("backup verify --from {url}")), "checksum does not match");
    assert_fails(&restore(&repository, &data_dir, &[]), "checksum does not match");
    assert!(!data_dir.exists(), "a corrupt backup should change nothing");
    std::fs::write(&chunk, original).unwrap();

    // A write beyond the file size limit kills the process. If the signal is ignored, the write
    // fails instead, as on a full disk.
    let restore_with_size_limit = |prelude: &str| {
        let mut shell = Command::new("sh");
        clear_boomerang_env(&mut shell);
        shell.arg("-c").arg(format!("{prelude} ulimit -c 0; ulimit -f 1; \"$@\"; exit $?"));
        shell.arg("sh").arg(boomerang()).args(["restore", "--from", url.as_str(), "--data-dir"]);
        run_to_exit(shell.arg(&data_dir), TIMEOUT)
    };
    assert_fails(&restore_with_size_limit("trap '' XFSZ;"), "File too large");
    assert!(!data_dir.exists(), "a write error should change nothing");
    let killed = restore_with_size_limit("");
    // The shell reports a signal as 128 plus its number.
    assert!(killed.code > Some(128), "{killed:?}");
    assert_fails(&serve_until_exit(&data_dir, &[]), "unfinished restore");
    assert_succeeds(&restore(&repository, &data_dir, &[]), "--shards 2");
    NodeProcess::start_in(&data_dir, &[]).admin();
}

#[test]
fn restore_can_replace_a_lost_admin_password() {
    let temp = tempfile::tempdir().unwrap();
    let [repository, data_dir] = ["backups", "data"].map(|name| temp.path().join(name));
    let old = single(NodeProcess::start(&["--shards", "1"]));
    ok(&old, &format!("backup create --to {}", repository.display()));
    drop(old);

    assert_succeeds(&restore(&repository, &data_dir, &["--new-admin-password", "n3w"]), "Restored");
    let new = single(NodeProcess::start_in(&data_dir, &[]));
    let resume = format!("cluster resume --overdue fire --client admin --addr {}", new.addresses());
    assert_succeeds(&run_tool(&format!("{resume} --password n3w")), "resumed 1 of 1");
    let audit = run_tool(&format!("audit --json --password n3w --addr {}", new.addresses()));
    for expected in ["cluster.restore", "the admin password was replaced", "client.register"] {
        assert_succeeds(&audit, expected);
    }
    let refused = run_tool(&format!("{resume} --password {ADMIN_PASSWORD}"));
    assert_ne!(refused.code, Some(0), "the old password should be rejected: {refused:?}");
}

/// Runs a shell command in `dir`, and returns its output.
fn shell(dir: &Path, line: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", line]).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

#[test]
#[ignore = "ci: needs age and lz4"]
fn encrypted_backups_restore_and_open_with_age() {
    // Compression leaves a text intact in which nothing repeats.
    const MARKER: &str = "Zq8vXk3Jw7TyB1nR5mHd";
    let has_marker =
        |bytes: &[u8]| bytes.windows(MARKER.len()).any(|window| window == MARKER.as_bytes());
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    let [key, other_key, data_dir] = ["key", "other-key", "data"].map(|name| dir.join(name));
    let generate = "age-keygen -o other-key; age-keygen -o key; age-keygen -y key";
    let public_key = String::from_utf8(shell(dir, generate)).unwrap().trim().to_owned();

    let mut old = single(NodeProcess::start(&["--shards", "1"]));
    let create = format!("task create {MARKER} --delay 1h --callback {UNUSED_CALLBACK}");
    let task = field(&old, &create, "id");
    ok(&old, &format!("backup create --to {}/plain", dir.display()));
    assert!(has_marker(&shell(dir, "cat plain/*/*")), "the search should be able to find it");
    ok(&old, &format!("backup create --to {}/manual --encrypt-to {public_key}", dir.display()));
    let scheduled = dir.join("scheduled");
    let schedule = ["--backup-to", path_text(&scheduled), "--backup-encrypt-to", &public_key];
    assert_eq!(old.nodes[0].terminate(), Some(0));
    old.nodes[0].restart_with(&schedule);
    eventually("a scheduled backup is complete", || {
        scheduled.exists().then(|| complete_backups(path_text(&scheduled)).pop())?
    });
    drop(old);

    for name in ["manual", "scheduled"] {
        assert!(!has_marker(&shell(dir, &format!("cat {name}/*/*"))), "{name}");
        let open = format!("age -d -i key {name}/*/0001-000000.lz4.age | lz4 -d");
        assert!(has_marker(&shell(dir, &open)), "{name}");
    }
    let verify = format!("backup verify {}", scheduled.display());
    assert_succeeds(&run_tool(&verify), "  checksums verified");
    let verify_with =
        |key: &Path| run_tool(&format!("{verify} --private-key-file {}", key.display()));
    assert_succeeds(&verify_with(&key), "  verified");
    assert_fails(&verify_with(&other_key), &public_key);
    let verify_plain = format!("backup verify {0}/plain --private-key-file {0}/key", dir.display());
    assert_fails(&run_tool(&verify_plain), "is not encrypted");
    for flags in [&[][..], &["--private-key-file", path_text(&other_key)]] {
        assert_fails(&restore(&scheduled, &data_dir, flags), &public_key);
        assert!(!data_dir.exists(), "a wrong key should change nothing");
    }
    let key_flag = ["--private-key-file", path_text(&key)];
    assert_succeeds(&restore(&scheduled, &data_dir, &key_flag), "Restored");
    let new = single(NodeProcess::start_in(&data_dir, &[]));
    assert_eq!(field(&new, &format!("task get {task}"), "id"), task);
}

/// The URLs of the complete backups, oldest first.
fn complete_backups(repository: &str) -> Vec<String> {
    let listed = run_tool(&format!("backup list {repository} --json"));
    assert_succeeds(&listed, "");
    let entries = listed.stdout.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let complete = entries.filter(|entry| entry["state"] == "complete");
    complete.map(|entry| entry["url"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn empty_successor_does_not_displace_manual_backups() {
    let temp = tempfile::tempdir().unwrap();
    let repository = temp.path().join("backups");
    let create = format!("backup create --to {} --keep 1", repository.display());
    // Two clusters use the repository in turn. `--keep 1` must keep one backup of each.
    let kept = ["lost", "empty"].map(|_| {
        let cluster = single(NodeProcess::start(&["--shards", "1"]));
        ok(&cluster, &create);
        field(&cluster, &create, "url")
    });
    assert_eq!(complete_backups(path_text(&repository)), kept);
    let refused = restore(&repository, &temp.path().join("data"), &[]);
    assert_fails(&refused, &format!("--from {}", kept[0]));
}

/// Waits until a new scheduled backup has appeared, and has been deleted again by retention.
fn wait_for_rotation(repository: &str) {
    let before = complete_backups(repository);
    let added = eventually("a backup is taken", || {
        complete_backups(repository).into_iter().find(|url| !before.contains(url))
    });
    eventually("the backup is deleted", || {
        (!complete_backups(repository).contains(&added)).then_some(())
    });
}

#[test]
#[ignore = "ci: slow"]
fn scheduled_backups_rotate_only_their_own_backups() {
    const LAST_SUCCESS: &str = "boomerang_backup_last_success_timestamp_seconds";
    let temp = tempfile::tempdir().unwrap();
    let repository = path_text(temp.path());
    let flags = |interval: &'static str| {
        let schedule = ["--backup-interval", interval, "--backup-keep", "2"];
        [["--shards", "1", "--backup-to", repository], schedule].concat()
    };
    let mut node = NodeProcess::start(&flags("1s"));
    wait_for_rotation(repository);
    assert_eq!(node.terminate(), Some(0), "exit code after SIGTERM");
    let kept = complete_backups(repository);
    assert!((2..=3).contains(&kept.len()), "{kept:?}");

    // Neither a restarted node nor an empty successor takes a backup before one is due.
    node.restart_with(&flags("1h"));
    for node in [node, NodeProcess::start(&flags("1h"))] {
        eventually("the repository is listed", || (node.metric(LAST_SUCCESS) > 0.0).then_some(()));
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(complete_backups(repository), kept);
    }
    let _empty = NodeProcess::start(&flags("1s"));
    wait_for_rotation(repository);
    assert_eq!(complete_backups(repository)[..kept.len()], kept[..], "the predecessor's backups");
}

#[test]
#[ignore = "ci: cluster"]
fn scheduled_backups_continue_while_any_node_is_down() {
    let temp = tempfile::tempdir().unwrap();
    let repository = path_text(temp.path());
    let schedule = ["--backup-to", repository, "--backup-interval", "1s", "--backup-keep", "1"];
    let mut cluster = Cluster::with_peers(3, &[&["--shards", "1"][..], &schedule].concat());
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate(), Some(0), "exit code after SIGTERM");
        wait_for_rotation(repository);
        node.restart();
    }
}

#[tokio::test]
async fn failing_scheduled_backup_raises_alarm_until_it_succeeds() {
    let temp = tempfile::tempdir().unwrap();
    let blocked = temp.path().join("backups");
    std::fs::write(&blocked, "not a directory").unwrap();
    let flags = ["--shards", "1", "--backup-interval", "1s", "--backup-to", path_text(&blocked)];
    let node = NodeProcess::start(&flags);
    node.wait_for_metric("boomerang_backup_failing", 1.0);
    assert!(node.metric("boomerang_backup_failures_total") >= 1.0);
    boomerang_tls::install_provider();
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = client.get(format!("http://{}/v1/alarms", node.started.http));
    let response = request.basic_auth("admin", Some(ADMIN_PASSWORD)).send().await.unwrap();
    let alarms = response.text().await.unwrap();
    assert!(alarms.contains("backup_failing"), "{alarms}");
    std::fs::remove_file(&blocked).unwrap();
    node.wait_for_metric("boomerang_backup_failing", 0.0);
    assert!(!complete_backups(path_text(&blocked)).is_empty());
}

#[test]
#[ignore = "ci: cluster"]
fn cluster_backed_up_while_adding_a_shard_is_restored_to_three_nodes() {
    let temp = tempfile::tempdir().unwrap();
    let [repository, data_dir] = ["backups", "data"].map(|name| temp.path().join(name));
    let old = Cluster::with_peers(3, &["--shards", "2"]);
    old.preload(&["--tasks", "300", "--batch", "100"]);
    let tasks = ok(&old, "task list --all --finished=false");
    assert!(tasks.len() >= 300, "{} tasks", tasks.len());
    ok(&old, "cluster rebalance --shards 3 --no-wait");
    eventually_within(TIMEOUT, "the new shard has a leader and the backup succeeds", || {
        let (code, _, stderr) = old.run(&["backup", "create", "--to", path_text(&repository)]);
        if code == 0 { Ok(()) } else { Err(stderr) }
    });
    drop(old);

    let restored = restore(&repository, &data_dir, &["--cluster", "new"]);
    assert_succeeds(&restored, "--cluster new --shards 2");
    let etcd = Etcd::start();
    let flags = ["--cluster", "new", "--shards", "2"];
    let new = Cluster::start(3, Membership::ExternalEtcd(etcd.url()), &flags, |node| {
        if node.id == 1 {
            node.data_dir = data_dir.clone();
        }
    });
    new.wait_until_replicated(3);
    ok(&new, "cluster resume --overdue fire");
    // Waits for the restored rebalance to finish.
    ok(&new, "cluster rebalance --shards 3");
    new.assert_replicas_agree();
    assert!(
        ok(&new, "task list --all --finished=false") == tasks,
        "the restored tasks should be identical"
    );
}

#[test]
#[ignore = "ci: cluster"]
fn restore_drill_does_not_stop_the_old_cluster() {
    let temp = tempfile::tempdir().unwrap();
    let [repository, data_dir] = ["backups", "data"].map(|name| temp.path().join(name));
    let mut etcd = Etcd::start();
    let url = etcd.url();
    let flags = |node_id| {
        ["--node-id", node_id, "--shards", "1", "--replicas", "1", "--etcd", url.as_str()]
    };
    let mut old = single(NodeProcess::start(&flags("2")));
    ok(&old, &format!("backup create --to {}", repository.display()));
    let task = field(&old, &format!("task create x --delay 1h --callback {UNUSED_CALLBACK}"), "id");
    assert_succeeds(&restore(&repository, &data_dir, &[]), "Restored");
    assert_fails(&serve_until_exit(&data_dir, &flags("1")), "belongs to another cluster");

    // The old node misses the creation of the restored cluster in its etcd.
    old.stop_process(0);
    etcd.wipe_and_restart();
    let new = single(NodeProcess::start_in(&data_dir, &flags("1")));
    old.continue_process(0);
    let is_excluded = || old.nodes[0].log().contains("belongs to another cluster").then_some(());
    eventually("the old node notices", is_excluded);
    assert_eq!(field(&old, &format!("task get {task}"), "payload"), "x");
    assert_eq!(ok(&new, "task list --all --finished=false"), Vec::<Value>::new());

    drop(new);
    etcd.delete_keys();
    let is_rebuilt = || old.nodes[0].log().contains("placement missing in etcd").then_some(());
    eventually("the old node registers again", is_rebuilt);
    old.nodes[0].kill();
    old.nodes[0].restart();
    assert_eq!(field(&old, &format!("task get {task}"), "payload"), "x");
}

#[test]
#[ignore = "ci: needs MinIO"]
fn backups_work_on_s3() {
    const MINIO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/operations/minio.sh");
    const SECRET: &str = "minio-secret";
    assert_succeeds(&run_to_exit(Command::new(MINIO).arg("install"), 3 * TIMEOUT), "");
    let temp = tempfile::tempdir().unwrap();
    let address = free_address();
    let [objects, log, data_dir] = ["minio", "log", "data"].map(|name| temp.path().join(name));
    // MinIO treats a directory that exists at startup as a bucket.
    std::fs::create_dir_all(objects.join("bucket")).unwrap();
    let mut command = Command::new(MINIO);
    command.args(["server", "--address", address.as_str()]).arg(&objects).env("HOME", temp.path());
    command.envs([("MINIO_ROOT_USER", "test"), ("MINIO_ROOT_PASSWORD", SECRET)]);
    command.envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
    let _minio = Process::start("MinIO", &mut command, &log).unwrap();
    let old = single(NodeProcess::start(&["--shards", "2"]));
    let task = field(&old, &format!("task create x --delay 1h --callback {UNUSED_CALLBACK}"), "id");
    eventually_within(TIMEOUT, "MinIO is ready", || {
        blocking(http_get(&address, "/minio/health/cluster"))
    });

    let with_s3 = |mut command: Command, line: &str, secret: &str| {
        command.env_clear().args(line.split_whitespace());
        command.envs([("BOOMERANG_PROFILES", "/nonexistent"), ("AWS_ALLOW_HTTP", "true")]);
        command.envs([("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", secret)]);
        run_to_exit(command.env("AWS_ENDPOINT_URL", format!("http://{address}")), TIMEOUT)
    };
    let create = |url: &str, secret: &str| {
        let login = format!("--addr {} --password {ADMIN_PASSWORD}", old.addresses());
        with_s3(boomtool(), &format!("backup create --to {url} --keep 1 {login}"), secret)
    };
    let wrong_key = create("s3://bucket/prod", "wrong-secret");
    assert_fails(&wrong_key, "check AWS_SECRET_ACCESS_KEY");
    assert!(!wrong_key.stderr.contains("wrong-secret"), "{wrong_key:?}");
    assert_fails(&create("s3://missing/prod", SECRET), "create the bucket");
    assert_succeeds(&create("s3://bucket/prod", SECRET), "created");
    let second = create("s3://bucket/prod/", SECRET);
    assert_succeeds(&second, "created");
    let url = second.stdout.split(' ').next().unwrap();
    let listed = with_s3(boomtool(), "backup list s3://bucket/prod --json", SECRET);
    assert_succeeds(&listed, url);
    assert_eq!(listed.stdout.lines().count(), 1, "--keep should delete the first: {listed:?}");
    assert_succeeds(&with_s3(boomtool(), &format!("backup verify {url}"), SECRET), "verified");
    assert_fails(&with_s3(boomtool(), "backup verify s3://bucket", SECRET), "no complete backup");

    let line = format!("restore --from s3://bucket/prod --data-dir {}", data_dir.display());
    assert_succeeds(&with_s3(Command::new(boomerang()), &line, SECRET), url);
    let new = single(NodeProcess::start_in(&data_dir, &[]));
    assert_eq!(field(&new, &format!("task get {task}"), "payload"), "x");
}

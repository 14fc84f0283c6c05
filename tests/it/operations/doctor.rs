//! `boomerang doctor`: each problem is provoked, and must be reported with its fix.

use std::fs::Permissions;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use boomerang_testkit::{Certs, clear_boomerang_env};
use etcd_client::{AlarmAction, AlarmType, Client, Permission, PermissionType};
use serde_json::Value;

use crate::common::etcd::Etcd;
use crate::common::node::{
    NodeProcess, boomerang, certs, free_address, run_boomerang, run_to_exit, serve_until_exit,
};
use crate::common::{TIMEOUT, now_ms};

const SECRET: &str = "--cluster-secret 0123456789abcdef";
/// A `--disk-free-min` of 1 EiB.
const MORE_THAN_ANY_DISK: &str = "1099511627776";

/// The output of `--json`.
struct Report(Value);

impl Report {
    /// Asserts that `check` has a finding with `status`, and with `text` in its detail or fix.
    #[track_caller]
    fn has(&self, check: &str, status: &str, text: &str) -> &Self {
        let is_match = |found: &Value| {
            let mentions = |field: &str| found[field].as_str().is_some_and(|it| it.contains(text));
            found["check"] == check
                && found["status"] == status
                && found["fix"].is_null() == (status == "ok")
                && (mentions("detail") || mentions("fix"))
        };
        let is_found = self.0["checks"].as_array().unwrap().iter().any(is_match);
        assert!(is_found, "expected {check}: {status} with '{text}' in {:#}", self.0);
        self
    }
}

fn doctor(dir: &Path, flags: &str) -> Report {
    doctor_in_shell(dir, "exec", flags)
}

/// Runs the shell command `{prefix} boomerang doctor {flags}` in `dir`. Unless `flags` say
/// otherwise, the data directory is `data`, and the ports are free.
fn doctor_in_shell(dir: &Path, prefix: &str, flags: &str) -> Report {
    let mut command = Command::new("sh");
    clear_boomerang_env(&mut command);
    command.arg("-c").arg(format!("{prefix} \"$0\" doctor --json {flags}")).arg(boomerang());
    command.current_dir(dir).env("BOOMERANG_DATA_DIR", "data");
    for listener in ["TCP", "HTTP", "PEER"] {
        command.env(format!("BOOMERANG_{listener}_ADDR"), "127.0.0.1:0");
    }
    let output = run_to_exit(&mut command, TIMEOUT);
    let report: Value =
        serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"));
    assert_eq!(output.code, Some(i32::from(report["status"] == "failed")), "{output:?}");
    Report(report)
}

/// The flags with which `doctor` describes the running `node`.
fn flags_of(node: &NodeProcess) -> String {
    let dir = node.data_dir();
    let started = &node.started;
    format!("--data-dir {} --tcp-addr {} --http-addr {}", dir.display(), started.tcp, started.http)
}

#[test]
fn new_node_is_checked_without_creating_files() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let config = dir.path().join("node.toml");
    let address = free_address();
    let data_dir = data.display();
    let any_port = "127.0.0.1:0";
    let file = format!("data-dir = '{data_dir}'\ntcp-addr = '{address}'\nhttp-addr = '{any_port}'");
    std::fs::write(&config, file).unwrap();
    let output = run_boomerang(&["doctor", "--config", config.to_str().unwrap()]);
    for text in [
        format!("ok       --tcp-addr       {address} is free\n"),
        format!("{data_dir} can be created\n"),
        "fsync            median ".to_owned(),
    ] {
        assert!(output.stdout.contains(&text), "{text}: {output:?}");
    }
    // The speed of this machine's disk is unknown.
    let has_failed = output.stdout.contains("failed   fsync");
    assert_eq!(output.code, Some(i32::from(has_failed)), "{output:?}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the command created a file");

    let output = run_boomerang(&["doctor"]);
    assert!(output.code == Some(2) && output.stderr.contains("--data-dir"), "{output:?}");
}

#[test]
fn data_directory_that_every_user_can_access_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    doctor_in_shell(dir.path(), "mkdir -m 755 data; exec", "").has(
        "permissions",
        "warning",
        "chmod o-rwx",
    );
}

#[test]
fn problems_of_the_machine_are_reported_together() {
    let dir = tempfile::tempdir().unwrap();
    let timedatectl = dir.path().join("timedatectl");
    // Written by a child process: a file that this process has open cannot be executed.
    let script = "printf '#!/bin/sh\\necho no\\n' > timedatectl; chmod +x timedatectl";
    let prefix = format!("{script}; ulimit -n 256; PATH=$PWD BOOMERANG_SHARD=4");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!(
        "--tcp-addr {} --http-addr 192.0.2.1:9974 --insecure-plaintext --backup-to backups \
         --disk-free-min {MORE_THAN_ANY_DISK}",
        listener.local_addr().unwrap()
    );
    doctor_in_shell(dir.path(), &prefix, &flags)
        .has("environment", "warning", "did you mean BOOMERANG_SHARDS?")
        .has("clock", "warning", "timedatectl set-ntp true")
        .has("open files", "failed", "LimitNOFILE")
        .has("free space", "failed", "lower --disk-free-min")
        .has("--tcp-addr", "failed", "ss -ltnp")
        .has("--http-addr", "failed", "ip address")
        .has("backups", "warning", "same file system");
    let file = timedatectl.display();
    let flags = format!("--data-dir {file}/data --backup-to {file}/backups");
    doctor_in_shell(dir.path(), "PATH=/nonexistent", &flags)
        .has("clock", "ok", "not checked")
        .has("data directory", "failed", "chown -R")
        .has("fsync", "failed", "writable")
        .has("backups", "failed", "is not a directory");
}

#[test]
fn running_node_is_recognized() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeProcess::start_with_file_limit(1_000, &["--shards", "1"]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let flags = format!(
        "{} --faktory-addr {} --faktory-secret 0123456789abcdef",
        flags_of(&node),
        listener.local_addr().unwrap()
    );
    doctor(dir.path(), &flags)
        .has("data directory", "ok", &format!("(pid {})", node.pid()))
        .has("--tcp-addr", "ok", "is in use by this node")
        .has("--http-addr", "ok", "is in use by this node")
        .has("--faktory-addr", "failed", "another process")
        .has("open files", "warning", "the running node's limit of 1000");
    assert_eq!(node.exit_code(), None);
    node.admin();
}

#[test]
#[ignore = "ci: several runs"]
fn certificate_problems_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let day = Duration::from_secs(24 * 3_600);
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(now_ms());
    for (name, from, until) in [
        ("expired", now - 9 * day, now - day),
        ("expiring", now - 90 * day, now + day),
        ("future", now + day, now + 9 * day),
    ] {
        let mut params = rcgen::CertificateParams::new(vec!["other".to_owned()]).unwrap();
        params.not_before = from;
        params.not_after = until;
        let key = rcgen::KeyPair::generate().unwrap();
        let cert = params.self_signed(&key).unwrap().pem();
        std::fs::write(dir.path().join(format!("{name}.pem")), cert).unwrap();
        let key_path = dir.path().join(format!("{name}.key"));
        std::fs::write(&key_path, key.serialize_pem()).unwrap();
        std::fs::set_permissions(&key_path, Permissions::from_mode(0o644)).unwrap();
    }
    let peer = certs().flags("node");
    let [_, peer_cert, _, peer_key, _, peer_ca] = &peer;
    let flags = format!(
        "--tls-cert expired.pem --tls-key expired.key --peer-cert expiring.pem --peer-key \
         expiring.key --peer-ca {peer_ca} --etcd https://127.0.0.1:1 --etcd-cert future.pem \
         --etcd-key expired.key"
    );
    doctor(dir.path(), &flags)
        .has("configuration", "failed", "--peer-cert")
        .has("--tls-cert", "failed", "expired at")
        .has("--tls-cert", "warning", "--node NAME,127.0.0.1")
        .has("--tls-cert", "warning", "chmod o-rwx expired.key")
        .has("--peer-cert", "warning", "renew the certificate")
        .has("--peer-cert", "failed", "that --peer-ca has signed")
        .has("--etcd-cert", "failed", "not valid until")
        .has("--etcd-cert", "failed", "use the key that was created");
    let flags = format!(
        "--tls-cert {peer_cert} --tls-key {peer_key} {} --peers 1=127.0.0.2:1",
        peer.join(" ")
    );
    doctor(dir.path(), &flags).has("--tls-cert", "ok", "expires in").has(
        "--peer-cert",
        "failed",
        "not valid for 127.0.0.2",
    );
}

#[test]
#[ignore = "ci: cluster"]
fn peers_and_their_clocks_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    let mut etcd = Etcd::start();
    let url = etcd.url();
    let address = free_address();
    let mut node = NodeProcess::start(&[
        "--etcd",
        &url,
        "--peer-addr",
        &address,
        "--replicas",
        "1",
        "--shards",
        "1",
    ]);
    let cluster = format!("--etcd {url} {}", certs().flags("node").join(" "));
    let own_flags = format!("{cluster} {} --peer-addr {address}", flags_of(&node));
    doctor(dir.path(), &own_flags)
        .has("--peer-addr", "ok", "this node")
        .has("--peer-cert", "ok", "expires in")
        .has("node 1", "ok", "round trip")
        .has("clock offset", "ok", "node 1");

    // The clock is 5 s ahead, without drift.
    std::fs::write(dir.path().join("clock"), "5000000 0").unwrap();
    doctor(dir.path(), &format!("{cluster} --node-id 2 --test-clock clock"))
        .has("--shards", "failed", "set --shards 1")
        .has("clock offset", "failed", "behind this machine");

    let nodes = [("node".to_owned(), "127.0.0.1")];
    let foreign = Certs::generate(boomerang(), &dir.path().join("certs"), nodes).unwrap();
    let flags = format!("--etcd {url} --node-id 2 {}", foreign.flags("node").join(" "));
    doctor(dir.path(), &flags).has("node 1", "failed", "the same --peer-ca");
    doctor(dir.path(), &cluster).has("--node-id", "warning", "choose another --node-id");
    assert_eq!(node.exit_code(), None);

    // Without etcd, the addresses come from the data directory.
    etcd.kill();
    doctor(dir.path(), &own_flags)
        .has("etcd", "failed", "start etcd")
        .has("node 1", "ok", &address);
    node.kill();
    let flags = format!("{SECRET} --node-id 2 --peers 1={address},2=127.0.0.1:1");
    doctor(dir.path(), &flags).has("node 1", "warning", "start that node");
}

#[test]
#[ignore = "ci: etcd"]
fn etcd_alarms_and_permissions_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    let etcd = Etcd::start();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut client = runtime.block_on(Client::connect([etcd.url()], None)).unwrap();
    let flags = format!("{SECRET} --etcd {}", etcd.url());

    runtime.block_on(client.alarm(AlarmAction::Activate, AlarmType::Nospace, None)).unwrap();
    // This endpoint accepts connections, but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    doctor(dir.path(), &format!("{flags},http://{}", silent.local_addr().unwrap()))
        .has("etcd", "failed", "etcdctl alarm disarm")
        .has("etcd", "failed", "start etcd");
    runtime.block_on(client.alarm(AlarmAction::Deactivate, AlarmType::Nospace, None)).unwrap();
    let response = runtime.block_on(client.get("key", None)).unwrap();
    assert_eq!(response.header().unwrap().revision(), 1, "the command changed a key");

    for (name, access) in [("root", PermissionType::Readwrite), ("reader", PermissionType::Read)] {
        let keys = Permission::new(access, "/boomerang/").with_prefix();
        runtime.block_on(client.user_add(name, "password", None)).unwrap();
        runtime.block_on(client.role_add(name)).unwrap();
        runtime.block_on(client.role_grant_permission(name, keys)).unwrap();
        runtime.block_on(client.user_grant_role(name, name)).unwrap();
    }
    runtime.block_on(client.auth_enable()).unwrap();
    for (credentials, status, text) in [
        ("", "failed", "set --etcd-user"),
        ("--etcd-user root --etcd-password wrong", "failed", "set --etcd-user"),
        (
            "--etcd-user reader --etcd-password password",
            "failed",
            "readwrite /boomerang/boomerang/",
        ),
        ("--etcd-user root --etcd-password password", "ok", "version 3."),
    ] {
        doctor(dir.path(), &format!("{flags} {credentials}")).has("etcd", status, text);
    }
}

#[test]
#[ignore = "ci: etcd"]
fn etcd_tls_is_checked() {
    let dir = tempfile::tempdir().unwrap();
    let certs = Certs::generate(boomerang(), dir.path(), [("etcd".to_owned(), "127.0.0.1")]);
    let etcd = Etcd::start_with_tls(&certs.unwrap());
    for (tls, status, text) in [
        ("--etcd-ca etcd.pem", "failed", "set --etcd-ca"),
        ("--etcd-ca ca.pem", "failed", "set --etcd-cert"),
        ("--etcd-ca ca.pem --etcd-cert etcd.pem --etcd-key etcd.key", "ok", "may write"),
    ] {
        let flags = format!("{SECRET} --etcd {} {tls}", etcd.url());
        doctor(dir.path(), &flags).has("etcd", status, text);
    }
}

#[test]
#[ignore = "ci: needs root"]
fn root_leaves_no_files_and_unsuitable_mounts_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    chown(&data, Some(12_345), None).unwrap();
    let prefix = "ulimit -r 0; exec setpriv --bounding-set -sys_nice --inh-caps -sys_nice";
    doctor_in_shell(dir.path(), prefix, "--timer-thread-priority 1")
        .has("user", "warning", "sudo -u '#12345'")
        .has("timer priority", "failed", "LimitRTPRIO=1");
    assert_eq!(std::fs::read_dir(&data).unwrap().count(), 0);

    let prefix = "AWS_ENDPOINT_URL=http://127.0.0.1:1 AWS_ALLOW_HTTP=true AWS_ACCESS_KEY_ID=a \
                  AWS_SECRET_ACCESS_KEY=b unshare --mount \
                  sh -c 'mount -t tmpfs -o ro,size=200m tmpfs data && exec \"$@\"' sh";
    doctor_in_shell(dir.path(), prefix, "--backup-to s3://bucket/prefix")
        .has("data directory", "failed", "Read-only file system")
        .has("file system", "warning", "ext4 or XFS")
        .has("free space", "warning", "until 288.0 MiB are free")
        .has("backups", "failed", "check ");
}

/// Startup fails when the shards are already running. The panics that this once caused depended on
/// timing; `boomerang_base::blocking` has a deterministic test.
#[test]
fn late_startup_failure_prints_only_its_cause() {
    let dir = tempfile::tempdir().unwrap();
    let output = serve_until_exit(dir.path(), &["--disk-free-min", MORE_THAN_ANY_DISK]);
    assert!(output.stderr.contains("error: cannot store the admin client"), "{output:?}");
    assert!(output.code == Some(1) && !output.stderr.contains("panicked"), "{output:?}");
}

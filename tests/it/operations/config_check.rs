//! `boomerang config check`.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use boomerang_testkit::clear_boomerang_env;
use serde_json::Value;

use crate::common::node::{
    CommandOutput, NodeProcess, boomerang, boomtool, certs, run_boomerang, run_to_exit,
    serve_until_exit,
};
use crate::common::{TIMEOUT, log};

/// Runs the command in `dir`.
fn config_check(dir: &Path, variables: &[(&str, &str)], flags: &[&str]) -> CommandOutput {
    let mut command = Command::new(boomerang());
    clear_boomerang_env(&mut command);
    command.current_dir(dir).args(["config", "check"]).args(flags).envs(variables.iter().copied());
    run_to_exit(&mut command, TIMEOUT)
}

#[test]
fn output_names_sources_masks_secrets_and_is_a_config_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = "data-dir = 'a \"b\"'\nshards = 2\nzone = '007'\nadmin-password = 'hunter2'\n";
    std::fs::write(dir.path().join("node.toml"), file).unwrap();
    // The command must neither bind this address nor connect to it.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let keys = format!("http://{address}/keys");
    let variables =
        [("BOOMERANG_COMPAT_JOBS", "1"), ("BOOMERANG_FAKTORY_SECRET", "hunter2-hunter2-hunter2")];
    let flags = ["--config", "node.toml", "--shards", "4", "--tcp-addr", &address];
    let jwt = ["--jwt-keys", &keys, "--jwt-issuer", "issuer", "--jwt-audience", "boomerang"];
    let output = config_check(dir.path(), &variables, &[&flags[..], &jwt[..]].concat());
    assert_eq!(output.code, Some(0), "{output:?}");
    for line in [
        r#"data-dir = "a \"b\""  # file"#,
        r#"zone = "007"  # file"#,
        "shards = 4  # flag",
        "compat-jobs = true  # variable BOOMERANG_COMPAT_JOBS",
        r##"# admin-password = "***"  # file, masked"##,
        r##"# faktory-secret = "***"  # variable BOOMERANG_FAKTORY_SECRET, masked"##,
        r#"timer-window = "30m""#,
        "# etcd is not set",
        "# bootstrap-expect defaults to --replicas",
    ] {
        assert!(output.stdout.lines().any(|found| found == line), "{line}:\n{}", output.stdout);
    }
    assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
    assert!(listener.accept().is_err(), "the command connected to the JWT issuer");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "the command created a file");

    std::fs::write(dir.path().join("printed.toml"), &output.stdout).unwrap();
    let again = config_check(dir.path(), &[], &["--config", "printed.toml"]);
    assert_eq!(again.code, Some(0), "{again:?}");
    let parse = |text: &str| toml::from_str::<toml::Table>(text).unwrap();
    assert_eq!(parse(&again.stdout), parse(&output.stdout));
}

#[test]
fn config_file_sets_the_log_format_of_everything_on_stderr() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("node.toml"), "log = 'warn'\nlog-format = 'json'\n").unwrap();
    let levels = |output: &CommandOutput| -> Vec<Value> {
        log::parse(&output.stderr).iter().map(|line| line["level"].clone()).collect()
    };
    let flags = ["--config", "node.toml", "--data-dir", "data", "--log", "error"];
    let output = config_check(dir.path(), &[("BOOMERANG_TYPO", "1")], &flags);
    assert_eq!(levels(&output), ["WARN", "INFO"], "{output:?}");
    for line in [r#"log = "error"  # flag"#, r#"log-format = "json"  # file"#] {
        assert!(output.stdout.contains(line), "{line}: {output:?}");
    }
    // Without --data-dir.
    assert_eq!(levels(&config_check(dir.path(), &[], &flags[..2])), ["ERROR"]);
    let config = dir.path().join("node.toml");
    assert_eq!(
        levels(&run_boomerang(&["doctor", "--config", config.to_str().unwrap()])),
        ["ERROR"]
    );
}

#[test]
fn credentials_in_urls_are_rejected_without_being_printed() {
    let dir = tempfile::tempdir().unwrap();
    for (flag, url) in [
        ("--etcd", "http://u:hunter2@a:2379"),
        ("--backup-to", "s3://u:hunter2@b/c"),
        ("--panel-url", "https://u:hunter2@a/"),
    ] {
        let output = config_check(dir.path(), &[], &["--data-dir", "data", flag, url]);
        assert!(output.code == Some(2) && output.stderr.contains("credentials"), "{output:?}");
        assert!(output.stdout.contains("://***@"), "{output:?}");
        assert!(!format!("{output:?}").contains("hunter2"), "{output:?}");
    }
}

#[test]
fn reports_the_errors_that_serve_finds_while_starting() {
    let dir = tempfile::tempdir().unwrap();
    let peer = certs().flags("node");
    let cert = peer[1].as_str();
    let key = peer[3].as_str();
    let ca = peer[5].as_str();
    let cases: [&[&str]; 4] = [
        &["--tls-cert", ca, "--tls-key", key],
        &["--peers", "1=127.0.0.1:1", "--peer-cert", cert, "--peer-key", cert, "--peer-ca", ca],
        &["--etcd", "https://a", "--etcd-ca", "/none", "--cluster-secret", "0123456789abcdef"],
        &["--jwt-keys", "/none", "--jwt-issuer", "issuer", "--jwt-audience", "boomerang"],
    ];
    for (index, flags) in cases.into_iter().enumerate() {
        let flags = [flags, &["--shards", "1"][..]].concat();
        let served = serve_until_exit(&dir.path().join(index.to_string()), &flags);
        let error = served.stderr.lines().find(|line| line.starts_with("error: --"));
        let error = error.unwrap_or_else(|| panic!("{flags:?}: {served:?}"));
        let output = config_check(dir.path(), &[("BOOMERANG_DATA_DIR", "data")], &flags);
        assert!(output.code == Some(2) && output.stderr.contains(error), "{error}: {output:?}");
    }
    let flags = ["--data-dir", "data", "--http-addr", "127.0.0.1:9973"];
    let output = config_check(dir.path(), &[], &flags);
    assert!(output.code == Some(2) && output.stderr.contains("used by --tcp-addr"), "{output:?}");
}

#[test]
fn data_directory_is_validated_while_its_node_runs() {
    let secret = ["--cluster-secret", "0123456789abcdef"];
    let cluster = [&["--peers", "1=127.0.0.1:1", "--shards", "1"][..], &secret[..]].concat();
    let node = NodeProcess::start(&cluster);
    let check = |flags: &[&str], code: i32, text: &str| {
        let output = config_check(&node.data_dir(), &[("BOOMERANG_DATA_DIR", ".")], flags);
        assert!(output.code == Some(code) && output.stderr.contains(text), "{output:?}");
    };
    check(&cluster, 0, "valid");
    check(&[&cluster[..], &["--replicas", "1"][..]].concat(), 1, "bootstrapped with 3, not 1");
    check(&["--node-id", "2"], 1, "belongs to node 1, not 2");
    check(&[], 1, "pass --peers as before");
    check(&["--data-dir", "db"], 1, "is not empty");
}

#[test]
fn only_unknown_variables_cause_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let help = run_to_exit(boomtool().arg("--help"), TIMEOUT).stdout;
    let words = help.split(|c: char| !c.is_ascii_uppercase() && c != '_');
    let mut variables: Vec<(&str, &str)> = words
        .filter(|word| word.strip_prefix("BOOMERANG_").is_some_and(|rest| !rest.is_empty()))
        .map(|name| (name, "x"))
        .collect();
    assert!(!variables.is_empty(), "{help}");
    variables.extend([
        ("BOOMERANG_DATADIR", "hunter2"),
        ("BOOMERANG_HTTP_PORT", "80"),
        ("BOOMERANG_WORKER_QUEUE", "x"),
        ("BOOMERANG_POSTGRES_URL", "x"),
        ("BOOMERANG_SERVICE_HOST", "10.0.0.1"),
        ("BOOMERANG_SERVICE_PORT_HTTP", "9974"),
        ("BOOMERANG_PORT", "tcp://10.0.0.1:9973"),
        ("BOOMERANG_ETCD_PORT_2379_TCP_PORT", "2379"),
    ]);
    let output = config_check(dir.path(), &variables, &["--data-dir", "data"]);
    let warnings: Vec<&str> =
        output.stderr.lines().filter(|line| line.starts_with("warning: ")).collect();
    assert!(output.code == Some(0) && warnings.len() == 2, "{output:?}");
    assert!(warnings[0].ends_with("did you mean BOOMERANG_DATA_DIR?"), "{warnings:?}");
    assert!(warnings[1].starts_with("warning: BOOMERANG_HTTP_PORT "), "{warnings:?}");
    assert!(!output.stderr.contains("hunter2"), "{output:?}");
}

//! Runs the `boomtool` binary and checks its stdout, stderr and exit codes. This test also makes
//! Cargo build the binary, which the server's integration tests need.

use std::process::{Command, Output, Stdio};

fn boomtool(args: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_boomtool"));
    command.args(args).stdin(Stdio::null()).env_remove("BOOMERANG_ADDR");
    command.output().unwrap()
}

#[test]
fn results_go_to_stdout_and_errors_to_stderr() {
    let help = boomtool(&["--help"]);
    assert_eq!(help.status.code(), Some(0));
    assert!(String::from_utf8_lossy(&help.stdout).contains("Usage: boomtool"), "{help:?}");

    let invalid = boomtool(&["task", "fly"]);
    assert_eq!((invalid.status.code(), invalid.stdout.as_slice()), (Some(2), &b""[..]));
    assert!(
        String::from_utf8_lossy(&invalid.stderr).contains("unrecognized subcommand 'fly'"),
        "{invalid:?}"
    );

    // Nothing listens on port 1.
    let unreachable = boomtool(&["--addr", "127.0.0.1:1", "--password", "x", "task", "list"]);
    assert_eq!((unreachable.status.code(), unreachable.stdout.as_slice()), (Some(1), &b""[..]));
    let stderr = String::from_utf8_lossy(&unreachable.stderr);
    assert!(
        stderr.contains("cannot connect to 127.0.0.1:1")
            && stderr.contains("hint: is a node running?"),
        "{stderr}"
    );
}

#[test]
fn invalid_traceparent_is_ignored_in_the_environment_but_not_as_a_flag() {
    let rejects = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_boomtool"));
        command.args("--addr 127.0.0.1:1 --password x task create x --delay 1s".split(' '));
        let output = command.args(flags).env("TRACEPARENT", "invalid").output().unwrap();
        String::from_utf8_lossy(&output.stderr).contains("traceparent: must be")
    };
    assert_eq!((rejects(&[]), rejects(&["--traceparent", "invalid"])), (false, true));
}

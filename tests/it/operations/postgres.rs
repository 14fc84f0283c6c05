//! `boomerang postgres` runs a separate program, which `tests/integrations` tests.

use std::process::Command;

use crate::common::TIMEOUT;
use crate::common::node::{boomerang, program, run_to_exit};

#[test]
fn arguments_and_exit_code_pass_through() {
    for args in [&["--help"][..], &["--log", "warn", "migrate", "--print"], &["--config", "x"]] {
        let expected = run_to_exit(program("boomerang-postgres").args(args), TIMEOUT);
        let actual = run_to_exit(Command::new(boomerang()).arg("postgres").args(args), TIMEOUT);
        assert_eq!(
            (actual.code, actual.stdout, actual.stderr),
            (expected.code, expected.stdout, expected.stderr)
        );
    }
}

#[test]
fn missing_program_is_explained() {
    let original = boomerang();
    let dir = tempfile::tempdir_in(original.parent().unwrap()).unwrap();
    let alone = dir.path().join("boomerang");
    std::fs::hard_link(original, &alone).unwrap();
    let output = run_to_exit(Command::new(alone).args(["postgres", "--help"]), TIMEOUT);
    assert!(output.code == Some(1) && output.stderr.contains("make build"), "{output:?}");
}

//! End-to-end tests of `jepsen backup`. A correct system must pass, and each injected bug must be
//! detected by its checker.

use std::process::Command;

use boomerang_testkit::timing_enforced;
use jepsen::cluster::find_binaries;

/// Each bug, its checker, and part of the violation that the checker reports.
const BUGS: [(&str, &str, &str); 4] = [
    ("stale-backup", "restored", "was acknowledged before the backup, but is missing"),
    ("skip-backup-barrier", "cut", "but not its predecessor"),
    ("keep-restored-fence", "tokens", "which the old cluster issued"),
    ("skip-restore-pause", "paused", "before the resume"),
];

/// Returns the exit code and the output.
fn run(args: &[&str]) -> (Option<i32>, String) {
    let binaries = find_binaries().expect("boomerang and boomtool are missing; run `make build`");
    let out = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command.arg("backup").arg("--binaries").arg(binaries).arg("--out").arg(out.path()).args(args);
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

#[test]
#[ignore = "qualify: cluster"]
fn qualify_correct_backup_and_restore_pass() {
    let (code, text) = run(if timing_enforced() { &["--strict"] } else { &[] });
    assert_eq!(code, Some(0), "{text}");
    for checker in ["restored", "cut", "tokens", "paused", "finished", "nodes"] {
        assert!(text.contains(&format!("  {checker} ")), "{checker} should have run: {text}");
    }
}

/// The bugs are not independent: together with `skip-backup-barrier`, `stale-backup` makes the cut
/// much more inconsistent.
#[test]
#[ignore = "nightly: injected fault, and starts eight clusters"]
fn nightly_each_backup_bug_is_detected_alone() {
    for (name, checker, violation) in BUGS {
        let (code, text) = run(&["--inject", name]);
        assert_eq!(code, Some(1), "{text}");
        assert!(
            text.contains(&format!("BROKEN  {checker}")) && text.contains(violation),
            "'{checker}' should detect {name}: {text}"
        );
    }
}

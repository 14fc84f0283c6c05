//! End-to-end tests of `jepsen run` and `jepsen check`. A correct cluster must pass, and one with
//! injected bugs must fail.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use jepsen::cluster::find_binaries;

/// Runs a short test on loopback, which does not need root, with workloads whose tasks are due
/// soon.
fn run(extra_args: &[&str]) -> Output {
    run_with(
        "--loopback --shards 3 --time 8s --recovery-time 4s --lateness-max 30s --faults kill \
         --workloads races,idempotency",
        extra_args,
    )
}

/// Runs a test of the given faults in network namespaces, which needs root.
fn run_faults(faults: &str, time: &str, extra_args: &[&str]) -> Output {
    let args = format!(
        "--strict --faults {faults} --time {time} --lateness-max 2s \
         --workloads one-shot,recurring,fenced"
    );
    run_with(&args, extra_args)
}

/// `args` is split at spaces.
fn run_with(args: &str, extra_args: &[&str]) -> Output {
    let binaries = find_binaries().expect("boomerang and boomtool are missing; run `make build`");
    let out = tempfile::tempdir().unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command.args(["run", "--nodes", "3", "--seed", "3", "--rate", "60"]).args(args.split(' '));
    command.arg("--binaries").arg(binaries).arg("--out").arg(out.path()).args(extra_args);
    let output = command.output().unwrap();
    assert!(out.path().join("index.html").exists(), "{}", output_text(&output));
    output
}

fn output_text(output: &Output) -> String {
    format!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    )
}

/// The smoke suite shows that a cluster without these bugs passes.
#[test]
#[ignore = "qualify: injected fault"]
fn qualify_injected_bugs_are_detected() {
    let output = run(&["--inject", "fire-early,skip-idempotency,diverge-replicas"]);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    for checker in ["early", "unique", "digests"] {
        assert!(text.contains(&format!("BROKEN  {checker}")), "{checker}: {text}");
    }
    let reproduction = text.lines().next().unwrap();
    assert!(
        reproduction.starts_with("jepsen run ") && reproduction.contains(" --loopback"),
        "{text}"
    );
}

/// Too short to check for growth. The unit tests of `soak::samples` cover that check.
#[test]
#[ignore = "nightly: soak"]
fn nightly_soak_checks_bulk_load_across_restarts() {
    let soak = |extra_args| run_with("--soak --shards 3 --time 15s --recovery-time 1s", extra_args);
    let output = soak(&[]);
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    assert!(text.contains("holds   bulk") && text.contains("holds   growth"), "{text}");
    let text = output_text(&soak(&["--inject", "fire-early"]));
    assert!(text.contains("BROKEN  bulk"), "{text}");
}

/// The faults with a lateness bound, each with a bug and the violation that it causes.
const BOUNDED_FAULTS: [(&str, &str, &str); 3] = [
    ("hung-disk", "ignore-stall", "kept its leadership"),
    ("egress-drop", "skip-relay", "but egress-drop allows only"),
    ("egress-reject", "skip-relay", "but egress-reject allows only"),
];

#[test]
#[ignore = "qualify: asserts lateness, and needs root"]
fn qualify_correct_cluster_meets_lateness_bounds() {
    for (fault, ..) in BOUNDED_FAULTS {
        let output = run_faults(fault, "60s", &[]);
        let text = output_text(&output);
        assert!(output.status.success(), "{text}");
        assert!(!text.contains(" bounded 0,"), "the bound should apply to some tasks: {text}");
    }
}

#[test]
#[ignore = "nightly: injected fault, and needs root"]
fn nightly_exceeded_lateness_bounds_are_detected() {
    for (fault, bug, violation) in BOUNDED_FAULTS {
        let output = run_faults(fault, "60s", &["--inject", bug]);
        let text = output_text(&output);
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(violation), "{text}");
    }
}

#[test]
#[ignore = "qualify: asserts how long calls take"]
fn qualify_clients_are_served_soon_after_a_kill_or_pause() {
    for fault in ["kill", "pause"] {
        let args = "--loopback --shards 3 --time 4s --recovery-time 4s --workloads idempotency";
        let output = run_with(args, &["--strict", "--faults", fault, "--lateness-max", "2s"]);
        let text = output_text(&output);
        assert!(output.status.success(), "{text}");
        assert!(!text.contains(" served 0,"), "the bound should apply to some calls: {text}");
    }
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_correct_cluster_replaces_lost_replicas() {
    let output = run_faults("wipe,wipe-with-etcd,replace,old-snapshot", "3m", &[]);
    assert!(output.status.success(), "{}", output_text(&output));
}

#[test]
#[ignore = "nightly: injected fault, and waits minutes for the cluster to heal"]
fn nightly_trusted_old_state_is_detected() {
    let output = run_faults("old-snapshot", "20s", &["--inject", "trust-old-state"]);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("lost its state but kept its ID"), "{text}");
}

fn run_rebalances(time: &str, extra_args: &[&str]) -> Output {
    let args = format!("--loopback --shards 2 --faults rebalance --time {time} --lateness-max 30s");
    run_with(&args, extra_args)
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_migrations_survive_a_kill_in_every_phase() {
    let output = run_rebalances("4m", &[]);
    let text = output_text(&output);
    assert!(output.status.success(), "{text}");
    let counts = text.lines().find(|line| line.contains("holds   migrations")).expect(&text);
    for phase in jepsen::fault::rebalance::PHASES {
        assert!(counts.contains(&format!(" {phase} ")), "{text}");
        assert!(!counts.contains(&format!(" {phase} 0")), "{phase} was not interrupted: {text}");
    }
}

#[test]
#[ignore = "nightly: injected fault, and waits minutes for the lost work"]
fn nightly_change_dropped_during_a_copy_is_detected() {
    let output = run_rebalances("1m", &["--inject", "drop-migrated-change"]);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("BROKEN  lost") || text.contains("BROKEN  reads"), "{text}");
}

/// Runs one intruder fault, which always finishes although the time for faults is over by then.
fn run_intruder(fault: &str, extra_args: &[&str]) -> Output {
    let args = format!(
        "--loopback --shards 3 --time 1s --recovery-time 4s --lateness-max 30s --faults {fault} \
         --workloads races,idempotency"
    );
    run_with(&args, extra_args)
}

#[test]
#[ignore = "nightly: slow"]
fn nightly_correct_cluster_rejects_intruders() {
    for fault in ["foreign-volume", "cloned-node"] {
        let output = run_intruder(fault, &[]);
        let text = output_text(&output);
        assert!(output.status.success(), "{text}");
        assert!(text.contains("holds   intruders"), "{text}");
    }
}

fn assert_intruder_is_detected(fault: &str, bug: &str, evidence: &str) {
    let output = run_intruder(fault, &["--inject", bug]);
    let text = output_text(&output);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("BROKEN  intruders") && text.contains(evidence), "{text}");
}

#[test]
#[ignore = "nightly: injected fault, and waits minutes for the cluster to heal"]
fn nightly_admitted_foreign_volume_is_detected() {
    assert_intruder_is_detected("foreign-volume", "admit-foreign-nodes", "modified the volume");
}

#[test]
#[ignore = "nightly: injected fault, and waits minutes for the cluster to heal"]
fn nightly_admitted_clone_is_detected() {
    assert_intruder_is_detected("cloned-node", "admit-clones", "registered itself");
}

fn check(file: &Path, extra_args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_jepsen"))
        .arg("check")
        .arg(file)
        .args(extra_args)
        .output()
        .unwrap()
}

const STORED_HISTORY: &str = r#"{"version":2,"began_ms":1000000,"seed":7,"settings":{"lateness-max":"2s"},"events":2}
{"index":0,"at_us":1000,"what":{"call":[1,{"get":{"token":1,"task":"t1"}}]}}
{"index":1,"at_us":2000,"what":{"end":[1,{"ok":"not_found"}]}}
"#;

#[test]
fn stored_history_is_checked() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("history.jsonl");
    let report = dir.path().join("report");
    fs::write(&file, STORED_HISTORY).unwrap();
    let output = check(&file, &["--out", report.to_str().unwrap()]);
    assert!(
        output.status.success() && output_text(&output).contains("holds   reads"),
        "{}",
        output_text(&output)
    );
    assert_eq!(fs::read_to_string(report.join("history.jsonl")).unwrap(), STORED_HISTORY);
}

#[test]
fn truncated_history_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("history.jsonl");
    fs::write(&file, &STORED_HISTORY[..STORED_HISTORY.len() - 10]).unwrap();
    let output = check(&file, &[]);
    assert_eq!(
        (output.status.code(), output.stdout.len()),
        (Some(1), 0),
        "{}",
        output_text(&output)
    );
    let expected = format!("error: {}: line 3 of the history: truncated", file.display());
    assert!(output_text(&output).starts_with(&expected), "{}", output_text(&output));
}

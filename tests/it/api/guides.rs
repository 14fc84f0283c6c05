//! Runs the shell examples in `docs/guides`, `docs/getting-started.md` and the reference for
//! durable steps, each file against its own node.
//!
//! The `sh` blocks of a guide form one script, in which every command must succeed. A `text` block
//! is the expected standard output of the preceding `sh` block, compared line by line: `...`
//! matches any part of a line, and repeated whitespace is ignored. An `sh` block without a `text`
//! block may print anything. The guides use fixed addresses for the node and the callback receiver,
//! which the test replaces with its own.

use std::path::Path;
use std::process::Command;

use boomerang_testkit::clear_boomerang_env;

use crate::common::TIMEOUT;
use crate::common::node::{NodeProcess, boomerang, free_address, run_to_exit};

/// Stops the script at the first failure, and kills its background processes on exit.
const PRELUDE: &str = "set -euo pipefail\ntrap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n";
/// Printed after each block.
const END_MARKER: &str = "END-OF-BLOCK";

struct Block<'a> {
    commands: &'a str,
    expected: Option<&'a str>,
}

fn blocks(guide: &str) -> Vec<Block<'_>> {
    let mut blocks = Vec::new();
    for fenced in guide.split("\n```").skip(1).step_by(2) {
        match fenced.split_once('\n') {
            Some(("sh", commands)) => blocks.push(Block { commands, expected: None }),
            Some(("text", text)) => {
                let previous_output = blocks
                    .last_mut()
                    .expect("a text block should follow an sh block")
                    .expected
                    .replace(text);
                assert_eq!(previous_output, None, "an sh block should have at most one text block");
            }
            _ => panic!("a block that is neither sh nor text would go untested: {fenced}"),
        }
    }
    blocks
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else { return pattern == line };
    let Some(rest) = line.strip_prefix(head) else { return false };
    (0..=rest.len()).filter_map(|index| rest.get(index..)).any(|rest| line_matches(tail, rest))
}

fn output_matches(expected: &str, printed: &str) -> bool {
    let normalize_spaces = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let [expected, printed] = [expected, printed]
        .map(|text| text.trim().lines().map(normalize_spaces).collect::<Vec<_>>());
    expected.len() == printed.len()
        && expected.iter().zip(&printed).all(|(pattern, line)| line_matches(pattern, line))
}

fn run_guide(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/guides").join(name);
    run_examples(name, &std::fs::read_to_string(path).unwrap());
}

fn run_examples(name: &str, markdown: &str) {
    run_examples_on(&NodeProcess::start_dev(), name, markdown);
}

fn run_examples_on(node: &NodeProcess, name: &str, markdown: &str) {
    let tcp = node.started.tcp.to_string();
    let dir = tempfile::tempdir().unwrap();
    let guide = markdown
        .replace("127.0.0.1:9974", &node.started.http.to_string())
        .replace("127.0.0.1:9000", &free_address());
    let blocks = blocks(&guide);
    assert!(blocks.iter().any(|block| block.expected.is_some()), "{name} has no expected output");
    let script: Vec<String> =
        blocks.iter().map(|block| format!("{}\necho {END_MARKER}\n", block.commands)).collect();

    // On expiry, `timeout` kills every process that the script started.
    let mut command = Command::new("timeout");
    clear_boomerang_env(&mut command);
    command
        .args(["120", "bash", "-c", &format!("{PRELUDE}{}", script.concat())])
        .current_dir(dir.path());
    command.env(
        "PATH",
        format!("{}:{}", boomerang().parent().unwrap().display(), std::env::var("PATH").unwrap()),
    );
    command.env("BOOMERANG_ADDR", &tcp).env("BOOMERANG_WORKER_SERVER", &tcp);
    command.env("BOOMERANG_PROFILES", "/nonexistent").env("no_proxy", "*");
    let output = run_to_exit(&mut command, 3 * TIMEOUT);

    let printed: Vec<&str> = output.stdout.split(END_MARKER).collect();
    let mut failures = Vec::new();
    for (number, (Block { commands, expected }, text)) in blocks.iter().zip(&printed).enumerate() {
        // No end marker follows the last text, so the script exited in this block.
        if number + 1 == printed.len() {
            failures.push(format!(
                "{commands}\n--- exited with {:?}:\n{text}\n{}",
                output.code, output.stderr
            ));
        } else if let Some(expected) = expected.filter(|expected| !output_matches(expected, text)) {
            failures.push(format!(
                "{commands}\n--- should print:\n{expected}\n--- but printed:\n{text}"
            ));
        }
    }
    assert!(failures.is_empty(), "{name}:\n{}", failures.join("\n\n"));
}

#[test]
fn matching_ignores_only_wildcards_and_whitespace() {
    assert!(output_matches("a ... d\ne", "\na   b c d\ne\n"));
    for printed in ["a b d", "a b d\ne\nf", "a b d!\ne", "b d\ne", "e\na b d"] {
        assert!(!output_matches("a ... d\ne", printed), "{printed:?}");
    }
}

#[test]
fn getting_started() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/getting-started.md");
    let page = std::fs::read_to_string(path).unwrap();
    // Skip the earlier blocks, which install the programs and start a node.
    let (_, examples) =
        page.split_once("## Schedule a webhook").expect("the page should have the webhook section");
    run_examples("getting-started.md", examples);
}

#[test]
fn webhooks() {
    run_guide("webhooks.md");
}

#[cfg(feature = "brokers")]
#[test]
fn brokers() {
    run_guide("brokers.md");
}

#[test]
fn cron() {
    run_guide("cron.md");
}

#[test]
fn workers() {
    run_guide("workers.md");
}

#[test]
fn job_steps() {
    run_examples("job-steps.md", include_str!("../../../docs/reference/job-steps.md"));
}

#[test]
fn apply() {
    run_guide("apply.md");
}

#[test]
fn workflows() {
    run_guide("workflows.md");
}

#[test]
fn testing() {
    let node = NodeProcess::start_dev_with(&["--virtual-clock=2027-03-01T00:00:00Z"]);
    run_examples_on(&node, "testing.md", include_str!("../../../docs/guides/testing.md"));
}

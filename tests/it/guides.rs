//! The guides in `docs/guides` and the README's examples, each run against a node of its own.
//!
//! The `sh` blocks of a guide are one script, in which every command must succeed. A `text` block is what the `sh` block before it
//! prints to standard output, line by line; `...` stands for any part of a line, and the width of gaps does not count. A block without
//! one may print anything. The addresses of `make run` and of the receiver are replaced by those of the test.

use std::path::Path;
use std::process::Command;

use boomerang_testkit::without_settings;

use crate::common::node::{NodeProcess, TOOL_ENDS_WITHIN, boomerang, free_address, to_its_end};

/// Stops at the first failure, and ends what the guide has left in the background.
const PRELUDE: &str = "set -euo pipefail\ntrap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n";
/// Printed after each block.
const END: &str = "END-OF-BLOCK";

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
                let before = blocks.last_mut().expect("output follows commands").expected.replace(text);
                assert_eq!(before, None, "two outputs for one block");
            }
            _ => panic!("a block that is neither sh nor text would go untested: {fenced}"),
        }
    }
    blocks
}

fn line_fits(pattern: &str, line: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else { return pattern == line };
    let Some(rest) = line.strip_prefix(head) else { return false };
    (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|rest| line_fits(tail, rest))
}

fn fits(expected: &str, printed: &str) -> bool {
    let squeezed = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let [expected, printed] = [expected, printed].map(|text| text.trim().lines().map(squeezed).collect::<Vec<_>>());
    expected.len() == printed.len() && expected.iter().zip(&printed).all(|(pattern, line)| line_fits(pattern, line))
}

fn follow(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/guides").join(name);
    run_examples(name, &std::fs::read_to_string(path).unwrap());
}

fn run_examples(name: &str, markdown: &str) {
    let node = NodeProcess::start_dev();
    let (tcp, folder) = (node.started.tcp.to_string(), tempfile::tempdir().unwrap());
    let guide =
        markdown.replace("127.0.0.1:9974", &node.started.http.to_string()).replace("127.0.0.1:9000", &free_address());
    let blocks = blocks(&guide);
    assert!(blocks.iter().any(|block| block.expected.is_some()), "{name} expects nothing");
    let script: Vec<String> = blocks.iter().map(|block| format!("{}\necho {END}\n", block.commands)).collect();

    // When its time is up, it ends all that the script has started.
    let mut command = Command::new("timeout");
    without_settings(&mut command);
    command.args(["120", "bash", "-c", &format!("{PRELUDE}{}", script.concat())]).current_dir(folder.path());
    command.env("PATH", format!("{}:{}", boomerang().parent().unwrap().display(), std::env::var("PATH").unwrap()));
    command.env("BOOMERANG_ADDR", &tcp).env("BOOMERANG_WORKER_SERVER", &tcp);
    command.env("BOOMERANG_PROFILES", "/nonexistent").env("no_proxy", "*");
    let ended = to_its_end(&mut command, TOOL_ENDS_WITHIN);

    let printed: Vec<&str> = ended.stdout.split(END).collect();
    let mut wrong = Vec::new();
    for (number, (Block { commands, expected }, text)) in blocks.iter().zip(&printed).enumerate() {
        if number + 1 == printed.len() {
            wrong.push(format!("{commands}\n--- ended with {:?}:\n{text}\n{}", ended.code, ended.stderr));
        } else if let Some(expected) = expected.filter(|expected| !fits(expected, text)) {
            wrong.push(format!("{commands}\n--- should print:\n{expected}\n--- but printed:\n{text}"));
        }
    }
    assert!(wrong.is_empty(), "{name}:\n{}", wrong.join("\n\n"));
}

#[test]
fn only_dots_and_gaps_are_free() {
    assert!(fits("a ... d\ne", "\na   b c d\ne\n"));
    for printed in ["a b d", "a b d\ne\nf", "a b d!\ne", "b d\ne", "e\na b d"] {
        assert!(!fits("a ... d\ne", printed), "{printed:?}");
    }
}

#[test]
fn readme() {
    let readme = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("README.md")).unwrap();
    // Skip the earlier blocks, which build the project and run this test.
    let (_, examples) = readme.split_once("### Your first webhook").expect("README.md has the webhook section");
    run_examples("README.md", examples);
}

#[test]
fn webhooks() {
    follow("webhooks.md");
}

#[test]
fn cron() {
    follow("cron.md");
}

#[test]
fn workers() {
    follow("workers.md");
}

#[test]
fn workflows() {
    follow("workflows.md");
}

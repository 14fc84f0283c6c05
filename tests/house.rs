//! What the crates of the workspace may depend on, who imports whom, and what the files of tests must say.

use std::collections::BTreeSet;
use std::process::Command;

/// The server's own: whoever wants the client must not have to compile RocksDB for it.
const OF_THE_SERVER: [&str; 5] = ["boomerang", "rocksdb", "openraft", "etcd-client", "argon2"];

/// Names of all packages that are compiled for `package` on this platform, without what only its tests need.
fn compiled_for(package: &str) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--package", package, "--edges", "normal,build", "--prefix", "none", "--format", "{p}"]);
    cargo.args(["--locked", "--offline"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = cargo.output().unwrap();
    assert!(output.status.success(), "cargo tree: {}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).unwrap();
    lines
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .filter(|name| *name != package)
        .map(str::to_owned)
        .collect()
}

#[test]
fn client_and_tool_do_without_the_server() {
    for package in
        ["boomerang-task", "boomerang-wire", "boomerang-client", "boomerang-receiver", "boomerang-worker", "boomtool"]
    {
        let compiled = compiled_for(package);
        let found: Vec<&str> = OF_THE_SERVER.into_iter().filter(|name| compiled.contains(*name)).collect();
        assert!(found.is_empty(), "{package} needs {found:?}");
    }
}

#[test]
fn user_programs_exclude_the_test_kit() {
    for package in ["boomtool", "boomerang-worker"] {
        assert!(!compiled_for(package).contains("boomerang-testkit"), "{package}");
    }
}

#[test]
fn the_client_does_without_grpc() {
    let compiled = compiled_for("boomerang-client");
    for package in ["tonic", "hyper", "rustls"] {
        assert!(!compiled.contains(package), "boomerang-client needs {package}");
    }
}

#[test]
fn the_server_needs_clients_for_its_tests_only() {
    let compiled = compiled_for("boomerang");
    assert!(compiled.contains("rocksdb"), "else this test could not find anything: {compiled:?}");
    for package in ["boomerang-client", "boomerang-receiver", "boomerang-testkit", "boomtool"] {
        assert!(!compiled.contains(package), "the server needs {package} for more than its tests");
    }
}

#[test]
fn the_launcher_of_nodes_knows_none_of_our_crates() {
    let compiled = compiled_for("boomerang-testkit");
    let ours: Vec<&String> = compiled.iter().filter(|name| name.starts_with("boom")).collect();
    assert!(compiled.contains("tokio") && ours.is_empty(), "boomerang-testkit needs {ours:?}");
}

#[test]
fn the_vocabulary_does_without_network_and_chance() {
    let compiled = compiled_for("boomerang-task");
    for package in ["tokio", "prost", "rand"] {
        assert!(!compiled.contains(package), "boomerang-task needs {package}");
    }
}

/// One that forgets it is measured together with others.
#[test]
fn tests_that_have_to_be_alone_wait_for_it() {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/alone");
    for file in std::fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let text = std::fs::read_to_string(&path).unwrap();
        let mut lines = text.lines().map(str::trim);
        while let Some(line) = lines.next() {
            if line.starts_with("#[test]") || line.starts_with("#[tokio::test") {
                let (name, first) = (lines.find(|line| line.contains("fn ")), lines.next());
                assert_eq!(first, Some("let _alone = alone();"), "{}: the first line of {name:?}", path.display());
            }
        }
    }
}

/// The tiers select ignored tests by name, so the name must agree with the stated tier.
#[test]
fn ignored_tests_name_their_tier() {
    let mut paths = Vec::from(["src", "crates", "tools", "jepsen", "tests"].map(std::path::PathBuf::from));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let mut lines = text.lines().map(str::trim);
            while let Some(attribute) = lines.find(|line| line.starts_with("#[ignore")) {
                let test = lines.find(|line| line.contains("fn ")).unwrap();
                let tier = ["nightly", "manual"].into_iter().find(|tier| test.contains(&format!("{tier}_")));
                let expected = format!("#[ignore = \"{}: ", tier.unwrap_or("ci"));
                assert!(attribute.starts_with(&expected), "{}: `{test}` needs `{expected}...`", path.display());
            }
        }
    }
}

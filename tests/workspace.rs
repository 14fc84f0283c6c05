//! Workspace-wide rules: dependencies, module layers, release features and test conventions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// `cargo tree` arguments that select which dependencies a rule covers.
const TRANSITIVE: &str = "--edges normal,build";
const WITH_TESTS: &str = "--edges normal,build,dev";
const DIRECT: &str = "--edges normal,build --depth 1 --no-dedupe";

/// Variables of the Makefile: the packages and features of `make release`, and the packages that
/// `make bench-build` adds.
const RELEASE: &str = "$(RELEASE_ARGS)";
const BENCH: &str = "$(BENCH_ARGS)";
/// A release must have none of these features, and all other features of the workspace's packages.
const TEST_FEATURES: &[&str] =
    &["criterion", "fake", "fault-injection", "next-format", "openapi", "test-util"];
const CLIENT_SIDE: &str = "-p boomerang-core -p boomerang-wire -p boomerang-client -p \
                           boomerang-receiver -p boomerang-worker -p boomtool -p boomerang-backup \
                           -p boomerang-cli -p boomerang-log -p boomerang-postgres -p boomerang-tls";

/// Each rule lists the packages to check, which of their dependencies to look at, and the
/// dependencies that they must not have.
const RULES: &[(&str, &str, &str)] = &[
    (CLIENT_SIDE, TRANSITIVE, "boomerang rocksdb openraft etcd-client argon2"),
    (RELEASE, TRANSITIVE, "boomerang-testkit boomerang-seed utoipa"),
    ("-p boomerang", TRANSITIVE, "boomerang-client boomerang-receiver boomtool tokio-postgres"),
    // `make run` must not compile them.
    ("-p boomerang", WITH_TESTS, "boomerang-broker async-nats lapin"),
    ("-p boomerang-client", TRANSITIVE, "tonic hyper rustls"),
    ("-p boomerang-model", TRANSITIVE, "axum tonic boomerang-base boomerang-schema"),
    ("-p boomerang-core", TRANSITIVE, "tokio prost rand"),
    // The test kit must not depend on any product crate. Those not listed here all depend on
    // boomerang-core, so forbidding that one covers them.
    (
        "-p boomerang-testkit",
        TRANSITIVE,
        "boomerang-core boomerang-wheel boomerang-faults boomerang-rocksdb-build boomerang-cli",
    ),
    (
        "-p boomerang-shard -p boomerang-schema -p boomerang-workflow",
        WITH_TESTS,
        "tokio rocksdb openraft",
    ),
    ("-p boomerang-service", DIRECT, "axum"),
    // It would wait for the C++ compiler; see tools/rocksdb-build/src/lib.rs.
    ("-p boomerang-server", TRANSITIVE, "boomerang-rocksdb-build"),
    ("--workspace --exclude boomerang-store", DIRECT, "rocksdb"),
];

/// Replaces each `$(NAME)` with the value of that variable in the Makefile.
fn expand_make_variables(text: &str) -> String {
    let variables = include_str!("../Makefile").lines().filter_map(|line| line.split_once(" := "));
    variables
        .fold(text.to_owned(), |text, (name, value)| text.replace(&format!("$({name})"), value))
}

/// Returns the name and the comma-separated features of each package in the dependency tree.
fn cargo_tree(packages: &str, scope: &str) -> Vec<(String, String)> {
    let packages = expand_make_variables(packages);
    let args = format!("tree --locked --prefix none --format {{p}}|{{f}}| {packages} {scope}");
    let output = Command::new(env!("CARGO")).args(args.split(' ')).output().unwrap();
    assert!(output.status.success(), "cargo {args}: {}", String::from_utf8_lossy(&output.stderr));
    let parse =
        |line: &str| Some((line.split_once(' ')?.0.to_owned(), line.split('|').nth(1)?.to_owned()));
    let tree: Vec<_> =
        String::from_utf8(output.stdout).unwrap().lines().filter_map(parse).collect();
    assert!(
        tree.iter().any(|(name, _)| name.starts_with("boom")),
        "cargo {args}: unexpected output"
    );
    tree
}

#[test]
fn packages_have_no_forbidden_dependencies() {
    for (packages, scope, forbidden) in RULES {
        for (name, _) in cargo_tree(packages, scope) {
            assert!(
                forbidden.split(' ').all(|forbidden_name| forbidden_name != name),
                "`cargo tree {packages} {scope}` should not list {name}"
            );
        }
    }
}

/// Returns the name of the package and of the feature, for each feature that a build enables.
fn enabled_features(packages: &str) -> BTreeSet<(String, String)> {
    let mut enabled = BTreeSet::new();
    for (name, features) in cargo_tree(packages, TRANSITIVE) {
        for feature in features.split_terminator(',') {
            enabled.insert((name.clone(), feature.to_owned()));
        }
    }
    enabled
}

#[test]
fn release_has_no_test_features() {
    for (name, feature) in enabled_features(RELEASE) {
        assert!(
            !TEST_FEATURES.contains(&feature.as_str()),
            "`make release` should not enable {name}/{feature}"
        );
    }
}

/// A feature is easy to lose: Cargo silently ignores `--features PACKAGE/FEATURE` if the package is
/// also its own dev-dependency. scripts/check-programs.sh checks the built programs.
#[test]
fn release_has_all_other_features() {
    let all = enabled_features("--workspace --all-features");
    for (name, feature) in all.difference(&enabled_features(RELEASE)) {
        assert!(
            !name.starts_with("boom") || TEST_FEATURES.contains(&feature.as_str()),
            "`make release` lacks {name}/{feature}; add it to RELEASE_ARGS or to TEST_FEATURES"
        );
    }
}

/// A package whose features differ is compiled again, and so is everything that depends on it.
#[test]
fn bench_build_reuses_release_build() {
    let bench_build = cargo_tree(&format!("{RELEASE} {BENCH}"), TRANSITIVE);
    for package in cargo_tree(RELEASE, TRANSITIVE) {
        assert!(bench_build.contains(&package), "`make bench-build` adds features to {package:?}");
    }
}

fn rust_files() -> Vec<PathBuf> {
    let mut paths =
        Vec::from(["src", "apps", "crates", "tools", "jepsen", "tests"].map(PathBuf::from));
    let mut files = Vec::new();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// An `#[ignore]` reason starts with the test's tier: `ci`, `qualify`, `nightly` or `manual`. The
/// nextest profiles select the last three by a prefix of the name, so name and reason must agree.
#[test]
fn ignored_tests_name_their_tier() {
    for path in rust_files() {
        let text = std::fs::read_to_string(&path).unwrap();
        let mut lines = text.lines().map(str::trim);
        while let Some(attribute) = lines.find(|line| line.starts_with("#[ignore")) {
            let test = lines.find(|line| line.contains("fn ")).unwrap();
            let tier = ["qualify", "nightly", "manual"]
                .into_iter()
                .find(|tier| test.contains(&format!("fn {tier}_")));
            let expected = format!("#[ignore = \"{}: ", tier.unwrap_or("ci"));
            assert!(
                attribute.starts_with(&expected),
                "{}: `{test}` needs `{expected}...`",
                path.display()
            );
        }
    }
}

/// The most top-level modules of a crate that may form an import cycle.
const CYCLE_MODULES_MAX: usize = 3;
/// The state machine is one type, split by feature. Its `Request` and `Reply` contain those of the
/// features, and the features return `Reply`.
const CRATE_WITH_LARGE_CYCLE: &str = "src/shard/lib.rs";
/// The crates whose comment must have a table of layers.
const LAYERED_CRATES: [&str; 2] = ["src/service/lib.rs", "src/cluster/lib.rs"];

type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// Removes comment lines and test-only items. Relies on rustfmt's indentation.
fn product_code(text: &str) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    let mut code = String::new();
    while let Some(line) = lines.next() {
        if ["#[cfg(test)]", "#[cfg(any(test,"].iter().any(|cfg| line.trim().starts_with(cfg)) {
            lines.find(|end| indent(end) == indent(line) && end.ends_with([';', ',', '}']));
        } else {
            code.extend([line, "\n"]);
        }
    }
    code
}

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The first segment of a path, or of each path in a group such as `{a::{b, c}, d}`.
fn first_segments(path: &str) -> Vec<&str> {
    let Some(group) = path.strip_prefix('{') else {
        return path.split(|c| !is_name_char(c)).take(1).collect();
    };
    let mut segments = first_segments(group.trim_start());
    let mut depth = 0;
    for (index, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth == 0 => break,
            '}' => depth -= 1,
            ',' if depth == 0 => segments.extend(first_segments(group[index + 1..].trim_start())),
            _ => {}
        }
    }
    segments
}

/// The name and the code of each module that `code` declares and that has a file in `dir`.
fn child_modules(code: &str, dir: &Path, read: ReadFile<'_>) -> Vec<(String, String)> {
    let child = |line: &str| {
        let name = line.strip_suffix(';')?.split_once("mod ")?.1;
        let text = read(&dir.join(format!("{name}.rs")));
        let text = text.or_else(|| read(&dir.join(name).join("mod.rs")))?;
        Some((name.to_owned(), product_code(&text)))
    };
    code.lines().filter_map(child).collect()
}

/// The names in the crate's root that a module and its children use. `depth` is 1 for a top-level
/// module, and `dir` holds the children.
fn root_names(code: &str, dir: &Path, depth: usize, read: ReadFile<'_>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for prefix in ["crate::".to_owned(), "super::".repeat(depth)] {
        for path in code.split(&prefix).skip(1) {
            names.extend(first_segments(path).into_iter().map(str::to_owned));
        }
    }
    for (name, code) in child_modules(code, dir, read) {
        names.extend(root_names(&code, &dir.join(name), depth + 1, read));
    }
    names
}

/// For each top-level module, the modules that it uses, and the items of the crate's root.
type Imports = BTreeMap<String, BTreeSet<String>>;

/// Reads the imports of the crate whose root file is `root`. A name that the root only imports
/// or re-exports counts as the module that it comes from.
fn imports(root: &Path, read: ReadFile<'_>) -> Imports {
    let dir = root.parent().unwrap();
    let root_code = product_code(&read(root).unwrap());
    let modules = BTreeMap::from_iter(child_modules(&root_code, dir, read));
    let mut origins = BTreeMap::new();
    for (_, path) in root_code.split(';').filter_map(|statement| statement.split_once("use ")) {
        let mut segments = path.trim_start_matches("crate::").split(|c| !is_name_char(c));
        if let Some(module) = segments.next().filter(|first| modules.contains_key(*first)) {
            let names = segments.filter(|name| !name.is_empty() && !modules.contains_key(*name));
            origins.extend(names.map(|name| (name, module.to_owned())));
        }
    }
    let resolve = |name: String| origins.get(name.as_str()).cloned().unwrap_or(name);
    let used_by = |(module, code): (&String, &String)| {
        let names = root_names(code, &dir.join(module), 1, read);
        (module.clone(), names.into_iter().map(resolve).collect())
    };
    modules.iter().map(used_by).collect()
}

/// The sets of more than [`CYCLE_MODULES_MAX`] modules in which each reaches all others.
fn large_cycles(imports: &Imports) -> BTreeSet<Vec<String>> {
    // Warshall's algorithm for the transitive closure.
    let mut reaches = imports.clone();
    for via in imports.keys() {
        let onward = reaches[via].clone();
        for reached in reaches.values_mut().filter(|reached| reached.contains(via)) {
            reached.extend(onward.iter().cloned());
        }
    }
    let cycle_of = |module: &String| -> Vec<String> {
        let leads_back = |other: &&String| reaches.get(*other).is_some_and(|r| r.contains(module));
        reaches[module].iter().filter(leads_back).cloned().collect()
    };
    imports.keys().map(cycle_of).filter(|cycle| cycle.len() > CYCLE_MODULES_MAX).collect()
}

/// Checks `imports` against the table under "# Layers" in the crate's comment, which lists the top
/// layer first. Besides modules, the table may name types that the root defines.
fn layer_violations(root_text: &str, imports: &Imports) -> Vec<String> {
    let section = root_text.split_once("//! # Layers").expect("no section \"Layers\"").1;
    let table = section.split("```").nth(1).expect("no table of layers").replace("//!", "");
    let mut layers = BTreeMap::new();
    let mut current_depth = 0;
    let mut current_title = "";
    // A row is "TITLE: NAME, ...". A row without a title continues the previous layer.
    for mut row in table.lines().skip(1) {
        if let Some((title, names)) = row.split_once(':') {
            current_depth += 1;
            current_title = title.trim();
            row = names;
        }
        let layer = (current_depth, current_title);
        layers.extend(row.split([',', ' ']).filter(|name| !name.is_empty()).map(|n| (n, layer)));
    }
    let mut violations = Vec::new();
    for name in layers.keys() {
        if !imports.contains_key(*name) && !root_text.contains(&format!("struct {name} ")) {
            violations.push(format!("`{name}` is in the table, but does not exist"));
        }
    }
    for (module, used) in imports {
        let Some((depth, title)) = layers.get(module.as_str()) else {
            violations.push(format!("`{module}` is in no layer"));
            continue;
        };
        for name in used {
            if let Some((_, above)) = layers.get(name.as_str()).filter(|other| other.0 < *depth) {
                violations.push(format!("`{module}` ({title}) uses `{name}` ({above}) above it"));
            }
        }
    }
    violations
}

fn read_file(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

#[test]
fn modules_form_no_large_cycles() {
    let is_root = |path: &PathBuf| path.ends_with("lib.rs") || path.ends_with("main.rs");
    for root in rust_files().into_iter().filter(is_root) {
        let cycles = large_cycles(&imports(&root, &read_file));
        assert!(
            cycles.is_empty() || root == Path::new(CRATE_WITH_LARGE_CYCLE),
            "{}: these modules import each other: {cycles:?}; move what they share into a module \
             below them",
            root.display()
        );
    }
}

#[test]
fn modules_use_no_higher_layer() {
    for root in LAYERED_CRATES.map(Path::new) {
        let violations = layer_violations(&read_file(root).unwrap(), &imports(root, &read_file));
        assert!(
            violations.is_empty(),
            "the table of layers in {} does not hold. Move the shared code down, or correct the \
             table:\n{}",
            root.display(),
            violations.join("\n")
        );
    }
}

#[test]
fn module_checks_detect_violations() {
    let root = "//! # Layers\n//! ```text\n//! top: a, Root,\n//!   gone\n//! low: b, c, d\n//! ```\n\
                mod a;\nmod b;\nmod c;\npub mod d;\nmod e;\npub use a::Item;\npub struct Root {}";
    let files = [
        ("lib.rs", root),
        ("a.rs", "use super::b;"),
        ("b/mod.rs", "mod inner;\n// crate::a\n#[cfg(test)]\nmod tests {\n    use crate::a;\n}"),
        ("b/inner.rs", "use super::a;\nuse super::super::c;"),
        ("c.rs", "use crate::{b::{a, e}, d, Root};"),
        ("d.rs", "fn f(_: crate::Item) {}"),
        ("e.rs", "use crate::a;"),
    ];
    let files = BTreeMap::from(files.map(|(path, text)| (Path::new(path), text.to_owned())));
    let imports = imports(Path::new("lib.rs"), &|path| files.get(path).cloned());
    assert_eq!(Vec::from_iter(large_cycles(&imports)), [["a", "b", "c", "d"]]);
    assert_eq!(
        layer_violations(root, &imports),
        [
            "`gone` is in the table, but does not exist",
            "`c` (low) uses `Root` (top) above it",
            "`d` (low) uses `a` (top) above it",
            "`e` is in no layer",
        ]
    );
}

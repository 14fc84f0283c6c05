//! Runs the commands in `docs/operations/runbooks.md` against real nodes and etcd, with a small
//! backlog. `tests/runbooks/run` runs the same scenario with a large one.

use std::path::Path;
use std::process::Command;

use boomerang_schema::format::Format;
use boomerang_testkit::{blocking, clear_boomerang_env, log_tail, run};

use crate::common::TIMEOUT;
use crate::common::node::{boomerang, free_address};

/// Two for etcd, three for each node, and one for the application.
const ADDRESS_COUNT: usize = 12;

#[test]
#[ignore = "qualify: cluster"]
fn qualify_every_runbook_leaves_a_whole_cluster() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let temp = tempfile::tempdir().unwrap();

    // The runbooks' retry loops have no limit of their own.
    let time_limit = 8 * TIMEOUT;
    // The script kills its background processes when it exits. On expiry, `timeout` signals the
    // whole process group.
    let mut command = Command::new("timeout");
    clear_boomerang_env(&mut command);
    command.args(["--kill-after=10", &time_limit.as_secs().to_string()]);
    command.args(["bash", "-c", "exec bash \"$@\" >scenario.log 2>&1", "bash"]);
    command.arg(root.join("tests/runbooks/scenario.sh")).current_dir(temp.path());
    command.args(std::iter::repeat_with(free_address).take(ADDRESS_COUNT));
    command.env(
        "PATH",
        format!("{}:{}", boomerang().parent().unwrap().display(), std::env::var("PATH").unwrap()),
    );
    command.env("PART", "all").env("SIZE", "200").env_remove("BENCHMARK");
    command.env("NEXT_FORMAT", Format::NEXT.0.to_string());
    let output = blocking(run(&mut command, time_limit + TIMEOUT)).unwrap();

    let tails = ["etcd", "node-1", "node-2", "node-3", "application", "scenario"].map(|name| {
        let tail = log_tail(&temp.path().join(format!("{name}.log")), 40);
        format!("--- end of the {name} log:\n{tail}")
    });
    assert!(
        output.code == Some(0),
        "{}\nevery section should run and succeed: {output:?}",
        tails.join("\n")
    );
}

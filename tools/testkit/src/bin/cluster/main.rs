//! The command line of [`boomerang_testkit::cluster`], for `make cluster` and for tests in other
//! languages.

mod background;
mod foreground;

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use boomerang_testkit::cluster::{Cluster, Node};
use clap::Parser;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use background::{ClusterDir, UpArgs};
use foreground::RunArgs;

/// Runs a Boomerang cluster on this machine
#[derive(Parser)]
#[command(name = "cluster")]
enum Subcommand {
    /// Start etcd and the nodes in the background, on fixed ports, unless they are running
    Up(UpArgs),
    /// Stop the processes that 'up' started, and keep the data
    Down(ClusterDir),
    /// List the processes that 'up' started
    Status(ClusterDir),
    /// Run a cluster in the foreground, on free ports, controlled through stdin
    #[command(after_help = foreground::HELP)]
    Run(RunArgs),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    // A signal drops the future, which kills the processes that it has started.
    let result = match Subcommand::parse() {
        Subcommand::Up(args) => until_signal(background::up(args)).await.unwrap_or_else(|| {
            Err(io::Error::other("interrupted; stopped the processes that were just started"))
        }),
        Subcommand::Down(dir) => background::down(&dir),
        Subcommand::Status(dir) => {
            background::status(&dir);
            Ok(())
        }
        Subcommand::Run(args) => until_signal(foreground::run(args)).await.unwrap_or(Ok(())),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns `None` if SIGINT, SIGTERM or SIGHUP arrives first.
async fn until_signal<T>(future: impl Future<Output = T>) -> Option<T> {
    let [mut interrupt, mut terminate, mut hangup] =
        [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()]
            .map(|kind| signal(kind).expect("cannot install a signal handler"));
    tokio::select! {
        result = future => Some(result),
        _ = interrupt.recv() => None,
        _ = terminate.recv() => None,
        _ = hangup.recv() => None,
    }
}

/// The JSON that `run` and `up --json` print.
fn describe(cluster: &Cluster, pid: impl Fn(&Node) -> Option<u32>) -> Value {
    let describe_node = |node: &Node| {
        json!({
            "id": node.id,
            "pid": pid(node),
            "url": node.startup["http"].as_str().map(|address| format!("http://{address}")),
            "http": node.startup["http"],
            "tcp": node.startup["tcp"],
            "peer": node.startup["peer"],
            "data_dir": node.data_dir,
            "log": node.log,
            "startup": node.startup,
        })
    };
    json!({
        "password": cluster.password(),
        "dir": cluster.dir(),
        "etcd": cluster.etcd_url(),
        "nodes": cluster.nodes.iter().map(describe_node).collect::<Vec<_>>(),
    })
}

/// Unlike `println!`, does not panic if stdout is closed.
fn print_line(line: impl Display) {
    let _ = writeln!(io::stdout(), "{line}");
}

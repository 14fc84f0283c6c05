//! Settings and errors of a test cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use boomerang_faults::Fault;
use boomerang_testkit::NotReady;

use super::links::Host;

#[derive(Debug, Clone)]
pub struct ClusterSettings {
    /// The directory that contains `boomerang` and `boomtool`.
    pub binaries: PathBuf,
    pub nodes: usize,
    pub replicas: usize,
    pub shards: u16,
    /// How long a node may be down before its replicas are replaced.
    pub node_grace: Duration,
    /// Seeds the random packet loss and delay on impaired links.
    pub seed: u64,
    /// Deliberate bugs to inject into every node, to test the checkers.
    pub inject: Vec<Fault>,
    /// Additional flags for every node.
    pub node_flags: &'static [&'static str],
    /// Runs on loopback even if namespaces are permitted.
    pub loopback: bool,
    /// Directory for logs. If `None`, the logs are deleted when the test run ends.
    pub logs: Option<PathBuf>,
    /// A backup or repository to restore into the first node before the cluster starts.
    pub restore_from: Option<PathBuf>,
    /// Runs an earlier installation first, and keeps its data directories for the foreign-volume
    /// fault.
    pub foreign_volumes: bool,
}

impl ClusterSettings {
    /// Defaults to five nodes and six shards with three replicas each.
    pub fn new(binaries: impl Into<PathBuf>) -> Self {
        Self {
            binaries: binaries.into(),
            nodes: 5,
            replicas: 3,
            shards: 6,
            node_grace: Duration::from_secs(20),
            seed: 0,
            inject: Vec::new(),
            node_flags: &[],
            loopback: false,
            logs: None,
            restore_from: None,
            foreign_volumes: false,
        }
    }
}

/// Finds the directory that contains `boomerang` and `boomtool`. Tries `$BIN`, then the build
/// directory of the current executable or test.
pub fn find_binaries() -> Option<PathBuf> {
    let from_env = std::env::var_os("BIN").map(PathBuf::from);
    let current_exe = std::env::current_exe().unwrap_or_default();
    // Cargo puts a test four levels below the programs, in `build/PACKAGE/HASH/out`.
    let build_dirs = current_exe.ancestors().skip(1).take(5).map(Path::to_owned);
    from_env
        .into_iter()
        .chain(build_dirs)
        .find(|dir| ["boomerang", "boomtool"].iter().all(|name| dir.join(name).is_file()))
}

/// File name of the server binary to run. Only `boomerang-faulty` contains the deliberate bugs that
/// `inject` names.
pub fn server_program(inject: &[Fault]) -> &'static str {
    if inject.is_empty() { "boomerang" } else { "boomerang-faulty" }
}

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("cannot {action}: {source}")]
    Io { action: String, source: io::Error },
    #[error(transparent)]
    NotReady(#[from] NotReady),
    #[error("{} is missing; run `make build`", .0.display())]
    MissingBinary(PathBuf),
    #[error("node {0} is not running")]
    Down(u64),
    #[error("shards were not fully replicated within {timeout:?}: {details}")]
    NotReplicated { timeout: Duration, details: String },
    #[error("not every replica reported a digest within {timeout:?}: {details}")]
    NoDigest { timeout: Duration, details: String },
    #[error("boomtool {args}: {message}")]
    Tool { args: String, message: String },
    #[error(
        "cannot parse boomtool output: {0}; check that the harness and the server are the same \
         version"
    )]
    UnexpectedOutput(String),
    #[error("machine {0} does not exist")]
    NoMachine(Host),
    /// A fault was injected and removed, but the node never noticed it.
    #[error("no effect: {0}")]
    NoEffect(String),
}

impl ClusterError {
    pub(crate) fn io(action: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let action = action.into();
        move |source| ClusterError::Io { action, source }
    }

    pub(super) fn unexpected_output(error: serde_json::Error) -> Self {
        ClusterError::UnexpectedOutput(error.to_string())
    }
}

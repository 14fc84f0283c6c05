//! Rolls back and mixes the volumes of a cluster. Once all nodes have been started, a shard must
//! have every acknowledged write or refuse to serve, and the runbooks must bring all of them back.
//!
//! If a quorum is rolled back, it can acknowledge new writes in place of those that it lost. The
//! shard's history has then forked, and the node that was left intact must expose that.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use boomerang_core::GroupId;
use boomerang_schema::codec;
use boomerang_schema::keys::Key;
use boomerang_schema::rows::Applied;
use boomerang_schema::rows::raft::EntryRow;
use boomerang_store::log::files::Directory;
use boomerang_store::log::{Log, SEGMENT_BYTES};
use boomerang_store::{LogWrite, Store};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use reqwest::Method;

use super::recover::{assert_exits, recover};
use crate::common::cluster::Cluster;
use crate::common::etcd::Etcd;
use crate::common::ledger::{Finding, Ledger};
use crate::common::node::{
    NodeProcess, copy_data_dir, restore_data_dir, run_boomerang, serve_until_exit,
};
use crate::common::{TIMEOUT, eventually, eventually_within};

const SHARDS: u16 = 2;

/// What a node stores that can expose a fork: how far its logs are committed, and write marks,
/// which record how far it has seen its peers' writes advance. Either kind is enough.
#[derive(Debug, Clone, Copy)]
enum Evidence {
    Commits,
    Marks,
}

struct Fixture {
    cluster: Cluster,
    etcd: Etcd,
    ledger: Ledger,
}

impl Fixture {
    fn start(flags: &[&str]) -> Self {
        let etcd = Etcd::start();
        let shards = format!("--shards={SHARDS}");
        let cluster = Cluster::with_etcd(3, &etcd.url(), &[&[shards.as_str()], flags].concat());
        cluster.wait_until_replicated(3);
        let fixture = Self { cluster, etcd, ledger: Ledger::new() };
        fixture.ledger.create(fixture.http(0), 5);
        fixture
    }

    fn node(&mut self, node: usize) -> &mut NodeProcess {
        &mut self.cluster.nodes[node]
    }

    fn http(&self, node: usize) -> SocketAddr {
        self.cluster.nodes[node].started.http
    }

    /// Copies the data directory of a node, which is paused for that.
    fn take_snapshot(&mut self, node: usize) -> PathBuf {
        self.cluster.stop_process(node);
        let threads = format!("/proc/{}/task", self.node(node).pid());
        let is_stopped = |thread: fs::DirEntry| {
            fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| stat.contains(") T "))
        };
        eventually("the node is paused", || {
            fs::read_dir(&threads).into_iter().flatten().flatten().all(is_stopped).then_some(())
        });
        let copy = copy_data_dir(self.node(node));
        self.cluster.continue_process(node);
        copy
    }

    /// Waits until the node has stored that its whole log is committed, and write marks that are
    /// newer than this call. Each takes it about a second.
    fn wait_until_evidence_is_stored(&mut self, node: usize) {
        let database = self.node(node).data_dir().join("db");
        let last = |from: Key, until: Key| {
            let log = Log::open(Directory(database.clone()), SEGMENT_BYTES).ok()?;
            Some(log.last(from.as_ref(), until.as_ref()).ok()??.1)
        };
        let get = |key: Key| last(key.clone(), key.join(&[0]));
        let is_stored = |group: GroupId| {
            let committed: Applied = codec::decode(&get(Key::log_committed(group).into())?).ok()?;
            let entry = last(Key::log_entry(group, 0).into(), Key::log_end(group))?;
            (codec::decode::<EntryRow>(&entry).ok()?.index == committed.index).then_some(())
        };
        // The distinct values seen. The first few may have been collected before this call.
        let mut marks = BTreeSet::new();
        eventually("the node stores its evidence", || {
            marks.extend(get(Key::log_marks().into()));
            (0..=SHARDS).map(GroupId).try_for_each(is_stored).filter(|()| marks.len() > 3)
        });
    }

    /// Deletes one kind of evidence from a stopped node, as if it had crashed before storing it.
    fn forget(&mut self, node: usize, evidence: Evidence) {
        let store = Store::open(&self.node(node).data_dir().join("db")).unwrap();
        let commits =
            (0..=SHARDS).map(|group| LogWrite::delete(Key::log_committed(GroupId(group))));
        let writes = match evidence {
            Evidence::Commits => commits.collect(),
            Evidence::Marks => vec![LogWrite::delete(Key::log_marks())],
        };
        store.write_log(writes).and_then(|()| store.sync_log()).unwrap();
    }

    fn assert_heals(&self) {
        eventually_within(2 * TIMEOUT, "all nodes are ready", || {
            let unready = (0..3).find(|node| !self.ledger.is_ready(self.http(*node)));
            unready.map_or(Ok(()), |node| Err(format!("node {} is not", node + 1)))
        });
        self.cluster.wait_until_replicated(3);
        assert_eq!(self.ledger.wait_for_answer(self.http(0), 0), Finding::Intact);
        self.cluster.assert_replicas_agree();
    }
}

#[test]
#[ignore = "ci: cluster"]
fn fork_stops_the_shards_until_an_operator_chooses_a_history() {
    let mut fixture = Fixture::start(&[]);
    fixture.wait_until_evidence_is_stored(1);
    fixture.node(1).kill();
    let snapshot = fixture.take_snapshot(2);
    fixture.ledger.create(fixture.http(0), 20);
    fixture.wait_until_evidence_is_stored(0);
    fixture.cluster.nodes.iter_mut().for_each(NodeProcess::kill);

    fixture.forget(0, Evidence::Commits);

    // Nodes 2 and 3 cannot know what they lack, and acknowledge other writes.
    restore_data_dir(fixture.node(2), &snapshot);
    fixture.cluster.nodes[1..].iter_mut().for_each(NodeProcess::restart_unready);
    let discarded = Ledger::new();
    discarded.create(fixture.http(1), 20);
    assert!(matches!(fixture.ledger.wait_for_answer(fixture.http(1), 0), Finding::Lost(_)));

    fixture.node(0).restart_unready();
    eventually("the shards have stopped", || {
        let (_, alarms) = discarded.request(fixture.http(1), Method::GET, "/v1/alarms", None)?;
        let is_refused =
            fixture.ledger.check(fixture.http(1), 0, usize::MAX) == Finding::Unavailable;
        (alarms.to_string().contains("is committed on node 1") && is_refused).then_some(())
    });
    assert_exits(&recover(&fixture.etcd, &["--yes"]), 1, &["ALSO ON", "--keep-node"]);
    let recovered = recover(&fixture.etcd, &["--yes", "--keep-node=1"]);
    assert_exits(&recovered, 0, &["writes that the plan discards: 2, 3"]);
    fixture.assert_heals();

    let entries = fs::read_dir(fixture.node(1).data_dir()).unwrap();
    let mut paths = entries.map(|entry| entry.unwrap().path().display().to_string());
    let kept = paths.find(|path| path.contains("before-recovery-")).expect("a copy is kept");
    let report = run_boomerang(&["inspect", &kept, "--json"]);
    let report: serde_json::Value = serde_json::from_str(&report.stdout).expect(&report.stderr);
    assert!(report["tasks"].as_u64() >= Some(25), "{report}");
}

#[test]
#[ignore = "ci: cluster"]
fn clone_does_not_take_over_while_the_original_is_away() {
    let mut fixture = Fixture::start(&[]);
    let clone = fixture.take_snapshot(2);
    fixture.ledger.create(fixture.http(2), 5);
    // The original may lag after its pause, so a single status need not show that it has moved on.
    fixture.wait_until_evidence_is_stored(0);
    fixture.node(2).terminate();
    let flags = ["--node-id=3", "--shards=2", "--etcd", &fixture.etcd.url()];
    for _ in 0..2 {
        assert_exits(&serve_until_exit(&clone, &flags), 1, &["an old copy of that of node 3"]);
    }
    fixture.node(2).restart();
    fixture.assert_heals();
}

/// A part of a data directory. `Store` is the Raft log and the state together.
#[derive(Debug, Clone, Copy)]
enum Part {
    Directory,
    Store,
    Log,
    State,
}

impl Part {
    /// Whether the part includes the file with this path in a data directory.
    fn includes(self, path: &str) -> bool {
        let is_log = path.starts_with("db/raft-") || path == "synced";
        match self {
            Self::Directory => true,
            Self::Store => is_log || path.starts_with("db/"),
            Self::Log => is_log,
            Self::State => !is_log && path.starts_with("db/"),
        }
    }

    fn files(self, dir: &Path) -> Vec<String> {
        let entries = [dir.to_owned(), dir.join("db")].into_iter().flat_map(fs::read_dir).flatten();
        let files = entries.map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
        let names = files.map(|path| path.strip_prefix(dir).unwrap().display().to_string());
        names.filter(|name| self.includes(name)).collect()
    }

    /// Replaces this part of `dir` with that of `source`, or deletes it.
    fn replace(self, dir: &Path, source: Option<&PathBuf>) {
        self.files(dir).iter().for_each(|name| fs::remove_file(dir.join(name)).unwrap());
        let Some(source) = source else { return fs::remove_dir(dir.join("db")).unwrap_or(()) };
        for name in self.files(source) {
            fs::copy(source.join(&name), dir.join(name)).unwrap();
        }
    }
}

/// Node 1 keeps its volume, and has every acknowledged write. Any part of the others may come from
/// an earlier time, another node or the cluster at `foreign`, or be missing. Without `foreign`, both
/// return to an earlier time, and run for a while before node 1 starts.
fn mix_volumes(foreign: Option<&PathBuf>, rng: &mut StdRng) {
    let retention = *["--raft-log-retention=0s", "--raft-log-retention=10m"].choose(rng).unwrap();
    let mut fixture = Fixture::start(&[retention]);
    // Indexes are one less than node IDs. `snapshots` holds those of nodes 2 and 3. If node 2 is
    // lagging, it misses the later writes.
    let is_lagging = rng.random_bool(0.5);
    let mut snapshots = vec![fixture.take_snapshot(1)];
    if is_lagging {
        fixture.node(1).kill();
    }
    snapshots.push(fixture.take_snapshot(2));
    if !is_lagging {
        // The history that will be rolled back uses the next term.
        fixture.cluster.nodes.iter_mut().for_each(NodeProcess::kill);
        fixture.cluster.nodes.iter_mut().for_each(NodeProcess::restart_unready);
    }
    fixture.ledger.create(fixture.http(0), rng.random_range(5..40));
    fixture.wait_until_evidence_is_stored(0);
    let is_graceful = rng.random_bool(0.5);
    for node in fixture.cluster.nodes.iter_mut().filter(|node| node.exit_code().is_none()) {
        if is_graceful {
            node.terminate();
        } else {
            node.kill();
        }
    }

    if foreign.is_none() {
        let forgotten = *[Evidence::Commits, Evidence::Marks].choose(rng).unwrap();
        eprintln!("node 1 forgets its {forgotten:?}");
        fixture.forget(0, forgotten);
    }
    for node in [1, 2] {
        // Sometimes node 2 keeps its volume too.
        if node == 1 && (is_lagging || foreign.is_some()) && rng.random_bool(0.4) {
            continue;
        }
        let own = Some(&snapshots[node - 1]);
        let parts = [Part::Directory, Part::Store, Part::Log, Part::State];
        let (part, source) = match rng.random_range(0..10) {
            _ if foreign.is_none() => (Part::Directory, own),
            0..3 => (Part::Directory, own),
            3..6 => (*parts.choose(rng).unwrap(), own),
            _ => {
                let other_node = Some(&snapshots[2 - node]);
                let sources = [other_node, foreign, None];
                (*parts[1..].choose(rng).unwrap(), *sources.choose(rng).unwrap())
            }
        };
        eprintln!("node {}: {part:?} from {source:?}", node + 1);
        part.replace(&fixture.node(node).data_dir(), source);
    }

    // The longest delay lets two nodes give up waiting, and take writes that will be discarded.
    let mut order = [0, 1, 2];
    order.shuffle(rng);
    let delay = Duration::from_secs(foreign.map_or(25, |_| *[0, 5, 25].choose(rng).unwrap()));
    if delay.as_secs() > 5 {
        // The intact node starts last.
        order.sort_by_key(|node| *node == 0);
    }
    eprintln!(
        "{retention}, lagging: {is_lagging}, graceful: {is_graceful}, {order:?} after {delay:?}"
    );
    order[..2].iter().for_each(|node| fixture.node(*node).restart_unready());
    let started = Instant::now();
    let discarded = Ledger::new();
    while started.elapsed() < delay {
        if order[2] == 0 && discarded.is_ready(fixture.http(1)) {
            discarded.try_create(fixture.http(1), 16);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    fixture.node(order[2]).restart_unready();

    // The first step of the runbook: a node that refuses to start gets an empty directory.
    let mut planned = None;
    eventually_within(3 * TIMEOUT, "the cluster heals, or needs a recovery", || {
        assert_eq!(fixture.node(0).exit_code(), None, "the intact node should run");
        for node in fixture.cluster.nodes.iter_mut().filter(|node| node.exit_code().is_some()) {
            eprintln!("refused: {}", node.log().lines().last().unwrap_or_default());
            fs::remove_dir_all(node.data_dir()).unwrap();
            node.restart_unready();
        }
        let output = recover(&fixture.etcd, &["--keep-node=1"]);
        if output.stderr.contains("not confirmed") {
            planned = Some(output.stdout);
            return Ok(());
        }
        let is_whole = (0..3).all(|node| fixture.ledger.is_ready(fixture.http(node)));
        if is_whole { Ok(()) } else { Err(output.stderr) }
    });
    for node in (0..3).filter(|node| fixture.ledger.is_ready(fixture.http(*node))) {
        let finding = fixture.ledger.check(fixture.http(node), 0, 3);
        assert!(!matches!(finding, Finding::Lost(_)), "node {}: {finding:?}", node + 1);
    }
    if let Some(plan) = planned {
        eprintln!("{}", plan.split("What may be lost").next().unwrap_or_default());
        // A node may have been slow, or may have refused since.
        let output = recover(&fixture.etcd, &["--yes", "--keep-node=1"]);
        assert!(output.code == Some(0) || output.stderr.contains("a quorum"), "{output:?}");
    }
    fixture.assert_heals();
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_mixed_volumes_lose_no_acknowledged_write() {
    let seed = boomerang_testkit::seed::one();
    let rng = &mut seed.rng();
    let mut other = Fixture::start(&[]);
    for node in &mut other.cluster.nodes {
        node.terminate();
    }
    for round in 1..=6 {
        eprintln!("round {round}");
        mix_volumes(Some(&other.node(2).data_dir()), rng);
    }
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_rolled_back_quorum_loses_no_acknowledged_write() {
    let seed = boomerang_testkit::seed::one();
    let rng = &mut seed.rng();
    for round in 1..=5 {
        eprintln!("round {round}");
        mix_volumes(None, rng);
    }
}

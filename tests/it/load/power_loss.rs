//! Cuts the power of real nodes under load, and restarts them on what their disks could hold.
//!
//! `power_loss.c` records each file and directory when it is synced. After a kill, every change
//! since then may be dropped, torn at a sector, or kept although an earlier one is not. Each round
//! continues from the previous one's result, and some cut the power during the recovery.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use boomerang_testkit::Signal;
use boomerang_testkit::cluster::{Membership, Node};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::common::cluster::Cluster;
use crate::common::eventually;
use crate::common::ledger::{Finding, Ledger};
use crate::common::node::{NodeProcess, free_address};

/// Small memtables and no retention, so that flushes, purges and reused segments are frequent.
const FLAGS: [&str; 3] = ["--shards=2", "--write-buffers-max=8", "--raft-log-retention=0s"];
const PAYLOAD_BYTES: [usize; 4] = [16, 700, 5_000, 200_000];
const WRITERS: usize = 4;

/// The directory in which `power_loss.c` records what the node has synced.
fn shadow_of(data_dir: &Path) -> PathBuf {
    data_dir.with_extension("shadow")
}

/// What a file can hold after a power loss. Overwritten sectors survive independently, with the
/// probability `share`, and an appended part survives up to some point.
fn tear(mut durable: Vec<u8>, current: &[u8], share: f64, rng: &mut StdRng) -> Vec<u8> {
    let sector = *[512, 4096].choose(rng).unwrap();
    for (old, new) in durable.chunks_mut(sector).zip(current.chunks(sector)) {
        if old.len() <= new.len() && rng.random_bool(share) {
            old.copy_from_slice(&new[..old.len()]);
        }
    }
    if current.len() > durable.len() && rng.random_bool(share) {
        let end = rng.random_range(durable.len()..=current.len());
        durable.extend_from_slice(&current[durable.len()..end]);
    }
    durable
}

/// Replaces the files of a killed node. Returns the number of log segments that are torn.
fn lose_unsynced_writes(data_dir: &Path, rng: &mut StdRng) -> usize {
    let shadow = shadow_of(data_dir);
    let share = *[0.0, 0.5, 0.9].choose(rng).unwrap();
    let mut torn_segments = 0;
    for dir in [data_dir.to_owned(), data_dir.join("db")] {
        let paths = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
        let current: Vec<PathBuf> = paths.filter(|path| path.is_file()).collect();
        // The path of each surviving file, and where it can be read now.
        let surviving: Vec<(PathBuf, PathBuf)> = if rng.random_bool(share) {
            current.iter().map(|path| (path.clone(), path.clone())).collect()
        } else {
            let list = shadow.join(format!("list-{}", dir.metadata().unwrap().ino()));
            let list = fs::read_to_string(list).expect("the directory should have been synced");
            let entries = list.lines().map(|line| line.split_once(' ').unwrap());
            entries
                .map(|(inode, name)| (dir.join(name), shadow.join(format!("link-{inode}"))))
                .collect()
        };
        let mut image = Vec::new();
        for (path, source) in surviving {
            let durable = shadow.join(format!("data-{}", source.metadata().unwrap().ino()));
            let durable = fs::read(durable).unwrap_or_default();
            let current = fs::read(source).unwrap();
            let bytes = tear(durable.clone(), &current, share, rng);
            let is_segment = path.to_str().unwrap().contains("raft-log-");
            torn_segments += usize::from(is_segment && bytes != durable && bytes != current);
            image.push((path, bytes));
        }
        current.iter().for_each(|path| fs::remove_file(path).unwrap());
        image.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    }
    fs::remove_dir_all(&shadow).unwrap();
    fs::create_dir(&shadow).unwrap();
    torn_segments
}

/// Writes to all nodes until they have acknowledged `count` more tasks, and then kills them.
fn kill_under_load(nodes: &[NodeProcess], ledger: &Ledger, count: usize) {
    let target = ledger.count() + count;
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for node in nodes.iter().cycle().take(WRITERS) {
            let address = node.started.http;
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    ledger.try_create(address, *PAYLOAD_BYTES.choose(&mut rand::rng()).unwrap());
                }
            });
        }
        let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually("tasks are acknowledged", || (ledger.count() >= target).then_some(()));
        }));
        std::thread::sleep(Duration::from_micros(rand::random_range(0..10_000)));
        nodes.iter().for_each(|node| node.signal(Signal::KILL));
        is_done.store(true, Ordering::Relaxed);
        waited.unwrap();
    });
}

/// Returns the number of torn log segments, or how an acknowledged task became unavailable. Syncs
/// of the files whose names contain `ignored` do nothing.
fn run(node_count: u16, rounds: usize, ignored: Option<&str>) -> Result<usize, String> {
    let seed = boomerang_testkit::seed::one();
    let rng = &mut seed.rng();
    let temp = tempfile::tempdir().unwrap();
    let [source, library] = ["power_loss.c", "power_loss.so"].map(|name| temp.path().join(name));
    fs::write(&source, include_str!("power_loss.c")).unwrap();
    let mut compile = Command::new("cc");
    compile.args(["-shared", "-fPIC", "-Wall", "-o"]).arg(&library).arg(&source);
    assert!(compile.status().unwrap().success(), "cannot compile power_loss.c");
    let preload = |node: &mut Node| {
        let shadow = shadow_of(&node.data_dir);
        fs::create_dir_all(&shadow).unwrap();
        let paths =
            [("LD_PRELOAD", &library), ("POWER_ROOT", &node.data_dir), ("POWER_SHADOW", &shadow)];
        node.env.extend(paths.map(|(name, path)| (name, path.display().to_string())));
        node.env.extend(ignored.map(|text| ("POWER_IGNORE", text.to_owned())));
    };
    let mut nodes = if node_count == 1 {
        let address = format!("--http-addr={}", free_address());
        vec![NodeProcess::start_adjusted(&[&FLAGS[..], &[&address]].concat(), preload)]
    } else {
        Cluster::start(node_count, Membership::Peers, &FLAGS, preload).nodes
    };

    let ledger = Ledger::new();
    let mut torn_segments = 0;
    for round in 1..=rounds {
        // The last round checks every task again. The others check only their own.
        let checked = if round == rounds { 0 } else { ledger.count() };
        kill_under_load(&nodes, &ledger, rng.random_range(1..120));
        loop {
            for node in &mut nodes {
                node.kill();
                torn_segments += lose_unsynced_writes(&node.data_dir(), rng);
            }
            nodes.iter_mut().for_each(NodeProcess::restart_unready);
            // Sometimes the power fails again while the nodes recover.
            if rng.random_bool(0.7) {
                break;
            }
            for node in &nodes {
                let ready = shadow_of(&node.data_dir()).join("ready");
                eventually("the node is being recorded", || ready.exists().then_some(()));
            }
            std::thread::sleep(Duration::from_millis(rng.random_range(0..400)));
        }
        let is_ready = |node: &NodeProcess| ledger.is_ready(node.started.http);
        let has_exited = |node: &&NodeProcess| node.exit_code().is_some();
        let exited = eventually("the nodes start", || match nodes.iter().find(has_exited) {
            Some(node) => Some(Some(node)),
            None => nodes.iter().all(is_ready).then_some(None),
        });
        if let Some(node) = exited {
            return Err(format!(
                "round {round}: {}",
                node.log().lines().last().unwrap_or_default()
            ));
        }
        if let Finding::Lost(id) = ledger.wait_for_answer(nodes[0].started.http, checked) {
            return Err(format!("round {round}: task {id} is lost"));
        }
    }
    eprintln!("{rounds} rounds, {} tasks, {torn_segments} torn segments", ledger.count());
    if node_count > 1 {
        Cluster { nodes }.assert_replicas_agree();
    }
    Ok(torn_segments)
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_standalone_node_survives_power_losses() {
    assert_ne!(run(1, 80, None).unwrap(), 0, "no write to the log was torn");
}

#[test]
#[ignore = "qualify: slow"]
fn qualify_cluster_survives_power_losses() {
    run(3, 15, None).unwrap();
}

#[test]
#[ignore = "qualify: checks the tests above"]
fn qualify_power_loss_is_fatal_without_syncs_of_the_log() {
    let error = run(1, 5, Some("raft-log-")).unwrap_err();
    assert!(error.contains("is lost") || error.contains("is corrupt"), "{error}");
}

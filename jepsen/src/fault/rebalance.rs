//! Adds a shard, and kills a node during one phase of a slot migration.
//!
//! The coordinator logs the start and the end of each phase. The fault follows the nodes' logs, and
//! counts a phase as interrupted only if the node died between those two lines. It aims at the phase
//! that has been interrupted least often, so a long run reaches all of them.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep};

use super::heal::retry_boomtool;
use super::targets::{describe_host, start_and_wait};
use super::{ActiveFault, FaultKind, InjectError};
use crate::check::{Findings, Verdict};
use crate::cluster::links::Host;
use crate::cluster::{Cluster, ClusterError};
use crate::history::{EventType, History};
use crate::polling;

/// The names in the coordinator's log. See the server's `src/shard/slots/mod.rs`.
pub const PHASES: [&str; 11] = [
    "begin", "track", "prepare", "import", "release", "acquire", "commit", "deduct", "clear",
    "end", "abandon",
];
/// Bounds the load that idle shards put on the computer.
const SHARDS_MAX: usize = 48;
const PHASE_TIMEOUT: Duration = Duration::from_secs(15);
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(1);
const FINISH_TIMEOUT: Duration = Duration::from_secs(180);
const FINISH_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn inject(
    cluster: &Cluster,
    rng: &mut StdRng,
) -> Result<ActiveFault, InjectError> {
    let mut phases = PHASES;
    phases.shuffle(rng);
    cluster.recorder().with_history(|history| {
        phases.sort_by_key(|phase| interruptions(history, phase));
    });
    let phase = phases[0];
    let kills_coordinator = rng.random_bool(0.5);
    let shards = shard_count(cluster).await?;
    if shards >= SHARDS_MAX {
        return Err(InjectError::Skipped(format!("the cluster already has {shards} shards")));
    }
    let interrupting =
        tokio::spawn(interrupt(cluster.clone(), shards + 1, phase, kills_coordinator));
    let cluster = cluster.clone();
    Ok(ActiveFault::new(format!("adding shard {shards}, aiming at phase {phase}"), async move {
        let (host, result) = interrupting.await.expect("the task does not panic")?;
        start_and_wait(&cluster, host).await?;
        Ok(result)
    }))
}

async fn shard_count(cluster: &Cluster) -> Result<usize, ClusterError> {
    // The first group is the system shard.
    Ok(cluster.groups().await?.len().saturating_sub(1))
}

/// Returns the machine whose node was killed, and a description for the history.
async fn interrupt(
    cluster: Cluster,
    shards: usize,
    phase: &str,
    kills_coordinator: bool,
) -> Result<(Host, String), ClusterError> {
    let mut logs = NodeLogs::from_end(&cluster)?;
    let shards = shards.to_string();
    let request = async {
        retry_boomtool(&cluster, &["cluster", "rebalance", "--shards", &shards, "--no-wait"])
            .await?;
        if phase == "abandon" {
            NodeLogs::from_end(&cluster)?.wait_for_start("track").await?;
            retry_boomtool(&cluster, &["cluster", "rebalance", "--cancel", "--no-wait"]).await?;
        }
        Ok(())
    };
    let kill = async {
        let (coordinator, line) = logs.wait_for_start(phase).await?;
        let leader = shard_leader(&cluster, &line).filter(|_| !kills_coordinator);
        let host = leader.unwrap_or(coordinator);
        let name = describe_host(&cluster, host);
        cluster.kill_node(host).await?;
        let result = match logs.find("ended", phase)? {
            None => interrupted(phase),
            Some(_) => format!("after phase {phase}"),
        };
        Ok((host, format!("{name} killed {result}")))
    };
    let (requested, killed): (Result<(), ClusterError>, _) = tokio::join!(request, kill);
    // A node that was killed must be restarted, whatever happened to the request.
    killed.or_else(|error| requested.and(Err(error)))
}

/// The machine that leads the shard to which the logged phase was sent.
fn shard_leader(cluster: &Cluster, line: &str) -> Option<Host> {
    let shard: u16 =
        line.split_whitespace().find_map(|word| word.strip_prefix("shard="))?.parse().ok()?;
    Some(cluster.node_status(cluster.leaders().get(&(shard + 1))?.node)?.host)
}

/// Reads the lines that the nodes log from now on.
struct NodeLogs {
    /// Each log, with its line that is not complete yet.
    logs: Vec<(Host, BufReader<File>, String)>,
}

impl NodeLogs {
    fn from_end(cluster: &Cluster) -> Result<Self, ClusterError> {
        let mut logs = Vec::new();
        for host in cluster.node_hosts() {
            let opened = File::open(cluster.node_log(host)?)
                .and_then(|mut file| file.seek(SeekFrom::End(0)).map(|_| file));
            let file = opened.map_err(ClusterError::io("open a node's log"))?;
            logs.push((host, BufReader::new(file), String::new()));
        }
        Ok(Self { logs })
    }

    /// The next line that says that `phase` has "started" or "ended".
    fn find(&mut self, event: &str, phase: &str) -> Result<Option<(Host, String)>, ClusterError> {
        let text = format!("migration phase {event} phase={phase} ");
        for (host, log, partial) in &mut self.logs {
            while log.read_line(partial).map_err(ClusterError::io("read a node's log"))? > 0
                && partial.ends_with('\n')
            {
                let line = std::mem::take(partial);
                if line.contains(&text) {
                    return Ok(Some((*host, line)));
                }
            }
        }
        Ok(None)
    }

    async fn wait_for_start(&mut self, phase: &str) -> Result<(Host, String), ClusterError> {
        let deadline = Instant::now() + PHASE_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(found) = self.find("started", phase)? {
                return Ok(found);
            }
            sleep(LOG_POLL_INTERVAL).await;
        }
        Err(ClusterError::NoEffect(format!("no migration reached phase {phase}")))
    }
}

/// In the history, this phrase marks an interruption.
fn interrupted(phase: &str) -> String {
    format!("during phase {phase}")
}

fn notes(history: &History) -> impl Iterator<Item = &str> {
    history.events.iter().filter_map(|event| match &event.kind {
        EventType::Fault(note) if note.fault == FaultKind::Rebalance.name() => Some(&*note.detail),
        _ => None,
    })
}

fn interruptions(history: &History, phase: &str) -> u64 {
    let phrase = interrupted(phase);
    notes(history).filter(|detail| detail.ends_with(&phrase)).count() as u64
}

/// Continues a cancelled rebalance, and checks that it ends. Also counts the interruptions of each
/// phase. Returns `None` if this fault was never injected.
pub async fn finish(cluster: &Cluster) -> Option<Verdict> {
    if cluster.recorder().with_history(|history| notes(history).next().is_none()) {
        return None;
    }
    let guarantee = "A rebalance ends, whichever phase of a migration is interrupted";
    let mut findings = Findings::new("migrations", guarantee);
    let is_balanced = || async {
        let shards = shard_count(cluster).await.map_err(|error| error.to_string())?.to_string();
        let args = ["cluster", "rebalance", "--shards", &shards, "--no-wait"];
        let output = cluster.boomtool_checked(&args).await.map_err(|error| error.to_string())?;
        match output.lines.first() {
            Some(status) if status["state"] == "balanced" => Ok(()),
            status => Err(format!("{status:?}")),
        }
    };
    let finished = polling::retry_request(FINISH_TIMEOUT, FINISH_POLL_INTERVAL, is_balanced).await;
    if let Err(status) = finished {
        findings.add([], format!("the rebalance did not end within {FINISH_TIMEOUT:?}: {status}"));
    }
    let count = |history: &History| PHASES.map(|phase| (phase, interruptions(history, phase)));
    Some(findings.verdict(cluster.recorder().with_history(count).to_vec()))
}
